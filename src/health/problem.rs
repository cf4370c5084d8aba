//! Every [`Problem`], with its effect, its name for programs and its text for people.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::Occurrence;
use crate::wire::client::SaveProblem;

/// The consequence of a problem, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effect {
    /// Records cannot commit.
    Outage,
    /// The evidence does not show whether records commit.
    Unknown,
    /// One node cannot serve clients. The others may.
    NodeOutage,
    /// Everything serves.
    Warning,
}

impl Effect {
    /// Returns the name in metrics and JSON.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Effect::Outage => "outage",
            Effect::Unknown => "unknown",
            Effect::NodeOutage => "node_outage",
            Effect::Warning => "warning",
        }
    }
}

macro_rules! problems {
    ($($problem:ident $effect:ident $name:literal $text:literal)*) => {
        /// A reason why a cluster is not well, the most urgent first.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Problem {
            $(#[doc = $text] $problem,)*
        }

        impl Problem {
            pub(crate) const ALL: &[Problem] = &[$(Problem::$problem),*];

            pub(crate) fn effect(self) -> Effect {
                match self {
                    $(Problem::$problem => Effect::$effect,)*
                }
            }

            /// Returns the name in metrics and JSON.
            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Problem::$problem => $name,)*
                }
            }

            /// Returns the rest of a sentence that begins with the node or the shards.
            pub(crate) fn text(self) -> &'static str {
                match self {
                    $(Problem::$problem => $text,)*
                }
            }
        }
    };
}

problems! {
    TwoClusters Unknown "two_clusters" "belongs to another cluster of the same name, with other records. Stop the nodes of one of the two"
    PossibleLoss Outage "possible_loss" "has stopped a shard whose newest records may be lost: a majority of the voters has started with a hole in the log, or from a copy of the data directory. If a newer directory exists, put it back. Otherwise run `plimsoll accept-loss`, which says what is lost"
    NoCluster Outage "no_cluster" "cannot commit: each node that answers has an empty data directory. If the cluster exists, mount its volumes, and start all its nodes. To begin a new cluster, stop one node, run `plimsoll create` there, and start it again"
    Founding Outage "founding" "cannot commit yet: a new cluster takes no record until all its first members have joined, and have copied its data"
    NoLeader Outage "no_leader" "cannot commit: there is no leader. Start a majority of the voters. If they run, check that they reach each other over links that are not full, and wait for any that catch up"
    NoMajority Outage "no_majority" "cannot commit: the leader hears no majority of voters that can write. Start the voters, check their disks, or wait for any that catch up"
    NoRoom Outage "no_room" "cannot commit: the leader's log is full, and no voter with room can take over"
    NoSoundLog Outage "no_sound_log" "cannot commit: the leader has lost its log, and too few voters with a sound log remain. Stop no node or engine before you have made a backup"
    CommitStalled Outage "commit_stalled" "cannot commit: records have waited for seconds, because no majority confirms them. Check the disks and logs of the voters"
    NoEngine Outage "no_engine" "has no leading engine, so no transaction commits. Start an engine beside a voter, or see the logs of the engines"
    NoLeaderReached Unknown "no_leader_reached" "may or may not commit: no leader with a majority was reached. Check the nodes that do not answer, and the way to them"

    SecondFounding NodeOutage "second_founding" "has founded a cluster that has taken no record, and a peer belongs to another cluster of the same name. Keep the cluster that has records, or else one of the foundings. Stop each other founder, mount its volume or empty its data_dir, and start it again"
    AwaitsCluster NodeOutage "awaits_cluster" "has an empty data directory, and has not met its cluster. If it had data, mount its volume, and restart it. Otherwise its log says why it does not connect"
    EntriesLost NodeOutage "entries_lost" "holds committed entries that the leader lacks, and no longer follows it. Keep its data directory; its log names the entries"
    DiskStalled NodeOutage "disk_stalled" "has a disk that has finished no write for an election timeout. See `dmesg` there"
    DirectoryLost NodeOutage "directory_lost" "has lost its data directory, a segment file or the content of its raw device, and its log ends with its process. Stop no node before you have paused the writers and made a backup. Then replace this disk. Renaming the files back helps only if they never left their filesystem"
    EarlierRelease NodeOutage "earlier_release" "runs release 0.1.3, but the cluster has the level of release 0.2.0, and rejects it. Upgrade the node"
    Rejected NodeOutage "rejected" "is rejected by its peers, and does not count. Its log has the reason and the remedy"
    OtherDirectory NodeOutage "other_directory" "runs on another data directory than the members name, and does not count. If its volume is not mounted, mount it, and restart the node. If the disk is lost, run `plimsoll members replace` for it"
    NoMember NodeOutage "no_member" "is no member: it was removed, or has not been added yet. Stop it, or add it with `plimsoll members add`; after a lost disk, with `plimsoll members replace`"
    EngineDiverged NodeOutage "engine_diverged" "has an engine whose tables differ from the majority, so it neither leads, saves nor confirms reads. Find the cause, and run `plimsoll resync --node` with the id of this node"
    Recovering NodeOutage "recovering" "has started with a hole in its log or from a copy of its data directory, and does not count until the other nodes have told it what it has lost. If this lasts although no node is awaited, its log says what to do"
    LacksEntries NodeOutage "lacks_entries" "may have lost entries that no voter has, and starts no election. Start all members. If that gives no leader, back up each disk, and restore the backup whose last entry has the highest term, or with equal terms the highest index"

    PassedLoss Warning "passed_loss" "runs release 0.1.3, and has gone on although a majority of the voters may have lost the newest records. Check that your last acknowledged record can be read"
    TablesDiffer Warning "tables_differ" "has an engine whose tables differ from another engine's, and no majority says which are right. Its checkpoints may be withheld from its peers. Examine the tables, and run `plimsoll resync --node WRONG --from RIGHT`"
    EngineRefused Warning "engine_refused" "has refused an engine whose library is older than the cluster's level. Rebuild the engine with the library of the node's release, and restart it"
    EngineHalted Warning "engine_halted" "has an engine that `plimsoll resync` has halted, and its log drops nothing meanwhile. Wait for that command, or end it"
    Awaited Warning "awaited" "must answer before a node that may have lost entries goes on. Start or connect it. If it is gone for good and is no voter, delete its [[member]] table on the waiting node, and run `plimsoll reload` there. A voter must first leave by `plimsoll members remove`, which needs a leader; without one, restore a surviving disk"
    NotJoined Warning "not_joined" "has not joined the new cluster. Start it with an empty data directory, and see its log. If it is gone for good, run `plimsoll members remove` for it"
    Unreachable Warning "unreachable" "does not answer"
    OutOfReach Warning "out_of_reach" "is heard by the leader, so only this client cannot reach it. Check the address, the network and the certificates"
    Empty Warning "empty" "is empty, and does not count. If it stays so, its log says why"
    Unheard Warning "unheard" "is not heard by the leader, and does not count. Check that it runs, then its log and the network"
    Unlinked Warning "unlinked" "lacks a link to another member. Check that it runs, then its log and the network"
    StandingDown Warning "standing_down" "tells the leader that it cannot take over: it is stopping, or its disk hangs"
    Outrun Warning "outrun" "cannot catch up: it has fetched a checkpoint, but new records come faster than its link, disk or engine takes them, or the leader has no space to keep them meanwhile. Slow the writers down, free space beside the leader's log, or raise log.capacity_mib"
    Behind Warning "behind" "is behind: it lacks committed entries. If it does not catch up, check its log and its disk"
    CheckpointIncomplete Warning "checkpoint_incomplete" "has seen a checkpoint give other tables than were saved: `save` or `load` leaves something out, so backups may be incomplete, too. An engine's log has both digests. Keep the engines that still have their tables running, unless the log has dropped nothing yet. Mend the engine, and restart the engines in turn, the leader last"
    CheckpointNoSpace Warning "checkpoint_no_space" "has no space for a checkpoint, so its log cannot drop records. Free space on the filesystem of the directory `checkpoints` in its data_dir"
    CheckpointNoDescriptors Warning "checkpoint_no_descriptors" "gets no checkpoint, because its engine has too many open files. Lower the engine's number of connections, or raise its limit with `prlimit --nofile`"
    CheckpointUnwritable Warning "checkpoint_unwritable" "gets no checkpoint, because the files cannot be written, have decayed or are not allowed. The engine's log names the file; check its rights and the disk"
    CheckpointFailed Warning "checkpoint_failed" "gets no checkpoint, because its engine's `save` fails, hangs or is missing. The engine's log has the error; mend that before the log is full"
    TablesMissing Warning "tables_missing" "has an engine that has started without the tables that it had synced. It waits until another engine has saved a checkpoint for it. If no other engine runs with its tables, delete nothing: mount the tables' volume, and restart the engine"
    CheckpointLost Warning "checkpoint_lost" "has lost a checkpoint, and no other has replaced it yet. Stop no engine before `plimsoll checkpoint` has succeeded"
    ShardTaken Warning "shard_taken" "has an engine that cannot lead, because its `streams` reach a shard of another program. `plimsoll charter` shows that shard. Use fewer streams, or copy its data and free it with `plimsoll charter --give-up`"
    CharterLost Warning "charter_lost" "must keep every record, because the rule for dropping records was lost with the nodes' journals. Start all nodes. If this lasts, state the rule again with `plimsoll charter --reclaim saved`, or with `--reclaim oldest --force`; `--shard` limits that to one shard"
    ReclaimDiffers Warning "reclaim_differs" "has another log.reclaim than the cluster, or was not heard since the files began to differ. The rule that keeps more holds meanwhile. Give all members the same value, and restart the changed nodes in turn"
    MachineFull Warning "machine_full" "has a state machine that fills its share of the log, and takes only deletions. Delete keys, store its state with `plimsoll kv store`, or raise log.capacity_mib"
    LogFull Warning "log_full" "has a full log. Let it drop old entries, or raise log.capacity_mib"
    NoSpace Warning "no_space" "has no disk space or no inode for the next segment of its log. Free space on its filesystem; the node's log says which is missing"
    LogDamaged Warning "log_damaged" "has a damaged segment in its log. Check its disk. If nothing commits although all nodes run, and its log says that no other node has sent entries, back up each disk, and restore the backup whose last entry has the highest term, or with equal terms the highest index"
    NoJournal Warning "no_journal" "runs without a journal of its votes and charters, because the filesystem of its data directory was full. After damage to its log, it would wait for every other node. Free space there, and restart it"
    LogWorn Warning "log_worn" "has used most of the segment numbers of its log, and stops at the last one. Give it an empty data directory with `plimsoll members replace`, one node after the other"
    CheckpointDamaged Warning "checkpoint_damaged" "has a damaged checkpoint. Check its disk. If the damaged file is one that the engine links, its tables are damaged, too: run `plimsoll resync --node` with the id of this node"
    BackupSilent Warning "backup_silent" "has a continuous backup that has not reported for 30 s, so new commits may be in no backup. Start it, or let the cluster forget it with `plimsoll backup --retire`"
    BackupLags Warning "backup_lags" "has a continuous backup that cannot restore the commits of the last 30 s or more. Its log has the cause"
    NoSpare Warning "no_spare" "would not survive one more failure: too few voters are sound"
    NoSpareEngine Warning "no_spare_engine" "would not survive the failure of its leading engine: no other voter has an engine that is ready and may lead. Start one, or see its log"
    EngineSaving Warning "engine_saving" "answers no transaction while its leading engine runs `save`. A ready engine takes over after four timeouts; `prepare_save` avoids the pause"
    EngineLags Warning "engine_lags" "has a leading engine that applies its records late, and no engine that keeps up has taken over. Check the processor and the disk of each engine"
    EngineThrottled Warning "engine_throttled" "slows its leading engine down, because the checkpoints or the spare engines do not keep up. If the log is more than half full, enlarge it. Otherwise make the spares faster, for example with `apply_batch`, or turn off the takeover's `spare_within`"
    EngineSlow Warning "engine_slow" "has an engine below a tenth of the leader's rate. The leader does not wait for it, so it would take over late. Check its processor and its disk"
    DigestFailed Warning "digest_failed" "has an engine whose `digest_tables` fails, so its tables are not compared. The engine's log has the error"
    CheckpointOnTrial Warning "checkpoint_on_trial" "has an engine that saves and loads the cluster's first checkpoint on trial. No log drops a record meanwhile. If this lasts, see the engine's log"
    Changing Warning "changing" "did not yet finish a change of the members. See `plimsoll members list`"
    FallbackLink Warning "fallback_link" "is not reached over the preferred link, so commits take longer. Its log or that of a peer says why; run `plimsoll doctor` there"
    NoLifeline Warning "no_lifeline" "lacks a lifeline to a peer, so a kill of this node is noticed late. Its log names the cause"
    LogFilling Warning "log_filling" "uses half of its log or more"
    KafkaShardsDiffer Warning "kafka_shards_differ" "has another kafka.shards than its peers, a lower one than its topics need, or no [kafka]. A partition stops while its leader does not reserve it. Give all nodes the highest value so far, and restart the changed nodes in turn"
    KafkaSettingsDiffer Warning "kafka_settings_differ" "differs from its peers in kafka.topics, kafka.auto_create_topics, kafka.default_partitions or kafka.initial_rebalance_delay_ms. Make them equal, and restart the changed nodes in turn"
    KafkaCatalogFull Warning "kafka_catalog_full" "holds Kafka's catalog, which is full: new groups cannot commit offsets. Delete unused groups with `kafka-consumer-groups.sh --delete`"
    KafkaCatalogFilling Warning "kafka_catalog_filling" "holds Kafka's catalog, which is three quarters full. Once it is full, new groups cannot commit offsets. Delete unused groups with `kafka-consumer-groups.sh --delete`"
    KafkaShareFull Warning "kafka_share_full" "holds a Kafka topic that has filled its share of the log, so its producers are refused. Raise log.capacity_mib, or set the topic's retention.ms. Beside an engine, give it retention_ms in kafka.topics instead. Then restart the producers that still fail"
    KafkaRetention Warning "kafka_retention" "must keep records for the retention of a Kafka topic, and half of the log is used. Shorten the topic's retention.ms, delete the topic, or raise log.capacity_mib"
    CertificateExpires Warning "certificate_expires" "has a certificate that expires within 30 days; then no new connection with it succeeds. Create a new one with `plimsoll cert`, and run `plimsoll reload` there"
}

impl Problem {
    /// Returns one sentence for each node with this problem, or one for the shards.
    pub(crate) fn describe(self, occurrence: Occurrence) -> Vec<String> {
        if matches!(self, Problem::NoEngine | Problem::NoSpareEngine | Problem::EngineSaving) {
            return Vec::from([format!("the cluster {}", self.text())]);
        }
        if occurrence.nodes.is_empty() {
            return Vec::from([format!("{occurrence} {}", self.text())]);
        }
        occurrence.nodes.iter().map(|node| format!("node {node} {}", self.text())).collect()
    }
}

impl From<SaveProblem> for Problem {
    fn from(problem: SaveProblem) -> Problem {
        match problem {
            SaveProblem::Engine => Problem::CheckpointFailed,
            SaveProblem::NoSpace => Problem::CheckpointNoSpace,
            SaveProblem::NoDescriptors => Problem::CheckpointNoDescriptors,
            SaveProblem::Files => Problem::CheckpointUnwritable,
        }
    }
}
