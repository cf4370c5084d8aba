// Three processes of NuRaft for `plimsoll-bench peers`. The leader loads the cluster, and prints the result as JSON.
//
//   main -dir DIR [-bytes 64] [-seconds 5] [-window 1 | -rate N]
//   main -check
//
// One thread in the leader's process keeps -window transactions in flight, or submits -rate of them a second. Each
// transaction is an entry. Transactions that are due together share a call of append_entries.
//
// NuRaft has no durable log of its own. This one is its best case: group commit into a zeroed file, without recovery.
// NuRaft listens on every address, so the program first enters a new network namespace. -check does only that.
#include <arpa/inet.h>
#include <fcntl.h>
#include <net/if.h>
#include <sched.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <csignal>
#include <cstring>
#include <deque>
#include <libnuraft/nuraft.hxx>
#include <thread>

namespace {

using namespace nuraft;
using Clock = std::chrono::steady_clock;
using Lock = std::unique_lock<std::mutex>;
using Entries = std::vector<ptr<log_entry>>;

constexpr int NODES = 3;
constexpr size_t BATCH_MAX = 256;
constexpr auto WARM_UP = std::chrono::seconds(1);

struct Options {
    std::string directory;
    long bytes = 64;
    long seconds = 5;
    long window = 1;
    // 0 in a closed loop.
    long rate = 0;
};

void require(bool holds, const char *task) {
    if (holds) return;
    (void)std::fprintf(stderr, "cannot %s\n", task);
    std::_Exit(1);
}

// Like `require`, for a call that sets errno.
void require_call(bool has_succeeded, const char *task) {
    if (!has_succeeded) require(false, (std::string(task) + ": " + std::strerror(errno)).c_str());
}

// A file that is filled with zeros first, so that a flush changes no metadata. Writes wrap around at its end.
class LogFile {
  public:
    explicit LogFile(const std::string &path) : fd(open(path.c_str(), O_CREAT | O_WRONLY | O_DIRECT, 0600)) {
        require_call(fd >= 0 && fallocate(fd, 0, 0, FILE_BYTES) == 0, "create a log");
        std::memset(chunk, 0, CHUNK_BYTES);
        while (offset < FILE_BYTES) {
            used = CHUNK_BYTES;
            write();
        }
        require_call(fsync(fd) == 0, "flush a new log");
    }

    void add(const void *bytes, size_t length) {
        require(length <= CHUNK_BYTES, "store a record of more than 4 MiB");
        if (used + length > CHUNK_BYTES) write();
        std::memcpy(chunk + used, bytes, length);
        used += length;
    }

    void sync() {
        write();
        require_call(fdatasync(fd) == 0, "flush the log");
    }

  private:
    static constexpr size_t FILE_BYTES = 256UL << 20;
    static constexpr size_t CHUNK_BYTES = 4UL << 20;
    static constexpr size_t BLOCK_BYTES = 4096;

    void write() {
        const size_t length = (used + BLOCK_BYTES - 1) / BLOCK_BYTES * BLOCK_BYTES;
        std::memset(chunk + used, 0, length - used);
        if (offset + length > FILE_BYTES) offset = 0;
        require_call(pwrite(fd, chunk, length, off_t(offset)) == ssize_t(length), "write the log");
        offset += length;
        used = 0;
    }

    const int fd;
    char *const chunk = static_cast<char *>(std::aligned_alloc(BLOCK_BYTES, CHUNK_BYTES));
    size_t used = 0;
    size_t offset = 0;
};

// Reads come from memory. One flush covers all that was appended during the flush before it.
class Log : public log_store {
  public:
    explicit Log(const std::string &path) : file(path) {}

    [[noreturn]] void flush_for_ever(raft_server &server) {
        for (;;) {
            Lock lock(entries_mutex);
            appended.wait(lock, [&] { return durable + 1 < next; });
            lock.unlock();
            server.notify_log_append_completion(flush());
        }
    }

    bool flush() override {
        const Lock lock(file_mutex);
        const auto group = log_entries(durable + 1, next);
        if (group->empty()) return true;
        ulong index = durable;
        for (const auto &entry : *group) {
            const buffer &record = entry->get_buf();
            const uint64_t fields = record.size() << 40 | uint64_t(entry->get_val_type()) << 32 | entry->get_crc32();
            const uint64_t header[] = {++index, entry->get_term(), fields};
            file.add(header, sizeof header);
            file.add(record.data_begin(), record.size());
        }
        file.sync();
        durable = index;
        return true;
    }

    ulong append(ptr<log_entry> &entry) override {
        const Lock lock(entries_mutex);
        entries.push_back(entry);
        return next++;
    }

    ptr<log_entry> last_entry() const override {
        const Lock lock(entries_mutex);
        return entries.back();
    }

    ptr<log_entry> entry_at(ulong index) override {
        const Lock lock(entries_mutex);
        return index < next ? entries[index] : nullptr;
    }

    ulong term_at(ulong index) override {
        const Lock lock(entries_mutex);
        return index < next ? entries[index]->get_term() : 0;
    }

    ptr<Entries> log_entries(ulong from, ulong to) override {
        const Lock lock(entries_mutex);
        return cs_new<Entries>(entries.begin() + long(from), entries.begin() + long(to));
    }

    void end_of_append_batch(ulong, ulong) override { appended.notify_one(); }
    ulong last_durable_index() override { return durable; }
    ulong next_slot() const override { return next; }
    ulong start_index() const override { return 1; }
    void write_at(ulong, ptr<log_entry> &) override { require(false, "keep the first leader"); }
    // Only new members and snapshots need these three.
    ptr<buffer> pack(ulong, int32) override { std::abort(); }
    void apply_pack(ulong, buffer &) override { std::abort(); }
    bool compact(ulong) override { std::abort(); }

  private:
    // Locked before `entries_mutex`.
    std::mutex file_mutex;
    LogFile file;
    mutable std::mutex entries_mutex;
    std::condition_variable appended;
    // Index 0 is no entry.
    std::deque<ptr<log_entry>> entries{cs_new<log_entry>(0, buffer::alloc(1))};
    std::atomic<ulong> next{1};
    std::atomic<ulong> durable{0};
};

// Members, term and vote stay in memory, because they do not change during a measurement.
struct State : state_mgr {
    ptr<cluster_config> load_config() override { return config; }
    void save_config(const cluster_config &) override {}
    void save_state(const srv_state &) override {}
    ptr<srv_state> read_state() override { return nullptr; }
    ptr<log_store> load_log_store() override { return log; }
    int32 server_id() override { return id; }
    void system_exit(int) override { require(false, "go on, because NuRaft has stopped itself"); }

    int id = 0;
    ptr<Log> log;
    ptr<cluster_config> config = cs_new<cluster_config>();
};

// Keeps no records, so that the log alone is measured.
struct EmptyMachine : state_machine {
    ptr<buffer> commit(ulong index, buffer &) override {
        last.store(index, std::memory_order_relaxed);
        return nullptr;
    }
    ulong last_commit_index() override { return last; }
    bool apply_snapshot(snapshot &) override { return false; }
    ptr<snapshot> last_snapshot() override { return nullptr; }
    void create_snapshot(snapshot &, async_result<bool>::handler_type &) override {}

    std::atomic<ulong> last{0};
};

// The event loop. NuRaft's threads call into it, so it must live until the process ends.
class Load {
  public:
    Load(raft_server &server, const Options &options) : server(server), options(options), record(options.bytes, 'x') {}

    // An open loop also waits for all transactions that were due before the end.
    void run() {
        while (has_arrivals() || (options.rate > 0 && !in_flight.empty())) {
            const auto now = Clock::now();
            while (is_due(now)) submit_batch(now);
            collect(await_answers());
        }
    }

    void report() {
        require(!latencies_us.empty(), "commit anything in the measured time");
        std::sort(latencies_us.begin(), latencies_us.end());
        const auto count = double(latencies_us.size());
        const auto us = [&](double part) { return latencies_us[size_t(part * (count - 1))]; };
        std::printf(R"({"ops_per_s":%.0f,"commit_us":{"p50":%.1f,"p99":%.1f,"p999":%.1f,"max":%.1f},"curve_us":[)",
                    double(completed) / double(options.seconds), us(0.5), us(0.99), us(0.999), us(1));
        // See `exceeded_us` in plot.rs.
        for (int step = 0; step < 40 && std::pow(0.5, step / 2.0) * count >= 1; step++) {
            std::printf("%s%.1f", step > 0 ? "," : "", us(1 - std::pow(0.5, step / 2.0)));
        }
        std::printf("]}\n");
        require_call(std::fflush(stdout) == 0, "print the result");
    }

  private:
    Clock::time_point next_due() const { return start + std::chrono::nanoseconds(sent * 1'000'000'000 / options.rate); }

    bool has_arrivals() const { return (options.rate > 0 ? next_due() : Clock::now()) < end; }

    bool is_due(Clock::time_point now) const {
        return options.rate > 0 ? next_due() <= now && has_arrivals() : sent - seen < options.window;
    }

    void submit_batch(Clock::time_point now) {
        std::vector<ptr<buffer>> records;
        for (; records.size() < BATCH_MAX && is_due(now); sent++) {
            records.push_back(buffer::alloc(record.size()));
            std::memcpy(records.back()->data_begin(), record.data(), record.size());
            in_flight.push_back(options.rate > 0 ? next_due() : now);
        }
        const auto appended = server.append_entries(records);
        appended->when_ready([this, through = sent](cmd_result<ptr<buffer>> &result, ptr<std::exception> &) {
            require(result.get_result_code() == cmd_result_code::OK, "commit a transaction");
            Lock lock(mutex);
            answers = std::max(answers, through);
            lock.unlock();
            answered.notify_one();
        });
    }

    // Sleeps until an answer or the next arrival. Returns the number of answered transactions.
    long await_answers() {
        const auto has_news = [&] { return answers > seen; };
        Lock lock(mutex);
        if (options.rate > 0 && has_arrivals()) {
            answered.wait_until(lock, next_due(), has_news);
        } else {
            answered.wait(lock, has_news);
        }
        return answers;
    }

    void collect(long through) {
        const auto now = Clock::now();
        const bool is_measured = now >= begin && now < end;
        for (; seen < through; seen++) {
            const auto since = in_flight.front();
            in_flight.pop_front();
            completed += is_measured ? 1 : 0;
            if (options.rate > 0 ? since >= begin : is_measured) {
                latencies_us.push_back(std::chrono::duration<float, std::micro>(now - since).count());
            }
        }
    }

    raft_server &server;
    const Options options;
    const std::string record;
    const Clock::time_point start = Clock::now();
    const Clock::time_point begin = start + WARM_UP;
    const Clock::time_point end = begin + std::chrono::seconds(options.seconds);
    std::deque<Clock::time_point> in_flight;
    std::vector<float> latencies_us;
    long sent = 0;
    long seen = 0;
    long completed = 0;
    std::mutex mutex;
    std::condition_variable answered;
    // Guarded by `mutex`.
    long answers = 0;
};

bool leads_all(raft_server &server) {
    for (int id = 1; id <= NODES; id++) {
        if (!server.is_leader() || (id != server.get_id() && server.get_peer_info(id).last_log_idx_ == 0)) return false;
    }
    return true;
}

[[noreturn]] void run_node(const ptr<State> &state, int port, const Options &options) {
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    raft_params params;
    params.return_method_ = raft_params::async_handler;
    params.parallel_log_appending_ = true;
    params.max_append_size_ = 4096;
    params.heart_beat_interval_ = 100;
    params.election_timeout_lower_bound_ = 800;
    params.election_timeout_upper_bound_ = 1600;
    raft_launcher launcher;
    const auto server = launcher.init(cs_new<EmptyMachine>(), state, nullptr, port, asio_service::options(), params);
    require(server != nullptr, "start NuRaft");
    std::thread([&] { state->log->flush_for_ever(*server); }).detach();
    while (!leads_all(*server)) std::this_thread::sleep_for(std::chrono::milliseconds(100));
    Load load(*server, options);
    load.run();
    load.report();
    std::_Exit(0);
}

// Leaves this process with a loopback interface of its own, and no other.
void enter_network_namespace() {
    require_call(unshare(CLONE_NEWNET) == 0, "make a network namespace; run as root, or below `unshare -r`");
    const int fd = socket(AF_INET, SOCK_DGRAM, 0);
    ifreq request{};
    std::memcpy(request.ifr_name, "lo", sizeof "lo");
    request.ifr_flags = IFF_UP;
    require_call(fd >= 0 && ioctl(fd, SIOCSIFFLAGS, &request) == 0, "start the namespace's loopback interface");
    close(fd);
}

Options parse(const std::vector<std::string> &words) {
    Options options;
    const std::pair<const char *, long *> numbers[] = {
        {"-bytes", &options.bytes}, {"-seconds", &options.seconds}, {"-window", &options.window},
        {"-rate", &options.rate}};
    size_t known = 0;
    for (size_t at = 0; at + 1 < words.size(); at += 2) {
        if (words[at] == "-dir") {
            options.directory = words[at + 1];
            known += 2;
        }
        for (const auto &[name, value] : numbers) {
            if (words[at] != name) continue;
            *value = std::strtol(words[at + 1].c_str(), nullptr, 10);
            known += 2;
        }
    }
    const bool is_in_range = options.bytes > 0 && options.seconds > 0 && options.window > 0 && options.rate >= 0;
    require(known == words.size() && is_in_range && !options.directory.empty(), "read the flags; see main.cpp");
    return options;
}

// All ports of a new namespace are free.
int port_of(int id) { return 7000 + id; }

ptr<State> create_state(int id, const Options &options) {
    auto state = cs_new<State>();
    state->id = id;
    state->log = cs_new<Log>(options.directory + "/log-" + std::to_string(id));
    for (int member = 1; member <= NODES; member++) {
        const std::string address = "127.0.0.1:" + std::to_string(port_of(member));
        state->config->get_servers().push_back(cs_new<srv_config>(member, address));
    }
    return state;
}

}  // namespace

int main(int argc, char **argv) {
    enter_network_namespace();
    const std::vector<std::string> words(argv + 1, argv + argc);
    if (words == std::vector<std::string>{"-check"}) return 0;
    const Options options = parse(words);
    // All logs exist before any node starts.
    std::array<ptr<State>, NODES> states;
    for (int at = 0; at < NODES; at++) states[at] = create_state(at + 1, options);
    for (const auto &state : states) {
        const pid_t child = fork();
        require_call(child >= 0, "start a node");
        if (child == 0) run_node(state, port_of(state->id), options);
    }
    // The leader ends first, unless a node has failed. The other nodes end with this process.
    int status = 1;
    require_call(wait(&status) > 0, "wait for the nodes");
    require(status == 0, "get a result, because a node has failed");
}
