//! The owner of a stream, and a thread that closes its gate, on real threads.
//!
//! The simulator runs their steps in turn. These tests check the instructions that the compiler makes of them.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::engine::owned::{OwnedRing, RingEvent};
use crate::log::bundle::Bundle;
use crate::wire::client::Outcome;

const STREAM: ShardId = ShardId(0);
const EPOCH: Epoch = Epoch(1);

/// A port and a ring that never hold an entry.
#[derive(Debug)]
struct Unused;

impl StreamPort for Unused {
    type Ring = Unused;

    fn send(&mut self, _: ShardId, _: Stamp, _: &[u8]) -> Option<u64> {
        unreachable!("the test sends nothing")
    }

    fn send_bundle(&mut self, _: Bundle<'_>) -> Option<u64> {
        unreachable!("the test sends nothing")
    }

    fn poll(&mut self, _: impl FnMut(u64, Outcome)) {}

    fn wake_sealer_for_outcome(&mut self, _: bool) -> bool {
        false
    }

    fn has_ended(&self) -> bool {
        false
    }
}

impl OwnedRing for Unused {
    type Place = ();

    fn poll(&mut self, _: impl FnMut(RingEvent<()>)) {}

    fn has_ended(&self) -> bool {
        false
    }

    fn is_consumed(&self) -> bool {
        true
    }

    fn copy(&self, (): (), _: &mut Vec<u8>) -> bool {
        unreachable!("the ring reports no record")
    }

    fn release(&mut self, (): ()) {}
}

fn spin(turns: u32) {
    (0..turns).for_each(|_| core::hint::spin_loop());
}

/// The notice that parks a stream promises far after the clock. A record that followed it would be rejected, while the
/// watermark reported it as safe.
#[test]
fn owner_publishes_no_record_once_a_notice_may_pass_its_closed_gate() {
    const CLOSINGS: u32 = 200_000;
    let options = StreamOptions { streams: 1, buffer_bytes: 64, log_room_bytes: 64, parking_span: 16 };
    let streams = StreamSet::new([Unused], options);
    streams.own(STREAM, |_| {}).unwrap();
    streams.set_ring(STREAM, Unused, 1);
    streams.open(EPOCH);
    let records = CachePadded::new(AtomicU64::new(0));
    let is_over = CachePadded::new(AtomicBool::new(false));
    let (mut notices, mut overtaken) = (0, 0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                if streams.begin_draw(STREAM, EPOCH).is_some() {
                    spin(16);
                    records.fetch_add(1, Ordering::Relaxed);
                    streams.end_draw(STREAM);
                    spin(16);
                }
            }
        });
        for closing in 0.. {
            streams.open_gate(STREAM, EPOCH).unwrap();
            spin(closing % 64);
            streams.with_port(0, |entries| {
                streams.close_gate(0);
                if streams.may_pass_ring(0, entries) {
                    let before = records.load(Ordering::Relaxed);
                    spin(64);
                    notices += 1;
                    overtaken += records.load(Ordering::Relaxed) - before;
                }
            });
            if closing >= CLOSINGS && notices > 0 && records.load(Ordering::Relaxed) > 0 {
                break;
            }
        }
        is_over.store(true, Ordering::Relaxed);
    });
    assert_eq!(overtaken, 0, "records that followed one of {notices} notices");
}
