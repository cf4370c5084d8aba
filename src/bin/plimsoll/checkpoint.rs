//! `plimsoll checkpoint`: lets engines save their tables, and waits for them.

use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::client::CheckpointRequestError;
use plimsoll::client::overview::Overview;
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::{EngineState, NodeId};

use crate::common::{ClusterArgs, print_error};

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Ask only the engines beside these nodes [default: all engines, the leading engine last]
    #[arg(long, value_name = "ID,…", value_delimiter = ',')]
    node: Vec<u32>,
    /// Time to wait for each engine in seconds, or with a unit as in 10min
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, value_parser = crate::units::any_seconds)]
    within: u64,
    #[command(flatten)]
    target: ClusterArgs,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let (mut client, options) = arguments.target.connect()?;
    let nodes = if arguments.node.is_empty() {
        nodes_with_engines(&Overview::collect(&mut client, 0..1, options.deadline))?
    } else {
        arguments.node.iter().copied().map(NodeId).collect()
    };
    let mut result = CommandResult::Passed;
    for node in nodes {
        let begun = Instant::now();
        match client.save_checkpoint(node, Duration::from_secs(arguments.within)) {
            Ok(()) => print_line(&format!("node {node} has saved a checkpoint in {:.1?}", begun.elapsed())),
            Err(error) => {
                let refusal = match error {
                    CheckpointRequestError::NoEngine(_) => {
                        describe_refusal(&Overview::collect(&mut client, 0..1, options.deadline), [node])
                    }
                    _ => None,
                };
                print_error(&refusal.unwrap_or(error.to_string()));
                result = CommandResult::Failed;
            }
        }
    }
    Ok(result)
}

/// Returns the nodes that may have an engine. The leading engine comes last, because its `save` may delay commits.
fn nodes_with_engines(overview: &Overview) -> Result<Vec<NodeId>, CommandError> {
    let engines = overview.engines();
    let all = overview.nodes.iter().map(|answers| answers.node);
    if engines.values().all(|state| *state == EngineState::Absent) {
        let absence = "no node reports a running engine; start an engine, or see `plimsoll status`";
        return Err(CommandError::new(describe_refusal(overview, all).as_deref().unwrap_or(absence)));
    }
    let (absent, mut nodes): (Vec<_>, Vec<_>) = all.partition(|node| engines.get(node) == Some(&EngineState::Absent));
    for node in absent {
        print_line(
            &describe_refusal(overview, [node]).unwrap_or(format!("node {node} has no engine, and is left out")),
        );
    }
    nodes.sort_by_key(|node| engines.get(node) == Some(&EngineState::Leading));
    Ok(nodes)
}

/// Names the given nodes that have refused their engine because of its library.
fn describe_refusal(overview: &Overview, nodes: impl IntoIterator<Item = NodeId>) -> Option<String> {
    crate::status::describe_problem(overview, "engine_refused", nodes.into_iter().collect())
}
