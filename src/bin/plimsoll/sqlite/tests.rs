//! Tests the engine without SQLite and without nodes. The folder `sqlite` has the tests with both.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use plimsoll::{Bookmark, CheckOptions, Engine as _, Epoch, Stamp, Timestamp, check_engine};

use super::changes::ChangeMap;
use super::draft::TransactionDraft;
use super::file::{CHANGES, FileSnapshot, MAIN, ZEROS, blocks_in};
use super::header::MAGIC;
use super::protocol::{BLOCK_BYTES, NumberedBlock};
use super::tables::SqliteTables;

fn next(random: &mut u64, below: u64) -> u64 {
    *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*random >> 33) % below
}

fn pin(tables: &SqliteTables) -> FileSnapshot {
    tables.shared.file().pin().unwrap()
}

fn content(snapshot: &FileSnapshot) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut block = ZEROS;
    for number in 0..blocks_in(snapshot.place.len_bytes) {
        snapshot.read(number, &mut block).unwrap();
        bytes.extend(block);
    }
    bytes.truncate(snapshot.place.len_bytes as usize);
    bytes
}

/// Returns the parts of a transaction that grows or shrinks the file and changes some blocks, and the file after it.
fn transaction(base: &FileSnapshot, mut random: u64, part_blocks: usize) -> (Vec<Vec<u8>>, Vec<u8>) {
    let mut file = content(base);
    let len_bytes = if next(&mut random, 4) == 0 || file.is_empty() {
        512 * (1 + next(&mut random, 100))
    } else {
        file.len() as u64
    };
    file.resize(len_bytes as usize, 0);
    file[..16].copy_from_slice(MAGIC);
    file[18..20].fill(1);
    file[24..28].copy_from_slice(&(base.counter + 1).to_be_bytes());
    let mut blocks = Vec::new();
    let last = blocks_in(len_bytes) - 1;
    for (number, bytes) in (0..).zip(file.chunks_mut(BLOCK_BYTES)) {
        if number == 0 || number == last || next(&mut random, 3) == 0 {
            let at = 100 + next(&mut random, bytes.len() as u64 - 130) as usize;
            bytes[at..at + 30].fill(next(&mut random, 4) as u8);
            let mut block = NumberedBlock { number: u32::to_le_bytes(number), bytes: ZEROS };
            block.bytes[..bytes.len()].copy_from_slice(bytes);
            blocks.push(block);
        }
    }
    let mut draft = TransactionDraft::new(1, base);
    let count = blocks.len().div_ceil(part_blocks);
    let parts = blocks.chunks(part_blocks).enumerate();
    (parts.map(|(at, part)| draft.encode(base, part, len_bytes, at + 1 == count).unwrap()).collect(), file)
}

fn apply(tables: &mut SqliteTables, number: usize, record: &[u8]) {
    let stamp = Stamp::new(Epoch(0), Timestamp(number as u64));
    tables.apply_record(stamp, record).unwrap();
    tables.store_bookmark(Bookmark::new(1, stamp)).unwrap();
    tables.flush(stamp).unwrap();
}

/// Commits a random transaction, adds its records to the log, and returns the file after it.
fn commit(tables: &mut SqliteTables, log: &mut Vec<Vec<u8>>, random: u64) -> Vec<u8> {
    let (parts, file) = transaction(&pin(tables), random, 3);
    for part in parts {
        apply(tables, log.len() + 1, &part);
        log.push(part);
    }
    file
}

fn copy_files(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

#[test]
fn engine_keeps_the_rules() {
    // The last record of each epoch dies. The parts after it would not be submitted.
    let mut rest = Vec::new();
    let mut epoch = 0;
    let next_record = |tables: &mut SqliteTables, random: u64| {
        let base = pin(tables);
        if base.place.version == 0 || tables.shared.has_ended(epoch) {
            rest.clear();
        }
        epoch = (0..).find(|epoch| !tables.shared.has_ended(*epoch)).unwrap();
        if rest.is_empty() {
            rest = transaction(&base, random, if base.place.version == 0 { 100 } else { 4 }).0;
        }
        Ok(rest.remove(0))
    };
    check_engine(SqliteTables::open, next_record, &CheckOptions::default()).unwrap();
}

#[test]
fn snapshots_keep_their_content_and_readers_see_which_blocks_have_changed() {
    let directory = tempfile::tempdir().unwrap();
    let mut tables = SqliteTables::open(directory.path()).unwrap();
    let [shared, changes] = &tables.shared.file().for_readers.each_ref().map(|file| file.try_clone().unwrap());
    let changes = ChangeMap::new(changes, false).unwrap();
    let mut pinned = Vec::new();
    let mut random = 1;
    let mut direct_reads = 0;
    for seed in 0..300 {
        let file = commit(&mut tables, &mut Vec::new(), seed);
        assert!(fs::read(directory.path().join(MAIN)).unwrap() == file, "{seed}");
        pinned.extend((0..next(&mut random, 3)).map(|_| (pin(&tables), file.clone())));
        pinned.retain(|_| next(&mut random, 6) > 0);
        for (snapshot, expected) in &pinned {
            assert!(content(snapshot) == *expected, "{seed}");
            for (number, bytes) in (0..).zip(expected.chunks(BLOCK_BYTES)) {
                let mut found = vec![0; bytes.len()];
                let read = shared.read_exact_at(&mut found, u64::from(number) * BLOCK_BYTES as u64);
                if changes.is_unchanged(number, &snapshot.place) {
                    assert!(read.is_ok() && found == bytes, "{seed}");
                    direct_reads += 1;
                }
            }
        }
    }
    assert!(direct_reads > 1000);
    let old = pin(&tables).place;
    drop(tables);
    assert!(changes.is_unchanged(0, &old));
    let _next = SqliteTables::open(directory.path()).unwrap();
    assert!(!changes.is_unchanged(0, &old));
}

#[test]
fn replay_repairs_any_mix_of_sectors_and_nothing_is_offered_before() {
    let mut torn = 0;
    for seed in 0..40 {
        let [running, crashed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut tables = SqliteTables::open(running.path()).unwrap();
        let mut log = Vec::new();
        let mut versions = vec![commit(&mut tables, &mut log, seed)];
        // The sync falls within a transaction of several parts, if there is one.
        let (parts, file) = transaction(&pin(&tables), !seed, 1);
        let synced = log.len() + 1;
        for part in parts {
            apply(&mut tables, log.len() + 1, &part);
            log.push(part);
            if log.len() == synced {
                assert!(tables.sync_tables().unwrap());
            }
        }
        versions.push(file);
        versions.extend((0..8).map(|number| commit(&mut tables, &mut log, 100 * seed + number)));
        copy_files(running.path(), crashed.path());
        let mut random = seed;
        let mut mixed = versions[1 + next(&mut random, 9) as usize].clone();
        for (at, sector) in (0..).step_by(512).zip(mixed.chunks_mut(512)) {
            let version = &versions[1 + next(&mut random, 9) as usize];
            sector.copy_from_slice(version.get(at..at + 512).unwrap_or(&[0; 512]));
        }
        fs::write(crashed.path().join(MAIN), mixed).unwrap();
        let mut restarted = SqliteTables::open(crashed.path()).unwrap();
        assert_eq!(restarted.last_bookmark().unwrap().unwrap().stamp.timestamp.0, synced as u64);
        for (at, record) in log.iter().enumerate().skip(synced) {
            match restarted.shared.file().pin() {
                Some(snapshot) => assert!(versions.contains(&content(&snapshot))),
                None => {
                    torn += 1;
                    assert_eq!(restarted.digest_tables().unwrap_err().kind(), ErrorKind::WouldBlock);
                    assert_eq!(restarted.sync_tables().unwrap_err().kind(), ErrorKind::WouldBlock);
                    assert_eq!(restarted.prepare_save().unwrap_err().kind(), ErrorKind::WouldBlock);
                }
            }
            apply(&mut restarted, at + 1, record);
        }
        assert!(content(&pin(&restarted)) == versions[9], "{seed}");
    }
    assert!(torn > 100);
}

#[test]
fn decayed_block_reaches_no_record_and_no_checkpoint() {
    let [directory, checkpoint] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut tables = SqliteTables::open(directory.path()).unwrap();
    let file = commit(&mut tables, &mut Vec::new(), 1);
    let base = pin(&tables);
    fs::File::options().write(true).open(directory.path().join(MAIN)).unwrap().write_all_at(b"decay", 200).unwrap();
    let mut first = NumberedBlock { number: [0; 4], bytes: ZEROS };
    first.bytes[..100].copy_from_slice(&file[..100]);
    first.bytes[27] += 1;
    let refusal = TransactionDraft::new(1, &base).encode(&base, &[first], 512, true).unwrap_err();
    assert!(refusal.to_string().contains("differs from the replicated database"), "{refusal}");
    assert!(base.copy_to(&fs::File::create(checkpoint.path().join(MAIN)).unwrap(), || true).is_err());
    assert!(tables.shared.file().is_in_doubt());
}

#[test]
fn database_that_was_never_replicated_is_left_alone() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(MAIN), MAGIC).unwrap();
    let refusal = SqliteTables::open(directory.path()).err().unwrap();
    assert!(refusal.to_string().contains("was never replicated"), "{refusal}");
    assert_eq!(fs::read(directory.path().join(MAIN)).unwrap(), MAGIC);
}

/// The fixture has the files after a sync within a long transaction, all later records, and the file after them.
#[test]
fn stored_files_and_records_of_format_1_open() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/sqlite-1");
    let [synced, checkpoint, empty] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    copy_files(&fixture.join("tables"), synced.path());
    fs::write(synced.path().join(CHANGES), "").unwrap();
    let mut restarted = SqliteTables::open(synced.path()).unwrap();
    assert_eq!(restarted.last_bookmark().unwrap(), Some(Bookmark::new(1, Stamp::new(Epoch(0), Timestamp(2)))));
    copy_files(&fixture.join("checkpoint"), checkpoint.path());
    let mut loaded = SqliteTables::open(empty.path()).unwrap();
    loaded.load(Some(checkpoint.path())).unwrap();
    for tables in [&mut restarted, &mut loaded] {
        for number in 3..=5 {
            apply(tables, number, &fs::read(fixture.join(format!("record-{number}"))).unwrap());
        }
        assert!(content(&pin(tables)) == fs::read(fixture.join("last.db")).unwrap());
    }
}
