//! Client requests and replies. Both directions pipeline: `request` links a reply to its request.
//!
//! ```text
//! request  0 kind         u8   1 submit, 2 read, 3 status, 4 transfer, 5 read index, 6 stream, 7 subscribe,
//!                              8 release, 9 base, 10 members, 11 set members, 12 addresses (since wire version 2),
//!                              13 latencies (since wire version 3), 14 health, 15 change of members, 16 founding,
//!                              17 idle, 22 relay, 23 inbox, 24 leadership (all since wire version 4),
//!                              25 lease, 26 confirm (see `lease.rs`), 27 subscribe quietly, 28 lane status,
//!                              29 shrink (with the fields of 1; only to a node with `Symptom::AcceptsShrinks`; all
//!                              since wire version 5), 30 open writer, 31 numbered (see `writer.rs`), 32 declare,
//!                              33 registry, 34 dropped records, 35 checkpoint, 36 guarded change,
//!                              37 resync (see `resync.rs`), 38 engine's figures, 39 chain, 40 charter (all since
//!                              version 7), 41 accept loss (only to a node that reports one; see `loss.rs`),
//!                              42 backups (see `backups.rs`)
//!          1 flag         u8   1: acks: 0 none, 1 leader, 2 quorum; 2: wait;
//!                              6: 1 register, 2 advance, 3 end of stream, 4 end of epoch, 5 cut epoch;
//!                              40: 0 claim, 1 keep, 2 drop the oldest, 3 give up;
//!                              42: 0 list, 1 report, 2 retire; else 0
//!          2 reserved     u16  0
//!          4 shard        u32
//!          8 request      u64
//!         16 position     u64  1, advance, 17: timestamp; 2: from; 8: through; 11, 36: the voters
//!         24 session      u64  1; 11, 36: the learners; 41: the name of the loss
//!         32 serial       u64  1
//!         40 number       u32  1, advance, end of epoch, cut epoch, 17: epoch; 2: bytes_max; 4: the next leader;
//!                              register: the stream; 32: the number of streams
//!         44 payload_crc  u32  1: CRC32C of the bytes in the body
//!         48 more_bytes   u32  1: of the same record, in later submits
//!         52 body_bytes   u32  1: of the payload, in the body; 22: of the message; 25: of the report;
//!                              42: of the backup
//!         56 term         u64  1: since wire version 2: only a leader of this term accepts the record; 0: any
//!                              24: only a later term is reported
//!
//! reply    0 kind         u8   1 outcome, 2 records, 3 status, 4 read index, 5 go away, 6 stream,
//!                              7 epoch closed, 8 members, 9 addresses, 10 latencies
//!          1 code         u8   1: 1 committed, 2 not leader, 3 busy, 4 log full, 5 unknown, 6 invalid, 7 stopping,
//!                              8 accepted, 9 behind, 10 unregistered, 11 epoch closed, 12 compacted, 13 forbidden;
//!                              3, 6: 0 follower, 1 pre-candidate, 2 candidate, 3 leader; 8: 1 settled; else 0
//!          2 log_used     u16  3: thousandths of the lane's log that the shard pins
//!          4 extent       u32  2: bytes of records in the body, a multiple of 8; 3: elections; behind: the epoch;
//!                              busy: the reason, 0 unknown; epoch closed, 6: the open epoch; 7: the closed one;
//!                              9, 10: bytes of the list in the body
//!          8 request      u64  5: 0
//!         16 term         u64  committed: the entry's; 3, 6: the node's
//!         24 index        u64  committed: the entry's; compacted: the first one; 2: next; 3: of the last entry;
//!                              4: the read index; 6: bit 0: the open epoch is closing, bit 1: open,
//!                              bit 2: takes_records, bit 3: release_due
//!         32 stamp        u64  committed, behind: the timestamp; 3: the last entry's term; 6: the watermark's
//!                              timestamp; 7: the last timestamp that survives
//!         40 commit       u64  2, 3; 6: the watermark's epoch
//!         48 durable      u64  3; 6: the stream's timestamp in the open epoch
//!         56 shard        u32  3, 6, 7, 8; 9, 10: CRC32C of the list
//!         60 leader       u32  not leader, 3, 6: the leader; 0: unknown
//! ```
//! Members are sets of nodes: `term` holds the voters, `index` the previous ones, `stamp` those of the target, and
//! `commit` the learners. `members.rs` has the fields of a change. Fields that a kind does not use are zero, and the
//! parts of the body add up to its length.
//!
//! Kinds and fields without a remark exist since wire version 1. A node disconnects a client that sends an unknown one.
//! A client therefore sends later ones only if the node's welcome states their version: see [`super::hello::Versions`].
//!
//! This module does not verify a submit's `payload_crc`. The shard verifies it when it accepts the record, so each byte
//! is summed only once.

mod access;
mod addresses;
mod backups;
mod busy;
mod charter;
mod facts;
mod health;
mod latencies;
mod lease;
mod loss;
mod members;
mod outcome;
mod relay;
mod replies;
mod resync;
mod role;
mod rows;
mod saves;
mod spares;
mod status;
mod stream;
mod submit;
mod writer;

pub(crate) use self::addresses::UNMATCHED_REQUEST;
pub use self::addresses::{decode_addresses, encode_addresses};
pub use self::backups::BackupChange;
pub(crate) use self::backups::BackupRow;
pub use self::busy::BusyReason;
pub use self::charter::CharterChange;
pub(crate) use self::facts::NodeFacts;
pub(crate) use self::health::{HealthReport, Symptom};
pub use self::latencies::{RecordStage, decode_latencies, encode_latencies};
pub use self::lease::LeaseRequest;
pub(crate) use self::lease::{LeaseAnswer, LeaseReport};
pub(crate) use self::loss::LossReport;
pub use self::members::ShardMembers;
#[cfg(feature = "client")]
pub(crate) use self::members::decode_founding;
pub(crate) use self::members::encode_founding;
use self::members::{change_from_row, change_row, set_members_row};
#[cfg(feature = "node")]
pub(crate) use self::relay::relayed_messages;
pub(crate) use self::relay::{GatewayReport, LogNeeds, PeerSurvey, RELAYED_BYTES_MAX, push_relayed};
pub use self::replies::{decode_replies, for_each_reply};
pub use self::resync::ResyncStep;
pub(crate) use self::resync::{ResyncOrder, ResyncProblem, ResyncReceipt, ResyncResult};
use self::rows::{ReplyRow, RequestRow};
pub(crate) use self::saves::{SaveAdvice, SaveAnswer, SaveProblem, SaveReport};
pub(crate) use self::spares::{PaceReport, SpareTable};
pub use self::status::ShardStatus;
pub use self::stream::{StreamRequest, StreamStatus};
pub use self::submit::{SNAPSHOT_SERIAL, SubmitRequest};
use super::DecodeError;
use super::frame::{self, FrameKind, check_position};
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::types::{
    EntryId, Epoch, Index, MemberChange, NodeId, NodeSet, ShardId, SharedBytes, Stamp, Term, Timestamp,
};

/// A request of a client. `request` identifies each one in its replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum Request<'a> {
    /// Appends a record to a shard's log.
    Submit(SubmitRequest<'a>),
    /// Reads committed records from an index on, or from the first one that the log holds if `from` is 0. The reply is
    /// at most `bytes_max` long, but a single record may exceed that. With `wait`, the node waits for a record at
    /// `from` if there is none yet.
    Read { request: u64, shard: ShardId, from: Index, bytes_max: u32, wait: bool },
    /// Requests the state of a shard on this node.
    Status { request: u64, shard: ShardId },
    /// Transfers the shard's leadership to another node. The answer is `Busy` if the leader has not heard that node for
    /// an election timeout: it would reject records while it waits in vain.
    Transfer { request: u64, shard: ShardId, to: NodeId },
    /// Requests a read index. A reader that reads up to it misses no record that was acknowledged before this request.
    ReadIndex { request: u64, shard: ShardId },
    /// Appends a control record to an engine's stream. Answered once that record is committed. For a registration,
    /// `shard` is the registry shard.
    Stream { request: u64, shard: ShardId, command: StreamRequest },
    /// Subscribes to a stream's status: the node sends it now and after every change.
    Subscribe { request: u64, shard: ShardId },
    /// Lets all nodes drop the shard's records that end at `through` or before. Answered once that is committed.
    Release { request: u64, shard: ShardId, through: Index },
    /// Requests the shard's base on this node: the record after which its log begins, or nothing if the log is whole.
    /// The answer is [`Reply::Records`], and `next` is the log's first index.
    Base { request: u64, shard: ShardId },
    /// Requests the shard's members from its leader.
    Members { request: u64, shard: ShardId },
    /// Starts to change the shard's members. The leader, and any later one, completes the change. The answer is `Busy`
    /// while another change is in progress or too few voters are alive. It is `Invalid` without voters, with a node in
    /// both sets, or if a voter must be replaced instead.
    SetMembers { request: u64, shard: ShardId, voters: NodeSet, learners: NodeSet },
    /// Requests the client addresses of all members that this node's configuration names. `shard` is any shard of the
    /// lane. A `request` of 0 is answered again whenever the addresses change.
    Addresses { request: u64, shard: ShardId },
    /// Requests the latencies of the shard's lane since its start.
    Latencies { request: u64, shard: ShardId },
    /// Requests this node's observations about the shard's health. The answer is [`Reply::Records`], with a body that
    /// `health.rs` documents.
    Health { request: u64, shard: ShardId },
    /// Starts a change of the shard's members, if there is one, and requests their state from the leader. The
    /// answer is [`Reply::Records`], with that state instead of records.
    Change { request: u64, shard: ShardId, change: Option<MemberChange> },
    /// Requests the id of the cluster's founding. The node answers once it knows it, with [`Reply::Records`] that hold
    /// the id instead of records. `shard` is any shard of the lane.
    Founding { request: u64, shard: ShardId },
    /// Requests the shard's status as soon as this node leads in a term after `after`, and has committed an entry of
    /// that term. Replaces the client's earlier such request, which gets no answer.
    Leadership { request: u64, shard: ShardId, after: Term },
    /// Advances a stream like [`StreamRequest::Advance`], but is rejected behind a rejected record instead of giving it
    /// up.
    Idle { request: u64, shard: ShardId, stamp: Stamp },
    /// Sends a message to the gateways of all peers, unless it is empty. Only for the node's gateway. The answer is
    /// [`Reply::Records`], with a body that `relay.rs` documents.
    Relay { request: u64, shard: ShardId, message: SharedBytes<'a> },
    /// Waits for messages from the gateways of peers. Only for the node's gateway. `shard` is any shard of the lane.
    Inbox { request: u64, shard: ShardId },
    /// Begins or renews the lease of the engine beside the node.
    Lease { request: u64, shard: ShardId, lease: LeaseRequest, report: SharedBytes<'a> },
    /// Requests a read index, also on a follower. `token` must differ from the tokens of earlier processes.
    Confirm { request: u64, shard: ShardId, token: u64 },
    /// Like [`Request::Subscribe`], but the node collects the moves of the stream and of the watermark for a while.
    SubscribeQuietly { request: u64, shard: ShardId },
    /// Like [`Request::Status`], but with the use of the log by all shards of the lane.
    LaneStatus { request: u64, shard: ShardId },
    /// Like [`Request::Submit`], for a command of one entry that makes the state of a machine shorter. A log that is
    /// full for other records accepts it.
    Shrink(SubmitRequest<'a>),
    /// Begins the shard's next writer. The outcome is `Committed`, with the number of the last record as its timestamp.
    /// It is `Behind` if the generation does not follow the last generation.
    OpenWriter { request: u64, shard: ShardId, generation: Epoch },
    /// Appends a writer's record, whose epoch is the generation and whose timestamp is the number. The outcome is
    /// `Behind` unless the record follows the shard's last record.
    Numbered(SubmitRequest<'a>),
    /// Declares bundles with this number of streams, and registers stream 0. Answered once that is committed.
    Declare { request: u64, shard: ShardId, streams: u32 },
    /// Requests the present registry of the engine's streams from shard 0. The answer is [`Reply::Records`], with the
    /// [encoded](crate::watermark::encoding) registry and zeros instead of records. The registry covers the entries
    /// before `next`.
    Registry { request: u64, shard: ShardId },
    /// Requests a stamp that no dropped record of a stream exceeds. The answer is [`Reply::Records`], with an
    /// [encoded](crate::watermark::encoding) bound instead of records.
    DroppedRecords { request: u64, shard: ShardId },
    /// Lets the engine beside the node save a checkpoint. Answered when that has ended, as `saves.rs` documents.
    Checkpoint { request: u64, shard: ShardId },
    /// Like [`Request::Change`] with these members, but shard 0 refuses to remove the last running engine.
    GuardedChange { request: u64, shard: ShardId, voters: NodeSet, learners: NodeSet },
    /// Takes a step in the replacement of the engine's tables. Answered when that has ended, as `resync.rs` documents.
    Resync { request: u64, shard: ShardId, step: ResyncStep },
    /// Requests the figures of the engine from shard 0. The answer is [`Reply::Records`], with them instead of records.
    Figures { request: u64, shard: ShardId },
    /// Begins a chain: once a further submit of this connection to the shard is rejected, all later ones are rejected,
    /// until the next chain begins. Has no answer.
    Chain { request: u64, shard: ShardId },
    /// Changes the shard's charter. Answered once a majority has it.
    Charter { request: u64, shard: ShardId, change: CharterChange },
    /// Lets the shard go on after the possible loss that this node reports under this name. The answer is `Accepted`,
    /// or `Invalid` if the node reports no such loss.
    AcceptLoss { request: u64, shard: ShardId, name: u64 },
    /// Lists, reports or retires continuous backups, as `backups.rs` documents.
    Backups { request: u64, shard: ShardId, change: BackupChange, backup: SharedBytes<'a> },
}

/// Result of a submit, or of a request that has no other reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
#[non_exhaustive]
pub enum Outcome {
    /// The record has the acknowledgements that its submit asked for. Only with `Acks::Quorum` is it committed; with
    /// `Acks::None` it is on no disk yet. `id` is its entry; for a record in parts, the last one.
    Committed { id: EntryId, timestamp: Timestamp },
    /// Rejected: this node does not lead the shard.
    NotLeader { leader: Option<NodeId> },
    /// Rejected for now. Retry later.
    Busy(BusyReason),
    /// Rejected: the log is full.
    LogFull,
    /// Rejected: the log has no room for the record, and is sure to make room only for `max_bytes`.
    TooLong { max_bytes: u32 },
    /// Accepted, but leadership was lost before the commit. The record may survive or not.
    Unknown,
    /// Rejected as invalid: an unknown shard, a wrong checksum, a stamp that records must not have, or a part that does
    /// not continue the previous one. Also a transfer to a node that is no voter, or a stream request without streams.
    Invalid,
    /// Rejected or abandoned: the node is stopping.
    Stopping,
    /// The transfer has begun.
    Accepted,
    /// Rejected: the stream has already reached this stamp, and stamps must grow along a stream.
    Behind { last: Stamp },
    /// Rejected: the stream is not registered, as far as this node knows.
    Unregistered,
    /// Rejected: the stamp's epoch accepts no records. `open` accepts them, or will once the end of the previous epoch
    /// is settled.
    EpochClosed { open: Epoch },
    /// This node has dropped the requested entries. Its whole records begin with `first`.
    Compacted { first: Index },
    /// Rejected: the client's certificate has no role that allows the request, or the shard has another kind of
    /// owner, or the request is for a raw stream and the cluster has `engine.bundles`.
    Forbidden,
}

/// A reply to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum Reply<'a> {
    /// Result of a submit or transfer, or of a read or status request that could not be answered.
    Outcome { request: u64, outcome: Outcome },
    /// Committed records, as they are in the log. `records` holds whole records (`src/log/format.md`), one after
    /// another, or nothing if there is none yet. The next read continues at `next`. `commit` is the commit index at the
    /// time of the reply.
    Records { request: u64, next: Index, commit: Index, records: &'a [u8] },
    /// State of a shard.
    Status { request: u64, status: ShardStatus },
    /// Members of a shard.
    Members { request: u64, members: ShardMembers },
    /// Client addresses of the members: [`decode_addresses`] reads the list.
    Addresses { request: u64, list: &'a str },
    /// Latencies of a lane: [`decode_latencies`] reads them.
    Latencies { request: u64, stages: &'a [u8] },
    /// A read index. A majority has confirmed since the request that this node led the shard. All entries that were
    /// acknowledged before the request are at or before `index`.
    ReadIndex { request: u64, index: Index },
    /// Status of a subscribed stream.
    Stream { request: u64, status: StreamStatus },
    /// Final extent of a closed epoch, for subscribers of a stream. The node sends each epoch once, in order, and
    /// before any status of a later epoch. A new subscriber also gets the last 64 epochs that were closed before.
    /// `shard` is the subscribed stream, but the extent holds for all streams. `last` is the epoch's last surviving
    /// stamp, with timestamp `u64::MAX` if all survive. Nodes discard later records of the epoch.
    EpochClosed { request: u64, shard: ShardId, last: Stamp },
    /// Last reply on a connection: the node is stopping, or needs a silent client's slot for another. Requests without
    /// an earlier reply were not accepted, and later ones will not be.
    GoAway,
}

const SUBMIT: u8 = 1;
const READ: u8 = 2;
const STATUS: u8 = 3;
const TRANSFER: u8 = 4;
const READ_INDEX: u8 = 5;
const STREAM: u8 = 6;
const SUBSCRIBE: u8 = 7;
const RELEASE: u8 = 8;
const BASE: u8 = 9;
const MEMBERS: u8 = 10;
const SET_MEMBERS: u8 = 11;
const ADDRESSES: u8 = 12;
const LATENCIES: u8 = 13;
const HEALTH: u8 = 14;
const CHANGE: u8 = 15;
const FOUNDING: u8 = 16;
const LEADERSHIP: u8 = 24;
const IDLE: u8 = 17;
const RELAY: u8 = 22;
const INBOX: u8 = 23;
const LEASE: u8 = 25;
const CONFIRM: u8 = 26;
const SUBSCRIBE_QUIETLY: u8 = 27;
const LANE_STATUS: u8 = 28;
const SHRINK: u8 = 29;
const OPEN_WRITER: u8 = 30;
const NUMBERED: u8 = 31;
const DECLARE: u8 = 32;
const REGISTRY: u8 = 33;
const DROPPED_RECORDS: u8 = 34;
const CHECKPOINT: u8 = 35;
const GUARDED_CHANGE: u8 = 36;
const RESYNC: u8 = 37;
const FIGURES: u8 = 38;
const CHAIN: u8 = 39;
const CHARTER: u8 = 40;
const ACCEPT_LOSS: u8 = 41;
const BACKUPS: u8 = 42;

impl Request<'_> {
    /// Returns the request's row. The payload is the row's body.
    ///
    /// # Panics
    /// If a submit's payload is empty or longer than [`ENTRY_PAYLOAD_BYTES_MAX`].
    pub fn encode(&self) -> [u8; 64] {
        if let Request::Submit(submit) | Request::Shrink(submit) | Request::Numbered(submit) = self {
            let len = submit.payload.len();
            assert!((1..=ENTRY_PAYLOAD_BYTES_MAX).contains(&len), "a submit of {len} bytes");
        }
        bytemuck::cast(self.row())
    }

    fn row(&self) -> RequestRow {
        let plain =
            |kind, request, shard: ShardId| RequestRow { kind, shard: shard.0, request, ..RequestRow::default() };
        match *self {
            Request::Submit(ref submit) => submit.row(),
            Request::Shrink(ref submit) => RequestRow { kind: SHRINK, more_bytes: 0, ..submit.row() },
            Request::Numbered(ref submit) => writer::numbered_row(submit),
            Request::OpenWriter { request, shard, generation } => {
                RequestRow { number: generation.0, ..plain(OPEN_WRITER, request, shard) }
            }
            Request::Read { request, shard, from, bytes_max, wait } => {
                RequestRow { flag: u8::from(wait), position: from.0, number: bytes_max, ..plain(READ, request, shard) }
            }
            Request::Declare { request, shard, streams } => stream::declare_row(request, shard, streams),
            Request::Status { request, shard } => plain(STATUS, request, shard),
            Request::Transfer { request, shard, to } => RequestRow { number: to.0, ..plain(TRANSFER, request, shard) },
            Request::ReadIndex { request, shard } => plain(READ_INDEX, request, shard),
            Request::Stream { request, shard, command } => {
                RequestRow { kind: STREAM, shard: shard.0, request, ..command.row() }
            }
            Request::Idle { request, shard, stamp } => {
                RequestRow { kind: IDLE, flag: 0, shard: shard.0, request, ..StreamRequest::Advance(stamp).row() }
            }
            Request::Relay { request, shard, message } => relay::relay_row(request, shard, message),
            Request::Inbox { request, shard } => plain(INBOX, request, shard),
            Request::Subscribe { request, shard } => plain(SUBSCRIBE, request, shard),
            Request::Release { request, shard, through } => {
                RequestRow { position: through.0, ..plain(RELEASE, request, shard) }
            }
            Request::Base { request, shard } => plain(BASE, request, shard),
            Request::Members { request, shard } => plain(MEMBERS, request, shard),
            Request::SetMembers { request, shard, voters, learners } => {
                RequestRow { kind: SET_MEMBERS, shard: shard.0, request, ..set_members_row(voters, learners) }
            }
            Request::GuardedChange { request, shard, voters, learners } => {
                RequestRow { kind: GUARDED_CHANGE, shard: shard.0, request, ..set_members_row(voters, learners) }
            }
            Request::Addresses { request, shard } => plain(ADDRESSES, request, shard),
            Request::Latencies { request, shard } => plain(LATENCIES, request, shard),
            Request::Change { request, shard, change } => {
                RequestRow { kind: CHANGE, shard: shard.0, request, ..change_row(change) }
            }
            Request::Founding { request, shard } => plain(FOUNDING, request, shard),
            Request::Leadership { request, shard, after } => {
                RequestRow { term: after.0, ..plain(LEADERSHIP, request, shard) }
            }
            Request::Health { request, shard } => plain(HEALTH, request, shard),
            Request::Checkpoint { request, shard } => plain(CHECKPOINT, request, shard),
            Request::Registry { request, shard } => plain(REGISTRY, request, shard),
            Request::DroppedRecords { request, shard } => plain(DROPPED_RECORDS, request, shard),
            Request::SubscribeQuietly { request, shard } => plain(SUBSCRIBE_QUIETLY, request, shard),
            Request::LaneStatus { request, shard } => plain(LANE_STATUS, request, shard),
            Request::Lease { request, shard, ref lease, report } => {
                RequestRow { shard: shard.0, request, body_bytes: report.len() as u32, ..lease.row() }
            }
            Request::Resync { request, shard, step } => step.row(request, shard),
            Request::Figures { request, shard } => plain(FIGURES, request, shard),
            Request::Chain { request, shard } => plain(CHAIN, request, shard),
            Request::Charter { request, shard, change } => change.row(request, shard),
            Request::AcceptLoss { request, shard, name } => {
                RequestRow { session: name, ..plain(ACCEPT_LOSS, request, shard) }
            }
            Request::Backups { request, shard, change, .. } => change.row(request, shard),
            Request::Confirm { request, shard, token } => {
                RequestRow { position: token, ..plain(CONFIRM, request, shard) }
            }
        }
    }
}

/// Decodes the requests of a whole frame, all of them checked before the first is returned.
pub fn decode_requests(frame: &[u8]) -> Result<impl Iterator<Item = Request<'_>>, DecodeError> {
    decode_rows(FrameKind::Request, frame, |row, body| {
        decode_request_row(row, |len_bytes| frame::split_body(body, len_bytes).map(SharedBytes::from))
    })
}

/// Decodes one request without a frame, from its row and the body that follows it.
pub fn decode_request<'a>(row: &[u8; 64], body: SharedBytes<'a>) -> Result<Request<'a>, DecodeError> {
    let whole = |len_bytes| if len_bytes as usize == body.len() { Ok(body) } else { Err(DecodeError::Truncated) };
    let found = decode_request_row(row, whole)?;
    let has_body =
        matches!(found, Request::Submit(_) | Request::Shrink(_) | Request::Numbered(_) | Request::Relay { .. });
    let has_body = has_body || matches!(found, Request::Lease { .. } | Request::Backups { .. });
    if body.is_empty() || has_body { Ok(found) } else { Err(DecodeError::Truncated) }
}

/// Checks all rows of a frame, and decodes them once more as the caller iterates. The frame must not change meanwhile.
fn decode_rows<'a, T>(
    kind: FrameKind,
    frame: &'a [u8],
    read: impl Fn(&[u8; 64], &mut &'a [u8]) -> Result<T, DecodeError>,
) -> Result<impl Iterator<Item = T>, DecodeError> {
    let (table, mut body) = frame::decode_kind(kind, frame)?;
    let mut rest = body;
    for row in table {
        read(row, &mut rest)?;
    }
    if !rest.is_empty() {
        return Err(DecodeError::Truncated);
    }
    Ok(table.iter().map(move |row| read(row, &mut body).expect("all rows were checked above")))
}

/// Decodes one row. `next_bytes` takes that many bytes from the front of the body.
fn decode_request_row<'a>(
    bytes: &[u8; 64],
    next_bytes: impl FnOnce(u32) -> Result<SharedBytes<'a>, DecodeError>,
) -> Result<Request<'a>, DecodeError> {
    let row: RequestRow = bytemuck::pod_read_unaligned(bytes);
    let shard = frame::check_shard(row.shard)?;
    let request = row.request;
    let found = match row.kind {
        // A submit uses all other fields.
        SUBMIT if row.reserved != 0 => return Err(DecodeError::Field("reserved")),
        SUBMIT => return SubmitRequest::from_row(&row, shard, next_bytes).map(Request::Submit),
        SHRINK => Request::Shrink(SubmitRequest::from_row(&row, shard, next_bytes)?),
        NUMBERED => Request::Numbered(SubmitRequest::from_row(&row, shard, next_bytes)?),
        OPEN_WRITER => Request::OpenWriter { request, shard, generation: Epoch(row.number) },
        READ => Request::Read {
            request,
            shard,
            from: Index(check_position("from", row.position)?),
            bytes_max: row.number,
            wait: row.flag == 1,
        },
        DECLARE => stream::declare_from_row(&row, shard)?,
        STATUS => Request::Status { request, shard },
        TRANSFER => Request::Transfer { request, shard, to: node(row.number).ok_or(DecodeError::Field("to"))? },
        READ_INDEX => Request::ReadIndex { request, shard },
        STREAM => Request::Stream { request, shard, command: StreamRequest::from_row(&row)? },
        IDLE => Request::Idle { request, shard, stamp: Stamp::new(Epoch(row.number), Timestamp(row.position)) },
        RELAY => relay::relay_from_row(&row, shard, next_bytes)?,
        INBOX => Request::Inbox { request, shard },
        SUBSCRIBE => Request::Subscribe { request, shard },
        RELEASE => Request::Release { request, shard, through: Index(check_position("through", row.position)?) },
        BASE => Request::Base { request, shard },
        MEMBERS => Request::Members { request, shard },
        SET_MEMBERS => {
            let (voters, learners) = (NodeSet(row.position), NodeSet(row.session));
            Request::SetMembers { request, shard, voters, learners }
        }
        GUARDED_CHANGE => {
            Request::GuardedChange { request, shard, voters: NodeSet(row.position), learners: NodeSet(row.session) }
        }
        ADDRESSES => Request::Addresses { request, shard },
        LATENCIES => Request::Latencies { request, shard },
        HEALTH => Request::Health { request, shard },
        CHECKPOINT => Request::Checkpoint { request, shard },
        REGISTRY => Request::Registry { request, shard },
        DROPPED_RECORDS => Request::DroppedRecords { request, shard },
        SUBSCRIBE_QUIETLY => Request::SubscribeQuietly { request, shard },
        LANE_STATUS => Request::LaneStatus { request, shard },
        CHANGE => Request::Change { request, shard, change: change_from_row(&row)? },
        FOUNDING => Request::Founding { request, shard },
        LEADERSHIP => Request::Leadership { request, shard, after: Term(check_position("term", row.term)?) },
        LEASE => {
            Request::Lease { request, shard, lease: LeaseRequest::from_row(&row)?, report: next_bytes(row.body_bytes)? }
        }
        RESYNC => Request::Resync { request, shard, step: ResyncStep::from_row(&row)? },
        FIGURES => Request::Figures { request, shard },
        CHAIN => Request::Chain { request, shard },
        CHARTER => Request::Charter { request, shard, change: CharterChange::from_row(&row)? },
        ACCEPT_LOSS => Request::AcceptLoss { request, shard, name: row.session },
        BACKUPS => backups::backups_from_row(&row, shard, next_bytes)?,
        CONFIRM => Request::Confirm { request, shard, token: check_position("token", row.position)? },
        _ => return Err(DecodeError::Field("request kind")),
    };
    // Unused fields must be zero, so encoding the request again must give the same bytes.
    if bytemuck::bytes_of(&found.row()) != bytes {
        return Err(DecodeError::Field("reserved"));
    }
    Ok(found)
}

fn node(id: u32) -> Option<NodeId> {
    (id != 0).then_some(NodeId(id))
}

fn entry(term: u64, index: u64) -> Result<EntryId, DecodeError> {
    Ok(EntryId { term: Term(check_position("term", term)?), index: Index(check_position("index", index)?) })
}
