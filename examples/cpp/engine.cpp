// A transaction engine on three processes, which survives the kill of any one of them.
//
//   engine --check
//   engine --create CONFIG
//   engine [--connect] CONFIG TRANSACTIONS [BYTES]
//
// Each process runs a node and the engine. The leading engine runs transactions and submits their effects. Every engine
// applies the safe transactions to its tables. It prints the tables when all transactions are in them, and ends with its
// standard input. BYTES pads each record, which fills the log sooner. Set engine.streams = true and
// engine.bundles = true in the configuration before you create the cluster. The program also works without bundles.
//
// --check tests the engine's functions without nodes.
//
// Run it once with --create, for one of the three configurations. That founds a cluster with empty tables.
//
// With --connect the process runs only the engine, as a service does. It uses the node of `plimsoll node --config CONFIG`
// through engine.socket, and ends with SIGTERM.

#include <plimsoll/check.hpp>
#include <plimsoll/takeover.hpp>

#include <algorithm>
#include <array>
#include <atomic>
#include <csignal>
#include <cstdio>
#include <fstream>
#include <iostream>
#include <mutex>
#include <thread>
#include <vector>

using namespace std::chrono_literals;

// Transaction n adds n to account n % 10.
struct Tables {
    uint64_t transactions = 0;
    std::array<uint64_t, 10> balances{};
};

// The takeover's thread calls these functions, and the main thread reads the tables.
class Bank : public plimsoll::Engine {
  public:
    Tables tables() {
        const std::lock_guard<std::mutex> lock(mutex_);
        return tables_;
    }

    void apply(const plimsoll_safe_record &record) override {
        const uint64_t number = std::stoull(std::string(plimsoll::text_of(record)));
        const std::lock_guard<std::mutex> lock(mutex_);
        if (number != tables_.transactions + 1) throw std::logic_error("a transaction is missing or repeated");
        tables_.transactions = number;
        tables_.balances[number % tables_.balances.size()] += number;
    }

    void save(const std::string &directory) override {
        const Tables saved = tables();
        std::ofstream file(directory + "/tables");
        file << saved.transactions << '\n';
        for (const uint64_t balance : saved.balances) file << balance << '\n';
        if (!file.flush()) throw std::runtime_error("cannot write a checkpoint");
    }

    void load(const std::optional<std::string> &directory) override {
        Tables loaded;
        if (directory) {
            std::ifstream file(*directory + "/tables");
            file >> loaded.transactions;
            for (uint64_t &balance : loaded.balances) file >> balance;
            if (!file) throw std::runtime_error("cannot read a checkpoint");
            std::printf("loaded %s transactions\n", std::to_string(loaded.transactions).c_str());
        }
        const std::lock_guard<std::mutex> lock(mutex_);
        tables_ = loaded;
    }

    std::optional<plimsoll::TableDigest> digest_tables() override {
        const Tables present = tables();
        uint64_t hash = present.transactions;
        for (const uint64_t balance : present.balances) hash = (hash ^ balance) * 0x100000001b3;
        return plimsoll::TableDigest{1, hash};
    }

    void start_leading(uint32_t /*epoch*/) override {
        std::printf("leads from transaction %s\n", std::to_string(tables().transactions + 1).c_str());
    }

  private:
    std::mutex mutex_;
    Tables tables_;
};

// Submits the digits, padded to `bytes`. Writes them into the stream's reserved room, unless the record is too long for that.
std::optional<plimsoll_stamp> submit(plimsoll::OwnedStream &stream, uint32_t epoch, const std::string &digits, size_t bytes) {
    const size_t len = std::max(digits.size(), bytes);
    if (len > stream.len_max()) return stream.submit(epoch, digits + std::string(len - digits.size(), ' '));
    char *room = stream.reserve(epoch, len);
    if (room == nullptr) return std::nullopt;
    std::fill(std::copy(digits.begin(), digits.end(), room), room + len, ' ');
    return stream.publish(len);
}

// Runs the next transactions, and applies them on this thread once they are safe.
void run_batch(plimsoll::Takeover &takeover, plimsoll::OwnedStream &stream, uint32_t epoch, uint64_t first, uint64_t last, size_t bytes) {
    std::optional<plimsoll_stamp> submitted;
    for (uint64_t number = first; number <= last; number++) {
        const auto stamp = submit(stream, epoch, std::to_string(number), bytes);
        if (!stamp) break;
        submitted = stamp;
    }
    if (submitted) takeover.wait_applying(*submitted);
}

std::atomic<bool> is_terminated{false};

// Returns false after SIGTERM. Throws if the takeover has failed.
bool continues(const plimsoll::Takeover &takeover) {
    if (const auto failure = takeover.failure()) throw std::runtime_error(*failure);
    return !is_terminated;
}

// Runs transactions while this engine leads, until the tables have all of them.
void run_transactions(plimsoll::Takeover &takeover, Bank &bank, uint64_t total, size_t bytes) {
    plimsoll::OwnedStream stream = takeover.own_stream(0);
    while (bank.tables().transactions < total) {
        if (!continues(takeover)) return;
        if (const auto epoch = takeover.wait_until_leading(10ms)) {
            const uint64_t applied = bank.tables().transactions;
            run_batch(takeover, stream, *epoch, applied + 1, std::min(total, applied + 100), bytes);
        }
    }
    std::string balances;
    for (const uint64_t balance : bank.tables().balances) balances += ' ' + std::to_string(balance);
    std::printf("done:%s\n", balances.c_str());
}

void run_with_node(const char *config, uint64_t total, size_t bytes) {
    const plimsoll::Node node(config);
    Bank bank;
    plimsoll::Takeover takeover(node);
    takeover.start(bank);
    run_transactions(takeover, bank, total, bytes);
    // The other processes may still need this process for a majority, or for a checkpoint.
    while (std::getchar() != EOF) {}
    takeover.stop(30s);
}

void run_beside_node(const char *config, uint64_t total, size_t bytes) {
    Bank bank;
    plimsoll::Takeover takeover(config);
    if (std::signal(SIGTERM, [](int) { is_terminated = true; }) == SIG_ERR) throw std::runtime_error("cannot handle SIGTERM");
    takeover.start(bank);
    run_transactions(takeover, bank, total, bytes);
    while (continues(takeover)) std::this_thread::sleep_for(10ms);
    takeover.stop(30s);
}

void check_bank() {
    plimsoll::check_engine([](const std::string & /*directory*/) { return std::make_unique<Bank>(); },
                           [](Bank &bank, uint64_t /*random*/) { return std::to_string(bank.tables().transactions + 1); });
    std::printf("the engine has passed its check\n");
}

int main(int argc, char **argv) {
    const bool checks = argc == 2 && std::string_view(argv[1]) == "--check";
    const bool connects = argc > 1 && std::string_view(argv[1]) == "--connect";
    const std::vector<const char *> words(argv + (connects ? 2 : 1), argv + argc);
    if (!checks && words.size() != 2 && words.size() != 3) {
        std::cerr << "usage: " << argv[0] << " --check | --create CONFIG | [--connect] CONFIG TRANSACTIONS [BYTES]\n";
        return 2;
    }
    try {
        if (checks) {
            check_bank();
            return 0;
        }
        if (std::string_view(words[0]) == "--create") {
            plimsoll::Node::create(words[1], /*empty=*/true);
            return 0;
        }
        if (std::setvbuf(stdout, nullptr, _IOLBF, BUFSIZ) != 0) throw std::runtime_error("cannot buffer the output by lines");
        const auto run = connects ? run_beside_node : run_with_node;
        run(words[0], std::stoull(words[1]), words.size() == 3 ? std::stoull(words[2]) : 0);
    } catch (const std::exception &error) {
        std::cerr << error.what() << '\n';
        return 1;
    }
}
