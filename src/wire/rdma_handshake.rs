//! Handshake between two RDMA queue pairs. It runs over the TCP connection between two peers, beside the Raft frames.
//!
//! Each message is a frame of one row, 96 bytes in all. It requires an established connection. If that connection is
//! sealed, offer and answer have a body: the sender's [`QueuePairSecret`] of 32 bytes.
//!
//! ```text
//! handshake 0 kind           u8   1 offer, 2 answer, 3 closed, 4 reject
//!           1 mtu            u8   1 to 5: 256, 512, 1024, 2048, 4096 bytes; offer and answer
//!           2 lane           u16  the sender's lane
//!           4 qp             u32  24 bits, not 0: the queue pair; offer and answer
//!           8 psn            u32  24 bits: the first packet that it sends; offer and answer
//!          12 slot_bytes     u32  the longest datagram that it receives, not 0; offer and answer
//!          16 gid            16 B address of its port; offer and answer
//!          32 attempt        u64  random id that the sender drew for this queue pair; not 0 in offer and answer
//!          40 peer_attempt   u64  the receiver's attempt that this message refers to, not 0; 0 in an offer
//!          48 lid            u16  local id of its port on InfiniBand; offer and answer
//!          50 reason         u8   reject: 1 no device, 2 slot_bytes differ, 3 the lanes differ
//!          51 reserved       13 B 0
//! ```

use alloc::vec::Vec;
use core::fmt;

use bytemuck::{Pod, Zeroable};

use super::DecodeError;
use super::frame::{self, FrameBuilder, FrameKind};
use crate::limits::LANES_MAX;
use crate::types::LaneId;

const UINT24_MAX: u32 = (1 << 24) - 1;

/// A message that helps to connect two RDMA queue pairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RdmaHandshake {
    /// The sender's lane.
    pub lane: LaneId,
    /// The message.
    pub message: HandshakeMessage,
}

/// A step of the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandshakeMessage {
    /// The sender has a queue pair that waits for its peer.
    Offer(AttemptId, QueuePairInfo),
    /// The sender has connected its queue pair to the offered one.
    Answer(AttemptId, QueuePairInfo, PeerAttemptId),
    /// The sender has closed the queue pair that was connected to this one. The receiver must create a new one.
    Closed(PeerAttemptId),
    /// The sender will not connect to this attempt.
    Reject(PeerAttemptId, RejectReason),
}

/// Identifies one queue pair from creation to close. Its owner draws it at random, never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttemptId(pub u64);

/// The receiver's attempt that a message refers to, never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerAttemptId(pub u64);

/// One end of a reliable connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueuePairInfo {
    /// The queue pair's number, 24 bits, not 0.
    pub qp: u32,
    /// The number of the first packet that it sends, 24 bits.
    pub psn: u32,
    /// The port's path MTU in the encoding of the verbs: 1 to 5 for 256 to 4096 bytes.
    pub mtu: u8,
    /// The longest datagram that it receives, in bytes.
    pub slot_bytes: u32,
    /// The port's address.
    pub gid: [u8; 16],
    /// The port's local id on InfiniBand; else 0.
    pub lid: u16,
    /// The sender's secret for the keys of this connection. `None`: its datagrams are plain.
    pub secret: Option<QueuePairSecret>,
}

/// Random bytes that one end draws for one queue pair. The keys of the connection depend on those of both ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct QueuePairSecret(pub [u8; 32]);

impl fmt::Debug for QueuePairSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("QueuePairSecret(..)")
    }
}

/// Reason why a node rejects an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RejectReason {
    /// The node has no RDMA device at present, or cannot connect a queue pair with it.
    NoDevice = 1,
    /// The node is configured for datagrams of another length.
    SlotBytes = 2,
    /// The node's end belongs to another lane.
    Lane = 3,
}

impl fmt::Display for RejectReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RejectReason::NoDevice => "its RDMA device is missing or down, or cannot reach this node; see its log",
            RejectReason::SlotBytes => "its rdma.slot_bytes differs; configure the same value on both nodes",
            RejectReason::Lane => "it belongs to another lane; correct the configured addresses",
        })
    }
}

#[derive(Clone, Copy, Default, Pod, Zeroable)]
#[repr(C)]
struct HandshakeRow {
    kind: u8,
    mtu: u8,
    lane: u16,
    qp: u32,
    psn: u32,
    slot_bytes: u32,
    gid: [u8; 16],
    attempt: u64,
    peer_attempt: u64,
    lid: u16,
    reason: u8,
    reserved: [u8; 13],
}

impl RdmaHandshake {
    /// Decodes a whole frame.
    pub fn decode(frame: &[u8]) -> Result<RdmaHandshake, DecodeError> {
        let (table, body) = frame::decode_kind(FrameKind::RdmaHandshake, frame)?;
        let [bytes] = table else { return Err(DecodeError::Field("count")) };
        let secret = match body {
            [] => None,
            _ => Some(QueuePairSecret(body.try_into().map_err(|_| DecodeError::Truncated)?)),
        };
        let row: HandshakeRow = bytemuck::pod_read_unaligned(bytes);
        if row.lane >= LANES_MAX {
            return Err(DecodeError::Field("lane"));
        }
        let peer_attempt = || nonzero("peer_attempt", row.peer_attempt).map(PeerAttemptId);
        let attempt = || nonzero("attempt", row.attempt).map(AttemptId);
        let message = match row.kind {
            1 => HandshakeMessage::Offer(attempt()?, row.info(secret)?),
            2 => HandshakeMessage::Answer(attempt()?, row.info(secret)?, peer_attempt()?),
            _ if secret.is_some() => return Err(DecodeError::Field("secret")),
            3 => HandshakeMessage::Closed(peer_attempt()?),
            4 => HandshakeMessage::Reject(peer_attempt()?, RejectReason::from_byte(row.reason)?),
            _ => return Err(DecodeError::Field("kind")),
        };
        let handshake = RdmaHandshake { lane: LaneId(row.lane), message };
        if bytemuck::bytes_of(&handshake.row()) != bytes {
            return Err(DecodeError::Field("reserved"));
        }
        Ok(handshake)
    }

    /// Encodes the message as a whole frame.
    pub fn encode(&self) -> Vec<u8> {
        let secret = match &self.message {
            HandshakeMessage::Offer(_, end) | HandshakeMessage::Answer(_, end, _) => end.secret.as_ref(),
            HandshakeMessage::Closed(_) | HandshakeMessage::Reject(..) => None,
        };
        let body = secret.map_or(&[][..], |secret| &secret.0);
        let mut frame = FrameBuilder::new(FrameKind::RdmaHandshake);
        frame.push(&bytemuck::cast(self.row()), body.len());
        [frame.finish(), body].concat()
    }

    fn row(&self) -> HandshakeRow {
        let lane = self.lane.0;
        match self.message {
            HandshakeMessage::Offer(attempt, end) => {
                HandshakeRow { kind: 1, lane, attempt: attempt.0, ..HandshakeRow::from_info(end) }
            }
            HandshakeMessage::Answer(attempt, end, peer_attempt) => HandshakeRow {
                kind: 2,
                lane,
                attempt: attempt.0,
                peer_attempt: peer_attempt.0,
                ..HandshakeRow::from_info(end)
            },
            HandshakeMessage::Closed(peer_attempt) => {
                HandshakeRow { kind: 3, lane, peer_attempt: peer_attempt.0, ..HandshakeRow::default() }
            }
            HandshakeMessage::Reject(peer_attempt, reason) => HandshakeRow {
                kind: 4,
                lane,
                peer_attempt: peer_attempt.0,
                reason: reason as u8,
                ..HandshakeRow::default()
            },
        }
    }
}

impl HandshakeRow {
    fn from_info(end: QueuePairInfo) -> HandshakeRow {
        let QueuePairInfo { qp, psn, mtu, slot_bytes, gid, lid, secret: _ } = end;
        HandshakeRow { qp, psn, mtu, slot_bytes, gid, lid, ..HandshakeRow::default() }
    }

    fn info(&self, secret: Option<QueuePairSecret>) -> Result<QueuePairInfo, DecodeError> {
        let HandshakeRow { qp, psn, mtu, slot_bytes, gid, lid, .. } = *self;
        if !(1..=UINT24_MAX).contains(&qp) {
            return Err(DecodeError::Field("qp"));
        }
        if psn > UINT24_MAX {
            return Err(DecodeError::Field("psn"));
        }
        if !(1..=5).contains(&mtu) {
            return Err(DecodeError::Field("mtu"));
        }
        if slot_bytes == 0 {
            return Err(DecodeError::Field("slot_bytes"));
        }
        Ok(QueuePairInfo { qp, psn, mtu, slot_bytes, gid, lid, secret })
    }
}

impl RejectReason {
    fn from_byte(byte: u8) -> Result<RejectReason, DecodeError> {
        Ok(match byte {
            1 => RejectReason::NoDevice,
            2 => RejectReason::SlotBytes,
            3 => RejectReason::Lane,
            _ => return Err(DecodeError::Field("reason")),
        })
    }
}

fn nonzero(name: &'static str, value: u64) -> Result<u64, DecodeError> {
    if value == 0 { Err(DecodeError::Field(name)) } else { Ok(value) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::wire::frame::ROW_BYTES;

    const END: QueuePairInfo =
        QueuePairInfo { qp: 17, psn: UINT24_MAX, mtu: 3, slot_bytes: 32 << 10, gid: [9; 16], lid: 5, secret: None };

    fn all() -> [RdmaHandshake; 5] {
        let (attempt, peer_attempt) = (AttemptId(7), PeerAttemptId(u64::MAX));
        let sealed = QueuePairInfo { secret: Some(QueuePairSecret([6; 32])), ..END };
        [
            HandshakeMessage::Offer(attempt, sealed),
            HandshakeMessage::Answer(attempt, END, peer_attempt),
            HandshakeMessage::Closed(peer_attempt),
            HandshakeMessage::Reject(peer_attempt, RejectReason::SlotBytes),
            HandshakeMessage::Offer(attempt, END),
        ]
        .map(|message| RdmaHandshake { lane: LaneId(3), message })
    }

    #[test]
    fn handshakes_round_trip() {
        for handshake in all() {
            assert_eq!(RdmaHandshake::decode(&handshake.encode()), Ok(handshake));
        }
    }

    #[test]
    fn encoded_bytes_match_the_documented_layout() {
        let frame = all()[1].encode();
        let row = &frame[32..];
        assert_eq!((row[0], row[1], row[2], row[3]), (2, 3, 3, 0));
        assert_eq!((&row[4..8], &row[8..12]), (&[17, 0, 0, 0][..], &[255, 255, 255, 0][..]));
        assert_eq!((&row[12..16], &row[16..32]), (&[0, 128, 0, 0][..], &[9; 16][..]));
        assert_eq!((row[32], &row[40..48], &row[48..50]), (7, &[255; 8][..], &[5, 0][..]));
        assert_eq!(row[50..], [0; 14]);
        assert_eq!(all()[0].encode()[96..], [6; 32]);
    }

    /// Changes each byte in turn. The decoder must reject the row or decode exactly what it says.
    #[test]
    fn changed_bytes_are_rejected_or_canonical() {
        let mut rejected = 0;
        for handshake in all() {
            let row: [u8; ROW_BYTES] = *handshake.encode()[32..].first_chunk().unwrap();
            for at in 0..ROW_BYTES {
                for value in [0, 1, 4, 5, 6, 127, 255] {
                    let mut changed = row;
                    changed[at] = value;
                    match RdmaHandshake::decode(&frame::encode_row(FrameKind::RdmaHandshake, &changed)) {
                        Ok(read) => assert_eq!(read.encode()[32..], changed, "at {at}"),
                        Err(DecodeError::Field(_)) => rejected += 1,
                        Err(other) => panic!("{other} at {at}"),
                    }
                }
            }
        }
        assert!(rejected > 400, "only {rejected} were rejected");
    }

    #[test]
    fn a_body_a_second_row_and_another_kind_are_rejected() {
        let row: [u8; ROW_BYTES] = all()[1].encode()[32..].try_into().unwrap();
        let mut two = FrameBuilder::new(FrameKind::RdmaHandshake);
        two.push(&row, 0);
        two.push(&row, 0);
        assert_eq!(RdmaHandshake::decode(two.finish()), Err(DecodeError::Field("count")));
        let mut body = FrameBuilder::new(FrameKind::RdmaHandshake);
        body.push(&row, 1);
        let mut frame = body.finish().to_vec();
        frame.push(0);
        assert_eq!(RdmaHandshake::decode(&frame), Err(DecodeError::Truncated));
        let peer = frame::encode_row(FrameKind::Peer, &row);
        assert_eq!(RdmaHandshake::decode(&peer), Err(DecodeError::Field("kind")));
        for whole in all().map(|handshake| handshake.encode()) {
            (0..whole.len()).for_each(|cut| assert!(RdmaHandshake::decode(&whole[..cut]).is_err()));
        }
        let mut closed = FrameBuilder::new(FrameKind::RdmaHandshake);
        closed.push(all()[2].encode()[32..].first_chunk().unwrap(), 32);
        let frame = [closed.finish(), &[6; 32]].concat();
        assert_eq!(RdmaHandshake::decode(&frame), Err(DecodeError::Field("secret")));
    }
}
