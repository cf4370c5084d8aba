//! The fuzz target for the bytes of Kafka clients.

use bytes::{BufMut as _, Bytes};

use super::batch::{BatchBuilder, HEADER_BYTES, RecordBatch, seal};
use super::compression::{RecordBuffer, compress_in_all_ways};
use super::layout::FieldLayout;
use super::{APIS, RequestBody, decode_request};

/// Returns a request of each supported kind and version, without its length. Each array has two elements.
pub fn samples() -> Vec<Vec<u8>> {
    let versions = APIS.iter().flat_map(|api| api.versions.clone().map(move |version| (api, version)));
    let samples = versions.map(|(api, version)| {
        let mut writer = SampleWriter { bytes: Vec::new(), version, is_flexible: false };
        writer.bytes.put_i16(api.key as i16);
        writer.bytes.put_i16(version);
        writer.structure(&[FieldLayout::Fixed(4), FieldLayout::Text]);
        writer.is_flexible = api.key.request_header_version(version) >= 2;
        writer.structure(&[]);
        writer.structure(api.layout);
        writer.bytes
    });
    samples.collect()
}

/// Decodes a request and its record batches. Returns whether the request is accepted. Panics only on a bug.
pub fn attempt(input: &[u8]) -> bool {
    let Ok(request) = decode_request(Bytes::copy_from_slice(input)) else { return false };
    let RequestBody::Produce(produce) = request.body else { return true };
    for records in produce.topic_data.into_iter().flat_map(|topic| topic.partition_data).filter_map(|it| it.records) {
        let mut records = records.to_vec();
        // A valid checksum lets the input reach the later checks.
        if RecordBatch::all_in(&records).next().is_some() {
            seal(&mut records);
        }
        let mut buffer = RecordBuffer::default();
        if let Ok((batch, timestamp_max)) = RecordBatch::check(&records, &mut buffer) {
            assert_eq!(batch.first_since(i64::MIN, &mut buffer).map(|(offset, _)| offset), Some(batch.base_offset()));
            assert_eq!(batch.first_since(timestamp_max, &mut buffer).map(|(_, found)| found), Some(timestamp_max));
            assert!(batch.end_offset() >= batch.base_offset());
        }
    }
    true
}

/// Returns a batch that is compressed in the way with this number, if there is such a way.
fn sample_batch(way: usize) -> Vec<u8> {
    let mut builder = BatchBuilder::new(0);
    for offset in 0..2 {
        builder.push(offset, 5, b"value", ("a", "b"));
    }
    let mut batch = builder.finish();
    if let Some((codec, records)) = compress_in_all_ways(&batch[HEADER_BYTES..]).get(way) {
        batch.truncate(HEADER_BYTES);
        batch.extend(records);
        batch[11] = batch.len() as u8 - 12;
        batch[22] = *codec as u8;
        seal(&mut batch);
    }
    batch
}

struct SampleWriter {
    bytes: Vec<u8>,
    version: i16,
    is_flexible: bool,
}

impl SampleWriter {
    fn structure(&mut self, fields: &[FieldLayout]) {
        fields.iter().for_each(|field| self.field(field));
        if self.is_flexible {
            // One field of one byte, with the unknown tag 99.
            self.bytes.extend([1, 99, 1, 0]);
        }
    }

    fn field(&mut self, field: &FieldLayout) {
        match *field {
            FieldLayout::Fixed(len_bytes) => self.bytes.put_bytes(1, len_bytes),
            FieldLayout::Text => self.length(4, 2).bytes.extend(b"text"),
            FieldLayout::Blob => {
                let batch = sample_batch(self.version as usize % 6);
                self.length(batch.len() as u8, 4).bytes.extend(batch);
            }
            FieldLayout::Values(value) => {
                self.length(2, 4).field(value);
                self.field(value);
            }
            FieldLayout::Structs(fields) => {
                self.length(2, 4).structure(fields);
                self.structure(fields);
            }
            FieldLayout::Since(first, field) if self.version >= first => self.field(field),
            FieldLayout::Until(last, field) if self.version <= last => self.field(field),
            FieldLayout::Since(..) | FieldLayout::Until(..) => {}
        }
    }

    /// Writes a length below 255.
    fn length(&mut self, length: u8, width: usize) -> &mut SampleWriter {
        if self.is_flexible {
            self.bytes.push(length + 1);
            self.bytes.extend((length >= 127).then_some(1));
        } else {
            self.bytes.put_uint(length.into(), width);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layouts_agree_with_the_decoder_in_every_version() {
        assert!(samples().len() > 100);
        for sample in samples() {
            assert_eq!(decode_request(sample.into()).err(), None);
        }
    }

    /// Without the check of the layout, these requests end the process for lack of memory.
    #[test]
    fn giant_length_at_any_position_is_harmless() {
        let mut rejected = 0;
        for sample in samples() {
            for at in 8..sample.len() {
                for giant in [&[0x7f, 0xff, 0xff, 0xff][..], &[0xff, 0xff, 0xff, 0xff, 0x0f]] {
                    rejected += usize::from(!attempt(&[&sample[..at], giant, &sample[at..]].concat()));
                }
            }
        }
        assert!(rejected > 10_000, "{rejected}");
    }

    #[test]
    fn guide_lists_the_supported_versions() {
        for api in APIS {
            let row = format!("| {:?} | {} to {} |", api.key, api.versions.start(), api.versions.end());
            assert!(include_str!("../README.md").contains(&row), "{row}");
        }
    }
}
