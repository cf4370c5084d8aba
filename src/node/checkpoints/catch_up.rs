//! The state of a node that fetches a checkpoint, or catches up after it.
//!
//! Its peers keep the entries of that time beyond their logs' capacity, for as long as this node makes progress. The
//! own log is full meanwhile, which is no reason for another transfer.

use std::time::{Duration, Instant};

/// The time without progress after which the peers keep nothing for this node.
const HOLD: Duration = Duration::from_secs(60);

/// The time that an engine gets for its load or its next checkpoint, in durations of the transfer.
const PATIENCE_PER_TRANSFER: u32 = 2;

/// A shorter transfer that comes too late shows only a short log.
const LONG_TRANSFER: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(super) struct CatchUp {
    /// The length of the checkpoint.
    bytes: u64,
    /// The time of the last piece, or of the last own checkpoint that a full log has waited for.
    advanced_at: Instant,
    /// The duration of the transfer, if it has ended and the node could not go on without it.
    took: Option<Duration>,
    is_log_full: bool,
    is_outrun: bool,
}

impl CatchUp {
    /// Returns the state after a piece of a transfer.
    pub(super) fn on_piece(before: Option<CatchUp>, now: Instant, bytes: u64) -> CatchUp {
        let is_outrun = before.is_some_and(|before| before.is_outrun);
        CatchUp { bytes, advanced_at: now, took: None, is_log_full: false, is_outrun }
    }

    /// Notes the end of a transfer without which the node could not go on.
    pub(super) fn on_missing_fetched(&mut self, now: Instant, took: Duration) {
        self.advanced_at = now;
        self.took = Some(took);
    }

    /// Notes that the log may drop further entries.
    pub(super) fn on_checkpoint(&mut self, now: Instant) {
        if core::mem::take(&mut self.is_log_full) {
            self.advanced_at = now;
        }
    }

    /// Notes that the node needs a checkpoint. Returns whether its engine gets more time to save one.
    pub(super) fn on_need(&mut self, now: Instant, is_missing: bool) -> bool {
        self.is_log_full = true;
        self.is_outrun |= is_missing && self.took >= Some(LONG_TRANSFER);
        !is_missing && self.took.is_some_and(|took| now < self.advanced_at + PATIENCE_PER_TRANSFER * took)
    }

    pub(super) fn has_ended(&self, now: Instant) -> bool {
        now >= self.advanced_at + HOLD.max(PATIENCE_PER_TRANSFER * self.took.unwrap_or_default())
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether a checkpoint has arrived, and the leader has dropped the entries after it before this node got them.
    pub(super) fn is_outrun(&self) -> bool {
        self.is_outrun
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOOK: Duration = Duration::from_secs(10);

    fn fetched(now: Instant) -> CatchUp {
        let mut catch_up = CatchUp::on_piece(None, now, 1 << 30);
        catch_up.on_missing_fetched(now, TOOK);
        catch_up
    }

    #[test]
    fn full_log_waits_for_the_engine_while_that_makes_progress() {
        let start = Instant::now();
        let mut catch_up = fetched(start);
        for round in 1..20 {
            assert!(catch_up.on_need(start + TOOK * round, false));
            catch_up.on_checkpoint(start + TOOK * round);
        }
        assert!(!catch_up.on_need(start + TOOK * 21, false) && !catch_up.has_ended(start + TOOK * 21));
        assert!(!catch_up.is_outrun());
    }

    #[test]
    fn checkpoints_of_a_log_with_room_do_not_prolong_the_hold() {
        let start = Instant::now();
        let mut catch_up = fetched(start);
        catch_up.on_checkpoint(start + HOLD / 2);
        assert!(catch_up.has_ended(start + HOLD));
    }

    #[test]
    fn second_missing_checkpoint_is_fetched_at_once_and_reported() {
        let start = Instant::now();
        let mut catch_up = fetched(start);
        assert!(!catch_up.on_need(start, true));
        assert!(CatchUp::on_piece(Some(catch_up), start, 1).is_outrun());
    }
}
