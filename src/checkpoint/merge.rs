//! Adoption of a peer's checkpoint. It is merged with the own one, if that covers more of some shard.
//!
//! Each of two nodes may have dropped entries that the other never received. Neither can then catch up from the other's
//! log or checkpoint alone. The merged checkpoint has the engine's files of the one that has replayed more, and the
//! deferred records of both. [`crate::watermark::replay`] explains why that is complete.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use super::{AtPath as _, Checkpoint, CheckpointStore, FETCHED, MANIFEST, Manifest, REPLICA};
use super::{remove, sync, sync_file, write_manifest};
use crate::types::ShardId;

/// The result of [`CheckpointStore::adopt`].
#[derive(Debug)]
pub(crate) enum Adoption {
    /// The newest checkpoint covers all that the fetched one did.
    Newest(Checkpoint),
    /// The fetched checkpoint had this damage, and was deleted.
    Damaged(String),
}

impl CheckpointStore {
    /// The directory for a checkpoint that is being fetched.
    pub(crate) fn fetched_path(&self) -> PathBuf {
        self.directory.join(FETCHED)
    }

    /// Deletes the rest of an interrupted transfer, if the newest checkpoint covers as much.
    pub(crate) fn remove_fetched(&self, newest: &Checkpoint) -> io::Result<()> {
        match Checkpoint::open(self.fetched_path()) {
            Ok(fetched) if !fetched.manifest.covers_more_than(&newest.manifest) => remove(&fetched.path),
            _ => Ok(()),
        }
    }

    /// Makes a fetched checkpoint, whose files are durable, the newest one. The result also covers all that the
    /// previous newest one covers, unless that one is damaged.
    pub(crate) fn adopt(&self, path: &Path) -> io::Result<Adoption> {
        let mut fetched = Checkpoint::open(path.to_owned())?;
        if let Some(what) = fetched.find_damage(|_| true)? {
            remove(path)?;
            return Ok(Adoption::Damaged(what));
        }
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
            return Ok(Adoption::Newest(merged));
        }
        // A file that is newer than its manifest would make the scrubber read the checkpoint again.
        if let Some(last_write) = fetched.lengths_and_times().into_iter().flatten().map(|(_, time)| time).max() {
            let _ = fetched.open_file(MANIFEST).and_then(|manifest| manifest.set_modified(last_write));
        }
        self.share(path)?;
        fetched.path = self.path_of(self.next_number()?);
        fs::rename(path, &fetched.path).at("rename", path)?;
        names.sync_all().at("flush", &self.directory)?;
        Ok(Adoption::Newest(fetched))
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
        let mut manifest = Manifest { covered: writer.covered, ..later.manifest.clone() };
        for file in &mut manifest.files {
            if file.name == REPLICA {
                *file = sync_file(&writer.path, REPLICA.to_owned())?;
            } else {
                link_or_copy(later, &file.name, &writer.path.join(&file.name))?;
            }
        }
        write_manifest(&writer.path, &manifest.encode())?;
        self.share(&writer.path)?;
        let finished = self.path_of(writer.number);
        fs::rename(&writer.path, &finished).at("rename", &writer.path)?;
        super::remove_wrapper(&writer.path);
        drop(writer.lock);
        Checkpoint::open(finished).map(Some)
    }
}

/// Gives a file of a checkpoint a second name. Copies it if the filesystem has no hard links, or if the kernel allows
/// none to a file of another user.
fn link_or_copy(from: &Checkpoint, name: &str, to: &Path) -> io::Result<()> {
    let mut file = from.open_file(name)?;
    if rustix::fs::linkat(&*from.lock, name, rustix::fs::CWD, to, rustix::fs::AtFlags::empty()).is_err() {
        let mode = file.metadata().at("read", &from.path.join(name))?.permissions().mode() & 0o644;
        let mut copy = File::options().write(true).create_new(true).mode(mode).open(to).at("create", to)?;
        io::copy(&mut file, &mut copy).at("copy a file to", to)?;
    }
    sync(to)
}
