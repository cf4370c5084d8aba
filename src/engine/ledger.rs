//! The state that the parts of a takeover share, and the fate of each submitted record.

use core::time::Duration;
use std::sync::Arc;

use super::SubmitFate;
use super::digests::TableAudit;
use super::fates::{FateBoard, TenureFates};
use super::filling::LogGrowth;
use super::news::{LedgerNews, LedgerView};
use super::port::StreamPort;
use super::proof::SaveProof;
use super::reads::{ReadProgress, ReadRounds};
use super::submits::SubmitPath;
use crate::types::{ClusterLevel, Epoch, Index, NodeId, ShardId, Stamp, Time};
use crate::watermark::hints::TableStanding;
use crate::wire::client::{LeaseAnswer, ResyncOrder, ResyncReceipt, SaveAdvice, SaveReport, SpareTable};
use crate::wire::engine::{AdvertisedAddress, EngineSurvey, MarkSurvey};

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

/// A running call of `stop_leading`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StopCall {
    /// The epoch of the tenure that has ended.
    pub(crate) epoch: Epoch,
    /// The time at which the leadership thread has first seen the call.
    pub(crate) seen_at: Option<Time>,
}

/// The shared state of a takeover. A thread that holds its lock may lock a stream, but not the reverse.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The node's watermark.
    pub(crate) watermark: Stamp,
    /// All safe records up to this stamp are in the tables. `None` while the engine has no tables.
    applied: Option<Stamp>,
    /// For each stream, the last entry that the applier has read.
    pub(crate) read: Vec<Index>,
    /// The position of stream 0 after the last entry that the applier has read.
    pub(crate) first_position: Stamp,
    /// The stream whose next entry the applier waits for, unless that is stream 0 or the applier makes progress.
    pub(crate) hindmost: Option<ShardId>,
    pub(crate) task: ApplierTask,
    pub(crate) stop_call: Option<StopCall>,
    /// Whether the applier waits for an entry that its node has reported as damaged.
    pub(crate) awaits_repair: bool,
    /// The history of the tables. 0 until the node has told it.
    pub(crate) history: u64,
    pub(crate) reads: ReadRounds,
    /// All engines, as the node has last reported them.
    pub(crate) engines: EngineSurvey,
    pub(crate) advice: SaveAdvice,
    pub(crate) mark_survey: MarkSurvey,
    /// Whether the engine or an earlier process of it has made a mark.
    pub(crate) has_marked: bool,
    pub(crate) spares: SpareTable,
    pub(crate) save_report: SaveReport,
    /// The duration of the last checkpoint that has succeeded.
    pub(crate) save_took: Option<Duration>,
    pub(crate) audit: TableAudit,
    pub(crate) proof: SaveProof,
    pub(crate) resync_order: ResyncOrder,
    pub(crate) resync_receipt: ResyncReceipt,
    pub(crate) address: AdvertisedAddress,
    /// The node whose engine accepts transactions, and that engine's address, as the own node has last reported them.
    pub(crate) serving: Option<(NodeId, AdvertisedAddress)>,
    /// The node's request for which the last checkpoint has begun, or 0.
    pub(crate) begun_request: u32,
    /// Whether the node has not answered for the patience.
    is_node_silent: bool,
    /// Whether the engine saves checkpoints, and the last attempt has succeeded.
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
    announced: Option<Epoch>,
    /// The leader of shard 0.
    pub(crate) leader: Option<NodeId>,
    /// Whether the apply thread sleeps although records may arrive.
    #[cfg(feature = "client")]
    pub(crate) is_applier_resting: bool,
    /// The largest part of a lane's log that cannot be overwritten, in thousandths.
    pub(crate) log_used_permille: u16,
    pub(crate) log_growth: LogGrowth,
    /// The length of the longest record beside the entries of other owners. `None` if the node has not stated it.
    pub(crate) record_bytes_max: Option<usize>,
    /// The highest level of the cluster that a node has stated.
    pub(crate) level: ClusterLevel,
    pub(crate) wants_lead: bool,
    /// Whether the program wants to know if the engine has caught up.
    pub(crate) wants_probe: bool,
    /// Whether the program has ever asked if the engine has caught up. The answer is then renewed before it expires.
    pub(crate) keeps_probing: bool,
    /// Until this time, the engine counts as caught up.
    pub(crate) caught_up_until: Time,
    pub(crate) wants_checkpoint: bool,
    /// Whether the engine must not lead any more, because the takeover stops or has failed.
    pub(crate) is_stopping: bool,
    pub(crate) has_failed: bool,
    /// Whether the program asks for fates in the log, which must not wait for the applier.
    pub(crate) wants_log_fates: bool,
    /// The fates, and copies of the lead and of the applied stamp.
    pub(crate) board: Arc<FateBoard>,
    /// The number of changes of fates other than the progress of the last tenure.
    verdicts: u64,
    /// The state at the last news.
    told: LedgerView,
}

impl Ledger {
    /// Lets the streams accept records in an epoch that this engine has claimed.
    pub(crate) fn grant(&mut self, epoch: Epoch, streams: &SubmitPath<impl StreamPort>) {
        assert_eq!(self.granted, None, "a tenure begins within a tenure");
        self.board.begin_tenure(epoch);
        self.granted = Some(epoch);
        self.wants_lead = false;
        streams.open(epoch);
    }

    /// Lets the streams accept no further records.
    pub(crate) fn revoke(&mut self, streams: &SubmitPath<impl StreamPort>) {
        let Some(epoch) = self.granted.take() else { return };
        self.publish_lead();
        streams.close();
        self.decide(epoch, |tenure| tenure.last_submitted = Some(streams.clock()));
    }

    /// Lets nobody lead with the tables or read them, until the applier has reached a stamp again.
    pub(super) fn leave_tables(&mut self, streams: &SubmitPath<impl StreamPort>) {
        self.set_applied(None);
        self.read.clear();
        self.revoke(streams);
    }

    /// Notes that `start_leading` has returned.
    pub(crate) fn announce(&mut self, epoch: Epoch) {
        self.announced = Some(epoch);
        self.publish_lead();
    }

    /// Whether the node has not answered for the patience.
    pub(crate) fn is_node_silent(&self) -> bool {
        self.is_node_silent
    }

    pub(crate) fn set_node_silent(&mut self, is_silent: bool) {
        self.is_node_silent = is_silent;
        self.publish_lead();
    }

    fn publish_lead(&self) {
        self.board.set_leading(self.announced.filter(|_| self.announced == self.granted && !self.is_node_silent));
    }

    /// The stamp up to which all safe records are in the tables. `None` while the engine has no tables.
    pub(crate) fn applied(&self) -> Option<Stamp> {
        self.applied
    }

    pub(crate) fn set_applied(&mut self, applied: Option<Stamp>) {
        if core::mem::replace(&mut self.applied, applied) != applied {
            self.board.set_applied(applied.unwrap_or_default());
        }
    }

    /// Whether the engine of this node leads, or is about to.
    pub(crate) fn is_home(&self, node: NodeId) -> bool {
        self.granted.is_some() || (self.leader == Some(node) && self.engines.eligible.contains(node))
    }

    /// Whether a peer may rely on this engine for a checkpoint.
    pub(super) fn can_save_for_peer(&self) -> bool {
        let SaveReport { takes_requests, problem, .. } = self.save_report;
        takes_requests && problem.is_none() && self.audit.standing == TableStanding::Sound && !self.is_stopping
    }

    /// Whether the engine must neither lead nor begin to lead.
    pub(crate) fn must_follow(&self) -> bool {
        self.is_stopping || self.audit.has_diverged()
    }

    /// Whether nothing is known to keep the next checkpoint from this node.
    pub(super) fn expects_checkpoint(&self) -> bool {
        self.save_report.takes_requests && self.save_report.problem.is_none() && !self.advice.lacks_space()
    }

    /// Takes the node's answer to the lease.
    pub(crate) fn note_answer(&mut self, answer: &LeaseAnswer) {
        self.engines = answer.engines;
        self.advice = answer.advice;
        self.mark_survey = answer.marks;
        self.spares = answer.spares;
        self.resync_order = answer.resync;
        self.record_bytes_max = usize::try_from(answer.record_bytes_max).ok().filter(|max| *max > 0);
        self.level = self.level.max(ClusterLevel::from_number(answer.level));
        self.serving = answer.serving.iter().next().map(|node| (node, answer.address));
    }

    /// Forgets the statements of a node that has ended. Its next process counts the requests for checkpoints anew.
    pub(crate) fn forget_node(&mut self) {
        self.reads.on_detached();
        self.note_answer(&LeaseAnswer::default());
        self.proof.survey = None;
        self.caught_up_until = Time(0);
        self.resync_receipt = ResyncReceipt::default();
        self.begun_request = 0;
        self.save_report.answered = 0;
    }

    /// Confirms the reads that the tables satisfy. Diverged tables satisfy none.
    pub(crate) fn advance_reads(&mut self) {
        if let (Some(applied), Some(&read)) = (self.applied, self.read.first())
            && !self.audit.has_diverged()
        {
            self.reads.advance_detour(self.hindmost, &self.read);
            self.reads.advance(ReadProgress { read, position: self.first_position, applied });
        }
    }

    /// The epoch of the last tenure.
    pub(crate) fn last_tenure(&self) -> Option<Epoch> {
        self.board.tenures().next().map(|(_, tenure)| tenure.epoch)
    }

    /// The stamp of the last record of the last tenure, if that tenure accepts no more records.
    pub(crate) fn last_submitted(&self) -> Option<Stamp> {
        let (_, tenure) = self.board.tenures().next()?;
        Some(Stamp::new(tenure.epoch, tenure.last_submitted?))
    }

    /// Whether the takeover stops, and none of its records is pending.
    #[cfg(feature = "client")]
    pub(crate) fn may_end(&self) -> bool {
        self.is_stopping && self.last_submitted().is_none_or(|last| self.board.log_fate(last) != SubmitFate::Pending)
    }

    /// Notes that the takeover's threads have ended, so that no further fate is decided.
    #[cfg(feature = "client")]
    pub(crate) fn end(&mut self) {
        self.board.end();
    }

    /// Notes a watermark. It covers only records of its own epoch.
    pub(crate) fn note_watermark(&mut self, watermark: Stamp) {
        self.watermark = self.watermark.max(watermark);
        if let Some((number, tenure)) = self.board.tenures().next()
            && tenure.epoch == watermark.epoch
            && tenure.safe < watermark.timestamp
        {
            self.board.set_tenure(number, TenureFates { safe: watermark.timestamp, ..tenure });
        }
    }

    /// Notes the last live stamp of a closed epoch.
    pub(crate) fn note_epoch_end(&mut self, last: Stamp) {
        self.decide(last.epoch, |tenure| {
            debug_assert!(tenure.safe <= last.timestamp, "records up to {} were safe, but end at {last}", tenure.safe);
            tenure.safe = last.timestamp;
            tenure.rest = SubmitFate::Dead;
        });
    }

    /// Notes that this takeover will not learn the ends of the epochs before `epoch`, unless it knows them.
    pub(crate) fn give_up_before(&mut self, epoch: Epoch) {
        for (number, tenure) in self.board.tenures() {
            if tenure.epoch < epoch && tenure.rest == SubmitFate::Pending {
                self.board.set_tenure(number, TenureFates { rest: SubmitFate::Unknown, ..tenure });
                self.verdicts += 1;
            }
        }
    }

    /// Ends the waits for the fates of a tenure whose `stop_leading` has run for `patience`. That call may be joining
    /// a waiting thread, and no record is applied before it returns.
    pub(crate) fn watch_stop_call(&mut self, now: Time, patience: Duration) {
        if let Some(call) = self.stop_call.take_if(|call| now.since(*call.seen_at.get_or_insert(now)) >= patience) {
            self.board.end_waits_through(call.epoch);
            self.verdicts += 1;
        }
    }

    /// Changes the fates of the tenure in an epoch, if the engine has had one.
    fn decide(&mut self, epoch: Epoch, change: impl FnOnce(&mut TenureFates)) {
        let Some((number, before)) = self.board.find(epoch) else { return };
        let mut tenure = before;
        change(&mut tenure);
        if tenure != before {
            self.board.set_tenure(number, tenure);
            self.verdicts += 1;
        }
    }

    /// Returns the changes since the last call that the program may wait for, if there are any.
    pub(crate) fn take_news(&mut self) -> Option<LedgerNews> {
        let view = LedgerView {
            applied: self.applied,
            logged: self.board.tenures().next().map(|(_, tenure)| Stamp::new(tenure.epoch, tenure.safe)),
            verdicts: self.verdicts,
            confirmed: self.reads.confirmed(),
            leading: self.board.leading(),
            leader: self.leader,
            has_failed: self.has_failed,
            has_ended: self.board.has_ended(),
        };
        let before = core::mem::replace(&mut self.told, view);
        (view != before).then(|| view.since(&before))
    }
}
