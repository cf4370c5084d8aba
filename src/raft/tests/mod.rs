//! Tests of the whole protocol: several nodes with disks, and a network that loses, duplicates and reorders messages.
#![allow(clippy::unwrap_used)]

mod beginnings;
mod cluster;
mod malformed;
mod random;
mod slow_votes;
mod transcripts;
mod waits;

use crate::types::{EntryId, Index, Term};

pub(super) fn entry(term: u64, index: u64) -> EntryId {
    EntryId { term: Term(term), index: Index(index) }
}
