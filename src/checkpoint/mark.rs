//! The file `mark`: a checkpoint without tables. It says that the engine's own tables durably hold all records up to
//! some entries, and has the state of the streams there.
//! ```text
//! plimsoll-mark 1
//! MANIFEST            a manifest of version 2, whose only file is `replica`
//! REPLICA             the content of that file
//! ```
//! A mark is no directory, so no peer and no backup can take it for a checkpoint. An engine whose tables do not reach
//! the mark renames it to `mark.unmatched`. It then lets the log drop nothing, but the right tables can still use it.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;

use rustix::fs::{Mode, OFlags};

use super::checksum::ChecksumKind;
use super::{AtPath as _, CheckpointAuthor, CheckpointFile, CheckpointStore, Manifest, REPLICA, is_damage};
use crate::types::{ClusterId, Index};
use crate::watermark::replay::ReplayQueue;

const TITLE: &str = "plimsoll-mark 1\n";

const MARK: &str = "mark";
const UNMATCHED: &str = "mark.unmatched";

/// The last line of a manifest begins with these bytes, and has this length.
const END: &[u8] = b"\nend ";
const END_BYTES: usize = "\nend 01234567\n".len();

/// The inodes of the files, and the times of their last change.
#[cfg(feature = "node")]
pub(crate) type MarkVersion = [Option<[i64; 3]>; 2];

/// The newest mark of a node's engine.
#[derive(Clone, Debug)]
pub(crate) struct TablesMark {
    pub(crate) manifest: Manifest,
    replica: Vec<u8>,
    /// Whether the engine's tables reach the mark, as far as anybody knows.
    pub(crate) is_matched: bool,
}

fn entry_of(replica: &[u8]) -> io::Result<CheckpointFile> {
    let (len_bytes, checksum) = ChecksumKind::Sha256.sum(replica, &mut |_| true)?;
    Ok(CheckpointFile { name: REPLICA.to_owned(), len_bytes, checksum, is_linked: false })
}

impl TablesMark {
    pub(crate) fn new(
        cluster: ClusterId,
        covered: Vec<Index>,
        author: CheckpointAuthor,
        replay: &ReplayQueue,
    ) -> io::Result<TablesMark> {
        let mut replica = Vec::new();
        replay.encode(&mut replica);
        let manifest =
            Manifest { cluster, covered, author: Some(author), digest: None, files: vec![entry_of(&replica)?] };
        Ok(TablesMark { manifest, replica, is_matched: true })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        [TITLE.as_bytes(), self.manifest.encode().as_bytes(), &self.replica].concat()
    }

    /// Returns `None` if the bytes are damaged, or have an unknown version.
    pub(super) fn decode(bytes: &[u8]) -> Option<TablesMark> {
        let bytes = bytes.strip_prefix(TITLE.as_bytes())?;
        let (text, replica) = bytes.split_at_checked(bytes.windows(END.len()).position(|it| it == END)? + END_BYTES)?;
        let manifest = Manifest::decode(str::from_utf8(text).ok()?).ok()?;
        let is_whole = manifest.files == [entry_of(replica).ok()?];
        is_whole.then(|| TablesMark { manifest, replica: replica.to_vec(), is_matched: true })
    }

    /// Whether it is from a cluster with this history.
    pub(crate) fn has_history(&self, history: u64) -> bool {
        self.manifest.author.is_some_and(|author| author.history == history)
    }

    /// Returns the state of the streams. Each gets room for `bytes_max` of deferred records.
    pub(crate) fn replay(&self, bytes_max: usize) -> Option<ReplayQueue> {
        ReplayQueue::decode(&self.replica, bytes_max)
    }
}

impl CheckpointStore {
    /// Replaces the mark durably. The engine's tables must be durable before.
    pub(crate) fn write_mark(&self, mark: &TablesMark) -> io::Result<()> {
        // The directory of a writer has the right permissions, and the node deletes it after a crash.
        let writer = self.begin(mark.manifest.cluster, Vec::new())?;
        let fresh = writer.path().join(MARK);
        let mut file = File::create_new(&fresh).at("create", &fresh)?;
        file.write_all(&mark.encode()).at("write", &fresh)?;
        self.share(writer.path())?;
        file.sync_all().at("flush", &fresh)?;
        fs::rename(&fresh, self.directory.join(MARK)).at("rename", &fresh)?;
        writer.discard();
        // A reader prefers the new mark.
        let _ = fs::remove_file(self.directory.join(UNMATCHED));
        self.sync()
    }

    /// Returns the mark, unless there is none or it is damaged.
    pub(crate) fn read_mark(&self) -> io::Result<Option<TablesMark>> {
        for (name, is_matched) in [(MARK, true), (UNMATCHED, false)] {
            let path = self.directory.join(name);
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = rustix::fs::open(&path, flags, Mode::empty()).map(File::from).map_err(io::Error::from);
            let mut bytes = Vec::new();
            match file.and_then(|mut file| file.read_to_end(&mut bytes)) {
                Err(error) if is_damage(&error) => {}
                read => {
                    return read
                        .map(|_| TablesMark::decode(&bytes).map(|it| TablesMark { is_matched, ..it }))
                        .at("read", &path);
                }
            }
        }
        Ok(None)
    }

    /// Returns a value that changes with the mark.
    #[cfg(feature = "node")]
    pub(crate) fn mark_version(&self) -> MarkVersion {
        let version = |found: fs::Metadata| [found.ino() as i64, found.ctime(), found.ctime_nsec()];
        [MARK, UNMATCHED].map(|name| self.directory.join(name).symlink_metadata().ok().map(version))
    }

    /// Keeps the mark from counting, because the engine's tables do not reach it or are about to be replaced. Returns
    /// whether there was such a mark.
    pub(crate) fn unmatch_mark(&self) -> io::Result<bool> {
        let path = self.directory.join(MARK);
        if path.symlink_metadata().is_err() {
            return Ok(false);
        }
        fs::rename(&path, self.directory.join(UNMATCHED)).at("rename", &path)?;
        self.sync().map(|()| true)
    }
}

/// The fuzz target for a mark. Returns whether the input is a valid mark, which must encode to the same value.
#[cfg(feature = "sim")]
#[doc(hidden)]
pub fn try_mark(input: &[u8]) -> bool {
    let Some(mark) = TablesMark::decode(input) else { return false };
    let again = TablesMark::decode(&mark.encode()).expect("a mark that was read can be written");
    assert!(again.manifest == mark.manifest && again.replica == mark.replica);
    drop(mark.replay(usize::MAX));
    true
}

/// Gives the manifest in a fuzzed mark valid checksums: its own checksum, and the checksum of the state after it.
#[cfg(feature = "sim")]
#[doc(hidden)]
pub fn repair_mark(mark: &mut [u8]) {
    let Some(mark) = mark.get_mut(TITLE.len()..) else { return };
    let Some(end) = mark.windows(END.len()).position(|it| it == END) else { return };
    let Some((text, replica)) = mark.split_at_mut_checked(end + END_BYTES) else { return };
    let line = format!("{} {REPLICA}", entry_of(replica).expect("bytes can be read").checksum);
    let Some(start) = end.checked_sub(line.len()) else { return };
    text[start..end].copy_from_slice(line.as_bytes());
    let crc = format!("{:08x}\n", crate::types::crc32c(&text[..=end]));
    text[end + END.len()..].copy_from_slice(crc.as_bytes());
}
