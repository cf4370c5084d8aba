//! Adoption of a peer's checkpoint. It is merged with the own one, if that covers more of some shard.
//!
//! Each of two nodes may have dropped entries that the other never received. Neither can then catch up from the other's
//! log or checkpoint alone. The merged checkpoint has the engine's files of the one that has replayed more, and the
//! deferred records of both. [`crate::watermark::replay`] explains why that is complete.

use std::path::Path;
use std::{fs, io};

use super::writer::sync_file;
use super::{AtPath as _, Checkpoint, CheckpointStore, MANIFEST, Manifest, REPLICA, remove, write_manifest};
use crate::types::ShardId;

impl CheckpointStore {
    /// Makes a fetched checkpoint, whose files are durable, the newest one. The result also covers all that the
    /// previous newest one covers, unless that one is damaged. Deletes a checkpoint with a damaged file, and fails.
    pub(crate) fn adopt(&self, path: &Path) -> io::Result<Checkpoint> {
        let fetched = Checkpoint::open(path.to_owned())?;
        if let Some(what) = fetched.find_damage(|_| true)? {
            remove(path)?;
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("the copy is damaged: {what}")));
        }
        self.adopt_verified(fetched)
    }

    /// Like [`CheckpointStore::adopt`], for files that match their checksums.
    pub(super) fn adopt_verified(&self, mut fetched: Checkpoint) -> io::Result<Checkpoint> {
        let path = &fetched.path.clone();
        // An engine that saves often would otherwise overtake every merge.
        let names = self.lock()?;
        let own = match self.newest() {
            // Its manifest is damaged or missing.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
            own => own?,
        };
        if let Some(own) = own.filter(|own| own.manifest.covers_more_than(&fetched.manifest))
            && let Some(merged) = self.merge(&own, &fetched)?
        {
            names.sync_all().at("flush", &self.directory)?;
            remove(path)?;
            return Ok(merged);
        }
        // A file that is newer than its manifest would make the scrubber read the checkpoint again.
        let names_of_files = fetched.manifest.files.iter().map(|file| file.name.as_str()).chain([MANIFEST]);
        if let Some(last_write) =
            names_of_files.filter_map(|name| path.join(name).metadata().ok()?.modified().ok()).max()
        {
            let _ = fetched.open_file(MANIFEST).and_then(|manifest| manifest.set_modified(last_write));
        }
        self.share(path)?;
        fetched.path = self.path_of(self.next_number()?);
        fs::rename(path, &fetched.path).at("rename", path)?;
        names.sync_all().at("flush", &self.directory)?;
        Ok(fetched)
    }

    /// Finishes a checkpoint that covers all that either covers. Returns `None` if that would need a damaged file of
    /// the own one. The caller holds the lock of the store.
    fn merge(&self, own: &Checkpoint, fetched: &Checkpoint) -> io::Result<Option<Checkpoint>> {
        if own.find_damage(|name| name == REPLICA)?.is_some() {
            return Ok(None);
        }
        let mut both = [(own, own.read_replica(usize::MAX)?), (fetched, fetched.read_replica(usize::MAX)?)];
        if both[1].1.is_behind(&both[0].1) {
            if own.find_damage(|name| name != REPLICA)?.is_some() {
                return Ok(None);
            }
            both.reverse();
        }
        let [(earlier, deferred), (later, mut replica)] = both;
        replica.merge(deferred, |shard| earlier.covered(shard) > later.covered(shard));

        let shards = (0..).map(ShardId).take(own.manifest.covered.len().max(fetched.manifest.covered.len()));
        let covered = shards.map(|shard| own.covered(shard).max(fetched.covered(shard))).collect();
        let writer = self.begin(own.manifest.cluster, covered)?;
        writer.write_replica(&replica)?;
        let mut manifest = Manifest { covered: writer.covered().to_vec(), ..later.manifest.clone() };
        for file in &mut manifest.files {
            if file.name == REPLICA {
                *file = sync_file(&writer.path, REPLICA.to_owned(), file.checksum.kind())?;
            } else {
                later.link_or_copy(&file.name, &writer.path.join(&file.name))?;
            }
        }
        write_manifest(&writer.path, &manifest.encode())?;
        self.share(&writer.path)?;
        let finished = self.path_of(writer.number);
        fs::rename(&writer.path, &finished).at("rename", &writer.path)?;
        super::remove_wrapper(&writer.path);
        drop(writer);
        Checkpoint::open(finished).map(Some)
    }
}
