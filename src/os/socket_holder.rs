//! A thread that holds sockets in a table of descriptors of its own.
//!
//! The thread must use no descriptor of the process, because the same number means another file in its table. It
//! therefore blocks all signals, whose handlers may write to a pipe, and calls nothing but the kernel and a channel.
#![allow(unsafe_code, reason = "no safe interface gives a thread its own table of descriptors")]

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::sync::mpsc::channel;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, Shutdown, SocketFlags, SocketType, sockopt,
};

use crate::os::fork;

/// Handle of the thread. Dropping it ends the thread, which closes its sockets in order.
#[derive(Debug)]
pub(crate) struct SocketHolder {
    control: OwnedFd,
}

impl SocketHolder {
    /// Starts the thread. It calls `on_end` with the token of each socket that the other end or the network has closed.
    pub(crate) fn start(on_end: impl Fn(u64) + Send + 'static) -> io::Result<SocketHolder> {
        let (control, theirs) =
            net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let control = fork::own(|| io::Result::Ok(control))?;
        let number = theirs.as_raw_fd();
        let (report, started) = channel();
        crate::os::thread::spawn("lifeline-holder", move || match keep_only(number) {
            Ok(control) => {
                let _ = report.send(Ok(()));
                run(&control, on_end);
            }
            Err(error) => drop(report.send(Err(error))),
        })?;
        // `theirs` stays open until the thread has its copy.
        started.recv().map_err(io::Error::other)??;
        Ok(SocketHolder { control })
    }

    /// Moves a socket to the thread, which makes its close an orderly one.
    pub(crate) fn hold(&self, socket: impl AsFd, token: u64) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        let descriptors = [socket.as_fd()];
        ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
        net::sendmsg(&self.control, &[IoSlice::new(&token.to_ne_bytes())], &mut ancillary, SendFlags::NOSIGNAL)?;
        Ok(())
    }
}

impl Drop for SocketHolder {
    fn drop(&mut self) {
        // Closing is not enough if a child process has inherited the descriptor.
        let _ = net::shutdown(&self.control, Shutdown::Both);
    }
}

/// Gives the calling thread a table of descriptors with only a copy of `kept`. Needs Linux 5.9.
fn keep_only(kept: RawFd) -> io::Result<OwnedFd> {
    let mut signals = MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: `sigfillset` initializes the set before `pthread_sigmask` reads it.
    unsafe {
        libc::sigfillset(signals.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_BLOCK, signals.as_ptr(), std::ptr::null_mut());
    }
    let number = kept.unsigned_abs();
    close_copies(number + 1, u32::MAX)?;
    if number > 0 {
        close_copies(0, number - 1)?;
    }
    // SAFETY: the caller's descriptor was open when the table was copied, and nothing else owns the copy.
    Ok(unsafe { OwnedFd::from_raw_fd(kept) })
}

/// Copies the table of descriptors if other threads share it, and closes a range in the calling thread's table.
fn close_copies(first: u32, last: u32) -> io::Result<()> {
    // SAFETY: with this flag, no descriptor of another thread is closed. The calling thread uses none in the range.
    let result = unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_UNSHARE) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Holds the sockets that arrive on `control`, until that is closed.
fn run(control: &OwnedFd, on_end: impl Fn(u64)) {
    let mut held: Vec<(u64, OwnedFd)> = Vec::new();
    loop {
        let sockets = held.iter().map(|(_, socket)| socket).chain([control]);
        let mut watched: Vec<PollFd<'_>> = sockets.map(|socket| PollFd::new(socket, PollFlags::IN)).collect();
        // An error must not end the thread, because closing its sockets would report this node as ended.
        let _ = poll(&mut watched, None);
        match watched.iter().position(|socket| !socket.revents().is_empty()) {
            Some(at) if at < held.len() => {
                let (token, socket) = held.swap_remove(at);
                let _ = sockopt::set_socket_linger(&socket, Some(std::time::Duration::ZERO));
                on_end(token);
            }
            Some(_) => match receive(control) {
                Ok((token, Some(socket))) => {
                    let _ = sockopt::set_socket_linger(&socket, None);
                    held.push((token, socket));
                }
                // The table had no room for the descriptor.
                Ok((token, None)) => on_end(token),
                Err(Errno::PIPE | Errno::CONNRESET) => return,
                Err(_) => {}
            },
            None => {}
        }
    }
}

/// Receives a token and its socket. Fails with [`Errno::PIPE`] after the last one.
fn receive(control: &OwnedFd) -> Result<(u64, Option<OwnedFd>), Errno> {
    let mut token = [0; 8];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let received = net::recvmsg(control, &mut [IoSliceMut::new(&mut token)], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
    if received.bytes == 0 {
        return Err(Errno::PIPE);
    }
    let socket = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    Ok((u64::from_ne_bytes(token), socket))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Read as _;
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use super::*;
    use crate::support::{PATIENCE, require};

    /// Returns a socket that is reset when it is closed, like a new lifeline, and its other end.
    fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let ours = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        sockopt::set_socket_linger(&ours, Some(Duration::ZERO)).unwrap();
        let theirs = listener.accept().unwrap().0;
        theirs.set_read_timeout(Some(PATIENCE)).unwrap();
        (ours, theirs)
    }

    #[test]
    fn holder_keeps_no_descriptor_of_the_process() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let Some(_holder) = require("close_range", SocketHolder::start(|_| {})) else { return };
        drop(ours);
        theirs.set_read_timeout(Some(PATIENCE)).unwrap();
        assert_eq!(theirs.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn ended_socket_is_reported_and_others_are_closed_in_order_at_the_end() {
        let (report, ended) = channel();
        let Some(holder) = require("close_range", SocketHolder::start(move |token| report.send(token).unwrap())) else {
            return;
        };
        let (kept, mut end_of_kept) = connection();
        let (lost, end_of_lost) = connection();
        holder.hold(kept, 1).unwrap();
        holder.hold(lost, 2).unwrap();
        drop(end_of_lost);
        assert_eq!(ended.recv_timeout(PATIENCE), Ok(2));
        let peeked = net::recv(&end_of_kept, &mut [0], RecvFlags::DONTWAIT);
        assert_eq!(peeked.map(drop), Err(Errno::AGAIN), "the other socket is still open");
        drop(holder);
        assert_eq!(end_of_kept.read(&mut [0]).unwrap(), 0);
    }
}
