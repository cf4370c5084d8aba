//! Collects the facts for a shard's [keeper](super::charter), and carries out its decisions.

use core::sync::atomic::Ordering;

use super::Shard;
use super::charter::rule::KeepFacts;
use super::charter::table::{self, ShardUse};
use crate::io::{ClientTransport as _, Disk as _};
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::ClientRef;
use crate::lane::context::streams::last_dropped;
use crate::log::Reclaim;
use crate::log::record::STATE_SESSION;
use crate::raft::Role;
use crate::types::{Charter, ClientKind, Index, NodeId, NodeSet, Purpose, ShardId};
use crate::watermark::REGISTRY_SHARD;
use crate::wire::charter::CharterNote;
use crate::wire::client::{CharterChange, Outcome, Request, StreamRequest};

/// Election timeouts for which a node without its charter leaves the elections to its peers.
const ABSTAIN_TIMEOUTS: u32 = 3;

impl Shard {
    #[cold]
    pub(super) fn keep_facts<P: Platform>(&self, cx: &Context<P>) -> KeepFacts {
        let table = cx.streams.as_ref().map(|streams| &streams.table);
        KeepFacts {
            node: cx.options.node,
            leads: self.raft.role() == Role::Leader,
            leader: self.raft.leader(),
            term: self.raft.term(),
            level: cx.level.cluster,
            stated_level: cx.level.stated(),
            last: self.raft.last().index,
            members: self.raft.members().all().union(NodeSet::from_iter([cx.options.node])),
            voters: self.raft.members().voters,
            connected: cx.connected_peers.connected(),
            is_registry: self.id == REGISTRY_SHARD,
            kafka_purpose: Purpose::of_kafka(self.id, cx.reserved.end),
            has_records: cx.log.shard(self.id).has_records(),
            has_probes: P::HAS_PROBES,
            has_writer: self.writer.is_open(),
            last_state_part: cx.log.shard(self.id).holds_state().then(|| cx.log.shard(self.id).last_state_part()),
            serves_engine: table.is_some(),
            has_takeover: table.is_some_and(|table| table.has_takeover()),
            has_bundles: cx.has_bundles(),
            has_had_checkpoint: table.is_some_and(|table| table.has_had_checkpoint.load(Ordering::Relaxed)),
            is_registered: table.is_some_and(|table| table.floor(self.id).is_some()),
            is_stream_open: self.stream.is_open(),
        }
    }

    /// Takes the charter from the log, and the settings of this node's file.
    pub(crate) fn load_charter<P: Platform>(&mut self, cx: &mut Context<P>) {
        let file_keeps = cx.log.writer().reclaim() == Reclaim::Saved;
        self.keeper.load(cx.log.shard(self.id).charter(), cx.options.node, file_keeps, cx.is_reserved(self.id));
        self.review_charter(cx);
    }

    #[cold]
    pub(crate) fn on_charter_note<P: Platform>(&mut self, cx: &mut Context<P>, from: NodeId, note: CharterNote) {
        if self.keeper.on_note(from, note) {
            self.store_charter(cx);
        }
        self.review_charter(cx);
    }

    /// Brings the charter up to date with the files and the shard's use, and applies it. Returns whether it changed.
    #[cold]
    pub(crate) fn review_charter<P: Platform>(&mut self, cx: &mut Context<P>) -> bool {
        let facts = self.keep_facts(cx);
        let has_changed = self.keeper.review(&facts, || cx.is_saved(self.id));
        if has_changed {
            self.store_charter(cx);
        }
        cx.enforce_charter(self.id, self.keeper.in_force());
        // A leader that still has the charter can pass it on. Its time begins when an election becomes possible.
        let present = facts.voters.intersection(facts.connected.union(NodeSet::from_iter([facts.node])));
        if self.keeper.awaits_charter() && present.len() < facts.voters.majority() {
            self.raft.abstain_until(cx.now.plus(ABSTAIN_TIMEOUTS * cx.options.election_timeout));
        }
        has_changed
    }

    fn amend_charter<P: Platform>(&mut self, cx: &mut Context<P>, content: Charter) {
        self.keeper.amend(content, &self.keep_facts(cx));
        self.store_charter(cx);
        cx.enforce_charter(self.id, self.keeper.in_force());
    }

    /// Stores a new charter. The shard's heartbeats bring a new version to the followers.
    fn store_charter<P: Platform>(&mut self, cx: &mut Context<P>) {
        cx.log.set_charter(self.id, self.keeper.held());
        if self.keeper.held().is_declared() {
            self.keep_awake(cx);
        }
    }

    /// Returns whether only an engine's checkpoints can shorten the shard.
    pub(crate) fn is_left_to_engine<P: Platform>(&self, cx: &Context<P>) -> bool {
        cx.streams.is_some() && !self.keeper.is_taken()
    }

    /// Returns the reason to refuse a request that conflicts with the shard's purpose.
    #[inline]
    pub(crate) fn check_purpose<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: &Request<'_>,
    ) -> Result<(), Outcome> {
        let is_remote = || cx.streams.is_some() && cx.clients.id(client).is_some_and(P::ClientTransport::is_remote);
        let usage = match request {
            Request::Submit(submit) | Request::Shrink(submit) if submit.session == STATE_SESSION => ShardUse::State,
            Request::Submit(submit) | Request::Shrink(submit) if submit.timestamp.0 > 0 && is_remote() => {
                ShardUse::Stamp
            }
            Request::Submit(submit) | Request::Shrink(submit) => {
                let kind = cx.clients.kind(client);
                let is_engines = cx.streams.is_some()
                    && match kind {
                        _ if submit.timestamp.0 > 0 => true,
                        // The replica of a raw stream applies records without stamps, too. A takeover skips them.
                        ClientKind::Ring => !cx.expects_takeover(),
                        // The simulator's probes count as a part of the engine.
                        ClientKind::Unmarked => !is_remote(),
                        ClientKind::Plain | ClientKind::Machine => false,
                    };
                let record = if is_engines { ShardUse::Engine } else { ShardUse::record_of(kind) };
                let stays_open = || self.keeper.stays_open(record, cx.log.shard(self.id).has_records());
                if !cx.is_reserved(self.id) && (self.keeper.accepts(record) || cx.streams.is_none() && stays_open()) {
                    return Ok(());
                }
                record
            }
            Request::Idle { .. } | Request::Stream { command: StreamRequest::Advance(_), .. } if is_remote() => {
                ShardUse::Stamp
            }
            Request::Stream { command: StreamRequest::Register(shard), .. } | Request::Declare { shard, .. } => {
                // The shard may live in another lane.
                let is_taken = cx.streams.as_ref().is_some_and(|streams| streams.table.is_taken(*shard));
                return if is_taken { Err(Outcome::Forbidden) } else { Ok(()) };
            }
            Request::Numbered(_) if self.keeper.in_force().purpose == Purpose::Writer => return Ok(()),
            Request::Numbered(_) | Request::OpenWriter { .. } => ShardUse::Writer,
            Request::Charter { change: CharterChange::Claim, .. } => match cx.clients.kind(client) {
                ClientKind::Machine => ShardUse::SoleClaim,
                _ => ShardUse::Claim,
            },
            Request::Release { through, .. } => {
                let log = cx.log.shard(self.id);
                ShardUse::release_of(cx.clients.kind(client), log.holds_state() && *through >= log.last_state_part())
            }
            _ => return Ok(()),
        };
        // A follower names the leader, whose charter may be newer. The first part of a record decides for all parts.
        let is_part = matches!(request, Request::Submit(it) if *cx.clients.large_request(client) == Some(it.request));
        if self.raft.role() != Role::Leader || is_part {
            return Ok(());
        }
        let is_gateway = cx.is_reserved(self.id) && cx.clients.is_gateway(client);
        self.admit_use(cx, if is_gateway { ShardUse::Gateway } else { usage })
    }

    /// Checks a use, and changes the purpose if the use declares another.
    #[inline(never)]
    fn admit_use<P: Platform>(&mut self, cx: &mut Context<P>, usage: ShardUse) -> Result<(), Outcome> {
        if !self.keeper.admits_at_once(usage, cx.expects_takeover()) {
            self.review_charter(cx);
            while let Some(content) = self.keeper.admit(usage, &self.keep_facts(cx))? {
                self.amend_charter(cx, content);
            }
        }
        Ok(())
    }

    /// Changes the charter, and answers once an entry after the change has committed. That entry is a release, for
    /// which a full log has room.
    #[cold]
    pub(crate) fn change_charter<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        change: CharterChange,
    ) {
        if let Some(rejection) = self.append_rejection(cx) {
            return cx.clients.answer(client, request, rejection);
        }
        self.review_charter(cx);
        match self.keeper.plan_change(change, &self.keep_facts(cx), !cx.log.disk().has_dropped_journal()) {
            Ok((content, through)) => {
                if let Some(content) = content {
                    self.amend_charter(cx, content);
                }
                self.releases.require_entry();
                self.release(cx, client, request, through);
            }
            Err(outcome) => cx.clients.answer(client, request, outcome),
        }
    }
}

impl<P: Platform> Context<P> {
    /// Passes a shard's rule to the log, and to the lanes of an engine.
    fn enforce_charter(&mut self, shard: ShardId, in_force: &Charter) {
        // Without checkpoints, plain records need no other rule. A new rule would pin the shard's first no-op again.
        let charter = if self.streams.is_some() { *in_force } else { in_force.without_sole_owner() };
        let is_new = self.log.set_rule(shard, charter.rule());
        let Some(streams) = &self.streams else { return };
        streams.table.set_taken(shard, !table::accepts_stream(in_force));
        if is_new {
            streams.table.forget_needs(shard);
            streams.covers(&self.log, shard, last_dropped(&self.log, shard));
        }
    }

    /// Returns whether the cluster's engine is a takeover. With bundles, that is known before the first engine starts.
    fn expects_takeover(&self) -> bool {
        self.streams.as_ref().is_some_and(|streams| streams.table.has_bundles() || streams.table.has_takeover())
    }

    /// Returns whether the node's engine saves checkpoints, and the shard's log continues the newest checkpoint.
    pub(crate) fn is_saved(&self, shard: ShardId) -> bool {
        let table = self.streams.as_ref().map(|streams| &streams.table).filter(|table| table.hints.saves());
        table.is_some_and(|table| table.saved(shard) >= last_dropped(&self.log, shard).max(Index(1)))
    }
}
