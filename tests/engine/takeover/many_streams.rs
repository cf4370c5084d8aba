//! Takeovers with more streams than rings, most of which are idle.

use super::fixture::{Member, assert_equal_tables, commit, leader, start_with_sockets};
use super::small;
use crate::support::wait_for;
use crate::*;

/// Returns the number of committed entries in all shards.
pub(super) fn entries(cluster: &Cluster, shards: u32) -> u64 {
    let options = cluster.client_options();
    let mut client = Client::connect(options).unwrap();
    (0..shards).map(|shard| client.read_index(ShardId(shard), PATIENCE).unwrap().1.0).sum()
}

#[test]
fn idle_streams_get_no_entries() {
    const STREAMS: u32 = 1024;
    const COMMITS: u64 = 200;
    let mut cluster = with_streams("takeover-idle-streams", small(1, STREAMS));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |_| {})];
    commit(&members, 700, 1, 10);
    let before = entries(&cluster, STREAMS);
    for _ in 0..COMMITS {
        commit(&members, 700, 1, 10);
    }
    // Each record has a notice in stream 0.
    assert_eq!(entries(&cluster, STREAMS) - before, 2 * COMMITS);
}

#[test]
fn streams_that_share_rings_wake_in_any_order_and_survive_a_change_of_leader() {
    const STREAMS: u32 = 70;
    let cluster = with_streams("takeover-shared-rings", ClusterOptions { lanes: 3, ..small(3, STREAMS) });
    let members: Vec<Member> = (1..=3).map(|id| Member::start(&cluster, id, |_| {})).collect();
    for _ in 0..2 {
        let next = &members[(leader(&members).0 + 1) % 3].takeover;
        std::thread::scope(|scope| {
            for streams in [[0, 66], [1, 67], [69, 3], [68, 68]] {
                let members = &members;
                scope.spawn(move || streams.map(|stream| commit(members, stream, 5, 10)));
            }
        });
        next.request_lead();
        wait_for("the next leader", || next.leading().is_some());
    }
    assert_equal_tables(&members, 2 * 8 * 5);
}

#[test]
fn engine_with_other_lanes_than_its_node_fails_with_the_reason() {
    let mut cluster = with_streams("takeover-other-lanes", ClusterOptions { lanes: 2, ..small(1, 2) });
    start_with_sockets(&mut cluster);
    let mut config = cluster.config(NODE).clone();
    config.lanes = 1;
    let mut options = config.takeover_options().unwrap();
    options.node_wait = PATIENCE;
    let member = Member::beside(options);
    wait_for("the failure", || member.takeover.failure().is_some_and(|why| why.to_string().contains("`lanes`")));
}
