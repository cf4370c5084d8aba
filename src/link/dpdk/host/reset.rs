//! Resets a port whose driver asks for it, as a virtual function does after a reset of its card.
#![allow(unsafe_code, reason = "ports of a C library: lane ownership and gates decide which thread may call what")]

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::Ordering;

use dpdk_bindings as sys;

use super::super::DpdkError;
use super::{CLOSED_BY_STOP, DpdkHost, PortState, lock, nanos};
use crate::logging::Reporter;
use crate::types::Time;

/// The ports that need a reset.
static DUE: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

static SINK: extern "C" fn(u16) = request;

pub(super) extern "C" fn request(port: u16) {
    lock(&DUE).insert(port);
}

/// Lets the port's driver request resets.
pub(super) fn watch(port: u16, name: &str) -> Result<(), DpdkError> {
    // SAFETY: the sink lives as long as the process.
    let ret = unsafe { sys::plimsoll_dpdk_port_report_resets(port, &raw const SINK) };
    if ret == 0 { Ok(()) } else { Err(DpdkError::failed(format_args!("port {name} cannot report its resets"), ret)) }
}

impl DpdkHost {
    /// Resets the port at this position if that is due. Returns false while the port awaits another attempt.
    pub(super) fn reset_if_due(&self, at: usize, reporter: &mut Reporter) -> bool {
        let port = &self.ports[at];
        if !lock(&DUE).contains(&port.id) {
            return true;
        }
        if port.link.swap(PortState::Down) != PortState::Down {
            self.generation.fetch_add(1, Ordering::Release);
        } else if !port.reconnect_timer.is_due(nanos()) {
            return false;
        }
        port.reconnect_timer.attempted(nanos());
        let result = self.reset(at);
        match &result {
            Ok(()) => {
                reporter.log(Time(nanos()), format_args!("DPDK port {} was reset, as its driver asked", port.name))
            }
            Err(error) => {
                request(port.id);
                reporter.log(Time(nanos()), format_args!("{error}; the node tries the reset again"));
            }
        }
        result.is_ok()
    }

    fn reset(&self, at: usize) -> Result<(), DpdkError> {
        let port = &self.ports[at];
        self.close_gate(port, CLOSED_BY_STOP);
        port.stop();
        // SAFETY: the gate is closed, no lane is inside, and only the link monitor calls this.
        let ret = unsafe { sys::rte_eth_dev_reset(port.id) };
        if ret != 0 && ret != -libc::ENOTSUP {
            return Err(DpdkError::failed(format_args!("port {} cannot be reset", port.name), ret));
        }
        port.apply_configuration(&self.options)?;
        // The driver iavf resets the function to get more queues, and reports that, too.
        lock(&DUE).remove(&port.id);
        // SAFETY: the port is configured, and the address has six bytes.
        let ret = unsafe { sys::plimsoll_dpdk_port_keep_address(port.id, port.interface.mac.0.as_ptr()) };
        if ret != 0 {
            let what =
                format_args!("port {} has another Ethernet address after its reset; restart the node", port.name);
            return Err(DpdkError::failed(what, ret));
        }
        for (queue, lane) in (0..).zip(&self.lanes) {
            port.set_up_queue(queue, lane.pools[at])?;
        }
        // The first attempt has reported a failure already.
        let _ = port.set_mtu();
        port.start(&self.options)
    }
}
