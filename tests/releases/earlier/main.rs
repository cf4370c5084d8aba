//! Tests that run the command of an earlier release beside today's. `tests/releases/run` builds that command, and runs
//! these tests once for each release.

#![allow(clippy::unwrap_used)]

#[path = "../bank.rs"]
mod bank;
#[path = "../../engine/bundles/ring.rs"]
mod bundle_ring;
mod bundles;
mod configuration;
mod engines;
#[path = "../fixture.rs"]
mod fixture;
mod fixtures;
mod flags;
mod gateways;
#[allow(dead_code, unused_imports, reason = "the tests of the gateway use the rest")]
#[path = "../../kafka/harness.rs"]
mod kafka;
#[allow(dead_code, reason = "the tests of clusters use the rest")]
#[path = "../../cluster/ledger.rs"]
mod ledger;
#[path = "../../loop_device/mod.rs"]
mod loop_device;
mod machines;
#[path = "../../cluster/operator.rs"]
mod operator;
mod reports;
#[path = "../../support/mod.rs"]
mod support;
mod upgrades;

use std::path::{Path, PathBuf};
use std::process::Command;

use plimsoll::local::{Cluster, ClusterOptions};

use crate::support::cluster_dir;

/// Environment variable with the directory in which `tests/releases/run` has built a release.
const RELEASE_VARIABLE: &str = "PLIMSOLL_RELEASE";

fn release_directory() -> PathBuf {
    std::env::var_os(RELEASE_VARIABLE).expect("no release is named; run tests/releases/run").into()
}

/// The revision of the release.
fn release() -> String {
    release_directory().file_name().unwrap().to_str().unwrap().to_owned()
}

/// The command of the release.
fn earlier() -> PathBuf {
    release_directory().join("debug/plimsoll")
}

/// The version of the release, such as `0.1.2`.
fn release_version() -> String {
    let printed = fixture::output_of(Command::new(earlier()).arg("--version"));
    printed.split([' ', '+']).nth(1).unwrap().to_owned()
}

/// Today's command.
fn today() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_plimsoll"))
}

/// Whether the release accepts a subcommand with these flags.
fn release_has(arguments: &str) -> bool {
    Command::new(earlier()).args(arguments.split(' ')).arg("--help").output().unwrap().status.success()
}

/// Whether the release stores states in shards. Log format 3 and version 2 of the gateway's records came with them.
fn release_stores_states() -> bool {
    release_has("kv store")
}

/// Whether the release has writers. Log format 4, patches, the closing file and stand-ins came with them.
fn release_has_writers() -> bool {
    release_has("append --resume")
}

/// Creates a cluster with configurations that a user of the release could have written. Starts no node.
fn cluster(program: &Path, options: &ClusterOptions) -> Cluster {
    let cluster = Cluster::new(program, &cluster_dir("release"), options).unwrap();
    configuration::remove_later_keys(&cluster);
    cluster
}

#[track_caller]
fn assert_none_lost(lost: &[String]) {
    assert!(lost.is_empty(), "release {} has these, and today's command lacks them:\n{}", release(), lost.join("\n"));
}
