//! Calls that append to a log, and to its journal.

use crate::io::Disk;
use crate::log::Log;
use crate::log::events::RecoveredShard;
use crate::types::{Charter, ShardId};

impl<D: Disk> Log<D> {
    /// Lets a log that has just opened keep a journal. `copies` are the present contents of both copies. They must be
    /// durable, and without frames if the log was written without them since.
    ///
    /// Updates the votes in `recovered`. Returns the number of shards that the copies have covered.
    #[cfg_attr(not(any(feature = "node", feature = "sim")), allow(dead_code))]
    pub(crate) fn open_journal(&mut self, copies: [&[u8]; 2], recovered: &mut [RecoveredShard]) -> usize {
        let journal = &mut self.journal;
        let covered = journal.open(copies, &mut self.shards);
        for (position, (log, shard)) in self.shards.logs.iter_mut().zip(recovered).enumerate() {
            if let Some(vote) = journal.restored_vote(position, log) {
                log.vote = vote;
                *shard = self.doubts.recovered_shard(log);
            }
            journal.cover(position, log);
        }
        self.write_journal();
        covered
    }

    /// Returns whether the journal covers the shard, so that no hole has taken its vote.
    pub(crate) fn is_journaled(&self, shard: ShardId) -> bool {
        self.journal.covers(self.shards.position_of(shard))
    }

    /// Stores the shard's charter, before the open batch and all later batches. [`Log::set_rule`] applies it.
    pub(crate) fn set_charter(&mut self, shard: ShardId, charter: Charter) {
        let position = self.shards.position_of(shard);
        self.shards.logs[position].retention.charter = charter;
        self.update_state_room(position);
        self.journal.note_charter(&self.shards.logs[position]);
    }

    /// Starts to write the new facts, unless a write of the journal is in flight.
    #[cold]
    pub(crate) fn write_journal(&mut self) {
        if let Some(write) = self.journal.next_write(&self.shards) {
            self.disk.write_journal(write);
        }
    }
}
