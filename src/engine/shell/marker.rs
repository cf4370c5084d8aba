//! Makes the [marks](crate::engine::marks) that are due.

use std::io::{self, ErrorKind};

use super::SharedTakeover;
use super::retries::RetryLog;
use crate::client::ring::Replica;
use crate::engine::Engine;
use crate::engine::applier::Applier;
use crate::engine::ledger::ApplierTask;
use crate::engine::locks::lock;
use crate::engine::marks::MarkEnd;

/// Syncs the engine's tables and writes a mark, if one is due. A view may be written meanwhile.
#[inline]
pub(super) fn mark_if_due(
    shared: &SharedTakeover,
    applier: &mut Applier<impl Engine>,
    replica: &Replica,
    retries: &mut RetryLog,
) {
    let Some(synced) = applier.sync_if_due(shared.now(), &shared.state) else { return };
    let write = || {
        let author = shared.author().ok_or(ErrorKind::WouldBlock)?;
        replica.checkpoints()?.write_mark(&replica.mark(author)?)
    };
    let explain =
        |error: io::Error| io::Error::new(error.kind(), format!("the engine's `sync_tables` has failed: {error}"));
    let end = match synced.map_err(explain).and_then(|has_synced| has_synced.then(write).transpose()) {
        Ok(Some(())) => MarkEnd::Marked,
        Ok(None) => MarkEnd::Declined,
        Err(error) if error.kind() == ErrorKind::WouldBlock => MarkEnd::Postponed,
        Err(error) => {
            retries.report_cause("saves whole checkpoints until a mark succeeds:", &error.to_string());
            MarkEnd::Failed
        }
    };
    shared.state.begin(ApplierTask::Applying);
    applier.saves.marks.end(shared.now(), end, &mut lock(&shared.state.ledger));
}
