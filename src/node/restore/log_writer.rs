//! Writes the log of one lane, for a node that has never run.

use std::time::Duration;

use crate::backup::BackupReader;
use crate::config::{Config, MemberRole};
use crate::disk::{DiskBackend, DiskOptions, FileDisk};
use crate::io::Parker as _;
use crate::io::pool::BufferPool;
use crate::log::record::{self, RecordKind};
use crate::log::{BaseContent, Log, LogEvent, NewEntry, NoRoom, OpenError};
use crate::node::lane::log_options;
use crate::node::store::devices::LogDevices;
use crate::os::reactor::{Reactor, ReactorKind};
use crate::types::{EntryId, Epoch, Index, LaneId, Members, ShardId, Timestamp, Vote};

pub(super) struct LogWriter<'a> {
    config: &'a Config,
    log: Log<FileDisk>,
    reactor: Reactor,
}

impl LogWriter<'_> {
    pub(super) fn open<'a>(config: &'a Config, lane: LaneId, devices: &LogDevices) -> Result<LogWriter<'a>, String> {
        let failed = |error: &dyn std::fmt::Display| format!("lane {lane}: {error}");
        let (location, segments_max) = devices.locate_log(config, lane);
        let reactor = Reactor::new(ReactorKind::Epoll).map_err(|error| failed(&error))?;
        let pool = BufferPool::new(config.memory.buffers());
        let options = DiskOptions { location, segment_bytes: config.log.segment_bytes() };
        let disk = FileDisk::open(DiskBackend::Blocking, &options, &reactor, &pool)
            .map_err(|error| failed(&OpenError::Disk(error)))?;
        let (log, _) =
            Log::open(disk, pool, log_options(config, lane, segments_max)).map_err(|error| failed(&error))?;
        Ok(LogWriter { config, log, reactor })
    }

    pub(super) fn write_base(&mut self, shard: ShardId, before: EntryId, state: &[u8]) -> Result<(), String> {
        if before != EntryId::default() {
            self.await_room(|log| log.room_for_base(state.len()))?;
            self.log.restart_after(shard, before, BaseContent { members: None, state });
        }
        Ok(())
    }

    /// Appends the entries that the log lacks, in the backup's pieces, until it has the entry `through`.
    pub(super) fn write_entries(
        &mut self,
        shard: ShardId,
        mut entries: BackupReader,
        through: Index,
    ) -> Result<(), String> {
        let mut records = Vec::new();
        while self.log.last(shard).index < through {
            entries.next_entries(&mut records)?;
            let Ok((first, _)) = record::decode_header(&records) else { break };
            if first.index > self.log.last(shard).index.0 {
                self.await_room(|log| log.room_for_replicated(&records))?;
                self.log.append_replicated(shard, &records);
            }
        }
        Ok(())
    }

    pub(super) fn finish_shard(&mut self, shard: ShardId) -> Result<(), String> {
        // Every node of the new cluster has these entries.
        self.log.set_committed(shard, self.log.last(shard).index);
        if self.log.members(shard).is_some() {
            self.append_members(shard)?;
        }
        self.await_room(Log::room_for_vote)?;
        // No entry may have a higher term than the vote.
        self.log.append_vote(shard, Vote { term: self.log.last(shard).term, candidate: None });
        Ok(())
    }

    /// Appends an entry that names the new cluster's members instead of the old ones. All nodes get the same entry.
    fn append_members(&mut self, shard: ShardId) -> Result<(), String> {
        self.await_room(Log::room_for_members)?;
        let learners = self.config.members_as(MemberRole::Learner).collect();
        let members = Members { learners, ..Members::of_voters(self.config.members_as(MemberRole::Voter)) };
        let payload = bytemuck::bytes_of(&members);
        let last = self.log.last(shard);
        let entry = NewEntry {
            shard,
            id: EntryId { index: last.index.next(), ..last },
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

    fn await_room(&mut self, room: impl Fn(&Log<FileDisk>) -> Result<(), NoRoom>) -> Result<(), String> {
        loop {
            match room(&self.log) {
                Ok(()) => return Ok(()),
                Err(NoRoom::Busy) => self.turn()?,
                Err(NoRoom::Full) => {
                    let capacity_mib = self.log.usage().capacity_bytes >> 20;
                    return Err(format!("the backup does not fit a log of {capacity_mib} MiB; raise log.capacity_mib"));
                }
            }
        }
    }

    /// Waits until everything is durable, and a proof says so.
    pub(super) fn finish(mut self) -> Result<(), String> {
        while self.log.write_last_proof() == Err(NoRoom::Busy) {
            self.turn()?;
        }
        while !self.log.is_flushed() {
            self.turn()?;
        }
        Ok(())
    }

    fn turn(&mut self) -> Result<(), String> {
        self.log.submit();
        self.reactor.submit_io();
        let mut failure = None;
        let events = self.log.poll(&mut |event| {
            if let LogEvent::Failed(error) | LogEvent::NoSpace(error) = event {
                failure = Some(error.to_string());
            }
        });
        if events == 0 {
            self.reactor.park(Duration::from_millis(100));
        }
        self.reactor.poll();
        failure.map_or(Ok(()), Err)
    }
}
