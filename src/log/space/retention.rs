//! The entries that a shard still needs.

use crate::log::space::states::BegunStates;
use crate::types::{Charter, Index, KeepRule, Purpose};

/// Which entries a log may drop. All of them must be committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "node", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "lowercase"))]
pub enum Reclaim {
    /// The entries that the cluster has released, or that a checkpoint on this node's disk covers.
    #[default]
    Saved,
    /// All committed entries, except a state machine's stored state and the commands after it.
    Oldest,
}

/// The facts about a shard that decide which of its entries a node may drop.
#[derive(Clone, Debug, Default)]
pub(in crate::log) struct ShardRetention {
    /// The last index that the cluster has released.
    pub(in crate::log) released: Index,
    /// The last entry with data, or a later one. Empty entries of leaders and releases need no release.
    pub(in crate::log) last_data: Index,
    /// A committed entry with data that the log may not have received yet.
    pub(in crate::log) expected_data: Index,
    /// The last part of a state machine's stored state, or a later entry.
    pub(in crate::log) last_state: Index,
    pub(in crate::log) begun: BegunStates,
    /// The last committed index that the lane has finished with.
    applied: Index,
    /// The last index that a checkpoint of this node covers.
    saved: Index,
    pub(in crate::log) charter: Charter,
    rule: KeepRule,
    droppable: Index,
}

/// News about a shard that may change which entries it needs.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) enum RetentionEvent {
    /// The entries up to this index are committed, and the lane has finished with them.
    Applied(Index),
    /// The cluster has released the entries up to this committed index.
    Released(Index),
    /// A checkpoint on this node's disk covers the entries up to this committed index, and no later entry.
    Saved(Index),
    /// This rule holds for all entries that the log still has.
    Rule(KeepRule),
}

impl ShardRetention {
    /// Computes the last entry that the node may drop. No other code changes that index. `before` is the entry after
    /// which the shard's log begins.
    pub(in crate::log) fn update(&mut self, event: RetentionEvent, before: Index) {
        match event {
            RetentionEvent::Applied(index) => self.applied = self.applied.max(index),
            RetentionEvent::Released(through) => {
                if through > self.released {
                    self.released = through;
                    self.begun.forget();
                }
                self.droppable = self.droppable.max(through);
            }
            RetentionEvent::Saved(through) if self.rule != KeepRule::Checkpointed => self.saved = through,
            RetentionEvent::Saved(through) => {
                // A checkpoint was deleted, so the log keeps what it still holds.
                if through < self.saved {
                    self.droppable = self.released;
                }
                self.saved = through;
                self.droppable = self.droppable.max(through);
            }
            RetentionEvent::Rule(rule) => self.set_rule(rule),
        }
        let is_disposable = self.drops_oldest(before);
        let has_no_data = self.last_data.max(self.expected_data) <= self.droppable.max(before);
        let unneeded = if is_disposable || has_no_data { self.applied } else { self.released.min(self.applied) };
        self.droppable = self.droppable.max(unneeded);
    }

    fn set_rule(&mut self, rule: KeepRule) {
        self.rule = rule;
        let saved = if rule == KeepRule::Checkpointed { self.saved } else { Index::ZERO };
        self.droppable = self.droppable.min(self.released).max(saved);
    }

    pub(in crate::log) fn rule(&self) -> KeepRule {
        self.rule
    }

    /// Returns whether the entries that may be dropped have no readers.
    pub(in crate::log) fn drops_only_unwanted(&self) -> bool {
        let has_no_readers = matches!(self.charter.purpose, Purpose::Plain | Purpose::Machine);
        self.rule == KeepRule::Checkpointed || self.needs_release() && has_no_readers
    }

    /// Returns whether each entry may go once it is committed. A stored state stays under every rule.
    pub(in crate::log) fn drops_oldest(&self, before: Index) -> bool {
        self.rule == KeepRule::Oldest && !self.holds_state(before)
    }

    /// Returns the last entry that the node may drop.
    pub(in crate::log) fn droppable(&self) -> Index {
        self.droppable
    }

    /// Returns the last committed entry that the lane has finished with.
    pub(in crate::log) fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the last entry that a checkpoint of this node covers.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(in crate::log) fn saved(&self) -> Index {
        self.saved
    }

    /// Returns whether only a release lets this node drop entries.
    pub(in crate::log) fn needs_release(&self) -> bool {
        self.rule == KeepRule::Released
    }

    /// Returns whether the log holds a part of a stored state that is not released.
    pub(in crate::log) fn holds_state(&self, before: Index) -> bool {
        self.last_state > self.released.max(before)
    }

    /// Forgets the entries after `last`.
    pub(in crate::log) fn truncate_after(&mut self, last: Index) {
        if self.last_state > last {
            self.last_state = last;
            self.begun.forget();
        }
        self.last_data = self.last_data.min(last);
    }

    /// Returns the room that records must leave for the next state of the shard's machine. The shard needs entries of
    /// `needed_bytes`, in a log of `total_bytes`.
    ///
    /// The next state is at most as long as the last state and the commands after it. Half as much again is for the
    /// deletions before that state, and for padding. A begun state has taken its room already.
    pub(in crate::log) fn state_room_bytes(&self, needed_bytes: u64, total_bytes: u64) -> u64 {
        let content_bytes = needed_bytes.saturating_sub(self.begun.written_bytes);
        // Such a state never fits beside its commands. Room for it would only stop the other shards.
        if content_bytes > total_bytes / 2 {
            return 0;
        }
        (content_bytes + content_bytes / 2).saturating_sub(self.begun.written_bytes)
    }
}
