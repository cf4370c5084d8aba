//! Adoption of a peer's checkpoint. It is merged with the own one, if that covers more of some shard.
//!
//! Each of two nodes may have dropped entries that the other never received. Neither can then catch up from the other's
//! log or checkpoint alone. The merged checkpoint has the engine's files of the one that has replayed more, and the
//! deferred records of both. [`crate::watermark::replay`] explains why that is complete.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::{Checkpoint, CheckpointStore, MANIFEST, Manifest, REPLICA, sync_file};
use crate::io::durable_file;
use crate::types::ShardId;

impl CheckpointStore {
    /// Makes a fetched checkpoint, whose files are durable, the newest one. Deletes it instead if it is damaged. The
    /// result also covers all that the previous newest one covers, unless that one is damaged.
    pub(crate) fn adopt(&self, path: &Path) -> io::Result<Checkpoint> {
        let mut fetched = Checkpoint::open(path.to_owned())?;
        if let Err(error) = fetched.verify() {
            fs::remove_dir_all(path)?;
            return Err(error);
        }
        // An engine that saves often would otherwise overtake every merge.
        let names = self.lock()?;
        let merged = self.newest().and_then(|own| {
            let own = own.filter(|own| own.manifest.covers_more_than(&fetched.manifest));
            own.map(|own| self.merge(&own, &fetched)).transpose()
        });
        match merged {
            Ok(Some(merged)) => {
                names.sync_all()?;
                fs::remove_dir_all(path)?;
                return Ok(merged);
            }
            Ok(None) => {}
            // A file of the own checkpoint is damaged or missing.
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::NotFound) => {}
            Err(error) => return Err(error),
        }
        fetched.path = self.path_of(self.next_number()?);
        fs::rename(path, &fetched.path)?;
        names.sync_all()?;
        Ok(fetched)
    }

    /// Finishes a checkpoint that covers all that either covers. The caller holds the lock of the store.
    fn merge(&self, own: &Checkpoint, fetched: &Checkpoint) -> io::Result<Checkpoint> {
        // The engine's files keep their checksums, so a reader still finds damage in them.
        own.verify_files(|name| name == REPLICA)?;
        let mut both = [(own, own.read_replica(usize::MAX)?), (fetched, fetched.read_replica(usize::MAX)?)];
        if both[1].1.is_behind(&both[0].1) {
            both.reverse();
        }
        let [(earlier, deferred), (later, mut replica)] = both;
        replica.merge(deferred, |shard| earlier.covered(shard) > later.covered(shard));

        let shards = (0..).map(ShardId).take(own.manifest.covered.len().max(fetched.manifest.covered.len()));
        let covered = shards.map(|shard| own.covered(shard).max(fetched.covered(shard))).collect();
        let writer = self.begin(own.manifest.cluster, covered)?;
        writer.write_replica(&replica)?;
        let mut manifest = Manifest { covered: writer.covered, ..later.manifest.clone() };
        for file in &mut manifest.files {
            if file.name == REPLICA {
                *file = sync_file(&writer.path, REPLICA.to_owned())?;
            } else {
                link_or_copy(&later.path.join(&file.name), &writer.path.join(&file.name))?;
            }
        }
        durable_file::replace(&writer.path.join(MANIFEST), manifest.encode().as_bytes())?;
        let finished = self.path_of(writer.number);
        fs::rename(&writer.path, &finished)?;
        drop(writer.lock);
        Checkpoint::open(finished)
    }
}

/// Gives a file a second name, or copies it if the filesystem has no hard links.
fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop))?;
    File::open(to)?.sync_all()
}
