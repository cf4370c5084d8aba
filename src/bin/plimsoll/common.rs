//! The cluster that a command connects to, and error output.

use std::fs::File;
use std::io::{ErrorKind, IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use plimsoll::client::{Client, ClientOptions};
use plimsoll::config::{Config, load_client};
use plimsoll::local::program::{CommandError, parse_seconds};
use plimsoll::node::authority::time_left;
use plimsoll::security::{Credentials, EXPIRY_NOTICE};
use plimsoll::types::printable;

use crate::places;

/// The heading of these options in the help, after the command's own options.
const CLUSTER: &str = "Cluster";

#[derive(Args, Clone, Debug)]
pub(crate) struct ClusterArgs {
    /// Configuration of a client, or of any node [default: $PLIMSOLL_CONFIG, ~/.config/plimsoll/client.toml,
    /// /etc/plimsoll/node.toml, or the cluster of `plimsoll local`]
    #[arg(help_heading = CLUSTER, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Client addresses of one or more nodes, instead of --config: db1:7200,… or 1=db1:7200,…
    #[arg(help_heading = CLUSTER, long, value_name = "[ID=]ADDRESS,…", value_delimiter = ',', conflicts_with = "config", requires = "cluster")]
    members: Vec<String>,
    /// Name of the cluster, or its id as 16 hex digits; needed with --members
    #[arg(help_heading = CLUSTER, long, value_name = "NAME")]
    cluster: Option<String>,
    /// Directory with ca.pem and the client's certificate, for a cluster with [security]; --config names a node's own
    #[arg(help_heading = CLUSTER, long, value_name = "DIRECTORY", requires = "client")]
    certificates: Option<PathBuf>,
    /// Name of the client's certificate there, as given to `plimsoll cert`
    #[arg(help_heading = CLUSTER, long, value_name = "NAME", requires = "certificates")]
    client: Option<String>,
    /// Accept only servers with this name in their certificate as nodes [default: security.node_name of the file]
    #[arg(help_heading = CLUSTER, long, value_name = "NAME")]
    node_name: Option<String>,
    /// Deadline of a request in seconds, or with a unit as in 500ms; less than a day
    #[arg(help_heading = CLUSTER, long, value_name = "SECONDS", default_value_t = 5.0, value_parser = parse_seconds)]
    timeout: f64,
}

impl ClusterArgs {
    pub(crate) fn options(&self) -> Result<ClientOptions, CommandError> {
        Ok(self.undiscovered_options()?.discover()?)
    }

    /// Returns the options without asking any node. The ids of members may be unknown.
    pub(crate) fn undiscovered_options(&self) -> Result<ClientOptions, CommandError> {
        let mut options = match &self.cluster {
            Some(name) if !self.members.is_empty() => {
                ClientOptions::for_cluster(name, &self.members).map_err(CommandError::context("--members"))?
            }
            Some(_) if self.config.is_none() => {
                return Err(CommandError("--cluster needs --members; add it".to_owned()));
            }
            _ => load_client(&places::client_file(self.config.as_deref())?).map_err(CommandError::new)?,
        };
        if let (Some(directory), Some(client)) = (&self.certificates, &self.client) {
            options.credentials = Some(Credentials {
                authorities: vec![directory.join("ca.pem")],
                certificate: directory.join(format!("{client}.pem")),
                key: directory.join(format!("{client}.key")),
            });
        }
        options.deadline = Duration::try_from_secs_f64(self.timeout)
            .ok()
            .filter(|timeout| !timeout.is_zero() && timeout.as_secs() < 86_400)
            .ok_or_else(|| {
                CommandError(format!("--timeout {}: give more than 0 and less than 86400 seconds", self.timeout))
            })?;
        options.node_name = self.node_name.clone().or(options.node_name);
        if let Some(credentials) = &options.credentials {
            self.check_credentials(credentials)?;
        }
        Ok(options)
    }

    /// Warns of an expiry. Fails for a node's key that this user cannot read, and must not be advised to open.
    fn check_credentials(&self, credentials: &Credentials) -> Result<(), CommandError> {
        let is_denied = File::open(&credentials.key).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
        let is_of_node = || places::client_file(self.config.as_deref()).is_ok_and(|path| Config::load(&path).is_ok());
        if is_denied && self.certificates.is_none() && is_of_node() {
            return Err(CommandError(format!(
                "{} is the node's own key, which has every right and must stay closed; give a client's file with \
                 --config, or run this as root",
                credentials.key.display()
            )));
        }
        if let Some(left) = time_left(credentials).filter(|left| !left.is_zero() && *left < EXPIRY_NOTICE) {
            let (path, days) = (credentials.certificate.display(), left.as_secs() / 86_400);
            print_error(&format!(
                "warning: {path} or its authority expires in {days} days; renew it with `plimsoll cert`"
            ));
        }
        Ok(())
    }

    /// Returns options that also know these nodes, if the cluster has gained them since the client's file was written.
    pub(crate) fn options_with(&self, nodes: &[u32]) -> Result<ClientOptions, CommandError> {
        let options = self.options()?;
        let is_complete = nodes.iter().all(|node| options.members.iter().any(|(known, _)| known.0 == *node));
        Ok(if is_complete { options } else { options.with_reported_members()? })
    }

    pub(crate) fn connect(&self) -> Result<(Client, ClientOptions), CommandError> {
        let options = self.options()?;
        Ok((Client::connect(options.clone())?, options))
    }
}

/// Prints one line to standard error.
pub(crate) fn print_error(what: &str) {
    // Indented lines continue a message, as the log of a node does. Other line feeds come from names.
    let lines: Vec<String> = what.split("\n  ").map(|line| printable(line).to_string()).collect();
    let _ = writeln!(std::io::stderr(), "plimsoll: {}", lines.join("\n  "));
}

pub(crate) fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks a question on the terminal. Returns whether the answer is yes.
pub(crate) fn ask(question: &str) -> Result<bool, CommandError> {
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).map_err(CommandError::context("reading the answer"))?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Adds bytes to a JSON object: as text under `name`, or in hex under `NAME_hex` if they are no UTF-8.
pub(crate) fn insert_bytes(object: &mut serde_json::Value, name: &str, bytes: &[u8]) {
    match str::from_utf8(bytes) {
        Ok(text) => object[name] = text.into(),
        Err(_) => object[format!("{name}_hex")] = data_encoding::HEXLOWER.encode(bytes).into(),
    }
}

/// Returns a count with its noun, as in "1 record" and "2 records".
pub(crate) fn counted(count: u64, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}
