//! Declaration of every metric family: kind, name, labels and help text. `docs/metrics.md` is generated from it.

use std::fmt::Display;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MetricKind {
    /// Only grows while the node runs.
    Counter,
    /// A counter in nanoseconds, shown in seconds.
    SecondsTotal,
    /// Goes up and down.
    Gauge,
    /// A gauge in nanoseconds, shown in seconds.
    Seconds,
    /// Counts of a histogram, by the label `le`. The families of its sum and its count follow.
    Buckets,
    /// The sum of a histogram in nanoseconds, shown in seconds.
    HistogramSum,
    /// The number of values in a histogram.
    HistogramCount,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Description {
    pub(super) name: &'static str,
    pub(super) kind: MetricKind,
    pub(super) help: &'static str,
}

/// Receives metrics one by one.
pub trait MetricSink {
    /// Adds a value. `labels` are pairs of name and value.
    fn put(&mut self, family: Family, labels: &[(&'static str, &dyn Display)], value: u64);
}

macro_rules! families {
    ($($family:ident $kind:ident $name:literal [$($label:ident)*] $help:literal)*) => {
        /// A metric family, in the order of the `/metrics` page.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Family {
            $(#[doc = $help] $family,)*
        }

        impl Family {
            /// All families.
            pub const ALL: &[Family] = &[$(Family::$family),*];

            /// The family's name in the Prometheus text.
            pub fn name(self) -> &'static str {
                self.description().name
            }

            pub(super) fn description(self) -> Description {
                match self {
                    $(Family::$family => Description { name: $name, kind: MetricKind::$kind, help: $help },)*
                }
            }

            /// Returns all labels that a node may give the family's samples.
            #[cfg(test)]
            pub(super) fn labels(self) -> &'static [&'static str] {
                match self {
                    $(Family::$family => &[$(stringify!($label)),*],)*
                }
            }
        }
    };
}

families! {
    NodeInfo Gauge "plimsoll_node_info" [cluster node version] "Always 1. The labels name the cluster, the node and the version."
    LinesDropped Counter "plimsoll_log_lines_dropped_total" [] "Log lines dropped because standard error accepted none, or because there were too many."
    CertificateValidity Seconds "plimsoll_certificate_validity_seconds" [] "Time until the first certificate of the node expires. Absent without certificates."
    Clock Seconds "plimsoll_clock_seconds" [] "Time since 1970 by the clock of the node's machine."
    CoreWait SecondsTotal "plimsoll_core_wait_seconds_total" [lane] "Time for which the lane was ready to run, but other threads used its core."
    StolenTime SecondsTotal "plimsoll_stolen_seconds_total" [] "Time for which the hypervisor gave cores of this machine to other machines."
    LaneUp Gauge "plimsoll_lane_up" [lane] "1 if the lane answered within a second. Otherwise its other metrics are outdated."

    Turns Counter "plimsoll_turns_total" [lane] "Turns of the lane's loop."
    TurnsSlow Counter "plimsoll_turns_slow_total" [lane] "Turns with work that took longer than 1 ms."
    TurnLongest Seconds "plimsoll_turn_longest_seconds" [lane] "Longest turn with work since the node started."

    StageBuckets Buckets "plimsoll_stage_seconds_bucket" [lane le stage follower] "Latency of the stages of a record's way: turn (how late the lane looked for work), queue, append, disk, follower (until this one has confirmed it), commit, apply, reply. Each stage measures one record at a time."
    StageSum HistogramSum "plimsoll_stage_seconds_sum" [lane stage follower] "Sum of the latencies."
    StageCount HistogramCount "plimsoll_stage_seconds_count" [lane stage follower] "Number of the latencies."

    ShardsLeaderless Gauge "plimsoll_shards_without_leader" [lane] "Shards of the lane without a leader known to this node."
    RaftIsLeader Gauge "plimsoll_raft_is_leader" [lane shard] "1 if this node leads the shard and accepts records. Without a shard label: the number of such shards."
    RaftRole Gauge "plimsoll_raft_role" [lane shard] "Role in the shard: 0 follower, 1 pre-candidate, 2 candidate, 3 leader."
    RaftLeader Gauge "plimsoll_raft_leader" [lane shard] "Node that leads the shard, as known to this node. 0 if unknown."
    RaftTerm Gauge "plimsoll_raft_term" [lane shard] "Term of the shard."
    RaftElections Counter "plimsoll_raft_elections_total" [lane shard] "Leaders that this node has seen elected."
    RaftCommit Gauge "plimsoll_raft_commit_index" [lane shard] "Last entry known to be committed. Without a shard label: the sum."
    RaftApplied Gauge "plimsoll_raft_applied_index" [lane shard] "Last entry whose commit was reported to submits and reads. Without a shard label: the sum."
    RaftDurable Gauge "plimsoll_raft_durable_index" [lane shard] "Last entry on this node's disk. Without a shard label: the sum."
    RaftFirst Gauge "plimsoll_raft_first_index" [lane shard] "First entry of this node's log. Earlier ones are overwritten. Without a shard label: the sum."
    RaftLast Gauge "plimsoll_raft_last_index" [lane shard] "Last entry of this node's log. Without a shard label: the sum."
    RaftContradictions Counter "plimsoll_raft_contradictions_total" [lane shard] "Messages dropped because they contradict committed or acknowledged entries. The sender is faulty or has lost its log."
    SubmitsWaiting Gauge "plimsoll_submits_waiting" [lane shard] "Submits without an outcome."
    SubmitsRejected Counter "plimsoll_submits_rejected_total" [lane reason] "Submits that were not accepted, by reason. Clients retry most of them elsewhere or later."
    FramesMalformed Counter "plimsoll_raft_frames_malformed_total" [lane] "Frames of peers dropped as malformed."

    LogWrites Counter "plimsoll_log_writes_total" [lane] "Writes to the log started."
    LogWritten Counter "plimsoll_log_written_bytes_total" [lane] "Bytes of the writes to the log, in whole blocks."
    LogInFlight Gauge "plimsoll_log_writes_in_flight" [lane] "Writes to the log in flight."
    LogSegments Gauge "plimsoll_log_segments" [lane] "Segments of the log, full ones included."
    LogEnd Gauge "plimsoll_log_pinned_bytes" [lane] "Part of the log that needed entries take, or keep from being overwritten."
    ShardPinned Gauge "plimsoll_shard_pinned_bytes" [lane shard] "Part of the log that the shard needs. The shard whose release would help most shows all that its lane pins."
    LogCapacity Gauge "plimsoll_log_capacity_bytes" [lane] "Maximum length of the log. A leader leaves an eighth of it unused."
    LogDamaged Gauge "plimsoll_log_damaged" [lane] "1 while the log has damage that is neither repaired nor overwritten."
    DiskNoSpace Gauge "plimsoll_disk_no_space" [lane] "1 while the filesystem has no space for the log's next segment."
    DiskStalled Gauge "plimsoll_disk_stalled" [lane] "1 while the disk has finished no write for an election timeout."
    MemoryChunks Gauge "plimsoll_memory_chunks" [lane] "Buffers of 4 MiB that the lane has reserved."
    MemoryChunksFree Gauge "plimsoll_memory_chunks_free" [lane] "Reserved buffers of 4 MiB that are free."

    Clients Gauge "plimsoll_clients_connected" [lane] "Clients connected over TCP."
    Engines Gauge "plimsoll_engines_attached" [lane] "Engine threads attached through rings."
    ClientsAccepted Counter "plimsoll_clients_accepted_total" [lane] "Clients accepted over TCP."
    ClientsRefused Counter "plimsoll_clients_refused_total" [lane] "Clients whose hello was rejected."
    ClientsDropped Counter "plimsoll_clients_dropped_total" [lane reason] "Clients disconnected, by reason: full (did not read its replies), malformed (sent invalid data), late (missed a deadline)."
    ClientFramesIn Counter "plimsoll_client_frames_received_total" [lane] "Frames received from clients over TCP."
    ClientBytesIn Counter "plimsoll_client_received_bytes_total" [lane] "Bytes received from clients over TCP."
    ClientFramesOut Counter "plimsoll_client_frames_sent_total" [lane] "Frames sent to clients over TCP."
    ClientBytesOut Counter "plimsoll_client_sent_bytes_total" [lane] "Bytes sent to clients over TCP."

    LinkTaken Gauge "plimsoll_link_taken" [lane peer link] "1 for the link in use for the peer. 0 for all links if none reaches it."
    LinkFramesIn Counter "plimsoll_link_frames_received_total" [lane link] "Frames received from peers."
    LinkBytesIn Counter "plimsoll_link_received_bytes_total" [lane link] "Bytes of the frames received from peers."
    LinkFramesOut Counter "plimsoll_link_frames_sent_total" [lane link] "Frames accepted for sending to peers."
    LinkBytesOut Counter "plimsoll_link_sent_bytes_total" [lane link] "Bytes of the frames accepted for sending to peers."
    LinkFramesFull Counter "plimsoll_link_frames_full_total" [lane link] "Frames to peers rejected because the send queue was full. Raft repeats them."
    LinkRefused Counter "plimsoll_link_hellos_refused_total" [lane link] "Hellos rejected, by this node or by its peers."
    LinkReconnects Counter "plimsoll_link_reconnects_total" [lane link] "Connections or sessions with a peer established after the first one."
    LinkConnectionsDropped Counter "plimsoll_link_connections_dropped_total" [lane link reason] "Connections closed, by reason: malformed (invalid data), late (a missed deadline)."
    LinkUnheard Counter "plimsoll_link_sessions_unheard_total" [lane link] "Sessions ended because the peer was silent or granted no credits."
    LinkDatagramsIn Counter "plimsoll_link_datagrams_received_total" [lane link] "Datagrams received, including dropped ones."
    LinkDatagramsOut Counter "plimsoll_link_datagrams_sent_total" [lane link] "Datagrams sent."
    LinkDatagramsDropped Counter "plimsoll_link_datagrams_dropped_total" [lane link reason] "Datagrams dropped, by reason. beyond: over its credit; alien: unknown session; unasked: unexpected; unanswered and hello_unanswered: over a rate limit."
    LinkDatagramsLost Counter "plimsoll_link_datagrams_lost_total" [lane link] "Datagrams missing although later ones were received: lost, or still in transit."
    LinkDatagramsReordered Counter "plimsoll_link_datagrams_reordered_total" [lane link] "Datagrams received after later ones."
    LinkFragmentsIn Counter "plimsoll_link_fragments_received_total" [lane link] "New fragments of frames received."
    LinkFragmentsDropped Counter "plimsoll_link_fragments_dropped_total" [lane link reason] "Fragments dropped, by reason: late (a duplicate), contrary (contradicts others of its frame), crowded (no room)."
    LinkFramesAbandoned Counter "plimsoll_link_frames_abandoned_total" [lane link] "Frames abandoned before they were complete."
    LinkRepairs Counter "plimsoll_link_repair_requests_total" [lane link outcome] "Requests for missing fragments: asked (sent), withheld (earlier ones brought nothing), missed (received for a frame no longer kept)."
    LinkRepaired Counter "plimsoll_link_fragments_repaired_total" [lane link] "Fragments retransmitted at a peer's request."
    LinkStarved Counter "plimsoll_link_credits_asked_total" [lane link] "Requests for credits, sent because none had arrived."

    CarrierDatagramsIn Counter "plimsoll_carrier_datagrams_received_total" [lane link] "Datagrams received from the socket, port or device."
    CarrierBytesIn Counter "plimsoll_carrier_received_bytes_total" [lane link] "Bytes received from the socket, port or device."
    CarrierDatagramsOut Counter "plimsoll_carrier_datagrams_sent_total" [lane link] "Datagrams accepted by the socket, port or device."
    CarrierBytesOut Counter "plimsoll_carrier_sent_bytes_total" [lane link way] "Bytes accepted by the socket, port or device. Over RDMA, by way: gathered (read in place) or copied."
    CarrierMessagesIn Counter "plimsoll_carrier_messages_received_total" [lane link] "Messages received from the kernel. One message can hold several datagrams."
    CarrierMessagesOut Counter "plimsoll_carrier_messages_sent_total" [lane link] "Messages sent to the kernel. One message can hold several datagrams."
    CarrierFull Counter "plimsoll_carrier_full_total" [lane link] "Datagrams rejected because a queue was full."
    CarrierDropped Counter "plimsoll_carrier_datagrams_dropped_total" [lane link reason port] "Datagrams dropped or lost, by reason."
    CarrierUnreachable Counter "plimsoll_carrier_unreachable_total" [lane link] "Reports from the network of unreachable peers and broken paths."
    CarrierPathsConnected Counter "plimsoll_carrier_paths_connected_total" [lane link] "RDMA: paths to peers connected."
    CarrierPathsEnded Counter "plimsoll_carrier_paths_ended_total" [lane link] "RDMA: paths to peers that broke or were closed."
    CarrierHandedOver Counter "plimsoll_carrier_handed_over_total" [lane link] "DPDK: frames forwarded to the lane that they belong to."
    CarrierConflicts Counter "plimsoll_carrier_address_conflicts_total" [lane link] "DPDK: packets from other hosts that claim a port's own address."

    KafkaConnections Gauge "plimsoll_kafka_connections" [] "Connections of Kafka clients."
    KafkaDisconnects Counter "plimsoll_kafka_disconnects_total" [] "Connections of Kafka clients that this node has closed. Its log says why."
    KafkaBatchesAccepted Counter "plimsoll_kafka_batches_accepted_total" [] "Batches of Kafka producers that got an offset."
    KafkaBatchesFailed Counter "plimsoll_kafka_batches_failed_total" [] "Batches of Kafka producers that got an error."
    KafkaFetched Counter "plimsoll_kafka_fetched_bytes_total" [] "Bytes of the batches that Kafka consumers have fetched."
    KafkaCatalog Gauge "plimsoll_kafka_catalog_bytes" [] "Size of all topics, groups and committed offsets. New offsets are rejected near 768 KiB."

    Streams Gauge "plimsoll_streams_registered" [] "Engine streams registered."
    EpochOpen Gauge "plimsoll_epoch_open" [] "Epoch that accepts records."
    WatermarkEpoch Gauge "plimsoll_watermark_epoch" [] "Epoch of this node's watermark. Absent while no stream is registered."
    WatermarkTimestamp Gauge "plimsoll_watermark_timestamp" [] "Engine timestamp up to which every registered stream is committed. Absent while no stream is registered."
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_follow_the_convention() {
        let mut names = BTreeSet::new();
        for family in Family::ALL {
            let Description { name, kind, help } = family.description();
            assert!(names.insert(name), "{name} is declared twice");
            let plain = |byte: u8| byte.is_ascii_lowercase() || byte == b'_';
            assert!(name.starts_with("plimsoll_") && name.bytes().all(plain), "{name}");
            let is_counter = matches!(kind, MetricKind::Counter | MetricKind::SecondsTotal);
            assert_eq!(name.ends_with("_total"), is_counter, "{name}");
            assert_eq!(name.ends_with("_seconds_total"), kind == MetricKind::SecondsTotal, "{name}");
            assert_eq!(name.ends_with("_seconds"), kind == MetricKind::Seconds, "{name}");
            assert_eq!(name.ends_with("_bucket"), kind == MetricKind::Buckets, "{name}");
            assert!(help.ends_with('.') && !help.contains(['\n', '\\']), "{name}: {help}");
        }
        assert!(names.len() > 50);
    }
}
