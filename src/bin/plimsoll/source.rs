//! Records of a demo: parts of a file, or a generated engine log. Each can be produced again at any time, so the final
//! check needs no copy of the submitted records.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use plimsoll::local::program::CommandError;
use plimsoll::types::random::Random;

/// Length of the number that each record begins with, little-endian.
pub(crate) const NUMBER_BYTES: usize = 8;

pub(crate) enum RecordSource {
    File { file: File, len_bytes: u64, record_bytes: u64 },
    Generated { seed: u64 },
}

impl RecordSource {
    /// Opens a file with records of `record_bytes`. `None` chooses 64 to 4096 bytes, for about a thousand records.
    pub(crate) fn file(path: &Path, record_bytes: Option<u64>) -> Result<RecordSource, CommandError> {
        let file = File::open(path).map_err(CommandError::context(path.display()))?;
        let len_bytes = file.metadata().map_err(CommandError::context(path.display()))?.len();
        if len_bytes == 0 {
            return Err(CommandError(format!("{} is empty; give another file", path.display())));
        }
        let record_bytes = record_bytes.unwrap_or((len_bytes / 1000).clamp(64, 4096));
        Ok(RecordSource::File { file, len_bytes, record_bytes })
    }

    /// The number of records; `None` if there is no end.
    pub(crate) fn count(&self) -> Option<u64> {
        match self {
            RecordSource::File { len_bytes, record_bytes, .. } => Some(len_bytes.div_ceil(*record_bytes)),
            RecordSource::Generated { .. } => None,
        }
    }

    pub(crate) fn record(&self, number: u64, into: &mut Vec<u8>) -> io::Result<()> {
        into.clear();
        into.extend_from_slice(&number.to_le_bytes());
        match self {
            RecordSource::File { file, len_bytes, record_bytes } => {
                let from = number * record_bytes;
                let end = NUMBER_BYTES + (*record_bytes).min(len_bytes - from) as usize;
                into.resize(end, 0);
                file.read_exact_at(&mut into[NUMBER_BYTES..], from)
            }
            RecordSource::Generated { seed } => {
                generate(seed ^ number.wrapping_mul(0x9e37_79b9_7f4a_7c15), number, into);
                Ok(())
            }
        }
    }
}

/// Generates a transaction as an engine logs it: its number, then a few row changes, 64 to about 4096 bytes in all.
/// Most are short.
fn generate(seed: u64, number: u64, into: &mut Vec<u8>) {
    let mut random = Random::new(seed);
    // Lengths in a log are distributed like the leading zeros of a random number: each doubling is half as likely.
    let goal = (64_u64 << random.draw().leading_zeros().min(6)) + random.below(64);
    let goal = (goal as usize).min(4096 - 64);
    into.extend_from_slice(b"TXN\0");
    into.extend_from_slice(&1_700_000_000_000_000_u64.wrapping_add(number).to_le_bytes());
    while into.len() < goal {
        let (operation, table) = (random.below(3), random.below(16));
        into.extend_from_slice(&[b"IUD"[operation as usize], table as u8]);
        into.extend_from_slice(&random.below(1_000_000).to_le_bytes());
        let value = random.below(48);
        into.extend_from_slice(&(value as u16).to_le_bytes());
        (0..value.div_ceil(8)).for_each(|_| into.extend_from_slice(&random.draw().to_le_bytes()));
    }
    into.resize(into.len().max(64), 0);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn generated_records_are_the_same_each_time_and_of_many_lengths() {
        let source = RecordSource::Generated { seed: 7 };
        let (mut one, mut other, mut lengths) = (Vec::new(), Vec::new(), Vec::new());
        for number in 0..2000 {
            source.record(number, &mut one).unwrap();
            source.record(number, &mut other).unwrap();
            assert_eq!(one, other);
            assert_eq!(one[..NUMBER_BYTES], number.to_le_bytes());
            assert!((64..=4096).contains(&one.len()), "{}", one.len());
            lengths.push(one.len());
        }
        lengths.sort_unstable();
        assert!(lengths[0] < 100 && lengths[1000] < 200 && lengths[1999] > 2000, "{:?}", lengths[1000]);
    }

    #[test]
    fn records_of_a_file_add_up_to_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let bytes: Vec<u8> = (0..1000_u32).map(|at| at as u8).collect();
        std::fs::write(&file, &bytes).unwrap();
        let source = RecordSource::file(file.path(), Some(300)).unwrap();
        assert_eq!(source.count(), Some(4));
        let (mut whole, mut record) = (Vec::new(), Vec::new());
        for number in 0..4 {
            source.record(number, &mut record).unwrap();
            whole.extend_from_slice(&record[NUMBER_BYTES..]);
        }
        assert_eq!(whole, bytes);
    }
}
