//! Turns the blocks that a transaction has written into records. A record that any engine could not apply would end
//! all engines, so everything is checked here.

use std::io;

use super::file::{FileSnapshot, ZEROS, blocks_in, cut_block, term};
use super::header::{MAGIC, change_counter, leave_wal_mode};
use super::protocol::{BLOCK_BYTES, NumberedBlock};
use super::record::{PartHead, encode_block};

/// Block numbers have 32 bits.
const FILE_BYTES_MAX: u64 = 8 << 40;

/// A transaction whose parts are being encoded.
pub(super) struct TransactionDraft {
    token: u32,
    /// The file's new length, from the first part on.
    len_bytes: Option<u64>,
    /// The block after the last one that was passed.
    next: u32,
    block_sum: u64,
}

fn refuse<T>(what: &str) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::InvalidInput, what))
}

impl TransactionDraft {
    pub(super) fn new(token: u32, base: &FileSnapshot) -> TransactionDraft {
        TransactionDraft { token, len_bytes: None, next: 0, block_sum: base.block_sum }
    }

    /// Returns the record for the next blocks.
    pub(super) fn encode(
        &mut self,
        base: &FileSnapshot,
        blocks: &[NumberedBlock],
        len_bytes: u64,
        is_last: bool,
    ) -> io::Result<Vec<u8>> {
        let mut head = PartHead::new(self.token, base.counter, self.len_bytes.is_none(), is_last);
        if len_bytes > FILE_BYTES_MAX {
            return refuse("the database would exceed 8 TiB");
        }
        if *self.len_bytes.get_or_insert(len_bytes) != len_bytes {
            return refuse("the parts of the transaction differ in the file's length");
        }
        let mut record = vec![0; size_of::<PartHead>()];
        for block in blocks {
            self.add_block(&mut record, base, block, len_bytes)?;
        }
        if is_last {
            self.drop_tail(base, len_bytes)?;
        }
        head.len_bytes = len_bytes;
        head.sum = self.block_sum.wrapping_add(len_bytes);
        record[..size_of::<PartHead>()].copy_from_slice(bytemuck::bytes_of(&head));
        Ok(record)
    }

    fn add_block(
        &mut self,
        record: &mut Vec<u8>,
        base: &FileSnapshot,
        block: &NumberedBlock,
        len_bytes: u64,
    ) -> io::Result<()> {
        let number = u32::from_le_bytes(block.number);
        if !(self.next..blocks_in(len_bytes)).contains(&number) {
            return refuse("the blocks of the transaction are out of order");
        }
        let mut new = block.bytes;
        if self.next == 0 {
            leave_wal_mode(&mut new);
            // Other connections would keep their cached pages.
            if number != 0 || !new.starts_with(MAGIC) || change_counter(&new) == base.counter {
                return refuse("the transaction has not raised the change counter in the database's header");
            }
        }
        cut_block(number, &mut new, len_bytes);
        let mut old = ZEROS;
        base.read(number, &mut old)?;
        encode_block(record, number, &old, &new);
        let [old_term, new_term] = [&old, &new].map(|bytes| term(number, crc32c::crc32c(bytes)));
        self.block_sum = self.block_sum.wrapping_sub(old_term).wrapping_add(new_term);
        self.next = number + 1;
        Ok(())
    }

    /// Takes the blocks after the new end out of the sum.
    fn drop_tail(&mut self, base: &FileSnapshot, len_bytes: u64) -> io::Result<()> {
        if self.next == 0 || !len_bytes.is_multiple_of(BLOCK_BYTES as u64) && self.next < blocks_in(len_bytes) {
            return refuse("the transaction lacks the file's first or last block");
        }
        let mut old = ZEROS;
        for number in blocks_in(len_bytes)..blocks_in(base.place.len_bytes) {
            base.read(number, &mut old)?;
            self.block_sum = self.block_sum.wrapping_sub(term(number, crc32c::crc32c(&old)));
        }
        Ok(())
    }
}
