//! UDP sockets: options, addresses, errors, and calls that move several datagrams. The calls bypass the C library,
//! whose wrappers are cancellation points and cost a spinning lane time.
#![allow(unsafe_code, reason = "options and calls that no safe interface has")]

use std::io;
use std::mem::{size_of, zeroed};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6, UdpSocket};
use std::os::fd::AsRawFd;

use libc::{c_int, c_void};

const SO_BUSY_POLL: c_int = 46;
const SO_PREFER_BUSY_POLL: c_int = 69;
const SO_BUSY_POLL_BUDGET: c_int = 70;

/// Microseconds for which a read polls the device's queue when no data is waiting.
const BUSY_POLL_US: c_int = 50;

/// Size of a socket address, as the kernel writes it.
pub(super) const NAME_BYTES: usize = 32;

/// A socket address in the kernel's format: sockaddr_in or sockaddr_in6.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C, align(8))]
pub(super) struct SocketAddress {
    bytes: [u8; NAME_BYTES],
}

impl SocketAddress {
    /// Converts an address. With `is_v6` an IPv4 address is mapped, as an IPv6 socket needs it.
    pub(super) fn of(address: SocketAddr, is_v6: bool) -> SocketAddress {
        let mut bytes = [0; NAME_BYTES];
        let address = match address {
            SocketAddr::V4(v4) if is_v6 => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
            _ => address,
        };
        bytes[2..4].copy_from_slice(&address.port().to_be_bytes());
        let family = match address {
            SocketAddr::V4(v4) => {
                bytes[4..8].copy_from_slice(&v4.ip().octets());
                libc::AF_INET
            }
            SocketAddr::V6(v6) => {
                bytes[8..24].copy_from_slice(&v6.ip().octets());
                bytes[24..28].copy_from_slice(&v6.scope_id().to_ne_bytes());
                libc::AF_INET6
            }
        };
        bytes[..2].copy_from_slice(&(family as u16).to_ne_bytes());
        SocketAddress { bytes }
    }

    /// Returns how many bytes of the address the kernel must read.
    pub(super) fn len_bytes(&self) -> usize {
        if self.family() == libc::AF_INET { size_of::<libc::sockaddr_in>() } else { size_of::<libc::sockaddr_in6>() }
    }

    fn family(&self) -> c_int {
        c_int::from(u16::from_ne_bytes([self.bytes[0], self.bytes[1]]))
    }

    /// Returns the address. An IPv4 address that was mapped into IPv6 is unmapped.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        let port = u16::from_be_bytes([self.bytes[2], self.bytes[3]]);
        match self.family() {
            libc::AF_INET => {
                let ip: [u8; 4] = self.bytes[4..8].try_into().ok()?;
                Some(SocketAddrV4::new(Ipv4Addr::from(ip), port).into())
            }
            libc::AF_INET6 => {
                let ip: [u8; 16] = self.bytes[8..24].try_into().ok()?;
                let ip = Ipv6Addr::from(ip);
                let scope = u32::from_ne_bytes(self.bytes[24..28].try_into().ok()?);
                Some(match ip.to_ipv4_mapped() {
                    Some(v4) => SocketAddrV4::new(v4, port).into(),
                    None => SocketAddrV6::new(ip, port, 0, scope).into(),
                })
            }
            _ => None,
        }
    }
}

pub(super) const CONTROL_BYTES: usize = 64;

#[derive(Clone, Copy, Debug)]
#[repr(C, align(8))]
pub(super) struct ControlMessage {
    pub(super) bytes: [u8; CONTROL_BYTES],
}

const CONTROL_HEADER_BYTES: usize = size_of::<libc::cmsghdr>();

impl ControlMessage {
    pub(super) const EMPTY: ControlMessage = ControlMessage { bytes: [0; CONTROL_BYTES] };

    /// Asks the kernel to split a message into datagrams of this length.
    pub(super) fn segment(segment_bytes: usize) -> ControlMessage {
        let mut control = ControlMessage::EMPTY;
        let len = CONTROL_HEADER_BYTES + size_of::<u16>();
        control.bytes[..8].copy_from_slice(&len.to_ne_bytes());
        control.bytes[8..12].copy_from_slice(&libc::SOL_UDP.to_ne_bytes());
        control.bytes[12..16].copy_from_slice(&libc::UDP_SEGMENT.to_ne_bytes());
        control.bytes[16..18].copy_from_slice(&(segment_bytes as u16).to_ne_bytes());
        control
    }

    /// Bytes written by [`ControlMessage::segment`], with padding.
    pub(super) const SEGMENT_BYTES: usize = CONTROL_HEADER_BYTES + size_of::<u64>();
}

const _: () = assert!(size_of::<usize>() == 8 && CONTROL_HEADER_BYTES == 16, "a control header of 64 bits");

/// Returns the length of the datagrams that the kernel has joined, if it reports one.
pub(super) fn joined_segment(control: &[u8]) -> Option<usize> {
    let data = control_message(control, libc::SOL_UDP, &[libc::UDP_GRO])?;
    let value = c_int::from_ne_bytes(data.get(..4)?.try_into().ok()?);
    usize::try_from(value).ok().filter(|&bytes| bytes > 0)
}

/// Returns the data of the first control message with this level and one of these types.
fn control_message<'a>(mut control: &'a [u8], level: c_int, types: &[c_int]) -> Option<&'a [u8]> {
    while let Some((header, _)) = control.split_first_chunk::<16>() {
        let len = u64::from_ne_bytes(header[..8].try_into().ok()?) as usize;
        let found_level = c_int::from_ne_bytes(header[8..12].try_into().ok()?);
        let found_type = c_int::from_ne_bytes(header[12..16].try_into().ok()?);
        let data = control.get(CONTROL_HEADER_BYTES..len)?;
        if found_level == level && types.contains(&found_type) {
            return Some(data);
        }
        control = control.get(len.next_multiple_of(8)..)?;
    }
    None
}

/// Sets a socket option that has a number as its value.
pub(in crate::link) fn set_option(socket: &impl AsRawFd, level: c_int, option: c_int, value: c_int) -> io::Result<()> {
    // SAFETY: the value lives while the call reads it, and its length is passed.
    let outcome = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            option,
            (&raw const value).cast::<c_void>(),
            size_of::<c_int>() as libc::socklen_t,
        )
    };
    if outcome == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn get(socket: &impl AsRawFd, level: c_int, option: c_int) -> io::Result<c_int> {
    let (mut value, mut len): (c_int, _) = (0, size_of::<c_int>() as libc::socklen_t);
    // SAFETY: value and length live while the call writes them, and the length says how much room there is.
    let outcome =
        unsafe { libc::getsockopt(socket.as_raw_fd(), level, option, (&raw mut value).cast::<c_void>(), &raw mut len) };
    if outcome == 0 { Ok(value) } else { Err(io::Error::last_os_error()) }
}

/// Forbids IP fragmentation, and enables the error queue, which returns errors with their addresses.
pub(super) fn set_path_options(socket: &UdpSocket, is_v6: bool) -> io::Result<()> {
    set_option(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DO)?;
    set_option(socket, libc::IPPROTO_IP, libc::IP_RECVERR, 1)?;
    if is_v6 {
        set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_DO)?;
        set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_RECVERR, 1)?;
    }
    Ok(())
}

/// Whether the kernel can split a message into datagrams (Linux 4.18).
pub(super) fn can_segment(socket: &UdpSocket) -> bool {
    get(socket, libc::SOL_UDP, libc::UDP_SEGMENT).is_ok()
}

/// Asks the kernel to join received datagrams of equal length from one sender (Linux 5.0).
pub(super) fn join_received(socket: &UdpSocket, on: bool) -> io::Result<()> {
    set_option(socket, libc::SOL_UDP, libc::UDP_GRO, c_int::from(on))
}

/// Truncates datagrams longer than `longest_bytes` to one byte more, which saves copying the rest. Datagrams that begin
/// with `begins_with` stay complete, because they may be joined.
pub(super) fn attach_length_filter(socket: &UdpSocket, begins_with: [u8; 4], longest_bytes: usize) -> io::Result<()> {
    /// The UDP header, which the filter sees too.
    const HEADER_BYTES: u32 = 8;
    const LOAD_LEN: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_LEN;
    const LOAD_AT: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    const IS_GREATER: u32 = libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K;
    const IS_EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    const KEEP: u32 = libc::BPF_RET | libc::BPF_K;
    let longest = HEADER_BYTES + longest_bytes as u32;
    // Each line: instruction, lines to skip if true and if false, operand.
    let mut program = [
        (LOAD_LEN, 0, 0, 0),
        (IS_GREATER, 0, 3, longest),
        (LOAD_AT, 0, 0, HEADER_BYTES),
        (IS_EQUAL, 1, 0, u32::from_be_bytes(begins_with)),
        (KEEP, 0, 0, longest + 1),
        (KEEP, 0, 0, u32::MAX),
    ]
    .map(|(code, jt, jf, k)| libc::sock_filter { code: code as u16, jt, jf, k });
    let whole = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    // SAFETY: the program and its descriptor live while the call reads them, and their lengths are passed.
    let outcome = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            (&raw const whole).cast::<c_void>(),
            size_of::<libc::sock_fprog>() as libc::socklen_t,
        )
    };
    if outcome == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Packets that the kernel takes from the device's queue at once.
const BUSY_POLL_BUDGET: c_int = 64;

/// Lets reads poll the device's queue without waiting for an interrupt. Returns a note for the operator about the
/// first rejected option.
pub(in crate::link) fn busy_poll(socket: &impl AsRawFd) -> Result<(), String> {
    for (name, option, value) in [
        ("SO_BUSY_POLL", SO_BUSY_POLL, BUSY_POLL_US),
        ("SO_PREFER_BUSY_POLL", SO_PREFER_BUSY_POLL, 1),
        ("SO_BUSY_POLL_BUDGET", SO_BUSY_POLL_BUDGET, BUSY_POLL_BUDGET),
    ] {
        set_option(socket, libc::SOL_SOCKET, option, value).map_err(|error| {
            format!(
                "busy polling of the card is not fully available ({name}: {error}): it needs Linux 5.11 and \
                 CAP_NET_ADMIN, which the drop-in /usr/share/plimsoll/drop-ins/busy-poll.conf grants"
            )
        })?;
    }
    Ok(())
}

/// Returns the current values of those options of [`busy_poll`] that can be read.
#[cfg(test)]
pub(in crate::link) fn busy_poll_options(socket: &impl AsRawFd) -> [Option<c_int>; 2] {
    [SO_BUSY_POLL, SO_PREFER_BUSY_POLL].map(|option| get(socket, libc::SOL_SOCKET, option).ok())
}

/// Options that size a buffer: the first one also exceeds the system's limit, but needs CAP_NET_ADMIN.
pub(super) const RECEIVE_BUFFER: [c_int; 2] = [libc::SO_RCVBUFFORCE, libc::SO_RCVBUF];
pub(super) const SEND_BUFFER: [c_int; 2] = [libc::SO_SNDBUFFORCE, libc::SO_SNDBUF];

/// Requests a buffer of `bytes`, as the kernel counts them. Returns the size granted.
pub(super) fn set_buffer(socket: &UdpSocket, [force, plain]: [c_int; 2], bytes: usize) -> io::Result<usize> {
    // The kernel doubles the requested size to cover its bookkeeping.
    let asked = c_int::try_from(bytes / 2).unwrap_or(c_int::MAX / 2);
    if set_option(socket, libc::SOL_SOCKET, force, asked).is_err() {
        set_option(socket, libc::SOL_SOCKET, plain, asked)?;
    }
    Ok(get(socket, libc::SOL_SOCKET, plain)?.max(0) as usize)
}

/// An error that the kernel reports for a datagram that could not be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DeliveryError {
    pub(super) to: SocketAddr,
    pub(super) errno: c_int,
    /// Longest packet that the path carries, in bytes, if `errno` is EMSGSIZE.
    pub(super) mtu: u32,
}

/// Returns the next entry of the socket's error queue, or `Ok(None)` for an entry without an address.
pub(super) fn next_delivery_error(socket: &UdpSocket) -> io::Result<Option<DeliveryError>> {
    let (mut name, mut control) = (SocketAddress::default(), [0_u64; 64]);
    let mut byte = 0_u8;
    let mut part = libc::iovec { iov_base: (&raw mut byte).cast(), iov_len: 1 };
    // SAFETY: all zeros is a valid message header without any parts.
    let mut header: libc::msghdr = unsafe { zeroed() };
    header.msg_name = (&raw mut name).cast();
    header.msg_namelen = NAME_BYTES as libc::socklen_t;
    header.msg_iov = &raw mut part;
    header.msg_iovlen = 1;
    header.msg_control = control.as_mut_ptr().cast();
    header.msg_controllen = size_of_val(&control);
    let flags = libc::MSG_ERRQUEUE | libc::MSG_DONTWAIT;
    // SAFETY: everything that the header points to lives until the call returns, with the lengths given in the header.
    if unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut header, flags) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let bytes: &[u8] = bytemuck::cast_slice(&control);
    let control = &bytes[..header.msg_controllen.min(bytes.len())];
    let told = control_message(control, libc::IPPROTO_IP, &[libc::IP_RECVERR])
        .or_else(|| control_message(control, libc::IPPROTO_IPV6, &[libc::IPV6_RECVERR]));
    // sock_extended_err: errno, origin and type, code, padding, info, data.
    let Some(error) = told.and_then(|data| data.first_chunk::<16>()) else { return Ok(None) };
    let number = |at: usize| u32::from_ne_bytes([error[at], error[at + 1], error[at + 2], error[at + 3]]);
    Ok(name.address().map(|to| DeliveryError { to, errno: number(0) as c_int, mtu: number(8) }))
}

/// Messages that one system call moves, at most.
pub(super) const BATCH_MAX: usize = 16;

/// Alignment of received messages: a page. The allocator returns large blocks 16 bytes after the start of a page. On
/// some AMD processors, the kernel's copy from its own pages to such an address takes several times as long.
const RECEIVE_ALIGN_BYTES: usize = 4096;

/// Memory for received messages and the headers that describe it to the kernel, allocated once.
pub(super) struct ReceiveBatch {
    headers: Box<[libc::mmsghdr; BATCH_MAX]>,
    /// The headers point to these. They are never moved, and accessed only by index while no call is running.
    _parts: Box<[libc::iovec; BATCH_MAX]>,
    names: Box<[SocketAddress; BATCH_MAX]>,
    controls: Box<[ControlMessage; BATCH_MAX]>,
    memory: Box<[u8]>,
    /// Offset of the first message in `memory`.
    first: usize,
    each_bytes: usize,
}

pub(super) struct ReceivedMessage<'a> {
    pub(super) from: SocketAddress,
    pub(super) control: &'a [u8],
    pub(super) bytes: &'a [u8],
    pub(super) is_truncated: bool,
}

impl ReceiveBatch {
    pub(super) fn new(each_bytes: usize) -> ReceiveBatch {
        let mut memory = vec![1_u8; BATCH_MAX * each_bytes + RECEIVE_ALIGN_BYTES].into_boxed_slice();
        let first = memory.as_ptr().addr().wrapping_neg() % RECEIVE_ALIGN_BYTES;
        let mut names = Box::new([SocketAddress::default(); BATCH_MAX]);
        let mut controls = Box::new([ControlMessage::EMPTY; BATCH_MAX]);
        let base = memory.as_mut_ptr();
        let mut parts = Box::new(std::array::from_fn(|at| libc::iovec {
            iov_base: base.wrapping_add(first + at * each_bytes).cast(),
            iov_len: each_bytes,
        }));
        let (names_at, controls_at, parts_at) = (names.as_mut_ptr(), controls.as_mut_ptr(), parts.as_mut_ptr());
        let headers = Box::new(std::array::from_fn(|at| {
            // SAFETY: all zeros is a valid message header without any parts.
            let mut header: libc::mmsghdr = unsafe { zeroed() };
            header.msg_hdr.msg_name = names_at.wrapping_add(at).cast();
            header.msg_hdr.msg_namelen = NAME_BYTES as libc::socklen_t;
            header.msg_hdr.msg_iov = parts_at.wrapping_add(at);
            header.msg_hdr.msg_iovlen = 1;
            header.msg_hdr.msg_control = controls_at.wrapping_add(at).cast();
            header.msg_hdr.msg_controllen = CONTROL_BYTES;
            header
        }));
        ReceiveBatch { headers, _parts: parts, names, controls, memory, first, each_bytes }
    }

    /// Receives up to `batch` messages without blocking. Returns their number.
    pub(super) fn receive(&mut self, socket: &UdpSocket, batch: usize) -> io::Result<usize> {
        let batch = batch.min(BATCH_MAX) as libc::c_uint;
        if batch == 1 {
            return self.receive_one(socket);
        }
        let headers = self.headers.as_mut_ptr();
        // SAFETY: the headers point to memory of this value, which is borrowed until the call returns: boxes that are
        // never replaced, with the lengths given in the headers.
        let count = unsafe {
            let timeout = std::ptr::null_mut::<libc::timespec>();
            let (fd, flags) = (socket.as_raw_fd(), libc::MSG_DONTWAIT);
            libc::syscall(libc::SYS_recvmmsg, fd, headers, batch, flags, timeout)
        };
        usize::try_from(count).map_err(|_| io::Error::last_os_error())
    }

    /// Receives one message with recvmsg, the cheaper call for that.
    fn receive_one(&mut self, socket: &UdpSocket) -> io::Result<usize> {
        let header = &raw mut self.headers[0].msg_hdr;
        // SAFETY: the header points to memory of this value, as in `receive`, which is borrowed until the call returns.
        let len = unsafe { libc::syscall(libc::SYS_recvmsg, socket.as_raw_fd(), header, libc::MSG_DONTWAIT) };
        self.headers[0].msg_len = libc::c_uint::try_from(len).map_err(|_| io::Error::last_os_error())?;
        Ok(1)
    }

    /// Returns a message of the last call. Valid once for each message, because it resets the header.
    pub(super) fn take(&mut self, at: usize) -> ReceivedMessage<'_> {
        let header = &mut self.headers[at];
        let len = (header.msg_len as usize).min(self.each_bytes);
        let control_bytes = header.msg_hdr.msg_controllen.min(CONTROL_BYTES);
        let is_cut = header.msg_hdr.msg_flags & libc::MSG_TRUNC != 0;
        header.msg_hdr.msg_namelen = NAME_BYTES as libc::socklen_t;
        header.msg_hdr.msg_controllen = CONTROL_BYTES;
        let begin = self.first + at * self.each_bytes;
        ReceivedMessage {
            from: self.names[at],
            control: &self.controls[at].bytes[..control_bytes],
            bytes: &self.memory[begin..begin + len],
            is_truncated: is_cut,
        }
    }
}

/// A message to send. `name` is `None` if the socket is connected to the receiver. `segment_bytes` is the length of the
/// datagrams if there are several.
pub(super) struct OutgoingMessage<'a> {
    pub(super) name: Option<&'a SocketAddress>,
    pub(super) bytes: &'a [u8],
    pub(super) segment_bytes: Option<usize>,
}

/// Sends messages, beginning with the first. Returns how many the kernel has accepted.
pub(super) fn send<'a>(socket: &UdpSocket, messages: impl Iterator<Item = OutgoingMessage<'a>>) -> io::Result<usize> {
    let mut messages = messages.peekable();
    let first = messages.next();
    if let (Some(only), None) = (&first, messages.peek())
        && only.segment_bytes.is_none()
    {
        return send_one(socket, only);
    }
    // SAFETY: all zeros is a valid message header without any parts.
    let mut headers: [libc::mmsghdr; BATCH_MAX] = unsafe { zeroed() };
    let mut parts = [libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 }; BATCH_MAX];
    let mut controls = [const { std::mem::MaybeUninit::<ControlMessage>::uninit() }; BATCH_MAX];
    let mut count = 0;
    for message in first.into_iter().chain(messages).take(BATCH_MAX) {
        parts[count] = libc::iovec { iov_base: message.bytes.as_ptr().cast_mut().cast(), iov_len: message.bytes.len() };
        let header = &mut headers[count].msg_hdr;
        (header.msg_name, header.msg_namelen) = pointer_to(message.name);
        header.msg_iov = &raw mut parts[count];
        header.msg_iovlen = 1;
        if let Some(segment_bytes) = message.segment_bytes {
            let control = controls[count].write(ControlMessage::segment(segment_bytes));
            header.msg_control = std::ptr::from_mut(control).cast();
            header.msg_controllen = ControlMessage::SEGMENT_BYTES;
        }
        count += 1;
    }
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the headers point to locals and memory borrowed for 'a. The kernel only reads them, during the call.
    let sent = unsafe {
        let (headers, count) = (headers.as_mut_ptr(), count as libc::c_uint);
        libc::syscall(libc::SYS_sendmmsg, socket.as_raw_fd(), headers, count, flags)
    };
    usize::try_from(sent).map_err(|_| io::Error::last_os_error())
}

/// Returns an address for a call that only reads it, or null for none.
fn pointer_to(name: Option<&SocketAddress>) -> (*mut c_void, libc::socklen_t) {
    name.map_or((std::ptr::null_mut(), 0), |name| {
        (std::ptr::from_ref(name).cast_mut().cast(), name.len_bytes() as libc::socklen_t)
    })
}

/// Sends one datagram with sendto, which copies only the datagram and its address into the kernel.
fn send_one(socket: &UdpSocket, message: &OutgoingMessage<'_>) -> io::Result<usize> {
    let OutgoingMessage { name, bytes, .. } = message;
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the kernel only reads bytes and address, both borrowed during the call, with their lengths.
    let sent = unsafe {
        let (to, to_bytes) = pointer_to(*name);
        // The C library's wrapper is a cancellation point, which costs two atomic operations.
        libc::syscall(libc::SYS_sendto, socket.as_raw_fd(), bytes.as_ptr(), bytes.len(), flags, to, to_bytes)
    };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(1) }
}
