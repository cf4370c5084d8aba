//! The writes that suit a storage: their block, their longest transfer, and whether their completion is polled.
//!
//! io_uring hands a write to a worker thread if the kernel cannot start it without waiting. These choices keep writes
//! on the lane.

use std::fs::File;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

use crate::limits::BLOCK_BYTES_MAX;

/// `EXT4_SUPER_MAGIC` of linux/magic.h.
const EXT4: i128 = 0xef53;

/// First version of Linux whose ext4 overwrites a part of its block without waiting and without an exclusive lock.
const EXT4_PARTIAL_WRITES_SINCE: (u32, u32) = (6, 6);

/// Longest transfer that the kernel builds as one request from any memory: 256 pages.
const TRANSFER_BYTES_MAX: u64 = 1 << 20;

/// Unit of the kernel's sector numbers, on every device.
const SECTOR_BYTES: u64 = 512;

/// Returns the text of a device's attribute in sysfs, such as `queue/io_poll`.
type AttributeFn<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Properties of a raw device that decide how it is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeviceGeometry {
    pub(super) transfers: TransferLimit,
    /// Whether writes can be polled, or the reason why not.
    pub(crate) polling: Result<(), &'static str>,
}

/// Limits of one request to a device. The kernel splits a longer request only on a thread that may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TransferLimit {
    pub(super) bytes_max: usize,
    /// No request crosses a multiple of this length on the whole disk. 0 if there is no such limit.
    pub(super) boundary_bytes: u64,
    /// Offset of the partition on the whole disk.
    pub(super) start_bytes: u64,
}

impl TransferLimit {
    /// For files: a filesystem splits its requests without a worker.
    pub(super) const NONE: TransferLimit = TransferLimit { bytes_max: usize::MAX, boundary_bytes: 0, start_bytes: 0 };

    /// Returns the length of the first request of a transfer at this offset of the device.
    pub(super) fn first_bytes(&self, offset: u64, len_bytes: usize) -> usize {
        let len_bytes = len_bytes.min(self.bytes_max);
        match (self.start_bytes + offset).checked_rem(self.boundary_bytes) {
            Some(within) => len_bytes.min((self.boundary_bytes - within) as usize),
            None => len_bytes,
        }
    }
}

impl DeviceGeometry {
    /// Reads the properties of the device with this number.
    pub(crate) fn of(device: u64) -> DeviceGeometry {
        DeviceGeometry::from_attributes(&|name| attribute(device, name))
    }

    fn from_attributes(attribute: AttributeFn<'_>) -> DeviceGeometry {
        let number = |name: &str| attribute(name)?.parse::<u64>().ok();
        let page_bytes = BLOCK_BYTES_MAX as u64;
        let by_length = number("queue/max_sectors_kb").map_or(u64::MAX, |kib| kib << 10);
        // Each page is a segment. Memory that begins within a page needs one more.
        let by_pages = number("queue/max_segments").map_or(u64::MAX, |pages| pages.saturating_sub(1) * page_bytes);
        let pages = (by_length.min(by_pages).min(TRANSFER_BYTES_MAX) / page_bytes).max(1);
        let transfers = TransferLimit {
            bytes_max: (pages * page_bytes) as usize,
            boundary_bytes: number("queue/chunk_sectors").unwrap_or(0) * SECTOR_BYTES,
            start_bytes: number("start").unwrap_or(0) * SECTOR_BYTES,
        };
        let is_write_through = attribute("queue/write_cache").as_deref() == Some("write through");
        let polling = if number("queue/io_poll") != Some(1) {
            Err("the device has no poll queues")
        } else if !is_write_through && number("queue/fua") != Some(1) {
            Err("the device needs a flush after each write")
        } else {
            Ok(())
        };
        DeviceGeometry { transfers, polling }
    }
}

/// Returns the unit of writes for a raw device, or for the filesystem of a file. `required_bytes` is the smallest
/// direct write. Fails if the operator has `wanted` less than that.
pub(super) fn choose_block(file: &File, required_bytes: usize, wanted: Option<usize>) -> Result<usize, String> {
    match wanted {
        Some(wanted) if wanted < required_bytes => Err(format!(
            "log.block_bytes is {wanted}, but a write here takes at least {required_bytes} bytes; raise it, or leave it \
             out"
        )),
        Some(wanted) => Ok(wanted),
        None => {
            let device_bytes = device_of(file).and_then(|it| attribute(it, "queue/minimum_io_size")?.parse().ok());
            Ok(best_block(required_bytes, device_bytes, ext4_block(file), kernel_version()))
        }
    }
}

/// `device_bytes` is the smallest write that the device does not turn into a read and a write.
fn best_block(
    required_bytes: usize,
    device_bytes: Option<usize>,
    ext4_bytes: Option<usize>,
    kernel: (u32, u32),
) -> usize {
    let ext4_bytes = ext4_bytes.filter(|_| kernel < EXT4_PARTIAL_WRITES_SINCE);
    let best_bytes = required_bytes.max(device_bytes.unwrap_or(0)).max(ext4_bytes.unwrap_or(0));
    best_bytes.min(BLOCK_BYTES_MAX).next_power_of_two()
}

/// Returns the number of the device that the file is, or lies on.
pub(super) fn device_of(file: &File) -> Option<u64> {
    let found = file.metadata().ok()?;
    Some(if found.file_type().is_block_device() { found.rdev() } else { found.dev() })
}

/// Returns the text of a device's attribute in sysfs. A partition has the queue of its disk.
pub(super) fn attribute(device: u64, name: &str) -> Option<String> {
    let directory = format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let own = std::fs::read_to_string(format!("{directory}/{name}"));
    let text = own.or_else(|_| std::fs::read_to_string(format!("{directory}/../{name}"))).ok()?;
    Some(text.trim().to_owned())
}

/// Returns the block of the filesystem that holds the file's data, if that is ext4.
fn ext4_block(file: &File) -> Option<usize> {
    let filesystem = rustix::fs::fstatfs(file).ok()?;
    let is_device = file.metadata().ok()?.file_type().is_block_device();
    (!is_device && i128::from(filesystem.f_type) == EXT4).then_some(filesystem.f_bsize as usize)
}

fn kernel_version() -> (u32, u32) {
    let system = rustix::system::uname();
    let release = system.release().to_string_lossy();
    let mut numbers =
        release.split(|character: char| !character.is_ascii_digit()).map(|part| part.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn geometry(attributes: &[(&str, &str)]) -> DeviceGeometry {
        let find = |name: &str| attributes.iter().find(|(key, _)| *key == name).map(|(_, text)| (*text).to_owned());
        DeviceGeometry::from_attributes(&find)
    }

    #[test]
    fn block_suits_device_and_filesystem() {
        assert_eq!(best_block(512, Some(512), None, (6, 1)), 512);
        assert_eq!(best_block(512, Some(512), Some(4096), (6, 1)), 4096);
        assert_eq!(best_block(512, Some(512), Some(4096), (6, 12)), 512);
        assert_eq!(best_block(512, Some(4096), None, (6, 12)), 4096);
        assert_eq!(best_block(512, Some(512 << 10), None, (6, 12)), 4096, "the stripe of a RAID");
        assert_eq!(best_block(4096, None, Some(1024), (5, 15)), 4096);
    }

    #[test]
    fn transfers_end_at_the_limits_of_the_device() {
        let first_bytes = |attributes: &[(&str, &str)]| geometry(attributes).transfers.first_bytes(4096, 2 << 20);
        assert_eq!(first_bytes(&[]), 1 << 20);
        assert_eq!(first_bytes(&[("queue/max_sectors_kb", "128"), ("queue/max_segments", "33")]), 128 << 10);
        assert_eq!(first_bytes(&[("queue/max_sectors_kb", "1280"), ("queue/max_segments", "127")]), 126 * 4096);
        assert_eq!(first_bytes(&[("queue/max_segments", "1")]), 4096);
        assert_eq!(first_bytes(&[("queue/chunk_sectors", "256")]), 124 << 10);
        assert_eq!(first_bytes(&[("queue/chunk_sectors", "256"), ("start", "264")]), 120 << 10);
        assert_eq!(TransferLimit::NONE.first_bytes(512, 4 << 20), 4 << 20);
    }

    #[test]
    fn polling_needs_poll_queues_and_writes_without_a_flush() {
        let (queues, fua) = (("queue/io_poll", "1"), ("queue/fua", "1"));
        assert_eq!(geometry(&[queues, fua]).polling, Ok(()));
        assert_eq!(geometry(&[queues, ("queue/write_cache", "write through")]).polling, Ok(()));
        assert!(geometry(&[queues]).polling.is_err_and(|why| why.contains("flush")));
        assert!(geometry(&[("queue/io_poll", "0"), fua]).polling.is_err_and(|why| why.contains("no poll queues")));
    }
}
