//! Calls of the node between two turns: settings, new peers and addresses, and findings of the scrubber.

use alloc::string::String;
use core::ops::Range;

use super::Platform;
use super::turn::Lane;
use crate::log::decay::FoundDamage;
use crate::types::NodeId;
use crate::wire::client::UNMATCHED_REQUEST;

impl<P: Platform> Lane<P> {
    /// Adds a node that the transport reaches from now on, unless it is known.
    pub fn add_peer(&mut self, peer: NodeId) {
        let (cx, shards) = (&mut self.context, self.shards.len());
        if peer == cx.options.node || cx.options.peers.contains(&peer) {
            return;
        }
        cx.options.peers.push(peer);
        cx.outbox.add_peer(peer, shards);
        cx.catch_ups.add_peer(peer, shards);
        cx.heartbeats.add_peer(peer, shards, cx.now);
        cx.latencies.add_peer(peer);
        cx.log.repairer_mut().expect_peers();
    }

    /// Sets the peers that the configuration no longer has. No survey waits for them, unless they vote.
    #[cfg(feature = "node")]
    pub(crate) fn set_deleted_peers(&mut self, deleted: crate::types::NodeSet) {
        self.context.connected_peers.deleted = deleted;
    }

    /// Replaces [`crate::lane::LaneOptions::addresses`], and sends the list to the clients that follow it.
    pub fn set_addresses(&mut self, list: String) {
        let cx = &mut self.context;
        cx.options.addresses = list;
        let Some(shard) = self.shards.first_mut() else { return };
        for client in cx.clients.address_followers() {
            shard.report_addresses(cx, client, UNMATCHED_REQUEST);
        }
    }

    /// Reserves the cluster's last shards for the node's gateway. Call it before any other method.
    pub fn reserve_shards(&mut self, reserved: Range<u32>) {
        self.context.reserved = reserved;
        for shard in &mut self.shards {
            shard.load_charter(&mut self.context);
        }
    }

    /// Sets the facts that the lane reports about its node. They may hold new formats back.
    #[cfg(any(feature = "node", test))]
    pub(crate) fn set_facts(&mut self, facts: crate::wire::client::NodeFacts) {
        self.context.facts = facts;
    }

    /// Makes followers give up a leader after this silence, which must exceed the heartbeat interval.
    #[cfg(any(feature = "node", feature = "sim"))]
    pub(crate) fn suspect_leaders_after(&mut self, silence: core::time::Duration) {
        for shard in &mut self.shards {
            shard.raft.suspect_leader_after(silence);
        }
    }

    /// Repairs damage that the scrubber has found.
    pub(crate) fn repair(&mut self, damage: FoundDamage) {
        self.context.log.repair_found(damage);
    }

    /// Repairs the batch at these offsets of a segment, if it is damaged.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn repair_batch(&mut self, segment: u32, batch: core::ops::Range<u32>) {
        self.context.log.repairer_mut().repair(segment, batch);
    }

    /// Returns the sequence up to which the log is durable.
    pub(crate) fn durable_write(&self) -> u64 {
        self.context.log.writer().durable_write()
    }

    /// Returns the mark of the log, which must be proven.
    #[cfg(any(feature = "node", feature = "sim"))]
    pub(crate) fn closing_mark(&self) -> crate::log::ClosingMark {
        self.context.log.writer().closing_mark()
    }

    /// Returns whether this node is the only voter of some shard.
    #[cfg(feature = "node")]
    pub(crate) fn is_only_voter(&self) -> bool {
        let own = crate::types::NodeSet::from_iter([self.context.options.node]);
        self.shards.iter().any(|shard| shard.raft.members().electors() == own)
    }

    /// Returns the segments that the log has.
    #[cfg(feature = "node")]
    pub(crate) fn segments(&self) -> core::ops::Range<u64> {
        self.context.log.writer().segments()
    }

    /// Notes whether a file of the log is missing or has the wrong length.
    #[cfg(feature = "node")]
    pub(crate) fn set_lost_files(&mut self, has_lost_files: bool) {
        self.context.log.repairer_mut().set_lost_files(has_lost_files);
    }

    /// Notes whether a log of the node would be lost if the process ended.
    #[cfg(any(feature = "node", test))]
    pub(crate) fn set_lost_log(&mut self, has_lost_log: bool) {
        self.context.admission.has_lost_log = has_lost_log;
    }

    /// Returns the number of repairs that the log has written since the lane started.
    pub(crate) fn repairs_written(&self) -> u64 {
        self.context.log.repairer().repairs_written()
    }
}
