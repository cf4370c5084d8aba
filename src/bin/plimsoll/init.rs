//! `plimsoll config init`: writes the configurations and certificates of a new cluster.

use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};

use clap::Args;
use plimsoll::address::Address;
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::os::shell::shell_word;

use crate::layout::{HOW_TO_ATTACH, Layout, NodeAddresses, SOCKET_IN_FOLDER};

const DATA_DIR: &str = "/var/lib/plimsoll";

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// DNS name or IP address of each node's machine. Three nodes survive one failure
    #[arg(value_name = "HOST", required = true, num_args = 1..=15)]
    hosts: Vec<String>,
    /// Name of the cluster
    #[arg(long, value_name = "NAME", default_value = "plimsoll")]
    cluster: String,
    /// New or empty directory for the files [default: the cluster's name]
    #[arg(short, long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// Data directory on each machine; a relative path starts at the node's folder [default: /var/lib/plimsoll]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Add a gateway for Kafka clients
    #[arg(long)]
    kafka: bool,
    /// Make the cluster for a transaction engine: with bundles, and a socket at which the engine attaches
    #[arg(long)]
    engine: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let mut nodes: Vec<NodeAddresses> = Vec::new();
    let mut shares_host = false;
    for host in &arguments.hosts {
        let address = parse_host(host)?;
        // Nodes on one machine need ports of their own. At loopback addresses, all nodes are on one machine.
        let shift = nodes.iter().filter(|node| is_same_machine(&node.peer, &address)).count() as u16;
        shares_host |= shift > 0;
        nodes.push(NodeAddresses {
            peer: address.with_port(7100 + 200 * shift),
            client: address.with_port(7200 + 200 * shift),
            admin_port: 9464 + shift,
            kafka_port: 9092 + shift,
        });
    }
    let data_dir = arguments.data_dir.clone().unwrap_or_else(|| if shares_host { "data" } else { DATA_DIR }.to_owned());
    if shares_host && data_dir.starts_with(['/', '~']) {
        return Err(CommandError(format!("nodes on one machine cannot share {data_dir}; give a relative --data-dir")));
    }
    let cluster = arguments.cluster.clone();
    if cluster.trim() != cluster {
        return Err(CommandError(format!("--cluster is {cluster:?}; remove the spaces around the name")));
    }
    let directory = match &arguments.output {
        Some(directory) => directory.clone(),
        None if cluster.contains('/') || cluster.starts_with('.') => {
            return Err(CommandError(format!("{cluster:?} is no name for a directory; give one with -o")));
        }
        None => PathBuf::from(&cluster),
    };
    let engine_socket = arguments.engine.then(|| socket_for(&data_dir));
    let layout =
        Layout { cluster, nodes, data_dir, has_tls: true, has_kafka: arguments.kafka, engine_socket, is_local: false };
    layout.write(&directory)?;
    for (id, host) in (1..).zip(&arguments.hosts) {
        print_line(&format!("{}: for {host}", shell_word(directory.join(format!("node{id}")))));
    }
    let [client, operator, authority] =
        ["client", "operator", "authority"].map(|folder| shell_word(directory.join(folder)));
    let (empty, instead) = match arguments.engine {
        true => (" --empty", " (`plimsoll import` keeps an existing database instead)"),
        false => ("", ""),
    };
    print_line(&format!(
        "{client}: client.toml appends and reads. For users and programs\n\
         {operator}: operator.toml changes members. Keep it from the clients\n\
         {authority}: signs and renews certificates with `plimsoll cert`. Keep it off the nodes\n\n\
         On each machine, copy the files of its folder to /etc/plimsoll, and run:\n  \
         chown -R plimsoll /etc/plimsoll\n\
         On one machine only, create the cluster{instead}:\n  \
         runuser -u plimsoll -- plimsoll create{empty} --config /etc/plimsoll/node.toml\n\
         Start the node on each machine:\n  systemctl enable --now plimsoll\n\
         Without systemd, run these in the folders instead, the first in one folder only:\n  \
         plimsoll create{empty} --config node.toml\n  plimsoll node --config node.toml\n\
         Then, on any machine:\n  plimsoll status --config {client}/client.toml"
    ));
    if let Some(socket) = &layout.engine_socket {
        print_engine_steps(Path::new(socket));
    }
    Ok(CommandResult::Passed)
}

/// Returns the `engine.socket` for a data directory. Each unit of the package creates a directory below `/run`.
fn socket_for(data_dir: &str) -> String {
    match data_dir.strip_prefix(DATA_DIR).and_then(|rest| rest.split('/').next()) {
        Some(instance) if instance.starts_with('@') => format!("/run/plimsoll{instance}/engine"),
        _ if data_dir.starts_with('/') => "/run/plimsoll/engine".to_owned(),
        _ => SOCKET_IN_FOLDER.to_owned(),
    }
}

fn print_engine_steps(socket: &Path) {
    print_line(&format!("\nAn engine attaches to its node with that node's node.toml as FILE:\n{HOW_TO_ATTACH}"));
    if let Some(directory) = socket.parent().filter(|directory| directory.is_absolute()) {
        print_line(&format!(
            "The package's unit plimsoll-engine runs it: see docs/install.md. Without systemd, create {} for the \
             node's user.",
            shell_word(directory)
        ));
    }
}

fn parse_host(host: &str) -> Result<Address, CommandError> {
    let text = if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]:1") } else { format!("{host}:1") };
    text.parse()
        .map_err(|_| CommandError(format!("{host:?} is no host; give a DNS name or an IP address, without a port")))
}

fn is_same_machine(one: &Address, other: &Address) -> bool {
    one.host() == other.host() || is_loopback(one) && is_loopback(other)
}

fn is_loopback(address: &Address) -> bool {
    address.dns_name() == Some("localhost") || address.socket_addr().is_some_and(|address| address.ip().is_loopback())
}
