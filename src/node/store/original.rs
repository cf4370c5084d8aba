//! The file by which a node tells its original data directory from a file copy. A copy may lack votes and entries.
//!
//! The file states its own inode and birth time, which no copy keeps. A copy that is written over the directory's files
//! keeps both, so a node replaces the file by a new one at each start and stop, and whenever it raises its incarnation.
//! The file also states that incarnation, which reveals a copy from a release without the file.
//!
//! It holds one line of five decimal numbers: the version of this format, the inode, the birth time in nanoseconds, the
//! incarnation, and the CRC32C of the text before the last space. An unknown inode or birth time is 0. A directory
//! without the file counts as an original, and a directory with a damaged file as a copy.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::files::if_exists;
use super::journal::read_incarnation;
use crate::logging::{Level, log, log_info};
use crate::node::error::StartError;
use crate::os::errno::is_lost_data;
use crate::types::crc32c;

const VERSION: u32 = 1;

pub(crate) const FILE: &str = "original";

const NEW_FILE: &str = "original.new";

/// The types in `statfs` of the filesystems that may number their inodes anew at a mount: FUSE, FAT, exFAT and SMB.
const UNSTABLE_INODES: [i128; 5] = [0x6573_5546, 0x4d44, 0x2011_bab0, 0xff53_4d42, 0xfe53_4d42];

/// The properties of a file that a copy does not keep. 0 stands for a property that the filesystem lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct FileBirth {
    inode: u64,
    born_ns: u64,
}

impl FileBirth {
    fn of(file: &File) -> io::Result<FileBirth> {
        let metadata = file.metadata()?;
        let is_unstable = UNSTABLE_INODES.contains(&i128::from(rustix::fs::fstatfs(file)?.f_type));
        let born = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(FileBirth {
            inode: if is_unstable { 0 } else { metadata.ino() },
            born_ns: born.and_then(|born| born.as_nanos().try_into().ok()).unwrap_or(0),
        })
    }

    /// Returns whether both can describe one file. A kernel or a sandbox may hide a birth time that another has shown.
    fn matches(self, other: FileBirth) -> bool {
        self.inode == other.inode && (self.born_ns == other.born_ns || self.born_ns == 0 || other.born_ns == 0)
    }
}

/// The content of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct OriginalNote {
    birth: FileBirth,
    incarnation: u32,
}

impl OriginalNote {
    /// Returns a line of a fixed length, so that it can replace another line on a full filesystem.
    fn encode(self) -> String {
        let OriginalNote { birth: FileBirth { inode, born_ns }, incarnation } = self;
        let fields = format!("{VERSION} {inode:020} {born_ns:020} {incarnation:010}");
        format!("{fields} {:010}\n", crc32c(fields.as_bytes()))
    }

    fn decode(bytes: &[u8]) -> Option<OriginalNote> {
        let text = str::from_utf8(bytes).ok()?;
        let mut fields = text.split(' ').skip(1);
        let birth = FileBirth { inode: fields.next()?.parse().ok()?, born_ns: fields.next()?.parse().ok()? };
        let note = OriginalNote { birth, incarnation: fields.next()?.parse().ok()? };
        (note.encode() == text).then_some(note)
    }

    /// Makes an open file describe itself, durably.
    fn write_into(file: &File, incarnation: u32) -> io::Result<OriginalNote> {
        let note = OriginalNote { birth: FileBirth::of(file)?, incarnation };
        let text = note.encode();
        file.write_all_at(text.as_bytes(), 0)?;
        file.set_len(text.len() as u64)?;
        file.sync_all().map(|()| note)
    }
}

/// The state of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FoundNote {
    Missing,
    /// The file describes itself.
    Own(OriginalNote),
    /// The file is damaged, or describes another file.
    Foreign,
}

fn read_note(path: &Path) -> io::Result<FoundNote> {
    let Some(mut file) = if_exists(File::open(path))? else { return Ok(FoundNote::Missing) };
    let mut bytes = Vec::new();
    match file.read_to_end(&mut bytes) {
        Err(error) if is_lost_data(&error) => return Ok(FoundNote::Foreign),
        read => read?,
    };
    let birth = FileBirth::of(&file)?;
    Ok(OriginalNote::decode(&bytes).filter(|note| note.birth.matches(birth)).map_or(FoundNote::Foreign, FoundNote::Own))
}

/// The file of a locked data directory.
#[derive(Debug)]
pub(crate) struct OriginalFile {
    directory: PathBuf,
    /// The state in which this process has found or left the file.
    known: FoundNote,
    /// The number of lanes whose log does not state its doubts yet. 0 unless the directory is a copy.
    unrecorded_lanes: u16,
}

impl OriginalFile {
    /// Finds out whether the directory is a copy. Call it before the incarnation rises.
    pub(super) fn check(directory: &Path, lanes: u16) -> Result<OriginalFile, StartError> {
        let path = directory.join(FILE);
        let failed = |error| StartError::data_dir(&path, "cannot tell whether the directory is a copy", error);
        let mut known = read_note(&path).map_err(failed)?;
        let (incarnation, _) = read_incarnation(directory)?;
        if matches!(known, FoundNote::Own(note) if note.incarnation > incarnation) {
            // The incarnation will catch up, and the directory must stay a copy until its logs say so.
            let file = OpenOptions::new().write(true).open(&path).map_err(failed)?;
            file.write_all_at(b"0", 0).and_then(|()| file.sync_all()).map_err(failed)?;
            known = FoundNote::Foreign;
        }
        let unrecorded_lanes = if known == FoundNote::Foreign { lanes } else { 0 };
        Ok(OriginalFile { directory: directory.to_owned(), known, unrecorded_lanes })
    }

    /// Returns whether the lanes must doubt their votes and entries.
    pub(crate) fn is_copy(&self) -> bool {
        self.unrecorded_lanes > 0
    }

    /// Reports a copy, or renews the file of an original. Call it before the node makes any promise.
    pub(crate) fn begin_run(&mut self) {
        self.renew();
        let place = self.directory.display();
        if self.is_copy() {
            let effect = "It may lack votes and entries, so the node takes no part until all other nodes have answered";
            log(Level::Warning, format_args!("the data directory {place} is a copy, or was moved. {effect}"));
        } else if matches!(self.known, FoundNote::Own(note) if note.birth == FileBirth::default()) {
            let what = "has neither birth times nor stable inodes, so the node cannot notice a copy of that directory";
            log_info(format_args!("the filesystem of {place} {what}"));
        }
    }

    /// Notes that one more lane's log states its doubts. After the last lane, the copy becomes the original.
    pub(crate) fn note_recorded(&mut self) {
        self.unrecorded_lanes -= 1;
        self.renew();
    }

    /// Replaces the file, so that the next start notices all copies made until now.
    pub(crate) fn renew(&mut self) {
        if !self.is_copy()
            && let Err(error) = self.replace_known()
        {
            let effect = match self.known {
                FoundNote::Foreign => "The next start takes the directory for a copy again",
                FoundNote::Missing | FoundNote::Own(_) => "The next start may not notice a copy of the directory",
            };
            log(
                Level::Warning,
                format_args!("cannot write {}: {error}. {effect}", self.directory.join(FILE).display()),
            );
        }
    }

    /// Replaces the file, unless someone else has changed it. A copy may have taken the place of the running node's
    /// directory, and must stay a copy.
    fn replace_known(&mut self) -> io::Result<()> {
        let path = self.directory.join(FILE);
        if read_note(&path)? != self.known {
            return Ok(());
        }
        let (incarnation, _) = read_incarnation(&self.directory).map_err(io::Error::other)?;
        let note = self.create(incarnation).or_else(|error| {
            let _ = fs::remove_file(self.directory.join(NEW_FILE));
            // A full filesystem still has room for the same line in the present file.
            let file = OpenOptions::new().write(true).open(&path).map_err(|_| error)?;
            OriginalNote::write_into(&file, incarnation)
        })?;
        self.known = FoundNote::Own(note);
        File::open(&self.directory)?.sync_all()
    }

    fn create(&self, incarnation: u32) -> io::Result<OriginalNote> {
        let new = self.directory.join(NEW_FILE);
        if_exists(fs::remove_file(&new))?;
        let note = OriginalNote::write_into(&File::create_new(&new)?, incarnation)?;
        fs::rename(new, self.directory.join(FILE)).map(|()| note)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::identity::increment_incarnation;
    use super::*;
    use crate::support::temp_dir;

    const LANES: u16 = 2;

    fn start(directory: &Path) -> OriginalFile {
        let mut original = OriginalFile::check(directory, LANES).unwrap();
        increment_incarnation(directory, 1).unwrap();
        original.begin_run();
        original
    }

    /// Copies the files, into the existing files if there are some.
    fn copy(from: &Path, to: &Path) {
        for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }

    #[test]
    fn file_of_version_1_is_read() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/original-1").join(FILE);
        let birth = FileBirth { inode: 131_077, born_ns: 1_700_000_000_123_456_789 };
        assert_eq!(OriginalNote::decode(&fs::read(path).unwrap()), Some(OriginalNote { birth, incarnation: 66 }));
    }

    #[test]
    fn restarts_a_rename_and_a_run_of_an_earlier_release_make_no_copy() {
        let parent = temp_dir();
        let [first, renamed] = ["first", "renamed"].map(|name| parent.path().join(name));
        fs::create_dir(&first).unwrap();
        assert!(!start(&first).is_copy() && !start(&first).is_copy());
        increment_incarnation(&first, 65).unwrap();
        fs::write(first.join(NEW_FILE), "left by a crash").unwrap();
        fs::rename(first, &renamed).unwrap();
        assert!(!start(&renamed).is_copy() && !start(&renamed).is_copy());
    }

    #[test]
    fn copy_stays_a_copy_until_all_lanes_have_recorded_their_doubts() {
        let [original, moved] = [temp_dir(), temp_dir()];
        start(original.path());
        copy(original.path(), moved.path());
        for recorded in 0..=LANES {
            let mut file = start(moved.path());
            assert!(file.is_copy(), "{recorded}");
            for _ in 0..recorded {
                file.note_recorded();
            }
            file.renew();
        }
        assert!(!start(moved.path()).is_copy());
    }

    #[test]
    fn copy_over_the_files_is_noticed_even_under_a_running_node() {
        let [directory, saved] = [temp_dir(), temp_dir()];
        let mut running = start(directory.path());
        copy(directory.path(), saved.path());
        running.renew();
        copy(saved.path(), directory.path());
        running.renew();
        assert!(start(directory.path()).is_copy());
    }

    #[test]
    fn copy_from_an_earlier_release_over_the_files_is_noticed_at_every_start() {
        let [directory, saved] = [temp_dir(), temp_dir()];
        increment_incarnation(directory.path(), 1).unwrap();
        copy(directory.path(), saved.path());
        start(directory.path());
        copy(saved.path(), directory.path());
        assert!(start(directory.path()).is_copy() && start(directory.path()).is_copy());
    }

    #[test]
    fn damaged_file_makes_a_copy_which_needs_no_new_file_to_become_the_original() {
        let directory = temp_dir();
        fs::write(directory.path().join(FILE), [0xff; 100]).unwrap();
        fs::create_dir(directory.path().join(NEW_FILE)).unwrap();
        let mut file = start(directory.path());
        assert!(file.is_copy());
        for _ in 0..LANES {
            file.note_recorded();
        }
        assert!(!start(directory.path()).is_copy());
    }

    #[test]
    fn each_property_that_the_filesystem_has_must_agree() {
        let birth = |(inode, born_ns)| FileBirth { inode, born_ns };
        for (stated, found, is_same) in [
            ((7, 100), (7, 101), false),
            ((7, 100), (8, 100), false),
            ((7, 100), (7, 0), true),
            ((7, 0), (8, 0), false),
            ((0, 100), (0, 101), false),
            ((7, 100), (0, 0), false),
            ((0, 0), (0, 0), true),
        ] {
            assert_eq!(birth(stated).matches(birth(found)), is_same, "{stated:?}, {found:?}");
        }
    }
}
