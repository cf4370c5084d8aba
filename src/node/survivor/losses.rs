//! Decides what the backup of a stopped node holds of a shard whose entries are partly lost.
//!
//! - The shard begins after the last lost entry that the cluster has released.
//! - Any other lost entry gets a *stand-in*, at which every reader of the restored cluster gets an error.
//! - An engine must not apply records after a gap. Its stream ends before a lost entry that no checkpoint covers.

use std::ops::Range;

use crate::backup::BackupOutput;
use crate::config::Config;
use crate::limits::RECORD_HEADER_BYTES;
use crate::log::record::{self, RecordHeader, WriterState, encode_base};
use crate::log::salvage::SalvagedShard;
use crate::types::{ClusterId, EntryId, Index, Term};
use crate::watermark::StreamBase;

/// The entries of a shard that a backup holds.
pub(super) struct ShardPlan {
    pub(super) found: SalvagedShard,
    /// The entry before the first one.
    pub(super) before: EntryId,
    /// The last entry.
    pub(super) end: Index,
    /// The lost entries after `before`, ascending.
    lost: Vec<Range<u64>>,
    /// The state of the shard's writer after the last whole entry so far, and that state at `before`.
    writer: WriterState,
    writer_before: WriterState,
    /// The last lost entry, unless a whole data entry follows it.
    lost_last: Option<Index>,
    cluster: ClusterId,
    /// Whether the shard's base needs the state of a stream, as in every shard of a cluster with an engine.
    has_stream_base: bool,
    is_stream: bool,
}

impl ShardPlan {
    pub(super) fn new(found: SalvagedShard, config: &Config, committed_only: bool) -> ShardPlan {
        ShardPlan {
            before: found.before,
            end: if committed_only { found.committed.min(found.last.index) } else { found.last.index },
            lost: Vec::new(),
            writer: WriterState::of_base(&found.state),
            writer_before: WriterState::Plain,
            lost_last: None,
            cluster: config.cluster_id(),
            has_stream_base: config.engine.streams,
            is_stream: config.engine.streams
                && found.shard < config.first_reserved_shard()
                && !found.charter.purpose.releases_by_itself(),
            found,
        }
    }

    /// Notes the next whole entry.
    pub(super) fn add_entry(&mut self, header: &RecordHeader) {
        if let Some(state) = WriterState::of_entry(header) {
            self.writer = state;
            self.lost_last = None;
        }
    }

    /// Notes the next lost entries.
    pub(super) fn add_loss(&mut self, term: Term, mut indexes: Range<u64>) {
        self.lost_last = Some(Index(indexes.end - 1));
        if indexes.start <= self.found.released.0 && !self.has_stream_base {
            self.before = EntryId { term, index: self.found.released.min(Index(indexes.end - 1)) };
            self.writer_before = self.writer;
            indexes.start = self.before.index.next().0;
        }
        match self.lost.last_mut() {
            Some(last) if last.end == indexes.start => last.end = indexes.end,
            _ => self.lost.extend((!indexes.is_empty()).then_some(indexes)),
        }
    }

    /// Ends a stream before its first lost entry after `covered`. Returns whether that has moved its end.
    pub(super) fn end_stream_at_loss(&mut self, covered: Index) -> bool {
        let Some(lost) = self.lost.iter().find(|lost| lost.end > covered.next().0) else { return false };
        let end = Index(lost.start - 1).max(covered);
        // The stream cannot end before the entries that the state in its base includes.
        let scanned = StreamBase::decode(&self.found.state).map_or(Index::ZERO, |base| base.scanned);
        let is_moved = self.is_stream && (scanned..self.end).contains(&end);
        if is_moved {
            self.end = end;
        }
        is_moved
    }

    pub(super) fn has(&self, index: u64) -> bool {
        index > self.before.index.0 && index <= self.end.0
    }

    /// Returns the shard's base as a record. Empty if the shard is whole.
    pub(super) fn base(&self) -> Vec<u8> {
        let mut writer = Vec::new();
        self.writer_before.encode(&mut writer);
        let state = if self.before == self.found.before { &self.found.state } else { &writer };
        encode_base(self.cluster, self.found.shard, self.before, state)
    }

    /// Appends a stand-in for each of these lost entries that the backup holds.
    pub(super) fn write_stand_ins(
        &self,
        term: Term,
        lost: Range<u64>,
        output: &mut BackupOutput,
    ) -> Result<(), String> {
        let through = self.lost.iter().find(|joined| joined.end >= lost.end).map_or(lost.end, |joined| joined.end) - 1;
        let held = lost.start.max(self.before.index.next().0)..lost.end.min(self.end.next().0);
        self.append_stand_ins(term, held, Index(through).min(self.end), output)
    }

    /// Appends stand-ins for the lost entries after the last entry.
    pub(super) fn write_lost_end(&self, output: &mut BackupOutput) -> Result<(), String> {
        let mut lost = self.lost_end();
        // The shard must not pass for empty.
        if lost.is_empty() && self.found.is_in_doubt && !self.found.has_records && self.end == self.found.last.index {
            lost = lost.start..lost.start + 1;
        }
        if self.is_stream || lost.is_empty() {
            return Ok(());
        }
        self.append_stand_ins(self.found.last.term.max(Term(1)), lost.clone(), Index(lost.end - 1), output)
    }

    fn append_stand_ins(
        &self,
        term: Term,
        lost: Range<u64>,
        through: Index,
        output: &mut BackupOutput,
    ) -> Result<(), String> {
        let mut bytes = [0; RECORD_HEADER_BYTES];
        for index in lost.map(Index) {
            record::encode(RecordHeader::stand_in(self.found.shard, EntryId { term, index }, through), &[], &mut bytes);
            output.append(self.found.shard, &bytes, index)?;
        }
        Ok(())
    }

    /// Returns the entries after the last one that are certainly lost. Every shard with a leader has a first entry.
    fn lost_end(&self) -> Range<u64> {
        let last = self.found.claimed.max(Index(self.found.is_in_doubt.into()));
        self.found.last.index.next().0..last.next().0
    }

    /// Describes the lost entries that are needed. A checkpoint in the backup covers those up to `covered`.
    pub(super) fn describe_losses(&self, covered: Index) -> Vec<String> {
        let shard = self.found.shard;
        let unneeded = covered.max(self.found.released);
        let ranges = self.lost.iter().cloned().chain([self.lost_end()]);
        let needed = ranges.map(|lost| lost.start.max(unneeded.next().0)..lost.end).filter(|lost| !lost.is_empty());
        let mut losses: Vec<String> = needed
            .map(|lost| format!("entries {} to {} of shard {shard} are lost", lost.start, lost.end - 1))
            .collect();
        if self.is_stream && self.lost.iter().any(|lost| lost.end > unneeded.next().0 && lost.start <= self.end.0) {
            losses.push(format!(
                "a restore ends shard {shard} before its loss; `plimsoll read --backup` shows the later records"
            ));
        }
        for entries in self.found.uncertain.iter().filter(|entries| entries.end > unneeded.next().0) {
            let (first, last) = (entries.start, entries.end - 1);
            losses.push(format!(
                "entries {first} to {last} of shard {shard} may never have committed: a new leader followed"
            ));
        }
        // A cluster with an engine has no writers, whatever the version of its log.
        if let Some(index) = self.lost_last.filter(|_| self.found.has_writers && !self.has_stream_base) {
            losses.push(format!(
                "the lost entry {index} may be the last record of a writer in shard {shard}, whose next writer would \
                 then get an earlier number"
            ));
        }
        if self.found.is_in_doubt {
            let last = self.found.claimed.max(self.found.last.index);
            losses.push(format!("shard {shard} may have had further entries after entry {last}"));
        }
        losses
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ShardId;

    /// Returns the plan for a stream of nine entries, whose base includes the entries up to `scanned`.
    fn stream(scanned: Index) -> ShardPlan {
        let mut state = Vec::new();
        StreamBase { scanned, ..StreamBase::default() }.encode(&mut state);
        let end = Index(9);
        let found = SalvagedShard {
            charter: Default::default(),
            shard: ShardId(1),
            before: EntryId::default(),
            state,
            released: Index::ZERO,
            committed: end,
            claimed: end,
            uncertain: Vec::new(),
            last: EntryId { term: Term(1), index: end },
            has_records: true,
            is_in_doubt: false,
            has_writers: false,
        };
        ShardPlan {
            before: found.before,
            found,
            end,
            lost: Vec::new(),
            writer: WriterState::Plain,
            writer_before: WriterState::Plain,
            lost_last: None,
            cluster: ClusterId(7),
            has_stream_base: true,
            is_stream: true,
        }
    }

    #[test]
    fn stand_in_names_no_entry_after_the_backup() -> Result<(), String> {
        let mut plan = ShardPlan { end: Index(2), ..stream(Index::ZERO) };
        plan.found.shard = ShardId(0);
        plan.add_loss(Term(1), 1..6);
        let directory = crate::support::temp_dir();
        let mut output = BackupOutput::create(directory.path())?;
        output.add_shard(Index::ZERO, &[])?;
        plan.write_stand_ins(Term(1), 1..6, &mut output)?;
        output.finish(crate::backup::Backup::without_shards(plan.cluster, false, false), None, None)?;
        let read = crate::backup::read_records(directory.path(), ShardId(0), None, |_| unreachable!());
        assert!(read.is_err_and(|error| error.to_string().contains("entries 1 to 2 of")));
        Ok(())
    }

    #[test]
    fn stream_that_cannot_end_before_a_needed_loss_is_reported() {
        for (scanned, covered, is_reported) in [(4, 0, false), (5, 0, true), (5, 5, false)] {
            let mut plan = stream(Index(scanned));
            plan.add_loss(Term(1), 5..6);
            plan.end_stream_at_loss(Index(covered));
            let losses = plan.describe_losses(Index(covered));
            assert_eq!(losses.iter().any(|it| it.contains("a restore ends")), is_reported, "{losses:?}");
        }
    }
}
