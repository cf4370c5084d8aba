//! Copy of a machine in this process.

use core::time::Duration;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::StateMachine;
use super::history::History;
use super::saved::{self, SavedState};
use super::sessions::Sessions;
use crate::client::{Client, ClientError, ClientOptions, Completion, Reader, Submit, SubmitError, SubmitOutcome};
use crate::os::durable_file;
use crate::types::{ClusterId, Index, ShardId};

/// Number of times that a command is submitted within a deadline if no node answers.
const ATTEMPTS: u32 = 4;

/// Time between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A copy that has applied nothing for this long catches up before it submits a command.
const STALE_AFTER: Duration = Duration::from_secs(1);

/// Copy of a [`StateMachine`] that applies the committed commands of a shard. It starts no thread: each call applies
/// what it needs. All calls end after about [`ClientOptions::deadline`].
#[derive(Debug)]
pub struct Replicated<M> {
    pub(super) machine: M,
    /// The last record or part that the state covers.
    pub(super) applied: Index,
    pub(super) sessions: Sessions,
    pub(super) history: History,
    /// Whether the shard had a stored state when this copy last asked.
    pub(super) is_stored: bool,
    /// A released index after which this copy has found no complete state.
    pub(super) stateless_release: Index,
    /// Whether the history lacks entries, because the state came from a file.
    pub(super) is_from_file: bool,
    /// Whether this copy has looked for a stored state.
    has_begun: bool,
    /// The last time at which this copy had applied everything that it knew to be committed.
    current_at: Option<Instant>,
    file: Option<PathBuf>,
    cluster: ClusterId,
    pub(super) shard: ShardId,
    pub(super) deadline: Duration,
    pub(super) client: Client,
    pub(super) reader: Reader,
    /// Number of this copy's last command.
    serial: u64,
}

/// The reason why a machine cannot continue, or a command has no answer.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum MachineError {
    /// The cluster did not answer a request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The command cannot be submitted.
    #[error(transparent)]
    Submit(SubmitError),
    /// The cluster rejected the command. It is never applied.
    #[error("{}", describe_rejection(*.0))]
    Rejected(SubmitOutcome),
    /// No answer before the deadline. The command is applied once or never.
    #[error("no answer before the deadline; the command may be applied or not: read the state, then decide")]
    Unknown,
    /// The log has dropped commands that this copy lacks.
    #[error("{}", describe_missing(*.applied, *.first))]
    Missing { applied: Index, first: Index },
    /// A state cannot be saved or restored. `path` is its file, or names the shard that stores it.
    #[error("{path}: {why}")]
    File { path: PathBuf, why: String },
}

/// Command that was applied.
struct Applied<A> {
    index: Index,
    session: u64,
    serial: u64,
    answer: A,
}

impl<M: StateMachine> Replicated<M> {
    /// Connects to the cluster. Begins with the state in `file` if that exists, else with `machine`, which must be the
    /// same in every process. The first read or command skips to the shard's [stored](Replicated::store) state, if that
    /// is later.
    ///
    /// # Errors
    /// If no node answers, the shard does not exist, or the file is damaged or belongs to another shard.
    pub fn open(
        options: ClientOptions,
        shard: ShardId,
        machine: M,
        file: Option<&Path>,
    ) -> Result<Replicated<M>, MachineError> {
        let (cluster, deadline) = (options.cluster, options.deadline);
        let mut state = (machine, Index::ZERO, Sessions::default());
        if let Some(path) = file.filter(|path| path.exists()) {
            state = load(path, cluster, shard).map_err(|why| MachineError::File { path: path.to_owned(), why })?;
        }
        let (machine, applied, sessions) = state;
        let reader = Reader::open_any(options.clone(), shard, applied.next())?.with_state_parts();
        let client = Client::connect(ClientOptions { deadline: deadline / ATTEMPTS, ..options })?;
        Ok(Replicated {
            machine,
            applied,
            sessions,
            history: History::new(applied.next()),
            is_stored: false,
            stateless_release: Index::ZERO,
            is_from_file: applied > Index::ZERO,
            has_begun: false,
            current_at: None,
            file: file.map(Path::to_owned),
            cluster,
            shard,
            deadline,
            client,
            reader,
            serial: 0,
        })
    }

    /// Submits a command, applies everything up to it, and returns its answer. If a leader is lost meanwhile, the
    /// command is submitted again, and still applied only once.
    ///
    /// # Errors
    /// [`MachineError::Unknown`] if the answer cannot be found before the deadline. The command may then still be
    /// applied. After any other error it is never applied.
    pub fn execute(&mut self, command: &[u8]) -> Result<M::Answer, MachineError> {
        // A copy that cannot catch up must find that out before its command takes effect.
        if self.current_at.is_none_or(|at| at.elapsed() >= STALE_AFTER) {
            self.read()?;
        }
        let index = self.submit(command)?;
        self.reader.expect(index);
        self.current_at = None;
        while self.applied < index {
            let Ok(Some(applied)) = self.apply_or_skip(Duration::ZERO) else { break };
            if (applied.session, applied.serial) == (self.client.session(), self.serial) {
                self.current_at = Some(Instant::now());
                return Ok(applied.answer);
            }
        }
        Err(MachineError::Unknown)
    }

    /// Commits a command without applying anything, for a caller that needs no answer. Returns an index up to which
    /// every copy has applied it, once.
    ///
    /// # Errors
    /// Like [`Replicated::execute`].
    pub fn submit(&mut self, command: &[u8]) -> Result<Index, MachineError> {
        self.serial += 1;
        self.commit(command, Instant::now() + self.deadline)
    }

    /// Returns the state after everything that was committed before this call, in any process (linearizable). Skips to
    /// the shard's stored state if the log has dropped commands that this copy lacks.
    ///
    /// # Errors
    /// If no leader confirms what is committed, or no node has all of it.
    pub fn read(&mut self) -> Result<&M, MachineError> {
        let through = self.reader.confirm(self.deadline)?;
        if let Some(path) = self.file.as_ref().filter(|_| self.is_from_file && self.applied > through) {
            let why = format!(
                "it covers entry {}, but the shard ends with {through}; it is from an earlier cluster of this name, so \
                 begin without it",
                self.applied
            );
            return Err(MachineError::File { path: path.clone(), why });
        }
        self.apply_through(through)?;
        Ok(&self.machine)
    }

    /// Applies the next command of any process. Returns its index and answer, or `None` if none is committed within
    /// `wait`. A copy without any command begins with the shard's stored state.
    ///
    /// # Errors
    /// [`MachineError::Missing`] if the log has dropped the next command. [`Replicated::read`] then skips to a stored
    /// state.
    pub fn apply_next(&mut self, wait: Duration) -> Result<Option<(Index, M::Answer)>, MachineError> {
        let applied = if self.applied == Index::ZERO {
            self.begin()?;
            self.apply_or_skip(wait)
        } else {
            self.apply_record(wait)
        };
        Ok(applied?.map(|applied| (applied.index, applied.answer)))
    }

    /// Returns the state as this copy knows it. Others may be ahead.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Writes the state to a file, durably. [`Replicated::open`] continues from there.
    pub fn save(&self, path: &Path) -> Result<(), MachineError> {
        let machine = self.machine.save();
        // A node of an earlier release cannot pass over dropped entries that were no records.
        let applied = self.reader.last_read().map_or(self.applied, |last| last.max(self.applied));
        let state = SavedState { applied, sessions: self.sessions.clone(), machine: &machine };
        // Several processes may share the file.
        let suffix = format!(".{:08x}.new", self.client.session() >> 32);
        durable_file::replace_through(path, &suffix, &saved::encode(self.cluster, self.shard, &state))
            .map_err(|error| MachineError::File { path: path.to_owned(), why: error.to_string() })
    }

    /// Lets the nodes drop the commands that this copy has applied. Save the state first, and keep the file: a new copy
    /// can begin only with a file that was saved at this point or later. If the shard has a stored state, stores a new
    /// one first, so that copies without a file keep working.
    pub fn release(&mut self) -> Result<(), MachineError> {
        let through = self.applied;
        if through == Index::ZERO {
            return Ok(());
        }
        if self.client.releases_state(self.shard, through, self.deadline)? {
            return self.store_and_release(through);
        }
        self.client.release(self.shard, through, self.deadline)?;
        Ok(())
    }

    /// Applies all commands up to this index, which is committed.
    pub(super) fn apply_through(&mut self, through: Index) -> Result<(), MachineError> {
        self.reader.expect(through);
        self.begin()?;
        while self.reader.position() <= through {
            if self.apply_or_skip(Duration::ZERO)?.is_none() {
                break;
            }
        }
        self.current_at = Some(Instant::now());
        Ok(())
    }

    /// Skips to the shard's stored state, once.
    fn begin(&mut self) -> Result<(), MachineError> {
        if !self.has_begun {
            self.skip_to_stored(None)?;
            self.has_begun = true;
        }
        Ok(())
    }

    /// Submits the last command until it is committed. Returns its index.
    fn commit(&mut self, command: &[u8], until: Instant) -> Result<Index, MachineError> {
        let mut completions: Vec<Completion> = Vec::new();
        let mut is_unknown = false;
        loop {
            let submit =
                Submit { session: self.client.session(), serial: self.serial, ..Submit::new(self.shard, command) };
            let failed = |error| if is_unknown { MachineError::Unknown } else { MachineError::Submit(error) };
            let request = self.client.submit(submit).map_err(failed)?;
            let outcome = loop {
                // Outcomes of earlier commands, which were given up, come first.
                if let Some(done) = completions.drain(..).find(|done| done.request == request) {
                    break done.outcome;
                }
                let left = until.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return Err(MachineError::Unknown);
                }
                self.client.poll(left, &mut completions);
            };
            if let SubmitOutcome::Committed { id, .. } = outcome {
                return Ok(id.index);
            }
            is_unknown |= outcome.is_unknown();
            let has_no_leader =
                matches!(outcome, SubmitOutcome::NotLeader { .. } | SubmitOutcome::Busy(_) | SubmitOutcome::Stopping);
            if Instant::now() >= until || !outcome.is_unknown() && !has_no_leader {
                return Err(if is_unknown { MachineError::Unknown } else { MachineError::Rejected(outcome) });
            }
            self.client.poll(RETRY_INTERVAL, &mut completions);
        }
    }

    /// Applies the next command that the log still has. Skips to a stored state as often as the log drops commands,
    /// because other processes may store and release again at any time.
    fn apply_or_skip(&mut self, wait: Duration) -> Result<Option<Applied<M::Answer>>, MachineError> {
        loop {
            match self.apply_record(wait) {
                Err(MachineError::Missing { first, .. }) if self.skip_to_stored(Some(first))? => {}
                applied => return applied,
            }
        }
    }

    /// Applies the next command that was not applied before.
    fn apply_record(&mut self, wait: Duration) -> Result<Option<Applied<M::Answer>>, MachineError> {
        let until = Instant::now() + wait;
        loop {
            let found = self.reader.next_record(until.saturating_duration_since(Instant::now()));
            let missing = |error: ClientError| match error.first_index() {
                Some(first) => MachineError::Missing { applied: self.applied, first },
                None => MachineError::Client(error),
            };
            let Some(record) = found.map_err(missing)? else { return Ok(None) };
            let (index, session, serial) = (record.id.index, record.session, record.serial);
            self.applied = index;
            self.history.note::<M>(&record);
            if !record.is_state_part() && self.sessions.admit(session, serial, index) {
                let answer = self.machine.apply(index, record.payload);
                return Ok(Some(Applied { index, session, serial, answer }));
            }
        }
    }
}

fn load<M: StateMachine>(path: &Path, cluster: ClusterId, shard: ShardId) -> Result<(M, Index, Sessions), String> {
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    let state = saved::decode(cluster, shard, &bytes)?;
    let machine = M::restore(state.machine).ok_or("it holds the state of another machine")?;
    Ok((machine, state.applied, state.sessions))
}

fn describe_rejection(outcome: SubmitOutcome) -> String {
    // The usual advice is a release, which would destroy the state.
    if outcome == SubmitOutcome::LogFull {
        return "rejected: the log is full; `plimsoll status` names the shard that fills it. Or raise log.capacity_mib"
            .into();
    }
    outcome.to_string()
}

fn describe_missing(applied: Index, first: Index) -> String {
    let advice = "begin with a state that was saved or stored later";
    if applied == Index::ZERO {
        let cause = format!("the shard has no stored state, and its log begins with entry {first}");
        return format!("{cause}; check that it is the machine's shard, or {advice}");
    }
    format!("the log begins with entry {first}, but this state ends with {applied}; {advice}")
}
