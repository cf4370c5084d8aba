//! Slow leaders and slow spares, with the default times and a simulated clock.

use super::brake::{SubmitAllowance, SubmitBrake};
use super::lag::{ApplierSample, LagWatch};
use super::ledger::{ApplierTask, Ledger};
use super::submits::SubmitMark;
use super::tests::options;
use crate::types::{Epoch, NodeId, Stamp, Time, Timestamp};
use crate::wire::client::SpareTable;
use crate::wire::engine::EngineProgress;

const TICKS_PER_SECOND: u64 = 200;

/// The records that the leader tries to submit in a tick.
const DEMAND: u64 = 40;

fn stamp(records: u64) -> Stamp {
    Stamp::new(Epoch(0), Timestamp(records))
}

fn time_of(tick: u64) -> Time {
    Time(0).plus(options().tick * tick as u32)
}

#[derive(Default)]
struct WatchedEngine {
    lag: LagWatch,
    ledger: Ledger,
    applied: u64,
    stalled_ticks: u32,
}

impl WatchedEngine {
    fn step(&mut self, tick: u64, safe: u64, applied: u64) {
        self.stalled_ticks = if applied == self.applied { self.stalled_ticks + 1 } else { 0 };
        self.applied = applied;
        self.ledger.task = ApplierTask::Applying;
        self.ledger.note_watermark(stamp(safe));
        self.ledger.set_applied(Some(stamp(applied)));
        let passed = options().tick;
        let sample =
            ApplierSample { now: time_of(tick), passed, stalled_for: passed * self.stalled_ticks, records: applied };
        self.lag.measure(sample, &options(), &self.ledger);
    }
}

struct PacedMinute {
    /// The records of each second.
    rates: Vec<u64>,
    longest_backlog: u64,
    brake: SubmitBrake,
}

/// Runs a leader beside two spares. `speeds` returns the records that each can apply in a tick of some second.
fn run_minute(speeds: impl Fn(u64) -> [u64; 2]) -> PacedMinute {
    let mut result = PacedMinute { rates: vec![0; 60], longest_backlog: 0, brake: SubmitBrake::new() };
    let mut spares: [WatchedEngine; 2] = Default::default();
    let allowance = SubmitAllowance::default();
    let mut ledger = Ledger::default();
    let mut records = 0;
    for tick in 0..60 * TICKS_PER_SECOND {
        let admitted = (0..DEMAND).filter(|_| allowance.take()).count() as u64;
        records += admitted;
        result.rates[(tick / TICKS_PER_SECOND) as usize] += admitted;
        let mut table = SpareTable::default();
        for ((id, spare), speed) in (2..).zip(&mut spares).zip(speeds(tick / TICKS_PER_SECOND)) {
            spare.step(tick, records, records.min(spare.applied + speed));
            table.push(NodeId(id), EngineProgress::new(stamp(spare.applied), spare.lag.record_ns()));
        }
        if tick % 20 == 0 {
            ledger.spares = table;
        }
        result.longest_backlog = result.longest_backlog.max(records - spares[0].applied.max(spares[1].applied));
        let mark = SubmitMark { at: time_of(tick), last: stamp(records), records };
        result.brake.step(Some(mark), 0, &options(), &ledger, &allowance);
    }
    result
}

#[test]
fn leader_settles_at_the_rate_of_its_fastest_spare() {
    for speed in [5, 10, 30] {
        let PacedMinute { rates, longest_backlog, brake } = run_minute(|_| [1, speed]);
        let rate = speed * TICKS_PER_SECOND;
        assert!(longest_backlog <= 5 * rate, "{longest_backlog} records at {rate} a second");
        assert!(rates.iter().all(|found| *found >= rate / 2), "{rates:?}");
        assert!(rates[30..].iter().all(|found| found.abs_diff(rate) <= rate / 10), "{rates:?}");
        assert!(brake.slow_spares().iter().eq([NodeId(2)]));
    }
}

#[test]
fn leader_does_not_wait_beside_a_fast_spare_nor_for_a_hopeless_or_paused_spare() {
    let cases: [fn(u64) -> [u64; 2]; 3] =
        [|_| [10, DEMAND], |_| [3, 3], |second| [if (10..14).contains(&second) { 0 } else { 2 * DEMAND }; 2]];
    for speeds in cases {
        assert_eq!(run_minute(speeds).rates, [DEMAND * TICKS_PER_SECOND; 60]);
    }
}

#[test]
fn leader_speeds_up_with_its_spare() {
    let PacedMinute { rates, .. } = run_minute(|second| [if second < 20 { 10 } else { 2 * DEMAND }; 2]);
    assert!(rates[19] < rates[0] / 3 && rates[21] == rates[0], "{rates:?}");
}

/// Lets a leader's client wait for each record. Returns after how many seconds the engine crawls.
fn crawls_after(engine: &mut WatchedEngine, first_tick: u64, ticks_per_record: u64) -> Option<u64> {
    engine.ledger.granted = Some(Epoch(0));
    let before = engine.applied + 1;
    let found = (0..60 * TICKS_PER_SECOND).find(|ticks| {
        engine.step(first_tick + ticks, before + ticks.div_ceil(ticks_per_record), before + ticks / ticks_per_record);
        engine.lag.is_crawling()
    })?;
    engine.ledger.granted = None;
    engine.step(first_tick + found, 0, engine.applied + 1);
    Some(found / TICKS_PER_SECOND)
}

#[test]
fn leader_yields_after_a_lasting_lag_and_later_the_next_time() {
    let mut engine = WatchedEngine::default();
    assert_eq!(crawls_after(&mut engine, 0, 3 * TICKS_PER_SECOND), Some(11));
    assert_eq!(crawls_after(&mut engine, 100 * TICKS_PER_SECOND, 3 * TICKS_PER_SECOND), Some(21));
    assert_eq!(crawls_after(&mut WatchedEngine::default(), 0, TICKS_PER_SECOND / 2), None);
    assert_eq!(crawls_after(&mut WatchedEngine::default(), 0, 100 * TICKS_PER_SECOND), None, "one long callback");
}

#[test]
fn leader_yields_if_only_its_applier_hears_of_the_safe_records() {
    let mut engine = WatchedEngine::default();
    engine.ledger.granted = Some(Epoch(0));
    let crawls_at = (0..60 * TICKS_PER_SECOND).find(|&tick| {
        let applied = 1 + tick / (3 * TICKS_PER_SECOND);
        engine.step(tick, applied, applied);
        engine.lag.is_crawling()
    });
    assert_eq!(crawls_at.map(|tick| tick / TICKS_PER_SECOND), Some(11));
}

#[test]
fn engine_whose_node_lacks_the_leaders_records_has_not_caught_up() {
    for (of_leader, has_caught_up) in [(5, true), (6, false)] {
        let mut engine = WatchedEngine::default();
        engine.ledger.spares.leader = EngineProgress::new(stamp(of_leader), 1);
        for tick in 0..2 * TICKS_PER_SECOND {
            engine.step(tick, 5, 5);
        }
        assert_eq!(engine.lag.has_caught_up(), has_caught_up);
    }
}
