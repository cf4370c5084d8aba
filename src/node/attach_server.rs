//! The thread that attaches engines of other processes. It reads their requests, passes them the rings' memory and the
//! lane's eventfd, and keeps their sockets. A closed socket means that the engine has ended.
//!
//! The thread is not on the path of a submit and is not pinned to a core. The kernel needs long to map large rings, so
//! each attachment is set up on a thread of its own.

use std::collections::BTreeSet;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::sys::socket::sockopt::PeerCredentials;
use nix::sys::socket::{UnixCredentials, getsockopt};
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::fs::{Mode, Timespec};
use rustix::io::Errno;
use rustix::net::{
    self, AddressFamily, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags,
    SocketType,
};

use super::roster::Roster;
use super::settings::encode_settings;
use super::store::identity::{DataDir, SharedPeerRecords};
use crate::config::Config;
use crate::lane::EngineEvent;
use crate::limits::{ATTACHMENTS_MAX, EARLIER_REPLAY_SESSION, TAKEOVER_REPLAY_SESSION};
use crate::logging::{Level, log};
use crate::os::affinity::parse_list;
use crate::os::fork;
use crate::ring::attach::AttachPoint;
use crate::ring::transport::{AttachGuard, AttachQueue, RingUser};
use crate::ring::{LaneEnd, RingSizes, shared};
use crate::types::{ClusterLevel, LaneId, StoreId};
use crate::wire::attach::{AttachHello, AttachRejection, DIRECTORY_QUESTION, HELLO_BYTES, NodeGreeting, encode_reply};
use crate::wire::node_settings::SETTINGS_QUESTION;

/// Time limit for the hello of a new connection.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause after the system provided no descriptor. Without it, waiting connections would keep the thread busy.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of connections without a hello. One more closes the oldest.
const PENDING_HELLOS_MAX: usize = 64;

/// Descriptors that clients leave free, so that engines can attach.
pub(super) const DESCRIPTORS_RESERVED: usize = 2 * PENDING_HELLOS_MAX;

const BACKLOG: i32 = 64;

/// The listening socket, bound before the node changes anything.
#[derive(Debug)]
pub(super) struct AttachListener {
    socket: OwnedFd,
    path: PathBuf,
    /// Users whose engines may attach. Empty: all that the socket's permissions allow.
    uids: Vec<u32>,
}

/// Attaches engines over a socket. Dropping it ends the thread and all these attachments.
#[derive(Debug)]
pub(super) struct AttachServer {
    stop: OwnedFd,
    thread: Option<JoinHandle<()>>,
    path: PathBuf,
}

struct AttachConnection {
    socket: Arc<OwnedFd>,
    /// The engine's process.
    process: UnixCredentials,
    connected_at: Instant,
    /// Set once the hello has arrived, and filled once the engine is attached. Dropping it detaches the engine.
    guard: Option<Arc<OnceLock<AttachGuard>>>,
}

/// Creates the attach point of a node, with a queue for each lane.
pub(super) fn attach_point(config: &Config, queues: &[AttachQueue], ring_bytes_max: usize) -> AttachPoint {
    let numa_node = |lane| numa_node_of("/sys/devices/system/node".as_ref(), config.core_of(LaneId(lane))?);
    AttachPoint::new(config.cluster_id(), config.shards, queues.to_vec(), ring_bytes_max, config.checkpoints())
        .with_bundles(config.engine.bundles)
        .with_numa_nodes((0..config.lanes).map(numa_node))
}

/// Returns the NUMA node of a core, from the kernel's directory of nodes. `None` on a machine with one node.
fn numa_node_of(directory: &Path, core: usize) -> Option<usize> {
    let list = |name: &str| parse_list(&std::fs::read_to_string(directory.join(name)).unwrap_or_default());
    let nodes = Some(list("online")).filter(|nodes| nodes.len() > 1)?;
    nodes.into_iter().find(|node| list(&format!("node{node}/cpulist")).contains(&core))
}

impl AttachListener {
    /// Listens at `path`, with access for this user and group only. Replaces a socket that no process listens on.
    /// `uids` narrows the access further, unless it is empty.
    pub(super) fn bind(path: &Path, uids: &[u32]) -> io::Result<AttachListener> {
        let address = SocketAddrUnix::new(path)?;
        let socket = seqpacket_socket()?;
        if net::connect(&socket, &address).is_ok() {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, "another process listens on it"));
        }
        let is_socket =
            rustix::fs::lstat(path).is_ok_and(|stat| rustix::fs::FileType::from_raw_mode(stat.st_mode).is_socket());
        if is_socket {
            std::fs::remove_file(path)?;
        }
        let socket = seqpacket_socket()?;
        net::bind(&socket, &address)?;
        rustix::fs::chmod(path, Mode::RUSR | Mode::WUSR | Mode::RGRP | Mode::WGRP)?;
        net::listen(&socket, BACKLOG)?;
        Ok(AttachListener { socket, path: path.to_owned(), uids: uids.to_vec() })
    }

    pub(super) fn serve(
        self,
        attach_point: AttachPoint,
        data_dir: &DataDir,
        roster: &Arc<Roster>,
    ) -> io::Result<AttachServer> {
        let stop = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let attach_loop = AttachLoop {
            attach_point,
            shared: data_dir.peers.clone(),
            store: data_dir.store,
            roster: Arc::clone(roster),
            uids: self.uids,
            reported_uids: BTreeSet::new(),
            listener: self.socket,
            stop: stop.try_clone()?,
            connections: Vec::new(),
            accept_after: None,
            is_accept_failing: false,
        };
        let thread = crate::os::thread::spawn("attach-server", move || attach_loop.run())?;
        Ok(AttachServer { stop, thread: Some(thread), path: self.path })
    }
}

fn seqpacket_socket() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    fork::own(|| net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None))
}

impl Drop for AttachServer {
    fn drop(&mut self) {
        // Removed while the socket still listens. Afterwards the path may belong to the next node.
        let _ = std::fs::remove_file(&self.path);
        let _ = rustix::io::write(&self.stop, &1_u64.to_ne_bytes());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct AttachLoop {
    attach_point: AttachPoint,
    shared: SharedPeerRecords,
    store: StoreId,
    roster: Arc<Roster>,
    uids: Vec<u32>,
    /// Users for which the log says that they may not attach.
    reported_uids: BTreeSet<u32>,
    listener: OwnedFd,
    stop: OwnedFd,
    connections: Vec<AttachConnection>,
    /// The listener is not polled before this time.
    accept_after: Option<Instant>,
    /// An engine is waiting because the system provided no descriptor. The log says so.
    is_accept_failing: bool,
}

impl AttachLoop {
    fn run(mut self) {
        loop {
            let ready = self.wait();
            if ready[0] {
                return;
            }
            // Backwards, so that a removal moves only connections that were already handled.
            for at in (0..self.connections.len()).rev() {
                let is_late = self.connections[at].guard.is_none()
                    && self.connections[at].connected_at.elapsed() >= HELLO_TIMEOUT;
                if is_late || (ready[2 + at] && !self.handle_ready(at)) {
                    self.connections.swap_remove(at);
                }
            }
            if ready[1] {
                self.accept();
            }
        }
    }

    /// Waits for events. Returns which descriptors are ready: the stop event, the listener, then the connections.
    fn wait(&mut self) -> Vec<bool> {
        let now = Instant::now();
        self.accept_after = self.accept_after.filter(|&until| until > now);
        let for_listener = if self.accept_after.is_some() { PollFlags::empty() } else { PollFlags::IN };
        let mut polled =
            vec![PollFd::new(&self.stop, PollFlags::IN), PollFd::from_borrowed_fd(self.listener.as_fd(), for_listener)];
        polled.extend(self.connections.iter().map(|connection| PollFd::new(&connection.socket, PollFlags::IN)));
        let is_awaited = self.connections.iter().any(|connection| connection.guard.is_none());
        let timeout = match self.accept_after {
            Some(until) => Some(until - now),
            None => is_awaited.then_some(HELLO_TIMEOUT),
        };
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let outcome = poll(&mut polled, timeout.as_ref());
        let ready = polled.iter().map(|polled| outcome.is_ok() && !polled.revents().is_empty()).collect();
        if let Err(error) = outcome
            && error != Errno::INTR
        {
            // The system is short of memory.
            self.pause_accept(error);
            std::thread::park_timeout(ACCEPT_PAUSE);
        }
        ready
    }

    fn accept(&mut self) {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let connections_max = self.attach_point.lanes() * ATTACHMENTS_MAX + PENDING_HELLOS_MAX;
        loop {
            let accepted = fork::own(|| net::accept_with(&self.listener, flags));
            match accepted.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO)) {
                Ok(socket) if self.connections.len() < connections_max => {
                    let Ok(process) = getsockopt(&socket, PeerCredentials) else { continue };
                    self.limit_pending_hellos();
                    let (socket, connected_at) = (Arc::new(socket), Instant::now());
                    self.connections.push(AttachConnection { socket, process, connected_at, guard: None });
                }
                // The limit of connections is reached, so the engine is rejected.
                Ok(_) => return,
                Err(Errno::INTR | Errno::CONNABORTED) => return,
                Err(Errno::AGAIN) => return self.is_accept_failing = false,
                Err(error) => return self.pause_accept(error),
            }
        }
    }

    /// Whether engines of this user may attach. Logs the first attempt of a user who may not.
    fn is_allowed(&mut self, uid: u32) -> bool {
        let is_allowed = self.uids.is_empty() || self.uids.contains(&uid);
        if !is_allowed && self.reported_uids.insert(uid) {
            log(Level::Warning, format_args!("rejected an engine: engine.users lacks its user {uid}"));
        }
        is_allowed
    }

    /// Makes room for one more connection without a hello, by closing the oldest one.
    fn limit_pending_hellos(&mut self) {
        loop {
            let unheard = (0..self.connections.len()).filter(|&at| self.connections[at].guard.is_none());
            if unheard.clone().count() < PENDING_HELLOS_MAX {
                return;
            }
            let Some(oldest) = unheard.min_by_key(|&at| self.connections[at].connected_at) else { return };
            // Its hello may have just arrived.
            if !self.handle_ready(oldest) || self.connections[oldest].guard.is_none() {
                self.connections.swap_remove(oldest);
            }
        }
    }

    /// Pauses after the system ran out of descriptors or memory. Waiting engines stay connected.
    fn pause_accept(&mut self, error: Errno) {
        self.accept_after = Some(Instant::now() + ACCEPT_PAUSE);
        if !std::mem::replace(&mut self.is_accept_failing, true) {
            log(
                Level::Warning,
                format_args!(
                    "an engine waits to attach, because the system has no descriptors: {error}; raise the limit of open \
                     files"
                ),
            );
        }
    }

    /// Handles a readable or closed socket. Returns false if the connection has ended.
    fn handle_ready(&mut self, at: usize) -> bool {
        let connection = &mut self.connections[at];
        let mut packet = [0; HELLO_BYTES + 1];
        let len_bytes = match net::recv(&connection.socket, &mut packet, RecvFlags::DONTWAIT) {
            Ok((len_bytes, _)) => len_bytes,
            Err(Errno::AGAIN | Errno::INTR) => return true,
            Err(_) => return false,
        };
        // An attached engine sends nothing more, so anything readable is its end.
        if len_bytes == 0 || connection.guard.is_some() {
            return false;
        }
        let (socket, process) = (Arc::clone(&connection.socket), connection.process);
        if !self.is_allowed(process.uid()) {
            reject(&socket, AttachRejection::User { uid: process.uid() });
            return false;
        }
        if &packet[..len_bytes] == SETTINGS_QUESTION {
            // An engine that gets no answer asks again.
            let _ = net::send(&socket, &encode_settings(&self.roster.config()), SendFlags::NOSIGNAL);
            return false;
        }
        if &packet[..len_bytes] == DIRECTORY_QUESTION {
            let answer = [&encode_reply(Ok(()))[..], &self.store.0.to_ne_bytes()].concat();
            let _ = net::send(&socket, &answer, SendFlags::NOSIGNAL);
            return false;
        }
        let guard = Arc::new(OnceLock::new());
        self.connections[at].guard = Some(Arc::clone(&guard));
        let attach_point = self.attach_point.clone();
        let shared = self.shared.clone();
        let attach = move || match attach_engine(&attach_point, &shared, process, &socket, &packet[..len_bytes]) {
            // If the engine has closed its socket meanwhile, this drops the last reference and detaches it.
            Ok(attached) => drop(guard.set(attached)),
            Err(rejection) => reject(&socket, rejection),
        };
        // Without a thread the connection closes, and the engine retries.
        crate::os::thread::spawn("attach", attach).is_ok()
    }
}

/// Answers an engine that may not attach, and ends the connection.
fn reject(socket: &OwnedFd, rejection: AttachRejection) {
    let _ = net::send(socket, &encode_reply(Err(rejection)), SendFlags::NOSIGNAL);
    let _ = net::shutdown(socket, net::Shutdown::Both);
}

/// Handles a hello: creates the rings and sends them to the engine.
fn attach_engine(
    attach_point: &AttachPoint,
    shared: &SharedPeerRecords,
    process: UnixCredentials,
    socket: &OwnedFd,
    packet: &[u8],
) -> Result<AttachGuard, AttachRejection> {
    let hello = AttachHello::decode(packet).map_err(|_| AttachRejection::Version)?;
    if hello.cluster != attach_point.cluster() {
        return Err(AttachRejection::Cluster { found: attach_point.cluster() });
    }
    check_library(shared, hello.session)?;
    let greeting = NodeGreeting::new(shared.founding.origin().settled().founding);
    let size = |bytes: u64| usize::try_from(bytes).unwrap_or(0);
    let sizes = RingSizes { submit_bytes: size(hello.submit_bytes), completion_bytes: size(hello.completion_bytes) };
    let lock = attach_point.lock_session(hello.shard, hello.session, sizes)?;
    let failed = |what: &str, error: io::Error| {
        log(Level::Warning, format_args!("cannot attach an engine: {what}: {error}"));
        AttachRejection::System
    };
    let created = shared::create_for(hello.session, sizes, attach_point.numa_node(hello.shard));
    let (region, memory) = created.map_err(|error| failed("memory", error))?;
    let queue = attach_point.queue(hello.shard);
    let event = queue.waker().descriptor().map_err(|error| failed("the lane's eventfd", error))?;
    // A process of another container has the id 0 here.
    let (pid, uid) = (process.pid(), process.uid());
    let name = format!("session {:#x} at shard {}, process {pid} of user {uid}", hello.session, hello.shard);
    let guard = attach_point.enqueue(hello.shard, LaneEnd::from_memory(region), RingUser::Engine, name, lock)?;
    let checkpoints = attach_point.checkpoints().as_os_str();
    let mut descriptors = vec![memory.as_fd(), event.as_fd()];
    descriptors.extend(queue.doorbell().map(|(_, memory)| memory.as_fd()));
    send_welcome(socket, greeting, checkpoints.as_encoded_bytes(), &descriptors)
        .map_err(|error| failed("the socket", error))?;
    Ok(guard)
}

/// Keeps a takeover of the last release from the log, once the level has risen. The takeover then fails at its start,
/// whereas it would ignore a refused lease.
fn check_library(shared: &SharedPeerRecords, session: u64) -> Result<(), AttachRejection> {
    if session == TAKEOVER_REPLAY_SESSION {
        shared.has_refused_engine.store(false);
    } else if session == EARLIER_REPLAY_SESSION && shared.founding.level().cluster == ClusterLevel::Own {
        if !shared.has_refused_engine.swap(true) {
            log(Level::Error, format_args!("{}", EngineEvent::Refused));
        }
        return Err(AttachRejection::Version);
    }
    Ok(())
}

fn send_welcome(
    socket: &OwnedFd,
    greeting: NodeGreeting,
    checkpoints: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::Error::other("no room for descriptors"));
    }
    let welcome = greeting.encode();
    net::sendmsg(
        socket,
        &[io::IoSlice::new(&welcome), io::IoSlice::new(checkpoints)],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn core_has_a_numa_node_only_among_several() {
        let directory = crate::support::temp_dir();
        let path = directory.path();
        for (node, cores) in [("node0", "0-1,4\n"), ("node2", "2-3\n")] {
            std::fs::create_dir(path.join(node)).unwrap();
            std::fs::write(path.join(node).join("cpulist"), cores).unwrap();
        }
        for (online, expected) in [("0\n", [None; 3]), ("0,2\n", [Some(2), Some(0), None])] {
            std::fs::write(path.join("online"), online).unwrap();
            assert_eq!([3, 4, 5].map(|core| numa_node_of(path, core)), expected);
        }
    }
}
