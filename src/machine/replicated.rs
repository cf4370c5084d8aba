//! Copy of a machine in this process.

use core::ops::RangeInclusive;
use core::time::Duration;
use std::path::{Path, PathBuf};

use super::access::{CopyError, CopyResult, ShardAccess as _};
use super::cluster_access::{ClusterAccess, complete};
use super::copy::origin::IMPORT_ADVICE;
use super::copy::{MachineCopy, MachineState};
use super::{StateMachine, saved};
use crate::client::{ClientError, ClientOptions, SubmitError, SubmitOutcome};
use crate::os::durable_file;
use crate::types::{ClusterId, FoundingId, Index, ShardId};

/// Copy of a [`StateMachine`] that applies the committed commands of a shard. It starts no thread: each call applies
/// what it needs. All calls end after about [`ClientOptions::deadline`].
#[derive(Debug)]
pub struct Replicated<M> {
    copy: MachineCopy<M, ClusterAccess>,
    file: Option<PathBuf>,
    /// The founding that the file has named.
    file_founding: Option<FoundingId>,
    cluster: ClusterId,
    shard: ShardId,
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
    #[error(
        "no answer before the deadline; the command may be applied or not, also later: repeat it only if that does no harm"
    )]
    Unknown,
    /// The log has dropped commands that this copy lacks: it begins with `first`, after `applied`. Or
    /// [`Replicated::apply_next`] has missed the commands from `first` to `applied`.
    #[error("{}", describe_missing(*.applied, *.first))]
    Missing { applied: Index, first: Index },
    /// A state cannot be saved or restored. `path` is its file, or names the shard that stores it.
    #[error("{path}: {why}")]
    File { path: PathBuf, why: String },
}

impl<M: StateMachine> Replicated<M> {
    /// Connects to the cluster. Begins with the state in `file` if that exists, else with `machine`, which must be the
    /// same in every process. The first read or command skips to the shard's [stored](Replicated::store) state, if that
    /// is later.
    ///
    /// # Errors
    /// If no node answers, the shard does not exist, or the file is damaged or belongs to another shard or founding. A
    /// file of an earlier release names no founding: later calls fail unless the shard confirms it.
    pub fn open(
        options: ClientOptions,
        shard: ShardId,
        machine: M,
        file: Option<&Path>,
    ) -> Result<Replicated<M>, MachineError> {
        let deadline = options.deadline;
        let mut opened = Replicated::connect(Some(options.cluster), options, shard, machine, file)?;
        let Some(named) = opened.file_founding else {
            opened.copy.doubt_file();
            return Ok(opened);
        };
        let own = opened.copy.access.client.await_founding(deadline)?;
        if named == own {
            return Ok(opened);
        }
        let why = format!(
            "it names founding {named}, but the cluster has founding {own}; it is from an earlier cluster of this \
             name, so begin without it. If this cluster was restored from that cluster, and the file is the state's \
             only copy, {IMPORT_ADVICE}"
        );
        Err(MachineError::File { path: opened.file.unwrap_or_default(), why })
    }

    /// Like [`Replicated::open`], for a file that names no founding, or another founding or cluster. Call it only if
    /// a person has confirmed that the file holds this shard's commands. Later calls still fail if the shard
    /// contradicts the file. After [`Replicated::read`], [`Replicated::save`] writes a file that `open` accepts.
    ///
    /// # Errors
    /// Like [`Replicated::open`]. Also if the file does not exist.
    pub fn import(
        options: ClientOptions,
        shard: ShardId,
        machine: M,
        file: &Path,
    ) -> Result<Replicated<M>, MachineError> {
        std::fs::metadata(file)
            .map_err(|error| MachineError::File { path: file.to_owned(), why: error.to_string() })?;
        Replicated::connect(None, options, shard, machine, Some(file))
    }

    /// Connects, and begins with the state in `file` if that exists. The file must name the cluster `named`, if that is
    /// given. Does not compare the file's founding.
    fn connect(
        named: Option<ClusterId>,
        options: ClientOptions,
        shard: ShardId,
        machine: M,
        file: Option<&Path>,
    ) -> Result<Replicated<M>, MachineError> {
        let cluster = options.cluster;
        let mut loaded = None;
        if let Some(path) = file.filter(|path| path.exists()) {
            loaded = Some(load(path, named, shard).map_err(|why| MachineError::File { path: path.to_owned(), why })?);
        }
        let (saved, founding) = loaded.unzip();
        let copy = MachineCopy::new(ClusterAccess::connect(options, shard, file.is_some())?, shard, machine, saved);
        Ok(Replicated { copy, file: file.map(Path::to_owned), file_founding: founding.flatten(), cluster, shard })
    }

    /// Lets this copy continue past the entries that a restore from a damaged disk has lost. Its state then lacks their
    /// commands. Once it has [stored](Replicated::store) that state, no other copy needs this call.
    pub fn accept_gaps(&mut self) {
        self.copy.gaps.are_accepted = true;
    }

    /// Returns the ranges of lost entries that this copy has [passed](Replicated::accept_gaps), ascending. A copy that
    /// begins with a stored state after a gap has not passed that gap.
    pub fn passed_gaps(&self) -> &[RangeInclusive<Index>] {
        &self.copy.gaps.passed
    }

    /// Submits a command, applies everything up to it, and returns its answer. If a leader is lost meanwhile, the
    /// command is submitted again, and still applied only once.
    ///
    /// # Errors
    /// [`MachineError::Unknown`] if the answer cannot be found before the deadline. The command may then still be
    /// applied. After any other error it is never applied.
    pub fn execute(&mut self, command: &[u8]) -> Result<M::Answer, MachineError> {
        let result = complete(self.copy.execute(command));
        self.explain(result)
    }

    /// Commits a command without applying anything, for a caller that needs no answer. Returns an index up to which
    /// every copy has applied it, once. The first call searches the shard for
    /// [records of other programs](Replicated::foreign_record).
    ///
    /// # Errors
    /// Like [`Replicated::execute`].
    pub fn submit(&mut self, command: &[u8]) -> Result<Index, MachineError> {
        let result = complete(self.copy.submit(command));
        self.explain(result)
    }

    /// Returns the state after everything that was committed before this call, in any process (linearizable). Skips to
    /// the shard's stored state if the log has dropped commands that this copy lacks.
    ///
    /// # Errors
    /// If no leader confirms what is committed, or no node has all of it.
    pub fn read(&mut self) -> Result<&M, MachineError> {
        let result = complete(self.copy.read());
        self.explain(result)?;
        Ok(self.machine())
    }

    /// Applies the next command of any process. Returns its index and answer, or `None` if none is committed within
    /// `wait`. A new copy begins with the shard's stored state, or with the state that [`Replicated::read`] has
    /// returned. Reading, executing and storing also apply commands, and drop their answers: use another copy for those
    /// calls.
    ///
    /// # Errors
    /// [`MachineError::Missing`] if the log has dropped the next command, or another call has applied commands to this
    /// copy. To go on, call [`Replicated::read`], which skips to a stored state if necessary.
    pub fn apply_next(&mut self, wait: Duration) -> Result<Option<(Index, M::Answer)>, MachineError> {
        let result = complete(self.copy.apply_next(wait));
        self.explain(result)
    }

    /// Returns the state as this copy knows it. Others may be ahead.
    pub fn machine(&self) -> &M {
        &self.copy.state.machine
    }

    /// Returns the last record that this copy has read and that fails [`StateMachine::is_command`], unless it is
    /// released. No state is stored while the shard has such a record.
    pub fn foreign_record(&self) -> Option<Index> {
        self.copy.foreign_record()
    }

    /// Writes the state to a file, durably. [`Replicated::open`] continues from there.
    ///
    /// # Errors
    /// If the file cannot be written, or this copy has passed a gap after which no state is stored.
    pub fn save(&self, path: &Path) -> Result<(), MachineError> {
        if self.copy.has_open_gap() {
            let why = format!("it is not written, because it would hide a gap; first {}", advise_store(self.shard));
            return Err(MachineError::File { path: path.to_owned(), why });
        }
        let MachineCopy { state, access, .. } = &self.copy;
        // The next process need not read the later entries that were no commands, and the log may drop them.
        let applied = access.reader.last_read().map_or(state.applied, |last| last.max(state.applied));
        // Several processes may share the file.
        let suffix = format!(".{:08x}.new", access.session() >> 32);
        let founding = if self.copy.is_checked() { access.client.own_founding() } else { self.file_founding };
        durable_file::replace_through(path, &suffix, &state.encode_with(self.cluster, founding, self.shard, applied))
            .map_err(|error| MachineError::File { path: path.to_owned(), why: error.to_string() })
    }

    /// Lets the nodes drop the commands that this copy has applied. Save the state first, and keep the file: a new copy
    /// can begin only with a file that was saved at this point or later. If the shard has a stored state, stores a new
    /// one first, so that copies without a file keep working.
    pub fn release(&mut self) -> Result<(), MachineError> {
        let result = complete(self.copy.release_applied());
        self.explain(result)
    }

    /// Stores the state in the shard, and releases the commands before it. New copies then begin there without a file,
    /// also in a cluster that was restored from a backup. Applies everything that is committed first.
    ///
    /// Any number of copies may do this at once: one writes, and the others wait for it. A call that fails leaves the
    /// previous state in force.
    ///
    /// # Errors
    /// If the cluster does not answer, has no room for the state, or [accepts none](Replicated::can_store). Also if the
    /// release would drop a record that fails [`StateMachine::is_command`], or the state of another machine.
    pub fn store(&mut self) -> Result<(), MachineError> {
        let result = complete(self.copy.store());
        self.explain(result)
    }

    /// Like [`Replicated::store`], but releases exactly the entries up to `through`, also the records of other
    /// programs. Entries that are committed during the call stay.
    pub fn store_and_release(&mut self, through: Index) -> Result<(), MachineError> {
        let result = complete(self.copy.store_and_release(through));
        self.explain(result)
    }

    /// Calls [`Replicated::store_and_release`] if the shard has a stored state, or if this machine has a command in the
    /// first MiB of the records up to `through`. Otherwise returns false, and releases nothing.
    ///
    /// # Errors
    /// Like [`Replicated::store`]. Also if those records cannot be read, or if another machine has claimed the shard.
    pub fn release_if_machine(&mut self, through: Index) -> Result<bool, MachineError> {
        let result = complete(self.copy.release_if_machine(through));
        self.explain(result)
    }

    /// Returns whether the shard accepts a state. The shards of other owners do not, nor does shard 0 beside an engine.
    pub fn can_store(&mut self) -> Result<bool, MachineError> {
        let result = complete(self.copy.access.kept_by_leader());
        Ok(self.explain(result)?.accepts_states)
    }

    /// Calls [`Replicated::store`] if the shard has commands and no state, if the commands after its state have a
    /// quarter of that length and 32 KiB, or if the log was full for the last command. Returns whether the state was
    /// renewed. Call it after every command: most calls ask no node. Does nothing where the shard accepts no state,
    /// this client may not write, or another copy is storing.
    ///
    /// # Errors
    /// Like [`Replicated::store`].
    pub fn store_if_due(&mut self) -> Result<bool, MachineError> {
        let result = complete(self.copy.store_if_due());
        self.explain(result)
    }

    fn state_error(&self, why: String) -> MachineError {
        MachineError::File { path: format!("the state in shard {}", self.shard).into(), why }
    }

    fn explain<T>(&self, result: CopyResult<T, ClusterAccess>) -> Result<T, MachineError> {
        result.map_err(|error| match error {
            CopyError::Access(error) => error,
            CopyError::Rejected(outcome) => MachineError::Rejected(outcome),
            CopyError::Unknown => MachineError::Unknown,
            CopyError::Dropped { first } => MachineError::Missing { applied: self.copy.state.applied, first },
            CopyError::Lost { index, through } => self.state_error(format!(
                "it lacks entries {index} to {through}, which were lost with the disk from which the cluster was \
                 restored. To go on without their commands, give `plimsoll kv` the option --accept-gaps, or call \
                 `Replicated::accept_gaps`. To accept that for all processes, {}",
                advise_store(self.shard)
            )),
            CopyError::State(why) => self.state_error(why),
            CopyError::File(why) => MachineError::File { path: self.file.clone().unwrap_or_default(), why },
        })
    }
}

/// Returns a file's state, and the founding that it names.
fn load<M: StateMachine>(
    path: &Path,
    cluster: Option<ClusterId>,
    shard: ShardId,
) -> Result<(MachineState<M>, Option<FoundingId>), String> {
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    let cluster = cluster.or(saved::cluster_of(&bytes)).unwrap_or(ClusterId(0));
    let saved = saved::decode(cluster, shard, &bytes)?;
    let founding = saved.founding;
    Ok((MachineState::restore(saved).ok_or("it holds the state of another machine")?, founding))
}

fn advise_store(shard: ShardId) -> String {
    format!("store the state with `plimsoll kv store --shard {shard} --accept-gaps` or `Replicated::store`")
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
    if first <= applied {
        return format!(
            "the watcher has missed the commands in entries {first} to {applied}, because another call has applied \
             them; go on with the state that `read` returns, and give the watcher a copy of its own"
        );
    }
    let advice = "begin with a state that was saved or stored later";
    if applied == Index::ZERO {
        let cause = format!(
            "a watcher has missed commands, or the shard has no stored state, and its log begins with entry {first}"
        );
        return format!("{cause}; check that it is the machine's shard, or {advice}");
    }
    format!("the log begins with entry {first}, but this state ends with {applied}; {advice}")
}
