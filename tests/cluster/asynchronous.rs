//! The client for tokio, on real nodes.

use std::time::Duration;

use plimsoll::client::{AppendError, AsyncClient, Client, ClientOptions, SubmitError, SubmitOutcome};
use plimsoll::local::ClusterOptions;
use plimsoll::types::{Index, NodeId, ShardId};
use tokio::task::JoinSet;

use crate::ledger::Ledger;
use crate::support::PATIENCE;
use crate::{cluster, stable};

const SHARD: ShardId = ShardId(0);
const TASKS: u8 = 16;
const RECORDS_EACH: u8 = 40;

#[tokio::test]
async fn readers_and_releases_of_a_client_keep_to_its_history() {
    let mut cluster = crate::health::started("async-history", ClusterOptions { nodes: 1, ..stable() });
    let options = ClientOptions { deadline: Duration::from_secs(3), ..cluster.client_options() };
    Ledger::open(&cluster, 0).commit_last();
    let client = AsyncClient::connect(options).await.unwrap();
    cluster.kill(NodeId(1)).unwrap();
    std::fs::remove_dir_all(&cluster.config(NodeId(1)).data_dir).unwrap();
    plimsoll::Node::create(cluster.config(NodeId(1)), false).unwrap();
    cluster.start_all().unwrap();
    let last = Ledger::open(&cluster, 0).commit_last();
    let (released, followed) = tokio::join!(client.release(SHARD, last), client.follow(SHARD, Index(1)));
    assert!(released.is_err() && followed.is_err());
}

#[tokio::test]
async fn client_with_one_numbered_address_outlives_that_node() {
    let mut cluster = crate::health::started("async-one", stable());
    let mut options = ClientOptions { deadline: PATIENCE, ..cluster.client_options() };
    options.members.truncate(1);
    let client = AsyncClient::connect(options).await.unwrap();
    cluster.kill(NodeId(1)).unwrap();
    client.follow(SHARD, Index(1)).await.unwrap();
}

#[tokio::test]
async fn release_before_a_long_record_keeps_all_its_parts() {
    let cluster = crate::health::started("async-release", ClusterOptions { nodes: 1, ..stable() });
    let options = ClientOptions { deadline: PATIENCE, ..cluster.client_options() };
    let client = AsyncClient::connect(options.clone()).await.unwrap();
    let before = client.append(SHARD, "before").await.unwrap().index;
    let long = client.append(SHARD, vec![7; 3 << 20]).await.unwrap().index;
    client.release(SHARD, long.previous()).await.unwrap();
    let read = Client::connect(options).unwrap().read(NodeId(1), SHARD, long.next(), 1, Some(PATIENCE));
    let records = read.unwrap().unwrap().bytes;
    assert_eq!(plimsoll::log::record::decode(&records).unwrap().0.header.serial, before.0);
}

#[tokio::test]
async fn records_of_many_tasks_arrive_once_and_in_order_while_the_leader_is_killed() {
    let mut cluster = cluster("async", &stable());
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let config = cluster.config(leader);
    // The client learns the other nodes from the node that is killed. Its limit makes most tasks wait for room.
    let named =
        ClientOptions::for_cluster(&config.cluster, &[config.own_member().unwrap().client.to_string()]).unwrap();
    let credentials = cluster.client_options().credentials;
    let options = ClientOptions { deadline: PATIENCE, outstanding_max: 4, credentials, ..named };
    let client = AsyncClient::connect(options).await.unwrap();
    assert_eq!(client.append(SHARD, "").await, Err(AppendError::Invalid(SubmitError::Size { len_bytes: 0 })));

    let mut records = client.follow(SHARD, Index(1)).await.unwrap();
    let mut tasks = JoinSet::new();
    for task in 0..TASKS {
        let client = client.clone();
        tasks.spawn(async move {
            for number in 0..RECORDS_EACH {
                client.append(SHARD, [task, number]).await.unwrap();
            }
        });
    }
    let mut next = [0; TASKS as usize];
    for count in 0..usize::from(TASKS) * usize::from(RECORDS_EACH) {
        let record = records.next().await.unwrap().unwrap();
        let [task, number] = record.payload[..] else { panic!("{record:?}") };
        assert_eq!(number, next[usize::from(task)], "task {task}");
        next[usize::from(task)] += 1;
        if count == 50 {
            cluster.kill(leader).unwrap();
        }
    }
    tasks.join_all().await;
    let last = client.append(SHARD, "last").await.unwrap();
    assert_eq!(records.next().await.unwrap().unwrap().id, last, "no record is in the log twice");
}

#[tokio::test]
async fn rejection_withdraws_the_later_records_of_its_task_and_no_others() {
    let shape = ClusterOptions { nodes: 1, shards: 2, segment_mib: 8, capacity_mib: 32, ..stable() };
    let cluster = crate::health::started("async-order", shape);
    let client = AsyncClient::connect(ClientOptions { deadline: PATIENCE, ..cluster.client_options() }).await.unwrap();
    let long = vec![7; 1_000_000];
    while client.append(ShardId(1), long.clone()).await.is_ok() {}

    // This task submits once the appends below are outstanding.
    let other = client.clone();
    let other = tokio::spawn(async move { tokio::join!(biased; other.append(SHARD, "x"), other.append(SHARD, "y")) });
    let (a, b, c) =
        tokio::join!(biased; client.append(SHARD, "a"), client.append(SHARD, long), client.append(SHARD, "c"));
    a.unwrap();
    assert_eq!([b, c], [SubmitOutcome::LogFull, SubmitOutcome::Withdrawn].map(|it| Err(AppendError::Outcome(it))));
    assert!(matches!(other.await.unwrap(), (Ok(_), Ok(_))));
    let (empty, after) = tokio::join!(biased; client.append(SHARD, ""), client.append(SHARD, "after"));
    assert!(empty.is_err() && after == Err(AppendError::Outcome(SubmitOutcome::Withdrawn)));
    client.append(SHARD, "z").await.unwrap();

    let mut records = client.follow(SHARD, Index(1)).await.unwrap();
    for expected in ["a", "x", "y", "z"] {
        assert_eq!(records.next().await.unwrap().unwrap().payload, expected.as_bytes());
    }
}

#[test]
fn dropped_runtime_does_not_wait_for_a_cancelled_connect() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let options = ClientOptions::for_cluster("silent", &[format!("1={}", silent.local_addr().unwrap())]).unwrap();
    let options = ClientOptions { deadline: 2 * PATIENCE, ..options };
    let program = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.spawn(AsyncClient::connect(options));
        runtime.block_on(tokio::task::yield_now());
        silent.accept().unwrap()
    });
    crate::wait_for("the runtime is dropped", || program.is_finished());
}

#[tokio::test]
async fn cancelled_openings_replace_no_later_writer() {
    let cluster = crate::health::started("async-cancelled", ClusterOptions { nodes: 1, ..stable() });
    let client = AsyncClient::connect(ClientOptions { deadline: PATIENCE, ..cluster.client_options() }).await.unwrap();
    for number in 1..=10 {
        for _ in 0..8 {
            tokio::select! { biased; _ = client.writer(SHARD) => {}, () = std::future::ready(()) => {} }
        }
        assert!(client.writer(SHARD).await.unwrap().append(number, b"record").await.unwrap());
    }
}
