//! Tests of the submitter with three scripted members and a clock of their own.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::log::record::{RecordHeader, RecordKind};
use crate::log::tests::encode_record;
use crate::raft::Role;
use crate::types::EntryId;
use crate::wire::client::{BusyReason, ShardStatus};

const SHARD: ShardId = ShardId(0);
const SESSION: u64 = 7;
const OPTIONS: SubmitterOptions = SubmitterOptions {
    deadline: Duration::from_secs(10),
    connect_timeout: Duration::from_secs(2),
    outstanding_max: 100,
    outstanding_bytes_max: RECORD_BYTES_MAX,
    strict_order: false,
    retry_pause: Duration::from_millis(10),
    refresh_after: Duration::from_millis(100),
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sent {
    Status,
    Read { from: u64 },
    Submit { serial: u64, term: u64 },
    Opening,
}

/// Requests that no script has taken yet.
#[derive(Default)]
struct Wire {
    /// All requests but watches, with their members and numbers.
    requests: VecDeque<(usize, u64, Sent)>,
    /// The number and the term of each member's last watch.
    watches: BTreeMap<usize, (u64, Term)>,
}

impl RequestSink for Wire {
    fn has_room(&self, _slot: usize) -> bool {
        true
    }

    fn push(&mut self, slot: usize, request: &Request<'_>, _payload: &[u8]) -> u64 {
        self.requests.push_back(match *request {
            Request::Status { request, .. } => (slot, request, Sent::Status),
            Request::Read { request, from, .. } => (slot, request, Sent::Read { from: from.0 }),
            Request::Submit(it) => (slot, it.request, Sent::Submit { serial: it.serial, term: it.term.0 }),
            Request::OpenWriter { request, .. } => (slot, request, Sent::Opening),
            Request::Leadership { request, after, .. } => {
                self.watches.insert(slot, (request, after));
                return 1;
            }
            Request::Chain { .. } => return 1,
            other => panic!("{other:?}"),
        });
        1
    }

    fn sent_frames(&self, _slot: usize) -> u64 {
        1
    }
}

/// A shell whose connections open at once. A member's slot has the member's number.
struct Script {
    submitter: Submitter,
    wire: Wire,
    now: Time,
}

impl Script {
    /// Starts with `count` submits in flight at member 0, which leads in term 3. Its log ends with entry 9. Returns the
    /// numbers of the requests too.
    fn with_submits(count: u64) -> (Script, Vec<u64>) {
        let mut submitter = Submitter::new(OPTIONS, SESSION);
        for member in 0..3 {
            submitter.add_slot(member, NodeId(member as u32 + 1));
        }
        submitter.set_shards(1);
        let mut script = Script { submitter, wire: Wire::default(), now: Time(0) };
        for _ in 0..count {
            script.submit();
        }
        script.lead(0, 3, 9);
        let requests = (1..=count).map(|serial| script.expect(0, Sent::Submit { serial, term: 3 })).collect();
        (script, requests)
    }

    /// Starts like [`Script::with_submits`], with a record of two parts.
    fn with_long_record() -> (Script, u64) {
        let (mut script, requests) = Script::with_submits(1);
        script.answer(0, requests[0], accepted(3, 10));
        script.outcomes();
        script.submitter.submit(Submit::new(SHARD, &vec![1; ENTRY_PAYLOAD_BYTES_MAX + 1]), script.now).unwrap();
        script.expect(0, Sent::Submit { serial: 2, term: 3 });
        let request = script.expect(0, Sent::Submit { serial: 2, term: 3 });
        (script, request)
    }

    /// Submits a record. All records have the same payload.
    fn submit(&mut self) {
        self.submitter.submit(Submit::new(SHARD, b"same"), self.now).unwrap();
    }

    fn step(&mut self) {
        while let Some(overdue) = self.submitter.expire(&self.wire, self.now) {
            self.submitter.on_closed(overdue.slot, 1, self.now);
        }
        self.submitter.send(&mut self.wire, self.now);
        while let Some(slot) = self.submitter.next_dial() {
            self.submitter.on_connected(slot);
            self.submitter.send(&mut self.wire, self.now);
        }
    }

    /// Runs up to the next request, which must be this one. Time passes only as the submitter asks for wake-ups.
    #[track_caller]
    fn expect(&mut self, member: usize, sent: Sent) -> u64 {
        self.step();
        while self.wire.requests.is_empty() {
            let wake = self.submitter.next_wake(self.now);
            assert!(wake > self.now && wake != Time::NEVER, "no request follows: {:?}", self.submitter.completions);
            self.now = wake;
            self.step();
        }
        let (slot, request, found) = self.wire.requests.pop_front().unwrap();
        assert_eq!((slot, found), (member, sent));
        request
    }

    fn answer(&mut self, member: usize, request: u64, outcome: Outcome) {
        self.submitter.on_reply(member, &Reply::Outcome { request, outcome }, self.now);
    }

    fn disconnect(&mut self, member: usize) {
        self.submitter.on_closed(member, 1, self.now);
    }

    /// Answers the next request with the status of a leader that has committed its whole log.
    #[track_caller]
    fn lead(&mut self, member: usize, term: u64, last: u64) {
        self.report(member, ShardStatus::of_leader(term, last));
    }

    /// Answers the next request with the status of a follower of the member `leader`.
    #[track_caller]
    fn follow(&mut self, member: usize, leader: u32, term: u64, last: u64) {
        let leader = Some(NodeId(leader + 1));
        self.report(member, ShardStatus { role: Role::Follower, leader, ..ShardStatus::of_leader(term, last) });
    }

    #[track_caller]
    fn report(&mut self, member: usize, status: ShardStatus) {
        let request = self.expect(member, Sent::Status);
        self.submitter.on_reply(member, &Reply::Status { request, status }, self.now);
    }

    /// Answers the next request, a read, with entries of these terms and serials. Serial 0 is a record of nobody.
    #[track_caller]
    fn serve(&mut self, member: usize, from: u64, entries: &[(u64, u64)]) {
        let request = self.expect(member, Sent::Read { from });
        let mut records = Vec::new();
        for (index, &(term, serial)) in (from..).zip(entries) {
            let kind = RecordKind::Data as u8;
            let header = RecordHeader { index, term, session: SESSION, serial, kind, ..RecordHeader::default() };
            records.extend(encode_record(header, b"same"));
        }
        let next = Index(from + entries.len() as u64);
        self.submitter.on_reply(member, &Reply::Records { request, next, commit: next, records: &records }, self.now);
    }

    #[track_caller]
    fn refuse(&mut self, member: usize, from: u64, outcome: Outcome) {
        let request = self.expect(member, Sent::Read { from });
        self.answer(member, request, outcome);
    }

    /// Returns the number of the member's new watch, which must be for a term after this one.
    #[track_caller]
    fn watch(&mut self, member: usize, after: u64) -> u64 {
        self.step();
        let (request, term) = self.wire.watches.remove(&member).unwrap();
        assert_eq!(term, Term(after));
        request
    }

    fn announce(&mut self, member: usize, request: u64, status: ShardStatus) {
        self.submitter.on_reply(member, &Reply::Status { request, status }, self.now);
    }

    fn outcomes(&mut self) -> Vec<(u64, SubmitOutcome)> {
        self.submitter.completions.drain(..).map(|completion| (completion.request.0, completion.outcome)).collect()
    }
}

#[test]
fn new_leader_is_followed_at_once_although_the_former_one_stays_connected() {
    let (mut script, _) = Script::with_submits(2);
    let watch = script.watch(2, 0);
    script.announce(2, watch, ShardStatus::of_leader(4, 11));
    script.watch(2, 4);
    script.serve(2, 10, &[(3, 1), (4, 0)]);
    script.expect(2, Sent::Submit { serial: 2, term: 4 });
    let id = EntryId { term: Term(3), index: Index(10) };
    assert_eq!(script.outcomes(), [(1, SubmitOutcome::Committed { id, timestamp: Timestamp(0) })]);
    assert_eq!(script.now, Time(0), "the client has paused");
}

#[test]
fn leader_of_an_earlier_term_does_not_disturb_submits() {
    let (mut script, _) = Script::with_submits(1);
    let watch = script.watch(1, 0);
    script.announce(1, watch, ShardStatus::of_leader(2, 5));
    script.watch(1, 3);
    assert!(script.wire.requests.is_empty() && !script.submitter.is_looking_up(SHARD));
    assert_eq!(script.submitter.presumed_leader(SHARD), Some(0));
}

#[test]
fn connection_for_watches_is_opened_again_after_growing_pauses() {
    let (mut script, _) = Script::with_submits(1);
    script.watch(1, 0);
    let mut pauses = Vec::new();
    for _ in 0..7 {
        script.disconnect(1);
        let wake = script.submitter.next_wake(script.now);
        pauses.push(wake.since(script.now).as_millis());
        script.now = wake;
        script.submitter.send(&mut script.wire, wake);
        assert_eq!(script.submitter.next_dial(), Some(1));
    }
    assert_eq!(pauses, [50, 100, 200, 400, 800, 1600, 1600]);
    script.submitter.on_connected(1);
    script.watch(1, 3);
}

impl ShardStatus {
    /// Returns the status of a leader of shard 0 that has committed its whole log, for tests.
    pub(crate) fn of_leader(term: u64, last: u64) -> ShardStatus {
        ShardStatus {
            shard: SHARD,
            role: Role::Leader,
            term: Term(term),
            leader: None,
            last: EntryId { term: Term(term), index: Index(last) },
            commit: Index(last),
            durable: Index(last),
            elections: 1,
            log_used_permille: 0,
        }
    }
}

fn accepted(term: u64, index: u64) -> Outcome {
    Outcome::Committed { id: EntryId { term: Term(term), index: Index(index) }, timestamp: Timestamp(0) }
}

fn committed(term: u64, index: u64) -> SubmitOutcome {
    accepted(term, index).into()
}

#[test]
fn record_is_not_doubled_by_an_earlier_lookup() {
    let (mut script, _) = Script::with_submits(1);
    script.disconnect(0);
    script.lead(1, 4, 11);
    script.serve(1, 10, &[(3, 1)]);
    assert_eq!(script.outcomes(), [(1, committed(3, 10))]);

    script.submit();
    let request = script.expect(1, Sent::Submit { serial: 2, term: 4 });
    script.answer(1, request, Outcome::Unknown);
    script.lead(1, 5, 13);
    script.serve(1, 12, &[(4, 2), (5, 0)]);
    assert_eq!(script.outcomes(), [(2, committed(4, 12))]);
}

#[test]
fn later_record_does_not_overtake_one_at_the_former_leader() {
    let (mut script, requests) = Script::with_submits(2);
    script.answer(0, requests[0], Outcome::Unknown);
    script.submit();
    script.follow(0, 1, 3, 9);
    script.lead(1, 4, 11);
    script.serve(1, 10, &[(3, 1), (4, 0)]);
    assert_eq!(script.outcomes(), [(1, committed(3, 10))]);
    script.expect(1, Sent::Submit { serial: 2, term: 4 });
    script.expect(1, Sent::Submit { serial: 3, term: 4 });
}

#[test]
fn record_is_not_submitted_again_behind_a_later_one() {
    // The leader has rejected the first record and accepted the second. Both answers are lost.
    let (mut script, _) = Script::with_submits(2);
    script.disconnect(0);
    script.lead(1, 4, 11);
    script.serve(1, 10, &[(3, 2), (4, 0)]);
    assert_eq!(script.outcomes(), [(1, SubmitOutcome::NotLeader { leader: None }), (2, committed(3, 10))]);
}

#[test]
fn search_starts_behind_the_last_acknowledged_record() {
    let (mut script, requests) = Script::with_submits(1);
    script.answer(0, requests[0], accepted(3, 500));
    script.submit();
    script.expect(0, Sent::Submit { serial: 2, term: 3 });
    script.disconnect(0);
    script.lead(1, 4, 502);
    script.expect(1, Sent::Read { from: 501 });
}

#[test]
fn quiet_client_learns_a_recent_start() {
    let (mut script, requests) = Script::with_submits(1);
    script.answer(0, requests[0], accepted(3, 10));
    script.now = script.now.plus(2 * OPTIONS.refresh_after);
    script.submit();
    script.lead(0, 3, 900);
    // A caller that rarely polls must not be kept asking.
    script.now = script.now.plus(2 * OPTIONS.refresh_after);
    script.expect(0, Sent::Submit { serial: 2, term: 3 });
    script.disconnect(0);
    script.lead(1, 4, 902);
    script.expect(1, Sent::Read { from: 901 });
}

#[test]
fn flushed_submit_of_a_quiet_client_leaves_at_once() {
    let (mut script, requests) = Script::with_submits(1);
    script.answer(0, requests[0], accepted(3, 10));
    script.now = script.now.plus(2 * OPTIONS.refresh_after);
    script.submit();
    script.submitter.skip_refresh();
    script.expect(0, Sent::Submit { serial: 2, term: 3 });
    script.disconnect(0);
    script.lead(1, 4, 902);
    script.expect(1, Sent::Read { from: 11 });
}

#[test]
fn search_ends_if_it_starts_behind_the_end_of_the_log() {
    for (term, last) in [(3, 9), (4, 9), (4, 7)] {
        let (mut script, _) = Script::with_submits(1);
        script.disconnect(0);
        script.lead(1, term, last);
        script.expect(1, Sent::Submit { serial: 1, term });
    }
}

#[test]
fn leaders_that_are_deposed_or_have_committed_nothing_prove_nothing() {
    let (mut script, _) = Script::with_submits(1);
    script.disconnect(0);
    script.lead(1, 2, 8);
    script.report(2, ShardStatus { commit: Index(8), ..ShardStatus::of_leader(4, 9) });
    script.disconnect(2);
    script.lead(0, 5, 11);
    script.serve(0, 10, &[(3, 1), (5, 0)]);
    assert_eq!(script.outcomes(), [(1, committed(3, 10))]);
}

#[test]
fn member_that_names_a_dead_leader_does_not_hide_the_new_one() {
    let (mut script, _) = Script::with_submits(1);
    script.disconnect(0);
    script.follow(1, 0, 3, 9);
    script.expect(0, Sent::Status);
    script.disconnect(0);
    script.follow(1, 0, 3, 9);
    script.expect(2, Sent::Status);
}

#[test]
fn only_records_that_dropped_entries_may_hold_are_unknown() {
    let (mut script, _) = Script::with_submits(3);
    script.disconnect(0);
    script.lead(1, 4, 21);
    script.refuse(1, 10, Outcome::Compacted { first: Index(20) });
    script.lead(1, 4, 21);
    script.serve(1, 20, &[(3, 2), (4, 0)]);
    assert_eq!(script.outcomes(), [(1, SubmitOutcome::Unknown), (2, committed(3, 20))]);
    script.expect(1, Sent::Submit { serial: 3, term: 4 });
}

#[test]
fn entry_that_is_damaged_at_the_leader_is_read_from_a_follower() {
    let (mut script, _) = Script::with_submits(1);
    script.disconnect(0);
    script.lead(1, 4, 11);
    script.refuse(1, 10, Outcome::Busy(BusyReason::Damaged));
    script.follow(2, 1, 4, 11);
    script.serve(2, 10, &[(3, 1)]);
    assert_eq!(script.outcomes(), [(1, committed(3, 10))]);
}

#[test]
fn submits_of_a_frozen_leader_are_looked_up_before_their_deadline() {
    let (mut script, _) = Script::with_submits(2);
    script.lead(1, 4, 11);
    assert_eq!(script.now, Time(0).plus(OPTIONS.deadline / 2));
    script.serve(1, 10, &[(3, 1), (4, 0)]);
    assert_eq!(script.outcomes(), [(1, committed(3, 10))]);
    script.expect(1, Sent::Submit { serial: 2, term: 4 });
}

#[test]
fn without_any_answer_the_client_sleeps_and_reports_unknown_at_the_deadline() {
    let (mut script, _) = Script::with_submits(1);
    script.disconnect(0);
    let mut wakes = 0;
    script.step();
    while script.submitter.completions.is_empty() {
        script.now = script.submitter.next_wake(script.now);
        script.step();
        wakes += 1;
        assert!(wakes < 20, "the client wakes without need");
    }
    assert_eq!(script.outcomes(), [(1, SubmitOutcome::Unknown)]);
    assert_eq!(script.now, Time(0).plus(OPTIONS.deadline));
}

#[test]
fn connection_is_given_up_if_a_question_gets_no_answer() {
    let (mut script, _) = Script::with_submits(1);
    script.disconnect(0);
    script.expect(1, Sent::Status);
    let overdue = script.submitter.expire(&script.wire, script.now.plus(OPTIONS.connect_timeout));
    assert_eq!(overdue.map(|connection| connection.slot), Some(1));
}

#[test]
fn pause_that_has_ended_meanwhile_wakes_the_client() {
    let (mut script, _) = Script::with_submits(1);
    script.disconnect(0);
    script.report(1, ShardStatus { commit: Index(9), ..ShardStatus::of_leader(4, 10) });
    script.step();
    let later = script.now.plus(OPTIONS.retry_pause);
    assert!(script.submitter.next_wake(later) <= later);
}

#[test]
fn strict_order_withdraws_a_lost_submit_that_is_not_in_the_log() {
    let (mut script, requests) = Script::with_submits(2);
    script.submitter.options.strict_order = true;
    script.answer(0, requests[0], Outcome::Busy(BusyReason::Submits));
    script.disconnect(0);
    script.lead(1, 4, 10);
    script.serve(1, 10, &[(4, 0)]);
    let expected = [(1, SubmitOutcome::Busy(BusyReason::Submits)), (2, SubmitOutcome::NotLeader { leader: None })];
    assert_eq!(script.outcomes(), expected);
    script.submit();
    script.expect(1, Sent::Submit { serial: 3, term: 4 });
}

#[test]
fn strict_order_withdraws_new_submits_until_the_caller_has_the_failure() {
    let (mut script, requests) = Script::with_submits(1);
    script.submitter.options.strict_order = true;
    script.answer(0, requests[0], Outcome::LogFull);
    script.submit();
    assert_eq!(script.submitter.completions.pop_front().unwrap().outcome, SubmitOutcome::LogFull);
    script.submit();
    script.expect(0, Sent::Submit { serial: 3, term: 3 });
    assert_eq!(script.outcomes(), [(2, SubmitOutcome::Withdrawn)]);
}

#[test]
fn long_record_may_use_its_whole_deadline() {
    let (mut script, request) = Script::with_long_record();
    script.now = script.now.plus(OPTIONS.deadline - OPTIONS.retry_pause);
    script.step();
    script.answer(0, request, accepted(3, 12));
    assert_eq!(script.outcomes(), [(2, committed(3, 12))]);
}

#[test]
fn long_record_that_misses_its_deadline_names_the_busy_leader() {
    let (mut script, _) = Script::with_long_record();
    script.follow(1, 0, 3, 10);
    script.lead(0, 3, 10);
    script.step();
    assert_eq!(script.outcomes(), [(2, SubmitOutcome::Busy(BusyReason::Other))]);
}

#[test]
fn two_members_that_name_a_dead_leader_do_not_hide_the_new_leader() {
    let (mut script, _) = Script::with_submits(1);
    script.submitter.add_slot(3, NodeId(4));
    script.disconnect(0);
    script.follow(1, 0, 3, 9);
    script.expect(0, Sent::Status);
    script.disconnect(0);
    script.follow(1, 0, 3, 9);
    script.follow(2, 0, 3, 9);
    script.expect(3, Sent::Status);
}

#[test]
fn silent_member_is_left_although_the_deadline_is_shorter_than_the_timeout_of_a_question() {
    let (mut script, requests) = Script::with_submits(1);
    script.answer(0, requests[0], accepted(3, 10));
    script.submitter.options.deadline = Duration::from_secs(1);
    script.now = script.now.plus(Duration::from_secs(1));
    script.submit();
    script.expect(0, Sent::Status);
    script.now = script.now.plus(Duration::from_secs(1));
    script.step();
    script.submit();
    script.expect(1, Sent::Status);
}

#[test]
fn request_leaves_a_frozen_leader_early_and_waits_longer_for_a_slow_one() {
    use super::request::{AttemptFailure, Repeat, RequestStep};
    let submitter = Script::with_submits(1).0.submitter;
    let times = (Duration::from_secs(600), Duration::from_secs(1));
    let mut request = submitter.begin_request((SHARD, Repeat::UntilDecided), Some(2), times, Time(0));
    let mut now = Time(0);
    for (member, seconds) in [(2, 1), (0, 2), (1, 4)] {
        let end = request.begin_attempt(now);
        assert_eq!((request.member(), end.since(now).as_secs()), (member, seconds));
        let RequestStep::AskAt(next) = request.on_failure(&submitter, AttemptFailure::NoAnswer, end) else { panic!() };
        now = next;
    }
    let busy = AttemptFailure::Rejected(SubmitOutcome::Busy(BusyReason::Room));
    assert_eq!(request.on_failure(&submitter, busy, now), RequestStep::AskAt(now.plus(OPTIONS.retry_pause)));
    assert_eq!(request.member(), 2);
    assert_eq!(request.on_failure(&submitter, busy, Time(0).plus(times.0)), RequestStep::Rejected);
}

#[test]
fn long_record_without_a_turn_goes_to_the_same_leader_again() {
    let (mut script, request) = Script::with_long_record();
    script.answer(0, request, Outcome::Busy(BusyReason::LargeRecords));
    script.lead(0, 3, 10);
    script.expect(0, Sent::Submit { serial: 2, term: 3 });
}

#[test]
fn writer_names_the_member_for_which_a_leader_of_0_1_3_refuses_it() {
    let node = NodeId(3);
    for (is_known, error) in [(1, WriterError::EarlierRelease { node }), (0, WriterError::UnknownRelease { node })] {
        let (mut script, requests) = Script::with_submits(1);
        script.answer(0, requests[0], accepted(3, 10));
        script.outcomes();
        script.submitter.options.strict_order = true;
        let mut writer = writer::WriterQueue::new(&script.submitter, SHARD).unwrap();
        writer.send(&mut script.submitter, script.now);
        let request = script.expect(0, Sent::Opening);
        let fields = [3, is_known].map(u64::to_le_bytes).concat();
        let body = [&fields[..], &u64::from(crate::types::crc32c(&fields)).to_le_bytes()].concat();
        let reply = Reply::Records { request, next: Index::ZERO, commit: Index::ZERO, records: &body };
        script.submitter.on_reply(0, &reply, script.now);
        let completion = script.submitter.completions.pop_front().unwrap();
        writer.on_completion(&mut script.submitter, &completion, script.now);
        assert_eq!(writer.check(), Err(error));
    }
}
