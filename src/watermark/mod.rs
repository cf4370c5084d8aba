//! Watermarks, epochs and deferred replay for transaction engines.
//!
//! Each worker thread of an engine has a *stream*: the log of one shard. Every record of a stream carries a
//! [`Stamp`](crate::types::Stamp): the engine's epoch and commit timestamp. Stamps grow strictly along a stream. A
//! transaction can read what other streams have written. It may therefore be acknowledged to its client, and replayed
//! by a follower, only when everything up to its stamp is committed in *every* stream. That limit is the **watermark**.
//!
//! All state here is computed from committed entries, without clock, I/O or messages, so every replica computes the
//! same. [`ControlRecord`] is the meaning of an entry.
//!
//! # The watermark
//! The watermark is the lowest position of all *registered* streams. A stream's position is the stamp of the last whole
//! record in its committed prefix. An idle stream moves its position with [`ControlRecord::Advance`], an entry without
//! payload. It promises that nothing at or before a stamp will follow.
//!
//! Registrations are written to one log only, that of the [`REGISTRY_SHARD`]. Its own stream is registered first. The
//! registry stream's position at a [`ControlRecord::Register`] is the new stream's *floor*, and the new stream may
//! submit only beyond it. The watermark never passes the registry stream. A watermark beyond the floor was therefore
//! computed from a prefix that contains the registration, so it cannot pass a stream that registers late.
//!
//! No stream is registered between the registry stream's end of an epoch and the next epoch. A stream thus counts in
//! every epoch from that of its floor on.
//!
//! # Epochs
//! A failed leader may take transactions with it that others have read from. A change of leader therefore ends the
//! epoch:
//! 1. The stream's new leader *cuts* the epoch once its first entry has committed. It appends
//!    [`ControlRecord::EndOfEpoch`] with `complete: false`. No later entry of the stream belongs to the epoch, and its
//!    position in the epoch stays at the last stamp.
//! 2. The leaders of the other streams see the cut committed and end the epoch too. The record is `complete` if the
//!    engine reports in time that it has submitted all that it had begun. The position then moves to the end of the
//!    epoch. Otherwise the leader cuts the epoch as in step 1.
//! 3. When every registered stream has ended the epoch, the registry shard's leader appends
//!    [`ControlRecord::EpochClosed`] with the lowest of their positions. This leader may fail at any time: its
//!    successor computes the same from committed records.
//!
//! An entry of a closed epoch is *live* if its stamp is at most that lowest position. Otherwise it is *dead*, and no
//! replica ever replays it. The next epoch accepts records as soon as this one has closed.
//!
//! # Restarts of an engine
//! An engine thread that dies loses the transactions that it had begun and not submitted. No leader notices that. The
//! next thread of the stream reports it with [`StreamRequest::CutEpoch`](crate::wire::client::StreamRequest), and the
//! leader cuts the epoch as a new leader would. The thread begins nothing before the cut has committed and the next
//! epoch is open. The leader accepts only the first end of an epoch as a cut. So nothing of a later epoch had begun
//! before it, and all lost transactions are at or before that end. If the answer is that the epoch is closed, the
//! thread repeats the request for the next epoch.
//!
//! A stream may end for good while an epoch ends. Its position is then infinite, except in an epoch that it had already
//! ended: there the position at that end counts. A leader rejects the end of a stream while it owes a cut.
//!
//! # Rejected records
//! A thread may have many records in flight. A leader can reject one of them, for example because it is busy or about
//! to transfer leadership. It then accepts none with a later stamp until the engine resubmits that record or gives it
//! up. Otherwise the watermark would pass a transaction that others may have read from.
//!
//! The engine resubmits rejected records with the same stamps, in order. It gives a record up with
//! [`StreamRequest::CutEpoch`](crate::wire::client::StreamRequest) if another transaction may have read from it, and
//! with `Advance` if not.
//!
//! # Records of several transactions
//! A record is live or dead as a whole, by its one stamp. An engine that puts several transactions into one record must
//! divide and stamp the records of all its streams alike. Whatever a transaction has read from needs a stamp that is
//! not greater than that of the transaction's own record. Otherwise an epoch can end between the two, and the
//! transaction outlives what it has read.
//!
//! This is the scheme of the paper on Mako ("Mako: Speculative Distributed Transactions with Geo-Replication", OSDI
//! 2025), with its replicated configuration kept in the registry shard's log.

#[cfg(feature = "node")]
pub(crate) mod choice;
pub mod control;
#[cfg(any(feature = "node", feature = "sim"))]
pub(crate) mod cut;
#[cfg_attr(not(internals), doc(hidden))]
pub mod encoding;
pub mod epochs;
pub(crate) mod hints;
pub(crate) mod need;
pub mod replay;
pub mod table;
#[cfg(test)]
mod tests;
pub(crate) mod tracker;

use crate::types::ShardId;

pub use self::control::ControlRecord;
pub use self::encoding::StreamBase;
pub use self::epochs::{EpochState, StreamPosition, Visibility};

/// The shard whose log holds registrations of streams and ends of epochs.
pub const REGISTRY_SHARD: ShardId = ShardId(0);

/// Closed epochs whose last live timestamps every node keeps.
pub const EPOCHS_KEPT: u32 = 64;
