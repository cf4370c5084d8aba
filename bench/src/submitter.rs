//! Submits records to a cluster at a fixed rate, or as fast as they commit, and measures the latency of the commits.

use std::ops::Range;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::client::{Client, ClientOptions, Completion, Submit, SubmitOutcome};
use plimsoll::local::program::{CommandError, Interrupt, histogram, record};
use plimsoll::types::ShardId;
use rustix::event::{Timespec, epoll};

use crate::pauses;

const WARM_UP: Duration = Duration::from_secs(1);
const SPIN: Duration = Duration::from_micros(50);

/// A load of records of equal length.
#[derive(Clone, Debug)]
pub(crate) struct LoadShape {
    pub(crate) bytes: u32,
    /// Connections that submit.
    pub(crate) clients: u32,
    /// Submits in flight on each connection.
    pub(crate) outstanding: u32,
    /// Submits per second, whether or not earlier ones have ended. `None`: a new submit for each that ends.
    pub(crate) rate: Option<u64>,
    pub(crate) shards: Range<u32>,
}

/// Returns an error if the load must end.
pub(crate) type CheckFn<'a> = &'a mut dyn FnMut() -> Result<(), CommandError>;

/// The clients of a load, and the latencies of its commits. With a rate they count from when a submit was due.
pub(crate) struct Load {
    shape: LoadShape,
    clients: Vec<Client>,
    epoll: OwnedFd,
    payload: Vec<u8>,
    completions: Vec<Completion>,
    latencies: Histogram<u64>,
    /// For each client: the times at which its submits in flight were due, by request. Open loop only.
    due: Vec<std::collections::BTreeMap<u64, Instant>>,
}

/// The result of [`Load::run`]. Latencies are in nanoseconds.
pub(crate) struct LoadResult {
    pub(crate) latencies: Histogram<u64>,
    /// Pauses of this machine during the load.
    pub(crate) pauses: Histogram<u64>,
    pub(crate) seconds: f64,
}

impl Load {
    pub(crate) fn open(shape: LoadShape, options: &ClientOptions) -> Result<Load, CommandError> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).map_err(CommandError::context("epoll"))?;
        let mut options = options.clone();
        options.outstanding_max = options.outstanding_max.max(2 * shape.outstanding as usize);
        options.outstanding_bytes_max =
            options.outstanding_bytes_max.max(shape.outstanding as usize * shape.bytes as usize);
        options.deadline = Duration::from_secs(30);
        options.spin = SPIN;
        let mut clients = Vec::new();
        for at in 0..shape.clients {
            let client = Client::connect(options.clone())?;
            epoll::add(&epoll, &client, epoll::EventData::new_u64(at.into()), epoll::EventFlags::IN)
                .map_err(CommandError::context("watching a client"))?;
            clients.push(client);
        }
        Ok(Load {
            due: clients.iter().map(|_| Default::default()).collect(),
            clients,
            epoll,
            payload: payload(shape.bytes as usize),
            completions: Vec::new(),
            latencies: histogram(),
            shape,
        })
    }

    /// Runs the load for this time, after a second of warm-up.
    pub(crate) fn run(&mut self, duration: Duration, check: CheckFn<'_>) -> Result<LoadResult, CommandError> {
        self.find_leaders(check)?;
        self.run_phase(WARM_UP, check)?;
        self.latencies.reset();
        let begun = Instant::now();
        let (ended, pauses) = pauses::during(|| self.run_phase(duration, check));
        ended.map(|()| LoadResult { latencies: self.latencies.clone(), pauses, seconds: begun.elapsed().as_secs_f64() })
    }

    /// Commits a record of each client, so that all know their leader.
    fn find_leaders(&mut self, check: CheckFn<'_>) -> Result<(), CommandError> {
        for at in 0..self.clients.len() {
            self.submit(at, None)?;
        }
        self.finish(check)
    }

    fn run_phase(&mut self, duration: Duration, check: CheckFn<'_>) -> Result<(), CommandError> {
        let begun = Instant::now();
        let mut rounds = 0_u64;
        let mut started = 0_u64;
        while begun.elapsed() < duration {
            match self.shape.rate {
                None => self.refill()?,
                Some(rate) => started = self.start_due(begun, started, rate)?,
            }
            for at in 0..self.clients.len() {
                self.clients[at].poll(Duration::ZERO, &mut self.completions);
                self.record_completions(at)?;
            }
            if self.is_full() {
                self.wait();
            }
            rounds += 1;
            if rounds.is_multiple_of(4096) {
                check()?;
            }
        }
        self.finish(check)
    }

    /// Whether a closed loop has all its submits in flight.
    fn is_full(&self) -> bool {
        let full = |client: &Client| client.outstanding() >= self.shape.outstanding as usize;
        self.shape.rate.is_none() && self.clients.iter().all(full)
    }

    fn refill(&mut self) -> Result<(), CommandError> {
        for at in 0..self.clients.len() {
            while self.clients[at].outstanding() < self.shape.outstanding as usize {
                self.submit(at, None)?;
            }
        }
        Ok(())
    }

    /// Submits the records that are due, with the clients in turn. If a client is full, its record waits, and the
    /// latency counts.
    fn start_due(&mut self, begun: Instant, mut started: u64, rate: u64) -> Result<u64, CommandError> {
        let clients = self.clients.len() as u64;
        loop {
            let due = begun + Duration::from_nanos((u128::from(started) * 1_000_000_000 / u128::from(rate)) as u64);
            let at = (started % clients) as usize;
            if due > Instant::now() || self.clients[at].outstanding() >= self.shape.outstanding as usize {
                return Ok(started);
            }
            self.submit(at, Some(due))?;
            started += 1;
        }
    }

    fn submit(&mut self, at: usize, due: Option<Instant>) -> Result<(), CommandError> {
        let shard = ShardId(self.shape.shards.start + at as u32 % self.shape.shards.len() as u32);
        let id = self.clients[at].submit(Submit::new(shard, &self.payload)).map_err(CommandError::new)?;
        if let Some(due) = due {
            self.due[at].insert(id.0, due);
        }
        Ok(())
    }

    fn record_completions(&mut self, at: usize) -> Result<(), CommandError> {
        for completion in self.completions.drain(..) {
            if !matches!(completion.outcome, SubmitOutcome::Committed { .. }) {
                let cause = self.clients[at].last_error().map(|error| format!(" ({error})")).unwrap_or_default();
                return Err(CommandError(format!("a submit failed: {}{cause}", completion.outcome)));
            }
            let due = self.due[at].remove(&completion.request.0);
            record(&mut self.latencies, due.map_or(completion.latency, |due| due.elapsed()));
        }
        Ok(())
    }

    /// Spins for [`SPIN`], then blocks until a client is ready, for 5 ms at most.
    fn wait(&self) {
        let until = Instant::now() + SPIN;
        let mut events = Vec::with_capacity(1);
        let zero = Timespec { tv_sec: 0, tv_nsec: 0 };
        let moment = Timespec { tv_sec: 0, tv_nsec: 5_000_000 };
        while events.is_empty() {
            let last = Instant::now() >= until;
            let timeout = if last { &moment } else { &zero };
            // An error here shows again in the client's own poll.
            let _ = epoll::wait(&self.epoll, rustix::buffer::spare_capacity(&mut events), Some(timeout));
            if last {
                return;
            }
            if events.is_empty() {
                std::thread::yield_now();
            }
        }
    }

    fn finish(&mut self, check: CheckFn<'_>) -> Result<(), CommandError> {
        for at in 0..self.clients.len() {
            while self.clients[at].outstanding() > 0 {
                check()?;
                self.clients[at].poll(Duration::from_millis(100), &mut self.completions);
            }
            self.record_completions(at)?;
        }
        Ok(())
    }
}

/// Returns the payload that every record of a [`Load`] has.
pub(crate) fn payload(len_bytes: usize) -> Vec<u8> {
    b"plimsoll-bench ".iter().copied().cycle().take(len_bytes).collect()
}

/// Commits `count` records of `bytes` each, with a new submit for each that ends.
pub(crate) fn commit_records(
    client: &mut Client,
    interrupt: &Interrupt,
    (count, bytes): (u64, usize),
    in_flight: usize,
) -> Result<(), CommandError> {
    let (record, mut left, mut completions) = (vec![0x5a; bytes], count, Vec::new());
    while left > 0 || client.outstanding() > 0 {
        interrupt.check()?;
        while left > 0 && client.outstanding() < in_flight {
            client.submit(Submit::new(ShardId(0), &record)).map_err(CommandError::new)?;
            left -= 1;
        }
        client.flush();
        client.poll(Duration::from_millis(20), &mut completions);
        if let Some(failed) = completions.drain(..).find(|completion| !completion.outcome.is_committed()) {
            return Err(CommandError(format!("a submit failed: {}", failed.outcome)));
        }
    }
    Ok(())
}
