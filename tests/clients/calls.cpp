// The calls of the C client that the examples do not make, and their errors. Usage: calls ADDRESS CERTIFICATES
#include <plimsoll/client.hpp>

#include <iostream>

namespace {

using namespace std::chrono_literals;

void expect(bool is_true, const char *what) {
    if (!is_true) throw std::runtime_error(std::string("expected: ") + what);
}

template <typename Call> void expect_error(plimsoll_status status, const char *text, const Call &call) {
    try {
        call();
    } catch (const plimsoll::Error &error) {
        if (error.status() == status && std::string(error.what()).find(text) != std::string::npos) return;
        throw;
    }
    expect(false, text);
}

plimsoll::Client client_as(const std::string &address, const std::string &folder, const std::string &holder) {
    const std::string ca = folder + "/ca.pem";
    // Each holder has a folder beside the client's folder.
    const std::string stem = folder + "/../" + holder + "/" + holder;
    const std::string certificate = stem + ".pem";
    const std::string key = stem + ".key";
    const plimsoll_tls_files tls{ca.c_str(), certificate.c_str(), key.c_str()};
    return {"local", address, &tls, 60'000};
}

void submits_end_once_and_in_order(plimsoll::Client &client) {
    constexpr uint64_t COUNT = 10'000;
    uint64_t submitted = 0;
    uint64_t ended = 0;
    while (ended < COUNT) {
        while (submitted < COUNT && client.submit(4, std::to_string(submitted), submitted)) submitted++;
        for (const plimsoll_completion &completion : client.poll(1s)) {
            expect(completion.status == PLIMSOLL_COMMITTED && completion.user_data < COUNT, "a commit");
            ended++;
        }
    }
    plimsoll::Reader reader = client.read(4);
    for (uint64_t number = 0; number < COUNT; number++) {
        const auto record = reader.next();
        expect(record && plimsoll::text_of(*record) == std::to_string(number), "the next number");
    }
    expect(!reader.next(), "no further record");
}

void append_keeps_other_completions(plimsoll::Client &client) {
    expect(client.submit(5, "first", 7), "room");
    const uint64_t index = client.append(5, "second");
    const auto &ended = client.poll(60s);
    expect(ended.size() == 1 && ended[0].user_data == 7 && ended[0].index < index, "the earlier completion");
}

/// The client's role forbids records. Returns the status of a record that follows a failure which is not polled yet.
plimsoll_status status_after_failure(plimsoll::Client client, bool is_strict) {
    if (!is_strict) client.set_strict_order(false);
    expect(client.submit(0, "first", 1), "room");
    uint64_t index = 0;
    const uint8_t second = 2;
    expect(plimsoll_client_append(client.get(), 0, &second, 1, &index) != PLIMSOLL_OK, "a failure after the first");
    expect_error(PLIMSOLL_BAD_ARGUMENT, "before the first record", [&] { client.set_strict_order(true); });
    expect(client.submit(0, "later", 2), "room");
    for (;;) {
        for (const plimsoll_completion &completion : client.poll(1s)) {
            if (completion.user_data == 2) return completion.status;
        }
    }
}

void writer_continues_after_its_predecessor(plimsoll::Client &client) {
    plimsoll::Writer first = client.writer(6);
    for (uint64_t number = 1; number <= 100; number++) expect(first.submit(number, std::to_string(number)), "room");
    while (first.committed() < 100) first.poll(1s);
    plimsoll::Writer second = client.writer(6);
    expect(second.committed() == 100, "the last number");
    for (uint64_t number = 99; number <= 101; number++) second.append(number, std::to_string(number));
    expect_error(PLIMSOLL_EPOCH_CLOSED, "replaced", [&] { first.append(101, "late"); });
    expect_error(PLIMSOLL_BAD_ARGUMENT, "next number is 102", [&] { second.append(103, "gap"); });
    expect_error(PLIMSOLL_INVALID, "writer", [&] { client.append(6, "plain"); });
    client.release(6, second.last_entry().second);
    plimsoll::Reader reader = client.read(6, 0);
    for (uint64_t number = 1; number <= 101; number++) {
        const auto record = reader.next();
        expect(record && record->stamp.timestamp == number && plimsoll::text_of(*record) == std::to_string(number),
               "each number once");
    }
    expect(!reader.next(), "no further record");
}

} // namespace

int main(int argc, char **argv) try {
    expect(argc == 3, "two arguments");
    const std::string address = argv[1];
    const std::string folder = argv[2];
    plimsoll::Client client = client_as(address, folder, "client");
    submits_end_once_and_in_order(client);
    append_keeps_other_completions(client);
    writer_continues_after_its_predecessor(client);
    expect(status_after_failure(client_as(address, folder, "operator"), true) == PLIMSOLL_WITHDRAWN, "no gap");
    expect(status_after_failure(client_as(address, folder, "operator"), false) == PLIMSOLL_INVALID, "its own outcome");
    int descriptor = -1;
    expect(plimsoll_client_descriptor(client.get(), &descriptor) == PLIMSOLL_OK && descriptor >= 0, "a descriptor");
    expect(plimsoll_client_append(nullptr, 0, nullptr, 0, nullptr) == PLIMSOLL_NULL_ARGUMENT, "a null pointer");
    expect_error(PLIMSOLL_SIZE, "0 bytes", [&] { client.append(0, ""); });
    expect_error(PLIMSOLL_BAD_ARGUMENT, "shard 99", [&] { client.append(99, "a"); });
    expect_error(PLIMSOLL_BAD_ARGUMENT, "shard 99", [&] { client.read(99); });
    expect_error(PLIMSOLL_INVALID, "writer", [&] { client_as(address, folder, "operator").append(0, "a"); });
    expect_error(PLIMSOLL_CONFIG, "nobody.pem", [&] { client_as(address, folder, "nobody"); });
    expect_error(PLIMSOLL_BAD_ARGUMENT, "HOST:PORT", [&] { const plimsoll::Client none("local", "no address"); });
    expect_error(PLIMSOLL_UNREACHABLE, address.c_str(), [&] { const plimsoll::Client plain("local", address, nullptr, 300); });
} catch (const std::exception &error) {
    std::cerr << error.what() << '\n';
    return 1;
}
