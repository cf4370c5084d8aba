//! Builds a lane on its own thread, because rings and sockets cannot move between threads, and runs it.

use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;

use crossbeam_utils::CachePadded;

use super::checkpoints::ConnectionSender;
use super::client_mux::ClientMux;
use super::descriptors;
use super::error::{NodeError, StartError};
use super::event::LaneEvent;
use super::host::NodeHost;
use super::lifelines::Lifelines;
use super::links::{self, Links, PeerSockets};
use super::members::AlignerHandle;
use super::memory::MemoryBudget;
use super::observe::collect;
use super::observe::observer::LaneObserver;
use super::roster::{Roster, RosterView, changed_members};
use super::store::identity::{SharedPeerRecords, is_older_copy, older_voter_error};
use super::store::notes::BackupNote;
use super::store::scrubber::Scrubber;
use super::store::{backups, closing, doubts};
use super::tls::credentials::SharedSecurity;
use crate::client::overview::gate::BulkGate;
use crate::config::{Config, Member, Spin};
use crate::disk;
use crate::identity::{FoundingStage, Identity, PeerRegistry};
use crate::io::pool::BufferPool;
use crate::io::{PeerTransport, SegmentSource as _};
use crate::lane::{self, Lane, Platform, StopReason};
use crate::limits::CLIENTS_MAX;
use crate::link::tcp::{self, ConnectionSource, TcpClientTransport};
use crate::log::{DoubtfulStarts, Log, LogOptions, OpenError, RecoveredShard};
use crate::logging::{Level, log, log_info};
use crate::metrics::{LaneMetrics, LaneMetricsWriter};
use crate::os::clock::LaneClock;
use crate::os::random::random_u64;
use crate::os::reactor::Reactor;
use crate::raft::COMMIT_NOTICE;
use crate::ring::transport::RingClientTransport;
use crate::types::{ClusterLevel, Incarnation, LaneId, Members, NodeId, NodeSet, ShardId, StoreId};
use crate::watermark::table::WatermarkTable;
use crate::watermark::{REGISTRY_SHARD, StreamBase};
use crate::wire;
use crate::wire::client::encode_addresses;
use crate::wire::founding::Origin;
use crate::wire::hello::{Extensions, HelloError};

/// Default spin time on a core of its own: longer than a round trip and a flush, so that no commit meets a sleeping
/// core.
const SPIN_OWN_CORE: Duration = Duration::from_millis(1);

/// Default spin time of a lane that shares its core. It yields the core between turns. Long enough for a flush, because
/// waking a sleeping core costs more than the protocol's part of a commit.
const SPIN_SHARED_CORE: Duration = Duration::from_micros(50);

pub(super) struct LaneBuilder {
    pub(super) config: Arc<Config>,
    pub(super) roster: Arc<Roster>,
    pub(super) gate: Arc<BulkGate>,
    pub(super) lane: LaneId,
    pub(super) log_location: disk::DiskLocation,
    pub(super) segments_max: u64,
    pub(super) identity: Identity,
    /// The members of shards whose log names none.
    pub(super) members: Members,
    /// Whether the data directory is a copy.
    pub(super) is_copy: bool,
    pub(super) peers: SharedPeerRecords,
    pub(super) security: Option<SharedSecurity>,
    /// The present number of this node's data directory, which the lane sends to the peers. 0 in lanes that do not.
    pub(super) number: Arc<CachePadded<AtomicU32>>,
    /// Read by every lane in every turn, so its cache line holds nothing that is written often.
    pub(super) stopping: Arc<CachePadded<AtomicBool>>,
    pub(super) event_sender: Sender<LaneEvent>,
    /// Positions of the engine's streams, if there is an engine.
    pub(super) watermarks: Option<Arc<WatermarkTable>>,
    pub(super) metrics: Option<Arc<LaneMetrics>>,
    /// Gets connections of peers that fetch a checkpoint, if this lane accepts them.
    pub(super) checkpoints: Option<ConnectionSender>,
}

/// Sockets of a lane, bound before the node changes anything.
pub(super) struct LaneSockets {
    pub(super) peers: PeerSockets,
    pub(super) clients: ConnectionSource,
}

/// Checks the data directories of the peers at each greeting of a lane, and sends them this node's incarnation.
#[derive(Debug)]
struct LanePeerRegistry {
    records: SharedPeerRecords,
    event_sender: Sender<LaneEvent>,
    run: u64,
    number: Arc<CachePadded<AtomicU32>>,
    /// The number that was sent last; 0 after a new connection.
    announced: Cell<u32>,
    /// The peers that have ever connected to this lane.
    met: Cell<NodeSet>,
    /// Peers whose last greeting was rejected. A greeting can be forged, so this is only a hint for operators.
    rejected: Rc<Cell<NodeSet>>,
    /// Whether a peer has rejected this node as an older copy since the last turn.
    is_newly_rejected: Cell<bool>,
    lifelines: Lifelines,
}

impl LanePeerRegistry {
    fn note_greeting(&self, peer: NodeId, is_rejected: bool) {
        let (before, peer) = (self.rejected.get(), NodeSet::from_iter([peer]));
        self.rejected.set(if is_rejected { before.union(peer) } else { before.difference(peer) });
    }

    /// Sends the number of the data directory to the peers if it has risen, or if one of them has connected. Called in
    /// every turn. A frame can be lost, so a peer may have to wait for the next rise.
    #[inline]
    fn announce_incarnation(&self, link: &mut impl PeerTransport) {
        let number = self.number.load(Ordering::Relaxed);
        if number != self.announced.get() {
            self.announced.set(number);
            let frame = wire::incarnation::encode(Incarnation { number, run: self.run });
            for peer in self.met.get().iter() {
                let _ = link.send(peer, &[&frame]);
            }
        }
    }
}

impl PeerRegistry for LanePeerRegistry {
    fn check(&self, peer: NodeId, store: StoreId, incarnation: Incarnation) -> Result<(), HelloError> {
        let checked = self.records.lock().check(peer, store, incarnation);
        self.note_greeting(peer, checked.is_err());
        checked
    }

    fn origin(&self) -> Origin {
        self.records.founding.origin()
    }

    fn origin_for_clients(&self) -> Origin {
        if self.records.founding.stage() == FoundingStage::Inviting { Origin::UNKNOWN } else { self.origin() }
    }

    fn level(&self) -> ClusterLevel {
        self.records.founding.level().cluster
    }

    fn review(&self, peer: NodeId, theirs: Origin, verdict: Result<(), HelloError>) -> Result<(), HelloError> {
        let founding = &self.records.founding;
        let verdict = founding.update(&self.event_sender, |state| state.review(peer, theirs, verdict));
        if let Err(HelloError::Settings { .. } | HelloError::Shape { .. } | HelloError::Founding { .. }) = verdict {
            self.note_greeting(peer, true);
        }
        verdict.inspect_err(|error| founding.note_rejection(*error))
    }

    fn rejected_by(&self, peer: NodeId, error: HelloError) {
        self.records.founding.update(&self.event_sender, |state| state.rejected_by(peer, error));
        self.records.founding.note_rejection(error);
        if let HelloError::RolledBack { .. } = error {
            self.rejected_as_older();
        }
    }

    fn connected(&self, peer: NodeId, store: StoreId, extensions: Extensions) {
        let before = self.records.lock().seen(peer, store);
        self.records.lock().connected(peer, store, extensions.incarnation);
        if self.records.lock().seen(peer, store) != before {
            // Fails if the node is gone.
            let _ = self.event_sender.send(LaneEvent::PeersChanged);
        }
        self.records.founding.update(&self.event_sender, |state| state.connected(peer, store, extensions));
        self.met.set(self.met.get().union(NodeSet::from_iter([peer])));
        self.announced.set(0);
        self.lifelines.connected(peer, &extensions);
    }

    fn rejected_as_older(&self) {
        self.is_newly_rejected.set(true);
        let _ = self.event_sender.send(LaneEvent::RejectedAsOlder);
    }

    fn pin(&self, peer: NodeId) {
        if self.records.lock().pin(peer) {
            // Fails if the node is gone.
            let _ = self.event_sender.send(LaneEvent::PeersChanged);
        }
    }
}

impl LaneBuilder {
    pub(super) fn run(self, sockets: LaneSockets) {
        // The state of a lane that panicked is not used again. Builds with `panic = "abort"` end the process instead.
        let ended = catch_unwind(AssertUnwindSafe(|| self.build_and_run(sockets)));
        let event = match ended {
            Ok(Ok(result)) => LaneEvent::Stopped(self.lane, result),
            Ok(Err(error)) => LaneEvent::StartFailed(Box::new(error)),
            Err(_) => LaneEvent::Stopped(self.lane, Err(NodeError::Panicked { lane: self.lane })),
        };
        // Fails if the node is gone.
        let _ = self.event_sender.send(event);
    }

    /// Returns how the lane has ended, or the reason why it does not start.
    fn build_and_run(&self, sockets: LaneSockets) -> Result<Result<(), NodeError>, StartError> {
        self.pin();
        let requested = std::env::var(disk::BACKEND_VARIABLE).ok();
        let choice = disk::DiskBackend::choose(requested.as_deref())
            .map_err(|why| self.start_error("choose a disk backend", io::Error::other(why)))?;
        let reactor =
            Reactor::new(choice.reactor_kind()).map_err(|error| self.start_error("set up its reactor", error))?;
        self.move_workers(&reactor);
        self.poll_devices(&reactor);
        let (clock, clock_choice) = LaneClock::choose();
        let pool = BufferPool::new(self.config.memory.buffers());
        let options =
            disk::DiskOptions { location: self.log_location.clone(), segment_bytes: self.config.log.segment_bytes() };
        let log_failed = |error| StartError::Log { lane: self.lane, error };
        let disk =
            disk::FileDisk::open_with_block(choice.backend, &options, self.config.log.block_bytes, &reactor, &pool)
                .map_err(|error| log_failed(OpenError::Disk(error)))?;
        log_info(format_args!("lane {}: {choice}; blocks of {} bytes; {clock_choice}", self.lane, disk.block_bytes()));
        for note in disk.notes() {
            log_info(format_args!("lane {}: {note}", self.lane));
        }
        let (reader, log_options) = (disk.reader(), log_options(&self.config, self.lane, self.segments_max));
        let has_peers = self.config.members.len() > 1;
        let closed = closing::read_mark(&self.config.data_dir, self.lane);
        let mut log = Log::open_as(disk, pool.clone(), log_options.clone(), has_peers, closed).map_err(log_failed)?;
        BackupNote::BORROWED.read(&self.config).inspect(|segments| log.0.writer_mut().borrow_segments(*segments));
        super::store::bundles::check_log(&self.config, self.lane, &mut log.0)?;
        let doubts_write = self.open_journal(&mut log, &reactor).map_err(|error| log_failed(OpenError::Disk(error)))?;
        super::store::charters::complete(&self.config, self.lane, &mut log.0)?;
        if let Some(torn) = log.0.torn_write() {
            log_info(format_args!("lane {}: cut off the log's last write, which was incomplete: {torn}", self.lane));
        }
        let doubtful_starts = doubts::count_start(&self.config.data_dir, self.lane, log.0.doubtful_term())?;
        self.check_addresses(&log.1);
        let registry = self.peer_registry();
        let link_builder = links::LinkBuilder {
            config: &self.config,
            lane: self.lane,
            identity: self.identity,
            registry: registry.clone(),
            reactor: &reactor,
            pool: &pool,
            spin: (!self.config.cpu.busy_poll).then_some(self.lane_options().spin),
        };
        let link = link_builder.build(sockets.peers).map_err(|error| self.start_error("set up its links", error))?;
        let mut tcp = TcpClientTransport::new(self.client_options(sockets.clients), reactor.clone())
            .map_err(|error| self.start_error("listen for clients", error))?;
        tcp.state_origin_of(registry.clone());
        let (rings, attach_queue) = RingClientTransport::new(reactor.waker(), self.config.cpu.busy_poll);
        let clients = ClientMux::new(tcp, rings);
        let host = self.host(&registry, &link, doubtful_starts);
        let logger = self.logger(host);
        self.peers.founding.restart_delay();
        let mut lane: Lane<Production> = Lane::new(self.lane_options(), log, link, clients, clock, reactor, logger);
        if lane.is_only_voter() && is_older_copy(&self.config) {
            return Err(log_failed(OpenError::Disk(older_voter_error(&self.config))));
        }
        self.configure(&mut lane);
        let metrics_writer = self.metrics_writer(&lane);
        let _ = self.event_sender.send(LaneEvent::Ready(self.lane, attach_queue));
        let lost_logs = Arc::clone(&self.peers.lost_logs);
        let scrubber = Scrubber::start(reader, log_options, &self.config, &lane, lost_logs, Arc::clone(&self.gate));
        Ok(self.serve(&mut lane, &registry, scrubber, metrics_writer, doubts_write))
    }

    /// Returns the write that records the doubts of a copied data directory.
    fn open_journal(
        &self,
        (opened, shards): &mut (Log<disk::FileDisk>, Vec<RecoveredShard>),
        reactor: &Reactor,
    ) -> Result<Option<u64>, crate::io::DiskError> {
        let (files, copies) = disk::JournalFiles::open(super::store::journal::files(&self.config.data_dir, self.lane))?;
        opened.disk_mut().keep_journal(files, reactor)?;
        let copies = copies.each_ref().map(Vec::as_slice);
        if self.is_copy {
            return opened.open_journal_of_copy(copies, shards).map(Some);
        }
        let covered = opened.open_journal(copies, shards)?;
        if covered < shards.len() && opened.describe_hole().is_some() {
            let what = "the log has a hole and no journal, so the node takes lost votes and terms from its peers";
            log(Level::Warning, format_args!("lane {}: {what}", self.lane));
        }
        Ok(None)
    }

    /// Runs the lane, and the node's chores between its turns.
    fn serve(
        &self,
        lane: &mut Lane<Production>,
        registry: &LanePeerRegistry,
        scrubber: Scrubber,
        mut metrics_writer: Option<LaneMetricsWriter>,
        mut doubts_write: Option<u64>,
    ) -> Result<(), NodeError> {
        if self.config.cpu.busy_poll {
            crate::os::heap::reserve();
        }
        let mut roster = RosterView::new(Arc::clone(&self.roster), Arc::clone(&self.config));
        let mut is_older_voter = false;
        let stopped = lane.run(|lane| {
            #[cfg(test)]
            super::tests::panic_if_doomed(&self.config.data_dir, self.lane);
            if let Some(before) = roster.update() {
                self.apply_addresses(lane, &before, &roster.config);
                lane.set_deleted_peers(roster.deleted);
                lane.client_transport_mut().tcp.drop_withdrawn();
                if let Some(metrics_writer) = &mut metrics_writer
                    && before.members.len() != roster.config.members.len()
                {
                    metrics_writer.register_again(self.lane, |sink| collect::lane(lane, self.config.shards, sink));
                }
            }
            if let Some(metrics_writer) = &mut metrics_writer
                && metrics_writer.is_requested()
            {
                metrics_writer.set_verdict(collect::verdict(lane, &roster.config, registry.records.founding.rival()));
                metrics_writer.set_log_counters(lane.repairs_written(), lane.log_metrics().rewritten_bytes);
                metrics_writer.publish(|sink| collect::lane(lane, self.config.shards, sink));
            }
            if doubts_write.take_if(|write| *write <= lane.durable_write()).is_some() {
                // Fails if the node is gone.
                let _ = self.event_sender.send(LaneEvent::DoubtsRecorded);
            }
            scrubber.report_to(lane);
            lane.observer().summarise();
            registry.announce_incarnation(lane.link_mut());
            is_older_voter |= registry.is_newly_rejected.take() && lane.is_only_voter();
            is_older_voter || self.stopping.load(Ordering::Acquire)
        });
        if matches!(stopped, StopReason::Drained(_)) && lane.is_log_proven() {
            // Its watcher must not overwrite the last mark.
            drop(scrubber);
            closing::write_mark(&self.config.data_dir, self.lane, lane.closing_mark());
        }
        if is_older_voter {
            return Err(NodeError::Disk { lane: self.lane, error: older_voter_error(&self.config) });
        }
        self.log_end(stopped, lane.is_log_proven())
    }

    /// Gives the lane and its links the members' addresses that `config` has beyond `before`.
    #[cold]
    fn apply_addresses(&self, lane: &mut Lane<Production>, before: &Config, config: &Config) {
        for member in changed_members(before, config) {
            match links::set_peer(lane.link_mut(), config, self.lane, member) {
                Ok(()) => lane.add_peer(member.node_id()),
                Err(error) => log(Level::Warning, format_args!("lane {}: {error}", self.lane)),
            }
        }
        lane.set_addresses(client_addresses(config));
    }

    /// Applies the settings that are no [`lane::LaneOptions`].
    fn configure(&self, lane: &mut Lane<Production>) {
        lane.reserve_shards(self.config.first_reserved_shard().0..self.config.shards);
        lane.set_facts(collect::facts(&self.config));
        if let Some(silence) = self.config.raft.suspect_after() {
            lane.suspect_leaders_after(silence);
        }
        if let Some(watermarks) = &self.watermarks {
            lane.serve_engine(Arc::clone(watermarks));
        }
    }

    fn metrics_writer(&self, lane: &Lane<Production>) -> Option<LaneMetricsWriter> {
        let metrics = Arc::clone(self.metrics.as_ref()?);
        Some(LaneMetricsWriter::new(metrics, self.lane, |sink| collect::lane(lane, self.config.shards, sink)))
    }

    fn peer_registry(&self) -> Rc<LanePeerRegistry> {
        Rc::new(LanePeerRegistry {
            records: self.peers.clone(),
            event_sender: self.event_sender.clone(),
            run: self.identity.incarnation.run,
            number: Arc::clone(&self.number),
            announced: Cell::default(),
            met: Cell::default(),
            rejected: Rc::default(),
            is_newly_rejected: Cell::default(),
            lifelines: Lifelines::start(&self.roster, self.identity, self.security.clone()),
        })
    }

    fn host(&self, registry: &LanePeerRegistry, links: &Links, doubtful_starts: DoubtfulStarts) -> NodeHost {
        NodeHost {
            incarnation: self.identity.incarnation.number,
            doubtful_starts,
            peers: self.peers.clone(),
            event_sender: self.event_sender.clone(),
            rejected: Rc::clone(&registry.rejected),
            fallback: Arc::clone(links.fallback()),
            missing_lifelines: registry.lifelines.missing.clone(),
            stored_backups: if self.lane == LaneId(0) { backups::read(&self.config.data_dir) } else { Vec::new() },
        }
    }

    fn logger(&self, host: NodeHost) -> LaneObserver {
        let has_first_shard = self.lane == ShardId(0).lane(self.config.lanes);
        let aligner = has_first_shard.then(|| AlignerHandle::start(&self.roster)).flatten();
        let mut logger = LaneObserver::new(self.config.node_id(), self.lane, Box::new(host), aligner);
        logger.log_usage.reserved = self.config.first_reserved_shard().0..self.config.shards;
        logger
    }

    /// Warns if the configuration lacks the address of a member.
    fn check_addresses(&self, recovered: &[RecoveredShard]) {
        let known = NodeSet::from_iter(self.config.members.iter().map(Member::node_id));
        let members = |shard: &RecoveredShard| shard.members.map_or(self.members, |named| named.members).all();
        let all = recovered.iter().fold(NodeSet::default(), |all, shard| all.union(members(shard)));
        let missing = all.difference(known);
        if !missing.is_empty() {
            let warning = format_args!(
                "lane {}: the configuration has no [[member]] for {missing}, which its log names as a member; add it, unless \
                 `plimsoll members list` shows that it was removed",
                self.lane
            );
            log(Level::Warning, warning);
        }
    }

    fn log_end(&self, stopped: StopReason, is_log_proven: bool) -> Result<(), NodeError> {
        let drained = match stopped {
            StopReason::Drained(drained) => drained,
            StopReason::Disk(error) => return Err(NodeError::Disk { lane: self.lane, error }),
        };
        let state = if is_log_proven {
            "stopped cleanly"
        } else {
            let warning = format_args!(
                "lane {}: the disk was too slow or too full to close the log; the next start recovers it as after a crash",
                self.lane
            );
            log(Level::Warning, warning);
            "stopped"
        };
        log_info(format_args!(
            "lane {}: {state}; {} submits ended as unknown, {} shards were left without a leader",
            self.lane, drained.unknown_submits, drained.untransferred_shards
        ));
        Ok(())
    }

    fn pin(&self) {
        if let Err(error) = crate::os::time_slice::request_short() {
            log_info(format_args!("lane {}: short time slices are not available: {error}", self.lane));
        }
        let Some(core) = self.config.core_of(self.lane) else { return };
        if !core_affinity::set_for_current(core_affinity::CoreId { id: core }) {
            log_info(format_args!("lane {}: cannot be pinned to core {core}", self.lane));
        }
    }

    fn move_workers(&self, reactor: &Reactor) {
        if !self.config.cpu.cores.is_empty()
            && let Err(error) = reactor.move_workers()
        {
            log_info(format_args!(
                "lane {}: io_uring's workers may run on its core ({error}); use Linux 5.14 or later",
                self.lane
            ));
        }
    }

    /// Lets the kernel poll network cards while the lane blocks, if the operator has enabled it by sysctl.
    fn poll_devices(&self, reactor: &Reactor) {
        let sysctl = std::fs::read_to_string("/proc/sys/net/core/busy_poll").unwrap_or_default();
        let busy_poll_us = sysctl.trim().parse().unwrap_or(0);
        if busy_poll_us > 0
            && !self.config.cpu.busy_poll
            && let Err(error) = reactor.set_busy_poll(busy_poll_us)
        {
            log_info(format_args!("lane {}: cannot poll network devices while it blocks: {error}", self.lane));
        }
    }

    fn client_options(&self, source: ConnectionSource) -> tcp::TcpClientOptions {
        tcp::TcpClientOptions {
            identity: self.identity,
            source,
            clients_max: CLIENTS_MAX,
            fd_limit: descriptors::client_descriptor_limit(&self.config),
            memory_bytes_max: MemoryBudget::detect(self.config.lanes).client_bytes,
            peers: self.checkpoints.clone(),
        }
    }

    fn lane_options(&self) -> lane::LaneOptions {
        let cpu = &self.config.cpu;
        let own_core = self.config.core_of(self.lane).is_some() && !cpu.shared;
        lane::LaneOptions {
            node: self.config.node_id(),
            members: self.members,
            store_tag: self.identity.store.tag(),
            peers: self.config.members.iter().map(Member::node_id).filter(|id| *id != self.config.node_id()).collect(),
            addresses: client_addresses(&self.config),
            lane: self.lane,
            balance_leaders: self.config.raft.balance_leaders,
            election_timeout: self.config.raft.election_timeout(),
            heartbeat: self.config.raft.heartbeat(),
            // All engines wait for the watermark, which needs the commits of every stream.
            commit_notice: if self.config.engine.streams { Duration::ZERO } else { COMMIT_NOTICE },
            seed: random_u64(),
            spin: match cpu.spin_us {
                Spin::Micros(spin_us) => Duration::from_micros(spin_us.into()),
                Spin::Auto if own_core => SPIN_OWN_CORE,
                Spin::Auto => SPIN_SHARED_CORE,
            },
            busy_poll: cpu.busy_poll,
            epoch_grace: self.config.engine.epoch_grace(),
            shares_core: !own_core,
        }
    }

    fn start_error(&self, action: &'static str, error: io::Error) -> StartError {
        StartError::Lane { lane: self.lane, action, error }
    }
}

/// Returns the list of the members' addresses that a lane reports to its clients.
fn client_addresses(config: &Config) -> String {
    encode_addresses(config.members.iter().map(|member| (member.node_id(), member.client.to_string())))
}

/// Returns the options of a lane's log.
pub(super) fn log_options(config: &Config, lane: LaneId, segments_max: u64) -> LogOptions {
    LogOptions {
        cluster: config.cluster_id(),
        node: config.node_id(),
        lane,
        shards: config.shards_of(lane).collect(),
        segments_max,
        preallocate: config.log.preallocate,
        reclaim: config.log.reclaim,
        base_state_bytes: base_state_bytes(config, lane),
        log_id: random_u64() as u32,
    }
}

fn base_state_bytes(config: &Config, lane: LaneId) -> usize {
    if !config.engine.streams {
        return 0;
    }
    let shards = config.shards as usize;
    let of_shard = |shard| StreamBase::bytes_max(if shard == REGISTRY_SHARD { shards } else { 0 });
    config.shards_of(lane).map(of_shard).sum()
}

/// The production environment of a lane.
pub(super) struct Production;

impl Platform for Production {
    type Disk = disk::FileDisk;
    type PeerTransport = Links;
    type ClientTransport = ClientMux;
    type Clock = LaneClock;
    type Parker = Reactor;
    type Observer = LaneObserver;
}

#[cfg(test)]
#[path = "lane_tests.rs"]
mod tests;
