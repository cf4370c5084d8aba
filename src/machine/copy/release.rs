//! Releases that do not come from a new state: those of a program with a file, and those of an operator.

use core::time::Duration;

use super::MachineCopy;
use crate::machine::StateMachine;
use crate::machine::access::{CopyError, CopyResult, ShardAccess};
use crate::types::Index;

impl<M: StateMachine, A: ShardAccess> MachineCopy<M, A> {
    /// Releases the entries that this copy has applied. If the shard has a stored state, stores a new state first.
    pub(crate) async fn release_applied(&mut self) -> CopyResult<(), A> {
        let through = self.state.applied;
        if through == Index::ZERO {
            return Ok(());
        }
        self.check_file().await?;
        let kept = self.access.kept_by_leader().await?;
        self.pass_given_up(kept.given_up)?;
        if (kept.holds_state || self.has_open_gap()) && through > kept.released {
            return self.store_and_release(through).await;
        }
        self.access.release(through).await
    }

    /// If the entries up to `through` belong to the shard of such a machine, stores the state and releases them.
    /// Returns false, and does nothing, only if it has seen no state, no command and no claim.
    pub(crate) async fn release_if_machine(&mut self, through: Index) -> CopyResult<bool, A> {
        let kept = self.access.kept_by_leader().await?;
        if through <= kept.released {
            return Ok(false);
        }
        if !kept.holds_state {
            let mut has_machine = self.probe(kept.released.next(), through).await;
            // Without a state, a copy reads from the first entry on, even if the commands begin later.
            let committed = self.access.known_commit();
            if matches!(has_machine, Ok(false)) && committed > through {
                has_machine = self.probe(through.next(), committed).await;
            }
            self.access.seek(self.state.applied.next());
            if !has_machine? {
                let why = "another kind of state machine has claimed the shard";
                return if kept.is_claimed { Err(CopyError::State(why.into())) } else { Ok(false) };
            }
        }
        self.store_and_release(through).await.map(|()| true)
    }

    /// Returns whether the entries from `from` on, up to `through`, include a part or a command.
    async fn probe(&mut self, from: Index, through: Index) -> CopyResult<bool, A> {
        let mut is_confirmed = false;
        self.access.seek(from);
        while self.access.position() <= through {
            match self.access.next_entry(Duration::ZERO).await {
                Ok(Some(entry)) if entry.is_state_part => return Ok(true),
                Ok(Some(entry)) if entry.index <= through && M::is_command(entry.payload) => return Ok(true),
                Ok(Some(_)) => {}
                Ok(None) if is_confirmed => break,
                // The node lags. Only now is the leader asked: full logs may commit nothing before the release.
                Ok(None) => {
                    if self.access.position() > through {
                        break;
                    }
                    let committed = self.access.confirm().await?;
                    if committed < through {
                        return Err(CopyError::State(format!("the shard ends with entry {committed}")));
                    }
                    is_confirmed = true;
                }
                Err(CopyError::Dropped { first }) => self.access.seek(first),
                Err(CopyError::Lost { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        // A machine may have stored its first state meanwhile, and the log may have dropped the commands.
        Ok(self.access.kept_by_leader().await?.holds_state)
    }
}
