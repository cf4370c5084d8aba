//! The data directory of a node, and the identity that it holds.
//!
//! ```text
//! data_dir/lock            held (flock) while a node runs; holds its process id
//! data_dir/identity.toml   the cluster, the node, the shared settings, and the store id of the directory
//! data_dir/incarnation     a number that rises at each start and while the node runs
//! data_dir/original        states its own inode and birth time, which reveals a copy: see `original.rs`
//! data_dir/older-copy      there once a peer has rejected the directory as an older copy: the number no longer rises
//! data_dir/peers.toml      the data directories of the peers: store id and newest incarnation
//! data_dir/history.toml    the founding and the level, and the newest run of each peer: see `founding.rs`
//! data_dir/waiting         empty; exists until a node that began without data has joined a founding: see `empty.rs`
//! data_dir/takeover        empty; exists once an engine of the cluster has held a lease
//! data_dir/backups         the continuous backups that the node knows: see `backups.rs`
//! data_dir/hold-*          empty; keep the node at the level of the last release: see `holds.rs`
//! data_dir/lane-0000/      the segments of a lane's log, unless it lies on a block device
//! data_dir/closed-0000     how far a lane's log has reached: see `closing.rs`
//! data_dir/doubts-0000     the number of starts at which a lane was in doubt: see `doubts.rs`
//! data_dir/journal-0000-a  the votes, terms and members of a lane's log, and again in `-b`: see `journal.rs`
//! data_dir/complete        there once every lane has made its log: from then on a lane without one has lost it
//! ```
//! A node rejects a directory that belongs to another cluster or node, or has other settings, and changes nothing in
//! it. The store id is drawn when the directory is formatted. Peers remember it and reject a node that returns with
//! another one: it has lost its log, and with it the votes and records that it had promised to keep. The incarnation
//! reveals an older copy of the same directory.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use crossbeam_utils::CachePadded;
use crossbeam_utils::atomic::AtomicCell;
use serde::{Deserialize, Serialize};

use super::empty::{self, EmptyDirectory};
use super::files::{hex, if_exists, parse_store, read_toml, to_checked_toml};
use super::founding::{self, SharedFounding, sort_checkpoints};
use super::{holds, journal, migration, original};
use crate::checkpoint::CheckpointStore;
use crate::config::{Config, MemberRole, lane_directory};
use crate::identity::{Identity, PeerRecord, PeerRecords, StoreIncarnation};
use crate::io::DiskError;
use crate::node::error::{READERS, StartError};
use crate::os::durable_file;
use crate::os::flock::LockedFile;
use crate::os::fork;
use crate::os::random::random_u64;
use crate::os::spin;
use crate::types::{Incarnation, LaneId, NodeId, StoreId};
use crate::wire::settings::ClusterSettings;

const FORMAT: u32 = 1;

/// File that marks a directory whose lanes all had a log.
pub(crate) const COMPLETE: &str = "complete";

/// File that marks a directory that a peer has rejected as an older copy. It may hold the rejected number.
const OLDER_COPY: &str = "older-copy";

/// Step by which a running node raises its number. A start adds 1, so an older copy does not catch up by restarts.
const RUNNING_STEP: u32 = 64;

/// A data directory, locked by this process.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    pub(crate) store: StoreId,
    /// The current run on the directory, with the number at its start.
    pub(crate) incarnation: Incarnation,
    /// The present number of the directory, for the lane that sends it to the peers.
    pub(crate) number: Arc<CachePadded<AtomicU32>>,
    pub(crate) peers: SharedPeerRecords,
    /// The voters with which the cluster began. Empty if this node has joined it later.
    pub(crate) first_voters: Vec<NodeId>,
    /// The learners with which the cluster began.
    pub(crate) first_learners: Vec<NodeId>,
    /// Checksum of the backup with which the cluster began; 0: none.
    pub(crate) backup: u16,
    pub(crate) original: original::OriginalFile,
    lock: LockedFile,
}

/// The known data directories of the peers, behind a lock that is held only for a look-up. Lanes check them at each
/// greeting; the supervisor saves changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedPeerRecords {
    records: Arc<Mutex<PeerRecords>>,
    pub(crate) founding: SharedFounding,
    /// Whether this node's own directory has vanished.
    pub(crate) is_directory_lost: Arc<AtomicCell<bool>>,
    /// Whether the last engine that wanted to attach was refused because of its library.
    pub(crate) has_refused_engine: Arc<AtomicCell<bool>>,
    /// Number of this node's lanes that have lost their log.
    pub(crate) lost_logs: Arc<AtomicU64>,
    /// Whether the last node on this directory had an earlier release.
    pub(crate) is_upgraded: bool,
}

impl SharedPeerRecords {
    pub(crate) fn lock(&self) -> MutexGuard<'_, PeerRecords> {
        // No operation leaves the records half changed.
        spin::lock(&self.records)
    }
}

/// State of a data directory that is not locked yet.
#[derive(Debug)]
pub(crate) struct DataDirState {
    /// The store id, if the directory is formatted.
    pub(crate) store: Option<StoreId>,
    /// Whether every lane has created its log.
    pub(crate) is_complete: bool,
}

/// Inspects the data directory of a configuration.
pub(crate) fn inspect(config: &Config) -> Result<DataDirState, StartError> {
    let path = &config.data_dir;
    let found = read_identity(path)?;
    let store = found.map(|found| parse_store(path, &found.store)).transpose()?;
    Ok(DataDirState { store, is_complete: is_complete(path)? })
}

/// Returns whether every lane has had a log. An error must not count as "no", which allows a new, empty log.
fn is_complete(path: &Path) -> Result<bool, StartError> {
    let file = path.join(COMPLETE);
    file.try_exists().map_err(|error| StartError::data_dir(&file, "cannot read it", error))
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    format: u32,
    cluster: String,
    node: u32,
    lanes: u16,
    shards: u32,
    segment_mib: u64,
    store: String,
    /// The voters of the new cluster, ascending. Empty if this node has joined it later, and in directories from builds
    /// that did not record them.
    #[serde(default)]
    members: Vec<u32>,
    /// The learners of the new cluster, ascending. Empty if this node has joined it later.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    learners: Vec<u32>,
    #[serde(default)]
    streams: bool,
    /// Releases without bundles refuse a file with this key.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    bundles: bool,
    /// Checksum of the backup from which the directory was restored; 0: none.
    #[serde(default, skip_serializing_if = "is_zero")]
    backup: u16,
}

fn is_zero(number: &u16) -> bool {
    *number == 0
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PeersFile {
    #[serde(default)]
    peer: Vec<PeerEntry>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PeerEntry {
    node: u32,
    store: String,
    #[serde(default)]
    incarnation: u32,
    /// Hexadecimal, as the store id.
    #[serde(default)]
    run: String,
}

impl DataDir {
    /// Checks that a node with this configuration may use its data directory. Changes nothing, and takes no lock.
    pub(crate) fn check(config: &Config) -> Result<(), StartError> {
        let path = &config.data_dir;
        let Some(found) = read_identity(path)? else {
            return empty::check(path);
        };
        found.check_config(config, path)?;
        parse_store(path, &found.store)?;
        let founding = SharedFounding::load(config, None, &mut read_peers(path)?)?;
        let checked = CheckpointStore::new(config.checkpoints()).check_founding(founding.durable());
        checked.map_err(|error| StartError::data_dir(path, "cannot start with it", error))
    }

    /// Opens the data directory of a configuration. Formats it if it is empty or missing.
    pub(crate) fn open(config: &Config, if_empty: EmptyDirectory) -> Result<DataDir, StartError> {
        let path = config.data_dir.clone();
        DataDir::check(config)?;
        if if_empty == EmptyDirectory::Joins && read_identity(&path)?.is_none() {
            super::room::check_new(config)?;
        }
        empty::create(config)?;
        let lock = lock(&path)?;
        let is_upgraded = super::founding::awaits_upgrade(&path);
        // Checked again under the lock, because another node may have formatted it meanwhile.
        let (store, mut peers) = match read_identity(&path)? {
            Some(found) => {
                found.check_config(config, &path)?;
                let store = parse_store(&path, &found.store)?;
                let lacks_members = found.members.is_empty() && store.tag() == 0;
                let streams = config.engine.streams;
                if lacks_members || migration::is_legacy(&path) || found.streams != streams {
                    let whole = if lacks_members { IdentityFile::of(config, store) } else { found };
                    write_identity(&path, &IdentityFile { streams, ..whole })?;
                }
                (store, read_peers(&path)?)
            }
            None => (format(config, if_empty)?, PeerRecords::default()),
        };
        let identity = read_identity(&path)?.unwrap_or_else(|| IdentityFile::of(config, store));
        let [first_voters, first_learners]: [Vec<NodeId>; 2] =
            [identity.members, identity.learners].map(|ids| ids.into_iter().map(NodeId).collect());
        let settings = cluster_settings(config, &first_voters);
        let restored = (identity.backup != 0).then(|| settings.restored_from(identity.backup).checksum());
        let founding = SharedFounding::load(config, restored, &mut peers)?;
        sort_checkpoints(config, false)?;
        journal::prepare(config)?;
        if holds::end_expired(&path).map_err(|error| StartError::data_dir(&path, "cannot remove way-back", error))? {
            crate::logging::log_info(format_args!("the hold for a release before 0.1.3 has ended with this upgrade"));
        }
        let original = original::OriginalFile::check(&path, config.lanes)?;
        let number = increment_incarnation(&path, 1)?;
        let incarnation = Incarnation { number, run: random_u64() };
        let peers = SharedPeerRecords {
            records: Arc::new(Mutex::new(peers)),
            founding,
            is_upgraded,
            ..SharedPeerRecords::default()
        };
        Ok(DataDir {
            path,
            store,
            incarnation,
            number: Arc::new(CachePadded::new(AtomicU32::new(number))),
            peers,
            first_voters,
            first_learners,
            backup: identity.backup,
            original,
            lock,
        })
    }

    /// Returns this node's identity on one lane, for its greetings.
    pub(crate) fn identity(&self, config: &Config, lane: LaneId) -> Identity {
        Identity {
            cluster: config.cluster_id(),
            node: config.node_id(),
            store: self.store,
            incarnation: self.incarnation,
            lane,
            lanes: config.lanes,
            settings: cluster_settings(config, &self.first_voters).restored_from(self.backup),
        }
    }

    /// Records that every lane has a log.
    pub(crate) fn mark_complete(&self) -> Result<(), StartError> {
        if self.path.join(COMPLETE).exists() {
            return Ok(());
        }
        durable_file::replace(&self.path.join(COMPLETE), b"")
            .map_err(|error| StartError::data_dir(&self.path, "cannot complete it", error))
    }

    /// Checks that the directory still exists, and is no copy. Writes to its open files succeed in either case.
    pub(crate) fn check_presence(&self) {
        let is_missing = matches!(self.path.join("identity.toml").try_exists(), Ok(false));
        self.peers.is_directory_lost.store(is_missing || crate::disk::is_replaced(&self.lock, &self.path.join("lock")));
    }

    /// Takes an operator's changes of the holds. Files that have vanished with their directory end no hold.
    pub(crate) fn reread_holds(&self) {
        if !self.peers.is_directory_lost.load() {
            self.peers.founding.reread_holds(&self.path);
        }
    }

    /// Raises the number of the directory, so that peers can tell copies made until now from the directory itself.
    pub(crate) fn raise_incarnation(&self) -> Result<(), StartError> {
        // A run that no peer has accepted makes no promises. An older copy must not become the newest one by waiting.
        if self.peers.lock().0.iter().any(|record| record.current.is_some()) {
            self.number.store(increment_incarnation(&self.path, RUNNING_STEP)?, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Stops raising the number, because a peer knows a newer one. Otherwise this older copy would soon seem the
    /// newest.
    pub(crate) fn freeze_incarnation(&self) {
        let marker = self.path.join(OLDER_COPY);
        if !marker.exists()
            && let Err(error) =
                durable_file::replace(&marker, self.number.load(Ordering::Relaxed).to_string().as_bytes())
        {
            crate::logging::log_info(format_args!("cannot write {}: {error}", marker.display()));
        }
    }

    /// Saves the data directories of the peers, and the founding of the cluster.
    pub(crate) fn write_peers(&self) -> io::Result<()> {
        let records = self.peers.lock().clone();
        self.peers.founding.save(&self.path, &records)?;
        let entry = |(node, pinned): (NodeId, StoreIncarnation)| {
            let StoreIncarnation { store, incarnation: Incarnation { number, run } } = pinned;
            PeerEntry { node: node.0, store: hex(store.0), incarnation: number, run: hex(run) }
        };
        let pins = |record: &PeerRecord| {
            let pins = record.pinned.iter().chain(&record.joined);
            pins.map(|pinned| entry((record.node, *pinned))).collect::<Vec<_>>()
        };
        let peers = PeersFile { peer: records.0.iter().flat_map(pins).collect() };
        let text = to_checked_toml(&peers)?;
        durable_file::replace(&self.path.join(migration::PEERS), text.as_bytes())
    }
}

/// Returns the settings that the nodes of a cluster with these first voters compare.
fn cluster_settings(config: &Config, first_voters: &[NodeId]) -> ClusterSettings {
    let settings = ClusterSettings::new(first_voters.iter().copied(), config.shards, config.engine.streams);
    settings.with_bundles(config.engine.bundles)
}

/// Returns the identity with which a node's configuration alone fetches a checkpoint.
pub(crate) fn of_visitor(config: &Config) -> Identity {
    Identity {
        cluster: config.cluster_id(),
        node: config.node_id(),
        store: empty::joining_store(),
        incarnation: Incarnation::UNKNOWN,
        lane: LaneId(0),
        lanes: config.lanes,
        settings: cluster_settings(config, &[]),
    }
}

/// Gives a directory its identity. `backup` is the checksum of the backup that it was restored from, or 0.
pub(crate) fn write_new(config: &Config, store: StoreId, backup: u16) -> Result<(), StartError> {
    write_identity(&config.data_dir, &IdentityFile { backup, ..IdentityFile::of(config, store) })
}

impl IdentityFile {
    fn of(config: &Config, store: StoreId) -> IdentityFile {
        let [members, learners] = [MemberRole::Voter, MemberRole::Learner].map(|role| {
            let mut ids: Vec<u32> = config.members_as(role).map(|node| node.0).collect();
            ids.retain(|_| store.tag() == 0);
            ids.sort_unstable();
            ids
        });
        IdentityFile {
            format: FORMAT,
            cluster: hex(config.cluster_id().0),
            node: config.node,
            lanes: config.lanes,
            shards: config.shards,
            segment_mib: config.log.segment_mib,
            store: hex(store.0),
            members,
            learners,
            streams: config.engine.streams,
            bundles: config.engine.bundles,
            backup: 0,
        }
    }

    /// Checks that the directory is that of the configuration, and that no log is missing.
    fn check_config(&self, config: &Config, path: &Path) -> Result<(), StartError> {
        let expected = IdentityFile { store: self.store.clone(), ..IdentityFile::of(config, StoreId(0)) };
        let check = |what: &str, found: &dyn std::fmt::Display, wanted: &dyn std::fmt::Display| {
            if found.to_string() == wanted.to_string() {
                return Ok(());
            }
            let hint = if founding::is_waiting(path) { ". It has no data yet, so you may empty it" } else { "" };
            let reason = format!("it belongs to {what} {found}, but the configuration says {wanted}{hint}");
            Err(StartError::DataDirMismatch { path: path.to_owned(), reason })
        };
        check("format version", &self.format, &expected.format)?;
        check("cluster", &self.cluster, &expected.cluster)?;
        check("node", &self.node, &expected.node)?;
        check("a cluster whose number of lanes is", &self.lanes, &expected.lanes)?;
        check("a cluster whose number of shards is", &self.shards, &expected.shards)?;
        check("a log with segment_mib", &self.segment_mib, &expected.segment_mib)?;
        // Until it has joined, a node may correct this key. Release 0.1.3 did not record that correction.
        if !self.members.is_empty() || founding::has_run_as_member(path) {
            check("a cluster with engine.streams =", &self.streams, &expected.streams)?;
        }
        super::bundles::compare("it", self.bundles, config)
            .map_err(|reason| StartError::DataDirMismatch { path: path.to_owned(), reason })?;
        // Logs on devices were checked when the devices were claimed.
        if config.log.device.0.is_empty()
            && let Some(lane) = lost_log(path, config.lanes)?
        {
            return Err(StartError::LogLost { path: config.log_directory(lane), lane });
        }
        Ok(())
    }
}

/// Returns the first lane whose log has existed and is missing. That log held votes and records that this node had
/// promised to keep. With a new one, it could vote twice in a term and help to commit without the earlier records.
pub(crate) fn lost_log(path: &Path, lanes: u16) -> Result<Option<LaneId>, StartError> {
    let has_segment = |lane| {
        let is_segment =
            |entry: fs::DirEntry| entry.file_name().to_str().and_then(crate::disk::parse_segment_name).is_some();
        match fs::read_dir(lane_directory(path, lane)) {
            Ok(mut entries) => entries.try_fold(false, |found, entry| Ok(found | is_segment(entry?))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    };
    if !is_complete(path)? {
        return Ok(None);
    }
    for lane in (0..lanes).map(LaneId) {
        if !has_segment(lane).map_err(|error| StartError::data_dir(&lane_directory(path, lane), "read", error))? {
            return Ok(Some(lane));
        }
    }
    Ok(None)
}

fn read_identity(path: &Path) -> Result<Option<IdentityFile>, StartError> {
    read_toml(&migration::identity_file(path))
}

fn read_peers(path: &Path) -> Result<PeerRecords, StartError> {
    let file = migration::peers_file(path);
    let peers: PeersFile = read_toml(&file)?.unwrap_or_default();
    let mut records = PeerRecords::default();
    for peer in &peers.peer {
        let run = if peer.run.is_empty() { 0 } else { parse_store(&file, &peer.run)?.0 };
        let incarnation = Incarnation { number: peer.incarnation, run };
        records.connected(NodeId(peer.node), parse_store(&file, &peer.store)?, incarnation);
        records.pin(NodeId(peer.node));
    }
    records.0.iter_mut().for_each(|record| record.current = None);
    Ok(records)
}

/// Increments the number of the directory, durably, and returns it. Overwrites the digits in place, so that a node with
/// a full filesystem can start.
pub(super) fn increment_incarnation(path: &Path, step: u32) -> Result<u32, StartError> {
    let file = path.join("incarnation");
    let failed = |error| StartError::data_dir(&file, "cannot increment the number of the directory", error);
    let (before, _) = journal::read_incarnation(path)?;
    if let Some(marker) = if_exists(fs::read_to_string(path.join(OLDER_COPY))).map_err(failed)? {
        if marker.parse().ok().is_none_or(|rejected: u32| before <= rejected) {
            return Ok(before);
        }
        // A newer copy was written over the rejected one.
        fs::remove_file(path.join(OLDER_COPY)).map_err(failed)?;
    }
    let number = before.checked_add(step).ok_or_else(|| failed(io::Error::other("the number is at its maximum")))?;
    let text = format!("{}{number:010}\n", journal::MARK);
    if before == 0 {
        durable_file::replace(&path.join("incarnation"), text.as_bytes()).map_err(failed)?;
    } else {
        let mut file = OpenOptions::new().write(true).open(&file).map_err(failed)?;
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(failed)?;
    }
    Ok(number)
}

/// Returns whether a peer has rejected the opened directory as an older copy, and the node still has peers.
pub(crate) fn is_older_copy(config: &Config) -> bool {
    config.members.len() > 1 && config.data_dir.join(OLDER_COPY).exists()
}

/// Returns the error that ends an older copy of an only voter. That node needs no peer, so rejection does not stop it.
pub(crate) fn older_voter_error(config: &Config) -> DiskError {
    let cause = "a peer has rejected it as an older copy, and as the only voter it would lead without the later records. \
                 Put the newest directory back. If that is gone, replace this node like a lost disk, or restore a \
                 surviving disk if the cluster has no other voters";
    DiskError {
        operation: "run".to_owned(),
        location: format!("data directory {}", config.data_dir.display()),
        cause: cause.to_owned(),
        no_space: false,
    }
}

pub(crate) fn lock(path: &Path) -> Result<LockedFile, StartError> {
    let file = path.join("lock");
    let failed = |error| StartError::data_dir(&file, "cannot lock it", error);
    let mut lock = fork::own(|| OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&file))
        .map_err(failed)?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(fs::TryLockError::WouldBlock) => {
            let mut holder = String::new();
            // Readers share the lock, and leave the id of the last node in the file.
            if lock.try_lock_shared().is_ok() {
                let _ = lock.unlock();
                holder += READERS;
            } else {
                let _ = lock.read_to_string(&mut holder);
            }
            return Err(StartError::DataDirLocked { path: path.to_owned(), holder: holder.trim().to_owned() });
        }
        Err(fs::TryLockError::Error(error)) => return Err(failed(error)),
    }
    // The process id is only a hint for operators, so a node with a full filesystem starts without it.
    let holder = format!("{}\n", std::process::id());
    let written = lock.rewind().and_then(|()| lock.write_all(holder.as_bytes()));
    let _ = written.and_then(|()| lock.set_len(holder.len() as u64)).or_else(|_| lock.set_len(0));
    Ok(LockedFile::new(lock))
}

fn format(config: &Config, usage: EmptyDirectory) -> Result<StoreId, StartError> {
    let store = empty::prepare(config, usage)?;
    write_new(config, store, 0)?;
    // With a wrong configuration the node seems to have lost everything. This line explains it.
    let place = config.data_dir.canonicalize().unwrap_or_else(|_| config.data_dir.clone());
    crate::logging::log_info(format_args!("made a new data directory, without any record: {}", place.display()));
    Ok(store)
}

fn write_identity(path: &Path, identity: &IdentityFile) -> Result<(), StartError> {
    let text = toml::to_string(identity).map_err(io::Error::other);
    text.and_then(|text| migration::write_identity(path, &text))
        .map_err(|error| StartError::data_dir(path, "cannot write identity.toml", error))
}

#[cfg(test)]
#[path = "identity_tests.rs"]
mod tests;
