//! A writer as a state machine without I/O, on top of a [`Submitter`].
//!
//! The leader appends a record only if it has the writer's generation and the next number, so sending a record again is
//! always safe. The writer keeps each record until it has committed. After any other outcome it waits for the submits
//! in flight, and begins a new *attempt* with the first record that has not committed.

use std::collections::VecDeque;

use super::Submitter;
use crate::client::submit::{Completion, SubmitError, SubmitOutcome};
use crate::types::{Epoch, Index, NodeId, ShardId, Stamp, Time, Timestamp, crc32c};

/// The reason why a writer does not open, does not take a record, or has not committed it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum WriterError {
    /// Another writer has opened the shard. This writer appends nothing any more. Its records up to `committed` are in
    /// the log. The other writer knows which of the later records are.
    #[error("another writer has replaced this writer of shard {shard} after record {committed}; stop writing")]
    Replaced { shard: ShardId, committed: u64 },
    /// The record `number` has not committed so far. The writer keeps it and the later records, and tries again at its
    /// next call. They may commit until another writer opens the shard.
    #[error("record {number} of shard {shard} has not committed yet: {}", describe(*.outcome))]
    Stalled { shard: ShardId, number: u64, outcome: SubmitOutcome },
    /// The writer has not opened. It may have replaced an earlier writer nevertheless.
    #[error("no writer was opened for shard {shard}: {}", describe(*.outcome))]
    NotOpened { shard: ShardId, outcome: SubmitOutcome },
    /// The shard belongs to an engine, a state machine or plain records.
    #[error(
        "shard {shard} takes no writer, because it has another owner; choose a shard that `plimsoll charter` shows \
         as open, in a cluster without `engine.streams`"
    )]
    Unsuitable { shard: ShardId },
    /// A leader of release 0.1.3 has a member that runs a release without writers, or keeps the way back to one.
    #[error(
        "node {node} runs a release without writers, or holds the way back to one; upgrade it, and restart it after \
         `plimsoll way-back unhold` and without `compatible_with`"
    )]
    EarlierRelease { node: NodeId },
    /// A leader of release 0.1.3 does not know the release of a member.
    #[error("node {node} has not connected since the upgrade, and may lack writers; start it, or remove it")]
    UnknownRelease { node: NodeId },
    /// The record's number leaves a gap, or is 0. The writer has not taken the record.
    #[error("a record cannot have the number {number}; the next number is {next}")]
    Gap { number: u64, next: u64 },
    /// The writer holds other bytes with this number. It has not taken the record.
    #[error("record {number} was submitted with other bytes, and may commit; repeat those bytes, or open a new writer")]
    Conflict { number: u64 },
    /// The writer has not taken the record, or the shard does not exist.
    #[error(transparent)]
    Submit(#[from] SubmitError),
    /// The client has failed.
    #[cfg(feature = "client")]
    #[error(transparent)]
    Client(#[from] crate::client::ClientError),
}

/// Decodes the body with which a leader of release 0.1.3 refuses a shard's first writer. It has three `u64`: a member,
/// 1 if the leader knows that member's release, and a checksum of both.
pub(super) fn decode_refusal(body: &[u8]) -> Option<WriterError> {
    let [node, is_known, crc]: [u64; 3] = bytemuck::try_pod_read_unaligned(body).ok()?;
    let node = NodeId(node.try_into().ok()?);
    let error = if is_known == 1 { WriterError::EarlierRelease { node } } else { WriterError::UnknownRelease { node } };
    (crc == u64::from(crc32c(&body[..16]))).then_some(error)
}

fn describe(outcome: SubmitOutcome) -> String {
    match outcome {
        SubmitOutcome::Unknown | SubmitOutcome::Deadline | SubmitOutcome::Behind { .. } | SubmitOutcome::Withdrawn => {
            "no leader has answered in time; `plimsoll status` shows whether a majority of nodes runs".to_owned()
        }
        SubmitOutcome::Forbidden => {
            "the client's role in `security.roles` may not write this shard, or the shard has another owner".to_owned()
        }
        other => other.to_string(),
    }
}

/// The records of one writer, from their acceptance to their commit.
#[derive(Debug)]
pub(crate) struct WriterQueue {
    shard: ShardId,
    /// The writer's generation, or the generation that it asks for.
    generation: Epoch,
    phase: WriterPhase,
    committed: u64,
    /// A committed number, and an entry before which no later record stands.
    last_entry: (u64, Index),
    /// The records after `committed`, and their length.
    records: VecDeque<Vec<u8>>,
    records_bytes: usize,
    /// The last number that the present attempt has passed to the submitter.
    passed: u64,
    /// The first failure of the present attempt.
    failure: Option<SubmitOutcome>,
    /// Failed attempts since the last commit, and the time since which the writer waits for a commit.
    failures: u32,
    waiting_since: Option<Time>,
    retry_at: Time,
    error: Option<WriterError>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriterPhase {
    Opening,
    Open,
    Replaced,
}

impl WriterQueue {
    /// Creates a writer that has yet to open. It must be the only user of a submitter with `strict_order`.
    pub(crate) fn new(submitter: &Submitter, shard: ShardId) -> Result<WriterQueue, WriterError> {
        assert!(submitter.options.strict_order, "a failure ends the attempt");
        submitter.check_shard(shard)?;
        Ok(WriterQueue {
            shard,
            generation: Epoch(1),
            phase: WriterPhase::Opening,
            committed: 0,
            last_entry: (0, Index::ZERO),
            records: VecDeque::new(),
            records_bytes: 0,
            passed: 0,
            failure: None,
            failures: 0,
            waiting_since: None,
            retry_at: Time(0),
            error: None,
        })
    }

    pub(crate) fn is_opening(&self) -> bool {
        self.phase == WriterPhase::Opening
    }

    pub(crate) fn generation(&self) -> Epoch {
        self.generation
    }

    /// Returns the number of the last record that is known to be committed.
    pub(crate) fn committed(&self) -> u64 {
        self.committed
    }

    /// Returns the number of the next new record.
    pub(crate) fn next_number(&self) -> u64 {
        self.committed + self.records.len() as u64 + 1
    }

    /// Returns a committed number, and an entry before which no later record stands.
    pub(crate) fn last_entry(&self) -> (u64, Index) {
        self.last_entry
    }

    /// Returns whether the writer waits for an answer.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_opening() || !self.records.is_empty()
    }

    /// Takes a record, unless the shard or the writer has that number. Returns whether it took the record.
    pub(crate) fn submit(&mut self, submitter: &Submitter, number: u64, payload: &[u8]) -> Result<bool, WriterError> {
        self.check_replaced()?;
        let next = self.next_number();
        if number == 0 || number > next {
            return Err(WriterError::Gap { number, next });
        }
        submitter.check_length(payload.len())?;
        if number < next {
            let held = number.checked_sub(self.committed + 1).map(|place| &self.records[place as usize]);
            return if held.is_none_or(|held| held == payload) {
                Ok(false)
            } else {
                Err(WriterError::Conflict { number })
            };
        }
        let options = &submitter.options;
        if self.records.len() >= options.outstanding_max
            || self.records_bytes + payload.len() > options.outstanding_bytes_max
        {
            return Err(SubmitError::Full.into());
        }
        self.records_bytes += payload.len();
        self.records.push_back(payload.to_vec());
        Ok(true)
    }

    /// Passes the opening, or the records that the present attempt lacks, to the submitter.
    pub(crate) fn send(&mut self, submitter: &mut Submitter, now: Time) {
        if submitter.outstanding() == 0 {
            self.failure = None;
            self.passed = self.committed;
        }
        if !self.is_busy() || self.failure.is_some() || now < self.retry_at {
            return;
        }
        self.waiting_since.get_or_insert(now);
        if self.is_opening() && submitter.outstanding() == 0 {
            submitter.submit_numbered(self.shard, Stamp::new(self.generation, Timestamp(0)), &[], now);
        }
        self.passed = self.passed.max(self.committed);
        while let Some(payload) = self.records.get((self.passed - self.committed) as usize) {
            self.passed += 1;
            submitter.submit_numbered(self.shard, Stamp::new(self.generation, Timestamp(self.passed)), payload, now);
        }
        // A writer looks nothing up, so it needs no recent end of the log.
        submitter.skip_refresh();
    }

    /// Returns when [`WriterQueue::send`] has work, unless the submitter has an outcome first.
    pub(crate) fn next_wake(&self, submitter: &Submitter) -> Time {
        if self.is_busy() && submitter.outstanding() == 0 { self.retry_at } else { Time::NEVER }
    }

    /// Handles the outcome of one of this writer's submits.
    pub(crate) fn on_completion(&mut self, submitter: &mut Submitter, completion: &Completion, now: Time) {
        match (self.phase, completion.outcome) {
            (WriterPhase::Replaced, _) => {}
            (_, SubmitOutcome::Committed { id, timestamp }) => {
                self.phase = WriterPhase::Open;
                self.last_entry = self.last_entry.max((timestamp.0, id.index));
                self.commit_through(timestamp.0, now);
            }
            (WriterPhase::Opening, SubmitOutcome::Behind { last }) if last.epoch >= self.generation => {
                self.generation = Epoch(last.epoch.0.saturating_add(1));
            }
            (WriterPhase::Open, SubmitOutcome::Behind { last }) if last.epoch > self.generation => {
                self.phase = WriterPhase::Replaced;
                self.records.clear();
            }
            (WriterPhase::Open, outcome @ SubmitOutcome::Behind { last })
                if last.epoch == self.generation
                    && (self.committed + 1..self.next_number()).contains(&last.timestamp.0) =>
            {
                self.commit_through(last.timestamp.0, now);
                self.failure.get_or_insert(outcome);
            }
            (_, outcome) if self.failure.is_none() => self.on_failure(submitter, outcome, now),
            _ => {}
        }
    }

    /// Returns the error that has arisen since the last call, if any. A replaced writer always returns its error.
    pub(crate) fn check(&mut self) -> Result<(), WriterError> {
        self.check_replaced()?;
        self.error.take().map_or(Ok(()), Err)
    }

    fn check_replaced(&self) -> Result<(), WriterError> {
        if self.phase == WriterPhase::Replaced {
            return Err(WriterError::Replaced { shard: self.shard, committed: self.committed });
        }
        Ok(())
    }

    fn commit_through(&mut self, number: u64, now: Time) {
        let count = number.saturating_sub(self.committed).min(self.records.len() as u64);
        for record in self.records.drain(..count as usize) {
            self.records_bytes -= record.len();
        }
        self.committed = self.committed.max(number);
        self.failures = 0;
        self.waiting_since = self.is_busy().then_some(now);
        self.error = None;
    }

    /// Ends the attempt. Reports an error if another attempt is unlikely to help, or the writer has waited too long.
    fn on_failure(&mut self, submitter: &mut Submitter, outcome: SubmitOutcome, now: Time) {
        self.failure = Some(outcome);
        self.failures += 1;
        // A lost answer alone is no reason to pause or to complain: the caller may not have polled for a while.
        if outcome == SubmitOutcome::Unknown && self.failures == 1 {
            return;
        }
        self.retry_at = now.plus(submitter.options.retry_pause);
        let is_lasting = matches!(
            outcome,
            SubmitOutcome::LogFull | SubmitOutcome::TooLong { .. } | SubmitOutcome::Invalid | SubmitOutcome::Forbidden
        );
        if is_lasting || self.waiting_since.is_some_and(|since| now.since(since) >= submitter.options.deadline) {
            self.waiting_since = None;
            self.error = Some(submitter.refusal.take().unwrap_or_else(|| self.error_of(outcome)));
        }
    }

    fn error_of(&self, outcome: SubmitOutcome) -> WriterError {
        let shard = self.shard;
        match outcome {
            _ if !self.is_opening() => WriterError::Stalled { shard, number: self.committed + 1, outcome },
            SubmitOutcome::Invalid => WriterError::Unsuitable { shard },
            _ => WriterError::NotOpened { shard, outcome },
        }
    }
}
