//! Benchmarks of Plimsoll. Each measures a floor or a peer in the same run: the disk, a raw socket, etcd.
//!
//! ```text
//! cargo run --release -p plimsoll-bench -- commit
//! ```

mod arrivals;
mod catch_up;
mod commit;
mod engine;
mod engine_process;
mod event_loop;
mod failover;
mod flat;
mod flood;
mod floor;
mod instructions;
mod link;
mod load;
mod node_program;
mod open;
mod path;
mod pauses;
mod peers;
mod plot;
mod repair;
mod report;
mod restart;
mod ring;
mod ring_load;
mod streams;
mod submitter;
mod takeover;
mod takeover_load;
mod tasks;
mod watermark;
mod widths;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use plimsoll::local::program::{CommandError, CommandResult};

#[derive(Parser)]
#[command(name = "plimsoll-bench", version, about = "Benchmarks of Plimsoll, each beside a floor or a peer")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Commit latency and throughput of a cluster on this machine, beside its disk and its network
    Commit(commit::Arguments),
    /// Commits per second of the client for tokio and of a writer, beside the polled client
    Tasks(tasks::Arguments),
    /// Load on a cluster that runs already, with the cause of its latency
    Load(load::Arguments),
    /// Report on a cluster that runs already, for publication: hardware, floors, p50 to p99.99 and a plot
    Report(report::Arguments),
    /// Latency that a commit would have on a rack, leg by leg, beside a bare round trip
    Path(path::Arguments),
    /// Round trip of a frame through a link between two cores, beside a raw socket
    Link(link::Arguments),
    /// Cost of reaching a lane of the same host through shared memory, beside a raw cache line
    Ring(ring::Arguments),
    /// Delay of the watermark after the commit that moves it
    Watermark(watermark::Arguments),
    /// Cost of a submit through an engine's takeover, beside a ring; time from an election until the engine leads
    Takeover(takeover::Arguments),
    /// Resident memory and failover of engines with many streams, beside one stream
    Streams(streams::Arguments),
    /// The benchmark of Mako's replication, beside its published results
    Engine(engine::Arguments),
    /// A long run at a steady rate: memory and latency must not grow
    Flat(flat::Arguments),
    /// Round trip between two nodes while a third party floods one of them with bad datagrams
    Flood(flood::Arguments),
    /// Commits while a follower that is far behind catches up
    CatchUp(catch_up::Arguments),
    /// Time and memory of each command that moves data, at two sizes, beside cp and sync
    Widths(widths::Arguments),
    /// Commits while the leader repairs lost blocks of its log
    Repair(repair::Arguments),
    /// Time from a killed or stopped leader to the next commit, beside another build
    Failover(failover::Arguments),
    /// Instructions of three nodes for a commit, counted by Valgrind
    Instructions(instructions::Arguments),
    /// Time from the start of a node with a long log until it leads
    Open(open::Arguments),
    /// Commits while all nodes are restarted one after the other, as for an upgrade
    Restart(restart::Arguments),
    /// Plimsoll, etcd, Dragonboat and NuRaft in turn: latency, commits per second and failover of three processes each
    Peers(peers::Arguments),
    /// Plimsoll and Apache Kafka in turn: latency and throughput of Kafka's own producer
    Kafka(peers::kafka::Arguments),
    /// A node with an engine, for `commit --takeover`, `streams` and `widths`
    #[command(hide = true)]
    Node(engine_process::NodeArguments),
}

fn main() -> ExitCode {
    match run(Arguments::parse().command) {
        Ok(CommandResult::Passed) => ExitCode::SUCCESS,
        Ok(CommandResult::Failed) => ExitCode::from(1),
        Err(CommandError(error)) => {
            eprintln!("plimsoll-bench: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(command: Command) -> Result<CommandResult, CommandError> {
    if matches!(
        command,
        Command::Commit(_)
            | Command::Engine(_)
            | Command::Failover(_)
            | Command::Flat(_)
            | Command::CatchUp(_)
            | Command::Instructions(_)
            | Command::Kafka(_)
            | Command::Open(_)
            | Command::Repair(_)
            | Command::Restart(_)
            | Command::Tasks(_)
            | Command::Widths(_)
    ) {
        node_program::build().map_err(CommandError)?;
    }
    match command {
        Command::Commit(arguments) => commit::run(&arguments),
        Command::Node(arguments) => engine_process::run(&arguments),
        Command::Streams(arguments) => streams::run(&arguments),
        Command::Tasks(arguments) => tasks::run(&arguments),
        Command::Load(arguments) => load::run(&arguments),
        Command::Report(arguments) => report::run(&arguments),
        Command::Path(arguments) => path::run(&arguments),
        Command::Link(arguments) => link::run(&arguments),
        Command::Ring(arguments) => ring::run(&arguments),
        Command::Watermark(arguments) => watermark::run(&arguments),
        Command::Takeover(arguments) => takeover::run(&arguments),
        Command::Engine(arguments) => engine::run(&arguments),
        Command::Failover(arguments) => failover::run(&arguments),
        Command::Flat(arguments) => flat::run(&arguments),
        Command::Flood(arguments) => flood::run(&arguments),
        Command::CatchUp(arguments) => catch_up::run(&arguments),
        Command::Instructions(arguments) => instructions::run(&arguments),
        Command::Open(arguments) => open::run(&arguments),
        Command::Widths(arguments) => widths::run(&arguments),
        Command::Repair(arguments) => repair::run(&arguments),
        Command::Restart(arguments) => restart::run(&arguments),
        Command::Peers(arguments) => peers::run(&arguments).map(|()| CommandResult::Passed).map_err(CommandError),
        Command::Kafka(arguments) => {
            peers::kafka::run(&arguments).map(|()| CommandResult::Passed).map_err(CommandError)
        }
    }
}

/// Pins this thread to a core, if there are two. A failure is ignored: it shows in the figures.
fn pin(which: usize) {
    if let Some(cores) = core_affinity::get_core_ids().filter(|cores| cores.len() > 1)
        && let Some(core) = cores.get(which)
    {
        core_affinity::set_for_current(*core);
    }
}
