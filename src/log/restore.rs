//! Fills the log of a founder with the entries of a backup, and with its first members.

use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use core::time::Duration;

use crate::io::{Disk, Parker};
use crate::log::Log;
use crate::log::events::{LogEvent, NewEntry, NoRoom};
use crate::log::format::members::BaseContent;
use crate::log::format::record::{self, RecordKind};
use crate::types::{EntryId, Epoch, Index, Members, ShardId, Term, Timestamp, Vote};

/// The longest sleep while the disk works.
const PARK: Duration = Duration::from_millis(100);

/// A shard of a backup.
pub(crate) struct ShardCopy<P> {
    /// The entry before the first one.
    pub(crate) before: EntryId,
    /// The state in the shard's base.
    pub(crate) state: Vec<u8>,
    /// The entries, in pieces of whole records.
    pub(crate) pieces: P,
}

/// Why a log could not be filled.
#[derive(Debug)]
pub(crate) enum RestoreFailure {
    /// The needed entries do not fit this capacity.
    Full {
        capacity_bytes: u64,
    },
    Other(String),
}

impl From<String> for RestoreFailure {
    fn from(what: String) -> RestoreFailure {
        RestoreFailure::Other(what)
    }
}

impl From<RestoreFailure> for String {
    fn from(failure: RestoreFailure) -> String {
        match failure {
            RestoreFailure::Full { capacity_bytes } => {
                format!("the backup does not fit a log of {} MiB; raise log.capacity_mib", capacity_bytes >> 20)
            }
            RestoreFailure::Other(what) => what,
        }
    }
}

/// An empty log that is being filled.
pub(crate) struct RestoredLog<D: Disk, P> {
    pub(crate) log: Log<D>,
    pub(crate) parker: P,
    /// The members of the new cluster.
    pub(crate) members: Members,
}

impl<D: Disk, P: Parker> RestoredLog<D, P> {
    /// Writes all shards of the log, and waits until a proof says that they are durable. Reads each shard three times.
    /// Returns the log.
    pub(crate) fn fill<I: Iterator<Item = Result<Vec<u8>, String>>>(
        mut self,
        shards: &[ShardId],
        open: impl Fn(ShardId) -> Result<ShardCopy<I>, String>,
    ) -> Result<Log<D>, RestoreFailure> {
        // Released entries come first, so that the log can overwrite them without rewriting needed entries.
        for &shard in shards {
            let released = last_released(open(shard)?.pieces)?;
            let ShardCopy { before, state, pieces } = open(shard)?;
            if before != EntryId::default() {
                self.await_room(|log| log.writer().room_for_base(state.len()))?;
                self.log.restart_after(shard, before, BaseContent { members: None, state: &state });
            }
            self.write_entries(shard, pieces, released)?;
        }
        for &shard in shards {
            self.write_entries(shard, open(shard)?.pieces, Index(u64::MAX))?;
            self.finish_shard(shard)?;
        }
        while self.log.write_last_proof() == Err(NoRoom::Busy) {
            self.turn()?;
        }
        while !self.log.is_flushed() {
            self.turn()?;
        }
        Ok(self.log)
    }

    /// Appends the pieces that the log lacks, until it has the entry `through`.
    fn write_entries(
        &mut self,
        shard: ShardId,
        mut pieces: impl Iterator<Item = Result<Vec<u8>, String>>,
        through: Index,
    ) -> Result<(), RestoreFailure> {
        while self.log.last(shard).index < through
            && let Some(records) = pieces.next().transpose()?
        {
            let Ok((first, _)) = record::decode_header(&records) else { break };
            if first.index > self.log.last(shard).index.0 {
                self.await_room(|log| log.space().room_for_replicated(&records))?;
                self.log.append_replicated(shard, &records);
            }
        }
        Ok(())
    }

    fn finish_shard(&mut self, shard: ShardId) -> Result<(), RestoreFailure> {
        // The founder is the only voter, so its entries are committed.
        self.log.set_committed(shard, self.log.last(shard).index);
        if self.log.shard(shard).members().is_some() || self.members.is_founding() {
            self.append_members(shard)?;
        }
        self.await_room(|log| log.writer().room_for_vote())?;
        // No entry may have a higher term than the vote.
        self.log.append_vote(shard, Vote { term: self.log.last(shard).term, candidate: None });
        Ok(())
    }

    /// Appends an entry that names the new cluster's members instead of the old ones.
    fn append_members(&mut self, shard: ShardId) -> Result<(), RestoreFailure> {
        self.await_room(|log| log.writer().room_for_members())?;
        let payload = bytemuck::bytes_of(&self.members);
        let last = self.log.last(shard);
        let entry = NewEntry {
            shard,
            id: EntryId { index: last.index.next(), term: last.term.max(Term(1)) },
            kind: RecordKind::Members,
            flags: 0,
            timestamp: Timestamp(0),
            epoch: Epoch(0),
            session: 0,
            serial: 0,
            payload_crc: record::payload_crc(payload),
        };
        self.log.append(entry, payload);
        Ok(())
    }

    fn await_room(&mut self, room: impl Fn(&Log<D>) -> Result<(), NoRoom>) -> Result<(), RestoreFailure> {
        loop {
            match room(&self.log) {
                Ok(()) => return Ok(()),
                Err(NoRoom::Busy) => self.turn()?,
                Err(NoRoom::Full | NoRoom::AwaitsCommit) => {
                    return Err(RestoreFailure::Full { capacity_bytes: self.log.space().usage().capacity_bytes });
                }
            }
        }
    }

    fn turn(&mut self) -> Result<(), String> {
        self.log.submit();
        self.parker.submit_io();
        let mut failure = None;
        let events = self.log.poll(&mut |event| {
            if let LogEvent::Failed(error) | LogEvent::NoSpace(error) = event {
                failure = Some(error.to_string());
            }
        });
        if events == 0 {
            self.parker.park(PARK);
        }
        self.parker.poll();
        failure.map_or(Ok(()), Err)
    }
}

/// Returns the last index that an entry of a shard releases.
fn last_released(pieces: impl Iterator<Item = Result<Vec<u8>, String>>) -> Result<Index, String> {
    let mut released = Index::ZERO;
    for records in pieces {
        let records = records?;
        let releases = record::records(&records).flatten().filter(|it| it.header.kind() == Some(RecordKind::Release));
        released = releases.fold(released, |highest, release| highest.max(Index(release.header.serial)));
    }
    Ok(released)
}
