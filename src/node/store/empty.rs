//! A data directory without an identity: its check, its creation, and its preparation at a node's first start.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::files::{hex, if_exists};
use super::founding;
use crate::checkpoint::CheckpointStore;
use crate::config::Config;
use crate::logging::log_info;
use crate::node::error::StartError;
use crate::os::durable_file;
use crate::os::random::random_u64;
use crate::types::StoreId;

/// File that marks a directory in which a command is founding a cluster.
pub(crate) const RESTORING: &str = "restoring";

/// The bit of a directory's mode that lets its group pass through it.
const GROUP_SEARCH: u32 = 0o010;

/// The use that a starting node makes of an empty data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EmptyDirectory {
    Joins,
    /// The node is a first member, and a majority of such nodes founds a cluster. Only Mako's drop-in may do this,
    /// because each of its runs is a new cluster.
    FoundsByMajority,
}

/// Creates a missing data directory. With `engine.socket` the node's group may pass through it, whatever the umask, so
/// that engines reach the checkpoints.
pub(crate) fn create(config: &Config) -> Result<(), StartError> {
    let path = &config.data_dir;
    let missing: Vec<&Path> = path.ancestors().take_while(|it| !it.as_os_str().is_empty() && !it.exists()).collect();
    fs::create_dir_all(path).map_err(|error| StartError::data_dir(path, "cannot create it", error))?;
    for created in missing.into_iter().filter(|_| config.engine.socket.is_some()) {
        let failed = |error| StartError::data_dir(created, "cannot open it to the node's group", error);
        let mode = fs::metadata(created).map_err(failed)?.permissions().mode();
        if mode & GROUP_SEARCH == 0 {
            fs::set_permissions(created, fs::Permissions::from_mode(mode & 0o777 | GROUP_SEARCH)).map_err(failed)?;
        }
    }
    Ok(())
}

/// Rejects a directory that is not empty and has no identity.
pub(crate) fn check(path: &Path) -> Result<(), StartError> {
    if path.join(RESTORING).exists() {
        let reason = "`plimsoll create`, `restore` or `import` has not finished there; repeat that command, or empty the \
                      directory so that the node joins another node's cluster";
        return Err(StartError::DataDirMismatch { path: path.to_owned(), reason: reason.to_owned() });
    }
    let failed = |error| StartError::data_dir(path, "cannot read it", error);
    let Some(entries) = if_exists(fs::read_dir(path)).map_err(failed)? else { return Ok(()) };
    // A node that stops before it has formatted the directory leaves the first four. Ext filesystems make `lost+found`
    // at the root of every mount. An operator may have linked `checkpoints` to another disk.
    const IGNORED: [&str; 6] =
        ["lock", founding::WAITING_FILE, "waiting.new", "identity.toml.new", "lost+found", "checkpoints"];
    for entry in entries {
        let name = entry.map_err(failed)?.file_name();
        if !IGNORED.iter().any(|ignored| name == *ignored) {
            let reason = format!("it has no identity.toml and is not empty (there is {})", name.to_string_lossy());
            return Err(StartError::DataDirMismatch { path: path.to_owned(), reason });
        }
    }
    Ok(())
}

/// Prepares an empty directory for its identity, and returns its id.
pub(super) fn prepare(config: &Config, usage: EmptyDirectory) -> Result<StoreId, StartError> {
    let path = &config.data_dir;
    let store = match usage {
        EmptyDirectory::Joins => {
            let marked = durable_file::replace(&path.join(founding::WAITING_FILE), b"");
            marked.map_err(|error| StartError::data_dir(path, "cannot write there", error))?;
            joining_store()
        }
        EmptyDirectory::FoundsByMajority => {
            let store = first_store();
            // An engine would skip the entries of a new cluster that an earlier cluster's checkpoint seems to cover.
            let moved = CheckpointStore::new(config.checkpoints()).set_aside(&format!("before-{}", hex(store.0)));
            let failed = |error| StartError::data_dir(path, "cannot move earlier checkpoints away", error);
            for to in moved.map_err(failed)? {
                log_info(format_args!("moved the checkpoint of an earlier log to {}", to.display()));
            }
            store
        }
    };
    founding::sort_checkpoints(config, true)?;
    Ok(store)
}

/// Draws the id of a directory with which a node joins a cluster.
pub(super) fn joining_store() -> StoreId {
    StoreId::joining((random_u64() >> 32) as u32 | 1)
}

/// Draws the id of a directory with which a cluster begins.
pub(crate) fn first_store() -> StoreId {
    StoreId(random_u64()).untagged()
}
