// Rows of every kind must outlast a restart of examples/rocksdb: from its working copy, and from a checkpoint.
//
//   rows DATABASE CONFIG DATA_DIR

#include "../../examples/rocksdb/replicated_db.hpp"

#include <rocksdb/memtablerep.h>
#include <rocksdb/slice_transform.h>

#include <thread>

namespace {

constexpr std::chrono::seconds PATIENCE(120);

void require(bool holds, const std::string &what) {
    if (!holds) throw std::runtime_error(what);
}

/// The default family has wide columns, and the family `hashed` has a hash memtable.
std::unique_ptr<ReplicatedDb> open(const plimsoll::Node &node, const std::filesystem::path &path, int &applied) {
    rocksdb::Options options;
    options.allow_concurrent_memtable_write = false;
    rocksdb::ColumnFamilyOptions hashed;
    hashed.prefix_extractor.reset(rocksdb::NewFixedPrefixTransform(2));
    hashed.memtable_factory.reset(rocksdb::NewHashSkipListRepFactory());
    const auto count = [&applied](plimsoll_stamp /*stamp*/, rocksdb::DB & /*tables*/) { applied++; };
    return std::make_unique<ReplicatedDb>(node, path, options, plimsoll::takeover_options(), count,
                                          std::vector<rocksdb::ColumnFamilyDescriptor>{{"hashed", hashed}});
}

void write_rows(ReplicatedDb &db, int first, int end) {
    const uint32_t epoch = db.begin(PATIENCE).value();
    for (int row = first; row < end; row++) {
        const std::string key = std::to_string(row) + "-key";
        rocksdb::WriteBatch batch;
        db.read([&](rocksdb::DB &tables) {
            check(batch.PutEntity(tables.DefaultColumnFamily(), key, {{"balance", key}}));
            check(batch.Put(db.family("hashed"), key, key));
        });
        require(db.commit(0, epoch, batch) == PLIMSOLL_FATE_SAFE, "the batch is not safe");
    }
}

void check_rows(ReplicatedDb &db, int first, int end) {
    require(db.begin(PATIENCE).has_value(), "the database does not lead");
    db.read([&](rocksdb::DB &tables) {
        for (int row = first; row < end; row++) {
            const std::string key = std::to_string(row) + "-key";
            rocksdb::PinnableWideColumns entity;
            check(tables.GetEntity({}, tables.DefaultColumnFamily(), key, &entity));
            require(entity.columns() == rocksdb::WideColumns{{"balance", key}}, key + " has other columns");
            std::string value;
            check(tables.Get({}, db.family("hashed"), key, &value));
            require(value == key, key + " has another value");
        }
    });
}

/// Requests the first checkpoint, and waits for it.
void save(ReplicatedDb &db, const std::filesystem::path &first_checkpoint) {
    db.takeover().request_checkpoint();
    const auto until = std::chrono::steady_clock::now() + PATIENCE;
    while (!std::filesystem::exists(first_checkpoint)) {
        require(std::chrono::steady_clock::now() < until, "there is no " + first_checkpoint.string());
        std::this_thread::sleep_for(std::chrono::milliseconds(10));
    }
}

}  // namespace

int main(int argc, char **argv) try {
    require(argc == 4, "usage: rows DATABASE CONFIG DATA_DIR");
    const std::filesystem::path path = argv[1];
    plimsoll::Node::create(argv[2], /*empty=*/true);
    const plimsoll::Node node(argv[2]);
    int applied = 0;
    auto db = open(node, path, applied);
    write_rows(*db, 10, 30);
    save(*db, std::filesystem::path(argv[3]) / "checkpoints/0000000001");
    write_rows(*db, 30, 35);
    for (const bool keeps_working_copy : {true, false}) {
        db.reset();
        if (!keeps_working_copy) std::filesystem::remove_all(path);
        applied = 0;
        db = open(node, path, applied);
        check_rows(*db, 10, 35);
        require(applied == 5, std::to_string(applied) + " batches were applied again, instead of those after the checkpoint");
    }
    return 0;
} catch (const std::exception &error) {
    std::cerr << std::string("rows: ") + error.what() + "\n";
    return 1;
}
