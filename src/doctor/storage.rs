//! Checks of the disks with a node's logs: their kind, their settings, and the duration of a durable write.

use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Report;
use super::machine::{Machine, parse_choice};
use crate::config::Config;
use crate::disk::device::{ClaimedDevice, DeviceContents, is_in_use};
use crate::disk::geometry::DeviceGeometry;
use crate::disk::lane_write::{LaneWrite, LaneWriteOptions, TRIAL_WRITES, measure_in};
use crate::disk::write_latency::WriteLatency;
use crate::disk::{BACKEND_VARIABLE, DiskBackend};
use crate::node::trial::{Shortage, shortages};
use crate::os::shell::shell_word;

const LASTING: Duration = Duration::from_millis(800);

/// With a slower median, the disk dominates the latency of a commit.
const SLOW: Duration = Duration::from_micros(200);

/// Filesystem types of tmpfs and ramfs in `statfs`.
const IN_MEMORY: [i64; 2] = [0x0102_1994, 0x8584_58f6];

pub(super) fn examine(machine: &Machine, config: Option<&Config>, report: &mut Report) {
    let options = lane_write_options(config);
    match config {
        Some(config) if !config.log.device.0.is_empty() => {
            config.log.device.0.iter().for_each(|path| device(machine, path, &options, report));
            directory(machine, &config.data_dir, "data_dir", None, report);
        }
        Some(config) => {
            directory(machine, &config.data_dir, "data_dir", Some(&options), report);
            for Shortage { found, advice } in shortages(config) {
                report.missing("free space", found, advice);
            }
        }
        None => directory(machine, &std::env::temp_dir(), "disk (no configuration was given)", Some(&options), report),
    }
    // With a configuration, the findings above are about the disk that it uses.
    if config.is_none() {
        nvme(machine, report);
    }
}

pub(super) fn lane_write_options(config: Option<&Config>) -> LaneWriteOptions {
    // The check of the kernel reports a backend that is not available.
    let backend = DiskBackend::choose(std::env::var(BACKEND_VARIABLE).ok().as_deref())
        .or_else(|_| DiskBackend::choose(None))
        .expect("every system has a default backend");
    let block_bytes = config.filter(|config| config.check_values().is_ok()).and_then(|config| config.log.block_bytes);
    LaneWriteOptions { backend, block_bytes, lasting: LASTING }
}

fn device(machine: &Machine, path: &Path, options: &LaneWriteOptions, report: &mut Report) {
    let topic = "log.device";
    let shown = path.display();
    let number = match std::fs::metadata(path) {
        Ok(found) if found.file_type().is_block_device() => Ok(found.rdev()),
        Ok(_) => Err(format!("{shown} is not a block device")),
        Err(error) => Err(format!("{shown}: {error}")),
    };
    match number {
        Ok(number) => {
            disk_queue(machine, &shown.to_string(), number, report);
            polling(&shown.to_string(), DeviceGeometry::of(number).polling, report);
        }
        Err(problem) => return report.missing(topic, problem, "set log.device to one that `lsblk -d` lists"),
    }
    if is_in_use(path) {
        let found = format!("{shown} is in use by a node or a filesystem, so a durable write was not measured");
        return report.ok("durable write", found);
    }
    match ClaimedDevice::new(path) {
        Ok(claim) if matches!(claim.contents(), DeviceContents::Other(_)) => {
            report.ok("durable write", format!("{shown} holds other data, so a durable write was not measured"));
        }
        Ok(claim) => match claim.measure_lane_write(options) {
            Ok(write) => lane_write(&shown.to_string(), &write, report),
            Err(error) if is_block_error(&error) => report.unmet.push(format!("{shown}: {error}")),
            Err(error) => report.missing("durable write", format!("{shown}: {error}"), "see dmesg"),
        },
        Err(error) => report.missing(topic, error.to_string(), "allow the node's user to use the device (group disk)"),
    }
}

/// Checks a directory, or the place where it would be created. `measured` is `None` if the log is elsewhere.
pub(super) fn directory(
    machine: &Machine,
    path: &Path,
    topic: &'static str,
    measured: Option<&LaneWriteOptions>,
    report: &mut Report,
) {
    // Relative paths start at the working directory, which is not among their own ancestors.
    let whole = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    // A broken symbolic link is in the way too, so links are not followed.
    let is_there = |path: &&Path| path.symlink_metadata().is_ok();
    let existing = whole.ancestors().find(is_there).map_or_else(|| PathBuf::from("/"), Path::to_owned);
    let shown = existing.display().to_string();
    if !existing.is_dir() {
        report.missing(topic, format!("{shown} is not a directory"), "set another data_dir, or move that file");
        if topic == "data_dir" {
            report.unmet.push(format!("data_dir {}: {shown} is not a directory", path.display()));
        }
        return;
    }
    if rustix::fs::access(&existing, rustix::fs::Access::WRITE_OK).is_err() {
        let advice = format!("chown plimsoll {}, or set another data_dir", shell_word(&existing));
        report.missing(topic, format!("{shown} is not writable"), advice);
        if topic == "data_dir" {
            report.unmet.push(format!("data_dir {}: this user cannot write to {shown}", path.display()));
        }
        return;
    }
    if rustix::fs::statfs(&existing).is_ok_and(|found| IN_MEMORY.contains(&found.f_type)) {
        let found = format!("{shown} is in memory, and is lost when the machine stops");
        return report.suboptimal(topic, found, "use a directory on a disk");
    }
    let Some(options) = measured else {
        return report.ok(topic, format!("{shown} is writable; the log is on a device"));
    };
    match std::fs::metadata(&existing) {
        Ok(found) => disk_queue(machine, &shown, found.dev(), report),
        Err(error) => return report.missing(topic, format!("{shown}: {error}"), "use another directory"),
    }
    match measure_in(&existing, options) {
        Ok(write) => lane_write(&shown, &write, report),
        Err(error) if is_block_error(&error) => report.unmet.push(format!("{shown}: {error}")),
        Err(error) => {
            let advice = "put data_dir on ext4 or xfs, where it can be measured without creating a file";
            report.suboptimal("durable write", format!("{shown} was not measured: {error}"), advice);
        }
    }
}

/// Whether a measurement has failed because the storage allows no block of the log, or not `log.block_bytes`.
fn is_block_error(error: &std::io::Error) -> bool {
    error.kind() == ErrorKind::InvalidInput && error.raw_os_error().is_none()
}

pub(super) fn polling(shown: &str, polling: Result<(), &str>, report: &mut Report) {
    let topic = "disk polling";
    match polling {
        Ok(()) => report.ok(topic, format!("{shown} has poll queues; lanes poll their writes")),
        Err(why) => report.suboptimal(
            topic,
            format!("writes to {shown} wait for an interrupt: {why}"),
            "use an NVMe device, and on the kernel's command line: nvme.poll_queues=N, with N at least the number of lanes",
        ),
    }
}

pub(super) fn lane_write(shown: &str, write: &LaneWrite, report: &mut Report) {
    durable_write(shown, write, report);
    let topic = "hand-off";
    match write.hand_offs {
        // A single one may be chance, such as a journal that was busy.
        Some(count @ (0 | 1)) => {
            report.ok(topic, format!("the lane starts its writes itself: {count} of {TRIAL_WRITES} went to a worker"));
        }
        Some(count) => report.suboptimal(
            topic,
            format!("{count} of {TRIAL_WRITES} writes on {shown} went to a worker thread of io_uring"),
            "use a raw device (log.device), or ext4 without log.block_bytes",
        ),
        None => report.suboptimal(topic, "without io_uring, every write goes to another thread", "allow io_uring"),
    }
}

fn durable_write(shown: &str, write: &LaneWrite, report: &mut Report) {
    let WriteLatency { p50, p99, count, is_direct } = &write.latency;
    let length = match write.block_bytes {
        bytes @ ..1024 => format!("{bytes} B"),
        bytes => format!("{} KiB", bytes >> 10),
    };
    let found = format!(
        "{length} on {shown}: p50 {:.0} us, p99 {:.0} us ({count} writes{}{})",
        p50.as_secs_f64() * 1e6,
        p99.as_secs_f64() * 1e6,
        if write.is_polled { ", polled" } else { "" },
        if *is_direct { "" } else { ", through the page cache" }
    );
    if !is_direct {
        report.suboptimal("durable write", found, "put data_dir on ext4 or xfs, which support direct writes");
    } else if *p50 > SLOW {
        report.suboptimal("durable write", found, "use a disk with power-loss protection, such as a data centre NVMe");
    } else {
        report.ok("durable write", found);
    }
}

/// Checks the settings of the block device with this number.
pub(super) fn disk_queue(machine: &Machine, shown: &str, number: u64, report: &mut Report) {
    let of = format!("sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let queue = [format!("{of}/queue"), format!("{of}/../queue")].into_iter().find(|path| machine.has(path));
    let Some(queue) = queue else {
        let advice = "put the log on its own disk, with ext4 or xfs, or set log.device";
        return report.suboptimal("disk", format!("{shown} is on no block device known to the system"), advice);
    };
    let name = std::fs::canonicalize(machine.path(&queue)).ok();
    let name = name.and_then(|path| Some(path.parent()?.file_name()?.to_string_lossy().into_owned()));
    let name = name.unwrap_or_else(|| "X".to_owned());
    let is_rotating = machine.number(format!("{queue}/rotational")) == Some(1) && !name.starts_with("vd");
    if is_rotating {
        report.suboptimal("disk", format!("{shown} is on {name}, a rotating disk"), "use an NVMe device");
    } else {
        report.ok("disk", format!("{shown} is on {name}"));
    }
    match machine.read(format!("{queue}/write_cache")).as_deref() {
        Some("write through") => {
            report.ok("write cache", format!("{name}: write through, one command for a durable write"))
        }
        Some("write back") => {
            let fua = machine.number(format!("{queue}/fua")) == Some(1);
            let how = if fua { "a write with forced unit access" } else { "a write and a flush" };
            report.suboptimal(
                "write cache",
                format!("{name}: write back; a durable write is {how}"),
                "use a device with power-loss protection. Never set a device without it to \"write through\": commits would be \
                 lost in a power failure",
            );
        }
        other => report.ok("write cache", format!("{name}: {}", other.unwrap_or("unknown"))),
    }
    let scheduler = machine.read(format!("{queue}/scheduler")).unwrap_or_default();
    match parse_choice(&scheduler) {
        "none" | "" => report.ok("scheduler", format!("{name}: none")),
        chosen => {
            let advice = format!("echo none > /sys/block/{}/queue/scheduler", shell_word(&name));
            report.suboptimal("scheduler", format!("{name}: {chosen}"), advice);
        }
    }
}

pub(super) fn nvme(machine: &Machine, report: &mut Report) {
    let devices: Vec<String> = machine.list("sys/block").into_iter().filter(|name| name.starts_with("nvme")).collect();
    if devices.is_empty() {
        report.missing("NVMe", "no device", "put the log on its own NVMe device: [log] device = \"/dev/nvme0n1\"");
    } else {
        report.ok("NVMe", devices.join(", "));
    }
}
