//! The list of a checkpoint's files: text that a person can read.
//! ```text
//! plimsoll-checkpoint 1
//! cluster 00c0ffee00c0ffee
//! covers 4711              a line for each shard, from 0 on: the last index
//! file 1048576 89abcdef tables
//! end 01234567             CRC32C of all lines before
//! ```

use std::fmt::Write as _;

use crate::limits::SHARDS_MAX;
use crate::types::{ClusterId, Index, ShardId, crc32c};

const TITLE: &str = "plimsoll-checkpoint 1";

/// Content of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The cluster whose records are in the checkpoint.
    pub cluster: ClusterId,
    /// The last covered index of each shard, from shard 0 on.
    pub covered: Vec<Index>,
    /// All files except the manifest, by name.
    pub files: Vec<CheckpointFile>,
}

/// File of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointFile {
    /// Name in the checkpoint's directory.
    pub name: String,
    /// Length in bytes.
    pub len_bytes: u64,
    /// CRC32C of the content.
    pub crc: u32,
}

impl Manifest {
    /// Returns the last index of a shard that the checkpoint covers; 0 for none.
    pub fn covered_of(&self, shard: ShardId) -> Index {
        self.covered.get(shard.0 as usize).copied().unwrap_or_default()
    }

    /// Returns the first shard that the checkpoint does not cover up to its index in `needed`, from shard 0 on.
    pub fn first_uncovered(&self, needed: &[Index]) -> Option<ShardId> {
        (0..)
            .map(ShardId)
            .zip(needed)
            .find(|(shard, needed)| self.covered_of(*shard) < **needed)
            .map(|(shard, _)| shard)
    }

    /// Whether the checkpoint covers more of some shard than another one of the same cluster.
    pub(super) fn covers_more_than(&self, other: &Manifest) -> bool {
        self.cluster == other.cluster && other.first_uncovered(&self.covered).is_some()
    }

    /// Returns the text of the manifest.
    pub fn encode(&self) -> String {
        let Manifest { cluster, covered, files } = self;
        let mut text = format!("{TITLE}\ncluster {:016x}\n", cluster.0);
        for index in covered {
            let _ = writeln!(text, "covers {index}");
        }
        for CheckpointFile { name, len_bytes, crc } in files {
            let _ = writeln!(text, "file {len_bytes} {crc:08x} {name}");
        }
        let crc = crc32c(text.as_bytes());
        let _ = writeln!(text, "end {crc:08x}");
        text
    }

    /// Reads the text of a manifest. Fails if it is damaged, or if a file could lie outside of the directory.
    pub fn decode(text: &str) -> Result<Manifest, String> {
        let damaged = || "its manifest is damaged".to_owned();
        let body_bytes = text.rfind("end ").ok_or_else(damaged)?;
        let (body, end) = text.split_at(body_bytes);
        if end != format!("end {:08x}\n", crc32c(body.as_bytes())) {
            return Err(damaged());
        }
        // A file's name may end with a carriage return.
        let mut lines = body.split_terminator('\n');
        if lines.next() != Some(TITLE) {
            return Err("its manifest has a format that this build does not read".to_owned());
        }
        let mut manifest = Manifest { cluster: ClusterId(0), covered: Vec::new(), files: Vec::new() };
        for line in lines {
            manifest.read_line(line).ok_or_else(|| format!("its manifest has an invalid line: {line}"))?;
        }
        Ok(manifest)
    }

    fn read_line(&mut self, line: &str) -> Option<()> {
        match line.split_once(' ')? {
            ("cluster", id) => self.cluster = ClusterId(u64::from_str_radix(id, 16).ok()?),
            ("covers", index) if self.covered.len() < SHARDS_MAX as usize => {
                self.covered.push(Index(index.parse().ok()?));
            }
            ("file", file) => {
                let mut words = file.splitn(3, ' ');
                let (len_bytes, crc) = (words.next()?.parse().ok()?, u32::from_str_radix(words.next()?, 16).ok()?);
                let name = words.next().filter(|name| is_file_name(name))?.to_owned();
                self.files.push(CheckpointFile { name, len_bytes, crc });
            }
            _ => return None,
        }
        Some(())
    }
}

/// Returns whether a name from another node stays in the checkpoint's directory.
fn is_file_name(name: &str) -> bool {
    !name.is_empty() && name != "." && name != ".." && name != super::MANIFEST && !name.contains(['/', '\0'])
}
