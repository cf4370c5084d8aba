//! Access to a lane between two turns, for its creator, the simulator and tests.

use super::metrics::TurnStats;
use super::shard::position_of;
use super::{Lane, Platform};
use crate::io::Clock;
use crate::log::record::RecordHeader;
use crate::types::{ChangeStatus, EntryId, Index, MemberChange, Members, ShardId, Term};
use crate::wire::client::{ShardMembers, ShardStatus};

impl<P: Platform> Lane<P> {
    /// Statistics of this lane's turns.
    pub fn turn_stats(&self) -> &TurnStats {
        &self.turn_stats
    }

    /// The transport to the peers.
    pub fn link(&self) -> &P::PeerTransport {
        &self.link
    }

    /// The transport to the clients.
    pub fn client_transport(&self) -> &P::ClientTransport {
        &self.client_transport
    }

    /// The transport to the clients, for its creator.
    #[cfg(feature = "node")]
    pub(crate) fn client_transport_mut(&mut self) -> &mut P::ClientTransport {
        &mut self.client_transport
    }

    /// The observer that receives this lane's events.
    pub fn observer(&self) -> &P::Observer {
        &self.context.observer
    }

    /// The transport to the peers, for its creator.
    pub fn link_mut(&mut self) -> &mut P::PeerTransport {
        &mut self.link
    }

    /// The status of a shard, or `None` if it does not live in this lane. For simulator and tests.
    pub fn status(&self, shard: ShardId) -> Option<ShardStatus> {
        position_of(&self.shards, shard).map(|at| self.shards[at].status(&self.context))
    }

    /// As leader, the members of a shard, unless a change is in progress. For simulator and tests.
    pub fn settled_members(&self, shard: ShardId) -> Option<ShardMembers> {
        self.shards[position_of(&self.shards, shard)?].members(&self.context).ok().filter(|found| found.is_settled)
    }

    /// The members of a shard that are in force on this node. For simulator and tests.
    pub fn members(&self, shard: ShardId) -> Option<&Members> {
        Some(self.shards[position_of(&self.shards, shard)?].raft.members())
    }

    /// Requests a change of a shard's members between two turns. `None` if it is rejected. For simulator and tests.
    pub fn change_members(&mut self, shard: ShardId, change: MemberChange) -> Option<ChangeStatus> {
        self.context.now = self.clock.now();
        let at = position_of(&self.shards, shard)?;
        self.shards[at].change_members(&mut self.context, Some(change)).ok()
    }

    /// The index of the entry that names a shard's members in force, or 0. For simulator and tests.
    pub fn members_index(&self, shard: ShardId) -> Option<Index> {
        Some(self.shards[position_of(&self.shards, shard)?].raft.members_index())
    }

    /// The entry before the first one in a shard's log. For simulator and tests.
    pub fn before(&self, shard: ShardId) -> Option<EntryId> {
        Some(self.shards[position_of(&self.shards, shard)?].raft.before())
    }

    /// The term of the entry at `index`, if the shard has one. For simulator and tests.
    pub fn term_at(&self, shard: ShardId, index: Index) -> Option<Term> {
        self.shards[position_of(&self.shards, shard)?].raft.term_at(index)
    }

    /// The header of an entry, if it is in memory. Loads nothing. For simulator and tests.
    pub fn peek(&self, shard: ShardId, index: Index) -> Option<RecordHeader> {
        self.context.log.entries().peek(shard, index)
    }

    /// Evicts durable entries from memory between two turns, for the simulator and tests: see
    /// [`Log::evict_durable`](crate::log::Log::evict_durable).
    pub fn evict_durable(&mut self) {
        self.context.log.evict_durable();
    }

    /// Describes the log and each shard, a line each, for the report of a failed run of the simulator.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(crate) fn describe(&self) -> alloc::vec::Vec<alloc::string::String> {
        let log = &self.context.log;
        let mut lines = alloc::vec![log.describe_space()];
        for shard in &self.shards {
            let raft = &shard.raft;
            let Members { voters, outgoing, target, learners, .. } = raft.members();
            let matched: alloc::vec::Vec<_> = raft.progress().map(|(node, last)| (node.0, last.0)).collect();
            lines.push(alloc::format!(
                "shard {}: {:?} in term {}, commit {}, followers {matched:?}; {}; entry {} names the voters {voters}, \
                 outgoing {outgoing}, target {target}, learners {learners}",
                shard.id,
                raft.role(),
                raft.term(),
                raft.commit(),
                log.shard(shard.id).describe(),
                raft.members_index(),
            ));
            lines.extend(self.peers.repairs.surveys.describe(shard, log));
        }
        lines
    }

    /// The lane's log, for the checks of the simulator.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(crate) fn log(&self) -> &crate::log::Log<P::Disk> {
        &self.context.log
    }

    /// The protocol's state of a shard, for the checks of the simulator.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(crate) fn raft(&self, shard: ShardId) -> Option<&crate::raft::Raft> {
        Some(&self.shards[position_of(&self.shards, shard)?].raft)
    }

    /// The possible loss for which a shard awaits consent, for the simulator's operator.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(crate) fn loss(&self, shard: ShardId) -> Option<crate::wire::client::LossReport> {
        Some(self.shards[position_of(&self.shards, shard)?].recovery.loss()).filter(|loss| loss.exists())
    }

    /// Accepts a shard's possible loss between two turns. Returns false if the shard has no loss with this name.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(crate) fn accept_loss(&mut self, shard: ShardId, name: u64) -> bool {
        self.context.now = self.clock.now();
        let Some(at) = position_of(&self.shards, shard) else { return false };
        self.peers.repairs.surveys.accept_loss(&mut self.shards[at], &mut self.context, name)
    }

    /// One bit for each [`super::SurveyBranch`] that a shard has taken.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(crate) fn survey_branches(&self) -> u32 {
        self.peers.repairs.surveys.branches
    }

    /// The number of requests without an answer, over all shards. For simulator and tests.
    pub fn pending_requests(&self) -> usize {
        self.shards.iter().map(|shard| shard.pending_submits() + shard.reads.len()).sum()
    }

    /// Returns whether a shard takes no message of the protocol, because the log has a hole.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn is_suspended(&self, shard: ShardId) -> bool {
        position_of(&self.shards, shard).is_some_and(|at| self.shards[at].recovery.is_suspended())
    }
}
