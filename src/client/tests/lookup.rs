//! Submits whose answers are lost, over sockets. The submitter's own tests have the rarer courses.

use std::sync::mpsc::{Receiver, Sender, channel};

use super::reader::entry_of;
use super::*;
use crate::log::record::{RecordHeader, RecordKind};

/// Accepts a client for a script that reports the node's status.
fn accept(fake: &FakeNode) -> FakeConnection {
    FakeConnection { leads: false, ..FakeConnection::accept(&fake.listener, fake.member.0.0) }
}

impl FakeConnection {
    /// Says that the node leads in this term, and that its log ends with `last`.
    fn lead(&mut self, term: u64, last: u64) {
        let status = ShardStatus { shard: ShardId(1), leader: Some(NodeId(2)), ..ShardStatus::of_leader(term, last) };
        let asked = self.next();
        assert!(matches!(asked, ReceivedRequest::Status { .. }), "{asked:?}");
        self.reply(&Reply::Status { request: asked.request(), status }, &[]);
    }

    /// Answers a read from this index on.
    fn serve(&mut self, from: u64, entries: &[Vec<u8>]) {
        let asked = self.next();
        assert!(matches!(asked, ReceivedRequest::Read { from: Index(it), .. } if it == from), "{asked:?}");
        let next = Index(from + entries.len() as u64);
        self.reply(&Reply::Records { request: asked.request(), next, commit: next, records: &[] }, &entries.concat());
    }
}

/// An entry with the session and serial number of this submit.
fn entry_for(submit: &ReceivedRequest, index: u64, term: u64) -> Vec<u8> {
    let &ReceivedRequest::Submit { session, serial, .. } = submit else { panic!("{submit:?}") };
    entry_of(
        RecordHeader { index, term, session, serial, kind: RecordKind::Data as u8, ..RecordHeader::default() },
        b"a",
    )
}

fn noop(index: u64, term: u64) -> Vec<u8> {
    entry_of(RecordHeader { index, term, kind: RecordKind::Noop as u8, ..RecordHeader::default() }, b"")
}

/// Submits a record to a leader of term 3, whose log ends with entry 9. It gets the record, and its connection breaks.
/// The other node then runs `script`. Returns the outcome.
fn submit_and_lose_answer(script: impl FnOnce(FakeConnection, ReceivedRequest) + Send + 'static) -> SubmitOutcome {
    let (one, two) = (fake(1), fake(2));
    let members = [one.member, two.member];
    let (sender, received): (Sender<ReceivedRequest>, Receiver<ReceivedRequest>) = channel();
    let first = std::thread::spawn(move || {
        let mut end = accept(&one);
        end.lead(3, 9);
        let asked = end.next();
        assert!(matches!(asked, ReceivedRequest::Submit { term: Term(3), .. }), "{asked:?}");
        sender.send(asked).unwrap();
    });
    let mut client = connect_to_first(&members);
    let second = std::thread::spawn(move || {
        let submit = received.recv().unwrap();
        script(accept(&two), submit);
    });
    submit(&mut client, b"a");
    let outcome = ends(&mut client, 1)[0].1;
    finish(client, [first, second]);
    outcome
}

fn committed_at(index: u64, term: u64, timestamp: u64) -> SubmitOutcome {
    SubmitOutcome::Committed { id: EntryId { term: Term(term), index: Index(index) }, timestamp: Timestamp(timestamp) }
}

#[test]
fn record_with_a_lost_answer_is_found_in_the_log() {
    let outcome = submit_and_lose_answer(|mut end, submit| {
        end.lead(4, 12);
        end.serve(10, &[noop(10, 3)]);
        end.lead(4, 12);
        end.serve(11, &[entry_for(&submit, 11, 3), noop(12, 4)]);
        end.wait_until_closed();
    });
    assert_eq!(outcome, committed_at(11, 3, 0));
}

#[test]
fn record_that_is_not_in_the_log_is_submitted_again() {
    let outcome = submit_and_lose_answer(|mut end, submit| {
        end.lead(4, 10);
        end.serve(10, &[noop(10, 4)]);
        let again = end.next();
        let ReceivedRequest::Submit { term, session, serial, .. } = again else { panic!("{again:?}") };
        assert!(
            matches!(submit, ReceivedRequest::Submit { session: it, serial: its, .. } if (it, its) == (session, serial))
        );
        assert_eq!((term, again.payload()), (Term(4), submit.payload()));
        end.commit(&again, 11);
        end.wait_until_closed();
    });
    assert_eq!(outcome, committed_at(11, 3, b'a'.into()));
}
