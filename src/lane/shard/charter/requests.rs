//! A leader's check of each request against the [table](super::table), and the requests that change a charter.

use super::ShardKeeper;
use super::rule::{self, KeepFacts};
use super::table::{self, Ruling, ShardUse};
use crate::types::{Charter, Index, KeepRule, Purpose};
use crate::wire::client::{BusyReason, CharterChange, Outcome};

impl ShardKeeper {
    /// Returns whether [`ShardKeeper::admit`] accepts a use whatever the other facts are. The records of the gateway
    /// and of a remote engine thus need none.
    #[inline]
    pub(crate) fn admits_at_once(&self, usage: ShardUse, expects_takeover: bool) -> bool {
        match usage {
            ShardUse::Gateway => self.held().purpose.is_kafka(),
            ShardUse::Stamp => self.held().purpose == Purpose::Stream && !expects_takeover,
            _ => false,
        }
    }

    /// Looks a use up in the table. Returns new content if the charter must change first. Ask again after that change.
    pub(crate) fn admit(&self, usage: ShardUse, facts: &KeepFacts) -> Result<Option<Charter>, Outcome> {
        let held = self.held();
        let purpose = rule::purpose(held, &self.files, facts);
        if purpose != held.purpose {
            return Ok(Some(Charter { purpose, ..held }));
        }
        let owner = match usage {
            ShardUse::Gateway => held.purpose,
            // The takeover may be about to register the shard.
            ShardUse::Stamp if facts.expects_takeover() => Purpose::Takeover,
            _ => self.in_force().purpose,
        };
        match (table::ruling(owner, usage), usage) {
            (Ruling::Yes, _) => Ok(None),
            (Ruling::No, _) => Err(Outcome::Forbidden),
            (Ruling::Unfit, _) => Err(Outcome::Invalid),
            (Ruling::Takes, ShardUse::Gateway) => Ok(Some(Charter { purpose: self.in_force().purpose, ..held })),
            // Without an engine, the stored state itself declares a machine.
            (Ruling::Own | Ruling::Takes, _) if !facts.serves_engine => Ok(None),
            (Ruling::Own, _) if owner == Purpose::Machine && self.accepts_states(facts) => Ok(None),
            (Ruling::Own, _) => Err(Outcome::Invalid),
            (Ruling::Takes, ShardUse::State) if !self.accepts_states(facts) => Err(Outcome::Invalid),
            (Ruling::Takes, _) if is_needed_by_engine(facts) => Err(Outcome::Invalid),
            (Ruling::Takes, _) if !held.is_declared() => Err(Outcome::Busy(BusyReason::Earlier)),
            (Ruling::Takes, _) => Ok(Some(Charter { purpose: Purpose::Machine, ..held })),
            (Ruling::Left, _) if self.is_reserved_anywhere(facts) => Err(Outcome::Forbidden),
            (Ruling::Left, ShardUse::Release) => Ok(None),
            (Ruling::Left, _) => {
                // Without an engine, the topic's records stay as plain records, which nobody has given up.
                let given_up = if facts.serves_engine { facts.last } else { held.given_up };
                let open = Charter { purpose: Purpose::Open, given_up, ..held };
                let would_drop = facts.serves_engine || open.rule() == KeepRule::Oldest;
                if would_drop && facts.has_records { Err(Outcome::Forbidden) } else { Ok(Some(open)) }
            }
        }
    }

    /// Returns the content that a command asks for, if any, and the last entry to release with it.
    pub(crate) fn plan_change(
        &self,
        change: CharterChange,
        facts: &KeepFacts,
        has_journal: bool,
    ) -> Result<(Option<Charter>, Index), Outcome> {
        let held = self.held();
        let owner = self.in_force().purpose;
        let files_keep = self.files.dropping().intersection(facts.members).is_empty();
        // A command for the rule also ends its loss.
        let stated = if held.is_lost() { Charter { is_disputed: false, files_keep, ..held } } else { held };
        let next = match change {
            CharterChange::Claim if owner == Purpose::Machine => return Ok((None, Index::ZERO)),
            CharterChange::Claim => return Err(Outcome::Accepted),
            _ if !has_journal => return Err(Outcome::Invalid),
            _ if !held.is_declared() => return Err(Outcome::Busy(BusyReason::Earlier)),
            CharterChange::Keep => Charter { keeps: true, is_pinned: true, ..stated },
            // A takeover saves checkpoints only for a log that waits for them.
            CharterChange::DropOldest if held.is_lost() || !owner.is_kafka() && owner != Purpose::Takeover => {
                Charter { keeps: false, is_pinned: false, has_saved: false, ..stated }
            }
            CharterChange::GiveUp if owner == Purpose::Open => held,
            CharterChange::GiveUp if owner.releases_by_itself() && !self.is_reserved_anywhere(facts) => {
                Charter { purpose: Purpose::Open, given_up: facts.last, ..held }
            }
            CharterChange::DropOldest | CharterChange::GiveUp => return Err(Outcome::Invalid),
        };
        // Even an unchanged content gets a version, which outranks the lost commands of earlier leaders.
        Ok((Some(next), if change == CharterChange::GiveUp { next.given_up.min(facts.last) } else { Index::ZERO }))
    }

    /// Returns whether the shard refuses plain records, because a takeover's checkpoint would drop them unsaved.
    pub(crate) fn refuses_plain_records(&self, expects_takeover: bool) -> bool {
        let charter = self.in_force();
        let may_be_checkpointed = charter.is_lost() && charter.purpose == Purpose::Open;
        expects_takeover && (charter.rule() == KeepRule::Checkpointed || may_be_checkpointed)
    }

    /// Returns whether a machine may store its state here, and release its commands. Beside an engine, shard 0
    /// must stay whole for the engine.
    pub(super) fn accepts_states(&self, facts: &KeepFacts) -> bool {
        let is_free = matches!(rule::purpose(self.held(), &self.files, facts), Purpose::Open | Purpose::Machine);
        !facts.serves_engine || is_free && !facts.is_registry
    }

    /// Returns whether a member's file may reserve the shard for Kafka.
    pub(crate) fn is_reserved_anywhere(&self, facts: &KeepFacts) -> bool {
        let is_unsure = self.held().is_declared() && !self.files.has_majority(facts.voters);
        is_unsure || !self.files.reserving.intersection(facts.members).is_empty()
    }
}

/// Returns whether no machine may take the shard, because it is shard 0 and an engine is known. Without bundles, a
/// machine that has begun there may keep the shard.
fn is_needed_by_engine(facts: &KeepFacts) -> bool {
    facts.is_registry && facts.expects_checkpoints() && (facts.has_bundles || !facts.has_records)
}
