//! Options with units: `--timeout 5s`, `--record-bytes 4KiB`.

use std::ops::RangeInclusive;

use plimsoll::local::program::{parse_bytes, parse_seconds};

/// Parses a whole number of seconds within `allowed`.
pub(crate) fn seconds(text: &str, allowed: RangeInclusive<u64>) -> Result<u64, String> {
    let seconds = parse_seconds(text)?;
    if seconds.fract() != 0.0 || !allowed.contains(&(seconds as u64)) {
        return Err(format!("give whole seconds from {} to {}", allowed.start(), allowed.end()));
    }
    Ok(seconds as u64)
}

/// Parses a time to wait, in whole seconds.
pub(crate) fn any_seconds(text: &str) -> Result<u64, String> {
    seconds(text, 0..=u32::MAX.into())
}

/// Parses 1 to 3600 seconds.
pub(crate) fn up_to_an_hour(text: &str) -> Result<u64, String> {
    seconds(text, 1..=3600)
}

/// Parses 1 to `MAX` bytes.
pub(crate) fn bytes<const MAX: usize>(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text)?;
    if (1..=MAX as u64).contains(&bytes) { Ok(bytes) } else { Err(format!("give 1 to {MAX} bytes")) }
}
