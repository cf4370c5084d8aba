//! Tests of the rings against a queue, between two threads, and against garbage. They use only the heap, so that Miri
//! can run them (`.ci/long miri`).
#![allow(clippy::unwrap_used)]

use alloc::collections::VecDeque;
use alloc::vec::Vec;
extern crate std;

use super::*;
use crate::types::random::Random;

const SMALL: RingSizes = RingSizes { submit_bytes: 1024, completion_bytes: 1024 };
const ROUNDS: u64 = if cfg!(miri) { 2_000 } else { 40_000 };

fn pattern(len_bytes: usize, seed: u64) -> Vec<u8> {
    (0..len_bytes as u64).map(|at| (seed.wrapping_mul(31).wrapping_add(at * 7)) as u8).collect()
}

#[test]
fn a_ring_is_a_queue() {
    for seed in 1..=4 {
        let mut random = Random::new(seed << 40 | seed);
        let (mut engine, mut lane) = pair(RingRegion::allocate(SMALL));
        let mut model: VecDeque<Vec<u8>> = VecDeque::new();
        let (mut full, mut taken) = (0, 0);
        for round in 0..ROUNDS / 4 {
            if random.below(2) == 0 {
                let len = 1 + random.below(engine.submits.len_max() as u64) as usize;
                match engine.submits.reserve(len) {
                    Ok(mut reserved) => {
                        // Written in two parts, the later one first.
                        let record = pattern(len, round);
                        reserved.write(len / 3, &record[len / 3..]);
                        reserved.write(0, &record[..len / 3]);
                        assert_eq!(reserved.bytes().to_vec(), record);
                        // One record in eight is discarded.
                        if random.below(8) > 0 {
                            model.push_back(record);
                            reserved.publish();
                        }
                    }
                    Err(ReserveError::Full) => {
                        full += 1;
                        assert!(!model.is_empty(), "an empty ring accepts the longest record");
                    }
                    Err(other) => panic!("{other:?}"),
                }
            } else {
                let found = lane.submits.peek().unwrap().map(SharedBytes::to_vec);
                assert_eq!(found.as_ref(), model.front());
                let again = lane.submits.peek().unwrap().map(SharedBytes::to_vec);
                assert_eq!(again, found, "peek does not consume");
                if found.is_some() && random.below(4) > 0 {
                    lane.submits.advance();
                    model.pop_front();
                    taken += 1;
                }
            }
        }
        assert!(full > ROUNDS / 400 && taken > ROUNDS / 40, "{full} times full, {taken} taken");
    }
}

#[test]
fn two_threads_lose_nothing_and_mix_nothing_up() {
    let (mut engine, mut lane) = pair(RingRegion::allocate(SMALL));
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut random = Random::new(11);
            for round in 0..ROUNDS {
                let len = 1 + random.below(300) as usize;
                loop {
                    match engine.submits.reserve(len) {
                        Ok(mut reserved) => {
                            reserved.write(0, &pattern(len, round));
                            reserved.publish();
                            break;
                        }
                        Err(ReserveError::Full) => std::thread::yield_now(),
                        Err(other) => panic!("{other:?}"),
                    }
                }
            }
        });
        let mut random = Random::new(11);
        for round in 0..ROUNDS {
            let len = 1 + random.below(300) as usize;
            let expected = pattern(len, round);
            loop {
                if let Some(found) = lane.submits.peek().unwrap() {
                    assert_eq!(found.to_vec(), expected);
                    lane.submits.advance();
                    break;
                }
                std::thread::yield_now();
            }
        }
        assert_eq!(lane.submits.peek(), Ok(None));
    });
}

#[test]
fn lengths_that_cannot_be_are_refused() {
    let (mut engine, _lane) = pair(RingRegion::allocate(SMALL));
    assert_eq!(engine.submits.reserve(0).unwrap_err(), ReserveError::InvalidLength);
    let max = engine.submits.len_max();
    assert_eq!(engine.submits.reserve(max + 1).unwrap_err(), ReserveError::InvalidLength);
    engine.submits.reserve(max).unwrap().publish();
    assert_eq!(engine.submits.reserve(max).unwrap_err(), ReserveError::Full);
}

#[test]
#[should_panic(expected = "of a record of 100")]
fn nothing_is_written_beyond_a_record() {
    let (mut engine, _lane) = pair(RingRegion::allocate(SMALL));
    engine.submits.reserve(100).unwrap().write(93, &[1; 8]);
}

/// Any word as header or consumer position must cause an error or a record inside the ring, and end every loop.
#[test]
fn garbage_ends_in_an_error_and_reaches_nothing() {
    let mut random = Random::new(77);
    let mut seen = [0; 3];
    for _ in 0..ROUNDS / 2 {
        let (mut engine, mut lane) = pair(RingRegion::allocate(SMALL));
        for _ in 0..random.below(6) {
            engine.submits.reserve(1 + random.below(200) as usize).unwrap().publish();
            lane.submits.peek().unwrap();
            lane.submits.advance();
        }
        let position = lane.submits.position;
        let len_bytes = random.below(8).min(1) * random.below(1200);
        let len = len_bytes as u32 | if random.below(3) == 0 { PADDING } else { 0 };
        let found = if random.below(2) == 0 { header_word(position, len) } else { random.below(u64::MAX) };
        let at = offset(&lane.submits.lines, position);
        engine.submits.lines.header(at).store(found, Ordering::Release);
        match lane.submits.peek() {
            Ok(None) => seen[0] += 1,
            Ok(Some(bytes)) => {
                assert!(bytes.len() <= 1024 - at - HEADER_BYTES);
                seen[1] += 1;
            }
            Err(Corrupt::Header(_)) => seen[2] += 1,
            Err(other) => panic!("{other:?}"),
        }
        engine.submits.lines.consumed().store(random.below(u64::MAX) | 1, Ordering::Release);
        let answer = (0..8).map(|_| engine.submits.reserve(400).map(ReservedRecord::publish));
        assert!(answer.into_iter().any(|end| matches!(end, Err(ReserveError::Corrupt(Corrupt::Consumed(_))))));
    }
    assert!(seen.iter().all(|&count| count > 10), "{seen:?}");
}

#[test]
fn sleeping_side_is_woken_once_and_a_polling_lane_never() {
    let (mut engine, mut lane) = pair(RingRegion::allocate(SMALL));
    assert!(!engine.must_wake(), "the lane is awake");
    lane.enter_park(false);
    assert!(engine.must_wake());
    assert!(!engine.must_wake(), "only the first call wakes");
    lane.never_parks();
    assert!(!engine.must_wake());
    assert!(lane.take_sleeper().is_none());
    engine.enter_sleep();
    assert!(!engine.has_event());
    assert!(lane.take_sleeper().is_some() && lane.take_sleeper().is_none());
    let rouser = engine.waker();
    assert!(rouser.take_sleeper().is_none(), "the lane already wakes it");
    engine.enter_sleep();
    assert!(rouser.take_sleeper().is_some() && lane.take_sleeper().is_none(), "only the first call wakes");
    lane.completions.reserve(1).unwrap().publish();
    assert!(engine.has_event(), "there is a completion");
    engine.completions.peek().unwrap();
    engine.completions.advance();
    assert!(!engine.has_event());
    lane.close();
    assert!(engine.is_closed() && engine.has_event());
}
