//! The lane's clients. The replies that one input of a turn causes share one frame per client.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use super::chains::SubmitChains;
use super::rejections::RejectedSubmits;
use crate::io::{ClientId, ClientTransport};
use crate::types::{Access, ClientKind, EntryId, Index, ShardId, Time, Timestamp};
use crate::wire::client::{Outcome, Reply, Request};
use crate::wire::frame::{FrameBuilder, FrameKind, encode_head};

/// Refers to a client in [`Clients`]. It stays valid after the client has disconnected: replies are then dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientRef {
    slot: u32,
    generation: u32,
}

/// The clients of a lane. Slots are reused, so finding the client of an answer is an array access.
#[derive(Default)]
pub(crate) struct Clients {
    slots: Vec<ClientSlot>,
    free: Vec<u32>,
    by_id: BTreeMap<ClientId, u32>,
    /// Slots with replies to send.
    dirty: Vec<u32>,
    /// The memory of the last frame with a body. An engine's lease needs such a frame for each renewal.
    spare_frame: Vec<u8>,
    /// All clients have been sent a go-away. No reply follows it.
    sent_go_away: bool,
    pub(crate) rejected_submits: RejectedSubmits,
}

pub(crate) struct ClientSlot {
    id: ClientId,
    generation: u32,
    open: bool,
    replies: FrameBuilder,
    /// Frames that were filled before the end of the turn.
    full_frames: Vec<Vec<u8>>,
    /// The request number of the large record that this client is sending, even if that record is rejected.
    large_request: Option<u64>,
    pub(crate) chains: SubmitChains,
    /// Accepted requests of the frame that the transport offers again.
    accepted_requests: usize,
    /// The turn that first deferred the client's next submit.
    deferred_at: Option<Time>,
    pub(crate) pending_submits: usize,
    /// Other requests without an answer, and subscriptions.
    pending_requests: usize,
    /// The client has been sent a go-away. No reply follows it, and requests are discarded.
    sent_go_away: bool,
    access: Access,
    kind: ClientKind,
    /// The client gets every new list of the members' addresses.
    pub(crate) follows_addresses: bool,
}

/// Whether a client that holds `own` of the `all` used places may take another one. It may hold as many places as are
/// free, so there is always one for a new client (dynamic thresholds, Choudhury and Hahne 1998).
pub(crate) fn has_share(own: usize, all: usize, places_max: usize) -> bool {
    own.min(all) < places_max.saturating_sub(all)
}

impl Clients {
    pub(crate) fn open(&mut self, id: ClientId) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(ClientSlot {
                id,
                generation: 0,
                open: false,
                replies: FrameBuilder::new(FrameKind::Reply),
                full_frames: Vec::new(),
                large_request: None,
                chains: SubmitChains::default(),
                accepted_requests: 0,
                deferred_at: None,
                pending_submits: 0,
                pending_requests: 0,
                sent_go_away: false,
                access: Access::All,
                kind: ClientKind::Unmarked,
                follows_addresses: false,
            });
            (self.slots.len() - 1) as u32
        });
        let entry = &mut self.slots[slot as usize];
        assert!(!entry.open, "a free slot has no client");
        entry.id = id;
        entry.generation = entry.generation.wrapping_add(1);
        entry.open = true;
        entry.accepted_requests = 0;
        entry.deferred_at = None;
        entry.access = Access::All;
        entry.kind = ClientKind::Unmarked;
        entry.follows_addresses = false;
        (entry.pending_submits, entry.pending_requests, entry.sent_go_away) = (0, 0, false);
        let before = self.by_id.insert(id, slot);
        assert!(before.is_none(), "a transport gives each client a unique id");
        if self.sent_go_away {
            self.push(slot, &Reply::GoAway);
        }
    }

    /// Sends a go-away to every client, now and when it connects. No reply follows it.
    pub(crate) fn send_go_away(&mut self) {
        let by_id = core::mem::take(&mut self.by_id);
        by_id.values().for_each(|&slot| self.push(slot, &Reply::GoAway));
        self.by_id = by_id;
        self.sent_go_away = true;
    }

    /// Sends a go-away to a client without pending requests. Returns whether the client was idle.
    pub(crate) fn send_go_away_if_idle(&mut self, id: ClientId) -> bool {
        let Some(&slot) = self.by_id.get(&id) else { return false };
        let entry = &self.slots[slot as usize];
        let is_idle = entry.pending_submits == 0 && entry.pending_requests == 0 && entry.large_request.is_none();
        if is_idle && !self.sent_go_away {
            self.push(slot, &Reply::GoAway);
            self.slots[slot as usize].sent_go_away = true;
        }
        is_idle
    }

    /// Returns the clients that get every new list of the members' addresses.
    pub(crate) fn address_followers(&self) -> Vec<ClientRef> {
        let slots = (0..).zip(&self.slots);
        let followers = slots.filter(|(_, entry)| entry.open && entry.follows_addresses && !entry.sent_go_away);
        let followers = followers.map(|(slot, entry)| ClientRef { slot, generation: entry.generation });
        if self.sent_go_away { Vec::new() } else { followers.collect() }
    }

    pub(crate) fn has_sent_go_away(&self, client: ClientRef) -> bool {
        self.slots[client.slot as usize].sent_go_away
    }

    /// The client's slot, or `None` if it has disconnected.
    pub(crate) fn slot(&mut self, client: ClientRef) -> Option<&mut ClientSlot> {
        self.id(client)?;
        Some(&mut self.slots[client.slot as usize])
    }

    /// The number of pending requests of the client. Counts subscriptions, not submits.
    pub(crate) fn pending_requests(&self, client: ClientRef) -> usize {
        self.id(client).map_or(0, |_| self.slots[client.slot as usize].pending_requests)
    }

    /// Counts a new request or subscription. Submits are counted by [`ClientSlot::pending_submits`].
    pub(crate) fn add_request(&mut self, client: ClientRef) {
        if let Some(client) = self.slot(client) {
            client.pending_requests += 1;
        }
    }

    pub(crate) fn remove_request(&mut self, client: ClientRef) {
        if let Some(client) = self.slot(client) {
            client.pending_requests -= 1;
        }
    }

    pub(crate) fn complete_submit(&mut self, pending: &AcceptedSubmit, outcome: Outcome) {
        if let Some(client) = self.slot(pending.client) {
            client.pending_submits -= 1;
        }
        self.answer(pending.client, pending.request, outcome);
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn close(&mut self, id: ClientId) {
        let Some(slot) = self.by_id.remove(&id) else { return };
        let entry = &mut self.slots[slot as usize];
        entry.open = false;
        entry.replies.clear();
        entry.full_frames.clear();
        entry.large_request = None;
        entry.chains = SubmitChains::default();
        self.free.push(slot);
    }

    pub(crate) fn find(&self, id: ClientId) -> Option<ClientRef> {
        let slot = *self.by_id.get(&id)?;
        Some(ClientRef { slot, generation: self.slots[slot as usize].generation })
    }

    /// The client's id, or `None` if it has disconnected.
    pub(crate) fn id(&self, client: ClientRef) -> Option<ClientId> {
        let entry = &self.slots[client.slot as usize];
        (entry.open && entry.generation == client.generation).then_some(entry.id)
    }

    /// The number of accepted requests of the frame that the transport offers again.
    pub(crate) fn accepted_requests(&mut self, client: ClientRef) -> &mut usize {
        &mut self.slots[client.slot as usize].accepted_requests
    }

    /// The time of the turn that first deferred the client's next submit.
    pub(crate) fn deferred_at(&mut self, client: ClientRef) -> &mut Option<Time> {
        &mut self.slots[client.slot as usize].deferred_at
    }

    /// The request number of the large record that the client is sending.
    pub(crate) fn large_request(&mut self, client: ClientRef) -> &mut Option<u64> {
        &mut self.slots[client.slot as usize].large_request
    }

    /// Begins a chain of the client's submits to a shard.
    pub(crate) fn begin_chain(&mut self, client: ClientRef, shard: ShardId) {
        self.slots[client.slot as usize].chains.begin(shard);
    }

    /// Limits the requests that a client may make.
    pub(crate) fn restrict(&mut self, id: ClientId, access: Access) {
        let slot = self.find(id).and_then(|client| self.slot(client));
        slot.expect("a transport restricts a client that it has opened").access = access;
    }

    /// Notes the kind of a client's records.
    pub(crate) fn mark(&mut self, id: ClientId, kind: ClientKind) {
        let slot = self.find(id).and_then(|client| self.slot(client));
        slot.expect("a transport marks a client that it has opened").kind = kind;
    }

    pub(crate) fn kind(&self, client: ClientRef) -> ClientKind {
        self.slots[client.slot as usize].kind
    }

    pub(crate) fn may_make(&self, client: ClientRef, request: &Request<'_>) -> bool {
        request.is_allowed(&self.slots[client.slot as usize].access)
    }

    pub(crate) fn is_gateway(&self, client: ClientRef) -> bool {
        self.slots[client.slot as usize].access == Access::Gateway
    }

    /// Answers a submit that was not accepted.
    pub(crate) fn reject_submit(&mut self, client: ClientRef, shard: ShardId, request: u64, outcome: Outcome) {
        if let Some(slot) = self.slot(client) {
            slot.chains.on_rejected(shard, outcome);
        }
        self.rejected_submits.count(&outcome);
        self.answer(client, request, outcome);
    }

    pub(crate) fn answer(&mut self, client: ClientRef, request: u64, outcome: Outcome) {
        self.reply(client, &Reply::Outcome { request, outcome });
    }

    /// Adds a reply without a body to the turn's frame.
    pub(crate) fn reply(&mut self, client: ClientRef, reply: &Reply<'_>) {
        if self.id(client).is_some() && !self.sent_go_away && !self.has_sent_go_away(client) {
            self.push(client.slot, reply);
        }
    }

    /// Answers a request with a short body that holds no records. The answer has a frame of its own.
    #[cold]
    pub(crate) fn reply_with_body(&mut self, client: ClientRef, request: u64, body: &[u8]) {
        if self.id(client).is_none() || self.sent_go_away || self.has_sent_go_away(client) {
            return;
        }
        let reply = Reply::Records { request, next: Index::ZERO, commit: Index::ZERO, records: body };
        let mut frame = core::mem::take(&mut self.spare_frame);
        frame.clear();
        frame.extend_from_slice(&encode_head(FrameKind::Reply, &reply.encode(body.len()), body.len()));
        frame.extend_from_slice(body);
        let entry = &mut self.slots[client.slot as usize];
        if entry.replies.is_empty() && entry.full_frames.is_empty() {
            self.dirty.push(client.slot);
        }
        entry.full_frames.push(frame);
    }

    fn push(&mut self, slot: u32, reply: &Reply<'_>) {
        let entry = &mut self.slots[slot as usize];
        if !entry.replies.fits(0) {
            entry.full_frames.push(entry.replies.finish().to_vec());
            entry.replies.clear();
        }
        if entry.replies.is_empty() && entry.full_frames.is_empty() {
            self.dirty.push(slot);
        }
        entry.replies.push(&reply.encode(0), 0);
    }

    pub(crate) fn answer_unknown(&mut self, waiting: &mut VecDeque<AcceptedSubmit>) {
        for pending in waiting.drain(..) {
            self.complete_submit(&pending, Outcome::Unknown);
        }
    }

    pub(crate) fn has_replies(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// The number of clients with queued replies.
    pub(crate) fn count_answered(&self) -> usize {
        self.dirty.len()
    }

    /// Moves the first `count` clients with queued replies after the other clients.
    #[inline]
    pub(crate) fn answer_last(&mut self, count: usize) {
        if (1..self.dirty.len()).contains(&count) {
            self.dirty.rotate_left(count);
        }
    }

    /// Sends each client its queued replies.
    #[inline]
    pub(crate) fn send(&mut self, transport: &mut impl ClientTransport) {
        if self.has_replies() {
            self.send_replies(transport);
        }
    }

    fn send_replies(&mut self, transport: &mut impl ClientTransport) {
        for slot in self.dirty.drain(..) {
            let entry = &mut self.slots[slot as usize];
            for frame in entry.full_frames.drain(..) {
                transport.send(entry.id, &[&frame]);
                self.spare_frame = frame;
            }
            // Empty if the client has disconnected since it was answered. Its slot may belong to a new client.
            if !entry.replies.is_empty() {
                transport.send(entry.id, &[entry.replies.finish()]);
                entry.replies.clear();
            }
        }
    }
}

/// A submit that is in the log and has no outcome yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AcceptedSubmit {
    pub(crate) id: EntryId,
    pub(crate) client: ClientRef,
    pub(crate) request: u64,
    pub(crate) timestamp: Timestamp,
}

impl AcceptedSubmit {
    /// The outcome of a submit that is as durable as the client asked for.
    pub(crate) fn committed(&self) -> Outcome {
        Outcome::Committed { id: self.id, timestamp: self.timestamp }
    }
}
