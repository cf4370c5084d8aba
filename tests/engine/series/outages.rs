//! A continuous backup whose disk or cluster fails for a while.

use super::runs::traced;
use super::*;

fn lag_seconds(series: &Path) -> f64 {
    let page = metrics(series);
    page.lines().find_map(|line| line.strip_prefix("plimsoll_backup_lag_seconds ")).unwrap().parse().unwrap()
}

#[test]
fn window_deletes_nothing_while_the_cluster_is_silent() {
    let mut lost = plain("outages-window");
    start(&mut lost);
    let series = lost.directory().join("series");
    let _follower = follow(&lost, &series, "--window 4s --metrics 127.0.0.1:0");
    wait_for("a second full backup", || fulls(&series).len() > 1);
    append_followed(&lost, &series, "adopted");
    lost.kill(NODE).unwrap();
    wait_for("the silence", || messages(&series).contains("may be stale") && lag_seconds(&series) > 1.5);
    let kept = fulls(&series);
    wait_for("two windows", || lag_seconds(&series) > 8.0);
    assert_eq!(fulls(&series), kept);
}

#[test]
fn base_outlasts_steps_that_fail() {
    let mut lost = plain("outages-base");
    start(&mut lost);
    let series = lost.directory().join("series");
    let long = format!("{}\n", "x".repeat(100_000));
    append(&lost, &long.repeat(130));
    let follower = follow(&lost, &series, "");
    append_followed(&lost, &series, "before");
    drop(follower);
    on(&lost, 0, "release --shard 0 --through 120 --force");
    append(&lost, &long.repeat(70));
    let arguments =
        format!("backup --follow --every 50ms {} --config {}", series.display(), lost.config_path(NODE).display());
    let options = "-e trace=/^rename -e inject=/^rename:error=EIO:when=1..10";
    let Some(mut command) = traced(options, &lost.directory().join("trace"), &arguments) else { return };
    let _follower = KillOnDrop(command.stderr(File::create(series.with_extension("log")).unwrap()).spawn().unwrap());
    append_followed(&lost, &series, "after");
    assert_eq!(fulls(&series).len(), 1);
    let len_bytes = BackupImage::open(&series, None).unwrap().backup.bytes();
    assert!(len_bytes < 150 * 100_000, "{len_bytes}");
}
