//! The table of fuzz targets, for libFuzzer (`tests/fuzz/run`) and for `plimsoll-sim --fuzz`.
//!
//! A target accepts or rejects its input, and never panics. Accepted input must encode to the same bytes or value.
//! Code that needs private items is in `src`, in modules named `fuzz`.

#[cfg(feature = "node")]
mod device;
mod frames;
#[cfg(feature = "node")]
mod manifests;
mod packets;
mod records;

use std::fs;
use std::path::{Path, PathBuf};

use plimsoll::sim::fuzz::{Target, TargetParts};

/// Every target with its name.
pub(crate) const ALL: &[(&str, TargetParts)] = &[
    ("wire", frames::WIRE),
    ("ethernet", packets::ETHERNET),
    ("log", TargetParts { repair: records::repair_log, ..Target::Log.parts() }),
    ("bundle", plimsoll::sim::fuzz::BUNDLE),
    ("raft", Target::Raft.parts()),
    ("datagram", packets::DATAGRAM),
    ("datagram-link", Target::DatagramLink.parts()),
    ("attach", packets::ATTACH),
    ("checkpoint", frames::CHECKPOINT),
    #[cfg(feature = "node")]
    ("checkpoint-manifest", manifests::CHECKPOINT),
    #[cfg(feature = "node")]
    ("mark", manifests::MARK),
    #[cfg(feature = "node")]
    ("backup", manifests::BACKUP),
    #[cfg(feature = "node")]
    ("superblock", device::SUPERBLOCK),
    #[cfg(feature = "node")]
    ("segment-table", device::TABLE),
    #[cfg(feature = "node")]
    ("config", manifests::CONFIG),
    #[cfg(feature = "node")]
    ("kafka", {
        use plimsoll::kafka::fuzz::{attempt, samples};
        TargetParts { samples, repair: |_| {}, attempt }
    }),
];

/// Returns the target with this name. The error lists the names.
pub(crate) fn find(name: &str) -> Result<TargetParts, String> {
    let found = ALL.iter().find(|(known, _)| *known == name);
    found.map(|(_, parts)| *parts).ok_or_else(|| {
        let names: Vec<&str> = ALL.iter().map(|(name, _)| *name).collect();
        let hint = if cfg!(feature = "node") { "" } else { "; a build with the feature \"node\" has more" };
        format!("unknown fuzz target {name}; use one of {}{hint}", names.join(", "))
    })
}

/// Returns the directory with a target's saved inputs, relative to the repository's root.
pub(crate) fn corpus_directory(name: &str) -> PathBuf {
    Path::new("tests/corpus").join(name)
}

/// Returns the saved inputs of a target and its samples, in a fixed order.
pub(crate) fn first_inputs(name: &str, parts: TargetParts) -> Vec<Vec<u8>> {
    let entries = fs::read_dir(corpus_directory(name)).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    let saved = paths.iter().map(|path| fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display())));
    saved.chain((parts.samples)()).collect()
}

/// Reads a little-endian `u32`.
fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|index| bytes[at + index]))
}

/// Writes a little-endian `u32`.
fn set_word(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}
