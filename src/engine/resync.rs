//! The engine's part when an operator replaces its tables: it halts, and then loads the node's newest checkpoint.

use super::applier::{Applier, StoredTables, TakeoverState, replayable};
use super::ledger::{ApplierTask, Ledger};
use super::locks::lock;
use super::port::StreamPort;
use super::{Engine, TakeoverError};
use crate::types::Stamp;
use crate::watermark::EpochState;
use crate::watermark::hints::TableStanding;
use crate::wire::client::{ResyncOrder, ResyncProblem, ResyncReceipt, ResyncResult};

/// The next work of the apply thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResyncTask {
    /// It follows the log.
    None,
    Wait,
    /// It passes the newest checkpoint to [`TableResync::load`].
    Load(ResyncOrder),
}

#[derive(Debug, Default)]
pub(crate) struct TableResync {
    /// The stamp that the tables have reached, while the engine is halted.
    halted_at: Option<Stamp>,
}

impl Ledger {
    /// Returns the node's order, unless the engine has completed it.
    pub(crate) fn open_resync(&self) -> Option<ResyncOrder> {
        let order = self.resync_order;
        let has_loaded = || order.loads == 1 && self.resync_receipt.result_of(order.number) == Some(Ok(()));
        (order.number != 0 && !self.is_stopping && !has_loaded()).then_some(order)
    }

    /// Reports the result of an order, unless the node has withdrawn it.
    pub(crate) fn answer_resync(&mut self, order: ResyncOrder, result: ResyncResult) {
        if self.resync_order == order {
            self.resync_receipt = ResyncReceipt::new(order.number, result);
        }
    }
}

impl TableResync {
    /// Halts the engine or lets it go on, as the node has ordered. The engine halts only after its running checkpoint.
    pub(crate) fn step(
        &mut self,
        is_saving: bool,
        applier: &mut Applier<impl Engine>,
        state: &TakeoverState<impl StreamPort>,
    ) -> Result<ResyncTask, TakeoverError> {
        let order = lock(&state.ledger).open_resync();
        let Some(order) = order.filter(|_| !is_saving) else {
            if self.halted_at.take().is_some() {
                state.begin(ApplierTask::Applying);
            }
            return Ok(ResyncTask::None);
        };
        if self.halted_at.is_none() {
            self.halted_at = Some(state.board.applied().max(state.progress.last_record()));
            applier.leave_tables(state)?;
            state.begin(ApplierTask::Loading);
        }
        let mut ledger = lock(&state.ledger);
        if order.loads == 0 {
            ledger.answer_resync(order, Ok(()));
        }
        let is_answered = order.loads == 0 || ledger.resync_receipt.result_of(order.number).is_some();
        Ok(if is_answered { ResyncTask::Wait } else { ResyncTask::Load(order) })
    }

    /// Replaces the tables by a checkpoint whose replica has this state, unless they would go back. Returns whether the
    /// replica must continue from the checkpoint.
    pub(crate) fn load(
        &mut self,
        order: ResyncOrder,
        tables: Option<StoredTables<'_>>,
        epochs: &EpochState,
        applier: &mut Applier<impl Engine>,
        state: &TakeoverState<impl StreamPort>,
    ) -> Result<bool, TakeoverError> {
        if self.halted_at > Some(replayable(epochs)) {
            lock(&state.ledger).answer_resync(order, Err(ResyncProblem::TooOld));
            return Ok(false);
        }
        applier.give_up_bookmark();
        applier.load(tables, epochs, state)?;
        self.halted_at = Some(replayable(epochs));
        let mut ledger = lock(&state.ledger);
        ledger.audit.standing = TableStanding::Sound;
        ledger.answer_resync(order, Ok(()));
        Ok(true)
    }
}
