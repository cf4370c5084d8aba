//! Checks that a state from a file belongs to the shard's history. The file may be from an earlier cluster of the same
//! name, or from another restore of the same backup.
//!
//! A file names its cluster's founding, which its reader compares. A file of an earlier release names none, so the
//! shard must confirm it. A cluster that has accepted a loss keeps its founding, so the log checks every file, too.
//!
//! Sessions are random numbers, so the table of sessions identifies a history. The first call compares the file's
//! oldest and newest command with the log, and the entries after the newest. Before such a state replaces commands for
//! everybody, the whole table is compared.

use core::time::Duration;

use super::search::Rebuilt;
use super::{MachineCopy, MachineState};
use crate::machine::StateMachine;
use crate::machine::access::{CopyError, CopyResult, ShardAccess};
use crate::types::Index;

/// The way to use a file that is refused for its founding.
pub(crate) const IMPORT_ADVICE: &str = "run `plimsoll kv import` with the same options, or call `Replicated::import`";

const OTHER_COMMANDS: &str = "it holds other commands than the shard";

/// The source of a copy's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StateOrigin {
    /// The state was computed from the shard, or the shard has nothing to compare it with.
    Shard,
    /// The state is from a file that names the cluster's founding, or that is imported. It is not compared yet.
    UncheckedFile,
    /// The state is from a file that names no founding. The shard has not confirmed it yet.
    UnnamedFile,
    /// The state is from a file that the log does not contradict.
    File,
    /// The state is from a file of another history. Every later call fails.
    RefusedFile,
}

impl<M: StateMachine, A: ShardAccess> MachineCopy<M, A> {
    /// Lets calls fail unless the shard confirms the file with which this copy has begun.
    #[cfg(feature = "client")]
    pub(crate) fn doubt_file(&mut self) {
        if self.origin == StateOrigin::UncheckedFile {
            self.origin = StateOrigin::UnnamedFile;
        }
    }

    /// Returns whether the state has passed the check against the shard's history, or needs none.
    pub(crate) fn is_checked(&self) -> bool {
        matches!(self.origin, StateOrigin::Shard | StateOrigin::File)
    }

    /// Fails if the state is from a file, and covers more than the shard's `committed` entries.
    pub(super) fn check_end_of_file(&self, committed: Index) -> CopyResult<(), A> {
        let applied = self.state.applied;
        if !self.is_checked() && applied > committed {
            return Err(other_history(&format!("it covers entry {applied}, but the shard ends with {committed}")));
        }
        Ok(())
    }

    /// Fails if the state is from a file, and the shard's `later` state lacks its last command.
    pub(super) fn check_successor_of_file(&self, later: &MachineState<M>) -> CopyResult<(), A> {
        if self.origin != StateOrigin::Shard && !later.sessions.may_follow(&self.state.sessions) {
            return Err(other_history("the shard's stored state lacks its last command"));
        }
        Ok(())
    }

    /// Compares a file's commands with the log, once.
    pub(super) async fn check_file(&mut self) -> CopyResult<(), A> {
        match self.origin {
            StateOrigin::Shard | StateOrigin::File => return Ok(()),
            StateOrigin::RefusedFile => return Err(other_history(OTHER_COMMANDS)),
            StateOrigin::UncheckedFile | StateOrigin::UnnamedFile => {}
        }
        let is_found = self.find_commands().await;
        self.access.seek(self.state.applied.next());
        if !is_found? {
            let committed = self.access.confirm().await?;
            self.check_end_of_file(committed)?;
            self.compare_with_shard().await?;
            if self.origin == StateOrigin::UnnamedFile {
                // A later stored state replaces the file's state.
                self.skip_to_stored(Some(self.state.applied.next())).await?;
            }
            if self.origin == StateOrigin::UnnamedFile {
                return Err(unconfirmed());
            }
        }
        if !self.is_checked() {
            self.origin = StateOrigin::File;
        }
        Ok(())
    }

    /// Returns whether the log has the state's last command, and the entries after it that the state covers. Fails if
    /// it has other commands.
    async fn find_commands(&mut self) -> CopyResult<bool, A> {
        let sessions = &self.state.sessions;
        let (Some(oldest), Some(newest)) = (sessions.oldest(), sessions.newest()) else { return Ok(false) };
        // A program of an earlier release may have added this shard's commands to a file of another history.
        if oldest != newest {
            self.find_command(oldest).await?;
        }
        if !self.find_command(newest).await? {
            return Ok(false);
        }
        while self.access.position() <= self.state.applied {
            match self.access.next_entry(Duration::ZERO).await {
                Ok(Some(entry)) if entry.index > self.state.applied => break,
                Ok(Some(entry)) if entry.is_state_part || !self.state.sessions.lacks(entry.session, entry.serial) => {}
                Ok(Some(entry)) => {
                    return Err(other_history(&format!("it lacks the command in entry {}", entry.index)));
                }
                Ok(None) | Err(CopyError::Dropped { .. } | CopyError::Lost { .. }) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Returns whether the log has this command. Fails if it has another entry there.
    async fn find_command(&mut self, (session, serial, index): (u64, u64, Index)) -> CopyResult<bool, A> {
        self.access.seek(index);
        match self.access.next_entry(Duration::ZERO).await {
            Ok(Some(entry)) if entry.index == index && (entry.session, entry.serial) == (session, serial) => Ok(true),
            Ok(Some(entry)) if entry.index == index => {
                Err(other_history(&format!("the shard has another command as entry {index}")))
            }
            Ok(_) | Err(CopyError::Dropped { .. } | CopyError::Lost { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Replaces a state from a file by the same state as the shard alone gives it. Fails if their sessions differ.
    /// Changes nothing if the shard's stored state is ahead of this copy, or if nothing confirms an unnamed file.
    pub(super) async fn compare_with_shard(&mut self) -> CopyResult<(), A> {
        match self.rebuild(self.state.applied).await? {
            Rebuilt::State(own) if own.sessions != self.state.sessions => {
                self.origin = StateOrigin::RefusedFile;
                return Err(other_history(OTHER_COMMANDS));
            }
            Rebuilt::State(own) => self.state.machine = own.machine,
            Rebuilt::Passed => return Ok(()),
            Rebuilt::Impossible if self.origin == StateOrigin::UnnamedFile => return Ok(()),
            Rebuilt::Impossible => {}
        }
        self.origin = StateOrigin::Shard;
        Ok(())
    }
}

fn unconfirmed<E>() -> CopyError<E> {
    CopyError::File(format!(
        "it names no founding, like all files of release 0.1.3, and the log has dropped the commands that would show \
         its cluster. If you know that it is from this cluster, {IMPORT_ADVICE}"
    ))
}

fn other_history<E>(evidence: &str) -> CopyError<E> {
    CopyError::File(format!("{evidence}; it is from an earlier cluster of this name, so begin without it"))
}
