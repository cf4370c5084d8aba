//! An engine in its own process: this binary again, with an environment variable that says what to attach to. It
//! submits records, reserves one more, reports that, and never publishes it.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use plimsoll::client::ring::{AttachOptions, Attachment};
use plimsoll::types::ClusterId;

use crate::support::KillOnDrop;
use crate::{SHARD, submit};

const VARIABLE: &str = "PLIMSOLL_TEST_ENGINE_CHILD";
const RESERVED: &str = "> reserved";

pub(crate) const RECORDS: u64 = 500;

pub(crate) struct EngineProcess(KillOnDrop);

impl EngineProcess {
    pub(crate) fn start(socket: &Path, cluster: ClusterId, session: u64) -> EngineProcess {
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["child::engine", "--exact", "--nocapture", "--ignored"])
            .env(VARIABLE, format!("{} {} {session}", socket.display(), cluster.0))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        EngineProcess(KillOnDrop(child))
    }

    /// Waits until it has written half a record.
    pub(crate) fn await_reserved(&mut self) {
        let lines = BufReader::new(self.0.stdout.as_mut().unwrap()).lines();
        assert!(lines.map_while(Result::ok).any(|line| line.contains(RESERVED)), "the engine ended early");
    }

    pub(crate) fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
#[ignore = "the child process of other tests"]
fn engine() {
    let Ok(arguments) = std::env::var(VARIABLE) else { return };
    let mut words = arguments.split(' ');
    let mut next = || words.next().unwrap();
    let socket = next().to_owned();
    let cluster = ClusterId(next().parse().unwrap());
    let session = next().parse().unwrap();
    let mut attachment = Attachment::connect(socket.as_ref(), AttachOptions::new(cluster, SHARD, session)).unwrap();
    submit(&mut attachment, session, RECORDS, 64);
    let mut room = attachment.reserve(500).unwrap();
    room.write(0, &[0xee; 250]);
    println!("{RESERVED}");
    // Blocks until it is killed, or until its parent has ended.
    let _ = std::io::stdin().read(&mut [0; 1]);
}
