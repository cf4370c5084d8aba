//! The bank's tables, and the transfers that change them.

use std::ops::Range;

use plimsoll::types::random::Random;
use serde::{Deserialize, Serialize};

const ACCOUNTS: u32 = 1000;
const FIRST_BALANCE: u64 = 10_000;
const AMOUNT_MAX: u64 = 5000;

/// An order to move money, which is also the record in the log.
#[derive(Clone, Copy, Debug, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
pub(super) struct Transfer {
    id: u64,
    from: u32,
    to: u32,
    amount: u64,
}

/// A list of the ids of transfers. Consecutive ids share a range, so the list stays short.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IdList(pub(super) Vec<Range<u64>>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Books {
    pub(super) balances: Vec<u64>,
    /// Every transfer that was applied, in its order.
    pub(super) journal: IdList,
}

impl Transfer {
    /// Returns the transfer with this id. The audit can therefore repeat every transfer.
    pub(super) fn with_id(id: u64) -> Transfer {
        let mut random = Random::new(id);
        let from = random.below(ACCOUNTS.into()) as u32;
        let to = random.below(ACCOUNTS.into()) as u32;
        Transfer { id, from, to, amount: 1 + random.below(AMOUNT_MAX) }
    }

    /// Reads a record. Returns `None` if it is no transfer between two accounts of the bank.
    pub(super) fn decode(record: &[u8]) -> Option<Transfer> {
        let transfer: Transfer = bytemuck::try_pod_read_unaligned(record).ok()?;
        (transfer.from < ACCOUNTS && transfer.to < ACCOUNTS).then_some(transfer)
    }
}

impl IdList {
    pub(super) fn push(&mut self, ids: Range<u64>) {
        match self.0.last_mut() {
            Some(last) if last.end == ids.start => last.end = ids.end,
            _ => self.0.push(ids),
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.0.iter().map(|ids| ids.end - ids.start).sum()
    }
}

impl Books {
    pub(super) fn new() -> Books {
        Books { balances: vec![FIRST_BALANCE; ACCOUNTS as usize], journal: IdList::default() }
    }

    /// Moves as much of the amount as the account has. The balances therefore depend on the order of the transfers.
    pub(super) fn apply(&mut self, Transfer { id, from, to, amount }: Transfer) {
        let moved = amount.min(self.balances[from as usize]);
        self.balances[from as usize] -= moved;
        self.balances[to as usize] += moved;
        self.journal.push(id..id + 1);
    }
}
