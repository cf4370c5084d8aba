//! Writes a backup from a running node.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::series::LockedSeries;
use super::verify::read_origin;
use super::{Backup, BackupOutput, charters, copied_base, decode_base, last_dropped, visit_entries};
use crate::checkpoint::{Checkpoint, CheckpointStore};
use crate::client::overview::gate::BulkGate;
use crate::client::{Client, ClientError, ClientOptions, after};
use crate::kafka::CatalogAlignment;
use crate::log::record::{self, RecordHeader, RecordRef, WriterState, encode_base};
use crate::types::{Charter, EntryId, Index, NodeId, ShardId};
use crate::watermark::StreamBase;
use crate::watermark::cut::{CopiedBase, CutOrigin, StreamCut};

/// Attempts to copy entries that the log drops meanwhile.
const ATTEMPTS: u32 = 10;

/// The pause between two looks for new entries, while the engine saves a checkpoint for the backup.
const SAVE_PAUSE: Duration = Duration::from_millis(20);

const READ_BYTES: u32 = 1 << 20;

/// Node from which a backup is made.
#[derive(Clone, Debug)]
pub struct BackupSource {
    /// The cluster.
    pub cluster: ClientOptions,
    /// The node. A follower has more time for this than a leader.
    pub node: NodeId,
    /// Whether the cluster serves an engine.
    pub streams: bool,
    /// The node's checkpoints, if its log drops only entries that they cover.
    pub checkpoints: Option<CheckpointStore>,
    /// The first shard that is reserved for Kafka clients. Checkpoints cover only those before it.
    pub first_reserved: ShardId,
}

/// Why a part of a backup could not be made.
pub(super) enum Failure {
    /// The node has dropped entries meanwhile.
    Dropped,
    /// The node's engine makes marks, and its checkpoint does not reach the log.
    NeedsSave,
    Other(String),
}

/// The state that one attempt at a backup leaves to the next.
#[derive(Default)]
pub(super) struct Attempts {
    /// The number of attempts that the log has outrun.
    pub(super) outrun: u32,
    /// The index before each shard's first entry when the backup began.
    pub(super) bases: Vec<Index>,
    /// Whether the engine saves a checkpoint while the entries are copied.
    pub(super) requests_save: bool,
}

impl From<String> for Failure {
    fn from(what: String) -> Failure {
        Failure::Other(what)
    }
}

/// Writes a backup to `directory`, which must be empty or missing.
///
/// If the node drops entries before they are copied, the backup begins again. It then leaves out the entries that
/// nobody needs, and reads at full speed.
///
/// # Errors
/// If a shard has no leader, the node cannot be reached or lacks committed entries for a deadline, its checkpoint is
/// damaged, or a file cannot be written. The error says which. The directory is then empty.
pub fn write(source: &BackupSource, directory: &Path) -> Result<Backup, String> {
    write_attempts(source, false, || BackupOutput::create(directory))
}

/// Like [`write()`], for a backup that steps continue. It has only the cluster's own entries. Streams that no topic
/// can serve begin after the checkpoint. `sharing` is the series that stores the checkpoint's files, if any does.
pub(crate) fn write_for_series(
    source: &BackupSource,
    directory: &Path,
    sharing: Option<&Arc<LockedSeries>>,
) -> Result<Backup, String> {
    write_attempts(source, true, || BackupOutput::create_full(directory, sharing))
}

fn write_attempts(
    source: &BackupSource,
    is_continued: bool,
    create: impl Fn() -> Result<BackupOutput, String>,
) -> Result<Backup, String> {
    let mut attempts = Attempts::default();
    while attempts.outrun < ATTEMPTS {
        match write_once(source, &mut attempts, is_continued, create()?) {
            Ok(backup) => return Ok(backup),
            Err(Failure::Other(what)) => return Err(what),
            Err(Failure::NeedsSave) if !attempts.requests_save => attempts.requests_save = true,
            Err(Failure::Dropped | Failure::NeedsSave) => attempts.outrun += 1,
        }
    }
    Err(format!(
        "node {} drops entries of its log faster than they are copied; raise log.capacity_mib, or back up at a quieter time",
        source.node
    ))
}

pub(super) fn write_once(
    source: &BackupSource,
    attempts: &mut Attempts,
    is_continued: bool,
    mut output: BackupOutput,
) -> Result<Backup, Failure> {
    let client = &mut Client::connect(source.cluster.clone()).map_err(|error| error.to_string())?;
    let options = source.cluster.clone();
    let gate = BulkGate::new(move || options.clone());
    // The checkpoint comes before the last entries: it must cover no entry that the backup lacks.
    let mut checkpoint = if attempts.requests_save { None } else { open_checkpoint(source)? };
    output.charters = read_charters(client, source)?;
    if let Some(store) = &source.checkpoints {
        store.check_founding(client.founding(source.node)).map_err(|error| error.to_string())?;
    }
    let first_of_kafka = charters::first_of_kafka(&output.charters, source.first_reserved.0);
    if is_continued {
        output.founding = source.cluster.founding;
    } else {
        output.alignment = CatalogAlignment::new(first_of_kafka..client.shards());
    }
    let mut origin = origin_of(checkpoint.as_ref())?;
    let shards = (0..client.shards()).map(ShardId);
    for shard in shards.clone().skip(attempts.bases.len()) {
        let base = client.base(source.node, shard).map_err(|error| error.to_string())?;
        attempts.bases.push(decode_base(&base.bytes, shard)?.0.index);
    }
    output.has_bundles = client.has_bundles(source.node);
    // The consumers of a topic of streams may be behind the checkpoint.
    let may_serve_streams = first_of_kafka < client.shards() && !output.has_bundles;
    let mut copy = Copy { client, source, attempts, gate: &gate, copied: Vec::new() };
    for shard in shards {
        let has_checkpoint = source.checkpoints.is_some() && !attempts.requests_save && shard < source.first_reserved;
        let begins_at = (is_continued && !may_serve_streams).then_some(&origin);
        copy.copy_shard(&mut output, shard, has_checkpoint.then_some(origin.covered(shard)), begins_at)?;
    }
    if attempts.requests_save {
        checkpoint = copy.copy_during_save(&mut output)?;
        origin = origin_of(checkpoint.as_ref())?;
    }
    if source.streams {
        copy.even_out(&mut output, &origin)?;
    }
    // A shard may have got its owner meanwhile.
    output.charters = read_charters(client, source)?;
    // The checkpoint's files may take many laps of the log, so they follow the entries.
    let backup = Backup::without_shards(source.cluster.cluster, source.streams, checkpoint.is_some());
    output.gate = Some(gate);
    Ok(output.finish(backup, checkpoint.as_ref(), None)?)
}

/// Opens the node's newest checkpoint, if it has any.
fn open_checkpoint(source: &BackupSource) -> Result<Option<Checkpoint>, String> {
    let Some(store) = &source.checkpoints else { return Ok(None) };
    let newest = store.check_standing().and_then(|()| store.newest()).map_err(|error| error.to_string())?;
    newest.iter().try_for_each(|it| it.check_cluster(source.cluster.cluster)).map_err(|error| error.to_string())?;
    Ok(newest)
}

fn origin_of(checkpoint: Option<&Checkpoint>) -> Result<CutOrigin, String> {
    checkpoint.map_or_else(|| Ok(CutOrigin::empty()), |checkpoint| read_origin(checkpoint.path()))
}

fn read_charters(client: &mut Client, source: &BackupSource) -> Result<Vec<Charter>, String> {
    let all = (0..client.shards()).map(ShardId);
    let asked = all.map(|shard| client.retention(source.node, shard, after(source.cluster.deadline)));
    asked.map(|answer| answer.map(|retention| retention.charter).map_err(|error| error.to_string())).collect()
}

struct Copy<'a> {
    client: &'a mut Client,
    source: &'a BackupSource,
    attempts: &'a Attempts,
    gate: &'a BulkGate,
    copied: Vec<CopiedShard>,
}

struct CopiedShard {
    base: CopiedBase,
    last: EntryId,
    landmarks: Vec<RecordHeader>,
}

impl Copy<'_> {
    /// Copies the shard's committed entries. The log must have dropped none after `covered`. A stream begins after the
    /// checkpoint `begins_at`, or else with the log.
    fn copy_shard(
        &mut self,
        output: &mut BackupOutput,
        shard: ShardId,
        covered: Option<Index>,
        begins_at: Option<&CutOrigin>,
    ) -> Result<(), Failure> {
        let base = self.client.base(self.source.node, shard).map_err(|error| error.to_string())?;
        let retention = (self.attempts.outrun > 0)
            .then(|| self.client.retention(self.source.node, shard, Instant::now() + self.source.cluster.deadline));
        let retention = retention.transpose().map_err(|error| error.to_string())?;
        let (_, end) = self.client.read_index(shard, self.source.cluster.deadline).map_err(|error| {
            format!(
                "{error}. If the majority is lost for good, stop node {} and back up its disk with \
                 `--from`. Do not stop it if `plimsoll status` says that it has lost files; save its records with \
                 `plimsoll read --stale` or `plimsoll checkpoint` then",
                self.source.node
            )
        })?;
        let (mut last, state) = decode_base(&base.bytes, shard)?;
        let dropped = last_dropped(&base.bytes, shard)?;
        let is_base_ahead = StreamBase::decode(state).is_some_and(|stream| stream.scanned > end);
        let charter = output.charters[shard.0 as usize];
        // Without streams, an engine writes plain records, and its checkpoints cover them.
        let charter = if self.source.streams { charter } else { charter.without_sole_owner() };
        let is_continued = |covered: Index| covered >= dropped && covered > charter.foreign_through();
        let covered = covered.filter(|it| is_continued(*it) || charters::needs_checkpoint(&charter, end));
        let lacks_checkpoint = covered.is_some_and(|it| it < dropped) && charters::needs_checkpoint(&charter, dropped);
        if lacks_checkpoint {
            return Err(self.explain_uncovered(shard, dropped));
        }
        if is_base_ahead {
            return Err(Failure::Dropped);
        }
        let unneeded = retention.map_or(Index::ZERO, |retention| {
            // A shard that the log has left alone stays whole.
            if retention.drops_oldest && covered.is_none() && last.index > self.attempts.bases[shard.0 as usize] {
                // Each attempt keeps the newer half of the entries of the previous one.
                return Index(end.0 - (end.0.saturating_sub(last.index.0) >> self.attempts.outrun));
            }
            covered.unwrap_or_default().max(retention.released).min(end)
        });
        // The state in the base of a stream holds for every later base up to the entries that it includes.
        let scanned = StreamBase::decode(state).map_or(Index::ZERO, |stream| stream.scanned);
        let unneeded = if self.source.streams { unneeded.min(scanned) } else { unneeded };
        let saved = begins_at.and_then(|origin| origin.state(shard));
        let mut state = state.to_vec();
        let mut before = unneeded.max(last.index);
        if let Some(saved) = saved.filter(|saved| saved.position.is_open() && saved.scanned > before) {
            before = saved.scanned;
            state.clear();
            saved.encode(&mut state);
        } else if before > last.index && !self.source.streams {
            state = self.state_at(shard, before, (last.index, &state))?;
        }
        if before > last.index {
            last = self.header_at(shard, before)?.id();
            output.add_shard(last.index, &encode_base(self.source.cluster.cluster, shard, last, &state))?;
        } else {
            output.add_shard(last.index, &base.bytes)?;
        }
        self.copied.push(CopiedShard { base: copied_base(last, &state, &charter), last, landmarks: Vec::new() });
        self.copy_entries(output, shard, end)
    }

    /// Another attempt helps only if the node now has a checkpoint that covers the dropped entries. An engine that
    /// makes marks saves one only on request.
    fn explain_uncovered(&mut self, shard: ShardId, dropped: Index) -> Failure {
        let newest = self.source.checkpoints.as_ref().and_then(|store| store.newest().ok().flatten());
        if newest.is_some_and(|newest| newest.covered(shard) >= dropped) {
            return Failure::Dropped;
        }
        if self.source.checkpoints.as_ref().is_some_and(|store| store.read_mark().is_ok_and(|mark| mark.is_some())) {
            return Failure::NeedsSave;
        }
        Failure::Other(format!(
            "node {} has dropped shard {shard} up to entry {dropped}, and has no checkpoint that covers these entries; run \
             `plimsoll checkpoint`, or back up another node",
            self.source.node
        ))
    }

    /// Lets the engine save a checkpoint, and returns it. Goes on copying meanwhile, because the engine's marks let the
    /// log drop the entries after that checkpoint.
    fn copy_during_save(&mut self, output: &mut BackupOutput) -> Result<Option<Checkpoint>, Failure> {
        let mut client = Client::connect(self.source.cluster.clone()).map_err(|error| error.to_string())?;
        let node = self.source.node;
        let save = crate::os::thread::spawn("backup-save", move || client.save_checkpoint(node, Duration::MAX));
        let save = save.map_err(|error| error.to_string())?;
        while !save.is_finished() {
            self.copy_news(output)?;
            std::thread::park_timeout(SAVE_PAUSE);
        }
        let saved = save.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        saved.map_err(|error| format!("the backup needs a checkpoint: {error}"))?;
        let checkpoint = open_checkpoint(self.source)?.ok_or(Failure::Dropped)?;
        self.copy_news(output)?;
        for (shard, copied) in (0..self.source.first_reserved.0).map(ShardId).zip(&self.copied) {
            let dropped = copied.base.state.last_used.min(copied.base.before.index);
            if checkpoint.covered(shard) < dropped
                && charters::needs_checkpoint(&output.charters[shard.0 as usize], dropped)
            {
                return Err(Failure::Dropped);
            }
        }
        Ok(Some(checkpoint))
    }

    /// Adds the entries that have committed meanwhile to all shards.
    fn copy_news(&mut self, output: &mut BackupOutput) -> Result<(), Failure> {
        for shard in (0..self.copied.len() as u32).map(ShardId) {
            let (_, end) =
                self.client.read_index(shard, self.source.cluster.deadline).map_err(|error| error.to_string())?;
            self.copy_entries(output, shard, end)?;
        }
        Ok(())
    }

    fn copy_entries(&mut self, output: &mut BackupOutput, shard: ShardId, end: Index) -> Result<(), Failure> {
        let at = shard.0 as usize;
        while self.copied[at].last.index < end {
            let records = self.read(shard, self.copied[at].last.index.next(), READ_BYTES)?;
            let CopiedShard { last, landmarks, .. } = &mut self.copied[at];
            let note_landmark = |entry: &RecordRef<'_>| {
                if self.source.streams && StreamCut::is_landmark(&entry.header, landmarks.last()) {
                    landmarks.push(entry.header);
                }
            };
            let len_bytes = visit_entries(&records, shard, last, end.0, note_landmark)
                .map_err(|what| format!("node {} sends damaged entries: {what}", self.source.node))?;
            if last.index < end {
                self.client.read_ahead(self.source.node, shard, last.index.next(), READ_BYTES);
            }
            output.append(shard, &records[..len_bytes], last.index)?;
            if self.attempts.outrun == 0 {
                self.gate.pass(len_bytes);
            }
        }
        Ok(())
    }

    /// Adds the newest entries to all shards, until a restore need not leave out any. An epoch may have ended while
    /// they were copied one after another.
    fn even_out(&mut self, output: &mut BackupOutput, origin: &CutOrigin) -> Result<(), Failure> {
        let bases = Vec::from_iter(self.copied.iter().map(|shard| shard.base.clone()));
        let mut rounds = 0..ATTEMPTS;
        loop {
            let mut cut = StreamCut::new(&bases, origin, None);
            let landmarks = self.copied.iter().flat_map(|shard| &shard.landmarks);
            landmarks.for_each(|&header| cut.apply(&RecordRef { header, payload: &[] }));
            if cut.is_needless() || rounds.next().is_none() {
                return Ok(cut.finish().map(drop).map_err(|error| format!("{error}; back up again"))?);
            }
            self.copy_news(output)?;
        }
    }

    /// Returns the state for a base after the entry `index`, in a log that begins after `before` with `base_state`.
    fn state_at(
        &mut self,
        shard: ShardId,
        index: Index,
        (before, base_state): (Index, &[u8]),
    ) -> Result<Vec<u8>, Failure> {
        let mut writer = WriterState::of_base(base_state);
        for index in (before.next().0..=index.0).rev().map(Index) {
            if let Some(found) = WriterState::of_entry(&self.header_at(shard, index)?) {
                writer = found;
                break;
            }
        }
        let mut state = Vec::new();
        writer.encode(&mut state);
        Ok(state)
    }

    /// Returns the header of a committed entry.
    fn header_at(&mut self, shard: ShardId, index: Index) -> Result<RecordHeader, Failure> {
        let records = self.read(shard, index, 1)?;
        let first = record::decode(&records).ok().map(|(entry, _)| entry.header).filter(|it| it.index == index.0);
        Ok(first.ok_or_else(|| format!("node {} sends a damaged entry {index} of shard {shard}", self.source.node))?)
    }

    /// Reads entries from `from` on, of which there are some.
    fn read(&mut self, shard: ShardId, from: Index, bytes_max: u32) -> Result<Vec<u8>, Failure> {
        match self.client.read(self.source.node, shard, from, bytes_max, Some(self.source.cluster.deadline)) {
            Ok(Some(records)) if !records.bytes.is_empty() => Ok(records.bytes),
            Err(ClientError::Compacted { .. }) => Err(Failure::Dropped),
            Ok(Some(records)) if records.next > from => Err(Failure::Dropped),
            Err(error) => Err(Failure::Other(error.to_string())),
            Ok(_) => Err(Failure::Other(format!(
                "node {} lacks committed entries of shard {shard} from {from} on; wait until it has caught up, or back up \
                 another node",
                self.source.node
            ))),
        }
    }
}
