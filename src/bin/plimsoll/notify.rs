//! Reports a node's state to its service manager, as sd_notify(3) does.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Sends lines such as `READY=1`, for a unit with `Type=notify`. Has no effect without such a unit.
pub(crate) fn notify(lines: &str) {
    // If this fails, the manager assumes the previous state.
    let _ = send(lines);
}

fn send(lines: &str) -> io::Result<()> {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(format!("{lines}\n").as_bytes(), &address).map(drop)
}
