//! Power cuts. `dm-log-writes` records every write to a device in the order in which it became durable, with a mark for
//! every 25 acknowledged records. The test replays the recording to another device, and stops at many points. At each
//! one, the log must open with every record acknowledged until then. Larger records fill the log twice.
//! The power is also cut within and after every write of the last reuse of a segment: bases, beginning and tables.

mod repair;
mod rewrite;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use plimsoll::config::DevicePaths;
use plimsoll::local::ClusterOptions;
use plimsoll::log::Reclaim;
use plimsoll::log::verify::LogEnd;
use plimsoll::node::verify::verify_device;
use plimsoll::types::{Index, NodeId};

use crate::ledger::Ledger;
use crate::{cluster, small};

const NODE: NodeId = NodeId(1);
const SECTOR: u64 = 512;

/// Position of the first copy of the table that maps slots to segments.
const TABLE_AT: u64 = 1 << 20;

/// Writes before and after that of the table, which include all steps of a segment's reuse.
const REUSE_WRITES: usize = 12;

const DISCARD: u64 = 1 << 2;
const MARK: u64 = 1 << 3;

#[derive(Debug)]
enum RecordedEvent {
    /// A write to `at`; its data is in the recording at `bytes_at`.
    Write { at: u64, bytes_at: u64, len_bytes: u64 },
    /// A discard: the content is undefined afterwards.
    Discard { at: u64, len_bytes: u64 },
    /// All entries up to this one were acknowledged.
    Mark(u64),
}

fn device_from_env(name: &str) -> PathBuf {
    std::env::var_os(name).unwrap_or_else(|| panic!("set {name} to a device")).into()
}

fn dmsetup(arguments: &[&str]) {
    let output = Command::new("dmsetup").args(arguments).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}

fn entries(recording: &File) -> Vec<RecordedEvent> {
    let mut block = [0; SECTOR as usize];
    let number = |block: &[u8], at: usize| u64::from_le_bytes(block[at..at + 8].try_into().unwrap());
    recording.read_exact_at(&mut block, 0).unwrap();
    assert_eq!(number(&block, 0), 0x006a_7366_7773_6872, "the recording's magic number is wrong");
    assert_eq!((number(&block, 8), number(&block, 24) as u32), (1, SECTOR as u32));
    let count = number(&block, 16);
    let mut at = SECTOR;
    let mut entries = Vec::new();
    for _ in 0..count {
        recording.read_exact_at(&mut block, at).unwrap();
        at += SECTOR;
        let offset = number(&block, 0) * SECTOR;
        let len_bytes = number(&block, 8) * SECTOR;
        let flags = number(&block, 16);
        if flags & MARK != 0 {
            let text = &block[32..32 + number(&block, 24) as usize];
            let text = std::str::from_utf8(text).unwrap().trim_matches(['\0', '\n', ' ']);
            // The device mapper adds this mark at the end.
            if text != "dm-log-writes-end" {
                entries.push(RecordedEvent::Mark(text.parse().unwrap()));
            }
        } else if flags & DISCARD != 0 {
            entries.push(RecordedEvent::Discard { at: offset, len_bytes });
        } else {
            entries.push(RecordedEvent::Write { at: offset, bytes_at: at, len_bytes });
            at += len_bytes;
        }
    }
    entries
}

struct ReplayDevice<'a> {
    recording: &'a File,
    path: PathBuf,
    device: File,
    checks: usize,
    ends: BTreeMap<&'static str, usize>,
    /// Different first entries of the log, in ascending order.
    firsts: Vec<Index>,
}

impl ReplayDevice<'_> {
    /// Replays an entry, or only the first half of its sectors.
    fn play(&self, entry: &RecordedEvent, is_torn: bool) {
        match entry {
            RecordedEvent::Mark(_) => {}
            RecordedEvent::Discard { at, len_bytes } => self.fill(*at, *len_bytes),
            RecordedEvent::Write { at, bytes_at, len_bytes } => {
                let sectors = len_bytes / SECTOR;
                let wanted = if is_torn { sectors / 2 } else { sectors } * SECTOR;
                let mut bytes = vec![0; wanted as usize];
                self.recording.read_exact_at(&mut bytes, *bytes_at).unwrap();
                self.device.write_all_at(&bytes, *at).unwrap();
            }
        }
    }

    /// Fills a range with garbage: unwritten sectors need not be zero.
    fn fill(&self, at: u64, len_bytes: u64) {
        let garbage = vec![0x5a; 1 << 20];
        let mut done = 0;
        while done < len_bytes {
            let piece = (len_bytes - done).min(garbage.len() as u64);
            self.device.write_all_at(&garbage[..piece as usize], at + done).unwrap();
            done += piece;
        }
    }

    /// Checks the log as a node would find it after a power cut at this point.
    fn check(&mut self, acknowledged: u64, point: &str) {
        self.device.sync_all().unwrap();
        self.checks += 1;
        let reports = match verify_device(&self.path) {
            Ok(reports) => reports,
            Err(why) => {
                assert_eq!(acknowledged, 0, "{point}: {why}");
                *self.ends.entry("no log yet").or_default() += 1;
                return;
            }
        };
        let report = &reports[0].1;
        let end = match &report.end {
            LogEnd::Clean => "clean",
            LogEnd::Torn { .. } => "torn",
            other => panic!("{point}: {other:?}"),
        };
        *self.ends.entry(end).or_default() += 1;
        let Some(shard) = report.shards.first() else { return assert_eq!(acknowledged, 0, "{point}") };
        let (first, last) = (shard.first.0, shard.last.index.0);
        assert!(last >= acknowledged, "{point}: the log ends at {last}, but {acknowledged} was acknowledged");
        assert_eq!(shard.entries, last + 1 - first, "{point}: entries are missing from {first} to {last}");
        if self.firsts.last() != Some(&shard.first) {
            self.firsts.push(shard.first);
        }
    }
}

/// Runs a node under load on the recorded device. Returns the outcomes.
fn record(cluster: &mut plimsoll::local::Cluster, name: &str) -> Ledger {
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::with_lengths(cluster, 0, |number| if number < 300 { 500 } else { 128 << 10 });
    for _ in 0..36 {
        let before = ledger.acknowledged.len();
        ledger.load(8, |ledger| ledger.acknowledged.len() >= before + 25);
        let last = ledger.acknowledged.last_key_value().expect("25 records were acknowledged").1.0;
        dmsetup(&["message", name, "0", "mark", &last.to_string()]);
    }
    cluster.kill(NODE).unwrap();
    ledger
}

/// Removes a device of the device mapper, which stays in use for a moment after its node was killed.
fn remove(name: &str) {
    crate::wait_for(format!("{name} is no longer in use"), || {
        Command::new("dmsetup").args(["remove", name]).output().unwrap().status.success()
    });
}

#[test]
#[ignore = "needs a device under dm-log-writes: run tests/vm/guest/power-cut.sh"]
fn acknowledged_records_survive_a_power_cut() {
    let cut = device_from_env("PLIMSOLL_CUT_DEVICE");
    let name = cut.file_name().unwrap().to_str().unwrap().to_owned();
    let mut cluster = cluster("power-cut", &ClusterOptions { nodes: 1, segment_mib: 8, ..small() });
    let on = |path: &Path| DevicePaths(vec![path.to_owned()]);
    let change = |config: &mut plimsoll::node::Config| {
        (config.log.device, config.log.capacity_mib, config.log.reclaim) = (on(&cut), None, Reclaim::Oldest);
    };
    cluster.reconfigure(NODE, change).unwrap();
    let mut ledger = record(&mut cluster, &name);
    remove(&name);

    let recording = File::open(device_from_env("PLIMSOLL_CUT_LOG")).unwrap();
    let entries = entries(&recording);
    let path = device_from_env("PLIMSOLL_CUT_REPLAY");
    let device = File::options().read(true).write(true).open(&path).unwrap();
    let mut replay =
        ReplayDevice { recording: &recording, path, device, checks: 0, ends: BTreeMap::new(), firsts: Vec::new() };
    let len_bytes = rustix::fs::seek(&replay.device, rustix::fs::SeekFrom::End(0)).unwrap();
    replay.fill(0, len_bytes);

    let is_mark = |entry: &RecordedEvent| matches!(entry, RecordedEvent::Mark(_));
    let first_mark = entries.iter().position(is_mark).unwrap();
    // Few points before the first acknowledged record, because most of those writes are zeros; many after it.
    let (every_before, every_after) = (first_mark / 8 + 1, (entries.len() - first_mark) / 40 + 1);
    let reused_at =
        entries.iter().rposition(|entry| matches!(entry, RecordedEvent::Write { at: TABLE_AT, .. })).unwrap();
    let mut firsts_in_reuse = BTreeSet::new();
    let mut acknowledged = 0;
    for (at, entry) in entries.iter().enumerate() {
        let every = if at < first_mark { every_before } else { every_after };
        let is_reuse = at.abs_diff(reused_at) <= REUSE_WRITES;
        let is_point = (is_reuse || at % every == 0) && !is_mark(entry);
        if is_point {
            replay.play(entry, true);
            replay.check(acknowledged, &format!("within write {at}"));
        }
        replay.play(entry, false);
        if let RecordedEvent::Mark(count) = entry {
            acknowledged = *count;
        }
        if is_point || is_mark(entry) {
            replay.check(acknowledged, &format!("after write {at}"));
            firsts_in_reuse.extend(replay.firsts.last().copied().filter(|_| is_reuse));
        }
    }
    println!("{} writes, {acknowledged} acknowledged, {} cuts: {:?}", entries.len(), replay.checks, replay.ends);
    assert!(acknowledged >= 900 && replay.checks >= 60, "too few records or power cuts");
    assert!(replay.firsts.len() >= 5 && replay.firsts.is_sorted(), "dropped entries: {:?}", replay.firsts);
    assert!(firsts_in_reuse.len() >= 2, "no cut came before and after the new base: {firsts_in_reuse:?}");
    assert!(replay.ends.get("clean").is_some_and(|count| *count >= 20), "{:?}", replay.ends);

    // Finally a node continues on the replayed device, with every record intact.
    let change = |config: &mut plimsoll::node::Config| config.log.device = on(&replay.path);
    cluster.reconfigure(NODE, change).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    ledger.await_outcomes();
    ledger.check(&cluster, &[NODE]);
}
