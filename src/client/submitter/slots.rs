//! The members and the state of the connections to them: when to open one, and which member to try next.

use core::ops::{Index, IndexMut};
use core::time::Duration;

use super::Submitter;
#[cfg(feature = "client")]
use crate::types::LaneId;
use crate::types::{NodeId, ShardId, Time};

/// The first pause before a connection is opened again only for watches, in retry pauses. It doubles with each failure.
const REDIAL_PAUSES: u32 = 5;
const DOUBLINGS_MAX: u32 = 5;

/// The slots of all members. A slot keeps its number for ever.
#[derive(Debug, Default)]
pub(super) struct Slots {
    all: Vec<SlotState>,
    /// Each member with the numbers of its slots, by lane.
    members: Vec<(NodeId, Vec<usize>)>,
    /// The cluster's number of lanes. `None`: as many as a member has slots.
    lanes: Option<u16>,
    /// Slots whose connection the shell has yet to open.
    dials: Vec<usize>,
}

/// State of the connection to one lane of one member.
#[derive(Debug, Default)]
pub(super) struct SlotState {
    pub(super) member: usize,
    lane: usize,
    pub(super) phase: SlotPhase,
    pub(super) reconnect_at: Time,
    /// Time spent on attempts to connect that the node did not answer, since its last greeting.
    pub(super) silence: Duration,
    /// The record of which only the first parts are in frames.
    pub(super) partial: Option<PartialRecord>,
    /// Number of submits in flight.
    pub(super) in_flight: usize,
    /// Number of submits in flight that are longer than an entry.
    pub(super) long_in_flight: usize,
    /// Time since which the node owes an answer, and has neither sent nor taken anything.
    pub(super) quiet_since: Time,
    /// Whether the shell was asked to close the connection because an answer is overdue.
    pub(super) is_overdue: bool,
    pub(super) watches: SlotWatches,
}

/// The watches of one connection.
#[derive(Debug, Default)]
pub(super) struct SlotWatches {
    /// Shards without a watch on this connection.
    pub(super) missing: Vec<ShardId>,
    dial_at: Time,
    doublings: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SlotPhase {
    #[default]
    Closed,
    Opening {
        since: Time,
    },
    Ready,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PartialRecord {
    pub(super) id: u64,
    pub(super) attempt: u8,
    pub(super) offset: usize,
}

impl Submitter {
    /// Adds the slot for the next lane of a member. `member` is a known member, or their number for a new one. Slots
    /// count from 0 in the order of these calls.
    pub(crate) fn add_slot(&mut self, member: usize, node: NodeId) {
        let Slots { all, members, .. } = &mut self.slots;
        if member == members.len() {
            members.push((node, Vec::new()));
        }
        let lanes = &mut members[member].1;
        all.push(SlotState { member, lane: lanes.len(), ..SlotState::default() });
        lanes.push(all.len() - 1);
        // Later lanes change the slots of the member's shards.
        for slot in lanes.clone() {
            self.reset_watches(slot);
        }
    }

    /// Sets the cluster's number of lanes, while no connection is ready. Further slots of a member stay unused.
    #[cfg(feature = "client")]
    pub(crate) fn set_lanes(&mut self, lanes: u16) {
        self.slots.lanes = Some(lanes);
        for slot in 0..self.slots.len() {
            self.reset_watches(slot);
        }
    }

    /// Returns the slot for one lane of a member.
    #[cfg(feature = "client")]
    pub(crate) fn slot_index(&self, member: usize, lane: LaneId) -> usize {
        self.slots.members[member].1[usize::from(lane.0)]
    }

    /// Returns whether the slot's connection is ready. Otherwise requests one, unless an attempt has just failed.
    pub(crate) fn connect(&mut self, slot: usize, now: Time) -> bool {
        let state = &mut self.slots.all[slot];
        if state.phase == SlotPhase::Closed && now >= state.reconnect_at {
            state.phase = SlotPhase::Opening { since: now };
            self.slots.dials.push(slot);
        }
        state.is_ready()
    }

    /// Returns a slot whose connection the shell must open. The shell reports the result with
    /// [`Submitter::on_connected`], [`Submitter::on_closed`] or [`Submitter::on_postponed`].
    pub(crate) fn next_dial(&mut self) -> Option<usize> {
        self.slots.dials.pop()
    }

    /// Handles a connection that cannot be opened yet, because the node's address is still being looked up.
    pub(crate) fn on_postponed(&mut self, slot: usize, now: Time) {
        self.slots[slot].close(now.plus(self.options.retry_pause));
        self.slots[slot].watches.pause(now, self.options.retry_pause);
    }

    /// Handles a node's welcome.
    pub(crate) fn on_connected(&mut self, slot: usize) {
        let state = &mut self.slots[slot];
        state.phase = SlotPhase::Ready;
        state.silence = Duration::ZERO;
        state.watches.doublings = 0;
    }

    /// Returns whether submits are in flight on a connection.
    #[cfg(feature = "client")]
    pub(crate) fn has_in_flight(&self, slot: usize) -> bool {
        self.slots[slot].in_flight > 0
    }

    /// Notes that bytes have arrived on a connection.
    pub(crate) fn on_received(&mut self, slot: usize, now: Time) {
        self.slots[slot].quiet_since = now;
    }
}

impl Slots {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Whether the slot is for the lane of this shard.
    pub(super) fn serves(&self, slot: usize, shard: ShardId) -> bool {
        self.of_shard(self[slot].member, shard) == slot
    }

    pub(super) fn member_of(&self, node: NodeId) -> Option<usize> {
        self.members.iter().position(|(id, _)| *id == node)
    }

    /// Returns the member's slot for the lane of a shard.
    pub(super) fn of_shard(&self, member: usize, shard: ShardId) -> usize {
        let lanes = &self.members[member].1;
        lanes[usize::from(shard.lane(self.lanes.unwrap_or(u16::MAX).min(lanes.len() as u16)).0)]
    }

    /// Returns the first member to try for a shard. A node with an open connection is the best guess.
    pub(super) fn first_guess(&self, shard: ShardId) -> usize {
        let on_lane = (0..self.members.len()).find(|&member| self[self.of_shard(member, shard)].is_ready());
        on_lane.or_else(|| Some(self.all.iter().find(|slot| slot.is_ready())?.member)).unwrap_or(0)
    }

    /// Returns the member to try after the member of this slot: the next in turn that is not silent.
    pub(super) fn next_after(&self, slot: usize, now: Time) -> usize {
        let SlotState { member, lane, .. } = self[slot];
        let count = self.members.len();
        let mut in_turn = (1..=count).map(|step| (member + step) % count);
        let next = in_turn.find(|&next| !self[self.members[next].1[lane]].is_avoided(now));
        next.unwrap_or((member + 1) % count)
    }
}

impl Index<usize> for Slots {
    type Output = SlotState;

    fn index(&self, slot: usize) -> &SlotState {
        &self.all[slot]
    }
}

impl IndexMut<usize> for Slots {
    fn index_mut(&mut self, slot: usize) -> &mut SlotState {
        &mut self.all[slot]
    }
}

impl SlotState {
    pub(super) fn is_ready(&self) -> bool {
        self.phase == SlotPhase::Ready
    }

    /// Whether the connection stays open until a submit's deadline, however silent the node is. A leader says nothing
    /// while it writes a long record, and drops that record with the connection. A probe could wait behind later
    /// submits. If the leader is frozen instead, its successor answers a watch.
    pub(super) fn awaits_long_record(&self) -> bool {
        self.long_in_flight > 0
    }

    /// Forgets the connection. Returns whether an answer was overdue.
    pub(super) fn close(&mut self, reconnect_at: Time) -> bool {
        self.phase = SlotPhase::Closed;
        self.reconnect_at = reconnect_at;
        self.partial = None;
        core::mem::take(&mut self.is_overdue)
    }

    /// Whether the search for a leader skips the node. If the machine is gone, each attempt costs a whole timeout, so
    /// the pause after it is as long as all of them together.
    fn is_avoided(&self, now: Time) -> bool {
        !self.silence.is_zero() && now < self.reconnect_at.plus(self.silence)
    }
}

impl SlotWatches {
    /// Returns the time before which the connection is not opened for watches.
    pub(super) fn dial_at(&self) -> Time {
        self.dial_at
    }

    /// Delays the next connection for watches, because a connection has ended or failed.
    pub(super) fn pause(&mut self, now: Time, retry_pause: Duration) {
        self.dial_at = now.plus(retry_pause * (REDIAL_PAUSES << self.doublings));
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
    }

    /// Makes the next pause the longest, because the node may need the connection's place for another client.
    pub(super) fn on_go_away(&mut self) {
        self.doublings = DOUBLINGS_MAX;
    }
}
