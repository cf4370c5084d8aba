//! The apply thread's work for diverged tables: the mark on the disk, and the load that an operator has ordered.

use std::io;
use std::time::Duration;

use super::SharedTakeover;
use super::loader::lend_verified;
use super::options::DEFERRED_BYTES_MAX;
use super::retries::RetryLog;
use crate::checkpoint::{Checkpoint, LentCheckpoint};
use crate::client::ring::Replica;
use crate::engine::applier::{Applier, StoredTables};
use crate::engine::ledger::Ledger;
use crate::engine::locks::lock;
use crate::engine::resync::{ResyncTask, TableResync};
use crate::engine::{Engine, TakeoverError};
use crate::logging::{Level, log, log_info};
use crate::types::Time;
use crate::watermark::hints::TableStanding;
use crate::watermark::replay::ReplayQueue;
use crate::wire::client::{ResyncOrder, ResyncProblem};

/// The pause between two looks at a stored mark.
const LOOK_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct DivergenceHandler {
    resync: TableResync,
    /// The mark is not changed before this time, because an attempt has failed.
    retry_at: Time,
    /// The time of the next look at a stored mark.
    look_at: Time,
    retries: RetryLog,
}

impl DivergenceHandler {
    #[inline]
    pub(super) fn has_work(ledger: &Ledger) -> bool {
        let audit = &ledger.audit;
        let has_mark = audit.standing != TableStanding::Sound || audit.stored != TableStanding::Sound;
        ledger.resync_order.number != 0 || has_mark || audit.failure.is_some()
    }

    /// Does the work that is due. Returns whether the engine is halted.
    #[cold]
    pub(super) fn step(
        &mut self,
        shared: &SharedTakeover,
        is_saving: bool,
        applier: &mut Applier<impl Engine>,
        replica: &mut Replica,
    ) -> Result<bool, TakeoverError> {
        let failure = lock(&shared.state.ledger).audit.failure.take();
        if let Some(error) = failure {
            self.retries.report(format_args!("skips a comparison, because `digest_tables` has failed: {error}"));
        }
        let task = self.resync.step(is_saving, applier, &shared.state)?;
        if let ResyncTask::Load(order) = task {
            self.load(shared, order, applier, replica)?;
        }
        self.update_mark(shared, replica);
        Ok(task != ResyncTask::None)
    }

    fn load(
        &mut self,
        shared: &SharedTakeover,
        order: ResyncOrder,
        applier: &mut Applier<impl Engine>,
        replica: &mut Replica,
    ) -> Result<(), TakeoverError> {
        match open_newest(shared, replica) {
            Ok((checkpoint, lent, replay)) => {
                let tables = StoredTables { directory: lent.path(), digest: checkpoint.manifest().digest };
                if self.resync.load(order, Some(tables), replay.epochs(), applier, &shared.state)? {
                    replica.continue_after(checkpoint.manifest(), replay);
                    log_info(format_args!("the engine has replaced its tables by {}", checkpoint.path().display()));
                }
            }
            Err(error) => {
                log(Level::Warning, format_args!("the takeover cannot replace the engine's tables: {error}"));
                lock(&shared.state.ledger).answer_resync(order, Err(ResyncProblem::Unreadable));
            }
        }
        Ok(())
    }

    /// Brings the mark in line with the ledger, also if somebody has deleted it.
    pub(super) fn update_mark(&mut self, shared: &SharedTakeover, replica: &Replica) {
        if shared.now() >= self.look_at {
            self.look_at = shared.now().plus(LOOK_PAUSE);
            if replica.checkpoints().is_ok_and(|store| store.standing() == TableStanding::Sound) {
                lock(&shared.state.ledger).audit.stored = TableStanding::Sound;
            }
        }
        let unstored = lock(&shared.state.ledger).audit.unstored();
        let Some(standing) = unstored.filter(|_| shared.now() >= self.retry_at) else { return };
        match replica.checkpoints().and_then(|store| store.set_standing(standing)) {
            Ok(()) => lock(&shared.state.ledger).audit.stored = standing,
            Err(error) => {
                self.retry_at = shared.now().plus(shared.options.patience);
                self.retries.report(format_args!("cannot store whether the tables have diverged: {error}"));
            }
        }
    }
}

fn open_newest(shared: &SharedTakeover, replica: &Replica) -> io::Result<(Checkpoint, LentCheckpoint, ReplayQueue)> {
    let store = replica.checkpoints()?;
    let checkpoint = store.newest()?.ok_or_else(|| io::Error::other("the fetched checkpoint has vanished"))?;
    let lent = lend_verified(shared, &store, &checkpoint)?;
    let replay = checkpoint.read_replica(DEFERRED_BYTES_MAX)?;
    store.unmatch_mark()?;
    Ok((checkpoint, lent, replay))
}
