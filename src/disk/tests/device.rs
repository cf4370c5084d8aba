//! Tests for devices only: rejected devices, formatting, and crashes.

use std::fs::OpenOptions;
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use super::*;
use crate::disk::device::LaneRegion;

/// Returns a device of the usual size. Skips if that is impossible.
fn attach() -> Option<LoopDevice> {
    LoopDevice::attach(48, 512)
}

fn raw(device: &LoopDevice) -> std::fs::File {
    OpenOptions::new().read(true).write(true).open(device.path()).unwrap()
}

fn whole(device: &LoopDevice) -> Vec<u8> {
    let mut bytes = Vec::new();
    raw(device).read_to_end(&mut bytes).unwrap();
    bytes
}

fn held(device: &LoopDevice) -> DeviceContents {
    ClaimedDevice::new(device.path()).unwrap().contents().clone()
}

fn other(device: &LoopDevice) -> String {
    match held(device) {
        DeviceContents::Other(what) => what,
        held => panic!("{held:?}"),
    }
}

fn refused(device: &LoopDevice) -> DiskError {
    ClaimedDevice::new(device.path()).unwrap_err()
}

#[test]
fn foreign_contents_are_named_and_left_unchanged() {
    let Some(device) = attach() else { return };
    assert_eq!(held(&device), DeviceContents::Empty);
    if device.make_filesystem() {
        let before = whole(&device);
        assert_eq!(other(&device), "an ext2, ext3 or ext4 filesystem");
        assert_eq!(whole(&device), before);
    }
    let file = raw(&device);
    file.write_all_at(&vec![0; 48 << 20], 0).unwrap();
    file.write_all_at(b"EFI PART", 512).unwrap();
    file.sync_all().unwrap();
    assert_eq!(other(&device), "a GUID partition table");
    file.write_all_at(&[0; 8], 512).unwrap();
    file.write_all_at(b"EFI PART", (48 << 20) - 512).unwrap();
    assert_eq!(other(&device), "the backup of a GUID partition table, at its end");
    file.write_all_at(&[0; 8], (48 << 20) - 512).unwrap();
    // Data between the first and the last MiB is no signature.
    file.write_all_at(b"EFI PART", 10 << 20).unwrap();
    drop(file);
    assert_eq!(held(&device), DeviceContents::Empty);
}

#[test]
fn mounted_or_claimed_devices_and_other_files_are_rejected() {
    let Some(device) = attach() else { return };
    let first = ClaimedDevice::new(device.path()).unwrap();
    let error = refused(&device);
    assert!(error.cause.starts_with("it is in use: mounted, "), "{error}");
    assert_eq!(error.location, device.path().display().to_string());
    drop(first);
    ClaimedDevice::new(device.path()).unwrap();

    let point = TestStorage::directory();
    if device.mount(point.path()) {
        let error = refused(&device);
        assert!(Command::new("umount").arg(point.path()).status().unwrap().success());
        assert!(error.cause.starts_with("it is in use: mounted, "), "{error}");
    }

    let file = point.path().join("file");
    std::fs::write(&file, [0; 4096]).unwrap();
    for path in [file.as_path(), point.path(), Path::new("/dev/null")] {
        let error = ClaimedDevice::new(path).unwrap_err();
        assert!(error.cause.contains("not a block device"), "{error}");
    }
    let error = ClaimedDevice::new(&point.path().join("nowhere")).unwrap_err();
    assert!(error.cause.contains("No such file"), "{error}");
}

#[test]
fn too_small_device_is_rejected_before_any_write() {
    let Some(device) = LoopDevice::attach(9, 512) else { return };
    let error = ClaimedDevice::new(device.path()).unwrap().format(owner(), SEGMENT_BYTES, 1).unwrap_err();
    assert!(error.cause.contains("it has 9 MiB: too little for two segments of 4 MiB"), "{error}");
    assert!(whole(&device).iter().all(|byte| *byte == 0));
    let tiny = LoopDevice::attach(3, 512).unwrap();
    assert!(refused(&tiny).cause.contains("too little for any log"));
}

#[test]
fn formatting_makes_an_empty_log_of_whatever_was_there() {
    for block_bytes in [512, 4096] {
        let Some(device) = LoopDevice::attach(48, block_bytes) else { return };
        let file = raw(&device);
        file.write_all_at(&vec![0x5a; 48 << 20], 0).unwrap();
        drop(file);
        assert_eq!(other(&device), "something (byte 0 is 0x5a)");
        let formatted = ClaimedDevice::new(device.path()).unwrap().format(owner(), SEGMENT_BYTES, 3).unwrap();
        let superblock = *formatted.superblock();
        assert_eq!((superblock.owner, superblock.block_bytes), (owner(), block_bytes));
        assert_eq!((superblock.segments, superblock.segment_bytes), (11, SEGMENT_BYTES));
        let region = LaneRegion::open(Arc::new(formatted), LaneId(0), &mut Vec::new()).unwrap();
        assert_eq!(region.segments(), []);
        drop(region);
        assert_eq!(held(&device), DeviceContents::Log(superblock));
        // One copy of the superblock is enough, and the other one is repaired.
        for at in [0, (48 << 20) - 4096] {
            raw(&device).write_all_at(&[0xff; 4], at + 20).unwrap();
            assert_eq!(held(&device), DeviceContents::Log(superblock));
            ClaimedDevice::new(device.path()).unwrap().open().unwrap();
            let bytes = whole(&device);
            assert_eq!(bytes[..4096], bytes[(48 << 20) - 4096..], "both are there again");
        }
        for at in [0, (48 << 20) - 4096] {
            raw(&device).write_all_at(&[0xff; 4], at + 20).unwrap();
        }
        assert_eq!(other(&device), "a damaged superblock of a Plimsoll node");
    }
}

#[test]
fn a_device_that_has_shrunk_is_refused() {
    let Some(large) = LoopDevice::attach(48, 512) else { return };
    claim(large.path());
    let small = LoopDevice::attach(40, 512).unwrap();
    raw(&small).write_all_at(&whole(&large)[..4096], 0).unwrap();
    // The device now ends in the middle of the log.
    raw(&small).write_all_at(&[0x5a; 4096], (40 << 20) - 4096).unwrap();
    let error = ClaimedDevice::new(small.path()).unwrap().open().unwrap_err();
    assert!(error.cause.ends_with("it has shrunk"), "{error}");
    // A device that has grown is accepted.
    let grown = LoopDevice::attach(60, 512).unwrap();
    raw(&grown).write_all_at(&whole(&large), 0).unwrap();
    // Old data in the new part does not matter.
    raw(&grown).write_all_at(&[0x5a; 4096], (60 << 20) - 4096).unwrap();
    assert_eq!(ClaimedDevice::new(grown.path()).unwrap().open().unwrap().superblock().segments, 11);
}

#[test]
fn a_region_has_one_disk_at_a_time_and_each_lane_its_own() {
    let Some(device) = attach() else { return };
    let two = LogOwner { lanes: 2, first_lane: LaneId(4), ..owner() };
    let formatted = Arc::new(ClaimedDevice::new(device.path()).unwrap().format(two, SEGMENT_BYTES, 3).unwrap());
    assert_eq!(formatted.superblock().segments, 5);
    let reactor = Reactor::new(ReactorKind::Epoll).unwrap();
    let pool = BufferPool::new(2);
    let open = |lane| {
        let place = DiskLocation::Device(Arc::clone(&formatted), LaneId(lane));
        FileDisk::open(
            DiskBackend::Blocking,
            &DiskOptions { location: place, segment_bytes: SEGMENT_BYTES },
            &reactor,
            &pool,
        )
    };
    let mut benches: Vec<Bench> =
        (4..6).map(|lane| Bench { disk: open(lane).unwrap(), reactor: reactor.clone(), pool: pool.clone() }).collect();
    assert!(open(4).unwrap_err().cause.contains("in use already"));
    for (lane, bench) in benches.iter_mut().enumerate() {
        for segment in 0..5 {
            bench.prepare(segment);
            bench.write_and_wait(segment + 1, segment, &pattern(lane as u64 * 7 + segment, SEGMENT_BYTES as usize));
        }
        bench.disk.create_segment(SegmentId(5), None);
        match bench.events(1).pop() {
            Some(DiskEvent::SegmentDelayed { error, .. }) => {
                assert_eq!(error.cause, "the device is full: all of its 5 segments are in use");
            }
            other => panic!("{other:?}"),
        }
    }
    for (lane, bench) in benches.iter_mut().enumerate() {
        for segment in 0..5 {
            let bytes = bench.read_blocking(segment, SEGMENT_BYTES as usize);
            assert_eq!(bytes, pattern(lane as u64 * 7 + segment, SEGMENT_BYTES as usize), "{lane} {segment}");
        }
    }
}

/// Old data on the device is never taken for a segment or for zeros.
#[test]
fn segment_without_an_entry_is_zeroed_again() {
    over_devices(|case| {
        let fresh = case.fresh();
        let TestStorage::Device(device) = &fresh else { unreachable!("the case is a device") };
        let file = raw(device);
        file.write_all_at(&vec![0xa5; 48 << 20], 0).unwrap();
        drop(file);
        ClaimedDevice::new(device.path()).unwrap().format(owner(), SEGMENT_BYTES, 3).unwrap();
        let mut bench = case.open(&fresh);
        bench.prepare(0);
        // Simulates a crash before the entry, by restoring the old block in both copies of the table.
        let before = whole(device);
        bench.prepare(1);
        bench.write_and_wait(1, 1, &pattern(3, BLOCK));
        drop(bench);
        let after = whole(device);
        let changed: Vec<usize> =
            (0..after.len() / 4096).filter(|at| before[at * 4096..][..4096] != after[at * 4096..][..4096]).collect();
        let tables = [1 << 8, (47 << 8) - 1];
        assert!(tables.iter().all(|table| changed.contains(table)), "{changed:?}");
        for table in tables {
            raw(device).write_all_at(&before[table * 4096..][..4096], table as u64 * 4096).unwrap();
        }
        let mut bench = case.open(&fresh);
        assert_eq!(bench.disk.segments().unwrap(), [SegmentId(0)]);
        bench.prepare(1);
        assert!(bench.read_blocking(1, SEGMENT_BYTES as usize).iter().all(|byte| *byte == 0));
        drop(bench);

        // Simulates a crash between the two copies. The first one counts, and the second one is repaired.
        raw(device).write_all_at(&before[tables[1] * 4096..][..4096], tables[1] as u64 * 4096).unwrap();
        let bench = case.open(&fresh);
        assert_eq!(bench.disk.segments().unwrap(), [0, 1].map(SegmentId));
        assert!(bench.disk.notes().iter().any(|note| note.contains("torn or damaged")), "{:?}", bench.disk.notes());
        drop(bench);
        let bytes = whole(device);
        assert_eq!(bytes[tables[0] * 4096..][..4096], bytes[tables[1] * 4096..][..4096]);

        // No crash damages both copies.
        for table in tables {
            raw(device).write_all_at(&[0xee; 32], table as u64 * 4096 + 100).unwrap();
        }
        let reactor = Reactor::new(case.kind).unwrap();
        let refused = FileDisk::open(case.backend, &fresh.options(), &reactor, &BufferPool::new(1)).unwrap_err();
        assert!(refused.cause.contains("both copies of block 0"), "{refused}");
    });
}

#[test]
fn formatted_device_keeps_no_old_segments() {
    over_devices(|case| {
        let fresh = case.fresh();
        let TestStorage::Device(device) = &fresh else { unreachable!("the case is a device") };
        let mut bench = case.open(&fresh);
        (0..3).for_each(|segment| bench.prepare(segment));
        bench.write_and_wait(1, 1, &pattern(3, BLOCK));
        drop(bench);
        ClaimedDevice::new(device.path()).unwrap().format(owner(), SEGMENT_BYTES, 4).unwrap();
        let mut bench = case.open(&fresh);
        assert_eq!(bench.disk.segments().unwrap(), []);
        let missing = bench.disk.read_blocking(SegmentId(1), 0, &mut [0; BLOCK]).unwrap_err();
        assert_eq!(missing.cause, "it is not on this device");
        bench.prepare(1);
        assert!(bench.read_blocking(1, BLOCK).iter().all(|byte| *byte == 0));
    });
}

#[test]
fn write_waits_for_its_share_of_zeros_unless_the_device_is_full() {
    over_devices(|case| {
        for is_full in [false, true] {
            let (_fresh, mut bench) = case.start();
            bench.prepare(0);
            bench.write_and_wait(1, 0, &[1; BLOCK]);
            bench.disk.common.medium.set_full(is_full);
            let bytes = slice(&mut bench.pool.acquire().unwrap(), &[2; BLOCK]);
            bench.disk.create_segment(SegmentId(1), None);
            bench.write(2, 0, SEGMENT_BYTES / 8, bytes);
            let zeroed_bytes = bench.disk.common.creator.pacing.zeroed_bytes.load(Ordering::SeqCst);
            assert!(bench.disk.paced.len() == 1 || zeroed_bytes > SEGMENT_BYTES / 4, "{zeroed_bytes}");
            assert!(bench.events(2).iter().any(|event| matches!(event, DiskEvent::Written(_))));
        }
    });
}

#[test]
fn first_batch_after_an_index_owes_no_zeros() {
    over_devices(|case| {
        let (_fresh, mut bench) = case.start();
        bench.prepare(0);
        bench.write_and_wait(u64::MAX, 0, &[1; BLOCK]);
        let bytes = slice(&mut bench.pool.acquire().unwrap(), &[2; BLOCK]);
        bench.disk.create_segment(SegmentId(1), None);
        bench.write(1, 0, SEGMENT_BYTES / 2, bytes);
        assert!(bench.disk.paced.is_empty());
        bench.events(2);
    });
}

#[test]
fn grown_device_survives_the_loss_of_its_first_sector() {
    let Some(device) = attach() else { return };
    claim(device.path());
    let grown = LoopDevice::attach(60, 512).unwrap();
    raw(&grown).write_all_at(&whole(&device), 0).unwrap();
    ClaimedDevice::new(grown.path()).unwrap().open().unwrap();
    raw(&grown).write_all_at(&[0; 512], 0).unwrap();
    assert_eq!(held(&grown), held(&device));
}
