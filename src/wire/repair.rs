//! A request for the copy of a damaged entry, or for the sketch of a shard's log, and the answers. A peer without a
//! whole copy does not answer.
//!
//! ```text
//! row  0 kind      u8   1 request, 2 copy, 3 survey, 5 sketch
//!      1 reserved       0
//!      4 shard     u32  1, 3, 5
//!      8 term      u64  1: of the entry; 3, 5: the round
//!     16 index     u64  1: of the entry; 3: the first entry of interest; 5: CRC32C of the body
//!     24 reserved       0
//! ```
//! The body of a copy is the entry as a record. `log/shards/sketch.rs` has the body of a sketch.

use bytemuck::{Pod, Zeroable};

use super::DecodeError;
use super::frame::{self, FrameBuilder, FrameKind};
use crate::limits::{ENTRY_BYTES_MAX, RECORD_HEADER_BYTES};
use crate::types::{EntryId, Index, ShardId, Term, crc32c};

const REQUEST: u8 = 1;
const COPY: u8 = 2;
const SURVEY: u8 = 3;
const SKETCH: u8 = 5;

#[derive(Clone, Copy, Default, Pod, Zeroable)]
#[repr(C)]
struct RepairRow {
    kind: u8,
    padding: [u8; 3],
    shard: u32,
    term: u64,
    index: u64,
    reserved: [u64; 5],
}

/// A message about the repair of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairMessage<'a> {
    /// The sender's copy of this entry is damaged.
    Request(ShardId, EntryId),
    /// An entry as a record. Its checksums are not yet verified.
    Copy(&'a [u8]),
    /// The sender's log has a hole. It asks for the sketch of the shard from an entry on.
    Survey { shard: ShardId, round: u64, from: Index },
    /// The answer to a survey. The body is not yet decoded. It has a checksum of its own.
    Sketch { shard: ShardId, round: u64, body: &'a [u8] },
}

impl<'a> RepairMessage<'a> {
    /// Returns the header and the table of the frame, and its body.
    pub(crate) fn encode(&self) -> (FrameBuilder, &'a [u8]) {
        let body = match *self {
            RepairMessage::Copy(body) | RepairMessage::Sketch { body, .. } => body,
            RepairMessage::Request(..) | RepairMessage::Survey { .. } => &[],
        };
        let mut head = FrameBuilder::new(FrameKind::Repair);
        head.push(&self.row(), body.len());
        (head, body)
    }

    fn row(&self) -> [u8; 64] {
        bytemuck::cast(match *self {
            RepairMessage::Request(shard, EntryId { term, index }) => {
                RepairRow { kind: REQUEST, shard: shard.0, term: term.0, index: index.0, ..RepairRow::default() }
            }
            RepairMessage::Copy(_) => RepairRow { kind: COPY, ..RepairRow::default() },
            RepairMessage::Survey { shard, round, from } => {
                RepairRow { kind: SURVEY, shard: shard.0, term: round, index: from.0, ..RepairRow::default() }
            }
            RepairMessage::Sketch { shard, round, body } => {
                let index = crc32c(body).into();
                RepairRow { kind: SKETCH, shard: shard.0, term: round, index, ..RepairRow::default() }
            }
        })
    }

    /// Decodes a whole frame.
    pub(crate) fn decode(frame: &'a [u8]) -> Result<RepairMessage<'a>, DecodeError> {
        let (table, body) = frame::decode_kind(FrameKind::Repair, frame)?;
        let [bytes] = table else { return Err(DecodeError::Field("count")) };
        let row: RepairRow = bytemuck::pod_read_unaligned(bytes);
        let message = match (row.kind, body.len()) {
            (REQUEST, 0) => {
                let term = Term(frame::check_position("term", row.term)?);
                let index = Index(frame::check_position("index", row.index)?);
                RepairMessage::Request(frame::check_shard(row.shard)?, EntryId { term, index })
            }
            (COPY, RECORD_HEADER_BYTES..=ENTRY_BYTES_MAX) => RepairMessage::Copy(body),
            (SURVEY, 0) => {
                RepairMessage::Survey { shard: frame::check_shard(row.shard)?, round: row.term, from: Index(row.index) }
            }
            (SKETCH, 1..) if row.index != u64::from(crc32c(body)) => return Err(DecodeError::Checksum),
            (SKETCH, 1..) => {
                let shard = frame::check_shard(row.shard)?;
                RepairMessage::Sketch { shard, round: row.term, body }
            }
            _ => return Err(DecodeError::Field("message kind")),
        };
        if message.row() == *bytes { Ok(message) } else { Err(DecodeError::Field("reserved")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_decode_as_encoded_and_other_shapes_are_rejected() {
        let request = RepairMessage::Request(ShardId(3), EntryId { term: Term(4), index: Index(5) });
        let survey = RepairMessage::Survey { shard: ShardId(3), round: 9, from: Index(2) };
        let sketch = RepairMessage::Sketch { shard: ShardId(3), round: 9, body: &[7; 400] };
        for message in [request, RepairMessage::Copy(&[7; 72]), survey, sketch] {
            let (mut head, body) = message.encode();
            assert_eq!(RepairMessage::decode(&[head.finish(), body].concat()), Ok(message));
        }
        let copy_without_body = frame::encode_row(FrameKind::Repair, &RepairMessage::Copy(&[]).row());
        assert_eq!(RepairMessage::decode(&copy_without_body), Err(DecodeError::Field("message kind")));
        let mut row = request.row();
        row[63] = 1;
        let padded = frame::encode_row(FrameKind::Repair, &row);
        assert_eq!(RepairMessage::decode(&padded), Err(DecodeError::Field("reserved")));
    }
}
