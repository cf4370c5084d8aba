//! Assembles records that are longer than one entry.

use alloc::vec::Vec;

use crate::limits::RECORD_BYTES_MAX;
use crate::log::record::{FLAG_CONTINUES, FLAG_MORE, RecordKind, RecordRef};
use crate::types::{Index, Term};

/// Record that an entry completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AssembledRecord {
    /// None: the entry is a no-op, more parts follow, or the first part was not seen.
    Nothing,
    /// The entry's own payload.
    Entry,
    /// The parts up to this entry. [`Assembler::bytes`] returns the record.
    Parts {
        /// Index of the first part.
        first: Index,
    },
}

/// Error: the parts are longer than [`RECORD_BYTES_MAX`]. No node writes such a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the record that begins with entry {first} is longer than the limit")]
pub struct RecordTooLong {
    /// Index of the first part.
    pub first: Index,
}

/// Assembles the records of one shard from its committed entries.
///
/// The parts of a record are consecutive entries of one term, and all but the first have [`FLAG_CONTINUES`]. A leader
/// may fail between two parts, or abandon the record. Then the next entry does not continue it, and its parts are
/// dropped: they were never acknowledged. Holds at most [`RECORD_BYTES_MAX`] bytes.
#[derive(Debug, Default)]
pub struct Assembler {
    bytes: Vec<u8>,
    /// Term and index of the first part, while more parts are expected.
    open: Option<(Term, Index)>,
}

impl Assembler {
    /// Adds the shard's next entry and returns the record that it completes.
    ///
    /// # Panics
    /// If the record is a vote, which has no place in the shard's order.
    pub fn push(&mut self, record: &RecordRef<'_>) -> Result<AssembledRecord, RecordTooLong> {
        let header = &record.header;
        assert_ne!(header.kind(), Some(RecordKind::Vote), "votes are not entries");
        let more = header.flags & FLAG_MORE != 0;
        let continues = header.flags & FLAG_CONTINUES != 0;
        self.open.take_if(|(term, _)| term.0 != header.term || !continues);
        if header.kind() != Some(RecordKind::Data) {
            return Ok(AssembledRecord::Nothing);
        }
        match self.open {
            None if continues => Ok(AssembledRecord::Nothing),
            None if !more => Ok(AssembledRecord::Entry),
            None => {
                self.bytes.clear();
                self.open = Some((Term(header.term), Index(header.index)));
                self.bytes.extend_from_slice(record.payload);
                Ok(AssembledRecord::Nothing)
            }
            Some((_, first)) if self.bytes.len() + record.payload.len() > RECORD_BYTES_MAX => {
                Err(RecordTooLong { first })
            }
            Some((_, first)) => {
                self.bytes.extend_from_slice(record.payload);
                if more {
                    return Ok(AssembledRecord::Nothing);
                }
                self.open = None;
                Ok(AssembledRecord::Parts { first })
            }
        }
    }

    /// Returns whether more parts of a record are expected.
    pub fn is_incomplete(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the record that was completed last. Valid until the next [`Assembler::push`].
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use alloc::string::{String, ToString};

    use super::*;
    use crate::log::record::RecordHeader;

    fn record(term: u64, index: u64, kind: RecordKind, more: bool, payload: &[u8]) -> RecordRef<'_> {
        with_flags(term, index, kind, if more { FLAG_MORE } else { 0 }, payload)
    }

    fn further(term: u64, index: u64, more: bool, payload: &[u8]) -> RecordRef<'_> {
        let flags = if more { FLAG_MORE } else { 0 } | FLAG_CONTINUES;
        with_flags(term, index, RecordKind::Data, flags, payload)
    }

    fn with_flags(term: u64, index: u64, kind: RecordKind, flags: u8, payload: &[u8]) -> RecordRef<'_> {
        RecordRef { header: RecordHeader { term, index, kind: kind as u8, flags, ..RecordHeader::default() }, payload }
    }

    /// Returns the index of the completed record's first part, and its text.
    fn push(all: &mut Assembler, record: &RecordRef<'_>) -> Option<(u64, String)> {
        let text = |bytes| core::str::from_utf8(bytes).unwrap().to_string();
        match all.push(record).unwrap() {
            AssembledRecord::Nothing => None,
            AssembledRecord::Entry => Some((record.header.index, text(record.payload))),
            AssembledRecord::Parts { first } => Some((first.0, text(all.bytes()))),
        }
    }

    #[test]
    fn parts_become_whole_and_others_pass_through() {
        let mut all = Assembler::default();
        assert_eq!(push(&mut all, &record(1, 1, RecordKind::Data, false, b"one")), Some((1, "one".into())));
        assert_eq!(push(&mut all, &record(1, 2, RecordKind::Data, true, b"t")), None);
        assert_eq!(push(&mut all, &further(1, 3, true, b"w")), None);
        assert_eq!(push(&mut all, &further(1, 4, false, b"o")), Some((2, "two".into())));
        assert_eq!(push(&mut all, &record(1, 5, RecordKind::Noop, false, b"")), None);
    }

    #[test]
    fn incomplete_record_of_a_failed_leader_is_dropped() {
        let mut all = Assembler::default();
        assert_eq!(push(&mut all, &record(1, 1, RecordKind::Data, true, b"lost")), None);
        assert_eq!(push(&mut all, &record(2, 2, RecordKind::Noop, false, b"")), None);
        assert_eq!(push(&mut all, &record(2, 3, RecordKind::Data, false, b"kept")), Some((3, "kept".into())));
        assert_eq!(push(&mut all, &record(2, 4, RecordKind::Data, true, b"lost")), None);
        assert_eq!(push(&mut all, &record(3, 5, RecordKind::Data, false, b"new")), Some((5, "new".into())));
    }

    /// Regression: a leader abandoned a record to transfer leadership, kept leading in the same term, and appended the
    /// next record. Readers took that one for the last part and never saw it.
    #[test]
    fn record_abandoned_by_the_same_leader_is_dropped() {
        let mut all = Assembler::default();
        assert_eq!(push(&mut all, &record(1, 1, RecordKind::Data, true, b"lo")), None);
        assert_eq!(push(&mut all, &further(1, 2, true, b"st")), None);
        assert_eq!(push(&mut all, &record(1, 3, RecordKind::Data, false, b"kept")), Some((3, "kept".into())));
        assert_eq!(push(&mut all, &record(1, 4, RecordKind::Data, true, b"lost")), None);
        assert_eq!(push(&mut all, &record(1, 5, RecordKind::Data, true, b"to")), None);
        assert_eq!(push(&mut all, &further(1, 6, false, b"ld")), Some((5, "told".into())));
    }

    #[test]
    fn parts_without_a_beginning_are_dropped() {
        let mut all = Assembler::default();
        assert_eq!(push(&mut all, &further(1, 7, true, b"half a")), None);
        assert_eq!(push(&mut all, &further(1, 8, false, b" record")), None);
        assert_eq!(push(&mut all, &record(1, 9, RecordKind::Data, false, b"whole")), Some((9, "whole".into())));
    }

    #[test]
    fn a_sequence_without_end_takes_no_more_than_the_largest_record() {
        let part = alloc::vec![7; crate::limits::ENTRY_PAYLOAD_BYTES_MAX];
        let mut all = Assembler::default();
        assert_eq!(all.push(&record(1, 1, RecordKind::Data, true, &part)), Ok(AssembledRecord::Nothing));
        let pushed = (2..=70).find_map(|index| {
            let pushed = all.push(&further(1, index, true, &part));
            assert!(all.bytes().len() <= RECORD_BYTES_MAX);
            pushed.err()
        });
        assert_eq!(pushed, Some(RecordTooLong { first: Index(1) }));
    }
}
