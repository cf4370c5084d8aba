//! Finds the stamps that a stream's log still has, and the entry from which it must be read for a stamp.
//!
//! Both answers are *marks*. The mark of a place in a log is a stamp that no earlier entry has passed. The end of an
//! epoch counts as the start of the next epoch. A reader of the transactions after some stamp needs nothing before a
//! place whose mark is at most that stamp. Above all, the ends of the epochs that it reads are still ahead.
//!
//! A base alone gives too high a mark for the dropped entries, because it has the stream's state at the time of the
//! drop. So the first entry with a stamp counts, too. An idle stream may have dropped a promise far after its last
//! transaction. Only a node that has seen the entries can tell that, and the mark is then lower within its epoch.

use super::{StreamExtent, StreamLogs};
use crate::client::ClientError;
use crate::log::bundle::BundleHead;
use crate::log::record::{self, FLAG_CONTINUES, RecordHeader, RecordKind};
use crate::types::{Epoch, Index, ShardId, Stamp, Timestamp};
use crate::watermark::{ControlRecord, REGISTRY_SHARD, StreamBase};

/// The length of the first and of the longest read of a probe.
const PROBE_BYTES: [u32; 2] = [4 << 10, 1 << 20];

/// Returns the highest stamp that is below all transactions from `stamp` on.
pub(super) fn stamp_before(stamp: Stamp) -> Stamp {
    Stamp::new(stamp.epoch, Timestamp(stamp.timestamp.0.saturating_sub(1)))
}

/// Returns the lowest stamp that is above all transactions up to `stamp`.
pub(super) fn stamp_after(stamp: Stamp) -> Stamp {
    Stamp::new(stamp.epoch, Timestamp(stamp.timestamp.0.saturating_add(1)))
}

/// Returns the mark of the place after the last entry that a base covers.
pub(super) fn base_mark(base: &StreamBase) -> Stamp {
    base.position.last().max(after_last_end(base))
}

fn after_last_end(base: &StreamBase) -> Stamp {
    Stamp::epoch_start(base.position.last_ended_epoch().map_or(Epoch(0), Epoch::next))
}

/// Returns the mark of the place before an entry, if the entry tells it.
fn mark_before(header: &RecordHeader) -> Option<Stamp> {
    let stamp = Stamp::new(Epoch(header.epoch), Timestamp(header.timestamp));
    if header.kind() == Some(RecordKind::Data) {
        return match header.flags & FLAG_CONTINUES {
            _ if !stamp.is_submittable() => None,
            0 if header.is_bundle() => Some(stamp_before(BundleHead::decode(stamp, header.serial).ok()?.first())),
            0 => Some(stamp_before(stamp)),
            _ => Some(stamp),
        };
    }
    match ControlRecord::decode(header).ok()?? {
        ControlRecord::Advance(stamp) => Some(stamp_before(stamp)),
        ControlRecord::EndOfEpoch { epoch, .. } | ControlRecord::EpochClosed { epoch, .. } => {
            Some(Stamp::epoch_start(epoch.next()))
        }
        _ => None,
    }
}

/// Returns the mark of the dropped entries: the log has all of the stream's transactions after this stamp.
pub(super) fn dropped_mark(
    logs: &mut impl StreamLogs,
    shard: ShardId,
    extent: &StreamExtent,
) -> Result<Stamp, ClientError> {
    let StreamExtent { first, commit, base, last_dropped } = extent;
    let at_most = base_mark(base);
    if *first <= Index(1) {
        return Ok(Stamp::ZERO);
    }
    // A lower mark hides the stream's position. The base or the first entry must tell it before the epoch is cut.
    let lower = |mark: Stamp| last_dropped.map_or(mark, |last| last.clamp(Stamp::epoch_start(mark.epoch), mark));
    let mark = |header: &RecordHeader| match ControlRecord::decode(header) {
        // The base does not count a record of which it covers only the first parts.
        _ if header.flags & FLAG_CONTINUES != 0 => mark_before(header),
        // The stream has no transaction before it opens.
        Ok(Some(ControlRecord::Open { .. })) => Some(Stamp::ZERO),
        _ if *first > base.scanned => Some(lower(at_most)),
        // The end of this epoch is not among the dropped entries.
        Ok(Some(ControlRecord::EndOfEpoch { epoch, .. })) => {
            let last = base.position.last().clamp(Stamp::epoch_start(epoch), Stamp::epoch_start(epoch.next()));
            Some(last.min(at_most))
        }
        Ok(Some(ControlRecord::Advance(stamp) | ControlRecord::Data(stamp))) if !header.is_bundle() => {
            Some(lower(stamp_before(stamp).min(at_most)))
        }
        _ => mark_before(header).map(|mark| mark.min(at_most)),
    };
    let found = probe(logs, shard, *first, base.scanned.max(*first).min(*commit), mark)?;
    Ok(found.map_or(lower(at_most), |(_, mark)| mark))
}

/// Whether a stream has reached a stamp. `start` is the entry that [`find_start`] has returned for that stamp.
pub(super) fn has_reached(
    logs: &mut impl StreamLogs,
    shard: ShardId,
    extent: &StreamExtent,
    start: Index,
    stamp: Stamp,
) -> Result<bool, ClientError> {
    if extent.base.position.has_ended() || base_mark(&extent.base) >= stamp {
        return Ok(true);
    }
    let reaches = |header: &RecordHeader| match ControlRecord::decode(header) {
        Ok(Some(ControlRecord::EndOfStream)) => Some(Stamp::MAX),
        _ => mark_before(header).filter(|mark| stamp_after(*mark) >= stamp),
    };
    Ok(probe(logs, shard, start, extent.commit, reaches)?.is_some())
}

/// Whether stream 0 has reached an epoch. No transaction of that epoch is safe earlier.
pub(super) fn has_begun(logs: &mut impl StreamLogs, epoch: Epoch) -> Result<bool, ClientError> {
    if epoch == Epoch(0) || logs.registry()?.0.open_epoch() >= epoch {
        return Ok(true);
    }
    // The registry may be a lagging node's, and opens an epoch only after the streams have ended the earlier epoch.
    let stamp = Stamp::epoch_start(epoch);
    let extent = logs.extent(REGISTRY_SHARD)?;
    let start = find_start(logs, REGISTRY_SHARD, extent.first, extent.commit, stamp)?;
    has_reached(logs, REGISTRY_SHARD, &extent, start, stamp)
}

/// Returns a late entry from `first` to `last` before which a reader of the transactions after `after` needs nothing.
/// That must hold for `first`.
pub(super) fn find_start(
    logs: &mut impl StreamLogs,
    shard: ShardId,
    mut first: Index,
    mut last: Index,
    after: Stamp,
) -> Result<Index, ClientError> {
    while first < last && after > Stamp::ZERO {
        let middle = Index(last.0 - (last.0 - first.0) / 2);
        match probe(logs, shard, middle, last, mark_before)? {
            Some((index, mark)) if mark <= after => first = index,
            _ => last = middle.previous(),
        }
    }
    Ok(first)
}

/// Returns the first entry from `next` to `last` that has a mark, with that mark.
fn probe(
    logs: &mut impl StreamLogs,
    shard: ShardId,
    mut next: Index,
    last: Index,
    mark: impl Fn(&RecordHeader) -> Option<Stamp>,
) -> Result<Option<(Index, Stamp)>, ClientError> {
    let [mut bytes_max, longest] = PROBE_BYTES;
    while next <= last {
        let Some((first, entries)) = logs.read(shard, next, bytes_max)? else { break };
        next = first;
        let mut rest = &entries[..];
        while !rest.is_empty() && next <= last {
            let (header, span) = record::decode_header(rest).expect("the entries were checked");
            if let Some(mark) = mark(&header) {
                return Ok(Some((next, mark)));
            }
            rest = &rest[span..];
            next = next.next();
        }
        bytes_max = longest.min(4 * bytes_max);
    }
    Ok(None)
}
