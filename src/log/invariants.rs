//! Conditions that hold between two turns of a log. The simulator checks them after every turn.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::io::Disk;
use crate::log::Log;
use crate::log::shards::ShardLog;

impl<D: Disk> Log<D> {
    /// Describes the segments and the room that is left, for the report of a failed run of the simulator.
    pub(crate) fn describe_space(&self) -> String {
        let damage: Vec<_> = self.entries().shard_damage().map(|damage| (damage.shard.0, damage.first.0)).collect();
        format!(
            "{}; room for a record {:?}, a release {:?}, a vote {:?}; damage {damage:?}",
            self.space().describe(),
            self.room_for(0),
            self.writer.room_for_release(),
            self.writer.room_for_vote(),
        )
    }

    /// Describes the first condition that does not hold.
    pub(crate) fn check_invariants(&self) -> Result<(), String> {
        let head = self.writer.head();
        if head.first > head.needed.into() || head.needed > head.next.segment || u64::from(head.next.segment) > head.end
        {
            return Err(format!("the segments are out of order: {}", self.describe_space()));
        }
        if head.durable > head.sequence {
            return Err(format!("batch {} is durable, but only {} were sealed", head.durable, head.sequence));
        }
        self.keeper.check_states(&self.shards)?;
        for log in &self.shards.logs {
            if let Err(what) = log.check_invariants(head.needed) {
                return Err(format!("shard {}: {what}: {}", log.shard, log.describe()));
            }
        }
        Ok(())
    }
}

impl ShardLog {
    /// `needed` is the oldest segment that the log does not overwrite.
    fn check_invariants(&self, needed: u32) -> Result<(), &'static str> {
        let mut next = self.before.index.next().0;
        for extent in &self.disk_extents {
            if extent.first != next {
                return Err("its disk extents have a gap");
            }
            next = extent.end();
        }
        if let (Some(oldest), Some(newest)) = (self.memory_extents.front(), self.memory_extents.back()) {
            if oldest.first != next {
                return Err("its memory extents do not follow its disk extents");
            }
            next = newest.end();
        }
        if next != self.last.index.next().0 {
            return Err("its extents do not end with its last entry");
        }
        let retention = &self.retention;
        if retention.droppable() > self.committed.max(retention.released).max(retention.saved()) {
            return Err("it may drop entries that are not committed");
        }
        if self.oldest_needed_segment().is_some_and(|segment| segment < needed) {
            return Err("it needs a segment that the log may overwrite");
        }
        Ok(())
    }
}
