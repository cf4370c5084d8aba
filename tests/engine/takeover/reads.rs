//! Confirmed reads. The simulator checks that they are linearizable under faults.

use plimsoll::engine::ConfirmError;
use rustix::process::Signal;

use super::fixture::{Member, commit, leader, start_with_sockets};
use super::small;
use crate::*;

also_with_bundles!(
    confirmed_read_sees_every_answered_record_on_every_engine,
    engine_that_lacks_a_record_confirms_no_read,
);

/// Time for a confirmation that must not come.
const MOMENT: Duration = Duration::from_millis(300);

#[test]
fn confirmed_read_sees_every_answered_record_on_every_engine() {
    let cluster = with_streams("takeover-reads", small(3, 3));
    let members: Vec<Member> = (1..=3).map(|id| Member::start(&cluster, id, |_| {})).collect();
    for records in 1..=30 {
        let stamp = commit(&members, records % 3, 1, 10)[0];
        std::thread::scope(|scope| {
            for member in members.iter().chain(&members) {
                scope.spawn(move || {
                    assert!(member.takeover.confirm_read(PATIENCE).unwrap() >= stamp);
                    assert_eq!(member.digest().records, u64::from(records));
                });
            }
        });
    }
    members[0].takeover.stop(PATIENCE).unwrap();
    assert_eq!(members[0].takeover.confirm_read(PATIENCE), Err(ConfirmError::Ended));
}

#[test]
fn engine_that_lacks_a_record_confirms_no_read() {
    let mut cluster = with_streams("takeover-stale", small(3, 2));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |_| {})];
    let slow = Member::attach(&cluster, 2, |options| options.may_lead = false);
    slow.observed().blocks = Some("apply");
    commit(&members, 1, 1, 10);
    assert_eq!(slow.takeover.confirm_read(MOMENT), Err(ConfirmError::TimedOut));
    slow.observed().blocks = None;
    slow.takeover.confirm_read(PATIENCE).unwrap();
    assert_eq!(slow.digest().records, 1);

    // The leader is cut off from a majority that could have replaced it.
    leader(&members);
    for id in [2, 3].map(NodeId) {
        cluster.signal(id, Signal::STOP).unwrap();
        crate::support::wait_for("a stopped node", || is_stopped(cluster.pid(id).unwrap()));
    }
    assert_eq!(members[0].takeover.confirm_read(MOMENT), Err(ConfirmError::TimedOut));
    cluster.signal(NodeId(3), Signal::CONT).unwrap();
    members[0].takeover.confirm_read(PATIENCE).unwrap();
}

#[test]
fn reads_are_confirmed_while_a_full_log_holds_one_stream_back() {
    let cluster = with_streams("takeover-full-reads", ClusterOptions { lanes: 2, ..small(3, 2) });
    let members: Vec<Member> = (1..=3).map(|id| Member::start(&cluster, id, |it| it.may_lead = id == 1)).collect();
    for member in &members {
        member.observed().postpones_saves = true;
    }
    let last = commit(&members, 1, 25, 1_000_000)[24];
    let takeover = &members[0].takeover;
    // The long record has no room, and stream 0 passes it.
    let waiting = takeover.submit(ShardId(1), last.epoch, &vec![1; 22 << 20]).unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    crate::support::wait_for("its rejection", || {
        client.status(NODE, ShardId(1), PATIENCE).unwrap().log_used_permille >= 750
    });
    for member in members.iter().cycle().take(30) {
        assert!(member.takeover.confirm_read(PATIENCE).unwrap() >= last);
        assert_eq!(member.digest().records, 25);
    }
    assert_ne!(takeover.fate(waiting), plimsoll::SubmitFate::Safe);
}

/// Whether the lanes of a node are stopped.
pub(super) fn is_stopped(pid: u32) -> bool {
    std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().all(|thread| {
        let stat = std::fs::read_to_string(thread.unwrap().path().join("stat")).unwrap_or_default();
        !stat.contains("(lane-") || stat.contains(") T ")
    })
}
