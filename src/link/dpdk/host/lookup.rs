//! Finds DPDK's ports by name, and explains why one is missing.
#![allow(unsafe_code, reason = "calls of a C library")]

use std::ffi::{CStr, CString, c_char};
use std::path::Path;

use dpdk_bindings as sys;

use super::super::{DpdkDevice, DpdkError, DpdkOptions, diagnostics, eal};
use crate::os::pci;

pub(super) fn port_id(device: &DpdkDevice) -> Result<u16, DpdkError> {
    let name = match device {
        DpdkDevice::Id(id) => {
            // SAFETY: accepts any number.
            return match unsafe { sys::rte_eth_dev_is_valid_port(*id) } {
                1 => Ok(*id),
                _ => Err(DpdkError(format!("DPDK has no port {id}; {}", known_ports()))),
            };
        }
        DpdkDevice::Name(name) => name,
    };
    let text = CString::new(name.as_str()).map_err(|_| DpdkError(format!("invalid port name {name:?}")))?;
    let mut id = 0;
    // SAFETY: the name ends with a zero byte, and the output points to a local.
    match unsafe { sys::rte_eth_dev_get_port_by_name(text.as_ptr(), &mut id) } {
        0 => Ok(id),
        _ => {
            let complaints = diagnostics::take_warnings();
            let why = if complaints.is_empty() { complaints } else { format!(" DPDK logged: {complaints}") };
            let advice = match (card_problem(device), pci::parse_address(name)) {
                (Some(problem), _) => problem,
                (None, Some(address)) => format!(
                    "Check that dpdk.eal allows the card (-a {address}), that no other process uses it, and that its \
                     driver is installed (Debian: librte-net-*)"
                ),
                (None, None) => {
                    format!("Create a virtual port by --vdev={name},... in dpdk.eal, or name a card by its PCI address")
                }
            };
            Err(DpdkError(format!("DPDK has no port {name}; {}. {advice}.{why}", known_ports())))
        }
    }
}

/// Returns the reason why DPDK cannot drive a PCI card, with advice.
fn card_problem(device: &DpdkDevice) -> Option<String> {
    let DpdkDevice::Name(name) = device else { return None };
    let problem = pci::check_card(Path::new("/"), &pci::parse_address(name)?, eal::has_huge_pages()).err()?;
    Some(format!("{}: {}", problem.found, problem.advice))
}

/// Adds the problem of a configured card to the error of DPDK's start, which that card may have caused.
pub(in crate::link::dpdk) fn explain_start(options: &DpdkOptions, error: DpdkError) -> DpdkError {
    match options.ports.iter().find_map(|port| card_problem(&port.device)) {
        Some(problem) => DpdkError(format!("{error}. {problem}")),
        None => error,
    }
}

fn known_ports() -> String {
    // SAFETY: accepts any number.
    let ids = (0..32).filter(|&id| unsafe { sys::rte_eth_dev_is_valid_port(id) } == 1);
    let names = ids.map(|id| format!("{id} ({})", name_of(id))).collect::<Vec<_>>();
    if names.is_empty() { "there are no ports".to_owned() } else { format!("available: {}", names.join(", ")) }
}

pub(super) fn name_of(id: u16) -> String {
    let mut name: [c_char; 64] = [0; 64];
    // SAFETY: a name has at most 64 bytes, including the final zero.
    if unsafe { sys::rte_eth_dev_get_name_by_port(id, name.as_mut_ptr()) } != 0 {
        return id.to_string();
    }
    // SAFETY: the name ends with a zero byte. Even without that the last byte of the array would be zero.
    unsafe { CStr::from_ptr(name.as_ptr()) }.to_string_lossy().into_owned()
}
