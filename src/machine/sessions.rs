//! Sessions of clients: a command that was submitted twice is applied once.
//!
//! A client that gets no answer cannot know whether its command is in the log. It submits the command again with the
//! same serial number (Ongaro's dissertation, section 6.3).

use std::collections::BTreeMap;

use crate::types::Index;

/// Maximum number of sessions that are known. The one that was unused for longest is forgotten first, at the same place
/// of the log in every process.
const SESSIONS_MAX: usize = 16_384;

/// The last command of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LastCommand {
    serial: u64,
    index: Index,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Sessions {
    last: BTreeMap<u64, LastCommand>,
    /// The sessions by the index of their last command.
    by_age: BTreeMap<Index, u64>,
}

impl Sessions {
    /// Creates the table from the result of [`Sessions::rows`].
    pub(super) fn from_rows(rows: &[[u64; 3]]) -> Sessions {
        let last = rows.iter().map(|&[session, serial, index]| (session, LastCommand { serial, index: Index(index) }));
        let by_age = rows.iter().map(|&[session, _, index]| (Index(index), session));
        Sessions { last: last.collect(), by_age: by_age.collect() }
    }

    /// Notes a command. Returns false if it was applied before. Commands without a session always count as new.
    pub(super) fn admit(&mut self, session: u64, serial: u64, index: Index) -> bool {
        if session == 0 {
            return true;
        }
        if let Some(last) = self.last.get(&session) {
            if serial <= last.serial {
                return false;
            }
            self.by_age.remove(&last.index);
        }
        self.last.insert(session, LastCommand { serial, index });
        self.by_age.insert(index, session);
        if self.last.len() > SESSIONS_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.last.remove(&oldest);
        }
        true
    }

    /// Forgets the sessions that have no command after this entry.
    pub(super) fn forget_through(&mut self, through: Index) {
        while let Some(oldest) = self.by_age.first_entry().filter(|oldest| *oldest.key() <= through) {
            self.last.remove(&oldest.remove());
        }
    }

    /// Returns session, serial and index of the last command of all.
    pub(super) fn newest(&self) -> Option<(u64, u64, Index)> {
        self.row(*self.by_age.last_key_value()?.1)
    }

    /// Like [`Sessions::newest`], for the session that was unused for longest.
    pub(super) fn oldest(&self) -> Option<(u64, u64, Index)> {
        self.row(*self.by_age.first_key_value()?.1)
    }

    fn row(&self, session: u64) -> Option<(u64, u64, Index)> {
        self.last.get(&session).map(|last| (session, last.serial, last.index))
    }

    /// Returns whether a command has a session, and would change the table.
    pub(super) fn lacks(&self, session: u64, serial: u64) -> bool {
        session != 0 && self.last.get(&session).is_none_or(|last| serial > last.serial)
    }

    /// Returns whether this table may be a later version of `earlier`.
    pub(super) fn may_follow(&self, earlier: &Sessions) -> bool {
        let Some((session, serial, index)) = earlier.newest() else { return true };
        match self.last.get(&session) {
            Some(last) => last.serial >= serial && last.index >= index,
            None => self.last.len() >= SESSIONS_MAX,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.last.len()
    }

    /// Returns session, serial and index of each last command.
    pub(super) fn rows(&self) -> impl Iterator<Item = [u64; 3]> {
        self.last.iter().map(|(session, last)| [*session, last.serial, last.index.0])
    }
}
