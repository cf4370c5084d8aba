//! `plimsoll wait`: returns when any one node may stop.

use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::client::overview::{ClusterProblem, Overview};
use plimsoll::client::{Client, ClientError};
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::types::{Index, NodeId, ShardId};

use crate::common::{ClusterArgs, print_error};

/// The warnings with which the stop of one more node could stop commits, leave an entry with too few copies, or let
/// wrong tables lead.
const OBSTACLES: [&str; 13] = [
    "unreachable",
    "empty",
    "unheard",
    "unlinked",
    "standing_down",
    "behind",
    "log_damaged",
    "checkpoint_lost",
    "shard_taken",
    "no_spare",
    "no_spare_engine",
    "tables_differ",
    "changing",
];

/// Pause between two looks at the cluster.
const POLL_PERIOD: Duration = Duration::from_millis(200);

/// Time for which the command waits without a word, and the time between two lines about a transfer.
const SILENT_WAIT: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Time to wait in seconds, or with a unit as in 10min
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, value_parser = crate::units::any_seconds)]
    within: u64,
    /// Do not wait for these nodes. The other voters must survive one more failure without them
    #[arg(long, value_name = "ID,…", value_delimiter = ',')]
    except: Vec<u32>,
    #[command(flatten)]
    target: ClusterArgs,
}

/// The reason why no node may stop.
enum WaitObstacle {
    /// It may pass.
    Present(String),
    /// The awaited voters are no majority if one of them stops.
    TooFewVoters { awaited: usize, needed: usize },
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let options = arguments.target.undiscovered_options()?;
    let begun = Instant::now();
    let mut explain_at = Some(begun + SILENT_WAIT);
    let mut report_at = begun + SILENT_WAIT;
    let mut client = None;
    let mut goals = Vec::new();
    loop {
        let connected = client.take().map_or_else(|| Client::connect(options.clone()), Ok);
        let mut transfers = Vec::new();
        let obstacle = match connected {
            Ok(connected) => {
                let client = client.insert(connected);
                let shards = 0..client.shards();
                let overview = Overview::collect(client, shards, options.deadline);
                transfers = overview.transfers();
                find_obstacle(&overview, &arguments.except, &mut goals)
            }
            Err(error @ ClientError::Credentials(_)) => return Err(error.into()),
            Err(error) => Some(WaitObstacle::Present(error.to_string())),
        };
        let why = match obstacle {
            None => {
                print_line("ready: all nodes have caught up, and any one may stop");
                return Ok(CommandResult::Passed);
            }
            Some(WaitObstacle::TooFewVoters { awaited, needed }) => {
                let cluster = if arguments.except.is_empty() { "the cluster" } else { "the rest of the cluster" };
                let why =
                    format!("{cluster} has {awaited} of the {needed} voters that it needs to commit while one stops");
                print_error(&format!("all nodes have caught up, but {why}"));
                return Ok(CommandResult::Failed);
            }
            Some(WaitObstacle::Present(why)) => why,
        };
        if begun.elapsed().as_secs() >= arguments.within {
            print_error(&format!("not ready after {} s, so stop no further node: {why}", arguments.within));
            return Ok(CommandResult::Failed);
        }
        if explain_at.take_if(|at| Instant::now() >= *at).is_some() {
            print_error(&format!("waiting up to {} s, as set by --within: {why}", arguments.within));
        }
        if Instant::now() >= report_at && !transfers.is_empty() {
            report_at = Instant::now() + SILENT_WAIT;
            transfers.iter().for_each(|transfer| print_error(&transfer.to_string()));
        }
        std::thread::park_timeout(POLL_PERIOD);
    }
}

/// `goals` gets the commit of each shard in the first overview in which all shards commit.
fn find_obstacle(overview: &Overview, excepted: &[u32], goals: &mut Vec<Index>) -> Option<WaitObstacle> {
    let is_awaited = |node: NodeId| !excepted.contains(&node.0);
    let is_small = overview.voters.values().any(|voters| voters.len() < 3);
    let is_obstacle = |problem: &ClusterProblem| match problem.name {
        // A removed node may still run.
        "no_member" => false,
        // A script may await the nodes of a new cluster before it starts their engines.
        "no_engine" if overview.engines().is_empty() => false,
        "no_spare" if is_small => false,
        name => problem.effect != "warning" || OBSTACLES.contains(&name),
    };
    let mut problems = overview.problems_by_node();
    problems.retain(|(_, node, _)| node.is_none_or(is_awaited));
    if let Some((_, node, text)) = problems.iter().find(|(problem, ..)| is_obstacle(problem)) {
        // A problem of the whole cluster usually has its cause at one node.
        let cause = problems.iter().find(|(_, other, _)| node.is_none() && other.is_some());
        return Some(WaitObstacle::Present(cause.map_or_else(|| text.clone(), |(.., why)| format!("{text}; {why}"))));
    }
    for (at, (&shard, voters)) in overview.voters.iter().enumerate() {
        let statuses = || overview.nodes.iter().filter_map(|node| Some((node.node, node.status(shard)?)));
        if goals.len() == at {
            goals.push(statuses().map(|(_, status)| status.commit).max().unwrap_or_default());
        }
        let mut awaited = statuses().filter(|(node, _)| voters.contains(*node) && is_awaited(*node));
        if let Some((node, _)) = awaited.find(|(_, status)| status.durable < goals[at]) {
            return Some(WaitObstacle::Present(format!("node {node} lacks committed entries of shard {shard}")));
        }
    }
    let shards = overview.nodes.first().map_or(0, |node| node.shards.len());
    match (0..shards as u32).map(ShardId).find(|shard| !overview.voters.contains_key(shard)) {
        Some(shard) => {
            goals.clear();
            Some(WaitObstacle::Present(format!("the leader of shard {shard} does not answer")))
        }
        None => overview.voters.values().find_map(|voters| {
            let awaited = voters.iter().filter(|node| is_awaited(*node)).count();
            let needed = (voters.majority() + 1).max(3);
            (awaited < needed).then_some(WaitObstacle::TooFewVoters { awaited, needed })
        }),
    }
}
