//! The cluster that a command connects to, and error output.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use plimsoll::client::{Client, ClientOptions};
use plimsoll::config::load_client;
use plimsoll::local::program::{CommandError, parse_seconds};
use plimsoll::security::Credentials;
use plimsoll::types::printable;

use crate::places;

#[derive(Args, Clone, Debug)]
pub(crate) struct ClusterArgs {
    /// Configuration of a client, or of any node [default: $PLIMSOLL_CONFIG, ~/.config/plimsoll/client.toml,
    /// /etc/plimsoll/node.toml, or the cluster of `plimsoll local`]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Client addresses of one or more nodes, instead of --config: db1:7200,… or 1=db1:7200,…
    #[arg(long, value_name = "[ID=]ADDRESS,…", value_delimiter = ',', conflicts_with = "config", requires = "cluster")]
    members: Vec<String>,
    /// Name of the cluster, or its id as 16 hex digits; needed with --members
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Directory with ca.pem and the client's certificate, for a cluster with [security]; --config names a node's own
    #[arg(long, value_name = "DIRECTORY", requires = "client")]
    certificates: Option<PathBuf>,
    /// Name of the client's certificate there, as given to `plimsoll cert`
    #[arg(long, value_name = "NAME", requires = "certificates")]
    client: Option<String>,
    /// Deadline of a request in seconds, or with a unit as in 500ms; less than a day
    #[arg(long, value_name = "SECONDS", default_value_t = 5.0, value_parser = parse_seconds)]
    timeout: f64,
}

impl ClusterArgs {
    pub(crate) fn options(&self) -> Result<ClientOptions, CommandError> {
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
        Ok(options.discover()?)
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

/// Returns text as a TOML string in double quotes.
pub(crate) fn toml_string(text: &str) -> String {
    // The strings of JSON are strings of TOML, except that TOML also escapes DEL.
    serde_json::Value::from(text).to_string().replace('\x7f', "\\u007f")
}

/// Returns a path as one word for a shell.
pub(crate) fn shell_word(path: &Path) -> String {
    let text = printable(&path.to_string_lossy()).to_string();
    let is_plain = text.chars().all(|letter| letter.is_alphanumeric() || "/._-+".contains(letter));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Adds bytes to a JSON object: as text under `name`, or in hex under `NAME_hex` if they are no UTF-8.
pub(crate) fn insert_bytes(object: &mut serde_json::Value, name: &str, bytes: &[u8]) {
    match str::from_utf8(bytes) {
        Ok(text) => object[name] = text.into(),
        Err(_) => {
            object[format!("{name}_hex")] = bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>().into()
        }
    }
}
