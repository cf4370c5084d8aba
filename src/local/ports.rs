//! Free ports for local clusters. They stay reserved while their nodes are down.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};

/// First port. The range ends below the ports that systems use for outgoing connections.
const FIRST: u16 = 22_000;
const LAST: u16 = 32_000;

/// Ports are reserved in blocks of this size, each by the name of an abstract socket. Like ports, those names belong
/// to the network namespace and to no user.
const BLOCK: u16 = 50;

/// Consecutive reserved ports. The sockets release them when this is dropped or the process is killed.
#[derive(Debug)]
pub(super) struct PortRange {
    first: u16,
    _locks: Vec<UnixDatagram>,
}

impl PortRange {
    pub(super) fn claim(count: usize) -> io::Result<PortRange> {
        let blocks = count.div_ceil(usize::from(BLOCK)).max(1) as u16;
        let mut first = FIRST;
        while first + blocks * BLOCK <= LAST {
            let locks: io::Result<Vec<_>> = (0..blocks).map(|block| lock(first + block * BLOCK)).collect();
            if let Ok(locks) = locks
                && (first..first + count as u16).all(is_free)
            {
                return Ok(PortRange { first, _locks: locks });
            }
            first += BLOCK;
        }
        Err(io::Error::other(format!(
            "no {count} consecutive free ports between {FIRST} and {LAST}; stop other clusters on this machine"
        )))
    }

    pub(super) fn at(&self, place: usize) -> u16 {
        self.first + place as u16
    }
}

fn lock(first: u16) -> io::Result<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("plimsoll-ports-{first}"))?)
}

/// Whether no socket listens on the port. The probing socket does not listen itself: a child process that another
/// thread is starting inherits it until `exec`, and would keep the port from the node.
fn is_free(port: u16) -> bool {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None);
    socket.is_ok_and(|socket| {
        sockopt::set_socket_reuseaddr(&socket, true).is_ok()
            && bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)).is_ok()
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn reserved_ports_are_not_given_out_twice() {
        let (one, other) = (PortRange::claim(60).unwrap(), PortRange::claim(60).unwrap());
        assert!(one.at(59) < other.at(0) || other.at(59) < one.at(0), "{one:?} and {other:?}");
    }

    #[test]
    fn port_is_free_although_a_child_inherited_the_probe() {
        let ports = PortRange::claim(1).unwrap();
        let address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, ports.at(0));
        // Stands for the socket that the child has inherited.
        let probe = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None).unwrap();
        sockopt::set_socket_reuseaddr(&probe, true).unwrap();
        bind(&probe, &address).unwrap();
        assert!(is_free(address.port()));
        let _node = TcpListener::bind(address).unwrap();
        assert!(!is_free(address.port()));
    }
}
