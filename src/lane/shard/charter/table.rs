//! The requests that a shard of each owner accepts.

use crate::types::{Charter, ClientKind, Purpose};

/// The kind of program that has a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ShardOwner {
    #[default]
    Nobody,
    Plain,
    Writer,
    Machine,
    /// A machine that may have plain records among its commands.
    Mixed,
    Stream,
    Takeover,
    Kafka,
}

/// A request, as far as it matters to a shard's owner. Reads matter to nobody.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShardUse {
    Plain,
    Command,
    /// A plain record or a command, from a client that does not state its kind.
    Unmarked,
    /// A stamped record of the engine beside the node.
    Engine,
    /// A request from the network that moves the clock of a stream.
    Stamp,
    /// The registration of the shard as a stream.
    Register,
    /// The opening or a record of a writer.
    Writer,
    /// The announcement of a machine's first command, from a client that does not state its kind.
    Claim,
    /// The claim of a machine that has found no record of another program.
    SoleClaim,
    /// A part of a stored state.
    State,
    /// A release that is no machine's.
    Release,
    MachineRelease,
    /// A release from a client that does not state its kind.
    AnyRelease,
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
    /// The request's program asks to become the owner.
    Takes,
}

impl ShardOwner {
    pub(super) fn of(charter: &Charter) -> ShardOwner {
        match charter.purpose {
            Purpose::Open => ShardOwner::Nobody,
            Purpose::Plain => ShardOwner::Plain,
            Purpose::Writer => ShardOwner::Writer,
            Purpose::Machine if charter.is_sole => ShardOwner::Machine,
            Purpose::Machine => ShardOwner::Mixed,
            Purpose::Stream => ShardOwner::Stream,
            Purpose::Takeover => ShardOwner::Takeover,
            Purpose::Partition | Purpose::Catalog => ShardOwner::Kafka,
        }
    }

    #[inline]
    pub(super) fn ruling(self, usage: ShardUse) -> Ruling {
        use Ruling::{No, Takes, Unfit, Yes};
        #[rustfmt::skip]
        const TABLE: [[Ruling; 8]; 14] = [
            //                    Open   Plain  Writer Machine Mixed  Stream Takeover Kafka
            /* Plain          */ [Takes, Yes,   No,    No,     Yes,   No,    No,      No],
            /* Command        */ [Takes, No,    No,    Yes,    Yes,   No,    No,      No],
            /* Unmarked       */ [Takes, Yes,   No,    Yes,    Yes,   Yes,   No,      No],
            /* Engine         */ [Yes,   No,    No,    No,     No,    Yes,   Yes,     No],
            /* Stamp          */ [Yes,   No,    No,    No,     No,    Yes,   No,      No],
            /* Register       */ [Yes,   No,    No,    No,     No,    Yes,   Yes,     No],
            /* Writer         */ [Yes,   Unfit, Yes,   Unfit,  Unfit, Unfit, Unfit,   No],
            /* Claim          */ [Takes, No,    No,    Yes,    Yes,   Yes,   No,      No],
            /* SoleClaim      */ [Takes, No,    No,    Yes,    Takes, No,    No,      No],
            /* State          */ [Takes, No,    No,    Yes,    Yes,   Unfit, Unfit,   No],
            /* Release        */ [Yes,   Yes,   Yes,   No,     No,    Unfit, Unfit,   No],
            /* MachineRelease */ [Yes,   No,    No,    Yes,    Yes,   Unfit, Unfit,   No],
            /* AnyRelease     */ [Yes,   Yes,   Yes,   Yes,    Yes,   Unfit, Unfit,   No],
            /* Gateway        */ [Takes, No,    No,    No,     No,    No,    No,      Yes],
        ];
        TABLE[usage as usize][self as usize]
    }
}

impl ShardUse {
    /// Returns the use of a record that is no engine's.
    #[inline]
    pub(crate) fn record_of(kind: ClientKind) -> ShardUse {
        match kind {
            ClientKind::Plain | ClientKind::Ring => ShardUse::Plain,
            ClientKind::Machine => ShardUse::Command,
            ClientKind::Unmarked => ShardUse::Unmarked,
        }
    }

    /// Returns the use of a release. No machine releases the last part of its own stored state.
    pub(crate) fn release_of(kind: ClientKind, covers_state: bool) -> ShardUse {
        match kind {
            ClientKind::Machine if !covers_state => ShardUse::MachineRelease,
            ClientKind::Unmarked if !covers_state => ShardUse::AnyRelease,
            _ => ShardUse::Release,
        }
    }

    pub(super) fn is_release(self) -> bool {
        matches!(self, ShardUse::Release | ShardUse::MachineRelease | ShardUse::AnyRelease)
    }
}

/// Returns whether an engine may register a shard with this charter.
pub(in crate::lane) fn accepts_stream(charter: &Charter) -> bool {
    ShardOwner::of(charter).ruling(ShardUse::Register) == Ruling::Yes
}
