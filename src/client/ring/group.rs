//! Attachments for a takeover: a wait for several rings, notices of idle streams, and the lease.

use core::time::Duration;
use std::collections::BTreeMap;
use std::io;

use super::attach::{AttachTarget, ask};
use super::wait::{self, ThreadWaker, WakeSignal};
use super::{Attachment, RingError, request_of};
use crate::client::RequestId;
use crate::ring::attach::AttachError;
use crate::types::{ShardId, Stamp, StoreId};
use crate::wire::attach::{DIRECTORY_QUESTION, NodeGreeting};
use crate::wire::client::{LeaseRequest, Reply, Request};

/// Attachments that one thread uses: one for each lane, and then the lifelines.
#[derive(Debug)]
pub(crate) struct RingGroup {
    rings: Vec<Attachment>,
    lanes: usize,
    /// The shard of each request without a reply, by its ring and its id.
    asked: BTreeMap<(usize, u64), ShardId>,
    signal: WakeSignal,
}

impl Attachment {
    /// Directs the next requests to a shard of the attachment's lane.
    #[inline]
    pub(crate) fn for_shard(&mut self, shard: ShardId) -> &mut Attachment {
        self.shard = shard;
        self
    }

    /// Subscribes to the stream's status, without a reply for each commit.
    pub(crate) fn subscribe_quietly(&mut self) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::SubscribeQuietly { request, shard })
    }

    /// Requests the shard's status, with the use of the whole log of its lane.
    pub(crate) fn lane_status(&mut self) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::LaneStatus { request, shard })
    }

    /// Promises that no record up to `stamp` follows. The node rejects that behind a rejected record.
    pub(crate) fn report_idle(&mut self, stamp: Stamp) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::Idle { request, shard, stamp })
    }

    /// Begins or renews the engine's lease.
    pub(crate) fn lease(&mut self, lease: LeaseRequest, report: &[u8]) -> Result<RequestId, RingError> {
        let shard = self.shard;
        self.send(|request| Request::Lease { request, shard, lease, report: report.into() }, report)
    }

    /// Declares bundles with this number of streams.
    pub(crate) fn declare(&mut self, streams: u32) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::Declare { request, shard, streams })
    }

    /// Requests a read index, also on a follower.
    pub(crate) fn confirm(&mut self, token: u64) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::Confirm { request, shard, token })
    }

    /// Lets the node notice a kill of this process before the process has freed its memory. The attachment then does
    /// not notice a kill of the node.
    pub(crate) fn close_first(&mut self) -> io::Result<()> {
        self.connection.as_mut().map_or(Ok(()), |connection| connection.move_to_holder())
    }

    pub(super) fn greeting(&self) -> NodeGreeting {
        self.connection.as_ref().map(|connection| connection.greeting()).unwrap_or_default()
    }

    /// Whether another node can take the place of this node, and would state its history.
    pub(super) fn may_change_history(&self) -> bool {
        matches!(self.target, AttachTarget::Socket(_))
    }

    /// Ends the attachment unless its node has this history. 0 accepts every node.
    ///
    /// # Errors
    /// Of the kind `InvalidData` if the node has another history.
    pub(super) fn require_history(&mut self, history: u64) -> Result<(), AttachError> {
        let found = self.greeting().history;
        if history == 0 || found == history || !self.may_change_history() {
            return Ok(());
        }
        let error = if found == 0 {
            io::Error::new(io::ErrorKind::NotConnected, "it has lost its data, and has not joined a cluster yet")
        } else {
            let why = format!(
                "it has history {found:014x}, but the tables have history {history:014x}: the cluster was founded anew \
                 or restored. Start the nodes on their former data, or start the engine again without its tables"
            );
            io::Error::new(io::ErrorKind::InvalidData, why)
        };
        Err(self.refuse_node(error))
    }

    fn refuse_node(&mut self, error: io::Error) -> AttachError {
        self.mark_ended(error.to_string());
        AttachError::System { action: "cannot continue with the node".to_owned(), error }
    }

    /// Asks for the node's data directory. `None` for a node in this process.
    fn ask_directory(&self) -> Result<Option<StoreId>, AttachError> {
        let AttachTarget::Socket(path) = &self.target else { return Ok(None) };
        Ok(ask(path, DIRECTORY_QUESTION)?.first_chunk().map(|bytes| StoreId(u64::from_ne_bytes(*bytes))))
    }

    /// Returns the data directory of a node that has stated no history. Nothing else identifies that node's records.
    pub(super) fn directory_without_history(&self) -> Option<StoreId> {
        if self.greeting().history == 0 { self.ask_directory().ok()? } else { None }
    }

    /// Ends the attachment unless its node has the records that a reader has read: it has their `history`, or their
    /// `directory` if the history is 0. Fails like [`Attachment::require_history`].
    pub(super) fn require_source(&mut self, history: u64, directory: Option<StoreId>) -> Result<(), AttachError> {
        let Some(expected) = directory.filter(|_| history == 0) else { return self.require_history(history) };
        let found = self.ask_directory().inspect_err(|error| self.mark_ended(error.to_string()))?;
        let Some(found) = found.filter(|found| *found != expected) else { return Ok(()) };
        let why = format!(
            "it has data directory {:016x}, but the tables are from {:016x}, whose history was not known yet: the \
             cluster may have been founded anew or restored. Start the engine again without its tables",
            found.0, expected.0
        );
        Err(self.refuse_node(io::Error::new(io::ErrorKind::InvalidData, why)))
    }

    /// Returns a call that gives the rings all their pages, unless they have them.
    #[inline]
    pub(crate) fn populator(&self) -> Option<impl FnOnce() + use<>> {
        self.end.populator()
    }

    /// Allocates the memory for this number of outstanding requests.
    pub(crate) fn reserve_requests(&mut self, count: usize) {
        self.outstanding.reserve(count);
    }

    /// Whether the attachment is known to have ended. Makes no system call.
    pub(crate) fn has_ended(&self) -> bool {
        self.end_reason.is_some()
    }
}

impl RingGroup {
    pub(crate) fn new(mut rings: Vec<Attachment>, lifelines: Vec<Attachment>) -> RingGroup {
        let lanes = rings.len();
        rings.extend(lifelines);
        RingGroup { signal: WakeSignal::new(rings.first()), rings, lanes, asked: BTreeMap::new() }
    }

    /// Makes a request to a shard.
    pub(crate) fn send(
        &mut self,
        shard: ShardId,
        request: impl FnOnce(&mut Attachment) -> Result<RequestId, RingError>,
    ) -> Result<(), RingError> {
        let lane = shard.0 as usize % self.lanes;
        let RequestId(id) = request(self.rings[lane].for_shard(shard))?;
        self.asked.insert((lane, id), shard);
        Ok(())
    }

    /// Passes each reply to `each`, with its shard. Drops the replies of the lifelines.
    pub(crate) fn poll(&mut self, mut each: impl FnMut(ShardId, Reply<'_>)) {
        for (at, ring) in self.rings.iter_mut().enumerate() {
            ring.poll(|reply| match (reply, request_of(&reply).and_then(|id| self.asked.remove(&(at, id)))) {
                (Reply::Stream { status, .. }, _) => each(status.shard, reply),
                (Reply::EpochClosed { shard, .. }, _) | (_, Some(shard)) => each(shard, reply),
                (_, None) => {}
            });
        }
    }

    pub(crate) fn lifelines(&mut self) -> &mut [Attachment] {
        &mut self.rings[self.lanes..]
    }

    /// Waits until a ring has something to poll, or a waker wakes the thread, at most for `timeout`.
    pub(crate) fn wait(&mut self, timeout: Duration) {
        wait::wait(&mut self.rings, Some(&self.signal), timeout);
    }

    pub(crate) fn waker(&self) -> ThreadWaker {
        self.signal.waker()
    }

    /// Whether any attachment is known to have ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.rings.iter().any(Attachment::has_ended)
    }

    /// Ends all attachments and attaches again. No reply to an earlier request follows. Fails unless the node has
    /// `history`, or that is 0.
    pub(crate) fn reattach(&mut self, history: u64) -> Result<(), AttachError> {
        for ring in &mut self.rings {
            ring.mark_ended("another attachment has ended".to_owned());
            ring.reattach()?;
            ring.require_history(history)?;
            ring.poll(|_| {});
        }
        self.asked.clear();
        self.signal.set_ring(self.rings.first());
        Ok(())
    }
}
