//! Shards that return to their preferred leaders: here shard 1 prefers node 2, and shard 2 prefers node 3.

use super::peers::{THREE, TWO};
use super::*;
use crate::raft::Role;
use crate::raft::message::Message;

const ONE_SECOND: usize = 100;

/// The shard's leader transfers leadership to this node.
fn be_requested_to_lead(bench: &mut Bench, leader: NodeId, shard: ShardId) {
    let term = Term(bench.lane.status(shard).unwrap().term.0 + 1);
    bench.deliver_to_shard(leader, shard, &Message::TimeoutNow { term }, &[]);
    while bench.lane.status(shard).unwrap().role != Role::Leader {
        bench.run_turns(1, &[TWO, THREE]);
    }
}

#[test]
fn shards_return_to_nodes_that_have_been_present_for_a_while() {
    let mut bench = Bench::with_shards(3, 3, 16).elected();
    assert_eq!(bench.run_turns(5 * ONE_SECOND, &[TWO, THREE]), []);
    // Node 3 goes away, so only shard 1 returns.
    assert!(bench.run_turns(2 * ONE_SECOND, &[TWO]).iter().all(|to| *to == TWO));
    assert_eq!(bench.run_turns(5 * ONE_SECOND, &[TWO, THREE]), []);
    let asked = bench.run_turns(2 * ONE_SECOND, &[TWO, THREE]);
    assert!(!asked.is_empty() && asked.iter().all(|to| *to == THREE), "{asked:?}");
}

#[test]
fn requested_leadership_stays_until_the_preferred_leader_was_away() {
    let mut bench = Bench::with_shards(3, 2, 16);
    be_requested_to_lead(&mut bench, TWO, ShardId(1));
    assert_eq!(bench.run_turns(20 * ONE_SECOND, &[TWO, THREE]), []);
    bench.run_turns(ONE_SECOND, &[THREE]);
    assert!(bench.run_turns(8 * ONE_SECOND, &[TWO, THREE]).contains(&TWO));
}

/// Each node of a cluster was restarted. A node that stopped passed on a shard that another node should lead, and the
/// shard never returned there. Nor did it if the restart took less than an election timeout.
#[test]
fn shard_returns_after_any_restart_that_moved_it() {
    for restarted in [TWO, THREE] {
        let mut bench = Bench::with_shards(3, 3, 16);
        be_requested_to_lead(&mut bench, restarted, ShardId(2));
        bench.lane.link_mut().ended.push(restarted);
        assert!(bench.run_turns(8 * ONE_SECOND, &[TWO, THREE]).contains(&THREE), "node {restarted} was restarted");
    }
}
