//! etcd's side of the comparison: closed loops of puts to three processes with etcd's defaults, where a majority
//! flushes every commit.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::config::RaftConfig;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::grpc::{Connection, Value, field, put_bytes};
use super::process::{Process, check_interrupt, interrupted};
use super::stats::{RunStats, Workload};

const NODES: usize = 3;
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Time before the measurement, for connections, caches and the first growth of files.
const WARM_UP: Duration = Duration::from_secs(1);

/// Interval of the puts that find the end of a failover.
const PUT_INTERVAL: Duration = Duration::from_millis(1);

/// Number of keys that each client writes in turn.
const KEYS: u64 = 1000;

pub(crate) struct Binary {
    program: PathBuf,
    pub(crate) version: String,
}

/// Looks for etcd in PATH and in the usual directories.
pub(crate) fn find() -> Result<Binary, String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let program = std::env::split_paths(&path)
        .chain(["/usr/bin".into(), "/usr/local/bin".into()])
        .map(|directory| directory.join("etcd"))
        .find(|program| program.is_file())
        .ok_or("etcd is not installed (Debian: apt-get install etcd-server)")?;
    let output = Command::new(&program).arg("--version").output();
    let output = output.map_err(|error| format!("{} does not run: {error}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.lines().next().unwrap_or_default().trim_start_matches("etcd Version:").trim().to_owned();
    Ok(Binary { program, version })
}

/// Starts a fresh cluster in `directory`, loads it for `seconds`, and stops it.
pub(crate) fn measure(etcd: &Binary, workload: &Workload, seconds: u64, directory: &Path) -> Result<RunStats, String> {
    let mut cluster = EtcdCluster::start(etcd, directory, &[])?;
    let runtime = runtime()?;
    let leader = cluster.leader(&runtime)?;
    let figures = runtime.block_on(load(leader, *workload, Duration::from_secs(seconds)))?;
    for process in &mut cluster.processes {
        process.check_running()?;
    }
    check_interrupt()?;
    Ok(figures)
}

/// Kills the leader of a fresh cluster with Plimsoll's timeouts. Returns the time until a follower confirms a put.
pub(crate) fn fail_over(etcd: &Binary, directory: &Path) -> Result<Duration, String> {
    let RaftConfig { heartbeat_ms, election_timeout_ms, .. } = RaftConfig::default();
    let timeouts =
        [format!("--heartbeat-interval={heartbeat_ms}"), format!("--election-timeout={election_timeout_ms}")];
    let mut cluster = EtcdCluster::start(etcd, directory, &timeouts)?;
    let runtime = runtime()?;
    let first = cluster.leader(&runtime)?;
    runtime.block_on(async { first_put(Connection::open(first).await?).await })?;
    let leader = cluster.leader(&runtime)?;
    let at = cluster.clients.iter().position(|client| *client == leader).expect("the leader is a member");
    let follower = runtime.block_on(Connection::open(cluster.clients[(at + 1) % NODES]))?;
    let killed = Instant::now();
    cluster.processes[at].kill()?;
    runtime.block_on(first_put(follower))?;
    Ok(killed.elapsed())
}

/// Starts puts at short intervals until one succeeds. A put that went to a dead leader fails only after seconds.
async fn first_put(connection: Connection) -> Result<(), String> {
    let mut message = Vec::new();
    put_bytes(&mut message, 1, b"failover");
    put_bytes(&mut message, 2, &[0x5a; 64]);
    let mut puts = JoinSet::new();
    let give_up = Instant::now() + ELECTION_TIMEOUT;
    while Instant::now() < give_up {
        check_interrupt()?;
        tokio::time::sleep(PUT_INTERVAL).await;
        if std::iter::from_fn(|| puts.try_join_next()).any(|put| matches!(put, Ok(Ok(_)))) {
            return Ok(());
        }
        let (mut connection, message) = (connection.clone(), message.clone());
        puts.spawn(async move { connection.call("/etcdserverpb.KV/Put", &message).await });
    }
    Err(format!("etcd committed nothing within {ELECTION_TIMEOUT:?}"))
}

fn runtime() -> Result<Runtime, String> {
    let built = tokio::runtime::Builder::new_current_thread().enable_all().build();
    built.map_err(|error| format!("cannot start the clients: {error}"))
}

struct EtcdCluster {
    processes: Vec<Process>,
    clients: Vec<SocketAddr>,
}

impl EtcdCluster {
    fn start(etcd: &Binary, directory: &Path, flags: &[String]) -> Result<EtcdCluster, String> {
        let ports = free_ports(2 * NODES)?;
        let (clients, peers) = ports.split_at(NODES);
        let members: Vec<String> = (0..NODES).map(|i| format!("n{i}=http://{}", peers[i])).collect();
        let mut processes = Vec::new();
        for i in 0..NODES {
            let name = format!("n{i}");
            let (client, peer) = (format!("http://{}", clients[i]), format!("http://{}", peers[i]));
            let mut command = Command::new(&etcd.program);
            // Removes etcd's settings from the environment, so that it runs with its defaults.
            for (key, _) in std::env::vars_os().filter(|(key, _)| key.to_string_lossy().starts_with("ETCD_")) {
                command.env_remove(key);
            }
            command.arg("--name").arg(&name).arg("--data-dir").arg(directory.join(&name));
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--initial-cluster", &members.join(","), "--initial-cluster-state", "new"]);
            command.args(["--initial-cluster-token", "plimsoll-bench", "--logger", "zap", "--log-level", "warn"]);
            command.args(flags);
            processes.push(Process::start(&mut command, &format!("etcd-{name}"), directory)?);
        }
        Ok(EtcdCluster { processes, clients: clients.to_vec() })
    }

    /// Returns the leader's client address, once all members agree on the leader.
    fn leader(&mut self, runtime: &Runtime) -> Result<SocketAddr, String> {
        let give_up = Instant::now() + ELECTION_TIMEOUT;
        loop {
            let views: Vec<Result<(u64, u64), String>> =
                self.clients.iter().map(|client| runtime.block_on(member_status(*client))).collect();
            let leader = views.iter().flatten().map(|(_, leader)| *leader).next().unwrap_or(0);
            let agreed = views.iter().all(|view| matches!(view, Ok((_, other)) if *other == leader));
            let at = views.iter().position(|view| matches!(view, Ok((member, _)) if *member == leader));
            if let (true, true, Some(at)) = (leader != 0, agreed, at) {
                return Ok(self.clients[at]);
            }
            for process in &mut self.processes {
                process.check_running()?;
            }
            check_interrupt()?;
            if Instant::now() > give_up {
                let seen: Vec<String> = views.iter().map(|view| format!("{view:?}")).collect();
                return Err(format!("etcd elected no leader (member, leader): {}", seen.join(", ")));
            }
            sleep(Duration::from_millis(20));
        }
    }
}

/// Returns a member's id, and the id of the leader that it knows (0: none).
async fn member_status(client: SocketAddr) -> Result<(u64, u64), String> {
    let asked = async {
        let status = Connection::open(client).await?.call("/etcdserverpb.Maintenance/Status", &[]).await?;
        let Some(Value::Bytes(header)) = field(&status, 1) else {
            return Err("etcd's status has no header".to_owned());
        };
        let Some(Value::Varint(member)) = field(header, 2) else {
            return Err("etcd's status has no member id".to_owned());
        };
        // Protobuf omits fields that are 0.
        let leader = if let Some(Value::Varint(leader)) = field(&status, 4) { leader } else { 0 };
        Ok((member, leader))
    };
    tokio::time::timeout(Duration::from_secs(2), asked).await.map_err(|_| format!("{client} did not answer"))?
}

pub(super) fn free_ports(count: usize) -> Result<Vec<SocketAddr>, String> {
    // All ports stay bound until the last is known, so that no two are the same.
    let held: Result<Vec<TcpListener>, _> = (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
    let addresses = held.and_then(|held| held.iter().map(TcpListener::local_addr).collect());
    addresses.map_err(|error| format!("cannot find free ports: {error}"))
}

/// The measured time: puts count if they complete between `begin` and `end`.
struct Window {
    begin: Instant,
    end: Instant,
    latency_ns: Mutex<Histogram<u64>>,
}

async fn load(leader: SocketAddr, workload: Workload, measured: Duration) -> Result<RunStats, String> {
    let mut connections = Vec::new();
    for _ in 0..workload.clients {
        connections.push(Connection::open(leader).await?);
    }
    let latency_ns = Mutex::new(Histogram::new(3).map_err(|error| error.to_string())?);
    let begin = Instant::now() + WARM_UP;
    let window = Arc::new(Window { begin, end: begin + measured, latency_ns });
    let mut tasks = Vec::new();
    for (client, connection) in connections.iter().enumerate() {
        for slot in 0..workload.outstanding {
            let name = client as u64 * u64::from(workload.outstanding) + u64::from(slot);
            tasks.push(tokio::spawn(put_loop(connection.clone(), name, workload.bytes, Arc::clone(&window))));
        }
    }
    for task in tasks {
        task.await.map_err(|error| format!("a client's task failed: {error}"))??;
    }
    check_interrupt()?;
    let latency_ns = window.latency_ns.lock().unwrap_or_else(PoisonError::into_inner);
    if latency_ns.is_empty() {
        return Err("etcd committed nothing in the measured time".to_owned());
    }
    Ok(RunStats::of(&latency_ns, measured))
}

/// Runs one closed loop: each put starts when the one before it is committed.
async fn put_loop(
    mut connection: Connection,
    name: u64,
    value_bytes: usize,
    window: Arc<Window>,
) -> Result<(), String> {
    let value = vec![0x5a; value_bytes];
    let mut message = Vec::with_capacity(value_bytes + 64);
    for turn in 0_u64.. {
        message.clear();
        put_bytes(&mut message, 1, format!("{name:04}-{:04}", turn % KEYS).as_bytes());
        put_bytes(&mut message, 2, &value);
        let started = Instant::now();
        connection.call("/etcdserverpb.KV/Put", &message).await?;
        let now = Instant::now();
        if now >= window.end || interrupted() {
            break;
        }
        if now >= window.begin {
            let taken_ns = u64::try_from((now - started).as_nanos()).unwrap_or(u64::MAX);
            let mut latency_ns = window.latency_ns.lock().unwrap_or_else(PoisonError::into_inner);
            latency_ns.record(taken_ns).map_err(|error| error.to_string())?;
        }
    }
    Ok(())
}
