//! Tests that run the command of the last release beside today's. `tests/releases/run` builds that command.

#![allow(clippy::unwrap_used)]

#[path = "../bank.rs"]
mod bank;
mod configuration;
mod doctor;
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
mod levels;
#[path = "../../loop_device/mod.rs"]
mod loop_device;
mod machines;
#[path = "../../cluster/operator.rs"]
mod operator;
mod reports;
#[path = "../../support/mod.rs"]
mod support;
#[path = "../teller.rs"]
mod teller;
mod upgrades;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use plimsoll::local::{Cluster, ClusterOptions};

use crate::support::cluster_dir;

/// Environment variable with the directory in which `tests/releases/run` has built the release.
const RELEASE_VARIABLE: &str = "PLIMSOLL_RELEASE";

/// The version of the release, which is also the name of its level.
const RELEASE_VERSION: &str = "0.1.3";

/// The revision of the first release.
const OLDEST_RELEASE: &str = "55a4f9f";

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

/// Today's command.
fn today() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_plimsoll"))
}

/// Creates a cluster with configurations that a user of the release could have written. Starts no node.
fn cluster(program: &Path, options: &ClusterOptions) -> Cluster {
    let cluster = Cluster::new(program, &cluster_dir("release"), options).unwrap();
    configuration::remove_later_keys(&cluster);
    if program != today() {
        // The release's nodes found their cluster by themselves.
        cluster.skip_create();
    }
    cluster
}

/// Returns the names of one kind that `removed.txt` lists.
fn removed(kind: &str) -> BTreeSet<String> {
    let lines = include_str!("../removed.txt").lines();
    lines.filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' ')).map(str::to_owned).collect()
}

/// Checks that `removed.txt` lists exactly these names of one kind, which the release has and today's command lacks.
#[track_caller]
fn assert_removals_are_listed(kind: &str, lost: &BTreeSet<String>) {
    let listed = removed(kind);
    let unlisted = Vec::from_iter(lost.difference(&listed));
    assert!(
        unlisted.is_empty(),
        "these names are gone or changed, and removed.txt lacks them as `{kind}`: {unlisted:#?}"
    );
    let stale = Vec::from_iter(listed.difference(lost));
    assert!(stale.is_empty(), "removed.txt lists these names as `{kind}`, but they are not gone: {stale:#?}");
}

#[test]
fn each_removal_has_a_kind_that_is_checked() {
    for line in include_str!("../removed.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let kind = line.split_once(' ').map_or("", |(kind, _)| kind);
        assert!(["rust", "c", "command", "key", "metric", "json", "route"].contains(&kind), "{line}");
    }
}
