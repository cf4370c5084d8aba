//! Values that cross the ABI.

use core::ffi::c_char;

use super::Status;
use crate::client::CommittedRecord;
use crate::client::ring::StreamRole;
use crate::types;
use crate::wire::client::Outcome;

/// When the node answers a submit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Acks {
    /// As soon as the leader has accepted the record, before any write. A change of leader can lose it.
    None = 0,
    /// When the record is durable on the leader's disk. A change of leader can lose it.
    Leader = 1,
    /// When the record is durable on a quorum. Only then is it committed.
    Quorum = 2,
}

/// The node's Raft role in a stream's shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Kind {
    /// The node follows a leader.
    Follower = 0,
    /// The node runs a pre-vote.
    PreCandidate = 1,
    /// The node runs an election.
    Candidate = 2,
    /// The node leads the shard.
    Leader = 3,
    /// Unknown: the node is gone, or has not reported yet. Call plimsoll_stream_reattach when it runs again.
    Detached = 4,
}

/// The engine's epoch and commit timestamp. All streams share one order: by epoch, then by timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Stamp {
    /// The timestamp. In a stream's records: 1 to UINT64_MAX - 1.
    pub timestamp: u64,
    /// The epoch.
    pub epoch: u32,
    /// Always 0.
    pub reserved: u32,
}

/// The position of a registered stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct StreamStamp {
    /// The stamp of the last record of the stream's committed prefix.
    pub stamp: Stamp,
    /// The stream's shard.
    pub shard: u32,
    /// Always 0.
    pub reserved: u32,
}

/// The end of a request. A field that its status does not use is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Completion {
    /// The number that the caller gave to the request.
    pub user_data: u64,
    /// PLIMSOLL_COMMITTED: the entry's term.
    pub term: u64,
    /// PLIMSOLL_COMMITTED: the index of the record's last entry. PLIMSOLL_CONFIRMED: the index to read up to.
    pub index: u64,
    /// PLIMSOLL_COMMITTED: the timestamp as submitted. PLIMSOLL_BEHIND: the stamp that the stream has reached.
    /// PLIMSOLL_EPOCH_CLOSED: the epoch that accepts records.
    pub stamp: Stamp,
    /// The outcome.
    pub status: Status,
    /// PLIMSOLL_NOT_LEADER: the leader as far as this node knows; 0 if unknown.
    pub leader: u32,
}

/// The node's role in a stream's shard, and whether the stream accepts records there. Without engine.streams the epoch
/// is 0, and a leader takes records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Role {
    /// The node's term.
    pub term: u64,
    /// The role.
    pub role: Kind,
    /// The leader as far as the node knows; 0 if unknown.
    pub leader: u32,
    /// The epoch that accepts records.
    pub epoch: u32,
    /// The engine may begin transactions in the stream, with stamps beyond plimsoll_stream_stands_at. The epoch may end
    /// without a transaction begun earlier. This does not mean that the node would accept a record.
    pub open: bool,
    /// The epoch is ending: submit every transaction begun in it, then call plimsoll_end_of_epoch.
    pub closing: bool,
    /// The node would have accepted a record of this epoch beyond the last stamp when it sent this report. It led the
    /// shard, owed the epoch no cut, was neither stopping nor transferring leadership, and knew of no stream that had
    /// ended the epoch. This promises nothing for the future: a submit may still be rejected, for lack of room or
    /// because a rejected record must be resubmitted first. It is false while the epoch closes, although records of
    /// transactions begun earlier are still accepted.
    pub takes_records: bool,
}

/// A committed record of a stream, complete and with its checksum verified.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Record {
    /// The term.
    pub term: u64,
    /// The index; for a record in several entries, the last one's.
    pub index: u64,
    /// The index of the record's first entry.
    pub first_index: u64,
    /// The stamp, as submitted.
    pub stamp: Stamp,
    /// The session that submitted it.
    pub session: u64,
    /// The record's serial number in its session.
    pub serial: u64,
    /// The record's bytes, valid until the next call of plimsoll_poll. They are not NUL-terminated.
    pub bytes: *const u8,
    /// The record's length in bytes.
    pub len: usize,
}

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum EventKind {
    /// A request has ended: `data.completion`.
    Completion = 1,
    /// A record is committed: `data.record`. Only after plimsoll_follow. All records of the stream arrive, each once,
    /// in log order.
    Record = 2,
    /// The node's role, or the state of the epoch, has changed: `data.role`.
    Role = 3,
    /// The watermark has moved to `data.stamp`: everything up to it is committed in every registered stream. It covers
    /// records of its own epoch.
    Watermark = 4,
    /// An epoch has closed. Its records live up to `data.stamp`, or all if that timestamp is UINT64_MAX. The others are
    /// dead on every node, for ever. Arrives once per epoch, in order, before a role with a later epoch. A node reports
    /// the last 64 epochs.
    EpochClosed = 5,
}

/// The content of an event. Its kind says which field is set.
#[derive(Clone, Copy)]
#[repr(C)]
pub union EventData {
    /// The end of a request.
    pub completion: Completion,
    /// A committed record.
    pub record: Record,
    /// The node's role.
    pub role: Role,
    /// A watermark, or the last stamp of a closed epoch.
    pub stamp: Stamp,
}

/// Something that has happened in a stream.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Event {
    /// The kind of its content.
    pub kind: EventKind,
    /// Always 0.
    pub reserved: u32,
    /// Its content.
    pub data: EventData,
}

/// A record that a replica may replay.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct ReplayedRecord {
    /// The record's stamp.
    pub stamp: Stamp,
    /// The record's stream.
    pub shard: u32,
    /// Always 0.
    pub reserved: u32,
    /// The record's bytes, valid until the next call of plimsoll_replica_poll. They are not NUL-terminated.
    pub bytes: *const u8,
    /// The record's length in bytes.
    pub len: usize,
}

/// Options of an attachment. Fill them with plimsoll_stream_options_init first.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct StreamOptions {
    /// The size of this structure in the caller's program, set by plimsoll_stream_options_init.
    pub size_bytes: usize,
    /// plimsoll_stream_connect: the cluster's name, as in the node's configuration. plimsoll_stream_open ignores it.
    pub cluster: *const c_char,
    /// The session, which its records store. Must not be 0. It can attach to a shard only once at a time.
    pub session: u64,
    /// The first record's serial number. Each next record has the next number. Default: 1.
    pub first_serial: u64,
    /// Size of the submit ring: a power of two from 256 KiB to 64 MiB. Default: 4 MiB.
    pub submit_ring_bytes: usize,
    /// Size of the completion ring, which also carries committed records. Same bounds and default.
    pub completion_ring_bytes: usize,
    /// Microseconds that plimsoll_poll spins before it sleeps. Default: 20.
    pub spin_us: u32,
    /// The shard, which is the stream. Default: 0.
    pub shard: u32,
}

impl From<types::Stamp> for Stamp {
    fn from(stamp: types::Stamp) -> Stamp {
        Stamp { timestamp: stamp.timestamp.0, epoch: stamp.epoch.0, reserved: 0 }
    }
}

impl From<&Outcome> for Status {
    fn from(outcome: &Outcome) -> Status {
        match outcome {
            Outcome::Committed { .. } => Status::Committed,
            Outcome::NotLeader { .. } => Status::NotLeader,
            Outcome::Busy(_) => Status::Busy,
            Outcome::LogFull => Status::LogFull,
            Outcome::TooLong { .. } => Status::TooLong,
            Outcome::Unknown => Status::Unknown,
            Outcome::Invalid => Status::Invalid,
            Outcome::Stopping => Status::Stopping,
            Outcome::Accepted => Status::Accepted,
            Outcome::Behind { .. } => Status::Behind,
            Outcome::Unregistered => Status::Unregistered,
            Outcome::EpochClosed { .. } => Status::EpochClosed,
            Outcome::Compacted { .. } => Status::Compacted,
            // The node's log has the reason, such as a raw stream in a cluster with bundles.
            Outcome::Forbidden => Status::Invalid,
        }
    }
}

impl Completion {
    pub(super) fn from_outcome(user_data: u64, outcome: &Outcome) -> Completion {
        let mut completion = Completion { status: outcome.into(), ..Completion::confirmed(user_data, 0) };
        match *outcome {
            Outcome::Committed { id, timestamp } => {
                (completion.term, completion.index, completion.stamp.timestamp) = (id.term.0, id.index.0, timestamp.0);
            }
            Outcome::NotLeader { leader } => completion.leader = leader.map_or(0, |id| id.0),
            Outcome::Behind { last } => completion.stamp = last.into(),
            Outcome::EpochClosed { open } => completion.stamp.epoch = open.0,
            Outcome::Compacted { first } => completion.index = first.0,
            _ => {}
        }
        completion
    }

    pub(super) fn confirmed(user_data: u64, index: u64) -> Completion {
        let status = Status::Confirmed;
        Completion { user_data, term: 0, index, stamp: Stamp::default(), status, leader: 0 }
    }
}

impl Role {
    /// A role with no other information.
    pub(super) const fn from_kind(role: Kind) -> Role {
        Role { term: 0, role, leader: 0, epoch: 0, open: false, closing: false, takes_records: false }
    }
}

impl From<StreamRole> for Role {
    fn from(role: StreamRole) -> Role {
        let StreamRole { role, term, leader, epoch, open, takes_records, closing } = role;
        let role = match role {
            crate::raft::Role::Follower => Kind::Follower,
            crate::raft::Role::PreCandidate => Kind::PreCandidate,
            crate::raft::Role::Candidate => Kind::Candidate,
            crate::raft::Role::Leader => Kind::Leader,
        };
        let leader = leader.map_or(0, |id| id.0);
        Role { term: term.0, role, leader, epoch: epoch.0, open, closing, takes_records }
    }
}

impl From<CommittedRecord<'_>> for Record {
    fn from(record: CommittedRecord<'_>) -> Record {
        Record {
            term: record.id.term.0,
            index: record.id.index.0,
            first_index: record.first.0,
            stamp: Stamp { timestamp: record.timestamp.0, epoch: record.epoch.0, reserved: 0 },
            session: record.session,
            serial: record.serial,
            bytes: record.payload.as_ptr(),
            len: record.payload.len(),
        }
    }
}

impl From<Completion> for Event {
    fn from(completion: Completion) -> Event {
        Event { kind: EventKind::Completion, reserved: 0, data: EventData { completion } }
    }
}

impl From<Record> for Event {
    fn from(record: Record) -> Event {
        Event { kind: EventKind::Record, reserved: 0, data: EventData { record } }
    }
}

impl From<Role> for Event {
    fn from(role: Role) -> Event {
        Event { kind: EventKind::Role, reserved: 0, data: EventData { role } }
    }
}
