//! Checks every interleaving of two threads on rings of a few lines:
#![allow(clippy::unwrap_used)]

extern crate std;

use loom::sync::{Condvar, Mutex};
use loom::thread;

use super::doorbell::Doorbell;
use super::memory::AtomicU32;
use super::*;

/// Four lines: two records of one line fill the ring, and every third record reaches its end.
const TINY: RingSizes = RingSizes { submit_bytes: 256, completion_bytes: 256 };

#[test]
fn what_is_taken_is_what_was_published() {
    loom::model(|| {
        let (mut engine, mut lane) = pair(RingRegion::allocate(TINY));
        let producer = thread::spawn(move || {
            for (round, len) in [(1_u8, 8), (2, 100), (3, 8)] {
                loop {
                    match engine.submits.reserve(len) {
                        Ok(mut reserved) => {
                            reserved.write(0, &std::vec![round; len]);
                            reserved.publish();
                            break;
                        }
                        Err(ReserveError::Full) => thread::yield_now(),
                        Err(other) => panic!("{other:?}"),
                    }
                }
            }
        });
        for (round, len) in [(1_u8, 8), (2, 100), (3, 8)] {
            while lane.submits.peek().unwrap().is_none() {
                thread::yield_now();
            }
            let found = lane.submits.peek().unwrap().unwrap().to_vec();
            assert!(found.len() == len && found.iter().all(|&byte| byte == round));
            lane.submits.advance();
        }
        producer.join().unwrap();
    });
}

/// Either the lane sees the record in its last check, or the engine sees that it must wake the lane.
#[test]
fn a_lane_that_parks_misses_nothing() {
    loom::model(|| {
        let (mut engine, lane) = pair(RingRegion::allocate(TINY));
        let engine = thread::spawn(move || {
            engine.submits.reserve(8).unwrap().publish();
            engine.must_wake()
        });
        lane.enter_park(false);
        wake::fence_before_sleep();
        let seen = lane.submits.has_record();
        let woken = engine.join().unwrap();
        assert!(seen || woken, "the lane sleeps although there is a record");
    });
}

/// Either the lane sees the record in its last poll of an idle ring, or the engine rings for the ring's group.
#[test]
fn unwatched_ring_rings_the_doorbell() {
    loom::model(|| {
        let (mut engine, lane) = pair(RingRegion::allocate(TINY));
        let doorbell = Doorbell::new(RingRegion::allocate(Doorbell::SIZES));
        engine.use_doorbell(doorbell.clone());
        let engine = thread::spawn(move || {
            engine.submits.reserve(8).unwrap().publish();
            engine.must_wake()
        });
        lane.request_doorbell(5);
        wake::fence_before_sleep();
        let seen = lane.submits.has_record();
        let has_rung = doorbell.take_groups().eq([5]);
        assert!(!has_rung || lane.submits.has_record(), "the bell has rung before the record is visible");
        engine.join().unwrap();
        assert!(seen || has_rung || doorbell.has_rung(), "the lane leaves a ring that has a record");
    });
}

/// Either the lane sees the bell in its last check, or the engine sees that it must wake the lane.
#[test]
fn doorbell_wakes_a_parked_lane() {
    loom::model(|| {
        let (mut engine, lane) = pair(RingRegion::allocate(TINY));
        let doorbell = Doorbell::new(RingRegion::allocate(Doorbell::SIZES));
        engine.use_doorbell(doorbell.clone());
        lane.request_doorbell(5);
        let engine = thread::spawn(move || {
            engine.submits.reserve(8).unwrap().publish();
            engine.must_wake()
        });
        doorbell.enter_park();
        wake::fence_before_sleep();
        let seen = doorbell.has_rung();
        let woken = engine.join().unwrap();
        assert!(seen || woken, "the lane sleeps although the bell has rung");
    });
}

/// Either the engine sees the completion in its last check, or the lane sees that it must wake the engine.
#[test]
fn an_engine_that_sleeps_misses_nothing() {
    loom::model(|| {
        let (engine, mut lane) = pair(RingRegion::allocate(TINY));
        let lane = thread::spawn(move || {
            lane.completions.reserve(8).unwrap().publish();
            lane.take_sleeper().is_some()
        });
        engine.enter_sleep();
        wake::fence_before_sleep();
        let awake = engine.has_event();
        let woken = lane.join().unwrap();
        assert!(awake || woken, "the engine sleeps although there is a completion");
    });
}

/// A minimal futex: `wait` returns at once if the word has changed, and `wake` wakes all waiters.
#[derive(Default)]
struct Futex {
    lock: Mutex<()>,
    woken: Condvar,
}

impl Futex {
    fn wait(&self, word: &AtomicU32) {
        let guard = self.lock.lock().unwrap();
        if word.load(Ordering::Relaxed) == wake::ASLEEP {
            drop(self.woken.wait(guard).unwrap());
        }
    }

    fn wake(&self) {
        let _guard = self.lock.lock().unwrap();
        self.woken.notify_all();
    }
}

/// The lane and another thread wake an engine's thread until it has seen both. loom reports a lost wake as a deadlock.
#[test]
fn an_engine_that_two_wake_misses_neither() {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(|| {
        let (mut engine, mut lane) = pair(RingRegion::allocate(TINY));
        let (rouser, futex, rung) = (engine.waker(), Arc::new(Futex::default()), Arc::new(AtomicU32::new(0)));
        let lane = {
            let futex = Arc::clone(&futex);
            thread::spawn(move || {
                lane.completions.reserve(8).unwrap().publish();
                if lane.take_sleeper().is_some() {
                    futex.wake();
                }
            })
        };
        let third = {
            let (futex, rung) = (Arc::clone(&futex), Arc::clone(&rung));
            thread::spawn(move || {
                rung.store(1, Ordering::Release);
                if rouser.take_sleeper().is_some() {
                    futex.wake();
                }
            })
        };
        let (mut has_completion, mut was_rung) = (false, false);
        while !(has_completion && was_rung) {
            engine.enter_sleep();
            wake::fence_before_sleep();
            let news = !has_completion && engine.has_event();
            if !news && (was_rung || rung.load(Ordering::Relaxed) == 0) {
                futex.wait(engine.sleep_word());
            }
            engine.leave_sleep();
            was_rung |= rung.load(Ordering::Acquire) == 1;
            if !has_completion && engine.completions.peek().unwrap().is_some() {
                engine.completions.advance();
                has_completion = true;
            }
        }
        lane.join().unwrap();
        third.join().unwrap();
    });
}

/// Either of two lanes wakes a thread that sleeps on both rings.
#[test]
fn an_engine_that_sleeps_on_two_rings_misses_neither() {
    loom::model(|| {
        let pairs = [pair(RingRegion::allocate(TINY)), pair(RingRegion::allocate(TINY))];
        let (mut engines, mut lanes) = (std::vec::Vec::new(), std::vec::Vec::new());
        for (engine, mut lane) in pairs {
            engines.push(engine);
            lanes.push(thread::spawn(move || {
                lane.completions.reserve(8).unwrap().publish();
                lane.take_sleeper().is_some()
            }));
        }
        engines.iter().for_each(EngineEnd::enter_sleep);
        wake::fence_before_sleep();
        let seen: std::vec::Vec<_> = engines.iter().map(EngineEnd::has_event).collect();
        for (seen, lane) in seen.into_iter().zip(lanes) {
            assert!(lane.join().unwrap() || seen, "the engine sleeps although there is a completion");
        }
    });
}
