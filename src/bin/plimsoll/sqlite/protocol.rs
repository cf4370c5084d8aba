//! The messages between the extension and the engine, on a Unix socket. The extension compiles this file, too.
//! ```text
//! version   u32
//! lengths   of the message and of the payload, each u32
//! message   MessagePack
//! payload   blocks
//! ```

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const VERSION: u32 = 1;

/// The unit in which the database's file is read and written, whatever the size of its pages.
pub(crate) const BLOCK_BYTES: usize = 4096;

pub(crate) type FileBlock = [u8; BLOCK_BYTES];

/// The most blocks in one [`SqlRequest::Write`].
pub(crate) const PART_BLOCKS: usize = 64;

/// A writer that is silent for this long loses its turn to a writer that waits.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(2);

const HEAD_BYTES: usize = size_of::<[u32; 3]>();
const FRAME_BYTES_MAX: usize = (PART_BLOCKS + 1) * size_of::<NumberedBlock>();
const FILES_MAX: usize = 2;

/// Waits until a socket may be ready. An error ends the transfer.
pub(crate) type SocketWait<'a> = &'a mut dyn FnMut(BorrowedFd<'_>, PollFlags) -> io::Result<()>;

#[derive(Clone, Copy, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
pub(crate) struct NumberedBlock {
    pub(crate) number: [u8; 4],
    pub(crate) bytes: FileBlock,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SqlRequest {
    /// Pins a snapshot. The reply brings the files, unless the extension has the files of this `opening`.
    Begin {
        opening: u64,
        may_be_stale: bool,
        wants_turn: bool,
    },
    /// Takes the turn to write, if it is free and the snapshot is current.
    Reserve,
    /// Reads a block that may have changed since the snapshot.
    Read {
        block: u32,
    },
    /// Passes written blocks in ascending order. The last part commits, and only that part has a reply.
    Write {
        len_bytes: u64,
        is_last: bool,
    },
    /// Gives up the turn, and perhaps the snapshot. Has no reply.
    End {
        keeps_snapshot: bool,
    },
    /// Keeps the turn. Has no reply.
    Alive,
    /// Asks whether the transaction of a turn has committed.
    Fate(WriteTurn),
    Leader,
    /// Moves the lead to this engine.
    Lead,
    /// Writes the present database into the file that comes with the request.
    Export,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SqlReply {
    /// Another writer has the turn. The real reply follows.
    Queued,
    Begun(SnapshotPlace, Option<WriteTurn>),
    Reserved(WriteTurn),
    Busy,
    Outdated,
    Follows,
    /// The block is the payload.
    Block,
    /// The snapshot is the state right after the commit, unless that has changed already.
    Committed(Option<SnapshotPlace>),
    Aborted(String),
    Undecided,
    /// The transaction is decided, but too long ago.
    Forgotten,
    Leader {
        own: u32,
        leader: Option<u32>,
        address: Option<String>,
    },
    Done,
    Failed(String),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotPlace {
    /// A random number that the engine draws whenever it opens or replaces its files.
    pub(crate) opening: u64,
    /// The number of transactions since then.
    pub(crate) version: u64,
    pub(crate) len_bytes: u64,
}

/// Identifies one attempt at a transaction, also for a later process of the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriteTurn {
    pub(crate) epoch: u32,
    pub(crate) token: u32,
    /// SQLite's change counter before the transaction.
    pub(crate) counter: u32,
}

/// Returns the socket of the SQLite engine, given the node's `engine.socket`.
pub(crate) fn socket_beside(engine_socket: &Path) -> PathBuf {
    engine_socket.with_added_extension("sql")
}

/// Waits for an event, at most for `time`. Returns whether the socket has the event, or is closed.
pub(crate) fn is_ready(socket: BorrowedFd<'_>, event: PollFlags, time: Duration) -> bool {
    let time = Timespec::try_from(time).ok();
    poll(&mut [PollFd::new(&socket, event)], time.as_ref()).is_ok_and(|ready| ready > 0)
}

pub(crate) fn send(
    socket: &UnixStream,
    message: &impl Serialize,
    payload: &[u8],
    files: &[BorrowedFd<'_>],
    wait: SocketWait<'_>,
) -> io::Result<()> {
    let message = rmp_serde::to_vec(message).map_err(io::Error::other)?;
    let head = [VERSION, message.len() as u32, payload.len() as u32];
    let mut parts = [bytemuck::bytes_of(&head), &message, payload].map(IoSlice::new);
    let mut rest = &mut parts[..];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(files));
    }
    while !rest.is_empty() {
        match sendmsg(socket, rest, &mut control, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
            Ok(sent_bytes) => {
                IoSlice::advance_slices(&mut rest, sent_bytes);
                control.clear();
            }
            Err(Errno::AGAIN) => wait(socket.as_fd(), PollFlags::OUT)?,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// The receiving end of a socket.
#[derive(Default)]
pub(crate) struct FrameInbox {
    bytes: Vec<u8>,
    filled: usize,
    /// The payload of the last message.
    payload: std::ops::Range<usize>,
    /// The files that have arrived.
    pub(crate) files: Vec<OwnedFd>,
}

impl FrameInbox {
    pub(crate) fn receive<T: DeserializeOwned>(&mut self, socket: &UnixStream, wait: SocketWait<'_>) -> io::Result<T> {
        let used = std::mem::take(&mut self.payload).end;
        self.bytes.copy_within(used..self.filled, 0);
        self.filled -= used;
        self.fill(HEAD_BYTES, socket, wait)?;
        let [version, message_bytes, payload_bytes] =
            bytemuck::pod_read_unaligned::<[u32; 3]>(&self.bytes[..HEAD_BYTES]);
        let message = HEAD_BYTES..HEAD_BYTES + message_bytes as usize;
        let end = message.end + payload_bytes as usize;
        if version != VERSION || end > FRAME_BYTES_MAX {
            let what = format!("the other side speaks version {version}, not {VERSION}");
            let what = format!("{what}; use the extension and the engine of one release");
            return Err(io::Error::new(ErrorKind::InvalidData, what));
        }
        self.fill(end, socket, wait)?;
        self.payload = message.end..end;
        rmp_serde::from_slice(&self.bytes[message]).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    }

    pub(crate) fn payload(&self) -> &[u8] {
        &self.bytes[self.payload.clone()]
    }

    fn fill(&mut self, len_bytes: usize, socket: &UnixStream, wait: SocketWait<'_>) -> io::Result<()> {
        self.bytes.resize(self.bytes.len().max(len_bytes).max(4 * BLOCK_BYTES), 0);
        while self.filled < len_bytes {
            wait(socket.as_fd(), PollFlags::IN)?;
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let mut room = [IoSliceMut::new(&mut self.bytes[self.filled..])];
            match recvmsg(socket, &mut room, &mut control, RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC) {
                Ok(received) if received.bytes == 0 => {
                    return Err(io::Error::new(ErrorKind::UnexpectedEof, "the connection was closed"));
                }
                Ok(received) => self.filled += received.bytes,
                Err(Errno::AGAIN) => {}
                Err(error) => return Err(error.into()),
            }
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(files) = message {
                    self.files = files.collect();
                }
            }
        }
        Ok(())
    }
}
