//! Direct reads and writes: aligned memory, the place of a segment in a file, work in pieces, and error texts.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use crate::io::{DiskError, unreadable};
use crate::limits::BLOCK_BYTES_MAX;
use crate::os::errno::is_lost_data;

/// Length of the buffer for reads into memory that is not aligned.
const BOUNCE_BYTES: usize = 1 << 20;

/// File with a segment's bytes, and the offset at which they begin. Methods take offsets in the segment.
#[derive(Clone, Debug)]
pub(super) struct SegmentFile {
    pub(super) file: Arc<File>,
    pub(super) begins_at: u64,
}

impl SegmentFile {
    pub(super) fn new(file: File) -> SegmentFile {
        SegmentFile { file: Arc::new(file), begins_at: 0 }
    }

    /// Creates a segment that begins at this offset of a larger file.
    pub(super) fn at_offset(file: &Arc<File>, begins_at: u64) -> SegmentFile {
        SegmentFile { file: Arc::clone(file), begins_at }
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    pub(super) fn file_offset(&self, offset: u64) -> u64 {
        self.begins_at + offset
    }

    /// Writes all bytes, even if the system accepts them in parts or a signal interrupts it.
    pub(super) fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, self.file_offset(offset))
    }

    /// Fills `into`, which must be aligned for direct reads. Marks the blocks that the device refuses.
    pub(super) fn read_at(&self, into: &mut [u8], offset: u64, block: usize) -> io::Result<()> {
        read_what_is_left(&self.file, into, self.file_offset(offset), block)
    }

    /// Fills `into`, with any alignment of memory and offset.
    pub(super) fn read_unaligned_at(&self, into: &mut [u8], offset: u64, block: usize) -> io::Result<()> {
        let is_aligned = into.as_ptr().addr().is_multiple_of(block) && into.len().is_multiple_of(block);
        if is_aligned && offset.is_multiple_of(block as u64) {
            return self.read_at(into, offset, block);
        }
        let mut bounce = AlignedBuffer::zeroed(BOUNCE_BYTES);
        let mut done = 0;
        while done < into.len() {
            let from = offset + done as u64;
            let skip = (from % block as u64) as usize;
            let wanted = (into.len() - done).min(BOUNCE_BYTES - skip);
            let whole = (skip + wanted).next_multiple_of(block);
            self.read_at(&mut bounce.bytes()[..whole], from - skip as u64, block)?;
            into[done..done + wanted].copy_from_slice(&bounce.bytes()[skip..skip + wanted]);
            done += wanted;
        }
        Ok(())
    }
}

/// Fills `into`. If the device refuses a part, reads block by block, and marks the refused blocks as [`unreadable`].
pub(crate) fn read_what_is_left(file: &File, into: &mut [u8], offset: u64, block: usize) -> io::Result<()> {
    match file.read_exact_at(into, offset) {
        Err(error) if is_lost_data(&error) => {}
        outcome => return outcome,
    }
    if into.len() <= block {
        unreadable::fill(into);
        return Ok(());
    }
    let piece_bytes = if into.len() > BLOCK_BYTES_MAX { BLOCK_BYTES_MAX } else { block };
    for (piece, at) in into.chunks_mut(piece_bytes).zip((offset..).step_by(piece_bytes)) {
        read_what_is_left(file, piece, at, block)?;
    }
    Ok(())
}

/// Memory that is aligned for direct reads and writes.
#[derive(Debug)]
pub(super) struct AlignedBuffer {
    memory: Vec<u8>,
    start: usize,
    len_bytes: usize,
}

impl AlignedBuffer {
    pub(super) fn zeroed(len_bytes: usize) -> AlignedBuffer {
        let memory = vec![0; len_bytes + BLOCK_BYTES_MAX];
        let start = memory.as_ptr().addr().next_multiple_of(BLOCK_BYTES_MAX) - memory.as_ptr().addr();
        AlignedBuffer { memory, start, len_bytes }
    }

    pub(super) fn bytes(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.start + self.len_bytes]
    }
}

/// Calls `piece` for consecutive pieces of a range, each at most `piece_bytes` long. Pauses after each for as long as
/// it took, so that the lane's writes find the device free at least half of the time. Returns false if `pause` did.
pub(super) fn in_pieces(
    len_bytes: u64,
    piece_bytes: u64,
    pause: &mut dyn FnMut(Duration, u64) -> bool,
    mut piece: impl FnMut(u64, u64) -> io::Result<()>,
) -> io::Result<bool> {
    /// Longest pause.
    const PAUSE_MAX: Duration = Duration::from_millis(20);
    let mut offset = 0;
    while offset < len_bytes {
        let wanted = (len_bytes - offset).min(piece_bytes);
        let begun = std::time::Instant::now();
        piece(offset, wanted)?;
        offset += wanted;
        if !pause(begun.elapsed().min(PAUSE_MAX), offset) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Describes a failure that is no error of the system.
pub(super) fn disk_failure(operation: impl Into<String>, place: impl ToString, cause: impl Into<String>) -> DiskError {
    DiskError { operation: operation.into(), location: place.to_string(), cause: cause.into(), no_space: false }
}

/// Describes an error of the system for an operator.
pub(super) fn disk_error(operation: impl Into<String>, place: impl ToString, error: io::Error) -> DiskError {
    let is_full =
        matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) || error.kind() == io::ErrorKind::StorageFull;
    let is_short = matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM));
    let cause = match (is_full, is_short) {
        (true, _) => format!("the filesystem is full: {error}"),
        (_, true) => format!("the system is short of descriptors or memory: {error}"),
        _ => error.to_string(),
    };
    DiskError { operation: operation.into(), location: place.to_string(), cause, no_space: is_full || is_short }
}

/// Marks an error as permanent, not a shortage for [`disk_error`]: a failed flush is never retried.
pub(super) fn permanent(error: io::Error) -> io::Error {
    io::Error::other(error)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn aligned_memory_is_aligned() {
        let mut memory = AlignedBuffer::zeroed(8192);
        assert_eq!(memory.bytes().len(), 8192);
        assert!(memory.bytes().as_ptr().addr().is_multiple_of(BLOCK_BYTES_MAX));
    }

    #[test]
    fn shortages_are_distinguished_from_failures() {
        let full = disk_error("write", "/x", io::Error::from_raw_os_error(libc::ENOSPC));
        assert!(full.no_space);
        assert!(full.cause.contains("full"), "{}", full.cause);
        for errno in [libc::EMFILE, libc::ENFILE, libc::ENOMEM] {
            let short = disk_error("open segment", "/x", io::Error::from_raw_os_error(errno));
            assert!(short.no_space && short.cause.contains("short of"), "{short}");
            let flush = disk_error("flush", "/x", permanent(io::Error::from_raw_os_error(errno)));
            assert!(!flush.no_space, "{flush}");
        }
        let other = disk_error("write", "/x", io::Error::from_raw_os_error(libc::EIO));
        assert!(!other.no_space);
    }

    #[test]
    fn pieces_cover_a_range_until_pause_returns_false() {
        let mut seen = Vec::new();
        let whole = in_pieces(10, 4, &mut |_, _| true, |offset, len| {
            seen.push((offset, len));
            Ok(())
        });
        assert!(whole.unwrap());
        assert_eq!(seen, [(0, 4), (4, 4), (8, 2)]);
        assert!(!in_pieces(10, 4, &mut |_, _| false, |_, _| Ok(())).unwrap());
    }
}
