//! Real node processes on this machine, which are killed, paused, stopped, started at odd times and sent garbage. The
//! tests use the disk backend that `PLIMSOLL_DISK` or the system chooses.

#![allow(clippy::unwrap_used)]

mod acks;
mod addresses;
mod asynchronous;
mod backups;
mod certificates;
mod consent;
mod cores;
mod decay;
mod devices;
mod directories;
mod elections;
mod failover;
mod founding;
mod garbage;
mod health;
mod hostile;
mod kills;
mod laps;
mod ledger;
mod links;
#[path = "../loop_device/mod.rs"]
mod loop_device;
mod machines;
mod manual;
mod members;
mod memory;
mod metrics;
mod names;
mod old_age;
mod operator;
mod paused;
mod power_cut;
mod proxy;
mod records;
mod repair;
mod routine;
mod sectors;
mod security;
mod shards;
mod space;
mod start;
mod stop;
#[path = "../support/mod.rs"]
mod support;
mod survivors;
mod system_calls;
mod takeover;
mod traffic;
mod way_back;
mod windows;
mod writers;

use std::path::Path;

use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};

use crate::operator::{assert_done, documented_commands, run_documented};
use crate::support::{PATIENCE, cluster_dir, turn, wait_for};

fn binary() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_plimsoll"))
}

/// Creates a small cluster without starting its nodes.
fn cluster(name: &str, shape: &ClusterOptions) -> Cluster {
    Cluster::new(binary(), &cluster_dir(name), shape).unwrap()
}

/// Lets the first members of a cluster join, and stops them. Their output begins anew.
fn join_and_stop(cluster: &mut Cluster) {
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    for id in cluster.ids() {
        survivors::stop_cleanly(cluster, id);
        std::fs::remove_file(cluster.directory().join(format!("node-{id}.log"))).unwrap();
    }
}

/// Waits until `is_true` returns true. A failure shows the last lines of all nodes.
#[track_caller]
fn wait_for_nodes(cluster: &Cluster, what: &str, is_true: impl FnMut() -> bool) {
    wait_for(std::fmt::from_fn(|f| write!(f, "{what}{}", cluster.all_log_tails())), is_true);
}

/// Small logs and little memory, so that many clusters fit on a machine.
fn small() -> ClusterOptions {
    ClusterOptions { segment_mib: 16, capacity_mib: 8192, chunks: 8, ..ClusterOptions::default() }
}

/// Like `small`, with long election timeouts: only the test itself may cause a change of leader.
fn stable() -> ClusterOptions {
    ClusterOptions { tune: relax_timeouts, ..small() }
}
