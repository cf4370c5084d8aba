//! The client for tokio, on real nodes.

use plimsoll::client::{AppendError, AsyncClient, ClientOptions, SubmitError};
use plimsoll::types::{Index, ShardId};
use tokio::task::JoinSet;

use crate::support::PATIENCE;
use crate::{cluster, stable};

const SHARD: ShardId = ShardId(0);
const TASKS: u8 = 16;
const RECORDS_EACH: u8 = 40;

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
