# Builds the example with an installed libplimsoll:
#
#   deploy/install-library /usr/local
#   cmake -S examples/cpp -B build && cmake --build build
cmake_minimum_required(VERSION 4.4)
project(engine LANGUAGES CXX)

find_package(plimsoll 0.1 REQUIRED)
find_package(Threads REQUIRED)

add_executable(engine engine.cpp)
target_compile_features(engine PRIVATE cxx_std_23)
target_link_libraries(engine PRIVATE plimsoll::plimsoll Threads::Threads)
