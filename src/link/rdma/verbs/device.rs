//! An RDMA device, its port and its asynchronous events.
#![allow(unsafe_code, reason = "calls of libibverbs, and structures that it fills")]

use std::ffi::CStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::ptr::NonNull;
use std::sync::Arc;

use super::memory::Quarantine;
use super::{VerbError, sys};
use crate::link::rdma_ports::ListedGid;

/// An open device. Every object made from it holds it.
#[derive(Debug)]
pub(in super::super) struct RdmaDevice {
    context: NonNull<sys::ibv_context>,
    name: String,
    pub(super) quarantine: Quarantine,
}

// SAFETY: the calls of libibverbs are thread-safe, and the pointer never changes.
unsafe impl Send for RdmaDevice {}
// SAFETY: as for `Send`.
unsafe impl Sync for RdmaDevice {}

#[derive(Clone, Copy, Debug)]
pub(in super::super) struct DeviceLimits {
    pub(in super::super) queue_entries: usize,
    pub(in super::super) gather_parts: usize,
    pub(in super::super) completions: usize,
}

/// Attributes of the port when it was last queried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) struct RdmaPort {
    pub(in super::super) number: u8,
    pub(in super::super) active: bool,
    /// Number in the verbs API, 1 to 5.
    pub(in super::super) mtu: u8,
    pub(in super::super) lid: u16,
    pub(in super::super) gid_index: u8,
    pub(in super::super) gid: [u8; 16],
    /// Whether packets need a global routing header: on Ethernet, and on an InfiniBand port that demands it.
    pub(in super::super) needs_global_route: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum DeviceEvent {
    /// The queue pair with this number has failed.
    QueuePairError(u32),
    /// The completion queue has overrun.
    CompletionQueueError,
    DeviceRemoved,
    PortDown,
    PortUp,
    AddressChange,
    /// An event that needs no action.
    Other(i32),
}

/// `IBV_LINK_LAYER_ETHERNET` of verbs.h.
const LINK_LAYER_ETHERNET: u8 = 2;

/// `IBV_QPF_GRH_REQUIRED` of verbs.h.
const GRH_REQUIRED: u8 = 1;

impl RdmaPort {
    /// Maximum payload bytes per packet.
    pub(in super::super) fn packet_bytes(&self) -> u32 {
        128 << self.mtu
    }
}

/// Returns the names of the devices that libibverbs has a driver and a file in `/dev` for.
pub(in super::super) fn device_names() -> Result<Vec<String>, VerbError> {
    Ok(DeviceList::new()?.devices().map(|(_, name)| name).collect())
}

impl RdmaDevice {
    pub(in super::super) fn open(name: &str) -> Result<Arc<RdmaDevice>, VerbError> {
        let list = DeviceList::new()?;
        let Some((device, name)) = list.devices().find(|(_, found)| name == found) else {
            let cause = io::Error::new(io::ErrorKind::NotFound, format!("{name} has disappeared"));
            return Err(VerbError { call: "open an RDMA device", cause });
        };
        // SAFETY: the device is in the list, which is freed after the device is open.
        let context =
            NonNull::new(unsafe { sys::ibv_open_device(device) }).ok_or_else(|| VerbError::last("ibv_open_device"))?;
        let device = RdmaDevice { context, name, quarantine: Quarantine::default() };
        let flags = rustix::fs::fcntl_getfl(device.fd())
            .and_then(|flags| rustix::fs::fcntl_setfl(device.fd(), flags | rustix::fs::OFlags::NONBLOCK));
        flags.map_err(|error| VerbError { call: "fcntl", cause: error.into() })?;
        Ok(Arc::new(device))
    }

    pub(in super::super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn raw(&self) -> *mut sys::ibv_context {
        self.context.as_ptr()
    }

    /// Readable when [`RdmaDevice::event`] has an event.
    pub(in super::super) fn fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the context and its descriptor are open as long as this device is borrowed.
        unsafe { BorrowedFd::borrow_raw(self.context.as_ref().async_fd) }
    }

    pub(in super::super) fn limits(&self) -> Result<DeviceLimits, VerbError> {
        let mut attributes = MaybeUninit::<sys::ibv_device_attr>::zeroed();
        // SAFETY: the context is open, and the structure is a local of the right type.
        let returned = unsafe { sys::ibv_query_device(self.raw(), attributes.as_mut_ptr()) };
        VerbError::check("ibv_query_device", returned)?;
        // SAFETY: the structure was zeroed, which is a valid value, and filled.
        let attributes = unsafe { attributes.assume_init() };
        let positive = |number: i32| usize::try_from(number).unwrap_or(0);
        Ok(DeviceLimits {
            queue_entries: positive(attributes.max_qp_wr),
            gather_parts: positive(attributes.max_sge),
            completions: positive(attributes.max_cqe),
        })
    }

    /// Queries a port, which is used with the address `gid`.
    pub(in super::super) fn port(&self, number: u8, gid: &ListedGid) -> Result<RdmaPort, VerbError> {
        let mut attributes = MaybeUninit::<sys::ibv_port_attr>::zeroed();
        // SAFETY: the context is open, and the structure is a local. The library fills its older, leading part.
        let returned = unsafe { sys::ibv_query_port(self.raw(), number, attributes.as_mut_ptr().cast()) };
        VerbError::check("ibv_query_port", returned)?;
        // SAFETY: the structure was zeroed, which is a valid value, and filled.
        let attributes = unsafe { attributes.assume_init() };
        Ok(RdmaPort {
            number,
            active: attributes.state == sys::ibv_port_state::IBV_PORT_ACTIVE,
            mtu: u8::try_from(attributes.active_mtu).unwrap_or(1).clamp(1, 5),
            lid: attributes.lid,
            gid_index: gid.index,
            gid: gid.address.octets(),
            needs_global_route: attributes.link_layer == LINK_LAYER_ETHERNET || attributes.flags & GRH_REQUIRED != 0,
        })
    }

    /// Returns the next asynchronous event, if there is one. Never blocks.
    pub(in super::super) fn event(&self) -> Option<DeviceEvent> {
        let mut event = MaybeUninit::<sys::ibv_async_event>::zeroed();
        // SAFETY: the context is open, its descriptor does not block, and the structure is a local.
        if unsafe { sys::ibv_get_async_event(self.raw(), event.as_mut_ptr()) } != 0 {
            return None;
        }
        // SAFETY: the structure was zeroed and filled. The type is read as a plain number, because a newer library may
        // report types that the enumeration does not list.
        let kind = unsafe { (&raw const (*event.as_ptr()).event_type).cast::<i32>().read() };
        let decoded = match kind {
            0 => DeviceEvent::CompletionQueueError,
            1..=3 | 7 => {
                // SAFETY: for these types `element` is a queue pair, which exists until the event is acknowledged.
                DeviceEvent::QueuePairError(unsafe { (*(*event.as_ptr()).element.qp).qp_num })
            }
            8 => DeviceEvent::DeviceRemoved,
            9 => DeviceEvent::PortUp,
            10 => DeviceEvent::PortDown,
            11 | 18 => DeviceEvent::AddressChange,
            other => DeviceEvent::Other(other),
        };
        // SAFETY: the event came from this context and is acknowledged once.
        unsafe { sys::ibv_ack_async_event(event.as_mut_ptr()) };
        Some(decoded)
    }
}

impl Drop for RdmaDevice {
    fn drop(&mut self) {
        // SAFETY: opened by `open`, closed once, and every object made from it held it until now. The kernel ends all
        // accesses of the device before `quarantine` is dropped.
        unsafe { sys::ibv_close_device(self.raw()) };
    }
}

struct DeviceList {
    first: NonNull<*mut sys::ibv_device>,
    count: usize,
}

impl DeviceList {
    fn new() -> Result<DeviceList, VerbError> {
        sys::load().map_err(|why| VerbError { call: "load libibverbs", cause: io::Error::other(why) })?;
        let mut count = 0;
        // SAFETY: the count is a local.
        let first = NonNull::new(unsafe { sys::ibv_get_device_list(&mut count) })
            .ok_or_else(|| VerbError::last("ibv_get_device_list"))?;
        Ok(DeviceList { first, count: usize::try_from(count).unwrap_or(0) })
    }

    fn devices(&self) -> impl Iterator<Item = (*mut sys::ibv_device, String)> + '_ {
        (0..self.count).map(|at| {
            // SAFETY: the list has `count` entries, each valid until the list is freed.
            let device = unsafe { *self.first.as_ptr().add(at) };
            // SAFETY: the name is a zero-terminated string that lives as long as the list.
            let name = unsafe { CStr::from_ptr(sys::ibv_get_device_name(device)) };
            (device, name.to_string_lossy().into_owned())
        })
    }
}

impl Drop for DeviceList {
    fn drop(&mut self) {
        // SAFETY: allocated by the library and freed once.
        unsafe { sys::ibv_free_device_list(self.first.as_ptr()) };
    }
}
