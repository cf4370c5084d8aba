//! Frame buffers, their pools, and rings that pass them between lanes.
#![allow(unsafe_code, reason = "buffers of a C library, each with one owner")]

use std::ffi::CStr;
use std::mem;
use std::ptr::NonNull;
use std::slice;

use dpdk_bindings as sys;

use super::diagnostics::last_errno;
use super::{DpdkError, DpdkNetwork};
use crate::wire::ethernet::{ChecksumOffload, ChecksumStatus, IPV4_BYTES, VLAN_TAG_BYTES, insert_vlan_tag};

/// Buffers for the frames of one lane. Never freed, because a port may still hold some.
#[derive(Clone, Copy, Debug)]
pub(super) struct FramePool(NonNull<sys::Mempool>);

// SAFETY: libdpdk creates pools for concurrent use by several threads ("multi-producer, multi-consumer").
unsafe impl Send for FramePool {}
// SAFETY: libdpdk creates pools for concurrent use by several threads.
unsafe impl Sync for FramePool {}

/// An owned Ethernet frame.
#[repr(transparent)]
#[derive(Debug)]
pub(super) struct EthernetFrame(NonNull<sys::Mbuf>);

/// A bounded queue of frames with many producers and one consumer.
#[derive(Clone, Copy, Debug)]
pub(super) struct FrameRing(NonNull<sys::Ring>);

// SAFETY: the ring is created for many producers. Its single consumer is the lane that holds the `LaneQueues`.
unsafe impl Send for FrameRing {}
// SAFETY: as for `Send`.
unsafe impl Sync for FrameRing {}

impl FramePool {
    /// Creates a pool of `count` frames of `frame_bytes` each, on the NUMA node `socket` (negative: any).
    pub(super) fn new(
        name: &CStr,
        count: u32,
        cached: u32,
        frame_bytes: u16,
        socket: i32,
    ) -> Result<FramePool, DpdkError> {
        // SAFETY: the name ends with a zero byte and is copied.
        let pool = unsafe { sys::plimsoll_dpdk_pool_create(name.as_ptr(), count, cached, frame_bytes, socket) };
        NonNull::new(pool).map(FramePool).ok_or_else(|| {
            let megabytes = (u64::from(count) * (u64::from(frame_bytes) + 512)) >> 20;
            DpdkError::failed(
                format_args!(
                    "cannot allocate {count} frames of {frame_bytes} bytes (about {megabytes} MiB); reserve more \
                     huge pages (vm.nr_hugepages), raise `-m` in dpdk.eal, or lower dpdk.port.queue_frames"
                ),
                last_errno(),
            )
        })
    }

    /// Returns the NUMA node of the pool's memory. `None` without huge pages.
    pub(super) fn numa_node(self) -> Option<u32> {
        // SAFETY: the pool lives as long as the process.
        unsafe { sys::plimsoll_dpdk_pool_socket(self.0.as_ptr()) }.try_into().ok()
    }

    pub(super) fn as_ptr(self) -> *mut sys::Mempool {
        self.0.as_ptr()
    }
}

impl EthernetFrame {
    /// Allocates a frame of `len_bytes` with arbitrary contents in one segment. `None` if the pool is empty.
    ///
    /// # Panics
    /// If `len_bytes` exceeds the frame size of the pool.
    fn new(pool: FramePool, len_bytes: usize) -> Option<EthernetFrame> {
        // SAFETY: the pool lives as long as the process, and the returned buffer has no other owner.
        let frame = EthernetFrame(NonNull::new(unsafe { sys::plimsoll_dpdk_mbuf_alloc(pool.0.as_ptr()) })?);
        let len = u16::try_from(len_bytes).expect("a frame length has 16 bits");
        // SAFETY: this frame is owned, new, and has one segment.
        let bytes = unsafe { sys::plimsoll_dpdk_mbuf_append(frame.0.as_ptr(), len) };
        assert!(!bytes.is_null(), "a frame of {len_bytes} bytes does not fit its pool");
        Some(frame)
    }

    /// Allocates a frame, lets `write` fill `len_bytes`, and adds the tag of the network's VLAN. `None` if the pool is
    /// empty.
    #[inline]
    pub(super) fn build(
        pool: FramePool,
        network: &DpdkNetwork,
        len_bytes: usize,
        write: impl FnOnce(&mut [u8]),
    ) -> Option<EthernetFrame> {
        let tag_bytes = if network.vlan.is_some() { VLAN_TAG_BYTES } else { 0 };
        let mut frame = EthernetFrame::new(pool, tag_bytes + len_bytes)?;
        let bytes = frame.bytes_mut().expect("a new frame has one segment");
        write(&mut bytes[tag_bytes..]);
        if let Some(vlan) = network.vlan {
            insert_vlan_tag(bytes, vlan, network.dscp >> 3);
        }
        Some(frame)
    }

    /// Returns the bytes of the frame, or `None` if it has several segments.
    pub(super) fn bytes(&self) -> Option<&[u8]> {
        let (begin, len) = self.first_segment()?;
        // SAFETY: the bytes of the first segment are initialised: the pool's memory was zeroed when it was mapped, and
        // only written since. Nothing writes to an owned frame while it is borrowed.
        Some(unsafe { slice::from_raw_parts(begin, len) })
    }

    /// Returns the bytes of the frame for writing, or `None` if it has several segments.
    fn bytes_mut(&mut self) -> Option<&mut [u8]> {
        let (begin, len) = self.first_segment()?;
        // SAFETY: the bytes are initialised, as in `bytes`, and this is the only borrow.
        Some(unsafe { slice::from_raw_parts_mut(begin.cast_mut(), len) })
    }

    fn first_segment(&self) -> Option<(*const u8, usize)> {
        let (mut len, mut is_single) = (0, 0);
        // SAFETY: this frame is owned, and both outputs point to locals.
        let begin = unsafe { sys::plimsoll_dpdk_mbuf_data(self.0.as_ptr(), &mut len, &mut is_single) };
        (is_single == 1).then_some((begin, len.into()))
    }

    /// Returns the results of the port's checksum checks.
    pub(super) fn checksums(&self) -> ChecksumOffload {
        // SAFETY: this frame is owned.
        let flags = unsafe { sys::plimsoll_dpdk_mbuf_checksums(self.0.as_ptr()) };
        let verdict = |good, bad| match (flags & good != 0, flags & bad != 0) {
            (_, true) => ChecksumStatus::Bad,
            (true, false) => ChecksumStatus::Good,
            (false, false) => ChecksumStatus::Unknown,
        };
        ChecksumOffload { ip: verdict(1, 2), udp: verdict(4, 8) }
    }

    /// Returns the VLAN id of a tag that the port has removed, or 0.
    pub(super) fn stripped_vlan(&self) -> u16 {
        // SAFETY: this frame is owned.
        unsafe { sys::plimsoll_dpdk_mbuf_stripped_vlan(self.0.as_ptr()) }
    }

    /// Returns the number of the port that received the frame.
    pub(super) fn port(&self) -> u16 {
        // SAFETY: this frame is owned.
        unsafe { sys::plimsoll_dpdk_mbuf_port(self.0.as_ptr()) }
    }

    pub(super) fn set_port(&mut self, port: u16) {
        // SAFETY: this frame is owned.
        unsafe { sys::plimsoll_dpdk_mbuf_set_port(self.0.as_ptr(), port) }
    }

    /// Leaves the checksums of this frame to the port that sends it. The IPv4 header begins at `ip_offset`.
    pub(super) fn offload_checksums(&mut self, ip_offset: usize) {
        // SAFETY: this frame is owned.
        unsafe { sys::plimsoll_dpdk_mbuf_offload(self.0.as_ptr(), ip_offset as u16, IPV4_BYTES as u16) };
    }
}

impl Drop for EthernetFrame {
    fn drop(&mut self) {
        // SAFETY: this is the only owner.
        unsafe { sys::plimsoll_dpdk_mbuf_free(self.0.as_ptr()) };
    }
}

/// Receives frames from a queue, up to the spare capacity of `into`.
///
/// # Safety
/// The port is started, and no other thread runs a receive burst on the same queue.
pub(super) unsafe fn receive(port: u16, queue: u16, into: &mut Vec<EthernetFrame>) -> usize {
    let room = into.spare_capacity_mut();
    let count = u16::try_from(room.len()).unwrap_or(u16::MAX);
    // SAFETY: a frame is a non-null pointer, and the port writes at most `count` of them. The rest is up to the caller.
    let received = unsafe { sys::plimsoll_dpdk_rx_burst(port, queue, room.as_mut_ptr().cast(), count) };
    assert!(received <= count, "a port returns at most the requested count");
    // SAFETY: this many frames were written, and the caller owns them.
    unsafe { into.set_len(into.len() + usize::from(received)) };
    received.into()
}

/// Sends frames over a queue. Those that the port does not accept stay in `frames`.
///
/// # Safety
/// The port is started, and no other thread runs a transmit burst on the same queue.
pub(super) unsafe fn transmit(port: u16, queue: u16, frames: &mut Vec<EthernetFrame>) -> usize {
    let count = u16::try_from(frames.len()).unwrap_or(u16::MAX);
    // SAFETY: a frame is a pointer. Accepted frames belong to the port and are forgotten below.
    let taken = unsafe { sys::plimsoll_dpdk_tx_burst(port, queue, frames.as_mut_ptr().cast(), count) };
    let taken = usize::from(taken.min(count));
    frames.drain(..taken).for_each(mem::forget);
    taken
}

impl FrameRing {
    pub(super) fn new(name: &CStr, count: u32, socket: i32) -> Result<FrameRing, DpdkError> {
        // SAFETY: the name ends with a zero byte and is copied.
        let ring = unsafe { sys::plimsoll_dpdk_ring_create(name.as_ptr(), count, socket) };
        let failed = || DpdkError::failed(format_args!("cannot create a ring for {count} frames"), last_errno());
        NonNull::new(ring).map(FrameRing).ok_or_else(failed)
    }

    /// Appends a frame. Returns it if the ring is full.
    pub(super) fn enqueue(self, frame: EthernetFrame) -> Result<(), EthernetFrame> {
        // SAFETY: the ring lives as long as the process and accepts frames from any thread.
        let ret = unsafe { sys::plimsoll_dpdk_ring_enqueue(self.0.as_ptr(), frame.0.as_ptr()) };
        if ret != 0 {
            return Err(frame);
        }
        mem::forget(frame);
        Ok(())
    }

    /// Removes frames from the ring, up to the spare capacity of `into`.
    ///
    /// # Safety
    /// No other thread removes frames from this ring at the same time.
    pub(super) unsafe fn dequeue(self, into: &mut Vec<EthernetFrame>) -> usize {
        let room = into.spare_capacity_mut();
        let count = u32::try_from(room.len()).unwrap_or(u32::MAX);
        // SAFETY: the ring contains only frames, and at most `count` are written.
        let received = unsafe { sys::plimsoll_dpdk_ring_dequeue(self.0.as_ptr(), room.as_mut_ptr().cast(), count) };
        assert!(received <= count, "a ring returns at most the requested count");
        // SAFETY: this many frames were written, and the caller owns them.
        unsafe { into.set_len(into.len() + received as usize) };
        received as usize
    }
}
