//! Fixtures: archives of the files that a release has written, in `fixtures/RELEASE/KIND.tar.gz`.
//!
//! ```text
//! node-1/, node-2/, ..   data directories of killed nodes, or after a clean stop: `Patched`, `Damaged`, `Charters`
//! records-SHARD          one line for each record, as the release has read it
//! backup/                a backup of the running cluster or of the damaged node, if the release can make one
//! series/                a continuous backup
//! transactions           one line for each transaction of the series, as the release has read it
//! device                 image of the block device
//! state                  saved state of the key-value store
//! ```

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use plimsoll::client::Reader;
use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::log::Reclaim;
use plimsoll::node::Config;
use plimsoll::types::{Index, NodeId, ShardId};
use rustix::process::{Pid, Signal, kill_process};

use crate::kafka::CROWDED_PATIENCE;
use crate::support::{KillOnDrop, cluster_dir, wait_for};

/// Size of the block device: two segments for each of two lanes, and the device's metadata.
pub(crate) const DEVICE_MIB: u64 = 37;

/// Transactions that the engine has committed. Its checkpoint covers only some of them.
pub(crate) const TRANSACTIONS: u64 = 1055;

/// Transactions that the checkpoint of release 0.1.3 covers.
pub(crate) const SAVED_TRANSACTIONS: u64 = 1000;

/// Transactions that the engines of `Diverged` have committed.
pub(crate) const COUNTED_TRANSACTIONS: u64 = 30;

/// Content of the key-value store.
pub(crate) const VALUES: [(&str, &str); 2] = [("colour", "green"), ("size", "42")];

/// Offset that the consumer group has committed.
pub(crate) const GROUP_OFFSET: i64 = 7;

/// Length of a value whose batch is longer than an entry.
pub(crate) const LONG_VALUE_BYTES: usize = 1_048_516;

/// Records that each writer has committed.
pub(crate) const WRITER_RECORDS: u64 = 27;

/// The records of the damaged log. The second one, at index 3, is lost.
pub(crate) const DAMAGED_LINES: [&str; 3] = ["sound\n", "precious\n", "later\n"];

/// The content of a fixture.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Three nodes with two lanes, which know each other's directories.
    Records,
    /// A log that has overwritten its oldest segment.
    Wrapped,
    /// Two lanes on a block device.
    Device,
    /// An engine's stream and checkpoint.
    Engine,
    /// A key-value store and its saved state.
    Machine,
    /// Topics, a producer and a consumer group.
    Kafka,
    /// Log format 3: the records of shard 1 exist only as rewritten entries.
    Rewritten,
    /// A key-value store whose first commands are dropped. A state in its shard covers them.
    Stored,
    /// Version 2 of the gateway's records: a deleted topic, its reused shard, a setting and a long batch.
    Journal,
    /// Log format 4 and backup format 3: shard 1 has a writer's entries, and shard 2 only a writer's base.
    Writers,
    /// Three nodes with closing files and votes with tails. Node 1 has lost a sector, and has patches for it.
    Patched,
    /// A log that has lost an entry, and its backup of format 2 with a stand-in.
    Damaged,
    /// Log format 5, which has wrapped around; backup format 4; a continuous backup; a checkpoint with its founding.
    Bundles,
    /// Three nodes whose journals have votes and charters. Shard 1 drops its oldest records, and shard 2 has a writer.
    Charters,
    /// A node that holds the way back to 0.1.2.
    Held,
    /// A directory that is restored from a backup with the charters of `Charters`, before its first start.
    Restored,
    /// A directory with bundles and an imported database, before its first start.
    Imported,
    /// Three nodes with bundles. The engine of node 2 has had a resync, and the engine of node 3 has diverged.
    Diverged,
    /// The `Records` of the oldest release, after this release has run on them.
    Upgraded,
    /// Three nodes. The peers have rejected the directory of node 3 as an older copy.
    Outdated,
    /// A directory after a refused restore, and the backup.
    Refused,
}

impl Kind {
    pub(crate) fn archive(self, release: &str) -> PathBuf {
        fixtures().join(release).join(format!("{self:?}.tar.gz").to_lowercase())
    }

    /// Creates the configurations for this content, under a cluster name. Starts no node.
    pub(crate) fn cluster(self, program: &Path, name: &str) -> Cluster {
        let mut cluster = Cluster::new(program, &cluster_dir("fixture"), &self.options()).unwrap();
        if program != Path::new(env!("CARGO_BIN_EXE_plimsoll")) {
            cluster.skip_create();
        }
        for id in cluster.ids() {
            cluster.reconfigure(id, |config| self.adjust(config, name)).unwrap();
        }
        cluster
    }

    /// Returns a cluster with the files of an archive. Starts no node.
    pub(crate) fn unpack(self, program: &Path, archive: &Path, name: &str) -> Cluster {
        println!("{} as cluster {name}", archive.display());
        let cluster = self.cluster(program, name);
        cluster.skip_create();
        // With this file, each node would take its directory for a copy, and need consent.
        let mut tar = Command::new("tar");
        output_of(tar.args(["--exclude=original", "-xzmof"]).arg(archive).current_dir(cluster.directory()));
        cluster
    }

    fn options(self) -> ClusterOptions {
        let single = ClusterOptions {
            nodes: 1,
            segment_mib: 8,
            capacity_mib: 32,
            chunks: 8,
            links: vec![LinkKind::Tcp],
            sealed: false,
            tune: relax_timeouts,
            ..ClusterOptions::default()
        };
        match self {
            Kind::Records | Kind::Upgraded => ClusterOptions { nodes: 3, lanes: 2, shards: 3, ..single },
            Kind::Device => ClusterOptions { lanes: 2, shards: 2, ..single },
            Kind::Kafka | Kind::Journal => ClusterOptions { shards: 2, kafka_shards: 2, ..single },
            Kind::Rewritten | Kind::Stored => ClusterOptions { shards: 2, ..single },
            Kind::Writers | Kind::Restored => ClusterOptions { shards: 3, ..single },
            Kind::Charters => ClusterOptions { nodes: 3, shards: 3, ..single },
            Kind::Patched | Kind::Diverged | Kind::Outdated => ClusterOptions { nodes: 3, ..single },
            Kind::Wrapped | Kind::Engine | Kind::Machine | Kind::Damaged => single,
            Kind::Bundles | Kind::Held | Kind::Imported | Kind::Refused => single,
        }
    }

    fn adjust(self, config: &mut Config, name: &str) {
        name.clone_into(&mut config.cluster);
        match self {
            Kind::Wrapped => config.log.reclaim = Reclaim::Oldest,
            Kind::Device => config.log.capacity_mib = None,
            Kind::Engine | Kind::Bundles | Kind::Imported | Kind::Diverged => {
                config.engine.streams = true;
                config.engine.bundles = self != Kind::Engine;
                config.engine.socket = Some(config.data_dir.with_extension("socket"));
            }
            Kind::Records | Kind::Machine | Kind::Kafka | Kind::Rewritten | Kind::Stored | Kind::Journal => {}
            Kind::Writers | Kind::Patched | Kind::Damaged => {}
            Kind::Charters | Kind::Held | Kind::Restored | Kind::Upgraded | Kind::Outdated | Kind::Refused => {}
        }
    }
}

pub(crate) fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases/fixtures")
}

/// Returns the path of the first segment of the first node.
pub(crate) fn first_segment(cluster: &Cluster) -> PathBuf {
    first_segment_of(cluster, cluster.ids()[0])
}

pub(crate) fn first_segment_of(cluster: &Cluster, node: NodeId) -> PathBuf {
    cluster.lane_directories(node)[0].join("segment-00000000.log")
}

/// Returns the line of a record in `records-SHARD`. `head` has its index, term, timestamp and epoch.
pub(crate) fn record_line(head: &str, payload: &[u8]) -> String {
    format!("{head} {} {:08x}", payload.len(), crc32c::crc32c(payload))
}

/// Checks that every node has every record that the release had.
pub(crate) fn assert_records(cluster: &Cluster) {
    assert_records_of(cluster, 0..cluster.config(cluster.ids()[0]).shards);
}

pub(crate) fn assert_records_of(cluster: &Cluster, shards: Range<u32>) {
    for shard in shards {
        let expected = fs::read_to_string(cluster.directory().join(format!("records-{shard}"))).unwrap();
        let first = expected.split(' ').next().unwrap().parse().expect("the fixture has records");
        for node in cluster.ids() {
            let mut reader = Reader::open(cluster.client_options(), node, ShardId(shard), Index(first)).unwrap();
            for line in expected.lines() {
                let record = reader.next_record(CROWDED_PATIENCE).unwrap();
                let record = record.unwrap_or_else(|| panic!("node {node} lacks a record of shard {shard}: {line}"));
                let head = format!("{} {} {} {}", record.id.index, record.id.term, record.timestamp, record.epoch);
                assert_eq!(record_line(&head, record.payload), line, "node {node}, shard {shard}");
            }
        }
    }
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
pub(crate) fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Prepares a command of a cluster's program, with the configuration of its first node.
pub(crate) fn command(cluster: &Cluster, arguments: &str) -> Command {
    let mut command = Command::new(cluster.program());
    command.args(arguments.split(' ')).arg("--config").arg(cluster.config_path(cluster.ids()[0]));
    command.current_dir(cluster.directory());
    command
}

/// Ends a process with SIGTERM, and returns its exit code.
pub(crate) fn terminate(process: &mut Child) -> Option<i32> {
    kill_process(Pid::from_child(process), Signal::TERM).unwrap();
    process.wait().unwrap().code()
}

/// Keeps the continuous backup `series` current while `change` runs.
pub(crate) fn follow_into_series(cluster: &Cluster, change: impl FnOnce()) {
    let output = cluster.directory().join("follow.log");
    let printed = || fs::read_to_string(&output).unwrap();
    let groups = || fs::read_dir(cluster.directory().join("series/steps")).into_iter().flatten().flatten();
    let steps = || groups().map(|group| fs::read_dir(group.path()).map_or(0, Iterator::count)).sum::<usize>();
    let earlier_steps = steps();
    let mut follow = command(cluster, "backup series --follow");
    let mut follow = KillOnDrop(follow.stderr(fs::File::create(&output).unwrap()).spawn().unwrap());
    wait_for("the first full backup", || {
        assert_eq!(follow.try_wait().unwrap(), None, "{}", printed());
        earlier_steps > 0 || printed().contains("the backup can restore the moments from")
    });
    change();
    wait_for("a new step", || steps() > earlier_steps);
    assert_eq!(terminate(&mut follow), Some(0), "{}", printed());
}

/// Returns one line for each transaction of the continuous backup `series`, with its stamp and its bytes.
pub(crate) fn transactions_of_series(cluster: &Cluster) -> String {
    let mut read = Command::new(cluster.program());
    output_of(
        read.args(["read", "--transactions", "--output", "hex", "--backup"]).arg(cluster.directory().join("series")),
    )
}
