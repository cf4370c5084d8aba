//! A node's copy of a shard's [`Charter`], and its way between the members. [`rule::decide`] says what may be deleted.
//!
//! Until a peer has shown that it has this node's version, a [`CharterNote`] precedes the shard's messages to it, in
//! the same frame. The peer's journal gets the version before its log gets a later entry. Two facts follow:
//! - No node has an entry or a base without the charter under which a leader has sent it.
//! - A version is as safe as the next entry. Once that commits, every later leader has the version.
//!
//! The notes also state the sender's file. A file alone can only make its own node keep more.
//!
//! A note also follows each sketch with a base. The receiver needs a charter or another node's file to tell whether it
//! may begin with that base, and the shard may have no leader until it has done so.
//!
//! [`recall`] has the rule for a node that has lost its journal.

mod recall;
pub(super) mod releases;
mod requests;
pub(super) mod rule;
pub(in crate::lane) mod table;

use self::recall::CharterWitnesses;
use self::rule::{KeepFacts, MemberFiles, ShardCharters};
use self::table::ShardOwner;
use crate::types::{Charter, ClusterLevel, KeepRule, NodeId, NodeSet, Purpose, ShardId, Term};
use crate::wire::charter::CharterNote;
use crate::wire::client::{HealthReport, Symptom};

/// Owns a shard's charter, and knows which peers have it. The shard stores each new version, and enforces the rule.
#[derive(Default)]
pub(crate) struct ShardKeeper {
    charters: ShardCharters,
    /// The owner under the charter in force, including a deferred owner.
    owner: ShardOwner,
    /// This leader's term, and the purpose under which a program has taken the shard for itself alone. The charter
    /// says so only at the cluster's new level, which a new cluster reaches soon after its first records.
    deferred: Option<(Term, Purpose)>,
    files: MemberFiles,
    witnesses: CharterWitnesses,
    /// The peers that have the held charter.
    informed: NodeSet,
    /// The informed peers that wait for no answer.
    settled: NodeSet,
}

impl ShardKeeper {
    /// Returns the newest version that this node knows.
    pub(super) fn held(&self) -> Charter {
        self.charters.held
    }

    /// Returns the charter by which this node drops entries.
    #[inline]
    pub(crate) fn in_force(&self) -> &Charter {
        &self.charters.in_force
    }

    /// Returns whether this node has lost the charter with its journal, and has no version since.
    pub(crate) fn awaits_charter(&self) -> bool {
        self.held().is_lost() && !self.held().is_declared()
    }

    /// Takes the stored charter, and the settings of this node's file. A review must follow.
    pub(super) fn load(&mut self, stored: Charter, own: NodeId, file_keeps: bool, file_reserves: bool) {
        self.charters.held = stored;
        self.files.note(own, file_keeps, file_reserves);
    }

    /// Takes a peer's note. Returns whether it has a newer version. A review must follow.
    pub(super) fn on_note(&mut self, from: NodeId, note: CharterNote) -> bool {
        if self.awaits_charter() {
            self.witnesses.note(from, note.charter);
        }
        let is_newer = note.charter.is_declared() && note.charter > self.held() && !self.awaits_charter();
        if is_newer {
            self.hold(ShardCharters { held: note.charter, ..self.charters });
        }
        let is_informed = note.charter == self.held() || !self.held().is_declared();
        self.informed = rule::with(self.informed, from, is_informed);
        self.settled = rule::with(self.settled, from, is_informed && !note.wants_answer);
        self.files.note(from, note.file_keeps, note.file_reserves);
        is_newer
    }

    /// Brings the charter up to date with the files and the shard's use. Returns whether the held charter has changed.
    pub(super) fn review(&mut self, facts: &KeepFacts, is_saved: impl FnOnce() -> bool) -> bool {
        let held = if self.awaits_charter() { self.witnesses.recall(self.held(), facts) } else { self.held() };
        self.deferred = self.deferred.filter(|&(term, _)| facts.leads && term == facts.term);
        let whole = self.with_deferred(held);
        let is_due = facts.level == ClusterLevel::Own && whole != held;
        let held = if is_due { rule::amended(whole, facts) } else { held };
        self.hold(rule::decide(held, &self.files, facts, is_saved))
    }

    /// As leader, writes the next version. Before the first version, changes the derived charter instead.
    pub(super) fn amend(&mut self, content: Charter, facts: &KeepFacts) {
        if content.given_up != self.held().given_up {
            self.deferred = None;
        }
        self.hold(ShardCharters::of(rule::amended(content, facts), &self.files, facts));
    }

    /// Adds the deferred owner to a charter.
    fn with_deferred(&self, charter: Charter) -> Charter {
        let is_deferred = self.deferred.is_some_and(|(_, purpose)| purpose == charter.purpose);
        if is_deferred { charter.with_sole_owner() } else { charter }
    }

    fn hold(&mut self, next: ShardCharters) -> bool {
        let before = core::mem::replace(&mut self.charters, next).held;
        self.owner = ShardOwner::of(&self.with_deferred(next.in_force));
        let is_later = (next.held.term, next.held.revision) >= (before.term, before.revision);
        assert!(is_later, "a charter goes back from {before:?} to {:?}", next.held);
        if next.held != before && next.held.is_declared() {
            self.informed = NodeSet::default();
            self.settled = NodeSet::default();
        }
        next.held != before
    }

    /// Forgets a peer that has connected. It may have another file now, or an older charter.
    pub(crate) fn forget(&mut self, peer: NodeId) {
        self.informed = self.informed.without(peer);
        self.settled = self.settled.without(peer);
        self.files.forget(peer);
    }

    /// Returns whether a note must precede the next message to a peer.
    #[inline]
    pub(super) fn owes_note(&self, to: NodeId) -> bool {
        !self.settled.contains(to)
    }

    /// Returns the note that this node owes a peer, and counts it as sent.
    #[cold]
    pub(super) fn tell(&mut self, shard: ShardId, [own, to]: [NodeId; 2]) -> CharterNote {
        let note = self.note(shard, [own, to]);
        self.settled = rule::with(self.settled, to, !note.wants_answer);
        note
    }

    /// Returns this node's note for a peer.
    pub(crate) fn note(&self, shard: ShardId, [own, to]: [NodeId; 2]) -> CharterNote {
        let wants_answer = !self.informed.contains(to);
        let [file_keeps, file_reserves] = [self.files.keeping, self.files.reserving].map(|nodes| nodes.contains(own));
        CharterNote { shard, charter: self.held(), wants_answer, file_keeps, file_reserves }
    }

    /// Returns whether a state machine owns the shard.
    pub(crate) fn is_for_machine(&self) -> bool {
        self.in_force().purpose == Purpose::Machine
    }

    /// Returns whether the shard is no engine's to use.
    pub(crate) fn is_taken(&self) -> bool {
        self.in_force().purpose.releases_by_itself()
    }

    pub(crate) fn drops_oldest(&self) -> bool {
        self.in_force().rule() == KeepRule::Oldest
    }

    /// Returns whether the log drops the oldest records until a takeover has saved a checkpoint.
    pub(crate) fn awaits_first_save(&self) -> bool {
        self.drops_oldest() && !self.in_force().has_saved
    }

    pub(super) fn report(&self, facts: &KeepFacts, report: &mut HealthReport) {
        let ShardCharters { held, in_force } = self.charters;
        let rule = if facts.last_state_part.is_some() { KeepRule::Released } else { in_force.rule() };
        report.note_charter(self.with_deferred(held));
        report.note(Symptom::HasRecords, facts.has_records);
        report.note(Symptom::DropsOldest, rule == KeepRule::Oldest);
        report.note(Symptom::DropsCheckpointed, rule == KeepRule::Checkpointed && facts.serves_engine);
        report.note(Symptom::ExpectsCheckpoints, facts.expects_checkpoints());
        // Raw streams hold no lease, and no engine can lead if a machine or Kafka has shard 0.
        let is_for_takeover = matches!(in_force.purpose, Purpose::Open | Purpose::Takeover) || facts.has_bundles;
        let awaits_engine = facts.is_registry && facts.serves_engine && !facts.has_takeover;
        report.note(Symptom::AwaitsTakeover, awaits_engine && is_for_takeover);
        report.note(Symptom::AcceptsStates, self.accepts_states(facts));
        report.note(Symptom::CharterLost, held.is_lost());
        if facts.leads && !held.is_lost() {
            let other = if held.files_keep { self.files.dropping() } else { self.files.keeping };
            let other = other.intersection(facts.members);
            let absent = facts.members.difference(report.connected).without(facts.node);
            report.other_reclaim = if other.is_empty() && held.is_disputed { absent } else { other };
        }
    }
}
