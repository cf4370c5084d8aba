// Reads an engine's transactions through the C ABI: from a stamp, as they become safe, and after the log has wrapped.
//
//   transactions CONFIG_WITHOUT_STREAMS CONFIG
//
// CONFIG is a single node with two shards and a log of 128 MiB.

#include <plimsoll/client.hpp>
#include <plimsoll/takeover.hpp>

#include <fstream>
#include <iostream>

namespace {

using namespace std::chrono_literals;

void expect(bool is_true, const char *what) {
    if (!is_true) throw std::runtime_error(std::string("expected: ") + what);
}

// An engine without tables.
class Sink : public plimsoll::Engine {
  public:
    explicit Sink(const plimsoll::Node &node) : takeover_(node) {
        takeover_.start(*this);
        epoch_ = takeover_.wait_until_leading(std::chrono::microseconds::max()).value();
    }

    plimsoll_stamp commit(uint32_t stream, std::string_view record) {
        const plimsoll_stamp stamp = takeover_.submit(stream, epoch_, record).value();
        expect(takeover_.wait(stamp) == PLIMSOLL_FATE_SAFE, "a safe transaction");
        return stamp;
    }

  private:
    void apply(const plimsoll_safe_record &) override {}
    void save(const std::string &directory) override { std::ofstream(directory + "/tables") << "none"; }

    uint32_t epoch_ = 0;
    plimsoll::Takeover takeover_;
};

void expect_next(plimsoll::TransactionReader &reader, uint32_t stream, plimsoll_stamp stamp, std::string_view text) {
    const auto transaction = reader.next(60s).value();
    expect(transaction.stream == stream && plimsoll::text_of(transaction) == text, "the transaction");
    expect(transaction.stamp.epoch == stamp.epoch && transaction.stamp.timestamp == stamp.timestamp, "its stamp");
}

void cluster_without_streams_is_refused(const char *config) {
    const plimsoll::Node node(config);
    const plimsoll::Client client(config);
    plimsoll_transactions *reader = nullptr;
    expect(plimsoll_transactions_open(client.get(), nullptr, &reader) == PLIMSOLL_NO_STREAMS && !reader, "no streams");
    expect(plimsoll_transactions_open(nullptr, nullptr, &reader) == PLIMSOLL_NULL_ARGUMENT, "no client");
    expect(plimsoll_transactions_open(client.get(), nullptr, nullptr) == PLIMSOLL_NULL_ARGUMENT, "no result");
    expect(plimsoll_transactions_seek(nullptr, nullptr) == PLIMSOLL_NULL_ARGUMENT, "no reader");
    expect(plimsoll_transactions_close(nullptr) == PLIMSOLL_OK, "nothing to close");
}

// Returns the stamp from which the log has all transactions, once it has dropped the stamp `from`.
plimsoll_stamp wrap(Sink &engine, plimsoll::TransactionReader &reader, plimsoll_stamp from) {
    const std::string filler(2 << 20, 'x');
    for (;;) {
        engine.commit(1, filler);
        reader.seek(from);
        try {
            reader.next();
        } catch (const plimsoll::TransactionsDropped &error) {
            expect(error.status() == PLIMSOLL_COMPACTED, "the status of dropped entries");
            return error.first();
        }
    }
}

} // namespace

int main(int argc, char **argv) try {
    expect(argc == 3, "two arguments");
    cluster_without_streams_is_refused(argv[1]);
    const plimsoll::Node node(argv[2]);
    Sink engine(node);
    const plimsoll_stamp first = engine.commit(1, "first");
    const plimsoll_stamp second = engine.commit(0, "second");
    plimsoll::Client client(argv[2]);
    plimsoll::TransactionReader reader = client.transactions();
    expect_next(reader, 1, first, "first");
    expect_next(reader, 0, second, "second");
    expect(!reader.next(), "no further transaction");
    expect_next(reader, 1, engine.commit(1, "third"), "third");
    plimsoll::TransactionReader later = client.transactions(second);
    expect_next(later, 0, second, "second");
    bool found = false;
    plimsoll_transaction transaction{};
    later.resume(reader.history(60s) ^ 1, second);
    expect(plimsoll_transactions_next(later.get(), 0, &transaction, &found) == PLIMSOLL_INVALID, "another history");
    later.resume(reader.history(60s), second);
    expect_next(later, 0, second, "second");
    expect(plimsoll_transactions_next(reader.get(), 0, nullptr, &found) == PLIMSOLL_NULL_ARGUMENT, "no result");

    const plimsoll_stamp kept = wrap(engine, reader, first);
    expect(kept.timestamp > first.timestamp, "a later stamp");
    reader.seek(std::nullopt);
    expect(reader.next(60s).value().stamp.timestamp >= kept.timestamp, "the oldest transaction");
} catch (const std::exception &error) {
    std::cerr << error.what() << '\n';
    return 1;
}
