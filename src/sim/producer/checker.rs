//! The promises of the production client.
//!
//! The oracle checks for every client that no record is committed twice, that a rejected record is never committed, and
//! that an acknowledged record is where its outcome says. This client promises more: its records are in the order of
//! submission, and an outcome is unknown only if no majority answers in time or the entries in question are gone.

use crate::client::submit::{Completion, SubmitOutcome};
use crate::client::submitter::SubmitterOptions;
use crate::raft::Role;
use crate::sim::environment::Environment;
use crate::sim::oracle::{Oracle, ReportedOutcome, SubmitRecord};
use crate::sim::plan::Plan;
use crate::types::{Acks, Index, Term};
use crate::wire::client::ShardStatus;

pub(in crate::sim) struct ProducerChecker {
    client: usize,
    election_ns: u64,
    deadline_ns: u64,
    refresh_after_ns: u64,
    pub(super) strict_order: bool,
    sends_invalid: bool,
    shards: Vec<ShardService>,
    /// Indexed by serial.
    submits: Vec<CheckedSubmit>,
}

/// How a shard has served its clients.
#[derive(Clone, Default)]
struct ShardService {
    /// The term of the newest leader.
    term: Term,
    /// Since this time that leader has run, and has written and committed each entry within an election timeout.
    steady_since_ns: u64,
    /// The end of its log at `awaited_since_ns`.
    awaited: Index,
    awaited_since_ns: u64,
    /// The last entry that any node has dropped.
    dropped: Index,
    /// Each rise of the commit index, with its time.
    commits: Vec<(u64, Index)>,
}

struct CheckedSubmit {
    acks: Acks,
    len_bytes: usize,
    /// The commit index of the node that got the last attempt, at that time.
    node_commit: Option<Index>,
}

impl ProducerChecker {
    pub(super) fn new(plan: &Plan, client: usize, options: &SubmitterOptions) -> ProducerChecker {
        ProducerChecker {
            client,
            election_ns: plan.election_ns,
            deadline_ns: options.deadline.as_nanos() as u64,
            refresh_after_ns: options.refresh_after.as_nanos() as u64,
            strict_order: options.strict_order,
            sends_invalid: options.strict_order && plan.engine && !plan.has_takeover() && plan.seed % 2 == 1,
            shards: vec![ShardService::default(); plan.shards as usize],
            submits: Vec::new(),
        }
    }

    /// Notes the state of a shard on a node after a turn. The node's log begins after `before`.
    pub(in crate::sim) fn on_turn(&mut self, now_ns: u64, status: &ShardStatus, before: Index) {
        let service = &mut self.shards[status.shard.0 as usize];
        service.dropped = service.dropped.max(before);
        if service.commits.last().is_none_or(|&(_, commit)| status.commit > commit) {
            service.commits.push((now_ns, status.commit));
        }
        if status.role != Role::Leader || status.term < service.term {
            return;
        }
        let is_new = status.term > service.term;
        if is_new || now_ns - service.awaited_since_ns > self.election_ns {
            service.steady_since_ns = now_ns;
        }
        if is_new || status.commit.min(status.durable) >= service.awaited {
            service.term = status.term;
            service.awaited = status.last.index;
            service.awaited_since_ns = now_ns;
        }
    }

    /// Whether a submit has a stamp that every leader rejects, while it could accept the next submit.
    pub(super) fn is_invalid(&self, serial: u64) -> bool {
        self.sends_invalid && serial % 7 == 6
    }

    pub(super) fn on_submit(&mut self, acks: Acks, len_bytes: usize) {
        self.submits.push(CheckedSubmit { acks, len_bytes, node_commit: None });
    }

    pub(super) fn on_sent(&mut self, env: &mut Environment, node: usize, serial: u64) {
        let shard = env.oracle.submits[self.client][serial as usize].shard;
        let earlier = self.submits[serial as usize].node_commit.replace(env.oracle.commit_of(node, shard));
        env.oracle.counts.resubmits += u64::from(earlier.is_some());
    }

    /// Checks an outcome. The client's own connections had faults until `disturbed_until_ns`.
    pub(super) fn on_completion(&self, env: &mut Environment, completion: &Completion, disturbed_until_ns: u64) {
        let &Completion { request, shard, outcome, latency } = completion;
        let serial = request.0 - 1;
        let name = format_args!("shard {shard}: submit {serial} of the production client");
        let reported = match outcome {
            SubmitOutcome::Committed { id, .. } if self.submits[serial as usize].acks == Acks::Quorum => {
                ReportedOutcome::Committed(id)
            }
            SubmitOutcome::Committed { id, .. } => ReportedOutcome::AcceptedWeakly(id),
            SubmitOutcome::Unknown | SubmitOutcome::Deadline => ReportedOutcome::Unknown,
            SubmitOutcome::NotLeader { .. }
            | SubmitOutcome::Busy(_)
            | SubmitOutcome::LogFull
            | SubmitOutcome::Withdrawn => ReportedOutcome::Rejected,
            SubmitOutcome::Invalid if self.is_invalid(serial) => ReportedOutcome::Rejected,
            SubmitOutcome::TooLong { max_bytes } if self.submits[serial as usize].len_bytes > max_bytes as usize => {
                ReportedOutcome::Rejected
            }
            _ => return env.oracle.fail(format!("{name} is valid, but ends as {outcome:?}")),
        };
        if latency.as_nanos() as u64 > 3 * self.deadline_ns {
            env.oracle.fail(format!("{name} ends after {latency:?}, which is more than three deadlines"));
        }
        let service = &self.shards[shard.0 as usize];
        let has_leader = env.now_ns - service.awaited_since_ns <= self.election_ns;
        let steady_ns = env.now_ns.saturating_sub(service.steady_since_ns.max(disturbed_until_ns));
        let is_late = latency.as_nanos() as u64 >= self.deadline_ns;
        // The rest of the deadline is for the members that are tried in vain.
        let has_no_majority = !has_leader || steady_ns < self.deadline_ns * 3 / 4;
        if outcome.is_unknown() && !(is_late && has_no_majority) {
            let start = self.recent_start(&env.oracle.submits[self.client], serial as usize);
            if service.dropped <= start {
                env.oracle.fail(format!(
                    "{name} ends as {outcome:?} after {latency:?}, although a majority answers and every log has the \
                     entries after {start}"
                ));
            }
        }
        env.oracle.on_submit_outcome(env.now_ns, self.client, serial, reported);
    }

    /// Returns an entry that the client must have known as earlier than this record. It may rely on an answer for
    /// `refresh_after`, and for as long as submits are in flight. An answer is as old as its submit.
    fn recent_start(&self, submits: &[SubmitRecord], serial: usize) -> Index {
        let shard = submits[serial].shard;
        let mut known_ns = submits[serial].call_ns;
        // The first round finds the oldest submit in flight, and the second one the answer that preceded it.
        for _ in 0..2 {
            let since_ns = known_ns.saturating_sub(self.refresh_after_ns);
            let mut earlier = submits[..serial].iter().filter(|submit| submit.shard == shard);
            let oldest = earlier.find(|submit| submit.return_ns.is_none_or(|return_ns| return_ns >= since_ns));
            known_ns = oldest.map_or(known_ns, |submit| submit.call_ns.min(known_ns));
        }
        let known_ns = known_ns.saturating_sub(self.refresh_after_ns);
        let commits = &self.shards[shard.0 as usize].commits;
        let before = &commits[..commits.partition_point(|&(at_ns, _)| at_ns < known_ns)];
        // A deposed leader knows less than the cluster.
        let node_commit = self.submits[serial].node_commit.unwrap_or_default();
        before.last().map_or(Index::ZERO, |&(_, commit)| commit.min(node_commit))
    }

    /// Checks that a strict order leaves no gap: no record commits that was submitted while a rejected record of its
    /// shard was outstanding.
    pub(super) fn check_gaps(&self, oracle: &Oracle) -> Result<(), String> {
        let mut rejected = vec![(0, 0); self.shards.len()];
        for (serial, submit) in oracle.submits[self.client].iter().enumerate() {
            let shard = submit.shard;
            let (return_ns, earlier) = rejected[shard.0 as usize];
            if self.strict_order && submit.committed.is_some() && submit.call_ns < return_ns {
                return Err(format!("shard {shard}: submit {serial} commits after the rejected submit {earlier}"));
            }
            if let (Some(ReportedOutcome::Rejected), Some(at_ns)) = (submit.reported, submit.return_ns) {
                rejected[shard.0 as usize] = (at_ns, serial).max((return_ns, earlier));
            }
        }
        Ok(())
    }

    /// Checks that the records of each shard are in the order of submission, whatever their acks and outcomes.
    pub(super) fn check_order(&self, oracle: &Oracle) -> Result<(), String> {
        let mut last = vec![(0, Index::ZERO); self.shards.len()];
        for (serial, submit) in oracle.submits[self.client].iter().enumerate() {
            let shard = submit.shard;
            let index = match (submit.committed, submit.reported) {
                (Some(index), Some(ReportedOutcome::AcceptedWeakly(id))) if index != id.index => {
                    return Err(format!("shard {shard}: submit {serial} was reported as {id}, but is entry {index}"));
                }
                (Some(index), _) => index,
                (None, Some(ReportedOutcome::Committed(id))) => id.index,
                (None, _) => continue,
            };
            let (earlier, at) = core::mem::replace(&mut last[shard.0 as usize], (serial, index));
            if index <= at {
                return Err(format!(
                    "shard {shard}: submits {earlier} and {serial} of the production client are entries {at} and {index}"
                ));
            }
        }
        Ok(())
    }
}
