// The rules for signals and forks in the header's first comment, and reloading.
//
//   guest CLUSTER CLIENT_ADDRESS ADMIN_PORT
//
// Runs in a directory that tests/ffi/run has filled. node.toml is a single node with TLS, streams, an HTTP server and
// the socket engine.socket. A timer interrupts the program throughout, with a handler that lacks SA_RESTART.

#define _GNU_SOURCE  // NOLINT(bugprone-reserved-identifier,cert-dcl37-c,cert-dcl51-cpp): the C library's own switch

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <plimsoll.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <spawn.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { PATIENCE_MS = 60000, PATIENCE_US = 1000 * PATIENCE_MS, TEXT_BYTES = 4096 };

// The shard after the takeover's stream. It accepts plain records, because it may drop its oldest records.
enum { PLAIN_SHARD = 1 };

static const char *cluster;
static const char *client_address;

static void require(bool holds, const char *what, int line) {
    if (holds) return;
    char text[TEXT_BYTES];
    plimsoll_last_error(text, sizeof text);
    (void)fprintf(stderr, "%s:%d: check failed: %s\nlast error: %s\n", __FILE__, line, what, text);
    _exit(1);
}

static bool last_error_has(const char *part) {
    char text[TEXT_BYTES];
    plimsoll_last_error(text, sizeof text);
    return strstr(text, part) != NULL;
}

#define CHECK(holds) require(holds, #holds, __LINE__)
#define OK(call) CHECK((call) == PLIMSOLL_OK)
#define INHERITED(call) CHECK((call) == PLIMSOLL_BAD_ARGUMENT && last_error_has("inherited over fork"))
// The script's timeout ends a wait that never succeeds.
#define AWAIT(holds) \
    while (!(holds)) usleep(1000)

static void await_success(pid_t child) {
    int status = 0;
    CHECK(TEMP_FAILURE_RETRY(waitpid(child, &status, 0)) == child);
    CHECK(WIFEXITED(status) && WEXITSTATUS(status) == 0);
}

static void send_byte(int descriptor) { CHECK(TEMP_FAILURE_RETRY(write(descriptor, "", 1)) == 1); }

// Returns false if the other end has closed.
static bool receive_byte(int descriptor) {
    char byte = 0;
    return TEMP_FAILURE_RETRY(read(descriptor, &byte, 1)) == 1;
}

static void ignore(int number) { (void)number; }

static void start_timer(void) {
    const struct sigaction action = {.sa_handler = ignore};
    const struct itimerval timer = {.it_interval.tv_usec = 500, .it_value.tv_usec = 500};
    CHECK(sigaction(SIGALRM, &action, NULL) == 0 && setitimer(ITIMER_REAL, &timer, NULL) == 0);
}

// Connects with the client's certificate of the authority in this directory.
static plimsoll_status connect_client(const char *address, const char *directory, uint32_t deadline_ms,
                                      plimsoll_client **client) {
    char paths[3][TEXT_BYTES];
    const char *const names[] = {"ca.pem", "client.pem", "client.key"};
    for (int at = 0; at < 3; at++) CHECK(snprintf(paths[at], TEXT_BYTES, "%s/%s", directory, names[at]) > 0);
    const plimsoll_tls_files tls = {.ca = paths[0], .certificate = paths[1], .key = paths[2]};
    return plimsoll_client_connect(cluster, address, &tls, deadline_ms, client);
}

static plimsoll_status connect_stream(uint64_t session, plimsoll_stream **stream) {
    plimsoll_stream_options options;
    OK(plimsoll_stream_options_init(&options, sizeof options));
    options.cluster = cluster;
    options.session = session;
    return plimsoll_stream_connect("engine.socket", &options, stream);
}

// Appends a record, for which the client needs the role of a writer.
static void use_client(plimsoll_client *client) {
    uint64_t index = 0;
    OK(plimsoll_client_append(client, PLAIN_SHARD, (const uint8_t *)"x", 1, &index));
}

static void use_stream(plimsoll_stream *stream) {
    plimsoll_event event = {.kind = PLIMSOLL_EVENT_ROLE};
    size_t count = 0;
    OK(plimsoll_read_index(stream, 7));
    while (count == 0 || event.kind != PLIMSOLL_EVENT_COMPLETION) {
        OK(plimsoll_poll(stream, &event, 1, PATIENCE_US, &count));
    }
    CHECK(event.data.completion.status == PLIMSOLL_CONFIRMED);
}

static plimsoll_stamp commit(const plimsoll_takeover *takeover) {
    uint32_t epoch = 0;
    plimsoll_stamp stamp;
    plimsoll_fate fate = PLIMSOLL_FATE_PENDING;
    OK(plimsoll_takeover_leading(takeover, PATIENCE_US, &epoch));
    OK(plimsoll_takeover_submit(takeover, 0, epoch, (const uint8_t *)"x", 1, &stamp));
    OK(plimsoll_takeover_wait(takeover, stamp, PATIENCE_US, &fate));
    CHECK(fate == PLIMSOLL_FATE_SAFE);
    return stamp;
}

// Signals

static bool has_signal(unsigned long long mask, int number) { return (mask >> (number - 1) & 1) != 0; }

// Returns the mask in this line of a thread's status.
static unsigned long long mask_of(const char *thread, const char *line) {
    char text[2 * TEXT_BYTES] = "";
    CHECK(snprintf(text, sizeof text, "/proc/self/task/%s/status", thread) > 0);
    const int file = open(text, O_RDONLY | O_CLOEXEC);
    const ssize_t len = file < 0 ? 0 : read(file, text, sizeof text - 1);
    if (file >= 0) close(file);
    // The thread has ended.
    if (len <= 0) return ~0ULL;
    text[len] = '\0';
    if (strstr(text, "Threads:\t0") != NULL) return ~0ULL;
    const char *found = strstr(text, line);
    CHECK(found != NULL);
    return strtoull(found + strlen(line), NULL, 16);
}

static void threads_take_no_signals(void) {
    const int blocked[] = {SIGHUP, SIGINT, SIGPIPE, SIGALRM, SIGTERM, SIGCHLD, SIGUSR1, SIGPROF, SIGRTMAX};
    int crash_reporters = 0;
    DIR *threads = opendir("/proc/self/task");
    CHECK(threads != NULL);
    for (const struct dirent *thread = readdir(threads); thread != NULL; thread = readdir(threads)) {
        if (thread->d_name[0] == '.') continue;
        const bool is_main = strtol(thread->d_name, NULL, 10) == getpid();
        const unsigned long long mask = mask_of(thread->d_name, "SigBlk:");
        for (size_t at = 0; at < sizeof blocked / sizeof *blocked; at++) {
            CHECK(has_signal(mask, blocked[at]) != is_main);
            if (is_main && blocked[at] != SIGALRM) CHECK(!has_signal(mask_of(thread->d_name, "SigCgt:"), blocked[at]));
        }
        if (is_main) CHECK(!has_signal(mask_of(thread->d_name, "SigIgn:"), SIGPIPE));
        crash_reporters += !has_signal(mask, SIGSEGV);
    }
    closedir(threads);
    CHECK(crash_reporters > 10);
}

static int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

static void signals_fail_no_call_and_end_no_wait(plimsoll_client *client) {
    for (uint64_t session = 100; session < 110; session++) {
        plimsoll_stream *stream = NULL;
        OK(connect_stream(session, &stream));
        use_stream(stream);
        OK(plimsoll_stream_close(stream));
    }
    plimsoll_completion completion;
    size_t count = 0;
    const int64_t begun = now_us();
    OK(plimsoll_client_poll(client, 20000, &completion, 1, &count));
    CHECK(count == 0 && now_us() - begun >= 20000);
}

static int rude_listener;
static pthread_t main_thread;
static atomic_bool is_main_held;

static void hold_until_released(int number) {
    (void)number;
    is_main_held = true;
    while (is_main_held) continue;
}

// Answers a TLS hello with nonsense and resets the connection, while the client is held. The client then writes.
static void *answer_rudely(void *unused) {
    const struct linger reset = {.l_onoff = 1};
    const int peer = (int)TEMP_FAILURE_RETRY(accept(rude_listener, NULL, NULL));
    CHECK(peer >= 0);
    receive_byte(peer);
    CHECK(pthread_kill(main_thread, SIGUSR2) == 0);
    AWAIT(is_main_held);
    send(peer, "nonsense", 8, MSG_NOSIGNAL);
    shutdown(peer, SHUT_WR);
    setsockopt(peer, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
    close(peer);
    is_main_held = false;
    return unused;
}

static struct sockaddr_in loopback(uint16_t port) {
    const struct in_addr host = {.s_addr = htonl(INADDR_LOOPBACK)};
    return (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = host};
}

static void closed_connection_raises_no_sigpipe(void) {
    const struct sigaction action = {.sa_handler = hold_until_released};
    struct sockaddr_in address = loopback(0);
    socklen_t len = sizeof address;
    char text[32];
    pthread_t server;
    plimsoll_client *client = NULL;
    main_thread = pthread_self();
    rude_listener = socket(AF_INET, SOCK_STREAM, 0);
    CHECK(rude_listener >= 0);
    CHECK(sigaction(SIGUSR2, &action, NULL) == 0);
    CHECK(bind(rude_listener, (struct sockaddr *)&address, len) == 0 && listen(rude_listener, 64) == 0);
    CHECK(getsockname(rude_listener, (struct sockaddr *)&address, &len) == 0);
    CHECK(snprintf(text, sizeof text, "127.0.0.1:%d", ntohs(address.sin_port)) > 0);
    CHECK(pthread_create(&server, NULL, answer_rudely, NULL) == 0);
    CHECK(connect_client(text, "first", 300, &client) == PLIMSOLL_UNREACHABLE);
    CHECK(pthread_join(server, NULL) == 0);
    close(rude_listener);
}

// Forks

// Checks that this process has no network socket but `own_socket`, no listener, no file of the node, and no ring.
static void holds_nothing_of_the_library(int own_socket) {
    char text[TEXT_BYTES];
    DIR *descriptors = opendir("/proc/self/fd");
    CHECK(descriptors != NULL);
    const int directory = dirfd(descriptors);
    CHECK(directory >= 0);
    for (const struct dirent *entry = readdir(descriptors); entry != NULL; entry = readdir(descriptors)) {
        const int descriptor = (int)strtol(entry->d_name, NULL, 10);
        if (descriptor <= STDERR_FILENO || descriptor == own_socket) continue;
        memset(text, 0, sizeof text);
        CHECK(readlinkat(directory, entry->d_name, text, sizeof text - 1) > 0);
        CHECK(strstr(text, "io_uring") == NULL && strstr(text, "memfd:") == NULL);
        CHECK(strstr(text, "/lock") == NULL && strstr(text, "/lane") == NULL);
        struct sockaddr_storage address;
        socklen_t len = sizeof address;
        if (getsockname(descriptor, (struct sockaddr *)&address, &len) != 0) continue;
        CHECK(len == sizeof address.ss_family && getpeername(descriptor, (struct sockaddr *)&address, &len) != 0);
    }
    closedir(descriptors);
    FILE *maps = fopen("/proc/self/maps", "re");
    CHECK(maps != NULL);
    while (fgets(text, sizeof text, maps) != NULL) {
        CHECK(strstr(text, "io_uring") == NULL && strstr(text, "memfd:") == NULL);
    }
    CHECK(fclose(maps) == 0);
}

static void child_cannot_use_or_harm_the_handles(plimsoll_node *node, plimsoll_takeover *takeover,
                                                 plimsoll_client *client, uint16_t admin_port) {
    plimsoll_stream *stream = NULL;
    plimsoll_waker *waker = NULL;
    plimsoll_replica *replica = NULL;
    plimsoll_reader *reader = NULL;
    uint8_t *room = NULL;
    OK(connect_stream(1, &stream));
    OK(plimsoll_stream_waker(stream, &waker));
    OK(plimsoll_replica_open(node, 1 << 20, 2, &replica));
    OK(plimsoll_reader_open(client, 0, 1, &reader));
    OK(plimsoll_reserve(stream, 1, &room));
    *room = 'p';
    const struct sockaddr_in admin = loopback(admin_port);
    const int probe = socket(AF_INET, SOCK_STREAM, 0);
    CHECK(probe >= 0);
    CHECK(TEMP_FAILURE_RETRY(connect(probe, (const struct sockaddr *)&admin, sizeof admin)) == 0);
    plimsoll_stamp stamp = commit(takeover);
    const pid_t child = fork();
    if (child == 0) {
        struct sockaddr_in peer;
        socklen_t len = sizeof peer;
        uint64_t index = 0;
        uint32_t epoch = 0;
        holds_nothing_of_the_library(probe);
        CHECK(getpeername(probe, (struct sockaddr *)&peer, &len) == 0);
        *room = 'c';
        INHERITED(plimsoll_client_append(client, 0, (const uint8_t *)"x", 1, &index));
        INHERITED(plimsoll_takeover_leading(takeover, 0, &epoch));
        INHERITED(plimsoll_takeover_submit(takeover, 0, stamp.epoch, (const uint8_t *)"x", 1, &stamp));
        INHERITED(plimsoll_node_watermark(node, &stamp));
        INHERITED(plimsoll_node_reload(node, "node.toml"));
        INHERITED(plimsoll_abandon(stream));
        INHERITED(plimsoll_wake(waker));
        INHERITED(plimsoll_waker_close(waker));
        INHERITED(plimsoll_stream_close(stream));
        INHERITED(plimsoll_replica_close(replica));
        INHERITED(plimsoll_reader_close(reader));
        INHERITED(plimsoll_client_close(client));
        INHERITED(plimsoll_takeover_close(takeover));
        INHERITED(plimsoll_node_close(node));
        OK(connect_client(client_address, "first", PATIENCE_MS, &client));
        use_client(client);
        OK(connect_stream(3, &stream));
        use_stream(stream);
        _exit(0);
    }
    await_success(child);
    CHECK(*room == 'p');
    OK(plimsoll_abandon(stream));
    use_stream(stream);
    use_client(client);
    commit(takeover);
    close(probe);
    OK(plimsoll_reader_close(reader));
    OK(plimsoll_replica_close(replica));
    OK(plimsoll_waker_close(waker));
    OK(plimsoll_stream_close(stream));
}

static atomic_bool keeps_opening;

static void *open_and_close(void *unused) {
    while (keeps_opening) {
        plimsoll_client *client = NULL;
        OK(connect_client(client_address, "first", PATIENCE_MS, &client));
        OK(plimsoll_client_close(client));
    }
    return unused;
}

static void forks_and_spawns_while_sockets_are_opened(void) {
    char *const words[] = {"true", NULL};
    pthread_t opener;
    keeps_opening = true;
    CHECK(pthread_create(&opener, NULL, open_and_close, NULL) == 0);
    for (int round = 0; round < 30; round++) {
        pid_t child = fork();
        if (child == 0) {
            holds_nothing_of_the_library(-1);
            _exit(execvp(words[0], words));
        }
        await_success(child);
        CHECK(posix_spawnp(&child, words[0], NULL, NULL, words, environ) == 0);
        await_success(child);
    }
    keeps_opening = false;
    CHECK(pthread_join(opener, NULL) == 0);
}

static atomic_int saves;
static atomic_bool has_loaded_snapshot;

static const char *apply(void *context, const plimsoll_safe_record *record) {
    (void)record;
    return context;
}

static const char *save_in_child(void *context, const char *directory) {
    const pid_t child = fork();
    if (child == 0) {
        sigset_t mask;
        CHECK(pthread_sigmask(SIG_BLOCK, NULL, &mask) == 0 && !sigismember(&mask, SIGTERM));
        holds_nothing_of_the_library(-1);
        CHECK(chdir(directory) == 0 && creat("snapshot", 0600) >= 0);
        _exit(0);
    }
    await_success(child);
    saves++;
    return context;
}

static const char *load(void *context, const char *directory) {
    char path[TEXT_BYTES];
    CHECK(snprintf(path, sizeof path, "%s/snapshot", directory == NULL ? "nowhere" : directory) > 0);
    has_loaded_snapshot = access(path, F_OK) == 0;
    return context;
}

static plimsoll_takeover *start_takeover(const plimsoll_node *node) {
    const plimsoll_engine engine = {.size_bytes = sizeof engine, .apply = apply, .save = save_in_child, .load = load};
    const plimsoll_takeover_options options = {.size_bytes = sizeof options, .streams = PLAIN_SHARD};
    plimsoll_takeover *takeover = NULL;
    OK(plimsoll_takeover_open(node, &options, &takeover));
    OK(plimsoll_takeover_start(takeover, &engine));
    commit(takeover);
    return takeover;
}

static atomic_int leads_lines;
static atomic_int new_member_lines;

static void count_line(void *context, plimsoll_level level, const char *line) {
    (void)context;
    (void)level;
    leads_lines += strstr(line, "leads term") != NULL;
    new_member_lines += strstr(line, "loaded the addresses of node 2") != NULL;
}

static bool is_idle(plimsoll_client *client) {
    struct pollfd events = {.events = POLLIN};
    size_t count = 0;
    OK(plimsoll_client_poll(client, 0, NULL, 0, &count));
    OK(plimsoll_client_descriptor(client, &events.fd));
    return poll(&events, 1, 0) == 0;
}

// Kills the process of the node. A child without the handlers of fork, like a child of posix_spawn before its exec, has
// the client's sockets meanwhile.
static void client_does_not_spin_after_killing(pid_t node) {
    plimsoll_client *client = NULL;
    OK(connect_client(client_address, "first", PATIENCE_MS, &client));
    const pid_t holder = _Fork();
    if (holder == 0) _exit(prctl(PR_SET_PDEATHSIG, SIGKILL) + pause());
    CHECK(kill(node, SIGKILL) == 0 && TEMP_FAILURE_RETRY(waitpid(node, NULL, 0)) == node);
    struct pollfd events = {.events = POLLIN};
    OK(plimsoll_client_descriptor(client, &events.fd));
    CHECK(TEMP_FAILURE_RETRY(poll(&events, 1, -1)) == 1);
    AWAIT(is_idle(client));
    CHECK(kill(holder, SIGKILL) == 0 && TEMP_FAILURE_RETRY(waitpid(holder, NULL, 0)) == holder);
    OK(plimsoll_client_close(client));
}

// A child runs the node, forks a grandchild, and is killed. Returns the node, which has started again in this process.
static plimsoll_node *grandchild_does_not_keep_the_node_down(void) {
    plimsoll_node *node = NULL;
    int started[2];
    int finished[2];
    CHECK(pipe(started) == 0 && pipe(finished) == 0);
    const pid_t child = fork();
    if (child == 0) {
        CHECK(prctl(PR_SET_PDEATHSIG, SIGKILL) == 0);
        close(finished[1]);
        leads_lines = 0;
        OK(plimsoll_on_log(count_line, NULL));
        OK(plimsoll_node_open("node.toml", &node));
        AWAIT(leads_lines > 0);
        if (fork() == 0) send_byte(started[1]);
        _exit(receive_byte(finished[0]));
    }
    close(started[1]);
    CHECK(receive_byte(started[0]));
    client_does_not_spin_after_killing(child);
    OK(plimsoll_node_open("node.toml", &node));
    close(finished[1]);
    CHECK(!receive_byte(started[0]));
    return node;
}

// Reloading

static void node_reloads_all_or_nothing(const plimsoll_node *node) {
    plimsoll_client *client = NULL;
    CHECK(plimsoll_node_reload(node, NULL) == PLIMSOLL_NULL_ARGUMENT);
    CHECK(plimsoll_node_reload_text(node, "no TOML") == PLIMSOLL_CONFIG);
    CHECK(plimsoll_node_reload(node, "plain.toml") == PLIMSOLL_CONFIG && last_error_has("restart the node"));
    // Both files have a new member and other certificates.
    CHECK(plimsoll_node_reload(node, "missing.toml") == PLIMSOLL_CONFIG && last_error_has("missing/"));
    CHECK(plimsoll_node_reload(node, "moved.toml") == PLIMSOLL_CONFIG && last_error_has("is this node"));
    OK(connect_client(client_address, "first", PATIENCE_MS, &client));
    OK(plimsoll_node_reload(node, "second.toml"));
    AWAIT(new_member_lines == 1);
    use_client(client);
    OK(plimsoll_client_close(client));
    OK(connect_client(client_address, "second", PATIENCE_MS, &client));
    OK(plimsoll_client_close(client));
}

int main(int count, char **words) {
    CHECK(count == 4);
    cluster = words[1];
    client_address = words[2];
    sigset_t none;
    CHECK(sigemptyset(&none) == 0 && pthread_sigmask(SIG_SETMASK, &none, NULL) == 0);
    CHECK(signal(SIGPIPE, SIG_DFL) != SIG_ERR);
    // Descriptors of the caller would pass for descriptors of the library.
    closefrom(STDERR_FILENO + 1);
    start_timer();
    closed_connection_raises_no_sigpipe();

    plimsoll_node *node = NULL;
    plimsoll_client *client = NULL;
    OK(plimsoll_on_log(count_line, NULL));
    OK(plimsoll_node_open("node.toml", &node));
    plimsoll_takeover *takeover = start_takeover(node);
    OK(connect_client(client_address, "first", PATIENCE_MS, &client));
    threads_take_no_signals();
    signals_fail_no_call_and_end_no_wait(client);
    child_cannot_use_or_harm_the_handles(node, takeover, client, (uint16_t)strtol(words[3], NULL, 10));
    forks_and_spawns_while_sockets_are_opened();
    OK(plimsoll_takeover_request_checkpoint(takeover));
    AWAIT(saves > 0);
    OK(plimsoll_client_close(client));
    OK(plimsoll_takeover_close(takeover));
    OK(plimsoll_node_close(node));

    node = grandchild_does_not_keep_the_node_down();
    takeover = start_takeover(node);
    CHECK(has_loaded_snapshot);
    node_reloads_all_or_nothing(node);
    commit(takeover);
    OK(plimsoll_takeover_close(takeover));
    OK(plimsoll_node_close(node));
    return 0;
}
