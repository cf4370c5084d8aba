//! Block devices for the log: which ones `node` rejects, what `--format` does, and `log verify` on a device.

use std::fs::OpenOptions;
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use plimsoll::config::DevicePaths;
use plimsoll::local::{Cluster, ClusterOptions};
use rustix::process::Signal;

use crate::loop_device::LoopDevice;
use crate::support::{temp_dir, wait_for};
use crate::{NODE_1, binary, configured, output_texts, run, run_expecting, run_failing, run_with_input, small};

/// Creates a node with its log on the device, without starting it.
fn one_node(name: &str, device: &LoopDevice) -> (Cluster, String) {
    let mut cluster = configured(name, &ClusterOptions { segment_mib: 8, ..small(1) });
    let change = |config: &mut plimsoll::node::Config| {
        config.log.device = DevicePaths(vec![device.path().to_owned()]);
        config.log.capacity_mib = None;
    };
    cluster.reconfigure(NODE_1, change).unwrap();
    let config = cluster.config_path(NODE_1).display().to_string();
    (cluster, config)
}

fn read_device(device: &LoopDevice) -> Vec<u8> {
    let mut bytes = Vec::new();
    std::fs::File::open(device.path()).unwrap().read_to_end(&mut bytes).unwrap();
    bytes
}

fn write(device: &LoopDevice, bytes: &[u8], at: u64) {
    OpenOptions::new().write(true).open(device.path()).unwrap().write_all_at(bytes, at).unwrap();
}

fn assert_node_works(cluster: &mut Cluster, config: &str) {
    cluster.start(NODE_1).unwrap();
    cluster.await_leaders().unwrap();
    let output = run_with_input(b"a line\n", &["append", "--config", config]);
    assert_eq!(output.status.code(), Some(0), "{:?}", output_texts(&output));
    cluster.signal(NODE_1, Signal::TERM).unwrap();
    assert_eq!(cluster.wait(NODE_1).unwrap().code(), Some(0), "{}", cluster.log_tail(NODE_1));
}

/// Starts the node with `--format`, waits until it leads, and kills it.
fn start_with_format(cluster: &mut Cluster, config: &str) {
    let mut child =
        Command::new(binary()).args(["node", "--with-parent", "--format", "--config", config]).spawn().unwrap();
    wait_for("the node starts", || {
        assert_eq!(child.try_wait().unwrap(), None, "the node did not start");
        cluster.config(NODE_1).data_dir.join("complete").exists()
    });
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn device_with_data_is_rejected_until_formatted() {
    let Some(device) = LoopDevice::attach(64, 512) else { return };
    let (mut cluster, config) = one_node("format", &device);
    write(&device, b"EFI PART", 512);
    let before = read_device(&device);
    let printed = run_failing(&["node", "--config", &config]);
    let expected = format!(
        "device {} holds a GUID partition table. If that may be destroyed, run this command once with --format; if not, configure \
         another device; nothing was changed",
        device.path().display()
    );
    assert!(printed.contains(&expected), "{printed}");
    assert_eq!(read_device(&device), before);
    assert!(!cluster.config(NODE_1).data_dir.exists(), "the data directory was created");
    assert!(run_failing(&["log", "verify", &device.path().display().to_string()]).contains("GUID"));

    assert!(run_failing(&["create", "--config", &config]).contains(&expected));
    assert_eq!(read_device(&device), before);
    std::fs::remove_dir_all(&cluster.config(NODE_1).data_dir).unwrap();
    start_with_format(&mut cluster, &config);
    // The device now belongs to the waiting node. Its founding needs no `--format`, which has no more effect.
    assert!(run(&["create", "--config", &config]).status.success());
    assert_node_works(&mut cluster, &config);
    start_with_format(&mut cluster, &config);
    cluster.start(NODE_1).unwrap();
    cluster.await_leaders().unwrap();
    assert_eq!(run_expecting(0, &["read", "--config", &config]), "a line\n");
    let printed = run_failing(&["log", "verify", &device.path().display().to_string()]);
    assert!(printed.contains("it is in use"), "{printed}");
    cluster.signal(NODE_1, Signal::TERM).unwrap();
    cluster.wait(NODE_1).unwrap();
    let printed = run_expecting(0, &["log", "verify", &device.path().display().to_string()]);
    assert!(printed.contains("lane 0: ") && printed.contains(", clean"), "{printed}");
    let printed = run_failing(&["log", "verify", &cluster.config(NODE_1).data_dir.display().to_string()]);
    assert!(printed.contains("is on a block device, verify that device instead"), "{printed}");
}

#[test]
fn lost_log_is_neither_formatted_nor_replaced() {
    let Some(device) = LoopDevice::attach(64, 512) else { return };
    let (mut cluster, config) = one_node("lost", &device);
    assert_node_works(&mut cluster, &config);
    let good = read_device(&device);
    for (bytes, what) in [
        (vec![0; 64 << 20], "holds nothing, but this node had the log of node 1"),
        ([vec![0; 1080], vec![0x53, 0xef], vec![0; 4000]].concat(), "holds an ext2, ext3 or ext4 filesystem"),
    ] {
        write(&device, &bytes, 0);
        let before = read_device(&device);
        for arguments in [&["node", "--config", &config][..], &["node", "--format", "--config", &config]] {
            let printed = run_failing(arguments);
            assert!(printed.contains(what) && printed.contains("--format does not help here"), "{printed}");
        }
        assert!(read_device(&device) == before, "the device was changed");
    }
    // Without the device in the configuration, the node would use files: these do not contain the log either.
    let on_device = cluster.config(NODE_1).log.device.clone();
    cluster.reconfigure(NODE_1, |config| config.log.device = DevicePaths::default()).unwrap();
    assert!(run_failing(&["node", "--config", &config]).contains("the log of lane 0 is gone"));
    cluster.reconfigure(NODE_1, |config| config.log.device = on_device).unwrap();
    write(&device, &good, 0);
    assert_node_works(&mut cluster, &config);
}

#[test]
fn foreign_device_is_rejected() {
    let Some(device) = LoopDevice::attach(64, 512) else { return };
    let (mut first, config) = one_node("owner", &device);
    assert_node_works(&mut first, &config);
    let before = read_device(&device);

    let (second, foreign) = one_node("stranger", &device);
    let printed = run_failing(&["node", "--config", &foreign]);
    let whose = format!("holds the log of node 1 of cluster {:016x}", first.config(NODE_1).cluster_id().0);
    assert!(printed.contains(&whose) && printed.contains("run this command once with --format"), "{printed}");
    assert!(!second.config(NODE_1).data_dir.exists());
    // This node with an empty data directory: its filesystem may not be mounted.
    let own = first.config(NODE_1).data_dir.clone();
    first.reconfigure(NODE_1, |config| config.data_dir = own.with_extension("other")).unwrap();
    assert!(run_failing(&["node", "--config", &config]).contains(&whose));
    first.reconfigure(NODE_1, |config| config.data_dir = own).unwrap();
    assert!(read_device(&device) == before, "the device was changed");
    assert_node_works(&mut first, &config);
}

#[test]
fn unusable_device_is_rejected_in_one_line() {
    let Some(device) = LoopDevice::attach(64, 4096) else { return };
    let (mut cluster, config) = one_node("refusals", &device);
    cluster.reconfigure(NODE_1, |config| config.log.capacity_mib = Some(64)).unwrap();
    let printed = run_failing(&["node", "--config", &config]);
    assert!(
        printed.contains("log.capacity_mib is 64, but ") && printed.contains("room for 56 in each lane"),
        "{printed}"
    );
    cluster.reconfigure(NODE_1, |config| config.log.capacity_mib = Some(48)).unwrap();
    assert_node_works(&mut cluster, &config);
    cluster.reconfigure(NODE_1, |config| (config.log.segment_mib, config.log.capacity_mib) = (16, None)).unwrap();
    assert!(run_failing(&["node", "--config", &config]).contains("segments of 8 MiB"));

    let Some(small) = LoopDevice::attach(16, 512) else { return };
    let (cluster, config) = one_node("small", &small);
    let printed = run_failing(&["node", "--config", &config]);
    assert!(printed.contains("it has 16 MiB: too little for two segments of 8 MiB for each of 1 lanes"), "{printed}");
    assert!(!cluster.config(NODE_1).data_dir.exists());

    let Some(mounted) = LoopDevice::attach(64, 512) else { return };
    let (cluster, config) = one_node("mounted", &mounted);
    let point = temp_dir();
    if mounted.mount(point.path()) {
        let output = run(&["node", "--format", "--config", &config]);
        assert!(Command::new("umount").arg(point.path()).status().unwrap().success());
        assert!(output_texts(&output).1.contains("it is in use: mounted, "), "{:?}", output_texts(&output));
        assert_eq!(output.status.code(), Some(2));
    }
    let mut cluster = cluster;
    cluster.reconfigure(NODE_1, |config| config.log.device = DevicePaths(vec!["/dev/null".into()])).unwrap();
    assert!(run_failing(&["node", "--config", &config]).contains("/dev/null: it is not a block device"));
}
