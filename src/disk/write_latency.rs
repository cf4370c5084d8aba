//! Latency of durable writes of 4 KiB, one after another. No commit can be faster.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use super::direct_io::AlignedBuffer;

const WRITE_BYTES: usize = 4096;

/// Writes cycle through a part of this length, which is written once before.
pub(super) const PART_BYTES: usize = 1 << 20;

/// Maximum number of writes to measure.
const SAMPLES_MAX: usize = 5000;

/// Measured latency of durable writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteLatency {
    /// Median.
    pub p50: Duration,
    /// 99th percentile.
    pub p99: Duration,
    /// Number of writes.
    pub count: usize,
    /// Whether the writes bypassed the page cache.
    pub is_direct: bool,
}

/// Measures writes to an unnamed temporary file in `directory`. Fails on filesystems without such files (`O_TMPFILE`).
pub fn measure_writes_in(directory: &Path, lasting: Duration) -> io::Result<WriteLatency> {
    let until = Instant::now() + lasting;
    let (file, is_direct) = create_unnamed(directory)?;
    let mut zeros = AlignedBuffer::zeroed(WRITE_BYTES);
    let mut part = (0..PART_BYTES as u64).step_by(WRITE_BYTES).cycle();
    let taken = sample_writes(until, || {
        let at = part.next().unwrap_or(0);
        file.write_all_at(zeros.bytes(), at)
    })?;
    Ok(summary(taken, is_direct))
}

/// Creates an unnamed file of [`PART_BYTES`] for durable writes. Also returns whether they bypass the page cache.
pub(super) fn create_unnamed(directory: &Path) -> io::Result<(File, bool)> {
    let open = |flags| {
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE | libc::O_DSYNC | flags);
        options.open(directory)
    };
    let (file, is_direct) = match open(libc::O_DIRECT) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => (open(0)?, false),
        opened => (opened?, true),
    };
    let mut zeros = AlignedBuffer::zeroed(PART_BYTES);
    file.write_all_at(zeros.bytes(), 0)?;
    file.sync_all()?;
    Ok((file, is_direct))
}

/// Measures writes that repeat the data at `at`.
pub(super) fn measure_rewrites(file: &File, at: u64, lasting: Duration) -> io::Result<WriteLatency> {
    let until = Instant::now() + lasting;
    let mut block = AlignedBuffer::zeroed(WRITE_BYTES);
    file.read_exact_at(block.bytes(), at)?;
    Ok(summary(sample_writes(until, || file.write_all_at(block.bytes(), at))?, true))
}

pub(super) fn sample_writes(until: Instant, mut write: impl FnMut() -> io::Result<()>) -> io::Result<Vec<Duration>> {
    let mut taken = Vec::new();
    // Measures at least one write, however long it takes.
    while taken.is_empty() || (taken.len() < SAMPLES_MAX && Instant::now() < until) {
        let begun = Instant::now();
        write()?;
        taken.push(begun.elapsed());
    }
    Ok(taken)
}

pub(super) fn summary(mut taken: Vec<Duration>, is_direct: bool) -> WriteLatency {
    taken.sort_unstable();
    let count = taken.len();
    let at = |hundredths: usize| taken[(count * hundredths / 100).min(count - 1)];
    WriteLatency { p50: at(50), p99: at(99), count, is_direct }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::support::{require, temp_dir};

    #[test]
    fn a_directory_is_measured_and_left_as_it_was() {
        let directory = temp_dir();
        let unnamed = OpenOptions::new().write(true).custom_flags(libc::O_TMPFILE).open(&directory);
        if require("a temporary directory with O_TMPFILE", unnamed).is_some() {
            let timing = measure_writes_in(directory.path(), Duration::from_millis(50)).unwrap();
            assert!(timing.count > 0 && Duration::ZERO < timing.p50 && timing.p50 <= timing.p99, "{timing:?}");
        }
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 0);
        std::fs::remove_dir(&directory).unwrap();
        measure_writes_in(directory.path(), Duration::from_millis(50)).unwrap_err();
    }

    #[test]
    fn quantiles_are_those_of_what_was_taken() {
        let taken = (1..=100).rev().map(Duration::from_micros).collect();
        let timing = summary(taken, true);
        assert_eq!((timing.p50.as_micros(), timing.p99.as_micros(), timing.count), (51, 100, 100));
        let one = summary(vec![Duration::from_micros(7)], false);
        assert_eq!((one.p50, one.p99), (Duration::from_micros(7), Duration::from_micros(7)));
    }
}
