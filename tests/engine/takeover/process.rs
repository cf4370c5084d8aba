//! An engine in its own process, beside a node with `engine.socket`: this test program again. Its table is a number,
//! and each record adds 1. It takes commands on standard input, and reports its callbacks on standard output.

use std::fs::{self, Permissions};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};

use plimsoll::engine::{Engine, SafeRecord, SubmitFate, Takeover};

use crate::support::{KillOnDrop, wait_for};
use crate::*;

const VARIABLE: &str = "PLIMSOLL_TEST_TAKEOVER_CONFIG";

/// The file with the engine's table.
pub(super) const TABLE: &str = "table";

pub(super) struct TakeoverProcess {
    child: KillOnDrop,
    lines: Receiver<String>,
}

impl TakeoverProcess {
    /// Starts the engine of a node once that listens. `program` is this test program, or a script that runs it.
    pub(super) fn start(program: &Path, cluster: &Cluster, id: u32) -> TakeoverProcess {
        let socket = cluster.config(NodeId(id)).engine.socket.clone().unwrap();
        let options = AttachOptions::new(cluster.config(NodeId(id)).cluster_id(), SHARD, 99);
        let waiting = std::fmt::from_fn(|f| write!(f, "the socket of node {id}: {}", cluster.all_log_tails()));
        wait_for(waiting, || Attachment::connect(&socket, options).is_ok());
        let mut child = Command::new(program)
            .args(["takeover::process::engine", "--exact", "--nocapture", "--ignored"])
            .env(VARIABLE, cluster.config_path(NodeId(id)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if let Some((_, report)) = line.split_once("> ") {
                    let _ = sender.send(report.to_owned());
                }
            }
        });
        TakeoverProcess { child: KillOnDrop(child), lines }
    }

    #[track_caller]
    pub(super) fn next_line(&self) -> String {
        self.lines.recv_timeout(PATIENCE).expect("the engine reports")
    }

    /// Runs a command, and returns the next report.
    #[track_caller]
    pub(super) fn ask(&mut self, command: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{command}").unwrap();
        self.next_line()
    }
}

#[derive(Default)]
struct Table {
    number: AtomicU64,
    /// Whether the next `save` ends the process half way.
    crashes: AtomicBool,
}

struct Adder(Arc<Table>);

impl Engine for Adder {
    fn apply(&mut self, _: SafeRecord<'_>) -> io::Result<()> {
        self.0.number.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        if self.0.crashes.load(Ordering::Relaxed) {
            fs::DirBuilder::new().mode(0o700).create(directory.join("private"))?;
            fs::write(directory.join("private").join(TABLE), "")?;
            println!("> crashes");
            std::process::exit(1);
        }
        fs::write(directory.join(TABLE), self.0.number.load(Ordering::Relaxed).to_string())?;
        fs::set_permissions(directory.join(TABLE), Permissions::from_mode(0o400))?;
        fs::set_permissions(directory, Permissions::from_mode(0o700))
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        let text = directory.map(|directory| fs::read_to_string(directory.join(TABLE))).transpose()?;
        self.0.number.store(text.as_ref().map_or(0, |text| text.parse().unwrap()), Ordering::Relaxed);
        println!("> loaded {}", text.as_deref().unwrap_or("nothing"));
        Ok(())
    }
}

/// Takes the lead, and commits records until the table has this number.
fn count_to(takeover: &Takeover, table: &Table, number: u64) {
    wait_for("the records", || {
        assert_eq!(takeover.failure(), None);
        takeover.request_lead();
        if let Some(epoch) = takeover.leading()
            && table.number.load(Ordering::Relaxed) < number
            && let Ok(stamp) = takeover.submit(SHARD, epoch, b"add")
        {
            assert_ne!(takeover.wait(stamp, PATIENCE), SubmitFate::Pending);
        }
        table.number.load(Ordering::Relaxed) >= number
    });
    takeover.cancel_lead_request();
}

#[test]
#[ignore = "the child process of other tests"]
fn engine() {
    let Some(config) = std::env::var_os(VARIABLE) else { return };
    let mut options = Config::load(config.as_ref()).unwrap().takeover_options().unwrap();
    options.spin = Duration::ZERO;
    let takeover = match Takeover::new(options) {
        Ok(takeover) => takeover,
        Err(error) => return println!("> refused: {error}"),
    };
    let table = Arc::new(Table::default());
    takeover.start(Adder(Arc::clone(&table))).unwrap();
    for line in io::stdin().lines().map_while(Result::ok) {
        match line.split_once(' ').unwrap_or((&line, "")) {
            ("count", number) => count_to(&takeover, &table, number.parse().unwrap()),
            ("await", number) => {
                wait_for("the records", || table.number.load(Ordering::Relaxed) >= number.parse().unwrap());
            }
            ("save", _) => takeover.request_checkpoint(),
            ("crash", _) => {
                table.crashes.store(true, Ordering::Relaxed);
                takeover.request_checkpoint();
                continue;
            }
            ("read", path) => {
                println!("> {:?}", fs::File::open(path).map(drop).map_err(|error| error.kind()));
                continue;
            }
            _ => panic!("no command: {line}"),
        }
        println!("> at {}", table.number.load(Ordering::Relaxed));
    }
}
