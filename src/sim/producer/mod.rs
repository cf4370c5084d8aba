//! The production client's state machine with a load of its own. `shell` gives it `connections`, and `checker` holds
//! the promises of the client.
//!
//! The load comes in bursts, with mixed acks and equal payloads. Sometimes it pauses for long enough that a short log
//! wraps around. Its last bursts come when no other client writes, so that no further entry ends a lookup.

mod checker;
mod connections;
pub(super) mod shell;
#[cfg(test)]
mod tests;

use self::checker::ProducerChecker;
use self::shell::{OUTSTANDING_MAX, SubmitterShell};
use super::clients::KEYS;
use super::environment::{ClientInput, Environment, SimEvent};
use super::oracle::{Oracle, SubmitRecord};
use super::plan::Fault;
use crate::client::submit::Submit;
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::log::record;
use crate::types::random::Random;
use crate::types::{Acks, Epoch, ShardId, Time, Timestamp};

/// The share of runs with this client, in parts per million.
const RUNS_PPM: u32 = 500_000;

const SHORT_RECORD_BYTES: usize = 24;
const LONGER_RECORD_BYTES: usize = 2000;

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
    shell: SubmitterShell,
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
        let strict_order = random.chance(250_000);
        let runs = plan.graph.is_none() && plan.stores.is_none() && !plan.is_rack && random.chance(RUNS_PPM);
        let burst_ns = if runs { random.below(plan.election_ns) } else { u64::MAX };
        if runs {
            env.schedule(burst_ns, SimEvent::Client { client });
        }
        let weak_acks_ppm = *random.pick(&[0, 300_000, 600_000]);
        let fault_ppm = if plan.has(Fault::Disconnect) { random.between(10_000, 100_000) as u32 } else { 0 };
        let shell = SubmitterShell::new(&plan, client, strict_order, plan.has_failover_drill || random.chance(700_000));
        SimProducer {
            client,
            checker: ProducerChecker::new(&plan, client, &shell.submitter.options),
            quiet: false,
            shell,
            weak_acks_ppm,
            fault_ppm,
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
        self.shell.deliver(env);
        if env.now_ns >= self.burst_ns {
            self.submit_burst(env);
        }
        self.step(env);
    }

    pub(super) fn on_input(&mut self, env: &mut Environment, input: ClientInput) {
        if self.shell.on_input(env, input) {
            self.step(env);
        }
    }

    /// Submits a record to shard 0 outside of the bursts.
    pub(super) fn submit_now(&mut self, env: &mut Environment) {
        if self.shell.submitter.outstanding() < OUTSTANDING_MAX {
            self.submit(env, ShardId(0));
        }
        self.step(env);
    }

    /// Like [`SimProducer::submit_now`], with a record of this length.
    pub(super) fn submit_bytes_now(&mut self, env: &mut Environment, len_bytes: usize) {
        if self.shell.submitter.outstanding() < OUTSTANDING_MAX {
            self.submit_bytes(env, ShardId(0), len_bytes);
        }
        self.step(env);
    }

    /// Whether each submit has its outcome.
    pub(super) fn is_idle(&self) -> bool {
        self.shell.submitter.outstanding() == 0
    }

    /// Checks that the client has nothing more to submit, and that each submit has its outcome.
    pub(super) fn is_settled(&self) -> Result<(), String> {
        match self.shell.submitter.outstanding() {
            0 if self.burst_ns == u64::MAX => Ok(()),
            count => Err(format!("the production client does not finish: {count} submits have no outcome")),
        }
    }

    /// Checks the promises that need the whole log.
    pub(super) fn check(&self, oracle: &mut Oracle) {
        if let Err(why) = self.checker.check_order(oracle).and_then(|()| self.checker.check_gaps(oracle)) {
            oracle.fail(why);
        }
    }

    /// Runs the steps of a shell that follow an event, and sets the next timer.
    fn step(&mut self, env: &mut Environment) {
        self.shell.expire(env);
        while let Some(completion) = self.shell.submitter.completions.pop_front() {
            self.checker.on_completion(env, &completion, self.shell.connections.disturbed_until_ns);
        }
        self.count_lookups(env);
        self.shell.send(env);
        for (node, serial) in self.shell.connections.pushed.drain(..) {
            self.checker.on_sent(env, node, serial);
        }
        let fault_ppm = match (self.quiet || self.has_paused && !env.calm, env.calm) {
            (true, _) if self.fault_ppm > 0 => RAISED_FAULT_PPM,
            (_, true) => 0,
            (_, false) => self.fault_ppm,
        };
        let due_ns = self.shell.write(env, fault_ppm).min(self.burst_ns);
        if due_ns < self.timer_ns {
            self.timer_ns = due_ns.max(env.now_ns);
            env.schedule(self.timer_ns, SimEvent::Client { client: self.client });
        }
    }

    fn count_lookups(&mut self, env: &mut Environment) {
        for (shard, was) in (0..).map(ShardId).zip(&mut self.is_looking_up) {
            let is = self.shell.submitter.is_looking_up(shard);
            env.oracle.counts.lookups += u64::from(is && !*was);
            *was = is;
        }
    }

    fn submit_burst(&mut self, env: &mut Environment) {
        let is_busy = env.random.chance(env.plan.load.busy_shard_ppm);
        let shard = ShardId(if is_busy { 0 } else { env.random.below(u64::from(env.plan.plain_shards())) as u32 });
        for _ in 0..env.random.skewed(1, 6) {
            if self.shell.submitter.outstanding() < OUTSTANDING_MAX {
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
        // A leader that is short of room rejects a longer record, and may accept the next record.
        let is_longer = self.checker.strict_order && env.oracle.submits[self.client].len().is_multiple_of(3);
        let short_bytes = if is_longer { LONGER_RECORD_BYTES } else { SHORT_RECORD_BYTES };
        self.submit_bytes(env, shard, short_bytes + if is_large { ENTRY_PAYLOAD_BYTES_MAX } else { 0 });
    }

    fn submit_bytes(&mut self, env: &mut Environment, shard: ShardId, len_bytes: usize) {
        let payload = vec![b'x'; len_bytes];
        let is_weak = env.random.chance(self.weak_acks_ppm);
        let acks = if is_weak { *env.random.pick(&[Acks::None, Acks::Leader]) } else { Acks::Quorum };
        let key = env.random.below(KEYS);
        let submits = &mut env.oracle.submits[self.client];
        let (session, serial) = (self.client as u64 + 1, submits.len() as u64);
        let mut submit = Submit { acks, session, serial, epoch: Epoch(key as u32), ..Submit::new(shard, &payload) };
        if self.checker.is_invalid(serial) {
            submit = Submit { epoch: Epoch(u32::MAX), timestamp: Timestamp(1), ..submit };
        }
        let request =
            self.shell.submitter.submit(submit, Time(env.now_ns)).expect("the client has room for a valid record");
        assert_eq!(request.0, serial + 1, "the checker takes the serial from the request");
        let last_crc = record::payload_crc(payload.chunks(ENTRY_PAYLOAD_BYTES_MAX).next_back().unwrap_or_default());
        let call_ns = env.now_ns;
        submits.push(SubmitRecord { shard, key, last_crc, call_ns, return_ns: None, reported: None, committed: None });
        self.checker.on_submit(acks, len_bytes);
    }
}
