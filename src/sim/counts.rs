//! [`RunCounts`]: how often each kind of event has happened.

/// Counts of events in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunCounts {
    /// Committed entries.
    pub commits: u64,
    /// Elected leaders.
    pub elections: u64,
    /// Killed processes and power losses.
    pub crashes: u64,
    /// Injected faults.
    pub faults: u64,
    /// Submits acknowledged on a quorum.
    pub acknowledged: u64,
    /// Searches of the production client for records whose answers were lost.
    pub lookups: u64,
    /// Records that the production client has sent again.
    pub resubmits: u64,
    /// Answered linearizable reads.
    pub index_reads: u64,
    /// Committed entries that name members.
    pub changes: u64,
    /// Commands to change the members that a leader has refused.
    pub refused: u64,
    /// Disks that were replaced by empty ones.
    pub replacements: u64,
    /// Data directories that were replaced by older copies.
    pub rollbacks: u64,
    /// Data directories that their node has recognised as copies.
    pub copies: u64,
    /// Possible losses that the operator has accepted on a node.
    pub consents: u64,
    /// Committed entries that were lost with consent.
    pub accepted_entries: u64,
    /// Bits that were flipped in batches, in runs that must repair them.
    pub flips: u64,
    /// Ranges of sectors that disks have lost, in runs that must repair them.
    pub lost_ranges: u64,
    /// Starts at which a shard had to ask its peers.
    pub surveys: u64,
    /// Fresh votes that an aimed fault has destroyed.
    pub lost_votes: u64,
    /// Entries with members that an aimed fault has destroyed.
    pub lost_members: u64,
    /// Entries that an aimed fault has destroyed on several nodes.
    pub shared_losses: u64,
    /// Runs that could not promise progress, and have not passed all checks of it.
    pub stalls: u64,
    /// Disks that were salvaged and compared.
    pub salvages: u64,
    /// Repairs that logs have written.
    pub repairs: u64,
    /// Lanes that stopped because their disk failed or their log did not open.
    pub disk_stops: u64,
    /// Times that a log has dropped its oldest entries.
    pub drops: u64,
    /// Writes with rewritten entries.
    pub rewrites: u64,
    /// Times that a log was replaced by the beginning of its leader's.
    pub restarts: u64,
    /// Reads of a log's disk.
    pub reads_back: u64,
    /// Heartbeats for all resting shards of a lane, and their answers.
    pub lane_heartbeats: u64,
    /// Sent datagrams.
    pub datagrams: u64,
    /// Fragments that were retransmitted.
    pub repaired: u64,
    /// Bytes of frames that links kept in the log's memory.
    pub held_bytes: u64,
    /// Held bytes that links copied when the log released their memory.
    pub spilled_bytes: u64,
    /// Sessions that were established again.
    pub sessions: u64,
    /// Entries of engines that were replayed.
    pub replayed: u64,
    /// Dead entries of engines.
    pub dead: u64,
    /// Closed epochs of engines.
    pub epochs: u64,
    /// Engine threads that died.
    pub deaths: u64,
    /// Epochs that were cut after the death of an engine thread.
    pub cuts: u64,
    /// Checkpoints that an engine has saved, and those that a node has fetched.
    pub checkpoints: u64,
    /// Marks of engines.
    pub marks: u64,
    /// Checkpoints that a node has fetched.
    pub fetched: u64,
    /// Times that a node has passed the lead to the engine of another node.
    pub passes: u64,
    /// Reads that a takeover has confirmed.
    pub confirmed: u64,
    /// Bundles of several transactions that a takeover has sent.
    pub bundles: u64,
    /// Complete states of stores.
    pub states: u64,
    /// States whose writer crashed before their last part.
    pub abandoned_states: u64,
    /// States that another process has finished.
    pub finished_states: u64,
    /// Parts of states that a leader has rejected, because several copies stored at once.
    pub contested_parts: u64,
    /// Deletions that a full log has accepted.
    pub shrinks: u64,
    /// Clusters with writers that were restored from a backup.
    pub restores: u64,
    /// Writers that have opened.
    pub opened_writers: u64,
    /// Writers that have learnt of their replacement.
    pub replaced_writers: u64,
    /// Writers that have crashed with records in doubt.
    pub writer_crashes: u64,
    /// Records that were acknowledged to writers.
    pub numbered_records: u64,
}
