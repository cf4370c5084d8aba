//! Today's `doctor` beside running nodes of the release, before their restart.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use plimsoll::config::{LinkKind, SecurityConfig};
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::node::Config;
use plimsoll::types::NodeId;
use rustix::process::Signal;

use crate::levels::command_on;
use crate::support::wait_for;
use crate::{cluster, earlier, today};

const NODE: NodeId = NodeId(1);

fn options(tune: fn(&mut Config)) -> ClusterOptions {
    let links = vec![LinkKind::Tcp];
    ClusterOptions { segment_mib: 8, chunks: 8, sealed: false, links, tune, ..ClusterOptions::default() }
}

fn start(options: &ClusterOptions) -> Cluster {
    let mut cluster = cluster(&earlier(), options);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    cluster
}

fn doctor(cluster: &Cluster) -> (Option<i32>, String) {
    let output = command_on(today(), cluster, NODE, "doctor").output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[track_caller]
fn await_report(cluster: &Cluster, code: i32, parts: &[&str]) {
    let what = std::fmt::from_fn(|f| write!(f, "exit code {code} and {parts:?} in: {}", doctor(cluster).1));
    wait_for(what, || {
        let (found, printed) = doctor(cluster);
        found == Some(code) && parts.iter().all(|part| printed.contains(part))
    });
}

#[test]
fn doctor_names_the_steps_until_the_node_is_upgraded() {
    let mut cluster = start(&options(|config| {
        relax_timeouts(config);
        config.engine.streams = true;
    }));
    let store = cluster.config(NODE).checkpoints();
    fs::set_permissions(&store, fs::Permissions::from_mode(0o755)).unwrap();
    let file = cluster.config_path(NODE).to_owned();
    let text = fs::read_to_string(&file).unwrap();
    let exposed = format!("compatible_with = '0.1.2'\n{text}\n[admin]\nlisten = '192.0.2.1:9464'\n");
    fs::write(&file, exposed).unwrap();
    let steps =
        ["security.insecure", "compatible_with", "open to other users", "new library", "no_engine", "changelog"];
    await_report(&cluster, 1, &steps);

    // Both releases accept the consent.
    fs::write(&file, format!("{text}\n[security]\ninsecure = true\n")).unwrap();
    await_report(&cluster, 0, &["before its restart", "plain records"]);
    for program in [&earlier(), today()] {
        cluster.signal(NODE, Signal::TERM).unwrap();
        assert_eq!(cluster.wait(NODE).unwrap().code(), Some(0), "{}", cluster.log_tail(NODE));
        cluster.set_program(program);
        cluster.start(NODE).unwrap();
        let mut status = command_on(today(), &cluster, NODE, "status --json");
        wait_for("all nodes answer", || {
            String::from_utf8_lossy(&status.output().unwrap().stdout).contains(r#""is_known":true"#)
        });
    }
    wait_for("no step is left", || !doctor(&cluster).1.contains("  upgrade  "));
    assert_eq!(store.metadata().unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn doctor_fails_for_required_certificates_beside_plain_nodes() {
    let mut cluster = start(&options(relax_timeouts));
    let printed = crate::fixture::output_of(&mut command_on(today(), &cluster, NODE, "cert ."));
    let section: toml::Table = printed.parse().unwrap();
    let security: SecurityConfig = section["security"].clone().try_into().unwrap();
    cluster.reconfigure(NODE, |config| config.security = security).unwrap();
    await_report(&cluster, 1, &["set security.required = false", "operator.key"]);
    cluster.reconfigure(NODE, |config| config.security.required = false).unwrap();
    await_report(&cluster, 0, &["before its restart"]);
}

#[test]
fn doctor_names_the_shards_of_state_machines() {
    let cluster = start(&ClusterOptions { shards: 2, ..options(relax_timeouts) });
    for arguments in ["kv put door open --shard 1", "kv store --shard 1"] {
        crate::fixture::output_of(&mut command_on(&earlier(), &cluster, NODE, arguments));
    }
    await_report(&cluster, 0, &["shards of state machines: 1\n"]);
}
