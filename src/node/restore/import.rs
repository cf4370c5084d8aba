//! Founds a cluster with an engine's existing database.
//!
//! The files become a checkpoint. The log of shard 0 begins after one entry that only this checkpoint covers, as if the
//! log had dropped it. No engine can therefore replay the log without the files, and a node that joins fetches them.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use ring::digest::{Context, SHA256};

use super::directory::{RestoredDirectory, check_founder, describe_refusal, has_cluster};
use super::log_writer::write_log;
use crate::backup::complete_checkpoint;
use crate::backup::series::SharedFiles;
use crate::checkpoint::{AtPath as _, CheckpointStore, MANIFEST, Manifest, RESERVED_NAMES};
use crate::config::{Config, ConfigError, invalid};
use crate::log::Reclaim;
use crate::log::restore::ShardCopy;
use crate::node::Node;
use crate::node::imported::{ImportError, ImportedDatabase};
use crate::node::store::devices::{ClaimedDevices, LogDevices};
use crate::types::{EntryId, Index, LaneId, StoreId, Term};
use crate::watermark::epochs::Registry;
use crate::watermark::replay::ReplayQueue;
use crate::watermark::{REGISTRY_SHARD, StreamBase};

/// The entry of shard 0 that stands for the database.
const IMPORTED: EntryId = EntryId { term: Term(1), index: Index(1) };

/// Length of one read of a file.
const READ_BYTES: usize = 1 << 20;

impl ImportError {
    fn storage(error: impl ToString) -> ImportError {
        ImportError::Storage(error.to_string())
    }

    fn unreadable(path: &Path, error: &io::Error) -> ImportError {
        ImportError::Database(format!("cannot read {}: {error}; give a readable database", path.display()))
    }
}

impl Node {
    /// Founds a cluster with an engine's database, like [`Node::create`], without starting the node. `directory`
    /// holds files such as [`Engine::save`](crate::Engine::save) writes. Each engine's first call is then
    /// [`Engine::load`](crate::Engine::load) with a copy of them. `may_format`: formats block devices for the log that
    /// hold something else.
    ///
    /// `directory` may also be a checkpoint of another cluster, or a [backup](crate::backup) whose checkpoint holds all
    /// its transactions.
    ///
    /// Call it for one voter only. The other members start with empty directories, and fetch the files.
    ///
    /// # Errors
    /// If the configuration has no streams, the data directory is not empty, `directory` holds no files or anything
    /// else, or a file cannot be read or written. No node starts on an incomplete data directory, and the next import
    /// accepts it.
    pub fn import(directory: &Path, config: &Config, may_format: bool) -> Result<ImportedDatabase, ImportError> {
        check_config(config).map_err(ImportError::Config)?;
        if has_cluster(config).map_err(ImportError::storage)? {
            return Err(ImportError::HasLog(config.data_dir.clone()));
        }
        let checkpoint = complete_checkpoint(directory).map_err(ImportError::Database)?;
        let directory = checkpoint.as_deref().unwrap_or(directory);
        let shared = check_checkpoint(directory, config)?;
        let files = list_files(directory, &shared)?;
        let target = RestoredDirectory::begin(config).map_err(describe_refusal).map_err(ImportError::Storage)?;
        let imported =
            fill(directory, &shared, &files, config, target.store, may_format).inspect_err(|_| target.abandon())?;
        let checksum = ((imported.id >> 48) as u16).max(1);
        target.finish(config, checksum).map_err(ImportError::storage)?;
        Ok(imported)
    }
}

fn check_config(config: &Config) -> Result<(), ConfigError> {
    check_founder(config)?;
    if !config.engine.streams {
        return Err(invalid("engine.streams", "is false; set it to true, because only an engine can load a database"));
    }
    if config.log.reclaim == Reclaim::Oldest {
        return Err(invalid("log.reclaim", "is \"oldest\"; set it to \"saved\", so that new nodes fetch the database"));
    }
    Ok(())
}

/// Returns the manifest, if the directory is a checkpoint.
fn read_manifest(directory: &Path) -> Option<Manifest> {
    let path = Some(directory.join(MANIFEST)).filter(|path| path.is_file())?;
    Manifest::decode(&fs::read_to_string(path).ok()?).ok()
}

/// Checks the files against their manifest, if the directory is a checkpoint. Returns the name and the place of each
/// file that a continuous backup keeps outside the directory.
fn check_checkpoint(directory: &Path, config: &Config) -> Result<Vec<(String, PathBuf)>, ImportError> {
    let Some(manifest) = read_manifest(directory) else { return Ok(Vec::new()) };
    if manifest.cluster == config.cluster_id() {
        let what = "is the name of the checkpoint's cluster; give the new cluster another name, so that nodes and \
                    clients of the two never mix";
        return Err(ImportError::Config(invalid("cluster", what)));
    }
    let paths = SharedFiles::beside(&directory.join("..")).locate(directory, &manifest).map_err(|what| {
        ImportError::Database(format!("the checkpoint {} is damaged: {what}; import another copy", directory.display()))
    })?;
    let files = manifest.files.into_iter().map(|file| file.name).zip(paths);
    Ok(files.filter(|(name, path)| *path != directory.join(name)).collect())
}

/// A file of the database, as it was before the copy.
#[derive(Debug, PartialEq, Eq)]
struct DatabaseFile {
    name: String,
    path: PathBuf,
    len_bytes: u64,
    modified: Option<std::time::SystemTime>,
}

/// Returns the files of a database by name. Fails if one cannot be opened, or cannot be part of a checkpoint.
/// Leaves out Plimsoll's own files of a checkpoint, which describe the log of another cluster.
fn list_files(directory: &Path, shared: &[(String, PathBuf)]) -> Result<Vec<DatabaseFile>, ImportError> {
    let is_checkpoint = read_manifest(directory).is_some();
    let mut files = Vec::new();
    let entries = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = entries.map_err(|error| ImportError::unreadable(directory, &error))?;
    let own = entries.iter().map(|entry| (entry.file_name(), entry.path()));
    for (name, path) in own.chain(shared.iter().map(|(name, path)| (name.into(), path.clone()))) {
        let refused = |what: &str| ImportError::Database(format!("{path:?} {what}"));
        let Some(name) = name.into_string().ok().filter(|name| !name.contains('\n')) else {
            return Err(refused("has a name that is not one line of UTF-8; rename it"));
        };
        if RESERVED_NAMES.contains(&name.as_str()) {
            if is_checkpoint {
                continue;
            }
            return Err(refused("has a name that checkpoints reserve; rename it, or remove it if it is Plimsoll's"));
        }
        let found = fs::metadata(&path).map_err(|error| ImportError::unreadable(&path, &error))?;
        if !found.is_file() {
            return Err(refused("is no regular file; give a directory with only the files that `load` reads"));
        }
        File::open(&path).map_err(|error| ImportError::unreadable(&path, &error))?;
        files.push(DatabaseFile { name, path, len_bytes: found.len(), modified: found.modified().ok() });
    }
    if files.is_empty() {
        let remedy = "give the database's files, or run `plimsoll create --empty` for empty tables";
        return Err(ImportError::Database(format!("{} is empty; {remedy}", directory.display())));
    }
    files.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    Ok(files)
}

/// Writes the checkpoint and the logs. Formats no device before all files are copied.
fn fill(
    directory: &Path,
    shared: &[(String, PathBuf)],
    files: &[DatabaseFile],
    config: &Config,
    store: StoreId,
    may_format: bool,
) -> Result<ImportedDatabase, ImportError> {
    let claims = ClaimedDevices::claim_again(config, may_format, store).map_err(ImportError::storage)?;
    let id = write_checkpoint(directory, shared, files, config)?;
    let devices = claims.open(config, store).map_err(ImportError::storage)?;
    write_logs(config, &devices).map_err(ImportError::Storage)?;
    Ok(ImportedDatabase { id, files: files.len(), bytes: files.iter().map(|file| file.len_bytes).sum() })
}

/// Returns the id of the copied files.
fn write_checkpoint(
    directory: &Path,
    shared: &[(String, PathBuf)],
    files: &[DatabaseFile],
    config: &Config,
) -> Result<u64, ImportError> {
    let mut covered = vec![Index::ZERO; config.shards as usize];
    covered[REGISTRY_SHARD.0 as usize] = IMPORTED.index;
    let store = CheckpointStore::new(config.checkpoints());
    let writer = store.begin(config.cluster_id(), covered).map_err(ImportError::storage)?;
    let mut digest = Context::new(&SHA256);
    for DatabaseFile { name, path, len_bytes, .. } in files {
        digest.update(format!("{len_bytes} {name}\n").as_bytes());
        copy(path, &writer.path().join(name), &mut digest)?;
    }
    if list_files(directory, shared)? != files {
        let remedy = "stop the program that writes there, and import again";
        return Err(ImportError::Database(format!("{} has changed during the import; {remedy}", directory.display())));
    }
    writer.write_replica(&ReplayQueue::new(0)).map_err(ImportError::storage)?;
    writer.save().map_err(ImportError::storage)?;
    Ok(u64::from_be_bytes(*digest.finish().as_ref().first_chunk().expect("a SHA-256 has 32 bytes")))
}

fn copy(from: &Path, to: &Path, digest: &mut Context) -> Result<(), ImportError> {
    let mut source = File::open(from).map_err(|error| ImportError::unreadable(from, &error))?;
    let mut copy = File::create_new(to).at("create", to).map_err(ImportError::storage)?;
    let mut bytes = vec![0; READ_BYTES];
    loop {
        let read = match source.read(&mut bytes) {
            Ok(0) => return Ok(()),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(ImportError::unreadable(from, &error)),
        };
        digest.update(&bytes[..read]);
        copy.write_all(&bytes[..read]).at("write", to).map_err(ImportError::storage)?;
    }
}

fn write_logs(config: &Config, devices: &LogDevices) -> Result<(), String> {
    let registry = Some(Registry::default());
    let base = StreamBase { scanned: IMPORTED.index, last_used: IMPORTED.index, registry, ..StreamBase::default() };
    let mut state = Vec::new();
    base.encode(&mut state);
    for lane in (0..config.lanes).map(LaneId) {
        write_log(config, lane, devices, None, |shard| {
            let before = if shard == REGISTRY_SHARD { IMPORTED } else { EntryId::default() };
            Ok(ShardCopy { before, state: state.clone(), pieces: std::iter::empty() })
        })?;
    }
    Ok(())
}
