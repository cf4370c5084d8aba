//! Streams with a port that lacks its memory.
#![allow(clippy::unwrap_used)]

use std::cell::Cell;
use std::rc::{Rc, Weak};

use super::*;
use crate::engine::bundles::tests::NoRing;
use crate::engine::stuck::gets_stuck;
use crate::engine::submits::SubmitPath;
use crate::log::bundle::Bundle;
use crate::wire::client::Outcome;

struct SparsePort {
    streams: Weak<StreamSet<SparsePort>>,
    requests: u64,
    /// The number of sent requests that the populator has seen. `None` unless it has found the port unlocked.
    seen: Rc<Cell<Option<u64>>>,
}

impl StreamPort for SparsePort {
    type Ring = NoRing;

    fn send(&mut self, _: ShardId, _: Stamp, _: &[u8]) -> Option<u64> {
        self.requests += 1;
        Some(self.requests)
    }

    fn send_bundle(&mut self, _: Bundle<'_>) -> Option<u64> {
        unreachable!("streams send no bundles")
    }

    fn poll(&mut self, _: impl FnMut(u64, Outcome)) {}

    fn wake_sealer_for_outcome(&mut self, _: bool) -> bool {
        false
    }

    fn populator(&self) -> Option<impl FnOnce() + use<>> {
        let streams = self.streams.upgrade()?;
        let seen = Rc::clone(&self.seen);
        Some(move || seen.set(streams.with_free_port(0, |entries| entries.buffer.port.requests)))
    }

    fn has_ended(&self) -> bool {
        false
    }
}

/// Populating takes milliseconds, and a locked port or an unsent record would hold up the watermark of all streams.
#[test]
fn first_record_leaves_and_unlocks_its_port_before_the_ring_is_populated() {
    let seen = Rc::new(Cell::new(None));
    let options = StreamOptions { streams: 1, buffer_bytes: 1 << 16, log_room_bytes: 1 << 16, parking_span: 16 };
    let streams = Rc::new_cyclic(|streams| {
        StreamSet::new([SparsePort { streams: Weak::clone(streams), requests: 0, seen: Rc::clone(&seen) }], options)
    });
    streams.open(Epoch(1));
    streams.submit(ShardId(0), Epoch(1), &[b"first"]).unwrap();
    assert_eq!(seen.get(), Some(1));
}

#[test]
fn port_that_stays_locked_counts_as_a_hung_submit() {
    let options = StreamOptions { streams: 1, buffer_bytes: 1 << 16, log_room_bytes: 1 << 16, parking_span: 16 };
    let port = SparsePort { streams: Weak::new(), requests: 0, seen: Rc::default() };
    let path = SubmitPath::Streams(StreamSet::new([port], options));
    path.open(Epoch(1));
    path.submit(ShardId(0), Epoch(1), &[b"first"]).unwrap();
    assert!(!gets_stuck(&path), "only the node is slow");
    assert!(path.sharded().unwrap().with_port(0, |_| gets_stuck(&path)));
}
