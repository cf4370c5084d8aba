use crate::sim::plan::Plan;
use crate::sim::{Bounds, RunOptions, run};

/// The oracle fails a run whose numbers have a gap or a repeat, or lack an acknowledged record.
#[test]
fn numbers_of_competing_writers_have_no_gap_and_no_repeat() {
    let bounds = Bounds { nodes: Some(3), clients_max: Some(1), calm_network: true, ..Bounds::default() };
    let mut totals = [0; 3];
    for seed in (0..).filter(|seed| Plan::draw(*seed, &bounds).writers.is_some()).take(20) {
        let run = run(seed, &bounds, RunOptions::default());
        assert_eq!(run.violation, None, "seed {seed}\n{}", run.trace.join("\n"));
        totals[0] += run.counts.numbered_records;
        totals[1] += run.counts.replaced_writers;
        totals[2] += run.counts.writer_crashes;
    }
    assert!(totals.iter().all(|total| *total > 5), "records, replacements and crashes: {totals:?}");
}
