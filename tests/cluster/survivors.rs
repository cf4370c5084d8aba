//! The data of stopped nodes: backups from one surviving disk, and damage after a clean stop.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use plimsoll::client::Client;
use plimsoll::config::DevicePaths;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::log::Reclaim;
use plimsoll::node::Config;
use plimsoll::types::{LaneId, NodeId, ShardId};
use rustix::process::Signal;

use crate::ledger::Ledger;
use crate::loop_device::LoopDevice;
use crate::{assert_done, binary, cluster, documented_commands, run_documented, stable, wait_for};

const ONE: NodeId = NodeId(1);
const BACKUP_WITH_A_LOSS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/backup-2");

fn shape(nodes: u32) -> ClusterOptions {
    ClusterOptions { nodes, segment_mib: 8, capacity_mib: 32, ..stable() }
}

/// Runs a command with a node's configuration and this input.
pub(crate) fn run(cluster: &Cluster, id: NodeId, arguments: &[&str], input: &str) -> Output {
    let mut command = Command::new(binary());
    command.args(arguments).arg("--config").arg(cluster.config_path(id));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

/// Asserts the exit code, and returns everything that the command has printed.
pub(crate) fn printed(output: &Output, code: i32) -> String {
    let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{text}");
    text
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

pub(crate) fn started(name: &str, shape: &ClusterOptions) -> Cluster {
    let mut cluster = cluster(name, shape);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    cluster
}

pub(crate) fn append(cluster: &Cluster, id: NodeId, lines: &str) {
    assert_done(&run(cluster, id, &["append", "--timeout", "60"], lines));
}

/// Stops a node with SIGTERM. A disk that is too busy to close the log gets further attempts.
pub(crate) fn stop_cleanly(cluster: &mut Cluster, id: NodeId) {
    wait_for("the node stops cleanly", || {
        cluster.signal(id, Signal::TERM).unwrap();
        assert_eq!(cluster.wait(id).unwrap().code(), Some(0), "{}", cluster.log_tail(id));
        let log = cluster.log(id);
        let is_clean = log.rsplit(": stopped").next().is_some_and(|rest| rest.starts_with(" cleanly"));
        if !is_clean {
            cluster.start(id).unwrap();
            wait_for("the node runs", || {
                run(cluster, id, &["read", "--stale", "--node", &id.to_string()], "").status.success()
            });
        }
        is_clean
    });
}

/// Overwrites `len_bytes` of a node's first segment with zeros, from `skip_bytes` after the beginning of `payload` on.
fn erase(cluster: &Cluster, id: NodeId, payload: &str, skip_bytes: usize, len_bytes: usize) {
    let path = cluster.config(id).log_directory(LaneId(0)).join("segment-00000000.log");
    let found = fs::read(&path).unwrap().windows(payload.len()).position(|bytes| bytes == payload.as_bytes());
    let offset = (found.unwrap() + skip_bytes) as u64;
    fs::File::options().write(true).open(path).unwrap().write_all_at(&vec![0; len_bytes], offset).unwrap();
}

/// Waits until node 1 knows that these records are committed.
fn await_records(cluster: &Cluster, records: &str) {
    wait_for("node 1 has all records", || run(cluster, ONE, &["read", "--node", "1"], "").stdout == records.as_bytes());
}

/// Backs up the data directory of the stopped node 1.
pub(crate) fn back_up_disk(cluster: &Cluster, backup: &Path, options: &[&str]) -> Output {
    let from = text(&cluster.config(ONE).data_dir);
    run(cluster, ONE, &[&["backup", text(backup), "--from", from], options].concat(), "")
}

/// Restores a cluster of one node, and starts it.
pub(crate) fn restored_from(backup: &Path, name: &str) -> Cluster {
    restore_into(cluster(name, &shape(1)), &["restore", text(backup)])
}

/// Like [`restored_from`], for a backup with a loss. Checks that nothing but consent restores it.
fn restored_with_loss(backup: &Path, name: &str, shape: &ClusterOptions) -> Cluster {
    let restored = cluster(name, shape);
    let verified = Command::new(binary()).args(["backup", text(backup), "--verify"]).output().unwrap();
    let refusals = [
        printed(&verified, 1),
        printed(&run(&restored, ONE, &["restore", text(backup), "--dry-run"], ""), 1),
        printed(&run(&restored, ONE, &["restore", text(backup)], ""), 2),
        plimsoll::backup::verify(backup).unwrap_err(),
        plimsoll::node::Node::restore(backup, restored.config(ONE), false).unwrap_err(),
    ];
    for refusal in refusals {
        assert!(refusal.contains("shard 0") && refusal.contains("--accept-loss"), "{refusal}");
    }
    assert!(!restored.config(ONE).log_directory(LaneId(0)).exists());
    restore_into(restored, &["restore", text(backup), "--accept-loss"])
}

fn restore_into(mut restored: Cluster, arguments: &[&str]) -> Cluster {
    assert_done(&run(&restored, ONE, arguments, ""));
    restored.start_all().unwrap();
    restored.await_leaders().unwrap();
    restored
}

/// Restores a cluster of one node, and returns its records.
fn records_in(backup: &Path, name: &str) -> String {
    printed(&run(&restored_from(backup, name), ONE, &["read", "--timeout", "60"], ""), 0)
}

#[test]
fn one_surviving_disk_becomes_a_serving_cluster() {
    fn tune(config: &mut Config) {
        relax_timeouts(config);
        config.log.reclaim = Reclaim::Oldest;
    }
    let shape = ClusterOptions { lanes: 2, shards: 3, tune, ..shape(3) };
    let mut lost = started("survivor", &shape);
    // The log of the first lane wraps around.
    let mut ledgers = [Ledger::with_lengths(&lost, 0, |_| 64 << 10), Ledger::with_lengths(&lost, 1, |_| 100)];
    for (shard, ledger) in (0..).map(ShardId).zip(&mut ledgers) {
        ledger.load(16, |ledger| ledger.acknowledged.len() >= 600);
        ledger.await_outcomes();
        let last = ledger.commit_last();
        let timeout = lost.client_options().deadline;
        wait_for("the survivor has all", || {
            ledger.client.status(ONE, shard, timeout).is_ok_and(|it| it.durable >= last)
        });
    }
    for id in [NodeId(2), NodeId(3)] {
        lost.kill(id).unwrap();
        fs::remove_dir_all(&lost.config(id).data_dir).unwrap();
    }

    let mut new = cluster("survived", &shape);
    let backup = lost.directory().join("backup");
    let follow = |command, cluster: &Cluster, id| {
        let paths = [
            ("/backup/", &*backup),
            ("/etc/plimsoll/", cluster.config_path(id)),
            ("/var/lib/plimsoll", &cluster.config(id).data_dir),
        ];
        printed(&run_documented(binary(), command, &paths), 0)
    };
    for command in documented_commands("One surviving disk") {
        match command.split_whitespace().take(2).collect::<Vec<_>>()[..] {
            ["systemctl", "disable"] => stop_cleanly(&mut lost, ONE),
            ["plimsoll", "backup"] => {
                assert!(follow(command, &lost, ONE).contains("shard 1: known as committed up to"))
            }
            ["plimsoll", "restore"] => drop(follow(command, &new, ONE)),
            ["systemctl", "enable"] => drop(new.start_all().and_then(|()| new.await_leaders()).unwrap()),
            ["plimsoll", "status"] => drop(follow(command, &new, ONE)),
            // The new nodes have their own directories, which belong to the user of the test.
            ["mkdir" | "chown", _] => {}
            _ => panic!("the test does not know `{command}`"),
        }
    }
    let kept = ledgers.map(|mut ledger| {
        ledger.client = Client::connect(new.client_options()).unwrap();
        ledger.commit_last();
        ledger.check(&new, &new.ids())
    });
    assert!((100..600).contains(&kept[0]) && kept[1] > 600, "{kept:?}");
}

#[test]
fn uncertain_entries_are_named_by_backup_and_stale_read() {
    let mut cluster = started("uncertain", &shape(3));
    append(&cluster, ONE, "known\n");
    await_records(&cluster, "known\n");
    stop_cleanly(&mut cluster, ONE);
    cluster.start(ONE).unwrap();
    append(&cluster, ONE, "doubtful\n");
    await_records(&cluster, "known\ndoubtful\n");
    stop_cleanly(&mut cluster, ONE);
    for id in [NodeId(2), NodeId(3)] {
        cluster.kill(id).unwrap();
    }
    // The log now ends as if the node had crashed right after writing the record.
    erase(&cluster, ONE, "doubtful", "doubtful".len(), 1 << 20);

    let [all, committed] = ["all", "committed"].map(|name| cluster.directory().join(name));
    let said = printed(&run(&cluster, ONE, &["backup", text(&all)], ""), 2);
    assert!(said.contains("node 1 is stopped") && said.contains("--from") && !all.exists(), "{said}");
    let said = printed(&back_up_disk(&cluster, &all, &[]), 0);
    assert!(said.contains("are uncertain") && said.contains("may have been acknowledged"), "{said}");
    assert!(said.contains("; the last entry is ") && !said.contains(" of term 0"), "{said}");
    let said = printed(&back_up_disk(&cluster, &committed, &["--committed-only"]), 0);
    assert!(said.contains("are left out") && !said.contains("are uncertain"), "{said}");
    assert_eq!(records_in(&all, "with-uncertain"), "known\ndoubtful\n");
    assert_eq!(records_in(&committed, "without-uncertain"), "known\n");

    cluster.start(ONE).unwrap();
    let stale = ["read", "--stale", "--node", "1"];
    wait_for("the node answers", || run(&cluster, ONE, &stale, "").status.success());
    let said = printed(&run(&cluster, ONE, &stale, ""), 0);
    assert!(said.starts_with("known\n") && said.contains("are not printed"), "{said}");
}

#[test]
fn damage_after_a_clean_stop_prevents_the_start_and_a_restore_shows_the_loss() {
    let mut cluster = started("rot", &shape(1));
    for record in ["sound\n", "precious\n", "later\n"] {
        append(&cluster, ONE, record);
    }
    stop_cleanly(&mut cluster, ONE);
    erase(&cluster, ONE, "precious", 0, 1);
    cluster.start(ONE).unwrap();
    wait_for("the node refuses to start", || cluster.log(ONE).contains("the log is corrupt"));
    assert_eq!(cluster.wait(ONE).unwrap().code(), Some(2));

    let backup = cluster.directory().join("backup");
    let said = printed(&back_up_disk(&cluster, &backup, &[]), 1);
    assert!(said.contains("entries 3 to 3 of shard 0 are lost"), "{said}");
    if std::env::var_os("PLIMSOLL_REWRITE_FORMATS").is_some() {
        assert!(Command::new("cp").arg("-rT").arg(&backup).arg(BACKUP_WITH_A_LOSS).status().unwrap().success());
    }
    assert_third_entry_is_lost(&backup, "after-rot");
}

#[test]
fn backup_goes_on_after_bad_files_and_no_shard_passes_for_empty() {
    let mut cluster = started("bad-files", &ClusterOptions { shards: 2, ..shape(1) });
    append(&cluster, ONE, &("x".repeat(64 << 10) + "\n").repeat(140));
    assert_done(&run(&cluster, ONE, &["append", "--shard", "1", "--timeout", "60"], "precious\n"));
    let directory = cluster.config(ONE).data_dir.clone();
    let segment = |number: u32| directory.join(format!("lane-0000/segment-{number:08}.log"));
    wait_for("an unused segment exists", || segment(2).exists());
    cluster.kill(ONE).unwrap();
    fs::remove_file(segment(1)).unwrap();
    fs::write(segment(2), "").unwrap();
    fs::write(directory.join("identity.toml"), [0; 512]).unwrap();

    let backup = cluster.directory().join("backup");
    let said = printed(&back_up_disk(&cluster, &backup, &[]), 1);
    assert!(said.contains("segment 1 is missing") && said.contains("shard 1 may have had further"), "{said}");
    let restored = restored_with_loss(&backup, "after-bad-files", &ClusterOptions { shards: 2, ..shape(1) });
    assert!(printed(&run(&restored, ONE, &["read", "--timeout", "60"], ""), 0).lines().count() > 100);
    assert!(printed(&run(&restored, ONE, &["read", "--shard", "1", "--timeout", "60"], ""), 2).contains("were lost"));
}

#[test]
fn restored_store_opens_past_an_accepted_gap() {
    // The first write stores a state. The first gap takes a part of that state, and the second gap a later write.
    for (name, damaged, keys) in
        [("gap-state", "PLMS", "a one\nb precious\nc three\n"), ("gap-write", "precious", "a one\nc three\n")]
    {
        let mut cluster = started(name, &shape(1));
        for (key, value) in [("a", "one"), ("b", "precious"), ("c", "three")] {
            assert_done(&run(&cluster, ONE, &["kv", "put", key, value, "--timeout", "60"], ""));
        }
        stop_cleanly(&mut cluster, ONE);
        erase(&cluster, ONE, damaged, 0, 4);
        let backup = cluster.directory().join("backup");
        printed(&back_up_disk(&cluster, &backup, &[]), 1);
        assert_gap_is_accepted(&restored_with_loss(&backup, &format!("after-{name}"), &shape(1)), keys);
    }
}

fn assert_gap_is_accepted(restored: &Cluster, keys: &str) {
    let file = restored.directory().join("state");
    let said = |words: &[&str], code| printed(&run(restored, ONE, &[words, &["--timeout", "60"]].concat(), ""), code);
    let listed = said(&["kv", "list", "--accept-gaps", "--state", text(&file)], 0);
    assert!(listed.starts_with(keys) && listed.contains("of shard 0 are lost") && !file.exists(), "{listed}");
    for words in [&["kv", "list"][..], &["kv", "put", "d", "four"], &["release", "--shard", "0", "--through", "7"]] {
        let refusal = said(words, 2);
        assert!(refusal.contains("`plimsoll kv store --shard 0 --accept-gaps`"), "{refusal}");
    }
    assert!(said(&["kv", "store", "--accept-gaps", "--state", text(&file)], 0).contains("are lost") && file.exists());
    assert_eq!(said(&["kv", "list"], 0), keys);
    assert_eq!(said(&["kv", "list", "--state", text(&file)], 0), keys);
    said(&["kv", "store", "--state", text(&file)], 0);
}

#[test]
fn backup_of_format_2_is_restored() {
    assert_third_entry_is_lost(Path::new(BACKUP_WITH_A_LOSS), "from-format-2");
}

fn assert_third_entry_is_lost(backup: &Path, name: &str) {
    let restored = restored_with_loss(backup, name, &shape(1));
    // The loss is accepted, so the stand-in in a later backup needs no consent.
    let later = restored.directory().join("later");
    assert_done(&run(&restored, ONE, &["backup", text(&later)], ""));
    plimsoll::backup::verify(&later).unwrap();
    let restored = restored_from(&later, &format!("{name}-again"));
    let said = printed(&run(&restored, ONE, &["read", "--timeout", "60"], ""), 2);
    assert!(said.starts_with("sound\n") && said.ends_with("Continue with --from 4\n"), "{said}");
    assert_eq!(printed(&run(&restored, ONE, &["read", "--from", "4", "--timeout", "60"], ""), 0), "later\n");
    assert_done(&run(&restored, ONE, &["release", "--shard", "0", "--through", "4", "--force", "--timeout", "60"], ""));
}

#[test]
fn node_with_the_last_copy_reports_the_loss_and_keeps_the_record() {
    let mut cluster = started("loss", &shape(3));
    let [forgetful, absent] = [NodeId(2), NodeId(3)];
    append(&cluster, ONE, "everywhere\n");
    cluster.kill(absent).unwrap();
    append(&cluster, ONE, "precious\n");
    await_records(&cluster, "everywhere\nprecious\n");
    stop_cleanly(&mut cluster, ONE);
    cluster.kill(forgetful).unwrap();
    // The disk loses the record with every batch that could prove it, and with the log's mark.
    erase(&cluster, forgetful, "precious", 0, 1 << 20);
    let _ = fs::remove_file(cluster.config(forgetful).data_dir.join("closed-0000"));
    for id in [forgetful, absent] {
        cluster.start(id).unwrap();
    }
    wait_for("the others commit", || run(&cluster, absent, &["append"], "another history\n").status.success());
    cluster.start(ONE).unwrap();
    wait_for("the loss is reported", || cluster.log(ONE).contains("committed entries are lost"));
    wait_for("it refuses reads", || !run(&cluster, ONE, &["read", "--stale", "--node", "1"], "").status.success());
    stop_cleanly(&mut cluster, ONE);

    let backup = cluster.directory().join("backup");
    let said = printed(&run(&cluster, ONE, &["backup", text(&backup)], ""), 2);
    assert!(said.contains("node 1 is stopped"), "{said}");
    let from = text(&cluster.config(ONE).data_dir);
    assert_done(&run(&cluster, absent, &["backup", text(&backup), "--from", from], ""));
    assert_eq!(records_in(&backup, "last-copy"), "everywhere\nprecious\n");
}

#[test]
fn device_is_restored_after_a_failure_and_backed_up_without_its_directory() {
    let Some(device) = LoopDevice::attach(100, 512) else { return };
    let mut first = started("to-device", &shape(1));
    let records = format!("{}\n", "x".repeat(500_000)).repeat(36);
    let input = first.directory().join("input");
    fs::write(&input, &records).unwrap();
    assert_done(&run(&first, ONE, &["append", "--timeout", "60", "--input", text(&input)], ""));
    let [backup, second] = ["backup", "second"].map(|name| first.directory().join(name));
    assert_done(&run(&first, ONE, &["backup", text(&backup)], ""));
    first.kill(ONE).unwrap();

    let mut on_device = cluster("on-device", &shape(1));
    let restore = |cluster: &mut Cluster, capacity_mib| {
        let change = |config: &mut Config| {
            config.log.device = DevicePaths(vec![device.path().to_owned()]);
            config.log.capacity_mib = Some(capacity_mib);
        };
        cluster.reconfigure(ONE, change).unwrap();
        run(cluster, ONE, &["restore", text(&backup)], "")
    };
    let said = printed(&restore(&mut on_device, 16), 2);
    assert!(said.contains("does not fit"), "{said}");
    assert_done(&restore(&mut on_device, 64));
    fs::remove_dir_all(&on_device.config(ONE).data_dir).unwrap();
    assert_done(&run(&on_device, ONE, &["backup", text(&second), "--from", text(device.path())], ""));
    assert!(records_in(&second, "from-device") == records);
}

#[test]
fn restored_node_keeps_its_founding_without_its_history() {
    let old = started("founded", &shape(1));
    let backup = old.directory().join("backup");
    assert_done(&run(&old, ONE, &["backup", text(&backup)], ""));
    let mut restored = restored_from(&backup, "forgetful");
    let founding = |cluster: &Cluster| plimsoll::Client::connect(cluster.client_options()).unwrap().founding(ONE);
    let before = crate::support::wait_for_some("the founding", || founding(&restored));
    let history = restored.config(ONE).data_dir.join("history.toml");
    wait_for("the saved founding", || fs::read_to_string(&history).unwrap().contains(&before.to_string()));
    restored.kill(ONE).unwrap();
    fs::remove_file(history).unwrap();
    restored.start(ONE).unwrap();
    assert_eq!(founding(&restored), Some(before));
}

#[test]
fn append_names_the_records_that_a_full_log_has_left_out() {
    let cluster = started("gaps", &ClusterOptions { segment_mib: 8, capacity_mib: 24, ..shape(1) });
    let output = run(&cluster, ONE, &["append"], &format!("first\n{}\nthird\n", "x".repeat(30 << 20)));
    let has_third = run(&cluster, ONE, &["read"], "").stdout.ends_with(b"third\n");
    assert_eq!(printed(&output, 1).contains("except for these records: 2."), has_third);
}

#[test]
fn one_release_frees_the_parts_of_an_abandoned_record() {
    let cluster = started("abandoned", &ClusterOptions { segment_mib: 8, capacity_mib: 24, ..shape(1) });
    printed(&run(&cluster, ONE, &["append"], &"x".repeat(30 << 20)), 1);
    let (shard, patience) = (plimsoll::ShardId(0), crate::PATIENCE);
    let mut client = plimsoll::Client::connect(cluster.client_options()).unwrap();
    let last = client.status(ONE, shard, patience).unwrap().last.index;
    wait_for("the parts commit", || client.read_index(shard, patience).unwrap().1 >= last);
    client.release(shard, last, patience).unwrap();
    wait_for("room", || run(&cluster, ONE, &["append"], &"x".repeat(2 << 20)).status.success());
}

#[test]
fn restored_log_is_closed_and_a_backup_saves_the_rest_of_a_last_batch() {
    let mut source = started("lost-end-source", &shape(1));
    append(&source, ONE, "first\nsecond\nthird\n");
    let [whole, rest] = ["whole", "rest"].map(|name| source.directory().join(name));
    assert_done(&run(&source, ONE, &["backup", text(&whole)], ""));
    let restored = cluster("lost-end", &shape(1));
    assert_done(&run(&restored, ONE, &["restore", text(&whole)], ""));
    assert!(restored.config(ONE).data_dir.join("closed-0000").exists());

    let mut client = plimsoll::Client::connect(source.client_options()).unwrap();
    for payload in ["fourth", "fifth"] {
        client.submit(plimsoll::client::Submit::new(ShardId(0), payload.as_bytes())).unwrap();
    }
    while client.outstanding() > 0 {
        client.poll(crate::PATIENCE, &mut Vec::new());
    }
    stop_cleanly(&mut source, ONE);
    erase(&source, ONE, "fifth", 0, 1 << 20);
    assert!(printed(&back_up_disk(&source, &rest, &[]), 1).contains("DAMAGED"));
    let saved = run(&restored_with_loss(&rest, "lost-end-rest", &shape(1)), ONE, &["read", "--timeout", "60"], "");
    assert_eq!(String::from_utf8_lossy(&saved.stdout), "first\nsecond\nthird\nfourth\n");
}

/// Returns a stopped node with one lane on each device. Shard 0 has the record `precious`.
fn stopped_on_devices(name: &str, devices: &[&LoopDevice]) -> Cluster {
    let lanes = devices.len() as u16;
    let mut cluster = cluster(name, &ClusterOptions { lanes, shards: lanes.into(), ..shape(1) });
    let paths = DevicePaths(devices.iter().map(|device| device.path().to_owned()).collect());
    cluster.reconfigure(ONE, |config| config.log.device = paths).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    append(&cluster, ONE, "precious\n");
    stop_cleanly(&mut cluster, ONE);
    cluster
}

#[test]
fn device_with_noise_over_its_first_superblock_is_backed_up() {
    let Some(device) = LoopDevice::attach(100, 512) else { return };
    let stopped = stopped_on_devices("noisy-device", &[&device]);
    let file = fs::File::options().write(true).open(device.path()).unwrap();
    file.write_all_at(&[7; 8192], 0).unwrap();
    file.sync_all().unwrap();
    let backup = stopped.directory().join("backup");
    assert_done(&run(&stopped, ONE, &["backup", text(&backup), "--from", text(device.path())], ""));
    assert_eq!(records_in(&backup, "from-noisy-device"), "precious\n");
}

#[test]
fn lane_is_backed_up_although_the_device_of_another_lane_is_lost() {
    let [Some(kept), Some(lost)] = [(); 2].map(|()| LoopDevice::attach(100, 512)) else { return };
    let stopped = stopped_on_devices("lost-device", &[&kept, &lost]);
    let data_dir = &stopped.config(ONE).data_dir;
    fs::create_dir_all(data_dir.join("lane-0001")).unwrap();
    let backup = stopped.directory().join("backup");
    let arguments = ["backup", text(&backup), "--from", text(data_dir), "--from", text(kept.path())];
    let said = printed(&run(&stopped, ONE, &arguments, ""), 1);
    assert!(said.contains("DAMAGED"), "{said}");
    assert!(String::from_utf8_lossy(&fs::read(backup.join("shard-00000")).unwrap()).contains("precious"));
}
