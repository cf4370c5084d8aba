//! A busy-polled lane never sleeps in the kernel: strace sees only the calls of a short list, whatever its peers do.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use plimsoll::client::ring::{AttachOptions, Attachment};
use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{NodeId, ShardId};
use rustix::process::{Pid, Signal, kill_process};

use crate::ledger::Ledger;
use crate::links::uses_link;
use crate::proxy::Proxies;
use crate::support::KillOnDrop;
use crate::{cluster, stable, support, turn, wait_for};

/// Node 2 dials one peer, and is dialled by the other.
const TRACED: NodeId = NodeId(2);

/// The calls that a running lane may make, each with a text that its line must have. src/link/README.md explains them.
const ALLOWED: &[(&str, &str)] = &[
    // Sockets and events that do not block.
    ("recvfrom", ""),
    ("recvmsg", ""),
    ("recvmmsg", ""),
    ("sendto", ""),
    ("sendmsg", ""),
    ("sendmmsg", ""),
    ("read", "anon_inode:"),
    ("read", "<socket:"),
    ("write", "anon_inode:[eventfd]"),
    ("preadv2", "RWF_NOWAIT"),
    // Connections.
    ("socket", "SOCK_NONBLOCK"),
    ("connect", ""),
    ("accept4", ""),
    ("ioctl", "FIONBIO"),
    ("fcntl", "F_DUPFD_CLOEXEC"),
    ("fcntl", "F_GETFD"),
    ("fcntl", "F_SETSIG"),
    ("setsockopt", ""),
    ("getsockopt", ""),
    ("getsockname", ""),
    ("getpeername", ""),
    ("shutdown", ""),
    ("close", ""),
    // The reactor, without a wait.
    ("io_uring_enter", ""),
    ("io_uring_register", "IORING_REGISTER_FILES_UPDATE"),
    ("epoll_ctl", ""),
    ("epoll_pwait", ", 0, NULL"),
    // Other threads, and the lane's own statistics.
    ("futex", "FUTEX_WAKE"),
    ("sched_yield", ""),
    ("pread64", "/schedstat>"),
    ("clock_gettime", ""),
    // Soft-RoCE has no doorbell in memory. All other verbs are ioctls.
    ("write", "/dev/infiniband/uverbs"),
];

/// Calls that every turn makes. strace checks them by name only, and does not print them.
const UNPRINTED: &str = "recvfrom,recvmsg,recvmmsg,clock_gettime";

/// strace, attached to the lane of a node.
struct Trace {
    strace: KillOnDrop,
    path: PathBuf,
}

impl Trace {
    fn start(cluster: &Cluster) -> Trace {
        let threads = fs::read_dir(format!("/proc/{}/task", cluster.pid(TRACED).unwrap())).unwrap();
        let mut threads = threads.map(|entry| entry.unwrap().path());
        let lane = threads.find(|thread| fs::read_to_string(thread.join("comm")).is_ok_and(|name| name == "lane-0\n"));
        let path = cluster.directory().join("trace");
        let mut strace = Command::new("strace");
        strace.args(["-qq", "-y", "-s", "0", "-e", "signal=none", "-e", &format!("trace=!{UNPRINTED}"), "-o"]);
        let strace = strace.arg(&path).arg("-p").arg(lane.unwrap().file_name().unwrap()).spawn().unwrap();
        let trace = Trace { strace: KillOnDrop(strace), path };
        wait_for("strace sees a call", || fs::metadata(&trace.path).is_ok_and(|file| file.len() > 0));
        trace
    }

    /// Detaches, and returns the lines of the calls.
    fn finish(mut self) -> String {
        kill_process(Pid::from_child(&self.strace), Signal::INT).unwrap();
        self.strace.wait().unwrap();
        fs::read_to_string(&self.path).unwrap()
    }
}

fn is_allowed(line: &str) -> bool {
    let Some((name, arguments)) = line.split_once('(') else { return false };
    // The third argument is the number of completions to wait for.
    if name == "io_uring_enter" && arguments.split(", ").nth(2) != Some("0") {
        return false;
    }
    ALLOWED.iter().any(|(allowed, text)| name == *allowed && arguments.contains(text))
}

/// Submits records until the traced node has logged `line` once more than it had in `before`.
fn load_until(cluster: &Cluster, ledger: &mut Ledger, before: &str, line: &str) {
    wait_for(format!("node {TRACED} logs {line:?}"), || {
        let acknowledged = ledger.acknowledged.len();
        ledger.load(2, |ledger| ledger.acknowledged.len() >= acknowledged + 2);
        cluster.log(TRACED).matches(line).count() > before.matches(line).count()
    });
}

/// Waits until the traced node uses its preferred link for both peers.
fn await_preferred(cluster: &Cluster, link: LinkKind) {
    for peer in [NodeId(1), NodeId(3)] {
        wait_for(format!("node {TRACED} uses {link} for node {peer}"), || uses_link(cluster, TRACED, peer, link));
    }
}

fn attach_and_detach_an_engine(cluster: &Cluster) {
    let maps = || fs::read_to_string(format!("/proc/{}/maps", cluster.pid(TRACED).unwrap())).unwrap();
    let rings = || maps().matches("plimsoll-ring").count();
    let before = rings();
    let socket = cluster.config(TRACED).engine.socket.as_ref().unwrap();
    let options = AttachOptions::new(cluster.config(TRACED).cluster_id(), ShardId(0), 7);
    let attachment = Attachment::connect(socket, options).unwrap();
    assert_eq!(rings(), before + 1);
    drop(attachment);
    wait_for("the node unmaps the rings", || rings() == before);
}

#[test]
fn busy_polled_lane_makes_only_calls_that_do_not_sleep() {
    if !support::has_program("strace") {
        return;
    }
    let _turn = turn();
    let mut shape = ClusterOptions { segment_mib: 8, ..stable() };
    let preferred = shape.links.iter().copied().find(|link| *link != LinkKind::Tcp).unwrap_or(LinkKind::Udp);
    shape.links = vec![preferred, LinkKind::Tcp];
    let mut cluster = cluster("system-calls", &shape);
    let proxies = Proxies::between(&mut cluster);
    let socket = cluster.directory().join("engine.sock");
    let busy = cluster.reconfigure(TRACED, |config| {
        (config.cpu.shared, config.cpu.busy_poll) = (false, true);
        config.engine.socket = Some(socket);
    });
    busy.unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    await_preferred(&cluster, preferred);

    let trace = Trace::start(&cluster);
    let mut ledger = Ledger::open(&cluster, 0);
    if preferred == LinkKind::Udp {
        let before = cluster.log(TRACED);
        proxies.cut_datagrams(true);
        load_until(&cluster, &mut ledger, &before, "udp failed; using tcp");
        proxies.cut_datagrams(false);
    }
    for peer in [NodeId(1), NodeId(3)] {
        let before = cluster.log(TRACED);
        cluster.kill(peer).unwrap();
        load_until(&cluster, &mut ledger, &before, &format!("node {peer}: no link is up"));
        cluster.start(peer).unwrap();
        load_until(&cluster, &mut ledger, &before, &format!("connected with node {peer}"));
        await_preferred(&cluster, preferred);
    }
    attach_and_detach_an_engine(&cluster);
    let calls = trace.finish();

    let forbidden: BTreeSet<&str> = calls.lines().filter(|line| !is_allowed(line)).collect();
    // The last line may be a call from which strace has detached.
    let forbidden: Vec<&str> =
        forbidden.into_iter().filter(|line| !line.ends_with("<detached ...>")).take(30).collect();
    assert!(forbidden.is_empty(), "the lane made these calls:\n{}", forbidden.join("\n"));
    for expected in ["sendto(", "close(", "setsockopt("] {
        assert!(calls.contains(expected), "the trace lacks {expected}, so it has missed the faults");
    }
}

/// When a process with threads outgrows its table of descriptors, `accept` sleeps for a grace period of RCU.
#[test]
fn table_of_descriptors_has_room_for_all_clients_from_the_start() {
    let mut cluster = cluster("descriptor-table", &ClusterOptions { nodes: 1, ..stable() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.pid(NodeId(1)).unwrap())).unwrap();
    let size: usize = status.lines().find_map(|line| line.strip_prefix("FDSize:")).unwrap().trim().parse().unwrap();
    assert!(size >= plimsoll::limits::CLIENTS_MAX, "{size}");
}
