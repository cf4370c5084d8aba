//! One shard: the path of a record, from top to bottom.
//!
//! ```text
//! submit      a client's record is checked
//! append      it becomes the next entry of the log
//! replicate   followers with room get it
//! step        the disk and the followers confirm it; a majority commits it
//! apply       the client gets its outcome
//! ```
//! Records longer than an entry come in parts: see [`self::large_records`].

pub(super) mod backlog;
mod balance;
pub(super) mod charter;
mod class;
mod controls;
pub(super) mod duties;
mod follower;
mod handover;
mod keeping;
pub(super) mod large_records;
pub(super) mod members;
pub(super) mod noop;
mod numbered;
mod pending;
pub(super) mod reads;
mod recovery;
pub(super) mod release;
mod report;
pub(super) mod rest;
pub(super) mod samples;
mod stream;
mod subscribers;
mod watchers;
mod writer;

use self::balance::LeaderBalance;
use self::charter::ShardKeeper;
use self::charter::releases::ShardReleases;
use self::class::CommitWait;
use self::duties::{LeaderDuties, lacks_sound_log};
use self::noop::number_of_noop;
use self::pending::PendingCommits;
use self::reads::Reads;
use self::recovery::ShardRecovery;
use self::rest::{Rest, RestState};
use self::samples::CommitSamples;
use self::stream::ShardStream;
use self::subscribers::Subscribers;
use self::watchers::Watchers;
use self::writer::ShardWriter;
use super::context::assembly::LargeRecord;
use super::context::clients::{AcceptedSubmit, ClientRef, has_share};
use super::context::outbox::{AppendSpan, Gate, Pass, ShardEntries};
use super::context::{Admission, Context};
use super::{LaneOptions, Observer, Platform};
use crate::limits::SUBMITS_PENDING_MAX;
use crate::log::bundle::BUNDLE_SESSION;
use crate::log::record::{FLAG_BUNDLE, FLAG_CONTINUES, FLAG_MORE, RecordKind, STATE_SESSION};
use crate::log::{ChecksumMismatch, NamedMembers, NewEntry, NoRoom, RecordClass, RecoveredShard, record};
use crate::raft::{AppendPlan, BlockedWatch, Fitness, Input, Message, ProposeError, Raft, Role, RoleChange};
use crate::types::{
    Durable, EntryId, Epoch, Index, NodeId, NodeSet, ShardId, SharedBytes, Stamp, Term, Time, Timestamp,
};
use crate::watermark::REGISTRY_SHARD;
use crate::wire::client::{BusyReason, GatewayReport, Outcome, ShardStatus, SubmitRequest};

/// One Raft group and the requests that wait for it.
pub(super) struct Shard {
    pub(super) id: ShardId,
    /// Its index among the lane's shards.
    pub(super) position: usize,
    pub(super) raft: Raft,
    pub(super) rest: Rest,
    pub(super) recovery: ShardRecovery,
    pub(super) pending: PendingCommits,
    /// A large record that is being appended over several turns.
    pub(super) large_record: Option<LargeRecord>,
    releases: ShardReleases,
    pub(super) reads: Reads,
    pub(super) watchers: Watchers,
    pub(super) subscribers: Subscribers,
    pub(super) stream: ShardStream,
    early_claim: Option<controls::EarlyClaim>,
    pub(super) writer: ShardWriter,
    pub(super) keeper: ShardKeeper,
    pub(super) duties: LeaderDuties,
    pub(super) blocked: BlockedWatch,
    pub(super) balance: LeaderBalance,
    commit_wait: CommitWait,
    pub(super) commit_samples: CommitSamples,
    /// The gateway's last report on the shard.
    pub(super) gateway_report: GatewayReport,
    /// Number of leaders that this node has seen.
    elections: u32,
}

impl Shard {
    pub(super) fn new(position: usize, options: &LaneOptions, recovered: RecoveredShard, now: Time) -> Shard {
        let RecoveredShard { shard, vote, before, committed, last, terms, members } = recovered;
        let mut raft = Raft::new(
            crate::raft::RaftOptions {
                id: options.node,
                members: options.members,
                store_tag: options.store_tag,
                election_timeout: options.election_timeout,
                heartbeat: options.heartbeat,
                commit_notice: options.commit_notice,
                // Neither the shards of a node nor the nodes of a shard may time out at the same moment.
                seed: options.seed ^ (u64::from(shard.0) << 32) ^ (u64::from(options.node.0) << 8),
            },
            crate::raft::InitialState { vote, before, committed, last, terms },
            now,
        );
        if let Some(NamedMembers { index, members }) = members {
            raft.set_members(now, Index(index), members);
        }
        Shard {
            id: shard,
            position,
            raft,
            rest: Rest::new(position),
            recovery: ShardRecovery::default(),
            pending: PendingCommits::new(before.index, last.get().index),
            large_record: None,
            releases: ShardReleases::default(),
            reads: Reads::default(),
            watchers: Watchers::default(),
            subscribers: Subscribers::default(),
            stream: ShardStream::new(shard),
            early_claim: None,
            writer: ShardWriter::new(shard),
            keeper: ShardKeeper::default(),
            duties: LeaderDuties::default(),
            blocked: BlockedWatch::default(),
            balance: LeaderBalance::new(position, options.lane),
            commit_wait: CommitWait::default(),
            commit_samples: CommitSamples::default(),
            gateway_report: GatewayReport::default(),
            elections: 0,
        }
    }

    /// Accepts a record that fits one entry, rejects it, or defers it while the log has no memory for it.
    pub(super) fn submit<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        submit: &SubmitRequest<'_>,
        class: RecordClass,
    ) -> Admission {
        let rejection = self.submit_rejection(cx, client, submit.term);
        let &SubmitRequest { request, timestamp, epoch, acks, session, .. } = submit;
        if rejection.is_none()
            && let Err(obstacle) = self.writer.check(&mut cx.log, &self.raft, session, Stamp::new(epoch, timestamp))
        {
            return self.on_obstacle(cx, client, request, Stamp::new(epoch, timestamp), obstacle);
        }
        let accepted = match rejection.or_else(|| cx.class_rejection(&self.raft, class, submit)) {
            Some(rejection) => Err(rejection),
            None => match cx.room_for_record(class, submit) {
                Ok(()) => self.append(cx, entry_of(submit), submit.payload),
                Err(NoRoom::Full) => Err(self.reject_log_full(cx, submit.payload.len())),
                Err(NoRoom::AwaitsCommit) if self.commit_wait.has_expired(&self.raft, cx) => {
                    Err(Outcome::Busy(BusyReason::Room))
                }
                Err(NoRoom::Busy | NoRoom::AwaitsCommit) => {
                    cx.admission.is_log_busy = true;
                    return Admission::Deferred;
                }
            },
        };
        if matches!(class, RecordClass::Shrink | RecordClass::Catalog) && accepted.is_ok() {
            cx.log.draw_allowance(self.id, submit.payload.len());
        }
        match accepted {
            Ok(id) => self.pending.await_acks(&mut cx.clients, acks, AcceptedSubmit { id, client, request, timestamp }),
            Err(outcome) => {
                self.stream.note_rejected(cx.streams.as_deref(), Stamp::new(epoch, timestamp), &outcome);
                cx.clients.reject_submit(client, self.id, request, outcome);
            }
        }
        Admission::Done
    }

    /// The reason to reject a submit of this client to a leader of `term`. Ignores room in the log.
    pub(super) fn submit_rejection<P: Platform>(
        &self,
        cx: &mut Context<P>,
        client: ClientRef,
        term: Term,
    ) -> Option<Outcome> {
        let slot = cx.clients.slot(client);
        if let Some(outcome) = slot.as_ref().and_then(|slot| slot.chains.rejection(self.id)) {
            return Some(outcome);
        }
        let own = slot.map_or(0, |slot| slot.pending_submits);
        let is_busy = !has_share(own, self.pending_submits(), SUBMITS_PENDING_MAX);
        self.append_rejection(cx)
            .or_else(|| self.term_rejection(term))
            .or_else(|| lacks_sound_log(&self.raft, cx).then_some(Outcome::Busy(BusyReason::Damaged)))
            .or(is_busy.then_some(Outcome::Busy(BusyReason::Submits)))
    }

    /// The reason to reject a submit to a leader of `term`, if that is another one. Its client may have looked the
    /// record up in the log since, and submitted it again.
    pub(super) fn term_rejection(&self, term: Term) -> Option<Outcome> {
        let is_other = term != Term(0) && term != self.raft.term();
        is_other.then_some(Outcome::NotLeader { leader: self.raft.leader() })
    }

    /// The reason to reject every append of a client. Ignores room in the log.
    pub(super) fn append_rejection<P: Platform>(&self, cx: &Context<P>) -> Option<Outcome> {
        if cx.drain.has_started() {
            Some(Outcome::Stopping)
        } else if let Err(error) = self.raft.can_take_records() {
            Some(outcome_of(error))
        } else if self.pending_submits() >= SUBMITS_PENDING_MAX {
            Some(Outcome::Busy(BusyReason::Submits))
        } else {
            None
        }
    }

    /// Appends the next entry. The caller has checked that the log has room.
    pub(super) fn append<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        entry: NewEntry,
        payload: SharedBytes<'_>,
    ) -> Result<EntryId, Outcome> {
        // Every follower would reject an entry with a wrong checksum, and all entries after it.
        let reserved = cx.log.reserve(payload, entry.payload_crc).map_err(|ChecksumMismatch| Outcome::Invalid)?;
        let checked = if entry.flags & FLAG_BUNDLE == 0 {
            Ok(())
        } else {
            self.stream.check_bundle(&self.raft, cx, &entry, &reserved)
        };
        match checked.and_then(|()| self.propose(cx, &entry)) {
            Ok(id) => {
                cx.log.append_reserved(reserved, NewEntry { id, ..entry });
                self.stream.note_appended(Stamp::new(entry.epoch, entry.timestamp));
                self.writer.note_appended(&entry);
                Ok(id)
            }
            Err(rejection) => {
                cx.log.writer_mut().cancel_reserved(reserved);
                Err(rejection)
            }
        }
    }

    fn propose<P: Platform>(&mut self, cx: &mut Context<P>, entry: &NewEntry) -> Result<EntryId, Outcome> {
        debug_assert!(self.large_record.is_none(), "no entry lies between the parts of a record");
        // All parts of a record have the stamp of the first.
        if entry.flags & FLAG_CONTINUES == 0 {
            let stamp = Stamp::new(entry.epoch, entry.timestamp);
            self.stream.check_stamp(&self.raft, cx.streams.as_deref(), stamp)?;
            cx.yield_room(stamp, || self.stream.last_appended())?;
        }
        let id = self.raft.propose().map_err(outcome_of)?;
        cx.active.insert(self.position);
        cx.latencies.watch(self.position, id, cx.now);
        Ok(id)
    }

    /// Sends new entries to the followers that have room for them.
    pub(super) fn replicate<P: Platform>(&mut self, cx: &mut Context<P>) {
        if self.rest.state() != RestState::Awake && !self.raft.has_uncommitted() {
            return;
        }
        self.wake(cx);
        if self.raft.role() != Role::Leader {
            return;
        }
        // The watermark of a leading engine needs no other node's commits.
        self.raft.set_lazy_notices(cx.streams.as_ref().is_some_and(|streams| streams.table.hints.is_leading()));
        for follower in self.send_entries(cx, None).held.iter() {
            if let Some(pass) = cx.pass_or_queue(self.id, self.position, &self.raft, follower) {
                self.send_entries(cx, Some(pass));
            }
        }
    }

    /// Sends entries to the followers that keep up, and to the follower with a pass.
    pub(super) fn send_entries<P: Platform>(&mut self, cx: &mut Context<P>, pass: Option<Pass>) -> Gate {
        let lagging = cx.catch_ups.lagging;
        let gate = Gate { commit: self.raft.commit(), lagging, pass, held: NodeSet::default(), passed_bytes: 0 };
        let mut spans = core::mem::take(&mut cx.outbox.spans);
        let mut entries = ShardEntries {
            log: &mut cx.log,
            outbox: &mut cx.outbox,
            shard: self.id,
            position: self.position,
            spans: &mut spans,
            gate,
        };
        self.raft.replicate(cx.now, &mut entries, &mut cx.effects);
        let gate = entries.gate;
        self.send_messages(cx, &spans);
        spans.clear();
        cx.outbox.spans = spans;
        gate
    }

    /// This node's disk has written the log up to `last`. It counts for the quorum like a follower's acknowledgement.
    pub(super) fn on_durable<P: Platform>(&mut self, cx: &mut Context<P>, last: Durable<EntryId>) {
        self.pending.on_durable(last.get().index);
        debug_assert!(last.get().index <= cx.log.last(self.id).index, "shard {}: a missing entry is durable", self.id);
        self.step(cx, Input::DurableLog(last), &[]);
    }

    /// Passes `input` to the protocol and carries out its effects. `records` are those of an append, or the base after
    /// which the leader's log begins.
    pub(super) fn step<P: Platform>(&mut self, cx: &mut Context<P>, input: Input, records: &[u8]) {
        self.wake(cx);
        cx.active.insert(self.position);
        if let Input::Peer { message: Message::Append { commit, .. }, .. } = input {
            self.commit_samples.on_append(commit);
        }
        self.raft.step(cx.now, input, &mut cx.effects);
        if let Some(&(_, message @ Message::PreVote { .. })) = cx.effects.messages.first() {
            // This node may have left while it was away. A leader that it does not know as a member then informs it.
            let members = self.raft.members().electors();
            let others = cx.options.peers.iter().filter(|peer| !members.contains(**peer));
            cx.effects.messages.extend(others.map(|peer| (*peer, message)));
        }
        if let Some(vote) = cx.effects.vote.take() {
            cx.log.append_vote(self.id, vote);
        }
        if let Some(plan) = cx.effects.append_plan.take() {
            self.append_replicated(cx, &plan, records);
        }
        if let Some(before) = cx.effects.restart_after.take() {
            self.restart_log(cx, before, records);
        }
        if let Some(id) = cx.effects.noop.take() {
            // By committing its first entry, a leader commits those of earlier terms.
            let session = number_of_noop(cx, self.id, id);
            let serial = cx.log.last(self.id).term.0;
            cx.log.append(NewEntry { session, serial, ..empty_entry(self.id, id, RecordKind::Noop) }, &[]);
            self.review_charter(cx);
        }
        debug_assert_eq!(self.raft.last(), cx.log.last(self.id), "shard {}: protocol and log end alike", self.id);
        self.send_messages(cx, &[]);
        if let Some(lost) = cx.effects.lost_entries.take() {
            cx.observer.follower_lost_entries(self.id, lost);
        }
        if let Some(peer) = cx.effects.contradicting.take() {
            report_contradiction(self.id, &self.raft, cx, peer);
        }
        if let Some(change) = cx.effects.change.take() {
            self.on_role_change(cx, change);
        }
    }

    /// Follower: begins the log where the leader's begins. The leader's base has been checked.
    fn restart_log<P: Platform>(&mut self, cx: &mut Context<P>, before: EntryId, base: &[u8]) {
        let content = cx.log.writer().check_base(base, self.id, before).expect("the base was checked on arrival");
        cx.log.restart_after(self.id, before, content);
        self.update_members(cx);
        self.pending.on_truncated(self.id, self.pending.applied());
        self.stream.restore(cx, self.position);
    }

    fn send_messages<P: Platform>(&mut self, cx: &mut Context<P>, spans: &[AppendSpan]) {
        cx.timers.set(self.position, self.raft.next_wake());
        let is_spent = self.raft.fitness() == Fitness::Impaired
            && self.raft.leader().is_some()
            && cx.reports_spent_reserve(self.id);
        for (to, mut message) in cx.effects.messages.drain(..) {
            if let Message::Append { count: 0, released, .. } = &mut message {
                *released = cx.log.shard(self.id).released().max(self.releases.requested_in(self.raft.term()));
            }
            if is_spent
                && let Message::AppendAccepted(ack) = &mut message
                && ack.fitness() == Fitness::Impaired
            {
                *ack = ack.with_spent_reserve();
            }
            cx.outbox.push(to, self.id, message, spans, &cx.log);
            if self.keeper.owes_note(to) {
                cx.outbox.push_note(to, self.keeper.tell(self.id, [cx.options.node, to]));
            }
        }
        self.reads.answer_indexes(cx, self.raft.leader());
    }

    /// Follower: appends the new records of the leader, as received.
    pub(super) fn append_replicated<P: Platform>(&mut self, cx: &mut Context<P>, plan: &AppendPlan, records: &[u8]) {
        if let Some(last) = plan.truncate_after {
            // The append may commit the replacements, so the protocol's new commit index says nothing here.
            self.pending.on_truncated(self.id, last);
            cx.log.truncate_after(self.id, last);
        }
        if plan.append > 0 {
            let skipped = record::prefix_bytes(records, plan.skip);
            cx.log.append_replicated(self.id, &records[skipped..]);
            cx.latencies.watch_disk(self.position, self.raft.last(), cx.now);
        }
        if plan.truncate_after.is_some() || cx.log.shard(self.id).members_index() != self.raft.members_index() {
            self.update_members(cx);
        }
    }

    /// Handles a change of leadership. Submits of the lost leadership may still commit. They wait for the commit that
    /// decides, and are answered as unknown only if none comes in time.
    fn on_role_change<P: Platform>(&mut self, cx: &mut Context<P>, change: RoleChange) {
        cx.observer.role_changed(self.id, change);
        self.duties.on_role_change(change.role, cx.now, &cx.options);
        self.stream.role_changed(change.role, self.raft.last().index);
        if self.id == REGISTRY_SHARD && self.raft.role() == Role::Leader {
            cx.engines.moves.restart_patience(cx.now);
        }
        cx.engines.wake();
        self.subscribers.report_leadership(cx, self.id, &self.raft);
        if change.leader.is_some() {
            self.elections = self.elections.saturating_add(1);
        }
        self.abandon_large_record(cx, change.leader);
        for submit in self.writer.end_term() {
            cx.clients.complete_submit(&submit, Outcome::NotLeader { leader: change.leader });
        }
        if change.role == Role::Leader {
            self.balance.on_elected(cx.now, self.raft.election_requested_by());
            // The waiting submits are from an earlier term, whose indexes may be reused.
            self.pending.give_up_commits(&mut cx.clients);
        } else if self.pending.awaits_commit() {
            cx.timers.unknown_deadline = cx.timers.unknown_deadline.min(cx.now.plus(2 * cx.options.election_timeout));
        }
        self.pending.give_up_writes(&mut cx.clients);
    }

    /// Answers the submits that have become durable or have committed. Returns how many.
    pub(super) fn apply<P: Platform>(&mut self, cx: &mut Context<P>) -> usize {
        let commit = self.raft.commit();
        if self.pending.on_commit(self.id, commit) {
            // A new leader takes records after the first commit.
            self.subscribers.report_leadership(cx, self.id, &self.raft);
            if self.watchers.is_due(&self.raft) {
                self.watchers.announce(self.status(cx), &mut cx.clients);
            }
            cx.connected_peers.have_peers_promised = true;
            cx.observer.committed(self.id, commit);
        }
        // Entries of streams must be scanned before they are dropped.
        if cx.streams.is_none() {
            if self.writer.follow(&mut cx.log, &self.raft, commit) {
                cx.searching.insert(self.position);
            }
            while let Some((submit, last)) = self.writer.pop_refusal(commit) {
                cx.clients.complete_submit(&submit, Outcome::Behind { last });
            }
        }
        let mut answered = 0;
        while let Some((submit, outcome)) = self.pending.pop_committed(&self.raft) {
            cx.clients.complete_submit(&submit, outcome);
            answered += 1;
        }
        while let Some(submit) = self.pending.pop_durable() {
            cx.clients.complete_submit(&submit, submit.committed());
            answered += 1;
        }
        answered
    }

    pub(super) fn pending_submits(&self) -> usize {
        self.pending.len() + self.writer.held_refusals()
    }

    /// Ends the shard's rest, if it rests.
    #[inline]
    pub(super) fn wake<P: Platform>(&mut self, cx: &mut Context<P>) {
        self.rest.wake(&mut self.raft, cx);
    }

    /// As leader, sends heartbeats of this shard for an election timeout from now on.
    pub(super) fn keep_awake<P: Platform>(&mut self, cx: &mut Context<P>) {
        self.rest.keep_awake(&mut self.raft, cx);
    }

    pub(super) fn status<P: Platform>(&self, cx: &Context<P>) -> ShardStatus {
        ShardStatus {
            shard: self.id,
            role: self.raft.role(),
            term: self.raft.term(),
            leader: self.raft.leader(),
            last: self.raft.last(),
            commit: self.raft.commit(),
            durable: self.pending.durable(),
            elections: self.elections,
            log_used_permille: cx.log_used_permille(self.id, self.is_left_to_engine(cx)),
        }
    }

    /// Returns the status for clients. They see no leader while the shard awaits its first members.
    pub(super) fn public_status<P: Platform>(&self, cx: &Context<P>) -> ShardStatus {
        let status = self.status(cx);
        if self.raft.members().is_founding() {
            ShardStatus { role: Role::Follower, leader: None, ..status }
        } else {
            status
        }
    }
}

/// Reports a message that the protocol has dropped. A leader repeats its appends, so a loss is reported only once.
#[cold]
fn report_contradiction<P: Platform>(shard: ShardId, raft: &Raft, cx: &mut Context<P>, peer: NodeId) {
    if let Some(loss) = cx.effects.lost_commit.take() {
        cx.observer.committed_entries_lost(shard, loss);
    } else if raft.lost_commit().is_none_or(|loss| loss.leader != peer) {
        cx.observer
            .malformed_frame(peer, &format_args!("it contradicts committed entries or the term of shard {shard}"));
    }
}

/// The position of a shard in its lane. `shards` ascend by id.
pub(super) fn position_of(shards: &[Shard], id: ShardId) -> Option<usize> {
    shards.binary_search_by_key(&id, |shard| shard.id).ok()
}

/// The entry of a submit, without its index and term.
pub(super) fn entry_of(submit: &SubmitRequest<'_>) -> NewEntry {
    let is_state_part = submit.session == STATE_SESSION;
    NewEntry {
        shard: submit.shard,
        id: EntryId::default(),
        kind: RecordKind::Data,
        flags: match submit.session {
            STATE_SESSION => FLAG_MORE,
            BUNDLE_SESSION => FLAG_BUNDLE,
            _ => 0,
        },
        timestamp: if is_state_part { Timestamp(0) } else { submit.timestamp },
        epoch: submit.epoch,
        session: submit.session,
        serial: submit.serial,
        payload_crc: submit.payload_crc,
    }
}

pub(super) fn outcome_of(error: ProposeError) -> Outcome {
    match error {
        ProposeError::NotLeader { leader } => Outcome::NotLeader { leader },
        ProposeError::Transferring { to } => Outcome::NotLeader { leader: Some(to) },
    }
}

/// An entry without a payload.
pub(super) fn empty_entry(shard: ShardId, id: EntryId, kind: RecordKind) -> NewEntry {
    assert!(id.index > Index::ZERO, "an entry has a place in the log");
    NewEntry {
        shard,
        id,
        kind,
        flags: 0,
        timestamp: Timestamp(0),
        epoch: Epoch(0),
        session: 0,
        serial: 0,
        payload_crc: record::payload_crc(&[]),
    }
}
