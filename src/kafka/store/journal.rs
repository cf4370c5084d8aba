//! The gateway's records in a reserved shard: snapshots of a state, and the changes after them.
//!
//! Only the gateway of the shard's leader writes, one record at a time. Writes that arrive meanwhile share the next
//! record (group commit). A rejected record therefore leaves no gap, because no later one depends on it.
//!
//! Each record names the term in which its writer recovered the state. It counts only if its entry has that term. A
//! writer that has missed two changes of leadership cannot harm the state.
//!
//! Each record also names the last snapshot. A new leader reads from there on, and releases only earlier entries.
//! Released entries stay readable until the log overwrites them.
//!
//! A journal has version 1 until it needs something of version 2, and keeps that version from then on.
//! `src/log/format.md` lists the differences.

use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytemuck::{Pod, Zeroable};
use bytes::Bytes;
use kafka_protocol::ResponseError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::queue::{QueuedWrite, WriteQueue};
use super::ring::{LogEntry, ShardClient};
use crate::kafka::KafkaResult;
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::log::record::RecordKind;
use crate::logging::{Level, log};
use crate::raft::Role;
use crate::types::{Acks, Index, NodeId, Term};
use crate::wire::client::{SNAPSHOT_SERIAL, StreamStatus};

/// Largest content of a record.
pub(in crate::kafka) const BODY_BYTES_MAX: usize = ENTRY_PAYLOAD_BYTES_MAX - size_of::<JournalHeader>();

/// Pause before a failed step is repeated.
pub(in crate::kafka) const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Pause between two releases while the lane keeps requesting one.
const RELEASE_PERIOD: Duration = Duration::from_secs(1);

/// Searches for expired records within one retention time. Each reads the disk about 20 times.
const SEARCHES_PER_RETENTION: u64 = 64;

/// A snapshot follows after this many records or bytes. They bound the work of a new leader.
const RECORDS_PER_SNAPSHOT: usize = 256;
const BYTES_PER_SNAPSHOT: usize = 16 << 20;

const MAGIC: [u8; 7] = *b"kafka\0\0";

const VERSION_BITS: u8 = 0x0f;

/// The first byte of an extension.
const EXTENSION_VERSION: u8 = 1;

/// The part of a batch that a record holds. Only version 2 has batches that are longer than a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchPart {
    /// Whole batches, or none.
    Whole = 0x00,
    /// The last bytes of a batch. The record has no offsets, and precedes the [`BatchPart::Head`].
    Tail = 0x10,
    /// The first bytes of a batch, followed by the index of its [`BatchPart::Tail`].
    Head = 0x20,
}

/// The beginning of each record. Its offsets and times never decrease along a log, which allows binary searches.
#[derive(Clone, Copy, Debug, Default, Pod, Zeroable)]
#[repr(C)]
pub(super) struct JournalHeader {
    magic: [u8; 7],
    /// The version in the lower four bits, and the [`BatchPart`] in the upper ones.
    format: u8,
    term: u64,
    /// Index of the last snapshot before this record; 0: none.
    pub(super) snapshot: u64,
    /// Offsets of the Kafka records in this one. The range is empty in snapshots and in the catalog.
    pub(super) base_offset: i64,
    pub(super) end_offset: i64,
    /// The highest timestamp of all Kafka records so far. In the catalog: the cluster id, or 0. Gateways of all
    /// releases copy it to the next record.
    pub(super) timestamp_max: i64,
    /// The time at which the last Kafka record was appended, in milliseconds since 1970.
    pub(super) appended_ms: u64,
}

pub(super) struct JournalRecord {
    pub(super) index: Index,
    pub(super) header: JournalHeader,
    pub(super) is_snapshot: bool,
    pub(super) body: Bytes,
}

impl JournalHeader {
    fn of(entry: &LogEntry) -> Option<JournalHeader> {
        let header: JournalHeader = bytemuck::pod_read_unaligned(entry.payload.get(..size_of::<JournalHeader>())?);
        let is_known = header.magic == MAGIC && matches!(header.format, 0x01 | 0x02 | 0x12 | 0x22);
        (entry.header.kind() == Some(RecordKind::Data) && is_known).then_some(header)
    }

    pub(super) fn has_version_2(&self) -> bool {
        self.format & VERSION_BITS == 2
    }

    /// Returns this header for a writer that has recovered the state in this term.
    pub(super) fn of_term(self, term: Term) -> JournalHeader {
        JournalHeader { magic: MAGIC, format: self.format.max(1), term: term.0, ..self }
    }

    /// Returns this header in version 2. Write it only if the gateways of all members read that version.
    pub(super) fn in_version_2(self) -> JournalHeader {
        JournalHeader { format: 2, ..self }
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.timestamp_max.cast_unsigned()
    }

    pub(super) fn with_cluster_id(self, id: u64) -> JournalHeader {
        JournalHeader { timestamp_max: id.max(1).cast_signed(), ..self }
    }

    pub(super) fn holds(&self, part: BatchPart) -> bool {
        self.format & !VERSION_BITS == part as u8
    }

    pub(super) fn holding(self, part: BatchPart) -> JournalHeader {
        JournalHeader { format: 2 | part as u8, ..self }
    }
}

impl JournalRecord {
    /// Returns the entry's record, if it has one that counts.
    pub(super) fn of(entry: &LogEntry) -> Option<JournalRecord> {
        Some(JournalRecord {
            header: JournalHeader::of(entry).filter(|header| header.term == entry.header.term)?,
            index: Index(entry.header.index),
            is_snapshot: entry.header.serial == SNAPSHOT_SERIAL,
            body: entry.payload.slice(size_of::<JournalHeader>()..),
        })
    }

    /// Returns the header of an empty record that follows this one.
    pub(super) fn next_header(&self) -> JournalHeader {
        let snapshot = if self.is_snapshot { self.index.0 } else { self.header.snapshot };
        JournalHeader {
            snapshot,
            base_offset: self.header.end_offset,
            format: self.header.format & VERSION_BITS,
            ..self.header
        }
    }

    /// Decodes a body that [`encode`] has made.
    pub(super) fn decode<T: DeserializeOwned>(&self) -> Option<T> {
        rmp_serde::from_slice(&self.body).ok()
    }

    /// Decodes a body, and the [extension](encode_extension) that may follow its value.
    pub(super) fn decode_extended<T: DeserializeOwned, E: DeserializeOwned>(&self) -> Option<(T, Option<E>)> {
        let mut rest = &self.body[..];
        let value = rmp_serde::from_read(&mut rest).ok()?;
        match rest {
            [] => Some((value, None)),
            [EXTENSION_VERSION, extension @ ..] => Some((value, Some(rmp_serde::from_slice(extension).ok()?))),
            _ => None,
        }
    }
}

/// Encodes a value as MessagePack.
pub(in crate::kafka) fn encode(value: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec(value).expect("MessagePack encodes all types of the gateway")
}

/// Encodes an *extension*: a further value after the state in a snapshot. Release 0.1.3 ignores it.
pub(super) fn encode_extension(value: &impl Serialize) -> Vec<u8> {
    [vec![EXTENSION_VERSION], encode(value)].concat()
}

/// A state that is computed from a journal's records.
pub(super) trait JournalState: Default {
    /// Applies the next record. Returns `None` if it is malformed.
    fn apply(&mut self, record: &JournalRecord) -> Option<()>;
}

#[derive(Clone)]
pub(in crate::kafka) struct Journal {
    pub(in crate::kafka) shard: ShardClient,
    status: watch::Receiver<Option<StreamStatus>>,
    /// Whether the shard holds a record that this build cannot read. The gateway then leaves the shard alone.
    is_unreadable: Rc<Cell<bool>>,
}

impl Journal {
    pub(in crate::kafka) fn new(shard: ShardClient) -> Journal {
        Journal { status: shard.subscribe(), shard, is_unreadable: Rc::default() }
    }

    pub(in crate::kafka) fn leader(&self) -> Option<NodeId> {
        self.status.borrow().and_then(|status| status.leader)
    }

    /// Returns the status that the lane has reported last.
    pub(in crate::kafka) fn status(&self) -> Option<StreamStatus> {
        *self.status.borrow()
    }

    /// Waits for a status that `is_wanted` accepts. Waits for ever if the lane has ended or the shard is unreadable.
    pub(super) async fn await_status(&self, is_wanted: impl Fn(&StreamStatus) -> bool) -> StreamStatus {
        let is_wanted = |it: &Option<StreamStatus>| !self.is_unreadable.get() && it.as_ref().is_some_and(&is_wanted);
        let mut status = self.status.clone();
        let found = status.wait_for(is_wanted).await.ok().and_then(|found| *found);
        found.expect("the shard's ring keeps the sender")
    }

    /// Waits until this node leads the shard and accepts records.
    pub(in crate::kafka) async fn await_leadership(&self) -> Term {
        self.await_status(|status| status.takes_records).await.term
    }

    /// Waits until the lane requests a release, or `pressure` does.
    pub(super) async fn await_release_request(&self, pressure: &watch::Receiver<bool>) {
        let mut pressure = pressure.clone();
        tokio::select! {
            _ = self.await_status(|status| status.release_due) => {}
            Ok(_) = pressure.wait_for(|is_pressing| *is_pressing) => {}
        }
    }

    async fn await_loss(&self, term: Term) {
        let leads = |status: StreamStatus| status.role == Role::Leader && status.term == term;
        let _ = self.status.clone().wait_for(|status| !status.is_some_and(leads)).await;
    }

    /// Computes the state after the committed entry `through`. Returns it with the header of the next record.
    pub(super) async fn load<S: JournalState>(&self, through: Index) -> KafkaResult<(S, JournalHeader)> {
        let mut state = S::default();
        let Some(last) = self.last_record(through).await? else { return Ok((state, JournalHeader::default())) };
        let header = last.next_header();
        self.scan(self.replay_from(Index(header.snapshot)).await?, last.index, |record| state.apply(&record)).await?;
        Ok((state, header))
    }

    /// Returns the state in the last committed snapshot, without the records after it.
    pub(super) async fn load_snapshot<S: JournalState>(&self) -> KafkaResult<S> {
        if self.is_unreadable.get() {
            return Err(ResponseError::KafkaStorageError);
        }
        let mut state = S::default();
        let last = self.last_record(self.shard.status().await?.commit).await?;
        if let Some(index) = last.map(|last| Index(last.next_header().snapshot)).filter(|index| *index > Index::ZERO) {
            self.scan(self.replay_from(index).await?, index, |record| state.apply(&record)).await?;
        }
        Ok(state)
    }

    /// Returns the index of a snapshot. If a restore has lost that snapshot, returns the beginning of the log.
    async fn replay_from(&self, snapshot: Index) -> KafkaResult<Index> {
        let page = self.shard.read(snapshot, 1).await?;
        Ok(if page.entries.first().is_some_and(LogEntry::is_lost) { Index::ZERO } else { snapshot })
    }

    async fn last_record(&self, mut through: Index) -> KafkaResult<Option<JournalRecord>> {
        let (mut last, mut count) = (None, 2);
        while last.is_none() && through > Index::ZERO {
            let from = Index(through.0.saturating_sub(count));
            let keep = |record| {
                last = Some(record);
                Some(())
            };
            match self.scan(from, through, keep).await {
                Ok(()) => (through, count) = (from, count.saturating_mul(2)),
                // The next scan begins with the log's first entry.
                Err(ResponseError::OffsetOutOfRange) => (last, count) = (None, u64::MAX),
                Err(error) => return Err(error),
            }
        }
        Ok(last)
    }

    async fn scan(
        &self,
        mut from: Index,
        through: Index,
        mut each: impl FnMut(JournalRecord) -> Option<()>,
    ) -> KafkaResult<()> {
        while from <= through {
            let mut page = self.shard.read(from, usize::MAX).await?;
            page.entries.retain(|entry| entry.header.index <= through.0);
            self.visit(&page.entries, &mut each).await?;
            from = page.next;
        }
        Ok(())
    }

    /// Passes the records in these entries to `each`, which returns `None` for a malformed one. Skips the released
    /// entries of other clients, and stand-ins.
    pub(super) async fn visit(
        &self,
        entries: &[LogEntry],
        mut each: impl FnMut(JournalRecord) -> Option<()>,
    ) -> KafkaResult<()> {
        let entries = entries.iter().filter(|entry| entry.header.kind() == Some(RecordKind::Data) && !entry.is_lost());
        let is_foreign = |entry| JournalHeader::of(entry).is_none();
        let released = if entries.clone().any(is_foreign) { self.shard.released().await? } else { Index::ZERO };
        for entry in entries.filter(|entry| entry.header.index > released.0 || !is_foreign(entry)) {
            if is_foreign(entry) || JournalRecord::of(entry).is_some_and(|it| each(it).is_none()) {
                let (shard, index) = (self.shard.id, entry.header.index);
                let what = format!(
                    "shard {shard} does not serve Kafka clients: entry {index} is from another client or a newer \
                     version, and will fill the log; lower kafka.shards, or upgrade this node"
                );
                log(Level::Error, format_args!("{what}"));
                self.is_unreadable.set(true);
                return Err(ResponseError::KafkaStorageError);
            }
        }
        Ok(())
    }
}

/// Appends to a journal during one term.
pub(super) struct JournalWriter {
    pub(super) journal: Journal,
    term: Term,
    next_header: Cell<JournalHeader>,
    /// The entry at which the journal's offsets and times began anew, or 0.
    pub(super) start: Index,
    /// Records and bytes after the last snapshot.
    since_snapshot: Cell<(usize, usize)>,
    snapshot_wanted: Notify,
    /// An instant, and the commit index before it.
    age_mark: Cell<Option<(Instant, Index)>>,
    /// The last snapshot that is known to be committed. Changes after each attempt to write a wanted one.
    committed_snapshot: watch::Sender<Index>,
}

impl JournalWriter {
    /// Waits until the entries of earlier leaders are committed, and computes the state from them.
    pub(super) async fn recover<S: JournalState>(journal: &Journal, term: Term) -> KafkaResult<(JournalWriter, S)> {
        let load = async {
            let status = journal.shard.status().await?;
            if status.commit < status.last.index {
                journal.shard.await_entries(status.last.index, 1).await?;
            }
            journal.load(status.last.index).await
        };
        let (state, header) = tokio::select! {
            biased;
            () = journal.await_loss(term) => return Err(ResponseError::NotLeaderOrFollower),
            loaded = load => loaded?,
        };
        let writer = JournalWriter {
            journal: journal.clone(),
            term,
            next_header: Cell::new(header.of_term(term)),
            start: Index::ZERO,
            // Short terms must not postpone snapshots for ever.
            since_snapshot: Cell::new((RECORDS_PER_SNAPSHOT - 1, 0)),
            snapshot_wanted: Notify::new(),
            age_mark: Cell::default(),
            committed_snapshot: watch::Sender::new(Index(header.snapshot)),
        };
        Ok((writer, state))
    }

    /// Commits a snapshot from which offsets and times begin anew. Searches ignore all earlier records.
    pub(super) async fn restart(&mut self, snapshot: &[u8]) -> KafkaResult<()> {
        let header = JournalHeader { end_offset: 0, timestamp_max: 0, appended_ms: 0, ..self.next_header() };
        self.start = self.append_snapshot(JournalHeader { base_offset: 0, ..header.in_version_2() }, snapshot).await?;
        Ok(())
    }

    /// Commits a snapshot. A log that is full for other records accepts it.
    pub(super) async fn append_snapshot(&self, header: JournalHeader, snapshot: &[u8]) -> KafkaResult<Index> {
        let index = self.submit(header, &[snapshot], true, Acks::Quorum).await?;
        // A release that waits for a wanted snapshot goes on only after that one.
        self.committed_snapshot.send_if_modified(|committed| {
            *committed = index;
            false
        });
        Ok(index)
    }

    /// Releases all entries before the last committed snapshot, whatever their age.
    pub(super) async fn release_to_snapshot(&self) -> KafkaResult<()> {
        let snapshot = *self.committed_snapshot.borrow();
        self.journal.shard.release(Index(snapshot.0.saturating_sub(1))).await
    }

    /// Finds the first committed record whose header `is_reached` accepts, as it does all later ones.
    pub(super) async fn search(
        &self,
        is_reached: impl Fn(&JournalHeader) -> bool,
    ) -> KafkaResult<Option<JournalRecord>> {
        let is_found = |entry: &LogEntry| {
            let record = JournalRecord::of(entry)?;
            Some(record.index >= self.start && is_reached(&record.header))
        };
        let (_, found) = self.journal.shard.search(is_found).await?;
        Ok(found.as_ref().and_then(JournalRecord::of))
    }

    /// Fails unless a majority confirms that this writer's term lasts.
    pub(super) async fn confirm(&self) -> KafkaResult<()> {
        self.journal.shard.confirm_leadership().await?;
        let is_same = self.journal.status.borrow().is_some_and(|status| status.term == self.term);
        if is_same { Ok(()) } else { Err(ResponseError::NotLeaderOrFollower) }
    }

    /// Waits until a record of this writer is committed. Fails if another leader has replaced it.
    pub(super) async fn await_commit(&self, index: Index) -> KafkaResult<()> {
        let page = self.journal.shard.await_entries(index, 1).await?;
        let is_own = page.entries.first().is_some_and(|entry| entry.header.term == self.term.0);
        if is_own { Ok(()) } else { Err(ResponseError::NotLeaderOrFollower) }
    }

    /// Returns the header of the next record, as if that held no Kafka records.
    pub(super) fn next_header(&self) -> JournalHeader {
        self.next_header.get()
    }

    /// Waits for writes that fit one record, and appends snapshots meanwhile. Returns `None` once the term has ended.
    pub(super) async fn next_writes<T, R>(
        &self,
        queue: &WriteQueue<T, R>,
        snapshot: impl Fn() -> Vec<u8>,
    ) -> Option<Vec<QueuedWrite<T, R>>> {
        let append_snapshot = async |acks| self.submit(self.next_header(), &[&snapshot()], true, acks).await;
        let (records, bytes) = self.since_snapshot.get();
        if records >= RECORDS_PER_SNAPSHOT || bytes >= BYTES_PER_SNAPSHOT {
            // No write waits for its commit: a record that names this snapshot can only commit after it.
            let _ = append_snapshot(Acks::None).await;
        }
        loop {
            tokio::select! {
                biased;
                () = self.journal.await_loss(self.term) => break,
                () = self.snapshot_wanted.notified() => {}
                writes = queue.pop(BODY_BYTES_MAX) => return Some(writes),
            }
            let appended = append_snapshot(Acks::Quorum).await;
            self.committed_snapshot.send_modify(|index| *index = appended.unwrap_or(*index));
        }
        queue.close();
        None
    }

    /// Makes [`JournalWriter::next_writes`] append a snapshot soon.
    pub(super) fn request_snapshot(&self) {
        self.snapshot_wanted.notify_one();
    }

    /// Appends a record. After an error, the record is not in the log, or no later one of this writer counts.
    pub(super) async fn append(&self, header: JournalHeader, body: &[&[u8]], acks: Acks) -> KafkaResult<Index> {
        self.submit(header, body, false, acks).await
    }

    async fn submit(&self, header: JournalHeader, body: &[&[u8]], is_snapshot: bool, acks: Acks) -> KafkaResult<Index> {
        let payload = [&[bytemuck::bytes_of(&header)], body].concat().concat();
        let id = self.journal.shard.submit(&payload, if is_snapshot { SNAPSHOT_SERIAL } else { 0 }, acks).await?;
        if id.term != self.term {
            return Err(ResponseError::NotLeaderOrFollower);
        }
        self.next_header.set(JournalRecord { index: id.index, header, is_snapshot, body: Bytes::new() }.next_header());
        let (records, bytes) = self.since_snapshot.get();
        self.since_snapshot.set(if is_snapshot { (0, 0) } else { (records + 1, bytes + payload.len()) });
        Ok(id.index)
    }

    /// Releases entries whenever the lane or `pressure` requests it. Releases none while `retention_ms` returns `None`.
    /// Entries expire by the time of day in `time_ms`. `changes` reports that the retention may have changed.
    pub(super) async fn run_releases(
        &self,
        retention_ms: impl Fn() -> Option<u64>,
        time_ms: &Cell<u64>,
        mut changes: watch::Receiver<()>,
        mut pressure: watch::Receiver<bool>,
    ) -> Infallible {
        let (mut released, mut pause) = (Index::ZERO, RETRY_PAUSE);
        loop {
            self.journal.await_release_request(&pressure).await;
            if let Some(searched_ms) = retention_ms()
                && let Ok(first_needed) = self.first_needed(searched_ms, time_ms.get()).await
                // During the search, the shard may have got a topic or a longer retention, and records under it.
                && retention_ms() == Some(searched_ms)
                && first_needed > released.next()
                && self.journal.shard.release(first_needed.previous()).await.is_ok()
            {
                released = first_needed.previous();
            }
            // The request lasts if records must be kept, or if a follower is impaired for another reason.
            let period =
                RELEASE_PERIOD.max(Duration::from_millis(retention_ms().unwrap_or(0) / SEARCHES_PER_RETENTION));
            let is_pressing = *pressure.borrow_and_update();
            let is_over = tokio::select! {
                _ = self.journal.await_status(|status| !status.release_due), if !is_pressing => true,
                Ok(()) = pressure.changed() => true,
                Ok(()) = changes.changed() => true,
                () = sleep(pause) => false,
            };
            pause = if is_over { RETRY_PAUSE } else { (2 * pause).min(period) };
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns an entry that is older than `age` by this process's own clock, or 0. A journal's times never fall, so
    /// a wall clock that was ahead would keep all later records.
    async fn aged_through(&self, age: Duration) -> KafkaResult<Index> {
        let mark = self.age_mark.get();
        if mark.is_some_and(|(at, _)| at.elapsed() < age) {
            return Ok(Index::ZERO);
        }
        let commit = self.journal.shard.status().await?.commit;
        self.age_mark.set(Some((Instant::now(), commit)));
        Ok(mark.map_or(Index::ZERO, |(_, index)| index))
    }

    /// Returns the first entry that the state or the retention needs. Writes a snapshot if that makes it a later one.
    async fn first_needed(&self, retention_ms: u64, time_ms: u64) -> KafkaResult<Index> {
        let expired_ms = time_ms.saturating_sub(retention_ms);
        let aged = self.aged_through(Duration::from_millis(retention_ms)).await?;
        let first_retained = async || match retention_ms {
            0 => Ok(None),
            _ => match self.search(|it| it.appended_ms > expired_ms).await {
                // A damaged entry stops every search until it has expired.
                Err(ResponseError::KafkaStorageError) => Ok(Some(aged)),
                searched => searched.map(|found| found.map(|it| it.index.max(aged))),
            },
        };
        let mut committed = self.committed_snapshot.subscribe();
        let mut retained = first_retained().await?;
        if retained.is_none_or(|retained| *committed.borrow() < retained) {
            self.request_snapshot();
            let _ = committed.changed().await;
            // Records may have been appended between the search and the snapshot.
            retained = first_retained().await?;
        }
        let snapshot = *committed.borrow();
        Ok(retained.map_or(snapshot, |retained| retained.min(snapshot)))
    }
}
