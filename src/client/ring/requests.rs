//! The requests of an [`Attachment`] other than its submits.

use super::{Attachment, RingError};
use crate::client::RequestId;
use crate::ring::transport::REQUEST_ROW_BYTES;
use crate::types::{Index, NodeId, ShardId};
use crate::wire::client::{Request, StreamRequest};

impl Attachment {
    /// Requests committed records from an index on. The reply is at most half as long as the completion ring.
    pub fn read(&mut self, from: Index, bytes_max: u32, wait: bool) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::Read { request, shard, from, bytes_max, wait })
    }

    /// Requests the shard's state on this node.
    pub fn status(&mut self) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::Status { request, shard })
    }

    /// Requests the index up to which the log must be read to miss nothing committed before this call.
    pub fn read_index(&mut self) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::ReadIndex { request, shard })
    }

    /// Lets all nodes drop the shard's entries up to `through`: see [`crate::client::Client::release`].
    pub fn release(&mut self, through: Index) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::Release { request, shard, through })
    }

    /// Requests a transfer of the shard's leadership to `to`.
    pub fn transfer(&mut self, to: NodeId) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::Transfer { request, shard, to })
    }

    /// Requests a control record for the shard's stream ([`crate::watermark`]). The outcome arrives once it has
    /// committed. Registrations go to the registry shard.
    pub fn stream_request(&mut self, command: StreamRequest) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::Stream { request, shard, command })
    }

    /// Subscribes to the stream's status: role, epoch and watermark. A reply arrives now and after every change.
    pub fn subscribe(&mut self) -> Result<RequestId, RingError> {
        self.send_request(|request, shard| Request::Subscribe { request, shard })
    }

    pub(super) fn send_request(
        &mut self,
        make: impl FnOnce(u64, ShardId) -> Request<'static>,
    ) -> Result<RequestId, RingError> {
        let shard = self.shard;
        self.send(|request| make(request, shard), &[])
    }

    /// Sends any request with its payload.
    pub(crate) fn send<'a>(
        &mut self,
        make: impl FnOnce(u64) -> Request<'a>,
        payload: &[u8],
    ) -> Result<RequestId, RingError> {
        let len_bytes = REQUEST_ROW_BYTES + payload.len();
        self.make_room(len_bytes)?;
        let mut reserved = self.end.submits.reserve(len_bytes).expect("the room was reserved before");
        reserved.write(0, &make(self.outstanding.next_id()).encode()[..REQUEST_ROW_BYTES]);
        reserved.write(REQUEST_ROW_BYTES, payload);
        reserved.publish();
        self.wake_lane();
        Ok(RequestId(self.outstanding.push()))
    }
}
