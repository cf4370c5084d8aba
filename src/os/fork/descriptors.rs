//! Marks the library's descriptors, and replaces them in a forked child.
//!
//! The mark is the open file's signal for `O_ASYNC`, which the library does not use. The kernel forgets it with the
//! file, so a close needs no bookkeeping, and a number that the program reuses has no mark.
#![allow(unsafe_code, reason = "rustix lacks F_SETSIG, and the child replaces descriptors that other values own")]

use core::sync::atomic::{AtomicI32, Ordering};
use std::io;
use std::os::fd::{AsRawFd, RawFd};

use super::gate::ResourceOpening;

/// Commands of `fcntl`, from asm-generic/fcntl.h.
const F_SETSIG: libc::c_int = 10;
const F_GETSIG: libc::c_int = 11;

/// A signal that the C library reserves for itself, so no program chooses it for a file.
const MARK: libc::c_int = 32;

/// The highest number that a marked descriptor has had.
static HIGHEST: AtomicI32 = AtomicI32::new(-1);

/// Opens a descriptor that a forked child does not keep. Forks wait for `open`, so it must not wait for a peer or lock.
pub(crate) fn own<T: AsRawFd, E: Into<io::Error>>(open: impl FnOnce() -> Result<T, E>) -> io::Result<T> {
    let _opening = ResourceOpening::begin();
    let opened = open().map_err(Into::into)?;
    mark(opened.as_raw_fd())?;
    Ok(opened)
}

/// Accepts a connection that a forked child does not keep. `accept` must not block.
pub(crate) fn own_accepted<T: AsRawFd, A>(accept: impl FnOnce() -> io::Result<(T, A)>) -> io::Result<(T, A)> {
    let _opening = ResourceOpening::begin();
    let (socket, address) = accept()?;
    mark(socket.as_raw_fd())?;
    Ok((socket, address))
}

/// Waits for a connection that a forked child does not keep.
#[cfg(feature = "node")]
pub(crate) async fn poll_accepted(
    listener: &tokio::net::TcpListener,
) -> io::Result<(tokio::net::TcpStream, std::net::SocketAddr)> {
    let poll = |context: &mut core::task::Context<'_>| {
        let _opening = ResourceOpening::begin();
        let (socket, address) = core::task::ready!(listener.poll_accept(context))?;
        core::task::Poll::Ready(mark(socket.as_raw_fd()).map(|()| (socket, address)))
    };
    core::future::poll_fn(poll).await
}

fn mark(descriptor: RawFd) -> io::Result<()> {
    HIGHEST.fetch_max(descriptor, Ordering::Relaxed);
    // SAFETY: the command takes a number, and has no effect on a file without `O_ASYNC`.
    if !cfg!(miri) && unsafe { libc::fcntl(descriptor, F_SETSIG, MARK) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Replaces each marked descriptor with an unconnected socket. Reads and writes fail on it, and `poll` reports a
/// hang-up. Only for the handler in the child.
pub(super) fn replace_all() {
    let mut placeholder = None;
    for descriptor in 0..=HIGHEST.swap(-1, Ordering::Relaxed) {
        // SAFETY: the command only reads, and fails for a number that is not open.
        if unsafe { libc::fcntl(descriptor, F_GETSIG) } != MARK {
            continue;
        }
        match placeholder {
            // SAFETY: the number stays open for its owner.
            Some(placeholder) => _ = unsafe { libc::dup3(placeholder, descriptor, libc::O_CLOEXEC) },
            None => placeholder = replace_with_new_socket(descriptor),
        }
    }
}

/// Returns `descriptor`, unless the system provides no socket. The descriptor is then closed.
fn replace_with_new_socket(descriptor: RawFd) -> Option<RawFd> {
    // SAFETY: the child has one thread, so nothing takes the number before it is open again. Closing comes first
    // because the table may be full.
    unsafe {
        libc::close(descriptor);
        let socket = libc::socket(libc::AF_UNIX, libc::SOCK_STREAM | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK, 0);
        if socket >= 0 && socket != descriptor {
            libc::dup3(socket, descriptor, libc::O_CLOEXEC);
            libc::close(socket);
        }
        (socket >= 0).then_some(descriptor)
    }
}
