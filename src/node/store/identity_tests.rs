//! The files of a data directory that name its peers and its incarnation.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::support::temp_dir;

/// A file whose first read fails with `EIO`, because nothing is mapped at address 0.
const UNREADABLE_FILE: &str = "/proc/self/mem";

fn opened(path: &Path) -> DataDir {
    DataDir {
        path: path.to_owned(),
        store: StoreId(1),
        incarnation: Incarnation { number: 3, run: 0xfeed },
        number: Arc::default(),
        peers: SharedPeerRecords::default(),
        first_voters: Vec::new(),
        first_learners: Vec::new(),
        backup: 0,
        original: original::OriginalFile::check(path, 1).unwrap(),
        lock: lock(path).unwrap(),
    }
}

#[test]
fn peers_are_written_down_once_they_have_promised_something() {
    let directory = temp_dir();
    let path = directory.path();
    let dir = opened(path);
    let incarnation = dir.incarnation;
    dir.peers.lock().connected(NodeId(2), StoreId(111), incarnation);
    dir.peers.lock().connected(NodeId(3), StoreId(222), incarnation);
    dir.peers.lock().pin(NodeId(3));
    dir.write_peers().unwrap();
    let pinned = Some(StoreIncarnation { store: StoreId(222), incarnation });
    let record =
        PeerRecord { node: NodeId(3), pinned, joined: Vec::new(), seen: Vec::from_iter(pinned), current: None };
    assert_eq!(read_peers(path).unwrap().0, std::slice::from_ref(&record));

    // Node 3 joins again with another directory.
    let joined = StoreId(0x5_0000_0001);
    let check = |store| dir.peers.lock().check(NodeId(3), store, incarnation).is_ok();
    assert_eq!([StoreId(222), StoreId(224), joined].map(check), [true, false, true]);
    dir.peers.lock().connected(NodeId(3), joined, incarnation);
    dir.peers.lock().pin(NodeId(3));
    dir.write_peers().unwrap();
    let joined = vec![StoreIncarnation { store: joined, incarnation }];
    let seen = [record.seen.clone(), joined.clone()].concat();
    assert_eq!(read_peers(path).unwrap().0, [PeerRecord { joined, seen, ..record }]);
}

#[test]
fn a_running_node_raises_its_incarnation_once_a_peer_has_connected() {
    let directory = temp_dir();
    let path = directory.path();
    let dir = opened(path);
    let raised = || {
        dir.raise_incarnation().unwrap();
        dir.number.load(Ordering::Relaxed)
    };
    assert_eq!(raised(), 0, "no peer has accepted the directory");
    dir.peers.lock().connected(NodeId(2), StoreId(111), dir.incarnation);
    assert_eq!([raised(), raised()], [RUNNING_STEP, 2 * RUNNING_STEP]);
    dir.freeze_incarnation();
    assert_eq!(raised(), 2 * RUNNING_STEP, "an older copy does not rise");
    assert_eq!(increment_incarnation(path, 1).unwrap(), 2 * RUNNING_STEP);
}

#[test]
fn each_opening_raises_the_incarnation() {
    let directory = temp_dir();
    let path = directory.path();
    assert_eq!((increment_incarnation(path, 1).unwrap(), increment_incarnation(path, 1).unwrap()), (1, 2));
    assert_eq!(fs::read_to_string(path.join("incarnation")).unwrap(), "+0000000002\n");
    fs::write(path.join(OLDER_COPY), "").unwrap();
    assert_eq!(increment_incarnation(path, 1).unwrap(), 2, "starts of an older copy do not count");
    fs::remove_file(path.join(OLDER_COPY)).unwrap();
    fs::write(path.join("incarnation"), "two").unwrap();
    let error = increment_incarnation(path, 1).unwrap_err().to_string();
    assert!(error.contains("incarnation") && error.contains("two"), "{error}");
}

#[test]
fn log_directory_that_cannot_be_read_does_not_count_as_lost() {
    let directory = temp_dir();
    let path = directory.path();
    fs::write(path.join(COMPLETE), "").unwrap();
    assert_eq!(lost_log(path, 1).unwrap(), Some(LaneId(0)));
    // Permissions do not bind root, so a file stands in for the unreadable directory.
    fs::write(lane_directory(path, LaneId(0)), "").unwrap();
    assert!(lost_log(path, 1).is_err());
}

#[test]
fn incarnation_rises_again_in_a_newer_copy_that_was_written_over_a_rejected_copy() {
    let directory = temp_dir();
    let path = directory.path();
    opened(path).freeze_incarnation();
    fs::write(path.join("incarnation"), "7").unwrap();
    assert_eq!(increment_incarnation(path, 1).unwrap(), 8);
    assert!(!path.join(OLDER_COPY).exists());
}

#[test]
fn journals_outlast_an_incarnation_that_is_unreadable_or_damaged() {
    let directory = temp_dir();
    let path = directory.path();
    let [copy, _] = journal::files(path, LaneId(0));
    fs::write(&copy, "facts").unwrap();
    fs::write(path.join("zeros"), [0; 12]).unwrap();
    for target in [Path::new(UNREADABLE_FILE), &path.join("zeros")] {
        std::os::unix::fs::symlink(target, path.join("incarnation")).unwrap();
        assert!(journal::remove_stale(path, 1).unwrap_err().to_string().contains("members replace"));
        assert!(copy.exists());
        fs::remove_file(path.join("incarnation")).unwrap();
    }
}

#[test]
fn unreadable_history_gets_the_advice_for_damage() {
    let directory = temp_dir();
    let file = directory.path().join("history.toml");
    std::os::unix::fs::symlink(UNREADABLE_FILE, &file).unwrap();
    assert!(read_toml::<PeersFile>(&file).unwrap_err().to_string().contains("Remove this file"));
}

#[test]
fn unreadable_files_do_not_count_as_absent() {
    let directory = temp_dir();
    let path = directory.path();
    fs::write(path.join("identity.toml"), "").unwrap();
    for name in [COMPLETE, "peers.full.toml"] {
        std::os::unix::fs::symlink(name, path.join(name)).unwrap();
    }
    assert_eq!([lost_log(path, 1).is_err(), migration::write_identity(path, "").is_err()], [true; 2]);
}
