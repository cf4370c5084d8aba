//! The socket of one connection to the engine.

use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};

use crate::busy::BusyHandler;
use crate::protocol::{self, FrameInbox, SILENCE_MAX, SqlReply, SqlRequest};

pub(crate) struct EngineLink {
    line: Arc<SharedLine>,
    pub(crate) inbox: FrameInbox,
    /// A child after a fork must not use the socket.
    process: u32,
}

struct SharedLine {
    socket: UnixStream,
    /// Its lock also keeps the messages apart.
    pulse: Mutex<WriterPulse>,
}

/// A thread tells the engine that a writer is alive, while SQLite or the program computes.
#[derive(Default)]
struct WriterPulse {
    is_wanted: bool,
    has_thread: bool,
}

/// How long a call waits for the engine: for the busy timeout, and at least for this time.
#[derive(Clone, Copy)]
pub(crate) struct CallPatience {
    pub(crate) busy: BusyHandler,
    pub(crate) least: Duration,
}

impl EngineLink {
    /// Never blocks, even if a frozen engine's backlog is full.
    pub(crate) fn connect(path: &Path) -> io::Result<EngineLink> {
        let socket =
            socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
        connect(&socket, &SocketAddrUnix::new(path)?)?;
        let line = Arc::new(SharedLine { socket: socket.into(), pulse: Mutex::default() });
        Ok(EngineLink { line, inbox: FrameInbox::default(), process: std::process::id() })
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.process != std::process::id()
    }

    pub(crate) fn send(&self, request: &SqlRequest, payload: &[u8], patience: CallPatience) -> io::Result<()> {
        let end = Instant::now() + patience.least;
        let mut pulse = self.line.lock();
        pulse.is_wanted &= !matches!(request, SqlRequest::End { .. } | SqlRequest::Write { is_last: true, .. });
        protocol::send(&self.line.socket, request, payload, &[], &mut |socket, event| {
            patience.busy.wait(socket, event, end)
        })
    }

    pub(crate) fn receive(&mut self, patience: CallPatience) -> io::Result<SqlReply> {
        let end = Instant::now() + patience.least;
        match self.inbox.receive(&self.line.socket, &mut |socket, event| patience.busy.wait(socket, event, end))? {
            SqlReply::Failed(why) => Err(io::Error::other(why)),
            reply => Ok(reply),
        }
    }

    /// Keeps the turn until the transaction ends. Without a thread, only a long transaction can lose its turn.
    pub(crate) fn keep_turn(&self) {
        let mut pulse = self.line.lock();
        pulse.is_wanted = true;
        if !pulse.has_thread {
            let line = Arc::downgrade(&self.line);
            let thread = std::thread::Builder::new().name("plimsoll-writer".to_owned());
            pulse.has_thread = thread.spawn(move || beat(&line)).is_ok();
        }
    }
}

/// A forked child may have a copy of the descriptor, which would keep the connection open.
impl Drop for EngineLink {
    fn drop(&mut self) {
        if !self.is_inherited() {
            let _ = self.line.socket.shutdown(std::net::Shutdown::Both);
        }
    }
}

impl SharedLine {
    fn lock(&self) -> MutexGuard<'_, WriterPulse> {
        self.pulse.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn beat(line: &Weak<SharedLine>) {
    loop {
        std::thread::park_timeout(SILENCE_MAX / 8);
        let Some(line) = line.upgrade() else { return };
        let mut pulse = line.lock();
        pulse.has_thread = pulse.is_wanted;
        if !pulse.is_wanted {
            return;
        }
        // The kernel sends so few bytes whole or not at all.
        let _ =
            protocol::send(&line.socket, &SqlRequest::Alive, &[], &[], &mut |_, _| Err(ErrorKind::WouldBlock.into()));
    }
}
