//! The shard to which `plimsoll append` sends plain records.

use std::time::Duration;

use plimsoll::client::{Client, ClientError};
use plimsoll::types::{Index, Purpose, ShardId};

/// Time for the question about a shard's owner in a cluster without an engine.
const OWNER_TIMEOUT: Duration = Duration::from_secs(2);

/// The kind of record that a shard accepts from `append`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AcceptedRecords {
    /// Records with their numbers as timestamps.
    Stamped,
    /// Records without timestamps. Beside an engine, a timestamp is for a raw stream.
    Unstamped,
    /// No records, because they would keep a state machine from storing its state.
    None,
}

/// Asks for the shard's owner. Without an answer, the leader alone decides on the records.
pub(super) fn examine(client: &mut Client, shard: ShardId, deadline: Duration) -> Result<AcceptedRecords, ClientError> {
    let has_streams = client.has_streams();
    let timeout = if has_streams { deadline } else { deadline.min(OWNER_TIMEOUT) };
    let purpose = client.charter(shard, timeout).ok().flatten().map_or(Purpose::Open, |charter| charter.purpose);
    Ok(match purpose {
        // The leader cannot tell whether a machine of release 0.1.3 has shared its shard with `append`.
        Purpose::Machine if !has_stamped_record(client, shard, deadline)? => AcceptedRecords::None,
        _ if has_streams && purpose != Purpose::Stream => AcceptedRecords::Unstamped,
        _ => AcceptedRecords::Stamped,
    })
}

fn has_stamped_record(client: &Client, shard: ShardId, timeout: Duration) -> Result<bool, ClientError> {
    let mut reader = client.reader(shard, Index(1))?;
    reader.confirm(timeout)?;
    loop {
        match reader.next_record(Duration::ZERO) {
            Ok(Some(record)) if record.timestamp.0 > 0 => return Ok(true),
            Ok(Some(_)) => {}
            Ok(None) => return Ok(false),
            Err(error) => reader.seek(error.first_index().ok_or(error)?),
        }
    }
}
