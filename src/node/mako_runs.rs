//! The directories of the drop-in's runs.
//!
//! ```text
//! DATA/shard-0[-RUN]/PROCESS/           the node's data directory
//! DATA/shard-0[-RUN]/PROCESS/ended      there while the last log of every partition is an end mark
//! DATA/shard-0[-RUN]/ended-FOUNDING     the same, for processes that share DATA and have missed the end
//! DATA/shard-0[-RUN]/PROCESS.ended-1/   a log that was set aside; `PROCESS.earlier-1` if an earlier release wrote it
//! DATA/PROCESS/                         the data directory of the first release
//! ```

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::store::files::{hex, read_toml};
use super::store::founding;
use super::store::identity::lock;
use super::store::migration::identity_file;
use crate::config::{Config, cluster_id};
use crate::node::error::StartError;

const ENDED: &str = "ended";

/// The name of the first release's cluster.
const FIRST_CLUSTER: &str = "mako";

/// The keys of `identity.toml` that every release writes.
#[derive(Debug, Deserialize)]
struct StoredIdentity {
    cluster: String,
    shards: u32,
}

#[derive(Debug, Deserialize)]
struct StoredHistory {
    founding: String,
}

/// The state of a process's directory at the start of a run.
#[derive(Debug, Default)]
pub(crate) struct RunStart {
    /// Whether the directory has the log of an unfinished run.
    pub(crate) continues: bool,
    /// One line for each log that was set aside or is continued.
    pub(crate) notes: Vec<String>,
}

/// Sets aside the logs that a new run cannot continue. `root` is DATA, and `earlier_cluster` is the name that the
/// cluster had before the drop-in stamped its logs. The configuration has one shard more than there are partitions.
pub(crate) fn begin(config: &Config, root: &Path, earlier_cluster: &str) -> Result<RunStart, StartError> {
    let directory = &config.data_dir;
    let mut start = RunStart::default();
    if let Some(first) = first_release_log(config, root) {
        start.notes.extend(set_aside_earlier(&first)?);
    }
    let Some(identity) = read_identity(directory)? else { return Ok(start) };
    if identity.cluster == hex(cluster_id(earlier_cluster).0) {
        start.notes.extend(set_aside_earlier(directory)?);
    } else if directory.join(ENDED).exists() || shared_mark(directory).is_some_and(|mark| mark.exists()) {
        let aside = set_aside(directory, "ended")?;
        start.notes.extend(aside.map(|aside| {
            format!("the last run has ended, so this run begins with an empty log; its log is now {}", aside.display())
        }));
    } else if identity.shards != config.shards {
        let reason = format!(
            "it has an unfinished run with {} partitions, and Mako's files have {} (a new PLIMSOLL_RUN begins a new run)",
            identity.shards.saturating_sub(1),
            config.shards - 1
        );
        return Err(StartError::DataDirMismatch { path: directory.clone(), reason });
    } else {
        start.continues = true;
        start.notes.push(format!(
            "{} has the logs of an unfinished run, which are applied first; a new PLIMSOLL_RUN begins with an empty log",
            directory.display()
        ));
    }
    Ok(start)
}

/// Records whether the run in a data directory has ended.
pub(crate) fn record_end(directory: &Path, has_ended: bool) -> io::Result<()> {
    for mark in [directory.join(ENDED)].into_iter().chain(shared_mark(directory)) {
        let changed = if has_ended { create_mark(&mark) } else { fs::remove_file(&mark) };
        if changed.is_err() && mark.exists() != has_ended {
            return changed;
        }
    }
    Ok(())
}

/// Returns the directory in which the first release has kept this process's log, if there is one.
pub(crate) fn first_release_log(config: &Config, root: &Path) -> Option<PathBuf> {
    let directory = root.join(config.data_dir.file_name()?);
    let identity = read_identity(&directory).ok()??;
    (identity.cluster == hex(cluster_id(FIRST_CLUSTER).0)).then_some(directory)
}

/// Several processes may create the same mark at once.
fn create_mark(mark: &Path) -> io::Result<()> {
    fs::File::create(mark)?;
    sync_parent(mark)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| fs::File::open(parent)?.sync_all())
}

fn read_identity(directory: &Path) -> Result<Option<StoredIdentity>, StartError> {
    read_toml(&identity_file(directory))
}

/// Returns the mark beside the directory, which names the founding of its cluster.
fn shared_mark(directory: &Path) -> Option<PathBuf> {
    let history: StoredHistory = read_toml(&directory.join(founding::FILE)).ok()??;
    let founding = u64::from_str_radix(&history.founding, 16).ok().filter(|founding| *founding != 0)?;
    Some(directory.with_file_name(format!("{ENDED}-{}", hex(founding))))
}

fn set_aside_earlier(directory: &Path) -> Result<Option<String>, StartError> {
    Ok(set_aside(directory, "earlier")?.map(|aside| {
        format!(
            "{} had the log of an earlier release, which this run does not apply. The log is set aside as {}. To apply \
             it, move it back and run the program with that release",
            directory.display(),
            aside.display()
        )
    }))
}

/// Renames a data directory to `NAME.KIND-NUMBER`. Fails if a node uses it. `None`: another process was faster.
fn set_aside(directory: &Path, kind: &str) -> Result<Option<PathBuf>, StartError> {
    let _lock = match lock(directory) {
        Err(_) if !directory.exists() => return Ok(None),
        locked => locked?,
    };
    let mut aside = PathBuf::new();
    for number in 1.. {
        let mut name = directory.as_os_str().to_owned();
        name.push(format!(".{kind}-{number}"));
        aside = name.into();
        if !aside.exists() {
            break;
        }
    }
    let moved = fs::rename(directory, &aside).and_then(|()| sync_parent(directory));
    moved.map_err(|error| StartError::data_dir(directory, "cannot set its log aside", error))?;
    Ok(Some(aside))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::support::{TempDir, temp_dir};
    use crate::types::NodeId;

    /// A directory DATA, with two partitions.
    struct Data(TempDir);

    impl Data {
        fn store(&self, path: &str, cluster: &str, shards: u32, founding: u64) -> PathBuf {
            let directory = self.0.path().join(path);
            fs::create_dir_all(&directory).unwrap();
            let identity = format!("cluster = \"{}\"\nshards = {shards}\nnode = 1\n", hex(cluster_id(cluster).0));
            fs::write(directory.join("identity.toml"), identity).unwrap();
            fs::write(directory.join(founding::FILE), format!("founding = \"{}\"\n", hex(founding))).unwrap();
            directory
        }

        fn begin(&self, process: &str) -> Result<RunStart, StartError> {
            let mut config = Config::new("today", NodeId(1), self.0.path().join("shard-0").join(process), Vec::new());
            config.shards = 3;
            begin(&config, self.0.path(), "mako-0")
        }

        fn has_log(&self, path: &str) -> bool {
            self.0.path().join(path).join("identity.toml").exists()
        }
    }

    #[test]
    fn logs_of_both_releases_are_named_and_set_aside() {
        let data = Data(temp_dir());
        data.store("p1", "mako", 2, 0);
        data.store("shard-0/p1", "mako-0", 2, 0);
        let start = data.begin("p1").unwrap();
        assert!(!start.continues && !data.has_log("p1") && !data.has_log("shard-0/p1"));
        assert_eq!(start.notes.len(), 2);
        for (note, aside) in start.notes.iter().zip(["p1.earlier-1", "shard-0/p1.earlier-1"]) {
            assert!(data.has_log(aside) && note.contains(data.0.path().join(aside).to_str().unwrap()), "{note}");
        }
    }

    #[test]
    fn log_of_a_running_node_stays() {
        let data = Data(temp_dir());
        let _lock = lock(&data.store("shard-0/p1", "mako-0", 2, 0)).unwrap();
        assert!(matches!(data.begin("p1"), Err(StartError::DataDirLocked { .. })));
        assert!(data.has_log("shard-0/p1"));
    }

    #[test]
    fn each_ended_run_is_kept_under_its_own_name() {
        let data = Data(temp_dir());
        for run in 1..=2 {
            record_end(&data.store("shard-0/p1", "today", 7, run), true).unwrap();
            assert!(!data.begin("p1").unwrap().continues);
        }
        assert!(data.has_log("shard-0/p1.ended-1") && data.has_log("shard-0/p1.ended-2"));
    }

    #[test]
    fn process_that_missed_the_end_learns_it_from_another_one() {
        let data = Data(temp_dir());
        record_end(&data.store("shard-0/p1", "today", 3, 5), true).unwrap();
        data.store("shard-0/p2", "today", 3, 5);
        assert!(!data.begin("p2").unwrap().continues);
        data.store("shard-0/p2", "today", 3, 6);
        assert!(data.begin("p2").unwrap().continues);
    }

    #[test]
    fn log_after_the_end_marks_continues_the_run() {
        let data = Data(temp_dir());
        let directory = data.store("shard-0/p1", "today", 3, 5);
        record_end(&directory, true).unwrap();
        record_end(&directory, false).unwrap();
        assert!(data.begin("p1").unwrap().continues);
    }

    #[test]
    fn unfinished_run_with_other_partitions_is_rejected() {
        let data = Data(temp_dir());
        data.store("shard-0/p1", "today", 2, 5);
        let error = data.begin("p1").unwrap_err().to_string();
        assert!(error.contains("with 1 partitions, and Mako's files have 2"), "{error}");
        assert!(data.has_log("shard-0/p1"));
    }
}
