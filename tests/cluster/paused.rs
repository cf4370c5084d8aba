//! A node whose process is paused while clients keep submitting.

use std::time::Duration;

use plimsoll::client::{Client, ClientOptions, Completion, Reader, Submit, SubmitOutcome};
use plimsoll::local::ClusterOptions;
use plimsoll::types::{Index, NodeId, ShardId};
use rustix::process::Signal;

use crate::ledger::await_outcomes;
use crate::{PATIENCE, cluster, stable, turn};

const NODE: NodeId = NodeId(1);

fn completions(client: &mut Client, count: usize) -> Vec<Completion> {
    let mut completions = Vec::new();
    await_outcomes(client, count, &mut completions);
    completions
}

fn submit_until_committed(client: &mut Client, payload: &[u8]) -> Index {
    loop {
        client.submit(Submit::new(ShardId(0), payload)).unwrap();
        if let SubmitOutcome::Committed { id, .. } = completions(client, 1)[0].outcome {
            return id.index;
        }
    }
}

/// Regression: after a pause, a lane served everything in its sockets. So it committed records that the client had
/// given up, between those of the client's new connection.
#[test]
fn expired_submits_never_commit_after_later_ones() {
    const GIVEN_UP: usize = 30_000;
    let _turn = turn();
    let mut cluster = cluster("paused", &ClusterOptions { nodes: 1, ..stable() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let (deadline, outstanding_max) = (Duration::from_secs(1), GIVEN_UP);
    let options = ClientOptions { deadline, outstanding_max, ..cluster.client_options() };
    let mut client = Client::connect(options).unwrap();
    submit_until_committed(&mut client, b"before");

    cluster.signal(NODE, Signal::STOP).unwrap();
    for _ in 0..GIVEN_UP {
        client.submit(Submit::new(ShardId(0), b"given up")).unwrap();
        // Many frames, because a lane serves only a few of one client before it turns to the next.
        client.flush();
    }
    let ends = completions(&mut client, GIVEN_UP);
    assert!(ends.iter().all(|end| !end.outcome.is_committed()), "a paused node has committed a record");
    client.submit(Submit::new(ShardId(0), b"later")).unwrap();
    // When the lane continues, it finds both the old connection and the new one.
    client.poll(Duration::from_millis(100), &mut Vec::new());
    cluster.signal(NODE, Signal::CONT).unwrap();
    completions(&mut client, 1);
    let last = submit_until_committed(&mut client, b"later");

    let mut reader = Reader::open(cluster.client_options(), NODE, ShardId(0), Index(1)).unwrap();
    let mut records = Vec::new();
    while reader.position() <= last {
        let record = reader.next_record(PATIENCE).unwrap().expect("the log lacks a committed record");
        records.push(record.payload.to_vec());
    }
    let first = records.iter().position(|record| record == b"later").unwrap();
    let behind = records[first..].iter().filter(|record| *record == b"given up").count();
    assert_eq!(behind, 0, "expired submits were committed later, among {} records", records.len());
}
