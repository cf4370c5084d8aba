//! Segments in every released format version, as the release wrote them.
//!
//! Each file ends at the segment's last byte that is not zero. If `PLIMSOLL_REWRITE_FORMATS` is set, the tests rewrite
//! the files. Review the diff: a changed format needs a new version.

use super::*;
use crate::log::bundle::{BUNDLE_SESSION, Bundle, BundleHead, pack};
use crate::log::record::{FLAG_BUNDLE, FLAG_CONTINUES, FLAG_MORE, WRITER_SESSION, WriterState};
use crate::types::Stamp;
use crate::watermark::epochs::Registry;
use crate::watermark::{ControlRecord, StreamBase};

const V1: &[u8] = include_bytes!("../../../tests/formats/v1/segment-0.bin");
const V1_WITH_TAILS: &[u8] = include_bytes!("../../../tests/formats/v1-tails/segment-0.bin");
const V2: &[u8] = include_bytes!("../../../tests/formats/v2/segment-0.bin");
const V4: &[u8] = include_bytes!("../../../tests/formats/v4/segment-0.bin");
const V5: &[u8] = include_bytes!("../../../tests/formats/v5/segment-0.bin");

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

fn open_shard_0(image: Image) -> Log<MemDisk> {
    let options = LogOptions { lane: LaneId(0), shards: vec![ShardId(0)], ..options() };
    Log::open(MemDisk::with(image, 512, SEGMENT_BYTES), BufferPool::new(4), options).unwrap().0
}

/// Writes a base that has declared 4 streams, a declaration of 8 streams, and bundles of every form.
fn write_bundled_sample() -> Vec<u8> {
    let mut log = open_shard_0(Image::default());
    log.writer_mut().expect_bundles();
    let register = ControlRecord::Register { stream: ShardId(0) };
    let mut base = StreamBase { scanned: Index(40), last_used: Index(40), ..StreamBase::default() };
    let registry = base.registry.insert(Registry::default());
    registry.declare_bundles(4);
    registry.apply(&register, &base.position);
    base.position.apply(&ControlRecord::Open { floor: Stamp::ZERO });
    let mut state = Vec::new();
    base.encode(&mut state);
    log.restart_after(ShardId(0), id(2, 40), BaseContent { members: None, state: &state });
    let entries: [(RecordKind, u8, u64, u64, &[u8]); 6] = [
        (RecordKind::Control, 0, 0, 8, b""),
        (RecordKind::Data, 0, 4, 3 << 32, &pack(&[(7, b"a"), (0, b"12345678"), (2, b"123456789")])),
        (RecordKind::Data, 0, 5, 1 << 32, &pack(&[(1, b"b")])),
        (RecordKind::Data, 0, 6, 5, b"alone"),
        (RecordKind::Data, FLAG_MORE, 7, 6, b"in "),
        (RecordKind::Data, FLAG_CONTINUES, 7, 6, b"parts"),
    ];
    for (index, (kind, flags, timestamp, serial, payload)) in (41..).zip(entries) {
        let session = if kind == RecordKind::Data { BUNDLE_SESSION } else { register.encode().1 };
        let stamped =
            NewEntry { timestamp: Timestamp(timestamp), epoch: Epoch(0), ..new_entry(0, id(2, index), payload) };
        log.append(NewEntry { kind, flags: flags | FLAG_BUNDLE, session, serial, ..stamped }, payload);
    }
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
    log.entries().pieces(ShardId(1), Index(2), 1, &mut pieces);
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
    assert_eq!((log.shard(ShardId(1)).released(), shards[0].committed), (Index(1), Index(1)));
}

#[test]
fn a_file_of_version_4_opens() {
    let (mut log, shards) = open(image(V4), &BufferPool::new(4)).unwrap();
    assert!(log.has_writers());
    assert_eq!(
        (shards[1].before, WriterState::of_base(log.shard(ShardId(4)).base_state())),
        (id(2, 40), writer_state(7, 31))
    );
    let states = [1, 2, 3].map(|index| {
        while log.span(ShardId(1), Index(index), 1 << 20) == Span::Fetching {
            poll(&mut log);
        }
        WriterState::of_entry(&log.entries().peek(ShardId(1), Index(index)).unwrap()).unwrap()
    });
    assert_eq!(states, [WriterState::Plain, writer_state(1, 0), writer_state(1, 1)]);
}

#[test]
fn a_file_of_version_5_opens() {
    let mut log = open_shard_0(image(V5));
    assert_eq!(log.writer().written_format(), 5);
    let registry = StreamBase::decode(log.shard(ShardId(0)).base_state()).unwrap().registry.unwrap();
    assert_eq!((registry.bundled_streams(), registry.floor(ShardId(0))), (4, Some(Stamp::ZERO)));
    while log.span(ShardId(0), Index(41), 1 << 20) == Span::Fetching {
        poll(&mut log);
    }
    let mut pieces = Vec::new();
    log.entries().pieces(ShardId(0), Index(41), 6, &mut pieces);
    let mut entries = pieces.into_iter().flat_map(record::records).map(Result::unwrap);
    let declaration = entries.next().unwrap().header;
    assert_eq!(ControlRecord::decode(&declaration), Ok(Some(ControlRecord::Register { stream: ShardId(0) })));
    assert_eq!(declaration.declared_streams(), Some(8));
    let mut found = Vec::new();
    let mut payload = Vec::new();
    for entry in entries {
        let header = entry.header;
        assert!(header.is_bundle() && header.session == BUNDLE_SESSION);
        payload.extend(entry.payload);
        if header.flags & FLAG_MORE == 0 {
            let head = BundleHead::decode(Stamp::new(Epoch(header.epoch), Timestamp(header.timestamp)), header.serial);
            let transactions = Bundle::check(head.unwrap(), &payload, 8).unwrap().transactions();
            found.extend(transactions.map(|it| (it.stream.0, it.stamp.timestamp.0, it.bytes.to_vec())));
            payload.clear();
        }
    }
    let expected =
        [(7, 2, "a"), (0, 3, "12345678"), (2, 4, "123456789"), (1, 5, "b"), (5, 6, "alone"), (6, 7, "in parts")];
    assert_eq!(found, expected.map(|(stream, timestamp, text)| (stream, timestamp, text.as_bytes().to_vec())));
}

#[test]
fn replicated_bundle_raises_the_version_for_good() {
    let mut log = new_log();
    let header = RecordHeader { shard: 1, term: 1, index: 1, kind: RecordKind::Data as u8, ..RecordHeader::default() };
    log.append_replicated(ShardId(1), &encode_record(RecordHeader { flags: FLAG_BUNDLE, ..header }, b"alone"));
    submit_and_poll(&mut log);
    assert_eq!(open(close(log), &BufferPool::new(4)).unwrap().0.writer().written_format(), 5);
}

#[test]
fn the_same_is_written_as_in_released_versions() {
    check_sample("v1-tails", &write_sample(), V1_WITH_TAILS);
    check_sample("v2", &write_circular_sample(), V2);
    check_sample("v4", &write_numbered_sample(), V4);
    check_sample("v5", &write_bundled_sample(), V5);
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
        assert_eq!(
            (log.shard(rewrite::QUIET).released(), log.shard(rewrite::QUIET).members_index()),
            (Index(1), Index(3))
        );
        assert_eq!(read_all(&mut log, 4, 1 << 20), entries, "with indexes: {has_indexes}");
        let at = crate::log::format::index::index_offset(SEGMENT_BYTES) as usize;
        image.0.values_mut().for_each(|segment| segment[at..].fill(0));
    }
}
