//! Segments in every released format version, as the release wrote them.
//!
//! Each file ends at the segment's last byte that is not zero. If `PLIMSOLL_REWRITE_FORMATS` is set, the tests rewrite
//! the files. Review the diff: a changed format needs a new version.

use super::*;
use crate::log::record::{WRITER_SESSION, WriterState};
use crate::types::Stamp;

const V1: &[u8] = include_bytes!("../../../tests/formats/v1/segment-0.bin");
const V1_WITH_TAILS: &[u8] = include_bytes!("../../../tests/formats/v1-tails/segment-0.bin");
const V2: &[u8] = include_bytes!("../../../tests/formats/v2/segment-0.bin");
const V4: &[u8] = include_bytes!("../../../tests/formats/v4/segment-0.bin");

fn image(bytes: &[u8]) -> Image {
    let mut image = Image::default();
    let mut segment = bytes.to_vec();
    segment.resize(SEGMENT_BYTES as usize, 0);
    image.0.insert(0, segment);
    image
}

/// Writes every kind of record, in batches of one and of several blocks.
fn write_sample() -> Vec<u8> {
    let mut log = new_log();
    log.append_vote(ShardId(1), vote(1, 2));
    log.append(NewEntry { kind: RecordKind::Noop, ..new_entry(1, id(1, 1), b"") }, b"");
    submit_and_poll(&mut log);
    log.append(NewEntry { flags: record::FLAG_MORE, ..new_entry(1, id(1, 2), b"first part, ") }, b"first part, ");
    log.append(NewEntry { flags: record::FLAG_CONTINUES, ..new_entry(1, id(1, 3), b"second part") }, b"second part");
    append(&mut log, 4, 1, &[0xAB; 700]);
    submit_and_poll(&mut log);
    log.truncate_after(ShardId(1), Index(2));
    log.append_replicated(ShardId(1), &records(1, 3, 3, &[b"of another leader".to_vec(), vec![]]));
    log.append_vote(ShardId(1), Vote { term: Term(4), candidate: None });
    submit_and_poll(&mut log);
    first_segment(&log)
}

fn first_segment(log: &Log<MemDisk>) -> Vec<u8> {
    let segment = &log.disk().image.0[&0];
    let end = segment.iter().rposition(|&byte| byte != 0).unwrap() + 1;
    segment[..end].to_vec()
}

/// Writes the records that only version 2 has.
fn write_circular_sample() -> Vec<u8> {
    let mut log = new_log();
    append_durably(&mut log, 1, 1, b"in version 1");
    log.append(NewEntry { kind: RecordKind::Release, serial: 1, ..new_entry(1, id(1, 2), b"") }, b"");
    log.restart_after(ShardId(4), id(2, 40), BaseContent { members: None, state: b"state" });
    append_durably(&mut log, 4, 2, b"after the base");
    first_segment(&log)
}

fn writer_state(generation: u32, number: u64) -> WriterState {
    WriterState::Numbered(Stamp::new(Epoch(generation), Timestamp(number)))
}

/// Writes the opening and a record of a writer, and the base of another shard with a writer.
fn write_numbered_sample() -> Vec<u8> {
    let mut log = new_log();
    append_durably(&mut log, 1, 1, b"in version 1");
    for (index, flags, payload) in [(2, record::FLAG_MORE, &b""[..]), (3, 0, b"record 1")] {
        let numbered = NewEntry { timestamp: Timestamp(1), epoch: Epoch(1), ..new_entry(1, id(1, index), payload) };
        log.append(NewEntry { flags, session: WRITER_SESSION, serial: 0, ..numbered }, payload);
    }
    let mut state = Vec::new();
    writer_state(7, 31).encode(&mut state);
    log.restart_after(ShardId(4), id(2, 40), BaseContent { members: None, state: &state });
    submit_and_poll(&mut log);
    first_segment(&log)
}

/// Compares a sample with the file of its version, or rewrites the file.
fn check_sample(version: &str, written: &[u8], expected: &[u8]) {
    if std::env::var_os("PLIMSOLL_REWRITE_FORMATS").is_some() {
        let path = alloc::format!("{}/tests/formats/{version}/segment-0.bin", env!("CARGO_MANIFEST_DIR"));
        std::fs::write(path, written).unwrap();
    }
    assert!(written == expected, "{version} has changed: {} bytes, were {}", written.len(), expected.len());
}

#[test]
fn files_of_version_1_open() {
    check_version_1(V1);
    check_version_1(V1_WITH_TAILS);
}

fn check_version_1(file: &[u8]) {
    let pool = BufferPool::new(4);
    let (mut log, shards) = open(image(file), &pool).unwrap();
    let summary = |shard: &RecoveredShard| (*shard.vote.get(), *shard.last.get(), shard.terms.clone());
    let none = Vote { term: Term(4), candidate: None };
    assert_eq!(summary(&shards[0]), (none, id(3, 4), vec![id(1, 1), id(3, 3)]));
    assert_eq!(summary(&shards[1]), (Vote::default(), id(1, 1), vec![id(1, 1)]));
    assert_eq!(summary(&shards[2]), (Vote::default(), EntryId::default(), vec![]));
    let expected = [(1, vec![]), (1, b"first part, ".to_vec()), (3, b"of another leader".to_vec()), (3, vec![])];
    assert_eq!(read_all(&mut log, 1, 1 << 20), expected);
    assert_eq!(read_all(&mut log, 4, 1 << 20), [(1, vec![0xAB; 700])]);

    while log.span(ShardId(1), Index(2), 1 << 20) == Span::Fetching {
        poll(&mut log);
    }
    let mut pieces = Vec::new();
    log.pieces(ShardId(1), Index(2), 1, &mut pieces);
    let header = record::decode(pieces[0]).unwrap().0.header;
    assert_eq!((header.timestamp, header.epoch, header.session, header.serial), (102, 3, 9, 2));
    assert_eq!(header.flags, record::FLAG_MORE);
}

#[test]
fn a_file_of_version_2_opens() {
    let pool = BufferPool::new(4);
    let (mut log, shards) = open(image(V2), &pool).unwrap();
    let summary = |shard: &RecoveredShard| (shard.before, *shard.last.get(), shard.terms.clone());
    assert_eq!(summary(&shards[0]), (id(0, 0), id(1, 2), vec![id(1, 1)]));
    assert_eq!(summary(&shards[1]), (id(2, 40), id(2, 41), vec![id(2, 41)]));
    assert_eq!(read_all(&mut log, 4, 1 << 20), [(2, b"after the base".to_vec())]);
    assert_eq!((log.released(ShardId(1)), shards[0].committed), (Index(1), Index(1)));
}

#[test]
fn a_file_of_version_4_opens() {
    let (mut log, shards) = open(image(V4), &BufferPool::new(4)).unwrap();
    assert!(log.has_writers());
    assert_eq!((shards[1].before, WriterState::of_base(log.base_state(ShardId(4)))), (id(2, 40), writer_state(7, 31)));
    let states = [1, 2, 3].map(|index| {
        while log.span(ShardId(1), Index(index), 1 << 20) == Span::Fetching {
            poll(&mut log);
        }
        WriterState::of_entry(&log.peek(ShardId(1), Index(index)).unwrap()).unwrap()
    });
    assert_eq!(states, [WriterState::Plain, writer_state(1, 0), writer_state(1, 1)]);
}

#[test]
fn the_same_is_written_as_in_released_versions() {
    check_sample("v1-tails", &write_sample(), V1_WITH_TAILS);
    check_sample("v2", &write_circular_sample(), V2);
    check_sample("v4", &write_numbered_sample(), V4);
}

/// Earlier releases write these fields of a vote as zero, and do not read them.
#[test]
fn stated_tails_change_only_two_fields_of_a_vote() {
    let records = |file: &[u8]| -> Vec<(usize, RecordHeader, Vec<u8>)> {
        let file = &image(file).0[&0];
        let found = (0..file.len()).step_by(8).filter_map(|at| Some((at, record::decode(&file[at..]).ok()?.0)));
        let without_tail = |header: RecordHeader| match header.kind() {
            Some(RecordKind::Vote) => RecordHeader { epoch: 0, session: 0, header_crc: 0, ..header },
            _ => header,
        };
        found.map(|(at, record)| (at, without_tail(record.header), record.payload.to_vec())).collect()
    };
    assert_eq!(records(V1).len(), 8);
    assert_eq!(records(V1_WITH_TAILS), records(V1));
}

/// The files are the segments 3 to 6 of a log that has rewritten entries. One of these segments has them in its index.
#[test]
fn files_of_version_3_open() {
    let path = |segment: u64| alloc::format!("{}/tests/formats/v3/segment-{segment}.bin", env!("CARGO_MANIFEST_DIR"));
    let (sample, entries) = rewrite::sample();
    if std::env::var_os("PLIMSOLL_REWRITE_FORMATS").is_some() {
        for (segment, bytes) in &sample.disk().image.0 {
            std::fs::write(path(*segment), bytes).unwrap();
        }
    }
    let mut image = Image((3..=6).map(|segment| (segment, std::fs::read(path(segment)).unwrap())).collect());
    for has_indexes in [true, false] {
        let (mut log, shards) = open(image.clone(), &BufferPool::new(4)).unwrap();
        assert_eq!((shards[1].before, *shards[1].last.get(), *shards[1].vote.get()), (id(1, 1), id(1, 6), vote(1, 2)));
        assert_eq!(log.shards.logs[1].rewritten_through(), Index(5));
        assert_eq!((log.released(rewrite::QUIET), log.members_index(rewrite::QUIET)), (Index(1), Index(3)));
        assert_eq!(read_all(&mut log, 4, 1 << 20), entries, "with indexes: {has_indexes}");
        let at = crate::log::format::index::index_offset(SEGMENT_BYTES) as usize;
        image.0.values_mut().for_each(|segment| segment[at..].fill(0));
    }
}
