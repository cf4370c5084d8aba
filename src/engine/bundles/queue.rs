//! The sealed bundles of a tenure: their way to the node, their resubmission, and their way to the applier.
//!
//! A sealed bundle never changes. After a rejection, the leader rejects all later bundles until it gets the missing
//! bundle again. The queue therefore waits for all outcomes, and then sends the same bundles again, in order.

use std::collections::VecDeque;

use super::gather::BundleMemory;
use super::pool::MemoryPool;
use super::quotas::StreamQuotas;
use crate::engine::port::{StreamPort, may_resubmit};
use crate::log::bundle::{Bundle, BundleHead};
use crate::types::{Index, Timestamp};
use crate::wire::client::Outcome;

/// The most memory of committed bundles that waits for the applier. The applier reads older bundles from the log.
const COMMITTED_BYTES_MAX: usize = 16 << 20;

/// A bundle that accepts no further transactions.
#[derive(Debug)]
pub(crate) struct SealedBundle {
    head: BundleHead,
    memory: BundleMemory,
    len_bytes: usize,
    /// The request that carries the bundle, until its outcome arrives.
    request: Option<u64>,
}

/// The applier's use for a committed bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BundleUse {
    Apply,
    /// The applier has read the bundle from the log.
    Discard,
    /// Other entries come first.
    Later,
}

/// The bundles of a takeover, in the order of their stamps.
#[derive(Debug)]
pub(super) struct BundleQueue {
    pub(super) pool: MemoryPool,
    /// Each with its place in the log.
    committed: VecDeque<(Index, SealedBundle)>,
    committed_bytes: usize,
    uncommitted: VecDeque<SealedBundle>,
    /// The number of bundles at the front of `uncommitted` that were sent, and the number without an outcome.
    sent: usize,
    outstanding: usize,
    is_rejected: bool,
    /// Whether a bundle may be lost. Nothing is sent any more.
    is_broken: bool,
    /// Bundles of ended tenures into which a thread still writes.
    abandoned: Vec<SealedBundle>,
}

impl SealedBundle {
    pub(super) fn new(head: BundleHead, memory: BundleMemory, len_bytes: usize) -> SealedBundle {
        SealedBundle { head, memory, len_bytes, request: None }
    }

    /// Returns the bundle's content. Panics unless the bundle is whole.
    #[inline]
    pub(crate) fn content(&self) -> Bundle<'_> {
        Bundle::trusted(self.head, self.memory.bytes(self.len_bytes))
    }
}

impl BundleQueue {
    pub(super) fn new(pool: MemoryPool) -> BundleQueue {
        BundleQueue {
            pool,
            committed: VecDeque::new(),
            committed_bytes: 0,
            uncommitted: VecDeque::new(),
            sent: 0,
            outstanding: 0,
            is_rejected: false,
            is_broken: false,
            abandoned: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, bundle: SealedBundle) {
        let is_next = self.uncommitted.back().is_none_or(|last| last.head.last < bundle.head.first());
        assert!(is_next, "the bundle that begins with {} overtakes another bundle", bundle.head.first());
        self.uncommitted.push_back(bundle);
    }

    /// The number of sealed bundles that have not committed.
    pub(super) fn in_flight(&self) -> usize {
        self.uncommitted.len()
    }

    pub(super) fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Whether no bundle is sent before a resubmission, or ever.
    pub(super) fn is_held(&self) -> bool {
        self.is_rejected || self.is_broken
    }

    /// Whether a bundle waits to be sent for the first time.
    pub(super) fn has_unsent(&self) -> bool {
        self.sent < self.uncommitted.len()
    }

    /// Whether the next bundle to send is not whole yet.
    pub(super) fn awaits_copy(&self) -> bool {
        self.uncommitted.get(self.sent).is_some_and(|bundle| !bundle.memory.is_whole())
    }

    /// Processes outcomes. Returns the timestamp of the last transaction that has committed now.
    pub(super) fn poll(&mut self, port: &mut impl StreamPort, quotas: &StreamQuotas) -> Option<Timestamp> {
        let mut committed = None;
        port.poll(|request, outcome| committed = self.on_outcome(request, outcome, quotas).or(committed));
        self.is_broken |= port.has_ended();
        self.release_abandoned(quotas);
        committed
    }

    fn on_outcome(&mut self, request: u64, outcome: Outcome, quotas: &StreamQuotas) -> Option<Timestamp> {
        // No bundle has the request of an earlier tenure.
        let at = self.uncommitted.iter().take(self.sent).position(|bundle| bundle.request == Some(request))?;
        self.uncommitted[at].request = None;
        self.outstanding -= 1;
        match outcome {
            Outcome::Committed { id, .. } if at == 0 => {
                let bundle = self.uncommitted.pop_front().expect("the bundle was just found");
                let last = bundle.head.last.timestamp;
                self.sent -= 1;
                quotas.release(bundle.content());
                self.keep_committed(id.index, bundle);
                return Some(last);
            }
            _ if may_resubmit(outcome) => self.is_rejected = true,
            _ => self.is_broken = true,
        }
        None
    }

    fn keep_committed(&mut self, index: Index, bundle: SealedBundle) {
        self.committed_bytes += bundle.memory.capacity();
        self.committed.push_back((index, bundle));
        while self.committed_bytes > COMMITTED_BYTES_MAX {
            self.discard_committed();
        }
    }

    fn pop_committed(&mut self) -> SealedBundle {
        let (_, bundle) = self.committed.pop_front().expect("a committed bundle waits");
        self.committed_bytes -= bundle.memory.capacity();
        bundle
    }

    fn discard_committed(&mut self) {
        let bundle = self.pop_committed();
        self.pool.give(bundle.memory);
    }

    /// Sends the bundles in order, as far as they are whole and the port has room.
    pub(super) fn send(&mut self, port: &mut impl StreamPort) {
        while !self.is_held()
            && let Some(bundle) = self.uncommitted.get_mut(self.sent).filter(|bundle| bundle.memory.is_whole())
            && let Some(request) = port.send_bundle(bundle.content())
        {
            bundle.request = Some(request);
            self.sent += 1;
            self.outstanding += 1;
        }
    }

    /// Lets all uncommitted bundles be sent again after a rejection, once every request has its outcome.
    pub(super) fn rewind(&mut self) {
        if self.is_rejected && self.outstanding == 0 {
            self.is_rejected = false;
            self.sent = 0;
        }
    }

    /// Takes back the bundles in `taken`, and moves the next committed bundles there that the applier wants.
    pub(super) fn take_committed(
        &mut self,
        taken: &mut Vec<SealedBundle>,
        mut decide: impl FnMut(BundleHead, Index) -> BundleUse,
    ) {
        for bundle in taken.drain(..) {
            self.pool.give(bundle.memory);
        }
        while let Some((index, bundle)) = self.committed.front() {
            match decide(bundle.head, *index) {
                BundleUse::Apply => taken.push(self.pop_committed()),
                BundleUse::Discard => self.discard_committed(),
                BundleUse::Later => break,
            }
        }
    }

    /// Gives up all bundles, because their tenure has ended.
    pub(super) fn clear(&mut self, quotas: &StreamQuotas) {
        while !self.committed.is_empty() {
            self.discard_committed();
        }
        self.abandoned.extend(self.uncommitted.drain(..));
        self.release_abandoned(quotas);
        self.sent = 0;
        self.outstanding = 0;
        self.is_rejected = false;
        self.is_broken = false;
    }

    #[inline]
    fn release_abandoned(&mut self, quotas: &StreamQuotas) {
        if self.abandoned.is_empty() {
            return;
        }
        for bundle in self.abandoned.extract_if(.., |bundle| bundle.memory.is_whole()) {
            quotas.release(bundle.content());
            self.pool.give(bundle.memory);
        }
    }
}
