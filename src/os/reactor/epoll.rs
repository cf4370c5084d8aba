//! Edge-triggered readiness over epoll.

use std::fmt;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;

use super::registrations::{Readiness, RegistrationTable, Token};
use super::waker::Waker;
use super::{FdOwner, PARK_MAX};
use crate::os::fork;
use crate::types::Time;

/// Events taken per system call. Further ones stay in the kernel.
const EVENTS_PER_CALL: usize = 256;

/// Event data of the waker's first eventfd. No registration reaches this value, because generations have 30 bits.
const WAKER: u64 = u64::MAX - 1;

/// Pause after an epoll call without events, if the lane also reads a datagram socket in every turn. It delays
/// connections by a fraction of their own latency, and saves datagrams the wait for useless calls.
pub(super) const IDLE_PAUSE: Duration = Duration::from_micros(2);

/// A registration that is watched only while the lane blocks.
#[derive(Debug)]
struct EpollWatch {
    token: Token,
    /// A duplicate descriptor, whose number cannot be reused for another file.
    fd: OwnedFd,
    /// Current flags at epoll. An event removes the registration (`None`), because even a disabled one slows datagrams
    /// down.
    armed: Option<EventFlags>,
    wanted: EventFlags,
}

/// Reports one event. Also reports a descriptor that is already ready.
const ONCE: EventFlags = EventFlags::IN.union(EventFlags::ONESHOT);

pub(super) struct Epoll {
    epoll: OwnedFd,
    pub(super) table: RegistrationTable,
    events: Vec<Event>,
    parked: Vec<EpollWatch>,
    /// Time of the last call, if it returned no events.
    idle_at: Option<Time>,
    waker: Waker,
}

impl fmt::Debug for Epoll {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Epoll").field("table", &self.table).finish_non_exhaustive()
    }
}

impl Epoll {
    pub(super) fn new(waker: Waker) -> io::Result<Epoll> {
        let epoll = fork::own(|| epoll::create(CreateFlags::CLOEXEC))?;
        for (event, data) in waker.events().into_iter().zip(WAKER..=u64::MAX) {
            epoll::add(&epoll, event, EventData::new_u64(data), EventFlags::IN | EventFlags::ET)?;
        }
        let (table, events) = (RegistrationTable::default(), Vec::with_capacity(EVENTS_PER_CALL));
        Ok(Epoll { epoll, table, events, parked: Vec::new(), idle_at: None, waker })
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.epoll.as_fd()
    }

    pub(super) fn register(&mut self, fd: BorrowedFd<'_>, owner: FdOwner, key: u32) -> io::Result<()> {
        self.remove_stale(fd);
        let token = self.table.insert(fd.as_raw_fd(), owner, key);
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        let data = EventData::new_u64(token.0);
        let added = match epoll::add(&self.epoll, fd, data, flags) {
            // The descriptor is still registered. Modifying it sets the new token and reports the current state again.
            Err(Errno::EXIST) => epoll::modify(&self.epoll, fd, data, flags),
            other => other,
        };
        added.map_err(|error| {
            self.table.remove(token);
            error.into()
        })
    }

    pub(super) fn register_for_park(&mut self, fd: BorrowedFd<'_>, owner: FdOwner, key: u32) -> io::Result<()> {
        let own = fork::own(|| fd.try_clone_to_owned())?;
        self.remove_stale(fd);
        let token = self.table.insert(fd.as_raw_fd(), owner, key);
        let added = epoll::add(&self.epoll, &own, EventData::new_u64(token.0), ONCE);
        self.parked.push(EpollWatch { token, fd: own, armed: Some(ONCE), wanted: ONCE });
        added.map_err(|error| {
            self.remove(token);
            error.into()
        })
    }

    fn remove_stale(&mut self, fd: BorrowedFd<'_>) {
        if let Some(stale) = self.table.token_of(fd.as_raw_fd()) {
            self.remove(stale);
        }
    }

    fn remove(&mut self, token: Token) {
        self.table.remove(token);
        if let Some(at) = self.parked.iter().position(|parked| parked.token == token) {
            // An error means that it is not registered, as desired.
            let _ = epoll::delete(&self.epoll, &self.parked.swap_remove(at).fd);
        }
    }

    pub(super) fn watch_writes(&mut self, fd: BorrowedFd<'_>, on: bool) {
        let Some(token) = self.table.token_of(fd.as_raw_fd()) else { return };
        if let Some(parked) = self.parked.iter_mut().find(|parked| parked.token == token) {
            parked.wanted = if on { ONCE | EventFlags::OUT } else { ONCE };
        }
    }

    /// Arms registrations that are watched only while the lane blocks. Descriptors that are ready now are reported.
    fn arm_parked(&mut self) {
        for parked in self.parked.iter_mut().filter(|parked| parked.armed != Some(parked.wanted)) {
            let data = EventData::new_u64(parked.token.0);
            let armed = match parked.armed {
                Some(_) => epoll::modify(&self.epoll, &parked.fd, data, parked.wanted),
                None => epoll::add(&self.epoll, &parked.fd, data, parked.wanted),
            };
            parked.armed = armed.is_ok().then_some(parked.wanted);
        }
    }

    pub(super) fn deregister(&mut self, fd: BorrowedFd<'_>) {
        if let Some(token) = self.table.token_of(fd.as_raw_fd()) {
            self.remove(token);
            // An error means that it is not registered, as desired.
            let _ = epoll::delete(&self.epoll, fd);
        }
    }

    pub(super) fn poll(&mut self) {
        self.wait(Duration::ZERO);
    }

    /// Like [`Epoll::poll`], but skips calls during [`IDLE_PAUSE`] if the lane has other sockets to read.
    pub(super) fn poll_throttled(&mut self, now: Time) {
        let rests = self.idle_at.is_some_and(|at| now.since(at) < IDLE_PAUSE);
        if rests && !self.parked.is_empty() {
            return;
        }
        self.poll();
        self.idle_at = self.events.is_empty().then_some(now);
    }

    pub(super) fn park(&mut self, timeout: Duration) {
        if self.table.has_waiting() || !self.waker.enter_park() {
            return self.poll();
        }
        self.arm_parked();
        self.wait(timeout.min(PARK_MAX));
        self.waker.leave_park();
    }

    /// Waits for events. A signal ends the wait early; the lane then runs a turn and blocks again.
    fn wait(&mut self, timeout: Duration) {
        let timeout = Timespec { tv_sec: timeout.as_secs() as i64, tv_nsec: i64::from(timeout.subsec_nanos()) };
        self.events.clear();
        match epoll::wait(&self.epoll, spare_capacity(&mut self.events), Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => panic!("waiting on the lane's epoll descriptor failed: {error}"),
        }
        for event in &self.events {
            let (data, flags) = (event.data, event.flags);
            if let Some(which) = data.u64().checked_sub(WAKER) {
                self.waker.on_event(which as usize);
                continue;
            }
            if let Some(parked) = self.parked.iter_mut().find(|parked| parked.token.0 == data.u64()) {
                parked.armed = None;
                // An error means that it is not registered, as desired.
                let _ = epoll::delete(&self.epoll, &parked.fd);
            }
            let closed = flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR);
            let readable = closed || flags.contains(EventFlags::IN);
            let writable = flags.intersects(EventFlags::OUT | EventFlags::HUP | EventFlags::ERR);
            self.table.became_ready(Token(data.u64()), Readiness { readable, writable, closed });
        }
    }
}
