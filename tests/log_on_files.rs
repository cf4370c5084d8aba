//! Durable entries survive reopening: the log on files and on a block device, with every backend of this system.
#![allow(clippy::unwrap_used)]

#[path = "loop_device/mod.rs"]
mod loop_device;
mod support;

use std::sync::Arc;
use std::time::{Duration, Instant};

use loop_device::LoopDevice;

use plimsoll::disk::device::{ClaimedDevice, DeviceContents, LogOwner};
use plimsoll::disk::{DiskBackend, DiskLocation, DiskOptions, FileDisk};
use plimsoll::io::Parker;
use plimsoll::io::pool::BufferPool;
use plimsoll::log::record::{self, RecordKind};
use plimsoll::log::{Log, LogEvent, LogOptions, NewEntry, NoRoom, Reclaim};
use plimsoll::os::reactor::{Reactor, ReactorKind};
use plimsoll::types::{ClusterId, EntryId, Epoch, Index, LaneId, NodeId, ShardId, StoreId, Term, Timestamp};

use crate::support::{PATIENCE, temp_dir};

const ENTRIES: u64 = 1500;
const SHARD: ShardId = ShardId(0);

fn options() -> LogOptions {
    LogOptions {
        cluster: ClusterId(7),
        node: NodeId(1),
        lane: LaneId(0),
        shards: vec![SHARD],
        segments_max: 8,
        preallocate: false,
        reclaim: Reclaim::Saved,
        base_state_bytes: 0,
        log_id: 1,
    }
}

fn payload(index: u64) -> Vec<u8> {
    (0..(index * 131 % 9000)).map(|at| (at * 7 + index) as u8).collect()
}

fn append_entry(log: &mut Log<FileDisk>, index: u64) {
    let payload = payload(index);
    let entry = NewEntry {
        shard: SHARD,
        id: EntryId { term: Term(1), index: Index(index) },
        kind: RecordKind::Data,
        flags: 0,
        timestamp: Timestamp(index),
        epoch: Epoch(1),
        session: 1,
        serial: index,
        payload_crc: record::payload_crc(&payload),
    };
    log.append(entry, &payload);
}

fn append_until_durable(log: &mut Log<FileDisk>, reactor: &mut Reactor, end: u64) {
    let mut appended = log.last(SHARD).index.0;
    let mut durable = appended;
    let until = Instant::now() + PATIENCE;
    while durable < end {
        assert!(Instant::now() < until, "{durable} of {end} entries are durable");
        for _ in 0..25 {
            match log.room_for(payload(appended + 1).len()) {
                Ok(()) if appended < end => {
                    appended += 1;
                    append_entry(log, appended);
                }
                Err(NoRoom::Full) => panic!("eight segments must have room"),
                _ => break,
            }
        }
        log.submit();
        reactor.submit_io();
        let found = log.poll(&mut |event| match event {
            LogEvent::Entries(shard, last) => {
                assert_eq!(shard, SHARD);
                durable = last.get().index.0;
            }
            LogEvent::NoSpace(error) | LogEvent::Failed(error) => panic!("{error}"),
            _ => {}
        });
        if found == 0 {
            reactor.park(Duration::from_millis(100));
        }
        reactor.poll();
    }
}

/// Opens the log three times; `place` returns its location each time.
fn run_incarnations(backend: DiskBackend, kind: ReactorKind, place: impl Fn() -> DiskLocation) {
    let pool = BufferPool::new(16);
    // Each incarnation appends, because of a regression: the first write after reopening failed with "bad file
    // descriptor". Recovery had opened the segment without registering it with the ring.
    for incarnation in 1..=3 {
        let mut reactor = Reactor::new(kind).unwrap();
        let disk_options = DiskOptions { location: place(), segment_bytes: 8 << 20 };
        let disk = FileDisk::open(backend, &disk_options, &reactor, &pool).unwrap();
        drop(disk_options);
        let (mut log, shards) = Log::open(disk, pool.clone(), options()).unwrap();
        assert_eq!(shards.len(), 1);
        let recovered = ENTRIES * (incarnation - 1);
        assert_eq!(shards[0].last.get().index, Index(recovered));
        append_until_durable(&mut log, &mut reactor, ENTRIES * incarnation);
    }
}

fn run(backend: DiskBackend, kind: ReactorKind) {
    let directory = temp_dir();
    run_incarnations(backend, kind, || DiskLocation::Directory(directory.path().join("lane")));
    for block_bytes in [512, 4096] {
        let Some(device) = LoopDevice::attach(80, block_bytes) else { continue };
        run_incarnations(backend, kind, || {
            let claim = ClaimedDevice::new(device.path()).unwrap();
            let (cluster, node, store, lane) = (ClusterId(7), NodeId(1), StoreId(1), LaneId(0));
            let formatted = match claim.contents() {
                DeviceContents::Empty => {
                    claim.format(LogOwner { cluster, node, store, first_lane: lane, lanes: 1 }, 8 << 20, 1)
                }
                _ => claim.open(),
            };
            DiskLocation::Device(Arc::new(formatted.unwrap()), lane)
        });
    }
}

#[test]
fn durable_entries_survive_reopening() {
    run(DiskBackend::Blocking, ReactorKind::Epoll);
    if support::require("io_uring", Reactor::new(ReactorKind::Uring)).is_some() {
        run(DiskBackend::Blocking, ReactorKind::Uring);
        run(DiskBackend::Uring, ReactorKind::Uring);
    }
}
