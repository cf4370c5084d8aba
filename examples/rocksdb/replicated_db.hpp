// RocksDB, replicated by Plimsoll: the tables of rocks_tables.hpp with their takeover.
#ifndef REPLICATED_DB_HPP
#define REPLICATED_DB_HPP

#include "rocks_tables.hpp"

/// A replicated database. Any number of threads may use it at once.
class ReplicatedDb final : public RocksTables {
  public:
    /// `node` is a `plimsoll::Node` in this process, or the configuration file of a node in another process. `RocksTables`
    /// describes `path`, `watcher` and `families`.
    template <typename Node>
    ReplicatedDb(const Node &node, std::filesystem::path path, rocksdb::Options options,
                 const plimsoll_takeover_options &replication = plimsoll::takeover_options(), Watcher watcher = {},
                 std::vector<rocksdb::ColumnFamilyDescriptor> families = {})
        : RocksTables(std::move(path), std::move(options), std::move(families), std::move(watcher)), takeover_(node, replication) {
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

    /// Waits until the database holds every batch that any process has answered before this call. A `read` is then
    /// linearizable, also on a follower. Returns false after the timeout.
    [[nodiscard]] bool confirm(std::chrono::microseconds timeout) const { return takeover_.confirm_read(timeout); }

    /// Commits the writes of a transaction that has begun in `epoch`, and waits for their fate. After PLIMSOLL_FATE_SAFE
    /// they are in this database. Keep the rows locked until then. The waiting thread may apply the safe batches itself,
    /// which needs no row's lock.
    plimsoll_fate commit(uint32_t stream, uint32_t epoch, const rocksdb::WriteBatch &batch) {
        const std::optional<plimsoll_stamp> stamp = takeover_.submit(stream, epoch, batch.Data());
        return stamp ? takeover_.wait_applying(*stamp) : PLIMSOLL_FATE_DEAD;
    }

    /// Commits through a stream that the calling thread owns.
    plimsoll_fate commit(plimsoll::OwnedStream &stream, uint32_t epoch, const rocksdb::WriteBatch &batch) {
        const std::optional<plimsoll_stamp> stamp = stream.submit(epoch, batch.Data());
        return stamp ? takeover_.wait_applying(*stamp) : PLIMSOLL_FATE_DEAD;
    }

    plimsoll::Takeover &takeover() { return takeover_; }

  private:
    /// It stops before the database closes.
    plimsoll::Takeover takeover_;
};

#endif
