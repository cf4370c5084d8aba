//! `plimsoll-bench instructions`: the instructions that three nodes execute for a commit, counted by Valgrind. Unlike a
//! time, the count hardly depends on the machine and on its other load.
//!
//! Only the turns of the lanes count, without the kernel. Valgrind blocks all threads of a node while one waits for
//! io_uring, so these nodes write with helper threads.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use plimsoll::client::Client;
use plimsoll::config::Spin;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::os::shell::shell_word;
use rustix::process::Signal;
use serde_json::json;

use crate::submitter::commit_records;

/// Submits in flight, and the commits of the shorter run. The longer one has three times as many.
const LOADS: [(usize, u64); 2] = [(1, 1_000), (64, 16_000)];

/// The function whose instructions count, with those that it calls.
const TURN: &str = "<plimsoll::lane::turn::Lane<*>>::turn";

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Length of a record in bytes
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    bytes: u32,
    /// Whether the connections are sealed
    #[arg(long)]
    sealed: bool,
    /// Whether each node has an idle gateway for Kafka clients, with one more shard
    #[arg(long)]
    kafka: bool,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    for (in_flight, commits) in LOADS {
        let count = |commits| count_instructions(arguments, in_flight, commits, &interrupt);
        let per_commit = (count(3 * commits)?.saturating_sub(count(commits)?)) / (2 * commits);
        let line = if arguments.json {
            json!({ "in_flight": in_flight, "bytes": arguments.bytes, "instructions": per_commit }).to_string()
        } else {
            format!(
                "{in_flight:>2} in flight: {per_commit} instructions of three nodes for a commit of {} B",
                arguments.bytes
            )
        };
        print_line(&line);
    }
    Ok(CommandResult::Passed)
}

/// Returns the instructions of three new nodes, from their start to their end, if they commit this many records.
fn count_instructions(
    arguments: &Arguments,
    in_flight: usize,
    commits: u64,
    interrupt: &Interrupt,
) -> Result<u64, CommandError> {
    let directory = Cluster::fresh_directory(&std::env::temp_dir(), "instructions").map_err(CommandError::new)?;
    let options = ClusterOptions {
        sealed: arguments.sealed,
        shards: 1 + u32::from(arguments.kafka),
        kafka_shards: arguments.kafka.into(),
        segment_mib: 16,
        capacity_mib: 256,
        tune: |config| {
            // Nodes are slow, and neither polling nor heartbeats should count.
            config.cpu.spin_us = Spin::Micros(0);
            (config.raft.election_timeout_ms, config.raft.heartbeat_ms) = (3_000, 1_000);
        },
        ..ClusterOptions::default()
    };
    let launcher = write_launcher(&directory).map_err(CommandError::context(directory.display()))?;
    let mut cluster = Cluster::new(&launcher, &directory, &options).map_err(CommandError::new)?;
    cluster.start_all().and_then(|()| cluster.await_leaders()).map_err(CommandError::new)?;
    let (mut client, records) = (Client::connect(cluster.client_options())?, (commits, arguments.bytes as usize));
    commit_records(&mut client, interrupt, records, in_flight)?;
    let ids = cluster.ids();
    ids.iter().try_for_each(|&id| cluster.signal(id, Signal::TERM)).map_err(CommandError::new)?;
    for id in ids {
        let status = cluster.wait(id).map_err(CommandError::new)?;
        if !status.success() {
            return Err(CommandError(format!("node {id} failed: {status}")));
        }
    }
    sum_counts(&directory).map_err(CommandError::context("reading Valgrind's files"))
}

/// Writes a program that runs `plimsoll` under Valgrind, which writes a file `count.PID` at its end.
fn write_launcher(directory: &Path) -> io::Result<PathBuf> {
    let (launcher, plimsoll) = (directory.join("launcher"), std::env::current_exe()?.with_file_name("plimsoll"));
    let script = format!(
        "#!/bin/sh\nexport PLIMSOLL_DISK=blocking\n\
         exec valgrind --tool=callgrind --toggle-collect='{TURN}' --callgrind-out-file={}/count.%p {} \"$@\"\n",
        shell_word(directory),
        shell_word(plimsoll)
    );
    std::fs::write(&launcher, script)?;
    std::fs::set_permissions(&launcher, Permissions::from_mode(0o700))?;
    Ok(launcher)
}

/// Returns the sum of the totals in all files `count.PID`.
fn sum_counts(directory: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for file in std::fs::read_dir(directory)? {
        let path = file?.path();
        if path.file_stem().is_some_and(|stem| stem == "count") {
            let text = std::fs::read_to_string(&path)?;
            let total = text.lines().find_map(|line| line.strip_prefix("totals: ")?.trim().parse::<u64>().ok());
            let missing = format!("{} counts nothing in {TURN}; build plimsoll with its symbols", path.display());
            sum += total.filter(|total| *total > 0).ok_or_else(|| io::Error::other(missing))?;
        }
    }
    Ok(sum)
}
