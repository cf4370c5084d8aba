//! Deadlines, silent nodes and waiting reads.

use std::sync::mpsc::{Receiver, channel};

use rustix::event::{PollFd, PollFlags, poll};

use super::super::requests::Records;
use super::*;
use crate::support::wait_for;

/// Polls the client until `is_true` returns true. No submit may end meanwhile.
#[track_caller]
fn poll_until(client: &mut Client, what: &str, is_true: impl Fn(&Client) -> bool) {
    wait_for(what, || {
        let mut completions = Vec::new();
        client.poll(Duration::ZERO, &mut completions);
        assert_eq!(completions, [], "before {what}");
        is_true(client)
    });
}

/// Polls the client until the node's script reports an arrival.
#[track_caller]
fn await_arrival(client: &mut Client, arrivals: &Receiver<()>) {
    poll_until(client, "the record arrives", |_| arrivals.try_recv().is_ok());
}

/// Moves the clock of the client's submits forward by one deadline. Returns the outcome that follows without a wait.
#[track_caller]
fn outcome_after_deadline(client: &mut Client) -> SubmitOutcome {
    client.created -= client.options.deadline;
    let mut completions = Vec::new();
    assert_eq!(client.poll(Duration::ZERO, &mut completions), 1, "the deadline ends the submit");
    completions[0].outcome
}

#[test]
fn record_that_was_sent_and_cannot_be_looked_up_ends_at_the_deadline() {
    let (arrived, arrivals) = channel();
    let (mut client, node) = connect(options(&[]), move |mut end, listener| {
        assert_eq!(end.next().payload(), b"a");
        arrived.send(()).unwrap();
        end.wait_until_closed();
        listener
    });
    submit(&mut client, b"a");
    await_arrival(&mut client, &arrivals);
    client.created -= client.options.deadline;
    poll_until(&mut client, "the lookup begins", |client| client.submitter.is_looking_up(ShardId(1)));
    let _silent = node.join().unwrap();
    assert_eq!(outcome_after_deadline(&mut client), SubmitOutcome::Deadline);
}

#[test]
fn record_that_was_never_accepted_is_not_in_doubt_at_the_deadline() {
    let (arrived, arrivals) = channel();
    let (paused, pauses) = channel();
    let (mut client, node) = connect(options(&[]), move |mut end, listener| {
        let asked = end.next();
        assert_eq!(asked.payload(), b"b");
        arrived.send(()).unwrap();
        pauses.recv().unwrap();
        drop(listener);
        end.outcome(&asked, wire::Outcome::NotLeader { leader: None });
    });
    submit(&mut client, b"b");
    await_arrival(&mut client, &arrivals);
    // The node answers and closes while the client does not run, so the client cannot send the record again.
    paused.send(()).unwrap();
    node.join().unwrap();
    let failures = client.slots[0].failures;
    poll_until(&mut client, "the connection ends", |client| client.slots[0].failures > failures);
    assert_eq!(outcome_after_deadline(&mut client), SubmitOutcome::NotLeader { leader: None });
}

/// Regression: the kernel kept sending an abandoned record while the node's end was open. It arrived minutes later,
/// behind newer submits, and was committed.
#[test]
fn abandoned_record_does_not_arrive_later() {
    const RECORD_BYTES: usize = 32 << 20;
    let (arrived, arrivals) = channel();
    let (given_up, abandoned) = channel();
    let (mut client, node) = connect(options(&[]), move |mut end, listener| {
        settle_at(&mut end);
        end.stream.peek(&mut [0]).unwrap();
        arrived.send(()).unwrap();
        abandoned.recv().unwrap();
        drop(listener);
        // The socket buffers fill up. Then the connection breaks, before the record is complete.
        let (mut came, mut bytes) = (0, vec![0; 1 << 20]);
        loop {
            match end.stream.read(&mut bytes) {
                Ok(0) => return (came, None),
                Ok(count) => came += count,
                Err(error) => return (came, Some(error.kind())),
            }
        }
    });
    settle(&mut client);
    submit(&mut client, &vec![1; RECORD_BYTES]);
    client.flush();
    await_arrival(&mut client, &arrivals);
    let outcome = SubmitOutcome::Busy(wire::BusyReason::Other);
    assert_eq!(outcome_after_deadline(&mut client), outcome, "no node can have a record that was not sent whole");
    given_up.send(()).unwrap();
    let (came, broken) = node.join().unwrap();
    assert_eq!(broken, Some(std::io::ErrorKind::ConnectionReset), "{came} bytes came");
    assert!(came < RECORD_BYTES, "{came}");
}

/// Regression: time before the first poll counted, so a record that was never sent ended as unknown.
#[test]
fn a_deadline_starts_when_the_record_is_first_sent() {
    let (mut client, node) = connect(options(&[]), |mut end, _listener| {
        settle_at(&mut end);
        end.wait_until_closed();
    });
    submit(&mut client, b"0");
    // Moves the client's clock forward.
    client.created -= 2 * PATIENCE;
    assert_eq!(ends(&mut client, 1)[0].1, committed(1, b'0'));
    finish(client, [node]);
}

/// Regression: the first submit after the node had closed an idle connection was sent over that connection and lost.
#[test]
fn a_submit_does_not_go_out_over_a_connection_that_has_ended() {
    let (settled, has_settled) = channel();
    let (mut client, node) = connect(options(&[]), move |mut end, listener| {
        settle_at(&mut end);
        has_settled.recv().unwrap();
        drop(end);
        let mut again = FakeConnection::accept(&listener, 1);
        let asked = again.next();
        again.commit(&asked, 2);
        again.wait_until_closed();
    });
    settle(&mut client);
    settled.send(()).unwrap();
    let mut ready = [PollFd::new(&client, PollFlags::IN)];
    assert_eq!(poll(&mut ready, None), Ok(1), "the end of the connection");
    backdate(&mut client);
    submit(&mut client, b"a");
    assert_eq!(ends(&mut client, 1)[0].1, committed(2, b'a'));
    finish(client, [node]);
}

/// Makes every silence an hour longer.
fn backdate(client: &mut Client) {
    const HOUR: Duration = Duration::from_secs(3600);
    client.requests.values_mut().for_each(|question| question.sent_at -= HOUR);
    for connection in client.slots.iter_mut().filter_map(|slot| slot.connection.as_mut()) {
        connection.last_received -= HOUR;
        connection.probed_at = connection.probed_at.map(|probed| probed - HOUR);
    }
}

/// Regression: the client waited forever for a frozen node, which is as silent as a read without new records.
#[test]
fn silent_node_is_disconnected() {
    let (mut client, node) = connect(options(&[]), |mut end, _listener| {
        let read = end.next();
        assert!(matches!(read, ReceivedRequest::Read { wait: true, .. }), "{read:?}");
        let probe = end.next();
        assert!(matches!(probe, ReceivedRequest::Status { .. }), "{probe:?}");
        // Any answer is a sign of life.
        end.outcome(&probe, wire::Outcome::Busy(wire::BusyReason::Other));
        let probe = end.next();
        assert!(matches!(probe, ReceivedRequest::Status { .. }), "{probe:?}");
        end.wait_until_closed();
    });
    let wait = Some(Duration::from_millis(1));
    let read = |client: &mut Client, wait| client.read(NodeId(1), ShardId(1), Index(1), 1000, wait);
    assert_eq!(read(&mut client, wait), Ok(None));
    backdate(&mut client);
    assert_eq!(read(&mut client, wait), Ok(None), "the client sends a probe");
    while client.slots[0].connection.as_ref().unwrap().unanswered_probe().is_some() {
        assert_eq!(read(&mut client, wait), Ok(None));
    }
    backdate(&mut client);
    assert_eq!(read(&mut client, wait), Ok(None));
    backdate(&mut client);
    let error = read(&mut client, Some(PATIENCE)).unwrap_err().to_string();
    assert!(error.contains("no sign of life"), "{error}");
    finish(client, [node]);
}

/// Regression: a frozen node used up the whole timeout, and the client never asked the leader after it.
#[test]
fn frozen_node_does_not_block_requests_to_the_leader() {
    let (one, two) = (fake(1), fake(2));
    let members = [one.member, two.member];
    let frozen = play(one, |mut end, _listener| {
        let requests = core::iter::from_fn(|| end.next_or_closed());
        requests.filter(|asked| matches!(asked, ReceivedRequest::ReadIndex { .. })).count()
    });
    let mut client = connect_to_first(&members);
    client.options.connect_timeout = 4 * PATIENCE;
    let leader = play(two, |mut end, _listener| {
        while let Some(asked) = end.next_or_closed() {
            assert!(matches!(asked, ReceivedRequest::ReadIndex { .. }), "{asked:?}");
            end.reply(&Reply::ReadIndex { request: asked.request(), index: Index(8) }, &[]);
        }
    });
    // On a busy machine the leader may miss its share of a timeout. Without a share, it answers within no timeout.
    let mut timeout = Duration::from_millis(100);
    let mut attempts = 1;
    let answer = loop {
        match client.read_index(ShardId(1), timeout) {
            Ok(answer) => break answer,
            Err(error) => assert!(timeout < PATIENCE / 4, "{error}"),
        }
        timeout *= 2;
        attempts += 1;
    };
    assert_eq!(answer, (NodeId(2), Index(8)));
    finish(client, [leader]);
    assert_eq!(frozen.join().unwrap(), attempts, "each attempt begins with the frozen node");
}

#[test]
fn leader_is_found_over_a_new_connection_if_the_old_one_is_silent() {
    let (mut client, node) = connect(options(&[]), |mut end, listener| {
        while end.next_or_closed().is_some() {}
        let mut end = FakeConnection::accept(&listener, 1);
        let asked = end.next();
        end.reply(&Reply::ReadIndex { request: asked.request(), index: Index(8) }, &[]);
        end.wait_until_closed();
    });
    let connect_timeout = core::mem::take(&mut client.options.connect_timeout);
    assert!(client.read_index(ShardId(1), Duration::from_millis(50)).is_err());
    client.options.connect_timeout = connect_timeout;
    assert_eq!(client.read_index(ShardId(1), PATIENCE), Ok((NodeId(1), Index(8))));
    finish(client, [node]);
}

/// Regression: the client went back and forth between a dead leader and a node that still named it.
#[test]
fn node_that_names_a_dead_leader_does_not_block_requests() {
    let (one, two, three) = (fake(1), fake(2), fake(3));
    let members = [one.member, two.member, three.member];
    let dead = play(one, |mut end, listener| {
        drop(listener);
        end.next();
    });
    let cut_off = play(two, |mut end, _listener| {
        while let Some(asked) = end.next_or_closed() {
            end.outcome(&asked, wire::Outcome::NotLeader { leader: Some(NodeId(1)) });
        }
    });
    let leader = play(three, |mut end, _listener| {
        let asked = end.next();
        end.reply(&Reply::ReadIndex { request: asked.request(), index: Index(8) }, &[]);
        end.wait_until_closed();
    });
    let mut client = Client::connect(options(&members)).unwrap();
    poll_until(&mut client, "node 1 greets", |client| client.slots[0].is_ready());
    assert_eq!(client.read_index(ShardId(1), PATIENCE), Ok((NodeId(3), Index(8))));
    assert_eq!(client.slots[0].failures, 2, "the name of the dead leader is followed once");
    finish(client, [dead, cut_off, leader]);
}

/// Regression: every read that timed out stayed at the node, which rejected all reads after a thousand of them.
#[test]
fn repeated_read_reuses_the_parked_one() {
    let (mut client, node) = connect(options(&[]), |mut end, _listener| {
        let first = end.next();
        let ReceivedRequest::Read { from: Index(5), wait: true, .. } = first else { panic!("{first:?}") };
        let second = end.next();
        let ReceivedRequest::Read { from: Index(6), wait: true, .. } = second else { panic!("{second:?}") };
        let third = end.next();
        let ReceivedRequest::Read { from: Index(6), wait: false, .. } = third else { panic!("{third:?}") };
        for request in [third.request(), second.request()] {
            let reply = Reply::Records { request, next: Index(6), commit: Index(5), records: &[] };
            end.reply(&reply, &[]);
        }
        end.wait_until_closed();
    });
    let wait = Some(Duration::from_millis(1));
    for from in [5, 5, 5, 6, 6] {
        assert_eq!(client.read(NodeId(1), ShardId(1), Index(from), 1000, wait).unwrap(), None);
    }
    let nothing = Records { next: Index(6), commit: Index(5), bytes: Vec::new() };
    let read = |client: &mut Client, wait| client.read(NodeId(1), ShardId(1), Index(6), 1000, wait).unwrap();
    assert_eq!(read(&mut client, None).as_ref(), Some(&nothing));
    assert_eq!(read(&mut client, Some(PATIENCE)).as_ref(), Some(&nothing), "the parked read");
    finish(client, [node]);
}
