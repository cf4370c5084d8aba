//! The histograms of the stages of a record's way.

use super::*;
use crate::types::Histogram;
use crate::wire::client::RecordStage;

const STALL: Duration = Duration::from_millis(20);

impl Bench {
    fn latencies(&self, stage: RecordStage) -> Histogram {
        *self.lane.latencies().find(|(found, _)| *found == stage).unwrap().1
    }

    /// Sends Alice's records while the disk finishes no write for [`STALL`]. Returns after all have committed.
    fn commit_after_stall(&mut self, records: u64, payload: &[u8]) {
        self.disk().eager = false;
        (1..=records).for_each(|request| self.send(ALICE, &[Request::Submit(submit(request, payload))]));
        assert_eq!(self.run_and_receive(ALICE), []);
        self.clock.0.set(self.clock.now().plus(STALL).0);
        self.disk().eager = true;
        assert_eq!(self.run_and_receive(ALICE).len() as u64, records);
    }
}

#[test]
fn every_stage_counts_a_record_once_and_only_its_own_time() {
    let mut bench = Bench::new();
    (0..3).for_each(|_| bench.commit_after_stall(1, b"a record"));
    let stages: Vec<_> = bench.lane.latencies().filter(|(stage, _)| *stage != RecordStage::Turn).collect();
    assert_eq!(stages.len(), 6);
    for (stage, latencies) in stages {
        let waits_for_disk = matches!(stage, RecordStage::Disk | RecordStage::Commit);
        assert_eq!((latencies.count(), latencies.quantile(1.0) >= Some(STALL)), (3, waits_for_disk), "{stage:?}");
    }
}

#[test]
fn queue_includes_the_wait_for_room_in_the_log() {
    let mut bench = Bench::new();
    // More than all buffers hold.
    bench.commit_after_stall(40, &vec![7; ENTRY_PAYLOAD_BYTES_MAX]);
    let stalled = bench.latencies(RecordStage::Queue);
    assert!(stalled.quantile(1.0) >= Some(STALL), "{stalled:?}");

    // The next sample is due.
    bench.clock.0.set(bench.clock.now().plus(STALL).0);
    bench.commit_after_stall(1, b"a record that finds room");
    let later = bench.latencies(RecordStage::Queue).since(&stalled);
    assert_eq!((later.count(), later.sum_ns()), (1, 0));
}

#[test]
fn stages_within_a_turn_measure_one_of_many_quick_commits() {
    let mut bench = Bench::new();
    for request in 1..=3 {
        bench.send(ALICE, &[Request::Submit(submit(request, b"a record"))]);
        assert_eq!(bench.run_and_receive(ALICE).len(), 1);
    }
    let stages = [RecordStage::Commit, RecordStage::Queue, RecordStage::Reply];
    assert_eq!(stages.map(|stage| bench.latencies(stage).count()), [3, 1, 1]);
}
