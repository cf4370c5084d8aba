//! Transfers of a checkpoint that are interrupted at either end.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use super::fetch::{FetchError, Fetcher};
use super::serve::send_checkpoint;
use crate::checkpoint::{Checkpoint, CheckpointStore};
use crate::identity::Identity;
use crate::security::FrameSocket;
use crate::support::{TempDir, temp_dir};
use crate::types::random::Random;
use crate::types::{ClusterId, Incarnation, Index, LaneId, NodeId, StoreId, crc32c};
use crate::watermark::need::CheckpointNeed;
use crate::wire::checkpoint::PIECE_BYTES_MAX;
use crate::wire::hello::Greeting;
use crate::wire::settings::ClusterSettings;

const CLUSTER: ClusterId = ClusterId(7);

/// Pieces of the engine's file. The last one is short.
const PIECES: usize = 25;

pub(super) fn identity(node: u32) -> Identity {
    Identity {
        cluster: CLUSTER,
        node: NodeId(node),
        store: StoreId(node.into()),
        incarnation: Incarnation::UNKNOWN,
        lane: LaneId(0),
        lanes: 1,
        settings: ClusterSettings::new([1, 2, 3].map(NodeId), 1, true),
    }
}

fn tables() -> Vec<u8> {
    let mut random = Random::new(1);
    (0..PIECES * PIECE_BYTES_MAX / 8 - 100).flat_map(|_| random.draw().to_le_bytes()).collect()
}

/// The checkpoints of a node, in a fresh directory.
struct Disk(CheckpointStore, #[expect(dead_code, reason = "removes the files")] TempDir);

impl Disk {
    fn new() -> Disk {
        let directory = temp_dir();
        Disk(CheckpointStore::new(directory.path().to_owned()), directory)
    }

    /// Saves a checkpoint of version 2. Each file has two pieces, which are filled with a byte.
    fn save_files(&self, covered: u64, files: &[(&str, u8)]) -> Checkpoint {
        let mut writer = self.0.begin(CLUSTER, vec![Index(covered)]).unwrap();
        writer.use_version_2(None, None);
        for (name, byte) in files {
            fs::write(writer.path().join(name), vec![*byte; 2 * PIECE_BYTES_MAX]).unwrap();
        }
        writer.save().unwrap()
    }

    /// Starts the fetcher of node 1 on this disk.
    fn fetcher(&self, peers: &[&Peer]) -> Fetcher {
        let peers = peers.iter().map(|peer| (peer.node, peer.address.into())).collect();
        Fetcher::new(identity(1), peers, self.0.clone(), None)
    }
}

/// A node that serves one checkpoint.
struct Peer {
    node: NodeId,
    address: SocketAddr,
    disk: Disk,
    connection: Arc<Mutex<Option<TcpStream>>>,
    server: Option<JoinHandle<()>>,
}

impl Peer {
    fn start(node: u32) -> Peer {
        let (disk, listener) = (Disk::new(), TcpListener::bind("127.0.0.1:0").unwrap());
        let (address, connection) = (listener.local_addr().unwrap(), Arc::<Mutex<_>>::default());
        let (store, current) = (disk.0.clone(), Arc::clone(&connection));
        let server = std::thread::spawn(move || {
            for socket in listener.incoming().map(Result::unwrap) {
                *current.lock().unwrap() = Some(socket.try_clone().unwrap());
                let mut socket = FrameSocket::new(socket, None);
                if socket.receive(&mut Vec::new()).is_err() {
                    return;
                }
                socket.send(&Greeting::Welcome(identity(node).welcome()).encode(), &[]).unwrap();
                let _ = send_checkpoint(&store, true, &mut socket);
            }
        });
        let peer = Peer { node: NodeId(node), address, disk, connection, server: Some(server) };
        peer.save(9);
        peer
    }

    /// Returns the path of the engine's file.
    fn save(&self, covered: u64) -> PathBuf {
        self.save_tables(covered, &tables())
    }

    fn save_tables(&self, covered: u64, tables: &[u8]) -> PathBuf {
        let writer = self.disk.0.begin(CLUSTER, vec![Index(covered)]).unwrap();
        fs::write(writer.path().join("tables"), tables).unwrap();
        writer.save().unwrap().path().join("tables")
    }

    fn cut_connection(&self) {
        let _ = self.connection.lock().unwrap().take().map(|socket| socket.shutdown(Shutdown::Both));
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.cut_connection();
        // A connection without a greeting ends the server.
        drop(TcpStream::connect(self.address));
        self.server.take().map(JoinHandle::join);
    }
}

/// Fetches once, and counts the pieces. `after_piece` gets their number, and returns false to stop the node.
fn fetch(
    fetcher: &mut Fetcher,
    pieces: &mut usize,
    mut after_piece: impl FnMut(usize) -> bool,
) -> Result<(Checkpoint, NodeId), FetchError> {
    fetcher.fetch(&CheckpointNeed { saved: vec![Index(0)], needed: vec![Index(5)], is_missing: true }, &mut |_| {
        *pieces += 1;
        after_piece(*pieces)
    })
}

fn assert_whole(checkpoint: &Checkpoint) {
    assert!(fs::read(checkpoint.path().join("tables")).unwrap() == tables(), "the engine's file differs");
}

#[test]
fn transfer_that_is_cut_at_every_tenth_piece_fetches_each_piece_once() {
    let (peer, disk) = (Peer::start(2), Disk::new());
    let (mut fetcher, mut pieces) = (disk.fetcher(&[&peer]), 0);
    let cut = |piece: usize| {
        if piece.is_multiple_of(10) {
            peer.cut_connection();
        }
        true
    };
    // Pieces that were in flight may arrive after a cut.
    fetch(&mut fetcher, &mut pieces, cut).unwrap_err();
    assert!(disk.0.newest().unwrap().is_none(), "a part of a checkpoint does not count");
    assert_whole(&(0..2).find_map(|_| fetch(&mut fetcher, &mut pieces, cut).ok()).unwrap().0);
    assert_eq!(pieces, PIECES);
}

#[test]
fn transfer_begins_anew_from_another_peer_when_its_source_ends() {
    let (first, second, disk) = (Peer::start(2), Peer::start(3), Disk::new());
    let (mut fetcher, mut pieces) = (disk.fetcher(&[&first, &second]), 0);
    let mut first = Some(first);
    let kill = |piece| {
        drop(first.take_if(|_| piece == 7));
        true
    };
    let (checkpoint, source) = fetch(&mut fetcher, &mut pieces, kill).unwrap();
    assert_whole(&checkpoint);
    assert!(source == NodeId(3) && pieces >= 7 + PIECES, "{pieces} pieces from node {source}");
}

#[test]
fn restarted_node_continues_its_transfer() {
    let (peer, disk) = (Peer::start(2), Disk::new());
    let mut pieces = 0;
    // The second process ends after the last piece, before the checkpoint has its final name.
    for last in [12, PIECES] {
        let stopped = fetch(&mut disk.fetcher(&[&peer]), &mut pieces, |piece| piece < last);
        assert!(matches!(stopped, Err(FetchError::Stopped)), "{stopped:?}");
    }
    assert_whole(&fetch(&mut disk.fetcher(&[&peer]), &mut pieces, |_| true).unwrap().0);
    assert_eq!(pieces, PIECES);
}

/// A regression test: the node fetched the whole checkpoint once a second, and advised to delete its own directory.
#[test]
fn damaged_checkpoint_is_fetched_once_and_its_peer_is_named() {
    let (peer, disk) = (Peer::start(2), Disk::new());
    let mut decayed = tables();
    decayed[1000] ^= 1;
    fs::write(peer.save(10), decayed).unwrap();
    let (mut fetcher, mut pieces) = (disk.fetcher(&[&peer]), 0);
    for _ in 0..2 {
        let error = fetch(&mut fetcher, &mut pieces, |_| true).unwrap_err().to_string();
        assert!(error.contains("node 2: its newest checkpoint is damaged: tables does not match"), "{error}");
        assert_eq!(pieces, PIECES);
    }
    // The replacement has an equal manifest.
    peer.save(10);
    assert_whole(&fetch(&mut fetcher, &mut pieces, |_| true).unwrap().0);
}

/// Returns pages that end in their own CRC32C. The CRC32C of such a file depends only on its length.
fn pages(content: u8) -> Vec<u8> {
    let mut page = vec![content; PIECE_BYTES_MAX - 4];
    page.extend(crc32c(&page).to_le_bytes());
    page.repeat(2)
}

#[test]
fn checkpoints_with_equal_manifests_are_not_mixed() {
    let peers = [Peer::start(2), Peer::start(3)];
    for second in &peers {
        let disk = Disk::new();
        peers[0].save_tables(9, &pages(1));
        fetch(&mut disk.fetcher(&[&peers[0]]), &mut 0, |_| false).unwrap_err();
        second.save_tables(9, &pages(2));
        let (checkpoint, _) = fetch(&mut disk.fetcher(&[second]), &mut 0, |_| true).unwrap();
        assert!(fs::read(checkpoint.path().join("tables")).unwrap() == pages(2), "from node {}", second.node);
    }
}

#[test]
fn transfer_fetches_only_content_that_the_node_lacks() {
    for (is_decayed, expected) in [(false, 2), (true, 4)] {
        let (peer, disk) = (Peer::start(2), Disk::new());
        let own = disk.save_files(1, &[("old name", 1), ("unused", 2)]);
        if is_decayed {
            fs::write(own.path().join("old name"), "decayed").unwrap();
        }
        let offered = peer.disk.save_files(10, &[("kept", 1), ("new", 3), ("twin", 3)]);
        let mut pieces = 0;
        let (fetched, _) = fetch(&mut disk.fetcher(&[&peer]), &mut pieces, |_| true).unwrap();
        fetched.verify().unwrap();
        assert_eq!((fetched.manifest(), pieces), (offered.manifest(), expected));
    }
}

#[test]
fn interrupted_transfer_serves_a_later_checkpoint_of_another_peer() {
    let (first, second, disk) = (Peer::start(2), Peer::start(3), Disk::new());
    first.disk.save_files(10, &[("a", 1), ("b", 2), ("c", 3)]);
    second.disk.save_files(11, &[("d", 4), ("e", 2), ("f", 1)]);
    let mut pieces = 0;
    fetch(&mut disk.fetcher(&[&first]), &mut pieces, |piece| piece < 3).unwrap_err();
    fetch(&mut disk.fetcher(&[&second]), &mut pieces, |_| true).unwrap().0.verify().unwrap();
    assert_eq!(pieces, 6);
}
