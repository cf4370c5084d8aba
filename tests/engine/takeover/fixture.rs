//! Engines that count and checksum their records, on nodes in this process or in others.

use std::collections::HashSet;
use std::io::Write as _;
use std::path::Path;
use std::sync::{Arc, Mutex, Once};
use std::thread::ThreadId;
use std::time::Duration;
use std::{fs, io};

use plimsoll::engine::{
    Bookmark, Engine, PinnedView, SafeRecord, StopCause, SubmitFate, TableDigest, Takeover, TakeoverOptions,
};
use plimsoll::local::Cluster;
use plimsoll::node::Node;
use plimsoll::types::{Epoch, NodeId, ShardId, Stamp};

use crate::support::{PATIENCE, wait_for, wait_for_some};

/// An engine fails when it applies its own record with this content.
pub(super) const POISON: &[u8] = b"poison";

/// The number of applied records, and their checksum in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Digest {
    pub(super) records: u64,
    pub(super) crc: u32,
}

/// The tables of an engine, and the calls that it got.
#[derive(Debug, Default)]
pub(super) struct Observed {
    pub(super) digest: Digest,
    /// `Some` in an engine that lets its digest be compared.
    pub(super) digest_version: Option<u32>,
    pub(super) fails_digests: bool,
    pub(super) applied: Vec<Stamp>,
    pub(super) streams: Vec<ShardId>,
    pub(super) own: u64,
    /// The threads that have applied records, and the threads that have ended a tenure or an epoch.
    pub(super) appliers: HashSet<ThreadId>,
    pub(super) enders: HashSet<ThreadId>,
    pub(super) led: Vec<Epoch>,
    pub(super) stops: Vec<StopCause>,
    pub(super) ends: Vec<Stamp>,
    pub(super) saves: u32,
    /// The calls of `save` directly after a load of empty tables. `saves` does not count them.
    pub(super) trial_saves: u32,
    pub(super) is_trial_due: bool,
    pub(super) fails_saves: bool,
    pub(super) lacks_save: bool,
    /// Whether `save` writes empty tables.
    pub(super) omits_rows: bool,
    /// The length of a further file that `save` writes.
    pub(super) ballast_bytes: usize,
    pub(super) panics_in_save: bool,
    /// Whether `save` writes a further file, and leaves `DIRECTORYtmp` behind.
    pub(super) leaves_scratch_file: bool,
    /// The format of the engine's checkpoints. It refuses to load a later format.
    pub(super) format: u8,
    pub(super) apply_time: Duration,
    pub(super) loads: u32,
    pub(super) empty_loads: u32,
    pub(super) fails_loads: bool,
    /// Whether digests fail after a load of files.
    pub(super) load_spoils_digests: bool,
    pub(super) failed_loads: u32,
    /// Whether `load` removes its file from the checkpoint.
    pub(super) takes_files: bool,
    pub(super) postpones_saves: bool,
    pub(super) pins_views: bool,
    /// Whether the next pinned view finds its disk full.
    pub(super) lacks_space: bool,
    /// `Some` in an engine with durable tables.
    pub(super) bookmark: Option<Bookmark>,
    /// The number of syncs, in an engine that makes marks.
    pub(super) syncs: Option<u32>,
    pub(super) postpones_syncs: bool,
    pub(super) forgets_bookmarks: bool,
    /// Calls of this function do not return.
    pub(super) blocks: Option<&'static str>,
    /// Whether a call is being blocked.
    pub(super) is_blocked: bool,
}

/// Returns when the test does not block this function.
fn pass(observed: &Mutex<Observed>, function: &str) {
    if observed.lock().unwrap().blocks == Some(function) {
        observed.lock().unwrap().is_blocked = true;
        wait_for("the end of a block", || observed.lock().unwrap().blocks != Some(function));
        observed.lock().unwrap().is_blocked = false;
    }
}

fn write_digest(directory: &Path, digest: Digest, observed: &Observed) -> io::Result<()> {
    if observed.fails_saves {
        // The text must not decide which problem is reported.
        return Err(io::Error::other("No space left on device"));
    }
    let digest = if observed.omits_rows { Digest::default() } else { digest };
    if observed.ballast_bytes > 0 {
        fs::write(directory.join("ballast"), vec![1; observed.ballast_bytes])?;
    }
    if observed.format > 0 {
        fs::write(directory.join("format"), [observed.format])?;
    }
    fs::write(directory.join("digest"), format!("{} {}", digest.records, digest.crc))
}

pub(super) struct Counter(pub(super) Arc<Mutex<Observed>>);

impl Engine for Counter {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        if record.is_own && record.bytes == POISON {
            return Err(io::Error::other("poisoned"));
        }
        pass(&self.0, "apply");
        let apply_time = self.0.lock().unwrap().apply_time;
        std::thread::sleep(apply_time);
        let mut observed = self.0.lock().unwrap();
        assert!(observed.applied.last() < Some(&record.stamp));
        assert!(observed.ends.last().is_none_or(|last| last.epoch < record.stamp.epoch));
        observed.is_trial_due = false;
        observed.appliers.insert(std::thread::current().id());
        observed.applied.push(record.stamp);
        observed.streams.push(record.stream);
        observed.own += u64::from(record.is_own);
        observed.digest.records += 1;
        observed.digest.crc = crc32c::crc32c_append(observed.digest.crc, record.bytes);
        Ok(())
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        let panics = self.0.lock().unwrap().panics_in_save;
        assert!(!panics, "the test wants a panic");
        if self.0.lock().unwrap().lacks_save {
            return Err(io::ErrorKind::Unsupported.into());
        }
        if self.0.lock().unwrap().leaves_scratch_file {
            fs::write(directory.join("version"), "1")?;
            fs::write(format!("{}tmp", directory.display()), "sorted rows")?;
        }
        if std::mem::take(&mut self.0.lock().unwrap().is_trial_due) {
            self.0.lock().unwrap().trial_saves += 1;
            return Ok(());
        }
        pass(&self.0, "save");
        let mut observed = self.0.lock().unwrap();
        observed.saves += 1;
        if std::mem::take(&mut observed.lacks_space) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if observed.postpones_saves {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        write_digest(directory, observed.digest, &observed)
    }

    fn prepare_save_in(&mut self, prepared: &Path) -> io::Result<Option<PinnedView>> {
        let prepared = prepared.to_owned();
        let observed = Arc::clone(&self.0);
        let Observed { digest, pins_views, .. } = *self.0.lock().unwrap();
        let view = PinnedView::new(move |directory| {
            assert_eq!(directory, prepared);
            pass(&observed, "write");
            if std::mem::take(&mut observed.lock().unwrap().lacks_space) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let mut observed = observed.lock().unwrap();
            observed.saves += 1;
            write_digest(directory, digest, &observed)
        });
        Ok(pins_views.then_some(view))
    }

    fn digest_tables(&mut self) -> io::Result<Option<TableDigest>> {
        let Observed { digest, digest_version, fails_digests, .. } = *self.0.lock().unwrap();
        if fails_digests {
            return Err(io::Error::other("the table is locked"));
        }
        Ok(digest_version.map(|version| TableDigest::new(version, digest.crc.into())))
    }

    fn last_bookmark(&mut self) -> io::Result<Option<Bookmark>> {
        Ok(self.0.lock().unwrap().bookmark)
    }

    fn store_bookmark(&mut self, bookmark: Bookmark) -> io::Result<()> {
        let mut observed = self.0.lock().unwrap();
        if !observed.forgets_bookmarks {
            observed.bookmark = Some(bookmark);
        }
        Ok(())
    }

    fn sync_tables(&mut self) -> io::Result<bool> {
        let mut observed = self.0.lock().unwrap();
        if observed.postpones_syncs {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        observed.syncs = observed.syncs.map(|syncs| syncs + 1);
        Ok(observed.syncs.is_some())
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        self.0.lock().unwrap().is_trial_due = directory.is_none();
        let Some(directory) = directory else {
            self.0.lock().unwrap().empty_loads += 1;
            return Ok(());
        };
        if self.0.lock().unwrap().fails_loads {
            self.0.lock().unwrap().failed_loads += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        if fs::read(directory.join("format")).is_ok_and(|format| format[0] > self.0.lock().unwrap().format) {
            return Err(io::Error::other("unknown format"));
        }
        let text = fs::read_to_string(directory.join("digest"))?;
        let (records, crc) = text.split_once(' ').unwrap();
        let mut observed = self.0.lock().unwrap();
        observed.digest = Digest { records: records.parse().unwrap(), crc: crc.parse().unwrap() };
        observed.applied.clear();
        observed.streams.clear();
        observed.ends.clear();
        observed.loads += 1;
        observed.fails_digests = observed.load_spoils_digests;
        if observed.takes_files {
            fs::remove_file(directory.join("digest"))?;
        }
        Ok(())
    }

    fn start_leading(&mut self, epoch: Epoch) -> io::Result<()> {
        pass(&self.0, "start_leading");
        self.0.lock().unwrap().led.push(epoch);
        Ok(())
    }

    fn stop_leading(&mut self, cause: StopCause) -> io::Result<()> {
        self.0.lock().unwrap().enders.insert(std::thread::current().id());
        self.0.lock().unwrap().stops.push(cause);
        pass(&self.0, "stop_leading");
        Ok(())
    }

    fn epoch_ended(&mut self, last: Stamp) -> io::Result<()> {
        self.0.lock().unwrap().enders.insert(std::thread::current().id());
        self.0.lock().unwrap().ends.push(last);
        Ok(())
    }
}

/// A running engine. Its node, if it is embedded, stops after the takeover.
pub(super) struct Member {
    pub(super) takeover: Takeover,
    pub(super) observed: Arc<Mutex<Observed>>,
    pub(super) node: Option<Node>,
}

impl Member {
    pub(super) fn start(cluster: &Cluster, id: u32, tune: impl FnOnce(&mut TakeoverOptions)) -> Member {
        let node = cluster.embed(NodeId(id)).unwrap();
        let mut options = node.takeover_options();
        tune(&mut options);
        let mut member = Member::beside(options);
        member.node = Some(node);
        member
    }

    /// Starts an engine beside a node that runs in another process.
    pub(super) fn attach(cluster: &Cluster, id: u32, tune: impl FnOnce(&mut TakeoverOptions)) -> Member {
        let mut options = cluster.config(NodeId(id)).takeover_options().unwrap();
        options.node_wait = PATIENCE;
        tune(&mut options);
        Member::beside(options)
    }

    pub(super) fn beside(options: TakeoverOptions) -> Member {
        Member::with_tables(options, Observed::default())
    }

    pub(super) fn with_tables(options: TakeoverOptions, tables: Observed) -> Member {
        let takeover = Takeover::new(options).unwrap();
        let observed = Arc::new(Mutex::new(tables));
        takeover.start(Counter(Arc::clone(&observed))).unwrap();
        Member { takeover, observed, node: None }
    }

    pub(super) fn observed(&self) -> std::sync::MutexGuard<'_, Observed> {
        self.observed.lock().unwrap()
    }

    pub(super) fn digest(&self) -> Digest {
        self.observed().digest
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Ok(mut observed) = self.observed.lock() {
            observed.blocks = None;
        }
        let _ = self.takeover.stop(Duration::ZERO);
    }
}

/// The log lines of this process since the first call of [`record_log`]. All tests share them.
static LOG_LINES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Keeps all further log lines of this process for [`has_logged`].
pub(super) fn record_log() {
    static SINK: Once = Once::new();
    SINK.call_once(|| {
        plimsoll::node::set_log_sink(Some(Box::new(|_, line| {
            LOG_LINES.lock().unwrap().push(line.to_owned());
            // The harness would give the output of `eprintln!` to the test that has started the writing thread.
            let _ = writeln!(io::stderr(), "plimsoll: {line}");
        })));
    });
}

/// Returns whether a recorded log line has all these parts.
pub(super) fn has_logged(parts: &[&str]) -> bool {
    LOG_LINES.lock().unwrap().iter().any(|line| parts.iter().all(|part| line.contains(part)))
}

/// Gives each node a socket for its engine, and starts it.
pub(super) fn start_with_sockets(cluster: &mut Cluster) {
    for id in cluster.ids() {
        cluster.reconfigure(id, |it| it.engine.socket = Some(it.data_dir.with_extension("engines"))).unwrap();
    }
    cluster.start_all().unwrap();
}

/// Waits until one of the engines leads. Returns its position and its epoch.
pub(super) fn leader(members: &[Member]) -> (usize, Epoch) {
    wait_for_some("a leading engine", || {
        members.iter().enumerate().find_map(|(at, member)| Some((at, member.takeover.leading()?)))
    })
}

/// Submits records until `count` of them are safe, whichever engine leads. Returns their stamps.
pub(super) fn commit(members: &[Member], stream: u32, count: usize, len_bytes: usize) -> Vec<Stamp> {
    let mut safe = Vec::new();
    while safe.len() < count {
        let (at, epoch) = leader(members);
        let takeover = &members[at].takeover;
        let mut stamps = Vec::new();
        let mut bytes = vec![stream as u8; len_bytes];
        for serial in safe.len()..count {
            bytes[0] = serial as u8;
            let Ok(stamp) = takeover.submit(ShardId(stream), epoch, &bytes) else { break };
            stamps.push(stamp);
        }
        for stamp in stamps {
            match takeover.wait(stamp, PATIENCE) {
                SubmitFate::Safe => safe.push(stamp),
                fate => assert_eq!(fate, SubmitFate::Dead, "{stamp}: {:?}", takeover.failure()),
            }
        }
    }
    safe
}

/// Waits until all engines have applied this number of records, and checks that their tables are equal.
pub(super) fn assert_equal_tables(members: &[Member], records: u64) {
    for member in members {
        wait_for("all records", || {
            assert_eq!(member.takeover.failure(), None);
            member.digest().records >= records
        });
        assert_eq!(member.digest(), Digest { records, ..members[0].digest() });
    }
}
