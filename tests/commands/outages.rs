//! `append` and `read` while nodes are silent, down or behind, and with a slow input.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::time::Instant;

use plimsoll::limits::FRAME_HEADER_BYTES;
use plimsoll::types::NodeId;
use plimsoll::wire::client::{Outcome, Reply, Request, decode_requests};
use plimsoll::wire::frame::{self, FrameBuilder, FrameKind};
use rustix::process::Signal;

use crate::support::{KillOnDrop, PATIENCE, wait_for};
use crate::{NODE_1, cluster, json, output_texts, plimsoll, run, run_expecting, run_failing, run_with_input, small};

#[test]
fn append_sends_each_line_of_a_pipe_at_once() {
    let (_cluster, config) = cluster("live-pipe", &small(1));
    let mut command = plimsoll(&["append", "--config", &config, "--timeout", "10"]);
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut append = KillOnDrop(command.spawn().unwrap());
    let mut input = append.stdin.take().unwrap();
    let mut expected = String::new();
    for line in ["one", "two"] {
        // A line that arrives in pieces is one record.
        input.write_all(&line.as_bytes()[..1]).unwrap();
        input.write_all(&line.as_bytes()[1..]).unwrap();
        input.write_all(b"\n").unwrap();
        expected += &format!("{line}\n");
        wait_for(format!("{line} is appended while the pipe is open"), || {
            run_expecting(0, &["read", "--config", &config]) == expected
        });
    }
    drop(input);
    let mut printed = String::new();
    append.stdout.take().unwrap().read_to_string(&mut printed).unwrap();
    assert!(printed.starts_with("2 records committed at indices 2 to 3, 0 unknown, in"), "{printed}");
    assert_eq!(append.wait().unwrap().code(), Some(0));
}

#[test]
fn append_reports_unsent_records_as_not_appended() {
    let (mut cluster, config) = cluster("not-sent", &small(3));
    for id in [2, 3].map(NodeId) {
        cluster.kill(id).unwrap();
    }
    // The remaining node accepts records, or names a leader, until it has detected the loss.
    let begun = Instant::now();
    loop {
        let printed = run_expecting(1, &["status", "--config", &config, "--json", "--timeout", "0.5"]);
        let status = json(&printed)["shards"][0].clone();
        if status["role"].is_string() && status["role"] != "leader" && status["leader"].is_null() {
            break;
        }
        assert!(begun.elapsed() < PATIENCE, "the only running node of three still leads: {printed}");
    }
    let output = run_with_input(b"one\ntwo\n", &["append", "--config", &config, "--timeout", "1"]);
    let (printed, errors) = output_texts(&output);
    assert_eq!(output.status.code(), Some(1), "{printed}{errors}");
    assert!(printed.starts_with("0 records committed, 0 unknown, 2 not appended"), "{printed}{errors}");
    assert!(errors.contains("no leader was found; `plimsoll status`"), "{errors}");
}

/// Relays one client to a node, but keeps its submits. Rejects them as soon as `batch` have arrived, and each later one
/// at once. Returns their number when the client has gone.
fn reject_submits(listener: &TcpListener, node: SocketAddr, batch: usize) -> usize {
    let (mut client, _) = listener.accept().unwrap();
    let mut node = TcpStream::connect(node).unwrap();
    let (mut from_node, mut to_client) = (node.try_clone().unwrap(), client.try_clone().unwrap());
    std::thread::spawn(move || std::io::copy(&mut from_node, &mut to_client));
    let (mut count, mut rejections) = (0, Vec::new());
    let mut header = [0; FRAME_HEADER_BYTES];
    while client.read_exact(&mut header).is_ok() {
        let mut bytes = header.to_vec();
        bytes.resize(frame::frame_len(&header).unwrap(), 0);
        client.read_exact(&mut bytes[FRAME_HEADER_BYTES..]).unwrap();
        let count_before = count;
        for request in decode_requests(&bytes).into_iter().flatten() {
            let Request::Submit(submit) = request else { continue };
            let mut reply = FrameBuilder::new(FrameKind::Reply);
            reply.push(&Reply::Outcome { request: submit.request, outcome: Outcome::LogFull }.encode(0), 0);
            rejections.extend_from_slice(reply.finish());
            count += 1;
        }
        if count == count_before {
            node.write_all(&bytes).unwrap();
        } else if count >= batch {
            client.write_all(&std::mem::take(&mut rejections)).unwrap();
        }
    }
    count
}

/// Regression: the record that waited for room in the client was sent after the failure, and left a gap in the log.
#[test]
fn append_sends_nothing_after_a_failure() {
    let (cluster, _) = cluster("no-gap", &small(1));
    let options = cluster.client_options();
    let node = options.members[0].1.socket_addr().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let members = format!("1={}", listener.local_addr().unwrap());
    let relay = std::thread::spawn(move || reject_submits(&listener, node, options.outstanding_max));
    let name = &cluster.config(NODE_1).cluster;
    let input = b"a\n".repeat(options.outstanding_max + 10);
    let output = run_with_input(&input, &["append", "--cluster", name, "--members", &members, "--timeout", "120"]);
    let (printed, errors) = output_texts(&output);
    assert_eq!(output.status.code(), Some(1), "{printed}{errors}");
    assert!(errors.contains("the log is full"), "{printed}{errors}");
    assert_eq!(relay.join().unwrap(), options.outstanding_max);
}

#[test]
fn read_without_a_majority_needs_stale() {
    let (mut cluster, config) = cluster("stale", &small(3));
    assert!(run_with_input(b"one\ntwo\n", &["append", "--config", &config]).status.success());
    // Without --stale, every node returns all records, even if it has not yet received the last commit index.
    for id in cluster.ids() {
        let id = id.to_string();
        assert_eq!(run_expecting(0, &["read", "--config", &config, "--node", &id]), "one\ntwo\n", "node {id}");
    }
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    cluster.start(NODE_1).unwrap();
    let stale = || run(&["read", "--config", &config, "--stale", "--timeout", "1"]);
    wait_for("node 1 restarts", || stale().status.success());
    let errors = run_failing(&["read", "--config", &config, "--timeout", "1"]);
    assert!(errors.contains("no leader confirms what is committed"), "{errors}");
    assert!(errors.contains("--stale --from 1"), "{errors}");
}

#[test]
fn follow_leaves_a_frozen_node() {
    let (mut cluster, config) = cluster("frozen", &small(3));
    assert!(run_with_input(b"one\n", &["append", "--config", &config]).status.success());
    let mut command = plimsoll(&["read", "--config", &config, "--follow", "--timeout", "5"]);
    let mut follow = KillOnDrop(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut alone = plimsoll(&["read", "--config", &config, "--follow", "--node", "1", "--timeout", "1"]);
    let mut alone = KillOnDrop(alone.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(follow.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut of_one = BufReader::new(alone.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!((lines.next().unwrap(), of_one.next().unwrap()), ("one".to_owned(), "one".to_owned()));

    cluster.signal(NODE_1, Signal::STOP).unwrap();
    wait_for("two of three nodes commit a record", || {
        run_with_input(b"two\n", &["append", "--config", &config, "--timeout", "5"]).status.success()
    });
    assert_eq!(lines.next().unwrap(), "two", "the follower did not move to another node");
    assert_eq!(of_one.next(), None, "a frozen node sent a record");
    let mut errors = String::new();
    alone.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
    assert_eq!(alone.wait().unwrap().code(), Some(2));
    assert!(errors.contains("--from "), "{errors}");
}

#[test]
fn node_finds_its_data_from_any_directory() {
    let (mut cluster, config) = cluster("elsewhere", &small(1));
    cluster.kill(NODE_1).unwrap();
    cluster.reconfigure(NODE_1, |config| config.data_dir = "data".into()).unwrap();
    let data_dir = cluster.directory().canonicalize().unwrap().join("data");
    assert!(plimsoll(&["create", "--config", &config]).current_dir("/").output().unwrap().status.success());
    assert!(data_dir.join("identity.toml").exists());
    cluster.start(NODE_1).unwrap();
    cluster.await_leaders().unwrap();
    assert!(run_with_input(b"one\n", &["append", "--config", &config]).status.success());
    cluster.kill(NODE_1).unwrap();

    let mut command = plimsoll(&["node", "--with-parent", "--config", &config]);
    let _node = KillOnDrop(command.current_dir("/").stderr(Stdio::null()).spawn().unwrap());
    let begun = Instant::now();
    loop {
        let output = run(&["read", "--config", &config, "--timeout", "2"]);
        if output.status.success() {
            assert_eq!(output_texts(&output).0, "one\n");
            break;
        }
        assert!(begun.elapsed() < PATIENCE, "{:?}", output_texts(&output));
    }
}
