//! The node's supervising thread. It handles the events of all lanes, whether or not the program waits for the node.
//!
//! It saves the peers' data directories when they change, and raises the number of this node's own one. It stops the
//! whole node when one lane fails, because peers and engines would take half a node for a working one. It blocks
//! between events and is not pinned to a core.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::attach_server::AttachServer;
use super::checkpoints::{CheckpointThreads, ConnectionSender};
use super::error::{NodeError, StartError};
use super::event::LaneEvent;
use super::lane::{LaneBuilder, LaneSockets};
use super::roster::Roster;
use super::stopper::Stopper;
use super::store::devices::LogDevices;
use super::store::holds::HOLD_PERIOD;
use super::store::identity::DataDir;
use super::tls::credentials::SharedSecurity;
use super::tls::handshakes::Handshakes;
use crate::client::overview::gate::BulkGate;
use crate::config::Config;
use crate::kafka::Gateway;
use crate::logging::{Level, flush_log, log};
use crate::metrics::LaneMetrics;
use crate::os::affinity::CoreReservation;
use crate::os::fork;
use crate::ring::transport::AttachQueue;
use crate::types::{ClusterLevel, LaneId, Members};
use crate::watermark::table::WatermarkTable;

/// Time after which the number of the data directory rises first. It doubles with each rise, up to [`RAISE_AFTER_MAX`].
const RAISE_AFTER_MIN: Duration = Duration::from_secs(1);

/// Peers cannot recognise a copy of the data directory that was made in the last period of this length.
const RAISE_AFTER_MAX: Duration = Duration::from_secs(60);

/// Pause between two checks that the data directory exists.
const PRESENCE_PERIOD: Duration = Duration::from_secs(2);

/// Milliseconds from which a fork of the node's process is logged.
const LONG_FORK_MS: u64 = 10;

/// The lanes of a node, and the resources that they use. Dropping it stops the lanes and waits for their end.
#[derive(Debug)]
pub(super) struct Supervisor {
    pub(super) stopper: Stopper,
    pub(super) lanes: Vec<JoinHandle<()>>,
    pub(super) events: Receiver<LaneEvent>,
    /// Serves engines of other processes. Ends after the lanes and before the data directory is unlocked.
    pub(super) attach_server: Option<AttachServer>,
    /// Keeps the engine's checkpoints. Ends after the lanes, too.
    pub(super) checkpoints: Option<CheckpointThreads>,
    /// Serves Kafka clients. Ends after the lanes, whose last outcomes it passes on.
    pub(super) gateway: Option<Gateway>,
    /// Does the handshakes of the lanes. Ends after them.
    pub(super) _handshakes: Option<Handshakes>,
    security: Option<SharedSecurity>,
    roster: Arc<Roster>,
    /// Paces the node's searches for damage, and its fetches of checkpoints.
    pub(super) gate: Arc<BulkGate>,
    /// The known continuous backups, while their file lacks a change.
    unsaved_backups: Option<Vec<u8>>,
    pub(super) data_dir: DataDir,
    /// Keeps other threads off the lanes' cores.
    pub(super) cores: CoreReservation,
}

impl Supervisor {
    pub(super) fn new(
        events: Receiver<LaneEvent>,
        data_dir: DataDir,
        handshakes: Option<Handshakes>,
        security: Option<SharedSecurity>,
        roster: Arc<Roster>,
    ) -> Supervisor {
        let members = Arc::clone(&roster);
        Supervisor {
            gate: Arc::new(BulkGate::new(move || members.config().client_options())),
            stopper: Stopper::default(),
            lanes: Vec::new(),
            events,
            attach_server: None,
            checkpoints: None,
            gateway: None,
            _handshakes: handshakes,
            security,
            roster,
            unsaved_backups: None,
            data_dir,
            cores: CoreReservation::default(),
        }
    }

    /// Starts the lanes' threads. Consumes `event_sender`, because the channel must close when the last lane ends.
    pub(super) fn start_lanes(
        &mut self,
        event_sender: Sender<LaneEvent>,
        config: &Arc<Config>,
        devices: &LogDevices,
        sockets: Vec<LaneSockets>,
        engine: Option<(&Arc<WatermarkTable>, &ConnectionSender)>,
        lane_metrics: &[Arc<LaneMetrics>],
    ) -> Result<(), StartError> {
        self.data_dir.original.begin_run();
        // A node that joins an existing cluster learns its members from the log.
        let learners = self.data_dir.first_learners.iter().copied().collect();
        let members = Members { learners, ..Members::of_voters(self.data_dir.first_voters.iter().copied()) };
        for (lane, sockets) in (0..config.lanes).map(LaneId).zip(sockets) {
            let (log_location, segments_max) = devices.locate_log(config, lane);
            let builder = LaneBuilder {
                config: Arc::clone(config),
                roster: Arc::clone(&self.roster),
                gate: Arc::clone(&self.gate),
                lane,
                log_location,
                segments_max,
                identity: self.data_dir.identity(config, lane),
                members,
                is_copy: self.data_dir.original.is_copy(),
                peers: self.data_dir.peers.clone(),
                security: self.security.clone(),
                number: if lane == LaneId(0) { Arc::clone(&self.data_dir.number) } else { Arc::default() },
                stopping: Arc::clone(&self.stopper.stopping),
                event_sender: event_sender.clone(),
                watermarks: engine.map(|(watermarks, _)| Arc::clone(watermarks)),
                metrics: lane_metrics.get(usize::from(lane.0)).cloned(),
                checkpoints: engine.filter(|_| lane == LaneId(0)).map(|(_, connections)| connections.clone()),
            };
            let thread = crate::os::thread::spawn(&format!("lane-{lane}"), move || builder.run(sockets))
                .map_err(|error| StartError::Lane { lane, action: "start its thread", error })?;
            self.lanes.push(thread);
        }
        Ok(())
    }

    /// Waits until every lane is ready, or one has failed to start.
    pub(super) fn await_ready(&mut self) -> Result<(), StartError> {
        let mut queues = Vec::new();
        let outcome = self.collect_ready(&mut queues);
        // Lanes become ready in any order. If one fails, the ready ones need a wake-up to stop.
        queues.sort_by_key(|&(lane, _)| lane);
        self.stopper.attach_queues = Arc::new(queues.into_iter().map(|(_, queue)| queue).collect());
        outcome?;
        // An engine of the last release is noted before an operator can look for that note.
        self.complete_save();
        self.data_dir.mark_complete()
    }

    fn collect_ready(&mut self, queues: &mut Vec<(LaneId, AttachQueue)>) -> Result<(), StartError> {
        while queues.len() < self.lanes.len() {
            let event = self.events.recv().expect("a lane sends an event before its thread ends");
            match event {
                LaneEvent::Ready(lane, queue) => queues.push((lane, queue)),
                LaneEvent::PeersChanged => self.write_peers(),
                LaneEvent::BackupsChanged(rows) => self.write_backups(rows),
                LaneEvent::RejectedAsOlder => self.data_dir.freeze_incarnation(),
                LaneEvent::DoubtsRecorded => self.data_dir.original.note_recorded(),
                LaneEvent::StartFailed(error) => return Err(*error),
                LaneEvent::Stopped(lane, result) => {
                    let why = match result {
                        Err(NodeError::Disk { error, .. }) => error.to_string(),
                        Ok(()) | Err(NodeError::Panicked { .. }) => "its thread has ended".to_owned(),
                    };
                    return Err(StartError::Lane { lane, action: "start", error: io::Error::other(why) });
                }
            }
        }
        Ok(())
    }

    /// Continues on its own thread, which ends with the last lane.
    pub(super) fn spawn(mut self) -> io::Result<JoinHandle<Result<(), NodeError>>> {
        // An earlier fork has delayed no commit of this node.
        fork::take_longest_ms();
        crate::os::thread::spawn("supervisor", move || self.run())
    }

    /// Handles events until all lanes have ended. Returns the first failure.
    fn run(&mut self) -> Result<(), NodeError> {
        let mut result = Ok(());
        let mut raise_after = RAISE_AFTER_MIN;
        let mut raise_at = Instant::now() + raise_after;
        loop {
            let has_holds = self.data_dir.peers.founding.level().cluster == ClusterLevel::Last;
            let period = if has_holds { HOLD_PERIOD } else { PRESENCE_PERIOD };
            let event = match self.events.recv_timeout(raise_at.saturating_duration_since(Instant::now()).min(period)) {
                Ok(event) => event,
                Err(RecvTimeoutError::Timeout) => {
                    self.data_dir.check_presence();
                    self.data_dir.reread_holds();
                    report_long_fork();
                    if Instant::now() >= raise_at {
                        self.raise_incarnation();
                        self.data_dir.original.renew();
                        raise_after = (2 * raise_after).min(RAISE_AFTER_MAX);
                        raise_at = Instant::now() + raise_after;
                        self.complete_save();
                    }
                    continue;
                }
                // The channel closes when the last lane's thread has ended, by a panic or otherwise.
                Err(RecvTimeoutError::Disconnected) => break,
            };
            match event {
                LaneEvent::PeersChanged => self.write_peers(),
                LaneEvent::BackupsChanged(rows) => self.write_backups(rows),
                LaneEvent::RejectedAsOlder => self.data_dir.freeze_incarnation(),
                LaneEvent::DoubtsRecorded => self.data_dir.original.note_recorded(),
                // The node did not start, and is stopping.
                LaneEvent::Ready(_, queue) => queue.waker().wake(),
                LaneEvent::StartFailed(_) | LaneEvent::Stopped(_, Ok(())) => {}
                LaneEvent::Stopped(_, Err(error)) => {
                    self.stopper.stop();
                    log(Level::Error, format_args!("{error}"));
                    result = result.and(Err(error));
                }
            }
        }
        if !self.lanes.is_empty() {
            self.data_dir.original.renew();
        }
        for thread in self.lanes.drain(..) {
            // The lane has reported a panic already.
            let _ = thread.join();
        }
        result
    }

    fn raise_incarnation(&self) {
        if let Err(error) = self.data_dir.raise_incarnation() {
            log(
                Level::Warning,
                format_args!("{error}; peers cannot recognise copies of the directory made from now on"),
            );
        }
    }

    /// Saves the founding, the level, the holds and the backups if their files lack a change after a failed save.
    fn complete_save(&mut self) {
        if let Some(rows) = self.unsaved_backups.take() {
            self.write_backups(rows);
        }
        if self.data_dir.peers.founding.has_unsaved_change() {
            self.write_peers();
        }
    }

    fn write_backups(&mut self, rows: Vec<u8>) {
        let failure = super::store::backups::write(&self.roster.config().data_dir, &rows).err();
        self.unsaved_backups = failure.map(|error| {
            log(Level::Warning, format_args!("cannot save the list of continuous backups, and tries again: {error}"));
            rows
        });
    }

    fn write_peers(&self) {
        if let Err(error) = self.data_dir.write_peers() {
            let failed = format_args!(
                "cannot save the data directories of the peers: {error}; this node forgets them when it stops"
            );
            log(Level::Warning, failed);
        }
    }
}

fn report_long_fork() {
    let fork_ms = fork::take_longest_ms();
    if fork_ms >= LONG_FORK_MS {
        let advice = "run the node in a process of its own, and attach the engine through engine.socket";
        log(
            Level::Warning,
            format_args!("a fork of this process took {fork_ms} ms, and may have stalled the lanes; {advice}"),
        );
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.stopper.stop();
        // Does nothing if all lanes have ended.
        let _ = self.run();
        // The process may exit next.
        flush_log();
    }
}
