//! Reads the entries of a step from any node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::backup::series::{LockedSeries, PART_BYTES, PlaceError, STEP_BYTES_MAX, StepSummary, StepWriter};
use crate::backup::{BackupError, check_entries};
use crate::client::overview::gate::BulkGate;
use crate::client::{Client, ClientError, ClientOptions, after};
use crate::config::Config;
use crate::types::{ClusterLevel, EntryId, Index, NodeId, NodeSet, ShardId};

/// The time after which a silent or lagging node is left for the next node.
pub(super) const DEADLINE: Duration = Duration::from_secs(2);

const REVIEW_PERIOD: Duration = Duration::from_secs(60);

const READ_BYTES: u32 = 1 << 20;

/// The number of idle shards whose base is asked for in each step.
const IDLE_BASES: usize = 16;

pub(super) enum StepFailure {
    /// A later attempt may succeed.
    Passing(String),
    /// No node that answers still has the next entries.
    Dropped(String),
    OtherCluster(String),
    /// Another run has taken the series over.
    Taken(String),
}

impl From<String> for StepFailure {
    fn from(what: String) -> StepFailure {
        StepFailure::Passing(what)
    }
}

impl From<PlaceError> for StepFailure {
    fn from(error: PlaceError) -> StepFailure {
        match error {
            PlaceError::Taken(what) => StepFailure::Taken(what),
            PlaceError::Passing(what) => StepFailure::Passing(what),
        }
    }
}

impl StepFailure {
    /// Returns the error of a follower that ends with this failure.
    pub(super) fn into_error(self, directory: &Path) -> BackupError {
        match self {
            StepFailure::Passing(what) | StepFailure::Dropped(what) => BackupError::Behind(what),
            StepFailure::Taken(what) => BackupError::Unsuitable(what),
            StepFailure::OtherCluster(what) => BackupError::Unsuitable(format!(
                "{} follows another cluster: {what}; give a new directory",
                directory.display()
            )),
        }
    }
}

/// The last committed entry of each shard.
pub(super) struct CommittedEnds {
    pub(super) last: Vec<u64>,
    /// The reason why later entries may have committed.
    pub(super) doubt: Option<String>,
}

/// The knowledge about idle shards.
#[derive(Default)]
pub(super) struct IdleShards {
    /// The voters of each shard that has had no news, while its log ends with this index.
    pub(super) voters: BTreeMap<ShardId, (u64, NodeSet)>,
    /// The nodes that have not answered, and the time of their next chance.
    pub(super) silent: BTreeMap<NodeId, Instant>,
}

impl CommittedEnds {
    pub(super) fn are_after(&self, copied: &[u64]) -> bool {
        self.last.iter().zip(copied).any(|(end, copied)| end > copied)
    }
}

/// One node's knowledge of the whole cluster.
pub(super) struct ClusterSurvey {
    pub(super) level: ClusterLevel,
    /// The nodes whose engines have diverged.
    pub(super) diverged: NodeSet,
}

/// The entries of the next step so far.
pub(super) struct OpenStep {
    pub(super) writer: StepWriter,
    /// For each shard, its last index, and the length of its entries.
    last: Vec<u64>,
    lengths: Vec<u64>,
}

impl OpenStep {
    pub(super) fn after(target: &LockedSeries, last: &[u64]) -> Result<OpenStep, String> {
        Ok(OpenStep { writer: StepWriter::create(target)?, last: last.to_vec(), lengths: vec![0; last.len()] })
    }

    fn append(&mut self, at: usize, (piece, last): (Vec<u8>, Index)) -> Result<(), String> {
        self.writer.append(&piece)?;
        self.last[at] = last.0;
        self.lengths[at] += piece.len() as u64;
        Ok(())
    }
}

pub(super) struct StepCopier {
    options: ClientOptions,
    client: Option<Client>,
    own: NodeId,
    /// The node that is asked first.
    node: NodeId,
    /// When the own node gets its next chance, and all charters are read again.
    review_at: Instant,
    /// The newest base of each shard: its first index, and its record until a step has it.
    bases: BTreeMap<usize, (Index, Vec<u8>)>,
    has_copied_bases: bool,
    /// The length of each shard's entries in the last step.
    lengths: Vec<u64>,
    /// The shards with entries since their base was asked for, and the idle shard whose base comes next.
    moved: BTreeSet<usize>,
    next_base: usize,
    pub(super) idle: IdleShards,
    /// Paces the reads of a backlog.
    gate: BulkGate,
}

impl StepCopier {
    pub(super) fn new(config: &Config) -> StepCopier {
        let options = ClientOptions { deadline: DEADLINE, ..config.client_options() };
        let watched = options.clone();
        StepCopier {
            gate: BulkGate::new(move || watched.clone()),
            options,
            client: None,
            own: config.node_id(),
            node: config.node_id(),
            review_at: Instant::now(),
            bases: BTreeMap::new(),
            has_copied_bases: false,
            lengths: Vec::new(),
            moved: BTreeSet::new(),
            next_base: 0,
            idle: IdleShards::default(),
        }
    }

    pub(super) fn client(&mut self) -> Result<&mut Client, String> {
        let client = self.client.take().map_or_else(|| Client::connect(self.options.clone()), Ok);
        Ok(self.client.insert(client.map_err(|error| error.to_string())?))
    }

    /// Returns the options for another client, with the members that have joined since the start.
    pub(super) fn current_options(&self) -> ClientOptions {
        let members = self.client.as_ref().map_or(&self.options.members[..], Client::known_members).to_vec();
        ClientOptions { members, ..self.options.clone() }
    }

    /// Asks one node after another, until one has an answer.
    pub(super) fn ask_any<T>(
        &mut self,
        mut ask: impl FnMut(&mut Client, NodeId) -> Result<T, ClientError>,
    ) -> Result<T, StepFailure> {
        let mut nodes = Vec::from_iter(self.client()?.known_members().iter().map(|(node, _)| *node));
        nodes.sort_by_key(|node| *node != self.node);
        let mut errors = Vec::new();
        for node in nodes {
            match ask(self.client()?, node) {
                Ok(answer) => {
                    self.node = node;
                    return Ok(answer);
                }
                Err(error) => errors.push(error),
            }
        }
        Err(match errors.iter().find_map(ClientError::first_index) {
            Some(_) => StepFailure::Dropped("the log has dropped entries before they were copied".to_owned()),
            None => Vec::from_iter(errors.iter().map(ClientError::to_string)).join("; ").into(),
        })
    }

    pub(super) fn survey(&mut self) -> Result<ClusterSurvey, StepFailure> {
        let report = self.ask_any(|client, node| client.health(node, ShardId(0), DEADLINE))?;
        Ok(ClusterSurvey { level: ClusterLevel::from_number(report.level), diverged: report.diverged })
    }

    /// Asks where the shards begin that no engine reads: each busy shard, and the next few idle shards.
    pub(super) fn ask_bases(&mut self, summary: &StepSummary) -> Result<(), StepFailure> {
        let has_streams = self.client()?.has_streams();
        let count = summary.charters.len();
        let is_unread = |at: &usize| !has_streams || summary.charters[*at].purpose.releases_by_itself();
        let idle =
            Vec::from_iter((0..count).map(|at| (at + self.next_base) % count).filter(is_unread).take(IDLE_BASES));
        self.next_base = idle.last().map_or(0, |last| last + 1);
        let mut asked = std::mem::take(&mut self.moved);
        asked.extend(idle);
        for at in asked.into_iter().filter(|at| *at < count).filter(is_unread) {
            let base = self.ask_any(|client, node| client.base(node, ShardId(at as u32)))?;
            if self.bases.get(&at).is_none_or(|(first, _)| *first < base.next) {
                self.bases.insert(at, (base.next, base.bytes));
            }
        }
        Ok(())
    }

    /// Copies entries of all shards in turn, and notes them and their charters in the summary. Returns the failure at
    /// which a shard has stopped. The other entries count all the same.
    pub(super) fn copy(
        &mut self,
        ends: &CommittedEnds,
        step: &mut OpenStep,
        summary: &mut StepSummary,
        reads_all_charters: bool,
        must_stop: &dyn Fn() -> bool,
    ) -> Result<Option<StepFailure>, StepFailure> {
        let is_review = Instant::now() >= self.review_at;
        if is_review {
            self.node = self.own;
            self.review_at = Instant::now() + REVIEW_PERIOD;
        }
        let before = summary.last.clone();
        let mut waiting = VecDeque::from_iter(0..before.len());
        // A step that reaches its length must not always leave out the same shards.
        waiting.rotate_left(summary.number as usize % before.len());
        let mut failure = None;
        while let Some(at) = waiting.pop_front().filter(|_| step.writer.pieces_bytes < STEP_BYTES_MAX) {
            if step.last[at] < ends.last[at] {
                match self.read(ShardId(at as u32), Index(step.last[at]), ends.last[at]) {
                    Ok(piece) => {
                        // A backup that keeps up reads only short pieces, at the rate of the log's growth.
                        if piece.0.len() > READ_BYTES as usize / 2 && !must_stop() {
                            self.gate.pass(piece.0.len());
                        }
                        step.append(at, piece)?;
                        waiting.push_back(at);
                    }
                    Err(error) => failure = Some(error),
                }
            }
        }
        summary.last.clone_from(&step.last);
        self.lengths.clone_from(&step.lengths);
        self.moved.extend((0..before.len()).filter(|at| summary.last[*at] > before[*at]));
        // A base must follow the entries that have let the log drop others. The confirmed ends include them.
        self.has_copied_bases = ends.doubt.is_none() && !ends.are_after(&summary.last);
        for (_, base) in self.bases.values().filter(|(_, base)| self.has_copied_bases && !base.is_empty()) {
            step.writer.append(base)?;
        }
        summary.charters.resize(before.len(), Default::default());
        for at in (0..before.len()).filter(|at| is_review || reads_all_charters || summary.last[*at] > before[*at]) {
            let found = self.ask_any(|client, node| client.retention(node, ShardId(at as u32), after(DEADLINE)))?;
            // The owner of these entries may have left the shard after them.
            if found.charter.is_declared() && found.charter.given_up.0 < summary.last[at] {
                summary.charters[at] = found.charter;
            }
        }
        Ok(failure)
    }

    /// Notes that the step of the last [`StepCopier::copy`] is durable.
    pub(super) fn forget_bases(&mut self) {
        if self.has_copied_bases {
            self.bases.values_mut().for_each(|(_, base)| base.clear());
        }
    }

    /// Spreads reads over a period, for the shards that were busy in the last step. One burst at its end would delay
    /// the node's commits. Returns the time and the shard of each read.
    pub(super) fn plan_early_reads(&mut self, period: Duration) -> Vec<(Duration, usize)> {
        let mut reads = Vec::new();
        let shards = self.lengths.len() as u32;
        for (at, len_bytes) in self.lengths.drain(..).enumerate() {
            let parts = (len_bytes / PART_BYTES) as u32;
            reads.extend((1..parts).map(|part| (period / parts / shards * (part * shards + at as u32), at)));
        }
        reads.sort_unstable();
        reads
    }

    /// Adds the committed entries that a shard has now. After a failure the step is void.
    pub(super) fn read_early(&mut self, mut step: OpenStep, at: usize) -> Option<OpenStep> {
        let node = self.node;
        let shard = ShardId(at as u32);
        let mut last = EntryId { index: Index(step.last[at]), ..EntryId::default() };
        if step.writer.pieces_bytes < STEP_BYTES_MAX
            && let Some(records) = self.client().ok()?.read(node, shard, last.index.next(), READ_BYTES, None).ok()?
            && check_entries(&records.bytes, shard, &mut last, u64::MAX).ok()? > 0
        {
            step.append(at, (records.bytes, last.index)).ok()?;
        }
        Some(step)
    }

    /// Returns checked entries after `copied` and up to `end`, and the last of them.
    fn read(&mut self, shard: ShardId, copied: Index, end: u64) -> Result<(Vec<u8>, Index), StepFailure> {
        self.ask_any(|client, node| {
            let malformed = |what| ClientError::Malformed { node, what };
            let mut piece = match client.read(node, shard, copied.next(), READ_BYTES, Some(DEADLINE))? {
                Some(records) if !records.bytes.is_empty() => records.bytes,
                Some(records) if records.next > copied.next() => {
                    return Err(ClientError::Compacted { node, first: records.next });
                }
                _ => return Err(malformed(format!("it lacks committed entries of shard {shard}"))),
            };
            let mut last = EntryId { index: copied, ..EntryId::default() };
            piece.truncate(check_entries(&piece, shard, &mut last, end).map_err(malformed)?);
            Ok((piece, last.index))
        })
    }
}
