//! One engine under test. The takeover's own applier calls it, with entries from a script instead of a node.

use core::time::Duration;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Instant;

use super::script::ScriptEntry;
use crate::checkpoint::{Checkpoint, CheckpointStore};
use crate::engine::applier::{Applier, StoredTables, TakeoverState};
use crate::engine::locks::lock;
use crate::engine::options::{LeadershipOptions, TICK};
use crate::engine::port::StreamPort;
use crate::engine::streams::{StreamOptions, StreamSet};
use crate::engine::submits::SubmitPath;
use crate::engine::{Engine, TableDigest};
use crate::log::bundle::Bundle;
use crate::os::thread::spawn_for_callbacks;
use crate::types::random::Random;
use crate::types::{ClusterId, Epoch, Index, NodeId, ShardId, Stamp};
use crate::watermark::ControlRecord;
use crate::watermark::replay::ReplayQueue;
use crate::wire::client::Outcome;

const STREAM: ShardId = ShardId(0);

/// The time for which an engine may answer "not now".
const POSTPONEMENT_MAX: Duration = Duration::from_secs(60);

/// The way to no node.
struct NoPort;

impl StreamPort for NoPort {
    fn send(&mut self, _: ShardId, _: Stamp, _: &[u8]) -> Option<u64> {
        None
    }

    fn send_bundle(&mut self, _: Bundle<'_>) -> Option<u64> {
        None
    }

    fn poll(&mut self, _: impl FnMut(u64, Outcome)) {}

    fn wake_sealer(&mut self) {}

    fn wake_sealer_for_outcome(&mut self, _: bool) -> bool {
        false
    }

    fn has_ended(&self) -> bool {
        true
    }
}

/// An engine, and its place in the script. Errors are the text of a failure.
pub(super) struct Subject<E> {
    applier: Applier<E>,
    state: TakeoverState<NoPort>,
    replay: ReplayQueue,
    /// The number of entries that it has read.
    pub(super) position: usize,
    pub(super) is_durable: bool,
    random: Random,
}

/// Repeats a call of the engine for as long as it answers "not now".
fn insist<T>(function: &str, mut call: impl FnMut() -> io::Result<T>) -> Result<T, String> {
    let begun = Instant::now();
    loop {
        match call() {
            Err(error) if error.kind() == ErrorKind::WouldBlock && begun.elapsed() < POSTPONEMENT_MAX => {
                std::thread::sleep(TICK);
            }
            result => return result.map_err(|error| format!("{function} has failed: {error}")),
        }
    }
}

/// Returns the state of a log with one stream and no record.
fn empty_log() -> ReplayQueue {
    let mut replay = ReplayQueue::new(usize::MAX);
    push(&mut replay, ControlRecord::Register { stream: STREAM }, &[]);
    let floor = replay.epochs().registry().floor(STREAM).expect("it was just registered");
    push(&mut replay, ControlRecord::Open { floor }, &[]);
    replay
}

fn push(replay: &mut ReplayQueue, control: ControlRecord, record: &[u8]) {
    replay.push(STREAM, &control, record).expect("the queue has no bound");
}

impl<E: Engine> Subject<E> {
    /// Takes an engine that was just opened, for a cluster with this history. Asks for its bookmark.
    pub(super) fn new(engine: E, history: u64, mut random: Random) -> Result<Subject<E>, String> {
        let options = LeadershipOptions {
            node: NodeId(1),
            streams: 1,
            bundled_streams: None,
            lanes: 1,
            may_lead: true,
            first_leader: None,
            first_leader_wait: TICK,
            patience: TICK,
            timeout: TICK,
            spare_within: None,
            yield_after: None,
            digest_every: None,
            batch_records: random.skewed(2, 1000) as usize,
            first_token: 0,
            tick: TICK,
        };
        let streams = StreamOptions { streams: 1, buffer_bytes: 1, owned_bytes: 0, log_room_bytes: 0, parking_span: 1 };
        let state = TakeoverState::new(SubmitPath::Streams(StreamSet::new([NoPort], streams)));
        lock(&state.ledger).history = history;
        let mut applier = Applier::new(engine, &options);
        if let Some(bookmark) = applier.ask_bookmark().map_err(|error| error.to_string())? {
            let foreign = |_| format!("the tables have the bookmark {} of another cluster", bookmark.stamp);
            applier.continue_from(bookmark, history).map_err(foreign)?;
        }
        let is_durable = applier.is_durable();
        Ok(Subject { applier, state, replay: empty_log(), position: 0, is_durable, random })
    }

    pub(super) fn engine(&mut self) -> &mut E {
        &mut self.applier.engine
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.replay.epochs().registry().open_epoch()
    }

    pub(super) fn digest(&mut self) -> Result<TableDigest, String> {
        let digest = insist("`digest_tables`", || self.applier.engine.digest_tables())?;
        digest.ok_or_else(|| "the engine has no `digest_tables`; add it".to_owned())
    }

    /// Returns whether the engine has durable tables, and has synced them.
    pub(super) fn sync(&mut self) -> Result<bool, String> {
        Ok(self.is_durable && insist("`sync_tables`", || self.applier.sync())?)
    }

    /// Whether the engine was opened with a bookmark that it has not reached yet.
    pub(super) fn is_ahead(&self) -> bool {
        self.applier.is_ahead()
    }

    /// Goes to the log's beginning. Loads empty tables, unless the engine was just opened and has a bookmark.
    pub(super) fn rewind(&mut self) -> Result<(), String> {
        self.replay = empty_log();
        self.position = 0;
        self.applier.load(None, self.replay.epochs(), &self.state).map_err(|error| error.to_string())
    }

    /// Loads a private copy of a checkpoint, which `spoil` may change first. Fails if the digest differs afterwards.
    pub(super) fn load(
        &mut self,
        store: &CheckpointStore,
        checkpoint: &Checkpoint,
        spoil: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<(), String> {
        let copy = || io::Result::Ok((store.lend(checkpoint, &mut |_| true)?, checkpoint.read_replica(usize::MAX)?));
        let (lent, replay) = copy().map_err(|error| error.to_string())?;
        spoil(lent.path()).map_err(|error| error.to_string())?;
        self.replay = replay;
        self.position = checkpoint.covered(STREAM).0 as usize;
        let tables = StoredTables { directory: lent.path(), digest: None };
        self.applier.load(Some(tables), self.replay.epochs(), &self.state).map_err(|error| error.to_string())?;
        drop(lent);
        let loaded = self.digest()?;
        let stamp = self.replay.epochs().watermark();
        match checkpoint.manifest().digest.filter(|saved| saved.version == loaded.version && *saved != loaded) {
            Some(_) => Err(format!("the digest after `load` differs from that of the tables saved at stamp {stamp}")),
            None => Ok(()),
        }
    }

    /// Lets the engine lead in the open epoch.
    pub(super) fn start_leading(&mut self) -> Result<(), String> {
        self.apply(&[])?;
        lock(&self.state.ledger).grant(self.epoch(), &self.state.streams);
        self.applier.announce(&self.state).map(drop).map_err(|error| error.to_string())
    }

    /// Applies these next entries in one step, as if they had become safe together.
    pub(super) fn apply(&mut self, entries: &[ScriptEntry]) -> Result<(), String> {
        for ScriptEntry { stamp, record, .. } in entries {
            if record.is_empty() {
                push(&mut self.replay, ControlRecord::EndOfEpoch { epoch: stamp.epoch, complete: false }, &[]);
                push(&mut self.replay, ControlRecord::EpochClosed { epoch: stamp.epoch, last: stamp.timestamp }, &[]);
            } else {
                push(&mut self.replay, ControlRecord::Data(*stamp), record);
            }
        }
        self.position += entries.len();
        let read = [Index(self.position as u64)];
        self.applier.apply(&mut self.replay, &read, core::iter::empty(), &self.state).map_err(|error| error.to_string())
    }

    /// Applies the script in random steps until it has read `end` entries, and compares its digests.
    pub(super) fn follow(&mut self, script: &[ScriptEntry], end: usize) -> Result<(), String> {
        let mut last_right = String::new();
        while self.position < end.min(script.len()) {
            let rest = &script[self.position..end.min(script.len())];
            let compared = rest.iter().position(|entry| entry.digest.is_some()).map_or(rest.len(), |at| at + 1);
            let step = &rest[..self.random.between(1, 2 * compared as u64).min(compared as u64) as usize];
            self.apply(step)?;
            let ScriptEntry { stamp, digest: Some(digest), .. } = step[step.len() - 1] else { continue };
            if self.applier.is_ahead() {
                continue;
            }
            if self.digest()? != digest {
                return Err(format!("the digest after stamp {stamp} differs from the leader's{last_right}"));
            }
            last_right = format!(", and was equal after stamp {stamp}");
        }
        Ok(())
    }

    /// Saves a checkpoint. If the engine pins a view, calls `meanwhile` before another thread writes that view.
    pub(super) fn save(
        &mut self,
        store: &CheckpointStore,
        mut meanwhile: impl FnMut(&mut Subject<E>) -> Result<(), String>,
    ) -> Result<Checkpoint, String> {
        insist("the checkpoint", || {
            let mut writer = store.begin(ClusterId(0), vec![Index(self.position as u64)])?;
            writer.write_replica(&self.replay)?;
            let view = self.engine().prepare_save_in(writer.path())?;
            writer.use_version_2(None, Some(self.digest().map_err(io::Error::other)?));
            let directory = writer.path();
            match view {
                Some(view) => {
                    meanwhile(self).map_err(io::Error::other)?;
                    let directory = directory.to_owned();
                    let written = spawn_for_callbacks("engine-save", move || view.write(&directory))?.join();
                    written.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                }
                None => self.engine().save(directory)?,
            }
            writer.save()
        })
    }
}
