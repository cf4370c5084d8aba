//! The commands as processes: their output, files and exit codes.

#![cfg(feature = "node")]
#![allow(clippy::unwrap_used)]

mod certificates;
mod device;
mod disk;
mod doctor;
mod kv;
mod loads;
#[path = "../loop_device/mod.rs"]
mod loop_device;
mod mako;
mod named;
mod outages;
mod overview;
mod process;
mod records;
#[allow(dead_code, reason = "the tests of the benchmarks use the rest")]
#[path = "../reports/mod.rs"]
mod reports;
mod setup;
mod shards;
#[path = "../support/mod.rs"]
mod support;

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::types::NodeId;

use crate::support::{cluster_dir, turn};

const NODE_1: NodeId = NodeId(1);

fn binary() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_plimsoll"))
}

fn plimsoll(arguments: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args(arguments).stdin(Stdio::null());
    command
}

fn run(arguments: &[&str]) -> Output {
    plimsoll(arguments).output().unwrap()
}

/// Runs a command that must exit with `code`. Returns its standard output.
fn run_expecting(code: i32, arguments: &[&str]) -> String {
    let output = run(arguments);
    let (printed, errors) = output_texts(&output);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}:\n{printed}\n{errors}");
    printed
}

/// Runs a command that must fail with exit code 2 and one line on standard error. Returns that line.
fn run_failing(arguments: &[&str]) -> String {
    let output = run(arguments);
    let (printed, errors) = output_texts(&output);
    assert_eq!(output.status.code(), Some(2), "{arguments:?}:\n{printed}\n{errors}");
    assert_eq!((printed.as_str(), errors.lines().count()), ("", 1), "{arguments:?}: {errors}");
    errors
}

fn run_with_input(input: &[u8], arguments: &[&str]) -> Output {
    let mut command = plimsoll(arguments);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

fn output_texts(output: &Output) -> (String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (text(&output.stdout), text(&output.stderr))
}

fn json(text: &str) -> serde_json::Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Creates a cluster without starting its nodes.
fn configured(name: &str, shape: &ClusterOptions) -> Cluster {
    Cluster::new(binary(), &cluster_dir(name), shape).unwrap()
}

/// Starts a cluster and waits for its leaders. Returns it with the path of node 1's configuration.
fn cluster(name: &str, shape: &ClusterOptions) -> (Cluster, String) {
    let mut cluster = configured(name, shape);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let config = cluster.config_path(NODE_1).display().to_string();
    (cluster, config)
}

fn small(nodes: u32) -> ClusterOptions {
    ClusterOptions {
        nodes,
        segment_mib: 16,
        capacity_mib: 512,
        chunks: 8,
        tune: relax_timeouts,
        ..ClusterOptions::default()
    }
}

#[test]
fn invalid_options_are_rejected_with_the_usage() {
    for arguments in [
        &["append", "--config", "x.toml", "--lines", "--record-bytes", "4"][..],
        &["append", "--members", "1=127.0.0.1:1"],
        &["append", "--config", "x.toml", "--acks", "most"],
        &["read", "--config", "x.toml", "--output", "xml"],
        &["status", "--config", "x.toml", "--shard", "-1"],
        &["transfer", "--config", "x.toml", "--shard", "0"],
        &["demo", "--nodes", "0"],
        &["demo", "--engine", "--input", "file"],
        &["demo", "--record-bytes", "64"],
        &["config", "import-mako"],
        &["log", "verify"],
        &["elect"],
    ] {
        let output = run(arguments);
        let (printed, errors) = output_texts(&output);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {printed}{errors}");
        let error = errors.starts_with("error: ") && errors.contains("--help");
        assert!(printed.is_empty() && error, "{arguments:?}: {printed}{errors}");
    }
}

#[test]
fn errors_name_the_address_or_file_in_one_line() {
    assert!(run_failing(&["status", "--config", "/nowhere/at-all.toml"]).contains("/nowhere/at-all.toml"));
    let unreachable = ["--members", "1=127.0.0.1:9", "--cluster", "x", "--timeout", "0.3"];
    let printed = run_failing(&[&["status"], &unreachable[..]].concat());
    assert!(printed.contains("node 1 at 127.0.0.1:9"), "{printed}");
    let printed = run_failing(&["status", "--members", "1:127.0.0.1", "--cluster", "x"]);
    assert!(printed.contains("ID=HOST:PORT"), "{printed}");
    let printed = run_failing(&["demo", "--input", "/nowhere/at-all"]);
    assert!(printed.contains("/nowhere/at-all"), "{printed}");
}
