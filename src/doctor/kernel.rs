//! Kernel features: io_uring, locked memory, huge pages.

use rustix::process::{Resource, getrlimit};

use super::Report;
use super::machine::{Machine, parse_choice};
use crate::config::{Config, LinkKind, MemoryConfig};
use crate::disk::{BACKEND_VARIABLE, DiskBackend};
use crate::os::reactor::probe::{Features, probe};

const MIB: u64 = 1 << 20;

pub(super) fn examine(machine: &Machine, config: Option<&Config>, report: &mut Report) {
    io_uring(machine, &probe(), report);
    let forced = std::env::var(BACKEND_VARIABLE).ok();
    if let Err(why) = DiskBackend::choose(forced.as_deref()) {
        report.unmet.push(why);
    }
    let limit = getrlimit(Resource::Memlock).current;
    memlock(limit, wanted_bytes(config, LinkKind::Rdma.is_built()), report);
    huge_pages(machine, config.is_some_and(|config| config.links.contains(&LinkKind::Dpdk)), report);
    buffer_pages(machine, report);
}

/// Returns the memory that a node's lanes lock: their buffers for the disk, and with RDMA also the receive slots of the
/// peers. RDMA registers the buffers a second time, and the kernel counts each registration.
pub(super) fn wanted_bytes(config: Option<&Config>, has_rdma: bool) -> u64 {
    let Some(config) = config else { return MemoryConfig::default().bytes() as u64 };
    let pool_bytes = config.memory.bytes() as u64;
    let peers = config.members.len().saturating_sub(1) as u64;
    let rdma_bytes = if has_rdma && config.links.contains(&LinkKind::Rdma) && peers > 0 {
        pool_bytes + peers * config.rdma.bytes_per_peer()
    } else {
        0
    };
    u64::from(config.lanes) * (pool_bytes + rdma_bytes)
}

pub(super) fn io_uring(machine: &Machine, features: &Features, report: &mut Report) {
    let topic = "io_uring";
    let flavour = match &features.completion_mode {
        Ok(flavour) => *flavour,
        Err(why) => {
            let has_selinux = machine.number("sys/fs/selinux/enforce") == Some(1);
            let mut switch = match machine.number("proc/sys/kernel/io_uring_disabled") {
                Some(0) if has_selinux => {
                    "allow io_uring_setup, io_uring_enter and io_uring_register in any seccomp filter".to_owned()
                }
                Some(0) => "no sysctl disables it, so a seccomp filter forbids it: allow io_uring_setup, \
                            io_uring_enter and io_uring_register in the container's profile"
                    .to_owned(),
                Some(_) => "sysctl kernel.io_uring_disabled=0".to_owned(),
                None => "use Linux 6.1 or later".to_owned(),
            };
            if has_selinux {
                switch +=
                    "; SELinux is enforcing and may deny io_uring, too: ausearch -m avc -ts recent shows its denials";
            }
            return report.missing(topic, format!("{why}; nodes use the blocking disk and epoll instead"), switch);
        }
    };
    match (features.is_best, &features.buffers, &features.files) {
        (false, ..) => report.suboptimal(
            topic,
            format!("{flavour}; this kernel lacks SINGLE_ISSUER with DEFER_TASKRUN"),
            "use Linux 6.1 or later",
        ),
        (true, Err(why), _) | (true, Ok(()), Err(why)) => report.suboptimal(
            topic,
            format!("{flavour}, but memory or files cannot be registered: {why}"),
            "raise the memlock limit (below)",
        ),
        (true, Ok(()), Ok(())) => {
            report.ok(topic, format!("{flavour}; buffers and files can be registered"));
        }
    }
    let topic = "io_uring NAPI";
    match &features.napi {
        Ok(()) => report.ok(topic, "blocked lanes can poll the network card, with sysctl net.core.busy_poll"),
        Err(why) => report.missing(
            topic,
            format!("blocked lanes wait for the network card's interrupt: {why}"),
            "use Linux 6.9 or later",
        ),
    }
}

pub(super) fn memlock(limit: Option<u64>, wanted: u64, report: &mut Report) {
    let topic = "memlock";
    match limit {
        None => report.ok(topic, "no limit"),
        // The rings need some locked memory themselves.
        Some(limit) if limit >= wanted + 8 * MIB => {
            report.ok(topic, format!("{} MiB may be locked, a node needs {} MiB", limit / MIB, wanted / MIB));
        }
        Some(limit) => report.suboptimal(
            topic,
            format!(
                "{} MiB may be locked, a node registers {} MiB: each write pins its own pages instead, and the link over \
                 RDMA is not available",
                limit / MIB,
                wanted / MIB
            ),
            "LimitMEMLOCK=infinity in the unit; ulimit -l unlimited; --ulimit memlock=-1 for a container",
        ),
    }
}

pub(super) fn huge_pages(machine: &Machine, is_wanted: bool, report: &mut Report) {
    let topic = "huge pages";
    let meminfo = machine.read("proc/meminfo").unwrap_or_default();
    let number = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        line.split_whitespace().next()?.parse::<u64>().ok()
    };
    let reserved = number("HugePages_Total").unwrap_or(0);
    let free = number("HugePages_Free").unwrap_or(0);
    let size_kib = number("Hugepagesize").unwrap_or(2048);
    if reserved > 0 {
        report.ok(topic, format!("{reserved} of {size_kib} KiB reserved, {free} free"));
    } else if is_wanted {
        report.missing(
            topic,
            "none is reserved: DPDK is slower, and cannot drive a card without an IOMMU",
            crate::os::pci::RESERVE_HUGE_PAGES,
        );
    } else {
        report.ok(topic, "none is reserved. Only DPDK needs reserved ones");
    }
}

/// The lanes' buffers ask for transparent huge pages. Reserved ones do not serve them.
pub(super) fn buffer_pages(machine: &Machine, report: &mut Report) {
    let topic = "buffer pages";
    let setting = machine.read("sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
    match parse_choice(&setting) {
        mode @ ("always" | "madvise") => report.ok(topic, format!("the buffers get huge pages ({mode})")),
        _ => report.suboptimal(
            topic,
            "the buffers have pages of 4 KiB, because transparent huge pages are disabled",
            "echo madvise > /sys/kernel/mm/transparent_hugepage/enabled",
        ),
    }
}
