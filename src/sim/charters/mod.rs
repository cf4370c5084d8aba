//! A further run in which the nodes have unequal files, and shards of all purposes share one small log.
//!
//! An operator slips in one file at a time, changes all files, and changes charters by command. Nodes lose their
//! journals. The run notes which shards may thus drop their oldest records, without a look at any charter. The oracle
//! checks each drop against that. A node has an engine or writers, never both, so half of the runs have an engine.

mod files;
mod journals;
mod users;

pub(super) use self::files::NodeFile;
use self::users::{MACHINE, PARTITION, SHARDS};
use super::environment::{ClientInput, SimEvent};
use super::plan::{Bounds, Fault, Plan};
use super::simulator::Simulator;
use crate::log::Reclaim;
use crate::types::random::Random;
use crate::types::{Index, ShardId};
use crate::wire::client::{CharterChange, Outcome, Reply, Request, decode_replies};

/// The share of seeds with such a run, in parts per million.
const RUNS_PPM: u32 = 60_000;

/// Election timeouts without faults after which all nodes have heard of all files.
const AGREEMENT_TIMEOUTS: u64 = 20;

const FAULTS: [Fault; 8] = [
    Fault::Partition,
    Fault::Isolate,
    Fault::OneWay,
    Fault::Heal,
    Fault::SlowDisk,
    Fault::Kill,
    Fault::PowerLoss,
    Fault::Blackout,
];

pub(super) struct CharterRun {
    pub(super) simulator: Simulator,
    random: Random,
    /// The content of all files but one.
    agreed: NodeFile,
    has_takeover: bool,
    /// Whether the last command for each shard has asked to keep its records.
    is_pinned: [bool; SHARDS as usize],
    last_request: u64,
    /// The answer to that request.
    outcome: Option<Outcome>,
}

impl Plan {
    /// Whether the run is followed by a run in which an operator changes files and charters.
    pub fn has_charters(&self) -> bool {
        self.graph.is_none() && Random::new(self.seed ^ 0x6368_6172).chance(RUNS_PPM)
    }

    /// Returns the plan of that run. It has no load and no faults of its own.
    fn of_charters(seed: u64, random: &mut Random) -> Plan {
        let nodes = Some(*random.pick(&[3, 3, 5]));
        let bounds = Bounds { nodes, calm_network: true, disabled_faults: u32::MAX, ..Bounds::default() };
        let mut plan = Plan::small(seed, &bounds);
        plan.is_charter_run = true;
        plan.shards = SHARDS;
        plan.writers = None;
        plan.engine = random.chance(500_000);
        plan.disk.segments_max = Some(6);
        plan
    }
}

impl CharterRun {
    pub(super) fn new(seed: u64, is_verbose: bool) -> CharterRun {
        let mut random = Random::new(seed ^ 0x6669_6c65);
        let mut simulator = Simulator::new(Plan::of_charters(seed, &mut random), is_verbose);
        let reclaim = *random.pick(&[Reclaim::Saved, Reclaim::Oldest]);
        let agreed = NodeFile { reclaim, first_reserved: Some(PARTITION) };
        simulator.files.fill(agreed);
        simulator.files[0].reclaim = *random.pick(&[Reclaim::Saved, Reclaim::Oldest]);
        let has_takeover = random.chance(500_000);
        CharterRun {
            simulator,
            random,
            agreed,
            has_takeover,
            is_pinned: Default::default(),
            last_request: 0,
            outcome: None,
        }
    }

    /// Runs all steps. The oracle holds the first violation.
    pub(super) fn run(&mut self) {
        self.expect_files_in_force();
        self.await_agreement();
        self.declare_purposes();
        // The first charter follows a file with "saved". A later agreement on "oldest" would count as a change.
        self.correct_files();
        self.await_agreement();
        for _ in 0..self.random.between(6, 16) {
            match self.random.below(9) {
                0..=2 => self.slip(),
                3 => self.change_all_files(),
                4..=5 => self.command(),
                6 => self.lose_journals(),
                _ => {}
            }
            for _ in 0..self.random.below(3) {
                let node = self.any_node();
                self.simulator.inject_fault(*self.random.pick(&FAULTS), node);
            }
            self.work();
            if self.simulator.env.borrow().oracle.violation.is_some() {
                return;
            }
        }
        self.correct_files();
        self.await_agreement();
        self.check_no_loss("at the end of the run");
        self.check_service();
    }

    /// Gives one node a file with the other rule, or without Kafka.
    fn slip(&mut self) {
        self.correct_files();
        let without_kafka = NodeFile { first_reserved: None, ..self.agreed };
        let file = *self.random.pick(&[self.agreed.with_other_rule(), without_kafka, without_kafka.with_other_rule()]);
        let node = self.any_node();
        self.restart_with(node, file);
    }

    fn correct_files(&mut self) {
        (0..self.simulator.plan.nodes).for_each(|node| self.restart_with(node, self.agreed));
    }

    fn restart_with(&mut self, node: usize, file: NodeFile) {
        if core::mem::replace(&mut self.simulator.files[node], file) != file {
            self.simulator.kill_without_restart(node);
            self.simulator.start(node);
        }
    }

    /// Changes the rule in one file after the other. Only the last file may let records go.
    fn change_all_files(&mut self) {
        self.correct_files();
        self.agreed = self.agreed.with_other_rule();
        for node in 1..self.simulator.plan.nodes {
            self.restart_with(node, self.agreed);
        }
        self.work();
        if self.agreed.reclaim == Reclaim::Oldest {
            self.expect_files_in_force();
        }
        self.correct_files();
        self.await_agreement();
        self.expect_files_in_force();
    }

    fn expect_files_in_force(&mut self) {
        for shard in 0..MACHINE.0 {
            self.expect(
                ShardId(shard),
                if self.is_pinned[shard as usize] { Reclaim::Saved } else { self.agreed.reclaim },
            );
        }
    }

    /// Tells the oracle the rule for the records that a shard gets from now on.
    fn expect(&mut self, shard: ShardId, rule: Reclaim) {
        let oracle = &mut self.simulator.env.borrow_mut().oracle;
        let committed = oracle.committed_index(shard);
        let released = &mut oracle.released[shard.0 as usize];
        *released = if rule == Reclaim::Oldest { Index(u64::MAX) } else { committed.min(*released) };
    }

    fn command(&mut self) {
        let shard = ShardId(self.random.below(MACHINE.0.into()) as u32);
        let drops = self.random.chance(300_000);
        self.is_pinned[shard.0 as usize] = !drops;
        if drops {
            self.expect(shard, Reclaim::Oldest);
            // The operator awaits no answer, so this version may stay on a deposed leader.
            self.send(shard, |request| Request::Charter { request, shard, change: CharterChange::DropOldest });
        } else {
            self.insist(shard, |request| Request::Charter { request, shard, change: CharterChange::Keep });
            self.expect(shard, Reclaim::Saved);
        }
    }

    fn any_node(&mut self) -> usize {
        self.random.below(self.simulator.plan.nodes as u64) as usize
    }

    fn heal(&mut self) {
        self.simulator.heal(&Vec::from_iter(0..self.simulator.plan.nodes));
    }

    fn await_agreement(&mut self) {
        self.heal();
        self.run_for(AGREEMENT_TIMEOUTS * self.simulator.plan.election_ns);
    }

    /// Processes the events of the nodes. The usual clients and engines never begin.
    fn run_for(&mut self, duration_ns: u64) {
        let env = self.simulator.env.clone();
        let until_ns = env.borrow().now_ns + duration_ns;
        while env.borrow().oracle.violation.is_none() {
            let Some(event) = env.borrow_mut().next_event(until_ns) else { return };
            match event {
                SimEvent::ToClient { event: ClientInput::Frame(_, frame), .. } => self.on_replies(&frame),
                SimEvent::ToClient { .. } | SimEvent::Client { .. } | SimEvent::Checkpoint { .. } => {}
                event => self.simulator.handle_event(event),
            }
        }
    }

    fn on_replies(&mut self, frame: &[u8]) {
        for reply in decode_replies(frame).expect("a node sends valid frames") {
            if let Reply::Outcome { request, outcome } = reply
                && request == self.last_request
            {
                self.outcome = Some(outcome);
            }
        }
    }
}
