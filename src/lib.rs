//! Plimsoll replicates the logs of a transaction engine. It makes every record durable on a majority of machines, in
//! microseconds where disk and network allow it, and reports when that is done.
//!
//! # Replicate an engine
//! Each machine runs a copy of the engine, and a Plimsoll node. The engine implements [`Engine`], and passes itself to
//! a [`Takeover`], which decides when it leads. The leader submits the writes of each transaction as a record. When
//! the leader fails, another copy takes over with every committed record.
//!
//! ```no_run
//! use std::{fs, io, path::Path, time::Duration};
//!
//! use plimsoll::{Config, Engine, SafeRecord, ShardId, Takeover};
//!
//! struct Journal(Vec<u8>);
//!
//! impl Engine for Journal {
//!     // Every copy gets the safe records, which a majority has on disk, in the same order.
//!     fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
//!         self.0.extend(record.bytes);
//!         Ok(())
//!     }
//!
//!     // Writes a copy of the data, so that the nodes can drop old records.
//!     fn save(&mut self, directory: &Path) -> io::Result<()> {
//!         fs::write(directory.join("journal"), &self.0)
//!     }
//!
//!     // Reads such a copy at the start. A new cluster has none.
//!     fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
//!         self.0 = directory.map_or(Ok(Vec::new()), |directory| fs::read(directory.join("journal")))?;
//!         Ok(())
//!     }
//! }
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let minute = Duration::from_secs(60);
//!     // `plimsoll local --engine cluster` writes this file, and runs the nodes.
//!     let config = Config::load("cluster/node1/node.toml".as_ref())?;
//!     let takeover = Takeover::new(config.takeover_options()?)?;
//!     takeover.start(Journal(Vec::new()))?;
//!     // An epoch is the period in which this copy leads, and a stamp identifies a record.
//!     if let Some(epoch) = takeover.wait_until_leading(minute) {
//!         let stamp = takeover.submit(ShardId(0), epoch, b"a record\n")?; // most engines need only queue 0
//!         println!("{:?}", takeover.wait(stamp, minute)); // Safe
//!     }
//!     Ok(takeover.stop(minute)?)
//! }
//! ```
//!
//! # Where to start
//! | To | Start at | Overview | Feature |
//! |---|---|---|---|
//! | replicate a transaction engine | [`Engine`], [`Takeover`] | [`engine`] | `client` |
//! | test an engine without nodes | [`check_engine`] | [`engine`] | `client` |
//! | append and read records | [`Client`], [`Reader`] | [`client`] | `client` |
//! | append each record once, also after a restart | [`Writer`] | [`client`] | `client` |
//! | do the same with tokio | [`AsyncClient`] | [`client`] | `async` |
//! | run a node inside a program | [`Node`], [`Config`] | [`node`], [`config`] | `node` |
//! | keep the same state in many processes | [`StateMachine`], [`Replicated`] | [`machine`] | `client` |
//! | submit through shared memory | [`Attachment`], [`EngineStream`] | [`client::ring`] | `client` |
//! | get the log lines through the `log` crate | [`forward_log`] | | `log` |
//! | start a cluster for a test | [`Cluster`] | [`local`] | `node` |
//! | call Plimsoll from C or C++ | `include/plimsoll.h` | [`ffi`] | `node` |
//!
//! The default feature is `node`, which includes the others.
//!
//! # Append a record without an engine
//! A cluster has a fixed number of *shards*. Each shard is one strictly ordered log, replicated by Raft.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use plimsoll::{Client, Config, ShardId, Submit};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let config = Config::load("deploy/example/node1.toml".as_ref())?;
//! let mut client = Client::connect(config.client_options())?;
//! client.submit(Submit::new(ShardId(0), b"a record"))?;
//!
//! let mut completions = Vec::new();
//! while completions.is_empty() {
//!     client.poll(Duration::from_secs(1), &mut completions);
//! }
//! println!("{}", completions[0].outcome); // committed at ..
//! # Ok(())
//! # }
//! ```
//! A submit completes when a majority has the record on disk, unless its [`Acks`] ask for less.
//!
//! # The manual
//! The repository's `docs/tutorial.md` builds a first engine, and `docs/guarantees.md` says what a commit survives.
//! `docs/architecture.md` has the map of the source. This documentation leaves out the internal modules.
#![cfg_attr(not(any(feature = "client", feature = "sim")), no_std)]
// The client without nodes leaves parts of `link`, `ring` and `os` unused.
#![cfg_attr(not(feature = "node"), allow(dead_code, unused_imports))]

extern crate alloc;

#[cfg(feature = "async")]
#[doc(inline)]
pub use self::client::{AppendError, AsyncClient, AsyncWriter};
#[cfg(feature = "log")]
#[doc(inline)]
pub use self::logging::{flush_log, forward_log};
#[doc(inline)]
pub use self::types::{Acks, ClusterId, EntryId, Epoch, Index, NodeId, ShardId, Stamp, Term, Timestamp};
#[cfg(feature = "client")]
#[doc(inline)]
pub use self::{
    address::{Address, Host},
    checkpoint::CheckpointStore,
    client::ring::{AttachOptions, Attachment, EngineStream, ReadError, Replica, RingError, StreamEvent},
    client::{Client, ClientError, ClientOptions, CommittedItem, CommittedRecord, Reader},
    client::{Completion, RequestId, Submit, SubmitError, SubmitOutcome, Writer, WriterError},
    client::{SafeTransaction, TransactionReadError, TransactionReader},
    engine::{Bookmark, ConfirmError, EngineState, PinnedView, ReadTicket, SafeBatch, TableDigest, TakeoverWatch},
    engine::{CheckFailure, CheckOptions, EngineRule, check_engine},
    engine::{
        Engine, OwnedStream, RecordRoom, SafeRecord, StopCause, SubmitFate, SubmitRefusal, Takeover, TakeoverError,
        TakeoverErrorKind, TakeoverOptions,
    },
    machine::{MachineError, Replicated, StateMachine},
    os::background::sync_gently,
    security::{Credentials, SecurityError},
};
#[cfg(feature = "node")]
#[doc(inline)]
pub use self::{
    config::{Config, ConfigError, Member, load_client},
    local::{Cluster, ClusterOptions},
    node::{CreateError, ImportError, ImportedDatabase, Node, NodeError, StartError, Stopper},
};

// Modules for users.

#[cfg(feature = "node")]
pub mod backup;
#[cfg(feature = "client")]
pub mod checkpoint;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "node")]
pub mod config;
#[cfg(feature = "node")]
pub mod doctor;
#[cfg(any(feature = "client", feature = "sim"))]
pub mod engine;
#[cfg(feature = "node")]
pub mod ffi;
pub mod limits;
#[cfg(feature = "node")]
pub mod local;
#[cfg(any(feature = "client", feature = "sim"))]
pub mod machine;
#[cfg(feature = "node")]
pub mod node;
pub mod types;
pub mod watermark;

// Internal modules. The commands, the benchmarks and the tests use them.
// `RUSTDOCFLAGS="--cfg internals" cargo doc` shows them.

#[cfg(feature = "client")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod address;
#[cfg(feature = "node")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod disk;
#[cfg_attr(not(internals), doc(hidden))]
pub mod identity;
#[cfg_attr(not(internals), doc(hidden))]
pub mod io;
#[cfg(feature = "node")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod kafka;
#[cfg_attr(not(internals), doc(hidden))]
pub mod lane;
#[cfg_attr(not(internals), doc(hidden))]
pub mod link;
#[cfg_attr(not(internals), doc(hidden))]
pub mod log;
#[cfg(feature = "client")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod logging;
#[cfg(feature = "node")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod metrics;
#[cfg(feature = "client")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod os;
#[cfg_attr(not(internals), doc(hidden))]
pub mod raft;
#[cfg_attr(not(internals), doc(hidden))]
pub mod ring;
#[cfg(feature = "client")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod security;
#[cfg(any(feature = "sim", all(test, feature = "node")))]
#[cfg_attr(not(internals), doc(hidden))]
pub mod sim;
#[cfg_attr(not(internals), doc(hidden))]
pub mod wire;

/// The disk that stores nothing, for `bench/counts`.
#[cfg(all(feature = "client", not(feature = "node")))]
#[cfg_attr(not(internals), doc(hidden))]
pub mod disk {
    pub mod null;
}

/// The client's state machine for the simulator, without the shell.
#[cfg(all(feature = "sim", not(feature = "client")))]
#[allow(unreachable_pub)]
mod client {
    mod records;
    pub(crate) mod submit;
    pub(crate) mod submitter;
    pub(crate) mod tail;
}
#[cfg(test)]
#[path = "../tests/transcripts/golden.rs"]
mod golden;
#[cfg(all(doctest, feature = "node"))]
#[path = "../tests/guides/mod.rs"]
mod guides;
#[cfg(feature = "client")]
mod health;
#[cfg(all(test, feature = "client"))]
#[path = "../tests/support/mod.rs"]
mod support;
mod timing;
