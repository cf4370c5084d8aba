//! Event loops and futures. They learn everything through a descriptor or a waker, and never look without one.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::task::{Context, Poll, Wake, Waker};

use plimsoll::engine::{ConfirmError, SubmitFate, TakeoverWatch};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;

use super::fixture::{Member, POISON, commit, leader, start_with_sockets};
use super::small;
use crate::support::wait_for;
use crate::*;

also_with_bundles!(
    event_loop_learns_the_lead_fates_reads_and_the_failure,
    pending_read_keeps_its_round_and_foreign_tickets_are_refused,
    futures_complete_without_a_runtime,
    waiters_learn_that_their_records_have_died,
);

pub(super) fn is_readable(watch: &TakeoverWatch, timeout: Duration) -> bool {
    let timeout = Timespec::try_from(timeout).unwrap();
    rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(watch, PollFlags::IN)], Some(&timeout))).unwrap() == 1
}

/// Sleeps on the descriptor, and looks only after it has become readable.
fn on_event<T>(watch: &TakeoverWatch, mut look: impl FnMut() -> Option<T>) -> T {
    loop {
        assert!(is_readable(watch, PATIENCE), "the descriptor has not become readable");
        watch.clear();
        if let Some(found) = look() {
            return found;
        }
    }
}

struct WakeSender(Sender<()>);

impl Wake for WakeSender {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(());
    }
}

/// Polls a future once, calls `cause`, and then polls only after a wake-up.
fn complete<T>(future: impl Future<Output = T>, cause: impl FnOnce()) -> T {
    let (sender, wakes) = channel();
    let waker = Waker::from(Arc::new(WakeSender(sender)));
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    assert!(future.as_mut().poll(&mut context).is_pending());
    cause();
    loop {
        wakes.recv_timeout(PATIENCE).expect("the future is woken");
        if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return output;
        }
    }
}

#[test]
fn event_loop_learns_the_lead_fates_reads_and_the_failure() {
    const RECORDS: u32 = 3000;
    let cluster = with_streams("events-loop", small(1, 3));
    let member = Member::start(&cluster, 1, |_| {});
    let takeover = &member.takeover;
    let watch = takeover.watch().unwrap();
    let second = takeover.watch().unwrap();
    let epoch = on_event(&watch, || takeover.leading());

    let mut pending = VecDeque::new();
    let mut submitted = 0;
    while submitted < RECORDS || !pending.is_empty() {
        while submitted < RECORDS && pending.len() < 1 + submitted as usize % 50 {
            pending.push_back(takeover.try_submit(ShardId(submitted % 3), epoch, &[b"record"]).unwrap());
            submitted += 1;
        }
        on_event(&watch, || (takeover.fate(pending[0]) == SubmitFate::Safe).then_some(()));
        pending.retain(|stamp| takeover.fate(*stamp) != SubmitFate::Safe);
    }
    assert_eq!(member.digest().records, u64::from(RECORDS));

    let ticket = takeover.begin_read();
    assert_eq!(on_event(&watch, || takeover.poll_read(ticket)), Ok(takeover.applied()));
    assert!(is_readable(&second, Duration::ZERO), "one loop does not take the events of another");

    assert!(!takeover.has_ended());
    takeover.submit(SHARD, epoch, POISON).unwrap();
    on_event(&watch, || takeover.has_ended().then_some(()));
    assert!(takeover.failure().unwrap().to_string().contains("poisoned"));
    assert_eq!(takeover.poll_read(takeover.begin_read()), Some(Err(ConfirmError::Ended)));
}

#[test]
fn pending_read_keeps_its_round_and_foreign_tickets_are_refused() {
    let mut cluster = with_streams("events-reads", small(3, 2));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |_| {})];
    let slow = Member::attach(&cluster, 2, |options| options.may_lead = false);
    let watch = slow.takeover.watch().unwrap();
    slow.observed().blocks = Some("apply");
    let stamp = commit(&members, 1, 1, 10)[0];
    let ticket = slow.takeover.begin_read();
    wait_for("a blocked engine", || slow.observed().is_blocked);
    assert_eq!(slow.takeover.poll_read(ticket), None);
    assert_eq!(members[0].takeover.poll_read(ticket), Some(Err(ConfirmError::ForeignTicket)));
    watch.clear();
    slow.observed().blocks = None;
    assert!(on_event(&watch, || slow.takeover.poll_read(ticket)).unwrap() >= stamp);
    assert_eq!(slow.digest().records, 1);
}

#[test]
fn futures_complete_without_a_runtime() {
    let mut cluster = with_streams("events-futures", small(1, 2));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |_| {})];
    let member = &members[0];
    let takeover = &member.takeover;
    let (_, epoch) = leader(&members);

    member.observed().blocks = Some("apply");
    let stamp = takeover.submit(ShardId(1), epoch, b"record").unwrap();
    wait_for("a blocked engine", || member.observed().is_blocked);
    let forgotten = takeover.when_decided(stamp);
    let read = takeover.when_confirmed(takeover.begin_read());
    let confirmed = complete(read, || {
        let fate = complete(takeover.when_decided(stamp), || member.observed().blocks = None);
        assert_eq!(fate, SubmitFate::Safe);
    });
    assert!(confirmed.unwrap() >= stamp);
    drop(forgotten);

    let lost = complete(takeover.when_lead_differs(Some(epoch)), || {
        cluster.kill(NODE).unwrap();
    });
    assert_eq!(lost, Ok(None));
    let next = complete(takeover.when_lead_differs(None), || cluster.start(NODE).unwrap());
    assert!(next.unwrap() > Some(epoch));

    let ended = complete(takeover.when_ended(), || takeover.stop(PATIENCE).unwrap());
    assert_eq!(ended, Ok(()));
    let never = pin!(takeover.when_lead_differs(None)).poll(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(never, Poll::Ready(Err(error)) if error.to_string().contains("has ended")));
}

#[test]
fn waiters_learn_that_their_records_have_died() {
    let mut cluster = with_streams("events-dead", small(1, 2));
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 1, |_| {})];
    let takeover = &members[0].takeover;
    let epoch = commit(&members, 0, 1, 1)[0].epoch;
    cluster.signal(NODE, Signal::STOP).unwrap();
    wait_for("a stopped node", || super::reads::is_stopped(cluster.pid(NODE).unwrap()));
    let stamps = [0, 1, 0, 1].map(|stream| takeover.submit(ShardId(stream), epoch, b"lost").unwrap());
    let watch = takeover.watch().unwrap();
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| takeover.wait(stamps[0], Duration::MAX));
        let event_loop = scope
            .spawn(|| on_event(&watch, || Some(takeover.fate(stamps[2])).filter(|fate| *fate != SubmitFate::Pending)));
        let future = complete(takeover.when_decided(stamps[3]), || {
            cluster.kill(NODE).unwrap();
            cluster.start(NODE).unwrap();
        });
        assert_eq!([thread.join().unwrap(), event_loop.join().unwrap(), future], [SubmitFate::Dead; 3]);
    });
}
