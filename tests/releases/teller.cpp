// An engine on the last release's library, which reports each transaction that it answers or applies.
//
//   teller CONFIG TRANSACTIONS [wrong]
//
// It attaches to the node of CONFIG, and ends with SIGTERM. While it leads, it submits transactions with unique texts,
// until its only table has counted TRANSACTIONS. With `wrong`, its digest differs from that of the other engines.
// teller.rs is the same engine on today's library.

#include <plimsoll/takeover.hpp>

#include <unistd.h>

#include <atomic>
#include <csignal>
#include <cstdio>
#include <fstream>
#include <iostream>
#include <thread>

using namespace std::chrono_literals;

class Teller : public plimsoll::Engine {
  public:
    explicit Teller(bool is_wrong) : is_wrong_(is_wrong) {}

    uint64_t count() const { return count_; }

    void apply(const plimsoll_safe_record &record) override {
        std::printf("applied %s\n", std::string(plimsoll::text_of(record)).c_str());
        count_++;
    }

    void save(const std::string &directory) override {
        std::ofstream file(directory + "/count");
        if (!(file << count()).flush()) throw std::runtime_error("cannot write a checkpoint");
    }

    void load(const std::optional<std::string> &directory) override {
        uint64_t loaded = 0;
        if (directory) {
            std::ifstream file(*directory + "/count");
            if (!(file >> loaded)) throw std::runtime_error("cannot read a checkpoint");
        }
        count_ = loaded;
    }

    std::optional<plimsoll::TableDigest> digest_tables() override {
        return plimsoll::TableDigest{1, is_wrong_ ? ~count() : count()};
    }

  private:
    bool is_wrong_;
    std::atomic<uint64_t> count_{0};
};

std::atomic<bool> is_terminated{false};

void run(const char *config, uint64_t total, bool is_wrong) {
    Teller teller(is_wrong);
    plimsoll_takeover_timeouts timeouts = plimsoll::takeover_timeouts();
    timeouts.digest_every_ms = 200;
    plimsoll::Takeover takeover(config, plimsoll::takeover_options(), timeouts);
    if (std::signal(SIGTERM, [](int) { is_terminated = true; }) == SIG_ERR) throw std::runtime_error("cannot handle SIGTERM");
    takeover.start(teller);
    for (uint64_t serial = 0; !is_terminated; serial++) {
        if (const auto failure = takeover.failure()) throw std::runtime_error(*failure);
        std::this_thread::sleep_for(2ms);
        const auto epoch = takeover.wait_until_leading(10ms);
        if (!epoch || teller.count() >= total) continue;
        const std::string text = std::to_string(getpid()) + '-' + std::to_string(serial);
        const auto stamp = takeover.submit(0, *epoch, text);
        if (stamp && takeover.wait(*stamp) == PLIMSOLL_FATE_SAFE) std::printf("answered %s\n", text.c_str());
    }
    takeover.stop(30s);
}

int main(int argc, char **argv) {
    if (argc != 3 && argc != 4) {
        std::cerr << "usage: " << argv[0] << " CONFIG TRANSACTIONS [wrong]\n";
        return 2;
    }
    try {
        if (std::setvbuf(stdout, nullptr, _IOLBF, BUFSIZ) != 0) throw std::runtime_error("cannot buffer the output by lines");
        run(argv[1], std::stoull(argv[2]), argc == 4);
    } catch (const std::exception &error) {
        std::cerr << error.what() << '\n';
        return 1;
    }
}
