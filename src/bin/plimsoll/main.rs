//! The `plimsoll` command: a thin shell around the library.
//!
//! Exit codes: 0 the job succeeded; 1 it ran with a bad result; 2 it could not run (usage, configuration, environment).
//! One line on standard error then says what failed, where, and what to do.

mod accept_loss;
mod append;
mod backup;
mod bench;
mod cert;
mod charter;
mod checkpoint;
mod common;
mod config;
mod create;
mod demo;
mod doctor;
mod examples;
mod import;
mod init;
mod input;
mod keys;
mod kv;
mod layout;
mod local;
mod manual;
mod members;
mod node;
mod notify;
mod places;
mod read;
mod release;
mod reload;
mod resync;
mod source;
mod sqlite;
mod status;
mod top;
mod transfer;
mod units;
mod verify;
mod wait;
mod way_back;
mod why;

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use plimsoll::local::program::{CommandError, CommandResult};

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("PLIMSOLL_REVISION"), ")");

/// Replicates the log of each engine thread to a quorum in microseconds, and reports up to where all are safe
#[derive(Debug, Parser)]
#[command(version = VERSION, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a cluster of three nodes on this machine, and keep its data
    Local(local::Arguments),
    /// Run a node
    Node(node::Arguments),
    /// Begin a new cluster without records
    ///
    /// Run it once, on one node, before that node starts. The other nodes join with empty data directories.
    Create(create::Arguments),
    /// Append records from a file or standard input
    Append(append::Arguments),
    /// Read the committed records of a shard, or an engine's safe transactions.
    ///
    /// Asks the shard's leader how much is committed. Fails without a majority of the nodes, unless --stale is given.
    Read(read::Arguments),
    /// Say whether all is well, and show every shard on every node
    Status(status::Arguments),
    /// Wait until all nodes have caught up, and any one of them may stop
    ///
    /// Run it after each node of a rolling restart. Exits with 1 if that does not happen in time.
    Wait(wait::Arguments),
    /// Watch the rates and latencies of all nodes
    ///
    /// On a terminal, q quits, p pauses, and + and - change the time between two pictures.
    Top(top::Arguments),
    /// Say why commits are slow: which node, and which part of it
    Why(why::Arguments),
    /// Transfer a shard's leadership to another node
    Transfer(transfer::Arguments),
    /// Show and change which nodes vote
    #[command(subcommand)]
    Members(members::Command),
    /// Let all nodes drop the oldest entries of a shard, once nobody needs them
    Release(release::Arguments),
    /// Show what each shard is for and which records it keeps, or change that
    Charter(charter::Arguments),
    /// Let the engines save a checkpoint, one after the other, and wait for them
    ///
    /// Commits wait while a leading engine without `prepare_save` saves. Exits with 1 if an engine has not saved.
    Checkpoint(checkpoint::Arguments),
    /// Replace the tables of an engine by the tables of another engine
    ///
    /// The engine halts, the source saves a checkpoint, and the engine loads it. Its node's earlier checkpoints are
    /// deleted.
    Resync(resync::Arguments),
    /// Say what stopped shards may have lost, and let them go on without it
    ///
    /// A shard stops if a majority of its voters has started with a hole in the log, or from a copy of the data
    /// directory. The consent covers only the losses that the command prints. Exits with 1 if a shard gets no leader.
    AcceptLoss(accept_loss::Arguments),
    /// Copy the entries and the engine's newest checkpoint from a running or a stopped node, or verify such a copy
    Backup(backup::BackupArguments),
    /// Begin a new cluster with a backup
    ///
    /// Run it on one node, before that node starts. The other nodes get the data over the network.
    Restore(backup::RestoreArguments),
    /// Begin a new cluster with an engine's existing database
    ///
    /// Run it on one node, before that node starts. The other nodes fetch the files.
    Import(import::Arguments),
    /// Run the engine that replicates a SQLite database, beside the node on this machine
    ///
    /// Programs on this machine then open the node's configuration with the extension libplimsoll_sqlite.
    Sqlite(sqlite::Arguments),
    /// Read and write a replicated key-value store
    #[command(subcommand)]
    Kv(kv::Command),
    /// Start a cluster of real processes, kill its leader under load, and check that nothing was lost
    Demo(demo::Arguments),
    /// Check this machine for a node, and say how to fix what is missing. Changes nothing
    Doctor(doctor::Arguments),
    /// Let the node on this machine load its certificates, roles and the members' addresses again
    ///
    /// The node refuses files that would cut it off. The command then exits with 1, and nothing has changed.
    Reload(reload::Arguments),
    /// Hold the way back to the last release open on the node on this machine, or stop holding it
    #[command(subcommand)]
    WayBack(way_back::Command),
    /// Create, renew or withdraw the certificates of all nodes, an operator and clients
    ///
    /// Prints the section of the configuration that uses them. Renews a certificate that has less than 30 days left.
    Cert(cert::Arguments),
    /// Create configurations
    #[command(subcommand)]
    Config(config::Command),
    /// Inspect a node's log
    #[command(subcommand)]
    Log(LogCommand),
    /// Run plimsoll-bench with these arguments
    #[command(hide = true)]
    Bench(bench::Arguments),
    /// Write the man pages, and the completions for bash, zsh and fish, to a directory such as /usr/local/share
    #[command(hide = true)]
    Manual(manual::Arguments),
}

#[derive(Debug, Subcommand)]
enum LogCommand {
    /// Read the logs and checkpoints of a data directory or block device, and report their contents and damage
    Verify(verify::Arguments),
}

/// Returns the description of all commands, with their examples.
fn command() -> clap::Command {
    examples::add_to(Arguments::command(), "")
}

fn main() -> ExitCode {
    let arguments = Arguments::from_arg_matches(&command().get_matches()).unwrap_or_else(|error| error.exit());
    let outcome = match arguments.command {
        Command::Node(arguments) => return node::run(&arguments),
        Command::Local(arguments) => local::run(&arguments),
        Command::Append(arguments) => append::run(&arguments),
        Command::Read(arguments) => read::run(&arguments),
        Command::Status(arguments) => status::run(&arguments),
        Command::Wait(arguments) => wait::run(&arguments),
        Command::Reload(arguments) => reload::run(&arguments),
        Command::WayBack(command) => way_back::run(&command),
        Command::Top(arguments) => top::run(&arguments),
        Command::Why(arguments) => why::run(&arguments),
        Command::Transfer(arguments) => transfer::run(&arguments),
        Command::Members(command) => members::run(&command),
        Command::Release(arguments) => release::run(&arguments),
        Command::Charter(arguments) => charter::run(&arguments),
        Command::Checkpoint(arguments) => checkpoint::run(&arguments),
        Command::Resync(arguments) => resync::run(&arguments),
        Command::AcceptLoss(arguments) => accept_loss::run(&arguments),
        Command::Backup(arguments) => backup::back_up(&arguments),
        Command::Restore(arguments) => backup::restore(&arguments),
        Command::Create(arguments) => create::run(&arguments),
        Command::Import(arguments) => import::run(&arguments),
        Command::Sqlite(arguments) => sqlite::run(&arguments),
        Command::Kv(command) => kv::run(&command),
        Command::Demo(arguments) => demo::run(&arguments),
        Command::Doctor(arguments) => doctor::run(&arguments),
        Command::Cert(arguments) => cert::run(&arguments),
        Command::Config(command) => config::run(&command),
        Command::Log(LogCommand::Verify(arguments)) => verify::run(&arguments),
        Command::Bench(arguments) => bench::run(&arguments),
        Command::Manual(arguments) => manual::run(&arguments, command()),
    };
    match outcome {
        Ok(CommandResult::Passed) => ExitCode::SUCCESS,
        Ok(CommandResult::Failed) => ExitCode::from(1),
        Err(CommandError(what)) => {
            common::print_error(&what);
            ExitCode::from(2)
        }
    }
}
