//! Files as the legacy release has written them.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::{Path, PathBuf};

use super::{config, directory};
use crate::config::Config;
use crate::support::{TempDir, temp_dir};

const CONFIG: &str = r#"
cluster = "00000000000000aa"
node = 1
data_dir = "data"
[[member]]
id = 1
peer = "127.0.0.1:7100"
client = "127.0.0.1:7200"
[log]
segment_mib = 8
capacity_mib = 32
"#;

const IDENTITY: &str = r#"format = 1
cluster = "00000000000000aa"
node = 1
lanes = 1
shards = 1
segment_mib = 8
store = "5d3f1c2b4a697886"
"#;

/// A temporary directory.
struct Place(TempDir);

impl Place {
    fn write(&self, name: &str, text: &str) {
        let file = self.0.path().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }

    /// Returns `data_dir` of a configuration in `etc` after a start in this directory, and the number of warnings.
    fn data_dir(&self) -> (PathBuf, usize) {
        let mut config = Config::from_toml(CONFIG).unwrap();
        config::keep_legacy_data_dir(&mut config, &self.0.path().join("etc"), self.0.path());
        (config.data_dir, config.warnings.len())
    }
}

fn read(file: impl AsRef<Path>) -> String {
    fs::read_to_string(file).unwrap()
}

#[test]
fn removed_keys_load_with_a_warning() {
    let found = Config::from_toml(&format!("{CONFIG}segments_ahead = 3\nio_poll = false\n")).unwrap();
    assert!(found.warnings[0].contains("log.segments_ahead") && found.warnings[1].contains("log.io_poll"));
    assert_eq!(Config { warnings: Vec::new(), ..found }, Config::from_toml(CONFIG).unwrap());
    let error = Config::from_toml(&format!("{CONFIG}io_poll = false\nio_pol = false\n")).unwrap_err().to_string();
    assert!(error.contains("line 13") && error.contains("io_pol`"), "{error}");
}

#[test]
fn relative_data_dir_starts_at_the_working_directory_only_if_the_data_is_there() {
    let place = Place(temp_dir());
    let unchanged = |warnings| ("data".into(), warnings);
    assert_eq!(place.data_dir(), unchanged(0), "a new node");
    place.write("data/identity.toml", &IDENTITY.replace("node = 1", "node = 2"));
    assert_eq!(place.data_dir(), unchanged(0), "the directory of another node");
    place.write("data/identity.toml", IDENTITY);
    assert_eq!(place.data_dir(), (place.0.path().join("data"), 1));
    place.write("etc/data/identity.toml", &format!("{IDENTITY}members = [1]\n"));
    assert_eq!(place.data_dir(), unchanged(1), "both places have an identity");
}

#[test]
fn legacy_directory_keeps_its_keys_until_it_leaves_the_release() {
    let place = Place(temp_dir());
    let (path, identity) = (place.0.path(), format!("{IDENTITY}members = [1, 2]\n"));
    let peer = "[[peer]]\nnode = 2\nstore = \"aa\"\n";
    let full_peer = format!("{peer}incarnation = 4\nrun = \"bb\"\n");
    place.write("identity.toml", IDENTITY);
    directory::write_identity(path, &identity).unwrap();
    directory::write_peers(path, &full_peer).unwrap();
    let first_files = || [read(path.join("identity.toml")), read(path.join("peers.toml"))];
    let whole_files = || [read(directory::identity_file(path)), read(directory::peers_file(path))];
    assert_eq!(first_files(), [IDENTITY, peer]);
    assert_eq!(whole_files(), [&*identity, &*full_peer]);

    // The legacy release runs again, and meets another peer.
    let both = format!("{peer}[[peer]]\nnode = 3\nstore = \"cc\"\n");
    place.write("peers.toml", &both);
    assert_eq!(whole_files()[1], both);

    directory::write_peers(path, &full_peer).unwrap();
    directory::leave_legacy(path).unwrap();
    assert_eq!(first_files(), [&*identity, &*full_peer]);
    assert_eq!(whole_files(), first_files());
}
