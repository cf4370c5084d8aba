#![allow(clippy::unwrap_used)]

use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::*;
use crate::support::PATIENCE;

/// Runs a test over epoll, and over io_uring in every mode that this system allows.
fn over_each(test: impl Fn(Reactor)) {
    let mut ran = 0;
    let mut run = |kind: ReactorKind, modes: &[CompletionMode]| match Reactor::with(kind, modes) {
        Ok(reactor) => {
            assert_eq!(reactor.kind(), kind);
            test(reactor);
            ran += 1;
        }
        Err(error) => {
            assert_eq!(kind, ReactorKind::Uring, "epoll is always available: {error}");
            crate::support::skip(format_args!("io_uring in the mode {modes:?} ({error})"));
        }
    };
    run(ReactorKind::Epoll, &[]);
    for mode in CompletionMode::ALL {
        run(ReactorKind::Uring, &[mode]);
    }
    assert!(ran >= 1);
}

fn pair() -> (UnixStream, UnixStream) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    ours.set_nonblocking(true).unwrap();
    (ours, theirs)
}

/// Blocks until an event or a wake. Fails if it is lost.
fn park_until_woken(reactor: &mut Reactor) {
    let begun = Instant::now();
    reactor.park(2 * PATIENCE);
    assert!(begun.elapsed() < PATIENCE, "an event or a wake was lost");
}

/// Waits for an event of `owner` that satisfies `wanted`.
fn wait_for(reactor: &mut Reactor, owner: FdOwner, wanted: impl Fn(&Ready) -> bool) -> Ready {
    let until = Instant::now() + PATIENCE;
    loop {
        while let Some(ready) = reactor.next_ready(owner) {
            if wanted(&ready) {
                return ready;
            }
        }
        assert!(Instant::now() < until, "no event arrived");
        reactor.park(Duration::from_millis(100));
    }
}

/// Returns the events of a short time.
fn settle(reactor: &mut Reactor, owner: FdOwner) -> Vec<Ready> {
    let mut told = Vec::new();
    for _ in 0..3 {
        reactor.park(Duration::from_millis(2));
        told.extend(std::iter::from_fn(|| reactor.next_ready(owner)));
    }
    told
}

#[test]
fn registration_reports_the_current_state() {
    over_each(|mut reactor| {
        let (ours, mut theirs) = pair();
        theirs.write_all(b"early").unwrap();
        reactor.register(ours.as_fd(), FdOwner::Clients, 7).unwrap();
        let ready = wait_for(&mut reactor, FdOwner::Clients, |ready| ready.readable);
        assert_eq!(ready, Ready { key: 7, readable: true, writable: true, closed: false });
        assert_eq!(reactor.next_ready(FdOwner::Link), None);
    });
}

#[test]
fn every_arrival_is_reported_once() {
    over_each(|mut reactor| {
        let (mut ours, mut theirs) = pair();
        reactor.register(ours.as_fd(), FdOwner::Link, 1).unwrap();
        wait_for(&mut reactor, FdOwner::Link, |ready| ready.writable && !ready.readable);
        for round in 0..50u8 {
            theirs.write_all(&[round]).unwrap();
            wait_for(&mut reactor, FdOwner::Link, |ready| ready.readable);
            let mut byte = [0];
            assert_eq!(ours.read(&mut byte).unwrap(), 1);
            assert_eq!(byte, [round]);
            assert_eq!(ours.read(&mut byte).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        }
        assert_eq!(settle(&mut reactor, FdOwner::Link), []);
        // Unread data is reported once.
        theirs.write_all(b"x").unwrap();
        wait_for(&mut reactor, FdOwner::Link, |ready| ready.readable);
        assert_eq!(settle(&mut reactor, FdOwner::Link), []);
    });
}

#[test]
fn writability_is_reported_when_it_returns() {
    over_each(|mut reactor| {
        let (mut ours, mut theirs) = pair();
        reactor.register(ours.as_fd(), FdOwner::Link, 1).unwrap();
        wait_for(&mut reactor, FdOwner::Link, |ready| ready.writable);
        let block = [1u8; 65_536];
        let mut sent = 0;
        while let Ok(bytes) = ours.write(&block) {
            sent += bytes;
        }
        settle(&mut reactor, FdOwner::Link);
        let mut sink = vec![0; sent];
        theirs.read_exact(&mut sink).unwrap();
        wait_for(&mut reactor, FdOwner::Link, |ready| ready.writable);
        assert!(ours.write(&block).unwrap() > 0);
    });
}

#[test]
fn closing_is_reported_as_readable() {
    over_each(|mut reactor| {
        let (mut ours, theirs) = pair();
        reactor.register(ours.as_fd(), FdOwner::Clients, 3).unwrap();
        wait_for(&mut reactor, FdOwner::Clients, |ready| ready.writable);
        drop(theirs);
        wait_for(&mut reactor, FdOwner::Clients, |ready| ready.readable);
        assert_eq!(ours.read(&mut [0]).unwrap(), 0);
        // A closed connection is not reported forever.
        assert!(settle(&mut reactor, FdOwner::Clients).len() <= 3);
    });
}

#[test]
fn a_closed_descriptor_closes_the_connection_at_once() {
    // A poll of io_uring keeps its file open, so its removal must not wait for the next submission.
    over_each(|reactor| {
        let (ours, mut theirs) = pair();
        reactor.register(ours.as_fd(), FdOwner::Clients, 3).unwrap();
        reactor.deregister(ours.as_fd(), FdOwner::Clients, 3);
        drop(ours);
        theirs.set_read_timeout(Some(PATIENCE)).unwrap();
        assert_eq!(theirs.read(&mut [0]).unwrap(), 0);
    });
}

#[test]
fn many_descriptors_and_owners_are_told_apart() {
    const COUNT: u32 = 600;
    over_each(|mut reactor| {
        let mut pairs: Vec<_> = (0..COUNT / 2).map(|_| pair()).collect();
        for (key, (ours, _)) in pairs.iter().enumerate() {
            let owner = if key % 2 == 0 { FdOwner::Link } else { FdOwner::Clients };
            reactor.register(ours.as_fd(), owner, key as u32).unwrap();
        }
        for _ in 0..4 {
            reactor.poll();
        }
        for owner in [FdOwner::Link, FdOwner::Clients] {
            let first: Vec<_> = std::iter::from_fn(|| reactor.next_ready(owner)).collect();
            assert_eq!(first.len(), pairs.len() / 2, "each is writable at first");
        }
        for (_, theirs) in pairs.iter_mut().step_by(3) {
            theirs.write_all(b"!").unwrap();
        }
        let mut keys = Vec::new();
        let until = Instant::now() + PATIENCE;
        while keys.len() < pairs.len().div_ceil(3) && Instant::now() < until {
            reactor.park(Duration::from_millis(10));
            for (owner, parity) in [(FdOwner::Link, 0), (FdOwner::Clients, 1)] {
                while let Some(ready) = reactor.next_ready(owner) {
                    assert!(ready.readable);
                    assert_eq!(ready.key % 2, parity);
                    keys.push(ready.key);
                }
            }
        }
        keys.sort_unstable();
        let expected: Vec<u32> = (0..pairs.len() as u32).step_by(3).collect();
        assert_eq!(keys, expected);
    });
}

#[test]
fn events_of_an_earlier_registration_are_dropped() {
    over_each(|mut reactor| {
        for key in 0..100 {
            let (ours, mut theirs) = pair();
            reactor.register(ours.as_fd(), FdOwner::Clients, key).unwrap();
            theirs.write_all(b"x").unwrap();
            reactor.poll();
            reactor.deregister(ours.as_fd(), FdOwner::Clients, key);
            drop(ours);
            assert_eq!(reactor.next_ready(FdOwner::Clients), None, "dropped with its registration");
        }
        // A reused descriptor number and key report only events of the new registration.
        let (ours, mut theirs) = pair();
        reactor.register(ours.as_fd(), FdOwner::Clients, 99).unwrap();
        assert!(settle(&mut reactor, FdOwner::Clients).iter().all(|ready| !ready.readable));
        theirs.write_all(b"y").unwrap();
        assert_eq!(wait_for(&mut reactor, FdOwner::Clients, |ready| ready.readable).key, 99);
    });
}

#[test]
fn registering_a_descriptor_again_replaces_the_registration() {
    over_each(|mut reactor| {
        let (ours, mut theirs) = pair();
        reactor.register(ours.as_fd(), FdOwner::Clients, 1).unwrap();
        reactor.register(ours.as_fd(), FdOwner::Link, 2).unwrap();
        // The old registration no longer exists, so this does nothing.
        reactor.deregister(ours.as_fd(), FdOwner::Clients, 1);
        theirs.write_all(b"x").unwrap();
        assert_eq!(wait_for(&mut reactor, FdOwner::Link, |ready| ready.readable).key, 2);
        assert_eq!(reactor.next_ready(FdOwner::Clients), None);
        reactor.deregister(ours.as_fd(), FdOwner::Link, 2);
        theirs.write_all(b"x").unwrap();
        assert_eq!(settle(&mut reactor, FdOwner::Link), []);
        // The descriptor can be registered again.
        reactor.register(ours.as_fd(), FdOwner::Link, 2).unwrap();
        wait_for(&mut reactor, FdOwner::Link, |ready| ready.readable);
    });
}

#[test]
fn a_block_ends_at_its_time_and_not_before() {
    over_each(|mut reactor| {
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_millis(30) {
            reactor.park(Duration::from_millis(30));
        }
        let mut blocks = 0;
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_millis(50) {
            reactor.park(Duration::from_millis(5));
            blocks += 1;
        }
        assert!(blocks <= 12, "{blocks} blocks of 5 ms in 50 ms");
    });
}

#[test]
fn unread_events_prevent_blocking() {
    over_each(|mut reactor| {
        let (ours, mut theirs) = pair();
        reactor.register(ours.as_fd(), FdOwner::Link, 1).unwrap();
        theirs.write_all(b"x").unwrap();
        reactor.poll();
        park_until_woken(&mut reactor);
        assert!(reactor.next_ready(FdOwner::Link).is_some());
    });
}

#[test]
fn a_wake_before_the_block_is_not_lost() {
    over_each(|mut reactor| {
        reactor.waker().wake();
        park_until_woken(&mut reactor);
        // The wake counts only once.
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_millis(10) {
            reactor.park(Duration::from_millis(10));
        }
    });
}

#[test]
fn no_wake_is_lost_between_two_threads() {
    // Each thread waits for the other one's number. A lost wake makes both sleep for a minute.
    const ROUNDS: u64 = 3_000;
    over_each(|mut reactor| {
        let (here, there) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let (tell, told) = std::sync::mpsc::channel();
        let kind = reactor.kind();
        let other = std::thread::spawn({
            let (here, there, waker) = (Arc::clone(&here), Arc::clone(&there), reactor.waker());
            move || {
                let mut reactor = Reactor::new(kind).unwrap();
                tell.send(reactor.waker()).unwrap();
                for round in 1..=ROUNDS {
                    there.store(round, Ordering::Relaxed);
                    waker.wake();
                    while here.load(Ordering::Relaxed) < round {
                        park_until_woken(&mut reactor);
                    }
                }
            }
        });
        let waker = told.recv().unwrap();
        for round in 1..=ROUNDS {
            while there.load(Ordering::Relaxed) < round {
                park_until_woken(&mut reactor);
            }
            here.store(round, Ordering::Relaxed);
            waker.wake();
        }
        other.join().unwrap();
    });
}

#[test]
fn a_wake_that_meets_a_busy_lane_costs_no_write() {
    over_each(|mut reactor| {
        let waker = reactor.waker();
        for _ in 0..1000 {
            waker.wake();
        }
        // If the wakes had been written, the eventfd would be readable now.
        reactor.poll();
        for event in waker.events() {
            assert_eq!(rustix::io::read(event, &mut [0u8; 8][..]), Err(rustix::io::Errno::AGAIN));
        }
        assert!(!waker.enter_park(), "the next block is skipped");
        assert!(waker.enter_park(), "but only that one");
        waker.leave_park();
    });
}

#[test]
fn completion_queue_overflow_loses_no_events() {
    // An overflow of the ring's completion queue ends its polls. They must be armed again and report the current state.
    over_each(|mut reactor| {
        let mut pairs: Vec<_> = (0..4).map(|_| pair()).collect();
        for (key, (ours, _)) in pairs.iter().enumerate() {
            reactor.register(ours.as_fd(), FdOwner::Link, key as u32).unwrap();
        }
        for round in 0..6000 {
            let (ours, theirs) = &mut pairs[round % 4];
            theirs.write_all(b"x").unwrap();
            if round < 5996 {
                ours.read_exact(&mut [0]).unwrap();
            }
        }
        let mut keys = std::collections::BTreeSet::new();
        let until = Instant::now() + PATIENCE;
        while keys.len() < 4 && Instant::now() < until {
            reactor.park(Duration::from_millis(10));
            while let Some(ready) = reactor.next_ready(FdOwner::Link) {
                keys.extend(ready.readable.then_some(ready.key));
            }
        }
        assert_eq!(keys, (0..4).collect());
        settle(&mut reactor, FdOwner::Link);
        for (ours, theirs) in &mut pairs {
            ours.read_exact(&mut [0]).unwrap();
            theirs.write_all(b"y").unwrap();
            wait_for(&mut reactor, FdOwner::Link, |ready| ready.readable);
            ours.read_exact(&mut [0]).unwrap();
        }
    });
}

#[test]
fn park_registration_awaits_data_from_a_block_until_it_reports_some() {
    over_each(|mut reactor| {
        let (ours, mut theirs) = pair();
        reactor.register_for_park(ours.as_fd(), FdOwner::Link, 1).unwrap();
        assert!(!reactor.awaits_data(ours.as_fd()));
        reactor.park(Duration::from_millis(1));
        assert_eq!(reactor.awaits_data(ours.as_fd()), reactor.kind() == ReactorKind::Uring);
        theirs.write_all(b"x").unwrap();
        while reactor.awaits_data(ours.as_fd()) {
            reactor.poll();
        }
        assert!(
            reactor.kind() == ReactorKind::Epoll || reactor.next_ready(FdOwner::Link).is_some_and(|it| it.readable)
        );
    });
}

/// A descriptor that its owner reads in every turn causes no events while the lane is awake, but ends a block.
#[test]
fn park_registrations_report_only_while_blocked() {
    over_each(|mut reactor| {
        let (mut ours, mut theirs) = pair();
        reactor.register_for_park(ours.as_fd(), FdOwner::Udp, 9).unwrap();
        for round in 0..3 {
            theirs.write_all(b"x").unwrap();
            let told = wait_for(&mut reactor, FdOwner::Udp, |ready| ready.readable);
            assert_eq!(told, Ready { key: 9, readable: true, writable: false, closed: false });
            // While the lane is awake, new data causes no event.
            theirs.write_all(b"y").unwrap();
            for _ in 0..10 {
                reactor.poll();
                assert_eq!(reactor.next_ready(FdOwner::Udp), None, "round {round}");
            }
            // Unread data also ends the next block.
            park_until_woken(&mut reactor);
            assert!(reactor.next_ready(FdOwner::Udp).is_some_and(|ready| ready.readable));
            assert_eq!(ours.read(&mut [0; 16]).unwrap(), 2);
        }
        // Without data the block lasts until its timeout.
        settle(&mut reactor, FdOwner::Udp);
        let begun = Instant::now();
        reactor.park(Duration::from_millis(30));
        assert!(begun.elapsed() >= Duration::from_millis(29) && reactor.next_ready(FdOwner::Udp).is_none());
    });
}

#[test]
fn writability_is_reported_only_on_request() {
    over_each(|mut reactor| {
        let (mut ours, mut theirs) = pair();
        reactor.register_for_park(ours.as_fd(), FdOwner::Link, 4).unwrap();
        let block = [1u8; 65_536];
        let mut sent = 0;
        while let Ok(bytes) = ours.write(&block) {
            sent += bytes;
        }
        // The request takes effect at the next block.
        assert!(settle(&mut reactor, FdOwner::Link).is_empty());
        reactor.watch_writes(ours.as_fd(), true);
        assert!(settle(&mut reactor, FdOwner::Link).is_empty());
        theirs.read_exact(&mut vec![0; sent]).unwrap();
        wait_for(&mut reactor, FdOwner::Link, |ready| ready.writable);
        reactor.watch_writes(ours.as_fd(), false);
        settle(&mut reactor, FdOwner::Link);
        assert!(settle(&mut reactor, FdOwner::Link).is_empty(), "writability is no longer requested");
        // With both polls armed, closing still takes effect at once.
        reactor.watch_writes(ours.as_fd(), true);
        reactor.park(Duration::from_millis(1));
        reactor.deregister(ours.as_fd(), FdOwner::Link, 4);
        drop(ours);
        theirs.set_read_timeout(Some(PATIENCE)).unwrap();
        assert_eq!(theirs.read(&mut [0]).unwrap(), 0);
    });
}

/// Fixed: a spinning lane called epoll in every second turn, and frames of 64 bytes took 1.4 times as long as over a
/// socket.
#[test]
fn epoll_is_called_less_often_while_the_lane_reads_a_socket_itself() {
    let mut reactor = Reactor::new(ReactorKind::Epoll).unwrap();
    let at = |micros| Time(0).plus(Duration::from_micros(micros));
    let (ours, mut theirs) = pair();
    reactor.register(ours.as_fd(), FdOwner::Clients, 1).unwrap();
    let told = |reactor: &Reactor| std::iter::from_fn(|| reactor.next_ready(FdOwner::Clients)).count();
    reactor.poll_throttled(at(10));
    assert_eq!(told(&reactor), 1, "the descriptor is writable");
    reactor.poll_throttled(at(11));
    theirs.write_all(b"x").unwrap();
    reactor.poll_throttled(at(11));
    assert_eq!(told(&reactor), 1, "without another socket epoll is called in every turn");
    let (datagrams, _theirs) = pair();
    reactor.register_for_park(datagrams.as_fd(), FdOwner::Udp, 0).unwrap();
    reactor.poll_throttled(at(20));
    theirs.write_all(b"x").unwrap();
    reactor.poll_throttled(at(21));
    assert_eq!(told(&reactor), 0, "no call during the pause");
    reactor.poll_throttled(at(22));
    assert_eq!(told(&reactor), 1);
    theirs.write_all(b"x").unwrap();
    reactor.poll_throttled(at(22));
    assert_eq!(told(&reactor), 1, "after an event the next call follows at once");
}

/// Fixed: an engine shares its eventfd with the lane, and can make it blocking, empty it or fill it. A lane that then
/// read it slept forever, as did every thread that woke it.
#[test]
fn foreign_changes_to_the_eventfd_never_block_the_lane() {
    over_each(|mut reactor| {
        let waker = reactor.waker();
        let theirs = waker.descriptor().unwrap();
        rustix::fs::fcntl_setfl(&theirs, rustix::fs::OFlags::empty()).unwrap();
        let (done, ended) = std::sync::mpsc::channel();
        std::thread::spawn({
            let waker = waker.clone();
            move || {
                // Another process has emptied it after it was reported as readable.
                waker.on_event(1);
                // The eventfd is full, and another thread of the node wakes the lane.
                rustix::io::write(&theirs, &(u64::MAX - 1).to_ne_bytes()).unwrap();
                assert!(waker.enter_park());
                waker.wake();
                waker.leave_park();
                done.send(theirs).unwrap();
            }
        });
        let theirs = ended.recv_timeout(PATIENCE).expect("no thread blocks");
        // The full eventfd is reported and emptied. After that it works as before.
        let begun = Instant::now();
        reactor.park(Duration::from_secs(20));
        for _ in 0..3 {
            reactor.poll();
            rustix::io::write(&theirs, &1u64.to_ne_bytes()).unwrap();
            reactor.park(Duration::from_secs(20));
        }
        assert!(begun.elapsed() < Duration::from_secs(20), "a write ends a block");
    });
}
