//! Clusters whose connections are authenticated and sealed.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use plimsoll::client::{Client, ClientError, ClientOptions, Submit, SubmitOutcome};
use plimsoll::config::{AdminAccess, LinkKind, RoleConfig, SecurityConfig};
use plimsoll::local::{Cluster, ClusterOptions, slowness};
use plimsoll::security::Credentials;
use plimsoll::types::{NodeId, ShardId};
use rcgen::{CertificateParams, Issuer, KeyPair};

use crate::ledger::Ledger;
use crate::proxy::{MARKER, Proxies};
use crate::support::has_program;
use crate::{PATIENCE, assert_done, binary, cluster, small, stable};

/// Creates certificates with `plimsoll cert` for the nodes, an operator and these clients.
pub(crate) fn certificates(cluster: &Cluster, name: &str, clients: &[&str]) -> PathBuf {
    let directory = cluster.directory().join(name);
    let create = |client: Option<&str>| {
        let mut command = Command::new(binary());
        command.arg("cert").arg(&directory).arg("--config").arg(cluster.config_path(NodeId(1)));
        assert_done(&command.args(client.into_iter().flat_map(|client| ["--client", client])).output().unwrap());
    };
    create(None);
    clients.iter().for_each(|client| create(Some(client)));
    directory
}

pub(crate) fn credentials(directory: &Path, name: &str) -> Credentials {
    Credentials {
        authorities: vec![directory.join("ca.pem")],
        certificate: directory.join(format!("{name}.pem")),
        key: directory.join(format!("{name}.key")),
    }
}

/// Gives a node its certificate from `directory`, and the usual roles.
pub(crate) fn secure(cluster: &mut Cluster, node: NodeId, directory: &Path, required: bool) {
    let Credentials { authorities: ca, certificate, key } = credentials(directory, &format!("node{node}"));
    cluster
        .reconfigure(node, |config| {
            let domain = config.cluster.clone();
            let role = |name: &str, role| (format!("{name}.{domain}"), role);
            let nodes = config.members.iter().map(|member| role(&format!("node{}", member.id), RoleConfig::Node));
            let others = [
                role("operator", RoleConfig::Operator),
                role("engine", RoleConfig::WriterOf { writer: vec![1] }),
                role("report", RoleConfig::Reader),
            ];
            let roles = nodes.chain(others).collect();
            config.security = SecurityConfig { ca, certificate, key, required, roles, ..SecurityConfig::default() };
        })
        .unwrap();
}

/// Replaces the certificate of a holder by one that expires after this time.
pub(crate) fn let_expire(directory: &Path, holder: &str, name: &str, after: Duration) {
    let file = |name: &str| std::fs::read_to_string(directory.join(name)).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&file("ca.pem"), KeyPair::from_pem(&file("ca.key")).unwrap()).unwrap();
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.not_after = (SystemTime::now() + after).into();
    let pair = KeyPair::from_pem(&file(&format!("{holder}.key"))).unwrap();
    let signed = params.signed_by(&pair, &issuer).unwrap();
    std::fs::write(directory.join(format!("{holder}.pem")), signed.pem()).unwrap();
}

#[test]
fn status_names_certificates_that_expire_and_nodes_without_one() {
    let mut cluster = cluster("expiry", &small());
    let directory = certificates(&cluster, "certificates", &[]);
    let name = format!("node2.{}", cluster.config(NodeId(1)).cluster);
    let_expire(&directory, "node2", &name, Duration::from_secs(10 * 86_400));
    [1, 2].into_iter().for_each(|id| secure(&mut cluster, NodeId(id), &directory, false));
    cluster.start_all().unwrap();
    let config = cluster.config_path(NodeId(1)).to_str().unwrap().to_owned();
    let status = || {
        let mut command = Command::new(binary());
        command.args(["status", "--timeout", "2", "--config", &config, "--client", "operator", "--certificates"]);
        let output = command.arg(&directory).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    // The plain node may lead. Then nobody with a certificate finds the leader.
    crate::wait_for("two nodes answer", || status().contains("2 of 3 nodes answer"));
    let status = status();
    assert!(status.contains("- the certificate of node 2 expires within 30 days"), "{status}");
    assert!(status.contains("- node 3 does not answer: ") && status.contains("without [security]"), "{status}");
    assert!(!status.contains("of node 1 expires") && !status.contains("node 1 does not"), "{status}");
}

#[test]
fn expired_certificates_end_no_established_connection() {
    let mut cluster = cluster("expired", &stable());
    let directory = certificates(&cluster, "certificates", &[]);
    let validity = Duration::from_secs(10) * slowness();
    for id in cluster.ids() {
        let name = format!("node{id}.{}", cluster.config(id).cluster);
        let_expire(&directory, &format!("node{id}"), &name, validity);
        secure(&mut cluster, id, &directory, true);
    }
    // A certificate is valid through its last second.
    let expired_at = SystemTime::now() + validity + Duration::from_secs(1);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut established = connect(&cluster, Some(credentials(&directory, "operator"))).unwrap();
    for id in cluster.ids() {
        established.status(id, ShardId(0), PATIENCE).unwrap();
    }
    std::thread::sleep(expired_at.duration_since(SystemTime::now()).unwrap_or_default());
    let credentials = Some(credentials(&directory, "operator"));
    let options = ClientOptions { deadline: Duration::from_secs(1), credentials, ..cluster.client_options() };
    assert!(Client::connect(options).is_err(), "an expired certificate is accepted");
    // Entries still reach a majority, which confirms the leader.
    let before = established.status(NodeId(1), ShardId(0), PATIENCE).unwrap();
    established.read_index(ShardId(0), PATIENCE).unwrap();
    let after = established.status(NodeId(1), ShardId(0), PATIENCE).unwrap();
    assert_eq!((after.term, after.leader), (before.term, before.leader));
}

fn connect(cluster: &Cluster, credentials: Option<Credentials>) -> Result<Client, ClientError> {
    Client::connect(ClientOptions { credentials, ..cluster.client_options() })
}

pub(crate) fn submit(client: &mut Client, shard: u32) -> SubmitOutcome {
    client.submit(Submit::new(ShardId(shard), b"a record")).unwrap();
    let mut completions = Vec::new();
    while completions.is_empty() {
        client.poll(PATIENCE, &mut completions);
    }
    completions[0].outcome
}

#[test]
fn each_client_may_do_what_its_role_allows() {
    let mut cluster = cluster("roles", &ClusterOptions { shards: 2, ..small() });
    let own = certificates(&cluster, "certificates", &["engine", "report", "nobody"]);
    let foreign = certificates(&cluster, "foreign", &["engine"]);
    for id in cluster.ids() {
        secure(&mut cluster, id, &own, true);
    }
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();

    let mut engine = connect(&cluster, Some(credentials(&own, "engine"))).unwrap();
    assert!(submit(&mut engine, 1).is_committed());
    assert_eq!(submit(&mut engine, 0), SubmitOutcome::Forbidden);
    let mut report = connect(&cluster, Some(credentials(&own, "report"))).unwrap();
    assert_eq!(submit(&mut report, 1), SubmitOutcome::Forbidden);
    assert!(report.read_index(ShardId(1), PATIENCE).is_ok());
    let leader = report.members(ShardId(1), PATIENCE).unwrap().0;
    assert!(matches!(report.transfer(ShardId(1), leader, PATIENCE), Err(ClientError::Rejected { .. })));
    let mut operator = connect(&cluster, Some(credentials(&own, "operator"))).unwrap();
    assert!(operator.transfer(ShardId(1), leader, PATIENCE).is_ok());

    for (who, credentials) in [
        ("a client without a certificate", None),
        ("a certificate of another authority", Some(credentials(&foreign, "engine"))),
        ("a certificate without a role", Some(credentials(&own, "nobody"))),
    ] {
        let options = ClientOptions { deadline: Duration::from_secs(1), credentials, ..cluster.client_options() };
        let error = Client::connect(options).err().unwrap_or_else(|| panic!("{who} is accepted"));
        println!("{who}: {error}");
    }
}

/// A node whose certificate another authority has signed neither hears nor is heard.
#[test]
fn node_of_another_authority_stays_outside() {
    let mut cluster = cluster("authorities", &small());
    crate::join_and_stop(&mut cluster);
    let (own, foreign) = (certificates(&cluster, "certificates", &[]), certificates(&cluster, "foreign", &[]));
    for id in cluster.ids() {
        secure(&mut cluster, id, if id == NodeId(3) { &foreign } else { &own }, true);
    }
    cluster.start_all().unwrap();
    let mut client = connect(&cluster, Some(credentials(&own, "node1"))).unwrap();
    assert!(submit(&mut client, 0).is_committed());
    let reported = |cluster: &Cluster| {
        let logs = [1, 2].map(|id| cluster.log(NodeId(id)));
        logs.iter().all(|log| log.contains("node 3 at") || log.contains("rejected a connection"))
    };
    crate::wait_for("nodes 1 and 2 report node 3", || reported(&cluster));
    let mut outsider = connect(&cluster, Some(credentials(&foreign, "node3"))).unwrap();
    let status = outsider.status(NodeId(3), ShardId(0), PATIENCE).unwrap();
    assert_eq!(status.leader, None);
}

#[test]
fn plain_cluster_becomes_sealed_by_rolling_restarts() {
    let mut cluster = cluster("sealing", &stable());
    let directory = certificates(&cluster, "certificates", &[]);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    for required in [false, true] {
        if required {
            // Clients follow when all nodes accept sealed connections.
            ledger.client = connect(&cluster, Some(credentials(&directory, "node1"))).unwrap();
        }
        for id in cluster.ids() {
            secure(&mut cluster, id, &directory, required);
            cluster.signal(id, rustix::process::Signal::TERM).unwrap();
            let before = ledger.acknowledged.len();
            ledger.load(8, |ledger| ledger.acknowledged.len() >= before + 50);
            cluster.wait(id).unwrap();
            cluster.start(id).unwrap();
            cluster.await_leaders().unwrap();
            ledger.load(8, |ledger| ledger.acknowledged.len() >= before + 100);
        }
        ledger.await_outcomes();
    }
    let names_plain = |id| cluster.log(id).contains("is connected without a certificate");
    assert!(cluster.ids().into_iter().any(names_plain), "{}", cluster.all_log_tails());
    assert_eq!((&ledger.unknown, &ledger.rejected), (&vec![], &vec![]));
    let ids = cluster.ids();
    assert!(ledger.check(&cluster, &ids) >= 600);
}

/// Regression: nodes sealed their datagrams for a peer that had returned to plain ones.
#[test]
fn cluster_over_udp_becomes_sealed_and_plain_again_by_rolling_restarts() {
    let mut cluster = cluster("sealing-udp", &ClusterOptions { links: vec![LinkKind::Udp], ..stable() });
    let directory = certificates(&cluster, "certificates", &[]);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    let mut ids = cluster.ids();
    for (required, has_certificate) in [(Some(false), false), (Some(true), true), (Some(false), true), (None, false)] {
        ledger.client = connect(&cluster, has_certificate.then(|| credentials(&directory, "node1"))).unwrap();
        for &id in &ids {
            match required {
                Some(required) => secure(&mut cluster, id, &directory, required),
                None => cluster.reconfigure(id, |config| config.security = SecurityConfig::default()).unwrap(),
            }
            cluster.signal(id, rustix::process::Signal::TERM).unwrap();
            cluster.wait(id).unwrap();
            cluster.start(id).unwrap();
            cluster.await_leaders().unwrap();
            let before = ledger.acknowledged.len();
            ledger.load(8, |ledger| ledger.acknowledged.len() >= before + 100);
        }
        ledger.await_outcomes();
        if required == Some(true) {
            // The test's clients use the configuration of the first node.
            ids.reverse();
        }
    }
    assert!(ledger.check(&cluster, &ids) >= 1200);
}

/// Passes one connection on to `target`, in both directions. Returns its address, and all bytes when it has ended.
fn record_connection(target: SocketAddr) -> (SocketAddr, JoinHandle<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let copy = |mut from: TcpStream, mut to: TcpStream| {
        let (mut recorded, mut bytes) = (Vec::new(), [0; 4096]);
        while let Ok(count @ 1..) = from.read(&mut bytes) {
            recorded.extend_from_slice(&bytes[..count]);
            if to.write_all(&bytes[..count]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
        recorded
    };
    let recorder = std::thread::spawn(move || {
        let client = listener.accept().unwrap().0;
        let node = TcpStream::connect(target).unwrap();
        let ends = (client.try_clone().unwrap(), node.try_clone().unwrap());
        let answers = std::thread::spawn(move || copy(ends.1, ends.0));
        let mut recorded = copy(client, node);
        recorded.extend(answers.join().unwrap());
        recorded
    });
    (address, recorder)
}

#[test]
fn sealed_connection_reveals_no_record() {
    let mut cluster = cluster("capture", &ClusterOptions { nodes: 1, ..small() });
    let directory = certificates(&cluster, "certificates", &[]);
    let secret = [0x5a; 4096];
    for required in [false, true] {
        secure(&mut cluster, NodeId(1), &directory, required);
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap();
        let target = cluster.config(NodeId(1)).members[0].client.socket_addr().unwrap();
        let (address, recorder) = record_connection(target);
        let members = vec![(NodeId(1), address.into())];
        let credentials = required.then(|| credentials(&directory, "node1"));
        let options = ClientOptions { members, credentials, ..cluster.client_options() };
        let mut client = Client::connect(options).unwrap();
        client.submit(Submit::new(ShardId(0), &secret)).unwrap();
        let mut completions = Vec::new();
        while completions.is_empty() {
            client.poll(PATIENCE, &mut completions);
        }
        assert!(completions[0].outcome.is_committed());
        drop(client);
        let recorded = recorder.join().unwrap();
        assert!(recorded.len() > secret.len());
        let is_readable = recorded.windows(16).any(|bytes| bytes == &secret[..16]);
        assert_eq!(is_readable, !required, "in a session of {} bytes", recorded.len());
        cluster.kill(NodeId(1)).unwrap();
    }
}

#[test]
fn sealed_datagrams_reveal_no_record() {
    let shape = ClusterOptions { links: vec![LinkKind::Udp], ..small() };
    let mut cluster = cluster("datagrams", &shape);
    let directory = certificates(&cluster, "certificates", &[]);
    let proxies = Proxies::between(&mut cluster);
    for required in [false, true] {
        if required {
            cluster.ids().into_iter().for_each(|id| secure(&mut cluster, id, &directory, true));
        }
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap();
        let before = proxies.marked_datagrams();
        let credentials = required.then(|| credentials(&directory, "node1"));
        let mut client = connect(&cluster, credentials).unwrap();
        client.submit(Submit::new(ShardId(0), &MARKER.repeat(200))).unwrap();
        let mut completions = Vec::new();
        while completions.is_empty() {
            client.poll(PATIENCE, &mut completions);
        }
        assert!(completions[0].outcome.is_committed());
        assert_eq!(proxies.marked_datagrams() == before, required);
        for id in cluster.ids() {
            cluster.kill(id).unwrap();
        }
    }
}

/// Requests a page of node 1 with curl. Returns the response, or `None` if the connection fails.
fn request_page(cluster: &Cluster, path: &str, credentials: Option<&Credentials>, authority: &Path) -> Option<String> {
    let config = cluster.config(NodeId(1));
    let (name, address) = (format!("node1.{}", config.cluster), config.admin.listen.unwrap());
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--max-time", "20", "--cacert"]).arg(authority);
    curl.arg("--connect-to").arg(format!("{name}:443:{}:{}", address.ip(), address.port()));
    if let Some(credentials) = credentials {
        curl.arg("--cert").arg(&credentials.certificate).arg("--key").arg(&credentials.key);
    }
    let output = curl.arg(format!("https://{name}{path}")).output().unwrap();
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

#[test]
fn certificates_are_renewed_while_the_node_runs() {
    if !has_program("curl") {
        return;
    }
    let mut cluster = cluster("renewal", &ClusterOptions { nodes: 1, admin: true, ..small() });
    let (old, new) = (certificates(&cluster, "old", &[]), certificates(&cluster, "new", &[]));
    secure(&mut cluster, NodeId(1), &old, true);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let operator = |directory: &Path| credentials(directory, "operator");
    let health = |cluster: &Cluster, server: &Path, client: Option<&Credentials>| {
        request_page(cluster, "/health/live", client, &server.join("ca.pem"))
    };
    assert_eq!(health(&cluster, &old, Some(&operator(&old))).as_deref(), Some("ok\n"));
    assert_eq!(health(&cluster, &old, None), None, "without a certificate");
    assert_eq!(health(&cluster, &old, Some(&operator(&new))), None, "with one of another authority");
    let metrics = request_page(&cluster, "/metrics", Some(&operator(&old)), &old.join("ca.pem")).unwrap();
    assert!(metrics.contains("plimsoll_certificate_validity_seconds"), "{metrics}");

    let mut established = connect(&cluster, Some(credentials(&old, "node1"))).unwrap();
    assert!(submit(&mut established, 0).is_committed());
    secure(&mut cluster, NodeId(1), &new, true);
    cluster.signal(NodeId(1), rustix::process::Signal::HUP).unwrap();
    let is_loaded = |cluster: &Cluster| cluster.log(NodeId(1)).contains("certificates and roles are loaded");
    crate::wait_for("the node loads its certificates", || is_loaded(&cluster));
    assert_eq!(health(&cluster, &new, Some(&operator(&new))).as_deref(), Some("ok\n"));
    assert_eq!(health(&cluster, &old, Some(&operator(&old))), None);
    assert!(submit(&mut established, 0).is_committed(), "an established connection continues");
}

/// Returns the directory of a node's thread in `/proc`.
fn thread_of_node(cluster: &Cluster, thread: &str) -> PathBuf {
    let find = || {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", cluster.pid(NodeId(1)).unwrap())).unwrap();
        let mut tasks = tasks.map(|task| task.unwrap().path());
        // Threads may end meanwhile.
        tasks.find(|task| std::fs::read_to_string(task.join("comm")).is_ok_and(|name| name.trim_end() == thread))
    };
    // A node serves before its last thread has started.
    crate::wait_for("the thread has started", || find().is_some());
    find().unwrap()
}

/// Returns the fields of a thread's status after its name: the state, ten numbers, and the times in user and in kernel
/// mode.
fn status_of(thread: &Path) -> Vec<String> {
    let stat = std::fs::read_to_string(thread.join("stat")).unwrap();
    stat.rsplit_once(") ").unwrap().1.split(' ').map(str::to_owned).collect()
}

/// Returns the processor time of a node's thread, in hundredths of a second.
fn cpu_time(cluster: &Cluster, thread: &str) -> u64 {
    status_of(&thread_of_node(cluster, thread))[11..13].iter().map(|ticks| ticks.parse::<u64>().unwrap()).sum()
}

/// Waits until the thread was found asleep ten times. A thread that spins is always runnable, also on a busy machine.
fn await_sleep(thread: &Path) {
    let mut times = 0;
    crate::wait_for("the thread sleeps", || {
        times += u32::from(status_of(thread)[0] == "S");
        times == 10
    });
}

/// Starts a node that accepts only sealed connections. Returns it with the directory of the certificates.
fn one_sealed_node(name: &str) -> (Cluster, PathBuf) {
    let mut cluster = cluster(name, &ClusterOptions { nodes: 1, admin: true, ..small() });
    let directory = certificates(&cluster, "certificates", &["nobody"]);
    secure(&mut cluster, NodeId(1), &directory, true);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    // The start ends with this thread. A node that lacks descriptors before that fails to start.
    thread_of_node(&cluster, "reload");
    (cluster, directory)
}

/// Regression: the node hung without a message, because the thread for handshakes waited for lanes that never started.
#[test]
fn sealed_node_that_cannot_start_ends() {
    let mut cluster = cluster("unstartable", &ClusterOptions { nodes: 1, ..small() });
    let directory = certificates(&cluster, "certificates", &[]);
    secure(&mut cluster, NodeId(1), &directory, true);
    let file = directory.join("ca.pem");
    cluster.reconfigure(NodeId(1), |config| config.data_dir = file).unwrap();
    cluster.skip_create();
    cluster.start(NodeId(1)).unwrap();
    crate::wait_for("the node ends", || cluster.try_wait(NodeId(1)).unwrap().is_some());
}

/// Regression: one byte of a TLS handshake kept the thread for handshakes busy for two seconds.
#[test]
fn thread_for_handshakes_sleeps_while_a_stranger_is_silent() {
    let (cluster, _) = one_sealed_node("half-header");
    let target = cluster.config(NodeId(1)).members[0].client.socket_addr().unwrap();
    let before = cpu_time(&cluster, "handshakes");
    let mut stranger = TcpStream::connect(target).unwrap();
    stranger.write_all(&[0x16]).unwrap();
    // The node closes the connection after two seconds.
    assert_eq!(stranger.read(&mut [0]).unwrap_or(0), 0);
    let used = cpu_time(&cluster, "handshakes") - before;
    assert!(used < 20, "{used} hundredths of a second of two seconds");
}

/// Regression: the thread for handshakes tried to accept connections all the time.
#[test]
fn thread_for_handshakes_sleeps_while_descriptors_are_missing() {
    use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
    let (cluster, directory) = one_sealed_node("no-descriptors");
    let pid = cluster.pid(NodeId(1)).unwrap();
    let of_node = Pid::from_raw(pid as i32);
    let open = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let numbers: Vec<u64> = open.filter_map(|fd| fd.unwrap().file_name().to_str()?.parse().ok()).collect();
    let lowest_free = (0..).find(|number| !numbers.contains(number)).unwrap();
    let before = getrlimit(Resource::Nofile);
    prlimit(of_node, Resource::Nofile, Rlimit { current: Some(lowest_free), ..before }).unwrap();
    let target = cluster.config(NodeId(1)).members[0].client.socket_addr().unwrap();
    // Some numbers below the limit may be free.
    let strangers: Vec<_> = (0..40).map(|_| TcpStream::connect(target).unwrap()).collect();
    await_sleep(&thread_of_node(&cluster, "handshakes"));
    prlimit(of_node, Resource::Nofile, before).unwrap();
    drop(strangers);
    let mut client = connect(&cluster, Some(credentials(&directory, "node1"))).unwrap();
    assert!(submit(&mut client, 0).is_committed());
}

/// Regression: the HTTP server tried to answer a silent stranger, and was busy for five seconds.
#[test]
fn https_server_sleeps_while_a_stranger_is_silent() {
    let (cluster, _) = one_sealed_node("silent-https");
    let before = cpu_time(&cluster, "admin");
    let mut stranger = TcpStream::connect(cluster.config(NodeId(1)).admin.listen.unwrap()).unwrap();
    assert_eq!(stranger.read(&mut [0]).unwrap_or(0), 0);
    let used = cpu_time(&cluster, "admin") - before;
    assert!(used < 20, "{used} hundredths of a second");
}

/// Regression: a request of more than 4 KiB was not read to its end.
#[test]
fn https_server_answers_long_requests() {
    if !has_program("curl") {
        return;
    }
    let (cluster, directory) = one_sealed_node("long-https");
    let path = format!("/health/live?{}", "a".repeat(6000));
    let operator = credentials(&directory, "operator");
    let answer = request_page(&cluster, &path, Some(&operator), &directory.join("ca.pem"));
    assert_eq!(answer.as_deref(), Some("ok\n"));
}

/// Regression: a client was busy until the node continued the TLS handshake.
#[test]
fn client_sleeps_while_a_node_is_frozen() {
    let (mut cluster, directory) = one_sealed_node("frozen");
    let credentials = Some(credentials(&directory, "operator"));
    // No time-out ends the handshake before the test does.
    let never = Duration::from_secs(3600);
    let options = ClientOptions { credentials, deadline: never, connect_timeout: never, ..cluster.client_options() };
    cluster.signal(NodeId(1), rustix::process::Signal::STOP).unwrap();
    let (sender, thread) = std::sync::mpsc::channel();
    let client = std::thread::spawn(move || {
        sender.send(std::fs::canonicalize("/proc/thread-self").unwrap()).unwrap();
        Client::connect(options).map(drop)
    });
    await_sleep(&thread.recv().unwrap());
    cluster.signal(NodeId(1), rustix::process::Signal::CONT).unwrap();
    client.join().unwrap().unwrap();
}

/// Regression: every certificate of the authority was accepted, so a removed role changed nothing.
#[test]
fn metrics_need_a_role() {
    if !has_program("curl") {
        return;
    }
    let (cluster, directory) = one_sealed_node("metrics-roles");
    let nobody = credentials(&directory, "nobody");
    let answer = request_page(&cluster, "/metrics", Some(&nobody), &directory.join("ca.pem")).unwrap();
    assert_eq!(answer, "the certificate has no role in security.roles of this node\n");
}

#[test]
fn access_tls_serves_pages_without_a_certificate_and_no_records() {
    if !has_program("curl") {
        return;
    }
    let mut cluster = cluster("open-https", &ClusterOptions { nodes: 1, admin: true, ..stable() });
    let (directory, other) = (certificates(&cluster, "own", &[]), certificates(&cluster, "other", &[]));
    secure(&mut cluster, NodeId(1), &directory, true);
    cluster.reconfigure(NodeId(1), |config| config.admin.access = AdminAccess::Tls).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let config = cluster.config(NodeId(1));
    for (path, expected) in [
        ("/", "<title>"),
        ("/overview.json", config.cluster.as_str()),
        ("/health/live", "ok\n"),
        ("/health/ready", "ok\n"),
        ("/metrics", "plimsoll_certificate_validity_seconds"),
    ] {
        let page = || request_page(&cluster, path, None, &directory.join("ca.pem")).expect("the handshake succeeds");
        crate::wait_for(path, || page().contains(expected));
    }
    assert_eq!(request_page(&cluster, "/metrics", None, &other.join("ca.pem")), None, "the node proves its name");
    let mut plain = Command::new("curl");
    plain.args(["--silent", "--noproxy", "*", "--max-time", "20"]);
    let answer = plain.arg(format!("http://{}/metrics", config.admin.listen.unwrap())).output().unwrap();
    assert!(!String::from_utf8_lossy(&answer.stdout).contains("plimsoll_"), "metrics are served without TLS");
    let options = ClientOptions { deadline: Duration::from_secs(1), credentials: None, ..cluster.client_options() };
    assert!(Client::connect(options).is_err(), "clients still need a certificate");
}

#[test]
fn rejected_clients_learn_the_reason() {
    let (cluster, directory) = one_sealed_node("reasons");
    for (credentials, reason) in [
        (None, "only connections with a certificate"),
        (Some(credentials(&directory, "nobody")), "rejects a certificate"),
    ] {
        let options = ClientOptions { deadline: Duration::from_secs(1), credentials, ..cluster.client_options() };
        let error = Client::connect(options).err().unwrap().to_string();
        assert!(error.contains(reason), "{error}");
    }
}
