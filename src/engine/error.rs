//! The error of a takeover, and its kinds.

use std::io;

/// The reason why a takeover has not started, has failed, or has not stopped in order.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct TakeoverError {
    kind: TakeoverErrorKind,
    message: Box<str>,
}

/// The cause of a [`TakeoverError`]. It tells a program whether another attempt can succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TakeoverErrorKind {
    /// An option or a call is invalid, or does not fit the node or the log. Another attempt fails, too.
    Invalid,
    /// The node does not run, or has stopped. Try again when it runs.
    NodeAway,
    /// The node has another takeover, or the stream has another owner. Try again when that has ended.
    Occupied,
    /// The system has refused a thread, a descriptor, memory or access to a file. Another attempt may succeed.
    System,
    /// A function of the engine has failed or panicked.
    Engine,
    /// The engine's tables belong to another history than the cluster's records. Start without these tables.
    ForeignTables,
    /// Neither the node's log nor its checkpoints yield the records that the engine lacks.
    MissingRecords,
    /// The takeover has stopped before all its records were safe and applied.
    Unfinished,
    /// The takeover has ended before this call, or belongs to the parent of this process. Create a new takeover.
    Ended,
}

impl TakeoverError {
    /// Returns the cause. The error's text is for people, and may change.
    pub fn kind(&self) -> TakeoverErrorKind {
        self.kind
    }

    /// Returns the error for a function of the engine that has failed.
    #[cold]
    pub(super) fn of_function(function: &str, error: &io::Error) -> TakeoverError {
        TakeoverErrorKind::Engine.error(format!("the engine's `{function}` has failed: {error}"))
    }
}

impl TakeoverErrorKind {
    #[cold]
    pub(crate) fn error(self, message: impl Into<Box<str>>) -> TakeoverError {
        TakeoverError { kind: self, message: message.into() }
    }
}
