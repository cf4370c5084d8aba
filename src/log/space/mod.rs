//! Decides what a log may delete, and what it has room for. Computes with numbers alone, and knows no disk.
//!
//! | Question | Answer |
//! |---|---|
//! | Which entries does a shard still need? | [`retention::ShardRetention`] |
//! | How much room does the next state of a state machine need? | [`retention::ShardRetention::state_room_bytes`] |
//! | How far have the states got that are being stored? | [`states::BegunStates`] |
//! | Does a record have room? | [`room::LogFill::admit`] |
//! | Is a rewrite due, and worth its cost? | [`needed::NeededBytes`] |

pub(super) mod needed;
pub(super) mod retention;
pub(super) mod room;

pub(super) mod states;
#[cfg(test)]
mod tests;
