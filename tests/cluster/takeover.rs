//! The takeover over each link: engines beside node processes, with logs that wrap around.

#[allow(dead_code, reason = "the suite `engine` uses the rest")]
#[path = "../engine/takeover/fixture.rs"]
mod fixture;

use plimsoll::client::Client;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::node::Config;
use plimsoll::types::{Index, NodeId, ShardId};

use self::fixture::{Member, assert_equal_tables, commit, leader, start_with_sockets};
use crate::devices::{TestDevice, devices};
use crate::health::await_page;
use crate::support::{PATIENCE, wait_for};
use crate::{cluster, small};

const CAPACITY_MIB: u64 = 32;
const RECORD_BYTES: usize = 256 << 10;
const RECORDS_PER_LAP: usize = (CAPACITY_MIB << 20) as usize / RECORD_BYTES;

fn shape() -> ClusterOptions {
    let tune = |config: &mut Config| {
        config.engine.streams = true;
        relax_timeouts(config);
    };
    ClusterOptions { shards: 2, segment_mib: 8, capacity_mib: CAPACITY_MIB, admin: true, tune, ..small() }
}

#[test]
fn engines_replace_each_other_while_the_logs_wrap_around() {
    let mut cluster = cluster("takeover", &shape());
    start_with_sockets(&mut cluster);
    let mut members: Vec<Member> = (1..=3).map(|id| Member::attach(&cluster, id, |_| {})).collect();
    commit(&members, 1, 10, 100);

    // The leading engine stops, and returns when the logs have dropped its next records.
    let stopped = leader(&members).0;
    members.remove(stopped).takeover.stop(PATIENCE).unwrap();
    let node = NodeId(stopped as u32 + 1);
    await_page(&cluster, node, "/metrics", 200, "plimsoll_health_engine{state=\"absent\"} 1\n");
    await_page(&cluster, node, "/overview.json", 200, r#""engine":"leading""#);
    commit(&members, 1, RECORDS_PER_LAP, RECORD_BYTES);
    // The records commit without this node, which may not have fetched a checkpoint yet.
    let mut client = Client::connect(cluster.client_options()).unwrap();
    wait_for("the node drops records", || client.base(node, ShardId(1)).is_ok_and(|base| base.next > Index(1)));
    members.insert(stopped, Member::attach(&cluster, node.0, |_| {}));
    assert_equal_tables(&members, 10 + RECORDS_PER_LAP as u64);
    assert!(members[stopped].observed().loads > 0);

    let killed = leader(&members).0;
    cluster.kill(NodeId(killed as u32 + 1)).unwrap();
    let orphan = members.remove(killed);
    commit(&members, 0, 10, 100);
    cluster.start(NodeId(killed as u32 + 1)).unwrap();
    members.push(orphan);
    for member in &members {
        member.takeover.confirm_read(PATIENCE).unwrap();
        assert_eq!(member.digest().records, 20 + RECORDS_PER_LAP as u64);
    }
    assert_equal_tables(&members, 20 + RECORDS_PER_LAP as u64);
}

/// Kills the node of an engine, and drops that engine with its tables. Returns the node.
fn kill(cluster: &mut Cluster, members: &mut Vec<Member>, position: usize) -> NodeId {
    let node = NodeId(position as u32 + 1);
    cluster.kill(node).unwrap();
    members.remove(position);
    node
}

/// Starts a killed node, with an engine whose tables are empty.
fn revive(cluster: &mut Cluster, members: &mut Vec<Member>, node: NodeId) {
    cluster.start(node).unwrap();
    members.insert(node.0 as usize - 1, Member::attach(cluster, node.0, |_| {}));
}

/// Fills the logs four times. A follower is away for two laps, and then the leader is killed.
fn fill_logs_while_nodes_are_killed(mut cluster: Cluster) {
    start_with_sockets(&mut cluster);
    let mut members: Vec<Member> = (1..=3).map(|id| Member::attach(&cluster, id, |_| {})).collect();
    commit(&members, 0, RECORDS_PER_LAP / 2, RECORD_BYTES);

    let follower = (leader(&members).0 + 1) % 3;
    let away = kill(&mut cluster, &mut members, follower);
    for stream in [0, 1] {
        commit(&members, stream, RECORDS_PER_LAP, RECORD_BYTES);
    }
    // A checkpoint frees less than a whole log, so some engine must save in each lap.
    assert!(members.iter().map(|member| member.observed().saves).sum::<u32>() >= 2);
    revive(&mut cluster, &mut members, away);
    commit(&members, 1, RECORDS_PER_LAP / 2, RECORD_BYTES);
    assert_equal_tables(&members, 3 * RECORDS_PER_LAP as u64);
    assert!(cluster.log(away).contains("fetched a checkpoint of"), "{}", cluster.log(away));
    assert!(members[follower].observed().loads > 0);

    let leading = leader(&members).0;
    let killed = kill(&mut cluster, &mut members, leading);
    commit(&members, 0, RECORDS_PER_LAP / 2, RECORD_BYTES);
    revive(&mut cluster, &mut members, killed);
    commit(&members, 1, RECORDS_PER_LAP / 2, RECORD_BYTES);
    assert_equal_tables(&members, 4 * RECORDS_PER_LAP as u64);
    cluster.check_running().unwrap();
}

#[test]
fn laps_on_files_outlast_an_absent_node_and_a_killed_leader() {
    fill_logs_while_nodes_are_killed(cluster("engine-laps", &shape()));
}

#[test]
fn laps_on_devices_outlast_an_absent_node_and_a_killed_leader() {
    let Some(devices) = devices(48) else { return };
    let paths = devices.iter().map(TestDevice::path).map(Into::into).collect();
    fill_logs_while_nodes_are_killed(cluster("engine-device-laps", &ClusterOptions { devices: paths, ..shape() }));
}
