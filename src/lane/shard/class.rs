//! Decides the class of a submit, and whether a leader accepts that class now.

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::log::record::STATE_SESSION;
use crate::log::{NoRoom, RecordClass};
use crate::raft::Raft;
use crate::types::{Index, Term, Time};
use crate::wire::client::{BusyReason, Outcome, SNAPSHOT_SERIAL, SubmitRequest};

/// Election timeouts without a commit after which a record stops waiting for the room that a commit makes.
const COMMIT_WAIT_TIMEOUTS: u32 = 8;

/// Limits the wait for [`NoRoom::AwaitsCommit`]. A waiting record blocks its connection, so full followers would
/// otherwise never get the release that frees their logs.
#[derive(Default)]
pub(super) struct CommitWait {
    /// The term and the commit index at which the wait has begun.
    progress: (Term, Index),
    since: Time,
}

impl CommitWait {
    /// Notes that a record waits. Returns whether nothing has committed for so long that it must be rejected.
    #[cold]
    pub(super) fn has_expired<P: Platform>(&mut self, raft: &Raft, cx: &Context<P>) -> bool {
        let progress = (raft.term(), raft.commit());
        if self.progress != progress {
            *self = CommitWait { progress, since: cx.now };
        }
        cx.now.since(self.since) >= COMMIT_WAIT_TIMEOUTS * cx.options.election_timeout
    }
}

impl<P: Platform> Context<P> {
    /// Returns the class of a submit that fits one entry.
    #[inline]
    pub(crate) fn class_of(&self, submit: &SubmitRequest<'_>) -> RecordClass {
        if submit.session == STATE_SESSION {
            RecordClass::StatePart { remaining_bytes: submit.serial }
        } else if !self.is_reserved(submit.shard) {
            RecordClass::Record
        } else if submit.serial == SNAPSHOT_SERIAL {
            RecordClass::Snapshot
        } else if self.is_catalog(submit.shard) {
            RecordClass::Catalog
        } else {
            RecordClass::Record
        }
    }

    /// Returns whether the log accepts a record of this class in this turn.
    #[inline]
    pub(crate) fn room_for_record(&self, class: RecordClass, submit: &SubmitRequest<'_>) -> Result<(), NoRoom> {
        if class == RecordClass::Record && self.admission.is_log_busy {
            return Err(NoRoom::Busy);
        }
        self.log.room_for_class(Some(submit.shard), class, submit.payload.len())
    }

    /// Returns the reason to reject a submit of this class, apart from room.
    ///
    /// The timestamp of a state's part is the first index that its client has not read. The part is accepted only if
    /// the client has read all other parts. So only one of the copies that store at once gets its part appended.
    /// Timestamp 0 sets no such condition.
    #[inline]
    pub(super) fn class_rejection(
        &self,
        raft: &Raft,
        class: RecordClass,
        submit: &SubmitRequest<'_>,
    ) -> Option<Outcome> {
        let shard = submit.shard;
        if self.admission.misses_machine && class == RecordClass::Record && self.log.space().exceeds_share(shard) {
            return Some(Outcome::Busy(BusyReason::Room));
        }
        if self.is_reserved(shard) && class != RecordClass::Snapshot && raft.needs_spent_follower(self.now) {
            return Some(Outcome::LogFull);
        }
        if !matches!(class, RecordClass::StatePart { .. }) {
            return None;
        }
        let unread = submit.timestamp.0;
        (unread > 0 && self.log.shard(shard).last_state_part().0 >= unread)
            .then_some(Outcome::Busy(BusyReason::Earlier))
    }
}
