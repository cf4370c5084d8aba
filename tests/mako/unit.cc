// Functions of the drop-in that need no node: encoded results, requests over the network, Mako's files.
#include <sys/wait.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>

#include "plimsoll/replication_helper.hpp"

using namespace plimsoll::mako;

namespace {

int checks = 0;

void check(bool good, const char *what, int line) {
    ++checks;
    if (!good) {
        std::fprintf(stderr, "unit.cc:%d: %s\n", line, what);
        std::exit(1);
    }
}
#define CHECK(what) check((what), #what, __LINE__)
// For loops, whose checks must not increase the count.
#define CHECK_QUIETLY(what) ((what) ? void() : check(false, #what, __LINE__))

void packed_answers() {
    CHECK(encode({7, 1, Status::replay_done}) == 74);
    CHECK(encode({214'748'364, 0, Status::noops}) == 2'147'483'645);
    CHECK(!encode({214'748'365, 0, Status::normal}));
    CHECK(!encode({uint64_t{1} << 40, 0, Status::normal}));
    // Computed as the engine does: in 32 bits, then converted to int.
    const auto answer = [](uint32_t timestamp, uint32_t status) { return static_cast<int>(timestamp * 10 + status); };
    for (const uint32_t timestamp : {0u, 1u, 21'474'836u, 214'748'364u, 214'748'365u, 429'496'729u, 429'496'730u, 4'000'000'000u}) {
        for (uint32_t status = 0; status <= 5; ++status) {
            const Answer decoded = decode(answer(timestamp, status), timestamp);
            CHECK(decoded.timestamp == timestamp && decoded.status == status);
            CHECK(decoded.wrapped == (uint64_t{timestamp} * 10 + status > 2'147'483'647u));
        }
    }
    // Without the log's own timestamp, a wrapped result is correct up to 32 bits.
    CHECK(decode(answer(300'000'000, 3), std::nullopt).status == 3);
    CHECK(decode(answer(300'000'000, 3), std::nullopt).wrapped);
    // The status is the last digit, whatever timestamp the callback returns.
    for (const uint32_t trailer : {0u, 99u, 123'456u, 1'684'300'900u, 4'294'967'295u}) {
        CHECK(decode(1'234'561, trailer).status == 1 && decode(1'234'561, trailer).timestamp == 123'456);
        CHECK(decode(4, trailer).status == 4 && !decode(4, trailer).wrapped);
    }
    CHECK(!trailer_timestamp("no-ops:3", 8) && !trailer_timestamp("ab", 2) && !trailer_timestamp("", 0));
    CHECK(trailer_timestamp("xx\x01\x02\x00\x00zzzz", 10) == 0x201u);
}

std::string word(uint32_t number) { return {reinterpret_cast<const char *>(&number), sizeof number}; }

std::string transaction(uint32_t id, const std::string &writes) {
    return word(id) + "nn" + word(static_cast<uint32_t>(writes.size())) + writes;
}

void split_logs() {
    const uint32_t high = 4'000'000'000;
    const std::string log = transaction(10, "a") + transaction(high, "bcd") + transaction(20, "") + word(high) + "time";
    const Transactions parsed = Transactions::parse(log, high).value();
    CHECK(parsed.has_any_up_to(10) && !parsed.has_any_up_to(9));
    CHECK(parsed.select(0, 20).timestamp == 20);
    CHECK(parsed.select(0, 20).bytes == transaction(10, "a") + transaction(20, "") + word(20) + "time");
    CHECK(parsed.select(21, UINT32_MAX).bytes == transaction(high, "bcd") + word(high) + "time");
    CHECK(!Transactions::parse(log, 20));
    for (size_t length = 0; length < log.size(); ++length) CHECK_QUIETLY(!Transactions::parse(log.substr(0, length), high));
    CHECK(!Transactions::parse(word(5) + "nn" + word(UINT32_MAX) + word(5) + "time", 5));
    CHECK(!Transactions::parse(transaction(5, "") + "x" + word(5) + "time", 5));
    CHECK(!Transactions::parse(std::string(20, '\0') + word(5) + "time", 5));
}

/// A split adds a trailer. The full queue must still keep a log that is offered again.
void split_of_a_full_queue() {
    Listeners listeners;
    const auto defer_all = [](const char *&log, int len, int, int, Unreplayed &) {
        return static_cast<int>(trailer_timestamp(log, len).value() * 10 + 3);
    };
    listeners.set(0, false, Callback::watermark(defer_all));
    const std::atomic<bool> is_stopping{false};
    Partition partition(0, listeners, is_stopping);
    const std::string writes(deferred_bytes_max / 8 - 28, 'w');
    for (uint32_t id = 10; id <= 80; id += 10) {
        partition.offer(transaction(id - 1, writes) + transaction(id, "") + word(id) + "time", false);
    }
    CHECK(partition.deferred_bytes == deferred_bytes_max);
    partition.split_deferred(19);
    partition.offer_again(false);
    CHECK(partition.deferred() == 9 && partition.deferred_bytes == deferred_bytes_max + 8);
}

/// Returns the exit code of a child that takes over after two logs with these commit ids.
int take_over_after(uint32_t first, uint32_t second) {
    const pid_t child = fork();
    if (child == 0) {
        Listeners listeners;
        const auto replay_all = [](const char *&log, int len, int, int, Unreplayed &) {
            return static_cast<int>(trailer_timestamp(log, len).value() * 10 + 4);
        };
        listeners.set(0, false, Callback::watermark(replay_all));
        Replay replay(2, listeners);
        for (const uint32_t id : {first, second}) replay.add(0, transaction(id, "") + word(id) + "time", 0, false);
        replay.after_backlog([] { std::_Exit(0); });
        for (;;) pause();
    }
    int status = 0;
    CHECK(waitpid(child, &status, 0) == child && WIFEXITED(status));
    return WEXITSTATUS(status);
}

void wrapped_ids() {
    CHECK(take_over_after(4'294'967'290, 4'294'967'280) == 0);
    CHECK(take_over_after(4'294'967'290, 4) == 1);
}

/// Returns a socket connected to the first partition's listener.
int connected() {
    const int client = socket(AF_INET, SOCK_STREAM, 0);
    sockaddr_in address{};
    address.sin_family = AF_INET;
    address.sin_port = htons(10010);
    inet_pton(AF_INET, "127.0.0.1", &address.sin_addr);
    CHECK(connect(client, reinterpret_cast<sockaddr *>(&address), sizeof address) == 0);
    return client;
}

/// Sends more requests than the engine removes, and opens more connections than are allowed.
void bounds() {
    const int client = connected();
    const size_t excess = 100;
    for (size_t at = 0; at < requests_max + excess; ++at) CHECK_QUIETLY(nc_send_request(client, RequestKind::rmw, {1}));
    while (dropped_requests(0).requests < excess) std::this_thread::yield();
    CHECK(nc_get_rmw_requests(0)->size() == requests_max && dropped_requests(0).requests == excess);
    // Requests stay in the engine's queue until it removes them. A full queue receives no more.
    CHECK(nc_send_request(client, RequestKind::rmw, {2}) && nc_send_request(client, RequestKind::read, {3}));
    while (nc_get_read_requests(0)->empty()) std::this_thread::yield();
    CHECK(nc_get_rmw_requests(0)->size() == requests_max);
    nc_get_rmw_requests(0)->clear();
    CHECK((*nc_get_rmw_requests(0) == Requests{{2}}));

    std::vector<int> clients;
    nc_get_read_requests(0)->clear();
    while (clients.size() < connections_max - 1) {
        clients.push_back(connected());
        CHECK_QUIETLY(nc_send_request(clients.back(), RequestKind::read, {}));
        while (nc_get_read_requests(0)->size() < clients.size()) std::this_thread::yield();
    }
    // With the first client this is the maximum. The next connection is closed, and the others stay open.
    clients.push_back(connected());
    char byte;
    CHECK(recv(clients.back(), &byte, 1, 0) == 0);
    CHECK(dropped_requests(0).connections == 1 && dropped_requests(1).connections == 0);
    nc_get_payment_requests(0)->clear();
    CHECK(nc_send_request(clients.front(), RequestKind::payment, {7}));
    while (nc_get_payment_requests(0)->empty()) std::this_thread::yield();
    for (const int open : clients) close(open);
    close(client);
}

void requests() {
    nc_setup_server(1, "127.0.0.1");
    if (!request_servers()[0]->is_listening()) return;
    CHECK(nc_get_read_requests(1) == nullptr);
    const int client = connected();
    CHECK(nc_send_request(client, RequestKind::payment, {1, -2, 3}));
    CHECK(nc_send_request(client, RequestKind::new_order, {}));
    CHECK(nc_send_request(client, RequestKind::payment, {4}));
    while (nc_get_payment_requests(0)->size() < 2) std::this_thread::yield();
    CHECK((*nc_get_payment_requests(0) == Requests{{1, -2, 3}, {4}}));
    CHECK((*nc_get_new_order_requests(0) == Requests{{}}));
    CHECK(nc_get_rmw_requests(0)->empty() && nc_get_delivery_requests(0)->empty());
    // An invalid request ends its connection, and no other.
    CHECK(send(client, "\x09\x00\x00\x00", 4, MSG_NOSIGNAL) == 4);
    char byte;
    CHECK(recv(client, &byte, 1, 0) == 0);
    close(client);
    bounds();
}

void files(const char *directory) {
    const std::string one = std::string(directory) + "/one.yml";
    const auto hosts = getHosts(one);
    CHECK(hosts.size() == 3 && hosts.at("p1") == "127.0.0.1");
    CHECK(getHosts("/nonexistent").empty());
    std::string arguments[] = {"test", "-f", one, "-P", "p1", "-d", "30"};
    std::vector<char *> argv;
    for (auto &argument : arguments) argv.push_back(argument.data());
    CHECK(setup(static_cast<int>(argv.size()), argv.data()) == std::vector<std::string>{"s201"});
    arguments[4] = "nobody";
    argv[4] = arguments[4].data();
    CHECK(setup(static_cast<int>(argv.size()), argv.data()).empty());
    std::string learner[] = {"test", "-f", std::string(directory) + "/six-partitions.yml", "-f", std::string(directory) + "/processes.yml",
                             "-P", "learner"};
    std::vector<char *> learner_argv;
    for (auto &argument : learner) learner_argv.push_back(argument.data());
    // The learner's host is beyond loopback.
    unsetenv("PLIMSOLL_INSECURE");
    CHECK(setup(static_cast<int>(learner_argv.size()), learner_argv.data()).empty());
    setenv("PLIMSOLL_INSECURE", "1", 1);
    CHECK(setup(static_cast<int>(learner_argv.size()), learner_argv.data()).size() == 6);
    CHECK(janus::is_using_raft() && !janus::replication_type_is_explicit());
    janus::set_replication_type_from_string("raft");
    CHECK(janus::replication_type_is_explicit() && !janus::apply_config_replication_type(janus::ReplicationType::PAXOS));
    setenv("PLIMSOLL_ELECTION_TIMEOUT_MS", "1s", 1);
    CHECK(setup(static_cast<int>(learner_argv.size()), learner_argv.data()).empty() && setup2() != 0);
    CHECK(shutdown_paxos() == 0);
    // Without a running node, every function still returns.
    CHECK(!add_log_to_nc("x", 1, 0));
    CHECK(get_outstanding_logs(0) == -1);
    wait_for_submit(0);
    send_no_ops_to_all_workers(3);
    set_epoch(4);
    set_epoch();
    CHECK(get_epoch() == 5);
    CHECK(shutdown_paxos() == 0);
}

plimsoll_status polled_status = PLIMSOLL_OK;

void damage_is_no_end_of_the_node() {
    Preference preference(0, 0);
    polled_status = PLIMSOLL_CORRUPT;
    CHECK(preference.read(std::chrono::microseconds(0)));
    polled_status = PLIMSOLL_ENDED;
    CHECK(!preference.read(std::chrono::microseconds(0)));
}

}  // namespace

// Replaces the function of the shared library, and so stands in for a node.
plimsoll_status plimsoll_poll(plimsoll_stream *, plimsoll_event *, size_t, uint64_t, size_t *count) {
    *count = 0;
    return polled_status;
}

int main(int argc, char **argv) {
    if (argc != 2) return 2;
    packed_answers();
    split_logs();
    wrapped_ids();
    split_of_a_full_queue();
    requests();
    damage_is_no_end_of_the_node();
    files(argv[1]);
    std::printf("%d checks\n", checks);
    return checks > 60 ? 0 : 1;
}
