//! The parameters of a run, all drawn from its seed before it starts: sizes, timeouts, load and fault rates.

use super::age::ClusterAge;
use super::net::node_id;
pub use super::plan_parts::{DatagramPlan, DiskPlan, LoadPlan, NetPlan};
use super::profiles::{ClusterSize, RunProfile};
use crate::log::Reclaim;
use crate::types::random::Random;
use crate::types::{LaneId, Members};
use crate::wire::seal::DATAGRAM_OVERHEAD_BYTES;

/// A microsecond of simulated time, in nanoseconds.
pub const US: u64 = 1_000;
/// A millisecond of simulated time, in nanoseconds.
pub const MS: u64 = 1_000_000;
/// A second of simulated time, in nanoseconds.
pub const SECOND: u64 = 1_000_000_000;

/// The kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Fault {
    /// The nodes split into two groups without a connection.
    Partition,
    /// One node can neither send nor receive.
    Isolate,
    /// One node can only send or only receive.
    OneWay,
    /// Random directed links fail.
    Partial,
    /// All links work again.
    Heal,
    /// Links from one node delay their frames for a while.
    SlowLink,
    /// A process is killed. Writes in flight may or may not reach the disk.
    Kill,
    /// One node loses power.
    PowerLoss,
    /// All nodes lose power at once.
    Blackout,
    /// A process is suspended for up to eight election timeouts.
    Pause,
    /// A process is slow for a while.
    Slow,
    /// A clock jumps forward.
    ClockJump,
    /// A disk completes nothing for a while.
    HungDisk,
    /// A disk is a hundred times slower for a while.
    SlowDisk,
    /// A write or read fails.
    DiskError,
    /// The disk has no room for the next segment.
    NoSpace,
    /// A bit of an old write flips, in a minority of the replicas.
    BitRot,
    /// An old write turns out to be in the wrong place, in a minority of the replicas.
    MisdirectedWrite,
    /// An operator transfers leadership.
    Transfer,
    /// An operator drains a node.
    Drain,
    /// Clients lose their connections.
    Disconnect,
    /// The data directories of a minority are replaced by older copies.
    Rollback,
}

/// All kinds of faults. A plan draws those of a run.
pub const FAULTS: [Fault; 22] = [
    Fault::Partition,
    Fault::Isolate,
    Fault::OneWay,
    Fault::Partial,
    Fault::Heal,
    Fault::SlowLink,
    Fault::Kill,
    Fault::PowerLoss,
    Fault::Blackout,
    Fault::Pause,
    Fault::Slow,
    Fault::ClockJump,
    Fault::HungDisk,
    Fault::SlowDisk,
    Fault::DiskError,
    Fault::NoSpace,
    Fault::BitRot,
    Fault::MisdirectedWrite,
    Fault::Transfer,
    Fault::Drain,
    Fault::Disconnect,
    Fault::Rollback,
];

/// Restrictions of a run besides its seed. [`super::shrink`] narrows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    /// Faults end at this time at the latest.
    pub horizon_ns: Option<u64>,
    /// A bit mask of disabled faults, by [`Fault`].
    pub disabled_faults: u32,
    /// The maximum number of clients.
    pub clients_max: Option<usize>,
    /// Whether the network is perfect except for injected faults.
    pub calm_network: bool,
    /// The links that work, with bit `from * nodes + to`. The others are cut early on. No other fault happens.
    pub graph: Option<u64>,
    /// The number of nodes, instead of the drawn one.
    pub nodes: Option<usize>,
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed of the run.
    pub seed: u64,
    /// The number of nodes.
    pub nodes: usize,
    /// The number of shards.
    pub shards: u32,
    /// The election timeout of the cluster.
    pub election_ns: u64,
    /// The heartbeat interval of the cluster.
    pub heartbeat_ns: u64,
    /// The time at which faults end, counted from the end of a drill.
    pub horizon_ns: u64,
    /// The start time of each node.
    pub start_ns: Vec<u64>,
    /// The duration of a turn.
    pub turn_ns: u64,
    /// The clock drift of each node, in parts per million.
    pub drift_ppm: Vec<i64>,
    /// Parameters of the network.
    pub net: NetPlan,
    /// Parameters of the disks.
    pub disk: DiskPlan,
    /// Parameters of the clients.
    pub load: LoadPlan,
    /// Whether the threads of a transaction engine submit too.
    pub engine: bool,
    /// A node whose configuration lacks one of the members.
    pub misconfigured: Option<usize>,
    /// Whether an operator changes the members.
    pub changes_members: bool,
    /// Whether all disks get damage, which must be repaired.
    pub rots: bool,
    /// Whether these disks lose whole sectors.
    pub loses_sectors: bool,
    /// A bit mask of the faults that happen, by [`Fault`].
    pub faults: u32,
    /// The mean time between two faults.
    pub fault_gap_ns: u64,
    /// The share of new leaders that are attacked at once, in parts per million.
    pub leader_fault_ppm: u32,
    /// The share of new leaders that are isolated after a few frames, in parts per million.
    pub leader_isolation_ppm: u32,
    /// The links that work, as in [`Bounds::graph`].
    pub graph: Option<u64>,
    /// The silence after which followers suspect their leader, if the election timeout does not decide.
    pub suspect_after_ns: Option<u64>,
    /// Whether the run begins with a drill of failover.
    pub has_failover_drill: bool,
    /// Whether the run begins with a drill of the datagram link.
    pub has_link_drill: bool,
    /// The key-value stores, if the run has any.
    pub stores: Option<super::StoresPlan>,
    /// The rates and queues of the links, if they are narrow.
    pub bandwidth: Option<super::BandwidthPlan>,
    /// The writers, if the run has any.
    pub writers: Option<super::WritersPlan>,
    /// The longest write of a journal, if the run begins with the drill of slow journals.
    pub(super) slow_journal_ns: Option<u64>,
    pub(super) profile: RunProfile,
    /// The simulated lane, and the number of lanes of a node.
    pub(super) lane: LaneId,
    pub(super) lanes: u16,
    /// The number of first nodes that vote in the new cluster. The other nodes are learners.
    pub(super) voters: usize,
    /// Whether the disks that rot have flipped bits in their batches.
    pub(super) flips_bits: bool,
    pub(super) age: ClusterAge,
    /// Whether an operator changes charters. No node then loses its journal.
    pub(super) is_charter_run: bool,
    /// Whether this is the further run in which nodes lose committed entries.
    pub(super) is_loss_run: bool,
    /// Whether the run measures times in a rack.
    pub(super) is_rack: bool,
}

impl Plan {
    /// Draws the parameters of a run from `seed`, within `bounds`.
    pub fn draw(seed: u64, bounds: &Bounds) -> Plan {
        let random = &mut Random::new(seed ^ 0x706c_616e);
        let ClusterSize { voters, learners } = ClusterSize::draw(seed, *random.pick(&[3, 3, 3, 5, 5, 7]), bounds);
        let nodes = voters + learners;
        let election_ns = random.between(100, 400) * MS;
        let heartbeat_ns = election_ns / random.between(3, 8);
        let horizon_ns = random.between(40, 140) * election_ns;
        let together = random.chance(500_000);
        let start = |random: &mut Random| {
            if together { random.below(5 * MS) } else { random.below(10 * election_ns) }
        };
        let start_ns = (0..nodes).map(|_| start(random)).collect();
        let drifts = random.chance(700_000);
        let drift = |random: &mut Random| if drifts { random.below(1001) as i64 - 500 } else { 0 };
        let drift_ppm = (0..nodes).map(|_| drift(random)).collect();
        let mut plan = Plan {
            seed,
            nodes,
            shards: *random.pick(&[1, 1, 2, 3, 5]),
            election_ns,
            heartbeat_ns,
            horizon_ns,
            start_ns,
            turn_ns: random.between(1, 20) * US,
            drift_ppm,
            net: NetPlan::draw(random, election_ns),
            disk: DiskPlan::draw(random, voters),
            load: LoadPlan::draw(random, election_ns),
            engine: false,
            misconfigured: None,
            changes_members: false,
            rots: false,
            loses_sectors: false,
            faults: draw_faults(random),
            fault_gap_ns: random.between(1, 12) * election_ns / 2,
            leader_fault_ppm: if random.chance(250_000) { random.between(100_000, 700_000) as u32 } else { 0 },
            leader_isolation_ppm: 0,
            graph: bounds.graph,
            suspect_after_ns: None,
            has_failover_drill: false,
            has_link_drill: false,
            stores: None,
            bandwidth: None,
            writers: None,
            slow_journal_ns: None,
            profile: RunProfile::draw(seed, bounds),
            lane: LaneId(0),
            lanes: 1,
            voters,
            flips_bits: false,
            age: ClusterAge::draw(seed),
            is_charter_run: false,
            is_loss_run: false,
            is_rack: false,
        };
        if random.chance(125_000) {
            plan.isolate_new_leaders(random, bounds);
        }
        plan.draw_further_parts(bounds)
    }

    /// Returns a plan with short logs, on which a further run builds.
    pub(super) fn small(seed: u64, bounds: &Bounds) -> Plan {
        let mut plan = Plan {
            misconfigured: None,
            leader_fault_ppm: 0,
            leader_isolation_ppm: 0,
            bandwidth: None,
            slow_journal_ns: None,
            age: Default::default(),
            ..Plan::draw(seed, bounds)
        };
        plan.net.datagrams = None;
        plan.disk.spike_ppm = 0;
        plan.disk.block_bytes = 512;
        plan.disk.segment_bytes = 128 << 10;
        plan.disk.segments_max = Some(5);
        plan.disk.reclaim = Reclaim::Saved;
        plan
    }

    /// Draws the parts that have their own sequences of random numbers.
    fn draw_further_parts(self, bounds: &Bounds) -> Plan {
        let (seed, mut plan) = (self.seed, self);
        plan.draw_datagrams();
        plan.engine = bounds.graph.is_none() && Random::new(seed ^ 0x656e_6769).chance(300_000);
        let random = &mut Random::new(seed ^ 0x666f_7267);
        if random.chance(300_000) {
            plan.disk.evict_ppm = *random.pick(&[1_000, 10_000, 100_000]);
        }
        let random = &mut Random::new(seed ^ 0x756e_6571);
        if plan.aims_at_damage() && random.chance(700_000) {
            // A lost replica soon stops all recoveries of its run.
            plan.disk.corrupted_max = 0;
        }
        if plan.disk.corrupted_max > 0 && bounds.graph.is_none() && random.chance(150_000) {
            plan.misconfigured = Some(random.below(plan.voters as u64) as usize);
        }
        plan.draw_laps();
        plan.draw_idle_shards();
        plan.draw_sealing();
        plan.draw_changes(bounds);
        plan.draw_rot(bounds);
        plan.draw_small_segments();
        plan.draw_failover(bounds);
        plan.draw_quiet_shard();
        plan.draw_stores(bounds);
        plan.draw_bandwidth(bounds);
        plan.draw_writers(bounds);
        plan.draw_journal_drill(bounds);
        plan.apply_bounds(bounds);
        plan
    }

    /// Gives some runs a network of datagrams.
    fn draw_datagrams(&mut self) {
        let random = &mut Random::new(self.seed ^ 0x6461_7461);
        if random.chance(400_000) {
            let datagrams = DatagramPlan::draw(random, self.election_ns, self.load.large_ppm > 0);
            if datagrams.reliable {
                let net = &mut self.net;
                (net.loss_ppm_max, net.duplicate_ppm, net.straggle_ppm, net.corrupt_ppm) = (0, 0, 0, 0);
                net.ordered = true;
            }
            self.net.datagrams = Some(datagrams);
        }
    }

    /// Gives most runs small logs that overwrite their oldest entries.
    fn draw_laps(&mut self) {
        let random = &mut Random::new(self.seed ^ 0x6c61_7073);
        let is_drawn = random.chance(300_000);
        if is_drawn || Random::new(self.seed ^ 0x7772_6170).chance(600_000) {
            self.disk.segments_max = Some(random.between(3, 6));
            self.disk.reclaim =
                if is_drawn { *random.pick(&[Reclaim::Saved, Reclaim::Oldest]) } else { Reclaim::Saved };
            // Long records, so that the logs lap within a run. A log without releases fills up, and superseded entries
            // may then take at most the part that leaders leave to followers.
            let longest = if self.disk.reclaim == Reclaim::Saved { 100_000 } else { 400_000 };
            self.load.bytes_max = random.between(50_000, longest);
            if random.chance(500_000) {
                self.load.busy_shard_ppm = random.between(900_000, 995_000) as u32;
            }
            // A follower could lack more than a link with short datagrams carries within the time for liveness.
            if let Some(datagrams) = &mut self.net.datagrams {
                datagrams.lengthen(random);
            }
        }
    }

    /// Seals the datagrams of some runs. They are then longer.
    fn draw_sealing(&mut self) {
        let is_sealed = Random::new(self.seed ^ 0x7365_616c).chance(400_000);
        if let Some(datagrams) = self.net.datagrams.as_mut().filter(|plan| is_sealed && !plan.reliable) {
            datagrams.sealed = true;
            datagrams.bytes_max += DATAGRAM_OVERHEAD_BYTES;
            datagrams.path_bytes += DATAGRAM_OVERHEAD_BYTES;
        }
    }

    /// Lets an operator change the members in some runs. Progress then needs every replica, because any few may vote.
    fn draw_changes(&mut self, bounds: &Bounds) {
        let may_change = self.graph.is_none() && bounds.disabled_faults != u32::MAX;
        let runs_ppm = if self.mixes() { 500_000 } else { 250_000 };
        if may_change && Random::new(self.seed ^ 0x6d65_6d62).chance(runs_ppm) {
            self.changes_members = true;
            self.spare_replicas();
            if self.disk.segments_max.is_some() {
                // A commit may wait for a single node, which fills the log like missing releases: see `draw_laps`.
                self.load.bytes_max = self.load.bytes_max.min(100_000);
            }
        }
    }

    /// Damages all disks in some runs. Progress then needs every replica, because any may have the only whole copy. A
    /// node without peers does not start with such damage.
    fn draw_rot(&mut self, bounds: &Bounds) {
        let random = &mut Random::new(self.seed ^ 0x0072_6f74);
        let is_allowed = self.graph.is_none() && bounds.disabled_faults & (1 << Fault::BitRot as u8) == 0;
        let can_progress = !self.changes_members && self.voters == self.nodes && self.voters > 2;
        let is_drawn = random.chance(300_000) || self.aims_at_damage();
        if is_allowed && is_drawn && self.nodes > 1 && (can_progress || self.mixes()) {
            self.rots = true;
            self.spare_replicas();
            self.disk.evict_ppm = *random.pick(&[0, 1_000, 10_000, 100_000]);
            self.loses_sectors = random.chance(700_000) || self.aims_at_damage();
            self.flips_bits = !self.loses_sectors || self.mixes() && random.chance(200_000);
        }
    }

    /// Lets no replica get lost, if the run is to promise progress.
    pub(super) fn spare_replicas(&mut self) {
        if !self.mixes() {
            self.misconfigured = None;
            self.disk.corrupted_max = 0;
        }
    }

    /// Whether logs fill up unless clients release entries.
    pub fn needs_releases(&self) -> bool {
        !self.engine && self.disk.segments_max.is_some() && self.disk.reclaim == Reclaim::Saved
    }

    /// Whether logs fill up unless the engine saves checkpoints.
    pub fn needs_checkpoints(&self) -> bool {
        self.engine && self.disk.segments_max.is_some() && self.disk.reclaim == Reclaim::Saved
    }

    /// The time that a lossy link of datagrams needs to agree on new keys, and to carry a whole log of limited size: at
    /// half of the rate at which a window passes in the maximum delay. 0 for other links and logs.
    pub fn backlog_ns(&self) -> u64 {
        let Some(datagrams) = &self.net.datagrams else { return 0 };
        // Keys are requested after half a second of silence. A handshake or the first datagram may get lost.
        let keys_ns = if datagrams.sealed { 3_000 * MS } else { 0 };
        let window_bytes = (datagrams.window * datagrams.path_bytes) as u64;
        let log_bytes = self.disk.segments_max.map_or(0, |segments| segments * self.disk.segment_bytes);
        keys_ns + 2 * log_bytes * self.net.delay_max_ns / window_bytes
    }

    /// The members that a node's configuration names.
    pub fn members_of(&self, node: usize) -> impl Iterator<Item = usize> + use<> {
        let missing = (self.misconfigured == Some(node)).then(|| (node + 1) % self.voters);
        (0..self.nodes).filter(move |&member| Some(member) != missing)
    }

    /// The members with which a node takes the cluster to begin.
    pub(super) fn first_members(&self, node: usize) -> Members {
        let (voters, learners): (Vec<usize>, Vec<usize>) = self.members_of(node).partition(|it| *it < self.voters);
        let learners = learners.into_iter().map(node_id).collect();
        Members { learners, ..Members::of_voters(voters.into_iter().map(node_id)) }
    }

    /// Isolates one leader after the other, each with entries that few nodes have. This is figure 8 of the Raft paper,
    /// which random faults almost never produce.
    fn isolate_new_leaders(&mut self, random: &mut Random, bounds: &Bounds) {
        const KEPT: [Fault; 5] = [Fault::Kill, Fault::PowerLoss, Fault::Pause, Fault::Transfer, Fault::Disconnect];
        self.leader_isolation_ppm = random.between(500_000, 1_000_000) as u32;
        self.leader_fault_ppm = 0;
        self.shards = 1;
        // With few nodes an isolated one is soon needed again.
        if bounds.nodes.is_none() && self.nodes > 5 {
            self.nodes = 5;
            self.voters = self.voters.min(5);
            self.start_ns.truncate(5);
            self.drift_ppm.truncate(5);
            self.disk.corrupted_max = self.disk.corrupted_max.min(2);
        }
        self.load.think_ns *= 4;
        // Other network faults could connect the isolated nodes.
        self.faults &= KEPT.iter().fold(0, |all, &fault| all | 1 << fault as u8);
    }

    fn apply_bounds(&mut self, bounds: &Bounds) {
        self.faults &= !bounds.disabled_faults;
        self.horizon_ns = bounds.horizon_ns.map_or(self.horizon_ns, |most| most.min(self.horizon_ns));
        self.load.clients = bounds.clients_max.map_or(self.load.clients, |most| self.load.clients.min(most));
        if bounds.calm_network || bounds.graph.is_some() {
            let net = &mut self.net;
            (net.loss_ppm_max, net.duplicate_ppm, net.straggle_ppm, net.corrupt_ppm) = (0, 0, 0, 0);
            net.delay_max_ns = net.delay_max_ns.min(self.election_ns / 20).max(net.delay_min_ns);
        }
        if bounds.graph.is_some() {
            self.faults = 0;
            self.leader_fault_ppm = 0;
            self.leader_isolation_ppm = 0;
        }
    }

    /// Whether this fault happens in the run.
    pub fn has(&self, fault: Fault) -> bool {
        self.faults & (1 << fault as u8) != 0
    }
}

/// Draws a few kinds of faults for each run, so that combinations that are rare overall are common in some runs.
fn draw_faults(random: &mut Random) -> u32 {
    let all = (1_u32 << FAULTS.len()) - 1;
    match random.below(10) {
        0 => 1 << Fault::Heal as u8,
        1..=3 => all,
        _ => (random.draw() as u32 | random.draw() as u32) & all | 1 << Fault::Heal as u8,
    }
}

/// All 64 sets of working links between three nodes, for [`Bounds::graph`].
pub fn graphs_of_three() -> impl Iterator<Item = u64> {
    let links = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];
    let place = |(from, to): (usize, usize)| 1_u64 << (from * 3 + to);
    (0..64_u64).map(move |graph| {
        let set = links.iter().enumerate().filter(|(bit, _)| graph >> bit & 1 == 1);
        set.map(|(_, &link)| place(link)).sum()
    })
}
