//! The logs with which the nodes of a restored cluster begin.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::content::BackupContent;
use super::files::read_manifest;
use super::verify::ContentDigest;
use super::{Backup, BackupError, CHECKPOINT, StoppedNode, charters};
use crate::checkpoint::Manifest;
use crate::kafka::{AlignedCatalog, CatalogAlignment};
use crate::types::{Charter, EntryId, Index, KeepRule, ShardId, Stamp};
use crate::watermark::cut::ShardCut;

/// One moment of a backup, of which every byte was checked.
#[derive(Debug)]
pub struct BackupImage {
    /// The entries of each shard.
    pub backup: Backup,
    /// Identifies the content. Only nodes with the same digest form a cluster.
    pub digest: u64,
    /// A time at which all entries were committed. A backup of an earlier release may have none.
    pub time: Option<SystemTime>,
    /// The stamp up to which the engines get all safe transactions.
    pub stamp: Option<Stamp>,
    /// Sentences on the parts of the backup that are left out, although no moment has asked for that.
    pub omissions: Vec<String>,
    /// The reason why no engine will lead, if the streams cannot end at one moment. They are then whole.
    pub flaw: Option<String>,
    /// Whether the last moment of a series was asked for, and newer entries are lost or the tables are in doubt. The
    /// omissions say why.
    pub falls_short: bool,
    /// Sentences on the data that the cluster may have had, and that a restore is known to lack. A restore of an image
    /// with losses needs consent. The stand-ins of an earlier restore are no new loss, unless they end a stream.
    pub losses: Vec<String>,
    pub(super) content: BackupContent,
    cuts: Vec<ShardCut>,
    /// Kafka's catalog. Each restore adds an entry of its own to it, which the digest does not cover.
    pub(crate) catalog: Option<AlignedCatalog>,
}

/// A backup that was read from end to end, and restores.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct VerifiedBackup {
    /// The manifest.
    pub backup: Backup,
    /// Identifies the content: the beginning of a SHA-256 of all entries, and of the checkpoint's manifest.
    pub digest: u64,
    /// The state of the node, if the backup is of a stopped node.
    pub stopped: Option<StoppedNode>,
    /// Sentences on the entries that a restore leaves out, so that an engine's streams end at one moment.
    pub omissions: Vec<String>,
    /// Always `None`: [`verify`] fails for a backup with a [flaw](BackupImage::flaw).
    pub flaw: Option<String>,
}

/// Reads the whole backup in `directory`, and compares all its checksums. Changes nothing.
///
/// # Errors
/// If the backup is incomplete or damaged, or cannot be read. The error names the file. Also if the backup has
/// [losses](BackupImage::losses).
pub fn verify(directory: &Path) -> Result<VerifiedBackup, String> {
    let content = BackupContent::open(directory, None)?.scanned()?;
    let backup = content.backup.clone();
    let image = BackupImage::new(content, None)?;
    image.check_losses().map_err(|error| error.to_string())?;
    let BackupImage { digest, omissions, flaw, .. } = image;
    Ok(VerifiedBackup { backup, digest, stopped: StoppedNode::load(directory)?, omissions, flaw })
}

impl BackupImage {
    /// Cuts the content. `through` is the stamp with which it was opened.
    pub(super) fn new(content: BackupContent, through: Option<Stamp>) -> Result<BackupImage, String> {
        let cuts = content.cut.finish().map_err(|error| error.to_string());
        let flaw = cuts.as_ref().err().map(|what| format!("no engine will lead after a restore, because {what}"));
        let mut cuts = if through.is_some() { cuts? } else { cuts.unwrap_or_default() };
        cuts.resize(content.shards.len(), ShardCut::default());
        let last = content.stamps().map(|stamps| *stamps.end()).filter(|last| *last > Stamp::ZERO && flaw.is_none());
        let mut image = BackupImage {
            backup: Backup { checkpoint: content.has_checkpoint, ..content.backup.clone() },
            digest: content.digest,
            time: content.time(),
            stamp: through.or(last),
            omissions: Vec::new(),
            losses: Vec::from_iter(flaw.clone()),
            flaw,
            falls_short: false,
            content,
            cuts,
            catalog: None,
        };
        if through.is_none() {
            image.describe_cuts();
        }
        if let Some(stopped) = StoppedNode::load(&image.content.directory)? {
            image.losses.extend(stopped.describe_losses(&image.content.backup));
        }
        image.align_catalog()?;
        for (shard, cut) in (0..).map(ShardId).zip(&mut image.cuts) {
            if cut.last.is_none() && image.content.drop_as_cluster(shard)? {
                cut.state = None;
            }
        }
        if through.is_some() || image.content.step.is_some() || image.cuts.iter().any(|it| *it != ShardCut::default()) {
            image.measure()?;
        }
        Ok(image)
    }

    pub(super) fn add_loss(&mut self, what: String) {
        self.falls_short = true;
        self.omissions.push(what.clone());
        self.losses.push(what);
    }

    /// Adds the cause to the error of a restore, if the window of a series has deleted the image's files.
    pub(crate) fn explain(&self, error: BackupError) -> BackupError {
        super::search::explain_deletion(error, self.content.series.as_ref().map(|_| self.content.directory.as_path()))
    }

    /// Checks that a restore needs no consent.
    ///
    /// # Errors
    /// [`BackupError::Loss`] if the image has [losses](BackupImage::losses).
    pub fn check_losses(&self) -> Result<(), BackupError> {
        if self.losses.is_empty() { Ok(()) } else { Err(BackupError::Loss(self.losses.clone())) }
    }

    /// Describes the entries that the cuts leave out. A cut at a lost entry is a loss. The other cuts drop entries that
    /// have committed while the shards were copied.
    fn describe_cuts(&mut self) {
        for (shard, (cut, held)) in (0..).map(ShardId).zip(self.cuts.iter().zip(&self.content.shards)) {
            let Some(first) = cut.last.map(Index::next) else { continue };
            let last = held.last.index;
            let what = format!(
                "entries {first} to {last} of shard {shard} are left out, because they follow entries that the backup lacks"
            );
            if self.content.cut.first_lost(shard) == Some(first) {
                self.losses.push(what.clone());
            }
            self.omissions.push(what);
        }
    }

    fn align_catalog(&mut self) -> Result<(), String> {
        let count = self.cuts.len() as u32;
        // A backup without charters does not say whether its last shard has a catalog.
        let unsure = u32::from(self.content.charters.last().is_some_and(|charter| !charter.is_declared()));
        let reserved = self.content.step.as_ref().map_or(count - unsure, |step| step.first_reserved);
        let shards = charters::first_of_kafka(&self.content.charters, reserved)..count;
        let last_kept = (0..count).map(|shard| self.last_kept(ShardId(shard))).collect();
        let mut alignment = CatalogAlignment::new(shards.clone()).with_streams(last_kept);
        for shard in shards.map(ShardId) {
            for piece in self.pieces(shard) {
                alignment.add(shard, &piece?);
            }
        }
        for (shard, _, entry) in alignment.finish() {
            self.cuts[shard.0 as usize].added = entry;
        }
        self.catalog = alignment.into_catalog();
        Ok(())
    }

    /// Computes the manifest and the digest. Neither depends on how the entries are divided into files.
    fn measure(&mut self) -> Result<(), String> {
        let mut backup = self.backup.clone();
        let mut digest = ContentDigest::new(&backup);
        for (shard, content) in (0..).map(ShardId).zip(&mut backup.shard) {
            let (before, state) = self.base(shard);
            content.last = self.last_kept(shard).0 + u64::from(!self.cuts[shard.0 as usize].added.is_empty());
            content.first = before.index.next().0;
            content.bytes = 0;
            digest.add_base(shard, before, content.last, state);
            for piece in self.pieces(shard) {
                let piece = piece?;
                digest.add(&piece);
                content.bytes += piece.len() as u64;
            }
        }
        self.digest = digest.finish(self.checkpoint().as_deref())?;
        self.backup = backup;
        Ok(())
    }

    fn last_kept(&self, shard: ShardId) -> Index {
        self.cuts[shard.0 as usize].last.unwrap_or(self.content.shards[shard.0 as usize].last.index)
    }

    /// Returns the entry before a shard's first entry, and the state in its base.
    pub(crate) fn base(&self, shard: ShardId) -> (EntryId, &[u8]) {
        let held = &self.content.shards[shard.0 as usize];
        (held.before, self.cuts[shard.0 as usize].state.as_ref().unwrap_or(&held.state))
    }

    /// Reads a shard's entries, in pieces of whole entries.
    pub(crate) fn pieces(&self, shard: ShardId) -> impl Iterator<Item = Result<Vec<u8>, String>> {
        let last = self.last_kept(shard);
        let places = self.content.shards[shard.0 as usize].pieces.iter().take_while(move |it| it.before.index < last);
        let added = Some(&self.cuts[shard.0 as usize].added).filter(|added| !added.is_empty());
        places.map(move |place| self.content.read(shard, *place, last)).chain(added.cloned().map(Ok))
    }

    pub(crate) fn checkpoint(&self) -> Option<PathBuf> {
        self.backup.checkpoint.then(|| self.content.directory.join(CHECKPOINT))
    }

    /// Returns the manifest of the checkpoint in `directory`, and the path of each of its files.
    pub(crate) fn checkpoint_files(&self, directory: &Path) -> Result<(Manifest, Vec<PathBuf>), String> {
        let manifest = read_manifest(directory)?;
        let own = Vec::from_iter(manifest.files.iter().map(|file| directory.join(&file.name)));
        let paths =
            if own.iter().all(|it| it.exists()) { own } else { self.content.shared.locate(directory, &manifest)? };
        Ok((manifest, paths))
    }

    /// Returns whether the restored log may drop a shard's entries only once the engine has saved a checkpoint.
    pub(crate) fn awaits_checkpoint(&self, shard: ShardId) -> bool {
        let charter = self.content.charters.get(shard.0 as usize);
        self.content.cut.is_stream(shard)
            && charter.is_some_and(|it| !it.is_declared() || it.rule() != KeepRule::Oldest)
    }

    /// Returns the charter of each shard. None names an index that the restored cluster gives to another entry.
    pub(crate) fn charters(&self) -> Vec<Charter> {
        let all = self.content.charters.iter().zip(&self.backup.shard);
        all.map(|(charter, content)| Charter { given_up: charter.given_up.min(Index(content.last)), ..*charter })
            .collect()
    }
}
