/* The C ABI of Plimsoll. Generated from src/ffi by `.ci/header --write`: do not edit.
 *
 * To replicate a transaction engine, pass its callbacks to a takeover, which decides when the engine leads. The leader
 * submits the writes of each transaction as a record. An engine needs only plimsoll_node, plimsoll_engine and
 * plimsoll_takeover; streams and replicas are the layer below. docs/engines.md is the guide, and has a node.toml for
 * this engine, which counts the bytes of its records. Before its first run, found the cluster with
 * `plimsoll create --empty` or plimsoll_node_create:
 *
 *   #include <plimsoll.h>
 *   #include <stdio.h>
 *
 *   static unsigned long count;  // the engine's only table
 *
 *   // Every engine, the leader included, gets each committed record. A callback returns NULL, or an error's text.
 *   static const char *apply(void *table, const plimsoll_safe_record *record) {
 *       *(unsigned long *)table += record->len;
 *       return NULL;
 *   }
 *
 *   static const char *copy(void *table, const char *directory, const char *mode) {
 *       char path[4096];
 *       snprintf(path, sizeof path, "%s/count", directory);
 *       FILE *file = fopen(path, mode);
 *       if (!file) return "cannot open the checkpoint";
 *       size_t done = *mode == 'w' ? fwrite(table, sizeof count, 1, file) : fread(table, sizeof count, 1, file);
 *       return fclose(file) == 0 && done == 1 ? NULL : "cannot copy the table";
 *   }
 *
 *   // Writes a checkpoint, so that the log can drop old records.
 *   static const char *save(void *table, const char *directory) { return copy(table, directory, "w"); }
 *
 *   static const char *load(void *table, const char *directory) {
 *       *(unsigned long *)table = 0;
 *       return directory ? copy(table, directory, "r") : NULL;
 *   }
 *
 *   int main(void) {
 *       const plimsoll_engine engine = {
 *           .size_bytes = sizeof engine, .context = &count, .apply = apply, .save = save, .load = load};
 *       const plimsoll_takeover_options options = {.size_bytes = sizeof options};
 *       const uint64_t minute_us = 60000000;
 *       plimsoll_node *node;   // in this process; plimsoll_takeover_connect uses a node beside it
 *       plimsoll_takeover *takeover;
 *       uint32_t epoch;        // the period in which this engine leads
 *       plimsoll_stamp stamp;  // the record's place in the order of all records
 *       plimsoll_fate fate;    // whether the record has committed
 *       if (plimsoll_node_open("node.toml", &node) || plimsoll_takeover_open(node, &options, &takeover) ||
 *           plimsoll_takeover_start(takeover, &engine) || plimsoll_takeover_leading(takeover, minute_us, &epoch) ||
 *           plimsoll_takeover_submit(takeover, 0, epoch, (const uint8_t *)"a record", 8, &stamp) ||
 *           plimsoll_takeover_wait(takeover, stamp, minute_us, &fate) ||
 *           plimsoll_takeover_close(takeover) || plimsoll_node_close(node)) {
 *           char text[1024];
 *           plimsoll_last_error(text, sizeof text);
 *           fprintf(stderr, "%s\n", text);
 *           return 1;
 *       }
 *       printf("%s, with %lu bytes in all\n", fate == PLIMSOLL_FATE_SAFE ? "safe" : "not safe", count);
 *   }
 *
 * Rules for all functions:
 *  - A function that returns plimsoll_status returns 0 on success. On any other status it did nothing and wrote no
 *    output, unless its comment says otherwise.
 *  - A null pointer that is not allowed returns PLIMSOLL_NULL_ARGUMENT. Any other invalid pointer, such as a closed
 *    handle, is undefined behaviour.
 *  - One thread at a time uses a handle; it may move between threads. A second call during another returns
 *    PLIMSOLL_REENTERED. Any number of threads may use a plimsoll_node, a plimsoll_takeover, a plimsoll_watch or a
 *    plimsoll_waker until it is closed.
 *  - A function reads and writes through its pointers only until it returns, except for the room that plimsoll_reserve
 *    or plimsoll_owned_reserve returns.
 *  - A panic in the library returns PLIMSOLL_PANICKED.
 *  - Each request ends exactly once, with a plimsoll_completion, also if the node is lost.
 *
 * Signals:
 *  - The library installs no signal handler, and raises no SIGPIPE.
 *  - A signal neither fails a call nor ends its wait, with or without SA_RESTART. No signal handler may call the
 *    library.
 *  - The library's threads block all signals except those of faults, such as SIGSEGV. Callbacks of a takeover and of
 *    the log run on these threads. A child that a callback forks has the program's signal mask again. A program that
 *    a callback starts with posix_spawn, system or popen inherits the blocked signals.
 *  - Callbacks within plimsoll_takeover_wait_applying and plimsoll_watch_apply have their caller's signal mask instead.
 *
 * Forks:
 *  - The program may fork at any time, also in a callback. The parent's handles keep working.
 *  - In the child, every call with an inherited handle returns PLIMSOLL_BAD_ARGUMENT and does nothing. That includes
 *    closing it. Only a plimsoll_mako stays usable.
 *  - The child holds none of the library's ports, connections, locks and shared memory. Until it calls exec or ends,
 *    it keeps the devices of RDMA and DPDK, and keeps an unfinished checkpoint from being deleted.
 *  - The child may open new handles. A daemon therefore forks first. A child that opens a node calls plimsoll_on_log
 *    again.
 */

#ifndef PLIMSOLL_H
#define PLIMSOLL_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

// The version of this header. plimsoll_version returns that of the library.
#define PLIMSOLL_VERSION_MAJOR 0

// See PLIMSOLL_VERSION_MAJOR.
#define PLIMSOLL_VERSION_MINOR 2

// See PLIMSOLL_VERSION_MAJOR.
#define PLIMSOLL_VERSION_PATCH 0

// The most parts that plimsoll_takeover_try_submit joins.
#define PLIMSOLL_PARTS_MAX 8

// The room for the longest advertised address and its NUL.
#define PLIMSOLL_ADDRESS_BYTES 256

// When the node answers a submit.
enum plimsoll_acks
#ifdef __cplusplus
  : uint32_t
#endif // __cplusplus
 {
    // As soon as the leader has accepted the record, before any write. A change of leader can lose it.
    PLIMSOLL_ACKS_NONE = 0,
    // When the record is durable on the leader's disk. A change of leader can lose it.
    PLIMSOLL_ACKS_LEADER = 1,
    // When the record is durable on a quorum. Only then is it committed.
    PLIMSOLL_ACKS_QUORUM = 2,
};
#ifndef __cplusplus
typedef uint32_t plimsoll_acks;
#endif // __cplusplus

// The kind of an event.
enum plimsoll_event_kind
#ifdef __cplusplus
  : uint32_t
#endif // __cplusplus
 {
    // A request has ended: `data.completion`.
    PLIMSOLL_EVENT_COMPLETION = 1,
    // A record is committed: `data.record`. Only after plimsoll_follow. All records of the stream arrive, each once,
    // in log order.
    PLIMSOLL_EVENT_RECORD = 2,
    // The node's role, or the state of the epoch, has changed: `data.role`.
    PLIMSOLL_EVENT_ROLE = 3,
    // The watermark has moved to `data.stamp`: everything up to it is committed in every registered stream. It covers
    // records of its own epoch.
    PLIMSOLL_EVENT_WATERMARK = 4,
    // An epoch has closed. Its records live up to `data.stamp`, or all if that timestamp is UINT64_MAX. The others are
    // dead on every node, for ever. Arrives once per epoch, in order, before a role with a later epoch. A node reports
    // the last 64 epochs.
    PLIMSOLL_EVENT_EPOCH_CLOSED = 5,
};
#ifndef __cplusplus
typedef uint32_t plimsoll_event_kind;
#endif // __cplusplus

// The fate of a submitted record.
enum plimsoll_fate
#ifdef __cplusplus
  : uint32_t
#endif // __cplusplus
 {
    // Not decided yet.
    PLIMSOLL_FATE_PENDING = 0,
    // Every engine applies the record. This engine has applied and flushed it.
    PLIMSOLL_FATE_SAFE = 1,
    // No engine applies the record, ever.
    PLIMSOLL_FATE_DEAD = 2,
    // The takeover has ended before the decision, or the stamp is not from one of its submits.
    PLIMSOLL_FATE_UNKNOWN = 3,
};
#ifndef __cplusplus
typedef uint32_t plimsoll_fate;
#endif // __cplusplus

// The node's Raft role in a stream's shard.
enum plimsoll_role_kind
#ifdef __cplusplus
  : uint32_t
#endif // __cplusplus
 {
    // The node follows a leader.
    PLIMSOLL_ROLE_FOLLOWER = 0,
    // The node runs a pre-vote.
    PLIMSOLL_ROLE_PRE_CANDIDATE = 1,
    // The node runs an election.
    PLIMSOLL_ROLE_CANDIDATE = 2,
    // The node leads the shard.
    PLIMSOLL_ROLE_LEADER = 3,
    // Unknown: the node is gone, or has not reported yet. Call plimsoll_stream_reattach when it runs again.
    PLIMSOLL_ROLE_DETACHED = 4,
};
#ifndef __cplusplus
typedef uint32_t plimsoll_role_kind;
#endif // __cplusplus

// Severity of a log line. The values are those of syslog.
enum plimsoll_level
#ifdef __cplusplus
  : uint32_t
#endif // __cplusplus
 {
    // The node stops, or data is in danger.
    PLIMSOLL_LEVEL_ERROR = 3,
    // Something failed or was rejected, and the node continues.
    PLIMSOLL_LEVEL_WARNING = 4,
    // Normal operation.
    PLIMSOLL_LEVEL_INFO = 6,
};
#ifndef __cplusplus
typedef uint32_t plimsoll_level;
#endif // __cplusplus

// The result of a call or of a request. 0 is success. A negative value is an error of a call; plimsoll_last_error
// explains it. A positive value is the outcome of a request, in a plimsoll_completion. A call returns PLIMSOLL_BUSY or
// PLIMSOLL_COMPACTED at once if that is already known.
enum plimsoll_status
#ifdef __cplusplus
  : int32_t
#endif // __cplusplus
 {
    // Success. For a request: accepted.
    PLIMSOLL_OK = 0,
    // Outcome: the record has the acknowledgements that `acks` asked for. Only with PLIMSOLL_ACKS_QUORUM is it
    // committed; with PLIMSOLL_ACKS_NONE it may be on no disk. Otherwise plimsoll_follow shows whether it commits.
    PLIMSOLL_COMMITTED = 1,
    // Outcome of plimsoll_transfer: the transfer has begun. Outcome of plimsoll_release: the entries were released
    // before.
    PLIMSOLL_ACCEPTED = 2,
    // Outcome of plimsoll_read_index: everything acknowledged before the request is at or before `index`.
    PLIMSOLL_CONFIRMED = 3,
    // Outcome: rejected, this node does not lead the shard. `leader` is the leader, if known.
    PLIMSOLL_NOT_LEADER = 10,
    // Rejected, a queue or the ring is full: poll, then retry. Calls return it, too.
    PLIMSOLL_BUSY = 11,
    // Outcome: rejected, the log is full.
    PLIMSOLL_LOG_FULL = 12,
    // Outcome: accepted, but leadership or the node was lost before the commit. The record is in the log, or never
    // will be. Once plimsoll_poll has delivered a record that was submitted after this outcome, it has delivered this
    // one, too, or submitting it again is safe.
    PLIMSOLL_UNKNOWN = 13,
    // Outcome: rejected, the request is invalid for this shard.
    PLIMSOLL_INVALID = 14,
    // Outcome: rejected, the node is stopping.
    PLIMSOLL_STOPPING = 15,
    // Outcome: rejected, the stream has already reached `stamp`. Stamps grow along a stream.
    PLIMSOLL_BEHIND = 16,
    // Outcome: rejected, the stream is not registered.
    PLIMSOLL_UNREGISTERED = 17,
    // Outcome: rejected, the record's epoch accepts no records. `stamp.epoch` is the epoch that does, or will.
    PLIMSOLL_EPOCH_CLOSED = 18,
    // Outcome: the node has dropped the requested entries. Its log begins with `index`. Functions that read a log
    // return it, too.
    PLIMSOLL_COMPACTED = 19,
    // Outcome: not in the log, because an earlier record of this client and shard has failed. Submit the failed
    // records again in their order. See plimsoll_client_set_strict_order.
    PLIMSOLL_WITHDRAWN = 20,
    // Outcome: rejected, the record is too long for the node's log. Split it, or raise `log.capacity_mib`.
    PLIMSOLL_TOO_LONG = 21,
    // A pointer is null that must not be.
    PLIMSOLL_NULL_ARGUMENT = -2,
    // A number is out of range, or the handle was inherited over fork.
    PLIMSOLL_BAD_ARGUMENT = -3,
    // A string is not UTF-8.
    PLIMSOLL_BAD_UTF8 = -4,
    // A record is empty or too long, or the caller's structure is longer than this library's.
    PLIMSOLL_SIZE = -5,
    // The array is too small. The count says how many elements there are.
    PLIMSOLL_TOO_SMALL = -6,
    // Nothing is reserved, so nothing can be published or abandoned.
    PLIMSOLL_NOT_RESERVED = -7,
    // A reservation is open: publish or abandon it first.
    PLIMSOLL_RESERVED = -8,
    // The handle is in use by another thread.
    PLIMSOLL_REENTERED = -9,
    // The stream is already followed. Its start index cannot change.
    PLIMSOLL_FOLLOWED = -10,
    // The attachment has ended, and its events were delivered. Call plimsoll_stream_reattach when the node runs again.
    PLIMSOLL_ENDED = -20,
    // The node rejects the attachment: it belongs to another cluster.
    PLIMSOLL_REFUSED_CLUSTER = -21,
    // The node rejects the attachment: the shard does not exist.
    PLIMSOLL_REFUSED_SHARD = -22,
    // The node rejects the attachment: the session is already attached to this shard.
    PLIMSOLL_REFUSED_HELD = -23,
    // The node rejects the attachment: a ring's size must be a power of two from 256 KiB to 64 MiB.
    PLIMSOLL_REFUSED_SIZES = -24,
    // The node rejects the attachment: a session must not be 0.
    PLIMSOLL_REFUSED_SESSION = -25,
    // The node rejects the attachment: it is stopping.
    PLIMSOLL_REFUSED_STOPPING = -26,
    // The node rejects the attachment: its system has no memory for the rings.
    PLIMSOLL_REFUSED_SYSTEM = -27,
    // The node rejects the attachment: it speaks another protocol version.
    PLIMSOLL_REFUSED_VERSION = -28,
    // The node's socket cannot be reached.
    PLIMSOLL_UNREACHABLE = -29,
    // The node rejects the attachment: engine.users lacks the user of this process.
    PLIMSOLL_REFUSED_USER = -30,
    // The configuration is invalid or cannot be read.
    PLIMSOLL_CONFIG = -40,
    // The node cannot listen on an address.
    PLIMSOLL_LISTEN = -41,
    // The node cannot serve engines at engine.socket.
    PLIMSOLL_SOCKET = -42,
    // Another process holds the data directory.
    PLIMSOLL_DATA_HELD = -43,
    // The data directory belongs to another node or cluster.
    PLIMSOLL_DATA_FOREIGN = -44,
    // The data directory cannot be used.
    PLIMSOLL_DATA_DIR = -45,
    // A lane's log is missing although the lane had one.
    PLIMSOLL_LOG_LOST = -46,
    // A lane's log cannot be opened.
    PLIMSOLL_LOG = -47,
    // A block device cannot be used.
    PLIMSOLL_DEVICE = -48,
    // A block device holds something other than this node's log.
    PLIMSOLL_DEVICE_FOREIGN = -49,
    // A lane cannot be set up.
    PLIMSOLL_LANE = -50,
    // A lane's disk has failed, and the node has stopped. Acknowledged records remain committed.
    PLIMSOLL_DISK_FAILED = -51,
    // engine.streams is off in the node's configuration, so there are no watermarks.
    PLIMSOLL_NO_STREAMS = -52,
    // A checkpoint cannot be written or read.
    PLIMSOLL_CHECKPOINT = -53,
    // plimsoll_check_engine has found a broken rule.
    PLIMSOLL_CHECK_FAILED = -54,
    // The node sent an invalid response: verify its log. A poll also returns this for a damaged entry. A later poll
    // succeeds once the node has repaired that entry.
    PLIMSOLL_CORRUPT = -60,
    // A defect in Plimsoll was caught. Later calls on the handle return this, too. Close it.
    PLIMSOLL_PANICKED = -70,
};
#ifndef __cplusplus
typedef int32_t plimsoll_status;
#endif // __cplusplus

// The reason why an engine stops leading.
enum plimsoll_stop_reason
#ifdef __cplusplus
  : uint32_t
#endif // __cplusplus
 {
    // The engine has lost a leadership, or its epoch has ended. Its pending records may die.
    PLIMSOLL_STOP_LOST = 0,
    // The takeover is being stopped.
    PLIMSOLL_STOP_STOPPING = 1,
};
#ifndef __cplusplus
typedef uint32_t plimsoll_stop_reason;
#endif // __cplusplus

// The cause of a takeover's error. It tells a program whether another attempt can succeed. Later versions may add
// causes.
enum plimsoll_takeover_cause
#ifdef __cplusplus
  : uint32_t
#endif // __cplusplus
 {
    // The status of the call says all that is known.
    PLIMSOLL_TAKEOVER_CAUSE_NONE = 0,
    // An option or a call is invalid, or does not fit the node or the log. Another attempt fails, too.
    PLIMSOLL_TAKEOVER_CAUSE_INVALID = 1,
    // The node does not run, or has stopped. Try again when it runs.
    PLIMSOLL_TAKEOVER_CAUSE_NODE_AWAY = 2,
    // The node has another takeover, or the stream has another owner. Try again when that has ended.
    PLIMSOLL_TAKEOVER_CAUSE_OCCUPIED = 3,
    // The system has refused a thread, a descriptor, memory or access to a file. Another attempt may succeed.
    PLIMSOLL_TAKEOVER_CAUSE_SYSTEM = 4,
    // A callback has failed.
    PLIMSOLL_TAKEOVER_CAUSE_ENGINE = 5,
    // The engine's tables belong to another history than the cluster's records. Start without these tables.
    PLIMSOLL_TAKEOVER_CAUSE_FOREIGN_TABLES = 6,
    // Neither the node's log nor its checkpoints yield the records that the engine lacks.
    PLIMSOLL_TAKEOVER_CAUSE_MISSING_RECORDS = 7,
    // The takeover has stopped before all its records were safe and applied.
    PLIMSOLL_TAKEOVER_CAUSE_UNFINISHED = 8,
    // The takeover has ended before this call. Create a new takeover.
    PLIMSOLL_TAKEOVER_CAUSE_ENDED = 9,
};
#ifndef __cplusplus
typedef uint32_t plimsoll_takeover_cause;
#endif // __cplusplus

// A client of a cluster, over TCP. It finds the leaders, and appends each record at most once and in order.
typedef struct plimsoll_client plimsoll_client;

// Mako's configuration files. Read-only; any thread may use the handle.
typedef struct plimsoll_mako plimsoll_mako;

// A node in this process.
typedef struct plimsoll_node plimsoll_node;

// The only way to submit to a stream of a takeover. A record is written into the handle's own memory, and publishing
// copies it into the stream. One thread at a time may use the handle. It outlives changes of the leader and restarts
// of the node.
typedef struct plimsoll_owned_stream plimsoll_owned_stream;

// A reader of one shard's committed records. It changes to another node when its node fails.
typedef struct plimsoll_reader plimsoll_reader;

// A replica of the engine's tables. It follows all streams at one node and delivers the records that may be replayed.
// One thread at a time may use it; it may move between threads.
typedef struct plimsoll_replica plimsoll_replica;

// A thread's stream: the log of one shard, and the node's reports about it. One thread at a time may use it; it may
// move between threads. A call while another thread is in one returns PLIMSOLL_REENTERED and does nothing.
typedef struct plimsoll_stream plimsoll_stream;

// An engine's takeover. It replicates the engine's records, applies them at every node, saves checkpoints, and brings
// all leaderships to one engine that has caught up. Any number of threads may use it at once, also while they end.
typedef struct plimsoll_takeover plimsoll_takeover;

// A reader of an engine's safe transactions, in the order of their stamps. It never returns a dead transaction, and
// changes to another node when its node fails.
typedef struct plimsoll_transactions plimsoll_transactions;

// Wakes the thread that waits for a stream or a replica. Any number of threads may use a waker at once.
typedef struct plimsoll_waker plimsoll_waker;

// A descriptor for an event loop. It becomes readable when the fate of a record that the takeover has stamped, a
// confirmed read, the lead, the failure or the end may have changed. Then first call plimsoll_watch_clear, and
// afterwards ask plimsoll_takeover_wait and plimsoll_takeover_leading with a timeout of 0,
// plimsoll_takeover_poll_read and plimsoll_takeover_ended. In that order no change is missed. Records become safe in
// the order of their stamps, so a loop asks only for its oldest pending record.
typedef struct plimsoll_watch plimsoll_watch;

// The only writer of a shard. Its records have the numbers 1, 2, 3 and so on, over all writers that the shard ever
// has. A reader finds a record's number in `stamp.timestamp`. A record that is repeated with its number is not
// appended again.
//
// PLIMSOLL_EPOCH_CLOSED: another writer has replaced this writer, which appends nothing any more. After
// PLIMSOLL_UNKNOWN or PLIMSOLL_LOG_FULL the writer keeps its records, and its next call tries again.
typedef struct plimsoll_writer plimsoll_writer;

// Receives a log line without a line end. The line is valid until the callback returns. Calls come from one thread of
// the library, one at a time. The callback must not call back into the library. An exception or longjmp that leaves it
// ends the process.
typedef void (*plimsoll_log_callback)(void *context, plimsoll_level level, const char *line);

// The engine's epoch and commit timestamp. All streams share one order: by epoch, then by timestamp.
typedef struct plimsoll_stamp {
    // The timestamp. In a stream's records: 1 to UINT64_MAX - 1.
    uint64_t timestamp;
    // The epoch.
    uint32_t epoch;
    // Always 0.
    uint32_t reserved;
} plimsoll_stamp;

// The position of a registered stream.
typedef struct plimsoll_stream_stamp {
    // The stamp of the last record of the stream's committed prefix.
    struct plimsoll_stamp stamp;
    // The stream's shard.
    uint32_t shard;
    // Always 0.
    uint32_t reserved;
} plimsoll_stream_stamp;

// Options of a takeover. Set `size_bytes`; any other field that is 0 or false has its default.
typedef struct plimsoll_takeover_options {
    // The structure's size in the caller's program. Later versions may add fields at its end.
    size_t size_bytes;
    // Room in each stream for records that are not committed yet. Default: 4 MiB.
    size_t buffer_bytes;
    // The number of streams. With engine.bundles there may be up to 65,536. Without bundles, the engine uses the
    // shards 0 to `streams` - 1. Default: the number of shards that Kafka does not use.
    uint32_t streams;
    // Id of the node whose engine leads first in a new cluster. Default: any node.
    uint32_t first_leader;
    // Time that the other engines wait for `first_leader`. Default: 30 s.
    uint32_t first_leader_wait_ms;
    // An engine has caught up if it applies all safe records within this time. It then has this time to begin leading.
    // plimsoll_takeover_leading fails while the node has not answered for this time. Default: 1 s.
    uint32_t patience_ms;
    // Time that the thread of the callbacks polls before it sleeps. Default: 0, or 20 us on a core of its own.
    uint32_t spin_us;
    // The engine saves no checkpoints. Its node needs log.reclaim = "oldest". The takeover fails if the log drops a
    // record that the engine lacks.
    bool no_checkpoints;
    // The engine only follows. An engine beside a learner leads only after its promotion.
    bool never_leads;
    // Always 0.
    uint16_t reserved;
} plimsoll_takeover_options;

// Further options of a takeover. Set `size_bytes`; any other field that is 0 has its default.
typedef struct plimsoll_takeover_timeouts {
    // The structure's size in the caller's program. Later versions may add fields at its end.
    size_t size_bytes;
    // Time after which another engine leads, if this process is frozen or a callback does not return. At least 200.
    // Default: 5 s.
    uint32_t timeout_ms;
    // Time for which plimsoll_takeover_connect waits for the node to start. Default: 10 s.
    uint32_t node_wait_ms;
    // The most records in one call of `apply_batch`, at most 1,048,576. Default: 1,024.
    size_t batch_records;
    // The leading engine delays its submits, so that a spare engine could catch up within this time. At least 200.
    // UINT32_MAX turns it off. Default: 5 s.
    uint32_t spare_within_ms;
    // The leading engine yields to a spare that keeps up, once it has lagged by `patience_ms` for this time. At least
    // 200. UINT32_MAX turns it off. Default: 10 s.
    uint32_t yield_after_ms;
    // The pause between two comparisons of the engines' digests. At least 200. UINT32_MAX leaves this engine out.
    // Default: 60 s.
    uint32_t digest_every_ms;
    // With 1, the time until safe is also measured for threads that only poll, or only submit. A few of their submits
    // then read the clock, which is a system call on some machines.
    uint32_t times_all_threads;
    // With 1, the thread of the callbacks is pinned to `apply_core`. Threads that a callback starts inherit that core.
    uint32_t pins_applier;
    // A core that runs no lane. It may be isolated. Only core 0 needs `pins_applier`.
    uint32_t apply_core;
} plimsoll_takeover_timeouts;

// A record that is safe: it is part of the tables of every engine, for ever.
typedef struct plimsoll_safe_record {
    // The stamp that the submit has returned.
    struct plimsoll_stamp stamp;
    // The record. Valid until the callback returns.
    const uint8_t *bytes;
    // The record's length in bytes.
    size_t len;
    // The stream to which it was submitted.
    uint32_t stream;
    // Whether it was submitted through this takeover.
    bool is_own;
} plimsoll_safe_record;

// The functions that an engine supplies. They run one at a time, by default on one thread of the library; only
// `write_view` runs beside them. Each returns null on success, or else a text that says what failed; the library
// copies it at once. A failed checkpoint is tried again, and a failed `load` is repeated with an earlier checkpoint or
// with null. Any other failure ends the takeover, and another engine takes over. Another engine also takes over if a
// callback runs for longer than `timeout_ms`, unless it is `last_bookmark`, `load` or `write_view`; `save` gets four
// times as long. An exception or longjmp that leaves a callback ends the process. All but `apply` may be null, and
// `apply` may be null with `apply_batch` of plimsoll_engine_extras. Callbacks submit with
// plimsoll_takeover_try_submit, because a full log waits for `save`.
typedef struct plimsoll_engine {
    // The structure's size in the caller's program. Later versions may add fields at its end.
    size_t size_bytes;
    // The first argument of each callback.
    void *context;
    // Applies a record to the tables. All engines, the leader included, get every live record once, in the order of
    // the stamps.
    const char *(*apply)(void *context, const struct plimsoll_safe_record *record);
    // Makes the applied records visible. Follows one or more calls of `apply` or `apply_batch`, before their records
    // are reported as safe, and before any other callback.
    const char *(*flush)(void *context, struct plimsoll_stamp through);
    // Writes the tables as files into the directory, with exactly the records applied so far. The names `manifest` and
    // `replica` are taken. The library makes the files durable. An empty text means "not now", and is no failure.
    // May be null only with `prepare_save`, or with the option `no_checkpoints`.
    const char *(*save)(void *context, const char *directory);
    // Replaces the tables by the files in the directory, or by empty tables if it is null. The directory is a private
    // copy, which is deleted after the call; only the files that `save` has linked must not be changed. The first
    // callback after `last_bookmark`; runs again if the log has dropped records that the engine lacks. An engine with
    // durable tables deletes its bookmark, and any bookmark in the loaded tables. May be null only with the option
    // `no_checkpoints`.
    const char *(*load)(void *context, const char *directory);
    // The engine leads: the tables hold all earlier epochs, and submits with this epoch are accepted.
    const char *(*start_leading)(void *context, uint32_t epoch);
    // The engine does not lead any more. Submits fail already.
    const char *(*stop_leading)(void *context, plimsoll_stop_reason reason);
    // All live records of `last.epoch` were applied, and no later record. The epoch's records after `last` are dead.
    const char *(*epoch_ended)(void *context, struct plimsoll_stamp last);
} plimsoll_engine;

// A place in a cluster's records. An engine with durable tables stores it with them.
typedef struct plimsoll_bookmark {
    // Identifies the founding of the cluster. A new or restored cluster has another history. 0: no bookmark.
    uint64_t history;
    // The tables hold the safe records up to this stamp.
    struct plimsoll_stamp stamp;
} plimsoll_bookmark;

// Consecutive safe records of one epoch, in the order of their stamps.
typedef struct plimsoll_safe_batch {
    // The records. Any thread may read them and their bytes until the callback returns.
    const struct plimsoll_safe_record *records;
    // The number of records: at least 1, and at most the option `batch_records`.
    size_t count;
    // False at the call. A callback that has applied none of the records may set it. These records and all later
    // records then go to `apply`.
    bool is_declined;
} plimsoll_safe_batch;

// A checksum of an engine's tables.
typedef struct plimsoll_table_digest {
    // Names the method of the checksum. Only digests of one version are compared.
    uint32_t version;
    // False at the call. A callback sets it if the engine has no digests, and is then not called again.
    bool is_declined;
    // The checksum.
    uint64_t value;
} plimsoll_table_digest;

// Further functions of an engine, for plimsoll_takeover_start_with. The rules of plimsoll_engine hold, and they get
// its context. Each pair may be null, and so may `apply_batch` and `digest_tables`.
typedef struct plimsoll_engine_extras {
    // The structure's size in the caller's program. Later versions may add fields at its end.
    size_t size_bytes;
    // Replaces `save` by two phases, so that commits do not wait for a checkpoint. Pins the tables with exactly the
    // records applied so far, sets `*view`, and returns at once. An empty text means "not now". If `*view` stays null,
    // `save` is used from now on.
    const char *(*prepare_save)(void *context, void **view);
    // Writes a pinned view into the directory as `save` would, and frees the view. Runs once for each view, on another
    // thread, while `apply` goes on; `load` waits for it. If `directory` is null, it only frees the view. An empty
    // text means "not now".
    const char *(*write_view)(void *context, void *view, const char *directory);
    // For tables that survive a restart. The first callback: sets `*bookmark` to the last bookmark that is stored in
    // the tables, which hold exactly the records up to it, or leaves it 0. With a bookmark, `apply` continues after
    // it, and `load` runs only if the log cannot be read from there. A bookmark of another history ends the
    // takeover. An empty text means that the tables are not durable, as does a null callback.
    const char *(*last_bookmark)(void *context, struct plimsoll_bookmark *bookmark);
    // Passes the bookmark that the next `flush` must store with its batch, atomically. The batch may be empty.
    const char *(*store_bookmark)(void *context, struct plimsoll_bookmark bookmark);
    // Replaces `apply`: applies a batch, for example on several threads of the engine, and returns when all its
    // records are applied. The tables must end as if the records had been applied in order. A batch has the records
    // that are safe at that moment, and waits for none. The whole call has `timeout_ms`. The threads that it waits for
    // must not wait for the takeover: this is not detected.
    const char *(*apply_batch)(void *context, struct plimsoll_safe_batch *batch);
    // Sets `*digest` to a checksum of the tables, with exactly the records applied so far. All engines are asked after
    // the same record. Equal content must give an equal value, whatever its layout or the checkpoint that it came
    // from. No record is applied during the call. A failure only skips one comparison, and an empty text does so
    // silently.
    const char *(*digest_tables)(void *context, struct plimsoll_table_digest *digest);
    // Replaces `prepare_save`, and gets the directory that `write_view` will get. An engine links its unchanging files
    // here, before it can delete them. A linked file is read and sent only once, however many checkpoints have it.
    const char *(*prepare_save_in)(void *context, const char *directory, void **view);
    // With `last_bookmark`: makes the tables and their bookmark durable, with all records up to the last `flush`. The
    // log then drops these records without a checkpoint, and the engine saves only when another node, a backup or an
    // operator needs one. `last_bookmark` is called again after each sync, and must read the last bookmark from the
    // tables. `*is_declined` is false at the call. If the callback sets it or fails, the engine saves checkpoints
    // instead, and is not asked again. An empty text means "not now".
    const char *(*sync_tables)(void *context, bool *is_declined);
} plimsoll_engine_extras;

// A part of a record.
typedef struct plimsoll_part {
    // The bytes; may be null if `len` is 0.
    const uint8_t *bytes;
    // The length in bytes.
    size_t len;
} plimsoll_part;

// An engine for plimsoll_check_engine. Each function returns null on success, or else a text that says what failed.
// The fields from `first_seed` on may be 0.
typedef struct plimsoll_engine_check {
    // The structure's size in the caller's program. Later versions may add fields at its end.
    size_t size_bytes;
    // The first argument of `open` and `next_record`.
    void *context;
    // The engine's callbacks. They get the engine from `open` instead of their own `context`.
    const struct plimsoll_engine *engine;
    // Its further callbacks, which must include `digest_tables`.
    const struct plimsoll_engine_extras *extras;
    // Sets `*engine` to a new engine that keeps its files, if it has any, in the directory. It may get the same
    // directory again, as after a restart. Several engines exist at once.
    const char *(*open)(void *context, const char *directory, void **engine);
    // Frees an engine.
    void (*close)(void *engine);
    // Runs one transaction on a leading engine's tables, and sets `*record` to its record, which the library copies at
    // once. It chooses the transaction by the random number, and should use all tables and all kinds of writes.
    const char *(*next_record)(void *context, void *engine, uint64_t random, struct plimsoll_part *record);
    // The seed of the first run.
    uint64_t first_seed;
    // The number of runs, each with about 1,300 records. 0: two.
    uint64_t seeds;
    // The place for the engines' directories, which are deleted afterwards. Null: the temporary directory.
    const char *directory;
    // A node's checkpoint that an earlier release of the engine has saved. This release must be able to load it.
    const char *earlier_checkpoint;
    // The arguments, without the program's name, with which this program reaches the same call again, such as the
    // filter for one test. Null: the program's own arguments.
    const char *const *child_arguments;
    // The number of these arguments.
    size_t child_argument_count;
    // Leaves out the rules that need a child process.
    bool no_children;
} plimsoll_engine_check;

// A read that plimsoll_takeover_begin_read has begun. It holds no resource, so it may be copied, polled any number of
// times, or forgotten.
typedef struct plimsoll_read_ticket {
    // Has a meaning only for the takeover that has issued the ticket.
    uint64_t number;
} plimsoll_read_ticket;

// Options of an attachment. Fill them with plimsoll_stream_options_init first.
typedef struct plimsoll_stream_options {
    // The size of this structure in the caller's program, set by plimsoll_stream_options_init.
    size_t size_bytes;
    // plimsoll_stream_connect: the cluster's name, as in the node's configuration. plimsoll_stream_open ignores it.
    const char *cluster;
    // The session, which its records store. Must not be 0. It can attach to a shard only once at a time.
    uint64_t session;
    // The first record's serial number. Each next record has the next number. Default: 1.
    uint64_t first_serial;
    // Size of the submit ring: a power of two from 256 KiB to 64 MiB. Default: 4 MiB.
    size_t submit_ring_bytes;
    // Size of the completion ring, which also carries committed records. Same bounds and default.
    size_t completion_ring_bytes;
    // Microseconds that plimsoll_poll spins before it sleeps. Default: 20.
    uint32_t spin_us;
    // The shard, which is the stream. Default: 0.
    uint32_t shard;
} plimsoll_stream_options;

// The end of a request. A field that its status does not use is 0.
typedef struct plimsoll_completion {
    // The number that the caller gave to the request.
    uint64_t user_data;
    // PLIMSOLL_COMMITTED: the entry's term.
    uint64_t term;
    // PLIMSOLL_COMMITTED: the index of the record's last entry. PLIMSOLL_CONFIRMED: the index to read up to.
    uint64_t index;
    // PLIMSOLL_COMMITTED: the timestamp as submitted. PLIMSOLL_BEHIND: the stamp that the stream has reached.
    // PLIMSOLL_EPOCH_CLOSED: the epoch that accepts records.
    struct plimsoll_stamp stamp;
    // The outcome.
    plimsoll_status status;
    // PLIMSOLL_NOT_LEADER: the leader as far as this node knows; 0 if unknown.
    uint32_t leader;
} plimsoll_completion;

// A committed record of a stream, complete and with its checksum verified.
typedef struct plimsoll_record {
    // The term.
    uint64_t term;
    // The index; for a record in several entries, the last one's.
    uint64_t index;
    // The index of the record's first entry.
    uint64_t first_index;
    // The stamp, as submitted.
    struct plimsoll_stamp stamp;
    // The session that submitted it.
    uint64_t session;
    // The record's serial number in its session.
    uint64_t serial;
    // The record's bytes, valid until the next call of plimsoll_poll. They are not NUL-terminated.
    const uint8_t *bytes;
    // The record's length in bytes.
    size_t len;
} plimsoll_record;

// The node's role in a stream's shard, and whether the stream accepts records there. Without engine.streams the epoch
// is 0, and a leader takes records.
typedef struct plimsoll_role {
    // The node's term.
    uint64_t term;
    // The role.
    plimsoll_role_kind role;
    // The leader as far as the node knows; 0 if unknown.
    uint32_t leader;
    // The epoch that accepts records.
    uint32_t epoch;
    // The engine may begin transactions in the stream, with stamps beyond plimsoll_stream_stands_at. The epoch may end
    // without a transaction begun earlier. This does not mean that the node would accept a record.
    bool open;
    // The epoch is ending: submit every transaction begun in it, then call plimsoll_end_of_epoch.
    bool closing;
    // The node would have accepted a record of this epoch beyond the last stamp when it sent this report. It led the
    // shard, owed the epoch no cut, was neither stopping nor transferring leadership, and knew of no stream that had
    // ended the epoch. This promises nothing for the future: a submit may still be rejected, for lack of room or
    // because a rejected record must be resubmitted first. It is false while the epoch closes, although records of
    // transactions begun earlier are still accepted.
    bool takes_records;
} plimsoll_role;

// The content of an event. Its kind says which field is set.
typedef union plimsoll_event_data {
    // The end of a request.
    struct plimsoll_completion completion;
    // A committed record.
    struct plimsoll_record record;
    // The node's role.
    struct plimsoll_role role;
    // A watermark, or the last stamp of a closed epoch.
    struct plimsoll_stamp stamp;
} plimsoll_event_data;

// Something that has happened in a stream.
typedef struct plimsoll_event {
    // The kind of its content.
    plimsoll_event_kind kind;
    // Always 0.
    uint32_t reserved;
    // Its content.
    union plimsoll_event_data data;
} plimsoll_event;

// A record that a replica may replay.
typedef struct plimsoll_replayed_record {
    // The record's stamp.
    struct plimsoll_stamp stamp;
    // The record's stream.
    uint32_t shard;
    // Always 0.
    uint32_t reserved;
    // The record's bytes, valid until the next call of plimsoll_replica_poll. They are not NUL-terminated.
    const uint8_t *bytes;
    // The record's length in bytes.
    size_t len;
} plimsoll_replayed_record;

// The files of a client's certificate, for a cluster with TLS.
typedef struct plimsoll_tls_files {
    // The path of the authority's certificate.
    const char *ca;
    // The path of the client's certificate.
    const char *certificate;
    // The path of the client's private key.
    const char *key;
} plimsoll_tls_files;

// A transaction that every engine of the cluster applies.
typedef struct plimsoll_transaction {
    // The stamp that the submit has returned.
    struct plimsoll_stamp stamp;
    // The transaction. Valid until the next call on its reader.
    const uint8_t *bytes;
    // The transaction's length in bytes.
    size_t len;
    // The stream to which it was submitted.
    uint32_t stream;
    // Always 0.
    uint32_t reserved;
} plimsoll_transaction;

// The settings of one process in a run of the drop-in.
typedef struct plimsoll_mako_run {
    // The name of the process in Mako's files.
    const char *process;
    // The directory of all logs. The process uses shard-SHARD-RUN/PROCESS below it.
    const char *data_dir;
    // The space for each lane's log in MiB; 0 means 4096.
    uint64_t log_mib;
    // The shard of the engine. Each shard is a separate cluster.
    uint32_t shard;
    // The node's raft.election_timeout_ms; 0 means its default.
    uint32_t election_timeout_ms;
    // The number of lanes, the same in all processes.
    uint16_t lanes;
    // Whether the engine saves checkpoints. Otherwise a full log overwrites its oldest records.
    bool has_snapshots;
} plimsoll_mako_run;

#ifdef __cplusplus
extern "C" {
#endif // __cplusplus

// Returns the library's version, such as "0.1.0". The string is static. Any thread may call it.
const char *plimsoll_version(void);

// Returns a short text for a status, or for any other number. The string is static. Any thread may call it.
const char *plimsoll_status_text(int32_t status);

// Writes the text of this thread's last error: what failed, where, and what to do. Success does not clear it. Writes
// at most `capacity` bytes, including the terminating NUL. Returns the text's length without the NUL, also if `buffer`
// is null or `capacity` is 0. A text of more than 4096 bytes lacks its middle. Works also while the thread ends.
size_t plimsoll_last_error(char *buffer,
                           size_t capacity);

// Returns the cause of this thread's last error, if a takeover has not opened, has failed, or has not stopped in
// order. Success does not clear it.
plimsoll_takeover_cause plimsoll_last_takeover_cause(void);

// Passes the log lines of all nodes in this process to a callback, instead of standard error; null for standard error.
// After the call, the former callback does not run any more. Any thread may call it, but not from the callback.
plimsoll_status plimsoll_on_log(plimsoll_log_callback callback,
                                void *context);

// Starts a node in this process, with the configuration file at this path, as `plimsoll node` does. On PLIMSOLL_OK,
// `*node` is a new handle: free it with plimsoll_node_close. Blocks until the node is ready. A node with an empty data
// directory then waits for its cluster: see plimsoll_node_create. If a lane fails later,
// the whole node stops: its streams end, and plimsoll_node_close returns the reason. Any thread may call it.
plimsoll_status plimsoll_node_open(const char *config_path,
                                   struct plimsoll_node **node);

// Starts a node like plimsoll_node_open, with the configuration in this text. Relative paths in it start at the
// working directory. Any thread may call it.
plimsoll_status plimsoll_node_open_text(const char *config,
                                        struct plimsoll_node **node);

// Founds a cluster in the data directory of the configuration file at this path, as `plimsoll create` does. Call it
// once, for one voter, and only when a person asks for it: an empty directory may be a missing volume. With `empty`,
// each engine's first `load` replaces its tables by empty tables. A cluster with engine.streams needs that, or
// plimsoll_node_import instead; otherwise the call returns PLIMSOLL_CONFIG. PLIMSOLL_DATA_FOREIGN: the data directory
// already belongs to a cluster, and is unchanged. PLIMSOLL_DATA_DIR: the data directory or a device cannot be used.
// Any thread may call it.
plimsoll_status plimsoll_node_create(const char *config_path,
                                     bool empty);

// Founds a cluster like plimsoll_node_create, with the configuration in this text. Any thread may call it.
plimsoll_status plimsoll_node_create_text(const char *config, bool empty);

// Founds a cluster with an existing database in the data directory of the configuration file at this path, as
// `plimsoll import` does. `directory` holds files such as the engine's `save` writes; each engine's first `load` gets
// a copy of them. Call it for one voter only, before its first start. On PLIMSOLL_OK, `*id` is a digest of the files.
// PLIMSOLL_DATA_FOREIGN: the data directory already holds a log, and is
// unchanged. PLIMSOLL_CHECKPOINT: the files cannot be read, or cannot be a checkpoint. PLIMSOLL_DATA_DIR: the data
// directory or a device cannot be used. Blocks until the copy is durable. Any thread may call it.
plimsoll_status plimsoll_node_import(const char *config_path,
                                     const char *directory,
                                     uint64_t *id);

// Applies the members' addresses of the configuration file at this path, and reads its certificates, roles and Kafka
// passwords again, as `plimsoll node` does on SIGHUP. New connections use them, and established connections continue.
// Other keys take effect at the next start. PLIMSOLL_CONFIG: a file is invalid, the configuration belongs to another
// node, or the change needs a restart. Any thread may call it, but no signal handler.
plimsoll_status plimsoll_node_reload(const struct plimsoll_node *node,
                                     const char *config_path);

// Reloads like plimsoll_node_reload, with the configuration in this text. Relative paths in it start at the working
// directory. Any thread may call it, but no signal handler.
plimsoll_status plimsoll_node_reload_text(const struct plimsoll_node *node,
                                          const char *config);

// Stops the node and frees the handle, whatever the status; null is allowed. Blocks for a few seconds at most, until
// every submitted record has its outcome. Attached streams can still be polled for these outcomes.
// PLIMSOLL_DISK_FAILED, PLIMSOLL_PANICKED: the node had already stopped by itself. Any thread may call it while no
// other uses the handle.
plimsoll_status plimsoll_node_close(struct plimsoll_node *node);

// Returns the watermark that this node knows: everything up to it is committed in every registered stream. It covers
// records of its own epoch. After the epoch changes, records of the earlier epoch may be dead; the event
// PLIMSOLL_EVENT_EPOCH_CLOSED reports which ones live. Takes no lock and makes no system call. The value may go back
// when an epoch has just begun: keep the largest. Any thread may call it.
plimsoll_status plimsoll_node_watermark(const struct plimsoll_node *node,
                                        struct plimsoll_stamp *watermark);

// Returns the position of each registered stream, by ascending shard. Their minimum is the watermark. `*count` is the
// number of streams. PLIMSOLL_TOO_SMALL: only the first `capacity` were written. Any thread may call it.
plimsoll_status plimsoll_node_vector(const struct plimsoll_node *node,
                                     struct plimsoll_stream_stamp *stamps,
                                     size_t capacity,
                                     size_t *count);

// Creates the takeover of an engine at a node of this process. `options` may be null. On PLIMSOLL_OK, `*takeover` is a
// new handle: start it with plimsoll_takeover_start, and free it with plimsoll_takeover_close before the node is
// closed. PLIMSOLL_NO_STREAMS: the node lacks engine.streams. PLIMSOLL_CONFIG: the node cannot serve these options.
plimsoll_status plimsoll_takeover_open(const struct plimsoll_node *node,
                                       const struct plimsoll_takeover_options *options,
                                       struct plimsoll_takeover **takeover);

// Creates a takeover like plimsoll_takeover_open. `timeouts` may be null.
plimsoll_status plimsoll_takeover_open_with(const struct plimsoll_node *node,
                                            const struct plimsoll_takeover_options *options,
                                            const struct plimsoll_takeover_timeouts *timeouts,
                                            struct plimsoll_takeover **takeover);

// Creates a takeover like plimsoll_takeover_open, at a node in another process of this host. `config_path` is the
// node's configuration file, which must set engine.socket. Waits for `node_wait_ms` if the node does not run yet.
// PLIMSOLL_CONFIG: the file is invalid, or the node cannot be reached or used.
plimsoll_status plimsoll_takeover_connect(const char *config_path,
                                          const struct plimsoll_takeover_options *options,
                                          struct plimsoll_takeover **takeover);

// Creates a takeover like plimsoll_takeover_connect. `timeouts` may be null.
plimsoll_status plimsoll_takeover_connect_with(const char *config_path,
                                               const struct plimsoll_takeover_options *options,
                                               const struct plimsoll_takeover_timeouts *timeouts,
                                               struct plimsoll_takeover **takeover);

// Starts the thread that runs the engine's callbacks. The structure is copied; its context must stay valid until the
// takeover is stopped or closed. PLIMSOLL_NULL_ARGUMENT: a needed callback is null. PLIMSOLL_ENDED: the takeover was
// started or stopped before.
plimsoll_status plimsoll_takeover_start(const struct plimsoll_takeover *takeover,
                                        const struct plimsoll_engine *engine);

// Starts a takeover like plimsoll_takeover_start, with further callbacks. `extras` is copied, and may be null.
plimsoll_status plimsoll_takeover_start_with(const struct plimsoll_takeover *takeover,
                                             const struct plimsoll_engine *engine,
                                             const struct plimsoll_engine_extras *extras);

// Writes the fate of a submitted record. Waits for at most `timeout_us` while it is PLIMSOLL_FATE_PENDING. In a
// callback, a timeout other than 0 returns PLIMSOLL_REENTERED. With a timeout of 0, the call takes no lock.
plimsoll_status plimsoll_takeover_wait(const struct plimsoll_takeover *takeover,
                                       struct plimsoll_stamp stamp,
                                       uint64_t timeout_us,
                                       plimsoll_fate *fate);

// Waits like plimsoll_takeover_wait, and meanwhile applies the leading engine's safe records on this thread. That
// saves a hand-off between threads. The call may run the callbacks apply, apply_batch, store_bookmark, flush and
// digest_tables, so the thread must hold no lock that they need. They still run one at a time. In a callback, the call
// returns PLIMSOLL_REENTERED.
plimsoll_status plimsoll_takeover_wait_applying(const struct plimsoll_takeover *takeover,
                                                struct plimsoll_stamp stamp,
                                                uint64_t timeout_us,
                                                plimsoll_fate *fate);

// Writes the fate of a submitted record like plimsoll_takeover_wait, but does not wait until this engine has applied
// it: PLIMSOLL_FATE_SAFE means that the record is replicated and lives. A callback may wait here.
plimsoll_status plimsoll_takeover_wait_for_log(const struct plimsoll_takeover *takeover,
                                               struct plimsoll_stamp stamp,
                                               uint64_t timeout_us,
                                               plimsoll_fate *fate);

// Writes the epoch in which submits are accepted now. PLIMSOLL_NOT_LEADER: there is none. Reports a loss at once, also
// before stop_leading has run.
plimsoll_status plimsoll_takeover_submit_epoch(const struct plimsoll_takeover *takeover,
                                               uint32_t *epoch);

// Writes the epoch in which the engine leads. Waits for at most `timeout_us` until start_leading has returned.
// PLIMSOLL_NOT_LEADER: the engine does not lead. In a callback, a timeout other than 0 returns PLIMSOLL_REENTERED.
// This is a hint: another engine may have begun to lead a moment ago. Only PLIMSOLL_FATE_SAFE and
// plimsoll_takeover_confirm_read allow an answer to a client. With a timeout of 0, the call takes no lock.
plimsoll_status plimsoll_takeover_leading(const struct plimsoll_takeover *takeover,
                                          uint64_t timeout_us,
                                          uint32_t *epoch);

// Waits until the tables hold every record that any engine had applied or reported as safe before this call. A
// read-only transaction that begins after PLIMSOLL_OK is linearizable, on the leader and on a follower. Writes nothing
// and trusts no clock; concurrent callers share a round trip. PLIMSOLL_BUSY: not confirmed within `timeout_us`.
// PLIMSOLL_ENDED: the takeover has ended. PLIMSOLL_REENTERED: the call is in a callback.
plimsoll_status plimsoll_takeover_confirm_read(const struct plimsoll_takeover *takeover,
                                               uint64_t timeout_us);

// Writes the id of the node that leads shard 0, as far as this node knows; 0 if unknown.
plimsoll_status plimsoll_takeover_leader(const struct plimsoll_takeover *takeover, uint32_t *node);

// Writes the stamp up to which all live records are applied and flushed. Takes no lock.
plimsoll_status plimsoll_takeover_applied(const struct plimsoll_takeover *takeover,
                                          struct plimsoll_stamp *stamp);

// Writes whether this engine has caught up: a leader is known, and its committed records are applied here. A hint.
// A follower's first call only begins the check, and writes false.
plimsoll_status plimsoll_takeover_caught_up(const struct plimsoll_takeover *takeover,
                                            bool *is_caught_up);

// Makes this engine the leader as soon as it has caught up. Records that the former leader submits during the change
// may die. Returns at once.
plimsoll_status plimsoll_takeover_request_lead(const struct plimsoll_takeover *takeover);

// Withdraws plimsoll_takeover_request_lead, unless the change has begun.
plimsoll_status plimsoll_takeover_cancel_lead_request(const struct plimsoll_takeover *takeover);

// Requests a checkpoint, besides the automatic ones. Returns at once.
plimsoll_status plimsoll_takeover_request_checkpoint(const struct plimsoll_takeover *takeover);

// Returns PLIMSOLL_ENDED if the takeover has failed. plimsoll_last_error then has the reason.
plimsoll_status plimsoll_takeover_check(const struct plimsoll_takeover *takeover);

// Stops the takeover: rejects further submits, waits for at most `timeout_us` until the submitted records are safe,
// and applies the committed records. No callback runs afterwards. PLIMSOLL_ENDED: the takeover has stopped, but it had
// failed before, or records are left without a fate. PLIMSOLL_REENTERED: the call is in a callback, and does nothing.
plimsoll_status plimsoll_takeover_stop(const struct plimsoll_takeover *takeover,
                                       uint64_t timeout_us);

// Stops the takeover like plimsoll_takeover_stop with a timeout of 5 s, and frees the handle; null is allowed. Only
// with PLIMSOLL_REENTERED does the handle stay. No other thread of the engine may use it: this is not detected.
plimsoll_status plimsoll_takeover_close(struct plimsoll_takeover *takeover);

// Copies and submits a record of 1 byte to 64 MiB, and writes its stamp. Stamps follow the order of the submits over
// all streams, and a record lives only if all earlier records of its epoch do. So submit a transaction before others
// can read its writes. `epoch` is the epoch in which the transaction has begun. PLIMSOLL_NOT_LEADER: the engine does
// not lead in it; after start_leading, that is final for the epoch. Waits while the stream's buffer is full.
plimsoll_status plimsoll_takeover_submit(const struct plimsoll_takeover *takeover,
                                         uint32_t stream,
                                         uint32_t epoch,
                                         const uint8_t *bytes,
                                         size_t len,
                                         struct plimsoll_stamp *stamp);

// Joins at most PLIMSOLL_PARTS_MAX parts into one record, and submits it like plimsoll_takeover_submit. Does not wait
// for room. PLIMSOLL_BUSY: the stream's buffer is full; retry.
plimsoll_status plimsoll_takeover_try_submit(const struct plimsoll_takeover *takeover,
                                             uint32_t stream,
                                             uint32_t epoch,
                                             const struct plimsoll_part *parts,
                                             size_t count,
                                             struct plimsoll_stamp *stamp);

// Submits a record like plimsoll_takeover_try_submit, and says that more records follow. With bundles, the records
// then leave together: at plimsoll_takeover_send_submitted, at the next usual submit, or when a thread waits for a
// fate. If the program forgets that, the takeover sends them after about 10 ms.
plimsoll_status plimsoll_takeover_try_submit_more(const struct plimsoll_takeover *takeover,
                                                  uint32_t stream,
                                                  uint32_t epoch,
                                                  const struct plimsoll_part *parts,
                                                  size_t count,
                                                  struct plimsoll_stamp *stamp);

// Sends the records of plimsoll_takeover_try_submit_more. An event loop calls it before it sleeps.
plimsoll_status plimsoll_takeover_send_submitted(const struct plimsoll_takeover *takeover);

// Tests an engine's functions without nodes: see docs/engines.md. PLIMSOLL_CHECK_FAILED: plimsoll_last_error names the
// broken rule, the seed and the stamp. The check starts this program again as a child, which ends within this call.
// Whatever the program does before the call therefore happens in each child, too.
plimsoll_status plimsoll_check_engine(const struct plimsoll_engine_check *check);

// Tells the other engines and operators where this engine serves its clients, for example "db1:5432". Plimsoll never
// connects to it. An empty text withdraws the address. PLIMSOLL_BAD_ARGUMENT: the text has more than 255 bytes, or
// other characters than visible ASCII.
plimsoll_status plimsoll_takeover_advertise(const struct plimsoll_takeover *takeover,
                                            const char *address);

// Writes the address that the leading engine advertises, as far as the own node knows, and a NUL. The text is empty if
// no engine leads, or it advertises no address. PLIMSOLL_TOO_SMALL: the text does not fit. PLIMSOLL_ADDRESS_BYTES is
// always enough.
plimsoll_status plimsoll_takeover_leader_address(const struct plimsoll_takeover *takeover,
                                                 char *buffer,
                                                 size_t capacity);

// Writes whether the engine's digest has differed from the digests of a majority. The engine then does not lead, saves
// no checkpoint and confirms no read, until `plimsoll resync` has replaced its tables or they agree again.
plimsoll_status plimsoll_takeover_diverged(const struct plimsoll_takeover *takeover,
                                           bool *has_diverged);

// Creates a descriptor for an event loop. Each loop needs a watch of its own. A new watch is readable. On PLIMSOLL_OK,
// `*watch` is a new handle: free it with plimsoll_watch_close, before or after the takeover. PLIMSOLL_REFUSED_SYSTEM:
// the system provides no descriptor.
plimsoll_status plimsoll_takeover_watch(const struct plimsoll_takeover *takeover,
                                        struct plimsoll_watch **watch);

// Writes the watch's descriptor, for poll or epoll. It stays the same until plimsoll_watch_close. Do not close it.
plimsoll_status plimsoll_watch_descriptor(const struct plimsoll_watch *watch,
                                          int32_t *descriptor);

// Makes the watch's descriptor unreadable until the next change. Never blocks. Reading 8 bytes from the descriptor
// does the same.
plimsoll_status plimsoll_watch_clear(const struct plimsoll_watch *watch);

// Clears the descriptor like plimsoll_watch_clear, and applies the leading engine's safe records on this thread, by
// the rules of plimsoll_takeover_wait_applying. The next commit then makes the descriptor readable directly, so call
// this whenever the descriptor is readable. In a callback, and beside a node in another process, the call only clears
// the descriptor.
plimsoll_status plimsoll_watch_apply(const struct plimsoll_watch *watch);

// Closes the watch's descriptor, and frees the handle; null is allowed. No other thread may use the watch: this is not
// detected.
plimsoll_status plimsoll_watch_close(struct plimsoll_watch *watch);

// Begins to confirm a read as plimsoll_takeover_confirm_read does, and returns at once. Pass the ticket to
// plimsoll_takeover_poll_read. Reads are confirmed in the order in which they began.
plimsoll_status plimsoll_takeover_begin_read(const struct plimsoll_takeover *takeover,
                                             struct plimsoll_read_ticket *ticket);

// Returns at once whether a read is confirmed. On PLIMSOLL_OK, a read-only transaction that begins now is
// linearizable, and `*applied` is the stamp up to which the records are applied. PLIMSOLL_BUSY: the read is not
// confirmed yet, which lasts for as long as no leader with a majority answers. PLIMSOLL_ENDED: the takeover has ended.
// PLIMSOLL_BAD_ARGUMENT: this takeover has not issued the ticket.
plimsoll_status plimsoll_takeover_poll_read(const struct plimsoll_takeover *takeover,
                                            struct plimsoll_read_ticket ticket,
                                            struct plimsoll_stamp *applied);

// Writes whether the takeover has failed, or plimsoll_takeover_stop has ended it. plimsoll_takeover_check tells the
// two apart. Takes no lock.
plimsoll_status plimsoll_takeover_ended(const struct plimsoll_takeover *takeover,
                                        bool *has_ended);

// Gives the caller a stream for itself. On PLIMSOLL_OK, `*owned` is a new handle: free it with plimsoll_owned_close,
// before or after the takeover. Until then, other submits to the stream return PLIMSOLL_BAD_ARGUMENT. The engine need
// not lead. PLIMSOLL_CONFIG: the stream does not exist or has an owner, or the takeover has ended.
plimsoll_status plimsoll_takeover_own_stream(const struct plimsoll_takeover *takeover,
                                             uint32_t stream,
                                             struct plimsoll_owned_stream **owned);

// Writes the length of the longest record that plimsoll_owned_reserve accepts: almost 1 MiB with the default options.
plimsoll_status plimsoll_owned_len_max(const struct plimsoll_owned_stream *owned,
                                       size_t *len);

// Reserves room for a record of at most `len` bytes, aligned to 64 bytes. Write the record at `*bytes`, then call
// plimsoll_owned_publish. The next reserve or submit gives up a room that was not published. Other streams do not wait
// for the room. `epoch` is the epoch in which the transaction has begun. If the buffer is full, or earlier records
// must be resubmitted, the call waits if `waits` is true, and otherwise returns PLIMSOLL_BUSY. Callbacks do not wait.
// PLIMSOLL_NOT_LEADER: the engine does not lead in `epoch`. PLIMSOLL_SIZE: see plimsoll_owned_len_max.
plimsoll_status plimsoll_owned_reserve(struct plimsoll_owned_stream *owned,
                                       uint32_t epoch,
                                       size_t len,
                                       bool waits,
                                       uint8_t **bytes);

// Submits the first `len` bytes of the reserved room as a record, and writes its stamp, as plimsoll_takeover_submit
// does. Never waits for room. Do not write to the room afterwards, whatever the status. PLIMSOLL_NOT_LEADER: the
// engine does not lead in the room's epoch any more. PLIMSOLL_BAD_ARGUMENT: no room is reserved. PLIMSOLL_SIZE: `len`
// is 0, or exceeds the room.
plimsoll_status plimsoll_owned_publish(struct plimsoll_owned_stream *owned,
                                       size_t len,
                                       struct plimsoll_stamp *stamp);

// Copies a record of 1 byte to 64 MiB into the stream, and writes its stamp, as plimsoll_takeover_submit does. `waits`
// is as for plimsoll_owned_reserve. `bytes` must not point into a room of this stream.
plimsoll_status plimsoll_owned_submit(struct plimsoll_owned_stream *owned,
                                      uint32_t epoch,
                                      const uint8_t *bytes,
                                      size_t len,
                                      bool waits,
                                      struct plimsoll_stamp *stamp);

// Gives the stream back and frees the handle; null is allowed. The published records still commit.
plimsoll_status plimsoll_owned_close(struct plimsoll_owned_stream *owned);

// Fills in the defaults. The caller must still set the session, and for plimsoll_stream_connect the cluster.
// `size_bytes` is the structure's size in the caller's program. Later versions may add fields at its end; programs
// that were built before get the defaults. PLIMSOLL_SIZE: the program was built for a later version than this library.
// Any thread may call it.
plimsoll_status plimsoll_stream_options_init(struct plimsoll_stream_options *options,
                                             size_t size_bytes);

// Opens a stream at a node of this process. On PLIMSOLL_OK, `*stream` is a new handle: free it with
// plimsoll_stream_close. The node may be closed before the stream. Any thread may call it.
plimsoll_status plimsoll_stream_open(const struct plimsoll_node *node,
                                     const struct plimsoll_stream_options *options,
                                     struct plimsoll_stream **stream);

// Opens a stream at a node on this host, through the socket named engine.socket in the node's configuration.
// `options->cluster` must be set. On PLIMSOLL_OK, `*stream` is a new handle: free it with plimsoll_stream_close. Any
// thread may call it.
plimsoll_status plimsoll_stream_connect(const char *socket_path,
                                        const struct plimsoll_stream_options *options,
                                        struct plimsoll_stream **stream);

// Attaches again after PLIMSOLL_ENDED, when the node has restarted; does nothing while the stream is attached. The
// stream continues where it was. Outstanding requests remain so until plimsoll_poll reports their end. Replies that
// were not polled are lost, and those requests end as PLIMSOLL_UNKNOWN. An open reservation is dropped with its bytes.
// Blocks for at most a second, until the node has released the old attachment.
plimsoll_status plimsoll_stream_reattach(struct plimsoll_stream *stream);

// Detaches and frees the handle; null is allowed. Outstanding records may still be committed, but nothing reports it.
// An open reservation is dropped. Returns PLIMSOLL_REENTERED and closes nothing if the stream is in use. After
// PLIMSOLL_OK the handle must not be used again.
plimsoll_status plimsoll_stream_close(struct plimsoll_stream *stream);

// Reserves room for a record of `len` bytes in the ring itself. Write the record at `*bytes`, then call
// plimsoll_publish or plimsoll_abandon. The room is valid until then, or until the stream is closed or reattached.
// Until then other requests and polls return PLIMSOLL_RESERVED. PLIMSOLL_BUSY: the ring is full, poll and retry.
// PLIMSOLL_SIZE: the record is longer than 1,048,512 bytes or half the ring; use plimsoll_submit. Makes no system
// call.
//
plimsoll_status plimsoll_reserve(struct plimsoll_stream *stream,
                                 size_t len,
                                 uint8_t **bytes);

// Submits the reserved record. `acks` is a plimsoll_acks. Its completion will have `user_data`, which may be any
// number. Ends the reservation, also on PLIMSOLL_ENDED, when nothing was submitted. Makes no system call unless the
// node's lane sleeps and must be woken.
plimsoll_status plimsoll_publish(struct plimsoll_stream *stream,
                                 uint64_t timestamp,
                                 uint32_t epoch,
                                 uint32_t acks,
                                 uint64_t user_data);

// Drops the reservation and submits nothing.
plimsoll_status plimsoll_abandon(struct plimsoll_stream *stream);

// Copies a record of 1 byte to 64 MiB into the ring and submits it. `acks` is a plimsoll_acks. Its completion will
// have `user_data`, which may be any number. `bytes` is not read after the call returns. PLIMSOLL_BUSY: the ring is
// full, poll and retry. A record longer than 1,048,512 bytes is split, and the call waits for room between its parts.
plimsoll_status plimsoll_submit(struct plimsoll_stream *stream,
                                const uint8_t *bytes,
                                size_t len,
                                uint64_t timestamp,
                                uint32_t epoch,
                                uint32_t acks,
                                uint64_t user_data);

// Returns the number of requests whose end was not reported yet.
plimsoll_status plimsoll_outstanding(struct plimsoll_stream *stream, size_t *count);

// Returns the serial number of the next record.
plimsoll_status plimsoll_next_serial(struct plimsoll_stream *stream, uint64_t *serial);

// Returns the stamp that the stream has reached in the epoch that accepts records, as last reported. New transactions
// need a later stamp. A timestamp of UINT64_MAX means that the stream has ended that epoch, or ended for good. Zero
// means that the epoch has no record yet, or that nothing was reported yet.
plimsoll_status plimsoll_stream_stands_at(struct plimsoll_stream *stream,
                                          struct plimsoll_stamp *stamp);

// Writes the events that have arrived, oldest first. If there are none, waits for at most `timeout_us`: spins first
// (see plimsoll_stream_options), then sleeps. `*count` is the number of events, and may be 0: after the timeout, after
// plimsoll_wake, if what has arrived is no event, and on errors. With a timeout of 0 it never blocks and makes no
// system call; such calls alone do not notice that a node in another process was killed. PLIMSOLL_ENDED: the node is
// gone, and all events were delivered; call plimsoll_stream_reattach. PLIMSOLL_COMPACTED: the log has dropped the next
// records; call plimsoll_follow again.
plimsoll_status plimsoll_poll(struct plimsoll_stream *stream,
                              struct plimsoll_event *events,
                              size_t capacity,
                              uint64_t timeout_us,
                              size_t *count);

// Follows the stream: plimsoll_poll then delivers its committed records from this index on, of all sessions, also
// after plimsoll_stream_reattach. The first index is 1; 0 means the first one that the node's log still holds. The
// next records are requested only after the last ones were read, so a slow reader delays nobody else.
// PLIMSOLL_FOLLOWED: the stream is already followed.
plimsoll_status plimsoll_follow(struct plimsoll_stream *stream,
                                uint64_t from_index);

// Creates a waker that ends the wait of plimsoll_poll on this stream. On PLIMSOLL_OK, `*waker` is a new handle: free
// it with plimsoll_waker_close, before or after closing the stream. Only the thread that uses the stream may call it.
plimsoll_status plimsoll_stream_waker(struct plimsoll_stream *stream,
                                      struct plimsoll_waker **waker);

// Ends the current wait of the stream or replica, or else the next one. Several calls before a wait end only one wait.
// Does nothing if the stream or replica is closed. Makes a system call only if the thread sleeps. Any number of
// threads may call it at once, but no signal handler.
plimsoll_status plimsoll_wake(const struct plimsoll_waker *waker);

// Frees the handle; null is allowed. Any thread may call it, but no other thread may be in plimsoll_wake with it: this
// is not detected. The handle must not be used again.
plimsoll_status plimsoll_waker_close(struct plimsoll_waker *waker);

// Registers a stream: from now on the watermark waits for it. It accepts records beyond the stamp that the registry
// stream has reached. `registry` is the stream of shard 0, which must register itself first. Ends as
// PLIMSOLL_COMMITTED. PLIMSOLL_UNREGISTERED: the registry stream is not registered or has ended. PLIMSOLL_BUSY: a new
// leader is catching up or an epoch is ending; retry.
plimsoll_status plimsoll_register_stream(struct plimsoll_stream *registry,
                                         uint32_t shard,
                                         uint64_t user_data);

// Promises that this stream will submit nothing more at or before this stamp, so that an idle stream does not delay
// the watermark. Await outstanding records first: one that is rejected is given up by this call. Ends as
// PLIMSOLL_COMMITTED.
plimsoll_status plimsoll_advance(struct plimsoll_stream *stream,
                                 uint64_t timestamp,
                                 uint32_t epoch,
                                 uint64_t user_data);

// Ends the stream for good: nothing more may be submitted to it. Ends as PLIMSOLL_COMMITTED.
plimsoll_status plimsoll_end_of_stream(struct plimsoll_stream *stream, uint64_t user_data);

// Reports that every transaction begun in this epoch was submitted to this stream. This ends the epoch in all other
// streams, too: see `closing` of plimsoll_role. Ends as PLIMSOLL_COMMITTED.
plimsoll_status plimsoll_end_of_epoch(struct plimsoll_stream *stream,
                                      uint32_t epoch,
                                      uint64_t user_data);

// Reports that transactions begun in this epoch may be lost, because the thread that began them has died. Repeat it
// with the open epoch that each role reports until one call ends as PLIMSOLL_COMMITTED, and begin no transaction
// before. Later records of other streams in that epoch are then dead on every node.
plimsoll_status plimsoll_cut_epoch(struct plimsoll_stream *stream,
                                   uint32_t epoch,
                                   uint64_t user_data);

// Transfers leadership of the stream's shard to another node. Ends as PLIMSOLL_ACCEPTED when the transfer has begun; a
// role reports its end. Until then, for an election timeout at most, the shard accepts no records. PLIMSOLL_BUSY: the
// target has been silent for an election timeout.
plimsoll_status plimsoll_transfer(struct plimsoll_stream *stream,
                                  uint32_t to_node,
                                  uint64_t user_data);

// Lets all nodes drop the shard's entries up to `through`. Call it once their effect is saved elsewhere. Ends as
// PLIMSOLL_COMMITTED, or as PLIMSOLL_ACCEPTED if they were released before. PLIMSOLL_BUSY: they are not all committed
// as far as the leader knows, or the log lacks room; retry. PLIMSOLL_INVALID: the log has no such entry, or the node
// serves streams.
plimsoll_status plimsoll_release(struct plimsoll_stream *stream,
                                 uint64_t through,
                                 uint64_t user_data);

// Asks for the index up to which a reader must read to see everything acknowledged before this call. A majority
// confirms it. Ends as PLIMSOLL_CONFIRMED.
plimsoll_status plimsoll_read_index(struct plimsoll_stream *stream,
                                    uint64_t user_data);

// Follows all shards of a node of this process, from the beginning of their logs: see also plimsoll_replica_resume.
// Shards that are reserved for Kafka clients are left out.
// `session` is as in plimsoll_stream_options; no stream of these shards may use the same one. `bytes_max` bounds the
// records of each stream that wait for the watermark, counting 64 extra bytes per record. A full one is read again
// when the watermark moves. On PLIMSOLL_OK, `*replica` is a new handle: free it with plimsoll_replica_close. Any
// thread may call it.
plimsoll_status plimsoll_replica_open(const struct plimsoll_node *node,
                                      size_t bytes_max,
                                      uint64_t session,
                                      struct plimsoll_replica **replica);

// Follows the shards 0 to `shards` - 1 of a node on this host, through the socket named engine.socket in its
// configuration. `options->cluster` and `options->session` must be set; `options->shard` is ignored. `bytes_max` and
// `*replica` are as in plimsoll_replica_open. Any thread may call it.
plimsoll_status plimsoll_replica_connect(const char *socket_path,
                                         const struct plimsoll_stream_options *options,
                                         uint32_t shards,
                                         size_t bytes_max,
                                         struct plimsoll_replica **replica);

// Writes the next records that may be replayed: each stream in order, nothing beyond the watermark, and no dead
// records of a closed epoch. Streams are not ordered among each other: for each key, the record with the highest stamp
// wins. If there are none, waits for at most `timeout_us` until the node's lanes have something. `*count` is the
// number of records, and may be 0: after the timeout, after plimsoll_wake, if what has arrived may not be replayed
// yet, and on errors. PLIMSOLL_ENDED: the node is gone; call plimsoll_replica_reattach. PLIMSOLL_COMPACTED: the log
// has dropped the next records; call plimsoll_replica_resume.
plimsoll_status plimsoll_replica_poll(struct plimsoll_replica *replica,
                                      struct plimsoll_replayed_record *records,
                                      size_t capacity,
                                      uint64_t timeout_us,
                                      size_t *count);

// Creates a waker that ends the wait of plimsoll_replica_poll on this replica. On PLIMSOLL_OK, `*waker` is a new
// handle: free it with plimsoll_waker_close, before or after closing the replica. Call it from the thread that uses
// the replica.
plimsoll_status plimsoll_replica_waker(struct plimsoll_replica *replica,
                                       struct plimsoll_waker **waker);

// Returns the watermark of the logs as far as this replica has read them: everything up to it is committed in every
// registered stream, although some of it may still wait for plimsoll_replica_poll: it was all delivered if the last
// poll returned no record. It covers records of its own epoch. After the epoch changes, records of the earlier epoch
// may be dead; plimsoll_replica_poll delivers only those that live. The watermark is zero from
// plimsoll_replica_resume until the next successful poll.
plimsoll_status plimsoll_replica_watermark(struct plimsoll_replica *replica,
                                           struct plimsoll_stamp *watermark);

// Attaches again after PLIMSOLL_ENDED, and continues where it was. Does nothing while the replica is attached.
plimsoll_status plimsoll_replica_reattach(struct plimsoll_replica *replica);

// Detaches and frees the handle; null is allowed. Returns PLIMSOLL_REENTERED and closes nothing if the replica is in
// use. After PLIMSOLL_OK the handle must not be used again.
plimsoll_status plimsoll_replica_close(struct plimsoll_replica *replica);

// Starts a checkpoint of the engine's tables, which covers everything that the replica has delivered so far. On
// PLIMSOLL_OK, `directory` holds the path of a new directory. Write the tables there as they are now, into files, and
// then call plimsoll_checkpoint_save. The tables may also be written while the replica goes on. It then delivers some
// records again that they already contain, after plimsoll_replica_resume. Replaces a checkpoint that was not saved.
// Call it from the thread that uses the replica.
plimsoll_status plimsoll_checkpoint_begin(struct plimsoll_replica *replica,
                                          char *directory,
                                          size_t capacity);

// Finishes the checkpoint: makes its files durable and computes their checksums. The node's log may then drop the
// records that it covers. PLIMSOLL_NOT_RESERVED: no checkpoint was started. PLIMSOLL_CHECKPOINT: it was not saved;
// start another one. Reads all its files, so it may take long. Call it as plimsoll_checkpoint_begin.
plimsoll_status plimsoll_checkpoint_save(struct plimsoll_replica *replica);

// Continues after the newest checkpoint of the node. On PLIMSOLL_OK, `directory` holds the path of its files: load the
// tables from there before the next plimsoll_replica_poll. The files stay until the next call, or until the replica is
// closed. An empty path means that there is no checkpoint, or only one that has proved too old; the replica is then
// unchanged. Call it after opening the replica. Call it also after PLIMSOLL_COMPACTED, and again while
// plimsoll_replica_poll returns that: the node is fetching a newer checkpoint. PLIMSOLL_CHECKPOINT: the checkpoint is
// damaged or cannot be read, and the replica is unchanged. Call it from the thread that uses the replica.
plimsoll_status plimsoll_replica_resume(struct plimsoll_replica *replica,
                                        char *directory,
                                        size_t capacity);

// Connects to the cluster of a configuration file: a client's file, or any node's. On PLIMSOLL_OK, `*client` is a new
// handle: free it with plimsoll_client_close. PLIMSOLL_UNREACHABLE: no node has answered within 10 s.
plimsoll_status plimsoll_client_open(const char *config_path,
                                     struct plimsoll_client **client);

// Connects like plimsoll_client_open, to the cluster with this name. `members` has the client address of one or more
// nodes, as in "db1:7200,db2:7200". `tls` is null for a cluster without TLS. `deadline_ms` limits the search for a
// leader, and again the wait for its answer; 0 means 10 s.
plimsoll_status plimsoll_client_connect(const char *cluster,
                                        const char *members,
                                        const struct plimsoll_tls_files *tls,
                                        uint32_t deadline_ms,
                                        struct plimsoll_client **client);

// Sets whether a failed record also fails the later records of its shard that are submitted before the failure is
// returned. That is the default, and leaves no gap: these records end as PLIMSOLL_WITHDRAWN, or the leader rejects
// them for the same reason. PLIMSOLL_BAD_ARGUMENT: the client has already submitted a record.
plimsoll_status plimsoll_client_set_strict_order(struct plimsoll_client *client,
                                                 bool is_strict);

// Appends a record, and waits until a quorum has it. Then `*index` is its index in the shard. Any other outcome is the
// returned status. After PLIMSOLL_UNKNOWN the record may be in the log; after any other status it is not.
plimsoll_status plimsoll_client_append(struct plimsoll_client *client,
                                       uint32_t shard,
                                       const uint8_t *bytes,
                                       size_t len,
                                       uint64_t *index);

// Copies a record, which the next plimsoll_client_poll sends. Never blocks. `acks` is a plimsoll_acks. PLIMSOLL_BUSY:
// 4096 records or 80 MiB are outstanding; poll, then retry.
plimsoll_status plimsoll_client_submit(struct plimsoll_client *client,
                                       uint32_t shard,
                                       const uint8_t *bytes,
                                       size_t len,
                                       uint32_t acks,
                                       uint64_t user_data);

// Sends the submitted records, and waits up to `timeout_us` for an outcome. Writes up to `capacity` completions, and
// their number to `*count`. A record that the client's role forbids ends as PLIMSOLL_INVALID.
plimsoll_status plimsoll_client_poll(struct plimsoll_client *client,
                                     uint64_t timeout_us,
                                     struct plimsoll_completion *completions,
                                     size_t capacity,
                                     size_t *count);

// Lets all nodes drop the shard's entries up to the index `through`, which must be committed. Waits until the release
// has committed. A node keeps the entries until its log needs the space.
plimsoll_status plimsoll_client_release(struct plimsoll_client *client,
                                        uint32_t shard,
                                        uint64_t through);

// Lets the engine beside a node save a checkpoint, and waits for at most `timeout_us` until that is durable.
// PLIMSOLL_BUSY: the node has no new checkpoint; plimsoll_last_error says why.
plimsoll_status plimsoll_client_save_checkpoint(struct plimsoll_client *client,
                                                uint32_t node,
                                                uint64_t timeout_us);

// Replaces the tables of the engine beside `node` by the tables of the engine beside `source`, as `plimsoll resync`
// does, and waits for at most `timeout_us`. PLIMSOLL_BUSY: a step has not succeeded; plimsoll_last_error says why.
plimsoll_status plimsoll_client_resync_engine(struct plimsoll_client *client,
                                              uint32_t node,
                                              uint32_t source,
                                              uint64_t timeout_us);

// Writes a descriptor that is readable when plimsoll_client_poll has work, for an event loop. It does not signal
// timers: poll every few milliseconds while records are outstanding, and again after a poll that filled its array.
plimsoll_status plimsoll_client_descriptor(struct plimsoll_client *client,
                                           int32_t *descriptor);

// Closes the connections and frees the handle; null is allowed. Outstanding records may still commit. Returns
// PLIMSOLL_REENTERED and closes nothing if the client is in use.
plimsoll_status plimsoll_client_close(struct plimsoll_client *client);

// Opens a reader of the client's cluster, from this index on; the first is 1. With 0, it begins at the oldest record
// that a node still has. Asks the shard's leader how much is committed. On PLIMSOLL_OK, `*reader` is a new handle:
// free it with plimsoll_reader_close. It has connections of its own, so it may outlive the client, and run on another
// thread.
plimsoll_status plimsoll_reader_open(struct plimsoll_client *client,
                                     uint32_t shard,
                                     uint64_t from_index,
                                     struct plimsoll_reader **reader);

// Waits up to `timeout_us` for the next record, and sets `*found`. Records that had committed before
// plimsoll_reader_open are found whatever the timeout. The record's bytes are valid until the next call on the reader.
// PLIMSOLL_COMPACTED: the nodes have dropped the next record. No error skips a record.
plimsoll_status plimsoll_reader_next(struct plimsoll_reader *reader,
                                     uint64_t timeout_us,
                                     struct plimsoll_record *record,
                                     bool *found);

// Closes the connections and frees the handle; null is allowed. Returns PLIMSOLL_REENTERED and closes nothing if the
// reader is in use.
plimsoll_status plimsoll_reader_close(struct plimsoll_reader *reader);

// Opens a reader of the transactions of the client's cluster, from the stamp `*from` on. With null, it begins with the
// oldest stamp from which the log has all transactions. Asks the leaders how much is committed. On PLIMSOLL_OK,
// `*reader` is a new handle: free it with plimsoll_transactions_close. It has connections of its own, so it may
// outlive the client, and run on another thread. PLIMSOLL_NO_STREAMS: the cluster serves no engine.
plimsoll_status plimsoll_transactions_open(struct plimsoll_client *client,
                                           const struct plimsoll_stamp *from,
                                           struct plimsoll_transactions **reader);

// Waits up to `timeout_us` for the next transaction, and sets `*found`. Transactions that were safe before
// plimsoll_transactions_open are found whatever the timeout. No error skips a transaction.
//
// PLIMSOLL_COMPACTED: the log no longer has all transactions that come next. `transaction->stamp` is then the stamp
// from which it has all of them, for plimsoll_transactions_seek.
//
// PLIMSOLL_INVALID: the reader's stamp is from another history, or from an epoch that the cluster has not reached.
// Or the cluster was restored or imported, and the stamp came without a history: use plimsoll_transactions_resume.
plimsoll_status plimsoll_transactions_next(struct plimsoll_transactions *reader,
                                           uint64_t timeout_us,
                                           struct plimsoll_transaction *transaction,
                                           bool *found);

// Continues with the first transaction whose stamp is `*from` or later. With null, continues with the oldest stamp
// from which the log has all transactions.
plimsoll_status plimsoll_transactions_seek(struct plimsoll_transactions *reader,
                                           const struct plimsoll_stamp *from);

// Sets `*history` to the id of the cluster's history. Save it with your stamp, for plimsoll_transactions_resume. Fails
// if no node knows the id within `timeout_us`, as before the cluster's first election.
plimsoll_status plimsoll_transactions_history(struct plimsoll_transactions *reader,
                                              uint64_t timeout_us,
                                              uint64_t *history);

// Continues with the first transaction whose stamp is `from` or later. `history` is the id that was saved with the
// stamp. Reads return PLIMSOLL_INVALID if the cluster has another history, because a restored or imported cluster
// gives the same stamps to other transactions.
plimsoll_status plimsoll_transactions_resume(struct plimsoll_transactions *reader,
                                             uint64_t history,
                                             struct plimsoll_stamp from);

// Closes the connections and frees the handle; null is allowed. Returns PLIMSOLL_REENTERED and closes nothing if the
// reader is in use.
plimsoll_status plimsoll_transactions_close(struct plimsoll_transactions *reader);

// Opens a writer in the client's cluster, and replaces the shard's earlier writer. From then on, the shard takes no
// records of plain clients. On PLIMSOLL_OK, `*last` is the number of the shard's last record, or 0. `*writer` is a new
// handle with connections of its own: free it with plimsoll_writer_close. PLIMSOLL_REFUSED_VERSION: the leader runs
// release 0.1.3, and waits for a member; upgrade or start the node that the error names.
plimsoll_status plimsoll_writer_open(struct plimsoll_client *client,
                                     uint32_t shard,
                                     uint64_t *last,
                                     struct plimsoll_writer **writer);

// Appends the record with this number, and waits until it has committed. Returns PLIMSOLL_OK at once if the shard has
// that number already. PLIMSOLL_BAD_ARGUMENT: the number leaves a gap, or the writer holds other bytes with it.
plimsoll_status plimsoll_writer_append(struct plimsoll_writer *writer,
                                       uint64_t number,
                                       const uint8_t *bytes,
                                       size_t len);

// Like plimsoll_writer_append, but only copies the record. The next plimsoll_writer_poll sends it. PLIMSOLL_BUSY: 4096
// records or 80 MiB are outstanding; poll, then retry.
plimsoll_status plimsoll_writer_submit(struct plimsoll_writer *writer,
                                       uint64_t number,
                                       const uint8_t *bytes,
                                       size_t len);

// Sends the submitted records, and waits up to `timeout_us` until further records commit. Sets `*committed` to the
// number of the last committed record, also after an error.
plimsoll_status plimsoll_writer_poll(struct plimsoll_writer *writer,
                                     uint64_t timeout_us,
                                     uint64_t *committed);

// Writes the number of a recent committed record, and an index. plimsoll_client_release up to that index covers the
// records up to that number, and no later record.
plimsoll_status plimsoll_writer_last_entry(struct plimsoll_writer *writer,
                                           uint64_t *number,
                                           uint64_t *index);

// Like plimsoll_client_descriptor, for plimsoll_writer_poll.
plimsoll_status plimsoll_writer_descriptor(struct plimsoll_writer *writer, int32_t *descriptor);

// Closes the connections and frees the handle; null is allowed. Outstanding records may commit until another writer
// opens the shard. Returns PLIMSOLL_REENTERED and closes nothing if the writer is in use.
plimsoll_status plimsoll_writer_close(struct plimsoll_writer *writer);

// Reads Mako's YAML files in this order. Each `run` has clusters and logs of its own; null for those without a name.
// It may have letters, digits, `-`, `_` and `.`, and must be the same in all processes. On PLIMSOLL_OK, `*mako` is a
// new handle: free it with plimsoll_mako_free. Any thread may call it.
plimsoll_status plimsoll_mako_load(const char *const *files,
                                   size_t count,
                                   const char *run,
                                   struct plimsoll_mako **mako);

// Frees the handle; null is allowed. Any thread may call it while no other uses the handle.
void plimsoll_mako_free(struct plimsoll_mako *mako);

// Returns the number of partitions, and of replicas of each, learners included. Any thread may call it.
plimsoll_status plimsoll_mako_size(const struct plimsoll_mako *mako,
                                   uint32_t *partitions,
                                   uint32_t *replicas);

// Checks that plimsoll_mako_node_open accepts the files, the process and the number of lanes. Any thread may call it.
plimsoll_status plimsoll_mako_check(const struct plimsoll_mako *mako,
                                    const char *process,
                                    uint16_t lanes);

// Writes the name of a process's site in a partition, as a string of at most `capacity` bytes. Any thread may call it.
plimsoll_status plimsoll_mako_site(const struct plimsoll_mako *mako,
                                   uint32_t partition,
                                   const char *process,
                                   char *name,
                                   size_t capacity);

// Writes entry number `at` of the `host:` map, sorted by process. PLIMSOLL_BAD_ARGUMENT: no such entry. Any thread may
// call it.
plimsoll_status plimsoll_mako_host(const struct plimsoll_mako *mako,
                                   size_t at,
                                   char *process,
                                   size_t process_capacity,
                                   char *host,
                                   size_t host_capacity);

// Starts the node that replaces a process's sites in one shard of the engine. Each shard is a separate cluster,
// `mako-SHARD-RUN`, with its log in `data_dir`/shard-SHARD-RUN/PROCESS, so a host can run several. `lanes` must be the
// same on every node of the cluster. `log_mib` is the space for each lane's log; 0 means 4096. A full log overwrites
// its oldest records. On PLIMSOLL_OK, `*node` is a new handle: free it with plimsoll_node_close. `*locale` is the
// column of the process's sites. Blocks until the node is ready. Any thread may call it.
plimsoll_status plimsoll_mako_node_open(const struct plimsoll_mako *mako,
                                        const char *process,
                                        uint32_t shard,
                                        const char *data_dir,
                                        uint16_t lanes,
                                        uint64_t log_mib,
                                        struct plimsoll_node **node,
                                        uint32_t *locale);

// Starts a process's node for a takeover. The node has a shard for each partition, and one more for
// plimsoll_mako_run_prefer. The log of an ended run, or of an earlier release, is renamed first. From now on, the log
// lines of this process use Mako's words. On PLIMSOLL_OK, `*node` is a new handle: free it with plimsoll_node_close.
// `*locale` is the column of the process's sites. `*continues`: the node has the log of an unfinished run. Blocks
// until the node is ready. Any thread may call it.
plimsoll_status plimsoll_mako_run_open(const struct plimsoll_mako *mako,
                                       const struct plimsoll_mako_run *run,
                                       struct plimsoll_node **node,
                                       uint32_t *locale,
                                       bool *continues);

// Records whether the run has ended. The next plimsoll_mako_run_open after an end begins with an empty log. Any thread
// may call it.
plimsoll_status plimsoll_mako_run_record_end(const struct plimsoll_mako *mako,
                                             const struct plimsoll_mako_run *run,
                                             bool has_ended);

// Submits the preferred locale, as a decimal number, to the shard after the partitions. Blocks until it is committed,
// for ten seconds at most. PLIMSOLL_UNKNOWN: it may not be in the log. Any thread may call it.
plimsoll_status plimsoll_mako_run_prefer(const struct plimsoll_mako *mako,
                                         const struct plimsoll_mako_run *run,
                                         int32_t locale);

// Submits one record to each partition, through its current leader in any process. Blocks until all are committed, for
// ten seconds at most. PLIMSOLL_UNKNOWN: some may not be in the log. Any thread may call it.
plimsoll_status plimsoll_mako_submit(const struct plimsoll_mako *mako,
                                     uint32_t shard,
                                     uint16_t lanes,
                                     const uint8_t *bytes,
                                     size_t len);

#ifdef __cplusplus
} // extern "C"
#endif // __cplusplus

#endif /* PLIMSOLL_H */

// This header is version 2 of the API. Version 1 had functions of the same names with other arguments.
#if defined(PLIMSOLL_USE_VERSION) && PLIMSOLL_USE_VERSION != 2
#error "only version 2 of the API exists: remove PLIMSOLL_USE_VERSION, and replace the callbacks by the events of plimsoll_poll"
#endif
