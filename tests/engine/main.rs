//! Engines on a node's own host, attached through rings, in the node's process and in others. They run, are killed, and
//! write garbage. The tests then read the log back.

#![allow(clippy::unwrap_used)]

mod bundles;
mod check;
mod checkpoints;
mod child;
mod embedded;
mod entries;
mod histories;
#[path = "../loop_device/mod.rs"]
mod loop_device;
mod nodes;
mod outcomes;
mod processes;
mod replicas;
mod restart;
mod seccomp;
mod series;
mod streams;
mod strict;
#[path = "../support/mod.rs"]
mod support;
mod takeover;
mod trio;
mod waits;

use std::path::Path;
use std::time::{Duration, Instant};

use plimsoll::client::ring::{AttachOptions, Attachment, RingError};
use plimsoll::client::{self, Client, Reader};
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::node::{AttachError, Config};
use plimsoll::types::{Acks, Epoch, Index, NodeId, NodeSet, ShardId, Timestamp};
use plimsoll::wire::attach::AttachRejection;
use plimsoll::wire::client::{Outcome, Reply};

use crate::support::{PATIENCE, cluster_dir};

const NODE: NodeId = NodeId(1);
const SHARD: ShardId = ShardId(0);

/// Creates a cluster without starting its nodes.
fn cluster(name: &str, shape: &ClusterOptions) -> Cluster {
    Cluster::new(Path::new(env!("CARGO_BIN_EXE_plimsoll")), &cluster_dir(name), shape).unwrap()
}

/// Creates a cluster of one node that accepts engines. The node is not started.
fn one_node(name: &str) -> Cluster {
    let tune = |config: &mut Config| config.engine.socket = Some(config.data_dir.with_extension("engines"));
    let shape =
        ClusterOptions { nodes: 1, segment_mib: 16, capacity_mib: 2048, chunks: 8, tune, ..ClusterOptions::default() };
    cluster(name, &shape)
}

thread_local! {
    /// Whether the clusters of this thread's test have bundles.
    static HAS_BUNDLES: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Creates a cluster that serves the streams of engines. No node is started.
fn with_streams(name: &str, shape: ClusterOptions) -> Cluster {
    let name = &if HAS_BUNDLES.get() { format!("{name}-b") } else { name.to_owned() };
    let tune = |config: &mut Config| {
        config.engine.streams = true;
        config.engine.bundles = HAS_BUNDLES.get();
        relax_timeouts(config);
    };
    let shape = ClusterOptions { chunks: 8, tune, ..shape };
    cluster(name, &shape)
}

fn options(cluster: &Cluster, session: u64) -> AttachOptions {
    AttachOptions::new(cluster.config(NODE).cluster_id(), SHARD, session)
}

fn socket(cluster: &Cluster) -> &Path {
    cluster.config(NODE).engine.socket.as_deref().unwrap()
}

/// Attaches; retries while the session's previous attachment still exists.
fn attach(mut attach: impl FnMut() -> Result<Attachment, AttachError>) -> Attachment {
    let until = Instant::now() + PATIENCE;
    loop {
        match attach() {
            Ok(attachment) => return attachment,
            Err(AttachError::Rejected(AttachRejection::Held)) if Instant::now() < until => std::thread::yield_now(),
            Err(error) => panic!("{error}"),
        }
    }
}

fn record(session: u64, serial: u64, len_bytes: usize) -> Vec<u8> {
    (0..len_bytes as u64).map(|at| (session.wrapping_mul(91) + serial.wrapping_mul(7) + at) as u8).collect()
}

/// Waits until the node leads: it rejects submits before that.
fn await_leader(attachment: &mut Attachment) {
    let until = Instant::now() + PATIENCE;
    let mut leads = false;
    while !leads {
        assert!(Instant::now() < until, "no leader");
        attachment.status().unwrap();
        assert!(attachment.wait(PATIENCE));
        attachment.poll(|reply| {
            let Reply::Status { status, .. } = reply else { panic!("{reply:?}") };
            leads = status.leader == Some(NODE) && status.commit > Index(0);
        });
    }
}

/// Submits `count` records with the next serials, written in place, and waits until all are committed.
fn submit(attachment: &mut Attachment, session: u64, count: u64, len_bytes: usize) {
    for _ in 0..count {
        let serial = attachment.next_serial();
        loop {
            match attachment.reserve(len_bytes) {
                Ok(mut room) => {
                    room.write(0, &record(session, serial, len_bytes));
                    room.publish(Timestamp(serial), Epoch(1), Acks::Quorum);
                    break;
                }
                Err(RingError::Busy) => drain(attachment),
                Err(error) => panic!("{error}"),
            }
        }
    }
    while attachment.outstanding() > 0 {
        drain(attachment);
    }
}

fn drain(attachment: &mut Attachment) {
    assert!(attachment.wait(PATIENCE), "{} outstanding", attachment.outstanding());
    attachment.poll(|reply| {
        assert!(matches!(reply, Reply::Outcome { outcome: Outcome::Committed { .. }, .. }), "{reply:?}");
    });
}

fn read_log(cluster: &Cluster, until_commit: u64) -> Vec<(u64, u64, Vec<u8>)> {
    let options: client::ClientOptions = cluster.client_options();
    let mut reader = Reader::open(options, NODE, SHARD, Index(1)).unwrap();
    let mut found = Vec::new();
    while (found.len() as u64) < until_commit {
        let record = reader.next_record(PATIENCE).unwrap().expect("the log has fewer records than were committed");
        found.push((record.session, record.serial, record.payload.to_vec()));
    }
    assert!(reader.next_record(Duration::ZERO).unwrap().is_none(), "the log has more records than were submitted");
    found
}

/// Checks that the log has every record of the session once, in order, with the right payload.
fn assert_session_complete(log: &[(u64, u64, Vec<u8>)], session: u64, count: u64) {
    let of_session = log.iter().filter(|(whose, ..)| *whose == session);
    let mut expected = 1;
    for (_, serial, payload) in of_session {
        assert_eq!(*serial, expected);
        assert_eq!(*payload, record(session, expected, payload.len()));
        expected += 1;
    }
    assert_eq!(expected - 1, count);
}
