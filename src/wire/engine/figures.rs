//! An engine's address and figures, for its peers and for operators. They exist since wire version 7.

use alloc::string::String;
use core::fmt;
use core::time::Duration;

use bytemuck::{Pod, Zeroable};

/// The length of the longest address that an engine can advertise.
pub(crate) const ADDRESS_BYTES_MAX: usize = 255;

/// The address at which an engine serves its clients, padded with zeros.
#[derive(Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct AdvertisedAddress([u8; ADDRESS_BYTES_MAX + 1]);

/// A time that may be unknown: its nanoseconds plus 1, or 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct ReportedTime(pub(crate) u64);

/// The measurements of an engine's process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct EngineFigures {
    /// The records that the process has applied.
    pub(crate) transactions: u64,
    pub(crate) transactions_per_s: u64,
    /// For how long the oldest unapplied record has been safe. Known whenever the engine reports figures.
    pub(crate) lag: ReportedTime,
    /// The 50th, 99th and 99.9th percentile of the recent times from submit to safe.
    pub(crate) safe: [ReportedTime; 3],
    /// The numbers of all measured times from submit to safe below 2^11 ns, below 2^12 ns, and so on.
    pub(crate) safe_below: [u64; 23],
    pub(crate) safe_count: u64,
    pub(crate) safe_sum_ns: u64,
    /// The duration of the last checkpoint that the process has saved.
    pub(crate) save_took: ReportedTime,
    /// The time since the engine's digest was last compared with another digest.
    pub(crate) compared_ago: ReportedTime,
}

/// A node's answer to the request for its engine's figures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct EngineDetails {
    /// The time since the node has got its newest checkpoint.
    pub(crate) checkpoint_age: ReportedTime,
    pub(crate) address: AdvertisedAddress,
    pub(crate) figures: EngineFigures,
}

impl Default for AdvertisedAddress {
    fn default() -> AdvertisedAddress {
        AdvertisedAddress::zeroed()
    }
}

impl AdvertisedAddress {
    /// Returns `None` if the text is too long, or has other characters than visible ASCII.
    #[cfg(feature = "client")]
    pub(crate) fn new(text: &str) -> Option<AdvertisedAddress> {
        let mut address = AdvertisedAddress::default();
        address.0[..ADDRESS_BYTES_MAX].get_mut(..text.len())?.copy_from_slice(text.as_bytes());
        text.bytes().all(|byte| byte.is_ascii_graphic()).then_some(address)
    }

    pub(crate) fn text(&self) -> Option<String> {
        let visible = self.0[..ADDRESS_BYTES_MAX].iter().copied().take_while(u8::is_ascii_graphic);
        Some(visible.map(char::from).collect::<String>()).filter(|text| !text.is_empty())
    }
}

impl fmt::Debug for AdvertisedAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text().fmt(f)
    }
}

impl From<Option<Duration>> for ReportedTime {
    fn from(time: Option<Duration>) -> ReportedTime {
        ReportedTime(time.map_or(0, |time| (time.as_nanos() + 1).try_into().unwrap_or(u64::MAX)))
    }
}

impl ReportedTime {
    #[cfg(feature = "client")]
    pub(crate) fn get(self) -> Option<Duration> {
        self.0.checked_sub(1).map(Duration::from_nanos)
    }
}
