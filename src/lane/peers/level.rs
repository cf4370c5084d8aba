//! Exchanges the notes with which the nodes [agree on their level](crate::identity::level).

use crate::identity::level::{LevelAgreement, LevelFacts};
use crate::io::PeerTransport;
use crate::lane::context::Context;
use crate::lane::shard::Shard;
use crate::lane::{Observer, Platform};
use crate::raft::Role;
use crate::types::{ClusterLevel, NodeId, NodeSet, ShardId, Time};
use crate::wire::level::LevelNote;

/// A lane's part in the agreement. Only the lane of shard 0 sends notes.
#[derive(Default)]
pub(crate) struct LevelExchange {
    agreement: LevelAgreement,
    /// The last note, and the time of its repetition. A node at the new level repeats nothing.
    sent: Option<(LevelNote, Time)>,
    /// The peers that have connected since the last note, or do not know that the level has risen.
    uninformed: NodeSet,
}

impl LevelExchange {
    /// Handles a connection with a peer that has begun or ended.
    pub(super) fn on_link(&mut self, peer: NodeId) {
        self.agreement.forget(peer);
        self.uninformed.insert(peer);
    }

    pub(super) fn on_note<P: Platform>(&mut self, cx: &Context<P>, peer: NodeId, note: LevelNote) {
        self.agreement.on_note(peer, note);
        if note.cluster < cx.level.cluster {
            self.uninformed.insert(peer);
        }
    }

    /// Raises the level if the cluster agrees, and sends the notes that are due. Called once per heartbeat.
    #[cold]
    pub(crate) fn advance<P: Platform>(&mut self, shards: &[Shard], cx: &mut Context<P>, link: &mut P::PeerTransport) {
        if cx.level.cluster == ClusterLevel::Own && self.uninformed.is_empty() {
            return;
        }
        let uninformed = core::mem::take(&mut self.uninformed);
        cx.refresh_level();
        let Some(first) = shards.first().filter(|shard| shard.id == ShardId(0)) else { return };
        let connected = cx.connected_peers.connected();
        let earlier_peers = cx.with_founding(|state| state.earlier_peers).intersection(connected);
        let stated = if cx.has_earlier_backup() { cx.level.cluster } else { cx.level.stated() };
        let own = LevelNote { stated, cluster: cx.level.cluster, term: first.raft.term() };
        let followers =
            (first.raft.role() == Role::Leader).then(|| first.raft.members().all().without(cx.options.node));
        let level = self.agreement.conclude(LevelFacts { own, followers, earlier_peers });
        cx.with_founding(|state| state.saved.concluded_level = level);
        if level == cx.host().durable_level() && cx.with_founding(|state| state.saved.level.rise_to(level)) {
            cx.refresh_level();
            cx.observer.level_rose(level);
            self.uninformed = connected;
        }
        let is_due = self.sent.is_none_or(|(sent, repeat_at)| sent != own || cx.now >= repeat_at);
        if is_due {
            self.sent = Some((own, cx.now.plus(cx.options.election_timeout)));
        }
        let recipients = if is_due { connected } else { connected.intersection(uninformed) };
        for peer in recipients.difference(earlier_peers).iter() {
            // A peer at the last level repeats its note, and so asks again.
            let _ = link.send(peer, &[&own.encode()]);
        }
    }
}
