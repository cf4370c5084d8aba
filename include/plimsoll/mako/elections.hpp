// Mako's preferred leader, and its callback for elections.
//
// The takeover elects an engine, and never deposes one by itself. A process asks for the leadership in two cases: it was
// named in `set_preferred_leader`, or it is the preferred process and the leader has submitted nothing.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <cstdlib>
#include <iterator>
#include <optional>
#include <string>
#include <thread>

#include "plimsoll.h"
#include "plimsoll/mako/callback.hpp"
#include "plimsoll/mako/replay.hpp"
#include "plimsoll/mako/report.hpp"
#include "plimsoll/mako/submits.hpp"

namespace plimsoll::mako {

/// Time that a new leader gets for its first log, before the preferred process replaces it.
constexpr auto takeover_time = std::chrono::seconds(2);

/// Tells the engine and its submits when this process leads. One thread runs the election callback, in order.
class Announcer {
  public:
    Announcer(Listeners &listeners, Submits &submits, Replay &replay, const std::atomic<bool> &has_ended)
        : listeners_(listeners), submits_(submits), replay_(replay), has_ended_(has_ended) {}

    /// Announces the leadership once the engine has replayed its backlog, unless it is lost by then.
    void gain(uint32_t epoch) {
        const uint64_t turn = ++turn_;
        replay_.after_backlog([this, epoch, turn] { worker.post([this, epoch, turn] { announce_gain(epoch, turn); }); });
    }

    void lose() {
        ++turn_;
        submits_.close();
        worker.post([this] { announce_loss(); });
    }

    /// Announces nothing more.
    void mute() { is_muted_ = true; }

    /// Increases by one whenever the takeover starts or stops leading.
    uint64_t turn() const { return turn_; }

    bool is_elected() const { return turn_ % 2 == 1; }

  private:
    void announce_gain(uint32_t epoch, uint64_t turn) {
        if (turn != turn_) return;
        submits_.open(epoch);
        is_announced_ = call(1);
    }

    void announce_loss() {
        // `announce_gain` may have overtaken `lose`.
        submits_.close();
        if (is_announced_) call(0);
        is_announced_ = false;
    }

    /// The processes of a run that has ended stop one after the other. That is no failure, and needs no takeover.
    bool call(int event) {
        if (is_muted_ || has_ended_) return false;
        if (const auto callback = listeners_.elections()) callback(event);
        return true;
    }

    Listeners &listeners_;
    Submits &submits_;
    Replay &replay_;
    const std::atomic<bool> &has_ended_;
    std::atomic<uint64_t> turn_{0};
    std::atomic<bool> is_muted_{false};
    bool is_announced_ = false;

  public:
    /// Declared last, so it stops first.
    Worker worker;
};

/// The calls of `set_preferred_leader` in all processes. They are the records of one more shard, after the partitions.
/// The index of a record names the request. A process that has served it says so in the first partition.
class Preference {
  public:
    Preference(int locale, int preferred) : locale_(locale), preferred_(preferred) {}
    Preference(const Preference &) = delete;
    Preference &operator=(const Preference &) = delete;
    ~Preference() { plimsoll_stream_close(requests_); }

    bool attach(plimsoll_node *node, uint32_t shard) {
        plimsoll_stream_options options;
        plimsoll_stream_options_init(&options, sizeof options);
        options.shard = shard;
        options.session = 1;
        options.submit_ring_bytes = size_t{256} << 10;
        return plimsoll_stream_open(node, &options, &requests_) == PLIMSOLL_OK && plimsoll_follow(requests_, 0) == PLIMSOLL_OK;
    }

    /// Reads new requests, and waits for one for at most `timeout`. Returns false if the node has ended.
    bool read(std::chrono::microseconds timeout) {
        plimsoll_event events[16];
        size_t count = 0;
        const auto timeout_us = static_cast<uint64_t>(timeout.count());
        const plimsoll_status status = plimsoll_poll(requests_, events, std::size(events), timeout_us, &count);
        if (status == PLIMSOLL_COMPACTED) return plimsoll_follow(requests_, 0) == PLIMSOLL_OK;
        if (status == PLIMSOLL_CORRUPT) {
            // The node may yet repair the entry. The next poll asks for it again.
            if (!has_reported_damage_) complain("this process waits until its node can read the preferred leader");
            has_reported_damage_ = true;
            std::this_thread::sleep_for(timeout);
            return true;
        }
        for (size_t at = 0; at < count; ++at) {
            if (events[at].kind != PLIMSOLL_EVENT_RECORD) continue;
            const plimsoll_record &record = events[at].data.record;
            preferred_ = std::atoi(std::string(reinterpret_cast<const char *>(record.bytes), record.len).c_str());
            request_ = record.index;
        }
        return status == PLIMSOLL_OK;
    }

    bool is_here() const { return preferred_ == locale_; }

    /// Returns the request that names this process, unless it was served.
    std::optional<uint64_t> open_request() const {
        return is_here() && request_ > served ? std::make_optional(request_) : std::nullopt;
    }

    /// The last request that was served. The takeover's thread sets it.
    std::atomic<uint64_t> served{0};

  private:
    const int locale_;
    int preferred_;
    uint64_t request_ = 0;
    bool has_reported_damage_ = false;
    plimsoll_stream *requests_ = nullptr;
};

}  // namespace plimsoll::mako
