//! Reads random parts of the logs of running nodes, in which a test then does damage.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use plimsoll::limits::{BATCH_BYTES_MAX, BLOCK_BYTES_MAX, RECORD_HEADER_BYTES};
use plimsoll::local::Cluster;
use plimsoll::log::record::{self, RecordHeader};
use plimsoll::types::NodeId;
use plimsoll::types::random::Random;

/// Length of a window. It holds a batch and the headers that prove it.
const WINDOW_BYTES: usize = 2 * BATCH_BYTES_MAX;

/// The directory of each lane of each node.
pub(super) struct LaneLogs(Vec<(NodeId, PathBuf)>);

/// A part of a segment.
pub(super) struct SegmentWindow<'a> {
    pub(super) node: NodeId,
    pub(super) path: PathBuf,
    file: File,
    /// Offset in the segment.
    pub(super) begin: u64,
    pub(super) bytes: &'a mut [u8],
}

/// A batch in a window.
pub(super) struct ProvenBatch {
    /// Reaches up to the next batch.
    pub(super) bytes: Range<usize>,
    /// Position and header of each entry.
    pub(super) entries: Vec<(usize, RecordHeader)>,
}

impl LaneLogs {
    pub(super) fn of(cluster: &Cluster) -> LaneLogs {
        let lanes = |node| cluster.lane_directories(node).into_iter().map(move |directory| (node, directory));
        LaneLogs(cluster.ids().into_iter().flat_map(lanes).collect())
    }

    /// Reads a random window. Returns `None` if the log that was drawn has no segment yet.
    pub(super) fn draw<'a>(
        &self,
        random: &mut Random,
        memory: &'a mut Vec<u8>,
    ) -> io::Result<Option<SegmentWindow<'a>>> {
        let (node, directory) = random.pick(&self.0).clone();
        let files = std::fs::read_dir(directory)?.filter_map(|file| Some(file.ok()?.path()));
        let segments: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|end| end == "log")).collect();
        if segments.is_empty() {
            return Ok(None);
        }
        let path = random.pick(&segments).clone();
        let file = open_direct(&path)?;
        let begin = random.below(file.metadata()?.len() / WINDOW_BYTES as u64) * WINDOW_BYTES as u64;
        let bytes = read_aligned(&file, begin, WINDOW_BYTES, memory)?;
        Ok(Some(SegmentWindow { node, path, file, begin, bytes }))
    }
}

impl SegmentWindow<'_> {
    /// Returns the batches whose blocks a later batch proves to be durable: see `src/log/format.md`.
    pub(super) fn proven_batches(&self) -> Vec<ProvenBatch> {
        let window = &*self.bytes;
        let field = |at: usize| u64::from_le_bytes(std::array::from_fn(|byte| window[at + byte]));
        let is_batch = |at: &usize| window[at + 4..at + 8] == *b"PLMB";
        let batches: Vec<usize> = (0..window.len()).step_by(512).filter(is_batch).collect();
        let durable = batches.iter().map(|at| field(at + 32)).max().unwrap_or(0);
        let proven: Vec<usize> = batches.into_iter().take_while(|at| field(at + 24) <= durable).collect();
        let end = proven.last().map_or(0, |last| last / BLOCK_BYTES_MAX * BLOCK_BYTES_MAX);
        let spans = proven.windows(2).map(|pair| pair[0]..pair[1]).take_while(|bytes| bytes.end <= end);
        spans.map(|bytes| ProvenBatch { entries: entries_in(window, bytes.clone()), bytes }).collect()
    }

    /// Writes the block at this position of the window to the segment.
    pub(super) fn write_block(&self, at: usize) -> io::Result<()> {
        self.file.write_all_at(&self.bytes[at..at + BLOCK_BYTES_MAX], self.begin + at as u64)
    }
}

fn entries_in(window: &[u8], batch: Range<usize>) -> Vec<(usize, RecordHeader)> {
    let mut entries = Vec::new();
    let mut at = batch.start + RECORD_HEADER_BYTES;
    while let Some(Ok((found, span_bytes))) = window.get(at..batch.end).map(record::decode) {
        if found.header.is_entry() {
            entries.push((at, found.header));
        }
        at += span_bytes;
    }
    entries
}

/// Reads one byte of a segment.
pub(super) fn read_byte(path: &Path, offset: u64) -> io::Result<u8> {
    let within = offset % BLOCK_BYTES_MAX as u64;
    Ok(read_aligned(&open_direct(path)?, offset - within, BLOCK_BYTES_MAX, &mut Vec::new())?[within as usize])
}

/// Opens a segment past the page cache, as its node does. Writing a cached page could undo a write of the node.
fn open_direct(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true);
    let direct = options.clone().custom_flags(rustix::fs::OFlags::DIRECT.bits().cast_signed()).open(path);
    direct.or_else(|_| options.open(path))
}

fn read_aligned<'a>(file: &File, offset: u64, len_bytes: usize, memory: &'a mut Vec<u8>) -> io::Result<&'a mut [u8]> {
    memory.resize(len_bytes + BLOCK_BYTES_MAX, 0);
    let skipped = memory.as_ptr().align_offset(BLOCK_BYTES_MAX);
    let bytes = &mut memory[skipped..skipped + len_bytes];
    file.read_exact_at(bytes, offset)?;
    Ok(bytes)
}
