//! Messages to the peers: one frame per peer for all shards. Records are sent from the log's memory.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::window::{LinkWindow, WindowUser};
use crate::io::{Disk, PeerTransport};
use crate::lane::LaneOptions;
use crate::limits::{FRAME_BYTES_MAX, FRAME_MESSAGES_MAX};
use crate::log::Log;
use crate::raft::{Entries, Message, Span};
use crate::types::{Index, NodeId, NodeSet, ShardId, Time};
use crate::wire;
use crate::wire::charter::CharterNote;
use crate::wire::frame::{FrameBuilder, FrameKind};

pub(crate) struct Outbox {
    peers: Vec<PeerOutbox>,
    has_messages: bool,
    /// Memory for a frame's list of pieces, reused in every turn.
    pieces: Vec<&'static [u8]>,
    /// Memory for [`ShardEntries::spans`], reused by every shard.
    pub(crate) spans: Vec<AppendSpan>,
}

struct PeerOutbox {
    id: NodeId,
    head: FrameBuilder,
    messages: Vec<PeerMessage>,
    /// The notes that the next frames carry, by shard.
    notes: BTreeMap<ShardId, CharterNote>,
    window: LinkWindow,
}

#[derive(Clone, Copy)]
struct PeerMessage {
    shard: ShardId,
    message: Message,
    records_bytes: usize,
}

impl PeerOutbox {
    fn new(id: NodeId, shards: usize) -> PeerOutbox {
        PeerOutbox {
            id,
            head: FrameBuilder::new(FrameKind::Peer),
            messages: Vec::with_capacity(256),
            notes: BTreeMap::new(),
            window: LinkWindow::new(shards),
        }
    }
}

impl Outbox {
    pub(crate) fn new(options: &LaneOptions, shards: usize) -> Outbox {
        let peers = options.peers.iter().map(|id| PeerOutbox::new(*id, shards)).collect();
        Outbox { peers, has_messages: false, pieces: Vec::with_capacity(1024), spans: Vec::with_capacity(16) }
    }

    /// Lends the memory for a frame's list of pieces, until [`Outbox::return_pieces`].
    pub(crate) fn lend_pieces<'a>(&mut self) -> Vec<&'a [u8]> {
        core::mem::take(&mut self.pieces)
    }

    pub(crate) fn return_pieces(&mut self, pieces: Vec<&[u8]>) {
        self.pieces = recycle(pieces);
    }

    pub(crate) fn add_peer(&mut self, id: NodeId, shards: usize) {
        self.peers.push(PeerOutbox::new(id, shards));
    }

    #[inline]
    pub(crate) fn window(&mut self, peer: NodeId) -> Option<&mut LinkWindow> {
        self.peers.iter_mut().find(|known| known.id == peer).map(|known| &mut known.window)
    }

    /// Returns the peers whose links should be asked for their queues.
    #[inline]
    pub(crate) fn due_looks(&self, now: Time) -> NodeSet {
        self.peers.iter().filter(|peer| peer.window.is_look_due(now)).map(|peer| peer.id).collect()
    }

    /// Returns when to look at a link for whose room entries wait.
    pub(crate) fn next_wake(&self) -> Time {
        self.peers.iter().map(|peer| peer.window.next_wake()).fold(Time::NEVER, Time::min)
    }

    /// Queues a message for the next frame. `spans` has the lengths of all appends with entries.
    #[inline]
    pub(crate) fn push<D: Disk>(
        &mut self,
        to: NodeId,
        shard: ShardId,
        message: Message,
        spans: &[AppendSpan],
        log: &Log<D>,
    ) {
        // A member that this node's configuration lacks cannot be reached.
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.id == to) else { return };
        let records_bytes = match message {
            Message::Append { is_beginning: true, .. } => log.shard(shard).base().len(),
            Message::Append { previous, count, .. } if count > 0 => {
                let first = previous.index.next();
                let span = spans.iter().find(|span| (span.first, span.count) == (first, count));
                span.expect("records are sent as they were looked up").len_bytes
            }
            _ => 0,
        };
        peer.messages.push(PeerMessage { shard, message, records_bytes });
        self.has_messages = true;
    }

    /// Lets a note precede the shard's queued messages, in every frame that has one of them.
    #[cold]
    pub(crate) fn push_note(&mut self, to: NodeId, note: CharterNote) {
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.id == to) {
            peer.notes.insert(note.shard, note);
        }
    }

    /// Sends one frame to each peer that has messages, or more if they do not fit one.
    #[inline]
    pub(crate) fn send<D: Disk>(&mut self, now: Time, log: &Log<D>, transport: &mut impl PeerTransport) {
        if core::mem::take(&mut self.has_messages) {
            transport.set_time(now);
            self.send_frames(log, transport);
        }
    }

    fn send_frames<D: Disk>(&mut self, log: &Log<D>, transport: &mut impl PeerTransport) {
        let Outbox { peers, pieces, .. } = self;
        for peer in peers.iter_mut().filter(|peer| !peer.messages.is_empty()) {
            let PeerOutbox { id, head, messages, notes, .. } = peer;
            let mut rest = &messages[..];
            while !rest.is_empty() {
                let count = if notes.is_empty() { fill_frame(head, rest) } else { fill_with_notes(head, rest, notes) };
                let mut frame = recycle(core::mem::take(pieces));
                frame.push(head.finish());
                for &PeerMessage { shard, message, .. } in &rest[..count] {
                    match message {
                        Message::Append { is_beginning: true, .. } => frame.push(log.shard(shard).base()),
                        Message::Append { previous, count: count @ 1.., .. } => {
                            log.entries().pieces(shard, previous.index.next(), count, &mut frame);
                        }
                        _ => {}
                    }
                }
                // A frame is lost if the link is full. The protocol repeats its messages.
                let _ = transport.send(*id, &frame);
                *pieces = recycle(frame);
                head.clear();
                rest = &rest[count..];
            }
            // The first follower may complete the majority, so its frame does not wait for the others.
            transport.flush();
            messages.clear();
            if !notes.is_empty() {
                notes.clear();
            }
        }
    }
}

/// Adds as many messages as fit the frame, at least one. Returns how many.
#[inline]
fn fill_frame(head: &mut FrameBuilder, messages: &[PeerMessage]) -> usize {
    let mut count = 0;
    for &PeerMessage { shard, message, records_bytes } in messages {
        if !head.fits(records_bytes) {
            break;
        }
        head.push(&wire::peer::encode(shard, &message, records_bytes), records_bytes);
        count += 1;
    }
    assert!(count > 0, "every message fits a frame of {FRAME_BYTES_MAX} bytes");
    count
}

/// Like [`fill_frame`], after the notes on the shards of these messages.
#[cold]
fn fill_with_notes(head: &mut FrameBuilder, messages: &[PeerMessage], notes: &BTreeMap<ShardId, CharterNote>) -> usize {
    let messages = &messages[..messages.len().min(FRAME_MESSAGES_MAX / 2)];
    for note in messages.iter().filter_map(|message| notes.get(&message.shard)) {
        head.push(&note.encode(), 0);
    }
    fill_frame(head, messages)
}

/// Reuses the memory for slices of another lifetime. In-place collection keeps the allocation.
fn recycle<'to>(mut pieces: Vec<&[u8]>) -> Vec<&'to [u8]> {
    pieces.clear();
    pieces.into_iter().map(|_| -> &'to [u8] { unreachable!("cleared above") }).collect()
}

/// Entries that the log has in memory for an append.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AppendSpan {
    first: Index,
    /// The maximum length that was requested. 0 if no other follower shares the lookup.
    bytes_max: usize,
    count: u32,
    len_bytes: usize,
}

/// A shard's part of the lane's log, as the protocol reads it.
pub(crate) struct ShardEntries<'a, D> {
    pub(crate) log: &'a mut Log<D>,
    pub(crate) outbox: &'a mut Outbox,
    pub(crate) shard: ShardId,
    pub(crate) position: usize,
    /// Entries looked up in this turn. Followers at the same index share a lookup.
    pub(crate) spans: &'a mut Vec<AppendSpan>,
    pub(crate) gate: Gate,
}

/// Holds back the entries for followers that may have to catch up: see [`crate::lane::peers::catch_up`].
pub(crate) struct Gate {
    pub(crate) commit: Index,
    pub(crate) lagging: NodeSet,
    pub(crate) pass: Option<Pass>,
    /// The followers whose entries were held back.
    pub(crate) held: NodeSet,
    /// Length of the entries in a round of catch-up.
    pub(crate) passed_bytes: u64,
}

impl<D: Disk> Entries for ShardEntries<'_, D> {
    fn span(&mut self, from: Index, bytes_max: usize) -> Span {
        let is_same = |span: &&AppendSpan| (span.first, span.bytes_max) == (from, bytes_max);
        if let Some(&AppendSpan { count, len_bytes, .. }) = self.spans.iter().find(is_same) {
            return Span::Ready { count, bytes: len_bytes };
        }
        let span = self.log.span(self.shard, from, bytes_max);
        if let Span::Ready { count, bytes } = span {
            self.spans.push(AppendSpan { first: from, bytes_max, count, len_bytes: bytes });
        }
        span
    }

    fn span_for(&mut self, follower: NodeId, from: Index, bytes_max: usize) -> Span {
        let Gate { commit, lagging, pass, .. } = self.gate;
        let end = match pass.filter(|pass| pass.to == follower) {
            _ if from > commit && !lagging.contains(follower) => None,
            Some(pass) => pass.end,
            None => {
                self.gate.held.insert(follower);
                return Span::Fetching;
            }
        };
        let user = if end.is_some() { WindowUser::Rounds } else { WindowUser::Shard(self.position) };
        if self.outbox.window(follower).is_some_and(|window| window.is_waiting(user)) {
            return Span::Fetching;
        }
        let bytes_max = bytes_max.min(self.log.writer().append_bytes_max());
        let span = match end {
            Some(end) => self.log.fetcher().span_before(self.shard, from, bytes_max, end),
            None => self.span(from, bytes_max),
        };
        let (Span::Ready { mut count, mut bytes }, Some(window)) = (span, self.outbox.window(follower)) else {
            return span;
        };
        let room = if from > commit && window.lets_pass(bytes) { Some(bytes) } else { window.room_or_wait(user) };
        let Some(room) = room else { return Span::Fetching };
        if bytes > room || end.is_some() {
            count = self.log.entries().count_within(self.shard, from, count, room);
            bytes = self.log.entries().bytes_of(self.shard, from, count);
            self.spans.push(AppendSpan { first: from, bytes_max: 0, count, len_bytes: bytes });
        }
        window.on_sent(bytes);
        self.gate.passed_bytes += end.map_or(0, |_| bytes as u64);
        Span::Ready { count, bytes }
    }
}

/// Permission to send a shard's entries to a peer outside of the usual flow.
#[derive(Clone, Copy)]
pub(crate) struct Pass {
    pub(crate) to: NodeId,
    /// The offset in the log before which entries must begin. `None` allows all entries, and reads for this shard.
    pub(crate) end: Option<u64>,
}
