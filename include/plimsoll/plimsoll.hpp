// The C ABI of Plimsoll for C++17: handles that close themselves, and exceptions instead of statuses. Header only. The
// comments in plimsoll.h hold here, too.
#pragma once

#include <plimsoll.h>

#include <algorithm>
#include <chrono>
#include <memory>
#include <optional>
#include <stdexcept>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

namespace plimsoll {

/// A call has failed. The text says what, where, and what to do.
class Error : public std::runtime_error {
  public:
    explicit Error(plimsoll_status status) : std::runtime_error(text()), status_(status) {}

    plimsoll_status status() const { return status_; }

    /// The cause, if a takeover has not opened, has failed, or has not stopped in order.
    plimsoll_takeover_cause takeover_cause() const { return cause_; }

  private:
    static std::string text() {
        std::string text(plimsoll_last_error(nullptr, 0), '\0');
        plimsoll_last_error(text.data(), text.size() + 1);
        return text;
    }

    plimsoll_status status_;
    plimsoll_takeover_cause cause_ = plimsoll_last_takeover_cause();
};

/// The longest time for which a call waits. Every `std::chrono::duration` converts to it, and its `max()` never ends.
class Timeout {
  public:
    Timeout() = default;

    template <class Rep, class Period>
    Timeout(std::chrono::duration<Rep, Period> time) {
        // A conversion between integers would overflow.
        const long double wanted = std::chrono::duration<long double, std::micro>(time).count();
        if (wanted > 0) microseconds_ = wanted < LONGEST ? static_cast<uint64_t>(wanted) : LONGEST;
    }

    uint64_t microseconds() const { return microseconds_; }

  private:
    static constexpr uint64_t LONGEST = std::chrono::microseconds::max().count();

    uint64_t microseconds_ = 0;
};

/// Throws unless the call has succeeded.
inline void check(plimsoll_status status) {
    if (status != PLIMSOLL_OK) throw Error(status);
}

inline std::string_view text_of(const plimsoll_record &record) { return {reinterpret_cast<const char *>(record.bytes), record.len}; }
inline std::string_view text_of(const plimsoll_replayed_record &record) { return {reinterpret_cast<const char *>(record.bytes), record.len}; }

/// A node in this process.
class Node {
  public:
    explicit Node(const char *config_path) { check(plimsoll_node_open(config_path, &node_)); }

    /// Starts a node with the configuration in this text.
    static Node from_text(const char *config) {
        Node node;
        check(plimsoll_node_open_text(config, &node.node_));
        return node;
    }

    /// Founds a cluster on this node, once. A cluster for an engine needs `empty`, which lets the engines replace their
    /// tables by empty tables. See plimsoll_node_create.
    static void create(const char *config_path, bool empty = false) { check(plimsoll_node_create(config_path, empty)); }

    /// Founds a cluster like `create`, with the configuration in this text.
    static void create_from_text(const char *config, bool empty = false) {
        check(plimsoll_node_create_text(config, empty));
    }

    /// Founds a cluster on this node with the files of an existing database, and returns their id.
    static uint64_t import_database(const char *config_path, const char *directory) {
        uint64_t id = 0;
        check(plimsoll_node_import(config_path, directory, &id));
        return id;
    }

    Node(Node &&other) noexcept : node_(std::exchange(other.node_, nullptr)) {}
    Node &operator=(Node &&other) noexcept {
        std::swap(node_, other.node_);
        return *this;
    }
    ~Node() { plimsoll_node_close(node_); }

    /// Loads addresses, certificates and roles again from this file. Any thread may call it.
    void reload(const char *config_path) const { check(plimsoll_node_reload(node_, config_path)); }

    /// Loads addresses, certificates and roles again from the configuration in this text.
    void reload_text(const char *config) const { check(plimsoll_node_reload_text(node_, config)); }

    /// Stops the node. Throws if it had failed before.
    void close() { check(plimsoll_node_close(std::exchange(node_, nullptr))); }

    plimsoll_node *get() const { return node_; }

  private:
    Node() = default;

    plimsoll_node *node_ = nullptr;
};

/// The default options of a stream. Each thread of a shard needs a session of its own, which must not be 0.
inline plimsoll_stream_options stream_options(uint32_t shard, uint64_t session) {
    plimsoll_stream_options options;
    check(plimsoll_stream_options_init(&options, sizeof options));
    options.shard = shard;
    options.session = session;
    return options;
}

/// A thread's stream: the log of one shard.
class Stream {
  public:
    Stream(const Node &node, const plimsoll_stream_options &options) {
        plimsoll_stream *stream = nullptr;
        check(plimsoll_stream_open(node.get(), &options, &stream));
        stream_.reset(stream);
    }

    /// Uses a node in another process, through its engine.socket. `options.cluster` must be set.
    Stream(const char *socket_path, const plimsoll_stream_options &options) {
        plimsoll_stream *stream = nullptr;
        check(plimsoll_stream_connect(socket_path, &options, &stream));
        stream_.reset(stream);
    }

    /// Submits a record. Returns false if the ring is full: poll, then retry.
    bool submit(std::string_view record, plimsoll_stamp stamp, uint64_t user_data, plimsoll_acks acks = PLIMSOLL_ACKS_QUORUM) {
        const auto *bytes = reinterpret_cast<const uint8_t *>(record.data());
        return accepted(plimsoll_submit(get(), bytes, record.size(), stamp.timestamp, stamp.epoch, acks, user_data));
    }

    /// Registers a stream, if this is the one of shard 0. Returns false if the ring is full.
    bool register_stream(uint32_t shard, uint64_t user_data) { return accepted(plimsoll_register_stream(get(), shard, user_data)); }

    /// Delivers committed records from this index on, as events.
    void follow(uint64_t from_index) { check(plimsoll_follow(get(), from_index)); }

    /// Returns the next events, at most 64. The vector and its records are valid until the next call.
    const std::vector<plimsoll_event> &poll(Timeout timeout) {
        events_.resize(64);
        size_t count = 0;
        const plimsoll_status status = plimsoll_poll(get(), events_.data(), events_.size(), timeout.microseconds(), &count);
        events_.resize(count);
        check(status);
        return events_;
    }

    /// The stamp that the stream has reached. New transactions need a later one.
    plimsoll_stamp stands_at() {
        plimsoll_stamp stamp;
        check(plimsoll_stream_stands_at(get(), &stamp));
        return stamp;
    }

    /// For the calls that this class lacks.
    plimsoll_stream *get() const { return stream_.get(); }

  private:
    static bool accepted(plimsoll_status status) {
        if (status == PLIMSOLL_BUSY) return false;
        check(status);
        return true;
    }

    struct Close {
        void operator()(plimsoll_stream *stream) const { plimsoll_stream_close(stream); }
    };
    std::unique_ptr<plimsoll_stream, Close> stream_;
    std::vector<plimsoll_event> events_;
};

/// A replica of the engine's tables: delivers the records of all streams that may be replayed.
class Replica {
  public:
    Replica(const Node &node, uint64_t session, size_t bytes_max = size_t{64} << 20) {
        plimsoll_replica *replica = nullptr;
        check(plimsoll_replica_open(node.get(), bytes_max, session, &replica));
        replica_.reset(replica);
    }

    /// Returns the next records, at most 256. The vector and the records are valid until the next call.
    const std::vector<plimsoll_replayed_record> &poll(Timeout timeout) {
        records_.resize(256);
        size_t count = 0;
        const plimsoll_status status =
            plimsoll_replica_poll(get(), records_.data(), records_.size(), timeout.microseconds(), &count);
        records_.resize(count);
        check(status);
        return records_;
    }

    plimsoll_stamp watermark() {
        plimsoll_stamp watermark;
        check(plimsoll_replica_watermark(get(), &watermark));
        return watermark;
    }

    /// Saves a checkpoint of everything delivered so far. `write` gets a directory, and writes the tables there.
    template <typename Write>
    void save(Write write) {
        char directory[4096];
        check(plimsoll_checkpoint_begin(get(), directory, sizeof directory));
        write(std::string(directory));
        check(plimsoll_checkpoint_save(get()));
    }

    /// Continues after the node's newest checkpoint. Returns the directory with its tables, if there is one.
    std::optional<std::string> resume() {
        char directory[4096];
        check(plimsoll_replica_resume(get(), directory, sizeof directory));
        return directory[0] == '\0' ? std::nullopt : std::make_optional<std::string>(directory);
    }

    /// For the calls that this class lacks.
    plimsoll_replica *get() const { return replica_.get(); }

  private:
    struct Close {
        void operator()(plimsoll_replica *replica) const { plimsoll_replica_close(replica); }
    };
    std::unique_ptr<plimsoll_replica, Close> replica_;
    std::vector<plimsoll_replayed_record> records_;
};

}  // namespace plimsoll
