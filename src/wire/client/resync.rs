//! The messages that replace an engine's tables by a peer's checkpoint.
//!
//! An operator sends each step as request 37 to shard 0, on one connection. The node answers with a `u64` instead of
//! records: 0, or the code of a [`ResyncProblem`]. It passes the steps to its engine in the answers to the lease.

use bytemuck::{Pod, Zeroable};

use super::{RESYNC, RequestRow};
use crate::types::{NodeId, ShardId};
use crate::wire::DecodeError;

/// A step in the replacement of an engine's tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ResyncStep {
    /// The engine stops applying and saving, until it has loaded, the connection ends or these seconds have passed.
    Halt(u32),
    /// The node fetches the newest checkpoint of this peer, and the halted engine loads it.
    LoadFrom(NodeId),
    /// The node forgets this connection's steps. A halted engine goes on with its own tables.
    Cancel,
    /// The node of the source offers its checkpoints although they are disputed, until the connection ends.
    Offer,
}

/// The reason why a step has failed. The value is its code on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResyncProblem {
    /// No engine holds a lease, or the lease has ended meanwhile.
    NoEngine = 1,
    /// The engine uses no checkpoints.
    Unsupported = 2,
    /// The engine takes part in another resync, or this connection has not halted the engine.
    OutOfTurn = 3,
    /// The peer's checkpoint is older than the node's checkpoint, or than the engine's tables.
    TooOld = 4,
    NotFetched = 5,
    Unreadable = 6,
}

pub(crate) type ResyncResult = Result<(), ResyncProblem>;

/// A node's order to its engine. Number 0 is no order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct ResyncOrder {
    pub(crate) number: u32,
    /// 1 if the engine is to load the newest checkpoint, and 0 if it is only to halt.
    pub(crate) loads: u32,
}

/// The result of the step with a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct ResyncReceipt {
    code: u32,
    number: u32,
}

impl ResyncStep {
    pub(super) fn row(self, request: u64, shard: ShardId) -> RequestRow {
        let (flag, number) = match self {
            ResyncStep::Halt(seconds) => (1, seconds),
            ResyncStep::LoadFrom(peer) => (2, peer.0),
            ResyncStep::Cancel => (3, 0),
            ResyncStep::Offer => (4, 0),
        };
        RequestRow { kind: RESYNC, flag, shard: shard.0, request, number, ..RequestRow::default() }
    }

    pub(super) fn from_row(row: &RequestRow) -> Result<ResyncStep, DecodeError> {
        match (row.flag, row.number) {
            (1, seconds) => Ok(ResyncStep::Halt(seconds)),
            (2, peer @ 1..) => Ok(ResyncStep::LoadFrom(NodeId(peer))),
            (3, _) => Ok(ResyncStep::Cancel),
            (4, _) => Ok(ResyncStep::Offer),
            _ => Err(DecodeError::Field("step")),
        }
    }
}

impl ResyncReceipt {
    pub(crate) fn new(number: u32, result: ResyncResult) -> ResyncReceipt {
        ResyncReceipt { number, code: result.err().map_or(0, |problem| problem as u32) }
    }

    /// Returns the result, if the receipt is for the step with this number. An operator's receipt has number 0.
    pub(crate) fn result_of(self, number: u32) -> Option<ResyncResult> {
        (self.number == number).then_some(match self.code {
            0 => Ok(()),
            1 => Err(ResyncProblem::NoEngine),
            3 => Err(ResyncProblem::OutOfTurn),
            4 => Err(ResyncProblem::TooOld),
            5 => Err(ResyncProblem::NotFetched),
            6 => Err(ResyncProblem::Unreadable),
            _ => Err(ResyncProblem::Unsupported),
        })
    }
}
