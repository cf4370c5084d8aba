//! Transfer of a checkpoint between two nodes, over a connection of its own. The receiver requests pieces of files,
//! and the replies come in the same order. All pieces of a connection belong to the sender's newest checkpoint.
//!
//! ```text
//! request   0 offset      u64  in the file
//!           8 file        u32  0: the manifest; n: the nth file that it lists
//!          12 reserved         0
//!
//! reply     0 file_bytes  u64  length of the whole file; 0 for the manifest if the sender has no checkpoint
//!           8 reserved         0
//!          64 the piece: 1 MiB, or the rest of the file
//! ```
//! Checksums of the files are in the manifest.
//!
//! Different checkpoints can have equal manifests. A request for the manifest at offset 2^64 - 1 therefore gets the
//! checkpoint's *tag*: up to 32 bytes that differ between the sender's checkpoints.

use bytemuck::{Pod, Zeroable};

use super::DecodeError;
use super::frame::{self, FrameBuilder, FrameKind};

/// Maximum length of a piece.
pub const PIECE_BYTES_MAX: usize = 1 << 20;

/// The offset in the manifest that stands for the checkpoint's tag.
#[cfg(feature = "node")]
pub(crate) const TAG_OFFSET: u64 = u64::MAX;

/// Request for a piece of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PieceRequest {
    /// 0 for the manifest, n for the nth file that it lists.
    pub file: u32,
    /// Offset in the file.
    pub offset: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
struct PieceRequestRow {
    offset: u64,
    file: u32,
    reserved: [u32; 13],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
struct PieceReplyRow {
    file_bytes: u64,
    reserved: [u64; 7],
}

impl PieceRequest {
    /// Encodes the request as a whole frame.
    pub fn encode(&self) -> [u8; 96] {
        let row = PieceRequestRow { offset: self.offset, file: self.file, reserved: [0; 13] };
        frame::encode_row(FrameKind::PieceRequest, &bytemuck::cast(row))
    }

    /// Decodes a whole frame.
    pub fn decode(frame: &[u8]) -> Result<PieceRequest, DecodeError> {
        let (table, body) = frame::decode_kind(FrameKind::PieceRequest, frame)?;
        let [row] = table else { return Err(DecodeError::Field("count")) };
        let PieceRequestRow { offset, file, reserved } = bytemuck::pod_read_unaligned(row);
        if reserved != [0; 13] || !body.is_empty() {
            return Err(DecodeError::Field("reserved"));
        }
        Ok(PieceRequest { file, offset })
    }
}

/// Returns the beginning of a reply's frame. The piece follows.
pub fn encode_reply(file_bytes: u64, piece_bytes: usize) -> FrameBuilder {
    let mut head = FrameBuilder::new(FrameKind::PieceReply);
    head.push(&bytemuck::cast(PieceReplyRow { file_bytes, reserved: [0; 7] }), piece_bytes);
    head
}

/// Decodes the whole frame of a reply. Returns the length of the file and the piece.
pub fn decode_reply(frame: &[u8]) -> Result<(u64, &[u8]), DecodeError> {
    let (table, piece) = frame::decode_kind(FrameKind::PieceReply, frame)?;
    let [row] = table else { return Err(DecodeError::Field("count")) };
    let PieceReplyRow { file_bytes, reserved } = bytemuck::pod_read_unaligned(row);
    if reserved != [0; 7] || piece.len() > PIECE_BYTES_MAX {
        return Err(DecodeError::Field("reserved"));
    }
    Ok((file_bytes, piece))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_replies_survive_encoding() {
        let request = PieceRequest { file: 3, offset: 1 << 40 };
        assert_eq!(PieceRequest::decode(&request.encode()), Ok(request));
        let reply = [encode_reply(77, 5).finish(), b"piece"].concat();
        assert_eq!(decode_reply(&reply), Ok((77, &b"piece"[..])));
        assert!(decode_reply(&request.encode()).is_err() && PieceRequest::decode(&reply).is_err());
    }
}
