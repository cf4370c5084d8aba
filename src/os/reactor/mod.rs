//! Blocks a lane until one of its descriptors is ready, a disk operation finishes, or another thread wakes it.
//!
//! Each lane has one reactor on its own thread. Its disk, links and clients share it through cheap clones. With
//! io_uring, one ring carries both readiness and disk writes, so one system call starts a turn's writes and waits for
//! any event. With epoll, the disk's helper thread wakes the lane through an eventfd.

mod epoll;
mod napi;
pub mod probe;
mod registrations;
mod run_delay;
#[cfg(test)]
mod tests;
pub(crate) mod uring;
mod waker;

use std::cell::{RefCell, RefMut};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::rc::Rc;
use std::time::Duration;

use self::epoll::Epoll;
use self::run_delay::RunDelay;
use self::uring::{CompletionMode, Uring};
pub use self::waker::Waker;

use super::affinity;
use crate::io::Parker;
use crate::types::Time;

/// The component that handles the readiness events of a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FdOwner {
    /// The TCP link to the peers.
    Link = 0,
    /// The transport for the clients.
    Clients = 1,
    /// The disk.
    Disk = 2,
    /// The mailbox for messages from other threads.
    Mailbox = 3,
    /// The UDP carrier.
    Udp = 4,
    /// The RDMA carrier.
    Rdma = 5,
}

/// An edge-triggered readiness event: use the descriptor until it would block. Spurious events are possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ready {
    /// The key given at registration.
    pub key: u32,
    /// The descriptor is readable, or the other end has closed it.
    pub readable: bool,
    /// The descriptor is writable.
    pub writable: bool,
    /// The other end has closed, or there is an error: read until the read reports it. If this is `false`, a short read
    /// has emptied the descriptor, and no further read is needed.
    pub closed: bool,
}

/// The kernel interface of a reactor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReactorKind {
    /// io_uring.
    Uring,
    /// epoll.
    Epoll,
}

/// Maximum time of one block. Later events are found by the next one.
const PARK_MAX: Duration = Duration::from_secs(3600);

/// The reactor of one lane. Clones share it. It must stay on the thread that created it.
#[derive(Clone, Debug)]
pub struct Reactor {
    inner: Rc<ReactorInner>,
}

#[derive(Debug)]
struct ReactorInner {
    backend: ReactorBackend,
    waker: Waker,
    run_delay: RefCell<RunDelay>,
}

#[derive(Debug)]
enum ReactorBackend {
    Uring(Box<RefCell<Uring>>),
    Epoll(Box<RefCell<Epoll>>),
}

/// Runs the same expression for either backend.
macro_rules! each {
    ($reactor:expr, $backend:ident => $what:expr) => {
        match &$reactor.inner.backend {
            ReactorBackend::Uring(uring) => {
                let mut $backend = uring.borrow_mut();
                $what
            }
            ReactorBackend::Epoll(epoll) => {
                let mut $backend = epoll.borrow_mut();
                $what
            }
        }
    };
}

impl Reactor {
    /// Creates a reactor. Call it on the thread that will use it, because a ring accepts entries only from its creator.
    ///
    /// # Errors
    /// If the kernel or its policy forbids io_uring, or if no descriptor is left.
    pub fn new(kind: ReactorKind) -> io::Result<Reactor> {
        Reactor::with(kind, &CompletionMode::ALL)
    }

    fn with(kind: ReactorKind, modes: &[CompletionMode]) -> io::Result<Reactor> {
        let waker = Waker::new()?;
        let backend = match kind {
            ReactorKind::Uring => ReactorBackend::Uring(Box::new(RefCell::new(Uring::new(waker.clone(), modes)?))),
            ReactorKind::Epoll => ReactorBackend::Epoll(Box::new(RefCell::new(Epoll::new(waker.clone())?))),
        };
        let run_delay = RefCell::new(RunDelay::new());
        Ok(Reactor { inner: Rc::new(ReactorInner { backend, waker, run_delay }) })
    }

    /// Returns the kernel interface.
    pub fn kind(&self) -> ReactorKind {
        match self.inner.backend {
            ReactorBackend::Uring(_) => ReactorKind::Uring,
            ReactorBackend::Epoll(_) => ReactorKind::Epoll,
        }
    }

    /// Returns a waker for other threads. The lane must check for their messages after every [`Parker::park`].
    pub fn waker(&self) -> Waker {
        self.inner.waker.clone()
    }

    /// Reports to `owner`, under `key`, when `fd` becomes readable or writable. Reports its current state first.
    /// Registering the same descriptor number again replaces the earlier registration.
    pub fn register(&self, fd: BorrowedFd<'_>, owner: FdOwner, key: u32) -> io::Result<()> {
        each!(self, backend => backend.register(fd, owner, key))
    }

    /// Registers a descriptor that its owner reads in every turn anyway. It is watched only while the lane blocks.
    /// Reports only readability, and writability after [`Reactor::watch_writes`].
    pub fn register_for_park(&self, fd: BorrowedFd<'_>, owner: FdOwner, key: u32) -> io::Result<()> {
        each!(self, backend => backend.register_for_park(fd, owner, key))
    }

    /// Whether a descriptor of [`Reactor::register_for_park`] is still watched since a block. Its next data is then
    /// reported, so its owner need not read it before.
    pub(crate) fn awaits_data(&self, fd: BorrowedFd<'_>) -> bool {
        matches!(&self.inner.backend, ReactorBackend::Uring(uring) if uring.borrow().awaits_data(fd))
    }

    /// Sets whether a descriptor of [`Reactor::register_for_park`] also reports writability, for unsent data.
    pub fn watch_writes(&self, fd: BorrowedFd<'_>, on: bool) {
        each!(self, backend => backend.watch_writes(fd, on))
    }

    /// Ends a registration and discards its unread events. Call it before closing the descriptor. Does nothing if the
    /// descriptor is not registered with this owner and key.
    pub fn deregister(&self, fd: BorrowedFd<'_>, owner: FdOwner, key: u32) {
        each!(self, backend => if backend.table.is_registered(fd.as_raw_fd(), owner, key) {
            backend.deregister(fd);
        })
    }

    /// Returns the owner's next event from the last [`Parker::poll`] or [`Parker::park`].
    pub fn next_ready(&self, owner: FdOwner) -> Option<Ready> {
        each!(self, backend => backend.table.next(owner))
    }

    /// Lets the kernel busy-poll network devices for `busy_poll_us` microseconds before a block waits for interrupts.
    ///
    /// # Errors
    /// If the kernel does not support it. It then waits for interrupts at once.
    pub fn set_busy_poll(&self, busy_poll_us: u32) -> io::Result<()> {
        match &self.inner.backend {
            ReactorBackend::Uring(uring) => uring.borrow().poll_devices(busy_poll_us),
            ReactorBackend::Epoll(epoll) => napi::poll_by_epoll(epoll.borrow().fd(), busy_poll_us),
        }
    }

    /// Keeps io_uring's worker threads off the lanes' cores. They would otherwise start on the core of their lane.
    ///
    /// # Errors
    /// Before Linux 5.14.
    pub(crate) fn move_workers(&self) -> io::Result<()> {
        self.ring().map_or(Ok(()), |ring| ring.set_worker_cores(&affinity::helper_cores()))
    }

    /// Returns the io_uring, for a disk that shares it.
    pub(crate) fn ring(&self) -> Option<RefMut<'_, Uring>> {
        match &self.inner.backend {
            ReactorBackend::Uring(uring) => Some(uring.borrow_mut()),
            ReactorBackend::Epoll(_) => None,
        }
    }
}

impl Parker for Reactor {
    fn poll(&mut self) {
        each!(self, backend => backend.poll())
    }

    /// Over epoll this skips the system call for `epoll::IDLE_PAUSE` after a call without events, if the lane also has
    /// a descriptor of [`Reactor::register_for_park`] to read.
    fn poll_throttled(&mut self, now: Time) {
        match &self.inner.backend {
            ReactorBackend::Uring(uring) => uring.borrow_mut().poll(),
            ReactorBackend::Epoll(epoll) => epoll.borrow_mut().poll_throttled(now),
        }
    }

    fn submit_io(&mut self) {
        if let Some(mut uring) = self.ring() {
            uring.submit();
        }
    }

    /// Returns at once if there are unread events or a [`Waker`] was used since the last block, or while a polled
    /// write is in flight. May return early.
    fn park(&mut self, timeout: Duration) {
        each!(self, backend => backend.park(timeout))
    }

    fn run_delay(&mut self) -> Duration {
        self.inner.run_delay.borrow_mut().since_last()
    }

    fn yield_core(&mut self) {
        rustix::thread::sched_yield();
    }
}
