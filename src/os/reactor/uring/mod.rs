//! Readiness and disk operations over one io_uring.
#![allow(unsafe_code)] // The ring takes raw descriptors and raw memory. Each block says who owns them.

mod polled;
mod setup;

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::time::{Duration, Instant};

use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue};

use self::polled::PolledRing;
pub(super) use self::setup::CompletionMode;
use self::setup::{explain, set_up};
use super::registrations::{Readiness, RegistrationTable, Token};
use super::waker::Waker;
use super::{FdOwner, PARK_MAX};

/// Pause before a poll that the kernel rejected for lack of memory is armed again, which avoids spinning.
const REARM_PAUSE: Duration = Duration::from_millis(100);

/// The two highest bits of a completion's user data, which give its kind.
const KIND_MASK: u64 = 3 << 62;
/// A poll of a registration. The other bits are its token.
const KIND_READY: u64 = 0;
/// A disk operation. The other bits are the disk's number for it.
const KIND_DISK: u64 = 1 << 62;
/// A poll of the waker. The other bits select its eventfd.
const KIND_WAKER: u64 = 2 << 62;
/// The result of a cancellation, which is ignored.
const KIND_NONE: u64 = 3 << 62;

const READABLE: i32 = libc::POLLIN as i32 | libc::POLLRDHUP as i32 | libc::POLLHUP as i32 | libc::POLLERR as i32;
const CLOSED: i32 = libc::POLLRDHUP as i32 | libc::POLLHUP as i32 | libc::POLLERR as i32;
const WRITABLE: i32 = libc::POLLOUT as i32 | libc::POLLHUP as i32 | libc::POLLERR as i32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskCompletion {
    /// The disk's number for the operation.
    pub(crate) operation: u32,
    /// Transferred bytes, or a negated error number.
    pub(crate) result: i32,
}

/// One io_uring for readiness and disk operations.
pub(crate) struct Uring {
    ring: IoUring,
    /// The ring for a disk's writes, if the disk is polled.
    polled: Option<PolledRing>,
    pub(super) table: RegistrationTable,
    waker: Waker,
    /// Whether a waker event has arrived since this was last cleared.
    woken: bool,
    completions: VecDeque<DiskCompletion>,
    /// Ended polls to arm again. Kept to avoid allocations.
    rearm: Vec<u64>,
    /// Polls that the kernel rejected for now, and the time to arm them again.
    later: Vec<u64>,
    later_at: Instant,
    /// Registrations that are watched only while the lane blocks.
    parked: Vec<UringWatch>,
    /// Whether entries are queued that must not wait for the lane's next submission.
    urgent: bool,
    /// Whether a disk uses the ring's buffer and file tables.
    claimed: bool,
}

impl fmt::Debug for Uring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Uring").field("table", &self.table).finish_non_exhaustive()
    }
}

impl Uring {
    pub(super) fn new(waker: Waker, modes: &[CompletionMode]) -> io::Result<Uring> {
        let ring = set_up(modes).map_err(|error| explain(&error))?;
        // Multishot polls have no feature flag. They came with the same version as the tags of resources.
        if !ring.params().is_feature_resource_tagging() {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "io_uring of this kernel has no multishot poll; use Linux 5.13 or later",
            ));
        }
        let mut uring = Uring {
            ring,
            polled: None,
            table: RegistrationTable::default(),
            waker,
            woken: false,
            completions: VecDeque::new(),
            rearm: Vec::new(),
            later: Vec::new(),
            later_at: Instant::now(),
            parked: Vec::new(),
            urgent: false,
            claimed: false,
        };
        uring.arm_waker(0);
        uring.arm_waker(1);
        uring.submit();
        Ok(uring)
    }

    pub(super) fn poll_devices(&self, busy_poll_us: u32) -> io::Result<()> {
        super::napi::poll_by_ring(self.ring_fd(), busy_poll_us)
    }

    /// Confines the kernel's worker threads for all rings of this thread to these cores.
    pub(super) fn set_worker_cores(&self, cores: &BTreeSet<usize>) -> io::Result<()> {
        // SAFETY: all zeros is the empty set.
        let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
        for &core in cores.range(..libc::CPU_SETSIZE as usize) {
            // SAFETY: the core is within the set.
            unsafe { libc::CPU_SET(core, &mut set) };
        }
        self.ring.submitter().register_iowq_aff(&set)
    }

    fn ring_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the ring stays open while this value is borrowed.
        unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) }
    }

    pub(super) fn register(&mut self, fd: BorrowedFd<'_>, owner: FdOwner, key: u32) -> io::Result<()> {
        self.deregister(fd);
        let token = self.table.insert(fd.as_raw_fd(), owner, key);
        self.arm(fd.as_raw_fd(), KIND_READY | token.0);
        self.submit();
        Ok(())
    }

    pub(super) fn register_for_park(&mut self, fd: BorrowedFd<'_>, owner: FdOwner, key: u32) -> io::Result<()> {
        self.deregister(fd);
        let token = self.table.insert(fd.as_raw_fd(), owner, key);
        self.parked.push(UringWatch { token, read_armed: false, write_armed: false, wants_write: false });
        Ok(())
    }

    pub(super) fn awaits_data(&self, fd: BorrowedFd<'_>) -> bool {
        let token = self.table.token_of(fd.as_raw_fd());
        self.parked.iter().any(|parked| Some(parked.token) == token && parked.read_armed)
    }

    pub(super) fn watch_writes(&mut self, fd: BorrowedFd<'_>, on: bool) {
        let Some(token) = self.table.token_of(fd.as_raw_fd()) else { return };
        if let Some(parked) = self.parked.iter_mut().find(|parked| parked.token == token) {
            parked.wants_write = on;
        }
    }

    /// Arms polls that are needed only while the lane blocks. A new poll reports the current state.
    fn arm_parked(&mut self) {
        for at in 0..self.parked.len() {
            let UringWatch { token, read_armed, write_armed, wants_write } = self.parked[at];
            let Some(fd) = self.table.fd(token) else { continue };
            let due = [(!read_armed, libc::POLLIN), (wants_write && !write_armed, libc::POLLOUT)];
            for (_, events) in due.into_iter().filter(|(is_due, _)| *is_due) {
                let entry = opcode::PollAdd::new(Fd(fd), events as u32).build();
                self.push_entry(&entry.user_data(KIND_READY | token.0));
            }
            self.parked[at].read_armed = true;
            self.parked[at].write_armed |= wants_write;
        }
    }

    pub(super) fn deregister(&mut self, fd: BorrowedFd<'_>) {
        if let Some(token) = self.table.token_of(fd.as_raw_fd()) {
            self.remove(token);
        }
    }

    /// Cancels a registration's polls before it returns: they keep the file open, and thus the connection.
    fn remove(&mut self, token: Token) {
        self.table.remove(token);
        let parked = self.parked.iter().position(|parked| parked.token == token);
        // Not POLL_REMOVE, which fails for a poll whose event is just being delivered.
        let entry = opcode::AsyncCancel::new(KIND_READY | token.0).build().user_data(KIND_NONE);
        self.push_entry(&entry);
        if let Some(at) = parked {
            // It may have a read poll and a write poll.
            self.parked.swap_remove(at);
            self.push_entry(&entry);
        }
        self.submit();
        self.run_task_work();
        self.collect();
    }

    /// Collects events without blocking. Enters the kernel only if the ring has pending work there.
    pub(crate) fn poll(&mut self) {
        self.rearm_refused();
        if self.urgent {
            self.submit();
        }
        self.run_task_work();
        self.collect();
        if let Some(polled) = &mut self.polled {
            polled.poll(&mut self.completions);
        }
    }

    /// Whether a write is in flight whose completion wakes nobody.
    fn must_poll(&self) -> bool {
        self.polled.as_ref().is_some_and(PolledRing::is_busy)
    }

    pub(super) fn park(&mut self, timeout: Duration) {
        if self.must_poll() {
            rustix::thread::sched_yield();
            self.submit();
            return self.poll();
        }
        self.rearm_refused();
        self.woken = false;
        self.collect();
        // Another process wakes the lane without changing the waker's state word. `woken` covers that case.
        let told = self.woken || !self.completions.is_empty();
        if self.table.has_waiting() || told || !self.waker.enter_park() {
            self.submit();
            return self.poll();
        }
        self.arm_parked();
        self.submit_and_wait(timeout.min(PARK_MAX));
        self.waker.leave_park();
        self.collect();
    }

    fn submit_and_wait(&mut self, timeout: Duration) {
        let timeout = if self.later.is_empty() { timeout } else { timeout.min(REARM_PAUSE) };
        let timespec = Timespec::from(timeout);
        let args = SubmitArgs::new().timespec(&timespec);
        let waited = self.ring.submitter().submit_with_args(1, &args);
        self.urgent = !self.ring.submission().is_empty();
        match waited {
            Ok(_) => {}
            // Timed out, interrupted, or out of resources: the lane runs a turn and blocks again.
            Err(error) if is_transient(&error) => {}
            Err(error) => panic!("waiting on the lane's io_uring failed: {error}"),
        }
    }

    /// Submits the queued entries. The next poll submits those that the kernel rejects for now.
    pub(crate) fn submit(&mut self) {
        if let Some(polled) = &mut self.polled {
            polled.submit();
        }
        loop {
            if self.ring.submission().is_empty() {
                self.urgent = false;
                return;
            }
            match self.ring.submit() {
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(libc::EINTR) => {}
                Err(error) if is_transient(&error) => {
                    self.urgent = true;
                    return;
                }
                Err(error) => panic!("submitting to the lane's io_uring failed: {error}"),
            }
        }
    }

    /// Lets the kernel post completions that it holds back until the lane enters it.
    fn run_task_work(&mut self) {
        let queue = self.ring.submission();
        let is_held_back = queue.taskrun() || queue.cq_overflow();
        drop(queue);
        if is_held_back {
            // Because of these flags the call enters the kernel with GETEVENTS. After an error they stay set for the
            // next call.
            let _ = self.ring.submit();
        }
    }

    /// Handles the posted completions, and arms ended polls again.
    fn collect(&mut self) {
        self.dispatch_completions();
        if !self.rearm.is_empty() {
            self.rearm_polls();
        }
    }

    fn dispatch_completions(&mut self) {
        let Uring { ring, table, waker, woken, completions, rearm, later, later_at, parked, .. } = self;
        for entry in ring.completion() {
            let user_data = entry.user_data();
            match user_data & KIND_MASK {
                KIND_READY => match dispatch_poll(table, user_data, entry.result(), entry.flags()) {
                    Rearm::No => {}
                    _ if disarm(parked, Token(user_data), entry.result()) => {}
                    Rearm::Now => rearm.push(user_data),
                    Rearm::Later => {
                        later.push(user_data);
                        *later_at = Instant::now() + REARM_PAUSE;
                    }
                },
                KIND_DISK => {
                    completions.push_back(DiskCompletion { operation: user_data as u32, result: entry.result() })
                }
                KIND_WAKER => {
                    waker.on_event((user_data & !KIND_MASK) as usize);
                    *woken = true;
                    if !cqueue::more(entry.flags()) {
                        rearm.push(user_data);
                    }
                }
                _ => {}
            }
        }
    }

    /// Arms rejected polls again after their pause.
    fn rearm_refused(&mut self) {
        if !self.later.is_empty() && Instant::now() >= self.later_at {
            self.rearm.append(&mut self.later);
            self.rearm_polls();
        }
    }

    /// Arms ended polls again. A new poll reports the current state, so no event is lost in between.
    fn rearm_polls(&mut self) {
        while let Some(user_data) = self.rearm.pop() {
            if user_data & KIND_MASK == KIND_WAKER {
                self.arm_waker((user_data & !KIND_MASK) as usize);
            } else if let Some(fd) = self.table.fd(Token(user_data)) {
                self.arm(fd, user_data);
            }
        }
        self.submit();
    }

    fn arm_waker(&mut self, which: usize) {
        let event = self.waker.events()[which].as_raw_fd();
        self.arm(event, KIND_WAKER | which as u64);
    }

    fn arm(&mut self, fd: RawFd, user_data: u64) {
        let events = (libc::POLLIN | libc::POLLOUT | libc::POLLRDHUP) as u32;
        let events = if user_data & KIND_MASK == KIND_WAKER { libc::POLLIN as u32 } else { events };
        let entry = opcode::PollAdd::new(Fd(fd), events).multi(true).build().user_data(user_data);
        self.push_entry(&entry);
    }

    /// Queues an entry that refers to no memory.
    fn push_entry(&mut self, entry: &squeue::Entry) {
        self.urgent = true;
        // SAFETY: polls and cancellations refer to no memory. A closed descriptor only causes the result EBADF.
        unsafe { self.push(entry) }
    }

    /// # Safety
    /// The memory that the entry refers to stays valid, without conflicting use, until its completion.
    unsafe fn push(&mut self, entry: &squeue::Entry) {
        loop {
            // SAFETY: guaranteed by the caller.
            if unsafe { self.ring.submission().push(entry) }.is_ok() {
                return;
            }
            // The queue is full. The kernel rejects entries only while its completion queue overflows, so collect.
            self.submit();
            self.run_task_work();
            self.dispatch_completions();
        }
    }
}

/// Operations for a disk.
impl Uring {
    /// Claims the ring's tables of buffers and files, for a disk with up to `entries_max` entries in flight. Returns
    /// `false` if they are already claimed.
    pub(crate) fn claim(&mut self, entries_max: usize) -> bool {
        self.completions.reserve(entries_max);
        !std::mem::replace(&mut self.claimed, true)
    }

    /// Adds a polled ring, until [`Uring::release`]. Buffers and files are then registered with that ring only.
    pub(crate) fn add_polled_ring(&mut self) -> io::Result<()> {
        self.polled = Some(PolledRing::new()?);
        Ok(())
    }

    /// Returns the ring that has the tables of buffers and files.
    fn table_ring(&mut self) -> &mut IoUring {
        self.polled.as_mut().map_or(&mut self.ring, |polled| &mut polled.ring)
    }

    /// Releases the tables of [`Uring::claim`] and empties them. No disk operation may be in flight.
    pub(crate) fn release(&mut self) {
        // An error means that there is no such table.
        let _ = self.table_ring().submitter().unregister_buffers();
        let _ = self.table_ring().submitter().unregister_files();
        self.polled = None;
        self.claimed = false;
    }

    /// Registers memory with the kernel, which then need not pin it for every operation.
    ///
    /// # Safety
    /// The regions stay allocated until [`Uring::release`].
    pub(crate) unsafe fn register_buffers(&mut self, regions: &[libc::iovec]) -> io::Result<()> {
        // SAFETY: guaranteed by the caller.
        unsafe { self.table_ring().submitter().register_buffers(regions) }
    }

    /// Registers some memory and files temporarily, to test whether the system allows it.
    pub(super) fn try_registrations(&mut self) -> (io::Result<()>, io::Result<()>) {
        let memory = vec![0u8; 1 << 20];
        let region = libc::iovec { iov_base: memory.as_ptr().cast_mut().cast(), iov_len: memory.len() };
        // SAFETY: no operation uses the memory, and it outlives the `release` below.
        let buffers = unsafe { self.register_buffers(&[region]) };
        let files = self.register_files(4);
        self.release();
        drop(memory);
        (buffers, files)
    }

    /// Enables busy polling of network devices temporarily, to test whether the system allows it.
    pub(super) fn try_poll_devices(&self) -> io::Result<()> {
        self.poll_devices(1)?;
        super::napi::end_by_ring(self.ring_fd()).map(drop)
    }

    pub(crate) fn register_files(&mut self, files: u32) -> io::Result<()> {
        // The flag for a sparse table needs Linux 5.19.
        self.table_ring().submitter().register_files(&vec![-1; files as usize])
    }

    /// Sets the file at `place` of the file table. Operations queued earlier keep the previous file.
    pub(crate) fn set_file(&mut self, place: u32, file: BorrowedFd<'_>) -> io::Result<()> {
        self.submit();
        if !self.table_ring().submission().is_empty() {
            return Err(io::Error::from_raw_os_error(libc::EBUSY));
        }
        self.table_ring().submitter().register_files_update(place, &[file.as_raw_fd()]).map(drop)
    }

    /// Queues a disk operation, on the polled ring if `is_polled`. [`Uring::next_completion`] returns its number once.
    ///
    /// # Safety
    /// The memory that the entry refers to stays valid, without conflicting use, and its descriptor stays open until
    /// then.
    pub(crate) unsafe fn start(&mut self, entry: squeue::Entry, operation: u32, is_polled: bool) {
        let entry = entry.user_data(KIND_DISK | u64::from(operation));
        match &mut self.polled {
            // SAFETY: guaranteed by the caller.
            Some(polled) if is_polled => unsafe { polled.push(&entry) },
            // SAFETY: guaranteed by the caller.
            _ => unsafe { self.push(&entry) },
        }
    }

    /// Returns the next finished disk operation from the last poll.
    pub(crate) fn next_completion(&mut self) -> Option<DiskCompletion> {
        self.completions.pop_front()
    }

    /// Submits, and blocks until an event or the timeout.
    pub(crate) fn wait(&mut self, timeout: Duration) {
        self.poll();
        if self.completions.is_empty() && !self.must_poll() {
            self.submit_and_wait(timeout.min(PARK_MAX));
            self.collect();
        }
    }
}

/// The follow-up to a completion of a poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rearm {
    /// The poll continues or is gone for good.
    No,
    /// The poll has ended: arm it again at once.
    Now,
    /// The kernel rejected the poll for now: arm it again after [`REARM_PAUSE`].
    Later,
}

#[derive(Clone, Copy, Debug)]
struct UringWatch {
    token: Token,
    /// Whether the polls are armed, in this block or since an earlier one.
    read_armed: bool,
    write_armed: bool,
    wants_write: bool,
}

/// Marks the polls of a park registration as ended. Returns `false` for other registrations.
fn disarm(parked: &mut [UringWatch], token: Token, result: i32) -> bool {
    let Some(parked) = parked.iter_mut().find(|parked| parked.token == token) else { return false };
    let (read, write) = (result & libc::POLLIN as i32 != 0, result & libc::POLLOUT as i32 != 0);
    // An event with neither bit may have ended either poll, so arm both again. A surplus poll fires once and ends.
    let neither = result < 0 || !(read || write);
    parked.read_armed &= !(read || neither);
    parked.write_armed &= !(write || neither);
    true
}

fn dispatch_poll(table: &mut RegistrationTable, user_data: u64, result: i32, flags: u32) -> Rearm {
    let token = Token(user_data);
    if result == -libc::ECANCELED {
        // Cancelled either by its owner, whose token is then unknown, or by the kernel, and then armed again.
        return Rearm::Now;
    }
    if result < 0 {
        // The owner must try the descriptor itself, and thus finds out if it is broken. A poll that can never succeed
        // is not armed again, because that would only spin.
        table.became_ready(token, Readiness { readable: true, writable: true, closed: true });
        let is_for_now = is_transient(&io::Error::from_raw_os_error(-result));
        return if is_for_now { Rearm::Later } else { Rearm::No };
    }
    let readable = result & READABLE != 0;
    let writable = result & WRITABLE != 0;
    table.became_ready(token, Readiness { readable, writable, closed: result & CLOSED != 0 });
    if cqueue::more(flags) { Rearm::No } else { Rearm::Now }
}

/// Whether the operation may succeed later, or the wait has timed out.
fn is_transient(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ETIME | libc::EINTR | libc::EAGAIN | libc::EBUSY | libc::ENOMEM))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::Write;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn setup_errors_name_the_cause() {
        for (number, words) in [
            (libc::EPERM, "forbidden by kernel.io_uring_disabled or a seccomp filter"),
            (libc::ENOSYS, "this kernel has no io_uring"),
            (libc::ENOMEM, "RLIMIT_MEMLOCK"),
        ] {
            let text = explain(&io::Error::from_raw_os_error(number)).to_string();
            assert!(text.contains(words), "{text}");
        }
    }

    /// Fixed: a listener whose poll was rejected for lack of memory got one event and then no more.
    #[test]
    fn rejected_poll_is_armed_again_after_a_pause() {
        let waker = Waker::new().unwrap();
        let Some(mut uring) = crate::support::require("io_uring", Uring::new(waker, &CompletionMode::ALL)) else {
            return;
        };
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let told = |uring: &mut Uring| std::iter::from_fn(|| uring.table.next(FdOwner::Link)).collect::<Vec<_>>();
        // Simulates a registration whose poll was rejected.
        let token = uring.table.insert(ours.as_raw_fd(), FdOwner::Link, 5);
        assert_eq!(dispatch_poll(&mut uring.table, token.0, -libc::ENOMEM, 0), Rearm::Later);
        uring.later.push(token.0);
        uring.later_at = Instant::now() + REARM_PAUSE;
        assert_eq!(told(&mut uring).len(), 1, "one event, so that the owner tries the descriptor");
        theirs.write_all(b"x").unwrap();
        let begun = Instant::now();
        uring.poll();
        assert!(told(&mut uring).is_empty() || begun.elapsed() >= REARM_PAUSE, "no event before the pause ends");
        let until = begun + Duration::from_secs(30);
        loop {
            // The timeout exceeds the pause, after which the block must end.
            uring.park(Duration::from_secs(60));
            if told(&mut uring).iter().any(|ready| ready.key == 5 && ready.readable) {
                break;
            }
            assert!(Instant::now() < until, "no event after the pause");
        }
        assert!(Instant::now() < until && uring.later.is_empty());
        // A poll that can never succeed is not armed again.
        assert_eq!(dispatch_poll(&mut uring.table, token.0, -libc::EBADF, 0), Rearm::No);
        uring.deregister(ours.as_fd());
    }
}
