//! The functions that the bank supplies to its takeover, and the state that the threads of a process share.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use plimsoll::{Engine, Epoch, SafeBatch, SafeRecord, Stamp, StopCause, TableDigest, Takeover};

use crate::common::lock;
use crate::pool::ScopedPool;
use crate::replay::{PARTITIONS, ReplicaTables};
use crate::tables::Tables;

const CHECKPOINT_FILE: &str = "tables";

/// A smaller batch stays on the calling thread, because waking the other threads would take longer than applying it.
const PARALLEL_RECORDS_MIN: usize = 64;

/// The time during which this process runs transactions: one epoch.
#[derive(Debug)]
pub(crate) struct Tenure {
    pub(crate) epoch: Epoch,
    pub(crate) tables: Tables,
    /// The number of replies for its transactions.
    pub(crate) served: AtomicU64,
}

/// Numbers of transactions since the process started.
#[derive(Debug, Default)]
pub(crate) struct TransactionCounts {
    pub(crate) begun: AtomicU64,
    /// Executed again, because a value that they had read was overwritten.
    pub(crate) repeated: AtomicU64,
    /// Submitted, and reported as dead.
    pub(crate) dead: AtomicU64,
    /// Answered, refused or dead.
    pub(crate) ended: AtomicU64,
    /// Applied by several threads together.
    pub(crate) parallel: AtomicU64,
}

#[derive(Debug)]
pub(crate) struct SharedState {
    pub(crate) safe_tables: Mutex<ReplicaTables>,
    pub(crate) tenure: Mutex<Option<Arc<Tenure>>>,
    pub(crate) counts: TransactionCounts,
    /// The largest stamp of a transaction whose client has a reply.
    pub(crate) last_answered: Mutex<Stamp>,
    /// Whether this process has continued from a checkpoint.
    pub(crate) has_resumed: AtomicBool,
    /// Whether the workers are to begin no more transactions.
    pub(crate) quiet: AtomicBool,
    /// The number of workers that begin no more transactions.
    pub(crate) quiet_workers: AtomicU64,
    pub(crate) stop: AtomicBool,
}

pub(crate) struct Bank {
    /// `None` in a test without nodes.
    pub(crate) takeover: Option<Takeover>,
    pub(crate) shared: Arc<SharedState>,
    pub(crate) accounts: u32,
    pub(crate) pool: ScopedPool,
}

impl Bank {
    pub(crate) fn new(takeover: Option<Takeover>, accounts: u32) -> io::Result<Bank> {
        let shared = Arc::new(SharedState {
            safe_tables: Mutex::new(ReplicaTables::new(accounts)),
            tenure: Mutex::default(),
            counts: TransactionCounts::default(),
            last_answered: Mutex::default(),
            has_resumed: false.into(),
            quiet: false.into(),
            quiet_workers: 0.into(),
            stop: false.into(),
        });
        // The takeover's own thread applies one partition.
        Ok(Bank { takeover, shared, accounts, pool: ScopedPool::start(PARTITIONS - 1)? })
    }
}

impl Engine for Bank {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        lock(&self.shared.safe_tables).apply(record.stamp, record.bytes).map_err(io::Error::other)
    }

    fn apply_batch(&mut self, batch: SafeBatch<'_>) -> io::Result<()> {
        if batch.len() < PARALLEL_RECORDS_MIN {
            return batch.iter().try_for_each(|record| self.apply(*record));
        }
        self.shared.counts.parallel.fetch_add(batch.len() as u64, Ordering::Relaxed);
        let records = batch.iter().map(|record| (record.stamp, record.bytes));
        lock(&self.shared.safe_tables).apply_in_parallel(records, &mut self.pool).map_err(io::Error::other)
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        fs::write(directory.join(CHECKPOINT_FILE), lock(&self.shared.safe_tables).dump())
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        let Some(directory) = directory else {
            *lock(&self.shared.safe_tables) = ReplicaTables::new(self.accounts);
            return Ok(());
        };
        let tables = ReplicaTables::load(&fs::read_to_string(directory.join(CHECKPOINT_FILE))?, self.accounts);
        *lock(&self.shared.safe_tables) = tables.ok_or_else(|| io::Error::other("the tables are invalid"))?;
        self.shared.has_resumed.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn digest_tables(&mut self) -> io::Result<Option<TableDigest>> {
        Ok(Some(TableDigest::new(1, lock(&self.shared.safe_tables).checksum())))
    }

    fn start_leading(&mut self, epoch: Epoch) -> io::Result<()> {
        let tables = Tables::new(&lock(&self.shared.safe_tables));
        *lock(&self.shared.tenure) = Some(Arc::new(Tenure { epoch, tables, served: AtomicU64::new(0) }));
        // The log needs no checkpoint yet, but the restart after a kill is to begin with one.
        if let Some(takeover) = &self.takeover {
            takeover.request_checkpoint();
        }
        Ok(())
    }

    fn stop_leading(&mut self, _: StopCause) -> io::Result<()> {
        *lock(&self.shared.tenure) = None;
        Ok(())
    }
}
