//! The promises of writers: the numbers in the log have no gap and no repeat, every acknowledged record is there, and
//! nothing follows the opening of a writer but the records of that writer.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::record_of;
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::log::record::{FLAG_CONTINUES, FLAG_MORE, RecordKind, WRITER_SESSION, payload_crc};
use crate::sim::committed::EntryContent;
use crate::sim::environment::Environment;
use crate::sim::oracle::Oracle;
use crate::sim::plan::Plan;
use crate::types::{EntryId, Epoch, ShardId};

#[derive(Default)]
pub(super) struct WriterChecker {
    /// The generation of each acknowledged number.
    acknowledged: BTreeMap<u64, Epoch>,
    /// The last number that each generation has learnt at its opening.
    opened: BTreeMap<Epoch, u64>,
    conflict: Option<String>,
}

impl WriterChecker {
    pub(super) fn last_acknowledged(&self) -> u64 {
        self.acknowledged.last_key_value().map_or(0, |(number, _)| *number)
    }

    /// Checks the opening of a writer that has begun after the acknowledgement of `acknowledged`.
    pub(super) fn on_opened(
        &mut self,
        env: &mut Environment,
        generation: Epoch,
        last: u64,
        acknowledged: u64,
    ) -> Result<(), String> {
        env.oracle.counts.opened_writers += 1;
        if self.opened.insert(generation, last).is_some() {
            return Err(format!("two writers have generation {generation}"));
        }
        if last < acknowledged {
            return Err(format!(
                "writer {generation} continues after record {last}, but {acknowledged} is acknowledged"
            ));
        }
        Ok(())
    }

    pub(super) fn on_acknowledged(&mut self, env: &mut Environment, generation: Epoch, numbers: RangeInclusive<u64>) {
        for number in numbers {
            env.oracle.counts.numbered_records += 1;
            if let Some(other) = self.acknowledged.insert(number, generation) {
                self.conflict =
                    Some(format!("record {number} is acknowledged to the writers {other} and {generation}"));
            }
        }
    }

    /// Walks through the committed entries. The content of an entry is unknown if all nodes have dropped it unseen.
    pub(super) fn check_log(&self, plan: &Plan, oracle: &Oracle, shard: ShardId) -> Result<(), String> {
        self.conflict.clone().map_or(Ok(()), Err)?;
        let mut generation = 0;
        let mut last = 0;
        let mut unknown = 0;
        for (EntryId { index, .. }, entry) in oracle.shards[shard.0 as usize].iter() {
            unknown += u64::from(entry.content.is_none());
            let Some(content) = entry.content.filter(|content| content.kind == RecordKind::Data as u8) else {
                continue;
            };
            if content.session != WRITER_SESSION {
                if generation > 0 {
                    return Err(format!("the plain record in entry {index} follows writer {generation}"));
                }
                continue;
            }
            let EntryContent { epoch, timestamp: number, .. } = content;
            let is_opening = content.len_bytes == 0;
            let least = generation + u64::from(is_opening);
            if !(least..=least + unknown).contains(&epoch.into()) || !(last + 1..=last + 1 + unknown).contains(&number)
            {
                return Err(format!(
                    "entry {index} is record {number} of writer {epoch}, after record {last} of writer {generation}"
                ));
            }
            generation = epoch.into();
            last = number - u64::from(content.flags & FLAG_MORE != 0);
            unknown = 0;
            self.check_entry(plan, &content).map_err(|why| format!("entry {index}: {why}"))?;
        }
        if last + unknown < self.last_acknowledged() {
            return Err(format!("the log ends with record {last}, but {} is acknowledged", self.last_acknowledged()));
        }
        Ok(())
    }

    fn check_entry(&self, plan: &Plan, content: &EntryContent) -> Result<(), String> {
        let (generation, number) = (Epoch(content.epoch), content.timestamp);
        if content.len_bytes == 0 {
            let told = self.opened.get(&generation).filter(|last| **last + 1 != number);
            return told
                .map_or(Ok(()), |last| Err(format!("writer {generation} was told that record {last} is the last")));
        }
        let record = record_of(plan, generation, number);
        let part = record.chunks(ENTRY_PAYLOAD_BYTES_MAX).nth(usize::from(content.flags & FLAG_CONTINUES != 0));
        if part.map(payload_crc) != Some(content.payload_crc) {
            return Err(format!("record {number} has other bytes than writer {generation} has submitted"));
        }
        match self.acknowledged.get(&number) {
            Some(other) if *other != generation && content.flags & FLAG_MORE == 0 => {
                Err(format!("record {number} is of writer {generation}, but was acknowledged to writer {other}"))
            }
            _ => Ok(()),
        }
    }
}
