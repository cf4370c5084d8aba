//! An operator's routine: waiting between restarts, slips with members, restores and starts.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::process::{Command, Output, Stdio};

use plimsoll::client::Client;
use plimsoll::config::{Config, TopicConfig};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{NodeId, ShardId};

use crate::health::{await_findings, await_page, run, started};
use crate::ledger::Ledger;
use crate::support::{KillOnDrop, has_program};
use crate::{PATIENCE, assert_done, binary, cluster, stable, wait_for};

const ONE: NodeId = NodeId(1);

#[track_caller]
fn assert_says(output: &Output, code: i32, text: &str) {
    let said = String::from_utf8([&output.stdout[..], &output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && said.contains(text), "{:?}: {said}", output.status);
}

#[test]
fn wait_returns_only_when_the_restarted_node_has_all_entries() {
    let mut cluster = started("wait", stable());
    cluster.kill(NodeId(3)).unwrap();
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| 1 << 16);
    ledger.load(16, |ledger| ledger.acknowledged.len() >= 500);
    ledger.await_outcomes();
    let last = ledger.commit_last();
    assert_says(&run(&cluster, &["wait", "--within", "0"]), 1, "node 3 does not answer");
    assert_says(&run(&cluster, &["wait", "--within", "0", "--except", "3"]), 1, "one more failure");
    await_page(&cluster, ONE, "/overview.json", 200, r#""node":3,"since":"#);
    cluster.start(NodeId(3)).unwrap();
    assert_says(&run(&cluster, &["wait"]), 0, "any one may stop");
    assert!(ledger.client.status(NodeId(3), ShardId(0), PATIENCE).unwrap().durable >= last);
    assert_says(&run(&cluster, &["wait", "--except", "3"]), 1, "has 2 of the 3 voters");
}

#[test]
fn status_names_a_node_that_reserves_too_few_shards_for_its_topics() {
    let mut cluster = cluster("too-few", &ClusterOptions { nodes: 1, shards: 4, kafka_shards: 3, ..stable() });
    let topic = TopicConfig { partitions: 2, ..TopicConfig::default() };
    cluster.reconfigure(ONE, |config| drop(config.kafka.topics.insert("orders".to_owned(), topic))).unwrap();
    cluster.start_all().unwrap();
    let catalog = || String::from_utf8_lossy(&run(&cluster, &["read", "--shard", "3"]).stdout).into_owned();
    wait_for("the gateway creates the topic", || catalog().contains("orders"));
    cluster.kill(ONE).unwrap();
    cluster.reconfigure(ONE, |config| config.kafka.topics.clear()).unwrap();
    cluster.reconfigure(ONE, |config| config.kafka.shards = 2).unwrap();
    cluster.start_all().unwrap();
    await_findings(&cluster, &[("kafka_shards_differ", &[1])]);
}

#[test]
fn removal_of_a_running_voter_names_the_silent_one() {
    let mut cluster = started("wrong-voter", ClusterOptions { nodes: 4, ..stable() });
    cluster.kill(NodeId(4)).unwrap();
    assert_says(&run(&cluster, &["members", "remove", "3"]), 0, "keeps voters that do not answer: 4");
}

#[test]
fn slip_on_a_terminal_is_asked_about_and_a_removed_node_is_not_missed() {
    if !has_program("python3") {
        return;
    }
    let mut cluster = started("slip", ClusterOptions { nodes: 4, ..stable() });
    let typist = "import os, pty, sys\npid, terminal = pty.fork()\nif pid == 0: os.execv(sys.argv[1], sys.argv[1:])\n\
                  seen = b''\nwhile b'[y/N]' not in seen: seen += os.read(terminal, 999)\n\
                  os.write(terminal, b'n\\n'); print(seen.decode())\nsys.exit(os.waitstatus_to_exitcode(os.wait()[1]))";
    let mut on_terminal = Command::new("python3");
    on_terminal
        .args(["-c", typist])
        .arg(binary())
        .args(["members", "set", "4", "--config"])
        .arg(cluster.config_path(ONE));
    assert_says(&on_terminal.output().unwrap(), 2, "this removes the nodes 1, 2, 3");
    assert_says(&run(&cluster, &["members", "remove", "1,2,3,4"]), 2, "no voter would be left");
    assert_says(&run(&cluster, &["members", "set", "1,2,3"]), 0, "this removes node 4");
    cluster.kill(NodeId(4)).unwrap();
    assert!(await_findings(&cluster, &[]).1["verdict"].as_str().unwrap().contains("3 of 3 nodes"));
    assert_says(&run(&cluster, &["members", "remove", "3"]), 0, "survives 0 failures instead of 1");
    assert_says(&run(&cluster, &["wait"]), 1, "has 2 of the 3 voters");
    assert_says(&run(&cluster, &["members", "add", "3", "--learner"]), 0, "the voters are 1, 2; copies on 3");
}

#[test]
fn waiting_change_of_members_yields_to_a_later_one() {
    let mut cluster = started("two-changes", ClusterOptions { nodes: 4, ..stable() });
    assert_done(&run(&cluster, &["members", "remove", "4"]));
    cluster.kill(NodeId(4)).unwrap();
    let mut add = Command::new(binary());
    add.args(["members", "add", "4", "--config"]).arg(cluster.config_path(ONE));
    let mut add = KillOnDrop(add.stderr(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(add.stderr.take().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().contains("waiting up to"));
    assert_says(&run(&cluster, &["members", "set", "1,2,3", "--within", "30"]), 0, "the voters are 1, 2, 3");
    wait_for("the first command ends", || add.try_wait().unwrap().is_some());
    assert!(lines.next().unwrap().unwrap().contains("another command has changed the members"));
    let (_, members) = Client::connect(cluster.client_options()).unwrap().members(ShardId(0), PATIENCE).unwrap();
    assert_eq!(members.all().len(), 3);
}

#[test]
fn reload_refuses_addresses_at_which_no_majority_answers() {
    let mut cluster = started("typos", stable());
    let reload_with_typo = |cluster: &mut Cluster, member: usize| {
        let typo = |config: &mut Config| {
            config.members[member].client = config.members[member].client.with_port(member as u16)
        };
        cluster.reconfigure(ONE, typo).unwrap();
        run(cluster, &["reload"])
    };
    let sound = cluster.config(ONE).clone();
    assert_says(&reload_with_typo(&mut cluster, 1), 0, "warning: node 2 answers at");
    cluster.reconfigure(ONE, |config| *config = Config { shards: sound.shards + 1, ..sound.clone() }).unwrap();
    assert_says(&run(&cluster, &["reload"]), 0, "shards is fixed");
    cluster.reconfigure(ONE, |config| config.members[1].client = config.members[1].client.with_port(1)).unwrap();
    assert_says(&reload_with_typo(&mut cluster, 2), 1, "without a majority");
}

#[test]
fn restore_adds_no_shards_after_the_catalog_of_kafka() {
    let shape = ClusterOptions { nodes: 1, shards: 3, kafka_shards: 2, ..stable() };
    let mut old = cluster("catalog", &shape);
    let topic = TopicConfig { partitions: 1, ..TopicConfig::default() };
    old.reconfigure(ONE, |config| drop(config.kafka.topics.insert("orders".to_owned(), topic))).unwrap();
    old.start_all().unwrap();
    wait_for("the gateway writes its catalog", || !run(&old, &["read", "--shard", "2"]).stdout.is_empty());
    let backup = old.directory().join("backup").display().to_string();
    assert_done(&run(&old, &["backup", &backup]));
    for kafka_shards in [2, 0] {
        let new = cluster("no-catalog", &ClusterOptions { shards: 5, kafka_shards, ..shape.clone() });
        assert_says(&run(&new, &["restore", &backup]), 2, "Kafka's catalog");
    }
}

#[test]
fn restore_reserves_no_shard_with_needed_records() {
    let shape = ClusterOptions { nodes: 1, shards: 1, ..stable() };
    let old = started("needed", shape.clone());
    let new = cluster("reserving", &ClusterOptions { shards: 2, kafka_shards: 2, ..shape });
    let last = Ledger::open(&old, 0).commit_last();
    let restore = |name: &str| {
        let backup = old.directory().join(name).display().to_string();
        assert_done(&run(&old, &["backup", &backup]));
        run(&new, &["restore", &backup, "--dry-run"])
    };
    assert_says(&restore("before"), 2, "reserves shard 0");
    assert_done(&run(&old, &["release", "--shard", "0", "--through", &last.to_string()]));
    assert_done(&restore("after"));
}

#[test]
fn restore_adds_shards_and_names_the_capacity() {
    let plain = ClusterOptions { nodes: 1, shards: 3, segment_mib: 8, capacity_mib: 64, ..stable() };
    let old = started("few-shards", plain.clone());
    let mut ledger = Ledger::with_lengths(&old, 0, |_| 1 << 16);
    ledger.load(16, |ledger| ledger.acknowledged.len() >= 300);
    ledger.await_outcomes();
    let backup = old.directory().join("backup").display().to_string();
    assert_done(&run(&old, &["backup", &backup]));

    let restore = |shape: ClusterOptions, flags: &[&str]| {
        let new = cluster("more-shards", &shape);
        (run(&new, &[&["restore", &backup], flags].concat()), new)
    };
    assert_says(&restore(ClusterOptions { shards: 2, ..plain.clone() }, &[]).0, 2, "drops no shard");
    let (output, short) = restore(ClusterOptions { capacity_mib: 16, ..plain.clone() }, &["--dry-run"]);
    assert_says(&output, 1, "needs a log.capacity_mib of up to ");
    assert!(!short.config(ONE).data_dir.exists());
    let printed = String::from_utf8(output.stdout).unwrap();
    let capacity_mib = printed.split(['o', ';']).find_map(|part| part.trim().parse().ok()).unwrap();

    let (output, mut new) = restore(ClusterOptions { shards: 6, lanes: 2, capacity_mib, ..plain }, &[]);
    assert_says(&output, 0, " from 20");
    new.start_all().unwrap();
    new.await_leaders().unwrap();
    ledger.client = Client::connect(new.client_options()).unwrap();
    assert!(ledger.check(&new, &[ONE]) >= 300);
    let mut added = Ledger::with_lengths(&new, 5, |_| 100);
    added.load(4, |ledger| ledger.acknowledged.len() >= 10);
}

#[test]
fn start_waits_for_a_reader_and_reports_to_an_abstract_socket() {
    let mut cluster = started("reader", ClusterOptions { nodes: 1, ..stable() });
    cluster.kill(ONE).unwrap();
    let lock = File::open(cluster.config(ONE).data_dir.join("lock")).unwrap();
    lock.lock_shared().unwrap();
    let name = cluster.config(ONE).cluster.clone();
    let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    manager.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut node = Command::new(binary());
    node.args(["node", "--config"]).arg(cluster.config_path(ONE)).env("NOTIFY_SOCKET", format!("@{name}"));
    let _node = KillOnDrop(node.stderr(File::create(cluster.directory().join("log")).unwrap()).spawn().unwrap());
    let next = || {
        let mut bytes = [0; 1024];
        let len_bytes = manager.recv(&mut bytes).unwrap();
        String::from_utf8_lossy(&bytes[..len_bytes]).into_owned()
    };
    assert!(next().contains("is being read by `plimsoll backup`"));
    lock.unlock().unwrap();
    assert!(next().starts_with("READY=1\n"));
}

#[test]
fn new_cluster_name_with_a_trailing_space_is_refused() {
    let mut cluster = cluster("space", &ClusterOptions { nodes: 1, ..stable() });
    cluster.reconfigure(ONE, |config| config.cluster.push(' ')).unwrap();
    assert_says(&run(&cluster, &["create"]), 2, "without the spaces");
    assert!(fs::read_dir(&cluster.config(ONE).data_dir).is_err());
}
