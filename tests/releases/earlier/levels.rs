//! The cluster's level: what keeps the release's level, and what a cluster at today's level refuses.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::node::Config;
use plimsoll::types::{NodeId, ShardId};
use plimsoll::{SubmitFate, Takeover};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::engines::{ReleaseEngine, lines_after};
use crate::fixture::{output_of, terminate};
use crate::ledger::Ledger;
use crate::support::{KillOnDrop, PATIENCE, wait_for, wait_for_some};
use crate::teller::Teller;
use crate::{RELEASE_VERSION, cluster, earlier, today};

/// The argument with which `teller` never stops submitting.
const ENDLESS: &str = "1000000000";

/// The commands' words about node 3 while it runs the release in a cluster at today's level.
const EARLIER_NODE: &str =
    "node 3 runs release 0.1.3, but the cluster has the level of release 0.2.0, and rejects it. Upgrade the node";

/// Prepares a command with the configuration of a node.
pub(crate) fn command_on(program: &Path, cluster: &Cluster, node: NodeId, arguments: &str) -> Command {
    let mut command = Command::new(program);
    command.args(arguments.split(' ')).arg("--config").arg(cluster.config_path(node));
    command.current_dir(cluster.directory());
    command
}

/// Returns all that today's command prints, whether it succeeds or not.
fn printed_by(cluster: &Cluster, arguments: &str) -> String {
    let output = command_on(today(), cluster, NodeId(1), arguments).output().unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[track_caller]
fn await_text(cluster: &Cluster, arguments: &str, text: &str) {
    let what = std::fmt::from_fn(|f| write!(f, "{text:?} in: {}", printed_by(cluster, arguments)));
    wait_for(what, || printed_by(cluster, arguments).contains(text));
}

fn hold_command(cluster: &Cluster, node: NodeId) -> Command {
    command_on(today(), cluster, node, &format!("way-back hold {RELEASE_VERSION}"))
}

pub(crate) fn hold(cluster: &Cluster, node: NodeId) {
    output_of(&mut hold_command(cluster, node));
}

pub(crate) fn unhold(cluster: &Cluster, node: NodeId) {
    output_of(&mut command_on(today(), cluster, node, "way-back unhold"));
}

fn forget_engine(cluster: &Cluster, node: NodeId) {
    output_of(&mut command_on(today(), cluster, node, "way-back unhold --engine"));
}

/// Returns the level and the release of the way back that today's `status` reports, once all nodes answer.
fn level_and_way_back(cluster: &Cluster) -> Value {
    let mut status = command_on(today(), cluster, NodeId(1), "status --json");
    wait_for_some("all nodes answer", || {
        let status: Value = serde_json::from_slice(&status.output().unwrap().stdout).ok()?;
        (status["way_back"]["is_known"] == true).then(|| json!([status["level"], status["way_back"]["release"]]))
    })
}

#[track_caller]
pub(crate) fn assert_old_level(cluster: &Cluster) {
    assert_eq!(level_and_way_back(cluster), json!([RELEASE_VERSION, RELEASE_VERSION]), "{}", cluster.all_log_tails());
}

#[track_caller]
pub(crate) fn await_new_level(cluster: &Cluster) {
    let what = std::fmt::from_fn(|f| write!(f, "today's level{}", cluster.all_log_tails()));
    wait_for(what, || level_and_way_back(cluster) == json!([env!("CARGO_PKG_VERSION"), null]));
}

fn stop(cluster: &mut Cluster, node: NodeId) {
    cluster.signal(node, Signal::TERM).unwrap();
    assert_eq!(cluster.wait(node).unwrap().code(), Some(0), "{}", cluster.log_tail(node));
}

fn restart(cluster: &mut Cluster, node: NodeId, program: &Path) {
    stop(cluster, node);
    cluster.set_program(program);
    cluster.start(node).unwrap();
}

fn small(tune: fn(&mut Config)) -> ClusterOptions {
    ClusterOptions { segment_mib: 8, chunks: 8, links: vec![LinkKind::Tcp], tune, ..ClusterOptions::default() }
}

#[test]
fn backup_of_the_release_keeps_its_level_and_is_continued() {
    let with_streams: fn(&mut Config) = |config| {
        relax_timeouts(config);
        config.engine.streams = true;
    };
    for tune in [relax_timeouts, with_streams] {
        let mut cluster = cluster(&earlier(), &small(tune));
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap();
        let output = cluster.directory().join("follow.log");
        let follow = |program: &Path, cluster: &Cluster| {
            let mut follow = command_on(program, cluster, NodeId(1), "backup series --follow --every 100ms");
            KillOnDrop(follow.stderr(fs::File::create(&output).unwrap()).spawn().unwrap())
        };
        let mut follower = follow(&earlier(), &cluster);
        wait_for("a moment", || fs::read_to_string(&output).unwrap().contains("can restore"));
        for node in cluster.ids() {
            restart(&mut cluster, node, today());
            cluster.await_leaders().unwrap();
        }
        // An upgraded node waits three seconds for any backup.
        let upgraded_at = Instant::now();
        wait_for("the end of that wait", || upgraded_at.elapsed().as_secs() >= 5);
        await_text(&cluster, "status", "until no backup of that release reads from");
        assert_old_level(&cluster);
        assert_eq!(terminate(&mut follower), Some(0));
        await_new_level(&cluster);
        let mut follower = follow(today(), &cluster);
        await_text(&cluster, "status", "series beside node 1");
        assert_eq!(terminate(&mut follower), Some(0));
        output_of(Command::new(today()).args(["backup", "--verify"]).arg(cluster.directory().join("series")));
    }
}

#[test]
fn cluster_at_todays_level_refuses_a_hold_and_nodes_of_the_release() {
    let mut cluster = cluster(&earlier(), &small(relax_timeouts));
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    ledger.commit_last();
    for node in cluster.ids() {
        restart(&mut cluster, node, today());
        cluster.await_leaders().unwrap();
    }
    await_new_level(&cluster);
    let node = NodeId(3);
    // The cluster has the new level as soon as any node has it.
    wait_for("the node's own level", || cluster.log(node).contains("so no node can return"));
    assert!(!hold_command(&cluster, node).output().unwrap().status.success());

    restart(&mut cluster, node, &earlier());
    let status = wait_for_some("the release does not start", || cluster.try_wait(node).unwrap());
    assert_eq!(status.code(), Some(2), "{}", cluster.log_tail(node));
    cluster.wait(node).unwrap();

    // With a new directory, the release starts.
    let directory = cluster.config(node).data_dir.clone();
    let aside = directory.with_extension("aside");
    fs::rename(&directory, &aside).unwrap();
    cluster.start(node).unwrap();
    wait_for("the peers refuse the release", || {
        [1, 2].iter().all(|peer| cluster.log(NodeId(*peer)).contains("the cluster has left the level of release 0.1.3"))
    });
    await_text(&cluster, "status", EARLIER_NODE);
    let status = printed_by(&cluster, "status");
    assert!(!status.contains("network") && !status.contains("is empty"), "{status}");
    output_of(&mut command_on(today(), &cluster, NodeId(1), "members remove 3"));
    for command in ["members add 3 --within 0", "members add 3 --learner --within 0"] {
        await_text(&cluster, command, EARLIER_NODE);
    }
    cluster.kill(node).unwrap();
    fs::remove_dir_all(&directory).unwrap();
    fs::rename(&aside, &directory).unwrap();

    cluster.set_program(today());
    cluster.start(node).unwrap();
    output_of(&mut command_on(today(), &cluster, NodeId(1), "members add 3 --within 60"));
    await_new_level(&cluster);
    assert_eq!(ledger.check(&cluster, &cluster.ids()), 2);
}

/// A cluster whose engines have the release's library, and never stop submitting.
struct TellerCluster {
    tellers: Vec<ReleaseEngine>,
    /// The output of the engines that have stopped.
    stopped: Vec<String>,
    cluster: Cluster,
    answers_per_restart: usize,
}

impl TellerCluster {
    fn start(options: &ClusterOptions, answers_per_restart: usize) -> TellerCluster {
        let mut cluster = cluster(&earlier(), options);
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap();
        let tellers = cluster.ids().into_iter().map(|node| ReleaseEngine::teller(&cluster, node, &[ENDLESS])).collect();
        let mut started = TellerCluster { tellers, stopped: Vec::new(), cluster, answers_per_restart };
        started.await_answers();
        started
    }

    fn answers(&mut self) -> usize {
        self.tellers.iter_mut().map(|teller| teller.lines("answered").len()).sum()
    }

    fn await_answers(&mut self) {
        let goal = self.answers() + self.answers_per_restart;
        while self.answers() < goal {
            let before = self.answers();
            wait_for("a further answer", || self.answers() > before);
        }
    }

    /// Gives the nodes another version, while their engines go on.
    fn install(&mut self, nodes: [u32; 3], program: &Path) {
        for node in nodes.map(NodeId) {
            restart(&mut self.cluster, node, program);
            output_of(&mut command_on(program, &self.cluster, node, "wait --within 60"));
            self.await_answers();
        }
    }

    /// Stops the first engine that still has the release's library.
    fn stop_teller(&mut self) {
        self.stopped.push(self.tellers.remove(0).stop());
    }

    /// Checks that every node has each answered transaction once, in the order in which the stopped engines have
    /// applied them. Returns the number of all transactions.
    fn audit(&self) -> u64 {
        let read = |program: &Path, node: NodeId| {
            let arguments = format!("read --transactions --timeout 60 --node {node}");
            Vec::from_iter(
                output_of(&mut command_on(program, &self.cluster, node, &arguments)).lines().map(str::to_owned),
            )
        };
        let all = read(today(), NodeId(1));
        for node in self.cluster.ids() {
            assert!(read(&earlier(), node) == all, "node {node} has other transactions");
        }
        let unique = BTreeSet::from_iter(&all);
        assert_eq!(unique.len(), all.len(), "a transaction is repeated");
        for printed in &self.stopped {
            assert!(all.starts_with(&lines_after(printed, "applied")), "an engine has applied other transactions");
            for answered in lines_after(printed, "answered") {
                assert!(unique.contains(&answered), "transaction {answered} is lost");
            }
        }
        all.len() as u64
    }
}

/// Commits one transaction on whichever engine leads.
fn commit(takeovers: &[&Takeover]) {
    wait_for("a safe transaction", || {
        takeovers.iter().any(|takeover| {
            let stamp = takeover.leading().and_then(|epoch| takeover.submit(ShardId(0), epoch, b"today").ok());
            stamp.is_some_and(|stamp| takeover.wait(stamp, PATIENCE) == SubmitFate::Safe)
        })
    });
}

fn upgrade_with_engines(options: &ClusterOptions, answers_per_restart: usize) {
    let mut run = TellerCluster::start(options, answers_per_restart);
    run.install([1, 2, 3], today());
    assert_old_level(&run.cluster);
    run.install([3, 2, 1], &earlier());
    run.install([1, 2, 3], today());

    let last = NodeId(3);
    let mut tellers = Vec::new();
    for node in [1, 2].map(NodeId) {
        run.stop_teller();
        tellers.push(Teller::attach(&run.cluster, node));
    }
    // An engine that runs cannot be forgotten.
    forget_engine(&run.cluster, last);
    wait_for("the file of the engine", || run.cluster.config(last).data_dir.join("hold-0.1.3-engine").exists());
    assert_old_level(&run.cluster);
    // A node remembers the library of its last engine.
    run.stop_teller();
    restart(&mut run.cluster, last, today());
    run.cluster.await_leaders().unwrap();
    assert_old_level(&run.cluster);

    // The restart puts the hold in force before the engine attaches.
    hold(&run.cluster, last);
    forget_engine(&run.cluster, last);
    restart(&mut run.cluster, last, today());
    tellers.push(Teller::attach(&run.cluster, last));
    commit(&Vec::from_iter(tellers.iter().map(|teller| &teller.takeover)));
    output_of(&mut command_on(today(), &run.cluster, last, "wait --within 60"));
    assert_old_level(&run.cluster);
    unhold(&run.cluster, last);
    await_new_level(&run.cluster);

    let transactions = run.audit();
    for teller in &tellers {
        teller.takeover.confirm_read(PATIENCE).unwrap();
        assert_eq!(teller.count(), transactions);
    }

    tellers.pop();
    assert_engine_is_refused(&run.cluster, tellers, transactions);
}

/// Starts an engine of the release beside node 3 of a cluster at today's level. `tellers` run beside the other nodes.
fn assert_engine_is_refused(cluster: &Cluster, tellers: Vec<Teller>, transactions: u64) {
    const REFUSAL: &str = "node 3 has refused an engine whose library is older than the cluster's level. Rebuild";
    // `status` shows the highest level. An engine that attaches before its own node has risen only loses its lease.
    let has_risen = || cluster.log(NodeId(3)).contains("has the level of release");
    wait_for("the level of node 3", has_risen);
    let mut refused = ReleaseEngine::teller(cluster, NodeId(3), &[ENDLESS]);
    let end = wait_for_some("the end of the engine", || refused.process.try_wait().unwrap());
    let printed = refused.printed();
    assert!(end.code() == Some(1) && printed.contains("run the same build on both ends"), "{printed}");
    assert_eq!(lines_after(&printed, "applied"), [""; 0]);
    await_text(cluster, "status", "node 3 refused");
    for command in ["status", "checkpoint", "checkpoint --node 3"] {
        await_text(cluster, command, REFUSAL);
    }
    drop(tellers);
    await_text(cluster, "status", "engines: node 1 absent, node 2 absent, node 3 refused");
    await_text(cluster, "checkpoint", REFUSAL);

    let successor = Teller::attach(cluster, NodeId(3));
    commit(&[&successor.takeover]);
    successor.takeover.confirm_read(PATIENCE).unwrap();
    assert_eq!(successor.count(), transactions + 1);
    let status = printed_by(cluster, "status");
    assert!(!status.contains("refused"), "{status}");
    await_new_level(cluster);
}

fn tune_for_engines(config: &mut Config) {
    relax_timeouts(config);
    config.engine.streams = true;
    config.engine.socket = Some(config.data_dir.with_extension("socket"));
}

fn tune_for_bundles(config: &mut Config) {
    tune_for_engines(config);
    config.engine.bundles = true;
}

#[test]
fn engines_of_the_release_keep_its_level_and_the_way_back() {
    upgrade_with_engines(&small(tune_for_bundles), 20);
}

#[test]
fn slow_engines_over_udp_and_without_bundles() {
    upgrade_with_engines(&ClusterOptions { links: vec![LinkKind::Udp], ..small(tune_for_bundles) }, 500);
    upgrade_with_engines(&small(tune_for_engines), 500);
}
