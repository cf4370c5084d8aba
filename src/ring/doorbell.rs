//! The doorbell of a lane: one word in memory that all its engines share. It spares the lane the polling of idle rings.
//!
//! Each bit of the word stands for a group of rings. The lane announces in an idle ring that it stops polling, and
//! names the ring's bit. From then on the engine sets that bit after each submit, until the lane polls the ring again.
//! The lane reads the word in every turn. Ringing makes no system call unless the lane blocks.
//!
//! An engine states in its own ring that it has the doorbell. The rings of all other engines are always polled.
//! Any engine can also set or clear the bits of others. That delays a submit, but loses none: the lane checks a few
//! unpolled rings in each millisecond.

use alloc::sync::Arc;
use core::sync::atomic::Ordering;

use super::memory::fence;
use super::wake::{AWAKE, PARKED};
use super::{EngineEnd, LaneEnd, RingRegion, RingSizes};

/// The number of groups of rings.
pub(crate) const GROUPS: usize = u64::BITS as usize;

/// The state of a ring that the lane does not poll is this number plus the ring's group.
const UNWATCHED: u32 = GROUPS as u32;

/// The doorbell of one lane. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Doorbell {
    region: Arc<RingRegion>,
}

impl Doorbell {
    /// A doorbell is a region that has only control words.
    pub(crate) const SIZES: RingSizes = RingSizes { submit_bytes: 0, completion_bytes: 0 };

    pub(crate) fn new(region: RingRegion) -> Doorbell {
        Doorbell { region: Arc::new(region) }
    }

    #[inline]
    pub(crate) fn has_rung(&self) -> bool {
        self.region.doorbell_word().load(Ordering::Relaxed) != 0
    }

    /// Returns the groups that have rung, and clears their bits. Their records are then visible.
    pub(crate) fn take_groups(&self) -> impl Iterator<Item = usize> + use<> {
        let mut bits = self.region.doorbell_word().swap(0, Ordering::Acquire);
        core::iter::from_fn(move || {
            let group = (bits != 0).then(|| bits.trailing_zeros() as usize)?;
            bits &= bits - 1;
            Some(group)
        })
    }

    /// Announces that the lane is about to block. Call [`super::wake::fence_before_sleep`], and then check the bell.
    pub(crate) fn enter_park(&self) {
        self.region.lane_word().store(PARKED, Ordering::Relaxed);
    }

    pub(crate) fn leave_park(&self) {
        self.region.lane_word().store(AWAKE, Ordering::Relaxed);
    }

    /// Rings for a group. Returns `true` to one caller if the lane must be woken.
    fn ring(&self, group: u32) -> bool {
        self.region.doorbell_word().fetch_or(1 << group, Ordering::Release);
        fence(Ordering::SeqCst);
        let state = self.region.lane_word();
        state.load(Ordering::Relaxed) == PARKED
            && state.compare_exchange(PARKED, AWAKE, Ordering::SeqCst, Ordering::Relaxed).is_ok()
    }
}

impl EngineEnd {
    /// Promises the lane that [`EngineEnd::must_wake`] follows every submit, and rings this doorbell if necessary.
    pub(crate) fn use_doorbell(&mut self, doorbell: Doorbell) {
        self.doorbell = Some(doorbell);
        self.region.doorbell_word().store(1, Ordering::Relaxed);
    }

    /// Rings the doorbell if the lane's state asks for that. Returns whether the lane must be woken.
    #[inline]
    pub(super) fn ring_if_unwatched(&self, lane_state: u32) -> bool {
        let group = lane_state.wrapping_sub(UNWATCHED);
        group < GROUPS as u32 && self.doorbell.as_ref().is_some_and(|doorbell| doorbell.ring(group))
    }
}

impl LaneEnd {
    /// Whether the engine rings the lane's doorbell on request.
    pub(crate) fn has_doorbell(&self) -> bool {
        self.region.doorbell_word().load(Ordering::Relaxed) != 0
    }

    /// Asks the engine to ring for this group after each submit. Call [`super::wake::fence_before_sleep`], and then
    /// check the ring once more. Every other announcement of the lane ends the request.
    pub(crate) fn request_doorbell(&self, group: usize) {
        self.region.lane_word().store(UNWATCHED + group as u32, Ordering::Relaxed);
    }
}
