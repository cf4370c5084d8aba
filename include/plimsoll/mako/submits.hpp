// The logs that this process submits, and their outcomes.
//
// Mako executes a transaction before it submits the log, and ignores the result of the submit. After a lost log its
// tables differ from all others, and later transactions may have read from the lost ones. So a loss puts up a fence: a
// partition accepts no log until the engine has marked a new epoch in it.
#ifndef PLIMSOLL_MAKO_SUBMITS_HPP
#define PLIMSOLL_MAKO_SUBMITS_HPP

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <thread>
#include <vector>

#include "plimsoll.h"
#include "plimsoll/mako/callback.hpp"
#include "plimsoll/mako/encoding.hpp"
#include "plimsoll/mako/report.hpp"
#include "plimsoll/mako/worker.hpp"

namespace plimsoll::mako {

/// Longest log in bytes. One more byte marks the record as a log.
constexpr int log_bytes_max = (64 << 20) - 1;

/// Maximum number of submits without an outcome per partition; further calls wait.
constexpr size_t open_max = 32'768;

/// Bound on the bytes of the logs that wait for the first leadership; further calls wait.
constexpr size_t held_bytes_max = size_t{256} << 20;

/// Time for which an engine may go on submitting behind the fence. Its threads need a moment to hear of the loss.
constexpr auto fence_grace = std::chrono::seconds(2);

/// Lines about lost logs that a process writes. Further losses are counted, and reported at the end.
constexpr uint64_t loss_lines_max = 1000;

/// The last byte of a record.
enum class RecordType : uint8_t { log = 0, served_request = 1 };

struct Outcomes {
    uint64_t submitted = 0;
    uint64_t committed = 0;
    /// Given to no process: this process did not lead, it had lost an earlier log, or the epoch ended before the log.
    uint64_t rejected = 0;
    /// Unknown whether other processes get it: this process lost leadership, and heard of no new leader in time.
    uint64_t unknown = 0;
    uint64_t applied = 0;
    uint64_t deferred_bytes = 0;
    /// Callback results that overflowed an int.
    uint64_t wrapped = 0;
    /// Rejected or unknown logs whose transactions may be in this process's tables alone.
    uint64_t lost = 0;
    /// Deferred logs that were never replayed: they were beyond the end of their epoch, or the engine left them.
    uint64_t discarded = 0;
};

/// Submits a log or another record, without waiting for room.
inline plimsoll_status submit_record(plimsoll_takeover *takeover, uint32_t stream, uint32_t epoch,
                                     std::string_view bytes, RecordType type) {
    const auto last = static_cast<uint8_t>(type);
    const plimsoll_part parts[] = {{reinterpret_cast<const uint8_t *>(bytes.data()), bytes.size()}, {&last, 1}};
    plimsoll_stamp stamp{};
    return plimsoll_takeover_try_submit(takeover, stream, epoch, parts, 2, &stamp);
}

class Submits {
  public:
    /// `is_first_leader`: the engine begins as the leader, without waiting for an election. `holds`: its logs wait here
    /// until `open`.
    Submits(plimsoll_takeover *takeover, uint32_t partitions, Listeners &listeners, bool is_first_leader, bool holds)
        : takeover_(takeover), listeners_(listeners), streams_(partitions), executes_(is_first_leader), holds_(holds) {
        for (uint32_t number = 0; number < partitions; ++number) streams_[number].partition = number;
    }

    /// Submits a log, and returns whether it was accepted. `has_result`: the engine is given that result, and may
    /// submit a refused log again.
    bool add(uint32_t partition, std::string_view log, bool has_result) {
        Stream &stream = streams_[partition];
        while (!is_stopping_) {
            if (log.size() > log_bytes_max) return refuse_too_long(stream, log.size());
            const plimsoll_status status = holds_ ? hold(stream, log) : try_add(stream, log, has_result);
            if (status != PLIMSOLL_BUSY) return status == PLIMSOLL_OK;
            std::this_thread::sleep_for(std::chrono::microseconds(50));
        }
        if (lines_++ < loss_lines_max) report("partition ", partition, ": a log was refused during shutdown_paxos");
        return false;
    }

    /// Accepts logs in this epoch of the takeover, after the held ones.
    void open(uint32_t epoch) {
        const std::lock_guard<std::mutex> lock(held_mutex_);
        epoch_ = epoch;
        while (!held_.empty() && send_held(held_.front(), epoch)) held_.pop_front();
        lose_held("this process lost its first leadership at once");
    }

    /// Refuses logs, because this process does not lead.
    void close() { epoch_ = no_epoch; }

    /// Returns the epoch of the takeover in which logs are accepted.
    std::optional<uint32_t> epoch() const {
        const uint32_t epoch = epoch_;
        return epoch == no_epoch ? std::nullopt : std::make_optional(epoch);
    }

    bool holds() const { return holds_; }

    /// Gives up the logs that wait for the first leadership.
    void stop_holding(const char *why) {
        if (!holds_) return;
        const std::lock_guard<std::mutex> lock(held_mutex_);
        lose_held(why);
    }

    /// Records that the partition's oldest log of this epoch is safe.
    void commit(uint32_t partition, uint32_t epoch) {
        Stream &stream = streams_[partition];
        const std::lock_guard<std::mutex> lock(stream.mutex);
        // The log may have been given up as unknown.
        if (stream.open.empty() || stream.open.front().epoch != epoch) return;
        if (!has_committed_) has_committed_ = true;
        count(stream, stream.open.front().number, PLIMSOLL_COMMITTED);
        stream.open.pop_front();
    }

    /// Records that an epoch has ended, after all of its safe logs.
    void end_epoch(uint32_t epoch) { lose_sent(epoch, PLIMSOLL_EPOCH_CLOSED, "rejected at a change of leader"); }

    /// Ends the wait for the outcomes of the logs that were sent up to an epoch.
    void give_up(const char *why, uint32_t last_epoch = no_epoch - 1) { lose_sent(last_epoch, PLIMSOLL_UNKNOWN, why); }

    /// Waits for the outcomes of the logs submitted before this call, and for their callbacks.
    void wait(uint32_t partition) {
        Stream &stream = streams_[partition];
        std::unique_lock<std::mutex> lock(stream.mutex);
        const uint64_t last = stream.outcomes.submitted;
        stream.counted.wait(lock, [&] { return stream.open.empty() || stream.open.front().number > last; });
        lock.unlock();
        reporter_.wait();
    }

    Outcomes outcomes(uint32_t partition) {
        const std::lock_guard<std::mutex> lock(streams_[partition].mutex);
        return streams_[partition].outcomes;
    }

    size_t outstanding(uint32_t partition) {
        const std::lock_guard<std::mutex> lock(streams_[partition].mutex);
        return streams_[partition].open.size();
    }

    /// Refuses all further logs.
    void begin_stop() {
        is_stopping_ = true;
        const std::lock_guard<std::mutex> lock(held_mutex_);
        lose_held("this process never led");
    }

    /// Gives every log an outcome, once the takeover has stopped. Returns false if the engine has ignored a loss.
    bool finish() {
        give_up("no majority answered before shutdown_paxos");
        bool has_ignored_loss = false;
        for (Stream &stream : streams_) {
            const std::lock_guard<std::mutex> lock(stream.mutex);
            has_ignored_loss = has_ignored_loss || stream.ignores_fence_since.has_value();
            const uint64_t lost = stream.outcomes.lost + (stream.refused ? 1 : 0);
            if (lost > 0) report("partition ", stream.partition, ": ", lost, " logs of this process were lost in all");
        }
        reporter_.wait();
        return !has_ignored_loss;
    }

    Worker &reporter() { return reporter_; }

  private:
    static constexpr uint32_t no_epoch = UINT32_MAX;

    struct OpenLog {
        uint64_t number;
        /// `no_epoch` while the log is held.
        uint32_t epoch;
        bool is_end_mark;
    };

    /// A refused log. It is lost unless it is the next log that the engine submits to its partition.
    struct RefusedLog {
        size_t hash;
        /// 0 if it is not counted as a submit yet.
        uint64_t number;
        /// What to do if the log is lost, as of its refusal.
        const char *remedy;
    };

    struct Stream {
        uint32_t partition = 0;
        std::mutex mutex;
        std::condition_variable counted;
        Outcomes outcomes;
        /// Logs without an outcome, in order. The last `held` of them are not sent yet.
        std::deque<OpenLog> open;
        size_t held = 0;
        std::optional<RefusedLog> refused;
        /// Value of `losses_` at the last epoch mark.
        uint64_t losses_before_mark = 0;
        std::optional<Clock::time_point> ignores_fence_since;
        bool has_warned = false;
        /// Whether the engine's last log, accepted or not, is an end mark.
        bool has_ended = false;
    };

    struct HeldLog {
        uint32_t partition;
        std::string log;
    };

    plimsoll_status try_add(Stream &stream, std::string_view log, bool has_result) {
        const bool is_mark = is_epoch_mark(log.data(), static_cast<int>(log.size()));
        const std::lock_guard<std::mutex> lock(stream.mutex);
        stream.has_ended = log.empty();
        if (stream.refused && stream.refused->hash != std::hash<std::string_view>()(log)) {
            const uint64_t number = stream.refused->number != 0 ? stream.refused->number : reject(stream);
            remedy_ = stream.refused->remedy;
            stream.refused.reset();
            count_lost(stream, number, number, "it was refused, and not submitted again");
            if (!is_mark || !epoch()) ++losses_;
        }
        const uint64_t losses = losses_;
        if (!is_mark && losses != stream.losses_before_mark) return refuse_at_fence(stream, log);
        if (stream.open.size() >= open_max) return PLIMSOLL_BUSY;
        const uint32_t epoch = epoch_;
        const plimsoll_status status = send(stream.partition, epoch, log);
        if (status == PLIMSOLL_NOT_LEADER) refuse(stream, log, has_result);
        if (status != PLIMSOLL_OK) return status;
        stream.open.push_back({++stream.outcomes.submitted, epoch, log.empty()});
        stream.refused.reset();
        stream.losses_before_mark = losses;
        stream.ignores_fence_since.reset();
        if (!executes_) executes_ = true;
        return PLIMSOLL_OK;
    }

    plimsoll_status send(uint32_t partition, uint32_t epoch, std::string_view log) {
        if (epoch == no_epoch) return PLIMSOLL_NOT_LEADER;
        const plimsoll_status status = submit_record(takeover_, partition, epoch, log, RecordType::log);
        if (status == PLIMSOLL_OK || status == PLIMSOLL_BUSY || status == PLIMSOLL_NOT_LEADER) return status;
        end_process("partition ", partition, ": a log cannot be submitted: ", last_error());
    }

    void refuse(Stream &stream, std::string_view log, bool has_result) {
        const uint64_t number = has_result ? 0 : reject(stream);
        const bool is_news = executes_ ? !stream.refused && lines_++ < loss_lines_max : !stream.has_warned;
        if (is_news) report("partition ", stream.partition, ": a log was refused, because this process does not lead");
        stream.has_warned = true;
        // A follower that only asks for the leader has executed nothing.
        if (executes_) stream.refused = RefusedLog{std::hash<std::string_view>()(log), number, remedy_without_lead()};
    }

    plimsoll_status refuse_at_fence(Stream &stream, std::string_view log) {
        const uint64_t number = reject(stream);
        count_lost(stream, number, number, "it was refused, because an earlier log is lost and no new epoch has begun");
        ++losses_;
        const Clock::time_point since = stream.ignores_fence_since.value_or(Clock::now());
        stream.ignores_fence_since = since;
        if (log.empty() || Clock::now() - since >= fence_grace) end_after_loss("its engine goes on submitting");
        return PLIMSOLL_NOT_LEADER;
    }

    bool refuse_too_long(Stream &stream, size_t len) {
        report("partition ", stream.partition, ": a log of ", len, " bytes is out of range: 0 to ", log_bytes_max);
        if (!executes_) return false;
        const std::lock_guard<std::mutex> lock(stream.mutex);
        const uint64_t number = reject(stream, PLIMSOLL_SIZE);
        remedy_ = "Submit logs of less than 64 MiB";
        count_lost(stream, number, number, "it is too long");
        ++losses_;
        return false;
    }

    /// Returns what to do about a log that is lost because this process does not lead.
    const char *remedy_without_lead() const {
        if (has_committed_) return "If it only stood still for a moment, raise PLIMSOLL_ELECTION_TIMEOUT_MS";
        return "It has committed no log since its start, as happens on the logs of an interrupted run. Start all "
               "processes again, with a new name in PLIMSOLL_RUN";
    }

    [[noreturn]] void end_after_loss(const char *how) {
        end_process("it has lost ", lost_.load(), " logs, and ", how, ". Its tables hold transactions that the other ",
                    "processes lack. ", remedy_.load());
    }

    plimsoll_status hold(Stream &stream, std::string_view log) {
        const std::lock_guard<std::mutex> held_lock(held_mutex_);
        if (!holds_ || held_bytes_ + log.size() > held_bytes_max) return PLIMSOLL_BUSY;
        const std::lock_guard<std::mutex> lock(stream.mutex);
        if (losses_ != 0) return refuse_at_fence(stream, log);
        if (stream.open.size() >= open_max) return PLIMSOLL_BUSY;
        stream.has_ended = log.empty();
        held_.push_back({stream.partition, std::string(log)});
        held_bytes_ += log.size();
        stream.open.push_back({++stream.outcomes.submitted, no_epoch, log.empty()});
        ++stream.held;
        return PLIMSOLL_OK;
    }

    bool send_held(const HeldLog &held, uint32_t epoch) {
        Stream &stream = streams_[held.partition];
        plimsoll_status status = PLIMSOLL_BUSY;
        poll_until([&] {
            const std::lock_guard<std::mutex> lock(stream.mutex);
            status = send(held.partition, epoch, held.log);
            if (status == PLIMSOLL_OK) stream.open[stream.open.size() - stream.held--].epoch = epoch;
            return status != PLIMSOLL_BUSY;
        });
        return status == PLIMSOLL_OK;
    }

    /// The caller must hold `held_mutex_`.
    void lose_held(const char *why) {
        for (Stream &stream : streams_) {
            const std::lock_guard<std::mutex> lock(stream.mutex);
            lose_open(stream, stream.open.size() - stream.held, stream.open.size(), PLIMSOLL_NOT_LEADER, why);
            stream.held = 0;
        }
        held_.clear();
        holds_ = false;
    }

    void lose_sent(uint32_t last_epoch, plimsoll_status status, const char *why) {
        for (Stream &stream : streams_) {
            const std::lock_guard<std::mutex> lock(stream.mutex);
            size_t end = 0;
            while (end < stream.open.size() && stream.open[end].epoch <= last_epoch) ++end;
            lose_open(stream, 0, end, status, why);
        }
    }

    /// Ends the open logs from position `begin` to before `end`. The caller must hold the stream's mutex.
    void lose_open(Stream &stream, size_t begin, size_t end, plimsoll_status status, const char *why) {
        if (begin == end) return;
        for (size_t at = begin; at < end; ++at) count(stream, stream.open[at].number, status);
        remedy_ = remedy_without_lead();
        count_lost(stream, stream.open[begin].number, stream.open[end - 1].number, why);
        ++losses_;
        // The engine has finished, and would exit as if its run were replicated.
        const bool has_lost_work = !stream.open[begin].is_end_mark || end - begin > 1;
        if (stream.has_ended && has_lost_work) end_after_loss("its engine has ended the run");
        const auto first = stream.open.begin();
        stream.open.erase(first + static_cast<std::ptrdiff_t>(begin), first + static_cast<std::ptrdiff_t>(end));
    }

    /// Counts a refused log as a rejected submit, and returns its number.
    uint64_t reject(Stream &stream, plimsoll_status status = PLIMSOLL_NOT_LEADER) {
        count(stream, ++stream.outcomes.submitted, status);
        return stream.outcomes.submitted;
    }

    void count(Stream &stream, uint64_t number, plimsoll_status status) {
        switch (status) {
            case PLIMSOLL_COMMITTED: ++stream.outcomes.committed; break;
            case PLIMSOLL_UNKNOWN: ++stream.outcomes.unknown; break;
            default: ++stream.outcomes.rejected;
        }
        stream.counted.notify_all();
        const auto callback = listeners_.outcomes();
        if (callback) reporter_.post([=, partition = stream.partition] { (*callback)(partition, number, status); });
    }

    void count_lost(Stream &stream, uint64_t first, uint64_t last, const char *why) {
        stream.outcomes.lost += last - first + 1;
        lost_ += last - first + 1;
        if (lines_++ >= loss_lines_max) return;
        if (first == last) report("partition ", stream.partition, ": log ", first, " is lost: ", why);
        else report("partition ", stream.partition, ": logs ", first, " to ", last, " are lost: ", why);
    }

    plimsoll_takeover *const takeover_;
    Listeners &listeners_;
    std::vector<Stream> streams_;
    std::atomic<uint32_t> epoch_{no_epoch};
    /// Whether the engine executes transactions, so that a refused log is missed.
    std::atomic<bool> executes_;
    std::atomic<bool> is_stopping_{false};
    /// Rises with each loss, which puts up the fence in all partitions.
    std::atomic<uint64_t> losses_{0};
    std::atomic<uint64_t> lost_{0};
    std::atomic<uint64_t> lines_{0};
    /// Whether a log of this process has become safe since `setup2`.
    std::atomic<bool> has_committed_{false};
    /// What to do about the loss that has put up the fence.
    std::atomic<const char *> remedy_{""};

    /// Taken before the mutex of a stream.
    std::mutex held_mutex_;
    std::atomic<bool> holds_;
    std::deque<HeldLog> held_;
    size_t held_bytes_ = 0;

    /// Runs the outcome callback.
    Worker reporter_;
};

}  // namespace plimsoll::mako

#endif  // PLIMSOLL_MAKO_SUBMITS_HPP
