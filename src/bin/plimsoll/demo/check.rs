//! Reads every replica back, and compares it with the source, byte by byte, and with the other replicas.

use std::time::{Duration, Instant};

use plimsoll::client::{CommittedRecord, Reader};
use plimsoll::local::Cluster;
use plimsoll::log::record::payload_crc;
use plimsoll::types::random::mix;
use plimsoll::types::{Index, NodeId, ShardId};

use super::load::{Load, MARKER, RecordState, number_of};
use super::progress::ProgressPrinter;
use crate::source::RecordSource;
use plimsoll::local::program::{CommandError, Interrupt};

/// Maximum time without a new record before the demo fails.
const PATIENCE: Duration = Duration::from_secs(30);

/// Errors found. `lost` counts over all replicas, the others are those of the worst replica.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Findings {
    /// Acknowledged records that are missing or different on some replica.
    pub(super) lost: u64,
    /// Records that occur more than once or were never submitted.
    pub(super) duplicated: u64,
    /// Records behind one that was submitted later.
    pub(super) reordered: u64,
    pub(super) replicas_identical: bool,
}

impl Findings {
    pub(super) fn is_clean(&self) -> bool {
        (self.lost, self.duplicated, self.reordered, self.replicas_identical) == (0, 0, 0, true)
    }
}

struct ReplicaScan<'a> {
    states: &'a [RecordState],
    source: &'a RecordSource,
    /// Number of intact copies of each record.
    seen: Vec<u8>,
    duplicated: u64,
    reordered: u64,
    digest: u64,
    /// Highest submit sequence found so far in the current shard.
    latest: u64,
    expected: Vec<u8>,
}

pub(super) fn check_replicas(
    load: &Load<'_>,
    source: &RecordSource,
    cluster: &mut Cluster,
    interrupt: &Interrupt,
    printer: &ProgressPrinter,
) -> Result<Findings, CommandError> {
    let states = load.states();
    let mut findings = Findings { replicas_identical: true, ..Findings::default() };
    let mut missing = vec![false; states.len()];
    let mut digests = Vec::new();
    for node in cluster.ids() {
        let begun = Instant::now();
        let mut replica = ReplicaScan::new(states, source);
        for (shard, end) in load.last_indices() {
            interrupt.check()?;
            cluster.check_running().map_err(CommandError::new)?;
            replica.latest = 0;
            read(load, node, shard, end, &mut replica, interrupt)?;
        }
        for (missing, (state, seen)) in missing.iter_mut().zip(states.iter().zip(&replica.seen)) {
            *missing |= state.acknowledged && *seen == 0;
        }
        findings.duplicated = findings.duplicated.max(replica.duplicated);
        findings.reordered = findings.reordered.max(replica.reordered);
        digests.push(replica.digest);
        let count = replica.seen.iter().filter(|seen| **seen > 0).count();
        printer.print(&format!("read {count} records from node {node} in {:.3} s", begun.elapsed().as_secs_f64()));
    }
    findings.lost = missing.iter().filter(|missing| **missing).count() as u64;
    findings.replicas_identical = digests.windows(2).all(|pair| pair[0] == pair[1]);
    Ok(findings)
}

fn read(
    load: &Load<'_>,
    node: NodeId,
    shard: ShardId,
    end: Index,
    replica: &mut ReplicaScan<'_>,
    interrupt: &Interrupt,
) -> Result<(), CommandError> {
    let mut reader = Reader::open(load.options().clone(), node, shard, Index(1))?;
    let mut progress = Instant::now();
    while reader.position() <= end {
        match reader.next_record(Duration::from_millis(100))? {
            Some(record) => {
                replica.check_record(&record)?;
                progress = Instant::now();
            }
            None if progress.elapsed() > PATIENCE => {
                return Err(CommandError(format!(
                    "node {node} returned shard {shard} up to {} of {end}, and nothing more",
                    reader.position().previous()
                )));
            }
            None => interrupt.check()?,
        }
    }
    Ok(())
}

impl<'a> ReplicaScan<'a> {
    fn new(states: &'a [RecordState], source: &'a RecordSource) -> ReplicaScan<'a> {
        ReplicaScan {
            states,
            source,
            seen: vec![0; states.len()],
            duplicated: 0,
            reordered: 0,
            digest: 0,
            latest: 0,
            expected: Vec::new(),
        }
    }

    fn check_record(&mut self, record: &CommittedRecord<'_>) -> Result<(), CommandError> {
        let place = [record.id.index.0, record.id.term.0, record.first.0, record.timestamp.0];
        let content = [record.payload.len() as u64, payload_crc(record.payload).into(), record.session, record.serial];
        for word in place.into_iter().chain(content) {
            self.digest = mix(self.digest ^ word);
        }
        let number = match number_of(record.payload) {
            Some(MARKER) => return Ok(()),
            Some(number) if self.states.get(number as usize).is_some_and(|state| state.sequence > 0) => number,
            _ => {
                self.duplicated += 1;
                return Ok(());
            }
        };
        let state = &self.states[number as usize];
        self.source.record(number, &mut self.expected).map_err(CommandError::context("reading the input again"))?;
        if self.expected != record.payload {
            return Ok(());
        }
        let seen = &mut self.seen[number as usize];
        *seen = seen.saturating_add(1);
        if *seen > 1 {
            self.duplicated += 1;
            return Ok(());
        }
        if state.sequence < self.latest {
            self.reordered += 1;
        }
        self.latest = self.latest.max(state.sequence);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use plimsoll::types::{EntryId, Epoch, Term, Timestamp};

    /// Checks a replica that holds these of five submitted records, the one at position `spoil` with a wrong byte.
    fn found(numbers: &[u64], spoil: Option<usize>) -> (u64, u64, Vec<u8>, u64) {
        let source = RecordSource::Generated { seed: 3 };
        let states: Vec<_> = (1..=5).map(|sequence| RecordState { sequence, acknowledged: true }).collect();
        let mut replica = ReplicaScan::new(&states, &source);
        for (at, number) in numbers.iter().enumerate() {
            let mut payload = Vec::new();
            source.record(*number, &mut payload).unwrap();
            if spoil == Some(at) {
                *payload.last_mut().unwrap() ^= 1;
            }
            let index = Index(at as u64 + 1);
            let (id, timestamp, epoch) = (EntryId { term: Term(1), index }, Timestamp(0), Epoch(0));
            let record =
                CommittedRecord { id, first: index, timestamp, epoch, session: 0, serial: 0, payload: &payload };
            replica.check_record(&record).unwrap();
        }
        (replica.duplicated, replica.reordered, replica.seen, replica.digest)
    }

    #[test]
    fn a_whole_replica_has_nothing_wrong() {
        let (duplicated, reordered, seen, digest) = found(&[0, 1, 2, MARKER, 3, 4], None);
        assert_eq!((duplicated, reordered, seen), (0, 0, vec![1; 5]));
        assert_eq!(digest, found(&[0, 1, 2, MARKER, 3, 4], None).3);
    }

    #[test]
    fn every_kind_of_damage_is_seen() {
        let whole = found(&[0, 1, 2, 3, 4], None);
        assert_eq!(found(&[0, 1, 3, 4], None).2, [1, 1, 0, 1, 1]);
        assert_eq!(found(&[0, 1, 2, 3, 4], Some(2)).2, [1, 1, 0, 1, 1]);
        assert_ne!(found(&[0, 1, 2, 3, 4], Some(2)).3, whole.3);
        assert_eq!(found(&[0, 1, 1, 2, 3, 4], None).0, 1);
        assert_eq!(found(&[0, 2, 1, 3, 4], None).1, 1);
        assert_ne!(found(&[0, 2, 1, 3, 4], None).3, whole.3);
        assert_eq!(found(&[0, 1, 2, 3, 4, 5], None).0, 1, "never submitted");
    }
}
