//! Reads the committed entries of a shard, with one waiting read at a time. Does no I/O, so the simulator runs it.

use core::fmt::Display;

use super::records::{CommittedItem, Cursor, ItemLocation};
use super::submit::RequestId;
use crate::log::bundle::{Bundle, BundleHead};
use crate::types::{Epoch, Index, ShardId, Stamp, Timestamp};
use crate::watermark::ControlRecord;
use crate::watermark::replay::ReplayQueue;
use crate::wire::client::{BusyReason, Outcome, Reply};

/// Reason why no further records can be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum ReadError {
    /// The node sent records that no correct node sends, or its copy of the next entry is damaged. A later call reads a
    /// damaged entry again, and succeeds once the node has repaired it.
    #[error("the node sent invalid records: {0}; check its log with `plimsoll log verify`")]
    Invalid(String),
    /// The node's log has dropped the next entries, and begins with `first`.
    #[error(
        "the log of shard {shard} has dropped the next records and begins with entry {first}; continue from a \
         checkpoint, or without these records at entry {first}"
    )]
    Compacted { shard: ShardId, first: Index },
}

/// An entry that the node cannot serve until it has repaired its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("entry {index} of shard {shard} is damaged, and no peer has sent a copy")]
pub(crate) struct UnrepairedEntry {
    pub(crate) shard: ShardId,
    index: Index,
}

/// The reason why a reader has stopped. Unlike [`ReadError`], it tells damage from a faulty node.
#[derive(Debug)]
pub(crate) enum TailError {
    /// The next read asks for the entry again.
    Damaged(UnrepairedEntry),
    Read(ReadError),
}

impl From<TailError> for ReadError {
    #[cold]
    fn from(error: TailError) -> ReadError {
        match error {
            TailError::Damaged(entry) => ReadError::Invalid(entry.to_string()),
            TailError::Read(error) => error,
        }
    }
}

#[derive(Debug)]
pub(crate) struct TailReader {
    pub(super) cursor: Cursor,
    pending_read: Option<RequestId>,
    /// The first index that the log still holds, if that is behind the next one here.
    compacted: Option<Index>,
    /// Whether the node has answered that the next entry is damaged.
    is_damaged: bool,
    /// Whether the node has answered that the shard is not in the attachment's lane.
    is_elsewhere: bool,
    bytes_max: u32,
    /// The node's commit index, as of its last reply.
    pub(super) commit: Index,
}

/// Pushes the entries of one shard into a replay queue.
#[derive(Debug)]
pub(crate) struct ShardReader {
    pub(crate) tail: TailReader,
    /// The first entry that the replay queue does not know.
    pub(crate) resumes_at: Index,
    /// A record that did not fit into the stream's queue.
    pub(super) deferred: Option<(ControlRecord, Box<[u8]>)>,
    /// Whether no further read is sent, because the caller has the stream's entries.
    pub(crate) is_paused: bool,
    /// Whether the caller takes bundles. They are an error otherwise.
    pub(crate) accepts_bundles: bool,
    /// The bundles that the queue's position has passed. They still lie in the cursor.
    bundles: Vec<(BundleHead, ItemLocation)>,
}

impl TailReader {
    /// Starts at the cursor. Each read asks for `bytes_max`.
    pub(super) fn new(cursor: Cursor, bytes_max: u32) -> TailReader {
        TailReader {
            cursor,
            pending_read: None,
            compacted: None,
            is_damaged: false,
            is_elsewhere: false,
            bytes_max,
            commit: Index::ZERO,
        }
    }

    /// Requests the next entries, once all received ones were read.
    pub(crate) fn send_read<E>(
        &mut self,
        send: impl FnOnce(ShardId, Index, u32) -> Result<RequestId, E>,
    ) -> Result<(), E> {
        if self.pending_read.is_none() && self.compacted.is_none() && self.cursor.is_empty() {
            self.pending_read = Some(send(self.cursor.shard(), self.cursor.position(), self.bytes_max)?);
        }
        Ok(())
    }

    /// Handles a reply to one of its reads. Returns false for other replies.
    pub(crate) fn handle_reply(&mut self, reply: &Reply<'_>) -> bool {
        let expected = self.pending_read.map(|RequestId(request)| request);
        match *reply {
            Reply::Records { request, next, commit, records } if Some(request) == expected => {
                self.cursor.refill(records, next.min(commit.next()));
                self.commit = self.commit.max(commit);
            }
            Reply::Outcome { request, outcome: Outcome::Compacted { first } }
                if Some(request) == expected && self.cursor.position() > Index::ZERO =>
            {
                self.compacted = (!self.cursor.passes_gap_before(first)).then_some(first);
            }
            Reply::Outcome { request, outcome: Outcome::Busy(BusyReason::Damaged) } if Some(request) == expected => {
                self.is_damaged = true;
            }
            Reply::Outcome { request, outcome: Outcome::Invalid } if Some(request) == expected => {
                self.is_elsewhere = true
            }
            // The node is busy or has restarted. The next call retries.
            Reply::Outcome { request, outcome } if Some(request) == expected => {
                debug_assert!(!matches!(outcome, Outcome::Committed { .. }), "a read is not committed");
            }
            _ => return false,
        }
        self.pending_read = None;
        true
    }

    /// Moves to the next item, which the cursor returns.
    pub(super) fn advance(&mut self) -> Result<Option<ItemLocation>, TailError> {
        if core::mem::take(&mut self.is_damaged) && self.cursor.is_empty() {
            let entry = UnrepairedEntry { shard: self.cursor.shard(), index: self.cursor.position() };
            return Err(TailError::Damaged(entry));
        }
        if core::mem::take(&mut self.is_elsewhere) {
            return Err(TailError::Read(ReadError::Invalid(format!(
                "the node does not have shard {} in the expected lane; use the node's values of `shards` and `lanes`",
                self.cursor.shard()
            ))));
        }
        match self.compacted.filter(|_| self.cursor.is_empty()) {
            Some(first) => Err(TailError::Read(ReadError::Compacted { shard: self.cursor.shard(), first })),
            None => self.cursor.advance().map_err(|what| TailError::Read(ReadError::Invalid(what))),
        }
    }

    /// Whether [`TailReader::advance`] has something to return.
    pub(super) fn has_items(&self) -> bool {
        !self.cursor.is_empty() || self.compacted.is_some() || self.is_damaged || self.is_elsewhere
    }

    pub(super) fn is_reading(&self) -> bool {
        self.pending_read.is_some()
    }

    /// The read that has no reply yet.
    pub(crate) fn pending_read(&self) -> Option<RequestId> {
        self.pending_read
    }
}

impl ShardReader {
    pub(crate) fn new(shard: ShardId, from: Index, bytes_max: u32) -> ShardReader {
        let tail = TailReader::new(Cursor::new(shard, from), bytes_max);
        ShardReader {
            tail,
            resumes_at: from,
            deferred: None,
            is_paused: false,
            accepts_bundles: false,
            bundles: Vec::new(),
        }
    }

    pub(super) fn shard(&self) -> ShardId {
        self.tail.cursor.shard()
    }

    /// Whether all received entries are pushed, and the caller does not have the next ones.
    pub(crate) fn wants_entries(&self) -> bool {
        !self.is_paused && self.deferred.is_none() && !self.tail.has_items()
    }

    /// Returns the first entry that the replay queue does not know, and whether none of it was received.
    #[inline]
    pub(crate) fn next_entry(&self) -> (Index, bool) {
        let ShardReader { tail, resumes_at, deferred, .. } = self;
        (*resumes_at, deferred.is_none() && !tail.has_items() && tail.cursor.position() == *resumes_at)
    }

    /// Skips the next entry. Returns the read whose reply is now ignored.
    #[inline]
    pub(crate) fn skip_entry(&mut self) -> Option<RequestId> {
        self.resumes_at = self.resumes_at.next();
        self.tail.cursor.skip_to(self.resumes_at);
        self.tail.pending_read.take()
    }

    /// Whether [`ShardReader::take_bundles`] has something to return.
    pub(crate) fn has_bundles(&self) -> bool {
        !self.bundles.is_empty()
    }

    /// Returns the bundles of the last poll. The caller must apply them before the next reply or checkpoint, because
    /// the queue does not keep them.
    pub(crate) fn take_bundles(&mut self) -> impl Iterator<Item = Bundle<'_>> {
        let cursor = &self.tail.cursor;
        self.bundles.drain(..).map(|(head, found)| Bundle::trusted(head, cursor.payload(&found)))
    }

    /// Checks a committed bundle, and moves the stream's position past it. A committed bundle is safe.
    fn pass_bundle(&self, found: &ItemLocation, replay: &mut ReplayQueue) -> Result<BundleHead, ReadError> {
        let shard = self.shard();
        let header = &found.header;
        let invalid = |why: &dyn Display| ReadError::Invalid(format!("entry {} of shard {shard}: {why}", header.index));
        if !self.accepts_bundles {
            return Err(invalid(
                &"it is a bundle, which only a takeover with `engine.bundles` or a transaction reader reads",
            ));
        }
        let last = Stamp::new(Epoch(header.epoch), Timestamp(header.timestamp));
        let head = BundleHead::decode(last, header.serial).map_err(|error| invalid(&error))?;
        let streams = replay.epochs().registry().bundled_streams();
        Bundle::check(head, self.tail.cursor.payload(found), streams).map_err(|error| invalid(&error))?;
        if !replay.pass_bundle(head) {
            return Err(invalid(&format_args!(
                "the bundle from {} on repeats stamps, or follows its epoch",
                head.first()
            )));
        }
        Ok(head)
    }

    /// Pushes the received entries into the queue, as far as it has room.
    pub(crate) fn poll(&mut self, replay: &mut ReplayQueue) -> Result<(), TailError> {
        let shard = self.shard();
        assert!(self.bundles.is_empty(), "the bundles of the last poll were not applied");
        if let Some((control, payload)) = self.deferred.take() {
            if replay.push(shard, &control, &payload).is_err() {
                self.deferred = Some((control, payload));
                return Ok(());
            }
            self.resumes_at = self.tail.cursor.position();
        }
        loop {
            let found = self.tail.advance();
            if let Ok(None) | Err(_) = found
                && !self.tail.cursor.is_within_record()
            {
                self.resumes_at = self.tail.cursor.position();
            }
            let Some(found) = found? else { break };
            if found.header.is_bundle() {
                let is_in_reply = found.is_in_reply();
                let head = self.pass_bundle(&found, replay).map_err(TailError::Read)?;
                self.bundles.push((head, found));
                self.resumes_at = self.tail.cursor.position();
                // The next record in parts would replace this one.
                if is_in_reply { continue } else { break }
            }
            let declared = found.header.declared_streams();
            let (control, payload) = match self.tail.cursor.item(found) {
                CommittedItem::Control(control) => (control, &[][..]),
                CommittedItem::Record(record) => match record.control_record() {
                    Some(control) => (control, record.payload),
                    // A record without a stamp belongs to no stream.
                    None => continue,
                },
            };
            if let Some(streams) = declared {
                replay.declare_bundles(streams);
            }
            if replay.push(shard, &control, payload).is_err() {
                self.deferred = Some((control, payload.into()));
                return Ok(());
            }
            self.resumes_at = self.tail.cursor.position();
        }
        Ok(())
    }
}
