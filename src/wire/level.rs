//! The frame with which peers agree on the [level](crate::types::ClusterLevel) of their cluster.
//!
//! ```text
//! row  0 stated   u64  the highest level that the sender allows
//!      8 cluster  u64  the level of the cluster, as far as the sender knows
//!     16 term     u64  the sender's term of shard 0
//! ```
//! A peer gets this frame only if it speaks wire version 8. Readers ignore the rest of the row.

use super::DecodeError;
use super::frame::{self, FrameKind};
use crate::types::{ClusterLevel, Term};

/// The content of the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LevelNote {
    pub(crate) stated: ClusterLevel,
    pub(crate) cluster: ClusterLevel,
    pub(crate) term: Term,
}

impl LevelNote {
    /// Encodes the note as a whole frame.
    pub(crate) fn encode(&self) -> [u8; 96] {
        let row = [self.stated as u64, self.cluster as u64, self.term.0, 0, 0, 0, 0, 0];
        frame::encode_row(FrameKind::Level, &bytemuck::cast(row))
    }

    /// Decodes a whole frame.
    pub(crate) fn decode(frame: &[u8]) -> Result<LevelNote, DecodeError> {
        let (table, _) = frame::decode_kind(FrameKind::Level, frame)?;
        let [row] = table else { return Err(DecodeError::Field("count")) };
        let [stated, cluster, term, ..]: [u64; 8] = bytemuck::pod_read_unaligned(row);
        Ok(LevelNote {
            stated: ClusterLevel::from_number(stated),
            cluster: ClusterLevel::from_number(cluster),
            term: Term(frame::check_position("term", term)?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_of_a_later_release_counts_as_the_own_level() {
        let note = LevelNote { stated: ClusterLevel::Own, cluster: ClusterLevel::Last, term: Term(3) };
        assert_eq!(LevelNote::decode(&note.encode()), Ok(note));
        let later = frame::encode_row(FrameKind::Level, &bytemuck::cast([9_u64, 7, 3, 1, 0, 0, 0, 0]));
        assert_eq!(LevelNote::decode(&later), Ok(note));
    }
}
