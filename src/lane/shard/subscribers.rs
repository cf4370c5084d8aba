//! Clients that subscribe to the status of a shard.

use alloc::vec::Vec;

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::{ClientRef, Clients};
use crate::raft::{Raft, Role};
use crate::types::{Epoch, ShardId, Stamp, Timestamp};
use crate::watermark::table::WatermarkTable;
use crate::wire::client::{Reply, StreamStatus};

/// The subscriptions of one shard, at most one for each client.
#[derive(Default)]
pub(crate) struct Subscribers(Vec<Subscriber>);

/// A subscription and the status last sent for it.
struct Subscriber {
    client: ClientRef,
    request: u64,
    last_sent: Option<StreamStatus>,
    /// The first epoch whose end was not reported.
    next_epoch: Epoch,
    /// Whether moves of the stream and of the watermark wait for the lane's next report of progress.
    is_quiet: bool,
}

impl Subscribers {
    /// Adds a subscription, which replaces the client's last one.
    pub(super) fn add(&mut self, clients: &mut Clients, client: ClientRef, request: u64, is_quiet: bool) {
        if self.0.iter().all(|subscriber| subscriber.client != client) {
            clients.add_request(client);
        }
        self.0.retain(|subscriber| subscriber.client != client && clients.id(subscriber.client).is_some());
        self.0.push(Subscriber { client, request, last_sent: None, next_epoch: Epoch(0), is_quiet });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a subscriber gets each move of the watermark at once.
    pub(crate) fn has_prompt(&self) -> bool {
        self.0.iter().any(|subscriber| !subscriber.is_quiet)
    }

    /// Reports the leader to the subscribers of a shard that is no stream.
    pub(crate) fn report_leadership<P: Platform>(&mut self, cx: &mut Context<P>, shard: ShardId, raft: &Raft) {
        if self.0.is_empty() || cx.is_stream(shard) {
            return;
        }
        let status = StreamStatus {
            shard,
            role: raft.role(),
            term: raft.term(),
            leader: raft.leader(),
            epoch: Epoch(0),
            open: false,
            takes_records: raft.can_take_records().is_ok() && !cx.drain.has_started(),
            closing: false,
            release_due: is_release_due(cx, shard, raft),
            watermark: Stamp::ZERO,
            stands_at: Timestamp(0),
        };
        self.0.retain_mut(|subscriber| subscriber.send(&mut cx.clients, status));
    }

    /// Sends every subscriber what has changed, the end of an epoch before the status of the next one. Without
    /// `reports_progress`, quiet subscribers get no mere progress. Returns whether one of them lacks it.
    #[inline]
    pub(crate) fn notify(
        &mut self,
        clients: &mut Clients,
        table: &WatermarkTable,
        status: StreamStatus,
        reports_progress: bool,
    ) -> bool {
        let mut lacks_progress = false;
        self.0.retain_mut(|subscriber| {
            for last in table.epoch_ends(subscriber.next_epoch, status.epoch) {
                let reply = Reply::EpochClosed { request: subscriber.request, shard: status.shard, last };
                clients.reply(subscriber.client, &reply);
            }
            subscriber.next_epoch = status.epoch;
            let waits = !reports_progress && subscriber.waits_with(status);
            lacks_progress |= waits;
            waits || subscriber.send(clients, status)
        });
        lacks_progress
    }
}

/// Whether the gateway must release old entries of a shard.
fn is_release_due<P: Platform>(cx: &Context<P>, shard: ShardId, raft: &Raft) -> bool {
    // A follower that catches up gets quiet shards first. Their entries are older in its log than in this one.
    let may_fill_follower = || raft.has_impaired_follower(cx.now) && !cx.log.space().is_filled();
    cx.is_reserved(shard)
        && raft.role() == Role::Leader
        && (cx.log.space().pins_old_segment(shard) || may_fill_follower())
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
