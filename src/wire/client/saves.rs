//! The messages about an engine's checkpoints.
//!
//! An operator's request 35 goes to shard 0. The node gives it a number, and passes the highest number to its engine
//! in a [`SaveAdvice`]. The engine's lease returns that number in a [`SaveReport`]. The node then answers with the code
//! of a [`SaveAnswer`], as a `u64` instead of records.
//!
//! ```text
//! report  bit  14        the engine takes requests
//!         bits 16 to 19  the problem of its last checkpoint, or 0
//!         bits 20 to 23  the problem of the checkpoint for the answered request, or 0
//!         bits 32 to 63  the number of the answered request
//! ```

use bytemuck::{Pod, Zeroable};

use crate::types::{Epoch, Stamp, Timestamp};

/// The reason why a checkpoint has failed. The value is its code on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SaveProblem {
    /// A function of the engine has failed, or is missing.
    Engine = 1,
    /// The filesystem is full, or a quota is used up.
    NoSpace = 2,
    /// The engine's process may open no further file.
    NoDescriptors = 3,
    /// The files cannot be written for another reason, or a checkpoint must not contain them.
    Files = 4,
}

/// An engine's statement about its checkpoints. It shares a word with the engine's note.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SaveReport {
    pub(crate) takes_requests: bool,
    /// The reason why the last checkpoint has failed.
    pub(crate) problem: Option<SaveProblem>,
    /// The last request for which a checkpoint has ended.
    pub(crate) answered: u32,
    /// The reason why the checkpoint for the answered request has failed.
    pub(crate) answer: Option<SaveProblem>,
}

/// A node's reasons for a checkpoint. They follow the survey in the answer to a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct SaveAdvice {
    /// Bit 0: a checkpoint has vanished or is damaged. Bit 1: the log drops records until the engine saves one.
    /// Bit 2: the node has no room for a peer's checkpoint.
    flags: u64,
    /// The last request that waits for an answer, or 0.
    pub(crate) request: u32,
    epoch: u32,
    timestamp: u64,
}

/// The answer to a request for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SaveAnswer {
    Saved,
    Failed(SaveProblem),
    /// No engine holds a lease, or the lease has ended meanwhile.
    NoEngine,
    /// The engine saves no checkpoints.
    Unsupported,
    /// The engine's tables differ from the tables of a majority.
    Diverged,
}

impl SaveProblem {
    fn code(problem: Option<SaveProblem>) -> u64 {
        problem.map_or(0, |problem| problem as u64)
    }

    /// Decodes the lowest four bits. The engine's log explains a problem of a later release.
    fn from_code(code: u64) -> Option<SaveProblem> {
        match code & 15 {
            0 => None,
            2 => Some(SaveProblem::NoSpace),
            3 => Some(SaveProblem::NoDescriptors),
            4 => Some(SaveProblem::Files),
            _ => Some(SaveProblem::Engine),
        }
    }
}

impl SaveReport {
    pub(super) fn to_word(self) -> u64 {
        let problems = SaveProblem::code(self.problem) << 16 | SaveProblem::code(self.answer) << 20;
        u64::from(self.takes_requests) << 14 | problems | u64::from(self.answered) << 32
    }

    pub(super) fn from_word(word: u64) -> SaveReport {
        SaveReport {
            takes_requests: word >> 14 & 1 == 1,
            problem: SaveProblem::from_code(word >> 16),
            answered: (word >> 32) as u32,
            answer: SaveProblem::from_code(word >> 20),
        }
    }
}

impl SaveAdvice {
    pub(crate) fn inviting(self, is_inviting: bool) -> SaveAdvice {
        SaveAdvice { flags: self.flags | u64::from(is_inviting) << 1, ..self }
    }

    /// Returns whether the log drops its oldest records until the engine saves a checkpoint.
    pub(crate) fn is_inviting(&self) -> bool {
        self.flags & 2 != 0
    }

    pub(crate) fn lacking_space(self, lacks_space: bool) -> SaveAdvice {
        SaveAdvice { flags: self.flags | u64::from(lacks_space) << 2, ..self }
    }

    /// Returns whether the node's last fetch of a checkpoint has failed for lack of space.
    pub(crate) fn lacks_space(&self) -> bool {
        self.flags & 4 != 0
    }

    /// Creates the advice. The checkpoint for `request` must hold the records up to `through`.
    pub(crate) fn new(is_lost: bool, request: u32, through: Stamp) -> SaveAdvice {
        SaveAdvice { flags: is_lost.into(), request, epoch: through.epoch.0, timestamp: through.timestamp.0 }
    }

    /// Whether the node's newest checkpoint covers less than an earlier checkpoint did.
    pub(crate) fn is_lost(&self) -> bool {
        self.flags & 1 == 1
    }

    /// The node's watermark when the request arrived.
    pub(crate) fn through(&self) -> Stamp {
        Stamp::new(Epoch(self.epoch), Timestamp(self.timestamp))
    }
}

impl SaveAnswer {
    pub(crate) fn encode(self) -> [u8; 8] {
        u64::to_le_bytes(match self {
            SaveAnswer::Saved => 0,
            SaveAnswer::Failed(problem) => problem as u64,
            SaveAnswer::NoEngine => 16,
            SaveAnswer::Unsupported => 17,
            SaveAnswer::Diverged => 18,
        })
    }

    #[cfg(feature = "client")]
    pub(crate) fn decode(body: &[u8]) -> Option<SaveAnswer> {
        match u64::from_le_bytes(*body.first_chunk()?) {
            code @ 0..16 => Some(SaveProblem::from_code(code).map_or(SaveAnswer::Saved, SaveAnswer::Failed)),
            16 => Some(SaveAnswer::NoEngine),
            17 => Some(SaveAnswer::Unsupported),
            18 => Some(SaveAnswer::Diverged),
            _ => None,
        }
    }
}
