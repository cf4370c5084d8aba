//! The gateways of a cluster among each other. Lanes relay their messages to all peers, and may lose some.
//!
//! ```text
//! view         who is alive and in sync, and whose settings differ
//! controller   changes of topics, on the node that leads the catalog's shard
//! ```
//! No message decides what is stored. Beats only improve the answers to clients, and clocks only delay an expiry. The
//! controller checks requests.

pub(super) mod controller;
mod view;

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Notify, mpsc, oneshot, watch};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use self::controller::{Controller, TopicAction, TopicRequest, TopicResult};
use self::view::{Beat, ClusterView, SharedSettings, StallWatch};
use super::store::catalog::{Catalog, ExplainedError};
use super::store::journal::{RETRY_PAUSE, encode};
use super::store::ring::{LaneRing, ShardClient};
use super::{GatewayOptions, KafkaResult, TimeBounds, random_id};
use crate::types::{ClusterLevel, Index, NodeId, ShardId};
use crate::wire::client::{GatewayReport, relayed_messages};

const BEAT_PERIOD: Duration = Duration::from_millis(200);

/// Shortest time for which a request waits until this node can answer it. A longer election timeout replaces it.
const HOLD_MIN: Duration = Duration::from_millis(500);

/// Pause after which a request to the catalog's leader is sent again, or goes to a new leader.
const RESEND_PAUSE: Duration = Duration::from_millis(100);

/// Time within which a change of a topic gets an answer.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);

/// Requests of other gateways whose repetition the controller recognizes.
const REQUESTS_KEPT: usize = 1024;

/// A message of a gateway, in MessagePack. Gateways ignore messages that they cannot decode.
#[derive(Serialize, Deserialize)]
enum GatewayMessage {
    Beat(Beat),
    Request { controller: u32, id: u64, request: TopicRequest },
    Answer { id: u64, answer: ControllerAnswer },
    Settings(SharedSettings),
    IndexRequest { leader: u32, id: u64 },
    Clock { earliest_ms: u64 },
}

/// An index of the catalog that covers the request and all earlier changes, or an error's code and message.
type ControllerAnswer = Result<u64, (i16, String)>;

/// Passes a change of topics to the controller, with the channel for its result.
type ControllerQueue = mpsc::UnboundedSender<(TopicRequest, oneshot::Sender<TopicResult>)>;

pub(super) struct GatewayCluster {
    pub(super) view: RefCell<ClusterView>,
    /// Notified again and again while this node is cut off from the majority.
    pub(super) cut_off: Notify,
    /// Time for which a request waits until this node can answer it.
    pub(super) hold: Duration,
    node: NodeId,
    catalog: Rc<Catalog>,
    /// A shard of each lane other than the catalog's.
    other_lanes: Vec<ShardClient>,
    /// The result of the last [`GatewayCluster::catch_up`].
    was_current: Cell<bool>,
    /// An instant before which this node's copy of the catalog has all changes.
    current_at: Cell<Option<Instant>>,
    /// Whether that copy has been current once. Until then it may lack the raised offsets of a restore.
    has_read: watch::Sender<bool>,
    /// The leader's last answer to a request for the index, and when this gateway has asked. Locked while it asks.
    confirmed: Mutex<Option<(Index, Instant)>>,
    stalls: Cell<StallWatch>,
    /// Takes changes of topics while this node is the controller.
    controller: RefCell<Option<ControllerQueue>>,
    /// This gateway's requests that wait for the controller, by id.
    awaited: RefCell<HashMap<u64, oneshot::Sender<ControllerAnswer>>>,
    /// The last requests of other gateways, with their answers.
    served: RefCell<VecDeque<(u64, Option<ControllerAnswer>)>>,
}

fn not_controller() -> ExplainedError {
    (ResponseError::NotController, "the cluster has no controller at the moment; retry".to_owned())
}

impl GatewayCluster {
    /// Starts the tasks that send and receive messages.
    pub(super) fn start(options: &GatewayOptions, catalog: Rc<Catalog>, rings: &[Rc<LaneRing>]) -> Rc<GatewayCluster> {
        let catalog_lane = ShardId(options.shards.end - 1).lane(rings.len() as u16);
        let lanes = (0..rings.len() as u32).filter(|lane| *lane != u32::from(catalog_lane.0));
        let cluster = Rc::new(GatewayCluster {
            view: RefCell::new(ClusterView::new(options.node, options.election_timeout)),
            cut_off: Notify::new(),
            hold: HOLD_MIN.max(options.election_timeout),
            node: options.node,
            catalog,
            other_lanes: lanes.map(|lane| ShardClient::new(rings, ShardId(lane))).collect(),
            was_current: Cell::new(false),
            current_at: Cell::default(),
            has_read: watch::Sender::default(),
            confirmed: Mutex::default(),
            stalls: Cell::new(StallWatch::new(Instant::now())),
            controller: RefCell::default(),
            awaited: RefCell::default(),
            served: RefCell::default(),
        });
        let [last, own] = [ClusterLevel::Last, ClusterLevel::Own].map(|level| SharedSettings::of(options, level));
        spawn_local(Rc::clone(&cluster).send_beats(last, own));
        spawn_local(Rc::clone(&cluster).receive());
        // The partitions and the report on the catalog wait for this.
        let reading = Rc::clone(&cluster);
        spawn_local(async move { reading.await_catalog_of(Instant::now()).await });
        cluster
    }

    /// Sends beats, and reports the gateway's health to the catalog's lane, until the lanes end. Takes the settings
    /// for both levels.
    async fn send_beats(self: Rc<GatewayCluster>, last: SharedSettings, own: SharedSettings) {
        let mut reported = GatewayReport::default();
        while self.survey().await.is_ok() {
            self.stalls.update(|stalls| stalls.after_beat(Instant::now()));
            let is_at_last_level = self.catalog.level.get() == ClusterLevel::Last;
            let settings = if is_at_last_level { last } else { own };
            let beat = self.view.borrow().own_beat(self.catalog.applied());
            self.send(&GatewayMessage::Beat(beat)).await;
            let earliest_ms = TimeBounds::now().earliest_ms;
            self.catalog.agreed_time_ms.set(self.view.borrow().agreed_time_ms(earliest_ms, Instant::now()));
            if !is_at_last_level {
                self.send(&GatewayMessage::Clock { earliest_ms }).await;
            }
            // A controller of release 0.1.3 ends a retention once all members state files without its key.
            if !is_at_last_level || self.has_read_catalog() && !self.catalog.has_unstated_retention() {
                self.send(&GatewayMessage::Settings(settings)).await;
            }
            let mut report = self.view.borrow().compare_settings(settings, Instant::now());
            report.catalog_permille = self.catalog.used_permille();
            if self.has_read_catalog() && self.catalog.has_partition_below(settings.first_shard) {
                report.other_shards.insert(self.node);
            }
            if report != reported {
                self.catalog.journal.shard.report(&report).await;
                reported = report;
            }
            if self.is_cut_off() {
                self.cut_off.notify_waiters();
            }
            sleep(BEAT_PERIOD).await;
        }
    }

    /// Asks the lanes what they know of the other nodes.
    pub(super) async fn survey(&self) -> KafkaResult<()> {
        let mut survey = self.catalog.journal.shard.relay(&[]).await?;
        for lane in &self.other_lanes {
            survey.behind = survey.behind.union(lane.relay(&[]).await?.behind);
        }
        self.view.borrow_mut().note_survey(survey, Instant::now());
        self.catalog.level.set(self.view.borrow().level());
        Ok(())
    }

    async fn send(&self, message: &GatewayMessage) {
        // Fails only if the lane has ended.
        let _ = self.catalog.journal.shard.relay(&encode(message)).await;
    }

    /// Handles the messages of other gateways until the lane ends.
    async fn receive(self: Rc<GatewayCluster>) {
        while let Ok(inbox) = self.catalog.journal.shard.await_messages().await {
            for (peer, bytes) in relayed_messages(&inbox) {
                match rmp_serde::from_slice(bytes) {
                    Ok(GatewayMessage::Beat(beat)) => self.view.borrow_mut().note_beat(peer, beat, Instant::now()),
                    Ok(GatewayMessage::Settings(it)) => self.view.borrow_mut().note_settings(peer, it, Instant::now()),
                    Ok(GatewayMessage::Clock { earliest_ms }) => {
                        self.view.borrow_mut().note_clock(peer, earliest_ms, Instant::now());
                    }
                    Ok(GatewayMessage::Request { controller, id, request }) if controller == self.node.0 => {
                        spawn_local(Rc::clone(&self).serve(id, request));
                    }
                    Ok(GatewayMessage::IndexRequest { leader, id }) if leader == self.node.0 => {
                        spawn_local(Rc::clone(&self).serve_index(id));
                    }
                    Ok(GatewayMessage::Answer { id, answer }) => {
                        let _ = self.awaited.borrow_mut().remove(&id).map(|reply| reply.send(answer));
                    }
                    Ok(GatewayMessage::Request { .. } | GatewayMessage::IndexRequest { .. }) | Err(_) => {}
                }
            }
        }
    }

    /// Returns whether this node has lost the majority. Beats alone do not tell: a busy gateway sends them late.
    pub(super) fn is_cut_off(&self) -> bool {
        self.catalog.journal.leader().is_none() && !self.view.borrow().hears_majority(Instant::now())
    }

    /// Returns whether the last [`GatewayCluster::catch_up`] has succeeded. Only then may this node deny a topic.
    pub(super) fn was_current(&self) -> bool {
        self.was_current.get()
    }

    /// Waits a moment until this node's copy of the catalog has all changes. Returns whether it has.
    pub(super) async fn catch_up(&self) -> bool {
        let is_in_touch = self.survey().await.is_ok() && !self.is_cut_off();
        let is_current = is_in_touch && timeout(self.hold, self.await_current_catalog()).await.is_ok();
        self.was_current.set(is_current);
        is_current
    }

    /// Waits until this node's copy of the catalog has all changes before this instant, however long that takes.
    pub(super) async fn await_catalog_of(&self, since: Instant) {
        while self.current_at.get().is_none_or(|current_at| current_at < since) {
            let leader = self.catalog.journal.leader();
            let heard_at = leader.and_then(|leader| self.view.borrow().heard_at(leader, Instant::now()));
            if heard_at >= Some(since) && timeout(self.hold, self.await_current_catalog()).await.is_ok() {
                self.current_at.set(self.current_at.get().max(heard_at));
            } else {
                sleep(BEAT_PERIOD / 4).await;
            }
        }
    }

    pub(super) fn has_read_catalog(&self) -> bool {
        *self.has_read.borrow()
    }

    /// Waits until this node's copy of the catalog has been current once.
    pub(super) async fn await_first_read(&self) {
        let _ = self.has_read.subscribe().wait_for(|has_read| *has_read).await;
    }

    /// Returns whether this gateway has stood still a moment ago. Requests that it reads now may be old.
    pub(super) fn has_stalled(&self) -> bool {
        self.stalls.get().has_stalled(Instant::now())
    }

    async fn await_current_catalog(&self) {
        loop {
            let is_controller = self.controller.borrow().is_some();
            if is_controller && self.catalog.journal.shard.confirm_leadership().await.is_ok() {
                break;
            }
            if let Some(index) = self.current_catalog_index().await {
                tokio::select! {
                    () = self.catalog.await_applied(index) => break,
                    // Another leader may have replaced the entry.
                    () = sleep(self.hold / 2) => {}
                }
            } else {
                sleep(RETRY_PAUSE).await;
            }
        }
        self.has_read.send_replace(true);
    }

    /// Returns an index that covers all changes of the catalog so far, if another node leads and has said so.
    async fn current_catalog_index(&self) -> Option<Index> {
        let status = self.catalog.journal.shard.status().await.ok()?;
        let leader = status.leader.filter(|leader| *leader != self.node && status.last.term == status.term)?;
        self.ask_for_index(leader).await
    }

    /// Asks the leader for an index that covers all changes so far. Callers that wait share the next request.
    async fn ask_for_index(&self, leader: NodeId) -> Option<Index> {
        let called_at = Instant::now();
        let mut confirmed = self.confirmed.lock().await;
        if confirmed.is_none_or(|(_, asked_at)| asked_at <= called_at) {
            let asked_at = Instant::now();
            let index = self.ask(leader, |id| GatewayMessage::IndexRequest { leader: leader.0, id }).await.ok()?;
            *confirmed = Some((index, asked_at));
        }
        confirmed.map(|(index, _)| index)
    }

    /// Answers with the catalog's commit index if a majority confirms that this node leads.
    async fn serve_index(self: Rc<GatewayCluster>, id: u64) {
        let shard = &self.catalog.journal.shard;
        let commit = async {
            shard.confirm_leadership().await?;
            shard.status().await.map(|status| status.commit.0)
        };
        let answer = commit.await.map_err(|error| (error.code(), String::new()));
        self.send(&GatewayMessage::Answer { id, answer }).await;
    }

    /// Carries out changes of topics, one at a time. This node is the controller until the future is dropped.
    pub(super) fn control<'a>(&'a self, mut controller: Controller<'a>) -> impl Future<Output = ()> {
        // Each connection and each remembered request of a peer has at most one change in the channel.
        let (sender, mut requests) = mpsc::unbounded_channel();
        self.controller.replace(Some(sender));
        let resignation = Resignation(self);
        async move {
            let _resignation = resignation;
            while let Some((request, reply)) = requests.recv().await {
                // A request whose client has gone or has got a timeout is not begun.
                if !reply.is_closed() {
                    let _ = reply.send(controller.execute(request).await);
                }
            }
        }
    }

    /// Has the controller change a topic. After a success, this node's copy of the catalog shows the change.
    pub(super) async fn change_topic(&self, request: TopicRequest) -> TopicResult {
        let change = async {
            self.prepare(&request.action).await;
            match self.catalog.journal.leader().ok_or_else(not_controller)? {
                controller if controller == self.node => self.execute(request).await,
                controller => self.forward(controller, request).await,
            }
        };
        timeout(CHANGE_TIMEOUT, change).await.unwrap_or_else(|_| {
            Err((
                ResponseError::RequestTimedOut,
                "the controller has not answered; see whether the topic has changed".to_owned(),
            ))
        })
    }

    /// Catches up before a change. Only a change that may need version 2 waits for a survey, which visits every shard.
    async fn prepare(&self, action: &TopicAction) {
        if matches!(action, TopicAction::Create { settings, .. } if settings.is_empty()) {
            let _ = timeout(self.hold, self.await_current_catalog()).await;
        } else {
            self.catch_up().await;
        }
    }

    /// Changes a topic if this node is the controller.
    pub(super) async fn execute(&self, request: TopicRequest) -> TopicResult {
        let (reply, result) = oneshot::channel();
        let _ = self.controller.borrow().as_ref().map(|controller| controller.send((request, reply)));
        result.await.unwrap_or_else(|_| Err(not_controller()))
    }

    async fn forward(&self, controller: NodeId, request: TopicRequest) -> TopicResult {
        let index =
            self.ask(controller, |id| GatewayMessage::Request { controller: controller.0, id, request }).await?;
        let _ = timeout(self.hold, self.catalog.await_applied(index)).await;
        Ok(())
    }

    /// Repeats a request under one id until `leader` answers it, or no longer leads the catalog's shard.
    async fn ask(&self, leader: NodeId, with_id: impl FnOnce(u64) -> GatewayMessage) -> Result<Index, ExplainedError> {
        let (id, (reply, mut answer)) = (random_id(), oneshot::channel());
        self.awaited.borrow_mut().retain(|_, reply| !reply.is_closed());
        self.awaited.borrow_mut().insert(id, reply);
        let message = with_id(id);
        while self.catalog.journal.leader() == Some(leader) {
            self.send(&message).await;
            if let Ok(answer) = timeout(RESEND_PAUSE, &mut answer).await {
                return answer.map_err(|_| not_controller())?.map(Index).map_err(|(code, what)| {
                    (ResponseError::try_from_code(code).unwrap_or(ResponseError::UnknownServerError), what)
                });
            }
        }
        Err(not_controller())
    }

    /// Carries out the request of another gateway once, and answers each of its copies.
    async fn serve(self: Rc<GatewayCluster>, id: u64, request: TopicRequest) {
        let earlier = self.served.borrow().iter().find(|(known, _)| *known == id).map(|(_, answer)| answer.clone());
        let answer = match earlier {
            Some(Some(answer)) => answer,
            Some(None) => return,
            None => {
                if self.served.borrow().len() == REQUESTS_KEPT {
                    self.served.borrow_mut().pop_front();
                }
                self.served.borrow_mut().push_back((id, None));
                self.prepare(&request.action).await;
                let Ok(result) = timeout(CHANGE_TIMEOUT, self.execute(request)).await else { return };
                let answer = result.map(|()| self.catalog.applied().0).map_err(|(error, what)| (error.code(), what));
                if let Some((_, kept)) = self.served.borrow_mut().iter_mut().find(|(known, _)| *known == id) {
                    *kept = Some(answer.clone());
                }
                answer
            }
        };
        self.send(&GatewayMessage::Answer { id, answer }).await;
    }
}

/// Ends this node's role as controller when it is dropped.
struct Resignation<'a>(&'a GatewayCluster);

impl Drop for Resignation<'_> {
    fn drop(&mut self) {
        self.0.controller.take();
    }
}
