//! A clock that no setting moves, and that all processes of one boot share.

use std::sync::LazyLock;

use rustix::time::{ClockId, clock_gettime};

/// Returns a number that names this boot, and the milliseconds since it. Returns `None` without `/proc`.
pub(crate) fn boot_time() -> Option<(u32, u64)> {
    static BOOT: LazyLock<Option<u32>> =
        LazyLock::new(|| std::fs::read("/proc/sys/kernel/random/boot_id").ok().map(|id| crate::types::crc32c(&id)));
    let now = clock_gettime(ClockId::Boottime);
    BOOT.map(|boot| (boot, now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000))
}
