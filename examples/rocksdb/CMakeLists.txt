# Builds the bank with an installed libplimsoll and RocksDB (Debian: librocksdb-dev). `run` in this directory does:
#
#   deploy/install-library PREFIX
#   cmake -S examples/rocksdb -B build -DCMAKE_PREFIX_PATH=PREFIX -DCMAKE_BUILD_TYPE=Release && cmake --build build
cmake_minimum_required(VERSION 4.4)
project(bank LANGUAGES CXX)

find_package(plimsoll 0.1 REQUIRED)
find_package(Threads REQUIRED)
# RocksDB's own CMake package would need the headers of all its compression libraries.
find_package(PkgConfig REQUIRED)
pkg_check_modules(rocksdb REQUIRED IMPORTED_TARGET rocksdb)

foreach(program bank check)
    add_executable(${program} ${program}.cpp)
    target_compile_features(${program} PRIVATE cxx_std_23)
    target_link_libraries(${program} PRIVATE plimsoll::plimsoll PkgConfig::rocksdb Threads::Threads)
endforeach()
