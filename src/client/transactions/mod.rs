//! Reader of an engine's safe transactions.
//!
//! `search` finds where each stream's log must be read from. `feed` turns one stream's entries into transactions, and
//! `merge` orders them and leaves out the dead ones. All three do no I/O: they see the logs through [`StreamLogs`],
//! which `remote` implements over TCP.

mod feed;
mod merge;
mod remote;
mod search;
#[cfg(test)]
mod tests;

use core::time::Duration;

use self::merge::StreamMerge;
use self::remote::RemoteLogs;
use self::search::stamp_after;
use super::{ClientError, ClientOptions, Reader, after};
use crate::types::{Index, NodeId, ShardId, Stamp};
use crate::watermark::epochs::Registry;
use crate::watermark::{REGISTRY_SHARD, StreamBase};
use crate::wire::attach::history_of;

/// A transaction that every engine of the cluster applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SafeTransaction<'a> {
    /// The stream to which the engine has submitted the transaction.
    pub stream: ShardId,
    /// The transaction's epoch and timestamp.
    pub stamp: Stamp,
    /// The submitted bytes.
    pub bytes: &'a [u8],
}

/// The reason why a [`TransactionReader`] cannot return the next transaction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum TransactionReadError {
    /// No node could serve a request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cluster serves no engine.
    #[error("the cluster has no transactions, because `engine.streams` is false; read the records of a shard instead")]
    NoStreams,
    /// The log may have dropped transactions from the stamp `wanted` on. It has all transactions from `first` on.
    #[error(
        "the log may have dropped transactions from {wanted} on, and has all from {first} on; read from there, and take \
         the earlier transactions from a checkpoint"
    )]
    Dropped { wanted: Stamp, first: Stamp },
    /// A committed entry cannot be read past.
    #[error("entry {index} of shard {shard} cannot be read: {what}; read from a later stamp")]
    Entry { shard: ShardId, index: Index, what: String },
    /// The saved stamp is from another history than the cluster's.
    #[error(
        "the stamp is from history {saved:014x}, but the cluster has history {found:014x}: it was founded anew, restored \
         or imported, and gives the same stamps to other transactions; rebuild your copy of the transactions"
    )]
    OtherHistory { saved: u64, found: u64 },
    /// The stamp `wanted` came without its history. The cluster was restored or imported, and has the history `found`.
    #[error(
        "the stamp {wanted} needs its history, because the cluster was restored or imported, and gives earlier stamps \
         to other transactions. If you saved the stamp before that, rebuild your copy of the transactions. For a stamp \
         of the present cluster, add `--history {found:014x}`, or call `resume` with that history"
    )]
    HistoryNeeded { wanted: Stamp, found: u64 },
    /// The cluster has not reached the epoch of the stamp `wanted`.
    #[error(
        "the cluster has not reached the epoch of the stamp {wanted}; correct the stamp, or rebuild your copy of the \
         transactions if the cluster was restored or imported"
    )]
    FutureEpoch { wanted: Stamp },
}

/// Reads an engine's safe transactions in the order of their stamps, and follows new ones. It never returns a dead
/// transaction. It works with and without bundles.
///
/// The reader begins with the oldest stamp from which the log has all transactions, unless
/// [`TransactionReader::resume`] names a stamp. Transactions with equal stamps come in the order of their streams; a
/// takeover issues no stamp twice.
///
/// ```no_run
/// # use core::time::Duration;
/// # use plimsoll::{ClientOptions, Stamp, TransactionReadError, TransactionReader};
/// # fn export(options: ClientOptions, history: u64, from: Stamp) -> Result<(), TransactionReadError> {
/// let mut reader = TransactionReader::open_any(options)?;
/// reader.resume(history, from);
/// reader.confirm(Duration::from_secs(5))?;
/// while let Some(transaction) = reader.next_transaction(Duration::ZERO)? {
///     println!("{} bytes at {}", transaction.bytes.len(), transaction.stamp);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct TransactionReader {
    logs: RemoteLogs,
    merge: StreamMerge,
    /// The history that the caller has named, until it was compared with the cluster's history.
    unchecked_history: Option<u64>,
    /// The stamp that the caller has named, until the cluster is known to have reached its epoch.
    unchecked_stamp: Option<Stamp>,
    /// The latest stamp that this reader has led its caller to. A seek up to there needs no history.
    reached: Stamp,
}

impl super::Client {
    /// Opens a reader like [`TransactionReader::open_any`], which shares this client's knowledge of the cluster.
    pub fn transactions(&self) -> Result<TransactionReader, TransactionReadError> {
        TransactionReader::of_any(self.handle()?)
    }
}

impl TransactionReader {
    /// Creates a reader that may use any node, and changes nodes like [`Reader::open_any`]. Fails if no node can be
    /// reached, or the cluster serves no engine.
    pub fn open_any(options: ClientOptions) -> Result<TransactionReader, TransactionReadError> {
        TransactionReader::new(Reader::open_any(options, REGISTRY_SHARD, Index(1))?)
    }

    /// Creates a reader of `node` alone. Fails if the node cannot be reached, or the cluster serves no engine.
    pub fn open(options: ClientOptions, node: NodeId) -> Result<TransactionReader, TransactionReadError> {
        TransactionReader::new(Reader::open(options, node, REGISTRY_SHARD, Index(1))?)
    }

    /// Turns a handle into a reader that may use any node.
    pub(crate) fn of_any(client: super::Client) -> Result<TransactionReader, TransactionReadError> {
        TransactionReader::new(Reader::of_any(client, REGISTRY_SHARD, Index(1))?)
    }

    fn new(reader: Reader) -> Result<TransactionReader, TransactionReadError> {
        if !reader.client.has_streams() {
            return Err(TransactionReadError::NoStreams);
        }
        Ok(TransactionReader {
            logs: RemoteLogs::new(reader),
            merge: StreamMerge::new(None),
            unchecked_history: None,
            unchecked_stamp: None,
            reached: stamp_after(Stamp::default()),
        })
    }

    /// Continues with the first transaction whose stamp is `from` or later. No transaction needs to have that stamp.
    /// The next read finds the place by a binary search, or fails with [`TransactionReadError::Dropped`] or
    /// [`TransactionReadError::FutureEpoch`]. For a stamp that you have saved, use [`TransactionReader::resume`].
    ///
    /// In a cluster that was restored or imported, the read fails with [`TransactionReadError::HistoryNeeded`] unless
    /// this reader has reached the stamp before, or has named it in an error.
    pub fn seek(&mut self, from: Stamp) {
        self.merge = StreamMerge::new(Some(from));
        self.unchecked_history = None;
        self.unchecked_stamp = Some(from);
    }

    /// Continues at a saved stamp, like [`TransactionReader::seek`]. `history` is the [`TransactionReader::history`]
    /// that was saved with the stamp. Reads fail with [`TransactionReadError::OtherHistory`] if the cluster has another
    /// history, because a restored or imported cluster gives the same stamps to other transactions.
    pub fn resume(&mut self, history: u64, from: Stamp) {
        self.seek(from);
        self.unchecked_history = Some(history);
    }

    /// Returns the id of the cluster's history, which an engine's bookmark has, too. It never changes for this reader.
    /// Fails if no node knows it within `timeout`, as before the cluster's first election.
    pub fn history(&mut self, timeout: Duration) -> Result<u64, TransactionReadError> {
        Ok(history_of(self.logs.founding(timeout)?))
    }

    /// Continues with the oldest stamp from which the log has all transactions.
    pub fn seek_oldest(&mut self) {
        self.merge = StreamMerge::new(None);
        self.unchecked_history = None;
        self.unchecked_stamp = None;
    }

    /// Makes sure that [`TransactionReader::next_transaction`] does not return `None` before it has returned all
    /// transactions that are safe now. Fails if shard 0 has no leader that answers within `timeout`. The reader asks
    /// the leader of another stream when it reaches the end of that stream, with the same timeout.
    pub fn confirm(&mut self, timeout: Duration) -> Result<(), TransactionReadError> {
        Ok(self.logs.confirm(timeout)?)
    }

    /// Returns the next transaction. `None` if all safe transactions were read and none became safe within `wait`.
    ///
    /// # Errors
    /// If the log has dropped transactions that the reader has not returned, an entry is invalid, or all nodes fail as
    /// for [`Reader::next_record`]. An error skips no transaction: the next call tries the same transaction again.
    pub fn next_transaction(&mut self, wait: Duration) -> Result<Option<SafeTransaction<'_>>, TransactionReadError> {
        self.logs.begin_call(after(wait))?;
        self.check_start()?;
        let next = self.merge.next(&mut self.logs);
        match &next {
            Ok(Some(transaction)) => self.reached = self.reached.max(stamp_after(transaction.stamp)),
            Err(TransactionReadError::Dropped { first, .. }) => self.reached = self.reached.max(*first),
            _ => {}
        }
        next
    }

    /// Fails if the place that the caller has named may not be from this cluster.
    fn check_start(&mut self) -> Result<(), TransactionReadError> {
        let Some(wanted) = self.unchecked_stamp else { return Ok(()) };
        let founding = self.logs.founding(self.logs.deadline())?;
        let found = history_of(founding);
        match self.unchecked_history {
            Some(saved) if saved != found => return Err(TransactionReadError::OtherHistory { saved, found }),
            None if founding.is_restored() && wanted > self.reached => {
                return Err(TransactionReadError::HistoryNeeded { wanted, found });
            }
            _ => {}
        }
        if !self.logs.has_epoch(wanted.epoch)? {
            return Err(TransactionReadError::FutureEpoch { wanted });
        }
        self.unchecked_history = None;
        self.unchecked_stamp = None;
        Ok(())
    }
}

/// The committed logs of a cluster's streams.
trait StreamLogs {
    /// Returns a recent registry and the last entry of shard 0 that it covers.
    fn registry(&mut self) -> Result<(Registry, Index), ClientError>;

    /// Returns the entries that the longest log of a shard holds.
    fn extent(&mut self, shard: ShardId) -> Result<StreamExtent, ClientError>;

    /// Returns about `bytes_max` of checked entries, and the index of the first one. That index is after `from` if only
    /// no-ops were dropped before it; the entries may then be empty. `None` if `from` is not committed in time.
    fn read(&mut self, shard: ShardId, from: Index, bytes_max: u32) -> Result<Option<(Index, Vec<u8>)>, ClientError>;
}

/// The entries that a stream's log holds.
#[derive(Clone, Debug, Default)]
struct StreamExtent {
    first: Index,
    commit: Index,
    /// The state at some entry from the one before `first` on. The default for a whole log.
    base: StreamBase,
    /// No dropped transaction has a later stamp. `None` if no node knows more than the base tells.
    last_dropped: Option<Stamp>,
}
