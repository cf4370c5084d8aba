//! The view of the cluster that a client shares with its readers and writers. Each of these handles has connections of
//! its own, and may be idle while the members change. It then finds the cluster through what the others have learnt.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::addresses::MemberAddresses;
use super::{ClientError, ClientOptions};
use crate::address::Address;
use crate::types::{ClientKind, FoundingId, NodeId, ShardId};

#[derive(Debug)]
pub(crate) struct SharedView {
    /// The caller's options. Their members and their founding are only the first facts.
    pub(crate) options: ClientOptions,
    /// The kind that each handle states for its records.
    pub(super) kind: ClientKind,
    /// The number of reports of members. A handle compares it without the lock.
    version: AtomicU64,
    /// A forked child must not take this lock, because another thread of its parent may have held it.
    facts: Mutex<ClusterFacts>,
}

#[derive(Debug)]
pub(super) struct ClusterFacts {
    /// A member keeps its index for ever, and has that index in every handle.
    members: Vec<(NodeId, MemberAddresses)>,
    /// The first founding that a node has stated. All handles stay with it.
    pub(super) founding: Option<FoundingId>,
    /// The member that has last answered as the leader of each shard.
    pub(super) leaders: BTreeMap<ShardId, usize>,
}

impl SharedView {
    pub(super) fn new(options: ClientOptions) -> Result<Arc<SharedView>, ClientError> {
        SharedView::of_kind(options, ClientKind::Plain)
    }

    pub(super) fn of_kind(options: ClientOptions, kind: ClientKind) -> Result<Arc<SharedView>, ClientError> {
        if options.members.is_empty() {
            return Err(ClientError::AllFailed("no members are given".to_owned()));
        }
        let members = options.members.iter().map(|(node, at)| (*node, MemberAddresses::configured(at.clone())));
        let facts = ClusterFacts { members: members.collect(), founding: options.founding, leaders: BTreeMap::new() };
        Ok(Arc::new(SharedView {
            options: options.normalized(),
            kind,
            version: AtomicU64::new(0),
            facts: facts.into(),
        }))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ClusterFacts> {
        self.facts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns each member with its best address.
    pub(super) fn members(&self) -> Vec<(NodeId, Address)> {
        self.lock().members.iter().map(|(node, addresses)| (*node, addresses.best().clone())).collect()
    }

    /// Adds an address that the member `reporter` has reported.
    pub(super) fn on_reported(&self, reporter: usize, node: NodeId, address: Address) {
        let members = &mut self.lock().members;
        let member = members.iter().position(|(known, _)| *known == node).unwrap_or(members.len());
        if member == members.len() {
            members.push((node, MemberAddresses::default()));
        }
        members[member].1.on_reported(reporter, address);
        self.version.fetch_add(1, Ordering::Release);
    }
}

impl ClusterFacts {
    pub(super) fn addresses(&mut self, member: usize) -> &mut MemberAddresses {
        &mut self.members[member].1
    }

    /// Notes whether a member has answered as the leader of a shard.
    pub(super) fn on_answer(&mut self, shard: ShardId, member: usize, leads: bool) {
        if leads {
            self.leaders.insert(shard, member);
        } else if self.leaders.get(&shard) == Some(&member) {
            self.leaders.remove(&shard);
        }
    }
}
