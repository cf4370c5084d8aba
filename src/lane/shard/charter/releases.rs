//! The releases that a shard's leader has accepted.

use alloc::vec::Vec;

use crate::lane::context::clients::{ClientRef, has_share};
use crate::limits::READS_WAITING_MAX;
use crate::types::{Index, Term};

/// A release that a leader has accepted. It may wait for a read of the log, or for a large record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReleaseRequest {
    pub(crate) client: ClientRef,
    pub(crate) request: u64,
    pub(crate) term: Term,
    /// The last entry to release. It moves down to the end of a record.
    pub(crate) through: Index,
    pub(crate) is_rounded: bool,
}

/// Each index counts only in its term, because a later leader may not have the release.
#[derive(Default)]
pub(crate) struct ShardReleases {
    /// The last release that this node has appended.
    appended: (Term, Index),
    /// The last index that clients have released. A new leader may not know yet that it is committed.
    requested: (Term, Index),
    waiting: Vec<ReleaseRequest>,
}

impl ShardReleases {
    /// Returns whether a client with `own` pending requests gets a place for a release.
    pub(crate) fn has_place(&self, own: usize) -> bool {
        has_share(own, self.waiting.len(), READS_WAITING_MAX)
    }

    pub(crate) fn wait(&mut self, release: ReleaseRequest) {
        assert!(self.waiting.len() < READS_WAITING_MAX, "a waiting release has got a place");
        self.waiting.push(release);
    }

    pub(crate) fn take_waiting(&mut self) -> Vec<ReleaseRequest> {
        core::mem::take(&mut self.waiting)
    }

    pub(crate) fn note_requested(&mut self, release: &ReleaseRequest) {
        assert!(release.is_rounded, "a release ends between two records");
        self.requested = self.requested.max((release.term, release.through));
    }

    /// Returns the last index that clients have released in this term.
    #[inline]
    pub(crate) fn requested_in(&self, term: Term) -> Index {
        if self.requested.0 == term { self.requested.1 } else { Index::ZERO }
    }

    pub(crate) fn note_appended(&mut self, release: &ReleaseRequest) {
        self.appended = self.appended.max((release.term, release.through));
    }

    /// Returns whether the log has an entry that releases as much.
    pub(crate) fn is_appended(&self, release: &ReleaseRequest) -> bool {
        self.appended >= (release.term, release.through)
    }

    /// Gives the next release an entry, even if it releases nothing new.
    pub(crate) fn require_entry(&mut self) {
        self.appended = Default::default();
    }
}
