//! `plimsoll release`: lets all nodes drop the oldest entries of a shard.

use crate::charter::name_owner;
use clap::Args;
use plimsoll::client::{Client, ClientError, ClientOptions, SubmitOutcome};
use plimsoll::machine::{KeyValueStore, MachineError, Replicated};
use plimsoll::types::{Index, Purpose, ShardId};

use crate::common::ClusterArgs;
use plimsoll::local::program::{CommandError, CommandResult, print_line};

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: ClusterArgs,
    /// Shard to shorten
    #[arg(long)]
    shard: u32,
    /// Last index that nobody needs any more
    #[arg(long, value_name = "N")]
    through: u64,
    /// Take the records of an open shard for plain records. The state of a state machine's shard stays anyway
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let (mut client, options) = arguments.target.connect()?;
    let (shard, through) = (ShardId(arguments.shard), Index(arguments.through));
    let is_released = match client.charter(shard, options.deadline)?.map_or(Purpose::Open, |it| it.purpose) {
        Purpose::Machine => release_store(&mut client, &options, shard, through).map(|_| true)?,
        Purpose::Open if !arguments.force => release_unowned(&mut client, &options, shard, through)?,
        _ => false,
    };
    if !is_released {
        let released = client.release(shard, through, options.deadline);
        if let Err(ClientError::Rejected { outcome: SubmitOutcome::Invalid, .. }) = released
            && let Ok((_, commit)) = client.read_index(shard, options.deadline)
        {
            check_end(shard, through, commit)?;
        }
        released.inspect_err(|_| name_owner(&options, shard, &[Purpose::Plain, Purpose::Writer]))?;
    }
    print_line(&format!(
        "released shard {shard} up to entry {through}; each node drops it when its log needs the space"
    ));
    Ok(CommandResult::Passed)
}

fn check_end(shard: ShardId, through: Index, commit: Index) -> Result<(), CommandError> {
    if through > commit {
        return Err(CommandError(format!("--through {through}: shard {shard} ends with {commit}; give at most that")));
    }
    Ok(())
}

/// Like [`release_store`], for a shard without an owner. Fails if it has other records, because the commands of a
/// machine of release 0.1.3 look like plain records.
fn release_unowned(
    client: &mut Client,
    options: &ClientOptions,
    shard: ShardId,
    through: Index,
) -> Result<bool, CommandError> {
    let is_released = release_store(client, options, shard, through)?;
    if !is_released && client.has_unowned_records(shard, options.deadline)? {
        return Err(CommandError(format!(
            "nothing was released, because shard {shard} has no owner, and its records may be the commands of a state \
             machine. If they are plain records, add --force. Otherwise let the machine store its state"
        )));
    }
    Ok(is_released)
}

/// Releases the entries of a key-value store, after storing its state after them. Returns false, and does nothing, if
/// the release destroys no state machine. Fails in doubt.
fn release_store(
    client: &mut Client,
    options: &ClientOptions,
    shard: ShardId,
    through: Index,
) -> Result<bool, CommandError> {
    let mut store =
        Replicated::open(options.clone(), shard, KeyValueStore::default(), None).map_err(CommandError::new)?;
    if client.releases_state(shard, through, options.deadline)? {
        check_end(shard, through, client.read_index(shard, options.deadline)?.1)?;
    }
    let error = match store.release_if_machine(through) {
        Ok(is_released) => return Ok(is_released),
        Err(error) => error,
    };
    if let MachineError::Client(error) = error {
        return Err(CommandError(format!(
            "nothing was released, because shard {shard} may hold a state machine ({error}); retry"
        )));
    }
    check_end(shard, through, client.read_index(shard, options.deadline)?.1)?;
    let advice = match error {
        MachineError::Missing { .. } => format!("Run `plimsoll kv store --shard {shard} --state FILE` with its file"),
        _ => "Let its program store the state".to_owned(),
    };
    Err(CommandError(format!(
        "shard {shard} holds a state machine, which this release would destroy, and its state cannot be stored again \
         from here ({error}). {advice}, or give it up with `plimsoll charter --shard {shard} --give-up`"
    )))
}
