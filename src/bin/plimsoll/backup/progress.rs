//! Shows on a terminal that a backup or a restore advances.

use std::time::Duration;

use indicatif::{HumanBytes, ProgressBar, ProgressState, ProgressStyle};

/// Returns a count of this process in `/proc/self/io`.
fn counted_bytes(key: &str) -> u64 {
    let text = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok()).unwrap_or(0)
}

/// Runs `work`, and meanwhile shows how much it has read and written.
pub(super) fn with_progress<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let mut style = ProgressStyle::with_template("{spinner} {msg}: {read} read, {written} written, {elapsed}")
        .expect("the template is valid");
    for (name, key) in [("read", "rchar:"), ("written", "wchar:")] {
        let before = counted_bytes(key);
        style = style.with_key(name, move |_: &ProgressState, out: &mut dyn std::fmt::Write| {
            let _ = write!(out, "{}", HumanBytes(counted_bytes(key).saturating_sub(before)));
        });
    }
    let bar = ProgressBar::new_spinner().with_style(style).with_message(what.to_owned());
    if !bar.is_hidden() {
        bar.enable_steady_tick(Duration::from_millis(200));
    }
    let result = work();
    bar.finish_and_clear();
    result
}
