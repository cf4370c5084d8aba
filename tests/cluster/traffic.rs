//! The bytes that nodes send each other for a record.

use plimsoll::client::{Client, Submit, SubmitOutcome};
use plimsoll::config::LinkKind;
use plimsoll::limits::RECORD_BYTES_MAX;
use plimsoll::local::ClusterOptions;
use plimsoll::types::{Index, NodeId, ShardId};

use crate::proxy::Proxies;
use crate::records::{read_up_to, submit_and_wait};
use crate::{cluster, stable};

/// Commits a record, and returns its index.
fn commit(client: &mut Client, bytes: &[u8]) -> Index {
    match submit_and_wait(client, Submit::new(ShardId(0), bytes)) {
        SubmitOutcome::Committed { id, .. } => id.index,
        outcome => panic!("{} bytes: {outcome}", bytes.len()),
    }
}

#[test]
fn largest_record_is_sent_once_and_a_longer_one_is_rejected() {
    let shape =
        ClusterOptions { segment_mib: 64, capacity_mib: 1024, chunks: 16, links: vec![LinkKind::Tcp], ..stable() };
    let mut cluster = cluster("long", &shape);
    let proxies = Proxies::between(&mut cluster);
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let mut record: Vec<u8> = (0..=RECORD_BYTES_MAX).map(|at| (at ^ (at >> 8) ^ (at >> 16)) as u8).collect();

    let rejected = client.submit(Submit::new(ShardId(0), &record)).unwrap_err();
    let expected = format!("the record has {} bytes; allowed are 1 to {RECORD_BYTES_MAX}", record.len());
    assert!(rejected.to_string().starts_with(&expected), "{rejected}");
    assert_eq!(client.outstanding(), 0);

    record.pop();
    let mut last = commit(&mut client, &record);
    for id in cluster.ids() {
        assert!(read_up_to(&cluster, id, last) == [&record[..]], "node {id} has altered it");
    }
    // Each follower receives the record once. After a broken connection, only the missing part may be sent again.
    let sent = proxies.stream_bytes();
    let copies = sent as f64 / RECORD_BYTES_MAX as f64;
    assert!((1.9..4.0).contains(&copies), "{copies:.2} copies between the nodes");
    for _ in 0..50 {
        last = commit(&mut client, b"short");
    }
    let more = proxies.stream_bytes() - sent;
    assert!(more < 1 << 20, "{more} more bytes for fifty short records: the long one is still being sent");
    assert_eq!(cluster.await_leaders().unwrap(), [leader], "the record has caused an election");
    assert_eq!(read_up_to(&cluster, NodeId(1), last)[1..], [b"short"; 50]);
}
