//! Ports that share their interface with the kernel, as ConnectX cards do.
//!
//! By default, such a port takes all frames for its Ethernet address from the kernel. An *isolated* port gets only the
//! frames that its flow rules name: datagrams for the node's address and UDP ports.
//!
//! No rule can take only the node's ARP packets, and the kernel needs its own. The link monitor therefore reads copies
//! from a packet socket, and passes them to the lanes. Lanes send ARP packets through the port as usual.
#![allow(unsafe_code, reason = "calls of a C library")]

use std::ffi::{CStr, CString, c_char};
use std::fs::{self, File};
use std::io::Read as _;
use std::os::fd::FromRawFd as _;
use std::path::Path;

use dpdk_bindings as sys;

use super::super::{DpdkError, diagnostics};
use super::INTERFACES;
use crate::wire::ethernet::ARP_FRAME_BYTES;

/// The kernel's side of an isolated port.
#[derive(Debug)]
pub(in crate::link::dpdk) struct SharedInterface {
    pub(super) name: String,
    arp_socket: File,
}

/// Returns the name of the kernel interface that belongs to a port. A card that is bound to DPDK has none.
pub(super) fn interface_of(port: u16) -> Option<String> {
    let mut name: [c_char; 16] = [0; 16];
    // SAFETY: the buffer has the required length.
    let index = unsafe { sys::plimsoll_dpdk_port_interface(port, name.as_mut_ptr()) };
    // SAFETY: the name ends with a zero byte.
    (index != 0).then(|| unsafe { CStr::from_ptr(name.as_ptr()) }.to_string_lossy().into_owned())
}

impl SharedInterface {
    /// Isolates a port that has not started yet. Returns `None` if its driver has no such mode.
    pub(super) fn isolate(port: u16, port_name: &str, name: String) -> Result<Option<SharedInterface>, DpdkError> {
        // SAFETY: the port exists, and nothing else uses it yet.
        let ret = unsafe { sys::plimsoll_dpdk_port_isolate(port) };
        if [libc::ENOSYS, libc::ENOTSUP].contains(&-ret) {
            diagnostics::take_warnings();
            return Ok(None);
        }
        if ret != 0 {
            return Err(DpdkError::failed(format_args!("port {port_name} cannot share {name} with the kernel"), ret));
        }
        let text = CString::new(name.as_str()).map_err(|_| DpdkError(format!("invalid interface name {name:?}")))?;
        // SAFETY: the name ends with a zero byte.
        let descriptor = unsafe { sys::plimsoll_dpdk_arp_socket(text.as_ptr()) };
        if descriptor < 0 {
            return Err(DpdkError(format!(
                "port {port_name} cannot read ARP packets on {name}: {}; the node needs CAP_NET_RAW and packet \
                 sockets, which the drop-in dpdk.conf allows under systemd",
                diagnostics::error_text(descriptor)
            )));
        }
        // SAFETY: the descriptor is new and has no other owner.
        Ok(Some(SharedInterface { name, arp_socket: unsafe { File::from_raw_fd(descriptor) } }))
    }

    pub(super) fn mtu(&self) -> Option<u32> {
        fs::read_to_string(Path::new(INTERFACES).join(&self.name).join("mtu")).ok()?.trim().parse().ok()
    }

    /// Returns the next ARP frame that the interface has received, without VLAN tag and padding. Never waits.
    pub(super) fn next_arp_frame(&self) -> Option<[u8; ARP_FRAME_BYTES]> {
        let mut frame = [0; ARP_FRAME_BYTES];
        // A shorter frame becomes one of zeros, which no lane gets.
        let len = (&self.arp_socket).read(&mut frame).ok()?;
        Some(if len == frame.len() { frame } else { [0; ARP_FRAME_BYTES] })
    }
}
