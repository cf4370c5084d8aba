//! [`Layout`]: the files of a new cluster, with a folder for each node, for clients and for the operator.
//!
//! ```text
//! node1/       node.toml, ca.pem, node1.pem, node1.key
//! client/      client.toml, ca.pem, client.pem, client.key
//! operator/    operator.toml, ca.pem, operator.pem, operator.key
//! authority/   ca.key, and all certificates for `plimsoll cert`
//! ```

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use plimsoll::address::Address;
use plimsoll::local::program::CommandError;
use plimsoll::node::Config;
use plimsoll::node::authority::Authority;
use plimsoll::security::Credentials;
use toml::Value;

use crate::cert::{CLIENTS, role_line};

/// Shards for `append`, `kv`, state machines and engines.
const OWN_SHARDS: u32 = 8;

/// Shards of a cluster for an engine. Bundles use only shard 0, however many streams the engine has.
const ENGINE_SHARDS: u32 = 1;

/// An `engine.socket` in each node's folder.
pub(crate) const SOCKET_IN_FOLDER: &str = "engine.socket";

/// The longest path of a Unix socket.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Shards that the Kafka gateway reserves: one for its catalog, and one for each partition.
const KAFKA_SHARDS: u32 = 24;

/// The settings of a new cluster.
pub(crate) struct Layout {
    pub(crate) cluster: String,
    pub(crate) nodes: Vec<NodeAddresses>,
    /// The nodes' data directory. A relative path starts at each node's folder.
    pub(crate) data_dir: String,
    pub(crate) has_tls: bool,
    pub(crate) has_kafka: bool,
    /// The nodes' `engine.socket`, if the cluster is for an engine. A relative path starts at each node's folder.
    pub(crate) engine_socket: Option<String>,
    /// Whether all nodes run on this machine, at a loopback address.
    pub(crate) is_local: bool,
}

pub(crate) struct NodeAddresses {
    pub(crate) peer: Address,
    pub(crate) client: Address,
    pub(crate) admin_port: u16,
    pub(crate) kafka_port: u16,
}

/// Returns the configuration file of a node.
pub(crate) fn node_file(directory: &Path, id: u32) -> PathBuf {
    directory.join(format!("node{id}/node.toml"))
}

/// Says how an engine attaches to the node of the configuration `FILE`.
pub(crate) const HOW_TO_ATTACH: &str = "  \
    Rust: Takeover::new(Config::load(FILE)?.takeover_options()?)\n  \
    C++:  plimsoll::Takeover(FILE)";

impl Layout {
    /// Writes all files to `directory`, which is new or empty. Leaves none after an error.
    pub(crate) fn write(&self, directory: &Path) -> Result<(), CommandError> {
        if fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(CommandError(format!(
                "{} is not empty; give a new or an empty directory",
                directory.display()
            )));
        }
        self.check_socket(directory)?;
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
        created.map_err(CommandError::context(directory.display()))?;
        self.write_folders(directory).inspect_err(|_| {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                let _ = fs::remove_dir_all(entry.path());
            }
        })
    }

    fn check_socket(&self, directory: &Path) -> Result<(), CommandError> {
        let Some(socket) = &self.engine_socket else { return Ok(()) };
        let longest = node_file(directory, self.nodes.len() as u32).with_file_name(socket);
        let longest = std::path::absolute(longest).map_err(CommandError::context(directory.display()))?;
        let len_bytes = longest.as_os_str().len();
        if len_bytes > SOCKET_PATH_BYTES_MAX {
            return Err(CommandError(format!(
                "the socket {} would have {len_bytes} bytes, but at most {SOCKET_PATH_BYTES_MAX} are allowed; give a \
                 shorter directory",
                longest.display()
            )));
        }
        Ok(())
    }

    fn write_folders(&self, directory: &Path) -> Result<(), CommandError> {
        let authority = self.has_tls.then(|| Authority::open(&directory.join("authority"), &self.cluster));
        let authority = authority.transpose().map_err(CommandError::new)?;
        for (id, node) in (1..).zip(&self.nodes) {
            let path = node_file(directory, id);
            let mut text = self.node_text(id, node);
            let mut files = None;
            if let Some(authority) = &authority {
                let (holder, host) = (format!("node{id}"), node.client.host().to_string());
                files = Some(authority.issue_for_node(&holder, Some(host)).map_err(CommandError::new)?);
                text += &security_section(&holder, authority);
                text += &self.roles_section(authority);
            }
            Config::from_toml(&text).map_err(CommandError::new)?;
            // A relative socket is valid only in a file.
            text.extend(self.engine_socket.as_deref().map(engine_section));
            write_with_credentials(&path, &text, files)?;
        }
        for (holder, role) in CLIENTS {
            let mut text = self.client_text();
            let mut files = None;
            if let Some(authority) = &authority {
                files = Some(authority.issue_for_client(holder).map_err(CommandError::new)?);
                let _ = writeln!(
                    text,
                    "{}# The nodes give this certificate the role \"{role}\".",
                    security_section(holder, authority)
                );
            }
            write_with_credentials(&directory.join(format!("{holder}/{holder}.toml")), &text, files)?;
        }
        Ok(())
    }

    fn node_text(&self, id: u32, own: &NodeAddresses) -> String {
        let [cluster, data_dir] = [&self.cluster, &self.data_dir].map(|text| Value::from(text.as_str()));
        let own_shards = if self.engine_socket.is_some() { ENGINE_SHARDS } else { OWN_SHARDS };
        let shards = own_shards + if self.has_kafka { KAFKA_SHARDS } else { 0 };
        let mut text = format!(
            "# Node {id}. docs/configuration.md explains every key. Relative paths start at this file's folder.\n\
             cluster = {cluster}\nnode = {id}\ndata_dir = {data_dir}\n\
             # Threads with a log each, and separate Raft logs. Both numbers are fixed at the first start.\n\
             lanes = 1\nshards = {shards}\n\n\
             # All nodes. Lane i uses each port + i."
        );
        for (id, node) in (1..).zip(&self.nodes) {
            let _ = write!(text, "\n[[member]]\nid = {id}\npeer = \"{}\"\nclient = \"{}\"\n", node.peer, node.client);
            if self.has_kafka {
                let _ = writeln!(text, "kafka = \"{}\"", node.client.with_port(node.kafka_port));
            }
        }
        let any_ip = if own.client.socket_addr().is_some_and(|address| address.is_ipv6()) { "[::]" } else { "0.0.0.0" };
        let ip = if self.is_local { "127.0.0.1" } else { any_ip };
        text += if self.is_local { LOCAL_SECTIONS } else { RACK_SECTIONS };
        let _ = write!(text, "\n# The page, /metrics and /health.\n[admin]\nlisten = \"{ip}:{}\"\n", own.admin_port);
        if self.has_tls {
            let access = if self.is_local { "plain" } else { "certificate" };
            let _ = writeln!(
                text,
                "# \"certificate\": HTTPS with a client certificate. \"tls\": HTTPS for everybody. \"plain\": HTTP.\n\
                 access = \"{access}\""
            );
        }
        if self.has_kafka {
            let _ = write!(
                text,
                "\n# The last shards belong to Kafka clients: one for the catalog, and one for each partition.\n\
                 [kafka]\nlisten = \"{ip}:{}\"\nshards = {KAFKA_SHARDS}\ntopics.events = {{ partitions = 3 }}\n",
                own.kafka_port
            );
        }
        text
    }

    fn roles_section(&self, authority: &Authority) -> String {
        let nodes = (1..=self.nodes.len()).map(|id| (format!("node{id}"), "node"));
        let mut text =
            "\n# What the holder of each certificate may do. `plimsoll reload` loads changes.\n[security.roles]\n"
                .to_owned();
        for (holder, role) in nodes.chain(CLIENTS.map(|(holder, role)| (holder.to_owned(), role))) {
            let _ = writeln!(text, "{}", role_line(authority.name_of(&holder), role));
        }
        text
    }

    fn client_text(&self) -> String {
        let members: Vec<String> =
            (1..).zip(&self.nodes).map(|(id, node)| format!("\"{id}={}\"", node.client)).collect();
        format!(
            "# For commands and programs: give this file as --config or in PLIMSOLL_CONFIG.\ncluster = {}\nmembers = [{}]\n",
            Value::from(self.cluster.as_str()),
            members.join(", ")
        )
    }
}

const LOCAL_SECTIONS: &str = "
# The log grows up to this size. It then drops only what clients have released or a checkpoint covers.
[log]
capacity_mib = 1024
segment_mib = 16
preallocate = false

# The nodes share this machine's cores.
[cpu]
shared = true

[memory]
buffer_mib = 32
";

const RACK_SECTIONS: &str = "
# The size of each lane's log. A full log drops only what clients have released or a checkpoint covers.
[log]
capacity_mib = 4096

# For the lowest latency, give each lane an isolated core: see tuning.md.
[cpu]
#cores = [2]
#busy_poll = true
";

fn engine_section(socket: &str) -> String {
    format!(
        "\n# For a transaction engine: see docs/engines.md. `streams` and `bundles` are fixed at the first start.\n\
         [engine]\nstreams = true\n\
         # The transactions of all streams share the entries of shard 0. The engine chooses the number of streams.\n\
         bundles = true\n\
         # An engine in another process attaches here. The directory must exist.\nsocket = {}\n",
        Value::from(socket)
    )
}

fn security_section(holder: &str, authority: &Authority) -> String {
    format!(
        "\n[security]\nca = [\"ca.pem\"]\ncertificate = \"{holder}.pem\"\nkey = \"{holder}.key\"\n\
         # Only the certificates of this cluster's nodes have this name.\nnode_name = {}\n",
        Value::from(authority.node_name())
    )
}

/// Writes a configuration, and copies the files of its certificate beside it.
fn write_with_credentials(path: &Path, text: &str, credentials: Option<Credentials>) -> Result<(), CommandError> {
    let folder = path.parent().expect("each configuration lies in a folder");
    fs::create_dir_all(folder).map_err(CommandError::context(folder.display()))?;
    if let Some(Credentials { authorities, certificate, key }) = credentials {
        for file in authorities.into_iter().chain([certificate, key]) {
            let copy = folder.join(file.file_name().expect("each certificate is a file"));
            fs::copy(&file, &copy).map_err(CommandError::context(copy.display()))?;
        }
    }
    fs::write(path, text).map_err(CommandError::context(path.display()))
}
