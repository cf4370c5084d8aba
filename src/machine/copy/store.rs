//! Stores a machine's state in its shard.
//!
//! A state is stored in four steps:
//! 1. Commit a marker. From there on, nodes drop only released entries of the shard, whatever `log.reclaim` says.
//! 2. Apply all commands before the marker.
//! 3. Commit the parts of the state, one after another.
//! 4. Release the entries before the marker.
//!
//! A complete state therefore follows every release.
//!
//! A log can drop the parts of a state only after a later state is complete, and it keeps room for one more state. So
//! only one state is written at a time. The leader rejects a part whose copy has not read all earlier parts. A copy
//! that finds a begun state waits for it. If no further part comes, it computes the same bytes and finishes that state.
//! That needs the first part, which names the state's index and checksum. After a lone marker, the copy begins anew.

use core::time::Duration;

use super::origin::StateOrigin;
use super::search::Rebuilt;
use super::{ANY_CLUSTER, MachineCopy, is_log_full};
use crate::client::submit::SubmitOutcome;
use crate::machine::access::{CopyError, CopyResult, KeptEntries, ShardAccess};
use crate::machine::history::{StateProgress, TAIL_BYTES_MIN};
use crate::machine::{StateMachine, parts, saved};
use crate::types::Index;

/// Time without a further part after which a copy finishes a state, at most. It is also at most a part of the deadline.
const ABANDONED_AFTER: Duration = Duration::from_millis(250);
const ABANDONED_DIVISOR: u32 = 16;

/// Part of the deadline after which a copy gives up a state that it cannot finish, and begins another.
const REPLACED_DIVISOR: u32 = 4;

/// Number of looks at a begun state before it counts as abandoned.
const LOOKS: u32 = 16;

/// Length of the commands after which a caller that has applied none of them counts as no watcher any more.
const UNWATCHED_BYTES: u64 = 1 << 20;

/// The purpose of one call.
#[derive(Clone, Copy, Debug)]
struct StoreGoal {
    /// The state's marker must be after this entry.
    after: Index,
    /// The last entry to release, even if another program has written it. `None` releases everything before the marker.
    through: Option<Index>,
    /// Whether to wait while another copy stores a state.
    waits: bool,
}

/// The progress of one call.
#[derive(Default)]
struct StoreAttempt {
    /// Marker and bytes of the state that this copy writes.
    draft: Option<(Index, Vec<u8>)>,
    /// Marker of a state that this copy cannot compute, or that does not fit.
    hopeless: Index,
    /// The last part at the first look.
    first_seen: Option<Index>,
}

impl<M: StateMachine, A: ShardAccess> MachineCopy<M, A> {
    /// Stores a state, and releases the entries before it.
    pub(crate) async fn store(&mut self) -> CopyResult<(), A> {
        let after = self.access.confirm().await?;
        self.store_for(StoreGoal { after, through: None, waits: true }).await.map(drop)
    }

    /// Stores a state, and releases exactly the entries up to `through`.
    pub(crate) async fn store_and_release(&mut self, through: Index) -> CopyResult<(), A> {
        let after = self.access.confirm().await?.min(through);
        self.store_for(StoreGoal { after, through: Some(after), waits: true }).await.map(drop)
    }

    /// Stores a state if that is due, and no other copy does it. Returns whether the state was renewed.
    pub(crate) async fn store_if_due(&mut self) -> CopyResult<bool, A> {
        // A copy that only submits would never see a state become due.
        let has_backlog = match self.is_watched {
            true => self.backlog_bytes > UNWATCHED_BYTES,
            false => !self.has_read || self.backlog_bytes > TAIL_BYTES_MIN,
        };
        if has_backlog && self.state.applied < self.submitted {
            self.catch_up().await?;
        }
        if self.due_goal().is_none() {
            return Ok(false);
        }
        let kept = self.access.kept_by_leader().await?;
        if !kept.accepts_states {
            return Ok(false);
        }
        self.review(kept).await?;
        self.check_records()?;
        let Some(goal) = self.due_goal() else { return Ok(false) };
        self.is_short_of_room = false;
        match self.store_for(goal).await {
            Err(CopyError::Rejected(SubmitOutcome::Forbidden)) => Ok(false),
            stored => stored,
        }
    }

    /// Returns the work that the history asks for, as far as this copy knows it.
    fn due_goal(&self) -> Option<StoreGoal> {
        let history = &self.history;
        let has_commands = history.record_bytes > 0 || self.state.sessions.len() > 0;
        let after = match history.complete(self.released) {
            _ if self.is_short_of_room => history.last_record,
            None if has_commands => Index::ZERO,
            Some(state) if history.is_long_after(state) => state.marker,
            Some(state) if state.marker > self.released.next() => Index::ZERO,
            _ => return None,
        };
        Some(StoreGoal { after, through: None, waits: self.is_short_of_room })
    }

    /// Learns everything that the shard holds after its release. Fails if that includes another machine's state.
    async fn review(&mut self, kept: KeptEntries) -> CopyResult<(), A> {
        self.pass_given_up(kept.given_up)?;
        self.released = self.released.max(kept.released);
        self.catch_up().await?;
        self.complete_history().await?;
        let (index, why) = self.history.last_foreign_part;
        if index > self.released { Err(CopyError::State(why.into())) } else { Ok(()) }
    }

    /// Fails if another program has a record that is not released.
    fn check_records(&self) -> CopyResult<(), A> {
        let Some(foreign) = self.foreign_record() else { return Ok(()) };
        Err(CopyError::State(format!(
            "it is not renewed, because that would release entry {foreign}, which another program has written; give the \
             machine a shard of its own"
        )))
    }

    /// Takes steps until the goal is reached. Returns false if it has left the work to another copy.
    async fn store_for(&mut self, goal: StoreGoal) -> CopyResult<bool, A> {
        let mut attempt = StoreAttempt::default();
        let began_at = self.access.now();
        loop {
            let kept = self.access.kept_by_leader().await?;
            if !kept.accepts_states {
                return Err(CopyError::State(
                    "it accepts none, because it has another owner or an engine needs it; choose a shard that \
                     `plimsoll charter` shows as open"
                        .into(),
                ));
            }
            self.review(kept).await?;
            if goal.through.is_none() {
                self.check_records()?;
            }
            if self.release_before_state(goal).await? {
                return Ok(true);
            }
            let silence = self.silence();
            if silence.min(self.access.now() - began_at) > self.access.deadline() {
                return Err(CopyError::State("the leader has accepted no part before the deadline; retry".into()));
            }
            let has_rival = *attempt.first_seen.get_or_insert(self.history.last_part) != self.history.last_part;
            if has_rival && attempt.draft.is_none() && !goal.waits {
                return Ok(false);
            }
            if !self.take_step(&mut attempt, silence).await? {
                self.access.sleep(self.abandoned_after() / LOOKS).await;
            }
        }
    }

    /// Releases the entries before the newest complete state. Returns whether that state is late enough.
    async fn release_before_state(&mut self, goal: StoreGoal) -> CopyResult<bool, A> {
        let Some(marker) = self.history.complete(self.released).map(|state| state.marker) else { return Ok(false) };
        let through = goal.through.map_or(marker.previous(), |through| through.min(marker.previous()));
        if through > self.released {
            self.access.release(through).await?;
            self.released = through;
        }
        Ok(marker > goal.after)
    }

    /// Returns for how long this copy has seen no further part.
    fn silence(&mut self) -> Duration {
        if self.awaited_part.0 != self.history.last_part {
            self.awaited_part = (self.history.last_part, self.access.now());
        }
        self.access.now() - self.awaited_part.1
    }

    fn abandoned_after(&self) -> Duration {
        ABANDONED_AFTER.min(self.access.deadline() / ABANDONED_DIVISOR)
    }

    /// Writes as much of a state as it can. Returns false if it must wait for another copy.
    async fn take_step(&mut self, attempt: &mut StoreAttempt, silence: Duration) -> CopyResult<bool, A> {
        if self.origin != StateOrigin::Shard {
            self.compare_with_shard().await?;
            return Ok(self.origin == StateOrigin::Shard);
        }
        let newest = self.history.begun(self.released).next().cloned();
        let partial = self.history.begun(self.released).find(|state| state.stored_bytes > 0).cloned();
        let partial = partial.filter(|state| state.marker > attempt.hopeless);
        if let Some((marker, bytes)) = &attempt.draft
            && let Some(own) = [&newest, &partial].into_iter().flatten().find(|state| state.marker == *marker)
            && own.stored_bytes < bytes.len() as u64
        {
            let written = self.write_parts(*marker, bytes, own.stored_bytes as usize).await;
            // A later state may be shorter.
            if is_log_full(&written) && self.history.last_record > *marker && attempt.hopeless == Index::ZERO {
                attempt.hopeless = *marker;
                attempt.draft = None;
                return self.begin_state(attempt, true).await;
            }
            return written.map_err(explain_full_log);
        }
        attempt.draft = None;
        if newest.is_some() && silence < self.abandoned_after() {
            return Ok(false);
        }
        if let Some(abandoned) = partial {
            match self.reproduce(&abandoned).await? {
                Rebuilt::State(bytes) => attempt.draft = Some((abandoned.marker, bytes)),
                Rebuilt::Passed => return Ok(false),
                Rebuilt::Impossible => attempt.hopeless = abandoned.marker,
            }
            return Ok(true);
        }
        let may_go_on = newest.as_ref().is_some_and(|state| state.marker == attempt.hopeless);
        if may_go_on && silence < self.access.deadline() / REPLACED_DIVISOR {
            return Ok(false);
        }
        self.begin_state(attempt, newest.is_some()).await
    }

    /// Commits a marker, and encodes the state after it. If the last state may have `failed` for its length, the marker
    /// names a length, so that a full log gets no further marker.
    async fn begin_state(&mut self, attempt: &mut StoreAttempt, failed: bool) -> CopyResult<bool, A> {
        let len_bytes = if failed { self.state.machine.save().len() as u64 } else { 0 };
        let stored = self.access.store_part(&parts::marker(M::kind_name()), len_bytes, self.unread()).await;
        let Some(marker) = stored.map_err(explain_full_log)? else { return Ok(false) };
        self.apply_through(marker).await?;
        let bytes = self.state.encode(ANY_CLUSTER, self.shard, self.state.applied);
        if !matches!(super::MachineState::<M>::decode(ANY_CLUSTER, self.shard, &bytes), Ok(Some(_))) {
            return Err(CopyError::State(
                "`restore` rejects the bytes that `save` returns; nothing was released".into(),
            ));
        }
        attempt.draft = Some((marker, bytes));
        Ok(true)
    }

    /// Commits the parts of a state from an offset on. Returns false if another copy has written a part in between.
    async fn write_parts(&mut self, marker: Index, state: &[u8], mut offset: usize) -> CopyResult<bool, A> {
        let mut unread = self.unread();
        while offset < state.len() {
            let end = state.len().min(offset + self.access.part_bytes());
            let part = parts::part(M::kind_name(), marker, state, offset..end);
            let Some(index) = self.access.store_part(&part, (state.len() - offset) as u64, unread).await? else {
                return Ok(false);
            };
            unread = index.next();
            offset = end;
        }
        Ok(true)
    }

    /// Returns the first entry that this copy has not read.
    fn unread(&self) -> Index {
        self.read_through.max(self.state.applied).next()
    }

    /// Computes the bytes of a state that another copy has begun.
    async fn reproduce(&mut self, begun: &StateProgress) -> CopyResult<Rebuilt<Vec<u8>>, A> {
        let Some((_, applied)) = saved::peek(&begun.beginning).filter(|(_, applied)| *applied <= self.state.applied)
        else {
            return Ok(Rebuilt::Impossible);
        };
        let bytes = if self.history.last_record <= applied {
            self.state.encode(ANY_CLUSTER, self.shard, applied)
        } else {
            match self.rebuild(applied).await? {
                Rebuilt::State(state) => state.encode(ANY_CLUSTER, self.shard, applied),
                Rebuilt::Passed => return Ok(Rebuilt::Passed),
                Rebuilt::Impossible => return Ok(Rebuilt::Impossible),
            }
        };
        // The beginning holds the checksum of the whole state.
        let is_same = bytes.starts_with(&begun.beginning) && bytes.len() as u64 == begun.len_bytes;
        Ok(if is_same { Rebuilt::State(bytes) } else { Rebuilt::Impossible })
    }
}

/// Replaces the usual advice for a full log. That is a release, which would destroy the state.
fn explain_full_log<E>(error: CopyError<E>) -> CopyError<E> {
    match error {
        CopyError::Rejected(SubmitOutcome::LogFull) => {
            CopyError::State("the log has no room for a new one; raise log.capacity_mib, or shorten the state".into())
        }
        error => error,
    }
}
