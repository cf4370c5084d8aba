//! Requests that nodes of the legacy release do not know: see [`crate::compat::wire`].

use super::requests::{Records, Response};
use super::{Client, ClientError};
use crate::compat::wire::Dialect;
use crate::limits::NODE_ID_MAX;
use crate::raft::Role;
use crate::types::{Index, NodeId, NodeSet};
use crate::wire::client::{BusyReason, Outcome, Request, ShardMembers, ShardStatus};

impl Client {
    /// Returns the answer to a request. A legacy node has sent its status instead: see [`Dialect::request`].
    pub(super) fn adapt_to_legacy(
        &self,
        node: NodeId,
        request: &Request<'_>,
        answer: Response,
    ) -> Result<Response, ClientError> {
        let is_change = matches!(
            request,
            Request::Release { .. }
                | Request::SetMembers { .. }
                | Request::Change { .. }
                | Request::GuardedChange { .. }
        );
        match answer {
            Response::Status(status) if Dialect::Legacy.request(*request) != *request && self.is_legacy(node) => {
                self.answer_from_status(node, request, &status)
            }
            // A later leader refuses the entry because of a legacy follower.
            Response::Outcome(Outcome::Busy(BusyReason::Earlier)) if is_change => {
                let legacy = self.options.members.iter().map(|(id, _)| *id).find(|id| self.is_legacy(*id));
                legacy.map_or(Ok(answer), |legacy| Err(needs_upgrade(legacy)))
            }
            answer => Ok(answer),
        }
    }

    fn is_legacy(&self, node: NodeId) -> bool {
        let mut ready = self.slots.iter().filter(|slot| self.options.members[slot.member].0 == node && slot.is_ready());
        ready.any(|slot| slot.dialect() == Dialect::Legacy)
    }

    /// The log of a legacy node is whole, and its members are those of the configuration.
    fn answer_from_status(
        &self,
        node: NodeId,
        request: &Request<'_>,
        status: &ShardStatus,
    ) -> Result<Response, ClientError> {
        let &ShardStatus { shard, role, leader, commit, .. } = status;
        match request {
            Request::Base { .. } => Ok(Response::Records(Records { next: Index(1), commit, bytes: Vec::new() })),
            _ if role != Role::Leader => Ok(Response::Outcome(Outcome::NotLeader { leader })),
            Request::Members { .. } => {
                let configured = self.options.members[..self.configured].iter().map(|(id, _)| *id);
                let voters = NodeSet::from_iter(configured.filter(|id| (1..=NODE_ID_MAX).contains(&id.0)));
                let (outgoing, learners) = (NodeSet::default(), NodeSet::default());
                let members = ShardMembers { shard, voters, outgoing, target: voters, learners, is_settled: true };
                Ok(Response::Members(members))
            }
            _ => Err(needs_upgrade(node)),
        }
    }
}

fn needs_upgrade(node: NodeId) -> ClientError {
    let what = "it runs release 55a4f9f, which knows no releases and no changes of members; upgrade it";
    ClientError::Malformed { node, what: what.to_owned() }
}
