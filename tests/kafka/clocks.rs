//! Nodes whose wall clocks are wrong from their start.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use plimsoll::Client;

use crate::harness::*;
use crate::space::{LAP, LONG, produce};
use crate::support::require_success;

/// Writes a program that runs the command with a wall clock that is two hours ahead.
fn program_ahead(cluster: &Cluster, library: &str) -> PathBuf {
    let path = cluster.directory().join("ahead");
    let variables = format!("LD_PRELOAD='{library}' FAKETIME=+2h FAKETIME_DONT_FAKE_MONOTONIC=1");
    fs::write(&path, format!("#!/bin/sh\n{variables} exec '{PROGRAM}' \"$@\"\n")).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
    path
}

/// Restarts a node, and lets it lead all shards.
fn restart_as_leader(cluster: &mut Cluster, node: NodeId) {
    cluster.kill(node).unwrap();
    cluster.start(node).unwrap();
    for shard in (0..shape(3).shards).map(ShardId) {
        wait_for(cluster, "the transfer", || {
            Client::connect(cluster.client_options()).ok()?.transfer(shard, node, CROWDED_PATIENCE).ok()
        });
    }
}

#[test]
fn records_expire_only_by_the_clocks_of_a_majority() {
    let mut preload = Command::new("faketime");
    preload.args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]);
    let Some(library) = require_success("the program faketime", &mut preload) else { return };
    let mut cluster = start(&shape(3));
    retry(&cluster, |it| it.create_topic("kept", 1, ("retention.ms", "3600000"))).unwrap();
    produce(&cluster, "kept", 0..1);
    produce(&cluster, "orders", 0..LAP / 8);
    cluster.set_program(&program_ahead(&cluster, library.trim()));

    restart_as_leader(&mut cluster, NodeId(1));
    produce(&cluster, "orders", LAP / 8..2 * LAP);
    assert!(retry(&cluster, |it| it.fetch("kept", 0)) == Ok(batch(0..1, LONG)));

    restart_as_leader(&mut cluster, NodeId(2));
    let mut next = 2 * LAP;
    wait_for(&cluster, "the expiry", || {
        produce(&cluster, "orders", next..next + LAP / 8);
        next += LAP / 8;
        (retry(&cluster, |it| it.offset("kept", EARLIEST)) == Ok(1)).then_some(())
    });
}
