//! The verdict on a cluster that has not been founded, or that awaits its first members.

use super::{Problem, ShardEvidence, Verdict};
use crate::wire::client::Symptom;

/// Notes why a shard without a leader has none, if the reason is its founding. Returns whether it is.
pub(super) fn explains_outage(evidence: &ShardEvidence<'_>, verdict: &mut Verdict) -> bool {
    let answering = evidence.select(|_| true);
    if !answering.is_empty() && evidence.awaiting_cluster() == answering && !evidence.may_have_unseen_majority() {
        verdict.note(Problem::NoCluster, true);
        return true;
    }
    let founders = evidence.select(|it| it.has(Symptom::Founding) && it.report.voters.contains(it.node));
    let established = evidence.select(|it| !it.has(Symptom::Founding) && !it.report.voters.is_empty());
    if founders.is_empty() || !established.is_empty() {
        return false;
    }
    verdict.note(Problem::Founding, true);
    let explained = verdict.blamed_for([Problem::SecondFounding]).union(founders);
    for founder in evidence.witnesses.iter().filter(|witness| founders.contains(witness.node)) {
        let absent = founder.report.members.difference(founder.report.connected);
        verdict.blame(Problem::NotJoined, absent.difference(explained));
    }
    true
}
