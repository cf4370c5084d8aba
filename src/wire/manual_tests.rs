//! Holds the example and the numbers of `src/wire/clients.md` and `src/wire/nodes.md` against the decoders.
#![allow(clippy::unwrap_used)]

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Debug;

use super::client::{self, Outcome, Reply, Request, SubmitRequest};
use super::frame::{self, FrameBuilder, FrameKind};
use super::hello::{Extensions, Greeting, Hello, HelloError, Versions};
use super::{attach, peer};
use crate::log::record::{self, RecordKind};
use crate::types::{Acks, ClusterId, EntryId, Epoch, Index, LaneId, NodeId, ShardId, StoreId, Term, Timestamp, crc32c};

const CLIENT_PAGE: &str = include_str!("clients.md");
const NODE_PAGE: &str = include_str!("nodes.md");

const SESSION: u64 = 0x1122_3344_5566_7788;

/// Returns the frames of the client's example.
fn example() -> [Vec<u8>; 6] {
    let mut frames = Vec::new();
    for block in CLIENT_PAGE.split("```hex\n").skip(1) {
        let lines = block.lines().take_while(|line| *line != "```");
        let digits: String = lines.flat_map(|line| line.split('#').next().unwrap().split_whitespace()).collect();
        let bytes = (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap());
        frames.push(bytes.collect());
    }
    frames.try_into().expect("the example has six frames")
}

fn frame_of(kind: FrameKind, row: &[u8; 64], body: &[u8]) -> Vec<u8> {
    let mut head = FrameBuilder::new(kind);
    head.push(row, body.len());
    [head.finish(), body].concat()
}

#[test]
fn example_greetings_are_valid() {
    let [hello, welcome, ..] = example();
    let versions = Versions { wire_min: 2, wire_max: 4, format_max: 0 };
    let expected = Hello {
        store: StoreId(SESSION),
        extensions: Extensions { versions, ..Extensions::CLIENT },
        ..Hello::for_client(ClusterId::from_name("local"), LaneId(0), 0)
    };
    assert_eq!(hello, Greeting::Hello(expected).encode());

    let Ok(Greeting::Welcome(decoded)) = Greeting::decode(&welcome) else { panic!("no welcome") };
    assert_eq!((decoded.node, decoded.shards, decoded.lane, decoded.lanes), (NodeId(3), 8, LaneId(0), 1));
    assert_eq!(welcome, Greeting::Welcome(decoded).encode());
}

#[test]
fn example_appends_and_reads_a_record() {
    let [_, _, submit, outcome, read, answer] = example();
    let request = Request::Submit(SubmitRequest {
        request: 1,
        shard: ShardId(0),
        acks: Acks::Quorum,
        timestamp: Timestamp(0),
        epoch: Epoch(0),
        session: SESSION,
        serial: 1,
        payload_crc: crc32c(b"hello"),
        more_bytes: 0,
        term: Term(1),
        payload: b"hello"[..].into(),
    });
    assert_eq!(submit, frame_of(FrameKind::Request, &request.encode(), b"hello"));

    let id = EntryId { term: Term(1), index: Index(2) };
    let reply = Reply::Outcome { request: 1, outcome: Outcome::Committed { id, timestamp: Timestamp(0) } };
    assert_eq!(outcome, frame_of(FrameKind::Reply, &reply.encode(0), &[]));

    let request = Request::Read { request: 2, shard: ShardId(0), from: id.index, bytes_max: 65_536, wait: false };
    assert_eq!(read, frame_of(FrameKind::Request, &request.encode(), &[]));

    let records = &answer[96..];
    let reply = Reply::Records { request: 2, next: Index(3), commit: id.index, records };
    assert_eq!(answer, frame_of(FrameKind::Reply, &reply.encode(records.len()), records));
    let entries: Vec<_> = record::records(records).map(Result::unwrap).collect();
    let [entry] = &entries[..] else { panic!("{} entries", entries.len()) };
    assert_eq!((entry.header.id(), entry.header.kind()), (id, Some(RecordKind::Data)));
    assert_eq!((entry.header.session, entry.header.serial, entry.payload), (SESSION, 1, &b"hello"[..]));
}

/// Returns the numbers and names below a heading on both pages, in ascending order. Names keep only their letters.
///
/// A page lists them in the first two cells of a table's rows, or in its text, such as `4 *transfer*`.
fn documented(heading: &str) -> Vec<(u8, String)> {
    let mut names: Vec<(u8, String)> = Vec::new();
    for page in [CLIENT_PAGE, NODE_PAGE] {
        let Some((_, section)) = page.split_once(&format!("# {heading}\n")) else { continue };
        for line in section.lines().take_while(|line| !line.starts_with('#')) {
            if line.starts_with('|') {
                let cells: Vec<&str> = line.split('|').collect();
                names.extend(numbered_name(cells[1], cells[2]));
            } else {
                let parts: Vec<&str> = line.split('*').collect();
                for at in (1..parts.len()).step_by(2) {
                    names.extend(numbered_name(parts[at - 1], parts[at]));
                }
            }
        }
    }
    names.sort();
    names
}

/// Returns the number at the end of `text` with the letters of `name`, or `None` if `text` ends with no number.
fn numbered_name(text: &str, name: &str) -> Option<(u8, String)> {
    let number = text.split_whitespace().next_back()?.parse::<u8>().ok()?;
    Some((number, name.to_lowercase().replace([' ', '-'], "")))
}

/// Checks that the pages list exactly the numbers that `decode` knows, each with the name of its variant.
#[track_caller]
fn assert_listed(heading: &str, decode: impl Fn(u8) -> Option<String>) {
    let known: Vec<_> = (0..=u8::MAX).filter_map(|number| Some((number, decode(number)?))).collect();
    assert_eq!(documented(heading), known, "{heading}");
}

fn variant(value: impl Debug) -> String {
    format!("{value:?}").to_lowercase().chars().take_while(char::is_ascii_alphabetic).collect()
}

/// Returns a row that is zero, except for these bytes at these offsets.
fn row(bytes: &[(usize, u8)]) -> [u8; 64] {
    let mut row = [0; 64];
    for &(offset, byte) in bytes {
        row[offset] = byte;
    }
    row
}

fn with_reply<T>(row: &[u8; 64], body: &[u8], read: impl FnOnce(Reply<'_>) -> Option<T>) -> Option<T> {
    let frame = frame_of(FrameKind::Reply, row, body);
    let reply = client::decode_replies(&frame).ok()?.next()?;
    read(reply)
}

fn outcome(code: u8, extent: u8) -> Option<Outcome> {
    with_reply(&row(&[(0, 1), (1, code), (4, extent)]), &[], |reply| match reply {
        Reply::Outcome { outcome, .. } => Some(outcome),
        _ => None,
    })
}

#[test]
fn requests_are_listed() {
    assert_listed("Kinds of requests", |kind| {
        // Some kinds need a flag, a node or a payload.
        let forms: [(usize, &[u8]); 4] = [(8, b""), (1, b""), (40, b""), (52, b"x")];
        let decode = |row, body: &[u8]| client::decode_request(&row, body.into()).ok().map(variant);
        let backup = [0; size_of::<client::BackupRow>()];
        let [low, high, ..] = backup.len().to_le_bytes();
        let found = forms.into_iter().find_map(|(offset, body)| decode(row(&[(0, kind), (offset, 1)]), body));
        found.or_else(|| decode(row(&[(0, kind), (52, low), (53, high)]), &backup))
    });
    assert_listed("Stream requests", |flag| match client::decode_request(&row(&[(0, 6), (1, flag)]), b""[..].into()) {
        Ok(Request::Stream { command, .. }) => Some(variant(command)),
        _ => None,
    });
}

#[test]
fn replies_are_listed() {
    assert_listed("Kinds of replies", |kind| {
        // Some kinds need a code or a body.
        let list = "1=a:1";
        let addresses = Reply::Addresses { request: 0, list }.encode(list.len());
        let forms = [(row(&[]), ""), (row(&[(1, 1)]), ""), (addresses, list)];
        forms.into_iter().find_map(|(mut row, body)| {
            row[0] = kind;
            with_reply(&row, body.as_bytes(), |reply| Some(variant(reply)))
        })
    });
    assert_listed("Outcomes", |code| outcome(code, 0).map(variant));
    assert_listed("Reasons of busy", |extent| match outcome(3, extent)? {
        Outcome::Busy(reason) if reason as u8 == extent => Some(variant(reason)),
        _ => None,
    });
}

#[test]
fn frames_and_rejections_are_listed() {
    assert_listed("Kinds of frames", |kind| {
        let mut frame = frame_of(FrameKind::Hello, &row(&[]), &[]);
        frame[8] = kind;
        frame::restore_plain_header(&mut frame).unwrap();
        frame::decode(&frame).ok().map(|(kind, ..)| variant(kind))
    });
    assert_listed("Kinds of Raft messages", |kind| {
        let frame = frame_of(FrameKind::Peer, &row(&[(0, kind)]), &[]);
        let (_, message, _) = peer::decode(&frame).ok()?.next()?;
        Some(variant(message))
    });
    assert_listed("Rejects", |reason| {
        match Greeting::decode(&frame_of(FrameKind::Reject, &row(&[(0, reason), (8, 1), (16, 1)]), &[])) {
            Ok(Greeting::Reject(HelloError::NO_ROLE)) => Some("norole".into()),
            Ok(Greeting::Reject(HelloError::Unknown { .. })) => None,
            Ok(Greeting::Reject(error)) => Some(variant(error)),
            other => panic!("{other:?}"),
        }
    });
    assert_listed("Rejected attachments", |code| {
        let mut packet = attach::encode_reply(Ok(()));
        packet[4] = code;
        attach::decode_reply(&packet).ok()?.err().map(variant)
    });
}
