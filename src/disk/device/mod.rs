//! A log on a raw block device, without a filesystem.
//!
//! ```text
//! | superblock .. 1 MiB | tables | lane: segment, segment, … | lane: … | tables | 1 MiB .. superblock |
//! ```
//! The superblock names the log's owner and describes the layout. There is one copy at each end. Every lane has a
//! table, stored twice, which maps its slots to segments. Segments are fixed regions, aligned to 1 MiB.
//!
//! *Protection of other data.* The device is opened exclusively (`O_EXCL`). The system rejects that if the device is
//! mounted, is part of something else, or belongs to another node. The first and the last MiB, where all formats keep
//! their signatures, must be zeros or a Plimsoll log. Anything else is named and rejected, unless an operator forces
//! the format ([`ClaimedDevice::format`]).
//!
//! *Creating a segment.* The segment is filled with zeros, by the device's own command if there is one (`fallocate`
//! with `ZERO_RANGE`, which becomes Write Zeroes). Then the cache is flushed, and only then is the segment entered in
//! the table. Discarding is no substitute, because discarded blocks may return anything. It is used only on the whole
//! device, when that is formatted. A segment that is overwritten is not zeroed again.
//!
//! *Blocks.* Writes are multiples of the device's logical block, or of a larger one that suits it. The block may
//! change: the log's format allows it, and everything here is aligned to 4 KiB.

mod discard;
#[cfg(feature = "sim")]
pub mod fuzz;
mod inspect;
mod region;
mod superblock;
mod table;

use std::fs::{File, OpenOptions};
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

pub use self::region::LaneRegion;
use self::superblock::{EDGE_BYTES, META_BLOCK};
pub use self::superblock::{LogOwner, Superblock};
use self::table::SegmentTable;
use super::await_writers::{LOCK_RETRY, LOCK_TIMEOUT};
use super::direct_io::{AlignedBuffer, SegmentFile, disk_error, disk_failure, read_what_is_left};
use super::geometry::{self, DeviceGeometry};
use super::lane_write::{self, LaneWrite, LaneWriteOptions, TrialArea};
use super::write_latency::{WriteLatency, measure_rewrites};
use crate::io::DiskError;
use crate::limits::BLOCK_BYTES_MAX;
use crate::os::fork;

/// Advice for a device that the unit may hide or forbid.
const UNIT_HELP: &str = "Under systemd, a device needs the drop-in /usr/share/plimsoll/drop-ins/raw-device.conf";

/// Block device that this process has claimed, with its contents. Nothing on it has been changed.
#[derive(Debug)]
pub struct ClaimedDevice {
    path: PathBuf,
    /// Opened exclusively, for direct and durable writes.
    file: Arc<File>,
    /// Second handle of the device, for zeros, which become durable with a flush. `None` if the device is read-only.
    zeroing: Option<File>,
    device_bytes: u64,
    block_bytes: usize,
    contents: DeviceContents,
}

/// Returns whether a filesystem, a volume or a node uses the device.
pub fn is_in_use(path: &Path) -> bool {
    let opened = fork::own(|| options(false, libc::O_EXCL).open(path));
    opened.is_err_and(|error| error.raw_os_error() == Some(libc::EBUSY))
}

/// Contents of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceContents {
    /// Zeros wherever a signature could be.
    Empty,
    /// A Plimsoll log.
    Log(Superblock),
    /// Something else, described for an operator.
    Other(String),
}

/// Formatted device that this process has claimed. Lanes share it.
#[derive(Debug)]
pub struct BlockDevice {
    path: PathBuf,
    file: Arc<File>,
    zeroing: Option<File>,
    block_bytes: usize,
    superblock: Superblock,
    /// Whether the device can write zeros by itself.
    writes_zeroes: AtomicBool,
    /// For each lane, whether a disk uses its region.
    lanes_in_use: Vec<AtomicBool>,
}

impl ClaimedDevice {
    /// Claims a device and inspects its contents. Fails if it is in use, is not a block device, or does not open.
    pub fn new(path: &Path) -> Result<ClaimedDevice, DiskError> {
        ClaimedDevice::open_with(path, true, libc::O_EXCL)
    }

    /// Claims a device for reading only, and inspects its contents.
    pub fn read_only(path: &Path) -> Result<ClaimedDevice, DiskError> {
        ClaimedDevice::open_with(path, false, libc::O_EXCL)
    }

    /// Inspects a device that a node is using. Claims nothing, and cannot write.
    pub(crate) fn peek(path: &Path) -> Result<ClaimedDevice, DiskError> {
        ClaimedDevice::open_with(path, false, 0)
    }

    fn open_with(path: &Path, writes: bool, flags: i32) -> Result<ClaimedDevice, DiskError> {
        let failed = |error| disk_error("open device", path.display(), error);
        let found = std::fs::metadata(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                device_error(path, &format!("{error}; check log.device with `lsblk`. {UNIT_HELP}"))
            }
            _ => failed(error),
        })?;
        if !found.file_type().is_block_device() {
            return Err(device_error(
                path,
                "it is not a block device; to keep the log in files, leave log.device out of the configuration",
            ));
        }
        let flags = flags | libc::O_DIRECT | if writes { libc::O_DSYNC } else { 0 };
        let mut file =
            retry_while_busy(|| fork::own(|| options(writes, flags).open(path))).map_err(|error| {
                match error.raw_os_error() {
                    Some(libc::EBUSY) => device_error(
                        path,
                        "it is in use: mounted, swapped to, part of a volume or a RAID, or used by another node; \
                     `lsblk` and `fuser` show by what",
                    ),
                    Some(libc::EPERM) => device_error(
                        path,
                        &format!("{error}; the policy of this service or container forbids it. {UNIT_HELP}"),
                    ),
                    Some(libc::EACCES) => device_error(
                        path,
                        &format!("{error}; let the node's user write to it (group `disk`, or a udev rule)"),
                    ),
                    _ => failed(error),
                }
            })?;
        let zeroing = match writes {
            true => Some(fork::own(|| options(true, libc::O_DIRECT).open(path)).map_err(failed)?),
            false => None,
        };
        let number = |file: &File| file.metadata().map(|found| found.rdev());
        let own = number(&file).map_err(failed)?;
        if let Some(zeroing) = &zeroing
            && number(zeroing).map_err(failed)? != own
        {
            return Err(device_error(path, "the path now leads to another device than a moment ago"));
        }
        let device_bytes = file.seek(SeekFrom::End(0)).map_err(failed)?;
        let block = rustix::fs::ioctl_blksszget(&file).map_err(|error| failed(error.into()))? as usize;
        if !block.is_power_of_two() || !(512..=BLOCK_BYTES_MAX).contains(&block) {
            return Err(device_error(path, &format!("its logical block has {block} bytes; 512 to 4096 are supported")));
        }
        if device_bytes < 4 * EDGE_BYTES {
            return Err(device_error(path, &format!("it has {device_bytes} bytes, too little for any log")));
        }
        let mut claim = ClaimedDevice {
            path: path.to_owned(),
            file: Arc::new(file),
            zeroing,
            device_bytes,
            block_bytes: block,
            contents: DeviceContents::Empty,
        };
        claim.contents = read_contents(&claim.file, device_bytes, block, writes)
            .map_err(|error| disk_error("read signatures", path.display(), error))?;
        Ok(claim)
    }

    /// Returns the path, as it was given.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the contents.
    pub fn contents(&self) -> &DeviceContents {
        &self.contents
    }

    /// Measures the latency of durable writes by rewriting the last block: zeros or the second superblock.
    ///
    /// # Panics
    /// If the device holds anything else, or was claimed for reading only.
    pub fn measure_writes(&self, lasting: Duration) -> io::Result<WriteLatency> {
        measure_rewrites(&self.file, self.last_block_at(), lasting)
    }

    /// Like [`ClaimedDevice::measure_writes`], but writes as a lane does.
    pub(crate) fn measure_lane_write(&self, options: &LaneWriteOptions) -> io::Result<LaneWrite> {
        let area = TrialArea {
            file: SegmentFile::at_offset(&self.file, self.last_block_at()),
            len_bytes: META_BLOCK as usize,
            required_bytes: self.block_bytes,
            device: geometry::device_of(&self.file).map(DeviceGeometry::of),
            is_direct: true,
        };
        lane_write::measure(area, options)
    }

    /// Returns the offset of the block that a measurement rewrites.
    fn last_block_at(&self) -> u64 {
        assert!(
            !matches!(self.contents, DeviceContents::Other(_)) && self.zeroing.is_some(),
            "only an empty device or a log is written"
        );
        Superblock::second_at(self.device_bytes)
    }

    /// Returns the number of segments that each lane would get. Returns an error if the device is too small.
    pub fn segments_per_lane(&self, owner: LogOwner, segment_bytes: u64) -> Result<u64, DiskError> {
        self.new_superblock(owner, segment_bytes, 0).map(|superblock| superblock.segments)
    }

    /// Returns the unit in which a log would write to the device.
    pub(crate) fn write_block_bytes(&self) -> usize {
        super::geometry::choose_block(&self.file, self.block_bytes, None).unwrap_or(self.block_bytes)
    }

    fn new_superblock(&self, owner: LogOwner, segment_bytes: u64, format_id: u64) -> Result<Superblock, DiskError> {
        Superblock::for_device(owner, self.device_bytes, self.block_bytes, segment_bytes, format_id)
            .map_err(|why| device_error(&self.path, &why))
    }

    /// Formats the device as an empty log of this owner, whatever it holds. `format_id` must be random. A crash
    /// meanwhile leaves the device without any superblock.
    pub fn format(self, owner: LogOwner, segment_bytes: u64, format_id: u64) -> Result<BlockDevice, DiskError> {
        let superblock = self.new_superblock(owner, segment_bytes, format_id)?;
        self.format_as(&superblock).map_err(|error| disk_error("format device", self.path.display(), error))?;
        Ok(self.into_device(superblock))
    }

    fn format_as(&self, superblock: &Superblock) -> io::Result<()> {
        let mut zeros = AlignedBuffer::zeroed(EDGE_BYTES as usize);
        let end = self.device_bytes - self.device_bytes % META_BLOCK;
        self.file.write_all_at(zeros.bytes(), 0)?;
        self.file.write_all_at(zeros.bytes(), end - EDGE_BYTES)?;
        self.file.sync_all()?;
        // Best effort: the device need not keep data that nobody will read.
        let _ = discard::discard(self.file.as_fd(), EDGE_BYTES, end - 2 * EDGE_BYTES);
        let mut block = AlignedBuffer::zeroed(META_BLOCK as usize);
        for lane in 0..superblock.owner.lanes {
            let table = SegmentTable::new(superblock, lane);
            for number in 0..table.blocks() {
                table.encode(number, block.bytes());
                for copy in 0..2 {
                    self.file.write_all_at(block.bytes(), table_block_at(superblock, copy, lane, number))?;
                }
            }
        }
        self.file.sync_all()?;
        write_superblocks(&self.file, superblock)
    }

    /// Opens the log that the device holds. Repairs a damaged copy of the superblock.
    ///
    /// # Panics
    /// If the device holds no log.
    pub fn open(self) -> Result<BlockDevice, DiskError> {
        let DeviceContents::Log(superblock) = self.contents else { panic!("only a device that holds a log is opened") };
        if superblock.device_bytes > self.device_bytes {
            let why = format!(
                "it has {} bytes, but had {} when it was formatted: it has shrunk",
                self.device_bytes, superblock.device_bytes
            );
            return Err(device_error(&self.path, &why));
        }
        let failed = |error| disk_error("read superblock", self.path.display(), error);
        if self.zeroing.is_some() {
            if count_superblocks(&self.file, &superblock, self.block_bytes).map_err(failed)? < 2 {
                write_superblocks(&self.file, &superblock).map_err(failed)?;
            }
            // Best effort: the log needs nothing of the new part.
            let _ = self.mark_new_end(&superblock);
        }
        Ok(self.into_device(superblock))
    }

    /// Copies the superblock to the last block of a device that has grown, if that block is blank. Only the first copy
    /// says where the second copy is.
    fn mark_new_end(&self, superblock: &Superblock) -> io::Result<()> {
        let mut block = AlignedBuffer::zeroed(META_BLOCK as usize);
        let at = Superblock::second_at(self.device_bytes);
        self.file.read_exact_at(block.bytes(), at)?;
        if block.bytes().iter().any(|byte| *byte != 0) {
            return Ok(());
        }
        superblock.encode(block.bytes());
        self.file.write_all_at(block.bytes(), at)
    }

    fn into_device(self, superblock: Superblock) -> BlockDevice {
        let writes_zeroes = queue_attribute(&self.file, "write_zeroes_max_bytes").is_some_and(|bytes| bytes > 0);
        let lanes_in_use = (0..superblock.owner.lanes).map(|_| AtomicBool::new(false)).collect();
        let ClaimedDevice { path, file, zeroing, block_bytes, .. } = self;
        BlockDevice { path, file, zeroing, block_bytes, superblock, writes_zeroes: writes_zeroes.into(), lanes_in_use }
    }
}

impl BlockDevice {
    /// Returns the path, as it was given.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the superblock.
    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// Returns the device's logical block in bytes.
    pub fn block_bytes(&self) -> usize {
        self.block_bytes
    }

    /// Fails if a start would no longer recognise the log.
    fn check_superblocks(&self) -> Result<(), DiskError> {
        let failed = |error| disk_error("read superblock", self.path.display(), error);
        if count_superblocks(&self.file, &self.superblock, self.block_bytes).map_err(failed)? == 2 {
            return Ok(());
        }
        let device_bytes = (&*self.file).seek(SeekFrom::End(0)).map_err(failed)?.max(self.superblock.device_bytes);
        match read_contents(&self.file, device_bytes, self.block_bytes, true).map_err(failed)? {
            DeviceContents::Log(found) if found == self.superblock => Ok(()),
            _ => Err(device_error(&self.path, "its superblock was erased or overwritten")),
        }
    }

    fn zeroing(&self) -> &File {
        self.zeroing.as_ref().expect("a read-only device creates no segments")
    }
}

fn read_contents(file: &File, device_bytes: u64, block_bytes: usize, writes: bool) -> io::Result<DeviceContents> {
    let mut head = AlignedBuffer::zeroed(EDGE_BYTES as usize);
    let mut tail = AlignedBuffer::zeroed(EDGE_BYTES as usize);
    read_what_is_left(file, head.bytes(), 0, block_bytes)?;
    // The second superblock is at the end that the device had when it was formatted. If the device has grown, old
    // data may follow. If it has shrunk, `open` returns an error.
    let formatted_bytes = inspect::formatted_bytes(head.bytes()).unwrap_or(device_bytes);
    if formatted_bytes <= device_bytes {
        let end = Superblock::second_at(formatted_bytes) + META_BLOCK;
        read_what_is_left(file, tail.bytes(), end - EDGE_BYTES, block_bytes)?;
    }
    if let Some(superblock) = inspect::surviving_superblock(head.bytes(), tail.bytes()).filter(|_| !writes) {
        return Ok(DeviceContents::Log(superblock));
    }
    inspect::inspect_readable(head.bytes(), tail.bytes()).ok_or_else(|| io::Error::from_raw_os_error(libc::EIO))
}

fn table_block_at(superblock: &Superblock, copy: usize, lane: u16, number: u32) -> u64 {
    superblock.table_at(copy, lane) + u64::from(number) * META_BLOCK
}

/// Returns the number of intact copies of the superblock.
fn count_superblocks(file: &File, superblock: &Superblock, block_bytes: usize) -> io::Result<usize> {
    let mut block = AlignedBuffer::zeroed(META_BLOCK as usize);
    let mut expected = vec![0; META_BLOCK as usize];
    superblock.encode(&mut expected);
    let mut count = 0;
    for at in [0, Superblock::second_at(superblock.device_bytes)] {
        read_what_is_left(file, block.bytes(), at, block_bytes)?;
        count += usize::from(block.bytes() == expected);
    }
    Ok(count)
}

fn write_superblocks(file: &File, superblock: &Superblock) -> io::Result<()> {
    let mut block = AlignedBuffer::zeroed(META_BLOCK as usize);
    superblock.encode(block.bytes());
    file.write_all_at(block.bytes(), 0)?;
    file.write_all_at(block.bytes(), Superblock::second_at(superblock.device_bytes))
}

/// Opens a device, and retries for a while if it is in use. The kernel tears down the io_uring of a killed process a
/// moment after the process has ended, and only then releases the device.
fn retry_while_busy(open: impl Fn() -> io::Result<File>) -> io::Result<File> {
    let until = Instant::now() + LOCK_TIMEOUT;
    loop {
        match open() {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) && Instant::now() < until => {
                std::thread::park_timeout(LOCK_RETRY);
            }
            opened => return opened,
        }
    }
}

fn options(writes: bool, flags: i32) -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(writes).custom_flags(flags | libc::O_CLOEXEC);
    options
}

fn device_error(path: &Path, cause: &str) -> DiskError {
    disk_failure("use device", path.display(), cause)
}

/// Returns a number from the device's queue settings. A partition has those of its device.
fn queue_attribute(device: &File, name: &str) -> Option<u64> {
    geometry::attribute(geometry::device_of(device)?, &format!("queue/{name}"))?.parse().ok()
}
