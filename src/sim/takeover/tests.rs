use crate::sim::{Bounds, Plan, RunOptions, run};

/// The oracle fails a run in which tables differ, a record follows a gap, a fate is wrong, or no engine leads.
#[test]
fn engines_apply_the_same_records_without_a_gap() {
    let bounds = Bounds { nodes: Some(3), clients_max: Some(1), calm_network: true, ..Bounds::default() };
    let mut replayed = 0;
    let mut epochs = 0;
    for seed in (0..).filter(|seed| Plan::draw(*seed, &bounds).has_takeover()).take(8) {
        let run = run(seed, &bounds, RunOptions::default());
        assert_eq!(run.violation, None, "seed {seed}\n{}", run.trace.join("\n"));
        replayed += run.counts.replayed;
        epochs += run.counts.epochs;
    }
    assert!(replayed > 200 && epochs > 8, "{replayed} records in {epochs} epochs");
}
