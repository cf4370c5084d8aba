//! The facts about a node in its health reports: its release, and the address of its page.

use alloc::format;
use alloc::string::String;

use bytemuck::{Pod, Zeroable};

use crate::limits::LOG_FORMAT_VERSION;

/// Facts that stay as they are while a node runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct NodeFacts {
    /// The major, minor and patch version.
    pub(crate) version: [u64; 3],
    /// The newest log format that the node reads. The `status` of release 0.1.3 needs it.
    pub(crate) format_max: u64,
    /// The port of the node's page; 0 without a page.
    pub(crate) page_port: u64,
    pub(crate) has_https: u64,
    /// The address at which the page listens, as an IPv6 address.
    pub(crate) page_ip: [u8; 16],
}

impl NodeFacts {
    /// Returns the facts of this build, without a page.
    pub(crate) fn own() -> NodeFacts {
        let parts = [env!("CARGO_PKG_VERSION_MAJOR"), env!("CARGO_PKG_VERSION_MINOR"), env!("CARGO_PKG_VERSION_PATCH")];
        let version = parts.map(|part| part.parse().expect("a version consists of numbers"));
        NodeFacts { version, format_max: LOG_FORMAT_VERSION.into(), ..NodeFacts::default() }
    }

    pub(crate) fn release(&self) -> String {
        let [major, minor, patch] = self.version;
        format!("{major}.{minor}.{patch}")
    }
}
