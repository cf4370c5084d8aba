//! Production writers that compete for the last shard, beside a plain client that tries to get in.
//!
//! A writer's process crashes with records in flight, whose packets still arrive. Another process opens the shard at
//! any time, also beside a live writer. After the faults, one last writer must open and commit.

mod checker;
#[cfg(test)]
mod tests;

use self::checker::WriterChecker;
use super::environment::{Environment, SimEvent};
use super::oracle::Oracle;
use super::plan::{Bounds, Fault, Plan};
use super::producer::shell::{OUTSTANDING_MAX, SubmitterShell};
use crate::client::submit::Submit;
use crate::client::submitter::writer::{WriterError, WriterQueue};
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::types::random::{Random, mix};
use crate::types::{Epoch, ShardId, Time};

/// The share of the runs without an engine, stores or a drill that have writers, in parts per million.
const RUNS_PPM: u32 = 350_000;

/// Number of hosts. The last one runs the plain client.
const HOSTS: usize = 4;

/// Records that the last writer appends.
const LAST_RECORDS: u64 = 3;

/// The writers of a run.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct WritersPlan {
    /// The longest life of a process, in election timeouts. It then stays away for up to twice as long.
    pub life_timeouts: u64,
    /// The longest pause between two bursts of records, in election timeouts.
    pub pause_timeouts: u64,
    /// The maximum length of a record, except for those in parts.
    pub record_bytes: u64,
    /// The share of submits that meet a fault of their connection, in parts per million.
    pub fault_ppm: u32,
}

impl Plan {
    /// Gives some runs a further shard for writers.
    pub(super) fn draw_writers(&mut self, bounds: &Bounds) {
        let random = &mut Random::new(self.seed ^ 0x7772_6974);
        let has_drill = self.has_failover_drill || self.has_link_drill || self.bandwidth.is_some_and(|it| it.has_drill);
        let is_bounded = bounds.graph.is_some() || bounds.disabled_faults == u32::MAX;
        if self.engine || self.stores.is_some() && !self.mixes() || has_drill || is_bounded || !random.chance(RUNS_PPM)
        {
            return;
        }
        self.shards += 1;
        self.writers = Some(WritersPlan {
            life_timeouts: *random.pick(&[5, 20, 60]),
            pause_timeouts: *random.pick(&[1, 3, 40]),
            record_bytes: *random.pick(&[100, 100, self.load.bytes_max.max(100)]),
            fault_ppm: if self.has(Fault::Disconnect) { random.between(10_000, 100_000) as u32 } else { 0 },
        });
    }

    /// The shard of the writers.
    pub(super) fn writer_shard(&self) -> Option<ShardId> {
        self.writers.map(|_| ShardId(self.plain_shards()))
    }
}

/// A host on which one process runs at a time.
struct WriterHost {
    shell: SubmitterShell,
    queue: Option<WriterQueue>,
    /// The last acknowledged number when the process began to open. `None` once it has opened.
    opening_after: Option<u64>,
    /// The time of the next start or crash, of the next burst, and of the next timer.
    change_ns: u64,
    burst_ns: u64,
    timer_ns: u64,
}

#[derive(Default)]
pub(super) struct SimWriters {
    first_client: usize,
    hosts: Vec<WriterHost>,
    checker: WriterChecker,
    /// Whether only the last writer runs, and the number up to which it appends.
    is_finishing: bool,
    last_number: Option<u64>,
}

impl SimWriters {
    pub(super) fn new(env: &mut Environment) -> SimWriters {
        let plan = env.plan.clone();
        let Some(writers) = plan.writers else { return SimWriters::default() };
        let first_client = env.oracle.submits.len();
        env.oracle.submits.resize(first_client + HOSTS, Vec::new());
        let mut hosts = Vec::new();
        for client in first_client..first_client + HOSTS {
            let shell = SubmitterShell::new(&plan, client, true, env.random.chance(700_000));
            let at_ns = env.random.below(writers.life_timeouts * plan.election_ns);
            env.schedule(at_ns, SimEvent::Client { client });
            hosts.push(WriterHost {
                shell,
                queue: None,
                opening_after: None,
                change_ns: at_ns,
                burst_ns: at_ns,
                timer_ns: at_ns,
            });
        }
        SimWriters { first_client, hosts, ..SimWriters::default() }
    }

    pub(super) fn handles(&self, event: &SimEvent) -> bool {
        let clients = self.first_client..self.first_client + self.hosts.len();
        matches!(event, SimEvent::Client { client } | SimEvent::ToClient { client, .. } if clients.contains(client))
    }

    pub(super) fn on_event(&mut self, env: &mut Environment, event: SimEvent) {
        let (SimEvent::Client { client } | SimEvent::ToClient { client, .. }) = event else { return };
        let place = client - self.first_client;
        let host = &mut self.hosts[place];
        if let SimEvent::ToClient { event, .. } = event {
            host.shell.on_input(env, event);
        } else if env.now_ns == host.timer_ns {
            host.timer_ns = u64::MAX;
            host.shell.deliver(env);
        } else {
            return;
        }
        self.step(env, place);
    }

    /// Kills all processes, and may start the last writer.
    pub(super) fn finish(&mut self, env: &mut Environment, starts_last: bool) {
        self.is_finishing = true;
        for place in 0..self.hosts.len() {
            self.crash(env, place);
            let host = &mut self.hosts[place];
            host.change_ns = if place == 0 && starts_last { env.now_ns } else { u64::MAX };
            self.step(env, place);
        }
    }

    /// Lets the plain client try to get in once more.
    pub(super) fn submit_plain(&mut self, env: &mut Environment) {
        self.hosts[HOSTS - 1].burst_ns = env.now_ns;
        self.step(env, HOSTS - 1);
    }

    /// Checks that the last writer has committed its records.
    pub(super) fn is_settled(&self) -> Result<(), String> {
        match self.hosts.first() {
            Some(host) if host.change_ns < u64::MAX || host.queue.is_some() => {
                Err(format!("the last writer does not finish: {:?}", host.queue.as_ref().map(WriterQueue::next_number)))
            }
            _ => Ok(()),
        }
    }

    /// Checks the numbers in the log.
    pub(super) fn check(&self, plan: &Plan, oracle: &mut Oracle) {
        if let Some(shard) = plan.writer_shard()
            && let Err(why) = self.checker.check_log(plan, oracle, shard)
        {
            oracle.fail(format!("shard {shard}: {why}"));
        }
    }

    fn step(&mut self, env: &mut Environment, place: usize) {
        let (Some(writers), Some(shard)) = (env.plan.writers, env.plan.writer_shard()) else { return };
        let now = Time(env.now_ns);
        self.hosts[place].shell.expire(env);
        if let Err(why) = self.take_outcomes(env, place) {
            env.oracle.fail(format!("shard {shard}: {why}"));
        }
        if env.now_ns >= self.hosts[place].change_ns {
            self.start_or_crash(env, place, (writers, shard));
        }
        if env.now_ns >= self.hosts[place].burst_ns {
            self.submit_burst(env, place, (writers, shard));
        }
        let WriterHost { shell, queue, change_ns, burst_ns, timer_ns, .. } = &mut self.hosts[place];
        if let Some(queue) = queue {
            queue.send(&mut shell.submitter, now);
        }
        shell.send(env);
        let mut due_ns = shell.write(env, if env.calm { 0 } else { writers.fault_ppm }).min(*change_ns).min(*burst_ns);
        if !shell.submitter.completions.is_empty() {
            due_ns = env.now_ns;
        }
        due_ns = due_ns.min(queue.as_ref().map_or(u64::MAX, |queue| queue.next_wake(&shell.submitter).0));
        if due_ns < *timer_ns {
            *timer_ns = due_ns.max(env.now_ns);
            env.schedule(*timer_ns, SimEvent::Client { client: self.first_client + place });
        }
    }

    /// Passes the outcomes of a host to its writer, and checks what the writer reports.
    fn take_outcomes(&mut self, env: &mut Environment, place: usize) -> Result<(), String> {
        let WriterHost { shell, queue, opening_after, burst_ns, .. } = &mut self.hosts[place];
        let Some(queue) = queue else {
            shell.submitter.completions.clear();
            return Ok(());
        };
        while let Some(completion) = shell.submitter.completions.pop_front() {
            let before = (!queue.is_opening()).then(|| queue.committed());
            queue.on_completion(&mut shell.submitter, &completion, Time(env.now_ns));
            if let Some(before) = before {
                self.checker.on_acknowledged(env, queue.generation(), before + 1..=queue.committed());
            } else if let Some(acknowledged) = opening_after.take_if(|_| !queue.is_opening()) {
                self.checker.on_opened(env, queue.generation(), queue.committed(), acknowledged)?;
                *burst_ns = env.now_ns;
            }
        }
        let is_done = match queue.check() {
            Ok(()) => self.last_number.is_some_and(|last| queue.committed() >= last),
            Err(WriterError::Stalled { .. } | WriterError::NotOpened { .. }) => false,
            Err(WriterError::Replaced { .. }) => {
                env.oracle.counts.replaced_writers += 1;
                // The opening of a dead process has arrived late.
                if self.is_finishing {
                    self.hosts[place].change_ns = env.now_ns;
                }
                true
            }
            Err(other) => return Err(format!("a writer fails: {other}")),
        };
        if is_done {
            self.crash(env, place);
        }
        Ok(())
    }

    fn start_or_crash(&mut self, env: &mut Environment, place: usize, (writers, shard): (WritersPlan, ShardId)) {
        let life_ns = writers.life_timeouts * env.plan.election_ns;
        if place == HOSTS - 1 {
            self.hosts[place].change_ns = u64::MAX;
        } else if self.hosts[place].queue.is_some() {
            self.crash(env, place);
            self.hosts[place].change_ns = env.now_ns + env.random.below(2 * life_ns);
        } else {
            let host = &mut self.hosts[place];
            host.queue = Some(WriterQueue::new(&host.shell.submitter, shard).expect("the shard exists"));
            host.opening_after = Some(self.checker.last_acknowledged());
            host.change_ns = if self.is_finishing { u64::MAX } else { env.now_ns + env.random.between(1, life_ns) };
        }
    }

    fn crash(&mut self, env: &mut Environment, place: usize) {
        let host = &mut self.hosts[place];
        let in_doubt = host.queue.take().is_some_and(|queue| !queue.is_opening() && queue.is_busy());
        env.oracle.counts.writer_crashes += u64::from(in_doubt);
        host.shell.restart(env, self.first_client + place);
        host.burst_ns = u64::MAX;
        self.last_number = None;
    }

    fn submit_burst(&mut self, env: &mut Environment, place: usize, (writers, shard): (WritersPlan, ShardId)) {
        let WriterHost { shell, queue, burst_ns, change_ns, .. } = &mut self.hosts[place];
        let pause_ns = env.random.skewed(1, writers.pause_timeouts * env.plan.election_ns);
        *burst_ns = if self.is_finishing { u64::MAX } else { env.now_ns + pause_ns };
        if place == HOSTS - 1 {
            *burst_ns = burst_ns.saturating_add(env.plan.election_ns);
            // Fails if earlier submits are outstanding.
            let _ = shell.submitter.submit(Submit::new(shard, b"plain"), Time(env.now_ns));
        }
        let Some(queue) = queue.as_mut().filter(|queue| !queue.is_opening()) else { return };
        let count = if self.is_finishing { LAST_RECORDS } else { env.random.skewed(1, 8) };
        for _ in 0..count.min(OUTSTANDING_MAX as u64 + queue.committed() + 1 - queue.next_number()) {
            let number = queue.next_number();
            let record = record_of(&env.plan, queue.generation(), number);
            assert_eq!(queue.submit(&shell.submitter, number, &record), Ok(true), "the writer has room");
        }
        if self.is_finishing {
            self.last_number = Some(queue.next_number() - 1);
        } else if env.random.chance(100_000) {
            // The process ends while these records are in flight.
            *change_ns = (*change_ns).min(env.now_ns + env.random.skewed(1, env.plan.election_ns / 10));
        }
    }
}

/// Returns the record that the writer of a generation appends with this number.
fn record_of(plan: &Plan, generation: Epoch, number: u64) -> Vec<u8> {
    let random = &mut Random::new(mix(plan.seed ^ u64::from(generation.0) << 32 ^ number));
    let mut record = [u64::from(generation.0).to_le_bytes(), number.to_le_bytes()].concat();
    let len_bytes = random.skewed(16, plan.writers.map_or(16, |writers| writers.record_bytes)) as usize;
    let is_long = random.chance(plan.load.large_ppm);
    record.resize(
        len_bytes.min(ENTRY_PAYLOAD_BYTES_MAX) + if is_long { ENTRY_PAYLOAD_BYTES_MAX } else { 0 },
        number as u8,
    );
    record
}
