//! `plimsoll status` and `plimsoll top`: the state of a whole cluster.

use plimsoll::types::NodeId;

use crate::{cluster, run_expecting, run_with_input, small};

#[test]
fn status_and_top_say_first_whether_all_is_well() {
    let (mut cluster, config) = cluster("overview", &small(3));
    assert!(run_with_input(b"one\ntwo\n", &["append", "--config", &config]).status.success());
    let status = run_expecting(0, &["status", "--config", &config]);
    let first = "all is well: 3 of 3 nodes answer, 1 of 1 shards serve\n";
    assert!(status.starts_with(first), "{status}");
    assert!(status.contains(&format!("release: {} on nodes 1, 2, 3\nlevel: ", env!("CARGO_PKG_VERSION"))), "{status}");
    assert!(status.lines().all(|line| line.len() <= 80), "{status}");

    let mut top = crate::plimsoll(&["top", "--config", &config, "--count", "1"]);
    let mut top = top.stdout(std::process::Stdio::piped()).spawn().unwrap();
    while top.try_wait().unwrap().is_none() {
        assert!(run_with_input(b"a record\n", &["append", "--config", &config]).status.success());
    }
    let top = String::from_utf8(top.wait_with_output().unwrap().stdout).unwrap();
    assert!(top.starts_with(first) && top.lines().all(|line| line.len() <= 80), "{top}");
    let rows: Vec<Vec<&str>> = top.lines().skip(3).map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows.iter().map(|row| row[0]).collect::<Vec<_>>(), ["1", "2", "3"], "{top}");
    let leader = rows.iter().find(|row| row[1] == "1").unwrap();
    assert!(leader[2].parse::<u64>().unwrap() > 0 && leader[3].ends_with('s'), "{top}");

    cluster.kill(NodeId(3)).unwrap();
    cluster.await_leaders().unwrap();
    let status = run_expecting(0, &["status", "--config", &config, "--timeout", "1"]);
    assert!(status.starts_with("records commit, with problems: 2 of 3 nodes answer"), "{status}");
    assert!(status.contains("- node 3 does not answer: "), "{status}");
}
