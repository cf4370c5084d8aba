//! Streams with a port that lacks its memory, and the rooms of owners.
#![allow(clippy::unwrap_used)]

use std::cell::Cell;
use std::rc::{Rc, Weak};

use super::*;
use crate::engine::buffer::ENTRIES_MAX;
use crate::engine::stuck::gets_stuck;
use crate::engine::submits::SubmitPath;
use crate::log::bundle::Bundle;
use crate::wire::client::Outcome;

const EPOCH: Epoch = Epoch(1);

struct SparsePort {
    streams: Weak<StreamSet<SparsePort>>,
    requests: u64,
    /// The number of sent requests that the populator has seen. `None` unless it has found the port unlocked.
    seen: Rc<Cell<Option<u64>>>,
}

impl StreamPort for SparsePort {
    fn send(&mut self, _: ShardId, _: Stamp, _: &[u8]) -> Option<u64> {
        self.requests += 1;
        Some(self.requests)
    }

    fn send_bundle(&mut self, _: Bundle<'_>) -> Option<u64> {
        unreachable!("streams send no bundles")
    }

    fn poll(&mut self, _: impl FnMut(u64, Outcome)) {}

    fn wake_sealer(&mut self) {}

    fn wake_sealer_for_outcome(&mut self, _: bool) -> bool {
        false
    }

    fn populator(&self) -> Option<impl FnOnce() + use<>> {
        let streams = self.streams.upgrade()?;
        let seen = Rc::clone(&self.seen);
        Some(move || seen.set(streams.with_free_port(0, |buffer| buffer.port.requests)))
    }

    fn has_ended(&self) -> bool {
        false
    }
}

/// Populating takes milliseconds, and a locked port or an unsent record would hold up the watermark of all streams.
#[test]
fn first_record_leaves_and_unlocks_its_port_before_the_ring_is_populated() {
    let seen = Rc::new(Cell::new(None));
    let options =
        StreamOptions { streams: 1, buffer_bytes: 1 << 16, owned_bytes: 0, log_room_bytes: 1 << 16, parking_span: 16 };
    let streams = Rc::new_cyclic(|streams| {
        StreamSet::new([SparsePort { streams: Weak::clone(streams), requests: 0, seen: Rc::clone(&seen) }], options)
    });
    streams.open(EPOCH);
    streams.submit(SubmittingThread::AnyThread, ShardId(0), EPOCH, &[b"first"]).unwrap();
    assert_eq!(seen.get(), Some(1));
}

#[test]
fn port_that_stays_locked_counts_as_a_hung_submit() {
    let options =
        StreamOptions { streams: 1, buffer_bytes: 1 << 16, owned_bytes: 0, log_room_bytes: 1 << 16, parking_span: 16 };
    let port = SparsePort { streams: Weak::new(), requests: 0, seen: Rc::default() };
    let path = SubmitPath::Streams(StreamSet::new([port], options));
    path.open(EPOCH);
    path.submit(SubmittingThread::AnyThread, ShardId(0), EPOCH, &[b"first"], crate::engine::port::Burst::MayEnd)
        .unwrap();
    assert!(!gets_stuck(&path), "only the node is slow");
    assert!(path.sharded().unwrap().with_port(0, |_| gets_stuck(&path)));
}

/// A port that keeps the records of its requests, and answers only when the test says so.
#[derive(Default)]
struct RecordingPort {
    sent: Vec<Vec<u8>>,
    outcomes: Vec<(u64, Outcome)>,
}

impl StreamPort for RecordingPort {
    fn send(&mut self, _: ShardId, _: Stamp, record: &[u8]) -> Option<u64> {
        self.sent.push(record.to_vec());
        Some(self.sent.len() as u64 - 1)
    }

    fn send_bundle(&mut self, _: Bundle<'_>) -> Option<u64> {
        unreachable!("streams send no bundles")
    }

    fn poll(&mut self, mut each: impl FnMut(u64, Outcome)) {
        for (request, outcome) in self.outcomes.drain(..) {
            each(request, outcome);
        }
    }

    fn wake_sealer(&mut self) {}

    fn wake_sealer_for_outcome(&mut self, _: bool) -> bool {
        false
    }

    fn has_ended(&self) -> bool {
        false
    }
}

/// Returns open streams that share one port. Stream 0 has an owner.
fn streams_of_one_port(streams: u32, buffer_bytes: usize) -> StreamSet<RecordingPort> {
    let options = StreamOptions { streams, buffer_bytes, owned_bytes: 0, log_room_bytes: usize::MAX, parking_span: 16 };
    let streams = StreamSet::new([RecordingPort::default()], options);
    streams.own(ShardId(0)).unwrap();
    streams.open(EPOCH);
    streams
}

/// Rejects all requests, of which none has an outcome yet. Returns their number.
fn reject_all(streams: &StreamSet<RecordingPort>) -> usize {
    streams.with_port(0, |buffer| {
        let sent = buffer.port.sent.len();
        buffer.port.outcomes.extend((0..sent as u64).map(|request| (request, Outcome::LogFull)));
        sent
    })
}

/// Resubmits, and returns the records of the requests from `first` on.
fn resubmitted(streams: &StreamSet<RecordingPort>, first: usize) -> Vec<Vec<u8>> {
    assert!(streams.resubmit(0, EPOCH));
    streams.with_port(0, |buffer| buffer.port.sent[first..].iter().filter(|it| !it.is_empty()).cloned().collect())
}

#[test]
fn reserved_record_is_published_after_another_stream_has_filled_the_buffer() {
    let streams = streams_of_one_port(2, 10);
    streams.reserve(ShardId(0), EPOCH, 8).unwrap();
    for record in [b"first", b"other"] {
        streams.submit(SubmittingThread::AnyThread, ShardId(1), EPOCH, &[record]).unwrap();
    }
    streams.publish(ShardId(0), EPOCH, b"reserved").unwrap();
    assert_eq!(streams.reserve(ShardId(0), EPOCH, 1), Err(SubmitRefusal::Busy), "the limit has not grown");
    let sent = reject_all(&streams);
    assert_eq!(resubmitted(&streams, sent), [&b"first"[..], b"other", b"reserved"]);
}

#[test]
fn reserved_record_follows_the_records_that_were_rejected_meanwhile() {
    let streams = streams_of_one_port(1, 100);
    streams.submit(SubmittingThread::Owner, ShardId(0), EPOCH, &[b"first"]).unwrap();
    streams.reserve(ShardId(0), EPOCH, 8).unwrap();
    let sent = reject_all(&streams);
    streams.publish(ShardId(0), EPOCH, b"reserved").unwrap();
    assert_eq!(streams.reserve(ShardId(0), EPOCH, 1), Err(SubmitRefusal::Busy));
    assert_eq!(resubmitted(&streams, sent), [&b"first"[..], b"reserved"]);
}

#[test]
fn reserved_record_is_published_beyond_the_last_entry() {
    let streams = streams_of_one_port(2, 2 * ENTRIES_MAX);
    streams.reserve(ShardId(0), EPOCH, 1).unwrap();
    while streams.submit(SubmittingThread::AnyThread, ShardId(1), EPOCH, &[b"x"]).is_ok() {}
    streams.publish(ShardId(0), EPOCH, b"y").unwrap();
    assert_eq!(streams.with_port(0, |buffer| buffer.port.sent.len()), ENTRIES_MAX + 1);
    assert_eq!(streams.reserve(ShardId(0), EPOCH, 1), Err(SubmitRefusal::Busy));
}

#[test]
fn owner_enlarges_a_short_buffer_and_keeps_its_records() {
    let options = StreamOptions { streams: 1, buffer_bytes: 5, owned_bytes: 10, log_room_bytes: 10, parking_span: 16 };
    let streams = StreamSet::new([RecordingPort::default()], options);
    streams.open(EPOCH);
    streams.submit(SubmittingThread::AnyThread, ShardId(0), EPOCH, &[b"first"]).unwrap();
    streams.own(ShardId(0)).unwrap();
    streams.submit(SubmittingThread::Owner, ShardId(0), EPOCH, &[b"owned"]).unwrap();
    assert_eq!(streams.reserve(ShardId(0), EPOCH, 1), Err(SubmitRefusal::Busy));
    let sent = reject_all(&streams);
    assert_eq!(resubmitted(&streams, sent), [b"first", b"owned"]);
}
