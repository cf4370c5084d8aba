//! The processes that use a store or the reserved shard. Each runs for a while, and then starts again with nothing.

use std::rc::Rc;

use super::access::{NoAnswer, SimAccess};
use super::ledger::{StoreLedger, WriteFate};
use crate::client::submit::SubmitOutcome;
use crate::log::Reclaim;
use crate::machine::access::{CopyError, ShardAccess as _};
use crate::machine::copy::MachineCopy;
use crate::machine::{KeyValueStore, KeyWrite};
use crate::types::{Index, ShardId};
use crate::wire::client::{Outcome, SNAPSHOT_SERIAL};

const KEYS_PER_WRITER: u64 = 16;

/// The key that is written after the faults.
const LAST_KEY: u8 = u8::MAX;

type SimCopy = MachineCopy<KeyValueStore, SimAccess>;
type ProcessResult = Result<(), CopyError<NoAnswer>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessRole {
    /// Reads the store, writes its own keys, and stores states.
    Writer(usize),
    /// Releases the store's entries as `plimsoll release` does. Checks the store after the faults.
    Operator,
    /// Appends records and snapshots to the reserved shard, and releases the entries before a snapshot.
    Gateway,
}

#[derive(Clone)]
pub(super) struct StoreProcess {
    pub(super) shard: ShardId,
    pub(super) role: ProcessRole,
    pub(super) ledger: Rc<StoreLedger>,
}

impl StoreProcess {
    /// With `is_finishing`, returns only when the process has seen that its shard works.
    pub(super) async fn run(self, access: SimAccess, is_finishing: bool) {
        let copy = &mut MachineCopy::new(access, self.shard, KeyValueStore::default(), None);
        loop {
            let result = match self.role {
                ProcessRole::Gateway => snapshot(&mut copy.access, is_finishing).await,
                ProcessRole::Operator if is_finishing => self.recover(copy).await,
                ProcessRole::Operator => self.release(copy).await,
                ProcessRole::Writer(_) if is_finishing => Ok(()),
                ProcessRole::Writer(writer) => self.work(copy, writer).await,
            };
            match result {
                Err(CopyError::Dropped { first }) => {
                    return self.fail(copy, &format!("a copy finds no state, and the log begins with entry {first}"));
                }
                Err(error) if is_finishing => *self.ledger.last_error.borrow_mut() = format!("{error:?}"),
                _ => return,
            }
            copy.access.sleep(copy.access.election()).await;
        }
    }

    fn fail(&self, copy: &SimCopy, what: &str) {
        copy.access.env.borrow_mut().oracle.fail(format!("shard {}: {what}", self.shard));
    }

    /// Catches up, and checks that the copy has every acknowledged write.
    async fn read(&self, copy: &mut SimCopy) -> ProcessResult {
        let before = self.ledger.acknowledged();
        copy.catch_up().await?;
        if let Err(what) = self.ledger.check(&copy.state.machine, &before) {
            self.fail(copy, &what);
        }
        Ok(())
    }

    /// Writes a value of this length, or deletes the key.
    async fn write(&self, copy: &mut SimCopy, key: u8, len_bytes: Option<u64>) -> ProcessResult {
        let version = self.ledger.begin(key, len_bytes.is_none());
        let value = len_bytes.map(|len_bytes| [&version.to_le_bytes()[..], &vec![key; len_bytes as usize]].concat());
        let result = copy.submit(&KeyWrite { key: &[key], value: value.as_deref(), expected: None }.encode()).await;
        match &result {
            Ok(_) => self.ledger.end(key, version, WriteFate::Acknowledged),
            Err(CopyError::Unknown) => {}
            Err(_) => self.ledger.end(key, version, WriteFate::Rejected),
        }
        result.map(drop)
    }

    async fn work(&self, copy: &mut SimCopy, writer: usize) -> ProcessResult {
        let plan = copy.access.env.borrow().plan.clone();
        let value_bytes = plan.stores.as_ref().map_or(0, |stores| stores.value_bytes);
        self.read(copy).await?;
        if rests(&mut copy.access).await? {
            return Ok(());
        }
        // Such logs keep commands only from the first marker on.
        if plan.disk.reclaim == Reclaim::Oldest && copy.state.machine.iter().next().is_none() {
            copy.store().await?;
        }
        // Short stores of some runs have no state before the operator comes.
        let stores = value_bytes > 2_000 || plan.disk.reclaim == Reclaim::Oldest;
        for _ in 0..=copy.access.below(16) {
            let key = (writer as u64 * KEYS_PER_WRITER + copy.access.below(KEYS_PER_WRITER)) as u8;
            let len_bytes = (copy.access.below(5) > 0).then(|| copy.access.below(value_bytes));
            match self.write(copy, key, len_bytes).await {
                Ok(()) | Err(CopyError::Rejected(SubmitOutcome::LogFull)) => {}
                Err(error) => return Err(error),
            }
            self.read(copy).await?;
            if stores && copy.access.below(30) == 0 {
                copy.store().await?;
            } else if stores {
                copy.store_if_due().await?;
            }
            copy.access.sleep(copy.access.election() / 4).await;
        }
        Ok(())
    }

    async fn release(&self, copy: &mut SimCopy) -> ProcessResult {
        let pause = copy.access.below(20) as u32 * copy.access.election();
        copy.access.sleep(pause).await;
        if rests(&mut copy.access).await? {
            return Ok(());
        }
        let reserved = copy.access.env.borrow().plan.reserved_shard().expect("runs with stores have it");
        if let Some(Outcome::Committed { .. } | Outcome::Accepted) = copy.access.release_reserved(reserved).await {
            self.fail(copy, "its operator releases the reserved shard");
        }
        let has_writes = self.ledger.acknowledged().values().any(|version| *version > 0);
        let committed = copy.access.confirm().await?;
        let through = Index(committed.0.saturating_sub(copy.access.below(2) * copy.access.below(20)));
        if !copy.release_if_machine(through).await? {
            let released = copy.access.env.borrow().oracle.released[self.shard.0 as usize];
            if has_writes && through > released {
                self.fail(copy, &format!("a release up to entry {through} takes its store for plain records"));
            }
            copy.access.release(through).await?;
        }
        Ok(())
    }

    /// Deletes every key, and then writes a key and stores the state.
    async fn recover(&self, copy: &mut SimCopy) -> ProcessResult {
        self.read(copy).await?;
        // A log that cannot rewrite entries frees its oldest segment only after a new state.
        copy.store().await?;
        let keys: Vec<u8> = copy.state.machine.iter().map(|(key, _)| key[0]).collect();
        for key in keys {
            self.write(copy, key, None).await?;
        }
        copy.store().await?;
        self.write(copy, LAST_KEY, Some(100_000)).await?;
        self.read(copy).await
    }
}

/// Returns whether a process leaves its store idle. Beside the indexes of an earlier release, it does so from the first
/// state until the last third of the faults, because a start can overlook only a state that no later state follows.
async fn rests(access: &mut SimAccess) -> Result<bool, CopyError<NoAnswer>> {
    let may_rest = {
        let env = access.env.borrow();
        let has_earlier_indexes = env.plan.stores.as_ref().is_some_and(|stores| stores.has_earlier_indexes);
        has_earlier_indexes && env.now_ns < env.plan.horizon_ns / 3 * 2
    };
    Ok(may_rest && access.kept_by_leader().await?.holds_state)
}

/// Appends some records and a snapshot, and releases the entries before it. The oracle checks what logs drop.
async fn snapshot(access: &mut SimAccess, is_finishing: bool) -> ProcessResult {
    for serial in 0..if is_finishing { 0 } else { access.below(8) } {
        let record = vec![7; 1 + access.below(20_000) as usize];
        // A full log rejects records, and still accepts the snapshot.
        let _ = access.commit(serial, &record, false).await;
        access.sleep(access.election()).await;
    }
    let snapshot = access.commit(SNAPSHOT_SERIAL, &[8; 1000], false).await?;
    access.release(snapshot.previous()).await
}
