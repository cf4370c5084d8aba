//! Runs the [pace of bulk work](crate::types::pace) in whole lanes. A follower catches up through the leader's only
//! port, which the commits with the third node also need.
#![allow(clippy::unwrap_used)]

use super::bandwidth::{BULK_SHARD, BandwidthPlan, RECORD_BYTES};
use super::plan::{Bounds, Plan};
use super::simulator::Simulator;
use crate::types::Acks;

const MS: u64 = 1_000_000;

/// The outcome of one catch-up.
#[derive(Debug)]
struct PacedCatchUp {
    /// The share of the port's rate that the catch-up has had, in percent.
    use_percent: u64,
    /// The share of the commits that took more than twice the longest commit without a catch-up, in percent.
    slow_percent: usize,
    longest_heartbeats: u64,
}

/// Returns a plan whose ports carry one to two times `mib_per_s`.
fn plan(mib_per_s: u64, has_datagrams: bool) -> Plan {
    let drawn = (0..).map(|seed| Plan::draw(seed, &Bounds::default()));
    let mut drilled = drawn.filter(|plan| plan.bandwidth.is_some_and(|ports| ports.has_drill));
    let mut plan = drilled.find(|plan| plan.net.datagrams.is_some() == has_datagrams).unwrap();
    let heartbeat_bytes = (mib_per_s << 20) * plan.heartbeat_ns / (1000 * MS);
    plan.bandwidth = plan.bandwidth.map(|ports| BandwidthPlan { heartbeat_bytes, is_shared: true, ..ports });
    plan
}

/// Returns the time of one short commit, and lets a millisecond pass.
fn time_commit(simulator: &mut Simulator, leader: usize) -> u64 {
    let last = simulator.view(leader, BULK_SHARD).last.index;
    simulator.clients.submit(&mut simulator.env.borrow_mut(), 0, leader, BULK_SHARD, 100, Acks::Quorum);
    assert!(simulator.run_until(u64::MAX, |simulator| simulator.view(leader, BULK_SHARD).last.index > last));
    let begun_ns = simulator.env.borrow().now_ns;
    assert!(simulator.run_until(begun_ns + 1000 * MS, |simulator| simulator.view(leader, BULK_SHARD).commit > last));
    let took_ns = simulator.env.borrow().now_ns - begun_ns;
    simulator.run_for(MS);
    took_ns
}

fn catch_up(plan: Plan, backlog_mib: u64, loss_ppm: u32) -> PacedCatchUp {
    let simulator = &mut Simulator::new(plan, false);
    let heartbeat_ns = simulator.plan.heartbeat_ns;
    simulator.env.borrow_mut().calm = true;
    simulator.await_steady_leader().unwrap();
    simulator.run_for(4 * simulator.plan.election_ns);
    let leader = simulator.env.borrow().oracle.leader(BULK_SHARD).unwrap();
    let follower = (leader + 1) % 3;
    let port = simulator.port(leader, leader);
    let stale = simulator.view(follower, BULK_SHARD).last.index;
    simulator.kill_without_restart(follower);
    for _ in 0..(backlog_mib << 20) / RECORD_BYTES / 4 {
        simulator.submit_bulk(leader, 4);
        simulator.run_for(MS.max(port.time_for(16 * RECORD_BYTES)));
    }
    simulator.run_for(4 * simulator.plan.election_ns);
    let end = simulator.view(leader, BULK_SHARD).last.index;
    assert!((end.0 - stale.0) * RECORD_BYTES >= backlog_mib << 20);
    let usual_ns = (0..300).map(|_| time_commit(simulator, leader)).max().unwrap();
    simulator.start(follower);
    while simulator.view(follower, BULK_SHARD).last.index == stale {
        time_commit(simulator, leader);
    }
    simulator.env.borrow_mut().net.set_loss(loss_ppm);
    let begun_ns = simulator.env.borrow().now_ns;
    let mut times_ns = Vec::new();
    while simulator.view(follower, BULK_SHARD).last.index < end {
        times_ns.push(time_commit(simulator, leader));
    }
    let env = simulator.env.borrow();
    assert_eq!(env.oracle.violation, None);
    PacedCatchUp {
        use_percent: 100 * port.time_for(backlog_mib << 20) / (env.now_ns - begun_ns),
        slow_percent: 100 * times_ns.iter().filter(|took_ns| **took_ns > 2 * usual_ns).count() / times_ns.len(),
        longest_heartbeats: times_ns.iter().max().unwrap().div_ceil(heartbeat_ns),
    }
}

#[test]
fn catch_up_uses_much_of_a_fast_link_and_slows_few_commits() {
    for (mib_per_s, use_percent) in [(2000, 50), (300, 20)] {
        let found = catch_up(plan(mib_per_s, false), 96, 0);
        assert!(found.use_percent >= use_percent && found.slow_percent <= 15, "{mib_per_s} MiB/s: {found:?}");
    }
}

/// Even one record delays a commit beyond the budget here, so the catch-up ends at its lowest rate.
#[test]
fn catch_up_leaves_room_on_a_narrow_link() {
    for has_datagrams in [false, true] {
        let found = catch_up(plan(8, has_datagrams), 16, 0);
        assert!((25..50).contains(&found.use_percent), "{found:?}");
        assert!(found.slow_percent <= 50 && found.longest_heartbeats <= 1, "{found:?}");
    }
}

#[test]
fn catch_up_goes_on_over_a_lossy_link() {
    let found = catch_up(plan(300, true), 32, 10_000);
    assert!(found.use_percent >= 25 && found.slow_percent <= 15, "{found:?}");
}
