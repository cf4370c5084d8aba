// Checks for the tests of the takeover.
#ifndef TESTS_FFI_CHECK_HPP
#define TESTS_FFI_CHECK_HPP

#include <plimsoll/plimsoll.hpp>

#include <cstdlib>
#include <functional>
#include <iostream>
#include <thread>

// Ends the process at once: other threads may still use the tables.
inline void require(bool holds, const char *what, const char *file, int line) {
    if (holds) return;
    std::cerr << file << ':' << line << ": check failed: " << what << '\n';
    std::_Exit(1);
}

#define CHECK(holds) require(static_cast<bool>(holds), #holds, __FILE__, __LINE__)

// The script's timeout ends a wait that never succeeds.
inline void await(const std::function<bool()> &has_happened) {
    while (!has_happened()) std::this_thread::sleep_for(std::chrono::milliseconds(1));
}

inline bool fails_with(plimsoll_status status, const char *text, const std::function<void()> &call) {
    try {
        call();
    } catch (const plimsoll::Error &error) {
        if (error.status() == status && std::string_view(error.what()).find(text) != std::string::npos) return true;
        std::cerr << "status " << error.status() << ": " << error.what() << '\n';
    }
    return false;
}

inline std::pair<uint32_t, uint64_t> order_of(plimsoll_stamp stamp) { return {stamp.epoch, stamp.timestamp}; }

#endif
