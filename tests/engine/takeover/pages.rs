//! The pages of the streams' rings.

use plimsoll::engine::SubmitFate;

use super::fixture::{Member, commit, leader, start_with_sockets};
use super::small;
use crate::support::wait_for;
use crate::*;

/// Returns the inodes of the rings of which a process has not mapped every page.
fn sparse_rings(pid: u32) -> Vec<String> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
    let mut lines = maps.lines();
    let mut inodes = Vec::new();
    while let Some(head) = lines.find(|line| line.contains("memfd:plimsoll-ring")) {
        let [size, resident] =
            ["Size:", "Rss:"].map(|key| lines.find_map(|line| line.strip_prefix(key)).map(str::trim));
        if size != resident {
            inodes.extend(head.split_whitespace().nth(4).map(str::to_owned));
        }
    }
    inodes
}

#[test]
fn first_record_gives_a_ring_its_pages_in_both_processes() {
    let mut cluster = with_streams("ring-pages", small(1, 3));
    start_with_sockets(&mut cluster);
    let node = cluster.pid(NODE).unwrap();
    let members = [Member::attach(&cluster, 1, |_| {})];
    let mut owned = members[0].takeover.own_stream(ShardId(1)).unwrap();
    let (_, epoch) = leader(&members);
    let rings = sparse_rings(node);
    assert_eq!(rings.len(), 3, "each stream has a ring, and an owner has no other");
    let expect_sparse = |count| {
        for pid in [std::process::id(), node] {
            let is_expected = || rings.iter().filter(|ring| sparse_rings(pid).contains(ring)).count() == count;
            wait_for(format_args!("{count} sparse rings in process {pid}"), is_expected);
        }
    };
    // The other streams get only notices.
    commit(&members, 0, 1, 8);
    expect_sparse(2);
    let stamp = owned.submit(epoch, b"a record").unwrap();
    assert_eq!(members[0].takeover.wait(stamp, PATIENCE), SubmitFate::Safe);
    expect_sparse(1);
}
