//! Raft messages of all shards of a lane, combined into one frame.
//!
//! ```text
//! row  0 kind          u8   1 pre-vote, 2 pre-vote reply, 3 request vote, 4 vote granted, 5 vote rejected,
//!                           6 append, 7 append accepted, 8 append rejected, 9 timeout now
//!      1 flag          u8   2: granted; 3: transfer; 6: the log begins here; 7: the sender's fitness to lead (0 fit,
//!                           1 impaired, 2 stalled; from wire version 7 on, 3 reserve spent); else 0
//!      2 reserved      u16  0
//!      4 shard         u32
//!      8 term          u64
//!     16 index         u64  1, 3: of the last entry; 6: of the previous one; 7: matched; 8: rejected
//!     24 entry_term    u64  1, 3: of the last entry; 6: of the previous one; 8: of the hint
//!     32 entries_term  u64  6: of the entries carried, or without any the last released index; 8: the hint's index
//!     40 commit        u64  6
//!     48 round         u64  6, 7, 8
//!     56 count         u32  6: entries carried
//!     60 body_bytes    u32  6: bytes of records in the body, a multiple of 8. These are the entries, or the base after
//!                           which the log begins
//! ```
//! Fields that a kind does not use are zero. The rows' `body_bytes` add up to the frame's body.
//! The table may begin with notes on charters, which `charter.rs` documents. It may also consist of notes alone.

use bytemuck::{Pod, Zeroable};

use super::DecodeError;
use super::charter::{CharterNote, NOTE_KIND};
use super::frame::{self, FrameKind};
use crate::limits::{APPEND_BYTES_MAX, RECORD_ALIGN_BYTES, RECORD_HEADER_BYTES};
use crate::raft::Message;
use crate::raft::message::{Ack, Fitness, Grant};
use crate::types::{EntryId, Index, ShardId, Term};

#[derive(Clone, Copy, Default, Pod, Zeroable)]
#[repr(C)]
struct MessageRow {
    kind: u8,
    flag: u8,
    reserved: u16,
    shard: u32,
    term: u64,
    index: u64,
    entry_term: u64,
    entries_term: u64,
    commit: u64,
    round: u64,
    count: u32,
    body_bytes: u32,
}

const PRE_VOTE: u8 = 1;
const PRE_VOTE_REPLY: u8 = 2;
const REQUEST_VOTE: u8 = 3;
const VOTE_GRANTED: u8 = 4;
const VOTE_REJECTED: u8 = 5;
const APPEND: u8 = 6;
const APPEND_ACCEPTED: u8 = 7;
const APPEND_REJECTED: u8 = 8;
const TIMEOUT_NOW: u8 = 9;

/// The flag of a follower whose log has room only for entries that free it.
const SPENT_RESERVE: u8 = 3;

/// Encodes `message` for `shard` as a table row. `body_bytes` of records follow in the body.
///
/// # Panics
/// If `body_bytes` does not agree with the number of entries, or exceeds [`APPEND_BYTES_MAX`].
#[inline]
pub fn encode(shard: ShardId, message: &Message, body_bytes: usize) -> [u8; 64] {
    let has_records = matches!(message, Message::Append { count, is_beginning, .. } if *count > 0 || *is_beginning);
    assert_eq!(has_records, body_bytes > 0, "an append has records exactly if it has entries or a base");
    assert!(body_bytes <= APPEND_BYTES_MAX, "an append of {body_bytes} bytes");
    bytemuck::cast(encode_row(shard, message, body_bytes as u32))
}

fn encode_row(shard: ShardId, message: &Message, body_bytes: u32) -> MessageRow {
    let row = MessageRow { shard: shard.0, term: message.term().0, body_bytes, ..MessageRow::default() };
    match *message {
        Message::PreVote { last, .. } => {
            MessageRow { kind: PRE_VOTE, index: last.index.0, entry_term: last.term.0, ..row }
        }
        Message::PreVoteReply { granted, .. } => MessageRow { kind: PRE_VOTE_REPLY, flag: u8::from(granted), ..row },
        Message::RequestVote { last, transfer, .. } => MessageRow {
            kind: REQUEST_VOTE,
            flag: u8::from(transfer),
            index: last.index.0,
            entry_term: last.term.0,
            ..row
        },
        Message::VoteGranted(_) => MessageRow { kind: VOTE_GRANTED, ..row },
        Message::VoteRejected { .. } => MessageRow { kind: VOTE_REJECTED, ..row },
        Message::Append { previous, is_beginning, entries_term, count, commit, round, released, .. } => MessageRow {
            kind: APPEND,
            flag: u8::from(is_beginning),
            index: previous.index.0,
            entry_term: previous.term.0,
            entries_term: if count > 0 { entries_term.0 } else { released.0 },
            commit: commit.0,
            round,
            count,
            ..row
        },
        Message::AppendAccepted(ack) => MessageRow {
            kind: APPEND_ACCEPTED,
            flag: if ack.has_spent_reserve() { SPENT_RESERVE } else { ack.fitness() as u8 },
            index: ack.matched().0,
            round: ack.round(),
            ..row
        },
        Message::AppendRejected { rejected, hint, round, .. } => MessageRow {
            kind: APPEND_REJECTED,
            index: rejected.0,
            entry_term: hint.term.0,
            entries_term: hint.index.0,
            round,
            ..row
        },
        Message::TimeoutNow { .. } => MessageRow { kind: TIMEOUT_NOW, ..row },
    }
}

/// Decodes the messages of a whole peer frame, all of them checked before the first is returned.
#[inline]
pub fn decode(frame: &[u8]) -> Result<Messages<'_>, DecodeError> {
    let (table, mut body) = frame::decode_kind(FrameKind::Peer, frame)?;
    let (notes, mut table) = table.split_at(table.iter().take_while(|row| row[0] == NOTE_KIND).count());
    for row in notes {
        CharterNote::decode(row)?;
    }
    let first = table.split_off_first().map(|row| decode_row(row, &mut body)).transpose()?;
    let mut rest = body;
    for bytes in table {
        decode_row(bytes, &mut rest)?;
    }
    if !rest.is_empty() {
        return Err(DecodeError::Truncated);
    }
    Ok(Messages { notes, first, table, body })
}

/// Messages of a peer frame, each with its shard and an append's records. The records' checksums are not yet verified.
#[derive(Clone, Debug)]
pub struct Messages<'a> {
    notes: &'a [[u8; 64]],
    /// Most frames have one message, which is thus decoded only once.
    first: Option<(ShardId, Message, &'a [u8])>,
    table: &'a [[u8; 64]],
    body: &'a [u8],
}

impl Messages<'_> {
    /// Returns the notes that precede the messages.
    #[inline]
    pub(crate) fn notes(&self) -> impl Iterator<Item = CharterNote> {
        self.notes.iter().map(|row| CharterNote::decode(row).expect("decode() has checked all rows"))
    }
}

impl<'a> Iterator for Messages<'a> {
    type Item = (ShardId, Message, &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.first.is_some() {
            return self.first.take();
        }
        let (row, rest) = self.table.split_first()?;
        self.table = rest;
        Some(decode_row(row, &mut self.body).expect("decode() has checked all rows"))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let len = self.table.len() + usize::from(self.first.is_some());
        (len, Some(len))
    }
}

fn decode_row<'a>(bytes: &[u8; 64], body: &mut &'a [u8]) -> Result<(ShardId, Message, &'a [u8]), DecodeError> {
    let fields: MessageRow = bytemuck::pod_read_unaligned(bytes);
    let shard = frame::check_shard(fields.shard)?;
    let message = decode_message(&fields)?;
    // Unused fields must be zero, so encoding the message again must give the same bytes.
    if !frame::is_same_row(encode_row(shard, &message, fields.body_bytes), bytes) {
        return Err(DecodeError::Field("reserved"));
    }
    let len = fields.body_bytes as usize;
    if len > APPEND_BYTES_MAX || !len.is_multiple_of(RECORD_ALIGN_BYTES) {
        return Err(DecodeError::Field("body_bytes"));
    }
    let is_beginning = matches!(message, Message::Append { is_beginning: true, .. });
    let records = fields.count as usize + usize::from(is_beginning);
    if (records == 0) != (len == 0) || records > len / RECORD_HEADER_BYTES {
        return Err(DecodeError::Field("count"));
    }
    Ok((shard, message, frame::split_body(body, fields.body_bytes)?))
}

fn decode_message(row: &MessageRow) -> Result<Message, DecodeError> {
    let term = Term(frame::check_position("term", row.term)?);
    let index = Index(frame::check_position("index", row.index)?);
    let entry_term = Term(frame::check_position("entry_term", row.entry_term)?);
    Ok(match row.kind {
        PRE_VOTE => Message::PreVote { term, last: decode_entry_id(entry_term, index)? },
        PRE_VOTE_REPLY => Message::PreVoteReply { term, granted: row.flag == 1 },
        REQUEST_VOTE => {
            Message::RequestVote { term, last: decode_entry_id(entry_term, index)?, transfer: row.flag == 1 }
        }
        VOTE_GRANTED => Message::VoteGranted(Grant::received(term)),
        VOTE_REJECTED => Message::VoteRejected { term },
        APPEND => {
            let previous = decode_entry_id(entry_term, index)?;
            let (entries_term, released) = match row.count {
                0 => (term, Index(frame::check_position("released", row.entries_term)?)),
                _ => (Term(row.entries_term), Index::ZERO),
            };
            // Terms never go back along a log, and no entry is newer than its leader's term.
            if entries_term > term || entries_term < previous.term {
                return Err(DecodeError::Field("entries_term"));
            }
            let commit = Index(frame::check_position("commit", row.commit)?);
            let (is_beginning, count, round) = (row.flag == 1, row.count, row.round);
            if is_beginning && (count > 0 || previous.index == Index::ZERO) {
                return Err(DecodeError::Field("flag"));
            }
            Message::Append { term, previous, is_beginning, entries_term, count, commit, round, released }
        }
        APPEND_ACCEPTED => {
            let ack = Ack::received(term, index, row.round);
            Message::AppendAccepted(match row.flag {
                0 => ack,
                1 => ack.with_fitness(Fitness::Impaired),
                2 => ack.with_fitness(Fitness::Stalled),
                SPENT_RESERVE => ack.with_spent_reserve(),
                _ => return Err(DecodeError::Field("flag")),
            })
        }
        APPEND_REJECTED => {
            let hint = EntryId { term: entry_term, index: Index(frame::check_position("hint", row.entries_term)?) };
            Message::AppendRejected { term, rejected: index, hint, round: row.round }
        }
        TIMEOUT_NOW => Message::TimeoutNow { term },
        _ => return Err(DecodeError::Field("message kind")),
    })
}

/// Returns the entry, or the default for an empty log. Term and index are zero together or not at all.
fn decode_entry_id(term: Term, index: Index) -> Result<EntryId, DecodeError> {
    if (term == Term(0)) != (index == Index::ZERO) {
        return Err(DecodeError::Field("entry_term"));
    }
    Ok(EntryId { term, index })
}
