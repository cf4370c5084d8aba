//! Requests that wait until every connected peer is upgraded from the legacy release.

use super::Shard;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::raft::Role;
use crate::types::MemberChange;
use crate::wire::client::Request;
use crate::wire::features::Feature;

impl Shard {
    /// Whether this leader must refuse a release or a change of members, because a connected peer would reject its
    /// entry. If such peers are a majority, the shard would commit nothing any more.
    #[inline]
    pub(crate) fn awaits_upgrade<P: Platform>(&self, cx: &Context<P>, request: &Request<'_>) -> bool {
        let members = self.raft.members();
        let needs_entry = match *request {
            Request::SetMembers { voters, learners, .. }
            | Request::GuardedChange { voters, learners, .. }
            | Request::Change { change: Some(MemberChange::Set { voters, learners }), .. } => {
                (voters, learners) != (members.target, members.learners)
            }
            Request::Release { .. } | Request::Change { change: Some(_), .. } => true,
            _ => false,
        };
        needs_entry && self.raft.role() == Role::Leader && cx.has_legacy_peer()
    }
}

impl<P: Platform> Context<P> {
    /// Whether a peer of the legacy release is connected.
    pub(crate) fn has_legacy_peer(&self) -> bool {
        !self.connected_peers.without(Feature::Releases).is_empty()
    }
}
