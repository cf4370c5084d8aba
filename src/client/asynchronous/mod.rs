//! [`AsyncClient`]: the client for tokio. One task drives a [`Client`], so its guarantees hold here, too.

mod driver;
mod follow;
mod sequence;
mod writer;

use core::fmt;
use core::panic::{RefUnwindSafe, UnwindSafe};
use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Mutex, mpsc, oneshot};

use self::driver::{ClientDriver, QueuedSubmit};
pub use self::follow::{OwnedRecord, RecordStream};
use self::sequence::OpenSequences;
pub use self::writer::AsyncWriter;
use super::inherited::check_process;
use super::{
    Client, ClientError, ClientOptions, Reader, SharedView, Submit, SubmitError, SubmitOutcome, Writer, WriterError,
};
use crate::os::fork::ForkGeneration;
use crate::types::{EntryId, Index, ShardId};

/// Submits that may wait for the driving task. Further calls wait for room.
const QUEUED_MAX: usize = 256;

/// A client for tokio. Clones share the connections, which close when the last clone is dropped and all its submits
/// have ended. Needs a runtime with I/O and timers.
///
/// ```no_run
/// use plimsoll::{AsyncClient, ClientOptions, ShardId};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = AsyncClient::connect(ClientOptions::for_cluster("local", &["127.0.0.1:7200"])?).await?;
/// println!("committed at {}", client.append(ShardId(0), "a record").await?);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct AsyncClient {
    queue: mpsc::Sender<QueuedSubmit>,
    view: Arc<SharedView>,
    /// Held while the writer of a shard is opened.
    openings: Arc<Mutex<BTreeMap<ShardId, Arc<Mutex<()>>>>>,
    sequences: Arc<OpenSequences>,
    generation: ForkGeneration,
}

// The locks guard no state that a panic can leave half changed.
impl UnwindSafe for AsyncClient {}
impl RefUnwindSafe for AsyncClient {}

/// The reason why a record has no acknowledgement.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AppendError {
    /// The record's length or shard is invalid. Nothing was sent.
    #[error(transparent)]
    Invalid(SubmitError),
    /// The submit has ended without a commit. See [`AppendError::is_unknown`].
    #[error("{0}")]
    Outcome(SubmitOutcome),
}

impl AsyncClient {
    /// Connects as [`Client::connect`] does, and starts the task that drives the connections.
    pub async fn connect(options: ClientOptions) -> Result<AsyncClient, ClientError> {
        let client =
            unblock(move || Client::connect(ClientOptions { spin: core::time::Duration::ZERO, ..options })).await?;
        let (queue, submits) = mpsc::channel(QUEUED_MAX);
        let view = Arc::clone(&client.view);
        let driver = ClientDriver::new(client, submits).map_err(|error| ClientError::System(error.to_string()))?;
        tokio::spawn(driver.run());
        Ok(AsyncClient {
            queue,
            view,
            openings: Arc::default(),
            sequences: Arc::default(),
            generation: ForkGeneration::current(),
        })
    }

    /// Appends a record, and returns its entry once a quorum has it. The client follows changes of the leader, and
    /// never appends a record twice.
    ///
    /// A record is behind every record whose `append` has returned before. If the future is dropped, the record may
    /// still commit.
    ///
    /// A task may have several appends to a shard outstanding. If one fails, the later ones end as
    /// [`SubmitOutcome::Withdrawn`], unless [`ClientOptions::strict_order`] is off. The appends of other tasks go on.
    pub async fn append(&self, shard: ShardId, payload: impl Into<Vec<u8>>) -> Result<EntryId, AppendError> {
        self.send(Submit::new(shard, &[]), payload.into()).await
    }

    /// Like [`AsyncClient::append`], with all fields of a submit. Copies the payload.
    pub async fn submit(&self, submit: Submit<'_>) -> Result<EntryId, AppendError> {
        let Submit { shard, payload, timestamp, epoch, acks, session, serial } = submit;
        self.send(Submit { shard, payload: &[], timestamp, epoch, acks, session, serial }, payload.to_vec()).await
    }

    /// Returns the committed records of a shard from this index on, and then each new record. The stream has a thread
    /// and connections of its own, and changes to another node when its node fails.
    pub async fn follow(&self, shard: ShardId, from: Index) -> Result<RecordStream, ClientError> {
        RecordStream::start(Reader::of_any(self.handle().await?, shard, from)?)
    }

    /// Like [`AsyncClient::follow`], from the oldest record that a node still has.
    pub async fn follow_oldest(&self, shard: ShardId) -> Result<RecordStream, ClientError> {
        let mut reader = Reader::of_any(self.handle().await?, shard, Index(1))?;
        reader.seek_oldest();
        RecordStream::start(reader)
    }

    /// Opens the shard's writer, as [`Writer::open`] does.
    pub async fn writer(&self, shard: ShardId) -> Result<AsyncWriter, WriterError> {
        check_process(self.generation)?;
        // An opening may be in flight when its future is dropped, and must not replace the writer of a later call.
        let opening = Arc::clone(self.openings.lock().await.entry(shard).or_default());
        let turn = opening.lock_owned().await;
        let client = self.handle().await?;
        let (wish, _wanted) = oneshot::channel::<()>();
        let (writer, _turn) =
            unblock(move || Ok((Writer::open_while(client, shard, || !wish.is_closed()), turn))).await?;
        Ok(AsyncWriter::new(writer?)?)
    }

    /// Lets all nodes drop the shard's entries up to `through`, as [`Client::release`] does. Each call has connections
    /// of its own.
    pub async fn release(&self, shard: ShardId, through: Index) -> Result<(), ClientError> {
        let mut client = self.handle().await?;
        unblock(move || client.release(shard, through, client.options.deadline).map(drop)).await
    }

    /// Opens another handle of the client's view.
    async fn handle(&self) -> Result<Client, ClientError> {
        check_process(self.generation)?;
        let view = Arc::clone(&self.view);
        unblock(move || Client::join(view, None)).await
    }

    async fn send(&self, fields: Submit<'static>, payload: Vec<u8>) -> Result<EntryId, AppendError> {
        if self.generation.is_inherited() {
            return Err(AppendError::Outcome(SubmitOutcome::Withdrawn));
        }
        let (reply, outcome) = oneshot::channel();
        let mut place = self.view.options.strict_order.then(|| self.sequences.join(fields.shard));
        let sequence = place.as_ref().map(|place| Arc::clone(&place.sequence));
        // The task ends early only with its runtime.
        let queued = self.queue.send(QueuedSubmit { fields, payload, sequence, reply }).await;
        queued.map_err(|_| AppendError::Outcome(SubmitOutcome::Withdrawn))?;
        let result = outcome.await.unwrap_or(Err(AppendError::Outcome(SubmitOutcome::Unknown)));
        if let Some(place) = &mut place {
            place.has_failed = result.is_err();
        }
        result
    }
}

/// Runs a call that blocks on a thread of its own. A runtime that is dropped would wait for a thread of its pool.
async fn unblock<T: Send + 'static>(
    call: impl FnOnce() -> Result<T, ClientError> + Send + 'static,
) -> Result<T, ClientError> {
    let (sender, result) = oneshot::channel();
    // The caller may have dropped its future.
    let thread = crate::os::thread::spawn("connect", move || drop(sender.send(call())));
    thread.map_err(|error| ClientError::System(error.to_string()))?;
    result.await.unwrap_or_else(|_| Err(ClientError::AllFailed("the connecting thread has panicked".to_owned())))
}

impl AppendError {
    /// Whether the record may be in the log. Otherwise it is not, and appending it again is safe.
    pub fn is_unknown(self) -> bool {
        matches!(self, AppendError::Outcome(outcome) if outcome.is_unknown())
    }
}

/// Shows the text, because `main` prints its error in this form.
impl fmt::Debug for AppendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AppendError({self})")
    }
}
