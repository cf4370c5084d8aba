//! Decides which records of a shard a node may delete.

use crate::types::{Charter, ClusterLevel, Index, NodeId, NodeSet, Purpose, StatedFiles, Term};

/// The facts about a shard on which its charter depends, as one node knows them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeepFacts {
    pub(crate) node: NodeId,
    pub(crate) leads: bool,
    /// The leader of the node's term, if the node knows it.
    pub(crate) leader: Option<NodeId>,
    pub(crate) term: Term,
    pub(crate) level: ClusterLevel,
    /// The highest level that this node allows.
    pub(crate) stated_level: ClusterLevel,
    pub(crate) last: Index,
    /// The members, and this node.
    pub(crate) members: NodeSet,
    pub(crate) voters: NodeSet,
    /// The connected peers.
    pub(crate) connected: NodeSet,
    /// Whether this is shard 0, which every engine needs.
    pub(crate) is_registry: bool,
    /// The shard's purpose if the Kafka gateway uses it.
    pub(crate) kafka_purpose: Purpose,
    /// Whether the log has records that are not released.
    pub(crate) has_records: bool,
    /// Whether those records may be the simulator's probes.
    pub(crate) has_probes: bool,
    /// Whether a committed entry has opened a writer.
    pub(crate) has_writer: bool,
    /// The last part of a machine's state, if the log holds a state.
    pub(crate) last_state_part: Option<Index>,
    /// Whether the node permits engines. Without that, the facts below are false.
    pub(crate) serves_engine: bool,
    pub(crate) has_takeover: bool,
    pub(crate) has_bundles: bool,
    pub(crate) has_had_checkpoint: bool,
    /// Whether an engine has registered the shard as a stream.
    pub(crate) is_registered: bool,
    pub(crate) is_stream_open: bool,
}

impl KeepFacts {
    /// Returns whether the cluster's engine is a takeover. With bundles, that is known before the first engine starts.
    pub(super) fn expects_takeover(&self) -> bool {
        self.has_bundles || self.has_takeover
    }

    /// Returns whether a charter can protect plain records. An engine needs shard 0, and the charters of the last level
    /// cannot keep them from its checkpoints.
    pub(super) fn can_keep_plain_records(&self) -> bool {
        !self.serves_engine || !self.is_registry && self.level == ClusterLevel::Own
    }

    /// Returns whether the node knows of an engine that saves checkpoints.
    pub(super) fn expects_checkpoints(&self) -> bool {
        self.expects_takeover() || self.has_had_checkpoint
    }
}

/// The configuration files that a node knows, including its own.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MemberFiles {
    heard: NodeSet,
    /// The nodes whose file says `log.reclaim = "saved"`.
    pub(super) keeping: NodeSet,
    /// The nodes whose file reserves the shard for Kafka.
    pub(super) reserving: NodeSet,
}

impl MemberFiles {
    pub(super) fn note(&mut self, node: NodeId, keeps: bool, reserves: bool) {
        self.heard.insert(node);
        self.keeping = with(self.keeping, node, keeps);
        self.reserving = with(self.reserving, node, reserves);
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.note(node, false, false);
        self.heard = self.heard.without(node);
    }

    /// Returns the nodes whose file says "oldest".
    pub(super) fn dropping(&self) -> NodeSet {
        self.heard.difference(self.keeping)
    }

    pub(super) fn has_majority(&self, voters: NodeSet) -> bool {
        self.heard.intersection(voters).len() >= voters.majority()
    }
}

/// The two charters that a node has for a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ShardCharters {
    /// The charter that the node stores, and passes on.
    pub(super) held: Charter,
    /// The charter by whose [rule](Charter::rule) the node drops entries. Its own file may make it keep more.
    pub(super) in_force: Charter,
}

impl ShardCharters {
    /// Adds this node's own file to a held charter.
    pub(super) fn of(held: Charter, files: &MemberFiles, facts: &KeepFacts) -> ShardCharters {
        let is_disputed = held.is_disputed || files.keeping.contains(facts.node) && !held.files_keep;
        let is_reserved = held.purpose == Purpose::Open && files.reserving.contains(facts.node);
        let purpose = if is_reserved { facts.kafka_purpose } else { held.purpose };
        ShardCharters { held, in_force: Charter { purpose, is_disputed, ..held } }
    }
}

/// Returns the charters that follow `held`, and with them the rule for deleting. Only a leader changes a declared
/// charter. `is_saved` tells whether the log continues a checkpoint of the node's engine, which is costly to find.
pub(super) fn decide(
    held: Charter,
    files: &MemberFiles,
    facts: &KeepFacts,
    is_saved: impl FnOnce() -> bool,
) -> ShardCharters {
    if held.is_declared() && !facts.leads {
        return ShardCharters::of(held, files, facts);
    }
    let is_present = |node| node == facts.node || facts.connected.contains(node);
    let mut wanted = Charter { purpose: purpose(held, files, facts), ..held }.with_files(StatedFiles {
        any_keeps: !files.keeping.intersection(facts.members).is_empty(),
        any_drops: !files.dropping().intersection(facts.members).is_empty(),
        is_complete: facts.members.iter().all(|node| files.heard.contains(node) && is_present(node)),
    });
    let has_majority = files.has_majority(facts.voters);
    // Without a charter, another file must confirm "oldest".
    wanted.keeps |= !held.is_declared() && files.heard.len() < 2 && !has_majority;
    if !wanted.keeps && wanted.purpose == Purpose::Takeover && is_saved() {
        wanted.keeps = true;
        wanted.has_saved = true;
    }
    let next = if !held.is_declared() && facts.leads && has_majority {
        wanted.next_version(facts.term)
    } else if wanted != held {
        amended(wanted, facts)
    } else {
        held
    };
    ShardCharters::of(next, files, facts)
}

/// Returns changed content as the next version. A derived charter has no version.
pub(super) fn amended(content: Charter, facts: &KeepFacts) -> Charter {
    if content.is_declared() { content.next_version(facts.term) } else { content }
}

/// Returns the charter's purpose, or the purpose that the shard's entries have declared since.
pub(super) fn purpose(held: Charter, files: &MemberFiles, facts: &KeepFacts) -> Purpose {
    let stream = if facts.has_takeover { Purpose::Takeover } else { Purpose::Stream };
    let has_state = facts.last_state_part.is_some_and(|last| last > held.given_up);
    let is_reserved_by_all = files.reserving == files.heard && files.heard.len() > 1;
    match held.purpose {
        Purpose::Stream => stream,
        Purpose::Open if facts.is_registered => stream,
        Purpose::Open if facts.has_writer => Purpose::Writer,
        Purpose::Open if has_state => Purpose::Machine,
        // A release without charters has stored the gateway's records, or has opened the stream.
        Purpose::Open if is_reserved_by_all && facts.has_records => facts.kafka_purpose,
        Purpose::Open if has_unkept_records(held, files, facts) => Purpose::Plain,
        Purpose::Plain | Purpose::Machine if facts.is_stream_open => stream,
        purpose => purpose,
    }
}

/// Returns whether an open shard has records that release 0.1.3 has accepted beside a takeover. No checkpoint holds
/// those records.
fn has_unkept_records(held: Charter, files: &MemberFiles, facts: &KeepFacts) -> bool {
    let is_engines = facts.is_stream_open || facts.has_probes;
    let may_have_owner = is_engines || !held.is_declared() || held.is_lost() || !files.reserving.is_empty();
    facts.has_records && facts.expects_takeover() && facts.can_keep_plain_records() && !may_have_owner
}

pub(super) fn with(nodes: NodeSet, node: NodeId, is_in: bool) -> NodeSet {
    nodes.without(node).union(is_in.then_some(node).into_iter().collect())
}

#[cfg(test)]
mod tests;
