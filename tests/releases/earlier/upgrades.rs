//! Upgrades of a running cluster and the way back, one node after the other, while clients of both versions use it.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::node::Config;
use plimsoll::types::{Index, NodeId};

use crate::configuration::remove_later_keys;
use crate::fixture::{Kind, assert_records, output_of};
use crate::ledger::Ledger;
use crate::levels::{assert_old_level, await_new_level, command_on, hold, unhold};
use crate::operator::{documented_commands, follow};
use crate::support::{KillOnDrop, wait_for};
use crate::{OLDEST_RELEASE, cluster, earlier, today};

/// Records that today's client commits after each restart, in the gate and in the long tests.
const FEW_RECORDS: usize = 100;
const MANY_RECORDS: usize = 1000;

/// A command of the release on shard 1, killed if the test fails.
struct RunningCommand {
    child: KillOnDrop,
    output: PathBuf,
}

impl RunningCommand {
    fn start(cluster: &Cluster, name: &str, options: &str) -> RunningCommand {
        let output = cluster.directory().join(name);
        let file = File::create(&output).unwrap();
        let mut command = command_on(&earlier(), cluster, NodeId(1), &format!("{name} --shard 1 {options}"));
        command.stdin(Stdio::piped()).stdout(file.try_clone().unwrap()).stderr(file);
        RunningCommand { child: KillOnDrop(command.spawn().unwrap()), output }
    }

    fn printed(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }
}

/// A cluster with clients. Today's client loads shard 0. The release's commands append a line to shard 1 at each
/// restart and read it, and may be the writer of shard 2.
struct Upgrade {
    ledger: Ledger,
    appender: RunningCommand,
    reader: RunningCommand,
    cluster: Cluster,
    records_per_restart: usize,
    /// The index from which shard 1 has only `lines`.
    first_line: Index,
    lines: String,
    /// The lines of the writer of shard 2. `None` while there is no writer.
    written: Option<String>,
}

impl Upgrade {
    /// Starts the nodes with the release, and begins the load.
    fn begin(mut cluster: Cluster, records_per_restart: usize) -> Upgrade {
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap();
        let mut ledger = Ledger::open(&cluster, 0);
        ledger.from = end_of_fixture(&cluster, 0);
        let first_line = end_of_fixture(&cluster, 1);
        let mut upgrade = Upgrade {
            ledger,
            appender: RunningCommand::start(&cluster, "append", "--timeout 60"),
            reader: RunningCommand::start(&cluster, "read", &format!("--timeout 60 --follow --from {first_line}")),
            cluster,
            records_per_restart,
            first_line,
            lines: String::new(),
            written: None,
        };
        upgrade.use_node(NodeId(1));
        upgrade
    }

    /// Gives the nodes another version as the changelog says, under load.
    fn install(&mut self, nodes: &[u32], program: &Path) {
        for node in nodes.iter().copied().map(NodeId) {
            let line = format!("restart {}\n", self.lines.lines().count());
            self.appender.child.stdin.as_mut().unwrap().write_all(line.as_bytes()).unwrap();
            self.lines += &line;
            for command in documented_commands("Upgrade steps") {
                if command.starts_with("apt install ") {
                    self.cluster.set_program(program);
                } else {
                    follow(&mut self.cluster, &mut self.ledger, node, command);
                }
            }
            self.use_node(node);
        }
    }

    /// Commits further records. New processes of the release read from a node, and write with its configuration.
    fn use_node(&mut self, node: NodeId) {
        let goal = self.ledger.acknowledged.len() + self.records_per_restart;
        self.ledger.load(4, |ledger| ledger.acknowledged.len() >= goal || !ledger.rejected.is_empty());
        let mut read = self.release_command(node, &format!("read --shard 1 --node {node} --from {}", self.first_line));
        wait_for("the release reads all lines", || read.output().unwrap().stdout == self.lines.as_bytes());

        let mut append = self.release_command(node, "append --resume --shard 2 --input written");
        let Some(written) = &mut self.written else { return };
        let count = written.lines().count() + 1;
        *written += &format!("{count}\n");
        fs::write(self.cluster.directory().join("written"), written).unwrap();
        let printed = output_of(&mut append);
        assert!(printed.starts_with(&format!("records in shard 2: {count}, of which 1 are new")), "{printed}");
    }

    fn release_command(&self, node: NodeId, arguments: &str) -> Command {
        command_on(&earlier(), &self.cluster, node, &format!("{arguments} --timeout 60"))
    }

    /// Upgrades all nodes, with a hold on each.
    fn upgrade_with_holds(&mut self) {
        for node in self.cluster.ids() {
            hold(&self.cluster, node);
            self.install(&[node.0], today());
            assert_old_level(&self.cluster);
        }
    }

    /// Takes the upgrade back, repeats it, and lets the cluster rise to today's level. Then audits all records.
    fn go_back_and_rise(mut self) -> Cluster {
        self.install(&[3, 2, 1], &earlier());
        self.install(&[1, 2, 3], today());
        for node in self.cluster.ids() {
            assert_old_level(&self.cluster);
            unhold(&self.cluster, node);
        }
        await_new_level(&self.cluster);
        self.install(&[1], today());
        self.audit()
    }

    /// Checks that no client has noticed the restarts, and that every node has every acknowledged record.
    fn audit(mut self) -> Cluster {
        let Upgrade { ledger, cluster, .. } = &mut self;
        ledger.await_outcomes();
        assert_eq!((ledger.unknown.len(), ledger.rejected.len()), (0, 0), "{}", cluster.all_log_tails());
        assert_eq!(ledger.check(cluster, &cluster.ids()), ledger.acknowledged.len());

        // The wait closes the appender's input.
        assert_eq!(self.appender.child.wait().unwrap().code(), Some(0), "{}", self.appender.printed());
        wait_for("the reader prints all lines", || self.reader.printed().len() >= self.lines.len());
        assert_eq!(self.reader.printed(), self.lines);
        for node in self.cluster.ids() {
            let read =
                |arguments: &str| output_of(&mut self.release_command(node, &format!("{arguments} --node {node}")));
            assert_eq!(read(&format!("read --shard 1 --from {}", self.first_line)), self.lines);
            if let Some(written) = &self.written {
                assert_eq!(&read("read --shard 2"), written);
            }
        }
        self.cluster
    }
}

/// Returns the index after the last record that a shard had in its fixture, or the first index without a fixture.
fn end_of_fixture(cluster: &Cluster, shard: u32) -> Index {
    let records = fs::read_to_string(cluster.directory().join(format!("records-{shard}"))).unwrap_or_default();
    let last = records.lines().last().map_or(0, |line| line.split(' ').next().unwrap().parse().unwrap());
    Index(last + 1)
}

fn tune(config: &mut Config) {
    relax_timeouts(config);
    config.raft.balance_leaders = true;
}

fn new_cluster(links: &[LinkKind], sealed: bool) -> Cluster {
    let small = ClusterOptions { shards: 3, segment_mib: 16, chunks: 8, tune, ..ClusterOptions::default() };
    cluster(&earlier(), &ClusterOptions { links: links.to_vec(), sealed, ..small })
}

fn upgrade_new_cluster(links: &[LinkKind], sealed: bool, records_per_restart: usize) {
    let mut upgrade = Upgrade::begin(new_cluster(links, sealed), records_per_restart);
    upgrade.written = Some(String::new());
    upgrade.upgrade_with_holds();
    upgrade.go_back_and_rise();
}

/// A hold for 0.1.2 refuses changes of charters. It ends with the upgrade of its node.
fn upgrade_held_cluster(links: &[LinkKind], records_per_restart: usize) {
    let mut cluster = new_cluster(links, false);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    for node in cluster.ids() {
        output_of(&mut command_on(&earlier(), &cluster, node, "way-back hold 0.1.2"));
    }
    for node in cluster.ids() {
        cluster.kill(node).unwrap();
    }
    let mut upgrade = Upgrade::begin(cluster, records_per_restart);
    upgrade.written = Some(String::new());
    let mut charter = upgrade.release_command(NodeId(1), "charter --shard 1 --reclaim saved");
    let refusal = String::from_utf8(charter.output().unwrap().stderr).unwrap();
    assert!(refusal.contains("way back"), "{refusal}");
    upgrade.upgrade_with_holds();
    output_of(&mut charter);
    upgrade.go_back_and_rise();
}

fn upgrade_oldest_fixture(links: &[LinkKind], records_per_restart: usize) {
    let mut cluster = Kind::Records.unpack(&earlier(), &Kind::Records.archive(OLDEST_RELEASE), "fixture");
    for node in cluster.ids() {
        let make_room = |config: &mut Config| {
            tune(config);
            config.links = links.to_vec();
            config.log.capacity_mib = Some(4096);
        };
        cluster.reconfigure(node, make_room).unwrap();
    }
    remove_later_keys(&cluster);
    let mut upgrade = Upgrade::begin(cluster, records_per_restart);
    upgrade.upgrade_with_holds();
    assert_records(&upgrade.go_back_and_rise());
}

#[test]
fn cluster_of_the_release_upgrades_and_goes_back() {
    upgrade_new_cluster(&[LinkKind::Tcp], false, FEW_RECORDS);
}

#[test]
fn cluster_with_a_hold_for_an_earlier_release_upgrades_and_goes_back() {
    upgrade_held_cluster(&[LinkKind::Tcp], FEW_RECORDS);
}

#[test]
fn oldest_fixture_upgrades_and_goes_back_after_a_run_of_the_release() {
    upgrade_oldest_fixture(&[LinkKind::Tcp], FEW_RECORDS);
}

#[test]
fn member_of_the_release_keeps_the_way_back_open_without_a_hold() {
    let mut upgrade = Upgrade::begin(new_cluster(&[LinkKind::Tcp], false), FEW_RECORDS);
    upgrade.written = Some(String::new());
    upgrade.install(&[1, 2], today());
    assert_old_level(&upgrade.cluster);
    upgrade.install(&[1], &earlier());
    upgrade.install(&[3, 1], today());
    await_new_level(&upgrade.cluster);
    upgrade.use_node(NodeId(2));
    upgrade.audit();
}

#[test]
fn slow_over_every_link() {
    for links in [&[LinkKind::Tcp][..], &[LinkKind::Udp], &[LinkKind::Udp, LinkKind::Tcp]] {
        upgrade_new_cluster(links, false, MANY_RECORDS);
    }
}

#[test]
fn slow_with_tls() {
    upgrade_new_cluster(&[LinkKind::Tcp], true, 2 * FEW_RECORDS);
    upgrade_new_cluster(&[LinkKind::Udp], true, 2 * FEW_RECORDS);
}

#[test]
fn slow_from_a_hold_and_from_the_oldest_fixture() {
    upgrade_held_cluster(&[LinkKind::Udp], MANY_RECORDS);
    upgrade_oldest_fixture(&[LinkKind::Udp], MANY_RECORDS);
}
