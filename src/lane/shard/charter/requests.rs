//! A leader's check of each request against the [table](super::table), and the requests that change a charter.

use super::ShardKeeper;
use super::rule::{self, KeepFacts};
use super::table::{Ruling, ShardOwner, ShardUse};
use crate::types::{Charter, ClusterLevel, Index, KeepRule, Purpose};
use crate::wire::client::{BusyReason, CharterChange, Outcome};

/// The outcome of a record that a new cluster accepts in a moment. The client sends it again.
const NOT_YET: Outcome = Outcome::Busy(BusyReason::Other);

impl ShardKeeper {
    /// Returns whether the shard's owner accepts a record without any condition.
    #[inline]
    pub(crate) fn accepts(&self, record: ShardUse) -> bool {
        self.owner.ruling(record) == Ruling::Yes
    }

    /// Returns whether a shard without an engine accepts a record, and stays without an owner. Records of unmarked
    /// clients may be the commands of a machine, which must not lose its shard.
    #[inline]
    pub(crate) fn stays_open(&self, record: ShardUse, has_records: bool) -> bool {
        self.owner == ShardOwner::Nobody && (record == ShardUse::Unmarked || record == ShardUse::Plain && has_records)
    }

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
    pub(crate) fn admit(&mut self, usage: ShardUse, facts: &KeepFacts) -> Result<Option<Charter>, Outcome> {
        let held = self.held();
        let purpose = rule::purpose(held, &self.files, facts);
        if purpose != held.purpose {
            return Ok(Some(Charter { purpose, ..held }));
        }
        let owner = match usage {
            ShardUse::Gateway => ShardOwner::of(&held),
            // The takeover may be about to register the shard.
            ShardUse::Stamp if facts.expects_takeover() => ShardOwner::Takeover,
            _ => self.owner,
        };
        let is_left_to_engine = facts.serves_engine && owner == ShardOwner::Nobody;
        match owner.ruling(usage) {
            Ruling::No => Err(Outcome::Forbidden),
            Ruling::Unfit => Err(Outcome::Invalid),
            _ if usage == ShardUse::State && !self.accepts_states(facts) => Err(Outcome::Invalid),
            _ if usage.is_release() && is_left_to_engine => Err(Outcome::Invalid),
            Ruling::Yes => Ok(None),
            Ruling::Takes if !facts.serves_engine && self.stays_open(usage, facts.has_records) => Ok(None),
            Ruling::Takes
                if matches!(usage, ShardUse::Plain | ShardUse::Unmarked) && !facts.can_keep_plain_records() =>
            {
                admit_unkept(usage, self.in_force().rule(), facts).map(|()| None)
            }
            Ruling::Takes => {
                let taken = self.take(usage, facts)?;
                Ok(Some(self.defer(taken, facts)))
            }
        }
    }

    /// Returns the charter under the program that makes this use.
    fn take(&self, usage: ShardUse, facts: &KeepFacts) -> Result<Charter, Outcome> {
        let held = self.held();
        let purpose = match usage {
            ShardUse::Gateway => return Ok(Charter { purpose: self.in_force().purpose, ..held }),
            ShardUse::Plain | ShardUse::Unmarked => Purpose::Plain,
            _ if self.owner == ShardOwner::Nobody && is_needed_by_engine(facts) => return Err(Outcome::Invalid),
            _ => Purpose::Machine,
        };
        // A charter without a version stays on this node, so a checkpoint could drop the records of the other nodes.
        if facts.serves_engine && !held.is_declared() {
            return Err(NOT_YET);
        }
        Ok(Charter { purpose, is_sole: usage == ShardUse::SoleClaim, ..held })
    }

    /// Returns the part of new content that the cluster's level allows, and remembers the rest.
    fn defer(&mut self, content: Charter, facts: &KeepFacts) -> Charter {
        if facts.level == ClusterLevel::Own || content == content.without_sole_owner() {
            return content;
        }
        self.deferred = Some((facts.term, content.without_sole_owner().purpose));
        content.without_sole_owner()
    }

    /// Returns the content that a command asks for, if any, and the last entry to release with it.
    pub(crate) fn plan_change(
        &self,
        change: CharterChange,
        facts: &KeepFacts,
        has_journal: bool,
    ) -> Result<(Option<Charter>, Index), Outcome> {
        let held = self.held();
        let owner = self.with_deferred(*self.in_force()).purpose;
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
                Charter { purpose: Purpose::Open, is_sole: false, given_up: facts.last, ..held }
            }
            CharterChange::DropOldest | CharterChange::GiveUp => return Err(Outcome::Invalid),
        };
        // Even an unchanged content gets a version, which outranks the lost commands of earlier leaders.
        Ok((Some(next), if change == CharterChange::GiveUp { next.given_up.min(facts.last) } else { Index::ZERO }))
    }

    /// Returns whether a machine may store its state here, and release its commands. Beside an engine, shard 0
    /// must stay whole for the engine.
    pub(super) fn accepts_states(&self, facts: &KeepFacts) -> bool {
        let is_free = matches!(rule::purpose(self.held(), &self.files, facts), Purpose::Open | Purpose::Machine);
        is_free && self.owner != ShardOwner::Plain && !(facts.serves_engine && facts.is_registry)
    }

    /// Returns whether a member's file may reserve the shard for Kafka.
    fn is_reserved_anywhere(&self, facts: &KeepFacts) -> bool {
        let is_unsure = self.held().is_declared() && !self.files.has_majority(facts.voters);
        is_unsure || !self.files.reserving.intersection(facts.members).is_empty()
    }
}

/// Returns whether no machine may take the shard, because it is shard 0 and an engine is known. Without bundles, a
/// machine that has begun there may keep the shard.
fn is_needed_by_engine(facts: &KeepFacts) -> bool {
    facts.is_registry && facts.expects_checkpoints() && (facts.has_bundles || !facts.has_records)
}

/// Decides on a plain record that no charter can protect.
fn admit_unkept(usage: ShardUse, rule: KeepRule, facts: &KeepFacts) -> Result<(), Outcome> {
    // A program of the last release goes on during the upgrade. Its first record after that takes the shard.
    let is_earlier = usage == ShardUse::Unmarked && facts.level < ClusterLevel::Own && !facts.expects_takeover();
    if is_earlier || rule == KeepRule::Oldest {
        Ok(())
    } else if !facts.is_registry && facts.stated_level == ClusterLevel::Own {
        // A new cluster rises within a few heartbeats.
        Err(NOT_YET)
    } else {
        Err(Outcome::Forbidden)
    }
}
