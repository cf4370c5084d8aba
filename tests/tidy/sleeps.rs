//! A lane never sleeps: it polls, or it blocks in its parker.

use crate::Violations;
use crate::source::{SourceFile, product_files};

/// Functions that make a thread wait for a time.
const SLEEPS: &[&str] =
    &["sleep", "sleep_until", "nanosleep", "park_timeout", "recv_timeout", "wait_timeout", "wait_timeout_while"];

/// Beginnings of the paths with code that a lane runs.
const LANE_CODE: &[&str] = &[
    "src/address/",
    "src/disk/",
    "src/io/",
    "src/lane/",
    "src/link/",
    "src/log/",
    "src/logging/",
    "src/node/client_mux.rs",
    "src/node/lane.rs",
    "src/node/links.rs",
    "src/node/observe/observer.rs",
    "src/os/",
    "src/raft/",
    "src/ring/",
    "src/security/",
    "src/types",
    "src/watermark/",
    "src/wire/",
];

/// Functions in those paths that no running lane calls.
const BESIDE_LANES: &[&str] = &[
    // Before a log is opened.
    "src/disk/await_writers.rs::await_writers_within",
    "src/disk/device/mod.rs::retry_while_busy",
    // In `plimsoll doctor`.
    "src/disk/lane_write.rs::count_hand_offs",
    // On threads of their own.
    "src/disk/journal.rs::await_write",
    "src/disk/segment_worker.rs::await_retry",
    "src/disk/segment_worker.rs::wait",
    "src/link/dpdk/host/mod.rs::monitor_links",
    // When the process ends.
    "src/logging/mod.rs::flush",
];

/// Returns the functions of this file that sleep, as `path::name`, each with the line of the call.
fn sleepers(file: &SourceFile) -> Vec<(String, usize)> {
    let mut found = Vec::new();
    for call in file.product_tokens().iter().filter(|token| token.text.split("::").any(|word| SLEEPS.contains(&word))) {
        let innermost = file.functions.iter().rfind(|(_, lines)| lines.contains(&call.line));
        found.push((format!("{}::{}", file.path, innermost.map_or("", |(name, ..)| name)), call.line));
    }
    found
}

#[test]
fn lanes_do_not_sleep() {
    let mut wrong = Violations::default();
    let mut unused = BESIDE_LANES.to_vec();
    for file in product_files().filter(|file| LANE_CODE.iter().any(|path| file.path.starts_with(path))) {
        for (function, line) in sleepers(file) {
            unused.retain(|listed| *listed != function);
            if !BESIDE_LANES.contains(&function.as_str()) {
                wrong.add(file, line, &format!("{function} sleeps; list it in BESIDE_LANES if no lane calls it"));
            }
        }
    }
    wrong.assert_empty();
    assert!(unused.is_empty(), "BESIDE_LANES lists functions that do not sleep: {unused:?}");
    for path in LANE_CODE {
        assert!(product_files().any(|file| file.path.starts_with(path)), "LANE_CODE lists {path}, which is gone");
    }
}
