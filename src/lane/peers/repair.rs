//! The lane's part in repairs of its log ([`crate::log`]): it requests copies of damaged entries, sends copies to its
//! peers, and gives up a leadership that needs an entry which no peer supplies.
//!
//! Every peer is asked, whether it leads or follows. Entries with the same shard, term and index are equal, so a copy
//! need not be committed. Without damage on any node, a turn pays a few comparisons for this module.
//!
//! A node that cannot scan one stream sees no further end of an epoch. It therefore gives up all its streams.

use alloc::vec::Vec;

use super::survey::Surveys;
use super::{catch_up, survey};
use crate::lane::context::Context;
use crate::lane::events::Impairment;
use crate::lane::shard::{Shard, position_of};
use crate::lane::{Observer, Platform};
use crate::limits::ENTRY_BYTES_MAX;
use crate::log::{LogEvent, OVERDUE_TICKS, ShardDamage};
use crate::raft::succession::HandoverReason;
use crate::raft::{Fitness, Input, Role, Span};
use crate::types::{EntryId, Index, NodeId, ShardId, Time};
use crate::wire::repair::RepairMessage;

/// Number of ticks in an election timeout. Each tick repeats requests that have no answer.
const TICKS_PER_TIMEOUT: u32 = 2;

/// Ticks without a commit after which a leader steps down, if a follower waits for an overdue entry.
const STUCK_TICKS: u32 = 2;

/// Election timeouts for which a leader that has stepped down leaves the election to the others. Their timers may have
/// grown to five timeouts.
const ABSTAIN_TIMEOUTS: u32 = 6;

/// Election timeouts between two attempts to transfer leadership. The shard accepts no records during an attempt.
const RETRY_TIMEOUTS: u32 = 8;

/// Maximum number of requests of peers that wait for this node's disk. Peers repeat the others.
const REQUESTS_MAX: usize = 64;

/// The state of a lane's repairs.
#[derive(Default)]
pub(crate) struct LaneRepairs {
    next_tick: Time,
    /// Requests of peers whose entries are being read.
    requests: Vec<(NodeId, ShardId, EntryId)>,
    /// Shards with an overdue entry.
    impaired: Vec<ImpairedShard>,
    /// Whether the scan of a stream of this lane waits for an overdue entry, or for an overdue survey.
    has_stuck_scan: bool,
    pub(crate) surveys: Surveys,
}

#[derive(Clone, Copy, Default)]
struct ImpairedShard {
    position: usize,
    /// The commit index at the last tick.
    commit: Index,
    /// Number of ticks in which this leader has needed the entry and committed nothing.
    stuck_ticks: u32,
    next_transfer: Time,
}

impl LaneRepairs {
    /// Returns when the lane must run for its repairs, even if nothing arrives.
    pub(crate) fn next_wake<P: Platform>(&self, cx: &Context<P>) -> Time {
        if self.surveys.can_send() {
            return cx.now;
        }
        if self.needs_ticks(cx) { self.next_tick } else { Time::NEVER }
    }

    #[inline]
    fn needs_ticks<P: Platform>(&self, cx: &Context<P>) -> bool {
        cx.log.has_repairs() || !self.impaired.is_empty() || self.surveys.is_open()
    }

    /// Handles a peer's message.
    #[cold]
    pub(crate) fn on_message<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        cx: &mut Context<P>,
        from: NodeId,
        message: RepairMessage<'_>,
    ) {
        let requests = &mut self.requests;
        match message {
            RepairMessage::Copy(record) => {
                cx.latencies.catch_up.pace.charge(cx.now, record.len() as u64);
                cx.log.offer_copy(from, record);
            }
            RepairMessage::Survey { shard, round, from: first } => {
                self.surveys.on_question((from, shard, round, first))
            }
            RepairMessage::Sketch { shard, round, body, .. } => {
                self.surveys.on_answer(shards, cx, (from, shard, round), body)
            }
            RepairMessage::Request(shard, id) => {
                if requests.len() < REQUESTS_MAX && !requests.contains(&(from, shard, id)) {
                    requests.push((from, shard, id));
                }
            }
        }
    }

    /// Takes the steps that are due.
    #[inline]
    pub(crate) fn poll<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        cx: &mut Context<P>,
        link: &mut P::PeerTransport,
        impairment: Option<Impairment>,
    ) {
        if !self.requests.is_empty() {
            self.answer_requests(shards, cx, link);
        }
        let has_repairs = self.needs_ticks(cx) || is_any_scan_stuck(cx);
        if has_repairs && cx.now >= self.next_tick {
            self.tick(shards, cx, impairment.map_or(Fitness::Fit, Impairment::fitness));
        }
        // Surveys go first, because requests that no peer answers can use up the room of a link.
        if self.surveys.has_due() {
            self.surveys.send_due(shards, cx, link);
        }
        if has_repairs {
            request_copies(cx, link);
        }
    }

    /// Tells the other lanes whether a scan of this lane is stuck.
    fn report_stuck_scan<P: Platform>(&mut self, shards: &[Shard], cx: &mut Context<P>) {
        let Some(streams) = &cx.streams else { return };
        let is_stuck = shards.iter().any(|shard| {
            let suspended_ticks = shard.recovery.is_suspended().then(|| self.surveys.ticks());
            let ticks = suspended_ticks.or_else(|| shard.stream.unreadable_next(&cx.log));
            cx.is_stream(shard.id) && ticks.is_some_and(|ticks| ticks >= OVERDUE_TICKS)
        });
        if core::mem::replace(&mut self.has_stuck_scan, is_stuck) != is_stuck {
            streams.table.count_stuck_scan(is_stuck);
        }
    }

    #[cold]
    fn answer_requests<P: Platform>(&mut self, shards: &[Shard], cx: &mut Context<P>, link: &mut P::PeerTransport) {
        let log = &mut cx.log;
        self.requests.retain(|&(peer, shard, id)| {
            let term = position_of(shards, shard).and_then(|at| shards[at].raft.term_at(id.index));
            if term != Some(id.term) || id.index < log.first(shard) || log.entries().is_unreadable(shard, id.index) {
                return false;
            }
            if log.span(shard, id.index, ENTRY_BYTES_MAX) == Span::Fetching {
                return true;
            }
            let mut pieces = Vec::new();
            log.entries().pieces(shard, id.index, 1, &mut pieces);
            !survey::send(link, peer, RepairMessage::Copy(pieces[0]))
        });
    }

    /// Reports each shard with an overdue entry as impaired, and gives up a leadership that needs it.
    #[cold]
    fn tick<P: Platform>(&mut self, shards: &mut [Shard], cx: &mut Context<P>, lane_fitness: Fitness) {
        let interval = cx.options.election_timeout / TICKS_PER_TIMEOUT;
        self.next_tick = cx.now.plus(interval);
        let mut has_fetched = false;
        cx.log.tick_repairs(&mut |event| match event {
            LogEvent::Repair(note) => cx.observer.log_repair(&note),
            _ => has_fetched = true,
        });
        if has_fetched {
            cx.active.insert_all();
            catch_up::on_fetched(cx);
        }
        let overdue: Vec<ShardDamage> =
            cx.log.entries().shard_damage().filter(|damage| damage.ticks >= OVERDUE_TICKS).collect();
        self.surveys.tick(shards, cx, &overdue);
        let before = core::mem::take(&mut self.impaired);
        for impaired in &before {
            shards[impaired.position].raft.set_fitness(lane_fitness);
        }
        self.report_stuck_scan(shards, cx);
        for shard in shards {
            let misses_epochs = is_any_scan_stuck(cx) && cx.is_stream(shard.id);
            if !misses_epochs && overdue.iter().all(|damage| damage.shard != shard.id) {
                // After its repair, this node may be the only one that can win an election.
                if !shard.keeper.awaits_charter() {
                    shard.raft.abstain_until(cx.now);
                }
                continue;
            }
            // A resting shard reports nothing.
            shard.wake(cx);
            shard.raft.set_fitness(lane_fitness.max(Fitness::Impaired));
            let position = shard.position;
            let earlier = before.iter().find(|it| it.position == position).copied();
            let mut impaired = earlier.unwrap_or(ImpairedShard { position, ..ImpairedShard::default() });
            let needed = overdue.iter().filter(|damage| damage.shard == shard.id && damage.is_needed);
            match needed.map(|damage| damage.first).max().or(misses_epochs.then_some(Index::ZERO)) {
                Some(index) if shard.raft.role() == Role::Leader => shard.give_way(cx, index, &mut impaired),
                _ => impaired.stuck_ticks = 0,
            }
            self.impaired.push(impaired);
            // Reads that have waited in vain get their answer.
            cx.active.insert(position);
        }
    }
}

/// Whether the scan of a stream waits for an overdue entry, in any lane of this node.
#[inline]
fn is_any_scan_stuck<P: Platform>(cx: &Context<P>) -> bool {
    cx.streams.as_ref().is_some_and(|streams| streams.table.has_stuck_scan())
}

#[cold]
fn request_copies<P: Platform>(cx: &mut Context<P>, link: &mut P::PeerTransport) {
    let paced_until = cx.latencies.catch_up.pace.next_at();
    if cx.now < paced_until {
        return cx.timers.wake_by(paced_until);
    }
    while let Some((shard, id)) = cx.log.next_wanted() {
        for peer in cx.connected_peers.met().iter() {
            // A later tick repeats the request.
            survey::send(link, peer, RepairMessage::Request(shard, id));
        }
    }
}

impl Shard {
    /// Lets another node lead, because this leader cannot read the entry `index`. A transfer needs a follower with that
    /// entry. If the entry keeps everything from committing, the leader steps down. It still votes with the entry, so
    /// the others elect a leader without the entry only if it cannot have committed.
    fn give_way<P: Platform>(&mut self, cx: &mut Context<P>, index: Index, state: &mut ImpairedShard) {
        let commit = self.raft.commit();
        let is_stuck = commit == state.commit && commit < self.raft.last().index;
        state.commit = commit;
        state.stuck_ticks = if is_stuck { state.stuck_ticks + 1 } else { 0 };
        if state.stuck_ticks >= STUCK_TICKS && !self.raft.members().is_only_elector(cx.options.node) {
            cx.observer.leadership_released(self.id, None, Impairment::LogDamaged);
            self.step(cx, Input::StepDown, &[]);
            self.raft.abstain_until(cx.now.plus(ABSTAIN_TIMEOUTS * cx.options.election_timeout));
        } else if cx.now >= state.next_transfer
            && let Some(to) = self.hand_over(cx, HandoverReason::LogDamaged(index), 0)
        {
            state.next_transfer = cx.now.plus(RETRY_TIMEOUTS * cx.options.election_timeout);
            cx.observer.leadership_released(self.id, Some(to), Impairment::LogDamaged);
        }
    }
}
