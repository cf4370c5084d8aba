//! One record. Its bytes are encoded once, and go unchanged to disks, peers and readers.
//!
//! ```text
//!  0  header_crc    u32  CRC32C of bytes 4..64
//!  4  payload_crc   u32  CRC32C of the payload, computed by the submitter
//!  8  len_bytes     u32  of the payload
//! 12  shard         u32
//! 16  term          u64
//! 24  index         u64
//! 32  timestamp     u64  from the engine
//! 40  session       u64  that submitted it, or 0; nodes detect no duplicates
//! 48  serial        u64  number of the submit in its session
//! 56  epoch         u32  from the engine
//! 60  kind          u8   1 data, 2 no-op, 3 vote, 4 control record, 5 base, 6 release, 7 members
//! 61  flags         u8   bit 0: more parts of the same record follow; bit 1: not the first part of its record;
//!                        bit 2: the payload of a base begins with members; bit 3: rewritten entries follow this vote;
//!                        bit 4: a bundle, or the declaration of bundles (`bundle.rs`)
//! 62  reserved      u16  0
//! 64  payload, then zeros to a multiple of 8
//! ```
//! Little-endian. A vote is a record outside the shard's order: `term` and `serial` hold the term and the candidate (0:
//! none), and `index` is 0. `timestamp` is an index that is certainly committed, or 0. A control record describes an
//! engine's stream; `watermark/control.rs` shows its fields.
//!
//! A no-op is the first entry of its term. `serial` holds the term of the entry before it, or 0 if that is not stated.
//!
//! A vote with bit 3 in its flags is a *marker*: the next `session` records are rewritten entries of its shard. Any
//! other vote may say how the shard's log ends there: see `LogTail`.
//!
//! A base says where a shard's log begins, and is outside the shard's order, too. `term` and `serial` hold term and
//! index of the entry before the first one, `session` holds the cluster, and `index` is 0. `epoch` is 1 if all earlier
//! entries of the shard in the log are void, and 0 in copies. `timestamp` is an index that is certainly committed. The
//! payload is what the lane must know of the dropped entries. A release is an entry: the cluster no longer needs the
//! shard's entries up to the index in `serial`.
//!
//! Members are an entry, too. Its payload holds four sets of nodes, a `u64` each: the voters, the previous voters, the
//! voters of the target, and the learners. Bit `n` stands for node `n + 1`. A `u32` for each node follows, the tag of
//! its data directory. If an entry before a log's first one has named members, the base begins with that entry's index
//! and payload.
//!
//! The tag is 0 for the first members. Otherwise it is the upper half of the store id, whose lower half is then 1.
//!
//! In the first no-op of shard 0, `session` is the id of the cluster's founding.
//!
//! A base that a leader sends has `timestamp` 0. A base with `epoch` 1 spares the rewritten entries after it. Such a
//! base also voids truncated entries that nothing has replaced, before the first of them is overwritten. Without an
//! engine, its state is the first and last index (`u64` each) of the last dropped entries, if these are no records.
//! A base without these indexes, as release 0.1.0 writes it, counts its last entry as a record.

use bytemuck::{Pod, Zeroable};

use crate::limits::{ENTRY_PAYLOAD_BYTES_MAX, INDEX_MAX, RECORD_HEADER_BYTES, TERM_MAX};
use crate::log::format::members::{BaseContent, MEMBERS_BYTES};
use crate::types::{
    ClusterId, EntryId, Index, Members, NodeId, ShardId, SharedBytes, Term, Vote, crc32c, crc32c_append,
};

pub(crate) use super::writer::{WRITER_BASE_BYTES, WRITER_SESSION, WriterState};

/// Header of a record, with the same layout in memory, on the disk and on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
#[allow(missing_docs, reason = "described in the module's docs")]
pub struct RecordHeader {
    pub header_crc: u32,
    pub payload_crc: u32,
    pub len_bytes: u32,
    pub shard: u32,
    pub term: u64,
    pub index: u64,
    pub timestamp: u64,
    pub session: u64,
    pub serial: u64,
    pub epoch: u32,
    pub kind: u8,
    pub flags: u8,
    pub reserved: u16,
}

const _: () = assert!(size_of::<RecordHeader>() == crate::limits::RECORD_HEADER_BYTES);
const _: () = assert!(cfg!(target_endian = "little"), "the formats are little-endian and read in place");

/// Kind of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RecordKind {
    /// Payload that a client submitted.
    Data = 1,
    /// No payload. The first entry of a new leader.
    Noop = 2,
    /// Term and vote of a shard.
    Vote = 3,
    /// State of an engine's stream, without a payload.
    Control = 4,
    /// The entry after which a shard's log begins on this disk, and the state of the shard's stream.
    Base = 5,
    /// The last index that the cluster no longer needs, without a payload.
    Release = 6,
    /// The members of the shard from this entry on.
    Members = 7,
}

/// Flag: the shard's next entries hold more parts of the same record.
pub const FLAG_MORE: u8 = 1;

/// Flag: this entry continues the record of the shard's previous entry. If it is missing, the previous record was
/// abandoned between two parts, no matter which leader appended this entry.
pub const FLAG_CONTINUES: u8 = 2;

/// The session of the parts of a state machine's stored state. Each part is a data entry with [`FLAG_MORE`] that no
/// entry continues, so readers of every release pass over it. Its `serial` is the number of bytes that the state still
/// needs, from this part on.
pub(crate) const STATE_SESSION: u64 = u64::from_le_bytes(*b"\0PLSTATE");

/// The session of the entries that stand in for lost entries in a backup. Each is an empty data entry with
/// [`FLAG_MORE`]. Its `serial` is the last index of the lost range.
const LOST_SESSION: u64 = u64::from_le_bytes(*b"\0PL_LOST");

/// Length of the part that begins a stored state. All other parts are longer.
pub(crate) const STATE_MARKER_BYTES: usize = 32;

/// Flag: the payload of this base begins with members.
const FLAG_MEMBERS: u8 = 4;

/// Flag: this vote is followed by rewritten entries of its shard. Its `session` is their number.
const FLAG_MARKER: u8 = 8;

/// Flag: this data entry is a [bundle](super::bundle), or this control entry declares bundles.
pub(crate) const FLAG_BUNDLE: u8 = 16;

/// The end of a shard's log as a vote states it, in `epoch` and `session`. A start needs it only after a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) enum LogTail {
    /// `epoch` is 0, as in all votes of release 89933f13 and earlier ones.
    Unstated,
    /// `epoch` is 1: the node may have lost entries or a vote of the shard.
    InDoubt,
    /// The last entry. `session` is its index, and `epoch` is 2 plus the distance from its term to the vote's.
    At(EntryId),
}

/// Reason why bytes are not a valid record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The bytes end before the header or the payload does.
    #[error("the record is cut short")]
    Truncated,
    /// The header does not match its checksum.
    #[error("the record's header fails its checksum")]
    HeaderChecksum,
    /// The payload does not match its checksum.
    #[error("the record's payload fails its checksum")]
    PayloadChecksum,
    /// This field has an invalid value.
    #[error("invalid value in record field {0}")]
    Field(&'static str),
}

/// Valid record in place: both checksums match.
#[derive(Clone, Copy, Debug)]
pub struct RecordRef<'a> {
    /// Header of the record.
    pub header: RecordHeader,
    /// Payload of the record, without padding.
    pub payload: &'a [u8],
}

/// Returns the length in bytes of a record with this payload, padding included.
pub const fn span_bytes(payload_bytes: usize) -> usize {
    (crate::limits::RECORD_HEADER_BYTES + payload_bytes).next_multiple_of(crate::limits::RECORD_ALIGN_BYTES)
}

/// Encodes the base of a shard as a record, without members. Empty if the log is whole.
#[cfg(any(feature = "node", test))]
pub(crate) fn encode_base(cluster: ClusterId, shard: ShardId, before: EntryId, state: &[u8]) -> alloc::vec::Vec<u8> {
    if before == EntryId::default() {
        return alloc::vec::Vec::new();
    }
    let mut base = alloc::vec![0; span_bytes(state.len())];
    encode(RecordHeader::base(cluster, shard, before, false, state), state, &mut base);
    base
}

/// Computes the CRC32C of a payload.
pub fn payload_crc(payload: &[u8]) -> u32 {
    crc32c(payload)
}

/// Computes the CRC32C of a payload in shared memory.
pub fn shared_payload_crc(payload: SharedBytes<'_>) -> u32 {
    let mut crc = 0;
    payload.for_each_piece(|piece| crc = crc32c_append(crc, piece));
    crc
}

/// Encodes a record at the front of `into`, checksum and padding included, and returns its length in bytes. The
/// payload's checksum comes from the submitter and is not computed again.
///
/// # Panics
/// If the header has another payload length, or if `into` is too short.
pub fn encode(header: RecordHeader, payload: &[u8], into: &mut [u8]) -> usize {
    assert_eq!(header.len_bytes as usize, payload.len(), "the header has the payload's length");
    payload_mut(into, payload.len()).copy_from_slice(payload);
    encode_header(header, into)
}

/// Returns the payload of `len_bytes` in the record at the front of `record`.
pub(in crate::log) fn payload_mut(record: &mut [u8], len_bytes: usize) -> &mut [u8] {
    &mut record[RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + len_bytes]
}

/// Encodes header and padding around a payload that is already in place. Returns the record's length in bytes.
pub(in crate::log) fn encode_header(header: RecordHeader, into: &mut [u8]) -> usize {
    let len_bytes = header.len_bytes as usize;
    debug_assert_eq!(header.payload_crc, payload_crc(payload_mut(into, len_bytes)), "the payload matches its checksum");
    let span = span_bytes(len_bytes);
    let mut header = header;
    header.header_crc = header_crc(bytemuck::cast_ref(&header));
    into[..RECORD_HEADER_BYTES].copy_from_slice(bytemuck::bytes_of(&header));
    into[RECORD_HEADER_BYTES + len_bytes..span].fill(0);
    span
}

/// Decodes and checks the record at the front of `bytes`. Returns it with its length in bytes, padding included.
#[inline]
pub fn decode(bytes: &[u8]) -> Result<(RecordRef<'_>, usize), RecordError> {
    let (header, span) = decode_header(bytes)?;
    Ok((RecordRef { header, payload: checked_payload(&header, &bytes[..span])? }, span))
}

/// Checks the payload and the padding of a record, whose header and length come from [`decode_header`].
#[inline]
pub(in crate::log) fn checked_payload<'a>(header: &RecordHeader, bytes: &'a [u8]) -> Result<&'a [u8], RecordError> {
    let end = RECORD_HEADER_BYTES + header.len_bytes as usize;
    let payload = &bytes[RECORD_HEADER_BYTES..end];
    if payload_crc(payload) != header.payload_crc {
        return Err(RecordError::PayloadChecksum);
    }
    if bytes[end..].iter().any(|&byte| byte != 0) {
        return Err(RecordError::Field("padding"));
    }
    Ok(payload)
}

/// Decodes the header at the front of `bytes`, which must hold the whole record. Returns it with the record's length.
/// Checks the same as [`decode`], except the payload's checksum and the padding.
#[inline]
pub fn decode_header(bytes: &[u8]) -> Result<(RecordHeader, usize), RecordError> {
    let Some(head) = bytes.first_chunk::<RECORD_HEADER_BYTES>() else { return Err(RecordError::Truncated) };
    let header: RecordHeader = bytemuck::pod_read_unaligned(head);
    if header.header_crc != header_crc(head) {
        return Err(RecordError::HeaderChecksum);
    }
    header.check()?;
    let span = span_bytes(header.len_bytes as usize);
    if span > bytes.len() {
        return Err(RecordError::Truncated);
    }
    Ok((header, span))
}

/// Decodes consecutive records, each checked as by [`decode`]. Ends after the first error.
pub fn records(bytes: &[u8]) -> impl Iterator<Item = Result<RecordRef<'_>, RecordError>> {
    let mut rest = bytes;
    core::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        match decode(rest) {
            Ok((record, span)) => {
                rest = &rest[span..];
                Some(Ok(record))
            }
            Err(malformed) => {
                rest = &[];
                Some(Err(malformed))
            }
        }
    })
}

/// Returns the length in bytes of the first `count` records.
///
/// # Panics
/// If there are fewer records, or one is invalid.
pub fn prefix_bytes(records: &[u8], count: u32) -> usize {
    let mut bytes = 0;
    for _ in 0..count {
        bytes += decode_header(&records[bytes..]).expect("the records were checked").1;
    }
    bytes
}

/// Summary of the records of a valid append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendSummary {
    /// Term of all entries.
    pub term: Term,
    /// Number of entries, at least 1.
    pub count: u32,
    /// Last entry.
    pub last: EntryId,
}

/// Checks the records of an append. They must be whole entries of `shard` and of one term, with consecutive indices
/// from `first` on and valid checksums. Votes and bases are not allowed.
pub fn check_append(bytes: &[u8], shard: ShardId, first: Index) -> Result<AppendSummary, RecordError> {
    let mut next = first;
    let mut term = None;
    for record in records(bytes) {
        let RecordRef { header, payload } = record?;
        if header.kind == RecordKind::Members as u8 {
            check_members(payload)?;
        }
        if header.shard != shard.0 {
            return Err(RecordError::Field("shard"));
        }
        if header.index != next.0 {
            return Err(RecordError::Field("index"));
        }
        if !header.is_entry() {
            return Err(RecordError::Field("kind"));
        }
        if *term.get_or_insert(header.term) != header.term {
            return Err(RecordError::Field("term"));
        }
        next = Index(next.0.checked_add(1).ok_or(RecordError::Field("index"))?);
    }
    let Some(term) = term.map(Term) else { return Err(RecordError::Truncated) };
    let count = u32::try_from(next.0 - first.0).map_err(|_| RecordError::Field("count"))?;
    Ok(AppendSummary { term, count, last: EntryId { term, index: next.previous() } })
}

/// Checks the base that a leader sends: whole, and after the entry `before` of `shard`. Returns its content.
pub fn check_base(
    bytes: &[u8],
    cluster: ClusterId,
    shard: ShardId,
    before: EntryId,
) -> Result<BaseContent<'_>, RecordError> {
    let (record, span) = decode(bytes)?;
    let RecordRef { header, payload } = record;
    let expected = RecordHeader::base(cluster, shard, before, header.has_members(), payload);
    if header != (RecordHeader { header_crc: header.header_crc, ..expected }) || span != bytes.len() {
        return Err(RecordError::Field("base"));
    }
    let content = record.base_content()?;
    if let Some(named) = &content.members {
        check_members(bytemuck::bytes_of(&named.members))?;
        if named.index > before.index.0 {
            return Err(RecordError::Field("members of a base"));
        }
    }
    Ok(content)
}

fn check_members(payload: &[u8]) -> Result<(), RecordError> {
    let members: Members = bytemuck::pod_read_unaligned(payload);
    if members.is_valid() { Ok(()) } else { Err(RecordError::Field("members")) }
}

impl<'a> RecordRef<'a> {
    /// Returns the content of a base.
    pub fn base_content(&self) -> Result<BaseContent<'a>, RecordError> {
        BaseContent::split(self.header.has_members(), self.payload).ok_or(RecordError::Field("members of a base"))
    }
}

fn header_crc(header: &[u8; RECORD_HEADER_BYTES]) -> u32 {
    let [_, _, _, _, after_crc @ ..] = header;
    crc32c(after_crc)
}

impl RecordHeader {
    /// Returns the entry's term and index.
    pub fn id(&self) -> EntryId {
        EntryId { term: Term(self.term), index: Index(self.index) }
    }

    /// Returns the kind, or `None` for an unknown number.
    pub fn kind(&self) -> Option<RecordKind> {
        match self.kind {
            1 => Some(RecordKind::Data),
            2 => Some(RecordKind::Noop),
            3 => Some(RecordKind::Vote),
            4 => Some(RecordKind::Control),
            5 => Some(RecordKind::Base),
            6 => Some(RecordKind::Release),
            7 => Some(RecordKind::Members),
            _ => None,
        }
    }

    /// Whether a log can reach the record's term and index. Its readers add to both.
    pub(in crate::log) fn has_possible_id(&self) -> bool {
        let has_possible_index = match self.kind() {
            Some(RecordKind::Vote) => true,
            Some(RecordKind::Base) => self.index <= INDEX_MAX,
            _ => (1..=INDEX_MAX).contains(&self.index),
        };
        has_possible_index && self.term <= TERM_MAX
    }

    /// Returns whether the record is an entry of its shard. Votes and bases are not: they concern only this node.
    pub fn is_entry(&self) -> bool {
        self.kind != RecordKind::Vote as u8 && self.kind != RecordKind::Base as u8
    }

    /// Returns whether the entry stays until it is released. No-ops, releases and members need no release.
    pub(in crate::log) fn is_data(&self) -> bool {
        !matches!(self.kind(), Some(RecordKind::Noop | RecordKind::Release | RecordKind::Members))
    }

    /// Returns whether the entry is a part of a stored state: see [`STATE_SESSION`].
    pub(crate) fn is_state_part(&self) -> bool {
        self.session == STATE_SESSION && self.flags == FLAG_MORE && self.kind == RecordKind::Data as u8
    }

    /// Returns whether the entry is a bundle, or a part of a bundle.
    pub(crate) fn is_bundle(&self) -> bool {
        self.flags & FLAG_BUNDLE != 0 && self.kind == RecordKind::Data as u8
    }

    /// Returns the number of the engine's streams, if the entry declares bundles.
    pub(crate) fn declared_streams(&self) -> Option<u32> {
        let is_declaration = self.flags & FLAG_BUNDLE != 0 && self.kind == RecordKind::Control as u8;
        is_declaration.then_some(self.serial as u32)
    }

    /// Returns whether a writer has appended the entry.
    pub(crate) fn is_numbered(&self) -> bool {
        self.session == WRITER_SESSION && self.kind == RecordKind::Data as u8
    }

    /// Returns whether the entry is a client's record, or its first part. A stand-in for a lost entry is neither.
    #[cfg(feature = "node")]
    pub(crate) fn begins_record(&self) -> bool {
        self.kind == RecordKind::Data as u8 && self.flags & FLAG_CONTINUES == 0 && self.lost_through().is_none()
    }

    /// Encodes a vote as a record's header.
    pub fn vote(shard: ShardId, vote: Vote) -> RecordHeader {
        RecordHeader {
            shard: shard.0,
            term: vote.term.0,
            serial: vote.candidate.map_or(0, |node| u64::from(node.0)),
            kind: RecordKind::Vote as u8,
            payload_crc: payload_crc(&[]),
            ..RecordHeader::default()
        }
    }

    /// Encodes a vote with an index that is certainly committed, and with the end of the shard's log.
    pub(in crate::log) fn vote_with_tail(shard: ShardId, vote: Vote, committed: Index, tail: LogTail) -> RecordHeader {
        let (epoch, session) = match tail {
            LogTail::Unstated => (0, 0),
            LogTail::InDoubt => (1, 0),
            LogTail::At(last) => {
                let distance = vote.term.0.checked_sub(last.term.0).and_then(|it| u32::try_from(it + 2).ok());
                distance.map_or((0, 0), |epoch| (epoch, last.index.0))
            }
        };
        RecordHeader { epoch, session, timestamp: committed.0, ..RecordHeader::vote(shard, vote) }
    }

    /// Decodes the end of the shard's log. Meaningful only for [`RecordKind::Vote`].
    pub(in crate::log) fn tail(&self) -> LogTail {
        match (self.epoch, self.term.checked_sub(u64::from(self.epoch.saturating_sub(2)))) {
            (1, _) => LogTail::InDoubt,
            (2.., Some(term)) if self.session <= INDEX_MAX && (term == 0) == (self.session == 0) => {
                LogTail::At(EntryId { term: Term(term), index: Index(self.session) })
            }
            _ => LogTail::Unstated,
        }
    }

    /// Encodes the stand-in for an entry that is lost, like all entries up to `through`.
    #[cfg(any(feature = "node", feature = "sim"))]
    pub(crate) fn stand_in(shard: ShardId, id: EntryId, through: Index) -> RecordHeader {
        RecordHeader {
            shard: shard.0,
            term: id.term.0,
            index: id.index.0,
            session: LOST_SESSION,
            serial: through.0,
            kind: RecordKind::Data as u8,
            flags: FLAG_MORE,
            payload_crc: payload_crc(&[]),
            ..RecordHeader::default()
        }
    }

    /// Returns the last index of the lost range, if this entry stands in for a lost entry.
    pub(crate) fn lost_through(&self) -> Option<Index> {
        (self.session == LOST_SESSION && self.flags == FLAG_MORE && self.len_bytes == 0).then_some(Index(self.serial))
    }

    /// Encodes a copy of a vote that announces this many rewritten entries.
    pub(in crate::log) fn marker(shard: ShardId, vote: Vote, committed: Index, entries: u64) -> RecordHeader {
        RecordHeader { flags: FLAG_MARKER, session: entries, timestamp: committed.0, ..RecordHeader::vote(shard, vote) }
    }

    /// Returns the number of rewritten entries that this record announces.
    pub(crate) fn announced_entries(&self) -> u64 {
        if self.flags & FLAG_MARKER == 0 { 0 } else { self.session }
    }

    /// Decodes the vote. Meaningful only for [`RecordKind::Vote`].
    pub fn as_vote(&self) -> Vote {
        let candidate = u32::try_from(self.serial).ok().filter(|&node| node != 0).map(NodeId);
        Vote { term: Term(self.term), candidate }
    }

    /// Encodes the entry after which a shard's log begins as a record's header.
    pub(in crate::log) fn base(
        cluster: ClusterId,
        shard: ShardId,
        before: EntryId,
        has_members: bool,
        payload: &[u8],
    ) -> RecordHeader {
        RecordHeader {
            len_bytes: payload.len() as u32,
            shard: shard.0,
            term: before.term.0,
            serial: before.index.0,
            session: cluster.0,
            kind: RecordKind::Base as u8,
            flags: if has_members { FLAG_MEMBERS } else { 0 },
            payload_crc: payload_crc(payload),
            ..RecordHeader::default()
        }
    }

    /// Decodes the entry after which a shard's log begins. Meaningful only for [`RecordKind::Base`].
    pub fn as_base(&self) -> EntryId {
        EntryId { term: Term(self.term), index: Index(self.serial) }
    }

    /// Returns whether the payload of this base begins with members.
    pub(in crate::log) fn has_members(&self) -> bool {
        self.flags & FLAG_MEMBERS != 0
    }

    /// Returns the entry before this entry, if the header tells it.
    pub(in crate::log) fn predecessor(&self) -> Option<EntryId> {
        let term = if self.kind() == Some(RecordKind::Noop) { self.serial } else { self.term };
        // A stand-in may be in the place of a no-op.
        let is_known = self.index > 1 && (1..=self.term).contains(&term) && self.session != LOST_SESSION;
        is_known.then(|| EntryId { term: Term(term), index: Index(self.index - 1) })
    }

    fn check(&self) -> Result<(), RecordError> {
        let fault = RecordError::Field;
        if self.reserved != 0 {
            return Err(fault("reserved"));
        }
        if self.len_bytes as usize > ENTRY_PAYLOAD_BYTES_MAX {
            return Err(fault("len_bytes"));
        }
        let Some(kind) = self.kind() else { return Err(fault("kind")) };
        let flags = match kind {
            RecordKind::Data => FLAG_MORE | FLAG_CONTINUES | FLAG_BUNDLE,
            RecordKind::Control => FLAG_BUNDLE,
            RecordKind::Base => FLAG_MEMBERS,
            RecordKind::Vote => FLAG_MARKER,
            _ => 0,
        };
        let has_payload = matches!(kind, RecordKind::Data | RecordKind::Base | RecordKind::Members);
        match kind {
            _ if self.flags & !flags != 0 => Err(fault("flags")),
            _ if !has_payload && self.len_bytes != 0 => Err(fault("len_bytes")),
            _ if self.is_entry() != (self.index > 0) => Err(fault("index")),
            _ if self.is_entry() && self.term == 0 => Err(fault("term")),
            RecordKind::Members if self.len_bytes as usize != MEMBERS_BYTES => Err(fault("len_bytes")),
            RecordKind::Vote if self.serial > u64::from(u32::MAX) => Err(fault("serial")),
            RecordKind::Release if self.serial >= self.index => Err(fault("serial")),
            RecordKind::Base if (self.serial == 0) != (self.term == 0) => Err(fault("serial")),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
#[path = "record_tests.rs"]
mod tests;
