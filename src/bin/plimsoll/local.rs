//! `plimsoll local`: runs a cluster of three nodes on this machine, and keeps its data.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::client::{Client, ClientOptions};
use plimsoll::config::AdminAccess;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};
use plimsoll::node::Config;
use plimsoll::os::shell::shell_word;
use plimsoll::types::ShardId;
use rustix::process::{Pid, Signal, kill_process};

use crate::common::print_error;
use crate::layout::{HOW_TO_ATTACH, Layout, NodeAddresses, SOCKET_IN_FOLDER, node_file};
use crate::places;

const NODES: u16 = 3;

/// Ports of a node: for clients, peers, the page and Kafka.
const NODE_PORTS: u16 = 4;

/// Time for which a killed node stays down, so that its absence can be watched.
const RESTART_AFTER: Duration = Duration::from_secs(10);

const POLL_PERIOD: Duration = Duration::from_millis(100);

/// Pause before a node that has failed is started again.
const RETRY_AFTER: Duration = Duration::from_secs(10);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Directory of the cluster; an existing cluster continues [default: ~/.local/share/plimsoll/local]
    directory: Option<PathBuf>,
    /// Create the cluster with certificates and TLS
    #[arg(long)]
    tls: bool,
    /// Create the cluster with a gateway for Kafka clients
    #[arg(long)]
    kafka: bool,
    /// Create the cluster for a transaction engine: with bundles, and a socket at which each engine attaches
    #[arg(long)]
    engine: bool,
    /// Run the engine for SQLite beside each node. Includes --engine
    #[arg(long)]
    sqlite: bool,
    /// First of the 12 ports of a new cluster [default: 7200, or the next hundred that is free]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=65_000))]
    port: Option<u16>,
}

/// The process of a node or of its engine, which is started again after a kill.
struct LocalNode {
    is_engine: bool,
    config: Config,
    config_path: PathBuf,
    child: Option<Child>,
    start_at: Instant,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let directory = arguments.directory.clone().or_else(places::local_cluster);
    let directory = directory.ok_or_else(|| CommandError("this user has no home; give a directory".to_owned()))?;
    let directory = std::path::absolute(&directory).map_err(CommandError::context("the directory"))?;
    fs::create_dir_all(&directory).map_err(CommandError::context(directory.display()))?;
    let lock = File::open(&directory).map_err(CommandError::context(directory.display()))?;
    if lock.try_lock().is_err() {
        return Err(CommandError(format!(
            "the cluster in {} runs already; give another directory",
            directory.display()
        )));
    }
    if !node_file(&directory, 1).exists() {
        new_layout(arguments)?.write(&directory)?;
        let founder = Config::load(&node_file(&directory, 1)).map_err(CommandError::new)?;
        plimsoll::Node::create_empty(&founder, false).map_err(CommandError::new)?;
    }
    let load_all = |is_engine| -> Result<Vec<_>, _> {
        (1..=NODES).map(|id| LocalNode::load(node_file(&directory, id.into()), is_engine)).collect()
    };
    let mut nodes = load_all(false)?;
    let has_sqlite = arguments.sqlite || nodes.iter().any(|node| crate::sqlite::has_tables(&node.config));
    let mut engines = if has_sqlite { load_all(true)? } else { Vec::new() };
    check_flags(arguments, &nodes[0].config, &directory)?;
    let watched = watch(&mut nodes, &mut engines, &directory, &interrupt);
    let stopped = stop(&mut engines).and(stop(&mut nodes));
    watched.and(stopped)?;
    print_line("The nodes have stopped. The same command continues the cluster.");
    Ok(CommandResult::Passed)
}

fn new_layout(arguments: &Arguments) -> Result<Layout, CommandError> {
    let mut candidates = arguments.port.map_or((7200..9000).step_by(100), |port| (port..port + 1).step_by(1));
    let first = candidates.find(|first| are_free(*first)).ok_or_else(|| {
        let first = arguments.port.unwrap_or(7200);
        CommandError(format!("the ports {first} to {} are not all free; choose others with --port", first + 11))
    })?;
    let nodes = (0..NODES).map(|node| first + node * NODE_PORTS).map(|port| NodeAddresses {
        client: loopback(port).into(),
        peer: loopback(port + 1).into(),
        admin_port: port + 2,
        kafka_port: port + 3,
    });
    Ok(Layout {
        cluster: "local".to_owned(),
        nodes: nodes.collect(),
        data_dir: "data".to_owned(),
        has_tls: arguments.tls,
        has_kafka: arguments.kafka,
        engine_socket: (arguments.engine || arguments.sqlite).then(|| SOCKET_IN_FOLDER.to_owned()),
        is_local: true,
    })
}

fn are_free(first: u16) -> bool {
    (first..first + NODES * NODE_PORTS).all(|port| TcpListener::bind(loopback(port)).is_ok())
}

fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Rejects a flag that the existing cluster does not have.
fn check_flags(arguments: &Arguments, config: &Config, directory: &Path) -> Result<(), CommandError> {
    let port = config.own_member().map(|member| member.client.port());
    let flag = if arguments.tls && !config.security.is_enabled() {
        "--tls"
    } else if arguments.kafka && config.kafka.listen.is_none() {
        "--kafka"
    } else if arguments.engine && !takes_engines(config) {
        "--engine"
    } else if arguments.sqlite && !takes_engines(config) {
        "--sqlite"
    } else if arguments.port.is_some() && arguments.port != port {
        "this --port"
    } else {
        return Ok(());
    };
    Err(CommandError(format!(
        "the cluster in {} was created without {flag}; leave the flag out, or give a new directory",
        directory.display()
    )))
}

fn takes_engines(config: &Config) -> bool {
    config.engine.streams && config.engine.socket.is_some()
}

/// Keeps the nodes running until an interrupt. Prints the next commands once records commit.
fn watch(
    nodes: &mut [LocalNode],
    engines: &mut [LocalNode],
    directory: &Path,
    interrupt: &Interrupt,
) -> Result<(), CommandError> {
    let mut is_announced = false;
    while !interrupt.is_set() {
        for node in nodes.iter_mut().chain(&mut *engines) {
            match node.keep_running() {
                Err(error) if !is_announced => return Err(error),
                // The other nodes go on, and their pages show the failure.
                Err(error) => print_error(&format!("{error}; it starts again in {RETRY_AFTER:?}")),
                Ok(()) => {}
            }
        }
        if !is_announced && serves(nodes) && engines.iter().all(|it| crate::sqlite::serves(&it.config)) {
            announce(nodes, engines, directory);
            is_announced = true;
        }
        std::thread::park_timeout(POLL_PERIOD);
    }
    Ok(())
}

/// Returns whether every node answers, and every shard commits.
fn serves(nodes: &[LocalNode]) -> bool {
    let (config, deadline) = (&nodes[0].config, Duration::from_secs(1));
    Client::connect(ClientOptions { deadline, ..config.client_options() }).is_ok_and(|mut client| {
        nodes.iter().all(|node| client.status(node.config.node_id(), ShardId(0), deadline).is_ok())
            && (0..config.shards).all(|shard| client.read_index(ShardId(shard), deadline).is_ok())
    })
}

fn announce(nodes: &[LocalNode], engines: &[LocalNode], directory: &Path) {
    let config = &nodes[0].config;
    let tls = if config.security.is_enabled() { ", with TLS" } else { "" };
    print_line(&format!("Cluster {:?} runs in {}{tls}.", config.cluster, shell_word(directory)));
    for node in nodes {
        let (id, process) = (node.config.node, node.child.as_ref().map_or(0, Child::id));
        let address = node.config.own_member().map(|member| member.client.to_string()).unwrap_or_default();
        print_line(&format!("  node {id}: process {process}, clients at {address}, log in node{id}/node.log"));
    }
    let pages: Vec<String> = nodes.iter().filter_map(|node| page_of(&node.config)).collect();
    if !pages.is_empty() {
        print_line(&format!("  page: {}", pages.join(" or ")));
    }
    let brokers = config.members.iter().filter_map(|member| config.kafka_address(member));
    let brokers: Vec<String> = brokers.map(|address| address.to_string()).collect();
    if !brokers.is_empty() {
        print_line(&format!("  Kafka: {}", brokers.join(",")));
    }
    if !engines.is_empty() {
        print_line("A program opens the database through one of these files:");
        for engine in engines {
            let process = engine.child.as_ref().map_or(0, Child::id);
            print_line(&format!("  {} (engine: process {process})", shell_word(&engine.config_path)));
        }
    } else if takes_engines(config) {
        print_line("Start an engine for each node, with one of these files as FILE:");
        for node in nodes {
            print_line(&format!("  {}", shell_word(&node.config_path)));
        }
        print_line(&format!("The engine attaches with:\n{HOW_TO_ATTACH}"));
    }
    print_line("In another terminal:");
    let client = directory.join("client/client.toml");
    if places::client_file(None).ok().as_ref() != Some(&client) {
        print_line(&format!("  export PLIMSOLL_CONFIG={}", shell_word(&client)));
    }
    // Only engines write to streams.
    if !config.engine.streams {
        print_line("  echo hello | plimsoll append\n  plimsoll read");
    }
    print_line("  plimsoll status\nCtrl-C stops the cluster.");
}

/// Returns the address of a node's page. Each node shows the whole cluster.
fn page_of(config: &Config) -> Option<String> {
    let is_plain = !config.security.is_enabled() || config.admin.access == AdminAccess::Plain;
    Some(format!("{}://{}/", if is_plain { "http" } else { "https" }, config.admin.listen?))
}

/// Stops all nodes, and waits for their ends.
fn stop(nodes: &mut [LocalNode]) -> Result<(), CommandError> {
    for child in nodes.iter().filter_map(|node| node.child.as_ref()) {
        let _ = kill_process(Pid::from_child(child), Signal::TERM);
    }
    let mut result = Ok(());
    for node in nodes {
        // A node that has only just started ends by the signal itself.
        if let Some(Ok(status)) = node.child.take().map(|mut child| child.wait())
            && status.code().is_some_and(|code| code != 0)
        {
            result = Err(node.failure());
        }
    }
    result
}

impl LocalNode {
    fn load(config_path: PathBuf, is_engine: bool) -> Result<LocalNode, CommandError> {
        let config = Config::load(&config_path).map_err(CommandError::new)?;
        Ok(LocalNode { is_engine, config, config_path, child: None, start_at: Instant::now() })
    }

    /// Starts the node when that is due. Fails if the node has ended with an error of its own.
    fn keep_running(&mut self) -> Result<(), CommandError> {
        let Some(child) = &mut self.child else {
            return if Instant::now() >= self.start_at { self.start() } else { Ok(()) };
        };
        let Some(status) = child.try_wait().map_err(CommandError::context("waiting for a node"))? else {
            return Ok(());
        };
        self.child = None;
        if !status.success() && status.signal() != Some(Signal::KILL.as_raw()) {
            self.start_at = Instant::now() + RETRY_AFTER;
            return Err(self.failure());
        }
        self.start_at = Instant::now() + RESTART_AFTER;
        print_error(&format!("{} has ended ({status}); it starts again in {RESTART_AFTER:?}", self.name()));
        Ok(())
    }

    fn start(&mut self) -> Result<(), CommandError> {
        self.start_at = Instant::now() + RETRY_AFTER;
        let log_path = self.log_path();
        let log = File::options().create(true).append(true).open(&log_path);
        let log = log.map_err(CommandError::context(log_path.display()))?;
        let program = std::env::current_exe().map_err(CommandError::context("finding this program"))?;
        // After a reinstall, only the kernel still has this program.
        let mut command = Command::new(if program.exists() { program.as_path() } else { Path::new("/proc/self/exe") });
        command.arg0("plimsoll");
        command
            .args([if self.is_engine { "sqlite" } else { "node" }, "--with-parent", "--config"])
            .arg(&self.config_path);
        // Ctrl-C reaches only this process, which then stops the nodes.
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).process_group(0);
        self.child = Some(command.spawn().map_err(CommandError::context("starting a node"))?);
        Ok(())
    }

    fn log_path(&self) -> PathBuf {
        self.config_path.with_extension(if self.is_engine { "sqlite.log" } else { "log" })
    }

    fn name(&self) -> String {
        format!("{}node {}", if self.is_engine { "the engine of " } else { "" }, self.config.node)
    }

    fn failure(&self) -> CommandError {
        let log = fs::read_to_string(self.log_path()).unwrap_or_default();
        let last = log.lines().next_back().unwrap_or("nothing");
        CommandError(format!("{} has failed. {} ends with: {last}", self.name(), self.log_path().display()))
    }
}
