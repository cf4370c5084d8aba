//! An engine on today's library, with the records and checkpoints of the releases' C++ example.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use plimsoll::{Engine, SafeRecord, ShardId, SubmitFate, Takeover, TakeoverOptions};

use crate::fixture::TRANSACTIONS;
use crate::support::{PATIENCE, wait_for};

const ACCOUNTS: u64 = 10;

/// The last transaction that the engine has loaded, applied and saved.
#[derive(Default)]
struct Progress {
    loaded: AtomicU64,
    applied: AtomicU64,
    saved: AtomicU64,
}

struct Bank(Arc<Progress>);

/// Returns the file `tables` after this many transactions. Transaction n adds n to account n % 10.
pub(crate) fn tables(transactions: u64) -> String {
    let balance = |account| (1..=transactions).filter(|number| number % ACCOUNTS == account).sum::<u64>();
    [transactions].into_iter().chain((0..ACCOUNTS).map(balance)).map(|number| format!("{number}\n")).collect()
}

impl Engine for Bank {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        let number = self.0.applied.fetch_add(1, Ordering::SeqCst) + 1;
        assert_eq!(record.bytes.trim_ascii_end(), number.to_string().as_bytes());
        Ok(())
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        let applied = self.0.applied.load(Ordering::SeqCst);
        fs::write(directory.join("tables"), tables(applied))?;
        self.0.saved.store(applied, Ordering::SeqCst);
        Ok(())
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        let text = fs::read_to_string(directory.expect("the node has a checkpoint").join("tables"))?;
        let loaded = text.lines().next().unwrap().parse().unwrap();
        assert_eq!(text, tables(loaded));
        self.0.loaded.store(loaded, Ordering::SeqCst);
        self.0.applied.store(loaded, Ordering::SeqCst);
        Ok(())
    }
}

/// Continues where a release's engine has ended: loads its checkpoint, and applies the rest of its [`TRANSACTIONS`].
/// Then commits one transaction, saves a checkpoint, and commits another one. Returns the number of transactions that
/// the loaded checkpoint had.
pub(crate) fn continue_bank(options: TakeoverOptions) -> u64 {
    let progress = Arc::new(Progress::default());
    let takeover = Takeover::new(options).unwrap();
    takeover.start(Bank(Arc::clone(&progress))).unwrap();
    let epoch = takeover.wait_until_leading(PATIENCE);
    let epoch = epoch.unwrap_or_else(|| panic!("the engine does not lead: {:?}", takeover.failure()));
    let loaded = progress.loaded.load(Ordering::SeqCst);
    assert_eq!(progress.applied.load(Ordering::SeqCst), TRANSACTIONS);

    let commit = |number: u64| {
        let stamp = takeover.submit(ShardId(0), epoch, number.to_string().as_bytes()).unwrap();
        assert_eq!(takeover.wait(stamp, PATIENCE), SubmitFate::Safe, "{:?}", takeover.failure());
    };
    commit(TRANSACTIONS + 1);
    takeover.request_checkpoint();
    wait_for("the engine saves", || progress.saved.load(Ordering::SeqCst) == TRANSACTIONS + 1);
    commit(TRANSACTIONS + 2);
    takeover.stop(PATIENCE).unwrap();
    loaded
}
