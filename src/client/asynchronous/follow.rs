//! [`RecordStream`]: the committed records of a shard, for tokio.

use core::pin::Pin;
use core::task::{Context, Poll};
use core::time::Duration;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::client::inherited::check_process;
use crate::client::{ClientError, CommittedRecord, Reader};
use crate::os::fork::ForkGeneration;
use crate::types::{EntryId, Epoch, Timestamp};

/// Bytes that a stream reads ahead of its consumer. A longer record waits alone.
const AHEAD_BYTES_MAX: usize = 4 << 20;

/// Time after which the thread notices that its stream was dropped.
const WAIT: Duration = Duration::from_millis(100);

/// A committed record that owns its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OwnedRecord {
    /// The record's entry in the log. To continue behind the record, follow from the next index.
    pub id: EntryId,
    /// The engine's commit timestamp.
    pub timestamp: Timestamp,
    /// The engine's epoch.
    pub epoch: Epoch,
    /// The record's number, if a writer has appended it.
    pub number: Option<u64>,
    /// The submitted bytes.
    pub payload: Vec<u8>,
}

type Item = Result<OwnedRecord, ClientError>;

/// The records of [`AsyncClient::follow`](super::AsyncClient::follow), in order and without gaps. It ends only after an
/// error: if all nodes fail, or if they have dropped the next record. It is also a `futures_core::Stream`.
#[derive(Debug)]
pub struct RecordStream {
    records: mpsc::UnboundedReceiver<(Item, Option<OwnedSemaphorePermit>)>,
    /// `None` after a forked child has got its error.
    generation: Option<ForkGeneration>,
}

impl RecordStream {
    pub(super) fn start(mut reader: Reader) -> Result<RecordStream, ClientError> {
        let (sender, records) = mpsc::unbounded_channel();
        let room = Arc::new(Semaphore::new(AHEAD_BYTES_MAX));
        let runtime = tokio::runtime::Handle::current();
        // Not the runtime's pool, whose threads a shutdown waits for.
        let thread = crate::os::thread::spawn("follow", move || {
            while !sender.is_closed() {
                match reader.next_record(WAIT) {
                    Ok(None) => {}
                    Ok(Some(record)) => {
                        let size_bytes = (size_of::<OwnedRecord>() + record.payload.len()).min(AHEAD_BYTES_MAX);
                        // Dropping the stream drops the waiting records, which frees their room.
                        let permit = runtime.block_on(Arc::clone(&room).acquire_many_owned(size_bytes as u32));
                        let _ = sender.send((Ok(record.into()), permit.ok()));
                    }
                    Err(error) => {
                        let _ = sender.send((Err(error), None));
                        return;
                    }
                }
            }
        });
        thread.map_err(|error| ClientError::System(error.to_string()))?;
        Ok(RecordStream { records, generation: Some(ForkGeneration::current()) })
    }

    /// Waits for the next record. Dropping the future loses no record.
    pub async fn next(&mut self) -> Option<Result<OwnedRecord, ClientError>> {
        core::future::poll_fn(|context| self.poll_record(context)).await
    }

    fn poll_record(&mut self, context: &mut Context<'_>) -> Poll<Option<Item>> {
        let Some(generation) = self.generation else { return Poll::Ready(None) };
        if let Err(error) = check_process(generation) {
            self.generation = None;
            return Poll::Ready(Some(Err(error)));
        }
        self.records.poll_recv(context).map(|received| received.map(|(item, _room)| item))
    }
}

impl futures_core::Stream for RecordStream {
    type Item = Result<OwnedRecord, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_record(context)
    }
}

impl From<CommittedRecord<'_>> for OwnedRecord {
    fn from(record: CommittedRecord<'_>) -> OwnedRecord {
        OwnedRecord {
            id: record.id,
            timestamp: record.timestamp,
            epoch: record.epoch,
            number: record.number(),
            payload: record.payload.to_vec(),
        }
    }
}
