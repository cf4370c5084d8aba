//! `doctor`: its output on this machine, as text and as JSON, and exit code 1.

use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;

use plimsoll::config::{DevicePaths, LinkKind};
use plimsoll::doctor::examine;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::{Config, Node};

use crate::loop_device::LoopDevice;
use crate::support::wait_for;
use crate::{NODE_1, json, run_expecting, run_failing, small};

fn configured(name: &str) -> (Cluster, String) {
    let cluster = crate::configured(name, &small(1));
    let config = cluster.config_path(NODE_1).display().to_string();
    (cluster, config)
}

fn topics(report: &serde_json::Value) -> Vec<&str> {
    report["findings"].as_array().unwrap().iter().map(|finding| finding["topic"].as_str().unwrap()).collect()
}

#[test]
fn doctor_reports_the_same_as_text_and_as_json() {
    let report = json(&run_expecting(0, &["doctor", "--json"]));
    assert_eq!(report["unmet"].as_array().unwrap().len(), 0);
    let topics = topics(&report);
    for topic in ["io_uring", "memlock", "huge pages", "cores", "clock", "RDMA library", "DPDK", "durable write"] {
        assert!(topics.contains(&topic), "{topic}: {topics:?}");
    }
    for finding in report["findings"].as_array().unwrap() {
        let standing = finding["standing"].as_str().unwrap();
        assert!(["ok", "could be better", "missing"].contains(&standing), "{finding}");
        assert_eq!(finding["do"].is_string(), standing != "ok", "{finding}");
        assert!(!finding["found"].as_str().unwrap().is_empty(), "{finding}");
    }
    let printed = run_expecting(0, &["doctor"]);
    for topic in topics {
        assert!(printed.lines().any(|line| line.contains(&format!("  {topic}  "))), "{topic}: {printed}");
    }
    assert!(!printed.contains("NOT MET"), "{printed}");
}

#[test]
fn doctor_checks_a_configuration_without_creating_files() {
    let (mut cluster, config) = configured("doctor");
    let printed = run_expecting(0, &["doctor", "--config", &config]);
    assert!(printed.ends_with("this machine has everything that the configuration needs\n"), "{printed}");
    assert!(!cluster.config(NODE_1).data_dir.exists(), "doctor created the data directory");
    assert_eq!(std::fs::read_dir(cluster.directory()).unwrap().count(), 1, "doctor created a file");

    cluster.reconfigure(NODE_1, |config| config.cpu.cores = vec![4000]).unwrap();
    let printed = run_expecting(1, &["doctor", "--config", &config]);
    assert!(printed.lines().any(|line| line.starts_with("NOT MET") && line.contains("core 4000")), "{printed}");
    cluster.reconfigure(NODE_1, |config| config.cpu.cores.clear()).unwrap();

    // Assumes that machines without this directory have no RDMA device.
    if !std::path::Path::new("/sys/class/infiniband").exists() {
        cluster.reconfigure(NODE_1, |config| config.security.insecure = true).unwrap();
        cluster.reconfigure(NODE_1, |config| config.links = vec![LinkKind::Rdma]).unwrap();
        let report = json(&run_expecting(1, &["doctor", "--json", "--config", &config]));
        assert!(report["unmet"][0].as_str().unwrap().contains("none of them"), "{report}");
        cluster.reconfigure(NODE_1, |config| config.links = vec![LinkKind::Rdma, LinkKind::Tcp]).unwrap();
        run_expecting(0, &["doctor", "--config", &config]);
    }
    std::fs::write(cluster.directory().join("bad.toml"), "cluster = 7").unwrap();
    let bad = cluster.directory().join("bad.toml").display().to_string();
    assert!(run_failing(&["doctor", "--config", &bad]).contains("bad.toml: line 1"));
}

#[test]
fn doctor_measures_a_device_without_changing_it() {
    let (mut cluster, config) = configured("doctor-device");
    cluster.reconfigure(NODE_1, |config| config.log.device = DevicePaths(vec!["/dev/null".into()])).unwrap();
    let printed = run_expecting(1, &["doctor", "--config", &config]);
    assert!(printed.contains("NOT MET") && printed.contains("/dev/null: it is not a block device"), "{printed}");

    let Some(device) = LoopDevice::attach(64, 512) else { return };
    let read = || std::fs::read(device.path()).unwrap();
    let path = device.path().to_owned();
    let change = |config: &mut plimsoll::node::Config| {
        config.log.device = DevicePaths(vec![path]);
        config.log.capacity_mib = None;
    };
    cluster.reconfigure(NODE_1, change).unwrap();
    let blank = read();
    let printed = run_expecting(0, &["doctor", "--config", &config]);
    assert!(printed.contains(&format!("B on {}: p50 ", device.path().display())), "{printed}");
    assert!(printed.contains("write cache") && printed.contains("the log is on a device"), "{printed}");
    assert!(printed.contains("disk polling") && printed.contains("hand-off"), "{printed}");
    assert!(read() == blank, "doctor changed the device");
    // A device in use by the running node is not an error.
    cluster.start(NODE_1).unwrap();
    cluster.await_leaders().unwrap();
    let printed = run_expecting(0, &["doctor", "--config", &config]);
    assert!(printed.contains("is in use by a node or a filesystem"), "{printed}");
    cluster.kill(NODE_1).unwrap();
    let formatted = read();
    // The kernel releases a killed node's device after a moment.
    wait_for("the device is free", || run_expecting(0, &["doctor", "--config", &config]).contains(": p50 "));
    assert!(read() == formatted, "doctor changed the device");
    // A device with foreign data is not written to at all.
    std::fs::OpenOptions::new()
        .write(true)
        .open(device.path())
        .and_then(|file| std::os::unix::fs::FileExt::write_all_at(&file, b"EFI PART", 512))
        .unwrap();
    let printed = run_expecting(1, &["doctor", "--config", &config]);
    assert!(printed.contains("holds other data, so a durable write was not measured"), "{printed}");
    assert!(printed.contains("NOT MET") && printed.contains("GUID partition table"), "{printed}");
}

type Change = Box<dyn Fn(&mut Config)>;

/// Changes that a node refuses, each with a part of the reason. `taken` is an address that another process has bound.
fn refused_changes(taken: SocketAddr) -> Vec<(&'static str, Change)> {
    vec![
        ("segment_mib 16", Box::new(|config| config.log.segment_mib = 32)),
        ("number of shards is 1", Box::new(|config| config.shards = 2)),
        ("belongs to cluster", Box::new(|config| config.cluster = "another".to_owned())),
        ("engine.streams", Box::new(|config| config.engine.streams = true)),
        ("(for admin) is in use", Box::new(move |config| config.admin.listen = Some(taken))),
        (
            "cannot listen for engines",
            Box::new(|config| config.engine.socket = Some(config.data_dir.join("no/socket"))),
        ),
    ]
}

#[test]
fn doctor_fails_beside_a_running_node_for_what_its_next_start_refuses() {
    let (mut cluster, config) = configured("doctor-refusals");
    let socket = cluster.directory().join("engine.socket");
    cluster.reconfigure(NODE_1, |config| config.engine.socket = Some(socket.clone())).unwrap();
    cluster.start(NODE_1).unwrap();
    cluster.await_leaders().unwrap();
    run_expecting(0, &["doctor", "--config", &config]);
    assert!(socket.exists(), "doctor removed the socket of the running node");

    let other_process = TcpListener::bind("127.0.0.1:0").unwrap();
    let changes = refused_changes(other_process.local_addr().unwrap());
    let changed = |change: &dyn Fn(&mut Config)| {
        let mut changed = Config::load(config.as_ref()).unwrap();
        change(&mut changed);
        changed
    };
    // A check takes a second, or five for a port in use.
    let reports: Vec<_> = std::thread::scope(|scope| {
        let configs = changes.iter().map(|(_, change)| changed(change));
        let checks: Vec<_> = configs.map(|config| scope.spawn(move || examine(Some(&config)))).collect();
        checks.into_iter().map(|check| check.join().unwrap()).collect()
    });
    cluster.kill(NODE_1).unwrap();
    for ((reason, change), report) in changes.iter().zip(reports) {
        let refusal = Node::start(changed(change)).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{reason}: {refusal}");
        assert_eq!(report.unmet, [refusal]);
    }

    std::fs::remove_dir_all(&cluster.lane_directories(NODE_1)[0]).unwrap();
    let printed = run_expecting(1, &["doctor", "--config", &config]);
    assert!(printed.contains("NOT MET          the log of lane 0 is gone"), "{printed}");
}

#[test]
fn doctor_names_a_filesystem_that_is_too_small_for_the_log() {
    let (mut cluster, config) = configured("doctor-space");
    let space = rustix::fs::statvfs(cluster.directory()).unwrap();
    let capacity_mib = ((space.f_blocks * space.f_frsize) >> 20).next_multiple_of(1024) + 1024;
    cluster.reconfigure(NODE_1, |config| config.log.capacity_mib = Some(capacity_mib)).unwrap();
    let printed = run_expecting(0, &["doctor", "--config", &config]);
    assert!(
        printed.contains(&format!("grow by {} MiB", capacity_mib + 1)) && !printed.contains("has everything"),
        "{printed}"
    );
}

#[test]
fn advised_commands_have_each_path_as_one_word() {
    let is_root = rustix::process::geteuid().is_root().then_some(()).ok_or("another user");
    let Some(()) = crate::support::require("root", is_root) else { return };
    let (mut cluster, config) = configured("doctor-words");
    let directory = cluster.directory().to_owned();
    std::fs::set_permissions(&directory, PermissionsExt::from_mode(0o755)).unwrap();
    let data_dir = directory.join("my data");
    std::fs::create_dir(&data_dir).unwrap();
    cluster.reconfigure(NODE_1, |config| config.data_dir.clone_from(&data_dir)).unwrap();
    let printed = run_expecting(1, &["doctor", "--config", &config, "--user", "nobody"]);
    assert!(printed.contains(&format!("`chown -R nobody '{}'`", data_dir.display())), "{printed}");
}

#[test]
fn node_and_doctor_refuse_each_plain_port_beyond_loopback() {
    let options = ClusterOptions { shards: 3, kafka_shards: 2, sealed: false, links: vec![LinkKind::Tcp], ..small(1) };
    let cluster = crate::configured("doctor-plain", &options);
    // No machine has an address from the range for documentation.
    let address: SocketAddr = "192.0.2.1:7000".parse().unwrap();
    let over_udp = move |config: &mut Config| {
        config.links = vec![LinkKind::Udp];
        config.members[0].peer = address.into();
    };
    let changes: [(&str, Change); 5] = [
        ("peers", Box::new(move |config| config.members[0].peer = address.into())),
        ("peers", Box::new(over_udp)),
        ("clients", Box::new(move |config| config.members[0].client = address.into())),
        ("admin", Box::new(move |config| config.admin.listen = Some(address))),
        ("Kafka clients", Box::new(move |config| config.kafka.listen = Some(address))),
    ];
    for (purpose, change) in changes {
        let mut config = cluster.config(NODE_1).clone();
        change(&mut config);
        let refusal = Node::start(config.clone()).unwrap_err().to_string();
        assert!(refusal.contains(&format!("192.0.2.1 for {purpose} in plain text")), "{refusal}");
        assert!(refusal.contains("security.insecure"), "{refusal}");
        assert_eq!(examine(Some(&config)).unmet, [refusal]);
        for consent in [|it: &mut Config| it.security.insecure = true, |it: &mut Config| it.security.required = false] {
            let mut config = config.clone();
            consent(&mut config);
            assert!(Node::start(config).unwrap_err().is_address_missing());
        }
    }
    assert!(!cluster.config(NODE_1).data_dir.exists(), "a refused node has created its directory");
}
