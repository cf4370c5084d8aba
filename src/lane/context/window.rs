//! Bounds the entries that wait in the link to a peer, so that heartbeats and votes wait little behind them.
//!
//! The *window* is the length that the link has delivered in one *interval*: half a heartbeat and two round trips. Each
//! lane measures only its own share of a port, so the windows of all lanes and leaders together fill one interval.
//! Shards that find no room take turns. Short appends that a commit waits for pass them.
//!
//! A link reports lost datagrams as delivered, and their repeats as no progress. A burst of losses thus raises the
//! window, and then shrinks it to a fraction of what is already queued. Short appends must pass that queue, too.

use core::time::Duration;

use super::shard_set::ShardSet;
use crate::io::LinkQueue;
use crate::types::Time;

/// The largest window that a link keeps while it is quiet.
const QUIET_BYTES_MAX: u64 = 256 << 10;

/// The smallest window, with which a connection begins. Any room admits one entry, however long.
const WINDOW_BYTES_MIN: u64 = 32 << 10;

/// The number of intervals at the smallest window after which a slow round trip counts as the path's own.
const STARVED_INTERVALS: u8 = 8;

/// The longest append that passes the waiting shards.
const SHORT_BYTES: u64 = 4 << 10;

/// The length of the short appends that may pass a queue of two windows before the link delivers anything.
const OVERDRAWN_BYTES_MAX: u64 = WINDOW_BYTES_MIN;

/// The window of a link that does not report its queue.
const UNBOUNDED: u64 = u64::MAX / 4;

/// The shortest pause between two looks at a full link.
const PAUSE_MIN: Duration = Duration::from_micros(50);

/// The shortest pause while entries wait in a lane that never sleeps. At 100 Gbit/s, a quiet link's window lasts 21 us.
const POLLED_PAUSE_MIN: Duration = Duration::from_micros(10);

/// A user of the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WindowUser {
    /// The rounds of the peer's catch-up.
    Rounds,
    /// The shard at this position.
    Shard(usize),
}

impl WindowUser {
    fn number(self) -> usize {
        match self {
            WindowUser::Rounds => 0,
            WindowUser::Shard(position) => position + 1,
        }
    }
}

pub(crate) struct LinkWindow {
    window_bytes: u64,
    /// The link's queue at the last look, and everything sent since.
    queued_bytes: u64,
    /// The short appends that have passed a queue of two windows or more, less half of the deliveries since.
    overdrawn_bytes: u64,
    /// The value of `queued_bytes` at which the next look is due.
    look_at_bytes: u64,
    look_at: Time,
    /// The time of the next look if a user begins to wait.
    urgent_look_at: Time,
    /// The last look that has found room.
    had_room_at: Time,
    interval: DeliveryInterval,
    detour: Detour,
    /// The users that have found no room, by number.
    waiting: ShardSet,
    /// The number of the user that has had the last turn, and whether that turn lasts.
    last_turn: usize,
    is_in_turn: bool,
}

#[derive(Default)]
struct DeliveryInterval {
    began_at: Time,
    /// The link's queue at that time.
    queued_bytes: u64,
    delivered_bytes: u64,
}

/// Notices that the path has become longer than an interval, as after a change of route. The link still reports its
/// shortest round trip then, and each interval would shrink the window.
#[derive(Default)]
struct Detour {
    /// The round trip of the longer path.
    round_trip: Duration,
    /// The number of intervals in which users have waited at the smallest window, and their shortest round trip. Such a
    /// window causes little of that delay itself.
    starved_intervals: u8,
    starved_round_trip: Duration,
}

impl Detour {
    fn end_interval(&mut self, length: Duration, recent: Duration, is_starved: bool) {
        self.starved_round_trip =
            if self.starved_intervals == 0 { recent } else { self.starved_round_trip.min(recent) };
        self.starved_intervals = if recent > length { self.starved_intervals + u8::from(is_starved) } else { 0 };
        if self.starved_intervals == STARVED_INTERVALS {
            *self = Detour { round_trip: self.starved_round_trip, ..Detour::default() };
        }
    }
}

impl LinkWindow {
    pub(super) fn new(shards: usize) -> LinkWindow {
        LinkWindow {
            window_bytes: UNBOUNDED,
            queued_bytes: 0,
            overdrawn_bytes: 0,
            look_at_bytes: UNBOUNDED,
            look_at: Time::NEVER,
            urgent_look_at: Time::NEVER,
            had_room_at: Time(0),
            interval: DeliveryInterval::default(),
            detour: Detour::default(),
            waiting: ShardSet::new(shards + 1),
            last_turn: 0,
            is_in_turn: false,
        }
    }

    /// Forgets the measurements, because the peer has connected anew.
    pub(crate) fn restart(&mut self, now: Time) {
        self.window_bytes = WINDOW_BYTES_MIN;
        self.queued_bytes = 0;
        self.overdrawn_bytes = 0;
        self.interval = DeliveryInterval { began_at: now, ..DeliveryInterval::default() };
        self.detour = Detour::default();
        self.look_at = now;
    }

    /// Returns whether the user waits for its turn.
    #[inline]
    pub(super) fn is_waiting(&self, user: WindowUser) -> bool {
        self.has_waiting() && self.waiting.contains(user.number())
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns whether an append of uncommitted entries may pass. Such appends share a second window. Beyond
    /// that window they get half of the link's rate, so that the queue still shrinks.
    #[inline]
    pub(super) fn lets_pass(&self, len_bytes: usize) -> bool {
        len_bytes as u64 <= SHORT_BYTES && (!self.is_overfull() || self.overdrawn_bytes < OVERDRAWN_BYTES_MAX)
    }

    #[inline]
    fn is_overfull(&self) -> bool {
        self.queued_bytes >= 2 * self.window_bytes
    }

    /// Returns the room for a user. Without any, the user waits for its turn.
    #[inline]
    pub(crate) fn room_or_wait(&mut self, user: WindowUser) -> Option<usize> {
        let is_next = !self.has_waiting() || self.is_in_turn && self.last_turn == user.number();
        if is_next && self.queued_bytes < self.window_bytes {
            return Some((self.window_bytes - self.queued_bytes) as usize);
        }
        self.waiting.insert(user.number());
        self.look_at = self.look_at.min(self.urgent_look_at);
        None
    }

    #[inline]
    pub(super) fn on_sent(&mut self, len_bytes: usize) {
        if self.is_overfull() {
            self.overdrawn_bytes += len_bytes as u64;
        }
        self.queued_bytes += len_bytes as u64;
        if self.queued_bytes >= self.look_at_bytes {
            self.look_at = Time(0);
        }
    }

    /// Returns whether the link should be asked for its queue. That may cost a system call.
    #[inline]
    pub(crate) fn is_look_due(&self, now: Time) -> bool {
        now >= self.look_at
    }

    pub(super) fn next_wake(&self) -> Time {
        if self.has_waiting() { self.look_at } else { Time::NEVER }
    }

    /// Adapts the window to the link's queue. Returns whether there is enough room for turns.
    pub(crate) fn begin_look(&mut self, now: Time, queue: Option<LinkQueue>, heartbeat: Duration) -> bool {
        let Some(LinkQueue { bytes, round_trip, recent_round_trip }) = queue else {
            self.window_bytes = UNBOUNDED;
            self.queued_bytes = 0;
            return true;
        };
        let left_bytes = core::mem::replace(&mut self.queued_bytes, bytes).saturating_sub(bytes);
        self.interval.delivered_bytes += left_bytes;
        self.overdrawn_bytes = self.overdrawn_bytes.saturating_sub(left_bytes / 2);
        let DeliveryInterval { began_at, queued_bytes, delivered_bytes } = self.interval;
        self.detour.round_trip = self.detour.round_trip.min(recent_round_trip);
        let length = heartbeat / 2 + (2 * round_trip).max(self.detour.round_trip * 3 / 2);
        let passed = now.since(began_at);
        if passed <= length {
            self.window_bytes = self.window_bytes.max(delivered_bytes);
        } else {
            let measured_bytes = (u128::from(delivered_bytes) * length.as_nanos() / passed.as_nanos()) as u64;
            // A link that has kept up may only have lacked entries.
            let has_kept_up = delivered_bytes >= queued_bytes;
            let least_bytes = if has_kept_up { self.window_bytes.min(QUIET_BYTES_MAX) } else { WINDOW_BYTES_MIN };
            self.window_bytes = measured_bytes.max(least_bytes);
            self.interval = DeliveryInterval { began_at: now, queued_bytes: bytes, delivered_bytes: 0 };
            let is_starved = self.has_waiting() && measured_bytes < WINDOW_BYTES_MIN;
            self.detour.end_interval(length, recent_round_trip, is_starved);
        }
        let has_room = bytes <= self.window_bytes / 4 * 3;
        if has_room || self.look_at == Time(0) {
            self.had_room_at = now;
        }
        has_room
    }

    /// Gives the room to the next waiting user, if there is any.
    pub(crate) fn next_turn(&mut self) -> Option<WindowUser> {
        let next = self.waiting.next(self.last_turn + 1).or_else(|| self.waiting.next(0));
        self.last_turn = next.filter(|_| self.queued_bytes < self.window_bytes)?;
        self.is_in_turn = true;
        self.waiting.remove(self.last_turn);
        Some(self.last_turn.checked_sub(1).map_or(WindowUser::Rounds, WindowUser::Shard))
    }

    /// Ends the turns, and plans the next look. The pauses grow while the link stays full.
    pub(crate) fn end_look(&mut self, now: Time, heartbeat: Duration, busy_poll: bool) {
        self.is_in_turn = false;
        self.look_at_bytes = self.queued_bytes + self.window_bytes.min(2 * QUIET_BYTES_MAX) / 2;
        let is_filling = self.has_waiting() || self.queued_bytes > self.window_bytes / 2;
        let pause = (now.since(self.had_room_at) / 4).min(heartbeat);
        self.look_at = if is_filling { now.plus(pause.max(PAUSE_MIN)) } else { Time::NEVER };
        self.urgent_look_at = if busy_poll { now.plus(pause.max(POLLED_PAUSE_MIN)) } else { Time::NEVER };
        if self.has_waiting() {
            self.look_at = self.look_at.min(self.urgent_look_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(20);

    /// Lets three shards send as much as they may for three seconds, over a path that has become longer by `detour_ms`.
    /// Returns their bytes, and the link's last queue.
    fn saturate(bytes_per_ms: u64, detour_ms: usize) -> ([u64; 3], u64) {
        let mut window = LinkWindow::new(3);
        window.restart(Time(0));
        for position in 0..3 {
            window.waiting.insert(WindowUser::Shard(position).number());
        }
        let mut sent = [0; 3];
        let mut queue = LinkQueue::default();
        let mut in_flight = std::collections::VecDeque::from(vec![0; detour_ms]);
        for now in (1..=3000).map(|ms| Time(ms * 1_000_000)) {
            let waiting_bytes = queue.bytes - in_flight.iter().sum::<u64>();
            in_flight.push_back(waiting_bytes.min(bytes_per_ms));
            queue.bytes -= in_flight.pop_front().unwrap_or(0);
            queue.recent_round_trip = Duration::from_millis(detour_ms as u64 + waiting_bytes / bytes_per_ms);
            let has_room = window.begin_look(now, Some(queue), HEARTBEAT);
            while has_room && let Some(user) = window.next_turn() {
                while let Some(room) = window.room_or_wait(user) {
                    window.on_sent(room);
                    queue.bytes += room as u64;
                    sent[user.number() - 1] += room as u64;
                }
            }
            window.end_look(now, HEARTBEAT, false);
        }
        assert!(window.lets_pass(100) && !window.lets_pass(100_000));
        (sent, queue.bytes)
    }

    #[test]
    fn shards_share_the_whole_rate_of_a_link_whose_queue_stays_short() {
        for bytes_per_ms in [5_000, 120_000, 3_000_000] {
            let (sent, queued_bytes) = saturate(bytes_per_ms, 0);
            assert!(sent.iter().all(|bytes| *bytes > 900 * bytes_per_ms), "{bytes_per_ms}: {sent:?}");
            assert!(queued_bytes <= 11 * bytes_per_ms, "{bytes_per_ms}: {queued_bytes}");
        }
    }

    #[test]
    fn light_traffic_earns_no_room_for_a_burst() {
        let mut window = LinkWindow::new(1);
        window.restart(Time(0));
        for now in (1..=100).map(|ms| Time(ms * 1_000_000)) {
            window.on_sent(100);
            window.begin_look(now, Some(LinkQueue::default()), HEARTBEAT);
            window.end_look(now, HEARTBEAT, false);
        }
        assert_eq!(window.room_or_wait(WindowUser::Shard(0)), Some(WINDOW_BYTES_MIN as usize));
    }

    fn look(window: &mut LinkWindow, now_ms: u64, bytes: u64) {
        let now = Time(now_ms * 1_000_000);
        window.begin_look(now, Some(LinkQueue { bytes, ..LinkQueue::default() }), HEARTBEAT);
        window.end_look(now, HEARTBEAT, false);
    }

    /// Returns the window of a link that has lost a burst at once, was filled again, and has only repeated since.
    fn shrunk_below(queued_bytes: u64) -> LinkWindow {
        let mut window = LinkWindow::new(1);
        window.restart(Time(0));
        window.on_sent(queued_bytes as usize);
        look(&mut window, 1, 0);
        assert_eq!(window.room_or_wait(WindowUser::Rounds), Some(queued_bytes as usize));
        window.on_sent(queued_bytes as usize);
        look(&mut window, 11, queued_bytes);
        look(&mut window, 22, queued_bytes);
        assert_eq!(window.window_bytes, WINDOW_BYTES_MIN);
        window
    }

    #[test]
    fn short_append_passes_a_queue_below_which_the_window_has_shrunk() {
        for queued_bytes in [2 * WINDOW_BYTES_MIN, 400 << 10, 4 << 20] {
            let mut window = shrunk_below(queued_bytes);
            assert!(window.lets_pass(SHORT_BYTES as usize), "{queued_bytes}");
            assert!(!window.lets_pass(SHORT_BYTES as usize + 1));
            assert_eq!(window.room_or_wait(WindowUser::Rounds), None);
        }
    }

    #[test]
    fn overfull_queue_shrinks_under_a_flood_of_short_appends() {
        let mut queued_bytes = 400 << 10;
        let mut window = shrunk_below(queued_bytes);
        for now_ms in 23..500 {
            let before_bytes = queued_bytes;
            while window.lets_pass(500) {
                window.on_sent(500);
                queued_bytes += 500;
            }
            assert!(queued_bytes > before_bytes, "no append passes after {now_ms} ms");
            queued_bytes -= 2000;
            look(&mut window, now_ms, queued_bytes);
        }
        assert!(queued_bytes <= 2 * WINDOW_BYTES_MIN, "{queued_bytes}");
    }

    #[test]
    fn window_fills_a_path_that_has_become_longer() {
        let (sent, queued_bytes) = saturate(25_000, 40);
        assert!(sent.iter().sum::<u64>() > 2000 * 25_000, "{sent:?}");
        assert!(queued_bytes <= 80 * 25_000, "{queued_bytes}");
    }

    #[test]
    fn delay_of_its_own_queue_does_not_raise_the_window_without_end() {
        let (_, queued_bytes) = saturate(500, 0);
        assert!(queued_bytes <= 2 * WINDOW_BYTES_MIN, "{queued_bytes}");
    }
}
