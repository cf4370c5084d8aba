//! Founds a cluster on one node: from a backup, from an engine's database (`import`), or without records (`create`).

mod create;
mod directory;
mod import;
mod log_writer;

use std::fs::File;
use std::io;
use std::path::Path;

use self::directory::{RestoredDirectory, UNFINISHED_CHECKPOINT, check_founder, check_vacant, describe_refusal};
use self::log_writer::{rehearse_log, write_log};
use super::Node;
use super::store::devices::ClaimedDevices;
use super::store::notes::BackupNote;
use super::store::purposes::derive_purpose;
use crate::backup::series::BackupSeries;
use crate::backup::{Backup, BackupError, BackupImage, Moment};
use crate::checkpoint::{self, CheckpointStore};
use crate::config::Config;
use crate::kafka::AlignedCatalog;
use crate::log::record::{self, RecordKind, WriterState};
use crate::log::restore::{RestoreFailure, ShardCopy};
use crate::logging::{Level, log};
use crate::types::{LaneId, Purpose, ShardId, StoreId};

impl Node {
    /// Founds a cluster with the backup in `directory`, like [`Node::create`], without starting the node. Call it for
    /// one voter only. The other members start with empty directories, and get the data from that node.
    /// `may_format`: formats block devices for the log that hold something else.
    ///
    /// The new cluster may have more shards than the backup. The further shards are empty.
    ///
    /// # Errors
    /// If the configuration does not fit the backup, the data directory is not empty, the backup is damaged, the log
    /// has no room for it, or a file cannot be read or written. No node starts on an incomplete directory, and the next
    /// restore accepts it.
    ///
    /// Also if the backup has [losses](BackupImage::losses). [`RestorePlan::accept_loss`] restores such a backup.
    pub fn restore(directory: &Path, config: &Config, may_format: bool) -> Result<Backup, String> {
        let plan = RestorePlan::begin(directory, None, config).map_err(|error| error.to_string())?;
        for what in &plan.image.omissions {
            log(Level::Warning, format_args!("{what}"));
        }
        plan.write(may_format).map_err(|error| error.to_string())?;
        Ok(plan.image.backup)
    }

    /// Checks that a configuration suits the backup in `directory`, and changes nothing. Returns a `log.capacity_mib`
    /// that is enough. A smaller one may do if the backup has released entries.
    ///
    /// # Errors
    /// If the configuration does not fit the backup, or the backup cannot be read.
    pub fn plan_restore(directory: &Path, config: &Config) -> Result<u64, String> {
        RestorePlan::new(directory, None, config).map(|plan| plan.enough_mib).map_err(|error| error.to_string())
    }
}

/// A moment of a backup that suits a node's configuration.
#[derive(Debug)]
pub struct RestorePlan {
    /// The content of the moment.
    pub image: BackupImage,
    /// A `log.capacity_mib` that is enough. A smaller one may do if the backup has released entries. An engine's
    /// transactions count only on a raw device, because a log in files grows for them until the engine has saved.
    pub enough_mib: u64,
    /// Sentences on the preparations that the node still lacks for a restore.
    pub obstacles: Vec<String>,
    config: Config,
    is_loss_accepted: bool,
}

impl RestorePlan {
    /// Finds and checks a moment of the backup in `directory`, or its last moment. Changes nothing.
    ///
    /// # Errors
    /// If the configuration does not suit the backup, or the backup lacks the moment or is damaged.
    pub fn new(directory: &Path, through: Option<Moment>, config: &Config) -> Result<RestorePlan, BackupError> {
        config.check().map_err(|error| BackupError::Unsuitable(error.to_string()))?;
        let manifest = first_manifest(directory)?;
        // An operator looks for the right moment before renaming the cluster.
        if through.is_none() {
            manifest.iter().try_for_each(|backup| check_name(backup, config)).map_err(BackupError::Unsuitable)?;
        }
        RestorePlan::find(directory, through, config, manifest)
    }

    /// Like [`RestorePlan::new`], for a restore that is to follow. Checks the node before it reads the whole backup.
    ///
    /// # Errors
    /// Like [`RestorePlan::new`], and if the data directory is not empty or has no room for the logs.
    pub fn begin(directory: &Path, through: Option<Moment>, config: &Config) -> Result<RestorePlan, BackupError> {
        check_founder(config).map_err(|error| BackupError::Unsuitable(error.to_string()))?;
        let manifest = first_manifest(directory)?;
        manifest.iter().try_for_each(|backup| check_name(backup, config)).map_err(BackupError::Unsuitable)?;
        let checked = check_vacant(config).and_then(|()| super::store::room::check_new(config));
        checked.map_err(describe_refusal).map_err(BackupError::Unsuitable)?;
        RestorePlan::find(directory, through, config, manifest)
    }

    fn find(
        directory: &Path,
        through: Option<Moment>,
        config: &Config,
        manifest: Option<Backup>,
    ) -> Result<RestorePlan, BackupError> {
        // A wrong configuration need not wait until every byte is read.
        manifest.map_or(Ok(()), |backup| check_config(&backup, config)).map_err(BackupError::Unsuitable)?;
        let image = BackupImage::open(directory, through).map_err(|error| match error {
            BackupError::Files(what) => BackupError::Files(format!("{what}; restore another copy, or another backup")),
            error => error,
        })?;
        let checked = check_config(&image.backup, config).and_then(|()| check_kafka_shards(&image, config));
        checked.map_err(BackupError::Unsuitable)?;
        let checks = [check_name(&image.backup, config), check_vacant(config).map_err(describe_refusal)];
        let obstacles = checks.into_iter().filter_map(Result::err).collect();
        Ok(RestorePlan {
            enough_mib: capacity_mib(&image.backup, config, |shard| !is_borrowed(&image, config, shard)),
            image,
            obstacles,
            config: config.clone(),
            is_loss_accepted: false,
        })
    }

    /// Returns the capacity of the node's smallest log after a restore, in MiB.
    ///
    /// # Errors
    /// [`BackupError::Files`] if a block device cannot be read. [`BackupError::Unsuitable`] if it is too small for the
    /// configuration.
    pub fn capacity_mib(&self) -> Result<u64, BackupError> {
        let devices = ClaimedDevices::peek(&self.config).map_err(|error| error.to_string())?;
        let mut lanes = (0..self.config.lanes).map(|lane| devices.formatted_mib(&self.config, LaneId(lane)));
        let least = lanes.try_fold(u64::MAX, |least, mib| mib.map(|mib| mib.min(least)));
        least.map_err(|error| BackupError::Unsuitable(error.to_string()))
    }

    /// Returns whether the image fits the node's logs. If they have less than [`RestorePlan::enough_mib`], it makes a
    /// trial that reads the whole backup and writes nothing.
    pub fn fits(&self) -> bool {
        let raise = self.image.catalog.as_ref().and_then(AlignedCatalog::raise_offsets);
        ClaimedDevices::peek(&self.config).is_ok_and(|devices| rehearse(self, &devices, raise.as_ref()).is_ok())
    }

    /// Lets [`RestorePlan::write`] restore the image in spite of its [losses](BackupImage::losses).
    pub fn accept_loss(&mut self) {
        self.is_loss_accepted = true;
    }

    /// Makes the node's data directory, like [`Node::restore`].
    ///
    /// # Errors
    /// If the data directory is not empty, the log has no room, or a file cannot be read or written.
    /// [`BackupError::Loss`] if the image has losses that were not [accepted](RestorePlan::accept_loss).
    pub fn write(&self, may_format: bool) -> Result<(), BackupError> {
        let RestorePlan { image, config, .. } = self;
        check_founder(config).map_err(|error| BackupError::Unsuitable(error.to_string()))?;
        check_name(&image.backup, config).map_err(BackupError::Unsuitable)?;
        if !self.is_loss_accepted {
            image.check_losses()?;
        }
        let restored = RestoredDirectory::begin(config).map_err(describe_refusal)?;
        fill(self, restored.store, may_format)
            .inspect_err(|_| restored.abandon())
            .map_err(|it| image.explain(it.into()))?;
        Ok(restored.finish(config, image.backup.checksum()).map_err(|error| error.to_string())?)
    }
}

/// Returns the manifest of a single backup, or the first readable manifest of a series with one line.
fn first_manifest(directory: &Path) -> Result<Option<Backup>, String> {
    match &BackupSeries::lines(directory)?[..] {
        [] => Backup::load(directory).map(Some),
        [series] => Ok(series.fulls()?.into_iter().find_map(|full| Backup::load(&series.full_path(full)).ok())),
        _ => Ok(None),
    }
}

/// The room that even an empty shard takes for its votes, its members and its first entries.
const SHARD_BYTES: u64 = 1 << 10;

/// Returns the length of the longest lane, plus a quarter and a segment. The addition covers the indexes, the unused
/// ends of the segments, and the room for votes. Only the entries of the shards that `counts` accepts count.
fn capacity_mib(backup: &Backup, config: &Config, counts: impl Fn(ShardId) -> bool) -> u64 {
    let content_of = |shard: ShardId| backup.shard.get(shard.0 as usize).filter(|_| counts(shard));
    let bytes_of = |shard: ShardId| SHARD_BYTES + content_of(shard).map_or(0, |content| content.bytes);
    let lanes = (0..config.lanes).map(|lane| config.shards_of(LaneId(lane)).map(bytes_of).sum::<u64>());
    let longest_bytes = lanes.max().unwrap_or(0);
    ((longest_bytes + longest_bytes / 4).div_ceil(config.log.segment_bytes()).max(1) + 1) * config.log.segment_mib
}

/// Returns whether the log may exceed its capacity for a shard's entries.
fn is_borrowed(image: &BackupImage, config: &Config, shard: ShardId) -> bool {
    config.log.device.0.is_empty() && image.awaits_checkpoint(shard)
}

/// Returns the number of segments that the logs may have until the engine has saved, if their capacity is too small.
fn borrowed_segments(image: &BackupImage, config: &Config) -> Option<u64> {
    let segments =
        |counts: &dyn Fn(ShardId) -> bool| capacity_mib(&image.backup, config, counts) / config.log.segment_mib;
    let own = config.log.segments_max().filter(|own| *own < segments(&|_| true))?;
    let borrows = |shard| is_borrowed(image, config, shard);
    (0..config.shards).map(ShardId).any(borrows).then(|| own + segments(&borrows))
}

/// Refuses more shards after Kafka's catalog, which the gateway looks for only in the last shard. Refuses to reserve a
/// shard for Kafka that other clients use, because the node would not start.
fn check_kafka_shards(image: &BackupImage, config: &Config) -> Result<(), String> {
    let charters = image.charters();
    let is_kafka = |shard: u32| match charters[shard as usize].purpose {
        purpose if purpose.is_kafka() => Ok(Some(true)),
        _ => find_purpose(image, ShardId(shard)).map(|found| found.map(Purpose::is_kafka)),
    };
    let shards = image.backup.shard.len() as u32;
    if (1..config.shards).contains(&shards) && is_kafka(shards - 1)? == Some(true) {
        return Err(format!(
            "the backup has Kafka's catalog in its last shard, and with shards = {} the gateway would lose all topics \
             and offsets; keep shards = {shards}. Raising kafka.shards gives Kafka more of them",
            config.shards
        ));
    }
    for shard in (config.first_reserved_shard().0..shards).rev() {
        if is_kafka(shard)? == Some(false) {
            return Err(format!(
                "kafka.shards = {} reserves shard {shard}, which other clients use in the backup; reserve only the \
                 shards after it",
                config.kafka.shards
            ));
        }
    }
    Ok(())
}

/// Returns the purpose that a shard's entries show, or `None` if nobody uses it.
fn find_purpose(image: &BackupImage, shard: ShardId) -> Result<Option<Purpose>, String> {
    let copy = open_shard(image, shard);
    let mut writer = WriterState::of_base(&copy.state);
    let mut last = None;
    for piece in copy.pieces {
        for entry in record::records(&piece?).flatten() {
            writer = WriterState::of_entry(&entry.header).unwrap_or(writer);
            if entry.header.kind() == Some(RecordKind::Release) {
                last.take_if(|(index, _)| *index <= entry.header.serial);
            } else if entry.header.begins_record() {
                last = Some((entry.header.index, entry.payload.to_vec()));
            }
        }
    }
    let last = last.map(|(_, payload)| payload);
    Ok(derive_purpose(shard, image.backup.shard.len() as u32, writer != WriterState::Plain, last.as_deref()))
}

/// Writes the checkpoint and the logs. Overwrites no device before it knows that both fit.
fn fill(plan: &RestorePlan, store: StoreId, may_format: bool) -> Result<(), String> {
    let RestorePlan { image, config, .. } = plan;
    let claims = ClaimedDevices::claim_again(config, may_format, store).map_err(|error| error.to_string())?;
    let raise = image.catalog.as_ref().and_then(AlignedCatalog::raise_offsets);
    let raise = raise.as_ref();
    if may_format && !claims.are_blank() {
        // A used device may hold the only better copy of the data.
        rehearse(plan, &claims, raise).map_err(|what| format!("no device was changed, because {what}"))?;
    }
    image.checkpoint().map_or(Ok(()), |checkpoint| restore_checkpoint(image, &checkpoint, config))?;
    let borrowed = borrowed_segments(image, config);
    let noted = borrowed.map_or(Ok(()), |segments| BackupNote::BORROWED.write(config, segments));
    noted.map_err(|error| format!("cannot write to {}: {error}", config.data_dir.display()))?;
    let devices = claims.open(config, store).map_err(|error| error.to_string())?;
    for lane in (0..config.lanes).map(LaneId) {
        let written = write_log(config, lane, &devices, borrowed, |shard| Ok(open_raised(image, shard, raise)));
        written.map_err(|failure| describe_failure(plan, failure))?;
    }
    super::store::charters::write_restored(config, &image.charters())
        .map_err(|error| format!("cannot write the charters to {}: {error}", config.data_dir.display()))
}

fn describe_failure(plan: &RestorePlan, failure: RestoreFailure) -> String {
    match failure {
        RestoreFailure::Full { .. } => {
            format!("{} to {}, on a disk with that room", String::from(failure), plan.enough_mib)
        }
        RestoreFailure::Other(what) => what,
    }
}

/// Checks that the logs have room for the restore.
fn rehearse(plan: &RestorePlan, claims: &ClaimedDevices, raise: Option<&(ShardId, Vec<u8>)>) -> Result<(), String> {
    let RestorePlan { image, config, .. } = plan;
    for lane in (0..config.lanes).map(LaneId) {
        let mib = claims.formatted_mib(config, lane).map_err(|error| error.to_string())?;
        if mib < plan.enough_mib {
            let mib = borrowed_segments(image, config).map_or(mib, |segments| segments * config.log.segment_mib);
            rehearse_log(config, lane, mib, claims.block_bytes(), |shard| Ok(open_raised(image, shard, raise)))
                .map_err(|failure| describe_failure(plan, failure))?;
        }
    }
    Ok(())
}

/// Opens a shard of the backup, or a further shard.
fn open_shard(image: &BackupImage, shard: ShardId) -> ShardCopy<impl Iterator<Item = Result<Vec<u8>, String>>> {
    let held = ((shard.0 as usize) < image.backup.shard.len()).then_some(shard);
    let (before, state) = held.map(|shard| image.base(shard)).unwrap_or_default();
    ShardCopy { before, state: state.to_vec(), pieces: held.into_iter().flat_map(|shard| image.pieces(shard)) }
}

/// Like [`open_shard`], with the entry that raises Kafka's offsets at the end of its shard.
fn open_raised(
    image: &BackupImage,
    shard: ShardId,
    raise: Option<&(ShardId, Vec<u8>)>,
) -> ShardCopy<impl Iterator<Item = Result<Vec<u8>, String>>> {
    let ShardCopy { before, state, pieces } = open_shard(image, shard);
    let added = raise.filter(|(catalog, _)| *catalog == shard).map(|(_, entry)| Ok(entry.clone()));
    ShardCopy { before, state, pieces: pieces.chain(added) }
}

fn check_name(backup: &Backup, config: &Config) -> Result<(), String> {
    if backup.cluster == format!("{:016x}", config.cluster_id().0) {
        return Err(format!(
            "the backup is of the cluster {:?}; give the new cluster another name, so that nodes and clients of the two never \
             mix",
            config.cluster
        ));
    }
    Ok(())
}

fn check_config(backup: &Backup, config: &Config) -> Result<(), String> {
    let shards = backup.shard.len();
    if shards > config.shards as usize {
        return Err(format!(
            "the backup has {shards} shards, but the configuration says shards = {}; a restore drops no shard, so give \
             {shards} or more",
            config.shards
        ));
    }
    if backup.streams != config.engine.streams {
        return Err(format!("the backup needs engine.streams = {}", backup.streams));
    }
    super::store::bundles::compare("the backup", backup.has_bundles(), config)
}

/// Gives the checkpoint to the new cluster.
fn restore_checkpoint(image: &BackupImage, from: &Path, config: &Config) -> Result<(), String> {
    let (manifest, paths) = image.checkpoint_files(from)?;
    let store = CheckpointStore::new(config.checkpoints());
    let to = store.directory().join(UNFINISHED_CHECKPOINT);
    let copy = || {
        store.create()?;
        checkpoint::create_private(&to)?;
        for (file, path) in manifest.files.iter().zip(paths) {
            // `fs::copy` would keep the backup's mode, and an engine may run as another user than its node.
            let mut copy = File::create(to.join(&file.name))?;
            io::copy(&mut File::open(path)?, &mut copy)?;
            copy.sync_all()?;
        }
        let manifest = checkpoint::Manifest { cluster: config.cluster_id(), author: None, ..manifest };
        checkpoint::write_manifest(&to, &manifest.encode())?;
        store.adopt(&to).map(drop)
    };
    copy().map_err(|error| format!("cannot copy the checkpoint {} to {}: {error}", from.display(), to.display()))
}
