//! The requests that a shard of each purpose accepts.

use crate::types::Purpose;

/// A request, as far as it matters to a shard's owner. Reads matter to nobody.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShardUse {
    /// A plain record, or a record of the engine beside the node. Machines send their commands as plain records.
    Record,
    /// A request from the network that moves the clock of a stream, or a plain record that a takeover would lose.
    Stamp,
    /// The registration of the shard as a stream.
    Register,
    /// The opening or a record of a writer.
    Writer,
    /// The announcement of a machine's first command.
    Claim,
    /// A part of a stored state.
    State,
    Release,
    /// A record or a release of the node's Kafka gateway.
    Gateway,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ruling {
    Yes,
    /// The outcome is `Forbidden`.
    No,
    /// The outcome is `Invalid`.
    Unfit,
    /// Accepted unless the shard is left to an engine's checkpoints.
    Own,
    /// Accepted, and the request's program becomes the owner.
    Takes,
    /// Accepted once no file reserves the shard for Kafka, unless that would let the log drop the topic's records.
    Left,
}

#[inline]
pub(super) fn ruling(purpose: Purpose, usage: ShardUse) -> Ruling {
    use Ruling::{Left, No, Own, Takes, Unfit, Yes};
    #[rustfmt::skip]
    const TABLE: [[Ruling; 8]; Purpose::ALL.len()] = [
        //              Record Stamp Register Writer Claim  State  Release Gateway
        /* Open      */ [Yes,  Yes,  Yes,     Yes,   Takes, Takes, Own,    Takes],
        /* Writer    */ [No,   No,   No,      Yes,   No,    No,    Yes,    No],
        /* Machine   */ [Yes,  No,   No,      Unfit, Yes,   Own,   Own,    No],
        /* Stream    */ [Yes,  Yes,  Yes,     Unfit, Yes,   Unfit, Unfit,  No],
        /* Takeover  */ [Yes,  No,   Yes,     Unfit, No,    Unfit, Unfit,  No],
        /* Partition */ [Left, No,   No,      Left,  Left,  Left,  Left,   Yes],
        /* Catalog   */ [Left, No,   No,      Left,  Left,  Left,  Left,   Yes],
    ];
    TABLE[purpose as usize][usage as usize]
}

/// Returns whether a shard accepts a use without any condition.
#[inline]
pub(in crate::lane) fn accepts(purpose: Purpose, usage: ShardUse) -> bool {
    ruling(purpose, usage) == Ruling::Yes
}
