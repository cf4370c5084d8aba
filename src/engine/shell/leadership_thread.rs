//! The thread that connects a [`Leadership`] to the own node.

use core::convert::Infallible;
use core::task::Waker;
use std::sync::mpsc::{Receiver, RecvTimeoutError};

use super::options::{ATTACH_PAUSE, NodeTarget};
use super::retries::{RetryLog, check_mount};
use super::{SharedTakeover, TakeoverError, TakeoverErrorKind};
use crate::client::ring::group::RingGroup;
use crate::client::ring::{Attachment, RingError};
use crate::engine::leadership::{Leadership, LeadershipRequest, TakeoverNotice};
use crate::engine::locks::lock;
use crate::engine::options::TICK;
use crate::logging::{Level, log, log_info};
use crate::types::ShardId;
use crate::wire::client::{LeaseRequest, Outcome, StreamRequest};

/// The failure of a takeover whose embedded node has ended.
pub(super) const NODE_ENDED: &str = "the node has stopped or failed before the takeover; see the node's log";

pub(super) struct LeadershipThread<'a> {
    shared: &'a SharedTakeover,
    rings: RingGroup,
    leadership: Leadership,
    requests: Vec<LeadershipRequest>,
    retries: RetryLog,
    due: Vec<Waker>,
}

impl LeadershipThread<'_> {
    pub(super) fn new(shared: &SharedTakeover, rings: RingGroup) -> LeadershipThread<'_> {
        LeadershipThread {
            shared,
            rings,
            leadership: Leadership::new(shared.options.for_leadership(), shared.now()),
            requests: Vec::new(),
            retries: RetryLog::default(),
            due: Vec::new(),
        }
    }

    pub(super) fn run(mut self) -> Result<(), TakeoverError> {
        self.tie_lease()?;
        while !self.shared.is_overdue() {
            if self.step() {
                break;
            }
            if self.rings.has_ended() {
                self.reattach()?;
                continue;
            }
            let mut requests = core::mem::take(&mut self.requests);
            requests.drain(..).try_for_each(|request| self.send(request))?;
            self.requests = requests;
            self.leadership.serve(self.shared.now(), &self.shared.state.streams);
            self.rings.wait(TICK);
        }
        Ok(())
    }

    /// Ties the lease to the lifelines of new rings.
    fn tie_lease(&mut self) -> Result<(), TakeoverError> {
        for ring in self.rings.lifelines() {
            check_sent(ring.lease(LeaseRequest { is_lifeline: true, ..LeaseRequest::default() }, &[]))?;
            if let Err(error) = ring.close_first() {
                self.retries.report(format_args!(
                    "has no lifeline, so its node notices a kill only after the memory is freed: {error}"
                ));
            }
        }
        Ok(())
    }

    /// Passes all replies to the state machine. Returns whether the thread has nothing left to do.
    fn step(&mut self) -> bool {
        let shared = self.shared;
        let LeadershipThread { rings, leadership, requests, due, .. } = self;
        let now = shared.now();
        let mut ledger = lock(&shared.state.ledger);
        let granted = ledger.granted;
        rings.poll(|stream, reply| leadership.on_reply(now, stream, &reply, &mut ledger));
        if rings.has_ended() {
            leadership.on_detached(&mut ledger);
        }
        leadership.step(now, &mut ledger, &shared.state, requests);
        let is_done = ledger.may_end() && leadership.has_resigned();
        let has_tenure_changed = granted != ledger.granted;
        shared.signals.publish(ledger, due);
        if has_tenure_changed {
            shared.apply_waker.wake();
        }
        is_done
    }

    /// Attaches again to a node in another process. The last step has ended the tenure.
    fn reattach(&mut self) -> Result<(), TakeoverError> {
        let shared = self.shared;
        let NodeTarget::Socket(socket) = &shared.options.target else {
            return Err(TakeoverErrorKind::NodeAway.error(NODE_ENDED));
        };
        self.requests.clear();
        self.leadership.on_detached(&mut lock(&shared.state.ledger));
        while !shared.is_overdue() && !lock(&shared.state.ledger).may_end() {
            let history = lock(&shared.state.ledger).history;
            let Err(error) = self.rings.reattach(history) else {
                log_info(format_args!("the takeover has attached to its node again"));
                self.retries.clear();
                return self.tie_lease();
            };
            check_mount(socket)?;
            self.retries.report_attach(&error)?;
            std::thread::sleep(ATTACH_PAUSE);
        }
        Ok(())
    }

    fn send(&mut self, request: LeadershipRequest) -> Result<(), TakeoverError> {
        match request {
            LeadershipRequest::Control(stream, command) => {
                if matches!(command, StreamRequest::Advance(_)) {
                    self.reattach_submits()?;
                }
                check_sent(self.rings.send(stream, |ring| ring.stream_request(command)))
            }
            LeadershipRequest::Declare(streams) => {
                check_sent(self.rings.send(ShardId(0), |ring| ring.declare(streams)))
            }
            LeadershipRequest::Transfer(stream, to) => check_sent(self.rings.send(stream, |ring| ring.transfer(to))),
            LeadershipRequest::LaneStatus(stream) => check_sent(self.rings.send(stream, Attachment::lane_status)),
            LeadershipRequest::Follow(stream) => check_sent(self.rings.send(stream, Attachment::subscribe)),
            LeadershipRequest::FollowQuietly(stream) => {
                check_sent(self.rings.send(stream, Attachment::subscribe_quietly))
            }
            LeadershipRequest::Lease(lease) => {
                check_sent(self.rings.send(ShardId(0), |ring| ring.lease(lease, self.leadership.lease_report())))
            }
            LeadershipRequest::Confirm(stream, token) => {
                check_sent(self.rings.send(stream, |ring| ring.confirm(token)))
            }
            LeadershipRequest::Report(notice) => {
                self.report(notice);
                Ok(())
            }
        }
    }

    fn report(&mut self, notice: TakeoverNotice) {
        let options = &self.shared.options;
        match notice {
            TakeoverNotice::Hung(true) => log(
                Level::Warning,
                format_args!(
                    "a submit or a callback of the engine has not returned for {:?}, so another engine leads if one is \
                     ready; if a callback needs that long, raise the takeover's `timeout`",
                    options.timeout
                ),
            ),
            TakeoverNotice::Hung(false) => log_info(format_args!("the engine no longer hangs")),
            TakeoverNotice::Silent(true) => log(
                Level::Warning,
                format_args!(
                    "node {} has not answered its takeover for {:?}; check it",
                    options.node, options.patience
                ),
            ),
            TakeoverNotice::Silent(false) => log_info(format_args!("node {} answers its takeover again", options.node)),
            TakeoverNotice::Diverged(true) => log(
                Level::Error,
                format_args!(
                    "the engine's tables differ from the majority, so it neither leads, saves nor confirms reads; find \
                     the cause, and run `plimsoll resync --node {}`",
                    options.node
                ),
            ),
            TakeoverNotice::Diverged(false) => log_info(format_args!("the engine's tables count as sound again")),
            TakeoverNotice::ControlRejected(_, StreamRequest::Register(shard), Outcome::Forbidden) => {
                self.retries.report(format_args!(
                    "cannot make shard {shard} a stream. If `plimsoll charter` shows a state machine or Kafka there, \
                     use fewer `streams`, or free the shard with `plimsoll charter --shard {shard} --give-up`. Otherwise \
                     check the node's `engine.bundles`"
                ));
            }
            TakeoverNotice::ControlRejected(shard, command, outcome) => {
                self.retries
                    .report(format_args!("repeats {command:?} in shard {shard}, which is rejected: {outcome:?}"));
            }
            TakeoverNotice::DeclarationRejected(outcome) => self.retries.report(format_args!(
                "repeats the declaration of bundles, which is rejected: {outcome:?}; check the node's `engine.bundles`, \
                 and that `plimsoll charter` shows no state machine in shard 0"
            )),
            TakeoverNotice::TransferRejected(shard, to) => self.retries.report(format_args!(
                "cannot pass shard {shard} to node {to}, which is no voter there; see `plimsoll members list`"
            )),
        }
    }

    /// Renews the attachments for submits that have ended, before a tenure needs them. If that fails, the tenure ends.
    fn reattach_submits(&mut self) -> Result<(), TakeoverError> {
        let mut result = Ok(());
        self.shared.state.streams.for_each_port(|port| {
            if result.is_ok() {
                result = port.reattach();
            }
        });
        result.or_else(|error| self.retries.report_attach(&error))
    }
}

/// Watches the last call of `stop_leading`, until the apply thread closes the channel.
pub(super) fn outlast_applier(shared: &SharedTakeover, applier_end: &Receiver<Infallible>) {
    while applier_end.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
        let mut ledger = lock(&shared.state.ledger);
        ledger.watch_stop_call(shared.now(), shared.options.patience);
        shared.signals.publish(ledger, &mut Vec::new());
    }
}

/// Checks that a request was sent. A ring has room for the few requests without a reply. If it has ended, the next step
/// notices that.
fn check_sent<T>(sent: Result<T, RingError>) -> Result<(), TakeoverError> {
    match sent {
        Ok(_) | Err(RingError::Ended(_)) => Ok(()),
        Err(error) => Err(TakeoverErrorKind::NodeAway.error(format!("cannot send a request to the node: {error}"))),
    }
}
