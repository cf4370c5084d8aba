//! Blocks, pieces and polled writes.

use super::*;
use crate::disk::geometry::TransferLimit;
use crate::disk::lane_write::{LaneWriteOptions, TRIAL_WRITES, measure_in};

/// Opens a disk over io_uring that treats its storage as a device with this geometry.
fn open_as(device: DeviceGeometry, fresh: &TestStorage) -> Option<(Bench, Vec<String>)> {
    let reactor = require("io_uring", Reactor::new(ReactorKind::Uring))?;
    let (pool, mut notes) = (BufferPool::new(4), Vec::new());
    let mut disk = FileDisk::open(DiskBackend::Blocking, &fresh.options(), &reactor, &pool).unwrap();
    disk.driver = Driver::new(DiskBackend::Uring, "test", &reactor, &pool, Some(device), &mut notes).unwrap();
    Some((Bench { disk, reactor, pool }, notes))
}

/// Writes of 40 and more pieces: more than are in flight at a time.
const SHORT_TRANSFERS: TransferLimit =
    TransferLimit { bytes_max: 3 * BLOCK, boundary_bytes: 8 * BLOCK as u64, start_bytes: BLOCK as u64 };

/// Where the storage cannot be polled, the kernel rejects the polled write and the disk repeats it on the other ring.
#[test]
fn pieces_of_long_writes_arrive_polled_or_not() {
    let cases = [(Ok(()), "writes are polled (IOPOLL)"), (Err("a reason"), "writes wait for an interrupt: a reason")];
    for (polling, note) in cases {
        let device = LoopDevice::attach(48, 512).map(TestStorage::Device);
        for fresh in [temp_dir(), temp_dir_in("/dev/shm")].map(TestStorage::Directory).into_iter().chain(device) {
            let geometry = DeviceGeometry { transfers: SHORT_TRANSFERS, polling };
            let Some((mut bench, notes)) = open_as(geometry, &fresh) else { return };
            assert_eq!(notes.iter().filter(|it| it.starts_with("writes ")).collect::<Vec<_>>(), [note]);
            bench.prepare(0);
            let mut chunk = bench.pool.acquire().unwrap();
            let expected = pattern(1, 8 * 120 * BLOCK);
            for (sequence, bytes) in (0..).zip(expected.chunks(120 * BLOCK)) {
                bench.write(sequence, 0, sequence * bytes.len() as u64, slice(&mut chunk, bytes));
            }
            assert_eq!(sequences(&bench.events(8)), (0..8).collect());
            bench.read(7, 0, 0, expected.len());
            let Some(DiskEvent::Read { chunk, .. }) = bench.events(1).pop() else { panic!("the read has failed") };
            assert!(chunk.spare()[..expected.len()] == expected, "{}", fresh.path().display());
        }
    }
}

#[test]
fn write_with_a_failed_piece_is_not_confirmed() {
    let fresh = TestStorage::directory();
    let geometry = DeviceGeometry { transfers: SHORT_TRANSFERS, polling: Err("files") };
    let Some((mut bench, _)) = open_as(geometry, &fresh) else { return };
    bench.prepare(0);
    bench.disk.fail_writes_to(SegmentId(0));
    let events = bench.write_and_wait(1, 0, &pattern(1, 120 * BLOCK));
    assert!(matches!(events[..], [DiskEvent::Failed(_)]), "{events:?}");
    assert!(bench.remaining_events().is_empty());
    assert_eq!(bench.pool.available(), 4, "all pieces have ended");
}

#[test]
fn configured_block_is_used_if_the_device_allows_it() {
    let open = |logical_bytes, wanted| {
        let fresh = TestStorage::Device(LoopDevice::attach(48, logical_bytes)?);
        let (reactor, pool) = (Reactor::new(ReactorKind::Epoll).unwrap(), BufferPool::new(1));
        let opened = FileDisk::open_with_block(DiskBackend::Blocking, &fresh.options(), Some(wanted), &reactor, &pool);
        Some(opened.map(|disk| disk.block_bytes()))
    };
    let (Some(larger), Some(smaller)) = (open(512, 2048), open(4096, 512)) else { return };
    assert_eq!(larger, Ok(2048));
    assert!(smaller.unwrap_err().cause.starts_with("log.block_bytes is 512, but a write here takes at least 4096"));
}

/// tmpfs starts no write without waiting.
#[test]
fn measurement_counts_hand_offs() {
    let Some(backend) = require("io_uring", DiskBackend::choose(Some("uring"))) else { return };
    let options = LaneWriteOptions { backend, block_bytes: None, lasting: Duration::from_millis(10) };
    let in_memory = measure_in("/dev/shm".as_ref(), &options).unwrap();
    assert_eq!((in_memory.hand_offs, in_memory.is_polled), (Some(TRIAL_WRITES), false));

    let Some(device) = LoopDevice::attach(48, 512) else { return };
    let raw = ClaimedDevice::new(device.path()).unwrap().measure_lane_write(&options).unwrap();
    assert_eq!(raw.hand_offs, Some(0));
    assert!(raw.latency.count > 0 && raw.latency.is_direct, "{raw:?}");
}
