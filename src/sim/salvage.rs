//! Checks what a backup would get from a damaged disk alone.

use std::collections::BTreeMap;

use super::committed::EntryContent;
use super::disk::SimDisk;
use super::proofs::POOL;
use super::simulator::Simulator;
use crate::io::pool::BufferPool;
use crate::log::record;
use crate::log::salvage::{SalvagedEntry, SalvagedLog};

impl Simulator {
    pub(super) fn salvage(&self, node: usize, pool: &BufferPool) -> Result<SalvagedLog<SimDisk>, String> {
        let disk = SimDisk { env: self.env.clone(), node };
        let closed = self.env.borrow().nodes[node].disk.closed;
        let journal = self.env.borrow().nodes[node].disk.journal.copies.clone();
        SalvagedLog::read(disk, pool, &self.log_options(node), closed, journal.each_ref().map(Vec::as_slice))
    }

    /// Salvages a node's disk alone. Checks that it gives back only committed entries as such, and all that are whole.
    pub(super) fn check_salvage(&mut self, node: usize) {
        let mut found = BTreeMap::new();
        let salvaged = POOL.with(|pool| self.salvage(node, pool)).and_then(|mut log| {
            log.each_entry(|shard, entry| {
                if let SalvagedEntry::Whole(header, _) = entry {
                    found.insert((shard, header.id().index), *header);
                }
                Ok(())
            })?;
            Ok(log.shards().collect::<Vec<_>>())
        });
        let env = &mut *self.env.borrow_mut();
        env.oracle.counts.salvages += 1;
        let shards = match salvaged {
            Ok(shards) => shards,
            Err(what) => return env.oracle.fail(format!("the disk of node {} cannot be salvaged: {what}", node + 1)),
        };
        for salvaged in shards {
            let shard = salvaged.shard;
            let committed = &env.oracle.shards[shard.0 as usize];
            let mut fault = None;
            for (id, entry) in committed.between(salvaged.before.index, committed.last_index()) {
                let index = id.index;
                let is_equal = |header: &record::RecordHeader| {
                    header.id() == id && entry.content.is_none_or(|content| content == EntryContent::of(header))
                };
                let is_certain =
                    index <= salvaged.committed && salvaged.uncertain.iter().all(|it| !it.contains(&index.0));
                let what = match found.get(&(shard, index)) {
                    Some(header) if is_certain && !is_equal(header) => "changes",
                    // After a guess, the salvage may follow entries that a hole has replaced. It then names the others
                    // as lost.
                    None if salvaged.uncertain.is_empty() && self.has_whole(env, node, (shard, Some(id))) => "lacks",
                    _ => continue,
                };
                fault.get_or_insert(format!("shard {shard}: the salvage of node {} {what} entry {id}", node + 1));
            }
            if let Some(what) = fault {
                return env.oracle.fail(what);
            }
        }
    }
}
