//! Finds diverged tables: chooses the stamps at which all engines take a digest, and judges the own digest.
//!
//! Any engine that has caught up may begin a *round*, and the nodes spread the greatest round. Its stamp lies as far
//! ahead as the watermark has just moved in the time that the news needs, so an idle cluster compares where it stands.
//! An engine that has missed the stamp begins another round. The log holds nothing of this, and a lost message only
//! delays a comparison.
//!
//! A copy of wrong tables would count as a second vote. So a comparison precedes each checkpoint, and the node
//! withholds the checkpoints of tables that have differed.

use core::time::Duration;

use super::options::LeadershipOptions;
use crate::types::{NodeSet, Stamp, TableDigest, Time, Timestamp};
use crate::watermark::hints::TableStanding;
use crate::wire::client::LeaseAnswer;
use crate::wire::engine::{DigestRound, RoundDigest};

/// The time in which all engines learn of a round, in renewals of their leases.
const NOTICE_RENEWALS: u32 = 5;

/// That time doubles with each round that ends early without a comparison, at most this many times.
const DOUBLINGS_MAX: u32 = 3;

/// An engine's part in the comparisons.
#[derive(Debug, Default)]
pub(crate) struct TableAudit {
    /// The greatest round that the engine knows.
    pub(super) round: DigestRound,
    /// The stamp of that round, until the engine was asked for its digest.
    pub(super) due: Option<Stamp>,
    /// The last digest of the present tables.
    pub(super) own: RoundDigest,
    /// Whether the engine supplies no digests.
    pub(super) is_off: bool,
    was_asked: bool,
    /// The error of a digest, until it is logged.
    pub(super) failure: Option<String>,
    /// Whether the last digest has failed.
    pub(super) has_failed: bool,
    pub(crate) standing: TableStanding,
    /// The standing on the node's disk.
    pub(crate) stored: TableStanding,
    /// Whether another engine that has caught up could compare its digest.
    pub(crate) has_partner: bool,
    /// While a checkpoint waits for a comparison: the round of the last digest before, and the end of the wait.
    pub(crate) before_save: Option<(DigestRound, Time)>,
    /// The peers whose digest was different in their last common round, unless they are known to have diverged.
    pub(crate) differing: NodeSet,
    diverged_peers: NodeSet,
    /// Whether the node's newest checkpoint may hold diverged tables, which the engine's tables should replace.
    pub(super) owes_checkpoint: bool,
    /// The last round with a comparison, and its time.
    pub(crate) compared: Option<(DigestRound, Time)>,
}

/// Decides when an engine begins a round.
#[derive(Debug, Default)]
pub(super) struct RoundClock {
    /// The audit's round, whether a digest was due, and since when both have held.
    seen: (DigestRound, bool),
    since: Time,
    doublings: u32,
    /// An earlier time and its watermark, while the engine wants another round.
    sample: Option<(Time, Stamp)>,
}

impl TableAudit {
    /// Takes the standing that an earlier process has stored.
    pub(crate) fn restore(&mut self, standing: TableStanding) {
        self.standing = standing;
        self.stored = standing;
    }

    /// Returns the standing if the node's disk has another.
    pub(crate) fn unstored(&self) -> Option<TableStanding> {
        (self.standing != self.stored).then_some(self.standing)
    }

    pub(crate) fn has_diverged(&self) -> bool {
        self.standing == TableStanding::Diverged
    }

    /// Whether the tables differ from other tables, and no majority says which are right.
    pub(crate) fn is_disputed(&self) -> bool {
        !self.has_diverged() && (self.standing == TableStanding::Doubted || !self.differing.is_empty())
    }

    /// Returns whether a due checkpoint may begin. Otherwise waits for a new comparison, at most for `patience`.
    /// `is_held_back`: no comparison can come before that checkpoint.
    pub(super) fn clears_save(&mut self, now: Time, patience: Duration, is_held_back: bool) -> bool {
        let (before, until) = *self.before_save.get_or_insert((self.own.round, now.plus(patience)));
        let is_compared = self.compared.is_some_and(|(round, _)| round > before);
        let is_needless = self.is_off || self.has_failed || !self.has_partner || self.standing != TableStanding::Sound;
        now >= until || (is_compared || is_needless || is_held_back) && self.unstored().is_none()
    }

    /// Returns true once, unless it is known whether the engine supplies digests.
    pub(super) fn take_first_question(&mut self) -> bool {
        !core::mem::replace(&mut self.was_asked, true)
    }

    fn adopt(&mut self, round: DigestRound) {
        if round > self.round && !self.is_off {
            self.round = round;
            self.due = Some(round.stamp());
        }
    }

    /// Takes the engine's answer for a round.
    pub(super) fn on_digest(&mut self, round: DigestRound, answer: std::io::Result<Option<TableDigest>>) {
        self.was_asked = true;
        self.has_failed = answer.as_ref().is_err_and(|error| error.kind() != std::io::ErrorKind::WouldBlock);
        match answer {
            Ok(Some(TableDigest { version, value })) => {
                self.own = RoundDigest { round, version: version.into(), value }
            }
            Ok(None) => {
                self.is_off = true;
                self.round = DigestRound::default();
                self.own = RoundDigest::default();
            }
            Err(error) => self.failure = self.has_failed.then(|| error.to_string()),
        }
        if self.has_failed {
            // No checkpoint is to wait for this engine.
            self.own = RoundDigest::default();
        }
        self.due.take_if(|_| round == self.round || self.is_off);
    }

    /// Forgets the digest of tables that a load replaces.
    pub(super) fn on_load(&mut self) {
        self.own = RoundDigest::default();
        self.differing = NodeSet::default();
        self.compared = None;
        self.due = (self.round.exists() && !self.is_off).then(|| self.round.stamp());
    }

    /// Takes the node's news about the other engines.
    pub(super) fn on_answer(&mut self, now: Time, options: &LeadershipOptions, answer: &LeaseAnswer) {
        if options.digest_every.is_some() {
            self.adopt(answer.round);
        }
        let known = core::mem::replace(&mut self.diverged_peers, answer.diverged.without(options.node));
        self.owes_checkpoint |= !self.diverged_peers.difference(known).is_empty();
        let tally = &answer.digests;
        if tally.own != self.own {
            return;
        }
        let caught_up = answer.engines.ready.union(answer.engines.leading).without(options.node);
        let candidates = tally.comparable.union(tally.newcomers);
        let partners = if self.own.round.exists() { caught_up.intersection(candidates) } else { caught_up };
        self.has_partner = self.round.exists() && answer.round.exists() && !partners.is_empty();
        self.differing = self.differing.intersection(tally.comparable).difference(tally.equal).union(tally.different);
        let is_compared = !tally.equal.union(tally.different).is_empty();
        if is_compared && self.compared.is_none_or(|(round, _)| round != self.own.round) {
            self.compared = Some((self.own.round, now));
        }
        let had_diverged = self.has_diverged();
        self.standing = match tally.is_outvoted() {
            Some(true) => TableStanding::Diverged,
            None if had_diverged || !is_compared => self.standing,
            None if tally.equal.is_empty() => TableStanding::Doubted,
            _ => TableStanding::Sound,
        };
        self.owes_checkpoint |= had_diverged && !self.has_diverged();
    }
}

impl RoundClock {
    /// Begins a round if one is due. `applied` is `None` unless the engine has caught up.
    pub(super) fn step(
        &mut self,
        now: Time,
        options: &LeadershipOptions,
        audit: &mut TableAudit,
        applied: Option<Stamp>,
        watermark: Stamp,
    ) {
        let Some(every) = options.digest_every.filter(|_| !audit.is_off) else { return };
        self.observe(now, every, audit);
        let notice = (NOTICE_RENEWALS << self.doublings) * options.long_pause();
        let watermark = watermark.max(applied.unwrap_or_default());
        let pause = match audit.due {
            Some(stamp) if applied > Some(stamp) => Duration::ZERO,
            // The load has fallen since the round began.
            Some(stamp) if watermark < stamp => 2 * notice,
            None if audit.before_save.is_some_and(|(before, _)| before == audit.own.round) => Duration::ZERO,
            _ if audit.round.exists() => every,
            _ => Duration::ZERO,
        };
        if applied.is_none() || now.since(self.since) < pause {
            self.sample = None;
            return;
        }
        self.sample.take_if(|(_, earlier)| earlier.epoch != watermark.epoch);
        let (sampled_at, earlier) = *self.sample.get_or_insert((now, watermark));
        if now.since(sampled_at) >= notice {
            let ahead = watermark.timestamp.0.saturating_add(watermark.timestamp.0.saturating_sub(earlier.timestamp.0));
            audit.adopt(audit.round.next(Stamp::new(watermark.epoch, Timestamp(ahead))));
        }
    }

    /// Restarts the pause with each round, and again after the own digest.
    fn observe(&mut self, now: Time, every: Duration, audit: &TableAudit) {
        let before = core::mem::replace(&mut self.seen, (audit.round, audit.due.is_some()));
        if before.0 != audit.round {
            let is_compared = audit.compared.is_some_and(|(round, _)| round == before.0);
            let is_early = before.0.exists() && !is_compared && now.since(self.since) < every / 2;
            self.doublings = if is_early { DOUBLINGS_MAX.min(self.doublings + 1) } else { 0 };
        }
        if before != self.seen {
            self.since = now;
            self.sample = None;
        }
    }
}
