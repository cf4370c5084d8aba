//! Tests that need no node.

#![allow(clippy::unwrap_used)]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Barrier, Mutex};

use plimsoll::{CheckOptions, Epoch, Stamp, Timestamp, check_engine};

use crate::bank::{
    BalanceKey, Balances, CHECKING, INITIAL_BALANCE, Operation, ROW_BYTES, Random, SAVINGS, decode_row, encode_row,
};
use crate::common::lock;
use crate::engine::Bank;
use crate::pool::ScopedPool;
use crate::replay::{self, PARTITIONS, ReplicaTables};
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
fn bank_passes_the_check_of_engines() {
    let next_record = |bank: &mut Bank, id: u64| {
        let tenure = lock(&bank.shared.tenure).clone().unwrap();
        let operation = Operation::random(&mut Random::new(id), bank.accounts);
        let mut attempt = OccTransaction::new(&tenure.tables);
        let row = encode_row(&operation, &operation.execute(&mut attempt));
        let mut record = Vec::new();
        let encode = |writes: &[_]| {
            replay::encode(id, &row, writes, |field| record.extend(field));
            std::io::Result::Ok(())
        };
        attempt.commit(encode).unwrap().map(|()| record)
    };
    check_engine(|_| Bank::new(None, 100), next_record, &CheckOptions::default()).unwrap();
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
fn checksum_survives_a_dump_and_shows_a_wrong_balance() {
    let mut tables = ReplicaTables::new(10);
    tables.apply(Stamp::ZERO, &record_with(7)).unwrap();
    let mut loaded = ReplicaTables::load(&tables.dump(), 10).unwrap();
    assert_eq!(loaded.checksum(), tables.checksum());
    loaded.checking[9] += 1;
    assert_ne!(loaded.checksum(), tables.checksum());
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

fn apply_in_parallel(tables: &mut ReplicaTables, records: &[Vec<u8>], pool: &mut ScopedPool) -> Result<(), String> {
    tables.apply_in_parallel(records.iter().map(|record| (STAMP, &record[..])), pool)
}

/// The records of a batch overwrite each other's balances. With two accounts, one partition has none.
#[test]
fn parallel_batches_give_the_same_tables_as_single_records() {
    let mut pool = ScopedPool::start(PARTITIONS - 1).unwrap();
    let mut random = Random::new(3);
    for accounts in [2, 3, 10, 100] {
        let mut parallel = ReplicaTables::new(accounts);
        let mut single = ReplicaTables::new(accounts);
        let mut last_writes = std::collections::BTreeMap::new();
        for batch in 0..20 {
            let mut records = vec![Vec::new(); 100];
            for (id, record) in (batch * 100..).zip(&mut records) {
                let writes = [SAVINGS, CHECKING, CHECKING].map(|table| {
                    (BalanceKey { table, account: random.below(accounts.into()) as u32 }, random.next() as i64)
                });
                replay::encode(id, &[id as u8; ROW_BYTES], &writes, |field| record.extend(field));
                single.apply(STAMP, record).unwrap();
                last_writes.extend(writes);
            }
            apply_in_parallel(&mut parallel, &records, &mut pool).unwrap();
            assert_eq!(parallel.dump(), single.dump());
        }
        assert_eq!(parallel.history().count(), 2000);
        for (BalanceKey { table, account }, balance) in last_writes {
            let balances = if table == SAVINGS { &parallel.savings } else { &parallel.checking };
            assert_eq!(balances[account as usize], balance);
        }
    }
}

#[test]
fn parallel_batch_reports_the_error_of_any_partition() {
    let mut pool = ScopedPool::start(PARTITIONS - 1).unwrap();
    for id in 0..PARTITIONS as u64 {
        let mut record = Vec::new();
        replay::encode(id, &[3; ROW_BYTES], &[], |field| record.extend(field));
        let error = apply_in_parallel(&mut ReplicaTables::new(2), &[record.clone(), record], &mut pool).unwrap_err();
        assert!(error.contains("replayed twice"), "{error}");
    }
    let error = apply_in_parallel(&mut ReplicaTables::new(1), &[record_with(5)], &mut pool).unwrap_err();
    assert!(error.contains("unknown account"), "{error}");
}

#[test]
fn pool_works_on_all_items_at_once_and_keeps_its_threads() {
    let mut pool = ScopedPool::start(2).unwrap();
    let all_begun = Barrier::new(3);
    let mut rounds = [[None; 3]; 2];
    for threads in &mut rounds {
        pool.for_each(threads, |thread| {
            all_begun.wait();
            *thread = Some(std::thread::current().id());
        });
    }
    assert_eq!(rounds[0], rounds[1]);
    assert!(rounds[0].iter().all(Option::is_some) && rounds[0].contains(&Some(std::thread::current().id())));
}

#[test]
fn panic_on_any_thread_reaches_the_caller_after_the_other_items() {
    for failing in 0..3 {
        let mut pool = ScopedPool::start(2).unwrap();
        let mut items = [(0, false), (1, false), (2, false)];
        let work = |(number, is_done): &mut (usize, bool)| {
            assert_ne!(*number, failing, "planted");
            *is_done = true;
        };
        assert!(catch_unwind(AssertUnwindSafe(|| pool.for_each(&mut items, work))).is_err());
        assert!(items.iter().all(|(number, is_done)| *is_done == (*number != failing)), "{items:?}");
    }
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
