//! `plimsoll cert`: certificates for all nodes, an operator and clients of a cluster.

use std::fmt::Write as _;
use std::path::PathBuf;

use clap::Args;
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::node::authority::Authority;
use plimsoll::node::config::Config;

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Directory for the files. An authority that is there signs the new certificates
    directory: PathBuf,
    /// Configuration of any node of the cluster
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Create only a certificate for a client with this name
    #[arg(long, value_name = "NAME")]
    client: Option<String>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let config = Config::load(&arguments.config).map_err(CommandError::new)?;
    let authority = Authority::open(&arguments.directory, &config.cluster).map_err(CommandError::new)?;
    if let Some(client) = &arguments.client {
        authority.issue_for_client(client).map_err(CommandError::new)?;
        print_line("# Add this to [security.roles] of every node, and send the nodes SIGHUP:");
        print_line(&format!("\"{}\" = \"writer\"", authority.name_of(client)));
        return Ok(CommandResult::Passed);
    }
    let mut roles = String::new();
    for member in &config.members {
        let holder = format!("node{}", member.id);
        let address = member.kafka.as_ref().unwrap_or(&member.client);
        authority.issue_for_node(&holder, Some(address.host().to_string())).map_err(CommandError::new)?;
        let _ = writeln!(roles, "\"{}\" = \"node\"", authority.name_of(&holder));
    }
    authority.issue_for_client("operator").map_err(CommandError::new)?;
    let directory = std::path::absolute(&arguments.directory).unwrap_or_else(|_| arguments.directory.clone());
    let (at, node, operator) = (directory.display(), config.node, authority.name_of("operator"));
    print_line(&format!(
        "# Add this to the configuration of node {node}, and to those of the other nodes with their own files. Keep \
         ca.key elsewhere.\n\
         [security]\nca = [\"{at}/ca.pem\"]\ncertificate = \"{at}/node{node}.pem\"\nkey = \"{at}/node{node}.key\"\n\n\
         [security.roles]\n{roles}\"{operator}\" = \"operator\""
    ));
    Ok(CommandResult::Passed)
}
