//! The simulator: whole clusters of production lanes in one thread, with injected faults, reproducible from a seed.
//!
//! - [`plan`] draws the parameters of a run from its seed. `profiles` says how features combine, `age` makes clusters
//!   old, and `coverage` counts the combinations.
//! - `simulator` runs the nodes in virtual time, and `phases` is the course of a run.
//! - `net`, `datagrams`, `disk`, `clock` and `client_transport` replace the machine of a lane, and `faults` breaks
//!   them.
//! - `rot` flips bits on all disks, `sectors` destroys whole sectors, and both check the repair. `strikes` aims
//!   the damage.
//! - `quiet` keeps a shard from being released, so that logs rewrite its entries.
//! - `clients` and `engine` create the load, and `producer` runs the production client.
//! - `takeover` runs the production takeover, with an engine beside every node. [`measure_rack`] times it.
//! - `stores` runs the production copies of key-value stores, beside a reserved shard.
//! - `writers` runs production writers that compete for a shard.
//! - `members` and `founding` are an operator who makes mistakes.
//! - `charters` gives the nodes unequal files, and shards of all purposes.
//! - `consent` moves directories and accepts possible losses, and `losses` takes committed entries from all nodes.
//! - `lifelines` signals the end of a process, and `failover` checks how fast a lost leader is replaced.
//! - `link_drill` checks how fast a datagram link recovers, and `disk_drill` aims hangs and crashes.
//! - `journal_drill` demands elections on disks that are slow to write a vote.
//! - `oracle`, `history` and `proofs` check the results.
//! - [`shrink`] looks for a shorter run with the same failure.
//!
//! *A seed always gives the same run, bit for bit, on any machine.* The only sources of randomness and time are the
//! seed and the virtual clock. There are no threads and no maps with a varying order. [`Run::hash`] identifies the
//! course of a run.

pub mod explore;
pub mod fuzz;
pub mod plan;
pub mod recovery_model;
pub mod shrink;

mod age;
mod bandwidth;
mod charters;
mod checkpoints;
mod client_transport;
mod clients;
mod clock;
mod committed;
mod consent;
mod counts;
mod coverage;
mod datagrams;
mod disk;
mod disk_drill;
mod engine;
mod environment;
mod failover;
mod faults;
mod founding;
mod founding_drill;
mod growth_drill;
mod heartbeats;
mod history;
mod host;
mod journal;
mod journal_drill;
mod level;
mod lifelines;
mod link_drill;
mod losses;
mod members;
mod model;
mod net;
mod observer;
mod oracle;
mod path_history;
mod phases;
mod plan_parts;
mod producer;
mod profiles;
mod progress_drill;
mod proofs;
mod quiet;
mod restore;
mod rot;
mod salvage;
mod sectors;
mod simulator;
mod stores;
mod strikes;
mod takeover;
mod trace;
mod writers;

#[cfg(test)]
mod pace_tests;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::rc::Rc;

pub use self::bandwidth::BandwidthPlan;
pub use self::counts::RunCounts;
pub use self::coverage::Coverage;
use self::environment::SharedEnvironment;
pub use self::plan::{Bounds, Plan};
use self::simulator::Simulator;
pub use self::stores::StoresPlan;
use self::takeover::LaneSimulators;
pub use self::takeover::{RackFigures, measure_rack};
pub use self::writers::WritersPlan;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Run {
    /// The seed of the run.
    pub seed: u64,
    /// The first violated invariant, if any.
    pub violation: Option<String>,
    /// Counts of events in the run.
    pub counts: RunCounts,
    /// The features of the run, and its rare branches of recovery.
    pub coverage: Coverage,
    /// The simulated time in nanoseconds.
    pub simulated_ns: u64,
    /// A hash over all events of the run.
    pub hash: u64,
    /// The last events of each node, and its state at the end. Empty unless the run failed.
    pub trace: Vec<String>,
    /// The requests and replies of clients as JSON lines. Empty unless requested.
    pub history: Vec<String>,
}

/// The output of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunOptions {
    /// Whether to print every event as it happens.
    pub verbose: bool,
    /// Whether to collect [`Run::history`].
    pub history: bool,
}

thread_local! {
    /// The current run, for a panic hook.
    static CURRENT: RefCell<Option<(u64, SharedEnvironment)>> = const { RefCell::new(None) };
}

/// Runs one seed.
pub fn run(seed: u64, bounds: &Bounds, options: RunOptions) -> Run {
    let mut simulator = Simulator::new(Plan::draw(seed, bounds), options.verbose);
    CURRENT.set(Some((seed, Rc::clone(&simulator.env))));
    simulator.run();
    let mut run = report(seed, &simulator, options);
    let plan = Rc::clone(&simulator.plan);
    drop(simulator);
    if run.violation.is_none() && plan.has_lanes() {
        let mut all = LaneSimulators::new(seed, options.verbose);
        CURRENT.set(Some((seed, Rc::clone(&all.lanes[0].env))));
        all.run();
        all.lanes.iter().for_each(|lane| run.add(lane));
    }
    if run.violation.is_none() && plan.has_charters() {
        let mut further = charters::CharterRun::new(seed, options.verbose);
        CURRENT.set(Some((seed, Rc::clone(&further.simulator.env))));
        further.run();
        run.add(&further.simulator);
    }
    if run.violation.is_none() && plan.has_losses() {
        let mut further = losses::LossRun::new(seed, options.verbose);
        CURRENT.set(Some((seed, Rc::clone(&further.simulator.env))));
        further.run();
        run.add(&further.simulator);
        let counts = further.simulator.env.borrow().oracle.counts;
        run.counts.copies += counts.copies;
        run.counts.consents += counts.consents;
        run.counts.accepted_entries += counts.accepted_entries;
    }
    if run.violation.is_none() && plan.has_backups() {
        let mut further = takeover::BackupRun::new(seed, options.verbose);
        CURRENT.set(Some((seed, Rc::clone(&further.simulator.env))));
        further.run();
        run.add(&further.simulator);
        run.counts.restores += further.simulator.env.borrow().oracle.counts.restores;
    }
    CURRENT.set(None);
    run
}

impl Run {
    /// Adds the result of a further run of the same seed.
    fn add(&mut self, simulator: &Simulator) {
        let further = report(self.seed, simulator, RunOptions::default());
        self.hash ^= further.hash;
        self.violation = self.violation.take().or(further.violation);
        self.trace.extend(further.trace);
    }
}

fn report(seed: u64, simulator: &Simulator, options: RunOptions) -> Run {
    let violation = simulator.env.borrow().oracle.violation.clone();
    let states = if violation.is_some() { simulator.describe_nodes() } else { Vec::new() };
    let env = simulator.env.borrow();
    Run {
        seed,
        counts: env.oracle.counts,
        coverage: Coverage::of_run(&env.plan, env.oracle.branches),
        simulated_ns: env.now_ns,
        hash: env.hash(),
        trace: if violation.is_some() { [env.trace.lines(), states].concat() } else { Vec::new() },
        history: if options.history { history::json_lines(&env.oracle) } else { Vec::new() },
        violation,
    }
}

/// The seed and the trace of this thread's current run, for a panic hook.
pub fn current_run() -> Option<(u64, Vec<String>)> {
    CURRENT.with_borrow(|current| {
        let (seed, env) = current.as_ref()?;
        // The panicking code may hold the borrow.
        let lines = env.try_borrow().map_or_else(|_| Vec::new(), |env| env.trace.lines());
        Some((*seed, lines))
    })
}
