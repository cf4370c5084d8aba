//! Records of every size, reads, and a full log.

use std::time::{Duration, Instant};

use plimsoll::client::{BusyReason, Client, Reader, Submit, SubmitOutcome};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{Index, NodeId, ShardId};

use crate::ledger::{await_outcomes, payload};
use crate::support::PATIENCE;
use crate::{cluster, small, stable, turn};

pub(crate) fn submit_and_wait(client: &mut Client, submit: Submit<'_>) -> SubmitOutcome {
    let request = client.submit(submit).unwrap();
    client.flush();
    let mut completions = Vec::new();
    await_outcomes(client, 1, &mut completions);
    assert_eq!(completions.len(), 1);
    assert_eq!(completions[0].request, request);
    completions[0].outcome
}

/// Submits a record until it is committed, and retries unknown outcomes: a machine that stalls longer than an election
/// timeout may cause a change of leader. Returns its index and the number of submits.
fn submit_until_committed(cluster: &Cluster, client: &mut Client, bytes: &[u8]) -> (Index, usize) {
    let mut submits = 0;
    let until = Instant::now() + PATIENCE;
    loop {
        submits += 1;
        match submit_and_wait(client, Submit::new(ShardId(0), bytes)) {
            SubmitOutcome::Committed { id, .. } => return (id.index, submits),
            SubmitOutcome::Unknown
            | SubmitOutcome::Deadline
            | SubmitOutcome::NotLeader { .. }
            | SubmitOutcome::Busy(BusyReason::Other)
                if Instant::now() < until => {}
            other => panic!("{} bytes: {other:?}{}", bytes.len(), cluster.all_log_tails()),
        }
    }
}

pub(crate) fn read_up_to(cluster: &Cluster, id: NodeId, last: Index) -> Vec<Vec<u8>> {
    let mut reader = Reader::open(cluster.client_options(), id, ShardId(0), Index(1)).unwrap();
    let mut records = Vec::new();
    let until = Instant::now() + PATIENCE;
    loop {
        assert!(Instant::now() < until, "node {id} has {} records", records.len());
        if let Some(record) = reader.next_record(Duration::from_secs(1)).unwrap() {
            records.push(record.payload.to_vec());
            if record.id.index >= last {
                return records;
            }
        }
    }
}

fn read_all(cluster: &Cluster, count: usize) -> Vec<Vec<Vec<u8>>> {
    let mut replicas = Vec::new();
    for id in cluster.ids() {
        let mut reader = Reader::open(cluster.client_options(), id, ShardId(0), Index(1)).unwrap();
        let mut records = Vec::new();
        let until = Instant::now() + PATIENCE;
        while records.len() < count {
            assert!(Instant::now() < until, "node {id} has {} records", records.len());
            if let Some(record) = reader.next_record(Duration::from_secs(1)).unwrap() {
                records.push(record.payload.to_vec());
            }
        }
        replicas.push(records);
    }
    replicas
}

#[test]
fn records_from_1_byte_to_64_mib_are_equal_on_every_replica() {
    let _turn = turn();
    let shape = ClusterOptions { segment_mib: 64, capacity_mib: 1024, chunks: 16, ..ClusterOptions::default() };
    let mut cluster = cluster("sizes", &shape);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let sizes = [1, 7, 8, 4096, (1 << 20) - 64, (1 << 20) - 63, 286_208, 3 << 20, (16 << 20) + 1, 64 << 20, 100];
    let (mut expected, mut tries) = (Vec::new(), Vec::new());
    let mut last = Index(0);
    for (number, size) in sizes.into_iter().enumerate() {
        let mut bytes = payload(number as u64, size.max(8));
        bytes.truncate(size);
        let submits;
        (last, submits) = submit_until_committed(&cluster, &mut client, &bytes);
        expected.push(bytes);
        tries.push(submits);
    }
    for id in cluster.ids() {
        let mut records = read_up_to(&cluster, id, last);
        // A record that was submitted again may be in the log up to that often; any other only once.
        for (copies, tries) in records.chunk_by(|one, other| one == other).zip(&tries) {
            assert!(copies.len() <= *tries, "node {id} has {} copies after {tries} submits", copies.len());
        }
        records.dedup();
        let sizes = |records: &[Vec<u8>]| records.iter().map(Vec::len).collect::<Vec<_>>();
        assert_eq!(sizes(&records), sizes(&expected), "node {id}");
        for (found, expected) in records.iter().zip(&expected) {
            assert!(found == expected, "node {id} has altered a record of {} bytes", expected.len());
        }
    }
}

/// Regression: every reply had the maximum length, whatever the request asked for.
#[test]
fn read_respects_its_byte_limit_but_returns_a_record() {
    let mut cluster = cluster("bounded", &stable());
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let first = client.read_index(ShardId(0), PATIENCE).unwrap().1.next();
    for number in 0..20 {
        let outcome = submit_and_wait(&mut client, Submit::new(ShardId(0), &payload(number, 1000)));
        assert!(matches!(outcome, SubmitOutcome::Committed { .. }), "{outcome:?}");
    }
    // Each record has a header of 64 bytes and its payload.
    for (bytes_max, records) in [(0, 1), (1063, 1), (1064, 1), (2127, 1), (2128, 2), (5000, 4), (u32::MAX, 20)] {
        let found = client.read(leader, ShardId(0), first, bytes_max, None).unwrap().unwrap();
        assert_eq!((found.bytes.len(), found.next), (records * 1064, Index(first.0 + records as u64)), "{bytes_max}");
    }
}

#[test]
fn full_log_rejects_submits_and_keeps_its_records() {
    let shape = ClusterOptions { segment_mib: 8, capacity_mib: 64, ..stable() };
    let mut cluster = cluster("full", &shape);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let mut committed = 0_u64;
    let outcome = loop {
        let bytes = payload(committed, 400_000);
        match submit_and_wait(&mut client, Submit::new(ShardId(0), &bytes)) {
            SubmitOutcome::Committed { .. } => committed += 1,
            other => break other,
        }
        assert!(committed < 200, "{committed} records of 400 kB exceed the log's 64 MiB");
    };
    assert_eq!(outcome, SubmitOutcome::LogFull);
    assert!(committed > 100, "full after {committed} records of 400 kB");
    // The records survive a restart of all nodes. The full log still has room for the votes of an election.
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    for records in read_all(&cluster, committed as usize) {
        assert!(records.iter().enumerate().all(|(number, bytes)| *bytes == payload(number as u64, 400_000)));
    }
    for id in cluster.ids() {
        let status = client.status(id, ShardId(0), PATIENCE).unwrap();
        assert!(status.log_used_permille >= 800, "node {id} uses {} thousandths of its log", status.log_used_permille);
        assert!(cluster.log(id).contains("of 64 MiB; leaders reject submits"), "{}", cluster.log_tail(id));
    }
}

/// Reading a follower up to a read index returns every record committed earlier, also across changes of leader.
#[test]
fn read_index_covers_every_earlier_commit() {
    let mut cluster = cluster("index", &small());
    cluster.start_all().unwrap();
    let mut leader = cluster.await_leaders().unwrap()[0];
    let (mut writer, mut reader) = [(); 2].map(|()| Client::connect(cluster.client_options()).unwrap()).into();
    let (timeout, mut committed) = (Duration::from_secs(20), 0);
    for to in cluster.ids().into_iter().cycle().take(6) {
        committed += 1;
        let (last, _) = submit_until_committed(&cluster, &mut writer, &payload(committed, 100));
        let (_, index) = reader.read_index(ShardId(0), timeout).unwrap();
        assert!(index >= last, "record {committed} is at {last}, but the read index is {index}");
        let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
        assert_eq!(read_up_to(&cluster, follower, last).last(), Some(&payload(committed, 100)));
        let until = Instant::now() + timeout;
        while leader != to && cluster.await_leaders().unwrap() != [to] {
            assert!(Instant::now() < until, "node {to} does not become leader");
            // A failed transfer is repeated in the next round.
            let _ = reader.transfer(ShardId(0), to, timeout);
        }
        leader = to;
    }
    assert_eq!(committed, 6);
}
