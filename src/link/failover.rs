//! Several links to the same peers, in order of preference. Frames to a peer go over the first link that reaches it.
//!
//! All links stay connected, so a failover takes effect with the next frame. Raft resends the frames that were in
//! flight on the failed link. Frames from a peer are accepted over any link. A recovered link must stay up for a while
//! before it is preferred again, because every switch can lose frames.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_utils::atomic::AtomicCell;

use crate::io::{Full, LinkFallback, LinkQueue, PeerEvent, PeerTransport};
use crate::logging::Reporter;
use crate::types::{NodeId, Time};

/// Minimum uptime of a recovered link before it is preferred to a working one.
const FAILBACK_DELAY: Duration = Duration::from_millis(500);

/// Upper bound of the failback delay, which doubles with every failure within [`STABLE_AFTER`].
const FAILBACK_DELAY_MAX: Duration = Duration::from_secs(30);

/// Uptime after which a failure resets a link's failback delay to [`FAILBACK_DELAY`].
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// One link of a [`FailoverLink`].
pub trait FailoverMember: PeerTransport {
    /// Returns the link's name in the configuration.
    fn name(&self) -> &'static str;

    /// Whether this link carries frames. One that does not only helps to set up another link.
    fn carries_frames(&self) -> bool {
        true
    }

    /// Passes messages for the operator to `sink`, one line each.
    fn report(&mut self, sink: &mut dyn FnMut(fmt::Arguments<'_>)) {
        let _ = sink;
    }
}

/// Sends to each peer over the most preferred link that is up.
#[derive(Debug)]
pub struct FailoverLink<C> {
    links: Vec<C>,
    peers: Vec<FailoverPeer>,
    /// Limits the messages of the links themselves. Failover messages have their own limit in `changes`.
    notices: Reporter,
    changes: Reporter,
    /// When the next recovered link may be preferred again.
    failback_at: Time,
    fallback: Arc<AtomicCell<LinkFallback>>,
}

#[derive(Debug)]
struct FailoverPeer {
    id: NodeId,
    /// The state of every link to this peer, in the order of `links`.
    health: Vec<LinkHealth>,
    active: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
struct LinkHealth {
    up: bool,
    since: Time,
    /// Earliest time to use this link while another one is up.
    eligible_at: Time,
    failback_delay: Duration,
    failed: bool,
}

impl<C: FailoverMember> FailoverLink<C> {
    /// Creates a transport over `links`, the preferred one first.
    ///
    /// # Panics
    /// If there are peers but no link carries frames.
    pub fn new(links: Vec<C>, peers: impl IntoIterator<Item = NodeId>) -> FailoverLink<C> {
        let peers: Vec<FailoverPeer> = peers.into_iter().map(|id| FailoverPeer::new(id, links.len())).collect();
        let reaches = links.iter().any(FailoverMember::carries_frames);
        assert!(reaches || peers.is_empty(), "no link carries frames to the peers");
        let preferred = links.first().map_or("", FailoverMember::name);
        FailoverLink {
            fallback: Arc::new(AtomicCell::new(LinkFallback { preferred, ..LinkFallback::default() })),
            links,
            peers,
            notices: Reporter::default(),
            changes: Reporter::default(),
            failback_at: Time::NEVER,
        }
    }

    /// Names the preferred link. It need not be among the links, because a machine may lack it.
    pub(crate) fn preferring(self, preferred: &'static str) -> FailoverLink<C> {
        self.fallback.store(LinkFallback { preferred, ..self.fallback.load() });
        self
    }

    /// Returns the peers that do not get their frames over the preferred link. The cell follows every change.
    pub(crate) fn fallback(&self) -> &Arc<AtomicCell<LinkFallback>> {
        &self.fallback
    }

    /// Adds a peer, unless it is known. Returns the links, which the caller gives the peer's addresses.
    pub(crate) fn add_peer(&mut self, id: NodeId) -> &mut [C] {
        if self.peers.iter().all(|peer| peer.id != id) {
            self.peers.push(FailoverPeer::new(id, self.links.len()));
        }
        &mut self.links
    }

    /// Returns the name of the link used for sending to `peer`, if one is up.
    pub fn active_link(&self, peer: NodeId) -> Option<&'static str> {
        let taken = self.peers.iter().find(|known| known.id == peer)?.active?;
        Some(self.links[taken].name())
    }

    /// Returns the ids of the peers.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.peers.iter().map(|peer| peer.id)
    }

    /// Returns the links in order of preference.
    pub fn links(&self) -> &[C] {
        &self.links
    }
}

impl<C: FailoverMember> PeerTransport for FailoverLink<C> {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        let mut events = 0;
        let mut changed = now >= self.failback_at;
        for at in 0..self.links.len() {
            let FailoverLink { links, peers, notices, .. } = self;
            let candidate = &mut links[at];
            let carries = candidate.carries_frames();
            events += candidate.poll(now, &mut |event| match event {
                PeerEvent::Frame { .. } => sink(event),
                PeerEvent::Up(_) if !carries => {}
                PeerEvent::Up(id) => {
                    let Some(peer) = peers.iter_mut().find(|peer| peer.id == id) else { return };
                    peer.health[at].on_up(now);
                    changed = true;
                    // The peer may be another process than on the other links.
                    sink(PeerEvent::Up(id));
                }
                PeerEvent::Down { peer: id, by_peer } => {
                    let Some(peer) = peers.iter_mut().find(|peer| peer.id == id) else { return };
                    if carries {
                        peer.health[at].on_down(now);
                        changed = true;
                    }
                    // The peer's system has closed a socket, so its process has most likely ended. The other links need
                    // not notice first: Raft verifies the loss with a pre-vote.
                    if by_peer || carries && !peer.is_up() {
                        sink(PeerEvent::Down { peer: id, by_peer });
                        if peer.is_up() {
                            sink(PeerEvent::Up(id));
                        }
                    }
                }
            });
            candidate.report(&mut |line| notices.log(now, line));
        }
        if changed {
            self.select_links(now);
            self.update_fallback();
        }
        events
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        let taken = self.peers.iter().find(|peer| peer.id == to).and_then(|peer| peer.active);
        // Without a link to the peer the frame is lost, and Raft resends it.
        taken.map_or(Ok(()), |taken| self.links[taken].send(to, parts))
    }

    fn set_time(&mut self, now: Time) {
        self.links.iter_mut().for_each(|link| link.set_time(now));
    }

    fn flush(&mut self) {
        self.links.iter_mut().for_each(PeerTransport::flush);
    }

    fn pin_peers(&mut self) {
        self.links.iter_mut().for_each(PeerTransport::pin_peers);
    }

    fn next_wake(&self) -> Time {
        self.links.iter().map(PeerTransport::next_wake).min().unwrap_or(Time::NEVER).min(self.failback_at)
    }

    fn queue_to(&mut self, to: NodeId, is_urgent: bool) -> Option<LinkQueue> {
        let taken = self.peers.iter().find(|peer| peer.id == to).and_then(|peer| peer.active);
        taken.map_or(Some(LinkQueue::default()), |taken| self.links[taken].queue_to(to, is_urgent))
    }

    fn is_carrying(&self, to: NodeId, given_at: Time) -> bool {
        let taken = self.peers.iter().find(|peer| peer.id == to).and_then(|peer| peer.active);
        taken.is_some_and(|taken| self.links[taken].is_carrying(to, given_at))
    }

    fn extend_deadlines(&mut self, by: Duration) {
        self.links.iter_mut().for_each(|candidate| candidate.extend_deadlines(by));
    }
}

impl<C: FailoverMember> FailoverLink<C> {
    fn update_fallback(&self) {
        let preferred = self.fallback.load().preferred;
        let peers = self.peers().filter(|peer| self.active_link(*peer).is_some_and(|name| name != preferred));
        self.fallback.store(LinkFallback { preferred, peers: peers.collect() });
    }

    fn select_links(&mut self, now: Time) {
        let FailoverLink { links, peers, changes, failback_at: next_look, .. } = self;
        *next_look = Time::NEVER;
        for peer in peers {
            let up = |at: &usize| peer.health[*at].up;
            let trusted = (0..links.len()).find(|at| up(at) && now >= peer.health[*at].eligible_at);
            // A link that failed recently is better than none.
            let best = trusted.or_else(|| (0..links.len()).find(up));
            let before_best = 0..best.unwrap_or(links.len());
            let waits = before_best.filter(up).map(|at| peer.health[at].eligible_at).min();
            *next_look = (*next_look).min(waits.unwrap_or(Time::NEVER));
            if best == peer.active {
                continue;
            }
            let before = core::mem::replace(&mut peer.active, best);
            if links.iter().filter(|candidate| candidate.carries_frames()).count() < 2 {
                continue;
            }
            let name = |at: usize| links[at].name();
            match (best, before) {
                (Some(now_at), Some(then)) if peer.health[then].up => {
                    let again = if peer.health[now_at].failed { " again" } else { "" };
                    changes.log(
                        now,
                        format_args!("node {}: using {}{again} instead of {}", peer.id, name(now_at), name(then)),
                    );
                }
                (Some(now_at), Some(then)) => {
                    changes.log(now, format_args!("node {}: {} failed; using {}", peer.id, name(then), name(now_at)))
                }
                (Some(now_at), None) => {
                    let missing: Vec<&str> = (0..now_at).filter(|&at| links[at].carries_frames()).map(name).collect();
                    let missing = missing.join(" and ");
                    let rest = if missing.is_empty() { String::new() } else { format!("; not up yet: {missing}") };
                    changes.log(now, format_args!("node {}: using {}{rest}", peer.id, name(now_at)));
                }
                (None, _) => changes.log(now, format_args!("node {}: no link is up", peer.id)),
            }
        }
    }
}

impl FailoverPeer {
    fn new(id: NodeId, links: usize) -> FailoverPeer {
        let fresh = LinkHealth {
            up: false,
            since: Time(0),
            eligible_at: Time(0),
            failback_delay: FAILBACK_DELAY,
            failed: false,
        };
        FailoverPeer { id, health: vec![fresh; links], active: None }
    }

    fn is_up(&self) -> bool {
        self.health.iter().any(|way| way.up)
    }
}

impl LinkHealth {
    fn on_up(&mut self, now: Time) {
        (self.up, self.since) = (true, now);
        self.eligible_at = if self.failed { now.plus(self.failback_delay) } else { now };
    }

    fn on_down(&mut self, now: Time) {
        if !self.up {
            return;
        }
        let lasted = now.since(self.since);
        self.failback_delay = if lasted >= STABLE_AFTER || !self.failed {
            FAILBACK_DELAY
        } else {
            (2 * self.failback_delay).min(FAILBACK_DELAY_MAX)
        };
        (self.up, self.failed) = (false, true);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Replays the events that a test has queued, and counts the frames sent.
    #[derive(Default)]
    struct Fake {
        name: &'static str,
        events: Vec<(bool, bool)>,
        sent: usize,
        setup_only: bool,
    }

    const PEER: NodeId = NodeId(2);

    impl PeerTransport for Fake {
        fn poll(&mut self, _now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
            let events = std::mem::take(&mut self.events);
            for &(up, by_peer) in &events {
                sink(if up { PeerEvent::Up(PEER) } else { PeerEvent::Down { peer: PEER, by_peer } });
            }
            events.len()
        }

        fn send(&mut self, _to: NodeId, _parts: &[&[u8]]) -> Result<(), Full<()>> {
            self.sent += 1;
            Ok(())
        }

        fn next_wake(&self) -> Time {
            Time::NEVER
        }
    }

    impl FailoverMember for Fake {
        fn name(&self) -> &'static str {
            self.name
        }

        fn carries_frames(&self) -> bool {
            !self.setup_only
        }
    }

    fn two() -> FailoverLink<Fake> {
        let fake = |name| Fake { name, ..Fake::default() };
        FailoverLink::new(vec![fake("udp"), fake("tcp")], [PEER])
    }

    /// Queues an event (link, up, by peer), polls at `at_ms` milliseconds, and returns the events received.
    fn poll(choice: &mut FailoverLink<Fake>, at_ms: u64, told: Option<(usize, bool, bool)>) -> Vec<String> {
        if let Some((candidate, up, by_peer)) = told {
            choice.links[candidate].events.push((up, by_peer));
        }
        let mut heard = Vec::new();
        choice.poll(at(at_ms), &mut |event| heard.push(format!("{event:?}")));
        heard
    }

    fn at(at_ms: u64) -> Time {
        Time(0).plus(Duration::from_millis(at_ms))
    }

    const UP: &str = "Up(NodeId(2))";
    const DOWN: &str = "Down { peer: NodeId(2), by_peer: false }";

    #[test]
    fn preferred_link_is_used_as_soon_as_it_is_up() {
        let mut choice = two();
        choice.send(PEER, &[b"lost"]).unwrap();
        assert_eq!(poll(&mut choice, 0, Some((1, true, false))), [UP]);
        assert_eq!(choice.active_link(PEER), Some("tcp"));
        assert_eq!(poll(&mut choice, 1, Some((0, true, false))), [UP], "it may be another process");
        assert_eq!(choice.active_link(PEER), Some("udp"));
        choice.send(PEER, &[b"sent"]).unwrap();
        assert_eq!((choice.links[0].sent, choice.links[1].sent), (1, 0));
        assert_eq!(choice.changes.lines, ["node 2: using tcp; not up yet: udp", "node 2: using udp instead of tcp"]);
    }

    #[test]
    fn failed_link_is_preferred_again_after_the_failback_delay() {
        let mut choice = two();
        poll(&mut choice, 0, Some((0, true, false)));
        poll(&mut choice, 0, Some((1, true, false)));
        assert_eq!(poll(&mut choice, 10, Some((0, false, false))), [""; 0], "another link reaches it");
        assert_eq!(choice.active_link(PEER), Some("tcp"));
        poll(&mut choice, 20, Some((0, true, false)));
        assert_eq!((choice.active_link(PEER), choice.next_wake()), (Some("tcp"), at(520)));
        poll(&mut choice, 519, None);
        assert_eq!(choice.active_link(PEER), Some("tcp"));
        poll(&mut choice, 520, None);
        assert_eq!((choice.active_link(PEER), choice.next_wake()), (Some("udp"), Time::NEVER));
        // The link soon fails again, so the delay doubles.
        poll(&mut choice, 600, Some((0, false, false)));
        poll(&mut choice, 700, Some((0, true, false)));
        assert_eq!(choice.next_wake(), at(1700));
        // A link that failed recently is better than none.
        assert_eq!(poll(&mut choice, 800, Some((1, false, false))), [""; 0]);
        assert_eq!(choice.active_link(PEER), Some("udp"));
        assert_eq!(poll(&mut choice, 900, Some((0, false, false))), [DOWN]);
        assert_eq!(choice.active_link(PEER), None);
        assert_eq!(
            choice.changes.lines[1..3],
            ["node 2: udp failed; using tcp", "node 2: using udp again instead of tcp"]
        );
    }

    #[test]
    fn peer_on_another_link_than_the_preferred_one_is_reported() {
        let is_reported = |choice: &FailoverLink<Fake>| choice.fallback().load().peers.contains(PEER);
        let mut choice = two();
        poll(&mut choice, 0, Some((1, true, false)));
        assert!(is_reported(&choice));
        poll(&mut choice, 1, Some((0, true, false)));
        assert!(!is_reported(&choice));

        let mut choice = two().preferring("rdma");
        poll(&mut choice, 0, Some((0, true, false)));
        assert!(is_reported(&choice), "the machine lacks the preferred link");
        poll(&mut choice, 1, Some((0, false, false)));
        assert!(!is_reported(&choice), "a peer without any link has another problem");
    }

    #[test]
    fn stable_link_resets_its_failback_delay() {
        let mut choice = two();
        for fall in 0..10 {
            poll(&mut choice, fall * 100_000, Some((0, true, false)));
            poll(&mut choice, fall * 100_000 + 70_000, Some((0, false, false)));
            assert_eq!(choice.peers[0].health[0].failback_delay, FAILBACK_DELAY);
        }
        for fall in 0..10 {
            poll(&mut choice, 2_000_000 + fall * 1000, Some((0, true, false)));
            poll(&mut choice, 2_000_000 + fall * 1000 + 1, Some((0, false, false)));
        }
        assert_eq!(choice.peers[0].health[0].failback_delay, FAILBACK_DELAY_MAX);
    }

    #[test]
    fn peer_exit_is_reported_while_another_link_is_still_up() {
        let mut choice = two();
        poll(&mut choice, 0, Some((0, true, false)));
        poll(&mut choice, 0, Some((1, true, false)));
        assert_eq!(poll(&mut choice, 5, Some((1, false, true))), ["Down { peer: NodeId(2), by_peer: true }", UP]);
        assert_eq!(choice.active_link(PEER), Some("udp"));
    }

    #[test]
    fn setup_only_link_carries_no_frames() {
        let fake = |name, aside| Fake { name, setup_only: aside, ..Fake::default() };
        let mut choice = FailoverLink::new(vec![fake("rdma", false), fake("tcp", true)], [PEER]);
        assert_eq!(poll(&mut choice, 0, Some((1, true, false))), [""; 0]);
        assert_eq!(choice.active_link(PEER), None);
        assert_eq!(poll(&mut choice, 1, Some((0, true, false))), [UP]);
        assert_eq!(choice.active_link(PEER), Some("rdma"));
    }
}
