//! Refuses LZ4 frames that the gateway's decoder accepts, but those of consumers do not. One such batch would stop
//! every Java consumer of its partition. The decoder checks the rest of the format.

use bytes::Buf as _;

/// The beginning of an LZ4 frame. Kafka does not read the legacy format, which has another.
const MAGIC: &[u8] = b"\x04\x22\x4d\x18";

const INDEPENDENT_BLOCKS: u8 = 0x20;
const BLOCK_CHECKSUMS: u8 = 0x10;
const CONTENT_SIZE: u8 = 0x08;
const STORED_BLOCK: u32 = 1 << 31;

/// The bytes after the literals of any but the last sequence of a block: an offset, a token, and five literals.
const TAIL_BYTES_MIN: usize = 8;

/// A block's last match begins at least this far before the end of the decoder's buffer.
const MATCH_MARGIN_BYTES: usize = 12;

fn require(holds: bool) -> Option<()> {
    holds.then_some(())
}

/// Returns whether a frame that the gateway can decompress has independent blocks (KIP-57), and an end mark.
pub(super) fn is_portable(frame: &[u8]) -> bool {
    check_frame(frame).is_some()
}

fn check_frame(input: &[u8]) -> Option<()> {
    let mut input = input.strip_prefix(MAGIC)?;
    let (flags, sizes) = (input.try_get_u8().ok()?, input.try_get_u8().ok()?);
    require(flags & INDEPENDENT_BLOCKS != 0)?;
    let block_bytes_max = 1 << (8 + 2 * (sizes >> 4 & 7));
    input.split_off(..if flags & CONTENT_SIZE == 0 { 1 } else { 9 })?;
    loop {
        let header = input.try_get_u32_le().ok()?;
        if header == 0 {
            return Some(());
        }
        let block = input.split_off(..(header & !STORED_BLOCK) as usize)?;
        if header & STORED_BLOCK == 0 {
            check_block(block, block_bytes_max)?;
        }
        input.split_off(..if flags & BLOCK_CHECKSUMS == 0 { 0 } else { 4 })?;
    }
}

/// Requires the literals with which the format ends each block.
fn check_block(mut block: &[u8], bytes_max: usize) -> Option<()> {
    let mut decompressed_bytes = 0;
    loop {
        let token = block.try_get_u8().ok()?;
        let literals = length(token >> 4, &mut block)?;
        block.split_off(..literals)?;
        if block.is_empty() {
            return Some(());
        }
        decompressed_bytes += literals;
        require(block.len() >= TAIL_BYTES_MIN && decompressed_bytes + MATCH_MARGIN_BYTES <= bytes_max)?;
        block.advance(2);
        decompressed_bytes += 4 + length(token & 0x0f, &mut block)?;
        require(block.len() >= TAIL_BYTES_MIN - 2)?;
    }
}

/// Reads a length that begins with four bits of a token.
fn length(bits: u8, block: &mut &[u8]) -> Option<usize> {
    let (mut length, mut has_more) = (usize::from(bits), bits == 0x0f);
    while has_more {
        let byte = block.try_get_u8().ok()?;
        length += usize::from(byte);
        has_more = byte == 0xff;
    }
    Some(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::codec::compression::{LZ4, RecordBuffer, compress_in_all_ways};

    #[test]
    fn output_of_the_encoder_is_portable() {
        for len_bytes in [1, 20, 65_536, 300_000] {
            let records = Vec::from_iter((0..len_bytes).map(|number: u32| (number % 251) as u8));
            let frame = compress_in_all_ways(&records).into_iter().find(|(codec, _)| *codec == LZ4);
            assert!(frame.is_some_and(|(_, frame)| is_portable(&frame)), "{len_bytes} bytes");
        }
    }

    #[test]
    fn frames_that_only_the_gateway_decodes_are_refused() {
        let cases: [(&str, &[u8]); 4] = [
            ("linked blocks", b"\x04\x22\x4d\x18\x40\x40\xc0\x01\0\0\x80x\0\0\0\0"),
            ("legacy frame", b"\x02\x21\x4c\x18\x02\0\0\0\x10x\0\0\0\0"),
            ("empty block for an end mark", b"\x04\x22\x4d\x18\x60\x40\x82\x01\0\0\x80x\x01\0\0\0\0"),
            ("one last literal", b"\x04\x22\x4d\x18\x60\x40\x82\x06\0\0\0\x10x\x01\0\x10y\0\0\0\0"),
        ];
        for (what, frame) in cases {
            assert_eq!(RecordBuffer::default().with_records(LZ4, frame, |_| ()), Ok(()), "{what}");
            assert!(!is_portable(frame), "{what}");
        }
    }
}
