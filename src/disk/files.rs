//! Directory of segment files, for both backends.
//!
//! `segment-00000007.log` is segment 7. A new segment has a temporary name until it is filled with zeros and flushed.
//! So every file with a segment's name is complete.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags, Statx, StatxFlags};
use rustix::process::{Resource, getrlimit};

use super::direct_io::{AlignedBuffer, disk_error, disk_failure, in_pieces, permanent};
use super::free_space::FreeSpace;
use super::replaced::{HeldSegments, is_replaced};
use super::segment_worker::{Pace, PauseFn};
use super::{await_writers, geometry};
use crate::io::{DiskError, SegmentId};
use crate::limits::{BLOCK_BYTES_MAX, SEGMENT_BYTES_MAX};
use crate::os::flock::LockedFile;
use crate::os::fork;

/// Suffix of a segment that is being created.
const UNFINISHED: &str = ".unfinished";

/// The lowest descriptor number for segments. If open files are scarce, the node keeps the lower numbers for clients.
pub(crate) static FIRST_SEGMENT_DESCRIPTOR: AtomicI32 = AtomicI32::new(0);

/// Gives a segment a number from [`FIRST_SEGMENT_DESCRIPTOR`] on, if one is free. The highest numbers stay free for
/// peers and operators.
fn renumber(file: File) -> File {
    let first = FIRST_SEGMENT_DESCRIPTOR.load(Ordering::Relaxed);
    if first == 0 {
        return file;
    }
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let end = limit - limit.saturating_sub(first as u64) / 4;
    let moved = rustix::io::fcntl_dupfd_cloexec(&file, first).ok().filter(|moved| (moved.as_raw_fd() as u64) < end);
    moved.map_or(file, File::from)
}

/// `FALLOC_FL_WRITE_ZEROES` of Linux 6.17. It allocates blocks as written ones, without a transfer of zeros. Only
/// devices that zero blocks by unmapping them support it.
const WRITE_ZEROES: FallocateFlags = FallocateFlags::from_bits_retain(0x80);

/// Smallest block of any device.
const BLOCK_BYTES_MIN: usize = 512;

/// Length of one write of zeros. A pause follows each, because a record's flush waits for the write before it. With 1
/// MiB the p99.9 of a commit of 1 KiB was 783 us, with this length it is 387 us (medians of three).
pub(super) const ZERO_PIECE_BYTES: usize = 128 << 10;

/// Directory of segments. It is locked, so no other process uses it.
#[derive(Debug)]
pub(super) struct SegmentDirectory {
    path: PathBuf,
    directory: LockedFile,
    pub(super) segment_bytes: u64,
    pub(super) block_bytes: usize,
    is_direct: bool,
    held: Mutex<HeldSegments>,
    /// Simulates a filesystem without space for another segment.
    #[cfg(test)]
    pub(super) is_full: std::sync::atomic::AtomicBool,
}

impl SegmentDirectory {
    /// Opens or creates the directory, and removes unfinished segments. Adds notes for the operator.
    pub(super) fn open(
        path: &Path,
        segment_bytes: u64,
        notes: &mut Vec<String>,
    ) -> Result<SegmentDirectory, DiskError> {
        assert!(
            segment_bytes > 0
                && segment_bytes.is_multiple_of(BLOCK_BYTES_MAX as u64)
                && segment_bytes <= SEGMENT_BYTES_MAX,
            "a segment has whole blocks and a limited size"
        );
        let failed = |operation: &str, error| disk_error(operation, path.display(), error);
        std::fs::create_dir_all(path).map_err(|error| failed("create directory", error))?;
        if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            File::open(parent)
                .and_then(|parent| parent.sync_all())
                .map_err(|error| failed("flush parent directory", error))?;
        }
        let directory = fork::own(|| File::open(path)).map_err(|error| failed("open directory", error))?;
        directory.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                disk_failure("lock directory", path.display(), "it is in use by another process or lane")
            }
            TryLockError::Error(error) => failed("lock directory", error),
        })?;
        let mut opened = SegmentDirectory {
            path: path.into(),
            directory: LockedFile::new(directory),
            segment_bytes,
            block_bytes: BLOCK_BYTES_MAX,
            is_direct: true,
            held: Mutex::default(),
            #[cfg(test)]
            is_full: false.into(),
        };
        opened.clear_unfinished()?;
        let segments = opened.segments()?;
        for &segment in &segments {
            await_writers::await_writers(&opened.path_of(segment))?;
        }
        opened.probe(segments.first().copied(), notes)?;
        Ok(opened)
    }

    pub(super) fn choose_block(&mut self, wanted: Option<usize>) -> Result<(), DiskError> {
        self.block_bytes = geometry::choose_block(&self.directory, self.block_bytes, wanted)
            .map_err(|cause| disk_failure("use directory", self.path.display(), cause))?;
        Ok(())
    }

    pub(super) fn path_of(&self, segment: SegmentId) -> PathBuf {
        segment_path(&self.path, segment)
    }

    pub(super) fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        let mut segments: Vec<SegmentId> = self.names()?.iter().filter_map(|name| parse_segment_name(name)).collect();
        segments.sort_unstable();
        Ok(segments)
    }

    /// Locks the list of open segments. That may wait for the filesystem, so a running lane never does it.
    pub(super) fn held(&self) -> MutexGuard<'_, HeldSegments> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if a copy has replaced the directory, or an open segment from `first` on.
    pub(super) fn check_originals(&self, first: SegmentId) -> Result<(), DiskError> {
        let segment = self.held().find_replaced(&self.path, first);
        let path = match segment {
            _ if is_replaced(&self.directory, &self.path) => self.path.clone(),
            Some(segment) => self.path_of(segment),
            None => return Ok(()),
        };
        Err(disk_failure("check the log", path.display(), "a copy has replaced the original that the node writes to"))
    }

    /// Fails with a shortage while the path names another directory, such as a copy or a restored log. The caller then
    /// waits, and leaves that directory unchanged.
    fn check_path(&self) -> Result<(), DiskError> {
        if !is_replaced(&self.directory, &self.path) {
            return Ok(());
        }
        let cause = "another directory has taken the place of the directory that this node opened";
        Err(DiskError { no_space: true, ..disk_failure("add a segment", self.path.display(), cause) })
    }

    /// Returns whether a segment's file has left the directory, or is truncated. Looks in the open directory, so a
    /// renamed directory still has its segments.
    pub(super) fn has_lost(&self, segment: SegmentId) -> bool {
        match rustix::fs::statat(&*self.directory, segment_path(Path::new(""), segment), AtFlags::empty()) {
            Ok(file) => (file.st_size as u64) < self.segment_bytes,
            Err(error) => error == rustix::io::Errno::NOENT,
        }
    }

    /// Opens a segment. Every write to it is durable when the call returns.
    pub(super) fn open_segment(&self, segment: SegmentId) -> Result<File, DiskError> {
        let path = self.path_of(segment);
        let failed = |error| disk_error("open segment", path.display(), error);
        let file = fork::own(|| self.options(libc::O_DSYNC).open(&path).map(renumber)).map_err(failed)?;
        let len_bytes = file.metadata().map_err(failed)?.len();
        if len_bytes != self.segment_bytes {
            let cause = format!("it has {len_bytes} bytes, but segments here have {}", self.segment_bytes);
            return Err(disk_failure("open segment", path.display(), cause));
        }
        await_writers::lock_shared(&file, &path)?;
        Ok(file)
    }

    /// Creates a segment that reads as zeros, durably, and opens it. Returns `None` if `pause` returns [`Pace::Stop`].
    pub(super) fn create(&self, segment: SegmentId, pause: PauseFn<'_>) -> Result<Option<File>, DiskError> {
        self.check_path()?;
        let path = self.path_of(segment);
        let unfinished = path.with_extension(format!("log{UNFINISHED}"));
        let outcome = self.create_as(&path, &unfinished, pause);
        if !matches!(outcome, Ok(Some(_))) {
            // Best effort: otherwise the next opening of the directory removes the file.
            let _ = self.unlink(&unfinished);
        }
        let created = outcome.map_err(|error| {
            let lacks_inodes = self.free_space().is_some_and(|free| free.inodes == 0);
            let remark = if lacks_inodes { " on a filesystem without free inodes" } else { "" };
            creation_error(format!("create segment of {} bytes{remark}", self.segment_bytes), path.display(), error)
        })?;
        if let Some(file) = &created {
            await_writers::lock_shared(file, &path)?;
        }
        Ok(created)
    }

    fn create_as(&self, path: &Path, unfinished: &Path, pause: PauseFn<'_>) -> io::Result<Option<File>> {
        if path.try_exists()? {
            // Never overwrite a segment with zeros: it may hold acknowledged records.
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, "a segment of this number exists"));
        }
        let file = fork::own(|| self.options(0).create_new(true).open(unfinished))?;
        // Opened before the rename: after the rename, nothing that needs a retry may fail.
        let segment = fork::own(|| self.options(libc::O_DSYNC).open(unfinished).map(renumber))?;
        #[cfg(test)]
        if self.is_full.load(Ordering::Relaxed) {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        // The device zeroes the blocks itself if it can. Errors that matter occur again in the second attempt.
        let is_zeroed = rustix::fs::fallocate(&file, WRITE_ZEROES, 0, self.segment_bytes).is_ok();
        let pace =
            if is_zeroed { pause(Duration::ZERO, self.segment_bytes) } else { self.fill_with_zeros(&file, pause)? };
        if pace == Pace::Stop {
            return Ok(None);
        }
        file.sync_data()?;
        std::fs::rename(unfinished, path)?;
        self.directory.sync_all().map_err(permanent)?;
        Ok(Some(segment))
    }

    /// Reserves a segment's space and writes zeros to it. Returns the last answer of `pause`.
    fn fill_with_zeros(&self, file: &File, pause: PauseFn<'_>) -> io::Result<Pace> {
        let is_reserved = match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, self.segment_bytes) {
            Ok(()) => true,
            // If the space cannot be reserved at once, writing the zeros allocates it piece by piece.
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => false,
            Err(error) => return Err(error.into()),
        };
        let mut pace = Pace::Continue;
        // A filesystem in memory needs no zeros: it has no block table for later writes to change and flush.
        if is_reserved && is_in_memory(file)? {
            return Ok(pace);
        }
        let mut zeros = AlignedBuffer::zeroed(ZERO_PIECE_BYTES);
        // Reserved space reads as zeros, too, but the filesystem flushes its block table after each first write.
        // That costs a lane less than waiting for zeros, which use as much of the disk as its own writes.
        let mut continues = |fair, zeroed_bytes| {
            pace = pause(fair, zeroed_bytes);
            pace == Pace::Continue || pace == Pace::Hurry && !is_reserved
        };
        in_pieces(self.segment_bytes, ZERO_PIECE_BYTES as u64, &mut continues, |offset, piece| {
            file.write_all_at(&zeros.bytes()[..piece as usize], offset)
        })?;
        Ok(pace)
    }

    /// Gives the segment `old` the number `segment`, durably. Its data stays.
    pub(super) fn renumber(&self, old: SegmentId, segment: SegmentId) -> Result<(), DiskError> {
        self.check_path()?;
        let (from, to) = (self.path_of(old), self.path_of(segment));
        let failed = |error| creation_error(format!("rename segment to {}", to.display()), from.display(), error);
        match (from.try_exists().map_err(failed)?, to.try_exists().map_err(failed)?) {
            // An earlier attempt has renamed it.
            (false, true) => {}
            // Never replace a segment: it may hold acknowledged records.
            (true, true) => return Err(failed(io::Error::from(io::ErrorKind::AlreadyExists))),
            _ => std::fs::rename(&from, &to).map_err(failed)?,
        }
        self.sync()
    }

    /// Creates the segment `segment` in place of the unneeded segment `old`, whose file is missing or truncated.
    pub(super) fn replace(
        &self,
        old: SegmentId,
        segment: SegmentId,
        pause: PauseFn<'_>,
    ) -> Result<Option<File>, DiskError> {
        let path = self.path_of(old);
        self.unlink(&path).map_err(|error| disk_error("remove segment", path.display(), error))?;
        self.create(segment, pause)
    }

    /// Removes a file, if it exists, from the open directory. The directory may have been renamed.
    fn unlink(&self, file: &Path) -> io::Result<()> {
        match rustix::fs::unlinkat(&*self.directory, file.file_name().unwrap_or_default(), AtFlags::empty()) {
            Ok(()) | Err(rustix::io::Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes a segment from the open directory durably, and frees its space. The file may be gone already.
    pub(super) fn remove(&self, segment: SegmentId) -> Result<(), DiskError> {
        let path = self.path_of(segment);
        let name = segment_path(Path::new(""), segment);
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        let file = fork::own(|| rustix::fs::openat(&*self.directory, &name, flags, Mode::empty()).map(File::from));
        self.unlink(&path).map_err(|error| disk_error("remove segment", path.display(), error))?;
        self.sync()?;
        // Best effort: io_uring keeps the file open, and its space in use, until another segment takes its slot.
        let _ = file.and_then(|file| file.set_len(0));
        Ok(())
    }

    /// Returns whether the filesystem reports enough space for another segment.
    pub(super) fn may_have_room(&self) -> bool {
        self.free_space().is_none_or(|free| free.bytes >= self.segment_bytes && free.inodes > 0)
    }

    fn free_space(&self) -> Option<FreeSpace> {
        rustix::fs::fstatvfs(&*self.directory).ok().map(FreeSpace::from)
    }

    /// Makes the names in the directory durable.
    pub(super) fn sync(&self) -> Result<(), DiskError> {
        self.directory.sync_all().map_err(|error| disk_error("flush directory", self.path.display(), error))
    }

    fn names(&self) -> Result<Vec<String>, DiskError> {
        let failed = |error| disk_error("list directory", self.path.display(), error);
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.path).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            // A name that is not text is not a segment's.
            names.extend(entry.file_name().into_string().ok());
        }
        Ok(names)
    }

    fn clear_unfinished(&self) -> Result<(), DiskError> {
        for name in self.names()? {
            if name.strip_suffix(UNFINISHED).and_then(parse_segment_name).is_some() {
                let path = self.path.join(&name);
                std::fs::remove_file(&path)
                    .map_err(|error| disk_error("remove unfinished segment", path.display(), error))?;
            }
        }
        Ok(())
    }

    /// Finds out whether this filesystem supports direct writes, and with which alignment. Uses an existing segment if
    /// there is one, because a full filesystem has no space for another file. Otherwise uses a temporary file.
    fn probe(&mut self, segment: Option<SegmentId>, notes: &mut Vec<String>) -> Result<(), DiskError> {
        let fresh = self.path.join(format!("segment-00000000.log{UNFINISHED}"));
        let path = segment.map_or_else(|| fresh.clone(), |segment| self.path_of(segment));
        let open = |directory: &SegmentDirectory| directory.options(0).create_new(segment.is_none()).open(&path);
        let failed = |error| disk_error("probe directory", path.display(), error);
        let mut opened = open(self);
        if opened.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL)) {
            self.disable_direct_io(notes);
            // Some filesystems return the error after creating the file.
            let _ = std::fs::remove_file(&fresh);
            opened = open(self);
        }
        let file = opened.map_err(failed)?;
        let required = required_block(&file);
        if segment.is_none() {
            std::fs::remove_file(&fresh).map_err(failed)?;
        }
        self.block_bytes = required.map_err(|cause| disk_failure("use directory", self.path.display(), cause))?;
        Ok(())
    }

    fn disable_direct_io(&mut self, notes: &mut Vec<String>) {
        self.is_direct = false;
        notes.push(format!(
            "{}: this filesystem does not support direct writes; each write goes through the page cache and is flushed",
            self.path.display()
        ));
    }

    fn options(&self, flags: i32) -> OpenOptions {
        let direct = if self.is_direct { libc::O_DIRECT } else { 0 };
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(0o600).custom_flags(flags | direct | libc::O_CLOEXEC);
        options
    }
}

/// Returns whether a file is only in memory (tmpfs), where reserved space already reads as zeros.
fn is_in_memory(file: &File) -> io::Result<bool> {
    /// `TMPFS_MAGIC` of linux/magic.h.
    const TMPFS: i128 = 0x0102_1994;
    Ok(i128::from(rustix::fs::fstatfs(file)?.f_type) == TMPFS)
}

/// `STATX_DIO_READ_ALIGN` of linux/stat.h.
const READ_ALIGN: StatxFlags = StatxFlags::from_bits_retain(0x2_0000);

/// Returns the smallest direct write to a file. Assumes the largest block if the system does not tell it.
pub(super) fn required_block(file: &File) -> Result<usize, String> {
    let answer = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN | READ_ALIGN);
    answer.map_or(Ok(BLOCK_BYTES_MAX), |answer| reported_block(&answer))
}

fn reported_block(answer: &Statx) -> Result<usize, String> {
    if answer.stx_mask & StatxFlags::DIOALIGN.bits() == 0 || answer.stx_dio_offset_align == 0 {
        return Ok(BLOCK_BYTES_MAX);
    }
    // For a file that has shared blocks with a copy, XFS asks for writes of whole blocks. It still accepts sectors,
    // whose length it reports for reads.
    let has_reads = answer.stx_mask & READ_ALIGN.bits() != 0 && answer.stx_dio_read_offset_align != 0;
    let sector_bytes = if has_reads { answer.stx_dio_read_offset_align } else { answer.stx_dio_offset_align };
    block_for(sector_bytes, answer.stx_dio_mem_align)
}

/// Returns the unit of writes for a filesystem with these alignments.
fn block_for(offset_align: u32, memory_align: u32) -> Result<usize, String> {
    let wanted = offset_align.max(memory_align).max(BLOCK_BYTES_MIN as u32) as usize;
    if wanted > BLOCK_BYTES_MAX {
        return Err(format!(
            "its filesystem writes sectors of {wanted} bytes, but a log needs at most {BLOCK_BYTES_MAX}; use another \
             disk, or format this one with shorter sectors"
        ));
    }
    Ok(wanted.next_power_of_two())
}

/// Returns the path of a segment in `directory`.
pub fn segment_path(directory: &Path, segment: SegmentId) -> PathBuf {
    directory.join(format!("segment-{:08}.log", segment.0))
}

/// Describes a failed attempt to make a segment. A missing path counts as a shortage, so the node waits instead of
/// exiting: its open files may be the last copy of the log.
fn creation_error(operation: String, place: impl ToString, error: io::Error) -> DiskError {
    let is_missing = error.kind() == io::ErrorKind::NotFound;
    let error = disk_error(operation, place, error);
    DiskError { no_space: error.no_space || is_missing, ..error }
}

/// Returns the segment with this file name, or `None` if the name is not a segment's.
pub(crate) fn parse_segment_name(name: &str) -> Option<SegmentId> {
    let digits = name.strip_prefix("segment-")?.strip_suffix(".log")?;
    let number = digits.parse().ok()?;
    // Only the exact form of [`segment_path`] counts, without a sign or other padding.
    (format!("{number:08}") == digits).then_some(SegmentId(number))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_they_are_written() {
        assert_eq!(parse_segment_name("segment-00000007.log"), Some(SegmentId(7)));
        assert_eq!(parse_segment_name("segment-123456789.log"), Some(SegmentId(123_456_789)));
        for foreign in ["segment-7.log", "segment-+0000007.log", "segment-00000007.log.unfinished", "segment-.log"] {
            assert_eq!(parse_segment_name(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn the_block_is_a_power_of_two_within_its_bounds() {
        assert_eq!(block_for(512, 4), Ok(512));
        assert_eq!(block_for(1, 1), Ok(512));
        assert_eq!(block_for(512, 4096), Ok(4096));
        assert_eq!(block_for(3000, 1), Ok(4096));
        assert!(block_for(8192, 4).unwrap_err().contains("sectors of 8192 bytes"));
        assert!(block_for(512, u32::MAX).is_err());
    }

    #[test]
    fn file_that_shares_its_blocks_with_a_copy_is_written_in_sectors() {
        let mut answer = rustix::fs::statx(rustix::fs::CWD, c"/", AtFlags::empty(), StatxFlags::empty()).unwrap();
        answer.stx_dio_mem_align = 4;
        answer.stx_dio_offset_align = 16_384;
        answer.stx_dio_read_offset_align = 512;
        answer.stx_mask = (StatxFlags::DIOALIGN | READ_ALIGN).bits();
        assert_eq!(reported_block(&answer), Ok(512));
        answer.stx_mask = StatxFlags::DIOALIGN.bits();
        assert!(reported_block(&answer).unwrap_err().contains("sectors of 16384 bytes"));
    }

    #[test]
    fn segments_are_opened_direct_and_durable_or_at_least_durable() {
        let parent = crate::support::temp_dir();
        let path = parent.path().join("lane");
        let mut notes = Vec::new();
        let mut directory = SegmentDirectory::open(&path, 1 << 20, &mut notes).unwrap();
        for (segment, is_direct) in [(SegmentId(0), directory.is_direct), (SegmentId(1), false)] {
            if !is_direct && directory.is_direct {
                directory.disable_direct_io(&mut notes);
                assert!(notes.last().unwrap().contains("does not support direct writes"));
            }
            let file = directory.create(segment, &mut |_, _| Pace::Continue).unwrap().unwrap();
            let flags = rustix::fs::fcntl_getfl(&file).unwrap().bits() as i32;
            assert_eq!(flags & libc::O_DIRECT != 0, is_direct);
            // Durable data without the file's times: `O_SYNC` would add a journal write each time.
            assert_eq!(flags & libc::O_SYNC, libc::O_DSYNC);
            file.write_all_at(AlignedBuffer::zeroed(4096).bytes(), 4096).unwrap();
        }
        // Without zeros, if the lane needs the segment and the filesystem can reserve space.
        let urgent = directory.create(SegmentId(2), &mut |_, _| Pace::Hurry).unwrap().unwrap();
        let mut content = AlignedBuffer::zeroed(1 << 20);
        content.bytes().fill(1);
        urgent.read_exact_at(content.bytes(), 0).unwrap();
        assert!(content.bytes().iter().all(|byte| *byte == 0));
        // Nothing remains of a segment that was cancelled.
        let mut pieces = 0;
        let given_up = directory.create(SegmentId(3), &mut |_, _| {
            pieces += 1;
            Pace::Stop
        });
        assert!(given_up.unwrap().is_none());
        assert_eq!(pieces, 1);
        assert_eq!(directory.segments().unwrap(), [0, 1, 2].map(SegmentId));
        assert_eq!(std::fs::read_dir(&path).unwrap().count(), 3);
    }
}
