//! Raw streams whose cluster is founded anew. Their positions mean nothing in the new history.

use plimsoll::client::ring::EngineStream;
use plimsoll::client::{ClientOptions, Submit};

use crate::support::{wait_for, wait_for_some};
use crate::*;

/// Starts the first node of a new cluster, and follows its shard.
fn follow_first_node(name: &str, nodes: u32) -> (Cluster, EngineStream) {
    let shape = ClusterOptions { nodes, segment_mib: 8, capacity_mib: 32, ..ClusterOptions::default() };
    let mut cluster = with_streams(name, shape);
    cluster.reconfigure(NODE, |it| it.engine.socket = Some(it.data_dir.with_extension("engines"))).unwrap();
    cluster.start(NODE).unwrap();
    let ring = wait_for_some("the node", || Attachment::connect(socket(&cluster), options(&cluster, 8)).ok());
    let mut stream = EngineStream::new(ring);
    stream.follow(Index(1));
    (cluster, stream)
}

/// Commits and reads a record, and waits until the node has answered the question about its history.
fn read_record(cluster: &mut Cluster, stream: &mut EngineStream) {
    cluster.await_leaders().unwrap();
    let mut client = Client::connect(ClientOptions { deadline: PATIENCE, ..cluster.client_options() }).unwrap();
    client.submit(Submit::new(SHARD, b"record")).unwrap();
    wait_for("the record", || {
        client.poll(Duration::ZERO, &mut Vec::new());
        stream.poll(drop);
        stream.next_item().unwrap().is_some()
    });
    // A follower may state its history a heartbeat after its first record.
    wait_for("only the next read is unanswered", || {
        stream.poll(drop);
        while stream.next_item().unwrap().is_some() {}
        // This call requests the next records, and takes no reply.
        stream.wait(Duration::ZERO);
        stream.attachment().outstanding() == 1
    });
}

/// Founds the cluster anew, and asserts that the stream does not attach to it.
fn assert_new_history_is_refused(cluster: &mut Cluster, stream: &mut EngineStream) {
    for node in cluster.ids() {
        cluster.kill(node).unwrap();
        std::fs::remove_dir_all(&cluster.config(node).data_dir).unwrap();
    }
    cluster.start_all().unwrap();
    wait_for("the refusal", || {
        let attached = stream.reattach();
        assert!(!matches!(attached, Ok(true)), "the stream continues in another history");
        attached.is_err_and(|error| error.to_string().contains("founded anew"))
    });
}

#[test]
fn stream_keeps_its_history_when_it_moves_to_another_index() {
    let (mut cluster, mut stream) = follow_first_node("history-moved", 1);
    read_record(&mut cluster, &mut stream);
    assert_eq!(stream.watermark(), plimsoll::types::Stamp::ZERO, "only the reads bind the stream to its history");
    stream.follow(Index(3));
    assert_new_history_is_refused(&mut cluster, &mut stream);
}

#[test]
fn stream_that_attaches_before_the_founding_learns_its_history() {
    let (mut cluster, mut stream) = follow_first_node("history-early", 2);
    cluster.start(NodeId(2)).unwrap();
    read_record(&mut cluster, &mut stream);
    assert_new_history_is_refused(&mut cluster, &mut stream);
}
