//! The state that the parts of a takeover share, and the fate of each submitted record.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::SubmitFate;
use super::buffer::StreamPort;
use super::reads::{ReadProgress, ReadRounds};
use super::streams::StreamSet;
use crate::types::{Epoch, Index, NodeId, Stamp, Time, Timestamp};
use crate::wire::engine::EngineSurvey;

/// The number of tenures whose records keep their fate.
const TENURES_KEPT: usize = 1024;

/// The fates of the records of a tenure.
#[derive(Clone, Copy, Debug)]
struct TenureFates {
    epoch: Epoch,
    /// The timestamp of the last record. `None` while the engine may submit.
    last_submitted: Option<Timestamp>,
    /// All records up to this timestamp are safe.
    safe: Timestamp,
    /// The fate of later records.
    rest: SubmitFate,
}

/// The work of the apply thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ApplierTask {
    /// It reads a checkpoint, or waits for one. That may take any time.
    #[default]
    Loading,
    /// It runs `save`. That may take any time, unless the engine leads and another one is ready.
    Saving,
    /// It runs `start_leading`.
    Starting,
    /// It follows the log.
    Applying,
}

/// The shared state of a takeover. A thread that holds its lock may lock a stream, but not the reverse.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The node's watermark.
    pub(crate) watermark: Stamp,
    /// All safe records up to this stamp are in the tables. `None` while the engine has no tables.
    pub(crate) applied: Option<Stamp>,
    /// For each stream, the last entry that the applier has read.
    pub(crate) read: Vec<Index>,
    /// The position of stream 0 after the last entry that the applier has read.
    pub(crate) first_position: Stamp,
    pub(crate) task: ApplierTask,
    /// The history of the tables. 0 until the node has told it.
    pub(crate) history: u64,
    pub(crate) reads: ReadRounds,
    /// All engines, as the node has last reported them.
    pub(crate) engines: EngineSurvey,
    /// Whether the node knows leases and confirms reads. A node of an earlier release does not.
    pub(crate) has_leases: bool,
    /// Whether the node has not answered for the patience.
    pub(crate) is_node_silent: bool,
    /// Whether the engine saves checkpoints, and has not postponed the last one.
    pub(crate) saves: bool,
    /// Whether the engine applies no records while it saves.
    pub(crate) has_blocking_save: bool,
    pub(crate) awaits_turn: bool,
    /// The number of streams, from 0, whose registration the applier has read.
    pub(crate) registered: u32,
    /// Whether the applier has read that an engine has claimed an epoch.
    pub(crate) has_claim: bool,
    /// The epoch in which the streams accept records.
    pub(crate) granted: Option<Epoch>,
    /// The epoch in which the engine has started to lead.
    pub(crate) announced: Option<Epoch>,
    /// The leader of shard 0.
    pub(crate) leader: Option<NodeId>,
    /// The largest part of a lane's log that cannot be overwritten, in thousandths.
    pub(crate) log_used_permille: u16,
    pub(crate) wants_lead: bool,
    /// Whether the program wants to know if the engine has caught up.
    pub(crate) wants_probe: bool,
    /// Until this time, the engine counts as caught up.
    pub(crate) caught_up_until: Time,
    pub(crate) wants_checkpoint: bool,
    /// Whether the engine must not lead any more, because the takeover stops or has failed.
    pub(crate) is_stopping: bool,
    /// Whether the takeover's threads have ended, so that no further fate is decided.
    #[cfg(feature = "client")]
    pub(crate) has_ended: bool,
    /// Whether the program asks for fates in the log, which must not wait for the applier.
    pub(crate) wants_log_fates: bool,
    tenures: VecDeque<TenureFates>,
}

/// Locks the state of a takeover, also after a panic.
pub(crate) fn lock<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Ledger {
    /// Lets the streams accept records in an epoch that this engine has claimed.
    pub(crate) fn grant(&mut self, epoch: Epoch, streams: &StreamSet<impl StreamPort>) {
        if self.tenures.len() == TENURES_KEPT {
            self.tenures.pop_front();
        }
        self.tenures.push_back(TenureFates {
            epoch,
            last_submitted: None,
            safe: Timestamp(0),
            rest: SubmitFate::Pending,
        });
        self.granted = Some(epoch);
        self.wants_lead = false;
        streams.open(epoch);
    }

    /// Lets the streams accept no further records.
    pub(crate) fn revoke(&mut self, streams: &StreamSet<impl StreamPort>) {
        if self.granted.take().is_some()
            && let Some(tenure) = self.tenures.back_mut()
        {
            streams.close();
            tenure.last_submitted = Some(streams.clock());
        }
    }

    /// The epoch in which the engine leads.
    pub(crate) fn leading(&self) -> Option<Epoch> {
        self.announced.filter(|_| self.announced == self.granted && !self.is_node_silent)
    }

    /// Whether the engine of this node leads, or is about to.
    pub(crate) fn is_home(&self, node: NodeId) -> bool {
        self.granted.is_some() || (self.leader == Some(node) && self.engines.eligible.contains(node))
    }

    /// Whether the own node or a connected peer is of a release without leases.
    pub(crate) fn has_earlier_node(&self) -> bool {
        !self.has_leases || !self.engines.unknown.is_empty()
    }

    /// Confirms the reads that the tables satisfy.
    pub(crate) fn advance_reads(&mut self) {
        if let (Some(applied), Some(&read)) = (self.applied, self.read.first()) {
            self.reads.advance(ReadProgress { read, position: self.first_position, applied });
        }
    }

    /// The epoch of the last tenure.
    pub(crate) fn last_tenure(&self) -> Option<Epoch> {
        self.tenures.back().map(|tenure| tenure.epoch)
    }

    /// The stamp of the last record of the last tenure, if that tenure accepts no more records.
    pub(crate) fn last_submitted(&self) -> Option<Stamp> {
        let tenure = self.tenures.back()?;
        Some(Stamp::new(tenure.epoch, tenure.last_submitted?))
    }

    /// Whether the takeover stops, and none of its records is pending.
    #[cfg(feature = "client")]
    pub(crate) fn may_end(&self) -> bool {
        self.is_stopping && self.last_submitted().is_none_or(|last| self.log_fate(last) != SubmitFate::Pending)
    }

    /// Notes a watermark. It covers only records of its own epoch.
    pub(crate) fn note_watermark(&mut self, watermark: Stamp) {
        self.watermark = self.watermark.max(watermark);
        if let Some(tenure) = self.tenures.back_mut().filter(|tenure| tenure.epoch == watermark.epoch) {
            tenure.safe = tenure.safe.max(watermark.timestamp);
        }
    }

    /// Notes the last live stamp of a closed epoch.
    pub(crate) fn note_epoch_end(&mut self, last: Stamp) {
        if let Some(tenure) = self.tenures.iter_mut().rfind(|tenure| tenure.epoch == last.epoch) {
            tenure.safe = last.timestamp;
            tenure.rest = SubmitFate::Dead;
        }
    }

    /// Notes that this takeover will not learn the ends of the epochs before `epoch`, unless it knows them.
    pub(crate) fn give_up_before(&mut self, epoch: Epoch) {
        for tenure in
            self.tenures.iter_mut().filter(|tenure| tenure.epoch < epoch && tenure.rest == SubmitFate::Pending)
        {
            tenure.rest = SubmitFate::Unknown;
        }
    }

    /// Returns the fate of a record in the log, whether or not it is applied here.
    pub(crate) fn log_fate(&self, stamp: Stamp) -> SubmitFate {
        match self.tenures.iter().rfind(|tenure| tenure.epoch == stamp.epoch) {
            None => SubmitFate::Unknown,
            Some(tenure) if tenure.last_submitted.is_some_and(|last| stamp.timestamp > last) => SubmitFate::Unknown,
            Some(tenure) if stamp.timestamp <= tenure.safe => SubmitFate::Safe,
            Some(tenure) => tenure.rest,
        }
    }

    /// Returns the fate of a record. A safe record is pending until it is in the tables.
    pub(crate) fn fate(&self, stamp: Stamp) -> SubmitFate {
        match self.log_fate(stamp) {
            SubmitFate::Safe if self.applied < Some(stamp) => SubmitFate::Pending,
            fate => fate,
        }
    }
}
