//! `plimsoll demo` with the cluster that it starts itself.

use std::fs;

use crate::reports::assert_figures;
use crate::support::temp_dir;
use crate::{json, run_expecting, turn};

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
fn engine_fills_its_logs_four_times_while_a_node_is_away() {
    let result = demo(&["--laps", "4", "--kills", "1"]);
    assert!(result["laps"].as_f64() >= Some(4.0), "{result}");
    assert_eq!(result["kills"], 1, "{result}");
    assert!(result["installs"].as_u64() >= Some(1), "{result}");
    // Three nodes, each of which saved at least one checkpoint in each lap that it was there for.
    assert!(result["checkpoints"].as_u64() >= Some(10), "{result}");
    assert_figures(&result["commit_us"]);
}

#[test]
fn generated_log_without_kills_has_no_unknown_outcomes() {
    let result = demo(&["--kills", "0", "--seconds", "1"]);
    assert_eq!((&result["unknown"], &result["kills"]), (&0.into(), &0.into()), "{result}");
    assert!(result["acknowledged"].as_u64() > Some(100), "{result}");
}

#[test]
fn demo_flips_bits_and_reports_their_repair() {
    let result = demo(&["--flips", "4", "--seconds", "1"]);
    assert!(result["flips"].as_u64() > Some(0) && result["repairs"] == result["flips"], "{result}");
}

#[test]
fn demo_destroys_sectors_and_reports_their_repair() {
    let result = demo(&["--sectors", "6", "--seconds", "1"]);
    assert!(result["sectors"].as_u64() > Some(0) && result["repairs"] == result["sectors"], "{result}");
}
