//! A reliable connection: a queue pair with its send and receive queues.

use std::fmt;
use std::sync::Arc;

use super::raw_queue_pair::{QueueSizes, RawQueuePair, RouteOptions, Tag, WorkId};
use super::receive::RdmaReceiveQueue;
use super::send::{RdmaSendQueue, SendStats};
use super::{CompletionQueue, MemoryRegion, ProtectionDomain, RdmaPort, VerbError, WorkCompletion};
use crate::io::Full;
use crate::io::pool::BufferPool;
use crate::wire::rdma_handshake::QueuePairInfo;
use crate::wire::seal::QueuePairKeys;

/// Maximum gather parts per datagram. The last one is reserved for copied bytes.
const PARTS_MAX: usize = 16;

/// Registered memory of a queue pair. The kernel registers page by page, which takes long. The memory is therefore
/// registered when the device is opened, and new queue pairs reuse it.
#[derive(Debug)]
pub(in super::super) struct Buffers {
    staging: MemoryRegion,
    slots: MemoryRegion,
}

impl Buffers {
    pub(in super::super) fn new(domain: &Arc<ProtectionDomain>, sizes: QueueSizes) -> Result<Buffers, VerbError> {
        let staging = domain.allocate(sizes.staging_bytes)?;
        Ok(Buffers { staging, slots: domain.allocate(sizes.slots * sizes.slot_bytes)? })
    }
}

/// A queue pair and its memory. `pair` is dropped first, after which the device no longer accesses that memory.
pub(in super::super) struct QueuePair {
    pair: RawQueuePair,
    /// The port's attributes when the pair was created, as reported to the peer.
    port: RdmaPort,
    route: RouteOptions,
    send_queue: RdmaSendQueue,
    receive_queue: RdmaReceiveQueue,
    /// Keys of the datagrams. `None`: they are plain.
    keys: Option<Box<QueuePairKeys>>,
}

impl QueuePair {
    /// Creates a queue pair with posted receives. It receives once it is connected.
    pub(in super::super) fn new(
        domain: &Arc<ProtectionDomain>,
        completions: &Arc<CompletionQueue>,
        sizes: QueueSizes,
        (port, route): (RdmaPort, RouteOptions),
        tag: Tag,
        buffers: Buffers,
    ) -> Result<QueuePair, VerbError> {
        let parts = PARTS_MAX.min(sizes.gather_parts).max(1);
        let (pair, inline_bytes) = RawQueuePair::new(domain, completions, sizes, parts)?;
        pair.initialise(&port, route)?;
        let send_queue = RdmaSendQueue::new(tag, buffers.staging, sizes, parts, inline_bytes);
        let receive_queue = RdmaReceiveQueue::new(tag, buffers.slots, sizes);
        // Constructed before anything is posted, so that an error drops its fields in the right order.
        let mut queue_pair = QueuePair { pair, port, route, send_queue, receive_queue, keys: None };
        queue_pair.post_receives()?;
        Ok(queue_pair)
    }

    /// Destroys the queue pair and returns its memory, or `None` if the device refuses and may still access it.
    pub(in super::super) fn into_buffers(self) -> Option<Buffers> {
        let QueuePair { mut pair, send_queue, receive_queue, .. } = self;
        let returned = pair.destroy();
        pair.domain.release(returned, send_queue.slices);
        let buffers = Buffers { staging: send_queue.staging, slots: receive_queue.memory };
        (returned == 0).then_some(buffers)
    }

    /// Number of the queue pair, 24 bits.
    pub(in super::super) fn number(&self) -> u32 {
        self.pair.number()
    }

    pub(in super::super) fn port(&self) -> RdmaPort {
        self.port
    }

    /// Connects to the peer's queue pair `to`. `psn` is the number of the first packet sent. Without `keys`, datagrams
    /// are plain.
    pub(in super::super) fn connect(
        &mut self,
        psn: u32,
        to: &QueuePairInfo,
        keys: Option<QueuePairKeys>,
    ) -> Result<(), VerbError> {
        self.keys = keys.map(Box::new);
        self.pair.enable_receive(&self.port, self.route, to)?;
        self.pair.enable_send(self.route, psn)
    }

    /// Queues a datagram. Returns `Full` if too many sends are in flight.
    pub(in super::super) fn send(
        &mut self,
        parts: &[&[u8]],
        pool: Option<(&BufferPool, &[MemoryRegion])>,
    ) -> Result<Result<SendStats, Full<()>>, VerbError> {
        self.send_queue.push(&self.pair, parts, pool, self.keys.as_deref_mut())
    }

    pub(in super::super) fn flush(&mut self) -> Result<(), VerbError> {
        self.send_queue.post(&self.pair)
    }

    /// Completes a send and all before it. Returns `false` if it was not in flight.
    #[must_use]
    pub(in super::super) fn complete_send(&mut self, completion: &WorkCompletion) -> bool {
        self.send_queue.completed(WorkId(completion.id).slot())
    }

    /// Returns the received datagram. Call [`QueuePair::recycle`] after using it. An error says why the queue pair must
    /// be closed.
    pub(in super::super) fn received(&mut self, completion: &WorkCompletion) -> Result<&[u8], &'static str> {
        let bytes = self.receive_queue.received(WorkId(completion.id).slot(), completion.len_bytes as usize);
        let bytes = bytes.ok_or("completion of a receive that was not posted")?;
        match &mut self.keys {
            Some(keys) => keys.open(bytes).ok_or("a datagram was changed or repeated on its way"),
            None => Ok(bytes),
        }
    }

    /// Returns the slot of a used datagram, for [`QueuePair::post_receives`].
    pub(in super::super) fn recycle(&mut self, completion: &WorkCompletion) {
        self.receive_queue.recycle(WorkId(completion.id).slot());
    }

    pub(in super::super) fn post_receives(&mut self) -> Result<(), VerbError> {
        self.receive_queue.post(&self.pair)
    }

    #[cfg(test)]
    pub(in super::super) fn is_sealed(&self) -> bool {
        self.keys.is_some()
    }

    #[cfg(test)]
    pub(in super::super) fn slots_ptr(&self) -> std::ptr::NonNull<u8> {
        self.receive_queue.memory.base()
    }

    /// Returns the memory from which copied datagrams are sent.
    #[cfg(test)]
    pub(in super::super) fn staging(&mut self) -> &mut [u8] {
        self.send_queue.staging()
    }

    #[cfg(test)]
    pub(in super::super) fn sends_in_flight(&self) -> usize {
        self.send_queue.in_flight()
    }

    /// Forces the error state, in which all posted requests complete as failed.
    #[cfg(test)]
    pub(in super::super) fn force_error(&mut self) {
        self.pair.force_error();
    }
}

impl fmt::Debug for QueuePair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QueuePair({}, {} sends in flight)", self.number(), self.send_queue.in_flight())
    }
}
