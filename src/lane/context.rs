//! The state that every step of a lane may use, whichever shard it works on.

use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

use super::clients::Clients;
use super::drain::DrainState;
use super::idle::IdleWatch;
use super::latencies::Latencies;
use super::outbox::Outbox;
use super::relay::GatewayRelay;
use super::shard::catch_up::CatchUps;
use super::shard::engines::EngineWatch;
use super::shard::founding::FoundingSearch;
use super::shard::heartbeats::Heartbeats;
use super::shard::lifelines::PeerLifelines;
use super::shard::repair::LaneRepairs;
use super::shard::streams::LaneStreams;
use super::space::SpaceWatch;
use super::timers::Timers;
use super::{LaneOptions, Platform};
use crate::log::{Log, NoRoom};
use crate::raft::{Effects, ReadId};
use crate::types::{NodeId, NodeSet, StoreTags, Time};

/// The lane's log, peers, clients and time. Shards borrow it for each step.
pub(super) struct Context<P: Platform> {
    /// The time at which the turn began.
    pub(super) now: Time,
    pub(super) options: LaneOptions,
    pub(super) log: Log<P::Disk>,
    pub(super) observer: P::Observer,
    pub(super) outbox: Outbox,
    pub(super) catch_ups: CatchUps,
    pub(super) heartbeats: Heartbeats,
    pub(super) clients: Clients,
    pub(super) drain: DrainState,
    pub(super) idle: IdleWatch,
    pub(super) space: SpaceWatch,
    pub(super) founding: FoundingSearch,
    pub(super) relay: GatewayRelay,
    pub(super) engines: EngineWatch,
    pub(super) repairs: LaneRepairs,
    pub(super) latencies: Latencies,
    /// `None` if the cluster serves no engine.
    pub(super) streams: Option<LaneStreams>,
    /// The cluster's shards that are reserved for the gateway.
    pub(super) reserved: Range<u32>,
    /// Shards with something to replicate or to apply.
    pub(super) active: ShardSet,
    /// Shards that have served reads in this turn. They are active again in the next turn.
    pub(super) served_readers: ShardSet,
    /// Shards whose streams the next update visits, besides those of active shards.
    pub(super) due_streams: ShardSet,
    /// Shards that are appending a large record.
    pub(super) large_records: ShardSet,
    pub(super) timers: Timers,
    pub(super) admission: AdmissionState,
    pub(super) connected_peers: ConnectedPeers,
    pub(super) lifelines: PeerLifelines,
    pub(super) last_read_id: ReadId,
    /// Reused by every step.
    pub(super) effects: Effects,
}

impl<P: Platform> Context<P> {
    pub(super) fn new(
        now: Time,
        options: LaneOptions,
        log: Log<P::Disk>,
        observer: P::Observer,
        shards: usize,
    ) -> Self {
        let mut active = ShardSet::new(shards);
        active.insert_all();
        Context {
            now,
            log,
            observer,
            outbox: Outbox::new(&options),
            catch_ups: CatchUps::new(&options, shards),
            heartbeats: Heartbeats::new(&options, shards, now),
            clients: Clients::default(),
            drain: DrainState::default(),
            idle: IdleWatch::default(),
            space: SpaceWatch::default(),
            founding: FoundingSearch::default(),
            relay: GatewayRelay::default(),
            engines: EngineWatch::default(),
            repairs: LaneRepairs::default(),
            latencies: Latencies::new(&options.peers),
            streams: None,
            reserved: 0..0,
            active,
            served_readers: ShardSet::new(shards),
            due_streams: ShardSet::new(shards),
            large_records: ShardSet::new(shards),
            timers: Timers::new(shards, now),
            admission: AdmissionState::default(),
            connected_peers: ConnectedPeers { has_new_peers: true, ..ConnectedPeers::default() },
            lifelines: PeerLifelines::default(),
            last_read_id: ReadId(0),
            effects: Effects::default(),
            options,
        }
    }

    /// Whether the log accepts a submit of this length in this turn.
    pub(super) fn room_for_submit(&self, len_bytes: usize) -> Result<(), NoRoom> {
        if self.admission.is_log_busy { Err(NoRoom::Busy) } else { self.log.room_for(len_bytes) }
    }
}

/// The memory that decides whether the lane admits a submit.
#[derive(Default)]
pub(super) struct AdmissionState {
    /// The memory of all large records that are being received or appended.
    pub(super) assembling_bytes: usize,
    /// A submit has found no memory in this turn. Later ones wait too, or short submits could starve a long one.
    pub(super) is_log_busy: bool,
}

/// The data directories with which the peers have connected.
#[derive(Default)]
pub(super) struct ConnectedPeers {
    connected: NodeSet,
    /// Tags of the present and former connections.
    stores: StoreTags,
    /// A peer has granted a vote, or an entry has committed, in this turn.
    pub(super) have_peers_promised: bool,
    /// A peer has connected or become a member since the link last pinned its peers, or it never has.
    pub(super) has_new_peers: bool,
}

impl ConnectedPeers {
    pub(super) fn insert(&mut self, peer: NodeId, store_tag: u32) {
        self.connected.insert(peer);
        self.stores.set(peer, store_tag);
    }

    pub(super) fn remove(&mut self, peer: NodeId) {
        self.connected = self.connected.difference(NodeSet::from_iter([peer]));
    }

    /// The tag of a connected peer's directory.
    pub(super) fn store_tag(&self, peer: NodeId) -> Option<u32> {
        self.connected.contains(peer).then(|| self.stores.of(peer))
    }

    /// The tag of the directory with which a peer connected last.
    pub(super) fn last_tag(&self, peer: NodeId) -> u32 {
        self.stores.of(peer)
    }
}

/// A set of the lane's shards, by position. Iterating costs a step per 64 shards, and one per member.
#[derive(Default)]
pub(super) struct ShardSet {
    words: Vec<u64>,
    shards: usize,
    members: usize,
}

impl ShardSet {
    pub(super) fn new(shards: usize) -> ShardSet {
        ShardSet { words: vec![0; shards.div_ceil(64)], shards, members: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members == 0
    }

    pub(super) fn contains(&self, shard: usize) -> bool {
        self.words[shard / 64] & 1 << (shard % 64) != 0
    }

    pub(super) fn insert(&mut self, shard: usize) {
        self.members += usize::from(!self.contains(shard));
        self.words[shard / 64] |= 1 << (shard % 64);
    }

    pub(super) fn insert_all(&mut self) {
        (0..self.shards).for_each(|shard| self.insert(shard));
    }

    pub(super) fn insert_members(&mut self, other: &ShardSet) {
        for shard in other.iter() {
            self.insert(shard);
        }
    }

    /// Moves all members of `other` to this set.
    #[inline]
    pub(super) fn take_members(&mut self, other: &mut ShardSet) {
        if !other.is_empty() {
            self.insert_members(other);
            other.clear();
        }
    }

    pub(super) fn clear(&mut self) {
        self.words.fill(0);
        self.members = 0;
    }

    /// The members as bits, 64 in each word.
    pub(super) fn words(&self) -> &[u64] {
        &self.words
    }

    pub(super) fn remove(&mut self, shard: usize) {
        self.members -= usize::from(self.contains(shard));
        self.words[shard / 64] &= !(1 << (shard % 64));
    }

    /// The first member at `from` or after it. The set may change between two calls.
    #[inline]
    pub(super) fn next(&self, from: usize) -> Option<usize> {
        if self.is_empty() {
            return None;
        }
        let mut word = from / 64;
        let mut members = self.words.get(word)? & (u64::MAX << (from % 64));
        while members == 0 {
            word += 1;
            members = *self.words.get(word)?;
        }
        Some(word * 64 + members.trailing_zeros() as usize)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = usize> + '_ {
        let mut from = 0;
        (0..self.members).map_while(move |_| self.next(from).inspect(|shard| from = shard + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_set_gives_its_members_in_ascending_order() {
        for shards in [1, 64, 65, 200] {
            let mut set = ShardSet::new(shards);
            assert_eq!(set.next(0), None);
            let members: Vec<usize> = (0..shards).filter(|shard| shard % 7 == 0 || shard + 1 == shards).collect();
            members.iter().rev().for_each(|&shard| set.insert(shard));
            assert_eq!(set.iter().collect::<Vec<_>>(), members);
            set.remove(0);
            assert_eq!(set.next(0), members.get(1).copied());
        }
    }
}
