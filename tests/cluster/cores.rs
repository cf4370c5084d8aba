//! A lane's core belongs to the lane. `tests/vm/guest/isolated-cores.sh` checks the same with `isolcpus=`.

use std::fs;
use std::process::Command;
use std::time::Duration;

use plimsoll::client::{Client, Submit};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::Node;
use plimsoll::types::{NodeId, ShardId};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::support::{skip, temp_dir_in};
use crate::{binary, cluster, stable, wait_for};

const NODE: NodeId = NodeId(1);

/// Returns two cores of this process. Skips if it has only one.
fn two_cores() -> Option<(usize, usize)> {
    let allowed = sched_getaffinity(None).unwrap();
    let mut cores = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    let two = cores.next().zip(cores.next());
    if two.is_none() {
        skip("two cores");
    }
    two
}

/// Returns the names of the threads of a process, and whether each may run on the core.
fn threads(pid: u32, core: usize) -> Vec<(String, bool)> {
    let describe = |task: fs::DirEntry| {
        let name = fs::read_to_string(task.path().join("comm")).ok()?;
        let id = rustix::process::Pid::from_raw(task.file_name().to_str()?.parse().ok()?);
        Some((name.trim().to_owned(), sched_getaffinity(id).ok()?.is_set(core)))
    };
    fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten().filter_map(describe).collect()
}

/// The log is on tmpfs, where io_uring hands every write to a worker.
#[test]
fn no_other_thread_may_run_on_the_core_of_a_lane() {
    let Some((_, core)) = two_cores() else { return };
    let directory = temp_dir_in("/dev/shm").keep();
    let options = ClusterOptions { nodes: 2, admin: true, segment_mib: 8, capacity_mib: 16, ..stable() };
    let mut cluster = Cluster::new(binary(), &directory, &options).unwrap();
    let pin = |config: &mut plimsoll::node::Config| {
        config.cpu.cores = vec![core];
        config.engine.socket = Some(directory.join("engine.socket"));
    };
    cluster.reconfigure(NODE, pin).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let pid = cluster.pid(NODE).unwrap();
    wait_for("only the lane on its core", || {
        client.submit(Submit::new(ShardId(0), b"record")).unwrap();
        client.poll(Duration::from_millis(20), &mut Vec::new());
        let threads = threads(pid, core);
        let has = |prefix: &str| threads.iter().any(|(name, _)| name.starts_with(prefix));
        let on_core = threads.iter().filter(|(_, is_on_core)| *is_on_core).map(|(name, _)| name);
        (has("iou-wrk") || has("plimsoll-write")) && has("scrubber") && has("reload") && on_core.eq(["lane-0"])
    });
}

/// No process inherits a core of `isolcpus=`.
#[test]
fn lane_takes_a_core_outside_the_inherited_affinity() {
    let Some((inherited, core)) = two_cores() else { return };
    let mut cluster = cluster("isolated", &ClusterOptions { nodes: 1, ..stable() });
    cluster.reconfigure(NODE, |config| config.cpu.cores = vec![core]).unwrap();
    let mut only = CpuSet::new();
    only.set(inherited);
    sched_setaffinity(None, &only).unwrap();
    cluster.start(NODE).unwrap();
    cluster.await_leaders().unwrap();
    assert!(threads(cluster.pid(NODE).unwrap(), core).contains(&("lane-0".to_owned(), true)));
    let doctor = Command::new(binary()).args(["doctor", "--config"]).arg(cluster.config_path(NODE)).output().unwrap();
    assert!(doctor.status.success(), "{}", String::from_utf8_lossy(&doctor.stdout));
}

#[test]
fn embedding_thread_keeps_its_affinity_until_it_leaves() {
    let Some((_, core)) = two_cores() else { return };
    let cluster = cluster("embedding", &ClusterOptions { nodes: 1, ..stable() });
    let mut config = cluster.config(NODE).clone();
    config.cpu.cores = vec![core];
    Node::create_empty(&config, false).unwrap();
    let before = sched_getaffinity(None).unwrap();
    let node = Node::start(config).unwrap();
    assert_eq!(sched_getaffinity(None).unwrap(), before);
    node.leave_lane_cores();
    assert!(!sched_getaffinity(None).unwrap().is_set(core));
}
