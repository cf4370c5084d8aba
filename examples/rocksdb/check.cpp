// Tests rocks_tables.hpp without nodes, with plain rows, wide columns, deletions, and a family with a hash memtable.
//
//   check [FIRST_SEED SEEDS]

#include "rocks_tables.hpp"

#include <plimsoll/check.hpp>
#include <rocksdb/memtablerep.h>
#include <rocksdb/slice_transform.h>

namespace {

std::unique_ptr<RocksTables> open_tables(const std::string &directory) {
    rocksdb::Options options;
    options.allow_concurrent_memtable_write = false;
    rocksdb::ColumnFamilyOptions hashed;
    hashed.prefix_extractor.reset(rocksdb::NewFixedPrefixTransform(2));
    hashed.memtable_factory.reset(rocksdb::NewHashSkipListRepFactory(/*bucket_count=*/1000));
    return std::make_unique<RocksTables>(directory, options, std::vector<rocksdb::ColumnFamilyDescriptor>{{"hashed", hashed}});
}

std::string next_batch(const RocksTables &tables, uint64_t random) {
    const std::string key = std::to_string((random >> 8U) % 500) + "-key";
    const std::string value = std::to_string(random);
    return tables.read([&](rocksdb::DB &db) {
        rocksdb::WriteBatch batch;
        switch (random % 4) {
        case 0: check(batch.Put(key, value)); break;
        case 1: check(batch.PutEntity(db.DefaultColumnFamily(), key, {{"balance", value}})); break;
        case 2: check(batch.Put(tables.family("hashed"), key, value)); break;
        default: check(batch.Delete(key));
        }
        return batch.Data();
    });
}

}  // namespace

int main(int argc, char **argv) try {
    if (argc != 1 && argc != 3) throw std::invalid_argument("usage: check [FIRST_SEED SEEDS]");
    plimsoll::CheckOptions options;
    if (argc == 3) {
        options.first_seed = std::stoull(argv[1]);
        options.seeds = std::stoull(argv[2]);
    }
    plimsoll::check_engine(open_tables, next_batch, options);
    std::cout << "the tables have passed their check\n";
    return 0;
} catch (const std::exception &error) {
    std::cerr << std::string("check: ") + error.what() + "\n";
    return 1;
}
