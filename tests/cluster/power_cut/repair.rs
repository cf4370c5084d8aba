//! Power cuts within and after the writes with which a node repairs its log.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use plimsoll::config::DevicePaths;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::log::record;
use plimsoll::log::verify::LogEnd;
use plimsoll::node::verify::verify_device;

use super::{NODE, RecordedEvent, ReplayDevice, SECTOR, device_from_env, dmsetup, entries, remove};
use crate::ledger::Ledger;
use crate::survivors::stop_cleanly;
use crate::{cluster, stable, wait_for_nodes};

const RECORD_BYTES: usize = 9000;
const FLIPS: usize = 6;

/// Length of the device's beginning that holds all records.
const USED_BYTES: usize = 4 << 20;

fn use_device(cluster: &mut Cluster, path: &Path) {
    let change = |config: &mut plimsoll::node::Config| {
        (config.log.device, config.log.capacity_mib) = (DevicePaths(vec![path.to_owned()]), None);
    };
    cluster.reconfigure(NODE, change).unwrap();
}

fn read_used(device: &File) -> Vec<u8> {
    let mut bytes = vec![0; USED_BYTES];
    device.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

/// Flips a bit in the payloads of several records. Returns the whole log up to its last record, and the flips.
fn damage(path: &Path) -> (Vec<u8>, Vec<usize>) {
    let device = File::options().read(true).write(true).open(path).unwrap();
    let mut whole = read_used(&device);
    let is_record = |at: &usize| record::decode(&whole[*at..]).is_ok_and(|(it, _)| it.payload.len() == RECORD_BYTES);
    let records: Vec<usize> = (64..USED_BYTES).step_by(SECTOR as usize).filter(is_record).collect();
    let flips: Vec<usize> = records.iter().step_by(2).take(FLIPS).map(|at| at + RECORD_BYTES / 2).collect();
    assert_eq!(flips.len(), FLIPS, "records begin batches at {records:?}");
    for &at in &flips {
        device.write_all_at(&[whole[at] ^ 1], at as u64).unwrap();
    }
    device.sync_all().unwrap();
    whole.truncate(records.last().unwrap() + RECORD_BYTES);
    (whole, flips)
}

/// Returns the number of flips on the device. Fails if anything else differs from the whole log.
fn remaining_flips(device: &File, whole: &[u8], flips: &[usize], point: &str) -> usize {
    let mut found = read_used(device);
    let remaining = flips.iter().filter(|at| found[**at] != whole[**at]).count();
    for &at in flips {
        assert!(found[at] ^ whole[at] <= 1, "{point}: byte {at}");
        found[at] = whole[at];
    }
    // Superblock and table come before the first record's segment.
    let begin = flips[0] >> 20 << 20;
    assert!(found[begin..whole.len()] == whole[begin..], "{point}: the repair has damaged the log");
    remaining
}

#[test]
#[ignore = "needs a device under dm-log-writes: run tests/vm/guest/power-cut-repair.sh"]
fn power_cut_during_a_repair_loses_nothing() {
    let cut = device_from_env("PLIMSOLL_CUT_DEVICE");
    let name = cut.file_name().unwrap().to_str().unwrap().to_owned();
    let mut cluster = cluster("repair-cut", &ClusterOptions { segment_mib: 8, ..stable() });
    use_device(&mut cluster, &cut);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| RECORD_BYTES);
    for _ in 0..3 * FLIPS {
        // The node gets each record in a batch of its own.
        let goal = ledger.acknowledged.len() + 1;
        ledger.load(1, |ledger| ledger.acknowledged.len() >= goal);
        ledger.await_outcomes();
        ledger.check(&cluster, &[NODE]);
    }
    stop_cleanly(&mut cluster, NODE);
    let (whole, flips) = damage(&cut);
    dmsetup(&["message", &name, "0", "mark", "1"]);
    cluster.start(NODE).unwrap();
    wait_for_nodes(&cluster, "the repairs", || cluster.log(NODE).matches("lane 0: repaired ").count() == FLIPS);
    stop_cleanly(&mut cluster, NODE);
    remove(&name);

    let recording = File::open(device_from_env("PLIMSOLL_CUT_LOG")).unwrap();
    let entries = entries(&recording);
    let path = device_from_env("PLIMSOLL_CUT_REPLAY");
    let device = File::options().read(true).write(true).open(&path).unwrap();
    let (ends, firsts) = Default::default();
    let replay = ReplayDevice { recording: &recording, path: path.clone(), device, checks: 0, ends, firsts };
    let mark = entries.iter().position(|entry| matches!(entry, RecordedEvent::Mark(_))).unwrap();
    for entry in &entries[..mark] {
        replay.play(entry, false);
    }
    let mut cuts = 0;
    let mut remaining = remaining_flips(&replay.device, &whole, &flips, "before the repair");
    assert_eq!(remaining, FLIPS);
    for (at, entry) in entries.iter().enumerate().skip(mark) {
        for is_torn in [true, false] {
            if remaining > 1 {
                replay.play(entry, is_torn);
                remaining = remaining_flips(&replay.device, &whole, &flips, &format!("write {at}, torn: {is_torn}"));
                cuts += 1;
            }
        }
    }
    println!("{cuts} cuts during the repair of {FLIPS} entries");
    assert!(remaining == 1 && cuts >= FLIPS, "{remaining} flips remain after {cuts} cuts");
    replay.device.sync_all().unwrap();
    drop(replay);

    // The node continues after the last cut, with the damage that was left.
    use_device(&mut cluster, &path);
    // The second clean stop came after the cut.
    std::fs::remove_file(cluster.config(NODE).data_dir.join("closed-0000")).unwrap();
    cluster.start(NODE).unwrap();
    wait_for_nodes(&cluster, "the last repair", || cluster.log(NODE).matches("lane 0: repaired ").count() == FLIPS + 1);
    ledger.commit_last();
    let ids = cluster.ids();
    ledger.check(&cluster, &ids);
    stop_cleanly(&mut cluster, NODE);
    assert!(matches!(verify_device(&path).unwrap()[0].1.end, LogEnd::Clean | LogEnd::Torn { .. }));
}
