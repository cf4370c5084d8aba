//! Marks the packets of a socket, so that switches put them into the queue that the operator has chosen.

use std::io;
use std::os::fd::AsFd;

use rustix::net::{AddressFamily, sockopt};

/// Sets the DSCP of a socket's packets, 0 to 63. With 0, the socket keeps the system's default.
pub(super) fn mark(socket: impl AsFd, dscp: u8) -> io::Result<()> {
    if dscp == 0 {
        return Ok(());
    }
    // The lower two bits are the ECN field.
    let class = dscp << 2;
    if sockopt::socket_domain(&socket)? == AddressFamily::INET6 {
        sockopt::set_ipv6_tclass(&socket, class.into())?;
    }
    // An IPv6 socket uses this option for peers with an IPv4 address.
    Ok(sockopt::set_ip_tos(&socket, class)?)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn sockets_of_both_families_are_marked() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        mark(&socket, 26).unwrap();
        assert_eq!(sockopt::ip_tos(&socket), Ok(104));
        let Some(socket) = crate::support::require("IPv6", UdpSocket::bind("[::1]:0")) else { return };
        mark(&socket, 46).unwrap();
        assert_eq!((sockopt::ipv6_tclass(&socket), sockopt::ip_tos(&socket)), (Ok(184), Ok(184)));
    }
}
