//! The state of the engine beside a node, and the frame with which nodes tell each other about their engines.
//!
//! ```text
//! row  0 kind   u64  1 note, 2 ask for a read index, 3 answer
//!      8 first  u64  1: the note; 2, 3: the token of the engine's round
//!     16 second u64  1: a number that changes with the sender's newest checkpoint; 2: the sender's term;
//!                    3: the read index, 0 if the sender has none
//!     24 shard  u64  2: the stream
//!     32 progress    1: the 16 bytes of `EngineProgress`
//!     48 crc    u64  CRC32C of the body
//!
//! body               1: an `EngineCard` without its last zeros
//!
//! note bits 0 to 7   0 absent, 1 loading, 2 behind, 3 ready, 4 leading
//!      bits 8 to 13, and 24 to 31: the flags of `EngineNote`, in their order; readers ignore other bits
//! ```

mod digests;
mod figures;
mod proof;

use bytemuck::{Pod, Zeroable};

pub(crate) use self::digests::{DigestRound, DigestTally, RoundDigest};
#[cfg(feature = "client")]
pub(crate) use self::figures::ADDRESS_BYTES_MAX;
pub(crate) use self::figures::{AdvertisedAddress, EngineDetails, EngineFigures, ReportedTime, UnfinishedApply};
pub(crate) use self::proof::{ProofStage, ProofSurvey};
use super::DecodeError;
use super::frame::{self, FrameKind, check_position};
use crate::types::{Epoch, Index, NodeId, NodeSet, ShardId, SharedBytes, Stamp, Term, Timestamp, crc32c};

/// The bits of the flags in a note.
const FLAG_BITS: [u32; 14] = [8, 9, 10, 11, 12, 13, 24, 25, 26, 27, 28, 29, 30, 31];

/// The state of the engine beside a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum EngineState {
    /// No takeover holds a lease at the node.
    #[default]
    Absent = 0,
    /// The engine loads its tables, or waits for a checkpoint.
    Loading = 1,
    /// The engine lacks records that have been safe for a while, a callback hangs, or its tables have diverged.
    Behind = 2,
    /// The engine has caught up.
    Ready = 3,
    /// The engine accepts transactions.
    Leading = 4,
}

/// An engine's statement about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineNote {
    pub(crate) state: EngineState,
    pub(crate) may_lead: bool,
    /// The program has requested the lead.
    pub(crate) wants_lead: bool,
    /// The engine saves a checkpoint when its log needs one.
    pub(crate) saves: bool,
    /// The engine waits for its turn to save.
    pub(crate) awaits_turn: bool,
    /// The engine saves, and applies no records meanwhile.
    pub(crate) is_saving: bool,
    /// The engine leaves checkpoints to other engines, so its node must fetch them.
    pub(crate) wants_copy: bool,
    /// The engine has lagged a moment ago.
    pub(crate) has_lagged: bool,
    /// The engine leads, and has lagged for so long that it should yield.
    pub(crate) is_crawling: bool,
    /// The engine leads, and delays submits for a spare engine.
    pub(crate) is_braking: bool,
    /// A lane with streams is full, slow or damaged. The node adds this flag.
    pub(crate) has_impaired_lane: bool,
    /// The engine's tables differ from the tables of a majority.
    pub(crate) has_diverged: bool,
    /// The engine's tables differ from other tables, and neither are known to have diverged.
    pub(crate) is_disputed: bool,
    /// The engine has a tenure, but does not serve yet or any more.
    pub(crate) is_changing_over: bool,
    /// The engine's last digest has failed.
    pub(crate) fails_digests: bool,
}

/// An engine's statement to the other engines, beyond its note.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct EngineCard {
    pub(crate) round: DigestRound,
    pub(crate) digest: RoundDigest,
    pub(crate) address: AdvertisedAddress,
    /// The number of its [`ProofStage`].
    pub(crate) proof: u64,
    /// 1 if the engine has made a mark. The node adds that, too.
    pub(crate) has_marked: u64,
    /// 1 if the engine saves checkpoints on request, its tables are sound, and its last attempt has not failed.
    pub(crate) is_source: u64,
    /// The node adds its [`fetched_bytes`](crate::watermark::hints::EngineHints::fetched_bytes).
    pub(crate) fetched_bytes: u64,
    /// The node adds 1 if it leads a shard in which a peer that fetches lags far behind.
    pub(crate) has_laggard: u64,
}

/// A node's knowledge about marks. A node of 0.1.3 sends zeros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct MarkSurvey {
    /// The nodes that need a newer checkpoint than any peer has. Empty unless some engine has made a mark, because
    /// engines without marks keep their checkpoints recent.
    pub(crate) asking: NodeSet,
    /// The other engines that could save for them.
    pub(crate) sources: NodeSet,
    /// 1 if the own node counts a mark, and its newest checkpoint is damaged.
    pub(crate) has_damage: u64,
    /// 1 if the cluster has other voters, has had a checkpoint, and drops nothing without one.
    pub(crate) is_allowed: u64,
}

impl MarkSurvey {
    pub(crate) fn allows_marks(&self) -> bool {
        self.is_allowed == 1
    }
}

/// Returns the bytes of a structure without its last words of zeros.
pub(crate) fn trimmed<T: Pod>(fields: &T) -> &[u8] {
    let mut bytes = bytemuck::bytes_of(fields);
    while let Some(rest) = bytes.strip_suffix(&[0; 8]) {
        bytes = rest;
    }
    bytes
}

/// Decodes a structure. Missing fields are zero, and the further fields of a later release are ignored.
pub(crate) fn padded<T: Pod>(body: SharedBytes<'_>) -> T {
    let mut fields = T::zeroed();
    let known = body.split_at_checked(size_of::<T>()).map_or(body, |(known, _)| known);
    known.copy_to(&mut bytemuck::bytes_of_mut(&mut fields)[..known.len()]);
    fields
}

/// The place and the speed of an engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct EngineProgress {
    timestamp: u64,
    epoch: u32,
    /// The time for one record while records wait. 0 if the engine loads, saves or hangs, or does not tell.
    pub(crate) record_ns: u32,
}

impl EngineProgress {
    pub(crate) fn new(stamp: Stamp, record_ns: u32) -> EngineProgress {
        EngineProgress { timestamp: stamp.timestamp.0, epoch: stamp.epoch.0, record_ns }
    }

    /// The engine has got the safe records up to this stamp. It need not have flushed them.
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp::new(Epoch(self.epoch), Timestamp(self.timestamp))
    }
}

/// A node's knowledge of all engines. The engine of a node in none of the first four sets is absent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct EngineSurvey {
    pub(crate) loading: NodeSet,
    pub(crate) behind: NodeSet,
    pub(crate) ready: NodeSet,
    pub(crate) leading: NodeSet,
    /// Voters whose engine has caught up and may lead.
    pub(crate) eligible: NodeSet,
    /// Keeps the later fields in their places.
    reserved: u64,
    pub(crate) savers: NodeSet,
    pub(crate) awaiting_turn: NodeSet,
    pub(crate) saving: NodeSet,
}

/// The content of the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "a lane must not allocate for a note")]
pub(crate) enum EngineMessage {
    Note {
        note: EngineNote,
        checkpoint: u64,
        progress: EngineProgress,
        card: EngineCard,
    },
    /// A follower requests a read index of a stream for its engine.
    Ask {
        shard: ShardId,
        token: u64,
        term: Term,
    },
    Answer {
        token: u64,
        index: Option<Index>,
    },
}

impl EngineState {
    /// All states, in the order of their numbers on the wire.
    pub(crate) const ALL: [EngineState; 5] =
        [EngineState::Absent, EngineState::Loading, EngineState::Behind, EngineState::Ready, EngineState::Leading];

    /// Returns the name in `plimsoll status`, in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            EngineState::Absent => "absent",
            EngineState::Loading => "loading",
            EngineState::Behind => "behind",
            EngineState::Ready => "ready",
            EngineState::Leading => "leading",
        }
    }
}

impl EngineNote {
    /// Whether the engine has caught up and may lead.
    pub(crate) fn is_eligible(&self) -> bool {
        self.may_lead && self.state >= EngineState::Ready
    }

    /// Returns each flag with the number of its bit.
    fn flags(&mut self) -> impl Iterator<Item = (u32, &mut bool)> {
        FLAG_BITS.into_iter().zip([
            &mut self.may_lead,
            &mut self.wants_lead,
            &mut self.saves,
            &mut self.awaits_turn,
            &mut self.is_saving,
            &mut self.wants_copy,
            &mut self.has_lagged,
            &mut self.is_crawling,
            &mut self.is_braking,
            &mut self.has_impaired_lane,
            &mut self.has_diverged,
            &mut self.is_disputed,
            &mut self.is_changing_over,
            &mut self.fails_digests,
        ])
    }

    pub(crate) fn to_word(mut self) -> u64 {
        let state = self.state as u64;
        self.flags().fold(state, |word, (bit, flag)| word | u64::from(*flag) << bit)
    }

    pub(crate) fn from_word(word: u64) -> Result<EngineNote, DecodeError> {
        let state = *EngineState::ALL.get(usize::from(word as u8)).ok_or(DecodeError::Field("state"))?;
        let mut note = EngineNote { state, ..EngineNote::default() };
        for (bit, flag) in note.flags() {
            *flag = word >> bit & 1 == 1;
        }
        Ok(note)
    }
}

impl EngineSurvey {
    /// Adds the engine of a node.
    pub(crate) fn add(&mut self, node: NodeId, note: &EngineNote, is_voter: bool) {
        for (set, belongs) in [
            (&mut self.loading, note.state == EngineState::Loading),
            (&mut self.behind, note.state == EngineState::Behind),
            (&mut self.ready, note.state == EngineState::Ready),
            (&mut self.leading, note.state == EngineState::Leading),
            (&mut self.eligible, is_voter && note.is_eligible()),
            (&mut self.savers, note.saves),
            (&mut self.awaiting_turn, note.awaits_turn),
            (&mut self.saving, note.is_saving),
        ] {
            if belongs {
                set.insert(node);
            }
        }
    }

    /// Returns the state of a node's engine.
    pub(crate) fn state_of(&self, node: NodeId) -> EngineState {
        let sets = [self.loading, self.behind, self.ready, self.leading];
        sets.iter().position(|set| set.contains(node)).map_or(EngineState::Absent, |at| EngineState::ALL[at + 1])
    }
}

impl EngineMessage {
    /// Returns the bytes that follow [`EngineMessage::encode`] in the frame.
    pub(crate) fn body(&self) -> &[u8] {
        if let EngineMessage::Note { card, .. } = self { trimmed(card) } else { &[] }
    }

    /// Encodes the frame up to its body.
    pub(crate) fn encode(&self) -> [u8; 96] {
        let row = match *self {
            EngineMessage::Note { note, checkpoint, progress, .. } => {
                [[1, note.to_word()], [checkpoint, 0], bytemuck::cast(progress), [crc32c(self.body()).into(), 0]]
            }
            EngineMessage::Ask { shard, token, term } => [[2, token], [term.0, shard.0.into()], [0; 2], [0; 2]],
            EngineMessage::Answer { token, index } => [[3, token], [index.unwrap_or_default().0, 0], [0; 2], [0; 2]],
        };
        frame::encode_head(FrameKind::Engine, &bytemuck::cast(row), self.body().len())
    }

    /// Decodes a whole frame.
    pub(crate) fn decode(frame: &[u8]) -> Result<EngineMessage, DecodeError> {
        let (table, body) = frame::decode_kind(FrameKind::Engine, frame)?;
        let [row] = table else { return Err(DecodeError::Field("count")) };
        let [[kind, first], [second, shard], progress, [crc, reserved]]: [[u64; 2]; 4] =
            bytemuck::pod_read_unaligned(row);
        if reserved != 0 || ((progress != [0; 2] || !body.is_empty()) && kind != 1) || (shard != 0 && kind != 2) {
            return Err(DecodeError::Field("reserved"));
        }
        if crc != u64::from(crc32c(body)) {
            return Err(DecodeError::Checksum);
        }
        if kind == 1 {
            let note = EngineNote::from_word(first)?;
            let progress = bytemuck::cast(progress);
            return Ok(EngineMessage::Note { note, checkpoint: second, progress, card: padded(body.into()) });
        }
        let token = check_position("token", first)?;
        let position = check_position("position", second)?;
        let shard = frame::check_shard(shard.try_into().unwrap_or(u32::MAX))?;
        match kind {
            2 => Ok(EngineMessage::Ask { shard, token, term: Term(position) }),
            3 => Ok(EngineMessage::Answer { token, index: (position > 0).then_some(Index(position)) }),
            _ => Err(DecodeError::Field("kind")),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip() {
        let notes = FLAG_BITS.into_iter().zip(EngineState::ALL.into_iter().cycle()).map(|(bit, state)| {
            let word = 1 << bit | state as u64;
            let note = EngineNote::from_word(word).unwrap();
            assert_eq!((note.state, note.to_word()), (state, word));
            let card = padded(alloc::vec![b'a'; 8 * (bit as usize - 8)][..].into());
            EngineMessage::Note { note, checkpoint: 7, progress: EngineProgress::new(Stamp::MAX, bit), card }
        });
        let others = [
            EngineMessage::Ask { shard: ShardId(4), token: 5, term: Term(3) },
            EngineMessage::Answer { token: 5, index: Some(Index(9)) },
            EngineMessage::Answer { token: 5, index: None },
        ];
        for message in notes.chain(others) {
            assert_eq!(EngineMessage::decode(&[&message.encode(), message.body()].concat()), Ok(message));
        }
    }

    #[test]
    fn later_flags_are_ignored_and_unknown_states_are_rejected() {
        assert_eq!(EngineNote::from_word(1 << 40 | 3).map(|note| note.state), Ok(EngineState::Ready));
        assert_eq!(EngineNote::from_word(5), Err(DecodeError::Field("state")));
    }
}
