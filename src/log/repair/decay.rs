//! Looks for decay in a log that is in use. Opening a log reads only the indexes of its full segments.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::{String, ToString};
use core::ops::Range;

use crate::io::pool::BufferPool;
use crate::io::{DiskError, SegmentId, SegmentSource};
use crate::log::open::replay::describe_end;
use crate::log::open::scan::{BatchStatus, Evidence, ScanPosition, Scanner};
use crate::log::options::LogOptions;
use crate::log::shards::disk_extent::BatchRange;
use crate::log::shards::memory_extent::LogPosition;

/// Damage in a full segment, which nobody writes any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decay {
    /// The damaged segment.
    pub segment: SegmentId,
    /// Offset of the first damaged batch.
    pub offset: u64,
    /// Description of the damage.
    pub what: String,
}

/// Reads a log from the segment `from` on. Returns the first damage in a full segment, or `None` at the log's end.
/// After each batch, calls `pause` with its length in bytes, and returns `None` if that returns false.
///
/// A segment that is overwritten meanwhile looks damaged, and so does one whose last writes are in flight. Call this
/// again after a moment, and believe it if it finds the same.
///
/// # Errors
/// If the log's list of segments cannot be read.
///
/// # Panics
/// If the pool has no free chunk.
pub fn find_decay<S: SegmentSource>(
    source: &mut S,
    pool: &BufferPool,
    options: &LogOptions,
    from: SegmentId,
    pause: &mut dyn FnMut(usize) -> bool,
) -> Result<Option<Decay>, DiskError> {
    let memory = pool.acquire().expect("the search needs a free chunk");
    let mut scanner = Scanner::new(source, memory, options.identity())?;
    let Some(first) = scanner.segments.iter().copied().find(|segment| *segment >= from.0) else { return Ok(None) };
    scanner.next.segment = first;
    loop {
        let found = scanner.find_batch();
        let at = scanner.next;
        let what = match found {
            Ok(BatchStatus::Good(header)) => {
                scanner.skip_to(header);
                if pause(header.span_bytes()) {
                    continue;
                }
                return Ok(None);
            }
            Ok(status) => describe_end(&Evidence { status, first: false, proof: None, is_short: false }),
            Err(error) => error.to_string(),
        };
        // If no batch is missing before the next segment, or that one has no beginning, the damage is there.
        let is_next = scanner.previous.zip(scanner.next_in_use(at.segment)).is_some_and(|(previous, next)| {
            next.sequence == previous.sequence + 1 || u64::from(next.segment) > at.segment + 1
        });
        let (segment, offset) = if is_next { (at.segment + 1, 0) } else { (at.segment, at.offset) };
        if scanner.next_in_use(segment).is_none() {
            // This is the log's end.
            return Ok(None);
        }
        let segment = SegmentId(segment);
        let what = format!("{} is damaged at byte {offset}: {what}", scanner.disk.location_of(segment));
        return Ok(Some(Decay { segment, offset, what }));
    }
}

/// Damage that the scrubber has found.
#[derive(Clone, Debug)]
pub(crate) struct FoundDamage {
    pub(super) places: Range<LogPosition>,
    pub(super) content: DamagedContent,
}

/// The content that damaged positions had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DamagedContent {
    /// Exactly one durable batch, whose header is readable.
    Batch,
    /// Any durable batches.
    Hole,
    /// The last batches of a process, before a hole. They may be orphans that a lost write has brought back.
    Unproven,
    /// Nothing, if the log still ends with the batch `last`.
    Unwritten { last: u64 },
}

/// Reads a log that is in use once, and passes all its damage to `report`. It ends with the batch `durable`, which must
/// be durable at the call, so a write in flight is never taken for damage. `pause` is called as by [`find_decay`].
///
/// # Errors
/// If a segment that still exists cannot be opened, or the list of segments cannot be read.
pub(crate) fn scrub<S: SegmentSource>(
    source: &mut S,
    pool: &BufferPool,
    options: &LogOptions,
    durable: u64,
    pause: &mut dyn FnMut(usize) -> bool,
    report: &mut dyn FnMut(FoundDamage),
) -> Result<(), DiskError> {
    let memory = pool.acquire().expect("the search needs a free chunk");
    let mut scanner = Scanner::new(source, memory, options.identity())?;
    // The passed batches that no later batch has proven durable, and their positions.
    let mut unproven: VecDeque<(u64, ScanPosition)> = VecDeque::new();
    while scanner.previous.map_or(0, |previous| previous.sequence) < durable {
        let at = scanner.next;
        let incarnation = scanner.previous.map(|previous| previous.incarnation);
        let step = scanner.scrub_next();
        // The log may have overwritten the segment meanwhile.
        if !matches!(step, Ok((_, None))) && scanner.skip_overwritten(at)? {
            continue;
        }
        let (len_bytes, damage) = step?;
        let is_hole = damage.as_ref().is_some_and(|damage| damage.content == DamagedContent::Hole);
        if let Some((_, first)) = unproven.front()
            && is_hole
            && scanner.previous.map(|previous| previous.incarnation) > incarnation
        {
            report(FoundDamage { places: (*first).into()..at.into(), content: DamagedContent::Unproven });
        }
        if let Some(passed) = scanner.previous {
            unproven.retain(|(sequence, _)| !is_hole && *sequence > passed.durable);
            unproven.extend((!is_hole).then_some((passed.sequence, at)));
        }
        let is_last = damage.as_ref().is_some_and(|damage| damage.places.end == LogPosition::MAX);
        damage.into_iter().for_each(&mut *report);
        if is_last || !pause(len_bytes) {
            return Ok(());
        }
    }
    // A read fails if the log has overwritten the segment meanwhile. The log then ends elsewhere.
    if let Some(last) = scanner.previous
        && let Ok(Some(places)) = scanner.refused_end()
    {
        report(FoundDamage { places, content: DamagedContent::Unwritten { last: last.sequence } });
    }
    Ok(())
}

impl<D: SegmentSource> Scanner<'_, D> {
    /// Passes the next batch, which was durable, or the hole in its place. Returns the length in bytes, and the damage.
    fn scrub_next(&mut self) -> Result<(usize, Option<FoundDamage>), DiskError> {
        if let BatchStatus::Good(header) = self.find_batch()? {
            self.skip_to(header);
            return Ok((header.span_bytes(), None));
        }
        if let Some(header) = self.next_header()? {
            let BatchRange { begin, end } = BatchRange::new(&header);
            self.skip_to(header);
            return Ok((header.span_bytes(), Some(FoundDamage { places: begin..end, content: DamagedContent::Batch })));
        }
        let begin = self.next.into();
        let end = self.bridge_hole()?.unwrap_or(LogPosition::MAX);
        Ok((0, Some(FoundDamage { places: begin..end, content: DamagedContent::Hole })))
    }

    /// Continues with the log's first segment if the segment of this position is gone. Returns whether it is.
    fn skip_overwritten(&mut self, at: ScanPosition) -> Result<bool, DiskError> {
        self.segments = self.disk.segments()?.into_iter().map(|segment| segment.0).collect();
        let Some(&segment) = self.segments.first().filter(|first| **first > at.segment) else { return Ok(false) };
        (self.next, self.previous) = (ScanPosition { segment, offset: 0 }, None);
        Ok(true)
    }
}
