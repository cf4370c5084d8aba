// Invalid arguments and calls, for every function of the C ABI: each must return an error and do no harm.
//
//   misuse CONFIG SOCKET CONFIG_WITHOUT_STREAMS    the node of CONFIG accepts engines at SOCKET

#include "plimsoll.h"

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <fstream>
#include <iterator>
#include <string>
#include <thread>
#include <vector>

// Panics while it uses the stream. Only in builds with debug assertions.
extern "C" plimsoll_status plimsoll_test_panic(plimsoll_stream *stream);

namespace {

constexpr uint64_t PATIENCE_US = 20'000'000;
const char *const CLUSTER = "ffi-test";
const uint8_t RECORD[] = "a record";
constexpr size_t LEN = sizeof RECORD - 1;

std::string last_error() {
    std::string text(plimsoll_last_error(nullptr, 0), '\0');
    plimsoll_last_error(text.data(), text.size() + 1);
    return text;
}

#define CHECK(holds)                                                                              \
    do {                                                                                          \
        if (!(holds)) {                                                                           \
            std::fprintf(stderr, "%s:%d: check failed: %s\n", __FILE__, __LINE__, #holds);        \
            std::exit(1);                                                                         \
        }                                                                                         \
    } while (0)

#define RETURNS(expected, call)                                                                                  \
    do {                                                                                                         \
        const plimsoll_status returned = (call);                                                                 \
        if (returned != (expected)) {                                                                            \
            std::fprintf(stderr, "%s:%d: %s: returned %d (%s), not %s\n", __FILE__, __LINE__, #call, returned,   \
                         last_error().c_str(), #expected);                                                       \
            std::exit(1);                                                                                        \
        }                                                                                                        \
    } while (0)

plimsoll_stream_options options_of(uint64_t session, uint32_t shard = 0) {
    plimsoll_stream_options options;
    RETURNS(PLIMSOLL_OK, plimsoll_stream_options_init(&options, sizeof options));
    options.session = session;
    options.shard = shard;
    options.cluster = CLUSTER;
    return options;
}

// A stream, and what it has reported.
struct Stream {
    plimsoll_stream *handle = nullptr;
    plimsoll_role role{};
    std::vector<plimsoll_stamp> closed;
    std::deque<plimsoll_completion> ends;
    std::vector<uint64_t> records;

    Stream(plimsoll_node *node, uint64_t session, uint32_t shard = 0) {
        const plimsoll_stream_options options = options_of(session, shard);
        RETURNS(PLIMSOLL_OK, plimsoll_stream_open(node, &options, &handle));
    }
    Stream(const char *socket, uint64_t session) {
        const plimsoll_stream_options options = options_of(session);
        RETURNS(PLIMSOLL_OK, plimsoll_stream_connect(socket, &options, &handle));
    }
    Stream(const Stream &) = delete;
    Stream &operator=(const Stream &) = delete;
    ~Stream() { RETURNS(PLIMSOLL_OK, plimsoll_stream_close(handle)); }

    plimsoll_status poll(uint64_t timeout_us) {
        plimsoll_event events[3];
        size_t count = 77;
        const plimsoll_status status = plimsoll_poll(handle, events, 3, timeout_us, &count);
        CHECK(count <= 3 && (status == PLIMSOLL_OK || count == 0));
        for (size_t at = 0; at < count; at++) take(events[at]);
        return status;
    }

    void take(const plimsoll_event &event) {
        if (event.kind == PLIMSOLL_EVENT_COMPLETION) ends.push_back(event.data.completion);
        if (event.kind == PLIMSOLL_EVENT_EPOCH_CLOSED) closed.push_back(event.data.stamp);
        if (event.kind == PLIMSOLL_EVENT_RECORD) {
            CHECK(event.data.record.len > 0 && event.data.record.bytes[0] != 0);
            records.push_back(event.data.record.index);
        }
        if (event.kind != PLIMSOLL_EVENT_ROLE) return;
        role = event.data.role;
        CHECK(!role.takes_records || role.role == PLIMSOLL_ROLE_LEADER);
        // The end of an epoch comes before a role in the next one.
        CHECK(role.epoch <= closed.size());
    }

    template <typename Done>
    void await(Done done) {
        while (!done()) RETURNS(PLIMSOLL_OK, poll(PATIENCE_US));
    }

    plimsoll_completion completion() {
        await([&] { return !ends.empty(); });
        const plimsoll_completion end = ends.front();
        ends.pop_front();
        return end;
    }

    plimsoll_status submitted(uint64_t timestamp, uint32_t epoch = 0) {
        RETURNS(PLIMSOLL_OK, plimsoll_submit(handle, RECORD, LEN, timestamp, epoch, PLIMSOLL_ACKS_QUORUM, ++last));
        const plimsoll_completion end = completion();
        CHECK(end.user_data == last);
        return end.status;
    }

    // Waits until the node leads: then it commits records without a stamp in any stream.
    void await_leader() {
        plimsoll_status status;
        while ((status = submitted(0)) == PLIMSOLL_NOT_LEADER) {}
        CHECK(status == PLIMSOLL_COMMITTED);
    }

    // Waits until the node reports this timestamp of epoch 0, which is a moment after the record's outcome.
    void await_stands_at(uint64_t timestamp) {
        plimsoll_stamp stands_at{};
        await([&] {
            RETURNS(PLIMSOLL_OK, plimsoll_stream_stands_at(handle, &stands_at));
            CHECK(stands_at.epoch == 0 && stands_at.timestamp <= timestamp);
            return stands_at.timestamp == timestamp;
        });
    }

  private:
    uint64_t last = 1000;
};

void null_pointers_are_rejected() {
    plimsoll_node *node = nullptr;
    plimsoll_stream *stream = nullptr;
    plimsoll_replica *replica = nullptr;
    plimsoll_waker *waker = nullptr;
    plimsoll_stream_options options = options_of(1);
    plimsoll_stamp stamp;
    plimsoll_event event;
    plimsoll_replayed_record record;
    size_t count;
    uint64_t number;
    uint8_t *bytes;
    char text[16];
    const plimsoll_status null = PLIMSOLL_NULL_ARGUMENT;
    RETURNS(null, plimsoll_node_open(nullptr, &node));
    RETURNS(null, plimsoll_node_open("nowhere", nullptr));
    RETURNS(null, plimsoll_node_open_text(nullptr, &node));
    RETURNS(null, plimsoll_node_open_text("", nullptr));
    RETURNS(null, plimsoll_node_reload(nullptr, "nowhere"));
    RETURNS(null, plimsoll_node_reload_text(nullptr, ""));
    RETURNS(null, plimsoll_node_watermark(nullptr, &stamp));
    RETURNS(null, plimsoll_node_vector(nullptr, nullptr, 0, &count));
    RETURNS(null, plimsoll_stream_options_init(nullptr, sizeof options));
    RETURNS(null, plimsoll_stream_open(nullptr, &options, &stream));
    RETURNS(null, plimsoll_stream_connect(nullptr, &options, &stream));
    RETURNS(null, plimsoll_stream_connect("nowhere", nullptr, &stream));
    RETURNS(null, plimsoll_stream_connect("nowhere", &options, nullptr));
    RETURNS(null, plimsoll_stream_reattach(nullptr));
    RETURNS(null, plimsoll_check_engine(nullptr));
    RETURNS(null, plimsoll_reserve(nullptr, 1, &bytes));
    RETURNS(null, plimsoll_publish(nullptr, 0, 0, 0, 1));
    RETURNS(null, plimsoll_abandon(nullptr));
    RETURNS(null, plimsoll_submit(nullptr, RECORD, LEN, 0, 0, 0, 1));
    RETURNS(null, plimsoll_outstanding(nullptr, &count));
    RETURNS(null, plimsoll_next_serial(nullptr, &number));
    RETURNS(null, plimsoll_stream_stands_at(nullptr, &stamp));
    RETURNS(null, plimsoll_poll(nullptr, &event, 1, 0, &count));
    RETURNS(null, plimsoll_follow(nullptr, 1));
    RETURNS(null, plimsoll_register_stream(nullptr, 0, 1));
    RETURNS(null, plimsoll_advance(nullptr, 1, 0, 1));
    RETURNS(null, plimsoll_end_of_stream(nullptr, 1));
    RETURNS(null, plimsoll_end_of_epoch(nullptr, 0, 1));
    RETURNS(null, plimsoll_cut_epoch(nullptr, 0, 1));
    RETURNS(null, plimsoll_transfer(nullptr, 1, 1));
    RETURNS(null, plimsoll_release(nullptr, 1, 1));
    RETURNS(null, plimsoll_read_index(nullptr, 1));
    RETURNS(null, plimsoll_replica_open(nullptr, 1, 1, &replica));
    RETURNS(null, plimsoll_replica_connect(nullptr, &options, 1, 1, &replica));
    RETURNS(null, plimsoll_replica_poll(nullptr, &record, 1, 0, &count));
    RETURNS(null, plimsoll_replica_watermark(nullptr, &stamp));
    RETURNS(null, plimsoll_replica_reattach(nullptr));
    RETURNS(null, plimsoll_replica_waker(nullptr, &waker));
    RETURNS(null, plimsoll_checkpoint_begin(nullptr, text, sizeof text));
    RETURNS(null, plimsoll_checkpoint_save(nullptr));
    RETURNS(null, plimsoll_replica_resume(nullptr, text, sizeof text));
    RETURNS(null, plimsoll_stream_waker(nullptr, &waker));
    RETURNS(null, plimsoll_wake(nullptr));
    CHECK(node == nullptr && stream == nullptr && replica == nullptr && waker == nullptr);
    // Null is allowed, as in free.
    RETURNS(PLIMSOLL_OK, plimsoll_node_close(nullptr));
    RETURNS(PLIMSOLL_OK, plimsoll_stream_close(nullptr));
    RETURNS(PLIMSOLL_OK, plimsoll_replica_close(nullptr));
    RETURNS(PLIMSOLL_OK, plimsoll_waker_close(nullptr));
}

void error_texts_are_truncated() {
    plimsoll_node *node = nullptr;
    RETURNS(PLIMSOLL_CONFIG, plimsoll_node_open("/nowhere/at/all.toml", &node));
    const std::string whole = last_error();
    CHECK(whole.find("/nowhere/at/all.toml") != std::string::npos);
    RETURNS(PLIMSOLL_CONFIG, plimsoll_node_open_text("claster = 5", &node));
    CHECK(last_error().find("claster") != std::string::npos);
    RETURNS(PLIMSOLL_CONFIG, plimsoll_node_open("/nowhere/at/all.toml", &node));
    char small[8];
    std::memset(small, 'x', sizeof small);
    CHECK(plimsoll_last_error(small, sizeof small) == whole.size());
    CHECK(small[7] == '\0' && whole.compare(0, 7, small) == 0);
    CHECK(plimsoll_last_error(nullptr, 100) == whole.size());
    CHECK(plimsoll_last_error(small, 0) == whole.size());
    CHECK(std::strcmp(plimsoll_status_text(PLIMSOLL_BEHIND), plimsoll_status_text(12345)) != 0);
    // Each thread has its own error.
    std::thread([] { CHECK(last_error() == plimsoll_status_text(PLIMSOLL_OK)); }).join();
    CHECK(last_error() == whole);
}

void invalid_attachments_are_rejected(plimsoll_node *node, const char *socket) {
    plimsoll_stream *stream = nullptr;
    const Stream held(node, 5);
    const auto rejected = [&](plimsoll_status status, plimsoll_stream_options options) {
        RETURNS(status, plimsoll_stream_open(node, &options, &stream));
        RETURNS(status, plimsoll_stream_connect(socket, &options, &stream));
    };
    plimsoll_stream_options options = options_of(5);
    rejected(PLIMSOLL_REFUSED_HELD, options);
    rejected(PLIMSOLL_REFUSED_SHARD, options_of(5, 9));
    rejected(PLIMSOLL_REFUSED_SESSION, options_of(0));
    options.submit_ring_bytes = 4096;
    rejected(PLIMSOLL_REFUSED_SIZES, options);
    options = options_of(6);
    options.size_bytes = 8;
    rejected(PLIMSOLL_SIZE, options);
    options.size_bytes = sizeof options + 8;
    rejected(PLIMSOLL_SIZE, options);
    options = options_of(6);
    options.cluster = "another";
    RETURNS(PLIMSOLL_REFUSED_CLUSTER, plimsoll_stream_connect(socket, &options, &stream));
    options.cluster = "\xff\xfe";
    RETURNS(PLIMSOLL_BAD_UTF8, plimsoll_stream_connect(socket, &options, &stream));
    options.cluster = nullptr;
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_stream_connect(socket, &options, &stream));
    options = options_of(6);
    RETURNS(PLIMSOLL_UNREACHABLE, plimsoll_stream_connect("/nowhere/at/all", &options, &stream));
    const std::string endless(100'000, 'p');
    RETURNS(PLIMSOLL_UNREACHABLE, plimsoll_stream_connect(endless.c_str(), &options, &stream));
    RETURNS(PLIMSOLL_UNREACHABLE, plimsoll_stream_connect("", &options, &stream));
    RETURNS(PLIMSOLL_SIZE, plimsoll_stream_options_init(&options, 7));
    plimsoll_replica *replica = nullptr;
    options = options_of(6);
    RETURNS(PLIMSOLL_BAD_ARGUMENT, plimsoll_replica_connect(socket, &options, 0, 1, &replica));
    RETURNS(PLIMSOLL_REFUSED_SHARD, plimsoll_replica_connect(socket, &options, 3, 1, &replica));
    RETURNS(PLIMSOLL_REFUSED_SESSION, plimsoll_replica_open(node, 1, 0, &replica));
    CHECK(stream == nullptr && replica == nullptr);
}

void invalid_arguments_are_rejected(plimsoll_node *node) {
    Stream stream(node, 7);
    stream.await_leader();
    uint8_t *bytes = nullptr;
    size_t count;
    plimsoll_event event;
    // Invalid sizes.
    RETURNS(PLIMSOLL_SIZE, plimsoll_submit(stream.handle, RECORD, 0, 0, 0, 2, 1));
    RETURNS(PLIMSOLL_SIZE, plimsoll_submit(stream.handle, nullptr, 0, 0, 0, 2, 1));
    RETURNS(PLIMSOLL_SIZE, plimsoll_submit(stream.handle, RECORD, SIZE_MAX, 0, 0, 2, 1));
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_submit(stream.handle, nullptr, 1, 0, 0, 2, 1));
    RETURNS(PLIMSOLL_SIZE, plimsoll_reserve(stream.handle, 0, &bytes));
    RETURNS(PLIMSOLL_SIZE, plimsoll_reserve(stream.handle, SIZE_MAX, &bytes));
    RETURNS(PLIMSOLL_SIZE, plimsoll_reserve(stream.handle, 32 << 20, &bytes));
    CHECK(bytes == nullptr);
    // Invalid numbers.
    RETURNS(PLIMSOLL_BAD_ARGUMENT, plimsoll_submit(stream.handle, RECORD, LEN, 0, 0, 3, 1));
    RETURNS(PLIMSOLL_BAD_ARGUMENT, plimsoll_transfer(stream.handle, 0, 1));
    RETURNS(PLIMSOLL_BAD_ARGUMENT, plimsoll_register_stream(stream.handle, UINT32_MAX, 1));
    RETURNS(PLIMSOLL_BAD_ARGUMENT, plimsoll_release(stream.handle, UINT64_MAX, 1));
    RETURNS(PLIMSOLL_BAD_ARGUMENT, plimsoll_follow(stream.handle, UINT64_MAX));
    RETURNS(PLIMSOLL_BAD_ARGUMENT, plimsoll_poll(stream.handle, &event, 0, 0, &count));
    // Invalid output pointers.
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_reserve(stream.handle, 8, nullptr));
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_poll(stream.handle, &event, 1, 0, nullptr));
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_poll(stream.handle, nullptr, 1, 0, &count));
    RETURNS(PLIMSOLL_NOT_RESERVED, plimsoll_publish(stream.handle, 0, 0, 2, 1));
    RETURNS(PLIMSOLL_NOT_RESERVED, plimsoll_abandon(stream.handle));
    RETURNS(PLIMSOLL_OK, plimsoll_reserve(stream.handle, LEN, &bytes));
    std::memcpy(bytes, RECORD, LEN);
    RETURNS(PLIMSOLL_RESERVED, plimsoll_reserve(stream.handle, LEN, &bytes));
    RETURNS(PLIMSOLL_RESERVED, plimsoll_submit(stream.handle, RECORD, LEN, 0, 0, 2, 1));
    RETURNS(PLIMSOLL_RESERVED, stream.poll(0));
    RETURNS(PLIMSOLL_RESERVED, plimsoll_read_index(stream.handle, 1));
    RETURNS(PLIMSOLL_BAD_ARGUMENT, plimsoll_publish(stream.handle, 0, 0, 77, 1));
    RETURNS(PLIMSOLL_OK, plimsoll_publish(stream.handle, 0, 0, 2, UINT64_MAX));
    const plimsoll_completion end = stream.completion();
    CHECK(end.status == PLIMSOLL_COMMITTED && end.user_data == UINT64_MAX);
    RETURNS(PLIMSOLL_OK, plimsoll_reserve(stream.handle, LEN, &bytes));
    RETURNS(PLIMSOLL_OK, plimsoll_abandon(stream.handle));
    // A record in several parts. The longest record is 64 MiB.
    const std::vector<uint8_t> longest(64 << 20, 'x');
    RETURNS(PLIMSOLL_SIZE, plimsoll_submit(stream.handle, longest.data(), longest.size() + 1, 0, 0, 2, 1));
    RETURNS(PLIMSOLL_OK, plimsoll_submit(stream.handle, longest.data(), 3 << 20, 0, 0, 2, 1));
    CHECK(stream.completion().status == PLIMSOLL_COMMITTED);
    // A full ring rejects records, but ends nothing.
    plimsoll_status status;
    size_t accepted = 0;
    while ((status = plimsoll_submit(stream.handle, longest.data(), 500'000, 0, 0, 2, 1)) == PLIMSOLL_OK && accepted++ < 50) {}
    CHECK(status == PLIMSOLL_OK || status == PLIMSOLL_BUSY);
    if (status == PLIMSOLL_OK) accepted++;
    for (; accepted > 1; accepted--) CHECK(stream.completion().status == PLIMSOLL_COMMITTED);
}

void outcomes_are_reported(plimsoll_node *node) {
    Stream first(node, 8, 0), second(node, 8, 1);
    first.await_leader();
    second.await_leader();
    CHECK(second.submitted(5) == PLIMSOLL_UNREGISTERED);
    for (uint32_t shard = 0; shard < 2; shard++) {
        RETURNS(PLIMSOLL_OK, plimsoll_register_stream(first.handle, shard, 1));
        CHECK(first.completion().status == PLIMSOLL_COMMITTED);
    }
    plimsoll_stamp stamp;
    plimsoll_stream_stamp stamps[2];
    size_t count = 0;
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_node_watermark(node, nullptr));
    RETURNS(PLIMSOLL_TOO_SMALL, plimsoll_node_vector(node, stamps, 1, &count));
    CHECK(count == 2);
    RETURNS(PLIMSOLL_TOO_SMALL, plimsoll_node_vector(node, nullptr, 0, &count));
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_node_vector(node, nullptr, 2, &count));
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_node_vector(node, stamps, 2, nullptr));
    for (Stream *stream : {&first, &second}) stream->await([&] { return stream->role.takes_records; });
    CHECK(second.submitted(10) == PLIMSOLL_COMMITTED);
    second.await_stands_at(10);
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_stream_stands_at(second.handle, nullptr));
    RETURNS(PLIMSOLL_OK, plimsoll_submit(second.handle, RECORD, LEN, 9, 0, PLIMSOLL_ACKS_QUORUM, 1));
    plimsoll_completion end = second.completion();
    CHECK(end.status == PLIMSOLL_BEHIND && end.stamp.timestamp == 10 && end.stamp.epoch == 0);
    RETURNS(PLIMSOLL_OK, plimsoll_submit(second.handle, RECORD, LEN, 11, 3, PLIMSOLL_ACKS_QUORUM, 1));
    end = second.completion();
    CHECK(end.status == PLIMSOLL_EPOCH_CLOSED && end.stamp.epoch == 0);
    CHECK(second.submitted(UINT64_MAX) == PLIMSOLL_INVALID);
    RETURNS(PLIMSOLL_OK, plimsoll_read_index(second.handle, 12));
    end = second.completion();
    CHECK(end.status == PLIMSOLL_CONFIRMED && end.user_data == 12 && end.index > 1);
    RETURNS(PLIMSOLL_OK, plimsoll_transfer(second.handle, 7, 1));
    CHECK(second.completion().status == PLIMSOLL_INVALID);
    CHECK(first.submitted(12) == PLIMSOLL_COMMITTED);
    RETURNS(PLIMSOLL_OK, plimsoll_node_watermark(node, &stamp));
    CHECK(stamp.timestamp == 10 && stamp.epoch == 0);
    RETURNS(PLIMSOLL_OK, plimsoll_end_of_stream(second.handle, 1));
    CHECK(second.completion().status == PLIMSOLL_COMMITTED);
    CHECK(first.closed.empty());
    RETURNS(PLIMSOLL_OK, plimsoll_end_of_epoch(first.handle, 0, 1));
    CHECK(first.completion().status == PLIMSOLL_COMMITTED);
    first.await([&] { return first.role.takes_records && first.role.epoch == 1; });
    CHECK(first.closed.size() == 1 && first.closed[0].epoch == 0 && first.closed[0].timestamp == UINT64_MAX);
}

// Runs after outcomes_are_reported: epoch 0 is closed, and stream 1 has ended for good.
void closed_epochs_are_reported(plimsoll_node *node) {
    Stream stream(node, 19);
    stream.await([&] { return stream.role.takes_records; });
    CHECK(stream.closed.size() == 1 && stream.closed[0].epoch == 0 && stream.closed[0].timestamp == UINT64_MAX);
    CHECK(stream.submitted(5, 1) == PLIMSOLL_COMMITTED);
    RETURNS(PLIMSOLL_OK, plimsoll_cut_epoch(stream.handle, 1, 1));
    stream.await([&] { return stream.role.takes_records && stream.role.epoch == 2; });
    CHECK(stream.closed.size() == 2 && stream.closed[1].epoch == 1 && stream.closed[1].timestamp == 5);
}

// All records arrive once and in order, also those of several parts, whose bytes are joined in the same memory.
void followed_records_arrive_in_order(plimsoll_node *node) {
    Stream stream(node, 9);
    stream.await_leader();
    RETURNS(PLIMSOLL_OK, plimsoll_follow(stream.handle, 1));
    RETURNS(PLIMSOLL_FOLLOWED, plimsoll_follow(stream.handle, 1));
    const std::vector<uint8_t> longer(3 << 20, 'y');
    for (int round = 0; round < 5; round++) {
        RETURNS(PLIMSOLL_OK, plimsoll_submit(stream.handle, longer.data(), longer.size(), 0, 0, PLIMSOLL_ACKS_QUORUM, 1));
        CHECK(stream.completion().status == PLIMSOLL_COMMITTED);
        CHECK(stream.submitted(0) == PLIMSOLL_COMMITTED);
    }
    RETURNS(PLIMSOLL_OK, plimsoll_read_index(stream.handle, 1));
    const uint64_t last = stream.completion().index;
    stream.await([&] { return !stream.records.empty() && stream.records.back() == last; });
    CHECK(stream.records.size() > 20 && std::is_sorted(stream.records.begin(), stream.records.end()));
    CHECK(std::adjacent_find(stream.records.begin(), stream.records.end()) == stream.records.end());
}

void replicas_and_their_checkpoints(plimsoll_node *node) {
    plimsoll_replica *replica = nullptr;
    RETURNS(PLIMSOLL_OK, plimsoll_replica_open(node, 1 << 16, 10, &replica));
    plimsoll_replayed_record record;
    size_t count = 0, given = 0;
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_replica_poll(replica, nullptr, 1, 0, &count));
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_replica_poll(replica, &record, 1, 0, nullptr));
    RETURNS(PLIMSOLL_BAD_ARGUMENT, plimsoll_replica_poll(replica, &record, 0, 0, &count));
    // A checkpoint without files of the engine is valid.
    char path[4096];
    RETURNS(PLIMSOLL_NOT_RESERVED, plimsoll_checkpoint_save(replica));
    RETURNS(PLIMSOLL_TOO_SMALL, plimsoll_checkpoint_begin(replica, path, 1));
    RETURNS(PLIMSOLL_NOT_RESERVED, plimsoll_checkpoint_save(replica));
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_checkpoint_begin(replica, nullptr, sizeof path));
    RETURNS(PLIMSOLL_OK, plimsoll_replica_resume(replica, path, sizeof path));
    CHECK(path[0] == '\0');
    RETURNS(PLIMSOLL_OK, plimsoll_checkpoint_begin(replica, path, sizeof path));
    RETURNS(PLIMSOLL_OK, plimsoll_checkpoint_save(replica));
    RETURNS(PLIMSOLL_OK, plimsoll_replica_resume(replica, path, sizeof path));
    CHECK(path[0] == '/');
    // One at a time, although several may be replayed.
    while (given < 3) {
        RETURNS(PLIMSOLL_OK, plimsoll_replica_poll(replica, &record, 1, PATIENCE_US, &count));
        CHECK(count == 0 || (record.len == LEN && std::memcmp(record.bytes, RECORD, LEN) == 0 && record.stamp.timestamp > 0));
        given += count;
    }
    RETURNS(PLIMSOLL_OK, plimsoll_replica_close(replica));
}

void concurrent_calls_are_rejected(plimsoll_node *node) {
    Stream stream(node, 11);
    stream.await_leader();
    size_t count;
    // The other thread is nearly always in a call, so that one of this thread's calls is rejected soon.
    std::atomic<bool> rejected{false};
    std::thread other([&] {
        while (!rejected) {
            plimsoll_event event;
            size_t polled;
            const plimsoll_status status = plimsoll_poll(stream.handle, &event, 1, 100'000, &polled);
            CHECK(status == PLIMSOLL_OK || status == PLIMSOLL_REENTERED);
        }
    });
    while (!rejected) rejected = plimsoll_outstanding(stream.handle, &count) == PLIMSOLL_REENTERED;
    other.join();
    CHECK(stream.submitted(0) == PLIMSOLL_COMMITTED);
    // Concurrent submits: each accepted one has a completion, and the rejected ones have none.
    std::atomic<size_t> accepted{0};
    std::vector<std::thread> threads;
    for (int thread = 0; thread < 3; thread++)
        threads.emplace_back([&] {
            for (int round = 0; round < 5000; round++) {
                const plimsoll_status status = plimsoll_submit(stream.handle, RECORD, LEN, 0, 0, PLIMSOLL_ACKS_LEADER, 1);
                if (status == PLIMSOLL_OK) accepted++;
                else CHECK(status == PLIMSOLL_REENTERED || status == PLIMSOLL_BUSY);
            }
        });
    for (std::thread &thread : threads) thread.join();
    for (size_t ended = 0; ended < accepted; ended++) {
        const plimsoll_status status = stream.completion().status;
        CHECK(status == PLIMSOLL_COMMITTED || status == PLIMSOLL_BUSY);
    }
    RETURNS(PLIMSOLL_OK, plimsoll_outstanding(stream.handle, &count));
    CHECK(count == 0);
}

// Wakes a thread once for each of its polls. Each would time out otherwise, long after the test's own limit.
template <typename Poll>
void check_waker(plimsoll_waker *waker, Poll poll) {
    constexpr int TIMES = 500;
    constexpr uint64_t FOREVER_US = 3'600'000'000;
    std::atomic<int> round{0};
    std::thread sleeper([&] {
        for (int time = 1; time <= TIMES; time++) {
            round.store(time);
            // A poll that returns something may have used up the wake.
            while (poll(FOREVER_US) > 0) RETURNS(PLIMSOLL_OK, plimsoll_wake(waker));
        }
    });
    for (int time = 1; time <= TIMES; time++) {
        while (round.load() < time) std::this_thread::yield();
        RETURNS(PLIMSOLL_OK, plimsoll_wake(waker));
    }
    sleeper.join();
}

void waits_can_be_woken(plimsoll_node *node) {
    plimsoll_waker *waker = nullptr;
    {
        Stream stream(node, 17);
        stream.await_leader();
        RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_stream_waker(stream.handle, nullptr));
        RETURNS(PLIMSOLL_OK, plimsoll_stream_waker(stream.handle, &waker));
        check_waker(waker, [&](uint64_t timeout_us) {
            plimsoll_event event;
            size_t count;
            RETURNS(PLIMSOLL_OK, plimsoll_poll(stream.handle, &event, 1, timeout_us, &count));
            return count;
        });
    }
    RETURNS(PLIMSOLL_OK, plimsoll_wake(waker));
    RETURNS(PLIMSOLL_OK, plimsoll_waker_close(waker));

    plimsoll_replica *replica = nullptr;
    RETURNS(PLIMSOLL_OK, plimsoll_replica_open(node, 1 << 16, 18, &replica));
    RETURNS(PLIMSOLL_NULL_ARGUMENT, plimsoll_replica_waker(replica, nullptr));
    RETURNS(PLIMSOLL_OK, plimsoll_replica_waker(replica, &waker));
    const auto poll = [&](uint64_t timeout_us) {
        plimsoll_replayed_record records[64];
        size_t count;
        RETURNS(PLIMSOLL_OK, plimsoll_replica_poll(replica, records, 64, timeout_us, &count));
        return count;
    };
    check_waker(waker, poll);
    RETURNS(PLIMSOLL_OK, plimsoll_replica_close(replica));
    RETURNS(PLIMSOLL_OK, plimsoll_wake(waker));
    RETURNS(PLIMSOLL_OK, plimsoll_waker_close(waker));
}

void panic_poisons_only_its_stream(plimsoll_node *node) {
    Stream stream(node, 12), neighbour(node, 13);
    neighbour.await_leader();
    RETURNS(PLIMSOLL_PANICKED, plimsoll_test_panic(stream.handle));
    CHECK(last_error().find("requested by a test") != std::string::npos);
    RETURNS(PLIMSOLL_PANICKED, stream.poll(0));
    RETURNS(PLIMSOLL_PANICKED, plimsoll_submit(stream.handle, RECORD, LEN, 0, 0, 2, 1));
    CHECK(neighbour.submitted(0) == PLIMSOLL_COMMITTED);
}

// Outstanding requests end, then the streams do. Those attached by socket can reattach to the restarted node.
void streams_outlive_their_node(plimsoll_node *node, const char *config, const char *socket) {
    Stream embedded(node, 14), attached(socket, 15);
    const plimsoll_stream_options options = options_of(15);
    plimsoll_replica *replica = nullptr;
    RETURNS(PLIMSOLL_REFUSED_HELD, plimsoll_replica_connect(socket, &options, 1, 1000, &replica));
    RETURNS(PLIMSOLL_OK, plimsoll_replica_open(node, 1000, 16, &replica));
    embedded.await_leader();
    attached.await_leader();
    uint8_t *bytes;
    for (Stream *stream : {&embedded, &attached}) RETURNS(PLIMSOLL_OK, plimsoll_submit(stream->handle, RECORD, LEN, 0, 0, 2, 5));
    RETURNS(PLIMSOLL_OK, plimsoll_reserve(embedded.handle, LEN, &bytes));
    RETURNS(PLIMSOLL_OK, plimsoll_node_close(node));
    std::memcpy(bytes, RECORD, LEN);
    RETURNS(PLIMSOLL_ENDED, plimsoll_publish(embedded.handle, 0, 0, 2, 6));
    for (Stream *stream : {&embedded, &attached}) {
        const plimsoll_completion end = stream->completion();
        CHECK(end.status == PLIMSOLL_COMMITTED || end.status == PLIMSOLL_STOPPING || end.status == PLIMSOLL_UNKNOWN);
        CHECK(end.user_data == 5);
        plimsoll_status status;
        while ((status = stream->poll(PATIENCE_US)) == PLIMSOLL_OK) {}
        CHECK(status == PLIMSOLL_ENDED && stream->ends.empty());
        RETURNS(PLIMSOLL_ENDED, plimsoll_submit(stream->handle, RECORD, LEN, 0, 0, 2, 7));
        RETURNS(PLIMSOLL_ENDED, plimsoll_reserve(stream->handle, LEN, &bytes));
        RETURNS(PLIMSOLL_ENDED, plimsoll_read_index(stream->handle, 8));
        CHECK(stream->role.role == PLIMSOLL_ROLE_DETACHED && stream->role.leader == 0);
        CHECK(plimsoll_stream_reattach(stream->handle) != PLIMSOLL_OK);
    }
    plimsoll_replayed_record record;
    size_t count;
    while (plimsoll_replica_poll(replica, &record, 1, PATIENCE_US, &count) == PLIMSOLL_OK) {}
    RETURNS(PLIMSOLL_ENDED, plimsoll_replica_poll(replica, &record, 1, 0, &count));
    RETURNS(PLIMSOLL_OK, plimsoll_node_open(config, &node));
    RETURNS(PLIMSOLL_OK, plimsoll_stream_reattach(attached.handle));
    attached.await_leader();
    // An embedded attachment belongs to the closed handle, so it cannot reattach to a new one.
    CHECK(plimsoll_stream_reattach(embedded.handle) != PLIMSOLL_OK);
    CHECK(plimsoll_replica_reattach(replica) != PLIMSOLL_OK);
    RETURNS(PLIMSOLL_OK, plimsoll_replica_close(replica));
    plimsoll_node *second = nullptr;
    CHECK(plimsoll_node_open(config, &second) != PLIMSOLL_OK && second == nullptr);
    RETURNS(PLIMSOLL_OK, plimsoll_node_close(node));
}

// Thread-locals are destroyed in the reverse order of their first use, so this call follows all destructors of the library.
void errors_are_reported_while_a_thread_ends(plimsoll_node *node) {
    struct Submitter {
        plimsoll_stream *stream = nullptr;
        ~Submitter() {
            RETURNS(PLIMSOLL_BAD_ARGUMENT, plimsoll_submit(stream, RECORD, LEN, 1, 0, 7, 0));
            CHECK(last_error().find("acks") != std::string::npos);
        }
    };
    const Stream stream(node, 90);
    std::thread([&] {
        thread_local Submitter submitter;
        submitter.stream = stream.handle;
        RETURNS(PLIMSOLL_SIZE, plimsoll_submit(stream.handle, RECORD, 0, 1, 0, PLIMSOLL_ACKS_QUORUM, 0));
    }).join();
}

void leaders_are_reported_without_streams(const char *config) {
    std::ifstream file(config);
    const std::string text{std::istreambuf_iterator<char>(file), {}};
    std::atomic<int> lines{0};
    const auto on_log = [](void *context, plimsoll_level level, const char *line) {
        CHECK(level == PLIMSOLL_LEVEL_INFO && std::strchr(line, '\n') == nullptr);
        ++*static_cast<std::atomic<int> *>(context);
    };
    RETURNS(PLIMSOLL_OK, plimsoll_on_log(on_log, &lines));
    plimsoll_node *node = nullptr;
    RETURNS(PLIMSOLL_OK, plimsoll_node_open_text(text.c_str(), &node));
    plimsoll_stamp stamp;
    size_t count;
    RETURNS(PLIMSOLL_NO_STREAMS, plimsoll_node_watermark(node, &stamp));
    RETURNS(PLIMSOLL_NO_STREAMS, plimsoll_node_vector(node, nullptr, 0, &count));
    CHECK(last_error().find("engine.streams") != std::string::npos);
    {
        Stream stream(node, 1);
        stream.await([&] { return stream.role.takes_records; });
        CHECK(stream.role.leader == 1 && stream.role.term > 0 && stream.role.epoch == 0);
        CHECK(stream.submitted(0) == PLIMSOLL_COMMITTED);
    }
    RETURNS(PLIMSOLL_OK, plimsoll_node_close(node));
    RETURNS(PLIMSOLL_OK, plimsoll_on_log(nullptr, nullptr));
    CHECK(lines > 2);
}

}  // namespace

int main(int argc, char **argv) {
    if (argc != 4) return 2;
    null_pointers_are_rejected();
    error_texts_are_truncated();
    plimsoll_node *node = nullptr;
    RETURNS(PLIMSOLL_OK, plimsoll_node_open(argv[1], &node));
    invalid_attachments_are_rejected(node, argv[2]);
    invalid_arguments_are_rejected(node);
    followed_records_arrive_in_order(node);
    outcomes_are_reported(node);
    closed_epochs_are_reported(node);
    replicas_and_their_checkpoints(node);
    concurrent_calls_are_rejected(node);
    waits_can_be_woken(node);
    errors_are_reported_while_a_thread_ends(node);
    panic_poisons_only_its_stream(node);
    streams_outlive_their_node(node, argv[1], argv[2]);
    leaders_are_reported_without_streams(argv[3]);
    return 0;
}
