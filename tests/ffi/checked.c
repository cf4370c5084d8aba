// plimsoll_check_engine passes an engine in C, unless its `save` forgets a table.
//
//   checked right|wrong

#include <plimsoll.h>

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

typedef struct {
    uint64_t records;
    uint64_t sum;
} Tables;

static bool forgets_sum;
static int engines;

static const char *apply(void *engine, const plimsoll_safe_record *record) {
    Tables *tables = engine;
    tables->records++;
    tables->sum += record->bytes[0];
    return nullptr;
}

static const char *copy(Tables *tables, const char *directory, const char *mode) {
    char path[4096];
    if (snprintf(path, sizeof path, "%s/tables", directory) < 0) return "cannot name the file";
    FILE *file = fopen(path, mode);
    if (!file) return "cannot open the file";
    const size_t done = *mode == 'w' ? fwrite(tables, sizeof *tables, 1, file) : fread(tables, sizeof *tables, 1, file);
    return fclose(file) == 0 && done == 1 ? nullptr : "cannot copy the tables";
}

static const char *save(void *engine, const char *directory) {
    Tables saved = *(Tables *)engine;
    if (forgets_sum) saved.sum = 0;
    return copy(&saved, directory, "w");
}

static const char *load(void *engine, const char *directory) {
    *(Tables *)engine = (Tables){};
    return directory ? copy(engine, directory, "r") : nullptr;
}

static const char *digest_tables(void *engine, plimsoll_table_digest *digest) {
    const Tables *tables = engine;
    digest->value = tables->records << 32U | tables->sum;
    return nullptr;
}

static const char *open_tables([[maybe_unused]] void *context, [[maybe_unused]] const char *directory, void **engine) {
    *engine = calloc(1, sizeof(Tables));
    engines++;
    return *engine ? nullptr : "no memory";
}

static void close_tables(void *engine) {
    engines--;
    free(engine);
}

static const char *next_record(void *context, [[maybe_unused]] void *engine, uint64_t random, plimsoll_part *record) {
    *(uint8_t *)context = (uint8_t)random;
    *record = (plimsoll_part){context, 1};
    return nullptr;
}

int main(int argc, char **argv) {
    forgets_sum = argc > 1 && strcmp(argv[1], "wrong") == 0;
    uint8_t record = 0;
    const plimsoll_engine engine = {.size_bytes = sizeof engine, .apply = apply, .save = save, .load = load};
    const plimsoll_engine_extras extras = {.size_bytes = sizeof extras, .digest_tables = digest_tables};
    const plimsoll_engine_check check = {.size_bytes = sizeof check, .context = &record, .engine = &engine, .extras = &extras,
                                         .open = open_tables, .close = close_tables, .next_record = next_record, .first_seed = 7};
    const plimsoll_status status = plimsoll_check_engine(&check);
    char text[1024] = "passed";
    if (status != PLIMSOLL_OK) plimsoll_last_error(text, sizeof text);
    puts(text);
    const bool is_found = status == PLIMSOLL_CHECK_FAILED && strstr(text, "loads a checkpoint") && strstr(text, "seed 7");
    return engines == 0 && (forgets_sum ? is_found : status == PLIMSOLL_OK) ? 0 : 1;
}
