//! [`Verdict`]: the problems of some shards.

use core::fmt;

use super::problem::{Effect, Problem};
use crate::types::{NodeId, NodeSet, ShardId};

/// The problems of one shard, or of several. Has a fixed size, so a lane can compute it between two turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// The shard that [`Verdict::note`] and [`Verdict::blame`] refer to.
    shard: ShardId,
    /// By the position in [`Problem::ALL`].
    occurrences: [Occurrence; Problem::ALL.len()],
    spare: Option<usize>,
    /// The voters and all members, according to a leader.
    members: Option<(NodeSet, NodeSet)>,
    /// The members of any of the shards.
    needed: NodeSet,
}

/// The shards and nodes that have one problem.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Occurrence {
    /// Empty for a problem of whole shards.
    pub(crate) nodes: NodeSet,
    pub(crate) shards: u32,
    pub(crate) first_shard: ShardId,
}

impl Default for Verdict {
    fn default() -> Verdict {
        Verdict::of_shard(ShardId::default())
    }
}

impl Verdict {
    pub(super) fn of_shard(shard: ShardId) -> Verdict {
        Verdict {
            shard,
            occurrences: [Occurrence::default(); Problem::ALL.len()],
            spare: None,
            members: None,
            needed: NodeSet::default(),
        }
    }

    /// Records a problem of the whole shard, if it is present.
    pub(super) fn note(&mut self, problem: Problem, is_present: bool) {
        if is_present {
            let occurrence = &mut self.occurrences[problem as usize];
            (occurrence.shards, occurrence.first_shard) = (1, self.shard);
        }
    }

    /// Records a problem of these nodes, if there are any.
    pub(super) fn blame(&mut self, problem: Problem, nodes: NodeSet) {
        self.note(problem, !nodes.is_empty());
        let occurrence = &mut self.occurrences[problem as usize];
        occurrence.nodes = occurrence.nodes.union(nodes);
    }

    pub(super) fn set_spare(&mut self, voters: usize) {
        self.spare = Some(voters);
    }

    pub(super) fn set_members(&mut self, voters: NodeSet, all: NodeSet) {
        self.members = Some((voters, all));
        self.needed = all;
    }

    /// Adds the verdict on one further shard.
    pub(crate) fn merge(mut self, mut next: Verdict) -> Verdict {
        // A change of the members passes from shard to shard.
        next.note(Problem::Changing, self.members.zip(next.members).is_some_and(|(first, other)| first != other));
        for (sum, more) in self.occurrences.iter_mut().zip(next.occurrences) {
            if sum.shards == 0 {
                sum.first_shard = more.first_shard;
            }
            sum.shards += more.shards;
            sum.nodes = sum.nodes.union(more.nodes);
        }
        self.needed = self.needed.union(next.needed);
        // During a change, a node that one shard lacks may vote in another. It must not get the advice to stop.
        let is_changing = self.occurrences[Problem::Changing as usize].shards > 0;
        let outsiders = &mut self.occurrences[Problem::NoMember as usize];
        if is_changing {
            outsiders.nodes = outsiders.nodes.difference(self.needed);
        }
        if outsiders.nodes.is_empty() {
            *outsiders = Occurrence::default();
        }
        self.spare = self.spare.into_iter().chain(next.spare).min();
        self.members = self.members.or(next.members);
        self
    }

    /// Returns the nodes that have any of these problems.
    pub(crate) fn blamed_for(&self, problems: impl IntoIterator<Item = Problem>) -> NodeSet {
        problems.into_iter().flat_map(|problem| self.occurrences[problem as usize].nodes.iter()).collect()
    }

    /// Returns all problems, the most urgent first.
    pub(crate) fn problems(&self) -> impl Iterator<Item = (Problem, Occurrence)> + '_ {
        Problem::ALL.iter().copied().zip(self.occurrences).filter(|(_, occurrence)| occurrence.shards > 0)
    }

    /// Returns the effect of the most urgent problem, or `None` if there is no problem.
    pub(crate) fn worst_effect(&self) -> Option<Effect> {
        self.problems().map(|(problem, _)| problem.effect()).min()
    }

    /// Returns whether records are known to commit in all shards.
    pub(crate) fn commits(&self) -> bool {
        self.worst_effect().is_none_or(|effect| effect > Effect::Unknown)
    }

    /// Returns whether there is no problem, and no shard is known to depend on a single node.
    pub(crate) fn is_well(&self) -> bool {
        self.worst_effect().is_none() && self.spare != Some(0)
    }

    /// Returns how many more voters may fail in every shard. `None` if no leader of a shard that commits was asked.
    pub(crate) fn spare_voters(&self) -> Option<usize> {
        self.spare
    }
}

impl Occurrence {
    /// Returns whether the problem keeps a node from serving its clients, or from standing in for another node.
    pub(crate) fn disables(&self, problem: Problem, node: NodeId) -> bool {
        match problem.effect() {
            Effect::Outage | Effect::Unknown => true,
            Effect::NodeOutage => self.nodes.contains(node),
            Effect::Warning => problem == Problem::Behind && self.nodes.contains(node),
        }
    }
}

/// Names the shards, as in "shard 3 and 2 other shards".
impl fmt::Display for Occurrence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shard {}", self.first_shard)?;
        if self.shards > 1 {
            let plural = if self.shards > 2 { "s" } else { "" };
            write!(f, " and {} other shard{plural}", self.shards - 1)?;
        }
        Ok(())
    }
}
