//! Stalls, second writers and new beginnings of a continuous backup, and the cluster's knowledge of it.

use std::time::Duration;

use plimsoll::client::overview::Overview;
use plimsoll::client::{Client, ContinuousBackup};

use super::*;
use crate::support::{PATIENCE, has_program, skip, wait_within};

fn overview(cluster: &Cluster) -> Overview {
    Overview::collect(&mut Client::connect(cluster.client_options()).unwrap(), 0..1, PATIENCE)
}

fn signal(follower: &KillOnDrop, signal: Signal) {
    kill_process(Pid::from_child(follower), signal).unwrap();
}

fn open_at(series: &Path, time: SystemTime) -> Result<BackupImage, String> {
    BackupImage::open(series, Some(Moment::Time(time))).map_err(|error| error.to_string())
}

fn await_age(time: SystemTime, seconds: u64) -> SystemTime {
    wait_for("a later time", || time.elapsed().is_ok_and(|age| age.as_secs() >= seconds));
    SystemTime::now()
}

/// Returns a command that runs `plimsoll` under strace, in the same process.
pub(super) fn traced(options: &str, output: &Path, arguments: &str) -> Option<Command> {
    if !has_program("strace") {
        skip("strace");
        return None;
    }
    let mut command = Command::new("strace");
    command.args(["-D", "-f", "-o"]).arg(output).args(options.split(' '));
    command.arg(env!("CARGO_BIN_EXE_plimsoll")).args(arguments.split_whitespace());
    Some(command)
}

#[test]
fn time_in_a_stall_is_refused() {
    let mut lost = plain("runs-stall");
    start(&mut lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    let before = append_followed(&lost, &series, "before");
    signal(&follower, Signal::STOP);
    append(&lost, "meanwhile\n");
    let stalled = await_age(SystemTime::now(), 3);
    signal(&follower, Signal::CONT);
    let after = append_followed(&lost, &series, "after");
    let refusal = open_at(&series, stalled).unwrap_err();
    assert!(refusal.contains("interrupted or behind"), "{refusal}");
    let list = backup::moments(&series, false).unwrap();
    assert!(list.exceptions.iter().any(|it| it.contains("has no times from")), "{list:?}");
    assert!(open_at(&series, before).is_ok() && open_at(&series, after).is_ok());
}

#[test]
fn backup_that_has_fallen_behind_watches_the_commits_while_it_catches_up() {
    let mut lost = plain("runs-backlog");
    start(&mut lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    append_followed(&lost, &series, "before");
    signal(&follower, Signal::STOP);
    // A quarter of the log would call for a full backup, which has such a thread, too.
    append(&lost, &("x".repeat(8191) + "\n").repeat(640));
    signal(&follower, Signal::CONT);
    wait_for("the thread that watches the commits", || {
        let mut threads = fs::read_dir(format!("/proc/{}/task", follower.id())).unwrap().flatten();
        threads.any(|thread| fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name == "bulk-pace\n"))
    });
    append_followed(&lost, &series, "after");
    assert!(backup::moments(&series, true).unwrap().gaps.is_empty());
}

#[test]
fn new_backup_needs_consent_and_overwrites_nothing_in_its_copy() {
    let mut lost = plain("runs-new");
    start(&mut lost);
    let [series, archive] = ["series", "archive"].map(|name| lost.directory().join(name));
    let run = |option: &str, record: &str| {
        let follower = follow(&lost, &series, option);
        let time = append_followed(&lost, &series, record);
        assert_eq!(stop(follower), Some(0));
        assert!(on(&lost, 2, &format!("backup --follow --new {}", series.display())).contains("leave out --new"));
        let is_new = |path: &PathBuf| !archive.join(path.strip_prefix(&series).unwrap()).exists();
        assert!(files(&series).iter().all(is_new));
        copy_series(&series.join("."), &archive);
        fs::remove_dir_all(&series).unwrap();
        time
    };
    let old = run("", "old");
    let refusal = on(&lost, 2, &format!("backup --follow {}/", series.display()));
    assert!(refusal.contains("is empty") && refusal.contains("--new"), "{refusal}");
    assert_eq!(fs::read_dir(&series).unwrap().count(), 0);
    run("--new", "new");
    assert_eq!(overview(&lost).backups().len(), 1);
    plimsoll(0, &format!("backup --verify {}", archive.display()));
    assert_eq!(on(&restore(&archive, &format!("--through {}", Moment::Time(old))), 0, "read"), "old\n");
    assert_eq!(on(&restore(&archive, ""), 0, "read"), "old\nnew\n");
}

#[test]
fn copy_with_two_clusters_restores_only_the_moments_of_one() {
    let scratch = temp_dir();
    let archive = scratch.path().join("archive");
    // Both clusters stay, so that the second gets other ports and another name.
    let [(first, _kept), _second] = ["first", "second"].map(|name| {
        let mut lost = plain("runs-clusters");
        start(&mut lost);
        let series = lost.directory().join("series");
        let follower = follow(&lost, &series, "");
        let time = append_followed(&lost, &series, name);
        drop(follower);
        copy_series(&series.join("."), &archive);
        (time, lost)
    });
    let refusal = on(&plain("runs-mixed"), 2, &format!("restore {}", archive.display()));
    assert!(refusal.contains("mixes the backups of two clusters"), "{refusal}");
    assert_eq!(on(&restore(&archive, &format!("--through {}", Moment::Time(first))), 0, "read"), "first\n");
}

#[test]
fn first_writer_stops_if_a_second_starts_where_no_lock_works() {
    let mut lost = plain("runs-writers");
    start(&mut lost);
    let series = lost.directory().join("series");
    let mut first = follow(&lost, &series, "");
    append_followed(&lost, &series, "one");
    signal(&first, Signal::STOP);
    let arguments =
        format!("backup --follow --every 50ms {} --config {}", series.display(), lost.config_path(NODE).display());
    let trace = lost.directory().join("trace");
    let Some(mut second) = traced("-e trace=flock -e inject=flock:retval=0", &trace, &arguments) else { return };
    let second = KillOnDrop(second.spawn().unwrap());
    append_followed(&lost, &series, "two");
    signal(&first, Signal::CONT);
    assert_eq!(first.wait().unwrap().code(), Some(2));
    assert!(messages(&series).contains("another backup has taken over"), "{}", messages(&series));
    append_followed(&lost, &series, "three");
    assert_eq!(stop(second), Some(0));
    plimsoll(0, &format!("backup --verify {}", series.display()));
    assert_eq!(plimsoll(0, &format!("read --backup {}", series.display())), "one\ntwo\nthree\n");
}

#[test]
fn status_misses_a_dead_backup_and_a_stuck_one_until_they_are_retired() {
    let shape = ClusterOptions { nodes: 3, segment_mib: 8, capacity_mib: 24, chunks: 8, ..ClusterOptions::default() };
    let mut lost = cluster("runs-status", &ClusterOptions { tune: relax_timeouts, ..shape });
    start(&mut lost);
    let [dead, stuck] = ["dead", "stuck"].map(|name| lost.directory().join(name));
    let [killed, running] = [&dead, &stuck].map(|series| {
        let follower = follow(&lost, series, "--new");
        append_followed(&lost, series, "any");
        follower
    });
    drop(killed);
    fs::rename(&stuck, lost.directory().join("unmounted")).unwrap();
    let has_stored = |id| fs::read(lost.config(id).data_dir.join("backups")).is_ok_and(|it| it.len() > 600);
    wait_for("the files", || lost.ids().into_iter().all(has_stored));
    for id in lost.ids() {
        lost.kill(id).unwrap();
    }
    start(&mut lost);
    let problems = wait_within(2 * PATIENCE, "both problems", || {
        Some(overview(&lost).problems().join("\n"))
            .filter(|it| it.contains("--retire") && it.contains("cannot restore"))
    });
    let names = |series: &Path, text: &str| problems.contains(&format!("{} beside node 1 {text}", series.display()));
    assert!(names(&dead, "has not reported") && names(&stuck, "cannot restore"), "{problems}");
    assert!(matches!(overview(&lost).backups()[1], ContinuousBackup { lag, .. } if lag >= Duration::from_secs(30)));

    drop(running);
    lost.kill(NodeId(3)).unwrap();
    assert!(on(&lost, 1, &format!("backup --retire {}", dead.display())).contains("node 3 may still know"));
    lost.start(NodeId(3)).unwrap();
    for series in [&dead, &stuck] {
        on(&lost, 0, &format!("backup --retire {}", series.display()));
    }
    assert!(on(&lost, 2, &format!("backup --retire {}", dead.display())).contains("knows no continuous backup"));
    wait_for("a sound cluster", || overview(&lost).is_well());
}

#[test]
fn series_verifies_while_its_window_deletes() {
    let mut lost = plain("runs-window");
    start(&mut lost);
    let [series, before] = ["series", "before"].map(|name| lost.directory().join(name));
    let follower = follow(&lost, &series, "");
    append_followed(&lost, &series, "kept");
    drop(follower);
    copy_series(&series, &before);
    let oldest = fulls(&series).remove(0);
    let follower = follow(&lost, &series, "--window 1s");
    wait_for("the window", || !oldest.exists());
    drop(follower);
    plimsoll(0, &format!("backup --verify {}", series.display()));
    // The deletion has stopped before the first step.
    copy_series(&before.join("steps"), &series);
    plimsoll(0, &format!("backup --verify {}", series.display()));
}

#[test]
fn restore_says_that_its_files_have_left_the_window() {
    let scratch = temp_dir();
    let series = unpack_fixture(scratch.path());
    let first = *backup::moments(&series, false).unwrap().ranges[0].times.as_ref().unwrap().start();
    let new = plain("runs-left");
    let plan =
        plimsoll::node::restore::RestorePlan::begin(&series, Some(Moment::Time(first)), new.config(NODE)).unwrap();
    fs::remove_dir_all(&fulls(&series)[0]).unwrap();
    let error = plan.write(false).unwrap_err().to_string();
    assert!(error.contains("has left the backup's window"), "{error}");
}

#[test]
fn idle_shards_take_no_room_and_their_news_is_copied() {
    let shape =
        ClusterOptions { shards: 600, segment_mib: 8, capacity_mib: 48, chunks: 8, ..ClusterOptions::default() };
    let mut lost = cluster("runs-idle", &ClusterOptions { nodes: 3, tune: relax_timeouts, ..shape });
    start(&mut lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    for record in ["first", "second", "small"] {
        append_followed(&lost, &series, record);
    }
    let len_bytes = fs::metadata(step_with(&series, "small")).unwrap().len();
    assert!(len_bytes < 1000, "{len_bytes}");
    let input = lost.directory().join("lines");
    for (shard, restarts) in [(599, false), (300, true)] {
        let _second = restarts.then(|| {
            signal(&follower, Signal::KILL);
            wait_for("the lock", || File::open(&series).unwrap().try_lock().is_ok());
            follow(&lost, &series, "")
        });
        fs::write(&input, "awake\n").unwrap();
        on(&lost, 0, &format!("append --shard {shard} --timeout 60 --input {}", input.display()));
        append_followed(&lost, &series, &format!("after {shard}"));
        assert_eq!(plimsoll(0, &format!("read --shard {shard} --backup {}", series.display())), "awake\n");
    }
    assert!(!messages(&series).contains("has a gap"), "{}", messages(&series));
}

#[test]
fn restore_opens_few_steps_before_its_full_backup() {
    let mut lost = plain("runs-few");
    start(&mut lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    await_moments(&series, |list| !list.ranges.is_empty());
    while files(&series.join("steps")).len() < 150 {
        append(&lost, "early\n");
    }
    append(&lost, &format!("{}\n", "x".repeat(100_000)).repeat(70));
    wait_for("a second full backup", || fulls(&series).len() > 1);
    let time = Moment::Time(append_followed(&lost, &series, "late"));
    drop(follower);
    let new = plain("runs-few-new");
    let arguments =
        format!("restore {} --through {time} --config {}", series.display(), new.config_path(NODE).display());
    let trace = new.directory().join("trace");
    let Some(mut restore) = traced("-e trace=openat", &trace, &arguments) else { return };
    assert!(restore.output().unwrap().status.success());
    let trace = fs::read_to_string(trace).unwrap();
    let opened = files(&series.join("steps")).into_iter().filter(|step| trace.contains(step.to_str().unwrap())).count();
    assert!((1..50).contains(&opened), "{opened}");
}

#[test]
fn held_cluster_gets_format_4_and_the_series_goes_on_after_the_rise() {
    let mut lost = plain("runs-held");
    lost.create().unwrap();
    let hold = lost.config(NODE).data_dir.join("hold-0.1.3");
    fs::write(&hold, "").unwrap();
    lost.start_all().unwrap();
    let series = lost.directory().join("series");
    let waiting = follow(&lost, &series, "");
    wait_for("the doubt", || messages(&series).contains("add --new"));
    assert_eq!(stop(waiting), Some(1));
    assert!(!backup::is_series(&series));
    let follower = follow(&lost, &series, "--new");
    let held = append_followed(&lost, &series, "held");
    assert!(
        step_with(&series, "held").starts_with(series.join("steps/000000")) && overview(&lost).backups().is_empty()
    );
    fs::remove_file(hold).unwrap();
    wait_for("a report", || !overview(&lost).backups().is_empty());
    append_followed(&lost, &series, "risen");
    assert!(!step_with(&series, "risen").starts_with(series.join("steps/000000")));
    drop(follower);
    assert_eq!(backup::moments(&series, true).unwrap().ranges.len(), 1);
    assert_eq!(on(&restore(&series, &format!("--through {}", Moment::Time(held))), 0, "read"), "held\n");
    assert_eq!(on(&restore(&series, ""), 0, "read"), "held\nrisen\n");
}

#[test]
fn old_series_below_the_mount_point_is_refused() {
    let mut lost = plain("runs-below");
    start(&mut lost);
    let [series, old] = ["series", "old"].map(|name| lost.directory().join(name));
    for (option, away) in [("", &old), ("--new", &lost.directory().join("unmounted"))] {
        let follower = follow(&lost, &series, option);
        append_followed(&lost, &series, &format!("record{option}"));
        drop(follower);
        fs::rename(&series, away).unwrap();
    }
    fs::rename(&old, &series).unwrap();
    let mut refused = follow(&lost, &series, "");
    wait_for("the refusal", || messages(&series).contains("has another backup"));
    assert_eq!(refused.wait().unwrap().code(), Some(2));
}

#[test]
fn writer_stops_although_its_work_directory_has_returned() {
    let mut lost = plain("runs-fenced");
    start(&mut lost);
    let series = lost.directory().join("series");
    let mut follower = follow(&lost, &series, "");
    append_followed(&lost, &series, "one");
    let work = work_directory(&series);
    fs::create_dir(series.join("unfinished/run-of-another-writer")).unwrap();
    signal(&follower, Signal::STOP);
    fs::rename(&work, lost.directory().join("deleted")).unwrap();
    fs::create_dir(&work).unwrap();
    signal(&follower, Signal::CONT);
    wait_for("the stop", || messages(&series).contains("another backup has taken over"));
    assert_eq!(follower.wait().unwrap().code(), Some(2));
}

#[test]
fn step_whose_publication_seems_to_fail_is_continued() {
    let mut lost = plain("runs-unsure");
    start(&mut lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    append_followed(&lost, &series, "first");
    drop(follower);
    let arguments =
        format!("backup --follow --every 50ms {} --config {}", series.display(), lost.config_path(NODE).display());
    // The flushes alternate between a step and its directory, so the directory's flush soon fails again and again.
    let options = "-e trace=fsync -e inject=fsync:error=EIO:when=6+4";
    let Some(mut command) = traced(options, &lost.directory().join("trace"), &arguments) else { return };
    let _follower = KillOnDrop(command.stderr(File::create(series.with_extension("log")).unwrap()).spawn().unwrap());
    let mut expected = "first\n".to_owned();
    for record in 0..10 {
        append_followed(&lost, &series, &record.to_string());
        expected += &format!("{record}\n");
    }
    assert!(messages(&series).contains("/steps/") && !messages(&series).contains("gap"), "{}", messages(&series));
    assert_eq!(plimsoll(0, &format!("read --backup {}", series.display())), expected);
}
