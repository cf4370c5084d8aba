//! Checkpoints in a fresh directory.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::types::random::Random;
use crate::types::{Epoch, Stamp, Timestamp};
use crate::watermark::ControlRecord;

struct TestStore(CheckpointStore);

impl TestStore {
    fn new(name: &str) -> TestStore {
        let directory = std::env::temp_dir().join(format!("plimsoll-checkpoint-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&directory);
        TestStore(CheckpointStore::new(directory))
    }

    fn save(&self, index: u64) -> Checkpoint {
        let writer = self.0.begin(ClusterId(7), vec![Index(index), Index(3)]).unwrap();
        fs::write(writer.path().join("tables"), format!("state at {index}")).unwrap();
        writer.save().unwrap()
    }

    /// Saves a replica that has read two streams up to these timestamps. Stream 0 has the even ones, stream 1 the odd
    /// ones. The tables hold a byte for each replayed timestamp.
    fn save_replica(&self, read: [u8; 2]) -> PathBuf {
        let mut replica = ReplayQueue::new(1 << 20);
        for stream in [0, 1].map(ShardId) {
            replica.push(ShardId(0), &ControlRecord::Register { stream }, &[]).unwrap();
        }
        for time in (1..100).filter(|time| *time <= read[usize::from(time % 2)]) {
            let record = ControlRecord::Data(Stamp::new(Epoch(0), Timestamp(time.into())));
            replica.push(ShardId((time % 2).into()), &record, &[time]).unwrap();
        }
        let mut tables = Vec::new();
        replica.drain(|_, _, record| tables.extend_from_slice(record));
        let writer = self.0.begin(ClusterId(7), read.map(|time| Index(time.into())).into()).unwrap();
        writer.write_replica(&replica).unwrap();
        fs::write(writer.path().join("tables"), tables).unwrap();
        writer.save().unwrap().path().to_owned()
    }
}

impl Drop for TestStore {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0.directory);
    }
}

#[test]
fn newest_checkpoint_counts_and_older_ones_are_deleted_unless_in_use() {
    let store = TestStore::new("kept");
    assert!(store.0.newest().unwrap().is_none());
    let in_use = store.save(1);
    (2..=4).for_each(|index| drop(store.save(index)));
    let unfinished = store.0.begin(ClusterId(7), Vec::new()).unwrap();
    drop(store.0.begin(ClusterId(7), Vec::new()).unwrap());
    store.0.remove_unused().unwrap();
    let newest = store.0.newest().unwrap().unwrap();
    newest.verify().unwrap();
    assert_eq!((newest.covered(ShardId(0)), newest.covered(ShardId(9))), (Index(4), Index::ZERO));
    assert_eq!(fs::read_to_string(newest.path().join("tables")).unwrap(), "state at 4");
    assert!(in_use.path().exists() && unfinished.path().exists());
    assert_eq!(store.0.entries().unwrap().len(), 4, "in use, two newest, and the one that is being written");
    drop((in_use, unfinished));
    store.0.remove_unused().unwrap();
    assert_eq!(store.0.entries().unwrap().len(), 2);
}

#[test]
fn damaged_files_are_reported_with_advice() {
    let store = TestStore::new("damage");
    let saved = store.save(5);
    fs::write(saved.path().join("tables"), "state at 6").unwrap();
    let error = saved.verify().unwrap_err().to_string();
    assert!(error.contains("tables does not match its checksum; delete this directory"), "{error}");
    fs::remove_file(saved.path().join("tables")).unwrap();
    saved.verify().unwrap_err();
    fs::write(saved.path().join(MANIFEST), "plimsoll").unwrap();
    store.0.newest().unwrap_err();
}

#[test]
fn directories_within_a_checkpoint_are_rejected() {
    let store = TestStore::new("nested");
    let writer = store.0.begin(ClusterId(7), Vec::new()).unwrap();
    fs::create_dir(writer.path().join("more")).unwrap();
    assert!(writer.save().unwrap_err().to_string().contains("only files"));
    assert!(store.0.newest().unwrap().is_none());
}

#[test]
fn manifests_survive_encoding_and_damaged_ones_are_rejected() {
    let file = |name: &str| CheckpointFile { name: name.to_owned(), len_bytes: 12, crc: 0xabc };
    let files = vec![file("end 0"), file("with a space")];
    let manifest = Manifest { cluster: ClusterId(9), covered: vec![Index(0), Index(77)], files };
    let text = manifest.encode();
    assert_eq!(Manifest::decode(&text).as_ref(), Ok(&manifest));
    let mut random = Random::new(3);
    for _ in 0..2000 {
        let mut bytes = text.clone().into_bytes();
        bytes[random.below(text.len() as u64) as usize] ^= 1 << random.below(7);
        assert!(String::from_utf8(bytes).map_or(true, |damaged| Manifest::decode(&damaged).is_err()));
    }
    for name in ["../../etc/passwd", "..", "", "manifest", "a/b"] {
        let outside = Manifest { files: vec![file(name)], ..manifest.clone() };
        assert!(Manifest::decode(&outside.encode()).is_err(), "{name:?}");
    }
}

/// Two replicas on a node save checkpoints, and the slower one saves last. Or a node fetches one, and its own replica
/// then saves an earlier state. The log has already dropped the entries that only the better one covers.
#[test]
fn checkpoint_that_covers_more_outlives_newer_ones_that_cover_less() {
    let store = TestStore::new("coverage");
    drop(store.save(5000));
    drop(store.save(1040));
    assert_eq!(store.0.newest().unwrap().unwrap().covered(ShardId(0)), Index(5000));
    drop(store.save(1080));
    store.0.remove_unused().unwrap();
    let finished = store.0.finished().unwrap().into_iter().map(|path| Checkpoint::open(path).unwrap());
    assert_eq!(finished.map(|checkpoint| checkpoint.covered(ShardId(0))).max(), Some(Index(5000)));
}

/// An operator deletes a damaged checkpoint, and interrupts `rm -r`.
#[test]
fn directory_without_a_manifest_does_not_hang_readers() {
    let store = TestStore::new("partial");
    let path = store.save(5).path().to_owned();
    fs::remove_file(path.join(MANIFEST)).unwrap();
    let (done, ended) = std::sync::mpsc::channel();
    let reader = store.0.clone();
    std::thread::spawn(move || done.send(reader.newest().is_err()));
    ended.recv_timeout(std::time::Duration::from_secs(2)).expect("newest() never returns");
}

/// A fetched checkpoint, or that of another replica, was finished while the engine was still writing a better one. The
/// node never saw the better one, so its log stayed full.
#[test]
fn checkpoint_that_was_written_for_long_counts() {
    let store = TestStore::new("long");
    let better = store.0.begin(ClusterId(7), vec![Index(6000), Index(3)]).unwrap();
    drop(store.save(5000));
    drop(better.save().unwrap());
    assert_eq!(store.0.newest().unwrap().unwrap().covered(ShardId(0)), Index(6000));
}

#[test]
fn merged_checkpoint_holds_each_record_of_both_once() {
    for (own, other) in [([20, 5], [10, 21]), ([10, 21], [20, 5])] {
        let (store, peer) = (TestStore::new("merged"), TestStore::new("merged-peer"));
        store.save_replica(own);
        let fetched = peer.save_replica(other);
        let merged = store.0.adopt(&fetched).unwrap();
        assert!(!fetched.exists());
        merged.verify().unwrap();
        assert_eq!(store.0.newest().unwrap().unwrap().manifest().covered, [Index(20), Index(21)]);
        let mut tables = fs::read(merged.path().join("tables")).unwrap();
        merged.read_replica(1).unwrap().drain(|_, _, record| tables.extend_from_slice(record));
        tables.sort_unstable();
        assert_eq!(tables, Vec::from_iter(1..=20));
    }
}

#[test]
fn merge_hides_no_damage() {
    let adopt = |side: usize, file: &str| {
        let (store, peer) = (TestStore::new("unmerged"), TestStore::new("unmerged-peer"));
        let both = [store.save_replica([10, 21]), peer.save_replica([20, 5])];
        fs::write(both[side].join(file), "decayed").unwrap();
        store.0.adopt(&both[1]).and_then(|adopted| adopted.verify().map(|()| adopted.manifest().covered.clone()))
    };
    for side in 0..2 {
        let error = adopt(side, "tables").unwrap_err().to_string();
        assert!(error.contains("tables does not match its checksum"), "{error}");
    }
    assert_eq!(adopt(0, REPLICA).unwrap(), [Index(20), Index(5)], "the fetched checkpoint replaces the damaged one");
}
