//! A partition that producers write. Its leader assigns consecutive offsets, and stores them in the batches. Only the
//! first record after a restore leaves a gap, which [`super::raise`] explains.
//!
//! The gateways of followers do nothing. A new leader recovers the next offset and the producers from the journal.
//!
//! The shard of a deleted topic begins another *generation*: its leader writes a snapshot without producers, from which
//! offsets begin at 0. A leader serves clients only while its journal and its copy of the catalog agree on the
//! generation, so no client reaches the records of another topic. [`super::deletions`] has these rules.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::convert::Infallible;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;
use tokio::time::sleep;

use super::catalog::Catalog;
use super::deletions::LeaderDuty;
use super::journal::{BODY_BYTES_MAX, BatchPart, Journal, JournalHeader, JournalRecord, JournalWriter, RETRY_PAUSE};
use super::producers::{PartitionState, StagedProducers};
use super::queue::{QueueBudget, WriteQueue};
use super::share::LaneShare;
use super::{FetchedBatches, FoundOffset, OffsetQuery};
use crate::kafka::codec::batch::{RecordBatch, set_base_offset};
use crate::kafka::codec::compression::RecordBuffer;
use crate::kafka::{KafkaResult, TimeBounds};
use crate::types::{Acks, ClusterLevel, Index, Term};
use crate::wire::client::GatewayReport;

/// Time for which the first offset may be outdated in responses.
const START_OFFSET_PERIOD: Duration = Duration::from_secs(1);

/// Pause between attempts to begin a generation in a log without any room.
const RESTART_PAUSE: Duration = Duration::from_millis(100);

/// Positions that a partition remembers at least.
const POSITIONS_KEPT: usize = 1024;

pub(in crate::kafka) struct Partition {
    pub(in crate::kafka) journal: Journal,
    catalog: Rc<Catalog>,
    budget: QueueBudget,
    share: Rc<LaneShare>,
    /// Whether the topic's share of the log needs the release of expired records.
    pressure: watch::Sender<bool>,
    leader: watch::Sender<Option<Rc<PartitionLeader>>>,
}

/// A checked batch on its way to the log.
pub(in crate::kafka) struct ProducedBatch {
    pub(in crate::kafka) bytes: Vec<u8>,
    pub(in crate::kafka) timestamp_max: i64,
    pub(in crate::kafka) acks: Acks,
    /// Whether an earlier batch of the producer was rejected on the same connection, or may still be.
    pub(in crate::kafka) is_behind: bool,
}

/// A partition during one term in which this node leads.
pub(in crate::kafka) struct PartitionLeader {
    writer: JournalWriter,
    generation: u64,
    /// The lowest offset for a new record.
    offset_floor: i64,
    /// The result of each batch is its base offset.
    queue: WriteQueue<ProducedBatch, i64>,
    /// The first index of the log and its first offset, when they were last looked up.
    start: Cell<Option<(Index, i64)>>,
    start_wanted: Notify,
    /// The offset after the last record that is known to be committed.
    high_watermark: Cell<i64>,
    /// Index and end offset of the last record that was acknowledged before its commit.
    uncommitted: watch::Sender<(Index, i64)>,
    /// Fetches that wait for a higher watermark.
    fetches: RefCell<Vec<Weak<Notify>>>,
    positions: RefCell<PositionCache>,
}

/// The index at which to read for each offset that consumers probably fetch next. It saves them a search.
#[derive(Default)]
struct PositionCache {
    newer: HashMap<i64, Index>,
    older: HashMap<i64, Index>,
}

impl PositionCache {
    fn insert(&mut self, offset: i64, index: Index) {
        if self.newer.len() == POSITIONS_KEPT {
            self.older = std::mem::take(&mut self.newer);
        }
        let newest = self.get(offset).map_or(index, |known| known.max(index));
        self.newer.insert(offset, newest);
    }

    fn get(&self, offset: i64) -> Option<Index> {
        self.newer.get(&offset).or_else(|| self.older.get(&offset)).copied()
    }
}

impl Partition {
    pub(in crate::kafka) fn new(
        journal: Journal,
        catalog: Rc<Catalog>,
        budget: QueueBudget,
        share: Rc<LaneShare>,
    ) -> Partition {
        Partition {
            journal,
            catalog,
            budget,
            share,
            pressure: watch::Sender::default(),
            leader: watch::Sender::new(None),
        }
    }

    pub(in crate::kafka) fn leader(&self) -> KafkaResult<Rc<PartitionLeader>> {
        let leader = self.leader.borrow().clone();
        leader.filter(|it| self.duty(it.generation) == LeaderDuty::Serve).ok_or(ResponseError::NotLeaderOrFollower)
    }

    /// Returns the next step of a leader whose journal has this generation.
    fn duty(&self, generation: u64) -> LeaderDuty {
        LeaderDuty::of(generation, self.generation())
    }

    /// Returns the shard's generation according to this node's copy of the catalog.
    fn generation(&self) -> u64 {
        self.catalog.generation(self.journal.shard.id)
    }

    /// Returns whether this node leads the shard, but cannot serve the partition yet.
    pub(in crate::kafka) fn is_recovering(&self) -> bool {
        self.leader().is_err() && self.journal.status().is_some_and(|status| status.takes_records)
    }

    /// Waits until this node serves the partition.
    pub(in crate::kafka) async fn await_recovery(&self) {
        let generation = self.generation();
        let _ = self.leader.subscribe().wait_for(|it| it.as_ref().is_some_and(|it| it.generation >= generation)).await;
    }

    /// Returns the generation that is committed in this node's copy of the journal.
    pub(in crate::kafka) async fn committed_generation(&self) -> KafkaResult<u64> {
        self.journal.load_snapshot::<PartitionState>().await.map(|state| state.generation)
    }

    /// Follows the topic's retention and its share of the log. The lane reports both with the shard's health.
    pub(in crate::kafka) async fn report_retention(&self) {
        let shard = &self.journal.shard;
        let (mut changes, mut reported) = (self.catalog.shard_changes(shard.id), GatewayReport::default());
        let mut measurements = self.share.measurements();
        loop {
            let topic = self.catalog.retention_of(shard.id);
            let mut report = topic.map_or_else(GatewayReport::default, |(name, ms)| GatewayReport::of_topic(&name, ms));
            let sharing = self.catalog.topic_in_share(shard.id);
            let is_pressing = sharing.is_some() && measurements.borrow().is_pressing();
            self.pressure.send_if_modified(|before| std::mem::replace(before, is_pressing) != is_pressing);
            report.share = match sharing {
                None => 0,
                Some(topic) if measurements.borrow().is_full_for(&topic) => GatewayReport::FULL_SHARE,
                Some(_) => GatewayReport::IN_SHARE,
            };
            if report != reported {
                shard.report(&report).await;
                reported = report;
            }
            tokio::select! {
                Ok(()) = changes.changed() => {}
                Ok(()) = measurements.changed() => {}
                else => return,
            }
        }
    }

    /// Serves the partition in every term in which this node leads. `await_catalog` waits until this node's copy of the
    /// catalog has all changes before an instant.
    pub(in crate::kafka) async fn run(&self, await_catalog: impl AsyncFn(Instant)) -> Infallible {
        loop {
            let term = self.journal.await_leadership().await;
            match self.recover(term).await {
                Ok((writer, state)) => self.serve(writer, state, await_catalog(Instant::now())).await,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Recovers the journal, and begins another generation if its topic is deleted.
    async fn recover(&self, term: Term) -> KafkaResult<(JournalWriter, PartitionState)> {
        let (mut writer, mut state) = JournalWriter::recover::<PartitionState>(&self.journal, term).await?;
        writer.start = state.start;
        while self.duty(state.generation) == LeaderDuty::Restart {
            let empty = PartitionState::of_generation(self.generation());
            match writer.restart(&empty.snapshot(true)).await {
                Ok(()) => {
                    state = empty;
                    // The deleted records would count against the share of the shard's next topic.
                    let _ = writer.release_to_snapshot().await;
                }
                Err(ResponseError::KafkaStorageError) => {
                    let _ = writer.release_to_snapshot().await;
                    sleep(RESTART_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
        state.start = writer.start;
        Ok((writer, state))
    }

    /// Serves clients until the term ends, or the topic is deleted. Releases nothing before the catalog is `current`:
    /// an earlier leader may have accepted records under a retention that this node has not heard of.
    async fn serve(&self, writer: JournalWriter, state: PartitionState, current: impl Future<Output = ()>) {
        let leader = Rc::new(PartitionLeader {
            high_watermark: Cell::new(writer.next_header().end_offset),
            writer,
            generation: state.generation,
            offset_floor: self.catalog.state().raised.floor,
            queue: WriteQueue::new(self.budget.clone()),
            start: Cell::default(),
            start_wanted: Notify::new(),
            uncommitted: watch::Sender::default(),
            fetches: RefCell::default(),
            positions: RefCell::default(),
        });
        self.leader.send_replace(Some(Rc::clone(&leader)));
        let mut changes = self.catalog.shard_changes(self.journal.shard.id);
        let retention_changes = changes.clone();
        let run_releases = async {
            let pressure = self.pressure.subscribe();
            self.journal.await_release_request(&pressure).await;
            current.await;
            let time_ms = &self.catalog.agreed_time_ms;
            leader.writer.run_releases(|| self.retention_ms(&leader), time_ms, retention_changes, pressure).await
        };
        tokio::select! {
            () = leader.run_appends(state, &self.catalog, &self.share) => {}
            _ = leader.track_commits() => {}
            _ = leader.track_start_offset() => {}
            _ = run_releases => {}
            _ = changes.wait_for(|()| self.duty(leader.generation) == LeaderDuty::Restart) => {}
        }
        self.leader.send_replace(None);
        leader.queue.close();
        leader.wake_fetches();
    }

    /// Returns the retention of the leader's records. `None` while this node does not know their topic.
    fn retention_ms(&self, leader: &PartitionLeader) -> Option<u64> {
        if self.duty(leader.generation) != LeaderDuty::Serve {
            return None;
        }
        let is_empty = leader.writer.next_header().end_offset == 0;
        self.catalog.retention_of(self.journal.shard.id).map(|(_, retention_ms)| retention_ms).or(is_empty.then_some(0))
    }
}

impl PartitionLeader {
    /// Queues a batch at once. The future returns its base offset when it is as durable as its `acks` says.
    /// A batch of more than [`BODY_BYTES_MAX`] gives the journal version 2.
    pub(in crate::kafka) fn produce(&self, batch: ProducedBatch) -> impl Future<Output = KafkaResult<i64>> + use<> {
        let len_bytes = batch.bytes.len();
        self.queue.push(batch, len_bytes)
    }

    fn snapshot(&self, state: &PartitionState, catalog: &Catalog) -> Vec<u8> {
        let has_version_2 = self.writer.next_header().has_version_2();
        match catalog.level.get() {
            ClusterLevel::Last => state.snapshot(has_version_2),
            ClusterLevel::Own => state.extended_snapshot(has_version_2),
        }
    }

    async fn run_appends(&self, mut state: PartitionState, catalog: &Catalog, share: &LaneShare) {
        let writer = &self.writer;
        while let Some(mut writes) = writer.next_writes(&self.queue, || self.snapshot(&state, catalog)).await {
            state.follows_deletion = catalog.has_deleted_topic();
            let needs_quorum = writes.iter().any(|write| write.content.acks == Acks::Quorum);
            let len_bytes: usize = writes.iter().map(|write| write.content.bytes.len()).sum();
            let room = share.admit(writer.journal.shard.id, len_bytes as u64).await;
            let now_ms = TimeBounds::now().latest_ms;
            let (mut header, mut staged) = (writer.next_header(), StagedProducers::default());
            let (mut body, mut offsets) = (Vec::new(), Vec::new());
            for produced in writes.iter_mut().map(|write| &mut write.content) {
                let offset = header.end_offset.max(self.offset_floor);
                set_base_offset(&mut produced.bytes, offset);
                let batch = RecordBatch::beginning_of(&produced.bytes).expect("the batch was checked");
                let checked =
                    batch.sequence().map_or(Ok(None), |it| state.check(&staged, it, produced.is_behind, now_ms));
                // A duplicate needs no room.
                let earlier = if matches!(checked, Ok(Some(_))) { checked } else { room.and(checked) };
                if earlier == Ok(None) {
                    if let Some(sequence) = batch.sequence() {
                        state.stage(&mut staged, sequence, offset);
                    }
                    header.end_offset = batch.end_offset();
                    header.timestamp_max = header.timestamp_max.max(produced.timestamp_max);
                    header.appended_ms = header.appended_ms.max(now_ms);
                    body.push(batch.bytes());
                }
                offsets.push(earlier.map(|earlier| earlier.unwrap_or(offset)));
            }
            // Even an empty record is appended. Its commit proves that the originals of duplicates are committed, and
            // that no other leader has received the batches that seem to be missing.
            let appended = match body[..] {
                // Producers that keep sending must not fill the log beyond the share with empty records.
                [] if room.is_err() && offsets.iter().all(Result::is_err) => writer.confirm().await,
                [batch] if batch.len() > BODY_BYTES_MAX => self.append_in_parts(header, batch, needs_quorum).await,
                _ => self.append(header, &body, needs_quorum).await,
            };
            if appended.is_ok() {
                state.extend(staged, header.appended_ms);
            }
            for (write, offset) in writes.into_iter().zip(offsets) {
                let _ = write.reply.send(appended.and(offset));
            }
        }
    }

    /// Appends a batch that is longer than a record. Its tail comes first, because a tail without a head does no harm.
    async fn append_in_parts(&self, header: JournalHeader, batch: &[u8], needs_quorum: bool) -> KafkaResult<()> {
        let (head, tail) = batch.split_at(BODY_BYTES_MAX - size_of::<u64>());
        let mut tail_header = self.writer.next_header().holding(BatchPart::Tail);
        // A retention keeps both parts equally long.
        tail_header.appended_ms = header.appended_ms;
        let tail_index = self.writer.append(tail_header, &[tail], Acks::None).await?;
        self.append(header.holding(BatchPart::Head), &[head, &tail_index.0.to_le_bytes()], needs_quorum).await
    }

    async fn append(&self, header: JournalHeader, body: &[&[u8]], needs_quorum: bool) -> KafkaResult<()> {
        let index = self.writer.append(header, body, if needs_quorum { Acks::Quorum } else { Acks::Leader }).await?;
        self.positions.borrow_mut().insert(header.base_offset, index);
        if needs_quorum {
            self.raise_high_watermark(header.end_offset);
        } else {
            self.uncommitted.send_replace((index, header.end_offset));
        }
        Ok(())
    }

    /// Raises the high watermark when records commit that were acknowledged before.
    async fn track_commits(&self) -> Infallible {
        let mut uncommitted = self.uncommitted.subscribe();
        loop {
            let (index, end_offset) = *uncommitted.borrow_and_update();
            if end_offset <= self.high_watermark.get() {
                let _ = uncommitted.changed().await;
            } else if self.writer.await_commit(index).await.is_ok() {
                self.raise_high_watermark(end_offset);
            } else {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    fn raise_high_watermark(&self, offset: i64) {
        self.high_watermark.update(|before| before.max(offset));
        self.wake_fetches();
    }

    /// Notifies `fetch` once, when the high watermark rises or the term ends.
    pub(in crate::kafka) fn notify_of_change(&self, fetch: &Rc<Notify>) {
        let mut fetches = self.fetches.borrow_mut();
        fetches.retain(|fetch| fetch.strong_count() > 0);
        fetches.push(Rc::downgrade(fetch));
    }

    fn wake_fetches(&self) {
        self.fetches.take().iter().filter_map(Weak::upgrade).for_each(|fetch| fetch.notify_one());
    }

    /// Returns the first offset that the log held a moment ago, or 0 before the first lookup.
    pub(in crate::kafka) fn start_offset(&self) -> i64 {
        self.start_wanted.notify_one();
        self.start.get().map_or(0, |(_, offset)| offset)
    }

    /// Keeps the first offset current while clients want it. The lane does not report that it drops entries.
    async fn track_start_offset(&self) -> Infallible {
        loop {
            self.start_wanted.notified().await;
            let _ = self.find_start_offset().await;
            sleep(START_OFFSET_PERIOD).await;
        }
    }

    async fn find_start_offset(&self) -> KafkaResult<i64> {
        let first_index = self.writer.journal.shard.first_index().await?;
        if let Some((_, offset)) = self.start.get().filter(|(index, _)| *index == first_index) {
            return Ok(offset);
        }
        let high_watermark = self.high_watermark.get();
        let offset = match self.writer.search(|_| true).await? {
            // The log has dropped the batch's tail.
            Some(first) if first.header.holds(BatchPart::Head) => first.header.end_offset,
            Some(first) => first.header.base_offset,
            None => high_watermark,
        };
        self.start.set(Some((first_index, offset)));
        Ok(offset)
    }

    pub(super) async fn fetch(&self, offset: i64, bytes_max: usize) -> KafkaResult<FetchedBatches> {
        if self.start.get().is_none() {
            let _ = self.find_start_offset().await;
        }
        let fetched = self.find_and_read(offset, bytes_max).await;
        // Another topic may have the shard by now.
        if self.queue.is_closed() {
            return Err(ResponseError::NotLeaderOrFollower);
        }
        Ok(FetchedBatches { start_offset: self.start_offset(), ..fetched? })
    }

    async fn find_and_read(&self, offset: i64, bytes_max: usize) -> KafkaResult<FetchedBatches> {
        if !(0..=self.writer.next_header().end_offset.max(self.offset_floor)).contains(&offset) {
            // The consumer may have read more from a newer leader. It would lose its position.
            self.writer.confirm().await?;
            return Err(ResponseError::OffsetOutOfRange);
        }
        let high_watermark = self.high_watermark.get();
        if offset >= high_watermark || bytes_max == 0 {
            return Ok(FetchedBatches { high_watermark, ..FetchedBatches::default() });
        }
        let cached = self.positions.borrow().get(offset);
        if let Some(index) = cached
            && let Ok(fetched) = self.read(index, offset, bytes_max).await
        {
            return Ok(fetched);
        }
        let found = self.writer.search(|header| header.end_offset > offset).await?;
        let found = found.ok_or(ResponseError::OffsetOutOfRange)?;
        // A gap after the first offset has records that a restore has lost.
        if offset < found.header.base_offset && offset < self.find_start_offset().await? {
            return Err(ResponseError::OffsetOutOfRange);
        }
        self.read(found.index, offset, bytes_max).await
    }

    /// Reads batches from `offset` on, which is in the entry `from` or a later one.
    async fn read(&self, from: Index, mut offset: i64, bytes_max: usize) -> KafkaResult<FetchedBatches> {
        let (high_watermark, mut bytes) = (self.high_watermark.get(), Vec::new());
        let append = async |batch: RecordBatch<'_>| {
            if batch.end_offset() > offset {
                if !bytes.is_empty() && bytes.len() + batch.bytes().len() > bytes_max {
                    return false;
                }
                bytes.extend_from_slice(batch.bytes());
                offset = batch.end_offset();
            }
            true
        };
        let next = self.scan(from, high_watermark, bytes_max, append).await?;
        self.positions.borrow_mut().insert(offset, next);
        let has_more = offset < high_watermark;
        Ok(FetchedBatches { bytes, has_more, high_watermark, ..FetchedBatches::default() })
    }

    /// Passes the batches from the entry `from` on to `each`, until that returns false, or up to `end_offset`. Expects
    /// to read `bytes`. Returns the entry at which another scan would continue.
    async fn scan(
        &self,
        mut from: Index,
        end_offset: i64,
        mut bytes: usize,
        mut each: impl AsyncFnMut(RecordBatch<'_>) -> bool,
    ) -> KafkaResult<Index> {
        loop {
            let page = self.writer.journal.shard.read(from, bytes).await?;
            let records = page.entries.iter().filter_map(JournalRecord::of);
            for record in records.filter(|record| record.header.base_offset < record.header.end_offset) {
                if record.header.base_offset >= end_offset {
                    return Ok(record.index);
                }
                for batch in RecordBatch::all_in(&self.batches_of(&record).await?) {
                    if !each(batch).await {
                        return Ok(record.index);
                    }
                }
                if record.header.end_offset >= end_offset {
                    return Ok(record.index.next());
                }
                bytes = bytes.saturating_sub(record.body.len());
            }
            from = page.next;
            if from > page.commit {
                return Ok(from);
            }
        }
    }

    /// Returns the whole batches of a record that has offsets.
    async fn batches_of(&self, record: &JournalRecord) -> KafkaResult<Bytes> {
        if !record.header.holds(BatchPart::Head) {
            return Ok(record.body.clone());
        }
        let (head, index) = record.body.split_last_chunk::<8>().ok_or(ResponseError::CorruptMessage)?;
        let page = self.writer.journal.shard.read(Index(u64::from_le_bytes(*index)), 1).await?;
        if page.entries.first().is_some_and(|tail| tail.is_lost()) {
            return Ok(Bytes::new());
        }
        let tail = page.entries.first().and_then(JournalRecord::of).ok_or(ResponseError::CorruptMessage)?;
        Ok([head, &tail.body].concat().into())
    }

    pub(super) async fn find_offset(&self, query: OffsetQuery) -> KafkaResult<FoundOffset> {
        self.writer.confirm().await?;
        let high_watermark = self.high_watermark.get();
        match query {
            OffsetQuery::Latest => Ok(FoundOffset::at(high_watermark)),
            OffsetQuery::Earliest => self.find_start_offset().await.map(FoundOffset::at),
            OffsetQuery::Timestamp(timestamp) => self.find_timestamp(timestamp, high_watermark).await,
            OffsetQuery::HighestTimestamp => match self.writer.search(|it| it.end_offset >= high_watermark).await? {
                Some(last) => self.find_timestamp(last.header.timestamp_max, high_watermark).await,
                None => Ok(FoundOffset::NONE),
            },
        }
    }

    async fn find_timestamp(&self, timestamp: i64, high_watermark: i64) -> KafkaResult<FoundOffset> {
        let reached = self.writer.search(|header| header.timestamp_max >= timestamp).await?;
        // The scan begins a record earlier: release 6ba5879 noted only the first timestamp of some compressed batches.
        let before = reached.map_or(high_watermark, |record| record.header.base_offset);
        let first_end = before.max(self.find_start_offset().await? + 1);
        let Some(first) = self.writer.search(|header| header.end_offset >= first_end).await? else {
            return Ok(FoundOffset::NONE);
        };
        let (mut found, mut buffer) = (None, RecordBuffer::default());
        let is_earlier = async |batch: RecordBatch<'_>| {
            if batch.is_compressed() {
                yield_now().await;
            }
            found = batch.first_since(timestamp, &mut buffer);
            found.is_none()
        };
        self.scan(first.index, high_watermark, 2 * BODY_BYTES_MAX, is_earlier).await?;
        Ok(found.map_or(FoundOffset::NONE, |(offset, timestamp)| FoundOffset { offset, timestamp }))
    }
}
