//! Makes the data directory of a new cluster's node from a backup.

mod directory;

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use self::directory::{RestoredDirectory, UNFINISHED_CHECKPOINT};
use super::Node;
use super::lane::log_options;
use super::store::devices::{ClaimedDevices, LogDevices};
use crate::backup::{self, Backup, BackupReader, CHECKPOINT, VerifiedBackup};
use crate::checkpoint::{self, Adoption, CheckpointStore};
use crate::config::{Config, MemberRole};
use crate::disk::{DiskBackend, DiskOptions, FileDisk};
use crate::io::Parker as _;
use crate::io::pool::BufferPool;
use crate::log::record::{self, RecordKind};
use crate::log::{BaseContent, Log, LogEvent, NewEntry, NoRoom, OpenError};
use crate::os::durable_file;
use crate::os::reactor::{Reactor, ReactorKind};
use crate::types::{EntryId, Epoch, Index, LaneId, Members, ShardId, StoreId, Timestamp, Vote};

impl Node {
    /// Makes the data directory of a configuration from the backup in `directory`, without starting the node. Do this
    /// for every node of the new cluster, from the same backup. A node does not talk to others that began differently.
    /// `may_format`: formats block devices for the log that hold something else.
    ///
    /// # Errors
    /// If the configuration does not fit the backup, the data directory is not empty, the backup is damaged, the log
    /// has no room for it, or a file cannot be read or written. No node starts on an incomplete directory, and the next
    /// restore accepts it.
    pub fn restore(directory: &Path, config: &Config, may_format: bool) -> Result<Backup, String> {
        config.check().map_err(|error| error.to_string())?;
        check_config(&Backup::load(directory)?, config)?;
        let restored = RestoredDirectory::begin(config).map_err(|error| error.to_string())?;
        let verified = fill(directory, config, restored.store, may_format).inspect_err(|_| {
            // The next restore tries again, and reports a failure.
            let _ = restored.clear(Some(config.cluster_id()));
        })?;
        restored.finish(config, &verified).map_err(|error| error.to_string())?;
        Ok(verified.backup)
    }
}

/// Writes the logs and the checkpoint. Formats no device before the whole backup has been verified.
fn fill(directory: &Path, config: &Config, store: StoreId, may_format: bool) -> Result<VerifiedBackup, String> {
    let claims = ClaimedDevices::claim_again(config, may_format, store).map_err(|error| error.to_string())?;
    let verified =
        backup::verify(directory).map_err(|what| format!("{what}; restore another copy, or another backup"))?;
    let devices = claims.open(config, store).map_err(|error| error.to_string())?;
    for lane in (0..config.lanes).map(LaneId) {
        let mut log = LogWriter::open(config, lane, &devices)?;
        let open = |shard| BackupReader::open(directory, &verified.backup, shard);
        // Released entries come first, so that the log can overwrite them without rewriting needed entries.
        for shard in config.shards_of(lane) {
            let released = last_released(open(shard)?.0)?;
            let (entries, before, state) = open(shard)?;
            log.write_base(shard, before, &state)?;
            log.write_entries(shard, entries, released)?;
        }
        for shard in config.shards_of(lane) {
            log.write_entries(shard, open(shard)?.0, Index(u64::MAX))?;
            log.finish_shard(shard)?;
        }
        log.finish()?;
    }
    if verified.backup.checkpoint {
        restore_checkpoint(&directory.join(CHECKPOINT), config)?;
    }
    Ok(verified)
}

/// Returns the last index that an entry of a shard releases.
fn last_released(mut entries: BackupReader) -> Result<Index, String> {
    let mut released = Index::ZERO;
    let mut records = Vec::new();
    loop {
        entries.next_entries(&mut records)?;
        if records.is_empty() {
            return Ok(released);
        }
        let releases = record::records(&records).flatten().filter(|it| it.header.kind() == Some(RecordKind::Release));
        released = releases.fold(released, |highest, release| highest.max(Index(release.header.serial)));
    }
}

fn check_config(backup: &Backup, config: &Config) -> Result<(), String> {
    if backup.cluster == format!("{:016x}", config.cluster_id().0) {
        return Err(format!(
            "the backup is of the cluster {:?}; give the new cluster another name, so that nodes and clients of the two never \
             mix",
            config.cluster
        ));
    }
    let shards = backup.shard.len();
    if shards != config.shards as usize {
        return Err(format!("the backup has {shards} shards, but the configuration says shards = {}", config.shards));
    }
    if backup.streams != config.engine.streams {
        return Err(format!("the backup needs engine.streams = {}", backup.streams));
    }
    Ok(())
}

/// Gives the checkpoint to the new cluster.
fn restore_checkpoint(from: &Path, config: &Config) -> Result<(), String> {
    let store = CheckpointStore::new(config.checkpoints());
    let to = store.directory().join(UNFINISHED_CHECKPOINT);
    let copy = || {
        fs::create_dir_all(&to)?;
        let text = fs::read_to_string(from.join(checkpoint::MANIFEST))?;
        let manifest = checkpoint::Manifest::decode(&text).map_err(io::Error::other)?;
        for file in &manifest.files {
            // `fs::copy` would keep the backup's mode, and an engine may run as another user than its node.
            let mut copy = File::create(to.join(&file.name))?;
            io::copy(&mut File::open(from.join(&file.name))?, &mut copy)?;
            copy.sync_all()?;
        }
        let manifest = checkpoint::Manifest { cluster: config.cluster_id(), ..manifest };
        durable_file::replace(&to.join(checkpoint::MANIFEST), manifest.encode().as_bytes())?;
        match store.adopt(&to)? {
            Adoption::Newest(_) => Ok(()),
            Adoption::Damaged(what) => Err(io::Error::other(format!("the copy is damaged: {what}"))),
        }
    };
    copy().map_err(|error| format!("cannot copy the checkpoint {} to {}: {error}", from.display(), to.display()))
}

/// Writes the log of one lane.
struct LogWriter<'a> {
    config: &'a Config,
    log: Log<FileDisk>,
    reactor: Reactor,
}

impl LogWriter<'_> {
    fn open<'a>(config: &'a Config, lane: LaneId, devices: &LogDevices) -> Result<LogWriter<'a>, String> {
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

    fn write_base(&mut self, shard: ShardId, before: EntryId, state: &[u8]) -> Result<(), String> {
        if before != EntryId::default() {
            self.await_room(|log| log.room_for_base(state.len()))?;
            self.log.restart_after(shard, before, BaseContent { members: None, state });
        }
        Ok(())
    }

    /// Appends the entries that the log lacks, in the backup's pieces, until it has the entry `through`.
    fn write_entries(&mut self, shard: ShardId, mut entries: BackupReader, through: Index) -> Result<(), String> {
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

    fn finish_shard(&mut self, shard: ShardId) -> Result<(), String> {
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
    fn finish(mut self) -> Result<(), String> {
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
