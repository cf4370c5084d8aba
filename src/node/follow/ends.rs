//! Asks how far the shards are committed, without waking idle shards.
//!
//! A read index wakes its shard on all nodes. A shard needs none if its leader's log ends with the last copied entry,
//! and a majority of the voters follows that leader in its term. No later leader can have committed anything then.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::steps::{CommittedEnds, DEADLINE, StepCopier, StepFailure};
use crate::backup::series::StepSummary;
use crate::client::{Role, ShardStatus};
use crate::types::{NodeId, NodeSet, Purpose, ShardId};

/// Fewer idle shards than this cost less with a read index.
const IDLE_SHARDS_MIN: usize = 8;

/// The time within which a node answers a part of the questions, and the pause after it has not.
const PATIENCE: Duration = Duration::from_millis(250);
const SILENT_PAUSE: Duration = Duration::from_secs(10);

/// Returns the leader of a shard, if these states prove that no entry after `copied` has committed.
fn prove_idle(copied: u64, voters: NodeSet, states: &[(NodeId, ShardStatus)]) -> Option<NodeId> {
    let (leader, own) = states.iter().find(|(_, it)| it.role == Role::Leader && it.last.index.0 == copied)?;
    let following = states.iter().filter(|(_, it)| it.term == own.term && it.leader == Some(*leader));
    (voters.intersection(following.map(|(node, _)| *node).collect()).len() >= voters.majority()).then_some(*leader)
}

impl StepCopier {
    /// Asks the leaders how far the shards are committed. Checks that the cluster continues the series.
    pub(super) fn ask_ends(&mut self, summary: &mut StepSummary) -> Result<CommittedEnds, StepFailure> {
        let shards = self.client()?.shards();
        if ![0, shards as usize].contains(&summary.last.len()) {
            return Err(StepFailure::OtherCluster(format!("it has {} shards", summary.last.len())));
        }
        self.ask_bases(summary)?;
        let mut ends = CommittedEnds { last: summary.last.clone(), doubt: None };
        ends.last.resize(shards as usize, 0);
        let is_stream = |shard: &ShardId| {
            let purpose = summary.charters.get(shard.0 as usize).map(|charter| charter.purpose);
            shard.0 == 0 || matches!(purpose, Some(Purpose::Stream | Purpose::Takeover))
        };
        // The streams come first, so a step with a transaction has all that other shards had committed before it.
        let (streams, others): (Vec<_>, Vec<_>) = (0..shards).map(ShardId).partition(is_stream);
        let mut checked = NodeSet::default();
        for part in [streams, others] {
            let idle = self.find_idle(&part, &ends.last)?;
            for shard in part {
                let copied = ends.last[shard.0 as usize];
                let (node, end) = match idle.get(&shard) {
                    Some(leader) => (*leader, copied),
                    None => self.ask_end(shard, copied, &mut ends.doubt)?,
                };
                if !checked.contains(node) {
                    self.check_founding(node, summary)?;
                    checked.insert(node);
                }
                if end < copied && ends.doubt.is_none() {
                    let what = format!("it has entry {copied} of shard {shard}, which ends with entry {end}");
                    return Err(StepFailure::OtherCluster(what));
                }
                ends.last[shard.0 as usize] = end.max(copied);
            }
        }
        Ok(ends)
    }

    /// Returns a shard's read index and its leader. After a doubt, returns the commit index of any node.
    fn ask_end(
        &mut self,
        shard: ShardId,
        copied: u64,
        doubt: &mut Option<String>,
    ) -> Result<(NodeId, u64), StepFailure> {
        let client = self.client()?;
        let error = match doubt.is_none().then(|| client.read_index(shard, DEADLINE)) {
            Some(Ok((leader, end))) => {
                self.learn_voters(shard, copied, end.0);
                return Ok((leader, end.0));
            }
            failed => failed.and_then(Result::err),
        };
        *doubt = doubt.take().or(error.map(|error| format!("no leader of shard {shard} answers: {error}")));
        self.ask_any(|client, node| Ok((node, client.status(node, shard, DEADLINE)?.commit.0)))
    }

    /// Notes the voters of a shard without news. A change of the voters is an entry, and so ends the note.
    fn learn_voters(&mut self, shard: ShardId, copied: u64, end: u64) {
        if end != copied {
            self.idle.voters.remove(&shard);
        } else if self.idle.voters.get(&shard).is_none_or(|(index, _)| *index != copied)
            && let Some(client) = self.client().ok().filter(|client| client.shards() as usize >= IDLE_SHARDS_MIN)
            && let Ok((_, members)) = client.members(shard, PATIENCE)
            && members.is_settled
        {
            self.idle.voters.insert(shard, (copied, members.voters));
        }
    }

    /// Returns the leader of each of these shards that is proved to have no entry after the copied entries.
    fn find_idle(&mut self, shards: &[ShardId], copied: &[u64]) -> Result<BTreeMap<ShardId, NodeId>, String> {
        let voters_of = |shard: ShardId| {
            let (index, voters) = *self.idle.voters.get(&shard)?;
            (index == copied[shard.0 as usize]).then_some((shard, (voters, Vec::new())))
        };
        let mut open = BTreeMap::from_iter(shards.iter().copied().filter_map(voters_of));
        let mut idle = BTreeMap::new();
        self.idle.silent.retain(|_, until| Instant::now() < *until);
        for (node, _) in self.client()?.known_members().to_vec() {
            if open.is_empty() || self.idle.silent.contains_key(&node) {
                continue;
            }
            let Ok(answers) = self.client()?.statuses(node, &Vec::from_iter(open.keys().copied()), PATIENCE) else {
                self.idle.silent.insert(node, Instant::now() + SILENT_PAUSE);
                continue;
            };
            for status in answers {
                let shard = status.shard;
                let Some((voters, states)) = open.get_mut(&shard) else { continue };
                states.push((node, status));
                if let Some(leader) = prove_idle(copied[shard.0 as usize], *voters, states) {
                    open.remove(&shard);
                    idle.insert(shard, leader);
                }
            }
        }
        Ok(idle)
    }

    fn check_founding(&mut self, node: NodeId, summary: &mut StepSummary) -> Result<(), StepFailure> {
        if !self.client()?.await_whole_founding(node, DEADLINE) {
            return Err(format!("node {node} has had no leader since its restore; start its peers").into());
        }
        match self.client()?.founding(node).map(|founding| founding.to_string()) {
            Some(found) if *summary.founding.get_or_insert_with(|| found.clone()) != found => {
                Err(StepFailure::OtherCluster(format!("the name now belongs to founding {found}")))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{EntryId, Index, Term};

    fn state(node: u32, leader: u32, term: u64, last: u64) -> (NodeId, ShardStatus) {
        let status = ShardStatus {
            shard: ShardId(0),
            role: if node == leader { Role::Leader } else { Role::Follower },
            term: Term(term),
            leader: Some(NodeId(leader)),
            last: EntryId { term: Term(term), index: Index(last) },
            commit: Index(7),
            durable: Index(last),
            elections: 0,
            log_used_permille: 0,
        };
        (NodeId(node), status)
    }

    #[test]
    fn only_a_leader_with_a_majority_of_voters_proves_a_shard_idle() {
        let voters = (1..=3).map(NodeId).collect();
        let leader = state(1, 1, 5, 7);
        assert_eq!(prove_idle(7, voters, &[state(2, 1, 5, 3), leader]), Some(NodeId(1)));
        for (states, why) in [
            ([leader, state(2, 3, 6, 7)], "a later leader may have committed more"),
            ([leader, state(4, 1, 5, 7)], "a learner elects nobody"),
            ([state(1, 1, 5, 8), state(2, 1, 5, 7)], "the leader has a further entry"),
            ([state(2, 1, 5, 7), state(3, 1, 5, 7)], "the leader has not answered"),
        ] {
            assert_eq!(prove_idle(7, voters, &states), None, "{why}");
        }
    }
}
