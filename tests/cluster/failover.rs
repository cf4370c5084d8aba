//! A lost leader is replaced, and clients follow, although no timeout of the followers or of the client has passed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use plimsoll::client::{Client, ClientOptions, Submit};
use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions, slowness};
use plimsoll::node::Config;
use plimsoll::types::{NodeId, ShardId};
use rustix::process::Signal;

use crate::proxy::Proxies;
use crate::{cluster, small, support, wait_for};

const SHARD: ShardId = ShardId(0);

/// Shorter than the election timeout of nodes 2 and 3, and than half of the client's deadline.
const BEFORE_TIMEOUTS: Duration = Duration::from_secs(50);

/// Lets only node 1 start an election by its timeout.
fn patient_followers(config: &mut Config) {
    if config.node != 1 {
        config.raft.election_timeout_ms = 60_000 / slowness();
    }
}

fn patient_client(cluster: &Cluster) -> Client {
    Client::connect(ClientOptions { deadline: 4 * BEFORE_TIMEOUTS, ..cluster.client_options() }).unwrap()
}

/// Waits until nodes 2 and 3 name the same leader, and returns it.
fn await_leader(client: &mut Client) -> NodeId {
    support::wait_for_some("the followers have a leader", || {
        let [of_second, of_third] = [2, 3].map(|id| client.status(NodeId(id), SHARD, BEFORE_TIMEOUTS).ok()?.leader);
        of_second.filter(|_| of_second == of_third)
    })
}

fn commit(client: &mut Client, cluster: &Cluster) {
    client.submit(Submit::new(SHARD, b"a record")).unwrap();
    let until = Instant::now() + BEFORE_TIMEOUTS;
    let mut completions = Vec::new();
    while client.poll(Duration::from_millis(100), &mut completions) == 0 {
        assert!(Instant::now() < until, "the submit has no outcome{}", cluster.all_log_tails());
    }
    assert!(completions[0].outcome.is_committed(), "{}{}", completions[0].outcome, cluster.all_log_tails());
}

/// Returns the open files of a thread, given its directory in `/proc`.
fn files_of(thread: &Path) -> BTreeSet<PathBuf> {
    let descriptors = std::fs::read_dir(thread.join("fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|descriptor| std::fs::read_link(descriptor.path()).ok()).collect()
}

/// Whether two threads of the node each hold a lifeline to both peers, which no other thread has open.
fn holds_lifelines(cluster: &Cluster, id: NodeId) -> bool {
    let process = PathBuf::from(format!("/proc/{}", cluster.pid(id).unwrap()));
    let threads = std::fs::read_dir(process.join("task")).unwrap().map(|thread| thread.unwrap().path());
    let holders = threads.filter(|it| std::fs::read(it.join("comm")).is_ok_and(|name| name == b"lifeline-holder\n"));
    let held: Vec<BTreeSet<PathBuf>> = holders.map(|holder| files_of(&holder)).collect();
    let shared = files_of(&process);
    // The third socket leads to the thread that dials.
    held.len() == 2 && held.iter().all(|files| files.len() == 3 && files.is_disjoint(&shared))
}

/// The links stay open and silent, as they do while the system frees the memory of a large process.
fn kill_behind_silent_links(name: &str, options: ClusterOptions) {
    let mut cluster = cluster(name, &ClusterOptions { tune: patient_followers, ..options });
    let proxies = Proxies::between(&mut cluster);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut client = patient_client(&cluster);
    let leader = await_leader(&mut client);
    let is_unavailable = || cluster.log(leader).contains("cannot hold lifelines");
    wait_for("the leader holds its lifelines", || holds_lifelines(&cluster, leader) || is_unavailable());
    if is_unavailable() {
        return support::skip("close_range");
    }
    proxies.cut(leader);
    cluster.kill(leader).unwrap();
    commit(&mut client, &cluster);

    // Nothing of the killed process holds its ports or its data directory.
    proxies.heal(leader);
    cluster.start(leader).unwrap();
    wait_for("the restarted node holds lifelines again", || holds_lifelines(&cluster, leader));
}

#[test]
fn killed_leader_is_replaced_while_its_links_are_still_open() {
    kill_behind_silent_links("lifeline-tcp", ClusterOptions { links: vec![LinkKind::Tcp], ..small() });
}

#[test]
fn killed_leader_is_replaced_over_sealed_datagrams() {
    kill_behind_silent_links("lifeline-udp", ClusterOptions { links: vec![LinkKind::Udp], sealed: true, ..small() });
}

#[test]
fn stopped_leader_is_replaced_after_the_configured_silence_and_the_client_follows() {
    let tune = |config: &mut Config| {
        patient_followers(config);
        config.raft.election_timeout_ms = config.raft.election_timeout_ms.max(500);
        config.raft.suspect_after_ms = Some(500);
    };
    let mut cluster = cluster("suspect", &ClusterOptions { tune, ..small() });
    cluster.start_all().unwrap();
    let mut client = patient_client(&cluster);
    commit(&mut client, &cluster);
    cluster.signal(client.leader(SHARD).unwrap(), Signal::STOP).unwrap();
    commit(&mut client, &cluster);
}
