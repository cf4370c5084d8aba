// The takeover in C and C++: its calls and callbacks, their failures, and invalid arguments.
//
//   takeover CONFIG_WITHOUT_STREAMS CONFIG CONFIG_1 CONFIG_2 CONFIG_3 BUNDLES
//
// CONFIG is a single node with two shards and an engine.socket. The next three are one cluster. BUNDLES is
// engine.bundles of those four.

#include "check.hpp"

#include <plimsoll/client.hpp>
#include <plimsoll/takeover.hpp>

#include <atomic>
#include <fstream>
#include <functional>
#include <iostream>
#include <mutex>
#include <thread>
#include <vector>

namespace {

using namespace std::chrono_literals;

plimsoll_takeover_timeouts frequent_digests() {
    plimsoll_takeover_timeouts timeouts = plimsoll::takeover_timeouts();
    timeouts.digest_every_ms = 200;
    return timeouts;
}

// An engine whose table is one text: each record, with its stream.
class Journal : public plimsoll::Engine {
  public:
    template <typename Place>
    explicit Journal(const Place &place, const plimsoll_takeover_options &options = plimsoll::takeover_options())
        : takeover(place, options, frequent_digests()) {}

    std::string text() {
        const std::lock_guard lock(mutex_);
        return text_;
    }

    void corrupt() {
        const std::lock_guard lock(mutex_);
        text_ += "wrong,";
    }

    uint32_t lead() {
        takeover.start(*this);
        return takeover.wait_until_leading(std::chrono::microseconds::max()).value();
    }

    plimsoll_stamp commit(uint32_t stream, uint32_t epoch, std::string_view record) {
        const plimsoll_stamp stamp = takeover.submit(stream, epoch, record).value();
        CHECK(takeover.wait(stamp) == PLIMSOLL_FATE_SAFE);
        return stamp;
    }

    std::atomic<int> own{0};
    std::atomic<int> saves{0};
    std::atomic<int> loaded_checkpoints{0};
    std::atomic<int> leads{0};
    std::atomic<int> losses{0};
    std::atomic<int> stops{0};
    std::atomic<int> ended_epochs{0};
    std::atomic<bool> is_blocked{false};

  private:
    void apply(const plimsoll_safe_record &record) override {
        CHECK(order_of(record.stamp) > order_of(last_));
        last_ = record.stamp;
        const std::string bytes(plimsoll::text_of(record));
        if (bytes == "poison" && record.is_own) throw std::runtime_error("the table is full");
        if (bytes == "waits") wait_in_a_callback(record.stamp);
        await([&] { return !is_blocked; });
        own += record.is_own ? 1 : 0;
        unflushed_ += std::to_string(record.stream) + ":" + bytes + ",";
    }

    void wait_in_a_callback(plimsoll_stamp stamp) {
        CHECK(fails_with(PLIMSOLL_REENTERED, "callback", [&] { takeover.wait(stamp); }));
        CHECK(fails_with(PLIMSOLL_REENTERED, "callback", [&] { takeover.wait_until_leading(1s); }));
        CHECK(fails_with(PLIMSOLL_REENTERED, "callback", [&] { takeover.stop(); }));
        CHECK(fails_with(PLIMSOLL_REENTERED, "callback", [&] { CHECK(takeover.confirm_read(1s)); }));
        CHECK(plimsoll_takeover_close(takeover.get()) == PLIMSOLL_REENTERED);
    }

    void flush(plimsoll_stamp through) override {
        CHECK(order_of(through) >= order_of(last_));
        const std::lock_guard lock(mutex_);
        text_ += std::exchange(unflushed_, "");
    }

    void save(const std::string &directory) override {
        if (text().empty()) return;
        if (!std::exchange(has_postponed_, true)) throw plimsoll::NotNow();
        std::ofstream(directory + "/journal") << text();
        saves++;
    }

    void load(const std::optional<std::string> &directory) override {
        if (!directory) return;
        const std::lock_guard lock(mutex_);
        std::ifstream(*directory + "/journal") >> text_;
        loaded_checkpoints++;
    }

    std::optional<plimsoll::TableDigest> digest_tables() override { return {{1, std::hash<std::string>()(text())}}; }
    void start_leading(uint32_t /*epoch*/) override { leads++; }
    void stop_leading(plimsoll_stop_reason reason) override { (reason == PLIMSOLL_STOP_LOST ? losses : stops)++; }
    void epoch_ended(plimsoll_stamp /*last*/) override { ended_epochs++; }

    std::mutex mutex_;
    std::string text_;
    std::string unflushed_;
    plimsoll_stamp last_{};
    bool has_postponed_ = false;

  public:
    // The last member, so that it stops first.
    plimsoll::Takeover takeover;
};

void timeouts_saturate() {
    const auto longest = static_cast<uint64_t>(std::chrono::microseconds::max().count());
    CHECK(plimsoll::Timeout(std::chrono::hours::max()).microseconds() == longest);
    CHECK(plimsoll::Timeout(std::chrono::milliseconds::max()).microseconds() == longest);
    CHECK(plimsoll::Timeout(std::chrono::seconds::min()).microseconds() == 0);
    CHECK(plimsoll::Timeout(3ms).microseconds() == 3000);
}

void null_pointers_are_rejected() {
    plimsoll_takeover *takeover = nullptr;
    const plimsoll_engine engine{};
    plimsoll_stamp stamp{};
    plimsoll_fate fate = PLIMSOLL_FATE_PENDING;
    uint32_t number = 0;
    bool flag = false;
    for (const plimsoll_status status : {
             plimsoll_takeover_open(nullptr, nullptr, &takeover),
             plimsoll_takeover_connect(nullptr, nullptr, &takeover),
             plimsoll_takeover_start(nullptr, &engine),
             plimsoll_takeover_submit(nullptr, 0, 0, nullptr, 0, &stamp),
             plimsoll_takeover_try_submit(nullptr, 0, 0, nullptr, 0, &stamp),
             plimsoll_takeover_wait(nullptr, stamp, 0, &fate),
             plimsoll_takeover_wait_for_log(nullptr, stamp, 0, &fate),
             plimsoll_takeover_submit_epoch(nullptr, &number),
             plimsoll_takeover_leading(nullptr, 0, &number),
             plimsoll_takeover_confirm_read(nullptr, 0),
             plimsoll_takeover_leader(nullptr, &number),
             plimsoll_takeover_applied(nullptr, &stamp),
             plimsoll_takeover_caught_up(nullptr, &flag),
             plimsoll_takeover_request_lead(nullptr),
             plimsoll_takeover_cancel_lead_request(nullptr),
             plimsoll_takeover_request_checkpoint(nullptr),
             plimsoll_takeover_check(nullptr),
             plimsoll_takeover_stop(nullptr, 0),
         }) {
        CHECK(status == PLIMSOLL_NULL_ARGUMENT);
    }
    CHECK(plimsoll_takeover_close(nullptr) == PLIMSOLL_OK);
}

void unusable_nodes_are_rejected(const char *config_without_streams) {
    const plimsoll::Node node(config_without_streams);
    CHECK(fails_with(PLIMSOLL_NO_STREAMS, "engine.streams", [&] { const plimsoll::Takeover takeover(node); }));
    CHECK(fails_with(PLIMSOLL_CONFIG, "nowhere.toml", [] { const plimsoll::Takeover takeover("nowhere.toml"); }));
}

void invalid_options_and_engines_are_rejected(const plimsoll::Node &node, bool has_bundles) {
    plimsoll_takeover_options options{};
    CHECK(fails_with(PLIMSOLL_SIZE, "size_bytes", [&] { const plimsoll::Takeover takeover(node, options); }));
    options = plimsoll::takeover_options();
    options.streams = has_bundles ? 65537 : 3;
    CHECK(fails_with(PLIMSOLL_CONFIG, has_bundles ? "65537" : "3", [&] { const plimsoll::Takeover takeover(node, options); }));

    plimsoll_takeover *takeover = nullptr;
    CHECK(plimsoll_takeover_open(node.get(), nullptr, &takeover) == PLIMSOLL_OK);
    plimsoll_engine engine{};
    const std::function<void()> start = [&] { plimsoll::check(plimsoll_takeover_start(takeover, &engine)); };
    CHECK(fails_with(PLIMSOLL_SIZE, "plimsoll_engine", start));
    engine.size_bytes = sizeof engine;
    CHECK(fails_with(PLIMSOLL_NULL_ARGUMENT, "apply", start));
    engine.apply = [](void * /*context*/, const plimsoll_safe_record * /*record*/) -> const char * { return nullptr; };
    CHECK(fails_with(PLIMSOLL_NULL_ARGUMENT, "no_checkpoints", start));
    engine.load = [](void * /*context*/, const char * /*directory*/) -> const char * { return nullptr; };
    plimsoll_engine_extras extras{};
    const std::function<void()> start_with = [&] { plimsoll::check(plimsoll_takeover_start_with(takeover, &engine, &extras)); };
    CHECK(fails_with(PLIMSOLL_SIZE, "plimsoll_engine_extras", start_with));
    extras.size_bytes = sizeof extras;
    extras.prepare_save = [](void * /*context*/, void ** /*view*/) -> const char * { return nullptr; };
    CHECK(fails_with(PLIMSOLL_NULL_ARGUMENT, "write_view", start_with));
    CHECK(plimsoll_takeover_close(takeover) == PLIMSOLL_OK);

    plimsoll_takeover_timeouts timeouts = plimsoll::takeover_timeouts();
    timeouts.timeout_ms = 1;
    CHECK(fails_with(PLIMSOLL_CONFIG, "timeout", [&] { const plimsoll::Takeover refused(node, plimsoll::takeover_options(), timeouts); }));
}

void invalid_submits_are_rejected(plimsoll::Takeover &takeover, uint32_t epoch) {
    plimsoll_stamp stamp{};
    CHECK(!takeover.submit(0, epoch + 1, "other epoch"));
    CHECK(takeover.try_submit(0, epoch + 1, {"other epoch"}, stamp) == PLIMSOLL_NOT_LEADER);
    CHECK(fails_with(PLIMSOLL_SIZE, "0", [&] { takeover.submit(0, epoch, ""); }));
    CHECK(fails_with(PLIMSOLL_BAD_ARGUMENT, "2", [&] { takeover.submit(2, epoch, "no such stream"); }));
    CHECK(fails_with(PLIMSOLL_BAD_ARGUMENT, "9 parts", [&] { takeover.try_submit(0, epoch, {"1", "2", "3", "4", "5", "6", "7", "8", "9"}, stamp); }));
    const plimsoll_part part{nullptr, 1};
    CHECK(plimsoll_takeover_try_submit(takeover.get(), 0, epoch, &part, 1, &stamp) == PLIMSOLL_NULL_ARGUMENT);
}

// Thread-locals are destroyed in the reverse order of their first use, so these calls follow all destructors of the library.
void submit_while_a_thread_ends(Journal &journal, uint32_t epoch) {
    struct Submitter {
        std::function<void()> submit;
        ~Submitter() { submit(); }
    };
    std::thread([&] {
        thread_local const Submitter submitter{[&] {
            invalid_submits_are_rejected(journal.takeover, epoch);
            journal.commit(0, epoch, "last");
        }};
        invalid_submits_are_rejected(journal.takeover, epoch);
        journal.commit(1, epoch, "first");
    }).join();
}

// Returns the table, of which a checkpoint covers all but the last record.
std::string records_are_applied_in_the_order_of_submits(const plimsoll::Node &node) {
    Journal journal(node);
    CHECK(!journal.takeover.leading() && !journal.takeover.submit_epoch() && !journal.takeover.submit(0, 0, "early"));
    const uint32_t epoch = journal.lead();
    CHECK(journal.takeover.submit_epoch() == epoch && journal.takeover.leader() == 1);
    CHECK(fails_with(PLIMSOLL_ENDED, "", [&] { journal.takeover.start(journal); }));

    journal.is_blocked = true;
    plimsoll_stamp stamp{};
    CHECK(journal.takeover.try_submit(1, epoch, {"jo", "", "ined"}, stamp) == PLIMSOLL_OK);
    CHECK(journal.takeover.wait_for_log(stamp) == PLIMSOLL_FATE_SAFE);
    CHECK(journal.takeover.fate(stamp) == PLIMSOLL_FATE_PENDING && journal.takeover.wait(stamp, 1ms) == PLIMSOLL_FATE_PENDING);
    CHECK(!journal.takeover.confirm_read(50ms));
    journal.is_blocked = false;
    CHECK(journal.takeover.confirm_read(100s) && journal.text() == "1:joined,");
    stamp = journal.commit(0, epoch, "waits");
    CHECK(order_of(journal.takeover.applied()) >= order_of(stamp));
    submit_while_a_thread_ends(journal, epoch);
    CHECK(journal.text() == "1:joined,0:waits,1:first,0:last," && journal.own == 4);

    // The first call of `save` with records postpones the checkpoint.
    journal.takeover.request_checkpoint();
    await([&] { return journal.saves > 0; });
    stamp = journal.takeover.submit(1, epoch, "pending").value();
    journal.takeover.stop(100s);
    CHECK(journal.takeover.fate(stamp) == PLIMSOLL_FATE_SAFE && !journal.takeover.submit(0, epoch, "late"));
    CHECK(journal.leads == 1 && journal.stops == 1 && journal.losses == 0 && !journal.takeover.failure());
    return journal.text();
}

// An engine whose table, a count of records, survives its takeover.
class DurableCount : public plimsoll::Engine {
  public:
    std::atomic<int> count{0};
    std::atomic<int> loads{0};
    std::atomic<int> pinned{0};
    std::atomic<bool> may_write{false};

  private:
    void apply(const plimsoll_safe_record & /*record*/) override { count++; }
    std::optional<plimsoll_bookmark> last_bookmark() override { return bookmark_; }
    void store_bookmark(plimsoll_bookmark bookmark) override { bookmark_ = bookmark; }
    void load(const std::optional<std::string> & /*directory*/) override { loads++; }

    plimsoll::PinnedView prepare_save() override {
        pinned++;
        return [this](const std::string & /*directory*/) {
            await([&] { return may_write.load(); });
            throw std::runtime_error("the view has no room");
        };
    }

    plimsoll_bookmark bookmark_{};
};

void durable_engine_continues_and_pins_views(const plimsoll::Node &node) {
    DurableCount engine;
    for (int start = 1; start <= 2; start++) {
        plimsoll::Takeover takeover(node);
        takeover.start(engine);
        const uint32_t epoch = takeover.wait_until_leading(std::chrono::microseconds::max()).value();
        if (start == 2) {
            engine.pinned = 0;
            takeover.request_checkpoint();
            await([&] { return engine.pinned > 0; });
        }
        const int before = engine.count;
        CHECK(start == 1 || before == 1);
        CHECK(takeover.wait(takeover.submit(0, epoch, "durable").value()) == PLIMSOLL_FATE_SAFE);
        CHECK(engine.count == before + 1 && engine.loads == 1);
        engine.count = 1;
        engine.may_write = start == 2;
        // The view fails, and is pinned again.
        if (start == 2) await([&] { return engine.pinned > 1; });
        CHECK(takeover.failure_cause() == PLIMSOLL_TAKEOVER_CAUSE_NONE);
    }
}

void next_engine_loads_the_checkpoint_and_fails_with_its_reason(const char *config, const std::string &text) {
    Journal journal(config);
    const uint32_t epoch = journal.lead();
    CHECK(journal.text() == text && journal.loaded_checkpoints == 1 && journal.own == 0 && journal.ended_epochs > 0);

    const plimsoll_stamp stamp = journal.takeover.submit(0, epoch, "poison").value();
    CHECK(journal.takeover.wait(stamp) == PLIMSOLL_FATE_UNKNOWN);
    await([&] { return journal.takeover.failure().has_value(); });
    CHECK(journal.takeover.failure().value().find("the table is full") != std::string::npos);
    CHECK(journal.takeover.failure_cause() == PLIMSOLL_TAKEOVER_CAUSE_ENGINE);
    CHECK(fails_with(PLIMSOLL_ENDED, "the table is full", [&] { journal.takeover.stop(); }));
}

void owner_writes_records_in_place(const plimsoll::Node &node) {
    std::optional<plimsoll::OwnedStream> stream;
    uint32_t epoch = 0;
    {
        Journal journal(node);
        stream = journal.takeover.own_stream(1);
        epoch = journal.lead();
        CHECK(fails_with(PLIMSOLL_CONFIG, "has an owner", [&] { journal.takeover.own_stream(1); }));
        CHECK(plimsoll::Error(PLIMSOLL_CONFIG).takeover_cause() == PLIMSOLL_TAKEOVER_CAUSE_OCCUPIED);
        CHECK(fails_with(PLIMSOLL_BAD_ARGUMENT, "has an owner", [&] { journal.takeover.submit(1, epoch, "x"); }));
        CHECK(fails_with(PLIMSOLL_BAD_ARGUMENT, "no room", [&] { stream->publish(1); }));
        CHECK(fails_with(PLIMSOLL_SIZE, "in place", [&] { stream->reserve(epoch, stream->len_max() + 1); }));
        CHECK(stream->reserve(epoch, 4) != nullptr && fails_with(PLIMSOLL_SIZE, "1 to 4", [&] { stream->publish(5); }));
        char *room = nullptr;
        CHECK(stream->try_reserve(epoch + 1, 1, room) == PLIMSOLL_NOT_LEADER);
        CHECK(stream->try_reserve(epoch, 100, room) == PLIMSOLL_OK && reinterpret_cast<uintptr_t>(room) % 64 == 0);
        CHECK(stream->publish(std::string_view("placed").copy(room, 100)));
        CHECK(journal.takeover.wait(stream->submit(epoch, "copied").value()) == PLIMSOLL_FATE_SAFE);
        const std::string_view expected = "1:placed,1:copied,";
        CHECK(journal.text().rfind(expected) == journal.text().size() - expected.size());
        CHECK(stream->reserve(epoch, 1) != nullptr);
    }
    CHECK(!stream->publish(1) && stream->reserve(epoch, 1) == nullptr);
}

// Commits a record at this engine, and returns its epoch. Repeats, because a busy machine may cause elections.
uint32_t commit_as_leader(Journal &journal, std::string_view record) {
    for (;;) {
        if (!journal.takeover.leading()) journal.takeover.request_lead();
        const std::optional<uint32_t> epoch = journal.takeover.wait_until_leading(1s);
        const std::optional<plimsoll_stamp> stamp = epoch ? journal.takeover.submit(0, *epoch, record) : std::nullopt;
        if (!stamp || journal.takeover.wait(*stamp) != PLIMSOLL_FATE_SAFE) continue;
        journal.takeover.cancel_lead_request();
        return *epoch;
    }
}

void leadership_moves_on_request(char **configs) {
    const plimsoll::Node nodes[] = {plimsoll::Node(configs[0]), plimsoll::Node(configs[1]), plimsoll::Node(configs[2])};
    plimsoll_takeover_options options = plimsoll::takeover_options();
    options.first_leader = 2;
    options.first_leader_wait_ms = 1'000'000;
    Journal second(nodes[0], options);
    Journal first(nodes[1], options);
    options.never_leads = true;
    Journal follower(nodes[2], options);
    second.takeover.start(second);
    follower.takeover.start(follower);
    first.lead();

    const uint32_t epoch = commit_as_leader(first, "one");
    await([&] { return second.takeover.is_caught_up(); });
    CHECK(commit_as_leader(second, "two") > epoch);
    await([&] { return first.losses > 0; });
    CHECK(!first.takeover.submit(0, epoch, "stale"));
    for (Journal *journal : {&first, &second, &follower}) await([&] { return journal->text() == "0:one,0:two,"; });
    CHECK(first.own == 1 && second.own == 1 && follower.own == 0 && follower.leads == 0);

    CHECK(!follower.takeover.leader_address());
    CHECK(fails_with(PLIMSOLL_BAD_ARGUMENT, "visible", [&] { first.takeover.advertise("db 2"); }));
    first.takeover.advertise("db2");
    second.takeover.advertise("db1");
    await([&] { return follower.takeover.leader_address() == "db" + std::to_string(follower.takeover.leader()); });

    follower.corrupt();
    await([&] { return follower.takeover.has_diverged(); });
    plimsoll::Client client(configs[0]);
    CHECK(fails_with(PLIMSOLL_BUSY, "diverged", [&] { client.save_checkpoint(3, 1h); }));
    client.resync_engine(3, 2, 1h);
    CHECK(follower.text() == "0:one,0:two," && !follower.takeover.has_diverged());
}

}  // namespace

int main(int argc, char **argv) try {
    if (argc != 7) return 2;
    timeouts_saturate();
    null_pointers_are_rejected();
    unusable_nodes_are_rejected(argv[1]);
    {
        const plimsoll::Node node(argv[2]);
        invalid_options_and_engines_are_rejected(node, std::string_view(argv[6]) == "true");
        const std::string text = records_are_applied_in_the_order_of_submits(node);
        CHECK(text == "1:joined,0:waits,1:first,0:last,1:pending,");
        next_engine_loads_the_checkpoint_and_fails_with_its_reason(argv[2], text);
        durable_engine_continues_and_pins_views(node);
        owner_writes_records_in_place(node);
    }
    leadership_moves_on_request(argv + 3);
    return 0;
} catch (const std::exception &error) {
    std::cerr << error.what() << '\n';
    return 1;
}
