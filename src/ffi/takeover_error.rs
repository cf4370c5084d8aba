//! The kind of a takeover's error.

use crate::engine::TakeoverErrorKind;

/// The cause of a takeover's error. It tells a program whether another attempt can succeed. Later versions may add
/// causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[repr(u32)]
pub enum TakeoverCause {
    /// The status of the call says all that is known.
    None = 0,
    /// An option or a call is invalid, or does not fit the node or the log. Another attempt fails, too.
    Invalid = 1,
    /// The node does not run, or has stopped. Try again when it runs.
    NodeAway = 2,
    /// The node has another takeover, or the stream has another owner. Try again when that has ended.
    Occupied = 3,
    /// The system has refused a thread, a descriptor, memory or access to a file. Another attempt may succeed.
    System = 4,
    /// A callback has failed.
    Engine = 5,
    /// The engine's tables belong to another history than the cluster's records. Start without these tables.
    ForeignTables = 6,
    /// Neither the node's log nor its checkpoints yield the records that the engine lacks.
    MissingRecords = 7,
    /// The takeover has stopped before all its records were safe and applied.
    Unfinished = 8,
    /// The takeover has ended before this call. Create a new takeover.
    Ended = 9,
}

impl From<TakeoverErrorKind> for TakeoverCause {
    fn from(kind: TakeoverErrorKind) -> TakeoverCause {
        match kind {
            TakeoverErrorKind::Invalid => TakeoverCause::Invalid,
            TakeoverErrorKind::NodeAway => TakeoverCause::NodeAway,
            TakeoverErrorKind::Occupied => TakeoverCause::Occupied,
            TakeoverErrorKind::System => TakeoverCause::System,
            TakeoverErrorKind::Engine => TakeoverCause::Engine,
            TakeoverErrorKind::ForeignTables => TakeoverCause::ForeignTables,
            TakeoverErrorKind::MissingRecords => TakeoverCause::MissingRecords,
            TakeoverErrorKind::Unfinished => TakeoverCause::Unfinished,
            TakeoverErrorKind::Ended => TakeoverCause::Ended,
        }
    }
}
