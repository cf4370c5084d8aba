//! A node's copy of a shard's [`Charter`], and its way between the members.
//!
//! Until a peer has shown that it has this node's version, a [`CharterNote`] precedes the shard's messages to it, in
//! the same frame. The peer's journal gets the version before its log gets a later entry. Two facts follow:
//! - No node has an entry or a base without the charter under which a leader has sent it.
//! - A version is as safe as the next entry. Once that commits, every later leader has the version.
//!
//! The notes also state the sender's file. A file alone can only make its own node keep more.
//!
//! A note also follows each sketch with a base. The receiver needs a charter or another node's file to tell whether it
//! may begin with that base, and the shard may have no leader until it has done so.

mod requests;
pub(in crate::lane) mod table;

use super::Shard;
use super::stream::last_dropped;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::outbox::Outbox;
use crate::log::Reclaim;
use crate::raft::Role;
use crate::types::{Charter, Index, KeepRule, NodeId, NodeSet, Purpose, ShardId, StatedFiles};
use crate::wire::charter::CharterNote;
use crate::wire::client::{HealthReport, Symptom};

#[derive(Default)]
pub(crate) struct CharterCopy {
    held: Charter,
    /// The charter by which this node drops entries. Its own file may make it keep more than `held` does.
    pub(crate) in_force: Charter,
    /// The peers that have `held`.
    informed: NodeSet,
    /// The informed peers that wait for no answer.
    pub(super) settled: NodeSet,
    /// The nodes whose file is known, including this node, and the nodes with "saved" or a reservation among them.
    heard: NodeSet,
    keeping: NodeSet,
    reserving: NodeSet,
}

fn with(nodes: NodeSet, node: NodeId, is_in: bool) -> NodeSet {
    nodes.without(node).union(is_in.then_some(node).into_iter().collect())
}

impl CharterCopy {
    fn note_file(&mut self, node: NodeId, keeps: bool, reserves: bool) {
        self.heard.insert(node);
        self.keeping = with(self.keeping, node, keeps);
        self.reserving = with(self.reserving, node, reserves);
    }

    /// Forgets a peer that has connected. It may have another file now, or an older charter.
    pub(in crate::lane) fn forget(&mut self, peer: NodeId) {
        for nodes in [&mut self.informed, &mut self.settled, &mut self.heard, &mut self.keeping, &mut self.reserving] {
            *nodes = nodes.without(peer);
        }
    }

    /// Queues this node's note for a peer that is not settled.
    #[cold]
    pub(super) fn tell(&mut self, outbox: &mut Outbox, shard: ShardId, [own, to]: [NodeId; 2]) {
        let note = self.note(shard, [own, to]);
        outbox.push_note(to, note);
        self.settled = with(self.settled, to, !note.wants_answer);
    }

    /// Returns this node's note for a peer.
    pub(in crate::lane) fn note(&self, shard: ShardId, [own, to]: [NodeId; 2]) -> CharterNote {
        let wants_answer = !self.informed.contains(to);
        let [file_keeps, file_reserves] = [self.keeping, self.reserving].map(|nodes| nodes.contains(own));
        CharterNote { shard, charter: self.held, wants_answer, file_keeps, file_reserves }
    }
}

impl Shard {
    /// Takes the charter from the log, and the settings of this node's file.
    pub(in crate::lane) fn load_charter<P: Platform>(&mut self, cx: &mut Context<P>) {
        self.charter.held = cx.log.shard(self.id).charter();
        self.charter.note_file(cx.options.node, cx.log.writer().reclaim() == Reclaim::Saved, cx.is_reserved(self.id));
        self.review_charter(cx);
    }

    #[cold]
    pub(in crate::lane) fn on_charter_note<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        from: NodeId,
        note: CharterNote,
    ) {
        if note.charter.is_declared() && note.charter > self.charter.held {
            self.hold_charter(cx, note.charter);
        }
        let copy = &mut self.charter;
        let is_informed = note.charter == copy.held || !copy.held.is_declared();
        copy.informed = with(copy.informed, from, is_informed);
        copy.settled = with(copy.settled, from, is_informed && !note.wants_answer);
        copy.note_file(from, note.file_keeps, note.file_reserves);
        self.review_charter(cx);
    }

    fn hold_charter<P: Platform>(&mut self, cx: &mut Context<P>, charter: Charter) {
        self.charter.held = charter;
        cx.log.set_charter(self.id, charter);
        if charter.is_declared() {
            self.charter.informed = NodeSet::default();
            self.charter.settled = NodeSet::default();
            self.keep_awake(cx);
        }
    }

    /// As leader, writes the next version. Before the first version, changes the derived charter instead.
    fn amend_charter<P: Platform>(&mut self, cx: &mut Context<P>, content: Charter) {
        self.hold_charter(cx, if content.is_declared() { content.next_version(self.raft.term()) } else { content });
        self.enforce_charter(cx);
    }

    /// Brings the charter up to date with the files and the shard's use, and applies it. Returns whether it changed.
    #[cold]
    pub(in crate::lane) fn review_charter<P: Platform>(&mut self, cx: &mut Context<P>) -> bool {
        let held = self.charter.held;
        let leads = self.raft.role() == Role::Leader;
        if leads || !held.is_declared() {
            let wanted = self.wanted_charter(cx);
            if !held.is_declared() && leads && self.has_heard_majority() {
                self.hold_charter(cx, wanted.next_version(self.raft.term()));
            } else if wanted != held {
                self.amend_charter(cx, wanted);
            }
        }
        self.enforce_charter(cx);
        self.charter.held != held
    }

    fn wanted_charter<P: Platform>(&self, cx: &Context<P>) -> Charter {
        let CharterCopy { held, heard, keeping, .. } = self.charter;
        let members = self.members_and_self(cx);
        let is_present = |node| node == cx.options.node || cx.connected_peers.store_tag(node).is_some();
        let mut wanted = Charter { purpose: self.purpose(cx), ..held }.with_files(StatedFiles {
            any_keeps: !keeping.intersection(members).is_empty(),
            any_drops: !heard.difference(keeping).intersection(members).is_empty(),
            is_complete: members.iter().all(|node| heard.contains(node) && is_present(node)),
        });
        // Without a charter, another file must confirm "oldest".
        let is_alone = heard.len() < 2 && !self.has_heard_majority();
        wanted.keeps |= !held.is_declared() && is_alone;
        if !wanted.keeps && wanted.purpose == Purpose::Takeover && self.is_saved(cx) {
            wanted.keeps = true;
            wanted.has_saved = true;
        }
        wanted
    }

    /// Returns whether the node's engine saves checkpoints, and the log continues the newest checkpoint.
    fn is_saved<P: Platform>(&self, cx: &Context<P>) -> bool {
        let table = cx.streams.as_ref().map(|streams| &streams.table).filter(|table| table.hints.saves());
        table.is_some_and(|table| table.saved(self.id) >= last_dropped(&cx.log, self.id).max(Index(1)))
    }

    /// Returns whether a checkpoint of the node's engine would make the log keep the shard's records.
    pub(in crate::lane) fn awaits_first_save<P: Platform>(&self, cx: &Context<P>) -> bool {
        let charter = self.charter.in_force;
        charter.rule() == KeepRule::Oldest && !charter.has_saved && !self.is_saved(cx)
    }

    /// Returns the charter's purpose, or the purpose that the shard's entries have declared since.
    fn purpose<P: Platform>(&self, cx: &Context<P>) -> Purpose {
        let CharterCopy { held, heard, reserving, .. } = self.charter;
        let table = cx.streams.as_ref().map(|streams| &streams.table);
        let stream = if table.is_some_and(|table| table.has_takeover()) { Purpose::Takeover } else { Purpose::Stream };
        let has_state =
            || cx.log.shard(self.id).holds_state() && cx.log.shard(self.id).last_state_part() > held.given_up;
        match held.purpose {
            Purpose::Stream => stream,
            Purpose::Open if table.is_some_and(|table| table.floor(self.id).is_some()) => stream,
            Purpose::Open if self.writer.is_open() => Purpose::Writer,
            Purpose::Open if has_state() => Purpose::Machine,
            // A release without charters has stored the gateway's records, or has opened the stream.
            Purpose::Open if reserving == heard && heard.len() > 1 && cx.log.shard(self.id).has_records() => {
                Purpose::of_kafka(self.id, cx.reserved.end)
            }
            Purpose::Machine if self.stream.position.is_open() => stream,
            Purpose::Machine if table.is_none() && !has_state() => Purpose::Open,
            purpose => purpose,
        }
    }

    /// Passes the rule to the log, and to the lanes of an engine.
    fn enforce_charter<P: Platform>(&mut self, cx: &mut Context<P>) {
        let held = self.charter.held;
        let is_disputed = held.is_disputed || self.charter.keeping.contains(cx.options.node) && !held.files_keep;
        let in_force = Charter { purpose: cx.with_reservation(self.id, held.purpose), is_disputed, ..held };
        self.charter.in_force = in_force;
        let is_new = cx.log.set_rule(self.id, in_force.rule());
        let Some(streams) = &cx.streams else { return };
        streams.table.set_taken(self.id, !table::accepts(in_force.purpose, table::ShardUse::Register));
        if is_new {
            streams.table.forget_needs(self.id);
            streams.covers(&cx.log, self.id, last_dropped(&cx.log, self.id));
        }
    }

    /// Returns whether only an engine's checkpoints can shorten the shard.
    pub(in crate::lane) fn is_left_to_engine<P: Platform>(&self, cx: &Context<P>) -> bool {
        cx.streams.is_some() && !self.charter.in_force.purpose.releases_by_itself()
    }

    fn members_and_self<P: Platform>(&self, cx: &Context<P>) -> NodeSet {
        with(self.raft.members().all(), cx.options.node, true)
    }

    fn has_heard_majority(&self) -> bool {
        let voters = self.raft.members().voters;
        self.charter.heard.intersection(voters).len() >= voters.majority()
    }

    pub(super) fn report_charter<P: Platform>(&self, cx: &Context<P>, report: &mut HealthReport) {
        let CharterCopy { held, in_force, heard, keeping, .. } = self.charter;
        let rule = if cx.log.shard(self.id).holds_state() { KeepRule::Released } else { in_force.rule() };
        report.charter = held.encode();
        report.note(Symptom::DropsOldest, rule == KeepRule::Oldest);
        report.note(Symptom::DropsCheckpointed, rule == KeepRule::Checkpointed && cx.streams.is_some());
        report.note(Symptom::ExpectsCheckpoints, requests::expects_checkpoints(cx));
        report.note(Symptom::AcceptsStates, self.accepts_states(cx));
        if self.raft.role() == Role::Leader {
            let members = self.members_and_self(cx);
            let other = if held.files_keep { heard.difference(keeping) } else { keeping }.intersection(members);
            let absent = members.difference(report.connected).without(cx.options.node);
            report.other_reclaim = if other.is_empty() && held.is_disputed { absent } else { other };
        }
    }
}
