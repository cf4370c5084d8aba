//! The client over TCP, for programs on any machine.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use core::ffi::c_char;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::fd::{AsFd as _, AsRawFd as _};

use super::Status;
use super::barrier::{
    HandleCell, OutArray, OutParam, ProcessBound, close_handle, ffi_call, path, reference, slice, structure, text,
};
use super::call_error::CallError;
use super::stream::parse_acks;
use super::types::{Completion, Stamp};
use crate::client::{
    self, BusyReason, CheckpointRequestError, Client, ClientError, ClientOptions, RequestId, ResyncError, Submit,
    SubmitError, SubmitOutcome,
};
use crate::config::load_client;
use crate::os::fork::ForkGeneration;
use crate::security::Credentials;
use crate::types::{self, Index, NodeId, ShardId};

/// Longest wait of one call.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(86_400);

/// A client of a cluster, over TCP. It finds the leaders, and appends each record at most once and in order.
#[derive(Debug)]
pub struct ClientHandle {
    pub(super) cell: HandleCell<ClientState>,
}

impl ClientHandle {
    /// Opens another handle of the client's view. Other threads may use the client while the handle connects.
    pub(super) fn handle(&self) -> Result<Client, CallError> {
        let view = self.cell.with(|state| Ok(std::sync::Arc::clone(&state.client.view)))?;
        Ok(Client::join(view, None)?)
    }
}

impl ProcessBound for ClientHandle {
    fn generation(&self) -> ForkGeneration {
        self.cell.generation
    }
}

/// The files of a client's certificate, for a cluster with TLS.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct TlsFiles {
    /// The path of the authority's certificate.
    pub ca: *const c_char,
    /// The path of the client's certificate.
    pub certificate: *const c_char,
    /// The path of the client's private key.
    pub key: *const c_char,
}

#[derive(Debug)]
pub(super) struct ClientState {
    client: Client,
    user_data: BTreeMap<RequestId, u64>,
    /// Completions that the caller has not fetched.
    ended: VecDeque<client::Completion>,
    /// The failures in `ended` that withdraw new submits.
    failures: BTreeSet<(ShardId, RequestId)>,
    has_submitted: bool,
}

impl ClientState {
    fn boxed(options: ClientOptions) -> Result<*mut ClientHandle, CallError> {
        let state = ClientState {
            client: Client::connect(options)?,
            user_data: BTreeMap::new(),
            ended: VecDeque::new(),
            failures: BTreeSet::new(),
            has_submitted: false,
        };
        Ok(Box::into_raw(Box::new(ClientHandle { cell: HandleCell::new(state) })))
    }

    fn poll(&mut self, timeout: Duration) {
        let mut completions = Vec::new();
        self.client.poll(timeout, &mut completions);
        let failed = completions.iter().filter(|ended| ended.outcome.withdraws_later());
        self.failures.extend(failed.map(|ended| (ended.shard, ended.request)));
        self.ended.extend(completions);
    }

    fn submit(&mut self, submit: Submit<'_>) -> Result<RequestId, SubmitError> {
        let request = self.client.submit(submit)?;
        self.has_submitted = true;
        if self.failures.range((submit.shard, RequestId(0))..(submit.shard, request)).next().is_some() {
            self.client.withdraw_after_failure(request);
        }
        Ok(request)
    }

    /// Removes a completion from `ended`, for the caller.
    fn fetch(&mut self, at: usize) -> Option<client::Completion> {
        let ended = self.ended.remove(at)?;
        self.failures.remove(&(ended.shard, ended.request));
        Some(ended)
    }

    fn append(&mut self, submit: Submit<'_>) -> Result<u64, CallError> {
        let request = loop {
            match self.submit(submit) {
                Err(SubmitError::Full) => self.poll(WAIT_MAX),
                submitted => break submitted?,
            }
        };
        let outcome = loop {
            let at = self.ended.iter().rposition(|completion| completion.request == request);
            match at.and_then(|at| self.fetch(at)) {
                Some(completion) => break completion.outcome,
                None => self.poll(WAIT_MAX),
            }
        };
        match outcome {
            SubmitOutcome::Committed { id, .. } => Ok(id.index.0),
            failed => Err(CallError::with_message(completion(failed, 0).status, &failed)),
        }
    }
}

fn completion(outcome: SubmitOutcome, user_data: u64) -> Completion {
    let empty =
        Completion { user_data, term: 0, index: 0, stamp: Stamp::default(), status: Status::Invalid, leader: 0 };
    let status = match outcome {
        SubmitOutcome::Committed { id, .. } => {
            return Completion { status: Status::Committed, term: id.term.0, index: id.index.0, ..empty };
        }
        SubmitOutcome::NotLeader { leader } => {
            return Completion { status: Status::NotLeader, leader: leader.map_or(0, |leader| leader.0), ..empty };
        }
        SubmitOutcome::Unknown | SubmitOutcome::Deadline => Status::Unknown,
        SubmitOutcome::Withdrawn | SubmitOutcome::Busy(BusyReason::Earlier) => Status::Withdrawn,
        SubmitOutcome::Busy(_) => Status::Busy,
        SubmitOutcome::LogFull => Status::LogFull,
        SubmitOutcome::TooLong { .. } => Status::TooLong,
        SubmitOutcome::Invalid | SubmitOutcome::Forbidden => Status::Invalid,
        SubmitOutcome::Stopping => Status::Stopping,
        SubmitOutcome::Behind { .. } => Status::Behind,
        SubmitOutcome::Unregistered => Status::Unregistered,
        SubmitOutcome::EpochClosed { .. } => Status::EpochClosed,
    };
    Completion { status, ..empty }
}

impl From<ClientError> for CallError {
    fn from(error: ClientError) -> CallError {
        let status = match &error {
            ClientError::Credentials(_) => Status::Config,
            ClientError::NoSuchMember(_) | ClientError::NoSuchShard { .. } => Status::BadArgument,
            ClientError::Compacted { .. } => Status::Compacted,
            ClientError::Malformed { .. } => Status::Corrupt,
            ClientError::Rejected { outcome, .. } => completion(*outcome, 0).status,
            _ => Status::Unreachable,
        };
        CallError::with_message(status, &error)
    }
}

impl From<SubmitError> for CallError {
    fn from(error: SubmitError) -> CallError {
        match error {
            SubmitError::Full => CallError::new(Status::Busy),
            SubmitError::Size { .. } => CallError::with_message(Status::Size, &error),
            SubmitError::Shard { .. } => CallError::with_message(Status::BadArgument, &error),
        }
    }
}

/// Connects to the cluster of a configuration file: a client's file, or any node's. On PLIMSOLL_OK, `*client` is a new
/// handle: free it with plimsoll_client_close. PLIMSOLL_UNREACHABLE: no node has answered within 10 s.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_client_open(config_path: *const c_char, client: *mut *mut ClientHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (path, mut out) = unsafe { (path(config_path)?, OutParam::new(client)?) };
        let options = load_client(path).map_err(|error| CallError::with_message(Status::Config, &error))?;
        out.set(ClientState::boxed(options)?);
        Ok(())
    })
}

/// Connects like plimsoll_client_open, to the cluster with this name. `members` has the client address of one or more
/// nodes, as in "db1:7200,db2:7200". `tls` is null for a cluster without TLS. `deadline_ms` limits the search for a
/// leader, and again the wait for its answer; 0 means 10 s.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_client_connect(
    cluster: *const c_char,
    members: *const c_char,
    tls: *const TlsFiles,
    deadline_ms: u32,
    client: *mut *mut ClientHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (cluster, members, mut out) = unsafe { (text(cluster)?, text(members)?, OutParam::new(client)?) };
        let options = ClientOptions::for_cluster(cluster, &members.split(',').collect::<Vec<_>>());
        let mut options = options.map_err(|what| CallError::with_message(Status::BadArgument, &what))?;
        if deadline_ms > 0 {
            options.deadline = Duration::from_millis(deadline_ms.into());
        }
        if !tls.is_null() {
            // SAFETY: the caller passes a valid pointer to valid pointers or null.
            let (ca, certificate, key) = unsafe {
                let tls = structure(tls)?;
                (path(tls.ca)?.into(), path(tls.certificate)?.into(), path(tls.key)?.into())
            };
            options.credentials = Some(Credentials { authorities: vec![ca], certificate, key });
        }
        out.set(ClientState::boxed(options)?);
        Ok(())
    })
}

/// Sets whether a failed record also fails the later records of its shard that are submitted before the failure is
/// returned. That is the default, and leaves no gap: these records end as PLIMSOLL_WITHDRAWN, or the leader rejects
/// them for the same reason. PLIMSOLL_BAD_ARGUMENT: the client has already submitted a record.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_client_set_strict_order(client: *mut ClientHandle, is_strict: bool) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a valid pointer or null.
        unsafe { reference(client)? }.cell.with(|state| {
            if state.has_submitted {
                let why = "the client has submitted records; set the order before the first record";
                return Err(CallError::with_message(Status::BadArgument, &why));
            }
            state.client.set_strict_order(is_strict);
            Ok(())
        })
    })
}

/// Appends a record, and waits until a quorum has it. Then `*index` is its index in the shard. Any other outcome is the
/// returned status. After PLIMSOLL_UNKNOWN the record may be in the log; after any other status it is not.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_client_append(
    client: *mut ClientHandle,
    shard: u32,
    bytes: *const u8,
    len: usize,
    index: *mut u64,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (client, payload, mut out) = unsafe { (reference(client)?, slice(bytes, len)?, OutParam::new(index)?) };
        out.set(client.cell.with(|state| state.append(Submit::new(ShardId(shard), payload)))?);
        Ok(())
    })
}

/// Copies a record, which the next plimsoll_client_poll sends. Never blocks. `acks` is a plimsoll_acks. PLIMSOLL_BUSY:
/// 4096 records or 80 MiB are outstanding; poll, then retry.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_client_submit(
    client: *mut ClientHandle,
    shard: u32,
    bytes: *const u8,
    len: usize,
    acks: u32,
    user_data: u64,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (client, payload) = unsafe { (reference(client)?, slice(bytes, len)?) };
        let acks: types::Acks = parse_acks(acks)?;
        client.cell.with(|state| {
            let request = state.submit(Submit { acks, ..Submit::new(ShardId(shard), payload) })?;
            state.user_data.insert(request, user_data);
            Ok(())
        })
    })
}

/// Sends the submitted records, and waits up to `timeout_us` for an outcome. Writes up to `capacity` completions, and
/// their number to `*count`. A record that the client's role forbids ends as PLIMSOLL_INVALID.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_client_poll(
    client: *mut ClientHandle,
    timeout_us: u64,
    completions: *mut Completion,
    capacity: usize,
    count: *mut usize,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (client, mut array, mut count) =
            unsafe { (reference(client)?, OutArray::new(completions, capacity)?, OutParam::new(count)?) };
        client.cell.with(|state| {
            let timeout = if state.ended.is_empty() { Duration::from_micros(timeout_us) } else { Duration::ZERO };
            state.poll(timeout.min(WAIT_MAX));
            while array.len() < capacity
                && let Some(ended) = state.fetch(0)
            {
                array.push(completion(ended.outcome, state.user_data.remove(&ended.request).unwrap_or_default()));
            }
            count.set(array.len());
            Ok(())
        })
    })
}

/// Lets all nodes drop the shard's entries up to the index `through`, which must be committed. Waits until the release
/// has committed. A node keeps the entries until its log needs the space.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_client_release(client: *mut ClientHandle, shard: u32, through: u64) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a valid pointer or null.
        unsafe { reference(client)? }.cell.with(|state| {
            let deadline = state.client.view.options.deadline;
            Ok(state.client.release(ShardId(shard), Index(through), deadline).map(drop)?)
        })
    })
}

/// Lets the engine beside a node save a checkpoint, and waits for at most `timeout_us` until that is durable.
/// PLIMSOLL_BUSY: the node has no new checkpoint; plimsoll_last_error says why.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_client_save_checkpoint(
    client: *mut ClientHandle,
    node: u32,
    timeout_us: u64,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a valid pointer or null.
        unsafe { reference(client)? }.cell.with(|state| {
            state.client.save_checkpoint(NodeId(node), Duration::from_micros(timeout_us)).map_err(|error| match error {
                CheckpointRequestError::Client(error) => error.into(),
                error => CallError::with_message(Status::Busy, &error),
            })
        })
    })
}

/// Replaces the tables of the engine beside `node` by the tables of the engine beside `source`, as `plimsoll resync`
/// does, and waits for at most `timeout_us`. PLIMSOLL_BUSY: a step has not succeeded; plimsoll_last_error says why.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_client_resync_engine(
    client: *mut ClientHandle,
    node: u32,
    source: u32,
    timeout_us: u64,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a valid pointer or null.
        unsafe { reference(client)? }.cell.with(|state| {
            let timeout = Duration::from_micros(timeout_us);
            state.client.resync_engine(NodeId(node), NodeId(source), timeout).map_err(|error| match error {
                ResyncError::Client(error) => error.into(),
                ResyncError::OwnSource(_) => CallError::with_message(Status::BadArgument, &error),
                error => CallError::with_message(Status::Busy, &error),
            })
        })
    })
}

/// Writes a descriptor that is readable when plimsoll_client_poll has work, for an event loop. It does not signal
/// timers: poll every few milliseconds while records are outstanding, and again after a poll that filled its array.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_client_descriptor(client: *mut ClientHandle, descriptor: *mut i32) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (client, mut out) = unsafe { (reference(client)?, OutParam::new(descriptor)?) };
        out.set(client.cell.with(|state| Ok(state.client.as_fd().as_raw_fd()))?);
        Ok(())
    })
}

/// Closes the connections and frees the handle; null is allowed. Outstanding records may still commit. Returns
/// PLIMSOLL_REENTERED and closes nothing if the client is in use.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_client_close(client: *mut ClientHandle) -> Status {
    // SAFETY: the caller gives up a live handle, or passes null.
    unsafe { close_handle(client, |handle| &handle.cell) }
}
