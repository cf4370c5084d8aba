//! Overviews of nodes that answer late, or never.

use std::sync::{Arc, Barrier};

use super::*;
use crate::client::overview::Overview;

/// Answers a request of an overview like a leader.
fn answer(end: &mut FakeConnection, asked: &ReceivedRequest) {
    match *asked {
        ReceivedRequest::Health { request } => {
            let reply = Reply::Records { request, next: Index::ZERO, commit: Index::ZERO, records: &[] };
            end.reply(&reply, &wire::HealthReport::default().encode());
        }
        ReceivedRequest::Latencies { request } => end.reply(&Reply::Latencies { request, stages: &[] }, &[]),
        _ => end.reply(&Reply::Status { request: asked.request(), status: ShardStatus::of_leader(1, 5) }, &[]),
    }
}

/// No node answers before every node has the requests for all shards. A client that waits for each answer in turn
/// would spend a deadline on each node, or on each shard.
#[test]
fn overview_asks_all_nodes_about_all_shards_at_once() {
    let fakes = [1, 2, 3].map(fake);
    let members = fakes.each_ref().map(|fake| fake.member);
    let barrier = Arc::new(Barrier::new(fakes.len()));
    let nodes = fakes.map(|fake| {
        let barrier = Arc::clone(&barrier);
        play(fake, move |mut end, _listener| {
            // Two requests for each shard, and one for the latencies.
            end.asked = (0..9).map(|_| end.next()).collect();
            barrier.wait();
            while let Some(asked) = end.next_or_closed() {
                answer(&mut end, &asked);
            }
        })
    });
    let mut client = Client::connect(options(&members)).unwrap();
    let overview = Overview::collect(&mut client, 0..4, PATIENCE);
    assert_eq!(overview.nodes.iter().filter(|node| node.answers()).count(), 3, "{:?}", overview.problems());
    finish(client, nodes);
}

#[test]
fn silent_node_is_given_up_for_all_shards() {
    let (mut client, node) = connect(options(&[]), |mut end, _| core::iter::from_fn(|| end.next_or_closed()).count());
    client.shards = 200;
    let overview = Overview::collect(&mut client, 0..200, Duration::from_millis(10));
    assert!(overview.nodes[0].shards.iter().all(|(_, status)| matches!(status, Err(ClientError::Timeout { .. }))));
    assert!(client.requests.is_empty());
    drop(client);
    assert!(node.join().unwrap() < 200, "the client went on asking");
}
