//! Names transactions, and finds the commit that `PRAGMA plimsoll_fate` means.

use std::cell::Cell;

use crate::protocol::WriteTurn;

const ADVICE: &str = "with a pool, get `PRAGMA plimsoll_transaction` before the commit, and pass it to plimsoll_fate";

thread_local! {
    /// This thread's last undecided commit, until it has got that fate. A pool may give the thread another connection.
    static OF_THREAD: Cell<Option<WriteTurn>> = const { Cell::new(None) };
}

/// The last commit of a connection, if its fate was unknown when it returned.
#[derive(Default)]
pub(crate) struct UndecidedCommit(Option<WriteTurn>);

impl UndecidedCommit {
    pub(crate) fn note(turn: Option<WriteTurn>) -> UndecidedCommit {
        OF_THREAD.set(turn);
        UndecidedCommit(turn)
    }

    /// Returns the commit, unless the caller may mean another one.
    pub(crate) fn find(&self) -> Result<WriteTurn, String> {
        match (self.0, OF_THREAD.get()) {
            (_, Some(other)) if self.0 != Some(other) => Err(format!(
                "this thread's last undecided commit is '{}', which is not this connection's last commit; {ADVICE}",
                name(other)
            )),
            (own, _) => own.ok_or_else(|| format!("this connection's last commit was not undecided; {ADVICE}")),
        }
    }
}

pub(crate) fn note_resolved(turn: WriteTurn) {
    OF_THREAD.set(OF_THREAD.get().filter(|known| *known != turn));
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
