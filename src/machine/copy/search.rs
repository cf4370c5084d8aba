//! Finds a stored state in the shard, and computes the state at an earlier entry.

use core::time::Duration;

use super::origin::StateOrigin;
use super::{ANY_CLUSTER, MachineCopy, MachineState};
use crate::machine::StateMachine;
use crate::machine::access::{CopyError, CopyResult, KeptEntries, ShardAccess};
use crate::machine::history::History;
use crate::machine::parts::{Part, StateAssembler};
use crate::types::Index;

/// A complete state in the shard.
pub(super) struct FoundState<M> {
    state: MachineState<M>,
    /// The entries up to the state's last part.
    history: History,
}

/// Result of computing the state at an entry from the shard alone.
pub(super) enum Rebuilt<S> {
    State(S),
    /// The shard's stored state is after that entry.
    Passed,
    /// The log has dropped or lost commands, and has no state for them.
    Impossible,
}

impl<M: StateMachine, A: ShardAccess> MachineCopy<M, A> {
    /// Continues from a stored state that is ahead of this copy. Looks after the released entries, and then from
    /// `first` on. Returns whether there is such a state.
    pub(super) async fn skip_to_stored(&mut self, first: Option<Index>) -> CopyResult<bool, A> {
        // A state that a node does not know yet is only a shorter way. But the given-up entries must be known.
        let kept = self.kept_entries().await?;
        self.released = self.released.max(kept.released);
        let has_passed = self.pass_given_up(kept.given_up)?;
        let first = first.filter(|first| !has_passed || *first > kept.given_up.next());
        let marker = (kept.holds_state && kept.released > self.state.applied).then(|| kept.released.next());
        for from in [marker, first].into_iter().flatten() {
            let found = self.find_state(from).await;
            self.access.seek(self.state.applied.next());
            if let Some(found) = found? {
                self.check_not_given_up(&found.state, kept.given_up)?;
                self.continue_from(found)?;
                return Ok(true);
            }
        }
        if kept.holds_state && self.state.applied == kept.given_up {
            // The shard's first state may be abandoned.
            self.initial = Some(self.state.machine.save());
        }
        Ok(has_passed)
    }

    /// Asks the node that is being read, or else the leader.
    pub(super) async fn kept_entries(&mut self) -> CopyResult<KeptEntries, A> {
        match self.access.kept_by_any().await {
            Ok(kept) => Ok(kept),
            Err(_) => self.access.kept_by_leader().await,
        }
    }

    /// Summarises the records that this copy has not read. Applies nothing, because a watcher must miss no command.
    pub(super) async fn survey_unread(&mut self) -> CopyResult<History, A> {
        let kept = self.kept_entries().await?;
        let from = self.state.applied.max(kept.released).max(kept.given_up).next();
        let through = self.access.confirm().await?;
        let history = self.read_history(from, through).await;
        self.access.seek(self.state.applied.next());
        history
    }

    /// Skips the entries of the shard's former owner, and returns whether there were any. Fails if this copy is of
    /// that owner.
    pub(super) fn pass_given_up(&mut self, given_up: Index) -> CopyResult<bool, A> {
        if self.first_input.is_some_and(|first| first <= given_up) {
            return Err(CopyError::State(format!(
                "an operator has given it up at entry {given_up}; open the machine again, without a saved state"
            )));
        }
        if self.origin == StateOrigin::Shard {
            // This copy may have read the records of a former topic before the shard was opened.
            self.state.sessions.forget_through(given_up);
        }
        let is_behind = self.state.applied < given_up;
        if is_behind {
            self.state.applied = given_up;
            self.history = History::new(given_up.next());
            self.access.seek(given_up.next());
        }
        Ok(is_behind)
    }

    /// Fails if a stored state includes given-up commands. Only programs before 0.1.3 have stored such states.
    fn check_not_given_up(&self, stored: &MachineState<M>, given_up: Index) -> CopyResult<(), A> {
        if stored.sessions.oldest().is_none_or(|(.., index)| index > given_up) {
            return Ok(());
        }
        Err(CopyError::State(format!(
            "an operator has given it up at entry {given_up}, but a program of an earlier release has stored it again. \
             Copy what you need with that program, upgrade it, and repeat `plimsoll charter --shard {} --give-up`",
            self.shard
        )))
    }

    fn continue_from(&mut self, FoundState { mut state, history }: FoundState<M>) -> CopyResult<(), A> {
        self.check_successor_of_file(&state)?;
        // Commands may lie between the parts.
        if history.last_record <= state.applied {
            state.applied = history.last_part;
        }
        self.access.seek(state.applied.next());
        self.first_input = Some(state.applied);
        self.unreported.get_or_insert(self.state.applied.next().min(state.applied));
        self.state = state;
        self.history = history;
        self.origin = StateOrigin::Shard;
        Ok(())
    }

    /// Computes the state after the committed entry `through`, from the shard alone. Leaves this copy as it is.
    pub(super) async fn rebuild(&mut self, through: Index) -> CopyResult<Rebuilt<MachineState<M>>, A> {
        let rebuilt = self.replay_through(through).await;
        self.access.seek(self.state.applied.next());
        rebuilt
    }

    async fn replay_through(&mut self, through: Index) -> CopyResult<Rebuilt<MachineState<M>>, A> {
        let kept = self.access.kept_by_leader().await?;
        let has_state = kept.holds_state && kept.released > kept.given_up;
        let found = if has_state { self.find_state(kept.released.next()).await? } else { None };
        let beginning = found.map(|found| found.state);
        let Some(mut state) = beginning.or_else(|| M::restore(self.initial.as_ref()?).map(MachineState::new)) else {
            return Ok(Rebuilt::Impossible);
        };
        state.applied = state.applied.max(kept.given_up);
        if state.applied > through {
            return Ok(Rebuilt::Passed);
        }
        self.access.seek(state.applied.next());
        self.access.expect(through);
        while self.access.position() <= through {
            match self.access.next_entry(Duration::ZERO).await {
                Ok(Some(entry)) if entry.index <= through => drop(state.apply(&entry)),
                Ok(_) => break,
                Err(CopyError::Lost { index, .. }) if index > through => break,
                Err(CopyError::Dropped { .. } | CopyError::Lost { .. }) => {
                    let is_replaced = self.access.kept_by_leader().await?.released > kept.released;
                    return Ok(if is_replaced { Rebuilt::Passed } else { Rebuilt::Impossible });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Rebuilt::State(state))
    }

    /// Reads from an index on until a state is complete. Returns `None` if the shard has none there.
    ///
    /// The release that let the log drop an entry follows a complete state. That state may end after every index that
    /// this copy knows, and after the commit index of a lagging node. So the search gives up only at an index that the
    /// leader has confirmed after the last dropped entry was noticed.
    pub(super) async fn find_state(&mut self, from: Index) -> CopyResult<Option<FoundState<M>>, A> {
        let mut history = History::new(from);
        let mut states = StateAssembler::new(from);
        let mut confirmed_after = None;
        self.access.seek(from);
        let bytes = loop {
            if let Some(bytes) = self.continue_search(&mut states, &mut history).await? {
                break bytes;
            }
            let dropped = Some((history.from, self.access.gaps()));
            if dropped == confirmed_after {
                return Ok(None);
            }
            self.access.confirm().await?;
            confirmed_after = dropped;
        };
        match MachineState::decode(ANY_CLUSTER, self.shard, &bytes).map_err(CopyError::State)? {
            Some(state) => Ok(Some(FoundState { state, history })),
            None => Err(CopyError::State("this program cannot restore it; use the program that has stored it".into())),
        }
    }

    /// Reads on until a state is complete, at most up to the commit index that is known after one answer.
    async fn continue_search(
        &mut self,
        states: &mut StateAssembler,
        history: &mut History,
    ) -> CopyResult<Option<Vec<u8>>, A> {
        let mut end = None;
        while end.is_none_or(|end| self.access.position() <= end) {
            let entry = match self.access.next_entry(Duration::ZERO).await {
                Ok(Some(entry)) => entry,
                Ok(None) => break,
                // A state that lacks a part never becomes complete.
                Err(CopyError::Lost { index, .. }) => {
                    history.note_lost(index);
                    self.gaps.may_hide_state = true;
                    continue;
                }
                // Another process has stored a later state meanwhile, and released this state.
                Err(CopyError::Dropped { first }) => {
                    *history = History::new(first);
                    *states = StateAssembler::new(first);
                    end = None;
                    self.access.seek(first);
                    continue;
                }
                Err(error) => return Err(error),
            };
            history.note::<M>(&entry);
            if entry.is_state_part {
                let part = Part::decode(M::kind_name(), entry.payload).map_err(|why| CopyError::State(why.into()))?;
                if let Some(bytes) = states.push(&part) {
                    return Ok(Some(bytes));
                }
            }
            end.get_or_insert(self.access.known_commit());
        }
        Ok(None)
    }

    /// Reads the entries after the released ones again, unless the history covers them.
    pub(super) async fn complete_history(&mut self) -> CopyResult<(), A> {
        if self.history.from > self.released.next() && self.foreign_record().is_none() {
            let history = self.read_history(self.released.next(), self.state.applied).await;
            self.access.seek(self.state.applied.next());
            self.history = history?;
        }
        Ok(())
    }

    async fn read_history(&mut self, from: Index, through: Index) -> CopyResult<History, A> {
        let mut history = History::new(from);
        self.access.seek(from);
        self.access.expect(through);
        while self.access.position() <= through {
            match self.access.next_entry(Duration::ZERO).await {
                Ok(Some(entry)) if entry.index <= through => history.note::<M>(&entry),
                Ok(_) => break,
                Err(CopyError::Dropped { first }) => self.access.seek(first),
                Err(CopyError::Lost { index, .. }) => history.note_lost(index),
                Err(error) => return Err(error),
            }
        }
        Ok(history)
    }
}
