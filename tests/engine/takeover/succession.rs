//! The choice of the leading engine, beside slow engines and full lanes, and by commands.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use plimsoll::SubmitRefusal;

use super::fixture::{Member, commit, leader, start_with_sockets};
use super::saves::{has_problem, overview};
use super::{LONG_BYTES, small};
use crate::support::{wait_for, wait_for_some};
use crate::*;

also_with_bundles!(
    crawling_leader_is_reported_and_yields_once_a_spare_keeps_up,
    leader_waits_for_a_slow_spare_but_not_for_a_hopeless_spare,
);

const SHORT: Duration = Duration::from_millis(200);

/// Runs a command. Returns whether it has succeeded, and its errors.
pub(super) fn run(cluster: &Cluster, words: &str) -> (bool, String) {
    let mut command = Command::new(cluster.program());
    let output = command.args(words.split(' ')).arg("--config").arg(cluster.config_path(NODE)).output().unwrap();
    (output.status.success(), String::from_utf8(output.stderr).unwrap())
}

/// Repeats a step on another thread until a condition holds.
fn repeat_until(what: &str, mut step: impl FnMut() + Send, is_done: impl FnMut() -> bool) {
    let has_ended = AtomicBool::new(false);
    let until = Instant::now() + PATIENCE;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !has_ended.load(Ordering::Relaxed) && Instant::now() < until {
                step();
            }
        });
        wait_for(what, is_done);
        has_ended.store(true, Ordering::Relaxed);
    });
}

#[test]
fn crawling_leader_is_reported_and_yields_once_a_spare_keeps_up() {
    let mut cluster = with_streams("takeover-crawl", small(3, 2));
    start_with_sockets(&mut cluster);
    let mut members = vec![Member::attach(&cluster, 1, |options| {
        options.patience = SHORT;
        options.yield_after = Some(5 * SHORT);
        options.timeout = 10 * PATIENCE;
    })];
    members[0].observed().apply_time = 2 * SHORT;
    repeat_until("the problem", || drop(commit(&members, 1, 1, 10)), || has_problem(&cluster, "engine_lags"));
    members.push(Member::attach(&cluster, 2, |_| {}));
    repeat_until("the change", || drop(commit(&members, 1, 1, 10)), || members[1].takeover.leading().is_some());
}

#[test]
fn leader_waits_for_a_slow_spare_but_not_for_a_hopeless_spare() {
    let mut cluster = with_streams("takeover-spare", small(3, 2));
    start_with_sockets(&mut cluster);
    let members = [1, 2].map(|id| Member::attach(&cluster, id, |it| it.spare_within = Some(5 * SHORT)));
    let mut owned = members.each_ref().map(|member| member.takeover.own_stream(ShardId(1)).unwrap());
    let mut submit = |way: u32, spare_time: Duration| {
        let (at, epoch) = leader(&members);
        members[at].observed().apply_time = Duration::ZERO;
        members[1 - at].observed().apply_time = spare_time;
        std::thread::sleep(SHORT / 10);
        match way {
            0 => members[at].takeover.try_submit(SHARD, epoch, &[b"shared"]),
            1 => owned[at].try_submit(epoch, b"owned"),
            _ => owned[at].try_reserve(epoch, 8).and_then(|room| room.publish()),
        }
    };
    for way in 0..3 {
        wait_for("a delayed submit", || submit(way, SHORT / 2) == Err(SubmitRefusal::Busy));
    }
    for (spare_time, present, absent) in
        [(SHORT / 2, "engine_throttled", "engine_slow"), (5 * SHORT, "engine_slow", "engine_throttled")]
    {
        let is_reported = || has_problem(&cluster, present) && !has_problem(&cluster, absent);
        repeat_until(present, || _ = submit(0, spare_time), is_reported);
    }
}

#[test]
fn full_second_lane_keeps_its_stream_beside_the_only_engine() {
    let mut cluster = with_streams("takeover-full-lane", ClusterOptions { lanes: 2, capacity_mib: 128, ..small(3, 2) });
    cluster.reconfigure(NODE, |config| config.log.capacity_mib = Some(48)).unwrap();
    start_with_sockets(&mut cluster);
    let mut members = vec![Member::attach(&cluster, 1, |_| {})];
    members[0].observed().postpones_saves = true;
    let fill = || {
        if let Some(epoch) = members[0].takeover.leading() {
            _ = members[0].takeover.try_submit(ShardId(1), epoch, &[&vec![1; LONG_BYTES]]);
        }
        std::thread::sleep(SHORT / 20);
    };
    let mut epochs = Vec::new();
    repeat_until("a lasting tenure, although only voters without an engine have room", fill, || {
        let epoch = members[0].takeover.leading().filter(|_| has_problem(&cluster, "no_room"));
        epochs.push(epoch);
        epoch.is_some() && epochs.ends_with(&[epoch; 10])
    });

    members.push(Member::attach(&cluster, 2, |it| it.checkpoints = false));
    commit(&members[1..], 1, 1, 10);
}

#[test]
fn commands_keep_the_streams_beside_an_engine() {
    let mut cluster = with_streams("takeover-commands", ClusterOptions { lanes: 2, ..small(3, 4) });
    start_with_sockets(&mut cluster);
    let first = [Member::attach(&cluster, 1, |_| {})];
    commit(&first, 1, 1, 10);
    for (words, succeeds, reason) in [
        ("transfer --shard 0 --to 2", true, "node 2 has no ready engine"),
        ("transfer --shard 1 --to 2", true, "returns to shard 0 on node 1"),
        ("transfer --all-from 1", false, "no voter can take shard 0"),
    ] {
        // An election may move a stream for a moment.
        wait_for(reason, || matches!(run(&cluster, words), (it, errors) if it == succeeds && errors.contains(reason)));
    }
    for words in ["members remove 1 --yes", "members set 2 3"] {
        let (has_succeeded, errors) = run(&cluster, words);
        assert!(!has_succeeded && errors.contains("add --force"), "{errors}");
    }
    assert!(wait_for_some("the voters", || overview(&cluster).voters.get(&SHARD).copied()).contains(NODE));

    let third = [Member::attach(&cluster, 3, |_| {})];
    wait_for("the transfer", || run(&cluster, "transfer --all-from 1").0 && third[0].takeover.leading().is_some());
    drop(first);
    let (has_succeeded, errors) = run(&cluster, "members remove 3 --force");
    assert!(has_succeeded, "{errors}");
}
