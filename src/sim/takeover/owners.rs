//! The threads that own a stream, and their rings.
//!
//! An owner stops between the steps of a submit, and the node takes the records of a ring at its own pace. So requests
//! through the stream's port overtake them unless the takeover prevents that.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use super::connection::{EngineConnection, SimPort};
use crate::engine::owned::{OwnedRing, RingEvent};
use crate::engine::streams::StreamSet;
use crate::sim::environment::Environment;
use crate::types::{Epoch, ShardId, Stamp};
use crate::wire::client::Outcome;

/// The replies to the ring of stream `s` carry this number plus `s` as their stream.
pub(super) const FIRST_RING: u32 = 128;

/// The ring of an owned stream. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct SimRing(Rc<RefCell<RingContent>>);

#[derive(Debug, Default)]
struct RingContent {
    /// The records that are not released.
    records: VecDeque<(Stamp, Vec<u8>)>,
    /// The numbers of records that were released, reported by a poll, and consumed by the node.
    released: u64,
    reported: u64,
    consumed: u64,
    outcomes: Vec<(u64, Outcome)>,
    /// Whether the node has left the ring, and whether the ring shows that. A killed node cannot close a ring.
    is_left: bool,
    has_ended: bool,
    /// The number of requests that the earlier rings of the stream have made.
    first_request: u64,
}

/// The step at which an owner has stopped.
#[derive(Debug)]
enum OwnerStep {
    Written(Epoch, Vec<u8>),
    Drawn(Stamp, Vec<u8>),
}

/// The thread that owns a stream, or has owned it.
#[derive(Debug)]
pub(super) struct SimOwner {
    stream: ShardId,
    ring: SimRing,
    /// The number of records that fit the ring.
    capacity: usize,
    step: Option<OwnerStep>,
    pub(super) is_owning: bool,
}

impl RingContent {
    fn published(&self) -> u64 {
        self.released + self.records.len() as u64
    }

    fn record(&self, number: u64) -> &(Stamp, Vec<u8>) {
        &self.records[(number - self.released) as usize]
    }
}

impl OwnedRing for SimRing {
    type Place = u64;

    fn poll(&mut self, mut each: impl FnMut(RingEvent<u64>)) {
        let mut ring = self.0.borrow_mut();
        for number in ring.reported..ring.published() {
            each(RingEvent::Published(ring.record(number).0, number));
        }
        ring.reported = ring.published();
        for (number, outcome) in ring.outcomes.drain(..) {
            each(RingEvent::Outcome(number, outcome));
        }
    }

    fn has_ended(&self) -> bool {
        self.0.borrow().has_ended
    }

    fn is_consumed(&self) -> bool {
        let ring = self.0.borrow();
        ring.consumed >= ring.reported
    }

    fn copy(&self, place: u64, into: &mut Vec<u8>) -> bool {
        into.extend_from_slice(&self.0.borrow().record(place).1);
        true
    }

    fn release(&mut self, place: u64) {
        let mut ring = self.0.borrow_mut();
        assert!(ring.has_ended || place < ring.consumed, "the node has consumed a record that is released");
        let count = (place + 1 - ring.released) as usize;
        ring.records.drain(..count);
        ring.released = place + 1;
    }
}

impl SimOwner {
    /// Creates the owner of a stream that has no ring yet.
    pub(super) fn new(env: &mut Environment, stream: ShardId) -> SimOwner {
        let owner = SimOwner {
            stream,
            ring: SimRing::default(),
            capacity: env.random.skewed(1, 40) as usize,
            step: None,
            is_owning: false,
        };
        owner.end_ring(true);
        owner
    }

    /// Takes the stream, or gives it back, unless the owner is within a submit.
    pub(super) fn toggle(&mut self, streams: &StreamSet<SimPort>) {
        if self.step.is_some() {
            return;
        }
        if self.is_owning {
            streams.disown(self.stream, |_| {});
        } else if streams.own(self.stream, |_| ()).expect("the stream has no other owner").is_none() {
            self.end_ring(true);
        }
        self.is_owning = !self.is_owning;
    }

    pub(super) fn is_idle(&self) -> bool {
        self.step.is_none()
    }

    /// Reserves room and writes a record, if the stream accepts it.
    pub(super) fn write(&mut self, streams: &StreamSet<SimPort>, epoch: Epoch, bytes: Vec<u8>) {
        if self.ring.0.borrow().is_left {
            let first_request = self.ring.0.borrow().first_request + self.ring.0.borrow().consumed;
            self.ring = SimRing(Rc::new(RefCell::new(RingContent { first_request, ..RingContent::default() })));
            streams.set_ring(self.stream, self.ring.clone(), self.capacity);
        }
        let has_room = || self.ring.0.borrow().records.len() < self.capacity;
        if !(streams.is_gate_open(self.stream, epoch) && has_room()) {
            if streams.open_gate(self.stream, epoch).is_err() {
                return;
            }
            if !has_room() {
                streams.free_ring(self.stream);
            }
        }
        self.step = has_room().then_some(OwnerStep::Written(epoch, bytes));
    }

    /// Takes the next step of a submit. Returns the record if it has got its stamp.
    pub(super) fn proceed(&mut self, streams: &StreamSet<SimPort>) -> Option<(Stamp, Vec<u8>)> {
        let publish = |stamp: Stamp, bytes: Vec<u8>| self.ring.0.borrow_mut().records.push_back((stamp, bytes));
        match self.step.take()? {
            OwnerStep::Written(epoch, bytes) => {
                if let Some(stamp) = streams.begin_draw(self.stream, epoch) {
                    self.step = Some(OwnerStep::Drawn(stamp, bytes.clone()));
                    return Some((stamp, bytes));
                }
                let stamp = streams.publish_locked(self.stream, epoch, |stamp| publish(stamp, bytes.clone())).ok()?;
                streams.after_submit();
                Some((stamp, bytes))
            }
            OwnerStep::Drawn(stamp, bytes) => {
                publish(stamp, bytes);
                streams.end_draw(self.stream);
                streams.after_submit();
                None
            }
        }
    }

    /// Lets the node consume the ring's records, each with this probability.
    pub(super) fn send(&self, env: &mut Environment, connection: &EngineConnection, ppm: u32, rejected_ppm: u32) {
        let mut ring = self.ring.0.borrow_mut();
        while !ring.is_left && ring.consumed < ring.published() && env.random.chance(ppm) {
            let (stamp, bytes) = ring.record(ring.consumed);
            let request = (ShardId(FIRST_RING + self.stream.0), ring.first_request + ring.consumed);
            connection.send_entry(env, request, self.stream, *stamp, bytes, rejected_ppm);
            ring.consumed += 1;
        }
    }

    pub(super) fn on_outcome(&self, number: u64, outcome: Outcome) {
        let mut ring = self.ring.0.borrow_mut();
        if let Some(number) = number.checked_sub(ring.first_request) {
            ring.outcomes.push((number, outcome));
        }
    }

    /// Ends the ring with its node.
    pub(super) fn end_ring(&self, is_closed: bool) {
        let mut ring = self.ring.0.borrow_mut();
        ring.is_left = true;
        ring.has_ended |= is_closed;
    }
}
