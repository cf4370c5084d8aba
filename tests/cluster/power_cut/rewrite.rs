//! Power cuts within and after the writes with which a node rewrites a quiet shard, and then reuses its segment.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use plimsoll::config::DevicePaths;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::log::record;
use plimsoll::types::{Index, ShardId};

use super::{NODE, RecordedEvent, ReplayDevice, TABLE_AT, device_from_env, entries, remove};
use crate::ledger::Ledger;
use crate::space::consume;
use crate::{cluster, stable};

const QUIET_RECORDS: usize = 100;

/// Last released entry of the quiet shard.
const RELEASED: Index = Index(10);

fn use_device(cluster: &mut Cluster, path: &Path) {
    let change = |config: &mut plimsoll::node::Config| {
        (config.log.device, config.log.capacity_mib) = (DevicePaths(vec![path.to_owned()]), None);
    };
    cluster.reconfigure(NODE, change).unwrap();
}

/// Returns whether a write is a batch with an entry of the quiet shard.
fn has_quiet_entry(recording: &File, event: &RecordedEvent) -> bool {
    let &RecordedEvent::Write { bytes_at, len_bytes: len_bytes @ 1.., .. } = event else { return false };
    let mut batch = vec![0; len_bytes as usize];
    recording.read_exact_at(&mut batch, bytes_at).unwrap();
    let mut rest = &batch[64..];
    while let Ok((header, span_bytes)) = record::decode_header(rest) {
        if header.shard == 0 && header.is_entry() {
            return true;
        }
        rest = &rest[span_bytes..];
    }
    false
}

#[test]
#[ignore = "needs a device under dm-log-writes: run tests/vm/guest/power-cut-rewrite.sh"]
fn power_cut_during_a_rewrite_loses_nothing() {
    let cut = device_from_env("PLIMSOLL_CUT_DEVICE");
    let name = cut.file_name().unwrap().to_str().unwrap().to_owned();
    let mut cluster = cluster("rewrite-cut", &ClusterOptions { nodes: 1, shards: 2, segment_mib: 8, ..stable() });
    use_device(&mut cluster, &cut);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut quiet = Ledger::with_lengths(&cluster, 0, |_| 9000);
    quiet.load(8, |quiet| quiet.acknowledged.len() >= QUIET_RECORDS);
    quiet.await_outcomes();
    let last = quiet.commit_last();
    quiet.client.release(ShardId(0), RELEASED, cluster.client_options().deadline).unwrap();
    super::dmsetup(&["message", &name, "0", "mark", "1"]);
    consume(&mut Ledger::with_lengths(&cluster, 1, |_| 64 << 10), &cluster, 28);
    cluster.kill(NODE).unwrap();
    remove(&name);

    let recording = File::open(device_from_env("PLIMSOLL_CUT_LOG")).unwrap();
    let entries = entries(&recording);
    let mark = entries.iter().position(|entry| matches!(entry, RecordedEvent::Mark(_))).unwrap();
    let copies: Vec<usize> = (mark..entries.len()).filter(|at| has_quiet_entry(&recording, &entries[*at])).collect();
    assert!(copies.len() >= 3, "the node has rewritten entries in the writes {copies:?}");
    let is_table = |at: &usize| matches!(entries[*at], RecordedEvent::Write { at: TABLE_AT, .. });
    let reuse = (copies[0]..entries.len()).filter(is_table).collect::<Vec<_>>();
    let end = *reuse.last().expect("the node has reused a segment");

    let path = device_from_env("PLIMSOLL_CUT_REPLAY");
    let device = File::options().read(true).write(true).open(&path).unwrap();
    let (ends, firsts) = Default::default();
    let mut replay = ReplayDevice { recording: &recording, path: path.clone(), device, checks: 0, ends, firsts };
    for (at, entry) in entries.iter().enumerate().take(end + 1) {
        let is_cut = at + 1 == copies[0] || copies.contains(&at) || reuse.contains(&at) || at + 1 == end;
        for is_torn in [true, false] {
            replay.play(entry, is_torn);
            if is_cut {
                replay.check(last.0, &format!("write {at}, torn: {is_torn}"));
            }
        }
    }
    println!("{} cuts during {} writes of copies: {:?}", replay.checks, copies.len(), replay.ends);
    assert_eq!(replay.firsts.last(), Some(&RELEASED.next()), "{:?}", replay.firsts);
    assert!(replay.firsts.iter().all(|first| *first <= RELEASED.next()), "{:?}", replay.firsts);
    let reports = plimsoll::node::verify::verify_device(&path).unwrap();
    assert!(reports[0].1.shards[0].entries_written < last.0, "only the copies are left: {:?}", reports[0].1);
    drop(replay);

    use_device(&mut cluster, &path);
    // The node may have marked its log after the cut.
    let _ = std::fs::remove_file(cluster.config(NODE).data_dir.join("closed-0000"));
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    assert!(quiet.check(&cluster, &[NODE]) > QUIET_RECORDS - RELEASED.0 as usize);
}
