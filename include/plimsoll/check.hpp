// Tests an `Engine` without nodes, for C++17. Header only. docs/engines.md explains it.
#ifndef PLIMSOLL_CHECK_HPP
#define PLIMSOLL_CHECK_HPP

#include <plimsoll/takeover.hpp>

#include <type_traits>
#include <vector>

namespace plimsoll {

/// The options of `check_engine`. plimsoll_engine_check in plimsoll.h describes them.
struct CheckOptions {
    uint64_t first_seed = 0;
    uint64_t seeds = 2;
    std::optional<std::string> directory;
    std::optional<std::string> earlier_checkpoint;
    std::optional<std::vector<std::string>> child_arguments;
    bool no_children = false;
};

/// The work of `check_engine`.
class EngineCheck {
  public:
    std::function<std::unique_ptr<Engine>(const std::string &)> open;
    std::function<std::string(Engine &, uint64_t)> next_record;

    void run(const CheckOptions &options) {
        const plimsoll_engine callbacks = Engine::callbacks(nullptr);
        const plimsoll_engine_extras extras = Engine::extras();
        plimsoll_engine_check table{};
        table.size_bytes = sizeof table;
        table.context = this;
        table.engine = &callbacks;
        table.extras = &extras;
        table.open = on_open;
        table.close = [](void *engine) { const std::unique_ptr<Engine> closed(static_cast<Engine *>(engine)); };
        table.next_record = on_next_record;
        table.first_seed = options.first_seed;
        table.seeds = options.seeds;
        if (options.directory) table.directory = options.directory->c_str();
        if (options.earlier_checkpoint) table.earlier_checkpoint = options.earlier_checkpoint->c_str();
        // The last element keeps the pointer to an empty list from being null.
        std::vector<const char *> arguments{nullptr};
        if (options.child_arguments) {
            for (const std::string &argument : *options.child_arguments) arguments.insert(arguments.end() - 1, argument.c_str());
            table.child_arguments = arguments.data();
            table.child_argument_count = arguments.size() - 1;
        }
        table.no_children = options.no_children;
        check(plimsoll_check_engine(&table));
    }

  private:
    static const char *on_open(void *context, const char *directory, void **engine) {
        EngineCheck &self = *static_cast<EngineCheck *>(context);
        return Engine::catching(self.text_, [&] {
            *engine = self.open(directory).release();
            if (*engine == nullptr) throw std::logic_error("it has returned no engine");
        });
    }

    static const char *on_next_record(void *context, void *engine, uint64_t random, plimsoll_part *record) {
        EngineCheck &self = *static_cast<EngineCheck *>(context);
        return Engine::catching(self.text_, [&] {
            self.text_ = self.next_record(*static_cast<Engine *>(engine), random);
            *record = {reinterpret_cast<const uint8_t *>(self.text_.data()), self.text_.size()};
        });
    }

    /// The last record, or the text of the last exception.
    std::string text_;
};

/// Tests an engine's functions, and throws an `Error` that names the broken rule, the seed and the stamp.
///
/// `open(directory)` returns a `std::unique_ptr` to a new engine that keeps its files, if it has any, in that directory.
/// `next_record(engine, random)` runs one transaction on a leading engine's tables, and returns its record as a `std::string`.
/// The check starts this program again as a child, so whatever it does before the call happens in each child, too.
template <typename Open, typename NextRecord>
void check_engine(Open open, NextRecord next_record, const CheckOptions &options = {}) {
    using Checked = typename std::invoke_result_t<Open &, const std::string &>::element_type;
    EngineCheck engine_check;
    engine_check.open = [&](const std::string &directory) -> std::unique_ptr<Engine> { return open(directory); };
    engine_check.next_record = [&](Engine &engine, uint64_t random) { return next_record(static_cast<Checked &>(engine), random); };
    engine_check.run(options);
}

}  // namespace plimsoll

#endif
