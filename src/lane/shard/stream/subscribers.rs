//! Clients that subscribe to the status of a stream.

use super::ShardStream;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::{ClientRef, Clients};
use crate::lane::context::streams::LaneStreams;
use crate::lane::shard::Shard;
use crate::raft::Role;
use crate::types::{Epoch, Stamp, Timestamp};
use crate::wire::client::{Reply, StreamStatus};

/// A subscription and the status last sent for it.
pub(crate) struct Subscriber {
    client: ClientRef,
    request: u64,
    last_sent: Option<StreamStatus>,
    /// The first epoch whose end was not reported.
    next_epoch: Epoch,
    /// Whether moves of the stream and of the watermark wait for the lane's next report of progress.
    is_quiet: bool,
}

impl Shard {
    /// Sends the client every change of the stream from now on. A new subscription replaces the client's last one.
    /// Without an engine, only changes of leadership are sent.
    pub(in crate::lane) fn subscribe<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        is_quiet: bool,
    ) {
        if cx.is_stream(self.id)
            && let Some(streams) = &mut cx.streams
        {
            streams.subscribed.insert(self.position);
            cx.due_streams.insert(self.position);
        }
        let clients = &cx.clients;
        let subscribers = &mut self.stream.subscribers;
        let is_first = subscribers.iter().all(|subscriber| subscriber.client != client);
        subscribers.retain(|subscriber| subscriber.client != client && clients.id(subscriber.client).is_some());
        subscribers.push(Subscriber { client, request, last_sent: None, next_epoch: Epoch(0), is_quiet });
        if is_first {
            cx.clients.add_request(client);
        }
        self.report_leadership(cx);
    }

    /// Reports the leader to the subscribers of a shard that is no stream.
    pub(in crate::lane) fn report_leadership<P: Platform>(&mut self, cx: &mut Context<P>) {
        if self.stream.subscribers.is_empty() || cx.is_stream(self.id) {
            return;
        }
        let (role, term, leader) = (self.raft.role(), self.raft.term(), self.raft.leader());
        let status = StreamStatus {
            shard: self.id,
            role,
            term,
            leader,
            epoch: Epoch(0),
            open: false,
            takes_records: self.raft.can_propose().is_ok() && !cx.drain.has_started(),
            closing: false,
            release_due: self.is_release_due(cx),
            watermark: Stamp::ZERO,
            stands_at: Timestamp(0),
        };
        self.stream.subscribers.retain_mut(|subscriber| subscriber.send(&mut cx.clients, status));
    }

    /// Sends every subscriber what has changed, the end of an epoch before the status of the next one. Without
    /// `reports_progress`, quiet subscribers get no mere progress. Returns whether one of them lacks it.
    #[inline]
    pub(crate) fn notify_subscribers<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        streams: &LaneStreams,
        reports_progress: bool,
    ) -> bool {
        let takes_records = self.accepts_records(cx, streams);
        let clients = &mut cx.clients;
        let open = streams.published_epoch;
        let position = &self.stream.position;
        let stands_at = position.stamp_in(open).clamp(Stamp::epoch_start(open), Stamp::epoch_end(open));
        let status = StreamStatus {
            shard: self.id,
            role: self.raft.role(),
            term: self.raft.term(),
            leader: self.raft.leader(),
            epoch: open,
            open: position.is_open() && !position.has_ended_epoch(open),
            takes_records,
            closing: streams.closing,
            release_due: false,
            watermark: streams.watermark,
            stands_at: stands_at.timestamp,
        };
        let mut lacks_progress = false;
        self.stream.subscribers.retain_mut(|subscriber| {
            for last in streams.table.epoch_ends(subscriber.next_epoch, open) {
                let reply = Reply::EpochClosed { request: subscriber.request, shard: self.id, last };
                clients.reply(subscriber.client, &reply);
            }
            subscriber.next_epoch = open;
            let waits = !reports_progress && subscriber.waits_with(status);
            lacks_progress |= waits;
            waits || subscriber.send(clients, status)
        });
        lacks_progress
    }

    /// Whether the gateway must release old entries of this shard.
    pub(crate) fn is_release_due<P: Platform>(&self, cx: &Context<P>) -> bool {
        // A follower that catches up gets quiet shards first. Their entries are older in its log than in this one.
        let may_fill_follower = || self.raft.has_impaired_follower(cx.now) && !cx.log.is_filled();
        cx.is_reserved(self.id)
            && self.raft.role() == Role::Leader
            && (cx.log.pins_old_segment(self.id) || may_fill_follower())
    }
}

impl ShardStream {
    /// Whether a subscriber gets each move of the watermark at once.
    pub(crate) fn has_prompt_subscriber(&self) -> bool {
        self.subscribers.iter().any(|subscriber| !subscriber.is_quiet)
    }
}

impl Subscriber {
    /// Whether the subscriber is quiet, and the status has only progressed within an epoch that was in use.
    fn waits_with(&self, status: StreamStatus) -> bool {
        self.last_sent.is_some_and(|sent| {
            let progressed = StreamStatus { watermark: status.watermark, stands_at: status.stands_at, ..sent };
            self.is_quiet
                && sent != status
                && progressed == status
                && (sent.stands_at.0 > 0) == (status.stands_at.0 > 0)
        })
    }

    /// Sends the status if it has changed. Returns whether the client is still connected.
    #[inline]
    fn send(&mut self, clients: &mut Clients, status: StreamStatus) -> bool {
        if self.last_sent != Some(status) {
            self.last_sent = Some(status);
            clients.reply(self.client, &Reply::Stream { request: self.request, status });
        }
        clients.id(self.client).is_some()
    }
}
