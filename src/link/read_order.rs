//! The order in which a link reads the sockets of its peers. A read that finds nothing costs a system call.
//!
//! A poll ends at the first peer that has sent something, so that the lane's answer waits for no other read. The next
//! poll begins behind that peer. While some peers are active, silent peers are read in every eighth poll.

use std::time::Duration;

use crate::types::Time;

/// Time for which a peer counts as active after its last message.
const ACTIVE_FOR: Duration = Duration::from_millis(1);

/// Polls after which silent peers are read, if the active peers have sent nothing.
const SILENT_POLLS: u32 = 8;

/// Time after which silent peers are read first, so that active peers cannot keep them waiting.
const SILENT_WAIT_MAX: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct ReadOrder {
    /// The end of each peer's activity.
    active_until: Vec<Time>,
    /// The latest of these times.
    any_active_until: Time,
    first: usize,
    /// Polls since all silent peers were read.
    polls: u32,
    overdue_at: Time,
}

impl ReadOrder {
    pub(super) fn new(peers: usize) -> ReadOrder {
        ReadOrder { active_until: vec![Time(0); peers], ..ReadOrder::default() }
    }

    pub(super) fn add_peer(&mut self) {
        self.active_until.push(Time(0));
    }

    /// Counts a peer as active, for example because the reactor has reported its socket.
    pub(super) fn activate(&mut self, peer: usize, now: Time) {
        self.any_active_until = now.plus(ACTIVE_FOR);
        self.active_until[peer] = self.any_active_until;
    }

    /// Calls `read` with peers until it reports a message. Returns whether it did: other peers may then have one too.
    #[inline]
    pub(super) fn poll(&mut self, now: Time, mut read: impl FnMut(usize) -> bool) -> bool {
        self.polls = self.polls.saturating_add(1);
        let is_overdue = now >= self.overdue_at;
        let is_due = self.polls >= SILENT_POLLS || now >= self.any_active_until;
        let passes: &[bool] = match (is_overdue, is_due) {
            (true, _) => &[false, true],
            (false, true) => &[true, false],
            (false, false) => &[true],
        };
        for &wants_active in passes {
            for peer in (self.first..self.active_until.len()).chain(0..self.first) {
                if (now < self.active_until[peer]) == wants_active && read(peer) {
                    self.activate(peer, now);
                    self.first = peer + 1;
                    return true;
                }
            }
            if !wants_active {
                self.polls = 0;
                self.overdue_at = now.plus(SILENT_WAIT_MAX);
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls while the peers of `senders` have messages. Returns the peers that were read.
    fn poll(order: &mut ReadOrder, now: Time, senders: &[usize]) -> Vec<usize> {
        let mut read = Vec::new();
        order.poll(now, |peer| {
            read.push(peer);
            senders.contains(&peer)
        });
        read
    }

    #[test]
    fn no_read_follows_a_message_and_senders_take_turns() {
        let mut order = ReadOrder::new(3);
        assert_eq!(poll(&mut order, Time(0), &[]), [0, 1, 2]);
        order.activate(0, Time(0));
        order.activate(2, Time(0));
        let reads = [(); 4].map(|()| poll(&mut order, Time(0), &[0, 2]));
        assert_eq!(reads, [[0], [2], [0], [2]]);
    }

    #[test]
    fn silent_peer_is_read_rarely_while_another_is_active() {
        let mut order = ReadOrder::new(2);
        poll(&mut order, Time(0), &[]);
        poll(&mut order, Time(0), &[1]);
        let reads: Vec<usize> = (0..4 * SILENT_POLLS).flat_map(|_| poll(&mut order, Time(0), &[])).collect();
        assert_eq!(reads.iter().filter(|peer| **peer == 0).count(), 4);
        for _ in 0..2 {
            assert_eq!(poll(&mut order, Time(0).plus(ACTIVE_FOR), &[]), [0, 1], "no peer is active");
        }
    }

    #[test]
    fn peer_that_always_sends_starves_no_other() {
        let mut order = ReadOrder::new(3);
        poll(&mut order, Time(0), &[]);
        poll(&mut order, Time(0), &[0]);
        let half = Time(0).plus(SILENT_WAIT_MAX / 2);
        assert_eq!(poll(&mut order, half, &[0, 1, 2]), [0]);
        let reads = [(); 3].map(|()| poll(&mut order, Time(0).plus(SILENT_WAIT_MAX), &[0, 1, 2]));
        assert_eq!(reads, [[1], [2], [0]]);
    }
}
