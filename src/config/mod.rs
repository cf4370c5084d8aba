//! A node's configuration, from a TOML file or built in code. It is checked before the node changes anything.
//!
//! The rest of this page is `docs/configuration.md`. A test compares it with the keys that a file may have.
#![cfg_attr(doc, doc = include_str!("../../docs/configuration.md"))]

mod admin;
mod client;
mod compatible;
mod cpu;
mod data_dir;
pub mod dpdk;
mod engine;
mod kafka;
mod links;
mod log;
pub mod mako;
mod memory;
mod rdma;
pub(crate) mod reader;
mod removed;
#[cfg(test)]
mod saved_tests;
mod security;
#[cfg(test)]
mod tests;

use core::fmt;
use core::ops::RangeInclusive;
use core::time::Duration;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize, Serializer};

use crate::address::{Address, Host};
use crate::client::ClientOptions;
use crate::limits::{LANES_MAX, NODE_ID_MAX, SHARDS_MAX, VOTERS_MAX};
use crate::os::text_file::{read_text, resolve_path};
use crate::types::{ClusterId, LaneId, NodeId, ShardId};

pub use self::admin::{AdminAccess, AdminConfig};
pub use self::client::load_client;
pub use self::compatible::CompatibleRelease;
pub use self::cpu::{CpuConfig, Spin};
pub use self::engine::EngineConfig;
pub use self::kafka::{KafkaConfig, TopicConfig};
pub use self::links::{LinkKind, TcpConfig, UdpConfig};
pub use self::log::{DevicePaths, LogConfig, Reclaim};
pub use self::memory::MemoryConfig;
pub use self::rdma::RdmaConfig;
pub use self::security::{RoleConfig, SecurityConfig};

const MIB: u64 = 1 << 20;

/// Configuration of a node. Created by [`Config::load`], or in code by [`Config::new`] and the public fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The cluster's name, or its id as 16 hex digits. See [`Config::cluster_id`].
    pub cluster: String,
    /// This node's id.
    pub node: u32,
    /// The number of lanes on every node of the cluster.
    #[serde(default = "one")]
    pub lanes: u16,
    /// The number of shards in the cluster.
    #[serde(default = "one")]
    pub shards: u32,
    /// The directory with this node's identity and logs. A relative path set in code starts at the working directory.
    pub data_dir: PathBuf,
    /// The links to peers, the preferred one first. Each peer is reached over the first link that works.
    #[serde(default = "tcp_alone", rename = "link")]
    pub links: Vec<LinkKind>,
    /// Has no effect: a node with an empty data directory always joins. Release 0.1.3 needs it for that.
    #[serde(default, skip_serializing_if = "is_default")]
    pub join: bool,
    /// All nodes, this one included. They are the first members of a new cluster. Later, `plimsoll members` changes the
    /// voters, and this list only says where each node is.
    #[serde(default, rename = "member")]
    pub members: Vec<Member>,
    /// The timeouts of the protocol.
    #[serde(default)]
    pub raft: RaftConfig,
    /// The log of each lane.
    #[serde(default)]
    pub log: LogConfig,
    /// The cores of the lanes, and their behaviour when idle.
    #[serde(default)]
    pub cpu: CpuConfig,
    /// The services for transaction engines.
    #[serde(default)]
    pub engine: EngineConfig,
    /// The TCP link.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tcp: TcpConfig,
    /// The UDP link.
    #[serde(default)]
    pub udp: UdpConfig,
    /// The RDMA link.
    #[serde(default)]
    pub rdma: RdmaConfig,
    /// The memory of each lane.
    #[serde(default)]
    pub memory: MemoryConfig,
    /// Keys and paths in the file that are outdated, each with its replacement.
    #[serde(skip)]
    pub warnings: Vec<String>,
    /// The HTTP server for metrics and health.
    #[serde(default, skip_serializing_if = "is_default")]
    pub admin: AdminConfig,
    /// The gateway for Kafka clients.
    #[serde(default, skip_serializing_if = "is_default")]
    pub kafka: KafkaConfig,
    /// The identity of the node, and the roles of others.
    #[serde(default, skip_serializing_if = "is_default")]
    pub security: SecurityConfig,
    /// The ports for DPDK.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dpdk: dpdk::DpdkConfig,
}

/// A node of the cluster, as all nodes and clients know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The node's id: 1 to 64.
    pub id: u32,
    /// The address of its lane 0 for peers. Lane i uses port + i.
    pub peer: Address,
    /// The address of its lane 0 for clients. Lane i uses port + i. On the node itself, a DNS name must resolve to an
    /// address of that machine.
    pub client: Address,
    /// The address at which Kafka clients reach it. `None`: the host of `client`, with the port of `kafka.listen`.
    pub kafka: Option<Address>,
    /// The node's role in a new cluster.
    #[serde(default, skip_serializing_if = "MemberRole::is_voter")]
    pub role: MemberRole,
}

/// A node's role when the cluster is created. Afterwards, `plimsoll members` changes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberRole {
    /// The node votes.
    #[default]
    Voter,
    /// The node holds a copy without a vote.
    Learner,
}

impl MemberRole {
    fn is_voter(&self) -> bool {
        *self == MemberRole::Voter
    }
}

/// The timeouts of the protocol, equal on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftConfig {
    /// A follower calls an election after a random time between this and twice this without a leader.
    pub election_timeout_ms: u32,
    /// Time between two heartbeats of an idle leader.
    pub heartbeat_ms: u32,
    /// Whether a node that was away gets back the shards that it led. Not with [`EngineConfig::streams`].
    /// Left out if true, which versions before this key can read.
    #[serde(skip_serializing_if = "Clone::clone")]
    pub balance_leaders: bool,
    /// A follower calls an election after exactly this time without its leader, however busy the machine is. At least
    /// one and a half heartbeats. `None`: the election timeout decides.
    pub suspect_after_ms: Option<u32>,
}

/// The reason why a configuration is rejected, as one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The file, unless the configuration was built in code.
    pub file: Option<PathBuf>,
    /// The invalid key, as in `log.segment_mib`. Empty if the whole file is meant.
    pub key: String,
    /// The error, the allowed values and advice.
    pub message: String,
}

impl Config {
    /// Creates a configuration with default values.
    pub fn new(cluster: &str, node: NodeId, data_dir: impl Into<PathBuf>, members: Vec<Member>) -> Config {
        Config {
            cluster: cluster.to_owned(),
            node: node.0,
            lanes: 1,
            shards: 1,
            data_dir: data_dir.into(),
            links: tcp_alone(),
            members,
            raft: RaftConfig::default(),
            log: LogConfig::default(),
            cpu: CpuConfig::default(),
            engine: EngineConfig::default(),
            tcp: TcpConfig::default(),
            udp: UdpConfig::default(),
            rdma: RdmaConfig::default(),
            memory: MemoryConfig::default(),
            join: false,
            warnings: Vec::new(),
            admin: AdminConfig::default(),
            kafka: KafkaConfig::default(),
            security: SecurityConfig::default(),
            dpdk: dpdk::DpdkConfig::default(),
        }
    }

    /// Reads a file and runs [`Config::check_values`], which does not depend on this machine: clients can use a node's
    /// file.
    ///
    /// Relative paths (`data_dir`, `log.device`, `engine.socket`) start at the file's directory, so a node finds its
    /// data from any working directory. Fails if the file cannot be read, or a value is invalid.
    pub fn load(path: &Path) -> Result<Config, ConfigError> {
        let (directory, text) = read(path)?;
        Config::from_toml_in(&directory, &text).map_err(in_file(path))
    }

    /// Reads a configuration from text. Relative paths stay relative. Fails if a value is invalid.
    pub fn from_toml(text: &str) -> Result<Config, ConfigError> {
        Config::from_toml_in(Path::new(""), text)
    }

    fn parse(text: &str) -> Result<Config, String> {
        let mut table = reader::toml::parse(text)?;
        if table.get_ref().contains_key("members") && !table.get_ref().contains_key("node") {
            return Err("is the file of a client; give the file of a node".to_owned());
        }
        let warnings = removed::take_removed_keys(table.get_mut());
        Ok(Config { warnings, ..reader::toml::convert(text, table)? })
    }

    fn from_toml_in(directory: &Path, text: &str) -> Result<Config, ConfigError> {
        let mut config = Config::parse(text).map_err(|what| invalid("", what))?;
        config.warnings.extend(config.memory.migrate());
        if let (true, Ok(working_directory)) = (directory.is_absolute() && !config.join, std::env::current_dir()) {
            let owner = data_dir::DirectoryOwner { cluster: config.cluster_id().0, node: config.node };
            let warning = data_dir::keep_legacy_data_dir(&mut config.data_dir, owner, directory, &working_directory);
            config.warnings.extend(warning);
        }
        let paths = config.log.device.0.iter_mut().chain(&mut config.engine.socket).chain(config.security.paths());
        let paths = paths.chain(config.kafka.users.values_mut());
        // An empty path is an error, not the directory itself.
        for path in paths.chain([&mut config.data_dir]).filter(|path| !path.as_os_str().is_empty()) {
            *path = resolve_path(directory, path).map_err(|what| invalid("a path", what))?;
        }
        config.check_values()?;
        Ok(config)
    }

    /// Returns the configuration as the text of a file. Fails if a path is not UTF-8: no TOML file can name it.
    pub fn to_toml(&self) -> Result<String, ConfigError> {
        toml::to_string(self).map_err(|error| {
            let data_dir = self.data_dir.display();
            invalid("", format!("cannot be written as TOML (data_dir is {data_dir}): {error}; use paths in UTF-8"))
        })
    }

    /// Runs [`Config::check_values`] and checks that this machine has the configured cores and memory. A node calls
    /// this before it changes anything. Fails if a value is invalid here.
    pub fn check(&self) -> Result<(), ConfigError> {
        self.check_values()?;
        self.cpu.check_available()?;
        self.engine.uids()?;
        self.kafka.check_users(&self.security)?;
        self.check_memory(rustix::system::sysinfo().totalram)
    }

    /// Lanes reserve all memory at start. The system would kill a node that reserves more than there is.
    fn check_memory(&self, machine_bytes: u64) -> Result<(), ConfigError> {
        let required_bytes = self.memory.bytes() as u64 * u64::from(self.lanes);
        if machine_bytes > 0 && required_bytes > machine_bytes {
            let what = format!(
                "is {}, which is {} MiB for {} lanes; this machine has {} MiB; lower it",
                self.memory.buffer_mib,
                required_bytes / MIB,
                self.lanes,
                machine_bytes / MIB
            );
            return Err(invalid("memory.buffer_mib", what));
        }
        Ok(())
    }

    /// Checks that all values are in their ranges and fit together. Fails if one is not.
    pub fn check_values(&self) -> Result<(), ConfigError> {
        self.check_identity()?;
        self.check_members()?;
        self.check_ports()?;
        self.check_times_and_sizes()?;
        links::check(&self.links)?;
        self.tcp.check()?;
        self.udp.check()?;
        self.cpu.check(self.lanes)?;
        self.engine.check()?;
        self.rdma.check()?;
        self.admin.listen.map_or(Ok(()), |listen| self.check_listener("admin.listen", listen))?;
        self.kafka.check(self)?;
        self.security.check(self)?;
        self.dpdk.check(self)
    }

    fn check_identity(&self) -> Result<(), ConfigError> {
        if self.cluster.is_empty() || self.cluster.len() > 128 {
            return Err(invalid("cluster", "is empty or longer than 128 bytes; give the cluster a name"));
        }
        check_range("lanes", self.lanes.into(), 1..=LANES_MAX.into())?;
        check_range("shards", self.shards.into(), 1..=SHARDS_MAX.into())?;
        if self.shards < u32::from(self.lanes) {
            let what = format!(
                "is {}, more than the {} shards: a lane without a shard does nothing; lower lanes or raise shards",
                self.lanes, self.shards
            );
            return Err(invalid("lanes", what));
        }
        if self.data_dir.as_os_str().is_empty() {
            return Err(invalid("data_dir", "is empty; set a directory that only this node uses"));
        }
        Ok(())
    }

    fn check_members(&self) -> Result<(), ConfigError> {
        check_range("member (their number)", self.members.len() as u64, 1..=VOTERS_MAX as u64)?;
        for (at, member) in self.members.iter().enumerate() {
            check_range("member.id", member.id.into(), 1..=NODE_ID_MAX.into())?;
            if self.members[..at].iter().any(|earlier| earlier.id == member.id) {
                return Err(invalid("member.id", format!("{} is given twice; each node has its own", member.id)));
            }
        }
        if self.members_as(MemberRole::Voter).next().is_none() {
            return Err(invalid("member.role", "is learner for every node; one must vote"));
        }
        if self.own_member().is_none() {
            let what = format!(
                "is {}, which no [[member]] has; the members are {:?}",
                self.node,
                self.members.iter().map(|member| member.id).collect::<Vec<_>>()
            );
            return Err(invalid("node", what));
        }
        Ok(())
    }

    fn check_ports(&self) -> Result<(), ConfigError> {
        let mut taken: Vec<(&Host, RangeInclusive<u32>, String)> = Vec::new();
        for member in &self.members {
            for (address, name) in [(&member.peer, "peer"), (&member.client, "client")] {
                let key = format!("member {} {name}", member.id);
                let is_nowhere = matches!(address.host(), Host::Ip(ip) if ip.is_unspecified() || ip.is_multicast());
                if is_nowhere || address.port() == 0 {
                    let what = format!("{address} cannot be connected to; give the node's own address and a port");
                    return Err(invalid(&key, what));
                }
                let first = u32::from(address.port());
                let ports = first..=first + u32::from(self.lanes) - 1;
                if *ports.end() > u32::from(u16::MAX) {
                    let what = format!(
                        "{address}: lane i uses port + i, and the last of {} lanes would need port {}; choose a lower one",
                        self.lanes,
                        ports.end()
                    );
                    return Err(invalid(&key, what));
                }
                let clash = taken.iter().find(|(host, other, _)| {
                    *host == address.host() && other.start() <= ports.end() && ports.start() <= other.end()
                });
                if let Some((_, other, whose)) = clash {
                    let what = format!(
                        "{address}: its ports {} to {} (one per lane) overlap {} to {} of {whose}; move one of them",
                        ports.start(),
                        ports.end(),
                        other.start(),
                        other.end()
                    );
                    return Err(invalid(&key, what));
                }
                taken.push((address.host(), ports, key));
            }
        }
        Ok(())
    }

    /// Checks an address that this node listens on besides those of its lanes.
    fn check_listener(&self, key: &str, listen: SocketAddr) -> Result<(), ConfigError> {
        let rejected = |what: String| Err(invalid(key, what));
        if listen.ip().is_multicast() || listen.port() == 0 {
            return rejected(format!("{listen} cannot be listened on; give an address of this machine and a port"));
        }
        let Some(me) = self.own_member() else { return Ok(()) };
        for (address, name) in [(&me.peer, "peer"), (&me.client, "client")] {
            let first = u32::from(address.port());
            let ports = first..first + u32::from(self.lanes);
            let same_ip = *address.host() == Host::Ip(listen.ip()) || listen.ip().is_unspecified();
            if same_ip && ports.contains(&u32::from(listen.port())) {
                return rejected(format!(
                    "{listen} is among the ports {} to {} (one per lane) of this node's {name}; choose another",
                    ports.start,
                    ports.end - 1
                ));
            }
        }
        Ok(())
    }

    fn check_times_and_sizes(&self) -> Result<(), ConfigError> {
        let RaftConfig { election_timeout_ms, heartbeat_ms, .. } = self.raft;
        check_range("raft.election_timeout_ms", election_timeout_ms.into(), 10..=60_000)?;
        check_range("raft.heartbeat_ms", heartbeat_ms.into(), 1..=u64::from(election_timeout_ms / 3)).map_err(
            |error| {
                let rule = "that is at most a third of raft.election_timeout_ms";
                ConfigError { message: format!("{}; {rule} ({election_timeout_ms})", error.message), ..error }
            },
        )?;
        if let Some(suspect_after_ms) = self.raft.suspect_after_ms {
            let allowed = u64::from(3 * heartbeat_ms).div_ceil(2)..=election_timeout_ms.into();
            check_range("raft.suspect_after_ms", suspect_after_ms.into(), allowed).map_err(|error| {
                let rule = "that is from one and a half raft.heartbeat_ms to raft.election_timeout_ms";
                ConfigError { message: format!("{}; {rule}", error.message), ..error }
            })?;
        }
        self.log.check(self.lanes)?;
        self.memory.check()
    }

    /// Returns the id of the cluster. See [`cluster_id`].
    pub fn cluster_id(&self) -> ClusterId {
        cluster_id(&self.cluster)
    }

    /// Returns options for a client of this cluster.
    pub fn client_options(&self) -> ClientOptions {
        let members = self.members.iter().map(|member| (member.node_id(), member.client.clone())).collect();
        // While a cluster changes to sealed connections, some nodes may still accept only plain ones.
        let credentials = self.security.credentials().filter(|_| self.security.required);
        let node_name = self.security.node_name.clone();
        ClientOptions { lanes: self.lanes, credentials, node_name, ..ClientOptions::new(self.cluster_id(), members) }
    }

    /// Returns this node's id.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.node)
    }

    /// Returns the directory with the checkpoints of the engine.
    pub fn checkpoints(&self) -> PathBuf {
        self.data_dir.join("checkpoints")
    }

    /// Returns this node's entry in the list of members.
    pub fn own_member(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.id == self.node)
    }

    /// Returns the members with this role in a new cluster.
    pub fn members_as(&self, role: MemberRole) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter(move |member| member.role == role).map(Member::node_id)
    }

    /// Returns the shards of a lane, ascending.
    pub fn shards_of(&self, lane: LaneId) -> impl Iterator<Item = ShardId> + use<> {
        (u32::from(lane.0)..self.shards).step_by(self.lanes.into()).map(ShardId)
    }

    /// Returns the directory with a lane's segments, for a log in files.
    pub fn log_directory(&self, lane: LaneId) -> PathBuf {
        lane_directory(&self.data_dir, lane)
    }

    /// Returns the core to which a lane is pinned.
    pub fn core_of(&self, lane: LaneId) -> Option<usize> {
        let cores = &self.cpu.cores;
        if cores.is_empty() { None } else { Some(cores[usize::from(lane.0) % cores.len()]) }
    }
}

/// Returns the directory with a lane's segments in a data directory.
pub(crate) fn lane_directory(data_dir: &Path, lane: LaneId) -> PathBuf {
    data_dir.join(format!("lane-{:04}", lane.0))
}

/// Returns the id of a cluster. A name of 16 hex digits is the id itself. Others are hashed with 64-bit FNV-1a.
pub fn cluster_id(name: &str) -> ClusterId {
    ClusterId::from_name(name)
}

impl Member {
    /// Returns the node's id.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.id)
    }

    /// Returns the address of a lane for peers.
    pub fn peer_of(&self, lane: LaneId) -> Address {
        self.peer.for_lane(lane)
    }

    /// Returns the address of a lane for clients.
    pub fn client_of(&self, lane: LaneId) -> Address {
        self.client.for_lane(lane)
    }
}

impl RaftConfig {
    /// Returns [`RaftConfig::election_timeout_ms`] as a duration.
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.election_timeout_ms.into())
    }

    /// Returns [`RaftConfig::heartbeat_ms`] as a duration.
    pub fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms.into())
    }

    /// Returns [`RaftConfig::suspect_after_ms`] as a duration.
    pub fn suspect_after(&self) -> Option<Duration> {
        self.suspect_after_ms.map(|millis| Duration::from_millis(millis.into()))
    }
}

impl Default for RaftConfig {
    fn default() -> RaftConfig {
        RaftConfig { election_timeout_ms: 150, heartbeat_ms: 30, balance_leaders: true, suspect_after_ms: None }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "configuration")?;
        if let Some(file) = &self.file {
            write!(f, " {}", file.display())?;
        }
        write!(f, ": ")?;
        if !self.key.is_empty() {
            write!(f, "{} ", self.key)?;
        }
        write!(f, "{}", self.message)
    }
}

impl std::error::Error for ConfigError {}

/// Returns the absolute directory and the text of a file.
fn read(path: &Path) -> Result<(PathBuf, String), ConfigError> {
    let text = read_text(path).map_err(|what| invalid("", what)).map_err(in_file(path))?;
    let absolute = std::path::absolute(path).map_err(|error| invalid("", format!("has no absolute path: {error}")));
    Ok((absolute.map_err(in_file(path))?.parent().unwrap_or(path).to_owned(), text))
}

/// Adds the file to an error.
fn in_file(path: &Path) -> impl Fn(ConfigError) -> ConfigError {
    |error| ConfigError { file: Some(path.to_owned()), ..error }
}

/// Parses TOML. An error is one line.
pub(crate) fn parse<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|error| describe(text, &error))
}

/// Returns an error in `text` as one line.
fn describe(text: &str, error: &toml::de::Error) -> String {
    let line = error.span().map(|span| 1 + text[..span.start].matches('\n').count());
    let place = line.map(|line| format!("line {line}: ")).unwrap_or_default();
    format!("{place}{}", error.message().replace('\n', "; "))
}

fn tcp_alone() -> Vec<LinkKind> {
    vec![LinkKind::Tcp]
}

fn one<T: From<u8>>() -> T {
    T::from(1)
}

pub(crate) fn invalid(key: &str, message: impl Into<String>) -> ConfigError {
    ConfigError { file: None, key: key.to_owned(), message: message.into() }
}

fn check_range(key: &str, found: u64, allowed: RangeInclusive<u64>) -> Result<(), ConfigError> {
    if allowed.contains(&found) {
        return Ok(());
    }
    Err(invalid(key, format!("is {found}; allowed is {} to {}", allowed.start(), allowed.end())))
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn as_text<S: Serializer>(value: &impl fmt::Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}
