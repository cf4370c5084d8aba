//! Names transactions, and finds the commit that `PRAGMA plimsoll_fate` means.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::protocol::WriteTurn;

const ADVICE: &str = "with a pool, get `PRAGMA plimsoll_transaction` before the commit, and pass it to plimsoll_fate";

/// Returns the undecided commits whose fates this process has not got yet. A caller can only mean one of them, but a
/// pool may have given it another connection and another thread.
fn unresolved() -> MutexGuard<'static, Vec<WriteTurn>> {
    static UNRESOLVED: Mutex<Vec<WriteTurn>> = Mutex::new(Vec::new());
    UNRESOLVED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The last commit of a connection, if its fate was unknown when it returned.
#[derive(Default)]
pub(crate) struct UndecidedCommit(Option<WriteTurn>);

impl UndecidedCommit {
    pub(crate) fn note(turn: Option<WriteTurn>) -> UndecidedCommit {
        unresolved().extend(turn);
        UndecidedCommit(turn)
    }

    /// Returns the commit, unless the caller may mean another one.
    pub(crate) fn find(&self) -> Result<WriteTurn, String> {
        let own = self.0.ok_or_else(|| format!("this connection's last commit was not undecided; {ADVICE}"))?;
        match unresolved().iter().rfind(|other| **other != own) {
            Some(other) => Err(format!(
                "this connection's last commit is '{}', but the process also lacks the fate of '{}'; pass the name \
                 that you mean; {ADVICE}",
                name(own),
                name(*other)
            )),
            None => Ok(own),
        }
    }
}

pub(crate) fn note_resolved(turn: WriteTurn) {
    unresolved().retain(|known| *known != turn);
}

pub(crate) fn name(turn: WriteTurn) -> String {
    format!("{}-{}-{}", turn.epoch, turn.counter, turn.token)
}

pub(crate) fn parse(name: &str) -> Result<WriteTurn, String> {
    match name.split('-').map(str::parse).collect::<Result<Vec<u32>, _>>().as_deref() {
        Ok(&[epoch, counter, token]) => Ok(WriteTurn { epoch, token, counter }),
        _ => Err(format!("{name:?} names no transaction; give a result of `PRAGMA plimsoll_transaction`, in quotes")),
    }
}
