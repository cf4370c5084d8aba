//! Requests to a lane as futures. All shards of a lane share one pair of rings, so an idle gateway adds one poll of
//! memory to a turn.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use rustix::event::{EventfdFlags, eventfd};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::task::spawn_local;

use crate::client::RequestId;
use crate::client::ring::{AttachOptions, Attachment, RingError};
use crate::kafka::KafkaResult;
use crate::log::record::{self, RecordHeader};
use crate::logging::{Level, log};
use crate::ring::attach::AttachPoint;
use crate::types::{Acks, EntryId, Epoch, Index, LaneId, ShardId, Term, Timestamp};
use crate::wire::client::{
    GatewayReport, HealthReport, LogNeeds, Outcome, PeerSurvey, Reply, Request, ShardStatus, StreamStatus,
    SubmitRequest,
};

/// The session of the gateway's attachments and records.
pub(super) const SESSION: u64 = u64::from_be_bytes(*b"\0\0\0kafka");

/// Bytes that one step of a search reads.
const PROBE_BYTES: usize = 4096;

/// The gateway's attachment to one lane.
pub(in crate::kafka) struct LaneRing {
    attachment: RefCell<Attachment>,
    /// Keeps requests in order while they wait for room in the ring.
    sending: Mutex<()>,
    awaited: RefCell<HashMap<u64, oneshot::Sender<LaneReply>>>,
    subscriptions: RefCell<HashMap<ShardId, watch::Sender<Option<StreamStatus>>>>,
}

enum LaneReply {
    Outcome(Outcome),
    Records { next: Index, commit: Index, records: Bytes },
    Status(ShardStatus),
    ReadIndex,
}

/// A committed entry with verified checksums.
pub(super) struct LogEntry {
    pub(super) header: RecordHeader,
    pub(super) payload: Bytes,
}

impl LogEntry {
    /// Whether the entry stands in for one that a restore has lost.
    pub(super) fn is_lost(&self) -> bool {
        self.header.lost_through().is_some()
    }
}

/// Consecutive committed entries.
pub(super) struct EntryPage {
    pub(super) entries: Vec<LogEntry>,
    /// The index at which the next read continues.
    pub(super) next: Index,
    pub(super) commit: Index,
}

impl LaneRing {
    /// Attaches to a lane, and starts the task that receives its replies.
    pub(in crate::kafka) fn attach(attach_point: &AttachPoint, lane: LaneId) -> io::Result<Rc<LaneRing>> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let options = AttachOptions::new(attach_point.cluster(), ShardId(lane.0.into()), SESSION);
        let attachment = Attachment::for_gateway(attach_point, options, event.try_clone()?);
        let ring = Rc::new(LaneRing {
            attachment: RefCell::new(attachment.map_err(io::Error::other)?),
            sending: Mutex::default(),
            awaited: RefCell::default(),
            subscriptions: RefCell::default(),
        });
        #[allow(
            deprecated,
            reason = "its successor is unsafe, for types that can swap their descriptor; this one cannot"
        )]
        spawn_local(Rc::clone(&ring).receive(AsyncFd::with_interest(event, Interest::READABLE)?));
        Ok(ring)
    }

    /// Passes replies to their requests until the lane ends.
    async fn receive(self: Rc<LaneRing>, event: AsyncFd<OwnedFd>) {
        loop {
            self.attachment.borrow_mut().poll(|reply| self.dispatch(reply));
            if self.attachment.borrow().has_ended() {
                break;
            }
            if self.attachment.borrow().enter_sleep() {
                // Every write to an eventfd is a new edge, so its counter is never read.
                let Ok(mut ready) = event.readable().await else { break };
                ready.clear_ready();
            }
            self.attachment.borrow().leave_sleep();
        }
        self.awaited.take();
        for subscription in self.subscriptions.borrow().values() {
            subscription.send_replace(None);
        }
    }

    fn dispatch(&self, reply: Reply<'_>) {
        let (request, reply) = match reply {
            Reply::Outcome { request, outcome } => (request, LaneReply::Outcome(outcome)),
            Reply::Records { request, next, commit, records } => {
                (request, LaneReply::Records { next, commit, records: Bytes::copy_from_slice(records) })
            }
            Reply::Status { request, status } => (request, LaneReply::Status(status)),
            Reply::ReadIndex { request, .. } => (request, LaneReply::ReadIndex),
            Reply::Stream { status, .. } => {
                self.subscriptions.borrow()[&status.shard].send_replace(Some(status));
                return;
            }
            _ => return,
        };
        if let Some(sender) = self.awaited.borrow_mut().remove(&request) {
            let _ = sender.send(reply);
        }
    }

    async fn call<'a>(&self, make: impl Fn(u64) -> Request<'a>, payload: &[u8]) -> LaneReply {
        let stopping = LaneReply::Outcome(Outcome::Stopping);
        let Some(RequestId(request)) = self.send(make, payload).await else { return stopping };
        let (sender, reply) = oneshot::channel();
        self.awaited.borrow_mut().insert(request, sender);
        reply.await.unwrap_or(stopping)
    }

    /// Waits for room and sends a request. Returns `None` if the lane has ended.
    async fn send<'a>(&self, make: impl Fn(u64) -> Request<'a>, payload: &[u8]) -> Option<RequestId> {
        let _turn = self.sending.lock().await;
        loop {
            let sent = self.attachment.borrow_mut().send(&make, payload);
            if sent != Err(RingError::Busy) {
                return sent.ok();
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

impl LaneReply {
    /// Returns the error for a reply that is not the wanted one. Clients retry after all but `OffsetOutOfRange` and
    /// `MessageTooLarge`.
    fn error(&self) -> ResponseError {
        match self {
            LaneReply::Outcome(Outcome::Compacted { .. }) => ResponseError::OffsetOutOfRange,
            LaneReply::Outcome(Outcome::LogFull | Outcome::Busy(_)) => ResponseError::KafkaStorageError,
            LaneReply::Outcome(Outcome::TooLong { .. }) => ResponseError::MessageTooLarge,
            _ => ResponseError::NotLeaderOrFollower,
        }
    }
}

/// Sends requests for one shard to its lane on this node.
#[derive(Clone)]
pub(in crate::kafka) struct ShardClient {
    ring: Rc<LaneRing>,
    pub(super) id: ShardId,
}

impl ShardClient {
    pub(in crate::kafka) fn new(rings: &[Rc<LaneRing>], id: ShardId) -> ShardClient {
        ShardClient { ring: Rc::clone(&rings[usize::from(id.lane(rings.len() as u16).0)]), id }
    }

    /// Returns the status that the lane keeps current. It is `None` before the first report and after the lane's end.
    pub(super) fn subscribe(&self) -> watch::Receiver<Option<StreamStatus>> {
        let (ShardClient { ring, id: shard }, (sender, status)) = (self.clone(), watch::channel(None));
        ring.subscriptions.borrow_mut().insert(shard, sender);
        spawn_local(async move { ring.send(|request| Request::Subscribe { request, shard }, &[]).await });
        status
    }

    pub(in crate::kafka) async fn status(&self) -> KafkaResult<ShardStatus> {
        match self.ring.call(|request| Request::Status { request, shard: self.id }, &[]).await {
            LaneReply::Status(status) => Ok(status),
            other => Err(other.error()),
        }
    }

    /// Sends a message to the other gateways, unless it is empty. Returns what the lane knows of their nodes.
    pub(in crate::kafka) async fn relay(&self, message: &[u8]) -> KafkaResult<PeerSurvey> {
        let relay = |request| Request::Relay { request, shard: self.id, message: message.into() };
        match self.ring.call(relay, message).await {
            LaneReply::Records { records, .. } => Ok(bytemuck::pod_read_unaligned(&records)),
            other => Err(other.error()),
        }
    }

    /// Returns the lengths that the reserved shards need in the lane's log.
    pub(super) async fn log_needs(&self) -> KafkaResult<LogNeeds> {
        let relay = |request| Request::Relay { request, shard: self.id, message: LogNeeds::QUERY.into() };
        match self.ring.call(relay, LogNeeds::QUERY).await {
            LaneReply::Records { records, .. } => Ok(LogNeeds::decode(&records)),
            other => Err(other.error()),
        }
    }

    /// Replaces the gateway's part of the shard's health report.
    pub(in crate::kafka) async fn report(&self, report: &GatewayReport) {
        // Fails only if the lane has ended.
        let _ = self.relay(&report.to_message()).await;
    }

    /// Waits for messages of other gateways. `relayed_messages` reads the result.
    pub(in crate::kafka) async fn await_messages(&self) -> KafkaResult<Bytes> {
        match self.ring.call(|request| Request::Inbox { request, shard: self.id }, &[]).await {
            LaneReply::Records { records, .. } => Ok(records),
            other => Err(other.error()),
        }
    }

    /// Returns the index with which the shard's log begins on this node. Reads no disk.
    pub(super) async fn first_index(&self) -> KafkaResult<Index> {
        match self.ring.call(|request| Request::Base { request, shard: self.id }, &[]).await {
            LaneReply::Records { next, .. } => Ok(next),
            other => Err(other.error()),
        }
    }

    /// Returns the last index that the cluster has released, as far as this node knows.
    pub(super) async fn released(&self) -> KafkaResult<Index> {
        match self.ring.call(|request| Request::Health { request, shard: self.id }, &[]).await {
            LaneReply::Records { records, .. } => {
                Ok(Index(HealthReport::decode(&records).expect("a lane writes valid reports").released))
            }
            other => Err(other.error()),
        }
    }

    /// Fails unless a majority confirms that this node leads the shard.
    pub(in crate::kafka) async fn confirm_leadership(&self) -> KafkaResult<()> {
        match self.ring.call(|request| Request::ReadIndex { request, shard: self.id }, &[]).await {
            LaneReply::ReadIndex => Ok(()),
            other => Err(other.error()),
        }
    }

    pub(super) async fn submit(&self, payload: &[u8], serial: u64, acks: Acks) -> KafkaResult<EntryId> {
        let submit = |request| {
            Request::Submit(SubmitRequest {
                request,
                shard: self.id,
                acks,
                timestamp: Timestamp(0),
                epoch: Epoch(0),
                session: SESSION,
                serial,
                payload_crc: record::payload_crc(payload),
                more_bytes: 0,
                term: Term(0),
                payload: payload.into(),
            })
        };
        match self.ring.call(submit, payload).await {
            LaneReply::Outcome(Outcome::Committed { id, .. }) => Ok(id),
            other => Err(other.error()),
        }
    }

    pub(super) async fn release(&self, through: Index) -> KafkaResult<()> {
        match self.ring.call(|request| Request::Release { request, shard: self.id, through }, &[]).await {
            LaneReply::Outcome(Outcome::Committed { .. } | Outcome::Accepted) => Ok(()),
            other => Err(other.error()),
        }
    }

    /// Reads entries from `from` on, or from the log's first one if that is 0. Only the first may exceed `bytes_max`.
    /// Fails with `OffsetOutOfRange` if the log has dropped `from`.
    pub(super) async fn read(&self, from: Index, bytes_max: usize) -> KafkaResult<EntryPage> {
        loop {
            match self.read_once(from, bytes_max, false).await {
                // The log has dropped its first entry while the read waited for the disk.
                Err(ResponseError::OffsetOutOfRange) if from == Index::ZERO => {}
                page => return page,
            }
        }
    }

    /// Waits until the entry `from` is committed, and reads from there on.
    pub(super) async fn await_entries(&self, from: Index, bytes_max: usize) -> KafkaResult<EntryPage> {
        self.read_once(from, bytes_max, true).await
    }

    async fn read_once(&self, from: Index, bytes_max: usize, wait: bool) -> KafkaResult<EntryPage> {
        let (shard, bytes_max) = (self.id, u32::try_from(bytes_max).unwrap_or(u32::MAX));
        let reply = self.ring.call(|request| Request::Read { request, shard, from, bytes_max, wait }, &[]).await;
        let LaneReply::Records { next, commit, records } = reply else { return Err(reply.error()) };
        let entries = record::records(&records)
            .map(|found| found.map(|it| LogEntry { header: it.header, payload: records.slice_ref(it.payload) }));
        let entries = entries.collect::<Result<_, _>>().map_err(|error| {
            log(Level::Warning, format_args!("shard {shard} has a damaged entry after {from}: {error}"));
            ResponseError::KafkaStorageError
        })?;
        Ok(EntryPage { entries, next, commit })
    }

    /// Finds the first committed entry that `is_reached` accepts, by binary search. `is_reached` must accept all later
    /// entries, too, except those that it skips by returning `None`. Returns the entry's index and the entry. If there
    /// is none, the index is the one after the searched entries.
    pub(super) async fn search(
        &self,
        is_reached: impl Fn(&LogEntry) -> Option<bool>,
    ) -> KafkaResult<(Index, Option<LogEntry>)> {
        let end = self.status().await?.commit.next();
        // No entry before `low` is reached. From `high` on, `found` is the first one. Those from `middle` to `at` are
        // skipped.
        let (mut low, mut high, mut found) = (Index::ZERO, end, None);
        let (mut middle, mut at) = (low, low);
        while low < high {
            match self.read(at, PROBE_BYTES).await {
                Err(ResponseError::OffsetOutOfRange) => low = at.next(),
                Err(error) => return Err(error),
                Ok(EntryPage { entries, next, .. }) => {
                    let mut entries = entries.into_iter().take_while(|entry| entry.header.index < high.0);
                    match entries.find_map(|entry| Some((is_reached(&entry)?, entry))) {
                        Some((true, entry)) => (high, found) = (middle, Some(entry)),
                        Some((false, entry)) => low = Index(entry.header.index).next(),
                        None if next >= high => high = middle,
                        None => {
                            at = next;
                            continue;
                        }
                    }
                }
            }
            middle = Index(low.0.midpoint(high.0));
            at = middle;
        }
        Ok((found.as_ref().map_or(end, |entry| Index(entry.header.index)), found))
    }
}
