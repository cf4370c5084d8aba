//! Invariants of the takeover:
//! - All engines apply the same records in the same order, and end with equal tables.
//! - The records of an epoch are applied without a gap.
//! - Every record that was reported as safe is applied, and no record that was reported as dead.
//! - An epoch has one leading engine at most, which has applied all earlier epochs.
//! - All engines see an epoch end at the same place, between its records and the records of the next epoch.
//! - After a confirmed read, the tables hold every record that was applied or reported as safe before its call.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use crate::engine::{Bookmark, Engine, PinnedView, SafeRecord, StopCause, SubmitFate, TableDigest};
use crate::log::record::payload_crc;
use crate::types::{Epoch, ShardId, Stamp};

/// The tables of a simulated engine: the number of applied records. The checker knows which records these are.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SimTables {
    pub(super) applied: usize,
    /// The epoch of the next record. `None` until the first record or end of an epoch after a load.
    epoch: Option<Epoch>,
    leading: Option<Epoch>,
}

/// A call of an engine's function.
#[derive(Clone, Copy, Debug)]
pub(super) enum EngineCall {
    Apply { stream: ShardId, stamp: Stamp, crc: u32, is_own: bool },
    Load,
    StoreBookmark(Bookmark),
    StartLeading(Epoch),
    StopLeading,
    EpochEnded(Stamp),
}

/// An engine that only records its calls.
#[derive(Debug, Default)]
pub(super) struct RecordingEngine {
    pub(super) calls: Vec<EngineCall>,
    /// Counts the calls of `apply`.
    pub(super) records: u64,
    pub(super) pins_views: bool,
    pub(super) refuses_load: bool,
    pub(super) syncs_tables: bool,
    /// The digest of the tables. Each record adds 1 to its value.
    pub(super) digest: Option<TableDigest>,
    /// The answer to `last_bookmark`.
    pub(super) bookmark: Option<Bookmark>,
}

#[derive(Clone, Copy, Debug)]
struct IssuedRecord {
    stream: ShardId,
    crc: u32,
    /// The process that has submitted it.
    process: u64,
    reported: SubmitFate,
}

#[derive(Debug, Default)]
pub(super) struct TakeoverChecker {
    issued: BTreeMap<Stamp, IssuedRecord>,
    /// The applied records. The first engine that applies a record defines it.
    pub(super) history: Vec<Stamp>,
    /// For each epoch with a leader, the number of records that the leader had applied when it started.
    tenures: BTreeMap<Epoch, usize>,
    ends: BTreeMap<Epoch, Stamp>,
    /// The last record that was reported as safe.
    last_safe: Option<Stamp>,
}

impl RecordingEngine {
    fn record(&mut self, call: EngineCall) -> io::Result<()> {
        self.calls.push(call);
        Ok(())
    }
}

impl Engine for RecordingEngine {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        let SafeRecord { stream, stamp, bytes, is_own } = record;
        self.records += 1;
        self.digest = self.digest.map(|digest| TableDigest::new(digest.version, digest.value + 1));
        self.record(EngineCall::Apply { stream, stamp, crc: payload_crc(bytes), is_own })
    }

    fn prepare_save(&mut self) -> io::Result<Option<PinnedView>> {
        Ok(self.pins_views.then(|| PinnedView::new(|_| Ok(()))))
    }

    fn digest_tables(&mut self) -> io::Result<Option<TableDigest>> {
        Ok(self.digest)
    }

    fn last_bookmark(&mut self) -> io::Result<Option<Bookmark>> {
        Ok(self.bookmark)
    }

    fn store_bookmark(&mut self, bookmark: Bookmark) -> io::Result<()> {
        self.bookmark = Some(bookmark);
        self.record(EngineCall::StoreBookmark(bookmark))
    }

    fn sync_tables(&mut self) -> io::Result<bool> {
        Ok(self.syncs_tables)
    }

    fn load(&mut self, _: Option<&Path>) -> io::Result<()> {
        if self.refuses_load { Err(io::ErrorKind::InvalidData.into()) } else { self.record(EngineCall::Load) }
    }

    fn start_leading(&mut self, epoch: Epoch) -> io::Result<()> {
        self.record(EngineCall::StartLeading(epoch))
    }

    fn stop_leading(&mut self, _: StopCause) -> io::Result<()> {
        self.record(EngineCall::StopLeading)
    }

    fn epoch_ended(&mut self, last: Stamp) -> io::Result<()> {
        self.record(EngineCall::EpochEnded(last))
    }
}

impl SimTables {
    /// Creates the tables of an engine that starts with this number of records on its disk.
    pub(super) fn with_records(applied: usize) -> SimTables {
        SimTables { applied, ..SimTables::default() }
    }

    /// The epoch of the last `start_leading`, until `stop_leading`.
    pub(super) fn leading(&self) -> Option<Epoch> {
        self.leading
    }
}

impl TakeoverChecker {
    /// Returns the checker of a restored cluster, which must have the applied records up to a stamp, and no others.
    pub(super) fn restored_through(&self, last: Stamp) -> TakeoverChecker {
        let history = Vec::from_iter(self.history.iter().copied().take_while(|stamp| *stamp <= last));
        let issued = history.iter().map(|stamp| (*stamp, self.issued[stamp])).collect();
        TakeoverChecker { issued, history, ..TakeoverChecker::default() }
    }

    pub(super) fn on_submit(
        &mut self,
        process: u64,
        stream: ShardId,
        stamp: Stamp,
        bytes: &[u8],
    ) -> Result<(), String> {
        let record = IssuedRecord { stream, crc: payload_crc(bytes), process, reported: SubmitFate::Pending };
        match self.issued.insert(stamp, record) {
            Some(_) => Err(format!("the stamp {stamp} is issued twice")),
            None => Ok(()),
        }
    }

    /// Checks a call of the engine of a process, and applies it to that engine's tables.
    pub(super) fn on_call(&mut self, process: u64, tables: &mut SimTables, call: EngineCall) -> Result<(), String> {
        let is_valid = match call {
            EngineCall::Apply { stream, stamp, crc, is_own } => {
                self.on_apply(tables.applied, stamp)?;
                tables.applied += 1;
                let issued = self.issued.get(&stamp);
                issued.is_some_and(|it| it.stream == stream && it.crc == crc && (!is_own || it.process == process))
                    && (is_own || tables.leading != Some(stamp.epoch))
                    && *tables.epoch.get_or_insert(stamp.epoch) == stamp.epoch
            }
            EngineCall::Load => {
                tables.epoch = None;
                tables.leading.is_none()
            }
            EngineCall::StoreBookmark(bookmark) => {
                self.history.partition_point(|stamp| *stamp <= bookmark.stamp) == tables.applied
            }
            EngineCall::StartLeading(epoch) => {
                self.tenures.insert(epoch, tables.applied).is_none() && tables.leading.replace(epoch).is_none()
            }
            EngineCall::StopLeading => tables.leading.take().is_some(),
            EngineCall::EpochEnded(last) => {
                *self.ends.entry(last.epoch).or_insert(last) == last
                    && tables.leading.is_none()
                    && tables.epoch.replace(last.epoch.next()).is_none_or(|epoch| epoch == last.epoch)
            }
        };
        if is_valid { Ok(()) } else { Err(format!("the engine gets the wrong call {call:?}, with {tables:?}")) }
    }

    fn on_apply(&mut self, position: usize, stamp: Stamp) -> Result<(), String> {
        if let Some(&known) = self.history.get(position) {
            return if known == stamp { Ok(()) } else { Err(format!("{stamp} is applied, but {known} elsewhere")) };
        }
        let before = self.history.last().copied().unwrap_or_default();
        let previous = self.issued.range(Stamp::epoch_start(stamp.epoch)..stamp).next_back();
        if stamp <= before || previous.is_some_and(|(previous, _)| *previous != before) {
            return Err(format!("{stamp} is applied after {before}: there is a gap"));
        }
        self.history.push(stamp);
        Ok(())
    }

    /// Records the fate of a record in the log.
    pub(super) fn on_log_fate(&mut self, stamp: Stamp, fate: SubmitFate) -> Result<(), String> {
        if fate == SubmitFate::Safe {
            self.last_safe = self.last_safe.max(Some(stamp));
        }
        let reported = &mut self.issued.get_mut(&stamp).expect("the stamp was issued").reported;
        match (core::mem::replace(reported, fate), fate) {
            (before @ (SubmitFate::Safe | SubmitFate::Dead), _) if before != fate => {
                Err(format!("{stamp} is reported as {before:?}, and then as {fate:?}"))
            }
            _ => Ok(()),
        }
    }

    /// The last record that any engine has applied or reported as safe. A read that begins now must see it.
    pub(super) fn last_visible(&self) -> Option<Stamp> {
        self.last_safe.max(self.history.last().copied())
    }

    /// Whether these tables contain the record.
    pub(super) fn contains(&self, tables: &SimTables, stamp: Stamp) -> bool {
        self.history[..tables.applied].binary_search(&stamp).is_ok()
    }

    /// Checks all reports against the history, once all engines have applied it.
    pub(super) fn check(&self) -> Result<(), String> {
        for (stamp, record) in &self.issued {
            let is_applied = self.history.binary_search(stamp).is_ok();
            if record.reported == if is_applied { SubmitFate::Dead } else { SubmitFate::Safe } {
                return Err(format!("{stamp} was reported as {:?}; applied: {is_applied}", record.reported));
            }
            if self.ends.get(&stamp.epoch).is_some_and(|last| is_applied != (stamp <= last)) {
                return Err(format!("{stamp} contradicts the end {}; applied: {is_applied}", self.ends[&stamp.epoch]));
            }
        }
        for (&epoch, &applied) in &self.tenures {
            let earlier = self.history.partition_point(|stamp| stamp.epoch < epoch);
            if applied != earlier {
                return Err(format!("an engine leads in epoch {epoch} with {applied} of {earlier} earlier records"));
            }
        }
        Ok(())
    }
}
