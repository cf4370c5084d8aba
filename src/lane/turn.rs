//! The turn of a lane: the loop body of a pinned core. Read this page first, then `shard/mod.rs`.
//!
//! A turn polls four inputs. It delivers the results of each input before it polls the next one.
//! ```text
//! disk       finished writes      → Input::DurableLog, DurableVote
//! clients    requests             → Shard::submit → records appended to the log → appends for the followers
//! peers      frames               → wire::decode → Input::Peer → records appended to the log as received
//! chores     only if one is due   → Input::Tick; health check, which may transfer leadership; drain
//! links      only after bulk data → room in a link → appends that have waited for it
//!
//! deliver    transmit   one frame per peer, with the messages of all shards; then one write for all shards
//!            answer     commit moved → positions of the engine's streams, watermark; one frame per client
//!            replicate  room at followers → appends, by reference to the records in the log
//!            read       committed records for clients
//! ```
//! The inputs that need no system call come first, so no empty read delays them. Commit notices are timers, so they
//! follow the replies.
//!
//! The leader writes its disk while the followers write theirs. Frames go out before the write starts, because a
//! follower needs a transit, a write and another transit to answer. Any order is safe: a node acknowledges only entries
//! that its disk has confirmed.
//!
//! Each step is bounded, and no step waits. An idle lane spins for a time budget and then blocks in one place.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::context::Context;
use super::context::drain::DrainSummary;
use super::context::shard_set::ShardSet;
use super::context::streams::LaneStreams;
use super::context::turn_stats::TurnStats;
use super::events::Impairment;
use super::health::HealthCheck;
use super::health::idle::IdleWatch;
use super::health::stall::{CoreWaits, StallDetector};
use super::peers::{Peers, catch_up, flow, heartbeats};
use super::requests::Requests;
use super::shard::{Shard, position_of};
use super::streams::engines;
use super::{LaneOptions, Observer, Platform, drain, streams};
use crate::io::{ClientTransport, Clock, DiskError, Parker, PeerTransport, SegmentId};
use crate::log::{Log, LogEvent, RecoveredShard};
use crate::raft::succession::HandoverReason;
use crate::raft::{Input, Role};
use crate::types::{ShardId, Time};
use crate::watermark::table::WatermarkTable;

/// One lane. Create it on the thread that runs it.
pub struct Lane<P: Platform> {
    /// Ascending by id: `lane`, `lane + lanes`, `lane + 2 lanes` and so on.
    pub(super) shards: Vec<Shard>,
    pub(super) context: Context<P>,
    pub(super) health: HealthCheck,
    idle: IdleWatch,
    pub(super) peers: Peers,
    requests: Requests,
    /// Shards that have served reads in this turn. They are active again in the next turn.
    served_readers: ShardSet,
    pub(super) link: P::PeerTransport,
    pub(super) client_transport: P::ClientTransport,
    pub(super) clock: P::Clock,
    parker: P::Parker,
    last_work_at: Time,
    /// The log's last write at the end of the previous turn.
    last_write: u64,
    core_waits: CoreWaits,
    pub(super) turn_stats: TurnStats,
    stalls: StallDetector,
    /// Reused by every turn.
    log_events: Vec<LogEvent>,
}

/// The result of one turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Turn {
    /// The number of processed events.
    pub work: usize,
    /// When the next turn is due: at once after a turn with work, otherwise with the next timer.
    pub next_wake: Time,
}

/// The reason why a lane stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// [`Lane::drain`] was called, and the lane has drained.
    Drained(DrainSummary),
    /// The disk failed. Entries that it confirmed stay durable; the lane confirms no others.
    Disk(DiskError),
}

impl<P: Platform> Lane<P> {
    /// Creates a lane over an opened log.
    ///
    /// # Panics
    /// If the recovered shards do not ascend by id.
    pub fn new(
        options: LaneOptions,
        (log, recovered): (Log<P::Disk>, Vec<RecoveredShard>),
        link: P::PeerTransport,
        client_transport: P::ClientTransport,
        clock: P::Clock,
        parker: P::Parker,
        observer: P::Observer,
    ) -> Lane<P> {
        let now = clock.now();
        let numbered = recovered.into_iter().enumerate();
        let mut shards: Vec<Shard> =
            numbered.map(|(position, shard)| Shard::new(position, &options, shard, now)).collect();
        assert!(shards.is_sorted_by_key(|shard| shard.id), "a lane finds its shards by binary search");
        let mut context = Context::new(now, options, log, observer, shards.len());
        context.refresh_level();
        context.large_records.waiting_max = client_transport.retried_frames_max();
        for shard in &mut shards {
            shard.load_charter(&mut context);
        }
        let mut peers = Peers::default();
        peers.repairs.surveys.begin(&mut shards, &mut context);
        shards.iter().for_each(|shard| context.timers.set(shard.position, shard.raft.next_wake()));
        Lane {
            served_readers: ShardSet::new(shards.len()),
            shards,
            context,
            health: HealthCheck::default(),
            idle: IdleWatch::default(),
            peers,
            requests: Requests::default(),
            link,
            client_transport,
            clock,
            parker,
            last_work_at: now,
            last_write: 0,
            core_waits: CoreWaits::default(),
            turn_stats: TurnStats::default(),
            stalls: StallDetector::default(),
            log_events: Vec::with_capacity(64),
        }
    }

    /// Enables engine streams. Their positions go to `table`, which all lanes of the node share.
    pub fn serve_engine(&mut self, table: Arc<WatermarkTable>) {
        let Lane { shards, context: cx, .. } = self;
        if table.has_bundles() && shards.first().is_some_and(|shard| shard.id == crate::watermark::REGISTRY_SHARD) {
            cx.log.writer_mut().expect_bundles();
        }
        cx.streams = Some(LaneStreams::new(table, shards.len()).into());
        cx.log.expect_engine();
        cx.due_streams.insert_all();
        for shard in &mut *shards {
            shard.review_charter(cx);
            shard.stream.restore(cx, shard.position);
        }
        engines::restore(shards, cx);
    }

    /// Runs turns until the lane has drained or its disk has failed. `before_turn` runs before each turn, for other
    /// work of this thread. It returns true to drain the lane.
    pub fn run(&mut self, mut before_turn: impl FnMut(&mut Lane<P>) -> bool) -> StopReason {
        loop {
            if before_turn(self) {
                self.drain();
            }
            match self.turn() {
                Ok(turn) => self.idle(turn),
                Err(reason) => return reason,
            }
        }
    }

    /// Overwrites the log's segments up to this one, which is damaged, as soon as no entry in them is needed.
    pub fn overwrite_damaged(&mut self, segment: SegmentId) {
        self.context.log.writer_mut().overwrite_damaged(segment);
    }

    /// Starts to stop the lane. The lane serves on until the other voters have a quorum without this node, for two
    /// election timeouts at most. Then it rejects new requests, finishes accepted submits and transfers leadership.
    /// [`Lane::turn`] returns [`StopReason::Drained`] within [`DRAIN_BOUND`](drain::DRAIN_BOUND).
    pub fn drain(&mut self) {
        self.context.now = self.clock.now();
        drain::request(&mut self.shards, &mut self.context);
    }

    /// Whether [`Lane::drain`] was called.
    pub fn is_draining(&self) -> bool {
        self.context.drain.is_requested()
    }

    /// Runs one turn.
    ///
    /// # Errors
    /// The lane has stopped.
    #[inline(never)] // `plimsoll-bench instructions` finds the turns by this symbol.
    pub fn turn(&mut self) -> Result<Turn, StopReason> {
        let now = self.clock.now();
        self.context.now = now;
        if self.context.drain.is_disconnecting() {
            return self.closing_turn(now);
        }
        let late = self.stalls.lateness(now);
        self.begin_turn(now);

        let mut work = self.poll_disk()?;
        work += self.deliver_if_any();
        work += self.poll_clients();
        work += self.deliver_if_any();
        work += self.poll_peers();
        work += self.deliver_if_any();
        if self.are_chores_due() {
            self.run_chores();
            work += self.deliver();
        }
        if !self.context.outbox.due_looks(now).is_empty() {
            self.transmit();
            flow::run(&mut self.shards, &mut self.context, &mut self.link);
            work += self.deliver_if_any();
        }
        if let Some(late) = late {
            self.context.latencies.record_turn(late);
        }
        Ok(self.end_turn(work))
    }

    /// Notices a stall, and collects the events of the system.
    fn begin_turn(&mut self, now: Time) {
        self.turn_stats.begin_turn(now);
        if let Some(stall) = self.stalls.begin_turn(now, self.context.options.heartbeat) {
            self.extend_deadlines(stall);
        }
        self.context.log.writer_mut().set_time(now);
        self.parker.poll_throttled(now);
    }

    /// Processes finished disk operations. Only they make entries and votes durable.
    #[inline]
    fn poll_disk(&mut self) -> Result<usize, StopReason> {
        let mut work = self.context.log.poll(&mut |event| self.log_events.push(event));
        work += usize::from(self.reclaim_segment());
        if !self.log_events.is_empty() {
            self.process_log_events()?;
        }
        Ok(work)
    }

    /// Processes requests. New records are queued for the followers at once, because they wait for nothing else.
    fn poll_clients(&mut self) -> usize {
        let Lane { shards, context: cx, client_transport, requests, peers, clock, .. } = self;
        let work = requests.poll(shards, cx, peers, client_transport);
        cx.latencies.end_queue(clock);
        replicate(shards, cx);
        work
    }

    /// Processes frames, and exchanges copies of damaged entries.
    fn poll_peers(&mut self) -> usize {
        let Lane { shards, context: cx, link, peers, health, .. } = self;
        let work = link.poll(cx.now, &mut |event| peers.on_event(shards, cx, event));
        peers.process_rejections(shards, cx, link);
        peers.repairs.poll(shards, cx, link, health.impairment());
        work
    }

    fn are_chores_due(&self) -> bool {
        let cx = &self.context;
        let has_stream_news = cx.streams.as_ref().is_some_and(|streams| streams.is_due(cx.now, &cx.due_streams));
        let has_timer = cx.now >= cx.timers.next().min(cx.timers.unknown_deadline) || self.health.is_due(cx.now);
        has_timer || has_stream_news || cx.are_engines_due() || cx.drain.is_requested()
    }

    /// Runs everything that no record waits for.
    #[inline(never)]
    fn run_chores(&mut self) {
        let Lane { shards, context: cx, link, health, idle, peers, turn_stats, .. } = self;
        tick(shards, cx, idle, link);
        if health.is_due(cx.now) {
            peers.advance(shards, cx, link);
        }
        health.run(shards, cx, !turn_stats.was_busy());
        if cx.are_engines_due() {
            engines::run(shards, cx);
        }
        drain::poll(shards, cx, health.impairment() == Some(Impairment::DiskStalled));
        expire_submits(shards, cx);
    }

    #[inline]
    fn deliver_if_any(&mut self) -> usize {
        if self.context.active.is_empty() && !self.context.clients.has_replies() { 0 } else { self.deliver() }
    }

    /// Sends, writes and answers everything that the last input has caused. Returns the number of answered requests.
    fn deliver(&mut self) -> usize {
        self.transmit();
        self.context.latencies.end_append(&self.clock);
        let answered = self.answer();
        replicate(&mut self.shards, &mut self.context);
        self.transmit();
        let Lane { shards, context: cx, client_transport, served_readers, .. } = self;
        let read = serve_reads(shards, cx, served_readers, client_transport);
        cx.clients.send(client_transport);
        answered + read
    }

    /// Sends the queued messages, and starts to write the appended records.
    fn transmit(&mut self) {
        let cx = &mut self.context;
        cx.outbox.send(cx.now, &cx.log, &mut self.link);
        cx.log.submit();
        self.parker.submit_io();
    }

    /// Moves the watermark, and answers the submits that have committed. Returns how many.
    fn answer(&mut self) -> usize {
        let Lane { shards, context: cx, link, peers, client_transport, clock, .. } = self;
        streams::update(shards, cx);
        let notified = cx.clients.count_answered();
        let answered = apply(shards, cx);
        // A thread that the watermark wakes looks for the outcomes in other rings.
        cx.clients.answer_last(notified);
        peers.pin(shards, cx, link);
        cx.latencies.end_apply(clock);
        cx.clients.send(client_transport);
        cx.latencies.end_reply(|at| (&shards[at].raft, shards[at].pending.durable()), cx.now, clock);
        streams::release_scanned(shards, cx);
        answered
    }

    /// Lets the log and the link continue their own work, and finds when the next turn is due.
    fn end_turn(&mut self, work: usize) -> Turn {
        self.transmit();
        self.peers.relay.send(&mut self.link);
        self.context.engines.send(&mut self.link);
        self.link.flush();
        let cx = &mut self.context;
        if core::mem::replace(&mut self.last_write, cx.log.writer().last_write()) != self.last_write {
            cx.log.writer_mut().warm_next_batch();
            self.health.on_write(&mut self.shards, &cx.log);
        }
        cx.active.take_members(&mut self.served_readers);
        let now = cx.now;
        self.turn_stats.end_turn(work > 0);
        if work > 0 {
            self.last_work_at = now;
        }
        let next_wake = if work > 0 { now } else { self.next_wake() };
        self.stalls.expect_turn(next_wake.max(now));
        Turn { work, next_wake }
    }

    /// Runs a turn of a drain's last stage. It discards what peers and clients send and runs no timer, so that the log
    /// comes to rest and ends with a proof.
    #[cold]
    fn closing_turn(&mut self, now: Time) -> Result<Turn, StopReason> {
        self.parker.poll_throttled(now);
        let mut work = self.poll_disk()?;
        let Lane { shards, context: cx, link, client_transport, requests, peers, .. } = self;
        work += link.poll(now, &mut |_| {});
        work += requests.poll(shards, cx, peers, client_transport);
        let drained = drain::close(cx);
        cx.outbox.send(now, &cx.log, link);
        link.flush();
        cx.log.submit();
        self.parker.submit_io();
        cx.clients.send(client_transport);
        if let Some(drained) = drained {
            return Err(StopReason::Drained(drained));
        }
        let timer = cx.drain.next_wake().min(link.next_wake()).min(client_transport.next_wake());
        Ok(Turn { work, next_wake: if work > 0 { now } else { timer } })
    }

    /// Whether a durable batch proves that all entries and votes in the log were durable. The next start then takes no
    /// damage for a torn write. A drain ends without that only if the disk is too slow or has no room.
    pub fn is_log_proven(&self) -> bool {
        self.context.log.writer().is_proven()
    }

    /// Gives every peer more time to respond, because this lane itself did not run.
    fn extend_deadlines(&mut self, stall: Duration) {
        let Lane { shards, context: cx, .. } = self;
        let mut from = 0;
        while let Some(at) = cx.timers.awake.next(from) {
            shards[at].raft.extend_deadlines(stall);
            cx.timers.set(at, shards[at].raft.next_wake());
            from = at + 1;
        }
        cx.heartbeats.extend_deadlines(stall);
        cx.engines.extend_deadlines(stall);
        self.link.extend_deadlines(stall);
    }

    /// Takes the next step towards overwriting the log's oldest segment, if the log needs it. Returns whether another
    /// step is due at once.
    fn reclaim_segment(&mut self) -> bool {
        let Lane { shards, context: Context { log, streams, .. }, log_events, .. } = self;
        let mut state_of = |id, through, into: &mut Vec<u8>| match streams {
            Some(streams) => find(shards, id).stream.encode_base(streams, through, into),
            None => find(shards, id).writer.encode_base(into),
        };
        log.reclaim_segment(&mut state_of, &mut |event| log_events.push(event));
        log.rewrite_needed(&mut state_of, &mut |event| log_events.push(event))
    }

    fn process_log_events(&mut self) -> Result<(), StopReason> {
        let Lane { shards, context: cx, log_events, .. } = self;
        for event in log_events.drain(..) {
            match event {
                LogEvent::Vote(id, vote) => find(shards, id).step(cx, Input::DurableVote(vote), &[]),
                LogEvent::Entries(id, last) => find(shards, id).on_durable(cx, last),
                LogEvent::Dropped(id, before) => {
                    let shard = find(shards, id);
                    shard.raft.drop_through(before);
                    let needed = shard.stream.note_drop(before.index);
                    if let Some(streams) = &cx.streams {
                        streams.covers(&cx.log, id, needed);
                    }
                }
                LogEvent::Fetched => {
                    cx.active.insert_all();
                    catch_up::on_fetched(cx);
                }
                LogEvent::Damaged(error) => cx.observer.log_damaged(&error),
                LogEvent::Repair(note) => cx.observer.log_repair(&note),
                LogEvent::NoSpace(error) => cx.observer.disk_space_changed(Some(&error)),
                LogEvent::SpaceFreed => cx.observer.disk_space_changed(None),
                LogEvent::Failed(error) => return Err(StopReason::Disk(error)),
            }
        }
        Ok(())
    }

    /// The next time at which the lane must run even if nothing arrives.
    fn next_wake(&self) -> Time {
        let cx = &self.context;
        let streams = cx.streams.as_deref().map_or(Time::NEVER, LaneStreams::next_wake).min(cx.engines.next_wake());
        if cx.drain.is_disconnecting() {
            // The first closing turn starts to write the proof.
            return cx.now;
        }
        let own =
            self.health.next_check(cx).min(cx.drain.next_wake()).min(streams).min(self.peers.repairs.next_wake(cx));
        let transports = self.link.next_wake().min(self.client_transport.next_wake()).min(cx.outbox.next_wake());
        cx.timers.next().min(cx.timers.unknown_deadline).min(own).min(transports)
    }

    /// After an idle turn, blocks if the spin budget is used up or other threads want the core.
    fn idle(&mut self, turn: Turn) {
        if turn.work > 0 {
            return;
        }
        let options = &self.context.options;
        let now = self.clock.now();
        let spins = !(options.shares_core && self.stalls.is_contended(now));
        if options.busy_poll || spins && now.since(self.last_work_at) < options.spin {
            self.stalls.expect_turn(now);
            if options.shares_core {
                self.parker.yield_core();
            } else {
                core::hint::spin_loop();
            }
            return;
        }
        let timeout = turn.next_wake.since(now);
        if !timeout.is_zero() && self.client_transport.before_park() {
            if let Some(waited) = self.core_waits.take(now, || self.parker.run_delay()) {
                self.context.latencies.record_turn(waited);
            }
            self.parker.park(timeout);
            self.core_waits.note_block(self.clock.now().since(now));
        }
    }
}

fn find(shards: &mut [Shard], id: ShardId) -> &mut Shard {
    let at = position_of(shards, id).expect("a log reports the shards that it was opened with");
    &mut shards[at]
}

/// Runs what is due: the lane's heartbeats, the ticks of shards, the proof of an idle log, and rounds of catch-up.
fn tick<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, idle: &mut IdleWatch, link: &mut P::PeerTransport) {
    if cx.now < cx.timers.next() {
        return;
    }
    let next_heartbeat = heartbeats::run(shards, cx, link);
    let mut from = 0;
    while let Some(at) = cx.timers.next_due(from, cx.now) {
        if shards[at].raft.last().index == crate::types::Index::ZERO {
            super::peers::founding::hold_back_only_voter(shards, at, cx);
        }
        shards[at].step(cx, Input::Tick, &[]);
        shards[at].continue_change(cx);
        let shard = &mut shards[at];
        if let Some(to) = shard.balance.due_transfer(&mut shard.raft, cx) {
            cx.timers.next_balance_at = cx.now.plus(cx.options.heartbeat);
            shard.hand_over(cx, HandoverReason::Balance(to), 0);
        }
        from = at + 1;
    }
    let next_look = idle.look(cx.now, &mut cx.log);
    cx.timers.update_next(next_look.min(next_heartbeat));
    catch_up::run(shards, cx);
}

/// Sends the new entries of every active shard to its followers.
fn replicate<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    let mut from = 0;
    while let Some(at) = cx.active.next(from) {
        shards[at].replicate(cx);
        from = at + 1;
    }
}

/// Answers the submits of every active shard that have committed. Returns how many.
fn apply<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) -> usize {
    let (mut answered, mut from) = (0, 0);
    while let Some(at) = cx.active.next(from) {
        answered += shards[at].apply(cx);
        from = at + 1;
    }
    answered
}

/// Serves the reads of every active shard, which ends its activity. Returns how many. A shard sends records to clients
/// once per turn, because more would delay commits.
fn serve_reads<P: Platform>(
    shards: &mut [Shard],
    cx: &mut Context<P>,
    served_readers: &mut ShardSet,
    transport: &mut P::ClientTransport,
) -> usize {
    let (mut served, mut from) = (0, 0);
    while let Some(at) = cx.active.next(from) {
        if shards[at].reads.len() > 0 && !served_readers.contains(at) {
            let count = shards[at].serve_reads(cx, transport);
            if count > 0 {
                served_readers.insert(at);
            }
            served += count;
        }
        cx.active.remove(at);
        from = at + 1;
    }
    served
}

/// Answers the submits of a lost leadership as unknown if no commit has decided them in time.
fn expire_submits<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    if cx.now >= cx.timers.unknown_deadline {
        cx.timers.unknown_deadline = Time::NEVER;
        for shard in shards.iter_mut().filter(|shard| shard.raft.role() != Role::Leader) {
            shard.pending.give_up_commits(&mut cx.clients);
        }
    }
}
