//! Looks for decay in a log that is in use. Opening a log reads only the indexes of its full segments.

use alloc::format;
use alloc::string::{String, ToString};
use core::ops::Range;

use crate::io::pool::BufferPool;
use crate::io::{DiskError, SegmentId, SegmentSource};
use crate::log::open::recovery::describe_end;
use crate::log::open::scan::{BatchStatus, Evidence, Scanner};
use crate::log::{LogOptions, repair::mend};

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
    scrub(source, pool, options, from, pause, None)
}

/// Like [`find_decay`], but passes segment and offsets of each batch that a repair may restore to `repair`, and
/// continues behind that batch. That includes the segment that is being written, and writes in flight.
pub(crate) fn scrub<S: SegmentSource>(
    source: &mut S,
    pool: &BufferPool,
    options: &LogOptions,
    from: SegmentId,
    pause: &mut dyn FnMut(usize) -> bool,
    mut repair: Option<&mut dyn FnMut(u32, Range<u32>)>,
) -> Result<Option<Decay>, DiskError> {
    let memory = pool.acquire().expect("the search needs a free chunk");
    let mut scanner = Scanner::new(source, memory, options.identity())?;
    let Some(first) = scanner.segments.iter().copied().find(|segment| *segment >= from.0) else { return Ok(None) };
    scanner.next.segment = first;
    loop {
        let mut found = scanner.find_batch();
        if let Some(repair) = &mut repair
            && matches!(found, Ok(status) if !matches!(status, BatchStatus::Good(_)))
            && let Ok(Some(header)) = scanner.next_header()
        {
            repair(header.segment, mend::offsets(&header));
            found = Ok(BatchStatus::Good(header));
        }
        let at = scanner.next;
        let what = match found {
            Ok(BatchStatus::Good(header)) => {
                scanner.skip_to(header);
                if pause(header.span_bytes()) {
                    continue;
                }
                return Ok(None);
            }
            Ok(status) => describe_end(&Evidence { status, first: false, proof: None }),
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
