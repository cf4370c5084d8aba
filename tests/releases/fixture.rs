//! Fixtures: archives of the files that a release has written, in `fixtures/RELEASE/KIND.tar.gz`.
//!
//! ```text
//! node-1/, node-2/, ..   data directories of killed nodes; the nodes of `Patched` and `Damaged` have stopped cleanly
//! records-SHARD          one line for each record, as the release has read it
//! backup/                a backup of the running cluster or of the damaged node, if the release can make one
//! device                 image of the block device
//! state                  saved state of the key-value store
//! ```

use std::path::{Path, PathBuf};
use std::process::Command;

use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::log::Reclaim;
use plimsoll::node::Config;

use crate::support::cluster_dir;

/// Size of the block device: two segments for each of two lanes, and the device's metadata.
pub(crate) const DEVICE_MIB: u64 = 37;

/// Transactions that the engine has committed. Its checkpoint covers only some of them.
pub(crate) const TRANSACTIONS: u64 = 1055;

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
}

impl Kind {
    pub(crate) fn archive(self, release: &str) -> PathBuf {
        fixtures().join(release).join(format!("{self:?}.tar.gz").to_lowercase())
    }

    /// Creates the configurations for this content, under a cluster name. Starts no node.
    pub(crate) fn cluster(self, program: &Path, name: &str) -> Cluster {
        let mut cluster = Cluster::new(program, &cluster_dir("fixture"), &self.options()).unwrap();
        for id in cluster.ids() {
            cluster.reconfigure(id, |config| self.adjust(config, name)).unwrap();
        }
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
            Kind::Records => ClusterOptions { nodes: 3, lanes: 2, shards: 3, ..single },
            Kind::Device => ClusterOptions { lanes: 2, shards: 2, ..single },
            Kind::Kafka | Kind::Journal => ClusterOptions { shards: 2, kafka_shards: 2, ..single },
            Kind::Rewritten | Kind::Stored => ClusterOptions { shards: 2, ..single },
            Kind::Writers => ClusterOptions { shards: 3, ..single },
            Kind::Patched => ClusterOptions { nodes: 3, ..single },
            Kind::Wrapped | Kind::Engine | Kind::Machine | Kind::Damaged => single,
        }
    }

    fn adjust(self, config: &mut Config, name: &str) {
        name.clone_into(&mut config.cluster);
        match self {
            Kind::Wrapped => config.log.reclaim = Reclaim::Oldest,
            Kind::Device => config.log.capacity_mib = None,
            Kind::Engine => config.engine.streams = true,
            Kind::Records | Kind::Machine | Kind::Kafka | Kind::Rewritten | Kind::Stored | Kind::Journal => {}
            Kind::Writers | Kind::Patched | Kind::Damaged => {}
        }
    }
}

pub(crate) fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases/fixtures")
}

/// Returns the path of the first segment of the first node.
pub(crate) fn first_segment(cluster: &Cluster) -> PathBuf {
    cluster.lane_directories(cluster.ids()[0])[0].join("segment-00000000.log")
}

/// Returns the line of a record in `records-SHARD`. `head` has its index, term, timestamp and epoch.
pub(crate) fn record_line(head: &str, payload: &[u8]) -> String {
    format!("{head} {} {:08x}", payload.len(), crc32c::crc32c(payload))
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
