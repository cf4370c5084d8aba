//! The latencies of a lane in a reply. [`super`] documents the reply. Its body is a list of stages: u32 stage, u32
//! node, and the [`Histogram`] with 256 counts and the sum of all latencies in nanoseconds, each as u64.
//!
//! The stages are 1 turn, 2 disk, 3 commit, 4 follower, 5 queue, 6 append, 7 apply and 8 reply. Only stage 4 has a
//! node. A latency of `n` ns counts in bucket `8 s + (n >> s)`, where `s` is `floor(log2(n | 15)) - 3`.

use alloc::vec::Vec;

use bytemuck::{Pod, Zeroable};

use crate::types::{Histogram, NodeId, crc32c, read_rows};
use crate::wire::DecodeError;

/// A stage of a record's way through a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordStage {
    /// From when a turn of the lane was due until it began. A turn is due at once after one with work, so this includes
    /// the time of that turn.
    Turn,
    /// From the start of the turn that first read a submit until the leader has accepted it. This includes the wait for
    /// room in the log.
    Queue,
    /// From when the leader has accepted a record until it has sent it to the followers and started to write it.
    Append,
    /// From an entry's append until this node's disk has confirmed it.
    Disk,
    /// From the append on the leader until the commit.
    Commit,
    /// From the append on the leader until this follower has confirmed the entry.
    Follower(NodeId),
    /// From when the lane polls the input that commits a record until its outcome is ready.
    Apply,
    /// From when a record's outcome is ready until the lane has sent the replies to all clients.
    Reply,
}

impl RecordStage {
    /// The stage's name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            RecordStage::Turn => "turn",
            RecordStage::Queue => "queue",
            RecordStage::Append => "append",
            RecordStage::Disk => "disk",
            RecordStage::Commit => "commit",
            RecordStage::Follower(_) => "follower",
            RecordStage::Apply => "apply",
            RecordStage::Reply => "reply",
        }
    }
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct StageRow {
    stage: u32,
    node: u32,
    latencies: Histogram,
}

/// Encodes the body of a reply.
pub fn encode_latencies<'a>(stages: impl IntoIterator<Item = (RecordStage, &'a Histogram)>) -> Vec<u8> {
    let mut body = Vec::new();
    for (stage, latencies) in stages {
        let (stage, node) = match stage {
            RecordStage::Turn => (1, 0),
            RecordStage::Disk => (2, 0),
            RecordStage::Commit => (3, 0),
            RecordStage::Follower(node) => (4, node.0),
            RecordStage::Queue => (5, 0),
            RecordStage::Append => (6, 0),
            RecordStage::Apply => (7, 0),
            RecordStage::Reply => (8, 0),
        };
        body.extend_from_slice(bytemuck::bytes_of(&StageRow { stage, node, latencies: *latencies }));
    }
    body
}

/// Decodes the body of a reply. Skips stages that this build does not know.
pub fn decode_latencies(body: &[u8]) -> impl Iterator<Item = (RecordStage, Histogram)> {
    read_rows(body).filter_map(|StageRow { stage, node, latencies }| {
        let stage = match stage {
            1 => RecordStage::Turn,
            2 => RecordStage::Disk,
            3 => RecordStage::Commit,
            4 => RecordStage::Follower(NodeId(node)),
            5 => RecordStage::Queue,
            6 => RecordStage::Append,
            7 => RecordStage::Apply,
            8 => RecordStage::Reply,
            _ => return None,
        };
        Some((stage, latencies))
    })
}

/// Returns the body of a reply after checking its length and checksum.
pub(super) fn check_latencies(body: &[u8], crc: u32) -> Result<&[u8], DecodeError> {
    if crc32c(body) != crc {
        return Err(DecodeError::Checksum);
    }
    if !body.len().is_multiple_of(size_of::<StageRow>()) {
        return Err(DecodeError::Truncated);
    }
    Ok(body)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use core::time::Duration;

    use super::*;
    use crate::wire::client::{Reply, decode_replies};
    use crate::wire::frame::{FrameBuilder, FrameKind};

    #[test]
    fn latencies_pass_through_a_reply_and_changed_ones_do_not() {
        let mut latencies = Histogram::default();
        latencies.record(Duration::from_micros(57));
        let stages = [
            RecordStage::Turn,
            RecordStage::Disk,
            RecordStage::Commit,
            RecordStage::Follower(NodeId(3)),
            RecordStage::Queue,
            RecordStage::Append,
            RecordStage::Apply,
            RecordStage::Reply,
        ];
        let mut body = encode_latencies(stages.map(|stage| (stage, &latencies)));
        let reply = |body: &[u8]| {
            let mut head = FrameBuilder::new(FrameKind::Reply);
            head.push(&Reply::Latencies { request: 7, stages: body }.encode(body.len()), body.len());
            head.finish().to_vec()
        };
        let head = reply(&body);
        let frame = [&head[..], &body].concat();
        let Some(Reply::Latencies { request: 7, stages: found }) = decode_replies(&frame).unwrap().next() else {
            panic!("another reply");
        };
        assert!(decode_latencies(found).eq(stages.map(|stage| (stage, latencies))));
        body[9] ^= 1;
        assert!(decode_replies(&[&head[..], &body].concat()).is_err());
        let short = &body[..body.len() - 8];
        assert!(decode_replies(&[&reply(short)[..], short].concat()).is_err());
    }
}
