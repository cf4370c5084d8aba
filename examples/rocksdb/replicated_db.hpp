// RocksDB, replicated by Plimsoll. Write batches are the records, and a checkpoint is one table file with a snapshot's rows.
//
// A batch reaches the database only when it is safe, on the leader as on the followers. So nothing is ever undone, and
// RocksDB's own log is off: after a restart, the newest checkpoint and Plimsoll's log restore the database.
#ifndef REPLICATED_DB_HPP
#define REPLICATED_DB_HPP

#include <plimsoll/takeover.hpp>
#include <rocksdb/db.h>
#include <rocksdb/sst_file_writer.h>
#include <rocksdb/write_batch.h>

#include <filesystem>
#include <fstream>
#include <functional>
#include <iostream>
#include <memory>
#include <mutex>
#include <optional>
#include <shared_mutex>
#include <string>
#include <utility>

/// Throws unless a call of RocksDB has succeeded.
inline void check(const rocksdb::Status &status) {
    if (!status.ok()) throw std::runtime_error("RocksDB: " + status.ToString());
}

inline std::unique_ptr<rocksdb::DB> open_db(const rocksdb::Options &options, const std::string &path) {
    rocksdb::DB *db = nullptr;
    check(rocksdb::DB::Open(options, path, &db));
    return std::unique_ptr<rocksdb::DB>(db);
}

/// A database with one column family. Any number of threads may use it at once.
class ReplicatedDb : private plimsoll::Engine {
  public:
    /// Sees the database after each batch.
    using Watcher = std::function<void(plimsoll_stamp, rocksdb::DB &)>;

    /// `path` is the working copy of the database. Each start replaces it. `node` is a `plimsoll::Node` in this process, or
    /// the configuration file of a node in another process. Throws if `path` holds a database that was never replicated.
    template <typename Node>
    ReplicatedDb(const Node &node, std::filesystem::path path, rocksdb::Options options,
                 const plimsoll_takeover_options &replication = plimsoll::takeover_options(), Watcher watcher = {})
        : path_(claim(std::move(path))), options_(std::move(options)), watcher_(std::move(watcher)),
          takeover_(node, replication) {
        options_.create_if_missing = true;
        options_.avoid_flush_during_shutdown = true;
        takeover_.start(*this);
    }

    /// Returns the epoch in which this process leads, or nothing after the timeout. A transaction calls it before its
    /// first read. Throws if replication has failed.
    std::optional<uint32_t> begin(std::chrono::microseconds timeout) const {
        const std::optional<uint32_t> epoch = takeover_.wait_until_leading(timeout);
        if (epoch) return epoch;
        if (const std::optional<std::string> failure = takeover_.failure()) throw std::runtime_error(*failure);
        return std::nullopt;
    }

    /// Runs `reader` on the database, which holds only safe batches. Throws before the database is loaded.
    template <typename Reader>
    auto read(Reader reader) const {
        const std::shared_lock lock(replacing_);
        if (!db_) throw std::runtime_error("the database is not loaded yet");
        return reader(*db_);
    }

    /// Waits until the database holds every batch that any process has answered before this call. A `read` is then
    /// linearizable, also on a follower. Returns false after the timeout.
    [[nodiscard]] bool confirm(std::chrono::microseconds timeout) const { return takeover_.confirm_read(timeout); }

    /// Commits the writes of a transaction that has begun in `epoch`, and waits for their fate. After PLIMSOLL_FATE_SAFE
    /// they are in this database. Keep the rows locked until then.
    plimsoll_fate commit(uint32_t stream, uint32_t epoch, const rocksdb::WriteBatch &batch) {
        const std::optional<plimsoll_stamp> stamp = takeover_.submit(stream, epoch, batch.Data());
        return stamp ? takeover_.wait(*stamp) : PLIMSOLL_FATE_DEAD;
    }

    /// Commits through a stream that the calling thread owns.
    plimsoll_fate commit(plimsoll::OwnedStream &stream, uint32_t epoch, const rocksdb::WriteBatch &batch) {
        const std::optional<plimsoll_stamp> stamp = stream.submit(epoch, batch.Data());
        return stamp ? takeover_.wait(*stamp) : PLIMSOLL_FATE_DEAD;
    }

    plimsoll::Takeover &takeover() { return takeover_; }

  private:
    static constexpr const char *ROWS = "rows";
    /// An empty file that marks a database as a working copy.
    static constexpr const char *MARK = "REPLICATED";
    /// Commits wait for a digest, so it reads at most this number of rows.
    static constexpr size_t DIGESTED_ROWS_MAX = 100'000;

    /// Marks a directory as the working copy. Refuses any other database, because `load` would delete its rows.
    static std::filesystem::path claim(std::filesystem::path path) {
        if (std::filesystem::exists(path / "CURRENT") && !std::filesystem::exists(path / MARK)) {
            throw std::runtime_error(path.string() + " holds a database that is not marked as replicated; move it away, and " +
                                     "pass it to `plimsoll import` if a new cluster is to begin with its rows");
        }
        std::filesystem::create_directories(path);
        if (!std::ofstream(path / MARK)) throw std::runtime_error("cannot create " + (path / MARK).string());
        return path;
    }

    void apply(const plimsoll_safe_record &record) override {
        rocksdb::WriteBatch batch{std::string(plimsoll::text_of(record))};
        rocksdb::WriteOptions options;
        options.disableWAL = true;
        check(db_->Write(options, &batch));
        if (watcher_) watcher_(record.stamp, *db_);
    }

    /// Returns the FNV-1a hash of the first rows, in the order of their keys.
    std::optional<plimsoll::TableDigest> digest_tables() override {
        uint64_t hash = 0xcbf29ce484222325;
        const auto add = [&hash](uint64_t word) { hash = (hash ^ word) * 0x100000001b3; };
        const std::unique_ptr<rocksdb::Iterator> row(db_->NewIterator({}));
        size_t rows = 0;
        for (row->SeekToFirst(); row->Valid() && rows < DIGESTED_ROWS_MAX; row->Next(), rows++) {
            for (const rocksdb::Slice &part : {row->key(), row->value()}) {
                add(part.size());
                for (const char byte : part.ToStringView()) add(static_cast<uint8_t>(byte));
            }
        }
        check(row->status());
        return plimsoll::TableDigest{1, hash};
    }

    plimsoll::PinnedView prepare_save() override {
        const auto release = [this](const rocksdb::Snapshot *pinned) { db_->ReleaseSnapshot(pinned); };
        const std::shared_ptr<const rocksdb::Snapshot> snapshot(db_->GetSnapshot(), release);
        return [this, snapshot](const std::string &directory) { write_rows(*snapshot, std::filesystem::path(directory) / ROWS); };
    }

    /// Writes the rows of a snapshot into a table file, unless there are none. Runs beside `apply`.
    void write_rows(const rocksdb::Snapshot &snapshot, const std::filesystem::path &file) const {
        rocksdb::ReadOptions pinned;
        pinned.snapshot = &snapshot;
        pinned.fill_cache = false;
        const std::unique_ptr<rocksdb::Iterator> row(db_->NewIterator(pinned));
        row->SeekToFirst();
        if (!row->Valid()) return check(row->status());
        rocksdb::SstFileWriter writer(rocksdb::EnvOptions(), options_);
        check(writer.Open(file));
        for (; row->Valid(); row->Next()) check(writer.Put(row->key(), row->value()));
        check(row->status());
        check(writer.Finish());
    }

    void load(const std::optional<std::string> &directory) override {
        const std::unique_lock lock(replacing_);
        db_.reset();
        check(rocksdb::DestroyDB(path_, options_));
        std::filesystem::create_directories(path_);
        if (directory) {
            for (const std::filesystem::path &file : std::filesystem::directory_iterator(*directory)) restore(file);
        }
        db_ = open_db(options_, path_);
        const std::filesystem::path rows = std::filesystem::path(directory.value_or("")) / ROWS;
        if (directory && std::filesystem::exists(rows)) check(db_->IngestExternalFile({rows}, {}));
        std::clog << "rocksdb: loaded " + directory.value_or("empty tables") + "\n";
    }

    /// Brings a file into the working copy, if the checkpoint is the directory of a whole database. Table files never
    /// change, so a link is enough for them.
    void restore(const std::filesystem::path &file) const {
        const std::filesystem::path name = file.filename();
        // The first two files are Plimsoll's.
        if (name == "manifest" || name == "replica" || name == ROWS || name == MARK) return;
        std::error_code cannot_link;
        if (name.extension() == ".sst") std::filesystem::create_hard_link(file, path_ / name, cannot_link);
        if (name.extension() != ".sst" || cannot_link) std::filesystem::copy_file(file, path_ / name);
    }

    void start_leading(uint32_t epoch) override { std::clog << "rocksdb: leads in epoch " + std::to_string(epoch) + "\n"; }

    const std::filesystem::path path_;
    rocksdb::Options options_;
    const Watcher watcher_;
    /// Keeps readers out while `load` replaces the database.
    mutable std::shared_mutex replacing_;
    std::unique_ptr<rocksdb::DB> db_;
    /// The last member, so that it stops before the database closes.
    plimsoll::Takeover takeover_;
};

#endif
