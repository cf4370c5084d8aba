//! An engine on today's library, with the table and the checkpoints of `teller.cpp`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use plimsoll::local::Cluster;
use plimsoll::{Engine, NodeId, SafeRecord, Takeover};

use crate::support::PATIENCE;

/// The only table: the number of applied transactions.
struct CountTable(Arc<AtomicU64>);

impl Engine for CountTable {
    fn apply(&mut self, _record: SafeRecord<'_>) -> io::Result<()> {
        self.0.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        fs::write(directory.join("count"), self.0.load(Ordering::SeqCst).to_string())
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        let saved = directory.map(|directory| fs::read_to_string(directory.join("count"))).transpose()?;
        self.0.store(saved.map_or(0, |text| text.parse().unwrap()), Ordering::SeqCst);
        Ok(())
    }
}

/// A running engine. Dropping it stops the engine.
pub(crate) struct Teller {
    pub(crate) takeover: Takeover,
    count: Arc<AtomicU64>,
}

impl Teller {
    /// Starts an engine beside a node that runs in another process.
    pub(crate) fn attach(cluster: &Cluster, node: NodeId) -> Teller {
        let mut options = cluster.config(node).takeover_options().unwrap();
        options.node_wait = PATIENCE;
        options.spin = Duration::ZERO;
        let takeover = Takeover::new(options).unwrap();
        let count = Arc::new(AtomicU64::new(0));
        takeover.start(CountTable(Arc::clone(&count))).unwrap();
        Teller { takeover, count }
    }

    /// Returns the number of applied transactions. Fails if the engine has failed.
    pub(crate) fn count(&self) -> u64 {
        assert_eq!(self.takeover.failure(), None);
        self.count.load(Ordering::SeqCst)
    }
}

impl Drop for Teller {
    fn drop(&mut self) {
        let _ = self.takeover.stop(Duration::ZERO);
    }
}
