//! The parts of kept frames that lie in the lane's pool, and are held there instead of being copied.
#![allow(unsafe_code, reason = "records are read in the log's memory after the call that has sent them")]

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::cell::Cell;
use core::ops::Range;

use crate::io::pool::{BufferPool, Loan};

/// Shorter parts are copied, which costs less than holding them.
const PART_BYTES_MIN: usize = 1024;

/// Held parts of the frames to one peer. A position counts the bytes of all frames that were kept before.
#[derive(Debug, Default)]
pub(super) struct Loans {
    /// Ascending by position.
    parts: VecDeque<HeldPart>,
    /// The chunks of `parts`, each once. Every poll checks them, and they are far fewer than the parts.
    chunks: Vec<HeldChunk>,
    /// Index of the part that was found last. The next fragment mostly begins there, too.
    last_found: Cell<usize>,
}

#[derive(Debug)]
struct HeldPart {
    position: u64,
    bytes: Loan,
}

#[derive(Debug)]
struct HeldChunk {
    loan: Loan,
    /// Position of the newest part in the chunk.
    newest: u64,
}

impl HeldPart {
    fn end(&self) -> u64 {
        self.position + self.bytes.len() as u64
    }
}

impl Loans {
    /// Holds a part of a frame. Returns false if the caller must copy the part.
    pub(super) fn hold(&mut self, pool: &BufferPool, position: u64, part: &[u8]) -> bool {
        if part.len() < PART_BYTES_MIN {
            return false;
        }
        // SAFETY: bytes that a lane sends from its pool are appended records or otherwise frozen. They stay unchanged
        // until their chunk is free, even if the log truncates the entries.
        let Some(bytes) = (unsafe { pool.lend(part) }) else { return false };
        match self.chunks.iter_mut().rfind(|chunk| chunk.loan.chunk_index() == bytes.chunk_index()) {
            Some(chunk) => chunk.newest = position,
            None => self.chunks.push(HeldChunk { loan: bytes.clone(), newest: position }),
        }
        self.parts.push_back(HeldPart { position, bytes });
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns the held bytes within `range` with their positions, ascending.
    #[inline]
    pub(super) fn within(&self, range: Range<u64>) -> impl Iterator<Item = (u64, &[u8])> {
        let has_start = |part: &HeldPart| (part.position..part.end()).contains(&range.start);
        if !self.parts.get(self.last_found.get()).is_some_and(has_start) {
            self.last_found.set(self.parts.partition_point(|part| part.end() <= range.start));
        }
        let first = self.last_found.get();
        self.parts.range(first..).take_while(move |part| part.position < range.end).map(move |part| {
            let from = range.start.saturating_sub(part.position);
            let until = (range.end - part.position).min(part.bytes.len() as u64);
            (part.position + from, &part.bytes[from as usize..until as usize])
        })
    }

    /// Releases the parts that begin before `position`.
    pub(super) fn release_before(&mut self, position: u64) {
        while self.parts.front().is_some_and(|part| part.position < position) {
            self.parts.pop_front();
        }
        self.chunks.retain(|chunk| chunk.newest >= position);
    }

    /// Whether a chunk would be free without loans.
    pub(super) fn is_due(&self) -> bool {
        self.chunks.iter().any(|chunk| chunk.loan.is_due())
    }

    /// Releases the chunks that would be free without loans. `save` gets each of their parts with its position.
    pub(super) fn release_due(&mut self, mut save: impl FnMut(u64, &[u8])) {
        while let Some(at) = self.chunks.iter().position(|chunk| chunk.loan.is_due()) {
            let due = self.chunks.remove(at).loan.chunk_index();
            self.parts.retain(|part| {
                let stays = part.bytes.chunk_index() != due;
                if !stays {
                    save(part.position, &part.bytes);
                }
                stays
            });
        }
    }
}
