//! The nodes that are alive and in sync, as far as this gateway knows. It does no I/O and reads no clock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::kafka::store::journal::encode;
use crate::kafka::{DEFAULT_RETENTION_MS, GatewayOptions, TopicConfig};
use crate::types::{ClusterLevel, Index, NodeId, NodeSet, ShardId, Term, crc32c};
use crate::wire::client::{GatewayReport, PeerSurvey};

/// Shortest silence after which a node counts as down. Two election timeouts replace it if they are longer.
const SILENCE_MIN: Duration = Duration::from_secs(1);

/// Silences after which a peer that has connected and sent no beat counts as a node without a gateway.
const SILENCES_WITHOUT_GATEWAY: u32 = 5;

/// The message that each gateway sends the others, several times a second.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Beat {
    /// The set of followers that are behind in a shard which the sender leads.
    pub(super) behind: u64,
    /// The set of nodes that read version 2 of journals: all members. Gateways of release 0.1.3 wait for it.
    pub(super) upgraded: u64,
    /// An index up to which the catalog is committed.
    pub(super) catalog_index: u64,
}

/// The parts of `[kafka]` that must be equal on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SharedSettings {
    pub(super) first_shard: u32,
    /// The checksum of all other such settings.
    checksum: u32,
}

impl SharedSettings {
    pub(super) fn of(options: &GatewayOptions, level: ClusterLevel) -> SharedSettings {
        // Release 0.1.3 takes a missing retention for 0, so a stated 0 needs another number.
        let retention = |topic: &TopicConfig| match topic.stated_retention_ms() {
            Some(0) if level > ClusterLevel::Last => DEFAULT_RETENTION_MS,
            stated_ms => stated_ms.unwrap_or(0),
        };
        let topics = options.topics.iter().map(|(name, it)| (name, it.partitions, &it.streams, retention(it)));
        let delay_ms = options.initial_rebalance_delay.as_millis() as u64;
        let others = (Vec::from_iter(topics), options.auto_create_topics, options.default_partitions, delay_ms);
        SharedSettings { first_shard: options.shards.start, checksum: crc32c(&encode(&others)) }
    }
}

/// Notices that the gateway has stood still, by the pauses between its own beats.
#[derive(Clone, Copy, Debug)]
pub(super) struct StallWatch {
    beat_at: Instant,
    /// The end of the last long pause.
    resumed_at: Option<Instant>,
}

impl StallWatch {
    pub(super) fn new(now: Instant) -> StallWatch {
        StallWatch { beat_at: now, resumed_at: None }
    }

    pub(super) fn after_beat(self, now: Instant) -> StallWatch {
        let is_late = now >= self.beat_at + SILENCE_MIN;
        StallWatch { beat_at: now, resumed_at: if is_late { Some(now) } else { self.resumed_at } }
    }

    /// Returns whether a long pause has just ended.
    pub(super) fn has_stalled(self, now: Instant) -> bool {
        self.after_beat(now).resumed_at.is_some_and(|resumed_at| now < resumed_at + 5 * SILENCE_MIN)
    }
}

struct PeerNews {
    /// The time of the last beat, or of the connection.
    heard_at: Instant,
    beat: Option<Beat>,
}

pub(in crate::kafka) struct ClusterView {
    node: NodeId,
    silence: Duration,
    survey: PeerSurvey,
    peers: BTreeMap<NodeId, PeerNews>,
    /// The settings that each peer has sent last, and when.
    settings: BTreeMap<NodeId, (SharedSettings, Instant)>,
    /// The time of day that each peer has sent last, in milliseconds since 1970, and when.
    clocks: BTreeMap<NodeId, (u64, Instant)>,
    /// Shards that were found without a leader: in which term, and when first.
    leaderless: BTreeMap<ShardId, (Term, Instant)>,
}

impl ClusterView {
    pub(super) fn new(node: NodeId, election_timeout: Duration) -> ClusterView {
        let silence = SILENCE_MIN.max(2 * election_timeout);
        ClusterView {
            node,
            silence,
            survey: PeerSurvey::default(),
            peers: BTreeMap::new(),
            settings: BTreeMap::new(),
            clocks: BTreeMap::new(),
            leaderless: BTreeMap::new(),
        }
    }

    pub(super) fn note_survey(&mut self, survey: PeerSurvey, now: Instant) {
        self.survey = survey;
        self.peers.retain(|peer, _| survey.connected.contains(*peer));
        for peer in survey.connected.iter() {
            self.peers.entry(peer).or_insert(PeerNews { heard_at: now, beat: None });
        }
    }

    pub(super) fn note_beat(&mut self, peer: NodeId, beat: Beat, now: Instant) {
        self.peers.insert(peer, PeerNews { heard_at: now, beat: Some(beat) });
    }

    pub(super) fn note_settings(&mut self, peer: NodeId, settings: SharedSettings, now: Instant) {
        self.settings.insert(peer, (settings, now));
    }

    pub(super) fn note_clock(&mut self, peer: NodeId, time_ms: u64, now: Instant) {
        self.clocks.insert(peer, (time_ms, now));
    }

    /// Returns the latest time of day that this node's clock and those of a majority of the voters have reached, or 0
    /// while too few are known. Gateways of release 0.1.3 send no time, so their level relies on `own_ms` alone.
    pub(super) fn agreed_time_ms(&self, own_ms: u64, now: Instant) -> u64 {
        if self.level() == ClusterLevel::Last {
            return own_ms;
        }
        let time_of = |voter| match self.clocks.get(&voter) {
            Some((sent_ms, at)) => sent_ms.saturating_add(now.duration_since(*at).as_millis() as u64),
            None if voter == self.node => own_ms,
            None => 0,
        };
        let mut times = Vec::from_iter(self.voters().iter().map(time_of));
        times.sort_unstable();
        times.iter().nth_back(self.voters().majority() - 1).map_or(0, |time_ms| own_ms.min(*time_ms))
    }

    /// Returns whether another member has reserved this shard when it was last heard.
    pub(super) fn is_reserved_by_peer(&self, shard: u32) -> bool {
        self.settings.iter().any(|(peer, (it, _))| self.members().contains(*peer) && it.first_shard <= shard)
    }

    /// Returns the member that reserves the fewest shards, as it was last heard, and its first reserved shard.
    pub(super) fn shortest_reservation(&self) -> Option<(NodeId, u32)> {
        let members = self.settings.iter().filter(|(peer, _)| self.members().contains(**peer));
        members.map(|(peer, (it, _))| (*peer, it.first_shard)).max_by_key(|(_, first_shard)| *first_shard)
    }

    /// Returns the time of a node's last beat. This node counts as heard `now`.
    pub(super) fn heard_at(&self, node: NodeId, now: Instant) -> Option<Instant> {
        if node == self.node {
            return Some(now);
        }
        self.peers.get(&node).filter(|news| news.beat.is_some()).map(|news| news.heard_at)
    }

    /// Returns whether all other members run with these settings.
    pub(in crate::kafka) fn has_equal_settings(&self, options: &GatewayOptions, now: Instant) -> bool {
        let own = SharedSettings::of(options, self.level());
        let agrees = |peer| self.settings.get(&peer).is_some_and(|(it, at)| *it == own && now < *at + self.silence);
        !self.members().is_empty() && self.members().without(self.node).iter().all(agrees)
    }

    /// Returns the running members that have stated other settings.
    pub(in crate::kafka) fn with_other_settings(&self, options: &GatewayOptions, now: Instant) -> NodeSet {
        self.compare_settings(SharedSettings::of(options, self.level()), now).other_settings
    }

    /// Returns a report with the running members whose settings differ from `own`.
    pub(super) fn compare_settings(&self, own: SharedSettings, now: Instant) -> GatewayReport {
        let mut report = GatewayReport::default();
        for (&peer, news) in self.peers.iter().filter(|(peer, _)| self.members().contains(**peer)) {
            let is_overdue = now >= news.heard_at + SILENCES_WITHOUT_GATEWAY * self.silence;
            let lacks_gateway = news.beat.is_none() && is_overdue;
            let recent = self.settings.get(&peer).filter(|(_, at)| now < *at + self.silence).map(|(it, _)| it);
            if lacks_gateway || recent.is_some_and(|it| it.first_shard != own.first_shard) {
                report.other_shards.insert(peer);
            }
            if recent.is_some_and(|it| it.checksum != own.checksum) {
                report.other_settings.insert(peer);
            }
        }
        report
    }

    pub(super) fn own_beat(&self, catalog_index: Index) -> Beat {
        Beat { behind: self.survey.behind.0, upgraded: self.members().0, catalog_index: catalog_index.0 }
    }

    /// Returns all nodes that receive the log. Empty on a node that has joined and received nothing yet.
    pub(in crate::kafka) fn members(&self) -> NodeSet {
        self.survey.members
    }

    pub(super) fn level(&self) -> ClusterLevel {
        ClusterLevel::from_number(self.survey.level)
    }

    pub(in crate::kafka) fn voters(&self) -> NodeSet {
        self.survey.voters
    }

    /// Returns this node, and the peers that it hears.
    pub(in crate::kafka) fn live(&self, now: Instant) -> NodeSet {
        let heard = self.peers.iter().filter(|(_, news)| now < news.heard_at + self.silence);
        heard.map(|(peer, _)| *peer).chain([self.node]).collect()
    }

    pub(in crate::kafka) fn hears_majority(&self, now: Instant) -> bool {
        let voters = self.survey.voters;
        self.live(now).intersection(voters).len() >= voters.majority()
    }

    /// Returns the live members that have the entries of this leader.
    pub(in crate::kafka) fn in_sync(&self, leader: NodeId, now: Instant) -> NodeSet {
        let reported = self.peers.get(&leader).and_then(|news| news.beat).unwrap_or_default();
        let behind = if leader == self.node { self.survey.behind } else { NodeSet(reported.behind) };
        let mut in_sync = self.live(now).intersection(self.members()).difference(behind);
        in_sync.insert(leader);
        in_sync
    }

    /// Notes that this node knows no leader of a shard. Returns whether that has lasted longer than an election.
    pub(in crate::kafka) fn misses_leader(&mut self, shard: ShardId, term: Term, now: Instant) -> bool {
        let first = self.leaderless.entry(shard).or_insert((term, now));
        if first.0 != term {
            *first = (term, now);
        }
        now >= first.1 + self.silence
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(nodes: &[u32]) -> NodeSet {
        nodes.iter().copied().map(NodeId).collect()
    }

    /// Returns the view of node 1 of three, and the time.
    fn view(connected: &[u32]) -> (ClusterView, Instant) {
        let (mut view, now) = (ClusterView::new(NodeId(1), Duration::from_millis(150)), Instant::now());
        let (voters, connected) = (set(&[1, 2, 3]), set(connected));
        view.note_survey(PeerSurvey { voters, members: voters, connected, ..PeerSurvey::default() }, now);
        (view, now)
    }

    #[test]
    fn silent_peer_is_down_although_it_has_a_link() {
        let (mut view, start) = view(&[2, 3]);
        assert_eq!(view.live(start), set(&[1, 2, 3]));
        let later = start + SILENCE_MIN;
        assert!(!view.hears_majority(later));
        view.note_beat(NodeId(2), Beat::default(), later);
        assert_eq!((view.live(later), view.hears_majority(later)), (set(&[1, 2]), true));
    }

    #[test]
    fn one_clock_that_is_ahead_lets_nothing_expire() {
        let (mut view, start) = view(&[2, 3]);
        assert_eq!(view.agreed_time_ms(9000, start), 9000);
        view.survey.level = ClusterLevel::Own as u64;
        assert_eq!(view.agreed_time_ms(9000, start), 0);
        view.note_clock(NodeId(2), 1000, start);
        let later = start + Duration::from_millis(50);
        assert_eq!([9000, 700].map(|own_ms| view.agreed_time_ms(own_ms, later)), [1050, 700]);
        // One clock that is behind holds nothing up, and a node that does not vote confirms nothing.
        view.note_clock(NodeId(3), 5000, later);
        view.note_clock(NodeId(4), 9000, later);
        assert_eq!(view.agreed_time_ms(9000, later), 5000);
    }

    #[test]
    fn leader_says_which_followers_are_in_sync() {
        let (mut view, now) = view(&[2, 3]);
        view.note_beat(NodeId(2), Beat { behind: set(&[1]).0, ..Beat::default() }, now);
        assert_eq!((view.in_sync(NodeId(2), now), view.in_sync(NodeId(3), now)), (set(&[2, 3]), set(&[1, 2, 3])));
    }

    #[test]
    fn peers_with_other_settings_or_without_a_gateway_are_reported() {
        let own = SharedSettings { first_shard: 4, checksum: 7 };
        let (mut view, start) = view(&[2, 3]);
        let differing = |view: &ClusterView, now| {
            let report = view.compare_settings(own, now);
            (report.other_shards, report.other_settings)
        };
        view.note_beat(NodeId(2), Beat::default(), start);
        view.note_settings(NodeId(2), SharedSettings { checksum: 8, ..own }, start);
        assert_eq!(differing(&view, start), (set(&[]), set(&[2])));
        view.note_settings(NodeId(2), SharedSettings { first_shard: 3, ..own }, start);
        assert_eq!(differing(&view, start), (set(&[2]), set(&[])));
        assert_eq!([2, 3].map(|shard| view.is_reserved_by_peer(shard)), [false, true]);
        assert_eq!(differing(&view, start + SILENCES_WITHOUT_GATEWAY * SILENCE_MIN), (set(&[3]), set(&[])));
    }

    #[test]
    fn catalog_is_as_old_as_the_last_beat_of_its_leader() {
        let (mut view, start) = view(&[2, 3]);
        let now = start + SILENCE_MIN / 2;
        assert_eq!([1, 2, 3].map(|node| view.heard_at(NodeId(node), now)), [Some(now), None, None]);
        view.note_beat(NodeId(2), Beat::default(), start);
        assert_eq!(view.heard_at(NodeId(2), now), Some(start));
    }

    #[test]
    fn stall_is_noticed_before_the_next_beat_and_for_a_while() {
        let start = Instant::now();
        let (mut watch, resumed) = (StallWatch::new(start), start + SILENCE_MIN);
        assert!(!watch.has_stalled(start + SILENCE_MIN / 2));
        for beat in 0..20 {
            let now = resumed + beat * SILENCE_MIN / 2;
            assert_eq!(watch.has_stalled(now), beat < 10, "{beat}");
            watch = watch.after_beat(now);
        }
    }

    #[test]
    fn each_election_gets_its_time() {
        let (mut view, start) = view(&[2]);
        assert!(!view.misses_leader(ShardId(0), Term(1), start));
        assert!(view.misses_leader(ShardId(0), Term(1), start + SILENCE_MIN));
        assert!(!view.misses_leader(ShardId(0), Term(2), start + SILENCE_MIN));
    }
}
