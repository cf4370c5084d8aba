//! `plimsoll charter`: shows the purpose of each shard and its rule for keeping records, and changes them.

use std::ops::Range;
use std::time::Duration;

use clap::{Args, ValueEnum};
use plimsoll::client::overview::Overview;
use plimsoll::client::{CharterChange, Client, ClientError, ClientOptions, ShardCharter, SubmitOutcome};
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::types::{KeepRule, Purpose, ShardId};

use crate::common::{ClusterArgs, print_error};

/// The longest time by which the search for a shard's owner delays an error.
const OWNER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Shard to show or change [default: show all]
    #[arg(long)]
    shard: Option<u32>,
    /// Give the shard this value of log.reclaim instead of the value in the files. Without --shard, give it to all
    /// shards whose rule is lost
    #[arg(long, value_name = "RULE", ignore_case = true)]
    reclaim: Option<ReclaimArg>,
    /// Release all plain records, or all records of a state machine or of a former Kafka shard, and open the shard
    #[arg(long, requires = "shard", conflicts_with = "reclaim")]
    give_up: bool,
    /// Confirm a change that lets the nodes drop records
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: ClusterArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ReclaimArg {
    Saved,
    Oldest,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let (mut client, options) = arguments.target.connect()?;
    let change = match arguments.reclaim {
        Some(ReclaimArg::Saved) => Some(CharterChange::Keep),
        Some(ReclaimArg::Oldest) => Some(CharterChange::DropOldest),
        None => arguments.give_up.then_some(CharterChange::GiveUp),
    };
    let Some(shard) = arguments.shard.map(ShardId) else {
        if let Some(change) = change {
            return state_lost_rules(&mut client, change, arguments.force, options.deadline);
        }
        let shards = 0..client.shards();
        let overview = Overview::collect(&mut client, shards.clone(), options.deadline);
        print_line(&describe(&overview, shards.clone()));
        let is_complete = shards.map(ShardId).all(|shard| overview.charter(shard).is_some());
        return Ok(if is_complete { CommandResult::Passed } else { CommandResult::Failed });
    };
    let mut charter = read(&mut client, shard, options.deadline)?;
    let was_open = charter.purpose == Purpose::Open;
    if let Some(change) = change {
        check(charter, change, arguments.force)
            .map_err(CommandError::context(format!("shard {shard} is unchanged")))?;
        client.change_charter(shard, change, options.deadline).map_err(|error| explain(shard, charter, &error))?;
        charter = read(&mut client, shard, options.deadline)?;
    }
    print_line(&format!("shard {shard}: {charter}"));
    if change == Some(CharterChange::GiveUp) && was_open {
        print_error("the shard was open already; `plimsoll release` lets the nodes drop its plain records");
    }
    if change == Some(CharterChange::DropOldest) && charter.rule != KeepRule::Oldest {
        print_error("the new rule is stored, but waits while the files differ or the shard has a stored state");
        return Ok(CommandResult::Failed);
    }
    Ok(CommandResult::Passed)
}

/// Gives a rule to each shard whose rule is lost.
fn state_lost_rules(
    client: &mut Client,
    change: CharterChange,
    is_forced: bool,
    timeout: Duration,
) -> Result<CommandResult, CommandError> {
    let mut has_changed = false;
    for shard in (0..client.shards()).map(ShardId) {
        let charter = read(client, shard, timeout)?;
        if charter.is_lost {
            check(charter, change, is_forced).map_err(CommandError::context(format!("shard {shard} is unchanged")))?;
            client.change_charter(shard, change, timeout).map_err(|error| explain(shard, charter, &error))?;
            print_line(&format!("shard {shard}: {}", read(client, shard, timeout)?));
            has_changed = true;
        }
    }
    if !has_changed {
        return Err(CommandError::new("no shard has lost its rule; name the shard to change with --shard"));
    }
    Ok(CommandResult::Passed)
}

fn read(client: &mut Client, shard: ShardId, timeout: Duration) -> Result<ShardCharter, CommandError> {
    let charter = client.charter(shard, timeout)?;
    charter.ok_or_else(|| {
        CommandError(format!("the leader of shard {shard} has no charter yet; see `plimsoll status`, and try again"))
    })
}

/// Explains a change that the leader would refuse, or that needs a confirmation.
fn check(charter: ShardCharter, change: CharterChange, is_forced: bool) -> Result<(), String> {
    let owner = charter.purpose;
    Err(match (change, owner) {
        _ if charter.awaits_upgrade => {
            "its leader runs release 0.1.3, and waits for the other members. Upgrade all nodes".to_owned()
        }
        (CharterChange::DropOldest, Purpose::Partition | Purpose::Catalog) if !charter.is_lost => {
            format!("it is for {owner}. Shorten the retention.ms of a topic instead")
        }
        (CharterChange::DropOldest, Purpose::Takeover) if !charter.is_lost => format!(
            "it is for {owner}, which needs the records after its checkpoint. To free space, run `plimsoll checkpoint`"
        ),
        (CharterChange::GiveUp, Purpose::Writer | Purpose::Stream | Purpose::Takeover) => {
            format!("it is for {owner}, and stays so. Choose a shard that `plimsoll charter` shows as open")
        }
        (CharterChange::Keep, _) | (CharterChange::GiveUp, Purpose::Open) => return Ok(()),
        _ if is_forced => return Ok(()),
        _ => {
            format!("it is for {owner}, and this change lets all nodes drop its records. If you want that, add --force")
        }
    })
}

fn explain(shard: ShardId, charter: ShardCharter, error: &ClientError) -> CommandError {
    CommandError(match (error, charter.purpose) {
        (ClientError::Rejected { outcome: SubmitOutcome::Invalid, .. }, Purpose::Partition | Purpose::Catalog) => {
            format!("shard {shard} is unchanged: a node reserves it. Lower kafka.shards on all nodes, and restart them")
        }
        (ClientError::Rejected { outcome: SubmitOutcome::Invalid, node }, _) => {
            format!("shard {shard} is unchanged: node {node} cannot store the change; see `plimsoll status`")
        }
        (ClientError::Rejected { outcome: SubmitOutcome::Forbidden, .. }, _) => {
            format!("shard {shard} is unchanged: this client needs the role \"operator\" in `security.roles`")
        }
        _ => format!("the change of shard {shard} may take effect or not; run the command again: {error}"),
    })
}

/// Returns one line for each run of shards with equal charters.
pub(crate) fn describe(overview: &Overview, shards: Range<u32>) -> String {
    let all: Vec<_> = shards.map(|shard| (shard, overview.charter(ShardId(shard)))).collect();
    let lines = all.chunk_by(|a, b| a.1 == b.1).map(|run| {
        let charter = run[0].1.map_or("no leader has reported a charter".to_owned(), |charter| charter.to_string());
        match run {
            [(first, _), .., (last, _)] => format!("shards {first} to {last}: {charter}"),
            _ => format!("shard {}: {charter}", run[0].0),
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Explains why `append` is refused, if the cluster is for an engine and the shard has no other owner.
pub(crate) fn explain_engine_cluster(client: &mut Client, shard: ShardId) -> Option<String> {
    (client.has_streams() && client.charter(shard, OWNER_TIMEOUT).ok()??.purpose == Purpose::Open).then(|| {
        format!(
            "this cluster is for an engine, and shard {shard} is no raw stream. Plain records need an open shard after \
             shard 0, in a cluster that has ended its upgrade; see `plimsoll charter`"
        )
    })
}

/// After a failed request, names the shard's owner and a free shard. Prints nothing for an open shard, or for an
/// `expected` purpose.
pub(crate) fn name_owner(options: &ClientOptions, shard: ShardId, expected: &[Purpose]) {
    let mut options = options.clone();
    options.deadline = options.deadline.min(OWNER_TIMEOUT);
    let timeout = options.deadline;
    if let Ok(mut client) = Client::connect(options)
        && let Ok(Some(charter)) = client.charter(shard, timeout)
        && charter.purpose != Purpose::Open
        && !expected.contains(&charter.purpose)
    {
        print_error(&client.describe_refusal(shard, charter.purpose));
    }
}
