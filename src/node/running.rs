//! [`RunningNode`]: the process that uses a data directory, and the ports and devices that it would free by stopping.

use std::cell::RefCell;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The protocol of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IpProtocol {
    Tcp,
    Udp,
}

/// The state of a TCP socket that listens, in `/proc/net/tcp`.
const LISTENING: &str = "0A";

/// The process that holds the lock of a data directory.
#[derive(Debug)]
pub(crate) struct RunningNode {
    /// The targets of its descriptors. `None` if this user may not see them: it may then hold anything.
    files: Option<Vec<PathBuf>>,
    /// Its bound ports, without those that [`RunningNode::take_port`] has returned.
    ports: RefCell<Vec<(IpProtocol, u16)>>,
}

impl RunningNode {
    /// Finds the process by the id in the directory's lock file. Takes no lock, which would keep a node from starting.
    pub(crate) fn find(data_dir: &Path) -> Option<RunningNode> {
        let lock = data_dir.join("lock").canonicalize().ok()?;
        let process: u32 = fs::read_to_string(&lock).ok()?.trim().parse().ok()?;
        let files: Vec<PathBuf> = match open_files(process) {
            Ok(files) => files,
            Err(error) if error.kind() == ErrorKind::NotFound => return None,
            Err(_) => return Some(RunningNode { files: None, ports: RefCell::default() }),
        };
        let ports = RefCell::new(bound_ports(&files));
        // Another process may have the id by now.
        files.contains(&lock).then_some(RunningNode { files: Some(files), ports })
    }

    /// Returns whether the node has this file or device open.
    pub(crate) fn holds(&self, path: &Path) -> bool {
        self.files.as_ref().is_none_or(|files| path.canonicalize().is_ok_and(|path| files.contains(&path)))
    }

    /// Returns whether the node has bound this port. Each of its sockets counts for one call.
    pub(crate) fn take_port(&self, protocol: IpProtocol, port: u16) -> bool {
        let mut ports = self.ports.borrow_mut();
        let at = ports.iter().position(|bound| *bound == (protocol, port));
        at.map(|at| ports.swap_remove(at)).is_some() || self.files.is_none()
    }
}

/// Returns the targets of a process's descriptors. From another user namespace, only their numbers can be read.
fn open_files(process: u32) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for descriptor in fs::read_dir(format!("/proc/{process}/fd"))? {
        match fs::read_link(descriptor?.path()) {
            Ok(file) => files.push(file),
            // The process has closed the descriptor meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(files)
}

/// Returns the ports of the sockets among `files` that listen or receive datagrams.
fn bound_ports(files: &[PathBuf]) -> Vec<(IpProtocol, u16)> {
    let mut ports = Vec::new();
    for (protocol, table) in
        [(IpProtocol::Tcp, "tcp"), (IpProtocol::Tcp, "tcp6"), (IpProtocol::Udp, "udp"), (IpProtocol::Udp, "udp6")]
    {
        for line in fs::read_to_string(format!("/proc/net/{table}")).unwrap_or_default().lines() {
            let columns: Vec<&str> = line.split_whitespace().collect();
            let [_, local, _, state, _, _, _, _, _, inode, ..] = columns[..] else { continue };
            let is_bound = protocol == IpProtocol::Udp || state == LISTENING;
            if is_bound && files.contains(&PathBuf::from(format!("socket:[{inode}]"))) {
                let port = local.rsplit_once(':').and_then(|(_, port)| u16::from_str_radix(port, 16).ok());
                ports.extend(port.map(|port| (protocol, port)));
            }
        }
    }
    ports
}
