//! The engine beside one node. It applies the records to its table, and saves that table as its checkpoint.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io};

use plimsoll::local::program::CommandError;
use plimsoll::{Config, Engine, NodeId, SafeRecord, Takeover};

use super::table::RecordTable;
use crate::demo::background::BackgroundWait;
use crate::source::RecordSource;

/// The state of an engine that the demo reads.
#[derive(Clone, Debug, Default)]
pub(super) struct EngineReport {
    pub(super) table: RecordTable,
    pub(super) checkpoints: u64,
    /// Times that the engine has continued from another node's checkpoint.
    pub(super) installs: u64,
}

pub(super) struct NodeEngine {
    pub(super) node: NodeId,
    /// `None` while the node does not run, or does not answer yet.
    pub(super) takeover: Option<Takeover>,
    attaching: Option<BackgroundWait<Takeover>>,
    /// The takeover beside a killed node. Its stop must not count as time of the failover.
    orphan: Option<Takeover>,
    report: Arc<Mutex<EngineReport>>,
}

struct TableEngine {
    node: NodeId,
    source: RecordSource,
    expected: Vec<u8>,
    report: Arc<Mutex<EngineReport>>,
}

impl NodeEngine {
    pub(super) fn new(node: NodeId) -> NodeEngine {
        NodeEngine { node, takeover: None, attaching: None, orphan: None, report: Arc::default() }
    }

    /// Begins to attach to a node that is starting. [`NodeEngine::start_if_attached`] continues.
    pub(super) fn attach(&mut self, config: &Config) -> Result<(), CommandError> {
        let mut options = config.takeover_options().map_err(CommandError::new)?;
        options.node_wait = super::PATIENCE;
        let orphan = self.orphan.take();
        self.attaching = Some(BackgroundWait::start(move || {
            if let Some(orphan) = orphan {
                let _ = orphan.stop(Duration::ZERO);
            }
            Takeover::new(options).map_err(CommandError::new)
        })?);
        Ok(())
    }

    /// Starts an engine without a table, if the node has answered since the last call.
    pub(super) fn start_if_attached(&mut self, seed: u64) -> Result<(), CommandError> {
        let Some(attaching) = &mut self.attaching else { return Ok(()) };
        let Some(takeover) = attaching.poll()? else { return Ok(()) };
        self.report().table = RecordTable::default();
        let source = RecordSource::Generated { seed };
        let engine = TableEngine { node: self.node, source, expected: Vec::new(), report: Arc::clone(&self.report) };
        takeover.start(engine).map_err(CommandError::new)?;
        self.takeover = Some(takeover);
        Ok(())
    }

    pub(super) fn on_killed(&mut self) {
        self.orphan = self.takeover.take();
    }

    pub(super) fn stop(&mut self) {
        for takeover in [self.takeover.take(), self.orphan.take()].into_iter().flatten() {
            // The tables show what became of the last records.
            let _ = takeover.stop(Duration::ZERO);
        }
    }

    pub(super) fn report(&self) -> MutexGuard<'_, EngineReport> {
        lock(&self.report)
    }
}

impl Engine for TableEngine {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        lock(&self.report).table.apply(record.bytes, &self.source, &mut self.expected);
        Ok(())
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        let table = lock(&self.report).table.to_line();
        fs::write(directory.join("table"), table)?;
        fs::write(directory.join("node"), self.node.to_string())?;
        let mut report = lock(&self.report);
        // The takeover discards its trial with the empty table.
        report.checkpoints += u64::from(report.table != RecordTable::default());
        Ok(())
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        let Some(directory) = directory else {
            lock(&self.report).table = RecordTable::default();
            return Ok(());
        };
        let table = RecordTable::from_line(&fs::read_to_string(directory.join("table"))?);
        let is_own = fs::read_to_string(directory.join("node"))? == self.node.to_string();
        let mut report = lock(&self.report);
        report.table = table.ok_or_else(|| io::Error::other("a checkpoint's table is invalid"))?;
        report.installs += u64::from(!is_own);
        Ok(())
    }
}

fn lock(report: &Mutex<EngineReport>) -> MutexGuard<'_, EngineReport> {
    report.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn load_goes_on_while_a_restarted_node_has_no_socket_yet() {
        let directory = tempfile::tempdir().unwrap();
        let mut config = Config::new("demo", NodeId(1), directory.path().join("data"), Vec::new());
        config.engine.streams = true;
        config.engine.socket = Some(directory.path().join("engine"));
        let mut engine = NodeEngine::new(NodeId(1));
        engine.attach(&config).unwrap();
        engine.start_if_attached(0).unwrap();
        assert!(engine.takeover.is_none());
    }
}
