// The replication of this process: Mako's files, the settings, and the current run.
#pragma once

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <charconv>
#include <chrono>
#include <climits>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <shared_mutex>
#include <sstream>
#include <string>
#include <string_view>
#include <vector>

#include "plimsoll.h"
#include "plimsoll/mako/run.hpp"

namespace plimsoll::mako {

class Files {
  public:
    explicit Files(const std::vector<std::string> &paths) {
        std::vector<const char *> names;
        for (const auto &path : paths) names.push_back(path.c_str());
        if (plimsoll_mako_load(names.data(), names.size(), std::getenv("PLIMSOLL_RUN"), &mako_) != PLIMSOLL_OK) complain("Mako's files");
    }
    ~Files() { plimsoll_mako_free(mako_); }
    Files(const Files &) = delete;
    Files &operator=(const Files &) = delete;

    plimsoll_mako *get() const { return mako_; }

  private:
    plimsoll_mako *mako_ = nullptr;
};

/// Mako's site id for no site.
constexpr uint16_t no_site = 0xFFFF;

inline std::map<std::string, std::string> hosts_of(const std::string &file) {
    std::map<std::string, std::string> hosts;
    const Files files({file});
    if (files.get() == nullptr) return hosts;
    char process[256], host[256];
    for (size_t at = 0; plimsoll_mako_host(files.get(), at, process, sizeof process, host, sizeof host) == PLIMSOLL_OK; ++at) {
        hosts[process] = host;
    }
    return hosts;
}

/// Default of PLIMSOLL_ELECTION_TIMEOUT_MS. Mako's leader does not survive an election, so a pause must not cause one.
/// Lifelines notice a killed leader without this timeout.
constexpr uint32_t default_election_timeout_ms = 3000;

/// The arguments of `setup`, and the environment variables.
struct Settings {
    /// Reads the variables. Returns false, and reports why, if one is invalid.
    bool read_variables() {
        const char *directory = std::getenv("PLIMSOLL_DATA_DIR");
        data_dir = directory == nullptr ? "plimsoll-data" : directory;
        // The engine may change its directory during the run.
        char working[PATH_MAX];
        if (data_dir[0] != '/' && getcwd(working, sizeof working) != nullptr) data_dir = working + ("/" + data_dir);
        return read("PLIMSOLL_LANES", lanes) && read("PLIMSOLL_LOG_MIB", log_mib) &&
               read("PLIMSOLL_ELECTION_TIMEOUT_MS", election_timeout_ms);
    }

    template <typename Number>
    static bool read(const char *name, Number &number) {
        const char *text = std::getenv(name);
        if (text == nullptr || *text == '\0') return true;
        const char *end = text + std::strlen(text);
        const auto [rest, error] = std::from_chars(text, end, number);
        if (error == std::errc() && rest == end) return true;
        report(name, " is \"", text, "\"; set it to a whole number in its range");
        return false;
    }

    plimsoll_mako_run run() const {
        return {process.c_str(), data_dir.c_str(), log_mib, shard, timeout_ms(), lanes, has_snapshots};
    }

    /// Returns the election timeout, with the default in place of 0.
    uint32_t timeout_ms() const { return election_timeout_ms == 0 ? default_election_timeout_ms : election_timeout_ms; }

    std::shared_ptr<const Files> files;
    uint32_t partitions = 0;
    uint32_t replicas = 0;
    std::string process = "localhost";
    std::string data_dir;
    uint64_t log_mib = 0;
    uint32_t shard = 0;
    uint32_t election_timeout_ms = 0;
    uint16_t lanes = 1;
    bool has_snapshots = false;
};

/// The replication of this process; `replication()` returns the only instance.
class Replication {
  public:
    std::vector<std::string> setup(int argc, char **argv) {
        if (current() != nullptr) {
            report("setup: replication is running; call shutdown_paxos first");
            return {};
        }
        Settings settings;
        std::vector<std::string> sites = read_files(argc, argv, settings);
        const std::lock_guard<std::shared_mutex> lock(mutex_);
        settings_ = sites.empty() ? Settings() : settings;
        failure_ = sites.empty() ? "setup has failed, for the reason above" : "";
        return sites;
    }

    int start(int shard) {
        if (current() != nullptr || settings_.files == nullptr) {
            report("setup2: call setup first, and setup2 once");
            return -1;
        }
        Settings settings = settings_;
        settings.shard = static_cast<uint32_t>(std::max(shard, 0));
        for (uint32_t number = 0; number < settings.partitions; ++number) {
            settings.has_snapshots = settings.has_snapshots || listeners_.snapshots(number).create;
        }
        if (!settings.read_variables()) return fail_start("an environment variable is invalid");
        std::string why;
        const std::optional<RunParts> parts = open(settings, why);
        if (!parts) return fail_start(why);
        const auto run = std::make_shared<Run>(*parts, listeners_);
        {
            const std::lock_guard<std::shared_mutex> lock(mutex_);
            settings_ = settings;
            failure_.clear();
            run_ = run;
        }
        // Started last: the callbacks may use any partition.
        if (run->start()) return 0;
        why = last_error();
        stop();
        return fail_start(why);
    }

    bool add(const char *log, int len, uint32_t number, bool has_result, uint16_t *leader_hint) {
        if (leader_hint != nullptr) *leader_hint = no_site;
        const auto run = find(number);
        if (run == nullptr) {
            const std::shared_lock<std::shared_mutex> lock(mutex_);
            if (!failure_.empty()) end_process("its engine submits a log that would not be replicated: ", failure_);
            report("partition ", number, " of a submitted log does not exist");
            return false;
        }
        if (len < 0) {
            report("partition ", number, ": a log of ", len, " bytes is out of range: 0 to ", log_bytes_max);
            return false;
        }
        if (run->add(number, {len == 0 ? "" : log, static_cast<size_t>(len)}, has_result)) return true;
        const int locale = run->leader();
        if (leader_hint != nullptr && locale >= 0) {
            *leader_hint = static_cast<uint16_t>(number * settings().replicas + static_cast<uint32_t>(locale));
        }
        return false;
    }

    void wait_for_submit(uint32_t number) {
        if (const auto run = find(number)) run->submits.wait(number);
    }

    int outstanding(uint32_t number) {
        const auto run = find(number);
        return run == nullptr ? -1 : static_cast<int>(run->submits.outstanding(number));
    }

    Outcomes outcomes(uint32_t number) {
        const auto run = find(number);
        return run == nullptr ? Outcomes{} : run->outcomes(number);
    }

    void listen(uint32_t number, bool leader, Callback callback) { listeners_.set(number, leader, std::move(callback)); }

    void use_snapshots(uint32_t number, Snapshots snapshots) { listeners_.set_snapshots(number, std::move(snapshots)); }

    void listen_to_elections(std::function<void(int)> callback) { listeners_.set_elections(std::move(callback)); }

    void listen_to_outcomes(OutcomeCallback callback) { listeners_.set_outcomes(std::move(callback)); }

    int epoch() const { return epoch_.load(); }

    void set_epoch(int epoch) {
        if (epoch < 0) epoch_.fetch_add(1);
        else epoch_.store(epoch);
    }

    void send_no_ops(int epoch) {
        const std::string mark = "no-ops:" + std::to_string(((epoch % 10) + 10) % 10);
        const auto run = current();
        for (uint32_t number = 0; run != nullptr && number < run->partitions(); ++number) run->add(number, mark, false);
    }

    /// Sets the preferred leader by site. Sites are numbered partition by partition, so the locale is the remainder.
    void prefer_site(int site) {
        const int replicas = static_cast<int>(settings().replicas);
        prefer(site >= 0 && site != no_site && replicas > 0 ? site % replicas : -1);
    }

    /// Records the preferred locale for all processes.
    void prefer(int locale) {
        preferred_ = locale;
        const Settings now = settings();
        if (current() == nullptr || now.files == nullptr) return;
        const plimsoll_mako_run run = now.run();
        if (plimsoll_mako_run_prefer(now.files->get(), &run, locale) != PLIMSOLL_OK) {
            complain("the preferred leader may not be known to every process; set it again");
        }
    }

    /// Moves leadership to locale 1. That process waits for it, because its engine submits right afterwards.
    void upgrade_p1() {
        prefer(1);
        const auto run = current();
        // A callback would wait for itself.
        if (run == nullptr || run->locale() != 1 || run->is_in_callback()) return;
        if (!poll_until([&] { return run->leads(); }, Clock::now() + std::chrono::seconds(10))) {
            report("upgrade_p1_to_leader: this process does not lead yet; it will when it has replayed all logs");
        }
    }

    bool drain() {
        const auto until = Clock::now() + shutdown_patience;
        const auto run = current();
        bool all_ended = true;
        for (uint32_t number = 0; run != nullptr && number < run->partitions(); ++number) {
            all_ended &= poll_until([&] { return run->submits.outstanding(number) == 0; }, until);
        }
        return all_ended;
    }

    int stop() {
        const auto run = current();
        if (run != nullptr && run->is_in_callback()) {
            report("shutdown_paxos: a callback cannot stop its own thread; call it from another thread");
            return -1;
        }
        const bool is_well = run == nullptr || run->stop();
        const std::lock_guard<std::shared_mutex> lock(mutex_);
        run_.reset();
        settings_.files.reset();
        failure_.clear();
        return is_well ? 0 : -1;
    }

    /// Runs no more callbacks, because the process exits without `shutdown_paxos`.
    void halt() {
        if (const auto run = current()) run->halt();
    }

    void print(uint32_t number) {
        const auto run = find(number);
        if (run == nullptr) return;
        const Outcomes is = run->outcomes(number);
        std::ostringstream line;
        line << "partition " << number << ": " << (run->leads() ? "leads" : "follows") << ", submitted " << is.submitted
             << ", committed " << is.committed << ", rejected " << is.rejected << ", unknown " << is.unknown << ", applied "
             << is.applied << ", deferred " << is.deferred_bytes << " bytes, lost " << is.lost << ", discarded " << is.discarded;
        std::puts(line.str().c_str());
    }

    void microbench() {
        const auto begun = Clock::now();
        // The time excludes messages of an earlier run that are applied only now.
        std::string message = "microbench " + std::to_string(begun.time_since_epoch().count());
        message.resize(4096, 'm');
        const auto run = current();
        const uint64_t turn = run == nullptr ? 0 : run->announcer.turn();
        std::vector<std::shared_ptr<Bench>> benches;
        for (uint32_t number = 0; run != nullptr && run->leads() && number < run->partitions(); ++number) {
            const auto bench = std::make_shared<Bench>(*run, number, message, bench_total_);
            // The callback stays registered but does not own the measurement: it ignores logs committed later.
            listen(number, true, Callback::simple([weak = std::weak_ptr<Bench>(bench)](const char *log, int len) {
                       if (const auto live = weak.lock()) live->apply({log, static_cast<size_t>(len)});
                   }));
            for (uint64_t at = 0; at < std::min(bench_window_, bench_total_); ++at) bench->submit_next();
            benches.push_back(bench);
        }
        uint64_t applied = 0;
        for (const auto &bench : benches) {
            poll_until([&] { return bench->in_flight == 0 || run->announcer.turn() != turn; });
            bench->is_over = true;
            applied += bench->applied;
        }
        const double seconds = std::chrono::duration<double>(Clock::now() - begun).count();
        std::printf("microbench: %llu messages of %zu bytes in %.3f s, %.0f a second, in %zu partitions\n",
                    static_cast<unsigned long long>(applied), message.size(), seconds, static_cast<double>(applied) / seconds,
                    benches.size());
    }

  private:
    /// The microbenchmark in one partition: each applied message submits the next one.
    struct Bench {
        Bench(Run &of, uint32_t number, std::string text, uint64_t count)
            : run(of), partition(number), message(std::move(text)), total(count) {}

        void submit_next() {
            if (is_over || submitted++ >= total) return;
            ++in_flight;
            if (run.add(partition, message, true)) return;
            is_over = true;
            --in_flight;
        }

        void apply(std::string_view log) {
            if (log != message) return;
            ++applied;
            submit_next();
            --in_flight;
        }

        Run &run;
        const uint32_t partition;
        const std::string message;
        const uint64_t total;
        std::atomic<uint64_t> submitted{0}, applied{0}, in_flight{0};
        std::atomic<bool> is_over{false};
    };

    /// Returns this process's sites; none, with a report, if the arguments or the files are wrong.
    std::vector<std::string> read_files(int argc, char **argv, Settings &settings) {
        std::vector<std::string> paths;
        for (int at = 1; at + 1 < argc; ++at) {
            const std::string flag = argv[at];
            if (flag == "-f") paths.emplace_back(argv[++at]);
            else if (flag == "-P") settings.process = argv[++at];
            else if (flag == "-n") bench_window_ = std::strtoull(argv[++at], nullptr, 10);
            else if (flag == "-T") bench_total_ = std::strtoull(argv[++at], nullptr, 10);
        }
        if (paths.empty()) {
            report("setup: no configuration file; name Mako's YAML files with -f");
            return {};
        }
        settings.files = std::make_shared<const Files>(paths);
        const plimsoll_mako *files = settings.files->get();
        if (files == nullptr || !settings.read_variables()) return {};
        plimsoll_mako_size(files, &settings.partitions, &settings.replicas);
        std::vector<std::string> sites;
        for (uint32_t number = 0; number < settings.partitions; ++number) {
            char site[256];
            if (plimsoll_mako_site(files, number, settings.process.c_str(), site, sizeof site) != PLIMSOLL_OK) {
                complain("setup");
                return {};
            }
            sites.emplace_back(site);
        }
        // Most callers ignore the result of setup2.
        if (plimsoll_mako_check(files, settings.process.c_str(), settings.lanes) != PLIMSOLL_OK) {
            complain("setup");
            return {};
        }
        return sites;
    }

    /// Starts the node, and opens its takeover. Sets `why` on failure.
    std::optional<RunParts> open(const Settings &settings, std::string &why) {
        RunParts parts;
        const plimsoll_mako_run run = settings.run();
        uint32_t locale = 0;
        if (plimsoll_mako_run_open(settings.files->get(), &run, &parts.node, &locale, &parts.continues) != PLIMSOLL_OK) {
            why = last_error();
            return std::nullopt;
        }
        parts.partitions = settings.partitions;
        parts.locale = static_cast<int>(locale);
        parts.preferred = preferred_;
        parts.record_end = [settings](bool has_ended) {
            const plimsoll_mako_run ended = settings.run();
            if (plimsoll_mako_run_record_end(settings.files->get(), &ended, has_ended) == PLIMSOLL_OK) return;
            complain("the next run needs a new PLIMSOLL_RUN, because the end of this one is not recorded");
        };
        plimsoll_takeover_options options{};
        options.size_bytes = sizeof options;
        options.buffer_bytes = size_t{16} << 20;
        options.streams = settings.partitions;
        options.first_leader = static_cast<uint32_t>(parts.preferred + 1);
        // The first election takes up to two timeouts.
        options.first_leader_wait_ms = first_leader_wait_ms + 2 * settings.timeout_ms();
        options.no_checkpoints = !settings.has_snapshots;
        plimsoll_takeover_timeouts timeouts{};
        timeouts.size_bytes = sizeof timeouts;
        // `apply` waits for Mako's workers without a bound, and Mako's leader cannot survive its replacement.
        timeouts.timeout_ms = UINT32_MAX;
        if (plimsoll_takeover_open_with(parts.node, &options, &timeouts, &parts.takeover) == PLIMSOLL_OK) return parts;
        why = last_error();
        plimsoll_node_close(parts.node);
        return std::nullopt;
    }

    /// Mako ignores the result of `setup2`, and would run unreplicated.
    int fail_start(const std::string &why) {
        report("setup2: ", why);
        const std::lock_guard<std::shared_mutex> lock(mutex_);
        failure_ = "setup2 has failed: " + why;
        return -1;
    }

    std::shared_ptr<Run> current() {
        const std::shared_lock<std::shared_mutex> lock(mutex_);
        return run_;
    }

    /// Returns the run if it has this partition.
    std::shared_ptr<Run> find(uint32_t number) {
        auto run = current();
        return run != nullptr && number < run->partitions() ? std::move(run) : nullptr;
    }

    Settings settings() {
        const std::shared_lock<std::shared_mutex> lock(mutex_);
        return settings_;
    }

    uint64_t bench_window_ = 64, bench_total_ = 100'000;
    Listeners listeners_;
    std::atomic<int> epoch_{0};
    std::atomic<int> preferred_{0};
    std::shared_mutex mutex_;
    Settings settings_;
    /// The reason why the last `setup` or `setup2` has failed, or empty.
    std::string failure_;
    std::shared_ptr<Run> run_;
};

inline Replication &replication() {
    // Never destroyed: the engine submits from destructors, also of static objects.
    static Replication *const instance = new Replication;
    static const int halts_at_exit = std::atexit([] { instance->halt(); });
    (void)halts_at_exit;
    return *instance;
}

inline Outcomes outcomes(uint32_t par_id) { return replication().outcomes(par_id); }

/// Registers the callback for the outcome of every submit. One thread runs it, and it may submit.
inline void register_outcome_callback(OutcomeCallback callback) { replication().listen_to_outcomes(std::move(callback)); }

}  // namespace plimsoll::mako
