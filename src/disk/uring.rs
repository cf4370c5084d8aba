//! Disk backend over the lane's io_uring.
//!
//! Segments are opened with `O_DIRECT | O_DSYNC`: when a write completes, it is on stable storage. Writes are queued.
//! The lane's next [`crate::io::Parker::submit_io`] or [`crate::io::Parker::park`] submits them together. The pool's
//! memory and the segments' files are registered with the ring if the system allows it.
//!
//! A long write to a raw device is started in pieces that the device takes whole: see [`TransferLimit`]. If the device
//! has poll queues, writes use a polled ring, which then has the registrations. Reads never do, so that a lane may
//! block while it waits for them.
//!
//! If a device has a volatile cache and no forced unit access, the kernel completes a write on the core that handled
//! the device's interrupt. It uses a kernel thread there. A lane that spins on the same core delays that thread by
//! milliseconds, until the scheduler intervenes. Let it block after a short budget, or keep interrupts off its core.
#![allow(unsafe_code)] // The kernel reads and writes the pool's memory while an operation is in flight.

use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use io_uring::types::{Fd, Fixed};
use io_uring::{opcode, squeue};

use super::direct_io::disk_failure;
use super::geometry::{DeviceGeometry, TransferLimit};
use super::medium::{OPEN_SEGMENTS_MAX, OpenSegment};
use super::{CompletedRequest, DiskRequest};
use crate::io::pool::BufferPool;
use crate::io::{DiskError, unreadable};
use crate::limits::{BLOCK_BYTES_MAX, READS_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX};
use crate::os::errno::is_lost_data;
use crate::os::reactor::Reactor;
use crate::os::reactor::uring::{DiskCompletion, Uring};

/// Maximum number of retries of an operation that the kernel postponed.
const ATTEMPTS_MAX: u32 = 100;

/// Maximum time that a dropped disk waits for operations in flight.
const DROP_WAIT_MAX: Duration = Duration::from_secs(10);

const OPERATIONS_MAX: usize = WRITES_IN_FLIGHT_MAX + READS_IN_FLIGHT_MAX;

/// Pieces of one write that are in flight at a time.
const PIECES_MAX: usize = 32;

#[derive(Debug)]
pub(super) struct UringDriver {
    reactor: Reactor,
    /// Keeps the memory allocated that the ring has registered.
    _pool: BufferPool,
    has_buffers: bool,
    has_files: bool,
    /// Whether writes use the polled ring.
    is_polled: bool,
    transfers: TransferLimit,
    /// Unit in which a failed read is repeated.
    pub(super) block_bytes: usize,
    /// If set, counts the writes that the kernel cannot start without a worker thread. Each costs another attempt.
    pub(super) hand_offs: Option<usize>,
    operations: Vec<Option<DiskOperation>>,
    /// [`PIECES_MAX`] places for each operation. The ring knows a piece by its place.
    pieces: Vec<DiskPiece>,
    free: Vec<usize>,
}

/// Operation in flight. Keeps its memory and its file until the kernel is done with them.
#[derive(Debug)]
struct DiskOperation {
    request: DiskRequest,
    open: Arc<OpenSegment>,
    /// Number of bytes that are in finished pieces or in pieces in flight.
    started_bytes: usize,
    pieces_in_flight: usize,
    /// Number of bytes of a read up to which each piece is a single block, because a longer piece has failed.
    single_blocks_bytes: usize,
    /// The first error of a piece. No further piece starts after it.
    error: Option<io::Error>,
}

/// Part of an operation that the kernel gets as one request.
#[derive(Clone, Debug, Default)]
struct DiskPiece {
    /// The bytes of the operation that are left to transfer.
    left: Range<usize>,
    attempts: u32,
    is_polled: bool,
}

/// How an entry names its memory and its file.
#[derive(Clone, Copy)]
struct EntryOptions {
    has_buffers: bool,
    has_files: bool,
    /// Flags of `pwritev2`.
    write_flags: i32,
}

impl UringDriver {
    /// Uses the reactor's ring, which must have no other disk. `device` is `None` for files.
    pub(super) fn new(
        place: &str,
        reactor: &Reactor,
        pool: &BufferPool,
        device: Option<DeviceGeometry>,
        notes: &mut Vec<String>,
    ) -> Result<UringDriver, DiskError> {
        let refused = |cause: &str| disk_failure("open disk over io_uring", place, cause);
        let mut ring = reactor.ring().ok_or_else(|| refused("the lane's reactor is not over io_uring"))?;
        if !ring.claim(OPERATIONS_MAX * PIECES_MAX) {
            return Err(refused("the lane's ring has a disk already"));
        }
        let is_polled = device.is_some_and(|device| enable_polling(&mut ring, device, notes));
        let has_buffers = register_buffers(&mut ring, pool, notes);
        let has_files = register_files(&mut ring, notes);
        drop(ring);
        Ok(UringDriver {
            reactor: reactor.clone(),
            _pool: pool.clone(),
            has_buffers,
            has_files,
            is_polled,
            transfers: device.map_or(TransferLimit::NONE, |device| device.transfers),
            block_bytes: BLOCK_BYTES_MAX,
            hand_offs: None,
            operations: (0..OPERATIONS_MAX).map(|_| None).collect(),
            pieces: vec![DiskPiece::default(); OPERATIONS_MAX * PIECES_MAX],
            free: (0..OPERATIONS_MAX).rev().collect(),
        })
    }

    pub(super) fn is_polled(&self) -> bool {
        self.is_polled
    }

    /// Registers a segment's file with the ring.
    pub(super) fn register_segment(&mut self, open: &OpenSegment) {
        let mut ring = ring_of(&self.reactor);
        if self.has_files && ring.set_file(open.slot, open.file.fd()).is_err() {
            // From now on each operation names its descriptor, which is a little slower but always works.
            self.has_files = false;
        }
    }

    /// Simulates a system that allows no registrations.
    #[cfg(test)]
    pub(super) fn disable_registrations(&mut self) {
        (self.has_buffers, self.has_files) = (false, false);
    }

    pub(super) fn start(&mut self, request: DiskRequest, open: Arc<OpenSegment>) {
        let number = self.free.pop().expect("the limits leave room for every operation");
        self.operations[number] = Some(DiskOperation {
            request,
            open,
            started_bytes: 0,
            pieces_in_flight: 0,
            single_blocks_bytes: 0,
            error: None,
        });
        for place in number * PIECES_MAX..(number + 1) * PIECES_MAX {
            if !self.start_piece(place) {
                break;
            }
        }
    }

    /// Returns the next finished operation. Resubmits pieces that were partial or postponed, and starts further ones.
    pub(super) fn next_completed(&mut self) -> Option<CompletedRequest> {
        loop {
            let DiskCompletion { operation: place, result } = ring_of(&self.reactor).next_completion()?;
            let place = place as usize;
            let Some(outcome) = self.advance(place, result) else {
                self.submit(place);
                ring_of(&self.reactor).submit();
                continue;
            };
            let number = place / PIECES_MAX;
            let operation = self.operations[number].as_mut().expect("a completion belongs to an operation in flight");
            operation.pieces_in_flight -= 1;
            let outcome = outcome.or_else(|error| operation.go_on_after(error, &self.pieces[place], self.block_bytes));
            operation.error = operation.error.take().or(outcome.err());
            if self.start_piece(place) {
                ring_of(&self.reactor).submit();
            } else if let Some(done) = self.operations[number].take_if(|operation| operation.pieces_in_flight == 0) {
                self.free.push(number);
                return Some(CompletedRequest { request: done.request, outcome: done.error.map_or(Ok(()), Err) });
            }
        }
    }

    /// Queues the operation's next piece at a free place. Returns false if there is no further piece.
    fn start_piece(&mut self, place: usize) -> bool {
        let operation = self.operations[place / PIECES_MAX].as_mut().expect("the operation is in flight");
        let begin = operation.started_bytes;
        let left_bytes = operation.request.len_bytes() - begin;
        if left_bytes == 0 || operation.error.is_some() {
            return false;
        }
        operation.started_bytes += match &operation.request {
            DiskRequest::Write(write) => {
                self.transfers.first_bytes(operation.open.file.file_offset(write.offset + begin as u64), left_bytes)
            }
            DiskRequest::Read(_) if begin < operation.single_blocks_bytes => self.block_bytes.min(left_bytes),
            // No commit waits for a read, so a worker may split it.
            DiskRequest::Read(_) => left_bytes,
        };
        operation.pieces_in_flight += 1;
        self.pieces[place] = DiskPiece { left: begin..operation.started_bytes, ..DiskPiece::default() };
        self.submit(place);
        true
    }

    /// Processes a piece's result. Returns its outcome, or `None` if the rest must be submitted.
    fn advance(&mut self, place: usize, result: i32) -> Option<io::Result<()>> {
        let piece = &mut self.pieces[place];
        let is_unsupported = result == -libc::EOPNOTSUPP;
        if let Some(hand_offs) = &mut self.hand_offs
            && piece.attempts == 0
            && (result == -libc::EAGAIN || is_unsupported)
        {
            *hand_offs += 1;
            piece.attempts = 1;
            return None;
        }
        if piece.is_polled && is_unsupported {
            // The device has lost its poll queues, and has not seen the write. The first ring has no registrations.
            (self.is_polled, self.has_buffers, self.has_files) = (false, false, false);
            return None;
        }
        piece.advance(result)
    }

    /// Queues the rest of a piece.
    fn submit(&mut self, place: usize) {
        let operation = self.operations[place / PIECES_MAX].as_mut().expect("the operation is in flight");
        let piece = &mut self.pieces[place];
        piece.is_polled = self.is_polled && matches!(operation.request, DiskRequest::Write(_));
        let is_registered = piece.is_polled == self.is_polled;
        let options = EntryOptions {
            has_buffers: self.has_buffers && is_registered,
            has_files: self.has_files && is_registered,
            // With this flag, the kernel rejects a write instead of handing it to a worker.
            write_flags: if self.hand_offs.is_some() && piece.attempts == 0 { libc::RWF_NOWAIT } else { 0 },
        };
        let entry = operation.entry(piece.left.clone(), options);
        // SAFETY: the entry names memory of the operation's slice or chunk, and the file of its open segment. Both stay
        // in `operations` until the completions of all pieces are processed; the drop of this disk waits for that, or
        // leaks them. A slice is never written again. Only this operation has the chunk, and a read has one piece
        // in flight.
        unsafe { ring_of(&self.reactor).start(entry, place as u32, piece.is_polled) }
    }
}

/// Waits until the kernel is done with the memory. Memory that is not released in time is leaked, never freed.
impl Drop for UringDriver {
    fn drop(&mut self) {
        let until = Instant::now() + DROP_WAIT_MAX;
        while self.free.len() < OPERATIONS_MAX {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                std::mem::forget(std::mem::take(&mut self.operations));
                return;
            }
            ring_of(&self.reactor).wait(left);
            while self.next_completed().is_some() {}
        }
        ring_of(&self.reactor).release();
    }
}

impl DiskPiece {
    /// Processes a result. Returns the piece's outcome, or `None` if the rest must be submitted. A partial transfer
    /// continues where it ended, and a postponed piece is retried: neither is a failed flush. Every other error is
    /// final.
    fn advance(&mut self, result: i32) -> Option<io::Result<()>> {
        match result {
            bytes if bytes > 0 => {
                assert!(bytes as usize <= self.left.len(), "the kernel transfers at most the requested bytes");
                self.left.start += bytes as usize;
                self.left.is_empty().then_some(Ok(()))
            }
            0 => {
                let cause = "the system transferred no bytes within the segment";
                Some(Err(io::Error::new(io::ErrorKind::UnexpectedEof, cause)))
            }
            error => {
                let is_put_off = error == -libc::EAGAIN || error == -libc::EINTR;
                if is_put_off && self.attempts < ATTEMPTS_MAX {
                    self.attempts += 1;
                    return None;
                }
                Some(Err(io::Error::from_raw_os_error(-error)))
            }
        }
    }
}

impl DiskOperation {
    /// Lets a read continue after a piece that the device has refused: a long piece is repeated block by block, and a
    /// single block is marked as unreadable. Returns every other error.
    fn go_on_after(&mut self, error: io::Error, piece: &DiskPiece, block_bytes: usize) -> io::Result<()> {
        let (DiskRequest::Read(read), true) = (&mut self.request, is_lost_data(&error)) else { return Err(error) };
        let begin = piece.left.start - piece.left.start % block_bytes;
        if piece.left.end - begin > block_bytes {
            (self.started_bytes, self.single_blocks_bytes) = (begin, piece.left.end);
        } else {
            unreadable::fill(read.into.spare_mut(begin..piece.left.end));
        }
        Ok(())
    }

    /// Returns the entry that transfers these bytes of the operation.
    fn entry(&mut self, bytes: Range<usize>, options: EntryOptions) -> squeue::Entry {
        let EntryOptions { has_buffers, has_files, write_flags } = options;
        let done = bytes.start;
        let fd = Fd(self.open.file.fd().as_raw_fd());
        let place = Fixed(self.open.slot);
        let file = &self.open.file;
        // Four arms are plainer than a macro here.
        match &mut self.request {
            DiskRequest::Write(write) => {
                let left = &write.bytes[bytes];
                let (memory, len, offset) =
                    (left.as_ptr(), left.len() as u32, file.file_offset(write.offset + done as u64));
                let region = write.bytes.chunk_index() as u16;
                match (has_buffers, has_files) {
                    (true, true) => {
                        opcode::WriteFixed::new(place, memory, len, region).offset(offset).rw_flags(write_flags).build()
                    }
                    (true, false) => {
                        opcode::WriteFixed::new(fd, memory, len, region).offset(offset).rw_flags(write_flags).build()
                    }
                    (false, true) => {
                        opcode::Write::new(place, memory, len).offset(offset).rw_flags(write_flags).build()
                    }
                    (false, false) => opcode::Write::new(fd, memory, len).offset(offset).rw_flags(write_flags).build(),
                }
            }
            DiskRequest::Read(read) => {
                let region = read.into.chunk_index() as u16;
                let left = read.into.spare_mut(bytes);
                let (memory, len, offset) =
                    (left.as_mut_ptr(), left.len() as u32, file.file_offset(read.offset + done as u64));
                match (has_buffers, has_files) {
                    (true, true) => opcode::ReadFixed::new(place, memory, len, region).offset(offset).build(),
                    (true, false) => opcode::ReadFixed::new(fd, memory, len, region).offset(offset).build(),
                    (false, true) => opcode::Read::new(place, memory, len).offset(offset).build(),
                    (false, false) => opcode::Read::new(fd, memory, len).offset(offset).build(),
                }
            }
        }
    }
}

fn ring_of(reactor: &Reactor) -> std::cell::RefMut<'_, Uring> {
    reactor.ring().expect("the reactor has a ring since the disk was opened")
}

/// Gives writes a polled ring if the device allows it. Adds one note either way.
fn enable_polling(ring: &mut Uring, device: DeviceGeometry, notes: &mut Vec<String>) -> bool {
    let enabled = device
        .polling
        .map_err(str::to_owned)
        .and_then(|()| ring.add_polled_ring().map_err(|error| format!("the system allows no polled ring ({error})")));
    notes.push(match &enabled {
        Ok(()) => "writes are polled (IOPOLL)".to_owned(),
        Err(why) => format!("writes wait for an interrupt: {why}"),
    });
    enabled.is_ok()
}

fn register_buffers(ring: &mut Uring, pool: &BufferPool, notes: &mut Vec<String>) -> bool {
    let regions: Vec<libc::iovec> =
        pool.chunk_addresses().map(|(base, len)| libc::iovec { iov_base: base.cast(), iov_len: len }).collect();
    // SAFETY: the memory lives as long as the pool, of which the disk keeps a clone until after `release`.
    let registered = unsafe { ring.register_buffers(&regions) };
    let note = |error: &io::Error| {
        notes.push(format!(
            "io_uring: the pool's memory cannot be registered ({error}); each write pins its own. Raising \
             RLIMIT_MEMLOCK beyond the pool's size avoids that"
        ));
    };
    registered.inspect_err(note).is_ok()
}

fn register_files(ring: &mut Uring, notes: &mut Vec<String>) -> bool {
    let note = |error: &io::Error| {
        notes.push(format!("io_uring: files cannot be registered ({error}); each write names its own"));
    };
    ring.register_files(OPEN_SEGMENTS_MAX as u32).inspect_err(note).is_ok()
}
