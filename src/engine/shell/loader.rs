//! Offers the node's checkpoints to an engine, in the order of their [choice](crate::engine::origins).

use std::io;

use super::SharedTakeover;
use super::options::DEFERRED_BYTES_MAX;
use crate::checkpoint::{Checkpoint, CheckpointStore, LentCheckpoint, Manifest};
use crate::client::ring::Replica;
use crate::engine::applier::{Applier, StoredTables};
use crate::engine::locks::lock;
use crate::engine::origins::OriginChoice;
use crate::engine::{Engine, TakeoverError, TakeoverErrorKind};
use crate::logging::{Level, log};
use crate::watermark::replay::ReplayQueue;

/// The result of a search for an origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FoundOrigin {
    /// The engine and the replica continue from a checkpoint.
    Checkpoint,
    /// The log's beginning is the best origin. The caller loads it, if the log has its first entry.
    Beginning,
    None,
}

/// The apply thread's search for an origin.
#[derive(Default)]
pub(super) struct Loader {
    pub(super) choice: OriginChoice,
    /// The checkpoints that the engine has refused to load, and its errors.
    refused: Vec<(Manifest, TakeoverError)>,
    /// The first error of the last search.
    pub(super) unreadable: Option<io::Error>,
}

/// Verifies a checkpoint, and returns the private copy that the engine loads.
pub(super) fn lend_verified(
    shared: &SharedTakeover,
    store: &CheckpointStore,
    checkpoint: &Checkpoint,
) -> io::Result<LentCheckpoint> {
    let mut pace = |_| !shared.is_overdue();
    checkpoint.verify_while(&mut pace)?;
    store.lend(checkpoint, &mut pace)
}

impl Loader {
    /// Logs that the engine is about to load empty tables.
    pub(super) fn announce_empty_tables(&self) {
        let what = "the engine begins with empty tables, and applies the whole log";
        if self.refused.is_empty() {
            log(Level::Info, format_args!("{what}"));
        } else {
            log(Level::Warning, format_args!("{what}; its `load` must discard what the failed call has loaded"));
        }
    }

    /// Lets the engine and the replica continue from the best origin.
    pub(super) fn search(
        &mut self,
        shared: &SharedTakeover,
        applier: &mut Applier<impl Engine>,
        replica: &mut Replica,
    ) -> Result<FoundOrigin, TakeoverError> {
        self.unreadable = None;
        self.refused.retain(|(manifest, _)| self.choice.may_reach(&manifest.covered));
        let store = shared.options.checkpoints.then(|| replica.checkpoints());
        let store = store.and_then(|store| self.check(None, store));
        if let Some(store) = &store
            && self.continue_from_mark(store, shared, applier, replica)?
        {
            return Ok(FoundOrigin::Checkpoint);
        }
        let checkpoints = store.as_ref().map_or_else(Vec::new, |store| self.list(store, replica.history()));
        let newest = checkpoints.first().map_or_else(Vec::new, |(newest, _)| newest.manifest().covered.clone());
        let mut origins: Vec<_> = checkpoints.into_iter().map(|(found, replay)| (Some(found), replay)).collect();
        origins.extend(self.choice.may_reach(&[]).then(|| (None, ReplayQueue::new(0))));
        OriginChoice::rank(&mut origins, |(_, replay)| applier.keeps_tables(replay.epochs()));
        for (checkpoint, replay) in origins {
            let Some(checkpoint) = checkpoint else {
                self.choice.on_chosen(&[], &newest, !self.refused.is_empty());
                return Ok(FoundOrigin::Beginning);
            };
            let checked = checkpoint.check_cluster(shared.options.cluster);
            checked.map_err(|error| TakeoverErrorKind::Invalid.error(error.to_string()))?;
            let keeps_tables = applier.keeps_tables(replay.epochs());
            let is_refused = self.refused.iter().any(|(refused, _)| refused == checkpoint.manifest());
            let lender = store.as_ref().filter(|_| !keeps_tables && !is_refused);
            let lent = lender.and_then(|store| self.check(Some(store), lend_verified(shared, store, &checkpoint)));
            if shared.is_overdue() {
                break;
            }
            if !keeps_tables && lent.is_none() {
                continue;
            }
            applier.leave_tables(&shared.state)?;
            let digest = checkpoint.manifest().digest;
            let tables = lent.as_ref().map(|lent| StoredTables { directory: lent.path(), digest });
            let loaded = applier.load(tables, replay.epochs(), &shared.state);
            if let Err(error) = loaded {
                let path = checkpoint.path().display();
                log(Level::Warning, format_args!("the takeover looks for an earlier start than {path}: {error}"));
                self.refused.push((checkpoint.manifest().clone(), error));
                continue;
            }
            if !keeps_tables {
                log(Level::Info, format_args!("the engine has loaded {}", checkpoint.path().display()));
            }
            if checkpoint.manifest().author.is_some_and(|author| author.is_checked) {
                lock(&shared.state.ledger).proof.adopt();
            }
            self.choice.on_chosen(&checkpoint.manifest().covered, &newest, !self.refused.is_empty());
            replica.continue_after(checkpoint.manifest(), replay);
            return Ok(FoundOrigin::Checkpoint);
        }
        // The node may yet replace a checkpoint that cannot be read.
        let Some((_, error)) = self.refused.first().filter(|_| self.unreadable.is_none()) else {
            return Ok(FoundOrigin::None);
        };
        Err(error.kind().error(format!(
            "{error}; the log reaches no earlier checkpoint, so start a build of the engine that can load it"
        )))
    }

    /// Continues from the engine's mark, if its durable tables reach that. Otherwise keeps the mark from counting.
    fn continue_from_mark(
        &mut self,
        store: &CheckpointStore,
        shared: &SharedTakeover,
        applier: &mut Applier<impl Engine>,
        replica: &mut Replica,
    ) -> Result<bool, TakeoverError> {
        let mark = self.check(None, store.read_mark()).flatten();
        let mark = mark.filter(|mark| mark.has_history(replica.history()));
        if let Some(mark) = &mark {
            applier.saves.marks.restore(&mark.manifest.covered, &mut lock(&shared.state.ledger));
        }
        let replay = mark.as_ref().and_then(|mark| mark.replay(DEFERRED_BYTES_MAX));
        let (Some(mark), Some(replay)) = (&mark, replay.filter(|it| applier.keeps_tables(it.epochs()))) else {
            if store.unmatch_mark().map_err(|error| TakeoverErrorKind::System.error(error.to_string()))? {
                let cause =
                    if mark.is_some() { "lacks the tables that it has last synced" } else { "cannot use its mark" };
                let effect = "it needs a checkpoint that the log reaches, which another engine may have to save";
                log(Level::Warning, format_args!("the engine {cause}; {effect}"));
            }
            return Ok(false);
        };
        if !self.choice.may_reach(&mark.manifest.covered) {
            return Ok(false);
        }
        applier.load(None, replay.epochs(), &shared.state)?;
        if mark.manifest.author.is_some_and(|author| author.is_checked) {
            lock(&shared.state.ledger).proof.adopt();
        }
        let newest = store.newest().ok().flatten().map_or_else(Vec::new, |newest| newest.manifest().covered.clone());
        self.choice.on_chosen(&mark.manifest.covered, &newest, false);
        replica.continue_after(&mark.manifest, replay);
        Ok(true)
    }

    /// Returns the checkpoints that the log may reach, from the newest on, each with the state of its streams.
    /// Leaves out those of another history, which the node is about to set aside.
    fn list(&mut self, store: &CheckpointStore, history: u64) -> Vec<(Checkpoint, ReplayQueue)> {
        let mut found = Vec::new();
        for (age, opened) in self.check(None, store.open_all()).into_iter().flatten().enumerate() {
            // The node replaces only its newest checkpoint, so the engine must not wait for an older checkpoint.
            if (age == 0 || opened.is_ok())
                && let Some(checkpoint) = self.check(Some(store), opened)
                && checkpoint.manifest().author.is_none_or(|author| author.history == history)
                && self.choice.may_reach(&checkpoint.manifest().covered)
                && let Some(replay) = self.check(Some(store), checkpoint.read_verified_replica(DEFERRED_BYTES_MAX))
            {
                found.push((checkpoint, replay));
            }
        }
        found
    }

    /// Keeps an error, and tells the node if it is damage in this store.
    fn check<T>(&mut self, store: Option<&CheckpointStore>, result: io::Result<T>) -> Option<T> {
        let error = match (result, store) {
            (Ok(value), _) => return Some(value),
            (Err(error), Some(store)) => store.report_damage(error),
            (Err(error), None) => error,
        };
        self.unreadable.get_or_insert(error);
        None
    }
}
