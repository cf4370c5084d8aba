//! Keeps the offsets of a restored cluster apart from all offsets that consumers may remember. It does no I/O.
//!
//! A consumer's position is a bare number, and cannot name its history. So a restore chooses a *floor* far above all
//! earlier offsets, and every new record gets an offset above that floor. A position in the gap leads to the first new
//! record. The records of the backup keep their offsets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::Index;

/// Floors follow the time of day, because two restores of one backup know nothing of each other. They stay exact as
/// floating-point numbers until 2048, which clients in JavaScript need.
const OFFSETS_PER_MS: u64 = 10_000;

/// The year 2020, in milliseconds since 1970.
const FIRST_MS: u64 = 1_577_836_800_000;

/// Least rise of the floor if the clock is wrong.
const RISE_MIN: u64 = 1 << 40;

/// The effect of all restores on the cluster's offsets. The catalog's snapshots hold it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::kafka) struct RaisedOffsets {
    /// The lowest offset for a new record.
    pub(super) floor: i64,
    /// The streams that had a topic at a restore.
    streams: BTreeMap<u32, StreamOffsets>,
    /// The time until which each joining group may be older than the last restore. [`super::resume`] sets it.
    pub(super) groups_return_until_ms: u64,
}

/// Converts between the indexes of a stream and its offsets. Each element has the first index of a history, and the
/// number that is added to the indexes of that history. The first element begins at index 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::kafka) struct StreamOffsets(Vec<(u64, i64)>);

impl RaisedOffsets {
    /// Notes a restore at the time `now_ms`. `streams` has the last entry that stays in each stream with a topic.
    pub(super) fn raise(&mut self, now_ms: u64, streams: impl Iterator<Item = (u32, Index)>) {
        let by_clock = now_ms.saturating_sub(FIRST_MS).saturating_mul(OFFSETS_PER_MS).clamp(RISE_MIN, 1 << 56) as i64;
        let floor = if by_clock > self.floor { by_clock } else { self.floor + by_clock };
        let continued = streams.map(|(shard, last)| {
            let mut offsets = self.of_stream(shard);
            offsets.0.retain(|(first, _)| *first <= last.0);
            offsets.0.push((last.next().0, floor));
            (shard, offsets)
        });
        *self = RaisedOffsets { floor, streams: continued.collect(), groups_return_until_ms: u64::MAX };
    }

    pub(in crate::kafka) fn of_stream(&self, shard: u32) -> StreamOffsets {
        self.streams.get(&shard).cloned().unwrap_or_else(|| StreamOffsets(vec![(0, self.floor)]))
    }
}

impl StreamOffsets {
    pub(super) fn offset_of(&self, index: Index) -> i64 {
        let history = self.0.iter().rfind(|(first, _)| *first <= index.0);
        index.0 as i64 + history.map_or(0, |(_, rise)| *rise)
    }

    /// Returns the first index with this offset or a higher one.
    pub(super) fn index_of(&self, offset: i64) -> Index {
        let history = self.0.iter().rfind(|(first, rise)| *first as i64 + rise <= offset);
        let Some(&(first, rise)) = history else { return Index::ZERO };
        let index = Index((offset - rise) as u64);
        self.next_history(Index(first)).map_or(index, |next| next.min(index))
    }

    /// Returns the first index of the history that follows the history of `index`.
    pub(super) fn next_history(&self, index: Index) -> Option<Index> {
        self.0.iter().map(|(first, _)| Index(*first)).find(|first| *first > index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::store::catalog_state::CatalogState;
    use crate::kafka::store::journal::{JournalHeader, JournalRecord, JournalState as _};

    const NOW_MS: u64 = 1_800_000_000_000;

    fn restored(backup: &RaisedOffsets, now_ms: u64, last: u64) -> RaisedOffsets {
        let mut raised = backup.clone();
        raised.raise(now_ms, [(0, Index(last))].into_iter());
        raised
    }

    #[test]
    fn stored_extension_opens() {
        // The catalog is empty, and has the floor 100. Stream 3 has had the rise 100 since index 10.
        let body = b"\x90\x01\x93\x64\x81\x03\x92\x92\x00\x00\x92\x0a\x64\x07";
        let mut record = JournalRecord {
            index: Index(9),
            header: JournalHeader::default(),
            is_snapshot: true,
            body: body[..].into(),
        };
        let mut catalog = CatalogState::default();
        assert_eq!(catalog.apply(&record), Some(()));
        assert_eq!([9, 10].map(|index| catalog.raised.of_stream(3).offset_of(Index(index))), [9, 110]);
        assert_eq!([6, 7].map(|now_ms| catalog.awaits_groups(now_ms)), [true, false]);
        assert_eq!(catalog.snapshot(), body);
        assert_eq!(record.decode::<Vec<u8>>(), Some(Vec::new()), "release 0.1.3 reads the snapshot in this way");

        record.body = b"\x90\x02\x92\x64\x80"[..].into();
        assert_eq!(catalog.apply(&record), None, "a later version is not guessed");
    }

    #[test]
    fn groups_have_an_hour_from_the_first_join_after_each_restore() {
        let at_minute = |minute: u64| NOW_MS + minute * 60_000;
        let mut catalog = CatalogState::default();
        assert!(!catalog.note_join(NOW_MS) && !catalog.awaits_groups(NOW_MS));
        for restore in [0, 1000] {
            catalog.raised = restored(&catalog.raised, at_minute(restore), 9);
            let len_bytes = catalog.snapshot().len();
            let joins = [300, 359, 360].map(|minute| at_minute(restore + minute));
            let seen = joins.map(|now_ms| (catalog.note_join(now_ms), catalog.awaits_groups(now_ms)));
            assert_eq!(seen, [(true, true), (false, true), (false, false)]);
            assert_eq!(catalog.snapshot().len(), len_bytes, "a full catalog must still fit its snapshot");
        }
    }

    #[test]
    fn each_restore_passes_all_earlier_floors() {
        let backup = RaisedOffsets::default();
        let first = restored(&backup, NOW_MS, 9);
        assert!((1 << 50..1 << 53).contains(&first.floor));
        for later_backup in [&backup, &first] {
            assert_eq!(restored(later_backup, NOW_MS + 1000, 9).floor, first.floor + 10_000_000);
        }
        for wrong_ms in [0, NOW_MS - 1, NOW_MS] {
            assert!(restored(&first, wrong_ms, 9).floor >= first.floor + RISE_MIN as i64);
        }
    }

    #[test]
    fn position_in_an_undone_part_of_a_stream_leads_to_the_first_new_entry() {
        let first = restored(&RaisedOffsets::default(), NOW_MS, 9);
        let second = restored(&first, NOW_MS + 1000, 14);
        let offsets = second.of_stream(0);
        for (index, offset) in [(9, 9), (10, first.floor + 10), (14, first.floor + 14), (15, second.floor + 15)] {
            assert_eq!((offsets.offset_of(Index(index)), offsets.index_of(offset)), (offset, Index(index)));
        }
        assert_eq!([10, 500, first.floor + 500].map(|offset| offsets.index_of(offset).0), [10, 10, 15]);
        let earlier = restored(&second, NOW_MS + 2000, 5).of_stream(0);
        assert_eq!([5, 9, second.floor + 15].map(|offset| earlier.index_of(offset).0), [5, 6, 6]);
        assert_eq!(second.of_stream(1).index_of(500), Index::ZERO, "a stream without a topic is read again");
    }
}
