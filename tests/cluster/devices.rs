//! Nodes whose logs are on raw block devices.

use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use plimsoll::config::DevicePaths;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::log::Reclaim;
use plimsoll::node::verify::verify_device;
use plimsoll::types::NodeId;

use crate::ledger::Ledger;
use crate::loop_device::LoopDevice;
use crate::{cluster, small};

pub(crate) enum TestDevice {
    Loop(LoopDevice),
    /// A device named in the environment. The test overwrites its content.
    Named(PathBuf),
}

impl TestDevice {
    pub(crate) fn path(&self) -> &Path {
        match self {
            TestDevice::Loop(device) => device.path(),
            TestDevice::Named(path) => path,
        }
    }
}

/// Returns three devices; the third has blocks of 4 KiB. `PLIMSOLL_DEVICES` may name other ones, separated by spaces;
/// they must be blank. If it names fewer than three, the other nodes use files.
pub(crate) fn devices(mib: u64) -> Option<Vec<TestDevice>> {
    match std::env::var("PLIMSOLL_DEVICES") {
        Ok(names) => Some(names.split_whitespace().map(|name| TestDevice::Named(name.into())).collect()),
        Err(_) => {
            [512, 512, 4096].map(|block| LoopDevice::attach(mib, block).map(TestDevice::Loop)).into_iter().collect()
        }
    }
}

/// Creates three nodes with two lanes each, which share one device.
fn on_devices(name: &str, devices: &[TestDevice]) -> Cluster {
    let mut cluster = cluster(name, &ClusterOptions { lanes: 2, shards: 2, segment_mib: 8, ..small() });
    for (id, device) in cluster.ids().into_iter().zip(devices) {
        let change = |config: &mut plimsoll::node::Config| {
            config.log.device = DevicePaths(vec![device.path().to_owned()]);
            config.log.capacity_mib = None;
        };
        cluster.reconfigure(id, change).unwrap();
    }
    cluster
}

#[test]
fn three_nodes_on_devices_survive_kills() {
    let Some(devices) = devices(400) else { return };
    let mut cluster = on_devices("devices", &devices);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledgers: Vec<Ledger> = (0..2).map(|shard| Ledger::open(&cluster, shard)).collect();
    for round in 0..6 {
        for ledger in &mut ledgers {
            let before = ledger.acknowledged.len();
            ledger.load(16, |ledger| ledger.acknowledged.len() >= before + 300);
        }
        let all = cluster.ids();
        let killed = if round % 3 == 2 { all } else { vec![NodeId(1 + round % 3)] };
        for id in killed {
            cluster.kill(id).unwrap();
        }
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap_or_else(|error| panic!("after kill {round}: {error}"));
    }
    let ids = cluster.ids();
    for ledger in &mut ledgers {
        ledger.await_outcomes();
        cluster.check_running().unwrap_or_else(|error| panic!("{error}{}", cluster.all_log_tails()));
        assert!(ledger.check(&cluster, &ids) >= 1800);
    }
    for id in ids {
        cluster.kill(id).unwrap();
    }
    for (node, device) in devices.iter().enumerate() {
        let reports = verify_device(device.path()).unwrap();
        assert_eq!(reports.len(), 2);
        for (lane, report) in reports {
            let entries: u64 = report.shards.iter().map(|shard| shard.entries).sum();
            // The log also has entries of new leaders. A killed follower may lack the last entries.
            assert!(entries >= 1000, "node {} lane {lane}: {entries} entries", node + 1);
            assert!(report.segments >= 2, "node {} lane {lane}: {} segments", node + 1, report.segments);
        }
    }
}

#[test]
fn full_device_rejects_submits_and_keeps_its_records() {
    // Room for two segments of 8 MiB in each of two lanes, and for the device's metadata.
    let Some(devices) = devices(37) else { return };
    let mut cluster = on_devices("device-full", &devices);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    ledger.load(16, |ledger| ledger.rejected.len() >= 20);
    assert!(ledger.acknowledged.len() >= 500, "{}", ledger.acknowledged.len());
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    ledger.load(1, |ledger| ledger.rejected.len() >= 40);
    // `Ledger::check` would need a further record. Instead, two of three devices must have all entries.
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    let count = |device: &TestDevice| -> u64 {
        let reports = verify_device(device.path()).unwrap();
        reports[0].1.shards.iter().map(|shard| shard.entries).sum()
    };
    let complete = devices.iter().filter(|device| count(device) >= ledger.acknowledged.len() as u64).count();
    assert!(complete >= 2, "{complete} of 3 devices have all {} records", ledger.acknowledged.len());
}

#[test]
fn logs_on_devices_overwrite_their_oldest_entries() {
    let Some(devices) = devices(64) else { return };
    let mut cluster = on_devices("device-laps", &devices);
    for id in cluster.ids() {
        cluster.reconfigure(id, |config| config.log.reclaim = Reclaim::Oldest).unwrap();
    }
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledgers: Vec<Ledger> = (0..2).map(|shard| Ledger::with_lengths(&cluster, shard, |_| 64 << 10)).collect();
    for node in [1, 2, 3, 1].map(NodeId) {
        for ledger in &mut ledgers {
            let goal = ledger.acknowledged.len() + 500;
            ledger.load(16, |ledger| ledger.acknowledged.len() >= goal);
        }
        cluster.kill(node).unwrap();
        cluster.start(node).unwrap();
        cluster.await_leaders().unwrap();
    }
    let ids = cluster.ids();
    for ledger in &mut ledgers {
        ledger.await_outcomes();
        let found = ledger.check(&cluster, &ids);
        assert!((50..1000).contains(&found), "{found} of {} records are left", ledger.acknowledged.len());
    }
}

#[test]
fn status_names_a_device_that_has_lost_its_superblocks_or_its_tables() {
    #[repr(align(4096))]
    struct AlignedPage([u8; 4096]);
    const MIB: u64 = 1 << 20;
    for (name, copies) in [("no-superblocks", [0, 48 * MIB - 4096]), ("no-tables", [MIB, 47 * MIB - 4096])] {
        let Some(device) = LoopDevice::attach(48, 512) else { return };
        let mut cluster = cluster(name, &ClusterOptions { nodes: 1, segment_mib: 8, capacity_mib: 32, ..small() });
        cluster.reconfigure(NodeId(1), |config| config.log.device = DevicePaths(vec![device.path().into()])).unwrap();
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap();
        // A dirty page in the cache could fail the node's direct write of that page.
        let file = std::fs::File::options().write(true).custom_flags(libc::O_DIRECT).open(device.path()).unwrap();
        let zeros = AlignedPage([0; 4096]);
        crate::wait_for_nodes(&cluster, "status names the loss", || {
            // Each new segment renews the table.
            for at in copies {
                file.write_all_at(&zeros.0, at).unwrap();
            }
            String::from_utf8_lossy(&crate::health::run(&cluster, &["status", "--json"]).stdout)
                .contains("directory_lost")
        });
    }
}
