//! An operator's change of a shard's members, and the leader's answer.

use core::fmt;

use super::{NodeId, NodeSet};

/// A change of a shard's members. The leader checks it, and any later leader completes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemberChange {
    /// Gives the shard these members.
    Set {
        /// The nodes that vote.
        voters: NodeSet,
        /// The nodes that hold a copy and never vote.
        learners: NodeSet,
    },
    /// Takes a member back with a new data directory, as soon as it connects with one.
    Replace(NodeId),
}

/// The state of a shard's members, as its leader sees them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeStatus {
    /// The reason why the leader has refused the requested change.
    pub refusal: Option<Refusal>,
    /// Whether the members are committed and no change is in progress.
    pub is_settled: bool,
    /// Members and requested nodes that do not answer the leader.
    pub silent: NodeSet,
    /// Voters that run with another data directory than the members name. They do not count.
    pub strangers: NodeSet,
    /// A checksum of the data directories that the members name for the voters. 0 if the leader does not state it.
    pub directories: u32,
    /// The voters with a running engine, if the leader has refused to remove them all. Only
    /// `Client::change_members_keeping_engine` is refused in this way.
    pub(crate) last_engines: NodeSet,
}

/// The reason why a leader refuses a change of the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// The change needs a majority of these voters, and too few of them count.
    NoMajority(NodeSet),
    /// These voters are named already, but with other data directories. Only a replacement makes them count.
    Strangers(NodeSet),
    /// The node to replace is no member.
    NoMember(NodeId),
}

impl ChangeStatus {
    /// Returns the nodes that do not count: the silent ones and the strangers.
    pub fn absent(&self) -> NodeSet {
        self.silent.union(self.strangers)
    }

    /// Returns a text that names those of `nodes` that do not count, and says what to do about each.
    pub fn describe_absent(&self, nodes: NodeSet) -> impl fmt::Display + use<> {
        let status = *self;
        fmt::from_fn(move |f| {
            for (at, node) in status.absent().intersection(nodes).iter().enumerate() {
                write!(f, "{}node {node} ", if at == 0 { "" } else { ". Also, " })?;
                if status.strangers.contains(node) {
                    write!(f, "has a new data directory and does not count; run `plimsoll members replace {node}`")?;
                } else {
                    write!(f, "does not answer the leader; start it, check its `member.peer`, or see its log")?;
                }
            }
            Ok(())
        })
    }

    /// Returns a text that explains the refusal, if there is one.
    pub fn describe_refusal(&self) -> Option<impl fmt::Display + use<>> {
        let (status, refusal) = (*self, self.refusal?);
        Some(fmt::from_fn(move |f| match refusal {
            Refusal::NoMajority(voters) => {
                let absent = status.describe_absent(voters);
                write!(f, "the change is refused, because it needs a majority of the nodes {voters}: {absent}")
            }
            Refusal::Strangers(nodes) => write!(f, "{}", status.describe_absent(nodes)),
            Refusal::NoMember(node) => {
                write!(f, "node {node} is no member, so it cannot be replaced; add it with `plimsoll members set`")
            }
        }))
    }
}
