//! The requests and the replies that concern a shard's members. [`super`] documents their rows.
//!
//! ```text
//! change   flag     0 none, 1 set, 2 replace
//!          position 1: the voters
//!          session  1: the learners
//!          number   2: the node
//! ```
//! The answers to a change and to the request for the founding are bodies of 64-bit words. Their last word is a CRC32C
//! of the others.
//!
//! ```text
//! change   0 refusal: 0 none, 1 no majority, 2 strangers, 3 no member, 4 last engines; 1 its nodes; 2 settled;
//!          3 the silent nodes; 4 the strangers; 5 checksum of the voters' directories
//! founding 0 its id
//! ```

use alloc::vec::Vec;

use super::{ReplyRow, RequestRow};
use crate::limits::NODE_ID_MAX;
use crate::types::{ChangeStatus, FoundingId, MemberChange, NodeId, NodeSet, Refusal, ShardId, crc32c};
use crate::wire::DecodeError;
use crate::wire::frame;

/// Members of one shard, as its leader knows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardMembers {
    /// The shard.
    pub shard: ShardId,
    /// Nodes that vote and count for commits.
    pub voters: NodeSet,
    /// The previous voters, during a change.
    pub outgoing: NodeSet,
    /// The voters that the shard is to have.
    pub target: NodeSet,
    /// Nodes that receive the log and never vote.
    pub learners: NodeSet,
    /// Whether they are committed and no change is in progress.
    pub is_settled: bool,
}

impl ShardMembers {
    /// Returns all nodes that receive the log.
    pub fn all(&self) -> NodeSet {
        self.voters.union(self.outgoing).union(self.target).union(self.learners)
    }

    pub(super) fn row(&self) -> ReplyRow {
        ReplyRow {
            code: self.is_settled.into(),
            shard: self.shard.0,
            term: self.voters.0,
            index: self.outgoing.0,
            stamp: self.target.0,
            commit: self.learners.0,
            ..ReplyRow::default()
        }
    }

    pub(super) fn from_row(row: &ReplyRow) -> Result<ShardMembers, DecodeError> {
        Ok(ShardMembers {
            shard: frame::check_shard(row.shard)?,
            voters: NodeSet(row.term),
            outgoing: NodeSet(row.index),
            target: NodeSet(row.stamp),
            learners: NodeSet(row.commit),
            is_settled: row.code == 1,
        })
    }
}

pub(super) fn change_row(change: Option<MemberChange>) -> RequestRow {
    match change {
        None => RequestRow::default(),
        Some(MemberChange::Set { voters, learners }) => RequestRow { flag: 1, ..set_members_row(voters, learners) },
        Some(MemberChange::Replace(node)) => RequestRow { flag: 2, number: node.0, ..RequestRow::default() },
    }
}

pub(super) fn change_from_row(row: &RequestRow) -> Result<Option<MemberChange>, DecodeError> {
    match row.flag {
        0 => Ok(None),
        1 => Ok(Some(MemberChange::Set { voters: NodeSet(row.position), learners: NodeSet(row.session) })),
        2 if (1..=NODE_ID_MAX).contains(&row.number) => Ok(Some(MemberChange::Replace(NodeId(row.number)))),
        _ => Err(DecodeError::Field("change")),
    }
}

impl ChangeStatus {
    /// Returns the body of the answer to a change.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (code, nodes) = match self.refusal {
            None if self.last_engines.is_empty() => (0, NodeSet::default()),
            None => (4, self.last_engines),
            Some(Refusal::NoMajority(nodes)) => (1, nodes),
            Some(Refusal::Strangers(nodes)) => (2, nodes),
            Some(Refusal::NoMember(node)) => (3, NodeSet::from_iter([node])),
        };
        encode_words(&[code, nodes.0, self.is_settled.into(), self.silent.0, self.strangers.0, self.directories.into()])
    }

    /// Decodes the body of the answer to a change.
    #[cfg(any(feature = "client", test))]
    pub(crate) fn decode(body: &[u8]) -> Result<ChangeStatus, DecodeError> {
        let [code, nodes, settled, silent, strangers, directories] = decode_words(body)?;
        let refusal = match (code, NodeSet(nodes).iter().next()) {
            (0, _) | (4, Some(_)) => None,
            (1, _) => Some(Refusal::NoMajority(NodeSet(nodes))),
            (2, _) => Some(Refusal::Strangers(NodeSet(nodes))),
            (3, Some(node)) => Some(Refusal::NoMember(node)),
            _ => return Err(DecodeError::Field("refusal")),
        };
        let (silent, strangers) = (NodeSet(silent), NodeSet(strangers));
        let last_engines = NodeSet(if code == 4 { nodes } else { 0 });
        Ok(ChangeStatus {
            refusal,
            last_engines,
            is_settled: settled == 1,
            silent,
            strangers,
            directories: directories as u32,
        })
    }
}

/// Returns the body of the answer to a request for the founding.
pub(crate) fn encode_founding(founding: FoundingId) -> Vec<u8> {
    encode_words(&[founding.get()])
}

/// Decodes the body of the answer to a request for the founding.
#[cfg(feature = "client")]
pub(crate) fn decode_founding(body: &[u8]) -> Result<FoundingId, DecodeError> {
    let [founding] = decode_words(body)?;
    FoundingId::new(founding).ok_or(DecodeError::Field("founding"))
}

fn encode_words(words: &[u64]) -> Vec<u8> {
    let bytes: &[u8] = bytemuck::cast_slice(words);
    [bytes, &u64::from(crc32c(bytes)).to_le_bytes()].concat()
}

#[cfg(any(feature = "client", test))]
fn decode_words<const COUNT: usize>(body: &[u8]) -> Result<[u64; COUNT], DecodeError> {
    let (bytes, _) = body.split_at_checked(8 * COUNT).ok_or(DecodeError::Truncated)?;
    let words = core::array::from_fn(|at| bytemuck::pod_read_unaligned(&bytes[8 * at..][..8]));
    if encode_words(&words) == body { Ok(words) } else { Err(DecodeError::Checksum) }
}

pub(super) fn set_members_row(voters: NodeSet, learners: NodeSet) -> RequestRow {
    RequestRow { position: voters.0, session: learners.0, ..RequestRow::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_and_their_answers_are_decoded_as_they_were_encoded() {
        let set = MemberChange::Set { voters: NodeSet(3), learners: NodeSet(4) };
        for change in [None, Some(set), Some(MemberChange::Replace(NodeId(NODE_ID_MAX)))] {
            assert_eq!(change_from_row(&change_row(change)), Ok(change));
        }
        assert!(change_from_row(&change_row(Some(MemberChange::Replace(NodeId(NODE_ID_MAX + 1))))).is_err());
        let refusals = [Refusal::NoMajority(NodeSet(5)), Refusal::Strangers(NodeSet(4)), Refusal::NoMember(NodeId(7))];
        for refusal in refusals.map(Some).into_iter().chain([None]) {
            let (silent, strangers) = (NodeSet(1), NodeSet(4));
            let last_engines = NodeSet(refusal.map_or(2, |_| 0));
            let status =
                ChangeStatus { refusal, last_engines, is_settled: true, silent, strangers, directories: u32::MAX };
            let mut body = status.encode();
            assert_eq!(ChangeStatus::decode(&body), Ok(status));
            body[16] ^= 1;
            assert_eq!(ChangeStatus::decode(&body), Err(DecodeError::Checksum));
        }
    }
}
