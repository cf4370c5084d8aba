//! Threads that wait for streams and replicas without polling, and threads that wake them.

use std::sync::mpsc;
use std::thread;

use plimsoll::client::ring::{EngineStream, Replica, RingSizes, ThreadWaker, WaitResult};
use plimsoll::limits::RING_BYTES_MIN;
use plimsoll::types::Stamp;
use plimsoll::watermark::Visibility;
use plimsoll::watermark::replay::ENTRY_OVERHEAD_BYTES;
use plimsoll::wire::client::StreamRequest;

use crate::streams::{Engine, at, is_committed};
use crate::*;

/// Time in which an event must not happen.
const MOMENT: Duration = Duration::from_millis(200);

const ROUNDS: u64 = 50;

/// Maximum number of words on which a thread can sleep at once (`FUTEX_WAITV_MAX`).
const WORDS_MAX: u32 = 128;

/// Attaches a replica through the node's socket, as another process does.
fn replica(engine: &Engine, session: u64, bytes_max: usize) -> Replica {
    let config = engine.cluster.config(NODE);
    let socket = socket(&engine.cluster);
    let sizes = RingSizes { submit_bytes: RING_BYTES_MIN, completion_bytes: 4 * RING_BYTES_MIN };
    let attach = |shard| {
        let options = AttachOptions { shard: ShardId(shard), sizes, ..options(&engine.cluster, session) };
        Attachment::connect(socket, options).unwrap()
    };
    Replica::new((0..config.shards).map(attach), bytes_max)
}

/// Polls whenever a wait reports something, until a wait times out.
fn replay_ready(replica: &mut Replica) -> Vec<Stamp> {
    let mut replayed = Vec::new();
    while replica.wait(MOMENT) == WaitResult::Ready {
        replica.poll(|_, stamp, _| replayed.push(stamp)).unwrap();
    }
    replayed
}

#[test]
fn replica_sleeps_until_any_stream_has_something() {
    assert_replica_sleeps(Engine::start("waits-replica"), || {});
}

/// Linux before 5.16 has no `futex_waitv`.
#[test]
fn replica_sleeps_without_futex_waitv() {
    assert_replica_sleeps(Engine::start("waits-unable"), seccomp::block_futex_waitv);
}

/// A busy machine only makes the sleeps fewer.
#[test]
fn idle_replica_does_not_poll_without_futex_waitv() {
    let sleeps = || {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")?.trim().parse::<u128>().ok())
            .unwrap()
    };
    let mut engine = Engine::start("waits-idle");
    engine.register();
    let mut replica = replica(&engine, 9, 1 << 20);
    let idle = thread::spawn(move || {
        seccomp::block_futex_waitv();
        replay_ready(&mut replica);
        let before = sleeps();
        replica.wait(MOMENT);
        sleeps() - before
    });
    let count = idle.join().unwrap();
    assert!(count < MOMENT.as_millis() / 5, "{count} sleeps");
    engine.stop();
}

#[test]
fn replica_sleeps_with_more_streams_than_futex_waitv_takes() {
    let engine = Engine::start_with("waits-many", WORDS_MAX + 2, [0, WORDS_MAX + 1].map(ShardId));
    assert_replica_sleeps(engine, || {});
}

/// Runs `prepare` in a thread that follows a replica of all shards, while two of the shards commit records.
fn assert_replica_sleeps(mut engine: Engine, prepare: fn()) {
    engine.register();
    let mut replica = replica(&engine, 9, 1 << 20);
    let stop = replica.waker();
    let (sender, replayed) = mpsc::channel();
    let thread = thread::spawn(move || {
        prepare();
        let mut polls = 0_u64;
        loop {
            match replica.wait(PATIENCE) {
                WaitResult::Ready => {}
                WaitResult::Woken => return (replica, polls),
                WaitResult::TimedOut => panic!("no record has woken the replica"),
            }
            polls += 1;
            replica.poll(|_, stamp, _| sender.send(stamp).unwrap()).unwrap();
        }
    });
    // Commits alternate between two lanes. The second stream's last record waits until the first stream has moved on.
    for round in 1..=ROUNDS {
        assert!(is_committed(engine.streams[0].submit(0, 2 * round)));
        if round > 1 {
            assert_eq!(replayed.recv_timeout(PATIENCE), Ok(at(0, 2 * round - 1)));
        }
        assert!(is_committed(engine.streams[1].submit(0, 2 * round + 1)));
        assert_eq!(replayed.recv_timeout(PATIENCE), Ok(at(0, 2 * round)));
    }
    stop.wake();
    let (replica, polls) = thread.join().unwrap();
    assert!(polls >= ROUNDS, "{polls} polls");
    // Each commit wakes the replica once or twice: for its record, and for the reply to the next read.
    assert!(polls < 20 * ROUNDS, "{polls} polls for {} records: it does not sleep", 2 * ROUNDS);
    assert_eq!(replica.watermark(), at(0, 2 * ROUNDS));
    drop(replica);
    stop.wake();
    engine.stop();
}

/// A replica with a full queue waits for the watermark, not for records that it has no room for.
#[test]
fn replica_with_a_full_queue_sleeps_until_the_watermark_moves() {
    let mut engine = Engine::start("waits-full");
    engine.register();
    let mut replica = replica(&engine, 9, 2 * (8 + ENTRY_OVERHEAD_BYTES) + 4);
    let [first, second] = &mut engine.streams;
    for timestamp in 1..=6 {
        assert!(is_committed(first.submit(0, timestamp)));
    }
    assert_eq!(replay_ready(&mut replica), []);
    assert_eq!(
        replica.replay().deferred_bytes(),
        2 * (8 + ENTRY_OVERHEAD_BYTES),
        "two records of 8 bytes fit, the third does not"
    );
    assert_eq!(replica.wait(Duration::ZERO), WaitResult::TimedOut);
    assert!(is_committed(second.request(StreamRequest::Advance(at(0, 4)))));
    assert_eq!(replica.wait(PATIENCE), WaitResult::Ready);
    assert_eq!(replay_ready(&mut replica), (1..=4).map(|timestamp| at(0, timestamp)).collect::<Vec<_>>());
    assert_eq!(replica.replay().epochs().visibility(at(0, 5)), Visibility::Undecided);
    engine.stop();
}

#[test]
fn wake_is_reported_once_even_with_events_pending() {
    let mut engine = Engine::start("waits-woken");
    engine.register();
    let options = AttachOptions { shard: ShardId(1), ..options(&engine.cluster, 8) };
    let mut stream = EngineStream::new(Attachment::embedded(&engine.node.attach_point(), options).unwrap());
    let mut replica = replica(&engine, 9, 1 << 20);
    fn check(waker: &ThreadWaker, mut wait: impl FnMut(Duration) -> WaitResult) {
        // The pending events are not polled here.
        assert_eq!(wait(PATIENCE), WaitResult::Ready);
        waker.wake();
        waker.clone().wake();
        assert_eq!(wait(PATIENCE), WaitResult::Woken);
        assert_eq!(wait(PATIENCE), WaitResult::Ready);
    }
    check(&stream.waker(), |timeout| stream.wait(timeout));
    check(&replica.waker(), |timeout| replica.wait(timeout));
    engine.stop();
}

/// Wakes a thread once for each of its waits, at any point on its way to sleep.
#[test]
fn no_wake_is_lost() {
    let mut engine = Engine::start("waits-often");
    engine.register();
    let options = AttachOptions { shard: ShardId(1), spin: Duration::ZERO, ..options(&engine.cluster, 8) };
    let mut stream = EngineStream::new(Attachment::embedded(&engine.node.attach_point(), options).unwrap());
    while stream.wait(MOMENT) == WaitResult::Ready {
        stream.poll(|_| ());
    }
    let mut replica = replica(&engine, 9, 1 << 20);
    replay_ready(&mut replica);
    let wakers = [stream.waker(), replica.waker()];
    let (ready, next) = mpsc::channel();
    let other = thread::spawn(move || {
        for at in next {
            let waker: &ThreadWaker = &wakers[at];
            waker.wake();
        }
    });
    for _ in 0..2000 {
        ready.send(0).unwrap();
        assert_eq!(stream.wait(PATIENCE), WaitResult::Woken);
        ready.send(1).unwrap();
        assert_eq!(replica.wait(PATIENCE), WaitResult::Woken);
    }
    drop(ready);
    other.join().unwrap();
    engine.stop();
}

#[test]
fn node_exit_ends_the_wait_and_is_reported_once() {
    let mut engine = Engine::start("waits-gone");
    engine.register();
    let options = AttachOptions { shard: ShardId(1), ..options(&engine.cluster, 8) };
    let mut stream = EngineStream::new(Attachment::embedded(&engine.node.attach_point(), options).unwrap());
    while stream.wait(MOMENT) == WaitResult::Ready {
        stream.poll(|_| ());
    }
    // Two of the replica's records wait for stream 1, so it has no read request in flight when the node stops.
    let mut replica = replica(&engine, 9, 8);
    assert!(is_committed(engine.streams[0].submit(0, 1)));
    assert!(is_committed(engine.streams[0].submit(0, 2)));
    replay_ready(&mut replica);
    let waiting = thread::spawn(move || (stream.wait(PATIENCE), stream));
    let replaying = thread::spawn(move || (replica.wait(PATIENCE), replica));
    engine.stop();
    let (waited, mut stream) = waiting.join().unwrap();
    assert_eq!(waited, WaitResult::Ready);
    while stream.wait(MOMENT) == WaitResult::Ready {
        assert!(stream.poll(|_| ()) > 0, "woken without an event");
    }
    assert_eq!(stream.wait(Duration::ZERO), WaitResult::TimedOut);
    let (waited, mut replica) = replaying.join().unwrap();
    assert_eq!(waited, WaitResult::Ready);
    assert_eq!(replay_ready(&mut replica), []);
    assert!(!replica.is_attached());
    let waker = replica.waker();
    waker.wake();
    assert_eq!(replica.wait(PATIENCE), WaitResult::Woken, "a detached replica can be woken, too");
}
