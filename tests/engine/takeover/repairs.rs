//! Engines beside nodes that wait for the repair of an entry.

use std::fs;
use std::os::unix::fs::FileExt as _;

use plimsoll::engine::SubmitFate;

use super::fixture::{Member, assert_equal_tables, commit, has_logged, leader, record_log};
use super::small;
use crate::support::wait_for;
use crate::*;

also_with_bundles!(engine_waits_for_a_late_repair);

const NEEDLE: &[u8] = b"a transaction that is damaged on all nodes";

/// Overwrites the first byte of the needle in the log of a stopped node.
fn set_first_byte(cluster: &Cluster, id: u32, byte: u8) {
    let path = cluster.lane_directories(NodeId(id))[0].join("segment-00000000.log");
    let rest = &NEEDLE[1..];
    let at = fs::read(&path).unwrap().windows(rest.len()).rposition(|found| found == rest).unwrap() - 1;
    fs::File::options().write(true).open(path).unwrap().write_all_at(&[byte], at as u64).unwrap();
}

#[test]
fn engine_waits_for_a_late_repair() {
    record_log();
    let cluster = with_streams("takeover-late-repair", small(3, 2));
    let members = [1, 2, 3].map(|id| Member::start(&cluster, id, |_| {}));
    commit(&members, 1, 1, 10);
    wait_for("a safe transaction", || {
        let (at, epoch) = leader(&members);
        let stamp = members[at].takeover.submit(ShardId(1), epoch, NEEDLE);
        stamp.is_ok_and(|stamp| members[at].takeover.wait(stamp, PATIENCE) == SubmitFate::Safe)
    });
    commit(&members, 1, 20, 5000);
    assert_equal_tables(&members, 22);
    let tables = members[0].digest();
    drop(members);

    for id in 1..=3 {
        set_first_byte(&cluster, id, 0);
    }
    let start_node = |id| cluster.embed(NodeId(id)).unwrap();
    let members = [Member::start(&cluster, 1, |_| {})];
    let _second = start_node(2);
    let third = start_node(3);
    let damage = format!("of shard {} is damaged", if HAS_BUNDLES.get() { 0 } else { 1 });
    wait_for("the takeover's warning", || {
        assert_eq!(members[0].takeover.failure(), None);
        has_logged(&["the takeover waits until its node has repaired its log", &damage])
    });

    drop(third);
    set_first_byte(&cluster, 3, NEEDLE[0]);
    let _third = start_node(3);
    assert_equal_tables(&members, 22);
    assert_eq!(members[0].digest(), tables);
    commit(&members, 1, 1, 10);
    assert_equal_tables(&members, 23);
}
