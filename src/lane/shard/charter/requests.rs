//! A leader's check of each request against the [table](super::table), and the requests that change a charter.

use core::sync::atomic::Ordering;

use super::table::{self, Ruling, ShardUse};
use crate::io::{ClientTransport as _, Disk as _};
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::ClientRef;
use crate::lane::shard::Shard;
use crate::log::record::STATE_SESSION;
use crate::raft::Role;
use crate::types::{Charter, Epoch, Index, KeepRule, Purpose};
use crate::watermark::REGISTRY_SHARD;
use crate::wire::client::{BusyReason, CharterChange, Outcome, Request, StreamRequest};

/// Returns whether the cluster's engine is a takeover. With bundles, that is known before the first engine starts.
fn expects_takeover<P: Platform>(cx: &Context<P>) -> bool {
    cx.has_bundles() || cx.streams.as_ref().is_some_and(|it| it.table.has_takeover())
}

/// Returns whether the node knows of an engine that saves checkpoints. `engine.streams` alone only permits engines.
pub(super) fn expects_checkpoints<P: Platform>(cx: &Context<P>) -> bool {
    expects_takeover(cx) || cx.streams.as_ref().is_some_and(|it| it.table.has_had_checkpoint.load(Ordering::Relaxed))
}

impl Shard {
    /// Returns the reason to refuse a request that conflicts with the shard's purpose.
    #[inline]
    pub(in crate::lane) fn check_purpose<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: &Request<'_>,
    ) -> Result<(), Outcome> {
        let is_remote = || cx.streams.is_some() && cx.clients.id(client).is_some_and(P::ClientTransport::is_remote);
        let usage = match request {
            Request::Submit(submit) | Request::Shrink(submit) => match submit.session {
                STATE_SESSION => ShardUse::State,
                _ if is_remote() && (submit.timestamp.0 > 0 || self.refuses_plain_records(cx)) => ShardUse::Stamp,
                _ if cx.is_reserved(self.id) => ShardUse::Record,
                _ if table::accepts(self.charter.in_force.purpose, ShardUse::Record) => return Ok(()),
                _ => ShardUse::Record,
            },
            Request::Idle { .. } | Request::Stream { command: StreamRequest::Advance(_), .. } if is_remote() => {
                ShardUse::Stamp
            }
            Request::Stream { command: StreamRequest::Register(shard), .. } | Request::Declare { shard, .. } => {
                // The shard may live in another lane.
                let is_taken = cx.streams.as_ref().is_some_and(|streams| streams.table.is_taken(*shard));
                return if is_taken { Err(Outcome::Forbidden) } else { Ok(()) };
            }
            Request::Numbered(_) if self.charter.in_force.purpose == Purpose::Writer => return Ok(()),
            // This opening only asks for the last number, and must take no shard from Kafka.
            Request::OpenWriter { generation: Epoch(0), .. } if self.charter.held.purpose.is_kafka() => {
                return if self.is_reserved_anywhere(cx) { Err(Outcome::Forbidden) } else { Ok(()) };
            }
            Request::Numbered(_) | Request::OpenWriter { .. } => ShardUse::Writer,
            Request::Charter { change: CharterChange::Claim, .. } => ShardUse::Claim,
            Request::Release { .. } => ShardUse::Release,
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

    /// Returns whether the shard refuses plain records, because a takeover's checkpoint would drop them unsaved.
    /// Programs of earlier releases may rely on such records, but know neither bundles nor a pinned rule.
    fn refuses_plain_records<P: Platform>(&self, cx: &Context<P>) -> bool {
        let charter = self.charter.in_force;
        (cx.has_bundles() || charter.is_pinned && expects_takeover(cx)) && charter.rule() == KeepRule::Checkpointed
    }

    /// Looks a use up in the table, and changes the purpose if the use declares another.
    #[inline(never)]
    fn admit_use<P: Platform>(&mut self, cx: &mut Context<P>, usage: ShardUse) -> Result<(), Outcome> {
        let held = self.charter.held;
        if self.purpose(cx) != held.purpose {
            self.amend_charter(cx, Charter { purpose: self.purpose(cx), ..held });
            return self.admit_use(cx, usage);
        }
        let owner = match usage {
            ShardUse::Gateway => held.purpose,
            // The takeover may be about to register the shard.
            ShardUse::Stamp if expects_takeover(cx) => Purpose::Takeover,
            _ => self.charter.in_force.purpose,
        };
        let next = match (table::ruling(owner, usage), usage) {
            (Ruling::Yes, _) => return Ok(()),
            (Ruling::No, _) => return Err(Outcome::Forbidden),
            (Ruling::Unfit, _) => return Err(Outcome::Invalid),
            (Ruling::Takes, ShardUse::Gateway) => Charter { purpose: self.charter.in_force.purpose, ..held },
            // Without an engine, the stored state itself declares a machine.
            (Ruling::Own | Ruling::Takes, _) if cx.streams.is_none() => return Ok(()),
            (Ruling::Own, _) if owner == Purpose::Machine && self.accepts_states(cx) => return Ok(()),
            (Ruling::Own, _) => return Err(Outcome::Invalid),
            (Ruling::Takes, ShardUse::State) if !self.accepts_states(cx) => return Err(Outcome::Invalid),
            (Ruling::Takes, _) if self.is_needed_by_engine(cx) => return Err(Outcome::Invalid),
            (Ruling::Takes, _) if !held.is_declared() => return Err(Outcome::Busy(BusyReason::Earlier)),
            (Ruling::Takes, _) => Charter { purpose: Purpose::Machine, ..held },
            (Ruling::Left, _) if self.is_reserved_anywhere(cx) => return Err(Outcome::Forbidden),
            (Ruling::Left, ShardUse::Release) => return Ok(()),
            (Ruling::Left, _) => {
                let open = self.without_owner();
                let would_drop = cx.streams.is_some() || open.rule() == KeepRule::Oldest;
                if would_drop && cx.log.shard(self.id).has_records() {
                    return Err(Outcome::Forbidden);
                }
                // Without an engine, the topic's records stay as plain records, which nobody has given up.
                if cx.streams.is_some() { open } else { Charter { given_up: held.given_up, ..open } }
            }
        };
        self.amend_charter(cx, next);
        self.admit_use(cx, usage)
    }

    /// Returns whether no machine may take this shard, because it is shard 0 and an engine is known. Without bundles, a
    /// machine that has begun there may keep the shard.
    fn is_needed_by_engine<P: Platform>(&self, cx: &Context<P>) -> bool {
        self.id == REGISTRY_SHARD
            && expects_checkpoints(cx)
            && (cx.has_bundles() || !cx.log.shard(self.id).has_records())
    }

    /// Returns whether a machine may store its state here, and release its commands. Beside an engine, shard 0
    /// must stay whole for the engine.
    pub(super) fn accepts_states<P: Platform>(&self, cx: &Context<P>) -> bool {
        let is_free = matches!(self.purpose(cx), Purpose::Open | Purpose::Machine);
        cx.streams.is_none() || is_free && self.id != REGISTRY_SHARD
    }

    /// Returns whether a member's file may reserve the shard for Kafka.
    fn is_reserved_anywhere<P: Platform>(&self, cx: &Context<P>) -> bool {
        let is_unsure = self.charter.held.is_declared() && !self.has_heard_majority();
        is_unsure || !self.charter.reserving.intersection(self.members_and_self(cx)).is_empty()
    }

    fn without_owner(&self) -> Charter {
        Charter { purpose: Purpose::Open, given_up: self.raft.last().index, ..self.charter.held }
    }

    /// Changes the charter, and answers once an entry after the change has committed. That entry is a release, for
    /// which a full log has room.
    #[cold]
    pub(in crate::lane) fn change_charter<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        change: CharterChange,
    ) {
        match self.append_rejection(cx).map_or_else(|| self.apply_change(cx, change), Err) {
            Ok(through) => {
                self.last_release = Default::default();
                self.release(cx, client, request, through);
            }
            Err(outcome) => cx.clients.answer(client, request, outcome),
        }
    }

    /// Returns the last entry to release, or an answer that needs no entry.
    fn apply_change<P: Platform>(&mut self, cx: &mut Context<P>, change: CharterChange) -> Result<Index, Outcome> {
        self.review_charter(cx);
        let held = self.charter.held;
        let owner = self.charter.in_force.purpose;
        let next = match change {
            CharterChange::Claim if owner == Purpose::Machine => return Ok(Index::ZERO),
            CharterChange::Claim => return Err(Outcome::Accepted),
            _ if cx.log.disk().has_dropped_journal() => return Err(Outcome::Invalid),
            _ if !held.is_declared() => return Err(Outcome::Busy(BusyReason::Earlier)),
            CharterChange::Keep => Charter { keeps: true, is_pinned: true, ..held },
            // A takeover saves checkpoints only for a log that waits for them.
            CharterChange::DropOldest if !owner.is_kafka() && owner != Purpose::Takeover => {
                Charter { keeps: false, is_pinned: false, has_saved: false, ..held }
            }
            CharterChange::GiveUp if owner == Purpose::Open => held,
            CharterChange::GiveUp if owner.releases_by_itself() && !self.is_reserved_anywhere(cx) => {
                self.without_owner()
            }
            CharterChange::DropOldest | CharterChange::GiveUp => return Err(Outcome::Invalid),
        };
        // Even an unchanged content gets a version, which outranks the lost commands of earlier leaders.
        self.amend_charter(cx, next);
        Ok(if change == CharterChange::GiveUp { next.given_up.min(self.raft.last().index) } else { Index::ZERO })
    }
}
