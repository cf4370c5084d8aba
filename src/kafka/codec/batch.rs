//! Kafka's record batches of format 2, read in place. Only checks and searches decompress their records.
//!
//! ```text
//!  0 base offset    i64     21 attributes         i16     43 producer id     i64
//!  8 length         i32     23 last offset delta  i32     51 producer epoch  i16
//! 12 leader epoch   i32     27 base timestamp     i64     53 base sequence   i32
//! 16 format         i8      35 highest timestamp  i64     57 records         i32
//! 17 CRC32C of all bytes after it                         61 the records
//! ```

use bytes::{Buf as _, BufMut as _};
use kafka_protocol::ResponseError;

use super::compression::{LZ4, RecordBuffer};
use super::{lz4, varint};
use crate::kafka::KafkaResult;
use crate::types::crc32c;

pub(super) const HEADER_BYTES: usize = 61;

/// Longest batch: the default of Kafka's `message.max.bytes`.
pub(in crate::kafka) const BATCH_BYTES_MAX: usize = 1_048_588;

/// Bytes that the length field does not count.
const PREFIX_BYTES: usize = 12;

const COMPRESSION: i16 = 0x07;

/// The attribute of a batch whose record is for the client's library, not for its program.
const CONTROL: i16 = 0x20;

/// The record that commits a Kafka transaction. Its key has version 0 and type 1, and its value is six zeros.
const COMMIT_MARKER: [u8; 16] = [0, 0, 0, 8, 0, 0, 0, 1, 12, 0, 0, 0, 0, 0, 0, 0];

/// The last compression that Kafka defines.
const ZSTD: i16 = 4;

/// A batch with a complete header.
#[derive(Clone, Copy, Debug)]
pub(in crate::kafka) struct RecordBatch<'a>(&'a [u8]);

/// The sequence numbers in a batch of an idempotent producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::kafka) struct ProducerSequence {
    pub(in crate::kafka) producer: i64,
    pub(in crate::kafka) epoch: i16,
    pub(in crate::kafka) first: i32,
    pub(in crate::kafka) last: i32,
    /// The timestamp of the first record. A repetition of the batch has the same.
    pub(in crate::kafka) timestamp: i64,
}

impl ProducerSequence {
    /// Returns whether this batch comes after another one of its producer. Sequence numbers wrap around.
    pub(in crate::kafka) fn follows(self, other: ProducerSequence) -> bool {
        self.epoch == other.epoch && (1..1 << 30).contains(&(self.first.wrapping_sub(other.first) & i32::MAX))
    }
}

/// Sets a batch's offset, and clears its leader epoch. The checksum covers neither.
pub(in crate::kafka) fn set_base_offset(mut batch: &mut [u8], offset: i64) {
    batch.put_i64(offset);
    // Consumers would take the batches after one with a higher epoch for stale ones.
    (&mut batch[4..]).put_i32(-1);
}

/// Sets a batch's checksum.
pub(super) fn seal(batch: &mut [u8]) {
    let checksum = crc32c(&batch[21..]);
    (&mut batch[17..]).put_u32(checksum);
}

impl<'a> RecordBatch<'a> {
    /// Checks a producer's records for one partition: exactly one batch, outside any transaction. Returns the batch
    /// and the highest timestamp of its records, which producers may state wrongly or leave to the broker.
    pub(in crate::kafka) fn check(bytes: &'a [u8], buffer: &mut RecordBuffer) -> KafkaResult<(RecordBatch<'a>, i64)> {
        if bytes.get(16).is_some_and(|format| *format != 2) {
            return Err(ResponseError::UnsupportedForMessageFormat);
        }
        let batch = RecordBatch::all_in(bytes).next().filter(|batch| batch.at(17).get_u32() == crc32c(batch.at(21)));
        let batch = batch.ok_or(ResponseError::CorruptMessage)?;
        // Higher bits of the attributes mark transactions, or values that only a broker sets.
        let is_valid = batch.0.len() == bytes.len()
            && (0..=ZSTD).contains(&batch.at(21).get_i16())
            && batch.count() > 0
            && batch.count() == i64::from(batch.at(57).get_i32())
            && batch.sequence().is_none_or(|sequence| sequence.first >= 0 && sequence.epoch >= 0);
        if !is_valid {
            return Err(ResponseError::InvalidRecord);
        }
        let timestamp_max = batch.with_records(buffer, |records| batch.check_records(records))?;
        let is_portable = batch.at(21).get_i16() != LZ4 || lz4::is_portable(batch.at(HEADER_BYTES));
        Ok((batch, timestamp_max.filter(|_| is_portable).ok_or(ResponseError::InvalidRecord)?))
    }

    /// Returns the batch that these bytes begin with. Its records may be incomplete.
    pub(in crate::kafka) fn beginning_of(bytes: &'a [u8]) -> Option<RecordBatch<'a>> {
        (bytes.len() >= HEADER_BYTES).then_some(RecordBatch(bytes))
    }

    /// Returns the consecutive batches in these bytes.
    pub(in crate::kafka) fn all_in(mut bytes: &'a [u8]) -> impl Iterator<Item = RecordBatch<'a>> {
        std::iter::from_fn(move || {
            let len_bytes = PREFIX_BYTES + bytes.get(8..)?.try_get_u32().ok()? as usize;
            bytes.split_off(..len_bytes).filter(|batch| batch.len() >= HEADER_BYTES).map(RecordBatch)
        })
    }

    pub(in crate::kafka) fn bytes(self) -> &'a [u8] {
        self.0
    }

    fn at(self, position: usize) -> &'a [u8] {
        &self.0[position..]
    }

    fn count(self) -> i64 {
        i64::from(self.at(23).get_i32()) + 1
    }

    pub(in crate::kafka) fn is_compressed(self) -> bool {
        self.at(21).get_i16() & COMPRESSION != 0
    }

    pub(in crate::kafka) fn base_offset(self) -> i64 {
        self.at(0).get_i64()
    }

    /// Returns the offset after the last record.
    pub(in crate::kafka) fn end_offset(self) -> i64 {
        self.base_offset().saturating_add(self.count())
    }

    fn base_timestamp(self) -> i64 {
        self.at(27).get_i64()
    }

    /// Returns the highest timestamp according to the batch's header.
    pub(in crate::kafka) fn stated_timestamp_max(self) -> i64 {
        self.at(35).get_i64().max(self.base_timestamp())
    }

    pub(in crate::kafka) fn sequence(self) -> Option<ProducerSequence> {
        let (producer, epoch, first) = (self.at(43).get_i64(), self.at(51).get_i16(), self.at(53).get_i32());
        let last = first.wrapping_add(self.at(23).get_i32()) & i32::MAX;
        (producer >= 0).then_some(ProducerSequence { producer, epoch, first, last, timestamp: self.base_timestamp() })
    }

    fn with_records<T>(self, buffer: &mut RecordBuffer, read: impl FnOnce(&[u8]) -> T) -> KafkaResult<T> {
        buffer.with_records(self.at(21).get_i16() & COMPRESSION, self.at(HEADER_BYTES), read)
    }

    /// Returns the highest timestamp, if the records are well-formed and as many as the header says.
    fn check_records(self, mut records: &[u8]) -> Option<i64> {
        let mut highest = i64::MIN;
        for number in 0..self.count() {
            let (_, time) = next_record(&mut records).filter(|(offset, _)| *offset == number)?;
            highest = highest.max(time);
        }
        records.is_empty().then(|| self.base_timestamp().saturating_add(highest))
    }

    /// Returns offset and timestamp of the first record with `timestamp` or a later one.
    pub(in crate::kafka) fn first_since(self, timestamp: i64, buffer: &mut RecordBuffer) -> Option<(i64, i64)> {
        let (base_offset, base_timestamp) = (self.base_offset(), self.base_timestamp());
        let found = self.with_records(buffer, |mut records| {
            std::iter::from_fn(|| next_record(&mut records))
                .map(|(offset, time)| (base_offset.saturating_add(offset), base_timestamp.saturating_add(time)))
                .find(|&(_, found)| found >= timestamp)
        });
        // Release 6ba5879 stored compressed batches unchecked. A search skips none of their records.
        found.unwrap_or_else(|_| (self.stated_timestamp_max() >= timestamp).then_some((base_offset, base_timestamp)))
    }
}

/// Checks and skips a record. Returns its offset and timestamp, relative to those of its batch.
fn next_record(records: &mut &[u8]) -> Option<(i64, i64)> {
    let mut record = next_field(records)??;
    let _attributes = record.split_off_first()?;
    let (timestamp, offset) = (signed_varint(&mut record, 10)?, signed_varint(&mut record, 5)?);
    let (_key, _value) = (next_field(&mut record)?, next_field(&mut record)?);
    for _ in 0..usize::try_from(signed_varint(&mut record, 5)?).ok()? {
        let (_name, _value) = (next_field(&mut record)??, next_field(&mut record)?);
    }
    record.is_empty().then_some((offset, timestamp))
}

/// Reads bytes that follow their length. The inner `None` is Kafka's null.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match signed_varint(bytes, 5)? {
        -1 => Some(None),
        len_bytes => bytes.split_off(..usize::try_from(len_bytes).ok()?).map(Some),
    }
}

fn signed_varint(bytes: &mut &[u8], bytes_max: u32) -> Option<i64> {
    varint(bytes, bytes_max).map(|zigzag| (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
}

fn put_signed_varint(into: &mut Vec<u8>, value: i64) {
    let mut zigzag = (value << 1 ^ value >> 63) as u64;
    while zigzag >= 0x80 {
        into.push(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    into.push(zigzag as u8);
}

fn put_field(into: &mut Vec<u8>, bytes: &[u8]) {
    put_signed_varint(into, bytes.len() as i64);
    into.extend_from_slice(bytes);
}

/// Builds a batch whose offsets may have gaps, also at its ends. Consumers continue after the last covered offset.
pub(in crate::kafka) struct BatchBuilder {
    bytes: Vec<u8>,
    offsets: std::ops::Range<i64>,
    /// The first and the highest timestamp.
    timestamps: Option<(i64, i64)>,
    count: i32,
}

impl BatchBuilder {
    pub(in crate::kafka) fn new(base_offset: i64) -> BatchBuilder {
        BatchBuilder { bytes: vec![0; HEADER_BYTES], offsets: base_offset..base_offset, timestamps: None, count: 0 }
    }

    /// Adds a record without a key, and with one header. The timestamp must not be negative.
    pub(in crate::kafka) fn push(&mut self, offset: i64, timestamp: i64, value: &[u8], header: (&str, &str)) {
        let (base_timestamp, highest) = self.timestamps.unwrap_or((timestamp, timestamp));
        self.timestamps = Some((base_timestamp, highest.max(timestamp)));
        let mut record = Vec::with_capacity(value.len() + 64);
        for number in [0, timestamp - base_timestamp, offset - self.offsets.start, -1] {
            put_signed_varint(&mut record, number);
        }
        put_field(&mut record, value);
        put_signed_varint(&mut record, 1);
        put_field(&mut record, header.0.as_bytes());
        put_field(&mut record, header.1.as_bytes());
        put_field(&mut self.bytes, &record);
        self.count += 1;
        self.cover(offset);
    }

    /// Extends the batch to this offset.
    pub(in crate::kafka) fn cover(&mut self, offset: i64) {
        self.offsets.end = offset + 1;
    }

    pub(in crate::kafka) fn has_offsets(&self) -> bool {
        !self.offsets.is_empty()
    }

    pub(in crate::kafka) fn has_records(&self) -> bool {
        self.count > 0
    }

    /// Returns the offset after the last covered offset.
    pub(in crate::kafka) fn end_offset(&self) -> i64 {
        self.offsets.end
    }

    /// Returns a batch that moves a consumer over offsets without records. The gap begins at the requested offset.
    ///
    /// No form suits all libraries, so the version of the `Fetch` request selects the form.
    pub(in crate::kafka) fn gap(mut offsets: std::ops::Range<i64>, fetch_version: i16) -> Vec<u8> {
        // No batch spans the gap that a restore leaves, so the batch lies at the end of that gap.
        if offsets.end - offsets.start > i32::MAX.into() && fetch_version > 4 {
            offsets.start = offsets.end - 1;
        }
        let last = (offsets.end - 1).min(offsets.start + i64::from(i32::MAX - 1));
        let marker = match fetch_version {
            // kafka-python 2.0 fails on an empty batch. It delivers a marker, unless that precedes its position.
            ..=4 => Some(offsets.start - 1),
            // kafka-go's `Batch.Read` delivers a marker at any offset.
            5..=10 => None,
            // librdkafka takes an empty batch for too large a record, and aiokafka can fail on an empty control batch.
            _ => Some(last),
        };
        let mut batch = BatchBuilder::new(marker.unwrap_or(offsets.start));
        batch.cover(last);
        if marker.is_none() {
            return batch.finish();
        }
        put_field(&mut batch.bytes, &COMMIT_MARKER);
        batch.count = 1;
        batch.finish_with(CONTROL)
    }

    /// Returns the batch. It must cover an offset.
    pub(in crate::kafka) fn finish(self) -> Vec<u8> {
        self.finish_with(0)
    }

    fn finish_with(mut self, attributes: i16) -> Vec<u8> {
        let (len_bytes, (base_timestamp, highest)) = (self.bytes.len(), self.timestamps.unwrap_or((-1, -1)));
        let mut header = &mut self.bytes[..HEADER_BYTES];
        header.put_i64(self.offsets.start);
        header.put_u32((len_bytes - PREFIX_BYTES) as u32);
        header.put_i32(-1);
        header.put_i8(2);
        // The checksum.
        header.put_u32(0);
        header.put_i16(attributes);
        header.put_i32((self.offsets.end - 1 - self.offsets.start) as i32);
        header.put_i64(base_timestamp);
        header.put_i64(highest);
        // No producer id, epoch and sequence.
        header.put_bytes(0xff, 14);
        header.put_i32(self.count);
        seal(&mut self.bytes);
        self.bytes
    }
}
