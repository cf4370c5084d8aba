//! Outgoing frames that exceed one datagram. Each is kept until it is sent completely. After that it is kept for
//! retransmission, until it expires or its room is needed.
//!
//! Each frame has room in a ring of bytes. Parts that lie in the lane's pool are held there, and their room stays
//! unwritten. When the log releases their chunk, they are copied to that room, unless their frame is settled.

use alloc::collections::VecDeque;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use super::loans::Loans;
use crate::io::Full;
use crate::io::pool::BufferPool;
use crate::types::Time;
use crate::wire::datagram::{Fragmentation, NACK_BYTES_MAX};

/// Maximum number of frames kept per peer.
const FRAMES_MAX: usize = 512;

/// Time that a frame is kept after its last fragment was sent.
pub(super) const RETAIN_FOR: Duration = Duration::from_secs(1);

/// Frames with at most this many fragments are sent before longer ones.
const SHORT_FRAGMENTS: usize = 16;

/// Nacks that may wait to be served, per peer.
const NACKS_MAX: usize = 16;

/// Initial size of the ring. It grows with the frames kept, and does not shrink.
const RING_BYTES_MIN: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct RetransmitBuffer {
    ring: Vec<u8>,
    ring_bytes_max: usize,
    loans: Loans,
    /// Position of the next frame: see [`Loans`].
    next_position: u64,
    /// Ordered by number and by position in the ring.
    frames: VecDeque<BufferedFrame>,
    /// Offset for the next frame.
    head: usize,
    next_frame: u32,
    /// Index of the first frame with unsent fragments.
    unsent_from: usize,
    nacks: Vec<ReceivedNack>,
    /// A long frame was rejected. Later ones are rejected, too, until all before it are sent: a follower cannot use
    /// entries behind missing ones, and shorter frames could keep a longer one out for ever.
    must_drain: bool,
    /// New fragments sent, which decides when long frames have their turn.
    chosen: u32,
    /// Length of fragments at the last [`RetransmitBuffer::recut`].
    fragment_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct BufferedFrame {
    cut: Fragmentation,
    count: usize,
    at: usize,
    position: u64,
    given_at: Time,
    /// Fragments before this one were sent.
    sent: usize,
    sent_at: Time,
    /// When any fragment was last sent, including retransmissions.
    busy_at: Time,
    was_requested: bool,
    /// Held parts were released without a copy, so nothing of the frame may be sent any more.
    is_released: bool,
}

impl BufferedFrame {
    /// Whether the frame has most likely arrived: the peer was heard at `heard_at`, `patience` after the frame's last
    /// fragment, and has requested nothing. The protocol acknowledges no frames.
    fn is_settled(&self, heard_at: Time, patience: Duration) -> bool {
        self.sent == self.count && !self.was_requested && heard_at.since(self.busy_at) >= patience
    }
}

#[derive(Clone, Copy, Debug)]
struct ReceivedNack {
    frame: u32,
    first: usize,
    missing: [u8; NACK_BYTES_MAX],
    bits: usize,
    /// Bits before this one were served.
    next: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OutgoingFragment {
    pub(super) cut: Fragmentation,
    pub(super) fragment: usize,
    /// The fragment was sent before.
    pub(super) is_repair: bool,
    place: usize,
}

impl RetransmitBuffer {
    /// Creates a buffer. Its memory is allocated by the first [`RetransmitBuffer::reset`].
    pub(super) fn new(ring_bytes_max: usize) -> RetransmitBuffer {
        RetransmitBuffer {
            ring: Vec::new(),
            ring_bytes_max,
            loans: Loans::default(),
            next_position: 0,
            frames: VecDeque::with_capacity(FRAMES_MAX),
            head: 0,
            next_frame: 0,
            unsent_from: 0,
            nacks: Vec::with_capacity(NACKS_MAX),
            must_drain: false,
            chosen: 0,
            fragment_bytes: 0,
        }
    }

    pub(super) fn reset(&mut self) {
        if self.ring.is_empty() {
            self.ring = vec![0; RING_BYTES_MIN];
        }
        self.frames.clear();
        self.loans.release_before(self.next_position);
        self.nacks.clear();
        (self.head, self.next_frame, self.unsent_from, self.must_drain) = (0, 0, 0, false);
    }

    /// Returns the fragmentation of the next frame.
    pub(super) fn cut(&self, frame_bytes: usize, unit: usize) -> Fragmentation {
        Fragmentation { frame: self.next_frame, frame_bytes: frame_bytes as u32, fragment_bytes: unit as u16 }
    }

    /// Applies a new length of fragments to the frames of which nothing was sent yet.
    pub(super) fn recut(&mut self, fragment_bytes: usize) {
        if core::mem::replace(&mut self.fragment_bytes, fragment_bytes) == fragment_bytes {
            return;
        }
        // A fragmented frame has at least two fragments.
        let may_change =
            |frame: &&mut BufferedFrame| frame.sent == 0 && frame.cut.frame_bytes as usize > fragment_bytes;
        for frame in self.frames.range_mut(self.unsent_from..).filter(may_change) {
            frame.cut.fragment_bytes = fragment_bytes as u16;
            frame.count = frame.cut.fragments();
        }
    }

    /// Uses up the next frame's number without keeping the frame.
    pub(super) fn skip(&mut self) {
        self.next_frame = self.next_frame.wrapping_add(1);
    }

    /// Whether fragments wait to be sent for the first time.
    pub(super) fn has_unsent(&self) -> bool {
        self.unsent_from < self.frames.len()
    }

    /// Returns the length of the fragments that wait to be sent for the first time.
    pub(super) fn unsent_bytes(&self) -> usize {
        let unsent = self.frames.range(self.unsent_from..).filter(|frame| frame.sent < frame.count);
        unsent.map(|frame| frame.cut.frame_bytes as usize - frame.cut.range(frame.sent).start).sum()
    }

    /// Returns whether a fragment of a kept frame was sent.
    pub(super) fn has_sent(&self, frame: u32, fragment: usize) -> bool {
        self.find(frame).is_some_and(|place| fragment < self.frames[place].sent)
    }

    /// Whether any fragments wait to be sent.
    pub(super) fn has_work(&self) -> bool {
        self.has_unsent() || !self.nacks.is_empty()
    }

    /// Keeps a frame, of which the first `sent` fragments were sent already. Returns the bytes held in `pool`.
    pub(super) fn push(
        &mut self,
        now: Time,
        cut: Fragmentation,
        parts: &[&[u8]],
        sent: usize,
        pool: Option<&BufferPool>,
    ) -> Result<usize, Full<()>> {
        assert_eq!(cut.frame, self.next_frame, "frames are kept in the order of their numbers");
        if cut.fragments() > SHORT_FRAGMENTS && sent == 0 {
            // Long frames are mostly for a lagging follower. They leave room for those of commits.
            let unsent = self.frames.range(self.unsent_from..);
            let waiting = unsent.map(|frame| frame.cut.frame_bytes as usize).sum::<usize>();
            let is_full = waiting + cut.frame_bytes as usize > self.ring_bytes_max / 2;
            self.must_drain = is_full || self.must_drain && waiting > 0;
            if self.must_drain {
                return Err(Full(()));
            }
        }
        let at = self.room(cut.frame_bytes as usize).ok_or(Full(()))?;
        let position = self.next_position;
        let mut end = at;
        let mut held_bytes = 0;
        for part in parts {
            if pool.is_some_and(|pool| self.loans.hold(pool, position + (end - at) as u64, part)) {
                held_bytes += part.len();
            } else {
                self.ring[end..end + part.len()].copy_from_slice(part);
            }
            end += part.len();
        }
        assert_eq!(end - at, cut.frame_bytes as usize, "a frame is as long as its parts");
        self.head = end;
        self.next_position += u64::from(cut.frame_bytes);
        self.skip();
        self.frames.push_back(BufferedFrame {
            cut,
            count: cut.fragments(),
            at,
            position,
            given_at: now,
            sent,
            sent_at: now,
            busy_at: now,
            was_requested: false,
            is_released: false,
        });
        Ok(held_bytes)
    }

    pub(super) fn loans(&self) -> &Loans {
        &self.loans
    }

    /// Releases the chunks that the log has released. Copies their parts of frames that are not settled: see
    /// [`BufferedFrame::is_settled`]. Returns the bytes copied.
    pub(super) fn release_due(&mut self, heard_at: Time, patience: Duration) -> usize {
        let RetransmitBuffer { ring, frames, loans, .. } = self;
        let mut copied_bytes = 0;
        loans.release_due(|position, part| {
            let place = frames.partition_point(|frame| frame.position <= position) - 1;
            let frame = &mut frames[place];
            frame.is_released |= frame.is_settled(heard_at, patience);
            if !frame.is_released {
                let at = frame.at + (position - frame.position) as usize;
                ring[at..at + part.len()].copy_from_slice(part);
                copied_bytes += part.len();
            }
        });
        copied_bytes
    }

    /// Returns an offset with room for `bytes`. The ring grows if necessary. At its maximum, the oldest frames that
    /// were sent give way.
    fn room(&mut self, bytes: usize) -> Option<usize> {
        loop {
            let found = self.free(bytes);
            if found.is_some() && self.frames.len() < FRAMES_MAX {
                return found;
            }
            if found.is_none() && self.ring.len() < self.ring_bytes_max {
                self.grow(bytes);
            } else if self.unsent_from == 0 {
                return None;
            } else {
                self.drop_oldest();
            }
        }
    }

    fn free(&self, bytes: usize) -> Option<usize> {
        match self.frames.front() {
            None => (bytes <= self.ring.len()).then_some(0),
            // The free memory is behind the head, and before the oldest frame.
            Some(oldest) if oldest.at < self.head => {
                if self.ring.len() - self.head >= bytes {
                    Some(self.head)
                } else {
                    (oldest.at >= bytes).then_some(0)
                }
            }
            // The free memory is between head and oldest frame. None is left when they meet.
            Some(oldest) => (oldest.at - self.head >= bytes).then_some(self.head),
        }
    }

    /// Moves all frames to the front of a larger ring.
    fn grow(&mut self, bytes: usize) {
        let wanted = (2 * self.ring.len()).max((self.ring.len() + bytes).next_power_of_two());
        let mut ring = vec![0; wanted.min(self.ring_bytes_max)];
        let mut end = 0;
        for frame in &mut self.frames {
            let len_bytes = frame.cut.frame_bytes as usize;
            ring[end..end + len_bytes].copy_from_slice(&self.ring[frame.at..frame.at + len_bytes]);
            (frame.at, end) = (end, end + len_bytes);
        }
        (self.ring, self.head) = (ring, end);
    }

    fn drop_oldest(&mut self) {
        self.frames.pop_front();
        self.unsent_from -= 1;
        self.loans.release_before(self.frames.front().map_or(self.next_position, |oldest| oldest.position));
    }

    /// Whether a frame accepted at `given_at` may still be on its way. The peer requests missing fragments within
    /// `answered` after the last one was sent.
    pub(super) fn is_carrying(&self, now: Time, given_at: Time, answered: Duration) -> bool {
        let of_it = |frame: &&BufferedFrame| frame.given_at == given_at;
        self.frames.iter().filter(of_it).any(|frame| {
            let is_requested = self.nacks.iter().any(|nack| nack.frame == frame.cut.frame);
            frame.sent < frame.count || is_requested || now.since(frame.busy_at) < answered
        })
    }

    /// Drops frames whose time has expired.
    pub(super) fn expire(&mut self, now: Time) {
        while self.unsent_from > 0 && self.frames.front().is_some_and(|oldest| now.since(oldest.sent_at) >= RETAIN_FOR)
        {
            self.drop_oldest();
        }
    }

    /// Records a nack, which replaces an earlier one for its frame. Returns false if the frame is not kept any more.
    /// Without room the nack is dropped, and the peer repeats it.
    pub(super) fn on_nack(&mut self, cut: &Fragmentation, first: usize, missing: &[u8]) -> bool {
        let Some(frame) = self.find(cut.frame).map(|place| &mut self.frames[place]) else { return false };
        if frame.cut != *cut || frame.is_released {
            return false;
        }
        frame.was_requested = true;
        self.nacks.retain(|ask| ask.frame != cut.frame);
        if self.nacks.len() < NACKS_MAX {
            let mut ask = ReceivedNack {
                frame: cut.frame,
                first,
                missing: [0; NACK_BYTES_MAX],
                bits: missing.len() * 8,
                next: 0,
            };
            ask.missing[..missing.len()].copy_from_slice(missing);
            self.nacks.push(ask);
        }
        true
    }

    fn find(&self, frame: u32) -> Option<usize> {
        let oldest = self.frames.front()?.cut.frame;
        // Frames that were not kept leave gaps in the numbers.
        let at_most = frame.wrapping_sub(oldest) as usize;
        (0..=at_most.min(self.frames.len().checked_sub(1)?)).rev().find(|&at| self.frames[at].cut.frame == frame)
    }

    /// Returns the next fragment to send: retransmissions first, then short frames, then long ones. Every fourth new
    /// fragment comes from the oldest frame, however long that is.
    pub(super) fn next_fragment(&mut self) -> Option<OutgoingFragment> {
        while let Some(ask) = self.nacks.first().copied() {
            let set = |bit: &usize| ask.missing[bit / 8] >> (bit % 8) & 1 == 1;
            let found = (ask.next..ask.bits).find(set).zip(self.find(ask.frame));
            // A fragment that was never sent is not missing yet.
            if let Some((bit, place)) = found
                && ask.first + bit < self.frames[place].sent
            {
                self.nacks[0].next = bit;
                let cut = self.frames[place].cut;
                return Some(OutgoingFragment { cut, fragment: ask.first + bit, is_repair: true, place });
            }
            self.nacks.remove(0);
        }
        let unsent = self.unsent_from..self.frames.len();
        let is_short = |place: &usize| {
            let frame = &self.frames[*place];
            frame.sent < frame.count && frame.count <= SHORT_FRAGMENTS
        };
        let longs_turn = self.chosen % 4 == 3;
        let short = if longs_turn { None } else { unsent.clone().find(is_short) };
        let place = short.or_else(|| unsent.clone().next())?;
        let frame = &self.frames[place];
        Some(OutgoingFragment { cut: frame.cut, fragment: frame.sent, is_repair: false, place })
    }

    /// Adds the bytes of a fragment to `list`, from the pool and from the ring.
    #[inline]
    pub(super) fn gather<'a>(&'a self, piece: &OutgoingFragment, list: &mut Vec<&'a [u8]>) {
        let frame = &self.frames[piece.place];
        assert!(!frame.is_released, "a released frame is not sent");
        let range = piece.cut.range(piece.fragment);
        let room = &self.ring[frame.at..];
        let mut next = range.start;
        for (position, held) in self.loans.within(frame.position + next as u64..frame.position + range.end as u64) {
            let begin = (position - frame.position) as usize;
            if next < begin {
                list.push(&room[next..begin]);
            }
            list.push(held);
            next = begin + held.len();
        }
        if next < range.end {
            list.push(&room[next..range.end]);
        }
    }

    /// Records that the fragment of [`RetransmitBuffer::next_fragment`] was sent. With `keep`, its frame stays.
    pub(super) fn on_sent(&mut self, now: Time, piece: &OutgoingFragment, keep: bool) {
        let frame = &mut self.frames[piece.place];
        frame.busy_at = now;
        if piece.is_repair {
            self.nacks[0].next += 1;
            return;
        }
        self.chosen = self.chosen.wrapping_add(1);
        frame.sent += 1;
        frame.sent_at = now;
        while self.frames.get(self.unsent_from).is_some_and(|frame| frame.sent == frame.count) {
            self.unsent_from += 1;
        }
        while !keep && self.unsent_from > 0 {
            self.drop_oldest();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(buffer: &mut RetransmitBuffer, len_bytes: usize) -> Result<usize, Full<()>> {
        let cut = buffer.cut(len_bytes, 8000);
        buffer.push(Time(0), cut, &[&vec![0; len_bytes]], 0, None)
    }

    /// A regression test: shorter frames kept a longer one out for ever, and a follower that needed it never caught up.
    #[test]
    fn after_a_rejected_long_frame_all_long_ones_wait_until_the_buffer_is_sent() {
        let mut buffer = RetransmitBuffer::new(8 << 20);
        buffer.reset();
        while push(&mut buffer, 1 << 20).is_ok() {}
        while let Some(piece) = buffer.next_fragment() {
            assert!(push(&mut buffer, 256 << 10).is_err());
            buffer.on_sent(Time(0), &piece, true);
        }
        assert!(push(&mut buffer, 3 << 20).is_ok());
    }
}
