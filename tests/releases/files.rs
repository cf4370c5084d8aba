//! The small files of a data directory: journals, histories, identities and holds.

use std::fs;
use std::process::Command;

use plimsoll::client::Writer;
use plimsoll::local::Cluster;
use plimsoll::node::verify::verify_directory;
use plimsoll::types::{NodeId, ShardId};
use rustix::process::Signal;

use crate::fixture::{Kind, WRITER_RECORDS, assert_records, command, first_segment_of, fixtures, output_of};
use crate::support::{wait_for, wait_for_some};
use crate::{NODE, archives, check_each, continues, history, unpack};

const SINCE: &[&str] = &["a50add3c"];

/// The ends of the paths of all kinds of file that release 0.1.3 keeps across a restart.
const STORED_FILES: [&str; 31] = [
    "/identity.toml",
    "/identity.full.toml",
    "/peers.toml",
    "/peers.full.toml",
    "/history.toml",
    "/history.restored.toml",
    "/charters.restored.toml",
    "/incarnation",
    "/lock",
    "/complete",
    "/restoring",
    "/older-copy",
    "/takeover",
    "/way-back",
    "/capacity",
    "/resync",
    "/closed-0000",
    "/doubts-0000",
    "/journal-0000-a",
    "/journal-0000-b",
    "/lane-0000/segment-00000000.log",
    "/checkpoints/founding",
    "/checkpoints/diverged/",
    "/manifest",
    "/replica",
    "/backup/manifest.toml",
    "/backup/shard-00000",
    "/backup/stopped.toml",
    "/series/steps/000000/0000000001",
    "/device",
    "/state",
];

#[test]
fn fixtures_of_0_1_3_have_every_kind_of_file() {
    let mut listed = String::new();
    for archive in fs::read_dir(fixtures().join("a50add3c")).unwrap() {
        listed += &output_of(Command::new("tar").arg("-tzf").arg(archive.unwrap().path()));
    }
    for file in STORED_FILES {
        assert!(listed.lines().any(|path| path.ends_with(file)), "no fixture has {file}");
    }
}

/// The configuration says `saved`, so only a stored charter lets shard 1 drop its oldest records.
fn keeps_charters(cluster: &mut Cluster) {
    continues(cluster);
    let charters = output_of(&mut command(cluster, "charter --timeout 60"));
    let lines = Vec::from_iter(charters.lines());
    assert!(lines[1].starts_with("shard 1: open") && lines[1].contains("oldest"), "{charters}");
    assert!(lines[2].starts_with("shard 2: writer") && lines[2].contains("released"), "{charters}");
    let writer = Writer::open(cluster.client_options(), ShardId(2)).unwrap();
    assert_eq!(writer.committed(), WRITER_RECORDS);
}

#[test]
fn journals_and_backups_keep_their_charters() {
    check_each(Kind::Charters, SINCE, keeps_charters);
}

/// Zeroes the last two batches of a node's log: the proofs of an idle lane and of its stop, with only copies of votes.
fn lose_proofs(cluster: &Cluster, node: NodeId) {
    let path = first_segment_of(cluster, node);
    let mut segment = fs::read(&path).unwrap();
    let batches = (0..segment.len()).step_by(512).filter(|at| segment[at + 4..].starts_with(b"PLMB"));
    let first_proof = batches.rev().nth(1).unwrap();
    segment[first_proof..].fill(0);
    fs::write(path, segment).unwrap();
}

/// If all nodes lose the end of their logs, they skip terms, unless their journals have their last votes.
#[test]
fn journals_keep_the_votes_that_logs_may_have_lost() {
    for archive in archives(Kind::Charters, SINCE) {
        for (lost_copies, skips) in [(&["a"][..], false), (&["a", "b"], true)] {
            let mut cluster = unpack(Kind::Charters, &archive, "fixture");
            for node in cluster.ids() {
                for copy in lost_copies {
                    fs::remove_file(cluster.config(node).data_dir.join(format!("journal-0000-{copy}"))).unwrap();
                }
                lose_proofs(&cluster, node);
            }
            cluster.start_all().unwrap();
            output_of(&mut command(&cluster, "accept-loss --timeout 60"));
            assert_records(&cluster);
            wait_for("the doubt ends", || cluster.log(NODE).contains("the terms and votes of all shards"));
            cluster.signal(NODE, Signal::TERM).unwrap();
            cluster.wait(NODE).unwrap();
            let (_, report) = verify_directory(&cluster.config(NODE).data_dir).unwrap().remove(0);
            let term = report.shards.iter().map(|shard| shard.vote.term).max().unwrap();
            assert_eq!(term.0 > 1 << 16, skips, "term {term} without the copies {lost_copies:?}");
        }
    }
}

#[test]
fn restored_directories_complete_their_founding() {
    for archive in archives(Kind::Restored, SINCE) {
        let mut cluster = unpack(Kind::Restored, &archive, "fixture");
        let before = history(&cluster);
        assert_eq!(before["format"].as_integer(), Some(2));
        assert!(before.contains_key("founding_entry"));
        keeps_charters(&mut cluster);
        wait_for("the whole founding", || !history(&cluster).contains_key("founding_entry"));
        let upper_half = |history: &toml::Table| history["founding"].as_str().unwrap()[..8].to_owned();
        assert_eq!(upper_half(&history(&cluster)), upper_half(&before));
    }
}

#[test]
fn directories_with_a_hold_open() {
    for archive in archives(Kind::Held, SINCE) {
        let cluster = unpack(Kind::Held, &archive, "fixture");
        assert_eq!(fs::read_to_string(cluster.config(NODE).data_dir.join("way-back")).unwrap(), "0.1.2\n");
    }
    check_each(Kind::Held, SINCE, continues);
}

#[test]
fn directories_of_the_oldest_release_open_after_a_run_of_a_later_release() {
    check_each(Kind::Upgraded, SINCE, continues);
}

/// Without its mark, an older copy would raise its number at each start, until it seemed the newest.
#[test]
fn older_copies_keep_their_number() {
    for archive in archives(Kind::Outdated, SINCE) {
        let mut cluster = unpack(Kind::Outdated, &archive, "fixture");
        let outdated = NodeId(3);
        let incarnation = cluster.config(outdated).data_dir.join("incarnation");
        let before = fs::read_to_string(&incarnation).unwrap();
        cluster.start_all().unwrap();
        wait_for("the rejection", || cluster.log(outdated).contains("older copy"));
        assert_eq!(fs::read_to_string(&incarnation).unwrap(), before);
        cluster.kill(outdated).unwrap();
        let read = output_of(&mut command(&cluster, "read --output hex --timeout 60"));
        assert_eq!(
            read.lines().count(),
            fs::read_to_string(cluster.directory().join("records-0")).unwrap().lines().count()
        );
    }
}

#[test]
fn no_node_starts_after_a_refused_restore_until_a_restore_succeeds() {
    for archive in archives(Kind::Refused, SINCE) {
        let mut cluster = unpack(Kind::Refused, &archive, "fixture");
        cluster.start(NODE).unwrap();
        let status = wait_for_some("the refusal", || cluster.try_wait(NODE).unwrap());
        assert_eq!(status.code(), Some(2));
        assert!(cluster.log(NODE).contains("restore"), "{}", cluster.log(NODE));
        cluster.wait(NODE).unwrap();
        output_of(&mut command(&cluster, "restore backup"));
        continues(&mut cluster);
    }
}
