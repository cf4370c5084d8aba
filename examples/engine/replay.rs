//! The tables of every process, with safe records only, and the format of a record.
//!
//! ```text
//! record  u64 id of the transaction | its row of history | write…
//! write   u16 table | u32 account | i64 balance
//! ```

use std::collections::BTreeMap;
use std::fmt::Write as _;

use plimsoll::{Epoch, Stamp, Timestamp};

use crate::bank::{BalanceKey, CHECKING, HistoryRow, INITIAL_BALANCE, ROW_BYTES, SAVINGS};
use crate::common::number;

const WRITE_BYTES: usize = 14;

#[derive(Debug)]
pub(crate) struct ReplicaTables {
    pub(crate) savings: Vec<i64>,
    pub(crate) checking: Vec<i64>,
    /// By the transaction's id.
    history: BTreeMap<u64, (Stamp, HistoryRow)>,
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
        ReplicaTables { savings: table.clone(), checking: table, history: BTreeMap::new() }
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
                    tables.history.insert(id.parse().ok()?, (stamp, decode_hex(row)?));
                }
                _ => return None,
            }
        }
        Some(tables)
    }

    /// Returns the transactions by id, each with its stamp and its row of history.
    pub(crate) fn history(&self) -> impl Iterator<Item = (u64, Stamp, &HistoryRow)> {
        self.history.iter().map(|(&id, (stamp, row))| (id, *stamp, row))
    }

    /// Applies a record.
    pub(crate) fn apply(&mut self, stamp: Stamp, record: &[u8]) -> Result<(), String> {
        let (id, rest) = record.split_first_chunk::<8>().ok_or("the record has no id")?;
        let (row, writes) = rest.split_first_chunk::<ROW_BYTES>().ok_or("the record has no row of history")?;
        for write in writes.chunks(WRITE_BYTES) {
            if write.len() < WRITE_BYTES {
                return Err("the record ends within a write".to_owned());
            }
            let balance = self.balance(number(&write[..2]) as u16, number(&write[2..6]) as usize);
            *balance.ok_or("the record writes to an unknown account")? = number(&write[6..]) as i64;
        }
        match self.history.insert(number(id), (stamp, *row)) {
            None => Ok(()),
            Some(_) => Err(format!("transaction {:x} was replayed twice", number(id))),
        }
    }

    fn balance(&mut self, table: u16, account: usize) -> Option<&mut i64> {
        match table {
            SAVINGS => self.savings.get_mut(account),
            CHECKING => self.checking.get_mut(account),
            _ => None,
        }
    }

    /// Returns the tables as sorted lines: equal tables give equal text.
    pub(crate) fn dump(&self) -> String {
        let mut text = String::new();
        for (name, table) in [("savings", &self.savings), ("checking", &self.checking)] {
            for (account, balance) in table.iter().enumerate() {
                let _ = writeln!(text, "{name} {account} {balance}");
            }
        }
        for (id, (stamp, row)) in &self.history {
            let _ = write!(text, "history {id} {} {} ", stamp.epoch, stamp.timestamp);
            for byte in row {
                let _ = write!(text, "{byte:02x}");
            }
            text.push('\n');
        }
        text + "end\n"
    }
}

fn decode_hex(text: &str) -> Option<HistoryRow> {
    let mut row = [0; ROW_BYTES];
    for (at, byte) in row.iter_mut().enumerate() {
        *byte = u8::from_str_radix(text.get(2 * at..2 * at + 2)?, 16).ok()?;
    }
    Some(row)
}
