//! Lifelines: connections that a peer holds only so that its system closes them when its process ends.
//!
//! A system frees the memory of a killed process before it closes the sockets, which takes about 0.1 s for each GiB.
//! Lifelines are closed before that, whichever link carries the frames. Only an orderly close counts. A reset or a
//! timeout comes from the network, and says nothing about the process.

use alloc::vec::Vec;

use crate::io::{ClientId, Flow, LifelineEvent};
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::shard::Shard;
use crate::raft::Input;
use crate::types::NodeId;

/// The open lifelines of the peers' newest processes.
#[derive(Default)]
pub(crate) struct PeerLifelines(Vec<PeerLifeline>);

struct PeerLifeline {
    id: ClientId,
    peer: NodeId,
    run: u64,
}

impl PeerLifelines {
    /// Returns the input for a shard when the peer's system has closed a link. A leader with an open lifeline lives,
    /// and keeps its role.
    pub(crate) fn on_link_closed(&self, peer: NodeId, leader: Option<NodeId>) -> Option<Input> {
        let is_held = self.0.iter().any(|lifeline| lifeline.peer == peer);
        (leader != Some(peer) || !is_held).then_some(Input::PeerDown(peer))
    }

    fn open(&mut self, id: ClientId, peer: NodeId, run: u64) {
        // The last lifeline of a killed process closes late. Its successor may lead by then.
        self.0.retain(|lifeline| lifeline.peer != peer || lifeline.run == run);
        self.0.push(PeerLifeline { id, peer, run });
    }

    /// Forgets a lifeline. Returns its peer, unless a newer process has replaced it.
    fn close(&mut self, id: ClientId) -> Option<NodeId> {
        let at = self.0.iter().position(|lifeline| lifeline.id == id)?;
        Some(self.0.swap_remove(at).peer)
    }

    /// Handles an event of a lifeline. Returns [`Flow::Retry`] to reject the lifeline of a node that is no peer.
    #[cold]
    pub(crate) fn on_event<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        cx: &mut Context<P>,
        id: ClientId,
        event: LifelineEvent,
    ) -> Flow {
        match event {
            LifelineEvent::Opened { peer, .. } if !cx.options.peers.contains(&peer) => return Flow::Retry,
            LifelineEvent::Opened { peer, run } => self.open(id, peer, run),
            LifelineEvent::Broken => drop(self.close(id)),
            LifelineEvent::Released => {
                // A lane that closes its log appends no more votes.
                let Some(peer) = self.close(id).filter(|_| !cx.drain.is_disconnecting()) else {
                    return Flow::Continue;
                };
                for shard in shards.iter_mut().filter(|shard| shard.raft.leader() == Some(peer)) {
                    shard.step(cx, Input::PeerEnded(peer), &[]);
                }
            }
        }
        Flow::Continue
    }
}
