//! Changes of the members that the shard's leader checks.

use core::time::Duration;
use std::time::Instant;

use crate::client::after;
use crate::client::submitter::request::Repeat;
use crate::client::{Client, ClientError};
use crate::types::{ChangeStatus, MemberChange, NodeId, NodeSet, Refusal, ShardId};
use crate::wire::client::Request;

/// Pause before a refused change is requested again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The reason why [`Client::change_members_keeping_engine`] has changed nothing, or does not know the result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GuardedChangeError {
    /// The change would remove all these voters, and no other voter has a running engine.
    #[error(
        "nothing has changed, because no transaction would commit: engines run only beside the voters {0}. Start an \
         engine beside a remaining voter"
    )]
    LastEngines(NodeSet),
    /// An error of [`Client::change_members`].
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl Client {
    /// Requests a change of the shard's members. The leader, and any later one, completes an accepted change:
    /// [`ChangeStatus::is_settled`] shows when. Change shard 0 first, because the other shards follow it.
    ///
    /// The leader refuses a change that would leave no live majority: see [`ChangeStatus::refusal`]. Nodes may just be
    /// starting, so the client repeats such a request until `timeout` has passed.
    ///
    /// # Errors
    /// If no leader answers within `timeout`, the members are invalid, or another change is in progress.
    pub fn change_members(
        &mut self,
        shard: ShardId,
        change: MemberChange,
        timeout: Duration,
    ) -> Result<ChangeStatus, ClientError> {
        self.request_change(shard, Some(change), false, timeout).map(|(_, status)| status)
    }

    /// Requests a change of shard 0 like [`Client::change_members`]. The leader also refuses to remove the last voter
    /// with a running engine.
    ///
    /// # Errors
    /// With that refusal, and as [`Client::change_members`].
    pub fn change_members_keeping_engine(
        &mut self,
        change: MemberChange,
        timeout: Duration,
    ) -> Result<ChangeStatus, GuardedChangeError> {
        let (_, status) = self.request_change(ShardId(0), Some(change), true, timeout)?;
        if status.last_engines.is_empty() {
            Ok(status)
        } else {
            Err(GuardedChangeError::LastEngines(status.last_engines))
        }
    }

    /// Returns the state of the shard's members, as its leader sees them.
    ///
    /// # Errors
    /// If no leader answers within `timeout`.
    pub fn change_status(&mut self, shard: ShardId, timeout: Duration) -> Result<ChangeStatus, ClientError> {
        self.request_change(shard, None, false, timeout).map(|(_, status)| status)
    }

    /// Requests these members, and returns the leader. A refusal becomes an error that names an absent node.
    pub(in crate::client) fn request_members(
        &mut self,
        shard: ShardId,
        (voters, learners): (NodeSet, NodeSet),
        timeout: Duration,
    ) -> Result<(NodeId, ChangeStatus), ClientError> {
        let (leader, status) =
            self.request_change(shard, Some(MemberChange::Set { voters, learners }), false, timeout)?;
        let Some(why) = status.describe_refusal() else { return Ok((leader, status)) };
        let node = status.absent().intersection(voters).iter().next().unwrap_or(leader);
        let address = self.options.address(self.member_index(node)?, shard.lane(self.lanes));
        Err(ClientError::Unreachable { node, address, why: why.to_string() })
    }

    fn request_change(
        &mut self,
        shard: ShardId,
        change: Option<MemberChange>,
        keeps_engine: bool,
        timeout: Duration,
    ) -> Result<(NodeId, ChangeStatus), ClientError> {
        let until = after(timeout);
        loop {
            let answer = self.request_leader(shard, timeout, Repeat::Never, |client, node, until| {
                client.ask_for_change(node, shard, change, keeps_engine, until).map(|status| (node, status))
            })?;
            let retry_at = Instant::now() + RETRY_PAUSE;
            if !matches!(answer.1.refusal, Some(Refusal::NoMajority(_))) || retry_at > until {
                return Ok(answer);
            }
            while Instant::now() < retry_at {
                self.poll_io(retry_at);
            }
        }
    }

    fn ask_for_change(
        &mut self,
        node: NodeId,
        shard: ShardId,
        change: Option<MemberChange>,
        keeps_engine: bool,
        until: Instant,
    ) -> Result<ChangeStatus, ClientError> {
        let answer = self.request(node, shard, until, |request| match change {
            Some(MemberChange::Set { voters, learners }) if keeps_engine => {
                Request::GuardedChange { request, shard, voters, learners }
            }
            _ => Request::Change { request, shard, change },
        });
        ChangeStatus::decode(&answer?.into_records(node)?.bytes).map_err(|error| ClientError::malformed(node, error))
    }
}
