//! The rules for checkpoints and detours that whole processes cannot show without timing.

use core::time::Duration;

use super::ledger::Ledger;
use super::options::LeadershipOptions;
use super::proof::Clearance::{Save, Wait};
use super::reads::ReadRounds;
use super::saves::{SaveEnd, SaveSchedule};
use crate::types::{Epoch, Index, NodeId, ShardId, Stamp, Time, Timestamp};
use crate::wire::client::{SaveAdvice, SaveProblem};

const FAILED: SaveEnd = SaveEnd::Failed(SaveProblem::Engine);

fn at(milliseconds: u64) -> Time {
    Time(0).plus(Duration::from_millis(milliseconds))
}

pub(super) fn options() -> LeadershipOptions {
    let second = Duration::from_secs(1);
    LeadershipOptions {
        node: NodeId(1),
        streams: 1,
        bundled_streams: None,
        lanes: 1,
        may_lead: true,
        first_leader: None,
        first_leader_wait: second,
        patience: second,
        timeout: second,
        spare_within: Some(5 * second),
        yield_after: Some(10 * second),
        digest_every: None,
        batch_records: 1,
        first_token: 0,
        tick: Duration::from_millis(5),
    }
}

fn idle_engine() -> (SaveSchedule, Ledger) {
    let mut ledger = Ledger::default();
    ledger.set_applied(Some(Stamp::ZERO));
    ledger.read.push(Index(5));
    (SaveSchedule::new(&options()), ledger)
}

#[test]
fn pauses_grow_with_failures_and_with_their_duration() {
    let (mut schedule, mut ledger) = idle_engine();
    let mut now = 0;
    for (took, pause) in [(0, 400), (0, 800), (0, 1600), (0, 3200), (0, 3200), (9000, 9000)] {
        schedule.begin(at(now), &mut ledger);
        schedule.end(at(now + took), FAILED, &mut ledger);
        now += took + pause;
        assert_eq!([now - 1, now].map(|now| schedule.clear(at(now), &mut ledger)), [Wait, Save], "{pause}");
    }
}

#[test]
fn log_that_grows_fast_gets_its_checkpoints_early_and_without_a_pause() {
    let (mut schedule, mut ledger) = idle_engine();
    ledger.log_used_permille = 200;
    assert_eq!(schedule.clear(at(0), &mut ledger), Wait);
    ledger.log_growth.coming_permille = 400;
    assert_eq!(schedule.clear(at(0), &mut ledger), Save);
    schedule.begin(at(0), &mut ledger);
    schedule.end(at(10), SaveEnd::Saved, &mut ledger);
    ledger.read[0] = Index(6);
    for (written_permille, expected) in [(149, Wait), (150, Save)] {
        ledger.log_growth.written_permille = written_permille;
        assert_eq!(schedule.clear(at(20), &mut ledger), expected);
    }
}

#[test]
fn checkpoint_awaits_no_comparison_that_a_full_log_rules_out() {
    let (ahead, reached) = (Stamp::new(Epoch(1), Timestamp(1)), Stamp::ZERO);
    for (used_permille, is_behind, due, expected) in
        [(900, true, ahead, Save), (800, true, ahead, Wait), (900, false, ahead, Wait), (900, true, reached, Wait)]
    {
        let (mut schedule, mut ledger) = idle_engine();
        ledger.log_used_permille = used_permille;
        ledger.engines.behind = [NodeId(1)].into_iter().filter(|_| is_behind).collect();
        ledger.audit.has_partner = true;
        ledger.audit.due = Some(due);
        assert_eq!(schedule.clear(at(0), &mut ledger), expected, "{used_permille} {is_behind} {due:?}");
    }
}

#[test]
fn log_that_drops_its_oldest_needs_no_checkpoint_however_fast_it_grows() {
    let (mut schedule, mut ledger) = idle_engine();
    schedule.declines = true;
    ledger.advice = SaveAdvice::default().inviting(true);
    ledger.log_used_permille = 200;
    ledger.log_growth.coming_permille = 400;
    assert_eq!(schedule.clear(at(0), &mut ledger), Wait);
}

#[test]
fn idle_engine_saves_once_for_a_lost_checkpoint() {
    let (mut schedule, mut ledger) = idle_engine();
    ledger.advice = SaveAdvice::new(true, 0, Stamp::ZERO);
    for clearance in [Save, Wait] {
        schedule.begin(at(0), &mut ledger);
        schedule.end(at(0), SaveEnd::Saved, &mut ledger);
        assert_eq!(schedule.clear(at(1000), &mut ledger), clearance);
    }
}

#[test]
fn request_is_answered_only_by_a_checkpoint_that_began_after_it() {
    let (mut schedule, mut ledger) = idle_engine();
    let request = SaveAdvice::new(false, 1, Stamp::ZERO);
    ledger.advice = request;
    schedule.begin(at(0), &mut ledger);
    ledger.forget_node();
    ledger.advice = request;
    for (end, answered) in [(SaveEnd::Saved, 0), (SaveEnd::Overtaken, 0), (SaveEnd::Postponed, 0), (SaveEnd::Saved, 1)]
    {
        schedule.end(at(0), end, &mut ledger);
        assert_eq!(ledger.save_report.answered, answered, "{end:?}");
        schedule.begin(at(0), &mut ledger);
    }
}

#[test]
fn detour_confirms_only_if_its_stream_is_hindmost_after_its_index() {
    let stream = Some(ShardId(1));
    for (read, hindmost, is_confirmed) in
        [(6, stream, false), (7, None, false), (7, Some(ShardId(2)), false), (7, stream, true)]
    {
        let mut rounds = ReadRounds::default();
        let earlier = rounds.request();
        let (_, round) = rounds.begin_detour(at(0), Duration::ZERO, stream).expect("a caller waits");
        let later = rounds.request();
        rounds.advance_detour(stream, &[Index(9), Index(read)]);
        rounds.on_index(round, Some(Index(7)));
        rounds.advance_detour(hindmost, &[Index(9), Index(read)]);
        assert_eq!(rounds.confirmed() >= earlier, is_confirmed, "{read} {hindmost:?}");
        assert!(rounds.confirmed() < later);
    }
}
