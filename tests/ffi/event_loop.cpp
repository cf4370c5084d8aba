// The takeover's calls for event loops, and its batches, in C and C++. Needs AddressSanitizer, which counts allocations.
//
//   event_loop BUNDLES CONFIG CONFIG_1 CONFIG_2 CONFIG_3
//
// CONFIG is a single node with two shards. The last three are one cluster. BUNDLES is their engine.bundles.

#include "check.hpp"

#include <plimsoll/takeover.hpp>

#include <poll.h>
#include <sys/epoll.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <atomic>
#include <cerrno>
#include <cstddef>
#include <deque>
#include <type_traits>
#include <vector>

// NOLINTNEXTLINE(bugprone-reserved-identifier,cert-dcl37-c,cert-dcl51-cpp): GCC installs no header for it.
extern "C" int __sanitizer_install_malloc_and_free_hooks(void (*)(const volatile void *, size_t), void (*)(const volatile void *));

namespace {

using namespace std::chrono_literals;

static_assert(std::is_move_assignable_v<plimsoll::TakeoverWatch> && !std::is_copy_constructible_v<plimsoll::TakeoverWatch>);

thread_local uint64_t allocations = 0;

// Options with which a busy machine ends no tenure.
plimsoll_takeover_options patient_options() {
    plimsoll_takeover_options options = plimsoll::takeover_options();
    options.no_checkpoints = true;
    options.patience_ms = 60'000;
    return options;
}

plimsoll_takeover_timeouts long_timeouts(size_t batch_records = 0) {
    plimsoll_takeover_timeouts timeouts = plimsoll::takeover_timeouts();
    timeouts.timeout_ms = 60'000;
    timeouts.batch_records = batch_records;
    return timeouts;
}

bool is_readable(const plimsoll::TakeoverWatch &watch) {
    pollfd polled{watch.descriptor(), POLLIN, 0};
    return poll(&polled, 1, 0) == 1;
}

bool contains(const std::optional<std::string> &text, const std::string &part) {
    if (text && text->find(part) != std::string::npos) return true;
    std::cerr << "the text is: " << text.value_or("none") << '\n';
    return false;
}

// A takeover whose user sleeps only in epoll_wait, without a timeout. A change that is not signalled hangs the test.
class Loop {
  public:
    explicit Loop(const plimsoll::Node &node, const plimsoll_takeover_timeouts &timeouts = long_timeouts(),
                  const plimsoll_takeover_options &options = patient_options())
        : takeover(node, options, timeouts), watch(takeover.watch()) {
        epoll_event event{EPOLLIN, {}};
        CHECK(epoll_ctl(epoll_, EPOLL_CTL_ADD, watch.descriptor(), &event) == 0);
    }
    Loop(const Loop &) = delete;
    Loop &operator=(const Loop &) = delete;
    ~Loop() { close(epoll_); }

    // Calls `look` after each change, and returns its first result that is true.
    template <typename Look>
    auto until(Look look) {
        for (;;) {
            if (auto result = look()) return result;
            epoll_event event{};
            while (epoll_wait(epoll_, &event, 1, -1) != 1) CHECK(errno == EINTR);
            watch.clear();
        }
    }

    uint32_t await_lead() {
        return until([&] { return takeover.leading(); }).value();
    }

    plimsoll_fate await_fate(plimsoll_stamp stamp) {
        until([&] { return takeover.fate(stamp) != PLIMSOLL_FATE_PENDING; });
        return takeover.fate(stamp);
    }

    std::optional<std::string> await_failure() {
        until([&] { return takeover.has_ended(); });
        return takeover.failure();
    }

    plimsoll_stamp submit(uint32_t stream, uint32_t epoch, std::string_view record) {
        plimsoll_stamp stamp{};
        CHECK(takeover.try_submit(stream, epoch, {record}, stamp) == PLIMSOLL_OK);
        return stamp;
    }

    plimsoll::Takeover takeover;
    plimsoll::TakeoverWatch watch;

  private:
    int epoll_ = epoll_create1(EPOLL_CLOEXEC);
};

// An engine that notes whether its records are applied on the thread that has created it.
class Local : public plimsoll::Engine {
  public:
    std::atomic<bool> is_applied_here{false};

    void apply(const plimsoll_safe_record &) override { is_applied_here = std::this_thread::get_id() == thread_; }

  private:
    std::thread::id thread_ = std::this_thread::get_id();
};

// An engine without `apply_batch`. Only its own records block it or fail it, because the next takeover replays them.
class Counter : public plimsoll::Engine {
  public:
    std::atomic<size_t> own{0};
    std::atomic<size_t> all{0};
    std::atomic<uint64_t> allocations_at_flush{0};
    std::atomic<bool> is_blocked{false};

    void apply(const plimsoll_safe_record &record) override {
        all++;
        if (!record.is_own) return;
        while (is_blocked) std::this_thread::sleep_for(1ms);
        if (plimsoll::text_of(record) == "poison") throw std::runtime_error("the table is full");
        own++;
    }

    void flush(plimsoll_stamp /*through*/) override { allocations_at_flush = allocations; }
};

// The same engine with `apply_batch`.
class BatchCounter : public Counter {
    void apply_batch(plimsoll::SafeBatch batch) override {
        for (const plimsoll_safe_record &record : batch) apply(record);
    }
};

// An engine with a row for each of a few keys, and a thread for each row. A record is a key and a text to append.
class ParallelRows : public plimsoll::Engine {
  public:
    std::array<std::string, 3> rows;
    std::atomic<size_t> longest_batch{0};
    std::atomic<bool> is_blocked{false};

  private:
    void apply(const plimsoll_safe_record & /*record*/) override { CHECK(false); }

    void apply_batch(plimsoll::SafeBatch batch) override {
        CHECK(batch.size() > 0 && batch[0].stamp.epoch == batch[batch.size() - 1].stamp.epoch);
        for (const plimsoll_safe_record &record : batch) CHECK(order_of(std::exchange(last_, record.stamp)) < order_of(record.stamp));
        if (!batch[0].is_own) return;
        await([&] { return !is_blocked; });
        longest_batch = std::max(longest_batch.load(), batch.size());
        std::vector<std::thread> threads;
        threads.reserve(rows.size());
        for (size_t key = 0; key < rows.size(); key++) threads.emplace_back([this, batch, key] { apply_to_row(batch, key); });
        for (std::thread &thread : threads) thread.join();
    }

    void apply_to_row(plimsoll::SafeBatch batch, size_t key) {
        for (const plimsoll_safe_record &record : batch) {
            if (record.bytes[0] == key) rows[key] += std::to_string(record.stream).append(plimsoll::text_of(record).substr(1));
        }
    }

    plimsoll_stamp last_{};
};

void loop_and_waiting_thread_apply_their_own_records(const plimsoll::Node &node) {
    Local engine;
    Loop loop(node);
    loop.takeover.start(engine);
    const uint32_t epoch = loop.await_lead();
    plimsoll_stamp stamp{};
    while (!engine.is_applied_here) {
        CHECK(loop.takeover.try_submit_more(0, epoch, {"first"}, stamp) == PLIMSOLL_OK);
        CHECK(loop.takeover.try_submit_more(0, epoch, {"sec", "ond"}, stamp) == PLIMSOLL_OK);
        loop.takeover.send_submitted();
        await([&] {
            loop.watch.apply();
            return loop.takeover.fate(stamp) == PLIMSOLL_FATE_SAFE;
        });
    }
    // A thread that has run callbacks may wait again.
    for (engine.is_applied_here = false; !engine.is_applied_here;) {
        CHECK(loop.takeover.wait_applying(loop.submit(0, epoch, "record")) == PLIMSOLL_FATE_SAFE);
    }
    CHECK(loop.takeover.wait(loop.submit(0, epoch, "last")) == PLIMSOLL_FATE_SAFE);
}

void null_pointers_are_rejected(const plimsoll::Node &node) {
    const Loop loop(node);
    plimsoll_watch *watch = nullptr;
    plimsoll_read_ticket ticket{};
    plimsoll_stamp stamp{};
    int descriptor = -1;
    bool has_ended = false;
    for (const plimsoll_status status : {
             plimsoll_takeover_watch(nullptr, &watch),
             plimsoll_takeover_watch(loop.takeover.get(), nullptr),
             plimsoll_watch_descriptor(nullptr, &descriptor),
             plimsoll_watch_descriptor(loop.watch.get(), nullptr),
             plimsoll_watch_clear(nullptr),
             plimsoll_takeover_begin_read(nullptr, &ticket),
             plimsoll_takeover_begin_read(loop.takeover.get(), nullptr),
             plimsoll_takeover_poll_read(nullptr, ticket, &stamp),
             plimsoll_takeover_poll_read(loop.takeover.get(), ticket, nullptr),
             plimsoll_takeover_ended(nullptr, &has_ended),
             plimsoll_takeover_ended(loop.takeover.get(), nullptr),
         }) {
        CHECK(status == PLIMSOLL_NULL_ARGUMENT);
    }
    CHECK(plimsoll_watch_close(nullptr) == PLIMSOLL_OK);
}

void loop_commits_and_reads(const plimsoll::Node &node) {
    constexpr size_t RECORDS = 1000;
    constexpr size_t PENDING_MAX = 50;
    Counter engine;
    Loop loop(node);
    plimsoll::Takeover &takeover = loop.takeover;
    CHECK(is_readable(loop.watch));
    loop.watch.clear();
    takeover.start(engine);
    const uint32_t epoch = loop.await_lead();

    std::deque<plimsoll_stamp> pending;
    size_t submitted = 0;
    loop.until([&] {
        while (!pending.empty() && takeover.fate(pending.front()) == PLIMSOLL_FATE_SAFE) pending.pop_front();
        CHECK(engine.own >= submitted - pending.size());
        for (; submitted < RECORDS && pending.size() < PENDING_MAX; submitted++) pending.push_back(loop.submit(submitted % 2, epoch, "record"));
        return pending.empty();
    });
    CHECK(engine.own == RECORDS);

    // A read waits for a record that is safe in the log, but not in the tables.
    engine.is_blocked = true;
    const plimsoll_stamp stamp = loop.submit(1, epoch, "slow");
    loop.until([&] { return takeover.wait_for_log(stamp, 0us) == PLIMSOLL_FATE_SAFE; });
    const plimsoll_read_ticket ticket = takeover.begin_read();
    const uint64_t before = allocations;
    CHECK(!takeover.poll_read(ticket) && takeover.fate(stamp) == PLIMSOLL_FATE_PENDING && takeover.leading() == epoch);
    CHECK(order_of(takeover.applied()) < order_of(stamp) && !takeover.has_ended() && !takeover.failure());
    CHECK(allocations == before);
    engine.is_blocked = false;
    CHECK(order_of(loop.until([&] { return takeover.poll_read(ticket); }).value()) >= order_of(stamp));
    CHECK(engine.own == RECORDS + 1 && takeover.poll_read(ticket));

    // Nothing but the read itself wakes the loop.
    for (int round = 0; round < 10; round++) {
        const plimsoll_read_ticket idle = takeover.begin_read();
        loop.until([&] { return takeover.poll_read(idle); });
    }
}

// Warms up until a round of records needs no allocation in the loop, and none on the thread of the callbacks.
void bundled_records_need_no_allocation(const plimsoll::Node &node, Counter &&engine) {
    Loop loop(node, long_timeouts(16));
    loop.takeover.start(engine);
    const uint32_t epoch = loop.await_lead();
    for (int round = 0;; round++) {
        CHECK(round < 20);
        const uint64_t before = allocations + engine.allocations_at_flush;
        plimsoll_stamp last{};
        for (uint32_t number = 0; number < 200; number++) last = loop.submit(number % 2, epoch, "record");
        CHECK(loop.await_fate(last) == PLIMSOLL_FATE_SAFE);
        if (allocations + engine.allocations_at_flush == before) break;
    }
    CHECK(engine.allocations_at_flush > 0);
}

void batches_are_bounded_and_applied_by_threads(const plimsoll::Node &node) {
    constexpr size_t BATCH_RECORDS = 7;
    CHECK(fails_with(PLIMSOLL_CONFIG, "batch_records", [&] { const Loop refused(node, long_timeouts(SIZE_MAX)); }));
    ParallelRows engine;
    Loop loop(node, long_timeouts(BATCH_RECORDS));
    loop.takeover.start(engine);
    const uint32_t epoch = loop.await_lead();
    std::array<std::string, 3> expected;
    while (engine.longest_batch < BATCH_RECORDS) {
        engine.is_blocked = true;
        plimsoll_stamp last{};
        for (uint32_t number = 0; number < 100; number++) {
            const size_t key = number % expected.size();
            const std::string text = ":" + std::to_string(number) + ",";
            last = loop.submit(number % 2, epoch, static_cast<char>(key) + text);
            expected[key] += std::to_string(number % 2) + text;
        }
        loop.until([&] { return loop.takeover.wait_for_log(last, 0us) == PLIMSOLL_FATE_SAFE; });
        engine.is_blocked = false;
        CHECK(loop.await_fate(last) == PLIMSOLL_FATE_SAFE);
    }
    loop.takeover.stop(100s);
    CHECK(engine.longest_batch == BATCH_RECORDS && engine.rows == expected);
}

// Returns the reason of the failure.
std::optional<std::string> loop_sees_the_failure(const plimsoll::Node &node, Counter &&engine) {
    Loop loop(node);
    loop.takeover.start(engine);
    const plimsoll_stamp stamp = loop.submit(1, loop.await_lead(), "poison");
    std::optional<std::string> failure = loop.await_failure();
    loop.until([&] { return !loop.takeover.leading(); });
    CHECK(loop.await_fate(stamp) == PLIMSOLL_FATE_UNKNOWN);
    CHECK(fails_with(PLIMSOLL_ENDED, "has ended", [&] { CHECK(loop.takeover.poll_read(loop.takeover.begin_read())); }));
    CHECK(contains(failure, std::to_string(stamp.timestamp)));
    return failure;
}

void errors_name_the_record_or_the_batch(const plimsoll::Node &node) {
    const std::optional<std::string> of_record = loop_sees_the_failure(node, Counter());
    CHECK(contains(of_record, "`apply` has failed: the table is full (record ") && contains(of_record, " of stream 1)"));
    CHECK(contains(loop_sees_the_failure(node, BatchCounter()), "`apply_batch` has failed: the table is full (records "));
}

// The callbacks of an engine in C that counts its own records.
struct CountInC {
    CountInC() {
        engine.size_bytes = sizeof engine;
        engine.context = this;
        extras.size_bytes = sizeof extras;
        extras.apply_batch = [](void *context, plimsoll_safe_batch *batch) -> const char * {
            auto &self = *static_cast<CountInC *>(context);
            CHECK(!batch->is_declined);
            batch->is_declined = self.declines;
            for (size_t at = 0; at < batch->count; at++) self.in_batches += batch->records[at].is_own ? 1 : 0;
            return nullptr;
        };
    }

    void start(const Loop &loop) const { plimsoll::check(plimsoll_takeover_start_with(loop.takeover.get(), &engine, &extras)); }

    plimsoll_engine engine{};
    plimsoll_engine_extras extras{};
    bool declines = false;
    std::atomic<int> in_batches{0};
};

void engine_in_c_needs_no_apply_unless_it_declines(const plimsoll::Node &node) {
    CountInC count;
    {
        Loop loop(node);
        count.start(loop);
        CHECK(loop.await_fate(loop.submit(0, loop.await_lead(), "record")) == PLIMSOLL_FATE_SAFE && count.in_batches == 1);
    }
    count.declines = true;
    Loop loop(node);
    count.start(loop);
    CHECK(contains(loop.await_failure(), "declined a batch, but the callback `apply` is null"));
}

void structures_of_other_headers_are_refused(const plimsoll::Node &node) {
    plimsoll_takeover_timeouts timeouts = long_timeouts(SIZE_MAX);
    for (const size_t size_bytes : {offsetof(plimsoll_takeover_timeouts, batch_records), sizeof timeouts + 8}) {
        timeouts.size_bytes = size_bytes;
        CHECK(fails_with(PLIMSOLL_SIZE, "plimsoll_takeover_timeouts", [&] { const Loop refused(node, timeouts); }));
    }
    CountInC count;
    const Loop loop(node);
    count.extras.size_bytes = offsetof(plimsoll_engine_extras, apply_batch);
    CHECK(fails_with(PLIMSOLL_SIZE, "plimsoll_engine_extras", [&] { count.start(loop); }));
}

void watch_sees_the_end_and_outlives_its_takeover(const plimsoll::Node &node) {
    Counter engine;
    std::optional<plimsoll::TakeoverWatch> survivor;
    plimsoll_read_ticket earlier{};
    {
        Loop loop(node);
        survivor = loop.takeover.watch();
        survivor->clear();
        loop.takeover.start(engine);
        loop.await_lead();
        earlier = loop.takeover.begin_read();
        std::thread stopping([&] { loop.takeover.stop(100s); });
        CHECK(!loop.await_failure() && !loop.takeover.leading());
        stopping.join();
        CHECK(fails_with(PLIMSOLL_ENDED, "has ended", [&] { CHECK(loop.takeover.poll_read(earlier)); }));
        CHECK(is_readable(loop.takeover.watch()));
    }
    // Another loop's `clear` has not taken this watch's signal.
    CHECK(is_readable(*survivor));
    survivor->clear();
    CHECK(!is_readable(*survivor));

    const Loop next(node);
    next.takeover.begin_read();
    for (const plimsoll_read_ticket foreign : {earlier, plimsoll_read_ticket{}}) {
        CHECK(fails_with(PLIMSOLL_BAD_ARGUMENT, "ticket", [&] { CHECK(next.takeover.poll_read(foreign)); }));
    }
}

// Allocates nothing, because the sanitizer's allocator may be locked in a forked child.
bool child_is_refused(const Loop &loop, plimsoll_read_ticket ticket) {
    plimsoll_watch *watch = nullptr;
    plimsoll_stamp stamp{};
    int descriptor = -1;
    bool has_ended = false;
    const std::array statuses = {
        plimsoll_takeover_watch(loop.takeover.get(), &watch),
        plimsoll_watch_descriptor(loop.watch.get(), &descriptor),
        plimsoll_watch_clear(loop.watch.get()),
        plimsoll_watch_close(loop.watch.get()),
        plimsoll_takeover_poll_read(loop.takeover.get(), ticket, &stamp),
        plimsoll_takeover_begin_read(loop.takeover.get(), &ticket),
        plimsoll_takeover_ended(loop.takeover.get(), &has_ended),
    };
    return std::all_of(statuses.begin(), statuses.end(), [](plimsoll_status status) { return status == PLIMSOLL_BAD_ARGUMENT; });
}

void forked_child_takes_no_signal(const plimsoll::Node &node) {
    Counter engine;
    Loop loop(node);
    loop.takeover.start(engine);
    const uint32_t epoch = loop.await_lead();
    const plimsoll_read_ticket ticket = loop.takeover.begin_read();
    const plimsoll::TakeoverWatch readable = loop.takeover.watch();
    const int descriptor = readable.descriptor();
    const pid_t child = fork();
    if (child == 0) {
        uint64_t signals = 0;
        _exit(child_is_refused(loop, ticket) && read(descriptor, &signals, sizeof signals) <= 0 ? 0 : 1);
    }
    int status = -1;
    CHECK(waitpid(child, &status, 0) == child && status == 0 && is_readable(readable));
    CHECK(loop.await_fate(loop.submit(0, epoch, "parent")) == PLIMSOLL_FATE_SAFE);
}

// Commits a record at this engine. Repeats, because a busy machine may cause elections.
plimsoll_stamp commit_as_leader(Loop &loop) {
    for (;;) {
        const uint32_t epoch = loop.until([&] {
            const std::optional<uint32_t> leading = loop.takeover.leading();
            if (!leading) loop.takeover.request_lead();
            return leading;
        }).value();
        const std::optional<plimsoll_stamp> stamp = loop.takeover.submit(0, epoch, "record");
        if (stamp && loop.await_fate(*stamp) == PLIMSOLL_FATE_SAFE) return *stamp;
    }
}

void loops_see_the_lead_move_and_a_follower_reads(char **configs) {
    const plimsoll::Node nodes[] = {plimsoll::Node(configs[0]), plimsoll::Node(configs[1]), plimsoll::Node(configs[2])};
    plimsoll_takeover_options options = plimsoll::takeover_options();
    options.no_checkpoints = true;
    Counter first_engine;
    BatchCounter second_engine;
    Loop first(nodes[0], long_timeouts(), options);
    Loop second(nodes[1], long_timeouts(), options);
    first.takeover.start(first_engine);
    second.takeover.start(second_engine);

    const plimsoll_stamp stamp = commit_as_leader(first);
    first.takeover.cancel_lead_request();
    const plimsoll_read_ticket ticket = second.takeover.begin_read();
    CHECK(order_of(second.until([&] { return second.takeover.poll_read(ticket); }).value()) >= order_of(stamp));
    CHECK(second_engine.all > 0 && second_engine.own == 0);

    std::thread deposed([&] { first.until([&] { return first.takeover.leading() != stamp.epoch; }); });
    CHECK(commit_as_leader(second).epoch > stamp.epoch);
    deposed.join();
}

}  // namespace

int main(int argc, char **argv) try {
    if (argc != 6) return 2;
    const auto count = [](const volatile void * /*memory*/, size_t /*bytes*/) { allocations++; };
    CHECK(__sanitizer_install_malloc_and_free_hooks(count, [](const volatile void * /*memory*/) {}) != 0);
    {
        const plimsoll::Node node(argv[2]);
        null_pointers_are_rejected(node);
        loop_commits_and_reads(node);
        if (std::string_view(argv[1]) == "true") {
            // This node has two lanes, so callers apply only with bundles.
            loop_and_waiting_thread_apply_their_own_records(node);
            bundled_records_need_no_allocation(node, Counter());
            bundled_records_need_no_allocation(node, BatchCounter());
        }
        batches_are_bounded_and_applied_by_threads(node);
        errors_name_the_record_or_the_batch(node);
        engine_in_c_needs_no_apply_unless_it_declines(node);
        structures_of_other_headers_are_refused(node);
        watch_sees_the_end_and_outlives_its_takeover(node);
        forked_child_takes_no_signal(node);
    }
    loops_see_the_lead_move_and_a_follower_reads(argv + 3);
    return 0;
} catch (const std::exception &error) {
    std::cerr << error.what() << '\n';
    return 1;
}
