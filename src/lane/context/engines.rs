//! The lease of the engine beside this node, and the notes of the other [engines](crate::lane::streams::engines).

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::sync::atomic::Ordering;
use core::time::Duration;

use super::Context;
use super::clients::{ClientRef, Clients};
use super::resync::ResyncDesk;
use super::save_requests::SaveRequests;
use crate::io::PeerTransport;
use crate::lane::Platform;
use crate::types::{Index, NodeId, NodeSet, Time};
use crate::watermark::hints::{PublishedHints, TableStanding};
use crate::wire::client::{LeaseReport, LeaseRequest, Reply, SpareTable};
use crate::wire::engine::{
    DigestTally, EngineCard, EngineDetails, EngineMessage, EngineNote, EngineProgress, EngineState, ReportedTime,
    UnfinishedApply,
};

/// The pauses between moves double at most this many times.
const DOUBLINGS_MAX: u32 = 4;

/// A lane's knowledge of the engines.
pub(crate) struct EngineWatch {
    /// Whether this is the lane of shard 0, and an engine of the cluster has held a lease.
    pub(crate) has_takeover: bool,
    pub(crate) lease: Option<HeldLease>,
    /// The body of the lease's last renewal, or zeros.
    pub(crate) report: LeaseReport,
    pub(crate) unfinished: UnfinishedApply,
    pub(crate) lifelines: Vec<ClientRef>,
    /// The client of the last lease that has ended with a lifeline. Its last renewals may still arrive.
    pub(crate) ended: Option<ClientRef>,
    /// The connected engine whose library is too old.
    pub(crate) refused: Option<ClientRef>,
    /// Whether a lease has ended, so that its epoch must end.
    pub(crate) owes_cut: bool,
    pub(crate) notes: Vec<PeerNote>,
    /// The last note that was sent, and the time to repeat it.
    pub(crate) sent: Option<(EngineMessage, Time)>,
    pub(crate) published: PublishedHints,
    pub(crate) moves: LeadMoves,
    pub(crate) save_requests: SaveRequests,
    pub(crate) resync: ResyncDesk,
    pub(crate) forwarded: VecDeque<ForwardedRead>,
    pub(crate) outgoing: Vec<(NodeId, EngineMessage)>,
    /// The node that is to lead this lane's streams, as of the last run.
    pub(crate) home: Option<NodeId>,
    /// Since when this node has known no leader of shard 0.
    pub(crate) leaderless_since: Option<Time>,
    pub(crate) next_at: Time,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldLease {
    pub(crate) client: ClientRef,
    pub(crate) terms: LeaseRequest,
    pub(crate) renewed_at: Time,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerNote {
    pub(crate) peer: NodeId,
    pub(crate) note: EngineNote,
    pub(crate) checkpoint: u64,
    pub(crate) progress: EngineProgress,
    pub(crate) card: EngineCard,
    pub(crate) heard_at: Time,
}

impl Default for EngineWatch {
    fn default() -> EngineWatch {
        EngineWatch {
            has_takeover: false,
            lease: None,
            report: LeaseReport::default(),
            unfinished: UnfinishedApply::default(),
            lifelines: Vec::new(),
            ended: None,
            refused: None,
            owes_cut: false,
            notes: Vec::new(),
            sent: None,
            published: PublishedHints::default(),
            moves: LeadMoves::default(),
            save_requests: SaveRequests::default(),
            resync: ResyncDesk::default(),
            forwarded: VecDeque::new(),
            outgoing: Vec::new(),
            home: None,
            leaderless_since: None,
            next_at: Time::NEVER,
        }
    }
}

impl EngineWatch {
    pub(crate) fn has_takeover(&self) -> bool {
        self.has_takeover
    }

    pub(crate) fn next_wake(&self) -> Time {
        self.next_at
    }

    /// Lets the lane look at the engines in this turn, if there are any.
    pub(crate) fn wake(&mut self) {
        if self.has_takeover || self.home.is_some() {
            self.next_at = Time(0);
        }
    }

    /// Extends all deadlines by a time during which this lane did not run.
    pub(crate) fn extend_deadlines(&mut self, by: Duration) {
        let renewal = self.lease.as_mut().map(|lease| &mut lease.renewed_at);
        for time in self.notes.iter_mut().map(|note| &mut note.heard_at).chain(renewal) {
            *time = time.plus(by);
        }
    }

    /// Sends the messages of this turn. A lost note is repeated, and a lost read expires.
    #[inline]
    pub(crate) fn send(&mut self, link: &mut impl PeerTransport) {
        if !self.outgoing.is_empty() {
            for (peer, message) in self.outgoing.drain(..) {
                let _ = link.send(peer, &[&message.encode(), message.body()]);
            }
        }
    }

    pub(crate) fn note_of(&self, peer: NodeId) -> EngineNote {
        self.notes.iter().find(|it| it.peer == peer).map(|it| it.note).unwrap_or_default()
    }

    /// Returns the progress of the engines beside the other voters.
    pub(crate) fn spares(&self, voters: NodeSet) -> SpareTable {
        let mut table = SpareTable::default();
        for known in voters.iter().filter_map(|voter| self.notes.iter().find(|it| it.peer == voter)) {
            if known.note.state == EngineState::Leading && known.progress.stamp() > table.leader.stamp() {
                table.leader = known.progress;
            }
            if known.note.may_lead {
                table.push(known.peer, known.progress);
            }
        }
        table
    }

    /// Answers a peer's request for a read index.
    pub(crate) fn answer_peer(&mut self, peer: NodeId, token: u64, index: Option<Index>) {
        self.outgoing.push((peer, EngineMessage::Answer { token, index }));
    }
}

impl<P: Platform> Context<P> {
    /// Whether the lane must look at the engines.
    #[inline]
    pub(crate) fn are_engines_due(&self) -> bool {
        let Some(streams) = &self.streams else { return false };
        self.now >= self.engines.next_at || streams.table.hints.home() != self.engines.home
    }

    /// Returns whether an engine needs a shard that a state machine or Kafka has.
    pub(crate) fn lacks_shard(&self, terms: &LeaseRequest) -> bool {
        self.streams.as_ref().is_some_and(|streams| streams.table.has_taken_below(terms.stream_shards))
    }

    /// Returns the note of the engine beside this node.
    pub(crate) fn own_note(&self) -> EngineNote {
        let Some(table) = self.streams.as_ref().map(|streams| &streams.table) else { return EngineNote::default() };
        let mut note = self.engines.lease.map(|lease| lease.terms.note).unwrap_or_default();
        note.has_diverged |= table.hints.mark() == TableStanding::Diverged;
        note.is_disputed |= table.hints.mark() == TableStanding::Doubted && !note.has_diverged;
        note.may_lead &= !note.has_diverged && !table.has_stuck_scan() && !self.drain.is_requested();
        note.has_impaired_lane = table.hints.impaired_lanes.has_any();
        if note.state == EngineState::Ready && table.hints.stalled_lanes.has_any() {
            note.state = EngineState::Behind;
        }
        note
    }

    /// Holds the own engine's digest against the digests of the other members' engines.
    pub(crate) fn tally_digests(&self, voters: NodeSet, members: NodeSet) -> DigestTally {
        let own = self.engines.report.card.digest;
        let trusted = self.engines_where(|note| !note.has_diverged).intersection(members);
        let all = self.engines.notes.iter().map(|it| (it.peer, it.card.digest)).chain([(self.options.node, own)]);
        let tally = DigestTally::count(self.options.node, own, all.filter(|(node, _)| trusted.contains(*node)), voters);
        let new = self.engines.notes.iter().filter(|it| it.card.round.exists() && !it.card.digest.round.exists());
        let able = self.engines_where(|note| !note.fails_digests).intersection(trusted);
        DigestTally { newcomers: able.intersection(new.map(|it| it.peer).collect()), ..tally }
    }

    /// Returns the figures of the engine beside this node. They are zeros outside of the lane of shard 0.
    pub(crate) fn engine_details(&self) -> EngineDetails {
        let streams = self.streams.as_ref().filter(|_| self.engines.has_takeover);
        let age = streams.map_or(0, |streams| streams.table.hints.checkpoint_age.load(Ordering::Relaxed));
        let report = &self.engines.report;
        EngineDetails {
            checkpoint_age: ReportedTime(age),
            address: report.card.address,
            figures: report.figures,
            unfinished: self.engines.unfinished,
        }
    }

    /// Returns the nodes whose note satisfies a condition, among this node and its peers.
    pub(crate) fn engines_where(&self, is_wanted: impl Fn(&EngineNote) -> bool) -> NodeSet {
        let peers = self.engines.notes.iter().filter(|it| is_wanted(&it.note)).map(|it| it.peer);
        peers.chain(is_wanted(&self.own_note()).then_some(self.options.node)).collect()
    }
}

/// A request that waits for the leader's answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardedRead {
    pub(crate) client: ClientRef,
    pub(crate) request: u64,
    pub(crate) token: u64,
    /// The position of the stream among the shards of the lane.
    pub(crate) position: usize,
    pub(crate) leader: NodeId,
    pub(crate) expires_at: Time,
}

impl ForwardedRead {
    pub(crate) fn answer(&self, clients: &mut Clients, index: Option<Index>) {
        clients.reply(self.client, &Reply::confirmation(self.request, self.token, index));
    }
}

/// The moves of shard 0 that this node has begun.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeadMoves {
    /// The number of moves since this node has seen a leading engine.
    pub(crate) made: u32,
    pub(crate) next_at: Time,
    /// The last time at which this node was elected, or its engine has claimed an epoch or was leading.
    pub(crate) led_at: Time,
}

impl LeadMoves {
    pub(crate) fn restart_patience(&mut self, now: Time) {
        self.led_at = now;
    }

    pub(crate) fn forget_attempts(&mut self) {
        self.made = 0;
        self.next_at = Time(0);
    }

    pub(crate) fn factor(&self) -> u32 {
        1 << self.made.min(DOUBLINGS_MAX)
    }
}
