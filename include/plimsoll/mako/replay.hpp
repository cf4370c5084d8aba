// Distributes the safe logs to the partitions' workers, and gives Mako's marks their meaning.
//
// The takeover decides which logs exist, the same in all processes. Mako has a watermark of its own above that, by the
// timestamps in its logs, and a thread advances it. Which deferred logs a callback has replayed at a mark would depend
// on that thread's timing. So the workers meet before a mark, and let the engine replay exactly the logs up to the
// *cut*: the lowest of the partitions' newest timestamps.
//
// Mako answers each transaction up to its watermark, but replays or drops a log as a whole. So a log with transactions
// on both sides of the cut is split in two first.
#ifndef PLIMSOLL_MAKO_REPLAY_HPP
#define PLIMSOLL_MAKO_REPLAY_HPP

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdint>
#include <deque>
#include <functional>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <thread>
#include <utility>
#include <vector>

#include "plimsoll/mako/partition.hpp"

namespace plimsoll::mako {

/// Bound on the bytes of the logs that wait for their callback, in all partitions together.
constexpr size_t queued_bytes_max = size_t{512} << 20;

/// Time that an engine gets to replay a deferred log up to the cut.
constexpr auto replay_patience = std::chrono::seconds(1);

/// Time for which a partition waits for the next log or the mark of an idle partition.
constexpr auto partition_patience = std::chrono::seconds(3);

/// One thread at a time adds logs, the takeover's.
class Replay {
  public:
    Replay(uint32_t partitions, Listeners &listeners) : barrier_(partitions), is_marked_(partitions) {
        for (uint32_t number = 0; number < partitions; ++number) partitions_.emplace_back(number, listeners, is_halted_);
    }
    Replay(const Replay &) = delete;
    Replay &operator=(const Replay &) = delete;
    ~Replay() { halt(); }

    Partition &partition(uint32_t number) { return partitions_[number]; }

    /// Queues a log of this epoch of the takeover for its callback. Waits while the queues are full.
    void add(uint32_t number, std::string_view log, uint32_t epoch, bool is_own) {
        poll_until([this] { return queued_bytes_ < queued_bytes_max || has_open_mark_ || is_finishing_; });
        if (is_halted_) return;
        const std::lock_guard<std::mutex> lock(mutex_);
        Partition &partition = partitions_[number];
        ++partition.received;
        if (is_epoch_mark(log.data(), static_cast<int>(log.size()))) return add_mark(number, log, epoch, is_own);
        last_log_epoch_ = epoch;
        queued_bytes_ += log.size() + bytes_per_task;
        partition.worker.post([this, &partition, is_own, copy = std::string(log)] {
            if (copy.empty()) pass_end_mark(partition, is_own);
            else pass_log(partition, copy, is_own);
            queued_bytes_ -= copy.size() + bytes_per_task;
        });
    }

    /// Stops waiting for the partitions that lack the last epoch mark, if the first mark is at least this old.
    void close_mark(Clock::duration age = Clock::duration::zero()) {
        const std::lock_guard<std::mutex> lock(mutex_);
        if (has_open_mark_ && Clock::now() - marked_at_ >= age) close_open_mark();
    }

    /// Runs `then` on a worker, when the engine has been given all logs, and has replayed those up to the cut.
    void after_backlog(const std::function<void()> &then) {
        close_mark();
        const std::lock_guard<std::mutex> lock(mutex_);
        for (Partition &partition : partitions_) {
            partition.worker.post([this, &partition, then] {
                if (partition.has_lapped_ids && partitions_.size() > 1) {
                    end_process("partition ", partition.number(), ": its commit ids have wrapped around, so a takeover ",
                                "would keep the wrong transactions; begin a new run");
                }
                if (meet_at_cut(partition) && &partition == &partitions_.front()) then();
            });
        }
    }

    /// Returns whether the callbacks have recently finished all logs that they had a moment before. Only one thread
    /// may call it, again and again.
    bool keeps_up() {
        if (Clock::now() - sampled_at_ > std::chrono::milliseconds(100)) {
            sampled_at_ = Clock::now();
            sampled_.clear();
            for (Partition &partition : partitions_) sampled_.push_back(partition.worker.posted());
        }
        for (size_t number = 0; number < sampled_.size(); ++number) {
            if (partitions_[number].worker.done() < sampled_[number]) return false;
        }
        return true;
    }

    /// Appends the snapshots of all partitions to a file. Returns false if they cannot be created now.
    bool save(std::string &file) {
        // A callback may wait for an outcome, which this thread reports.
        if (!poll_until([this] { return is_idle(); }, Clock::now() + replay_patience)) return false;
        std::vector<std::optional<std::string>> parts(partitions_.size());
        on_all_workers([&](size_t number) { parts[number] = partitions_[number].save(); });
        put_number(file, last_log_epoch_);
        for (const auto &part : parts) {
            if (!part) return false;
            put_bytes(file, *part);
        }
        return true;
    }

    /// Continues from a result of `save`.
    void load(std::string_view file) {
        close_mark();
        last_log_epoch_ = static_cast<uint32_t>(take_number(file));
        std::vector<std::string_view> parts;
        while (parts.size() < partitions_.size()) parts.push_back(take_bytes(file));
        on_all_workers([&](size_t number) { partitions_[number].load(parts[number]); });
    }

    bool is_on_worker() const {
        const auto is_here = [](const Partition &partition) { return partition.worker.is_this_thread(); };
        return std::any_of(partitions_.begin(), partitions_.end(), is_here);
    }

    /// Lifts the bound on the queues, so that the takeover can stop.
    void begin_finish() { is_finishing_ = true; }

    /// Passes the queued logs to the engine, for as long as it takes any. Reports the logs that it has not replayed.
    void finish(Clock::duration patience) {
        close_mark();
        await_workers(patience);
        for (Partition &partition : partitions_) {
            partition.worker.post([this, &partition] { replay_answered(partition); });
        }
        await_workers(patience);
        halt();
        for (size_t number = 0; number < partitions_.size(); ++number) {
            Partition &partition = partitions_[number];
            const uint64_t left = partition.received - partition.applied;
            if (left > 0) report("partition ", number, ": no callback has taken the last ", left, " logs");
            partition.discard_deferred(std::nullopt, "the engine still deferred them at shutdown_paxos");
        }
    }

    /// Waits for the running callbacks, and runs no other.
    void halt() {
        is_finishing_ = true;
        is_halted_ = true;
        barrier_.break_up();
        for (Partition &partition : partitions_) partition.worker.stop();
    }

  private:
    /// Memory that a queued log takes besides its bytes.
    static constexpr size_t bytes_per_task = 128;

    void add_mark(uint32_t number, std::string_view mark, uint32_t epoch, bool is_own) {
        if (is_marked_[number]) close_open_mark();
        if (!has_open_mark_) {
            has_open_mark_ = true;
            marked_at_ = Clock::now();
            is_takeover_ = epoch != last_log_epoch_;
        }
        is_marked_[number] = true;
        post_mark(partitions_[number], std::string(mark), is_own);
        if (std::find(is_marked_.begin(), is_marked_.end(), false) == is_marked_.end()) close_open_mark();
    }

    void close_open_mark() {
        for (size_t number = 0; number < partitions_.size(); ++number) {
            if (!is_marked_[number]) post_mark(partitions_[number], "", false);
            is_marked_[number] = false;
        }
        has_open_mark_ = false;
    }

    /// An empty mark stands for a partition that has none.
    void post_mark(Partition &partition, const std::string &mark, bool is_own) {
        partition.worker.post([this, &partition, mark, is_own, is_takeover = is_takeover_] {
            const std::optional<uint32_t> cut = meet_at_cut(partition);
            if (!cut) return;
            // A leader that marks its own logs has lost none, and its followers decide by themselves.
            if (is_takeover) partition.discard_deferred(cut, why_void(partition));
            if (!mark.empty()) partition.offer(mark, is_own);
            if (is_own) partition.discard_deferred(std::nullopt, "the engine left them at the end of their epoch");
            partition.newest = 0;
            partition.owes_replay = false;
            partition.has_lapped_ids = false;
            barrier_.wait();
        });
    }

    static const char *why_void(Partition &partition) {
        if (partition.can_split_deferred()) return "their transactions are after the cut of their epoch";
        return "they end after the cut of their epoch, and only logs in Mako's format can be split there; their "
               "transactions up to the cut are dropped too";
    }

    /// Waits for all workers, lets the engine replay up to the cut, and waits again. Returns the cut, unless halted.
    std::optional<uint32_t> meet_at_cut(Partition &partition) {
        partition.is_waiting = true;
        if (!barrier_.wait()) return std::nullopt;
        const uint32_t last_live = cut();
        replay_answered(partition);
        if (!barrier_.wait()) return std::nullopt;
        partition.is_waiting = false;
        return last_live;
    }

    void pass_log(Partition &partition, const std::string &log, bool is_own) {
        // A leader that has marked no epoch continues its predecessor's, and its own callback replays nothing.
        if (is_own && !partition.is_last_own() && partition.deferred() > 0) {
            replay_all(partition);
            partition.owes_replay = partition.deferred() > 0 && !partition.has_deferred_up_to(cut());
        } else if (is_own && partition.owes_replay && partition.has_deferred_up_to(cut())) {
            partition.offer_again(false);
            partition.owes_replay = partition.deferred() > 0;
        }
        if (partition.newest == ended) partition.newest = 0;
        partition.offer(log, is_own);
    }

    /// No log follows an end mark, so the deferred logs come first. The partition with the lowest timestamp needs no
    /// other, and its end lets the watermark pass the logs of the next one.
    void pass_end_mark(Partition &partition, bool is_own) {
        replay_all(partition);
        replay_answered(partition);
        partition.offer("", is_own);
        partition.newest = ended;
        if (partition.deferred() > 0) {
            report("partition ", partition.number(), ": ", partition.deferred(), " deferred logs are not replayed at ",
                   "its end mark; the tables of this process lack them");
        }
    }

    /// Lets the engine replay all deferred logs, while the other partitions pass their timestamps.
    void replay_all(Partition &partition) {
        partition.is_waiting = true;
        while (replay_up_to_cut(partition) && partition.deferred() > 0 && await_next_cut(partition)) {
        }
        partition.is_waiting = false;
    }

    /// Lets the engine replay every transaction up to the cut, also from logs that end after the cut.
    void replay_answered(Partition &partition) {
        partition.split_deferred(cut());
        replay_up_to_cut(partition);
    }

    /// Calls the engine until it has replayed the deferred logs up to the cut. Returns false if it does not.
    bool replay_up_to_cut(Partition &partition) {
        Clock::duration pause = first_pause;
        Clock::time_point until = Clock::now() + replay_patience;
        while (partition.has_deferred_up_to(cut())) {
            if (!partition.may_offer_again() || is_halted_) return false;
            const size_t before = partition.deferred();
            partition.offer_again(partition.is_last_own());
            if (partition.deferred() < before) {
                pause = first_pause;
                until = Clock::now() + replay_patience;
                continue;
            }
            if (Clock::now() >= until) return false;
            std::this_thread::sleep_until(std::min(Clock::now() + pause, until));
            pause *= 2;
        }
        return true;
    }

    /// Waits until the cut covers a deferred log. Returns false if the other partitions stay idle.
    bool await_next_cut(Partition &partition) {
        Clock::time_point until = Clock::now() + partition_patience;
        poll_until([&] {
            if (is_any_replaying()) until = Clock::now() + partition_patience;
            return partition.has_deferred_up_to(cut()) || is_halted_ || Clock::now() >= until;
        });
        return partition.has_deferred_up_to(cut());
    }

    /// A partition without a timestamp does not count: the engine alone decides whether to wait for it.
    uint32_t cut() const {
        uint32_t lowest = ended;
        for (const Partition &partition : partitions_) {
            const uint32_t newest = partition.newest;
            if (newest != 0) lowest = std::min(lowest, newest);
        }
        return lowest;
    }

    bool is_any_replaying() const {
        const auto is_replaying = [](const Partition &any) { return !any.is_waiting && !any.worker.is_idle(); };
        return std::any_of(partitions_.begin(), partitions_.end(), is_replaying);
    }

    bool is_idle() const {
        const auto has_no_task = [](const Partition &partition) { return partition.worker.is_idle(); };
        return std::all_of(partitions_.begin(), partitions_.end(), has_no_task);
    }

    /// Waits until the workers that have a callback are idle, or none has finished a task for `patience`.
    void await_workers(Clock::duration patience) {
        while (is_any_called()) {
            const uint64_t before = tasks_done();
            if (!poll_until([&] { return tasks_done() != before || !is_any_called(); }, Clock::now() + patience)) return;
        }
    }

    bool is_any_called() {
        const auto is_called = [](Partition &any) { return !any.worker.is_idle() && any.has_callback(); };
        return std::any_of(partitions_.begin(), partitions_.end(), is_called);
    }

    uint64_t tasks_done() const {
        uint64_t done = 0;
        for (const Partition &partition : partitions_) done += partition.worker.done();
        return done;
    }

    /// Runs a task on each worker, with the partition's number, and waits for all.
    void on_all_workers(const std::function<void(size_t)> &task) {
        for (size_t number = 0; number < partitions_.size(); ++number) {
            partitions_[number].worker.post([&task, number] { task(number); });
        }
        for (Partition &partition : partitions_) partition.worker.wait();
    }

    /// The newest timestamp of a partition after its end mark.
    static constexpr uint32_t ended = UINT32_MAX;
    static constexpr auto first_pause = std::chrono::milliseconds(1);

    std::atomic<bool> is_finishing_{false};
    std::atomic<bool> is_halted_{false};
    std::atomic<size_t> queued_bytes_{0};
    Barrier barrier_;

    /// Keeps the meetings of the workers in the same order in all queues.
    std::mutex mutex_;
    /// Whether some partitions have an epoch mark that others still lack.
    std::atomic<bool> has_open_mark_{false};
    std::vector<bool> is_marked_;
    Clock::time_point marked_at_;
    /// Whether leadership has changed between the last log and the last mark.
    bool is_takeover_ = false;
    uint32_t last_log_epoch_ = 0;

    std::vector<uint64_t> sampled_;
    Clock::time_point sampled_at_;

    std::deque<Partition> partitions_;
};

}  // namespace plimsoll::mako

#endif  // PLIMSOLL_MAKO_REPLAY_HPP
