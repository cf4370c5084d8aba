//! Backups and restores after an operator's slip, a change of the clock, or the loss of a mount.

use std::os::unix::fs::symlink;

use plimsoll::checkpoint::CheckpointStore;
use plimsoll::types::Index;

use super::*;

#[test]
fn refused_restore_writes_nothing() {
    for (file, option) in [("manifest.toml", ""), ("stopped.toml", ""), ("shard-00000", ""), ("any", "--through noon")]
    {
        let new = plain("slip-refused");
        let backup = temp_dir();
        fs::write(backup.path().join(file), "damaged").unwrap();
        on(&new, 2, &format!("restore {} {option}", backup.path().display()));
        assert!(!new.config(NODE).data_dir.exists(), "{file}");
    }
}

fn save_checkpoint(cluster: &Cluster) -> PathBuf {
    let config = cluster.config(NODE);
    let writer = CheckpointStore::new(config.checkpoints()).begin(config.cluster_id(), vec![Index(1); 2]).unwrap();
    fs::write(writer.path().join("tables"), "old").unwrap();
    writer.save().unwrap().path().to_owned()
}

#[test]
fn restore_beside_old_checkpoints_is_refused() {
    let new = plain("slip-volume");
    save_checkpoint(&new);
    let command = format!("restore {}", unpack_fixture(new.directory()).display());
    assert!(on(&new, 2, &command).contains("checkpoints of another log"));
}

#[test]
fn repeated_restore_keeps_checkpoints_that_it_did_not_write() {
    let new = plain("slip-repeated");
    let command = format!("restore {}", unpack_fixture(new.directory()).display());
    on(&new, 2, &format!("{command} --through 9/9"));
    let checkpoint = save_checkpoint(&new);
    assert!(on(&new, 2, &command).contains("checkpoints of another log") && checkpoint.exists());
}

#[test]
fn full_backup_of_another_founding_is_left_out() {
    let mut lost = plain("slip-foundings");
    let [old, new] = ["old", "new"].map(|name| {
        on(&lost, 0, "create");
        start(&mut lost);
        append(&lost, &format!("{name}\n"));
        let series = lost.directory().join(name);
        let follower = follow(&lost, &series, "");
        append_followed(&lost, &series, "later");
        drop(follower);
        lost.kill(NODE).unwrap();
        fs::remove_dir_all(&lost.config(NODE).data_dir).unwrap();
        series
    });
    let numbered = |number| PathBuf::from(fulls(&new)[0].to_str().unwrap().replace("full-0000000002", number));
    copy_series(&fulls(&old)[0], &numbered("full-0000000003"));
    assert_eq!(on(&restore(&new, ""), 0, "read"), "new\nlater\n");
    assert_eq!(plimsoll(0, &format!("read --from 2 --backup {}", new.display())), "new\nlater\n");
    assert!(plimsoll(1, &format!("backup --verify {}", new.display())).contains("of another backup"));
    fs::rename(numbered("full-0000000003"), numbered("full-0000009999")).unwrap();
    assert!(BackupImage::open(&new, None).unwrap().falls_short);
}

#[test]
fn short_backup_overwrites_a_device_only_with_consent() {
    let Some(device) = LoopDevice::attach(30, 512) else { return };
    start(&mut on_device("slip-former", &device));
    let before = fs::read(device.path()).unwrap();
    let new = on_device("slip-short", &device);
    let series = unpack_fixture(new.directory());
    edit_step(&series, 9, &[("crc", "9".to_owned())]);
    let command = format!("restore --format {}", series.display());
    assert!(on(&new, 2, &command).contains("--accept-loss"));
    assert!(fs::read(device.path()).unwrap() == before);
    on(&new, 0, &format!("{command} --accept-loss"));
}

#[test]
fn trial_for_a_small_device_writes_no_log_to_files() {
    let Some(device) = LoopDevice::attach(30, 4096) else { return };
    start(&mut on_device("slip-used", &device));
    let mut lost = plain("slip-tight");
    lost.reconfigure(NODE, |config| config.log.capacity_mib = Some(64)).unwrap();
    start(&mut lost);
    append(&lost, &format!("{}\n", "x".repeat(100_000)).repeat(140));
    let backup = lost.directory().join("backup");
    on(&lost, 0, &format!("backup {}", backup.display()));
    let new = on_device("slip-no-room", &device);
    // This limit applies to regular files only.
    let mut limited = Command::new("prlimit");
    limited.args(["--fsize=1000000", "--core=0", env!("CARGO_BIN_EXE_plimsoll"), "restore", "--format", "--config"]);
    let output = limited.arg(new.config_path(NODE)).arg(backup).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn backup_waits_for_its_detached_disk() {
    let mut lost = plain("slip-detached");
    start(&mut lost);
    let [series, link, disk, below, again] =
        ["series", "link", "disk", "below", "again"].map(|name| lost.directory().join(name));
    let mount = |directory: &Path| {
        fs::create_dir_all(directory).unwrap();
        symlink(directory, &link).and_then(|()| fs::rename(&link, &series)).unwrap();
    };
    mount(&disk);
    let follower = follow(&lost, &series, "");
    append_followed(&lost, &series, "before");
    mount(&below);
    append(&lost, "meanwhile\n");
    wait_for("a reaction", || messages(&series).contains("mount its disk") || backup::is_series(&below));
    assert!(!backup::is_series(&below));
    // A disk may return under another device number.
    copy_series(&disk, &again);
    mount(&again);
    append_followed(&lost, &series, "after");
    assert!(on(&lost, 2, &format!("backup --follow {}", again.display())).contains("another backup is writing"));
    drop(follower);
    assert_eq!(on(&restore(&series, ""), 0, "read"), "before\nmeanwhile\nafter\n");
}

#[test]
fn clock_that_is_set_back_between_distant_steps_is_noticed() {
    let new = plain("slip-clock");
    let series = unpack_fixture(new.directory());
    let seconds = [20, 21, 25, 30, 35, 40, 50, 51];
    for (at, followed) in [1, 2, 16, 21, 26, 31, 32, 33].into_iter().enumerate() {
        let previous = format!("{}000", seconds[at.saturating_sub(1)]);
        let times = format!("{}000\nfollowed_ms = {followed}000", seconds[at]);
        edit_step(&series, at + 2, &[("previous_ms", previous), ("time_ms", times)]);
    }
    for (asked, code) in [(23, 2), (32, 2), (36, 0), (38, 0), (45, 2)] {
        on(&new, code, &format!("restore {} --dry-run --through 1970-01-01T00:00:{asked}Z", series.display()));
    }
    let listed = plimsoll(0, &format!("backup --moments {}", series.display()));
    let skipped = "EXCEPT: the backup has no times from 1970-01-01T00:00:42.001Z to 1970-01-01T00:00:50.000Z";
    assert!(
        listed.matches("EXCEPT: the backup's clock was set back").count() == 1 && listed.contains(skipped),
        "{listed}"
    );
}

#[test]
fn idle_time_before_a_stop_restores() {
    let mut lost = plain("slip-idle");
    start(&mut lost);
    let series = lost.directory().join("series");
    let follower = follow(&lost, &series, "");
    let last = append_followed(&lost, &series, "only");
    let idle = wait_for_some("a later time", || Some(SystemTime::now()).filter(|now| *now > last));
    assert_eq!(stop(follower), Some(0));
    BackupImage::open(&series, Some(Moment::Time(idle))).unwrap();
}

#[test]
fn clock_that_is_set_back_in_a_gap_is_listed() {
    let scratch = temp_dir();
    let series = unpack_fixture(scratch.path());
    let seconds = [20, 21, 22, 23, 24, 22, 23, 24];
    for at in 0..seconds.len() {
        let previous = format!("{}000", seconds[at.saturating_sub(1)]);
        let times = format!("{}000\nfollowed_ms = {}000", seconds[at], at + 1);
        let gap = if at < 5 { 1 } else { 7 }.to_string();
        edit_step(&series, at + 2, &[("previous_ms", previous), ("time_ms", times), ("unbroken_from", gap)]);
    }
    let list = backup::moments(&series, false).unwrap();
    assert!(list.ranges.len() == 2 && list.exceptions.iter().any(|it| it.contains("was set back")), "{list:?}");
}
