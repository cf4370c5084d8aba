//! The state that every step of a lane may use, whichever shard it works on.

pub(super) mod assembly;
pub(super) mod backlogs;
mod backups;
mod chains;
pub(super) mod clients;
pub(super) mod connections;
pub(super) mod drain;
mod engine_states;
pub(super) mod engines;
pub(super) mod latencies;
pub(super) mod outbox;
pub(super) mod rejections;
mod reserved;
pub(super) mod rests;
pub(crate) mod resync;
mod save_requests;
pub(super) mod shard_set;
pub(super) mod streams;
pub(super) mod timers;
pub(super) mod turn_stats;
mod usage;
pub(super) mod window;

use core::ops::Range;

use self::assembly::LargeRecords;
use self::backlogs::CatchUps;
use self::backups::BackupRoster;
use self::clients::Clients;
use self::connections::ConnectedPeers;
use self::drain::DrainState;
use self::engines::EngineWatch;
use self::latencies::Latencies;
use self::outbox::Outbox;
use self::rests::Heartbeats;
use self::shard_set::ShardSet;
use self::streams::LaneStreams;
use self::timers::Timers;
use super::host::LaneHost;
use super::{LaneOptions, Observer, Platform};
use crate::identity::FoundingState;
use crate::identity::level::LevelStanding;
use crate::log::Log;
use crate::raft::{Effects, ReadId};
use crate::types::{ClusterLevel, Time};
use crate::wire::client::{BackupRow, NodeFacts};

/// The lane's log, peers, clients and time. Shards borrow it for each step.
pub(super) struct Context<P: Platform> {
    /// The time at which the turn began.
    pub(super) now: Time,
    pub(super) options: LaneOptions,
    pub(super) log: Log<P::Disk>,
    pub(super) observer: P::Observer,
    pub(super) outbox: Outbox,
    pub(super) catch_ups: CatchUps,
    pub(super) heartbeats: Heartbeats,
    pub(super) clients: Clients,
    pub(super) drain: DrainState,
    pub(super) engines: EngineWatch,
    pub(super) backups: BackupRoster,
    pub(super) latencies: Latencies,
    /// `None` if the cluster serves no engine.
    /// Boxed, because each update takes it out.
    pub(super) streams: Option<alloc::boxed::Box<LaneStreams>>,
    /// The cluster's shards that are reserved for the gateway.
    pub(super) reserved: Range<u32>,
    pub(super) facts: NodeFacts,
    /// The node's level as of the last heartbeat. It decides which messages and formats the lane may begin.
    pub(super) level: LevelStanding,
    /// Shards with something to replicate or to apply.
    pub(super) active: ShardSet,
    /// Shards whose streams the next update visits, besides the active shards.
    pub(super) due_streams: ShardSet,
    pub(super) large_records: LargeRecords,
    /// Shards with waiting releases.
    pub(super) releasing: ShardSet,
    /// Shards whose search for a writer's state waits for a read. They are active at each check of health.
    pub(super) searching: ShardSet,
    pub(super) timers: Timers,
    pub(super) admission: AdmissionState,
    pub(super) connected_peers: ConnectedPeers,
    pub(super) last_read_id: ReadId,
    /// Reused by every step.
    pub(super) effects: Effects,
}

impl<P: Platform> Context<P> {
    pub(super) fn new(
        now: Time,
        options: LaneOptions,
        log: Log<P::Disk>,
        observer: P::Observer,
        shards: usize,
    ) -> Self {
        let mut active = ShardSet::new(shards);
        active.insert_all();
        let host = observer.host();
        let stored = BackupRow::decode_all(host.stored_backups()).unwrap_or_default();
        Context {
            backups: BackupRoster::new(now, stored, host.is_upgraded()),
            now,
            log,
            observer,
            outbox: Outbox::new(&options, shards),
            catch_ups: CatchUps::new(&options, shards),
            heartbeats: Heartbeats::new(&options, shards, now),
            clients: Clients::default(),
            drain: DrainState::default(),
            engines: EngineWatch::default(),
            latencies: Latencies::new(&options.peers),
            streams: None,
            reserved: 0..0,
            facts: NodeFacts::own(),
            level: LevelStanding::default(),
            active,
            due_streams: ShardSet::new(shards),
            large_records: LargeRecords::default(),
            releasing: ShardSet::new(shards),
            searching: ShardSet::new(shards),
            timers: Timers::new(shards, now),
            admission: AdmissionState::default(),
            connected_peers: ConnectedPeers::new(),
            last_read_id: ReadId(0),
            effects: Effects::default(),
            options,
        }
    }

    pub(super) fn host(&self) -> &dyn LaneHost {
        self.observer.host()
    }

    pub(super) fn host_mut(&mut self) -> &mut dyn LaneHost {
        self.observer.host_mut()
    }

    /// Calls `change` with the node's knowledge of its cluster's founding.
    pub(super) fn with_founding<T>(&mut self, mut change: impl FnMut(&mut FoundingState) -> T) -> T {
        let mut result = None;
        self.host_mut().change_founding(&mut |state| result = Some(change(state)));
        result.expect("a host calls the function")
    }

    /// Copies the node's level.
    pub(super) fn refresh_level(&mut self) {
        let library = self.engines.lease.and_then(|lease| self.engines.report.library(&lease.terms));
        self.level = self.with_founding(|state| {
            // An operator can let the node forget only an engine that has gone.
            if library == Some(ClusterLevel::Last) {
                state.saved.level.admit_engine(ClusterLevel::Last);
            }
            state.saved.level
        });
    }
}

/// The memory that decides whether the lane admits a submit.
#[derive(Default)]
pub(super) struct AdmissionState {
    /// A submit has found no memory in this turn. Later ones wait too, or short submits could starve a long one.
    pub(super) is_log_busy: bool,
    /// Whether the log holds several machines, and this node may lack entries of one of them.
    pub(super) misses_machine: bool,
    /// Whether a log of the node ends with this process, because its files were deleted or its device was erased.
    pub(super) has_lost_log: bool,
    /// The length of the last record that the log had no room for, and the time of its rejection.
    pub(super) shortage: Option<(usize, Time)>,
    /// The earliest large record of a stream that waits for room, and the time of its last rejection.
    pub(super) starved: Option<(crate::types::Stamp, Time)>,
}

/// The result of offering a request to a shard.
#[derive(PartialEq, Eq)]
pub(crate) enum Admission {
    /// The request is answered, or will be.
    Done,
    /// There is no room in this turn. The transport offers the request again in the next one.
    Deferred,
}
