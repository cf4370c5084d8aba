//! Memory limits for clients and engines. They are fixed, and lower if the machine or the cgroup has little memory.

use std::path::Path;

use crate::limits::{CLIENT_MEMORY_BYTES_MAX, CLIENT_MEMORY_BYTES_MIN, RING_MEMORY_BYTES_MAX};
use crate::logging::log_info;

/// Clients and rings each get at most this fraction of the node's memory.
const MEMORY_FRACTION: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MemoryBudget {
    /// For incomplete requests of one lane's clients. Replies that wait to be sent get the same again.
    pub(super) client_bytes: usize,
    /// For all rings of the node.
    pub(super) ring_bytes: usize,
}

impl MemoryBudget {
    /// Returns the limits for a node with this number of lanes on this machine.
    pub(super) fn detect(lanes: u16) -> MemoryBudget {
        MemoryBudget::from_memory(memory_bytes(&|path| std::fs::read_to_string(path).ok()), lanes)
    }

    fn from_memory(memory_bytes: usize, lanes: u16) -> MemoryBudget {
        let part = memory_bytes / MEMORY_FRACTION;
        MemoryBudget {
            client_bytes: (part / 2 / usize::from(lanes)).clamp(CLIENT_MEMORY_BYTES_MIN, CLIENT_MEMORY_BYTES_MAX),
            ring_bytes: part.min(RING_MEMORY_BYTES_MAX),
        }
    }

    /// Logs limits that are lower than usual.
    pub(super) fn report(self) {
        if self != MemoryBudget::from_memory(usize::MAX, 1) {
            log_info(format_args!(
                "memory is limited: {} MiB per lane for long requests, as much for replies, and {} MiB for all rings",
                self.client_bytes >> 20,
                self.ring_bytes >> 20
            ));
        }
    }
}

/// The machine's memory, or the lowest limit of the cgroups of this process. `usize::MAX` if unknown.
fn memory_bytes(read: &dyn Fn(&Path) -> Option<String>) -> usize {
    let machine = read("/proc/meminfo".as_ref())
        .and_then(|text| text.lines().next()?.split_whitespace().nth(1)?.parse::<usize>().ok())
        .map_or(usize::MAX, |kib| kib.saturating_mul(1024));
    let groups = read("/proc/self/cgroup".as_ref()).unwrap_or_default();
    let limits = groups.lines().flat_map(|group| {
        let mut fields = group.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        };
        let is_of_memory = controllers.is_empty() || controllers.split(',').any(|name| name == "memory");
        let groups = Path::new(path.trim_start_matches('/')).ancestors().filter(move |_| is_of_memory);
        groups.filter_map(move |group| read(&Path::new(root).join(group).join(file))?.trim().parse().ok())
    });
    limits.fold(machine, usize::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory_of(files: &[(&str, &str)]) -> usize {
        let read =
            |path: &Path| files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| (*text).to_owned());
        memory_bytes(&read)
    }

    #[test]
    fn memory_is_the_lowest_limit_above_the_process() {
        let meminfo = ("/proc/meminfo", "MemTotal:       16777216 kB\nMemFree:  9 kB\n");
        assert_eq!(memory_of(&[]), usize::MAX);
        assert_eq!(memory_of(&[meminfo]), 16 << 30);
        let unified = ("/proc/self/cgroup", "0::/system.slice/plimsoll.service\n");
        let unlimited = ("/sys/fs/cgroup/system.slice/plimsoll.service/memory.max", "max\n");
        assert_eq!(memory_of(&[meminfo, unified, unlimited]), 16 << 30);
        let slice = ("/sys/fs/cgroup/system.slice/memory.max", "2147483648\n");
        assert_eq!(memory_of(&[meminfo, unified, unlimited, slice]), 2 << 30);
        let former = ("/proc/self/cgroup", "5:devices:/\n4:memory:/box\n0::/\n");
        let limit = ("/sys/fs/cgroup/memory/box/memory.limit_in_bytes", "1073741824\n");
        let none = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(memory_of(&[meminfo, former, limit, none]), 1 << 30);
    }

    #[test]
    fn bounds_shrink_with_the_memory() {
        let usual = MemoryBudget { client_bytes: CLIENT_MEMORY_BYTES_MAX, ring_bytes: RING_MEMORY_BYTES_MAX };
        assert_eq!(MemoryBudget::from_memory(usize::MAX, 1), usual);
        assert_eq!(
            MemoryBudget::from_memory(2 << 30, 2),
            MemoryBudget { client_bytes: 64 << 20, ring_bytes: 256 << 20 }
        );
        assert_eq!(MemoryBudget::from_memory(256 << 20, 8).client_bytes, CLIENT_MEMORY_BYTES_MIN);
    }
}
