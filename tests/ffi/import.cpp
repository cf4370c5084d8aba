// Imports a database and creates a cluster through the C ABI, and checks each kind of refusal.
//
//   import CONFIG DATABASE CONFIG_WITHOUT_STREAMS OTHER_CONFIG

#include <plimsoll/plimsoll.hpp>

#include <fstream>
#include <iostream>
#include <iterator>

namespace {

void expect(plimsoll_status expected, plimsoll_status found) {
    if (found == expected) return;
    throw std::runtime_error("expected status " + std::to_string(expected) + ", found " + std::to_string(found));
}

}  // namespace

int main(int argc, char **argv) try {
    if (argc != 5) return 2;
    const char *config = argv[1];
    const char *database = argv[2];
    uint64_t id = 0;
    expect(PLIMSOLL_NULL_ARGUMENT, plimsoll_node_import(nullptr, database, &id));
    expect(PLIMSOLL_NULL_ARGUMENT, plimsoll_node_import(config, nullptr, &id));
    expect(PLIMSOLL_NULL_ARGUMENT, plimsoll_node_import(config, database, nullptr));
    expect(PLIMSOLL_CONFIG, plimsoll_node_import(argv[3], database, &id));
    expect(PLIMSOLL_CHECKPOINT, plimsoll_node_import(config, "/nowhere/at/all", &id));
    if (plimsoll::Node::import_database(config, database) == 0) throw std::runtime_error("the database has no id");
    expect(PLIMSOLL_DATA_FOREIGN, plimsoll_node_import(config, database, &id));
    expect(PLIMSOLL_DATA_FOREIGN, plimsoll_node_create(config, true));

    expect(PLIMSOLL_NULL_ARGUMENT, plimsoll_node_create(nullptr, true));
    expect(PLIMSOLL_NULL_ARGUMENT, plimsoll_node_create_text(nullptr, true));
    expect(PLIMSOLL_CONFIG, plimsoll_node_create(argv[4], false));
    std::ifstream file(argv[4]);
    plimsoll::Node::create_from_text(std::string(std::istreambuf_iterator<char>(file), {}).c_str(), true);
    expect(PLIMSOLL_DATA_FOREIGN, plimsoll_node_import(argv[4], database, &id));
    return 0;
} catch (const std::exception &error) {
    std::cerr << error.what() << '\n';
    return 1;
}
