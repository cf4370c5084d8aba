//! Submitted records with their outcomes, and a check of the replicas against them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use plimsoll::client::{Client, Completion, Reader, RequestId, Submit, SubmitOutcome};
use plimsoll::local::Cluster;
use plimsoll::types::{Index, NodeId, ShardId, Timestamp};

use crate::support::PATIENCE;

/// Returns the payload of record `number`, which is always the same.
pub(crate) fn payload(number: u64, len_bytes: usize) -> Vec<u8> {
    let mut bytes = number.to_le_bytes().to_vec();
    let mut state = number ^ 0x9e37_79b9_7f4a_7c15;
    while bytes.len() < len_bytes.max(8) {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        bytes.push((state >> 56) as u8);
    }
    bytes.truncate(len_bytes.max(8));
    bytes
}

/// Returns the length of record `number`: mostly short, sometimes long.
pub(crate) fn len_bytes(number: u64) -> usize {
    match number % 97 {
        0 => 300_000,
        1..=9 => 4096,
        n => 8 + (n as usize * 13) % 500,
    }
}

/// Polls until `into` has `count` outcomes.
pub(crate) fn await_outcomes(client: &mut Client, count: usize, into: &mut Vec<Completion>) {
    let until = Instant::now() + PATIENCE;
    while into.len() < count {
        assert!(Instant::now() < until, "{} of {count} submits have an outcome", into.len());
        client.poll(Duration::from_millis(100), into);
    }
}

/// A client that submits numbered records to one shard, and stores their outcomes.
pub(crate) struct Ledger {
    pub(crate) client: Client,
    shard: ShardId,
    /// The first index that the check reads. Other clients may have records before it.
    pub(crate) from: Index,
    next: u64,
    in_flight: BTreeMap<RequestId, u64>,
    /// Committed records, with the reported index.
    pub(crate) acknowledged: BTreeMap<u64, Index>,
    /// Records with an unknown outcome: each may be in the log once.
    pub(crate) unknown: Vec<u64>,
    /// Rejected records: they must not be in the log.
    pub(crate) rejected: Vec<u64>,
    last_rejection: Option<SubmitOutcome>,
    /// Returns the length of a record.
    len_bytes: fn(u64) -> usize,
    completions: Vec<Completion>,
}

impl Ledger {
    pub(crate) fn open(cluster: &Cluster, shard: u32) -> Ledger {
        Ledger::with_lengths(cluster, shard, len_bytes)
    }

    pub(crate) fn with_lengths(cluster: &Cluster, shard: u32, len_bytes: fn(u64) -> usize) -> Ledger {
        Ledger {
            client: Client::connect(cluster.client_options()).unwrap(),
            shard: ShardId(shard),
            from: Index(1),
            next: 0,
            in_flight: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            unknown: Vec::new(),
            rejected: Vec::new(),
            last_rejection: None,
            len_bytes,
            completions: Vec::new(),
        }
    }

    /// Keeps `outstanding` records in flight until `until` returns true.
    pub(crate) fn load(&mut self, outstanding: usize, mut until: impl FnMut(&Ledger) -> bool) {
        while !until(self) {
            while self.in_flight.len() < outstanding {
                self.submit();
            }
            self.poll(Duration::from_millis(20));
        }
    }

    pub(crate) fn load_for(&mut self, outstanding: usize, duration: Duration) {
        let until = Instant::now() + duration;
        self.load(outstanding, |_| Instant::now() >= until);
    }

    fn submit(&mut self) {
        let number = self.next;
        let bytes = payload(number, (self.len_bytes)(number));
        let submit = Submit { timestamp: Timestamp(number), ..Submit::new(self.shard, &bytes) };
        let request = self.client.submit(submit).unwrap();
        self.next += 1;
        self.in_flight.insert(request, number);
    }

    fn poll(&mut self, wait: Duration) {
        self.client.flush();
        self.client.poll(wait, &mut self.completions);
        for completion in self.completions.drain(..) {
            let number = self.in_flight.remove(&completion.request).expect("a submit has two outcomes");
            match completion.outcome {
                SubmitOutcome::Committed { id, timestamp } => {
                    assert_eq!(timestamp, Timestamp(number), "the outcome has another timestamp");
                    self.acknowledged.insert(number, id.index);
                }
                outcome if outcome.is_unknown() => self.unknown.push(number),
                outcome => {
                    self.rejected.push(number);
                    self.last_rejection = Some(outcome);
                }
            }
        }
    }

    pub(crate) fn await_outcomes(&mut self) {
        let until = Instant::now() + PATIENCE;
        while !self.in_flight.is_empty() {
            assert!(Instant::now() < until, "{} submits have no outcome", self.in_flight.len());
            self.poll(Duration::from_millis(50));
        }
    }

    /// Commits one more record and returns its index. Everything before it is final then.
    pub(crate) fn commit_last(&mut self) -> Index {
        let until = Instant::now() + PATIENCE;
        loop {
            assert!(Instant::now() < until, "commits have stopped: {:?}", self.last_rejection);
            let number = self.next;
            self.submit();
            self.await_outcomes();
            if let Some(&index) = self.acknowledged.get(&number) {
                return index;
            }
        }
    }

    /// Reads every replica to the end, and checks it against the outcomes. Returns the number of records that all have.
    /// Ignores dropped entries: a log begins with its first index.
    pub(crate) fn check(&mut self, cluster: &Cluster, replicas: &[NodeId]) -> usize {
        let end = self.commit_last();
        let mut logs: Vec<_> = replicas.iter().map(|&node| self.read(cluster, node, end)).collect();
        let first = logs.iter().map(|(first, _)| *first).max().expect("no replica to check");
        logs.iter_mut().for_each(|(_, found)| found.retain(|(index, _)| *index >= first));
        let (_, found) = logs.swap_remove(0);
        for (node, (_, other)) in replicas[1..].iter().zip(&logs) {
            assert!(other == &found, "node {node} has other records than the first one");
        }
        let mut indices: BTreeMap<u64, Index> = BTreeMap::new();
        for &(index, number) in &found {
            let before = indices.insert(number, index);
            assert_eq!(before, None, "record {number} is in the log twice");
        }
        let mut last = Index(0);
        for (number, index) in self.acknowledged.iter().filter(|(_, index)| **index >= first) {
            assert_eq!(indices.get(number), Some(index), "record {number} was acknowledged at {index}");
            assert!(*index > last, "record {number} precedes one that was submitted earlier");
            last = *index;
        }
        for number in &self.rejected {
            assert_eq!(indices.get(number), None, "record {number} was rejected, but is in the log");
        }
        let known = self.acknowledged.len() + self.unknown.len();
        assert!(found.len() <= known, "the log has {} records, at most {known} are allowed", found.len());
        found.len()
    }

    /// Returns a replica's first index, and its records up to `end` as index and record number. Checks every byte.
    fn read(&self, cluster: &Cluster, node: NodeId, end: Index) -> (Index, Vec<(Index, u64)>) {
        let mut first = self.from;
        let mut reader = Reader::open(cluster.client_options(), node, self.shard, first).unwrap();
        let mut found = Vec::new();
        let until = Instant::now() + PATIENCE;
        loop {
            assert!(Instant::now() < until, "node {node} has not caught up; committed there: {}", reader.commit());
            let record = match reader.next_record(Duration::from_millis(500)) {
                Ok(Some(record)) => record,
                Ok(None) => continue,
                Err(error) => {
                    if let Some(index) = error.first_index() {
                        first = index;
                        reader.seek(first);
                        found.clear();
                    }
                    continue;
                }
            };
            let number = u64::from_le_bytes(record.payload[..8].try_into().unwrap());
            assert!(
                record.payload == payload(number, (self.len_bytes)(number)),
                "node {node} has altered record {number}"
            );
            assert_eq!(record.timestamp, Timestamp(number));
            found.push((record.id.index, number));
            if record.id.index >= end {
                assert_eq!(record.id.index, end);
                return (first, found);
            }
        }
    }
}
