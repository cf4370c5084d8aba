//! Runs the simulator. See `plimsoll::sim`.

#![recursion_limit = "256"]

mod fuzz;
mod model;
mod rack;
mod series;
mod watchdog;

use std::fs::File;
use std::io::{BufWriter, Write};
use std::ops::{ControlFlow, Range};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use plimsoll::sim::explore::{self, Exploration};
use plimsoll::sim::{Bounds, Coverage, Plan, Run, RunCounts, RunOptions, run, shrink};
use plimsoll::types::random::mix;
use watchdog::Watchdog;

/// Number of seeds between two lines about the progress of a series.
const PROGRESS_SEEDS: u64 = 5000;

/// Number of seeds from which on a series must have had each pair of features, and each branch of recovery.
const COVERED_SEEDS: u64 = 8000;

/// Runs simulated clusters with injected faults
#[derive(Parser)]
struct Arguments {
    /// Number of seeds from 0 on, or a range of seeds: 2000, 5000..7000
    #[arg(long, value_parser = parse_seeds, default_value = "200")]
    seeds: Range<u64>,
    /// Replays one seed and prints all events; with --fuzz, the seed of the mutations
    #[arg(long)]
    seed: Option<u64>,
    /// Runs new seeds for this number of seconds
    #[arg(long, value_name = "SECONDS")]
    swarm: Option<u64>,
    /// Prints the result as JSON
    #[arg(long)]
    json: bool,
    /// Writes the requests and replies of all clients as JSON lines
    #[arg(long, value_name = "FILE")]
    history: Option<std::path::PathBuf>,
    /// Searches for a shorter run with the same failure; needs --seed
    #[arg(long)]
    shrink: bool,
    /// Restricts the run, as printed by --shrink
    #[arg(long, value_parser = parse_bounds, default_value = "0:0:0:0")]
    bounds: Bounds,
    /// Runs only the seeds whose engines use the takeover
    #[arg(long)]
    takeovers: bool,
    /// Runs only the seeds that also run a takeover on several lanes
    #[arg(long)]
    lanes: bool,
    /// Runs only the seeds that also run an operator who changes files and charters
    #[arg(long)]
    charters: bool,
    /// Runs only the seeds that also lose committed entries, and accept that loss
    #[arg(long)]
    losses: bool,
    /// Runs only the seeds that also restore a backup of an engine's cluster
    #[arg(long)]
    backups: bool,
    /// Runs only the seeds whose takeover packs bundles
    #[arg(long)]
    bundles: bool,
    /// Runs only the seeds whose disks lose sectors
    #[arg(long)]
    sectors: bool,
    /// Runs only the seeds that aim their faults at recovery
    #[arg(long)]
    damage: bool,
    /// Prints how many runs had each pair of features, and each rare branch of recovery
    #[arg(long)]
    coverage: bool,
    /// Runs only the seeds with narrow links
    #[arg(long)]
    narrow: bool,
    /// Runs only the seeds with key-value stores
    #[arg(long)]
    stores: bool,
    /// Runs only the seeds with writers
    #[arg(long)]
    writers: bool,
    /// Runs only the seeds that begin with drills of failover, disks, journals, progress or a link
    #[arg(long)]
    drills: bool,
    /// Continues after a violation
    #[arg(long)]
    keep_going: bool,
    /// With --seed: prints only the violation
    #[arg(long)]
    quiet: bool,
    /// Checks liveness for every set of working links between three nodes
    #[arg(long)]
    graphs: bool,
    /// Measures latency and failover in a rack: 5 us round trips, 15 us writes, 100 Gbit/s; accepts --seed
    #[arg(long)]
    rack: bool,
    /// Explores every course of this number of steps in a small cluster
    #[arg(long, value_name = "STEPS")]
    explore: Option<u32>,
    #[command(flatten)]
    model: model::ModelArguments,
    /// Fuzzes a target of tests/fuzz/targets, such as wire or log, or all of them; corpus: tests/corpus
    #[arg(long, value_name = "TARGET")]
    fuzz: Option<String>,
    /// Duration of --fuzz in seconds
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Number of mutations for --fuzz, instead of a duration; with --seed, each run tries the same inputs
    #[arg(long, value_name = "COUNT", requires = "fuzz", conflicts_with = "seconds")]
    inputs: Option<u64>,
}

fn parse_seeds(word: &str) -> Result<Range<u64>, String> {
    let number = |word: &str| word.parse::<u64>().map_err(|error| format!("{word}: {error}"));
    match word.split_once("..") {
        Some((from, to)) => Ok(number(from)?..number(to)?),
        None => Ok(0..number(word)?),
    }
}

fn parse_bounds(word: &str) -> Result<Bounds, String> {
    shrink::from_word(word).ok_or_else(|| format!("invalid bounds {word}; copy them from the output of --shrink"))
}

/// Sums over all runs.
#[derive(Default)]
struct Totals {
    seeds: u64,
    violations: u64,
    simulated_ns: u64,
    counts: RunCounts,
    coverage: Coverage,
    hash: u64,
}

impl Totals {
    fn add(&mut self, run: &Run) {
        self.seeds += 1;
        self.violations += u64::from(run.violation.is_some());
        self.simulated_ns += run.simulated_ns;
        let (all, one) = (&mut self.counts, &run.counts);
        all.commits += one.commits;
        all.elections += one.elections;
        all.crashes += one.crashes;
        all.faults += one.faults;
        all.acknowledged += one.acknowledged;
        all.lookups += one.lookups;
        all.resubmits += one.resubmits;
        all.index_reads += one.index_reads;
        all.disk_stops += one.disk_stops;
        all.rollbacks += one.rollbacks;
        all.copies += one.copies;
        all.consents += one.consents;
        all.accepted_entries += one.accepted_entries;
        all.flips += one.flips;
        all.lost_ranges += one.lost_ranges;
        all.surveys += one.surveys;
        all.lost_votes += one.lost_votes;
        all.lost_members += one.lost_members;
        all.shared_losses += one.shared_losses;
        all.stalls += one.stalls;
        all.salvages += one.salvages;
        all.repairs += one.repairs;
        all.changes += one.changes;
        all.refused += one.refused;
        all.replacements += one.replacements;
        all.reads_back += one.reads_back;
        all.datagrams += one.datagrams;
        all.repaired += one.repaired;
        all.held_bytes += one.held_bytes;
        all.spilled_bytes += one.spilled_bytes;
        all.sessions += one.sessions;
        all.replayed += one.replayed;
        all.dead += one.dead;
        all.epochs += one.epochs;
        all.deaths += one.deaths;
        all.cuts += one.cuts;
        all.drops += one.drops;
        all.rewrites += one.rewrites;
        all.restarts += one.restarts;
        all.checkpoints += one.checkpoints;
        all.fetched += one.fetched;
        all.marks += one.marks;
        all.passes += one.passes;
        all.confirmed += one.confirmed;
        all.bundles += one.bundles;
        all.states += one.states;
        all.abandoned_states += one.abandoned_states;
        all.finished_states += one.finished_states;
        all.contested_parts += one.contested_parts;
        all.shrinks += one.shrinks;
        all.restores += one.restores;
        all.opened_writers += one.opened_writers;
        all.replaced_writers += one.replaced_writers;
        all.writer_crashes += one.writer_crashes;
        all.numbered_records += one.numbered_records;
        self.coverage.add(&run.coverage);
        self.hash = mix(self.hash ^ run.hash);
    }

    /// Returns a message if too little has happened in the simulated time for the runs to be meaningful.
    fn insufficient_activity(&self) -> Option<String> {
        let seconds = self.simulated_ns / 1_000_000_000;
        let counts = &self.counts;
        let rates = [
            ("datagrams", counts.datagrams, 20 * seconds),
            ("retransmitted fragments", counts.repaired, seconds / 200),
            ("bytes that links held in the log's memory", counts.held_bytes, 100 * seconds),
            ("reconnected sessions", counts.sessions, seconds / 50),
            ("commits", counts.commits, seconds),
            ("elections", counts.elections, seconds / 50),
            ("faults", counts.faults, seconds / 20),
            ("crashes", counts.crashes, seconds / 100),
            ("lookups of the production client", counts.lookups, seconds / 50),
            ("records that the production client sent again", counts.resubmits, seconds / 20),
            ("disk reads", counts.reads_back, seconds),
            ("changes of members", counts.changes, seconds / 50),
            ("refused commands", counts.refused, seconds / 100),
            ("replaced disks", counts.replacements, seconds / 2000),
        ];
        // Three seeds of ten have an engine, and not each of those loses transactions.
        let of_engines = [
            ("replayed entries of engines", counts.replayed, seconds),
            ("dead entries of engines", counts.dead, seconds / 20),
            ("closed epochs", counts.epochs, seconds / 50),
            ("dead threads of engines", counts.deaths, seconds / 50),
            ("epochs cut after a thread's death", counts.cuts, seconds / 200),
            ("leads passed between engines", counts.passes, seconds / 500),
            ("confirmed reads of engines", counts.confirmed, seconds / 50),
            ("bundles of several transactions", counts.bundles, seconds / 20),
        ];
        // Seven seeds of ten have short logs, and few of those have an engine that must save checkpoints.
        let of_short_logs = [
            ("logs that dropped entries", counts.drops, seconds / 10),
            ("writes with rewritten entries", counts.rewrites, seconds / 20),
            ("logs that began again at their leader's base", counts.restarts, seconds / 500),
            ("saved checkpoints", counts.checkpoints, seconds / 10),
            ("stored states", counts.states, seconds / 50),
            ("abandoned states", counts.abandoned_states, seconds / 500),
            ("states that another copy finished", counts.finished_states, seconds / 1000),
            ("parts of copies that stored at once", counts.contested_parts, seconds / 500),
            ("deletions in full logs", counts.shrinks, seconds / 1000),
            ("lost ranges of sectors", counts.lost_ranges, seconds / 10),
            ("starts of shards with a hole", counts.surveys, seconds / 100),
            ("salvaged disks", counts.salvages, seconds / 100),
            ("restores", counts.restores, seconds / 10_000),
            ("opened writers", counts.opened_writers, seconds / 50),
            ("replaced writers", counts.replaced_writers, seconds / 500),
            ("writers that crashed with records in doubt", counts.writer_crashes, seconds / 500),
            ("records of writers", counts.numbered_records, seconds / 10),
            ("fetched checkpoints", counts.fetched, seconds / 10_000),
            ("marks", counts.marks, seconds / 10_000),
        ];
        let rates = rates.into_iter().filter(|_| self.seeds >= 20);
        let of_engines = of_engines.into_iter().filter(|_| self.seeds >= 100);
        let of_short_logs = of_short_logs.into_iter().filter(|_| self.seeds >= 1000);
        let gaps = self.coverage.gaps();
        if self.seeds >= COVERED_SEEDS && !gaps.is_empty() {
            return Some(format!("too little activity: no run had {}", gaps.join(", or ")));
        }
        let poor = rates.chain(of_engines).chain(of_short_logs).find(|(_, found, least)| found < least)?;
        Some(format!("too little activity: {} {} in {seconds} simulated seconds", poor.1, poor.0))
    }

    fn print(&self, json: bool, took: Duration) {
        let RunCounts { commits, elections, crashes, faults, acknowledged, index_reads, lookups, resubmits, .. } =
            self.counts;
        let RunCounts { disk_stops, rollbacks, datagrams, repaired, sessions, reads_back, flips, repairs, .. } =
            self.counts;
        let RunCounts { passes, confirmed, bundles, copies, consents, accepted_entries, .. } = self.counts;
        let RunCounts { states, abandoned_states, finished_states, contested_parts, shrinks, .. } = self.counts;
        let RunCounts { replayed, dead, epochs, deaths, cuts, checkpoints, fetched, marks, .. } = self.counts;
        let RunCounts { drops, rewrites, restarts, changes, refused, replacements, .. } = self.counts;
        let RunCounts { lost_ranges, surveys, salvages, lost_votes, lost_members, shared_losses, stalls, .. } =
            self.counts;
        let RunCounts { opened_writers, replaced_writers, writer_crashes, numbered_records, restores, .. } =
            self.counts;
        let simulated_s = self.simulated_ns as f64 / 1e9;
        let ratio = simulated_s / took.as_secs_f64();
        let hash = format!("{:016x}", self.hash);
        if json {
            let all = serde_json::json!({
                "seeds": self.seeds, "violations": self.violations, "simulated_s": simulated_s, "commits": commits,
                "elections": elections, "crashes": crashes, "faults": faults, "hash": hash,
                "acknowledged": acknowledged, "index_reads": index_reads, "disk_stops": disk_stops, "rollbacks": rollbacks,
                "reads_back": reads_back, "lookups": lookups, "resubmits": resubmits,
                "datagrams": datagrams, "repaired": repaired, "sessions": sessions, "replayed": replayed,
                "dead": dead, "epochs": epochs, "deaths": deaths, "cuts": cuts, "ratio": ratio, "drops": drops, "restarts": restarts,
                "checkpoints": checkpoints, "fetched": fetched, "marks": marks, "changes": changes, "replacements": replacements,
                "refused": refused, "flips": flips, "repairs": repairs, "rewrites": rewrites,
                "passes": passes, "confirmed": confirmed, "bundles": bundles,
                "states": states, "abandoned_states": abandoned_states,
                "finished_states": finished_states, "contested_parts": contested_parts, "shrinks": shrinks,
                "lost_ranges": lost_ranges, "surveys": surveys, "salvages": salvages,
                "lost_votes": lost_votes, "lost_members": lost_members, "shared_losses": shared_losses, "stalls": stalls,
                "copies": copies, "consents": consents, "accepted_entries": accepted_entries,
                "held_bytes": self.counts.held_bytes, "spilled_bytes": self.counts.spilled_bytes,
                "opened_writers": opened_writers, "replaced_writers": replaced_writers,
                "writer_crashes": writer_crashes, "numbered_records": numbered_records, "restores": restores,
            });
            println!("{all}");
        } else {
            println!(
                "{} seeds, {} violations, {simulated_s:.0} s simulated in {:.1} s ({ratio:.0} times faster): {commits} \
                 commits, {acknowledged} acknowledged, {index_reads} linearizable reads, {elections} elections, \
                 {lookups} lookups, {resubmits} records sent again, \
                 {faults} faults, {crashes} crashes, {disk_stops} failed disks, {rollbacks} rollbacks, {changes} changes of members, {refused} refused commands, {replacements} replaced disks, {reads_back} disk \
                 reads; {datagrams} datagrams, {repaired} retransmitted fragments, {sessions} reconnected sessions; \
                 {replayed} replayed entries of engines, {dead} dead, {epochs} closed epochs, {deaths} dead threads, \
                 {cuts} epochs cut for them, {passes} leads passed, {confirmed} confirmed reads, {bundles} bundles; \
                 logs dropped entries {drops} times and began again {restarts} times, \
                 {checkpoints} checkpoints, {fetched} fetched, {marks} marks; {rewrites} rewrites, {flips} flipped bits, {repairs} repairs, \
                 {lost_ranges} lost ranges of sectors, {surveys} starts of shards with a hole, {salvages} salvaged disks; \
                 aimed faults took {lost_votes} votes, {lost_members} entries with members, {shared_losses} entries on \
                 several nodes; {stalls} runs without a promise of progress stalled; \
                 {copies} copied directories, {consents} accepted losses with {accepted_entries} committed entries; \
                 {states} stored states, {abandoned_states} abandoned, {finished_states} finished by another copy, \
                 {contested_parts} contested parts, {shrinks} deletions in full logs; \
                 {opened_writers} writers, {replaced_writers} replaced, {writer_crashes} crashed in doubt, \
                 {numbered_records} numbered records, {restores} restores; hash {hash}",
                self.seeds,
                self.violations,
                took.as_secs_f64(),
            );
        }
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    report_panics();
    let good = match arguments.seed {
        _ if arguments.fuzz.is_some() => fuzz::run(arguments.fuzz.as_deref().unwrap_or_default(), campaign(&arguments)),
        seed if arguments.rack => rack::run(seed.unwrap_or(0), arguments.json),
        Some(seed) if arguments.shrink => shrink_seed(seed, &arguments.bounds),
        Some(seed) => replay(seed, &arguments),
        None if arguments.graphs => graphs(arguments.json),
        None if arguments.explore.is_some() => explore(arguments.explore.unwrap_or_default()),
        None if arguments.model.is_given() => arguments.model.run(),
        None => sweep(&arguments),
    };
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn campaign(arguments: &Arguments) -> fuzz::Campaign {
    let (inputs_max, time_max) = match arguments.inputs {
        Some(count) => (count, Duration::MAX),
        None => (u64::MAX, Duration::from_secs(arguments.seconds)),
    };
    fuzz::Campaign { seed: arguments.seed.unwrap_or_else(|| std::process::id().into()), inputs_max, time_max }
}

/// Reports a panic of the code under test like a violation: the seed first, then the trace.
fn report_panics() {
    std::panic::set_hook(Box::new(|panic| {
        if let Some((seed, trace)) = plimsoll::sim::current_run() {
            eprintln!("seed {seed}: {panic}");
            trace.iter().for_each(|line| eprintln!("  {line}"));
            eprintln!("seed {seed}: {panic}");
        } else {
            eprintln!("{panic}");
            fuzz::save_current_input();
        }
        std::process::exit(1);
    }));
}

fn print_violation(run: &Run) {
    let Some(violation) = &run.violation else { return };
    eprintln!("seed {}: {violation}", run.seed);
    run.trace.iter().for_each(|line| eprintln!("  {line}"));
    eprintln!("seed {}: {violation}", run.seed);
}

fn replay(seed: u64, arguments: &Arguments) -> bool {
    let telling = RunOptions { verbose: !arguments.quiet, history: arguments.history.is_some() };
    if telling.verbose {
        println!("seed {seed}: {:#?}", Plan::draw(seed, &arguments.bounds));
    }
    let begin = Instant::now();
    let watchdog = Watchdog::new();
    watchdog.start_seed(seed);
    let run = run(seed, &arguments.bounds, telling);
    drop(watchdog);
    let mut totals = Totals::default();
    totals.add(&run);
    print_violation(&run);
    totals.print(arguments.json, begin.elapsed());
    write_history(arguments, &[run]) && totals.violations == 0
}

/// Whether a series runs the seed of a plan.
type PlanFilter = fn(&Plan) -> bool;

/// Returns the filters that the flags have chosen.
fn filters(arguments: &Arguments) -> Vec<PlanFilter> {
    let all: [(bool, PlanFilter); 12] = [
        (arguments.takeovers, Plan::has_takeover),
        (arguments.lanes, Plan::has_lanes),
        (arguments.charters, Plan::has_charters),
        (arguments.losses, Plan::has_losses),
        (arguments.backups, Plan::has_backups),
        (arguments.bundles, Plan::has_bundles),
        (arguments.stores, |plan| plan.stores.is_some()),
        (arguments.sectors, |plan| plan.loses_sectors),
        (arguments.damage, Plan::aims_at_damage),
        (arguments.narrow, |plan| plan.bandwidth.is_some()),
        (arguments.writers, |plan| plan.writers.is_some()),
        (arguments.drills, Plan::has_drill),
    ];
    all.into_iter().filter_map(|(is_chosen, filter)| is_chosen.then_some(filter)).collect()
}

fn sweep(arguments: &Arguments) -> bool {
    let begin = Instant::now();
    let options = RunOptions { verbose: false, history: arguments.history.is_some() };
    let mut totals = Totals::default();
    let mut histories = Vec::new();
    let fresh = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64);
    let seeds = if arguments.swarm.is_some() { fresh..u64::MAX } else { arguments.seeds.clone() };
    let filters = filters(arguments);
    let seeds = seeds.filter(|seed| filters.iter().all(|accepts| accepts(&Plan::draw(*seed, &arguments.bounds))));
    let run_seed = |seed| run(seed, &arguments.bounds, options);
    series::run_in_order(seeds, run_seed, |run| {
        totals.add(&run);
        print_violation(&run);
        if totals.seeds.is_multiple_of(PROGRESS_SEEDS) && !arguments.json {
            println!("up to seed {}: {} violations", run.seed, totals.violations);
        }
        let is_late = arguments.swarm.is_some_and(|seconds| begin.elapsed() >= Duration::from_secs(seconds));
        let is_last = is_late || run.violation.is_some() && !arguments.keep_going;
        histories.extend(options.history.then_some(run));
        if is_last { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    totals.print(arguments.json, begin.elapsed());
    for line in totals.coverage.lines().iter().filter(|_| arguments.coverage) {
        println!("{line}");
    }
    let is_selection = !filters.is_empty();
    let too_little = totals.insufficient_activity().filter(|_| totals.violations == 0 && !is_selection);
    if let Some(too_little) = &too_little {
        eprintln!("{too_little}");
    }
    write_history(arguments, &histories) && totals.violations == 0 && too_little.is_none()
}

fn write_history(arguments: &Arguments, runs: &[Run]) -> bool {
    let Some(path) = &arguments.history else { return true };
    let write = || -> std::io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        for line in runs.iter().flat_map(|run| &run.history) {
            writeln!(file, "{line}")?;
        }
        file.flush()
    };
    write().inspect_err(|error| eprintln!("{}: {error}", path.display())).is_ok()
}

/// Each attempt is a separate process, because the code under test may panic.
fn shrink_seed(seed: u64, bounds: &Bounds) -> bool {
    let Ok(program) = std::env::current_exe() else { return false };
    let fails = |bounds: &Bounds| {
        let word = shrink::to_word(bounds);
        let seed = seed.to_string();
        let mut attempt = Command::new(&program);
        attempt.args(["--seed", &seed, "--quiet", "--bounds", &word]).stdout(std::process::Stdio::null());
        attempt.stderr(std::process::Stdio::null()).status().is_ok_and(|status| !status.success())
    };
    if !fails(bounds) {
        eprintln!("seed {seed} does not fail");
        return true;
    }
    let best = shrink::shrink(seed, bounds, fails);
    println!("seed {seed} still fails with --bounds {}", shrink::to_word(&best));
    false
}

fn graphs(json: bool) -> bool {
    let begin = Instant::now();
    let mut totals = Totals::default();
    let watchdog = Watchdog::new();
    for graph in plimsoll::sim::plan::graphs_of_three() {
        for seed in 0..4 {
            watchdog.start(format!("graph {graph:09b}, seed {seed}"));
            let bounds = Bounds { graph: Some(graph), nodes: Some(3), ..Bounds::default() };
            let run = run(seed, &bounds, RunOptions::default());
            if run.violation.is_some() {
                eprintln!("graph {graph:09b}");
            }
            print_violation(&run);
            totals.add(&run);
        }
    }
    totals.print(json, begin.elapsed());
    totals.violations == 0
}

fn explore(depth: u32) -> bool {
    print_exploration("three nodes", || explore::explore(depth))
        && print_exploration("dropped entries", || explore::explore_bases(depth))
        && print_exploration("a change of voters", || explore::explore_change(depth))
}

fn print_exploration(title: &str, explore: impl Fn() -> Result<Exploration, String>) -> bool {
    let begin = Instant::now();
    match explore() {
        Ok(explored) => {
            let Exploration { states, steps, committed, led, depth } = explored;
            println!(
                "{title}: {states} states, {steps} steps, up to {depth} steps deep: {led} states with a leader, {committed} with \
                 a committed entry; no violation, in {:.1} s",
                begin.elapsed().as_secs_f64()
            );
            true
        }
        Err(why) => {
            eprintln!("{title}: {why}");
            false
        }
    }
}
