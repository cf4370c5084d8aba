//! The *charter* of a shard: its purpose, and its rule for keeping records.
//!
//! Only a shard's leader writes a new version, and every node keeps the newest version that it has heard of.
//! `lane/shard/charter` shows how a version reaches a node before the entries that depend on it.

use core::fmt;

use super::{Index, ShardId, Term};

/// The use of a shard. The first program that needs the shard for itself declares it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Purpose {
    /// No records yet, or only records of clients that do not state their kind.
    #[default]
    Open,
    /// The numbered records of writers.
    Writer,
    /// A state machine, such as a key-value store.
    Machine,
    /// A raw stream of an engine.
    Stream,
    /// A stream of an engine's takeover.
    Takeover,
    /// A partition of a Kafka topic.
    Partition,
    /// The catalog of the Kafka gateway.
    Catalog,
    /// Plain records, such as those of `plimsoll append`.
    Plain,
}

/// The records of a shard that a log may drop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeepRule {
    /// The records that the shard's owner has released.
    #[default]
    Released,
    /// The records that a checkpoint of the engine covers.
    Checkpointed,
    /// The oldest records, whenever the log needs their space.
    Oldest,
}

/// One version of a charter. The greater of two versions counts. Between equal numbers, it keeps more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Charter {
    /// The term of the leader that has written it. 0 in a shard's first charter, which thus replaces no decision.
    pub(crate) term: Term,
    /// 0 until a leader has declared the charter. Until then each node derives its own, in memory.
    pub(crate) revision: u32,
    /// Whether the shard has the rule of `log.reclaim = "saved"`.
    pub(crate) keeps: bool,
    /// Whether a file has changed to "saved", and the files have not agreed since.
    pub(crate) is_disputed: bool,
    pub(crate) purpose: Purpose,
    /// Whether the files said "saved" when they last agreed.
    pub(crate) files_keep: bool,
    /// Whether a takeover's checkpoint has set `keeps` since then.
    pub(crate) has_saved: bool,
    /// Whether a command has set `keeps`. Only another command then lets records go.
    pub(crate) is_pinned: bool,
    /// Whether a machine has claimed the shard after it has found no record of another program there.
    pub(crate) is_sole: bool,
    /// The last entry of an owner that has left the shard.
    pub(crate) given_up: Index,
}

/// The values of `log.reclaim` among a shard's members, as far as a node knows them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StatedFiles {
    pub(crate) any_keeps: bool,
    pub(crate) any_drops: bool,
    /// Whether every member has stated its value.
    pub(crate) is_complete: bool,
}

impl Purpose {
    pub(crate) const ALL: [Purpose; 8] = [
        Purpose::Open,
        Purpose::Writer,
        Purpose::Machine,
        Purpose::Stream,
        Purpose::Takeover,
        Purpose::Partition,
        Purpose::Catalog,
        Purpose::Plain,
    ];

    /// Returns the name in JSON.
    pub fn name(self) -> &'static str {
        ["open", "writer", "machine", "stream", "takeover", "partition", "catalog", "plain"][self as usize]
    }

    /// Returns the text of a refusal: who owns the shard, and how to free it.
    pub fn describe_owner(self, shard: ShardId) -> impl fmt::Display {
        fmt::from_fn(move |f| {
            if self == Purpose::Open {
                return write!(f, "shard {shard} has records of another program");
            }
            write!(f, "shard {shard} is for {self}")?;
            if matches!(self, Purpose::Plain | Purpose::Machine) {
                write!(f, ". If nobody needs its records, `plimsoll charter --shard {shard} --give-up` frees it")?;
            } else if self.is_kafka() {
                write!(
                    f,
                    ". Once no node's kafka.shards reserves it, `plimsoll charter --shard {shard} --give-up` frees it"
                )?;
            }
            Ok(())
        })
    }

    /// Returns the purpose of a Kafka shard in a cluster with this many shards.
    pub(crate) fn of_kafka(shard: ShardId, shards: u32) -> Purpose {
        if shard.0 + 1 == shards { Purpose::Catalog } else { Purpose::Partition }
    }

    pub(crate) fn is_kafka(self) -> bool {
        matches!(self, Purpose::Partition | Purpose::Catalog)
    }

    /// Returns whether the owner releases its records, and an engine has no use for them.
    pub(crate) fn releases_by_itself(self) -> bool {
        matches!(self, Purpose::Plain | Purpose::Machine) || self.is_kafka()
    }
}

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Purpose::Open => "any client",
            Purpose::Writer => "writers, such as `plimsoll append --resume`",
            Purpose::Machine => "a state machine, such as `plimsoll kv`",
            Purpose::Stream => "a raw stream of an engine",
            Purpose::Takeover => "the takeover of an engine",
            Purpose::Partition => "a Kafka topic",
            Purpose::Catalog => "Kafka's catalog",
            Purpose::Plain => "plain records, such as those of `plimsoll append`",
        })
    }
}

impl KeepRule {
    /// Returns the name in JSON.
    pub fn name(self) -> &'static str {
        ["released", "checkpointed", "oldest"][self as usize]
    }
}

impl fmt::Display for KeepRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            KeepRule::Released => "keeps records until they are released",
            KeepRule::Checkpointed => "keeps records until a checkpoint covers them",
            KeepRule::Oldest => "drops the oldest records",
        })
    }
}

impl Charter {
    pub(crate) fn is_declared(&self) -> bool {
        self.revision > 0
    }

    /// Returns whether the shard's rule was lost with the journals. The shard then keeps all that any rule could keep.
    ///
    /// No other charter is disputed although the files have agreed on "saved". Release 0.1.3 takes a lost charter for a
    /// pinned charter.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_disputed && self.files_keep
    }

    /// Returns this charter with a [lost](Charter::is_lost) rule.
    pub(crate) fn lost(self) -> Charter {
        Charter { keeps: true, is_disputed: true, files_keep: true, has_saved: false, is_pinned: true, ..self }
    }

    /// Returns whether a journal must hold the charter. A node derives any other charter again at each start.
    pub(crate) fn is_journaled(&self) -> bool {
        self.is_declared() || self.is_lost()
    }

    /// Returns the charter without the facts that release 0.1.3 cannot decode.
    pub(crate) fn without_sole_owner(self) -> Charter {
        let purpose = if self.purpose == Purpose::Plain { Purpose::Open } else { self.purpose };
        Charter { purpose, is_sole: false, ..self }
    }

    /// Reverses [`Charter::without_sole_owner`].
    pub(crate) fn with_sole_owner(self) -> Charter {
        match self.purpose {
            Purpose::Open => Charter { purpose: Purpose::Plain, ..self },
            Purpose::Machine => Charter { is_sole: true, ..self },
            _ => self,
        }
    }

    /// Returns the shard's rule. [`KeepRule::Checkpointed`] also lets released records go.
    pub(crate) fn rule(&self) -> KeepRule {
        match self.purpose {
            Purpose::Partition | Purpose::Catalog => KeepRule::Released,
            _ if !self.keeps && !self.is_disputed => KeepRule::Oldest,
            Purpose::Plain | Purpose::Machine => KeepRule::Released,
            // The shard may belong to a machine or to Kafka, whose records no checkpoint holds.
            Purpose::Open if self.is_lost() => KeepRule::Released,
            _ => KeepRule::Checkpointed,
        }
    }

    /// Returns the last entry that is certainly no record of an engine.
    pub(crate) fn foreign_through(&self) -> Index {
        if self.purpose.releases_by_itself() { Index(u64::MAX) } else { self.given_up }
    }

    /// Returns the charter that these files ask for. Only a new value in all files replaces the rule, and only a
    /// command replaces a lost rule.
    pub(crate) fn with_files(self, StatedFiles { any_keeps, any_drops, is_complete }: StatedFiles) -> Charter {
        if self.is_lost() {
            return self;
        }
        let is_unanimous = is_complete && any_keeps != any_drops;
        if !self.is_declared() || is_unanimous && any_keeps != self.files_keep {
            let keeps = any_keeps || self.is_pinned;
            return Charter { keeps, files_keep: any_keeps, is_disputed: false, has_saved: false, ..self };
        }
        Charter { is_disputed: !is_unanimous && (self.is_disputed || any_keeps && !self.files_keep), ..self }
    }

    /// Returns this content as the next version, by a leader of `term`.
    pub(crate) fn next_version(self, term: Term) -> Charter {
        let term = if self.is_declared() { term.max(self.term) } else { Term(0) };
        Charter { term, revision: self.revision.saturating_add(1), ..self }
    }

    /// Returns the term, the given-up index, and a word with the revision (from bit 32), the purpose (from bit 8) and
    /// the flags.
    pub(crate) fn encode(&self) -> [u64; 3] {
        let flags = [self.is_sole, self.is_pinned, self.has_saved, self.files_keep, self.is_disputed, self.keeps];
        let flags = flags.into_iter().fold(0, |word, flag| word << 1 | u64::from(flag));
        [self.term.0, self.given_up.0, u64::from(self.revision) << 32 | (self.purpose as u64) << 8 | flags]
    }

    pub(crate) fn decode(words @ [term, given_up, word]: [u64; 3]) -> Option<Charter> {
        let [keeps, is_disputed, files_keep, has_saved, is_pinned, is_sole] =
            core::array::from_fn(|bit| word >> bit & 1 == 1);
        let charter = Charter {
            term: Term(term),
            revision: (word >> 32) as u32,
            keeps,
            is_disputed,
            purpose: *Purpose::ALL.get(usize::from((word >> 8) as u8))?,
            files_keep,
            has_saved,
            is_pinned,
            is_sole,
            given_up: Index(given_up),
        };
        (charter.encode() == words).then_some(charter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Journals and backups store these words.
    #[test]
    fn stored_words_keep_their_owners() {
        let owner = |word: u64| Charter::decode([3, 0, 2 << 32 | word]).map(|it| (it.purpose, it.is_sole));
        assert_eq!(owner(0x205), Some((Purpose::Machine, false)));
        assert_eq!(owner(0x225), Some((Purpose::Machine, true)));
        assert_eq!(owner(0x705), Some((Purpose::Plain, false)));
        assert_eq!(owner(0x805), None);
    }
}
