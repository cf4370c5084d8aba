//! The frame with which peers share their knowledge of the cluster's [founding](crate::identity::FoundingState).
//!
//! ```text
//! row  0 founding  u64  0: the sender knows none
//!      8 term      u64  the sender's term of shard 0, if its log cannot name a founding; else 0
//!     16 exists    u8   1: the sender knows that the cluster exists
//! ```

use super::DecodeError;
use super::frame::{self, FrameKind};
use crate::types::{FoundingId, Term};

/// The first wire version whose clients understand a provisional id.
pub(crate) const PROVISIONAL_SINCE: u8 = 7;

/// A node's statement about the cluster that it belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// The founding of the node's cluster, if the node knows it. In a greeting, the id may be provisional.
    pub founding: Option<FoundingId>,
    /// Whether the node knows that the cluster has been founded, perhaps without knowing the id.
    pub exists: bool,
    /// Another founding, which a peer of the node runs. Only a welcome carries it.
    pub rival: Option<FoundingId>,
}

impl Origin {
    /// The origin of a sender that states none.
    pub const UNKNOWN: Origin = Origin { founding: None, exists: false, rival: None };

    /// Returns the same origin without a provisional id.
    pub(crate) fn settled(self) -> Origin {
        Origin { founding: self.founding.filter(|founding| !founding.is_provisional()), ..self }
    }
}

/// The content of the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FoundingNote {
    pub(crate) origin: Origin,
    /// The sender's term of shard 0, if its log cannot name a founding. The leader of that term may then draw one.
    pub(crate) unnamed_in: Option<Term>,
}

impl FoundingNote {
    /// Encodes the note as a whole frame.
    pub(crate) fn encode(&self) -> [u8; 96] {
        frame::encode_row(FrameKind::Founding, &self.row())
    }

    fn row(&self) -> [u8; 64] {
        let founding = self.origin.founding.map_or(0, FoundingId::get);
        let term = self.unnamed_in.unwrap_or_default().0;
        bytemuck::cast([founding, term, self.origin.exists.into(), 0, 0, 0, 0, 0])
    }

    /// Decodes a whole frame.
    pub(crate) fn decode(frame: &[u8]) -> Result<FoundingNote, DecodeError> {
        let (table, body) = frame::decode_kind(FrameKind::Founding, frame)?;
        let [row] = table else { return Err(DecodeError::Field("count")) };
        let [founding, term, exists, ..]: [u64; 8] = bytemuck::pod_read_unaligned(row);
        let origin = Origin { founding: FoundingId::new(founding), exists: exists == 1, ..Origin::UNKNOWN };
        let note = FoundingNote { origin, unnamed_in: (term != 0).then_some(Term(term)) };
        if note.row() == *row && body.is_empty() { Ok(note) } else { Err(DecodeError::Field("reserved")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_are_decoded_as_they_were_encoded() {
        for (founding, unnamed_in) in [(0, Some(Term(3))), (u64::MAX, None)] {
            let note = FoundingNote {
                origin: Origin { founding: FoundingId::new(founding), exists: founding != 0, ..Origin::UNKNOWN },
                unnamed_in,
            };
            assert_eq!(FoundingNote::decode(&note.encode()), Ok(note));
        }
        let padded = frame::encode_row(FrameKind::Founding, &[1; 64]);
        assert_eq!(FoundingNote::decode(&padded), Err(DecodeError::Field("reserved")));
    }
}
