//! The note with which two members of a shard compare their [`Charter`]s. It is a row of a [peer frame](super::peer).
//!
//! ```text
//! row  0 kind     u8    10
//!      1 flags    u8    bit 0: the receiver answers with its note; bit 1: the sender's file has
//!                       `log.reclaim = "saved"`; bit 2: that file reserves the shard for Kafka
//!      4 shard    u32
//!      8 charter  24 B  the words of `Charter::encode`, and then zeros
//! ```

use super::{DecodeError, frame};
use crate::types::{Charter, ShardId};

pub(super) const NOTE_KIND: u8 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CharterNote {
    pub(crate) shard: ShardId,
    pub(crate) charter: Charter,
    pub(crate) wants_answer: bool,
    pub(crate) file_keeps: bool,
    pub(crate) file_reserves: bool,
}

impl CharterNote {
    pub(crate) fn encode(&self) -> [u8; 64] {
        let flags = u64::from(self.wants_answer) | u64::from(self.file_keeps) << 1 | u64::from(self.file_reserves) << 2;
        let head = u64::from(NOTE_KIND) | flags << 8 | u64::from(self.shard.0) << 32;
        let [term, given_up, word] = self.charter.encode();
        bytemuck::cast([head, term, given_up, word, 0, 0, 0, 0])
    }

    pub(super) fn decode(row: &[u8; 64]) -> Result<CharterNote, DecodeError> {
        let [head, term, given_up, word, ..]: [u64; 8] = bytemuck::pod_read_unaligned(row);
        let [wants_answer, file_keeps, file_reserves] = [8, 9, 10].map(|bit| head >> bit & 1 == 1);
        let shard = frame::check_shard((head >> 32) as u32)?;
        let charter = Charter::decode([term, given_up, word]).ok_or(DecodeError::Field("charter"))?;
        let note = CharterNote { shard, charter, wants_answer, file_keeps, file_reserves };
        if note.encode() == *row { Ok(note) } else { Err(DecodeError::Field("reserved")) }
    }
}
