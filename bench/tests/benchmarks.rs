//! Short runs of the benchmarks: their reports are complete, and every record is accounted for.

#![allow(clippy::unwrap_used)]

#[path = "../../tests/reports/mod.rs"]
mod reports;

use std::process::{Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use reports::{TempDir, assert_figures};
use serde_json::Value;

/// Lets one benchmark run at a time, because it needs the whole machine.
fn turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn output(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_plimsoll-bench")).args(arguments).stdin(Stdio::null()).output().unwrap()
}

/// Runs a benchmark that must succeed. Returns its report.
fn run(arguments: &[&str]) -> Value {
    let output = output(arguments);
    let [report, errors] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    assert!(output.status.success(), "{arguments:?}:\n{report}\n{errors}");
    serde_json::from_str(&report).unwrap_or_else(|error| panic!("{error}: {report}"))
}

#[test]
fn wrong_options_are_rejected_with_the_usage() {
    for arguments in [
        &["commit", "--bytes", "0"][..],
        &["path", "--idle-rings", "1024"],
        &["path", "--takeover", "--idle-shards", "1"],
        &["engine", "--bytes", "39"],
        &["engine", "--only", "4k-241"],
        &["engine", "--rate", "5"],
    ] {
        let output = output(arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("--help"), "{arguments:?}");
    }
}

#[test]
fn bench_commit_reports_latency_throughput_and_the_floor() {
    let _turn = turn();
    let within = TempDir::new("bench");
    let directory = within.0.display().to_string();
    let result = run(&["commit", "--json", "--seconds", "1", "--dir", &directory]);
    assert_figures(&result["commit_us"]);
    assert_figures(&result["floor"]["disk_us"]);
    assert_figures(&result["floor"]["udp_rtt_us"]);
    assert_figures(&result["pauses_us"]);
    let ops_per_s = result["ops_per_s"].as_f64().unwrap();
    assert!(ops_per_s > 10.0, "{result}");
    // With one submit at a time, throughput and latency depend on each other.
    assert!(ops_per_s * result["commit_us"]["p50"].as_f64().unwrap() < 2.5e6, "{result}");
}

#[test]
fn widths_times_each_step_at_both_sizes_and_leaves_no_file() {
    let _turn = turn();
    let within = TempDir::new("widths");
    let result = run(&["widths", "--json", "--mib", "1", "--rounds", "1", "--dir", &within.0.display().to_string()]);
    let steps = result["steps"].as_array().unwrap();
    for name in ["cp and sync", "members replace", "reader in C, 4 KiB", "kcat -C, lines", "resync, rewritten"] {
        let found: Vec<&Value> = steps.iter().filter(|step| step["step"] == name).collect();
        assert!(found.iter().map(|step| &step["mib"]).eq([&1, &10]), "{name}: {result}");
        assert!(
            found.iter().all(|step| step["to_floor"].as_f64() > Some(0.0) && step["command_mib"].as_f64() > Some(0.0))
        );
    }
    assert_eq!(std::fs::read_dir(&within.0).unwrap().count(), 0);
}

#[test]
fn bench_commit_measures_a_takeover() {
    let _turn = turn();
    let within = TempDir::new("bench-takeover");
    let directory = within.0.display().to_string();
    let shape = ["commit", "--takeover", "--shards", "3", "--outstanding", "2", "--json", "--seconds", "1"];
    for clients in [&["--clients", "4"][..], &["--clients", "3", "--owned"]] {
        let result = run(&[&shape[..], clients, &["--dir", &directory]].concat());
        assert_figures(&result["commit_us"]);
        assert!(result["ops_per_s"].as_f64().unwrap() > 10.0, "{result}");
    }
}

#[test]
fn engines_run_with_bundles_in_each_style() {
    let _turn = turn();
    let shape = ["commit", "--takeover", "--bundles", "3", "--clients", "3", "--no-floor", "--json", "--seconds", "1"];
    for style in [&[][..], &["--owned"], &["--event-loop"]] {
        let result = run(&[&shape[..], style].concat());
        assert_figures(&result["commit_us"]);
        assert!(result["ops_per_s"].as_f64().unwrap() > 10.0 && result["floor"].is_null(), "{result}");
    }
}

#[test]
fn tails_of_an_open_loop_stand_beside_the_disk_and_a_missing_peer_is_named() {
    let _turn = turn();
    let mut command = Command::new(env!("CARGO_BIN_EXE_plimsoll-bench"));
    command.args(["peers", "--systems", "bundles-loop,bundles-submit,nuraft", "--tails", "64@200", "--json", "-"]);
    command.args(["--seconds", "1", "--rounds", "1", "--log-mib", "128"]).env("NURAFT_PREFIX", "/nonexistent");
    let output = command.output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{errors}");
    for line in ["skipped: NuRaft is not installed in /nonexistent", "skipped: bundles-submit", "bundles-loop / disk"] {
        assert!(errors.contains(line), "{line}: {errors}");
    }
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    for system in ["bundles-loop", "disk"] {
        let median = &report["tails"][0][system]["median"];
        // A closed loop would commit as fast as it can.
        assert!((1.0..=201.0).contains(&median["ops_per_s"].as_f64().unwrap()), "{report}");
        assert!(median["commit_us"]["p999"].as_f64().unwrap() > 0.0, "{report}");
    }
}

#[test]
fn streams_reports_memory_and_failover_beside_one_stream() {
    let _turn = turn();
    let report = run(&["streams", "--kills", "1", "--json"]);
    for count in ["one", "many"] {
        assert!(report["resident_mib"][count].as_f64().unwrap() > 1.0, "{report}");
        assert!(report["failover_ms"][count][0].as_f64().unwrap() > 0.0, "{report}");
    }
}

#[test]
fn failover_reports_each_loss_of_both_builds() {
    let _turn = turn();
    let within = TempDir::new("failover");
    let directory = within.0.display().to_string();
    let program = std::path::Path::new(env!("CARGO_BIN_EXE_plimsoll-bench")).with_file_name("plimsoll");
    let baseline = program.display().to_string();
    let cases = ["failover", "--json", "--cases", "memory,stopped", "--kills", "1", "--resident-mib", "64"];
    let report = run(&[&cases[..], &["--memory-dir", &directory, "--baseline", &baseline]].concat());
    for case in [&report["memory"], &report["stopped"]] {
        let [own, baseline] = ["own", "baseline"].map(|build| case[build]["ms"][0].as_f64().unwrap());
        assert!(own > 0.0 && (case["ratio"].as_f64().unwrap() * baseline / own - 1.0).abs() < 1e-6, "{report}");
    }
    assert!(report["stopped"]["own"]["heartbeats"].as_f64().unwrap() > 0.0, "{report}");
}

#[test]
fn bench_link_reports_the_round_trip_beside_a_raw_socket() {
    let _turn = turn();
    for link in ["udp", "tcp"] {
        for (bytes, frame_bytes) in [("64", 160), ("20000", 20_096)] {
            let result = run(&["link", "--link", link, "--bytes", bytes, "--json", "--seconds", "1"]);
            for which in ["rtt_us", "raw_us"] {
                let [p50, p99, p999] = ["p50", "p99", "p999"].map(|name| result[which][name].as_f64().unwrap());
                assert!(0.1 < p50 && p50 <= p99 && p99 <= p999, "{result}");
            }
            assert_eq!((&result["link"], &result["frame_bytes"]), (&link.into(), &frame_bytes.into()));
            assert!(result["round_trips"].as_u64().unwrap() > 10, "{result}");
            assert!(result["frames_per_s"].as_f64().unwrap() > 10.0, "{result}");
        }
    }
}

#[test]
fn path_reports_every_leg_beside_its_floor() {
    let _turn = turn();
    let within = TempDir::new("path");
    let directory = within.0.display().to_string();
    for options in [
        &["--link", "tcp", "--streams", "--dir", &directory][..],
        &["--link", "udp"],
        &["--link", "memory", "--streams", "--idle-rings", "70", "--idle-shards", "70"],
    ] {
        let report = run(&[&["path", "--seconds", "1", "--json"], options].concat());
        let median = |times: &Value| times["p50"].as_f64().unwrap();
        let has_disk = options.contains(&"--dir");
        for leg in ["engine", "append", "write", "ack", "reply"] {
            let leg = median(&report["legs_us"][leg]);
            assert!(0.0 < leg && leg <= median(&report["path_us"]), "{report}");
        }
        assert_eq!(median(&report["legs_us"]["disk"]) > 0.0, has_disk, "{report}");
        assert_eq!(report["floor"]["write_us"].is_object(), has_disk, "{report}");
        assert!(median(&report["floor"]["round_trip_us"]) > 0.0, "{report}");
        assert!(report["frames_per_commit"].as_f64().unwrap() >= 4.0, "{report}");
        assert_eq!(report["idle_ratio"].is_object(), options.contains(&"--idle-rings"), "{report}");
        assert!(report["legs_us"]["apply"].is_null() && report["polling"].is_null(), "{report}");
    }
    assert_eq!(std::fs::read_dir(&within.0).unwrap().count(), 0, "the logs are removed");
}

#[test]
fn path_follows_a_takeover_to_the_submitting_thread() {
    let _turn = turn();
    if core_affinity::get_core_ids().unwrap().len() < 2 {
        let refusal = output(&["path", "--takeover"]);
        assert!(!refusal.status.success() && String::from_utf8_lossy(&refusal.stderr).contains("needs two cores"));
        return;
    }
    let within = TempDir::new("path-takeover");
    let directory = within.0.display().to_string();
    for options in [&["--link", "tcp", "--dir", &directory][..], &["--link", "memory"]] {
        let report = run(&[&["path", "--takeover", "--seconds", "1", "--json"], options].concat());
        assert!(report["takeover"] == true && report["streams"] == true, "{report}");
        for rack in [&report, &report["polling"]] {
            let path = rack["path_us"]["p50"].as_f64().unwrap();
            for name in ["engine", "append", "write", "ack", "reply", "apply", "flush", "safe"] {
                let leg = rack["legs_us"][name]["p50"].as_f64();
                assert!(leg.is_some_and(|leg| 0.0 < leg && leg <= path), "{name}: {report}");
            }
        }
    }
    assert_eq!(std::fs::read_dir(&within.0).unwrap().count(), 0, "the logs are removed");
}

/// Runs one short trial with the options `more`. Returns the report and its only case.
fn bench_engine(name: &str, more: &[&str]) -> (Value, Value) {
    let within = TempDir::new(name);
    let directory = within.0.display().to_string();
    let short = ["engine", "--json", "--warm-up", "0", "--trials", "1", "--dir", &directory];
    let result = run(&[&short[..], more].concat());
    let case = result["cases"][0].clone();
    assert_eq!(result["cases"].as_array().unwrap().len(), 1, "{result}");
    for what in ["gaps", "duplicates", "disordered", "damaged"] {
        assert_eq!(case[what], 0, "{what}: {result}");
    }
    assert_figures(&case["latency_us"]);
    (result, case)
}

#[test]
fn bench_engine_accounts_for_every_record() {
    let _turn = turn();
    // 190 records per second over six partitions: all of one second are submitted and committed.
    let (result, case) = bench_engine("engine", &["--seconds", "1", "--only", "286k-190"]);
    assert_eq!((&case["bytes"], &case["partitions"]), (&286_208.into(), &6.into()), "{result}");
    assert_eq!((&case["submitted"], &case["committed"]), (&190.into(), &190.into()), "{result}");
    assert_eq!((&case["refused"], &case["unknown"]), (&0.into(), &0.into()), "{result}");
    assert_eq!(case["published"]["rust"]["p50_ms"], 3.38, "{result}");
    assert!(result["published_on"].as_str().unwrap().contains("64-core"), "{result}");
    assert!(result["floor"]["stream_mb_per_s"].as_f64().unwrap() > 1.0, "{result}");
}

#[test]
fn bench_engine_finds_a_peak() {
    let _turn = turn();
    let (result, case) = bench_engine("engine-peak", &["--seconds", "1", "--bytes", "40", "--partitions", "2"]);
    assert!(case["window"].as_u64().unwrap() > 0 && case["offered_per_s"].is_null(), "{result}");
    assert!(case["per_s"].as_f64().unwrap() > 10.0, "{result}");
    assert_eq!(case["submitted"], case["committed"], "{result}");
}

/// The whole log exists before the first record, and it is large enough for the run.
#[test]
fn bench_engine_preallocates_the_logs() {
    let _turn = turn();
    let made = ["--seconds", "1", "--bytes", "5000", "--rate", "100", "--made-ahead", "192"];
    let (result, case) = bench_engine("engine-made", &made);
    assert_eq!((&case["submitted"], &case["committed"]), (&100.into(), &100.into()), "{result}");
}

#[test]
fn bench_engine_reports_the_outage_of_a_killed_leader() {
    let _turn = turn();
    let kill = ["--seconds", "3", "--kill-at", "1", "--bytes", "5000", "--partitions", "2", "--rate", "1000"];
    let (result, case) = bench_engine("engine-kill", &kill);
    let [submitted, committed, refused, unknown] =
        ["submitted", "committed", "refused", "unknown"].map(|name| case[name].as_u64().unwrap());
    // Each record has one outcome. Most of those after the kill are committed too.
    assert_eq!((submitted, committed + refused + unknown), (3000, 3000), "{result}");
    assert!(committed > 2000, "{result}");
    let outages = case["outage_ms"].as_array().unwrap();
    assert!(outages.len() == 1 && outages[0].as_f64().unwrap() > 0.0, "{result}");
    // Coordinated omission would hide this: the records that were due during the outage have waited for its end.
    let longest_ms = case["latency_us"]["max"].as_f64().unwrap() / 1000.0;
    assert!(longest_ms > outages[0].as_f64().unwrap() / 2.0, "{result}");
}

#[test]
fn bench_flat_reports_memory_and_latency_of_each_tenth() {
    let _turn = turn();
    let within = TempDir::new("flat");
    let directory = within.0.display().to_string();
    let asked = ["flat", "--json", "--seconds", "2", "--rate", "500", "--dir", &directory];
    let result = run(&asked);
    let parts = result["parts"].as_array().unwrap();
    assert_eq!(parts.len(), 10, "{result}");
    let committed = parts.iter().map(|part| part["committed"].as_u64().unwrap()).sum::<u64>();
    assert_eq!(committed, 1000, "{result}");
    for resident in parts.iter().map(|part| &part["resident_kib"]).chain([&result["resident_kib_warm"]]) {
        let nodes = resident.as_array().unwrap();
        assert!(nodes.len() == 3 && nodes.iter().all(|kib| kib.as_u64() > Some(1000)), "{result}");
    }
    assert_figures(&parts[9]["commit_us"]);
}

#[test]
fn restart_reports_commits_during_each_restart() {
    let _turn = turn();
    let report = run(&["restart", "--rate", "200", "--json"]);
    let restarts = report["restarts"].as_array().unwrap();
    assert_eq!(restarts.len(), 3, "{report}");
    restarts.iter().for_each(|restart| assert_figures(&restart["commit_us"]));
}

#[test]
fn instructions_are_counted_for_each_load() {
    let _turn = turn();
    let output = output(&["instructions", "--json"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let reports = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    let counts = Vec::from_iter(reports.map(|report| report.unwrap()["instructions"].as_u64().unwrap()));
    assert!(matches!(counts[..], [alone, loaded] if alone > loaded && loaded > 0), "{counts:?}");
}

#[test]
fn open_measures_starts_with_a_long_log() {
    let _turn = turn();
    let report = run(&["open", "--mib", "160", "--starts", "2", "--json"]);
    assert_eq!(report["mib"], 160);
    assert!(report["start_ms"].as_f64().unwrap() > 0.0 && report["read_ms"].as_f64().unwrap() > 0.0, "{report}");
}

#[test]
fn load_measures_a_running_cluster_and_compares_two_runs() {
    let _turn = turn();
    let (files, within) = (TempDir::new("load"), TempDir::new("load-cluster"));
    // The command stands beside the benchmark, which has built it.
    let program = std::path::Path::new(env!("CARGO_BIN_EXE_plimsoll-bench")).with_file_name("plimsoll");
    let options = plimsoll::local::ClusterOptions { shards: 2, ..Default::default() };
    let mut cluster = plimsoll::local::Cluster::new(&program, &within.0.join("nodes"), &options).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let config = cluster.config_path(plimsoll::types::NodeId(1)).display().to_string();
    let [report, plot] = ["report.json", "plot.svg"].map(|name| files.0.join(name).display().to_string());
    let load = ["load", "--config", &config, "--shard", "1", "--rate", "200", "--seconds", "1", "--json", &report];
    for more in [&["--plot", &plot][..], &["--compare", &report, "--plot", &plot]] {
        let output = output(&[&load[..], more].concat());
        let [printed, errors] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
        assert!(output.status.success() && printed.starts_with("200 commits"), "{printed}{errors}");
        assert!(printed.contains("half of the commits take up to"), "{printed}");
        assert!(printed.contains("pauses") && printed.contains("loopback"), "{printed}");
        assert_eq!(printed.contains("ratio"), more.len() > 2, "{printed}");
        let picture = std::fs::read_to_string(&plot).unwrap();
        assert_eq!(picture.matches("<polyline").count(), more.len() / 2, "{picture}");
    }
    // The release after a load would drop this record.
    let append = ["append", "--config", &config, "--shard", "1", "--record-bytes", "65536", "--input", &report];
    let appended = Command::new(&program).args(append).output().unwrap();
    assert!(appended.status.success(), "{appended:?}");
    let rejected = output(&load);
    let errors = String::from_utf8(rejected.stderr).unwrap();
    assert!(!rejected.status.success() && rejected.stdout.is_empty(), "{errors}");
    assert!(errors.contains("shard 1 has a record of another client"), "{errors}");
    [report, plot].iter().for_each(|file| std::fs::remove_file(file).unwrap());
}

#[test]
fn report_has_hardware_floors_and_quantiles_but_no_address() {
    let _turn = turn();
    let (files, within) = (TempDir::new("report"), TempDir::new("report-cluster"));
    // This benchmark builds the command, which then stands beside it.
    run(&["commit", "--json", "--nodes", "1", "--seconds", "1"]);
    let program = std::path::Path::new(env!("CARGO_BIN_EXE_plimsoll-bench")).with_file_name("plimsoll");
    let options = plimsoll::local::ClusterOptions { tune: plimsoll::local::relax_timeouts, ..Default::default() };
    let mut cluster = plimsoll::local::Cluster::new(&program, &within.0.join("nodes"), &options).unwrap();
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let (config, out) = (cluster.config_path(leader).display().to_string(), files.0.join("out"));
    let out_text = out.display().to_string();
    let report = ["report", "--config", &config, "--shard", "0", "--rate", "200", "--seconds", "1", "--out", &out_text];
    let written = output(&report);
    assert!(written.status.success(), "{written:?}");
    let [page, json, picture] =
        ["report.md", "report.json", "latency.svg"].map(|name| std::fs::read_to_string(out.join(name)).unwrap());
    for part in ["| p99.99 |", "| Disk of node 3 |", " and back |", "| Processor |", "| cores |", "all on one machine"]
    {
        assert!(page.contains(part), "{part}: {page}");
    }
    for private in ["127.0.0.1", &within.0.display().to_string()] {
        assert!(!page.contains(private) && !json.contains(private), "{private}: {page}{json}");
    }
    let json: Value = serde_json::from_str(&json).unwrap();
    assert!(json["commit"]["us"]["p50"].as_f64().unwrap() > 0.0, "{json}");
    assert!(json["commit"]["us"]["p99.99"].is_null(), "200 samples have none: {json}");
    assert_eq!(json["floors"]["link_mean_us"].as_object().unwrap().len(), 2, "{json}");
    assert_eq!(picture.matches("<polyline").count(), 4, "{picture}");
    std::fs::remove_dir_all(&out).unwrap();

    let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(follower).unwrap();
    let refused = output(&report);
    let errors = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && errors.contains(&format!("node {follower} does not answer")), "{errors}");
    std::fs::remove_dir(&out).unwrap();
}

#[test]
fn takeover_reports_submits_and_elections() {
    let _turn = turn();
    let report = run(&["takeover", "--batches", "10", "--elections", "2", "--json"]);
    for figure in [
        &report["submit_ns"]["ring"],
        &report["submit_ns"]["takeover"],
        &report["submit_ns"]["owned"],
        &report["commit_ms"],
    ] {
        assert!(figure.as_f64().unwrap() > 0.0, "{report}");
    }
    assert!(report["election_to_lead_ms"]["max"].as_f64().unwrap() > 0.0, "{report}");
}

#[test]
fn commits_are_measured_before_and_during_a_repair() {
    let _turn = turn();
    let report = run(&["repair", "--blocks", "5", "--rate", "200", "--json"]);
    for phase in ["before", "during"] {
        assert_figures(&report["commit_us"][phase]);
    }
}
