//! `plimsoll create`.

use std::path::PathBuf;

use clap::Args;
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::types::NodeSet;
use plimsoll::{Config, Node};

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Configuration of the node that founds the cluster
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Let each engine replace its tables by empty tables. A cluster for an engine needs this, or `plimsoll import`
    #[arg(long)]
    empty: bool,
    /// Overwrite the block devices for the log, whatever they hold
    #[arg(long)]
    format: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let config = crate::places::load_node(arguments.config.as_deref())?;
    let create = if arguments.empty { Node::create_empty } else { Node::create };
    create(&config, arguments.format).map_err(CommandError::new)?;
    print_line(&format!(
        "created the cluster {:?} in {}\n{}",
        config.cluster,
        config.data_dir.display(),
        next_step(&config)
    ));
    Ok(CommandResult::Passed)
}

/// Says what follows the founding of a cluster on this node.
pub(crate) fn next_step(config: &Config) -> String {
    let others = NodeSet::from_iter(config.members.iter().map(|member| member.node_id())).without(config.node_id());
    match others.len() {
        0 => "Start the node.".to_owned(),
        count => format!(
            "Start this node, and start node{} {others} with no data. Do not repeat this command there.\n\
             The cluster takes records once all have joined.",
            if count == 1 { "" } else { "s" }
        ),
    }
}
