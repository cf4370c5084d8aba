#![allow(clippy::unwrap_used)]

use alloc::vec;
use alloc::vec::Vec;

use super::*;

fn header(index: u64, payload: &[u8]) -> RecordHeader {
    RecordHeader {
        payload_crc: payload_crc(payload),
        len_bytes: payload.len() as u32,
        shard: 3,
        term: 7,
        index,
        timestamp: 11,
        kind: RecordKind::Data as u8,
        ..RecordHeader::default()
    }
}

fn encoded(header: RecordHeader, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0xAA; span_bytes(payload.len())];
    assert_eq!(encode(header, payload, &mut bytes), bytes.len());
    bytes
}

fn encode_entries(indices: core::ops::Range<u64>) -> Vec<u8> {
    indices.flat_map(|index| encoded(header(index, b"some bytes"), b"some bytes")).collect()
}

#[test]
fn encoded_record_decodes_to_the_same_record() {
    for payload in [&b""[..], b"a", b"12345678", &[9; 1000], &[1; ENTRY_PAYLOAD_BYTES_MAX]] {
        let bytes = encoded(header(5, payload), payload);
        let (record, span) = decode(&bytes).unwrap();
        assert_eq!(span, bytes.len());
        assert_eq!(record.payload, payload);
        assert_eq!(record.header.id(), EntryId { term: Term(7), index: Index(5) });
        assert_eq!((record.header.timestamp, record.header.shard), (11, 3));
    }
}

#[test]
fn every_flipped_bit_and_every_cut_is_noticed() {
    let bytes = encoded(header(5, b"thirteen byte"), b"thirteen byte");
    for bit in 0..bytes.len() * 8 {
        let mut broken = bytes.clone();
        broken[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&broken).is_err(), "bit {bit}");
    }
    for cut in 0..bytes.len() {
        assert!(decode(&bytes[..cut]).is_err(), "cut at {cut}");
    }
}

#[test]
fn a_header_with_a_good_checksum_and_bad_fields_is_refused() {
    let refused = |change: fn(&mut RecordHeader)| {
        let mut header = header(5, b"");
        change(&mut header);
        header.header_crc = header_crc(bytemuck::cast_ref(&header));
        decode(bytemuck::bytes_of(&header)).unwrap_err()
    };
    assert_eq!(refused(|h| h.kind = 0), RecordError::Field("kind"));
    assert_eq!(refused(|h| h.kind = 8), RecordError::Field("kind"));
    assert_eq!(refused(|h| h.kind = RecordKind::Members as u8), RecordError::Field("len_bytes"));
    assert_eq!(refused(|h| h.flags = 4), RecordError::Field("flags"));
    assert_eq!(refused(|h| h.reserved = 1), RecordError::Field("reserved"));
    assert_eq!(refused(|h| h.index = 0), RecordError::Field("index"));
    assert_eq!(refused(|h| h.term = 0), RecordError::Field("term"));
    assert_eq!(refused(|h| h.kind = RecordKind::Vote as u8), RecordError::Field("index"));
    assert_eq!(refused(|h| (h.kind, h.serial) = (RecordKind::Release as u8, 5)), RecordError::Field("serial"));
    assert_eq!(refused(|h| h.len_bytes = u32::MAX), RecordError::Field("len_bytes"));
    assert_eq!(refused(|h| h.len_bytes = 1), RecordError::Truncated);
    assert_eq!(refused(|h| (h.kind, h.flags) = (RecordKind::Noop as u8, FLAG_MORE)), RecordError::Field("flags"));
    assert_eq!(refused(|h| (h.kind, h.flags) = (RecordKind::Control as u8, FLAG_MORE)), RecordError::Field("flags"));
}

#[test]
fn a_vote_is_a_record() {
    for candidate in [None, Some(NodeId(4)), Some(NodeId(u32::MAX))] {
        let vote = Vote { term: Term(9), candidate };
        let bytes = encoded(RecordHeader::vote(ShardId(2), vote), b"");
        let (record, _) = decode(&bytes).unwrap();
        assert_eq!(record.header.kind(), Some(RecordKind::Vote));
        assert_eq!(record.header.as_vote(), vote);
    }
}

#[test]
fn an_appends_records_are_consecutive_and_of_one_shard_and_term() {
    let good = encode_entries(4..9);
    let summary = check_append(&good, ShardId(3), Index(4)).unwrap();
    let last = EntryId { term: Term(7), index: Index(8) };
    assert_eq!(summary, AppendSummary { term: Term(7), count: 5, last });

    assert_eq!(check_append(&good, ShardId(2), Index(4)), Err(RecordError::Field("shard")));
    assert_eq!(check_append(&good, ShardId(3), Index(5)), Err(RecordError::Field("index")));
    assert_eq!(check_append(&[], ShardId(3), Index(4)), Err(RecordError::Truncated));
    assert_eq!(check_append(&good[..good.len() - 1], ShardId(3), Index(4)), Err(RecordError::Truncated));
    let gap = [encode_entries(4..5), encode_entries(6..7)].concat();
    assert_eq!(check_append(&gap, ShardId(3), Index(4)), Err(RecordError::Field("index")));
    let other_term = [encode_entries(4..5), encoded(RecordHeader { term: 8, ..header(5, b"x") }, b"x")].concat();
    assert_eq!(check_append(&other_term, ShardId(3), Index(4)), Err(RecordError::Field("term")));
    let vote = encoded(RecordHeader::vote(ShardId(3), Vote::default()), b"");
    assert_eq!(check_append(&vote, ShardId(3), Index(0)), Err(RecordError::Field("kind")));
    let mut end = encoded(header(u64::MAX, b"x"), b"x");
    assert_eq!(check_append(&end, ShardId(3), Index(u64::MAX)), Err(RecordError::Field("index")));
    end[70] ^= 1;
    assert!(check_append(&end, ShardId(3), Index(u64::MAX)).is_err());
}
