//! Loads a checkpoint that does not count yet into the engine that has saved it: see [`crate::engine::proof`].

use core::time::Duration;
use std::io;
use std::path::PathBuf;

use super::SharedTakeover;
use super::retries::RetryLog;
use crate::checkpoint::SealedCheckpoint;
use crate::client::ring::Replica;
use crate::engine::Engine;
use crate::engine::applier::{Applier, StoredTables, TrialEnd};
use crate::engine::ledger::ApplierTask;
use crate::engine::locks::lock;
use crate::logging::{Level, log, log_info};
use crate::types::{TableDigest, Time};
use crate::wire::engine::ProofStage;

/// The shortest pause after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The apply thread's part in a trial.
#[derive(Default)]
pub(super) struct Trial {
    /// The digest of the tables on trial. A manifest has none before the cluster's level has risen.
    pub(super) digest: Option<TableDigest>,
    pub(super) checkpoint: Option<SealedCheckpoint>,
    /// Whether the node's disk says that a load has given another digest.
    pub(super) is_failure_stored: bool,
    load_at: Time,
    store_at: Time,
    retries: RetryLog,
}

impl Trial {
    /// Loads the checkpoint on trial, if there is one. Returns it once it may count. Returns an error and the store if
    /// the trial has ended before it has touched the tables.
    #[inline]
    pub(super) fn step(
        &mut self,
        shared: &SharedTakeover,
        applier: &mut Applier<impl Engine>,
        replica: &Replica,
    ) -> Option<Result<SealedCheckpoint, (io::Error, PathBuf)>> {
        let checkpoint = self.checkpoint.take_if(|_| shared.now() >= self.load_at)?;
        let begun = shared.now();
        shared.state.begin(ApplierTask::Loading);
        let has_tables = lock(&shared.state.ledger).proof.stage == ProofStage::Trying;
        let end = match self.load(&checkpoint, shared, applier, replica) {
            Err(error) if has_tables => {
                let store = checkpoint.store().to_owned();
                checkpoint.discard();
                return Some(Err((error, store)));
            }
            end => end.unwrap_or_else(|error| TrialEnd::Again(error.to_string())),
        };
        match end {
            TrialEnd::Passed => {
                log_info(format_args!("the engine has loaded the cluster's first checkpoint on trial"));
                return Some(Ok(checkpoint));
            }
            TrialEnd::Failed(why) => {
                let effect =
                    "The log keeps all records, and this engine halts. Mend the engine, and restart all engines";
                log(
                    Level::Error,
                    format_args!("the trial of the cluster's first checkpoint has failed: {why}. {effect}"),
                );
                checkpoint.discard();
            }
            TrialEnd::Again(why) => {
                self.retries.report_cause("repeats the trial of the cluster's first checkpoint:", &why);
                self.load_at = shared.now().plus(shared.now().since(begun).max(RETRY_PAUSE));
                self.checkpoint = Some(checkpoint);
            }
        }
        None
    }

    #[cold]
    fn load(
        &self,
        checkpoint: &SealedCheckpoint,
        shared: &SharedTakeover,
        applier: &mut Applier<impl Engine>,
        replica: &Replica,
    ) -> io::Result<TrialEnd> {
        let lent = checkpoint.lend(&mut |_| !shared.is_overdue())?;
        let tables = StoredTables { directory: lent.path(), digest: self.digest };
        Ok(applier.load_on_trial(tables, replica.replay().epochs(), &shared.state))
    }

    /// Lets the node and later processes know whether a load has given another digest.
    #[inline]
    pub(super) fn store_failure(&mut self, has_failed: bool, shared: &SharedTakeover, replica: &Replica) {
        if has_failed == self.is_failure_stored || shared.now() < self.store_at {
            return;
        }
        match replica.checkpoints().and_then(|store| store.set_differing_load(has_failed)) {
            Ok(()) => self.is_failure_stored = has_failed,
            Err(error) => {
                self.store_at = shared.now().plus(RETRY_PAUSE);
                self.retries.report(format_args!("cannot store whether its checkpoints load: {error}"));
            }
        }
    }

    /// Takes the result that an earlier process has stored.
    pub(super) fn restore(&mut self, shared: &SharedTakeover, replica: &Replica) {
        self.is_failure_stored = replica.checkpoints().is_ok_and(|store| store.has_differing_load());
        lock(&shared.state.ledger).proof.has_seen_difference |= self.is_failure_stored;
    }
}
