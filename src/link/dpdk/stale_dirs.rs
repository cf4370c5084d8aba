//! Removes runtime directories of DPDK that ended processes have left behind. Each takes about one megabyte of memory,
//! and is never reused because its name contains the process id.

use std::fs::{self, File};
use std::path::Path;

use rustix::fs::{FlockOperation, fcntl_lock};

/// Prefix of the directory names, before the process id.
pub(super) const PREFIX: &str = "plimsoll-";

/// File that DPDK keeps locked while it runs.
const LOCK_FILE: &str = "config";

/// Removes the directories of ended processes in `runtime`. Ignores errors.
pub(super) fn remove_stale(runtime: &Path) {
    let Ok(entries) = fs::read_dir(runtime) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let id = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse::<u32>().ok());
        if id.is_some_and(|id| is_gone(id, &entry.path())) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Checks the id and the lock: a starting process has no lock yet, and one in another PID namespace another id.
fn is_gone(id: u32, directory: &Path) -> bool {
    if Path::new("/proc").join(id.to_string()).exists() {
        return false;
    }
    let Ok(file) = File::options().read(true).write(true).open(directory.join(LOCK_FILE)) else {
        return false;
    };
    fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).is_ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Fixed: hundreds of killed nodes had left hundreds of megabytes.
    #[test]
    fn only_directories_of_dead_processes_are_removed() {
        let directory = crate::support::temp_dir();
        let runtime = directory.path();
        let gone = format!("{PREFIX}{}", u32::MAX);
        let lives = format!("{PREFIX}{}", std::process::id());
        for name in [gone.as_str(), lives.as_str(), "rte", "plimsoll-mine"] {
            fs::create_dir_all(runtime.join(name)).unwrap();
            fs::write(runtime.join(name).join(LOCK_FILE), "x").unwrap();
        }
        remove_stale(runtime);
        let is_left = |name: &str| runtime.join(name).exists();
        assert!(!is_left(&gone));
        assert!(is_left(&lives) && is_left("rte") && is_left("plimsoll-mine"));
    }
}
