//! `plimsoll way-back`: holds newer data formats back on this machine's node, so that an upgrade can be taken back.

use std::path::PathBuf;

use clap::Subcommand;
use plimsoll::config::{CompatibleRelease, Config};
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::node::{hold_way_back, unhold_way_back};

use crate::places::load_node;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Let the node begin no format that an earlier release cannot read, from its next start on
    ///
    /// Run it on every node, before the restart of its upgrade. The hold lies in the data directory, so programs of
    /// the earlier release still read the node's configuration.
    Hold {
        /// The earlier release, such as 0.1.2
        #[arg(value_parser = parse_release)]
        release: CompatibleRelease,
        /// Configuration of the node [default: $PLIMSOLL_CONFIG, or /etc/plimsoll/node.toml]
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
    /// Let the node begin all formats of its release, from its next start on
    Unhold {
        /// Configuration of the node [default: $PLIMSOLL_CONFIG, or /etc/plimsoll/node.toml]
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
}

fn parse_release(text: &str) -> Result<CompatibleRelease, String> {
    text.parse::<CompatibleRelease>().map_err(|error| error.message)
}

pub(crate) fn run(command: &Command) -> Result<CommandResult, CommandError> {
    let (Command::Hold { config, .. } | Command::Unhold { config }) = command;
    let config = load_node(config.as_deref())?;
    match command {
        Command::Hold { release, .. } => hold(&config, *release)?,
        Command::Unhold { .. } => unhold(&config)?,
    }
    Ok(CommandResult::Passed)
}

fn hold(config: &Config, release: CompatibleRelease) -> Result<(), CommandError> {
    hold_way_back(config, release).map_err(CommandError::new)?;
    print_line(&format!(
        "from its next start on, node {} holds back the formats that release {release} cannot read; `plimsoll status` \
         then shows whether the way back is open",
        config.node
    ));
    Ok(())
}

fn unhold(config: &Config) -> Result<(), CommandError> {
    let had_hold = unhold_way_back(config).map_err(CommandError::new)?;
    let node = config.node;
    if let Some(release) = config.compatible_with {
        return Err(CommandError(format!(
            "node {node} still holds the way back with compatible_with = \"{release}\"; remove that key"
        )));
    }
    if had_hold {
        print_line(&format!("from its next start on, node {node} may begin formats that end the way back"));
    } else {
        print_line(&format!("the data directory of node {node} has no hold"));
    }
    Ok(())
}
