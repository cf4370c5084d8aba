//! The report of one node on the health of a shard. It takes the place of the records in a [`super::Reply::Records`]:
//!
//! ```text
//! 0 checksum  u64  CRC32C of the rest
//! 8 the fields of `HealthReport` in their order, a u64 each
//! ```
//! Later builds may append fields and define more symptoms. Readers ignore both. The fields from `released` on are 0
//! if they are missing.

use alloc::vec::Vec;

use bytemuck::{Pod, Zeroable};

use super::{GatewayReport, LossReport, NodeFacts, SaveProblem};
use crate::types::progress::TransferProgress;
use crate::types::{Charter, NodeSet, crc32c};
use crate::wire::DecodeError;
use crate::wire::engine::EngineSurvey;

/// A state that a node observes in itself. The value is the number of its bit in [`HealthReport::symptoms`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Symptom {
    /// The log has no room for submits.
    LogFull = 0,
    /// The filesystem has no space for the log's next segment.
    NoSpace = 1,
    /// The disk has finished no write for an election timeout.
    DiskStalled = 2,
    /// A segment of the log is damaged.
    LogDamaged = 3,
    /// A checkpoint is damaged.
    CheckpointDamaged = 4,
    /// The leader lacks entries that the node knows as committed.
    EntriesLost = 5,
    /// A change of the members has steps left, or a replacement waits for its new data directory.
    Changing = 6,
    /// The node has entries that wait for their commit, and the commit index has not moved for seconds.
    CommitStalled = 7,
    /// The shard holds a state machine's stored state that is not released.
    HoldsState = 16,
    /// The shard accepts stored states: it is no stream of an engine.
    AcceptsStates = 17,
    /// The shard is shard 0, and an engine of the cluster has held a lease.
    HasTakeover = 18,
    /// The shard's rule for keeping records was lost with a journal.
    CharterLost = 57,
    /// The shard is shard 0 of a cluster that needs a takeover, and no engine has held a lease yet.
    AwaitsTakeover = 56,
    /// The node knows [`super::Request::Shrink`].
    AcceptsShrinks = 19,
    /// The shard is reserved for the node's Kafka gateway.
    ServesKafka = 21,
    /// The node drops the oldest entries of the shard without a release.
    DropsOldest = 22,
    /// The data directory, a segment's file or the content of the raw device has vanished while the node runs.
    DirectoryLost = 23,
    /// The cluster has `engine.bundles`.
    HasBundles = 24,
    /// The shard does not count in its group until peers have answered, because the log has a hole.
    Suspended = 25,
    /// The node follows, but starts no election: a hole may have taken entries that it has not got back.
    LacksEntries = 26,
    /// The log has used most of its segment numbers.
    LogWorn = 27,
    /// The filesystem has had no room for the log's journal, so the node runs without a journal.
    NoJournal = 28,
    /// The node's newest checkpoint covers less than an earlier checkpoint did.
    CheckpointLost = 29,
    /// The last checkpoint has failed in a function of the engine.
    SaveFails = 30,
    /// The filesystem has had no room for the last checkpoint that was saved or fetched.
    SaveLacksSpace = 31,
    /// The engine's process has had no descriptor for the last checkpoint.
    SaveLacksDescriptors = 32,
    /// The files of the last checkpoint could not be written for another reason.
    SaveCannotWrite = 33,
    /// The shard is a stream, and an engine is eligible. The report names the eligible engines.
    FollowsEngine = 34,
    /// The node's engine leads, and has lagged for long.
    EngineCrawls = 35,
    /// The node's engine leads, and delays submits for a spare engine or a checkpoint.
    EngineBrakes = 36,
    /// The tables of the node's engine differ from other tables, and no majority says which are right.
    TablesDiffer = 37,
    /// The node leads shard 0, and its engine accepts transactions.
    EngineServes = 38,
    /// An operator has halted the node's engine for a resync.
    EngineHalted = 39,
    /// The last digest of the node's engine has failed.
    DigestFails = 40,
    /// The node drops the entries of the shard that a checkpoint covers.
    DropsCheckpointed = 41,
    /// The charter takes no command, because of a hold. Only nodes of release 0.1.3 report it.
    CharterWaits = 42,
    /// The shard's state machine has reached its share of a log that has room for other records.
    MachineFull = 43,
    /// The node's engine needs a shard that a state machine or Kafka has.
    ShardTaken = 44,
    /// The node has gone on after a possible loss, without consent. Only nodes of release 0.1.3 report it.
    PassedLoss = 45,
    /// The cluster has bundles or a takeover, or the node has a checkpoint.
    ExpectsCheckpoints = 46,
    /// The node leads and rejects records, because it has lost its log and hears too few fit voters.
    NoSoundLog = 47,
    /// `plimsoll way-back hold` keeps the node at the level of the last release.
    HoldsWayBack = 48,
    /// The node's last engine keeps it at the level of the last release.
    HasEarlierEngine = 49,
    /// The node's engine has a library below the level of the cluster.
    EngineRefused = 50,
    /// The node has an empty data directory, and has not joined a founding.
    AwaitsCluster = 60,
    /// The shard takes no record until its first members have joined.
    Founding = 61,
    /// The shard awaits its first members, and a peer runs another founding.
    SecondFounding = 62,
    /// The shard is for plain records alone, or for its machine alone. [`HealthReport::charter`] leaves that out.
    HasSoleOwner = 8,
    /// The log has records that are not released.
    HasRecords = 9,
    /// The node's engine has loaded tables that had another digest when they were saved.
    LoadDiffers = 10,
    /// The node's engine is halted for the trial of the cluster's first checkpoint.
    TriesCheckpoint = 11,
    /// The node's engine knows of a load that has given the saved digest.
    HasProof = 12,
    /// The node has fetched a checkpoint, and the leader has dropped the entries after it too soon.
    Outrun = 13,
    /// The log has dropped entries by a mark that the engine's tables do not reach.
    TablesMissing = 14,
    /// The shard is shard 0, and the node knows a continuous backup.
    KnowsBackups = 15,
    /// A backup of the last release is connected, and keeps the node at the level of that release.
    HasEarlierBackup = 51,
}

impl From<SaveProblem> for Symptom {
    fn from(problem: SaveProblem) -> Symptom {
        match problem {
            SaveProblem::Engine => Symptom::SaveFails,
            SaveProblem::NoSpace => Symptom::SaveLacksSpace,
            SaveProblem::NoDescriptors => Symptom::SaveLacksDescriptors,
            SaveProblem::Files => Symptom::SaveCannotWrite,
        }
    }
}

/// Observations of one node about a shard. They contain no judgement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct HealthReport {
    /// One bit for each [`Symptom`].
    pub(crate) symptoms: u64,
    /// The voters in this node's log. Empty on a node that joins and has received no members yet.
    pub(crate) voters: NodeSet,
    /// The previous voters, during a change.
    pub(crate) outgoing: NodeSet,
    /// All nodes that receive the log.
    pub(crate) members: NodeSet,
    /// Peers that this node has a link to.
    pub(crate) connected: NodeSet,
    /// Peers whose data directory this node rejects.
    pub(crate) rejected: NodeSet,
    /// Members that run on another data directory than the log names. May include this node.
    pub(crate) strangers: NodeSet,
    /// As leader: followers that have answered within the election timeout.
    pub(crate) heard: NodeSet,
    /// As leader: followers that lack entries that were committed a second ago, or earlier. As follower: the node
    /// itself, if it does.
    pub(crate) behind: NodeSet,
    /// As leader: followers that have not reported that they could lead.
    pub(crate) unfit: NodeSet,
    /// As leader: followers that report that they are stopping, or that their disk has stalled.
    pub(crate) stalled: NodeSet,
    /// The last index that the cluster has released, as far as this node knows.
    pub(crate) released: u64,
    /// Members that this node reaches only over another link than its preferred link.
    pub(crate) fallback: NodeSet,
    /// The name of the node's preferred link, padded with zeros.
    pub(crate) preferred_link: [u8; 8],
    /// With [`Symptom::HasTakeover`]: the engines beside all nodes.
    pub(crate) engines: EngineSurvey,
    /// With [`Symptom::ServesKafka`]: the observations of the node's gateway.
    pub(crate) gateway: GatewayReport,
    /// Peers to which this node fails to hold its lifelines. They may be down.
    pub(crate) without_lifeline: NodeSet,
    /// The newest log format that the node's data may have. The `status` of release 0.1.3 reads it.
    pub(crate) needed_format: u64,
    pub(crate) node: NodeFacts,
    /// With [`Symptom::Suspended`]: the nodes for whose answer the shard waits.
    pub(crate) awaited: NodeSet,
    /// With [`Symptom::FollowsEngine`]: the nodes with an impaired lane that has streams.
    pub(crate) impaired: NodeSet,
    /// The spare engines for which the node's leading engine does not wait, because they are too slow.
    pub(crate) slow_engines: NodeSet,
    /// With [`Symptom::HasTakeover`]: the nodes whose engine has diverged.
    pub(crate) diverged: NodeSet,
    /// The words of the shard's charter.
    pub(crate) charter: [u64; 3],
    /// As leader: the members whose `log.reclaim` differs from the value on which the files have last agreed.
    pub(crate) other_reclaim: NodeSet,
    /// The number of the cluster's level, as far as the node knows. Release 0.1.3 leaves it 0.
    pub(crate) level: u64,
    /// The possible loss at which the node has stopped the shard.
    pub(crate) loss: LossReport,
    /// With [`Symptom::KnowsBackups`]: the nodes beside which a backup has stopped reporting, or lags.
    pub(crate) silent_backups: NodeSet,
    pub(crate) lagging_backups: NodeSet,
    /// The bytes that the lane's log has grown by since some fixed time.
    pub(crate) log_end_bytes: u64,
    /// The node's fetch of a checkpoint.
    pub(crate) fetch: TransferProgress,
    /// The first peers that catch up from this lane, and their progress in the same order.
    pub(crate) catching_up: NodeSet,
    pub(crate) catch_ups: [TransferProgress; 4],
}

impl HealthReport {
    /// Returns whether the node reports this symptom.
    pub(crate) fn has(&self, symptom: Symptom) -> bool {
        self.symptoms & (1 << symptom as u8) != 0
    }

    /// Adds a symptom if it is present.
    pub(crate) fn note(&mut self, symptom: Symptom, is_present: bool) {
        self.symptoms |= u64::from(is_present) << symptom as u8;
    }

    /// States the shard's charter in a form that the clients of release 0.1.3 can read, too.
    pub(crate) fn note_charter(&mut self, charter: Charter) {
        self.charter = charter.without_sole_owner().encode();
        self.note(Symptom::HasSoleOwner, charter != charter.without_sole_owner());
    }

    /// Returns the whole charter, unless it is of a later release.
    pub(crate) fn whole_charter(&self) -> Option<Charter> {
        Charter::decode(self.charter).map(|it| if self.has(Symptom::HasSoleOwner) { it.with_sole_owner() } else { it })
    }

    /// Notes the members that the link called `preferred` is not used for.
    pub(crate) fn note_fallback(&mut self, preferred: &str, members: NodeSet) {
        self.fallback = members;
        self.preferred_link = core::array::from_fn(|at| preferred.as_bytes().get(at).copied().unwrap_or(0));
    }

    /// Returns the body of a reply.
    pub(crate) fn encode(&self) -> Vec<u8> {
        with_checksum(bytemuck::bytes_of(self))
    }

    /// Decodes the body of a reply.
    pub(crate) fn decode(body: &[u8]) -> Result<HealthReport, DecodeError> {
        let (checksum, fields) = body.split_first_chunk().ok_or(DecodeError::Truncated)?;
        if u64::from_le_bytes(*checksum) != u64::from(crc32c(fields)) {
            return Err(DecodeError::Checksum);
        }
        if fields.len() < core::mem::offset_of!(HealthReport, released) {
            return Err(DecodeError::Truncated);
        }
        let mut report = HealthReport::default();
        let len_bytes = fields.len().min(size_of::<HealthReport>());
        bytemuck::bytes_of_mut(&mut report)[..len_bytes].copy_from_slice(&fields[..len_bytes]);
        Ok(report)
    }
}

fn with_checksum(fields: &[u8]) -> Vec<u8> {
    [&u64::from(crc32c(fields)).to_le_bytes(), fields].concat()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn report_of_a_later_build_is_decoded() {
        let mut sent = HealthReport { voters: NodeSet(7), stalled: NodeSet(2), ..HealthReport::default() };
        sent.note(Symptom::LogDamaged, true);
        sent.note(Symptom::LogFull, false);
        let found = HealthReport::decode(&with_checksum(&[bytemuck::bytes_of(&sent), &[9; 8]].concat())).unwrap();
        assert_eq!(found, sent);
        assert!(found.has(Symptom::LogDamaged) && !found.has(Symptom::LogFull));
    }

    #[test]
    fn report_of_an_earlier_build_is_decoded() {
        let sent = HealthReport { stalled: NodeSet(2), ..HealthReport::default() };
        assert_eq!(HealthReport::decode(&with_checksum(&bytemuck::bytes_of(&sent)[..88])), Ok(sent));
    }

    #[test]
    fn short_or_damaged_report_is_rejected() {
        assert_eq!(HealthReport::decode(&[]), Err(DecodeError::Truncated));
        assert_eq!(HealthReport::decode(&with_checksum(&[0; 16])), Err(DecodeError::Truncated));
        let mut body = HealthReport::default().encode();
        *body.last_mut().unwrap() ^= 1;
        assert_eq!(HealthReport::decode(&body), Err(DecodeError::Checksum));
    }
}
