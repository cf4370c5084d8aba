//! The later life of certificates: withdrawals, reloads and expiry.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use plimsoll::client::{Client, ClientOptions, Reader};
use plimsoll::config::{AdminAccess, Config, RoleConfig};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::authority::Authority;
use plimsoll::security::Credentials;
use plimsoll::types::{Index, NodeId, ShardId};

use crate::ledger::Ledger;
use crate::security::{certificates, credentials, let_expire, secure, submit};
use crate::support::{KillOnDrop, has_program};
use crate::{PATIENCE, assert_done, binary, cluster, documented_commands, stable, wait_for, wait_for_nodes};

const ONE: NodeId = NodeId(1);

/// Runs the shell commands of a section of the manual. `scp` copies to the folder of the host, and `ssh` reloads.
fn run_section(cluster: &Cluster, heading: &str) {
    let tools = cluster.directory().join("tools");
    fs::create_dir_all(&tools).unwrap();
    let scp = r#"for last; do :; done; while [ $# -gt 1 ]; do cp "$1" "${last%%:*}"; shift; done"#;
    let ssh = r#"[ "$2 $3" = "systemctl reload" ] && plimsoll reload --config "$1/node.toml""#;
    for (name, body) in [("scp", scp), ("ssh", ssh)] {
        fs::write(tools.join(name), format!("#!/bin/sh\n{body}\n")).unwrap();
        fs::set_permissions(tools.join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let script: Vec<&str> = documented_commands(heading).filter(|line| *line != "sh").collect();
    let path = format!("{}:{}:/usr/bin:/bin", tools.display(), binary().parent().unwrap().display());
    let mut shell = Command::new("sh");
    assert_done(
        &shell.args(["-ec", &script.join("\n")]).env("PATH", path).current_dir(cluster.directory()).output().unwrap(),
    );
}

fn copy_files(from: &Path, holder: &str, to: &Path) -> Credentials {
    fs::create_dir_all(to).unwrap();
    for file in ["ca.pem".to_owned(), format!("{holder}.pem"), format!("{holder}.key")] {
        fs::copy(from.join(&file), to.join(&file)).unwrap();
    }
    credentials(to, holder)
}

/// Starts a cluster whose nodes have their files in the folders `db1` and so on. Returns the authority's directory.
fn start_sealed(cluster: &mut Cluster, clients: &[&str]) -> PathBuf {
    let authority = certificates(cluster, "books/authority", clients);
    for id in cluster.ids() {
        let host = cluster.directory().join(format!("db{id}"));
        copy_files(&authority, &format!("node{id}"), &host);
        secure(cluster, id, &host, true);
        cluster.reconfigure(id, |config| config.admin.access = AdminAccess::Plain).unwrap();
        symlink(cluster.config_path(id), host.join("node.toml")).unwrap();
    }
    symlink("../db1", cluster.directory().join("books/node1")).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    authority
}

fn options(cluster: &Cluster, credentials: &Credentials) -> ClientOptions {
    ClientOptions { credentials: Some(credentials.clone()), deadline: 2 * PATIENCE, ..cluster.client_options() }
}

/// Returns the error of a client that must not connect. Its deadline exceeds the patience of the tests.
fn refusal(options: ClientOptions) -> String {
    let client = std::thread::spawn(|| Client::connect(options).map(drop));
    wait_for("the client gives up", || client.is_finished());
    client.join().unwrap().unwrap_err().to_string()
}

fn reload(cluster: &Cluster, id: NodeId) -> Output {
    Command::new(binary()).args(["reload", "--config"]).arg(cluster.config_path(id)).output().unwrap()
}

#[test]
fn leaked_key_of_a_node_is_withdrawn_as_the_manual_says() {
    let mut cluster = cluster("withdrawn", &stable());
    let authority = start_sealed(&mut cluster, &[]);
    let leaked = copy_files(&authority, "node2", &cluster.directory().join("thief"));
    let mut thief = Client::connect(options(&cluster, &leaked)).unwrap();
    assert!(submit(&mut thief, 0).is_committed());
    thief.status(ONE, ShardId(0), PATIENCE).unwrap();
    let mut ledger = Ledger::open(&cluster, 0);

    run_section(&cluster, "Withdraw a certificate");
    wait_for_nodes(&cluster, "the idle connection ends", || {
        cluster.log(ONE).lines().any(|line| line.contains("disconnected client") && line.contains("withdrawn"))
    });
    assert!(thief.status(ONE, ShardId(0), PATIENCE).is_err());
    let error = refusal(options(&cluster, &leaked));
    assert!(error.contains("was withdrawn"), "{error}");
    assert_done(&crate::health::run(&cluster, &["wait"]));
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 50);
}

#[test]
fn node_that_keeps_its_withdrawn_key_is_cut_off() {
    let mut cluster = cluster("cut-off", &ClusterOptions { admin: true, ..stable() });
    let authority = start_sealed(&mut cluster, &[]);
    assert_done(&crate::health::run(&cluster, &["cert", authority.to_str().unwrap(), "--revoke", "node3"]));
    for id in [1, 2] {
        fs::copy(authority.join("ca.pem"), cluster.directory().join(format!("db{id}/ca.pem"))).unwrap();
        assert_done(&reload(&cluster, NodeId(id)));
    }
    crate::health::await_page(&cluster, NodeId(3), "/health/ready", 503, "without a leader");
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let error = client.status(NodeId(3), ShardId(0), PATIENCE).unwrap_err().to_string();
    assert!(error.contains("its certificate was withdrawn"), "{error}");
    wait_for("the others commit", || submit(&mut client, 0).is_committed());
}

#[test]
fn reload_neither_withdraws_its_majority_nor_undoes_a_withdrawal() {
    let mut cluster = cluster("lists", &stable());
    let authority = start_sealed(&mut cluster, &["report"]);
    revoke(&cluster, &authority, "report");
    trust(&cluster, &[&authority]);
    assert_reload(&cluster, 0, "");
    trust(&cluster, &[&cluster.directory().join("db2")]);
    assert_reload(&cluster, 1, "would accept 1 of the withdrawn certificates again");
    revoke(&cluster, &authority, "node2");
    revoke(&cluster, &authority, "node3");
    trust(&cluster, &[&authority]);
    assert_reload(&cluster, 1, "without a majority");
}

#[test]
fn reader_outlives_the_withdrawal_of_a_key_that_it_has_replaced() {
    let mut cluster = cluster("reader-key", &ClusterOptions { nodes: 1, ..stable() });
    let authority = start_sealed(&mut cluster, &["report"]);
    let mut reader =
        Reader::open_any(options(&cluster, &credentials(&authority, "report")), ShardId(0), Index(1)).unwrap();
    // The request stays at the node. The client reads its files again at most once a second.
    assert!(reader.next_record(Duration::from_millis(1100)).unwrap().is_none());
    assert_done(&crate::health::run(&cluster, &["cert", authority.to_str().unwrap(), "--revoke", "report"]));
    fs::copy(authority.join("ca.pem"), cluster.directory().join("db1/ca.pem")).unwrap();
    assert_done(&reload(&cluster, ONE));
    assert!(submit(&mut Client::connect(cluster.client_options()).unwrap(), 0).is_committed());
    assert!(reader.next_record(PATIENCE).unwrap().is_some());
}

#[test]
fn reload_refuses_what_would_cut_the_node_off_and_names_keys_for_a_restart() {
    let mut cluster = cluster("reloads", &stable());
    let authority = start_sealed(&mut cluster, &["report"]);
    let other = certificates(&cluster, "other", &[]);
    let sound = cluster.config(ONE).clone();
    let name = |holder: &str| format!("{holder}.{}", sound.cluster);
    let mut reload_with = |change: &dyn Fn(&mut Config)| {
        cluster.reconfigure(ONE, |config| config.clone_from(&sound)).unwrap();
        cluster.reconfigure(ONE, change).unwrap();
        let output = reload(&cluster, ONE);
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let of_other = |config: &mut Config| {
        config.security.ca.push(other.join("ca.pem"));
        config.security.certificate = other.join("node1.pem");
        config.security.key = other.join("node1.key");
    };
    let without_own_role = |config: &mut Config| drop(config.security.roles.remove(&name("node1")));
    let alone = |config: &mut Config| config.security.roles.retain(|known, _| *known == name("node1"));
    let as_writer = |config: &mut Config| {
        Authority::open(&authority, &sound.cluster).unwrap().issue_for_node("client", None).unwrap();
        config.security.certificate = authority.join("client.pem");
        config.security.key = authority.join("client.key");
        config.security.roles.insert(name("client"), RoleConfig::Node);
    };
    for (change, why) in [
        (&of_other as &dyn Fn(&mut Config), "of an authority that it does not trust"),
        (&without_own_role, "lacks the role `node`"),
        (&alone, "without a majority"),
        (&as_writer, "do not name this node's certificate as a node"),
    ] {
        let (code, printed) = reload_with(change);
        assert!(code == Some(1) && printed.contains(why), "{printed}");
    }
    let reader = ClientOptions { credentials: Some(credentials(&authority, "report")), ..sound.client_options() };
    let mut reader = Client::connect(reader).unwrap();
    reader.status(ONE, ShardId(0), PATIENCE).unwrap();

    let (code, printed) = reload_with(&|config| {
        config.security.roles.remove(&name("report"));
        config.raft.heartbeat_ms += 1;
    });
    assert!(code == Some(0) && printed.contains("need a restart of the node: raft.heartbeat_ms"), "{printed}");
    assert!(printed.contains(&format!("ended the connections of {}", name("report"))), "{printed}");
    assert!(reader.status(ONE, ShardId(0), PATIENCE).is_err());
}

#[test]
fn clients_learn_of_their_expiry_and_accept_only_nodes() {
    let mut cluster = cluster("reasons-at-once", &ClusterOptions { nodes: 1, admin: true, ..stable() });
    let authority = start_sealed(&mut cluster, &["report", "nobody"]);
    let domain = cluster.config(ONE).cluster.clone();
    let report = options(&cluster, &credentials(&authority, "report"));
    let named = |name: &str| ClientOptions { node_name: Some(format!("{name}.{domain}")), ..report.clone() };
    assert!(Client::connect(named("plimsoll-node")).is_ok());
    assert!(refusal(named("printer")).contains("no node of this cluster"));
    assert!(refusal(options(&cluster, &credentials(&authority, "nobody"))).contains("without a role"));

    let name = format!("report.{domain}");
    let_expire(&authority, "report", &name, Duration::from_secs(100_000));
    assert!(Client::connect(report.clone()).is_ok());
    let sample = format!("plimsoll_client_certificate_validity_seconds{{client=\"{name}\"}} 99");
    crate::health::await_page(&cluster, ONE, "/metrics", 200, &sample);
    wait_for_nodes(&cluster, "a warning", || cluster.log(ONE).contains("certificate that expires in 1 days"));
    let_expire(&authority, "report", &name, Duration::ZERO);
    wait_for("the certificate expires", || credentials(&authority, "report").check().is_err());
    assert!(refusal(report).contains("has expired"));
}

#[test]
fn changed_role_ends_the_connection_of_a_kafka_client() {
    if !has_program("openssl") {
        return;
    }
    let mut cluster =
        cluster("kafka-role", &ClusterOptions { nodes: 1, shards: 3, kafka_shards: 2, admin: true, ..stable() });
    let authority = start_sealed(&mut cluster, &["report"]);
    let gateway = cluster.config(ONE).kafka.listen.unwrap().to_string();
    let mut command = Command::new("openssl");
    command
        .args(["s_client", "-cert", "report.pem", "-key", "report.key", "-connect", &gateway])
        .current_dir(&authority);
    let mut client =
        KillOnDrop(command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let name = format!("report.{}", cluster.config(ONE).cluster);
    crate::health::await_page(&cluster, ONE, "/metrics", 200, &format!("client=\"{name}\""));
    cluster.reconfigure(ONE, |config| drop(config.security.roles.insert(name, RoleConfig::Writer))).unwrap();
    assert_done(&reload(&cluster, ONE));
    wait_for("the connection ends", || client.try_wait().unwrap().is_some());
    wait_for_nodes(&cluster, "the reason", || cluster.log(ONE).contains("or has another role"));
}

/// Reloads node 1, and requires this exit code and text.
#[track_caller]
fn assert_reload(cluster: &Cluster, code: i32, text: &str) {
    let output = reload(cluster, ONE);
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && printed.contains(text), "{printed}");
}

/// Gives node 1 the authorities and lists of these directories.
fn trust(cluster: &Cluster, authorities: &[&Path]) {
    let text: String = authorities.iter().map(|it| fs::read_to_string(it.join("ca.pem")).unwrap()).collect();
    fs::write(cluster.directory().join("db1/ca.pem"), text).unwrap();
}

/// Withdraws a certificate, and returns the command's notes.
fn revoke(cluster: &Cluster, authority: &Path, holder: &str) -> String {
    let output = crate::health::run(cluster, &["cert", authority.to_str().unwrap(), "--revoke", holder]);
    assert_done(&output);
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn withdrawal_during_a_change_of_authority_locks_nobody_out_in_silence() {
    let mut cluster = cluster("two-lists", &ClusterOptions { nodes: 1, ..stable() });
    let authority = start_sealed(&mut cluster, &["report"]);
    let other = certificates(&cluster, "other", &[]);
    trust(&cluster, &[&authority, &other]);
    assert_reload(&cluster, 0, "");
    let operator = Credentials { authorities: vec![authority.join("ca.pem")], ..credentials(&other, "operator") };
    Client::connect(options(&cluster, &operator)).unwrap();
    assert!(revoke(&cluster, &authority, "report").contains("trust another authority"));
    trust(&cluster, &[&authority]);
    assert_reload(&cluster, 0, "with which these clients connect: operator");
}

#[test]
fn reload_doubts_silent_peers_and_checks_their_names() {
    let mut cluster = cluster("doubts", &stable());
    start_sealed(&mut cluster, &[]);
    assert_done(&crate::health::run(&cluster, &["wait"]));
    let own = format!("node1.{}", cluster.config(ONE).cluster);
    cluster.reconfigure(ONE, |config| config.security.node_name = Some(own.clone())).unwrap();
    assert_reload(&cluster, 1, "before you set node_name");
    cluster.reconfigure(ONE, |config| config.security.roles.retain(|name, _| *name == own)).unwrap();
    for id in [2, 3] {
        cluster.kill(NodeId(id)).unwrap();
    }
    assert_reload(&cluster, 1, "without a majority");
}

#[test]
fn node_accepts_clients_with_more_authorities_than_a_handshake_can_name() {
    let mut cluster = cluster("bundle", &ClusterOptions { nodes: 1, ..stable() });
    let authority = start_sealed(&mut cluster, &[]);
    let other = certificates(&cluster, "other", &[]);
    trust(&cluster, &[vec![&*authority], vec![&*other; 2000]].concat());
    assert_reload(&cluster, 0, "");
    Client::connect(options(&cluster, &credentials(&authority, "operator"))).unwrap();
}

#[test]
fn withdrawal_ends_the_lifelines_of_a_node() {
    let mut cluster = cluster("withdrawn-lifelines", &stable());
    let authority = start_sealed(&mut cluster, &[]);
    let port = format!(":{:04X}", cluster.config(ONE).members[0].client.port());
    let count_established = || {
        let table = fs::read_to_string("/proc/net/tcp").unwrap();
        let rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        rows.filter(|row| row[1].ends_with(&port) && row[3] == "01").count()
    };
    wait_for("both peers hold two lifelines", || count_established() >= 4);
    revoke(&cluster, &authority, "node3");
    trust(&cluster, &[&authority]);
    assert_reload(&cluster, 0, "node3");
    wait_for("only those of node 2 are left", || count_established() == 2);
}

#[test]
fn renewed_twin_does_not_hide_a_certificate_that_still_connects() {
    let mut cluster = cluster("twins", &ClusterOptions { nodes: 1, admin: true, ..stable() });
    let authority = start_sealed(&mut cluster, &["report"]);
    let name = format!("report.{}", cluster.config(ONE).cluster);
    let renewed = copy_files(&authority, "report", &cluster.directory().join("twin"));
    let_expire(&authority, "report", &name, Duration::from_secs(100_000));
    let expiring = credentials(&authority, "report");
    for files in [&expiring, &renewed, &expiring, &renewed] {
        Client::connect(options(&cluster, files)).unwrap();
    }
    crate::health::await_page(&cluster, ONE, "/metrics", 200, &format!("validity_seconds{{client=\"{name}\"}} 99"));
}

#[test]
fn refused_kafka_client_gets_an_alert() {
    if !has_program("openssl") {
        return;
    }
    let mut cluster = cluster("alerts", &ClusterOptions { nodes: 1, shards: 3, kafka_shards: 2, ..stable() });
    let authority = start_sealed(&mut cluster, &["nobody"]);
    let gateway = cluster.config(ONE).kafka.listen.unwrap().to_string();
    for (flags, alert) in [("-cert nobody.pem -key nobody.key", "access denied"), ("", "certificate required")] {
        let mut command = Command::new("openssl");
        command.args(["s_client", "-quiet", "-connect", &gateway]).args(flags.split_whitespace());
        let printed = String::from_utf8(command.current_dir(&authority).output().unwrap().stderr).unwrap();
        assert!(printed.contains(alert), "{printed}");
    }
}

#[test]
fn reload_does_not_end_a_process_that_is_no_node() {
    let mut other = KillOnDrop(Command::new("cat").stdin(Stdio::piped()).spawn().unwrap());
    let output = Command::new(binary()).args(["reload", "--pid", &other.id().to_string()]).output().unwrap();
    assert!(String::from_utf8(output.stderr).unwrap().contains("is no running node"));
    assert!(!output.status.success() && other.try_wait().unwrap().is_none());
}
