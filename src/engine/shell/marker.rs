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
    let write = || -> io::Result<()> {
        let author = shared.author().ok_or(ErrorKind::WouldBlock)?;
        replica.checkpoints()?.write_mark(&replica.mark(author)?)
    };
    let end = match synced.map(|has_synced| has_synced.then(write)) {
        Ok(Some(Ok(()))) => MarkEnd::Marked,
        Ok(None) => MarkEnd::Declined,
        Err(error) | Ok(Some(Err(error))) if error.kind() == ErrorKind::WouldBlock => MarkEnd::Postponed,
        // After a failed sync, the kernel may have dropped pages, and a later sync would not tell.
        Err(error) => {
            retries
                .report(format_args!("saves whole checkpoints from now on, because `sync_tables` has failed: {error}"));
            MarkEnd::Declined
        }
        Ok(Some(Err(error))) => {
            retries.report_cause("saves whole checkpoints until it can write a mark:", &error.to_string());
            MarkEnd::Failed
        }
    };
    shared.state.begin(ApplierTask::Applying);
    applier.saves.marks.end(shared.now(), end, &mut lock(&shared.state.ledger));
}
