//! Reassembly of frames that exceed one datagram, in bounded memory.

use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use super::DatagramCounters;
use crate::limits::FRAME_BYTES_MAX;
use crate::timing::RateLimiter;
use crate::types::Time;
use crate::wire::datagram::{FRAGMENTS_MAX, Fragmentation, NACK_BYTES_MAX};

/// Maximum number of incomplete frames per peer.
pub(super) const SLOTS: usize = 32;

/// Bytes of memory for all slots of a peer.
pub(super) const BYTES_MAX: usize = 4 * FRAME_BYTES_MAX;

/// Minimum memory of a slot in use.
const SLOT_BYTES_MIN: usize = 16 << 10;

/// Time without progress after which an incomplete frame is abandoned.
const ABANDONED_AFTER: Duration = super::retransmit::RETAIN_FOR;

/// Number of frames for which it is known whether they are finished.
const FRAMES_REMEMBERED: u32 = 1024;

/// Maximum lead of a frame's number over all earlier ones. Every frame in between takes at least two datagrams.
const FRAMES_AHEAD_MAX: u32 = 1 << 16;

/// Response timeouts without progress after which a frame may be replaced by another.
const STALE_WAITS: u32 = 8;

/// The longest pause between two nacks for a frame, in response timeouts.
const NACK_WAITS_MAX: u32 = 32;

/// Time for which a sender may pause within a frame, however short the round trip is.
const SENDER_PAUSE: Duration = Duration::from_micros(300);

/// Rate limit for nacks that bring nothing: a burst, and then one per interval. A completed frame refunds a multiple of
/// its nacks, because a bad path may lose most nacks or their answers. Single fragments refund nothing, because a
/// hostile peer can send those too.
const NACK_BURST: u32 = 64;
const NACK_INTERVAL: Duration = Duration::from_millis(8);
const NACKS_REFUNDED: u32 = 4;

const WORDS: usize = FRAGMENTS_MAX.div_ceil(64);

#[derive(Debug)]
pub(super) struct Reassembly {
    slots: Vec<ReassemblySlot>,
    /// Bitmap of the slots in use.
    used: u32,
    /// Frame numbers of the slots, stored side by side for a fast search.
    frames: [u32; SLOTS],
    /// There is no room for a frame of this size before this time, or until another frame is finished.
    crowded: Option<(usize, Time)>,
    nack_limiter: RateLimiter,
    /// Earliest time for the next nack or the next abandoned frame.
    wake: Time,
    /// Slot of the last fragment, where the next one mostly belongs too.
    last: usize,
    bytes: usize,
    /// Fragments received for abandoned frames, until they are reported.
    abandoned_fragments: usize,
    newest: u32,
    /// Bitmap of finished frames, by their number modulo the number of bits.
    done: [u64; FRAMES_REMEMBERED as usize / 64],
}

#[derive(Debug, Default)]
struct ReassemblySlot {
    cut: Fragmentation,
    /// Number of fragments received.
    have: usize,
    /// One beyond the highest fragment received.
    high: usize,
    received: Vec<u64>,
    bytes: Vec<u8>,
    nack_at: Time,
    /// When the last new fragment arrived.
    progress_at: Time,
    /// A new fragment has arrived since the last check.
    has_progress: bool,
    /// Successive checks without progress.
    tries: u32,
    nacks: u32,
}

const _: () = assert!(SLOTS == u32::BITS as usize, "every slot has a bit");

/// Result of [`Reassembly::insert`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FragmentOutcome {
    Accepted,
    /// The frame is complete. It stays in this slot until the next call of [`Reassembly::insert`].
    Complete(usize),
    /// The fragment was received before, or its frame is finished.
    Duplicate,
    /// The fragment contradicts others of its frame, or its frame's number is impossible.
    Conflicting,
    /// There is no room for the frame.
    Crowded,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct MissingFragments {
    pub(super) cut: Fragmentation,
    pub(super) first: usize,
    pub(super) bitmap: [u8; NACK_BYTES_MAX],
    pub(super) len_bytes: usize,
}

impl Reassembly {
    pub(super) fn new() -> Reassembly {
        Reassembly {
            slots: (0..SLOTS).map(|_| ReassemblySlot::default()).collect(),
            used: 0,
            frames: [0; SLOTS],
            crowded: None,
            nack_limiter: RateLimiter::new(NACK_BURST, NACK_INTERVAL),
            wake: Time::NEVER,
            last: 0,
            bytes: 0,
            abandoned_fragments: 0,
            newest: u32::MAX,
            done: [0; FRAMES_REMEMBERED as usize / 64],
        }
    }

    pub(super) fn reset(&mut self) {
        (self.used, self.crowded, self.wake) = (0, None, Time::NEVER);
        self.nack_limiter.refill();
        self.abandoned_fragments = 0;
        self.newest = u32::MAX;
        self.done.fill(0);
    }

    /// Adds a fragment. Missing ones are requested after `wait`. Frames abandoned for lack of room are counted.
    pub(super) fn insert(
        &mut self,
        now: Time,
        wait: Duration,
        (cut, fragment, bytes): (Fragmentation, usize, &[u8]),
        counters: &mut DatagramCounters,
    ) -> FragmentOutcome {
        let is_it = |at: &usize| self.frames[*at] == cut.frame && self.used >> *at & 1 == 1;
        let place = match Some(self.last).filter(is_it).or_else(|| (0..SLOTS).find(is_it)) {
            Some(place) => place,
            None => {
                match self.is_finished(cut.frame) {
                    Some(false) => {}
                    Some(true) => return FragmentOutcome::Duplicate,
                    None => return FragmentOutcome::Conflicting,
                }
                let Some(place) = self.allocate(now, wait, cut, counters) else {
                    return FragmentOutcome::Crowded;
                };
                place
            }
        };
        self.last = place;
        let slot = &mut self.slots[place];
        if slot.cut != cut {
            return FragmentOutcome::Conflicting;
        }
        let (word, bit) = (fragment / 64, 1 << (fragment % 64));
        if slot.received[word] & bit != 0 {
            return FragmentOutcome::Duplicate;
        }
        slot.received[word] |= bit;
        slot.bytes[cut.range(fragment)].copy_from_slice(bytes);
        slot.have += 1;
        let in_order = fragment == slot.high && slot.have == fragment + 1;
        let was_stalled = slot.tries > 0;
        slot.high = slot.high.max(fragment + 1);
        (slot.progress_at, slot.has_progress, slot.tries) = (now, true, 0);
        if slot.have == cut.fragments() {
            self.nack_limiter.refund(NACKS_REFUNDED * slot.nacks);
            self.finish(place);
            return FragmentOutcome::Complete(place);
        }
        if in_order {
            // There is no gap: wait for the fragments that are still to come.
            slot.nack_at = now.plus(wait);
        }
        if was_stalled {
            slot.nack_at = slot.nack_at.min(now.plus(wait));
            self.wake = self.wake.min(slot.nack_at);
        }
        FragmentOutcome::Accepted
    }

    pub(super) fn frame(&self, place: usize) -> &[u8] {
        let slot = &self.slots[place];
        &slot.bytes[..slot.cut.frame_bytes as usize]
    }

    /// Whether a frame is finished, or `None` if its number is impossible.
    fn is_finished(&mut self, frame: u32) -> Option<bool> {
        let ahead = frame.wrapping_sub(self.newest);
        if (1..=FRAMES_AHEAD_MAX).contains(&ahead) {
            for passed in 1..=ahead.min(FRAMES_REMEMBERED) {
                // The earlier frame with this bit is too old to matter.
                self.mark(frame.wrapping_sub(ahead.min(FRAMES_REMEMBERED) - passed), false);
            }
            self.newest = frame;
            return Some(false);
        }
        let behind = self.newest.wrapping_sub(frame);
        if behind > u32::MAX / 2 {
            return None;
        }
        let place = frame % FRAMES_REMEMBERED;
        Some(behind >= FRAMES_REMEMBERED || self.done[place as usize / 64] >> (place % 64) & 1 == 1)
    }

    fn mark(&mut self, frame: u32, done: bool) {
        let place = frame % FRAMES_REMEMBERED;
        let (word, bit) = (place as usize / 64, 1 << (place % 64));
        if done {
            self.done[word] |= bit;
        } else {
            self.done[word] &= !bit;
        }
    }

    /// Returns the slots in use, or the free ones.
    fn places(&self, used: bool) -> impl Iterator<Item = usize> + use<> {
        let bits = if used { self.used } else { !self.used };
        (0..SLOTS).filter(move |place| bits >> place & 1 == 1)
    }

    fn finish(&mut self, place: usize) {
        self.used &= !(1 << place);
        self.crowded = None;
        self.mark(self.slots[place].cut.frame, true);
    }

    fn abandon(&mut self, place: usize, counters: &mut DatagramCounters) {
        self.finish(place);
        self.abandoned_fragments += self.slots[place].have;
        counters.frames_abandoned += 1;
    }

    /// Returns the number of fragments received for abandoned frames since the last call.
    pub(super) fn take_abandoned(&mut self) -> usize {
        core::mem::take(&mut self.abandoned_fragments)
    }

    fn allocate(
        &mut self,
        now: Time,
        wait: Duration,
        cut: Fragmentation,
        counters: &mut DatagramCounters,
    ) -> Option<usize> {
        let need = (cut.frame_bytes as usize).next_power_of_two().max(SLOT_BYTES_MIN);
        if self.crowded.is_some_and(|(least, until)| need >= least && now < until) {
            return None;
        }
        let place = match self.spare(need) {
            Some(place) => place,
            None => {
                // Replace the frame without progress for the longest time, but only if it is stale.
                let oldest = self.places(true).min_by_key(|&place| self.slots[place].progress_at)?;
                let stale_at = self.slots[oldest].progress_at.plus(STALE_WAITS * wait.max(SENDER_PAUSE));
                if now < stale_at {
                    self.crowded = Some((need, stale_at));
                    return None;
                }
                self.abandon(oldest, counters);
                self.spare(need)?
            }
        };
        let slot = &mut self.slots[place];
        let words = cut.fragments().div_ceil(64);
        slot.received[..words].fill(0);
        (slot.cut, slot.have, slot.high, slot.nacks) = (cut, 0, 0, 0);
        (slot.nack_at, slot.progress_at, slot.has_progress, slot.tries) = (now.plus(wait), now, true, 0);
        self.frames[place] = cut.frame;
        self.used |= 1 << place;
        self.wake = self.wake.min(slot.nack_at);
        Some(place)
    }

    /// Returns a free slot with `need` bytes: the smallest one, or else one that is enlarged.
    fn spare(&mut self, need: usize) -> Option<usize> {
        let len_bytes = |place: &usize| self.slots[*place].bytes.len();
        let fits = self.places(false).filter(|place| len_bytes(place) >= need).min_by_key(len_bytes);
        if fits.is_some() {
            return fits;
        }
        // Enlarge the smallest slot, so that short and long frames keep slots of their own.
        let place = self.places(false).min_by_key(len_bytes)?;
        if need + self.places(true).map(|place| len_bytes(&place)).sum::<usize>() > BYTES_MAX {
            return None;
        }
        let mut bytes = self.bytes - len_bytes(&place);
        for other in self.places(false).filter(|other| *other != place) {
            if bytes + need <= BYTES_MAX {
                break;
            }
            bytes -= core::mem::take(&mut self.slots[other].bytes).len();
        }
        let slot = &mut self.slots[place];
        slot.bytes = vec![0; need];
        slot.received.resize(WORDS, 0);
        self.bytes = bytes + need;
        Some(place)
    }

    pub(super) fn next_wake(&self) -> Time {
        self.wake
    }

    /// Returns the missing fragments of the next frame for which a nack is due.
    pub(super) fn next_nack(
        &mut self,
        now: Time,
        wait: Duration,
        counters: &mut DatagramCounters,
    ) -> Option<MissingFragments> {
        while self.wake <= now {
            // Fragments in order only postpone their frame's nack, so the next one due is searched here.
            let first = self.places(true).min_by_key(|&place| self.slots[place].nack_at);
            let ask_at = |place: usize| self.slots[place].nack_at;
            self.wake = first.map_or(Time::NEVER, ask_at);
            let Some(place) = first.filter(|_| self.wake <= now) else { break };
            let slot = &mut self.slots[place];
            if now.since(slot.progress_at) >= ABANDONED_AFTER {
                self.abandon(place, counters);
                continue;
            }
            // While fragments arrive, only gaps before the highest one count as missing.
            let is_arriving = slot.has_progress || now.since(slot.progress_at) < SENDER_PAUSE;
            let until = if is_arriving { slot.high } else { slot.cut.fragments() };
            slot.tries = if slot.has_progress { 0 } else { (slot.tries + 1).min(10) };
            slot.has_progress = false;
            slot.nack_at = now.plus((wait * (1 << slot.tries)).min(NACK_WAITS_MAX * wait.max(SENDER_PAUSE)));
            if slot.have == until {
                continue;
            }
            // Searching for gaps is expensive, so the rate limit comes first.
            if self.nack_limiter.try_acquire(now) {
                slot.nacks += 1;
                return slot.missing(until);
            }
            counters.nacks_withheld += 1;
        }
        None
    }

    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        assert_eq!(self.bytes, self.slots.iter().map(|slot| slot.bytes.len()).sum::<usize>());
        self.bytes
    }
}

impl ReassemblySlot {
    /// Returns the first missing fragments below `until`, as many as a bitmap holds.
    fn missing(&self, until: usize) -> Option<MissingFragments> {
        let gaps = |word: usize| {
            let bits = until - 64 * word;
            !self.received[word] & if bits < 64 { (1 << bits) - 1 } else { u64::MAX }
        };
        let words = until.div_ceil(64);
        let first = (0..words).find(|&word| gaps(word) != 0)?;
        let mut bitmap = [0; NACK_BYTES_MAX];
        for (bytes, word) in bitmap.as_chunks_mut().0.iter_mut().zip(first..words) {
            *bytes = gaps(word).to_le_bytes();
        }
        let len_bytes = bitmap.iter().rposition(|&byte| byte != 0)? + 1;
        Some(MissingFragments { cut: self.cut, first: 64 * first, bitmap, len_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_millis(1);
    const LONG: Fragmentation = Fragmentation { frame: 0, frame_bytes: 4 << 20, fragment_bytes: 65_528 };

    fn take(assembly: &mut Reassembly, now: Time, cut: Fragmentation, fragment: usize) -> FragmentOutcome {
        let bytes = vec![7; cut.range(fragment).len()];
        assembly.insert(now, WAIT, (cut, fragment, &bytes), &mut DatagramCounters::default())
    }

    #[test]
    fn each_frame_completes_once_while_the_numbers_wrap() {
        let mut assembly = Reassembly { newest: u32::MAX - 4, ..Reassembly::new() };
        let frames = [u32::MAX - 3, u32::MAX, 1, u32::MAX - 1, 0, 2];
        for is_new in [true, false] {
            for frame in frames {
                let cut = Fragmentation { frame, frame_bytes: 512, fragment_bytes: 256 };
                take(&mut assembly, Time(0), cut, 0);
                let is_complete = matches!(take(&mut assembly, Time(0), cut, 1), FragmentOutcome::Complete(_));
                assert_eq!(is_complete, is_new, "frame {frame}");
            }
        }
    }

    #[test]
    fn nacks_name_exactly_the_missing_fragments() {
        let cut = Fragmentation { frame: 0, frame_bytes: 300 * 256 - 1, fragment_bytes: 256 };
        for missing in [&[0][..], &[63, 64], &[0, 1, 127, 299], &[130, 255, 256, 298]] {
            let mut assembly = Reassembly::new();
            for fragment in (0..300).filter(|fragment| !missing.contains(fragment)) {
                assert_eq!(take(&mut assembly, Time(0), cut, fragment), FragmentOutcome::Accepted);
            }
            let mut asked = Vec::new();
            for wait in 1..4 {
                let due = assembly.next_nack(Time(0).plus(wait * WAIT), WAIT, &mut DatagramCounters::default());
                let Some(MissingFragments { first, bitmap, len_bytes, .. }) = due else { continue };
                let bits = (0..8 * len_bytes).filter(|bit| bitmap[bit / 8] >> (bit % 8) & 1 == 1);
                asked = bits.map(|bit| first + bit).collect();
            }
            assert_eq!(asked, missing);
        }
    }

    /// The remembered lack of room must not outlast its cause.
    #[test]
    fn freed_room_is_used_at_once() {
        let mut assembly = Reassembly::new();
        let long = |frame| Fragmentation { frame, ..LONG };
        let at = |waits| Time(0).plus(waits * WAIT);
        for frame in 0..4 {
            assert_eq!(take(&mut assembly, at(frame), long(frame), 0), FragmentOutcome::Accepted);
        }
        for frame in 4..8 {
            assert_eq!(take(&mut assembly, at(4), long(frame), 0), FragmentOutcome::Crowded);
        }
        // A completed long frame makes room.
        let last = LONG.fragments() - 1;
        for fragment in 1..last {
            assert_eq!(take(&mut assembly, at(4), long(3), fragment), FragmentOutcome::Accepted);
        }
        assert_eq!(take(&mut assembly, at(4), long(3), last), FragmentOutcome::Complete(3));
        assert_eq!(take(&mut assembly, at(4), long(4), 0), FragmentOutcome::Accepted);
        // A stale frame makes room too, but only once it is stale.
        assert_eq!(take(&mut assembly, at(7), long(5), 0), FragmentOutcome::Crowded);
        assert_eq!(take(&mut assembly, at(STALE_WAITS), long(5), 0), FragmentOutcome::Accepted);
        assert_eq!(take(&mut assembly, at(STALE_WAITS), long(6), 0), FragmentOutcome::Crowded);
        assert_eq!(take(&mut assembly, at(STALE_WAITS + 1), long(6), 0), FragmentOutcome::Accepted);
        assert_eq!(take(&mut assembly, at(STALE_WAITS + 1), long(7), 0), FragmentOutcome::Crowded);
        // A new session has all the memory.
        assembly.reset();
        assert_eq!(take(&mut assembly, at(STALE_WAITS + 1), long(0), 0), FragmentOutcome::Accepted);
    }
}
