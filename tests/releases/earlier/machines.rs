//! The release's `kv` and today's, on one shard.

use std::path::Path;
use std::process::Command;

use plimsoll::client::Client;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::types::{Index, NodeId, ShardId};

use crate::fixture::output_of;
use crate::support::PATIENCE;
use crate::{cluster, earlier, today};

fn run(program: &Path, cluster: &Cluster, arguments: &str) -> String {
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).args(["--timeout", "60", "--config"]).arg(cluster.config_path(NodeId(1)));
    output_of(command.current_dir(cluster.directory()))
}

/// `read` prints no part of a stored state.
#[test]
fn both_commands_share_a_store() {
    let shape = ClusterOptions { nodes: 1, segment_mib: 8, tune: relax_timeouts, ..ClusterOptions::default() };
    let (earlier, mut cluster) = (earlier(), cluster(&earlier(), &shape));
    for (round, node) in [earlier.as_path(), today()].into_iter().enumerate() {
        cluster.set_program(node);
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap();
        run(today(), &cluster, &format!("kv put door {round}"));
        run(&earlier, &cluster, &format!("kv put door open --expect {round} --state file"));
        run(today(), &cluster, "kv put door shut --expect open --state file");
        assert_eq!(run(&earlier, &cluster, "kv get door --state file"), "shut\n");
        assert_eq!(run(&earlier, &cluster, "read --output hex").lines().count(), 3 * (round + 1));
        let mut client = Client::connect(cluster.client_options()).unwrap();
        assert!(client.releases_state(ShardId(0), Index(u64::MAX), PATIENCE).unwrap());
        cluster.kill(NodeId(1)).unwrap();
    }
}
