//! A relative `data_dir` whose data lies below the working directory, where the first build has put it.

use std::fs;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

const IDENTITY: &str = "identity.toml";

/// The node whose data directory is looked for.
#[derive(Clone, Copy)]
pub(super) struct DirectoryOwner {
    pub(super) cluster: u64,
    pub(super) node: u32,
}

/// Makes a relative `data_dir` start at `working_directory` if only that place holds the node's data. A lone node would
/// otherwise found an empty cluster beside its data. Returns a warning if that place holds such data.
pub(super) fn keep_legacy_data_dir(
    data_dir: &mut PathBuf,
    owner: DirectoryOwner,
    file_directory: &Path,
    working_directory: &Path,
) -> Option<String> {
    let legacy = working_directory.join(&data_dir);
    let current = file_directory.join(&data_dir);
    if data_dir.as_os_str().is_empty() || resolved(&legacy) == resolved(&current) || !belongs_to(&legacy, owner) {
        return None;
    }
    let legacy_text = legacy.display();
    let current_text = current.display();
    if current.join(IDENTITY).try_exists().unwrap_or(true) {
        return Some(format!(
            "data_dir is {current_text}, but {legacy_text} is a data directory of this node, too, and may hold other \
             records; write the absolute path of the right one"
        ));
    }
    data_dir.clone_from(&legacy);
    Some(format!(
        "data_dir is {legacy_text}, as in the earlier release, although relative paths now start at the \
         configuration's directory ({current_text}); write the absolute path"
    ))
}

fn resolved(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Returns whether the directory has a readable identity of this node.
fn belongs_to(directory: &Path, DirectoryOwner { cluster, node }: DirectoryOwner) -> bool {
    let text = fs::read_to_string(directory.join(IDENTITY)).unwrap_or_default();
    let identity: Table = text.parse().unwrap_or_default();
    let cluster = Value::from(format!("{cluster:016x}"));
    identity.get("cluster") == Some(&cluster) && identity.get("node") == Some(&Value::from(node))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn relative_data_dir_starts_at_the_working_directory_only_if_the_data_is_there() {
        let place = crate::support::temp_dir();
        let format = |name: &str, node: u32| {
            let directory = place.path().join(name);
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join(IDENTITY), format!("cluster = \"00000000000000aa\"\nnode = {node}\n")).unwrap();
        };
        let found = || {
            let mut data_dir = PathBuf::from("data");
            let owner = DirectoryOwner { cluster: 0xaa, node: 1 };
            let warning = keep_legacy_data_dir(&mut data_dir, owner, &place.path().join("etc"), place.path());
            (data_dir, warning.is_some())
        };
        assert_eq!(found(), ("data".into(), false), "a new node");
        format("data", 2);
        assert_eq!(found(), ("data".into(), false), "the directory of another node");
        format("data", 1);
        assert_eq!(found(), (place.path().join("data"), true));
        format("etc/data", 1);
        assert_eq!(found(), ("data".into(), true), "both places have an identity");
    }
}
