//! The requests that a cluster with bundles accepts, and the leader's check of a bundle.

use super::ShardStream;
use crate::io::ClientTransport as _;
use crate::lane::context::Context;
use crate::lane::context::clients::ClientRef;
use crate::lane::{Observer as _, Platform};
use crate::limits::CLAIM_TIMESTAMP;
use crate::log::bundle::{BUNDLE_SESSION, Bundle, BundleHead, BundleShape};
use crate::log::record::STATE_SESSION;
use crate::log::record::{FLAG_CONTINUES, FLAG_MORE};
use crate::log::{NewEntry, ReservedEntry};
use crate::raft::Raft;
use crate::types::Stamp;
use crate::watermark::REGISTRY_SHARD;
use crate::wire::client::{Outcome, Request, StreamRequest};

impl<P: Platform> Context<P> {
    /// Whether the cluster has `engine.bundles`.
    #[inline]
    pub(crate) fn has_bundles(&self) -> bool {
        self.streams.as_ref().is_some_and(|streams| streams.table.has_bundles())
    }

    /// Answers a request that [contradicts](Context::contradicts_bundles) the choice of bundles. The outcome cannot
    /// state that reason, so the node logs it.
    #[cold]
    pub(crate) fn reject_for_bundles(&mut self, client: ClientRef, request: u64) {
        let has_bundles = self.has_bundles();
        self.observer.request_contradicts_bundles(has_bundles);
        self.clients.answer(client, request, Outcome::Forbidden);
    }

    /// Whether a request contradicts the cluster's choice of bundles. With bundles, stream 0 is the only stream, and
    /// only the bundles of the engine beside the node move it.
    #[inline]
    pub(crate) fn contradicts_bundles(&self, client: ClientRef, request: &Request<'_>) -> bool {
        let has_bundles = self.has_bundles();
        let is_from_takeover = |shard| {
            has_bundles
                && shard == REGISTRY_SHARD
                && !self.clients.id(client).is_some_and(P::ClientTransport::is_remote)
        };
        match *request {
            Request::Submit(ref submit) if submit.session == BUNDLE_SESSION => !is_from_takeover(submit.shard),
            // The timestamp of a state's part is an index.
            Request::Submit(ref submit) if submit.session == STATE_SESSION => false,
            Request::Declare { shard, .. } => !is_from_takeover(shard),
            Request::Submit(ref submit) | Request::Shrink(ref submit) => {
                submit.session == BUNDLE_SESSION || (has_bundles && submit.timestamp.0 > 0)
            }
            Request::Stream { command: StreamRequest::CutEpoch(_), .. } => false,
            Request::Stream { command: StreamRequest::Advance(stamp), shard, .. } => {
                has_bundles && !(stamp.timestamp.0 == CLAIM_TIMESTAMP && is_from_takeover(shard))
            }
            Request::Stream { .. } | Request::Idle { .. } => has_bundles,
            _ => false,
        }
    }
}

impl ShardStream {
    /// Checks the log's copy of a bundle, or of its first part. No engine could read past a committed bundle that is
    /// malformed, or that repeats a stamp.
    pub(in crate::lane) fn check_bundle<P: Platform>(
        &self,
        raft: &Raft,
        cx: &mut Context<P>,
        entry: &NewEntry,
        reserved: &ReservedEntry,
    ) -> Result<(), Outcome> {
        if entry.flags & FLAG_CONTINUES != 0 {
            return Ok(());
        }
        let head = BundleHead::decode(Stamp::new(entry.epoch, entry.timestamp), entry.serial);
        let head = head.map_err(|_| Outcome::Invalid)?;
        self.check_stamp(raft, cx.streams.as_deref(), head.last)?;
        if let BundleShape::Packed(_) = head.shape {
            if entry.flags & FLAG_MORE != 0 {
                return Err(Outcome::Invalid);
            }
            if let Some(last) = self.last_appended().filter(|last| head.first() <= *last) {
                return Err(Outcome::Behind { last });
            }
        }
        let streams = cx.streams.as_ref().map_or(0, |streams| streams.registry.bundled_streams());
        // A log that has failed has no copy, and appends nothing.
        let Some(payload) = cx.log.writer_mut().reserved_payload(reserved) else { return Ok(()) };
        Bundle::check(head, payload, streams).map(drop).map_err(|_| Outcome::Invalid)
    }
}
