// A RocksDB database as a Plimsoll engine. Write batches are the records, and RocksDB's own checkpoints are the checkpoints.
//
// A batch reaches the database only when it is safe, on the leader as on the followers. So nothing is ever undone, and
// RocksDB's own log is off: each batch carries a bookmark, and after a restart Plimsoll's log supplies the later batches.
#ifndef ROCKS_TABLES_HPP
#define ROCKS_TABLES_HPP

#include <plimsoll/takeover.hpp>
#include <rocksdb/db.h>
#include <rocksdb/utilities/checkpoint.h>
#include <rocksdb/write_batch.h>

#include <fcntl.h>
#include <unistd.h>

#include <array>
#include <filesystem>
#include <fstream>
#include <functional>
#include <iostream>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <shared_mutex>
#include <string>
#include <thread>
#include <utility>
#include <vector>

/// Throws unless a call of RocksDB has succeeded.
inline void check(const rocksdb::Status &status) {
    if (!status.ok()) throw std::runtime_error("RocksDB: " + status.ToString());
}

/// The working copy of a replicated database. Any number of threads may read it at once.
class RocksTables : public plimsoll::Engine {
  public:
    /// Sees the database after each batch.
    using Watcher = std::function<void(plimsoll_stamp, rocksdb::DB &)>;

    /// Throws if `path` holds a database that was never replicated.
    ///
    /// `families` are the column families beside the default one. A batch names them by number, so all processes need the
    /// same order. Add a family at the end, and use it only once all processes have it.
    RocksTables(std::filesystem::path path, rocksdb::Options options, std::vector<rocksdb::ColumnFamilyDescriptor> families = {},
                Watcher watcher = {})
        : path_(claim(std::move(path))), options_(std::move(options)), families_(std::move(families)), watcher_(std::move(watcher)) {
        options_.create_if_missing = true;
        options_.create_missing_column_families = true;
        // Without RocksDB's log, only this keeps the families and the bookmark at the same batch.
        options_.atomic_flush = true;
        options_.avoid_flush_during_shutdown = true;
    }

    /// Runs `reader` on the database, which holds only safe batches. Throws before the database is loaded.
    template <typename Reader>
    auto read(Reader reader) const {
        const std::shared_lock lock(replacing_);
        if (!db_) throw std::runtime_error("the database is not loaded yet");
        return reader(*db_);
    }

    /// Returns a column family. Use it only within `read`.
    rocksdb::ColumnFamilyHandle *family(const std::string &name) const {
        for (const auto &handle : handles_) {
            if (handle->GetName() == name) return handle.get();
        }
        throw std::runtime_error("the database has no column family " + name);
    }

  private:
    /// The only file in the checkpoints of this example's first version.
    static constexpr const char *ROWS = "rows";
    /// An empty file that marks a database as a working copy.
    static constexpr const char *MARK = "REPLICATED";
    /// An empty file that exists while `load` replaces the working copy.
    static constexpr const char *LOADING = "LOADING";
    /// The name of the bookmark's column family, and its only key.
    static constexpr const char *BOOKMARK = "plimsoll";
    /// Commits wait for a digest, so it reads only this length of each column family.
    static constexpr size_t DIGESTED_BYTES_MAX = 2U << 20U;

    static void sync(const std::filesystem::path &path) {
        const int file = ::open(path.c_str(), O_RDONLY | O_CLOEXEC);
        const int error = file < 0 || fsync(file) != 0 ? errno : 0;
        if (file >= 0) close(file);
        if (error != 0) throw std::system_error(error, std::generic_category(), "cannot flush " + path.string());
    }

    static void create(const std::filesystem::path &file) {
        if (!std::ofstream(file)) throw std::runtime_error("cannot create " + file.string());
        sync(file.parent_path());
    }

    /// Marks a directory as the working copy. Refuses any other database, because `load` would delete its rows.
    static std::filesystem::path claim(std::filesystem::path path) {
        if (std::filesystem::exists(path / "CURRENT") && !std::filesystem::exists(path / MARK)) {
            throw std::runtime_error(path.string() + " holds a database that is not marked as replicated; move it away, and " +
                                     "pass it to `plimsoll import` if a new cluster is to begin with its rows");
        }
        std::filesystem::create_directories(path);
        create(path / MARK);
        return path;
    }

    /// Opens the working copy with all its column families, and with those that it lacks.
    void open() {
        std::vector<rocksdb::ColumnFamilyDescriptor> all{{rocksdb::kDefaultColumnFamilyName, options_}, {BOOKMARK, {}}};
        all.insert(all.end(), families_.begin(), families_.end());
        std::vector<std::string> stored;
        if (std::filesystem::exists(path_ / "CURRENT")) check(rocksdb::DB::ListColumnFamilies(options_, path_, &stored));
        std::set<std::string> undeclared(stored.begin(), stored.end());
        for (const rocksdb::ColumnFamilyDescriptor &declared : all) undeclared.erase(declared.name);
        for (const std::string &name : undeclared) all.emplace_back(name, options_);
        rocksdb::DB *db = nullptr;
        std::vector<rocksdb::ColumnFamilyHandle *> handles;
        check(rocksdb::DB::Open(options_, path_, all, &handles, &db));
        db_.reset(db);
        for (rocksdb::ColumnFamilyHandle *handle : handles) handles_.emplace_back(handle);
        bookmarks_ = family(BOOKMARK);
    }

    void flush_memtables(bool waits) {
        rocksdb::FlushOptions options;
        options.wait = waits;
        options.allow_write_stall = true;
        std::vector<rocksdb::ColumnFamilyHandle *> all;
        all.reserve(handles_.size());
        for (const auto &handle : handles_) all.push_back(handle.get());
        check(db_->Flush(options, all));
    }

    /// Writes a batch together with the stamp that the tables then have.
    void write(rocksdb::WriteBatch batch, plimsoll_stamp stamp) {
        const std::array<uint64_t, 3> words{history_, stamp.epoch, stamp.timestamp};
        check(batch.Put(bookmarks_, BOOKMARK, {reinterpret_cast<const char *>(words.data()), sizeof words}));
        rocksdb::WriteOptions options;
        options.disableWAL = true;
        check(db_->Write(options, &batch));
    }

    void apply(const plimsoll_safe_record &record) override {
        write(rocksdb::WriteBatch(std::string(plimsoll::text_of(record))), record.stamp);
        if (watcher_) watcher_(record.stamp, *db_);
    }

    void store_bookmark(plimsoll_bookmark bookmark) override {
        history_ = bookmark.history;
        write(rocksdb::WriteBatch(), bookmark.stamp);
    }

    std::optional<plimsoll_bookmark> last_bookmark() override {
        if (!std::filesystem::exists(path_ / "CURRENT") || std::filesystem::exists(path_ / LOADING)) return plimsoll_bookmark{};
        const std::unique_lock lock(replacing_);
        open();
        std::array<uint64_t, 3> words{};
        stored_bookmark({}).copy(reinterpret_cast<char *>(words.data()), sizeof words);
        plimsoll_bookmark bookmark{};
        bookmark.history = history_ = words[0];
        bookmark.stamp.epoch = static_cast<uint32_t>(words[1]);
        bookmark.stamp.timestamp = words[2];
        return bookmark;
    }

    /// Returns the sum of the families' hashes, to which an empty family adds nothing.
    std::optional<plimsoll::TableDigest> digest_tables() override {
        uint64_t sum = 0;
        for (const auto &handle : handles_) {
            if (handle.get() != bookmarks_) sum += hash_of_first_rows(*handle);
        }
        return plimsoll::TableDigest{2, sum};
    }

    /// Hashes the first rows of a column family in the manner of FNV-1a, with all their columns.
    uint64_t hash_of_first_rows(rocksdb::ColumnFamilyHandle &handle) const {
        uint64_t hash = 0;
        size_t len_bytes = 0;
        const auto add = [&](const rocksdb::Slice &part) {
            hash = (hash ^ (part.size() + handle.GetID())) * 0x100000001b3;
            for (const char byte : part.ToStringView()) hash = (hash ^ static_cast<uint8_t>(byte)) * 0x100000001b3;
            len_bytes += part.size();
        };
        rocksdb::ReadOptions options;
        options.total_order_seek = true;
        const std::unique_ptr<rocksdb::Iterator> row(db_->NewIterator(options, &handle));
        for (row->SeekToFirst(); row->Valid() && len_bytes < DIGESTED_BYTES_MAX; row->Next()) {
            add(row->key());
            for (const rocksdb::WideColumn &column : row->columns()) {
                add(column.name());
                add(column.value());
            }
        }
        check(row->status());
        return hash;
    }

    /// Only seals the memtables, so that commits hardly wait. RocksDB then links its table files into the checkpoint, and
    /// Plimsoll reads only the new ones.
    plimsoll::PinnedView prepare_save() override {
        flush_memtables(/*waits=*/false);
        return [this, pinned = stored_bookmark({})](const std::string &directory) {
            while (flushed_bookmark() != pinned) {
                if (property(rocksdb::DB::Properties::kBackgroundErrors) > 0) throw std::runtime_error("RocksDB cannot flush");
                if (property(rocksdb::DB::Properties::kNumImmutableMemTable) == 0) break;
                std::this_thread::sleep_for(std::chrono::milliseconds(1));
            }
            rocksdb::Checkpoint *created = nullptr;
            check(rocksdb::Checkpoint::Create(db_.get(), &created));
            const std::unique_ptr<rocksdb::Checkpoint> checkpoint(created);
            // RocksDB creates the directory itself, and leaves the newer memtables out.
            std::filesystem::remove_all(directory);
            check(checkpoint->CreateCheckpoint(directory, /*log_size_for_flush=*/UINT64_MAX));
            // A later memtable may have filled up meanwhile.
            if (flushed_bookmark() != pinned) throw plimsoll::NotNow();
        };
    }

    /// Returns the sum of a property over all column families.
    uint64_t property(const std::string &name) const {
        uint64_t sum = 0;
        if (!db_->GetAggregatedIntProperty(name, &sum)) throw std::runtime_error("RocksDB lacks the property " + name);
        return sum;
    }

    /// Returns how far the table files are. Each batch writes the bookmark, and all families flush together.
    std::string flushed_bookmark() const {
        rocksdb::ReadOptions flushed;
        flushed.read_tier = rocksdb::kPersistedTier;
        return stored_bookmark(flushed);
    }

    std::string stored_bookmark(const rocksdb::ReadOptions &options) const {
        std::string stored;
        const rocksdb::Status status = db_->Get(options, bookmarks_, BOOKMARK, &stored);
        if (!status.IsNotFound()) check(status);
        return stored;
    }

    void load(const std::optional<std::string> &directory) override {
        const std::unique_lock lock(replacing_);
        handles_.clear();
        db_.reset();
        create(path_ / LOADING);
        check(rocksdb::DestroyDB(path_, options_));
        if (directory) {
            for (const std::filesystem::path &file : std::filesystem::directory_iterator(*directory)) take(file);
        }
        open();
        const std::filesystem::path rows = std::filesystem::path(directory.value_or("")) / ROWS;
        if (directory && std::filesystem::exists(rows)) check(db_->IngestExternalFile({rows}, {}));
        store_bookmark({});
        flush_memtables(/*waits=*/true);
        std::filesystem::remove(path_ / LOADING);
    }

    /// Brings a file of a checkpoint into the working copy. A link is enough, because `load` gets a private directory.
    void take(const std::filesystem::path &file) const {
        const std::filesystem::path name = file.filename();
        // The first two files are Plimsoll's.
        if (name == "manifest" || name == "replica" || name == ROWS || name == MARK || name == LOADING) return;
        std::filesystem::remove(path_ / name);
        std::error_code cannot_link;
        std::filesystem::create_hard_link(file, path_ / name, cannot_link);
        if (cannot_link && std::filesystem::copy_file(file, path_ / name)) sync(path_ / name);
    }

    void start_leading(uint32_t epoch) override { std::clog << "rocksdb: leads in epoch " + std::to_string(epoch) + "\n"; }

    const std::filesystem::path path_;
    rocksdb::Options options_;
    const std::vector<rocksdb::ColumnFamilyDescriptor> families_;
    const Watcher watcher_;
    /// Keeps readers out while `load` replaces the database.
    mutable std::shared_mutex replacing_;
    std::unique_ptr<rocksdb::DB> db_;
    std::vector<std::unique_ptr<rocksdb::ColumnFamilyHandle>> handles_;
    rocksdb::ColumnFamilyHandle *bookmarks_ = nullptr;
    /// The cluster's history. It is 0 from a `load` until the next bookmark, which means that the tables have no bookmark.
    uint64_t history_ = 0;
};

#endif
