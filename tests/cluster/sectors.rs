//! Nodes whose disks lose whole sectors.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use plimsoll::config::DevicePaths;
use plimsoll::disk::segment_path;
use plimsoll::io::SegmentId;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::log::record;
use plimsoll::log::verify::LogEnd;
use plimsoll::node::Config;
use plimsoll::node::verify::{verify_device, verify_directory};
use plimsoll::types::NodeId;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::ledger::Ledger;
use crate::loop_device::LoopDevice;
use crate::survivors::stop_cleanly;
use crate::{assert_done, binary, cluster, run_documented, stable, wait_for_nodes};

const ONE: NodeId = NodeId(1);
const BLOCK: usize = 4096;
const RECORDS: usize = 900;

/// Length of the beginning of a segment or a device that holds all records.
const USED_BYTES: usize = 6 << 20;

/// Starts three nodes that look for damage every second, and commits short records. Node 1 may have a device.
fn filled(name: &str, device: Option<&Path>) -> (Cluster, Ledger) {
    fn tune(config: &mut Config) {
        relax_timeouts(config);
        (config.log.scrub_interval_s, config.log.scrub_mib_per_s) = (Some(1), Some(64));
    }
    let mut cluster = cluster(name, &ClusterOptions { segment_mib: 8, capacity_mib: 32, tune, ..stable() });
    if let Some(device) = device {
        cluster.reconfigure(ONE, |config| config.log.device = DevicePaths(vec![device.to_owned()])).unwrap();
    }
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| 100);
    ledger.load(4, |ledger| ledger.acknowledged.len() >= RECORDS);
    check(&cluster, &mut ledger);
    (cluster, ledger)
}

/// Reads all acknowledged records from every node.
pub(crate) fn check(cluster: &Cluster, ledger: &mut Ledger) {
    ledger.await_outcomes();
    ledger.check(cluster, &cluster.ids());
}

fn place_of(cluster: &Cluster, node: NodeId) -> PathBuf {
    let file = || segment_path(&cluster.lane_directories(node)[0], SegmentId(0));
    cluster.config(node).log.device.0.first().cloned().unwrap_or_else(file)
}

/// Returns the offset and the header of each record.
fn headers_in(place: &Path) -> impl Iterator<Item = (u64, record::RecordHeader)> {
    let mut bytes = vec![0; USED_BYTES];
    File::open(place).unwrap().read_exact_at(&mut bytes, 0).unwrap();
    (0..USED_BYTES).step_by(8).filter_map(move |at| Some((at as u64, record::decode(&bytes[at..]).ok()?.0.header)))
}

/// Returns the offset of the block with the first copy of an entry.
fn block_of(place: &Path, index: u64) -> u64 {
    let (at, _) = headers_in(place).find(|(_, header)| header.index == index).unwrap();
    at - at % BLOCK as u64
}

fn lose_entry(cluster: &Cluster, node: NodeId, index: u64) {
    lose_entry_in(&place_of(cluster, node), index);
}

pub(crate) fn lose_entry_in(place: &Path, index: u64) {
    let file = File::options().write(true).open(place).unwrap();
    file.write_all_at(&[0; BLOCK], block_of(place, index)).unwrap();
    file.sync_all().unwrap();
}

/// Zeroes a log from entry 800 on.
fn lose_end(cluster: &Cluster, node: NodeId) {
    let place = place_of(cluster, node);
    let file = File::options().write(true).open(&place).unwrap();
    file.write_all_at(&vec![0; USED_BYTES / 2], block_of(&place, 800)).unwrap();
}

/// Waits until a node has reported the repair of an entry, or of batches that it had in memory.
fn await_repair(cluster: &Cluster, node: NodeId, earlier_bytes: usize) {
    wait_for_nodes(cluster, "the repair", || {
        let is_repair = |line: &str| line.contains("repaired entr") || line.ends_with("from memory");
        cluster.log(node)[earlier_bytes..].lines().any(is_repair)
    });
}

/// Restarts each node, and verifies its log while it is stopped.
fn restart_whole(cluster: &mut Cluster, ledger: &mut Ledger) {
    for node in cluster.ids() {
        stop_cleanly(cluster, node);
        let config = cluster.config(node);
        let reports =
            config.log.device.0.first().map_or_else(|| verify_directory(&config.data_dir), |it| verify_device(it));
        assert_eq!(reports.unwrap()[0].1.end, LogEnd::Clean, "node {node}");
        cluster.start(node).unwrap();
        cluster.await_leaders().unwrap();
    }
    check(cluster, ledger);
    cluster.check_running().unwrap();
}

#[test]
fn running_nodes_repair_a_lost_sector_each_and_survive_a_rolling_restart() {
    let (mut cluster, mut ledger) = filled("lost-sectors", None);
    for node in cluster.ids() {
        lose_entry(&cluster, node, 200 * u64::from(node.0));
    }
    for node in cluster.ids() {
        await_repair(&cluster, node, 0);
    }
    restart_whole(&mut cluster, &mut ledger);
}

/// Freezes all nodes first, because the others would begin an election when the leader's process ends.
fn kill_all(cluster: &mut Cluster) {
    for node in cluster.ids() {
        cluster.signal(node, rustix::process::Signal::STOP).unwrap();
    }
    for node in cluster.ids() {
        cluster.kill(node).unwrap();
    }
}

/// Fills and kills three nodes, none of which has a vote after its entry 200. An election during the load would leave
/// such a vote, which states the end of the log and so ends the doubt about any hole before it.
fn crashed_without_a_late_vote(name: &str) -> (Cluster, Ledger) {
    let has_late_vote = |place: &Path| {
        let hole = block_of(place, 200);
        headers_in(place).any(|(at, header)| at >= hole && header.kind() == Some(record::RecordKind::Vote))
    };
    let mut attempts = (0..20).map(|attempt| {
        let (mut cluster, ledger) = filled(&format!("{name}-{attempt}"), None);
        kill_all(&mut cluster);
        (cluster, ledger)
    });
    let is_calm = |cluster: &Cluster| cluster.ids().into_iter().all(|node| !has_late_vote(&place_of(cluster, node)));
    attempts.find(|(cluster, _)| is_calm(cluster)).expect("some load has no election")
}

/// Gives each killed node a hole, so that it asks both others what it may have lost.
fn lose_a_sector_each(cluster: &mut Cluster, ledger: &mut Ledger) {
    for node in cluster.ids() {
        lose_entry(cluster, node, 200 * u64::from(node.0));
    }
    cluster.start_all().unwrap();
    // No node can tell whether the holes held the ends of the logs.
    crate::consent::accept_loss(cluster);
    check(cluster, ledger);
    for node in cluster.ids() {
        await_repair(cluster, node, 0);
        wait_for_nodes(cluster, "the doubt ends", || cluster.log(node).contains("the terms and votes of all shards"));
    }
    restart_whole(cluster, ledger);
}

#[test]
fn crashed_nodes_with_a_lost_sector_each_all_end_whole() {
    let (mut cluster, mut ledger) = crashed_without_a_late_vote("lost-at-start");
    lose_a_sector_each(&mut cluster, &mut ledger);
}

#[test]
fn one_copy_of_the_journal_keeps_the_votes_and_only_nodes_without_any_skip_terms() {
    for (lost_copies, skips) in [(&["a"][..], false), (&["a", "b"], true)] {
        let (mut cluster, mut ledger) = crashed_without_a_late_vote(&format!("lost-journals-{}", lost_copies.len()));
        for node in cluster.ids() {
            for copy in lost_copies {
                std::fs::remove_file(cluster.config(node).data_dir.join(format!("journal-0000-{copy}"))).unwrap();
            }
        }
        lose_a_sector_each(&mut cluster, &mut ledger);
        stop_cleanly(&mut cluster, ONE);
        let term = verify_directory(&cluster.config(ONE).data_dir).unwrap()[0].1.shards[0].vote.term;
        assert_eq!(term.0 > 1 << 16, skips, "term {term} without the copies {lost_copies:?}");
    }
}

#[test]
fn new_member_gets_all_entries_from_two_nodes_with_a_lost_sector_each() {
    let (mut cluster, mut ledger) = filled("lost-at-replace", None);
    let new = NodeId(3);
    for node in cluster.ids() {
        stop_cleanly(&mut cluster, node);
    }
    std::fs::remove_dir_all(&cluster.config(new).data_dir).unwrap();
    for node in [ONE, NodeId(2)] {
        lose_entry(&cluster, node, 200 * u64::from(node.0));
    }
    cluster.start_all().unwrap();
    let config = cluster.config_path(ONE);
    assert_done(&run_documented(binary(), "plimsoll members replace 3", &[("/etc/plimsoll/", config)]));
    check(&cluster, &mut ledger);
}

#[test]
fn node_that_loses_the_end_of_its_log_after_a_clean_stop_asks_its_peers() {
    let (mut cluster, mut ledger) = filled("lost-end", None);
    stop_cleanly(&mut cluster, ONE);
    lose_end(&cluster, ONE);
    let end = verify_directory(&cluster.config(ONE).data_dir).unwrap().remove(0).1.end;
    assert!(matches!(&end, LogEnd::Corrupt { what } if what.contains("was longer")), "{end:?}");
    cluster.start(ONE).unwrap();
    wait_for_nodes(&cluster, "the doubt ends", || cluster.log(ONE).contains("the terms and votes of all shards"));
    restart_whole(&mut cluster, &mut ledger);
}

#[test]
fn node_whose_log_is_zeroed_after_a_crash_asks_its_peers() {
    let (mut cluster, mut ledger) = filled("zeroed", None);
    let data_dir = cluster.config(ONE).data_dir.clone();
    wait_for_nodes(&cluster, "the mark", || data_dir.join("closed-0000").metadata().is_ok_and(|it| it.len() > 0));
    cluster.kill(ONE).unwrap();
    File::options().write(true).open(place_of(&cluster, ONE)).unwrap().write_all_at(&vec![0; USED_BYTES], 0).unwrap();
    let end = verify_directory(&data_dir).unwrap().remove(0).1.end;
    assert!(matches!(&end, LogEnd::Corrupt { what } if what.contains("was longer")), "{end:?}");
    cluster.start(ONE).unwrap();
    wait_for_nodes(&cluster, "the doubt ends", || cluster.log(ONE).contains("the terms and votes of all shards"));
    restart_whole(&mut cluster, &mut ledger);
}

#[test]
fn running_node_reports_a_segment_file_that_is_gone() {
    let (cluster, _) = filled("lost-file", None);
    std::fs::remove_file(place_of(&cluster, ONE)).unwrap();
    wait_for_nodes(&cluster, "status reports it", || {
        let status = Command::new(binary()).args(["status", "--config"]).arg(cluster.config_path(ONE)).output();
        String::from_utf8_lossy(&status.unwrap().stdout).contains("node 1 has a damaged segment")
    });
    assert!(cluster.log(ONE).contains("will not start again without this file"), "{}", cluster.log(ONE));
}

#[test]
fn lack_of_descriptors_is_not_taken_for_a_lost_file() {
    let (cluster, _) = filled("scrub-without-descriptors", None);
    let node = Pid::from_raw(cluster.pid(ONE).unwrap() as i32);
    let before = prlimit(node, Resource::Nofile, Rlimit { current: Some(3), ..getrlimit(Resource::Nofile) }).unwrap();
    // The files are checked as often as the log is searched here, and a loss is reported at the second check.
    wait_for_nodes(&cluster, "four searches fail", || cluster.log(ONE).matches("cannot search the log").count() >= 4);
    prlimit(node, Resource::Nofile, before).unwrap();
    assert!(!cluster.log(ONE).contains("will not start again without this file"), "{}", cluster.log(ONE));
}

#[test]
fn lost_sector_of_a_raw_device_is_repaired() {
    let Some(device) = LoopDevice::attach(64, 512) else { return };
    let (mut cluster, mut ledger) = filled("lost-on-device", Some(device.path()));
    kill_all(&mut cluster);
    lose_a_sector_each(&mut cluster, &mut ledger);
}

#[test]
#[ignore = "needs a device that refuses reads: run tests/vm/guest/read-errors.sh"]
fn read_errors_of_a_device_are_repaired() {
    let [device, program] = ["PLIMSOLL_DECAYING_DEVICE", "PLIMSOLL_REFUSE_BLOCK"]
        .map(|name| PathBuf::from(std::env::var_os(name).expect(name)));
    let refuse = |offset: u64| assert!(Command::new(&program).arg(offset.to_string()).status().unwrap().success());
    let (mut cluster, mut ledger) = filled("read-errors", Some(&device));
    assert!(cluster.log(ONE).contains("disk uring"), "{}", cluster.log(ONE));
    let blocks = [200, 400, 600].map(|index| block_of(&device, index));
    // The node has no batch in memory after a restart.
    restart_whole(&mut cluster, &mut ledger);
    refuse(blocks[0]);
    await_repair(&cluster, ONE, 0);
    check(&cluster, &mut ledger);

    cluster.kill(ONE).unwrap();
    let earlier_bytes = cluster.log(ONE).len();
    // The last of these blocks was never written.
    for offset in [blocks[1], blocks[2], USED_BYTES as u64] {
        refuse(offset);
    }
    cluster.start(ONE).unwrap();
    await_repair(&cluster, ONE, earlier_bytes);
    check(&cluster, &mut ledger);
    restart_whole(&mut cluster, &mut ledger);
    cluster.log(ONE).lines().filter(|line| line.contains("repair")).for_each(|line| println!("{line}"));
}

#[test]
fn founder_that_has_lost_the_change_of_members_does_not_lead_alone() {
    let mut cluster = cluster("lost-growth", &ClusterOptions { segment_mib: 8, capacity_mib: 32, ..stable() });
    let (whole, others) = (cluster.config(ONE).clone(), [NodeId(2), NodeId(3)]);
    cluster.reconfigure(ONE, |config| config.members.truncate(1)).unwrap();
    cluster.start(ONE).unwrap();
    crate::wait_for("node 1 serves", || plimsoll::Client::connect(cluster.client_options()).is_ok());
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| 100);
    ledger.load(4, |ledger| ledger.acknowledged.len() >= 200);
    ledger.await_outcomes();
    stop_cleanly(&mut cluster, ONE);
    cluster.reconfigure(ONE, |config| config.clone_from(&whole)).unwrap();
    cluster.start_all().unwrap();
    crate::wait_for("node 1 serves", || plimsoll::Client::connect(cluster.client_options()).is_ok());
    let add =
        Command::new(binary()).args(["members", "add", "2", "3", "--config"]).arg(cluster.config_path(ONE)).output();
    assert_done(&add.unwrap());
    for node in cluster.ids() {
        stop_cleanly(&mut cluster, node);
    }
    let place = place_of(&cluster, ONE);
    File::options().write(true).open(&place).unwrap().write_all_at(&vec![0; 1 << 20], block_of(&place, 150)).unwrap();
    cluster.start(ONE).unwrap();
    wait_for_nodes(&cluster, "it waits for its peers", || cluster.log(ONE).contains("until node 2, 3"));
    for node in others {
        cluster.start(node).unwrap();
    }
    cluster.await_leaders().unwrap();
    check(&cluster, &mut ledger);
}

/// Stops three voters and their learner. The voters start again, and some have lost the end of their logs.
fn start_with_holes_and_a_dead_learner(name: &str, damaged: &[NodeId]) -> (Cluster, Ledger) {
    fn tune(config: &mut Config) {
        relax_timeouts(config);
        config.members[3].role = plimsoll::config::MemberRole::Learner;
    }
    let options = ClusterOptions { nodes: 4, segment_mib: 8, capacity_mib: 32, tune, ..stable() };
    let mut cluster = cluster(name, &options);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| 100);
    ledger.load(4, |ledger| ledger.acknowledged.len() >= RECORDS);
    check(&cluster, &mut ledger);
    // A handover would begin a term, whose entries a node that has stopped earlier knows that it cannot have lost.
    let leader = cluster.await_leaders().unwrap()[0];
    for node in [4, 1, 2, 3].map(NodeId).into_iter().filter(|node| *node != leader).chain([leader]) {
        stop_cleanly(&mut cluster, node);
    }
    for &node in damaged {
        lose_end(&cluster, node);
    }
    for node in [1, 2, 3].map(NodeId) {
        cluster.start(node).unwrap();
    }
    (cluster, ledger)
}

#[test]
fn node_with_a_hole_needs_no_learner_while_the_other_voters_have_a_leader() {
    let (cluster, mut ledger) = start_with_holes_and_a_dead_learner("needless-learner", &[ONE]);
    wait_for_nodes(&cluster, "the doubt ends", || cluster.log(ONE).contains("the terms and votes of all shards"));
    ledger.check(&cluster, &[ONE]);
    assert!(!cluster.log(ONE).contains("a majority of the voters"));
}

#[test]
fn voters_with_holes_wait_for_a_dead_learner_until_a_reload_deletes_its_table() {
    let voters = [1, 2, 3].map(NodeId);
    let (mut cluster, mut ledger) = start_with_holes_and_a_dead_learner("awaited-learner", &voters[..2]);
    let plimsoll = |word: &str, config: &Path| Command::new(binary()).args([word, "--config"]).arg(config).output();
    wait_for_nodes(&cluster, "status names the learner, and no other node", || {
        let status = String::from_utf8(plimsoll("status", cluster.config_path(ONE)).unwrap().stdout).unwrap();
        status.contains("node 4 must answer before node 1, 2, which may have lost entries, goes on with shard 0")
            && status.matches("must answer").count() == 1
    });
    assert!(!cluster.log(ONE).contains("the terms and votes of all shards"));
    for node in voters {
        cluster.reconfigure(node, |config| config.members.truncate(3)).unwrap();
        assert_done(&plimsoll("reload", cluster.config_path(node)).unwrap());
    }
    crate::consent::await_stop(&cluster, &[1, 2]);
    assert_done(&plimsoll("accept-loss", cluster.config_path(ONE)).unwrap());
    wait_for_nodes(&cluster, "the doubt ends", || cluster.log(ONE).contains("the terms and votes of all shards"));
    ledger.check(&cluster, &voters);
}

#[test]
fn status_names_a_node_without_room_for_its_journal_until_its_restart() {
    let (mut cluster, _) = filled("no-journal", None);
    let config = cluster.config_path(ONE).to_owned();
    let status = || {
        let output = Command::new(binary()).args(["status", "--config"]).arg(&config).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    stop_cleanly(&mut cluster, ONE);
    let copy = cluster.config(ONE).data_dir.join("journal-0000-a");
    std::fs::remove_file(&copy).unwrap();
    std::os::unix::fs::symlink("/dev/full", &copy).unwrap();
    cluster.start(ONE).unwrap();
    wait_for_nodes(&cluster, "status warns", || status().contains("node 1 runs without a journal"));
    stop_cleanly(&mut cluster, ONE);
    cluster.start(ONE).unwrap();
    wait_for_nodes(&cluster, "the warning ends", || status().contains("all is well"));
}
