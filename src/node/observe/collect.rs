//! Collects a node's metrics. [`crate::metrics`] calls [`lane`] once for the names, and on every request for the
//! values. It runs between two turns of the lane, so it neither allocates nor makes system calls.

use core::fmt::Display;
use core::net::IpAddr;
use core::time::Duration;

use super::host_metrics;
use super::observer::LaneObserver;
use crate::config::{AdminAccess, Config, Member};
use crate::health::{ShardEvidence, Verdict, Witness, assess};
use crate::lane::metrics::ShardMetrics;
use crate::lane::{Impairment, Lane, Platform};
use crate::link::{self, datagram, udp};
use crate::log;
use crate::metrics::{Family, LaneVerdict, MetricSink};
use crate::node::client_mux::ClientMux;
use crate::node::links::{AnyLink, Links};
use crate::raft::Role;
use crate::types::{Histogram, NodeId};
use crate::watermark::table::WatermarkTable;
use crate::wire::client::{NodeFacts, RecordStage, Symptom};

/// Clusters with more shards report sums per lane instead of metrics per shard.
const SHARD_METRICS_MAX: u32 = 1024;

/// Collects all metrics of a lane, in a cluster with `shards` shards.
pub(crate) fn lane(
    lane: &Lane<impl Platform<PeerTransport = Links, ClientTransport = ClientMux, Observer = LaneObserver>>,
    shards: u32,
    sink: &mut dyn MetricSink,
) {
    let turns = lane.turn_stats();
    sink.put(Family::Turns, &[], turns.turns);
    sink.put(Family::TurnsSlow, &[], turns.slow);
    sink.put(Family::TurnLongest, &[], turns.longest_ns);
    for (stage, latencies) in lane.latencies() {
        latencies_of(stage, latencies, sink);
    }
    let leaderless = lane.shard_metrics().filter(|metrics| metrics.status.leader.is_none()).count();
    sink.put(Family::ShardsLeaderless, &[], leaderless as u64);
    if shards <= SHARD_METRICS_MAX {
        for metrics in lane.shard_metrics() {
            let label: (&str, &dyn Display) = ("shard", &metrics.status.shard);
            shard(&metrics).into_iter().for_each(|(family, _, value)| sink.put(family, &[label], value));
        }
    } else {
        let sums = lane.shard_metrics().map(|metrics| shard(&metrics)).reduce(|mut sums, more| {
            sums.iter_mut().zip(more).for_each(|(sum, more)| sum.2 = sum.2.wrapping_add(more.2));
            sums
        });
        let sums = sums.into_iter().flatten().filter(|(_, is_summed, _)| *is_summed);
        sums.for_each(|(family, _, sum)| sink.put(family, &[], sum));
    }
    sink.put(Family::FramesMalformed, &[], lane.observer().malformed_frames);
    for (reason, count) in lane.rejected_submits().by_reason() {
        sink.put(Family::SubmitsRejected, &[("reason", &reason)], count);
    }
    log(&lane.log_metrics(), sink);
    sink.put(Family::DiskStalled, &[], u64::from(lane.impairment() == Some(Impairment::DiskStalled)));
    clients(lane.client_transport(), sink);
    links(lane.link(), sink);
}

/// Judges the shards of a lane by its own observations. `rival` is a peer that runs another founding.
pub(crate) fn verdict(lane: &Lane<impl Platform>, config: &Config, rival: Option<NodeId>) -> LaneVerdict {
    let foreign = rival.into_iter().collect();
    let node = config.node_id();
    let nodes = config.members.iter().map(Member::node_id).collect();
    let first = lane.health_reports().next().filter(|(_, report)| report.has(Symptom::HasTakeover));
    let engine = first.map(|(_, report)| report.engines.state_of(node));
    let is_serving = first.is_some_and(|(_, report)| report.has(Symptom::EngineServes));
    let verdicts = lane.health_reports().map(|(status, report)| {
        let witnesses = &[Witness { node, status, report }];
        assess(&ShardEvidence { shard: status.shard, nodes, witnesses, foreign, ..ShardEvidence::default() })
    });
    LaneVerdict {
        node,
        verdict: verdicts.fold(Verdict::default(), Verdict::merge),
        engine,
        is_serving,
        details: lane.engine_details(),
    }
}

/// Returns the facts that the lanes report about a node with this configuration.
pub(crate) fn facts(config: &Config) -> NodeFacts {
    let mut facts = NodeFacts::own();
    if let Some(listen) = config.admin.listen {
        facts.page_port = listen.port().into();
        facts.has_https = (config.security.is_enabled() && config.admin.access != AdminAccess::Plain).into();
        facts.page_ip = match listen.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
            IpAddr::V6(ip) => ip.octets(),
        };
    }
    facts
}

fn latencies_of(stage: RecordStage, latencies: &Histogram, sink: &mut dyn MetricSink) {
    let follower = if let RecordStage::Follower(node) = stage { node } else { NodeId(0) };
    let name = stage.name();
    let labels: [(&'static str, &dyn Display); 2] = [("stage", &name), ("follower", &follower)];
    let labels = if follower == NodeId(0) { &labels[..1] } else { &labels[..] };
    let mut put_bucket = |bound: &dyn Display, below| {
        let mut all: [(&'static str, &dyn Display); 3] = [("le", bound); 3];
        all[1..=labels.len()].copy_from_slice(labels);
        sink.put(Family::StageBuckets, &all[..=labels.len()], below);
    };
    let count = latencies.count();
    latencies.counts_below().for_each(|(bound, below)| put_bucket(&bound.as_secs_f64(), below));
    put_bucket(&"+Inf", count);
    sink.put(Family::StageSum, labels, latencies.sum_ns());
    sink.put(Family::StageCount, labels, count);
}

/// Collects the metrics that belong to no lane.
pub(crate) fn node(
    cluster: &str,
    node: NodeId,
    validity: Option<Duration>,
    watermarks: Option<&WatermarkTable>,
    sink: &mut dyn MetricSink,
) {
    let version = env!("CARGO_PKG_VERSION");
    sink.put(Family::NodeInfo, &[("cluster", &cluster), ("node", &node), ("version", &version)], 1);
    sink.put(Family::LinesDropped, &[], crate::logging::dropped_lines());
    host_metrics::collect(sink);
    if let Some(validity) = validity {
        sink.put(Family::CertificateValidity, &[], u64::try_from(validity.as_nanos()).unwrap_or(u64::MAX));
    }
    let Some(watermarks) = watermarks else { return };
    let streams = watermarks.vector().len() as u64;
    sink.put(Family::Streams, &[], streams);
    sink.put(Family::EpochOpen, &[], watermarks.open_epoch().0.into());
    if streams > 0 {
        let watermark = watermarks.watermark();
        sink.put(Family::WatermarkEpoch, &[], watermark.epoch.0.into());
        sink.put(Family::WatermarkTimestamp, &[], watermark.timestamp.0);
    }
}

/// Returns the metrics of a shard. Those with `true` also have a meaning as sums over many shards.
fn shard(metrics: &ShardMetrics) -> [(Family, bool, u64); 13] {
    let status = &metrics.status;
    let role = match status.role {
        Role::Follower => 0,
        Role::PreCandidate => 1,
        Role::Candidate => 2,
        Role::Leader => 3,
    };
    [
        (Family::RaftIsLeader, true, u64::from(status.role == Role::Leader && status.leader.is_some())),
        (Family::RaftRole, false, role),
        (Family::RaftLeader, false, status.leader.map_or(0, |leader| leader.0.into())),
        (Family::RaftTerm, false, status.term.0),
        (Family::RaftElections, true, status.elections.into()),
        (Family::RaftCommit, true, status.commit.0),
        (Family::RaftApplied, true, metrics.applied.0),
        (Family::RaftDurable, true, status.durable.0),
        (Family::RaftFirst, true, metrics.first.0),
        (Family::RaftLast, true, status.last.index.0),
        (Family::RaftContradictions, true, metrics.contradictions),
        (Family::SubmitsWaiting, true, metrics.pending_submits as u64),
        (Family::ShardPinned, false, metrics.pinned_bytes),
    ]
}

fn log(log: &log::LogMetrics, sink: &mut dyn MetricSink) {
    for (family, value) in [
        (Family::LogWrites, log.writes),
        (Family::LogWritten, log.written_bytes),
        (Family::LogInFlight, log.writes_in_flight as u64),
        (Family::LogSegments, log.segments),
        (Family::LogEnd, log.usage.used_bytes),
        (Family::LogCapacity, log.usage.capacity_bytes),
        (Family::LogDamaged, log.is_damaged.into()),
        (Family::DiskNoSpace, log.no_space.into()),
        (Family::MemoryChunks, log.chunks as u64),
        (Family::MemoryChunksFree, log.chunks_free as u64),
    ] {
        sink.put(family, &[], value);
    }
}

fn clients(clients: &ClientMux, sink: &mut dyn MetricSink) {
    let tcp = clients.tcp.counters();
    sink.put(Family::Clients, &[], clients.tcp.clients() as u64);
    sink.put(Family::Engines, &[], clients.rings.attached() as u64);
    sink.put(Family::ClientsAccepted, &[], tcp.reconnects);
    sink.put(Family::ClientsRefused, &[], tcp.rejected);
    for (reason, value) in [("full", tcp.full), ("malformed", tcp.malformed), ("late", tcp.timeouts)] {
        sink.put(Family::ClientsDropped, &[("reason", &reason)], value);
    }
    sink.put(Family::ClientFramesIn, &[], tcp.frames_in);
    sink.put(Family::ClientBytesIn, &[], tcp.bytes_in);
    sink.put(Family::ClientFramesOut, &[], tcp.frames_out);
    sink.put(Family::ClientBytesOut, &[], tcp.bytes_out);
}

fn links(links: &Links, sink: &mut dyn MetricSink) {
    use crate::link::failover::FailoverMember as _;
    let preferred = links.fallback().load().preferred;
    let lacks_preferred = links.links().iter().all(|link| link.name() != preferred);
    for peer in links.peers() {
        let active = links.active_link(peer);
        if lacks_preferred {
            sink.put(Family::LinkTaken, &[("peer", &peer), ("link", &preferred)], 0);
        }
        for link in links.links().iter().filter(|link| link.carries_frames()) {
            let is_active = active == Some(link.name());
            sink.put(Family::LinkTaken, &[("peer", &peer), ("link", &link.name())], is_active.into());
        }
    }
    for link in links.links() {
        let mut collector = LinkCollector { link: &link.name(), sink: &mut *sink };
        match link {
            AnyLink::Tcp { link, .. } => collector.tcp(link.borrow().counters()),
            AnyLink::Udp(link) => {
                collector.datagrams(link.counters());
                collector.udp(link.carrier().inner().counters());
            }
            #[cfg(feature = "dpdk")]
            AnyLink::Dpdk(link) => {
                collector.datagrams(link.counters());
                collector.dpdk(&link.carrier().inner().counters());
                for (port, reason, count) in link.carrier().inner().port_drops() {
                    let labels: [(_, &dyn Display); 3] = [("link", &"dpdk"), ("reason", &reason), ("port", &port)];
                    sink.put(Family::CarrierDropped, &labels, count);
                }
            }
            #[cfg(feature = "rdma")]
            AnyLink::Rdma { link, .. } => {
                collector.datagrams(link.counters());
                collector.rdma(link.carrier().counters());
            }
        }
    }
}

struct LinkCollector<'a> {
    link: &'a dyn Display,
    sink: &'a mut dyn MetricSink,
}

impl LinkCollector<'_> {
    fn put_all<const N: usize>(&mut self, metrics: [(Family, u64); N]) {
        metrics.into_iter().for_each(|(family, value)| self.sink.put(family, &[("link", self.link)], value));
    }

    fn put_each<const N: usize>(&mut self, family: Family, label: &'static str, metrics: [(&str, u64); N]) {
        for (name, value) in metrics {
            self.sink.put(family, &[("link", self.link), (label, &name)], value);
        }
    }

    fn tcp(&mut self, counters: &link::TcpCounters) {
        self.put_all([
            (Family::LinkFramesIn, counters.frames_in),
            (Family::LinkBytesIn, counters.bytes_in),
            (Family::LinkFramesOut, counters.frames_out),
            (Family::LinkBytesOut, counters.bytes_out),
            (Family::LinkFramesFull, counters.full),
            (Family::LinkRefused, counters.rejected),
            (Family::LinkReconnects, counters.reconnects),
        ]);
        let dropped = [("malformed", counters.malformed), ("late", counters.timeouts)];
        self.put_each(Family::LinkConnectionsDropped, "reason", dropped);
    }

    fn datagrams(&mut self, counters: &datagram::DatagramCounters) {
        self.put_all([
            (Family::LinkFramesIn, counters.frames_in),
            (Family::LinkBytesIn, counters.bytes_in),
            (Family::LinkFramesOut, counters.frames_out),
            (Family::LinkBytesOut, counters.bytes_out),
            (Family::LinkFramesFull, counters.full),
            (Family::LinkRefused, counters.rejected),
            (Family::LinkReconnects, counters.reconnects),
            (Family::LinkUnheard, counters.timeouts),
            (Family::LinkDatagramsIn, counters.datagrams_in),
            (Family::LinkDatagramsOut, counters.datagrams_out),
            (Family::LinkDatagramsLost, counters.lost),
            (Family::LinkDatagramsReordered, counters.reordered),
            (Family::LinkFragmentsIn, counters.fragments_in),
            (Family::LinkFramesAbandoned, counters.frames_abandoned),
            (Family::LinkRepaired, counters.retransmitted),
            (Family::LinkStarved, counters.credit_requests),
        ]);
        let dropped = [
            ("duplicated", counters.duplicated),
            ("beyond", counters.beyond_window),
            ("malformed", counters.malformed),
            ("alien", counters.unknown_session),
            ("unasked", counters.unexpected),
            ("unanswered", counters.unanswered),
            ("hello_unanswered", counters.hellos_unanswered),
        ];
        self.put_each(Family::LinkDatagramsDropped, "reason", dropped);
        let dropped = [
            ("late", counters.fragments_duplicated),
            ("contrary", counters.fragments_conflicting),
            ("crowded", counters.fragments_crowded),
        ];
        self.put_each(Family::LinkFragmentsDropped, "reason", dropped);
        let repairs =
            [("asked", counters.nacks_sent), ("withheld", counters.nacks_withheld), ("missed", counters.nacks_missed)];
        self.put_each(Family::LinkRepairs, "outcome", repairs);
    }

    fn udp(&mut self, counters: &udp::UdpCounters) {
        self.put_all([
            (Family::CarrierDatagramsIn, counters.datagrams_in),
            (Family::CarrierBytesIn, counters.bytes_in),
            (Family::CarrierDatagramsOut, counters.datagrams_out),
            (Family::CarrierBytesOut, counters.bytes_out),
            (Family::CarrierMessagesIn, counters.messages_in),
            (Family::CarrierMessagesOut, counters.messages_out),
            (Family::CarrierFull, counters.full),
            (Family::CarrierUnreachable, counters.unreachable),
        ]);
        let dropped = [("too_long", counters.too_long), ("unsent", counters.unsent), ("nameless", counters.no_address)];
        self.put_each(Family::CarrierDropped, "reason", dropped);
    }

    #[cfg(feature = "dpdk")]
    fn dpdk(&mut self, counters: &link::dpdk::DpdkCounters) {
        self.put_all([
            (Family::CarrierDatagramsIn, counters.datagrams_in),
            (Family::CarrierBytesIn, counters.bytes_in),
            (Family::CarrierDatagramsOut, counters.datagrams_out),
            (Family::CarrierBytesOut, counters.bytes_out),
            (Family::CarrierFull, counters.full),
            (Family::CarrierHandedOver, counters.forwarded),
            (Family::CarrierConflicts, counters.conflicts),
        ]);
        let dropped = [
            ("no_memory", counters.no_memory),
            ("unresolved", counters.unresolved),
            ("link_down", counters.link_down),
            ("no_route", counters.no_route),
            ("handover", counters.forward_dropped),
            ("other_station", counters.other_station),
            ("other_address", counters.other_address),
            ("other_port", counters.other_port),
            ("scattered", counters.scattered),
            ("not_understood", counters.refused.iter().sum()),
        ];
        self.put_each(Family::CarrierDropped, "reason", dropped);
    }

    #[cfg(feature = "rdma")]
    fn rdma(&mut self, counters: &link::rdma::RdmaCounters) {
        self.put_all([
            (Family::CarrierDatagramsIn, counters.datagrams_in),
            (Family::CarrierBytesIn, counters.bytes_in),
            (Family::CarrierDatagramsOut, counters.datagrams_out),
            (Family::CarrierFull, counters.full),
            (Family::CarrierPathsConnected, counters.connected),
            (Family::CarrierPathsEnded, counters.disconnected),
        ]);
        let sent = [("gathered", counters.gathered_bytes), ("copied", counters.copied_bytes)];
        self.put_each(Family::CarrierBytesOut, "way", sent);
        let dropped = [("no_path", counters.lost), ("stale", counters.stale), ("strange", counters.misaddressed)];
        self.put_each(Family::CarrierDropped, "reason", dropped);
    }
}
