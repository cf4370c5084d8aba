// A bank on RocksDB: threads move money between accounts. `run` in this directory starts it and gives the commands.
//
//   bank DATABASE ANSWERS START THREADS ACCOUNTS ROW_BYTES CONFIG STREAMS           replicated, with a node in this process
//   bank DATABASE ANSWERS START THREADS ACCOUNTS ROW_BYTES CONFIG STREAMS beside    replicated, beside a running node
//   bank DATABASE ANSWERS START THREADS ACCOUNTS ROW_BYTES                          alone, with RocksDB's log and sync = true
//
// START, 1 to 65535, is different for each start of a process, and makes the ids of transfers unique. The file ANSWERS gets
// a line for each answered transfer: + if it is committed, - if it is aborted, and its id. One more thread reads the
// receipt of the last answer of any process, with a confirmed read. The process fails if the receipt is missing.
//
// Commands on standard input, whose end stops the process:
//   go                       starts the threads
//   halt                     ends the threads; prints their commits and reads, their time, and the stamp that is applied
//   audit EPOCH TIMESTAMP    waits until that stamp is applied; prints sums and a digest of all rows
//
// With BANK_DIGEST_EVERY=N, a bank beside a node logs these figures at every Nth timestamp, for the check of a restore.

#include "replicated_db.hpp"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cinttypes>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <random>
#include <thread>
#include <vector>

namespace {

using Clock = std::chrono::steady_clock;

/// Balance of an account that has no row yet.
constexpr int64_t OPENING_BALANCE = 1000;
constexpr const char *ACCOUNT = "account/";
constexpr const char *RECEIPT = "receipt/";
constexpr off_t ANSWER_BYTES = 16;

struct Settings {
    std::string answers;
    uint64_t start = 0;
    uint64_t threads = 0;
    uint64_t accounts = 0;
    uint64_t row_bytes = 0;
    uint64_t streams = 1;
};

/// RocksDB without replication, for comparison.
class SyncedDb {
  public:
    explicit SyncedDb(const std::string &path) {
        rocksdb::Options options;
        options.create_if_missing = true;
        rocksdb::DB *db = nullptr;
        check(rocksdb::DB::Open(options, path, &db));
        db_.reset(db);
    }

    static std::optional<uint32_t> begin(std::chrono::microseconds /*timeout*/) { return 0; }

    static bool confirm(std::chrono::microseconds /*timeout*/) { return true; }

    template <typename Reader>
    auto read(Reader reader) const {
        return reader(*db_);
    }

    plimsoll_fate commit(uint32_t /*stream*/, uint32_t /*epoch*/, rocksdb::WriteBatch &batch) {
        rocksdb::WriteOptions options;
        options.sync = true;
        check(db_->Write(options, &batch));
        return PLIMSOLL_FATE_SAFE;
    }

  private:
    std::unique_ptr<rocksdb::DB> db_;
};

plimsoll_stamp applied(ReplicatedDb &db) { return db.takeover().applied(); }
plimsoll_stamp applied(SyncedDb & /*db*/) { return {}; }

/// Returns the stream for a thread that has it alone.
plimsoll::OwnedStream own(ReplicatedDb &db, uint32_t stream) { return db.takeover().own_stream(stream); }
uint32_t own(SyncedDb & /*db*/, uint32_t stream) { return stream; }

void stop(ReplicatedDb &db) { db.takeover().stop(); }
void stop(SyncedDb & /*db*/) {}

[[noreturn]] void fail(const std::exception &error) {
    std::cerr << std::string("bank: ") + error.what() + "\n";
    std::_Exit(1);
}

std::optional<std::string> get(rocksdb::DB &db, const std::string &key) {
    std::string value;
    const rocksdb::Status status = db.Get(rocksdb::ReadOptions(), key, &value);
    if (status.IsNotFound()) return std::nullopt;
    check(status);
    return value;
}

/// An account's row begins with its balance. The rest stands for the customer's data.
int64_t balance_in(const char *row) {
    int64_t balance = 0;
    std::memcpy(&balance, row, sizeof balance);
    return balance;
}

/// Returns the rows, the receipts, the money that is missing or surplus, and a digest of all keys and values.
/// The digest `own` leaves out the rows from a tilde on, which are not the bank's. Only `reads_all` reads them.
std::string describe_rows(rocksdb::DB &db, bool reads_all) {
    uint64_t rows = 0;
    uint64_t receipts = 0;
    int64_t surplus = 0;
    uint64_t digest = 0;
    uint64_t own_digest = 0;
    const std::unique_ptr<rocksdb::Iterator> row(db.NewIterator(rocksdb::ReadOptions()));
    for (row->SeekToFirst(); row->Valid(); row->Next()) {
        const bool is_own = !row->key().starts_with("~");
        if (!is_own && !reads_all) break;
        rows++;
        if (row->key().starts_with(RECEIPT)) receipts++;
        if (row->key().starts_with(ACCOUNT)) surplus += balance_in(row->value().data()) - OPENING_BALANCE;
        for (const rocksdb::Slice &part : {row->key(), row->value()}) {
            digest = (digest ^ std::hash<std::string_view>()(part.ToStringView())) * 0x100000001b3;
        }
        if (is_own) own_digest = digest;
    }
    check(row->status());
    return " rows=" + std::to_string(rows) + " receipts=" + std::to_string(receipts) + " surplus=" + std::to_string(surplus) +
           " digest=" + std::to_string(digest) + " own=" + std::to_string(own_digest);
}

/// Prints the numbers of answers, and of answers that the receipts in the database contradict.
void print_answers(rocksdb::DB &db, const std::string &path) {
    uint64_t committed = 0;
    uint64_t aborted = 0;
    uint64_t contradicted = 0;
    std::ifstream answers(path);
    for (std::string line; std::getline(answers, line);) {
        const bool is_committed = line.at(0) == '+';
        (is_committed ? committed : aborted)++;
        if (get(db, RECEIPT + line.substr(1)).has_value() != is_committed) contradicted++;
    }
    std::cout << " committed=" << committed << " aborted=" << aborted << " contradicted=" << contradicted;
}

template <typename Db>
class Bank {
  public:
    Bank(Db &db, const Settings &settings)
        : db_(db), settings_(settings), locks_(settings.accounts),
          answers_(open(settings.answers.c_str(), O_RDWR | O_CREAT | O_APPEND, 0644)) {
        if (answers_ < 0) throw std::system_error(errno, std::generic_category(), "cannot open " + settings.answers);
    }

    Bank(const Bank &) = delete;
    Bank &operator=(const Bank &) = delete;
    ~Bank() { close(answers_); }

    /// Follows the commands until the input ends.
    void serve() try {
        for (std::string command; std::cin >> command;) {
            plimsoll_stamp stamp{};
            if (command == "go" && workers_.empty()) {
                go();
            } else if (command == "halt") {
                halt();
            } else if (command == "audit" && std::cin >> stamp.epoch >> stamp.timestamp) {
                audit(stamp);
            } else {
                throw std::runtime_error("cannot " + command + "; the commands are go, halt, and audit EPOCH TIMESTAMP");
            }
        }
        is_open_ = false;
        if (reader_.joinable()) reader_.join();
        // Ends the waits of the threads, also if the other processes are gone.
        stop(db_);
        for (std::thread &worker : workers_) worker.join();
    } catch (const std::exception &error) {
        fail(error);
    }

  private:
    void go() {
        is_open_ = true;
        commits_ = 0;
        began_ = Clock::now();
        for (uint64_t thread = 0; thread < settings_.threads; thread++) {
            // If there are more threads than streams, they share the last stream.
            const auto stream = static_cast<uint32_t>(std::min(thread, settings_.streams - 1));
            if (settings_.threads > settings_.streams && stream == settings_.streams - 1) {
                workers_.emplace_back([this, stream] { work(stream); });
            } else {
                workers_.emplace_back([this, owned = own(db_, stream)]() mutable { work(owned); });
            }
        }
        reader_ = std::thread(&Bank::check_answers, this);
    }

    void halt() {
        const std::chrono::nanoseconds time = Clock::now() - began_;
        const uint64_t timely = commits_;
        is_open_ = false;
        for (std::thread &worker : workers_) worker.join();
        workers_.clear();
        if (reader_.joinable()) reader_.join();
        const plimsoll_stamp stamp = applied(db_);
        std::cout << "halt commits=" << timely << " reads=" << reads_ << " nanoseconds=" << time.count() << " epoch=" << stamp.epoch
                  << " timestamp=" << stamp.timestamp << '\n' << std::flush;
    }

    bool has_applied(plimsoll_stamp wanted) {
        const plimsoll_stamp stamp = applied(db_);
        return std::pair(stamp.epoch, stamp.timestamp) >= std::pair(wanted.epoch, wanted.timestamp);
    }

    void audit(plimsoll_stamp stamp) {
        while (!has_applied(stamp)) {
            // Throws if replication has failed.
            db_.begin(std::chrono::microseconds(0));
            std::this_thread::sleep_for(std::chrono::milliseconds(10));
        }
        std::cout << "audit" << db_.read([](rocksdb::DB &db) { return describe_rows(db, /*reads_all=*/true); });
        db_.read([&](rocksdb::DB &db) { print_answers(db, settings_.answers); });
        std::cout << '\n' << std::flush;
    }

    template <typename Stream>
    void work(Stream &stream) try {
        std::mt19937_64 random(std::random_device{}());
        while (is_open_) {
            const std::optional<uint32_t> epoch = db_.begin(std::chrono::milliseconds(100));
            if (!epoch) continue;
            const uint64_t from = random() % settings_.accounts;
            const uint64_t to = (from + 1 + random() % (settings_.accounts - 1)) % settings_.accounts;
            const std::string id = next_id();
            const plimsoll_fate fate = transfer(stream, *epoch, id, from, to, static_cast<int64_t>(1 + random() % 100));
            if (fate == PLIMSOLL_FATE_SAFE) commits_++;
            if (fate != PLIMSOLL_FATE_UNKNOWN) answer((fate == PLIMSOLL_FATE_SAFE ? '+' : '-') + id + '\n');
        }
    } catch (const std::exception &error) {
        fail(error);
    }

    /// Checks that a confirmed read sees the last transfer that any process has answered as committed.
    void check_answers() try {
        for (; is_open_; std::this_thread::sleep_for(std::chrono::milliseconds(2))) {
            std::string line(ANSWER_BYTES, ' ');
            const off_t last = (lseek(answers_, 0, SEEK_END) / ANSWER_BYTES - 1) * ANSWER_BYTES;
            if (last < 0 || pread(answers_, line.data(), line.size(), last) != ANSWER_BYTES || line[0] != '+') continue;
            if (!db_.confirm(std::chrono::milliseconds(100))) continue;
            const std::string id = line.substr(1, ANSWER_BYTES - 2);
            if (!db_.read([&](rocksdb::DB &db) { return get(db, RECEIPT + id); })) {
                throw std::runtime_error("a confirmed read misses the answered transfer " + id);
            }
            reads_++;
        }
    } catch (const std::exception &error) {
        fail(error);
    }

    /// Moves at most `wanted` between two accounts, and writes a receipt.
    template <typename Stream>
    plimsoll_fate transfer(Stream &stream, uint32_t epoch, const std::string &id, uint64_t from, uint64_t to, int64_t wanted) {
        const std::scoped_lock lock(locks_[from], locks_[to]);
        const int64_t available = balance_of(from);
        const int64_t amount = std::min(wanted, available);
        rocksdb::WriteBatch batch;
        check(batch.Put(key_of(from), row_with(available - amount)));
        check(batch.Put(key_of(to), row_with(balance_of(to) + amount)));
        check(batch.Put(RECEIPT + id, std::to_string(from) + " " + std::to_string(to) + " " + std::to_string(amount)));
        return db_.commit(stream, epoch, batch);
    }

    static std::string key_of(uint64_t account) { return ACCOUNT + std::to_string(account); }

    int64_t balance_of(uint64_t account) const {
        const std::optional<std::string> row = db_.read([&](rocksdb::DB &db) { return get(db, key_of(account)); });
        return row ? balance_in(row->data()) : OPENING_BALANCE;
    }

    std::string row_with(int64_t balance) const {
        std::string row(settings_.row_bytes, '.');
        std::memcpy(row.data(), &balance, sizeof balance);
        return row;
    }

    /// Returns 14 hexadecimal digits: 4 for the start of the process, and 10 for a counter.
    std::string next_id() {
        char id[17];
        const int len = std::snprintf(id, sizeof id, "%014" PRIx64, settings_.start << 40U | transfers_++);
        return {id, static_cast<size_t>(len)};
    }

    /// Writes without a buffer, so that a kill loses no answer. Lines of 16 bytes never span two pages.
    void answer(const std::string &line) const {
        if (write(answers_, line.data(), line.size()) != static_cast<ssize_t>(line.size())) {
            throw std::system_error(errno, std::generic_category(), "cannot write " + settings_.answers);
        }
    }

    Db &db_;
    const Settings settings_;
    std::vector<std::mutex> locks_;
    const int answers_;
    std::vector<std::thread> workers_;
    std::thread reader_;
    std::atomic<bool> is_open_{false};
    std::atomic<uint64_t> transfers_{0};
    std::atomic<uint64_t> commits_{0};
    std::atomic<uint64_t> reads_{0};
    Clock::time_point began_;
};

uint64_t number(const char *name, const char *text, uint64_t least, uint64_t most) {
    char *end = nullptr;
    const uint64_t value = std::strtoull(text, &end, 10);
    if (*end == '\0' && value >= least && value <= most) return value;
    throw std::runtime_error(std::string(name) + " is " + text + "; use " + std::to_string(least) + " to " + std::to_string(most));
}

ReplicatedDb::Watcher digest_logger() {
    const char *text = secure_getenv("BANK_DIGEST_EVERY");
    if (text == nullptr) return {};
    return [every = number("BANK_DIGEST_EVERY", text, 1, UINT64_MAX)](plimsoll_stamp stamp, rocksdb::DB &db) {
        if (stamp.timestamp % every != 0) return;
        std::clog << "bank: at " + std::to_string(stamp.epoch) + "/" + std::to_string(stamp.timestamp) + ":" +
                         describe_rows(db, /*reads_all=*/false) + "\n";
    };
}

}  // namespace

int main(int argc, char **argv) try {
    if (argc == 3 && std::string_view(argv[1]) == "--create") {
        plimsoll::Node::create(argv[2], /*empty=*/true);
        return 0;
    }
    const bool is_beside = argc == 10 && std::string(argv[9]) == "beside";
    if (argc != 7 && argc != 9 && !is_beside) {
        std::cerr << "usage: bank DATABASE ANSWERS START THREADS ACCOUNTS ROW_BYTES [CONFIG STREAMS [beside]]\n"
                     "       bank --create CONFIG\n";
        return 2;
    }
    Settings settings;
    settings.answers = argv[2];
    settings.start = number("START", argv[3], 1, 65535);
    settings.threads = number("THREADS", argv[4], 1, 1024);
    settings.accounts = number("ACCOUNTS", argv[5], 2, 10'000'000);
    settings.row_bytes = number("ROW_BYTES", argv[6], sizeof(int64_t), 1'000'000);
    if (argc == 7) {
        SyncedDb db(argv[1]);
        Bank(db, settings).serve();
        return 0;
    }
    settings.streams = number("STREAMS", argv[8], 1, 1024);
    plimsoll_takeover_options replication = plimsoll::takeover_options();
    replication.streams = static_cast<uint32_t>(settings.streams);
    if (is_beside) {
        ReplicatedDb db(argv[7], argv[1], rocksdb::Options(), replication, digest_logger());
        Bank(db, settings).serve();
        return 0;
    }
    plimsoll::Node node(argv[7]);
    {
        ReplicatedDb db(node, argv[1], rocksdb::Options(), replication);
        Bank(db, settings).serve();
    }
    node.close();
    return 0;
} catch (const std::exception &error) {
    fail(error);
}
