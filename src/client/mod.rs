//! A synchronous, polled client over TCP. It starts a thread only to look up DNS names of members. Engines on a node's
//! own host use [`ring`].
//!
//! [`Client`] submits records, many at a time, and reports the outcome of each exactly once, through [`Client::poll`].
//! It finds the leader of each shard and keeps one connection per node and lane. [`Reader`] reads the committed records
//! of a shard, from one node or from any. [`Writer`] numbers its records, so that a program that restarts appends each
//! of them once. With the feature `async`, `AsyncClient` offers all three to tokio.
//!
//! ```no_run
//! use core::time::Duration;
//! use plimsoll::{Client, ClientOptions, ClusterId, NodeId, ShardId, Submit};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let members = vec![(NodeId(1), "127.0.0.1:7200".parse()?)];
//! let mut client = Client::connect(ClientOptions::new(ClusterId(7), members))?;
//! client.submit(Submit::new(ShardId(0), b"a record"))?;
//! let mut completions = Vec::new();
//! while completions.is_empty() {
//!     client.poll(Duration::from_secs(1), &mut completions);
//! }
//! println!("{}", completions[0].outcome);
//! # Ok(())
//! # }
//! ```
//!
//! # Guarantees
//! - **One outcome.** Every accepted submit ends in exactly one [`Completion`]. Finding a leader takes at most one
//!   deadline, and the leader's answer at most another. After a lost connection or leadership, the client needs at most
//!   a third one to find out what became of the record.
//! - **Durability.** [`SubmitOutcome::Committed`] is a commit only with `Acks::Quorum`, the default. With other
//!   `acks` a change of leader may still lose the record: see [`Client::fate`].
//! - **Order.** The committed submits of one client to one shard are in the log in the order of submission. A submit
//!   with an unknown outcome may still commit, but only ahead of everything submitted after that outcome.
//! - **No gap.** If a submit fails, so do the submits to its shard that were made before [`Client::poll`] returned that
//!   failure, unless [`ClientOptions::strict_order`] is off.
//! - **No duplicates.** The client retries a submit only if the record is certainly not in the log and cannot get
//!   there. If an answer is lost, or the leader is silent for half a deadline, it reads the log to find out. A
//!   record that is longer than an entry has its whole deadline. The outcome stays unknown only if no majority answers
//!   in time, or if the log has dropped the entries in question.
//! - **No endless wait.** A node that freezes or loses power causes an error.
//! - **Bounds.** [`ClientOptions`] limits the number and the bytes of outstanding submits. All buffers are bounded.
//! - **One process.** In a forked child, requests fail, new submits end as [`SubmitOutcome::Withdrawn`], and the
//!   parent's submits as [`SubmitOutcome::Unknown`].
//!
//! The order rests on three things. A shard's route keeps it over redirects. A lane drops a client's earlier connection
//! before it serves a new one. Each submit is for the leader of one term, so a later one does not accept it.

// `submitter/` decides all of this, as a state machine without I/O that the simulator runs too. `Client` gives it
// sockets and a clock.

mod addresses;
mod admin;
#[cfg(feature = "async")]
mod asynchronous;
mod connection;
mod connection_end;
mod connection_pool;
mod connection_slot;
mod discovery;
mod fate;
mod foundings;
mod identity;
mod inherited;
mod lookout;
mod members;
mod options;
mod reader;
mod records;
mod release;
mod requests;
pub mod ring;
mod shape;
mod states;
pub(crate) mod submit;
pub(crate) mod submitter;
pub(crate) mod tail;
#[cfg(test)]
mod tests;
mod transactions;
mod view;
mod writer;

use core::time::Duration;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Instant;

use rustix::event::epoll;

pub use self::admin::backups::ContinuousBackup;
#[cfg(feature = "node")]
pub(crate) use self::admin::backups::name_backup;
pub use self::admin::changes::GuardedChangeError;
pub use self::admin::charters::{CharterChange, ShardCharter};
pub use self::admin::losses::PossibleLoss;
pub use self::admin::resync::ResyncError;
pub use self::admin::saves::CheckpointRequestError;
pub use self::admin::{diagnosis, overview};
#[cfg(feature = "async")]
pub use self::asynchronous::{AppendError, AsyncClient, AsyncWriter, OwnedRecord, RecordStream};
#[cfg(feature = "node")]
pub(crate) use self::connection::UPGRADE_FIRST;
use self::connection_slot::ConnectionSlot;
pub use self::fate::RecordFate;
use self::options::WAIT_MAX;
pub(crate) use self::options::after;
pub use self::options::{ClientError, ClientOptions};
pub use self::reader::Reader;
pub use self::records::{CommittedItem, CommittedRecord};
pub use self::requests::Records;
use self::requests::{FIRST_REQUEST, ParkedRead, PendingRequest};
pub(crate) use self::states::Retention;
pub use self::submit::{Completion, RequestId, Submit, SubmitError, SubmitOutcome};
use self::submitter::Submitter;
pub use self::submitter::writer::WriterError;
pub use self::transactions::{SafeTransaction, TransactionReadError, TransactionReader};
pub(crate) use self::view::SharedView;
pub use self::writer::Writer;
use crate::address::Resolver;
use crate::os::fork::{self, ForkGeneration};
use crate::os::random::random_u64;
pub use crate::raft::Role;
use crate::types::{ClientKind, FoundingId, NodeId, ShardId, Time};
pub use crate::wire::client::{BusyReason, RecordStage, ShardMembers, ShardStatus};
pub use crate::wire::hello::Versions;
use crate::wire::hello::Welcome;

/// A client of one cluster.
#[derive(Debug)]
pub struct Client {
    pub(crate) view: Arc<SharedView>,
    /// The version of the view for whose members the client has slots.
    view_version: u64,
    /// The options of this handle, with the members of that version.
    options: ClientOptions,
    /// Number of members that the client has begun with.
    configured: usize,
    /// Whether a node has reported the members.
    has_learnt_addresses: bool,
    epoll: std::os::fd::OwnedFd,
    identity: Option<identity::ClientIdentity>,
    /// Indexed by [`Client::slot_index`].
    slots: Vec<ConnectionSlot>,
    lanes: u16,
    shards: u32,
    /// The last welcome of each node. The welcomes decide on `lanes` and `shards`: see `shape.rs`.
    welcomes: BTreeMap<NodeId, Welcome>,
    stated_foundings: BTreeMap<NodeId, Option<FoundingId>>,
    submitter: Submitter,
    /// Origin of the submitter's clock.
    created: Instant,
    requests: BTreeMap<u64, PendingRequest>,
    /// Reads waiting at a node, at most one per shard.
    parked_reads: BTreeMap<(NodeId, ShardId), ParkedRead>,
    /// The time that a leader has taken for its last answer to a request. It shows a narrow link.
    last_attempt: Duration,
    next_request: u64,
    /// Random name of this client in its hellos. A node drops an earlier connection with the same name.
    session: u64,
    last_error: Option<ClientError>,
    resolver: Resolver,
    generation: ForkGeneration,
}

impl Client {
    /// Connects to one node, which reports the topology. Fails if none answers within [`ClientOptions::deadline`].
    pub fn connect(options: ClientOptions) -> Result<Client, ClientError> {
        Client::connect_as(options, ClientKind::Plain)
    }

    /// Like [`Client::connect`], for records of this kind.
    #[doc(hidden)]
    pub fn connect_as(options: ClientOptions, kind: ClientKind) -> Result<Client, ClientError> {
        let mut client = Client::join(SharedView::of_kind(options.discover()?, kind)?, None)?;
        // The few configured members may fail before the caller's next poll.
        if client.configured < 3 {
            client.await_addresses(Instant::now() + client.options.connect_timeout.min(client.options.deadline));
        }
        Ok(client)
    }

    /// Creates a handle of a view, and waits until any node has answered, or the node `only`.
    pub(crate) fn join(view: Arc<SharedView>, only: Option<NodeId>) -> Result<Client, ClientError> {
        let epoll = fork::own(|| epoll::create(epoll::CreateFlags::CLOEXEC))
            .map_err(|error| ClientError::System(error.to_string()))?;
        let view_version = view.version();
        let options = ClientOptions { members: view.members(), ..view.options.clone() };
        let identity = identity::ClientIdentity::load(&options)?;
        let session = random_u64() | 1;
        let mut client = Client {
            identity,
            configured: options.members.len(),
            view,
            view_version,
            has_learnt_addresses: false,
            slots: Vec::new(),
            lanes: 0,
            shards: 0,
            welcomes: BTreeMap::new(),
            stated_foundings: BTreeMap::new(),
            submitter: Submitter::new(options.for_submitter(), session),
            created: Instant::now(),
            requests: BTreeMap::new(),
            parked_reads: BTreeMap::new(),
            last_attempt: Duration::ZERO,
            next_request: FIRST_REQUEST,
            session,
            last_error: None,
            resolver: Resolver::default(),
            generation: ForkGeneration::current(),
            epoll,
            options,
        };
        client.learn_topology(only)?;
        Ok(client)
    }

    /// Accepts a record, which the next [`Client::flush`] or [`Client::poll`] sends. Fails if the record's length or
    /// shard is invalid, or too much is outstanding.
    pub fn submit(&mut self, submit: Submit<'_>) -> Result<RequestId, SubmitError> {
        if self.generation.is_inherited() {
            return self.withdraw_in_child(submit);
        }
        self.submitter.submit(submit, self.time(Instant::now()))
    }

    /// Sends the accepted submits, as far as possible, with one write per connection. Never blocks.
    ///
    /// After 100 ms without an answer, [`Client::poll`] first asks the leader for the end of its log. `flush` saves
    /// that round trip. If the submit is then lost, and the log has wrapped around since the last answer, its outcome
    /// is unknown.
    pub fn flush(&mut self) {
        if self.generation.is_inherited() {
            return;
        }
        self.submitter.skip_refresh();
        self.send_waiting();
    }

    /// Sends the waiting submits, or the questions that must precede them.
    fn send_waiting(&mut self) {
        let now = Instant::now();
        if self.submitter.has_waiting() {
            let count_before = self.submitter.completions.len();
            self.check_idle_connections(now);
            // The caller may want to react to these outcomes before more is sent.
            if self.submitter.completions.len() > count_before {
                return;
            }
        }
        let time = self.time(now);
        loop {
            self.submitter.send(&mut self.slots, time);
            // If a connection fails at once, its shards turn to the next member.
            if !self.open_requested(now) {
                break;
            }
        }
        self.write_all(now);
    }

    /// Flushes, then waits up to `timeout` for outcomes. Appends them to `completions` and returns their number.
    pub fn poll(&mut self, timeout: Duration, completions: &mut Vec<Completion>) -> usize {
        if self.generation.is_inherited() {
            return self.poll_in_child(completions);
        }
        let started = Instant::now();
        let (spin, until) = (started + self.options.spin.min(timeout), started + timeout.min(WAIT_MAX));
        let mut now = started;
        loop {
            // The caller may react to outcomes that it has not seen yet, so nothing is sent before it gets them.
            if self.submitter.completions.is_empty() {
                self.send_waiting();
            }
            let wait = if now < spin || !self.submitter.completions.is_empty() { now } else { until };
            self.poll_io(wait);
            now = Instant::now();
            // An answer may have let submits go on, and no further event would call for the next poll.
            if now >= until && self.submitter.completions.is_empty() && self.submitter.has_waiting() {
                self.send_waiting();
            }
            let count = self.submitter.completions.len();
            if count > 0 || now >= until {
                completions.extend(self.submitter.completions.drain(..));
                return count;
            }
            if now < spin {
                std::thread::yield_now();
            }
        }
    }

    /// The number of submits whose outcome [`Client::poll`] has not returned yet.
    pub fn outstanding(&self) -> usize {
        self.submitter.outstanding()
    }

    /// A random number that identifies this client, for example in the `session` of its submits. Never 0.
    pub fn session(&self) -> u64 {
        self.session
    }

    /// The cluster's number of lanes.
    pub fn lanes(&self) -> u16 {
        self.lanes
    }

    /// The cluster's number of shards.
    pub fn shards(&self) -> u32 {
        self.shards
    }

    /// The presumed leader of the shard, which gets its submits.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.submitter.presumed_leader(shard).map(|member| self.options.members[member].0)
    }

    /// The last error of a connection. It may explain failed submits.
    pub fn last_error(&self) -> Option<&ClientError> {
        self.last_error.as_ref()
    }

    /// Opens another handle of this client's view.
    fn handle(&self) -> Result<Client, ClientError> {
        inherited::check_process(self.generation)?;
        Client::join(Arc::clone(&self.view), None)
    }

    /// Changes the deadline of submits, also of the outstanding ones.
    pub(crate) fn set_submit_deadline(&mut self, deadline: Duration) {
        self.submitter.set_deadline(deadline);
    }

    /// Withdraws the last submit in a strict order, for a caller that holds back the failure of an earlier submit.
    #[cfg(feature = "node")]
    pub(crate) fn withdraw_after_failure(&mut self, request: RequestId) {
        self.submitter.withdraw_after_failure(request, self.time(Instant::now()));
    }

    /// Changes [`ClientOptions::strict_order`]. Call it before the first submit, because a connection stays strict.
    #[cfg(feature = "node")]
    pub(crate) fn set_strict_order(&mut self, is_strict: bool) {
        self.submitter.options.strict_order = is_strict;
    }

    /// Converts a time from the submitter's clock.
    fn instant(&self, time: Time) -> Instant {
        self.created + time.since(Time(0))
    }

    /// Converts a time to the submitter's clock.
    fn time(&self, at: Instant) -> Time {
        Time(0).plus(at.saturating_duration_since(self.created))
    }
}

/// An epoll descriptor that is readable when [`Client::poll`] has work. It does not signal deadlines or due
/// reconnections: poll every few milliseconds while submits are outstanding.
impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.epoll.as_fd()
    }
}
