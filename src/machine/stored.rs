//! Stores a machine's state in its shard, and finds it there.
//!
//! A process stores a state in four steps. It may end after any of them, and others may do the same meanwhile.
//! 1. Commit a marker. From there on, nodes drop only released entries of the shard, whatever `log.reclaim` says.
//! 2. Apply all commands before the marker.
//! 3. Commit the parts of the state, one after another.
//! 4. Release the entries before the marker.
//!
//! A complete state therefore follows every release, and the first entry that is not released is its marker.

use core::time::Duration;
use std::path::PathBuf;

use super::history::History;
use super::parts::{self, Part, StateAssembler};
use super::saved::{self, SavedState};
use super::{MachineError, Replicated, StateMachine};
use crate::client::{ClientError, Retention, SubmitOutcome};
use crate::types::{ClusterId, Index, ShardId};

/// A stored state names no cluster, because a restore gives its shard to another one.
const ANY_CLUSTER: ClusterId = ClusterId(0);

/// A complete state in the shard.
struct FoundState {
    bytes: Vec<u8>,
    /// The last record before the state's last part.
    last_record: Index,
    last_part: Index,
}

/// Progress of the search for a complete state.
struct StateSearch {
    states: StateAssembler,
    /// The last record that the search has read.
    last_record: Index,
}

impl StateSearch {
    fn new(from: Index) -> StateSearch {
        StateSearch { states: StateAssembler::new(from), last_record: Index::ZERO }
    }
}

impl<M: StateMachine> Replicated<M> {
    /// Stores the state in the shard, and releases the commands before it. New copies then begin there without a file,
    /// also in a cluster that was restored from a backup. Applies everything that is committed first.
    ///
    /// Any number of copies may do this at once. A call that fails leaves the previous state in force.
    ///
    /// # Errors
    /// If the cluster does not answer, has no room for the state, or [accepts none](Replicated::can_store). Also if the
    /// release would drop a record that fails [`StateMachine::is_command`].
    pub fn store(&mut self) -> Result<(), MachineError> {
        let released = self.prepare()?;
        self.complete_history(released)?;
        self.check_history(released)?;
        let marker = self.begin_state()?;
        self.check_history(released)?;
        self.finish_state(marker, marker)
    }

    /// Like [`Replicated::store`], but releases exactly the entries up to `through`, also those of other programs.
    /// Entries that are committed during the call stay.
    pub fn store_and_release(&mut self, through: Index) -> Result<(), MachineError> {
        self.prepare()?;
        let marker = self.begin_state()?;
        self.finish_state(marker, through)
    }

    /// Returns whether the shard accepts a state. It does not with `engine.streams`, or under a leader of an earlier
    /// release.
    pub fn can_store(&mut self) -> Result<bool, MachineError> {
        Ok(self.client.leader_retention(self.shard, self.deadline)?.accepts_states)
    }

    /// Calls [`Replicated::store`] if the shard has commands and no state, or if the commands after its state have a
    /// quarter of that length and 32 KiB. Returns whether it did. Call it after every command: most calls ask no node.
    /// Does nothing where the shard accepts no state, or this client may not write.
    ///
    /// # Errors
    /// Like [`Replicated::store`].
    pub fn store_if_due(&mut self) -> Result<bool, MachineError> {
        let has_commands = self.history.tail_bytes > 0 || self.sessions.len() > 0;
        // The entries in a file count, too, but this copy has not read them.
        let may_be_long = self.history.is_long() || self.is_from_file && self.history.tail_bytes > 0;
        if !has_commands || self.is_stored && !may_be_long {
            return Ok(false);
        }
        let retention = self.client.leader_retention(self.shard, self.deadline)?;
        if !retention.accepts_states {
            return Ok(false);
        }
        self.is_stored = self.is_complete(retention);
        self.complete_history(retention.released)?;
        self.check_history(retention.released)?;
        if self.is_stored && !self.history.is_long() {
            return Ok(false);
        }
        let decided_at = self.applied;
        let marker = match self.begin_state() {
            Err(MachineError::Rejected(SubmitOutcome::Forbidden)) => return Ok(false),
            marker => marker?,
        };
        if self.is_stored && self.history.has_marker_between(decided_at, marker) {
            // Another copy has begun first.
            return Ok(false);
        }
        self.check_history(retention.released)?;
        self.finish_state(marker, marker).map(|()| true)
    }

    /// Checks that the shard accepts a state, and that this copy can compute it. Returns the last released index.
    fn prepare(&mut self) -> Result<Index, MachineError> {
        let retention = self.client.leader_retention(self.shard, self.deadline)?;
        if !retention.accepts_states {
            return Err(self.unusable(
                "the cluster accepts none while it has engine.streams, or nodes of an earlier release; keep the state \
                 in a file",
            ));
        }
        self.read()?;
        Ok(retention.released)
    }

    /// Commits a marker, and applies all commands before it. Returns its index.
    fn begin_state(&mut self) -> Result<Index, MachineError> {
        let marker = self.store_part(&parts::marker(M::kind_name()), 0)?;
        self.apply_through(marker)?;
        Ok(marker)
    }

    /// Commits the parts of the state, and releases the entries before its marker, up to `through`.
    fn finish_state(&mut self, marker: Index, through: Index) -> Result<(), MachineError> {
        let machine = self.machine.save();
        if M::restore(&machine).is_none() {
            return Err(self.unusable("`restore` rejects the bytes that `save` returns; nothing was released"));
        }
        let state = SavedState { applied: self.applied, sessions: self.sessions.clone(), machine: &machine };
        let state = saved::encode(ANY_CLUSTER, self.shard, &state);
        for (part, remaining_bytes) in parts::split(M::kind_name(), marker, &state) {
            self.store_part(&part, remaining_bytes)?;
        }
        self.client.release(self.shard, through.min(marker.previous()), self.deadline)?;
        self.is_stored = true;
        Ok(())
    }

    fn store_part(&mut self, part: &[u8], remaining_bytes: u64) -> Result<Index, MachineError> {
        match self.client.store_part(self.shard, part, remaining_bytes, self.deadline) {
            // The usual advice for a full log is a release, which would destroy the state.
            Err(ClientError::Rejected { outcome: SubmitOutcome::LogFull, .. }) => {
                Err(self.unusable("the log has no room for a new one; raise log.capacity_mib"))
            }
            Err(ClientError::Rejected { outcome: SubmitOutcome::Forbidden, .. }) => {
                Err(MachineError::Rejected(SubmitOutcome::Forbidden))
            }
            stored => Ok(stored?),
        }
    }

    /// Fails if another program has a record after `released`.
    fn check_history(&self, released: Index) -> Result<(), MachineError> {
        let foreign = self.history.last_foreign;
        if foreign <= released {
            return Ok(());
        }
        Err(self.unusable(&format!(
            "it is not renewed, because that would release entry {foreign}, which another program has written. Give the \
             machine a shard of its own. If the entry is not needed, run `plimsoll release --shard {} --through {foreign}`",
            self.shard
        )))
    }

    /// Reads the entries after `released` again, unless the history covers them. Ends at another program's record.
    fn complete_history(&mut self, released: Index) -> Result<(), MachineError> {
        if self.history.from > released.next() && self.history.last_foreign <= released {
            self.reader.seek(released.next());
            let history = self.read_history(released);
            self.reader.seek(self.applied.next());
            self.history = history?;
        }
        self.is_from_file = false;
        Ok(())
    }

    fn read_history(&mut self, released: Index) -> Result<History, MachineError> {
        let mut history = History::new(released.next());
        self.reader.expect(self.applied);
        while self.reader.position() <= self.applied {
            match self.reader.next_record(Duration::ZERO) {
                Ok(Some(record)) if record.id.index <= self.applied => history.note::<M>(&record),
                Ok(_) => break,
                Err(ClientError::Compacted { first, .. }) => self.reader.seek(first),
                Err(error) => return Err(error.into()),
            }
            if history.last_foreign > released {
                history.from = self.applied.next();
                break;
            }
        }
        Ok(history)
    }

    /// Continues from a stored state that is ahead of this copy. Looks behind the released entries, and then from
    /// `first` on. Returns whether there is such a state.
    pub(super) fn skip_to_stored(&mut self, first: Option<Index>) -> Result<bool, MachineError> {
        // Any node will do: a state that it does not know yet is only a shorter way.
        let retention = self.reader.retention().unwrap_or_default();
        self.is_stored = self.is_complete(retention);
        let marker = Some(retention.released.next()).filter(|_| self.is_stored && retention.released > self.applied);
        for from in [marker, first].into_iter().flatten() {
            let restored = self.restore_from(from);
            if !matches!(restored, Ok(true)) {
                self.reader.seek(self.applied.next());
            }
            if restored? {
                return Ok(true);
            }
            if Some(from) == marker {
                (self.is_stored, self.stateless_release) = (false, retention.released);
            }
        }
        Ok(false)
    }

    /// Restores the first complete state from this index on, if there is one.
    fn restore_from(&mut self, from: Index) -> Result<bool, MachineError> {
        let mut history = History::new(from);
        let Some(FoundState { bytes, last_record, last_part }) = self.find_state(&mut history)? else {
            return Ok(false);
        };
        let state = saved::decode(ANY_CLUSTER, self.shard, &bytes).map_err(|why| self.unusable(&why))?;
        let Some(machine) = M::restore(state.machine) else {
            return Err(self.unusable("this program cannot restore it; use the program that has stored it"));
        };
        (self.machine, self.sessions, self.history) = (machine, state.sessions, history);
        (self.applied, self.is_from_file) = (last_part, false);
        if last_record > state.applied {
            // Commands lie between the parts.
            self.applied = state.applied;
            self.reader.seek(state.applied.next());
        }
        Ok(true)
    }

    /// Reads from the beginning of `history` on until a state is complete. Returns `None` if the shard has none there.
    ///
    /// The release that let the log drop an entry follows a complete state. That state may end after every index that
    /// this copy knows, and after the commit index of a lagging node. So the search gives up only at an index that the
    /// leader has confirmed after the last dropped entry was noticed.
    fn find_state(&mut self, history: &mut History) -> Result<Option<FoundState>, MachineError> {
        let mut search = StateSearch::new(history.from);
        let mut confirmed_after = None;
        self.reader.seek(history.from);
        loop {
            if let Some(found) = self.continue_search(&mut search, history)? {
                return Ok(Some(found));
            }
            let dropped = Some((history.from, self.reader.gaps()));
            if dropped == confirmed_after {
                return Ok(None);
            }
            self.reader.confirm(self.deadline)?;
            confirmed_after = dropped;
        }
    }

    /// Reads on until a state is complete, at most up to the commit index that the reader knows after one answer.
    fn continue_search(
        &mut self,
        search: &mut StateSearch,
        history: &mut History,
    ) -> Result<Option<FoundState>, MachineError> {
        let mut end = None;
        while end.is_none_or(|end| self.reader.position() <= end) {
            let record = match self.reader.next_record(Duration::ZERO) {
                Ok(Some(record)) => record,
                Ok(None) => break,
                // Another process has stored a later state meanwhile, and released this one.
                Err(ClientError::Compacted { first, .. }) => {
                    *history = History::new(first);
                    *search = StateSearch::new(first);
                    end = None;
                    self.reader.seek(first);
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            history.note::<M>(&record);
            if record.is_state_part() {
                let part = Part::decode(M::kind_name(), record.payload).map_err(|why| unusable(self.shard, why))?;
                if let Some(bytes) = search.states.push(&part) {
                    return Ok(Some(FoundState { bytes, last_record: search.last_record, last_part: record.id.index }));
                }
            } else {
                search.last_record = record.id.index;
            }
            end.get_or_insert(self.reader.known_commit());
        }
        Ok(None)
    }

    /// Returns whether the parts that a node holds are taken for a complete state. A release follows only such a state,
    /// unless another program has made it.
    fn is_complete(&self, retention: Retention) -> bool {
        retention.holds_state && retention.released > self.stateless_release
    }

    fn unusable(&self, why: &str) -> MachineError {
        unusable(self.shard, why)
    }
}

fn unusable(shard: ShardId, why: &str) -> MachineError {
    MachineError::File { path: PathBuf::from(format!("the state in shard {shard}")), why: why.to_owned() }
}
