//! Merges two checkpoints of which each covers more of some shard.
//!
//! Each of two nodes may have dropped entries that the other never received. Neither can then catch up from the other's
//! log or checkpoint alone. The merged checkpoint has the engine's files of the one that has replayed more, and the
//! deferred records of both. [`crate::watermark::replay`] explains why that is complete.

use std::path::Path;
use std::{fs, io};

use super::{Checkpoint, CheckpointStore, CheckpointWriter, REPLICA};
use crate::types::ShardId;

impl CheckpointStore {
    /// Saves a checkpoint that covers all that the newest one or the fetched one covers. Deletes the fetched one.
    ///
    /// # Errors
    /// If either is damaged, or if the engine has saved a newer one meanwhile. An intact fetched checkpoint then stays
    /// for the next attempt.
    pub(crate) fn merge(&self, fetched: &Path) -> io::Result<Checkpoint> {
        let Some(own) = self.newest()? else { return self.adopt(fetched) };
        let other = Checkpoint::open_fetched(fetched)?;
        if own.manifest.cluster != other.manifest.cluster {
            return self.adopt(fetched);
        }
        // New checksums must not hide damage.
        own.verify()?;
        let merged = self.begin_merged(&own, &other)?.save()?;
        if merged.manifest.first_uncovered(&other.manifest.covered).is_some() {
            return Err(io::Error::other("the engine has saved a checkpoint during the merge, which is repeated"));
        }
        fs::remove_dir_all(fetched)?;
        Ok(merged)
    }

    fn begin_merged(&self, one: &Checkpoint, other: &Checkpoint) -> io::Result<CheckpointWriter> {
        let mut both = [(one, one.read_replica(usize::MAX)?), (other, other.read_replica(usize::MAX)?)];
        both.sort_by_key(|(_, replica)| replica.epochs().replay_limit());
        let [(earlier, deferred), (later, mut replica)] = both;
        replica.merge(deferred, |shard| earlier.covered(shard) > later.covered(shard));

        let shards = (0..).map(ShardId).take(one.manifest.covered.len().max(other.manifest.covered.len()));
        let covered = shards.map(|shard| one.covered(shard).max(other.covered(shard))).collect();
        let writer = self.begin(later.manifest.cluster, covered)?;
        writer.write_replica(&replica)?;
        for file in later.manifest.files.iter().filter(|file| file.name != REPLICA) {
            let (from, to) = (later.path.join(&file.name), writer.path.join(&file.name));
            // Some filesystems have no hard links.
            fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop))?;
        }
        Ok(writer)
    }
}
