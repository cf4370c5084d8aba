//! The tables of every process, with safe records only, and the format of a record.
//!
//! ```text
//! record  u64 id of the transaction | its row of history | write…
//! write   u16 table | u32 account | i64 balance
//! ```
//!
//! Threads apply a batch in parallel by dividing the tables, not the batch. Each thread reads all records in their
//! order, and writes only the rows of its partition. So each row gets its writes in the order of their stamps.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use plimsoll::{Epoch, Stamp, Timestamp};

use crate::bank::{BalanceKey, CHECKING, HistoryRow, INITIAL_BALANCE, ROW_BYTES, SAVINGS};
use crate::common::number;
use crate::pool::ScopedPool;

const WRITE_BYTES: usize = 14;

/// The number of threads that can apply a batch together.
pub(crate) const PARTITIONS: usize = 3;

/// Rows of history by the transaction's id.
type HistoryTable = BTreeMap<u64, (Stamp, HistoryRow)>;

#[derive(Debug)]
pub(crate) struct ReplicaTables {
    pub(crate) savings: Vec<i64>,
    pub(crate) checking: Vec<i64>,
    history: [HistoryTable; PARTITIONS],
}

/// The rows that one thread writes: a range of the accounts, and a share of the history.
struct TablePartition<'t> {
    number: usize,
    first_account: usize,
    savings: &'t mut [i64],
    checking: &'t mut [i64],
    history: &'t mut HistoryTable,
    /// The result of the batch in this partition.
    result: Result<(), String>,
}

/// A record whose lengths, tables and accounts are valid.
struct CheckedRecord<'r> {
    id: u64,
    row: &'r HistoryRow,
    writes: &'r [[u8; WRITE_BYTES]],
}

/// Returns the length of the record of a transaction with this number of writes.
pub(crate) fn len_bytes(writes: usize) -> usize {
    size_of::<u64>() + ROW_BYTES + writes * WRITE_BYTES
}

/// Passes the record of a transaction to `put`, field by field.
pub(crate) fn encode(id: u64, row: &HistoryRow, writes: &[(BalanceKey, i64)], mut put: impl FnMut(&[u8])) {
    put(&id.to_le_bytes());
    put(row);
    for (BalanceKey { table, account }, balance) in writes {
        put(&table.to_le_bytes());
        put(&account.to_le_bytes());
        put(&balance.to_le_bytes());
    }
}

impl ReplicaTables {
    /// Creates the initial tables, which are the same in every process.
    pub(crate) fn new(accounts: u32) -> ReplicaTables {
        let table = vec![INITIAL_BALANCE; accounts as usize];
        ReplicaTables { savings: table.clone(), checking: table, history: Default::default() }
    }

    /// Reads the tables from the text of [`ReplicaTables::dump`]. Returns `None` if it is invalid.
    pub(crate) fn load(dump: &str, accounts: u32) -> Option<ReplicaTables> {
        let mut tables = ReplicaTables::new(accounts);
        for line in dump.strip_suffix("end\n")?.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            match words[..] {
                ["savings", account, balance] => {
                    *tables.balance(SAVINGS, account.parse().ok()?)? = balance.parse().ok()?
                }
                ["checking", account, balance] => {
                    *tables.balance(CHECKING, account.parse().ok()?)? = balance.parse().ok()?;
                }
                ["history", id, epoch, timestamp, row] => {
                    let stamp = Stamp::new(Epoch(epoch.parse().ok()?), Timestamp(timestamp.parse().ok()?));
                    let id = id.parse().ok()?;
                    tables.history[partition_of(id)].insert(id, (stamp, decode_hex(row)?));
                }
                _ => return None,
            }
        }
        Some(tables)
    }

    /// Returns the transactions, each with its id, its stamp and its row of history.
    pub(crate) fn history(&self) -> impl Iterator<Item = (u64, Stamp, &HistoryRow)> {
        self.history.iter().flatten().map(|(&id, (stamp, row))| (id, *stamp, row))
    }

    /// Applies a record on the calling thread.
    pub(crate) fn apply(&mut self, stamp: Stamp, record: &[u8]) -> Result<(), String> {
        let record = CheckedRecord::decode(record, self.savings.len())?;
        self.partitions().iter_mut().try_for_each(|partition| partition.apply(stamp, &record))
    }

    /// Applies records on the pool's threads and the calling thread, with the same result as one by one.
    pub(crate) fn apply_in_parallel<'r>(
        &mut self,
        records: impl Iterator<Item = (Stamp, &'r [u8])> + Clone + Sync,
        pool: &mut ScopedPool,
    ) -> Result<(), String> {
        let accounts = self.savings.len();
        let mut partitions = self.partitions();
        pool.for_each(&mut partitions, |partition| {
            let mut records = records.clone();
            partition.result = records
                .try_for_each(|(stamp, record)| partition.apply(stamp, &CheckedRecord::decode(record, accounts)?));
        });
        partitions.into_iter().try_for_each(|partition| partition.result)
    }

    fn partitions(&mut self) -> [TablePartition<'_>; PARTITIONS] {
        let accounts_each = self.savings.len().div_ceil(PARTITIONS);
        let mut savings = self.savings.chunks_mut(accounts_each);
        let mut checking = self.checking.chunks_mut(accounts_each);
        let mut histories = self.history.iter_mut();
        std::array::from_fn(|number| TablePartition {
            number,
            first_account: number * accounts_each,
            savings: savings.next().unwrap_or_default(),
            checking: checking.next().unwrap_or_default(),
            history: histories.next().expect("each partition has a history"),
            result: Ok(()),
        })
    }

    fn balance(&mut self, table: u16, account: usize) -> Option<&mut i64> {
        match table {
            SAVINGS => self.savings.get_mut(account),
            CHECKING => self.checking.get_mut(account),
            _ => None,
        }
    }

    /// Returns a checksum of all balances and of the number of transactions. Its cost does not grow with the history.
    pub(crate) fn checksum(&self) -> u64 {
        let transactions: usize = self.history.iter().map(HistoryTable::len).sum();
        let balances = self.savings.iter().chain(&self.checking);
        balances.fold(transactions as u64, |sum, balance| sum.wrapping_mul(0x0100_0000_01b3) ^ *balance as u64)
    }

    /// Returns the tables as lines in a fixed order: equal tables give equal text.
    pub(crate) fn dump(&self) -> String {
        let mut text = String::new();
        for (name, table) in [("savings", &self.savings), ("checking", &self.checking)] {
            for (account, balance) in table.iter().enumerate() {
                let _ = writeln!(text, "{name} {account} {balance}");
            }
        }
        for (id, stamp, row) in self.history() {
            let _ = write!(text, "history {id} {} {} ", stamp.epoch, stamp.timestamp);
            for byte in row {
                let _ = write!(text, "{byte:02x}");
            }
            text.push('\n');
        }
        text + "end\n"
    }
}

impl TablePartition<'_> {
    /// Applies the part of a record that belongs to this partition.
    fn apply(&mut self, stamp: Stamp, &CheckedRecord { id, row, writes }: &CheckedRecord<'_>) -> Result<(), String> {
        for (BalanceKey { table, account }, written) in writes.iter().map(decode_write) {
            let balances = if table == SAVINGS { &mut self.savings } else { &mut self.checking };
            let at = (account as usize).checked_sub(self.first_account);
            if let Some(balance) = at.and_then(|at| balances.get_mut(at)) {
                *balance = written;
            }
        }
        if partition_of(id) == self.number && self.history.insert(id, (stamp, *row)).is_some() {
            return Err(format!("transaction {id:x} was replayed twice"));
        }
        Ok(())
    }
}

impl CheckedRecord<'_> {
    fn decode(record: &[u8], accounts: usize) -> Result<CheckedRecord<'_>, &'static str> {
        let (id, rest) = record.split_first_chunk::<8>().ok_or("the record has no id")?;
        let (row, writes) = rest.split_first_chunk::<ROW_BYTES>().ok_or("the record has no row of history")?;
        let (writes, []) = writes.as_chunks::<WRITE_BYTES>() else { return Err("the record ends within a write") };
        for (BalanceKey { table, account }, _) in writes.iter().map(decode_write) {
            if !matches!(table, SAVINGS | CHECKING) || account as usize >= accounts {
                return Err("the record writes to an unknown account");
            }
        }
        Ok(CheckedRecord { id: number(id), row, writes })
    }
}

/// Returns the partition that has a transaction's row of history.
fn partition_of(id: u64) -> usize {
    (id % PARTITIONS as u64) as usize
}

fn decode_write(write: &[u8; WRITE_BYTES]) -> (BalanceKey, i64) {
    (BalanceKey { table: number(&write[..2]) as u16, account: number(&write[2..6]) as u32 }, number(&write[6..]) as i64)
}

fn decode_hex(text: &str) -> Option<HistoryRow> {
    let mut row = [0; ROW_BYTES];
    for (at, byte) in row.iter_mut().enumerate() {
        *byte = u8::from_str_radix(text.get(2 * at..2 * at + 2)?, 16).ok()?;
    }
    Some(row)
}
