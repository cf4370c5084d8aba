//! The node around a simulated lane.

use super::environment::SharedEnvironment;
use crate::identity::FoundingState;
use crate::io::LinkFallback;
use crate::lane::LaneHost;
use crate::types::{ClusterLevel, Incarnation, NodeId, NodeSet};

pub(super) struct SimHost {
    pub(super) env: SharedEnvironment,
    pub(super) node: usize,
}

impl LaneHost for SimHost {
    fn tag_of(&self, peer: NodeId) -> u32 {
        let env = self.env.borrow();
        let node = &env.nodes[self.node];
        if env.plan.net.datagrams.is_some() {
            node.registry.borrow().store_tag(peer)
        } else {
            node.connected_stores.of(peer)
        }
    }

    fn own_incarnation(&self) -> u32 {
        self.env.borrow().nodes[self.node].incarnation().number
    }

    fn doubtful_starts(&self) -> u64 {
        self.env.borrow().nodes[self.node].doubtful_starts.0
    }

    fn rejected(&self) -> NodeSet {
        NodeSet::default()
    }

    fn missing_lifelines(&self) -> NodeSet {
        NodeSet::default()
    }

    fn fallback(&self) -> LinkFallback {
        LinkFallback::default()
    }

    fn change_founding(&mut self, change: &mut dyn FnMut(&mut FoundingState)) {
        let env = self.env.borrow();
        let state = &mut *env.nodes[self.node].founding.borrow_mut();
        // The last change has been saved by now.
        state.on_saved(state.saved);
        change(state);
    }

    fn durable_level(&self) -> ClusterLevel {
        self.env.borrow().nodes[self.node].founding.borrow().saved.level_to_save().cluster
    }

    fn allows_founding(&mut self) -> bool {
        let env = self.env.borrow();
        let state = &env.nodes[self.node];
        let founding = state.founding.borrow();
        // A real node gives its peers two seconds to show that the cluster exists.
        let has_waited = !state.is_formatted_again || env.plan.voters > 1 || founding.has_heard_all();
        founding.may_found() && has_waited
    }

    fn raise_incarnation(&mut self, peer: NodeId, raised: Incarnation) -> bool {
        // Frames of a killed process can arrive after its successor has connected.
        let _ = self.env.borrow().nodes[self.node].registry.borrow_mut().raise(peer, raised);
        true
    }
}
