//! An engine's address and figures, for its peers and for operators. They exist since wire version 7.

use alloc::string::String;
use core::fmt;
use core::time::Duration;

use bytemuck::{Pod, Zeroable};

use crate::types::{Epoch, Stamp, Timestamp};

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
    pub(crate) unfinished: UnfinishedApply,
}

/// The records that a node's engine was applying when it ended. Zeros if there are none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct UnfinishedApply {
    epoch: u64,
    first: u64,
    last: u64,
    has_failed: u64,
}

impl UnfinishedApply {
    pub(crate) fn first(&self) -> Stamp {
        Stamp::new(Epoch(self.epoch as u32), Timestamp(self.first))
    }

    pub(crate) fn last(&self) -> Stamp {
        Stamp::new(Epoch(self.epoch as u32), Timestamp(self.last))
    }

    /// Whether the engine has returned an error, has panicked, or has ended here twice. One end may be a kill.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed != 0
    }

    pub(crate) fn overlaps(&self, other: &UnfinishedApply) -> bool {
        self.first() <= other.last() && other.first() <= self.last()
    }

    /// Notes the end of the node's next engine. A kill on the way to a known failure changes nothing.
    pub(crate) fn on_end(&mut self, mut next: UnfinishedApply) {
        next.has_failed |= u64::from(self.overlaps(&next));
        if next.has_failed() || !self.has_failed() || next.first() > self.last() {
            *self = next;
        }
    }

    /// Forgets the records once a running engine has applied them.
    pub(crate) fn on_progress(&mut self, applied: Stamp) {
        if applied >= self.last() {
            *self = UnfinishedApply::default();
        }
    }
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
    #[cfg(any(feature = "client", test))]
    pub(crate) fn get(self) -> Option<Duration> {
        self.0.checked_sub(1).map(Duration::from_nanos)
    }
}
