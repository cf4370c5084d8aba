//! Tests of the reader against scripted nodes that serve a log.

use super::*;
use crate::client::records::Cursor;
use crate::log::record::{FLAG_CONTINUES, FLAG_MORE, RecordHeader, RecordKind as EntryKind};
use crate::log::tests::encode_record;

fn entry(index: u64, term: u64, kind: EntryKind, more: bool, payload: &[u8]) -> Vec<u8> {
    entry_with(index, term, kind, if more { FLAG_MORE } else { 0 }, payload)
}

fn further(index: u64, term: u64, more: bool, payload: &[u8]) -> Vec<u8> {
    let flags = if more { FLAG_MORE } else { 0 } | FLAG_CONTINUES;
    entry_with(index, term, EntryKind::Data, flags, payload)
}

fn entry_with(index: u64, term: u64, kind: EntryKind, flags: u8, payload: &[u8]) -> Vec<u8> {
    let (timestamp, kind) = (100 + index, kind as u8);
    entry_of(RecordHeader { term, index, timestamp, kind, flags, ..RecordHeader::default() }, payload)
}

/// Encodes an entry of shard 1.
pub(super) fn entry_of(header: RecordHeader, payload: &[u8]) -> Vec<u8> {
    encode_record(RecordHeader { shard: 1, ..header }, payload)
}

/// Answers reads from these entries, two at a time.
fn serve_reads(mut end: FakeConnection, entries: Vec<Vec<u8>>) {
    while let Some(asked) = end.next_or_closed() {
        // A reader asks for the status if its own node is slow.
        let ReceivedRequest::Read { request, from, .. } = asked else { continue };
        let commit = Index(entries.len() as u64);
        let batch: Vec<&Vec<u8>> = entries.iter().skip(from.0 as usize - 1).take(2).collect();
        let next = Index(from.0 + batch.len() as u64);
        let body: Vec<u8> = batch.into_iter().flatten().copied().collect();
        end.reply(&Reply::Records { request, next, commit, records: &[] }, &body);
    }
}

impl FakeConnection {
    pub(super) fn next_or_closed(&mut self) -> Option<ReceivedRequest> {
        while self.asked.is_empty() && self.stream.peek(&mut [0]).unwrap_or(0) > 0 {
            self.receive();
        }
        self.asked.pop_front()
    }
}

/// Reads all records from `from` on. Returns the first index, the last index and the payload of each.
fn read_all(entries: Vec<Vec<u8>>, from: u64) -> Result<Vec<(u64, u64, Vec<u8>)>, ClientError> {
    let one = fake(1);
    let members = [one.member];
    let node = play(one, move |end, _| serve_reads(end, entries));
    let mut reader = Reader::open(options(&members), NodeId(1), ShardId(1), Index(from)).unwrap();
    let mut read = Vec::new();
    let outcome = loop {
        match reader.next_record(Duration::ZERO) {
            Ok(Some(it)) => {
                assert_eq!(it.timestamp.0, 100 + it.id.index.0);
                read.push((it.first.0, it.id.index.0, it.payload.to_vec()));
            }
            Ok(None) => break Ok(read),
            Err(error) => break Err(error),
        }
    };
    drop(reader);
    node.join().unwrap();
    outcome
}

fn log_with_parts() -> Vec<Vec<u8>> {
    vec![
        entry(1, 1, EntryKind::Noop, false, b""),
        entry(2, 1, EntryKind::Data, false, b"one"),
        entry(3, 1, EntryKind::Data, true, b"tw"),
        further(4, 1, true, b"o-par"),
        further(5, 1, false, b"ts"),
        entry(6, 1, EntryKind::Data, true, b"begun by a leader that was lost"),
        entry(7, 2, EntryKind::Noop, false, b""),
        entry(8, 2, EntryKind::Data, false, b"three"),
        entry(9, 2, EntryKind::Data, true, b"begun by a leader"),
        further(10, 2, true, b"that broke it off and went on"),
        entry(11, 2, EntryKind::Data, false, b"four"),
    ]
}

#[test]
fn a_reader_gives_whole_records() {
    let whole =
        [(2, 2, b"one".to_vec()), (3, 5, b"two-parts".to_vec()), (8, 8, b"three".to_vec()), (11, 11, b"four".to_vec())];
    for from in 0..=12 {
        let expected: Vec<_> = whole.iter().filter(|(_, last, _)| *last >= from).cloned().collect();
        assert_eq!(read_all(log_with_parts(), from).unwrap(), expected, "from {from}");
    }
}

#[test]
fn reader_continues_where_a_log_begins_inside_a_record() {
    let (client, node) = connect(options(&[]), |mut end, _| {
        while let Some(asked) = end.next_or_closed() {
            match asked {
                ReceivedRequest::Read { request, from: Index(from @ 4..), .. } => {
                    let body = log_with_parts()[from as usize - 1..].concat();
                    end.reply(&Reply::Records { request, next: Index(12), commit: Index(11), records: &[] }, &body);
                }
                ReceivedRequest::Read { .. } => end.outcome(&asked, wire::Outcome::Compacted { first: Index(4) }),
                _ => {}
            }
        }
    });
    let mut reader = Reader::of_any(client, ShardId(1), Index(5)).unwrap();
    let first = reader.next_record(Duration::ZERO).unwrap_err().first_index().unwrap();
    reader.seek(first);
    assert_eq!(reader.next_record(Duration::ZERO).unwrap().unwrap().payload, b"three");
    finish(reader, [node]);
}

#[test]
fn reader_rejects_damaged_entries() {
    for (at, byte) in [(1, 64), (1, 20), (4, 65), (2, 3)] {
        let mut entries = log_with_parts();
        entries[at][byte] ^= 1;
        let error = read_all(entries, 1).unwrap_err();
        assert!(matches!(error, ClientError::Malformed { node: NodeId(1), .. }), "{error}");
    }
    let mut entries = log_with_parts();
    entries.remove(3);
    let error = read_all(entries, 1).unwrap_err().to_string();
    assert!(error.contains("record 5 of shard 1 instead of 4"), "{error}");
}

/// Two scripted nodes, and a reader that may use both and starts with the first.
fn reader_of_two(
    first: impl FnOnce(FakeConnection, TcpListener) + Send + 'static,
    second: impl FnOnce(FakeConnection, TcpListener) + Send + 'static,
) -> (Reader, [JoinHandle<()>; 2]) {
    let (one, two) = (fake(1), fake(2));
    let members = [one.member, two.member];
    let nodes = [play(one, first), play(two, second)];
    let mut reader = Reader::open_any(options(&members), ShardId(1), Index(1)).unwrap();
    reader.nodes.sort();
    (reader, nodes)
}

fn payloads(reader: &mut Reader) -> Vec<Vec<u8>> {
    let next = || reader.next_record(Duration::ZERO).unwrap().map(|record| record.payload.to_vec());
    core::iter::from_fn(next).collect()
}

#[test]
fn reader_switches_nodes_after_damaged_data() {
    let mut damaged = log_with_parts();
    // The second part of a record in three parts.
    damaged[3][64] ^= 1;
    let (mut reader, nodes) =
        reader_of_two(|end, _listener| serve_reads(end, damaged), |end, _listener| serve_reads(end, log_with_parts()));
    assert_eq!(payloads(&mut reader), [&b"one"[..], b"two-parts", b"three", b"four"]);
    assert_eq!(reader.node(), NodeId(2));
    finish(reader, nodes);
}

/// Regression: the reader kept the damaged reply, and every call reported it again.
#[test]
fn reader_retries_after_reporting_damage() {
    let one = fake(1);
    let members = [one.member];
    let node = play(one, |mut end, _listener| {
        let whole = entry(1, 1, EntryKind::Data, false, b"one");
        let mut damaged = whole.clone();
        damaged[64] ^= 1;
        for answer in [damaged, whole] {
            let ReceivedRequest::Read { request, from: Index(1), .. } = end.next() else {
                panic!("unexpected request")
            };
            let (next, commit) = (Index(2), Index(1));
            end.reply(&Reply::Records { request, next, commit, records: &[] }, &answer);
        }
        end.wait_until_closed();
    });
    let mut reader = Reader::open(options(&members), NodeId(1), ShardId(1), Index(1)).unwrap();
    let error = reader.next_record(Duration::ZERO).unwrap_err();
    assert!(matches!(error, ClientError::Malformed { .. }), "{error}");
    assert_eq!(reader.next_record(Duration::ZERO).unwrap().unwrap().payload, b"one");
    finish(reader, [node]);
}

/// Regression: a node that was behind answered first, and the reader took its records for all.
#[test]
fn a_confirmed_reader_does_not_end_before_everything_was_read() {
    let (mut reader, nodes) = reader_of_two(
        |mut end, _listener| {
            let mut asked = end.next();
            // The search for the leader begins at the node that has greeted first.
            if matches!(asked, ReceivedRequest::ReadIndex { .. }) {
                end.outcome(&asked, wire::Outcome::NotLeader { leader: Some(NodeId(2)) });
                asked = end.next();
            }
            let ReceivedRequest::Read { request, from: Index(1), .. } = asked else { panic!("{asked:?}") };
            let entries = log_with_parts()[..2].concat();
            let (next, commit) = (Index(3), Index(2));
            end.reply(&Reply::Records { request, next, commit, records: &[] }, &entries);
            // The node gets no further records and dies.
            let ReceivedRequest::Read { from: Index(3), wait: true, .. } = end.next() else {
                panic!("the reader gave up")
            };
        },
        |mut end, _listener| {
            let asked = end.next();
            assert!(matches!(asked, ReceivedRequest::ReadIndex { .. }), "{asked:?}");
            end.reply(&Reply::ReadIndex { request: asked.request(), index: Index(11) }, &[]);
            serve_reads(end, log_with_parts());
        },
    );
    assert_eq!(reader.confirm(PATIENCE), Ok(Index(11)));
    assert_eq!(payloads(&mut reader), [&b"one"[..], b"two-parts", b"three", b"four"]);
    finish(reader, nodes);
}

/// Regression: a call without wait took the answer to an earlier read for its own, and blocked until the deadline.
#[test]
fn read_without_wait_ignores_the_parked_read() {
    let one = fake(1);
    let members = [one.member];
    let node = play(one, |mut end, _listener| {
        let waiting = end.next();
        let ReceivedRequest::Read { from, wait: true, .. } = waiting else { panic!("{waiting:?}") };
        let asked = end.next();
        let ReceivedRequest::Read { request, wait: false, .. } = asked else { panic!("{asked:?}") };
        end.reply(&Reply::Records { request, next: from, commit: Index(0), records: &[] }, &[]);
        let request = waiting.request();
        let bytes = entry(1, 1, EntryKind::Data, false, b"at last");
        end.reply(&Reply::Records { request, next: Index(2), commit: Index(1), records: &bytes }, &bytes);
        end.wait_until_closed();
    });
    let mut reader = Reader::open(options(&members), NodeId(1), ShardId(1), Index(1)).unwrap();
    assert!(reader.next_record(Duration::from_millis(1)).unwrap().is_none());
    assert!(reader.next_record(Duration::ZERO).unwrap().is_none());
    assert_eq!(reader.next_record(PATIENCE).unwrap().unwrap().payload, b"at last");
    finish(reader, [node]);
}

/// One of two nodes is down, and the other has dropped the first entries.
#[test]
fn reader_learns_the_first_index_although_a_node_is_down() {
    let (mut reader, nodes) = reader_of_two(
        |mut end, _listener| {
            while let Some(asked) = end.next_or_closed() {
                let ReceivedRequest::Read { request, .. } = asked else { panic!("{asked:?}") };
                end.reply(
                    &Reply::Outcome { request, outcome: crate::wire::client::Outcome::Compacted { first: Index(9) } },
                    &[],
                );
            }
        },
        |end, listener| drop((end, listener)),
    );
    let error = reader.next_record(Duration::ZERO).unwrap_err();
    let first = error.first_index();
    drop(reader);
    drop(nodes);
    assert_eq!(first, Some(Index(9)), "{error}");
}

/// A checkpoint need not cover the last entry if it is a leader's no-op. The log may have dropped that.
#[test]
fn reader_passes_dropped_entries_that_are_empty() {
    let entry = &log_with_parts()[3];
    let mut cursor = Cursor::new(ShardId(1), Index(2));
    cursor.refill(&[], Index(4));
    assert_eq!(cursor.position(), Index(4));
    cursor.refill(entry, Index(5));
    assert!(cursor.advance().is_ok(), "entry 4 comes next");
    assert_eq!(cursor.position(), Index(5));
}
