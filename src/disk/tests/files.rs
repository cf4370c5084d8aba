//! Tests for files only: names, lengths, filesystems.

use super::*;
use std::os::unix::fs::MetadataExt;

#[test]
fn first_failure_is_reported_once_and_is_the_last_event() {
    over_files(|case| {
        let (fresh, mut bench) = case.start();
        bench.prepare(0);
        // A file that is open only for writing fails every read.
        let path = fresh.path().join("segment-00000000.log");
        let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
        let open = bench.disk.common.open.insert(SegmentId(0), direct_io::SegmentFile::new(file));
        bench.disk.driver.register_segment(&open);
        bench.read(1, 0, SEGMENT_BYTES / 2, BLOCK);
        match bench.events(1).pop() {
            Some(DiskEvent::Failed(error)) => {
                assert_eq!(error.location, path.display().to_string());
                assert!(error.operation.starts_with("read 4096 bytes at 2097152"), "{error}");
                assert!(!error.no_space);
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(bench.pool.available(), 4, "its memory is free");
        let mut chunk = bench.pool.acquire().unwrap();
        let bytes = slice(&mut chunk, &pattern(1, BLOCK));
        bench.write(1, 0, 0, bytes);
        bench.disk.create_segment(SegmentId(3), None);
        bench.read(2, 0, 0, BLOCK);
        assert!(bench.remaining_events().is_empty());
        drop(chunk);
        assert_eq!(bench.pool.available(), 4);
    });
}

#[test]
fn a_segment_that_is_missing_or_of_another_size_is_a_failure() {
    over_files(|case| {
        let (fresh, mut bench) = case.start();
        let mut bytes = vec![0; BLOCK];
        let missing = bench.disk.read_blocking(SegmentId(4), 0, &mut bytes).unwrap_err();
        assert!(missing.location.ends_with("segment-00000004.log"), "{missing}");
        std::fs::write(fresh.path().join("segment-00000002.log"), [0; 100]).unwrap();
        let short = bench.disk.read_blocking(SegmentId(2), 0, &mut bytes).unwrap_err();
        assert_eq!(short.cause, format!("it has 100 bytes, but segments here have {SEGMENT_BYTES}"));
        assert!(matches!(bench.write_and_wait(1, 2, &bytes)[..], [DiskEvent::Failed(_)]));
    });
}

#[test]
fn unfinished_segments_are_removed_and_foreign_files_stay() {
    over_files(|case| {
        let fresh = case.fresh();
        for name in ["segment-00000003.log.unfinished", "segment-00000000.log.unfinished", "notes.txt"] {
            std::fs::write(fresh.path().join(name), b"half").unwrap();
        }
        let bench = case.open(&fresh);
        assert_eq!(bench.disk.segments().unwrap(), []);
        let names: Vec<_> = std::fs::read_dir(fresh.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, ["notes.txt"]);
    });
}

#[test]
fn a_directory_has_one_disk_at_a_time() {
    over_files(|case| {
        let (fresh, bench) = case.start();
        let second = FileDisk::open(DiskBackend::Blocking, &fresh.options(), &bench.reactor, &bench.pool);
        assert!(second.unwrap_err().cause.contains("in use"));
        drop(bench);
        case.open(&fresh);
    });
}

#[test]
fn a_filesystem_without_direct_writes_is_served_with_a_note() {
    let memory = Path::new("/dev/shm");
    if !memory.is_dir() {
        return skip(memory.display());
    }
    over_files(|case| {
        let fresh = TestStorage::Directory(temp_dir_in(memory));
        let mut bench = case.open(&fresh);
        let notes = bench.disk.notes().join("\n");
        // Newer kernels support direct writes in memory. Then there is no note.
        println!("notes: {notes}");
        bench.prepare(0);
        let mut chunk = bench.pool.acquire().unwrap();
        let bytes = pattern(8, 2 * BLOCK);
        bench.write(1, 0, BLOCK as u64, slice(&mut chunk, &bytes));
        bench.reactor.submit_io();
        assert_eq!(sequences(&bench.events(1)), [1].into());
        assert_eq!(bench.read_blocking(0, 3 * BLOCK)[BLOCK..], bytes);
    });
}

#[test]
fn a_segment_beyond_those_held_open_is_opened_again() {
    over_files(|case| {
        let fresh = case.fresh();
        let count = medium::OPEN_SEGMENTS_MAX as u64 + 20;
        for segment in 0..count {
            let path = fresh.path().join(format!("segment-{segment:08}.log"));
            std::fs::File::create(path).unwrap().set_len(SEGMENT_BYTES).unwrap();
        }
        let mut bench = case.open(&fresh);
        assert_eq!(bench.disk.segments().unwrap().len(), count as usize);
        for segment in (0..count).chain(0..4) {
            bench.write_and_wait(segment + 1, segment, &pattern(segment, BLOCK));
        }
        for segment in 0..count {
            assert_eq!(bench.read_blocking(segment, BLOCK), pattern(segment, BLOCK), "segment {segment}");
        }
    });
}

/// Regression: flushing a log with more segments than can be open reassigned the slots of open files. The ring still
/// had the old files, so the next write went to another segment, without an error.
#[test]
fn writes_after_a_sync_reach_their_own_segment() {
    over_files(|case| {
        let fresh = case.fresh();
        let count = medium::OPEN_SEGMENTS_MAX as u64 + 20;
        let path = |segment: u64| fresh.path().join(format!("segment-{segment:08}.log"));
        for segment in 0..count {
            std::fs::File::create(path(segment)).unwrap().set_len(SEGMENT_BYTES).unwrap();
        }
        let mut bench = case.open(&fresh);
        for segment in 0..count {
            bench.read_blocking(segment, BLOCK);
        }
        bench.disk.sync_blocking(WriteSequence(1)).unwrap();
        let written = count - 2;
        let bytes = pattern(7, BLOCK);
        assert_eq!(sequences(&bench.write_and_wait(2, written, &bytes)), [2].into());
        for segment in 0..count {
            let mut first = vec![0; BLOCK];
            let file = std::fs::File::open(path(segment)).unwrap();
            std::os::unix::fs::FileExt::read_exact_at(&file, &mut first, 0).unwrap();
            let expected = if segment == written { bytes.clone() } else { vec![0; BLOCK] };
            assert!(first == expected, "segment {segment}");
        }
    });
}

#[test]
fn segment_is_urgent_once_an_eighth_of_the_last_one_is_written() {
    over_files(|case| {
        let (_fresh, mut bench) = case.start();
        for segment in [0, 1] {
            bench.prepare(segment);
        }
        bench.disk.create_segment(SegmentId(2), None);
        let is_early = |bench: &Bench| bench.disk.common.creator.pacing.is_early.load(Ordering::Relaxed);
        assert!(!is_early(&bench), "a new log needs its first segments soon");
        let mut chunk = bench.pool.acquire().unwrap();
        let eighth = SEGMENT_BYTES / 8;
        let is_urgent = |bench: &Bench| bench.disk.common.creator.pacing.is_urgent.load(Ordering::Relaxed);
        let places = [(0, 6 * eighth), (1, 0), (1, eighth - BLOCK as u64), (1, eighth)];
        for (number, (segment, offset)) in places.into_iter().enumerate() {
            assert!(!is_urgent(&bench), "before segment {segment} at {offset}");
            bench.write(number as u64 + 1, segment, offset, slice(&mut chunk, &pattern(1, BLOCK)));
        }
        assert!(is_urgent(&bench));
        bench.reactor.submit_io();
        assert_eq!(bench.events(5).len(), 5);
        bench.disk.create_segment(SegmentId(3), None);
        assert!(!is_urgent(&bench) && is_early(&bench), "segment 2 comes first");
    });
}

#[test]
fn in_memory_a_segment_is_reserved_whole_and_reads_as_zeros() {
    let parent = Path::new("/dev/shm");
    if !parent.is_dir() {
        return skip(parent.display());
    }
    let fresh = TestStorage::Directory(temp_dir_in(parent));
    let mut bench = Bench::open(DiskBackend::Blocking, ReactorKind::Epoll, &fresh);
    bench.prepare(0);
    assert!(bench.read_blocking(0, SEGMENT_BYTES as usize).iter().all(|byte| *byte == 0));
    let about = std::fs::metadata(segment_path(fresh.path(), SegmentId(0))).unwrap();
    assert_eq!(about.len(), SEGMENT_BYTES);
    assert!(about.blocks() * 512 >= SEGMENT_BYTES, "{} blocks", about.blocks());
}

/// Runs in its own process, because it takes the descriptors from everything else in the process.
#[test]
#[ignore = "run by a_disk_without_descriptors_waits_until_there_are_some"]
fn in_a_process_without_descriptors() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    over_files(|case| {
        let fresh = case.fresh();
        for segment in 0..2 {
            let path = fresh.path().join(format!("segment-{segment:08}.log"));
            std::fs::File::create(path).unwrap().set_len(SEGMENT_BYTES).unwrap();
        }
        let mut bench = case.open(&fresh);
        let before = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: Some(3), ..before }).unwrap();
        bench.read(1, 1, 0, BLOCK);
        bench.disk.create_segment(SegmentId(2), None);
        match bench.events(1).pop() {
            Some(DiskEvent::SegmentDelayed { segment: SegmentId(2), error }) => {
                assert!(error.cause.contains("short of descriptors"), "{error}");
            }
            other => panic!("{other:?}"),
        }
        assert!(bench.remaining_events().is_empty());
        setrlimit(Resource::Nofile, before).unwrap();
        let is_read = |event: &DiskEvent| matches!(event, DiskEvent::Read { token: 1, .. });
        let is_made = |event: &DiskEvent| matches!(event, DiskEvent::SegmentCreated(SegmentId(2)));
        let mut events = Vec::new();
        // A read that starts late is submitted in the next turn.
        while events.len() < 2 {
            bench.reactor.submit_io();
            events.extend(bench.remaining_events());
        }
        assert!(events.iter().any(is_read) && events.iter().any(is_made), "{events:?}");
    });
    println!("waited and went on");
}

/// Regression: a node that lacked descriptors for a moment considered its disk dead and stopped.
#[test]
fn a_disk_without_descriptors_waits_until_there_are_some() {
    let name = "disk::tests::files::in_a_process_without_descriptors";
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--ignored", "--nocapture", "--test-threads=1"])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success() && said.contains("waited and went on"), "{child:?}");
}

#[test]
fn discarded_segment_is_deleted_or_becomes_the_segment_that_waits_for_space() {
    over_files(|case| {
        let (fresh, mut bench) = case.start();
        for segment in 0..3 {
            bench.prepare(segment);
        }
        let bytes = pattern(3, BLOCK);
        bench.write_and_wait(1, 1, &bytes);
        let held_open = std::fs::File::open(fresh.path().join("segment-00000000.log")).unwrap();
        bench.disk.discard_segment(SegmentId(0));
        bench.disk.common.medium.set_full(true);
        bench.disk.create_segment(SegmentId(3), None);
        assert!(matches!(bench.events(1)[..], [DiskEvent::SegmentDelayed { .. }]));
        assert_eq!(held_open.metadata().unwrap().len(), 0, "the space is free although the file is open");
        bench.disk.discard_segment(SegmentId(1));
        assert!(matches!(bench.events(1)[..], [DiskEvent::SegmentCreated(SegmentId(3))]));
        assert_eq!(bench.disk.segments().unwrap(), [SegmentId(2), SegmentId(3)]);
        assert_eq!(bench.read_blocking(3, BLOCK), bytes);
    });
}

#[test]
fn early_segment_is_urgent_once_the_lane_enters_its_last_segment() {
    over_files(|case| {
        let (_fresh, mut bench) = case.start();
        bench.prepare(0);
        bench.prepare(1);
        bench.write_and_wait(1, 0, &[1; BLOCK]);
        bench.disk.create_segment(SegmentId(2), None);
        for segment in [0, 1] {
            let bytes = slice(&mut bench.pool.acquire().unwrap(), &[2; BLOCK]);
            bench.write(2 + segment, segment, 0, bytes);
            assert_eq!(bench.disk.common.creator.pacing.is_urgent.load(Ordering::Relaxed), segment == 1);
        }
        bench.events(3);
    });
}

#[test]
fn truncated_or_missing_file_reads_as_damage() {
    over_files(|case| {
        let (fresh, mut bench) = case.start();
        bench.prepare(0);
        // Segment 0 is open, segment 1 is closed, and segment 2 is missing.
        for segment in 0..2 {
            std::fs::write(segment_path(fresh.path(), SegmentId(segment)), "").unwrap();
        }
        for segment in 0..3 {
            bench.read(1, segment, 0, BLOCK);
            let Some(DiskEvent::Read { chunk, .. }) = bench.events(1).pop() else { panic!("segment {segment}") };
            assert!(crate::io::unreadable::is_unreadable(&chunk.spare()[..BLOCK]));
        }
    });
}

#[test]
fn segment_waits_for_its_renamed_directory() {
    over_files(|case| {
        let (fresh, mut bench) = case.start();
        bench.prepare(0);
        let moved = fresh.path().with_extension("moved");
        for (segment, old) in [(SegmentId(1), None), (SegmentId(2), Some(SegmentId(0)))] {
            std::fs::rename(fresh.path(), &moved).unwrap();
            bench.disk.create_segment(segment, old);
            let events = bench.events(1);
            std::fs::rename(&moved, fresh.path()).unwrap();
            assert!(matches!(events[..], [DiskEvent::SegmentDelayed { .. }]), "{events:?}");
            assert!(matches!(bench.events(1)[..], [DiskEvent::SegmentCreated(created)] if created == segment));
        }
        assert_eq!(bench.disk.segments().unwrap(), [1, 2].map(SegmentId));
    });
}

#[test]
fn other_directory_at_the_same_path_stays_unchanged() {
    over_files(|case| {
        // A new segment, a reused segment, and the replacement of a lost segment.
        for (old, is_lost) in [(None, false), (Some(SegmentId(1)), false), (Some(SegmentId(1)), true)] {
            let (fresh, mut bench) = case.start();
            bench.prepare(0);
            bench.prepare(1);
            if is_lost {
                std::fs::remove_file(segment_path(fresh.path(), SegmentId(1))).unwrap();
            }
            let moved = fresh.path().with_extension("moved");
            std::fs::rename(fresh.path(), &moved).unwrap();
            std::fs::create_dir(fresh.path()).unwrap();
            let foreign = [0, 1].map(|segment| segment_path(fresh.path(), SegmentId(segment)));
            foreign.iter().for_each(|file| std::fs::write(file, "foreign").unwrap());

            bench.disk.discard_segment(SegmentId(0));
            bench.disk.create_segment(SegmentId(2), old);
            let events = bench.events(1);
            assert!(matches!(events[..], [DiskEvent::SegmentDelayed { .. }]), "{events:?}");
            assert_eq!(foreign.map(|file| std::fs::read_to_string(file).unwrap()), ["foreign"; 2]);
            assert_eq!(std::fs::read_dir(fresh.path()).unwrap().count(), 2);

            std::fs::remove_dir_all(fresh.path()).unwrap();
            std::fs::rename(&moved, fresh.path()).unwrap();
            assert!(matches!(bench.events(1)[..], [DiskEvent::SegmentCreated(SegmentId(2))]));
            assert!(!bench.disk.segments().unwrap().contains(&SegmentId(0)));
        }
    });
}

#[test]
fn discarding_a_lost_segment_is_no_failure() {
    over_files(|case| {
        let (fresh, mut bench) = case.start();
        bench.prepare(0);
        bench.prepare(1);
        std::fs::remove_file(segment_path(fresh.path(), SegmentId(0))).unwrap();
        bench.disk.discard_segment(SegmentId(0));
        bench.disk.create_segment(SegmentId(2), None);
        let events = bench.events(1);
        assert!(matches!(events[..], [DiskEvent::SegmentCreated(SegmentId(2))]), "{events:?}");
    });
}

#[test]
fn lost_segment_is_replaced_instead_of_reused() {
    over_files(|case| {
        let (fresh, mut bench) = case.start();
        bench.prepare(0);
        bench.prepare(1);
        std::fs::remove_file(segment_path(fresh.path(), SegmentId(0))).unwrap();
        std::fs::write(segment_path(fresh.path(), SegmentId(1)), "truncated").unwrap();
        for old in [0, 1] {
            bench.disk.create_segment(SegmentId(old + 2), Some(SegmentId(old)));
            assert!(matches!(bench.events(1)[..], [DiskEvent::SegmentCreated(_)]));
        }
        assert_eq!(bench.disk.segments().unwrap(), [2, 3].map(SegmentId));
    });
}
