//! The parts of a plan for the network, the disks and the load.

use std::time::Duration;

use super::plan::{MS, US};
use crate::limits::BATCH_BYTES_MAX;
use crate::log::Reclaim;
use crate::types::random::Random;

/// The network without injected faults. Shares are in parts per million.
#[derive(Clone, Debug)]
pub struct NetPlan {
    /// The maximum loss of a directed link. Each link draws its own.
    pub loss_ppm_max: u32,
    /// The share of frames that arrive twice.
    pub duplicate_ppm: u32,
    /// The share of frames that are delayed by up to ten times the maximum delay, and so overtaken.
    pub straggle_ppm: u32,
    /// The share of frames with a flipped bit.
    pub corrupt_ppm: u32,
    /// The minimum delay.
    pub delay_min_ns: u64,
    /// The maximum delay.
    pub delay_max_ns: u64,
    /// Whether the frames of a link arrive in order, as over TCP.
    pub ordered: bool,
    /// Parameters of datagrams. If set, the faults above happen to datagrams, not to frames.
    pub datagrams: Option<DatagramPlan>,
}

/// A network of datagrams.
#[derive(Clone, Copy, Debug)]
pub struct DatagramPlan {
    /// The longest datagram that a node sends.
    pub bytes_max: usize,
    /// The longest datagram that arrives.
    pub path_bytes: usize,
    /// Datagrams of one peer that a node buffers. More are lost.
    pub window: usize,
    /// A peer that is silent for this long counts as disconnected.
    pub peer_timeout: Duration,
    /// The longest pause between attempts to connect.
    pub redial_max: Duration,
    /// Whether datagrams are neither lost, duplicated nor reordered while a path works.
    pub reliable: bool,
    /// Whether nodes agree on keys and seal their datagrams.
    pub sealed: bool,
}

/// The disks without injected faults.
#[derive(Clone, Debug)]
pub struct DiskPlan {
    /// The logical block size.
    pub block_bytes: usize,
    /// The size of a log's segments.
    pub segment_bytes: u64,
    /// The maximum number of segments of a log that drops entries. `None` if logs drop nothing.
    pub segments_max: Option<u64>,
    /// Which entries such a log drops.
    pub reclaim: Reclaim,
    /// The minimum duration of a write.
    pub write_min_ns: u64,
    /// The maximum duration of a write.
    pub write_max_ns: u64,
    /// The share of operations that take a hundred times as long, in parts per million.
    pub spike_ppm: u32,
    /// The parts per million of a write in flight that survive a crash. Above a million, each crash draws its own.
    pub crash_kept_ppm: u32,
    /// The number of replicas whose disks may be corrupted. Always a minority.
    pub corrupted_max: usize,
    /// The share of turns that first evict all durable entries from memory, in parts per million.
    pub evict_ppm: u32,
}

/// The load of the clients. Shares are in parts per million.
#[derive(Clone, Debug)]
pub struct LoadPlan {
    /// The number of clients.
    pub clients: usize,
    /// The mean time between two requests of one client.
    pub think_ns: u64,
    /// The maximum number of pending requests of one client.
    pub outstanding_max: usize,
    /// The maximum size of a record, except for large ones.
    pub bytes_max: u64,
    /// The share of submits that need several parts.
    pub large_ppm: u32,
    /// The share of requests that all go to shard 0. The other shards are quiet then, and their logs often empty.
    pub busy_shard_ppm: u32,
    /// The bytes that clients submit to the last shard, if nobody releases it.
    pub quiet_bytes: Option<u64>,
    /// The share of requests that read the log.
    pub read_ppm: u32,
    /// The share of linearizable reads.
    pub read_index_ppm: u32,
    /// The share of submits that are answered before a quorum has them.
    pub weak_acks_ppm: u32,
    /// The time after which a client gives up a request.
    pub patience_ns: u64,
}

impl NetPlan {
    pub(super) fn draw(random: &mut Random, election_ns: u64) -> NetPlan {
        let loses = random.chance(500_000);
        let delay_min_ns = random.between(10, 200) * US;
        let delay_max_ns = delay_min_ns + random.skewed(10 * US, election_ns / 8);
        NetPlan {
            loss_ppm_max: if loses { random.skewed(1_000, 300_000) as u32 } else { 0 },
            duplicate_ppm: if random.chance(400_000) { random.skewed(100, 100_000) as u32 } else { 0 },
            straggle_ppm: if random.chance(400_000) { random.skewed(100, 50_000) as u32 } else { 0 },
            corrupt_ppm: if random.chance(150_000) { random.skewed(100, 10_000) as u32 } else { 0 },
            delay_min_ns,
            delay_max_ns,
            ordered: random.chance(400_000),
            datagrams: None,
        }
    }
}

/// Lengths in bytes of the datagrams in runs with long records.
const LONG_DATAGRAMS: [usize; 2] = [4096, 8972];

impl DatagramPlan {
    /// Replaces short datagrams by long ones.
    pub(super) fn lengthen(&mut self, random: &mut Random) {
        if self.bytes_max < LONG_DATAGRAMS[0] {
            let is_narrow = self.path_bytes < self.bytes_max;
            self.bytes_max = *random.pick(&LONG_DATAGRAMS);
            self.path_bytes =
                if is_narrow { random.between(1200, self.bytes_max as u64) as usize } else { self.bytes_max };
        }
    }

    pub(super) fn draw(random: &mut Random, election_ns: u64, large: bool) -> DatagramPlan {
        // Records of megabytes in fragments of half a kilobyte would only cost time.
        let bytes_max = *random.pick(if large { &LONG_DATAGRAMS[..] } else { &[548, 576, 1200, 1472, 4096, 8972] });
        let narrow = random.chance(200_000);
        let narrowest = if bytes_max > 1200 { 1200 } else { 512 };
        DatagramPlan {
            bytes_max,
            path_bytes: if narrow { random.between(narrowest, bytes_max as u64) as usize } else { bytes_max },
            window: *random.pick(&[32, 64, 256, 1024]),
            peer_timeout: Duration::from_nanos(random.between(4, 20) * election_ns),
            redial_max: Duration::from_nanos(election_ns.min(200 * MS)),
            reliable: !narrow && random.chance(250_000),
            sealed: false,
        }
    }
}

impl DiskPlan {
    pub(super) fn draw(random: &mut Random, voters: usize) -> DiskPlan {
        let write_min_ns = random.between(5, 500) * US;
        let minority = (voters as u64 - 1) / 2;
        DiskPlan {
            block_bytes: *random.pick(&[512, 512, 4096]),
            // The smallest size that fits the largest batch. Logs then have many segments, and open quickly.
            segment_bytes: BATCH_BYTES_MAX as u64 * *random.pick(&[1, 1, 1, 2]),
            segments_max: None,
            reclaim: Reclaim::Saved,
            write_min_ns,
            write_max_ns: write_min_ns + random.skewed(1, 20_000) * US,
            spike_ppm: if random.chance(300_000) { random.skewed(100, 20_000) as u32 } else { 0 },
            crash_kept_ppm: *random.pick(&[0, 500_000, 1_000_000, 2_000_000, 2_000_000]),
            corrupted_max: if random.chance(400_000) {
                random.between(1, minority.max(1)).min(minority) as usize
            } else {
                0
            },
            evict_ppm: 0,
        }
    }
}

impl LoadPlan {
    pub(super) fn draw(random: &mut Random, election_ns: u64) -> LoadPlan {
        let clients = random.between(1, 5);
        LoadPlan {
            clients: clients as usize,
            // A few hundred requests per second at most, over all clients.
            think_ns: clients * random.between(10, 60) * MS,
            outstanding_max: random.skewed(1, 16) as usize,
            bytes_max: random.skewed(24, 4_000),
            large_ppm: if random.chance(60_000) { 3_000 } else { 0 },
            busy_shard_ppm: 0,
            quiet_bytes: None,
            read_ppm: random.between(0, 100_000) as u32,
            read_index_ppm: random.between(0, 300_000) as u32,
            weak_acks_ppm: if random.chance(300_000) { 200_000 } else { 0 },
            patience_ns: random.between(2, 20) * election_ns,
        }
    }
}
