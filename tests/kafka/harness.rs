//! Clusters with a gateway, and a client that sends single requests.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
pub(crate) use kafka_protocol::ResponseError;
pub(crate) use kafka_protocol::messages::*;
use kafka_protocol::protocol::{Decodable, HeaderVersion as _, Request, StrBytes, encode_request_header_into_buffer};
use kafka_protocol::records::{
    Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};
pub(crate) use plimsoll::config::{Config, TopicConfig};
use plimsoll::local::relax_timeouts;
pub(crate) use plimsoll::local::{Cluster, ClusterOptions};
pub(crate) use plimsoll::types::{NodeId, ShardId};

use crate::support::{cluster_dir, wait_within};

/// Limit for the tests of the gateway, which take no turns: all their clusters share the machine.
pub(crate) const CROWDED_PATIENCE: Duration = crate::support::PATIENCE.saturating_mul(2);

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_plimsoll");

pub(crate) const HIGHEST_TIMESTAMP: i64 = -3;
pub(crate) const EARLIEST: i64 = -2;
pub(crate) const LATEST: i64 = -1;

/// An offset that only the records after a restore exceed.
pub(crate) const RAISED: i64 = 1 << 40;

/// Declares the topics `orders` and `quiet`, with one partition each. The log may overwrite their records.
pub(crate) fn declare_topics(config: &mut Config) {
    relax_timeouts(config);
    config.kafka.initial_rebalance_delay_ms = Some(0);
    let topic =
        |name: &str| (name.to_owned(), TopicConfig { partitions: 1, retention_ms: 0, ..TopicConfig::default() });
    config.kafka.topics.extend(["orders", "quiet"].map(topic));
}

/// Shards 0 and 1 are not reserved, and three shards are free for more topics.
pub(crate) fn shape(nodes: u32) -> ClusterOptions {
    let small = ClusterOptions { segment_mib: 8, capacity_mib: 48, chunks: 8, sealed: false, ..Default::default() };
    ClusterOptions { nodes, shards: 8, kafka_shards: 6, tune: declare_topics, ..small }
}

pub(crate) fn create(shape: &ClusterOptions) -> Cluster {
    Cluster::new(Path::new(PROGRAM), &cluster_dir("kafka"), shape).unwrap()
}

pub(crate) fn start(shape: &ClusterOptions) -> Cluster {
    let mut cluster = create(shape);
    restart(&mut cluster);
    cluster
}

/// Kills all nodes, and starts them again.
pub(crate) fn restart(cluster: &mut Cluster) {
    for node in cluster.ids() {
        if cluster.pid(node).is_some() {
            cluster.kill(node).unwrap();
        }
    }
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
}

#[track_caller]
pub(crate) fn wait_for<T>(cluster: &Cluster, what: &str, attempt: impl FnMut() -> Option<T>) -> T {
    let what = std::fmt::from_fn(|f| write!(f, "{what}{}", cluster.all_log_tails()));
    wait_within(CROWDED_PATIENCE, what, attempt)
}

/// Repeats a request on all nodes until one answers without an error that clients retry after.
#[track_caller]
pub(crate) fn retry<T>(
    cluster: &Cluster,
    mut request: impl FnMut(&mut Connection) -> Result<T, ResponseError>,
) -> Result<T, ResponseError> {
    wait_for(cluster, "a node serves the request", || {
        let connections = cluster.ids().into_iter().filter_map(|node| Connection::try_open(cluster, node));
        connections.map(|mut it| request(&mut it)).find(|result| !result.as_ref().is_err_and(|it| it.is_retriable()))
    })
}

/// Connects to the leader of a topic's first partition.
pub(crate) fn leader(cluster: &Cluster, topic: &str) -> Connection {
    Connection::open(cluster, retry(cluster, |it| it.offset(topic, LATEST).map(|_| it.node)).unwrap())
}

/// Creates a topic, also if a leader changes meanwhile.
pub(crate) fn create_topic(cluster: &Cluster, topic: &str, partitions: i32) {
    let created = retry(cluster, |it| it.create_topic(topic, partitions, ("retention.ms", "0")));
    assert!(matches!(created, Ok(()) | Err(ResponseError::TopicAlreadyExists)), "{created:?}");
}

/// Deletes a topic, also if a leader changes meanwhile.
pub(crate) fn delete_topic(cluster: &Cluster, topic: &str) {
    let is_gone = |error| if error == ResponseError::UnknownTopicOrPartition { Ok(()) } else { Err(error) };
    assert_eq!(retry(cluster, |it| it.delete_topic(topic).or_else(is_gone)), Ok(()));
}

pub(crate) fn name<T: From<StrBytes>>(text: &str) -> T {
    StrBytes::from_string(text.to_owned()).into()
}

pub(crate) fn check(code: i16) -> Result<(), ResponseError> {
    ResponseError::try_from_code(code).map_or(Ok(()), Err)
}

/// Returns the value of the record with this sequence number.
pub(crate) fn value(sequence: i32, len_bytes: usize) -> Bytes {
    sequence.to_be_bytes().repeat(len_bytes / 4).into()
}

/// Encodes a batch of an idempotent producer. The timestamp of a record is ten times its sequence number.
pub(crate) fn batch(sequences: std::ops::Range<i32>, len_bytes: usize) -> Bytes {
    batch_of(7, sequences, len_bytes)
}

/// Like [`batch`], for the producer with this id.
pub(crate) fn batch_of(producer_id: i64, sequences: std::ops::Range<i32>, len_bytes: usize) -> Bytes {
    let record = |sequence: i32| Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id,
        producer_epoch: 0,
        timestamp_type: TimestampType::Creation,
        offset: sequence.into(),
        sequence,
        timestamp: 10 * i64::from(sequence),
        key: None,
        value: Some(value(sequence, len_bytes)),
        headers: Default::default(),
    };
    let (mut bytes, options) = (BytesMut::new(), RecordEncodeOptions { version: 2, compression: Compression::None });
    RecordBatchEncoder::encode(&mut bytes, &Vec::from_iter(sequences.map(record)), &options).unwrap();
    bytes.freeze()
}

/// Returns the records that a client passes to its program.
pub(crate) fn decode(mut batches: Bytes) -> Vec<Record> {
    let sets = RecordBatchDecoder::decode_all(&mut batches).unwrap();
    sets.into_iter().flat_map(|set| set.records).filter(|record| !record.control).collect()
}

pub(crate) fn produce_request(topic: &str, batch: Bytes, acks: i16) -> ProduceRequest {
    let partition = produce_request::PartitionProduceData::default().with_records(Some(batch));
    let topic = produce_request::TopicProduceData::default().with_name(name(topic));
    let request = ProduceRequest::default().with_acks(acks).with_timeout_ms(CROWDED_PATIENCE.as_millis() as i32);
    request.with_topic_data(vec![topic.with_partition_data(vec![partition])])
}

pub(crate) fn fetch_request(topic: &str, offset: i64) -> FetchRequest {
    let partition =
        fetch_request::FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(1 << 20);
    let topic = fetch_request::FetchTopic::default().with_topic(name(topic)).with_partitions(vec![partition]);
    FetchRequest::default().with_topics(vec![topic])
}

pub(crate) fn metadata_request(topic: &str) -> MetadataRequest {
    let topic = metadata_request::MetadataRequestTopic::default().with_name(Some(name(topic)));
    MetadataRequest::default().with_topics(Some(vec![topic])).with_allow_auto_topic_creation(false)
}

pub(crate) fn commit_request(topic: &str, group: &str, offset: i64, metadata: &str) -> OffsetCommitRequest {
    let partition = offset_commit_request::OffsetCommitRequestPartition::default()
        .with_committed_offset(offset)
        .with_committed_metadata(Some(name(metadata)));
    let topic = offset_commit_request::OffsetCommitRequestTopic::default().with_name(name(topic));
    OffsetCommitRequest::default().with_group_id(name(group)).with_topics(vec![topic.with_partitions(vec![partition])])
}

pub(crate) struct Connection {
    pub(crate) node: NodeId,
    pub(crate) socket: TcpStream,
}

impl Connection {
    pub(crate) fn open(cluster: &Cluster, node: NodeId) -> Connection {
        Connection::try_open(cluster, node).unwrap()
    }

    pub(crate) fn try_open(cluster: &Cluster, node: NodeId) -> Option<Connection> {
        let socket = TcpStream::connect(cluster.config(node).kafka.listen?).ok()?;
        socket.set_read_timeout(Some(CROWDED_PATIENCE)).and(socket.set_nodelay(true)).unwrap();
        Some(Connection { node, socket })
    }

    pub(crate) fn send_frame(&mut self, frame: &[u8]) {
        self.socket.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat()).unwrap();
    }

    pub(crate) fn send<R: Request>(&mut self, version: i16, request: &R) {
        let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
        let mut frame = Vec::new();
        encode_request_header_into_buffer(&mut frame, &header.with_correlation_id(R::KEY.into())).unwrap();
        request.encode(&mut frame, version).unwrap();
        self.send_frame(&frame);
    }

    pub(crate) fn receive<R: Request>(&mut self, version: i16) -> R::Response {
        let mut length = [0; 4];
        self.socket.read_exact(&mut length).unwrap();
        let mut frame = BytesMut::zeroed(u32::from_be_bytes(length) as usize);
        self.socket.read_exact(&mut frame).unwrap();
        let header = ResponseHeader::decode(&mut frame, R::Response::header_version(version)).unwrap();
        assert_eq!(header.correlation_id, i32::from(R::KEY));
        Decodable::decode(&mut frame, version).unwrap()
    }

    pub(crate) fn call<R: Request>(&mut self, version: i16, request: &R) -> R::Response {
        self.send(version, request);
        self.receive::<R>(version)
    }

    /// Receives the base offset of a batch that was sent in version 9.
    pub(crate) fn produced(&mut self) -> Result<i64, ResponseError> {
        let answer = &self.receive::<ProduceRequest>(9).responses[0].partition_responses[0];
        check(answer.error_code).map(|()| answer.base_offset)
    }

    pub(crate) fn produce(&mut self, topic: &str, batch: Bytes) -> Result<i64, ResponseError> {
        self.send(9, &produce_request(topic, batch, -1));
        self.produced()
    }

    /// Receives the batches of a fetch that was sent in version 12.
    pub(crate) fn fetched(&mut self) -> Result<Bytes, ResponseError> {
        let answer = self.receive::<FetchRequest>(12).responses.remove(0).partitions.remove(0);
        check(answer.error_code).map(|()| answer.records.unwrap())
    }

    pub(crate) fn fetch(&mut self, topic: &str, offset: i64) -> Result<Bytes, ResponseError> {
        self.send(12, &fetch_request(topic, offset));
        self.fetched()
    }

    pub(crate) fn offset(&mut self, topic: &str, timestamp: i64) -> Result<i64, ResponseError> {
        let partition = list_offsets_request::ListOffsetsPartition::default().with_timestamp(timestamp);
        let topic = list_offsets_request::ListOffsetsTopic::default().with_name(name(topic));
        let request = ListOffsetsRequest::default().with_topics(vec![topic.with_partitions(vec![partition])]);
        let answer = &self.call(if timestamp == HIGHEST_TIMESTAMP { 7 } else { 6 }, &request).topics[0].partitions[0];
        check(answer.error_code).map(|()| answer.offset)
    }

    /// Commits an offset of `orders`, as a member and its generation, or as `("", -1)`.
    pub(crate) fn commit(
        &mut self,
        group: &str,
        member: (&str, i32),
        offset: i64,
        metadata: &str,
    ) -> Result<(), ResponseError> {
        self.commit_in("orders", group, member, offset, metadata)
    }

    pub(crate) fn commit_in(
        &mut self,
        topic: &str,
        group: &str,
        member: (&str, i32),
        offset: i64,
        metadata: &str,
    ) -> Result<(), ResponseError> {
        let request = commit_request(topic, group, offset, metadata).with_member_id(name(member.0));
        check(self.call(8, &request.with_generation_id_or_member_epoch(member.1)).topics[0].partitions[0].error_code)
    }

    /// Forms the group `audit` with one member. Returns its id and generation.
    pub(crate) fn join(&mut self, instance: Option<&str>) -> Result<(String, i32), ResponseError> {
        self.join_with(instance, Bytes::new())
    }

    /// Like [`Connection::join`], for a member that subscribes to one topic.
    pub(crate) fn subscribe(&mut self, topic: &str) -> Result<(String, i32), ResponseError> {
        self.join_with(None, [&[0, 0, 0, 0, 0, 1, 0, topic.len() as u8], topic.as_bytes()].concat().into())
    }

    fn join_with(&mut self, instance: Option<&str>, subscription: Bytes) -> Result<(String, i32), ResponseError> {
        let protocol = join_group_request::JoinGroupRequestProtocol::default().with_name(name("range"));
        let protocol = protocol.with_metadata(subscription);
        let request = JoinGroupRequest::default().with_group_id(name("audit")).with_protocol_type(name("consumer"));
        let request =
            request.with_session_timeout_ms(600_000).with_rebalance_timeout_ms(30_000).with_protocols(vec![protocol]);
        let request = request.with_group_instance_id(instance.map(name));
        let mut joined = self.call(7, &request);
        if check(joined.error_code) == Err(ResponseError::MemberIdRequired) {
            joined = self.call(7, &request.with_member_id(joined.member_id));
        }
        check(joined.error_code)?;
        let request = SyncGroupRequest::default().with_group_id(name("audit")).with_member_id(joined.member_id.clone());
        check(self.call(4, &request.with_generation_id(joined.generation_id)).error_code)?;
        Ok((joined.member_id.to_string(), joined.generation_id))
    }

    pub(crate) fn metadata(&mut self, topic: &str) -> MetadataResponse {
        self.call(12, &metadata_request(topic))
    }

    /// Sets a setting of a topic, or deletes it.
    pub(crate) fn alter(&mut self, topic: &str, key: &str, value: Option<&str>) -> Result<(), ResponseError> {
        let config = incremental_alter_configs_request::AlterableConfig::default().with_name(name(key));
        let resource = incremental_alter_configs_request::AlterConfigsResource::default()
            .with_resource_type(2)
            .with_resource_name(name(topic))
            .with_configs(vec![config.with_config_operation(value.is_none().into()).with_value(value.map(name))]);
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
        check(self.call(1, &request).responses[0].error_code)
    }

    pub(crate) fn delete_topic(&mut self, topic: &str) -> Result<(), ResponseError> {
        check(self.call(5, &DeleteTopicsRequest::default().with_topic_names(vec![name(topic)])).responses[0].error_code)
    }

    pub(crate) fn committed(&mut self, group: &str) -> Result<Option<i64>, ResponseError> {
        let response = self.call(7, &OffsetFetchRequest::default().with_group_id(name(group)).with_topics(None));
        check(response.error_code).map(|()| Some(response.topics.first()?.partitions[0].committed_offset))
    }

    pub(crate) fn create_topic(
        &mut self,
        topic: &str,
        partitions: i32,
        setting: (&str, &str),
    ) -> Result<(), ResponseError> {
        let config = create_topics_request::CreatableTopicConfig::default().with_name(name(setting.0));
        let topic = create_topics_request::CreatableTopic::default()
            .with_name(name(topic))
            .with_num_partitions(partitions)
            .with_replication_factor(-1)
            .with_configs(vec![config.with_value(Some(name(setting.1)))]);
        check(self.call(6, &CreateTopicsRequest::default().with_topics(vec![topic])).topics[0].error_code)
    }
}

/// Creates a topic with a retention of a week, and writes to it until the log rejects even a short record.
pub(crate) fn fill_log(cluster: &Cluster, topic: &str) {
    retry(cluster, |it| it.create_topic(topic, 1, ("retention.ms", "604800000"))).unwrap();
    let mut sequence = 0;
    for len_bytes in [500_000, 16_000, 8] {
        let mut produce =
            |client: &mut Connection| match client.produce(topic, batch(sequence..sequence + 1, len_bytes)) {
                Err(ResponseError::KafkaStorageError) => Ok(false),
                produced => produced.map(|_| sequence += 1).map(|()| true),
            };
        while retry(cluster, &mut produce).unwrap() {}
    }
}

/// Returns the value of a topic's setting.
pub(crate) fn setting(client: &mut Connection, topic: &str, key: &str) -> Result<String, ResponseError> {
    let resource = describe_configs_request::DescribeConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(name(topic))
        .with_configuration_keys(Some(vec![name(key)]));
    let result = client.call(4, &DescribeConfigsRequest::default().with_resources(vec![resource])).results.remove(0);
    check(result.error_code).map(|()| result.configs[0].value.as_ref().unwrap().to_string())
}
