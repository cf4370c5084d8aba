//! Sharing of bounded resources among the clients of a lane.
//!
//! *Places.* When all are taken, a new client replaces the one that has been silent longest, unless requests of that
//! client are outstanding. The silent client receives a farewell and reconnects with its next request. If no client is
//! idle, a principal that holds more than half of the places loses one to others.
//!
//! *Memory for long frames.* A receive buffer grows with the data received. When memory runs out, clients wait in a
//! queue, in which principals take turns. The first one gets memory for its whole frame, so one frame always completes.
//! While any client waits, a client that stops within a frame is disconnected.
//!
//! *Memory for replies.* Records are sent only to a client that has read its earlier replies. Other reads wait, and a
//! client that requests more but reads nothing is disconnected. Once half the memory is in use, each client gets a
//! small amount at a time. When memory runs out, the principal with the most waiting replies loses the client that has
//! read nothing for longest.

use std::collections::BTreeMap;
use std::time::Duration;

use super::TcpClientTransport;
use super::client::{TcpClient, slot_of};
use super::stream::BUFFER_BYTES;
use crate::io::{ClientEvent, ClientId, Flow};
use crate::limits::FRAME_BYTES_MAX;
use crate::types::Time;

/// Time allowed for a frame that needs a grown buffer.
pub(super) const FRAME_TIMEOUT: Duration = Duration::from_secs(10);

/// Time that a client may leave its replies unread while others need the memory.
pub(super) const STUCK_MAX: Duration = Duration::from_secs(2);

/// Time that a client may leave its replies unread while its own reads wait.
const MUTE_MAX: Duration = Duration::from_secs(5);

/// Time that a client has to read its farewell and close.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(200);

/// Bytes of records in one reply once half the memory for replies is in use.
const SHARE_BYTES: usize = 128 << 10;

impl TcpClientTransport {
    /// Disconnects a silent client to free its place for a new one. Returns whether a place is free.
    pub(super) fn evict_silent_client(
        &mut self,
        newcomer: usize,
        sink: &mut impl FnMut(ClientEvent<'_>) -> Flow,
    ) -> bool {
        let now = self.now;
        let is_silent = |client: &&TcpClient| client.is_served() && client.outgoing_bytes == 0 && client.is_silent(now);
        let mut silent: Vec<(Time, ClientId)> =
            self.slots.iter().flatten().filter(is_silent).map(|client| (client.received_at, client.id)).collect();
        silent.sort_unstable();
        let Some((heard_at, id)) =
            silent.into_iter().find(|&(_, client)| sink(ClientEvent::EvictIdle(client)) == Flow::Continue)
        else {
            return self.drop_stuck("a new client needs its place") || self.drop_crowding(newcomer);
        };
        if let Some(client) = self.slots[slot_of(id)].as_mut() {
            client.evicted_at = now.plus(FAREWELL_TIMEOUT);
            self.opened -= 1;
            let (address, silence) = (client.address, now.since(heard_at));
            self.reporter.log(
                now,
                format_args!(
                    "all {} places for clients are taken: a new one replaces {address}, silent for {silence:.0?}",
                    self.clients_max
                ),
            );
        }
        true
    }

    /// Disconnects a client of another principal that holds more than half of all places: the one that was silent
    /// longest. Returns whether there is such a principal. `newcomer` is the account of the new client.
    fn drop_crowding(&mut self, newcomer: usize) -> bool {
        let served = || self.slots.iter().flatten().filter(|client| client.is_served());
        let mut counts = BTreeMap::new();
        served().for_each(|client| *counts.entry(client.account).or_insert(0) += 1);
        counts.remove(&newcomer);
        let crowding = counts.into_iter().find(|&(_, count)| 2 * count > self.clients_max);
        let crowd = served().filter(|client| crowding.is_some_and(|(account, _)| client.account == account));
        let slot = crowd.min_by_key(|client| client.received_at).map(|client| slot_of(client.id));
        if let Some(slot) = slot {
            self.drop_client(
                slot,
                format_args!("its host or certificate has most of the places for clients, and another needs one"),
            );
        }
        slot.is_some()
    }

    /// Grants memory to a frame that is longer than its client's buffer, or lets the client wait for it.
    pub(super) fn grow(&mut self, slot: usize, whole_bytes: usize) {
        let Some(client) = self.slots[slot].as_ref() else { return };
        let (held, is_first) = (client.stream.buffer_bytes(), client.has_priority);
        // The first client in the queue may use all memory. Others leave room for one whole frame.
        let (bytes, spared) = if is_first { (whole_bytes, 0) } else { ((2 * held).min(whole_bytes), FRAME_BYTES_MAX) };
        let more = bytes - held;
        if self.grown_bytes + more + spared > self.memory_bytes_max {
            self.reclaim();
        }
        let is_enough = self.grown_bytes + more + spared <= self.memory_bytes_max;
        let Some(client) = self.slots[slot].as_mut() else { return };
        if is_enough {
            client.stream.grow(bytes);
            client.deadline = client.deadline.min(self.now.plus(FRAME_TIMEOUT));
            client.has_priority = false;
            self.grown_bytes += more;
            return;
        }
        (client.stalled, client.deadline) = (true, Time::NEVER);
        let account = client.account;
        if is_first { self.stalled.push_front(account, slot) } else { self.stalled.push(account, slot) }
    }

    /// Frees the grown buffers of clients that are not within a long frame.
    fn reclaim(&mut self) {
        for client in self.slots.iter_mut().flatten() {
            self.grown_bytes -= client.stream.shrink();
        }
    }

    /// Frees the grown buffer of a client that has sent nothing more, if others wait or half the memory is used.
    /// Otherwise the client keeps it for its next long frame.
    pub(super) fn return_memory(&mut self, slot: usize) {
        let Some(client) = self.slots[slot].as_mut() else { return };
        if client.stream.buffer_bytes() > BUFFER_BYTES {
            // The grown buffer may come from an earlier frame. A partial frame in it has a deadline all the same.
            client.deadline = match client.stream.is_mid_frame() {
                true => client.deadline.min(self.now.plus(FRAME_TIMEOUT)),
                false => Time::NEVER,
            };
        }
        if !self.stalled.is_empty() || self.grown_bytes > self.memory_bytes_max / 2 {
            self.grown_bytes -= client.stream.shrink();
            self.wake_stalled();
        }
    }

    /// Wakes clients that wait for memory, in order, as long as each can have enough for a whole frame.
    pub(super) fn wake_stalled(&mut self) {
        let mut promised_bytes = self.grown_bytes;
        while promised_bytes + FRAME_BYTES_MAX <= self.memory_bytes_max {
            let Some(slot) = self.stalled.pop() else { return };
            if let Some(client) = self.slots[slot].as_mut().filter(|client| client.stalled) {
                (client.stalled, client.has_priority) = (false, true);
                promised_bytes += FRAME_BYTES_MAX;
                self.enqueue(slot);
            }
        }
    }

    /// Disconnects clients that have stopped within a long frame while others wait for memory.
    pub(super) fn drop_stopped_clients(&mut self) {
        if self.stalled.is_empty() {
            return;
        }
        for slot in 0..self.slots.len() {
            let has_stopped = |client: &&TcpClient| {
                client.stream.buffer_bytes() > BUFFER_BYTES
                    && client.stream.is_mid_frame()
                    && !client.stalled
                    && client.is_silent(self.now)
            };
            if self.slots[slot].as_ref().filter(has_stopped).is_some() {
                self.counters.timeouts += 1;
                self.drop_client(slot, format_args!("it stopped within a long frame, and others need the memory"));
            }
        }
        self.reclaim();
        self.wake_stalled();
    }

    /// Returns how many bytes of records may be sent to a client: see [`crate::io::ClientTransport::send_capacity`].
    pub(super) fn room_for(&mut self, to: ClientId) -> usize {
        let Some(client) = self.client(to) else { return usize::MAX };
        let (has_unread, account) = (client.outgoing_bytes > 0, client.account);
        client.has_waiting_read = has_unread;
        let free_bytes = self.memory_bytes_max.saturating_sub(self.outgoing_bytes);
        if has_unread || free_bytes < FRAME_BYTES_MAX {
            self.wants_room = Some(account);
            return 0;
        }
        if free_bytes > self.memory_bytes_max / 2 { usize::MAX } else { SHARE_BYTES }
    }

    pub(super) fn count_outgoing(&mut self, slot: usize) {
        let Some(client) = self.slots[slot].as_mut() else { return };
        let (before, after) = (client.outgoing_bytes, client.stream.outgoing_bytes());
        if before == after {
            return;
        }
        client.outgoing_bytes = after;
        self.outgoing_bytes = self.outgoing_bytes + after - before;
        if before == 0 || after < before {
            (client.drained_at, client.has_waiting_read) = (self.now, false);
        }
        self.has_room |= after < before && self.wants_room.is_some();
    }

    /// Disconnects clients whose unread replies block reads: their own, or those of others if memory is short.
    pub(super) fn drop_unread_clients(&mut self) {
        for slot in 0..self.slots.len() {
            let is_mute =
                |client: &&TcpClient| client.has_waiting_read && self.now.since(client.drained_at) >= MUTE_MAX;
            if self.slots[slot].as_ref().filter(is_mute).is_some() {
                self.drop_unread(slot, "it requests more");
            }
        }
        while let Some(waiting) = self.wants_room
            && self.outgoing_bytes + FRAME_BYTES_MAX > self.memory_bytes_max
            && (self.drop_hoarding(waiting) || self.drop_stuck("others need the memory"))
        {}
    }

    /// Disconnects a client of another principal whose waiting replies hold more than half of the memory. Returns
    /// whether there is one. `waiting` is the account of a client whose read waits for memory.
    fn drop_hoarding(&mut self, waiting: usize) -> bool {
        let hoarding = self
            .heaviest_stuck()
            .filter(|(account, bytes, _)| *account != waiting && 2 * bytes > self.memory_bytes_max);
        if let Some((_, _, slot)) = hoarding {
            self.drop_unread(slot, "its host or certificate holds most of the memory for replies, which another needs");
        }
        hoarding.is_some()
    }

    /// Disconnects the client that has read no reply for longest, not before [`STUCK_MAX`]. Returns whether it did.
    fn drop_stuck(&mut self, why: &str) -> bool {
        let Some((taken_at, slot)) = self.longest_stuck() else { return false };
        let is_long = self.now.since(taken_at) >= STUCK_MAX;
        if is_long {
            self.drop_unread(slot, why);
        }
        is_long
    }

    /// Keeps replies within their memory by disconnecting clients. Replies to accepted requests cannot wait.
    pub(super) fn enforce_replies(&mut self) {
        while self.outgoing_bytes > self.memory_bytes_max
            && let Some((_, _, slot)) = self.heaviest_stuck()
        {
            self.drop_unread(slot, "others need the memory");
        }
    }

    /// Returns the account with the most waiting replies, their bytes, and its client that has read none for longest.
    fn heaviest_stuck(&self) -> Option<(usize, usize, usize)> {
        let mut waiting = BTreeMap::new();
        self.slots.iter().flatten().for_each(|it| *waiting.entry(it.account).or_insert(0) += it.outgoing_bytes);
        let (heaviest, bytes) = waiting.into_iter().max_by_key(|&(_, bytes)| bytes)?;
        let unread = self.slots.iter().flatten().filter(|it| it.account == heaviest && it.outgoing_bytes > 0);
        let longest = unread.min_by_key(|client| client.drained_at)?;
        Some((heaviest, bytes, slot_of(longest.id)))
    }

    fn longest_stuck(&self) -> Option<(Time, usize)> {
        let stuck = self.slots.iter().flatten().filter(|client| client.outgoing_bytes > 0);
        stuck.map(|client| (client.drained_at, slot_of(client.id))).min()
    }

    pub(super) fn drop_unread(&mut self, slot: usize, why: &str) {
        let waiting = self.slots[slot].as_ref().map_or(0, |client| client.outgoing_bytes);
        self.counters.full += 1;
        self.drop_client(slot, format_args!("it does not read its replies: {waiting} bytes are waiting, and {why}"));
    }
}
