//! The writes to a store, and the values that a read may find.

use core::cell::RefCell;
use std::collections::BTreeMap;

use crate::machine::KeyValueStore;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteFate {
    /// The write has no answer. It may take effect at any later time.
    Open,
    Acknowledged,
    Rejected,
}

#[derive(Clone, Copy, Debug)]
struct LedgerWrite {
    is_delete: bool,
    fate: WriteFate,
}

/// Only one process at a time writes a key. A value begins with its *version*: its place among the key's writes.
#[derive(Default)]
pub(super) struct StoreLedger {
    keys: RefCell<BTreeMap<u8, Vec<LedgerWrite>>>,
    /// The last error of the process that checks the store at the end.
    pub(super) last_error: RefCell<String>,
}

/// The version of each key that was acknowledged last.
pub(super) type AcknowledgedVersions = BTreeMap<u8, usize>;

impl StoreLedger {
    /// Notes a write before it is sent. Returns its version.
    pub(super) fn begin(&self, key: u8, is_delete: bool) -> usize {
        let mut keys = self.keys.borrow_mut();
        let absent = LedgerWrite { is_delete: true, fate: WriteFate::Acknowledged };
        let writes = keys.entry(key).or_insert_with(|| vec![absent]);
        writes.push(LedgerWrite { is_delete, fate: WriteFate::Open });
        writes.len() - 1
    }

    pub(super) fn end(&self, key: u8, version: usize, fate: WriteFate) {
        self.keys.borrow_mut().entry(key).or_default()[version].fate = fate;
    }

    pub(super) fn acknowledged(&self) -> AcknowledgedVersions {
        let last = |writes: &[LedgerWrite]| writes.iter().rposition(|write| write.fate == WriteFate::Acknowledged);
        self.keys.borrow().iter().map(|(key, writes)| (*key, last(writes).unwrap_or(0))).collect()
    }

    /// Checks the result of a read. `before` holds the versions at its call.
    pub(super) fn check(&self, store: &KeyValueStore, before: &AcknowledgedVersions) -> Result<(), String> {
        for (key, writes) in self.keys.borrow().iter() {
            let least = before.get(key).copied().unwrap_or(0);
            let found = store.get(&[*key]).map(|value| bytemuck::pod_read_unaligned::<u64>(&value[..8]) as usize);
            let explains = |(version, write): (usize, &LedgerWrite)| {
                let is_possible =
                    write.fate == WriteFate::Open || write.fate == WriteFate::Acknowledged && version >= least;
                is_possible && found.map_or(write.is_delete, |found| found == version)
            };
            if !writes.iter().enumerate().any(explains) {
                return Err(format!("key {key} has version {found:?}, but version {least} was acknowledged"));
            }
        }
        Ok(())
    }
}
