//! A leader's view of one follower: what it has, and how much the leader may send.
//!
//! *Probe*: the point where the logs diverge is unknown. The leader sends one append with entries, then only empty
//! heartbeats until an answer arrives. *Replicate*: appends follow each other without waiting, within a window of bytes
//! and appends. After each probe the window starts small in appends and doubles with every acknowledgement that
//! advances. So a follower that has no room and drops appends does not receive the whole window again and again.
//!
//! *Lost appends.* Every heartbeat names the last entry sent as its previous one. A follower that lost an append
//! rejects the heartbeat, so the next heartbeat that arrives reveals the loss. A follower whose disk is merely slow
//! accepts it and receives nothing twice. Unanswered appends need no timer.
//!
//! *Reordering.* Where a heartbeat can overtake appends, its rejection proves nothing while the link still carries the
//! oldest append that the follower lacks. The caller detects that with [`Progress::next_sent_at`] and reports a
//! [`super::Input::ReorderedReject`].

use alloc::collections::VecDeque;
use core::time::Duration;

use super::message::Fitness;
use crate::limits::{APPEND_BYTES_MAX, ENTRY_BYTES_MAX, INFLIGHT_APPENDS_MAX, INFLIGHT_BYTES_MAX};
use crate::types::{EntryId, Index, NodeId, Time};

/// Appends that may be in flight right after a probe.
const INITIAL_WINDOW: usize = 2;

/// Largest probe that is sent again when the heartbeat behind it is answered first: it may have been lost.
const SMALL_PROBE_BYTES_MAX: u64 = 16 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProgressState {
    Probe {
        /// The append in flight, perhaps an empty one.
        unanswered: Option<InFlightAppend>,
    },
    Replicate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InFlightAppend {
    last: Index,
    bytes: u64,
    at: Time,
}

#[derive(Clone, Debug)]
pub(super) struct Progress {
    pub(super) id: NodeId,
    pub(super) state: ProgressState,
    /// The last index known to agree and to be durable there. Reset when the follower's process ends.
    matched: Index,
    /// The last index that the follower had acknowledged when its process ended.
    acked_before_restart: Index,
    /// Answers to earlier rounds come from a process that has ended.
    first_valid_round: u64,
    /// The first index not sent yet.
    next: Index,
    /// Appends in flight, oldest first. Empty during a probe.
    inflight: VecDeque<InFlightAppend>,
    inflight_bytes: u64,
    window_appends: usize,
    /// Rejections since the last acknowledgement that advanced.
    pub(super) rejections: u8,
    /// The follower's last report; impaired until the first one.
    pub(super) fitness: Fitness,
    /// Whether the follower has last reported that its log has room only for entries that free it.
    pub(super) has_spent_reserve: bool,
    pub(super) heard_at: Time,
    pub(super) round_echoed: u64,
    pub(super) round_sent: u64,
    /// When the leader stops to send appends, because the node is no member any more. `NEVER` for a member.
    pub(super) leaves_at: Time,
    /// The leader's last index some time ago, that time, and whether the goal before was reached in time. See
    /// [`Progress::has_caught_up`].
    goal: (Index, Time, bool),
    /// Since when the commit index is ahead of the last one sent; `None` if it is not.
    pub(super) commit_unsent_since: Option<Time>,
    /// Until this time, the follower gets each commit index at once, because it confirms reads.
    pub(super) reads_until: Time,
}

impl Progress {
    pub(super) fn new(id: NodeId, last: Index, now: Time) -> Progress {
        Progress {
            id,
            state: ProgressState::Probe { unanswered: None },
            matched: Index::ZERO,
            acked_before_restart: Index::ZERO,
            first_valid_round: 0,
            next: last.next(),
            inflight: VecDeque::new(),
            inflight_bytes: 0,
            window_appends: INITIAL_WINDOW,
            rejections: 0,
            fitness: Fitness::Impaired,
            has_spent_reserve: false,
            heard_at: now,
            round_echoed: 0,
            round_sent: 0,
            leaves_at: Time::NEVER,
            goal: (Index(u64::MAX), now, false),
            commit_unsent_since: None,
            reads_until: Time(0),
        }
    }

    /// Returns the size limit of the next append with entries, or `None` if nothing may be sent now.
    pub(super) fn budget(&self) -> Option<usize> {
        match self.state {
            ProgressState::Probe { unanswered } => unanswered.is_none().then_some(APPEND_BYTES_MAX),
            ProgressState::Replicate => {
                let room = usize::try_from(INFLIGHT_BYTES_MAX - self.inflight_bytes).unwrap_or(usize::MAX);
                let open = self.inflight.len() < self.window_appends && room >= ENTRY_BYTES_MAX;
                open.then_some(room.min(APPEND_BYTES_MAX))
            }
        }
    }

    /// Records an append of `count` entries from `next` on as sent.
    pub(super) fn record_sent(&mut self, now: Time, count: u32, bytes: usize) {
        assert!(self.budget().is_some_and(|budget| bytes <= budget), "{bytes} bytes exceed the window");
        let last = Index(self.next.0 + u64::from(count) - 1);
        let sent = InFlightAppend { last, bytes: bytes as u64, at: now };
        match &mut self.state {
            // `next` stays, so that the heartbeats that follow ask about the same position.
            ProgressState::Probe { unanswered } => *unanswered = Some(sent),
            ProgressState::Replicate => self.push_in_flight(sent),
        }
    }

    fn push_in_flight(&mut self, sent: InFlightAppend) {
        self.inflight.push_back(sent);
        self.inflight_bytes += sent.bytes;
        self.next = sent.last.next();
    }

    /// Returns when the oldest append in flight was sent. Returns `None` during a probe, which nothing can overtake.
    pub(super) fn oldest_sent_at(&self) -> Option<Time> {
        self.inflight.front().map(|sent| sent.at)
    }

    /// Returns when the oldest append in flight with an entry after `held` was sent.
    pub(super) fn next_sent_at(&self, held: Index) -> Option<Time> {
        self.inflight.iter().find(|sent| sent.last > held).map(|sent| sent.at)
    }

    /// Returns the bytes in flight, and when the oldest of them were sent. That is `NEVER` if there are none.
    pub(super) fn unanswered(&self) -> (u64, Time) {
        match self.state {
            ProgressState::Probe { unanswered: Some(sent) } => (sent.bytes, sent.at),
            _ => (self.inflight_bytes, self.oldest_sent_at().unwrap_or(Time::NEVER)),
        }
    }

    /// Records that the follower's durable log agrees with ours up to `matched`. Returns whether that is an advance.
    pub(super) fn record_ack(&mut self, matched: Index) -> bool {
        let news = matched > self.matched;
        if news {
            self.rejections = 0;
        }
        self.matched = self.matched.max(matched);
        let probed = matched.next() >= self.next;
        self.next = self.next.max(self.matched.next());
        match self.state {
            ProgressState::Probe { unanswered } if probed => {
                self.state = ProgressState::Replicate;
                self.window_appends = INITIAL_WINDOW;
                // The answer was to a heartbeat, and a large probe may still be in flight.
                if let Some(sent) = unanswered
                    && sent.bytes > SMALL_PROBE_BYTES_MAX
                    && sent.last >= self.next
                {
                    self.push_in_flight(sent);
                }
            }
            ProgressState::Replicate if news => {
                self.window_appends = (self.window_appends * 2).min(INFLIGHT_APPENDS_MAX);
            }
            _ => {}
        }
        while self.inflight.front().is_some_and(|sent| sent.last <= self.matched) {
            let freed = self.inflight.pop_front().expect("the front exists");
            self.inflight_bytes -= freed.bytes;
        }
        news
    }

    /// Returns whether this rejection brings news. Otherwise it is late, or concerns entries known to agree.
    pub(super) fn is_reject_new(&self, rejected: Index) -> bool {
        match self.state {
            ProgressState::Probe { .. } => rejected > self.matched && rejected.next() == self.next,
            ProgressState::Replicate => rejected > self.matched && rejected < self.next,
        }
    }

    /// Returns whether the follower says that it lacks the last entry that it has acknowledged. The rejection is late,
    /// or the follower has lost sectors, and has restarted without closing its link.
    pub(super) fn is_reject_of_matched(&self, rejected: Index, hint: EntryId) -> bool {
        rejected == self.matched && hint.index < rejected
    }

    /// Records the rejection of the append after `rejected`. The logs may agree up to `agreed`. If the follower lost
    /// acknowledged entries, returns the last index that it had acknowledged.
    pub(super) fn record_reject(&mut self, rejected: Index, agreed: Index) -> Option<Index> {
        assert!(self.is_reject_new(rejected), "the caller has checked is_reject_new");
        let agreed = agreed.min(rejected.previous()).max(self.matched);
        self.become_probe(agreed, None);
        self.rejections = self.rejections.saturating_add(1);
        (rejected <= self.acked_before_restart).then(|| core::mem::replace(&mut self.acked_before_restart, agreed))
    }

    /// Records that the follower's process has most likely ended. The next process may run on an older copy of the log.
    /// The leader therefore verifies all acknowledged entries again, with an append of `round` or a later one.
    pub(super) fn on_disconnect(&mut self, now: Time, round: u64) {
        self.acked_before_restart = self.acked_before_restart.max(self.matched);
        (self.matched, self.first_valid_round) = (Index::ZERO, round);
        self.rejections = 0;
        self.become_probe(
            self.acked_before_restart,
            Some(InFlightAppend { last: self.acked_before_restart, bytes: 0, at: now }),
        );
    }

    /// Returns whether the answer to an append of this round comes from the follower's present process.
    pub(super) fn is_from_current_process(&self, round: u64) -> bool {
        round >= self.first_valid_round
    }

    fn become_probe(&mut self, agreed: Index, unanswered: Option<InFlightAppend>) {
        self.state = ProgressState::Probe { unanswered };
        self.next = agreed.next();
        self.inflight.clear();
        self.inflight_bytes = 0;
    }

    /// Returns whether the follower lags behind the leader by less than `timeout`: it then holds what the leader had at
    /// most that long ago (Ongaro's thesis, 4.2.1). The caller asks repeatedly. `last` is the leader's last index.
    pub(super) fn has_caught_up(&mut self, now: Time, last: Index, timeout: Duration) -> bool {
        let (goal, set_at, was_quick) = self.goal;
        let is_quick = now.since(set_at) < timeout && now.since(self.heard_at) < timeout;
        if goal > last {
            self.goal = (last, now, false);
            return false;
        }
        if self.matched < goal {
            return was_quick && is_quick;
        }
        self.goal = (last, now, is_quick);
        is_quick
    }

    pub(super) fn matched(&self) -> Index {
        self.matched
    }

    pub(super) fn next(&self) -> Index {
        self.next
    }

    #[cfg(test)]
    pub(super) fn inflight(&self) -> (usize, u64) {
        (self.inflight.len(), self.inflight_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::random::Random;
    use alloc::vec::Vec;

    /// The obvious version: remembers every append and computes everything from scratch each time.
    #[derive(Debug)]
    struct Model {
        replicate: bool,
        /// Last index and bytes of the probe in flight.
        probe_sent: Option<(u64, u64)>,
        matched: u64,
        promised: u64,
        next: u64,
        /// Last index and bytes of each append since the last probe.
        sent: Vec<(u64, u64)>,
        /// Acknowledgements since the last probe that advanced.
        doublings: u32,
    }

    impl Model {
        fn in_flight(&self) -> (usize, u64) {
            let open: Vec<u64> =
                self.sent.iter().filter(|(last, _)| *last > self.matched).map(|(_, bytes)| *bytes).collect();
            (open.len(), open.iter().sum())
        }

        fn budget(&self) -> Option<usize> {
            let (appends, bytes) = self.in_flight();
            let window = INITIAL_WINDOW.saturating_mul(1 << self.doublings.min(20)).min(INFLIGHT_APPENDS_MAX);
            let room = (INFLIGHT_BYTES_MAX - bytes) as usize;
            if self.replicate {
                (appends < window && room >= ENTRY_BYTES_MAX).then_some(room.min(APPEND_BYTES_MAX))
            } else {
                self.probe_sent.is_none().then_some(APPEND_BYTES_MAX)
            }
        }

        fn back_to_probe(&mut self, next: u64, sent: Option<(u64, u64)>) {
            (self.replicate, self.probe_sent, self.next, self.doublings) = (false, sent, next, 0);
            self.sent.clear();
        }
    }

    fn act(random: &mut Random, progress: &mut Progress, model: &mut Model) {
        match random.draw() % 8 {
            0..=3 => {
                let Some(budget) = progress.budget() else { return };
                let count = 1 + random.draw() % 50;
                let bytes = 1 + random.draw() % budget as u64;
                progress.record_sent(Time(0), count as u32, bytes as usize);
                let sent = (model.next + count - 1, bytes);
                if model.replicate {
                    model.sent.push(sent);
                    model.next += count;
                } else {
                    model.probe_sent = Some(sent);
                }
            }
            4 | 5 => {
                // Any index that the follower could have; some are late or repeated.
                let matched = random.draw() % (model.next + 40);
                let news = progress.record_ack(Index(matched));
                assert_eq!(news, matched > model.matched);
                let probed = !model.replicate && matched + 1 >= model.next;
                if model.replicate && news {
                    model.doublings += 1;
                }
                model.matched = model.matched.max(matched);
                model.next = model.next.max(model.matched + 1);
                if probed {
                    (model.replicate, model.doublings) = (true, 0);
                    let still = model.probe_sent.filter(|(last, bytes)| *last > model.matched && *bytes > 16 << 10);
                    model.sent.extend(still);
                    model.next = still.map_or(model.next, |(last, _)| last + 1);
                }
            }
            6 => {
                let rejected = random.draw() % (model.next + 3);
                let agreed = random.draw() % (model.next + 3);
                let expected = rejected > model.matched
                    && if model.replicate { rejected < model.next } else { rejected + 1 == model.next };
                assert_eq!(progress.is_reject_new(Index(rejected)), expected, "{rejected} {model:?}");
                if expected {
                    let agreed = agreed.min(rejected - 1).max(model.matched);
                    let lacks = progress.record_reject(Index(rejected), Index(agreed));
                    assert_eq!(lacks, (rejected <= model.promised).then_some(Index(model.promised)));
                    model.promised = if lacks.is_some() { agreed } else { model.promised };
                    model.back_to_probe(agreed + 1, None);
                }
            }
            _ => {
                progress.on_disconnect(Time(0), 0);
                model.promised = model.promised.max(model.matched);
                model.matched = 0;
                model.back_to_probe(model.promised + 1, Some((model.promised, 0)));
            }
        }
    }

    #[test]
    fn progress_matches_the_reference_model() {
        let mut random = Random::new(0x960);
        for round in 0..500 {
            let last = random.draw() % 100;
            let mut progress = Progress::new(NodeId(2), Index(last), Time(0));
            let mut model = Model {
                replicate: false,
                probe_sent: None,
                matched: 0,
                promised: 0,
                next: last + 1,
                sent: Vec::new(),
                doublings: 0,
            };
            for step in 0..100 {
                act(&mut random, &mut progress, &mut model);
                let at = alloc::format!("round {round}, step {step}: {model:?}");
                assert_eq!(progress.matched(), Index(model.matched), "{at}");
                assert_eq!(progress.next(), Index(model.next), "{at}");
                assert_eq!(progress.inflight(), model.in_flight(), "{at}");
                assert_eq!(progress.budget(), model.budget(), "{at}");
                let in_flight = |(last, bytes)| InFlightAppend { last: Index(last), bytes, at: Time(0) };
                let expected = if model.replicate {
                    ProgressState::Replicate
                } else {
                    ProgressState::Probe { unanswered: model.probe_sent.map(in_flight) }
                };
                assert_eq!(progress.state, expected, "{at}");
                assert!(progress.matched() < progress.next());
                assert!(progress.inflight().1 <= INFLIGHT_BYTES_MAX);
            }
        }
    }

    #[test]
    fn a_long_probe_is_not_repeated_for_an_answered_heartbeat() {
        let mut progress = Progress::new(NodeId(2), Index(7), Time(0));
        progress.record_sent(Time(3), 2, 100_000);
        assert_eq!((progress.next(), progress.oldest_sent_at()), (Index(8), None), "nothing can overtake a probe");
        // The heartbeat behind the probe is answered first.
        progress.record_ack(Index(7));
        assert_eq!((progress.next(), progress.inflight()), (Index(10), (1, 100_000)));
        progress.record_sent(Time(4), 1, 10);
        assert_eq!(progress.oldest_sent_at(), Some(Time(3)));
        progress.record_ack(Index(9));
        assert_eq!((progress.oldest_sent_at(), progress.inflight()), (Some(Time(4)), (1, 10)));
        progress.record_ack(Index(10));
        assert_eq!(progress.oldest_sent_at(), None);

        // A small probe may have been lost and is sent again.
        let mut progress = Progress::new(NodeId(2), Index(7), Time(0));
        progress.record_sent(Time(3), 2, 1000);
        progress.record_ack(Index(7));
        assert_eq!((progress.next(), progress.inflight()), (Index(8), (0, 0)));
    }

    /// Returns a follower whose acknowledgements have opened the window in appends to its maximum.
    fn with_open_window() -> Progress {
        let mut progress = Progress::new(NodeId(2), Index(0), Time(0));
        progress.record_ack(Index(0));
        for index in 1..20 {
            progress.record_sent(Time(0), 1, 100);
            progress.record_ack(Index(index));
        }
        progress
    }

    #[test]
    fn the_window_bounds_bytes() {
        let mut progress = with_open_window();
        let mut appends = 0;
        while let Some(budget) = progress.budget() {
            progress.record_sent(Time(0), 1, budget);
            appends += 1;
        }
        assert_eq!(appends, INFLIGHT_BYTES_MAX as usize / APPEND_BYTES_MAX);
        progress.record_ack(Index(20));
        assert_eq!(progress.budget(), Some(APPEND_BYTES_MAX), "an acknowledgement makes room again");
    }

    #[test]
    fn the_window_bounds_appends() {
        let mut progress = with_open_window();
        let mut appends = 0;
        while progress.budget().is_some() {
            progress.record_sent(Time(0), 1, 100);
            appends += 1;
        }
        assert_eq!(appends, INFLIGHT_APPENDS_MAX);
    }
}
