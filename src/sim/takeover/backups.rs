//! A further run that backs an engine's cluster up beside failovers, wraps, checkpoints and changes of members.
//!
//! The shards are copied at different times, and get further entries as from the steps of a series. The production
//! [cut](crate::watermark::cut) then gives the logs of a new cluster. There an engine must lead, and all engines must
//! have exactly the safe transactions up to the chosen stamp.

use std::collections::BTreeMap;

use super::PATIENCE_TIMEOUTS;
use crate::log::record;
use crate::log::restore::ShardCopy;
use crate::sim::committed::CommittedLog;
use crate::sim::committed::EntryContent;
use crate::sim::environment::{ClientInput, SimEvent};
use crate::sim::plan::{Bounds, Fault, Plan};
use crate::sim::simulator::Simulator;
use crate::types::random::Random;
use crate::types::{EntryId, FoundingId, Index, ShardId, Stamp, Timestamp};
use crate::watermark::cut::{CopiedBase, CutOrigin, ShardCut, StreamCut};
use crate::watermark::{ControlRecord, StreamBase};
use crate::wire::client::{Reply, Request, decode_replies};

/// The plain clients do not run, so the backup takes the place of the first.
const CLIENT: usize = 0;

const ATTEMPTS: u32 = 4;

const SETTLE_TIMEOUTS: u64 = 60 * PATIENCE_TIMEOUTS;

const FAULTS: [Fault; 4] = [Fault::Kill, Fault::Isolate, Fault::Pause, Fault::PowerLoss];

/// A shard with one entry in each piece.
type CopiedEntries = ShardCopy<Vec<Vec<u8>>>;

pub(in crate::sim) struct BackupRun {
    /// The cluster that is backed up, and later the restored cluster.
    pub(in crate::sim) simulator: Simulator,
    random: Random,
    is_verbose: bool,
    last_request: u64,
    /// The records in the answer to that request.
    answer: Option<Vec<u8>>,
}

struct CopiedCluster {
    covered: Vec<Index>,
    shards: Vec<CopiedEntries>,
    /// The last transaction that an engine had applied when the backup began.
    promised: Option<Stamp>,
}

impl Plan {
    /// Whether the run is followed by a run that restores a backup of an engine's cluster.
    pub fn has_backups(&self) -> bool {
        self.has_takeover() && self.graph.is_none()
    }

    /// Returns a plan without other load than the engines, and without faults of its own.
    fn of_backups(seed: u64, segments: u64) -> Plan {
        let bounds = Bounds { nodes: Some(3), calm_network: true, disabled_faults: u32::MAX, ..Bounds::default() };
        let mut plan = Plan { shards: 2 + (seed % 3) as u32, ..Plan::small(seed, &bounds) };
        plan.disk.segments_max = Some(segments);
        plan
    }
}

fn last_of(copy: &CopiedEntries) -> Index {
    Index(copy.before.index.0 + copy.pieces.len() as u64)
}

impl CopiedCluster {
    fn cut(&self, origin: &CutOrigin, through: Option<Stamp>) -> StreamCut {
        let base_of = |copy: &CopiedEntries| CopiedBase {
            before: copy.before,
            state: StreamBase::decode(&copy.state).unwrap_or_default(),
            is_read: true,
        };
        let mut cut = StreamCut::new(&Vec::from_iter(self.shards.iter().map(base_of)), origin, through);
        let pieces = self.shards.iter().rev().flat_map(|copy| &copy.pieces);
        pieces.flat_map(|piece| record::records(piece).flatten()).for_each(|entry| cut.apply(&entry));
        cut
    }

    /// Returns the highest stamp of a record, whether that is safe or dead.
    fn highest_record(&self) -> Stamp {
        let pieces = self.shards.iter().flat_map(|copy| &copy.pieces);
        let headers = pieces.flat_map(|piece| record::records(piece).flatten()).map(|entry| entry.header);
        let stamps = headers.filter_map(|header| match ControlRecord::decode(&header) {
            Ok(Some(ControlRecord::Data(stamp))) => Some(stamp),
            _ => None,
        });
        stamps.max().unwrap_or_default()
    }
}

impl BackupRun {
    pub(in crate::sim) fn new(seed: u64, is_verbose: bool) -> BackupRun {
        let simulator = Simulator::new(Plan::of_backups(seed, 5), is_verbose);
        BackupRun { simulator, random: Random::new(seed ^ 0x6261_636b), is_verbose, last_request: 0, answer: None }
    }

    /// Runs all steps. The oracle holds the first violation. A backup may fail, but its restore may not.
    pub(in crate::sim) fn run(&mut self) {
        for _ in 0..self.random.below(5) {
            self.disturb();
        }
        if let Some(backup) = (0..ATTEMPTS).find_map(|_| self.back_up())
            && let Err(why) = self.check_restore(backup)
        {
            self.simulator.env.borrow_mut().oracle.fail(format!("after a backup: {why}"));
        }
    }

    /// Lets the engines work for a while, mostly after a fault of the leading engine's node or a change of members.
    /// Sometimes that lasts until a log drops entries.
    fn disturb(&mut self) {
        match (self.random.below(6), self.simulator.leading_engine()) {
            (0..=1, Some(node)) => self.simulator.inject_fault(*self.random.pick(&FAULTS), node),
            (2..=3, Some(node)) => self.simulator.takeovers.kill(&mut self.simulator.env.borrow_mut(), node),
            (4, _) => self.simulator.give_any_command(),
            _ => {}
        }
        let timeouts = self.random.skewed(1, 30);
        self.run_for(timeouts, |_| false);
        self.heal();
        if self.random.chance(250_000) {
            let drops = |run: &BackupRun| run.simulator.env.borrow().oracle.counts.drops;
            let before = drops(self);
            self.run_for(SETTLE_TIMEOUTS, |run| drops(run) > before);
        }
    }

    fn heal(&mut self) {
        let nodes = Vec::from_iter(0..self.simulator.plan.nodes);
        self.simulator.heal(&nodes);
        self.simulator.takeovers.end_mishaps();
    }

    fn back_up(&mut self) -> Option<CopiedCluster> {
        self.disturb();
        let node = self.random.below(self.simulator.plan.nodes as u64) as usize;
        let mut backup = CopiedCluster {
            covered: self.simulator.env.borrow().oracle.checkpoints[node].clone(),
            shards: Vec::new(),
            promised: self.simulator.takeovers.world.checker.history.last().copied(),
        };
        for (shard, covered) in (0..).map(ShardId).zip(&backup.covered) {
            backup.shards.push(self.copy_shard(node, shard, *covered)?);
            if self.random.chance(600_000) {
                self.disturb();
            }
        }
        for _ in 0..self.random.below(3) * self.random.below(8) {
            let at = self.random.below(backup.shards.len() as u64) as usize;
            let node = self.random.below(self.simulator.plan.nodes as u64) as usize;
            self.copy_more(node, ShardId(at as u32), &mut backup.shards[at]);
        }
        Some(backup)
    }

    /// Copies a shard up to its commit index. Fails if the node has dropped records after `covered`.
    fn copy_shard(&mut self, node: usize, shard: ShardId, covered: Index) -> Option<CopiedEntries> {
        let base = self.ask(node, |request| Request::Base { request, shard })?;
        let mut copy = ShardCopy { before: EntryId::default(), state: Vec::new(), pieces: Vec::new() };
        if let Ok((base, _)) = record::decode(&base) {
            copy.before = base.header.as_base();
            copy.state = base.base_content().ok()?.state.to_vec();
            StreamBase::decode(&copy.state).filter(|state| state.last_used.min(copy.before.index) <= covered)?;
        }
        // A leader confirms no index before its first entry has committed.
        let end = self.simulator.env.borrow().oracle.committed_index(shard).max(Index(1));
        while last_of(&copy) < end {
            self.copy_more(node, shard, &mut copy)?;
        }
        Some(copy)
    }

    fn copy_more(&mut self, node: usize, shard: ShardId, copy: &mut CopiedEntries) -> Option<()> {
        let from = last_of(copy).next();
        let bytes_max = self.random.skewed(1 << 10, 1 << 20) as u32;
        let entries = self.ask(node, |request| Request::Read { request, shard, from, bytes_max, wait: true })?;
        let mut rest = &entries[..];
        while let Ok((_, span_bytes)) = record::decode_header(rest) {
            copy.pieces.push(rest.split_off(..span_bytes)?.to_vec());
        }
        (!entries.is_empty()).then_some(())
    }

    /// Chooses a stamp or the last moment, and checks its restore.
    fn check_restore(&mut self, mut backup: CopiedCluster) -> Result<(), String> {
        let replica = self.simulator.takeovers.world.checkpoints.get(&backup.covered).replay(usize::MAX);
        let origin = CutOrigin { covered: backup.covered.clone(), replica: Some(replica) };
        let stamps = backup.cut(&origin, None).stamps().ok_or("the shards do not continue the checkpoint")?;
        if backup.promised > Some(*stamps.end()) {
            return Err(format!("it ends at {}, but {:?} was safe before it", stamps.end(), backup.promised));
        }
        // Only the engines can tell which transactions are safe. A change of members may keep them from going on.
        let has_passed = |run: &BackupRun| run.simulator.takeovers.world.checker.history.last() >= Some(stamps.end());
        if !self.run_for(SETTLE_TIMEOUTS, has_passed) {
            return Ok(());
        }
        let history = &self.simulator.takeovers.world.checker.history;
        let later = self.random.below(3) / 2;
        let near = history.iter().map(|stamp| Stamp::new(stamp.epoch, Timestamp(stamp.timestamp.0 + later)));
        let choices = Vec::from_iter(near.filter(|stamp| stamps.contains(stamp)));
        let through = match self.random.below(8) {
            0..=3 if !choices.is_empty() => Some(*self.random.pick(&choices)),
            4 if !stamps.is_empty() => Some(*self.random.pick(&[*stamps.start(), *stamps.end()])),
            _ => None,
        };
        let cut = backup.cut(&origin, through);
        let next = history.iter().find(|stamp| Some(**stamp) > through);
        if cut.has_next_transaction() && next.is_some_and(|next| *next > backup.highest_record()) {
            return Err(format!("a dead record passes for the transaction after {through:?}"));
        }
        let cuts = cut.finish().map_err(|error| error.to_string())?;
        for (copy, ShardCut { state, last, added }) in backup.shards.iter_mut().zip(cuts) {
            copy.pieces.truncate(last.map_or(usize::MAX, |last| (last.0 - copy.before.index.0) as usize));
            copy.pieces.extend((!added.is_empty()).then_some(added));
            state.inspect(|state| copy.state.clone_from(state));
        }
        self.restore(backup, through.unwrap_or(*stamps.end()))?;
        let check = |run: &BackupRun| run.simulator.takeovers.is_settled(&run.simulator.env.borrow());
        self.run_for(SETTLE_TIMEOUTS, |run| check(run).is_ok());
        self.simulator.env.borrow_mut().oracle.counts.restores += 1;
        check(self).and_then(|()| self.simulator.takeovers.world.checker.check())
    }

    /// Replaces the simulator by a new cluster, whose engines must have the transactions up to `last`.
    fn restore(&mut self, backup: CopiedCluster, last: Stamp) -> Result<(), String> {
        let seed = self.simulator.plan.seed;
        let mut restored = Simulator::new(Plan::of_backups(seed, 40), self.is_verbose);
        let old = &self.simulator.takeovers.world;
        restored.takeovers.world.checker = old.checker.restored_through(last);
        restored
            .takeovers
            .world
            .checkpoints
            .insert(backup.covered.clone(), old.checkpoints.get(&backup.covered).clone());
        restored.takeovers.quiet = true;
        let shards: BTreeMap<_, _> = (0..).map(ShardId).zip(backup.shards).collect();
        for node in 0..restored.plan.nodes {
            restored.restore(node, &shards, false)?;
            let env = &mut *restored.env.borrow_mut();
            env.nodes[node].founding.borrow_mut().adopt(FoundingId::new(seed | 1).expect("it is odd"));
            env.oracle.checkpoints[node].clone_from(&backup.covered);
        }
        for (shard, copy) in shards {
            let oracle = &mut restored.env.borrow_mut().oracle;
            // The submits were made to the other cluster.
            oracle.plain_shards = 0;
            oracle.shards[shard.0 as usize] = CommittedLog::new(copy.before.index);
            for entry in copy.pieces.iter().flat_map(|piece| record::records(piece).flatten()) {
                oracle.on_committed(0, shard, entry.header.id(), Some(EntryContent::of(&entry.header)));
            }
        }
        self.simulator = restored;
        self.heal();
        Ok(())
    }

    /// Returns the records in a node's answer, if it gives one in time.
    fn ask(&mut self, node: usize, request: impl FnOnce(u64) -> Request<'static>) -> Option<Vec<u8>> {
        self.last_request += 1;
        self.answer = None;
        self.simulator.env.borrow_mut().send_request(CLIENT, node, &request(self.last_request), &[]);
        self.run_for(PATIENCE_TIMEOUTS, |run| run.answer.is_some());
        self.answer.take()
    }

    /// Processes events for at most this many election timeouts. Returns whether it `is_done` without a violation.
    fn run_for(&mut self, timeouts: u64, is_done: impl Fn(&BackupRun) -> bool) -> bool {
        let env = self.simulator.env.clone();
        let until_ns = env.borrow().now_ns + timeouts * self.simulator.plan.election_ns;
        while env.borrow().oracle.violation.is_none() {
            if is_done(self) {
                return true;
            }
            let Some(event) = env.borrow_mut().next_event(until_ns) else { break };
            match event {
                SimEvent::ToClient { client: CLIENT, event: ClientInput::Frame(_, frame) } => self.on_replies(&frame),
                SimEvent::ToClient { .. } | SimEvent::Client { .. } if !self.simulator.takeovers.handles(&event) => {}
                event => self.simulator.handle_event(event),
            }
        }
        false
    }

    fn on_replies(&mut self, frame: &[u8]) {
        for reply in decode_replies(frame).expect("a node sends valid frames") {
            if let Reply::Records { request, records, .. } = reply
                && request == self.last_request
            {
                self.answer = Some(records.to_vec());
            }
        }
    }
}
