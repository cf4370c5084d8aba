//! Gives a copy its shard in a cluster. Every call blocks, so no future here is ever pending.

use core::pin::pin;
use core::task::{Context, Poll, Waker};
use core::time::Duration;
use std::time::Instant;

use super::MachineError;
use super::access::{CopyError, CopyResult, KeptEntries, ShardAccess, ShardEntry};
use crate::client::{
    CharterChange, Client, ClientError, ClientOptions, Completion, Reader, Retention, Submit, SubmitOutcome, after,
};
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::types::{ClientKind, Index, Purpose, ShardId};

/// Number of times that a command is submitted within a deadline if no node answers.
const ATTEMPTS: u32 = 4;

/// Time between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Bytes of a state in one part. A part is one entry.
const PART_BYTES: usize = 512 << 10;

#[derive(Debug)]
pub(super) struct ClusterAccess {
    shard: ShardId,
    deadline: Duration,
    opened_at: Instant,
    /// Whether the program keeps its state in a file, and so may do without the commands that the log drops.
    has_file: bool,
    pub(super) client: Client,
    pub(super) reader: Reader,
}

/// Runs a call of a copy that has a [`ClusterAccess`].
pub(super) fn complete<T>(call: impl Future<Output = T>) -> T {
    match pin!(call).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("the calls of a cluster's access block"),
    }
}

fn refuse_command(why: impl core::fmt::Display) -> CopyResult<(), ClusterAccess> {
    Err(CopyError::State(format!("no command is written, because {why}")))
}

impl From<ClientError> for CopyError<MachineError> {
    fn from(error: ClientError) -> CopyError<MachineError> {
        CopyError::Access(MachineError::Client(error))
    }
}

impl ClusterAccess {
    pub(super) fn connect(
        options: ClientOptions,
        shard: ShardId,
        has_file: bool,
    ) -> Result<ClusterAccess, ClientError> {
        let deadline = options.deadline;
        // Commands go one at a time. In a strict order, a rejected command would also reject the state that makes room.
        let client = Client::connect_as(ClientOptions { strict_order: false, ..options }, ClientKind::Machine)?;
        let reader = client.reader(shard, Index(1))?.with_state_parts();
        Ok(ClusterAccess { shard, deadline, opened_at: Instant::now(), has_file, client, reader })
    }

    /// Returns whether the checkpoints of an engine would let the log drop the shard's entries.
    fn is_left_to_engine(&self, retention: &Retention) -> bool {
        self.client.has_streams() && !retention.charter.purpose.releases_by_itself()
    }

    fn kept_entries(&self, retention: Retention) -> KeptEntries {
        KeptEntries {
            accepts_states: retention.accepts_states,
            holds_state: retention.holds_state,
            is_claimed: retention.charter.purpose == Purpose::Machine,
            released: retention.released,
            given_up: retention.charter.given_up,
        }
    }

    /// Returns whether the log is going to drop entries that nobody has released, as far as the leaders know.
    fn drops_unreleased(&mut self, kept: &Retention) -> Result<bool, ClientError> {
        if kept.drops_oldest || !self.is_left_to_engine(kept) {
            return Ok(kept.drops_oldest);
        }
        Ok(kept.expects_checkpoints || self.client.leader_retention(ShardId(0), self.deadline)?.expects_checkpoints)
    }

    /// Asks the leader to keep the shard for the machine alone.
    fn request_claim(&mut self) -> CopyResult<(), ClusterAccess> {
        match self.client.change_charter(self.shard, CharterChange::Claim, self.deadline) {
            Err(ClientError::Rejected { outcome: SubmitOutcome::Invalid, .. }) if self.shard == ShardId(0) => {
                refuse_command("an engine needs shard 0; choose a later shard that `plimsoll charter` shows as open")
            }
            Err(ClientError::Rejected { outcome, .. }) => Err(CopyError::Rejected(outcome)),
            claimed => Ok(claimed?),
        }
    }

    /// Submits a command until it is committed. Returns its index.
    fn submit(&mut self, serial: u64, command: &[u8]) -> CopyResult<Index, ClusterAccess> {
        let until = after(self.deadline);
        // Each attempt sends the whole command, and a narrow link may need all the time for a long one.
        let attempts = if command.len() > ENTRY_PAYLOAD_BYTES_MAX { 1 } else { ATTEMPTS };
        self.client.set_submit_deadline(self.deadline / attempts);
        let mut completions: Vec<Completion> = Vec::new();
        let mut is_unknown = false;
        loop {
            let submit = Submit { session: self.client.session(), serial, ..Submit::new(self.shard, command) };
            let request = match self.client.submit(submit) {
                Ok(request) => request,
                Err(_) if is_unknown => return Err(CopyError::Unknown),
                Err(error) => return Err(CopyError::Access(MachineError::Submit(error))),
            };
            let outcome = loop {
                // Outcomes of earlier commands, which were given up, come first.
                if let Some(done) = completions.drain(..).find(|done| done.request == request) {
                    break done.outcome;
                }
                let left = until.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return Err(CopyError::Unknown);
                }
                self.client.poll(left, &mut completions);
            };
            if let SubmitOutcome::Committed { id, .. } = outcome {
                // A follower learns of a lone commit only some milliseconds later.
                if let Some(leader) = self.client.leader(self.shard) {
                    self.reader.turn_to(leader);
                }
                return Ok(id.index);
            }
            is_unknown |= outcome.is_unknown();
            let has_no_leader =
                matches!(outcome, SubmitOutcome::NotLeader { .. } | SubmitOutcome::Busy(_) | SubmitOutcome::Stopping);
            if Instant::now() >= until || !outcome.is_unknown() && !has_no_leader {
                return Err(if is_unknown { CopyError::Unknown } else { CopyError::Rejected(outcome) });
            }
            self.client.poll(RETRY_INTERVAL, &mut completions);
        }
    }
}

impl ShardAccess for ClusterAccess {
    type Error = MachineError;

    fn now(&self) -> Duration {
        self.opened_at.elapsed()
    }

    fn deadline(&self) -> Duration {
        self.deadline
    }

    async fn sleep(&mut self, time: Duration) {
        self.client.poll(time, &mut Vec::new());
    }

    fn part_bytes(&self) -> usize {
        PART_BYTES
    }

    fn session(&self) -> u64 {
        self.client.session()
    }

    fn position(&self) -> Index {
        self.reader.position()
    }

    fn seek(&mut self, from: Index) {
        self.reader.seek(from);
    }

    fn expect(&mut self, committed: Index) {
        self.reader.expect(committed);
    }

    fn known_commit(&self) -> Index {
        self.reader.known_commit()
    }

    fn gaps(&self) -> u64 {
        self.reader.gaps()
    }

    async fn confirm(&mut self) -> CopyResult<Index, Self> {
        Ok(self.reader.confirm(self.deadline)?)
    }

    async fn next_entry(&mut self, wait: Duration) -> CopyResult<Option<ShardEntry<'_>>, Self> {
        match self.reader.next_record(wait) {
            Ok(Some(record)) if record.is_stand_in() => {
                Err(CopyError::Lost { index: record.id.index, through: Index(record.serial) })
            }
            Ok(record) => Ok(record.map(|record| ShardEntry {
                index: record.id.index,
                session: record.session,
                serial: record.serial,
                is_state_part: record.is_state_part(),
                is_stamped: record.timestamp.0 > 0,
                payload: record.payload,
            })),
            Err(error) => Err(error.first_index().map_or_else(|| error.into(), |first| CopyError::Dropped { first })),
        }
    }

    async fn kept_by_any(&mut self) -> CopyResult<KeptEntries, Self> {
        let retention = self.reader.retention()?;
        Ok(self.kept_entries(retention))
    }

    async fn kept_by_leader(&mut self) -> CopyResult<KeptEntries, Self> {
        let retention = self.client.leader_retention(self.shard, self.deadline)?;
        Ok(self.kept_entries(retention))
    }

    async fn claim(&mut self, foreign: Option<Index>, is_new: bool) -> CopyResult<(), Self> {
        let charter = self.client.charter(self.shard, self.deadline)?;
        let mut kept = self.client.leader_retention(self.shard, self.deadline)?;
        let foreign = foreign.filter(|foreign| *foreign > kept.released);
        match charter.map_or(Purpose::Open, |charter| charter.purpose) {
            Purpose::Open | Purpose::Machine if is_new && foreign.is_some() => {
                return refuse_command(self.client.describe_refusal(self.shard, Purpose::Open));
            }
            Purpose::Open | Purpose::Machine => {}
            owner => return refuse_command(self.client.describe_refusal(self.shard, owner)),
        }
        // A machine whose command is refused anyway must not keep an engine from the shard.
        let is_futile = kept.drops_oldest && !kept.accepts_states && !self.has_file;
        if charter.is_some() && foreign.is_none() && !is_futile && !kept.has_sole_owner {
            self.request_claim()?;
            kept = self.client.leader_retention(self.shard, self.deadline)?;
        }
        if self.has_file || foreign.is_none() && kept.accepts_states || !self.drops_unreleased(&kept)? {
            return Ok(());
        }
        let obstacle = match foreign {
            Some(foreign) => {
                format!(
                    "entry {foreign} of another program prevents a stored state. Give the machine a shard of its own"
                )
            }
            None if self.shard != ShardId(0) && charter.is_none_or(|charter| charter.awaits_upgrade) => {
                "with engine.streams, no state is stored during an upgrade or a hold. Upgrade all nodes, run `plimsoll \
                 way-back unhold` on each, and restart them"
                    .to_owned()
            }
            None => {
                "the shard stores no state. Choose a shard after 0 that `plimsoll charter` shows as open".to_owned()
            }
        };
        refuse_command(format!(
            "the log would drop it: {obstacle}. Or keep the state in a file, with `--state FILE` or `Replicated::open`"
        ))
    }

    async fn commit(&mut self, serial: u64, command: &[u8], shrinks: bool) -> CopyResult<Index, Self> {
        if !shrinks {
            return self.submit(serial, command);
        }
        match self.client.shrink(self.shard, serial, command, self.deadline) {
            Ok(Some(index)) => Ok(index),
            Ok(None) => Err(CopyError::Unknown),
            Err(ClientError::Rejected { outcome, .. }) => Err(CopyError::Rejected(outcome)),
            Err(error) => Err(error.into()),
        }
    }

    async fn store_part(
        &mut self,
        part: &[u8],
        remaining_bytes: u64,
        unread: Index,
    ) -> CopyResult<Option<Index>, Self> {
        match self.client.store_part(self.shard, part, remaining_bytes, unread, self.deadline) {
            Err(ClientError::Rejected {
                outcome: outcome @ (SubmitOutcome::LogFull | SubmitOutcome::Forbidden),
                ..
            }) => Err(CopyError::Rejected(outcome)),
            stored => Ok(stored?),
        }
    }

    async fn release(&mut self, through: Index) -> CopyResult<(), Self> {
        self.client.release(self.shard, through, self.deadline)?;
        Ok(())
    }
}
