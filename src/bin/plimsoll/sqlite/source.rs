//! Makes a single plain file of a database that SQLite has written, in any journal mode.
//! <https://sqlite.org/fileformat.html> describes the write-ahead log.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::file::{MAIN, ZEROS, at_path, remove_if_present};
use super::header::{MAGIC, leave_wal_mode};

const WAL_MAGIC: u32 = 0x377f_0682;
const WAL_HEAD_BYTES: usize = 32;
const FRAME_HEAD_BYTES: usize = 24;

/// The beginning of a rollback journal that holds an interrupted transaction.
const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];

/// The endings of the files that belong to a database.
pub(super) const WAL: &str = "-wal";
pub(super) const JOURNAL: &str = "-journal";

pub(super) fn with_ending(database: &Path, ending: &str) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push(ending);
    path.into()
}

fn open_if_present(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some).map_err(at_path(path)),
    }
}

/// Reads as many bytes as fit. Returns false if the file ends earlier.
fn read_whole(reader: &mut impl io::Read, bytes: &mut [u8]) -> io::Result<bool> {
    match reader.read_exact(bytes) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

/// Moves the write-ahead log of the directory's `main.db` into that file, and returns its path. Changes the files, so
/// they must be a private copy.
pub(super) fn settle(directory: &Path) -> io::Result<PathBuf> {
    let path = directory.join(MAIN);
    let file = File::options().read(true).write(true).open(&path).map_err(at_path(&path))?;
    let mut begin = [0; 8];
    if let Some(mut journal) = open_if_present(&with_ending(&path, JOURNAL))?
        && read_whole(&mut journal, &mut begin)?
        && begin == JOURNAL_MAGIC
    {
        return Err(io::Error::other(
            "the database has an interrupted transaction; let SQLite read the database once, which rolls that back",
        ));
    }
    if let Some(wal) = open_if_present(&with_ending(&path, WAL))? {
        move_wal(&wal, &file)?;
    }
    for ending in [WAL, JOURNAL] {
        remove_if_present(&with_ending(&path, ending))?;
    }
    let mut first = ZEROS;
    let len_bytes = io::copy(&mut (&file).take(first.len() as u64), &mut &mut first[..])? as usize;
    if len_bytes > 0 && !first.starts_with(MAGIC) {
        return Err(io::Error::other("the file is no SQLite database, or it is encrypted"));
    }
    leave_wal_mode(&mut first);
    file.write_all_at(&first[..len_bytes], 0)?;
    Ok(path)
}

fn number_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytemuck::pod_read_unaligned(&bytes[at..at + 4]))
}

/// The running checksum of a write-ahead log.
struct WalChecksum {
    is_big_endian: bool,
    sums: [u32; 2],
}

impl WalChecksum {
    fn add(&mut self, bytes: &[u8]) {
        let decode = if self.is_big_endian { u32::from_be_bytes } else { u32::from_le_bytes };
        for [first, second] in bytes.as_chunks::<4>().0.as_chunks::<2>().0 {
            self.sums[0] = self.sums[0].wrapping_add(decode(*first)).wrapping_add(self.sums[1]);
            self.sums[1] = self.sums[1].wrapping_add(decode(*second)).wrapping_add(self.sums[0]);
        }
    }

    fn matches(&self, stored: &[u8]) -> bool {
        self.sums == [number_at(stored, 0), number_at(stored, 4)]
    }
}

/// Writes the pages of all complete transactions. As in SQLite, the log ends before its first invalid frame.
fn move_wal(wal: &File, database: &File) -> io::Result<()> {
    let mut reader = BufReader::new(wal);
    let mut head = [0; WAL_HEAD_BYTES];
    if !read_whole(&mut reader, &mut head)? || number_at(&head, 0) & !1 != WAL_MAGIC {
        return Ok(());
    }
    let mut checksum = WalChecksum { is_big_endian: number_at(&head, 0) & 1 == 1, sums: [0; 2] };
    checksum.add(&head[..24]);
    let page_bytes = u64::from(number_at(&head, 8));
    if !checksum.matches(&head[24..]) || !(512..=65_536).contains(&page_bytes) {
        return Ok(());
    }
    let mut frame = vec![0; FRAME_HEAD_BYTES + page_bytes as usize];
    let mut offset = WAL_HEAD_BYTES as u64;
    let mut uncommitted = Vec::new();
    while read_whole(&mut reader, &mut frame)? {
        checksum.add(&frame[..8]);
        checksum.add(&frame[FRAME_HEAD_BYTES..]);
        let [page, pages] = [0, 4].map(|at| u64::from(number_at(&frame, at)));
        if page == 0 || frame[8..16] != head[16..24] || !checksum.matches(&frame[16..]) {
            break;
        }
        uncommitted.push((page, offset + FRAME_HEAD_BYTES as u64));
        offset += frame.len() as u64;
        if pages > 0 {
            for (page, at) in uncommitted.drain(..) {
                wal.read_exact_at(&mut frame[FRAME_HEAD_BYTES..], at)?;
                database.write_all_at(&frame[FRAME_HEAD_BYTES..], (page - 1) * page_bytes)?;
            }
            database.set_len(pages * page_bytes)?;
        }
    }
    Ok(())
}
