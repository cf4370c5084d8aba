// Drop-in replacement for Mako's replication helper: the functions that the engine calls, with the same signatures.
//
// Include it in place of `deptran/s_main.h` and `deptran/raft_main_helper.h`, and link with
// `pkg-config --cflags --libs plimsoll`. C++17. All functions are inline; each process has one state. docs/mako.md is the
// guide: the build, the takeover, and what happens after a failure.
//
// Differences from Mako, where it was wrong:
// - Every submit has an outcome. `outcomes` counts them, and `register_outcome_callback` reports them.
// - No process is given a log after a gap. A process that has lost a log says so, and accepts no other until its engine
//   marks a new epoch. If the engine goes on submitting instead, the process ends with exit code 1.
// - `wait_for_submit` waits until every submitted log has its outcome, not for a constant time.
// - `get_outstanding_logs` returns the number of logs submitted here without an outcome; -1 for an unknown partition.
// - A callback's result, `timestamp*10 + status`, is decoded even after the int has wrapped, if its timestamp is that
//   of the log's trailer. The first result that wraps is reported on stderr.
// - Empty logs are replicated like others. A log may have up to 64 MiB less one byte.
// - When a process's logs have filled their space, new ones overwrite the oldest. A process that restarts, or whose
//   callbacks are that slow, continues from a snapshot: see `register_snapshot_callbacks_for_partition`. Without one, it
//   ends with exit code 1.
// - A run has ended when every partition has its end mark, an empty log. The next run sets that log aside. After an
//   unfinished run, a process applies its logs first. To begin with an empty log then, set PLIMSOLL_RUN.
// - The logs that a callback defers (status 3) are bounded in bytes. While a partition's queue is full, it gets no further
//   logs, and the last one is offered again until the engine has drained the queue.
//
// Options: `-f` for each file, `-P` for the process's name (default "localhost"), `-n` and `-T` for the microbenchmark.
// Mako's other options are ignored. Settings that Mako's files lack are environment variables:
//   PLIMSOLL_RUN                  name of the run, the same in all processes: each name has logs of its own
//   PLIMSOLL_DATA_DIR             directory of the logs (default: plimsoll-data); a process uses shard-SHARD/PROCESS in it
//   PLIMSOLL_INSECURE             1 allows a host beyond loopback; connections are plain text, so isolate the network
//   PLIMSOLL_LANES                lanes of each node, the same on all nodes (default: 1)
//   PLIMSOLL_LOG_MIB              space for the log of each lane in MiB (default: 4096)
//   PLIMSOLL_ELECTION_TIMEOUT_MS  silence of the leader after which another process may be elected (default: 3000)
//
// Threads: any thread may call any function, also while it ends, but only one at a time may call `setup`, `setup2` and
// `shutdown_paxos`. A partition's callbacks run on one thread, its worker's, and may submit.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <queue>
#include <string>
#include <tuple>
#include <vector>

#include "plimsoll/mako/replication.hpp"
#include "plimsoll/mako/replication_type.hpp"
#include "plimsoll/mako/requests.hpp"

/// Reads Mako's files and returns the names of this process's sites, one for each partition. Returns none, and reports
/// why on stderr, if the files are wrong or `setup2` could not run them.
inline std::vector<std::string> setup(int argc, char **argv) { return plimsoll::mako::replication().setup(argc, argv); }

/// Starts the node and a worker for each partition. Locale 0 is the preferred leader. Returns 0 on success.
/// `shardIndex` is the engine's shard; a negative one means shard 0. Each shard is a separate cluster with its own
/// directory, so several shards can run on one host. `action` has no effect. After a failure of `setup` or `setup2`, the
/// first submit ends the process with the reason.
inline int setup2(int action = 0, int shardIndex = -1) {
    (void)action;
    return plimsoll::mako::replication().start(shardIndex);
}

/// Returns the process-to-host map of a YAML file; an empty one, with an error on stderr, if it cannot be read.
inline std::map<std::string, std::string> getHosts(std::string file) { return plimsoll::mako::hosts_of(file); }

/// Submits a copy of a log. Returns false if this process does not lead, if it has lost a log in this epoch, or if there
/// is no such partition. `leader_hint` is then the site id of the leader; it is 0xFFFF, which names no site, if the leader
/// is unknown or the log was accepted. A leader's refused log is lost, unless it is the next log submitted to its
/// partition. The preferred process's first logs wait for its first leadership: in memory, or in this call if the process
/// continues an unfinished run. Otherwise returns at once, unless the buffer is full or 32,768 logs of the partition have
/// no outcome yet.
inline bool add_log_to_nc(const char *log, int len, uint32_t par_id, int batch_size = 0, uint16_t *leader_hint = nullptr) {
    (void)batch_size;
    return plimsoll::mako::replication().add(log, len, par_id, true, leader_hint);
}

/// Submits a copy of a log, even if this process does not lead the partition. The outcome says whether it was accepted.
inline void submit(const char *log, int len, uint32_t par_id) {
    plimsoll::mako::replication().add(log, len, par_id, false, nullptr);
}

/// Submits a copy of a log, as `submit` does.
inline void add_log(const char *log, int len, uint32_t par_id) { submit(log, len, par_id); }

/// Submits a copy of a log, as `submit` does.
inline void add_log_without_queue(const char *log, int len, uint32_t par_id) { submit(log, len, par_id); }

/// Blocks until every log submitted here to the partition before this call has its outcome.
inline void wait_for_submit(uint32_t par_id) { plimsoll::mako::replication().wait_for_submit(par_id); }

/// Returns the number of logs submitted here without an outcome; -1 for an unknown partition.
inline int get_outstanding_logs(uint32_t par_id) { return plimsoll::mako::replication().outstanding(par_id); }

// A log is safe when a majority has it and all logs that were submitted before it, in any partition. Every safe log goes
// to one callback, in the order of the partition's log, whatever this process's role:
// - the leader's callback if this process submitted the log since `setup2`: its tables already hold the transactions;
// - the follower's callback otherwise, which replays the log. That includes logs from before a restart.
// A role without a callback skips its logs, so register both before `setup2`. A partition without any callback applies
// nothing until one is registered. One zero byte follows the `len` bytes of each log.

/// Registers the callback for logs that this process has submitted.
inline void register_for_leader(std::function<void(const char *, int)> callback, uint32_t par_id) {
    plimsoll::mako::replication().listen(par_id, true, plimsoll::mako::Callback::simple(std::move(callback)));
}

/// Registers the callback that replays logs of other processes.
inline void register_for_follower(std::function<void(const char *, int)> callback, uint32_t par_id) {
    plimsoll::mako::replication().listen(par_id, false, plimsoll::mako::Callback::simple(std::move(callback)));
}

/// Registers a leader's callback that also receives the partition. See `register_for_leader`.
inline void register_for_leader_par_id(std::function<void(const char *&, int, int)> callback, uint32_t par_id) {
    plimsoll::mako::replication().listen(par_id, true, plimsoll::mako::Callback::with_partition(std::move(callback)));
}

/// Registers a follower's callback that also receives the partition. See `register_for_follower`.
inline void register_for_follower_par_id(std::function<void(const char *&, int, int)> callback, uint32_t par_id) {
    plimsoll::mako::replication().listen(par_id, false, plimsoll::mako::Callback::with_partition(std::move(callback)));
}

/// Registers a leader's callback that returns `timestamp*10 + status`; the status is the last decimal digit. Status 3
/// defers the log: a copy from malloc goes into the queue. The callback frees copies that a later log has made safe.
inline void register_for_leader_par_id_return(plimsoll::mako::WatermarkCallback callback, uint32_t par_id) {
    plimsoll::mako::replication().listen(par_id, true, plimsoll::mako::Callback::watermark(std::move(callback)));
}

/// Registers a follower's callback that can defer logs, as `register_for_leader_par_id_return` describes. Before a mark,
/// and before leadership is announced, the newest deferred log is offered again until the callback has replayed what all
/// partitions have passed: the cut. A deferred log with transactions on both sides of the cut is first split into two logs
/// with the same slot. The deferred logs after the cut are void at a new leader's epoch mark, and are dropped.
inline void register_for_follower_par_id_return(plimsoll::mako::WatermarkCallback callback, uint32_t par_id) {
    plimsoll::mako::replication().listen(par_id, false, plimsoll::mako::Callback::watermark(std::move(callback)));
}

/// Registers the callbacks for snapshots of a partition's tables. Call it before `setup2`, in every process. Each process
/// saves its snapshots when 30 % of its log cannot be overwritten, and restores the newest ones when it starts or lacks
/// overwritten logs. Both callbacks run on the partition's worker.
inline void register_snapshot_callbacks_for_partition(uint32_t par_id, janus::RaftCreateSnapshotFn create, janus::RaftPrepareSnapshotFn prepare) {
    plimsoll::mako::replication().use_snapshots(par_id, {std::move(create), std::move(prepare)});
}

/// Registers the callback for changes of leadership. 1: this process leads all partitions, and its callbacks have
/// received every log of earlier leaders. 0: it no longer leads all of them. Changes arrive in order, on one
/// thread, and not after the end marks or in `shutdown_paxos`. The callback may call any function here except `shutdown_paxos`.
inline void register_leader_election_callback(std::function<void(int)> callback) {
    plimsoll::mako::replication().listen_to_elections(std::move(callback));
}

/// Returns the engine's epoch, which is not the Raft term.
inline int get_epoch() { return plimsoll::mako::replication().epoch(); }

/// Sets the engine's epoch; -1 increments it.
inline void set_epoch(int epoch = -1) { plimsoll::mako::replication().set_epoch(epoch); }

/// Submits a no-op that marks the epoch ("no-ops:" and its last digit) to every partition. A callback is given the mark
/// when all partitions have reached it.
inline void send_no_ops_to_all_workers(int epoch) { plimsoll::mako::replication().send_no_ops(epoch); }

/// Marks the epoch, as `send_no_ops_to_all_workers` does.
inline void send_no_ops_for_mark(int epoch) { plimsoll::mako::replication().send_no_ops(epoch); }

/// Moves the leadership of all partitions to the process of a site, as soon as that process has replayed all logs. Later it
/// returns there by itself only from a leader that has submitted nothing. A negative id or 0xFFFF leaves leadership
/// wherever it is. Any process may call this. The choice is replicated; blocks until it is, for ten seconds at most.
inline void set_preferred_leader(int site_id) { plimsoll::mako::replication().prefer_site(site_id); }

/// Moves leadership to locale 1, which Mako calls p1, as `set_preferred_leader` does. In that process it blocks until
/// this process leads all partitions, for ten seconds at most; in a callback it does not wait.
inline void upgrade_p1_to_leader() { plimsoll::mako::replication().upgrade_p1(); }

/// Waits until every log submitted here has its outcome, for ten seconds at most.
inline void pre_shutdown_step() { plimsoll::mako::replication().drain(); }

/// Completes the accepted logs, passes the safe ones to the callbacks, and stops the workers and the node. Every submit has
/// its outcome then; after ten seconds without a reply it is PLIMSOLL_UNKNOWN. Returns 0, or -1 if the node had failed or
/// the engine has gone on submitting after a lost log. Both are reported on stderr. In a callback it returns -1 and stops
/// nothing.
inline int shutdown_paxos() { return plimsoll::mako::replication().stop(); }

/// Prints a partition's counters to stdout.
inline void worker_info_stats(size_t par_id) { plimsoll::mako::replication().print(static_cast<uint32_t>(par_id)); }

/// Measures throughput, in place of the leader's callbacks. In every partition that this process leads, it submits `-n`
/// messages, and another one for each applied message, up to `-T`. It ends earlier if messages are rejected or
/// leadership is lost. Then it prints the messages per second.
inline void microbench_paxos() { plimsoll::mako::replication().microbench(); }

/// Measures throughput, as `microbench_paxos` does: there is only one path.
inline void microbench_paxos_queue() { microbench_paxos(); }
