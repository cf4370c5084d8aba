//! The report in a backup of a stopped node: which of its entries the node knew to be committed.

use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::Backup;

/// Name of the report's file. Builds that do not know it restore the backup all the same.
pub(super) const STOPPED: &str = "stopped.toml";

/// The state in which a backup found a stopped node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoppedNode {
    /// The node's id.
    pub node: u32,
    /// Last writes that a crash has left incomplete. Their entries were never acknowledged by this node.
    pub torn: Vec<String>,
    /// Damage to the node's data. It names each range of needed entries that the backup lacks.
    pub damage: Vec<String>,
    /// Whether the damage has taken only checkpoints that the log replaces. Releases up to 0.1.3 do not state that.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub(crate) is_damage_harmless: bool,
    /// The node's entries of each shard, from shard 0 on.
    pub shard: Vec<StoppedShard>,
}

/// The entries of a shard on a stopped node. A backup may end before either index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoppedShard {
    /// The last entry that the node knew to be committed.
    pub committed: u64,
    /// The last entry that the node held. Entries after `committed` may or may not have been acknowledged.
    pub held: u64,
    /// The term of the entry `held`. A log with a higher last term is newer, whatever its length.
    pub held_term: u64,
}

impl StoppedNode {
    /// Creates a report without findings.
    pub(crate) fn of_node(node: u32) -> StoppedNode {
        StoppedNode { node, torn: Vec::new(), damage: Vec::new(), is_damage_harmless: false, shard: Vec::new() }
    }

    /// Reads the report of the backup in `directory`. Returns `None` if the backup is of a running node.
    pub fn load(directory: &Path) -> Result<Option<StoppedNode>, String> {
        let path = directory.join(STOPPED);
        match fs::read_to_string(&path) {
            Ok(text) => toml::from_str(&text).map_err(|error| format!("{}: {error}", path.display())).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(format!("{}: {error}", path.display())),
        }
    }

    /// Describes the damage that has cost data, and the committed entries that the report's backup leaves out.
    pub(super) fn describe_losses(&self, backup: &Backup) -> Vec<String> {
        let mut losses = if self.is_damage_harmless { Vec::new() } else { self.damage.clone() };
        for (shard, (report, content)) in self.shard.iter().zip(&backup.shard).enumerate() {
            let committed = report.committed.min(report.held);
            if content.last < committed {
                let first = content.last + 1;
                losses.push(format!("the committed entries {first} to {committed} of shard {shard} are left out"));
            }
        }
        losses
    }
}
