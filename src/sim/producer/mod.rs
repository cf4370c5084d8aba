//! The production client's state machine with a load of its own. `connections` is its shell, and `checker` holds the
//! promises of the client.
//!
//! The load comes in bursts, with mixed acks and equal payloads. Sometimes it pauses for long enough that a short log
//! wraps around. Its last bursts come when no other client writes, so that no further entry ends a lookup.

mod checker;
mod connections;
#[cfg(test)]
mod tests;

use std::time::Duration;

use self::checker::ProducerChecker;
use self::connections::{ConnectionEvent, ProducerConnections};
use super::clients::KEYS;
use super::environment::{ClientInput, Environment, SimEvent};
use super::net::node_id;
use super::oracle::{Oracle, SubmitRecord};
use super::plan::Fault;
use crate::client::submit::Submit;
use crate::client::submitter::{Submitter, SubmitterOptions};
use crate::limits::{ENTRY_PAYLOAD_BYTES_MAX, RECORD_BYTES_MAX};
use crate::log::record;
use crate::types::random::Random;
use crate::types::{Acks, Epoch, ShardId, Time};
use crate::wire::client::{Reply, decode_replies};

/// The share of runs with this client, in parts per million.
const RUNS_PPM: u32 = 500_000;

/// The client's deadline in election timeouts.
const DEADLINE_TIMEOUTS: u64 = 30;

const OUTSTANDING_MAX: usize = 16;
const SHORT_RECORD_BYTES: usize = 24;

/// Number of bursts after the other clients have stopped.
const LAST_BURSTS: u32 = 3;

/// The share of bursts that a long pause follows, in parts per million.
const PAUSE_PPM: u32 = 30_000;

/// The share of submits that meet a fault after a long pause and in the last bursts, in parts per million.
const RAISED_FAULT_PPM: u32 = 400_000;

pub(super) struct SimProducer {
    /// The client's number in events and in the oracle.
    pub(super) client: usize,
    pub(super) checker: ProducerChecker,
    /// Whether the other clients have stopped.
    pub(super) quiet: bool,
    submitter: Submitter,
    connections: ProducerConnections,
    /// Whether the nodes support watches.
    watches: bool,
    weak_acks_ppm: u32,
    /// The share of submits that meet a fault, in parts per million.
    fault_ppm: u32,
    last_bursts: u32,
    /// Whether a long pause has preceded the last burst, and whether one follows it.
    has_paused: bool,
    pauses: bool,
    /// Time of the next burst; [`u64::MAX`] if none follows.
    burst_ns: u64,
    /// Time of the next timer. Other timers are outdated.
    timer_ns: u64,
    /// Whether each shard had submits in doubt when that was last checked.
    is_looking_up: Vec<bool>,
}

impl SimProducer {
    /// Creates the client, with the number after those of all other clients. In some runs it submits nothing.
    pub(super) fn new(env: &mut Environment) -> SimProducer {
        let plan = env.plan.clone();
        let random = &mut Random::new(plan.seed ^ 0x7072_6f64);
        let client = env.oracle.submits.len();
        env.oracle.submits.push(Vec::new());
        let election = Duration::from_nanos(plan.election_ns);
        let options = SubmitterOptions {
            deadline: DEADLINE_TIMEOUTS as u32 * election,
            connect_timeout: 2 * election,
            outstanding_max: OUTSTANDING_MAX,
            outstanding_bytes_max: OUTSTANDING_MAX * RECORD_BYTES_MAX,
            strict_order: random.chance(250_000),
            retry_pause: election / 2,
            refresh_after: election / 2,
        };
        let mut submitter = Submitter::new(options, client as u64 + 1);
        for node in 0..plan.nodes {
            submitter.add_slot(node, node_id(node));
        }
        submitter.set_shards(plan.shards);
        let runs = plan.graph.is_none() && plan.stores.is_none() && random.chance(RUNS_PPM);
        let burst_ns = if runs { random.below(plan.election_ns) } else { u64::MAX };
        if runs {
            env.schedule(burst_ns, SimEvent::Client { client });
        }
        SimProducer {
            client,
            checker: ProducerChecker::new(&plan, client, &options),
            quiet: false,
            submitter,
            connections: ProducerConnections::new(client, plan.nodes),
            weak_acks_ppm: *random.pick(&[0, 300_000, 600_000]),
            fault_ppm: if plan.has(Fault::Disconnect) { random.between(10_000, 100_000) as u32 } else { 0 },
            watches: plan.has_failover_drill || random.chance(700_000),
            last_bursts: LAST_BURSTS,
            has_paused: false,
            pauses: false,
            burst_ns,
            timer_ns: burst_ns,
            is_looking_up: vec![false; plan.shards as usize],
        }
    }

    pub(super) fn on_timer(&mut self, env: &mut Environment) {
        if env.now_ns != self.timer_ns {
            return;
        }
        self.timer_ns = u64::MAX;
        while let Some(event) = self.connections.next_event(env) {
            match event {
                ConnectionEvent::Welcome { node } => {
                    self.submitter.on_connected(node, true);
                    if self.watches {
                        self.submitter.enable_watches(node);
                    }
                }
                ConnectionEvent::Reset { node } => self.close(env, node),
            }
        }
        if env.now_ns >= self.burst_ns {
            self.submit_burst(env);
        }
        self.step(env);
    }

    pub(super) fn on_input(&mut self, env: &mut Environment, input: ClientInput) {
        let (ClientInput::Frame(connection, _) | ClientInput::Closed(connection)) = input;
        let Some(node) = self.connections.audible_node(connection) else { return };
        match input {
            ClientInput::Frame(_, bytes) => self.on_frame(env, node, &bytes),
            ClientInput::Closed(_) => self.close(env, node),
        }
        self.step(env);
    }

    /// Submits a record to shard 0 outside of the bursts.
    pub(super) fn submit_now(&mut self, env: &mut Environment) {
        if self.submitter.outstanding() < OUTSTANDING_MAX {
            self.submit(env, ShardId(0));
        }
        self.step(env);
    }

    /// Whether each submit has its outcome.
    pub(super) fn is_idle(&self) -> bool {
        self.submitter.outstanding() == 0
    }

    /// Checks that the client has nothing more to submit, and that each submit has its outcome.
    pub(super) fn is_settled(&self) -> Result<(), String> {
        match self.submitter.outstanding() {
            0 if self.burst_ns == u64::MAX => Ok(()),
            count => Err(format!("the production client does not finish: {count} submits have no outcome")),
        }
    }

    /// Checks the promises that need the whole log.
    pub(super) fn check(&self, oracle: &mut Oracle) {
        if let Err(why) = self.checker.check_order(oracle) {
            oracle.fail(why);
        }
    }

    fn on_frame(&mut self, env: &mut Environment, node: usize, frame: &[u8]) {
        let now = Time(env.now_ns);
        let replies = match decode_replies(frame) {
            Ok(replies) => replies,
            Err(malformed) => return env.oracle.fail(format!("a client received a malformed frame: {malformed}")),
        };
        self.submitter.on_received(node, now);
        for reply in replies {
            if reply == Reply::GoAway {
                self.submitter.on_go_away(node, now);
                return self.close(env, node);
            }
            self.submitter.on_reply(node, &reply, now);
        }
    }

    fn close(&mut self, env: &mut Environment, node: usize) {
        let sent_frames = self.connections.close(env, node);
        self.submitter.on_closed(node, sent_frames, Time(env.now_ns));
    }

    /// Runs the steps of a shell that follow an event, and sets the next timer.
    fn step(&mut self, env: &mut Environment) {
        let now = Time(env.now_ns);
        while let Some(overdue) = self.submitter.expire(&self.connections, now) {
            self.close(env, overdue.slot);
        }
        while let Some(completion) = self.submitter.completions.pop_front() {
            self.checker.on_completion(env, &completion, self.connections.disturbed_until_ns);
        }
        self.count_lookups(env);
        self.submitter.send(&mut self.connections, now);
        while let Some(node) = self.submitter.next_dial() {
            self.connections.open(env, node);
        }
        for (node, serial) in self.connections.pushed.drain(..) {
            self.checker.on_sent(env, node, serial);
        }
        let fault_ppm = match (self.quiet || self.has_paused && !env.calm, env.calm) {
            (true, _) if self.fault_ppm > 0 => RAISED_FAULT_PPM,
            (_, true) => 0,
            (_, false) => self.fault_ppm,
        };
        self.connections.write(env, fault_ppm);
        let due_ns = self.submitter.next_wake(now).0.min(self.connections.next_due_ns()).min(self.burst_ns);
        if due_ns < self.timer_ns {
            self.timer_ns = due_ns.max(env.now_ns);
            env.schedule(self.timer_ns, SimEvent::Client { client: self.client });
        }
    }

    fn count_lookups(&mut self, env: &mut Environment) {
        for (shard, was) in (0..).map(ShardId).zip(&mut self.is_looking_up) {
            let is = self.submitter.is_looking_up(shard);
            env.oracle.counts.lookups += u64::from(is && !*was);
            *was = is;
        }
    }

    fn submit_burst(&mut self, env: &mut Environment) {
        let is_busy = env.random.chance(env.plan.load.busy_shard_ppm);
        let shard = ShardId(if is_busy { 0 } else { env.random.below(u64::from(env.plan.shards)) as u32 });
        for _ in 0..env.random.skewed(1, 6) {
            if self.submitter.outstanding() < OUTSTANDING_MAX {
                self.submit(env, shard);
            }
        }
        self.last_bursts -= u32::from(self.quiet);
        self.has_paused = self.pauses;
        self.pauses = !env.calm && env.random.chance(PAUSE_PPM);
        let timeouts = if self.pauses { 80 } else { 3 };
        let pause_ns = env.random.skewed(1, timeouts * env.plan.election_ns);
        self.burst_ns = if self.last_bursts > 0 { env.now_ns + pause_ns } else { u64::MAX };
    }

    fn submit(&mut self, env: &mut Environment, shard: ShardId) {
        let is_large = env.random.chance(env.plan.load.large_ppm);
        let payload = vec![b'x'; SHORT_RECORD_BYTES + if is_large { ENTRY_PAYLOAD_BYTES_MAX } else { 0 }];
        let is_weak = env.random.chance(self.weak_acks_ppm);
        let acks = if is_weak { *env.random.pick(&[Acks::None, Acks::Leader]) } else { Acks::Quorum };
        let key = env.random.below(KEYS);
        let submits = &mut env.oracle.submits[self.client];
        let (session, serial) = (self.client as u64 + 1, submits.len() as u64);
        let submit = Submit { acks, session, serial, epoch: Epoch(key as u32), ..Submit::new(shard, &payload) };
        let request = self.submitter.submit(submit, Time(env.now_ns)).expect("the client has room for a valid record");
        assert_eq!(request.0, serial + 1, "the checker takes the serial from the request");
        let last_crc = record::payload_crc(&payload[..SHORT_RECORD_BYTES]);
        let call_ns = env.now_ns;
        submits.push(SubmitRecord { shard, key, last_crc, call_ns, return_ns: None, reported: None, committed: None });
        self.checker.on_submit(acks);
    }
}
