//! An engine's thread submits records and reads their outcomes without a system call. Seccomp's strict mode proves it:
//! the kernel kills the thread at any call except read, write and exit. An attachment writes only to wake a sleeping
//! lane.
#![allow(unsafe_code, reason = "makes raw system calls")]

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use plimsoll::engine::{Engine, SafeRecord, SubmitFate, Takeover};
use plimsoll::types::ClusterId;

use crate::cluster;
use crate::*;

const VARIABLE: &str = "PLIMSOLL_TEST_STRICT_CHILD";
const DONE: &[u8] = b"> ten thousand records, and no system call\n";
const RECORDS: u64 = 10_000;
const IN_FLIGHT: usize = 64;

#[test]
fn submitting_and_polling_make_no_system_call() {
    // SAFETY: reads this thread's mode, and changes nothing.
    let mode = unsafe { libc::prctl(libc::PR_GET_SECCOMP) };
    if mode != 0 {
        return support::skip("seccomp, and a process without a filter: most containers install one");
    }
    let tune = |config: &mut Config| {
        config.engine.socket = Some(config.data_dir.with_extension("engines"));
        // Waking a sleeping lane would need a system call.
        config.cpu.shared = false;
        config.cpu.busy_poll = true;
    };
    let shape =
        ClusterOptions { nodes: 1, segment_mib: 16, capacity_mib: 128, chunks: 8, tune, ..ClusterOptions::default() };
    let mut cluster = cluster("rings-strict", &shape);
    cluster.start(NODE).unwrap();
    cluster.await_leaders().unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["strict::engine", "--exact", "--nocapture", "--ignored"])
        .env(VARIABLE, format!("{} {}", socket(&cluster).display(), cluster.config(NODE).cluster_id().0))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.as_mut().unwrap()).split(b'\n');
    let is_done = lines.map_while(Result::ok).any(|line| line == DONE[..DONE.len() - 1]);
    // The child's test harness waits for the thread that has exited by a raw call.
    let _ = child.kill();
    child.wait().unwrap();
    assert!(is_done, "the engine's thread has made a system call, or has panicked");
    assert_eq!(read_log(&cluster, 2 * RECORDS).len() as u64, 2 * RECORDS);
    cluster.check_running().unwrap();
}

#[test]
#[ignore = "the child process of the test above"]
fn engine() {
    let Ok(arguments) = std::env::var(VARIABLE) else { return };
    let (socket, cluster) = arguments.rsplit_once(' ').unwrap();
    let options = AttachOptions::new(ClusterId(cluster.parse().unwrap()), SHARD, 1);
    let mut attachment = Attachment::connect(socket.as_ref(), options).unwrap();
    // A first run outside strict mode, so that buffers reach their final size.
    work(&mut attachment);
    // SAFETY: restricts this thread's system calls, and changes no memory.
    let entered = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_STRICT) };
    assert_eq!(entered, 0, "no strict mode: {}", std::io::Error::last_os_error());
    work(&mut attachment);
    // SAFETY: the buffer is valid. The raw exit ends only this thread, which holds no locks.
    unsafe {
        libc::write(1, DONE.as_ptr().cast(), DONE.len());
        libc::syscall(libc::SYS_exit, 0);
    }
}

fn work(attachment: &mut Attachment) {
    let (mut submitted, mut committed) = (0, 0);
    while committed < RECORDS {
        while submitted < RECORDS && attachment.outstanding() < IN_FLIGHT {
            let Ok(mut room) = attachment.reserve(64) else { break };
            room.write(0, &[submitted as u8; 64]);
            room.publish(Timestamp(submitted), Epoch(0), Acks::Quorum);
            submitted += 1;
        }
        attachment.poll(|reply| {
            if matches!(reply, Reply::Outcome { outcome: Outcome::Committed { .. }, .. }) {
                committed += 1;
            }
        });
        std::hint::spin_loop();
    }
}

struct NoTables;

impl Engine for NoTables {
    fn apply(&mut self, _: SafeRecord<'_>) -> std::io::Result<()> {
        Ok(())
    }
}

/// A submit waits for the takeover's thread if that is just looking at the stream, which is rare. So the test has
/// several attempts. A system call in every submit would fail all of them.
#[test]
fn submitting_through_a_takeover_makes_no_system_call() {
    // SAFETY: reads this thread's mode, and changes nothing.
    if unsafe { libc::prctl(libc::PR_GET_SECCOMP) } != 0 {
        return support::skip("seccomp, and a process without a filter: most containers install one");
    }
    let status = Command::new(std::env::current_exe().unwrap())
        .args(["strict::takeover", "--exact", "--ignored"])
        .env(VARIABLE, "")
        .stdout(Stdio::null())
        .status();
    assert!(status.unwrap().success(), "the submitting thread has made a system call, or has panicked");
}

#[test]
#[ignore = "the child process of the test above"]
fn takeover() {
    if std::env::var_os(VARIABLE).is_none() {
        return;
    }
    let has_passed = (0..5).any(|_| submit_in_strict_mode());
    // A thread that was killed may have left another thread waiting.
    std::process::exit(i32::from(!has_passed));
}

/// Returns whether a thread in strict mode has survived its submits.
fn submit_in_strict_mode() -> bool {
    let cluster = with_streams("takeover-strict", ClusterOptions { nodes: 1, segment_mib: 8, ..Default::default() });
    let node = cluster.embed(NODE).unwrap();
    let takeover = Takeover::new(node.takeover_options()).unwrap();
    takeover.start(NoTables).unwrap();
    let epoch = takeover.wait_until_leading(PATIENCE).unwrap();
    let is_done = Arc::new(AtomicBool::new(false));
    let (sender, thread_ids) = std::sync::mpsc::channel();
    let (submitter, done) = (takeover.clone(), Arc::clone(&is_done));
    std::mem::forget(std::thread::spawn(move || {
        sender.send(rustix::thread::gettid().as_raw_nonzero()).unwrap();
        // SAFETY: restricts this thread's system calls, and changes no memory.
        assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_STRICT) }, 0);
        done.store((0..2000).all(|_| submitter.submit(SHARD, epoch, &[7; 64]).is_ok()), Ordering::Release);
        // SAFETY: the raw exit ends only this thread, which holds no locks.
        unsafe { libc::syscall(libc::SYS_exit, 0) };
    }));
    let task = format!("/proc/self/task/{}", thread_ids.recv().unwrap());
    while Path::new(&task).exists() {
        std::thread::sleep(Duration::from_millis(1));
    }
    let has_survived = is_done.load(Ordering::Acquire);
    if has_survived {
        let last = takeover.submit(SHARD, epoch, b"last").unwrap();
        assert_eq!((last.timestamp.0, takeover.wait(last, PATIENCE)), (2002, SubmitFate::Safe));
    }
    has_survived
}
