//! Clusters that have run for ten years at a rack's rate. `src/node/README.md` lists the counters.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use plimsoll::disk::segment_path;
use plimsoll::io::SegmentId;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::log::record::{self, RecordHeader, RecordKind};
use plimsoll::node::Node;
use plimsoll::types::{NodeId, crc32c};

use crate::ledger::Ledger;
use crate::sectors::{check, lose_entry_in};
use crate::{assert_done, binary, cluster, stable, wait_for_nodes};

const INDEX: u64 = 1 << 50;
const WRITE_SEQUENCE: u64 = 1 << 46;
const INCARNATION: u64 = 340_000_000;

/// The term to which a node of release 0.1.2 with that incarnation skips after a hole.
const TERM: u64 = INCARNATION << 16;

/// Writes a backup of one shard that has dropped all its entries.
fn write_backup(cluster: &Cluster) -> std::path::PathBuf {
    let directory = cluster.directory().join("backup");
    fs::create_dir(&directory).unwrap();
    let kind = RecordKind::Base as u8;
    let payload_crc = record::payload_crc(&[]);
    let header = RecordHeader { term: TERM, serial: INDEX, session: 7, kind, payload_crc, ..Default::default() };
    let mut base = vec![0; record::span_bytes(0)];
    record::encode(header, &[], &mut base);
    let shard = [&(base.len() as u64).to_le_bytes()[..], &base].concat();
    fs::write(directory.join("shard-00000"), &shard).unwrap();
    let manifest = format!(
        "format = 1\ncluster = \"{:016x}\"\nstreams = false\ncheckpoint = false\n\
         [[shard]]\nfirst = {}\nlast = {INDEX}\nbytes = {}\n",
        header.session,
        INDEX + 1,
        shard.len()
    );
    fs::write(directory.join("manifest.toml"), manifest).unwrap();
    directory
}

/// Gives the only segment of a restored log this number, and its batches late sequences and a late incarnation.
fn age_log(cluster: &Cluster, node: NodeId, segment: u32) {
    let directory = &cluster.lane_directories(node)[0];
    let file = fs::File::options().read(true).write(true).open(segment_path(directory, SegmentId(0))).unwrap();
    let mut previous_crc = None;
    for offset in (0..1 << 16).step_by(512) {
        let mut header = [0; 64];
        file.read_exact_at(&mut header, offset).unwrap();
        if &header[4..8] != b"PLMB" {
            continue;
        }
        for at in [24, 32] {
            let sequence = u64::from_le_bytes(header[at..at + 8].try_into().unwrap()) + WRITE_SEQUENCE;
            header[at..at + 8].copy_from_slice(&sequence.to_le_bytes());
        }
        let words = [(20, Some(segment)), (56, Some(segment)), (60, Some(100_000)), (40, previous_crc)];
        for (at, word) in words.into_iter().filter_map(|(at, word)| Some((at, word?))) {
            header[at..at + 4].copy_from_slice(&word.to_le_bytes());
        }
        let crc = crc32c(&header[4..]);
        header[..4].copy_from_slice(&crc.to_le_bytes());
        previous_crc = Some(crc);
        file.write_all_at(&header, offset).unwrap();
    }
    fs::rename(segment_path(directory, SegmentId(0)), segment_path(directory, SegmentId(segment.into()))).unwrap();
    let _ = fs::remove_file(segment_path(directory, SegmentId(1)));
    let _ = fs::remove_file(cluster.config(node).data_dir.join("closed-0000"));
}

/// Starts three old nodes whose logs begin with these segments.
fn old_cluster(name: &str, segments: [u32; 3]) -> Cluster {
    let mut cluster = cluster(name, &ClusterOptions { segment_mib: 8, capacity_mib: 64, ..stable() });
    let backup = write_backup(&cluster);
    Node::restore(&backup, cluster.config(NodeId(1)), false).unwrap();
    crate::join_and_stop(&mut cluster);
    for (node, segment) in cluster.ids().into_iter().zip(segments) {
        fs::write(cluster.config(node).data_dir.join("incarnation"), format!("{INCARNATION:010}\n")).unwrap();
        age_log(&cluster, node, segment);
    }
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    cluster
}

fn plimsoll(cluster: &Cluster, words: &[&str]) -> std::process::Output {
    Command::new(binary()).args(words).arg("--config").arg(cluster.config_path(NodeId(1))).output().unwrap()
}

/// Gives node 3 an empty directory, with which it knows no term and no index.
fn replace_last_node(cluster: &mut Cluster) {
    let node = NodeId(3);
    fs::remove_dir_all(&cluster.config(node).data_dir).unwrap();
    cluster.start(node).unwrap();
    assert_done(&plimsoll(cluster, &["members", "replace", "3"]));
}

#[test]
fn old_cluster_survives_two_holes_and_takes_a_new_disk() {
    const SEGMENT: u32 = 3_000_000_000;
    let mut cluster = old_cluster("old-age", [SEGMENT; 3]);
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| 100);
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 600);
    check(&cluster, &mut ledger);
    for node in cluster.ids() {
        cluster.kill(node).unwrap();
    }
    for node in [NodeId(1), NodeId(2)] {
        let segment = segment_path(&cluster.lane_directories(node)[0], SegmentId(SEGMENT.into()));
        lose_entry_in(&segment, INDEX + 200 * u64::from(node.0));
    }
    cluster.start_all().unwrap();
    crate::consent::accept_loss(&cluster);
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 700);
    check(&cluster, &mut ledger);
    cluster.kill(NodeId(3)).unwrap();
    replace_last_node(&mut cluster);
    check(&cluster, &mut ledger);
}

#[test]
fn log_warns_and_stops_before_its_segment_numbers_wrap() {
    let mut cluster = old_cluster("old-segments", [1000, 1000, u32::MAX - 18]);
    let status = String::from_utf8(plimsoll(&cluster, &["status"]).stdout).unwrap();
    assert!(status.contains("node 3 has used most of the segment numbers"), "{status}");
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| 100_000);
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 300);
    wait_for_nodes(&cluster, "node 3 ends", || cluster.log(NodeId(3)).contains("all its segment numbers"));
    assert_eq!(cluster.wait(NodeId(3)).unwrap().code(), Some(2));
    cluster.await_leaders().unwrap();
    replace_last_node(&mut cluster);
    check(&cluster, &mut ledger);
}
