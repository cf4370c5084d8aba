//! The frame that carries a message from one node's gateway to another. Lanes do not interpret the message.
//!
//! ```text
//! row  0 checksum  u32  CRC32C of the message, which is the body
//!      4 reserved       0
//! ```

use alloc::vec::Vec;

use super::DecodeError;
use super::client::RELAYED_BYTES_MAX;
use super::frame::{self, FrameBuilder, FrameKind, ROW_BYTES};
use crate::types::crc32c;

fn row(message: &[u8]) -> [u8; ROW_BYTES] {
    let mut row = [0; ROW_BYTES];
    row[..4].copy_from_slice(&crc32c(message).to_le_bytes());
    row
}

/// Returns the whole frame for a message.
pub(crate) fn encode(message: &[u8]) -> Vec<u8> {
    let mut head = FrameBuilder::new(FrameKind::Relay);
    head.push(&row(message), message.len());
    [head.finish(), message].concat()
}

/// Returns the message in a whole frame.
pub(crate) fn decode(frame: &[u8]) -> Result<&[u8], DecodeError> {
    let (table, message) = frame::decode_kind(FrameKind::Relay, frame)?;
    let [found] = table else { return Err(DecodeError::Field("count")) };
    if message.len() > RELAYED_BYTES_MAX {
        return Err(DecodeError::Field("body_bytes"));
    }
    if *found == row(message) { Ok(message) } else { Err(DecodeError::Checksum) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_or_long_message_is_rejected() {
        let mut frame = encode(b"hello");
        assert_eq!(decode(&frame), Ok(&b"hello"[..]));
        let last = frame.len() - 1;
        frame[last] ^= 1;
        assert_eq!(decode(&frame), Err(DecodeError::Checksum));
        assert_eq!(decode(&encode(&[0; RELAYED_BYTES_MAX + 1])), Err(DecodeError::Field("body_bytes")));
    }
}
