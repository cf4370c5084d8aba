//! The engine threads attached to a lane: [`RingClientTransport`] serves them, [`AttachQueue`] adds them.
//!
//! The attaching side creates the region and passes the lane's end to [`AttachQueue::attach`]. It detaches by dropping
//! the [`AttachGuard`]. The lane checks one flag per turn for both, and is woken if it is blocked.
//!
//! The lane serves the rings in turn, a few records each. Replies that do not fit a completion ring are queued. While
//! too many are queued, the engine's requests stay in its ring. Beyond [`CLIENT_OUTGOING_BYTES_MAX`] the attachment
//! ends. Records that an engine reads are sent only when its ring has room.
//!
//! The lane does not poll idle rings: see `watch`.

mod reaper;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::VecDeque;
use std::fmt;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crossbeam_utils::CachePadded;
use rustix::thread::futex;

use self::reaper::Reaper;
use self::watch::Watch;
use super::doorbell::Doorbell;
use super::{LaneEnd, ReserveError, RingRegion, shared, wake};
use crate::io::{ClientEvent, ClientId, ClientTransport, Flow};
use crate::limits::{
    APPEND_BYTES_MAX, ATTACHMENTS_MAX, CLIENT_BACKPRESSURE_BYTES, CLIENT_OUTGOING_BYTES_MAX, FRAME_HEADER_BYTES,
};
use crate::logging::Reporter;
use crate::os::reactor::Waker;
use crate::os::spin;
use crate::types::{Access, ClientKind, Time};

/// Bytes of a request's row that are written to the ring. The last 8 bytes are reserved and zero. The ring's header
/// takes their place, so that the payload begins at a cache line.
pub const REQUEST_ROW_BYTES: usize = 56;

/// Maximum records taken from one ring before the next ring's turn.
const RECORDS_PER_TURN: usize = 64;

/// Bytes of a reply before the records that it carries.
const REPLY_HEAD_BYTES: usize = FRAME_HEADER_BYTES + 64;

/// Bit that distinguishes the ids of ring clients from those of other transports.
pub const RING_CLIENT: u64 = 1 << 63;

/// Bits of a client id that hold its slot. The bits above count attachments, so that a reused slot gets a new id.
const SLOT_BITS: u32 = 16;
const _: () = assert!(ATTACHMENTS_MAX <= 1 << SLOT_BITS);

/// Attaches engine threads to a lane's [`RingClientTransport`], from any thread. Clones share the queue.
#[derive(Clone, Debug)]
pub struct AttachQueue {
    shared: Arc<AttachState>,
    waker: Waker,
}

#[derive(Debug, Default)]
struct AttachState {
    /// Whether an engine has attached or detached. The lane checks it in every turn, so it has its own cache line.
    has_changes: CachePadded<AtomicBool>,
    requests: Mutex<Vec<AttachRequest>>,
    /// The lane has ended and accepts no more engines.
    closed: AtomicBool,
    /// The doorbell, and its memory for other processes. `None` if the system had no memory or descriptor for it.
    doorbell: Option<(Doorbell, OwnedFd)>,
}

#[derive(Debug)]
struct AttachRequest {
    end: LaneEnd,
    user: RingUser,
    name: String,
    detached: Arc<AtomicBool>,
    session_lock: Box<dyn SessionLock>,
}

/// The thread at the other end of an attachment.
#[derive(Debug)]
pub enum RingUser {
    /// A thread of an engine. It sleeps on a futex in the rings.
    Engine,
    /// The node's gateway. It also waits for sockets, so the lane wakes it through this eventfd.
    Gateway(OwnedFd),
}

/// Held by the lane while it serves an attachment, and dropped when it no longer uses the shared memory.
pub trait SessionLock: Send + fmt::Debug {}

/// Held by the attaching side. Dropping it detaches the engine.
#[derive(Debug)]
pub struct AttachGuard {
    detached: Arc<AtomicBool>,
    queue: AttachQueue,
}

impl Drop for AttachGuard {
    fn drop(&mut self) {
        self.detached.store(true, Ordering::Release);
        self.queue.notify();
    }
}

impl AttachQueue {
    /// Passes the lane's end of an attachment to the lane, with a name for log lines. `None` if the lane has ended.
    pub fn attach(
        &self,
        end: LaneEnd,
        user: RingUser,
        name: String,
        session_lock: Box<dyn SessionLock>,
    ) -> Option<AttachGuard> {
        let detached = Arc::new(AtomicBool::new(false));
        let mut arrivals = spin::lock(&self.shared.requests);
        if self.shared.closed.load(Ordering::Acquire) {
            return None;
        }
        arrivals.push(AttachRequest { end, user, name, detached: Arc::clone(&detached), session_lock });
        drop(arrivals);
        self.notify();
        Some(AttachGuard { detached, queue: self.clone() })
    }

    /// Returns the waker of the lane.
    pub fn waker(&self) -> &Waker {
        &self.waker
    }

    /// Returns the doorbell of the lane, and the descriptor of its memory.
    pub(crate) fn doorbell(&self) -> Option<&(Doorbell, OwnedFd)> {
        self.shared.doorbell.as_ref()
    }

    fn notify(&self) {
        self.shared.has_changes.store(true, Ordering::Release);
        self.waker.wake();
    }
}

#[derive(Debug)]
struct AttachedEngine {
    id: ClientId,
    end: LaneEnd,
    user: RingUser,
    name: String,
    detached: Arc<AtomicBool>,
    /// The lane had no room for the last request, so polling again is useless until something else has happened.
    is_blocked: bool,
    /// Replies that the completion ring had no room for.
    unsent_replies: VecDeque<Vec<u8>>,
    unsent_bytes: usize,
    /// Whether a read waits for room in the completion ring.
    wants_room: bool,
    watch: Watch,
    _session_lock: Box<dyn SessionLock>,
}

impl AttachedEngine {
    #[inline]
    fn has_work(&self) -> bool {
        self.end.submits.has_record() || self.waits_for_room()
    }

    fn waits_for_room(&self) -> bool {
        self.wants_room || !self.unsent_replies.is_empty()
    }

    /// Whether too many replies wait for the engine. Its requests then stay in the ring, unless it has detached.
    fn is_behind(&self) -> bool {
        self.unsent_bytes > CLIENT_BACKPRESSURE_BYTES && !self.detached.load(Ordering::Acquire)
    }

    /// Bytes of records that fit the completion ring now. `None` unless there is room for a reply of maximum length.
    fn room(&mut self) -> Option<usize> {
        let len_bytes = self.end.completions.len_max().min(APPEND_BYTES_MAX + REPLY_HEAD_BYTES);
        // A corrupt ring counts as free here. The next send ends its attachment.
        let is_free = self.unsent_replies.is_empty()
            && !matches!(self.end.completions.reserve(len_bytes), Err(ReserveError::Full));
        is_free.then_some(len_bytes - REPLY_HEAD_BYTES)
    }
}

impl Drop for AttachedEngine {
    fn drop(&mut self) {
        self.end.close();
        wake_sleeper(&self.end.region, &self.user);
    }
}

/// Serves the engine threads that are attached to one lane. Create it with [`RingClientTransport::new`].
#[derive(Debug)]
pub struct RingClientTransport {
    shared: Arc<AttachState>,
    never_parks: bool,
    engines: Vec<Option<AttachedEngine>>,
    attached: usize,
    attach_count: u64,
    doorbell: Option<Doorbell>,
    /// The slots whose rings are polled. Some may have become empty since the last sweep.
    watched: Vec<usize>,
    /// The position in `watched` at which the next poll begins.
    next_watched: usize,
    swept_at: Time,
    /// The slot that the last sweep has checked last.
    checked_slot: usize,
    /// Whether the engines were notified that the lane blocks.
    is_parked: bool,
    opened: VecDeque<ClientId>,
    /// The gateway, until its access is reported.
    new_gateway: Option<ClientId>,
    closed: VecDeque<ClientId>,
    /// The trace of the last engine that has detached within `apply`, until the lane takes it.
    unfinished_apply: Option<[u64; 4]>,
    now: Time,
    reporter: Reporter,
    reaper: Reaper,
}

impl RingClientTransport {
    /// Creates a transport and the queue to attach engines. With `never_parks` engines never wake the lane.
    pub fn new(waker: Waker, never_parks: bool) -> (RingClientTransport, AttachQueue) {
        let doorbell = shared::create(Doorbell::SIZES).ok().map(|(region, memory)| (Doorbell::new(region), memory));
        let shared = Arc::new(AttachState { doorbell, ..AttachState::default() });
        let port = RingClientTransport {
            shared: Arc::clone(&shared),
            never_parks,
            engines: Vec::new(),
            attached: 0,
            attach_count: 0,
            doorbell: shared.doorbell.as_ref().map(|(doorbell, _)| doorbell.clone()),
            watched: Vec::new(),
            next_watched: 0,
            swept_at: Time(0),
            checked_slot: 0,
            is_parked: false,
            opened: VecDeque::new(),
            new_gateway: None,
            closed: VecDeque::new(),
            unfinished_apply: None,
            now: Time(0),
            reporter: Reporter::default(),
            reaper: Reaper::start(),
        };
        (port, AttachQueue { shared, waker })
    }

    /// Returns the number of attached engine threads.
    pub fn attached(&self) -> usize {
        self.attached
    }

    /// Whether a client is attached by rings.
    pub fn is_ring_client(client: ClientId) -> bool {
        client.0 & RING_CLIENT != 0
    }

    fn process_attach_queue(&mut self) {
        self.shared.has_changes.store(false, Ordering::Relaxed);
        // Fence before reading the requests: an engine that attaches later sets the flag again.
        std::sync::atomic::fence(Ordering::SeqCst);
        let arrivals = std::mem::take(&mut *spin::lock(&self.shared.requests));
        arrivals.into_iter().for_each(|arrival| self.accept(arrival));
        for slot in 0..self.engines.len() {
            let is_detached = |engine: &&AttachedEngine| engine.detached.load(Ordering::Acquire);
            let Some(engine) = self.engines[slot].as_ref().filter(is_detached) else { continue };
            // An engine that has died is removed after its published records were handled.
            if engine.end.submits.has_record() {
                self.shared.has_changes.store(true, Ordering::Relaxed);
                self.watch(slot);
            } else {
                self.unfinished_apply = engine.end.unfinished_apply().or(self.unfinished_apply);
                self.remove(slot);
            }
        }
    }

    fn accept(&mut self, arrival: AttachRequest) {
        let AttachRequest { end, user, name, detached, session_lock } = arrival;
        if self.attached == ATTACHMENTS_MAX {
            self.reporter.log(self.now, format_args!("rejected {name}: {ATTACHMENTS_MAX} threads are attached"));
            end.close();
            return self.reaper.release(Arc::clone(&end.region), end);
        }
        if self.never_parks {
            end.never_parks();
        }
        let slot = self.engines.iter().position(Option::is_none).unwrap_or_else(|| {
            self.engines.push(None);
            self.engines.len() - 1
        });
        self.attach_count += 1;
        let id = ClientId(RING_CLIENT | self.attach_count << SLOT_BITS | slot as u64);
        if matches!(user, RingUser::Gateway(_)) {
            self.new_gateway = Some(id);
        }
        self.engines[slot] = Some(AttachedEngine {
            id,
            end,
            user,
            name,
            detached,
            is_blocked: false,
            unsent_replies: VecDeque::new(),
            unsent_bytes: 0,
            wants_room: false,
            watch: Watch::Active,
            _session_lock: session_lock,
        });
        if !self.watched.contains(&slot) {
            self.watched.push(slot);
        }
        // A ring that returns to the list must not allocate.
        self.watched.reserve(self.engines.len() - self.watched.len());
        self.attached += 1;
        self.opened.push_back(id);
    }

    fn remove(&mut self, slot: usize) {
        if let Some(engine) = self.engines[slot].take() {
            self.attached -= 1;
            self.closed.push_back(engine.id);
            self.reaper.release(Arc::clone(&engine.end.region), engine);
        }
    }

    /// Ends an attachment and logs the reason.
    fn disconnect(&mut self, slot: usize, why: fmt::Arguments<'_>) {
        if let Some(engine) = &self.engines[slot] {
            self.reporter.log(self.now, format_args!("ended the attachment of {}: {why}", engine.name));
            self.remove(slot);
        }
    }

    fn leave_park(&mut self) {
        if std::mem::take(&mut self.is_parked) {
            self.doorbell.iter().for_each(Doorbell::leave_park);
            self.watched_engines().filter(|engine| !engine.uses_doorbell()).for_each(|engine| engine.end.leave_park());
        }
    }

    /// Whether a poll would find nothing, as most do.
    #[inline]
    fn is_idle(&self) -> bool {
        let has_events = !self.opened.is_empty() || !self.closed.is_empty() || self.new_gateway.is_some();
        !has_events
            && !self.shared.has_changes.load(Ordering::Relaxed)
            && !self.watched_engines().any(AttachedEngine::has_work)
    }

    #[inline(never)]
    fn poll_all(&mut self, sink: &mut impl FnMut(ClientEvent<'_>) -> Flow) -> usize {
        if self.shared.has_changes.load(Ordering::Acquire) {
            self.process_attach_queue();
        }
        let mut events = 0;
        // Reports `Opened` before `Closed`, in case an engine attached and detached since the last poll.
        let next_change = |port: &mut RingClientTransport| {
            let opened = port.opened.pop_front().map(ClientEvent::Opened);
            opened
                .or_else(|| port.new_gateway.take().map(|id| ClientEvent::Restricted(id, Access::Gateway)))
                .or_else(|| port.closed.pop_front().map(ClientEvent::Closed))
        };
        while let Some(event) = next_change(self) {
            events += 1;
            let opened = if let ClientEvent::Opened(id) = event { Some(id) } else { None };
            let flow = sink(event);
            // No state machine uses a ring.
            if opened.map_or(flow, |id| sink(ClientEvent::Marked(id, ClientKind::Ring))) == Flow::Stop {
                return events;
            }
        }
        let mut has_room = false;
        for &slot in &self.watched {
            if let Some(engine) = self.engines[slot].as_mut().filter(|engine| engine.wants_room) {
                engine.wants_room = engine.room().is_none();
                has_room |= !engine.wants_room;
            }
        }
        if has_room {
            events += 1;
            if sink(ClientEvent::Writable) == Flow::Stop {
                return events;
            }
        }
        let first = self.next_watched.min(self.watched.len());
        for at in (first..self.watched.len()).chain(0..first) {
            let slot = self.watched[at];
            if !self.engines[slot].as_ref().is_some_and(AttachedEngine::has_work) {
                continue;
            }
            self.watch(slot);
            self.flush(slot);
            if self.poll_ring(slot, &mut events, sink).is_none() {
                // The next turn begins with the next ring, so that this one does not always come first.
                self.next_watched = at + 1;
                return events;
            }
        }
        events + self.closed.len()
    }

    /// Passes the records of one ring to the sink. Returns `None` if the sink accepts no more in this turn.
    fn poll_ring(
        &mut self,
        slot: usize,
        events: &mut usize,
        sink: &mut impl FnMut(ClientEvent<'_>) -> Flow,
    ) -> Option<()> {
        for _ in 0..RECORDS_PER_TURN {
            let Some(engine) = self.engines[slot].as_mut().filter(|engine| !engine.is_behind()) else {
                break;
            };
            engine.is_blocked = false;
            let record = match engine.end.submits.peek() {
                Ok(None) => break,
                Ok(Some(record)) => record,
                Err(corrupt) => {
                    self.disconnect(slot, format_args!("{corrupt}"));
                    break;
                }
            };
            let Some((head, payload)) = record.split_at_checked(REQUEST_ROW_BYTES) else {
                self.disconnect(slot, format_args!("a record is shorter than a request header"));
                break;
            };
            if engine.end.region.is_sparse() && !payload.is_empty() {
                self.reaper.populate(&engine.end.region);
            }
            // Copied once, because the engine may still write to it.
            let mut row = [0; 64];
            head.copy_to(&mut row[..REQUEST_ROW_BYTES]);
            let flow = sink(ClientEvent::Request { from: engine.id, row: &row, payload });
            if flow == Flow::Retry {
                engine.is_blocked = true;
                break;
            }
            engine.end.submits.advance();
            *events += 1;
            if flow == Flow::Stop {
                return None;
            }
        }
        Some(())
    }

    /// Sends queued replies as far as the ring has room.
    #[inline]
    fn flush(&mut self, slot: usize) {
        let Some(engine) = self.engines[slot].as_mut() else { return };
        while let Some(frame) = engine.unsent_replies.front() {
            match write(&mut engine.end, &engine.user, &[frame]) {
                Ok(()) => {
                    engine.unsent_bytes -= frame.len();
                    engine.unsent_replies.pop_front();
                }
                Err(ReserveError::Full) => return,
                Err(refused) => {
                    return self.disconnect(slot, format_args!("cannot write to its completion ring: {refused:?}"));
                }
            }
        }
    }

    fn slot_of(&self, client: ClientId) -> Option<usize> {
        let slot = (client.0 & ((1 << SLOT_BITS) - 1)) as usize;
        self.engines.get(slot)?.as_ref().is_some_and(|engine| engine.id == client).then_some(slot)
    }
}

fn write(end: &mut LaneEnd, user: &RingUser, parts: &[&[u8]]) -> Result<(), ReserveError> {
    let len_bytes = parts.iter().map(|part| part.len()).sum();
    let mut reserved = end.completions.reserve(len_bytes)?;
    let mut at = 0;
    for part in parts {
        reserved.write(at, part);
        at += part.len();
    }
    reserved.publish_then(|| wake_sleeper(&end.region, user));
    Ok(())
}

fn wake_sleeper(region: &RingRegion, user: &RingUser) {
    let Some(word) = wake::take_sleeper(region) else { return wake_caller(region) };
    let _ = match user {
        // Not a private futex, because the sleeper may be in another process. An error is harmless: sleeps time out.
        RingUser::Engine => futex::wake(word, futex::Flags::empty(), 1),
        RingUser::Gateway(event) => rustix::io::write(event, &1_u64.to_ne_bytes()),
    };
}

fn wake_caller(region: &RingRegion) {
    match wake::take_caller(region) {
        None => {}
        Some((word, wake::CALLER_ASLEEP)) => drop(futex::wake_bitset(word, futex::Flags::empty(), 1, wake::CALLER_BIT)),
        Some(_) => region.caller_event.signal(),
    }
}

impl ClientTransport for RingClientTransport {
    #[inline]
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(ClientEvent<'_>) -> Flow) -> usize {
        self.now = now;
        self.leave_park();
        self.update_watched();
        if self.is_idle() { 0 } else { self.poll_all(sink) }
    }

    fn send(&mut self, to: ClientId, parts: &[&[u8]]) {
        let Some(slot) = self.slot_of(to) else { return };
        let Some(engine) = self.engines[slot].as_mut() else { return };
        let sent = if engine.unsent_replies.is_empty() {
            write(&mut engine.end, &engine.user, parts)
        } else {
            Err(ReserveError::Full)
        };
        match sent {
            Ok(()) => {}
            Err(ReserveError::Full) if engine.detached.load(Ordering::Acquire) => {}
            Err(ReserveError::Full) => {
                engine.unsent_replies.push_back(parts.concat());
                engine.unsent_bytes += parts.iter().map(|part| part.len()).sum::<usize>();
                let waiting_bytes = engine.unsent_bytes;
                self.watch(slot);
                if waiting_bytes > CLIENT_OUTGOING_BYTES_MAX {
                    self.disconnect(slot, format_args!("it does not read: {waiting_bytes} bytes are waiting"));
                }
            }
            Err(ReserveError::InvalidLength) => {
                self.disconnect(slot, format_args!("a reply is longer than half of its completion ring"));
            }
            Err(ReserveError::Corrupt(corrupt)) => self.disconnect(slot, format_args!("{corrupt}")),
        }
    }

    fn send_capacity(&mut self, to: ClientId) -> usize {
        let Some(slot) = self.slot_of(to) else { return usize::MAX };
        let Some(engine) = self.engines[slot].as_mut() else { return usize::MAX };
        let room = engine.room();
        engine.wants_room = room.is_none();
        if room.is_none() {
            self.watch(slot);
        }
        room.unwrap_or(0)
    }

    fn close(&mut self, client: ClientId, why: &str) {
        if let Some(slot) = self.slot_of(client) {
            self.disconnect(slot, format_args!("{why}"));
        }
    }

    #[inline]
    fn take_unfinished_apply(&mut self) -> Option<[u64; 4]> {
        self.unfinished_apply.take()
    }

    fn before_park(&mut self) -> bool {
        if !self.opened.is_empty() || !self.closed.is_empty() {
            return false;
        }
        self.is_parked = true;
        self.doorbell.iter().for_each(Doorbell::enter_park);
        for engine in self.watched_engines().filter(|engine| !engine.uses_doorbell()) {
            engine.end.enter_park(engine.waits_for_room());
        }
        wake::fence_before_sleep();
        let has_something =
            |engine: &AttachedEngine| !engine.is_blocked && !engine.is_behind() && engine.end.submits.has_record();
        let idle = !self.watched_engines().any(has_something) && !self.has_rung();
        if !idle || self.shared.has_changes.load(Ordering::Relaxed) {
            self.leave_park();
            return false;
        }
        true
    }
}

impl Drop for RingClientTransport {
    fn drop(&mut self) {
        let mut arrivals = spin::lock(&self.shared.requests);
        self.shared.closed.store(true, Ordering::Release);
        arrivals.drain(..).for_each(|arrival| arrival.end.close());
    }
}
