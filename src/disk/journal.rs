//! The two files of a log's journal, and the thread that writes them.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use super::direct_io::disk_error;
use super::{is_replaced, spawn_thread};
use crate::io::{DiskError, JournalWrite};
use crate::limits::BLOCK_BYTES_MAX;
use crate::logging::{Level, log};
use crate::os::reactor::Waker;

/// Minimum length of a copy. It takes about 60 writes between two snapshots.
const COPY_BYTES_MIN: usize = 256 << 10;

/// The content of the missing and unreadable parts of a copy. Zeros would state that no frame was written there.
const UNKNOWN: u8 = 0xff;

/// Longest pause between two checks that the copies have not been replaced.
const CHECK_PAUSE: Duration = Duration::from_secs(1);

/// The open copies of a journal. There are none after they were removed.
#[derive(Debug)]
pub(crate) struct JournalFiles {
    paths: [PathBuf; 2],
    files: Vec<Arc<File>>,
}

impl JournalFiles {
    /// Opens both copies, and creates a missing copy. Returns their durable contents.
    pub(crate) fn open(paths: [PathBuf; 2]) -> Result<(JournalFiles, [Vec<u8>; 2]), DiskError> {
        let mut journal = JournalFiles { paths, files: Vec::new() };
        let mut contents = [Vec::new(), Vec::new()];
        for (path, content) in journal.paths.clone().iter().zip(&mut contents) {
            match open_copy(path) {
                Ok((file, bytes)) => {
                    journal.files.push(Arc::new(file));
                    *content = bytes;
                }
                Err(error) => {
                    journal.give_up(disk_error("open the journal", path.display(), error))?;
                    return Ok((journal, Default::default()));
                }
            }
        }
        Ok((journal, contents))
    }

    /// Writes both copies durably.
    fn write(&mut self, write: &JournalWrite) -> Result<(), DiskError> {
        if self.files.is_empty() {
            return Ok(());
        }
        let [first, second] = write.order;
        let helper = write.is_parallel.then(|| self.spawn_write(second, write)).flatten();
        let write_here = |copy: usize| write_durably(&self.files[copy], write.offset, &write.bytes);
        let first_result = write_here(first);
        let second_result = match helper {
            Some(helper) => helper.join().expect("a write does not panic"),
            None if first_result.is_ok() => write_here(second),
            None => Ok(()),
        };
        let results = [(first, first_result), (second, second_result)];
        let Some((copy, Err(error))) = results.into_iter().find(|(_, result)| result.is_err()) else { return Ok(()) };
        self.give_up(disk_error("write the journal", self.paths[copy].display(), error))
    }

    /// Writes one copy on another thread, if the system has a thread left.
    fn spawn_write(&self, copy: usize, write: &JournalWrite) -> Option<JoinHandle<io::Result<()>>> {
        let file = Arc::clone(&self.files[copy]);
        let offset = write.offset;
        let bytes = write.bytes.clone();
        crate::os::thread::spawn("plimsoll-vote", move || write_durably(&file, offset, &bytes)).ok()
    }

    /// Returns the next write, or `None` if the disk is being dropped. Checks the copies meanwhile.
    fn await_write(&self, writes: &Receiver<JournalWrite>) -> Option<JournalWrite> {
        loop {
            let received = writes.recv_timeout(CHECK_PAUSE);
            self.remove_replaced();
            if !matches!(received, Err(RecvTimeoutError::Timeout)) {
                return received.ok();
            }
        }
    }

    /// Removes each file that has replaced an open copy, so that no start trusts a journal that lacks a write. The next
    /// call repeats a failed removal.
    fn remove_replaced(&self) {
        for (file, path) in self.files.iter().zip(&self.paths) {
            if is_replaced(file, path) && fs::remove_file(path).and_then(|()| sync_directory_of(path)).is_ok() {
                let cause = "it has replaced the open journal, and would lack later votes. The next start renews it";
                log(Level::Warning, format_args!("removed {}: {cause}", path.display()));
            }
        }
    }

    /// Removes both copies if a shortage has caused the error, so that a node with a full filesystem goes on, and no
    /// start trusts a journal that lacks a write. Returns any other error.
    fn give_up(&mut self, mut cause: DiskError) -> Result<(), DiskError> {
        if !cause.no_space {
            cause.cause += "; if this recurs, remove that file, and the next start renews it from the other copy";
            return Err(cause);
        }
        self.files.clear();
        if remove_journal(&self.paths).is_err() {
            return Err(cause);
        }
        let effect = "The node goes on without this journal, so a start with a hole in the log depends on all peers";
        log(Level::Warning, format_args!("{cause}. {effect}. Make room, and restart the node"));
        Ok(())
    }
}

fn write_durably(file: &File, offset: usize, bytes: &[u8]) -> io::Result<()> {
    file.write_all_at(bytes, offset as u64)?;
    file.sync_data()
}

fn open_copy(path: &Path) -> io::Result<(File, Vec<u8>)> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
    let len_bytes = file.metadata()?.len() as usize;
    // The last write of a killed process may be readable, and still not durable.
    if len_bytes > 0 {
        file.sync_data()?;
    } else {
        sync_directory_of(path)?;
    }
    let bytes = read_copy(&file, len_bytes);
    Ok((file, bytes))
}

/// Returns the content of one copy, and changes nothing.
pub(crate) fn read_journal_copy(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    Ok(read_copy(&file, file.metadata()?.len() as usize))
}

fn read_copy(file: &File, len_bytes: usize) -> Vec<u8> {
    let mut bytes = vec![UNKNOWN; len_bytes.max(COPY_BYTES_MIN)];
    for (offset, block) in (0..).step_by(BLOCK_BYTES_MAX).zip(bytes[..len_bytes].chunks_mut(BLOCK_BYTES_MAX)) {
        if file.read_exact_at(block, offset).is_err() {
            block.fill(UNKNOWN);
        }
    }
    bytes
}

/// Removes the copies of a journal durably, if there are any.
pub(crate) fn remove_journal(paths: &[PathBuf; 2]) -> io::Result<()> {
    for path in paths {
        match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    sync_directory_of(&paths[0])
}

fn sync_directory_of(path: &Path) -> io::Result<()> {
    File::open(path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")))?.sync_all()
}

/// Thread that writes a journal, because a flush of a file sleeps.
#[derive(Debug)]
pub(super) struct JournalThread {
    /// `None` when the thread must end.
    writes: Option<Sender<JournalWrite>>,
    /// The result of each write: whether the copies were removed.
    results: Receiver<Result<bool, DiskError>>,
    is_writing: bool,
    /// Whether the copies were removed for lack of space, as of the last write.
    pub(super) is_dropped: bool,
    thread: Option<JoinHandle<()>>,
}

impl JournalThread {
    pub(super) fn new(mut files: JournalFiles, waker: Waker) -> Result<JournalThread, DiskError> {
        let (writes, receiver) = channel();
        let (finished, results) = channel();
        let place = files.paths[0].display().to_string();
        let thread = spawn_thread("plimsoll-vote", &place, move || {
            while let Some(write) = files.await_write(&receiver) {
                // Fails if the disk is being dropped.
                let _ = finished.send(files.write(&write).map(|()| files.files.is_empty()));
                waker.wake();
            }
        })?;
        Ok(JournalThread { writes: Some(writes), results, is_writing: false, is_dropped: false, thread: Some(thread) })
    }

    pub(super) fn start(&mut self, write: JournalWrite) {
        assert!(!std::mem::replace(&mut self.is_writing, true), "a journal has one write in flight");
        let writes = self.writes.as_ref().expect("the channel is open until it is dropped");
        writes.send(write).expect("the thread runs until it is dropped");
    }

    /// Returns the result of the write in flight, once it has ended.
    #[inline]
    pub(super) fn next_result(&mut self) -> Option<Result<(), DiskError>> {
        if !self.is_writing {
            return None;
        }
        let result = self.results.try_recv().ok()?;
        Some(self.end_write(result))
    }

    pub(super) fn write_blocking(&mut self, write: JournalWrite) -> Result<(), DiskError> {
        self.start(write);
        let result = self.results.recv().expect("the thread runs until it is dropped");
        self.end_write(result)
    }

    fn end_write(&mut self, result: Result<bool, DiskError>) -> Result<(), DiskError> {
        self.is_writing = false;
        self.is_dropped |= result?;
        Ok(())
    }
}

impl Drop for JournalThread {
    fn drop(&mut self) {
        self.writes = None;
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, it has already printed the message.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::support::temp_dir;

    fn write(offset: usize, bytes: &[u8]) -> JournalWrite {
        JournalWrite { order: [0, 1], is_parallel: offset > 0, offset, bytes: bytes.to_vec() }
    }

    #[test]
    fn both_copies_get_each_write() {
        let directory = temp_dir();
        let paths = ["a", "b"].map(|name| directory.path().join(name));
        let (mut files, contents) = JournalFiles::open(paths.clone()).unwrap();
        assert_eq!(contents, [vec![UNKNOWN; COPY_BYTES_MIN], vec![UNKNOWN; COPY_BYTES_MIN]]);
        files.write(&write(4096, b"vote")).unwrap();
        let (_, contents) = JournalFiles::open(paths).unwrap();
        assert!(contents.iter().all(|content| content[4096..].starts_with(b"vote")));
    }

    #[test]
    fn only_a_full_filesystem_removes_the_journal() {
        let directory = temp_dir();
        let paths = ["a", "b"].map(|name| directory.path().join(name));
        let (mut files, _) = JournalFiles::open(paths.clone()).unwrap();
        files.files[1] = File::open(&paths[1]).unwrap().into();
        for offset in [0, 4096] {
            assert!(files.write(&write(offset, b"first")).unwrap_err().location.ends_with("/b"));
        }
        assert!(paths.iter().all(|path| path.exists()));

        files.files[1] = OpenOptions::new().write(true).open("/dev/full").unwrap().into();
        files.write(&write(0, b"first")).unwrap();
        files.write(&write(0, b"second")).unwrap();
        assert!(paths.iter().all(|path| !path.exists()));
    }
}
