//! A transaction at which every engine fails, and what `plimsoll status` says about it.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::process::{Command, Stdio};

use plimsoll::engine::{Engine, EngineState, SafeBatch, SafeRecord, Takeover};
use plimsoll::types::Stamp;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use serde_json::{Value, json};

use super::failures::{await_problems, await_state, overview, running};
use super::fixture::{Member, commit};
use crate::support::{KillOnDrop, wait_for, wait_for_some};
use crate::*;

const CHILD_VARIABLE: &str = "PLIMSOLL_TEST_WRONG_TRANSACTION";
const REACHED: &str = "> reached";

/// The length by which engines know the wrong transaction.
const WRONG_BYTES: usize = 13;

also_with_bundles!(error_names_its_stamp_until_an_engine_gets_past_it);

/// An engine that calls a function for the wrong transaction.
struct Fragile(fn() -> io::Result<()>);

impl Engine for Fragile {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        if record.bytes.len() == WRONG_BYTES { self.0() } else { Ok(()) }
    }
}

struct FragileInBatches;

impl Engine for FragileInBatches {
    fn apply(&mut self, _: SafeRecord<'_>) -> io::Result<()> {
        unreachable!("the engine takes batches")
    }

    fn apply_batch(&mut self, batch: SafeBatch<'_>) -> io::Result<()> {
        assert!(batch.iter().all(|record| record.bytes.len() != WRONG_BYTES), "the test wants a panic");
        Ok(())
    }
}

/// Returns a cluster without engines, and the stamp of the wrong transaction amid its log.
fn with_wrong_transaction(name: &str, nodes: u32) -> (Cluster, Stamp) {
    let cluster = running(name, nodes);
    let members = [Member::attach(&cluster, 1, |_| {})];
    let stamps = [10, WRONG_BYTES, 10].map(|len_bytes| commit(&members, 0, 1, len_bytes)[0]);
    drop(members);
    assert_no_stamp(&cluster);
    (cluster, stamps[1])
}

fn run_until_failure(config: &Config, engine: impl Engine) {
    let mut options = config.takeover_options().unwrap();
    options.node_wait = PATIENCE;
    options.checkpoints = false;
    let takeover = wait_for_some("the end of the last engine", || Takeover::new(options.clone()).ok());
    takeover.start(engine).unwrap();
    wait_for_some("the failure", || takeover.failure());
    takeover.stop(PATIENCE).unwrap_err();
}

fn status(cluster: &Cluster, options: &[&str]) -> String {
    let mut command = Command::new(cluster.program());
    command.arg("status").args(options).arg("--config").arg(cluster.config_path(NODE));
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

fn await_stamp(cluster: &Cluster, stamp: Stamp, nodes: &[u32]) {
    let expected = json!({ "first_stamp": stamp.to_string(), "last_stamp": stamp.to_string(), "nodes": nodes });
    wait_for(expected.to_string(), || {
        serde_json::from_str::<Value>(&status(cluster, &["--json"])).is_ok_and(|all| all["apply_failure"] == expected)
    });
    let line = wait_for_some("the line", || {
        status(cluster, &[]).lines().find(|line| line.contains(&format!("fail at stamp {stamp} "))).map(str::to_owned)
    });
    for advice in [&format!("--from-stamp {stamp}`"), "restore --through", "docs/restore-a-moment.md"] {
        assert!(line.contains(advice), "{line}");
    }
}

fn assert_no_stamp(cluster: &Cluster) {
    for id in cluster.ids() {
        await_state(cluster, id.0, EngineState::Absent);
    }
    await_problems(cluster, &["no_engine"]);
    assert_eq!(overview(cluster).apply_failure(), None);
}

#[test]
fn error_names_its_stamp_until_an_engine_gets_past_it() {
    let (cluster, wrong) = with_wrong_transaction("wrong-error", 3);
    for id in cluster.ids() {
        run_until_failure(cluster.config(id), Fragile(|| Err(io::Error::other("no such table"))));
    }
    await_stamp(&cluster, wrong, &[1, 2, 3]);

    // The mended engine does not lead, so only its progress can end the report.
    let mended = Member::attach(&cluster, 2, |options| options.may_lead = false);
    wait_for("the mended engine", || mended.takeover.applied() >= wrong);
    await_state(&cluster, 2, EngineState::Ready);
    drop(mended);
    await_state(&cluster, 2, EngineState::Absent);
    wait_for("the usual advice", || status(&cluster, &[]).contains("Start an engine beside a voter"));
}

#[test]
fn panic_names_its_batch() {
    let (cluster, wrong) = with_wrong_transaction("wrong-batch", 1);
    run_until_failure(cluster.config(NODE), FragileInBatches);
    let failure = wait_for_some("the batch", || overview(&cluster).apply_failure());
    assert!((failure.first..=failure.last).contains(&wrong), "{failure:?} lacks {wrong}");
}

/// Starts an engine's process, and waits until it applies the wrong transaction. It aborts when its input ends.
fn child_at_wrong_transaction(cluster: &Cluster, id: NodeId) -> KillOnDrop {
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["takeover::wrong_transactions::child", "--exact", "--nocapture", "--ignored"])
        .env(CHILD_VARIABLE, cluster.config_path(id))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn();
    let mut child = KillOnDrop(child.unwrap());
    let lines = BufReader::new(child.0.stdout.as_mut().unwrap()).lines();
    assert!(lines.map_while(Result::ok).any(|line| line.contains(REACHED)), "the engine ended early");
    child
}

#[test]
#[ignore = "the child process of other tests"]
fn child() {
    fn crash() -> io::Result<()> {
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
        println!("{REACHED}");
        let _ = io::stdin().read(&mut [0; 1]);
        std::process::abort()
    }
    let Ok(config) = std::env::var(CHILD_VARIABLE) else { return };
    run_until_failure(&Config::load(config.as_ref()).unwrap(), Fragile(crash));
}

#[test]
fn repeated_crash_names_its_stamp() {
    let (cluster, wrong) = with_wrong_transaction("wrong-crash", 3);
    for id in cluster.ids().repeat(2) {
        assert_eq!(child_at_wrong_transaction(&cluster, id).0.wait().unwrap().code(), None);
    }
    await_stamp(&cluster, wrong, &[1, 2, 3]);
}

#[test]
fn kill_of_all_engines_within_one_transaction_names_no_stamp() {
    let (cluster, _) = with_wrong_transaction("wrong-kill", 3);
    for id in cluster.ids() {
        drop(child_at_wrong_transaction(&cluster, id));
    }
    assert_no_stamp(&cluster);
}
