//! Reads of an engine's safe transactions, by a `TransactionReader` and by `plimsoll read`.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use plimsoll::types::Stamp;
use plimsoll::wire::client::StreamRequest;
use plimsoll::{TransactionReadError, TransactionReader};

use super::fixture::{Digest, Member, commit, leader, start_with_sockets};
use super::{LONG_BYTES, small};
use crate::streams::{self, is_committed};
use crate::support::{wait_for, wait_for_some};
use crate::*;

also_with_bundles!(
    reader_follows_transactions_through_failovers,
    plain_reader_tells_bundles,
    reader_reports_the_stamps_that_the_log_has_dropped
);

fn read_command(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = Command::new(cluster.program());
    command.args(["read", "--timeout", "60", "--config"]).arg(cluster.config_path(NODE)).args(arguments);
    command
}

/// Runs `plimsoll read`, and returns its output and its errors.
fn read(cluster: &Cluster, arguments: &[&str], code: i32) -> [String; 2] {
    let output = read_command(cluster, arguments).output().unwrap();
    let printed = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", printed[1]);
    printed
}

fn open(cluster: &Cluster) -> TransactionReader {
    TransactionReader::open_any(client::ClientOptions { deadline: PATIENCE, ..cluster.client_options() }).unwrap()
}

/// Returns the stamps of all transactions that are safe now, and adds the transactions to the digest.
fn drain(reader: &mut TransactionReader, digest: &mut Digest) -> Result<Vec<Stamp>, TransactionReadError> {
    reader.confirm(PATIENCE)?;
    let mut stamps = Vec::new();
    while let Some(transaction) = reader.next_transaction(Duration::ZERO)? {
        digest.records += 1;
        digest.crc = crc32c::crc32c_append(digest.crc, transaction.bytes);
        stamps.push(transaction.stamp);
    }
    Ok(stamps)
}

#[test]
fn command_leaves_out_a_dead_transaction_and_warns_of_raw_entries() {
    let mut engine = streams::Engine::start("read-dead");
    engine.register();
    let streams::Engine { streams: [first, second], cluster, .. } = &mut engine;
    let mut follower = read_command(cluster, &["--transactions", "--follow", "--output", "hex"]);
    let mut follower = follower.stdout(Stdio::piped()).spawn().unwrap();
    assert!(is_committed(second.submit(0, 5)));
    assert!(is_committed(first.submit(0, 7)));
    assert!(is_committed(second.submit(0, 9)));
    // Stream 0 is cut before the last record of stream 1.
    assert!(is_committed(first.request(StreamRequest::CutEpoch(Epoch(0)))));
    assert!(is_committed(second.request(StreamRequest::EndOfEpoch(Epoch(0)))));
    wait_for("the next epoch", || is_committed(first.submit(1, 2)));
    wait_for("the next epoch", || is_committed(second.submit(1, 3)));

    let [raw, warning] = read(cluster, &["--shard", "1", "--json"], 0);
    assert!(raw.contains(r#""timestamp":9"#), "{raw}");
    assert!(warning.contains("raw entries") && warning.contains("--transactions"), "{warning}");

    let history = format!("{:014x}", open(cluster).history(PATIENCE).unwrap());
    let [safe, warning] = read(cluster, &["--transactions", "--json"], 0);
    let rows: Vec<serde_json::Value> = safe.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let expected = [(1, 0, 5), (0, 0, 7), (0, 1, 2)].map(|(stream, epoch, timestamp)| {
        serde_json::json!({
            "stream": stream, "history": history, "epoch": epoch, "timestamp": timestamp, "payload": "an entry"
        })
    });
    assert_eq!(rows, expected, "1/3 is beyond the watermark");
    assert_eq!(warning, "");
    assert_eq!(read(cluster, &["--transactions", "--from-stamp", "0/8", "--node", "1"], 0)[0], "an entry\n");
    assert!(read(cluster, &["--transactions", "--from-stamp", "8"], 2)[1].contains("3/1500"));

    assert!(is_committed(first.request(StreamRequest::Advance(streams::at(1, 3)))));
    let lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    let followed: Vec<String> = lines.take(4).map(Result::unwrap).collect();
    follower.kill().unwrap();
    follower.wait().unwrap();
    assert_eq!(followed, ["1 5 0", "0 7 0", "0 2 1", "1 3 1"].map(|fields| format!("{fields} 616e20656e747279")));
    engine.stop();
}

#[test]
fn stamp_of_another_history_or_a_future_epoch_is_refused() {
    let mut engine = streams::Engine::start("read-resumed");
    engine.register();
    let streams::Engine { streams: [first, second], cluster, .. } = &mut engine;
    assert!(is_committed(first.submit(0, 5)));
    assert!(is_committed(second.submit(0, 7)));
    let mut reader = open(cluster);
    let found = reader.history(PATIENCE).unwrap();
    let saved = found ^ 1;
    reader.resume(saved, streams::at(0, 5));
    for _ in 0..2 {
        assert_eq!(reader.next_transaction(Duration::ZERO), Err(TransactionReadError::OtherHistory { saved, found }));
    }
    let wanted = streams::at(1, 5);
    reader.seek(wanted);
    assert_eq!(reader.next_transaction(Duration::ZERO), Err(TransactionReadError::FutureEpoch { wanted }));

    for (history, code, printed) in [(found, 0, "an entry\n"), (saved, 2, "")] {
        let arguments = ["--transactions", "--from-stamp", "0/5", "--history", &format!("{history:014x}")];
        assert_eq!(read(cluster, &arguments, code)[0], printed);
    }
    engine.stop();
}

#[test]
fn restored_cluster_refuses_a_stamp_without_its_history() {
    let mut engine = streams::Engine::start("read-backed-up");
    engine.register();
    let streams::Engine { streams: [first, second], cluster, .. } = &mut engine;
    assert!(is_committed(first.submit(0, 5)));
    assert!(is_committed(second.submit(0, 7)));
    let mut restored = with_streams("read-restored", small(1, 3));
    let backup = restored.directory().join("backup");
    let arguments = format!("backup {} --config {}", backup.display(), cluster.config_path(NODE).display());
    crate::series::plimsoll(0, &arguments);
    engine.stop();

    plimsoll::node::Node::restore(&backup, restored.config(NODE), false).unwrap();
    start_with_sockets(&mut restored);
    let mut reader = open(&restored);
    let found = reader.history(PATIENCE).unwrap();
    let wanted = streams::at(0, 5);
    reader.seek(wanted);
    assert_eq!(reader.next_transaction(Duration::ZERO), Err(TransactionReadError::HistoryNeeded { wanted, found }));
    reader.resume(found, wanted);
    for _ in 0..2 {
        assert_eq!(reader.next_transaction(PATIENCE).unwrap().unwrap().stamp, wanted);
        // The reader has reached this stamp itself.
        reader.seek(wanted);
    }
    let [_, said] = read(&restored, &["--transactions", "--from-stamp", "0/5"], 2);
    assert!(said.contains(&format!("--history {found:014x}")), "{said}");
}

#[test]
fn cluster_without_an_engine_has_no_transactions_and_no_warning() {
    let mut cluster = one_node("read-no-engine");
    cluster.start_all().unwrap();
    assert_eq!(read(&cluster, &[], 0), ["", ""]);
    assert!(read(&cluster, &["--transactions"], 2)[1].contains("`engine.streams` is false"));
}

#[test]
fn reader_follows_transactions_through_failovers() {
    let mut cluster = with_streams("read-failovers", small(3, 3));
    start_with_sockets(&mut cluster);
    let mut members: Vec<Member> = (1..=3).map(|id| Member::attach(&cluster, id, |_| {})).collect();
    let mut reader = open(&cluster);
    let mut digest = Digest::default();
    let mut safe = Vec::new();
    let mut stamps = Vec::new();
    // Each node is lost once, and so is the node of the reader.
    for id in 1..=3 {
        safe.extend(commit(&members, id - 1, 100, 50));
        safe.extend(commit(&members, 1, 1, 3 << 20));
        stamps.extend(drain(&mut reader, &mut digest).unwrap());
        assert_eq!(stamps, safe);
        cluster.kill(NodeId(id)).unwrap();
        members.remove(0);
        safe.extend(commit(&members, 2, 10, 50));
        stamps.extend(drain(&mut reader, &mut digest).unwrap());
        assert_eq!(stamps, safe);
        cluster.start(NodeId(id)).unwrap();
        members.push(Member::attach(&cluster, id, |_| {}));
    }
    assert!(safe[0].epoch < safe[safe.len() - 1].epoch);
    let applied = &members[leader(&members).0];
    wait_for("all records", || applied.digest().records == digest.records);
    assert_eq!(applied.digest(), digest);
    for at in [0, 57, 100, 101, 170, safe.len() - 1] {
        reader.seek(safe[at]);
        assert_eq!(drain(&mut reader, &mut digest).unwrap(), safe[at..]);
    }
}

#[test]
fn plain_reader_tells_bundles() {
    let cluster = with_streams("read-raw", small(1, 1));
    let members = [Member::start(&cluster, 1, |_| {})];
    commit(&members, 0, 1, 10);
    let mut reader = Reader::open(cluster.client_options(), NODE, SHARD, Index(1)).unwrap();
    assert!(reader.has_streams());
    assert_eq!(reader.next_record(PATIENCE).unwrap().unwrap().is_bundle(), cluster.config(NODE).engine.bundles);
}

#[test]
fn reader_reports_the_stamps_that_the_log_has_dropped() {
    let cluster = &with_streams("read-wrapped", small(1, 2));
    let members = [Member::start(cluster, 1, |_| {})];
    let mut safe = commit(&members, 0, 3, 10);
    let mut overtaken = open(cluster);
    overtaken.confirm(PATIENCE).unwrap();
    assert_eq!(overtaken.next_transaction(PATIENCE).unwrap().unwrap().stamp, safe[0]);
    for round in 0..200 {
        safe.extend(commit(&members, round % 2, 1, LONG_BYTES));
    }
    let digest = &mut Digest::default();
    let error = drain(&mut overtaken, digest).unwrap_err();
    let TransactionReadError::Dropped { wanted, first } = error else { panic!("{error}") };
    assert!(wanted <= safe[3] && safe[3] < first, "{error}");
    let [_, said] = read(cluster, &["--transactions", "--from-stamp", &safe[0].to_string()], 2);
    assert!(said.contains("Continue with --from-stamp"), "{said}");

    // A checkpoint may still let the log drop more.
    let kept = wait_for_some("the oldest transactions", || drain(&mut open(cluster), digest).ok());
    assert!(kept.first().is_some_and(|oldest| *oldest >= first) && safe.ends_with(&kept), "{kept:?} from {first}");
}

#[test]
fn idle_streams_hide_no_transactions_of_a_wrapped_log() {
    let cluster = &with_streams("read-idle", small(1, 3));
    let members = [Member::start(cluster, 1, |_| {})];
    let safe = commit(&members, 0, 200, LONG_BYTES);
    let digest = &mut Digest::default();
    wait_for("a log that has wrapped around", || {
        let mut reader = open(cluster);
        reader.seek(safe[0]);
        matches!(drain(&mut reader, digest), Err(TransactionReadError::Dropped { .. }))
    });
    let last = commit(&members, 0, 1, 10)[0];
    let mut reader = open(cluster);
    let kept = drain(&mut reader, digest).unwrap();
    assert!(kept.split_last().is_some_and(|(newest, older)| *newest == last && safe.ends_with(older)), "{kept:?}");
    reader.seek(last);
    let next = commit(&members, 2, 1, 10)[0];
    assert_eq!(drain(&mut reader, digest).unwrap(), [last, next]);
}
