//! Engines that are killed, frozen or hung beside nodes that keep running, and what operators see of them.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::process::{Command, Stdio};

use plimsoll::client::overview::Overview;
use plimsoll::engine::{EngineState, SubmitFate, Takeover, TakeoverOptions};
use plimsoll::types::Stamp;
use rustix::net;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use super::fixture::{Member, assert_equal_tables, commit, leader, start_with_sockets};
use super::small;
use crate::support::{KillOnDrop, wait_for, wait_for_some};
use crate::*;

const CHILD_VARIABLE: &str = "PLIMSOLL_TEST_TAKEOVER_CHILD";

const HANGS: &str = "the submit hangs";

const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

also_with_bundles!(
    cluster_is_not_well_before_its_first_engine_leads,
    frozen_engine_is_replaced_and_returns_as_a_follower,
    epoch_of_a_killed_engine_ends_without_a_successor,
    hung_apply_is_replaced,
    hung_submit_is_replaced,
    silent_node_ends_the_tenure_of_its_engine,
    stop_leading_may_await_a_fate_after_a_loss_of_the_lead,
);

/// A timeout that no test waits for.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) fn running(name: &str, nodes: u32) -> Cluster {
    let mut cluster = with_streams(name, small(nodes, 2));
    start_with_sockets(&mut cluster);
    cluster
}

pub(super) fn overview(cluster: &Cluster) -> Overview {
    let options = cluster.client_options();
    let mut client = wait_for_some("a node", || Client::connect(options.clone()).ok());
    Overview::collect(&mut client, 0..2, options.deadline)
}

/// Waits until `plimsoll status` would name exactly these problems.
pub(super) fn await_problems(cluster: &Cluster, expected: &[&str]) {
    wait_for(format!("the problems {expected:?}"), || {
        overview(cluster).findings().iter().map(|problem| problem.name).eq(expected.iter().copied())
    });
}

pub(super) fn await_state(cluster: &Cluster, node: u32, state: EngineState) {
    wait_for(format!("engine {node} to be {state:?}"), || {
        overview(cluster).engines().get(&NodeId(node)) == Some(&state)
    });
}

#[test]
fn cluster_is_not_well_before_its_first_engine_leads() {
    let cluster = running("first-engine", 3);
    await_problems(&cluster, &["no_engine"]);
    for (command, code) in [("status", 1), ("wait", 0), ("charter", 0)] {
        crate::series::plimsoll(code, &format!("{command} --config {}", cluster.config_path(NODE).display()));
    }
    let members = [1, 2].map(|id| Member::attach(&cluster, id, |_| {}));
    commit(&members, 0, 1, 10);
    await_problems(&cluster, &[]);

    // The charter tells a restored cluster that its streams belong to a takeover.
    let backup = cluster.directory().join("backup");
    crate::series::plimsoll(
        0,
        &format!("backup {} --config {}", backup.display(), cluster.config_path(NODE).display()),
    );
    let mut restored = with_streams("first-engine-restored", small(1, 2));
    plimsoll::node::Node::restore(&backup, restored.config(NODE), false).unwrap();
    start_with_sockets(&mut restored);
    await_problems(&restored, &["no_engine"]);
}

/// Starts an engine beside node 1 in a process of its own, and waits until it leads.
fn leading_child(cluster: &Cluster, timeout: Duration) -> KillOnDrop {
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["takeover::failures::child", "--exact", "--ignored"])
        .env(CHILD_VARIABLE, format!("{} {}", timeout.as_millis(), cluster.config_path(NODE).display()))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn();
    let child = KillOnDrop(child.unwrap());
    await_state(cluster, 1, EngineState::Leading);
    child
}

#[test]
#[ignore = "the child process of other tests"]
fn child() {
    let Ok(arguments) = std::env::var(CHILD_VARIABLE) else { return };
    let (timeout_ms, config) = arguments.split_once(' ').unwrap();
    let mut options = Config::load(config.as_ref()).unwrap().takeover_options().unwrap();
    options.timeout = Duration::from_millis(timeout_ms.parse().unwrap());
    let member = Member::beside(options);
    member.takeover.request_lead();
    // Blocks until it is killed, or until its parent has ended.
    while std::io::stdin().read_exact(&mut [0]).is_ok() {
        let takeover = member.takeover.clone();
        std::thread::spawn(move || hang_in_submit(&takeover));
    }
}

/// Submits a record whose page never arrives, as from a mapped file on a stalled disk. Prints a line once it hangs.
#[allow(unsafe_code, reason = "maps a page without access, and handles the fault")]
fn hang_in_submit(takeover: &Takeover) {
    extern "C" fn hang(_: libc::c_int) {
        let _ = std::io::stdout().write_all(format!("\n{HANGS}\n").as_bytes());
        loop {
            std::thread::sleep(LONG_TIMEOUT);
        }
    }
    // SAFETY: no read of the page ever returns. The fault interrupts a copy, which holds no lock that `hang` needs.
    let record = unsafe {
        libc::signal(libc::SIGSEGV, hang as *const () as libc::sighandler_t);
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        let page = libc::mmap(std::ptr::null_mut(), 100, libc::PROT_NONE, flags, -1, 0);
        std::slice::from_raw_parts(page.cast::<u8>(), 100)
    };
    wait_for("a submit that hangs", || {
        takeover.request_lead();
        takeover.leading().is_some_and(|epoch| takeover.submit(SHARD, epoch, record).is_ok())
    });
}

fn signal(child: &KillOnDrop, signal: Signal) {
    kill_process(Pid::from_child(&child.0), signal).unwrap();
}

#[test]
fn killed_engine_is_replaced_and_status_sees_every_engine() {
    let mut cluster = running("takeover-killed", 3);
    await_problems(&cluster, &["no_engine"]);

    // Node 3 is a third copy.
    let members = [Member::attach(&cluster, 2, |_| {})];
    let child = leading_child(&cluster, LONG_TIMEOUT);
    await_problems(&cluster, &[]);
    drop(child);
    commit(&members, 1, 3, 10);
    await_problems(&cluster, &["no_spare_engine"]);
    let line = "engines: node 1 absent, node 2 leading, node 3 absent";
    wait_for(line, || overview(&cluster).describe_engines().as_deref() == Some(line));

    drop(members);
    await_problems(&cluster, &["no_engine"]);
    assert_eq!(overview(&cluster).unserved(), [SHARD]);
    wait_for("the markers", || cluster.ids().iter().all(|id| cluster.config(*id).data_dir.join("takeover").exists()));
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    cluster.start_all().unwrap();
    await_problems(&cluster, &["no_engine"]);

    let members = [Member::attach(&cluster, 3, |_| {})];
    commit(&members, 0, 1, 10);
    assert_equal_tables(&members, 4);
}

#[test]
fn third_copy_passes_on_a_stream_of_another_lane_once_it_is_registered() {
    let mut cluster = with_streams("takeover-lanes", ClusterOptions { lanes: 2, ..small(3, 2) });
    start_with_sockets(&mut cluster);
    let mut client = wait_for_some("a node", || Client::connect(cluster.client_options()).ok());
    wait_for("the transfer", || client.transfer(ShardId(1), NodeId(3), PATIENCE).is_ok());
    let members = [Member::attach(&cluster, 2, |options| {
        options.streams = 1;
        options.timeout = LONG_TIMEOUT;
    })];
    commit(&members, 0, 1, 10);
    await_problems(&cluster, &["no_spare_engine"]);
    // Node 3 has known for a while where its streams belong. The engine must not read the registration.
    members[0].observed().blocks = Some("apply");
    members[0].takeover.submit(SHARD, leader(&members).1, b"blocks").unwrap();
    let mut ring =
        Attachment::connect(cluster.config(NodeId(2)).engine.socket.as_deref().unwrap(), options(&cluster, 1)).unwrap();
    wait_for("the blocked engine", || members[0].observed().is_blocked);
    ring.stream_request(plimsoll::client::ring::StreamRequest::Register(ShardId(1))).unwrap();
    wait_for("the stream to move", || overview(&cluster).leader(ShardId(1)) == Some(NodeId(2)));
}

#[test]
fn frozen_engine_is_replaced_and_returns_as_a_follower() {
    let cluster = running("takeover-frozen", 3);
    let members = [Member::attach(&cluster, 2, |_| {})];
    let child = leading_child(&cluster, SHORT_TIMEOUT);
    wait_for("the end of the other tenure", || members[0].takeover.leading().is_none());
    signal(&child, Signal::STOP);
    commit(&members, 1, 3, 10);
    await_state(&cluster, 1, EngineState::Absent);
    signal(&child, Signal::CONT);
    await_problems(&cluster, &[]);
}

#[test]
fn epoch_of_a_killed_engine_ends_without_a_successor() {
    let cluster = running("takeover-no-successor", 3);
    let child = leading_child(&cluster, LONG_TIMEOUT);
    let follower = Member::attach(&cluster, 2, |options| options.may_lead = false);
    let epoch = follower.takeover.confirm_read(PATIENCE).unwrap().epoch;
    await_problems(&cluster, &["no_spare_engine"]);
    drop(child);
    wait_for("the end of the epoch", || follower.takeover.applied().epoch > epoch);
}

#[test]
fn hung_apply_is_replaced() {
    let cluster = with_streams("takeover-hung", small(3, 2));
    let short = |options: &mut TakeoverOptions| options.timeout = SHORT_TIMEOUT;
    let mut members: Vec<Member> = (1..=3).map(|id| Member::start(&cluster, id, short)).collect();
    let hung = wait_for_some("a hung leader", || {
        let (at, epoch) = leader(&members);
        members[at].observed().blocks = Some("apply");
        let stamp = members[at].takeover.submit(SHARD, epoch, b"hangs").ok();
        let is_safe =
            stamp.is_some_and(|it| members[at].takeover.wait_for_log(it, PATIENCE) == plimsoll::SubmitFate::Safe);
        members[at].observed().blocks.take_if(|_| !is_safe);
        is_safe.then_some(at)
    });
    let state_of_hung = hung as u32 + 1;
    let hung = members.remove(hung);
    commit(&members, 1, 3, 10);
    await_state(&cluster, state_of_hung, EngineState::Behind);
    hung.observed().blocks = None;
    members.push(hung);
    assert_equal_tables(&members, 4);
    await_problems(&cluster, &[]);
}

#[test]
fn hung_submit_is_replaced() {
    let cluster = running("takeover-hung-submit", 3);
    let mut child = leading_child(&cluster, SHORT_TIMEOUT);
    child.0.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    assert!(BufReader::new(child.0.stdout.as_mut().unwrap()).lines().any(|line| line.unwrap() == HANGS));
    let members = [Member::attach(&cluster, 2, |_| {})];
    commit(&members, 1, 3, 10);
    assert_equal_tables(&members, 3);
}

#[test]
fn silent_node_ends_the_tenure_of_its_engine() {
    let mut cluster = running("takeover-silent", 1);
    let members = [Member::attach(&cluster, 1, |options| options.timeout = SHORT_TIMEOUT)];
    let takeover = &members[0].takeover;
    commit(&members, 0, 1, 10);
    cluster.signal(NODE, Signal::STOP).unwrap();
    wait_for("the end of the tenure", || takeover.submit_epoch().is_none());
    wait_for("the silence", || takeover.leading().is_none() && !takeover.is_caught_up());
    cluster.signal(NODE, Signal::CONT).unwrap();
    commit(&members, 0, 1, 10);
}

#[test]
fn stop_leading_may_await_a_fate_after_a_loss_of_the_lead() {
    let mut cluster = running("takeover-joins", 1);
    let members = [Member::attach(&cluster, 1, |_| {})];
    let takeover = &members[0].takeover;
    let stamp = submit_to_a_stopped_node(&mut cluster, &members);
    wait_for("the call", || members[0].observed().is_blocked);
    // The record commits now, and cannot be applied.
    cluster.signal(NODE, Signal::CONT).unwrap();
    assert_ne!(takeover.wait(stamp, PATIENCE / 2), SubmitFate::Pending);
    members[0].observed().blocks = None;
    commit(&members, 0, 1, 10);
}

#[test]
fn stop_leading_may_await_a_fate_while_the_takeover_stops_without_its_node() {
    let mut cluster = running("takeover-joins-at-stop", 1);
    let members = [Member::attach(&cluster, 1, |options| options.timeout = LONG_TIMEOUT)];
    let takeover = &members[0].takeover;
    let stamp = submit_to_a_stopped_node(&mut cluster, &members);
    std::thread::scope(|scope| {
        scope.spawn(|| takeover.stop(Duration::ZERO).unwrap_err());
        let fate = takeover.wait(stamp, PATIENCE / 2);
        members[0].observed().blocks = None;
        assert_eq!(fate, SubmitFate::Unknown);
    });
}

/// Freezes the only node, blocks `stop_leading`, and returns the stamp of a record that the node has not read.
fn submit_to_a_stopped_node(cluster: &mut Cluster, members: &[Member]) -> Stamp {
    let (_, epoch) = leader(members);
    members[0].observed().blocks = Some("stop_leading");
    cluster.signal(NODE, Signal::STOP).unwrap();
    let pid = Pid::from_raw(cluster.pid(NODE).unwrap() as i32).unwrap();
    waitid(WaitId::Pid(pid), WaitIdOptions::STOPPED | WaitIdOptions::NOWAIT).unwrap();
    members[0].takeover.submit(SHARD, epoch, b"pending").unwrap()
}

#[test]
fn engine_fails_if_a_mount_hides_the_socket_of_its_restarted_node() {
    let mut cluster = with_streams("takeover-mounted", small(1, 2));
    let directory = cluster.directory().join("run");
    std::fs::create_dir(&directory).unwrap();
    cluster.reconfigure(NODE, |config| config.engine.socket = Some(directory.join("engine"))).unwrap();
    cluster.start_all().unwrap();
    // This path holds on to the directory, as a container's mount does.
    let opened = std::fs::File::open(&directory).unwrap();
    let socket = format!("/proc/self/fd/{}/engine", opened.as_raw_fd());
    let members = [Member::beside(TakeoverOptions::for_socket(socket, PATIENCE).unwrap())];
    commit(&members, 0, 1, 10);
    cluster.signal(NODE, Signal::TERM).unwrap();
    cluster.wait(NODE).unwrap();
    wait_for("the end of the tenure", || members[0].takeover.submit_epoch().is_none());
    cluster.start(NODE).unwrap();
    commit(&members, 0, 1, 10);

    cluster.kill(NODE).unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
    let failure = wait_for_some("the failure", || members[0].takeover.failure());
    assert_eq!(failure.kind(), plimsoll::TakeoverErrorKind::NodeAway);
    assert!(failure.to_string().contains("was deleted after it was mounted"), "{failure}");
}

#[test]
fn engine_fails_when_its_node_returns_with_another_history() {
    let mut cluster = running("takeover-history", 1);
    let members = [Member::attach(&cluster, 1, |_| {})];
    commit(&members, 0, 5, 10);
    let socket = cluster.config(NODE).engine.socket.clone().unwrap();
    let mut raw = plimsoll::EngineStream::new(Attachment::connect(&socket, options(&cluster, 8)).unwrap());
    wait_for("a watermark", || raw.poll(drop) > 0 && raw.watermark().timestamp.0 > 0);
    cluster.kill(NODE).unwrap();
    std::fs::remove_dir_all(&cluster.config(NODE).data_dir).unwrap();
    plimsoll::Node::create_empty(cluster.config(NODE), false).unwrap();
    cluster.start(NODE).unwrap();
    wait_for("the raw stream's refusal", || raw.reattach().is_err_and(|it| it.to_string().contains("founded anew")));
    let failure = wait_for_some("the failure", || members[0].takeover.failure()).to_string();
    assert!(failure.contains("the cluster was founded anew or restored"), "{failure}");
    assert_eq!(members[0].digest().records, 5);
}

#[test]
fn engine_waits_for_its_node() {
    let mut cluster = running("takeover-early", 1);
    cluster.kill(NODE).unwrap();
    let mut options = cluster.config(NODE).takeover_options().unwrap();
    options.node_wait = Duration::ZERO;
    assert!(
        Takeover::new(options.clone()).unwrap_err().to_string().contains("is a node with this engine.socket running?")
    );
    options.node_wait = PATIENCE;
    let early = std::thread::spawn(move || Member::beside(options));
    cluster.start(NODE).unwrap();
    commit(&[early.join().unwrap()], 0, 1, 10);
}

#[test]
fn engine_of_a_promoted_learner_leads() {
    let mut cluster = with_streams("takeover-promoted", small(2, 2));
    for id in cluster.ids() {
        cluster.reconfigure(id, |config| config.members[1].role = plimsoll::config::MemberRole::Learner).unwrap();
    }
    start_with_sockets(&mut cluster);
    let members = [Member::attach(&cluster, 2, |_| {})];
    await_state(&cluster, 2, EngineState::Ready);
    await_problems(&cluster, &["no_engine", "no_spare"]);
    let mut promote = Command::new(cluster.program());
    let output = promote.args(["members", "promote", "2", "--config"]).arg(cluster.config_path(NODE)).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    commit(&members, 1, 1, 10);
}

#[test]
fn engine_without_pending_records_stops_while_its_node_is_down() {
    let mut cluster = running("takeover-stop-alone", 1);
    let members = [Member::attach(&cluster, 1, |_| {})];
    commit(&members, 1, 3, 10);
    cluster.kill(NODE).unwrap();
    wait_for("the end of the lead", || members[0].takeover.leading().is_none());
    let takeover = members[0].takeover.clone();
    let stopping = std::thread::spawn(move || takeover.stop(LONG_TIMEOUT));
    wait_for("the stop", || stopping.is_finished());
    assert_eq!(stopping.join().unwrap(), Ok(()));
}

#[test]
fn takeover_waits_for_a_node_that_listens_before_it_answers() {
    let mut cluster = with_streams("takeover-mute-node", small(1, 1));
    let path = cluster.directory().join("engines");
    cluster.reconfigure(NODE, |it| it.engine.socket = Some(path.clone())).unwrap();
    let listener = net::socket(net::AddressFamily::UNIX, net::SocketType::SEQPACKET, None).unwrap();
    net::bind(&listener, &net::SocketAddrUnix::new(&path).unwrap()).unwrap();
    net::listen(&listener, 1).unwrap();
    let mut options = cluster.config(NODE).takeover_options().unwrap();
    options.node_wait = PATIENCE;
    let attaching = std::thread::spawn(|| Member::beside(options));
    // Returns when the takeover has given up this connection.
    let connection = net::accept(&listener).unwrap();
    while net::recv(&connection, &mut [0; 256], net::RecvFlags::empty()).unwrap().0 > 0 {}
    std::fs::remove_file(&path).unwrap();
    cluster.start(NODE).unwrap();
    commit(&[attaching.join().unwrap()], 0, 1, 10);
}
