//! The requests that each client may make.

use super::{BackupChange, CharterChange, Request, StreamRequest, SubmitRequest};
use crate::types::{Access, ShardId};

impl Request<'_> {
    /// Returns whether a client with this access may make the request.
    pub fn is_allowed(&self, access: &Access) -> bool {
        let writes = |shard: ShardId| access.may_write(shard);
        let operates = matches!(access, Access::Gateway | Access::All | Access::Operate);
        match *self {
            Request::Submit(SubmitRequest { shard, .. })
            | Request::Shrink(SubmitRequest { shard, .. })
            | Request::Numbered(SubmitRequest { shard, .. })
            | Request::Charter { shard, change: CharterChange::Claim, .. }
            | Request::OpenWriter { shard, .. } => writes(shard),
            Request::Stream { command: StreamRequest::Register(stream), .. } => writes(stream),
            Request::Stream { command: StreamRequest::EndOfStream, shard, .. }
            | Request::Transfer { shard, .. }
            | Request::Release { shard, .. } => operates || writes(shard),
            Request::Stream { shard, .. } | Request::Idle { shard, .. } => writes(shard),
            Request::Backups { change, .. } => operates || change == BackupChange::List,
            Request::SetMembers { .. }
            | Request::GuardedChange { .. }
            | Request::Change { change: Some(_), .. }
            | Request::Charter { .. }
            | Request::Resync { .. }
            | Request::AcceptLoss { .. }
            | Request::Checkpoint { .. } => operates,
            Request::Relay { .. } | Request::Inbox { .. } => *access == Access::Gateway,
            Request::Lease { .. } | Request::Confirm { .. } | Request::Declare { .. } => *access == Access::All,
            Request::Read { .. }
            | Request::Status { .. }
            | Request::ReadIndex { .. }
            | Request::Subscribe { .. }
            | Request::SubscribeQuietly { .. }
            | Request::LaneStatus { .. }
            | Request::Base { .. }
            | Request::Registry { .. }
            | Request::DroppedRecords { .. }
            | Request::Members { .. }
            | Request::Addresses { .. }
            | Request::Latencies { .. }
            | Request::Change { change: None, .. }
            | Request::Founding { .. }
            | Request::Leadership { .. }
            | Request::Figures { .. }
            | Request::Chain { .. }
            | Request::Health { .. } => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::sync::Arc;

    use super::*;
    use crate::types::{Index, NodeId, NodeSet};

    #[test]
    fn each_role_is_rejected_for_each_action_that_it_lacks() {
        let shard = ShardId(2);
        let stream = |command| Request::Stream { request: 1, shard, command };
        let write = [stream(StreamRequest::Register(shard)), stream(StreamRequest::EndOfEpoch(crate::types::Epoch(1)))];
        let both = [
            stream(StreamRequest::EndOfStream),
            Request::Transfer { request: 1, shard, to: NodeId(1) },
            Request::Release { request: 1, shard, through: Index(1) },
        ];
        let (voters, learners) = (NodeSet(1), NodeSet(0));
        let change = Some(crate::types::MemberChange::Replace(NodeId(1)));
        let operate = [
            Request::SetMembers { request: 1, shard, voters, learners },
            Request::Change { request: 1, shard, change },
            Request::AcceptLoss { request: 1, shard, name: 1 },
        ];
        let read = [Request::Status { request: 1, shard }, Request::Base { request: 1, shard }];
        let roles = [
            (Access::All, [true, true, true]),
            (Access::Operate, [false, true, true]),
            (Access::Write(None), [true, true, false]),
            (Access::Write(Some(Arc::from([shard]))), [true, true, false]),
            (Access::Write(Some(Arc::from([ShardId(3)]))), [false, false, false]),
            (Access::Read, [false, false, false]),
        ];
        for (access, expected) in roles {
            for (requests, expected) in [&write[..], &both[..], &operate[..]].into_iter().zip(expected) {
                for request in requests {
                    assert_eq!(request.is_allowed(&access), expected, "{access:?}: {request:?}");
                }
            }
            assert!(!Request::Relay { request: 1, shard, message: b"a"[..].into() }.is_allowed(&access));
            assert!(!Request::Inbox { request: 1, shard }.is_allowed(&access));
            assert!(read.iter().all(|request| request.is_allowed(&access)));
        }
    }
}
