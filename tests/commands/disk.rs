//! Disks: `log verify`, and nodes whose disk is full, hangs or lacks a segment.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fmt, fs, slice};

use plimsoll::client::{Client, Submit};
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::types::{NodeId, ShardId};
use rustix::process::Signal;

use crate::support::{TempDir, require_success, temp_dir, wait_for};
use crate::{
    NODE_1, cluster, configured, output_texts, plimsoll, run, run_expecting, run_failing, run_with_input, small, turn,
};

#[test]
fn verify_reports_a_logs_content_and_its_damage() {
    let (mut cluster, config) = cluster("verify", &small(1));
    let data_dir = cluster.config(NODE_1).data_dir.clone();
    let directory = data_dir.display().to_string();
    for _ in 0..20 {
        let output = run_with_input(&[b'x'; 3000], &["append", "--config", &config]);
        assert_eq!(output.status.code(), Some(0), "{:?}", output_texts(&output));
    }
    let printed = run_failing(&["log", "verify", &directory]);
    assert!(printed.contains("in use by a running node"), "{printed}");
    cluster.signal(NODE_1, Signal::TERM).unwrap();
    assert_eq!(cluster.wait(NODE_1).unwrap().code(), Some(0), "{}", cluster.log_tail(NODE_1));

    let printed = run_expecting(0, &["log", "verify", &directory]);
    assert!(printed.contains("shard 0: 21 entries (21 written)"), "{printed}");
    assert!(printed.contains("60000 payload bytes") && printed.contains(", clean"), "{printed}");

    // Flips one bit within the acknowledged records.
    let path = data_dir.join("lane-0000/segment-00000000.log");
    let segment = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut bytes = vec![0; 100_000];
    segment.read_exact_at(&mut bytes, 0).unwrap();
    let payloads = bytes.windows(100).enumerate().filter(|(_, window)| window.iter().all(|byte| *byte == b'x'));
    let offsets: Vec<usize> = payloads.map(|(at, _)| at).collect();
    let at = offsets[offsets.len() / 2];
    segment.write_all_at(&[b'x' ^ 4], at as u64).unwrap();
    let printed = run_expecting(1, &["log", "verify", &directory]);
    assert!(printed.contains("CORRUPT") && printed.contains("ends in segment 0 at byte "), "{printed}");
    let end = printed.split("at byte ").nth(1).unwrap().split(',').next().unwrap().parse::<usize>().unwrap();
    assert!((at - 4096..=at).contains(&end), "damaged at {at}, found at {end}");

    // The node reports the damage, too, and does not start.
    cluster.start(NODE_1).unwrap();
    assert_eq!(cluster.wait(NODE_1).unwrap().code(), Some(2));
    assert!(cluster.log_tail(NODE_1).contains("corrupt"), "{}", cluster.log_tail(NODE_1));

    // A missing log is an error, not an empty log: its filesystem may not be mounted.
    for file in fs::read_dir(data_dir.join("lane-0000")).unwrap() {
        fs::remove_file(file.unwrap().path()).unwrap();
    }
    let printed = run_failing(&["log", "verify", &directory]);
    assert!(printed.contains("the log of lane 0 is gone"), "{printed}");
}

/// Regression: the log seemed to end where a segment was missing. The node started, and verify reported a clean log.
#[test]
fn node_does_not_start_without_a_segment_and_verify_names_it() {
    let (mut cluster, config) = cluster("missing", &small(1));
    let data_dir = cluster.config(NODE_1).data_dir.clone();
    let directory = data_dir.display().to_string();
    let input = data_dir.with_extension("input");
    fs::write(&input, vec![b'x'; 40 << 20]).unwrap();
    let output = append_file_within(&config, &input, "30");
    assert_eq!(output.status.code(), Some(0), "{:?}", output_texts(&output));
    cluster.signal(NODE_1, Signal::TERM).unwrap();
    assert_eq!(cluster.wait(NODE_1).unwrap().code(), Some(0), "{}", cluster.log_tail(NODE_1));

    let lane = data_dir.join("lane-0000");
    let names = || fs::read_dir(&lane).unwrap().map(|entry| entry.unwrap().file_name()).collect::<BTreeSet<_>>();
    let last = names().len() - 1;
    assert!(last >= 3, "{last} segments");
    for missing in 1..last {
        let path = lane.join(format!("segment-{missing:08}.log"));
        let aside = data_dir.with_extension("aside");
        fs::rename(&path, &aside).unwrap();
        let found = names();
        let printed = run_expecting(1, &["log", "verify", &directory]);
        assert!(printed.contains("INCOMPLETE") && printed.contains(&path.display().to_string()), "{printed}");
        cluster.start(NODE_1).unwrap();
        assert_eq!(cluster.wait(NODE_1).unwrap().code(), Some(2), "without segment {missing}");
        let printed = cluster.log_tail(NODE_1);
        assert!(printed.contains(&path.display().to_string()), "{printed}");
        assert_eq!(names(), found, "the node changed the log's files");
        fs::rename(&aside, &path).unwrap();
    }
    // A truncated segment is not the log's end either.
    let path = lane.join(format!("segment-{last:08}.log"));
    let file = fs::File::options().write(true).open(&path).unwrap();
    let len_bytes = file.metadata().unwrap().len();
    file.set_len(len_bytes / 2).unwrap();
    let printed = run_failing(&["log", "verify", &directory]);
    assert!(printed.contains(&path.display().to_string()) && printed.contains("bytes"), "{printed}");
    file.set_len(len_bytes).unwrap();

    cluster.start(NODE_1).unwrap();
    cluster.await_leaders().unwrap();
    assert_eq!(run_expecting(0, &["read", "--config", &config, "--output", "raw"]).len(), 40 << 20);
}

/// Ext filesystems have a directory `lost+found` in their root.
#[test]
fn root_of_a_new_filesystem_can_be_the_data_directory() {
    let mut cluster = configured("mounted", &small(1));
    fs::create_dir_all(cluster.config(NODE_1).data_dir.join("lost+found")).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
}

#[test]
fn verify_rejects_other_directories() {
    let temporary = temp_dir();
    let directory = temporary.path();
    fs::write(directory.join("notes.txt"), "some notes").unwrap();
    let printed = run_failing(&["log", "verify", &directory.display().to_string()]);
    assert!(printed.contains("not a data directory"), "{printed}");
    fs::write(directory.join("identity.toml"), "another = 'file'").unwrap();
    let printed = run_failing(&["log", "verify", &directory.display().to_string()]);
    assert!(printed.contains("identity.toml: line 1: missing field"), "{printed}");
    fs::remove_dir_all(directory).unwrap();
    run_failing(&["log", "verify", &directory.display().to_string()]);
}

/// A small filesystem in memory, unmounted when this value is dropped.
struct TmpfsMount(TempDir);

impl TmpfsMount {
    /// Skips if this process may not mount filesystems.
    fn mount(mib: u32) -> Option<TmpfsMount> {
        let at = temp_dir();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "plimsoll-test"]).arg(at.path());
        require_success("the right to mount", &mut mount).map(|_| TmpfsMount(at))
    }

    fn grow_to(&self, mib: u32) {
        self.remount(&format!("size={mib}m"));
    }

    fn remount(&self, option: &str) {
        let remount =
            Command::new("mount").args(["-o", &format!("remount,{option}")]).arg(self.0.path()).status().unwrap();
        assert!(remount.success());
    }
}

impl Drop for TmpfsMount {
    fn drop(&mut self) {
        // A killed node's files stay open for a moment, until the kernel has released its ring.
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

/// Starts a cluster whose first nodes have their data on these filesystems. Each filesystem then shrinks to 40 MiB, as
/// if other files had filled it. Returns the path of node 1's configuration, too.
fn on_small_filesystems(nodes: u32, mounted: &[TmpfsMount]) -> (Cluster, String) {
    let mut cluster = configured("full", &ClusterOptions { segment_mib: 8, capacity_mib: 512, ..small(nodes) });
    for (id, mounted) in cluster.ids().into_iter().zip(mounted) {
        cluster.reconfigure(id, |config| config.data_dir = mounted.0.path().join("node")).unwrap();
    }
    mounted.iter().for_each(|mounted| mounted.grow_to(1024));
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    mounted.iter().for_each(|mounted| mounted.remount("size=40m"));
    let config = cluster.config_path(NODE_1).display().to_string();
    (cluster, config)
}

#[test]
fn new_directory_is_refused_if_its_log_cannot_fit() {
    let Some(mounted) = TmpfsMount::mount(40) else { return };
    let mut cluster = configured("no-room", &ClusterOptions { segment_mib: 8, capacity_mib: 512, ..small(1) });
    let data_dir = mounted.0.path().join("node");
    cluster.reconfigure(NODE_1, |config| config.data_dir.clone_from(&data_dir)).unwrap();
    let config = cluster.config_path(NODE_1).display().to_string();
    for (option, shortage) in [
        ("size=40m", "40 MiB free, but the logs grow by 513 MiB"),
        ("size=1g,nr_inodes=31", "the logs grow by 80 files"),
    ] {
        mounted.remount(option);
        for command in ["create", "node", "doctor"] {
            let output = plimsoll(&[command, "--config", &config]).output().unwrap();
            let (printed, errors) = output_texts(&output);
            assert!(format!("{printed}{errors}").contains(shortage), "{command}: {printed}{errors}");
            assert!((command == "doctor" || !output.status.success()) && !data_dir.exists(), "{command}");
        }
    }
}

#[test]
fn import_needs_room_for_its_log_and_a_filesystem_without_a_size_has_it() {
    let database = temp_dir();
    fs::write(database.path().join("tables"), "rows").unwrap();
    let database = database.path().display().to_string();
    for (mib, fits) in [(40, false), (0, true)] {
        let Some(mounted) = TmpfsMount::mount(mib) else { return };
        let mut cluster = configured("import-room", &ClusterOptions { segment_mib: 8, capacity_mib: 512, ..small(1) });
        let tune = |config: &mut plimsoll::config::Config| {
            config.data_dir = mounted.0.path().join("node");
            config.engine.streams = true;
        };
        cluster.reconfigure(NODE_1, tune).unwrap();
        let config = cluster.config_path(NODE_1).display().to_string();
        let output = plimsoll(&["import", &database, "--config", &config]).output().unwrap();
        let (_, errors) = output_texts(&output);
        assert_eq!((output.status.success(), errors.contains("the logs grow by 513 MiB")), (fits, !fits), "{errors}");
    }
}

#[test]
fn restore_needs_room_for_its_log() {
    let Some(mounted) = TmpfsMount::mount(40) else { return };
    let options = ClusterOptions { segment_mib: 8, capacity_mib: 512, ..small(1) };
    let (_running, source) = on_small_filesystems(1, &[]);
    let parent = temp_dir();
    let backup = parent.path().join("backup").display().to_string();
    assert!(plimsoll(&["backup", &backup, "--config", &source]).output().unwrap().status.success());
    let mut cluster = configured("restore-room", &options);
    let data_dir = mounted.0.path().join("node");
    cluster.reconfigure(NODE_1, |config| config.data_dir.clone_from(&data_dir)).unwrap();
    let config = cluster.config_path(NODE_1).display().to_string();
    let restore = || plimsoll(&["restore", &backup, "--config", &config]).output().unwrap();
    let refused = restore();
    let (_, errors) = output_texts(&refused);
    assert!(!refused.status.success() && errors.contains("the logs grow by 513 MiB") && !data_dir.exists(), "{errors}");
    mounted.grow_to(1024);
    assert!(restore().status.success());
}

#[test]
fn node_names_a_lack_of_inodes() {
    let Some(mounted) = TmpfsMount::mount(1024) else { return };
    let (cluster, config) = on_small_filesystems(1, slice::from_ref(&mounted));
    mounted.remount("size=1g,nr_inodes=100");
    let fillers = (0..100).take_while(|number| fs::write(mounted.0.path().join(number.to_string()), "").is_ok());
    assert!(fillers.count() < 100);
    assert_eq!(append_file(&config, &long_input(&cluster)).status.code(), Some(1));
    wait_for("the node has named the cause", || cluster.log(NODE_1).contains("without free inodes"));
}

/// Writes a file of 64 MiB, and returns its path.
fn long_input(cluster: &Cluster) -> PathBuf {
    let input = cluster.directory().join("input");
    fs::write(&input, vec![b'y'; 64 << 20]).unwrap();
    input
}

fn await_room(cluster: &Cluster) {
    let what = fmt::from_fn(|f| write!(f, "every node has room{}", cluster.all_log_tails()));
    wait_for(what, || {
        cluster.ids().iter().all(|&id| cluster.log(id).contains("there is room again for segments of the log"))
    });
}

fn append_file(into: &str, from: &Path) -> std::process::Output {
    append_file_within(into, from, "2")
}

fn append_file_within(into: &str, from: &Path, seconds: &str) -> std::process::Output {
    let from = from.display().to_string();
    run(&["append", "--config", into, "--input", &from, "--record-bytes", "65536", "--timeout", seconds])
}

/// Regression: nodes stopped when their disks were full. With equal disks, the whole cluster was down.
#[test]
fn node_with_a_full_filesystem_rejects_submits_serves_reads_and_recovers() {
    let Some(mounted) = TmpfsMount::mount(40) else { return };
    let (mut cluster, config) = on_small_filesystems(1, slice::from_ref(&mounted));
    let input = long_input(&cluster);

    let output = append_file(&config, &input);
    let (printed, errors) = output_texts(&output);
    assert_eq!(output.status.code(), Some(1), "{printed}{errors}");
    let committed: usize = printed.split(' ').next().unwrap().parse().unwrap();
    assert!((100..640).contains(&committed), "{printed}");
    assert!(errors.contains("the log is full"), "{printed}{errors}");
    let count = |cluster: &Cluster, line: &str| cluster.log(NODE_1).matches(line).count();
    // Another thread writes the log lines.
    wait_for("the node has logged the full filesystem", || count(&cluster, "the filesystem is full") > 0);
    assert_eq!(count(&cluster, "no room for the next segment of the log"), 1, "{}", cluster.log_tail(NODE_1));
    assert_eq!(count(&cluster, "the filesystem is full"), 1, "{}", cluster.log_tail(NODE_1));
    let found = |config: &str| run_expecting(0, &["read", "--config", config, "--output", "raw"]).len() >> 16;
    assert_eq!(found(&config), committed);
    // A node that restarts on a full filesystem also elects itself and serves.
    cluster.kill(NODE_1).unwrap();
    cluster.start(NODE_1).unwrap();
    cluster.await_leaders().unwrap();
    assert_eq!(found(&config), committed);
    let output = run_with_input(&[b'z'; 65536], &["append", "--config", &config, "--timeout", "2"]);
    assert_eq!(output.status.code(), Some(1), "{:?}", output_texts(&output));

    mounted.grow_to(200);
    await_room(&cluster);
    let output = run_with_input(b"and on\n", &["append", "--config", &config]);
    assert_eq!(output.status.code(), Some(0), "{:?}", output_texts(&output));
    assert_eq!(cluster.try_wait(NODE_1).unwrap(), None);
}

/// The nodes' equal disks are full at about the same time: the leader's first, so accepted records still commit.
#[test]
fn nodes_with_equal_full_disks_all_recover() {
    let mounted: Vec<TmpfsMount> = (0..3).map_while(|_| TmpfsMount::mount(40)).collect();
    if mounted.len() < 3 {
        return;
    }
    let (mut cluster, config) = on_small_filesystems(3, &mounted);
    let input = long_input(&cluster);

    let output = append_file(&config, &input);
    let (printed, errors) = output_texts(&output);
    assert_eq!(output.status.code(), Some(1), "{printed}{errors}");
    assert!(errors.contains("the log is full"), "{printed}{errors}");
    let committed: usize = printed.split(' ').next().unwrap().parse().unwrap();
    assert!((100..640).contains(&committed), "{printed}");
    assert_eq!(run_expecting(0, &["read", "--config", &config, "--output", "raw"]).len() >> 16, committed);
    cluster.check_running().unwrap();

    mounted.iter().for_each(|mounted| mounted.grow_to(200));
    await_room(&cluster);
    let output = run_with_input(b"and on\n", &["append", "--config", &config]);
    assert_eq!(output.status.code(), Some(0), "{:?}", output_texts(&output));
    cluster.check_running().unwrap();
}

#[test]
fn record_that_no_release_makes_room_for_is_called_too_long() {
    let (_cluster, config) = cluster("too-long", &ClusterOptions { segment_mib: 8, capacity_mib: 32, ..small(1) });
    let append = |len_bytes: usize| run_with_input(&vec![b'x'; len_bytes], &["append", "--config", &config]);
    let (_, errors) = output_texts(&append(40 << 20));
    let (_, limit) = errors.split_once("too long for a log that takes at most ").unwrap_or_else(|| panic!("{errors}"));
    let output = append(limit.split(' ').next().unwrap().parse().unwrap());
    assert_eq!(output.status.code(), Some(0), "{:?}", output_texts(&output));
}

fn lead_with_node_1(cluster: &mut Cluster) {
    let config = cluster.config_path(NODE_1).display().to_string();
    while cluster.await_leaders().unwrap() != [NODE_1] {
        run(&["transfer", "--config", &config, "--shard", "0", "--to", "1"]);
    }
}

/// Regression: all records were rejected as long as the node with the full disk led.
#[test]
fn records_commit_although_the_leaders_disk_is_full() {
    let Some(mounted) = TmpfsMount::mount(40) else { return };
    let (mut cluster, config) = on_small_filesystems(3, slice::from_ref(&mounted));
    lead_with_node_1(&mut cluster);
    let input = long_input(&cluster);
    let output = append_file_within(&config, &input, "30");
    assert_eq!(output.status.code(), Some(0), "{:?}\n{}", output_texts(&output), cluster.all_log_tails());
    assert!(cluster.log(NODE_1).contains("because the log is full"), "{}", cluster.log_tail(NODE_1));
}

/// A filesystem whose disk can be frozen. It is unfrozen and unmounted when this value is dropped.
struct FreezableMount {
    at: PathBuf,
    _parent: TempDir,
}

impl FreezableMount {
    /// Skips if this process may not mount filesystems or cannot create one.
    fn mount() -> Option<FreezableMount> {
        let parent = temp_dir();
        let (image, at) = (parent.path().join("image"), parent.path().join("hanging"));
        fs::File::create(&image).unwrap().set_len(768 << 20).unwrap();
        fs::create_dir(&at).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-o", "loop"]).arg(&image).arg(&at);
        require_success("mkfs.ext4", Command::new("mkfs.ext4").arg("-q").arg(&image))?;
        require_success("the right to mount", &mut mount)?;
        Some(FreezableMount { at, _parent: parent })
    }

    fn freeze(&self, freezes: bool) -> bool {
        let flag = if freezes { "--freeze" } else { "--unfreeze" };
        Command::new("fsfreeze").arg(flag).arg(&self.at).output().is_ok_and(|output| output.status.success())
    }
}

impl Drop for FreezableMount {
    fn drop(&mut self) {
        self.freeze(false);
        let _ = Command::new("umount").arg("--lazy").arg(&self.at).status();
    }
}

/// Regression: nothing was committed, and the node did not respond, until its disk recovered.
#[test]
fn records_commit_and_nodes_respond_while_the_leaders_disk_hangs() {
    let _turn = turn();
    let Some(disk) = FreezableMount::mount() else { return };
    let mut cluster = configured("hangs", &small(3));
    cluster.reconfigure(NODE_1, |config| config.data_dir = disk.at.clone()).unwrap();
    cluster.start_all().unwrap();
    lead_with_node_1(&mut cluster);
    let config = cluster.config_path(NODE_1).display().to_string();
    let input = long_input(&cluster);

    assert!(disk.freeze(true));
    let output = append_file_within(&config, &input, "30");
    assert_eq!(output.status.code(), Some(0), "{:?}\n{}", output_texts(&output), cluster.all_log_tails());
    assert!(cluster.log(NODE_1).contains("because the disk"), "{}", cluster.log_tail(NODE_1));
    let printed = run_expecting(0, &["status", "--config", &config]);
    assert!(printed.lines().any(|line| line.contains(" 1 follower")), "{printed}");

    assert!(disk.freeze(false));
    run_expecting(0, &["read", "--config", &config, "--node", "1", "--output", "raw"]);
    assert_eq!(cluster.try_wait(NODE_1).unwrap(), None);
}

#[test]
fn why_names_the_disk_that_commits_wait_for() {
    let _turn = turn();
    let Some(disk) = FreezableMount::mount() else { return };
    // Both nodes of two must have a record.
    let shape = ClusterOptions { tune: relax_timeouts, ..small(2) };
    let mut cluster = configured("slow-disk", &shape);
    let slow = NodeId(2);
    cluster.reconfigure(slow, |config| config.data_dir = disk.at.clone()).unwrap();
    cluster.start_all().unwrap();
    lead_with_node_1(&mut cluster);
    let config = cluster.config_path(NODE_1).display().to_string();
    let mut why = plimsoll(&["why", "--config", &config, "--seconds", "8"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let mut committed = Vec::new();
    while why.try_wait().unwrap().is_none() {
        assert!(disk.freeze(true));
        client.submit(Submit::new(ShardId(0), b"a record")).unwrap();
        // Far longer than the pauses of a busy machine, which would rightly be named instead.
        client.poll(Duration::from_millis(150), &mut committed);
        assert!(disk.freeze(false));
        client.poll(Duration::from_secs(10), &mut committed);
    }
    let printed = output_texts(&why.wait_with_output().unwrap()).0;
    assert!(printed.contains("the disk of node 2"), "{printed}\n{} commits", committed.len());
}
