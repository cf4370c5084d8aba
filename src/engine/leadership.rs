//! Decides which engine leads, and begins and ends its tenures.
//!
//! 1. **Gathering.** The leader of each stream transfers it to the leader of shard 0. That node registers the streams.
//! 2. **Claim.** When one node leads all streams and its engine has applied all earlier epochs, it advances stream 0 to
//!    [`CLAIM`]. Stamps grow strictly, so only one claim commits in an epoch. The tenure then begins. With bundles,
//!    the engine of a new leader claims the next epoch at once, and applies the rest of the former epoch meanwhile.
//! 3. **End.** The tenure ends with any change of a leader or of the epoch. The streams that are left get their last
//!    records and advance to the clock, so that as many records as possible live.
//! 4. **Cut.** Outside of a tenure, a node cuts the epoch in its streams if the epoch was used or is closing.
//!
//! The nodes bring shard 0 to an engine that can lead, and know the engines from their leases: see [`super::lease`].

use super::applier::TakeoverState;
use super::brake::SubmitBrake;
use super::digests::RoundClock;
use super::filling::FillMeter;
use super::lease::Lease;
use super::ledger::{ApplierTask, Ledger};
use super::options::LeadershipOptions;
use super::port::{CLAIM, StreamPort};
use super::submits::SubmitPath;
use crate::raft::Role;
use crate::types::{Epoch, Index, NodeId, ShardId, Stamp, Term, Time, Timestamp};
use crate::watermark::hints::TableStanding;
use crate::wire::client::{LeaseAnswer, LeaseRequest, Outcome, Reply, StreamRequest, StreamStatus};
use crate::wire::engine::{EngineNote, EngineState, padded, trimmed};

/// An event that the program's log must show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TakeoverNotice {
    /// A callback or a submit has begun to hang, or has returned.
    Hung(bool),
    /// The node has fallen silent, or answers again.
    Silent(bool),
    /// The tables differ from the majority, or no longer do.
    Diverged(bool),
    /// The node has rejected a control record for a reason that does not pass by itself.
    ControlRejected(ShardId, StreamRequest, Outcome),
    /// The node has rejected the declaration of bundles for a reason that does not pass by itself.
    DeclarationRejected(Outcome),
    /// The node has rejected a transfer, because its target is no voter.
    TransferRejected(ShardId, NodeId),
}

/// A request of a [`Leadership`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeadershipRequest {
    /// A control record, for the own node. The reply is an outcome.
    Control(ShardId, StreamRequest),
    /// The declaration of bundles with this number of streams, for shard 0 on the own node. The reply is an outcome.
    Declare(u32),
    /// A transfer, for the own node. The reply is an outcome.
    Transfer(ShardId, NodeId),
    /// The status of a shard on the own node, with the use of its lane's whole log.
    LaneStatus(ShardId),
    /// A subscription to a stream on the own node, which reports each move of the watermark at once.
    Follow(ShardId),
    /// A subscription that reports mere progress late, so that a commit does not wake the thread.
    FollowQuietly(ShardId),
    /// A renewal of the lease, for shard 0 on the own node. Its body is [`Leadership::lease_report`].
    Lease(LeaseRequest),
    /// A read index with this token, for a stream on the own node.
    Confirm(ShardId, u64),
    /// A line for the log.
    Report(TakeoverNotice),
}

/// A stream as the own node has reported it.
#[derive(Clone, Copy, Debug, Default)]
struct StreamView {
    status: Option<StreamStatus>,
    /// The request without an outcome. There is at most one.
    pending: Option<LeadershipRequest>,
    retry_at: Time,
    log_used_permille: u16,
    awaits_status: bool,
    /// The term in which the epoch was claimed.
    claimed_in: Term,
    /// The stream's position and its last entry at the last tick.
    progress: (Timestamp, Timestamp),
    /// Whether the stream may have lost a record of the tenure.
    is_broken: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TenureStage {
    Following,
    /// The claim of this epoch has committed. The engine has time to apply the earlier epochs until the deadline.
    Claimed(Epoch, Time),
    Leading(Epoch),
    /// No records are accepted. The accepted records have time to commit until the deadline.
    Ending(Epoch, Time),
}

/// The state machine that makes an engine lead.
#[derive(Debug)]
pub(crate) struct Leadership {
    options: LeadershipOptions,
    views: Vec<StreamView>,
    stage: TenureStage,
    lease: Lease,
    brake: SubmitBrake,
    filling: FillMeter,
    rounds: RoundClock,
    /// Whether the tables had diverged at the last step.
    has_diverged: bool,
    /// No round of reads begins before this time, because the last one has failed.
    next_round: Time,
    /// The round that shows whether the engine has caught up, and when it was requested.
    probe: Option<(u64, Time)>,
    rejection: Option<TakeoverNotice>,
    /// The number of streams, from 0, that are known to be registered.
    registered: u32,
    /// Until this time, only the first leader leads.
    first_leader_until: Time,
    next_tick: Time,
    next_status: Time,
    /// Whether the node reports each move of the watermark. `None` before the subscriptions.
    follows_watermark: Option<bool>,
    /// Whether the node owes the answer to a subscription.
    awaits_watermark: bool,
    /// The ledger's watermark at the last step.
    watermark: Stamp,
}

impl StreamView {
    /// The status, if the own node leads the stream and it has not ended the open epoch.
    fn led_and_open(&self) -> Option<StreamStatus> {
        self.status.filter(|status| status.role == Role::Leader && status.open)
    }

    /// Whether records of the tenure in `epoch` can still commit.
    fn serves(&self, epoch: Epoch) -> bool {
        !self.is_broken && self.led_and_open().is_some_and(|it| it.term == self.claimed_in && it.epoch == epoch)
    }

    /// Whether the epoch must end in this stream, unless the own engine leads.
    fn needs_cut(&self) -> bool {
        self.led_and_open().is_some_and(|status| status.closing || status.stands_at.0 > 0)
    }

    fn stands_at(&self, epoch: Epoch) -> Timestamp {
        self.status.filter(|status| status.epoch == epoch).map_or(Timestamp(0), |status| status.stands_at)
    }
}

impl Leadership {
    pub(crate) fn new(options: LeadershipOptions, now: Time) -> Leadership {
        Leadership {
            options,
            views: vec![StreamView::default(); options.streams as usize],
            stage: TenureStage::Following,
            lease: Lease::new(now),
            brake: SubmitBrake::new(),
            filling: FillMeter::default(),
            rounds: RoundClock::default(),
            has_diverged: false,
            next_round: now,
            probe: None,
            rejection: None,
            registered: 0,
            first_leader_until: now.plus(options.first_leader_wait),
            next_tick: now,
            next_status: now,
            follows_watermark: None,
            awaits_watermark: false,
            watermark: Stamp::ZERO,
        }
    }

    /// Handles a reply of the own node about a stream: to a request, or to the subscription.
    pub(crate) fn on_reply(&mut self, now: Time, stream: ShardId, reply: &Reply<'_>, ledger: &mut Ledger) {
        let view = &mut self.views[stream.0 as usize];
        self.lease.on_reply();
        match *reply {
            Reply::Records { next: Index(token), commit, records: [], .. } => {
                let index = (commit > Index::ZERO).then_some(commit);
                ledger.reads.on_index(token.wrapping_sub(self.options.first_token), index);
                if index.is_none() {
                    self.next_round = now.plus(self.options.tick);
                }
            }
            Reply::Records { records, .. } => {
                self.lease.on_answer();
                let answer: LeaseAnswer = padded(records.into());
                ledger.note_answer(&answer);
                ledger.audit.on_answer(now, &self.options, &answer);
                ledger.proof.on_survey(answer.proofs);
            }
            Reply::Stream { status, .. } => {
                ledger.note_watermark(status.watermark);
                self.awaits_watermark &= stream.0 > 0;
                self.on_status(now, status);
            }
            Reply::EpochClosed { last, .. } => ledger.note_epoch_end(last),
            Reply::Status { status, .. } => {
                view.log_used_permille = status.log_used_permille;
                view.awaits_status = false;
            }
            Reply::Outcome { outcome, .. } => self.on_outcome(now, stream, outcome),
            _ => {}
        }
    }

    /// The body of the last [`LeadershipRequest::Lease`].
    pub(crate) fn lease_report(&self) -> &[u8] {
        trimmed(&self.lease.report)
    }

    /// Handles the end of the own node. No reply to an earlier request may follow.
    pub(crate) fn on_detached(&mut self, ledger: &mut Ledger) {
        self.views.fill(StreamView::default());
        self.follows_watermark = None;
        self.awaits_watermark = false;
        self.lease.on_detached();
        ledger.forget_node();
    }

    /// Whether the engine has no tenure, owes no stream a cut, and knows the watermark unless the node is silent.
    pub(crate) fn has_resigned(&self) -> bool {
        (!self.awaits_watermark || self.lease.silence() >= self.options.patience)
            && self.stage == TenureStage::Following
            && self.views.iter().all(|it| it.pending.is_none() && !it.needs_cut())
    }

    fn on_status(&mut self, now: Time, status: StreamStatus) {
        let stream = status.shard.0 as usize;
        let known = self.views[stream].status.replace(status);
        let progressed =
            known.map(|it| StreamStatus { watermark: status.watermark, stands_at: status.stands_at, ..it });
        if progressed != Some(status) {
            self.views[stream].retry_at = now;
        }
        if stream == 0 && known.is_none_or(|known| known.leader != status.leader) {
            self.views.iter_mut().for_each(|view| view.retry_at = now);
        }
    }

    fn on_outcome(&mut self, now: Time, stream: ShardId, outcome: Outcome) {
        let view = &mut self.views[stream.0 as usize];
        let Some(request) = view.pending.take() else { return };
        match (request, outcome) {
            (LeadershipRequest::Control(_, StreamRequest::Register(registered)), Outcome::Committed { .. }) => {
                self.registered = self.registered.max(registered.0 + 1);
            }
            (LeadershipRequest::Declare(streams), Outcome::Committed { .. }) => self.registered = streams,
            (LeadershipRequest::Control(_, StreamRequest::Advance(claim)), Outcome::Committed { .. }) => {
                self.stage = TenureStage::Claimed(claim.epoch, now.plus(self.options.patience));
            }
            (_, Outcome::Accepted) => view.retry_at = now.plus(self.options.long_pause()),
            _ => view.retry_at = now.plus(self.options.tick),
        }
        match (request, outcome) {
            (LeadershipRequest::Control(_, command), Outcome::Invalid | Outcome::Forbidden) => {
                self.rejection = Some(TakeoverNotice::ControlRejected(stream, command, outcome));
            }
            (LeadershipRequest::Declare(_), Outcome::Invalid | Outcome::Forbidden) => {
                self.rejection = Some(TakeoverNotice::DeclarationRejected(outcome));
            }
            (LeadershipRequest::Transfer(_, to), Outcome::Invalid) => {
                self.rejection = Some(TakeoverNotice::TransferRejected(stream, to));
            }
            _ => {}
        }
    }

    /// Draws the conclusions from all replies, and appends the requests that are due. Call it after replies, after the
    /// applier has reached another epoch, and at least once in a tick. Call [`Leadership::serve`] afterwards.
    pub(crate) fn step(
        &mut self,
        now: Time,
        ledger: &mut Ledger,
        state: &TakeoverState<impl StreamPort>,
        requests: &mut Vec<LeadershipRequest>,
    ) {
        self.watch(now, ledger, state, requests);
        self.registered = self.registered.max(ledger.registered);
        if ledger.has_claim || self.views[0].status.is_some_and(|status| status.stands_at >= CLAIM) {
            self.first_leader_until = Time(0);
        }
        ledger.leader = self.leader();
        ledger.log_used_permille = self.views.iter().map(|view| view.log_used_permille).max().unwrap_or(0);
        self.update_stage(now, ledger, &state.streams);
        ledger.wants_lead &= ledger.granted.is_none();
        let submitted = ledger.granted.map(|epoch| state.streams.mark(now, epoch));
        self.filling.observe(now, ledger.log_used_permille, submitted.map_or(0, |mark| mark.records));
        ledger.log_growth = self.filling.growth(now, &self.options);
        // A node that gets no checkpoint passes the lead on when its log is full. A slowdown would only delay that.
        let log_interval_ns = if ledger.expects_checkpoint() { self.filling.interval_ns() } else { 0 };
        self.brake.step(submitted, log_interval_ns, &self.options, ledger, &state.allowance);
        self.subscribe(ledger, requests);
        self.watermark = ledger.watermark;
        self.confirm_reads(now, ledger, requests);
        let applied = ledger.applied().filter(|_| self.lease.lag.has_caught_up());
        self.rounds.step(now, &self.options, &mut ledger.audit, applied, ledger.watermark);
        if let Some(lease) = self.lease.renew(now, &self.options, self.note(now, ledger), ledger) {
            self.lease.update_report(now, ledger, state, self.brake.slow_spares());
            requests.push(LeadershipRequest::Lease(lease));
        }
        if self.stage == TenureStage::Following {
            for stream in 0..self.views.len() {
                let view = &self.views[stream];
                if view.pending.is_none() && now >= view.retry_at {
                    let request = self.next_request(now, ShardId(stream as u32), ledger);
                    self.views[stream].pending = request;
                    requests.extend(request);
                }
            }
        }
        if now >= self.next_status {
            self.next_status = now.plus(self.filling.look_pause(now, &self.options));
            self.ask_statuses(requests);
        }
    }

    /// Asks for the use of each lane's log.
    fn ask_statuses(&mut self, requests: &mut Vec<LeadershipRequest>) {
        for (stream, view) in (0..self.options.lanes).zip(&mut self.views) {
            if !core::mem::replace(&mut view.awaits_status, true) {
                requests.push(LeadershipRequest::LaneStatus(ShardId(stream)));
            }
        }
    }

    /// Subscribes to all streams. While a thread may wait for the watermark, each lane reports it at once.
    fn subscribe(&mut self, ledger: &Ledger, requests: &mut Vec<LeadershipRequest>) {
        let LeadershipOptions { streams, lanes, .. } = self.options;
        let is_ending = matches!(self.stage, TenureStage::Ending(..));
        let is_wanted = ledger.wants_log_fates || ledger.is_stopping || is_ending;
        let changed = match self.follows_watermark.replace(is_wanted) {
            None => streams,
            Some(follows) if follows != is_wanted => lanes,
            Some(_) => return,
        };
        self.awaits_watermark = self.views[0].status.is_some();
        requests.extend((0..changed).map(|stream| {
            if stream >= lanes || !is_wanted {
                LeadershipRequest::FollowQuietly(ShardId(stream))
            } else {
                LeadershipRequest::Follow(ShardId(stream))
            }
        }));
    }

    /// Watches the applier and the node, and reports what has changed.
    fn watch(
        &mut self,
        now: Time,
        ledger: &mut Ledger,
        state: &TakeoverState<impl StreamPort>,
        requests: &mut Vec<LeadershipRequest>,
    ) {
        ledger.watch_stop_call(now, self.options.patience);
        let was_hung = self.lease.is_hung();
        let sample = self.lease.watch(now, &self.options, ledger, &state.progress, self.views[0].awaits_status);
        self.lease.watch_submits(sample.passed, &self.options, ledger, &state.streams);
        if self.views[0].status.is_some() {
            self.lease.lag.measure(sample, &self.options, ledger);
        }
        if self.lease.is_hung() != was_hung {
            requests.push(LeadershipRequest::Report(TakeoverNotice::Hung(!was_hung)));
        }
        let is_silent = self.lease.silence() >= self.options.patience.max(2 * self.options.long_pause());
        if ledger.is_node_silent() != is_silent {
            ledger.set_node_silent(is_silent);
            requests.push(LeadershipRequest::Report(TakeoverNotice::Silent(is_silent)));
        }
        if core::mem::replace(&mut self.has_diverged, ledger.audit.has_diverged()) != self.has_diverged {
            requests.push(LeadershipRequest::Report(TakeoverNotice::Diverged(self.has_diverged)));
        }
        requests.extend(self.rejection.take().map(LeadershipRequest::Report));
    }

    /// Begins the round that callers wait for, and finds out whether the engine has caught up if the program asks.
    fn confirm_reads(&mut self, now: Time, ledger: &mut Ledger, requests: &mut Vec<LeadershipRequest>) {
        let patience = self.options.patience;
        ledger.advance_reads();
        if let Some((_, asked_at)) = self.probe.take_if(|(round, _)| ledger.reads.confirmed() >= *round)
            && now.since(asked_at) <= patience
        {
            ledger.wants_probe = false;
            ledger.caught_up_until = now.plus(patience);
        }
        // The node's own watermark does not tell that one of its lanes lags.
        ledger.wants_probe |= ledger.wants_lead && now >= ledger.caught_up_until;
        let is_expiring = ledger.keeps_probing && now.plus(patience / 2) >= ledger.caught_up_until;
        if (ledger.wants_probe || is_expiring && ledger.granted.is_none()) && self.probe.is_none() {
            self.probe = Some((ledger.reads.request(), now));
        }
        if now >= self.next_round
            && let Some(round) = ledger.reads.begin()
        {
            requests.push(LeadershipRequest::Confirm(ShardId(0), self.options.first_token + round));
        }
        if let Some((stream, round)) = ledger.reads.begin_detour(now, self.options.long_pause(), ledger.hindmost) {
            requests.push(LeadershipRequest::Confirm(stream, self.options.first_token + round));
        }
    }

    /// Returns the engine's statement about itself.
    fn note(&self, now: Time, ledger: &Ledger) -> EngineNote {
        let LeadershipOptions { node, may_lead, .. } = self.options;
        let state = self.lease.state(ledger, matches!(self.stage, TenureStage::Leading(_) | TenureStage::Ending(..)));
        let is_working = state > EngineState::Loading && !self.lease.is_hung() && !ledger.must_follow();
        EngineNote {
            state,
            may_lead: may_lead && !ledger.must_follow() && self.first_leader(now).is_none_or(|first| first == node),
            wants_lead: ledger.wants_lead && now < ledger.caught_up_until,
            saves: ledger.saves && is_working && ledger.audit.standing == TableStanding::Sound,
            awaits_turn: ledger.awaits_turn && is_working,
            is_saving: ledger.task == ApplierTask::Saving,
            wants_copy: self.has_diverged || ledger.has_blocking_save && ledger.is_home(node),
            has_lagged: self.lease.lag.has_lagged(),
            is_crawling: self.lease.lag.is_crawling(),
            is_braking: self.brake.is_braking(now),
            has_impaired_lane: false,
            fails_digests: ledger.audit.has_failed,
            has_diverged: self.has_diverged,
            is_disputed: ledger.audit.is_disputed(),
            is_changing_over: state == EngineState::Leading && ledger.board.leading().is_none(),
        }
    }

    /// Resubmits rejected records and advances idle streams. Needs no lock of the ledger.
    pub(crate) fn serve(&mut self, now: Time, streams: &SubmitPath<impl StreamPort>) {
        let (TenureStage::Leading(epoch) | TenureStage::Ending(epoch, _)) = self.stage else { return };
        let is_tick = now >= self.next_tick;
        if is_tick {
            self.next_tick = now.plus(self.options.tick);
            for (stream, view) in self.views.iter_mut().enumerate() {
                // A rejection wakes nobody. The next submit notices it, or it shows as a stream without progress.
                // So does a burst whose end the program has forgotten.
                let progress = (view.stands_at(epoch).max(CLAIM), streams.last(stream));
                let is_stalled = progress == view.progress && progress.0 < progress.1;
                view.progress = progress;
                if view.serves(epoch) && (is_stalled || streams.has_backlog(stream)) {
                    view.is_broken = !streams.resubmit(stream, epoch);
                }
            }
        }
        let Some(streams) = streams.sharded() else { return };
        streams.on_watermark(self.watermark);
        if is_tick || matches!(self.stage, TenureStage::Ending(..)) {
            streams.advance();
        }
    }

    fn update_stage(&mut self, now: Time, ledger: &mut Ledger, streams: &SubmitPath<impl StreamPort>) {
        let is_node_lost = self.lease.silence() >= self.options.timeout;
        if let TenureStage::Claimed(epoch, deadline) = self.stage {
            let view = &self.views[0];
            let is_opening = view.status.is_some_and(|it| it.term == view.claimed_in && it.epoch < epoch);
            if ledger.must_follow() || now >= deadline || !is_opening && !self.can_lead_in(epoch) {
                self.stage = TenureStage::Following;
            } else if !is_opening && has_reached(ledger, epoch) {
                ledger.grant(epoch, streams);
                self.stage = TenureStage::Leading(epoch);
            }
        }
        if let TenureStage::Leading(epoch) = self.stage
            && (!self.can_lead_in(epoch) || ledger.granted.is_none() || ledger.must_follow() || is_node_lost)
        {
            ledger.revoke(streams);
            self.stage = TenureStage::Ending(epoch, now.plus(self.options.patience));
        }
        if let TenureStage::Ending(epoch, deadline) = self.stage {
            let last = streams.clock();
            let is_waiting = last > CLAIM
                && ledger.watermark < Stamp::new(epoch, last)
                && self.views.iter().any(|it| it.serves(epoch) && it.stands_at(epoch) < last);
            // The caller of an orderly stop has its own time limit.
            if !is_waiting || (now >= deadline && !ledger.is_stopping) {
                streams.clear();
                self.views.iter_mut().for_each(|view| view.is_broken = false);
                self.stage = TenureStage::Following;
            }
        }
    }

    fn can_lead_in(&self, epoch: Epoch) -> bool {
        self.views.iter().all(|view| view.serves(epoch) && view.status.is_some_and(|status| !status.closing))
    }

    /// Returns the request that a stream needs outside of a tenure.
    fn next_request(&mut self, now: Time, stream: ShardId, ledger: &Ledger) -> Option<LeadershipRequest> {
        let view = self.views[stream.0 as usize];
        let status = view.status.filter(|status| status.role == Role::Leader)?;
        if !status.takes_records && view.claimed_in != status.term && self.may_claim_early(now, status.epoch, ledger) {
            self.views[0].claimed_in = status.term;
            return Some(claim_of(status.epoch.next()));
        }
        if view.needs_cut() && !self.is_claiming() {
            return Some(LeadershipRequest::Control(stream, StreamRequest::CutEpoch(status.epoch)));
        }
        let home = self.first_leader(now).or(self.leader())?;
        if ledger.is_stopping {
            None
        } else if home != self.options.node {
            Some(LeadershipRequest::Transfer(stream, home))
        } else if stream.0 > 0 || !self.options.may_lead || ledger.must_follow() {
            None
        } else if let Some(streams) = self.options.bundled_streams.filter(|streams| self.registered < *streams) {
            Some(LeadershipRequest::Declare(streams))
        } else if self.registered < self.options.streams {
            Some(LeadershipRequest::Control(stream, StreamRequest::Register(ShardId(self.registered))))
        } else {
            self.claim(status.epoch, ledger)
        }
    }

    /// Whether the engine may claim the epoch after `open`, which its node is about to close.
    fn may_claim_early(&self, now: Time, open: Epoch, ledger: &Ledger) -> bool {
        let LeadershipOptions { node, may_lead, bundled_streams, .. } = self.options;
        bundled_streams.is_some_and(|streams| self.registered >= streams)
            && may_lead
            && self.first_leader(now).is_none_or(|first| first == node)
            && !ledger.must_follow()
            && !self.lease.is_hung()
            && self.lease.lag.has_caught_up()
            && has_reached(ledger, open)
    }

    fn is_claiming(&self) -> bool {
        matches!(self.views[0].pending, Some(LeadershipRequest::Control(_, StreamRequest::Advance(_))))
    }

    /// Returns the claim of an epoch, if the engine can lead in it.
    fn claim(&mut self, epoch: Epoch, ledger: &Ledger) -> Option<LeadershipRequest> {
        let mut statuses = self.views.iter().map(|view| view.status);
        let is_unused =
            statuses.all(|it| it.is_some_and(|it| it.takes_records && it.epoch == epoch && it.stands_at.0 == 0));
        if !has_reached(ledger, epoch) || !is_unused || self.lease.is_hung() {
            return None;
        }
        for view in &mut self.views {
            view.claimed_in = view.status?.term;
        }
        Some(claim_of(epoch))
    }

    /// The leader of shard 0.
    fn leader(&self) -> Option<NodeId> {
        let status = self.views[0].status?;
        if status.role == Role::Leader { Some(self.options.node) } else { status.leader }
    }

    /// The only node that may lead, while no engine has ever led.
    fn first_leader(&self, now: Time) -> Option<NodeId> {
        self.options.first_leader.filter(|_| now < self.first_leader_until)
    }
}

fn claim_of(epoch: Epoch) -> LeadershipRequest {
    LeadershipRequest::Control(ShardId(0), StreamRequest::Advance(Stamp::new(epoch, CLAIM)))
}

/// Whether the engine has applied all epochs before this epoch.
fn has_reached(ledger: &Ledger, epoch: Epoch) -> bool {
    ledger.applied().is_some_and(|applied| applied.epoch == epoch)
}
