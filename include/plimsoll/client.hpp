// The client over TCP for C++17, for programs on any machine. Header only. The comments on plimsoll_client,
// plimsoll_reader, plimsoll_transactions and plimsoll_writer in plimsoll.h hold here, too.
#ifndef PLIMSOLL_CLIENT_HPP
#define PLIMSOLL_CLIENT_HPP

#include <plimsoll/plimsoll.hpp>

#include <algorithm>
#include <chrono>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

namespace plimsoll {

/// The committed records of one shard.
class Reader {
  public:
    /// Returns the next record, or nothing if none commits in time. Its bytes are valid until the next call.
    std::optional<plimsoll_record> next(Timeout timeout = {}) {
        plimsoll_record record{};
        bool found = false;
        check(plimsoll_reader_next(reader_.get(), timeout.microseconds(), &record, &found));
        return found ? std::optional(record) : std::nullopt;
    }

  private:
    friend class Client;

    explicit Reader(plimsoll_reader *reader) : reader_(reader, plimsoll_reader_close) {}

    std::unique_ptr<plimsoll_reader, decltype(&plimsoll_reader_close)> reader_;
};

inline std::string_view text_of(const plimsoll_transaction &transaction) {
    return {reinterpret_cast<const char *>(transaction.bytes), transaction.len};
}

/// The log no longer has all transactions that a reader must return next. The status is PLIMSOLL_COMPACTED.
class TransactionsDropped : public Error {
  public:
    explicit TransactionsDropped(plimsoll_stamp first) : Error(PLIMSOLL_COMPACTED), first_(first) {}

    /// The stamp from which the log has all transactions.
    plimsoll_stamp first() const { return first_; }

  private:
    plimsoll_stamp first_;
};

/// An engine's safe transactions, in the order of their stamps.
class TransactionReader {
  public:
    /// Returns the next transaction, or nothing if none becomes safe in time. Its bytes are valid until the next call.
    /// Throws `TransactionsDropped` instead of skipping a transaction.
    std::optional<plimsoll_transaction> next(Timeout timeout = {}) {
        plimsoll_transaction transaction{};
        bool found = false;
        const plimsoll_status status =
            plimsoll_transactions_next(get(), timeout.microseconds(), &transaction, &found);
        if (status == PLIMSOLL_COMPACTED) throw TransactionsDropped(transaction.stamp);
        check(status);
        return found ? std::optional(transaction) : std::nullopt;
    }

    /// Continues at this stamp. Without a stamp, continues where the log has all transactions.
    void seek(std::optional<plimsoll_stamp> from) { check(plimsoll_transactions_seek(get(), from ? &*from : nullptr)); }

    /// Returns the id of the cluster's history. Save it with your stamp, for `resume`.
    uint64_t history(Timeout timeout) {
        uint64_t id = 0;
        check(plimsoll_transactions_history(get(), timeout.microseconds(), &id));
        return id;
    }

    /// Continues at a saved stamp. `next` throws `Error` with PLIMSOLL_INVALID if the cluster has another history.
    void resume(uint64_t saved_history, plimsoll_stamp from) {
        check(plimsoll_transactions_resume(get(), saved_history, from));
    }

    plimsoll_transactions *get() const { return reader_.get(); }

  private:
    friend class Client;

    explicit TransactionReader(plimsoll_transactions *reader) : reader_(reader, plimsoll_transactions_close) {}

    std::unique_ptr<plimsoll_transactions, decltype(&plimsoll_transactions_close)> reader_;
};

/// The only writer of a shard. A call throws `Error` with PLIMSOLL_EPOCH_CLOSED once another writer has replaced it.
class Writer {
  public:
    /// The number of the last record that is known to be committed. After the opening, that is the shard's last record.
    uint64_t committed() const { return committed_; }

    /// Appends the record with this number unless the shard has it, and waits for its commit. May be repeated.
    void append(uint64_t number, std::string_view record) {
        check(plimsoll_writer_append(get(), number, bytes_of(record), record.size()));
        committed_ = std::max(committed_, number);
    }

    /// Copies a record, which the next `poll` sends. Returns false if too many are outstanding: poll, then retry.
    bool submit(uint64_t number, std::string_view record) {
        const plimsoll_status status = plimsoll_writer_submit(get(), number, bytes_of(record), record.size());
        if (status == PLIMSOLL_BUSY) return false;
        check(status);
        return true;
    }

    /// Sends the submitted records, and waits until further records commit. Returns `committed()`.
    uint64_t poll(Timeout timeout) {
        check(plimsoll_writer_poll(get(), timeout.microseconds(), &committed_));
        return committed_;
    }

    /// Returns the number of a recent committed record, and the index for its release.
    std::pair<uint64_t, uint64_t> last_entry() const {
        std::pair<uint64_t, uint64_t> last;
        check(plimsoll_writer_last_entry(get(), &last.first, &last.second));
        return last;
    }

    plimsoll_writer *get() const { return writer_.get(); }

  private:
    friend class Client;

    Writer(plimsoll_writer *writer, uint64_t last) : writer_(writer, plimsoll_writer_close), committed_(last) {}

    static const uint8_t *bytes_of(std::string_view text) { return reinterpret_cast<const uint8_t *>(text.data()); }

    std::unique_ptr<plimsoll_writer, decltype(&plimsoll_writer_close)> writer_;
    uint64_t committed_;
};

/// A client of a cluster. One thread at a time uses it.
class Client {
  public:
    /// Connects to the cluster of a configuration file: a client's file, or any node's.
    explicit Client(const std::string &config_path) {
        plimsoll_client *client = nullptr;
        check(plimsoll_client_open(config_path.c_str(), &client));
        client_.reset(client);
    }

    /// Connects to the cluster with this name, through one or more addresses, as in "db1:7200,db2:7200".
    Client(const std::string &cluster, const std::string &members, const plimsoll_tls_files *tls = nullptr,
           uint32_t deadline_ms = 0) {
        plimsoll_client *client = nullptr;
        check(plimsoll_client_connect(cluster.c_str(), members.c_str(), tls, deadline_ms, &client));
        client_.reset(client);
    }

    /// Sets whether a failed record also fails the later outstanding records of its shard, which is the default. Call
    /// it before the first record.
    void set_strict_order(bool is_strict) { check(plimsoll_client_set_strict_order(get(), is_strict)); }

    /// Appends a record, and returns its index once a quorum has it. Throws `Error` otherwise. Only with the status
    /// PLIMSOLL_UNKNOWN may the record be in the log.
    uint64_t append(uint32_t shard, std::string_view record) {
        uint64_t index = 0;
        check(plimsoll_client_append(get(), shard, Writer::bytes_of(record), record.size(), &index));
        return index;
    }

    /// Copies a record, which the next `poll` sends. Returns false if too many are outstanding: poll, then retry.
    bool submit(uint32_t shard, std::string_view record, uint64_t user_data, plimsoll_acks acks = PLIMSOLL_ACKS_QUORUM) {
        const plimsoll_status status =
            plimsoll_client_submit(get(), shard, Writer::bytes_of(record), record.size(), acks, user_data);
        if (status == PLIMSOLL_BUSY) return false;
        check(status);
        return true;
    }

    /// Sends the submitted records, and returns their next outcomes. The vector is valid until the next call.
    const std::vector<plimsoll_completion> &poll(Timeout timeout) {
        size_t count = 0;
        completions_.resize(COMPLETIONS_MAX);
        check(plimsoll_client_poll(get(), timeout.microseconds(), completions_.data(), COMPLETIONS_MAX, &count));
        completions_.resize(count);
        return completions_;
    }

    /// Lets all nodes drop the shard's entries up to this index.
    void release(uint32_t shard, uint64_t through) { check(plimsoll_client_release(get(), shard, through)); }

    /// Lets the engine beside a node save a checkpoint, and waits until that is durable.
    void save_checkpoint(uint32_t node, Timeout timeout) {
        check(plimsoll_client_save_checkpoint(get(), node, timeout.microseconds()));
    }

    /// Replaces the tables of the engine beside `node` by the tables of the engine beside `source`, and waits for that.
    void resync_engine(uint32_t node, uint32_t source, Timeout timeout) {
        check(plimsoll_client_resync_engine(get(), node, source, timeout.microseconds()));
    }

    /// Opens the writer of a shard, which replaces the earlier writer.
    Writer writer(uint32_t shard) {
        plimsoll_writer *writer = nullptr;
        uint64_t last = 0;
        check(plimsoll_writer_open(get(), shard, &last, &writer));
        return {writer, last};
    }

    /// Opens a reader of a shard, from this index on. With 0, it begins at the oldest record that a node still has.
    Reader read(uint32_t shard, uint64_t from_index = 1) {
        plimsoll_reader *reader = nullptr;
        check(plimsoll_reader_open(get(), shard, from_index, &reader));
        return Reader(reader);
    }

    /// Opens a reader of an engine's safe transactions, from this stamp on. Without a stamp, it begins where the log has
    /// all transactions.
    TransactionReader transactions(std::optional<plimsoll_stamp> from = std::nullopt) {
        plimsoll_transactions *reader = nullptr;
        check(plimsoll_transactions_open(get(), from ? &*from : nullptr, &reader));
        return TransactionReader(reader);
    }

    plimsoll_client *get() const { return client_.get(); }

  private:
    static constexpr size_t COMPLETIONS_MAX = 256;

    std::unique_ptr<plimsoll_client, decltype(&plimsoll_client_close)> client_{nullptr, plimsoll_client_close};
    std::vector<plimsoll_completion> completions_;
};

} // namespace plimsoll

#endif
