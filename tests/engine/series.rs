//! `plimsoll backup --follow` with plain records: times, partial copies, gaps and the window.

mod outages;
mod runs;
mod slips;

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use plimsoll::backup::{self, BackupImage, BackupMoments, Moment};
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::log::Reclaim;
use plimsoll::types::NodeId;
use rustix::process::{Pid, Signal, kill_process};

use crate::loop_device::LoopDevice;
use crate::support::{KillOnDrop, temp_dir, wait_for, wait_for_some};
use crate::{NODE, SHARD, cluster};

pub(crate) fn command(arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_plimsoll"));
    command.args(arguments.split_whitespace());
    command
}

/// Runs the command, and checks its exit code. Returns all that it has printed.
#[track_caller]
pub(crate) fn plimsoll(code: i32, arguments: &str) -> String {
    let output = command(arguments).output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{arguments}: {printed}");
    printed
}

/// Follows a cluster with the configuration of node 1. The messages go to a file beside the series.
pub(crate) fn follow(cluster: &Cluster, series: &Path, arguments: &str) -> KillOnDrop {
    let mut command = command(&format!("backup --follow --every 50ms {arguments}"));
    command.arg(series).arg("--config").arg(cluster.config_path(NODE));
    KillOnDrop(command.stderr(File::create(series.with_extension("log")).unwrap()).spawn().unwrap())
}

fn stop(mut follower: KillOnDrop) -> Option<i32> {
    kill_process(Pid::from_child(&follower), Signal::TERM).unwrap();
    follower.wait().unwrap().code()
}

pub(crate) fn messages(series: &Path) -> String {
    fs::read_to_string(series.with_extension("log")).unwrap()
}

fn metrics(series: &Path) -> String {
    let logged = messages(series);
    let address = logged.lines().find_map(|line| line.split_once("the metrics are at ")).unwrap().1;
    let mut socket = std::net::TcpStream::connect(address).unwrap();
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut page = String::new();
    socket.read_to_string(&mut page).unwrap();
    page
}

#[track_caller]
pub(crate) fn await_moments(series: &Path, is_enough: impl Fn(&BackupMoments) -> bool) -> BackupMoments {
    let what =
        std::fmt::from_fn(|f| write!(f, "moments in {:?}: {}", backup::moments(series, false), messages(series)));
    wait_for_some(what, || backup::moments(series, false).ok().filter(&is_enough))
}

pub(crate) fn copy_series(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-r").args([from, to]).status().unwrap().success());
}

fn plain(name: &str) -> Cluster {
    let shape = ClusterOptions { nodes: 1, shards: 2, segment_mib: 8, capacity_mib: 24, ..ClusterOptions::default() };
    cluster(name, &ClusterOptions { chunks: 8, tune: relax_timeouts, ..shape })
}

fn start(cluster: &mut Cluster) {
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
}

#[track_caller]
fn on(cluster: &Cluster, code: i32, arguments: &str) -> String {
    plimsoll(code, &format!("{arguments} --config {}", cluster.config_path(NODE).display()))
}

fn append(cluster: &Cluster, lines: &str) {
    let input = cluster.directory().join("lines");
    fs::write(&input, lines).unwrap();
    on(cluster, 0, &format!("append --timeout 60 --input {}", input.display()));
}

/// Appends a record, and returns a time at which the backup had it.
fn append_followed(cluster: &Cluster, series: &Path, record: &str) -> SystemTime {
    await_moments(series, |list| !list.ranges.is_empty());
    append(cluster, &format!("{record}\n"));
    wait_for(record, || {
        let mut has_record = false;
        let _ = backup::read_records(series, SHARD, None, |found| {
            has_record = found.payload == record.as_bytes();
            ControlFlow::Continue(())
        });
        has_record
    });
    *await_moments(series, |list| !list.ranges.is_empty()).ranges.pop().unwrap().times.unwrap().end()
}

fn restore(series: &Path, arguments: &str) -> Cluster {
    let mut restored = plain("series-restored");
    on(&restored, 0, &format!("restore {} {arguments}", series.display()));
    start(&mut restored);
    restored
}

/// Returns the full backups of a series, from the oldest on.
pub(crate) fn fulls(series: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(series).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut fulls =
        Vec::from_iter(paths.filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with("full-")));
    fulls.sort();
    fulls
}

pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

#[test]
fn time_restores_the_records_that_the_backup_had_seen() {
    let mut lost = plain("series-times");
    start(&mut lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    let times = ["one", "two", "three"].map(|record| append_followed(&lost, &series, record));
    let again = format!("backup --follow {}", series.display());
    assert!(on(&lost, 2, &again).contains("another backup is writing"));
    drop(follower);
    let restored = restore(&series, &format!("--through {}", Moment::Time(times[1])));
    assert_eq!(on(&restored, 0, "read"), "one\ntwo\n");
    for (time, why) in
        [("2001-01-01T00:00:00Z", "before its first moment"), ("2999-01-01T00:00:00Z", "its last moment")]
    {
        assert!(on(&restored, 2, &format!("restore {} --dry-run --through {time}", series.display())).contains(why));
    }

    assert!(on(&restored, 2, &again).contains("follows another cluster"));
    lost.kill(NODE).unwrap();
    fs::remove_dir_all(&lost.config(NODE).data_dir).unwrap();
    on(&lost, 0, "create");
    start(&mut lost);
    append(&lost, &"of another founding\n".repeat(20));
    assert!(on(&lost, 2, &again).contains("now belongs to founding"));
}

/// Unpacks a series of format 4. It has the records 1 to 6 in shard 0, each in a step of its own, and two full backups.
fn unpack_fixture(into: &Path) -> PathBuf {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/engine/series-format-4.tar.gz");
    assert!(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(into).status().unwrap().success());
    into.join("series")
}

#[test]
fn series_of_format_4_restores() {
    let scratch = temp_dir();
    let series = unpack_fixture(scratch.path());
    let printed = plimsoll(0, &format!("backup --verify {}", series.display()));
    assert!(printed.lines().count() == 2 && printed.contains("are sound"), "{printed}");
    assert_eq!(on(&restore(&series, ""), 0, "read"), "1\n2\n3\n4\n5\n6\n");
}

#[test]
fn copy_with_any_missing_or_partial_file_restores_its_listed_moments_unchanged() {
    let scratch = temp_dir();
    let series = unpack_fixture(scratch.path());
    let (first, last) = backup::moments(&series, true).unwrap().ranges.remove(0).times.unwrap().into_inner();
    let times = Vec::from_iter((0..=24).map(|part| first + last.duration_since(first).unwrap() * part / 24));
    let digest = |time: &SystemTime| BackupImage::open(&series, Some(Moment::Time(*time))).ok().map(|it| it.digest);
    let digests = Vec::from_iter(times.iter().map(|time| digest(time).unwrap()));
    let mut refusals = 0;
    for path in files(&series) {
        let whole = fs::read(&path).unwrap();
        let mut holed = whole.clone();
        holed[..whole.len() / 4].fill(0);
        for partial in [None, Some(&whole[..whole.len() / 2]), Some(&holed[..])] {
            partial.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
            let ranges = backup::moments(&series, true).unwrap().ranges;
            for (time, expected) in times.iter().zip(&digests) {
                let is_listed = ranges.iter().flat_map(|range| &range.times).any(|it| it.contains(time));
                assert!(
                    digest(time).map_or(!is_listed, |found| found == *expected),
                    "{path:?} at {time:?}: {ranges:?}"
                );
                refusals += u32::from(!is_listed);
            }
            assert!(!ranges.is_empty() && BackupImage::open(&series, None).is_ok(), "{path:?}");
        }
        fs::write(&path, whole).unwrap();
    }
    assert!(refusals > 100, "{refusals}");
}

/// Lets shard 0 drop entries while no backup runs. Returns the last moment of the series.
fn overtake(lost: &mut Cluster, series: &Path) -> SystemTime {
    lost.reconfigure(NODE, |config| config.log.reclaim = Reclaim::Oldest).unwrap();
    start(lost);
    let follower = follow(lost, series, "");
    append_followed(lost, series, "before");
    drop(follower);
    // A log cannot drop uncommitted records, so a single burst could fill this small log.
    for _ in 0..10 {
        append(lost, &format!("{}\n", "x".repeat(100_000)).repeat(40));
    }
    let last = *backup::moments(series, false).unwrap().ranges.remove(0).times.unwrap().end();
    wait_for("an interruption that the backup notices", || last.elapsed().is_ok_and(|it| it.as_secs() >= 3));
    last
}

#[test]
fn gap_begins_at_the_last_whole_step_although_another_shard_goes_on() {
    let mut lost = plain("series-gap-of-one-shard");
    let series = lost.directory().join("series");
    let before = overtake(&mut lost, &series);
    let input = lost.directory().join("lines");
    fs::write(&input, "other\n").unwrap();
    on(&lost, 0, &format!("append --shard 1 --timeout 60 --input {}", input.display()));
    let _follower = follow(&lost, &series, "");
    await_moments(&series, |list| list.ranges.len() == 2);
    let logged = messages(&series);
    assert!(logged.contains(&format!("the backup has a gap after {}", Moment::Time(before))), "{logged}");
}

#[test]
fn overtaken_backup_names_its_gap_and_goes_on() {
    let mut lost = plain("series-gap");
    let series = lost.directory().join("series");
    let before = overtake(&mut lost, &series);
    let within = SystemTime::now();
    let _follower = follow(&lost, &series, "--metrics 127.0.0.1:0");
    let list = await_moments(&series, |list| list.ranges.len() == 2);
    assert_eq!(list.gaps.len(), 1);
    assert_eq!(list.ranges[0].times.as_ref().map(|times| *times.end()), Some(before), "{list:?}");
    let open = |time| BackupImage::open(&series, Some(Moment::Time(time))).map_err(|error| error.to_string());
    open(before).unwrap();
    let refusal = open(within).unwrap_err();
    assert!(refusal.contains("has missed entries"), "{refusal}");
    assert!(plimsoll(2, &format!("read --backup {}", series.display())).starts_with("before\n"));

    let logged = messages(&series);
    assert!(logged.contains(&format!("the backup has a gap after {}", Moment::Time(before))), "{logged}");
    let page = metrics(&series);
    assert!(
        page.contains("\nplimsoll_backup_gaps_total 1\n") && page.contains("\nplimsoll_backup_lag_seconds "),
        "{page}"
    );
}

#[test]
fn window_drops_moments_and_no_content() {
    let mut lost = plain("series-window");
    start(&mut lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "--window 1s");
    on(&lost, 0, "kv put door open --shard 1");
    let old = append_followed(&lost, &series, "old");
    await_moments(&series, |list| list.ranges.first().is_some_and(|it| *it.times.as_ref().unwrap().start() > old));
    append_followed(&lost, &series, "new");
    drop(follower);
    let restored = restore(&series, "");
    assert_eq!([on(&restored, 0, "read"), on(&restored, 0, "kv list --shard 1")], ["old\nnew\n", "door open\n"]);
}

#[test]
fn copy_without_a_whole_full_backup_does_not_verify() {
    let scratch = temp_dir();
    let series = unpack_fixture(scratch.path());
    fs::remove_dir_all(series.join("full-0000000002")).unwrap();
    assert!(plimsoll(1, &format!("backup --verify {}", series.display())).contains("full-0000000002"));
}

fn step_with(series: &Path, record: &str) -> PathBuf {
    let has_record = |path: &PathBuf| String::from_utf8_lossy(&fs::read(path).unwrap()).contains(record);
    files(&series.join("steps")).into_iter().find(has_record).unwrap()
}

#[test]
fn damaged_step_is_followed_by_a_full_backup() {
    let mut lost = plain("series-damage");
    start(&mut lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    for record in ["rotten", "later"] {
        append_followed(&lost, &series, record);
    }
    drop(follower);
    let step = File::options().write(true).open(step_with(&series, "rotten")).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&step, &[0xff; 8], 16).unwrap();
    let _follower = follow(&lost, &series, "");
    wait_for("new moments", || messages(&series).contains("can restore the moments from"));
    assert_eq!(on(&restore(&series, ""), 0, "read"), "rotten\nlater\n");
}

#[test]
fn copy_with_the_files_of_two_continuations_restores_the_moments_of_both() {
    let mut lost = plain("series-fork");
    start(&mut lost);
    let [series, fork] = ["series", "fork"].map(|name| lost.directory().join(name));
    let run = |directory: &Path, records: &[&str]| {
        let _follower = follow(&lost, directory, "");
        records.iter().map(|record| append_followed(&lost, directory, record)).max().unwrap()
    };
    run(&series, &["one"]);
    copy_series(&series, &fork);
    let first = run(&series, &["two", "three", "four", "five"]);
    run(&fork, &["six"]);
    copy_series(&fork.join("."), &series);
    plimsoll(0, &format!("backup --verify {}", series.display()));
    let all = "one\ntwo\nthree\nfour\nfive\n";
    assert_eq!(on(&restore(&series, &format!("--through {}", Moment::Time(first))), 0, "read"), all);
    assert_eq!(on(&restore(&series, ""), 0, "read"), format!("{all}six\n"));
}

#[test]
fn steps_of_format_4_from_two_copies_do_not_pass_for_one_history() {
    let scratch = temp_dir();
    let series = unpack_fixture(scratch.path());
    edit_step(&series, 5, &[("previous_ms", "1".to_owned())]);
    assert!(plimsoll(1, &format!("backup --verify {}", series.display())).contains("from different copies"));
}

#[test]
fn moment_begins_where_the_wrapped_log_began() {
    let mut lost = plain("series-wrapped");
    lost.reconfigure(NODE, |config| config.log.reclaim = Reclaim::Oldest).unwrap();
    start(&mut lost);
    let series = lost.directory().join("series");
    let _follower = follow(&lost, &series, "");
    for round in 0..12 {
        append(&lost, &format!("{}\n", "x".repeat(100_000)).repeat(40));
        append_followed(&lost, &series, &round.to_string());
        let len_bytes = BackupImage::open(&series, None).unwrap().backup.bytes();
        assert!(len_bytes < 24 << 20, "round {round}: {len_bytes}");
    }
    assert!(on(&restore(&series, ""), 0, "read").ends_with("x\n11\n"));
}

#[test]
fn stop_succeeds_only_with_all_commits() {
    let mut lost = plain("series-stop");
    start(&mut lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    append_followed(&lost, &series, "first");
    append(&lost, "last\n");
    assert_eq!(stop(follower), Some(0), "{}", messages(&series));
    assert_eq!(plimsoll(0, &format!("read --backup {}", series.display())), "first\nlast\n");

    append(&lost, "missed\n");
    lost.kill(NODE).unwrap();
    let follower = follow(&lost, &series, "");
    wait_for("the start", || messages(&series).contains("may be stale"));
    assert_eq!(stop(follower), Some(1));
    assert!(messages(&series).contains("may lack the last commits"));
}

#[test]
fn steady_load_is_copied_whole_and_in_order() {
    let mut lost = plain("series-steady");
    start(&mut lost);
    let series = lost.directory().join("series");
    let _follower = follow(&lost, &series, "");
    await_moments(&series, |list| !list.ranges.is_empty());
    let rounds = Vec::from_iter((0..20).map(|round| format!("{round:10000}\n").repeat(40)));
    rounds.iter().for_each(|lines| append(&lost, lines));
    append_followed(&lost, &series, "end");
    assert!(plimsoll(0, &format!("read --backup {}", series.display())) == rounds.concat() + "end\n");
    plimsoll(0, &format!("backup --verify {}", series.display()));
}

fn work_directory(series: &Path) -> PathBuf {
    fs::read_dir(series.join("unfinished")).unwrap().next().unwrap().unwrap().path()
}

#[test]
fn failed_full_backup_is_counted_until_one_succeeds() {
    let mut lost = plain("series-failures");
    let series = lost.directory().join("series");
    start(&mut lost);
    let _follower = follow(&lost, &series, "--metrics 127.0.0.1:0");
    await_moments(&series, |list| !list.ranges.is_empty());
    let obstacle = work_directory(&series).join("full");
    fs::write(&obstacle, "").unwrap();
    fs::remove_dir_all(&fulls(&series)[0]).unwrap();
    wait_for("a failure", || !metrics(&series).contains("_full_failures 0\n"));
    fs::remove_file(obstacle).unwrap();
    wait_for("no failure", || metrics(&series).contains("_full_failures 0\n"));
}

#[test]
fn deleted_files_are_followed_by_a_full_backup() {
    let mut lost = plain("series-deleted");
    start(&mut lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    append_followed(&lost, &series, "kept");
    for (round, path) in [fulls(&series).remove(0), series.join("steps")].into_iter().enumerate() {
        fs::rename(&path, lost.directory().join(path.file_name().unwrap())).unwrap();
        wait_for(path.display(), || messages(&series).matches("can restore the moments from").count() > round + 1);
    }
    assert_eq!(stop(follower), Some(0), "{}", messages(&series));
    assert_eq!(on(&restore(&series, ""), 0, "read"), "kept\n");
}

#[test]
fn backup_outlasts_a_removal_of_its_unfinished_files() {
    let mut lost = plain("series-tidied");
    start(&mut lost);
    let series = lost.directory().join("series");
    let _follower = follow(&lost, &series, "");
    append_followed(&lost, &series, "before");
    wait_for("the removal", || fs::remove_dir_all(series.join("unfinished")).is_ok());
    append_followed(&lost, &series, "after");
}

fn step_path(series: &Path, number: usize) -> PathBuf {
    series.join(format!("steps/000000/{number:010}"))
}

/// Sets keys in the summary of a step.
fn edit_step(series: &Path, number: usize, values: &[(&str, String)]) {
    let bytes = fs::read(step_path(series, number)).unwrap();
    let (rest, end) = bytes.split_at(bytes.len() - 8);
    let (pieces, text) = rest.split_at(rest.len() - u32::from_le_bytes(*end.first_chunk().unwrap()) as usize);
    let mut text = str::from_utf8(text).unwrap().to_owned();
    for (key, value) in values {
        text = text.replace(&format!("\n{key} ="), &format!("\n{key} = {value} #"));
    }
    let end = [text.len() as u32, crc32c::crc32c(text.as_bytes())].map(u32::to_le_bytes);
    fs::write(step_path(series, number), [pieces, text.as_bytes(), end.as_flattened()].concat()).unwrap();
}

#[test]
fn time_restores_only_if_the_clock_has_shown_it_once() {
    let new = plain("series-clock");
    let series = unpack_fixture(new.directory());
    for (seconds, asked, code, expected) in [
        ([20, 21, 52, 53, 24, 25, 26, 27], 25, 0, "seen at 1970-01-01T00:00:25"),
        ([20, 21, 22, 23, 24, 5, 6, 27], 22, 0, "seen at 1970-01-01T00:00:22"),
        ([20, 21, 22, 23, 24, 5, 6, 27], 25, 2, "clock has jumped"),
        ([20, 21, 22, 23, 21, 22, 23, 24], 22, 2, "that time twice"),
    ] {
        for at in 0..seconds.len() {
            let [previous, time] = [at.saturating_sub(1), at].map(|at| format!("{}000", seconds[at]));
            edit_step(&series, at + 2, &[("previous_ms", previous), ("time_ms", time)]);
        }
        let command = format!("restore {} --dry-run --through 1970-01-01T00:00:{asked}.5Z", series.display());
        let printed = on(&new, code, &command);
        assert!(printed.contains(expected), "{printed}");
    }
}

#[test]
fn copy_with_two_series_is_refused() {
    for (key, value) in [("cluster", "'other'"), ("founding", "'other'"), ("last", "[99, 1]")] {
        let new = plain("series-mixed");
        let series = unpack_fixture(new.directory());
        edit_step(&series, 2, &[(key, value.to_owned())]);
        fs::remove_file(step_path(&series, 3)).unwrap();
        assert!(on(&new, 2, &format!("restore {}", series.display())).contains("numbers above 2"));
        assert!(plimsoll(2, &format!("read --from 7 --backup {}", series.display())).contains("mixes two backups"));
    }
}

#[test]
fn older_full_backup_stands_in_for_a_damaged_one() {
    let scratch = temp_dir();
    let series = unpack_fixture(scratch.path());
    let ranges = backup::moments(&series, true).unwrap().ranges;
    let file = File::options().write(true).open(series.join("full-0000000008/shard-00000")).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &[0xff; 8], 32).unwrap();
    assert_eq!(backup::moments(&series, true).unwrap().ranges, ranges);
    assert_eq!(plimsoll(0, &format!("read --from 7 --backup {}", series.display())), "6\n");
    let last = Moment::Time(*ranges[0].times.as_ref().unwrap().end());
    assert_eq!(on(&restore(&series, &format!("--through {last}")), 0, "read"), "1\n2\n3\n4\n5\n6\n");
}

#[test]
fn read_names_a_partial_first_full_backup() {
    let scratch = temp_dir();
    let series = unpack_fixture(scratch.path());
    fs::write(series.join("full-0000000002/shard-00000"), "").unwrap();
    assert!(plimsoll(2, &format!("read --backup {}", series.display())).contains("full-0000000002"));
    assert_eq!(plimsoll(0, &format!("read --from 7 --backup {}", series.display())), "6\n");
}

#[test]
fn restore_that_ends_at_a_gap_or_at_damage_needs_consent() {
    for (key, why) in [("unbroken_from", "has missed entries"), ("crc", "partial or damaged")] {
        let new = plain("series-short");
        let series = unpack_fixture(new.directory());
        edit_step(&series, 9, &[(key, "9".to_owned())]);
        assert!(plimsoll(1, &format!("backup --verify {}", series.display())).contains(why));
        for (option, code) in [("--dry-run", 1), ("", 2), ("--dry-run --accept-loss", 0), ("--accept-loss", 0)] {
            assert!(on(&new, code, &format!("restore {} {option}", series.display())).contains(why));
        }
    }
}

#[test]
fn unprepared_node_gets_a_dry_run_and_no_restore() {
    let mut old = plain("series-unprepared");
    start(&mut old);
    let series = old.directory().join("series");
    let _follower = follow(&old, &series, "");
    let command =
        format!("restore {} --through {}", series.display(), Moment::Time(append_followed(&old, &series, "1")));
    let printed = on(&old, 0, &format!("{command} --dry-run"));
    assert!(["has the id", "another name", "belongs to a cluster"].iter().all(|it| printed.contains(it)), "{printed}");
    let printed = on(&restore(&series, ""), 2, &command);
    assert!(printed.contains("needs an empty data_dir") && !printed.contains("has the id"), "{printed}");
}

#[test]
fn window_refuses_an_ambiguous_unit() {
    assert!(plimsoll(2, "backup unused --follow --window 1m --config missing").contains("minutes or months"));
}

fn on_device(name: &str, device: &LoopDevice) -> Cluster {
    let mut cluster = plain(name);
    cluster.reconfigure(NODE, |config| config.log.device.0 = vec![device.path().to_owned()]).unwrap();
    cluster.reconfigure(NODE, |config| config.log.capacity_mib = None).unwrap();
    cluster
}

#[test]
fn full_backups_go_by_the_size_of_the_device() {
    let Some(device) = LoopDevice::attach(38, 512) else { return };
    let mut lost = on_device("series-device", &device);
    start(&mut lost);
    let series = lost.directory().join("series");
    let _follower = follow(&lost, &series, "");
    append_followed(&lost, &series, "first");
    append(&lost, &format!("{}\n", "x".repeat(100_000)).repeat(100));
    wait_for("a second full backup", || messages(&series).matches("is complete").count() > 1);
}

#[test]
fn device_is_overwritten_only_by_a_backup_that_fits() {
    let Some(device) = LoopDevice::attach(30, 512) else { return };
    start(&mut on_device("series-former", &device));
    let before = fs::read(device.path()).unwrap();
    let mut lost = plain("series-large");
    lost.reconfigure(NODE, |config| config.log.capacity_mib = Some(64)).unwrap();
    start(&mut lost);
    let [tight, large] = ["tight", "large"].map(|name| {
        append(&lost, &format!("{}\n", "x".repeat(100_000)).repeat(140));
        on(&lost, 0, &format!("backup {}/{name}", lost.directory().display()));
        format!("restore --format {}/{name}", lost.directory().display())
    });
    let mut new = on_device("series-small", &device);
    assert!(on(&new, 1, &format!("{large} --dry-run")).contains("this node has 24 MiB"));
    assert!(on(&new, 2, &large).contains("does not fit"));
    assert!(fs::read(device.path()).unwrap() == before);
    on(&new, 0, &format!("{tight} --dry-run"));
    assert!(on(&new, 0, &tight).contains("this node has 24 MiB"));
    start(&mut new);
    assert_eq!(on(&new, 0, "read").lines().count(), 140);
}

#[test]
fn full_backup_comes_from_members_that_the_file_lacks() {
    let shape = ClusterOptions { nodes: 3, segment_mib: 8, capacity_mib: 24, chunks: 8, ..ClusterOptions::default() };
    let mut lost = cluster("series-members", &ClusterOptions { tune: relax_timeouts, ..shape });
    start(&mut lost);
    append(&lost, "kept\n");
    wait_for("node 1", || {
        command("read --node 1 --config").arg(lost.config_path(NODE)).output().unwrap().status.success()
    });
    lost.reconfigure(NODE, |config| config.members.truncate(1)).unwrap();
    lost.reconfigure(NODE, |config| config.dpdk.peers.truncate(1)).unwrap();
    let series = lost.directory().join("series");
    let _follower = follow(&lost, &series, "");
    await_moments(&series, |list| !list.ranges.is_empty());
    lost.kill(NODE).unwrap();
    fs::remove_dir_all(&fulls(&series)[0]).unwrap();
    await_moments(&series, |list| !list.ranges.is_empty());
}
