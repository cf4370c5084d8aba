//! Invariants of the engine:
//! - No watermark passes a registered stream or goes back.
//! - No stream's position passes the stream's end of an epoch.
//! - Every replica replays the same entries in order, and no dead one. That also holds for merged replicas.
//! - If a transaction is lost, all later ones of its epoch are dead.

use std::collections::BTreeMap;

use crate::sim::age::ClusterAge;
use crate::sim::environment::Environment;
use crate::types::random::Random;
use crate::types::{Epoch, ShardId, Stamp, Timestamp};
use crate::watermark::replay::{ENTRY_OVERHEAD_BYTES, ReplayQueue};
use crate::watermark::table::WatermarkTable;
use crate::watermark::{ControlRecord, EpochState, StreamPosition, Visibility};

pub(super) const RECORD_BYTES: usize = 40;

#[derive(Default)]
pub(super) struct EngineChecker {
    begun: Vec<(ShardId, Stamp)>,
    /// The largest stamp begun in each epoch.
    latest: BTreeMap<Epoch, Timestamp>,
    /// The largest watermark that any node reported in each epoch.
    max_watermarks: BTreeMap<Epoch, Timestamp>,
    /// The largest position that any node reported for each stream and epoch.
    max_positions: BTreeMap<(ShardId, Epoch), Stamp>,
    /// The last live timestamp of each closed epoch, as reported by the first node.
    epoch_ends: BTreeMap<Epoch, Timestamp>,
    /// The watermark of each running process.
    watermarks: Vec<Stamp>,
}

/// The committed control records of one stream. Each comes with the largest watermark reported before its commit.
type StreamLog = Vec<(ControlRecord, Stamp)>;

impl EngineChecker {
    pub(super) fn new(nodes: usize) -> EngineChecker {
        EngineChecker { watermarks: vec![Stamp::ZERO; nodes], ..EngineChecker::default() }
    }

    /// Records the start of a transaction. From now on others may read from it.
    pub(super) fn on_begin(&mut self, stream: ShardId, stamp: Stamp) {
        self.begun.push((stream, stamp));
        let latest = self.latest.entry(stamp.epoch).or_default();
        *latest = (*latest).max(stamp.timestamp);
    }

    pub(super) fn latest(&self, epoch: Epoch) -> Timestamp {
        self.latest.get(&epoch).copied().unwrap_or_default()
    }

    /// Checks the watermark that a node reports after a turn. `None`: the node has just started.
    pub(super) fn observe(&mut self, env: &mut Environment, node: usize, watermark: Option<Stamp>) {
        let before = &mut self.watermarks[node];
        let Some(watermark) = watermark else {
            *before = Stamp::ZERO;
            return;
        };
        if watermark < *before {
            let why = format!("node {}: the watermark goes back from {before} to {watermark}", node + 1);
            return env.oracle.fail(why);
        }
        *before = watermark;
        env.oracle.max_watermark = env.oracle.max_watermark.max(watermark);
        let reported = self.max_watermarks.entry(watermark.epoch).or_default();
        *reported = (*reported).max(watermark.timestamp);
    }

    /// Notes the positions of the streams that a node reports after a turn.
    pub(super) fn observe_positions(&mut self, table: &WatermarkTable) {
        for (stream, stamp) in table.vector() {
            // The table raises each position to its floor and to the start of the open epoch.
            if stamp > Stamp::epoch_start(stamp.epoch) && Some(stamp) > table.floor(stream) {
                let reported = self.max_positions.entry((stream, stamp.epoch)).or_default();
                *reported = stamp.max(*reported);
            }
        }
    }

    /// Checks that all nodes report the same end of an epoch.
    pub(super) fn on_epoch_closed(&mut self, env: &mut Environment, last: Stamp) {
        let known = *self.epoch_ends.entry(last.epoch).or_insert(last.timestamp);
        if known != last.timestamp {
            env.oracle.fail(format!("an epoch ends at {last}, but at {known} on another node"));
        }
    }

    /// Checks all reports against the committed logs.
    pub(super) fn check(&self, env: &mut Environment) -> Result<(), String> {
        let logs = committed_logs(env)?;
        let first_replica = env.plan.age.replica(0);
        let truth = check_overtaken(&logs, first_replica.epochs().clone())?;
        self.check_positions(&logs)?;
        for (&epoch, &reported) in &self.max_watermarks {
            if truth.registry().last_live(epoch).is_some_and(|last| reported > last) {
                return Err(format!("epoch {epoch}: the reported watermark {reported} covers dead entries"));
            }
        }
        if let Some((epoch, reported)) =
            self.epoch_ends.iter().find(|(epoch, reported)| truth.registry().last_live(**epoch) != Some(**reported))
        {
            return Err(format!("epoch {epoch}: the reported end {reported} is wrong"));
        }
        if let Some((node, reported)) = self.watermarks.iter().enumerate().find(|(node, reported)| {
            env.nodes[*node].up && !env.nodes[*node].disk.corrupted && **reported != truth.watermark()
        }) {
            let (node, all) = (node + 1, truth.watermark());
            env.oracle.stall(format!("node {node} stops at the watermark {reported}, instead of {all}"));
        }
        let first = replay_in_random_order((&logs, &env.plan.age), truth.watermark(), 0, &mut env.random)?;
        let second = replay_in_random_order((&logs, &env.plan.age), truth.watermark(), 3, &mut env.random)?;
        if first != second {
            return Err("two replicas replay different entries".to_owned());
        }
        let dead = check_replayed(&logs, &truth, &first)?;
        self.check_lost(&first)?;
        let counts = &mut env.oracle.counts;
        counts.replayed += first.iter().map(|stream| stream.len() as u64).sum::<u64>();
        counts.dead += dead;
        counts.epochs += u64::from(truth.registry().open_epoch().0 - env.plan.age.epoch.0);
        Ok(())
    }

    fn check_positions(&self, logs: &[StreamLog]) -> Result<(), String> {
        let mut positions = vec![StreamPosition::default(); logs.len()];
        for (position, log) in positions.iter_mut().zip(logs) {
            for (record, _) in log {
                position.apply(record);
            }
        }
        for (&(stream, epoch), &reported) in &self.max_positions {
            let end = positions[stream.0 as usize].stamp_in(epoch);
            if reported > end {
                return Err(format!("stream {stream}: the reported position {reported} is after its end {end}"));
            }
        }
        Ok(())
    }

    /// Checks that every lost transaction has no live one after it in its epoch.
    fn check_lost(&self, replayed: &[Vec<Stamp>]) -> Result<(), String> {
        let mut last_live: BTreeMap<Epoch, Timestamp> = BTreeMap::new();
        for stamp in replayed.iter().flatten() {
            let last = last_live.entry(stamp.epoch).or_default();
            *last = (*last).max(stamp.timestamp);
        }
        for (stream, stamp) in &self.begun {
            let after = last_live.get(&stamp.epoch).is_some_and(|last| *last > stamp.timestamp);
            if after && replayed[stream.0 as usize].binary_search(stamp).is_err() {
                return Err(format!(
                    "stream {stream}: {stamp} is lost, but later transactions are live up to {:?}",
                    last_live[&stamp.epoch]
                ));
            }
        }
        Ok(())
    }
}

/// Checks that no entry was committed at or before a watermark reported earlier. Returns the state of the streams.
fn check_overtaken(logs: &[StreamLog], mut truth: EpochState) -> Result<EpochState, String> {
    for (stream, log) in (0..).map(ShardId).zip(logs) {
        for (record, published) in log {
            let counts = truth.apply(stream, record);
            if let ControlRecord::Data(stamp) = record
                && counts
                && stamp <= published
            {
                return Err(format!("stream {stream}: {stamp} commits after the watermark {published} was reported"));
            }
        }
    }
    Ok(truth)
}

/// Checks that exactly the live entries are replayed, in order. Returns the number of dead ones.
fn check_replayed(logs: &[StreamLog], truth: &EpochState, replayed: &[Vec<Stamp>]) -> Result<u64, String> {
    let mut dead = 0;
    for (stream, stamps) in replayed.iter().enumerate() {
        if !stamps.is_sorted() {
            return Err(format!("stream {stream}: is replayed out of order"));
        }
        if let Some(stamp) = stamps.iter().find(|stamp| truth.visibility(**stamp) != Visibility::Live) {
            return Err(format!("stream {stream}: {stamp} is replayed, but not live"));
        }
        let mut position = StreamPosition::default();
        let mut live = 0;
        for (record, _) in &logs[stream] {
            if position.apply(record)
                && let ControlRecord::Data(stamp) = record
            {
                live += usize::from(truth.visibility(*stamp) == Visibility::Live);
                dead += u64::from(truth.visibility(*stamp) == Visibility::Dead);
            }
        }
        if live != stamps.len() {
            return Err(format!("stream {stream}: not all live entries are replayed"));
        }
    }
    Ok(dead)
}

fn committed_logs(env: &Environment) -> Result<Vec<StreamLog>, String> {
    let mut logs = Vec::new();
    for (shard, entries) in (0..).map(ShardId).zip(&env.oracle.shards) {
        let mut log = StreamLog::new();
        for (id, entry) in entries.iter() {
            let header = env.written.get(&(shard, id)).ok_or(format!("shard {shard}: no disk has had {id}"))?;
            let record = ControlRecord::decode(header).ok().flatten();
            log.extend(record.map(|record| (record, entry.watermark_before)));
        }
        logs.push(log);
    }
    Ok(logs)
}

/// A replica that reads the streams in random order, often with one stream behind the others and with little memory.
struct RandomReplica<'a> {
    logs: &'a [StreamLog],
    replay: ReplayQueue,
    /// The number of records that were read of each stream.
    read: Vec<usize>,
    replayed: Vec<Vec<Stamp>>,
    bytes_max: usize,
}

impl<'a> RandomReplica<'a> {
    fn new(logs: &'a [StreamLog], age: &ClusterAge, random: &mut Random) -> RandomReplica<'a> {
        let bytes_max = *random.pick(&[3, 3, 40, 10_000]) * (RECORD_BYTES + ENTRY_OVERHEAD_BYTES);
        let (read, replayed) = (vec![0; logs.len()], vec![Vec::new(); logs.len()]);
        RandomReplica { logs, replay: age.replica(bytes_max), read, replayed, bytes_max }
    }

    /// Reads and replays until it has read `records` in all, or can read no more. Now and then it continues from its
    /// saved state.
    fn read_until(&mut self, records: usize, random: &mut Random) -> Result<(), String> {
        let streams = self.logs.len() as u64;
        let restores_ppm = *random.pick(&[0, 100_000]);
        let many_max = *random.pick(&[8, 8, 100]);
        let behind = random.below(streams) as usize;
        let behind_ppm = *random.pick(&[0, 900_000]);
        loop {
            if random.chance(restores_ppm) {
                let mut state = Vec::new();
                self.replay.encode(&mut state);
                self.replay =
                    ReplayQueue::decode(&state, self.bytes_max).ok_or("a replica's state cannot be decoded")?;
            }
            for _ in 0..streams {
                let stream = random.below(streams) as usize;
                if stream == behind && random.chance(behind_ppm) {
                    continue;
                }
                let many = random.between(1, many_max) as usize;
                for (record, _) in self.logs[stream].iter().skip(self.read[stream]).take(many) {
                    if self.replay.push(ShardId(stream as u32), record, &[0; RECORD_BYTES]).is_err() {
                        break;
                    }
                    self.read[stream] += 1;
                }
            }
            self.replay.drain(|stream, stamp, _| self.replayed[stream.0 as usize].push(stamp));
            if self.read.iter().sum::<usize>() >= records || !self.can_read() {
                return Ok(());
            }
        }
    }

    /// Whether any stream has room for its next entry.
    fn can_read(&self) -> bool {
        (0..self.logs.len()).any(|stream| {
            self.logs[stream].get(self.read[stream]).is_some_and(|(record, _)| {
                !matches!(record, ControlRecord::Data(_)) || self.replay.has_room(ShardId(stream as u32), RECORD_BYTES)
            })
        })
    }

    /// Merges two replicas, as a node merges their checkpoints.
    fn merge(mut self, other: RandomReplica<'a>) -> RandomReplica<'a> {
        if self.replay.is_behind(&other.replay) {
            return other.merge(self);
        }
        self.replay.merge(other.replay, |stream| other.read[stream.0 as usize] > self.read[stream.0 as usize]);
        self.read.iter_mut().zip(other.read).for_each(|(own, other)| *own = other.max(*own));
        self
    }
}

/// Replays the streams as a [`RandomReplica`] that is merged with `merges` others on its way. Ends when it has read all
/// it can and its watermark is `last`.
fn replay_in_random_order(
    (logs, age): (&[StreamLog], &ClusterAge),
    last: Stamp,
    merges: usize,
    random: &mut Random,
) -> Result<Vec<Vec<Stamp>>, String> {
    let records: usize = logs.iter().map(Vec::len).sum();
    let mut replica = RandomReplica::new(logs, age, random);
    for merge in 1..=merges {
        let mut other = RandomReplica::new(logs, age, random);
        other.read_until(records * merge / (merges + 1), random)?;
        replica.read_until(records * merge / (merges + 1), random)?;
        replica = replica.merge(other);
    }
    replica.read_until(records, random)?;
    if replica.read.iter().sum::<usize>() < records && replica.replay.epochs().watermark() != last {
        return Err("deferred replay is deadlocked: every unfinished stream waits for another one".to_owned());
    }
    Ok(replica.replayed)
}
