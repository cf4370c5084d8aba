//! The release's programs beside a cluster with bundles. Each gets an error, and none takes a bundle for a record.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::node::{Config, Node};
use plimsoll::types::NodeId;

use crate::bundle_ring::{BundleRing, pack, packed};
use crate::configuration::remove_later_keys;
use crate::engines::release_engine;
use crate::fixture::output_of;
use crate::support::{KillOnDrop, cluster_dir, wait_for, wait_for_some};
use crate::{earlier, release_has, today};

const NODE: NodeId = NodeId(1);

const TRANSACTION: &str = "a bundled transaction";

/// Creates a cluster with bundles whose files lack that key. `None` if the release is too early or too late for this.
fn cluster(nodes: u32) -> Option<Cluster> {
    let tune = |config: &mut Config| {
        config.engine.streams = true;
        config.engine.bundles = true;
        config.engine.socket = Some(config.data_dir.with_extension("engines"));
        relax_timeouts(config);
    };
    let options = ClusterOptions { nodes, segment_mib: 8, capacity_mib: 32, chunks: 8, tune, ..Default::default() };
    let cluster = Cluster::new(today(), &cluster_dir("release-bundles"), &options).unwrap();
    remove_later_keys(&cluster);
    let knows_bundles = fs::read_to_string(cluster.config_path(NODE)).unwrap().contains("bundles = ");
    (release_has("import") && !knows_bundles).then_some(cluster)
}

/// Starts today's node in this process, and commits a bundle at index 4.
fn node_with_bundle(cluster: &Cluster) -> Node {
    let node = Node::start(cluster.config(NODE).clone()).unwrap();
    BundleRing::declare(&node).commit(packed(3, 2, &pack(&[(0, TRANSACTION.as_bytes()), (7, b"2")])));
    node
}

fn release_command(cluster: &Cluster, arguments: &str) -> Command {
    let mut command = Command::new(earlier());
    command.args(arguments.split(' ')).arg("--config").arg(cluster.config_path(NODE));
    command
}

/// Checks that a program ends by itself with an error that has this text, and prints no transaction.
#[track_caller]
fn assert_fails(cluster: &Cluster, command: &mut Command, text: &str) {
    let path = cluster.directory().join("printed");
    let file = File::create(&path).unwrap();
    command.current_dir(cluster.directory()).stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
    let mut child = KillOnDrop(command.spawn().unwrap());
    let printed = || String::from_utf8_lossy(&fs::read(&path).unwrap()).into_owned();
    let what = std::fmt::from_fn(|f| write!(f, "the end of {command:?}: {}", printed()));
    let status = wait_for_some(what, || child.try_wait().unwrap());
    let printed = printed();
    assert!(matches!(status.code(), Some(1 | 2)), "{command:?}: {status}: {printed}");
    assert!(printed.contains(text) && !printed.contains(TRANSACTION), "{command:?}: {printed}");
}

#[test]
fn reader_backup_and_engine_get_an_error_from_a_cluster_with_bundles() {
    let Some(cluster) = cluster(1) else { return println!("the release has no import, or has bundles") };
    let _node = node_with_bundle(&cluster);
    // No timeout may end these commands.
    for arguments in ["read --timeout 3600", "read --timeout 3600 --from 4", "read --timeout 3600 --follow"] {
        assert_fails(&cluster, &mut release_command(&cluster, arguments), "flags");
    }
    assert_fails(&cluster, &mut release_command(&cluster, "backup backup"), "flags");
    assert!(!cluster.directory().join("backup/manifest.toml").exists());
    let mut engine = release_engine();
    assert_fails(&cluster, engine.arg("--connect").arg(cluster.config_path(NODE)).arg("1"), "version");
}

#[test]
fn directory_and_backup_with_bundles_are_refused() {
    let Some(cluster) = cluster(1) else { return println!("the release has no import, or has bundles") };
    let node = node_with_bundle(&cluster);
    let backup = cluster.directory().join("today");
    output_of(Command::new(today()).arg("backup").arg(&backup).arg("--config").arg(cluster.config_path(NODE)));
    drop(node);
    assert_fails(&cluster, Command::new(earlier()).args(["backup", "today", "--verify"]), "format 4");
    let other = self::cluster(1).unwrap();
    assert_fails(&other, release_command(&other, "restore").arg(&backup), "format 4");
    assert!(!other.config(NODE).data_dir.exists());

    let directory = &cluster.config(NODE).data_dir;
    assert_fails(&cluster, &mut release_command(&cluster, "node"), "bundles");
    let identity = directory.join("identity.toml");
    fs::write(&identity, fs::read_to_string(&identity).unwrap().replace("bundles = true", "")).unwrap();
    assert_fails(&cluster, &mut release_command(&cluster, "node"), "format version 5");
    assert_fails(&cluster, release_engine().arg(cluster.config_path(NODE)).arg("1"), "format version 5");
    assert_fails(&cluster, Command::new(earlier()).args(["log", "verify"]).arg(directory), "version 5");
    assert_fails(&cluster, release_command(&cluster, "backup survivor").arg("--from").arg(directory), "version 5");

    fs::write(&identity, fs::read_to_string(&identity).unwrap() + "bundles = true").unwrap();
    output_of(Command::new(today()).args(["log", "verify"]).arg(directory));
    drop(Node::start(cluster.config(NODE).clone()).unwrap());
}

#[test]
fn cluster_with_bundles_rejects_a_node_of_the_release() {
    for joins in [false, true] {
        let Some(mut cluster) = cluster(3) else { return println!("the release has no import, or has bundles") };
        let stranger = NodeId(3);
        cluster.reconfigure(stranger, |config| config.join = joins).unwrap();
        remove_later_keys(&cluster);
        let _nodes = [1, 2].map(|id| Node::start(cluster.config(NodeId(id)).clone()).unwrap());
        cluster.set_program(&earlier());
        cluster.start(stranger).unwrap();
        wait_for("the rejection", || cluster.log(stranger).contains("the shared settings differ"));
        assert!(!cluster.log(stranger).contains("follows"), "{}", cluster.log(stranger));
    }
}
