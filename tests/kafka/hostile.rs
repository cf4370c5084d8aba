//! Clients that send garbage or stall. They are disconnected and logged, and the others do not notice.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;

use kafka_protocol::protocol::Request;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::harness::*;

const NODE: NodeId = NodeId(1);

fn assert_disconnected(cluster: &Cluster, mut client: Connection, reason: &str) {
    wait_for(cluster, reason, || cluster.log(NODE).find(reason));
    let ended = client.socket.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert!(matches!(ended, Ok(_) | Err(ErrorKind::ConnectionReset)), "{ended:?}");
}

fn seal(batch: &mut [u8]) {
    let checksum = crc32c::crc32c(&batch[21..]);
    batch[17..21].copy_from_slice(&checksum.to_be_bytes());
}

fn peak_memory_mib(cluster: &Cluster) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(NODE).unwrap())).unwrap();
    status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap().parse::<u64>().unwrap() >> 10
}

#[test]
fn malformed_requests_close_only_their_connection() {
    let cluster = start(&ClusterOptions { admin: true, ..shape(1) });
    let mut neighbour = leader(&cluster, "orders");
    let attacks: [(&[u8], &str); 6] = [
        (b"\xff\xff\xff\xff", "a request has 4294967295 bytes"),
        (b"\x16\x03\x01\x00", "this node has no [security]"),
        (b"\0\0\0\0", "shorter than its header"),
        (b"\0\0\0\x08\x03\xe7\0\0\0\0\0\0", "version 0 of request 999"),
        (b"\0\0\0\x08\0\0\0\x63\0\0\0\0", "version 99 of request 0"),
        (b"\0\0\0\x0e\0\x03\0\x01\0\0\0\0\0\0\x7f\xff\xff\xff", "malformed request Metadata"),
    ];
    for (sequence, (bytes, reason)) in (0..).zip(attacks) {
        let mut attacker = Connection::open(&cluster, NODE);
        attacker.socket.write_all(bytes).unwrap();
        assert_disconnected(&cluster, attacker, reason);
        assert_eq!(neighbour.produce("orders", batch(sequence..sequence + 1, 8)), Ok(sequence.into()));
    }
    let mut admin = TcpStream::connect(cluster.config(NODE).admin.listen.unwrap()).unwrap();
    admin.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let metrics = std::io::read_to_string(admin).unwrap();
    for line in ["connections 1", "disconnects_total 6", "batches_accepted_total 6", "batches_failed_total 0"] {
        assert!(metrics.contains(&format!("plimsoll_kafka_{line}\n")), "{line}: {metrics}");
    }
}

#[test]
fn invalid_batches_never_reach_consumers() {
    let cluster = start(&shape(1));
    let mut client = leader(&cluster, "orders");
    // The format, the checksum, the mark of a transaction, the number of records, and the first record's length.
    let changes = [(16, ResponseError::UnsupportedForMessageFormat), (17, ResponseError::CorruptMessage)];
    for (at, error) in changes.into_iter().chain([22, 60, 61].map(|at| (at, ResponseError::InvalidRecord))) {
        let mut bytes = batch(0..2, 8).to_vec();
        bytes[at] ^= 0x10;
        if at > 20 {
            seal(&mut bytes);
        }
        assert_eq!(client.produce("orders", bytes.into()), Err(error), "byte {at}");
    }
    assert_eq!(client.produce("orders", batch(0..1, 1_048_520)), Err(ResponseError::MessageTooLarge));
    let longest = batch(0..1, 1_048_516);
    assert_eq!((longest.len(), client.produce("orders", longest.clone())), (1_048_588, Ok(0)));
    assert!(client.fetch("orders", 0) == Ok(longest));
}

#[test]
fn header_of_a_batch_misleads_no_consumer() {
    let cluster = start(&shape(1));
    let mut client = leader(&cluster, "orders");
    for (highest_timestamp, expected) in [(i64::MAX, Err(ResponseError::InvalidTimestamp)), (-1, Ok(0))] {
        let (mut bytes, leader_epoch) = (batch(0..3, 8).to_vec(), 7_i32);
        bytes[12..16].copy_from_slice(&leader_epoch.to_be_bytes());
        bytes[35..43].copy_from_slice(&highest_timestamp.to_be_bytes());
        seal(&mut bytes);
        assert_eq!(client.produce("orders", bytes.into()), expected);
    }
    assert_eq!(client.offset("orders", 10), Ok(1));
    assert_eq!(decode(client.fetch("orders", 0).unwrap())[0].partition_leader_epoch, -1);
}

#[test]
fn every_announced_version_is_answered() {
    fn call_all<R: Request>(client: &mut Connection, announced: &mut ApiVersionsResponse, request: &R) {
        let api = announced.api_keys.extract_if(.., |api| api.api_key == R::KEY).next().unwrap();
        (api.min_version.max(R::VERSIONS.min)..=api.max_version).for_each(|it| drop(client.call(it, request)));
    }
    let cluster = start(&shape(1));
    let mut client = leader(&cluster, "orders");
    client.send_frame(b"\0\x12\0\x63\0\0\0\x12");
    let mut announced = client.receive::<ApiVersionsRequest>(0);
    assert_eq!(check(announced.error_code), Err(ResponseError::UnsupportedVersion));
    call_all(&mut client, &mut announced, &produce_request("orders", batch(0..1, 8), 1));
    call_all(&mut client, &mut announced, &fetch_request("orders", 0));
    call_all(&mut client, &mut announced, &MetadataRequest::default().with_topics(None));
    macro_rules! call_defaults {
        ($($request:ident)*) => { $(call_all(&mut client, &mut announced, &$request::default());)* };
    }
    call_defaults! {
        ListOffsetsRequest OffsetCommitRequest OffsetFetchRequest FindCoordinatorRequest JoinGroupRequest
        HeartbeatRequest LeaveGroupRequest SyncGroupRequest DescribeGroupsRequest ListGroupsRequest DeleteGroupsRequest
        SaslHandshakeRequest SaslAuthenticateRequest ApiVersionsRequest CreateTopicsRequest InitProducerIdRequest
        DescribeConfigsRequest DescribeClusterRequest DeleteTopicsRequest CreatePartitionsRequest AlterConfigsRequest
        IncrementalAlterConfigsRequest OffsetDeleteRequest DescribeAclsRequest DescribeLogDirsRequest
        ConsumerGroupHeartbeatRequest
    }
    assert_eq!(announced.api_keys, []);
}

#[test]
fn stalled_clients_hold_bounded_memory() {
    let never_read: fn(&mut Connection) = |client| {
        let mut request = fetch_request("orders", 0);
        request.topics[0].partitions[0].partition_max_bytes = i32::MAX;
        (0..12).for_each(|_| client.send(12, &request));
        client.socket.peek(&mut [0]).unwrap();
    };
    let never_finish: fn(&mut Connection) = |client| client.socket.write_all(&vec![1; 6 << 20]).unwrap();
    for stall in [never_read, never_finish] {
        let cluster = start(&shape(1));
        let mut neighbour = leader(&cluster, "orders");
        (0..8).for_each(|at| assert!(neighbour.produce("orders", batch(at..at + 1, 500_000)).is_ok()));
        let before = peak_memory_mib(&cluster);
        let mut stalled: Vec<_> = (0..100).map(|_| Connection::open(&cluster, NODE)).collect();
        stalled.iter_mut().for_each(stall);
        assert_eq!(neighbour.produce("orders", batch(8..9, 500_000)), Ok(8));
        assert!(neighbour.fetch("orders", 8) == Ok(batch(8..9, 500_000)));
        assert_disconnected(&cluster, stalled.remove(0), "other clients need the memory");
        let grown = peak_memory_mib(&cluster) - before;
        assert!(grown < 300, "{grown} MiB");
    }
}

#[test]
fn silent_connections_displace_each_other() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let cluster = start(&shape(1));
    let mut neighbour = leader(&cluster, "orders");
    assert_eq!(neighbour.produce("orders", batch(0..1, 8)), Ok(0));
    let mut silent: Vec<_> = (0..1100).map(|_| Connection::open(&cluster, NODE)).collect();
    assert_disconnected(&cluster, silent.remove(0), "a new client needs its place");
    assert_eq!(neighbour.produce("orders", batch(1..2, 8)), Ok(1));
    assert_eq!(Connection::open(&cluster, NODE).offset("orders", LATEST), Ok(2));
}
