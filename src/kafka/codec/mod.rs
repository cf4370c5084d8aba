//! Decodes requests and encodes responses, with the types that `kafka-protocol` generates from Kafka's own schemas.

pub(super) mod batch;
pub(super) mod compression;
#[cfg(any(test, feature = "sim"))]
#[cfg_attr(not(feature = "sim"), allow(unreachable_pub))]
pub mod fuzz;
mod layout;
mod lz4;

use std::ops::RangeInclusive;

use bytes::{Buf as _, BufMut as _, Bytes};
use kafka_protocol::messages::{self, ApiKey, RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{Decodable as _, Encodable, HeaderVersion};

use self::layout::FieldLayout::{self, Blob, Fixed, Since, Structs, Text, Until, Values};

/// Memory of a decoded element and of the answer to it, in bytes.
const ELEMENT_BYTES: usize = 256;

/// A kind of request that the gateway answers.
pub(super) struct SupportedApi {
    pub(super) key: ApiKey,
    pub(super) versions: RangeInclusive<i16>,
    layout: &'static [FieldLayout],
    decode: fn(&mut Bytes, i16) -> Result<RequestBody, String>,
}

macro_rules! apis {
    ($($key:ident $request:ident $first:literal $last:literal $layout:expr;)*) => {
        pub(super) enum RequestBody {
            $($key(messages::$request),)*
            /// `ApiVersions` of an unknown version. The answer has version 0, and names the known ones.
            UnknownApiVersions,
        }

        pub(super) const APIS: &[SupportedApi] = &[$(SupportedApi {
            key: ApiKey::$key,
            versions: $first..=$last,
            layout: &$layout,
            decode: |bytes, version| {
                messages::$request::decode(bytes, version).map(RequestBody::$key).map_err(|error| error.to_string())
            },
        },)*];
    };
}

// Each row has the first and the last version, and the fields.
apis! {
    Produce ProduceRequest 3 9 [Text, Fixed(6), Structs(&[Text, Structs(&[Fixed(4), Blob])])];
    Fetch FetchRequest 4 12 [
        Fixed(17),
        Since(7, &Fixed(8)),
        Structs(&[Text, Structs(&[Fixed(16), Since(5, &Fixed(8)), Since(9, &Fixed(4)), Since(12, &Fixed(4))])]),
        Since(7, &Structs(&[Text, Values(&Fixed(4))])),
        Since(11, &Text),
    ];
    ListOffsets ListOffsetsRequest 1 7
        [Fixed(4), Since(2, &Fixed(1)), Structs(&[Text, Structs(&[Fixed(12), Since(4, &Fixed(4))])])];
    Metadata MetadataRequest 0 12 [
        Structs(&[Since(10, &Fixed(16)), Text]),
        Since(4, &Fixed(1)), Since(8, &Until(10, &Fixed(1))), Since(8, &Fixed(1)),
    ];
    OffsetCommit OffsetCommitRequest 2 8 [
        Text, Fixed(4), Text, Since(7, &Text), Until(4, &Fixed(8)),
        Structs(&[Text, Structs(&[Fixed(12), Since(6, &Fixed(4)), Text])]),
    ];
    OffsetFetch OffsetFetchRequest 1 7 [Text, Structs(&[Text, Values(&Fixed(4))]), Since(7, &Fixed(1))];
    FindCoordinator FindCoordinatorRequest 0 3 [Text, Since(1, &Fixed(1))];
    JoinGroup JoinGroupRequest 0 9
        [Text, Fixed(4), Since(1, &Fixed(4)), Text, Since(5, &Text), Text, Structs(&[Text, Blob]), Since(8, &Text)];
    Heartbeat HeartbeatRequest 0 4 [Text, Fixed(4), Text, Since(3, &Text)];
    LeaveGroup LeaveGroupRequest 0 4 [Text, Until(2, &Text), Since(3, &Structs(&[Text, Text]))];
    SyncGroup SyncGroupRequest 0 4 [Text, Fixed(4), Text, Since(3, &Text), Structs(&[Text, Blob])];
    DescribeGroups DescribeGroupsRequest 0 5 [Values(&Text), Since(3, &Fixed(1))];
    ListGroups ListGroupsRequest 0 4 [Since(4, &Values(&Text))];
    SaslHandshake SaslHandshakeRequest 0 1 [Text];
    ApiVersions ApiVersionsRequest 0 4 [Since(3, &Text), Since(3, &Text)];
    CreateTopics CreateTopicsRequest 2 7
        [Structs(&[Text, Fixed(6), Structs(&[Fixed(4), Values(&Fixed(4))]), Structs(&[Text, Text])]), Fixed(5)];
    InitProducerId InitProducerIdRequest 0 4 [Text, Fixed(4), Since(3, &Fixed(10))];
    DescribeConfigs DescribeConfigsRequest 1 4
        [Structs(&[Fixed(1), Text, Values(&Text)]), Fixed(1), Since(3, &Fixed(1))];
    SaslAuthenticate SaslAuthenticateRequest 0 2 [Blob];
    DeleteGroups DeleteGroupsRequest 0 2 [Values(&Text)];
    DescribeCluster DescribeClusterRequest 0 0 [Fixed(1)];
    DeleteTopics DeleteTopicsRequest 1 6 [Since(6, &Structs(&[Text, Fixed(16)])), Until(5, &Values(&Text)), Fixed(4)];
    CreatePartitions CreatePartitionsRequest 0 3 [Structs(&[Text, Fixed(4), Structs(&[Values(&Fixed(4))])]), Fixed(5)];
    AlterConfigs AlterConfigsRequest 0 2 [Structs(&[Fixed(1), Text, Structs(&[Text, Text])]), Fixed(1)];
    IncrementalAlterConfigs IncrementalAlterConfigsRequest 0 1
        [Structs(&[Fixed(1), Text, Structs(&[Text, Fixed(1), Text])]), Fixed(1)];
    OffsetDelete OffsetDeleteRequest 0 0 [Text, Structs(&[Text, Structs(&[Fixed(4)])])];
    DescribeAcls DescribeAclsRequest 1 3 [Fixed(1), Text, Fixed(1), Text, Text, Fixed(2)];
    DescribeLogDirs DescribeLogDirsRequest 1 4 [Structs(&[Text, Values(&Fixed(4))])];
    ConsumerGroupHeartbeat ConsumerGroupHeartbeatRequest 0 1 [
        Text, Text, Fixed(4), Text, Text, Fixed(4), Values(&Text), Since(1, &Text), Text,
        Structs(&[Fixed(16), Values(&Fixed(4))]),
    ];
}

/// A decoded request. Its strings and bytes refer to the frame.
pub(super) struct KafkaRequest {
    pub(super) header: RequestHeader,
    pub(super) body: RequestBody,
    /// An upper bound of the memory that the request holds.
    pub(super) memory_bytes: usize,
}

/// Decodes a frame without its length. After an error, Kafka closes the connection.
pub(super) fn decode_request(mut frame: Bytes) -> Result<KafkaRequest, String> {
    let mut head = frame.get(..8).ok_or("a request is shorter than its header")?;
    let (key, version, correlation_id) = (head.get_i16(), head.get_i16(), head.get_i32());
    let Some(api) = APIS.iter().find(|api| api.key as i16 == key && api.versions.contains(&version)) else {
        if key != ApiKey::ApiVersions as i16 {
            return Err(format!("version {version} of request {key} is not supported; see src/kafka/README.md"));
        }
        let header = RequestHeader::default().with_correlation_id(correlation_id);
        return Ok(KafkaRequest { header, body: RequestBody::UnknownApiVersions, memory_bytes: 0 });
    };
    let malformed = |why: &str| format!("malformed request {:?} of version {version}: {why}", api.key);
    let header_version = api.key.request_header_version(version);
    let measured = layout::measure(&frame, api.layout, version, header_version >= 2);
    let (elements, rest_bytes) = measured.ok_or_else(|| malformed("a length exceeds the request or its limit"))?;
    let memory_bytes = frame.len() + elements * ELEMENT_BYTES;
    // Kafka ignores bytes after the last field, and some clients send them.
    frame.truncate(frame.len() - rest_bytes);
    let header = RequestHeader::decode(&mut frame, header_version).map_err(|error| malformed(&error.to_string()))?;
    let body = (api.decode)(&mut frame, version).map_err(|why| malformed(&why))?;
    if !frame.is_empty() {
        return Err(malformed("a tagged field has the wrong length"));
    }
    Ok(KafkaRequest { header, body, memory_bytes })
}

/// Encodes the frame that answers a request, with its length.
pub(super) fn encode_response<R: Encodable + HeaderVersion>(
    request: &RequestHeader,
    response: &R,
) -> Result<Vec<u8>, String> {
    let (key, version) = (request.request_api_key, request.request_api_version);
    let failed = |error| format!("cannot answer version {version} of request {key}: {error}");
    let mut frame = Vec::with_capacity(16 + response.compute_size(version).map_err(failed)?);
    frame.put_u32(0);
    let header = ResponseHeader::default().with_correlation_id(request.correlation_id);
    header.encode(&mut frame, R::header_version(version)).map_err(failed)?;
    response.encode(&mut frame, version).map_err(failed)?;
    let len_bytes = frame.len() as u32 - 4;
    frame[..4].copy_from_slice(&len_bytes.to_be_bytes());
    Ok(frame)
}

/// Reads an unsigned number of up to `bytes_max` groups of seven bits, the lowest first.
fn varint(bytes: &mut &[u8], bytes_max: u32) -> Option<u64> {
    let mut value = 0;
    for group in 0..bytes_max {
        let byte = *bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << (7 * group);
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}
