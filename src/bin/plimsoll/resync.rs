//! `plimsoll resync`: replaces the tables of an engine by the tables of another engine.

use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::client::overview::{ClusterProblem, EngineActivity, Overview};
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::types::NodeSet;
use plimsoll::{EngineState, NodeId};

use crate::common::ClusterArgs;

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// The node whose engine gets new tables
    #[arg(long, value_name = "ID")]
    node: u32,
    /// The node whose engine has the right tables [default: an engine that no digest disputes, at best a follower]
    #[arg(long, value_name = "ID")]
    from: Option<u32>,
    /// Time to wait in seconds, or with a unit as in 10min
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, value_parser = crate::units::any_seconds)]
    within: u64,
    #[command(flatten)]
    target: ClusterArgs,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let (mut client, options) = arguments.target.connect()?;
    let node = NodeId(arguments.node);
    let overview = Overview::collect(&mut client, 0..1, options.deadline);
    let engines = overview.engine_activities();
    if engines.iter().any(|it| it.node == node && it.state == EngineState::Leading && !it.is_disputed) {
        return Err(CommandError::new(format!(
            "the engine of node {node} leads, and no digest disputes its tables; check the id, or first move the lead \
             with `plimsoll transfer --all-from {node}`"
        )));
    }
    let source = match arguments.from {
        Some(source) => check_source(&engines, NodeId(source))?,
        None => choose_source(&engines, &overview.findings(), node)?,
    };
    let begun = Instant::now();
    client.resync_engine(node, source, Duration::from_secs(arguments.within)).map_err(CommandError::new)?;
    print_line(&format!("the engine of node {node} has loaded the tables of node {source} in {:.1?}", begun.elapsed()));
    Ok(CommandResult::Passed)
}

/// Refuses a source that cannot serve, before any engine halts for it.
fn check_source(engines: &[EngineActivity], source: NodeId) -> Result<NodeId, CommandError> {
    let why = match engines.iter().find(|engine| engine.node == source) {
        Some(engine) if engine.has_diverged => "its tables differ from the majority",
        Some(engine) if engine.state >= EngineState::Ready => return Ok(source),
        _ => "it reports no engine that is ready",
    };
    Err(CommandError::new(format!("node {source} cannot be the source, because {why}; see `plimsoll status`")))
}

/// Prefers compared tables, then a node without a problem, and then a follower, whose `save` delays no commit.
fn choose_source(
    engines: &[EngineActivity],
    problems: &[ClusterProblem],
    node: NodeId,
) -> Result<NodeId, CommandError> {
    let ready: Vec<_> = engines.iter().filter(|it| it.node != node && it.state >= EngineState::Ready).collect();
    if ready.is_empty() {
        return Err(CommandError::new(
            "no other engine is ready to be the source; start one, or see `plimsoll status`",
        ));
    }
    let undisputed = ready.into_iter().filter(|engine| !engine.has_diverged && !engine.is_disputed);
    let troubled: NodeSet = problems.iter().flat_map(|problem| problem.nodes.iter()).collect();
    let best =
        undisputed.min_by_key(|engine| (engine.compared_ago.is_none(), troubled.contains(engine.node), engine.state));
    best.map(|engine| engine.node).ok_or_else(|| {
        CommandError::new("no majority says which tables are right; examine them, and name the right node with --from")
    })
}
