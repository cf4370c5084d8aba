//! Data directories of the legacy release, which calls a file with an unknown key damaged.
//!
//! In such a directory, `identity.toml` and `peers.toml` keep their legacy keys, so that an upgrade can be taken back.
//! The whole contents are in `identity.full.toml` and `peers.full.toml`. Release 6ba5879 ignores these files, and adds
//! its keys to `identity.toml`. From then on the directory is not legacy any more.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use crate::config::Config;
use crate::os::durable_file;

const IDENTITY: &str = "identity.toml";
const PEERS: &str = "peers.toml";

/// The keys of a peer that the legacy release knows.
const PEER_KEYS: [&str; 2] = ["node", "store"];

/// Returns whether the legacy release has formatted the directory, and can still read its identity.
fn is_legacy(directory: &Path) -> bool {
    read_table(&directory.join(IDENTITY)).is_some_and(|identity| !identity.contains_key("members"))
}

/// Returns whether the directory has the identity of the configuration's node.
pub(super) fn belongs_to(directory: &Path, config: &Config) -> bool {
    let Some(identity) = read_table(&directory.join(IDENTITY)) else { return false };
    let cluster = Value::from(format!("{:016x}", config.cluster_id().0));
    identity.get("cluster") == Some(&cluster) && identity.get("node") == Some(&Value::from(config.node))
}

/// Returns false only if the directory certainly has no identity.
pub(super) fn may_have_identity(directory: &Path) -> bool {
    directory.join(IDENTITY).try_exists().unwrap_or(true)
}

/// Returns the file with the whole identity of a directory.
pub(crate) fn identity_file(directory: &Path) -> PathBuf {
    let (short, full) = (directory.join(IDENTITY), full_file(directory, IDENTITY));
    if is_legacy(directory) && full.try_exists().unwrap_or(true) { full } else { short }
}

/// Returns the file with all that is known about the peers. After a return to the legacy release, only that release's
/// file may name every peer.
pub(crate) fn peers_file(directory: &Path) -> PathBuf {
    let (short, full) = (directory.join(PEERS), full_file(directory, PEERS));
    // The caller reports a read error. With the short file, it would overwrite or delete the full file.
    let is_current = match fs::read(&full) {
        Ok(bytes) => str::from_utf8(&bytes)
            .ok()
            .and_then(|text| text.parse::<Table>().ok())
            .is_some_and(|full| names_all(&full, read_table(&short))),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    };
    if is_current && is_legacy(directory) { full } else { short }
}

/// Replaces the identity of a directory, durably.
pub(crate) fn write_identity(directory: &Path, text: &str) -> io::Result<()> {
    let file = if is_legacy(directory) { full_file(directory, IDENTITY) } else { directory.join(IDENTITY) };
    durable_file::replace(&file, text.as_bytes())
}

/// Replaces the records of the peers, durably.
pub(crate) fn write_peers(directory: &Path, text: &str) -> io::Result<()> {
    if !is_legacy(directory) {
        return durable_file::replace(&directory.join(PEERS), text.as_bytes());
    }
    durable_file::replace(&full_file(directory, PEERS), text.as_bytes())?;
    let peers = legacy_peers(&text.parse().map_err(io::Error::other)?);
    let table = Table::from_iter([("peer".to_owned(), Value::from(peers))]);
    durable_file::replace(&directory.join(PEERS), table.to_string().as_bytes())
}

/// Moves the whole contents to the first files. The directory is not legacy afterwards.
///
/// Release 6ba5879 takes the first members of a legacy directory from the configuration. Call this function when the
/// configuration names other members, which the legacy release cannot serve either.
pub(crate) fn leave_legacy(directory: &Path) -> io::Result<()> {
    if !is_legacy(directory) {
        return Ok(());
    }
    // The identity comes last, because it decides which files count.
    for (whole, name) in [(peers_file(directory), PEERS), (identity_file(directory), IDENTITY)] {
        if whole != directory.join(name) {
            durable_file::replace(&directory.join(name), &fs::read(&whole)?)?;
        }
    }
    for name in [PEERS, IDENTITY] {
        // Nothing reads a file that stays.
        let _ = fs::remove_file(full_file(directory, name));
    }
    Ok(())
}

fn full_file(directory: &Path, name: &str) -> PathBuf {
    directory.join(name).with_extension("full.toml")
}

/// Returns `None` if the file is missing or damaged. Its reader reports the damage.
fn read_table(file: &Path) -> Option<Table> {
    fs::read_to_string(file).ok()?.parse().ok()
}

fn legacy_peers(file: &Table) -> Vec<Table> {
    let peers = file.get("peer").and_then(Value::as_array).into_iter().flatten();
    let mut peers: Vec<Table> = peers.filter_map(Value::as_table).cloned().collect();
    for peer in &mut peers {
        peer.retain(|key, _| PEER_KEYS.contains(&key));
    }
    peers
}

fn names_all(full: &Table, short: Option<Table>) -> bool {
    let known = legacy_peers(full);
    legacy_peers(&short.unwrap_or_default()).iter().all(|peer| known.contains(peer))
}
