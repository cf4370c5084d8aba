//! Damaged logs, which the nodes repair from each other.

use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use plimsoll::client::Reader;
use plimsoll::disk::segment_path;
use plimsoll::io::SegmentId;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{Index, NodeId, ShardId};

use crate::metrics::get;
use crate::survivors::{append, run, started, stop_cleanly};
use crate::{stable, wait_for};

const RECORDS: [&str; 3] = ["first needle", "second needle", "third needle"];

/// Returns a stopped cluster whose nodes all have the records.
fn stopped_cluster(name: &str) -> Cluster {
    let mut cluster = started(name, &ClusterOptions { segment_mib: 8, capacity_mib: 32, admin: true, ..stable() });
    append(&cluster, NodeId(1), &(RECORDS.join("\n") + "\n"));
    for node in cluster.ids() {
        wait_for("every node has the records", || read(&cluster, node, Index(1)).0 == RECORDS);
    }
    for node in cluster.ids() {
        stop_cleanly(&mut cluster, node);
    }
    cluster
}

/// Returns the records that a node has committed from `from` on, and the position and text of an error behind them.
fn read(cluster: &Cluster, node: NodeId, from: Index) -> (Vec<String>, Option<(Index, String)>) {
    let mut records = Vec::new();
    let Ok(mut reader) = Reader::open(cluster.client_options(), node, ShardId(0), from) else { return (records, None) };
    loop {
        match reader.next_record(Duration::ZERO) {
            Ok(Some(record)) => records.push(String::from_utf8_lossy(record.payload).into_owned()),
            Ok(None) => return (records, None),
            Err(error) => return (records, Some((reader.position(), error.to_string()))),
        }
    }
}

fn first_segment(cluster: &Cluster, node: NodeId) -> PathBuf {
    segment_path(&cluster.lane_directories(node)[0], SegmentId(0))
}

/// Flips a bit `back_bytes` before the last copy of a record's payload. Returns the offset and the original byte.
fn flip(cluster: &Cluster, node: NodeId, record: &str, back_bytes: usize) -> (u64, u8) {
    let file = std::fs::File::options().read(true).write(true).open(first_segment(cluster, node)).unwrap();
    let mut bytes = vec![0; 2 << 20];
    file.read_exact_at(&mut bytes, 0).unwrap();
    let at = bytes.windows(record.len()).rposition(|found| found == record.as_bytes()).unwrap() - back_bytes;
    file.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
    file.sync_all().unwrap();
    (at as u64, bytes[at])
}

#[test]
fn nodes_with_damage_at_different_places_all_end_whole() {
    let mut cluster = stopped_cluster("repair");
    let mut flips = Vec::new();
    for (number, node) in cluster.ids().into_iter().enumerate() {
        // Each record keeps one whole payload. Its header is damaged there.
        for (other, record) in RECORDS.iter().enumerate() {
            flips.push((node, flip(&cluster, node, record, if other == number { 40 } else { 0 })));
        }
    }
    cluster.start_all().unwrap();
    for node in cluster.ids() {
        wait_for("the node serves all records", || read(&cluster, node, Index(1)).0 == RECORDS);
        wait_for("the log lines", || cluster.log(node).matches("lane 0: repaired ").count() == 3);
        wait_for("the metrics", || {
            let page = get(&cluster, node, "/metrics").2;
            page.contains("plimsoll_log_repairs_total{lane=\"0\"} 3\n")
                && page.contains("plimsoll_log_damaged{lane=\"0\"} 0\n")
        });
    }
    cluster.check_running().unwrap();
    for (node, (offset, original)) in flips {
        assert_eq!(std::fs::read(first_segment(&cluster, node)).unwrap()[offset as usize], original, "node {node}");
    }
}

#[test]
fn entry_that_is_damaged_everywhere_is_named_and_hides_no_other() {
    let mut cluster = stopped_cluster("no-copy");
    for node in cluster.ids() {
        flip(&cluster, node, RECORDS[1], 0);
    }
    cluster.start_all().unwrap();
    append(&cluster, NodeId(1), "later\n");
    let node = NodeId(2);
    let mut found = (Vec::new(), None);
    wait_for("the error", || {
        found = read(&cluster, node, Index(1));
        found.1.as_ref().is_some_and(|(_, error)| error.contains("is damaged"))
    });
    let (before, Some((index, error))) = found else { unreachable!("there was an error") };
    assert_eq!(before, [RECORDS[0]]);
    assert!(error.contains(&format!("entry {index} of shard 0 is damaged")), "{error}");
    let advice = String::from_utf8(crate::health::run(&cluster, &["read", "--timeout", "60"]).stderr).unwrap();
    assert!(advice.contains("skip this entry with --from"), "{advice}");
    wait_for("the records behind the damage", || read(&cluster, node, index.next()).0 == [RECORDS[2], "later"]);
    cluster.check_running().unwrap();
}

#[test]
fn append_may_skip_a_damaged_record_unless_it_is_the_last() {
    let mut cluster = started("resume-damage", &ClusterOptions { segment_mib: 8, capacity_mib: 32, ..stable() });
    // The damage lies in the first part of a long record.
    let input = cluster.directory().join("input").display().to_string();
    std::fs::write(&input, format!("first needle{}\nsecond needle\n", "x".repeat(1_500_000))).unwrap();
    let arguments = ["append", "--resume", "--timeout", "60", "--input", &input];
    let resume = |cluster: &Cluster, more: &[&str]| run(cluster, NodeId(1), &[&arguments, more].concat(), "");
    assert!(resume(&cluster, &[]).status.success());
    for node in cluster.ids() {
        wait_for("every node has the records", || read(&cluster, node, Index(1)).0.len() == 2);
    }
    for (record, code, message) in [(RECORDS[0], 0, "cannot read them"), (RECORDS[1], 2, "cannot be compared")] {
        for node in cluster.ids() {
            stop_cleanly(&mut cluster, node);
        }
        for node in cluster.ids() {
            flip(&cluster, node, record, 0);
        }
        cluster.start_all().unwrap();
        wait_for(message, || {
            let output = resume(&cluster, &[]);
            output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains(message)
        });
        wait_for("the result with consent", || resume(&cluster, &["--skip-dropped"]).status.code() == Some(code));
    }
}
