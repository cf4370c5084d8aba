//! Decompresses the records of a batch, up to a limit. Batches are stored as they came, so nothing is compressed here.

use std::io::{self, BufRead, Read};

use bytes::Buf as _;
use kafka_protocol::ResponseError;
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::kafka::KafkaResult;

/// Largest size of a batch's records after decompression.
const RECORDS_BYTES_MAX: usize = 16 << 20;

/// Memory that a [`RecordBuffer`] keeps between batches.
const KEPT_BYTES_MAX: usize = 2 << 20;

/// The beginning of Snappy blocks in the framing of Java's library. Two versions of four bytes follow.
const SNAPPY_FRAMING: &[u8] = b"\x82SNAPPY\0";

/// The number of LZ4 in a batch's attributes.
pub(super) const LZ4: i16 = 3;

/// Bits in the descriptor of a Zstandard frame. Consumers refuse the reserved bit, which the gateway's decoder ignores.
const ZSTD_RESERVED: u8 = 0x08;
const ZSTD_STATES_LENGTH: u8 = 0xe0;

/// Clients do not retry after this error.
const DAMAGED: ResponseError = ResponseError::InvalidRecord;

/// Java's producer splits the batch after this error.
const TOO_LARGE: ResponseError = ResponseError::MessageTooLarge;

/// Memory for decompressed records. Reusing it saves page faults.
#[derive(Default)]
pub(in crate::kafka) struct RecordBuffer(Vec<u8>);

impl RecordBuffer {
    /// Calls `read` with the decompressed records. `codec` is the compression in a batch's attributes.
    pub(super) fn with_records<T>(
        &mut self,
        codec: i16,
        input: &[u8],
        read: impl FnOnce(&[u8]) -> T,
    ) -> KafkaResult<T> {
        let records = &mut self.0;
        let decompressed = match codec {
            0 => return Ok(read(input)),
            1 => gzip(input, records),
            2 => snappy(input, records),
            LZ4 => lz4(input, records),
            4 => zstd(input, records),
            _ => Err(DAMAGED),
        };
        let result = decompressed.map(|()| read(records));
        records.clear();
        records.shrink_to(KEPT_BYTES_MAX);
        result
    }
}

fn check_room(records: &[u8], more_bytes: usize) -> KafkaResult<()> {
    if more_bytes > RECORDS_BYTES_MAX - records.len() { Err(TOO_LARGE) } else { Ok(()) }
}

fn read_all(decoder: &mut impl BufRead, records: &mut Vec<u8>) -> KafkaResult<()> {
    loop {
        let block = decoder.fill_buf().map_err(|_| DAMAGED)?;
        let len_bytes = block.len();
        if len_bytes == 0 {
            return Ok(());
        }
        check_room(records, len_bytes)?;
        records.extend_from_slice(block);
        decoder.consume(len_bytes);
    }
}

fn gzip(mut input: &[u8], records: &mut Vec<u8>) -> KafkaResult<()> {
    read_all(&mut io::BufReader::with_capacity(64 << 10, flate2::bufread::GzDecoder::new(&mut input)), records)?;
    // librdkafka reads only one member.
    if input.is_empty() { Ok(()) } else { Err(DAMAGED) }
}

fn snappy(input: &[u8], records: &mut Vec<u8>) -> KafkaResult<()> {
    let Some(framed) = input.strip_prefix(SNAPPY_FRAMING) else { return snappy_block(input, records) };
    let mut blocks = framed.get(8..).ok_or(DAMAGED)?;
    while !blocks.is_empty() {
        let len_bytes = blocks.try_get_u32().map_err(|_| DAMAGED)?;
        snappy_block(blocks.split_off(..len_bytes as usize).ok_or(DAMAGED)?, records)?;
    }
    Ok(())
}

fn snappy_block(block: &[u8], records: &mut Vec<u8>) -> KafkaResult<()> {
    let len_bytes = snap::raw::decompress_len(block).map_err(|_| DAMAGED)?;
    check_room(records, len_bytes)?;
    let start = records.len();
    records.resize(start + len_bytes, 0);
    snap::raw::Decoder::new().decompress(block, &mut records[start..]).map(drop).map_err(|_| DAMAGED)
}

/// Input whose end is an error. The decoder of LZ4 takes the end of its input for the end of a frame.
struct WholeFrame<'a>(&'a [u8]);

impl Read for WholeFrame<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.0.is_empty() { Err(io::ErrorKind::InvalidData.into()) } else { self.0.read(into) }
    }
}

fn lz4(input: &[u8], records: &mut Vec<u8>) -> KafkaResult<()> {
    let mut decoder = lz4_flex::frame::FrameDecoder::new(WholeFrame(input));
    read_all(&mut decoder, records)?;
    // Consumers read only one frame.
    if decoder.get_ref().0.is_empty() { Ok(()) } else { Err(DAMAGED) }
}

fn zstd(mut input: &[u8], records: &mut Vec<u8>) -> KafkaResult<()> {
    let mut decoder = FrameDecoder::new();
    while !input.is_empty() {
        let descriptor = *input.get(4).filter(|bits| *bits & ZSTD_RESERVED == 0).ok_or(DAMAGED)?;
        decoder.init(&mut input).map_err(|_| DAMAGED)?;
        // The decoder holds back a whole window, which may exceed the limit. So it gets the limit itself.
        let room = BlockDecodingStrategy::UptoBytes(RECORDS_BYTES_MAX - records.len() + 1);
        if !decoder.decode_blocks(&mut input, room).map_err(|_| DAMAGED)? {
            return Err(TOO_LARGE);
        }
        let len_bytes = decoder.can_collect();
        check_room(records, len_bytes)?;
        decoder.collect_to_writer(&mut *records).map_err(|_| DAMAGED)?;
        let has_stated_length = descriptor & ZSTD_STATES_LENGTH == 0 || decoder.content_size() == len_bytes as u64;
        let checksum = decoder.get_checksum_from_data();
        if !has_stated_length || checksum.is_some() && checksum != decoder.get_calculated_checksum() {
            return Err(DAMAGED);
        }
    }
    Ok(())
}

/// Returns the records in each codec and framing, with the codec's number.
#[cfg(any(test, feature = "sim"))]
pub(super) fn compress_in_all_ways(records: &[u8]) -> [(i16, Vec<u8>); 5] {
    use std::io::Write as _;

    const IN_MEMORY: &str = "writing to memory cannot fail";
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(records).expect(IN_MEMORY);
    let mut lz4 = lz4_flex::frame::FrameEncoder::new(Vec::new());
    lz4.write_all(records).expect(IN_MEMORY);
    let mut snappy = snap::raw::Encoder::new();
    let mut framed = [SNAPPY_FRAMING, &[0, 0, 0, 1, 0, 0, 0, 1]].concat();
    for chunk in records.chunks(32 << 10) {
        let block = snappy.compress_vec(chunk).expect(IN_MEMORY);
        framed.extend((block.len() as u32).to_be_bytes());
        framed.extend(block);
    }
    [
        (1, gzip.finish().expect(IN_MEMORY)),
        (2, snappy.compress_vec(records).expect(IN_MEMORY)),
        (2, framed),
        (3, lz4.finish().expect(IN_MEMORY)),
        (4, ruzstd::encoding::compress_to_vec(records, ruzstd::encoding::CompressionLevel::Fastest)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_input_is_decompressed_and_cut_input_is_not() {
        let records = Vec::from_iter((0..100_000_u32).map(|number| (number % 251) as u8));
        let mut buffer = RecordBuffer::default();
        for (codec, input) in compress_in_all_ways(&records) {
            assert_eq!(buffer.with_records(codec, &input, |found| found == records), Ok(true), "codec {codec}");
            for missing in 1..=12 {
                let cut = &input[..input.len() - missing];
                assert_eq!(buffer.with_records(codec, cut, <[u8]>::len), Err(DAMAGED), "codec {codec} lacks {missing}");
            }
            let longer = [&input[..], b"more"].concat();
            assert_eq!(buffer.with_records(codec, &longer, <[u8]>::len), Err(DAMAGED), "codec {codec}");
        }
    }

    #[test]
    fn size_after_decompression_is_limited() {
        let mut buffer = RecordBuffer::default();
        for (len_bytes, expected) in
            [(RECORDS_BYTES_MAX, Ok(RECORDS_BYTES_MAX)), (RECORDS_BYTES_MAX + 1, Err(TOO_LARGE))]
        {
            for (codec, input) in compress_in_all_ways(&vec![0; len_bytes]) {
                assert_eq!(buffer.with_records(codec, &input, <[u8]>::len), expected, "codec {codec}");
                assert!(buffer.0.capacity() <= KEPT_BYTES_MAX);
            }
        }
    }

    #[test]
    fn zstd_that_consumers_refuse_is_damaged() {
        let decode = |header: &[u8]| {
            RecordBuffer::default().with_records(4, &[b"\x28\xb5\x2f\xfd", header, b"\x09\0\0x"].concat(), <[u8]>::len)
        };
        assert_eq!(decode(b"\x80\0\x01\0\0\0"), Ok(1));
        assert_eq!(decode(b"\x80\0\0\0\0\0"), Err(DAMAGED), "the content is stated as empty");
        assert_eq!(decode(b"\x08\0"), Err(DAMAGED), "the reserved bit is set");
        assert_eq!(decode(b"\0\x90"), Err(DAMAGED), "the window has 256 MiB");
    }

    #[test]
    fn zstd_with_a_large_window_ends_at_the_limit() {
        // A window of 128 MiB, and 12 GiB in blocks that repeat one byte. The frame never ends.
        let frame = [&b"\x28\xb5\x2f\xfd\x00\x88"[..], &b"\x02\x00\x10x".repeat(100_000)].concat();
        assert_eq!(RecordBuffer::default().with_records(4, &frame, <[u8]>::len), Err(TOO_LARGE));
    }
}
