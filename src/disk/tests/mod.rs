//! Tests of every backend with every kind of storage.
#![allow(clippy::unwrap_used)]

mod device;
mod files;
mod geometry;
#[path = "../../../tests/loop_device/mod.rs"]
mod loop_device;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use self::loop_device::LoopDevice;
use super::device::{ClaimedDevice, DeviceContents, LogOwner};
use super::*;
use crate::io::Parker;
use crate::io::pool::Slice;
use crate::limits::BLOCK_BYTES_MAX;
use crate::support::{PATIENCE, TempDir, require, skip, temp_dir, temp_dir_in};
use crate::types::{ClusterId, NodeId, StoreId};

const SEGMENT_BYTES: u64 = 4 << 20;
const BLOCK: usize = BLOCK_BYTES_MAX;

/// Fresh storage for a disk, removed after the test.
enum TestStorage {
    Directory(TempDir),
    Device(LoopDevice),
    /// A real device. See [`test_device`].
    RealDevice(PathBuf),
}

/// Returns the device in `PLIMSOLL_TEST_DEVICE`, on which tests run, too, one at a time. Its contents are lost.
fn test_device() -> Option<PathBuf> {
    std::env::var_os("PLIMSOLL_TEST_DEVICE").map(PathBuf::from)
}

impl TestStorage {
    fn directory() -> TestStorage {
        TestStorage::Directory(temp_dir())
    }

    fn path(&self) -> &Path {
        match self {
            TestStorage::Directory(directory) => directory.path(),
            TestStorage::Device(device) => device.path(),
            TestStorage::RealDevice(path) => path,
        }
    }

    /// Returns the options for a disk here. Claims a device, and formats it if it is empty.
    fn options(&self) -> DiskOptions {
        let place = match self {
            TestStorage::Directory(directory) => DiskLocation::Directory(directory.path().to_owned()),
            TestStorage::Device(_) | TestStorage::RealDevice(_) => {
                DiskLocation::Device(Arc::new(claim(self.path())), LaneId(0))
            }
        };
        DiskOptions { location: place, segment_bytes: SEGMENT_BYTES }
    }
}

fn owner() -> LogOwner {
    let (cluster, node, store) = (ClusterId(7), NodeId(1), StoreId(9));
    LogOwner { cluster, node, store, first_lane: LaneId(0), lanes: 1 }
}

fn claim(device: &Path) -> BlockDevice {
    let claim = ClaimedDevice::new(device).unwrap();
    match claim.contents() {
        DeviceContents::Empty => claim.format(owner(), SEGMENT_BYTES, 3).unwrap(),
        DeviceContents::Log(_) => claim.open().unwrap(),
        DeviceContents::Other(what) => panic!("{what}"),
    }
}

struct Bench {
    disk: FileDisk,
    reactor: Reactor,
    pool: BufferPool,
}

impl Bench {
    fn open(backend: DiskBackend, kind: ReactorKind, fresh: &TestStorage) -> Bench {
        let reactor = Reactor::new(kind).unwrap();
        let pool = BufferPool::new(4);
        let disk = FileDisk::open(backend, &fresh.options(), &reactor, &pool).unwrap();
        Bench { disk, reactor, pool }
    }

    /// Blocks until `count` events have arrived.
    fn events(&mut self, count: usize) -> Vec<DiskEvent> {
        let until = Instant::now() + PATIENCE;
        let mut events = Vec::new();
        while events.len() < count {
            assert!(Instant::now() < until, "{} of {count} events: {events:?}", events.len());
            if self.disk.poll(&mut |event| events.push(event)) == 0 {
                self.reactor.park(Duration::from_millis(200));
            }
        }
        assert_eq!(events.len(), count, "{events:?}");
        events
    }

    /// Returns the events that arrive within a short time.
    fn remaining_events(&mut self) -> Vec<DiskEvent> {
        let mut events = Vec::new();
        for _ in 0..10 {
            self.reactor.park(Duration::from_millis(5));
            self.disk.poll(&mut |event| events.push(event));
        }
        events
    }

    fn prepare(&mut self, segment: u64) {
        self.disk.create_segment(SegmentId(segment), None);
        match self.events(1).pop() {
            Some(DiskEvent::SegmentCreated(SegmentId(prepared))) => assert_eq!(prepared, segment),
            other => panic!("{other:?}"),
        }
    }

    fn write(&mut self, sequence: u64, segment: u64, offset: u64, bytes: Slice) {
        let (sequence, segment) = (WriteSequence(sequence), SegmentId(segment));
        self.disk.write(DiskWrite { sequence, segment, offset, bytes }).unwrap();
    }

    /// Writes the bytes at the start of a segment. Blocks until an event reports the outcome, and returns it.
    fn write_and_wait(&mut self, sequence: u64, segment: u64, bytes: &[u8]) -> Vec<DiskEvent> {
        let mut chunk = self.pool.acquire().unwrap();
        self.write(sequence, segment, 0, slice(&mut chunk, bytes));
        self.events(1)
    }

    fn read(&mut self, token: u64, segment: u64, offset: u64, len_bytes: usize) {
        let (segment, into) = (SegmentId(segment), self.pool.acquire().unwrap());
        self.disk.read(DiskRead { token, segment, offset, len_bytes, into }).unwrap();
    }

    fn read_blocking(&mut self, segment: u64, len_bytes: usize) -> Vec<u8> {
        let mut bytes = vec![1; len_bytes];
        self.disk.read_blocking(SegmentId(segment), 0, &mut bytes).unwrap();
        bytes
    }
}

/// One combination of backend, reactor and storage.
#[derive(Clone, Copy, Debug)]
struct Case {
    backend: DiskBackend,
    kind: ReactorKind,
    /// Whether the ring has memory and files registered, which some systems do not allow.
    is_registered: bool,
    /// Logical block of a device; `None` for files.
    device: Option<u32>,
    /// Whether the storage is the device of [`test_device`].
    is_real_device: bool,
}

impl Case {
    /// Returns fresh storage for the case. [`over_each`] has checked that it is available.
    fn fresh(&self) -> TestStorage {
        if self.is_real_device {
            let path = test_device().unwrap();
            ClaimedDevice::new(&path).unwrap().format(owner(), SEGMENT_BYTES, 3).unwrap();
            return TestStorage::RealDevice(path);
        }
        match self.device {
            None => TestStorage::directory(),
            Some(block_bytes) => TestStorage::Device(LoopDevice::attach(48, block_bytes).unwrap()),
        }
    }

    /// Returns fresh storage and a disk there.
    fn start(&self) -> (TestStorage, Bench) {
        let fresh = self.fresh();
        let bench = self.open(&fresh);
        (fresh, bench)
    }

    fn open(&self, fresh: &TestStorage) -> Bench {
        let mut bench = Bench::open(self.backend, self.kind, fresh);
        if let (Driver::Uring(driver), false) = (&mut bench.disk.driver, self.is_registered) {
            driver.disable_registrations();
        }
        bench
    }
}

/// Tests every backend with every possible reactor, over files. Also tests io_uring as on a system that registers
/// neither memory nor files.
fn over_files(test: impl Fn(Case)) {
    over(&[None], test);
}

/// Tests every backend with every possible reactor, over devices.
fn over_devices(test: impl Fn(Case)) {
    if LoopDevice::attach(48, 512).is_some() {
        over(&[Some(512), Some(4096)], test);
    }
}

/// Tests all backends over files and devices, and over the device of [`test_device`] if there is one.
fn over_each(test: impl Fn(Case)) {
    over_files(&test);
    over_devices(&test);
    if test_device().is_some() {
        for is_registered in [true, false] {
            let (backend, kind, device) = (DiskBackend::Uring, ReactorKind::Uring, Some(512));
            test(Case { backend, kind, is_registered, device, is_real_device: true });
        }
    }
}

fn over(devices: &[Option<u32>], test: impl Fn(Case)) {
    let mut ran = 0;
    let combinations = [
        (DiskBackend::Blocking, ReactorKind::Epoll, true),
        (DiskBackend::Blocking, ReactorKind::Uring, true),
        (DiskBackend::Uring, ReactorKind::Uring, true),
        (DiskBackend::Uring, ReactorKind::Uring, false),
    ];
    for (backend, kind, is_registered) in combinations {
        if let Err(error) = Reactor::new(kind) {
            assert_eq!(kind, ReactorKind::Uring, "epoll is always there: {error}");
            skip(format_args!("io_uring ({error})"));
            continue;
        }
        for device in devices.iter().copied() {
            test(Case { backend, kind, is_registered, device, is_real_device: false });
            ran += 1;
        }
    }
    assert!(ran >= devices.len());
}

fn pattern(mark: u64, len_bytes: usize) -> Vec<u8> {
    (0..len_bytes).map(|at| (at as u64 * 31 + mark * 97 + at as u64 / 4096) as u8).collect()
}

fn slice(chunk: &mut crate::io::pool::Chunk, bytes: &[u8]) -> Slice {
    chunk.spare_mut(0..bytes.len()).copy_from_slice(bytes);
    chunk.freeze(bytes.len())
}

fn sequences(events: &[DiskEvent]) -> BTreeSet<u64> {
    let written = |event: &DiskEvent| match event {
        DiskEvent::Written(flushed) => Some(flushed.sequence().0),
        _ => None,
    };
    let sequences: BTreeSet<u64> = events.iter().filter_map(written).collect();
    assert_eq!(sequences.len(), events.len(), "only writes, each reported once: {events:?}");
    sequences
}

#[test]
fn a_prepared_segment_is_zeroed_and_seen_after_it_is_whole() {
    over_each(|case| {
        let (fresh, mut bench) = case.start();
        assert_eq!(bench.disk.segments().unwrap(), []);
        for segment in [0, 1, 5] {
            bench.prepare(segment);
        }
        assert_eq!(bench.disk.segments().unwrap(), [0, 1, 5].map(SegmentId));
        assert_eq!(bench.disk.segment_bytes(), SEGMENT_BYTES);
        assert!(bench.read_blocking(5, SEGMENT_BYTES as usize).iter().all(|byte| *byte == 0));
        if case.device.is_none() {
            let names = std::fs::read_dir(fresh.path()).unwrap().map(|entry| entry.unwrap().file_name());
            let expected = ["segment-00000000.log", "segment-00000001.log", "segment-00000005.log"];
            assert_eq!(names.collect::<BTreeSet<_>>(), expected.map(Into::into).into());
        }
    });
}

#[test]
fn what_was_written_is_read_back_also_after_it_is_opened_again() {
    over_each(|case| {
        let (fresh, mut bench) = case.start();
        let block = bench.disk.block_bytes();
        assert!(block.is_power_of_two() && (512..=BLOCK).contains(&block));
        assert!(case.device.is_none_or(|logical| logical as usize <= block));
        bench.prepare(0);
        let mut chunk = bench.pool.acquire().unwrap();
        let (first, second) = (pattern(1, BLOCK), pattern(2, 299 * BLOCK));
        let (a, b) = (slice(&mut chunk, &first), slice(&mut chunk, &second));
        bench.write(1, 0, 0, a);
        bench.write(2, 0, BLOCK as u64, b);
        bench.reactor.submit_io();
        assert_eq!(sequences(&bench.events(2)), [1, 2].into());
        bench.read(77, 0, 0, 300 * BLOCK);
        match bench.events(1).pop() {
            Some(DiskEvent::Read { token: 77, chunk }) => {
                assert_eq!(chunk.spare()[..BLOCK], first);
                assert_eq!(chunk.spare()[BLOCK..300 * BLOCK], second);
            }
            other => panic!("{other:?}"),
        }
        let Bench { disk, reactor, .. } = bench;
        drop((disk, reactor));

        let mut bench = case.open(&fresh);
        assert_eq!(bench.disk.segments().unwrap(), [SegmentId(0)]);
        assert_eq!(bench.disk.sync_blocking(WriteSequence(9)).unwrap().sequence(), WriteSequence(9));
        // Memory and offset are not aligned to anything.
        let mut bytes = vec![0; 3 * BLOCK + 19];
        bench.disk.read_blocking(SegmentId(0), 1001, &mut bytes[1..]).unwrap();
        let all = [first, second].concat();
        assert_eq!(bytes[1..], all[1001..1001 + 3 * BLOCK + 18]);
    });
}

#[test]
fn writes_beyond_the_limit_in_flight_are_returned() {
    over_each(|case| {
        let (_fresh, mut bench) = case.start();
        bench.prepare(0);
        let mut chunk = bench.pool.acquire().unwrap();
        let (mut offset, mut expected) = (0, Vec::new());
        let (mut next, mut reported) = (1, BTreeSet::new());
        let (mut refused, mut refusals) = (None, 0);
        while reported.len() < 150 {
            while next <= 150 {
                let write = refused.take().unwrap_or_else(|| {
                    let bytes = pattern(next, (1 + next as usize % 3) * BLOCK);
                    let frozen = slice(&mut chunk, &bytes);
                    let place = offset;
                    offset += bytes.len() as u64;
                    expected.extend(bytes);
                    DiskWrite { sequence: WriteSequence(next), segment: SegmentId(0), offset: place, bytes: frozen }
                });
                if let Err(Full(write)) = bench.disk.write(write) {
                    assert_eq!(write.sequence, WriteSequence(next), "the write is returned unchanged");
                    refused = Some(write);
                    refusals += 1;
                    break;
                }
                next += 1;
            }
            bench.reactor.park(Duration::from_millis(500));
            bench.disk.poll(&mut |event| match event {
                DiskEvent::Written(flushed) => assert!(reported.insert(flushed.sequence().0)),
                other => panic!("{other:?}"),
            });
        }
        assert_eq!(reported, (1..=150).collect());
        assert!(refusals > 0, "150 writes are more than can be in flight");
        assert_eq!(bench.read_blocking(0, expected.len()), expected);
    });
}

#[test]
fn reads_and_the_making_of_segments_go_on_beside_writes() {
    over_each(|case| {
        let (_fresh, mut bench) = case.start();
        bench.prepare(0);
        let old = pattern(0, 4 * BLOCK);
        bench.write_and_wait(1, 0, &old);
        bench.disk.create_segment(SegmentId(1), None);
        let mut chunk = bench.pool.acquire().unwrap();
        for round in 0..20u64 {
            for write in 0..4 {
                let bytes = slice(&mut chunk, &pattern(round, BLOCK));
                bench.write(2 + round * 4 + write, 0, (4 + round * 4 + write) * BLOCK as u64, bytes);
            }
            bench.read(round, 0, 0, 4 * BLOCK);
            let (mut written, mut read) = (0, 0);
            while written + read < 5 {
                bench.reactor.park(Duration::from_millis(500));
                bench.disk.poll(&mut |event| match event {
                    DiskEvent::Written(_) => written += 1,
                    DiskEvent::Read { token, chunk } => {
                        assert_eq!((token, &chunk.spare()[..4 * BLOCK]), (round, &old[..]));
                        read += 1;
                    }
                    DiskEvent::SegmentCreated(segment) => assert_eq!(segment, SegmentId(1)),
                    DiskEvent::SegmentDelayed { error, .. } | DiskEvent::Failed(error) => panic!("{error}"),
                });
            }
            assert_eq!((written, read), (4, 1));
        }
        let until = Instant::now() + PATIENCE;
        while bench.disk.segments().unwrap().len() < 2 && Instant::now() < until {
            bench.reactor.park(Duration::from_millis(20));
        }
        assert_eq!(bench.disk.segments().unwrap().len(), 2);
    });
}

#[test]
fn memory_is_free_after_a_write_is_reported_and_after_the_drop() {
    over_each(|case| {
        let (fresh, mut bench) = case.start();
        bench.prepare(0);
        assert_eq!(bench.pool.available(), 4);
        let mut chunk = bench.pool.acquire().unwrap();
        let bytes = slice(&mut chunk, &pattern(1, BLOCK));
        bench.write(1, 0, 0, bytes);
        bench.events(1);
        drop(chunk);
        assert_eq!(bench.pool.available(), 4);
        let mut chunk = bench.pool.acquire().unwrap();
        for sequence in 2..10 {
            let bytes = slice(&mut chunk, &pattern(sequence, 16 * BLOCK));
            bench.write(sequence, 0, sequence * 16 * BLOCK as u64, bytes);
        }
        bench.read(1, 0, 0, BLOCK);
        // Creating a segment is cancelled, and nothing of it remains.
        bench.disk.create_segment(SegmentId(1), None);
        bench.reactor.submit_io();
        drop(chunk);
        let Bench { disk, pool, reactor } = bench;
        drop(disk);
        assert_eq!(pool.available(), 4);
        // The reactor works with the next disk.
        let disk = FileDisk::open(DiskBackend::Blocking, &fresh.options(), &reactor, &pool).unwrap();
        if case.device.is_none() {
            let left = std::fs::read_dir(fresh.path()).unwrap().count();
            assert_eq!(left, disk.segments().unwrap().len(), "only whole segments");
        }
    });
}

#[test]
fn no_write_completes_after_a_failed_one() {
    over_each(|case| {
        let (_fresh, mut bench) = case.start();
        bench.prepare(0);
        bench.prepare(1);
        bench.disk.fail_writes_to(SegmentId(1));
        let mut chunk = bench.pool.acquire().unwrap();
        for sequence in 1..=16u64 {
            let segment = u64::from(sequence == 3 || sequence == 9);
            let bytes = slice(&mut chunk, &pattern(sequence, BLOCK));
            bench.write(sequence, segment, sequence * BLOCK as u64, bytes);
        }
        bench.reactor.submit_io();
        let mut events = Vec::new();
        let until = Instant::now() + PATIENCE;
        while !matches!(events.last(), Some(DiskEvent::Failed(_))) && Instant::now() < until {
            bench.reactor.park(Duration::from_millis(100));
            bench.disk.poll(&mut |event| events.push(event));
        }
        events.extend(bench.remaining_events());
        let failure = events.pop();
        match failure {
            Some(DiskEvent::Failed(error)) => {
                assert!(error.operation.starts_with("write 4096 bytes at "), "{error}");
                let words = ["segment-00000001.log", ", segment 1 (from byte "];
                assert!(error.location.contains(words[usize::from(case.device.is_some())]), "{error}");
            }
            other => panic!("the failure is the last event: {other:?}"),
        }
        let reported = sequences(&events);
        assert!(!reported.contains(&3) && !reported.contains(&9), "{reported:?}");
        drop(chunk);
        let Bench { disk, pool, .. } = bench;
        drop(disk);
        assert_eq!(pool.available(), 4);
    });
}

#[test]
fn a_segment_that_exists_is_never_made_anew() {
    over_each(|case| {
        let (_fresh, mut bench) = case.start();
        bench.prepare(0);
        let bytes = pattern(5, BLOCK);
        bench.write_and_wait(1, 0, &bytes);
        bench.disk.create_segment(SegmentId(0), None);
        match bench.events(1).pop() {
            Some(DiskEvent::Failed(error)) => assert!(error.cause.contains("exists"), "{error}"),
            other => panic!("{other:?}"),
        }
        assert_eq!(bench.read_blocking(0, BLOCK), bytes);
    });
}

/// Regression: if the filesystem was full when the next segment was needed, the node stopped. Other nodes with equal
/// disks stopped, too, although nothing was lost.
#[test]
fn delayed_segment_is_reported_once_and_created_when_there_is_space() {
    over_each(|case| {
        let (fresh, mut bench) = case.start();
        bench.prepare(0);
        let full = |bench: &Bench, is_full| bench.disk.common.medium.set_full(is_full);
        full(&bench, true);
        bench.disk.create_segment(SegmentId(1), None);
        match bench.events(1).pop() {
            Some(DiskEvent::SegmentDelayed { segment: SegmentId(1), error }) => {
                assert!(error.no_space && error.cause.contains(" is full: "), "{error}");
            }
            other => panic!("{other:?}"),
        }
        let reported = bench.remaining_events();
        assert!(reported.is_empty(), "{reported:?}");
        // Existing segments still work.
        assert_eq!(sequences(&bench.write_and_wait(1, 0, &pattern(6, BLOCK))), [1].into());

        full(&bench, false);
        assert!(matches!(bench.events(1)[..], [DiskEvent::SegmentCreated(SegmentId(1))]));
        assert_eq!(bench.disk.segments().unwrap(), [SegmentId(0), SegmentId(1)]);
        if case.device.is_none() {
            let unfinished = std::fs::read_dir(fresh.path()).unwrap().count();
            assert_eq!(unfinished, 2, "failed attempts leave no files");
        }
        // A disk that waits for space can be dropped at once.
        full(&bench, true);
        bench.disk.create_segment(SegmentId(2), None);
        bench.events(1);
        drop(bench);
    });
}

#[test]
fn choice_is_the_requested_or_the_available_backend() {
    let forced = DiskBackend::choose(Some("blocking")).unwrap();
    assert_eq!((forced.backend, forced.reactor_kind()), (DiskBackend::Blocking, ReactorKind::Epoll));
    let unknown = DiskBackend::choose(Some("io_uring")).unwrap_err();
    assert!(unknown.contains("neither \"uring\" nor \"blocking\""), "{unknown}");
    let own = DiskBackend::choose(None).unwrap();
    assert_eq!(own, DiskBackend::choose(Some("")).unwrap());
    match Reactor::new(ReactorKind::Uring) {
        Ok(_) => {
            assert_eq!((own.backend, own.reactor_kind()), (DiskBackend::Uring, ReactorKind::Uring));
            assert_eq!(DiskBackend::choose(Some("uring")).unwrap().backend, DiskBackend::Uring);
        }
        Err(error) => {
            assert_eq!((own.backend, own.why), (DiskBackend::Blocking, error.to_string()));
            assert!(DiskBackend::choose(Some("uring")).unwrap_err().contains(&error.to_string()));
        }
    }
}

#[test]
fn the_ring_has_one_disk_and_epoll_has_none() {
    let (first, second) = (TestStorage::directory(), TestStorage::directory());
    let pool = BufferPool::new(1);
    let epoll = Reactor::new(ReactorKind::Epoll).unwrap();
    let refused = FileDisk::open(DiskBackend::Uring, &first.options(), &epoll, &pool).unwrap_err();
    assert!(refused.cause.contains("not over io_uring"), "{refused}");
    let Some(reactor) = require("io_uring", Reactor::new(ReactorKind::Uring)) else { return };
    let disk = FileDisk::open(DiskBackend::Uring, &first.options(), &reactor, &pool).unwrap();
    let refused = FileDisk::open(DiskBackend::Uring, &second.options(), &reactor, &pool).unwrap_err();
    assert!(refused.cause.contains("has a disk already"), "{refused}");
    drop(disk);
    FileDisk::open(DiskBackend::Uring, &second.options(), &reactor, &pool).unwrap();
}

#[test]
fn overwritten_segment_gets_a_new_number_and_keeps_its_data() {
    over_each(|case| {
        let fresh = case.fresh();
        let mut bench = case.open(&fresh);
        bench.prepare(0);
        bench.prepare(1);
        let (old, new) = (pattern(3, 2 * BLOCK), pattern(4, BLOCK));
        bench.write_and_wait(1, 0, &old);
        bench.disk.create_segment(SegmentId(2), Some(SegmentId(0)));
        assert!(matches!(bench.events(1)[..], [DiskEvent::SegmentCreated(SegmentId(2))]));
        assert_eq!(bench.disk.segments().unwrap(), [1, 2].map(SegmentId));
        bench.write_and_wait(2, 2, &new);
        let expected = [&new, &old[BLOCK..]].concat();
        assert_eq!(bench.read_blocking(2, 2 * BLOCK), expected);
        drop(bench);
        let mut bench = case.open(&fresh);
        assert_eq!(bench.disk.segments().unwrap(), [1, 2].map(SegmentId));
        assert_eq!(bench.read_blocking(2, 2 * BLOCK), expected);
    });
}
