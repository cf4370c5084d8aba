//! Handles that a forked child inherits report no success there, and keep working in the parent. `tests/ffi/guest.c`
//! checks the child's descriptors and memory.
#![allow(clippy::unwrap_used)]
#![allow(unsafe_code, reason = "forks")]

mod support;

use std::fs::{File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use plimsoll::checkpoint::CheckpointStore;
use plimsoll::client::ring::{AttachOptions, Attachment, Outcome, Reply};
use plimsoll::client::{Client, Reader, Submit, SubmitOutcome};
use plimsoll::engine::{Engine, SafeRecord, SubmitFate, SubmitRefusal, Takeover};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::{Config, Node};
use plimsoll::types::{Acks, ClusterId, Epoch, Index, NodeId, ShardId, Timestamp};
use rustix::process::{Pid, WaitOptions, waitpid};

use crate::support::{PATIENCE, cluster_dir, require_success, temp_dir, wait_for};

const SHARD: ShardId = ShardId(0);

/// Runs `check` in a forked child, which gets a copy of `handles` to use and to drop.
fn in_child<T>(handles: T, check: impl FnOnce(T)) -> T {
    // SAFETY: the child never returns to the test harness, and the C library keeps its allocator usable there.
    let child = unsafe { libc::fork() };
    if child == 0 {
        // SAFETY: the signal ends a child that hangs.
        unsafe { libc::alarm(PATIENCE.as_secs() as u32) };
        let checked = catch_unwind(AssertUnwindSafe(|| check(handles)));
        if let Err(panic) = &checked {
            let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
            // The harness captures the panic's own output in memory.
            let _ = writeln!(io::stderr(), "in the child: {}", text.unwrap_or_default());
        }
        // SAFETY: ends the child without the destructors of the parent's values.
        unsafe { libc::_exit(checked.is_err().into()) };
    }
    let (_, status) = waitpid(Pid::from_raw(child), WaitOptions::empty()).unwrap().unwrap();
    assert_eq!(status.exit_status(), Some(0), "{status:?}");
    handles
}

#[track_caller]
fn assert_inherited<T>(result: Result<T, impl ToString>) {
    let error = result.err().expect("an inherited handle has reported success").to_string();
    assert!(error.contains("inherited over fork"), "{error}");
}

/// Starts a node in this process. The cluster reserves its directory and ports.
fn start_node(name: &str, has_streams: bool) -> (Cluster, Config, Node) {
    let shape = ClusterOptions { nodes: 1, segment_mib: 8, capacity_mib: 64, chunks: 4, ..ClusterOptions::default() };
    let cluster = Cluster::new(Path::new(env!("CARGO_BIN_EXE_plimsoll")), &cluster_dir(name), &shape).unwrap();
    let mut config = cluster.config(NodeId(1)).clone();
    config.engine.streams = has_streams;
    config.engine.socket = Some(cluster.directory().join("socket"));
    Node::create_empty(&config, false).unwrap();
    let node = Node::start(config.clone()).unwrap();
    (cluster, config, node)
}

fn outcomes_of_client(client: &mut Client) -> Vec<SubmitOutcome> {
    let mut completions = Vec::new();
    while client.outstanding() > 0 {
        client.poll(PATIENCE, &mut completions);
    }
    completions.iter().map(|completion| completion.outcome).collect()
}

fn outcomes_of_ring(ring: &mut Attachment) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    while ring.outstanding() > 0 {
        ring.wait(PATIENCE);
        ring.poll(|reply| {
            if let Reply::Outcome { outcome, .. } = reply {
                outcomes.push(outcome);
            }
        });
    }
    outcomes
}

#[test]
fn inherited_client_sends_nothing() {
    let (cluster, _, _node) = start_node("forks-client", false);
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let reader = Reader::open_any(cluster.client_options(), SHARD, Index(1)).unwrap();
    client.submit(Submit::new(SHARD, b"of the parent")).unwrap();
    let (mut client, mut reader) = in_child((client, reader), |(mut client, mut reader)| {
        client.submit(Submit::new(SHARD, b"never sent")).unwrap();
        client.flush();
        assert_eq!(outcomes_of_client(&mut client), [SubmitOutcome::Unknown, SubmitOutcome::Withdrawn]);
        assert_inherited(client.last_error().map_or(Ok(()), Err));
        assert_inherited(client.read_index(SHARD, PATIENCE));
        assert_inherited(reader.next_record(PATIENCE));
        let mut own = Client::connect(cluster.client_options()).unwrap();
        drop((client, reader));
        own.submit(Submit::new(SHARD, b"of the child")).unwrap();
        assert!(outcomes_of_client(&mut own)[0].is_committed());
    });
    assert!(outcomes_of_client(&mut client)[0].is_committed());
    reader.confirm(PATIENCE).unwrap();
    let log = std::iter::from_fn(|| reader.next_record(Duration::ZERO).unwrap().map(|record| record.payload.to_vec()));
    assert_eq!(log.collect::<Vec<_>>(), [&b"of the child"[..], b"of the parent"]);
}

#[test]
fn inherited_attachment_has_ended() {
    let (cluster, config, node) = start_node("forks-ring", false);
    let mut client = Client::connect(cluster.client_options()).unwrap();
    wait_for("the node leads", || client.read_index(SHARD, PATIENCE).is_ok());
    let options = |session| AttachOptions::new(config.cluster_id(), SHARD, session);
    let embedded = Attachment::embedded(&node.attach_point(), options(1)).unwrap();
    let connected = Attachment::connect(config.engine.socket.as_ref().unwrap(), options(2)).unwrap();
    let submit = |ring: &mut Attachment| ring.submit(b"a record", Timestamp(0), Epoch(0), Acks::Quorum);
    for mut ring in [embedded, connected] {
        submit(&mut ring).unwrap();
        let mut ring = in_child(ring, |mut ring| {
            assert_eq!(outcomes_of_ring(&mut ring), [Outcome::Unknown]);
            assert_inherited(submit(&mut ring));
            assert_inherited(ring.reattach());
            assert!(!ring.is_attached());
        });
        submit(&mut ring).unwrap();
        let outcomes = outcomes_of_ring(&mut ring);
        assert!(matches!(outcomes[..], [Outcome::Committed { .. }, Outcome::Committed { .. }]), "{outcomes:?}");
    }
}

#[test]
fn child_may_write_a_checkpoint_but_not_save_it() {
    let directory = temp_dir();
    let writer = CheckpointStore::new(directory.path().to_owned()).begin(ClusterId(1), vec![Index(1)]).unwrap();
    let writer = in_child(writer, |writer| {
        std::fs::write(writer.path().join("tables"), "of the child").unwrap();
        assert_inherited(writer.save());
    });
    assert!(matches!(File::open(writer.path().join("..")).unwrap().try_lock(), Err(TryLockError::WouldBlock)));
    assert_eq!(std::fs::read(writer.save().unwrap().path().join("tables")).unwrap(), b"of the child");
}

#[test]
fn orphan_keeps_its_unfinished_checkpoint() {
    let directory = temp_dir();
    let (ours, mut orphans) = UnixStream::pair().unwrap();
    orphans.set_read_timeout(Some(PATIENCE)).unwrap();
    in_child((), |()| {
        let writer = CheckpointStore::new(directory.path().to_owned()).begin(ClusterId(1), vec![Index(1)]).unwrap();
        // SAFETY: this process has one thread.
        if unsafe { libc::fork() } == 0 {
            orphans.write_all(&[0]).unwrap();
            orphans.read_exact(&mut [0]).unwrap();
        }
        // A killed engine drops nothing.
        std::mem::forget(writer);
    });
    (&ours).read_exact(&mut [0]).unwrap();
    let unfinished = File::open(std::fs::read_dir(directory.path()).unwrap().next().unwrap().unwrap().path()).unwrap();
    let locked = unfinished.try_lock();
    (&ours).write_all(&[0]).unwrap();
    assert!(matches!(locked, Err(TryLockError::WouldBlock)), "the node could delete it: {locked:?}");
    wait_for("the orphan's end releases the checkpoint", || unfinished.try_lock().is_ok());
}

struct NoTables;

impl Engine for NoTables {
    fn apply(&mut self, _: SafeRecord<'_>) -> io::Result<()> {
        Ok(())
    }

    fn save(&mut self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn inherited_takeover_has_failed_and_its_node_is_left_alone() {
    let (_cluster, config, node) = start_node("forks-takeover", true);
    let takeover = Takeover::new(node.takeover_options()).unwrap();
    takeover.start(NoTables).unwrap();
    let epoch = takeover.wait_until_leading(PATIENCE).unwrap();
    let before = takeover.submit(SHARD, epoch, b"before").unwrap();
    let (takeover, node) = in_child((takeover, node), |(takeover, node)| {
        assert_eq!(takeover.submit(SHARD, epoch, b"never sent"), Err(SubmitRefusal::NotLeading));
        assert_eq!(takeover.wait(before, PATIENCE), SubmitFate::Unknown);
        assert_eq!((takeover.leading(), takeover.is_caught_up()), (None, false));
        assert_inherited(takeover.failure().map_or(Ok(()), Err));
        assert_inherited(takeover.stop(PATIENCE));
        assert_inherited(Takeover::new(node.takeover_options()));
        assert_inherited(node.reloader().reload(&config));
        drop(node);
    });
    let after = takeover.submit(SHARD, epoch, b"after").unwrap();
    assert_eq!(takeover.wait(after, PATIENCE), SubmitFate::Safe);
    assert_eq!(node.reloader().reload(&config), Ok(Vec::new()));
    takeover.stop(PATIENCE).unwrap();
}

/// Runs `check` in a forked process with the id 1.
fn in_new_pid_namespace(check: impl FnOnce()) {
    in_child((), |()| {
        // SAFETY: the call takes no pointer, and concerns only the later children of this child.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWPID) }, 0);
        in_child((), |()| check());
    });
}

#[test]
fn children_with_equal_process_ids_draw_different_sessions() {
    if require_success("a PID namespace", Command::new("unshare").args(["--pid", "--fork", "true"])).is_none() {
        return;
    }
    let (cluster, _, _node) = start_node("forks-sessions", false);
    // The children inherit every seed that this client has used.
    let _client = Client::connect(cluster.client_options()).unwrap();
    let files = ["first", "second"].map(|name| cluster.directory().join(name));
    for file in &files {
        in_new_pid_namespace(|| {
            let client = Client::connect(cluster.client_options()).unwrap();
            std::fs::write(file, client.session().to_string()).unwrap();
        });
    }
    let [first, second] = files.map(|file| std::fs::read_to_string(file).unwrap());
    assert_ne!(first, second);
}

/// Makes every fork of this program slow. A handler that is registered before the library's handlers runs between them.
#[used]
#[unsafe(link_section = ".init_array")]
static SLOW_FORKS: extern "C" fn() = {
    extern "C" fn delay() {
        std::thread::sleep(Duration::from_millis(10));
    }
    extern "C" fn register() {
        // SAFETY: the handler does not unwind.
        unsafe { libc::pthread_atfork(None, Some(delay), None) };
    }
    register
};

#[test]
fn embedded_node_logs_a_long_fork() {
    let (_cluster, _, _node) = start_node("forks-long", false);
    let (sender, lines) = std::sync::mpsc::channel();
    plimsoll::node::set_log_sink(Some(Box::new(move |_, line| drop(sender.send(line.to_string())))));
    wait_for("the warning", || {
        in_child((), |()| {});
        lines.try_iter().any(|line| line.contains("a fork of this process took"))
    });
    plimsoll::node::set_log_sink(None);
}
