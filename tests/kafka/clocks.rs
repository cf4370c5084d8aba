//! Nodes whose wall clocks are wrong from their start.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use plimsoll::Client;

use crate::harness::*;
use crate::space::{LAP, produce};
use crate::support::require_success;

/// The records of one round.
const ROUND: i32 = LAP / 8;

/// Writes a program that runs the command with a wall clock that is two hours ahead.
fn program_ahead(cluster: &Cluster, library: &str) -> PathBuf {
    let path = cluster.directory().join("ahead");
    let variables = format!("LD_PRELOAD='{library}' FAKETIME=+2h FAKETIME_DONT_FAKE_MONOTONIC=1");
    fs::write(&path, format!("#!/bin/sh\n{variables} exec '{PROGRAM}' \"$@\"\n")).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
    path
}

/// Lets a node lead all shards, and writes further records to `orders`. Returns the first offset of `kept`.
fn write_round(cluster: &Cluster, node: NodeId, round: i32) -> i64 {
    for shard in (0..shape(3).shards).map(ShardId) {
        wait_for(cluster, "the transfer", || {
            Client::connect(cluster.client_options()).ok()?.transfer(shard, node, CROWDED_PATIENCE).ok()
        });
    }
    produce(cluster, "orders", round * ROUND..(round + 1) * ROUND);
    retry(cluster, |it| it.offset("kept", EARLIEST)).unwrap()
}

#[test]
fn records_expire_only_by_the_clocks_of_a_majority() {
    let mut preload = Command::new("faketime");
    preload.args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]);
    let Some(library) = require_success("the program faketime", &mut preload) else { return };
    let mut cluster = start(&shape(3));
    retry(&cluster, |it| it.create_topic("kept", 1, ("retention.ms", "3600000"))).unwrap();
    produce(&cluster, "kept", 0..1);
    cluster.set_program(&program_ahead(&cluster, library.trim()));

    let mut rounds = 0..;
    cluster.kill(NodeId(1)).unwrap();
    cluster.start(NodeId(1)).unwrap();
    for round in rounds.by_ref().take(24) {
        assert_eq!(write_round(&cluster, NodeId(1), round), 0);
    }

    cluster.kill(NodeId(2)).unwrap();
    cluster.start(NodeId(2)).unwrap();
    wait_for(&cluster, "the expiry", || (write_round(&cluster, NodeId(1), rounds.next()?) == 1).then_some(()));
}
