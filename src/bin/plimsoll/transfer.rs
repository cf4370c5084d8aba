//! `plimsoll transfer`: transfers the leadership of one shard, or of all that a node leads, and waits until the new
//! leaders lead.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::client::overview::{NodeOverview, Overview};
use plimsoll::client::{Client, ClientError, SubmitOutcome};
use plimsoll::raft::Role;
use plimsoll::types::{NodeId, ShardId};

use crate::common::{ClusterArgs, print_error};
use plimsoll::local::program::{CommandError, CommandResult, print_line};

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: ClusterArgs,
    /// Shard to transfer
    #[arg(long, requires = "to", required_unless_present = "all_from")]
    shard: Option<u32>,
    /// New leader
    #[arg(long, value_name = "ID", requires = "shard")]
    to: Option<u32>,
    /// Transfer all shards that this node leads, evenly to the voters that can take them
    #[arg(long, value_name = "ID", conflicts_with = "shard")]
    all_from: Option<u32>,
}

/// Time in which a node answers a request for a shard's status.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let options = arguments.target.options_with(arguments.to.or(arguments.all_from).as_slice())?;
    let mut client = Client::connect(options.clone())?;
    if let (Some(shard), Some(to)) = (arguments.shard, arguments.to) {
        if let Some(why) = reason_to_return(&mut client, ShardId(shard), NodeId(to)) {
            print_error(&format!("warning: {why}"));
        }
        return transfer(&mut client, ShardId(shard), NodeId(to), options.deadline);
    }
    let from = NodeId(arguments.all_from.expect("the parser requires one of the two"));
    client.status(from, ShardId(0), options.deadline)?;
    drain(&mut client, from, options.deadline)
}

/// Explains why the nodes would move an engine's stream back from the node `to`, if they would.
fn reason_to_return(client: &mut Client, shard: ShardId, to: NodeId) -> Option<String> {
    if shard.0 >= client.shards() {
        return None;
    }
    let overview = Overview::collect(client, shard.0..shard.0 + 1, STATUS_TIMEOUT);
    let leader = overview.leader(shard).filter(|leader| *leader != to && overview.follows_engine(shard))?;
    if shard != ShardId(0) {
        let home = client.status(leader, ShardId(0), STATUS_TIMEOUT).ok()?.leader.filter(|home| *home != to)?;
        return Some(format!(
            "shard {shard} is an engine's stream, and returns to shard 0 on node {home} unless you transfer shard 0, too"
        ));
    }
    (!overview.successors(shard).contains(to)).then(|| {
        format!(
            "shard 0 may return to node {leader}, because node {to} has no ready engine, is behind, or has a full, slow or \
             damaged lane; see `plimsoll status`"
        )
    })
}

/// Transfers each shard of a node to the successor that leads the fewest shards. An engine's streams follow shard 0.
fn drain(client: &mut Client, from: NodeId, deadline: Duration) -> Result<CommandResult, CommandError> {
    let overview = Overview::collect(client, 0..client.shards(), deadline);
    let answering = overview.nodes.iter().filter(|node| node.answers());
    let mut led: BTreeMap<NodeId, Vec<ShardId>> = answering.map(|node| (node.node, led_by(node))).collect();
    let shards = led.remove(&from).ok_or_else(|| {
        CommandError(format!("node {from} does not say which shards it leads; see `plimsoll status`, and try again"))
    })?;
    if shards.is_empty() {
        print_line(&format!("node {from} leads no shard"));
    }
    let mut result = CommandResult::Passed;
    let mut home = overview.leader(ShardId(0));
    for shard in shards {
        let follows = shard != ShardId(0) && overview.follows_engine(shard);
        loop {
            let able = led.iter_mut().filter(|(node, _)| overview.successors(shard).contains(**node));
            let able = able.filter(|(node, _)| !follows || Some(**node) == home);
            let Some((&to, of_target)) = able.min_by_key(|(_, shards)| shards.len()) else {
                print_error(&format!("no voter can take shard {shard} from node {from}; see `plimsoll status`"));
                result = CommandResult::Failed;
                break;
            };
            if matches!(transfer(client, shard, to, deadline)?, CommandResult::Passed) {
                of_target.push(shard);
                if shard == ShardId(0) {
                    home = Some(to);
                }
                break;
            }
            // Each offer stops the shard's commits for a while, so this node gets no further offer.
            led.remove(&to);
        }
    }
    Ok(result)
}

fn led_by(node: &NodeOverview) -> Vec<ShardId> {
    let shards = node.shards.iter().map(|(shard, _)| *shard);
    shards.filter(|shard| node.status(*shard).is_some_and(|status| status.role == Role::Leader)).collect()
}

fn transfer(
    client: &mut Client,
    shard: ShardId,
    to: NodeId,
    deadline: Duration,
) -> Result<CommandResult, CommandError> {
    let until = Instant::now() + deadline;
    let leads =
        |client: &mut Client| client.status(to, shard, STATUS_TIMEOUT).is_ok_and(|status| status.role == Role::Leader);
    if leads(client) {
        print_line(&format!("node {to} already leads shard {shard}"));
        return Ok(CommandResult::Passed);
    }
    let from = match client.transfer(shard, to, deadline) {
        Err(ClientError::Rejected { node, outcome: SubmitOutcome::Busy(_) }) => {
            print_error(&format!(
                "node {node} leads shard {shard}, and node {to} cannot take over: it is down or stopping, or its disk hangs, \
                 is full or is damaged; see `plimsoll status`"
            ));
            return Ok(CommandResult::Failed);
        }
        from => from?,
    };
    while Instant::now() < until {
        if leads(client) {
            print_line(&format!("node {from} transferred shard {shard} to node {to}"));
            return Ok(CommandResult::Passed);
        }
        std::thread::park_timeout(Duration::from_millis(5));
    }
    print_error(&format!(
        "node {to} does not lead shard {shard} after {deadline:?}; it may be down or behind; see `plimsoll status`"
    ));
    Ok(CommandResult::Failed)
}
