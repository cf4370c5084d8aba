//! Writes a backup from a running node.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use super::{Backup, CHECKPOINT, FORMAT, ShardContent, check_entries, decode_base, shard_path};
use crate::checkpoint::{Checkpoint, CheckpointStore, MANIFEST};
use crate::client::{Client, ClientError, ClientOptions};
use crate::types::{EntryId, Index, NodeId, ShardId};
use crate::watermark::StreamBase;

/// Attempts to copy entries that the log drops meanwhile.
const ATTEMPTS: usize = 10;

/// Maximum number of bytes that are read in a second, so that the node still serves its clients.
const BYTES_PER_SECOND: f64 = (100 << 20) as f64;

const READ_BYTES: u32 = 1 << 20;

/// Node from which a backup is made.
#[derive(Clone, Debug)]
pub struct BackupSource {
    /// The cluster.
    pub cluster: ClientOptions,
    /// The node. A follower has more time for this than a leader.
    pub node: NodeId,
    /// Whether the cluster serves an engine.
    pub streams: bool,
    /// The node's checkpoints, if its log drops only entries that they cover.
    pub checkpoints: Option<CheckpointStore>,
    /// The first shard that is reserved for Kafka clients. Checkpoints cover only those before it.
    pub first_reserved: ShardId,
}

/// Why a part of a backup could not be made.
enum Failure {
    /// The node has dropped entries meanwhile.
    Dropped,
    Other(String),
}

impl From<String> for Failure {
    fn from(what: String) -> Failure {
        Failure::Other(what)
    }
}

/// Writes a backup to `directory`, which must be empty or missing.
///
/// # Errors
/// If a shard has no leader, the node cannot be reached or lacks committed entries for a deadline, or a file cannot be
/// written. The error says which. The directory is then incomplete.
pub fn write(source: &BackupSource, directory: &Path) -> Result<Backup, String> {
    let failed = |error: io::Error| format!("{}: {error}", directory.display());
    fs::create_dir_all(directory).map_err(failed)?;
    if fs::read_dir(directory).map_err(failed)?.next().is_some() {
        return Err(format!("{} is not empty; give a new directory", directory.display()));
    }
    let mut client = Client::connect(source.cluster.clone()).map_err(|error| error.to_string())?;
    for _ in 0..ATTEMPTS {
        match write_once(source, &mut client, directory) {
            Ok(backup) => return Ok(backup),
            Err(Failure::Other(what)) => return Err(what),
            Err(Failure::Dropped) => {}
        }
    }
    Err(format!(
        "node {} drops entries of its log faster than they are copied; raise log.capacity_mib, or back up at a quieter time",
        source.node
    ))
}

fn write_once(source: &BackupSource, client: &mut Client, directory: &Path) -> Result<Backup, Failure> {
    // The checkpoint comes first: it must cover no entry that the backup lacks. Shard 0 is the next, because it says
    // which epochs are closed, and the ends of these epochs are in the other shards.
    let newest = source.checkpoints.as_ref().map(CheckpointStore::newest).transpose();
    let checkpoint = newest.map_err(|error| error.to_string())?.flatten();
    let deadline = source.cluster.deadline;
    let shards = (0..client.shards()).map(ShardId);
    let mut copy = Copy { client, node: source.node, deadline, begun: Instant::now(), bytes: 0 };
    let mut backup = Backup {
        format: FORMAT,
        cluster: format!("{:016x}", source.cluster.cluster.0),
        streams: source.streams,
        checkpoint: checkpoint.is_some(),
        shard: Vec::new(),
    };
    for shard in shards {
        let covered = checkpoint.as_ref().map_or(Index::ZERO, |checkpoint| checkpoint.covered(shard));
        let needs_checkpoint = source.checkpoints.is_some() && shard < source.first_reserved;
        backup.shard.push(copy.copy_shard(directory, shard, needs_checkpoint.then_some(covered))?);
    }
    let saved = checkpoint.map_or(Ok(()), |it| copy_checkpoint(&it, &directory.join(CHECKPOINT)));
    let saved = saved.and_then(|()| backup.save(directory));
    saved.map_err(|error| format!("{}: {error}", directory.display()))?;
    Ok(backup)
}

struct Copy<'a> {
    client: &'a mut Client,
    node: NodeId,
    deadline: Duration,
    begun: Instant,
    bytes: u64,
}

impl Copy<'_> {
    /// Copies the shard's committed entries. The log must have dropped none after `covered`.
    fn copy_shard(
        &mut self,
        directory: &Path,
        shard: ShardId,
        covered: Option<Index>,
    ) -> Result<ShardContent, Failure> {
        let path = shard_path(directory, shard);
        let failed = |error: io::Error| Failure::Other(format!("{}: {error}", path.display()));
        let mut file = BufWriter::new(File::create(&path).map_err(failed)?);
        let mut write_piece = |piece: &[u8]| {
            file.write_all(&(piece.len() as u64).to_le_bytes())?;
            file.write_all(piece)
        };
        let base = self.client.base(self.node, shard).map_err(|error| error.to_string())?;
        let (_, end) = self.client.read_index(shard, self.deadline).map_err(|error| error.to_string())?;
        write_piece(&base.bytes).map_err(failed)?;
        let (mut last, state) = decode_base(&base.bytes, shard)?;
        let stream = StreamBase::decode(state);
        let dropped = stream.as_ref().map_or(last.index, |stream| stream.last_used.min(last.index));
        if covered.is_some_and(|covered| covered < dropped) || stream.is_some_and(|stream| stream.scanned > end) {
            return Err(Failure::Dropped);
        }
        let first = last.index.next().0;
        let mut bytes = 8 + base.bytes.len() as u64;
        while last.index < end {
            let records = self.read(shard, last)?;
            let len_bytes = check_entries(&records, shard, &mut last, end.0)
                .map_err(|what| format!("node {} sends damaged entries: {what}", self.node))?;
            write_piece(&records[..len_bytes]).map_err(failed)?;
            bytes += 8 + len_bytes as u64;
            self.pace(len_bytes);
        }
        file.into_inner().map_err(io::IntoInnerError::into_error).and_then(|file| file.sync_all()).map_err(failed)?;
        Ok(ShardContent { first, last: last.index.0, bytes })
    }

    /// Reads entries after `last`, of which there are some.
    fn read(&mut self, shard: ShardId, last: EntryId) -> Result<Vec<u8>, Failure> {
        let from = last.index.next();
        match self.client.read(self.node, shard, from, READ_BYTES, Some(self.deadline)) {
            Ok(Some(records)) if !records.bytes.is_empty() => Ok(records.bytes),
            Err(ClientError::Compacted { .. }) => Err(Failure::Dropped),
            Ok(Some(records)) if records.next > from => Err(Failure::Dropped),
            Err(error) => Err(Failure::Other(error.to_string())),
            Ok(_) => Err(Failure::Other(format!(
                "node {} lacks committed entries of shard {shard} from {from} on; wait until it has caught up, or back up \
                 another node",
                self.node
            ))),
        }
    }

    fn pace(&mut self, len_bytes: usize) {
        self.bytes += len_bytes as u64;
        let due = Duration::from_secs_f64(self.bytes as f64 / BYTES_PER_SECOND);
        std::thread::park_timeout(due.saturating_sub(self.begun.elapsed()));
    }
}

fn copy_checkpoint(checkpoint: &Checkpoint, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    let files = checkpoint.manifest().files.iter().map(|file| file.name.as_str());
    for name in files.chain([MANIFEST]) {
        fs::copy(checkpoint.path().join(name), to.join(name))?;
        File::open(to.join(name))?.sync_all()?;
    }
    File::open(to)?.sync_all()
}
