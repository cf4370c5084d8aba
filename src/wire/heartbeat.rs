//! One heartbeat for all resting shards of a lane, and its answer. Both name a set of the lane's shards.
//!
//! ```text
//! row  0 is_answer  u8       0: the sender leads these shards, and they rest; 1: the sender refuses to rest in them
//!      1 reserved   7 B      0
//!      8 shards     7 x u64  bit n of word w in row r: the lane's shard number 448 r + 64 w + n, counted from 0
//! ```
//! A frame has as many rows as the lane's shards need.

use super::DecodeError;
use super::frame::{self, FrameBuilder, FrameKind};

/// Words of the set in one row.
const ROW_WORDS: usize = 7;

/// A checked frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heartbeat<'a> {
    pub(crate) is_answer: bool,
    table: &'a [[u8; 64]],
}

impl<'a> Heartbeat<'a> {
    /// Encodes a set, of at least one word, as a whole frame. `builder` must be for [`FrameKind::Heartbeat`].
    pub(crate) fn encode<'b>(builder: &'b mut FrameBuilder, is_answer: bool, set: &[u64]) -> &'b [u8] {
        builder.clear();
        for words in set.chunks(ROW_WORDS) {
            let mut row = [0_u64; 1 + ROW_WORDS];
            row[0] = u64::from(is_answer);
            row[1..=words.len()].copy_from_slice(words);
            builder.push(&bytemuck::cast(row), 0);
        }
        builder.finish()
    }

    /// Decodes a whole frame for a lane with this many shards.
    pub(crate) fn decode(frame: &'a [u8], shards: usize) -> Result<Heartbeat<'a>, DecodeError> {
        let (table, body) = frame::decode_kind(FrameKind::Heartbeat, frame)?;
        if table.len() != shards.div_ceil(64 * ROW_WORDS) {
            return Err(DecodeError::Field("count"));
        }
        let flag = words_of(&table[0])[0];
        if flag > 1 || table.iter().any(|row| words_of(row)[0] != flag) || !body.is_empty() {
            return Err(DecodeError::Field("reserved"));
        }
        let heartbeat = Heartbeat { is_answer: flag == 1, table };
        let mut beyond = heartbeat.words().skip(shards / 64);
        if beyond.next().is_some_and(|word| word >> (shards % 64) != 0) || beyond.any(|word| word != 0) {
            return Err(DecodeError::Field("shards"));
        }
        Ok(heartbeat)
    }

    /// Returns the set, 64 shards in each word. Words beyond the lane's shards are zero.
    pub(crate) fn words(&self) -> impl Iterator<Item = u64> + use<'a> {
        self.table.iter().flat_map(|row| words_of(row).into_iter().skip(1))
    }
}

/// Returns whether a frame claims to be a heartbeat, without checking it.
pub(crate) fn is_heartbeat(frame: &[u8]) -> bool {
    frame.get(8) == Some(&(FrameKind::Heartbeat as u8))
}

fn words_of(row: &[u8; 64]) -> [u64; 1 + ROW_WORDS] {
    bytemuck::pod_read_unaligned(row)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use alloc::vec;
    use alloc::vec::Vec;

    #[test]
    fn sets_round_trip_and_foreign_shards_are_rejected() {
        let mut builder = FrameBuilder::new(FrameKind::Heartbeat);
        for shards in [2_usize, 64, 65, 448, 449, 1024, crate::limits::SHARDS_MAX as usize] {
            let mut set = vec![0_u64; shards.div_ceil(64)];
            set[0] = 1;
            set[(shards - 1) / 64] |= 1 << ((shards - 1) % 64);
            for is_answer in [false, true] {
                let frame = Heartbeat::encode(&mut builder, is_answer, &set);
                let decoded = Heartbeat::decode(frame, shards).unwrap();
                assert!(is_heartbeat(frame));
                assert_eq!(decoded.is_answer, is_answer);
                assert_eq!(decoded.words().take(set.len()).collect::<Vec<_>>(), set);
                assert!(Heartbeat::decode(frame, shards - 1).is_err(), "{shards} shards");
                assert!(Heartbeat::decode(frame, shards + 448).is_err(), "{shards} shards");
            }
        }
        assert!(Heartbeat::decode(&frame::encode_row(FrameKind::Heartbeat, &[2; 64]), 448).is_err());
    }
}
