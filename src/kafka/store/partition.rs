//! A partition that producers write. Its leader assigns consecutive offsets, and stores them in the batches.
//!
//! The gateways of followers do nothing. A new leader recovers the next offset and the producers from the journal.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::convert::Infallible;
use std::rc::{Rc, Weak};

use kafka_protocol::ResponseError;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::journal::{Journal, JournalHeader, JournalRecord, JournalWriter, RETRY_PAUSE, encode};
use super::producers::{ProducerTable, StagedProducers};
use super::queue::{QueueBudget, WriteQueue};
use super::{FetchedBatches, FoundOffset, OffsetQuery};
use crate::kafka::codec::batch::{RecordBatch, set_base_offset};
use crate::kafka::{KafkaResult, wall_clock_ms};
use crate::types::{Acks, Index};

/// Positions that a partition remembers at least.
const POSITIONS_KEPT: usize = 1024;

pub(in crate::kafka) struct Partition {
    pub(in crate::kafka) journal: Journal,
    budget: QueueBudget,
    leader: RefCell<Option<Rc<PartitionLeader>>>,
}

/// A partition during one term in which this node leads.
pub(in crate::kafka) struct PartitionLeader {
    writer: JournalWriter,
    /// Checked batches. The result of each is its base offset.
    queue: WriteQueue<(Vec<u8>, Acks), i64>,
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
    pub(in crate::kafka) fn new(journal: Journal, budget: QueueBudget) -> Partition {
        Partition { journal, budget, leader: RefCell::default() }
    }

    pub(in crate::kafka) fn leader(&self) -> KafkaResult<Rc<PartitionLeader>> {
        self.leader.borrow().clone().ok_or(ResponseError::NotLeaderOrFollower)
    }

    /// Serves the partition in every term in which this node leads.
    pub(in crate::kafka) async fn run(&self, retention_ms: impl Fn() -> Option<u64>) -> Infallible {
        loop {
            let term = self.journal.await_leadership().await;
            let Ok((writer, producers)) = JournalWriter::recover(&self.journal, term).await else {
                sleep(RETRY_PAUSE).await;
                continue;
            };
            let leader = Rc::new(PartitionLeader {
                high_watermark: Cell::new(writer.next_header().end_offset),
                writer,
                queue: WriteQueue::new(self.budget.clone()),
                uncommitted: watch::Sender::default(),
                fetches: RefCell::default(),
                positions: RefCell::default(),
            });
            self.leader.replace(Some(Rc::clone(&leader)));
            tokio::select! {
                () = leader.run_appends(producers) => {}
                _ = leader.track_commits() => {}
                _ = leader.writer.run_releases(&retention_ms) => {}
            }
            self.leader.take();
            leader.wake_fetches();
        }
    }
}

impl PartitionLeader {
    /// Queues a batch at once. The future returns its base offset when it is as durable as `acks` says.
    pub(in crate::kafka) fn produce(
        &self,
        batch: RecordBatch<'_>,
        acks: Acks,
    ) -> impl Future<Output = KafkaResult<i64>> + use<> {
        self.queue.push((batch.bytes().to_vec(), acks), batch.bytes().len())
    }

    async fn run_appends(&self, mut producers: ProducerTable) {
        while let Some(mut writes) = self.writer.next_writes(&self.queue, || encode(&producers)).await {
            let needs_quorum = writes.iter().any(|write| write.content.1 == Acks::Quorum);
            let (mut header, mut staged) = (self.writer.next_header(), StagedProducers::default());
            let (mut body, mut offsets) = (Vec::new(), Vec::new());
            for (bytes, _) in writes.iter_mut().map(|write| &mut write.content) {
                let offset = header.end_offset;
                set_base_offset(bytes, offset);
                let batch = RecordBatch::all_in(bytes).next().expect("the batch was checked");
                let earlier = batch.sequence().map_or(Ok(None), |it| producers.stage(&mut staged, it, offset));
                if earlier == Ok(None) {
                    header.end_offset = batch.end_offset();
                    header.timestamp_max = header.timestamp_max.max(batch.timestamp_max());
                    header.appended_ms = header.appended_ms.max(wall_clock_ms());
                    body.push(batch.bytes());
                }
                offsets.push(earlier.map(|earlier| earlier.unwrap_or(offset)));
            }
            // Even an empty record is appended. Its commit proves that the originals of duplicates are committed, and
            // that no other leader has received the batches that seem to be missing.
            let appended = self.append(header, &body, needs_quorum).await;
            if appended.is_ok() {
                producers.extend(staged);
            }
            for (write, offset) in writes.into_iter().zip(offsets) {
                let _ = write.reply.send(appended.and(offset));
            }
        }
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

    pub(super) async fn fetch(&self, offset: i64, bytes_max: usize) -> KafkaResult<FetchedBatches> {
        if !(0..=self.writer.next_header().end_offset).contains(&offset) {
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
        let found = self.writer.journal.search(|header| header.end_offset > offset).await?;
        let found = found.filter(|record| record.header.base_offset <= offset);
        self.read(found.ok_or(ResponseError::OffsetOutOfRange)?.index, offset, bytes_max).await
    }

    /// Reads batches from `offset` on, which is in the entry `from` or a later one.
    async fn read(&self, from: Index, mut offset: i64, bytes_max: usize) -> KafkaResult<FetchedBatches> {
        let (high_watermark, mut bytes) = (self.high_watermark.get(), Vec::new());
        let append = |batch: RecordBatch<'_>| {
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
        Ok(FetchedBatches { has_records: !bytes.is_empty(), has_more: offset < high_watermark, bytes, high_watermark })
    }

    /// Passes the batches from the entry `from` on to `each`, until that returns false, or up to `end_offset`. Expects
    /// to read `bytes`. Returns the entry at which another scan would continue.
    async fn scan(
        &self,
        mut from: Index,
        end_offset: i64,
        mut bytes: usize,
        mut each: impl FnMut(RecordBatch<'_>) -> bool,
    ) -> KafkaResult<Index> {
        loop {
            let page = self.writer.journal.shard.read(from, bytes).await?;
            for record in page.entries.iter().filter_map(JournalRecord::of).filter(|record| !record.is_snapshot) {
                if record.header.base_offset >= end_offset || !RecordBatch::all_in(&record.body).all(&mut each) {
                    return Ok(record.index);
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

    pub(super) async fn find_offset(&self, query: OffsetQuery) -> KafkaResult<FoundOffset> {
        self.writer.confirm().await?;
        let (journal, high_watermark) = (&self.writer.journal, self.high_watermark.get());
        match query {
            OffsetQuery::Latest => Ok(FoundOffset::at(high_watermark)),
            OffsetQuery::Earliest => {
                let first = journal.search(|_| true).await?;
                Ok(FoundOffset::at(first.map_or(high_watermark, |record| record.header.base_offset)))
            }
            OffsetQuery::Timestamp(timestamp) => {
                let mut found = None;
                if let Some(first) = journal.search(|header| header.timestamp_max >= timestamp).await? {
                    let is_earlier = |batch: RecordBatch<'_>| {
                        found = batch.first_since(timestamp);
                        found.is_none()
                    };
                    self.scan(first.index, high_watermark, usize::MAX, is_earlier).await?;
                }
                Ok(found.map_or(FoundOffset::NONE, |(offset, timestamp)| FoundOffset { offset, timestamp }))
            }
        }
    }
}
