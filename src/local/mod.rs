//! Clusters of node processes on this machine, for the demo, the benchmarks and the tests.

mod memif;
mod ports;
#[cfg_attr(not(internals), doc(hidden))]
pub mod program;

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

#[doc(no_inline)]
pub use rustix::process::Signal;
use rustix::process::{Pid, WaitId, WaitIdOptions};

use crate::client::{Client, ClientOptions};
use crate::config::{Config, DevicePaths, LinkKind, Member, MemberRole, RoleConfig, SecurityConfig};
use crate::node::Node;
use crate::node::tls::authority::Authority;
use crate::raft::Role;
use crate::security::Credentials;
use crate::types::{Index, LaneId, NodeId, ShardId};

/// Time within which started nodes must answer and elect leaders.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Time within which a running node must report its status.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// Environment variable with the links of local clusters, separated by commas: `udp`, `udp,tcp`.
pub const LINK_VARIABLE: &str = "PLIMSOLL_LINK";

/// Environment variable that makes local clusters seal their connections.
pub const SEALED_VARIABLE: &str = "PLIMSOLL_SEALED";

/// Environment variable for emulated machines: how many times slower than hardware they run, 1 to 20. Multiplies the
/// election timeout, the heartbeat and the clients' deadline of local clusters. Without it, sending a few MiB would
/// take longer than an election timeout. Only `tests/vm` sets it.
#[cfg_attr(not(internals), doc(hidden))]
pub const SLOWNESS_VARIABLE: &str = "PLIMSOLL_EMULATED_SLOWNESS";

/// Options of a [`Cluster`].
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct ClusterOptions {
    pub nodes: u32,
    pub lanes: u16,
    pub shards: u32,
    pub segment_mib: u64,
    /// Maximum size of a lane's log.
    pub capacity_mib: u64,
    /// Whether the nodes create their whole logs at the first start.
    pub preallocate: bool,
    /// Block devices for the logs of the first nodes. The other nodes' logs are files.
    pub devices: Vec<PathBuf>,
    /// Number of 4 MiB buffers per lane.
    pub chunks: usize,
    /// Links between the nodes, the preferred one first. Default: the links of [`LINK_VARIABLE`], else TCP.
    pub links: Vec<LinkKind>,
    /// Whether connections are sealed. Default: whether [`SEALED_VARIABLE`] is set.
    pub sealed: bool,
    /// Whether each node serves metrics and health, on a port of its own.
    pub admin: bool,
    /// Number of shards for Kafka clients. Unless it is 0, each node has a gateway on a port of its own.
    pub kafka_shards: u32,
    /// Adjusts each node's configuration before it is written.
    pub tune: fn(&mut Config),
}

impl ClusterOptions {
    /// Limits a node's logs to half of the free space, because a new node refuses logs that cannot fit.
    fn fitting_capacity_mib(&self, directory: &Path) -> io::Result<u64> {
        if !self.devices.is_empty() {
            return Ok(self.capacity_mib);
        }
        let lane_mib = crate::node::store::room::free_mib(directory)? / 2 / u64::from(self.lanes.max(1));
        let segments = lane_mib.checked_div(self.segment_mib).unwrap_or_default().max(2);
        Ok(self.capacity_mib.min(segments * self.segment_mib))
    }
}

impl Default for ClusterOptions {
    fn default() -> ClusterOptions {
        ClusterOptions {
            nodes: 3,
            lanes: 1,
            shards: 1,
            segment_mib: 64,
            capacity_mib: 4096,
            preallocate: false,
            devices: Vec::new(),
            chunks: 16,
            links: links_from_env(),
            sealed: std::env::var_os(SEALED_VARIABLE).is_some(),
            admin: false,
            kafka_shards: 0,
            tune: |_| {},
        }
    }
}

/// Cluster of node processes. Dropping it kills the processes and removes the directory.
#[derive(Debug)]
pub struct Cluster {
    binary: PathBuf,
    directory: PathBuf,
    nodes: Vec<NodeProcess>,
    /// Whether the next start of a node may still found the cluster.
    may_create: AtomicBool,
    /// Whether a wait for the leaders has seen the founding's last entries commit.
    is_founded: bool,
    _ports: ports::PortRange,
}

#[derive(Debug)]
struct NodeProcess {
    config: Config,
    config_path: PathBuf,
    log_path: PathBuf,
    child: Option<Child>,
    /// A killed process that may not have ended yet.
    dying: Option<Child>,
}

impl Cluster {
    /// Creates directories and configurations for nodes 1 to n, which will run `binary node --config FILE`. Starts
    /// none. Fails if the directory cannot be written, no ports are free, or a configuration is invalid.
    pub fn new(binary: &Path, directory: &Path, options: &ClusterOptions) -> io::Result<Cluster> {
        // Relative paths in a configuration start at the directory of its file.
        let directory = &std::path::absolute(directory)?;
        fs::create_dir_all(directory)?;
        let (nodes, lanes) = (options.nodes as usize, usize::from(options.lanes));
        let admin = 2 * nodes * lanes;
        let ports = ports::PortRange::claim(admin + 2 * nodes)?;
        let kafka = |node: usize| (options.kafka_shards > 0).then(|| loopback(ports.at(admin + nodes + node)));
        let member = |node: usize| Member {
            id: node as u32 + 1,
            peer: loopback(ports.at(2 * node * lanes)).into(),
            client: loopback(ports.at((2 * node + 1) * lanes)).into(),
            kafka: kafka(node).map(Into::into),
            role: MemberRole::Voter,
        };
        let members: Vec<Member> = (0..options.nodes as usize).map(member).collect();
        let cluster = format!("local-{}-{}", std::process::id(), ports.at(0));
        let capacity_mib = options.fitting_capacity_mib(directory)?;
        let mut nodes = Vec::new();
        for id in 1..=options.nodes {
            let data_dir = directory.join(format!("node-{id}"));
            let mut config = Config::new(&cluster, NodeId(id), data_dir, members.clone());
            config.lanes = options.lanes;
            config.shards = options.shards;
            config.log.segment_mib = options.segment_mib;
            config.log.capacity_mib = Some(capacity_mib);
            config.log.preallocate = options.preallocate;
            config.log.device = DevicePaths(options.devices.get(id as usize - 1).cloned().into_iter().collect());
            config.memory.buffer_mib = 4 * options.chunks as u64;
            config.links.clone_from(&options.links);
            config.admin.listen = options.admin.then(|| loopback(ports.at(admin + id as usize - 1)));
            (config.kafka.listen, config.kafka.shards) = (kafka(id as usize - 1), options.kafka_shards);
            if options.links.contains(&LinkKind::Dpdk) {
                config.dpdk = memif::memif_config(&cluster, id, options.nodes);
            }
            // The nodes share the cores with each other and with the load generator.
            config.cpu.shared = true;
            // Leaders stay where tests and measurements expect them.
            config.raft.balance_leaders = false;
            if options.sealed {
                config.security = seal(&directory.join("certificates"), &config)?;
            } else {
                // The nodes listen on loopback. Only a link over a card needs consent, and the caller has chosen it.
                config.security.insecure = options.links.iter().any(|link| config.security.check_link(*link).is_err());
            }
            (options.tune)(&mut config);
            config.raft.election_timeout_ms *= slowness();
            config.raft.heartbeat_ms *= slowness();
            config.raft.suspect_after_ms = config.raft.suspect_after_ms.map(|millis| millis * slowness());
            config.check().map_err(io::Error::other)?;
            let config_path = directory.join(format!("node-{id}.toml"));
            fs::write(&config_path, config.to_toml().map_err(io::Error::other)?)?;
            let log_path = directory.join(format!("node-{id}.log"));
            nodes.push(NodeProcess { config, config_path, log_path, child: None, dying: None });
        }
        Ok(Cluster {
            binary: binary.to_owned(),
            directory: directory.to_owned(),
            nodes,
            may_create: AtomicBool::new(true),
            is_founded: false,
            _ports: ports,
        })
    }

    /// Creates a new directory for a cluster, under `parent`.
    pub fn fresh_directory(parent: &Path, name: &str) -> io::Result<PathBuf> {
        static COUNT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
        fs::create_dir_all(parent)?;
        loop {
            let count = COUNT.fetch_add(1, Ordering::Relaxed);
            let path = parent.join(format!("plimsoll-{name}-{}-{count}", std::process::id()));
            match fs::create_dir(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => continue,
                made => return made.map(|()| path),
            }
        }
    }

    /// The program that the nodes run.
    pub fn program(&self) -> &Path {
        &self.binary
    }

    /// Sets the program that later starts run, for example another version.
    pub fn set_program(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    /// Founds the cluster on its first voter, with empty tables. Only the first call has an effect, unless a restore
    /// or an import has preceded it. The cluster takes records once all nodes have started.
    pub fn create(&self) -> io::Result<()> {
        self.create_on(NodeId(1))
    }

    /// Like [`Cluster::create`], on this node if it is a voter.
    fn create_on(&self, id: NodeId) -> io::Result<()> {
        let mut configs = [self.config(id)].into_iter().chain(self.nodes.iter().map(|node| &node.config));
        let has_data = configs.clone().any(|config| config.data_dir.join("identity.toml").exists());
        if !self.may_create.swap(false, Ordering::Relaxed) || has_data {
            return Ok(());
        }
        let founder = configs.find(|config| config.own_member().is_some_and(|own| own.role == MemberRole::Voter));
        founder.map_or(Ok(()), |config| Node::create_empty(config, false).map_err(io::Error::other))
    }

    /// Leaves the founding of the cluster to the caller.
    pub fn skip_create(&self) {
        self.may_create.store(false, Ordering::Relaxed);
    }

    /// Starts a node in this process. The first node that starts [founds](Cluster::create) the cluster.
    pub fn embed(&self, id: NodeId) -> io::Result<Node> {
        self.create_on(id)?;
        Node::start(self.config(id).clone()).map_err(io::Error::other)
    }

    /// Starts a node, without waiting for it. It ends with the calling thread. The first node that starts
    /// [founds](Cluster::create) the cluster. Panics if the node is running.
    pub fn start(&mut self, id: NodeId) -> io::Result<()> {
        self.create_on(id)?;
        let binary = self.binary.clone();
        let node = self.node_mut(id);
        assert!(node.child.is_none(), "node {id} is already running");
        node.await_killed()?;
        let log = File::options().create(true).append(true).open(&node.log_path)?;
        let child = Command::new(binary)
            .args(["node", "--with-parent", "--config"])
            .arg(&node.config_path)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // An interrupt from the terminal goes only to this process, which then ends its nodes.
            .process_group(0)
            .spawn()?;
        node.child = Some(child);
        Ok(())
    }

    /// Starts every node that is not running.
    pub fn start_all(&mut self) -> io::Result<()> {
        for id in self.ids() {
            if self.node_mut(id).child.is_none() {
                self.start(id)?;
            }
        }
        Ok(())
    }

    /// Kills a node with SIGKILL and waits for its end. Returns the time of the signal. Panics if the node is not
    /// running.
    pub fn kill(&mut self, id: NodeId) -> io::Result<Instant> {
        let at = self.kill_without_waiting(id)?;
        self.node_mut(id).await_killed()?;
        Ok(at)
    }

    /// Kills a node with SIGKILL, and returns the time of the signal. The system may still be freeing its memory;
    /// [`Cluster::start`] waits for that. Panics if the node is not running.
    pub fn kill_without_waiting(&mut self, id: NodeId) -> io::Result<Instant> {
        let at = Instant::now();
        self.running(id).kill()?;
        let node = self.node_mut(id);
        node.dying = node.child.take();
        Ok(at)
    }

    /// Sends a signal to a node: SIGTERM stops it cleanly, SIGSTOP and SIGCONT pause and resume it. Returns after
    /// SIGSTOP only when all threads have stopped. Panics if the node is not running.
    pub fn signal(&mut self, id: NodeId, signal: Signal) -> io::Result<()> {
        let pid = Pid::from_raw(self.running(id).id() as i32).expect("a process id is not 0");
        rustix::process::kill_process(pid, signal)?;
        if signal == Signal::STOP {
            // The kernel reports the stop when the last thread has stopped. NOWAIT keeps the exit status for a later
            // wait.
            let stopped_or_ended = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            rustix::process::waitid(WaitId::Pid(pid), stopped_or_ended)?;
        }
        Ok(())
    }

    /// Waits until a node exits without being killed. Panics if the node is not running.
    pub fn wait(&mut self, id: NodeId) -> io::Result<ExitStatus> {
        let status = self.running(id).wait();
        self.node_mut(id).child = None;
        status
    }

    /// Returns the exit status of a node that has exited without being killed.
    pub fn try_wait(&mut self, id: NodeId) -> io::Result<Option<ExitStatus>> {
        match &mut self.node_mut(id).child {
            Some(child) => child.try_wait(),
            None => Ok(None),
        }
    }

    /// Fails if a node has exited without being killed.
    pub fn check_running(&mut self) -> io::Result<()> {
        for id in self.ids() {
            if let Some(status) = self.try_wait(id)? {
                return Err(io::Error::other(format!("node {id} has exited ({status})")));
            }
        }
        Ok(())
    }

    /// The process id of a running node.
    pub fn pid(&self, id: NodeId) -> Option<u32> {
        self.nodes[id.0 as usize - 1].child.as_ref().map(Child::id)
    }

    /// Waits until every running node answers and all agree on the leader of each shard. Returns the leaders, by shard.
    /// Fails if a node exits, or after a minute. The error ends with the last log lines of all nodes.
    pub fn await_leaders(&mut self) -> io::Result<Vec<NodeId>> {
        let until = Instant::now() + READY_TIMEOUT;
        let shards = (0..self.nodes[0].config.shards).map(ShardId);
        let leaders = shards.map(|shard| self.await_leader(shard, until)).collect::<io::Result<_>>()?;
        self.is_founded = true;
        Ok(leaders)
    }

    fn await_leader(&mut self, shard: ShardId, until: Instant) -> io::Result<NodeId> {
        let mut client = None;
        // The entry that the leader must have committed.
        let mut awaited = self.is_founded.then_some(Index::ZERO);
        loop {
            self.check_running().map_err(|error| io::Error::other(format!("{error}{}", self.all_log_tails())))?;
            if client.is_none() {
                client = Client::connect(self.client_options()).ok();
            }
            let running = self.ids().into_iter().filter(|id| self.pid(*id).is_some());
            let status = |id| Some((id, client.as_mut()?.status(id, shard, STATUS_TIMEOUT).ok()?));
            // Empty unless every running node answers.
            let statuses: Vec<_> = running.map(status).collect::<Option<_>>().unwrap_or_default();
            if let Some(leader) = statuses.first().and_then(|(_, status)| status.leader)
                && statuses.iter().all(|(_, status)| status.leader == Some(leader) && status.commit.0 > 0)
                && let Some((_, own)) = statuses.iter().find(|(id, it)| *id == leader && it.role == Role::Leader)
                && own.commit >= own.last.index.min(*awaited.get_or_insert(own.last.index))
            {
                return Ok(leader);
            }
            if Instant::now() >= until {
                return Err(io::Error::other(format!(
                    "shard {shard} has no leader after {READY_TIMEOUT:?}{}",
                    self.all_log_tails()
                )));
            }
            std::thread::park_timeout(Duration::from_millis(5));
        }
    }

    /// The nodes' ids, ascending.
    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.iter().map(|node| node.config.node_id()).collect()
    }

    /// A node's configuration, as last written.
    pub fn config(&self, id: NodeId) -> &Config {
        &self.nodes[id.0 as usize - 1].config
    }

    /// The directories with a node's log segments, one per lane.
    pub fn lane_directories(&self, id: NodeId) -> Vec<PathBuf> {
        let config = self.config(id);
        (0..config.lanes).map(|lane| config.log_directory(LaneId(lane))).collect()
    }

    /// The path of a node's configuration.
    pub fn config_path(&self, id: NodeId) -> &Path {
        &self.nodes[id.0 as usize - 1].config_path
    }

    /// Changes a node's configuration for its next start.
    pub fn reconfigure(&mut self, id: NodeId, change: impl FnOnce(&mut Config)) -> io::Result<()> {
        let node = self.node_mut(id);
        change(&mut node.config);
        fs::write(&node.config_path, node.config.to_toml().map_err(io::Error::other)?)
    }

    /// Options for a client of this cluster.
    pub fn client_options(&self) -> ClientOptions {
        let options = self.nodes[0].config.client_options();
        ClientOptions { deadline: options.deadline * slowness(), ..options }
    }

    /// The directory with the nodes' data, configurations and output.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The whole output of a node.
    pub fn log(&self, id: NodeId) -> String {
        fs::read_to_string(&self.nodes[id.0 as usize - 1].log_path).unwrap_or_default()
    }

    /// The last lines of a node's output.
    pub fn log_tail(&self, id: NodeId) -> String {
        let log = self.log(id);
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(12)..].join("\n")
    }

    /// The last lines of every node's output, to append to an error.
    pub fn all_log_tails(&self) -> String {
        let describe = |id: NodeId| {
            let tail = self.log_tail(id);
            let tail = if tail.is_empty() { "nothing" } else { &tail };
            format!("\n  last output of node {id}:\n    {}", tail.replace('\n', "\n    "))
        };
        self.ids().into_iter().map(describe).collect()
    }

    fn running(&mut self, id: NodeId) -> &mut Child {
        self.node_mut(id).child.as_mut().unwrap_or_else(|| panic!("node {id} is not running"))
    }

    fn node_mut(&mut self, id: NodeId) -> &mut NodeProcess {
        &mut self.nodes[id.0 as usize - 1]
    }
}

impl NodeProcess {
    fn await_killed(&mut self) -> io::Result<()> {
        self.dying.take().map_or(Ok(()), |mut child| child.wait().map(drop))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            let _ = node.await_killed();
            if let Some(mut child) = node.child.take() {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Creates certificates for all nodes, and returns the section for this one.
fn seal(directory: &Path, config: &Config) -> io::Result<SecurityConfig> {
    let authority = Authority::open(directory, &config.cluster)?;
    let holder = |node: u32| format!("node{node}");
    let host = config.kafka.listen.map(|address| address.ip().to_string());
    let Credentials { authorities: ca, certificate, key } = authority.issue_for_node(&holder(config.node), host)?;
    let names = config.members.iter().map(|member| authority.name_of(&holder(member.id)));
    let roles = names.map(|name| (name, RoleConfig::Node)).collect();
    Ok(SecurityConfig { ca, certificate, key, roles, ..SecurityConfig::default() })
}

/// The links that [`LINK_VARIABLE`] names. Panics if it names an unknown link.
fn links_from_env() -> Vec<LinkKind> {
    let named = std::env::var(LINK_VARIABLE).unwrap_or_default();
    if named.is_empty() {
        return vec![LinkKind::Tcp];
    }
    let kind = |name: &str| name.parse().unwrap_or_else(|why| panic!("{LINK_VARIABLE}: {why}"));
    named.split(',').map(kind).collect()
}

/// Raises the election timeout, for [`ClusterOptions::tune`]. On a busy machine a leader then keeps its role, although
/// its process does not run for a while. Unsuitable for tests of failover times.
pub fn relax_timeouts(config: &mut Config) {
    config.raft.election_timeout_ms = config.raft.election_timeout_ms.max(500 / slowness());
    config.raft.heartbeat_ms = config.raft.heartbeat_ms.max(100 / slowness());
}

/// The factor that [`SLOWNESS_VARIABLE`] sets, 1 without it. Panics if it is not a number from 1 to 20.
#[cfg_attr(not(internals), doc(hidden))]
pub fn slowness() -> u32 {
    let Ok(named) = std::env::var(SLOWNESS_VARIABLE) else { return 1 };
    let slowness = named.parse().ok().filter(|slowness| (1..=20).contains(slowness));
    slowness.unwrap_or_else(|| panic!("{SLOWNESS_VARIABLE} must be 1 to 20, not {named:?}"))
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}
