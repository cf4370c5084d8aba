//! The node around a lane on the bench.

use super::*;

/// The reported losses, a peer of the first release, and the state of the founding if the node keeps one.
#[derive(Default)]
pub(super) struct MockObserver(pub(super) Vec<LostCommit>, pub(super) Option<NodeId>, pub(super) Option<FoundingState>);

impl Observer for MockObserver {
    fn with_founding<T>(&mut self, change: impl FnOnce(&mut FoundingState) -> T) -> Option<T> {
        self.2.as_mut().map(change)
    }
    fn committed_entries_lost(&mut self, _: ShardId, loss: LostCommit) {
        self.0.push(loss);
    }
    fn is_legacy(&self, peer: NodeId) -> bool {
        self.1 == Some(peer)
    }
}
