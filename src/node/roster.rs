//! The members' addresses of a running node. They change when the operator loads the configuration again.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crossbeam_utils::CachePadded;

use super::stopper::Stopper;
use crate::address::Address;
use crate::client::ClientOptions;
use crate::config::{Config, ConfigError, Member, SecurityConfig, invalid};
use crate::os::fork::{ForkGeneration, INHERITED};
use crate::types::{LaneId, NodeId, NodeSet};

/// The configuration of the node's start, with the addresses that were loaded since.
#[derive(Debug)]
pub(crate) struct Roster {
    /// Number of changes. Every lane reads it in every turn.
    changes: CachePadded<AtomicU32>,
    config: Mutex<Arc<Config>>,
    /// The members of `config` that the last loaded file lacks, as a [`NodeSet`].
    deleted: AtomicU64,
    pub(super) generation: ForkGeneration,
}

/// A lane's copy of the [`Roster`].
pub(super) struct RosterView {
    roster: Arc<Roster>,
    changes: u32,
    pub(super) config: Arc<Config>,
    /// The members of `config` that the last loaded file lacks.
    pub(super) deleted: NodeSet,
}

/// Gives a running node new addresses of members, from any thread.
#[derive(Clone, Debug)]
pub struct MemberLoader {
    pub(super) roster: Arc<Roster>,
    pub(super) stopper: Stopper,
}

impl Roster {
    pub(super) fn new(config: Arc<Config>) -> Roster {
        Roster {
            changes: CachePadded::default(),
            config: Mutex::new(config),
            deleted: AtomicU64::new(0),
            generation: ForkGeneration::current(),
        }
    }

    /// Returns the present configuration. Waits for a lock, so lanes use a [`RosterView`].
    pub(super) fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns a client's options with the members' present addresses. The nodes report later changes to the client.
    pub(super) fn client_options(&self, deadline: Duration) -> ClientOptions {
        ClientOptions { deadline, ..self.config().client_options() }
    }

    /// Returns the client addresses of this lane of the other members.
    pub(super) fn client_addresses(&self, lane: LaneId) -> Vec<(NodeId, Address)> {
        others(&self.config()).map(|member| (member.node_id(), member.client_of(lane))).collect()
    }

    /// Checks that the addresses of a configuration can be loaded. Returns the present configuration with them.
    pub(super) fn check(&self, loaded: &Config) -> Result<Config, ConfigError> {
        merge(&self.config(), loaded)
    }

    /// Applies the addresses of a configuration. Returns the nodes that are new or have another address.
    fn load(&self, loaded: &Config) -> Result<Vec<NodeId>, ConfigError> {
        let mut running = self.config.lock().unwrap_or_else(PoisonError::into_inner);
        let merged = merge(&running, loaded)?;
        let changed: Vec<NodeId> = changed_members(&running, &merged).map(Member::node_id).collect();
        let deleted = NodeSet::from_iter(others(&merged).map(Member::node_id))
            .difference(others(loaded).map(Member::node_id).collect());
        if self.deleted.swap(deleted.0, Ordering::Relaxed) != deleted.0 || !changed.is_empty() {
            *running = Arc::new(merged);
            self.changes.fetch_add(1, Ordering::Release);
        }
        Ok(changed)
    }
}

impl RosterView {
    /// Creates the view of a lane that starts with `config`.
    pub(super) fn new(roster: Arc<Roster>, config: Arc<Config>) -> RosterView {
        RosterView { roster, changes: 0, config, deleted: NodeSet::default() }
    }

    /// Takes over a change of the roster, and returns the previous configuration. Never waits.
    #[inline]
    pub(super) fn update(&mut self) -> Option<Arc<Config>> {
        let changes = self.roster.changes.load(Ordering::Acquire);
        if changes == self.changes {
            return None;
        }
        let newest = Arc::clone(&*self.roster.config.try_lock().ok()?);
        self.changes = changes;
        self.deleted = NodeSet(self.roster.deleted.load(Ordering::Relaxed));
        Some(std::mem::replace(&mut self.config, newest))
    }
}

impl MemberLoader {
    /// Applies the `[[member]]` and `[[dpdk.peer]]` tables of `config`. Returns the nodes that are new or have another
    /// address. Established connections continue. Nodes that `config` lacks stay known until the next start, but a
    /// shard with a hole in its log no longer waits for them, unless they vote.
    ///
    /// # Errors
    /// If the tables need a restart, or belong to another node. The earlier addresses then stay in use.
    pub fn load(&self, config: &Config) -> Result<Vec<NodeId>, ConfigError> {
        if self.roster.generation.is_inherited() {
            return Err(invalid("", INHERITED));
        }
        let changed = self.roster.load(config)?;
        self.stopper.wake_lanes();
        Ok(changed)
    }

    /// Gives the node's own clients the files of a reload, and lets the lanes close the withdrawn connections.
    pub(super) fn announce_security(&self, loaded: &Config) {
        let mut running = self.roster.config.lock().unwrap_or_else(PoisonError::into_inner);
        let mut config = Config::clone(&running);
        let SecurityConfig { required, insecure, .. } = config.security;
        config.security = SecurityConfig { required, insecure, ..loaded.security.clone() };
        config.kafka.users.clone_from(&loaded.kafka.users);
        *running = Arc::new(config);
        drop(running);
        self.roster.changes.fetch_add(1, Ordering::Release);
        self.stopper.wake_lanes();
    }
}

fn others(config: &Config) -> impl Iterator<Item = &Member> {
    config.members.iter().filter(|member| member.id != config.node)
}

/// Returns the other members of `after` whose addresses `before` lacks.
pub(super) fn changed_members<'a>(before: &'a Config, after: &'a Config) -> impl Iterator<Item = &'a Member> {
    others(after).filter(|member| {
        let mut dpdk = after.dpdk.peers.iter().filter(|peer| peer.id == member.id);
        !before.members.contains(member) || dpdk.any(|peer| !before.dpdk.peers.contains(peer))
    })
}

/// Returns the running configuration with the addresses of a loaded one.
fn merge(running: &Config, loaded: &Config) -> Result<Config, ConfigError> {
    if (loaded.cluster_id(), loaded.node) != (running.cluster_id(), running.node) {
        let what = format!(
            "is {} of cluster {}, but node {} of cluster {} is running; correct the file",
            loaded.node, loaded.cluster, running.node, running.cluster
        );
        return Err(invalid("node", what));
    }
    let mut merged = running.clone();
    for member in &loaded.members {
        match merged.members.iter_mut().find(|known| known.id == member.id) {
            // A role counts only when the cluster is created.
            Some(known) => *known = Member { role: known.role, ..member.clone() },
            None => merged.members.push(member.clone()),
        }
    }
    for peer in &loaded.dpdk.peers {
        match merged.dpdk.peers.iter_mut().find(|known| known.id == peer.id) {
            Some(known) => *known = *peer,
            None => merged.dpdk.peers.push(*peer),
        }
    }
    if merged.own_member() != running.own_member() {
        return Err(invalid(&format!("member {}", running.node), "is this node; restart it to change its addresses"));
    }
    merged.check().map_err(|error| {
        let what =
            format!("conflicts with the settings and members since the node's start ({error}); restart the node");
        invalid("member", what)
    })?;
    Ok(merged)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn roster_of(members: usize) -> (Arc<Roster>, Config) {
        let whole = Config::example(1, 5);
        let mut first = whole.clone();
        first.members.truncate(members);
        (Arc::new(Roster::new(Arc::new(first))), whole)
    }

    #[test]
    fn new_and_moved_members_are_loaded_once_and_deleted_ones_stay() {
        let (roster, mut loaded) = roster_of(3);
        let mut view = RosterView::new(Arc::clone(&roster), roster.config());
        loaded.members[2].peer = "db3:7100".parse().unwrap();
        loaded.members.remove(1);
        assert_eq!(roster.load(&loaded).unwrap(), [3, 4, 5].map(NodeId));
        assert_eq!(view.update().unwrap().members.len(), 3);
        assert_eq!(view.config.members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
        assert_eq!(view.config.members[2].peer.to_string(), "db3:7100");
        assert_eq!(view.deleted, NodeSet::from_iter([NodeId(2)]));
        assert_eq!(roster.load(&loaded).unwrap(), []);
        assert!(view.update().is_none());
        loaded.members.pop();
        assert_eq!(roster.load(&loaded).unwrap(), []);
        assert!(view.update().is_some() && view.deleted == NodeSet::from_iter([NodeId(2), NodeId(5)]));
    }

    #[test]
    fn tables_that_need_a_restart_change_nothing() {
        let (roster, whole) = roster_of(3);
        let mut moved = whole.clone();
        moved.members[0].client = "db1:7200".parse().unwrap();
        let mut reused = whole.clone();
        reused.members[3].peer = reused.members.remove(1).peer;
        for (loaded, cause) in [
            (moved, "is this node; restart it"),
            (reused, "conflicts with the settings and members"),
            (Config { node: 2, ..whole }, "but node 1 of cluster"),
        ] {
            let error = roster.load(&loaded).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
            assert_eq!(roster.config().members.len(), 3);
        }
    }
}
