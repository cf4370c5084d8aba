//! Tests that need no node.

#![allow(clippy::unwrap_used)]

use std::sync::Mutex;

use plimsoll::{Epoch, Stamp, Timestamp};

use crate::bank::{
    BalanceKey, Balances, INITIAL_BALANCE, Operation, ROW_BYTES, Random, SAVINGS, decode_row, encode_row,
};
use crate::replay::{self, ReplicaTables};
use crate::tables::{OccTransaction, Tables};

const STAMP: Stamp = Stamp::new(Epoch(1), Timestamp(2));

const ACCOUNT: BalanceKey = BalanceKey { table: SAVINGS, account: 1 };

/// Returns the same balance for every account, and ignores writes.
struct ConstantBalances(i64);

impl Balances for ConstantBalances {
    fn get(&mut self, _: BalanceKey) -> i64 {
        self.0
    }

    fn put(&mut self, _: BalanceKey, _: i64) {}
}

fn record_with(balance: i64) -> Vec<u8> {
    let mut record = Vec::new();
    replay::encode(7, &[3; ROW_BYTES], &[(ACCOUNT, balance)], |field| record.extend(field));
    assert_eq!(record.len(), replay::len_bytes(1));
    record
}

#[test]
fn tables_survive_a_dump() {
    let mut tables = ReplicaTables::new(2);
    tables.apply(STAMP, &record_with(-90)).unwrap();
    assert_eq!(tables.savings, [INITIAL_BALANCE, -90]);
    assert_eq!(ReplicaTables::load(&tables.dump(), 2).unwrap().dump(), tables.dump());
    assert!(ReplicaTables::load(&tables.dump(), 1).is_none() && ReplicaTables::load("", 2).is_none());
}

#[test]
fn invalid_and_repeated_records_are_rejected() {
    let record = record_with(5);
    for len_bytes in (0..record.len()).filter(|len_bytes| *len_bytes != 8 + ROW_BYTES) {
        assert!(ReplicaTables::new(2).apply(STAMP, &record[..len_bytes]).is_err(), "{len_bytes} bytes");
    }
    assert!(ReplicaTables::new(1).apply(STAMP, &record).unwrap_err().contains("unknown account"));
    let mut tables = ReplicaTables::new(2);
    tables.apply(STAMP, &record).unwrap();
    assert!(tables.apply(STAMP, &record).unwrap_err().contains("replayed twice"));
}

#[test]
fn refused_transaction_writes_nothing() {
    let tables = Tables::new(&ReplicaTables::new(2));
    let mut attempt = OccTransaction::new(&tables);
    attempt.put(ACCOUNT, 5);
    assert_eq!(attempt.commit(|_| Err::<(), _>("refused")), Some(Err("refused")));
    assert_eq!(OccTransaction::new(&tables).get(ACCOUNT), INITIAL_BALANCE);
}

#[test]
fn history_row_survives_encoding() {
    let mut random = Random::new(7);
    for _ in 0..1000 {
        let operation = Operation::random(&mut random, 50);
        assert_ne!(operation.first, operation.second);
        let effect = operation.execute(&mut ConstantBalances(100));
        assert_eq!(decode_row(&encode_row(&operation, &effect)), Some((operation, effect)));
    }
}

/// Many threads use few accounts, and often yield between reading and committing. Executed again one by one, in the
/// order of their submits, all transactions must read the same values.
#[test]
fn concurrent_transactions_are_serial_in_submit_order() {
    const ACCOUNTS: u32 = 4;
    let replayed = ReplicaTables::new(ACCOUNTS);
    let tables = Tables::new(&replayed);
    let done = Mutex::new(Vec::new());
    let repeated = std::sync::atomic::AtomicU64::new(0);
    std::thread::scope(|scope| {
        for seed in 0..4 {
            let (tables, done, repeated) = (&tables, &done, &repeated);
            scope.spawn(move || {
                let mut random = Random::new(seed);
                for _ in 0..5000 {
                    let operation = Operation::random(&mut random, ACCOUNTS);
                    loop {
                        let mut attempt = OccTransaction::new(tables);
                        let effect = operation.execute(&mut attempt);
                        if random.below(4) == 0 {
                            std::thread::yield_now();
                        }
                        let committed = attempt.commit(|_| done.lock().map(|mut done| done.push((operation, effect))));
                        if committed.is_some() {
                            break;
                        }
                        repeated.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let done = done.into_inner().unwrap();
    let serial = Tables::new(&replayed);
    for (operation, effect) in &done {
        let mut attempt = OccTransaction::new(&serial);
        assert_eq!(operation.execute(&mut attempt), *effect, "{operation:?}");
        assert_eq!(attempt.commit(|_| Ok::<(), ()>(())), Some(Ok(())));
    }
    assert_eq!(done.len(), 20_000);
    assert!(repeated.into_inner() > 0, "no transactions conflicted");
}
