//! `plimsoll way-back`: keeps the cluster at the level of the last release, so that an upgrade can be taken back.

use std::path::PathBuf;

use clap::Subcommand;
use plimsoll::config::{CompatibleRelease, Config};
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::node::{forget_earlier_engine, hold_way_back, unhold_way_back};

use crate::places::load_node;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Let the cluster begin no message and no format that the last release lacks
    ///
    /// Run it before the last node or engine is upgraded. A node of either release may run meanwhile.
    Hold {
        /// The last release: 0.1.3
        #[arg(value_parser = parse_release)]
        release: CompatibleRelease,
        /// Configuration of the node [default: $PLIMSOLL_CONFIG, or /etc/plimsoll/node.toml]
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
    /// End this node's hold. The way back closes once no member keeps it open
    Unhold {
        /// Keep that hold, and forget instead that the node's last engine had the library of the last release
        #[arg(long)]
        engine: bool,
        /// Configuration of the node [default: $PLIMSOLL_CONFIG, or /etc/plimsoll/node.toml]
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
}

fn parse_release(text: &str) -> Result<CompatibleRelease, String> {
    text.parse::<CompatibleRelease>().map_err(|error| error.message)
}

pub(crate) fn run(command: &Command) -> Result<CommandResult, CommandError> {
    let (Command::Hold { config, .. } | Command::Unhold { config, .. }) = command;
    let config = load_node(config.as_deref())?;
    match command {
        Command::Hold { release, .. } => hold(&config, *release)?,
        Command::Unhold { engine: false, .. } => unhold(&config)?,
        Command::Unhold { engine: true, .. } => forget_engine(&config)?,
    }
    Ok(CommandResult::Passed)
}

fn hold(config: &Config, release: CompatibleRelease) -> Result<(), CommandError> {
    hold_way_back(config, release).map_err(CommandError::new)?;
    let node = config.node;
    print_line(&format!("node {node} holds the way back to release {release}; `plimsoll status` shows the cluster's"));
    Ok(())
}

fn unhold(config: &Config) -> Result<(), CommandError> {
    let node = config.node;
    print_line(&if unhold_way_back(config).map_err(CommandError::new)? {
        format!("node {node} holds the way back no longer; `plimsoll status` shows what else keeps it open")
    } else {
        format!("the data directory of node {node} has no hold")
    });
    Ok(())
}

fn forget_engine(config: &Config) -> Result<(), CommandError> {
    let node = config.node;
    print_line(&if forget_earlier_engine(config).map_err(CommandError::new)? {
        format!("node {node} forgets its engine, unless that still runs; `plimsoll status` shows the way back")
    } else {
        format!("node {node} remembers no engine of the last release")
    });
    Ok(())
}
