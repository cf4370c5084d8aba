//! The logic of a machine's copy. It does no I/O of its own: it awaits the answers of a [`ShardAccess`].
//!
//! This file applies and commits commands. `search` finds a stored state, `store` writes a new state, `origin` checks
//! a state that came from a file, and `release` keeps an operator's release from destroying a state.
//! `gaps` passes lost entries.

mod gaps;
pub(super) mod origin;
mod release;
mod search;
mod store;

use core::time::Duration;

use self::gaps::ShardGaps;
use self::origin::StateOrigin;
use super::StateMachine;
use super::access::{CopyError, CopyResult, ShardAccess, ShardEntry};
use super::history::{HEADER_BYTES, History};
use super::saved::{self, SavedState};
use super::sessions::Sessions;
use crate::client::submit::SubmitOutcome;
use crate::types::{ClusterId, FoundingId, Index, ShardId};

/// A copy that has applied nothing for this long catches up before it submits a command.
const STALE_AFTER: Duration = Duration::from_secs(1);

/// A stored state names no cluster, because a restore gives its shard to another cluster.
const ANY_CLUSTER: ClusterId = ClusterId(0);

/// A machine after some entry of its shard.
#[derive(Debug)]
pub(crate) struct MachineState<M> {
    pub(crate) machine: M,
    /// The last record or part that the state covers.
    pub(crate) applied: Index,
    sessions: Sessions,
}

impl<M: StateMachine> MachineState<M> {
    fn new(machine: M) -> MachineState<M> {
        MachineState { machine, applied: Index::ZERO, sessions: Sessions::default() }
    }

    /// Applies the next entry. Returns the answer, if it is a command that was not applied before.
    fn apply(&mut self, entry: &ShardEntry<'_>) -> Option<M::Answer> {
        assert!(entry.index > self.applied, "entry {} is applied after entry {}", entry.index, self.applied);
        self.applied = entry.index;
        let is_new = !entry.is_state_part && self.sessions.admit(entry.session, entry.serial, entry.index);
        is_new.then(|| self.machine.apply(entry.index, entry.payload))
    }

    /// Decodes a stored state. `Ok(None)` if it is sound, but the machine cannot restore it.
    fn decode(cluster: ClusterId, shard: ShardId, bytes: &[u8]) -> Result<Option<MachineState<M>>, String> {
        saved::decode(cluster, shard, bytes).map(MachineState::restore)
    }

    /// Returns `None` if the machine cannot restore the state.
    pub(super) fn restore(SavedState { applied, sessions, machine, .. }: SavedState<'_>) -> Option<MachineState<M>> {
        M::restore(machine).map(|machine| MachineState { machine, applied, sessions })
    }

    /// Encodes the state for its shard, as of `applied`.
    fn encode(&self, cluster: ClusterId, shard: ShardId, applied: Index) -> Vec<u8> {
        self.encode_with(cluster, None, shard, applied)
    }

    /// Encodes the state as of `applied`. No command may lie between that entry and the last applied entry.
    pub(super) fn encode_with(
        &self,
        cluster: ClusterId,
        founding: Option<FoundingId>,
        shard: ShardId,
        applied: Index,
    ) -> Vec<u8> {
        let machine = &self.machine.save();
        saved::encode(cluster, shard, &SavedState { founding, applied, sessions: self.sessions.clone(), machine })
    }
}

/// Command that was applied.
struct Applied<A> {
    index: Index,
    session: u64,
    serial: u64,
    answer: A,
}

#[derive(Debug)]
pub(crate) struct MachineCopy<M, A> {
    pub(crate) state: MachineState<M>,
    pub(crate) access: A,
    pub(crate) gaps: ShardGaps,
    shard: ShardId,
    history: History,
    origin: StateOrigin,
    /// The first command that this copy has applied, or the last entry of the state with which it has begun.
    first_input: Option<Index>,
    /// The saved machine before any command, if this copy may have to compute an earlier state from it.
    initial: Option<Vec<u8>>,
    /// The last released index that a node has reported.
    released: Index,
    /// The last confirmed index up to which this copy has read.
    read_through: Index,
    /// No entry up to this index gives up this copy's machine.
    owned_through: Index,
    /// Whether this copy has looked for a stored state.
    has_begun: bool,
    /// Whether a read of this copy has returned. A watcher must miss no later command, even if it has applied none.
    has_read: bool,
    /// Whether the caller applies commands itself, to get their answers.
    is_watched: bool,
    /// The first entry whose command may have been applied or skipped without a report to a watcher.
    unreported: Option<Index>,
    /// The last time at which this copy had applied everything that it knew to be committed.
    current_at: Option<Duration>,
    /// The last part of any state, and the time at which this copy first waited for the next part.
    awaited_part: (Index, Duration),
    /// Whether the log was full for the last command.
    is_short_of_room: bool,
    /// Whether a claim has succeeded although the shard had a record of another program.
    may_share: bool,
    /// Number of this copy's last command.
    serial: u64,
    /// The index of this copy's last command, and the length of the commands that it has submitted on top of unapplied
    /// ones.
    submitted: Index,
    backlog_bytes: u64,
}

impl<M: StateMachine, A: ShardAccess> MachineCopy<M, A> {
    /// Creates a copy that begins with `saved`, or else with `machine`.
    pub(crate) fn new(mut access: A, shard: ShardId, machine: M, saved: Option<MachineState<M>>) -> MachineCopy<M, A> {
        let initial = saved.is_some().then(|| machine.save());
        let state = saved.unwrap_or_else(|| MachineState::new(machine));
        access.seek(state.applied.next());
        MachineCopy {
            access,
            gaps: ShardGaps::default(),
            shard,
            history: History::new(state.applied.next()),
            origin: if state.applied > Index::ZERO { StateOrigin::UncheckedFile } else { StateOrigin::Shard },
            initial,
            first_input: (state.sessions.len() > 0).then_some(state.applied),
            released: Index::ZERO,
            read_through: Index::ZERO,
            owned_through: Index::ZERO,
            has_begun: false,
            has_read: false,
            is_watched: false,
            unreported: None,
            current_at: None,
            awaited_part: (Index::ZERO, Duration::ZERO),
            is_short_of_room: false,
            may_share: false,
            serial: 0,
            submitted: Index::ZERO,
            backlog_bytes: 0,
            state,
        }
    }

    /// Commits a command, applies everything up to it, and returns its answer.
    pub(crate) async fn execute(&mut self, command: &[u8]) -> CopyResult<M::Answer, A> {
        // A copy that cannot catch up must find that out before its command takes effect.
        if self.is_stale() {
            self.catch_up().await?;
        }
        let index = self.submit(command).await?;
        self.access.expect(index);
        self.current_at = None;
        while self.state.applied < index {
            let Ok(Some(applied)) = self.apply_or_skip(Duration::ZERO).await else { break };
            if (applied.session, applied.serial) == (self.access.session(), self.serial) {
                self.current_at = Some(self.access.now());
                return Ok(applied.answer);
            }
        }
        Err(CopyError::Unknown)
    }

    /// Commits a command, and returns an index up to which every copy has applied it.
    pub(crate) async fn submit(&mut self, command: &[u8]) -> CopyResult<Index, A> {
        self.claim().await?;
        self.serial += 1;
        let mut result = self.access.commit(self.serial, command, false).await;
        if is_log_full(&result) && M::shrinks(command) {
            // The room for such commands lasts only from one state to the next. The command may fit without a state.
            self.is_short_of_room = false;
            let _ = self.store_before_shrink().await;
            result = self.access.commit(self.serial, command, true).await;
        }
        self.is_short_of_room = is_log_full(&result);
        if let Ok(index) = result {
            let is_behind = self.state.applied < core::mem::replace(&mut self.submitted, index);
            self.backlog_bytes = if is_behind { self.backlog_bytes + HEADER_BYTES + command.len() as u64 } else { 0 };
        }
        result
    }

    fn is_stale(&self) -> bool {
        self.current_at.is_none_or(|at| self.access.now() >= at + STALE_AFTER)
    }

    /// Claims the shard before the first command, and again once this copy has read a record of another program.
    async fn claim(&mut self) -> CopyResult<(), A> {
        let is_first = self.serial == 0;
        let unread = if is_first && self.is_stale() { self.survey_unread().await? } else { History::default() };
        let last_foreign = unread.last_foreign.max(unread.last_foreign_part.0);
        let last_foreign = last_foreign.max(unread.last_stamped).max(self.history.last_stamped);
        let foreign = Some(last_foreign).filter(|last| *last > Index::ZERO).or(self.foreign_record());
        let is_new = is_first && self.first_input.is_none() && !self.history.has_input && !unread.has_input;
        if is_first || foreign.is_some() && !self.may_share {
            self.access.claim(foreign, is_new).await?;
        }
        self.may_share = foreign.is_some();
        Ok(())
    }

    async fn store_before_shrink(&mut self) -> CopyResult<bool, A> {
        self.catch_up().await?;
        // A machine that has never stored a state may keep it in a file.
        if self.access.kept_by_leader().await?.holds_state { self.store_if_due().await } else { Ok(false) }
    }

    /// Applies everything that was committed before this call, in any process.
    pub(crate) async fn catch_up(&mut self) -> CopyResult<(), A> {
        let through = self.access.confirm().await?;
        self.check_end_of_file(through)?;
        self.apply_through(through).await
    }

    /// Catches up for a caller that looks at the state. A watcher begins with that state, unless it has begun before.
    #[cfg(feature = "client")]
    pub(crate) async fn read(&mut self) -> CopyResult<(), A> {
        self.catch_up().await?;
        self.unreported.take_if(|_| !self.is_watched);
        Ok(())
    }

    /// Applies the next command of any process, if one is committed within `wait`. Fails once if other calls have
    /// applied commands, with [`CopyError::Dropped`] and the first entry that the watcher has missed.
    pub(crate) async fn apply_next(&mut self, wait: Duration) -> CopyResult<Option<(Index, M::Answer)>, A> {
        self.backlog_bytes = 0;
        let applied = self.apply_watched(wait).await;
        self.unreported = None;
        // A watcher that has missed commands may begin again with a read.
        self.is_watched = !matches!(applied, Err(CopyError::Dropped { .. }));
        Ok(applied?.map(|applied| (applied.index, applied.answer)))
    }

    async fn apply_watched(&mut self, wait: Duration) -> CopyResult<Option<Applied<M::Answer>>, A> {
        if self.state.applied == Index::ZERO && !self.has_read {
            self.begin().await?;
            let first = self.apply_or_skip(wait).await?;
            self.has_read = true;
            return Ok(first);
        }
        self.check_file().await?;
        match self.unreported {
            Some(first) => Err(CopyError::Dropped { first }),
            None => self.apply_record(wait).await,
        }
    }

    /// Returns the last record of another program that this copy has read, unless it is released.
    pub(crate) fn foreign_record(&self) -> Option<Index> {
        // A shard in which no copy of this machine has written is the shard of `plimsoll append`.
        let is_own_shard = self.first_input.is_some() || self.history.has_input;
        let stamped = if is_own_shard { Index::ZERO } else { self.history.last_stamped };
        Some(self.history.last_foreign.max(stamped)).filter(|foreign| *foreign > self.released)
    }

    /// Applies all commands up to this index, which is committed.
    async fn apply_through(&mut self, through: Index) -> CopyResult<(), A> {
        self.access.expect(through);
        self.begin().await?;
        self.check_file().await?;
        while self.access.position() <= through {
            if self.apply_or_skip(Duration::ZERO).await?.is_none() {
                break;
            }
        }
        self.has_read = true;
        self.read_through = self.read_through.max(through);
        self.current_at = Some(self.access.now());
        Ok(())
    }

    /// Skips to the shard's stored state, once.
    async fn begin(&mut self) -> CopyResult<(), A> {
        if !self.has_begun {
            self.skip_to_stored(None).await?;
            self.has_begun = true;
        }
        Ok(())
    }

    /// Applies the next command that the log still has. Skips to a stored state as often as the log drops commands,
    /// because other processes may store and release again at any time.
    async fn apply_or_skip(&mut self, wait: Duration) -> CopyResult<Option<Applied<M::Answer>>, A> {
        loop {
            match self.apply_record(wait).await {
                Err(CopyError::Dropped { first }) if self.skip_to_stored(Some(first)).await? => {}
                Err(CopyError::Dropped { first }) if self.gaps.may_hide_state && self.first_input.is_none() => {
                    self.pass_lost_state(first)?;
                }
                applied => return applied,
            }
        }
    }

    /// Fails if the machine was given up. The node has sent the entries up to `read`. The next read begins with `next`.
    async fn check_owner(&mut self, next: Index, read: Index) -> CopyResult<(), A> {
        let committed = self.access.known_commit().max(read);
        self.access.seek(next);
        let kept = self.kept_entries().await?;
        self.pass_given_up(kept.given_up)?;
        self.owned_through = committed;
        Ok(())
    }

    /// Applies the next command that was not applied before.
    async fn apply_record(&mut self, wait: Duration) -> CopyResult<Option<Applied<M::Answer>>, A> {
        let until = self.access.now().saturating_add(wait);
        loop {
            let wait = until.saturating_sub(self.access.now());
            let next = self.access.position();
            let entry = match self.access.next_entry(wait).await {
                Err(CopyError::Lost { index, through }) => {
                    self.pass_lost(index, through).await?;
                    continue;
                }
                entry => entry?,
            };
            // An entry without a record may have given the shard to another owner.
            let is_unchecked =
                |reached: Index| self.first_input.is_some() && reached > next.max(self.owned_through.next());
            let entry = match entry {
                Some(entry) if !is_unchecked(entry.index) => entry,
                found => {
                    let reached = found.map(|entry| entry.index).unwrap_or(self.access.position());
                    if !is_unchecked(reached) {
                        return Ok(None);
                    }
                    self.check_owner(next, reached.previous()).await?;
                    continue;
                }
            };
            self.history.note::<M>(&entry);
            if self.first_input.is_none() && !entry.is_state_part && !entry.is_stamped && M::is_command(entry.payload) {
                self.first_input = Some(entry.index);
            }
            if let Some(answer) = self.state.apply(&entry) {
                self.unreported.get_or_insert(entry.index);
                return Ok(Some(Applied { index: entry.index, session: entry.session, serial: entry.serial, answer }));
            }
        }
    }
}

fn is_log_full<T, E>(result: &Result<T, CopyError<E>>) -> bool {
    matches!(result, Err(CopyError::Rejected(SubmitOutcome::LogFull)))
}
