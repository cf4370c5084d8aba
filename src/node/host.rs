//! Answers a lane's questions about its peers and its cluster's founding.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use crossbeam_utils::atomic::AtomicCell;

use super::event::LaneEvent;
use super::lifelines::MissingLifelines;
use super::store::identity::SharedPeerRecords;
use crate::identity::{FoundingStage, FoundingState};
use crate::io::LinkFallback;
use crate::lane::LaneHost;
use crate::log::DoubtfulStarts;
use crate::types::{ClusterLevel, Incarnation, NodeId, NodeSet};

pub(super) struct NodeHost {
    pub(super) incarnation: u32,
    pub(super) doubtful_starts: DoubtfulStarts,
    pub(super) peers: SharedPeerRecords,
    pub(super) event_sender: Sender<LaneEvent>,
    /// Peers whose last greeting this lane has rejected. The lane's links write it.
    pub(super) rejected: Rc<Cell<NodeSet>>,
    /// Updated by the links of the lane.
    pub(super) fallback: Arc<AtomicCell<LinkFallback>>,
    pub(super) missing_lifelines: MissingLifelines,
    pub(super) stored_backups: Vec<u8>,
}

impl LaneHost for NodeHost {
    fn tag_of(&self, peer: NodeId) -> u32 {
        self.peers.lock().store_tag(peer)
    }

    fn own_incarnation(&self) -> u32 {
        self.incarnation
    }

    fn doubtful_starts(&self) -> u64 {
        self.doubtful_starts.0
    }

    fn rejected(&self) -> NodeSet {
        self.rejected.get()
    }

    fn missing_lifelines(&self) -> NodeSet {
        self.missing_lifelines.get()
    }

    fn has_lost_directory(&self) -> bool {
        self.peers.is_directory_lost.load()
    }

    fn has_refused_engine(&self) -> bool {
        self.peers.has_refused_engine.load()
    }

    fn stored_backups(&self) -> &[u8] {
        &self.stored_backups
    }

    fn store_backups(&mut self, rows: &[u8]) {
        // Fails if the node is gone.
        let _ = self.event_sender.send(LaneEvent::BackupsChanged(rows.to_vec()));
    }

    fn is_upgraded(&self) -> bool {
        self.peers.is_upgraded
    }

    fn fallback(&self) -> LinkFallback {
        self.fallback.load()
    }

    fn change_founding(&mut self, change: &mut dyn FnMut(&mut FoundingState)) {
        self.peers.founding.update(&self.event_sender, change);
    }

    fn durable_level(&self) -> ClusterLevel {
        self.peers.founding.durable_level().cluster
    }

    fn has_rival(&self) -> bool {
        self.peers.founding.rival().is_some()
    }

    fn is_older_copy(&self) -> bool {
        self.peers.founding.is_older_copy()
    }

    fn awaits_cluster(&self) -> bool {
        self.peers.founding.stage() == FoundingStage::Waiting
    }

    fn allows_founding(&mut self) -> bool {
        self.peers.founding.may_found()
    }

    fn raise_incarnation(&mut self, peer: NodeId, raised: Incarnation) -> bool {
        let is_changed = self.peers.lock().raise(peer, raised);
        if is_changed == Some(true) {
            // Fails if the node is gone.
            let _ = self.event_sender.send(LaneEvent::PeersChanged);
        }
        is_changed.is_some()
    }
}
