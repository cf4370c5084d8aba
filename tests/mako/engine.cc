// A process that uses the drop-in as Mako does, for scenarios.py. It reads commands, and prints a line for each event.
//
// Like Mako, it ignores the results of setup2 and of its submits. A thread advances its watermark, and the follower's
// callback replays deferred logs only when it is called. It replays a log as a whole or not at all. The
// command `log` submits only a trailer, and `batch` submits transactions.
#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <iostream>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "plimsoll/replication_helper.hpp"

namespace {

using plimsoll::mako::Status;
using plimsoll::mako::Unreplayed;

std::mutex &output_mutex() {
    static std::mutex mutex;
    return mutex;
}

template <typename... Words>
void say(const Words &...words) {
    const std::lock_guard<std::mutex> lock(output_mutex());
    ((std::cout << words << ' '), ...) << std::endl;
}

void pause_for(int milliseconds) { std::this_thread::sleep_for(std::chrono::milliseconds(milliseconds)); }

/// Returns a transaction in Mako's format. The length and the bytes of its writes depend on its commit id.
std::string transaction(uint32_t id) {
    const uint32_t length = id % 7;
    std::string bytes(10, '\0');
    std::memcpy(bytes.data(), &id, sizeof id);
    std::memcpy(bytes.data() + 6, &length, sizeof length);
    return bytes.append(length, static_cast<char>(id));
}

void replay_transactions(int partition, const char *log, int len) {
    for (std::string rest(log, static_cast<size_t>(len) - 8); !rest.empty();) {
        uint32_t id = 0;
        std::memcpy(&id, rest.data(), std::min(sizeof id, rest.size()));
        const std::string expected = transaction(id);
        if (rest.compare(0, expected.size(), expected) != 0) std::abort();
        rest.erase(0, expected.size());
        say("transaction", partition, id);
    }
}

class Engine {
  public:
    explicit Engine(size_t partitions) : progress_(partitions) {}

    /// Lags far behind the callbacks. Like Mako's, it stands still once all partitions have ended.
    void advance() {
        for (;; pause_for(20)) {
            const std::lock_guard<std::mutex> lock(mutex_);
            const uint32_t lowest = *std::min_element(progress_.begin(), progress_.end());
            if (lowest != UINT32_MAX) watermark_ = lowest;
        }
    }

    int receive(const char *log, int len, int partition, Unreplayed &deferred, bool replays) {
        while (is_held) pause_for(1);
        if (len == 2) return static_cast<int>(Status::replay_done);
        const std::lock_guard<std::mutex> lock(mutex_);
        if (replays) replay_deferred(partition, deferred);
        if (plimsoll::mako::is_epoch_mark(log, len)) {
            if (partition == 0) std::fill(progress_.begin(), progress_.end(), watermark_ = 0);
            say("mark", partition, deferred.size());
            return static_cast<int>(Status::noops);
        }
        const uint32_t timestamp = plimsoll::mako::trailer_timestamp(log, len).value_or(UINT32_MAX);
        if (timestamp < progress_[partition]) say("backwards", partition, timestamp);
        progress_[partition] = timestamp;
        if (len == 0) {
            say("end", partition);
            return static_cast<int>(Status::ending);
        }
        const bool defers = replays && timestamp > watermark_;
        if (replays && !defers) replay_transactions(partition, log, len);
        say(defers ? "deferred" : (replays ? "replayed" : "own"), partition, timestamp);
        const Status status = defers ? Status::safety_fail : Status::replay_done;
        return static_cast<int>(timestamp * 10 + static_cast<uint32_t>(status));
    }

    std::atomic<bool> is_held{std::getenv("HELD") != nullptr};

  private:
    void replay_deferred(int partition, Unreplayed &deferred) const {
        for (; !deferred.empty() && static_cast<uint32_t>(std::get<0>(deferred.front())) <= watermark_; deferred.pop()) {
            replay_transactions(partition, std::get<4>(deferred.front()), std::get<3>(deferred.front()));
            say("replayed", partition, std::get<0>(deferred.front()));
            std::free(const_cast<char *>(std::get<4>(deferred.front())));
        }
    }

    std::mutex mutex_;
    std::vector<uint32_t> progress_;
    uint32_t watermark_ = 0;
};

bool add(uint32_t partition, uint32_t timestamp, std::string log = "") {
    const uint32_t trailer[] = {timestamp, 0};
    log.append(reinterpret_cast<const char *>(trailer), sizeof trailer);
    return add_log_to_nc(log.data(), static_cast<int>(log.size()), partition);
}

/// Submits the timestamps 1, 2, 3.. to the partitions in turn.
[[noreturn]] void stream(uint32_t partitions) {
    for (uint32_t timestamp = 1;; ++timestamp, pause_for(2)) add(timestamp % partitions, timestamp);
}

uint32_t read_number() {
    uint32_t number = 0;
    std::cin >> number;
    return number;
}

/// Reads the number of transactions and their commit ids, and submits them as one log.
void add_batch(uint32_t partition) {
    std::string log;
    uint32_t highest = 0;
    for (uint32_t left = read_number(); left > 0; --left) {
        const uint32_t id = read_number();
        highest = std::max(highest, id);
        log += transaction(id);
    }
    add(partition, highest, log);
}

void execute(const std::string &command, Engine &engine, uint32_t partitions) {
    if (command == "log") {
        const uint32_t partition = read_number();
        const uint32_t timestamp = read_number();
        say(add(partition, timestamp) ? "accepted" : "refused", partition, timestamp);
    } else if (command == "batch") {
        add_batch(read_number());
    } else if (command == "foreign") {
        const uint32_t partition = read_number();
        add(partition, read_number(), "not a transaction");
    } else if (command == "end-one") {
        add_log_to_nc("", 0, read_number());
    } else if (command == "too-long") {
        const std::string log(size_t{64} << 20, 'l');
        add_log_to_nc(log.data(), static_cast<int>(log.size()), 0);
    } else if (command == "loaded" || command == "end") {
        for (uint32_t at = 0; at < partitions; ++at) add_log_to_nc("aa", command == "end" ? 0 : 2, at);
    } else if (command == "stream") {
        std::thread(stream, partitions).detach();
    } else if (command == "mark") {
        set_epoch();
        send_no_ops_for_mark(get_epoch());
    } else if (command == "prefer") {
        set_preferred_leader(static_cast<int>(read_number()));
        say("preferred");
    } else if (command == "release") {
        engine.is_held = false;
    } else if (command == "outcomes") {
        const uint32_t partition = read_number();
        wait_for_submit(partition);
        const plimsoll::mako::Outcomes is = plimsoll::mako::outcomes(partition);
        say("outcomes", partition, is.committed, is.rejected + is.unknown, is.lost, is.discarded);
    } else {
        std::abort();
    }
}

}  // namespace

int main(int argc, char **argv) {
    const auto partitions = static_cast<uint32_t>(setup(argc, argv).size());
    if (partitions == 0) return 2;
    Engine engine(partitions);
    for (uint32_t number = 0; number < partitions; ++number) {
        register_for_leader_par_id_return(
            [&](const char *&log, int len, int partition, int, Unreplayed &deferred) {
                return engine.receive(log, len, partition, deferred, false);
            },
            number);
        register_for_follower_par_id_return(
            [&](const char *&log, int len, int partition, int, Unreplayed &deferred) {
                return engine.receive(log, len, partition, deferred, true);
            },
            number);
    }
    register_leader_election_callback([](int gained) { say("election", gained); });
    setup2();
    say("started");
    std::thread(&Engine::advance, &engine).detach();
    for (std::string command; std::cin >> command;) execute(command, engine, partitions);
    // The detached threads still use the engine.
    std::_Exit(shutdown_paxos() == 0 ? 0 : 3);
}
