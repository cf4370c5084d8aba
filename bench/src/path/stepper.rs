//! Runs the turns of a rack in the order in which a commit passes them, and times each leg.

use std::rc::Rc;
use std::time::Duration;

use plimsoll::client::ring::{Attachment, EngineStream, RingSizes, StreamEvent};
use plimsoll::limits::RING_BYTES_MIN;
use plimsoll::local::program::{CommandError, Interrupt};
use plimsoll::types::{Acks, Index, ShardId, Stamp, Time, Timestamp};
use plimsoll::wire::client::{Outcome, StreamRequest};

use super::rack::{self, NODES, RackNode, RackOptions, SHARD};
use super::stamps::{Output, Stamps};
use super::takeover::{DOZE, RackTakeover, TAKEOVER_LEGS, WaitMode};

const LEADER: usize = 0;

/// The follower that gets each append first. Its acknowledgement completes the majority.
const FOLLOWER: usize = 1;

/// The longest wait for an election, an output or a write.
const PATIENCE: Duration = Duration::from_secs(60);

/// Rounds without work after which the rack is at rest. A result of a timer counts as no work, but its answer does.
const IDLE_ROUNDS: u32 = 2;

/// The names of the legs, in the order of [`Commit::legs`].
pub(super) const LEGS: [&str; 7] = ["engine", "append", "write", "disk", "ack", "reply", "wait"];

/// The times of one commit.
pub(super) struct Commit {
    pub(super) legs: [Duration; LEGS.len()],
    /// The further legs of a rack with a takeover.
    pub(super) takeover_legs: Option<[Duration; TAKEOVER_LEGS.len()]>,
    /// A turn of the leader without work.
    pub(super) idle_turn: Duration,
    /// Frames between all nodes.
    pub(super) frames: u64,
}

pub(super) struct Stepper {
    /// Declared before the nodes, so that it ends before them.
    takeover: Option<RackTakeover>,
    nodes: Vec<RackNode>,
    /// A thread of an engine at each node, unless there is a takeover.
    engines: Vec<EngineStream>,
    _idle_rings: Vec<Attachment>,
    stamps: Rc<Stamps>,
    options: RackOptions,
    interrupt: Interrupt,
    last_stamp: Stamp,
    /// The longest time in this commit for which the leader or the follower worked beside the path.
    longest_aside: Duration,
}

impl Stepper {
    /// Builds a rack, and runs it until the leader accepts records.
    pub(super) fn start(options: &RackOptions, interrupt: &Interrupt) -> Result<Stepper, CommandError> {
        let stamps = Rc::new(if options.takeover.is_some() { Stamps::monotonic() } else { Stamps::new() });
        let nodes = rack::build(options, &stamps)?;
        let with_rings = if options.takeover.is_some() { &[] } else { &nodes[..] };
        let engines = with_rings.iter().map(|node| node.attach(1, RingSizes::default()).map(EngineStream::new));
        let smallest = RingSizes { submit_bytes: RING_BYTES_MIN, completion_bytes: RING_BYTES_MIN };
        let idle_rings = (0..u64::from(options.idle_rings)).map(|ring| nodes[LEADER].attach(2 + ring, smallest));
        let mut stepper = Stepper {
            takeover: None,
            engines: engines.collect::<Result<_, _>>()?,
            _idle_rings: idle_rings.collect::<Result<_, _>>()?,
            nodes,
            stamps,
            options: options.clone(),
            interrupt: interrupt.clone(),
            last_stamp: Stamp::ZERO,
            longest_aside: Duration::ZERO,
        };
        stepper.run_until("an election", Stepper::has_replicated)?;
        match options.takeover {
            Some(mode) => stepper.start_takeover(mode)?,
            None => stepper.open_stream()?,
        }
        Ok(stepper)
    }

    fn open_stream(&mut self) -> Result<(), CommandError> {
        if self.options.streams {
            let registry = self.engines[LEADER].attachment();
            registry.stream_request(StreamRequest::Register(SHARD)).map_err(CommandError::new)?;
        }
        self.run_until("an open stream", |it| it.engines[LEADER].may_submit() && it.has_replicated())?;
        if self.options.idle_shards > 0 {
            self.run_for("idle shards", self.options.election_timeout() * 3 / 2)?;
        }
        self.last_stamp = self.engines[LEADER].watermark();
        Ok(())
    }

    fn start_takeover(&mut self, mode: WaitMode) -> Result<(), CommandError> {
        self.takeover = Some(RackTakeover::start(self.nodes[LEADER].takeover_options(NODES[LEADER]), mode)?);
        self.run_until("a leading engine", |it| it.takeover().leading().is_some() && it.has_replicated())?;
        let epoch = self.takeover().leading().ok_or_else(|| CommandError("the engine has lost the lead".to_owned()))?;
        self.last_stamp = Stamp::epoch_start(epoch);
        Ok(())
    }

    fn takeover(&self) -> &RackTakeover {
        self.takeover.as_ref().expect("the rack has a takeover")
    }

    /// Whether every node has all entries of every shard on its disk, and knows that they are committed.
    fn has_replicated(&self) -> bool {
        (0..self.options.shards()).map(ShardId).all(|shard| {
            let last = self.nodes[LEADER].status(shard).last.index;
            let mut statuses = self.nodes.iter().map(|node| node.status(shard));
            last > Index::ZERO && statuses.all(|status| status.commit == last && status.durable == last)
        })
    }

    fn run_until(&mut self, what: &str, is_done: impl Fn(&Stepper) -> bool) -> Result<(), CommandError> {
        let begun = self.stamps.now();
        while !is_done(self) {
            self.pause(begun, what)?;
            self.settle()?;
        }
        Ok(())
    }

    fn run_for(&mut self, what: &str, time: Duration) -> Result<(), CommandError> {
        let until = self.stamps.now().plus(time);
        self.run_until(what, |it| it.stamps.now() >= until)
    }

    /// Offers the core to the threads that complete writes. Fails if the wait has been too long.
    fn pause(&self, begun: Time, what: &str) -> Result<(), CommandError> {
        self.interrupt.check()?;
        self.takeover.iter().try_for_each(RackTakeover::check)?;
        if self.stamps.now().since(begun) > PATIENCE {
            return Err(CommandError(format!("waited {PATIENCE:?} for {what} in vain; see the messages above")));
        }
        std::thread::yield_now();
        Ok(())
    }

    /// Commits one record, and then lets the rack come to rest.
    pub(super) fn commit(&mut self, record: &[u8]) -> Result<Commit, CommandError> {
        if self.takeover.is_some() {
            self.run_for("the apply thread's sleep", DOZE)?;
        }
        let frames_before = self.stamps.frames();
        self.longest_aside = Duration::ZERO;
        let idle_turn = self.turn_aside(LEADER)?.1;

        let submit = self.submit(record)?;
        let (append, _) = self.leg(LEADER, Output::Frame)?;
        // The leader's write starts first, and on a rack it has a disk of its own.
        self.await_disk(LEADER)?;
        let (write, written_at) = self.leg(FOLLOWER, Output::Write)?;
        let (ack, confirmed_at) = self.acknowledge()?;
        let disk = if self.options.directory.is_some() { confirmed_at.since(written_at) } else { Duration::ZERO };
        let (reply, poll, takeover_legs) = if self.takeover.is_some() {
            let (reply, legs) = self.reply_to_takeover()?;
            (reply, Duration::ZERO, Some(legs))
        } else {
            let (reply, poll) = self.reply()?;
            (reply, poll, None)
        };

        self.settle()?;
        for node in 0..NODES.len() {
            self.await_disk(node)?;
        }
        self.settle()?;
        let engine = submit + poll;
        let in_takeover: Duration = takeover_legs.iter().flatten().sum();
        let wait = self.longest_aside.saturating_sub(engine + append + write + disk + ack + reply + in_takeover);
        let frames = self.stamps.frames() - frames_before;
        Ok(Commit { legs: [engine, append, write, disk, ack, reply, wait], takeover_legs, idle_turn, frames })
    }

    fn submit(&mut self, record: &[u8]) -> Result<Duration, CommandError> {
        if let Some(takeover) = &self.takeover {
            let begun = self.stamps.now();
            self.last_stamp = takeover.submit(self.last_stamp.epoch, record)?;
            return Ok(self.stamps.now().since(begun));
        }
        self.last_stamp.timestamp = Timestamp(self.last_stamp.timestamp.0 + 1);
        let Stamp { epoch, timestamp } = self.last_stamp;
        let ring = self.engines[LEADER].attachment();
        let begun = self.stamps.now();
        ring.submit(record, timestamp, epoch, Acks::Quorum).map_err(CommandError::new)?;
        Ok(self.stamps.now().since(begun))
    }

    /// Runs turns of a node until this output leaves. Returns how long that took, and when it was.
    fn leg(&mut self, node: usize, output: Output) -> Result<(Duration, Time), CommandError> {
        self.stamps.expect(output);
        let begun = self.stamps.now();
        loop {
            let had_work = self.nodes[node].turn()?;
            if let Some(at) = self.stamps.stamped_at() {
                self.note_aside(node, at);
                return Ok((at.since(begun), at));
            }
            if !had_work {
                self.pause(begun, "a frame, a write or a reply")?;
            }
        }
    }

    /// Runs the follower until it has acknowledged the record. Returns how long that took in the turn that found the
    /// write complete, and when that turn began.
    fn acknowledge(&mut self) -> Result<(Duration, Time), CommandError> {
        let first_begun = self.stamps.now();
        loop {
            self.stamps.expect(Output::Frame);
            let begun = self.stamps.now();
            self.nodes[FOLLOWER].turn()?;
            // An earlier frame answers a heartbeat.
            if let Some(at) = self.stamps.stamped_at().filter(|_| self.nodes[FOLLOWER].is_durable()) {
                self.note_aside(FOLLOWER, at);
                return Ok((at.since(begun), begun));
            }
            self.pause(first_begun, "an acknowledgement")?;
        }
    }

    /// Runs the leader until the engine has the outcome, and with streams the watermark. Returns the time of the leader
    /// and the time of the engine.
    fn reply(&mut self) -> Result<(Duration, Duration), CommandError> {
        let mut of_leader = Duration::ZERO;
        let mut of_engine = Duration::ZERO;
        let mut outcome = None;
        loop {
            of_leader += self.leg(LEADER, Output::Reply)?.0;
            let engine = &mut self.engines[LEADER];
            let begun = self.stamps.now();
            engine.poll(|event| {
                if let StreamEvent::Completed { outcome: found, .. } = event {
                    outcome = Some(found);
                }
            });
            of_engine += self.stamps.now().since(begun);
            let is_safe = !self.options.streams || engine.watermark() >= self.last_stamp;
            match outcome {
                Some(Outcome::Committed { .. }) if is_safe => return Ok((of_leader, of_engine)),
                Some(Outcome::Committed { .. }) | None => {}
                Some(other) => return Err(CommandError(format!("a submit failed: {other:?}"))),
            }
        }
    }

    /// Runs the leader until the engine flushes the record, and then waits for its fate. Returns the time of the leader
    /// and the takeover's legs.
    fn reply_to_takeover(&mut self) -> Result<(Duration, [Duration; TAKEOVER_LEGS.len()]), CommandError> {
        self.stamps.follow(self.last_stamp, self.nodes[LEADER].status(SHARD).last.index);
        let (reply, replied_at) = self.leg(LEADER, Output::SafeReply)?;
        while !self.takeover().is_flushing() {
            if !self.turn_aside(LEADER)?.0 {
                self.pause(replied_at, "the engine's flush")?;
            }
        }
        Ok((reply, self.takeover().await_safe(self.last_stamp, replied_at, PATIENCE)?))
    }

    fn await_disk(&mut self, node: usize) -> Result<(), CommandError> {
        let begun = self.stamps.now();
        while !self.nodes[node].is_durable() {
            if !self.turn_aside(node)?.0 {
                self.pause(begun, "a write")?;
            }
        }
        Ok(())
    }

    /// Runs all nodes and engines until none has work.
    fn settle(&mut self) -> Result<(), CommandError> {
        let mut idle_rounds = 0;
        while idle_rounds < IDLE_ROUNDS {
            idle_rounds += 1;
            for node in (0..NODES.len()).rev() {
                if let Some(engine) = self.engines.get_mut(node) {
                    engine.poll(|_| {});
                }
                if self.turn_aside(node)?.0 {
                    idle_rounds = 0;
                }
            }
        }
        Ok(())
    }

    /// Runs a turn beside the path. Returns whether it had work, and its time.
    fn turn_aside(&mut self, node: usize) -> Result<(bool, Duration), CommandError> {
        let begun = self.stamps.now();
        let has_work = self.nodes[node].turn()?;
        Ok((has_work, self.note_aside(node, begun)))
    }

    /// Notes that a node has worked beside the path since this time. Returns for how long.
    fn note_aside(&mut self, node: usize, since: Time) -> Duration {
        let took = self.stamps.now().since(since);
        if node == LEADER || node == FOLLOWER {
            self.longest_aside = self.longest_aside.max(took);
        }
        took
    }
}
