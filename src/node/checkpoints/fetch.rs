//! Fetches a checkpoint from a peer. [`CheckpointTransfer`] says which files are missing, and keeps those of an
//! interrupted transfer.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fmt;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::address::{Address, set_address};
use crate::checkpoint::{
    AtPath as _, AuthorRule, Checkpoint, CheckpointStore, CheckpointTransfer, FileChecksum, Manifest, TransferEnd,
};
use crate::identity::Identity;
use crate::limits::SHARDS_MAX;
use crate::node::roster::Roster;
use crate::node::tls::credentials::SharedSecurity;
use crate::node::tls::dial;
use crate::os::background::write_behind;
use crate::security::FrameSocket;
use crate::types::NodeId;
use crate::watermark::need::{CheckpointNeed, CheckpointOffer};
use crate::wire::checkpoint::{PIECE_BYTES_MAX, PieceRequest, TAG_OFFSET, decode_reply};

/// Maximum length of a manifest: a line of up to 28 bytes for each shard, and the list of files.
const MANIFEST_BYTES_MAX: u64 = 32 * SHARDS_MAX as u64 + (16 << 20);

/// The length of each piece of a file but the last.
const PIECE_BYTES: u64 = PIECE_BYTES_MAX as u64;

const REQUESTS_IN_FLIGHT: u64 = 8;

/// The length of a file that a power cut may undo.
const FLUSH_BYTES: u64 = 64 << 20;

/// A piece of a file that has arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct FetchedPiece {
    pub(super) len_bytes: usize,
    /// The bytes of all files that are still missing.
    pub(super) left_bytes: u64,
}

/// Makes the pause after a piece. Returns false if the transfer is to stop.
type PauseFn<'a> = &'a mut dyn FnMut(FetchedPiece) -> bool;

pub(super) struct Fetcher {
    identity: Identity,
    peers: Vec<(NodeId, Address)>,
    authors: AuthorRule,
    /// The length of the checkpoint in the last transfer that has begun.
    pub(super) begun_bytes: Arc<AtomicU64>,
    store: CheckpointStore,
    security: Option<SharedSecurity>,
    /// The tag and manifest of each peer's last checkpoint that arrived damaged, and the error. It is fetched once.
    damaged: BTreeMap<NodeId, (String, Manifest, String)>,
    /// The content of which this node's own checkpoints have a damaged copy.
    distrusted: HashSet<FileChecksum>,
}

/// A transfer has relied on a damaged file of this node, and will not do so again.
#[derive(Debug, thiserror::Error)]
#[error("a file that was on this disk already is damaged: {0}")]
struct StaleFile(String);

/// The result of asking one peer.
enum Attempt {
    Fetched(Checkpoint),
    /// The peer's checkpoint covers only some of the shards that this node lacks. It was not fetched.
    Partial,
    /// This node has no use for the peer's checkpoint, for this reason.
    Useless(io::Error),
    /// The node is stopping.
    Stopped,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopped,
    /// No peer has a checkpoint that covers enough. Says why for each peer.
    #[error("no peer has sent one ({0}); an engine or a replica on one of them must save a checkpoint")]
    NoneNewer(String),
    /// The disk or the quota has no space for the checkpoint.
    #[error("a fetched checkpoint cannot be stored: {0}")]
    NoSpace(#[source] io::Error),
}

impl Fetcher {
    pub(super) fn new(
        identity: Identity,
        peers: Vec<(NodeId, Address)>,
        store: CheckpointStore,
        security: Option<SharedSecurity>,
    ) -> Fetcher {
        Fetcher {
            identity,
            peers,
            authors: AuthorRule::default(),
            begun_bytes: Arc::default(),
            store,
            security,
            damaged: BTreeMap::new(),
            distrusted: HashSet::new(),
        }
    }

    /// Takes the peers' present addresses, and the rule for their checkpoints. Known peers keep their order.
    pub(super) fn update_peers(&mut self, roster: &Roster, authors: AuthorRule) {
        self.authors = authors;
        for (peer, address) in roster.client_addresses(self.identity.lane) {
            set_address(&mut self.peers, peer, address);
        }
    }

    /// Fetches a checkpoint that covers all needed entries, and more than the own checkpoint. Asks one
    /// peer after another. If none has such a checkpoint, merges one that covers some of the lacking shards with the
    /// own one. The caller repeats the call for the other shards.
    pub(super) fn fetch(
        &mut self,
        need: &CheckpointNeed,
        pause: PauseFn<'_>,
    ) -> Result<(Checkpoint, NodeId), FetchError> {
        let mut problems = Vec::new();
        let mut attempts: VecDeque<_> = (0..self.peers.len()).map(|at| (at, false)).collect();
        while let Some((at, accepts_partial)) = attempts.pop_front() {
            let (peer, address) = self.peers[at].clone();
            match self.fetch_from(peer, &address, need, accepts_partial, pause) {
                Ok(Attempt::Fetched(checkpoint)) => {
                    // The next transfer begins with the same peer.
                    self.peers.rotate_left(at);
                    return Ok((checkpoint, peer));
                }
                Ok(Attempt::Partial) => attempts.push_back((at, true)),
                Ok(Attempt::Stopped) => return Err(FetchError::Stopped),
                Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                    self.store.abandon_transfer();
                    return Err(FetchError::NoSpace(error));
                }
                Ok(Attempt::Useless(error)) | Err(error) => problems.push(format!("node {peer}: {error}")),
            }
        }
        Err(FetchError::NoneNewer(problems.join("; ")))
    }

    /// Replaces all own checkpoints by the newest checkpoint of one peer. Returns `None` if that covers too little.
    pub(super) fn replace_from(
        &mut self,
        peer: NodeId,
        need: &CheckpointNeed,
        pause: PauseFn<'_>,
    ) -> io::Result<Option<Checkpoint>> {
        let known = self.peers.iter().find(|(known, _)| *known == peer).cloned();
        let (_, address) = known.ok_or_else(|| invalid("this node's configuration does not name it"))?;
        match self.fetch_from(peer, &address, need, false, pause)? {
            Attempt::Fetched(checkpoint) => self.store.remove_all_but(1).map(|()| Some(checkpoint)),
            Attempt::Partial | Attempt::Useless(_) => Ok(None),
            Attempt::Stopped => Err(invalid("the command has ended, or the node is stopping")),
        }
    }

    fn connect(&self, peer: NodeId, address: &Address) -> io::Result<FrameSocket> {
        let mut socket = dial::connect(address, self.security.as_ref())?;
        let welcome = dial::greet(&mut socket, self.identity.hello(peer))?;
        // Its checkpoint could be of the other history.
        if welcome.extensions.origin.rival.is_some() {
            return Err(io::Error::other("it has met another cluster with the same name; see its log"));
        }
        self.identity.check_welcome(peer, &welcome).map_err(invalid)?;
        Ok(socket)
    }

    fn fetch_from(
        &mut self,
        peer: NodeId,
        address: &Address,
        need: &CheckpointNeed,
        accepts_partial: bool,
        pause: PauseFn<'_>,
    ) -> io::Result<Attempt> {
        match self.try_peer(peer, address, need, accepts_partial, pause) {
            Err(error) if error.get_ref().is_some_and(|cause| cause.is::<StaleFile>()) => {
                self.try_peer(peer, address, need, accepts_partial, pause)
            }
            attempt => attempt,
        }
    }

    fn try_peer(
        &mut self,
        peer: NodeId,
        address: &Address,
        need: &CheckpointNeed,
        accepts_partial: bool,
        pause: PauseFn<'_>,
    ) -> io::Result<Attempt> {
        let identity = &self.identity;
        let mut source = Source { socket: self.connect(peer, address)?, frame: Vec::new() };
        let text = source.manifest()?;
        let manifest = Manifest::decode(&text).map_err(invalid)?;
        self.authors.check(&manifest).map_err(|why| invalid(format_args!("its checkpoint does not count: {why}")))?;
        let covers_all = match check(&manifest, identity, need) {
            Ok(covers_all) => covers_all,
            Err(why) => return Ok(Attempt::Useless(why)),
        };
        if !covers_all && !accepts_partial {
            return Ok(Attempt::Partial);
        }
        let tag = source.tag()?;
        if let Some((damaged_tag, damaged, error)) = self.damaged.get(&peer)
            && *damaged_tag == tag
            && *damaged == manifest
        {
            return Err(invalid(error));
        }
        let transfer =
            CheckpointTransfer::begin(&self.store, &manifest, &format!("from-node-{peer}-{tag}"), &self.distrusted)?;
        self.begun_bytes.store(manifest.files.iter().map(|file| file.len_bytes).sum(), Ordering::Relaxed);
        let mut later_bytes: u64 = transfer.missing().map(|(_, len_bytes, _)| len_bytes).sum();
        for (at, len_bytes, path) in transfer.missing() {
            later_bytes -= len_bytes;
            let mut pause =
                |piece: FetchedPiece| pause(FetchedPiece { left_bytes: piece.left_bytes + later_bytes, ..piece });
            if !source.fetch_file(at as u32 + 1, len_bytes, &path, &mut pause)? {
                return Ok(Attempt::Stopped);
            }
        }
        drop(source);
        match transfer.finish(&mut self.distrusted)? {
            TransferEnd::Adopted(checkpoint) => Ok(Attempt::Fetched(checkpoint)),
            TransferEnd::Stale(what) => Err(io::Error::other(StaleFile(what))),
            TransferEnd::Damaged(what) => {
                let error = format!("its newest checkpoint is damaged: {what}; delete that checkpoint there");
                self.damaged.insert(peer, (tag, manifest, error.clone()));
                Err(invalid(error))
            }
        }
    }
}

/// Rejects a checkpoint that this node has no use for. Returns whether it covers all needed entries.
fn check(manifest: &Manifest, identity: &Identity, need: &CheckpointNeed) -> io::Result<bool> {
    if manifest.cluster != identity.cluster {
        return Err(io::Error::other("its checkpoint belongs to another cluster"));
    }
    match need.judge(&manifest.covered) {
        CheckpointOffer::Whole => Ok(true),
        CheckpointOffer::Partial => Ok(false),
        CheckpointOffer::Short(shard) => {
            let covered = manifest.covered_of(shard);
            let needed = need.needed[shard.0 as usize];
            Err(invalid(format_args!(
                "its checkpoint covers shard {shard} up to entry {covered}, and {needed} is needed"
            )))
        }
        CheckpointOffer::NotNewer => Err(invalid("its checkpoint is not newer")),
    }
}

pub(super) fn invalid(what: impl fmt::Display) -> io::Error {
    io::Error::other(what.to_string())
}

/// Connection to the peer that sends a checkpoint.
struct Source {
    socket: FrameSocket,
    frame: Vec<u8>,
}

impl Source {
    /// Returns the length of a file and a piece of it.
    fn request(&mut self, file: u32, offset: u64) -> io::Result<(u64, &[u8])> {
        self.socket.send(&PieceRequest { file, offset }.encode(), &[])?;
        self.receive()
    }

    fn receive(&mut self) -> io::Result<(u64, &[u8])> {
        self.socket.receive(&mut self.frame)?;
        decode_reply(&self.frame).map_err(invalid)
    }

    /// Returns the checkpoint's tag in hexadecimal digits.
    fn tag(&mut self) -> io::Result<String> {
        let (_, tag) = self.request(0, TAG_OFFSET)?;
        Ok(tag.iter().take(32).map(|byte| format!("{byte:02x}")).collect())
    }

    fn manifest(&mut self) -> io::Result<String> {
        let mut text = Vec::new();
        loop {
            let (file_bytes, piece) = self.request(0, text.len() as u64)?;
            if file_bytes == 0 {
                return Err(io::Error::other("it has no checkpoint, or withholds it because its tables differ"));
            }
            text.extend_from_slice(piece);
            if text.len() as u64 >= file_bytes {
                return String::from_utf8(text).map_err(invalid);
            }
            if piece.is_empty() || file_bytes > MANIFEST_BYTES_MAX {
                return Err(io::Error::other(format!("it sends an invalid manifest of {file_bytes} bytes")));
            }
        }
    }

    /// Fetches the rest of a file, durably. Returns false if `pause` ends it.
    fn fetch_file(&mut self, number: u32, len_bytes: u64, path: &Path, pause: PauseFn<'_>) -> io::Result<bool> {
        let mut file = OpenOptions::new().create(true).append(true).open(path).at("create", path)?;
        let mut present = file.metadata().at("read", path)?.len();
        let mut asked = present;
        let mut flushed = present;
        while present < len_bytes {
            while asked < len_bytes.min(present + REQUESTS_IN_FLIGHT * PIECE_BYTES) {
                self.socket.send(&PieceRequest { file: number, offset: asked }.encode(), &[])?;
                asked += PIECE_BYTES;
            }
            let (_, piece) = self.receive()?;
            if piece.len() as u64 != PIECE_BYTES.min(len_bytes - present) {
                return Err(io::Error::other("it sends a file of another length than its manifest says"));
            }
            file.write_all(piece).at("write", path)?;
            write_behind(&file);
            present += piece.len() as u64;
            if present - flushed >= FLUSH_BYTES {
                file.sync_data().at("flush", path)?;
                flushed = present;
            }
            if !pause(FetchedPiece { len_bytes: piece.len(), left_bytes: len_bytes - present }) {
                return Ok(false);
            }
        }
        file.sync_all().at("flush", path)?;
        Ok(true)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Read as _;
    use std::net::TcpListener;

    use super::*;
    use crate::config::Config;
    use crate::config::{RoleConfig, SecurityConfig};
    use crate::node::checkpoints::tests::identity;
    use crate::node::tls::authority::Authority;
    use crate::node::tls::dial::PEER_TIMEOUT;
    use crate::support::{TempDir, temp_dir};

    /// Certificates of one authority, and node 1 with its own. Only `node1.books` and `node2.books` are nodes.
    struct Certificates(TempDir);

    impl Certificates {
        fn of(&self, holder: &str) -> SharedSecurity {
            let files = Authority::open(self.0.path(), "books").unwrap().issue_for_node(holder, None).unwrap();
            let nodes = ["node1.books", "node2.books"].map(|name| (name.to_owned(), RoleConfig::Node));
            let config = SecurityConfig {
                ca: files.authorities,
                certificate: files.certificate,
                key: files.key,
                roles: nodes.into(),
                ..SecurityConfig::default()
            };
            SharedSecurity::load(&Config { security: config, ..Config::example(1, 1) }).unwrap().unwrap()
        }

        fn connect(&self, peer: &TcpListener) -> io::Result<FrameSocket> {
            let store = CheckpointStore::new(self.0.path().to_owned());
            let fetcher = Fetcher::new(identity(1), Vec::new(), store, Some(self.of("node1")));
            fetcher.connect(NodeId(2), &peer.local_addr().unwrap().into())
        }
    }

    /// Regression: after a handshake that took too long, the node continued without one.
    #[test]
    fn silent_peer_gets_no_plain_request() {
        let certificates = Certificates(temp_dir());
        let peer = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(certificates.connect(&peer).is_err());
        let mut received = Vec::new();
        let mut socket = peer.accept().unwrap().0;
        let _ = socket.read_to_end(&mut received);
        assert!(!received.windows(4).any(|bytes| bytes == b"PLM1"), "the node has sent a plain frame");
    }

    /// Regression: a peer that sent single bytes held up the transfer, because the time limit applied to each read.
    #[test]
    fn handshake_with_a_slow_peer_ends_in_time() {
        let certificates = Certificates(temp_dir());
        let peer = TcpListener::bind("127.0.0.1:0").unwrap();
        std::thread::scope(|scope| {
            let is_cut_off = scope.spawn(|| {
                let mut socket = peer.accept().unwrap().0;
                // The header of a long TLS record comes first.
                for byte in [0x16, 3, 3, 0x3f, 0xff].into_iter().chain([0; 100]) {
                    if socket.write_all(&[byte]).is_err() {
                        return true;
                    }
                    std::thread::park_timeout(PEER_TIMEOUT / 10);
                }
                false
            });
            assert!(certificates.connect(&peer).is_err());
            assert!(is_cut_off.join().unwrap(), "the node has waited for all bytes of the peer");
        });
    }

    /// Regression: every certificate of the authority was accepted.
    #[test]
    fn checkpoint_comes_only_from_a_certified_node() {
        let certificates = Certificates(temp_dir());
        let peer = TcpListener::bind("127.0.0.1:0").unwrap();
        let security = certificates.of("engine");
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let socket = peer.accept().unwrap().0;
                security.get().identity.accept().advance(&socket)
            });
            let error = certificates.connect(&peer).unwrap_err().to_string();
            assert!(error.contains("security.roles"), "{error}");
        });
    }
}
