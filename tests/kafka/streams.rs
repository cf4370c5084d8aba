//! An engine's stream as a topic.

use kafka_protocol::records::RecordBatchDecoder;

use crate::engine::Engine;
use crate::harness::*;

fn timestamps(client: &mut Connection, offset: i64) -> Vec<i64> {
    decode(client.fetch("ledger", offset).unwrap()).iter().map(|record| record.timestamp).collect()
}

#[test]
fn consumer_never_sees_a_transaction_that_dies() {
    let mut engine = Engine::start();
    let mut client = leader(&engine.cluster, "ledger");
    let (lives, dies) = (engine.submit(0, 10, b"lives"), engine.submit(0, 30, b"dies"));
    assert_eq!((timestamps(&mut client, 0), client.offset("ledger", LATEST)), (vec![], Ok(lives)));
    engine.advance(1, 0, 20);
    assert_eq!((timestamps(&mut client, 0), client.offset("ledger", LATEST)), (vec![10], Ok(dies)));

    client.send(12, &fetch_request("ledger", dies).with_min_bytes(1).with_max_wait_ms(i32::MAX));
    engine.cut(0);
    let later = engine.submit(1, 25, b"later");
    engine.advance(1, 1, 99);
    let awaited = decode(client.fetched().unwrap());
    assert_eq!((awaited.len(), awaited[0].offset, awaited[0].value.clone()), (1, later, Some("later".into())));
    assert_eq!(awaited[0].headers[&b"epoch"[..]], Some("1".into()));
    assert_eq!(timestamps(&mut client, 0), [10, 25]);
    for (query, offset) in [(EARLIEST, lives), (11, later), (26, -1), (LATEST, later + 1)] {
        assert_eq!(client.offset("ledger", query), Ok(offset), "{query}");
    }
    assert_eq!(client.fetch("ledger", later + 2), Err(ResponseError::OffsetOutOfRange));
    assert_eq!(client.produce("ledger", batch(0..1, 4)), Err(ResponseError::InvalidTopicException));
    for retention in ["1209600000", "-1"] {
        assert_eq!(client.create_topic("kept", 1, ("retention.ms", retention)), Err(ResponseError::InvalidConfig));
    }
}

#[test]
fn record_in_parts_arrives_whole_and_once() {
    let mut engine = Engine::start();
    let values = [value(1, 8), value(2, 3 << 20), value(3, 8)];
    for (timestamp, value) in (1..).zip(&values) {
        engine.submit(0, timestamp, value);
    }
    engine.advance(1, 0, 9);
    let (mut client, mut offset, mut found) = (leader(&engine.cluster, "ledger"), 0, Vec::new());
    while found.len() < values.len() {
        let records = decode(client.fetch("ledger", offset).unwrap());
        offset = records.last().map_or(offset, |record| record.offset) + 1;
        found.extend(records.into_iter().filter_map(|record| record.value));
    }
    assert!(found == values);
}

#[test]
fn records_of_forgotten_epochs_are_out_of_range() {
    let mut engine = Engine::start();
    let mut offsets = Vec::new();
    for epoch in 0..65 {
        offsets.push(engine.submit(epoch, 1, b"lives"));
        engine.advance(1, epoch, 2);
        engine.cut(epoch);
    }
    engine.advance(0, 65, 1);
    let mut client = leader(&engine.cluster, "ledger");
    assert_eq!(client.fetch("ledger", offsets[0]), Err(ResponseError::OffsetOutOfRange));
    assert_eq!(client.offset("ledger", EARLIEST), Ok(offsets[1]));
    assert_eq!(timestamps(&mut client, offsets[1]).len(), 64);
}

/// librdkafka takes a batch without records for a record that was too large.
#[test]
fn gap_without_transactions_ends_with_a_marker() {
    let mut engine = Engine::start();
    let offset = engine.submit(0, 10, b"lives");
    for (stream, timestamp) in [(0, 20), (0, 30), (1, 30)] {
        engine.advance(stream, 0, timestamp);
    }
    let mut client = leader(&engine.cluster, "ledger");
    wait_for(&engine.cluster, "the watermark", || client.offset("ledger", LATEST).ok().filter(|it| *it == offset + 3));
    let records = RecordBatchDecoder::decode(&mut client.fetch("ledger", offset + 1).unwrap()).unwrap().records;
    assert_eq!(Vec::from_iter(records.iter().map(|it| (it.control, it.offset))), [(true, offset + 2)]);
}

#[test]
fn only_a_leader_that_has_decided_all_earlier_entries_names_the_end() {
    let mut cluster = create(&Engine::shape(2));
    for node in cluster.ids() {
        cluster.reconfigure(node, plimsoll::local::relax_timeouts).unwrap();
        cluster.reconfigure(node, |it| it.engine.epoch_grace_ms = 60_000).unwrap();
    }
    cluster.start(NodeId(2)).unwrap();
    let mut engine = Engine::start_in(cluster);
    engine.advance(1, 0, 5);
    let undecided = engine.submit(0, 10, b"dies");
    assert_eq!(leader(&engine.cluster, "ledger").offset("ledger", LATEST), Ok(undecided));

    engine.transfer(ShardId(0), NodeId(2));
    let [mut old, mut new] = [1, 2].map(|node| Connection::open(&engine.cluster, NodeId(node)));
    wait_for(&engine.cluster, "node 2 serves", || new.offset("ledger", EARLIEST).ok());
    for query in [LATEST, 10] {
        assert_eq!(new.offset("ledger", query), Err(ResponseError::LeaderNotAvailable));
        assert_eq!(old.offset("ledger", query), Err(ResponseError::NotLeaderOrFollower));
    }
    assert_eq!(old.fetch("ledger", undecided), Err(ResponseError::NotLeaderOrFollower));
    assert!(new.call(12, &fetch_request("ledger", undecided)).responses[0].partitions[0].high_watermark > undecided);
    engine.cut(0);
    assert!(retry(&engine.cluster, |it| it.offset("ledger", LATEST)).unwrap() > undecided);
}

/// Returns an engine whose stream has a transaction and then a gap of 3 offsets, and the gap's first offset.
fn engine_with_gap() -> (Engine, i64) {
    let mut engine = Engine::start();
    let gap = engine.submit(0, 10, b"lives") + 1;
    for (stream, timestamp) in [(0, 20), (0, 30), (0, 40), (1, 90)] {
        engine.advance(stream, 0, timestamp);
    }
    let mut client = leader(&engine.cluster, "ledger");
    wait_for(&engine.cluster, "the watermark", || client.offset("ledger", LATEST).ok().filter(|it| *it == gap + 3));
    (engine, gap)
}

#[test]
fn client_that_knows_no_markers_passes_a_gap_without_a_record() {
    let (engine, gap) = engine_with_gap();
    let mut client = leader(&engine.cluster, "ledger");
    // kafka-python 2.0 needs a record, and drops it if it lies before the requested offset.
    for (version, offsets) in [(4, &[gap - 1][..]), (5, &[]), (10, &[])] {
        let response = client.call(version, &fetch_request("ledger", gap));
        let mut batch = response.responses[0].partitions[0].records.clone().unwrap();
        let base_offset = i64::from_be_bytes(batch[..8].try_into().unwrap());
        let last_delta = i32::from_be_bytes(batch[23..27].try_into().unwrap());
        assert_eq!(base_offset + i64::from(last_delta), gap + 2);
        let records = RecordBatchDecoder::decode(&mut batch).unwrap().records;
        assert_eq!(Vec::from_iter(records.iter().map(|it| it.offset)), offsets);
    }
}

/// kafka-go moves its position only for a record.
#[test]
fn client_that_stays_before_a_long_gap_gets_the_next_transaction() {
    let (mut engine, gap) = engine_with_gap();
    let next = engine.submit(0, 50, b"next");
    let mut request = fetch_request("ledger", gap);
    request.topics[0].partitions[0].partition_max_bytes = 1;
    let first_offset = |client: &mut Connection, request: &FetchRequest| {
        let batches = client.call(10, request).responses[0].partitions[0].records.clone().unwrap();
        decode(batches).first().map(|record| record.offset)
    };
    let waiting = request.clone().with_min_bytes(1).with_max_wait_ms(600_000);
    assert_eq!(first_offset(&mut leader(&engine.cluster, "ledger"), &waiting), Some(next));
    let mut client = leader(&engine.cluster, "ledger");
    assert_eq!((0..4).find_map(|_| first_offset(&mut client, &request)), Some(next));
    assert_eq!(first_offset(&mut client, &fetch_request("ledger", gap - 1)), Some(gap - 1));
}
