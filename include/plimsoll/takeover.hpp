// An engine's takeover for C++17: derive from `Engine`, and start a `Takeover` with it. Header only. The comments on
// plimsoll_engine and plimsoll_takeover in plimsoll.h hold here, too.
#ifndef PLIMSOLL_TAKEOVER_HPP
#define PLIMSOLL_TAKEOVER_HPP

#include <plimsoll/plimsoll.hpp>

#include <algorithm>
#include <chrono>
#include <exception>
#include <functional>
#include <initializer_list>
#include <memory>
#include <optional>
#include <stdexcept>
#include <string>
#include <string_view>
#include <utility>

namespace plimsoll {

inline std::string_view text_of(const plimsoll_safe_record &record) {
    return {reinterpret_cast<const char *>(record.bytes), record.len};
}

/// `Engine::save` and `Engine::prepare_save` throw this to postpone a checkpoint.
struct NotNow {};

/// Writes the tables as they were at `Engine::prepare_save` into a directory. Runs on another thread.
using PinnedView = std::function<void(const std::string &directory)>;

/// A checksum of an engine's tables. Only digests of one version are compared.
struct TableDigest {
    uint32_t version;
    uint64_t value;
};

/// Consecutive safe records of one epoch, in the order of their stamps: at least one, and at most the option
/// `batch_records`. Any thread may read them and their bytes until `Engine::apply_batch` returns.
class SafeBatch {
  public:
    SafeBatch(const plimsoll_safe_record *records, size_t count) : records_(records), count_(count) {}

    const plimsoll_safe_record *begin() const { return records_; }
    const plimsoll_safe_record *end() const { return records_ + count_; }
    size_t size() const { return count_; }
    const plimsoll_safe_record &operator[](size_t at) const { return records_[at]; }

  private:
    const plimsoll_safe_record *records_;
    size_t count_;
};

/// The functions that an engine supplies. They run one at a time, by default on one thread of the library. An exception
/// ends the takeover, with its text as the reason, and another engine takes over. But a failed checkpoint is tried
/// again, and a failed `load` is repeated with an earlier checkpoint or with empty tables.
class Engine {
  public:
    Engine() = default;
    Engine(const Engine &) = delete;
    Engine &operator=(const Engine &) = delete;
    virtual ~Engine() = default;

    /// Applies a safe record to the tables. All engines, the leader included, get the same records in the same order.
    virtual void apply(const plimsoll_safe_record &record) = 0;

    /// Makes the applied records visible. Follows `apply` or `apply_batch`, before their records are reported as safe.
    virtual void flush(plimsoll_stamp /*through*/) {}

    /// Writes the tables as files into `directory`, with exactly the records applied so far. May throw `NotNow`.
    virtual void save(const std::string & /*directory*/) {
        throw std::logic_error("the engine cannot save its tables; override Engine::save, or set no_checkpoints");
    }

    /// Replaces `save`, so that commits do not wait for a checkpoint: pins the tables with exactly the records applied so
    /// far, and returns at once. May throw `NotNow`. After an empty result, `save` is used from then on.
    virtual PinnedView prepare_save() { return {}; }

    /// Like `prepare_save`, which the default calls, with the directory that the view will get. Link the files that never
    /// change here, before the engine can delete them. Such a file is read and sent only once.
    virtual PinnedView prepare_save_in(const std::string & /*directory*/) { return prepare_save(); }

    /// For tables that survive a restart: returns the last bookmark that is stored in them, or a bookmark of zeros. With a
    /// bookmark, `apply` continues after it, and `load` runs only if the log cannot be read from there.
    virtual std::optional<plimsoll_bookmark> last_bookmark() { return std::nullopt; }

    /// Passes the bookmark that the next `flush` must store with its batch, atomically. The batch may be empty.
    virtual void store_bookmark(plimsoll_bookmark /*bookmark*/) {}

    /// With bookmarks: makes the tables and their bookmark durable, and returns true. The log then drops their records without a
    /// checkpoint. `last_bookmark` is called again after each sync, and must read the last bookmark from the tables. After false or
    /// an exception, the engine is not asked again. May throw `NotNow`.
    virtual bool sync_tables() { return false; }

    /// Replaces the tables by the files in `directory`, or by empty tables. The first call after `last_bookmark`.
    /// An engine with durable tables deletes its bookmark, and any bookmark in the loaded tables.
    virtual void load(const std::optional<std::string> &directory) {
        if (directory) throw std::logic_error("the engine cannot load " + *directory + "; override Engine::load");
    }

    /// Returns a checksum of the tables, with exactly the records applied so far. No record is applied during the call. An
    /// engine that returns nothing is not asked again. An exception only skips one comparison, and `NotNow` does so silently.
    virtual std::optional<TableDigest> digest_tables() { return std::nullopt; }

    /// The engine leads: the tables hold all earlier epochs, and submits with `epoch` are accepted.
    virtual void start_leading(uint32_t /*epoch*/) {}

    /// The engine does not lead any more. Submits fail already.
    virtual void stop_leading(plimsoll_stop_reason /*reason*/) {}

    /// All live records of `last.epoch` were applied. Its records after `last` are dead.
    virtual void epoch_ended(plimsoll_stamp /*last*/) {}

  private:
    friend class EngineCheck;
    friend class Takeover;

    /// Override this to get records in batches, for example to apply them on several threads. Return when all are applied;
    /// the tables must end as if they had been applied in order. The whole call has the takeover's `timeout_ms`, and the
    /// takeover never calls `apply`. The default lets the library pass each record to `apply`, with that timeout for each.
    /// It is private because an override cannot fall back on it: an override calls `apply` itself.
    virtual void apply_batch(SafeBatch /*batch*/) { declines_batches_ = true; }

    static plimsoll_engine callbacks(Engine *engine) {
        plimsoll_engine table{};
        table.size_bytes = sizeof table;
        table.context = engine;
        table.apply = on_apply;
        table.flush = on<plimsoll_stamp, &Engine::flush>;
        table.save = on_save;
        table.load = on_load;
        table.start_leading = on<uint32_t, &Engine::start_leading>;
        table.stop_leading = on<plimsoll_stop_reason, &Engine::stop_leading>;
        table.epoch_ended = on<plimsoll_stamp, &Engine::epoch_ended>;
        return table;
    }

    static plimsoll_engine_extras extras() {
        plimsoll_engine_extras table{};
        table.size_bytes = sizeof table;
        table.prepare_save_in = on_prepare_save_in;
        table.write_view = on_write_view;
        table.last_bookmark = on_last_bookmark;
        table.store_bookmark = on<plimsoll_bookmark, &Engine::store_bookmark>;
        table.apply_batch = on_apply_batch;
        table.digest_tables = on_digest_tables;
        table.sync_tables = on_sync_tables;
        return table;
    }

    /// Runs `call`. Returns null, or the text of an exception, which must not reach the library. It is kept in `text`.
    template <typename Call>
    static const char *catching(std::string &text, Call call) {
        try {
            call();
            return nullptr;
        } catch (const std::exception &error) {
            text = error.what();
            return text.empty() ? "the engine has thrown an exception without a text" : text.c_str();
        } catch (...) {
            return "the engine has thrown an exception that is no std::exception";
        }
    }

    /// Runs `call` on the engine, and keeps the text of an exception in the member `text`.
    template <typename Call>
    static const char *guarded(void *context, Call call, std::string Engine::*text = &Engine::error_) {
        Engine &engine = *static_cast<Engine *>(context);
        return catching(engine.*text, [&] { call(engine); });
    }

    template <typename Argument, void (Engine::*function)(Argument)>
    static const char *on(void *context, Argument argument) {
        return guarded(context, [&](Engine &engine) { (engine.*function)(argument); });
    }

    static const char *on_apply(void *context, const plimsoll_safe_record *record) {
        return guarded(context, [&](Engine &engine) { engine.apply(*record); });
    }

    static const char *on_apply_batch(void *context, plimsoll_safe_batch *batch) {
        return guarded(context, [&](Engine &engine) {
            engine.apply_batch(SafeBatch(batch->records, batch->count));
            batch->is_declined = engine.declines_batches_;
        });
    }

    /// Runs `call` like `guarded`. Returns an empty text if it throws `NotNow`.
    template <typename Call>
    static const char *postponable(void *context, Call call, std::string Engine::*text = &Engine::error_) {
        bool is_postponed = false;
        const char *error = guarded(context, [&](Engine &engine) {
            try {
                call(engine);
            } catch (const NotNow &) {
                is_postponed = true;
            }
        }, text);
        return is_postponed ? "" : error;
    }

    static const char *on_save(void *context, const char *directory) {
        return postponable(context, [&](Engine &engine) { engine.save(directory); });
    }

    static const char *on_prepare_save_in(void *context, const char *directory, void **view) {
        return postponable(context, [&](Engine &engine) {
            PinnedView pinned = engine.prepare_save_in(directory);
            if (pinned) *view = std::make_unique<PinnedView>(std::move(pinned)).release();
        });
    }

    static const char *on_write_view(void *context, void *view, const char *directory) {
        const std::unique_ptr<PinnedView> pinned(static_cast<PinnedView *>(view));
        if (directory == nullptr) return nullptr;
        return postponable(context, [&](Engine & /*engine*/) { (*pinned)(directory); }, &Engine::view_error_);
    }

    static const char *on_digest_tables(void *context, plimsoll_table_digest *digest) {
        return postponable(context, [&](Engine &engine) {
            const std::optional<TableDigest> found = engine.digest_tables();
            *digest = found ? plimsoll_table_digest{found->version, false, found->value} : plimsoll_table_digest{0, true, 0};
        });
    }

    static const char *on_sync_tables(void *context, bool *is_declined) {
        return postponable(context, [&](Engine &engine) { *is_declined = !engine.sync_tables(); });
    }

    static const char *on_last_bookmark(void *context, plimsoll_bookmark *bookmark) {
        std::optional<plimsoll_bookmark> stored;
        const char *error = guarded(context, [&](Engine &engine) { stored = engine.last_bookmark(); });
        if (error != nullptr) return error;
        if (!stored) return "";
        *bookmark = *stored;
        return nullptr;
    }

    static const char *on_load(void *context, const char *directory) {
        return guarded(context, [&](Engine &engine) {
            engine.load(directory == nullptr ? std::nullopt : std::make_optional<std::string>(directory));
        });
    }

    std::string error_;
    /// The text of an exception on the thread that writes a pinned view.
    std::string view_error_;
    bool declines_batches_ = false;
};

/// The default options of a takeover.
inline plimsoll_takeover_options takeover_options() {
    plimsoll_takeover_options options{};
    options.size_bytes = sizeof options;
    return options;
}

/// The defaults of the further options of a takeover: its timeouts, and `batch_records`.
inline plimsoll_takeover_timeouts takeover_timeouts() {
    plimsoll_takeover_timeouts timeouts{};
    timeouts.size_bytes = sizeof timeouts;
    return timeouts;
}

/// The only way to submit to a stream, for one thread at a time. `Takeover::own_stream` creates it. The destructor gives the
/// stream back; its published records still commit.
class OwnedStream {
  public:
    /// Reserves room for a record of at most `len` bytes. Write the record there, then call `publish`. Returns null if the
    /// engine does not lead in `epoch`. Waits while the buffer is full. Gives up an earlier room that was not published.
    char *reserve(uint32_t epoch, size_t len) {
        uint8_t *room = nullptr;
        const plimsoll_status status = plimsoll_owned_reserve(get(), epoch, len, true, &room);
        if (status != PLIMSOLL_NOT_LEADER) check(status);
        return reinterpret_cast<char *>(room);
    }

    /// Reserves room without waiting. Returns PLIMSOLL_OK, PLIMSOLL_BUSY or PLIMSOLL_NOT_LEADER.
    plimsoll_status try_reserve(uint32_t epoch, size_t len, char *&room) {
        uint8_t *reserved = nullptr;
        const plimsoll_status status = plimsoll_owned_reserve(get(), epoch, len, false, &reserved);
        if (status != PLIMSOLL_BUSY && status != PLIMSOLL_NOT_LEADER) check(status);
        room = reinterpret_cast<char *>(reserved);
        return status;
    }

    /// Submits the first `len` bytes of the room, and returns their stamp. Returns nothing if the engine does not lead in the
    /// room's epoch any more.
    std::optional<plimsoll_stamp> publish(size_t len) {
        plimsoll_stamp stamp{};
        const plimsoll_status status = plimsoll_owned_publish(get(), len, &stamp);
        if (status == PLIMSOLL_NOT_LEADER) return std::nullopt;
        check(status);
        return stamp;
    }

    /// Copies and submits a record, also one beyond `len_max`, as `Takeover::submit` does.
    std::optional<plimsoll_stamp> submit(uint32_t epoch, std::string_view record) {
        const auto *bytes = reinterpret_cast<const uint8_t *>(record.data());
        plimsoll_stamp stamp{};
        const plimsoll_status status = plimsoll_owned_submit(get(), epoch, bytes, record.size(), true, &stamp);
        if (status == PLIMSOLL_NOT_LEADER) return std::nullopt;
        check(status);
        return stamp;
    }

    /// Returns the length of the longest record that `reserve` accepts.
    size_t len_max() const {
        size_t len = 0;
        check(plimsoll_owned_len_max(get(), &len));
        return len;
    }

    plimsoll_owned_stream *get() const { return stream_.get(); }

  private:
    friend class Takeover;

    explicit OwnedStream(plimsoll_owned_stream *stream) : stream_(stream, plimsoll_owned_close) {}

    std::unique_ptr<plimsoll_owned_stream, plimsoll_status (*)(plimsoll_owned_stream *)> stream_;
};

/// A descriptor for an event loop. It becomes readable when a fate, a confirmed read, the lead, the failure or the end may
/// have changed. Then first call `clear`, and afterwards ask the takeover's `fate`, `poll_read`, `leading` and `has_ended`.
/// In that order no change is missed. `Takeover::watch` creates it. It may outlive its takeover.
class TakeoverWatch {
  public:
    /// Returns the descriptor, for poll or epoll. The destructor closes it.
    int descriptor() const {
        int descriptor = -1;
        check(plimsoll_watch_descriptor(get(), &descriptor));
        return descriptor;
    }

    /// Makes the descriptor unreadable until the next change. Never blocks.
    void clear() const { check(plimsoll_watch_clear(get())); }

    /// Clears the descriptor, and applies safe records on this thread, by the rules of `Takeover::wait_applying`. Call it
    /// whenever the descriptor is readable.
    void apply() const { check(plimsoll_watch_apply(get())); }

    plimsoll_watch *get() const { return watch_.get(); }

  private:
    friend class Takeover;

    explicit TakeoverWatch(plimsoll_watch *watch) : watch_(watch, plimsoll_watch_close) {}

    std::unique_ptr<plimsoll_watch, plimsoll_status (*)(plimsoll_watch *)> watch_;
};

/// Replicates an engine, and decides when it leads. Any number of threads may use it at once. The destructor stops it:
/// destroy it before its engine and its node.
class Takeover {
  public:
    explicit Takeover(const Node &node, const plimsoll_takeover_options &options = takeover_options()) : Takeover(node.get(), options) {}

    explicit Takeover(const plimsoll_node *node, const plimsoll_takeover_options &options = takeover_options()) {
        check(plimsoll_takeover_open(node, &options, &takeover_));
    }

    /// Uses the node with this configuration file, which runs in another process, through its engine.socket.
    explicit Takeover(const char *config_path, const plimsoll_takeover_options &options = takeover_options()) {
        check(plimsoll_takeover_connect(config_path, &options, &takeover_));
    }

    Takeover(const Node &node, const plimsoll_takeover_options &options, const plimsoll_takeover_timeouts &timeouts) {
        check(plimsoll_takeover_open_with(node.get(), &options, &timeouts, &takeover_));
    }

    Takeover(const char *config_path, const plimsoll_takeover_options &options, const plimsoll_takeover_timeouts &timeouts) {
        check(plimsoll_takeover_connect_with(config_path, &options, &timeouts, &takeover_));
    }

    Takeover(const Takeover &) = delete;
    Takeover &operator=(const Takeover &) = delete;
    // The handle stays set, because the last callbacks may use it.
    ~Takeover() { plimsoll_takeover_close(takeover_); }

    /// Starts the thread that calls the engine.
    void start(Engine &engine) {
        const plimsoll_engine callbacks = Engine::callbacks(&engine);
        const plimsoll_engine_extras extras = Engine::extras();
        check(plimsoll_takeover_start_with(get(), &callbacks, &extras));
    }

    /// Copies and submits a record, and returns its stamp. Returns nothing if the engine does not lead in `epoch`. Waits
    /// while the stream's buffer is full.
    std::optional<plimsoll_stamp> submit(uint32_t stream, uint32_t epoch, std::string_view record) {
        const auto *bytes = reinterpret_cast<const uint8_t *>(record.data());
        plimsoll_stamp stamp{};
        const plimsoll_status status = plimsoll_takeover_submit(get(), stream, epoch, bytes, record.size(), &stamp);
        if (status == PLIMSOLL_NOT_LEADER) return std::nullopt;
        check(status);
        return stamp;
    }

    /// Submits the joined parts as one record, without waiting. Returns PLIMSOLL_OK, PLIMSOLL_BUSY or PLIMSOLL_NOT_LEADER.
    plimsoll_status try_submit(uint32_t stream, uint32_t epoch, std::initializer_list<std::string_view> parts, plimsoll_stamp &stamp) {
        return submit_parts(plimsoll_takeover_try_submit, stream, epoch, parts, stamp);
    }

    /// Submits like `try_submit`, and says that more records follow. They leave together at `send_submitted`, at the next
    /// usual submit, or when a thread waits for a fate.
    plimsoll_status try_submit_more(uint32_t stream, uint32_t epoch, std::initializer_list<std::string_view> parts, plimsoll_stamp &stamp) {
        return submit_parts(plimsoll_takeover_try_submit_more, stream, epoch, parts, stamp);
    }

    /// Sends the records of `try_submit_more`. An event loop calls it before it sleeps.
    void send_submitted() { check(plimsoll_takeover_send_submitted(get())); }

    /// Gives the caller a stream for itself. Other submits to the stream throw while the result lives.
    OwnedStream own_stream(uint32_t stream) {
        plimsoll_owned_stream *owned = nullptr;
        check(plimsoll_takeover_own_stream(get(), stream, &owned));
        return OwnedStream(owned);
    }

    /// Creates a descriptor for an event loop. Each loop needs a watch of its own. A new watch is readable.
    TakeoverWatch watch() const {
        plimsoll_watch *watch = nullptr;
        check(plimsoll_takeover_watch(get(), &watch));
        return TakeoverWatch(watch);
    }

    /// Returns whether a submitted record is safe, dead or still pending.
    plimsoll_fate fate(plimsoll_stamp stamp) const { return wait(stamp, std::chrono::microseconds(0)); }

    /// Waits until a submitted record is safe or dead. Returns PLIMSOLL_FATE_PENDING after the timeout.
    plimsoll_fate wait(plimsoll_stamp stamp, Timeout timeout = std::chrono::microseconds::max()) const {
        plimsoll_fate fate = PLIMSOLL_FATE_UNKNOWN;
        check(plimsoll_takeover_wait(get(), stamp, timeout.microseconds(), &fate));
        return fate;
    }

    /// Waits like `wait`, and meanwhile applies the leading engine's safe records on this thread. That saves a hand-off
    /// between threads. The thread must hold no lock that `apply`, `apply_batch`, `store_bookmark`, `flush` or
    /// `digest_tables` needs. They still run one at a time.
    plimsoll_fate wait_applying(plimsoll_stamp stamp, Timeout timeout = std::chrono::microseconds::max()) const {
        plimsoll_fate fate = PLIMSOLL_FATE_UNKNOWN;
        check(plimsoll_takeover_wait_applying(get(), stamp, timeout.microseconds(), &fate));
        return fate;
    }

    /// Waits like `wait`, but only until the record is replicated and lives, not until it is applied. A callback may call it.
    plimsoll_fate wait_for_log(plimsoll_stamp stamp, Timeout timeout = std::chrono::microseconds::max()) const {
        plimsoll_fate fate = PLIMSOLL_FATE_UNKNOWN;
        check(plimsoll_takeover_wait_for_log(get(), stamp, timeout.microseconds(), &fate));
        return fate;
    }

    /// Returns the epoch in which submits are accepted now. Reports a loss at once, also before `stop_leading` has run.
    std::optional<uint32_t> submit_epoch() const {
        uint32_t epoch = 0;
        const plimsoll_status status = plimsoll_takeover_submit_epoch(get(), &epoch);
        if (status == PLIMSOLL_NOT_LEADER) return std::nullopt;
        check(status);
        return epoch;
    }

    /// Waits until the tables hold every record that any engine had applied or reported as safe before this call. A read
    /// that begins afterwards is linearizable, also on a follower. Returns false after the timeout; throws if the takeover
    /// has ended.
    [[nodiscard]] bool confirm_read(Timeout timeout) const {
        const plimsoll_status status = plimsoll_takeover_confirm_read(get(), timeout.microseconds());
        if (status != PLIMSOLL_BUSY) check(status);
        return status == PLIMSOLL_OK;
    }

    /// Begins to confirm a read as `confirm_read` does, and returns at once. Reads are confirmed in the order in which they
    /// began. The ticket holds no resource.
    plimsoll_read_ticket begin_read() const {
        plimsoll_read_ticket ticket{};
        check(plimsoll_takeover_begin_read(get(), &ticket));
        return ticket;
    }

    /// Returns the stamp up to which the records are applied if the read is confirmed, and nothing while it is not. Throws
    /// if the takeover has ended, or has not issued the ticket.
    [[nodiscard]] std::optional<plimsoll_stamp> poll_read(plimsoll_read_ticket ticket) const {
        plimsoll_stamp applied{};
        const plimsoll_status status = plimsoll_takeover_poll_read(get(), ticket, &applied);
        if (status == PLIMSOLL_BUSY) return std::nullopt;
        check(status);
        return applied;
    }

    /// Returns the epoch in which the engine leads, if it does. A hint: another engine may have just begun to lead.
    std::optional<uint32_t> leading() const { return wait_until_leading(std::chrono::microseconds(0)); }

    /// Waits until the engine leads, and returns the epoch. Returns nothing after the timeout, or if the takeover has ended.
    std::optional<uint32_t> wait_until_leading(Timeout timeout) const {
        uint32_t epoch = 0;
        const plimsoll_status status = plimsoll_takeover_leading(get(), timeout.microseconds(), &epoch);
        if (status == PLIMSOLL_NOT_LEADER) return std::nullopt;
        check(status);
        return epoch;
    }

    /// Returns the id of the node that leads shard 0, as far as this node knows; 0 if unknown.
    uint32_t leader() const {
        uint32_t node = 0;
        check(plimsoll_takeover_leader(get(), &node));
        return node;
    }

    /// Tells the other engines and operators where this engine serves its clients: at most 255 visible ASCII characters.
    void advertise(const std::string &address) { check(plimsoll_takeover_advertise(get(), address.c_str())); }

    /// Returns the address that the leading engine advertises, as far as this node knows.
    std::optional<std::string> leader_address() const {
        char address[PLIMSOLL_ADDRESS_BYTES] = {};
        check(plimsoll_takeover_leader_address(get(), address, sizeof address));
        return address[0] == '\0' ? std::nullopt : std::make_optional<std::string>(address);
    }

    /// Returns whether the engine's digest has differed from a majority, so that it neither leads, saves nor confirms reads.
    bool has_diverged() const {
        bool has_diverged = false;
        check(plimsoll_takeover_diverged(get(), &has_diverged));
        return has_diverged;
    }

    /// Returns the stamp up to which all live records are applied and flushed.
    plimsoll_stamp applied() const {
        plimsoll_stamp stamp{};
        check(plimsoll_takeover_applied(get(), &stamp));
        return stamp;
    }

    /// Returns whether a leader is known, and its committed records are applied here. A follower's first call only begins
    /// the check, and returns false.
    bool is_caught_up() const {
        bool has_caught_up = false;
        check(plimsoll_takeover_caught_up(get(), &has_caught_up));
        return has_caught_up;
    }

    /// Makes this engine the leader as soon as it has caught up. Returns at once.
    void request_lead() { check(plimsoll_takeover_request_lead(get())); }

    /// Withdraws `request_lead`, unless the change has begun.
    void cancel_lead_request() { check(plimsoll_takeover_cancel_lead_request(get())); }

    /// Requests a checkpoint besides the automatic ones. Returns at once.
    void request_checkpoint() { check(plimsoll_takeover_request_checkpoint(get())); }

    /// Returns the reason if the takeover has failed.
    std::optional<std::string> failure() const {
        const plimsoll_status status = plimsoll_takeover_check(get());
        return status == PLIMSOLL_OK ? std::nullopt : std::make_optional<std::string>(Error(status).what());
    }

    /// Returns the cause if the takeover has failed, and otherwise PLIMSOLL_TAKEOVER_CAUSE_NONE.
    plimsoll_takeover_cause failure_cause() const {
        return plimsoll_takeover_check(get()) == PLIMSOLL_OK ? PLIMSOLL_TAKEOVER_CAUSE_NONE : plimsoll_last_takeover_cause();
    }

    /// Returns whether the takeover has failed, or `stop` has ended it. `failure` tells the two apart.
    bool has_ended() const {
        bool has_ended = false;
        check(plimsoll_takeover_ended(get(), &has_ended));
        return has_ended;
    }

    /// Stops in an orderly way. Throws if the takeover has failed, or if records are left without a fate.
    void stop(Timeout timeout = std::chrono::seconds(5)) { check(plimsoll_takeover_stop(get(), timeout.microseconds())); }

    plimsoll_takeover *get() const { return takeover_; }

  private:
    static plimsoll_part part_of(std::string_view bytes) { return {reinterpret_cast<const uint8_t *>(bytes.data()), bytes.size()}; }

    plimsoll_status submit_parts(decltype(plimsoll_takeover_try_submit) *submit, uint32_t stream, uint32_t epoch,
                                 std::initializer_list<std::string_view> parts, plimsoll_stamp &stamp) const {
        plimsoll_part converted[PLIMSOLL_PARTS_MAX];
        // The library rejects too many parts before it reads them.
        for (size_t at = 0; at < std::min<size_t>(parts.size(), PLIMSOLL_PARTS_MAX); at++) {
            converted[at] = part_of(parts.begin()[at]);
        }
        const plimsoll_status status = submit(get(), stream, epoch, parts.size() == 0 ? nullptr : converted, parts.size(), &stamp);
        if (status != PLIMSOLL_BUSY && status != PLIMSOLL_NOT_LEADER) check(status);
        return status;
    }

    plimsoll_takeover *takeover_ = nullptr;
};

}  // namespace plimsoll

#endif
