//! Measures the write of a short record as a lane makes it: with the same backend, block and way of completion.

use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::direct_io::SegmentFile;
use super::files::required_block;
use super::geometry::{DeviceGeometry, choose_block};
use super::medium::OpenSegment;
use super::write_latency::{PART_BYTES, WriteLatency, create_unnamed, sample_writes, summary};
use super::{DiskBackendChoice, DiskRequest, Driver};
use crate::io::pool::{BufferPool, Slice};
use crate::io::{DiskWrite, Parker as _, SegmentId};
use crate::os::reactor::Reactor;
use crate::types::WriteSequence;

/// Number of writes that are checked for a hand-off.
pub(crate) const TRIAL_WRITES: usize = 8;

/// Pause before each of them. It exceeds a tick of the kernel's clock, so that a file's time of change is due.
const TRIAL_PAUSE: Duration = Duration::from_millis(12);

/// Time for which a write is awaited without blocking, as by a lane on its own core.
const SPIN: Duration = Duration::from_millis(1);

/// How to measure.
#[derive(Clone, Debug)]
pub(crate) struct LaneWriteOptions {
    pub(crate) backend: DiskBackendChoice,
    /// The value of `log.block_bytes`.
    pub(crate) block_bytes: Option<usize>,
    pub(crate) lasting: Duration,
}

/// Result of the measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LaneWrite {
    pub(crate) latency: WriteLatency,
    pub(crate) block_bytes: usize,
    pub(crate) is_polled: bool,
    /// How many of [`TRIAL_WRITES`] io_uring handed to a worker thread. `None` without io_uring.
    pub(crate) hand_offs: Option<usize>,
}

/// Part of a file or device, which the measurement overwrites with the bytes that it holds.
pub(super) struct TrialArea {
    pub(super) file: SegmentFile,
    pub(super) len_bytes: usize,
    /// The smallest possible write.
    pub(super) required_bytes: usize,
    /// `None` for a file.
    pub(super) device: Option<DeviceGeometry>,
    pub(super) is_direct: bool,
}

/// Measures on an unnamed temporary file in `directory`. An error of the kind `InvalidInput` is about the block.
pub(crate) fn measure_in(directory: &Path, options: &LaneWriteOptions) -> io::Result<LaneWrite> {
    let (file, is_direct) = create_unnamed(directory)?;
    let required_bytes = required_block(&file).map_err(|why| io::Error::new(io::ErrorKind::InvalidInput, why))?;
    let file = SegmentFile::new(file);
    measure(TrialArea { file, len_bytes: PART_BYTES, required_bytes, device: None, is_direct }, options)
}

pub(super) fn measure(area: TrialArea, options: &LaneWriteOptions) -> io::Result<LaneWrite> {
    let block_bytes = choose_block(&area.file.file, area.required_bytes, options.block_bytes)
        .map_err(|why| io::Error::new(io::ErrorKind::InvalidInput, why))?;
    let reactor = Reactor::new(options.backend.reactor_kind())?;
    let pool = BufferPool::new(1);
    let mut chunk = pool.acquire().expect("a new pool has a free chunk");
    area.file.file.read_exact_at(chunk.spare_mut(0..area.len_bytes), area.file.begins_at)?;
    let mut driver = Driver::new(options.backend.backend, "a trial", &reactor, &pool, area.device, &mut Vec::new())
        .map_err(|error| io::Error::other(error.to_string()))?;
    let open = Arc::new(OpenSegment { file: area.file, slot: 0 });
    driver.register_segment(&open);
    let mut writer = TrialWriter { driver, reactor, open, bytes: chunk.freeze(area.len_bytes), block_bytes, at: 0 };
    let latency = summary(sample_writes(Instant::now() + options.lasting, || writer.write())?, area.is_direct);
    let hand_offs = writer.count_hand_offs()?;
    let is_polled = matches!(&writer.driver, Driver::Uring(driver) if driver.is_polled());
    Ok(LaneWrite { latency, block_bytes, is_polled, hand_offs })
}

struct TrialWriter {
    driver: Driver,
    reactor: Reactor,
    open: Arc<OpenSegment>,
    /// The contents of the area.
    bytes: Slice,
    block_bytes: usize,
    at: usize,
}

impl TrialWriter {
    /// Writes the next block, and waits until it is durable.
    fn write(&mut self) -> io::Result<()> {
        let bytes = self.bytes.slice(self.at..self.at + self.block_bytes);
        let write = DiskWrite { sequence: WriteSequence(0), segment: SegmentId(0), offset: self.at as u64, bytes };
        self.at = (self.at + self.block_bytes) % self.bytes.len();
        let begun = Instant::now();
        self.driver.start(DiskRequest::Write(write), Arc::clone(&self.open));
        self.reactor.submit_io();
        loop {
            self.reactor.poll();
            if let Some(done) = self.driver.next_completed() {
                return done.outcome;
            }
            if begun.elapsed() < SPIN {
                self.reactor.yield_core();
            } else {
                self.reactor.park(Duration::from_secs(1));
            }
        }
    }

    fn count_hand_offs(&mut self) -> io::Result<Option<usize>> {
        let Driver::Uring(driver) = &mut self.driver else { return Ok(None) };
        driver.hand_offs = Some(0);
        for _ in 0..TRIAL_WRITES {
            std::thread::sleep(TRIAL_PAUSE);
            self.write()?;
        }
        let Driver::Uring(driver) = &self.driver else { return Ok(None) };
        Ok(driver.hand_offs)
    }
}
