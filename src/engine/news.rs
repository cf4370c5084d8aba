//! The changes of the ledger that threads, event loops and futures of the program wait for.

use crate::types::{Epoch, NodeId, Stamp, Timestamp};

/// The part of the ledger that the program can wait for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LedgerView {
    pub(super) applied: Option<Stamp>,
    /// The last tenure, and the timestamp up to which its records are safe in the log.
    pub(super) logged: Option<Stamp>,
    /// The number of changes of fates other than the progress of the last tenure.
    pub(super) verdicts: u64,
    pub(super) confirmed: u64,
    pub(super) leading: Option<Epoch>,
    pub(super) leader: Option<NodeId>,
    pub(super) has_failed: bool,
    pub(super) has_ended: bool,
}

/// The records whose fate may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DecidedRecords {
    None,
    /// The records of one epoch after a timestamp, and up to a stamp.
    Range {
        after: Timestamp,
        through: Stamp,
    },
    Any,
}

/// The changes since the last news.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LedgerNews {
    pub(crate) fates: DecidedRecords,
    pub(crate) log_fates: DecidedRecords,
    /// Whether a read may have been confirmed, or may have failed.
    pub(crate) has_read: bool,
    /// Whether the lead has changed, or the takeover has failed or ended.
    pub(crate) has_lead: bool,
}

impl DecidedRecords {
    /// Whether the fate of a record may have changed.
    pub(crate) fn contains(self, stamp: Stamp) -> bool {
        match self {
            DecidedRecords::None => false,
            DecidedRecords::Range { after, through } => Stamp::new(through.epoch, after) < stamp && stamp <= through,
            DecidedRecords::Any => true,
        }
    }

    /// Returns the records that a move of the stamp up to which records are safe has decided.
    fn between(before: Option<Stamp>, now: Option<Stamp>) -> DecidedRecords {
        match (before, now) {
            _ if before == now => DecidedRecords::None,
            (Some(before), Some(now)) if before.epoch == now.epoch && before < now => {
                DecidedRecords::Range { after: before.timestamp, through: now }
            }
            _ => DecidedRecords::Any,
        }
    }
}

impl LedgerView {
    /// Returns the changes since an earlier view.
    pub(super) fn since(&self, before: &LedgerView) -> LedgerNews {
        let has_end = (self.has_failed, self.has_ended) != (before.has_failed, before.has_ended);
        let has_verdict = self.verdicts != before.verdicts || has_end;
        // The records that other engines submit have no fate here.
        let end_of_own = self.logged.map(|logged| Stamp::epoch_end(logged.epoch));
        let applied = DecidedRecords::between(before.applied.min(end_of_own), self.applied.min(end_of_own));
        let logged = DecidedRecords::between(before.logged, self.logged);
        let reads = |view: &LedgerView| (view.confirmed, view.applied.is_some());
        LedgerNews {
            fates: if has_verdict { DecidedRecords::Any } else { applied },
            log_fates: if has_verdict { DecidedRecords::Any } else { logged },
            has_read: reads(self) != reads(before) || has_end,
            has_lead: (self.leading, self.leader) != (before.leading, before.leader) || has_end,
        }
    }
}
