//! A framed stream over one non-blocking TCP socket.
//!
//! *Receiving.* Bytes are read into one buffer, and frames are passed on in place. A longer frame must first fill the
//! buffer. Only then does the owner grant more, so an announced length reserves no memory. A frame is passed on only
//! when it is complete and its checksum is correct.
//!
//! *Sending.* A frame is written to the socket at once, without a copy. Bytes that the socket does not accept are
//! copied and wait. A frame that could exceed the bound on waiting bytes is rejected as a whole.
//!
//! Readiness is edge-triggered: `readable` and `writable` stay true until the socket reports that it would block.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Read};
use std::net::{Shutdown, TcpStream};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, recv, send, sendmsg};

use crate::io::Full;
use crate::limits::{FRAME_BYTES_MAX, FRAME_HEADER_BYTES};
use crate::os::reactor::Ready;
use crate::wire::DecodeError;
use crate::wire::frame::{self, FrameKind};
use crate::wire::hello::GREETING_BYTES;
use crate::wire::seal::{FrameKeys, Withdrawal};

/// Receive buffer of a connection before its hello.
pub(super) const GREETING_BUFFER_BYTES: usize = 4 << 10;

/// Receive buffer of a connection after the handshake.
pub(super) const BUFFER_BYTES: usize = 64 << 10;

/// Frames up to this length are copied into one piece before they are sent.
const SMALL_FRAME_BYTES: usize = 512;

/// Parts passed to one system call, at most.
const PARTS_PER_SEND: usize = 64;

#[derive(Debug, thiserror::Error)]
pub(super) enum StreamError {
    /// The other end closed it between two frames.
    #[error("closed by the other end")]
    Closed,
    /// The other end closed it within a frame.
    #[error("closed by the other end after {have_bytes} bytes of a frame")]
    ClosedMidFrame { have_bytes: usize },
    #[error(transparent)]
    Reset(io::Error),
    /// The system ended it, for example because of a timeout or a missing route.
    #[error(transparent)]
    Failed(io::Error),
    #[error(transparent)]
    Malformed(DecodeError),
}

impl StreamError {
    /// Whether the other end's system closed the stream, so that its process has most likely ended.
    pub(super) fn by_peer(&self) -> bool {
        matches!(self, StreamError::Closed | StreamError::ClosedMidFrame { .. } | StreamError::Reset(_))
    }

    fn by_system(error: io::Error) -> StreamError {
        match error.kind() {
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => StreamError::Reset(error),
            _ => StreamError::Failed(error),
        }
    }
}

/// Result of [`FramedStream::next_frame`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReadStep {
    /// A complete frame, to be read with [`FramedStream::bytes`]. The next call returns the one after it.
    Frame(FrameKind, Range<usize>),
    /// Less than a frame, and room for the rest. Call [`FramedStream::fill`].
    Incomplete,
    /// The beginning of a frame fills the buffer. The complete frame needs a buffer of this many bytes. The owner
    /// grants that, or a part of it, with [`FramedStream::grow`].
    Grow(usize),
}

#[derive(Debug)]
pub(super) struct FramedStream {
    socket: TcpStream,
    /// Bytes `start..end` are received but not passed on yet.
    incoming: Vec<u8>,
    start: usize,
    end: usize,
    /// Reading stops here: at the buffer's end, or at the end of a long frame, so that its memory can be freed.
    stop: usize,
    frame_bytes_max: usize,
    outgoing: VecDeque<u8>,
    outgoing_bytes_max: usize,
    /// Bytes that the socket has accepted.
    pub(super) sent_bytes: u64,
    /// Empty buffers with more capacity than this are freed.
    kept_bytes: usize,
    pub(super) readable: bool,
    pub(super) writable: bool,
    /// The other end has closed. Reading continues until it returns the reason.
    pub(super) closed: bool,
    /// Keys of the frames. `None`: they are plain.
    keys: Option<Box<FrameKeys>>,
    /// Whether the next frame was opened before and put back.
    is_opened: bool,
    /// Frame that is being sealed. A record's bytes belong to the log, so a copy is sealed.
    sealed: Vec<u8>,
}

impl FramedStream {
    /// Wraps a non-blocking socket. Only greetings are accepted until [`FramedStream::establish`].
    /// `limits` are the maximum number of outgoing bytes, and the capacity that empty buffers keep.
    pub(super) fn new(socket: TcpStream, limits: (usize, usize), keys: Option<FrameKeys>) -> FramedStream {
        FramedStream {
            socket,
            incoming: vec![0; GREETING_BUFFER_BYTES],
            start: 0,
            end: 0,
            stop: 0,
            frame_bytes_max: GREETING_BYTES,
            outgoing: VecDeque::new(),
            outgoing_bytes_max: limits.0,
            sent_bytes: 0,
            kept_bytes: limits.1,
            readable: true,
            writable: true,
            closed: false,
            keys: keys.map(Box::new),
            is_opened: false,
            sealed: Vec::new(),
        }
    }

    pub(super) fn on_ready(&mut self, ready: Ready) {
        self.readable |= ready.readable;
        self.writable |= ready.writable;
        self.closed |= ready.closed;
    }

    /// Ends the stream and returns its keys, for another thread that continues with the socket.
    pub(super) fn take_keys(&mut self) -> Option<FrameKeys> {
        self.keys.take().map(|keys| *keys)
    }

    /// Whether the frames are sealed.
    pub(super) fn is_sealed(&self) -> bool {
        self.keys.is_some()
    }

    /// Whether a reload has withdrawn the certificate of the other end.
    pub(super) fn is_withdrawn(&self) -> bool {
        self.keys.as_ref().is_some_and(|keys| keys.is_withdrawn())
    }

    /// Returns the signal of that withdrawal.
    pub(super) fn withdrawal(&self) -> Option<Withdrawal> {
        self.keys.as_ref()?.withdrawal()
    }

    pub(super) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Accepts every valid frame from now on.
    pub(super) fn establish(&mut self) {
        self.frame_bytes_max = FRAME_BYTES_MAX;
        self.grow(BUFFER_BYTES);
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.incoming.len()
    }

    pub(super) fn is_mid_frame(&self) -> bool {
        self.start < self.end
    }

    /// Whether the other end has closed. Earlier data may still be unread.
    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    pub(super) fn outgoing_bytes(&self) -> usize {
        self.outgoing.len()
    }

    /// Grows the receive buffer to `bytes` if it is smaller.
    pub(super) fn grow(&mut self, bytes: usize) {
        if self.incoming.len() < bytes {
            self.resize(bytes);
        }
    }

    /// Frees a grown receive buffer if it holds less than a frame header. Returns the number of bytes freed.
    pub(super) fn shrink(&mut self) -> usize {
        let before = self.incoming.len();
        if before > BUFFER_BYTES && self.end - self.start < FRAME_HEADER_BYTES {
            self.resize(BUFFER_BYTES);
        }
        before - self.incoming.len()
    }

    fn resize(&mut self, bytes: usize) {
        let held = &self.incoming[self.start..self.end];
        let mut buffer = vec![0; bytes];
        buffer[..held.len()].copy_from_slice(held);
        (self.start, self.end) = (0, held.len());
        self.incoming = buffer;
    }

    /// Returns the next frame, or the step that is needed to complete it.
    #[inline]
    pub(super) fn next_frame(&mut self) -> Result<ReadStep, StreamError> {
        if self.is_mid_frame() {
            return self.parse_frame();
        }
        (self.start, self.end, self.stop) = (0, 0, self.incoming.len());
        Ok(ReadStep::Incomplete)
    }

    fn parse_frame(&mut self) -> Result<ReadStep, StreamError> {
        let held = &self.incoming[self.start..self.end];
        let Some(header) = held.first_chunk::<FRAME_HEADER_BYTES>() else {
            self.make_room(FRAME_HEADER_BYTES);
            self.stop = self.incoming.len();
            return Ok(ReadStep::Incomplete);
        };
        let len = frame::frame_len(header).map_err(StreamError::Malformed)?;
        if len > self.frame_bytes_max {
            return Err(StreamError::Malformed(DecodeError::Length(len as u32)));
        }
        if held.len() >= len {
            let range = self.start..self.start + len;
            if let (Some(keys), false) = (&mut self.keys, self.is_opened) {
                keys.open(&mut self.incoming[range.clone()]).map_err(StreamError::Malformed)?;
            }
            self.is_opened = false;
            let (kind, _, _) = frame::decode(&self.incoming[range.clone()]).map_err(StreamError::Malformed)?;
            self.start += len;
            return Ok(ReadStep::Frame(kind, range));
        }
        let buffer_bytes = self.incoming.len();
        if held.len() == buffer_bytes {
            return Ok(ReadStep::Grow(len.next_power_of_two().min(FRAME_BYTES_MAX)));
        }
        self.make_room(len.min(buffer_bytes));
        self.stop = if len > BUFFER_BYTES { buffer_bytes.min(self.start + len) } else { buffer_bytes };
        Ok(ReadStep::Incomplete)
    }

    /// Moves a partial frame to the front of the buffer if it would not fit where it is.
    fn make_room(&mut self, len: usize) {
        if self.start + len > self.incoming.len() {
            self.incoming.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
    }

    /// Returns a frame of [`FramedStream::next_frame`]. Valid until the next call of that or of [`FramedStream::fill`].
    pub(super) fn bytes(&self, range: Range<usize>) -> &[u8] {
        &self.incoming[range]
    }

    /// Puts back the frame just returned by [`FramedStream::next_frame`], which returns it again.
    pub(super) fn unread(&mut self, range: Range<usize>) {
        (self.start, self.is_opened) = (range.start, true);
    }

    /// Reads once after [`ReadStep::Incomplete`]. Returns the number of bytes, or 0 if the socket would block.
    pub(super) fn fill(&mut self) -> Result<usize, StreamError> {
        debug_assert!(self.end < self.stop, "an incomplete frame has room for the rest");
        // Avoids the C library's wrapper: it is a cancellation point, which costs a spinning lane time.
        let room = &mut self.incoming[self.end..self.stop];
        match retry_on_intr(|| recv(&self.socket, &mut *room, RecvFlags::empty())) {
            Ok((0, _)) if self.start == self.end => Err(StreamError::Closed),
            Ok((0, _)) => Err(StreamError::ClosedMidFrame { have_bytes: self.end - self.start }),
            Ok((bytes, _)) => {
                self.end += bytes;
                // A read that leaves room has emptied the socket. The reactor reports new data.
                self.readable = self.closed || self.end == self.stop;
                Ok(bytes)
            }
            Err(Errno::AGAIN) => {
                self.readable = false;
                Ok(0)
            }
            Err(error) => Err(StreamError::by_system(error.into())),
        }
    }

    /// Sends one frame, given in parts. On `Full` nothing of it was sent.
    pub(super) fn send(&mut self, parts: &[&[u8]]) -> Result<Result<(), Full<()>>, StreamError> {
        let total: usize = parts.iter().map(|part| part.len()).sum();
        if self.outgoing.len() + total > self.outgoing_bytes_max {
            return Ok(Err(Full(())));
        }
        if self.keys.is_some() {
            return self.send_sealed(parts).map(Ok);
        }
        self.send_plain(parts, total).map(Ok)
    }

    /// Seals a copy of the frame and sends that.
    fn send_sealed(&mut self, parts: &[&[u8]]) -> Result<(), StreamError> {
        let mut sealed = std::mem::take(&mut self.sealed);
        sealed.clear();
        parts.iter().for_each(|part| sealed.extend_from_slice(part));
        if let Some(keys) = &mut self.keys {
            keys.seal(&mut sealed);
        }
        let sent = self.send_plain(&[&sealed], sealed.len());
        if sealed.capacity() <= self.kept_bytes {
            self.sealed = sealed;
        }
        sent
    }

    fn send_plain(&mut self, parts: &[&[u8]], total: usize) -> Result<(), StreamError> {
        if total <= SMALL_FRAME_BYTES && self.outgoing.is_empty() && self.writable {
            return self.send_small(parts, total);
        }
        let mut rest = parts;
        // Bytes of the first remaining part that were sent already.
        let mut skip = 0;
        while self.outgoing.is_empty() && self.writable && !rest.is_empty() {
            let mut sent = self.send_some(rest, skip)?;
            while let Some(first) = rest.first() {
                let left = first.len() - skip;
                if sent < left {
                    skip += sent;
                    break;
                }
                sent -= left;
                skip = 0;
                rest = &rest[1..];
            }
        }
        for part in rest {
            self.outgoing.extend(&part[skip..]);
            skip = 0;
        }
        Ok(())
    }

    /// Copies a short frame into one piece first: the kernel handles that faster than a list of parts.
    fn send_small(&mut self, parts: &[&[u8]], total: usize) -> Result<(), StreamError> {
        let mut whole = [0; SMALL_FRAME_BYTES];
        let mut end = 0;
        for part in parts {
            whole[end..end + part.len()].copy_from_slice(part);
            end += part.len();
        }
        let sent = retry_on_intr(|| send(&self.socket, &whole[..total], SendFlags::NOSIGNAL));
        let sent = self.on_sent(sent)?;
        if sent < total {
            self.outgoing.extend(&whole[sent..total]);
        }
        Ok(())
    }

    /// Makes one system call for the first of `parts`. Returns the number of bytes that the socket accepted.
    fn send_some(&mut self, parts: &[&[u8]], skip: usize) -> Result<usize, StreamError> {
        let mut slices = [IoSlice::new(&[]); PARTS_PER_SEND];
        let count = parts.len().min(PARTS_PER_SEND);
        for (slice, part) in slices.iter_mut().zip(parts) {
            *slice = IoSlice::new(part);
        }
        slices[0] = IoSlice::new(&parts[0][skip..]);
        self.send_slices(&slices[..count])
    }

    fn send_slices(&mut self, slices: &[IoSlice<'_>]) -> Result<usize, StreamError> {
        let mut nothing = SendAncillaryBuffer::default();
        let sent = retry_on_intr(|| sendmsg(&self.socket, slices, &mut nothing, SendFlags::NOSIGNAL));
        self.on_sent(sent)
    }

    /// Returns the number of bytes that the socket accepted.
    fn on_sent(&mut self, sent: rustix::io::Result<usize>) -> Result<usize, StreamError> {
        if sent == Err(Errno::AGAIN) {
            self.writable = false;
            return Ok(0);
        }
        self.sent_bytes += sent.unwrap_or(0) as u64;
        sent.map_err(|error| StreamError::by_system(error.into()))
    }

    /// Sends waiting bytes until the socket accepts no more.
    pub(super) fn flush(&mut self) -> Result<(), StreamError> {
        while self.writable && !self.outgoing.is_empty() {
            let outgoing = std::mem::take(&mut self.outgoing);
            let (front, back) = outgoing.as_slices();
            let sent = self.send_slices(&[IoSlice::new(front), IoSlice::new(back)]);
            self.outgoing = outgoing;
            self.outgoing.drain(..sent?);
        }
        if self.outgoing.is_empty() && self.outgoing.capacity() > self.kept_bytes {
            self.outgoing = VecDeque::new();
        }
        Ok(())
    }

    /// Sends a last message and ends the connection. Then it discards unread data, up to a bound: closing with unread
    /// data resets the connection, and the reset may overtake the message.
    pub(super) fn close_with(&mut self, last_word: &[u8]) {
        let _ = self.send(&[last_word]);
        let mut sink = [0; 4096];
        for _ in 0..16 {
            if !matches!((&self.socket).read(&mut sink), Ok(1..)) {
                break;
            }
        }
        let _ = self.socket.shutdown(Shutdown::Write);
    }
}
