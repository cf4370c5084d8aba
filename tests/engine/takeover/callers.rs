//! Engines that apply their records on their own threads, and say that more submits follow.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread::{ThreadId, current};

use plimsoll::engine::{Engine, SafeRecord, SubmitFate, Takeover, TakeoverWatch};
use plimsoll::types::Stamp;

use super::events::is_readable;
use super::fixture::{Member, assert_equal_tables, leader, start_with_sockets};
use super::small;
use crate::support::wait_for;
use crate::*;

also_with_bundles!(
    waiting_thread_applies_beside_a_node_in_another_process,
    event_loop_applies_and_may_stop_doing_so,
    all_kinds_of_callers_share_the_work_through_changes_of_the_lead,
    failure_on_the_callers_thread_ends_the_takeover,
    forgotten_burst_is_sent,
    stop_that_cuts_off_a_caller_skips_no_record,
);

fn has_applied_here(member: &Member) -> bool {
    member.observed().appliers.contains(&current().id())
}

/// Sleeps on the descriptor, and applies only after it has become readable.
fn apply_until_decided(takeover: &Takeover, watch: &TakeoverWatch, stamp: Stamp) -> SubmitFate {
    while takeover.fate(stamp) == SubmitFate::Pending {
        assert!(is_readable(watch, PATIENCE), "the descriptor has not become readable");
        watch.apply();
    }
    takeover.fate(stamp)
}

#[test]
fn waiting_thread_applies_beside_a_node_in_another_process() {
    let mut cluster = with_streams("callers-thread", small(1, 2));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |_| {})];
    let (_, epoch) = leader(&members);
    let takeover = &members[0].takeover;
    let mut records = 0;
    wait_for("a record that this thread applies", || {
        let stamp = takeover.submit(ShardId(records % 2), epoch, b"record").unwrap();
        assert_eq!(takeover.wait_applying(stamp, PATIENCE), SubmitFate::Safe);
        records += 1;
        assert_eq!(members[0].digest().records, u64::from(records));
        has_applied_here(&members[0])
    });
    takeover.stop(PATIENCE).unwrap();
}

#[test]
fn event_loop_applies_and_may_stop_doing_so() {
    let cluster = with_streams("callers-loop", small(1, 1));
    let members = [Member::start(&cluster, 1, |_| {})];
    let (_, epoch) = leader(&members);
    let takeover = &members[0].takeover;
    let watch = takeover.watch().unwrap();
    wait_for("a record that this loop applies", || {
        let stamps = [0; 5].map(|_| takeover.try_submit_more(SHARD, epoch, &[b"record"]).unwrap());
        takeover.send_submitted();
        assert_eq!(apply_until_decided(takeover, &watch, stamps[4]), SubmitFate::Safe);
        has_applied_here(&members[0])
    });
    let unwatched = takeover.submit(SHARD, epoch, b"record").unwrap();
    wait_for("the takeover's thread", || takeover.fate(unwatched) == SubmitFate::Safe);
}

#[test]
fn all_kinds_of_callers_share_the_work_through_changes_of_the_lead() {
    let cluster = with_streams("callers-mixed", small(3, 1));
    let members = Vec::from_iter((1..=3).map(|id| Member::start(&cluster, id, |_| {})));
    let has_ended = AtomicBool::new(false);
    let serve = |kind: usize| {
        let watches = Vec::from_iter(members.iter().map(|member| member.takeover.watch().unwrap()));
        let mut safe = 0;
        while !has_ended.load(Ordering::Relaxed) {
            let (at, epoch) = leader(&members);
            let takeover = &members[at].takeover;
            let Ok(stamp) = takeover.submit(SHARD, epoch, &[kind as u8; 10]) else { continue };
            let fate = match kind % 3 {
                0 => takeover.wait(stamp, PATIENCE),
                1 => takeover.wait_applying(stamp, PATIENCE),
                _ => apply_until_decided(takeover, &watches[at], stamp),
            };
            assert!(matches!(fate, SubmitFate::Safe | SubmitFate::Dead), "{fate:?}");
            safe += u64::from(fate == SubmitFate::Safe);
        }
        (current().id(), safe)
    };
    let results: Vec<(ThreadId, u64)> = std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..6).map(|kind| scope.spawn(move || serve(kind))));
        for member in members.iter().cycle().take(6) {
            wait_for("a caller that applies", || {
                member.takeover.request_lead();
                member.takeover.leading().is_some() && member.observed().appliers.len() > 1
            });
            member.takeover.cancel_lead_request();
        }
        has_ended.store(true, Ordering::Relaxed);
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert_equal_tables(&members, results.iter().map(|(_, safe)| safe).sum());
    for member in &members {
        let enders = &member.observed().enders;
        assert!(!enders.is_empty() && results.iter().all(|(thread, _)| !enders.contains(thread)));
    }
}

/// An engine that tries to stop its takeover, and then fails, once it is called on a certain thread.
struct Sensitive {
    takeover: Takeover,
    thread: ThreadId,
    calls: Sender<Option<String>>,
}

impl Engine for Sensitive {
    fn apply(&mut self, _: SafeRecord<'_>) -> io::Result<()> {
        let is_there = current().id() == self.thread;
        let _ = self.calls.send(is_there.then(|| self.takeover.stop(PATIENCE).unwrap_err().to_string()));
        if is_there { Err(io::Error::other("the wrong thread")) } else { Ok(()) }
    }
}

#[test]
fn failure_on_the_callers_thread_ends_the_takeover() {
    let cluster = with_streams("callers-failure", small(1, 1));
    let node = cluster.embed(NODE).unwrap();
    let takeover = Takeover::new(node.takeover_options()).unwrap();
    let (calls, called) = channel();
    takeover.start(Sensitive { takeover: takeover.clone(), thread: current().id(), calls }).unwrap();
    let epoch = takeover.wait_until_leading(PATIENCE).unwrap();
    wait_for("the failure", || {
        let stamps = [0; 2].map(|_| takeover.submit(SHARD, epoch, b"record").unwrap());
        takeover.wait_applying(stamps[1], PATIENCE) != SubmitFate::Safe
    });
    assert!(takeover.stop(PATIENCE).unwrap_err().to_string().contains("the wrong thread"));
    let refusals = Vec::from_iter(called.iter().skip_while(Option::is_none));
    assert!(matches!(&refusals[..], [Some(refusal)] if refusal.contains("a callback cannot stop")), "{refusals:?}");
}

#[test]
fn forgotten_burst_is_sent() {
    let cluster = with_streams("callers-forgotten", small(1, 1));
    let members = [Member::start(&cluster, 1, |_| {})];
    let (_, epoch) = leader(&members);
    let takeover = &members[0].takeover;
    for _ in 0..3 {
        let stamp = takeover.try_submit_more(SHARD, epoch, &[b"record"]).unwrap();
        wait_for("the takeover's tick", || takeover.fate(stamp) == SubmitFate::Safe);
    }
}

/// An engine whose `apply` is slow on a certain thread. It reports each stamp, and whether it was called there.
struct SlowOnThread {
    thread: ThreadId,
    calls: Sender<(Stamp, bool)>,
}

impl Engine for SlowOnThread {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        let is_there = current().id() == self.thread;
        let _ = self.calls.send((record.stamp, is_there));
        std::thread::sleep(Duration::from_millis(if is_there { 200 } else { 0 }));
        Ok(())
    }
}

#[test]
fn stop_that_cuts_off_a_caller_skips_no_record() {
    let cluster = with_streams("callers-cut-off", small(1, 1));
    let node = cluster.embed(NODE).unwrap();
    let takeover = Takeover::new(node.takeover_options()).unwrap();
    let (calls, called) = channel();
    takeover.start(SlowOnThread { thread: current().id(), calls }).unwrap();
    let epoch = takeover.wait_until_leading(PATIENCE).unwrap();
    let stopper = takeover.clone();
    let stopper = std::thread::spawn(move || {
        let mut applied = Vec::new();
        for (stamp, is_there) in called {
            applied.push(stamp);
            if is_there {
                let _ = stopper.stop(Duration::from_millis(10));
            }
        }
        applied
    });
    let mut submitted = Vec::new();
    loop {
        let burst = Vec::from_iter((0..20).map_while(|_| takeover.try_submit_more(SHARD, epoch, &[b"record"]).ok()));
        let Some(&last) = burst.last() else { break };
        submitted.extend(burst);
        takeover.wait_applying(last, PATIENCE);
    }
    let applied = stopper.join().unwrap();
    submitted.retain(|stamp| takeover.fate(*stamp) == SubmitFate::Safe);
    assert_eq!(applied, submitted);
}
