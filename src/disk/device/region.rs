//! Region of a block device that holds one lane's segments.

use std::io;
use std::os::unix::fs::FileExt as _;
#[cfg(test)]
use std::path::Path;
#[cfg(test)]
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rustix::fs::FallocateFlags;

use super::superblock::META_BLOCK;
use super::table::{Repair, SegmentTable};
use super::{BlockDevice, device_error, table_block_at};
use crate::disk::direct_io::{AlignedBuffer, SegmentFile, disk_error, disk_failure, in_pieces, permanent};
use crate::disk::files::ZERO_PIECE_BYTES;
use crate::disk::geometry::{self, DeviceGeometry};
use crate::io::{DiskError, SegmentId};
use crate::types::LaneId;

/// Number of bytes that the device zeroes per `fallocate` call. A pause follows each call.
const ZERO_COMMAND_BYTES: u64 = 1 << 20;

/// Region of a block device that holds one lane's segments. A region can have one user at a time.
#[derive(Debug)]
pub struct LaneRegion {
    device: Arc<BlockDevice>,
    /// Lane number relative to the device's first lane.
    lane: u16,
    /// The unit of writes: the device's logical block, or more.
    block_bytes: usize,
    /// Locked only to look up or replace entries, never during I/O.
    table: Mutex<SegmentTable>,
    /// Simulates a region without a free slot.
    #[cfg(test)]
    pub(in crate::disk) is_full: AtomicBool,
}

impl LaneRegion {
    /// Opens a lane's region. Repairs its table if one copy is torn or outdated, unless the device is read-only. Adds
    /// notes for the operator. Returns an error if the region is in use, or if both copies of a block are damaged.
    ///
    /// # Panics
    /// If the device was not formatted for this lane.
    pub fn open(device: Arc<BlockDevice>, lane: LaneId, notes: &mut Vec<String>) -> Result<LaneRegion, DiskError> {
        let owner = device.superblock.owner;
        let lane = lane.0.checked_sub(owner.first_lane.0).filter(|lane| *lane < owner.lanes);
        let lane = lane.expect("the device was formatted for this lane");
        if device.lanes_in_use[usize::from(lane)].swap(true, Ordering::SeqCst) {
            return Err(device_error(&device.path, "this lane's region is in use already"));
        }
        let loaded = load(&device, lane, notes);
        let table = loaded.inspect_err(|_| device.lanes_in_use[usize::from(lane)].store(false, Ordering::SeqCst))?;
        if device.zeroing.is_some() && !device.writes_zeroes.load(Ordering::Relaxed) {
            notes.push(format!(
                "{}: this device does not support Write Zeroes; new segments are zeroed by ordinary writes",
                device.path.display()
            ));
        }
        Ok(LaneRegion {
            block_bytes: device.block_bytes,
            device,
            lane,
            table: Mutex::new(table),
            #[cfg(test)]
            is_full: AtomicBool::new(false),
        })
    }

    /// Returns the size of every segment in bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.device.superblock.segment_bytes
    }

    /// Returns the existing segments, ascending.
    pub fn segments(&self) -> Vec<SegmentId> {
        self.table().segments()
    }

    /// Reads from a segment, blocking. Memory and offset need no alignment.
    ///
    /// # Panics
    /// If the range ends outside the segment.
    pub fn read_at(&self, segment: SegmentId, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        let end = offset + into.len() as u64;
        assert!(end <= self.segment_bytes(), "a read ends inside the segment");
        self.open_segment(segment)?.read_unaligned_at(into, offset, self.device.block_bytes).map_err(|error| {
            disk_error(format!("read {} bytes at {offset}", into.len()), self.location_of(segment), error)
        })
    }

    /// Describes the location of a segment for error messages: the device, and the byte where the segment begins.
    pub fn location_of(&self, segment: SegmentId) -> String {
        let path = self.device.path.display();
        match self.table().slot_of(segment) {
            Some(slot) => format!("{path}, segment {} (from byte {})", segment.0, self.slot_at(slot)),
            None => format!("{path}, segment {}", segment.0),
        }
    }

    pub(in crate::disk) fn block_bytes(&self) -> usize {
        self.block_bytes
    }

    pub(in crate::disk) fn choose_block(&mut self, wanted: Option<usize>) -> Result<(), DiskError> {
        self.block_bytes = geometry::choose_block(&self.device.file, self.device.block_bytes, wanted)
            .map_err(|cause| device_error(&self.device.path, &cause))?;
        Ok(())
    }

    pub(in crate::disk) fn geometry(&self) -> Option<DeviceGeometry> {
        geometry::device_of(&self.device.file).map(DeviceGeometry::of)
    }

    #[cfg(test)]
    pub(in crate::disk) fn path(&self) -> &Path {
        &self.device.path
    }

    pub(in crate::disk) fn open_segment(&self, segment: SegmentId) -> Result<SegmentFile, DiskError> {
        let slot = self.table().slot_of(segment);
        match slot {
            Some(slot) => Ok(SegmentFile::at_offset(&self.device.file, self.slot_at(slot))),
            None => Err(disk_failure("open segment", self.location_of(segment), "it is not on this device")),
        }
    }

    /// Reads the superblocks and the table again. Fails if the region would no longer open.
    pub(in crate::disk) fn check_layout(&self) -> Result<(), DiskError> {
        self.device.check_superblocks()?;
        read_table(&self.device, self.lane).map(drop)
    }

    pub(in crate::disk) fn may_have_room(&self) -> bool {
        #[cfg(test)]
        if self.is_full.load(Ordering::Relaxed) {
            return false;
        }
        self.table().free_slot().is_some()
    }

    pub(in crate::disk) fn sync(&self) -> Result<(), DiskError> {
        let flushed = self.device.file.sync_all();
        flushed.map_err(|error| disk_error("flush device", self.device.path.display(), error))
    }

    /// Creates a segment, zeroed and durable, and opens it. After each piece, calls `pause` with the length of a break
    /// that is fair to the lane's writes, and with the zeroed bytes. Returns `None` if `pause` returns false.
    /// Must not be called concurrently.
    pub(in crate::disk) fn create(
        &self,
        segment: SegmentId,
        pause: &mut dyn FnMut(Duration, u64) -> bool,
    ) -> Result<Option<SegmentFile>, DiskError> {
        let operation = format!("create segment of {} bytes", self.segment_bytes());
        if self.table().slot_of(segment).is_some() {
            // Never overwrite a segment with zeros: it may hold acknowledged records.
            return Err(disk_failure(operation, self.location_of(segment), "a segment of this number exists"));
        }
        let free = if self.may_have_room() { self.table().free_slot() } else { None };
        let Some(slot) = free else {
            let cause =
                format!("the device is full: all of its {} segments are in use", self.device.superblock.segments);
            return Err(DiskError { no_space: true, ..disk_failure(operation, self.location_of(segment), cause) });
        };
        match self.create_in_slot(slot, segment, pause) {
            Ok(true) => self.open_segment(segment).map(Some),
            Ok(false) => Ok(None),
            Err(error) => Err(disk_error(operation, self.location_of(segment), error)),
        }
    }

    /// Gives the segment `old` the number `segment`, durably. Its data stays.
    pub(in crate::disk) fn renumber(&self, old: SegmentId, segment: SegmentId) -> Result<(), DiskError> {
        let mut table = self.table().clone();
        if table.slot_of(segment).is_some() {
            // An earlier attempt has done it.
            return Ok(());
        }
        let Some(number) = table.renumber(old, segment) else {
            return Err(disk_failure("renumber segment", self.location_of(old), "it is not on this device"));
        };
        self.write_table(&table, number)
            .map_err(|error| disk_error("write the table of segments", self.location_of(old), error))?;
        *self.table() = table;
        Ok(())
    }

    /// Writes a block of the table to both copies, one after the other.
    fn write_table(&self, table: &SegmentTable, number: u32) -> io::Result<()> {
        let mut block = AlignedBuffer::zeroed(META_BLOCK as usize);
        table.encode(number, block.bytes());
        for copy in 0..2 {
            let at = table_block_at(&self.device.superblock, copy, self.lane, number);
            self.device.file.write_all_at(block.bytes(), at).map_err(permanent)?;
        }
        Ok(())
    }

    fn create_in_slot(
        &self,
        slot: u64,
        segment: SegmentId,
        pause: &mut dyn FnMut(Duration, u64) -> bool,
    ) -> io::Result<bool> {
        if !self.zero(slot, pause)? {
            return Ok(false);
        }
        self.device.zeroing().sync_all().map_err(permanent)?;
        // The new table replaces the one in memory only when it is durable on the device.
        let mut table = self.table().clone();
        let number = table.insert(slot, segment);
        self.write_table(&table, number)?;
        *self.table() = table;
        Ok(true)
    }

    fn zero(&self, slot: u64, pause: &mut dyn FnMut(Duration, u64) -> bool) -> io::Result<bool> {
        let begin = self.slot_at(slot);
        let device = &self.device;
        if device.writes_zeroes.load(Ordering::Relaxed) {
            let flags = FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE;
            let done = in_pieces(self.segment_bytes(), ZERO_COMMAND_BYTES, pause, |offset, piece| {
                Ok(rustix::fs::fallocate(&*device.file, flags, begin + offset, piece)?)
            });
            match done {
                // The device reports support for the command, but rejects it.
                Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                    device.writes_zeroes.store(false, Ordering::Relaxed);
                }
                done => return done,
            }
        }
        let mut zeros = AlignedBuffer::zeroed(ZERO_PIECE_BYTES);
        in_pieces(self.segment_bytes(), ZERO_PIECE_BYTES as u64, pause, |offset, piece| {
            device.zeroing().write_all_at(&zeros.bytes()[..piece as usize], begin + offset)
        })
    }

    fn slot_at(&self, slot: u64) -> u64 {
        self.device.superblock.slot_at(self.lane, slot)
    }

    fn table(&self) -> MutexGuard<'_, SegmentTable> {
        self.table.lock().expect("nothing panics under the table's lock")
    }
}

impl Drop for LaneRegion {
    fn drop(&mut self) {
        self.device.lanes_in_use[usize::from(self.lane)].store(false, Ordering::SeqCst);
    }
}

fn read_table(device: &BlockDevice, lane: u16) -> Result<(SegmentTable, Vec<Repair>), DiskError> {
    let superblock = &device.superblock;
    let mut block = AlignedBuffer::zeroed(META_BLOCK as usize);
    let read = |copy: usize, number: u32, into: &mut [u8]| {
        device.file.read_exact_at(into, table_block_at(superblock, copy, lane, number))
    };
    SegmentTable::load(superblock, lane, read, block.bytes())
        .map_err(|cause| disk_failure("read the table of segments", device.path.display(), cause))
}

fn load(device: &BlockDevice, lane: u16, notes: &mut Vec<String>) -> Result<SegmentTable, DiskError> {
    let (table, repairs) = read_table(device, lane)?;
    if device.zeroing.is_none() || repairs.is_empty() {
        return Ok(table);
    }
    notes.push(format!(
        "{}: blocks of the table of segments with an outdated, torn or damaged copy: {}; repaired from the other copy",
        device.path.display(),
        repairs.len()
    ));
    repair_table(device, &table, lane, &repairs)
        .map_err(|error| disk_error("repair the table of segments", device.path.display(), error))?;
    Ok(table)
}

fn repair_table(device: &BlockDevice, table: &SegmentTable, lane: u16, repairs: &[Repair]) -> io::Result<()> {
    // The last write of a dead process may be readable but not durable. Flush it before overwriting the other copy.
    device.file.sync_all()?;
    let mut block = AlignedBuffer::zeroed(META_BLOCK as usize);
    for Repair { copy, number } in repairs {
        table.encode(*number, block.bytes());
        device.file.write_all_at(block.bytes(), table_block_at(&device.superblock, *copy, lane, *number))?;
    }
    Ok(())
}
