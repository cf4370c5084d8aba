// One run of this process, from `setup2` to `shutdown_paxos`: the engine that the takeover sees.
#ifndef PLIMSOLL_MAKO_RUN_HPP
#define PLIMSOLL_MAKO_RUN_HPP

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <chrono>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <functional>
#include <memory>
#include <sstream>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "plimsoll.h"
#include "plimsoll/mako/elections.hpp"

namespace plimsoll::mako {

/// Time for which the other processes of a new run leave the first leadership to the preferred process.
constexpr uint32_t first_leader_wait_ms = 10'000;

/// Time after a loss of leadership at which logs without an outcome become unknown.
constexpr auto outcome_patience = std::chrono::seconds(3);

/// Time for which `pre_shutdown_step` and `shutdown_paxos` wait for the other processes, or for a callback.
constexpr auto shutdown_patience = std::chrono::seconds(10);

/// Time that the takeover gets to stop after the end of a run. The last process has no majority that could end the epoch.
constexpr auto ended_run_patience = std::chrono::seconds(1);

/// A started node with its takeover.
struct RunParts {
    plimsoll_node *node = nullptr;
    plimsoll_takeover *takeover = nullptr;
    uint32_t partitions = 0;
    int locale = 0;
    int preferred = 0;
    /// Whether the directory has the log of an unfinished run.
    bool continues = false;
    /// Records in the directory whether the run has ended.
    std::function<void(bool)> record_end;
};

// NOLINTNEXTLINE(clang-analyzer-optin.performance.Padding): one object, whose members are in the order of their start
class Run {
  public:
    Run(RunParts parts, Listeners &listeners)
        : parts_(std::move(parts)),
          submits(parts_.takeover, parts_.partitions, listeners, is_first_leader(), is_first_leader() && !parts_.continues),
          replay(parts_.partitions, listeners),
          announcer(listeners, submits, replay, has_ended_),
          preference_(parts_.locale, parts_.preferred),
          expects_lead_(is_first_leader()),
          progress_(parts_.partitions) {}
    Run(const Run &) = delete;
    Run &operator=(const Run &) = delete;
    ~Run() { plimsoll_takeover_close(parts_.takeover); }

    /// Starts the takeover, which may run callbacks at once. Returns false on failure: see `last_error`.
    bool start() {
        plimsoll_engine engine{};
        engine.size_bytes = sizeof engine;
        engine.context = this;
        engine.apply = on<const plimsoll_safe_record *, &Run::apply>;
        engine.save = on<const char *, &Run::save>;
        engine.load = on<const char *, &Run::load>;
        engine.start_leading = on<uint32_t, &Run::start_leading>;
        engine.stop_leading = on<plimsoll_stop_reason, &Run::stop_leading>;
        engine.epoch_ended = on<plimsoll_stamp, &Run::epoch_ended>;
        if (!preference_.attach(parts_.node, parts_.partitions)) return false;
        if (plimsoll_takeover_start(parts_.takeover, &engine) != PLIMSOLL_OK) return false;
        monitor_.post([this] { monitor(); });
        return true;
    }

    uint32_t partitions() const { return parts_.partitions; }
    int locale() const { return parts_.locale; }
    bool leads() const { return submits.epoch().has_value(); }

    /// Returns the leader's locale; -1: unknown.
    int leader() const {
        uint32_t node = 0;
        plimsoll_takeover_leader(parts_.takeover, &node);
        return static_cast<int>(node) - 1;
    }

    bool is_in_callback() { return replay.is_on_worker() || announcer.worker.is_this_thread() || submits.reporter().is_this_thread(); }

    bool add(uint32_t partition, std::string_view log, bool has_result) {
        if (parts_.continues && !has_continued_) check_continuation(partition, log);
        return submits.add(partition, log, has_result);
    }

    Outcomes outcomes(uint32_t number) {
        Outcomes outcomes = submits.outcomes(number);
        const Partition &partition = replay.partition(number);
        outcomes.applied = partition.applied;
        outcomes.deferred_bytes = partition.deferred_bytes;
        outcomes.wrapped = partition.wrapped;
        outcomes.discarded = partition.discarded;
        return outcomes;
    }

    /// Completes the accepted logs, passes the safe ones to the engine, and closes the node. Returns whether all is well.
    bool stop() {
        announcer.mute();
        is_stopping_ = true;
        monitor_.stop();
        submits.begin_stop();
        replay.begin_finish();
        const std::chrono::microseconds timeout = has_ended_ && !has_open_logs() ? ended_run_patience : shutdown_patience;
        const auto timeout_us = static_cast<uint64_t>(timeout.count());
        // Logs without an outcome are reported below.
        plimsoll_takeover_stop(parts_.takeover, timeout_us);
        bool is_well = plimsoll_takeover_check(parts_.takeover) == PLIMSOLL_OK;
        if (!is_well) complain("shutdown_paxos");
        is_well = submits.finish() && is_well;
        replay.finish(shutdown_patience);
        halt();
        if (plimsoll_node_close(parts_.node) == PLIMSOLL_OK) return is_well;
        complain("shutdown_paxos");
        return false;
    }

    /// Waits for the running callbacks, and runs no other.
    void halt() {
        is_stopping_ = true;
        monitor_.stop();
        replay.halt();
        announcer.worker.stop();
        submits.reporter().stop();
    }

  private:
    /// The last log that the takeover has delivered for a partition.
    struct Progress {
        std::atomic<bool> has_ended{false};
        std::atomic<uint32_t> trailer{0};
    };

    /// Version of the file in a checkpoint.
    static constexpr uint64_t checkpoint_format = 1;

    template <typename Argument, const char *(Run::*function)(Argument)>
    static const char *on(void *run, Argument argument) {
        return (static_cast<Run *>(run)->*function)(argument);
    }

    bool is_first_leader() const { return parts_.locale == parts_.preferred; }

    bool has_open_logs() {
        for (uint32_t number = 0; number < parts_.partitions; ++number) {
            if (submits.outstanding(number) > 0) return true;
        }
        return false;
    }

    const char *apply(const plimsoll_safe_record *record) {
        const std::string_view bytes(reinterpret_cast<const char *>(record->bytes), record->len - 1);
        if (record->bytes[record->len - 1] == static_cast<uint8_t>(RecordType::served_request)) {
            std::string_view number = bytes;
            preference_.served = take_number(number);
            return nullptr;
        }
        if (!record->is_own) submits.stop_holding("another process has led first");
        has_epoch_logs_ = true;
        note_progress(progress_[record->stream], bytes);
        replay.add(record->stream, bytes, record->stamp.epoch, record->is_own && has_own_tables_);
        if (record->is_own) submits.commit(record->stream, record->stamp.epoch);
        return nullptr;
    }

    void note_progress(Progress &progress, std::string_view log) {
        if (log == "aa") has_loaded_ = true;
        progress.trailer = trailer_timestamp(log.data(), static_cast<int>(log.size())).value_or(0);
        if (progress.has_ended.exchange(log.empty()) != log.empty()) note_end();
    }

    void note_end() {
        const auto is_at_end = [](const Progress &progress) { return progress.has_ended.load(); };
        const bool has_ended = std::all_of(progress_.begin(), progress_.end(), is_at_end);
        if (has_ended_.exchange(has_ended) != has_ended) parts_.record_end(has_ended);
    }

    const char *start_leading(uint32_t epoch) {
        has_own_tables_ = true;
        led_epoch_ = epoch;
        announcer.gain(epoch);
        return nullptr;
    }

    const char *stop_leading(plimsoll_stop_reason /*reason*/) {
        lost_epoch_ = led_epoch_;
        announcer.lose();
        return nullptr;
    }

    const char *epoch_ended(plimsoll_stamp last) {
        submits.end_epoch(last.epoch);
        replay.close_mark();
        has_epoch_logs_ = false;
        ++ended_epochs_;
        return nullptr;
    }

    const char *save(const char *directory) {
        std::string file;
        put_number(file, checkpoint_format);
        put_number(file, preference_.served);
        put_number(file, has_epoch_logs_);
        put_number(file, has_loaded_);
        for (const Progress &progress : progress_) {
            put_number(file, progress.has_ended);
            put_number(file, progress.trailer);
        }
        if (!replay.save(file)) return "";
        const std::string path = std::string(directory) + "/mako";
        std::ofstream out(path, std::ios::binary);
        out.write(file.data(), static_cast<std::streamsize>(file.size()));
        out.close();
        return out ? nullptr : failure("cannot write the snapshots to " + path + ": " + std::strerror(errno));
    }

    const char *load(const char *directory) {
        if (directory == nullptr) return nullptr;
        const std::string path = std::string(directory) + "/mako";
        std::ostringstream read;
        if (!(read << std::ifstream(path, std::ios::binary).rdbuf())) {
            return failure("cannot read the snapshots in " + path + ": " + std::strerror(errno));
        }
        const std::string contents = read.str();
        std::string_view file = contents;
        if (take_number(file) != checkpoint_format) return failure(path + " is from a later release; upgrade Plimsoll");
        preference_.served = take_number(file);
        has_epoch_logs_ = take_number(file) != 0;
        has_loaded_ = take_number(file) != 0;
        for (Progress &progress : progress_) {
            progress.has_ended = take_number(file) != 0;
            progress.trailer = static_cast<uint32_t>(take_number(file));
        }
        note_end();
        has_own_tables_ = false;
        submits.stop_holding("another process has led first");
        submits.give_up("this process continues from a snapshot");
        replay.load(file);
        return nullptr;
    }

    const char *failure(std::string text) {
        failure_ = std::move(text);
        return failure_.c_str();
    }

    /// Waits for the first leadership on an earlier log. Ends the process if its engine begins a run anew there.
    void check_continuation(uint32_t partition, std::string_view log) {
        if (!is_in_callback()) poll_until([this] { return leads() || !expects_lead_ || is_stopping_; });
        if (!leads()) return;
        const auto timestamp = trailer_timestamp(log.data(), static_cast<int>(log.size()));
        const bool loads_again = has_loaded_ && timestamp && *timestamp < progress_[partition].trailer;
        if (loads_again || (has_ended_ && !log.empty())) {
            end_process("its engine begins a new run, but the processes have replayed the logs of an earlier run, ",
                        "which was interrupted. Start all processes again, with a new name in PLIMSOLL_RUN");
        }
        has_continued_ = true;
    }

    void monitor() {
        Clock::time_point elected_at = Clock::now();
        Clock::time_point next_notice = Clock::now() + std::chrono::seconds(5);
        while (!is_stopping_) {
            const bool has_node = preference_.read(std::chrono::milliseconds(10));
            if (plimsoll_takeover_check(parts_.takeover) != PLIMSOLL_OK || !has_node) end_after_failure(has_node);
            const Clock::time_point now = Clock::now();
            if (announcer.is_elected()) elected_at = now;
            else if (now - elected_at >= outcome_patience) submits.give_up("no new leader was heard of", lost_epoch_);
            replay.close_mark(partition_patience);
            if (announcer.is_elected()) confirm_request(now);
            else consider_leading(now);
            if (expects_lead_ && now >= next_notice) {
                report("this process still waits for its first leadership. A majority of the processes must run, with ",
                       "the same PLIMSOLL_RUN, and with logs of the same run or with none");
                next_notice = now + std::chrono::seconds(30);
            }
        }
    }

    [[noreturn]] void end_after_failure(bool has_node) {
        const std::string why = last_error();
        if (!has_node && plimsoll_node_close(parts_.node) != PLIMSOLL_OK) end_process("its node has failed: ", last_error());
        end_process("it gets no more logs: ", why, ". A process that lacks overwritten logs needs snapshots, or a larger ",
                    "PLIMSOLL_LOG_MIB; to begin a new run, set a new PLIMSOLL_RUN");
    }

    /// Tells all processes that the request for this one is served, so that a restart does not repeat it.
    void confirm_request(Clock::time_point now) {
        idle_since_ = now;
        const auto epoch = submits.epoch();
        if (!epoch) return;
        expects_lead_ = false;
        const auto request = preference_.open_request();
        if (!request) return;
        std::string number;
        put_number(number, *request);
        submit_record(parts_.takeover, 0, *epoch, number, RecordType::served_request);
    }

    void consider_leading(Clock::time_point now) {
        if (has_epoch_logs_ || seen_epochs_ != ended_epochs_ || leader() < 0) idle_since_ = now;
        seen_epochs_ = ended_epochs_;
        const bool is_requested = preference_.open_request().has_value();
        if (expects_lead_ && !is_requested && leader() >= 0 && (!preference_.is_here() || has_other_taken_over())) {
            expects_lead_ = false;
            submits.stop_holding("another process leads");
        }
        const bool wants_to_lead = is_requested || (preference_.is_here() && now - idle_since_ >= takeover_time);
        if (wants_to_lead && has_all_logs() && replay.keeps_up()) {
            plimsoll_takeover_request_lead(parts_.takeover);
            has_asked_ = true;
        } else if (!wants_to_lead && std::exchange(has_asked_, false)) {
            plimsoll_takeover_cancel_lead_request(parts_.takeover);
        }
    }

    bool has_other_taken_over() const { return has_all_logs() && has_epoch_logs_ && leader() != locale(); }

    /// Returns whether the takeover has delivered all committed logs. The first call only asks the leaders.
    bool has_all_logs() const {
        bool is_caught_up = false;
        plimsoll_takeover_caught_up(parts_.takeover, &is_caught_up);
        return is_caught_up;
    }

    const RunParts parts_;
    /// Whether the last log of every partition is an end mark.
    std::atomic<bool> has_ended_{false};

  public:
    Submits submits;
    Replay replay;
    Announcer announcer;

  private:
    Preference preference_;
    std::atomic<bool> is_stopping_{false};
    /// Whether this process waits for its first leadership.
    std::atomic<bool> expects_lead_;
    std::atomic<bool> has_continued_{false};

    // Written by the takeover's thread.
    std::vector<Progress> progress_;
    /// Whether the takeover's open epoch has a log: its leader has taken over.
    std::atomic<bool> has_epoch_logs_{false};
    std::atomic<uint64_t> ended_epochs_{0};
    /// Whether Mako has marked the end of loading its tables.
    std::atomic<bool> has_loaded_{false};
    /// Whether the tables hold the transactions of this process's logs. A snapshot replaces them.
    bool has_own_tables_ = true;
    uint32_t led_epoch_ = 0;
    /// The last epoch whose leadership this process has lost.
    std::atomic<uint32_t> lost_epoch_{0};
    std::string failure_;

    // Used by the monitor only.
    uint64_t seen_epochs_ = 0;
    Clock::time_point idle_since_ = Clock::now();
    bool has_asked_ = false;
    Worker monitor_;
};

}  // namespace plimsoll::mako

#endif  // PLIMSOLL_MAKO_RUN_HPP
