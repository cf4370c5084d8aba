//! Checkpoints in a fresh directory.
#![allow(clippy::unwrap_used)]

mod shared;

use std::os::unix::fs::{PermissionsExt as _, chown, symlink};

use super::*;
use crate::support::{TempDir, temp_dir};
use crate::types::random::Random;
use crate::types::{ClusterId, Epoch, Stamp, TableDigest, Timestamp};
use crate::watermark::ControlRecord;

struct TestStore(CheckpointStore, TempDir);

impl TestStore {
    fn new() -> TestStore {
        let directory = temp_dir();
        TestStore(CheckpointStore::new(directory.path().join("checkpoints")), directory)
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
        fs::set_permissions(writer.path().join("tables"), fs::Permissions::from_mode(0o600)).unwrap();
        writer.save().unwrap().path().to_owned()
    }
}

#[test]
fn newest_checkpoint_counts_and_older_ones_are_deleted_unless_in_use() {
    let store = TestStore::new();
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
    let store = TestStore::new();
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
    let store = TestStore::new();
    let writer = store.0.begin(ClusterId(7), Vec::new()).unwrap();
    fs::create_dir(writer.path().join("more")).unwrap();
    assert!(writer.save().unwrap_err().to_string().contains("only files"));
    assert!(store.0.newest().unwrap().is_none());
}

#[test]
fn manifests_survive_encoding_and_damaged_ones_are_rejected() {
    let file = |name: &str| CheckpointFile {
        name: name.to_owned(),
        len_bytes: 12,
        checksum: FileChecksum::Crc32c(0xabc),
        is_linked: false,
    };
    let files = vec![file("end 0"), file("with a space")];
    let manifest =
        Manifest { cluster: ClusterId(9), covered: vec![Index(0), Index(77)], author: None, digest: None, files };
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
    let store = TestStore::new();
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
    let store = TestStore::new();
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
    let store = TestStore::new();
    let better = store.0.begin(ClusterId(7), vec![Index(6000), Index(3)]).unwrap();
    drop(store.save(5000));
    drop(better.save().unwrap());
    assert_eq!(store.0.newest().unwrap().unwrap().covered(ShardId(0)), Index(6000));
}

#[test]
fn merged_checkpoint_holds_each_record_of_both_once() {
    for (own, other) in [([20, 5], [10, 21]), ([10, 21], [20, 5])] {
        let (store, peer) = (TestStore::new(), TestStore::new());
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
fn merged_checkpoint_has_no_damaged_file() {
    // The replica that has read `AHEAD` has replayed more, so a merge uses its tables.
    const AHEAD: [u8; 2] = [10, 21];
    const BEHIND: [u8; 2] = [20, 5];
    let adopt = |read: [[u8; 2]; 2], side: usize, file: &str| {
        let (store, peer) = (TestStore::new(), TestStore::new());
        let both = [store.save_replica(read[0]), peer.save_replica(read[1])];
        fs::write(both[side].join(file), "decayed").unwrap();
        store.0.adopt(&both[1]).map(|adopted| {
            adopted.verify().unwrap();
            adopted.manifest().covered.iter().map(|index| index.0 as u8).collect::<Vec<_>>()
        })
    };
    assert!(adopt([AHEAD, BEHIND], 1, "tables").unwrap_err().to_string().contains("tables does not match"));
    for file in ["tables", REPLICA, MANIFEST] {
        assert_eq!(adopt([AHEAD, BEHIND], 0, file).unwrap(), BEHIND, "the fetched one replaces a damaged {file}");
    }
    assert_eq!(adopt([BEHIND, AHEAD], 0, "tables").unwrap(), [20, 21], "the own tables are not needed");
}

/// A regression test: any error counted as damage, and a checkpoint that covers less replaced the own one.
#[test]
fn own_checkpoint_stays_if_a_merge_fails_for_another_reason() {
    let (store, peer) = (TestStore::new(), TestStore::new());
    let own = store.save_replica([10, 21]);
    store.0.adopt(peer.save(20).path()).expect_err("the fetched checkpoint has no replica");
    // A link to itself cannot be opened, as if the process had no descriptors left.
    fs::remove_file(own.join(REPLICA)).unwrap();
    symlink(REPLICA, own.join(REPLICA)).unwrap();
    let error = store.0.adopt(&peer.save_replica([20, 5])).unwrap_err().to_string();
    assert!(error.starts_with("cannot read "), "{error}");
    assert_eq!(store.0.newest().unwrap().unwrap().path(), own);
}

#[test]
fn interrupted_transfer_is_deleted_when_the_newest_checkpoint_covers_as_much() {
    let (store, peer) = (TestStore::new(), TestStore::new());
    let older = store.save(4);
    fs::rename(peer.save(5).path(), store.0.fetched_path()).unwrap();
    store.0.remove_fetched(&older).unwrap();
    assert!(store.0.fetched_path().exists());
    store.0.remove_fetched(&store.save(5)).unwrap();
    assert!(!store.0.fetched_path().exists());
}

/// A regression test: the manifest's temporary file replaced a file of the engine.
#[test]
fn only_reserved_names_are_refused() {
    let store = TestStore::new();
    let save = |name: &str| {
        let writer = store.0.begin(ClusterId(7), Vec::new()).unwrap();
        fs::write(writer.path().join(name), "tables").unwrap();
        writer.save()
    };
    save("manifest.new").unwrap().verify().unwrap();
    let error = save(MANIFEST).unwrap_err().to_string();
    assert!(error.contains("/manifest: File exists"), "{error}");
    store.0.newest().unwrap().unwrap().verify().unwrap();
}

#[test]
fn errors_name_their_path() {
    let store = TestStore::new();
    let writer = store.0.begin(ClusterId(7), Vec::new()).unwrap();
    fs::remove_dir_all(store.0.directory()).unwrap();
    fs::write(store.0.directory(), "no directory").unwrap();
    let errors = [
        writer.write_replica(&ReplayQueue::new(1)).unwrap_err(),
        writer.save().unwrap_err(),
        store.0.begin(ClusterId(7), Vec::new()).unwrap_err(),
        store.0.newest().unwrap_err(),
        store.0.remove_unused().unwrap_err(),
        store.0.adopt(&store.0.fetched_path()).unwrap_err(),
    ];
    for error in errors {
        assert!(error.to_string().contains(store.0.directory().to_str().unwrap()), "{error}");
    }
}

#[test]
fn symbolic_links_are_neither_shared_nor_opened() {
    let store = TestStore::new();
    let saved = store.save(1);
    let private = temp_dir();
    let file = private.path().join("private");
    fs::write(&file, "").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    symlink(&file, saved.path().join("link")).unwrap();
    symlink(private.path(), store.0.path_of(2)).unwrap();
    store.0.open_to_group().unwrap();
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    saved.open_file("tables").unwrap();
    saved.open_file("link").unwrap_err();
}

fn mode_of(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o7777
}

#[test]
fn checkpoints_are_closed_to_other_users() {
    let store = TestStore::new();
    let open_to_all = |path: &Path| fs::set_permissions(path, fs::Permissions::from_mode(0o777)).unwrap();
    let save_openly = || {
        let writer = store.0.begin(ClusterId(7), Vec::new()).unwrap();
        assert_eq!(mode_of(writer.path().parent().unwrap()) & 0o007, 0);
        open_to_all(writer.path());
        mode_of(writer.save().unwrap().path())
    };
    assert_eq!(save_openly(), 0o700);
    assert_eq!(mode_of(store.0.directory()), 0o700);

    open_to_all(store.0.directory());
    store.0.close(true).unwrap();
    store.0.open_to_group().unwrap();
    assert_eq!(mode_of(store.0.directory()), 0o1770);
    assert_eq!(mode_of(store.0.newest().unwrap().unwrap().path()), 0o750);
    assert_eq!(save_openly(), 0o750);

    store.0.close(false).unwrap();
    assert_eq!(mode_of(store.0.directory()) & 0o077, 0);
}

const NODE_USER: u32 = 64_901;
const ENGINE_USER: u32 = 64_902;

/// Runs a function on a thread of a user, who has an own group and is in the node's group. Needs root.
fn as_user<T: Send>(user: u32, run: impl FnOnce() -> T + Send) -> io::Result<T> {
    use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
    let (uid, gid) = (Uid::from_raw(user), Gid::from_raw(user));
    let change_and_run = || {
        set_thread_groups(&[Gid::from_raw(NODE_USER)])?;
        set_thread_res_gid(gid, gid, gid)?;
        set_thread_res_uid(uid, uid, uid)?;
        Ok(run())
    };
    std::thread::scope(|scope| scope.spawn(change_and_run).join().unwrap())
}

#[test]
fn node_merges_a_private_checkpoint_of_another_user() {
    let Some(()) = crate::support::require("root", as_user(NODE_USER, || ())) else { return };
    let store = TestStore::new();
    let data_dir = store.0.directory().parent().unwrap();
    chown(data_dir, Some(NODE_USER), Some(NODE_USER)).unwrap();
    fs::set_permissions(data_dir, fs::Permissions::from_mode(0o710)).unwrap();
    let open = || fs::create_dir(store.0.directory()).and_then(|()| store.0.open_to_group());
    as_user(NODE_USER, open).unwrap().unwrap();
    as_user(ENGINE_USER, || store.save_replica([10, 21])).unwrap();
    as_user(NODE_USER, || store.0.adopt(&TestStore::new().save_replica([20, 5])).map(drop)).unwrap().unwrap();
    let load = || {
        let merged = store.0.newest().unwrap().unwrap();
        merged.verify().unwrap();
        merged.manifest().covered.clone()
    };
    assert_eq!(as_user(ENGINE_USER, load).unwrap(), [Index(20), Index(21)]);
}

#[test]
fn engine_can_neither_remove_nor_replace_the_file_of_the_replica() {
    let directory = crate::support::temp_dir();
    let store = CheckpointStore::new(directory.path().to_owned());
    let [emptied, overwritten] = [(); 2].map(|()| store.begin(ClusterId(7), Vec::new()).unwrap());
    for writer in [&emptied, &overwritten] {
        writer.write_replica(&ReplayQueue::new(1)).unwrap();
    }
    fs::remove_file(emptied.path().join(REPLICA)).unwrap();
    assert!(emptied.save().unwrap().path().join(REPLICA).exists());
    fs::write(overwritten.path().join(REPLICA), "tables").unwrap();
    assert!(overwritten.save().is_err());
}

#[test]
fn abandoned_path_is_not_used_again_and_a_replaced_directory_stays() {
    let store = TestStore::new();
    let abandoned = store.0.begin(ClusterId(7), Vec::new()).unwrap().path().to_owned();
    store.0.remove_unused().unwrap();
    let writer = store.0.begin(ClusterId(7), Vec::new()).unwrap();
    fs::remove_dir(writer.path()).unwrap();
    fs::create_dir(writer.path()).unwrap();
    fs::write(writer.path().join("tables"), "new").unwrap();
    fs::write(abandoned.join("tables"), "of an orphan").unwrap_err();
    store.0.remove_unused().unwrap();
    assert_eq!(fs::read(writer.save().unwrap().path().join("tables")).unwrap(), b"new");
    assert!(store.0.unfinished().unwrap().is_empty());
}

#[test]
fn checkpoint_fails_if_anything_is_left_beside_the_directory() {
    let store = TestStore::new();
    for (suffix, has_other_file) in [("tables", false), ("tables", true), (".tmp", true), ("db/tables", true)] {
        let writer = store.0.begin(ClusterId(7), vec![Index(1)]).unwrap();
        let stray = PathBuf::from(format!("{}{suffix}", writer.path().display()));
        fs::create_dir_all(stray.parent().unwrap()).and_then(|()| fs::write(stray, "rows")).unwrap();
        if has_other_file {
            fs::write(writer.path().join("index"), "keys").unwrap();
        }
        assert!(writer.save().unwrap_err().to_string().contains("put a slash"));
        assert!(store.0.newest().unwrap().is_none());
    }
    store.0.begin(ClusterId(7), vec![Index(2)]).unwrap().save().expect("an engine without tables saves no file");
}

#[test]
#[cfg(feature = "node")]
fn label_of_version_1_counts_while_it_is_whole_and_has_checkpoints() {
    const FIXTURE: &str = include_str!("../../tests/formats/founding-1");
    let ids = [0x1234_5678_0000_0007, 0x1234_5678_0000_0000, 0x1234_5678_0000_0008, 9];
    let ids = ids.map(crate::types::FoundingId::new);
    let store = TestStore::new();
    let accepted = || ids.map(|own| store.0.check_founding(own).is_ok());
    let checkpoint = store.save(1).path;
    let label = store.0.directory.join("founding");
    store.0.label(ids[1].unwrap()).unwrap();
    assert_eq!(accepted(), [true, true, true, false]);
    for own in ids {
        store.0.label(own.unwrap()).unwrap();
        assert_eq!(fs::read_to_string(&label).unwrap(), FIXTURE);
    }
    assert_eq!(accepted(), [true, false, false, false]);
    fs::write(&label, FIXTURE.replace("1234", "1235")).unwrap();
    assert_eq!(accepted(), [true; 4]);
    fs::write(&label, FIXTURE).unwrap();
    remove(&checkpoint).unwrap();
    assert_eq!(accepted(), [true; 4]);
}

#[test]
#[cfg(feature = "node")]
fn write_is_noticed_once_even_before_the_first_look() {
    let store = TestStore::new();
    let mut watch = ChangeWatch::default();
    for looks_first in [true, false] {
        let tables = File::open(store.save(1).path.join("tables")).unwrap();
        assert!(!(looks_first && watch.has_changed(&store.0)));
        let written = tables.metadata().unwrap().modified().unwrap();
        tables.set_modified(written + std::time::Duration::from_secs(3600)).unwrap();
        assert!(watch.has_changed(&store.0));
        assert!(!watch.has_changed(&store.0));
    }
}

#[test]
fn checksum_errors_of_the_filesystem_are_damage() {
    for errno in [Errno::IO, Errno::BADMSG, Errno::UCLEAN, Errno::NODATA, Errno::ILSEQ] {
        assert!(is_damage(&errno.into()), "{errno}");
    }
    assert!(!is_damage(&Errno::MFILE.into()));
}

#[test]
fn unreadable_directory_does_not_count_as_deleted() {
    let store = TestStore::new();
    drop(store.save(1));
    let path = store.0.path_of(2);
    symlink(&path, &path).unwrap();
    assert!(matches!(open_finished(&path), Some(Err(_))));
}
