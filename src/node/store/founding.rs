//! The founding of this node's cluster, and the runs of its peers, as the node shares and saves them.
//!
//! They are in `history.toml`. A directory without that file learns its content anew.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::files::{hex, parse_store, read_toml, to_checked_toml};
use super::holds;
use crate::checkpoint::CheckpointStore;
use crate::config::{Config, Member};
use crate::identity::PeerRecords;
use crate::identity::level::LevelStanding;
use crate::identity::{FoundingStage, FoundingState};
use crate::identity::{RestoredStart, SavedFounding};
use crate::logging::{Level, log, log_info};
use crate::node::error::StartError;
use crate::node::event::LaneEvent;
use crate::os::durable_file;
use crate::os::random::random_u64;
use crate::os::spin;
use crate::types::random::mix;
use crate::types::{ClusterLevel, FoundingId, Incarnation, Index, NodeId, NodeSet};
use crate::wire::founding::Origin;
use crate::wire::hello::HelloError;

pub(crate) const FILE: &str = super::files::HISTORY_FILE;

/// A second copy of the founding, in the directory in which a command has founded the cluster. Its log cannot tell the
/// founding anew.
pub(crate) const RESTORED_FILE: &str = "history.restored.toml";

/// An empty file that marks a directory which has never taken an entry. It is removed once [`FILE`] names a founding.
pub(crate) const WAITING_FILE: &str = "waiting";

/// An empty file whose existence says that an engine of the cluster has held a lease.
const TAKEOVER_FILE: &str = "takeover";

const FORMAT: u32 = 1;

/// The format of a file with a `founding_entry`. An earlier release would take its `founding` as the whole id.
const RESTORED_FORMAT: u32 = 2;

/// The format of a file at the level of this release. The last release refuses it, and so does not start.
const RISEN_FORMAT: u32 = 3;

/// Time after its start for which a first member waits for all peers before it founds a cluster with a majority. A peer
/// that runs dials at least once per second.
const FOUNDING_DELAY: Duration = Duration::from_secs(2);

/// Time for which clients hear of a peer with another founding, after the last greeting with that peer.
const RIVAL_MEMORY: Duration = Duration::from_secs(4);

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct HistoryFile {
    format: u32,
    /// Hexadecimal; 0 if it is not known. A founder's id is provisional until its first members have connected.
    founding: String,
    /// The entry of shard 0 that will complete the founding of a restored cluster. `founding` is then the digest of the
    /// backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    founding_entry: Option<u64>,
    cluster_exists: bool,
    /// The number of the cluster's level. Release 0.1.3 drops the key when it writes the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    level: Option<u64>,
    #[serde(default)]
    run: Vec<RunEntry>,
}

impl HistoryFile {
    /// Returns the founding, which is provisional until a restored cluster has completed it.
    fn founding(&self) -> Option<FoundingId> {
        let founding = FoundingId::new(u64::from_str_radix(&self.founding, 16).ok()?)?;
        Some(if self.founding_entry.is_some() { founding.provisional() } else { founding })
    }
}

/// The newest run of a peer's data directory that has connected.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct RunEntry {
    node: u32,
    store: String,
    incarnation: u32,
    run: String,
}

/// The node's [`FoundingState`], behind a lock that is held only for a look-up.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedFounding(Arc<Mutex<TimedFounding>>);

#[derive(Debug, Default)]
struct TimedFounding {
    state: FoundingState,
    directory: PathBuf,
    /// The founding in the file.
    durable: Option<FoundingId>,
    /// The level in the files.
    durable_level: LevelStanding,
    started_at: Option<Instant>,
    rival_seen_at: Option<Instant>,
    has_warned: bool,
}

impl TimedFounding {
    fn recent_rival(&self) -> Option<(NodeId, FoundingId)> {
        self.state.rival.filter(|_| self.rival_seen_at.is_some_and(|seen_at| seen_at.elapsed() < RIVAL_MEMORY))
    }
}

/// Draws a founding, and writes the files of its founder. `is_restored` says whether engines have run on its data.
pub(crate) fn write_new(config: &Config, is_restored: bool) -> io::Result<()> {
    let random = FoundingId::new(random_u64() | 1).expect("the number is odd").tagged(is_restored);
    let founding = if config.members.len() == 1 { random } else { random.provisional() };
    let checkpoints = CheckpointStore::new(config.checkpoints());
    // No way leads back to a release that cannot read the restored checkpoint.
    let level = checkpoints.newest().ok().flatten().map_or(ClusterLevel::Last, |newest| newest.manifest().level());
    let file = HistoryFile {
        format: if level == ClusterLevel::Own { RISEN_FORMAT } else { FORMAT },
        founding: hex(founding.get()),
        cluster_exists: true,
        level: Some(level as u64),
        ..HistoryFile::default()
    };
    let text = to_checked_toml(&file)?;
    // Such an engine may have the library of the last release.
    holds::write_engine_hold(&config.data_dir, is_restored && config.engine.streams && level == ClusterLevel::Last)?;
    durable_file::replace(&config.data_dir.join(RESTORED_FILE), text.as_bytes())?;
    durable_file::replace(&config.data_dir.join(FILE), text.as_bytes())?;
    checkpoints.remove_label()?;
    checkpoints.label(founding)
}

/// Returns whether a node has begun with this directory empty, and has joined no cluster. Such a directory has no data.
pub(crate) fn is_waiting(directory: &Path) -> bool {
    directory.join(WAITING_FILE).exists()
        && read_toml::<HistoryFile>(&file_in(directory)).is_ok_and(|file| file.is_none_or(|it| it.founding().is_none()))
}

/// Returns whether the last node on this directory had this release, and knew its founding.
pub(super) fn has_run_as_member(directory: &Path) -> bool {
    let file = read_toml::<HistoryFile>(&file_in(directory)).ok().flatten();
    file.is_some_and(|file| file.level.is_some() && file.founding().is_some())
}

/// Returns whether the last node on this directory had an earlier release.
pub(crate) fn awaits_upgrade(directory: &Path) -> bool {
    let lacks_level = |file: Option<HistoryFile>| file.is_none_or(|file| file.level.is_none());
    directory.join("identity.toml").exists()
        && !directory.join(WAITING_FILE).exists()
        && read_toml(&file_in(directory)).is_ok_and(lacks_level)
}

fn file_in(directory: &Path) -> PathBuf {
    directory.join(if directory.join(FILE).exists() { FILE } else { RESTORED_FILE })
}

/// Returns the founding of a data directory, which may be provisional. `None` if no readable file names it.
pub(crate) fn read_founding(directory: &Path) -> Option<FoundingId> {
    read_toml::<HistoryFile>(&file_in(directory)).ok()??.founding()
}

/// Returns the level of a data directory, and its holds.
pub(crate) fn read_level(config: &Config) -> Result<LevelStanding, StartError> {
    Ok(SharedFounding::load(config, None, &mut PeerRecords::default())?.level())
}

/// Hides the checkpoints that a starting node does not know to be its own, before an engine can load them.
pub(super) fn sort_checkpoints(config: &Config, is_new: bool) -> Result<(), StartError> {
    let store = CheckpointStore::new(config.checkpoints());
    let sorted = if is_new || file_in(&config.data_dir).exists() {
        set_aside_foreign(&store, read_founding(&config.data_dir))
    } else {
        // An operator has removed a damaged file. The cluster may now draw another founding for the same log.
        store.remove_label()
    };
    sorted.map_err(|error| StartError::data_dir(store.directory(), "cannot keep checkpoints there", error))
}

/// Calls [`CheckpointStore::set_aside_foreign`], and logs the new paths.
pub(crate) fn set_aside_foreign(store: &CheckpointStore, own: Option<FoundingId>) -> io::Result<()> {
    let why = match own {
        Some(_) => "because it belongs to another cluster; check that the right volume is mounted",
        None => "until this node knows that it belongs to its cluster",
    };
    for path in store.set_aside_foreign(own)? {
        log(Level::Warning, format_args!("checkpoints: set {} aside {why}", path.display()));
    }
    Ok(())
}

/// Puts the whole id into the [`RESTORED_FILE`], if that file still waits for it.
fn complete_restored(directory: &Path, founding: FoundingId) -> io::Result<()> {
    let path = directory.join(RESTORED_FILE);
    let file = read_toml::<HistoryFile>(&path).ok().flatten();
    let Some(file) = file.filter(|file| file.founding().is_some_and(FoundingId::is_provisional)) else { return Ok(()) };
    let file = HistoryFile { format: FORMAT, founding: hex(founding.get()), founding_entry: None, ..file };
    durable_file::replace(&path, to_checked_toml(&file)?.as_bytes())
}

impl SharedFounding {
    /// Reads the file of a data directory, and adds its runs to `records`. `restored` is the checksum of the settings
    /// if the directory was restored from a backup.
    pub(crate) fn load(
        config: &Config,
        restored: Option<u32>,
        records: &mut PeerRecords,
    ) -> Result<SharedFounding, StartError> {
        let path = file_in(&config.data_dir);
        let mut saved = SavedFounding::default();
        let is_empty = config.data_dir.join(WAITING_FILE).exists();
        let has_unknown_engine;
        if let Some(file) = read_toml::<HistoryFile>(&path)? {
            if !(FORMAT..=RISEN_FORMAT).contains(&file.format) {
                let reason =
                    format!("{FILE} has format {}, and this build reads up to {RISEN_FORMAT}; upgrade it", file.format);
                return Err(StartError::DataDirMismatch { path: config.data_dir.clone(), reason });
            }
            let founding = FoundingId::new(parse_store(&path, &file.founding)?.0);
            let start = founding.zip(file.founding_entry.map(Index));
            saved = SavedFounding {
                founding: founding.filter(|_| start.is_none()),
                restored: start.map(|(source, entry)| RestoredStart { source, entry }),
                exists: file.cluster_exists,
                has_takeover: config.data_dir.join(TAKEOVER_FILE).exists(),
                level: holds::standing(&config.data_dir, ClusterLevel::from_number(file.level.unwrap_or(0))),
                ..SavedFounding::default()
            };
            let expects_engine = saved.has_takeover || start.is_some() && config.engine.streams;
            has_unknown_engine = expects_engine && file.level.is_none();
            for entry in &file.run {
                let incarnation = Incarnation { number: entry.incarnation, run: parse_store(&path, &entry.run)?.0 };
                records.connected(NodeId(entry.node), parse_store(&path, &entry.store)?, incarnation);
            }
            records.0.iter_mut().for_each(|record| record.current = None);
        } else {
            saved.level = holds::standing(&config.data_dir, ClusterLevel::Last);
            has_unknown_engine = is_empty && config.engine.streams;
        }
        let durable_level = saved.level;
        // After an upgrade, a restore or the loss of a disk, the node's engine may have the last release's library.
        saved.level.has_earlier_engine |= has_unknown_engine;
        let members: NodeSet = config.members.iter().map(Member::node_id).collect();
        let mut state = FoundingState::new(saved, is_empty, members.without(config.node_id()));
        let durable = state.origin().founding;
        // The first entry of a restored log names the founding that the backup is from.
        if let Some(founding) = restored.and_then(|sum| FoundingId::new(mix(config.cluster_id().0 ^ mix(sum.into())))) {
            if saved.restored.is_none() {
                state.adopt(founding);
            }
            state.has_entries = true;
        }
        let timed = TimedFounding {
            state,
            directory: config.data_dir.clone(),
            durable,
            durable_level,
            started_at: Some(Instant::now()),
            ..TimedFounding::default()
        };
        Ok(SharedFounding(Arc::new(Mutex::new(timed))))
    }

    /// Writes the file of a data directory.
    pub(crate) fn save(&self, directory: &Path, records: &PeerRecords) -> io::Result<()> {
        let saved @ SavedFounding { founding, restored, exists, has_takeover, .. } = self.begin_save();
        let level = saved.level_to_save();
        if let Some(founding) = founding.filter(|founding| !founding.is_provisional()) {
            complete_restored(directory, founding)?;
        }
        if has_takeover && !directory.join(TAKEOVER_FILE).exists() {
            durable_file::replace(&directory.join(TAKEOVER_FILE), &[])?;
        }
        // The key `level` says that this file is current, so it goes first.
        if level.has_earlier_engine != self.durable_level().has_earlier_engine {
            holds::write_engine_hold(directory, level.has_earlier_engine)?;
            self.lock().durable_level.has_earlier_engine = level.has_earlier_engine;
        }
        let format = match level.cluster {
            ClusterLevel::Own => RISEN_FORMAT,
            ClusterLevel::Last if restored.is_some() => RESTORED_FORMAT,
            ClusterLevel::Last => FORMAT,
        };
        let founding = hex(founding.or(restored.map(|start| start.source)).map_or(0, FoundingId::get));
        let mut file = HistoryFile {
            format,
            founding,
            founding_entry: restored.map(|start| start.entry.0),
            cluster_exists: exists,
            level: Some(level.cluster as u64),
            run: Vec::new(),
        };
        for record in &records.0 {
            for seen in &record.seen {
                let (node, store) = (record.node.0, hex(seen.store.0));
                file.run.push(RunEntry {
                    node,
                    store,
                    incarnation: seen.incarnation.number,
                    run: hex(seen.incarnation.run),
                });
            }
        }
        let text = to_checked_toml(&file)?;
        durable_file::replace(&directory.join(FILE), text.as_bytes())?;
        self.lock().durable = file.founding();
        self.lock().durable_level = level;
        if file.founding().is_some() && directory.join(WAITING_FILE).exists() {
            holds::remove(directory, WAITING_FILE)?;
        }
        self.lock().state.on_saved(saved);
        Ok(())
    }

    /// Returns the state to save. A level that the node no longer concludes stops counting as durable at once.
    fn begin_save(&self) -> SavedFounding {
        let timed = &mut *self.lock();
        let saved = timed.state.saved;
        timed.durable_level.cluster = timed.durable_level.cluster.min(saved.level_to_save().cluster);
        saved
    }

    /// Returns whether the files lack a new founding, or a change of the level or of the holds.
    pub(crate) fn has_unsaved_change(&self) -> bool {
        let timed = self.lock();
        let FoundingState { saved, stage, .. } = timed.state;
        let has_new_id = stage != FoundingStage::Member && saved.founding.is_some_and(|it| !it.is_provisional());
        has_new_id || timed.durable_level != saved.level_to_save()
    }

    pub(crate) fn stage(&self) -> FoundingStage {
        self.lock().state.stage
    }

    pub(crate) fn is_older_copy(&self) -> bool {
        self.lock().state.is_older_copy
    }

    /// Returns the level that this process uses.
    pub(crate) fn level(&self) -> LevelStanding {
        self.lock().state.saved.level
    }

    /// Returns the level that the node will know after a crash.
    pub(crate) fn durable_level(&self) -> LevelStanding {
        self.lock().durable_level
    }

    /// Takes the changes that an operator has made to the holds. Only the thread that saves the files may call this.
    pub(crate) fn reread_holds(&self, directory: &Path) {
        let found = holds::standing(directory, self.level().cluster);
        let timed = &mut *self.lock();
        let level = &mut timed.state.saved.level;
        level.is_held = found.is_held && level.cluster == ClusterLevel::Last;
        if timed.durable_level.has_earlier_engine && !found.has_earlier_engine && level.cluster == ClusterLevel::Last {
            timed.durable_level.has_earlier_engine = false;
            level.has_earlier_engine = false;
        }
    }

    /// Returns the founding that the node will know after a crash. It may be provisional.
    pub(crate) fn durable(&self) -> Option<FoundingId> {
        self.lock().durable
    }

    fn lock(&self) -> MutexGuard<'_, TimedFounding> {
        // No operation leaves the state half changed.
        spin::lock(&self.0)
    }

    /// Changes the state, and has the supervisor save it if necessary.
    pub(crate) fn update<T>(&self, events: &Sender<LaneEvent>, change: impl FnOnce(&mut FoundingState) -> T) -> T {
        let state = &mut self.lock().state;
        let before = state.saved;
        let result = change(state);
        if state.saved != before {
            // Fails if the node is gone.
            let _ = events.send(LaneEvent::PeersChanged);
        }
        result
    }

    /// Records that a greeting with a peer has failed, at this end or the other.
    pub(crate) fn note_rejection(&self, error: HelloError) {
        if !matches!(error, HelloError::Founding { .. }) {
            return;
        }
        let timed = &mut *self.lock();
        let is_first = timed.rival_seen_at.replace(Instant::now()).is_none();
        if let Some((peer, _)) = timed.state.rival.filter(|_| is_first && timed.state.stage == FoundingStage::Inviting)
        {
            let warning = format_args!(
                "node {peer} belongs to another cluster of the same name, and only one node may run `create`, `restore` \
                 or `import`. The cluster of this node has taken no record. Unless this is the node that is to found the \
                 cluster, stop it, empty {}, and start it again",
                timed.directory.display()
            );
            log(Level::Error, warning);
        }
    }

    /// Logs what a starting node waits for, if it has no complete cluster.
    pub(crate) fn log_wait(&self, config: &Config) {
        match self.stage() {
            FoundingStage::Waiting => log(
                Level::Warning,
                format_args!(
                    "this node has no data, and waits for the cluster {:?}. If it had data, check that {} is mounted. To \
                     add it or to replace its disk, run `plimsoll members add` or `plimsoll members replace`. To begin \
                     a new cluster, run `plimsoll create` on one node while that node is stopped",
                    config.cluster,
                    config.data_dir.display()
                ),
            ),
            FoundingStage::Inviting => log_info(format_args!(
                "this node has founded the cluster {:?}, which takes no record until all its first members have joined",
                config.cluster
            )),
            FoundingStage::Member => {}
        }
    }

    /// Returns the origin for a greeting.
    pub(crate) fn origin(&self) -> Origin {
        let founding = self.lock();
        Origin { rival: founding.recent_rival().map(|(_, rival)| rival), ..founding.state.origin() }
    }

    /// Returns the peer that has recently greeted with another founding. New clients refuse this node meanwhile.
    pub(crate) fn rival(&self) -> Option<NodeId> {
        self.lock().recent_rival().map(|(peer, _)| peer)
    }

    /// Begins the wait for the peers again. A lane greets no peer while it creates its log, which may take seconds.
    pub(crate) fn restart_delay(&self) {
        self.lock().started_at = Some(Instant::now());
    }

    /// Implements [`LaneHost::allows_founding`](crate::lane::LaneHost::allows_founding).
    pub(crate) fn may_found(&self) -> bool {
        let founding = &mut *self.lock();
        if founding.state.may_found() {
            let has_waited = founding.started_at.is_none_or(|started_at| started_at.elapsed() >= FOUNDING_DELAY);
            return founding.state.has_entries || founding.state.has_heard_all() || has_waited;
        }
        if !std::mem::replace(&mut founding.has_warned, true) {
            let warning = format_args!(
                "this node has no entries and founds no cluster, because a peer has shown that the cluster exists; check \
                 that data_dir is mounted. To begin anew, stop all nodes and empty all their data directories"
            );
            log(Level::Warning, warning);
        }
        false
    }
}

#[cfg(test)]
#[path = "founding_tests.rs"]
mod tests;
