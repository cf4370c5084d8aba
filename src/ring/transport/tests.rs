//! Idle rings: the lane stops polling them, and still finds every submit.
#![allow(clippy::unwrap_used)]

use super::watch::SWEEP_PERIOD;
use super::*;
use crate::os::reactor::{Reactor, ReactorKind};
use crate::ring::{EngineEnd, RingSizes, pair};

/// More than there are groups, so that rings share a bit.
const RINGS: usize = 150;

const NONE: [usize; 0] = [];

const SIZES: RingSizes = RingSizes { submit_bytes: 1024, completion_bytes: 1024 };

#[derive(Debug)]
struct NoLock;

impl SessionLock for NoLock {}

struct Rig {
    transport: RingClientTransport,
    queue: AttachQueue,
    engines: Vec<(EngineEnd, AttachGuard)>,
    clients: Vec<ClientId>,
    now: Time,
}

impl Rig {
    /// A lane whose rings have been idle for long. The first `earlier` engines do not know the doorbell.
    fn idle(never_parks: bool, earlier: usize) -> Rig {
        let waker = Reactor::new(ReactorKind::Epoll).unwrap().waker();
        let (transport, queue) = RingClientTransport::new(waker, never_parks);
        let mut rig = Rig { transport, queue, engines: Vec::new(), clients: Vec::new(), now: Time(0) };
        for number in 0..RINGS {
            let (mut end, lane_end) = pair(RingRegion::allocate(SIZES));
            let guard = rig.queue.attach(lane_end, RingUser::Engine, String::new(), Box::new(NoLock)).unwrap();
            if number >= earlier {
                end.use_doorbell(rig.queue.doorbell().unwrap().0.clone());
            }
            rig.engines.push((end, guard));
        }
        assert_eq!(rig.run_sweeps(5), NONE);
        rig
    }

    /// Polls once. Returns the rings that had a request.
    fn poll(&mut self) -> Vec<usize> {
        let mut found = Vec::new();
        self.transport.poll(self.now, &mut |event| {
            match event {
                ClientEvent::Opened(client) => self.clients.push(client),
                ClientEvent::Request { from, .. } => found.extend(self.clients.iter().position(|id| *id == from)),
                _ => {}
            }
            Flow::Continue
        });
        found
    }

    fn run_sweeps(&mut self, count: usize) -> Vec<usize> {
        let mut found = Vec::new();
        for _ in 0..count {
            self.now = self.now.plus(SWEEP_PERIOD);
            found.extend(self.poll());
        }
        found
    }

    fn publish(&mut self, ring: usize) {
        self.engines[ring].0.submits.reserve(REQUEST_ROW_BYTES).unwrap().publish();
    }

    /// Returns whether the engine must wake the lane.
    fn submit(&mut self, ring: usize) -> bool {
        self.publish(ring);
        self.engines[ring].0.must_wake()
    }
}

#[test]
fn idle_rings_are_not_polled_and_the_next_poll_finds_their_submit() {
    let mut rig = Rig::idle(true, 0);
    assert_eq!(rig.transport.watched, NONE);
    for ring in [0, 70, 134, RINGS - 1] {
        assert!(!rig.submit(ring), "a lane that never blocks needs no system call");
        assert_eq!(rig.poll(), [ring]);
    }
    assert_eq!(rig.transport.watched, [0, 70, 134, RINGS - 1]);
    rig.submit(70);
    assert!(!rig.transport.has_rung(), "the engine of a polled ring does not ring");
}

#[test]
fn submit_is_found_at_once_at_every_step_of_becoming_idle() {
    for never_parks in [true, false] {
        let mut rig = Rig::idle(never_parks, 0);
        for sweeps in 0..6 {
            for ring in 0..RINGS {
                rig.submit(ring);
            }
            assert_eq!(rig.poll().len(), RINGS, "after {sweeps} sweeps");
            assert_eq!(rig.run_sweeps(sweeps), NONE);
        }
    }
}

#[test]
fn rings_of_engines_without_a_doorbell_are_always_polled() {
    let mut rig = Rig::idle(true, 10);
    assert_eq!(rig.transport.watched, (0..10).collect::<Vec<_>>());
    rig.publish(3);
    assert_eq!(rig.poll(), [3]);
}

#[test]
fn doorbell_wakes_a_blocked_lane_and_keeps_it_from_blocking() {
    let mut rig = Rig::idle(false, 1);
    for ring in [0, 9] {
        assert!(rig.transport.before_park());
        assert!(rig.submit(ring));
        assert_eq!(rig.poll(), [ring]);
    }
    assert!(!rig.submit(20), "the lane is awake");
    assert!(!rig.transport.before_park());
    assert_eq!(rig.poll(), [20]);
}

#[test]
fn submit_is_found_although_another_engine_has_cleared_its_bit() {
    let mut rig = Rig::idle(true, 0);
    rig.submit(99);
    assert_eq!(rig.queue.doorbell().unwrap().0.take_groups().count(), 1);
    assert_eq!(rig.poll(), NONE);
    assert_eq!(rig.run_sweeps(RINGS), [99]);
}

#[test]
fn engine_that_ends_before_it_rings_is_served_and_removed() {
    let mut rig = Rig::idle(true, 0);
    rig.publish(RINGS - 1);
    rig.engines.pop();
    assert_eq!(rig.poll(), [RINGS - 1]);
    rig.poll();
    assert_eq!(rig.transport.attached(), RINGS - 1);
}

#[test]
fn replies_that_wait_for_room_in_an_idle_ring_are_sent() {
    let mut rig = Rig::idle(true, 0);
    for _ in 0..20 {
        rig.transport.send(rig.clients[7], &[&[1; 200]]);
    }
    let mut received = 0;
    for _ in 0..20 {
        rig.run_sweeps(5);
        let completions = &mut rig.engines[7].0.completions;
        while completions.peek().unwrap().is_some() {
            completions.advance();
            received += 1;
        }
    }
    assert_eq!(received, 20);
}
