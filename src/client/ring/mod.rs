//! A client for engines on the node's own host, over rings in shared memory. Submitting and polling make no system
//! calls, except to wake a sleeping lane.
//!
//! ```no_run
//! use plimsoll::{Acks, AttachOptions, Attachment, ClusterId, Epoch, ShardId, Timestamp};
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let options = AttachOptions::new(ClusterId(7), ShardId(0), 42);
//! let mut attachment = Attachment::connect("/run/plimsoll/1".as_ref(), options)?;
//! let mut room = attachment.reserve(8)?;
//! room.write(0, b"a record");
//! let request = room.publish(Timestamp(1), Epoch(1), Acks::Quorum);
//! while attachment.outstanding() > 0 {
//!     attachment.wait(core::time::Duration::from_secs(1));
//!     attachment.poll(|reply| println!("{request:?}: {reply:?}"));
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Threads
//! Create one [`Attachment`] per engine thread and shard. It is `Send` and not `Sync`. Attachments share nothing.
//!
//! # Guarantees
//! Every request gets one outcome. If the node ends first, the client creates it: [`Outcome::Unknown`] if the record
//! may be in the log, [`Outcome::Stopping`] if the node announced its stop and therefore has not accepted the record.
//!
//! This client never retries on another node. On [`Outcome::NotLeader`] the engine chooses another attachment.

mod attach;
pub(crate) mod bundles;
mod gateway;
pub(crate) mod group;
pub(crate) mod handoff;
mod outstanding;
mod relay;
mod replica;
mod requests;
mod stream;
#[cfg(test)]
mod tests;
mod wait;

use core::cell::Cell;
use core::marker::PhantomData;
use core::time::Duration;
use std::path::Path;
use std::time::Instant;

pub(crate) use self::attach::ask_settings;
use self::attach::{AttachTarget, LaneConnection};
use self::outstanding::OutstandingRequests;
pub use self::replica::Replica;
pub use self::stream::{EngineStream, StreamEvent, StreamRole};
#[cfg_attr(not(internals), doc(hidden))]
pub use self::wait::replace_sleep;
pub use self::wait::{ThreadWaker, WaitResult};
use super::RequestId;
pub use super::tail::ReadError;
use crate::limits::{ENTRY_PAYLOAD_BYTES_MAX, PART_TIMEOUT, RECORD_BYTES_MAX};
use crate::log::record::{payload_crc, shared_payload_crc};
use crate::os::fork::{ForkGeneration, INHERITED};
pub use crate::ring::RingSizes;
pub use crate::ring::attach::{AttachError, AttachPoint};
use crate::ring::transport::REQUEST_ROW_BYTES;
use crate::ring::{EngineEnd, ReserveError, ReservedRecord};
use crate::types::{Acks, ClusterId, Epoch, ShardId, SharedBytes, Term, Timestamp};
pub use crate::wire::DecodeError;
pub use crate::wire::attach::AttachRejection;
use crate::wire::client::{self as wire, Request};
pub use crate::wire::client::{Outcome, Reply, StreamRequest, StreamStatus, decode_addresses, decode_latencies};

/// Time for a live node to release a returned session. It needs one turn of its lane.
const REATTACH_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for a part of a record to get room behind the previous part. Shorter in tests.
const ROOM_TIMEOUT: Duration = if cfg!(test) { Duration::from_millis(50) } else { PART_TIMEOUT };

/// Options of an [`Attachment`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttachOptions {
    /// The cluster. Nodes of other clusters reject the attachment.
    pub cluster: ClusterId,
    /// The shard that gets the submits.
    pub shard: ShardId,
    /// The submitting session, as in its records; not 0. Only one attachment per shard may use it at a time.
    pub session: u64,
    /// Serial number of the first record. Later records count up from it and wrap to 0 after `u64::MAX`.
    pub first_serial: u64,
    /// Sizes of the rings.
    pub sizes: RingSizes,
    /// Time for which [`Attachment::wait`] spins before it sleeps.
    pub spin: Duration,
}

impl AttachOptions {
    /// Creates options with serials from 1, rings of 4 MiB and 20 us of spinning.
    pub fn new(cluster: ClusterId, shard: ShardId, session: u64) -> AttachOptions {
        AttachOptions {
            cluster,
            shard,
            session,
            first_serial: 1,
            sizes: RingSizes::default(),
            spin: Duration::from_micros(20),
        }
    }
}

/// The reason why nothing was submitted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum RingError {
    /// The ring is full, because the lane is behind. Poll, then retry.
    #[error("the ring is full; poll for completions, then retry")]
    Busy,
    /// The record is empty or too long.
    #[error("the record has {len_bytes} bytes; allowed are 1 to {max}")]
    Size { len_bytes: usize, max: usize },
    /// The attachment has ended, for this reason. Call [`Attachment::reattach`].
    #[error("not attached to the node: {0}; attach again")]
    Ended(String),
}

/// Attachment of one thread to a lane, through a pair of rings. See the [module documentation](self).
#[derive(Debug)]
pub struct Attachment {
    end: EngineEnd,
    /// `None` after a failed reattachment, which has released the session.
    connection: Option<LaneConnection>,
    target: AttachTarget,
    options: AttachOptions,
    /// The shard of the next requests. A takeover uses one attachment for several shards of a lane.
    shard: ShardId,
    next_serial: u64,
    outstanding: OutstandingRequests,
    /// Copy of the replies being passed on, because the node may still write to the ring. Never reallocated.
    frame: Vec<u8>,
    /// The reason why the attachment has ended, if it has.
    end_reason: Option<String>,
    /// Time of the last liveness check in a wait.
    checked_at: Instant,
    generation: ForkGeneration,
    /// Makes the type `!Sync`.
    _not_sync: PhantomData<Cell<()>>,
}

/// Room for a record in the ring. Dropping it without [`Reservation::publish`] submits nothing.
#[derive(Debug)]
pub struct Reservation<'a> {
    attachment: &'a mut Attachment,
    pub(crate) len_bytes: usize,
}

/// Fields that are equal in all parts of a record.
#[derive(Clone, Copy)]
struct SubmitFields {
    timestamp: Timestamp,
    epoch: Epoch,
    acks: Acks,
    more_bytes: usize,
}

impl Attachment {
    /// Attaches to a node in this process. Fails if the node rejects the attachment.
    pub fn embedded(attach_point: &AttachPoint, options: AttachOptions) -> Result<Attachment, AttachError> {
        Attachment::attach(AttachTarget::Embedded(attach_point.clone()), options)
    }

    /// Attaches to a node over its `engine.socket`. Fails if the node does not answer or rejects the attachment.
    pub fn connect(socket: &Path, options: AttachOptions) -> Result<Attachment, AttachError> {
        Attachment::attach(AttachTarget::Socket(socket.to_owned()), options)
    }

    fn attach(target: AttachTarget, options: AttachOptions) -> Result<Attachment, AttachError> {
        let (end, connection) = target.attach(&options)?;
        Ok(Attachment::with_rings(target, options, end, connection))
    }

    fn with_rings(
        target: AttachTarget,
        options: AttachOptions,
        end: EngineEnd,
        connection: LaneConnection,
    ) -> Attachment {
        Attachment {
            end,
            connection: Some(connection),
            target,
            next_serial: options.first_serial,
            options,
            shard: options.shard,
            outstanding: OutstandingRequests::default(),
            frame: Vec::with_capacity(options.sizes.completion_bytes / 2),
            end_reason: None,
            checked_at: Instant::now(),
            generation: ForkGeneration::current(),
            _not_sync: PhantomData,
        }
    }

    /// Attaches again after the attachment has ended. Does nothing if it has not. The rings are new: replies that were
    /// not polled are lost, and all outstanding requests end as [`Outcome::Unknown`] in the next [`Attachment::poll`].
    /// Fails if the node does not answer, or does not release the old session within a second.
    pub fn reattach(&mut self) -> Result<(), AttachError> {
        self.reattach_if_ended().map(drop)
    }

    /// Like [`Attachment::reattach`]. Returns whether the attachment had ended.
    fn reattach_if_ended(&mut self) -> Result<bool, AttachError> {
        self.generation.check().map_err(AttachError::inherited)?;
        self.end_if_node_left();
        if self.end_reason.is_none() {
            return Ok(false);
        }
        self.outstanding.fail_all(Outcome::Unknown);
        self.connection = None;
        let (end, connection) = self.attach_again()?;
        (self.end, self.connection, self.end_reason) = (end, Some(connection), None);
        Ok(true)
    }

    /// Retries while the lane still holds the old session, which it releases in its next turn.
    fn attach_again(&self) -> Result<(EngineEnd, LaneConnection), AttachError> {
        let until = Instant::now() + REATTACH_TIMEOUT;
        loop {
            match self.target.attach(&self.options) {
                Err(AttachError::Rejected(AttachRejection::Held)) if Instant::now() < until => {
                    std::thread::yield_now();
                }
                joined => return joined,
            }
        }
    }

    /// The maximum length of a record in one reservation, in bytes.
    pub fn len_max(&self) -> usize {
        ENTRY_PAYLOAD_BYTES_MAX.min(self.end.submits.len_max() - REQUEST_ROW_BYTES)
    }

    /// Reserves room for a record, to be written in place. Fails if the ring is full or the length is not allowed.
    #[inline]
    pub fn reserve(&mut self, len_bytes: usize) -> Result<Reservation<'_>, RingError> {
        let max = self.len_max();
        if !(1..=max).contains(&len_bytes) {
            return Err(RingError::Size { len_bytes, max });
        }
        self.make_room(REQUEST_ROW_BYTES + len_bytes)?;
        Ok(Reservation { attachment: self, len_bytes })
    }

    #[inline]
    fn make_room(&mut self, len_bytes: usize) -> Result<(), RingError> {
        if self.end_reason.is_some() || self.generation.is_inherited() || self.end.is_closed() {
            return Err(self.ended_error());
        }
        match self.end.submits.reserve(len_bytes) {
            Ok(_) => Ok(()),
            Err(ReserveError::Full) => Err(RingError::Busy),
            Err(error) => {
                self.mark_ended(format!("its submit ring is damaged: {error:?}"));
                Err(self.ended_error())
            }
        }
    }

    #[cold]
    fn ended_error(&mut self) -> RingError {
        self.check_node();
        RingError::Ended(self.end_reason.clone().unwrap_or_default())
    }

    /// Copies a record into the ring, in parts if it is long. Waits for room only between parts.
    ///
    /// # Errors
    /// [`RingError::Busy`] if there is no room for the first part; nothing was submitted. [`RingError::Ended`] if the
    /// node has ended, or made no room for a later part within [`PART_TIMEOUT`]. The attachment then ends, and all
    /// outstanding requests end with it.
    pub fn submit(
        &mut self,
        record: &[u8],
        timestamp: Timestamp,
        epoch: Epoch,
        acks: Acks,
    ) -> Result<RequestId, RingError> {
        let max = RECORD_BYTES_MAX;
        if !(1..=max).contains(&record.len()) {
            return Err(RingError::Size { len_bytes: record.len(), max });
        }
        let (part_max, mut rest, mut is_first) = (self.len_max(), record, true);
        let request = self.outstanding.next_id();
        loop {
            let (part, after) = rest.split_at(rest.len().min(part_max));
            match self.make_room(REQUEST_ROW_BYTES + part.len()) {
                Ok(()) => {}
                Err(RingError::Busy) if !is_first => self.wait_for_room(REQUEST_ROW_BYTES + part.len())?,
                Err(error) => return Err(error),
            }
            let fields = SubmitFields { timestamp, epoch, acks, more_bytes: after.len() };
            self.publish(request, part.len(), fields, Some(part));
            if after.is_empty() {
                return Ok(self.finish_record());
            }
            (rest, is_first) = (after, false);
        }
    }

    fn wait_for_room(&mut self, len_bytes: usize) -> Result<(), RingError> {
        let until = Instant::now() + ROOM_TIMEOUT;
        loop {
            std::thread::yield_now();
            match self.make_room(len_bytes) {
                Err(RingError::Busy) if Instant::now() < until => self.check_node(),
                // The published parts cannot be withdrawn, and no other record may follow them.
                Err(RingError::Busy) => {
                    self.mark_ended(format!("it accepted no further part of a record for {ROOM_TIMEOUT:?}"));
                    return Err(self.ended_error());
                }
                ended => return ended,
            }
        }
    }

    /// Publishes a submit, for which room was made. Without `payload`, the record is already in place.
    #[inline]
    fn publish(&mut self, request: u64, len_bytes: usize, fields: SubmitFields, payload: Option<&[u8]>) {
        let SubmitFields { timestamp, epoch, acks, more_bytes } = fields;
        let mut reserved =
            self.end.submits.reserve(REQUEST_ROW_BYTES + len_bytes).expect("the room was reserved before");
        let payload_crc = match payload {
            Some(payload) => {
                reserved.write(REQUEST_ROW_BYTES, payload);
                payload_crc(payload)
            }
            None => shared_payload_crc(payload_of(&mut reserved)),
        };
        let submit = wire::SubmitRequest {
            request,
            shard: self.shard,
            acks,
            timestamp,
            epoch,
            session: self.options.session,
            serial: self.next_serial,
            payload_crc,
            more_bytes: more_bytes as u32,
            term: Term(0),
            payload: payload_of(&mut reserved),
        };
        let encoded = Request::Submit(submit).encode();
        reserved.write(0, &encoded[..REQUEST_ROW_BYTES]);
        reserved.publish();
        self.wake_lane();
    }

    /// Counts a record whose last part is published.
    #[inline]
    fn finish_record(&mut self) -> RequestId {
        // The engine chooses the first serial, so it may wrap.
        self.next_serial = self.next_serial.wrapping_add(1);
        RequestId(self.outstanding.push())
    }

    #[inline]
    fn wake_lane(&self) {
        if self.end.must_wake() {
            self.wake();
        }
    }

    #[cold]
    fn wake(&self) {
        if let Some(connection) = &self.connection {
            connection.wake();
        }
    }

    /// Passes every available reply to `each`. Returns the number of requests that have ended. Never blocks.
    pub fn poll(&mut self, mut each: impl FnMut(Reply<'_>)) -> usize {
        self.end_if_inherited();
        let mut count = self.outstanding.report_failed(&mut each);
        if self.end_reason.is_some() {
            return count;
        }
        // Read before the ring: everything that the lane wrote before it closed the ring is then visible.
        let is_left = self.end.is_closed();
        let (mut has_read, mut is_stopping, mut error) = (false, false, None);
        loop {
            match self.end.completions.peek() {
                Ok(Some(frame)) => {
                    self.frame.clear();
                    frame.append_to(&mut self.frame);
                }
                Ok(None) => break,
                Err(corrupt) => {
                    error = Some(corrupt.to_string());
                    break;
                }
            }
            let shown = wire::for_each_reply(&self.frame, |reply| match request_of(&reply) {
                None => is_stopping = true,
                // A subscription gets many replies.
                Some(request) if matches!(reply, Reply::Stream { .. } | Reply::EpochClosed { .. }) => {
                    count += usize::from(self.outstanding.complete(request));
                    each(reply);
                }
                Some(request) if self.outstanding.complete(request) => {
                    count += 1;
                    each(reply);
                }
                // A late part of an abandoned record.
                Some(_) => {}
            });
            if let Err(malformed) = shown {
                error = Some(malformed.to_string());
                break;
            }
            self.end.completions.advance();
            has_read = true;
        }
        if has_read && self.end.must_wake_for_room() {
            self.wake();
        }
        if is_stopping {
            self.outstanding.fail_all(Outcome::Stopping);
            self.mark_ended("it has stopped".to_owned());
        } else if let Some(error) = error {
            self.mark_ended(error);
        } else if is_left {
            self.mark_ended("its lane has stopped or has ended the attachment; see the node's log".to_owned());
        }
        count + self.outstanding.report_failed(&mut each)
    }

    /// Waits until [`Attachment::poll`] has something to report. Returns false after `timeout`. Spins, then sleeps.
    pub fn wait(&mut self, timeout: Duration) -> bool {
        wait::wait(core::slice::from_mut(self), None, timeout) == WaitResult::Ready
    }

    fn is_ready(&self) -> bool {
        self.outstanding.has_failed()
            || (self.end_reason.is_none()
                && (self.end.completions.has_record() || self.end.is_closed() || self.generation.is_inherited()))
    }

    /// Whether the node still serves this attachment. Makes a system call if the node is another process.
    pub fn is_attached(&mut self) -> bool {
        self.check_node();
        self.end_reason.is_none()
    }

    /// The number of requests whose outcome [`Attachment::poll`] has not reported.
    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }

    /// The serial number of the next record.
    pub fn next_serial(&self) -> u64 {
        self.next_serial
    }

    /// Ends the attachment if the node has ended and no reply is left to read.
    fn check_node(&mut self) {
        self.end_if_inherited();
        if !self.end.completions.has_record() {
            self.end_if_node_left();
        }
    }

    /// Ends the attachment in a forked child. The rings and their replies belong to the parent.
    #[inline]
    fn end_if_inherited(&mut self) {
        if self.generation.is_inherited() {
            self.mark_ended(INHERITED.to_owned());
        }
    }

    /// Ends the attachment if the node has ended. Ignores replies that are left.
    fn end_if_node_left(&mut self) {
        if self.end_reason.is_some() {
            return;
        }
        if self.end.is_closed() {
            self.mark_ended("its lane has stopped or has ended the attachment; see the node's log".to_owned());
        } else if self.connection.as_ref().is_some_and(LaneConnection::is_hung_up) {
            self.mark_ended("its process has ended".to_owned());
        }
    }

    /// Checks the node. Returns whether the attachment has ended just now.
    fn detects_end(&mut self) -> bool {
        let was_there = self.end_reason.is_none();
        self.check_node();
        was_there && self.end_reason.is_some()
    }

    /// Like [`Attachment::detects_end`], but limits the rate of the system call.
    fn detects_end_periodically(&mut self, now: Instant) -> bool {
        let is_due = now.duration_since(self.checked_at) >= wait::LIVENESS_PERIOD;
        if is_due {
            self.checked_at = now;
        }
        is_due && self.detects_end()
    }

    fn mark_ended(&mut self, why: String) {
        self.outstanding.fail_all(Outcome::Unknown);
        self.end_reason = Some(why);
    }
}

impl Reservation<'_> {
    /// Copies `bytes` to offset `at` of the record. Unwritten bytes keep the ring's old content. Panics if there is no
    /// room.
    #[inline]
    pub fn write(&mut self, at: usize, bytes: &[u8]) {
        self.reserved().write(REQUEST_ROW_BYTES.saturating_add(at), bytes);
    }

    /// Returns the record's first byte, for writers in other languages. Valid until the attachment is used again.
    #[inline]
    pub fn as_mut_ptr(&mut self) -> *mut u8 {
        self.reserved().into_ptr().as_ptr().wrapping_add(REQUEST_ROW_BYTES)
    }

    fn reserved(&mut self) -> ReservedRecord<'_> {
        let reserved = self.attachment.end.submits.reserve(REQUEST_ROW_BYTES + self.len_bytes);
        reserved.expect("the room was reserved before")
    }

    /// Submits the record.
    #[inline]
    pub fn publish(self, timestamp: Timestamp, epoch: Epoch, acks: Acks) -> RequestId {
        let Reservation { attachment, len_bytes } = self;
        let fields = SubmitFields { timestamp, epoch, acks, more_bytes: 0 };
        attachment.publish(attachment.outstanding.next_id(), len_bytes, fields, None);
        attachment.finish_record()
    }
}

#[inline]
fn payload_of<'a>(reserved: &'a mut ReservedRecord<'_>) -> SharedBytes<'a> {
    let (_, payload) = reserved.bytes().split_at_checked(REQUEST_ROW_BYTES).expect("a submit starts with its row");
    payload
}

fn request_of(reply: &Reply<'_>) -> Option<u64> {
    match reply {
        Reply::Outcome { request, .. }
        | Reply::Records { request, .. }
        | Reply::Status { request, .. }
        | Reply::Members { request, .. }
        | Reply::Addresses { request, .. }
        | Reply::Latencies { request, .. }
        | Reply::ReadIndex { request, .. }
        | Reply::Stream { request, .. }
        | Reply::EpochClosed { request, .. } => Some(*request),
        Reply::GoAway => None,
    }
}
