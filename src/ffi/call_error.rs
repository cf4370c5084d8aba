//! [`CallError`]: the error of a call. Also the text of each [`Status`].

use core::ffi::CStr;
use core::fmt;
use std::borrow::Cow;

use super::Status;
use super::takeover_error::TakeoverCause;
use crate::client::ring::{ReadError, RingError};
use crate::engine::TakeoverError;
use crate::node::{AttachError, NodeError, StartError};
use crate::wire::attach::AttachRejection;

/// The error of a call: a status other than [`Status::Ok`], and its text.
#[derive(Debug)]
pub(super) struct CallError {
    pub(super) status: Status,
    pub(super) cause: TakeoverCause,
    /// Empty if the status's own text is enough.
    pub(super) text: Cow<'static, str>,
}

impl CallError {
    pub(super) const fn new(status: Status) -> CallError {
        CallError { status, cause: TakeoverCause::None, text: Cow::Borrowed("") }
    }

    pub(super) const fn with_static(status: Status, text: &'static str) -> CallError {
        CallError { status, cause: TakeoverCause::None, text: Cow::Borrowed(text) }
    }

    #[cold]
    pub(super) fn of_takeover(status: Status, error: &TakeoverError) -> CallError {
        CallError { cause: error.kind().into(), ..CallError::with_message(status, error) }
    }

    #[cold]
    pub(super) fn with_message(status: Status, text: &dyn fmt::Display) -> CallError {
        CallError { status, cause: TakeoverCause::None, text: Cow::Owned(text.to_string()) }
    }
}

const TEXTS: &[(Status, &CStr)] = &[
    (Status::Ok, c"done"),
    (Status::Committed, c"committed"),
    (Status::Accepted, c"accepted: the transfer has begun"),
    (Status::Confirmed, c"confirmed: the index to read up to"),
    (Status::NotLeader, c"rejected: this node does not lead the shard"),
    (Status::Busy, c"rejected: a queue or the ring is full; poll, then retry"),
    (Status::LogFull, c"rejected: the log is full"),
    (Status::Unknown, c"unknown: accepted, but leadership or the node was lost before the commit"),
    (Status::Invalid, c"rejected: the request is invalid for this shard"),
    (Status::Stopping, c"rejected: the node is stopping"),
    (Status::Behind, c"rejected: the stream has already reached this stamp"),
    (Status::Unregistered, c"rejected: the stream is not registered"),
    (Status::EpochClosed, c"rejected: the record's epoch accepts no records"),
    (Status::Compacted, c"the node has dropped the requested entries"),
    (Status::Withdrawn, c"withdrawn: an earlier record of the shard has failed"),
    (Status::TooLong, c"rejected: the record is too long for the log; split it, or raise log.capacity_mib"),
    (Status::NullArgument, c"a pointer is null that must not be"),
    (Status::BadArgument, c"a number is out of range, or the handle was inherited over fork"),
    (Status::BadUtf8, c"a string is not UTF-8"),
    (Status::Size, c"a size is not allowed here"),
    (Status::TooSmall, c"the array is too small"),
    (Status::NotReserved, c"nothing is reserved"),
    (Status::Reserved, c"a reservation is open: publish or abandon it first"),
    (Status::Reentered, c"the handle is in use by another thread"),
    (Status::Followed, c"the stream is already followed"),
    (Status::Ended, c"the attachment has ended: reattach when the node runs"),
    (Status::RefusedCluster, c"rejected: the node belongs to another cluster"),
    (Status::RefusedShard, c"rejected: the shard does not exist"),
    (Status::RefusedHeld, c"rejected: the session is already attached to the shard"),
    (Status::RefusedSizes, c"rejected: a ring's size must be a power of two from 256 KiB to 64 MiB"),
    (Status::RefusedSession, c"rejected: the session must not be 0"),
    (Status::RefusedStopping, c"rejected: the node is stopping"),
    (Status::RefusedSystem, c"rejected: the node's system has no memory for the rings"),
    (Status::RefusedVersion, c"rejected: the node speaks another protocol version"),
    (Status::RefusedUser, c"rejected: engine.users lacks the user of this process"),
    (Status::Unreachable, c"the node's socket cannot be reached"),
    (Status::Config, c"the configuration is invalid or cannot be read"),
    (Status::Listen, c"the node cannot listen on an address"),
    (Status::Socket, c"the node cannot serve engines at engine.socket"),
    (Status::DataHeld, c"another process holds the data directory"),
    (Status::DataForeign, c"the data directory belongs to another node or cluster"),
    (Status::DataDir, c"the data directory cannot be used"),
    (Status::LogLost, c"a lane's log is missing although the lane had one"),
    (Status::Log, c"a lane's log cannot be opened"),
    (Status::Device, c"a block device cannot be used"),
    (Status::DeviceForeign, c"a block device holds something other than this node's log"),
    (Status::Lane, c"a lane cannot be set up"),
    (Status::DiskFailed, c"a lane's disk has failed, and the node has stopped"),
    (Status::NoStreams, c"engine.streams is off in the node's configuration"),
    (Status::Checkpoint, c"a checkpoint cannot be written or read"),
    (Status::CheckFailed, c"the engine has failed its check"),
    (Status::Corrupt, c"the node sent an invalid response: verify its log"),
    (Status::Panicked, c"a defect in Plimsoll was caught; close the handle"),
];

/// The text of a number that is no status.
pub(super) const NO_STATUS: &CStr = c"unknown status";

/// Returns the text of a status, if the number is one.
pub(super) fn status_text(status: i32) -> Option<&'static CStr> {
    TEXTS.iter().find(|(known, _)| *known as i32 == status).map(|(_, text)| *text)
}

impl From<RingError> for CallError {
    #[cold]
    fn from(error: RingError) -> CallError {
        let status = match error {
            // Frequent when the engine is fast, so it allocates no text.
            RingError::Busy => return CallError::new(Status::Busy),
            RingError::Size { .. } => Status::Size,
            RingError::Ended(_) => Status::Ended,
        };
        CallError::with_message(status, &error)
    }
}

impl From<AttachError> for CallError {
    fn from(error: AttachError) -> CallError {
        let status = match &error {
            AttachError::Rejected(refusal) => match refusal {
                AttachRejection::Cluster { .. } => Status::RefusedCluster,
                AttachRejection::Shard { .. } => Status::RefusedShard,
                AttachRejection::Held => Status::RefusedHeld,
                AttachRejection::Sizes => Status::RefusedSizes,
                AttachRejection::Session => Status::RefusedSession,
                AttachRejection::Stopping => Status::RefusedStopping,
                AttachRejection::System | AttachRejection::Memory { .. } => Status::RefusedSystem,
                AttachRejection::Version => Status::RefusedVersion,
                AttachRejection::User { .. } => Status::RefusedUser,
            },
            _ if error.is_outdated_node() => Status::RefusedVersion,
            AttachError::System { .. } => Status::Unreachable,
        };
        CallError::with_message(status, &error)
    }
}

impl From<StartError> for CallError {
    fn from(error: StartError) -> CallError {
        let status = match &error {
            StartError::Security(_) | StartError::Config(_) => Status::Config,
            StartError::Listen { .. } | StartError::Kafka(_) => Status::Listen,
            StartError::Socket { .. } => Status::Socket,
            StartError::DataDirLocked { .. } => Status::DataHeld,
            StartError::DataDirMismatch { .. } => Status::DataForeign,
            StartError::LogLost { .. } => Status::LogLost,
            StartError::DataDir { .. } => Status::DataDir,
            StartError::Device { .. } => Status::Device,
            StartError::DeviceMismatch { .. } => Status::DeviceForeign,
            StartError::Log { .. } => Status::Log,
            StartError::Lane { .. } => Status::Lane,
        };
        CallError::with_message(status, &error)
    }
}

impl From<NodeError> for CallError {
    fn from(error: NodeError) -> CallError {
        let status = match &error {
            NodeError::Disk { .. } => Status::DiskFailed,
            NodeError::Panicked { .. } => Status::Panicked,
        };
        CallError::with_message(status, &error)
    }
}

impl From<ReadError> for CallError {
    fn from(error: ReadError) -> CallError {
        let status = match &error {
            ReadError::Invalid(_) => Status::Corrupt,
            ReadError::Compacted { .. } => Status::Compacted,
        };
        CallError::with_message(status, &error)
    }
}
