// Creates a RocksDB database with rows that cannot be compressed, for `plimsoll import`.
//
//   ballast DATABASE MIB

#include "../../examples/rocksdb/rocks_tables.hpp"

#include <rocksdb/sst_file_writer.h>

#include <format>
#include <random>

int main(int argc, char **argv) try {
    constexpr uint64_t FILE_MIB = 50;
    constexpr uint64_t ROWS_PER_MIB = 64;
    if (argc != 3) throw std::invalid_argument("usage: ballast DATABASE MIB");
    const std::string path = argv[1];
    rocksdb::Options options;
    options.create_if_missing = true;
    options.compression = rocksdb::kNoCompression;
    rocksdb::DB *opened = nullptr;
    check(rocksdb::DB::Open(options, path, &opened));
    const std::unique_ptr<rocksdb::DB> db(opened);
    std::mt19937_64 random(std::random_device{}());
    std::vector<uint64_t> value((1U << 20U) / ROWS_PER_MIB / sizeof(uint64_t));
    for (uint64_t row = 0; row < std::stoull(argv[2]) * ROWS_PER_MIB;) {
        rocksdb::SstFileWriter file({}, options);
        check(file.Open(path + ".sst"));
        for (const uint64_t end = row + FILE_MIB * ROWS_PER_MIB; row < end; row++) {
            std::ranges::generate(value, std::ref(random));
            check(file.Put(std::format("~{:012}", row), {reinterpret_cast<const char *>(value.data()), value.size() * sizeof(uint64_t)}));
        }
        check(file.Finish());
        rocksdb::IngestExternalFileOptions moving;
        moving.move_files = true;
        check(db->IngestExternalFile({path + ".sst"}, moving));
    }
    return 0;
} catch (const std::exception &error) {
    std::cerr << std::string("ballast: ") + error.what() + "\n";
    return 1;
}
