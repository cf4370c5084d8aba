//! Identity of one end of a link: its greetings, and the peers that it accepts.

mod founding;
pub(crate) mod level;

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::RefCell;
use core::fmt;

pub use self::founding::FoundingState;
pub(crate) use self::founding::{FoundingStage, RestoredStart, SavedFounding};
use crate::types::{ClusterId, ClusterLevel, Incarnation, LaneId, NodeId, StoreId};
use crate::wire::founding::Origin;
use crate::wire::hello::{Extensions, Hello, HelloError, NODE_WIRE_MIN, Versions, Welcome};
use crate::wire::settings::ClusterSettings;

/// Number of data directories per peer whose newest run a node remembers without a promise.
const SEEN_MAX: usize = 16;

/// The versions that a peer must have in common with this node.
const PEER_VERSIONS: Versions = Versions { wire_min: NODE_WIRE_MIN, ..Versions::OWN };

/// Identity of this node on one lane.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct Identity {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub store: StoreId,
    pub incarnation: Incarnation,
    pub lane: LaneId,
    pub lanes: u16,
    pub settings: ClusterSettings,
}

impl Identity {
    /// Returns the hello for the peer `to`.
    pub fn hello(&self, to: NodeId) -> Hello {
        let Identity { cluster, node, store, lane, lanes, .. } = *self;
        Hello { cluster, node: Some(node), store, to: Some(to), lane, lanes, extensions: self.extensions() }
    }

    /// Returns the answer to an accepted hello.
    pub fn welcome(&self) -> Welcome {
        let Identity { node, store, lane, lanes, settings, .. } = *self;
        Welcome { node, store, lane, lanes, shards: settings.shards, extensions: self.extensions() }
    }

    fn extensions(&self) -> Extensions {
        let settings = self.settings.checksum();
        Extensions { incarnation: self.incarnation, settings, shape: self.settings.shape(), ..Extensions::CLIENT }
    }

    /// Checks the fields that peers and clients have in common.
    pub fn check(&self, hello: &Hello) -> Result<(), HelloError> {
        if hello.cluster != self.cluster {
            return Err(HelloError::Cluster { expected: self.cluster, found: hello.cluster });
        }
        let accepted = if hello.node.is_some() { PEER_VERSIONS } else { Versions::OWN };
        check_versions(accepted, hello.extensions.versions)?;
        self.check_settings(&hello.extensions)?;
        let is_unstated = hello.lanes == 0 && hello.node.is_none();
        self.check_lane(if is_unstated { self.lanes } else { hello.lanes }, hello.lane)
    }

    /// Checks that a peer's hello is meant for this node, and returns the peer. The caller still has to check that the
    /// peer is a member and that the [`PeerRegistry`] accepts it.
    pub fn check_peer(&self, hello: &Hello) -> Result<NodeId, HelloError> {
        self.check(hello)?;
        match hello.to {
            Some(found) if found != self.node => Err(HelloError::WrongNode { expected: self.node, found }),
            _ => Ok(hello.node.unwrap_or_default()),
        }
    }

    /// Checks that a welcome comes from `peer`. The caller still has to check that the [`PeerRegistry`] accepts it.
    pub fn check_welcome(&self, peer: NodeId, welcome: &Welcome) -> Result<(), HelloError> {
        if welcome.node != peer {
            return Err(HelloError::UnknownNode { found: welcome.node });
        }
        check_versions(PEER_VERSIONS, welcome.extensions.versions)?;
        self.check_settings(&welcome.extensions)?;
        self.check_lane(welcome.lanes, welcome.lane)
    }

    /// Returns the verdict on a peer's hello, for every link: the link's index of the peer, or the reason to reject it.
    /// `find` returns that index, and the incarnation of the peer's process if the link is connected to it.
    pub(crate) fn review_hello(
        &self,
        hello: &Hello,
        registry: &dyn PeerRegistry,
        find: impl FnOnce(NodeId) -> Option<(usize, Option<Incarnation>)>,
    ) -> Result<usize, HelloError> {
        let Extensions { incarnation, origin, .. } = hello.extensions;
        let verdict = self.check_peer(hello).and_then(|found| {
            // Only the node with the lower id dials. Otherwise each pair would have two connections.
            let (index, alive) = find(found).filter(|_| found < self.node).ok_or(HelloError::UnknownNode { found })?;
            check_level(registry, hello.extensions.versions)?;
            registry.check(found, hello.store, incarnation)?;
            // A second process runs on a copy of the data directory.
            let is_second =
                alive.is_some_and(|alive| alive.is_known() && incarnation.is_known() && alive != incarnation);
            if is_second { Err(HelloError::AlreadyRunning) } else { Ok(index) }
        });
        registry.review(hello.node.unwrap_or_default(), origin, verdict.map(drop)).and(verdict)
    }

    /// Returns the verdict on a welcome of `peer`: that of [`Identity::check_welcome`] and of the registry.
    pub(crate) fn review_welcome(
        &self,
        peer: NodeId,
        welcome: &Welcome,
        registry: &dyn PeerRegistry,
    ) -> Result<(), HelloError> {
        let Extensions { incarnation, origin, .. } = welcome.extensions;
        let verdict = self
            .check_welcome(peer, welcome)
            .and_then(|()| check_level(registry, welcome.extensions.versions))
            .and_then(|()| registry.check(peer, welcome.store, incarnation));
        registry.review(peer, origin, verdict)
    }

    fn check_lane(&self, lanes: u16, lane: LaneId) -> Result<(), HelloError> {
        if lanes != self.lanes {
            return Err(HelloError::Lanes { expected: self.lanes, found: lanes });
        }
        if lane != self.lane {
            return Err(HelloError::Lane { expected: self.lane, found: lane });
        }
        Ok(())
    }

    fn check_settings(&self, found: &Extensions) -> Result<(), HelloError> {
        // A node that has joined the cluster later does not know its first voters.
        let is_stated = found.settings != 0 && self.settings.checksum() != 0;
        if is_stated && found.settings != self.settings.checksum() {
            return Err(HelloError::Settings { expected: self.settings, found: found.settings });
        }
        if found.shape != 0 && found.shape != self.settings.shape() {
            return Err(HelloError::Shape { expected: self.settings.shape(), found: found.shape });
        }
        Ok(())
    }
}

/// Rejects a peer whose release is below the level of the cluster.
fn check_level(registry: &dyn PeerRegistry, stated: Versions) -> Result<(), HelloError> {
    check_versions(Versions { wire_min: registry.level() as u8, ..Versions::OWN }, stated)
}

fn check_versions(accepted: Versions, stated: Versions) -> Result<(), HelloError> {
    if accepted.common_wire(&stated).is_none() {
        let range = |versions: Versions| (versions.wire_min, versions.wire_max);
        return Err(HelloError::Version { expected: range(accepted), found: range(stated) });
    }
    Ok(())
}

/// Remembers each peer's data directory and incarnation. All links of a node share one registry. A peer that lost its
/// log, or restored an older copy, has forgotten its promises, and no link may accept it.
pub trait PeerRegistry: fmt::Debug {
    /// Checks whether `peer` may connect with this data directory in this incarnation. Greetings can be forged, so this
    /// must not change anything.
    fn check(&self, peer: NodeId, store: StoreId, incarnation: Incarnation) -> Result<(), HelloError>;

    /// Returns this node's knowledge of its cluster's founding, for a greeting.
    fn origin(&self) -> Origin {
        Origin::UNKNOWN
    }

    /// Returns the statement for a client. A founder makes none until its first members have joined, because the client
    /// would refuse the nodes of any other founding.
    fn origin_for_clients(&self) -> Origin {
        self.origin()
    }

    /// Returns the level of the cluster, as far as this node knows.
    fn level(&self) -> ClusterLevel {
        ClusterLevel::Last
    }

    /// Returns the final verdict on a greeting of `peer`, given the verdict of all other checks. Rejects a peer of
    /// another founding, and notes a peer that shows that the cluster exists.
    fn review(&self, peer: NodeId, theirs: Origin, verdict: Result<(), HelloError>) -> Result<(), HelloError> {
        let _ = (peer, theirs);
        verdict
    }

    /// Records that `peer` has rejected this node.
    fn rejected_by(&self, peer: NodeId, error: HelloError) {
        let _ = peer;
        if let HelloError::RolledBack { .. } = error {
            self.rejected_as_older();
        }
    }

    /// Records a new connection with `peer`, whose greeting states `extensions`. Does not pin the peer to the directory
    /// yet.
    fn connected(&self, peer: NodeId, store: StoreId, extensions: Extensions);

    /// Records that a peer rejected this node's own data directory as an older copy. Its number must not rise any
    /// more: at some time it would pass the newest one that the peers know.
    fn rejected_as_older(&self) {}

    /// Pins `peer` to the data directory of its present connection, because the peer has now made a promise. Other
    /// directories are rejected from now on. Until then, a node that was started with a wrong `data_dir` can return
    /// with the right one.
    fn pin(&self, peer: NodeId);
}

/// A data directory and one run of a node's process on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreIncarnation {
    /// The id of the directory.
    pub store: StoreId,
    /// The run.
    pub incarnation: Incarnation,
}

/// A node's knowledge of one peer's data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRecord {
    /// The peer.
    pub node: NodeId,
    /// The directory with which the peer made promises as one of the first members, in its newest run that did.
    pub pinned: Option<StoreIncarnation>,
    /// The same for each directory with which it joined the cluster later.
    pub joined: Vec<StoreIncarnation>,
    /// The newest run of each directory that has connected. Its promises may have gone to other nodes only.
    pub seen: Vec<StoreIncarnation>,
    /// The directory of the peer's last connection.
    pub current: Option<StoreIncarnation>,
}

impl PeerRecord {
    /// Remembers the run of the last connection. Returns whether it is newer than the known one of its directory.
    fn see_current(&mut self) -> bool {
        let Some(current) = self.current.filter(|current| current.incarnation.is_known()) else { return false };
        match self.seen.iter_mut().find(|seen| seen.store == current.store) {
            Some(seen) if seen.incarnation.number >= current.incarnation.number => return false,
            Some(seen) => *seen = current,
            None => self.seen.push(current),
        }
        if self.seen.len() > SEEN_MAX {
            self.seen.remove(0);
        }
        true
    }
}

/// The records of all known peers.
#[derive(Clone, Debug, Default)]
pub struct PeerRecords(pub Vec<PeerRecord>);

impl PeerRecords {
    /// Returns the tag of the directory with which a peer connected last.
    pub fn store_tag(&self, peer: NodeId) -> u32 {
        let record = self.0.iter().find(|record| record.node == peer);
        record.and_then(|record| record.current).map_or(0, |current| current.store.tag())
    }

    /// Creates an empty registry for a single link.
    pub fn unshared() -> Rc<dyn PeerRegistry> {
        Rc::<RefCell<PeerRecords>>::default()
    }

    /// Returns the directory with which a peer made promises as one of the first members.
    pub fn pinned(&self, peer: NodeId) -> Option<StoreIncarnation> {
        self.0.iter().find(|record| record.node == peer)?.pinned
    }

    /// Returns the newest run of a peer's directory that has connected.
    pub(crate) fn seen(&self, peer: NodeId, store: StoreId) -> Option<Incarnation> {
        let record = self.0.iter().find(|record| record.node == peer)?;
        record.seen.iter().find(|seen| seen.store == store).map(|seen| seen.incarnation)
    }

    /// Implements [`PeerRegistry::check`].
    pub fn check(&self, peer: NodeId, store: StoreId, incarnation: Incarnation) -> Result<(), HelloError> {
        let record = self.0.iter().find(|record| record.node == peer);
        // A node may join with any directory: the members of each shard name the one that counts.
        let known = record.and_then(|record| match store.tag() {
            0 => record.pinned,
            _ => record.joined.iter().copied().find(|pinned| pinned.store == store),
        });
        if let Some(known) = known.filter(|known| known.store != store) {
            return Err(HelloError::Store { expected: known.store, found: store });
        }
        let newest = self.seen(peer, store).or(known.map(|known| known.incarnation));
        let (expected, found) = (newest.unwrap_or_default(), incarnation);
        // A reconnect states the number with which its run began. The known one may have risen since.
        let is_older = found.run != expected.run && found.number <= expected.number;
        if expected.is_known() && found.is_known() && is_older {
            return Err(HelloError::RolledBack { expected: expected.number, found: found.number });
        }
        Ok(())
    }

    /// Implements [`PeerRegistry::connected`].
    pub fn connected(&mut self, peer: NodeId, store: StoreId, incarnation: Incarnation) {
        let at = self.0.iter().position(|record| record.node == peer).unwrap_or_else(|| {
            self.0.push(PeerRecord { node: peer, pinned: None, joined: Vec::new(), seen: Vec::new(), current: None });
            self.0.len() - 1
        });
        self.0[at].current = Some(StoreIncarnation { store, incarnation });
        self.0[at].see_current();
    }

    /// Records that a connected peer has raised the number of its data directory. Returns whether that changed the
    /// record, or `None` if the peer has connected with another run.
    pub fn raise(&mut self, peer: NodeId, raised: Incarnation) -> Option<bool> {
        let known = self.0.iter_mut().find(|record| record.node == peer)?;
        let current = known.current.as_mut().filter(|current| current.incarnation.run == raised.run)?;
        current.incarnation.number = current.incarnation.number.max(raised.number);
        let is_newer = known.see_current();
        // A run without promises does not pin the directory.
        let has_promised = known.pinned.iter().chain(&known.joined).any(|pinned| pinned.incarnation.run == raised.run);
        Some(has_promised && self.pin(peer) || is_newer)
    }

    /// Implements [`PeerRegistry::pin`]. Returns whether that changed the record.
    pub fn pin(&mut self, peer: NodeId) -> bool {
        let Some(known) = self.0.iter_mut().find(|record| record.node == peer) else { return false };
        let Some(current) = known.current else { return false };
        let is_newer = |pinned: Incarnation| {
            let Incarnation { number, run } = current.incarnation;
            number > 0 && (run != pinned.run || number > pinned.number)
        };
        let mut joined = known.joined.iter_mut();
        let pinned = match current.store.tag() {
            0 => known.pinned.as_mut(),
            _ => joined.find(|pinned| pinned.store == current.store),
        };
        match pinned {
            Some(pinned) if !is_newer(pinned.incarnation) => return false,
            Some(pinned) => *pinned = current,
            None if current.store.tag() == 0 => known.pinned = Some(current),
            None => known.joined.push(current),
        }
        true
    }
}

impl PeerRegistry for RefCell<PeerRecords> {
    fn check(&self, peer: NodeId, store: StoreId, incarnation: Incarnation) -> Result<(), HelloError> {
        self.borrow().check(peer, store, incarnation)
    }

    fn connected(&self, peer: NodeId, store: StoreId, extensions: Extensions) {
        self.borrow_mut().connected(peer, store, extensions.incarnation);
    }

    fn pin(&self, peer: NodeId) {
        self.borrow_mut().pin(peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(node: u32) -> Identity {
        Identity {
            cluster: ClusterId(9),
            node: NodeId(node),
            store: StoreId(node.into()),
            incarnation: Incarnation { number: 1, run: node.into() },
            lane: LaneId(1),
            lanes: 2,
            settings: ClusterSettings::new([1, 2].map(NodeId), 4, false),
        }
    }

    #[test]
    fn a_hello_must_name_this_cluster_node_and_lane() {
        let here = identity(2);
        let good = identity(1).hello(NodeId(2));
        assert_eq!(here.check_peer(&good), Ok(NodeId(1)));
        let (cluster, lane) = (ClusterId(8), LaneId(0));
        for (hello, error) in [
            (Hello { cluster, ..good }, HelloError::Cluster { expected: here.cluster, found: cluster }),
            (Hello { lanes: 3, ..good }, HelloError::Lanes { expected: 2, found: 3 }),
            (Hello { lane, ..good }, HelloError::Lane { expected: here.lane, found: lane }),
            (Hello { to: Some(NodeId(3)), ..good }, HelloError::WrongNode { expected: NodeId(2), found: NodeId(3) }),
        ] {
            assert_eq!(here.check_peer(&hello), Err(error));
        }
    }

    #[test]
    fn a_welcome_from_another_node_is_rejected() {
        let here = identity(1);
        let good = identity(2).welcome();
        assert_eq!(here.check_welcome(NodeId(2), &good), Ok(()));
        assert_eq!(here.check_welcome(NodeId(3), &good), Err(HelloError::UnknownNode { found: NodeId(2) }));
        let other = Welcome { lanes: 3, ..good };
        assert_eq!(here.check_welcome(NodeId(2), &other), Err(HelloError::Lanes { expected: 2, found: 3 }));
        let other = Welcome { lane: LaneId(0), ..good };
        let error = HelloError::Lane { expected: LaneId(1), found: LaneId(0) };
        assert_eq!(here.check_welcome(NodeId(2), &other), Err(error));
    }

    #[test]
    fn peer_before_0_1_3_is_rejected_and_a_client_is_not() {
        let here = identity(2);
        for wire_max in 1..=Versions::OWN.wire_max {
            let mut hello = identity(1).hello(NodeId(2));
            let mut welcome = identity(1).welcome();
            let mut client = Hello::for_client(here.cluster, here.lane, here.lanes);
            for extensions in [&mut hello.extensions, &mut welcome.extensions, &mut client.extensions] {
                extensions.versions.wire_max = wire_max;
            }
            let error = HelloError::Version { expected: (7, Versions::OWN.wire_max), found: (1, wire_max) };
            let verdict = if wire_max < 7 { Err(error) } else { Ok(()) };
            assert_eq!(here.check(&hello), verdict);
            assert_eq!(here.check_peer(&hello).map(drop), verdict);
            assert_eq!(here.check_welcome(NodeId(1), &welcome), verdict);
            assert_eq!(error.to_string().ends_with("; upgrade that node to 0.1.3 first"), verdict.is_err());
            assert_eq!(here.check(&client), Ok(()));
        }
    }

    #[derive(Debug)]
    struct AtLevel(ClusterLevel);

    impl PeerRegistry for AtLevel {
        fn check(&self, _: NodeId, _: StoreId, _: Incarnation) -> Result<(), HelloError> {
            Ok(())
        }
        fn level(&self) -> ClusterLevel {
            self.0
        }
        fn connected(&self, _: NodeId, _: StoreId, _: Extensions) {}
        fn pin(&self, _: NodeId) {}
    }

    #[test]
    fn peer_of_0_1_3_is_rejected_once_the_level_has_risen() {
        let mut hello = identity(1).hello(NodeId(2));
        let mut welcome = identity(1).welcome();
        hello.extensions.versions.wire_max = 7;
        welcome.extensions.versions.wire_max = 7;
        let error = HelloError::Version { expected: (8, 8), found: (1, 7) };
        for (level, verdict) in [(ClusterLevel::Last, Ok(())), (ClusterLevel::Own, Err(error))] {
            assert_eq!(identity(2).review_hello(&hello, &AtLevel(level), |_| Some((0, None))).map(drop), verdict);
            assert_eq!(identity(2).review_welcome(NodeId(1), &welcome, &AtLevel(level)), verdict);
        }
    }

    fn run(number: u32, run: u64) -> Incarnation {
        Incarnation { number, run }
    }

    #[test]
    fn a_peer_may_change_its_data_directory_until_it_has_promised_something() {
        let mut peers = PeerRecords::default();
        let (peer, wrong, right) = (NodeId(1), StoreId(4), StoreId(6));
        peers.connected(peer, wrong, run(1, 7));
        assert_eq!(peers.check(peer, right, run(1, 8)), Ok(()));
        peers.connected(peer, right, run(1, 8));
        assert!(peers.pin(peer) && !peers.pin(peer));
        let error = HelloError::Store { expected: right, found: wrong };
        assert_eq!(peers.check(peer, wrong, run(2, 9)), Err(error));
    }

    #[test]
    fn an_older_copy_of_a_data_directory_is_rejected() {
        let mut peers = PeerRecords::default();
        let (peer, store) = (NodeId(1), StoreId(5));
        peers.connected(peer, store, run(2, 7));
        peers.pin(peer);
        assert_eq!(peers.check(peer, store, run(2, 7)), Ok(()), "the same process again");
        let rolled_back = |found| Err(HelloError::RolledBack { expected: 2, found });
        assert_eq!(peers.check(peer, store, run(1, 3)), rolled_back(1));
        assert_eq!(peers.check(peer, store, run(2, 8)), rolled_back(2), "a copy from before the last start");
        assert_eq!(peers.check(peer, store, Incarnation::UNKNOWN), Ok(()), "a greeting that does not state it");
        peers.connected(peer, store, run(3, 9));
        assert!(peers.pin(peer), "a regular restart updates the record");
        let newer = Err(HelloError::RolledBack { expected: 3, found: 2 });
        assert_eq!(peers.check(peer, store, run(2, 7)), newer, "the original runs beside its copy");
    }

    #[test]
    fn a_copy_made_since_the_last_start_is_rejected_once_the_number_has_risen() {
        let mut peers = PeerRecords::default();
        let (peer, store) = (NodeId(1), StoreId(5));
        peers.connected(peer, store, run(2, 7));
        assert_eq!(peers.raise(peer, run(3, 7)), Some(true));
        assert_eq!(peers.pinned(peer), None, "the run has promised nothing");
        peers.pin(peer);
        assert_eq!(peers.raise(peer, run(5, 7)), Some(true));
        assert_eq!(peers.raise(peer, run(4, 7)), Some(false), "an earlier frame arrives late");
        assert_eq!(peers.check(peer, store, run(2, 7)), Ok(()), "the same process connects again");
        peers.connected(peer, store, run(2, 7));
        assert!(!peers.pin(peer), "a reconnect does not lower the number");
        let rolled_back = |found| Err(HelloError::RolledBack { expected: 5, found });
        assert_eq!([3, 5].map(|found| peers.check(peer, store, run(found, 8))), [3, 5].map(rolled_back));
        assert_eq!(peers.check(peer, store, run(6, 8)), Ok(()), "a regular restart");
    }

    #[test]
    fn only_the_connected_process_can_raise_its_number() {
        let mut peers = PeerRecords::default();
        let (peer, store) = (NodeId(1), StoreId(5));
        peers.connected(peer, store, run(2, 7));
        peers.pin(peer);
        let before = peers.0.clone();
        assert_eq!(peers.raise(peer, run(9, 8)), None, "another process");
        assert_eq!(peers.raise(NodeId(2), run(9, 7)), None, "a node that never connected");
        assert_eq!(peers.0, before);
        // The next run is connected and has promised nothing. The pinned one is gone, and its number stays.
        peers.connected(peer, store, run(3, 9));
        assert_eq!([run(9, 7), run(9, 9)].map(|raised| peers.raise(peer, raised)), [None, Some(true)]);
        assert_eq!(peers.pinned(peer), Some(StoreIncarnation { store, incarnation: run(2, 7) }));
    }

    #[test]
    fn an_older_copy_is_rejected_although_its_later_run_has_promised_nothing_here() {
        for store in [StoreId(6), StoreId::joining(5)] {
            let mut peers = PeerRecords::default();
            peers.connected(NodeId(1), store, run(3, 9));
            peers.connected(NodeId(1), StoreId(4), run(1, 2));
            assert_eq!(peers.check(NodeId(1), store, run(3, 8)), Err(HelloError::RolledBack { expected: 3, found: 3 }));
            assert_eq!(peers.check(NodeId(1), store, run(4, 8)), Ok(()), "a regular restart");
        }
    }

    #[test]
    fn the_settings_of_a_joining_node_are_compared() {
        let joiner = |shards, streams| Identity { settings: ClusterSettings::new([], shards, streams), ..identity(1) };
        let here = identity(2);
        assert_eq!(here.check_peer(&joiner(4, false).hello(NodeId(2))), Ok(NodeId(1)));
        for other in [joiner(4, true), joiner(5, false)] {
            assert!(matches!(here.check_peer(&other.hello(NodeId(2))), Err(HelloError::Shape { .. })));
            assert!(matches!(other.check_welcome(NodeId(2), &here.welcome()), Err(HelloError::Shape { .. })));
        }
    }

    #[test]
    fn cluster_with_bundles_rejects_every_peer_without_them() {
        let plain = Identity { settings: ClusterSettings::new([], 4, true), ..identity(1) };
        let here = Identity { settings: plain.settings.with_bundles(true), ..identity(2) };
        assert!(matches!(plain.check_welcome(NodeId(2), &here.welcome()), Err(HelloError::Shape { .. })));
        let error = HelloError::Shape { expected: here.settings.shape(), found: plain.settings.shape() };
        assert_eq!(here.check_peer(&plain.hello(NodeId(2))), Err(error));
        assert_eq!(here.check_welcome(NodeId(1), &plain.welcome()), Err(error));
        assert_eq!(here.check(&Hello::for_client(here.cluster, here.lane, here.lanes)), Ok(()));
    }

    #[test]
    fn nodes_with_other_members_are_rejected() {
        let here = identity(2);
        let settings = ClusterSettings::new([1, 2, 3].map(NodeId), 4, false);
        let other = Identity { settings, ..identity(1) };
        let error = HelloError::Settings { expected: here.settings, found: settings.checksum() };
        assert_eq!(here.check_peer(&other.hello(NodeId(2))), Err(error));
        assert_eq!(here.check_welcome(NodeId(1), &other.welcome()), Err(error));
    }
}
