//! The checks before a run may write into its directory.

use std::path::Path;
use std::time::{Duration, Instant};

use super::options::FollowOptions;
use super::pauses::{StaleLog, reaches};
use super::steps::{DEADLINE, StepCopier, StepFailure};
use crate::backup::BackupError;
use crate::backup::series::{LockedSeries, RunId};
use crate::client::{ContinuousBackup, name_backup};
use crate::config::Config;
use crate::os::shell::shell_word;
use crate::types::ClusterLevel;

/// The pause between two questions to the cluster.
const ASK_PERIOD: Duration = Duration::from_millis(250);

/// The silence after which a run on another machine is taken over. A run reports once a second.
const RIVAL_SILENCE: Duration = Duration::from_secs(3);

/// The time for which an empty directory waits for the level in silence. A new cluster has risen by then.
const LEVEL_WAIT: Duration = Duration::from_secs(2);

/// Waits until the cluster has said which backups it knows, and returns its level. Fails if this run must not write.
pub(super) fn await_admission(
    config: &Config,
    options: &FollowOptions,
    target: &LockedSeries,
    copier: &mut StepCopier,
    must_stop: &impl Fn() -> bool,
) -> Result<ClusterLevel, BackupError> {
    let series = target.series();
    let directory = &series.directory;
    let cluster = format!("{:016x}", config.cluster_id().0);
    if let Some((other, _)) = series.history()?.filter(|(stated, _)| *stated != cluster) {
        let what = format!("its id is {other}, and {:?} has {cluster}", config.cluster);
        return Err(StepFailure::OtherCluster(what).into_error(directory));
    }
    let is_empty = series.last_step()? == 0 && series.fulls()?.is_empty();
    if options.is_new && !is_empty {
        let directory = directory.display();
        return Err(BackupError::Unsuitable(format!(
            "{directory} has a backup already; leave out --new to continue it"
        )));
    }
    let mut problems = StaleLog::default();
    let mut waiting_since = None;
    loop {
        let asked_at = Instant::now();
        match ask_backups(copier) {
            Err(what) if must_stop() => return Err(BackupError::Behind(what)),
            Err(what) => drop(problems.report(what)),
            Ok(None) if is_empty && waiting_since.get_or_insert(asked_at).elapsed() < LEVEL_WAIT && !must_stop() => {}
            Ok(None) if is_empty && !options.is_new => {
                let what = describe_doubt(directory);
                if must_stop() {
                    return Err(BackupError::Behind(what));
                }
                problems.report(what);
            }
            Ok(None) => return Ok(ClusterLevel::Last),
            Ok(Some(known)) => {
                if !options.is_new {
                    check_known(config, target, &known, is_empty).map_err(BackupError::Unsuitable)?;
                }
                let Some(rival) = known.iter().find(|it| it.node != config.node_id() && is_writing(it, target)) else {
                    return Ok(ClusterLevel::Own);
                };
                if waiting_since.get_or_insert(asked_at).elapsed() > RIVAL_SILENCE + ASK_PERIOD || must_stop() {
                    let what =
                        format!("another backup is writing to {}, beside node {}", directory.display(), rival.node);
                    return Err(BackupError::Unsuitable(format!("{what}; stop that backup first")));
                }
            }
        }
        reaches(asked_at, ASK_PERIOD, must_stop);
    }
}

/// Returns the reason why an empty directory waits for the level.
fn describe_doubt(directory: &Path) -> String {
    format!(
        "{} is empty, and a cluster at the level of 0.1.3 cannot tell whether it has a backup already. If the backup's \
         disk is not mounted, mount it. To begin a backup before the level rises, add --new",
        directory.display()
    )
}

fn ask_backups(copier: &mut StepCopier) -> Result<Option<Vec<ContinuousBackup>>, String> {
    copier.client()?.continuous_backups(DEADLINE).map_err(|error| error.to_string())
}

/// Returns whether a backup has reported a moment ago, and has its work directory in this series.
fn is_writing(backup: &ContinuousBackup, target: &LockedSeries) -> bool {
    backup.silence < RIVAL_SILENCE && target.work_of(RunId { series: backup.series, run: backup.run }).exists()
}

/// Refuses a directory that may lie below the mount point of a known backup.
fn check_known(
    config: &Config,
    target: &LockedSeries,
    known: &[ContinuousBackup],
    is_empty: bool,
) -> Result<(), String> {
    let directory = target.series().directory;
    let own = ContinuousBackup::from(&name_backup(config.node_id(), &directory));
    let here = known.iter().find(|it| (it.node, &it.directory) == (own.node, &own.directory));
    let (found, rival) = if is_empty {
        ("is empty", here.or_else(|| known.iter().max_by_key(|it| it.silence)))
    } else {
        ("has another backup", here.filter(|it| it.series != target.run.series))
    };
    let Some(ContinuousBackup { node, directory: place, silence, .. }) = rival else { return Ok(()) };
    let further = if is_empty { " To begin a further backup, add --new." } else { "" };
    let mut what = format!(
        "{} {found}, but the cluster knows a continuous backup in {place} beside node {node}. If the backup's disk is \
         not mounted, mount it.{further}",
        directory.display()
    );
    if here.is_some() || *silence >= RIVAL_SILENCE {
        let place = shell_word(place);
        what += &format!(" If the known backup is lost, run `plimsoll backup {place} --retire --node {node}` first.");
    }
    what.pop();
    Err(what)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::temp_dir;
    use crate::types::NodeId;

    #[test]
    fn refusal_advises_to_retire_only_a_backup_that_may_be_lost() {
        let scratch = temp_dir();
        let target = LockedSeries::open(scratch.path()).expect("the directory is empty");
        let advises = |node, directory: &Path, silence| {
            let known = ContinuousBackup { silence, ..ContinuousBackup::from(&name_backup(NodeId(node), directory)) };
            check_known(&Config::example(1, 3), &target, &[known], true)
                .expect_err("it knows a backup")
                .contains("--retire")
        };
        assert!(!advises(2, scratch.path(), Duration::ZERO));
        assert!(advises(2, scratch.path(), RIVAL_SILENCE) && advises(1, scratch.path(), Duration::ZERO));
    }
}
