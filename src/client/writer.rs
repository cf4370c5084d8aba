//! [`Writer`]: appends numbered records to one shard, each of them once.

use core::time::Duration;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Instant;

use super::inherited::check_process;
use super::requests::{Response, unexpected_response};
use super::submitter::request::Repeat;
use super::submitter::writer::WriterQueue;
use super::{Client, ClientError, ClientOptions, Completion, SubmitError, WriterError};
use crate::client::after;
use crate::types::{Epoch, Index, ShardId};
use crate::wire::client::{Outcome, Request};

/// Longest wait of one poll in the calls that have no timeout. The writer's deadline ends these calls.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The only writer of a shard. Its records have the numbers 1, 2, 3 and so on, over all writers that the shard ever
/// has.
///
/// Opening a writer replaces the shard's earlier writer: none of its records enters the shard afterwards. From the
/// first opening on, the shard takes no records of plain clients. The caller gives each record its number. A record
/// that is repeated with its number is not appended again, after an error as well as after a restart.
///
/// ```no_run
/// use plimsoll::{ClientOptions, ShardId, Writer};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut writer = Writer::open(ClientOptions::for_cluster("local", &["127.0.0.1:7200"])?, ShardId(1))?;
/// for number in writer.next_number()..=100 {
///     writer.append(number, format!("payment {number}").as_bytes())?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Writer {
    pub(super) client: Client,
    pub(super) queue: WriterQueue,
    shard: ShardId,
    completions: Vec<Completion>,
}

impl Client {
    /// Opens the shard's writer like [`Writer::open`]. It has connections of its own, and shares this client's
    /// knowledge of the cluster.
    pub fn writer(&self, shard: ShardId) -> Result<Writer, WriterError> {
        Writer::open_while(self.handle()?, shard, || true)
    }

    /// Returns the number of the last record that the shard's writers have committed, and replaces no writer. `None` if
    /// the shard has never had a writer. Fails if no leader answers within `timeout`, or the client may not write.
    pub fn last_number(&mut self, shard: ShardId, timeout: Duration) -> Result<Option<u64>, ClientError> {
        // No writer has generation 0, so the leader refuses the opening, and names its state.
        let ask = |request| Request::OpenWriter { request, shard, generation: Epoch(0) };
        self.request_leader(shard, timeout, Repeat::UntilDecided, |client, node, until| {
            match client.request(node, shard, until, ask)? {
                Response::Outcome(Outcome::Behind { last }) => Ok((last.epoch > Epoch(0)).then_some(last.timestamp.0)),
                Response::Outcome(Outcome::Invalid) => Ok(None),
                answer => Err(unexpected_response(node, answer)),
            }
        })
    }
}

impl Writer {
    /// Connects, and replaces the shard's earlier writer. [`Writer::committed`] is then the number of the shard's last
    /// record, or 0.
    ///
    /// # Errors
    /// If no leader commits the opening within about two deadlines, a member of release 0.1.3 holds writers back, or
    /// an engine or a state machine uses the shard.
    pub fn open(options: ClientOptions, shard: ShardId) -> Result<Writer, WriterError> {
        Writer::open_while(Client::connect(options)?, shard, || true)
    }

    /// Turns a handle into a writer. Stops its attempts once the writer is not wanted, and returns an unopened writer.
    pub(crate) fn open_while(
        mut client: Client,
        shard: ShardId,
        is_wanted: impl Fn() -> bool,
    ) -> Result<Writer, WriterError> {
        client.submitter.options.strict_order = true;
        let queue = WriterQueue::new(&client.submitter, shard)?;
        let mut writer = Writer { client, queue, shard, completions: Vec::new() };
        while writer.queue.is_opening() && is_wanted() {
            writer.poll(super::options::RETRY_PAUSE)?;
        }
        Ok(writer)
    }

    /// Takes a record, which the next [`Writer::poll`] sends. Never blocks. Returns false, and takes nothing, if the
    /// shard or the writer already has a record with this number. Only the bytes of uncommitted records are compared.
    ///
    /// # Errors
    /// If the number leaves a gap, the length is invalid, or the writer is replaced. [`SubmitError::Full`] if the
    /// limits of [`ClientOptions`] are reached: poll first.
    pub fn submit(&mut self, number: u64, payload: &[u8]) -> Result<bool, WriterError> {
        check_process(self.client.generation)?;
        self.queue.submit(&self.client.submitter, number, payload)
    }

    /// Sends the submitted records, and waits up to `timeout` until further records commit. Returns
    /// [`Writer::committed`].
    ///
    /// # Errors
    /// [`WriterError::Replaced`] is final. After any other error, the writer still has its records, and tries again in
    /// the next call.
    pub fn poll(&mut self, timeout: Duration) -> Result<u64, WriterError> {
        check_process(self.client.generation)?;
        let until = after(timeout);
        let before = (self.queue.is_opening(), self.committed());
        loop {
            self.queue.check()?;
            let now = Instant::now();
            let time = self.client.time(now);
            self.queue.send(&mut self.client.submitter, time);
            let pause = self.queue.next_wake(&self.client.submitter).since(time);
            self.client.poll(until.saturating_duration_since(now).min(pause), &mut self.completions);
            let now = Instant::now();
            let time = self.client.time(now);
            let has_news = !self.completions.is_empty();
            for completion in self.completions.drain(..) {
                self.queue.on_completion(&mut self.client.submitter, &completion, time);
            }
            self.queue.check()?;
            // A failed attempt is followed by the next one, even if the caller does not wait.
            if before != (self.queue.is_opening(), self.committed()) || now >= until && !has_news {
                return Ok(self.committed());
            }
        }
    }

    /// Submits a record, and waits until it has committed. Returns false if the shard or the writer already had a
    /// record with this number. After an error, repeat the call with the same number and bytes.
    pub fn append(&mut self, number: u64, payload: &[u8]) -> Result<bool, WriterError> {
        let is_new = loop {
            match self.submit(number, payload) {
                Err(WriterError::Submit(SubmitError::Full)) => self.poll(WAIT_MAX)?,
                submitted => break submitted?,
            };
        };
        while self.committed() < number {
            self.poll(WAIT_MAX)?;
        }
        Ok(is_new)
    }

    /// Waits until all submitted records have committed. Returns [`Writer::committed`].
    pub fn flush(&mut self) -> Result<u64, WriterError> {
        self.queue.check()?;
        while self.queue.is_busy() {
            self.poll(WAIT_MAX)?;
        }
        Ok(self.committed())
    }

    /// The number of the last record that this writer knows to be committed. All earlier records are committed, too.
    pub fn committed(&self) -> u64 {
        self.queue.committed()
    }

    /// The number for the next new record.
    pub fn next_number(&self) -> u64 {
        self.queue.next_number()
    }

    /// The number of this writer among the shard's writers, from 1. Readers see it as the epoch of its records.
    pub fn generation(&self) -> u32 {
        self.queue.generation().0
    }

    /// The number of a recent committed record, and an index. A [release](Writer::release) up to that index covers the
    /// records up to that number, and no later record.
    pub fn last_entry(&self) -> (u64, Index) {
        self.queue.last_entry()
    }

    /// Lets all nodes drop the shard's entries up to `through`, as [`Client::release`] does. The numbers go on.
    pub fn release(&mut self, through: Index) -> Result<(), WriterError> {
        self.client.release(self.shard, through, self.client.options.deadline)?;
        Ok(())
    }
}

/// An epoll descriptor that is readable when [`Writer::poll`] has work. It does not signal timers: poll every few
/// milliseconds while records are not committed.
impl AsFd for Writer {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.client.as_fd()
    }
}
