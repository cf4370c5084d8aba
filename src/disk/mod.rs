//! Disks: segments in files or on a raw block device, written through io_uring or by threads that block.
//!
//! [`DiskLocation`] is the place of the segments, [`DiskBackend`] the way to write them. [`FileDisk`] combines both.
//!
//! # Durability
//! All files and devices are opened with `O_DIRECT | O_DSYNC`: when a write completes, it is on stable storage. No
//! metadata of a file has to be written with it, because segments are complete before they are used.
//!
//! The kernel makes a write durable in one of three ways, depending on what the device reports. With *forced unit
//! access* (NVMe always, SATA rarely), it sends a single write command. Without it, it sends a write and a flush of the
//! cache. A device without a volatile cache gets a plain write, and needs no more. Those with power-loss protection
//! report it as "write through" in `/sys/block/X/queue/write_cache`. The choice is right unless that file is
//! overridden.

mod await_writers;
mod blocking;
mod common;
pub mod device;
mod direct_io;
mod files;
pub(crate) mod free_space;
pub(crate) mod geometry;
mod journal;
pub(crate) mod lane_write;
mod medium;
#[doc(hidden)]
pub mod null;
mod replaced;
mod schedule;
mod segment_worker;
#[cfg(test)]
mod tests;
mod uring;
pub mod write_latency;

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use self::blocking::BlockingDriver;
use self::common::DiskCommon;
use self::device::BlockDevice;
use self::direct_io::disk_error;
pub(crate) use self::direct_io::read_what_is_left;
pub use self::files::segment_path;
pub(crate) use self::files::{FIRST_SEGMENT_DESCRIPTOR, parse_segment_name};
use self::geometry::DeviceGeometry;
use self::journal::JournalThread;
pub(crate) use self::journal::{JournalFiles, read_journal_copy, remove_journal};
pub use self::medium::OPEN_SEGMENTS_MAX;
use self::medium::{Medium, OpenSegment};
pub(crate) use self::replaced::is_replaced;
use self::segment_worker::SegmentOrder;
use self::uring::UringDriver;
use crate::io::pool::BufferPool;
use crate::io::{
    Disk, DiskError, DiskEvent, DiskRead, DiskWrite, Full, JOURNAL_WRITE, JournalWrite, SegmentId, SegmentSource,
};
use crate::limits::{READS_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX};
use crate::os::affinity;
use crate::os::reactor::{Reactor, ReactorKind};
use crate::types::{FlushProof, LaneId, WriteSequence};

/// Environment variable that selects the backend: `uring` or `blocking`.
pub const BACKEND_VARIABLE: &str = "PLIMSOLL_DISK";

/// Interface to the system through which a disk is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskBackend {
    /// The lane's io_uring.
    Uring,
    /// Helper threads that block.
    Blocking,
}

/// Chosen backend and the reason, for one line at start-up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskBackendChoice {
    /// The backend.
    pub backend: DiskBackend,
    /// Reason for the choice.
    pub why: String,
}

impl DiskBackendChoice {
    /// Returns the reactor that fits the backend.
    pub fn reactor_kind(&self) -> ReactorKind {
        match self.backend {
            DiskBackend::Uring => ReactorKind::Uring,
            DiskBackend::Blocking => ReactorKind::Epoll,
        }
    }
}

impl fmt::Display for DiskBackendChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.backend {
            DiskBackend::Uring => "uring",
            DiskBackend::Blocking => "blocking",
        };
        write!(f, "disk {name}: {}", self.why)
    }
}

impl DiskBackend {
    /// Chooses the backend that `wanted` names: the value of [`BACKEND_VARIABLE`]. If that is unset or empty, chooses
    /// io_uring where the system allows it. Returns an error if the value is unknown or the backend is not available.
    pub fn choose(wanted: Option<&str>) -> Result<DiskBackendChoice, String> {
        let choice = |backend, why| Ok(DiskBackendChoice { backend, why });
        match wanted {
            Some("blocking") => choice(DiskBackend::Blocking, format!("selected by {BACKEND_VARIABLE}=blocking")),
            Some("uring") => match Reactor::new(ReactorKind::Uring) {
                Ok(_) => choice(DiskBackend::Uring, format!("selected by {BACKEND_VARIABLE}=uring")),
                Err(error) => Err(format!("{BACKEND_VARIABLE}=uring is not available: {error}")),
            },
            None | Some("") => match Reactor::new(ReactorKind::Uring) {
                Ok(_) => choice(DiskBackend::Uring, "this system allows io_uring".into()),
                Err(error) => choice(DiskBackend::Blocking, error.to_string()),
            },
            Some(other) => Err(format!("{BACKEND_VARIABLE}={other:?} is neither \"uring\" nor \"blocking\"")),
        }
    }
}

/// Location and properties of a disk.
#[derive(Clone, Debug)]
pub struct DiskOptions {
    /// Location of the segments.
    pub location: DiskLocation,
    /// Size of every segment in bytes: a multiple of [`crate::limits::BLOCK_BYTES_MAX`], at most
    /// [`crate::limits::SEGMENT_BYTES_MAX`]. A device must have been formatted with the same size.
    pub segment_bytes: u64,
}

/// Location of one lane's segments.
#[derive(Clone, Debug)]
pub enum DiskLocation {
    /// A directory with one file per segment. The disk creates it if necessary, and locks it.
    Directory(PathBuf),
    /// The lane's region of a block device. A region can have one disk at a time.
    Device(Arc<BlockDevice>, LaneId),
}

/// Disk in a directory or on a device. To the system, both are files.
#[derive(Debug)]
pub struct FileDisk {
    /// Dropped first, because that waits for operations in flight.
    driver: Driver,
    common: DiskCommon,
    writes_in_flight: usize,
    reads_in_flight: usize,
    /// Requests in flight that wait for their segment to be opened.
    waiting: Vec<DiskRequest>,
    /// Writes in flight that wait for their share of a new segment's zeros.
    paced: VecDeque<DiskWrite>,
    notes: Vec<String>,
    journal: Option<JournalThread>,
}

/// Passes requests to the system and returns their results.
#[derive(Debug)]
enum Driver {
    Uring(UringDriver),
    Blocking(BlockingDriver),
}

#[derive(Debug)]
enum DiskRequest {
    Write(DiskWrite),
    Read(DiskRead),
}

/// Finished request. Its memory has no other user.
#[derive(Debug)]
struct CompletedRequest {
    request: DiskRequest,
    outcome: io::Result<()>,
}

impl FileDisk {
    /// Opens a disk. [`DiskBackend::Uring`] needs a reactor over io_uring that has no other disk.
    /// [`DiskBackend::Blocking`] works with every reactor. Writes and reads must use memory of `pool`.
    pub fn open(
        backend: DiskBackend,
        options: &DiskOptions,
        reactor: &Reactor,
        pool: &BufferPool,
    ) -> Result<FileDisk, DiskError> {
        FileDisk::open_with_block(backend, options, None, reactor, pool)
    }

    /// Like [`FileDisk::open`]. `block_bytes` replaces the unit of writes that suits the storage.
    pub(crate) fn open_with_block(
        backend: DiskBackend,
        options: &DiskOptions,
        block_bytes: Option<usize>,
        reactor: &Reactor,
        pool: &BufferPool,
    ) -> Result<FileDisk, DiskError> {
        let mut notes = Vec::new();
        let mut medium = Medium::open(options, &mut notes)?;
        medium.choose_block(block_bytes)?;
        let common = DiskCommon::new(medium, reactor.waker())?;
        let place = common.medium.location_of(SegmentId(0));
        let mut driver = Driver::new(backend, &place, reactor, pool, common.medium.geometry(), &mut notes)?;
        driver.set_block(common.medium.block_bytes());
        Ok(FileDisk {
            driver,
            common,
            writes_in_flight: 0,
            reads_in_flight: 0,
            waiting: Vec::new(),
            paced: VecDeque::with_capacity(WRITES_IN_FLIGHT_MAX),
            notes,
            journal: None,
        })
    }

    /// Lets the disk write the log's journal to these files.
    pub(crate) fn keep_journal(&mut self, files: JournalFiles, reactor: &Reactor) -> Result<(), DiskError> {
        self.journal = Some(JournalThread::new(files, reactor.waker())?);
        Ok(())
    }

    /// Returns a reader of the same segments, for another thread.
    pub fn reader(&self) -> SegmentReader {
        SegmentReader(Arc::clone(&self.common.medium))
    }

    /// Returns notes for the operator, such as features that the system does not support.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Passes a request to the driver as soon as its segment is open.
    fn start(&mut self, request: DiskRequest) {
        if self.common.is_failed {
            return;
        }
        *self.in_flight(&request) += 1;
        let segment = request.segment();
        if let Some(open) = self.common.open.get(segment) {
            return self.driver.start(request, open);
        }
        if !self.waiting.iter().any(|waiting| waiting.segment() == segment) {
            self.common.opener.start(SegmentOrder { segment, old: None }, false);
        }
        self.waiting.push(request);
    }

    /// Starts the writes that no longer wait for zeros.
    #[cold]
    fn start_paced(&mut self) {
        while let Some(write) = self.paced.pop_front_if(|write| !self.common.pace(write)) {
            self.writes_in_flight -= 1;
            self.start(DiskRequest::Write(write));
        }
    }

    /// Starts requests whose segments have been opened.
    fn start_opened(&mut self) {
        while let Some((segment, opened)) = self.common.next_opened() {
            let Ok(open) = opened.inspect_err(|error| self.end_waiting(segment, error)) else { continue };
            self.driver.register_segment(&open);
            for request in self.waiting.extract_if(.., |waiting| waiting.segment() == segment) {
                self.driver.start(request, Arc::clone(&open));
            }
        }
        if self.common.is_failed {
            for request in std::mem::take(&mut self.waiting) {
                *self.in_flight(&request) -= 1;
            }
        }
    }

    /// Ends the requests for a segment that does not open. Only a write fails the disk.
    #[cold]
    fn end_waiting(&mut self, segment: SegmentId, error: &DiskError) {
        for request in Vec::from_iter(self.waiting.extract_if(.., |waiting| waiting.segment() == segment)) {
            *self.in_flight(&request) -= 1;
            match request {
                DiskRequest::Read(read) => self.report_unreadable(read),
                DiskRequest::Write(_) => self.common.fail(error.clone()),
            }
        }
    }

    /// Ends the read of a missing or truncated file as damage. The process may hold the last copy of other entries.
    #[cold]
    fn report_unreadable(&mut self, mut read: DiskRead) {
        crate::io::unreadable::fill(read.into.spare_mut(0..read.len_bytes));
        self.common.push_event(DiskEvent::Read { token: read.token, chunk: read.into });
    }

    fn complete(&mut self, done: CompletedRequest) {
        let CompletedRequest { request, outcome } = done;
        *self.in_flight(&request) -= 1;
        match (request, outcome) {
            (DiskRequest::Write(write), Ok(())) => {
                let sequence = write.sequence;
                // Dropped before the event is reported, so that the lane finds the memory free.
                drop(write);
                self.common.push_event(DiskEvent::Written(FlushProof::by_disk(sequence)));
            }
            (DiskRequest::Read(read), Ok(())) => {
                self.common.push_event(DiskEvent::Read { token: read.token, chunk: read.into });
            }
            (DiskRequest::Read(read), Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                self.report_unreadable(read);
            }
            (request, Err(error)) => {
                let place = self.common.medium.location_of(request.segment());
                self.common.fail(disk_error(request.description(), place, error));
                // Queued requests must not start: a log with a gap is worse than one that ends.
                let (writes, reads) = self.driver.cancel_queued();
                self.writes_in_flight -= writes;
                self.reads_in_flight -= reads;
            }
        }
    }

    fn in_flight(&mut self, request: &DiskRequest) -> &mut usize {
        match request {
            DiskRequest::Write(_) => &mut self.writes_in_flight,
            DiskRequest::Read(_) => &mut self.reads_in_flight,
        }
    }
}

/// Reads the segments of a disk that is in use, directly from the storage.
#[derive(Clone, Debug)]
pub struct SegmentReader(Arc<Medium>);

impl SegmentReader {
    /// Fails if a segment's file is missing or has the wrong length. A lack of descriptors or memory says nothing
    /// about the file.
    pub(crate) fn check_file(&self, segment: SegmentId) -> Result<(), DiskError> {
        self.0.open_segment(segment).err().filter(|error| !error.no_space).map_or(Ok(()), Err)
    }

    /// Returns whether a segment's file has left the log's directory, or is truncated.
    pub(crate) fn has_lost(&self, segment: SegmentId) -> bool {
        matches!(&*self.0, Medium::Files(directory) if directory.has_lost(segment))
    }

    /// Fails if a copy has replaced the log's directory, or an open segment from `first` on.
    pub(crate) fn check_originals(&self, first: SegmentId) -> Result<(), DiskError> {
        match &*self.0 {
            Medium::Files(directory) => directory.check_originals(first),
            Medium::Device(_) => Ok(()),
        }
    }

    /// Fails if the log is on a raw device that would no longer open.
    pub(crate) fn check_device(&self) -> Result<(), DiskError> {
        match &*self.0 {
            Medium::Files(_) => Ok(()),
            Medium::Device(region) => region.check_layout(),
        }
    }
}

impl SegmentSource for SegmentReader {
    fn block_bytes(&self) -> usize {
        self.0.block_bytes()
    }

    fn segment_bytes(&self) -> u64 {
        self.0.segment_bytes()
    }

    fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        self.0.segments()
    }

    fn location_of(&self, segment: SegmentId) -> String {
        self.0.location_of(segment)
    }

    fn read_blocking(&mut self, segment: SegmentId, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        self.0.read(&self.0.open_segment(segment)?, segment, offset, into)
    }
}

impl SegmentSource for FileDisk {
    fn block_bytes(&self) -> usize {
        self.common.medium.block_bytes()
    }

    fn segment_bytes(&self) -> u64 {
        self.common.medium.segment_bytes()
    }

    fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        self.common.medium.segments()
    }

    fn location_of(&self, segment: SegmentId) -> String {
        self.common.medium.location_of(segment)
    }

    fn read_blocking(&mut self, segment: SegmentId, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        // The driver must know this segment, too: the last one that recovery reads is the next one to be written.
        let (open, is_new) = self.common.segment_blocking(segment)?;
        if is_new {
            self.driver.register_segment(&open);
        }
        self.common.medium.read(&open.file, segment, offset, into)
    }
}

impl Disk for FileDisk {
    fn sync_blocking(&mut self, sequence: WriteSequence) -> Result<FlushProof, DiskError> {
        self.common.medium.sync(&mut self.common.open)?;
        Ok(FlushProof::by_disk(sequence))
    }

    fn write(&mut self, write: DiskWrite) -> Result<(), Full<DiskWrite>> {
        self.common.begin_write(&write);
        if self.writes_in_flight == WRITES_IN_FLIGHT_MAX {
            return Err(Full(write));
        }
        if self.common.pace(&write) {
            self.writes_in_flight += 1;
            self.paced.push_back(write);
        } else {
            self.start(DiskRequest::Write(write));
        }
        Ok(())
    }

    fn read(&mut self, read: DiskRead) -> Result<(), Full<DiskRead>> {
        self.common.check_read(&read);
        if self.reads_in_flight == READS_IN_FLIGHT_MAX {
            return Err(Full(read));
        }
        self.start(DiskRequest::Read(read));
        Ok(())
    }

    fn create_segment(&mut self, segment: SegmentId, old: Option<SegmentId>) {
        self.common.create_segment(segment, old);
    }

    fn hurry_segment(&self) {
        self.common.creator.hurry();
    }

    fn can_discard(&self) -> bool {
        // The slots of a device are of no use to anybody else.
        matches!(*self.common.medium, Medium::Files(_))
    }

    fn discard_segment(&mut self, segment: SegmentId) {
        self.common.discard_segment(segment);
    }

    fn write_journal(&mut self, write: JournalWrite) {
        self.journal.as_mut().expect("the disk keeps a journal").start(write);
    }

    fn write_journal_blocking(&mut self, write: JournalWrite) -> Result<(), DiskError> {
        self.journal.as_mut().expect("the disk keeps a journal").write_blocking(write)
    }

    fn has_dropped_journal(&self) -> bool {
        self.journal.as_ref().is_some_and(|journal| journal.is_dropped)
    }

    fn poll(&mut self, sink: &mut impl FnMut(DiskEvent)) -> usize {
        match self.journal.as_mut().and_then(JournalThread::next_result) {
            Some(Ok(())) => self.common.push_event(DiskEvent::Written(FlushProof::by_disk(JOURNAL_WRITE))),
            Some(Err(error)) => self.common.fail(error),
            None => {}
        }
        while self.writes_in_flight + self.reads_in_flight > 0
            && let Some(done) = self.driver.next_completed()
        {
            self.complete(done);
        }
        while let Some(open) = self.common.next_created() {
            self.driver.register_segment(&open);
        }
        if !self.paced.is_empty() {
            self.start_paced();
        }
        self.start_opened();
        let count = self.common.events.len();
        while let Some(event) = self.common.events.pop_front() {
            sink(event);
        }
        count
    }
}

impl Driver {
    /// `device` is `None` for files.
    fn new(
        backend: DiskBackend,
        place: &str,
        reactor: &Reactor,
        pool: &BufferPool,
        device: Option<DeviceGeometry>,
        notes: &mut Vec<String>,
    ) -> Result<Driver, DiskError> {
        match backend {
            DiskBackend::Uring => UringDriver::new(place, reactor, pool, device, notes).map(Driver::Uring),
            DiskBackend::Blocking => BlockingDriver::new(place, reactor).map(Driver::Blocking),
        }
    }

    /// Sets the unit in which a failed read is repeated.
    fn set_block(&mut self, block_bytes: usize) {
        match self {
            Driver::Uring(driver) => driver.block_bytes = block_bytes,
            Driver::Blocking(driver) => driver.block_bytes = block_bytes,
        }
    }

    fn register_segment(&mut self, open: &OpenSegment) {
        match self {
            Driver::Uring(driver) => driver.register_segment(open),
            Driver::Blocking(_) => {}
        }
    }

    fn start(&mut self, request: DiskRequest, open: Arc<OpenSegment>) {
        match self {
            Driver::Uring(driver) => driver.start(request, open),
            Driver::Blocking(driver) => driver.start(request, open),
        }
    }

    fn next_completed(&mut self) -> Option<CompletedRequest> {
        match self {
            Driver::Uring(driver) => driver.next_completed(),
            Driver::Blocking(driver) => driver.next_completed(),
        }
    }

    /// Cancels queued requests. Returns the numbers of writes and of reads.
    fn cancel_queued(&mut self) -> (usize, usize) {
        match self {
            // The kernel already has all requests.
            Driver::Uring(_) => (0, 0),
            Driver::Blocking(driver) => driver.cancel_queued(),
        }
    }
}

impl DiskRequest {
    fn segment(&self) -> SegmentId {
        match self {
            DiskRequest::Write(write) => write.segment,
            DiskRequest::Read(read) => read.segment,
        }
    }

    fn len_bytes(&self) -> usize {
        match self {
            DiskRequest::Write(write) => write.bytes.len(),
            DiskRequest::Read(read) => read.len_bytes,
        }
    }

    /// Describes the request for an operator.
    fn description(&self) -> String {
        match self {
            DiskRequest::Write(write) => format!("write {} bytes at {}", write.bytes.len(), write.offset),
            DiskRequest::Read(read) => format!("read {} bytes at {}", read.len_bytes, read.offset),
        }
    }
}

#[cfg(test)]
impl FileDisk {
    /// Makes all writes to this segment fail from now on.
    pub(crate) fn fail_writes_to(&mut self, segment: SegmentId) {
        let file = self.common.medium.open_for_reading(segment);
        let open = self.common.open.insert(segment, file);
        self.driver.register_segment(&open);
    }
}

/// Starts a thread beside the lane, which may be pinned to its core.
fn spawn_thread(name: &str, place: &str, body: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, DiskError> {
    let body = || {
        affinity::use_all_cores();
        body();
    };
    crate::os::thread::spawn(name, body).map_err(|error| disk_error(format!("start thread {name}"), place, error))
}
