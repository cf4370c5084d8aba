//! Members that change while the cluster serves: an operator's stories.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use plimsoll::client::Client;
use plimsoll::client::overview::Overview;
use plimsoll::config::{LinkKind, MemberRole};
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::node::Config;
use plimsoll::types::{ChangeStatus, MemberChange, NodeId, NodeSet, ShardId};
use plimsoll::wire::hello::Versions;
use rustix::process::Signal;

use crate::ledger::Ledger;
use crate::{PATIENCE, metrics};
use crate::{assert_done, binary, cluster, run_documented, small, stable};

fn run_with(config: &Path, command: &str) {
    assert_done(&run_documented(binary(), command, &[("/etc/plimsoll/", config)]));
}

fn voters(cluster: &Cluster, shard: ShardId) -> NodeSet {
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let (_, found) = client.members(shard, PATIENCE).unwrap();
    assert!(found.is_settled, "{found:?}");
    found.voters
}

fn set_voters(config: &Path, ids: &[&str]) {
    assert_done(
        &Command::new(binary()).args(["members", "set"]).args(ids).arg("--config").arg(config).output().unwrap(),
    );
}

/// Sends SIGHUP, and waits for this answer in the node's log.
pub(crate) fn reload(cluster: &mut Cluster, id: NodeId, answer: &str) {
    cluster.signal(id, Signal::HUP).unwrap();
    crate::wait_for(answer, || cluster.log(id).contains(answer));
}

/// Node 2 runs alone, and is never restarted. It learns one node that dials it and one that it dials, the latter first
/// at a wrong address. The client is opened with the address of node 2.
fn grow_from_one(name: &str, options: &ClusterOptions) {
    let mut cluster = cluster(name, &ClusterOptions { shards: 2, ..options.clone() });
    let (ids, first) = (cluster.ids(), NodeId(2));
    let whole = cluster.config(first).clone();
    cluster.reconfigure(first, |config| config.members.retain(|member| member.id == 2)).unwrap();
    let outdated = cluster.directory().join("outdated.toml");
    fs::copy(cluster.config_path(first), &outdated).unwrap();
    cluster.start(first).unwrap();
    let mut client = None;
    crate::wait_for("node 2 serves", || {
        client = Client::connect(cluster.config(first).client_options()).ok();
        client.is_some()
    });
    let mut client = client.unwrap();
    assert_eq!(client.members(ShardId(0), PATIENCE).unwrap().0, first);

    let mistype = |config: &mut Config| {
        config.clone_from(&whole);
        config.members[2].peer = format!("127.0.0.9:{}", whole.members[2].peer.port()).parse().unwrap();
    };
    cluster.reconfigure(first, mistype).unwrap();
    reload(&mut cluster, first, "loaded the addresses of node 1 and node 3");
    cluster.reconfigure(first, |config| config.clone_from(&whole)).unwrap();
    reload(&mut cluster, first, "loaded the addresses of node 3");
    for id in [ids[0], ids[2]] {
        cluster.start(id).unwrap();
    }
    set_voters(&outdated, &["1", "2", "3"]);
    let mut read = Command::new(binary());
    assert_done(&read.args(["read", "--stale", "--node", "3", "--config"]).arg(&outdated).output().unwrap());
    if options.admin {
        let page = metrics::get(&cluster, first, "/metrics").2;
        assert!(page.contains("peer=\"1\"") && page.contains("peer=\"3\""), "{page}");
    }
    set_voters(cluster.config_path(first), &["1", "3"]);
    assert_ne!(client.members(ShardId(0), PATIENCE).unwrap().0, first, "the running client follows to a new node");
}

#[test]
fn one_node_grows_without_a_restart() {
    grow_from_one("grow-tcp", &ClusterOptions { links: vec![LinkKind::Tcp], admin: true, sealed: false, ..stable() });
}

#[test]
fn one_node_grows_without_a_restart_over_encrypted_udp() {
    grow_from_one("grow-udp", &ClusterOptions { links: vec![LinkKind::Udp], sealed: true, ..stable() });
}

#[test]
fn new_voters_are_added_only_once_they_reach_each_other() {
    let mut cluster = cluster("new-links", &stable());
    let first = NodeId(1);
    let whole = cluster.ids().iter().map(|&id| cluster.config(id).clone()).collect::<Vec<_>>();
    let forget_peers = |config: &mut Config| {
        config.members.truncate(1);
        config.dpdk.peers.clear();
    };
    let correct_addresses = |config: &mut Config| {
        let own = &whole[config.node as usize - 1];
        config.members.clone_from(&own.members);
        config.dpdk.peers.clone_from(&own.dpdk.peers);
    };
    cluster.reconfigure(first, forget_peers).unwrap();
    cluster.start(first).unwrap();
    crate::wait_for("node 1 serves", || Client::connect(cluster.config(first).client_options()).is_ok());
    assert_eq!(voters(&cluster, ShardId(0)).len(), 1);
    cluster.reconfigure(first, correct_addresses).unwrap();
    reload(&mut cluster, first, "loaded the addresses");
    for (id, other) in [(NodeId(2), 2), (NodeId(3), 1)] {
        let mistype = |config: &mut Config| {
            let member = &mut config.members[other];
            member.peer = format!("127.0.0.9:{}", member.peer.port()).parse().unwrap();
            for peer in config.dpdk.peers.iter_mut().filter(|peer| peer.id == member.id) {
                peer.address = (peer.address.to_bits() + 100).into();
            }
        };
        cluster.reconfigure(id, mistype).unwrap();
        cluster.start(id).unwrap();
    }
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let [one, two, three] = [1, 2, 3].map(|id| NodeSet::from_iter([NodeId(id)]));
    crate::wait_for("the links to node 1", || {
        let overview = Overview::collect(&mut client, 0..1, PATIENCE);
        overview.missing_link(two, three).is_some() && overview.missing_link(two.union(three), one).is_none()
    });
    let mut add = Command::new(binary());
    add.args(["members", "add", "2", "3", "--within", "2s", "--config"]).arg(cluster.config_path(first));
    let output = add.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("the new voter 2 has no link to node 3"), "{errors}");
    assert_eq!(voters(&cluster, ShardId(0)).len(), 1);

    for id in [NodeId(2), NodeId(3)] {
        cluster.reconfigure(id, correct_addresses).unwrap();
        reload(&mut cluster, id, "loaded the addresses");
    }
    set_voters(cluster.config_path(first), &["1", "2", "3"]);
}

#[test]
fn a_disk_died() {
    let mut cluster = cluster("disk-died", &ClusterOptions { shards: 3, ..stable() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let (other, lost) = (NodeId(1), NodeId(3));
    let mut ledger = Ledger::open(&cluster, 0);
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 100);
    cluster.kill(lost).unwrap();
    fs::remove_dir_all(&cluster.config(lost).data_dir).unwrap();
    cluster.start(lost).unwrap();

    let config = cluster.config_path(other).to_owned();
    std::thread::scope(|scope| {
        let replace = scope.spawn(|| run_with(&config, "plimsoll members replace 3"));
        ledger.load(4, |_| replace.is_finished());
        replace.join().unwrap();
    });
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 200);
    ledger.await_outcomes();
    let ids = cluster.ids();
    for shard in (0..3).map(ShardId) {
        assert_eq!(voters(&cluster, shard), ids.iter().copied().collect());
    }
    assert!(ledger.check(&cluster, &ids) >= 200, "all three copies are complete");
    // The new disk counts: the cluster serves with it and one other node.
    cluster.kill(other).unwrap();
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 300);
    ledger.await_outcomes();
}

/// Three nodes become five and then three others, while a client submits. Each step kills the leader of shard 0 once.
/// The client is opened with the addresses of the first three nodes.
#[test]
fn the_cluster_grew() {
    let mut cluster = cluster("grew", &ClusterOptions { nodes: 5, shards: 3, ..stable() });
    let ids = cluster.ids();
    let (first, new) = ids.split_at(3);
    let whole = ids.iter().map(|&id| cluster.config(id).clone()).collect::<Vec<_>>();
    for &id in first {
        let shorten = |config: &mut Config| {
            config.members.truncate(3);
            config.dpdk.peers.retain(|peer| peer.id <= 3);
        };
        cluster.reconfigure(id, shorten).unwrap();
        cluster.start(id).unwrap();
    }
    let mut ledger = Ledger::open(&cluster, 0);
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 100);
    for &id in first {
        cluster.reconfigure(id, |config| config.clone_from(&whole[id.0 as usize - 1])).unwrap();
        reload(&mut cluster, id, "loaded the addresses of node 4 and node 5");
    }
    for &id in new {
        cluster.start(id).unwrap();
    }
    for &id in new {
        crate::wait_for("the new node runs", || {
            Client::connect(cluster.client_options()).unwrap().status(id, ShardId(0), PATIENCE).is_ok()
        });
    }
    let config = cluster.config_path(ids[4]).to_owned();
    for (command, target) in [("plimsoll members add 4 5", &ids[..]), ("plimsoll members remove 1 2", &ids[2..])] {
        let leader = Client::connect(cluster.client_options()).unwrap().members(ShardId(0), PATIENCE).unwrap().0;
        std::thread::scope(|scope| {
            let change = scope.spawn(|| run_with(&config, command));
            cluster.kill(leader).unwrap();
            cluster.start(leader).unwrap();
            ledger.load(4, |_| change.is_finished());
            change.join().unwrap();
        });
        for shard in (0..3).map(ShardId) {
            assert_eq!(voters(&cluster, shard), target.iter().copied().collect());
        }
    }
    // Only nodes that the client was not opened with are left.
    for &id in first {
        cluster.kill(id).unwrap();
    }
    let acknowledged = ledger.acknowledged.len();
    ledger.load(4, |ledger| ledger.acknowledged.len() >= acknowledged + 100);
    ledger.await_outcomes();
    cluster.start(ids[2]).unwrap();
    assert!(ledger.check(&cluster, &ids[2..]) >= 200);
}

#[test]
fn a_learner_is_promoted() {
    let tune = |config: &mut Config| {
        relax_timeouts(config);
        config.members[2].role = MemberRole::Learner;
    };
    let mut cluster = cluster("promoted", &ClusterOptions { shards: 2, tune, ..small() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let config = cluster.config_path(NodeId(1));
    let run = |arguments: &str| {
        let mut command = Command::new(binary());
        command.arg("members").args(arguments.split(' ')).args(["--json", "--config"]).arg(config);
        let output = command.output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        (output.status.code(), serde_json::from_str(&printed).unwrap_or(serde_json::Value::String(printed)))
    };
    let changed = |voters: &[u32], learners: &[u32]| {
        (Some(0), serde_json::json!({ "voters": voters, "learners": learners, "complete": true }))
    };
    let (_, listed) = run("list");
    assert_eq!(listed["members"][2]["shards"], serde_json::json!({ "learner": 2 }), "{listed}");
    let own = Versions::OWN;
    let wire = serde_json::json!([own.wire_min, own.wire_max]);
    assert_eq!(listed["members"][2]["versions"]["wire"], wire, "{listed}");
    assert_eq!(run("promote 3"), changed(&[1, 2, 3], &[]));
    assert_eq!(run("promote 3"), changed(&[1, 2, 3], &[]), "a repeated command succeeds");
    assert_eq!(run("set 1 2 --learners 3"), changed(&[1, 2], &[3]));
}

/// A command that was interrupted after its first shard.
#[test]
fn an_interrupted_change_reaches_all_shards() {
    let mut cluster = cluster("interrupted", &ClusterOptions { shards: 3, ..stable() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let others: NodeSet = [1, 2].map(NodeId).into_iter().collect();
    let is_complete = |client: &mut Client, shard| {
        client.members(shard, PATIENCE).is_ok_and(|(_, found)| found.is_settled && found.voters == others)
    };
    crate::wait_for("shard 0 changes", || {
        client.align_members(ShardId(0), others, NodeSet::default(), PATIENCE).unwrap()
    });
    assert!(!is_complete(&mut client, ShardId(2)), "nobody has asked for that yet");
    for shard in [1, 2].map(ShardId) {
        crate::wait_for("the other shards follow", || is_complete(&mut client, shard));
    }
}

/// Runs `plimsoll members` with the configuration of node 1. Returns whether it has succeeded, and all its output.
fn members(cluster: &Cluster, arguments: &str) -> (bool, String) {
    let mut command = Command::new(binary());
    command.arg("members").args(arguments.split(' ')).args(["--timeout", "3", "--config"]);
    let output = command.arg(cluster.config_path(NodeId(1))).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Starts three nodes with two shards. Node 3 then loses its disk, and is configured to join.
fn with_a_lost_disk(name: &str) -> Cluster {
    let mut cluster = cluster(name, &ClusterOptions { shards: 2, ..stable() });
    cluster.start_all().unwrap();
    Ledger::open(&cluster, 0).load(4, |ledger| ledger.acknowledged.len() >= 10);
    cluster.kill(NodeId(3)).unwrap();
    fs::remove_dir_all(&cluster.config(NodeId(3)).data_dir).unwrap();
    cluster
}

fn await_status(cluster: &Cluster, what: &str, is_reached: impl Fn(ChangeStatus) -> bool) {
    let mut client = Client::connect(cluster.client_options()).unwrap();
    for shard in [0, 1].map(ShardId) {
        crate::wait_for(what, || client.change_status(shard, PATIENCE).is_ok_and(&is_reached));
    }
}

#[test]
fn mistaken_commands_after_a_lost_disk_are_refused_and_name_the_node() {
    let mut cluster = with_a_lost_disk("mistaken");
    let assert_refused = |cluster: &Cluster, arguments, why| {
        let (has_succeeded, output) = members(cluster, arguments);
        assert!(!has_succeeded && output.contains(why), "{arguments}: {output}");
    };
    await_status(&cluster, "the leaders miss node 3", |status| status.silent.contains(NodeId(3)));
    assert_refused(&cluster, "set 1 3", "node 3 does not answer");
    cluster.start(NodeId(3)).unwrap();
    await_status(&cluster, "the leaders see the new directory", |status| status.strangers.contains(NodeId(3)));
    for arguments in ["replace 2", "set 1 3", "set 1 2 3"] {
        assert_refused(&cluster, arguments, "plimsoll members replace 3");
    }
    Ledger::open(&cluster, 1).load(4, |ledger| ledger.acknowledged.len() >= 10);
    assert_refused(&cluster, "set 1 1 2", "node 1 is named twice");
    for expected in ["the voters are 1, 2", "the voters are 1, 2; nothing had to change"] {
        let (has_succeeded, output) = members(&cluster, "set 1 2");
        assert_eq!((has_succeeded, output.lines().next()), (true, Some(expected)));
    }
    assert_refused(&cluster, "replace 3", "node 3 is no member");
    assert_eq!(voters(&cluster, ShardId(0)).len(), 2);
}

/// Regression: the command reported a refusal, although shard 0 had begun the change.
#[test]
fn change_that_has_begun_is_not_reported_as_refused() {
    let mut cluster = cluster("begun", &ClusterOptions { shards: 2, ..stable() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let change = MemberChange::Set { voters: [1, 3].map(NodeId).into_iter().collect(), learners: NodeSet::default() };
    // A leader takes a paused node for alive until it has missed its answers.
    crate::wait_for("shard 0 begins the change", || {
        cluster.signal(NodeId(3), Signal::CONT).unwrap();
        if client.transfer(ShardId(0), NodeId(1), PATIENCE).is_err() {
            return false;
        }
        await_status(&cluster, "all nodes answer", |status| status.absent().is_empty());
        cluster.signal(NodeId(3), Signal::STOP).unwrap();
        client.change_members(ShardId(0), change, Duration::from_secs(3)).is_ok_and(|status| status.refusal.is_none())
    });
    cluster.kill(NodeId(3)).unwrap();
    crate::wait_for("shard 1 misses node 3", || {
        client.change_status(ShardId(1), PATIENCE).is_ok_and(|status| status.silent.contains(NodeId(3)))
    });
    let (has_succeeded, output) = members(&cluster, "set 1 3 --within 1");
    assert!(!has_succeeded && !output.contains("the change is refused"), "{output}");
}

#[test]
fn replacement_says_why_it_waits() {
    let cluster = with_a_lost_disk("waiting");
    let mut command = Command::new(binary());
    command.args(["members", "replace", "3", "--config"]).arg(cluster.config_path(NodeId(1)));
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let said = BufReader::new(child.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(said.contains("waiting up to") && said.contains("--within"), "{said}");
}

/// The command has reached only shard 0, before the node was started.
#[test]
fn an_interrupted_replacement_finishes_by_itself() {
    let mut cluster = with_a_lost_disk("replaced");
    let mut client = Client::connect(cluster.client_options()).unwrap();
    crate::wait_for("shard 0 accepts the change", || {
        let answer = client.change_members(ShardId(0), MemberChange::Replace(NodeId(3)), PATIENCE);
        answer.is_ok_and(|status| status.refusal.is_none())
    });
    // These records commit after the mark, so any later leader has it.
    Ledger::open(&cluster, 1).load(4, |ledger| ledger.acknowledged.len() >= 10);
    let (leader, waiting) = client.members(ShardId(0), PATIENCE).unwrap();
    assert_eq!((waiting.voters.len(), waiting.is_settled), (3, false), "the node votes until its new disk connects");
    cluster.kill(leader).unwrap();
    cluster.start(leader).unwrap();
    cluster.start(NodeId(3)).unwrap();
    await_status(&cluster, "the new disk counts", |status| status.is_settled && status.absent().is_empty());
    cluster.kill(NodeId(2)).unwrap();
    for shard in [0, 1].map(ShardId) {
        client.read_index(shard, PATIENCE).unwrap();
    }
}

#[test]
fn a_joining_node_with_other_settings_is_rejected() {
    let mut cluster = with_a_lost_disk("other-settings");
    cluster.reconfigure(NodeId(3), |config| config.engine.streams = true).unwrap();
    cluster.start(NodeId(3)).unwrap();
    crate::wait_for("it reports the settings", || cluster.log(NodeId(3)).contains("engine.streams = true here"));
    let (has_succeeded, output) = members(&cluster, "replace 3 --within 1");
    assert!(!has_succeeded, "{output}");
}
