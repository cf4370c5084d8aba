//! [`AsyncWriter`]: the writer for tokio.

use core::time::Duration;
use std::os::fd::OwnedFd;
use std::time::Instant;

use tokio::io::unix::AsyncFd;

use super::driver::{WAIT_MAX, watch};
use crate::client::{ClientError, SubmitError, Writer, WriterError};
use crate::types::Index;

/// A [`Writer`] for tokio, from [`AsyncClient::writer`](super::AsyncClient::writer). It has connections of its own and
/// no task, so its records advance only during its calls. Dropping the future of a call loses no record that the writer
/// has taken.
#[derive(Debug)]
pub struct AsyncWriter {
    /// A copy of the writer's descriptor.
    events: AsyncFd<OwnedFd>,
    writer: Writer,
}

impl AsyncWriter {
    pub(super) fn new(writer: Writer) -> Result<AsyncWriter, ClientError> {
        let events = watch(&writer.client).map_err(|error| ClientError::System(error.to_string()))?;
        Ok(AsyncWriter { events, writer })
    }

    /// Takes a record like [`Writer::submit`], and waits while too many are outstanding. The record leaves during such
    /// a wait, or during the next [`AsyncWriter::append`] or [`AsyncWriter::flush`].
    pub async fn submit(&mut self, number: u64, payload: &[u8]) -> Result<bool, WriterError> {
        loop {
            match self.writer.submit(number, payload) {
                Err(WriterError::Submit(SubmitError::Full)) => self.await_commit(self.committed() + 1).await?,
                submitted => return submitted,
            }
        }
    }

    /// Submits a record, and waits until it has committed: see [`Writer::append`].
    pub async fn append(&mut self, number: u64, payload: &[u8]) -> Result<bool, WriterError> {
        let is_new = self.submit(number, payload).await?;
        self.await_commit(number).await?;
        Ok(is_new)
    }

    /// Waits until all submitted records have committed. Returns [`AsyncWriter::committed`].
    pub async fn flush(&mut self) -> Result<u64, WriterError> {
        self.writer.queue.check()?;
        self.await_commit(self.next_number() - 1).await?;
        Ok(self.committed())
    }

    /// The number of the last record that this writer knows to be committed.
    pub fn committed(&self) -> u64 {
        self.writer.committed()
    }

    /// The number for the next new record.
    pub fn next_number(&self) -> u64 {
        self.writer.next_number()
    }

    /// The number of this writer among the shard's writers, from 1.
    pub fn generation(&self) -> u32 {
        self.writer.generation()
    }

    /// The number of a recent committed record, and the index for its release: see [`Writer::last_entry`].
    pub fn last_entry(&self) -> (u64, Index) {
        self.writer.last_entry()
    }

    async fn await_commit(&mut self, number: u64) -> Result<(), WriterError> {
        while self.committed() < number {
            let before = self.committed();
            if self.writer.poll(Duration::ZERO)? > before {
                tokio::task::coop::consume_budget().await;
                continue;
            }
            let now = Instant::now();
            let due = now + self.writer.client.next_wait(now, now + WAIT_MAX);
            tokio::select! {
                // The poll that follows reads everything that has caused this event.
                Ok(mut ready) = self.events.readable() => ready.clear_ready(),
                () = tokio::time::sleep_until(due.into()) => {}
            }
        }
        Ok(())
    }
}
