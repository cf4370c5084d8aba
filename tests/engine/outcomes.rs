//! Every submit has exactly one outcome, and counts as outstanding until then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use plimsoll::client::ring::{Attachment, RingError};
use plimsoll::local::ClusterOptions;
use plimsoll::node::Node;
use plimsoll::types::{Acks, Epoch, NodeId, Stamp, Timestamp};
use plimsoll::wire::client::{Outcome, Reply};
use rustix::process::Signal;

use crate::PATIENCE;
use crate::nodes::{
    EmbeddedNodes, LogRecord, assert_committed, cluster_with_sockets, connect, poll_outcomes, read, read_all, small,
    submit, submit_all,
};
use crate::support::wait_for;

/// The outcomes of one session's records, by serial.
#[derive(Debug, Default)]
struct SessionLedger {
    session: u64,
    serials: BTreeMap<u64, u64>,
    outcomes: BTreeMap<u64, Outcome>,
}

impl SessionLedger {
    fn new(session: u64) -> SessionLedger {
        SessionLedger { session, ..SessionLedger::default() }
    }

    /// Submits one more record. Returns false if the ring is full.
    fn submit(&mut self, ring: &mut Attachment) -> Result<bool, RingError> {
        let serial = ring.next_serial();
        match ring.submit(&serial.to_le_bytes(), Timestamp(0), Epoch(0), Acks::Quorum) {
            Ok(request) => {
                assert_eq!(self.serials.insert(request.0, serial), None);
                Ok(true)
            }
            Err(RingError::Busy) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn poll(&mut self, ring: &mut Attachment) {
        ring.poll(|reply| {
            let Reply::Outcome { request, outcome } = reply else { panic!("{reply:?}") };
            let serial = self.serials[&request];
            assert_eq!(self.outcomes.insert(serial, outcome), None, "{serial} has two outcomes");
        });
    }

    fn await_outcomes(&mut self, ring: &mut Attachment) {
        let until = Instant::now() + PATIENCE;
        while ring.outstanding() > 0 {
            assert!(Instant::now() < until, "{} without an outcome", ring.outstanding());
            ring.wait(Duration::from_millis(100));
            self.poll(ring);
        }
        assert_eq!(self.outcomes.len(), self.serials.len());
    }

    fn committed(&self) -> usize {
        self.outcomes.values().filter(|outcome| matches!(outcome, Outcome::Committed { .. })).count()
    }

    fn unknown(&self) -> usize {
        self.outcomes.values().filter(|outcome| **outcome == Outcome::Unknown).count()
    }

    /// Checks that the log has every committed record, perhaps the unknown ones, no others, and all in order.
    fn check(&self, log: &[LogRecord]) {
        let mut missing: BTreeSet<u64> = self.outcomes.keys().copied().collect();
        let mut last = 0;
        for found in log.iter().filter(|found| found.session == self.session) {
            let Some(Outcome::Committed { .. } | Outcome::Unknown) = self.outcomes.get(&found.serial) else {
                panic!("{} is in the log, but ended as {:?}", found.serial, self.outcomes.get(&found.serial));
            };
            assert!(found.serial > last, "{} follows {last}", found.serial);
            assert_eq!(found.payload, found.serial.to_le_bytes());
            (last, _) = (found.serial, missing.remove(&found.serial));
        }
        for serial in missing {
            let end = self.outcomes[&serial];
            assert!(!matches!(end, Outcome::Committed { .. }), "{serial} was committed but is not in the log");
        }
    }
}

#[test]
fn every_submit_has_one_outcome_on_any_node_and_across_kills() {
    const IN_FLIGHT: usize = 64;
    let mut cluster = cluster_with_sockets("outcomes", small());
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let mut all = Vec::new();
    // A follower rejects submits, and names the leader.
    for follower in cluster.ids().into_iter().filter(|id| *id != leader) {
        let session = 10 + u64::from(follower.0);
        let (mut ring, mut ledger) = (connect(&cluster, follower, session), SessionLedger::new(session));
        for _ in 0..100 {
            assert!(ledger.submit(&mut ring).unwrap());
        }
        ledger.await_outcomes(&mut ring);
        let rejected = Outcome::NotLeader { leader: Some(leader) };
        assert!(ledger.outcomes.len() == 100 && ledger.outcomes.values().all(|end| *end == rejected), "{ledger:?}");
        all.push(ledger);
    }
    // Kills the leader with records in flight, and submits more before the kill is detected.
    let (mut ring, mut ledger) = (connect(&cluster, leader, 1), SessionLedger::new(1));
    while ledger.committed() < 500 {
        while ring.outstanding() < IN_FLIGHT && ledger.submit(&mut ring).unwrap() {}
        ring.wait(PATIENCE);
        ledger.poll(&mut ring);
    }
    while ring.outstanding() < IN_FLIGHT && ledger.submit(&mut ring).unwrap() {}
    cluster.kill(leader).unwrap();
    assert!(ledger.submit(&mut ring).unwrap());
    ledger.await_outcomes(&mut ring);
    assert!(ledger.unknown() > 0 && ledger.committed() + ledger.unknown() == ledger.outcomes.len(), "{ledger:?}");
    assert!(matches!(ledger.submit(&mut ring), Err(RingError::Ended(_))));
    all.push(ledger);

    let next = cluster.await_leaders().unwrap()[0];
    let log = read_all(&cluster, next, &mut connect(&cluster, next, 2));
    all.iter().for_each(|ledger| ledger.check(&log));
}

#[test]
fn outstanding_counts_submits_without_an_outcome() {
    let node = NodeId(1);
    let mut cluster = cluster_with_sockets("outstanding", ClusterOptions { nodes: 1, ..small() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    // The log is longer than the number of records that either later session submits.
    submit_all(&mut connect(&cluster, node, 1), &vec![b"earlier".to_vec(); 100]);
    let (mut one, mut other) = (connect(&cluster, node, 2), connect(&cluster, node, 3));
    assert_eq!((one.outstanding(), other.outstanding()), (0, 0));

    cluster.signal(node, Signal::STOP).unwrap();
    for number in 1..=10 {
        submit(&mut one, b"of one", Stamp::ZERO, assert_committed);
        assert_eq!(one.outstanding(), number);
    }
    for _ in 0..5 {
        submit(&mut other, b"of the other", Stamp::ZERO, assert_committed);
    }
    // Nothing commits, so the wait times out, and the counts stay the same.
    assert!(!one.wait(Duration::from_millis(100)));
    assert_eq!(one.poll(|reply| panic!("{reply:?}")), 0);
    assert_eq!((one.outstanding(), other.outstanding()), (10, 5));

    cluster.signal(node, Signal::CONT).unwrap();
    for (ring, count) in [(&mut one, 10), (&mut other, 5)] {
        let mut committed = 0;
        while ring.outstanding() > 0 {
            poll_outcomes(ring, |_, outcome| {
                assert_committed(0, outcome);
                committed += 1;
            });
            assert_eq!(ring.outstanding(), count - committed);
        }
        assert_eq!(committed, count);
    }
    assert_eq!(read(&cluster, node, 115).len(), 115);
}

/// Keeps records in flight until the node is gone.
fn load(mut ring: Attachment, session: u64, committed: &AtomicU64) -> SessionLedger {
    const IN_FLIGHT: usize = 64;
    let mut ledger = SessionLedger::new(session);
    loop {
        match ledger.submit(&mut ring) {
            Ok(true) if ring.outstanding() < IN_FLIGHT => continue,
            Ok(_) => {}
            Err(_) => break,
        }
        ring.wait(Duration::from_millis(20));
        let before = ledger.committed();
        ledger.poll(&mut ring);
        committed.fetch_add((ledger.committed() - before) as u64, Ordering::Relaxed);
    }
    ledger.await_outcomes(&mut ring);
    ledger
}

/// Stops nodes while the engine's threads still submit, and fails if one hangs.
fn stop_in_time(nodes: Vec<Node>) {
    let (ended, ends) = channel();
    nodes.iter().for_each(|node| node.stopper().stop());
    for node in nodes {
        let ended = ended.clone();
        std::thread::spawn(move || ended.send(node.wait()));
    }
    drop(ended);
    let until = Instant::now() + PATIENCE;
    loop {
        match ends.recv_timeout(until.saturating_duration_since(Instant::now())) {
            Ok(stopped) => stopped.unwrap(),
            Err(std::sync::mpsc::RecvTimeoutError::Disconnected) => return,
            Err(error) => panic!("a node hangs when stopped under load: {error}"),
        }
    }
}

#[test]
fn node_stopped_under_load_resolves_all_submits() {
    const THREADS: u64 = 3;
    let mut nodes = EmbeddedNodes::start("stop", &small());
    let mut all = Vec::new();
    for round in 0..2 {
        let leader = nodes.leader();
        let committed = AtomicU64::new(0);
        let ledgers = std::thread::scope(|scope| {
            let threads: Vec<_> = (1..=THREADS)
                .map(|thread| {
                    let session = 10 * round + thread;
                    let (ring, committed) = (nodes.attach(leader, 0, session), &committed);
                    scope.spawn(move || load(ring, session, committed))
                })
                .collect();
            wait_for("records commit", || committed.load(Ordering::Relaxed) >= 1000);
            // First the leader alone; then all remaining nodes, of which none can transfer its leadership.
            let stopped = if round == 0 { vec![leader] } else { nodes.running() };
            stop_in_time(stopped.into_iter().map(|id| nodes.take_node(id)).collect());
            threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>()
        });
        if round == 0 {
            let unknown: usize = ledgers.iter().map(SessionLedger::unknown).sum();
            assert_eq!(unknown, 0, "after a transfer of leadership, every accepted record has a known outcome");
        }
        all.extend(ledgers);
    }
    // The outcomes must hold after all nodes have restarted.
    nodes.start_all();
    let leader = nodes.leader();
    let mut ring = nodes.attach(leader, 0, 99);
    let log = read_all(&nodes.cluster, leader, &mut ring);
    all.iter().for_each(|ledger| ledger.check(&log));
    drop(ring);
    nodes.stop_all();
}
