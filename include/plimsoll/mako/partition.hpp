// One partition's worker: it passes safe logs to the engine's callbacks, and keeps the logs that they defer.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <tuple>

#include "plimsoll/mako/callback.hpp"
#include "plimsoll/mako/encoding.hpp"
#include "plimsoll/mako/report.hpp"
#include "plimsoll/mako/snapshots.hpp"
#include "plimsoll/mako/transactions.hpp"
#include "plimsoll/mako/worker.hpp"

namespace plimsoll::mako {

/// Bound on a partition's deferred bytes. A single log may exceed it.
constexpr size_t deferred_bytes_max = size_t{256} << 20;

/// Only `worker` may use the deferred logs. Any thread may read the atomic counters.
class Partition {
  public:
    Partition(uint32_t number, Listeners &listeners, const std::atomic<bool> &is_stopping)
        : number_(number), listeners_(listeners), is_stopping_(is_stopping) {}
    Partition(const Partition &) = delete;
    Partition &operator=(const Partition &) = delete;

    ~Partition() {
        worker.stop();
        while (!deferred_.empty()) drop_oldest();
    }

    /// Passes a log to the leader's callback if this process submitted it, otherwise to the follower's. Waits while
    /// the partition has no callback, and while the log is deferred and does not fit into the queue.
    void offer(const std::string &log, bool is_own) {
        ++slot_;
        is_last_own_ = is_own;
        bool is_taken = false;
        poll_until([&] {
            is_taken = try_offer(log.c_str(), static_cast<int>(log.size()), static_cast<int>(slot_), is_own,
                                 deferred_bytes_max);
            return is_taken || is_stopping_;
        });
        if (is_taken) ++applied;
    }

    /// Returns whether the oldest deferred log has a timestamp up to `cut`.
    bool has_deferred_up_to(uint32_t cut) const { return !deferred_.empty() && timestamp_of(deferred_.front()) <= cut; }

    uint32_t number() const { return number_; }

    bool has_callback() { return callback_for(true) || callback_for(false); }

    size_t deferred() const { return deferred_.size(); }

    bool is_last_own() const { return is_last_own_; }

    /// Returns whether the newest deferred log has the partition's newest timestamp. A callback takes each log as the
    /// partition's progress, which `offer_again` then does not move back.
    bool may_offer_again() const { return !deferred_.empty() && timestamp_of(deferred_.back()) >= newest; }

    /// Offers the newest deferred log once more, because a callback replays deferred logs only when it is called.
    void offer_again(bool is_own) {
        const auto [timestamp, slot, status, len, log] = deferred_.back();
        if (!callback_for(is_own)) return;
        logs_of(deferred_).pop_back();
        deferred_bytes -= lengths_.back();
        lengths_.pop_back();
        // The log was in the queue before. A split may have taken the queue beyond its bound.
        try_offer(log, len, slot, is_own, SIZE_MAX);
        std::free(const_cast<char *>(log));
    }

    /// Returns whether all deferred logs have Mako's format.
    bool can_split_deferred() {
        const auto is_parsed = [](const DeferredLog &log) { return transactions_of(log).has_value(); };
        return std::all_of(logs_of(deferred_).begin(), logs_of(deferred_).end(), is_parsed);
    }

    /// Splits each deferred log with transactions on both sides of the cut into two logs with the same slot. Then sorts
    /// the queue by timestamp, because a callback replays it from the front. Mako's replay keeps the newest write of a
    /// key in any order. Changes nothing if a log has another format.
    void split_deferred(uint32_t cut) {
        if (!can_split_deferred()) return;
        auto &logs = logs_of(deferred_);
        for (size_t left = logs.size(); left > 0; --left) {
            const DeferredLog log = logs.front();
            const std::optional<Transactions> transactions = transactions_of(log);
            if (timestamp_of(log) > cut && transactions && transactions->has_any_up_to(cut)) {
                for (const StampedLog &part : {transactions->select(0, cut), transactions->select(cut + 1, UINT32_MAX)}) {
                    defer(part.timestamp, std::get<1>(log), part.bytes);
                }
                drop_oldest();
            } else {
                logs.pop_front();
                logs.push_back(log);
                lengths_.push_back(lengths_.front());
                lengths_.pop_front();
            }
        }
        std::stable_sort(logs.begin(), logs.end(), is_older);
        for (size_t at = 0; at < logs.size(); ++at) lengths_[at] = static_cast<size_t>(std::get<3>(logs[at]));
    }

    /// Discards the deferred logs from the first one with a timestamp above `cut` on, or all without a cut.
    void discard_deferred(std::optional<uint32_t> cut, const char *why) {
        auto &logs = logs_of(deferred_);
        const auto is_void = [cut](const DeferredLog &log) { return !cut || timestamp_of(log) > *cut; };
        const auto first = std::find_if(logs.begin(), logs.end(), is_void);
        if (first == logs.end()) return;
        const auto count = static_cast<size_t>(logs.end() - first);
        report("partition ", number_, ": ", count, " deferred logs were dropped and not replayed, in slots ",
               std::get<1>(*first), " to ", std::get<1>(logs.back()), ": ", why);
        for (size_t at = 0; at < count; ++at) {
            std::free(const_cast<char *>(std::get<4>(logs.back())));
            logs.pop_back();
            deferred_bytes -= lengths_.back();
            lengths_.pop_back();
        }
        discarded += count;
    }

    /// Returns the engine's snapshot with the deferred logs; nothing if the engine cannot create it now.
    std::optional<std::string> save() {
        const Snapshots snapshots = listeners_.snapshots(number_);
        const std::string tables = snapshots.create ? snapshots.create(slot_) : "";
        if (snapshots.create && tables.empty()) return std::nullopt;
        std::string file;
        put_number(file, slot_);
        put_number(file, newest);
        put_bytes(file, tables);
        for (const auto &[timestamp, slot, status, len, log] : logs_of(deferred_)) {
            put_number(file, static_cast<uint32_t>(timestamp));
            put_number(file, static_cast<uint32_t>(slot));
            put_bytes(file, {log, static_cast<size_t>(len)});
        }
        return file;
    }

    /// Continues from a result of `save`. Ends the process if the engine cannot.
    void load(std::string_view file) {
        const uint64_t slot = take_number(file);
        newest = static_cast<uint32_t>(take_number(file));
        const std::string tables(take_bytes(file));
        const Snapshots snapshots = listeners_.snapshots(number_);
        if (!tables.empty() && snapshots.prepare) {
            const auto prepared = snapshots.prepare(tables, slot);
            if (prepared == nullptr || !prepared->Commit()) {
                end_process("partition ", number_, ": the engine rejected the snapshot at slot ", slot);
            }
        } else if (slot != slot_) {
            end_process("partition ", number_, ": it lacks the logs up to slot ", slot, ", and has no snapshot; call ",
                        "register_snapshot_callbacks_for_partition in every process, for every partition");
        }
        slot_ = slot;
        is_last_own_ = false;
        while (!deferred_.empty()) drop_oldest();
        while (!file.empty()) {
            const auto timestamp = static_cast<uint32_t>(take_number(file));
            const auto deferred_slot = static_cast<int>(take_number(file));
            defer(timestamp, deferred_slot, take_bytes(file));
        }
    }

    /// The highest timestamp that a callback has returned in the engine's epoch; 0: none.
    std::atomic<uint32_t> newest{0};
    std::atomic<uint64_t> received{0};
    std::atomic<uint64_t> applied{0};
    std::atomic<uint64_t> deferred_bytes{0};
    std::atomic<uint64_t> wrapped{0};
    std::atomic<uint64_t> discarded{0};
    /// Whether the worker waits for other partitions, and replays nothing by itself.
    std::atomic<bool> is_waiting{false};
    /// Whether logs of an earlier leader are still deferred, because another partition had not passed them.
    bool owes_replay = false;
    /// Whether the commit ids have wrapped around in the engine's epoch, so that they give no cut.
    bool has_lapped_ids = false;
    Worker worker;

  private:
    using DeferredLog = Unreplayed::value_type;

    static uint32_t timestamp_of(const DeferredLog &log) { return static_cast<uint32_t>(std::get<0>(log)); }

    static bool is_older(const DeferredLog &log, const DeferredLog &other) {
        return timestamp_of(log) < timestamp_of(other);
    }

    static std::optional<Transactions> transactions_of(const DeferredLog &log) {
        return Transactions::parse({std::get<4>(log), static_cast<size_t>(std::get<3>(log))}, timestamp_of(log));
    }

    /// Returns the container of the queue, whose type is Mako's.
    static Unreplayed::container_type &logs_of(Unreplayed &queue) {
        struct Access : Unreplayed {
            static container_type &of(Unreplayed &any) { return any.*&Access::c; }
        };
        return Access::of(queue);
    }

    std::shared_ptr<const Callback> callback_for(bool is_own) {
        const Callbacks callbacks = listeners_.callbacks(number_);
        return is_own ? callbacks.leader : callbacks.follower;
    }

    /// Returns false if the log must be offered again. `bytes_max` bounds the deferred logs.
    bool try_offer(const char *log, int len, int slot, bool is_own, size_t bytes_max) {
        const auto callback = callback_for(is_own);
        if (!callback) return callback_for(!is_own) && !callback_for(is_own);
        const int returned = (*callback)(log, len, static_cast<int>(number_), slot, deferred_);
        while (lengths_.size() > deferred_.size()) {
            deferred_bytes -= lengths_.front();
            lengths_.pop_front();
        }
        const Answer answer = decode(returned, trailer_timestamp(log, len));
        if (answer.wrapped && wrapped++ == 0) {
            report("partition ", number_, ": commit id ", answer.timestamp, " times ten overflows the callback's int. ",
                   "The status is decoded with the commit id in the log's trailer. After a takeover, such an id shows ",
                   "that Mako has taken stale bytes for a timestamp, and its ids may go backwards: make the changes ",
                   "under \"Take over\" in docs/mako.md");
        }
        if (len == 0) return true;
        const bool is_commit_id = answer.timestamp > 0 && trailer_timestamp(log, len) == answer.timestamp;
        has_lapped_ids |= is_commit_id && newest != UINT32_MAX && newest > uint64_t{answer.timestamp} + INT32_MAX;
        newest = std::max(newest.load(), answer.timestamp);
        if (answer.status != static_cast<uint8_t>(Status::safety_fail)) return true;
        const auto bytes = static_cast<size_t>(len);
        if (!deferred_.empty() && deferred_bytes + bytes > bytes_max) return false;
        defer(answer.timestamp, slot, {log, bytes});
        return true;
    }

    /// Copies a log into the queue, with a zero byte behind it.
    void defer(uint32_t timestamp, int slot, std::string_view log) {
        char *copy = static_cast<char *>(std::malloc(log.size() + 1));
        if (copy == nullptr) end_process("partition ", number_, ": no memory for a deferred log");
        std::memcpy(copy, log.data(), log.size());
        copy[log.size()] = '\0';
        const auto status = static_cast<int>(Status::safety_fail);
        deferred_.emplace(static_cast<int>(timestamp), slot, status, static_cast<int>(log.size()), copy);
        lengths_.push_back(log.size());
        deferred_bytes += log.size();
    }

    void drop_oldest() {
        std::free(const_cast<char *>(std::get<4>(deferred_.front())));
        deferred_.pop();
        deferred_bytes -= lengths_.front();
        lengths_.pop_front();
    }

    const uint32_t number_;
    Listeners &listeners_;
    const std::atomic<bool> &is_stopping_;
    uint64_t slot_ = 0;
    bool is_last_own_ = false;
    Unreplayed deferred_;
    /// The lengths of the deferred logs. The engine removes logs from the queue by itself.
    std::deque<size_t> lengths_;
};

}  // namespace plimsoll::mako
