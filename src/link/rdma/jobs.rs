//! The jobs that a carrier gives to its setup threads, and its reactions to their results.
//!
//! A job owns its queue pair while it runs. The lane may give that queue pair up meanwhile; the generation in the
//! result shows that, and another job destroys it.

use std::sync::Arc;

use super::handshake::SetupStep;
use super::open_device::{OpenDevice, ReadyQueuePair, SetupError};
use super::verbs::{QueuePair, RdmaPort, Tag};
use super::{REOPEN_PAUSE, RdmaCarrier, RdmaError, RdmaNotice};
use crate::link::datagram::CarrierEvent;
use crate::types::{NodeId, Time};
use crate::wire::rdma_handshake::{AttemptId, QueuePairInfo};

/// The result of a job.
pub(super) enum JobResult {
    Opened(Result<(Arc<OpenDevice>, RdmaPort), RdmaError>),
    Port(Option<RdmaPort>),
    /// The queue pair with this tag was created or connected.
    Ready(Tag, Arc<OpenDevice>, Box<ReadyQueuePair>),
    Failed(Tag, SetupError),
    /// A queue pair of the path with this index was destroyed.
    Destroyed(usize),
    /// A job without a result has ended.
    Done,
}

/// Requests for the port's attributes. One runs at a time, so that the last result is the newest.
#[derive(Debug, Default)]
pub(super) struct PortQuery {
    is_running: bool,
    is_wanted: bool,
}

impl JobResult {
    fn of(tag: Tag, device: Arc<OpenDevice>, result: Result<ReadyQueuePair, SetupError>) -> JobResult {
        match result {
            Ok(ready) => JobResult::Ready(tag, device, Box::new(ready)),
            Err(error) => JobResult::Failed(tag, error),
        }
    }
}

impl RdmaCarrier {
    pub(super) fn start_reopen(&mut self) {
        self.reopen_at = Time::NEVER;
        let (options, pool) = (self.options.clone(), self.pool.clone());
        self.threads.run(move || {
            let opened = OpenDevice::open(&options, &pool);
            JobResult::Opened(opened.map(|(open, port)| (Arc::new(open), port)))
        });
    }

    /// Drops the lane's reference to a device. The device closes when no job uses it any more.
    pub(super) fn start_close(&mut self, open: Arc<OpenDevice>) {
        self.threads.run(move || {
            drop(open);
            JobResult::Done
        });
    }

    /// Starts one more thread. If that fails, the paths share the other threads.
    pub(super) fn start_thread(&mut self) {
        let worker = self.threads.worker();
        self.threads.run(move || {
            let _ = worker.spawn();
            JobResult::Done
        });
    }

    /// Ignores errors: the port may be between two addresses, and the next queue pair queries it again.
    pub(super) fn start_port_query(&mut self) {
        self.port_query.is_wanted = self.port_query.is_running;
        if let (Some(open), false) = (self.open.clone(), self.port_query.is_running) {
            self.port_query.is_running = true;
            self.threads.run(move || JobResult::Port(open.query_port().ok()));
        }
    }

    /// Creates the queue pair that the path has ordered, unless an earlier job of the path still runs.
    pub(super) fn start_order(&mut self, at: usize) {
        let path = &mut self.paths[at];
        let (Some(order), 0, Some(open)) = (path.order, path.jobs, &self.open) else { return };
        (path.order, path.jobs) = (None, 1);
        let open = Arc::clone(open);
        self.threads.run(move || {
            let created = open.create(order);
            JobResult::of(order.tag, open, created)
        });
    }

    /// Connects the queue pair that this end has offered as `end`.
    pub(super) fn start_connect(&mut self, at: usize, end: QueuePairInfo, to: QueuePairInfo) {
        let path = &mut self.paths[at];
        let queue_pair = path.queue_pair.take().expect("the lane has the queue pair that it has offered");
        let open = self.open.clone().expect("closing the device ends all paths");
        let tag = Tag { path: at as u16, generation: path.generation };
        path.jobs += 1;
        self.threads.run(move || {
            let connected = open.connect(ReadyQueuePair { queue_pair, end }, &to, true);
            JobResult::of(tag, open, connected)
        });
    }

    /// Gives up the path's queue pair.
    pub(super) fn drop_queue_pair(&mut self, at: usize) {
        if let Some(queue_pair) = self.paths[at].abandon() {
            let open = self.open.clone().expect("closing the device ends all paths");
            self.start_destroy(at, open, queue_pair);
        }
    }

    fn start_destroy(&mut self, at: usize, open: Arc<OpenDevice>, queue_pair: QueuePair) {
        self.paths[at].jobs += 1;
        self.threads.run(move || {
            open.destroy(queue_pair);
            JobResult::Destroyed(at)
        });
    }

    #[cold]
    pub(super) fn handle_result(
        &mut self,
        now: Time,
        result: JobResult,
        sink: &mut impl FnMut(CarrierEvent<'_, NodeId>),
    ) {
        match result {
            JobResult::Opened(opened) => {
                if let Err(why) = opened.and_then(|(open, port)| self.adopt_device(open, port)) {
                    self.reopen_at = now.plus(REOPEN_PAUSE);
                    if self.open_error.replace(why.clone()).as_ref() != Some(&why) {
                        self.notify(RdmaNotice::DeviceNotFound(why));
                    }
                }
            }
            JobResult::Port(port) => {
                self.port_query.is_running = false;
                port.into_iter().for_each(|port| self.note_port(port));
                if self.port_query.is_wanted {
                    self.start_port_query();
                }
            }
            JobResult::Ready(tag, open, ready) => {
                let at = usize::from(tag.path);
                self.paths[at].jobs -= 1;
                if tag.generation != self.paths[at].generation {
                    return self.start_destroy(at, open, ready.queue_pair);
                }
                self.adopt_queue_pair(now, at, *ready);
                while let Some(completion) = self.paths[at].early.pop_front() {
                    self.handle_completion(now, &completion, sink);
                }
            }
            JobResult::Failed(tag, error) => {
                let at = usize::from(tag.path);
                self.paths[at].jobs -= 1;
                self.handle_failure(now, at, tag.generation == self.paths[at].generation, error);
            }
            JobResult::Destroyed(at) => self.paths[at].jobs -= 1,
            JobResult::Done => {}
        }
    }

    fn adopt_queue_pair(&mut self, now: Time, at: usize, ReadyQueuePair { queue_pair, end }: ReadyQueuePair) {
        self.note_port(queue_pair.port());
        let attempt = AttemptId(self.next_random());
        let path = &mut self.paths[at];
        let peer = path.peer;
        path.queue_pair = Some(queue_pair);
        match path.handshake.set_up(now, attempt, end) {
            SetupStep::Offered(offer) => return path.send(offer),
            SetupStep::Answered(answer) => path.send(answer),
            SetupStep::Connected => {
                // The peer's end is connected already, so it is reachable.
                path.has_received = true;
                self.path_events.push_back(CarrierEvent::Reachable(peer));
            }
        }
        (path.last_rejection, path.last_error) = (None, None);
        self.counters.connected += 1;
        self.notify(RdmaNotice::Connected { peer });
    }

    /// Reports also the failure of a queue pair that was given up, because its cause may hit the next one too.
    fn handle_failure(&mut self, now: Time, at: usize, is_current: bool, error: SetupError) {
        if is_current {
            self.drop_queue_pair(at);
            let path = &mut self.paths[at];
            path.handshake.fail(now).into_iter().for_each(|message| path.send(message));
        }
        match error {
            SetupError::Moved(name) if is_current => self.close_device(now, &format!("device {name} fits better now")),
            SetupError::Moved(_) => {}
            SetupError::Failed(why) => {
                let path = &mut self.paths[at];
                // A retry follows within a second, for as long as the cause lasts: report each error once.
                if path.last_error.replace(why.clone()).as_ref() != Some(&why) {
                    let peer = path.peer;
                    self.notify(RdmaNotice::QueuePairFailed { peer, why });
                }
            }
        }
    }

    fn note_port(&mut self, now: RdmaPort) {
        let before = std::mem::replace(&mut self.port, now);
        if (before.mtu, before.gid, before.lid) != (now.mtu, now.gid, now.lid) {
            self.notify(RdmaNotice::PortChanged { gid: now.gid, packet_bytes: now.packet_bytes() });
        }
    }
}
