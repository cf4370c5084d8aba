//! The engine's table: which records it has, and whether they came in order.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use crate::source::{NUMBER_BYTES, RecordSource};

/// Maximum number of missing records that are remembered.
const MISSING_MAX: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RecordTable {
    /// Number of the next record.
    next: u64,
    crc: u32,
    /// Records that later ones have overtaken.
    missing: BTreeSet<u64>,
    /// Records with wrong bytes.
    damaged: u64,
    duplicated: u64,
    reordered: u64,
}

impl RecordTable {
    pub(super) fn apply(&mut self, record: &[u8], source: &RecordSource, expected: &mut Vec<u8>) {
        self.crc = crc32c::crc32c_append(self.crc, record);
        let number = record.first_chunk::<NUMBER_BYTES>().map_or(u64::MAX, |number| u64::from_le_bytes(*number));
        if number < self.next {
            if self.missing.remove(&number) {
                self.reordered += 1
            } else {
                self.duplicated += 1
            }
            return;
        }
        if source.record(number, expected).is_err() || expected != record {
            self.damaged += 1;
            return;
        }
        while self.next < number && self.missing.len() < MISSING_MAX {
            self.missing.insert(self.next);
            self.next += 1;
        }
        self.next = number + 1;
    }

    /// Returns the number of the next record, if none is missing.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    pub(super) fn lost(&self) -> u64 {
        self.missing.len() as u64 + self.damaged
    }

    pub(super) fn duplicated(&self) -> u64 {
        self.duplicated
    }

    pub(super) fn reordered(&self) -> u64 {
        self.reordered
    }

    /// Returns the checksum of all records in their order.
    pub(super) fn digest(&self) -> u32 {
        self.crc
    }

    pub(super) fn to_line(&self) -> String {
        let RecordTable { next, crc, missing, damaged, duplicated, reordered } = self;
        let mut line = format!("{next} {crc} {damaged} {duplicated} {reordered}");
        for number in missing {
            let _ = write!(line, " {number}");
        }
        line
    }

    pub(super) fn from_line(line: &str) -> Option<RecordTable> {
        let numbers: Vec<u64> = line.split(' ').map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let [next, crc, damaged, duplicated, reordered, missing @ ..] = numbers.as_slice() else { return None };
        Some(RecordTable {
            next: *next,
            crc: u32::try_from(*crc).ok()?,
            missing: missing.iter().copied().collect(),
            damaged: *damaged,
            duplicated: *duplicated,
            reordered: *reordered,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Returns what is lost, duplicated and reordered if a table gets the records with these numbers.
    fn found(numbers: &[u64]) -> (u64, u64, u64) {
        let source = RecordSource::Generated { seed: 5 };
        let (mut table, mut record, mut expected) = (RecordTable::default(), Vec::new(), Vec::new());
        for &number in numbers {
            source.record(number, &mut record).unwrap();
            table.apply(&record, &source, &mut expected);
        }
        assert_eq!(RecordTable::from_line(&table.to_line()).unwrap(), table);
        (table.lost(), table.duplicated(), table.reordered())
    }

    #[test]
    fn every_kind_of_error_is_counted() {
        assert_eq!(found(&[0, 1, 2, 3]), (0, 0, 0));
        assert_eq!(found(&[0, 2, 3]), (1, 0, 0));
        assert_eq!(found(&[0, 1, 1, 2]), (0, 1, 0));
        assert_eq!(found(&[0, 2, 1, 3]), (0, 0, 1));
    }
}
