//! The release's C++ engine on the release's own library, beside today's node.

use std::fs::{self, File};
use std::process::{Command, Stdio};

use plimsoll::local::Cluster;
use plimsoll::types::NodeId;
use rustix::process::{Pid, Signal, kill_process};

use crate::bank::continue_bank;
use crate::configuration::remove_later_keys;
use crate::fixture::{Kind, TRANSACTIONS, command, output_of};
use crate::support::{KillOnDrop, wait_for};
use crate::{release_directory, release_version, today};

const NODE: NodeId = NodeId(1);

/// The takeover saves a checkpoint only when the log fills, so the example pads its records to this length.
pub(crate) const PADDED_BYTES: &str = "12000";

/// A first run of the example ends after this many transactions and a checkpoint. Only the log has the later ones.
pub(crate) const FIRST_TRANSACTIONS: u64 = 1000;

/// Waits until the first node has a complete checkpoint.
pub(crate) fn await_checkpoint(cluster: &Cluster) {
    let checkpoints = cluster.config(NODE).data_dir.join("checkpoints");
    wait_for("the engine saves a checkpoint", || {
        let mut entries = fs::read_dir(&checkpoints).into_iter().flatten().flatten();
        entries.any(|entry| entry.file_name().to_str().unwrap().parse::<u64>().is_ok())
    });
}

/// Prepares the release's C++ example, on the release's library.
pub(crate) fn release_engine() -> Command {
    let mut engine = Command::new(release_directory().join("engine"));
    engine.env("LD_LIBRARY_PATH", release_directory().join("lib")).stdin(Stdio::null());
    engine
}

/// Runs the example beside the node until it has this many transactions and a checkpoint. Returns its output.
fn run_beside_node(cluster: &Cluster, transactions: u64) -> String {
    let output = cluster.directory().join("engine.log");
    let file = File::create(&output).unwrap();
    let printed = || fs::read_to_string(&output).unwrap();
    let mut command = release_engine();
    command.arg("--connect").arg(cluster.config_path(NODE)).args([&transactions.to_string(), PADDED_BYTES]);
    let mut engine = KillOnDrop(command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap());
    wait_for("the engine has all transactions", || {
        assert_eq!(engine.try_wait().unwrap(), None, "{}{}", printed(), cluster.all_log_tails());
        printed().contains("done:")
    });
    await_checkpoint(cluster);
    let mapped = fs::read_to_string(format!("/proc/{}/maps", engine.id())).unwrap();
    let library = release_directory().join("lib/libplimsoll.so").canonicalize().unwrap();
    assert!(mapped.contains(library.to_str().unwrap()), "the engine runs on another library:\n{mapped}");
    kill_process(Pid::from_child(&engine), Signal::TERM).unwrap();
    assert_eq!(engine.wait().unwrap().code(), Some(0), "{}", printed());
    printed()
}

#[test]
fn engines_of_the_release_and_of_today_continue_each_other() {
    let example = fs::read_to_string(release_directory().join("source/examples/cpp/engine.cpp")).unwrap();
    if !example.contains("--connect") {
        return println!("the release's example always embeds its node");
    }
    let mut cluster = Kind::Engine.cluster(today(), "engines");
    let socket = cluster.directory().join("engine.socket");
    cluster.reconfigure(NODE, |config| config.engine.socket = Some(socket)).unwrap();
    remove_later_keys(&cluster);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    output_of(&mut command(&cluster, &format!("way-back hold {}", release_version())));
    cluster.kill(NODE).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let printed = run_beside_node(&cluster, FIRST_TRANSACTIONS);
    assert!(printed.starts_with("leads from transaction 1\n"), "{printed}");
    let printed = run_beside_node(&cluster, TRANSACTIONS);
    assert!(printed.contains("done: 55650 55756 "), "{printed}");

    continue_bank(cluster.config(NODE).takeover_options().unwrap());

    let printed = run_beside_node(&cluster, TRANSACTIONS + 3);
    let expected = format!("loaded {} transactions\nleads from transaction {}\n", TRANSACTIONS + 1, TRANSACTIONS + 3);
    assert!(printed.starts_with(&expected), "{printed}");
}
