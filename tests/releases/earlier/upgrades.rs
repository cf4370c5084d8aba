//! Upgrades of a running cluster, one node after the other, while clients of both versions use it.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use plimsoll::client::{Writer, WriterError};
use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::node::Config;
use plimsoll::types::{NodeId, ShardId};
use serde_json::Value;

use crate::fixture::{command, output_of};
use crate::ledger::Ledger;
use crate::operator::{documented_commands, follow};
use crate::support::{KillOnDrop, wait_for, wait_for_some};
use crate::{cluster, earlier, release_has, release_has_writers, release_version, today};

/// A command of the release, killed if the test fails.
struct RunningCommand {
    child: KillOnDrop,
    output: PathBuf,
}

impl RunningCommand {
    fn start(cluster: &Cluster, arguments: &[&str]) -> RunningCommand {
        let output = cluster.directory().join(arguments[0]);
        let file = File::create(&output).unwrap();
        let mut command = Command::new(earlier());
        command.args(arguments).args(["--shard", "1", "--timeout", "60", "--config"]);
        command.arg(cluster.config_path(NodeId(1)));
        command.stdin(Stdio::piped()).stdout(file.try_clone().unwrap()).stderr(file);
        RunningCommand { child: KillOnDrop(command.spawn().unwrap()), output }
    }

    fn printed(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap()
    }
}

/// Appends a line to shard 2 with the release's command, and waits until that command reads all lines from a node.
fn append_and_read(cluster: &Cluster, node: u32, line: &str, all_lines: &str) {
    let command = |arguments: &str| {
        let mut command = Command::new(earlier());
        command.args(arguments.split(' ')).args(["--shard", "2", "--timeout", "60", "--config"]);
        command.arg(cluster.config_path(NodeId(node))).current_dir(cluster.directory());
        command
    };
    std::fs::write(cluster.directory().join("line"), line).unwrap();
    output_of(&mut command("append --input line"));
    let mut read = command(&format!("read --node {node}"));
    wait_for("the release reads all lines", || read.output().unwrap().stdout == all_lines.as_bytes());
}

/// Commits a number of further records.
fn load(ledger: &mut Ledger, records: usize) {
    let goal = ledger.acknowledged.len() + records;
    ledger.load(4, |ledger| ledger.acknowledged.len() >= goal || !ledger.rejected.is_empty());
}

/// Gives a node another version as `docs/upgrades.md` says, under load.
fn install(cluster: &mut Cluster, ledger: &mut Ledger, node: NodeId, program: &Path) {
    for command in documented_commands("Upgrade") {
        if command.starts_with("apt install ") {
            cluster.set_program(program);
        } else {
            follow(cluster, ledger, node, command);
        }
    }
}

/// Upgrades the first node, takes that back, upgrades all nodes, and takes that back, too. No client notices.
fn upgrade_and_go_back(links: &[LinkKind], sealed: bool, records_per_restart: usize) {
    fn tune(config: &mut Config) {
        relax_timeouts(config);
        config.raft.balance_leaders = true;
    }
    let small = ClusterOptions { shards: 3, segment_mib: 16, chunks: 8, tune, ..ClusterOptions::default() };
    let (old, new) = (earlier(), today().to_owned());
    let mut cluster = cluster(&old, &ClusterOptions { links: links.to_vec(), sealed, ..small });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    load(&mut ledger, records_per_restart);

    // The commands of a release without --stale do not outlast a node: `read` stays with it, and `append` buffers.
    let mut lasting = release_has("read --stale").then(|| {
        (RunningCommand::start(&cluster, &["read", "--follow"]), RunningCommand::start(&cluster, &["append"]))
    });
    let mut expected = String::new();
    let restarts = [(1, &new), (1, &old), (1, &new), (2, &new), (3, &new), (3, &old), (2, &old), (1, &old)];
    for (number, (node, program)) in restarts.into_iter().enumerate() {
        let line = format!("restart {number}\n");
        if let Some((_, writer)) = &mut lasting {
            writer.child.stdin.as_mut().unwrap().write_all(line.as_bytes()).unwrap();
        }
        expected += &line;
        install(&mut cluster, &mut ledger, NodeId(node), program);
        load(&mut ledger, records_per_restart);
        append_and_read(&cluster, node, &line, &expected);
    }
    ledger.await_outcomes();
    assert_eq!((ledger.unknown.len(), ledger.rejected.len()), (0, 0), "{}", cluster.all_log_tails());
    assert!(ledger.check(&cluster, &cluster.ids()) > restarts.len() * records_per_restart);

    if let Some((reader, mut writer)) = lasting {
        // The wait closes the writer's input.
        assert_eq!(writer.child.wait().unwrap().code(), Some(0), "{}", writer.printed());
        wait_for("the reader prints all lines", || reader.printed().len() >= expected.len());
        assert_eq!(reader.printed(), expected);
    }
}

#[test]
fn over_tcp() {
    upgrade_and_go_back(&[LinkKind::Tcp], false, 100);
}

#[test]
fn writer_is_refused_until_the_last_member_is_upgraded() {
    if release_has_writers() {
        return println!("the release has writers");
    }
    let small = ClusterOptions { segment_mib: 16, chunks: 8, tune: relax_timeouts, ..ClusterOptions::default() };
    let mut cluster = cluster(&earlier(), &small);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    cluster.set_program(today());
    for node in cluster.ids() {
        if node == NodeId(3) {
            wait_for("the refusal names node 3", || {
                let refusal = Writer::open(cluster.client_options(), ShardId(0)).expect_err("a member is not upgraded");
                refusal == WriterError::EarlierRelease { node }
            });
        }
        cluster.kill(node).unwrap();
        cluster.start(node).unwrap();
        cluster.await_leaders().unwrap();
    }
    wait_for("a writer opens", || Writer::open(cluster.client_options(), ShardId(0)).is_ok());
}

/// Lets the release's command append the lines up to `count` as the writer of shard 1, with a node's configuration.
fn write_through(cluster: &Cluster, node: NodeId, count: u32) {
    let input = cluster.directory().join("lines");
    std::fs::write(&input, (1..=count).map(|number| format!("{number}\n")).collect::<String>()).unwrap();
    let mut append = Command::new(earlier());
    append.args(["append", "--resume", "--shard", "1", "--timeout", "60", "--input"]).arg(input);
    let printed = output_of(append.arg("--config").arg(cluster.config_path(node)));
    assert!(printed.starts_with(&format!("records in shard 1: {count}, of which 1 are new")), "{printed}");
}

/// Returns the release for which today's `status` reports a hold, once all nodes answer.
fn held_for(cluster: &Cluster) -> Value {
    let mut status = Command::new(today());
    status.args(["status", "--json", "--config"]).arg(cluster.config_path(NodeId(1)));
    wait_for_some("all nodes answer", || {
        let status: Value = serde_json::from_slice(&status.output().unwrap().stdout).ok()?;
        (status["way_back"]["is_known"] == true).then(|| status["way_back"]["held_for"].clone())
    })
}

#[test]
fn hold_keeps_the_way_back_open_and_locks_out_no_program_of_the_release() {
    if !release_has_writers() {
        return println!("the release has no writers");
    }
    let small = ClusterOptions { segment_mib: 16, chunks: 8, tune: relax_timeouts, ..ClusterOptions::default() };
    let mut cluster = cluster(&earlier(), &ClusterOptions { shards: 2, ..small });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    assert_eq!(held_for(&cluster), Value::Null);
    for node in cluster.ids() {
        let mut hold = Command::new(today());
        output_of(hold.args(["way-back", "hold", &release_version(), "--config"]).arg(cluster.config_path(node)));
        install(&mut cluster, &mut ledger, node, today());
        assert_eq!(held_for(&cluster), release_version());
        write_through(&cluster, node, node.0);
    }
    for node in cluster.ids() {
        install(&mut cluster, &mut ledger, node, &earlier());
        write_through(&cluster, node, 3 + node.0);
    }
    load(&mut ledger, 100);
    ledger.await_outcomes();
    assert_eq!((ledger.unknown.len(), ledger.rejected.len()), (0, 0), "{}", cluster.all_log_tails());
    assert!(ledger.check(&cluster, &cluster.ids()) >= 100);
    assert_eq!(output_of(&mut command(&cluster, "read --shard 1 --timeout 60")), "1\n2\n3\n4\n5\n6\n");
}

#[test]
fn slow_over_every_link() {
    for links in [&[LinkKind::Tcp][..], &[LinkKind::Udp], &[LinkKind::Udp, LinkKind::Tcp]] {
        upgrade_and_go_back(links, false, 1000);
    }
}

#[test]
fn slow_with_tls() {
    if release_has("cert") {
        upgrade_and_go_back(&[LinkKind::Tcp], true, 200);
        upgrade_and_go_back(&[LinkKind::Udp], true, 200);
    }
}
