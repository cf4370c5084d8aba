//! `plimsoll accept-loss`: says what stopped shards may have lost, and lets them go on.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::ShardId;
use plimsoll::client::overview::Overview;
use plimsoll::client::{Client, PossibleLoss};
use plimsoll::local::program::{CommandError, CommandResult, print_line};

use crate::common::{ClusterArgs, ask, counted, is_interactive, print_error};

/// Pause between two looks at the cluster.
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Only say what is lost. Exits with 1 if a shard has no leader
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation on a terminal
    #[arg(long, short, conflicts_with = "dry_run")]
    yes: bool,
    /// Time to wait for the shards' leaders afterwards, in seconds, or with a unit as in 10min
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = crate::units::any_seconds)]
    within: u64,
    #[command(flatten)]
    target: ClusterArgs,
}

/// One node's report of each shard's loss.
type ShardLosses = BTreeMap<ShardId, PossibleLoss>;

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let (mut client, options) = arguments.target.connect()?;
    let (overview, shown) = find_losses(&mut client, options.deadline);
    for loss in shown.values() {
        print_line(&loss.to_string());
    }
    if shown.is_empty() {
        print_line("no shard waits for consent to a loss; nothing has changed");
    }
    if shown.is_empty() || arguments.dry_run {
        return Ok(judge(&client, &overview));
    }
    if let Some(node) = shown.values().find_map(|loss| loss.checkpoint_on) {
        return Err(CommandError(format!(
            "the engine's checkpoint on node {node} has transactions that the log has lost; nothing has changed. Keep \
             them: pass that node's newest checkpoint to `plimsoll import` for a cluster with a new name"
        )));
    }
    if let Some(node) = shown.values().find_map(|loss| loss.reader_on) {
        return Err(CommandError(format!(
            "an engine or another program at node {node} has read entries that the log has lost; nothing has changed. \
             Save what you need of its tables, stop it, move its durable tables away, and repeat this command"
        )));
    }
    if !arguments.yes && is_interactive() && !ask("Go on without these entries, for good?")? {
        return Err(CommandError::new("not confirmed; nothing has changed"));
    }
    let overview = accept(&mut client, &shown, options.deadline, Duration::from_secs(arguments.within))?;
    let led = shown.keys().filter(|shard| overview.leader(**shard).is_some()).count() as u64;
    print_line(&format!("{} on after the loss", counted(led, "shard goes", "shards go")));
    Ok(judge(&client, &overview))
}

fn look(client: &mut Client, deadline: Duration) -> Overview {
    Overview::collect(client, 0..client.shards(), deadline)
}

fn leaderless(client: &Client, overview: &Overview) -> Vec<ShardId> {
    (0..client.shards()).map(ShardId).filter(|shard| overview.leader(*shard).is_none()).collect()
}

/// Returns the losses. Nodes that have just started get the `deadline` to find a leader or a loss for each shard.
fn find_losses(client: &mut Client, deadline: Duration) -> (Overview, ShardLosses) {
    let begun = Instant::now();
    loop {
        let overview = look(client, deadline);
        let mut losses = overview.possible_losses();
        // The report that knows most comes last, and so stays.
        losses.sort_by_key(|loss| loss.reached);
        let losses: ShardLosses = losses.into_iter().map(|loss| (loss.shard, loss)).collect();
        if leaderless(client, &overview).len() == losses.len() || begun.elapsed() >= deadline {
            return (overview, losses);
        }
        std::thread::sleep(PAUSE);
    }
}

/// Accepts the shown losses on each node that reports them, until their shards have had a leader.
fn accept(
    client: &mut Client,
    shown: &ShardLosses,
    deadline: Duration,
    within: Duration,
) -> Result<Overview, CommandError> {
    let begun = Instant::now();
    let mut open = shown.clone();
    // The reports that the operator has seen go first. A node refuses them if anything has happened since.
    for (shard, loss) in shown {
        if !client.accept_loss(loss, deadline)? {
            print_error(&format!("the state of shard {shard} has changed meanwhile, so its loss is not accepted"));
            open.remove(shard);
        }
    }
    loop {
        let overview = look(client, deadline);
        let losses = overview.possible_losses();
        open.retain(|shard, _| overview.leader(*shard).is_none());
        for loss in &losses {
            if open.get(&loss.shard).is_some_and(|shown| shown.last != loss.last) {
                print_error(&format!("shard {} reports another loss, which is not accepted", loss.shard));
                open.remove(&loss.shard);
            }
        }
        if open.is_empty() || begun.elapsed() >= within {
            return Ok(overview);
        }
        for loss in losses.iter().filter(|loss| open.contains_key(&loss.shard)) {
            client.accept_loss(loss, deadline)?;
        }
        std::thread::sleep(PAUSE);
    }
}

/// Fails, with the cluster's problems, if a shard has no leader.
fn judge(client: &Client, overview: &Overview) -> CommandResult {
    let count = leaderless(client, overview).len() as u64;
    if count == 0 {
        return CommandResult::Passed;
    }
    print_error(&format!(
        "{} no leader:\n  {}",
        counted(count, "shard has", "shards have"),
        overview.problems().join("\n  ")
    ));
    CommandResult::Failed
}
