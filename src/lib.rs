//! Plimsoll replicates the logs of a transaction engine. It makes every record durable on a quorum of machines, in
//! microseconds where disk and network allow it, and reports when that is done.
//!
//! Each shard has one strictly ordered log, replicated by Raft. A *lane* is a loop on one pinned core that owns its
//! shards: a submit meets no lock, no task switch and no allocation before it commits.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use plimsoll::client::{Client, Submit};
//! use plimsoll::config::Config;
//! use plimsoll::types::ShardId;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let config = Config::load("deploy/example/node1.toml".as_ref())?;
//! let mut client = Client::connect(config.client_options())?;
//! client.submit(Submit::new(ShardId(0), b"a record"))?;
//!
//! let mut completions = Vec::new();
//! client.poll(Duration::from_secs(10), &mut completions);
//! for completion in completions {
//!     println!("{}", completion.outcome); // committed at ..
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # The path of a record
//! ```text
//!                               LEADER                                                   FOLLOWER
//!
//! submit ──▶ Shard::submit ──▶ Raft::propose ──▶ Log::append ─── io::PeerTransport ───▶ Log::append_replicated
//!                                                     │            the same bytes                 │
//!                                                     ▼                                           ▼
//!                                                  io::Disk                                    io::Disk
//!                                                     │ Durable                                   │ Durable
//!                                                     ▼                                           ▼
//! outcome ◀── Shard::apply ◀────── commit ◀─────── quorum ◀──────────────────────────────── acknowledgement
//! ```
//! [`lane::turn`] is this path as a loop: read it first. The leader's disk counts for the quorum like any other. Only a
//! disk completion creates a [`types::Durable`], and a follower's acknowledgement needs one. An assertion checks
//! that it covers the acknowledged index, and the simulator checks that against the disk.
//!
//! A submit waits for that commit unless its [`types::Acks`] ask for less. `docs/guarantees.md` has the promises.
//!
//! # Entry points
//! - [`client::Client`] and [`client::Reader`] submit and read over TCP.
//! - [`engine::Takeover`] replicates a transaction engine, and keeps one of its processes leading.
//! - [`machine::Replicated`] keeps the same state in many processes.
//! - [`client::ring::Attachment`] submits from the node's own host, through shared memory.
//! - [`node::Node`] runs a node inside a program. The command `plimsoll node` is a thin shell around it.
//! - [`ffi`] is the C ABI, with the header `include/plimsoll.h`.
//! - [`local::Cluster`] starts whole clusters on this machine, for tests and demos.
//!
//! # Modules
//! ```text
//! types, limits   newtypes for every number, and the bounds that modules share
//! raft/           the protocol, pure: election, replication, reads, leadership transfer
//! log/            record and segment format, recovery; one log per lane
//! wire/           frames: the only code that turns another process's bytes into types
//! watermark/      watermarks, epochs and deferred replay, computed from committed entries
//! lane/           turn.rs (the loop), shard.rs (the path of a record), peers, reads, streams
//! io/             traits for disk, peers, clients and clock, and their implementations:
//!   disk/         io_uring or threads; files or a raw device
//!   link/         TCP, UDP, RDMA, DPDK, and failover between them
//!   datagram/     sessions, retransmission and credits, shared by UDP, RDMA and DPDK
//!   ring/         rings in shared memory between an engine thread and a lane
//!   reactor/      the place where an idle lane blocks
//!   clock/        the time stamp counter
//! address/        IP addresses and DNS names of nodes
//! config/         one reader for the files that people write: text, TOML, YAML, PEM, units
//! security/       TLS identities and the roles of certificates
//! health/         the verdict on a cluster, for status, the page, readiness and metrics
//! checkpoint/     an engine's tables as files, and their checksums
//! backup/         all committed entries as files; node/restore.rs makes a new cluster from them
//! client/         the Rust client over TCP and rings
//! engine/         the takeover of a transaction engine, over the rings
//! machine/        replicated state machines over the client, and a key-value store
//! kafka/          the gateway for Kafka clients: a client of the lanes, on a thread of its own
//! node/           configuration, start and stop, threads of lanes, restore, doctor
//! metrics/        metrics and health over HTTP
//! ffi/            the C ABI
//! local/          clusters of processes on this machine
//! sim/            the simulator: whole clusters in one thread, repeatable from a seed
//! compat/         greetings, names and files of the first release
//! bin/            the commands `plimsoll` and `plimsoll-sim`
//! ```
//! Dependencies point down only, which a test checks:
//! ```text
//! ffi, local → client, node
//! machine    → client
//! engine     → client, watermark
//! node       → backup, client, engine, kafka, lane, metrics, and the backends of io
//! backup     → client, checkpoint
//! client     → address, security, health, checkpoint, wire, watermark, io/ring
//! kafka      → metrics, wire, watermark, io/ring
//! metrics    → health → wire
//! lane       → raft, log, wire, watermark → types, limits
//! ```
//! Only `node` names concrete backends of [`io`]. The protocol, the formats, the lanes and the traits of [`io`] know no
//! operating system. Without the features `client`, `node` and `sim` the crate contains only them and is `no_std`.
#![cfg_attr(not(any(feature = "client", feature = "sim")), no_std)]
// The client without nodes leaves parts of `io` unused.
#![cfg_attr(not(feature = "node"), allow(dead_code, unused_imports))]

extern crate alloc;

#[cfg(feature = "client")]
pub mod address;
#[cfg(feature = "node")]
pub mod backup;
#[cfg(feature = "client")]
pub mod checkpoint;
#[cfg(feature = "client")]
pub mod client;
/// The client's state machine for the simulator, without the shell.
#[cfg(all(feature = "sim", not(feature = "client")))]
#[allow(unreachable_pub)]
mod client {
    pub(crate) mod submit;
    pub(crate) mod submitter;
}
mod compat;
#[cfg(feature = "node")]
pub mod config;
#[cfg(feature = "node")]
pub mod disk;
#[cfg(feature = "node")]
pub mod doctor;
#[cfg(any(feature = "client", feature = "sim"))]
pub mod engine;
#[cfg(feature = "node")]
pub mod ffi;
#[cfg(feature = "client")]
mod health;
pub mod io;
#[cfg(feature = "node")]
pub mod kafka;
pub mod lane;
pub mod limits;
pub mod link;
#[cfg(feature = "node")]
pub mod local;
pub mod log;
#[cfg(feature = "client")]
pub mod logging;
#[cfg(feature = "client")]
pub mod machine;
#[cfg(feature = "node")]
pub mod metrics;
#[cfg(feature = "node")]
pub mod node;
#[cfg(feature = "client")]
pub mod os;
pub mod raft;
pub mod ring;
#[cfg(feature = "client")]
pub mod security;
#[cfg(any(feature = "sim", all(test, feature = "node")))]
pub mod sim;
#[cfg(all(test, feature = "client"))]
#[path = "../tests/support/mod.rs"]
mod support;
pub mod types;
pub mod watermark;
pub mod wire;

pub use self::compat::paths::root::*;
