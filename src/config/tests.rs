#![allow(clippy::unwrap_used)]
use std::os::unix::ffi::OsStrExt;

use super::*;
use crate::support::temp_dir;

impl Config {
    /// Returns a configuration of a node in a cluster on this machine, for tests.
    pub(crate) fn example(node: u32, nodes: u32) -> Config {
        let address = |port: u32| format!("127.0.0.1:{port}").parse().unwrap();
        let member = |id| Member {
            id,
            peer: address(7100 + 10 * id),
            client: address(7200 + 10 * id),
            kafka: None,
            role: MemberRole::Voter,
        };
        Config::new("books", NodeId(node), "/data", (1..=nodes).map(member).collect())
    }
}

fn three() -> Config {
    Config::example(2, 3)
}

#[track_caller]
fn expect_error(change: impl FnOnce(&mut Config), key: &str, part: &str) {
    let mut config = three();
    change(&mut config);
    let error = config.check().unwrap_err();
    assert_eq!(error.key, key, "{error}");
    assert!(error.to_string().contains(part), "{error}");
}

#[test]
fn written_configuration_is_read_back() {
    let mut config = three();
    assert_eq!(Config::from_toml(&config.to_toml().unwrap()).unwrap(), config);
    config.cluster = "a \"quoted\" \\ name\n\u{e9}".to_owned();
    config.data_dir = "/tmp/with space".into();
    config.shards = 8;
    config.lanes = 2;
    config.cpu = CpuConfig { cores: vec![0, 1], shared: true, spin_us: Spin::Micros(50), busy_poll: false };
    config.raft =
        RaftConfig { election_timeout_ms: 900, heartbeat_ms: 300, balance_leaders: false, suspect_after_ms: Some(450) };
    config.log = LogConfig {
        device: DevicePaths::default(),
        segment_mib: 8,
        capacity_mib: Some(64),
        block_bytes: Some(4096),
        preallocate: false,
        reclaim: crate::log::Reclaim::Oldest,
        scrub_interval_s: Some(60),
        scrub_mib_per_s: Some(16),
    };
    config.memory = MemoryConfig { buffer_mib: 128, chunks: None };
    config.links = vec![LinkKind::Rdma, LinkKind::Udp, LinkKind::Tcp];
    config.udp = UdpConfig { mtu_bytes: 9000, dscp: 26 };
    config.tcp.dscp = 46;
    config.rdma = RdmaConfig {
        device: Some("mlx5_0".to_owned()),
        port: 2,
        gid_index: Some(3),
        address: Some([10, 9, 0, 1].into()),
        traffic_class: 106,
        service_level: 3,
        pkey_index: 1,
        timeout: 10,
        slots: 256,
        slot_bytes: 8192,
    };
    assert_eq!(Config::from_toml(&config.to_toml().unwrap()).unwrap(), config);
    config.log.device = DevicePaths(vec!["/dev/a \"b\"".into(), "/dev/c".into()]);
    config.log.capacity_mib = None;
    assert_eq!(Config::from_toml(&config.to_toml().unwrap()).unwrap(), config);
}

#[test]
fn written_engine_table_is_read_back() {
    let mut config = three();
    config.engine = EngineConfig {
        streams: true,
        bundles: true,
        epoch_grace_ms: 7,
        socket: Some("/run/plimsoll/a \"b\"/1".into()),
        users: vec!["daemon".to_owned()],
    };
    let text = config.to_toml().unwrap();
    let set: Vec<_> = text.lines().skip_while(|line| *line != "[engine]").skip(1).take(4).collect();
    let socket = "socket = '/run/plimsoll/a \"b\"/1'";
    assert_eq!(set, ["streams = true", "bundles = true", "epoch_grace_ms = 7", socket], "{text}");
    let back = Config::from_toml(&text).unwrap();
    assert_eq!(back, config);
    assert_eq!(back.engine.epoch_grace(), Duration::from_millis(7));
    back.check().unwrap();
    let short = text.replace("streams = true\nbundles = true\nepoch_grace_ms = 7\n", "");
    let EngineConfig { streams, epoch_grace_ms, socket, .. } = Config::from_toml(&short).unwrap().engine;
    assert_eq!((streams, epoch_grace_ms, socket), (false, 100, config.engine.socket));
    expect_error(|config| config.engine.users = vec!["mako".to_owned()], "engine.users", "needs engine.socket");
    expect_error(|config| config.engine.epoch_grace_ms = 60_001, "engine.epoch_grace_ms", "0 to 60000");
    expect_error(|config| config.engine.socket = Some("run/1".into()), "engine.socket", "an absolute path");
    expect_error(|config| config.engine.socket = Some(format!("/{:0107}", 1).into()), "engine.socket", "107 bytes");
}

#[test]
fn admin_address_is_valid_and_unused() {
    let mut config = three();
    assert!(!config.to_toml().unwrap().contains("[admin]"), "by default there is no server");
    config.admin.listen = Some("[::1]:9464".parse().unwrap());
    assert_eq!(Config::from_toml(&config.to_toml().unwrap()).unwrap(), config);
    // Ports of another node do not count.
    config.admin.listen = Some("127.0.0.1:7110".parse().unwrap());
    config.check().unwrap();
    for (listen, part) in [
        ("127.0.0.1:0", "cannot be listened on"),
        ("224.0.0.1:9464", "cannot be listened on"),
        ("127.0.0.1:7120", "the ports 7120 to 7120 (one per lane) of this node's peer"),
        ("0.0.0.0:7220", "this node's client"),
    ] {
        expect_error(|config| config.admin.listen = Some(listen.parse().unwrap()), "admin.listen", part);
    }
    let on_three_lanes = |config: &mut Config| {
        (config.lanes, config.shards) = (3, 3);
        config.admin.listen = Some("127.0.0.1:7122".parse().unwrap());
    };
    expect_error(on_three_lanes, "admin.listen", "7120 to 7122");
}

#[test]
fn a_short_file_has_defaults() {
    let text = "cluster = \"books\"\nnode = 1\ndata_dir = \"d\"\n[[member]]\nid = 1\n\
                peer = \"127.0.0.1:7100\"\nclient = \"127.0.0.1:7200\"\n";
    let config = Config::from_toml(text).unwrap();
    config.check().unwrap();
    assert_eq!((config.lanes, config.shards), (1, 1));
    assert_eq!(config.log.segments_max(), Some(64));
    assert_eq!(config.log.segment_bytes(), 64 << 20);
    assert_eq!(config.raft.heartbeat(), Duration::from_millis(30));
    assert_eq!(config.memory.bytes(), 64 << 20);
    assert_eq!(config.cpu.spin_us, Spin::Auto);
    assert_eq!((config.links, config.udp.mtu_bytes), (vec![LinkKind::Tcp], 1500));
}

#[test]
fn links_are_named_once_each_and_known() {
    expect_error(|config| config.links.clear(), "link", "name at least one of rdma, dpdk, udp, tcp");
    expect_error(|config| config.links = vec![LinkKind::Udp, LinkKind::Tcp, LinkKind::Udp], "link", "udp twice");
    expect_error(|config| config.rdma.device = Some(String::new()), "rdma.device", "is empty");
    expect_error(|config| config.rdma.port = 0, "rdma.port", "1 to 255");
    expect_error(|config| config.rdma.address = Some([0; 4].into()), "rdma.address", "an address of this node");
    expect_error(|config| config.rdma.service_level = 16, "rdma.service_level", "0 to 15");
    expect_error(|config| config.rdma.timeout = 0, "rdma.timeout", "1 to 31");
    expect_error(|config| config.tcp.dscp = 64, "tcp.dscp", "0 to 63");
    expect_error(|config| config.udp.dscp = 64, "udp.dscp", "0 to 63");
    expect_error(|config| config.rdma.slots = 63, "rdma.slots", "64 to 16384");
    expect_error(|config| config.rdma.slots = 100, "rdma.slots", "multiple of 64");
    expect_error(|config| config.rdma.slot_bytes = 2 << 20, "rdma.slot_bytes", "4096 to 1048576");
    expect_error(|config| config.rdma.slot_bytes = 5000, "rdma.slot_bytes", "power of two");
    expect_error(|config| config.udp.mtu_bytes = 1279, "udp.mtu_bytes", "1280 to 65535");
    expect_error(|config| config.udp.mtu_bytes = 65_536, "udp.mtu_bytes", "1280 to 65535");
    let text = three().to_toml().unwrap().replace("link = [\"tcp\"]", "link = [\"udp\", \"token-ring\"]");
    let error = Config::from_toml(&text).unwrap_err().to_string();
    assert!(error.contains("token-ring") && error.contains("line 6"), "{error}");
}

#[test]
fn unknown_and_ill_typed_keys_are_named_with_their_line() {
    let good = three().to_toml().unwrap();
    for (from, to, line_of, part) in [
        ("heartbeat_ms", "hartbeat_ms", "hartbeat_ms", "unknown field `hartbeat_ms`"),
        ("shards = 1", "shards = -1", "shards = -1", "shards is -1; give a whole number"),
        ("\"auto\"", "\"some\"", "spin_us", "\"auto\" or a number"),
        ("\"auto\"", "-5", "spin_us", "\"auto\" or a number"),
        ("127.0.0.1:7110", "localhost", "localhost", "NAME:PORT"),
        ("\n[log]", "\n[logs]", "[logs]", "unknown field `logs`"),
    ] {
        let text = good.replacen(from, to, 1);
        let error = Config::from_toml(&text).unwrap_err().to_string();
        let line = 1 + text.lines().position(|line| line.contains(line_of)).unwrap();
        assert!(error.contains(part), "{error}");
        assert!(error.contains(&format!("line {line}:")), "{error} is not in line {line}");
    }
}

#[test]
fn error_names_a_missing_file() {
    let error = Config::load(Path::new("/nowhere/plimsoll.toml")).unwrap_err().to_string();
    assert!(error.contains("/nowhere/plimsoll.toml") && error.contains("cannot be read"), "{error}");
}

#[test]
fn identity_and_members_are_checked() {
    expect_error(|config| config.cluster.clear(), "cluster", "empty");
    expect_error(|config| config.node = 9, "node", "[1, 2, 3]");
    expect_error(|config| config.node = 0, "node", "is 0");
    expect_error(|config| config.members[0].id = 0, "member.id", "1 to");
    expect_error(|config| config.members[0].id = 3, "member.id", "3 is given twice");
    expect_error(|config| config.members.clear(), "member (their number)", "1 to 15");
    expect_error(|config| config.data_dir = PathBuf::new(), "data_dir", "is empty");
    expect_error(|config| config.lanes = 0, "lanes", "1 to 256");
    expect_error(|config| config.shards = 65_537, "shards", "1 to 65536");
    expect_error(|config| config.lanes = 2, "lanes", "more than the 1 shards");
}

#[test]
fn configuration_with_path_outside_utf8_is_not_written() {
    let config = Config { data_dir: std::ffi::OsStr::from_bytes(b"/srv/\xff").into(), ..three() };
    let error = config.to_toml().unwrap_err().to_string();
    assert!(error.contains("data_dir is /srv/\u{fffd}") && error.contains("use paths in UTF-8"), "{error}");
}

#[test]
fn ports_of_all_lanes_must_not_overlap() {
    let wide = |config: &mut Config| (config.lanes, config.shards) = (11, 11);
    expect_error(wide, "member 2 peer", "7120 to 7130 (one per lane) overlap 7110 to 7120 of member 1 peer");
    let fits = |config: &mut Config| (config.lanes, config.shards) = (10, 10);
    let mut config = three();
    fits(&mut config);
    config.check().unwrap();
    assert_eq!(config.members[0].peer_of(LaneId(9)).port(), 7119);
    expect_error(
        |config| config.members[2].client = config.members[0].peer.clone(),
        "member 3 client",
        "of member 1 peer",
    );
    for nowhere in ["127.0.0.1:0", "0.0.0.0:7000", "db1.example:0"] {
        let change = |config: &mut Config| config.members[0].peer = nowhere.parse().unwrap();
        expect_error(change, "member 1 peer", "cannot be connected to");
    }
    expect_error(
        |config| {
            fits(config);
            config.members[1].client = "127.0.0.1:65530".parse().unwrap();
        },
        "member 2 client",
        "port 65539",
    );
    let mut config = three();
    config.members[1].peer = "127.0.0.2:7110".parse().unwrap();
    config.check().unwrap();
}

#[test]
fn members_may_have_dns_names() {
    let mut config = three();
    config.members[0].peer = "db1.example:7110".parse().unwrap();
    config.members[1].client = "[::1]:7220".parse().unwrap();
    config.check().unwrap();
    assert_eq!(Config::from_toml(&config.to_toml().unwrap()).unwrap(), config);
    expect_error(
        |config| {
            config.members[0].peer = "db1.example:7110".parse().unwrap();
            config.members[0].client = "DB1.example:7110".parse().unwrap();
        },
        "member 1 client",
        "overlap 7110 to 7110 of member 1 peer",
    );
    let text = three().to_toml().unwrap().replacen("127.0.0.1:7110", "db 1:7110", 1);
    let error = Config::from_toml(&text).unwrap_err().to_string();
    assert!(error.contains("\"db 1:7110\" is not an address") && error.contains("line"), "{error}");
}

#[test]
fn times_and_sizes_are_checked() {
    expect_error(
        |config| config.raft.heartbeat_ms = 51,
        "raft.heartbeat_ms",
        "a third of raft.election_timeout_ms (150)",
    );
    expect_error(|config| config.raft.heartbeat_ms = 0, "raft.heartbeat_ms", "1 to 50");
    expect_error(|config| config.raft.election_timeout_ms = 9, "raft.election_timeout_ms", "10 to 60000");
    expect_error(|config| config.log.segment_mib = 7, "log.segment_mib", "8 to 1024");
    expect_error(|config| config.log.capacity_mib = Some(64), "log.capacity_mib", "128 to");
    expect_error(|config| config.log.capacity_mib = Some(200), "log.capacity_mib", "multiple");
    expect_error(|config| config.memory.buffer_mib = 12, "memory.buffer_mib", "16 to");
    expect_error(|config| config.memory.buffer_mib = 18, "memory.buffer_mib", "multiple of 4");
}

#[test]
fn cores_exist_and_are_shared_only_if_allowed() {
    expect_error(|config| config.cpu.cores = vec![99_999], "cpu.cores", "core 99999");
    expect_error(|config| config.cpu.cores = vec![0, 1], "cpu.cores", "2 cores for 1 lanes");
    let two = |config: &mut Config| (config.lanes, config.shards) = (2, 2);
    expect_error(|config| (two(config), config.cpu.cores = vec![0]).1, "cpu.cores", "cpu.shared = true");
    expect_error(|config| (two(config), config.cpu.cores = vec![0, 0]).1, "cpu.cores", "cpu.shared = true");
    expect_error(|config| (config.cpu.shared, config.cpu.busy_poll) = (true, true), "cpu.busy_poll", "starves");
    expect_error(|config| config.cpu.spin_us = Spin::Micros(1_000_001), "cpu.spin_us", "0 to 1000000");
    expect_error(|config| config.log.block_bytes = Some(8192), "log.block_bytes", "2048 or 4096");
    let core = core_affinity::get_core_ids().unwrap()[0].id;
    let mut config = three();
    two(&mut config);
    config.cpu = CpuConfig { cores: vec![core], shared: true, ..CpuConfig::default() };
    config.check().unwrap();
    assert_eq!(config.core_of(LaneId(1)), Some(core));
    assert_eq!(config.shards_of(LaneId(1)).collect::<Vec<_>>(), [ShardId(1)]);
}

#[test]
fn old_key_is_accepted_with_a_warning() {
    let minimal = "cluster = \"a\"\nnode = 1\ndata_dir = \"b\"\n[[member]]\nid = 1\npeer = \"1.2.3.4:1\"\nclient = \"1.2.3.4:2\"\n";
    let config = Config::from_toml(&format!("{minimal}[memory]\nchunks = 8\n")).unwrap();
    assert_eq!(config.memory, MemoryConfig { buffer_mib: 32, chunks: None });
    assert!(config.warnings[0].contains("write memory.buffer_mib = 32"), "{:?}", config.warnings);
    assert!(Config::from_toml(&config.to_toml().unwrap()).unwrap().warnings.is_empty());
}

#[test]
fn cluster_ids() {
    assert_eq!(cluster_id("00000000000000ff"), ClusterId(255));
    // The published FNV-1a 64 test vectors.
    assert_eq!(cluster_id("a"), ClusterId(0xaf63_dc4c_8601_ec8c));
    assert_eq!(cluster_id("foobar"), ClusterId(0x8594_4171_f739_67e8));
}

/// Regression: a value within the range exceeded the machine's memory, and the system killed the node at start.
#[test]
fn memory_beyond_the_machine_is_rejected() {
    let mut config = three();
    (config.lanes, config.shards, config.memory.buffer_mib) = (2, 2, 512);
    config.check_memory(1 << 30).unwrap();
    let error = config.check_memory((1 << 30) - 1).unwrap_err();
    assert_eq!(error.key, "memory.buffer_mib");
    assert!(error.to_string().contains("1024 MiB for 2 lanes; this machine has 1023 MiB"), "{error}");
    config.check_memory(0).unwrap();
}

#[test]
fn lanes_share_a_device_or_have_one_each() {
    let with = |device: &str| three().to_toml().unwrap().replace("[log]\n", &format!("[log]\ndevice = {device}\n"));
    let one = Config::from_toml(&with("\"/dev/nvme0n1\"")).unwrap();
    assert_eq!(one.log.device, DevicePaths(vec!["/dev/nvme0n1".into()]));
    assert_eq!(one.log.device.for_lane(LaneId(3)), Some(Path::new("/dev/nvme0n1")));
    assert_eq!(one.log.segments_max(), None, "depends on the device");
    let room = Path::new("/dev/nvme0n1");
    assert_eq!(one.log.segments_on(room, 100), Ok(100));
    assert_eq!(one.log.segments_on(room, 1).unwrap_err().key, "log.segment_mib");
    let bounded = LogConfig { capacity_mib: Some(640), ..one.log };
    assert_eq!(bounded.segments_on(room, 100), Ok(10));
    let error = bounded.segments_on(room, 9).unwrap_err();
    assert_eq!(error.key, "log.capacity_mib");
    assert!(error.message.contains("is 640, but /dev/nvme0n1 has room for 576 in each lane"), "{error}");

    let mut two = Config::from_toml(&with("\"/dev/nvme0n1\"")).unwrap();
    (two.lanes, two.shards) = (2, 2);
    two.log.device = DevicePaths(vec!["/dev/a".into(), "/dev/b".into()]);
    two.check_values().unwrap();
    assert_eq!(two.log.device.for_lane(LaneId(1)), Some(Path::new("/dev/b")));
    assert_eq!(DevicePaths::default().for_lane(LaneId(0)), None);

    let set = |paths: &[&str]| DevicePaths(paths.iter().map(Into::into).collect());
    expect_error(|config| config.log.device = set(&["/dev/a", "/dev/b"]), "log.device", "2 devices for 1 lanes");
    expect_error(|config| config.log.device = set(&["sda"]), "log.device", "absolute path");
    expect_error(
        |config| {
            (config.lanes, config.shards) = (2, 2);
            config.log.device = set(&["/dev/a", "/dev/a"]);
        },
        "log.device",
        "twice",
    );
    let error = Config::from_toml(&with("7")).unwrap_err();
    assert!(error.message.contains("the path of a block device, or a list of them"), "{error}");
}

/// Regression: nodes started from another directory created new data directories there, and all data seemed lost.
#[test]
fn relative_paths_start_at_the_file() {
    let directory = temp_dir();
    let mut config = three();
    config.data_dir = "data".into();
    config.log.device = DevicePaths(vec!["disk".into()]);
    config.log.capacity_mib = None;
    config.engine.socket = Some("run/socket".into());
    let path = directory.path().join("node.toml");
    std::fs::write(&path, config.to_toml().unwrap()).unwrap();
    let loaded = Config::load(&path).unwrap();
    config.data_dir = String::new().into();
    std::fs::write(&path, config.to_toml().unwrap()).unwrap();
    let without = Config::load(&path);
    let paths = [&loaded.data_dir, &loaded.log.device.0[0], loaded.engine.socket.as_ref().unwrap()];
    assert_eq!(paths, ["data", "disk", "run/socket"].map(|name| directory.path().join(name)).each_ref());
    assert_eq!(without.unwrap_err().key, "data_dir", "an empty path is not a directory");
}

#[test]
fn engines_of_named_users_attach_beside_root_and_the_own_one() {
    let users = |names: &[&str]| EngineConfig {
        users: names.iter().map(|name| (*name).to_owned()).collect(),
        ..EngineConfig::default()
    };
    let own = rustix::process::geteuid().as_raw();
    assert_eq!(users(&["daemon"]).uids().unwrap(), [1, 0, own]);
    assert_eq!(users(&[]).uids().unwrap(), [0; 0], "the permissions of the socket decide");
    let error = users(&["nobody here"]).uids().unwrap_err().to_string();
    assert!(error.contains("create this user"), "{error}");
}

#[test]
fn slips_in_paths_are_refused_unless_the_path_exists() {
    let directory = temp_dir();
    let load = |data_dir: &str| {
        let text = Config { data_dir: data_dir.into(), ..three() }.to_toml().unwrap();
        Config::from_toml_in(directory.path(), &text).map_err(|error| error.to_string())
    };
    for (path, advice) in [("$HOME/data", "not expanded"), ("a/${HOME}b", "not expanded"), ("data ", "spaces")] {
        assert!(load(path).unwrap_err().contains(advice), "{path}");
        std::fs::create_dir_all(directory.path().join(path)).unwrap();
        assert_eq!(load(path).unwrap().data_dir, directory.path().join(path));
    }
    assert!(load("costs in $").is_ok());
}

#[test]
fn long_settings_are_refused_and_long_comments_are_not() {
    let text = three().to_toml().unwrap();
    assert!(Config::from_toml(&format!("{text}{}", "# a comment\n".repeat(200_000))).is_ok());
    let error = Config::from_toml(&format!("a = [{}]", "1,".repeat(1 << 20))).unwrap_err();
    assert!(error.to_string().contains("more than 1 MiB"), "{error}");
}
