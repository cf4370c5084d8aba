// Every submit has exactly one outcome, reported with the submit's number.
//
//   order shutdown|numbers|destructor|laps|snapshots FILE
//
// Submits to the single process in FILE. `shutdown` stops it meanwhile, as the engine does. `numbers` tests counters and
// waits. `destructor` submits while a thread ends. `laps` overwrites the log and starts again, which must end the
// process. `snapshots` does that with snapshots, and goes on.
// PLIMSOLL_DATA_DIR is the data directory.
#include <cinttypes>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <functional>
#include <future>
#include <map>
#include <vector>

#include "plimsoll/replication_helper.hpp"

using namespace plimsoll::mako;

namespace {

/// Number of committed submits after which the node is stopped.
constexpr uint64_t enough = 500;

/// Number of submits in flight: few enough that a node rejects none.
constexpr uint64_t window = 256;

class OutcomeLog {
  public:
    void add(uint64_t number, plimsoll_status status) {
        const std::lock_guard<std::mutex> lock(mutex_);
        ++times_[number];
        status_[number] = status;
        if (status == PLIMSOLL_COMMITTED) ++committed_;
        changed_.notify_all();
    }

    void await_some() {
        std::unique_lock<std::mutex> lock(mutex_);
        changed_.wait(lock, [this] { return committed_ >= enough; });
    }

    void await_all(uint64_t submitted) {
        std::unique_lock<std::mutex> lock(mutex_);
        changed_.wait(lock, [&] { return times_.size() == submitted; });
    }

    /// Waits until at most `window` submits have no outcome.
    void await_room(uint64_t submitted) {
        std::unique_lock<std::mutex> lock(mutex_);
        changed_.wait(lock, [&] { return times_.size() + window >= submitted; });
    }

    /// Checks that each submit has one outcome, and that none is committed after a rejected one. Returns 0 on success.
    int check(uint64_t submitted) {
        const std::lock_guard<std::mutex> lock(mutex_);
        uint64_t rejected = 0, inverted = 0, missing = 0, wrong = 0;
        for (uint64_t number = 1; number <= submitted; ++number) missing += times_.count(number) == 0 ? 1 : 0;
        for (const auto &[number, times] : times_) wrong += times != 1 || number < 1 || number > submitted ? 1 : 0;
        for (const auto &[number, status] : status_) {
            if (status == PLIMSOLL_COMMITTED) inverted += rejected != 0 ? 1 : 0;
            else if (rejected == 0) rejected = number;
        }
        std::printf("%" PRIu64 " submitted, %" PRIu64 " committed, first rejected %" PRIu64 ", %" PRIu64
                    " committed after it, %" PRIu64 " without an outcome, %" PRIu64 " with several or of no submit\n",
                    submitted, committed_, rejected, inverted, missing, wrong);
        return inverted + missing + wrong == 0 ? 0 : 1;
    }

  private:
    std::mutex mutex_;
    std::map<uint64_t, int> times_;
    std::map<uint64_t, plimsoll_status> status_;
    std::condition_variable changed_;
    uint64_t committed_ = 0;
};

int shut_down(const char *file, OutcomeLog &log) {
    std::string program = "order", flag = "-f", name = file;
    char *arguments[] = {program.data(), flag.data(), name.data()};
    if (setup(3, arguments).size() != 3) return 2;
    std::atomic<int> role{-1};
    std::vector<int> roles;
    register_leader_election_callback([&](int gained) {
        // Must fail, and must not wait: this callback runs on a worker.
        if (shutdown_paxos() != -1) std::abort();
        roles.push_back(gained);
        role.store(gained);
    });
    register_outcome_callback([&](uint32_t partition, uint64_t number, plimsoll_status status) {
        if (partition == 1) log.add(number, status);
    });
    for (uint32_t number = 0; number < 3; ++number) register_for_leader([](const char *, int) {}, number);
    if (setup2() != 0) return 2;
    while (role.load() != 1) std::this_thread::yield();
    uint64_t submitted = 0;
    std::thread submitter([&] {
        while (replication().add("a log", 5, 1, false, nullptr)) {
            ++submitted;
            log.await_room(submitted);
        }
    });
    log.await_some();
    const int stopped = shutdown_paxos();
    submitter.join();
    if (stopped != 0 || get_outstanding_logs(1) != -1) return 4;
    // In Mako, 0 can mean "take over".
    if (roles != std::vector<int>{1}) return 5;
    return log.check(submitted);
}

/// Runs the node as the engine does, and calls `then` when it leads all partitions.
int lead(const char *file, const char *window, const char *total, const std::function<int()> &then,
         const std::function<void(const char *, int)> &apply = [](const char *, int) {}) {
    std::string arguments[] = {"order", "-f", file, "-n", window, "-T", total};
    std::vector<char *> argv;
    for (auto &argument : arguments) argv.push_back(argument.data());
    if (setup(static_cast<int>(argv.size()), argv.data()).size() != 3) return 2;
    // Callbacks must find all partitions, even before setup2 returns, and while logs of an earlier run are applied.
    std::atomic<bool> has_missed{false};
    const auto look = [&] { has_missed = has_missed || get_outstanding_logs(0) < 0 || get_outstanding_logs(2) < 0; };
    for (uint32_t number = 0; number < 3; ++number) {
        const auto receive = [&, number](const char *log, int len) {
            look();
            if (number == 1) apply(log, len);
        };
        register_for_leader(receive, number);
        register_for_follower(receive, number);
    }
    std::promise<void> leads;
    register_leader_election_callback([&](int gained) {
        look();
        if (gained == 1) leads.set_value();
    });
    if (setup2() != 0) return 2;
    leads.get_future().wait();
    const int wrong = then();
    if (shutdown_paxos() != 0) return 4;
    return has_missed ? 6 : wrong;
}

int count_and_wait(OutcomeLog &log, std::atomic<bool> &resubmits, std::atomic<uint64_t> &submitted) {
    // A preference is not counted as a submit. The next log's callback blocks the worker.
    std::promise<void> is_blocked, is_released;
    std::atomic<bool> is_first{true};
    const std::shared_future<void> released = is_released.get_future().share();
    register_for_leader([&, released](const char *, int) {
        if (is_first.exchange(false)) is_blocked.set_value();
        released.wait();
    }, 1);
    set_preferred_leader(0);
    ++submitted;
    if (!add_log_to_nc("a log", 5, 1)) return 10;
    wait_for_submit(1);
    is_blocked.get_future().wait();
    const Outcomes is = outcomes(1), untouched = outcomes(2);
    if (is.submitted != 1 || is.committed != 1 || is.rejected + is.unknown != 0 || untouched.submitted != 0) return 11;

    // Each outcome now triggers another submit. wait_for_submit must ignore these, or it would never return.
    resubmits = true;
    ++submitted;
    if (!add_log_to_nc("a log", 5, 1)) return 12;
    wait_for_submit(1);
    resubmits = false;

    // Three times the allowed submits in flight: none is rejected and the bound holds, though the worker is blocked.
    for (size_t at = 0; at < 3 * open_max; ++at) {
        ++submitted;
        if (!add_log_to_nc("a log", 5, 1)) return 13;
        const Outcomes now = outcomes(1);
        if (now.submitted - now.committed > open_max) return 14;
    }
    wait_for_submit(1);
    is_released.set_value();
    log.await_all(submitted);
    if (outcomes(1).committed != submitted || get_outstanding_logs(1) != 0) return 15;
    // Waits until the worker no longer uses this function's variables.
    while (outcomes(1).applied < submitted) std::this_thread::yield();
    register_for_leader([](const char *, int) {}, 1);

    // With a window of 0 it submits no message, and must return at once.
    microbench_paxos();
    return outcomes(0).submitted == 0 ? log.check(submitted) : 16;
}

int measure() {
    microbench_paxos();
    wait_for_submit(0);
    return outcomes(0).submitted == 100 && outcomes(0).committed == 100 ? 0 : 20;
}

int numbers(const char *file, OutcomeLog &log) {
    std::atomic<bool> resubmits{false};
    std::atomic<uint64_t> submitted{0};
    register_outcome_callback([&](uint32_t partition, uint64_t number, plimsoll_status status) {
        if (partition != 1) return;
        log.add(number, status);
        if (!resubmits) return;
        ++submitted;
        if (!add_log_to_nc("a log", 5, 1)) std::abort();
    });
    const int wrong = lead(file, "0", "100", [&] { return count_and_wait(log, resubmits, submitted); });
    register_outcome_callback(nullptr);
    return wrong != 0 ? wrong : lead(file, "8", "100", measure);
}

/// Submits more logs than the buffer holds.
void fill_buffer() {
    const std::string log(1'000'000, 'l');
    for (int at = 0; at < 20; ++at) add_log_to_nc(log.data(), static_cast<int>(log.size()), 1);
}

/// Mako submits the rest of a thread's batch in the destructor of a thread-local object.
int submit_in_destructor() {
    struct Batch {
        ~Batch() {
            fill_buffer();
            wait_for_submit(1);
        }
    };
    std::thread([] {
        // Created first, so destroyed after every thread-local object that a submit may create.
        static thread_local Batch batch;
        fill_buffer();
        get_outstanding_logs(1);
    }).join();
    return outcomes(1).committed == 40 ? 0 : 25;
}

/// More logs than the node can keep.
constexpr uint32_t logs = 400;

int submit_logs() {
    for (uint32_t number = 1; number <= logs; ++number) {
        std::string log(1'000'000, 'l');
        std::memcpy(log.data(), &number, sizeof number);
        if (!add_log_to_nc(log.data(), static_cast<int>(log.size()), 1)) return 30;
        if (number % 16 == 0) wait_for_submit(1);
    }
    wait_for_submit(1);
    while (outcomes(1).applied < logs) std::this_thread::yield();
    return outcomes(1).committed == logs ? 0 : 31;
}

/// After a restart, the process lacks the first logs. It must end, and must not be given the last ones.
int laps(const char *file) {
    if (const int wrong = lead(file, "0", "0", submit_logs)) return wrong;
    return lead(file, "0", "0", [] { return 32; }, [](const char *, int) { std::_Exit(33); });
}

class Install : public janus::PreparedStateMachineSnapshotInstall {
  public:
    explicit Install(std::function<void()> commit) : commit_(std::move(commit)) {}
    bool Commit() override {
        commit_();
        return true;
    }

  private:
    std::function<void()> commit_;
};

/// As `laps`, with snapshots: after a restart, the tables are complete.
int snapshots(const char *file) {
    // The tables: the number of the last log.
    std::atomic<uint32_t> last{0}, restored{0};
    std::atomic<bool> has_gap{false};
    const auto apply = [&](const char *log, int) {
        uint32_t number = 0;
        std::memcpy(&number, log, sizeof number);
        if (number != last + 1) has_gap = true;
        last = number;
    };
    register_snapshot_callbacks_for_partition(
        1, [&](uint64_t) { return std::to_string(last); },
        [&](const std::string &image, uint64_t) -> std::unique_ptr<janus::PreparedStateMachineSnapshotInstall> {
            const auto number = static_cast<uint32_t>(std::stoul(image));
            return std::make_unique<Install>([&, number] { restored = last = number; });
        });
    // The other partitions get no logs, and still lose their first records.
    for (const uint32_t idle : {0, 2}) {
        register_snapshot_callbacks_for_partition(
            idle, [](uint64_t) { return "empty"; },
            [](const std::string &, uint64_t) { return std::make_unique<Install>([] {}); });
    }
    if (const int wrong = lead(file, "0", "0", submit_logs, apply)) return wrong;
    last = 0;
    const auto wait = [&] {
        while (last != logs) std::this_thread::yield();
        set_preferred_leader(0);
        std::printf("restored the tables up to log %u, and applied the others\n", restored.load());
        return has_gap || restored == 0 ? 40 : 0;
    };
    return lead(file, "0", "0", wait, apply);
}

}  // namespace

int main(int argc, char **argv) {
    if (argc != 3 || std::getenv("PLIMSOLL_DATA_DIR") == nullptr) return 2;
    OutcomeLog log;
    if (std::strcmp(argv[1], "numbers") == 0) return numbers(argv[2], log);
    if (std::strcmp(argv[1], "laps") == 0) return laps(argv[2]);
    if (std::strcmp(argv[1], "snapshots") == 0) return snapshots(argv[2]);
    if (std::strcmp(argv[1], "destructor") == 0) return lead(argv[2], "0", "0", submit_in_destructor);
    return shut_down(argv[2], log);
}
