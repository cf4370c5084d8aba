//! Nodes of a cluster with bundles: the choice that they keep, and the rings that they accept.

mod ring;

use std::process::{Command, Output, Stdio};
use std::{fs, io};

use plimsoll::limits::{ENTRY_PAYLOAD_BYTES_MAX, RECORD_BYTES_MAX};
use plimsoll::node::Node;
use plimsoll::wire::client::{Request, StreamRequest, SubmitRequest};

use self::ring::{BUNDLE_SESSION, BundleRing, pack, packed};
use crate::support::{KillOnDrop, wait_for, wait_for_some};
use crate::*;

/// The sessions with which a takeover without bundles submits, in every release.
const PLAIN_SESSIONS: [u64; 2] = [0x7a6b_0001, 0x7a6b_0006];

/// Creates a cluster for engines, with two lanes and a socket at each node. Starts no node.
pub(crate) fn with_choice(name: &str, nodes: u32, has_bundles: bool) -> Cluster {
    let shape = ClusterOptions { nodes, lanes: 2, shards: 2, segment_mib: 8, capacity_mib: 48, ..Default::default() };
    let mut cluster = with_streams(name, shape);
    for id in cluster.ids() {
        let choose = |config: &mut Config| {
            config.engine.bundles = has_bundles;
            config.engine.socket = Some(config.data_dir.with_extension("engines"));
        };
        cluster.reconfigure(id, choose).unwrap();
    }
    cluster
}

/// Runs a command with the configuration of a node. Fails if it does not end, as a node that starts by mistake.
pub(crate) fn run(cluster: &Cluster, id: NodeId, words: &[&str]) -> Output {
    let mut command = Command::new(cluster.program());
    command.args(words).arg("--config").arg(cluster.config_path(id)).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = KillOnDrop(command.spawn().unwrap());
    let status = wait_for_some(format_args!("the end of {words:?}"), || child.try_wait().unwrap());
    let stdout = io::read_to_string(child.stdout.take().unwrap()).unwrap().into_bytes();
    let stderr = io::read_to_string(child.stderr.take().unwrap()).unwrap().into_bytes();
    Output { status, stdout, stderr }
}

/// Checks that a command has ended with this code, and has printed all these parts.
#[track_caller]
pub(crate) fn assert_printed(output: &Output, code: i32, parts: &[&str]) {
    let printed = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{printed}");
    assert!(parts.iter().all(|part| printed.contains(part)), "{printed} lacks one of {parts:?}");
}

/// Lets an engine of the cluster's kind use the log of its only node.
fn use_log(cluster: &Cluster) {
    let node = cluster.embed(NODE).unwrap();
    if cluster.config(NODE).engine.bundles {
        return BundleRing::declare(&node).commit(packed(2, 1, &pack(&[(0, b"a")])));
    }
    let mut ring = attach(|| Attachment::embedded(&node.attach_point(), options(cluster, 7)));
    await_leader(&mut ring);
    ring.stream_request(StreamRequest::Register(SHARD)).unwrap();
    drain(&mut ring);
}

#[test]
fn takeover_of_the_other_kind_is_rejected() {
    for has_bundles in [false, true] {
        let mut cluster = with_choice("bundles-attach", 1, has_bundles);
        let sessions = PLAIN_SESSIONS.map(|session| (session, !has_bundles));
        let check = |attach: &dyn Fn(u64) -> Result<Attachment, AttachError>| {
            for (session, is_accepted) in sessions.into_iter().chain([(BUNDLE_SESSION, has_bundles), (7, true)]) {
                match attach(session) {
                    Ok(_) if is_accepted => {}
                    Err(AttachError::Rejected(AttachRejection::Version)) if !is_accepted => {}
                    other => panic!("session {session:#x}: {:?}", other.map(drop)),
                }
            }
        };
        let node = cluster.embed(NODE).unwrap();
        check(&|session| Attachment::embedded(&node.attach_point(), options(&cluster, session)));
        drop(node);
        cluster.start(NODE).unwrap();
        wait_for("the socket", || Attachment::connect(socket(&cluster), options(&cluster, 8)).is_ok());
        check(&|session| Attachment::connect(socket(&cluster), options(&cluster, session)));
        let reason = format!("rejected an engine: the cluster has engine.bundles = {has_bundles}");
        wait_for("the reason", || cluster.log(NODE).contains(&reason));
    }
}

#[test]
fn raw_stream_is_rejected_and_the_node_says_why() {
    let mut cluster = with_choice("bundles-raw", 1, true);
    cluster.start(NODE).unwrap();
    cluster.await_leaders().unwrap();
    let mut ring = wait_for_some("a ring", || Attachment::connect(socket(&cluster), options(&cluster, 7)).ok());
    ring.stream_request(StreamRequest::Register(SHARD)).unwrap();
    assert!(ring.wait(PATIENCE));
    let answers = ring.poll(|reply| assert!(matches!(reply, Reply::Outcome { outcome: Outcome::Forbidden, .. })));
    assert_eq!(answers, 1);
    wait_for("the reason", || cluster.log(NODE).contains("raw streams need a cluster without that key"));
}

#[test]
fn damaged_and_oversized_bundles_get_an_error_and_stop_no_node() {
    let cluster = with_choice("bundles-damaged", 1, true);
    let node = cluster.embed(NODE).unwrap();
    let mut ring = BundleRing::declare(&node);
    let sound = pack(&[(0, b"first"), (7, b"second")]);
    ring.commit(packed(3, 2, &sound));

    let mut long_claim = sound.clone();
    long_claim[..4].fill(0xff);
    for damaged in [&sound[..sound.len() - 1], &long_claim, &pack(&[(0, b"first"), (8, b"second")])] {
        assert_eq!(ring.submit(packed(5, 2, damaged)), Outcome::Invalid);
    }
    assert_eq!(ring.submit(SubmitRequest { payload_crc: 1, ..packed(5, 2, &sound) }), Outcome::Invalid);

    let oversized = pack(&[(0, b"first"), (0, &[7; ENTRY_PAYLOAD_BYTES_MAX])]);
    let (first, second) = oversized.split_at(oversized.len() / 2);
    ring.send(Request::Submit(SubmitRequest { more_bytes: second.len() as u32, ..packed(5, 2, first) }), first);
    assert_eq!(ring.submit(packed(5, 2, second)), Outcome::Invalid, "only a lone transaction has parts");
    drop(ring);
    // A submit beyond the length of an entry or of a record is malformed, and ends its attachment.
    for (payload, more_bytes) in [(&oversized[..], 0), (first, RECORD_BYTES_MAX as u32)] {
        let mut ring = BundleRing::attach(&node);
        ring.send(Request::Submit(SubmitRequest { more_bytes, ..packed(5, 0, first) }), payload);
        wait_for("the end of the attachment", || ring.0.end.is_closed());
    }

    BundleRing::attach(&node).commit(packed(5, 2, &sound));
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let records = client.read(NODE, SHARD, Index(1), 1 << 20, None).unwrap().unwrap();
    let entries = plimsoll::log::record::records(&records.bytes).map(Result::unwrap);
    let bundles: Vec<&[u8]> = entries.filter(|it| it.header.session == BUNDLE_SESSION).map(|it| it.payload).collect();
    assert_eq!(bundles, [&sound, &sound]);
    node.stopper().stop();
    node.wait().unwrap();
}

#[test]
fn file_that_contradicts_the_directory_or_the_log_is_refused() {
    for has_bundles in [false, true] {
        let mut cluster = with_choice("bundles-choice", 1, has_bundles);
        use_log(&cluster);
        let right = cluster.config(NODE).clone();
        cluster.reconfigure(NODE, |config| config.engine.bundles = !has_bundles).unwrap();
        let reason = format!("belongs to a cluster with engine.bundles = {has_bundles}, but the configuration says");
        let backup = cluster.directory().join("backup");
        let from_disk = ["backup", backup.to_str().unwrap(), "--from", right.data_dir.to_str().unwrap()];
        for (words, code) in [(&["node"][..], 2), (&["doctor"], 1), (&from_disk, 2)] {
            assert_printed(&run(&cluster, NODE, words), code, &["engine.bundles", "`plimsoll import`"]);
        }

        let path = right.data_dir.join("identity.toml");
        let identity = fs::read_to_string(&path).unwrap();
        assert_eq!(identity.contains("bundles"), has_bundles);
        let edited =
            if has_bundles { identity.replace("bundles = true", "") } else { identity.clone() + "bundles = true" };
        fs::write(&path, edited).unwrap();
        assert_printed(&run(&cluster, NODE, &["node"]), 2, &[&format!("its log {reason}")]);
        assert_printed(&run(&cluster, NODE, &from_disk), 2, &["shard 0 belongs to a cluster with engine.bundles"]);

        fs::write(&path, identity).unwrap();
        let node = Node::start(right).unwrap();
        let warnings = node.reloader().apply(cluster.config(NODE)).unwrap().warnings();
        assert!(warnings.len() == 1 && warnings[0].starts_with("engine.bundles is fixed"), "{warnings:?}");
    }
}

#[test]
fn joining_node_with_another_choice_is_rejected() {
    for has_bundles in [true, false] {
        let mut cluster = with_choice("bundles-peers", 3, has_bundles);
        let other = NodeId(3);
        cluster.reconfigure(other, |config| config.engine.bundles = !has_bundles).unwrap();
        cluster.start_all().unwrap();
        let says_why = |log: String| {
            log.lines().any(|line| line.contains("the shared settings differ") && line.contains("engine.bundles"))
        };
        let what = std::fmt::from_fn(|f| write!(f, "a rejection: {}", cluster.all_log_tails()));
        wait_for(what, || says_why(cluster.log(other)) && says_why(cluster.log(NODE)));
    }
}

#[test]
fn status_shows_bundles() {
    for has_bundles in [false, true] {
        let mut cluster = with_choice("bundles-status", 1, has_bundles);
        cluster.start(NODE).unwrap();
        cluster.await_leaders().unwrap();
        let text = String::from_utf8(run(&cluster, NODE, &["status"]).stdout).unwrap();
        assert_eq!(text.contains("\nbundles: "), has_bundles, "{text}");
        // Shard 1 has a lane of its own, whose log holds no bundles.
        let json = run(&cluster, NODE, &["status", "--json", "--shard", "1"]).stdout;
        let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
        assert_eq!(json["has_bundles"], has_bundles, "{json}");
    }
}
