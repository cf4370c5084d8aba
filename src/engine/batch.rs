//! The batches in which an engine gets its safe records.

use core::fmt;
use core::iter::Peekable;
use core::ops::Deref;
use core::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::io;

use super::{Engine, SafeRecord, TakeoverError, TakeoverErrorKind};
use crate::log::bundle::{Bundle, BundledTransaction};
use crate::ring::trace::ApplyTrace;
use crate::types::{Epoch, ShardId, Stamp, Timestamp};

/// Consecutive safe records of one epoch, in the order of their stamps. It dereferences to a slice, which is never
/// empty and has at most [`TakeoverOptions::batch_records`](super::TakeoverOptions::batch_records) records. The records
/// are borrowed until [`Engine::apply_batch`] returns, and any thread may read them until then.
#[derive(Clone, Copy)]
pub struct SafeBatch<'a> {
    records: &'a [SafeRecord<'a>],
    progress: &'a ApplyProgress,
    trace: &'a ApplyTrace,
}

/// The signs of life of the applier, and the order to give up.
#[derive(Debug, Default)]
pub(crate) struct ApplyProgress {
    /// Counts the applier's steps other than records, such as the turns of its loop.
    steps: AtomicU64,
    /// Counts the records that the engine has applied.
    records: AtomicU64,
    /// The stamp of the last of these records. One batch of the applier can take minutes.
    epoch: AtomicU32,
    timestamp: AtomicU64,
    /// The number of the record in its batch for which `apply` has failed, counted from 1.
    failed_record: AtomicUsize,
    /// Whether the engine must get no further record.
    is_cut_off: AtomicBool,
    /// The number of records of a batch that `apply` had got when it was cut off.
    passed_records: AtomicUsize,
}

/// The reason why the engine has not got all safe records.
pub(super) enum ApplyHalt {
    Failed(TakeoverError),
    /// The applier was cut off after this record.
    CutOff(Stamp),
}

impl From<TakeoverError> for ApplyHalt {
    fn from(error: TakeoverError) -> ApplyHalt {
        ApplyHalt::Failed(error)
    }
}

/// The safe records that the applier has in hand, in the order of their stamps. Only one of the two kinds has any.
pub(super) struct SafeRecords<'a, B: Iterator> {
    pub(super) merged: &'a [(Stamp, ShardId, Box<[u8]>)],
    pub(super) bundles: Peekable<B>,
    /// The tables hold the records up to this stamp already.
    pub(super) known: Stamp,
}

/// Collects records, and passes them to the engine whenever it has enough.
pub(super) struct BatchCollector<'a, 'e, E> {
    engine: &'e mut E,
    progress: &'e ApplyProgress,
    trace: &'e ApplyTrace,
    records: Vec<SafeRecord<'a>>,
    records_max: usize,
    has_passed: bool,
}

/// The memory of a [`BatchCollector`] while it borrows no records.
#[derive(Debug)]
pub(super) struct BatchMemory {
    records: Vec<SafeRecord<'static>>,
    records_max: usize,
}

impl ApplyProgress {
    pub(super) fn cut_off(&self) {
        self.is_cut_off.store(true, Ordering::Relaxed);
    }

    #[cfg(feature = "client")]
    #[inline]
    pub(super) fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }

    pub(super) fn steps(&self) -> u64 {
        self.steps.load(Ordering::Relaxed) + self.records()
    }

    #[inline]
    pub(super) fn count_step(&self) {
        self.steps.store(self.steps.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn records(&self) -> u64 {
        self.records.load(Ordering::Relaxed)
    }

    /// The stamp of the last record that the engine has applied, or an earlier stamp.
    pub(super) fn last_record(&self) -> Stamp {
        let epoch = self.epoch.load(Ordering::Acquire);
        let timestamp = self.timestamp.load(Ordering::Acquire);
        let is_torn = self.epoch.load(Ordering::Relaxed) != epoch;
        Stamp::new(Epoch(epoch), Timestamp(if is_torn { 0 } else { timestamp }))
    }

    #[inline]
    fn begin_batch(&self, Epoch(epoch): Epoch) {
        if self.epoch.load(Ordering::Relaxed) != epoch {
            self.timestamp.store(0, Ordering::Relaxed);
            self.epoch.store(epoch, Ordering::Release);
        }
    }

    #[inline]
    fn note_applied(&self, records: u64, last: Timestamp) {
        self.records.store(records, Ordering::Relaxed);
        self.timestamp.store(last.0, Ordering::Release);
    }
}

impl<'a> SafeBatch<'a> {
    /// Passes the records to `apply`. Each call has the takeover's whole timeout, and an error names its record.
    #[inline]
    pub(crate) fn apply_each(self, mut apply: impl FnMut(SafeRecord<'a>) -> io::Result<()>) -> io::Result<()> {
        let enter = self.trace.by_record();
        for (at, record) in self.records.iter().enumerate() {
            enter(record.stamp.timestamp);
            apply(*record).inspect_err(|_| self.progress.failed_record.store(at + 1, Ordering::Relaxed))?;
            self.progress.note_applied(self.progress.records() + 1, record.stamp.timestamp);
            if self.progress.is_cut_off.load(Ordering::Relaxed) && at + 1 < self.records.len() {
                self.progress.passed_records.store(at + 1, Ordering::Relaxed);
                return Err(io::ErrorKind::Interrupted.into());
            }
        }
        Ok(())
    }

    /// Returns the reason why the engine has not applied this whole batch.
    #[cold]
    fn halt(&self, error: &io::Error) -> ApplyHalt {
        // A takeover that is ending for another reason blames no record.
        if self.progress.is_cut_off.load(Ordering::Relaxed) {
            self.trace.leave();
        }
        match self.progress.passed_records.load(Ordering::Relaxed).checked_sub(1) {
            Some(at) => ApplyHalt::CutOff(self.records[at].stamp),
            None => TakeoverErrorKind::Engine.error(self.explain(error)).into(),
        }
    }

    /// Describes the error with which the engine has refused this batch.
    #[cold]
    fn explain(&self, error: &io::Error) -> String {
        if let Some(at) = self.progress.failed_record.load(Ordering::Relaxed).checked_sub(1) {
            let SafeRecord { stamp, stream, .. } = self.records[at];
            return format!("the engine's `apply` has failed: {error} (record {stamp} of stream {stream})");
        }
        let first = self.records[0].stamp;
        let last = self.records[self.records.len() - 1].stamp;
        format!("the engine's `apply_batch` has failed: {error} (records {first} to {last})")
    }
}

impl<'a> Deref for SafeBatch<'a> {
    type Target = [SafeRecord<'a>];

    #[inline]
    fn deref(&self) -> &[SafeRecord<'a>] {
        self.records
    }
}

impl fmt::Debug for SafeBatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.records.fmt(f)
    }
}

/// Empties a list, and keeps its memory for records with another lifetime.
fn reuse<'b>(mut records: Vec<SafeRecord<'_>>) -> Vec<SafeRecord<'b>> {
    records.clear();
    records.into_iter().map(|record| SafeRecord { bytes: &[], ..record }).collect()
}

impl<'a, 'b: 'a, B: Iterator<Item = Bundle<'b>>> SafeRecords<'a, B> {
    /// Passes the records up to `through` to the engine. The engine itself has submitted the records of `own_epoch`.
    pub(super) fn pass(
        &mut self,
        through: Stamp,
        own_epoch: Option<Epoch>,
        batch: &mut BatchCollector<'a, '_, impl Engine>,
    ) -> Result<(), ApplyHalt> {
        let known = self.known;
        let (due, later) = self.merged.split_at(self.merged.partition_point(|(stamp, ..)| *stamp <= through));
        self.merged = later;
        for &(stamp, stream, ref bytes) in due.iter().skip_while(|(stamp, ..)| *stamp <= known) {
            batch.push(SafeRecord { stream, stamp, bytes, is_own: own_epoch == Some(stamp.epoch) })?;
        }
        while let Some(bundle) = self.bundles.next_if(|bundle| bundle.head().last <= through) {
            let is_own = own_epoch == Some(bundle.head().last.epoch);
            for BundledTransaction { stream, stamp, bytes } in bundle.transactions().after(known) {
                batch.push(SafeRecord { stream, stamp, bytes, is_own })?;
            }
        }
        Ok(())
    }

    pub(super) fn is_empty(&mut self) -> bool {
        self.merged.is_empty() && self.bundles.peek().is_none()
    }
}

impl BatchMemory {
    pub(super) fn new(records_max: usize) -> BatchMemory {
        assert!(records_max > 0, "a batch has room for a record");
        BatchMemory { records: Vec::with_capacity(records_max), records_max }
    }
}

impl<'a, 'e, E: Engine> BatchCollector<'a, 'e, E> {
    pub(super) fn new(
        engine: &'e mut E,
        progress: &'e ApplyProgress,
        trace: &'e ApplyTrace,
        memory: &mut BatchMemory,
    ) -> Self {
        let records = core::mem::take(&mut memory.records);
        BatchCollector { engine, progress, trace, records, records_max: memory.records_max, has_passed: false }
    }

    #[inline]
    fn push(&mut self, record: SafeRecord<'a>) -> Result<(), ApplyHalt> {
        self.records.push(record);
        if self.records.len() == self.records_max { self.pass() } else { Ok(()) }
    }

    /// Passes the remaining records to the engine. Returns whether the engine has got any record.
    pub(super) fn finish(mut self, memory: &mut BatchMemory) -> Result<bool, ApplyHalt> {
        if !self.records.is_empty() {
            self.pass()?;
        }
        memory.records = reuse(self.records);
        Ok(self.has_passed)
    }

    fn pass(&mut self) -> Result<(), ApplyHalt> {
        debug_assert!(self.records.is_sorted_by(|one, next| one.stamp <= next.stamp), "stamps ascend in a batch");
        let batch = SafeBatch { records: &self.records, progress: self.progress, trace: self.trace };
        let last = self.records[self.records.len() - 1].stamp;
        let before = self.progress.records();
        self.progress.begin_batch(last.epoch);
        self.trace.enter_batch(self.records[0].stamp.timestamp, last);
        self.engine.apply_batch(batch).map_err(|error| batch.halt(&error))?;
        self.trace.leave();
        self.progress.note_applied(before + self.records.len() as u64, last.timestamp);
        if self.progress.is_cut_off.load(Ordering::Relaxed) {
            return Err(ApplyHalt::CutOff(last));
        }
        self.records.clear();
        self.has_passed = true;
        Ok(())
    }
}
