//! The node around a lane on the bench.

use super::*;

/// The reported losses, and the host.
#[derive(Default)]
pub(super) struct MockObserver(pub(super) Vec<LostCommit>, pub(super) FixedHost);

impl Observer for MockObserver {
    fn host(&self) -> &dyn LaneHost {
        &self.1
    }

    fn host_mut(&mut self) -> &mut dyn LaneHost {
        &mut self.1
    }

    fn committed_entries_lost(&mut self, _: ShardId, loss: LostCommit) {
        self.0.push(loss);
    }
}
