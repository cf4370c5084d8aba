//! Attaching to a node: in this process, or through its socket.

use std::ffi::OsStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::sockopt::Timeout;
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags,
    SocketType,
};

use super::AttachOptions;
use crate::os::fork;
use crate::os::reactor::Waker;
use crate::os::socket_holder::SocketHolder;
use crate::ring::attach::{AttachError, AttachPoint, AttachedRings};
use crate::ring::doorbell::Doorbell;
use crate::ring::transport::AttachGuard;
use crate::ring::{EngineEnd, shared};
use crate::wire::attach::{AttachHello, AttachRejection, NodeGreeting, PATH_BYTES_MAX, REPLY_BYTES, decode_reply};
use crate::wire::node_settings::SETTINGS_QUESTION;

/// Room for the settings, and for the longest addresses of all members.
const SETTINGS_BYTES_MAX: usize = 32 << 10;

/// The wire version of release 0.1.3. The library relies on all requests of that version.
const NODE_WIRE_MIN: u8 = 7;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) enum AttachTarget {
    /// A node in this process.
    Embedded(AttachPoint),
    /// A node in another process, which listens on this socket.
    Socket(PathBuf),
}

/// The connection to the lane of an attachment. Dropping it releases the rings.
#[derive(Debug)]
pub(super) enum LaneConnection {
    Embedded { waker: Waker, _guard: AttachGuard, checkpoints: PathBuf },
    Socket { socket: NodeSocket, event: OwnedFd, checkpoints: PathBuf, greeting: NodeGreeting },
}

/// The socket whose end tells the node that an attachment has ended.
#[derive(Debug)]
pub(super) enum NodeSocket {
    Own(OwnedFd),
    /// A thread holds the socket, so that it closes before a killed process has freed its memory.
    Held {
        _holder: SocketHolder,
    },
}

impl AttachTarget {
    pub(super) fn attach(&self, options: &AttachOptions) -> Result<(EngineEnd, LaneConnection), AttachError> {
        match self {
            AttachTarget::Embedded(attach_point) => {
                let AttachedRings { mut end, waker, guard } =
                    attach_point.attach(options.shard, options.session, options.sizes)?;
                if let Some((doorbell, _)) = attach_point.queue(options.shard).doorbell() {
                    end.use_doorbell(doorbell.clone());
                }
                let checkpoints = attach_point.checkpoints().to_owned();
                Ok((end, LaneConnection::Embedded { waker, _guard: guard, checkpoints }))
            }
            AttachTarget::Socket(path) => {
                let failed = |error| AttachError::System {
                    action: format!("cannot attach at {}; is a node with this engine.socket running?", path.display()),
                    error,
                };
                let (end, connection) =
                    attach_over_socket(path, options).map_err(failed)?.map_err(AttachError::Rejected)?;
                if connection.greeting().wire_version < NODE_WIRE_MIN {
                    return Err(AttachError::outdated_node(path));
                }
                Ok((end, connection))
            }
        }
    }
}

type AttachResult = Result<(EngineEnd, LaneConnection), AttachRejection>;

/// Asks a node for its [settings](crate::wire::node_settings). Returns the body of its answer.
pub(crate) fn ask_settings(path: &Path) -> Result<Vec<u8>, AttachError> {
    ask(path, SETTINGS_QUESTION)
}

/// Sends a question to a node. Returns the body of its answer.
pub(super) fn ask(path: &Path, question: &[u8]) -> Result<Vec<u8>, AttachError> {
    let failed = |error| AttachError::System { action: "is a node with this engine.socket running?".to_owned(), error };
    let (socket, deadline) = send_first(path, question).map_err(failed)?;
    let mut packet = vec![0; SETTINGS_BYTES_MAX];
    let receive = || net::recv(&socket, &mut packet[..], RecvFlags::empty());
    let (len_bytes, _) = call_until(deadline, &socket, Timeout::Recv, receive).map_err(failed)?;
    match decode_answer(&packet[..len_bytes]).map_err(failed)? {
        Ok(body) => Ok(body.to_vec()),
        // A node before 0.1.3 takes the question for a hello of another version.
        Err(AttachRejection::Version) => Err(AttachError::outdated_node(path)),
        Err(rejection) => Err(AttachError::Rejected(rejection)),
    }
}

/// Connects to a node, and sends a packet. Returns the socket, and the time by which the node must answer.
fn send_first(path: &Path, packet: &[u8]) -> io::Result<(OwnedFd, Instant)> {
    let socket =
        fork::own(|| net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None))?;
    let address = SocketAddrUnix::new(path)?;
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    call_until(deadline, &socket, Timeout::Send, || net::connect(&socket, &address))?;
    call_until(deadline, &socket, Timeout::Send, || net::send(&socket, packet, SendFlags::NOSIGNAL))?;
    Ok((socket, deadline))
}

fn decode_answer(packet: &[u8]) -> io::Result<Result<&[u8], AttachRejection>> {
    if packet.is_empty() {
        return Err(io::Error::new(io::ErrorKind::ConnectionReset, "the node has closed the socket without an answer"));
    }
    decode_reply(packet).map_err(|malformed| io::Error::other(format!("invalid answer from the node: {malformed}")))
}

fn attach_over_socket(path: &Path, options: &AttachOptions) -> io::Result<AttachResult> {
    let hello = AttachHello {
        cluster: options.cluster,
        shard: options.shard,
        session: options.session,
        submit_bytes: options.sizes.submit_bytes as u64,
        completion_bytes: options.sizes.completion_bytes as u64,
    };
    let (socket, deadline) = send_first(path, &hello.encode())?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut packet = [0; REPLY_BYTES + PATH_BYTES_MAX];
    let mut parts = [io::IoSliceMut::new(&mut packet)];
    let receive = || net::recvmsg(&socket, &mut parts, &mut control, RecvFlags::CMSG_CLOEXEC);
    let received = call_until(deadline, &socket, Timeout::Recv, receive)?;
    let checkpoints = match decode_answer(&packet[..received.bytes])? {
        Ok(path) => PathBuf::from(OsStr::from_bytes(path)),
        Err(rejection) => return Ok(Err(rejection)),
    };
    let greeting = NodeGreeting::of_welcome(&packet);
    let mut descriptors = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    let mut descriptors = descriptors.next().into_iter().flatten();
    let (Some(memory), Some(event)) = (descriptors.next(), descriptors.next()) else {
        return Err(io::Error::other("the node's welcome lacks its descriptors"));
    };
    let event = fork::own(|| io::Result::Ok(event))?;
    let mut end = EngineEnd::from_memory(shared::open_for(options.session, &memory, options.sizes)?);
    // A lane has no doorbell if its system had no memory or descriptor for one.
    if let Some(doorbell) = descriptors.next() {
        end.use_doorbell(Doorbell::new(shared::open(&doorbell, Doorbell::SIZES)?));
    }
    Ok(Ok((end, LaneConnection::Socket { socket: NodeSocket::Own(socket), event, checkpoints, greeting })))
}

/// Makes a blocking call on a socket, and repeats it with the remaining time after a signal. The kernel never restarts
/// a call that has a timeout.
fn call_until<T>(
    deadline: Instant,
    socket: &OwnedFd,
    direction: Timeout,
    mut call: impl FnMut() -> Result<T, Errno>,
) -> io::Result<T> {
    loop {
        // A process that was stopped beyond the deadline still takes an answer that has arrived.
        let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_micros(1));
        net::sockopt::set_socket_timeout(socket, direction, Some(left))?;
        match call() {
            Err(Errno::INTR) if Instant::now() < deadline => {}
            Err(Errno::INTR | Errno::AGAIN) => {
                return Err(io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {ANSWER_TIMEOUT:?}")));
            }
            result => return Ok(result?),
        }
    }
}

impl LaneConnection {
    pub(super) fn wake(&self) {
        match self {
            LaneConnection::Embedded { waker, .. } => waker.wake(),
            LaneConnection::Socket { event, .. } => {
                // Only a full counter could fail the write, and then the event is already readable.
                while rustix::io::write(event, &1_u64.to_ne_bytes()) == Err(rustix::io::Errno::INTR) {}
            }
        }
    }

    pub(super) fn checkpoints(&self) -> &Path {
        let (LaneConnection::Embedded { checkpoints, .. } | LaneConnection::Socket { checkpoints, .. }) = self;
        checkpoints
    }

    /// Returns the node's statement about itself. A node in this process states no history, because it cannot be
    /// replaced.
    pub(super) fn greeting(&self) -> NodeGreeting {
        match self {
            LaneConnection::Embedded { .. } => NodeGreeting::new(None),
            LaneConnection::Socket { greeting, .. } => *greeting,
        }
    }

    /// Moves the socket to a thread of its own. [`LaneConnection::is_hung_up`] notices nothing afterwards.
    pub(super) fn move_to_holder(&mut self) -> io::Result<()> {
        if let LaneConnection::Socket { socket, .. } = self
            && let NodeSocket::Own(own) = socket
        {
            let holder = SocketHolder::start(|_| {})?;
            holder.hold(&*own, 0)?;
            *socket = NodeSocket::Held { _holder: holder };
        }
        Ok(())
    }

    /// Whether the node's process has ended. The node sends nothing more, so anything readable on the socket is its
    /// end.
    pub(super) fn is_hung_up(&self) -> bool {
        let LaneConnection::Socket { socket: NodeSocket::Own(socket), .. } = self else { return false };
        let mut byte = [0; 1];
        !matches!(
            net::recv(socket, &mut byte, RecvFlags::DONTWAIT | RecvFlags::PEEK),
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR)
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::fd::AsFd as _;
    use std::thread::JoinHandle;

    use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage};

    use super::*;
    use crate::types::{ClusterId, ShardId};
    use crate::wire::attach::encode_reply;

    const UPGRADE_PATH: &str = "the node runs a release before 0.1.3; upgrade the node to 0.1.3, then to this release";

    fn options() -> AttachOptions {
        AttachOptions::new(ClusterId(1), ShardId(0), 1)
    }

    /// Starts a thread that accepts one connection, receives its first packet, and calls `answer`.
    fn mock_node(path: &Path, answer: impl FnOnce(&OwnedFd) + Send + 'static) -> JoinHandle<()> {
        let listener = net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).unwrap();
        net::bind(&listener, &SocketAddrUnix::new(path).unwrap()).unwrap();
        net::listen(&listener, 1).unwrap();
        std::thread::spawn(move || {
            let socket = net::accept(&listener).unwrap();
            net::recv(&socket, &mut [0; 256], RecvFlags::empty()).unwrap();
            answer(&socket);
        })
    }

    /// Attaches to a node whose welcome states this wire version.
    fn attach_to_version(wire_version: u8) -> Result<(), AttachError> {
        let directory = crate::support::temp_dir();
        let path = directory.path().join("socket");
        let node = mock_node(&path, move |socket| {
            let (_, memory) = shared::create(options().sizes).unwrap();
            let descriptors = [memory.as_fd(), socket.as_fd()];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            assert!(control.push(SendAncillaryMessage::ScmRights(&descriptors)));
            let welcome = NodeGreeting { wire_version, history: 0 }.encode();
            net::sendmsg(socket, &[io::IoSlice::new(&welcome)], &mut control, SendFlags::empty()).unwrap();
        });
        let attached = AttachTarget::Socket(path).attach(&options());
        node.join().unwrap();
        attached.map(drop)
    }

    #[test]
    fn socket_that_closes_is_no_invalid_answer() {
        let directory = crate::support::temp_dir();
        let path = directory.path().join("socket");
        let node = mock_node(&path, |socket| net::shutdown(socket, net::Shutdown::Both).unwrap());
        let error = attach_over_socket(&path, &options()).err().unwrap();
        assert_eq!(error.to_string(), "the node has closed the socket without an answer");
        node.join().unwrap();
    }

    #[test]
    fn attach_to_an_outdated_node_names_the_upgrade_path() {
        for wire_version in [0, 6] {
            let error = attach_to_version(wire_version).unwrap_err();
            assert!(error.is_outdated_node() && error.to_string().ends_with(UPGRADE_PATH), "{error}");
        }
        attach_to_version(7).unwrap();
    }

    #[test]
    fn question_to_an_outdated_node_names_the_upgrade_path() {
        let directory = crate::support::temp_dir();
        let path = directory.path().join("socket");
        let node = mock_node(&path, |socket| {
            net::send(socket, &encode_reply(Err(AttachRejection::Version)), SendFlags::empty()).unwrap();
        });
        let error = ask_settings(&path).unwrap_err();
        assert!(error.is_outdated_node() && error.to_string().ends_with(UPGRADE_PATH), "{error}");
        node.join().unwrap();
    }
}
