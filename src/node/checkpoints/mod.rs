//! The threads that keep a node's checkpoints: see [`crate::checkpoint`]. They run beside the lanes and on no core of
//! theirs.
//!
//! The [keeper] tells the lanes what their logs may drop, and fetches checkpoints. The *scrubber* searches for damage.
//! The *server* sends the newest checkpoint to peers. A lane hands over their connections.

mod catch_up;
mod fetch;
mod keeper;
mod problems;
mod scrub;
mod serve;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread::JoinHandle;

use self::fetch::Fetcher;
use self::keeper::{Keeper, create_store};
use super::roster::Roster;
use super::store::founding::SharedFounding;
use super::tls::credentials::SharedSecurity;
use crate::address::Address;
use crate::checkpoint::CheckpointStore;
use crate::client::overview::gate::BulkGate;
use crate::config::Config;
use crate::identity::Identity;
use crate::link::tcp::SecuredConnection;
use crate::os::affinity::avoid_cores;
use crate::types::{Index, NodeId};
use crate::watermark::need::CheckpointNeed;
use crate::watermark::table::WatermarkTable;

/// Connections that wait for the server. Further ones are closed, and the peer tries again.
const WAITING_MAX: usize = 16;

/// Keeps a node's checkpoints. Dropping it ends its threads.
#[derive(Debug)]
pub(super) struct CheckpointThreads {
    /// Dropping them stops the keeper and the scrubber.
    stops: Vec<Sender<()>>,
    threads: Vec<JoinHandle<()>>,
}

/// Passes connections of peers from a lane to the server.
pub(super) type ConnectionSender = SyncSender<SecuredConnection>;

impl CheckpointThreads {
    /// Starts the threads. `connections` is the receiving end of the lanes' [`ConnectionSender`].
    pub(super) fn start(
        roster: &Arc<Roster>,
        gate: &Arc<BulkGate>,
        identity: Identity,
        founding: SharedFounding,
        table: Arc<WatermarkTable>,
        connections: Receiver<SecuredConnection>,
        security: Option<SharedSecurity>,
    ) -> io::Result<CheckpointThreads> {
        let config = &roster.config();
        let store = CheckpointStore::new(config.checkpoints());
        create_store(config, &store)?;
        table.hints.set_mark(store.standing());
        let (stop, stopped) = channel();
        let (stop_scrubber, scrubber_stopped) = channel();
        let (found, damage_reports) = channel();
        let mut threads = CheckpointThreads { stops: vec![stop, stop_scrubber], threads: Vec::new() };
        let fetcher = Fetcher::new(identity, Vec::new(), store.clone(), security);
        let keeper = Keeper::new(roster, Arc::clone(gate), founding, Arc::clone(&table), fetcher, damage_reports);
        threads.spawn(config, "checkpoints", move || keeper.run(&stopped))?;
        let scrubbed = store.clone();
        let gate = Arc::clone(gate);
        threads.spawn(config, "checkpoint-scrub", move || scrub::run(&scrubbed, &gate, &found, &scrubber_stopped))?;
        threads.spawn(config, "checkpoint-server", move || serve::run(&store, &table.hints, &connections))?;
        Ok(threads)
    }

    fn spawn(&mut self, config: &Config, name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let cores = config.cpu.cores.clone();
        let thread = crate::os::thread::spawn(name, move || {
            avoid_cores(&cores);
            run();
        })?;
        self.threads.push(thread);
        Ok(())
    }
}

/// Fetches the newest checkpoint of a peer into an empty store, for a node that need not run. Returns that peer.
pub(super) fn fetch_newest(
    config: &Config,
    peers: Vec<(NodeId, Address)>,
    store: CheckpointStore,
) -> Result<NodeId, String> {
    let security = SharedSecurity::load(config).map_err(|error| error.to_string())?;
    store.create().map_err(|error| error.to_string())?;
    let need = CheckpointNeed::replacing(vec![Index::ZERO; config.shards as usize]);
    let options = config.client_options();
    let gate = BulkGate::new(move || options.clone());
    let mut fetcher = Fetcher::new(super::store::identity::of_visitor(config), peers, store, security);
    let fetched = fetcher.fetch(&need, &mut |piece| {
        gate.pass(piece.len_bytes);
        true
    });
    fetched.map(|(_, peer)| peer).map_err(|error| error.to_string())
}

/// Creates the table that the lanes and the keeper share. The lanes serve before the keeper's first look.
pub(super) fn new_table(config: &Config) -> Arc<WatermarkTable> {
    let table = WatermarkTable::new(config.shards).with_bundles(config.engine.bundles);
    let is_empty = CheckpointStore::new(config.checkpoints()).finished().is_ok_and(|found| found.is_empty());
    table.has_had_checkpoint.store(!is_empty, Ordering::Relaxed);
    Arc::new(table)
}

/// Creates the way for connections from a lane to the server.
pub(super) fn connections() -> (ConnectionSender, Receiver<SecuredConnection>) {
    sync_channel(WAITING_MAX)
}

impl Drop for CheckpointThreads {
    fn drop(&mut self) {
        // The server ends when the lanes have dropped their end of its channel.
        self.stops.clear();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
