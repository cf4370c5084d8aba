//! The takeover: replicates a transaction engine, and keeps one of its processes leading.
//!
//! An engine implements [`Engine`] and submits records through a [`Takeover`]. The takeover registers the streams,
//! advances idle streams, resubmits rejected records in order, ends epochs, replays the log before the engine leads,
//! saves checkpoints, and brings all leaderships to one engine that has caught up. `docs/engines.md` is the guide.
//!
//! ```no_run
#![cfg_attr(any(doc, doctest), doc = include_str!("../../tests/engine/takeover/documented.rs"))]
//! ```
//!
//! # Guarantees
//! - **One order.** The takeover stamps all records from one clock. Every engine applies the same records in the order
//!   of their stamps, the leading engine included.
//! - **No gap.** The records of an epoch that live are a prefix of its submits, over all streams. An engine therefore
//!   submits a transaction before other transactions can read its writes.
//! - **One leader for each epoch.** It has applied all earlier epochs before it starts to lead.
//! - **Confirmed reads are linearizable.** After [`Takeover::confirm_read`], the tables hold every record that any
//!   engine had applied or reported as safe before the call.

// submits.rs     the interface to the two ways of submitted records
// bundles/       with bundles: the transactions of all streams share the entries of shard 0
// streams/       without bundles: the clock, and the notices of idle streams
// buffer.rs      without bundles: submitted records, and their resubmission
// port.rs        the way to the node
// leadership.rs  registration, gathering of leaderships, and the beginning and the end of a tenure
// lease.rs       the engine's state for its node; a hung callback, and a silent node
// lag.rs         the engine's lag and speed, and the time at which a leader yields
// brake.rs       slowing a leader down, so that a spare stays near
// filling.rs     the growth of the log, and slowing a leader down until a checkpoint makes room
// reads.rs       confirmed reads
// applier.rs     the order of the callbacks
// origins.rs     the choice between durable tables, checkpoints and the whole log
// saves.rs       the time for a checkpoint, also after a failure
// marks.rs       the time for a mark, which spares an engine with durable tables a checkpoint
// proof.rs       the trial of a cluster's first checkpoint
// digests.rs     the comparison of the engines' tables
// resync.rs      an operator's replacement of the tables
// figures.rs     the figures for operators; `latency.rs` samples the time until a record is safe
// batch.rs       the batches in which the engine gets its records
// shortcut.rs    the way of the own records to the applier
// turns.rs       the order in which engines save
// ledger.rs      the state that these parts share
// locks.rs       locks that outlast a panic
// fates.rs       the fate of each record, the lead and the applied stamp, for readers without a lock
// news.rs        the changes of the ledger that the program waits for
// check/         the test of an engine's functions without nodes
// shell/         rings, threads, files and the clock
//
// Only `shell` and `check` do I/O. The simulator runs all other parts. A *tenure* is the time in which an engine leads:
// it spans one epoch.

pub(crate) mod applier;
mod batch;
mod brake;
pub(crate) mod buffer;
pub(crate) mod bundles;
#[cfg(feature = "client")]
pub(crate) mod check;
mod digests;
mod error;
pub(crate) mod fates;
mod figures;
mod filling;
mod lag;
mod latency;
pub(crate) mod leadership;
pub(crate) mod lease;
pub(crate) mod ledger;
pub(crate) mod locks;
pub(crate) mod marks;
pub(crate) mod news;
pub(crate) mod options;
pub(crate) mod origins;
pub(crate) mod port;
pub(crate) mod proof;
pub(crate) mod reads;
pub(crate) mod resync;
pub(crate) mod saves;
#[cfg(feature = "client")]
mod shell;
pub(crate) mod shortcut;
#[cfg(test)]
mod slowness_tests;
pub(crate) mod streams;
mod stuck;
pub(crate) mod submits;
#[cfg(test)]
mod tests;
pub(crate) mod turns;

use core::fmt;
use std::io;
use std::path::Path;

pub use self::batch::SafeBatch;
#[cfg(feature = "client")]
pub use self::check::{CheckFailure, CheckOptions, EngineRule, check_engine};
pub use self::error::{TakeoverError, TakeoverErrorKind};
#[cfg(feature = "node")]
pub(crate) use self::shell::NodeTarget;
#[cfg(feature = "client")]
pub use self::shell::{ConfirmError, OwnedStream, ReadTicket, RecordRoom, Takeover, TakeoverOptions, TakeoverWatch};
pub use crate::types::TableDigest;
use crate::types::{Epoch, ShardId, Stamp};
pub use crate::wire::engine::EngineState;

/// The functions that an engine supplies to a [`Takeover`].
///
/// One thread of the takeover calls them, one at a time, unless the program [applies records
/// itself](Takeover::wait_applying). A panic ends the takeover: no further function is called, and
/// the engine of another node starts to lead. So does an error, except in a save, a sync, a load or a digest.
/// `last_bookmark` and `load` may take any time. If another function takes longer than [`TakeoverOptions::timeout`],
/// another engine starts to lead, too. `save` gets four times as long.
pub trait Engine: Send + 'static {
    /// Applies a safe record to the tables. Every engine gets every safe record once, in the order of the stamps.
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()>;

    /// Applies several safe records in one call, so that the engine's own threads can apply them in parallel. When the
    /// call returns, the tables must be as if each record had been applied in its order. The whole call must return
    /// within [`TakeoverOptions::timeout`].
    ///
    /// The default passes each record to [`Engine::apply`]. If an engine replaces it, the takeover never calls `apply`.
    #[inline]
    fn apply_batch(&mut self, batch: SafeBatch<'_>) -> io::Result<()> {
        batch.apply_each(|record| self.apply(record))
    }

    /// Writes the tables into `directory`, with exactly the records applied so far. The files may have any names but
    /// `manifest` and `replica`. The takeover makes them durable. An error of the kind `WouldBlock` postpones the
    /// checkpoint. Any other error is reported, and the checkpoint is tried again after a pause.
    ///
    /// A hard link to a file of the tables declares that this file never changes. It is then read and sent only once,
    /// however many checkpoints have it.
    ///
    /// An engine that starts with empty tables saves or pins them once, so that the takeover can warn early. A panic in
    /// that call is only logged.
    fn save(&mut self, directory: &Path) -> io::Result<()> {
        let _ = directory;
        Err(io::Error::new(io::ErrorKind::Unsupported, "the engine has no `save`; add it, or turn off `checkpoints`"))
    }

    /// Pins the tables with exactly the records applied so far, and returns at once. Another thread then writes the
    /// view, while `apply` goes on. `load` waits for that thread. Errors are handled as for `save`. An engine that
    /// returns `None` is not asked again, and saves with [`Engine::save`].
    fn prepare_save(&mut self) -> io::Result<Option<PinnedView>> {
        Ok(None)
    }

    /// Like [`Engine::prepare_save`], which the default calls, with the directory that the view will get. An engine
    /// links its unchanging files here, before it can delete them, and leaves the slow work to the view.
    fn prepare_save_in(&mut self, directory: &Path) -> io::Result<Option<PinnedView>> {
        let _ = directory;
        self.prepare_save()
    }

    /// Returns the last bookmark that is stored in the engine's own tables, or [`Bookmark::default`] if they have none.
    /// The tables must hold exactly the records up to that bookmark. An engine whose tables do not survive a restart
    /// returns `None`.
    ///
    /// This is the first call. With a bookmark, `apply` continues after it, and `load` is called only if the log
    /// cannot be read from there. A bookmark of another history ends the takeover.
    fn last_bookmark(&mut self) -> io::Result<Option<Bookmark>> {
        Ok(None)
    }

    /// Passes the bookmark that the next [`Engine::flush`] must store with its batch, atomically. The batch may be
    /// empty. Called only if [`Engine::last_bookmark`] has returned a value.
    fn store_bookmark(&mut self, bookmark: Bookmark) -> io::Result<()> {
        let _ = bookmark;
        Ok(())
    }

    /// Makes the tables and their bookmark durable as of the last [`Engine::flush`], and returns true.
    /// The log then drops these records without a checkpoint, and the engine saves only when another node, a backup or
    /// an operator needs one. That suits large tables whose files change in place.
    ///
    /// Called only if [`Engine::last_bookmark`] has returned a value. That function is called again after each sync,
    /// and must read the last bookmark from the tables. After false or an error, the engine saves checkpoints instead,
    /// and is not asked again. An error of the kind `WouldBlock` only postpones the sync. It has the time of `save`.
    fn sync_tables(&mut self) -> io::Result<bool> {
        Ok(false)
    }

    /// Replaces the tables by the files that [`Engine::save`] has written on any node, or by empty tables. The
    /// directory is a private copy, which is deleted after the call. Only the files that `save` has linked must not be
    /// changed. An engine with durable tables deletes its bookmark, and any bookmark in the loaded tables.
    ///
    /// The call counts as failed if [`Engine::digest_tables`] then fails, or differs from its value at `save`.
    ///
    /// This is the first call after [`Engine::last_bookmark`]. It is repeated if the log has dropped records that the
    /// engine lacks, or for `plimsoll resync`, but never while the engine leads. After an error, it may be repeated
    /// with an earlier checkpoint or with empty tables, and must discard whatever the failed call has loaded. One
    /// follower with digests loads empty tables and then a new cluster's first checkpoint, before that counts.
    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        match directory {
            None => Ok(()),
            Some(_) => Err(io::Error::new(io::ErrorKind::Unsupported, "the engine has no `load`; add it")),
        }
    }

    /// Returns a checksum of the tables, with exactly the records applied so far. All engines are asked after the same
    /// record, and an engine that differs from a majority [has diverged](Takeover::has_diverged). Equal content must
    /// give an equal value, whatever its layout or the checkpoint that it came from.
    ///
    /// No record is applied during the call, so an engine with large tables updates the value with each write. An
    /// engine that returns `None` is not asked again. An error skips one comparison, and is logged unless its kind is
    /// `WouldBlock`.
    fn digest_tables(&mut self) -> io::Result<Option<TableDigest>> {
        Ok(None)
    }

    /// Reports that the engine may submit in `epoch`. All earlier epochs are applied.
    fn start_leading(&mut self, epoch: Epoch) -> io::Result<()> {
        let _ = epoch;
        Ok(())
    }

    /// Reports that submits in the last epoch are refused. Records that are still pending are applied later, or die.
    ///
    /// The call may join threads that wait for a fate. No record is applied meanwhile, so the pending fates become
    /// [`SubmitFate::Unknown`] once the call has run for [`TakeoverOptions::patience`].
    fn stop_leading(&mut self, cause: StopCause) -> io::Result<()> {
        let _ = cause;
        Ok(())
    }

    /// Completes one or more calls of [`Engine::apply`] or [`Engine::apply_batch`], before their records are reported
    /// as safe and before any other call. All safe records up to `through` were passed.
    fn flush(&mut self, through: Stamp) -> io::Result<()> {
        let _ = through;
        Ok(())
    }

    /// Marks the end of an epoch, after all its safe records and before any record of a later epoch. Records of the
    /// epoch beyond `last` are dead. Epochs without records end, too.
    fn epoch_ended(&mut self, last: Stamp) -> io::Result<()> {
        let _ = last;
        Ok(())
    }
}

/// A place in a cluster's records. An engine with durable tables stores it with them: see [`Engine::last_bookmark`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Bookmark {
    /// Identifies the founding of the cluster. A new or restored cluster has another history. 0: no bookmark.
    pub history: u64,
    /// The tables hold the safe records up to this stamp.
    pub stamp: Stamp,
}

impl Bookmark {
    /// Creates a bookmark from its stored fields.
    pub fn new(history: u64, stamp: Stamp) -> Bookmark {
        Bookmark { history, stamp }
    }
}

type WriteView = dyn FnOnce(&Path) -> io::Result<()> + Send;

/// The tables of an engine as they were at [`Engine::prepare_save`].
pub struct PinnedView(Box<WriteView>);

impl PinnedView {
    /// Creates a view that `write` writes into a directory, as [`Engine::save`] would, with the same errors.
    pub fn new(write: impl FnOnce(&Path) -> io::Result<()> + Send + 'static) -> PinnedView {
        PinnedView(Box::new(write))
    }

    pub(crate) fn write(self, directory: &Path) -> io::Result<()> {
        (self.0)(directory)
    }
}

impl fmt::Debug for PinnedView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PinnedView").finish_non_exhaustive()
    }
}

/// A record that every engine applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SafeRecord<'a> {
    /// The stream that the record was submitted to.
    pub stream: ShardId,
    /// The stamp that the submit has returned.
    pub stamp: Stamp,
    /// The content.
    pub bytes: &'a [u8],
    /// Whether the record was submitted through this takeover.
    pub is_own: bool,
}

/// The reason why an engine stops leading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopCause {
    /// The node has lost a leadership, or the epoch has ended.
    Lost,
    /// The program has called [`Takeover::stop`].
    Stopping,
}

/// The state of a submitted record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SubmitFate {
    /// Not decided yet.
    Pending,
    /// The record and all records before it are committed. Every engine applies it.
    Safe,
    /// No engine ever applies the record, nor a later record of its epoch.
    Dead,
    /// The record may be safe or dead. The takeover has ended, has missed the end of the epoch, or did not issue the
    /// stamp. Or [`Engine::stop_leading`] has kept it from finding out.
    Unknown,
}

/// The reason why a record was not submitted. The record has no stamp and leaves no gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum SubmitRefusal {
    /// The engine does not lead in this epoch. Once it has led, all later submits in the epoch are refused, too.
    #[error("the engine does not lead in this epoch; wait until it leads")]
    NotLeading,
    /// The stream's buffer is full, earlier records must be resubmitted first, or the leader waits for a spare engine.
    #[error("the stream's buffer is full; submit the record again")]
    Busy,
    /// The record is empty or too long.
    #[error("the record has {len_bytes} bytes; allowed are 1 to {max}")]
    Size { len_bytes: usize, max: usize },
    /// The engine has no such stream.
    #[error("stream {stream} does not exist; the engine has {streams}, counted from 0")]
    NoStream { stream: ShardId, streams: u32 },
    /// The node's log might never have room for the record, beside the records that other shards keep.
    #[error("the record has {len_bytes} bytes, but the log has room for at most {max}; raise `log.capacity_mib`")]
    ExceedsLog { len_bytes: usize, max: usize },
    /// A thread owns the stream: see [`Takeover::own_stream`].
    #[error("stream {stream} has an owner; submit through the owner's handle, or use another stream")]
    Owned { stream: ShardId },
    /// The record is too long for a reservation in an owned stream.
    #[error("the record has {len_bytes} bytes, but at most {max} can be written in place; pass it to `submit`")]
    ExceedsRing { len_bytes: usize, max: usize },
}
