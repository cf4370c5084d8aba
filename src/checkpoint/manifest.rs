//! The list of a checkpoint's files: text that a person can read.
//! ```text
//! plimsoll-checkpoint 2
//! cluster 00c0ffee00c0ffee
//! covers 4711                   a line for each shard, from 0 on: the last index
//! author 00c0ffee00c0ff 2 checked   the history, the node of the engine, and whether a load had matched a digest
//! digest 1 00000000c0ffee00     the version and the value of the tables' digest, if the engine has one
//! file 1048576 SHA256 tables    the length, the checksum and the name
//! link 1048576 SHA256 17.sst    a file that the engine has linked, and so never changes
//! end 01234567                  CRC32C of all lines before
//! ```
//! Version 1 has no `author`, `digest` or `link`, and a file has its CRC32C. Release 0.1.3 reads only that version.

use std::fmt::Write as _;

use super::FileChecksum;
use crate::limits::SHARDS_MAX;
use crate::types::{ClusterId, ClusterLevel, Index, NodeId, ShardId, TableDigest, crc32c};

const TITLE_1: &str = "plimsoll-checkpoint 1";
const TITLE_2: &str = "plimsoll-checkpoint 2";

/// Content of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The cluster whose records are in the checkpoint.
    pub cluster: ClusterId,
    /// The last covered index of each shard, from shard 0 on.
    pub covered: Vec<Index>,
    /// The engine that has saved the tables. `None` if its takeover has not named it, and after a restore.
    pub author: Option<CheckpointAuthor>,
    /// The digest of the saved tables. They must have the same digest after a load.
    pub digest: Option<TableDigest>,
    /// All files except the manifest, by name.
    pub files: Vec<CheckpointFile>,
}

/// The engine that has saved a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointAuthor {
    /// The founding of its cluster, as in a [`Bookmark`](crate::engine::Bookmark).
    pub history: u64,
    /// The node beside which it ran.
    pub node: NodeId,
    /// Whether it knew of a load that has given the saved digest.
    pub is_checked: bool,
}

/// File of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointFile {
    /// Name in the checkpoint's directory.
    pub name: String,
    /// Length in bytes.
    pub len_bytes: u64,
    /// Checksum of the content.
    pub checksum: FileChecksum,
    /// Whether an engine has linked the file into the checkpoint, which declares that it never changes.
    pub is_linked: bool,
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

    /// Returns the level that a cluster needs for this manifest.
    pub(crate) fn level(&self) -> ClusterLevel {
        let is_new = |file: &CheckpointFile| file.is_linked || file.checksum.identifies_content();
        if self.author.is_some() || self.digest.is_some() || self.files.iter().any(is_new) {
            ClusterLevel::Own
        } else {
            ClusterLevel::Last
        }
    }

    fn title(&self) -> &'static str {
        if self.level() == ClusterLevel::Last { TITLE_1 } else { TITLE_2 }
    }

    /// Returns the text of the manifest.
    pub fn encode(&self) -> String {
        let Manifest { cluster, covered, author, digest, files } = self;
        let mut text = format!("{}\ncluster {:016x}\n", self.title(), cluster.0);
        for index in covered {
            let _ = writeln!(text, "covers {index}");
        }
        if let Some(CheckpointAuthor { history, node, is_checked }) = author {
            let _ = writeln!(text, "author {history:014x} {node} {}checked", if *is_checked { "" } else { "un" });
        }
        if let Some(TableDigest { version, value }) = digest {
            let _ = writeln!(text, "digest {version} {value:016x}");
        }
        for CheckpointFile { name, len_bytes, checksum, is_linked } in files {
            let _ = writeln!(text, "{} {len_bytes} {checksum} {name}", if *is_linked { "link" } else { "file" });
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
        let Some(title @ (TITLE_1 | TITLE_2)) = lines.next() else {
            return Err("its manifest has a format that this build does not read".to_owned());
        };
        let mut manifest =
            Manifest { cluster: ClusterId(0), covered: Vec::new(), author: None, digest: None, files: Vec::new() };
        for line in lines {
            manifest.read_line(line).ok_or_else(|| format!("its manifest has an invalid line: {line}"))?;
        }
        if title == manifest.title() { Ok(manifest) } else { Err(damaged()) }
    }

    fn read_line(&mut self, line: &str) -> Option<()> {
        match line.split_once(' ')? {
            ("cluster", id) => self.cluster = ClusterId(u64::from_str_radix(id, 16).ok()?),
            ("covers", index) if self.covered.len() < SHARDS_MAX as usize => {
                self.covered.push(Index(index.parse().ok()?));
            }
            ("author", author) => {
                let [history, node, proof @ ("checked" | "unchecked")] = *Vec::from_iter(author.split(' ')) else {
                    return None;
                };
                let history = u64::from_str_radix(history, 16).ok()?;
                let node = NodeId(node.parse().ok()?);
                self.author = Some(CheckpointAuthor { history, node, is_checked: proof == "checked" });
            }
            ("digest", digest) => {
                let (version, value) = digest.split_once(' ')?;
                self.digest = Some(TableDigest::new(version.parse().ok()?, u64::from_str_radix(value, 16).ok()?));
            }
            (kind @ ("file" | "link"), file) => {
                let mut words = file.splitn(3, ' ');
                let len_bytes = words.next()?.parse().ok()?;
                let checksum = FileChecksum::parse(words.next()?)?;
                let name = words.next().filter(|name| is_file_name(name))?.to_owned();
                self.files.push(CheckpointFile { name, len_bytes, checksum, is_linked: kind == "link" });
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
