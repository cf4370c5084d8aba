//! Backups: all committed entries of a cluster as files, and the engine's newest checkpoint.
//! ```text
//! DIRECTORY/manifest.toml   written last: without it, the backup is incomplete. Its first line is a comment with
//!                           a checksum of the other lines and of stopped.toml; earlier releases wrote none
//!           shard-00000     pieces, each with its length as a u64 before it: first the shard's base, or nothing if the
//!                           log is whole; then its entries, with the same bytes as in the log
//!           checkpoint/     as in a data directory, if the engine has saved one
//!           stopped.toml    only from a stopped node: which entries it knew to be committed
//! ```
//! [`write()`] makes a backup from a running node, with everything that was acknowledged before it began.
//! [`survivor::back_up`](crate::node::survivor::back_up) makes one from a stopped node. [`verify()`] checks a
//! backup.
//! [`Node::restore`](crate::node::Node::restore) makes data directories from it.
//!
//! [`follow`](crate::node::follow::follow) keeps a *series* of such backups current. [`moments()`] lists the moments of
//! either kind, and a [`RestorePlan`](crate::node::restore::RestorePlan) restores one of them.

pub(crate) mod charters;
mod content;
mod database;
mod files;
mod image;
mod moment;
mod moments;
mod output;
mod read;
mod search;
pub(crate) mod series;
mod stopped;
#[cfg(test)]
pub(crate) mod tests;
mod verify;
mod window;
mod write;
#[cfg(test)]
mod write_tests;

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub(crate) use self::content::copied_base;
pub(crate) use self::database::complete_checkpoint;
pub use self::image::{BackupImage, VerifiedBackup, verify};
pub use self::moment::Moment;
pub use self::moments::{BackupMoments, MomentRange, moments};
pub(crate) use self::output::BackupOutput;
pub use self::read::{read_records, read_transactions};
pub use self::series::is_series;
use self::stopped::STOPPED;
pub use self::stopped::{StoppedNode, StoppedShard};
pub(crate) use self::write::write_for_series;
pub use self::write::{BackupSource, write};
use crate::limits::FRAME_BYTES_MAX;
use crate::log::record::{self, RecordKind, RecordRef};
use crate::types::{ClusterId, EntryId, Index, ShardId, crc32c_append};
use crate::watermark::StreamBase;

const FORMAT: u32 = 1;

/// Format of a backup with stand-ins for lost entries.
const FORMAT_WITH_LOSSES: u32 = 2;

/// Format of a backup with a writer.
const FORMAT_WITH_WRITERS: u32 = 3;

/// Format of every backup of a cluster with bundles. The steps of release 0.1.3 have this format, too.
const FORMAT_WITH_BUNDLES: u32 = 4;

/// Directory of the engine's checkpoint.
pub(crate) const CHECKPOINT: &str = "checkpoint";

const MANIFEST: &str = "manifest.toml";

/// The beginning of the manifest's line with its date. It is a comment, because release 0.1.3 refuses further keys.
const MADE_AT: &str = "# made at ";

/// The beginning of the manifest's comment with the id of the founding. Only the full backups of a series have it.
const FOUNDING: &str = "# founding ";

/// The reason why a backup cannot be followed, read or restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A file is missing or damaged, or cannot be read or written.
    #[error("{0}")]
    Files(String),
    /// The configuration or an option does not suit the backup.
    #[error("{0}")]
    Unsuitable(String),
    /// A follower has stopped without all commits.
    #[error("the backup may lack the last commits: {0}; run it again, or look at `plimsoll backup --moments`")]
    Behind(String),
    /// A restore would lose data, and nobody has accepted that. It holds the [losses](BackupImage::losses).
    #[error(
        "the backup has a loss: {}. Use another backup if you can. `plimsoll restore --accept-loss` restores the rest",
        .0.join("; ")
    )]
    Loss(Vec<String>),
    /// The backup cannot restore a moment.
    #[error("the backup cannot restore {moment}: {why}; `plimsoll backup --moments` lists the moments")]
    NoSuchMoment {
        /// The moment that was asked for.
        moment: Moment,
        /// The moments that the backup has instead, or the file that it lacks.
        why: String,
    },
}

impl From<String> for BackupError {
    fn from(what: String) -> BackupError {
        BackupError::Files(what)
    }
}

/// Content of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backup {
    /// Version of the format.
    pub format: u32,
    /// Id of the cluster, as 16 hex digits.
    pub cluster: String,
    /// Whether the cluster serves an engine.
    pub streams: bool,
    /// Whether the backup has a checkpoint of the engine.
    pub checkpoint: bool,
    /// Entries of each shard, from shard 0 on.
    pub shard: Vec<ShardContent>,
}

/// Entries of a shard in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShardContent {
    /// First index. Earlier entries had been dropped.
    pub first: u64,
    /// Last index; the one before `first` if there are no entries.
    pub last: u64,
    /// Length of the shard's file.
    pub bytes: u64,
}

impl Backup {
    /// Reads the manifest of the backup in this directory.
    pub fn load(directory: &Path) -> Result<Backup, String> {
        let path = directory.join(MANIFEST);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(format!("{}: no backup, or an incomplete one: it has no {MANIFEST}", directory.display()));
            }
            text => text.map_err(|error| format!("{}: {error}", path.display()))?,
        };
        if let Some((line, rest)) = text.split_once('\n').filter(|_| text.starts_with('#'))
            && line != checksum_line(directory, rest)?
        {
            return Err(format!("{} is damaged, or {STOPPED} beside it: the checksum differs", path.display()));
        }
        let backup: Backup = toml::from_str(&text).map_err(|error| format!("{}: {error}", path.display()))?;
        if !(FORMAT..=FORMAT_WITH_BUNDLES).contains(&backup.format) {
            let found = backup.format;
            let path = path.display();
            return Err(format!("{path}: has format {found}, but this build reads up to format {FORMAT_WITH_BUNDLES}"));
        }
        Ok(backup)
    }

    /// Returns when the backup in this directory was completed, in UTC as in RFC 3339. Earlier releases wrote no date.
    pub fn made_at(directory: &Path) -> Option<String> {
        read_comment(directory, MADE_AT)
    }

    /// Returns the id of the founding, as hex digits, if the backup in this directory states it.
    pub(crate) fn founding(directory: &Path) -> Option<String> {
        read_comment(directory, FOUNDING)
    }

    /// Creates the manifest of a backup whose shards are still being written.
    pub(crate) fn without_shards(cluster: ClusterId, streams: bool, checkpoint: bool) -> Backup {
        Backup { format: FORMAT, cluster: format!("{:016x}", cluster.0), streams, checkpoint, shard: Vec::new() }
    }

    /// Returns a checksum of the indexes and lengths, never 0. Nodes of every release compare it in their greetings.
    /// Only [`VerifiedBackup::digest`] tells different contents apart.
    pub(crate) fn checksum(&self) -> u16 {
        let numbers = self.shard.iter().flat_map(|shard| [shard.first, shard.last, shard.bytes]);
        let sum = numbers.fold(0, |sum, number| crc32c_append(sum, &number.to_le_bytes()));
        ((sum >> 16 ^ sum) as u16).max(1)
    }

    /// Returns whether the cluster has `engine.bundles`.
    pub fn has_bundles(&self) -> bool {
        self.format == FORMAT_WITH_BUNDLES
    }

    /// Length of all entries in bytes.
    pub fn bytes(&self) -> u64 {
        self.shard.iter().map(|shard| shard.bytes).sum()
    }
}

fn read_comment(directory: &Path, prefix: &str) -> Option<String> {
    let text = fs::read_to_string(directory.join(MANIFEST)).ok()?;
    text.lines().find_map(|line| line.strip_prefix(prefix)).map(str::to_owned)
}

/// Returns the first line of a manifest with this text. Builds that do not check the line take it for a comment.
fn checksum_line(directory: &Path, manifest: &str) -> Result<String, String> {
    let path = directory.join(STOPPED);
    let report = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        report => report.map_err(|error| format!("{}: {error}", path.display()))?,
    };
    Ok(format!("# crc32c {:08x}", crc32c_append(crc32c_append(0, manifest.as_bytes()), &report)))
}

fn shard_path(directory: &Path, shard: ShardId) -> PathBuf {
    directory.join(format!("shard-{:05}", shard.0))
}

/// Checks whole records: entries of `shard` with valid checksums that follow `last`, which it updates. Returns how many
/// bytes of them have an index up to `end`.
pub(crate) fn check_entries(records: &[u8], shard: ShardId, last: &mut EntryId, end: u64) -> Result<usize, String> {
    visit_entries(records, shard, last, end, |_| ())
}

/// Like [`check_entries`], and passes each entry up to `end` to `visit`.
fn visit_entries(
    records: &[u8],
    shard: ShardId,
    last: &mut EntryId,
    end: u64,
    mut visit: impl FnMut(&RecordRef<'_>),
) -> Result<usize, String> {
    let mut bytes = 0;
    for found in record::records(records) {
        let entry = found.map_err(|error| format!("after entry {last}: {error:?}"))?;
        let header = entry.header;
        let id = header.id();
        if header.shard != shard.0 || !header.is_entry() || id.index != last.index.next() || id.term < last.term {
            return Err(format!("{id} of shard {} does not follow entry {last}", header.shard));
        }
        if id.index.0 > end {
            break;
        }
        *last = id;
        visit(&entry);
        bytes += record::span_bytes(header.len_bytes as usize);
    }
    Ok(bytes)
}

/// Reads the entries of one shard from a backup.
pub(crate) struct BackupReader {
    path: PathBuf,
    file: BufReader<File>,
    shard: ShardId,
    content: ShardContent,
    last: EntryId,
    /// The length of the pieces so far.
    read_bytes: u64,
}

impl BackupReader {
    /// Opens a shard's file. Also returns the entry before the first one, and the state in the shard's base.
    pub(crate) fn open(
        directory: &Path,
        backup: &Backup,
        shard: ShardId,
    ) -> Result<(BackupReader, EntryId, Vec<u8>), String> {
        let path = shard_path(directory, shard);
        let file = File::open(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        let content = backup.shard[shard.0 as usize];
        let len_bytes = file.metadata().map_err(|error| format!("{}: {error}", path.display()))?.len();
        if len_bytes != content.bytes || content.last.checked_add(1).is_none_or(|next| next < content.first) {
            return Err(format!("{} has {len_bytes} bytes, which is not what {MANIFEST} says", path.display()));
        }
        let mut reader =
            BackupReader { path, file: BufReader::new(file), shard, content, last: EntryId::default(), read_bytes: 0 };
        let mut base = Vec::new();
        reader.read_piece(&mut base)?;
        let (before, state) = decode_base(&base, shard).map_err(|what| reader.damaged(&what))?;
        if before.index.next().0 != content.first {
            return Err(reader.damaged("its base is not that of the backup"));
        }
        reader.last = before;
        Ok((reader, before, state.to_vec()))
    }

    /// Replaces the content of `records` by the next entries. Leaves it empty at the end.
    pub(crate) fn next_entries(&mut self, records: &mut Vec<u8>) -> Result<(), String> {
        records.clear();
        if self.last.index.0 >= self.content.last {
            return match self.file.fill_buf().map(<[u8]>::is_empty) {
                Ok(true) => Ok(()),
                Ok(false) => Err(self.damaged(&format!("it has more entries than {MANIFEST} says"))),
                Err(error) => Err(self.damaged(&error.to_string())),
            };
        }
        self.read_piece(records)?;
        let before = self.last;
        let checked = check_entries(records, self.shard, &mut self.last, self.content.last);
        match checked {
            Ok(bytes) if bytes == records.len() && self.last > before => Ok(()),
            Ok(_) => Err(self.damaged("it has other entries than the backup")),
            Err(what) => Err(self.damaged(&what)),
        }
    }

    fn read_piece(&mut self, piece: &mut Vec<u8>) -> Result<(), String> {
        let mut len_bytes = [0; 8];
        let read = self.file.read_exact(&mut len_bytes).and_then(|()| {
            let len_bytes = u64::from_le_bytes(len_bytes);
            if len_bytes > FRAME_BYTES_MAX as u64 {
                return Err(io::Error::other(format!("a piece of {len_bytes} bytes")));
            }
            piece.resize(len_bytes as usize, 0);
            self.read_bytes += 8 + len_bytes;
            self.file.read_exact(piece)
        });
        read.map_err(|error| self.damaged(&error.to_string()))
    }

    fn damaged(&self, what: &str) -> String {
        format!("{} is damaged: {what}", self.path.display())
    }
}

/// Returns the entry before a shard's first one, and the state in its base. `base` is empty if the log is whole.
fn decode_base(base: &[u8], shard: ShardId) -> Result<(EntryId, &[u8]), String> {
    if base.is_empty() {
        return Ok((EntryId::default(), &[]));
    }
    let (record, _) = record::decode(base).map_err(|error| format!("{error:?}"))?;
    let header = record.header;
    if header.kind() != Some(RecordKind::Base) || header.shard != shard.0 {
        return Err("there is no base of the shard".to_owned());
    }
    // The restored cluster has its own members.
    let content = record.base_content().map_err(|error| format!("{error:?}"))?;
    Ok((header.as_base(), content.state))
}

/// Returns the last entry with a record that a stream's log has dropped. A checkpoint must cover it.
pub(crate) fn last_dropped(base: &[u8], shard: ShardId) -> Result<Index, String> {
    let (before, state) = decode_base(base, shard)?;
    Ok(StreamBase::decode(state).map_or(before.index, |stream| stream.last_used.min(before.index)))
}
