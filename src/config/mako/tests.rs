#![allow(clippy::unwrap_used)]
use super::*;
use crate::types::NodeId;

const ONE: &str = include_str!("../../../tests/mako/one.yml");
const SIX: [&str; 3] = [
    include_str!("../../../tests/mako/six-partitions.yml"),
    include_str!("../../../tests/mako/processes.yml"),
    include_str!("../../../tests/mako/mode.yml"),
];

fn read(texts: &[&str]) -> Result<MakoConfig, ConfigError> {
    let mut mako = MakoConfig::default();
    for text in texts {
        mako.add(text)?;
    }
    Ok(mako)
}

fn convert(texts: &[&str], lanes: u16) -> Result<Conversion, ConfigError> {
    read(texts)?.convert(&ConversionOptions { cluster: "mako".to_owned(), lanes, data_dir: "/data".into() })
}

/// Expects an error that contains `part`, for the file of one partition with `from` replaced by `to`.
#[track_caller]
fn expect_rejection(from: &str, to: &str, part: &str) {
    assert!(ONE.contains(from), "{from}");
    let error = convert(&[&ONE.replace(from, to)], 1).unwrap_err().to_string();
    assert!(error.contains(part) && error.lines().count() == 1, "{error}");
}

#[test]
fn a_locale_becomes_a_node_and_a_partition_a_shard() {
    let Conversion { nodes, .. } = convert(&[ONE], 1).unwrap();
    let processes: Vec<&str> = nodes.iter().map(|(process, _)| process.as_str()).collect();
    assert_eq!(processes, ["localhost", "p1", "p2"]);
    for (at, (process, config)) in nodes.iter().enumerate() {
        assert_eq!((config.node as usize, config.shards, config.lanes), (at + 1, 1, 1));
        assert_eq!(config.data_dir, Path::new("/data").join(process));
        assert_eq!((&config.members, config.cluster_id()), (&nodes[0].1.members, nodes[0].1.cluster_id()));
        assert!(config.cpu.shared, "all nodes are on one host");
        assert_eq!(Config::from_toml(&config.to_toml().unwrap()).as_ref(), Ok(config));
    }
    let addresses: Vec<String> =
        nodes[0].1.members.iter().map(|member| format!("{} {}", member.peer, member.client)).collect();
    assert_eq!(
        addresses,
        ["127.0.0.1:27001 127.0.0.1:37001", "127.0.0.1:27101 127.0.0.1:37101", "127.0.0.1:27201 127.0.0.1:37201"]
    );
}

#[test]
fn files_are_combined_and_the_fourth_locale_is_a_learner() {
    let Conversion { nodes, warnings } = convert(&SIX, 2).unwrap();
    assert_eq!(nodes.len(), 4);
    for (_, config) in &nodes {
        assert_eq!((config.shards, config.lanes, config.members.len(), config.cpu.shared), (6, 2, 4, false));
        assert_eq!(config.members_as(MemberRole::Learner).collect::<Vec<_>>(), [NodeId(4)]);
    }
    assert_eq!(nodes[2].1.members[2].peer, "10.1.0.3:27201".parse().unwrap());
    let said = warnings.join("\n");
    for part in ["site.client", "to localhost"] {
        assert!(said.contains(part), "{said}");
    }
    assert_eq!(read(&SIX).unwrap().modes["cc"], "occ");
}

#[test]
fn contradicting_files_are_rejected() {
    let error = read(&[ONE, "host: {p1: 10.0.0.1}"]).unwrap_err().to_string();
    assert!(error.contains("host.p1 is 10.0.0.1, but was 127.0.0.1 before"), "{error}");
    read(&[ONE, "host: {p1: 127.0.0.1}"]).unwrap();
}

/// Topologies that the engine accepts.
#[test]
fn unusual_topologies_are_accepted() {
    let again = ONE.replace(":27", ":28");
    let Conversion { nodes, .. } = convert(&[ONE, &again], 1).unwrap();
    assert_eq!((nodes.len(), nodes[0].1.shards), (3, 2), "partitions of further files follow, also with equal names");

    let Conversion { nodes, warnings } =
        convert(&[&ONE.replace("s201: p1, s301: p2", "s201: localhost, s301: localhost")], 1).unwrap();
    assert_eq!((nodes.len(), nodes[0].1.members.len()), (1, 1), "one process is one node");
    assert!(warnings[0].contains("none of them may fail"), "{warnings:?}");

    let without_hosts = ONE.lines().filter(|line| !line.starts_with("host:")).collect::<Vec<_>>().join("\n");
    let Conversion { nodes, .. } = convert(&[&without_hosts], 1).unwrap();
    assert_eq!(nodes[2].1.members[2].peer, "127.0.0.1:27201".parse().unwrap());

    let five = ONE.replace("\"s301:27201\"", "\"s301:27201\", \"s401:27301\", \"s501:27401\"");
    let five = five
        .replace("s301: p2", "s301: p2, s401: p3, s501: p4")
        .replace("p2: 127.0.0.1", "p2: 127.0.0.1, p3: db3.example, p4: ::1");
    let Conversion { nodes, .. } = convert(&[&five], 1).unwrap();
    assert_eq!(nodes[0].1.members_as(MemberRole::Voter).count(), 5);
    assert_eq!(nodes[0].1.members[3].client, "db3.example:37301".parse().unwrap());
    assert_eq!(nodes[0].1.members[4].client, "[::1]:37401".parse().unwrap());
}

#[test]
fn error_names_missing_entries() {
    expect_rejection(", p2: 127.0.0.1}", "}", "host does not name p2");
    expect_rejection(", s301: p2}", "}", "process does not name s301, a site of locale 2");
    let error = convert(&["mode: {ab: raft}"], 1).unwrap_err().to_string();
    assert!(error.contains("site.server is missing"), "{error}");
}

#[test]
fn sites_must_form_nodes() {
    let line = "- [\"s101:27001\", \"s201:27101\", \"s301:27201\"]";
    expect_rejection(line, &format!("{line}\n    - [\"s102:27002\"]"), "has 1 columns for partition 1 and 3");
    expect_rejection(line, &line.replace("]", ", \"s401:1\", \"s501:2\", \"s601:3\"]"), "has 6 columns");
    expect_rejection("s201:27101", "s101:27101", "names s101 twice");
    expect_rejection("s201: p1", "s201: localhost", "localhost has the sites of locale 0 and of locale 1, but not all");
    expect_rejection("s201: p1", "s201: ../p1", "\"../p1\"");
    let second = format!("{line}\n    - [\"s102:27002\", \"s202:27102\", \"s302:27202\"]");
    let split = ONE.replace(line, &second).replace("s301: p2", "s301: p2, s102: p4, s202: p1, s302: p2");
    let error = convert(&[&split], 1).unwrap_err().to_string();
    assert!(error.contains("puts s101 in localhost and s102 in p4"), "{error}");
}

#[test]
fn ports_and_addresses_must_be_possible() {
    expect_rejection("s101:27001", "s101:55536", "control port would be 65536; choose a port up to 55535");
    expect_rejection("s101:27001", "s101:65536", "\"s101:65536\"; give each as NAME:PORT");
    expect_rejection("s101:27001", "s101:0", "NAME:PORT");
    expect_rejection("s101:27001", "s101", "NAME:PORT");
    expect_rejection("p1: 127.0.0.1", "p1: db 1", "db 1 for p1; give an IP address or a DNS name");
    expect_rejection("s201:27101", "s201:37001", "overlap");
    // The port of the second partition would collide with the second lane, but one node owns both.
    assert!(convert(&[ONE], 2).unwrap_err().to_string().contains("lanes is 2, more than the 1 shards"));
}

#[test]
fn invalid_yaml_is_rejected() {
    for (text, part) in [
        ("site: [\"s101:27001\"", "is not YAML"),
        ("host: {p1: 127.0.0.1, p1: 127.0.0.2}", "duplicated key"),
        ("just words", "the file is not a mapping"),
        ("site: {server: 5}", "site.server is not a list"),
        ("site: {server: [s101]}", "a line of site.server is not a list"),
        ("site: {server: [[[s101]]]}", "a site is not text"),
        ("host: [127.0.0.1]", "host is not a mapping"),
        ("host: {p1: }", "host.p1 is not text"),
    ] {
        let error = read(&[text]).unwrap_err().to_string();
        assert!(error.contains(part) && error.lines().count() == 1, "{text}: {error}");
    }
}

#[test]
fn other_modes_cause_a_warning() {
    let Conversion { warnings, .. } = convert(&[ONE, "mode: {ab: multi_paxos}"], 1).unwrap();
    assert!(warnings.iter().any(|warning| warning.starts_with("mode.ab is multi_paxos")), "{warnings:?}");
}

#[test]
fn hosts_come_from_one_file() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mako/processes.yml");
    let hosts = hosts(Path::new(file)).unwrap();
    assert_eq!((hosts.len(), hosts["p1"].as_str()), (4, "10.1.0.2"));
    let error = super::hosts(Path::new("/nowhere/at-all.yml")).unwrap_err().to_string();
    assert!(error.contains("/nowhere/at-all.yml cannot be read") || error.contains("cannot be read"), "{error}");
}
