//! The stream of an engine thread.

use core::time::Duration;

use super::wait::{self, ThreadWaker, WaitResult, WakeSignal};
use super::{Attachment, RingError};
use crate::client::RequestId;
use crate::client::records::CommittedItem;
use crate::client::records::Cursor;
use crate::client::tail::{ReadError, TailReader};
use crate::limits::APPEND_BYTES_MAX;
use crate::raft::Role;
use crate::ring::attach::AttachError;
use crate::types::{Epoch, Index, NodeId, Stamp, StoreId, Term};
use crate::wire::attach::history_of;
use crate::wire::client::{Outcome, Reply, StreamStatus};
use crate::wire::client::{Request, decode_founding};
use crate::wire::frame::ROW_BYTES;

/// The node's role in the stream's shard, and the state of the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct StreamRole {
    pub role: Role,
    pub term: Term,
    pub leader: Option<NodeId>,
    /// The open epoch, which accepts records.
    pub epoch: Epoch,
    /// Whether the engine may begin transactions in the epoch. See [`StreamStatus::open`].
    pub open: bool,
    /// Whether the node would have accepted a record at this time. See [`StreamStatus::takes_records`].
    pub takes_records: bool,
    /// Whether the epoch is closing. See [`StreamStatus::closing`].
    pub closing: bool,
}

/// Event of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum StreamEvent {
    /// A request has ended.
    Completed { request: RequestId, outcome: Outcome },
    /// Answer to [`Attachment::read_index`]: every record acknowledged before that request is at or before this index.
    ReadIndex { request: RequestId, index: Index },
    /// Leadership, the epoch, its closing, or the stream's readiness for records has changed. Without `engine.streams`,
    /// only leadership changes.
    Role(StreamRole),
    /// An epoch has closed. Its records up to this stamp are live, and all others are dead, on every node and for good.
    /// A timestamp of `u64::MAX` means that all are live.
    ///
    /// Each epoch is reported once, in order, before a role of a later epoch, and across [`EngineStream::reattach`].
    /// The first subscription also reports earlier epochs, at most the last 64. A [`Replica`](super::Replica) knows all
    /// of them.
    EpochClosed(Stamp),
    /// Every registered stream is committed up to this stamp, which never goes back. This covers only records of the
    /// stamp's own epoch. Later records of the previous epoch may be dead
    /// ([`EpochState::visibility`](crate::watermark::EpochState::visibility)).
    Watermark(Stamp),
    /// The node has ended, so it leads nothing. Call [`EngineStream::reattach`] when it runs again.
    Detached,
}

/// Stream of an engine thread: submits, status changes and committed records, all delivered on the polling thread.
///
/// ```no_run
/// use plimsoll::{AttachOptions, Attachment, ClusterId, CommittedItem, EngineStream, Index, ShardId, StreamEvent};
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let options = AttachOptions::new(ClusterId(7), ShardId(0), 42);
/// let mut stream = EngineStream::new(Attachment::connect("/run/plimsoll/1".as_ref(), options)?);
/// stream.follow(Index(1));
/// loop {
///     stream.wait(core::time::Duration::from_millis(100));
///     stream.poll(|event| match event {
///         StreamEvent::Completed { request, outcome } => println!("{request:?}: {outcome:?}"),
///         StreamEvent::ReadIndex { request, index } => println!("{request:?}: read up to {index}"),
///         StreamEvent::Role(role) => println!("{role:?}"),
///         StreamEvent::EpochClosed(last) => println!("records of epoch {} are live up to {last}", last.epoch),
///         StreamEvent::Watermark(stamp) => println!("safe up to {stamp}"),
///         StreamEvent::Detached => println!("the node has ended"),
///     });
///     while let Some(item) = stream.next_item()? {
///         println!("{item:?}");
///     }
///     # break;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct EngineStream {
    ring: Attachment,
    signal: WakeSignal,
    tail: Option<TailReader>,
    subscription: Option<RequestId>,
    /// A subscription must be requested.
    needs_subscription: bool,
    role: Option<StreamRole>,
    watermark: Stamp,
    epoch_closed: Option<Stamp>,
    status: Option<StreamStatus>,
    detached: bool,
    /// The history of the cluster that the stream follows. 0 until the node knows it.
    history: u64,
    /// The node's data directory, which stands for the history while that is 0.
    directory: Option<StoreId>,
    history_request: Option<RequestId>,
    /// Whether an earlier [`EngineStream::follow`] has read entries.
    has_read: bool,
}

impl Attachment {
    /// Returns the length of a read whose reply fills at most half of the completion ring.
    pub(super) fn read_bytes_max(&self) -> u32 {
        APPEND_BYTES_MAX.min(self.options.sizes.completion_bytes / 2 - 4 * ROW_BYTES) as u32
    }

    /// Requests the next entries of a reader, once it has read all received ones.
    pub(super) fn read_tail(&mut self, tail: &mut TailReader) -> Result<(), RingError> {
        tail.send_read(|shard, from, bytes_max| self.for_shard(shard).read(from, bytes_max, true))
    }
}

impl EngineStream {
    /// Creates the stream of the attachment's shard.
    pub fn new(ring: Attachment) -> EngineStream {
        EngineStream {
            signal: WakeSignal::new(Some(&ring)),
            history: ring.greeting().history,
            directory: ring.directory_without_history(),
            history_request: None,
            has_read: false,
            ring,
            tail: None,
            subscription: None,
            needs_subscription: true,
            role: None,
            watermark: Stamp::ZERO,
            epoch_closed: None,
            status: None,
            detached: false,
        }
    }

    /// Starts to read committed records at `from`, for [`EngineStream::next_item`]. Index 0 means the first entry that
    /// the node's log holds. Replaces an earlier call.
    pub fn follow(&mut self, from: Index) {
        self.has_read = self.has_followed();
        self.tail = Some(TailReader::new(Cursor::at_record(self.ring.options.shard, from), self.ring.read_bytes_max()));
    }

    /// The attachment, for submits and other requests.
    pub fn attachment(&mut self) -> &mut Attachment {
        &mut self.ring
    }

    /// Passes new events to `each` and returns their number. Never blocks.
    pub fn poll(&mut self, mut each: impl FnMut(StreamEvent)) -> usize {
        let mut count = 0;
        let mut each = |event| {
            count += 1;
            each(event);
        };
        let EngineStream {
            ring,
            tail,
            subscription,
            role,
            watermark,
            epoch_closed,
            status,
            history,
            history_request,
            ..
        } = self;
        ring.poll(|reply| {
            if tail.as_mut().is_some_and(|tail| tail.handle_reply(&reply)) {
                return;
            }
            match reply {
                Reply::Records { request, records, .. } if Some(RequestId(request)) == *history_request => {
                    *history = decode_founding(records).map_or(0, history_of);
                    *history_request = None;
                }
                Reply::Outcome { request, .. } if Some(RequestId(request)) == *history_request => {
                    *history_request = None
                }
                Reply::Stream { request, status: reported } if Some(RequestId(request)) == *subscription => {
                    *status = Some(reported);
                    report_changes(&reported, role, watermark, &mut each);
                }
                // A new subscription repeats epochs that an earlier one has reported.
                Reply::EpochClosed { request, last, .. }
                    if Some(RequestId(request)) == *subscription
                        && epoch_closed.is_none_or(|known| known.epoch < last.epoch) =>
                {
                    *epoch_closed = Some(last);
                    each(StreamEvent::EpochClosed(last));
                }
                // The subscription ended with the node. Reattaching requests a new one.
                Reply::Outcome { request, .. } if Some(RequestId(request)) == *subscription => {}
                Reply::Outcome { request, outcome } => {
                    each(StreamEvent::Completed { request: RequestId(request), outcome });
                }
                Reply::ReadIndex { request, index } => {
                    each(StreamEvent::ReadIndex { request: RequestId(request), index });
                }
                // Replies to requests made through [`EngineStream::attachment`].
                _ => {}
            }
        });
        if self.ring.end_reason.is_some() {
            if !self.detached {
                (self.detached, self.role) = (true, None);
                each(StreamEvent::Detached);
            }
            return count;
        }
        // If the ring is full, the next call retries.
        let _ = self.send_requests();
        count
    }

    /// Requests the subscription and the next records, unless they are requested already.
    fn send_requests(&mut self) -> Result<(), RingError> {
        if self.needs_subscription {
            self.subscription = Some(self.ring.subscribe()?);
            self.needs_subscription = false;
        }
        if self.history == 0 && self.history_request.is_none() && self.has_followed() && self.ring.may_change_history()
        {
            self.history_request = Some(self.ring.send_request(|request, shard| Request::Founding { request, shard })?);
        }
        match &mut self.tail {
            Some(tail) => self.ring.read_tail(tail),
            None => Ok(()),
        }
    }

    /// Whether the stream has a position, which means nothing in another history.
    fn has_followed(&self) -> bool {
        self.has_read
            || self.watermark > Stamp::ZERO
            || self.tail.as_ref().is_some_and(|tail| tail.commit > Index::ZERO)
    }

    /// Returns the next committed record or control record, if one has arrived. No more are requested before all
    /// received ones were returned. Fails if the log has dropped the next ones, the next entry is damaged, or the node
    /// sent invalid records.
    pub fn next_item(&mut self) -> Result<Option<CommittedItem<'_>>, ReadError> {
        let Some(tail) = &mut self.tail else { return Ok(None) };
        let found = tail.advance()?;
        Ok(found.map(|found| tail.cursor.item(found)))
    }

    /// Waits until there is something to poll or read, the node has ended, or a [`EngineStream::waker`] wakes the
    /// thread, at most for `timeout`. Spins, then sleeps.
    pub fn wait(&mut self, timeout: Duration) -> WaitResult {
        if self.ring.end_reason.is_none() {
            let _ = self.send_requests();
        }
        // `wait` reports a wake-up even if there is more to read.
        let timeout = if self.is_ready() { Duration::ZERO } else { timeout };
        let waited = wait::wait(core::slice::from_mut(&mut self.ring), Some(&self.signal), timeout);
        if waited == WaitResult::TimedOut && self.is_ready() { WaitResult::Ready } else { waited }
    }

    /// Whether something received was not read, or the node's end was not reported.
    fn is_ready(&self) -> bool {
        self.tail.as_ref().is_some_and(TailReader::has_items) || (self.ring.end_reason.is_some() && !self.detached)
    }

    /// Returns a handle that wakes the thread in [`EngineStream::wait`].
    pub fn waker(&self) -> ThreadWaker {
        self.signal.waker()
    }

    /// Attaches again and continues at the same position, after [`StreamEvent::Detached`] or a failed submit. Returns
    /// whether the attachment had ended. Fails if the cluster that it has followed was founded anew.
    pub fn reattach(&mut self) -> Result<bool, AttachError> {
        let had_ended = self.ring.reattach_if_ended()? || self.detached;
        if had_ended {
            if self.has_followed() {
                self.ring.require_source(self.history, self.directory)?;
            } else {
                self.directory = self.ring.directory_without_history();
            }
            self.history = self.ring.greeting().history;
            if let Some(RequestId(request)) = self.subscription.take() {
                self.ring.outstanding.forget(request);
            }
            (self.detached, self.needs_subscription, self.role) = (false, true, None);
        }
        self.signal.set_ring(Some(&self.ring));
        Ok(had_ended)
    }

    /// The last reported role.
    pub fn role(&self) -> Option<StreamRole> {
        self.role
    }

    /// Whether the thread may begin a transaction and submit it here. See [`StreamStatus::takes_records`].
    pub fn may_submit(&self) -> bool {
        self.role.is_some_and(|role| role.takes_records)
    }

    /// The last status of the stream.
    pub fn status(&self) -> Option<&StreamStatus> {
        self.status.as_ref()
    }

    /// The stamp up to which every registered stream is committed.
    pub fn watermark(&self) -> Stamp {
        self.watermark
    }

    /// The last live stamp of the last closed epoch. See [`StreamEvent::EpochClosed`].
    pub fn epoch_closed(&self) -> Option<Stamp> {
        self.epoch_closed
    }

    /// The next index for [`EngineStream::next_item`], and the node's commit index. `None` unless the stream reads.
    pub fn position(&self) -> Option<(Index, Index)> {
        self.tail.as_ref().map(|tail| (tail.cursor.position(), tail.commit))
    }

    /// The number of the caller's requests whose outcome was not reported.
    pub fn outstanding(&self) -> usize {
        let asking = self.tail.as_ref().is_some_and(TailReader::is_reading);
        let subscribing = self.subscription.is_some_and(|RequestId(request)| self.ring.outstanding.is_open(request));
        self.ring.outstanding()
            - usize::from(asking)
            - usize::from(subscribing)
            - usize::from(self.history_request.is_some())
    }
}

/// Reports changes of a status.
fn report_changes(
    status: &StreamStatus,
    role: &mut Option<StreamRole>,
    watermark: &mut Stamp,
    each: &mut impl FnMut(StreamEvent),
) {
    let &StreamStatus { role: is, term, leader, epoch, open, takes_records, closing, .. } = status;
    let now = StreamRole { role: is, term, leader, epoch, open, takes_records, closing };
    if *role != Some(now) {
        *role = Some(now);
        each(StreamEvent::Role(now));
    }
    if status.watermark > *watermark {
        *watermark = status.watermark;
        each(StreamEvent::Watermark(status.watermark));
    }
}
