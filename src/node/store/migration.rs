//! Data directories that the first build has formatted. Their `identity.toml` lacks the key `members`.
//!
//! Releases up to 0.1.3 kept the first build's keys in `identity.toml` and `peers.toml` of such a directory, and wrote
//! the whole contents to `identity.full.toml` and `peers.full.toml`. A node's start moves them to the first files.
//! Commands that only read a directory must find them before that.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use crate::os::durable_file;

const IDENTITY: &str = "identity.toml";
pub(super) const PEERS: &str = "peers.toml";

/// The keys of a peer that the first build knows.
const PEER_KEYS: [&str; 2] = ["node", "store"];

/// Returns whether the first build has formatted the directory, and no start has migrated it.
pub(super) fn is_legacy(directory: &Path) -> bool {
    read_table(&directory.join(IDENTITY)).is_some_and(|identity| !identity.contains_key("members"))
}

/// Returns the file with the whole identity of a directory.
pub(crate) fn identity_file(directory: &Path) -> PathBuf {
    let full = full_file(directory, IDENTITY);
    if is_legacy(directory) && full.try_exists().unwrap_or(true) { full } else { directory.join(IDENTITY) }
}

/// Returns the file with all that is known about the peers. After a return to the first build, only that build's file
/// may name every peer.
pub(super) fn peers_file(directory: &Path) -> PathBuf {
    let short = directory.join(PEERS);
    let full = full_file(directory, PEERS);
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

/// Replaces the identity of a directory durably, and migrates the directory. `identity` has the key `members`.
pub(super) fn write_identity(directory: &Path, identity: &str) -> io::Result<()> {
    let peers = peers_file(directory);
    if peers != directory.join(PEERS) {
        durable_file::replace(&directory.join(PEERS), &fs::read(&peers)?)?;
    }
    // The identity comes last, because it decides which files count.
    durable_file::replace(&directory.join(IDENTITY), identity.as_bytes())?;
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn migration_keeps_the_file_that_names_all_peers() {
        let identity = "node = 1\nmembers = [1, 2]\n";
        let peer = "[[peer]]\nnode = 2\nstore = \"aa\"\n";
        let full = format!("{peer}incarnation = 4\nrun = \"bb\"\n");
        // The first build has run again, and has met another peer.
        let longer = format!("{peer}[[peer]]\nnode = 3\nstore = \"cc\"\n");
        for (short, whole) in [(peer, &full), (&longer, &longer)] {
            let place = crate::support::temp_dir();
            let path = place.path();
            for (name, first, second) in [(IDENTITY, "node = 1\n", identity), (PEERS, short, &full)] {
                fs::write(path.join(name), first).unwrap();
                fs::write(full_file(path, name), second).unwrap();
            }
            let contents = || [identity_file(path), peers_file(path)].map(|file| fs::read_to_string(file).unwrap());
            assert_eq!(contents(), [identity, whole]);
            write_identity(path, identity).unwrap();
            assert_eq!(contents(), [identity, whole]);
            assert_eq!(fs::read_dir(path).unwrap().count(), 2);
        }
    }
}
