//! The options of a takeover, and its attachments to the node.

use core::time::Duration;
use std::path::PathBuf;
use std::time::Instant;

use super::retries::{RetryLog, kind_of};
use super::rings::RingPort;
use super::{TakeoverError, TakeoverErrorKind};
use crate::client::ring::group::RingGroup;
use crate::client::ring::{AttachOptions, Attachment, Replica, RingSizes};
use crate::engine::buffer::ENTRIES_MAX;
use crate::engine::bundles::{BUNDLE_BYTES, BundleOptions, Bundler, PACE, StreamLimit};
use crate::engine::options::{LeadershipOptions, TICK};
use crate::engine::port::RecordLimits;
use crate::engine::streams::{StreamOptions, StreamSet};
use crate::engine::submits::SubmitPath;
use crate::limits::{BUNDLE_SESSION, RING_BYTES_MAX, RING_BYTES_MIN, SHARDS_MAX, TAKEOVER_SUBMITS_SESSION};
use crate::os::affinity::Cores;
use crate::os::random::random_u64;
use crate::ring::attach::{AttachError, AttachPoint};
use crate::types::{ClusterId, NodeId, ShardId};
use crate::wire::attach::AttachRejection;

/// Time for the node to release the sessions of an engine that has just ended.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

const PATIENCE_MIN: Duration = Duration::from_millis(20);
const PATIENCE_MAX: Duration = Duration::from_secs(3600);

const TIMEOUT_MIN: Duration = Duration::from_millis(200);

const BATCH_RECORDS_MAX: usize = 1 << 20;

/// The longest spin of the leadership thread, and the least spin of an apply thread with a core of its own.
const SHORT_SPIN: Duration = Duration::from_micros(20);

/// The pause between two attempts to attach to a node that does not run.
pub(super) const ATTACH_PAUSE: Duration = Duration::from_millis(50);

/// From this number of rings for submits on, streams share them.
const SUBMIT_RINGS_MAX: u32 = 64;

/// The number of timestamps that a parked stream promises in advance.
const PARKING_SPAN: u64 = 1 << 16;

/// With bundles, an owned stream may have one uncommitted transaction for this many bytes of its limit.
const OWNED_BYTES_PER_TRANSACTION: usize = 128;

/// With bundles, the most uncommitted transactions of an owned stream.
const OWNED_TRANSACTIONS_MAX: usize = 65_536;

/// Room in a ring for the requests that each shard may have at once.
const REQUEST_BYTES_PER_SHARD: usize = 256;

/// Bytes of each stream that may wait for the watermark in the replica.
pub(super) const DEFERRED_BYTES_MAX: usize = 16 << 20;

/// The way to the own node.
#[derive(Clone, Debug)]
pub(crate) enum NodeTarget {
    Embedded(AttachPoint),
    Socket(PathBuf),
}

/// The use of an attachment. Its number is the session, so a node serves one takeover at a time.
#[derive(Clone, Copy, Debug)]
#[repr(u64)]
pub(super) enum RingPurpose {
    Submits = TAKEOVER_SUBMITS_SESSION,
    Leadership = 0x7a6b_0002,
    Replay = crate::limits::TAKEOVER_REPLAY_SESSION,
    /// The last thread of a killed process frees its memory before it closes its sockets. So there are two lifelines,
    /// each with a thread of its own.
    FirstLifeline = 0x7a6b_0004,
    SecondLifeline = 0x7a6b_0005,
    Bundles = BUNDLE_SESSION,
}

/// The options of a [`Takeover`](super::Takeover). [`TakeoverOptions::for_socket`], `Node::takeover_options` and
/// `Config::takeover_options` create them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TakeoverOptions {
    /// The number of streams. The default is all shards that Kafka does not use. With `engine.bundles` there may be up
    /// to 65,536, whatever the number of shards. Without bundles, the streams use the first shards. The number must be
    /// equal in all engines of a cluster, and cannot be lowered later.
    pub streams: u32,
    /// Whether the engine saves checkpoints. The default is true. Without checkpoints, the node needs
    /// `log.reclaim = "oldest"`, and the takeover fails if the log drops a record before the engine has applied it.
    pub checkpoints: bool,
    /// Whether this engine may lead. The default is true. The engine of a learner leads only after its promotion.
    pub may_lead: bool,
    /// The node whose engine leads first in a new cluster. The default is any node. Equal in all engines.
    pub first_leader: Option<NodeId>,
    /// Time after which another engine leads a new cluster if the first leader stays away. The default is 30 s.
    pub first_leader_wait: Duration,
    /// An engine has caught up if it applies all safe records within this time. It then has this time to begin leading,
    /// before the next engine gets its turn. [`Takeover::leading`](super::Takeover::leading) ends when the node has not
    /// answered for this time. The default is 1 s.
    pub patience: Duration,
    /// Time after which another engine leads, if this engine's process is frozen or a callback does not return. `load`
    /// may take any time, and `save` four times as long. The default is 5 s, and the minimum is 200 ms.
    pub timeout: Duration,
    /// The leading engine delays its submits, so that a spare engine could catch up within this time. It does not wait
    /// for a spare below a tenth of its own rate. The default is 5 s, and the minimum is 200 ms. `None` turns it off.
    pub spare_within: Option<Duration>,
    /// The leading engine yields to a spare that keeps up, once it has lagged by `patience` for this time. The default
    /// is 10 s, and the minimum is 200 ms. `None` turns it off.
    pub yield_after: Option<Duration>,
    /// The pause between two comparisons of the engines' [digests](crate::engine::Engine::digest_tables). The shortest
    /// pause of any engine counts. The default is 60 s, and the minimum is 200 ms. `None` leaves this engine out.
    pub digest_every: Option<Duration>,
    /// Whether the time until safe is also measured for threads that only poll, or only submit. A few of their submits
    /// then read the clock, which is a system call on some machines. The default is false.
    pub times_all_threads: bool,
    /// Time for which [`Takeover::new`](super::Takeover::new) waits for a node in another process to start. The default
    /// is 10 s.
    pub node_wait: Duration,
    /// Bytes of uncommitted records that each stream keeps for resubmission. The default is 4 MiB. A longer record
    /// waits for an empty buffer, and enlarges it. For an owned stream, this size is rounded up to a power of two,
    /// from 256 KiB on.
    pub buffer_bytes: usize,
    /// Time for which the thread that calls the engine spins before it sleeps. That pays only on a core of its own, so
    /// the default is 0. With `apply_core`, the thread spins for at least 20 us. With [`Duration::MAX`] it never
    /// sleeps.
    pub spin: Duration,
    /// The core to which the thread that calls the engine is pinned. It may be isolated, but must run no lane. Threads
    /// and processes that a callback starts inherit it. The default is no core.
    pub apply_core: Option<usize>,
    /// The most records in one call of [`Engine::apply_batch`](crate::engine::Engine::apply_batch). The default is
    /// 1,024, and the maximum is 1,048,576. A batch has the records that are safe at that moment, and waits for none.
    pub batch_records: usize,
    pub(crate) target: NodeTarget,
    pub(crate) node: NodeId,
    /// The number of shards that Kafka does not use.
    pub(crate) shards: u32,
    pub(crate) lanes: u32,
    /// The node's `cpu.cores`.
    pub(crate) lane_cores: Cores,
    /// Whether the node has `engine.streams`.
    pub(crate) has_streams: bool,
    /// Whether the node has `engine.bundles`.
    pub(crate) has_bundles: bool,
    /// Whether the node's log keeps its records until a checkpoint covers them.
    pub(crate) keeps_records: bool,
    /// The length of the longest record that the node's log is sure to have room for.
    pub(crate) log_room_bytes: usize,
    pub(crate) cluster: ClusterId,
    pub(crate) members: Vec<NodeId>,
    /// Whether a benchmark steps the lane and the clock.
    pub(super) is_stepped: bool,
}

impl TakeoverOptions {
    pub(crate) fn new(target: NodeTarget, cluster: ClusterId, node: NodeId, shards: u32) -> TakeoverOptions {
        TakeoverOptions {
            streams: shards,
            checkpoints: true,
            may_lead: true,
            first_leader: None,
            first_leader_wait: Duration::from_secs(30),
            patience: Duration::from_secs(1),
            timeout: Duration::from_secs(5),
            spare_within: Some(Duration::from_secs(5)),
            yield_after: Some(Duration::from_secs(10)),
            digest_every: Some(Duration::from_secs(60)),
            times_all_threads: false,
            node_wait: Duration::from_secs(10),
            buffer_bytes: 4 << 20,
            spin: Duration::ZERO,
            apply_core: None,
            batch_records: 1024,
            target,
            node,
            shards,
            lanes: 1,
            lane_cores: Cores::new(),
            has_streams: true,
            has_bundles: false,
            keeps_records: true,
            log_room_bytes: usize::MAX,
            cluster,
            members: Vec::new(),
            is_stepped: false,
        }
    }

    /// Returns the options for one stream in a lane that runs without a node. Public for the benchmarks.
    #[cfg_attr(not(internals), doc(hidden))]
    pub fn for_bare_lane(attach_point: AttachPoint, node: NodeId) -> TakeoverOptions {
        let cluster = attach_point.cluster();
        TakeoverOptions {
            is_stepped: true,
            ..TakeoverOptions::new(NodeTarget::Embedded(attach_point), cluster, node, 1)
        }
    }

    /// Returns the options for a bare lane with or without bundles. Public for `bench/counts`.
    #[cfg_attr(not(internals), doc(hidden))]
    pub fn with_bundles(self, has_bundles: bool) -> TakeoverOptions {
        TakeoverOptions { has_bundles, ..self }
    }

    pub(super) fn lets_applier_rest(&self) -> bool {
        self.spin.is_zero() && self.apply_core.is_none() && !self.is_stepped
    }

    pub(super) fn check(&self) -> Result<(), TakeoverError> {
        let TakeoverOptions { streams, shards, patience, timeout, buffer_bytes, batch_records, .. } = self;
        let stranger = self.first_leader.filter(|first| !self.members.contains(first));
        let mistake = if !self.has_streams {
            "the node has no streams; set `engine.streams = true` on all nodes".to_owned()
        } else if self.has_bundles && !(1..=SHARDS_MAX).contains(streams) {
            format!("`streams` is {streams}; give 1 to {SHARDS_MAX}")
        } else if !self.has_bundles && !(1..=*shards).contains(streams) {
            format!("`streams` is {streams}; give 1 to {shards}, the number of shards")
        } else if !(PATIENCE_MIN..=PATIENCE_MAX).contains(patience) {
            format!("`patience` is {patience:?}; give {PATIENCE_MIN:?} to {PATIENCE_MAX:?}")
        } else if *timeout < TIMEOUT_MIN {
            format!("`timeout` is {timeout:?}; give {TIMEOUT_MIN:?} or more")
        } else if let Some(time) = self.spare_within.filter(|time| *time < TIMEOUT_MIN) {
            format!("`spare_within` is {time:?}; give {TIMEOUT_MIN:?} or more, or turn it off")
        } else if let Some(time) = self.yield_after.filter(|time| *time < TIMEOUT_MIN) {
            format!("`yield_after` is {time:?}; give {TIMEOUT_MIN:?} or more, or turn it off")
        } else if let Some(time) = self.digest_every.filter(|time| *time < TIMEOUT_MIN) {
            format!("`digest_every` is {time:?}; give {TIMEOUT_MIN:?} or more, or turn it off")
        } else if !(1..=RING_BYTES_MAX).contains(buffer_bytes) {
            format!("`buffer_bytes` is {buffer_bytes}; give 1 to {RING_BYTES_MAX}")
        } else if !(1..=BATCH_RECORDS_MAX).contains(batch_records) {
            format!("`batch_records` is {batch_records}; give 1 to {BATCH_RECORDS_MAX}")
        } else if let Some(first) = stranger {
            format!("`first_leader` is node {first}; give a member of the cluster")
        } else {
            return Ok(());
        };
        Err(TakeoverErrorKind::Invalid.error(mistake))
    }

    pub(super) fn is_embedded(&self) -> bool {
        matches!(self.target, NodeTarget::Embedded(_))
    }

    /// The number of shards that carry the engine's records.
    pub(super) fn stream_shards(&self) -> u32 {
        if self.has_bundles { 1 } else { self.streams }
    }

    /// Returns the settings of the parts without I/O.
    pub(super) fn for_leadership(&self) -> LeadershipOptions {
        LeadershipOptions {
            node: self.node,
            streams: self.stream_shards(),
            bundled_streams: self.has_bundles.then_some(self.streams),
            lanes: self.lanes.min(self.stream_shards()),
            may_lead: self.may_lead,
            first_leader: self.first_leader,
            first_leader_wait: self.first_leader_wait,
            patience: self.patience,
            timeout: self.timeout,
            spare_within: self.spare_within,
            yield_after: self.yield_after,
            digest_every: self.digest_every,
            batch_records: self.batch_records,
            first_token: random_u64() >> 8,
            tick: TICK,
        }
    }

    /// Returns the way of the engine's records through these ports. Bundles have one port.
    pub(super) fn submit_path(&self, mut ports: Vec<RingPort>) -> SubmitPath<RingPort> {
        let TakeoverOptions { streams, buffer_bytes, log_room_bytes, .. } = *self;
        let owned_bytes = self.owned_bytes();
        if !self.has_bundles {
            let options =
                StreamOptions { streams, buffer_bytes, owned_bytes, log_room_bytes, parking_span: PARKING_SPAN };
            return SubmitPath::Streams(StreamSet::new(ports, options));
        }
        let owned_transactions = (owned_bytes / OWNED_BYTES_PER_TRANSACTION).clamp(ENTRIES_MAX, OWNED_TRANSACTIONS_MAX);
        let options = BundleOptions {
            records: RecordLimits { streams, log_room_bytes },
            bundle_bytes: BUNDLE_BYTES,
            pace: PACE,
            shared_limit: StreamLimit { bytes: buffer_bytes, transactions: ENTRIES_MAX },
            owned_limit: StreamLimit { bytes: owned_bytes, transactions: owned_transactions },
        };
        SubmitPath::Bundles(Bundler::new(ports.remove(0), options))
    }

    /// Attaches the rings for submits. The streams that share a ring are in one lane.
    pub(super) fn attach_submits(&self) -> Result<Vec<Attachment>, TakeoverError> {
        if !self.has_bundles {
            return self
                .attach_all(self.streams.min(SUBMIT_RINGS_MAX.next_multiple_of(self.lanes)), RingPurpose::Submits);
        }
        self.attach_all(1, RingPurpose::Bundles)
    }

    /// Returns the error for a node whose `engine.bundles` differs from the engine's configuration.
    fn contradicts_node(&self) -> TakeoverError {
        TakeoverErrorKind::Invalid.error(format!(
            "the engine's configuration has engine.bundles = {}, but node {} runs with {}; give the engine the node's \
             configuration",
            self.has_bundles, self.node, !self.has_bundles
        ))
    }

    /// Attaches the rings of the leadership thread.
    pub(super) fn attach_leadership(&self) -> Result<RingGroup, TakeoverError> {
        let rings = self.attach_all(self.lanes.min(self.stream_shards()), RingPurpose::Leadership)?;
        let mut lifelines = Vec::new();
        if matches!(self.target, NodeTarget::Socket(_)) {
            lifelines.push(self.attach(ShardId(0), RingPurpose::FirstLifeline)?);
            lifelines.push(self.attach(ShardId(0), RingPurpose::SecondLifeline)?);
        }
        Ok(RingGroup::new(rings, lifelines))
    }

    /// Attaches the rings of the apply thread.
    pub(super) fn attach_replica(&self) -> Result<Replica, TakeoverError> {
        // The log drops entries only if a checkpoint covers all its shards.
        let shards = if self.checkpoints { self.shards } else { self.stream_shards() };
        let rings = self.attach_all(self.lanes.min(shards), RingPurpose::Replay)?;
        Ok(Replica::of_lanes(rings, shards, DEFERRED_BYTES_MAX, self.has_bundles))
    }

    /// The most uncommitted bytes of an owned stream.
    pub(super) fn owned_bytes(&self) -> usize {
        self.buffer_bytes.next_power_of_two().max(RING_BYTES_MIN)
    }

    /// Attaches to each of the first shards.
    fn attach_all(&self, shards: u32, purpose: RingPurpose) -> Result<Vec<Attachment>, TakeoverError> {
        (0..shards).map(|shard| self.attach(ShardId(shard), purpose)).collect()
    }

    fn attach_once(&self, shard: ShardId, purpose: RingPurpose) -> Result<Attachment, AttachError> {
        let default = RingSizes::default();
        let request_bytes = (REQUEST_BYTES_PER_SHARD * self.shards as usize).next_power_of_two().max(RING_BYTES_MIN);
        let (submit_bytes, completion_bytes) = match purpose {
            RingPurpose::Submits => (default.submit_bytes, 1 << 20),
            RingPurpose::Bundles => (default.submit_bytes, RING_BYTES_MIN),
            RingPurpose::Leadership => (request_bytes, request_bytes),
            RingPurpose::FirstLifeline | RingPurpose::SecondLifeline => (RING_BYTES_MIN, RING_BYTES_MIN),
            RingPurpose::Replay => (request_bytes, default.completion_bytes),
        };
        let spin = match purpose {
            RingPurpose::Replay if self.apply_core.is_some() => self.spin.max(SHORT_SPIN),
            RingPurpose::Replay => self.spin,
            _ => self.spin.min(SHORT_SPIN),
        };
        let options = AttachOptions {
            sizes: RingSizes { submit_bytes, completion_bytes },
            spin,
            ..AttachOptions::new(self.cluster, shard, purpose as u64)
        };
        match &self.target {
            NodeTarget::Embedded(attach_point) => Attachment::embedded(attach_point, options),
            NodeTarget::Socket(path) => Attachment::connect(path, options),
        }
    }

    fn attach(&self, shard: ShardId, purpose: RingPurpose) -> Result<Attachment, TakeoverError> {
        let begun = Instant::now();
        let mut held_since = None;
        let mut retries = RetryLog::default();
        loop {
            match self.attach_once(shard, purpose) {
                Ok(attachment) => return Ok(attachment),
                Err(AttachError::Rejected(AttachRejection::Held))
                    if held_since.get_or_insert_with(Instant::now).elapsed() < RELEASE_TIMEOUT =>
                {
                    std::thread::sleep(Duration::from_millis(1));
                }
                Err(AttachError::Rejected(AttachRejection::Held)) => {
                    return Err(TakeoverErrorKind::Occupied.error(format!(
                        "node {} already has a takeover; stop it first, or kill its process if that is frozen",
                        self.node
                    )));
                }
                Err(AttachError::Rejected(AttachRejection::Version))
                    if matches!(purpose, RingPurpose::Submits | RingPurpose::Bundles) =>
                {
                    return Err(self.contradicts_node());
                }
                Err(error) if self.is_node_away(&error) && begun.elapsed() < self.node_wait => {
                    retries.report(format_args!("waits up to {:?} for its node: {error}", self.node_wait));
                    std::thread::sleep(ATTACH_PAUSE);
                }
                Err(error) => return Err(kind_of(&error).error(format!("cannot attach to shard {shard}: {error}"))),
            }
        }
    }

    /// Whether the error says that a node in another process has not started yet, or is restarting.
    fn is_node_away(&self, error: &AttachError) -> bool {
        kind_of(error) == TakeoverErrorKind::NodeAway && matches!(self.target, NodeTarget::Socket(_))
    }
}
