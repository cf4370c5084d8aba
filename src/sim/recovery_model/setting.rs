//! The bounds of a search, and the rule that it removes.

use std::fmt;

use super::ModelError;
use crate::types::{Members, NodeId, NodeSet};

/// Maximum number of nodes.
pub(super) const NODES_MAX: usize = 6;

/// A rule of recovery. The model removes a rule by withholding an input of the production code, or by ignoring an
/// output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecoveryRule {
    FloorInVoting,
    FloorInCampaigns,
    FloorFromTerm,
    CurrentLeader,
    FreshAnswers,
    ForgoneVote,
    SkippedTerms,
    CountedStarts,
    OwnTerm,
    PeersBeforeFloor,
    Learners,
    Consent,
    OwnVoteFirst,
    CompleteJournal,
}

/// The rules, with their names in a setting and in `src/log/recovery.md`.
pub(super) const RULES: [(RecoveryRule, &str); 14] = [
    (RecoveryRule::FloorInVoting, "floor-in-voting"),
    (RecoveryRule::FloorInCampaigns, "floor-in-campaigns"),
    (RecoveryRule::FloorFromTerm, "floor-from-term"),
    (RecoveryRule::CurrentLeader, "current-leader"),
    (RecoveryRule::FreshAnswers, "fresh-answers"),
    (RecoveryRule::ForgoneVote, "forgone-vote"),
    (RecoveryRule::SkippedTerms, "skipped-terms"),
    (RecoveryRule::CountedStarts, "counted-starts"),
    (RecoveryRule::OwnTerm, "own-term"),
    (RecoveryRule::PeersBeforeFloor, "peers-before-floor"),
    (RecoveryRule::Learners, "learners"),
    (RecoveryRule::Consent, "consent"),
    (RecoveryRule::OwnVoteFirst, "own-vote-first"),
    (RecoveryRule::CompleteJournal, "complete-journal"),
];

/// The number of steps of each limited kind that a course may still take.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct StepBudget {
    pub(super) elections: u8,
    pub(super) records: u8,
    pub(super) crashes: u8,
    pub(super) marks: u8,
    pub(super) losses: u8,
    pub(super) holes: u8,
}

/// The cluster and the faults of a search. Its text is the plan of the voters and further words, such as
/// `123,124 learners=1 elections=2 marks=1 losses=1 late-flush`. `src/log/recovery.md` lists the words.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelSetting {
    text: String,
    /// The members that the leaders name, one after the other. The cluster begins with the first.
    pub(super) members: Vec<Members>,
    pub(super) nodes: NodeSet,
    pub(super) learners: NodeSet,
    /// The nodes whose journal keeps their vote, and the terms and members of their entries.
    pub(super) journals: NodeSet,
    /// The number of entries with members that all nodes have at the start.
    pub(super) done: u8,
    pub(super) budget: StepBudget,
    /// Whether a leader sends entries before its own write ends.
    pub(super) flushes_late: bool,
    /// Whether a candidate requests votes before the write of its own vote ends.
    pub(super) requests_early: bool,
    /// Whether followers learn the commit index, and nodes keep it at a start.
    pub(super) shares_commits: bool,
    /// Whether a committed entry may lose its last copy, as long as a later committed entry has a copy.
    pub(super) allows_gaps: bool,
    /// Whether the last committed entries may vanish from all logs.
    pub(super) loses_ends: bool,
    /// Whether a leader and its voters may lose a term that their own counts of starts do not reach.
    pub(super) loses_skips: bool,
    removed: Option<RecoveryRule>,
}

impl ModelSetting {
    pub(super) fn parse(text: &str) -> Result<ModelSetting, ModelError> {
        let mut setting = ModelSetting { text: text.trim().into(), ..ModelSetting::default() };
        let mut words = text.split_whitespace();
        let plan = words.next().unwrap_or_default();
        setting.read_plan(plan).ok_or_else(|| ModelError::Word(plan.into()))?;
        for word in words {
            setting.read_word(word).ok_or_else(|| ModelError::Word(word.into()))?;
        }
        for members in &mut setting.members {
            members.learners = setting.learners;
        }
        Ok(setting)
    }

    fn read_plan(&mut self, plan: &str) -> Option<()> {
        for word in plan.split(',') {
            let target = read_nodes(word)?;
            self.nodes = self.nodes.union((1..=target.iter().last()?.0).map(NodeId).collect());
            match self.members.last() {
                None => self.members.push(Members::of_voters(target.iter())),
                Some(last) => {
                    let joint = Members { target, ..*last }.next_step();
                    self.members.extend([joint, joint.next_step()]);
                }
            }
        }
        // Node 1 leads at the start.
        (self.members[0].voters.contains(NodeId(1)) && self.members.len() <= 7).then_some(())
    }

    fn read_word(&mut self, word: &str) -> Option<()> {
        let Some((key, value)) = word.split_once('=') else {
            match word {
                "late-flush" => self.flushes_late = true,
                "early-requests" => self.requests_early = true,
                "commits" => self.shares_commits = true,
                "gaps" => self.allows_gaps = true,
                "lost-ends" => self.loses_ends = true,
                "lost-skips" => self.loses_skips = true,
                _ => return None,
            }
            return Some(());
        };
        match key {
            "without" => self.removed = Some(RULES.iter().find(|(_, name)| *name == value)?.0),
            "journals" => self.journals = read_nodes(value)?,
            "learners" => self.add_learners(value.parse().ok()?)?,
            "done" => self.done = value.parse().ok().filter(|done| self.can_begin_after(*done))?,
            "elections" => self.budget.elections = value.parse().ok()?,
            "records" => self.budget.records = value.parse().ok()?,
            "crashes" => self.budget.crashes = value.parse().ok()?,
            "marks" => self.budget.marks = value.parse().ok()?,
            "losses" => self.budget.losses = value.parse().ok()?,
            "holes" => self.budget.holes = value.parse().ok()?,
            _ => return None,
        }
        Some(())
    }

    fn add_learners(&mut self, count: u8) -> Option<()> {
        for _ in 0..count {
            let id = NodeId(self.nodes.len() as u32 + 1);
            self.nodes.insert(id);
            self.learners.insert(id);
        }
        (self.nodes.len() <= NODES_MAX).then_some(())
    }

    /// Returns whether node 1 can have committed this number of entries with members.
    pub(super) fn can_begin_after(&self, done: u8) -> bool {
        let steps = self.members.get(..usize::from(done));
        usize::from(done) < self.members.len()
            && steps.is_some_and(|steps| steps.iter().all(|members| members.voters.contains(NodeId(1))))
    }

    pub(super) fn has(&self, rule: RecoveryRule) -> bool {
        self.removed != Some(rule)
    }
}

/// Reads a set of nodes, with one digit for each node.
fn read_nodes(word: &str) -> Option<NodeSet> {
    let ids = word.chars().map(|digit| digit.to_digit(10).filter(|id| (1..=NODES_MAX as u32).contains(id)));
    ids.map(|id| id.map(NodeId)).collect()
}

impl fmt::Display for ModelSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
