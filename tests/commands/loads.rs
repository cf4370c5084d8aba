//! `plimsoll demo` with the cluster that it starts itself.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use crate::reports::assert_figures;
use crate::support::{KillOnDrop, temp_dir};
use crate::{json, output_texts, plimsoll, run, run_expecting, run_failing, turn};

/// Runs the demo, which must find nothing wrong and leave no file behind. Returns its report.
fn demo(arguments: &[&str]) -> serde_json::Value {
    let _turn = turn();
    let within = temp_dir();
    let directory = within.path().display().to_string();
    let result = json(&run_expecting(0, &[&["demo", "--json", "--dir", &directory], arguments].concat()));
    assert_eq!(fs::read_dir(&within).unwrap().count(), 0, "files were left behind");
    for what in ["lost", "duplicated", "reordered", "unknown"] {
        assert_eq!(result[what], 0, "{what}: {result}");
    }
    assert_eq!(result["replicas_identical"], true, "{result}");
    result
}

#[test]
fn file_is_replicated_without_errors_across_two_killed_leaders() {
    let files = temp_dir();
    let input = files.path().join("input");
    let bytes: Vec<u8> = (0..1_000_003_u32).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
    fs::write(&input, bytes).unwrap();
    let input = input.display().to_string();
    let result = demo(&["--shards", "2", "--lanes", "2", "--kills", "2", "--record-bytes", "500", "--input", &input]);
    assert_eq!(result["kills"], 2, "{result}");
    assert_eq!(result["failover_ms"].as_array().unwrap().len(), 2, "{result}");
    assert_eq!(result["submitted"], 2001, "{result}");
    assert_eq!(result["acknowledged"], 2001, "{result}");
    assert_figures(&result["commit_us"]);
}

#[test]
fn generated_log_without_kills_has_no_unknown_outcomes() {
    let result = demo(&["--kills", "0", "--seconds", "1"]);
    assert_eq!((&result["unknown"], &result["kills"]), (&0.into(), &0.into()), "{result}");
    assert!(result["acknowledged"].as_u64() > Some(100), "{result}");
}

/// Returns the time in front of the line of progress with these words.
fn seconds_at(progress: &str, words: &str) -> f64 {
    let line = progress.lines().find(|line| line.contains(words)).unwrap_or_else(|| panic!("{words}: {progress}"));
    line[1..].split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn no_latency_begins_before_the_first_election_has_ended() {
    let _turn = turn();
    let within = temp_dir();
    let input = within.path().join("input");
    fs::write(&input, [7; 1000]).unwrap();
    let paths = ["--dir", within.path().to_str().unwrap(), "--input", input.to_str().unwrap()];
    let (printed, progress) = output_texts(&run(&[&["demo", "--json", "--kills", "0"], &paths[..]].concat()));
    let load_us = (seconds_at(&progress, "submitted") - seconds_at(&progress, "has a leader")) * 1e6;
    // The times are rounded to milliseconds, and the latencies to three digits.
    assert!(json(&printed)["commit_us"]["max"].as_f64().unwrap() <= (load_us + 1000.0) * 1.01, "{progress}{printed}");
}

#[test]
fn bank_keeps_every_answered_transfer_across_two_killed_engines() {
    let _turn = turn();
    let within = temp_dir();
    let flags = ["--seconds", "1", "--kills", "2", "--dir", within.path().to_str().unwrap()];
    let result = json(&run_expecting(0, &[&["demo", "--engine", "--json"], &flags[..]].concat()));
    assert_eq!(fs::read_dir(&within).unwrap().count(), 0, "files were left behind");
    for what in ["missing", "doubled", "wrong_balances"] {
        assert_eq!(result[what], 0, "{what}: {result}");
    }
    assert_eq!(result["tables_identical"], true, "{result}");
    assert_eq!(result["failover_ms"].as_array().unwrap().len(), 2, "{result}");
    assert!(result["answered"].as_u64() > Some(256) && result["per_second"].as_u64() > Some(0), "{result}");
    assert_figures(&result["commit_us"]);
}

#[test]
fn interrupted_bank_leaves_no_process_and_no_file() {
    let _turn = turn();
    let within = temp_dir();
    let mut command = plimsoll(&["demo", "--engine", "--seconds", "3600", "--dir", within.path().to_str().unwrap()]);
    let mut demo = KillOnDrop(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    let mut lines = BufReader::new(demo.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("answers transfers")));
    let cluster = fs::read_dir(&within).unwrap().next().unwrap().unwrap().path();
    let engines = (1..=3).map(|id| {
        let process = || fs::read_to_string(cluster.join(format!("node-{id}/lock"))).ok()?.trim().parse().ok();
        crate::support::wait_for_some("the node has started", process)
    });
    let engines: Vec<u32> = engines.collect();
    kill_process(Pid::from_child(&demo), Signal::INT).unwrap();
    assert_eq!(demo.wait().unwrap().code(), Some(2));
    assert_eq!(fs::read_dir(&within).unwrap().count(), 0, "files were left behind");
    assert!(engines.iter().all(|process| !fs::exists(format!("/proc/{process}")).unwrap()), "{engines:?}");
}

#[test]
fn bank_refuses_a_kill_without_a_majority() {
    assert!(run_failing(&["demo", "--engine", "--nodes", "2"]).contains("--kills 0"));
}
