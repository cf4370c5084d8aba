// Adds a row to a replicated database, and prints all rows: orders EXTENSION NODE.TOML
#include <sqlite3.h>
#include <stdio.h>

static int print_row(void*, int, char** values, char**) { return puts(values[0]) == EOF; }

static int finish(sqlite3* connection, int code) {
    if (code != SQLITE_OK) (void)fputs(sqlite3_errmsg(connection), stderr);
    sqlite3_close(connection);
    return code;
}

static int load(const char* extension) {
    sqlite3* loader = nullptr;
    int code = sqlite3_open(":memory:", &loader);
    if (code == SQLITE_OK) code = sqlite3_enable_load_extension(loader, 1);
    if (code == SQLITE_OK) code = sqlite3_load_extension(loader, extension, nullptr, nullptr);
    return finish(loader, code);
}

int main(int count, char** arguments) {
    if (count != 3 || load(arguments[1]) != SQLITE_OK) return 1;
    const char* script = "PRAGMA busy_timeout = 120000; INSERT INTO orders VALUES ('from C'); SELECT item FROM orders";
    sqlite3* connection = nullptr;
    int code = sqlite3_open_v2(arguments[2], &connection, SQLITE_OPEN_READWRITE, "plimsoll");
    if (code == SQLITE_OK) code = sqlite3_exec(connection, script, print_row, nullptr, nullptr);
    return finish(connection, code);
}
