// A main thread that pins itself keeps its core, unless it gives that core to the applier.
//
//   cores CONFIG

#include "check.hpp"

#include <sched.h>

namespace {

constexpr uint64_t PATIENCE_US = 60'000'000;

cpu_set_t cores_of_applier(const plimsoll_node *node, const plimsoll_takeover_timeouts &timeouts) {
    cpu_set_t cores{};
    plimsoll_engine engine{};
    engine.size_bytes = sizeof engine;
    engine.context = &cores;
    engine.apply = [](void *, const plimsoll_safe_record *) -> const char * { return nullptr; };
    engine.start_leading = [](void *context, uint32_t) -> const char * {
        CHECK(sched_getaffinity(0, sizeof(cpu_set_t), static_cast<cpu_set_t *>(context)) == 0);
        return nullptr;
    };
    plimsoll_takeover_options options{};
    options.size_bytes = sizeof options;
    options.no_checkpoints = true;
    plimsoll_takeover *takeover = nullptr;
    uint32_t epoch = 0;
    CHECK(plimsoll_takeover_open_with(node, &options, &timeouts, &takeover) == PLIMSOLL_OK);
    CHECK(plimsoll_takeover_start(takeover, &engine) == PLIMSOLL_OK);
    CHECK(plimsoll_takeover_leading(takeover, PATIENCE_US, &epoch) == PLIMSOLL_OK);
    CHECK(plimsoll_takeover_stop(takeover, PATIENCE_US) == PLIMSOLL_OK);
    CHECK(plimsoll_takeover_close(takeover) == PLIMSOLL_OK);
    return cores;
}

}  // namespace

int main(int argc, char **argv) {
    if (argc != 2) return 2;
    cpu_set_t own{};
    CHECK(sched_getaffinity(0, sizeof own, &own) == 0);
    const bool has_other_core = CPU_COUNT(&own) > 1;
    uint32_t core = 0;
    while (!CPU_ISSET(core, &own)) ++core;
    CPU_ZERO(&own);
    CPU_SET(core, &own);
    CHECK(sched_setaffinity(0, sizeof own, &own) == 0);

    plimsoll_node *node = nullptr;
    CHECK(plimsoll_node_open(argv[1], &node) == PLIMSOLL_OK);
    plimsoll_takeover_timeouts timeouts{};
    timeouts.size_bytes = sizeof timeouts;
    const cpu_set_t chosen = cores_of_applier(node, timeouts);
    CHECK((CPU_ISSET(core, &chosen) == 0) == has_other_core);

    timeouts.pins_applier = 1;
    timeouts.apply_core = core;
    const cpu_set_t given = cores_of_applier(node, timeouts);
    CHECK(CPU_EQUAL(&given, &own));
    CHECK(plimsoll_node_close(node) == PLIMSOLL_OK);
}
