//! The release's C++ engines on the release's own library.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use plimsoll::local::Cluster;
use plimsoll::types::NodeId;

use crate::bank::continue_bank;
use crate::configuration::remove_later_keys;
use crate::fixture::{Kind, SAVED_TRANSACTIONS, TRANSACTIONS, command, terminate};
use crate::levels::hold;
use crate::support::{KillOnDrop, wait_for};
use crate::{release_directory, today};

const NODE: NodeId = NodeId(1);

/// A process of the release's example `engine`, or of `teller`.
pub(crate) struct ReleaseEngine {
    pub(crate) process: KillOnDrop,
    output: PathBuf,
}

impl ReleaseEngine {
    /// Starts the example beside the first node. It pads its records to `record_bytes`.
    pub(crate) fn example(cluster: &Cluster, transactions: u64, record_bytes: usize) -> ReleaseEngine {
        let mut command = Command::new(release_directory().join("engine"));
        command.arg("--connect").arg(cluster.config_path(NODE));
        ReleaseEngine::start(cluster, NODE, command.arg(transactions.to_string()).arg(record_bytes.to_string()))
    }

    /// Starts `teller` beside a node, with the arguments after its configuration.
    pub(crate) fn teller(cluster: &Cluster, node: NodeId, arguments: &[&str]) -> ReleaseEngine {
        let mut command = Command::new(release_directory().join("teller"));
        ReleaseEngine::start(cluster, node, command.arg(cluster.config_path(node)).args(arguments))
    }

    fn start(cluster: &Cluster, node: NodeId, command: &mut Command) -> ReleaseEngine {
        let output = cluster.directory().join(format!("engine-{node}.log"));
        let file = File::create(&output).unwrap();
        command.env("LD_LIBRARY_PATH", release_directory().join("lib")).stdin(Stdio::null());
        let process = command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
        ReleaseEngine { process: KillOnDrop(process), output }
    }

    pub(crate) fn printed(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    /// Returns the rest of each whole line that begins with this word. Fails if the engine has ended.
    pub(crate) fn lines(&mut self, word: &str) -> Vec<String> {
        assert_eq!(self.process.try_wait().unwrap(), None, "{:?}", self.printed().lines().last());
        lines_after(&self.printed(), word)
    }

    /// Waits until the example has all its transactions.
    pub(crate) fn await_done(&mut self) {
        wait_for("the engine has all transactions", || !self.lines("done:").is_empty());
    }

    /// Stops the engine, and returns its output without the library's log lines.
    pub(crate) fn stop(mut self) -> String {
        let mapped = fs::read_to_string(format!("/proc/{}/maps", self.process.id())).unwrap();
        let library = release_directory().join("lib/libplimsoll.so").canonicalize().unwrap();
        assert!(mapped.contains(library.to_str().unwrap()), "the engine runs on another library:\n{mapped}");
        assert_eq!(terminate(&mut self.process), Some(0), "{:?}", self.printed().lines().last());
        self.printed().split_inclusive('\n').filter(|line| !line.starts_with("plimsoll: ")).collect()
    }
}

/// Returns the rest of each whole line of a text that begins with this word.
pub(crate) fn lines_after(text: &str, word: &str) -> Vec<String> {
    let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    lines.filter_map(|line| line.strip_prefix(word)?.strip_prefix(' ')).map(str::to_owned).collect()
}

/// Lets every engine save a checkpoint.
pub(crate) fn save_checkpoints(cluster: &Cluster) {
    wait_for("the engines save", || command(cluster, "checkpoint").output().unwrap().status.success());
}

/// Runs the example until it has [`SAVED_TRANSACTIONS`] and a checkpoint of them. Returns its output.
pub(crate) fn begin_bank(cluster: &Cluster, record_bytes: usize) -> String {
    let mut engine = ReleaseEngine::example(cluster, SAVED_TRANSACTIONS, record_bytes);
    engine.await_done();
    save_checkpoints(cluster);
    engine.stop()
}

/// Runs the example until it has this many transactions. Returns its output.
pub(crate) fn run_bank(cluster: &Cluster, transactions: u64) -> String {
    let mut engine = ReleaseEngine::example(cluster, transactions, 0);
    engine.await_done();
    engine.stop()
}

#[test]
fn engines_of_the_release_and_of_today_continue_each_other() {
    for kind in [Kind::Engine, Kind::Bundles] {
        let mut cluster = kind.cluster(&crate::earlier(), "engines");
        remove_later_keys(&cluster);
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap();
        hold(&cluster, NODE);
        cluster.kill(NODE).unwrap();
        cluster.set_program(today());
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap();
        let printed = begin_bank(&cluster, 0);
        assert!(printed.starts_with("leads from transaction 1\n"), "{printed}");
        let printed = run_bank(&cluster, TRANSACTIONS);
        assert!(printed.contains("done: 55650 55756 "), "{printed}");

        assert_eq!(continue_bank(cluster.config(NODE).takeover_options().unwrap()), SAVED_TRANSACTIONS);

        let printed = run_bank(&cluster, TRANSACTIONS + 3);
        let expected =
            format!("loaded {} transactions\nleads from transaction {}\n", TRANSACTIONS + 1, TRANSACTIONS + 3);
        assert!(printed.starts_with(&expected), "{printed}");
    }
}
