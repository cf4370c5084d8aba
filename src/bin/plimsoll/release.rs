//! `plimsoll release`: lets all nodes drop the oldest entries of a shard.

use std::time::Duration;

use clap::Args;
use plimsoll::client::{Client, ClientError, ClientOptions, SubmitOutcome};
use plimsoll::log::record::{self, RecordKind};
use plimsoll::machine::{KeyValueStore, KeyWrite, MachineError, Replicated};
use plimsoll::types::{Index, ShardId};

use crate::common::ClusterArgs;
use plimsoll::local::program::{CommandError, CommandResult, print_line};

/// Bytes at the beginning of a shard in which its first record is looked for.
const PROBE_BYTES: u32 = 16 << 10;

/// Time in which a node must answer to be asked for that record.
const PROBE_DEADLINE: Duration = Duration::from_secs(1);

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
    /// Also give up the state of a state machine in the shard [default: store the state of `plimsoll kv` again first,
    /// and refuse for another machine]
    #[arg(long)]
    force: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let (mut client, options) = arguments.target.connect()?;
    let (shard, through) = (ShardId(arguments.shard), Index(arguments.through));
    if arguments.force || !release_store(&mut client, &options, shard, through)? {
        let released = client.release(shard, through, options.deadline);
        if let Err(ClientError::Rejected { outcome: SubmitOutcome::Invalid, .. }) = released
            && let Ok((_, commit)) = client.read_index(shard, options.deadline)
        {
            check_end(shard, through, commit)?;
        }
        released?;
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

/// Releases the entries of a key-value store, after storing its state behind them. Returns false, and does nothing, if
/// the release destroys no state machine.
fn release_store(
    client: &mut Client,
    options: &ClientOptions,
    shard: ShardId,
    through: Index,
) -> Result<bool, CommandError> {
    let releases_state = client.releases_state(shard, through, options.deadline)?;
    if !releases_state && !begins_with_write(client, shard) {
        return Ok(false);
    }
    let (_, commit) = client.read_index(shard, options.deadline)?;
    check_end(shard, through, commit)?;
    let stored = Replicated::open(options.clone(), shard, KeyValueStore::default(), None).and_then(|mut store| {
        let is_possible = releases_state || store.can_store()?;
        if is_possible { store.store_and_release(through).map(|()| true) } else { Ok(false) }
    });
    match stored {
        // Only a file has the state of this store.
        Err(MachineError::Missing { .. }) if !releases_state => Ok(false),
        Err(error) => Err(CommandError(format!(
            "shard {shard} holds a state machine, which this release would destroy, and its state cannot be stored again \
             from here ({error}). Let its program store the state, or give it up with --force"
        ))),
        Ok(is_released) => Ok(is_released),
    }
}

/// Returns whether the shard's first record is a write to a key. Earlier releases have stored no state beside those.
fn begins_with_write(client: &mut Client, shard: ShardId) -> bool {
    let nodes: Vec<_> = client.known_members().iter().map(|(node, _)| *node).collect();
    let Some(node) = nodes.into_iter().find(|node| client.status(*node, shard, PROBE_DEADLINE).is_ok()) else {
        return false;
    };
    let Ok(Some(entries)) = client.read(node, shard, Index::ZERO, PROBE_BYTES, None) else { return false };
    let first = record::records(&entries.bytes).flatten().find(|entry| entry.header.kind() == Some(RecordKind::Data));
    first.is_some_and(|first| KeyWrite::decode(first.payload).is_some())
}
