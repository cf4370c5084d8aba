//! `plimsoll-bench takeover`: the cost of a submit through a takeover, beside a submit to a ring. Then the time from a
//! node's election until its engine leads, beside a commit.
//!
//! All nodes run in this process. An election is a transfer of shard 0, so the other streams must still be gathered.

use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::client::Client;
use plimsoll::client::ring::{AttachOptions, Attachment, EngineStream};
use plimsoll::engine::{Engine, SafeRecord, SubmitFate, SubmitRefusal, Takeover};
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::node::{Config, Node};
use plimsoll::raft::Role;
use plimsoll::types::{Acks, Epoch, NodeId, ShardId, Stamp, Timestamp};
use serde_json::json;

/// The streams of the three engines.
const STREAMS: u32 = 3;

/// Submits between two waits for the outcomes.
const BATCH: u32 = 32;

const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Length of each record in bytes, up to 65536
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    bytes: u32,
    /// Batches of submits of each kind. About the first 1,000 also pay for the rings' page faults
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batches: u32,
    /// Changes of the leader
    #[arg(long, default_value_t = 21, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    elections: u32,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

/// An engine without tables, which reports when it starts to lead.
struct TimedEngine(Sender<Instant>);

impl Engine for TimedEngine {
    fn apply(&mut self, _: SafeRecord<'_>) -> io::Result<()> {
        Ok(())
    }

    fn save(&mut self, _: &std::path::Path) -> io::Result<()> {
        Ok(())
    }

    fn start_leading(&mut self, _: Epoch) -> io::Result<()> {
        self.0.send(Instant::now()).map_err(io::Error::other)
    }
}

struct EngineNode {
    takeover: Takeover,
    led_at: Receiver<Instant>,
    node: Node,
}

impl EngineNode {
    fn start(config: &Config, streams: u32) -> Result<EngineNode, CommandError> {
        let node = Node::start(config.clone()).map_err(CommandError::new)?;
        let mut options = node.takeover_options();
        options.streams = streams;
        let takeover = Takeover::new(options).map_err(CommandError::new)?;
        let (sender, led_at) = channel();
        takeover.start(TimedEngine(sender)).map_err(CommandError::new)?;
        Ok(EngineNode { takeover, led_at, node })
    }

    fn attach(&self, shard: ShardId) -> Result<Attachment, CommandError> {
        let attach_point = self.node.attach_point();
        let options = AttachOptions::new(attach_point.cluster(), shard, 1);
        Attachment::embedded(&attach_point, options).map_err(CommandError::new)
    }

    /// Submits records and waits until they are safe. Returns the time of the submits alone.
    fn submit(&self, count: u32, record: &[u8]) -> Result<Duration, CommandError> {
        self.time_submits(count, |epoch| self.takeover.submit(ShardId(0), epoch, record))
    }

    fn time_submits(
        &self,
        count: u32,
        mut submit: impl FnMut(Epoch) -> Result<Stamp, SubmitRefusal>,
    ) -> Result<Duration, CommandError> {
        let epoch = self.takeover.wait_until_leading(PATIENCE).ok_or_else(|| too_slow("an engine to lead"))?;
        let began = Instant::now();
        let mut last = Default::default();
        for _ in 0..count {
            last = submit(epoch).map_err(CommandError::new)?;
        }
        let took = began.elapsed();
        if self.takeover.wait(last, PATIENCE) == SubmitFate::Safe { Ok(took) } else { Err(too_slow("a safe record")) }
    }
}

impl Drop for EngineNode {
    fn drop(&mut self) {
        let _ = self.takeover.stop(Duration::ZERO);
    }
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let [ring_ns, takeover_ns, owned_ns] = measure_submits(arguments, &interrupt)?.map(|time| time.as_secs_f64() * 1e9);
    let [commit_ms, lead_ms, lead_max_ms] =
        measure_elections(arguments, &interrupt)?.map(|time| time.as_secs_f64() * 1e3);
    if arguments.json {
        let report = json!({
            "bytes": arguments.bytes,
            "submit_ns": { "ring": ring_ns, "takeover": takeover_ns, "owned": owned_ns },
            "election_to_lead_ms": { "p50": lead_ms, "max": lead_max_ms },
            "commit_ms": commit_ms,
        });
        print_line(&report.to_string());
    } else {
        print_line(&format!("submit and its outcome, median: ring {ring_ns:.0} ns, takeover {takeover_ns:.0} ns"));
        print_line(&format!("submit to an owned stream, median: {owned_ns:.0} ns"));
        print_line(&format!("election to lead: median {lead_ms:.1} ms, at most {lead_max_ms:.1} ms"));
        print_line(&format!("one safe record, median: {commit_ms:.2} ms"));
    }
    Ok(CommandResult::Passed)
}

fn cluster(nodes: u32, shards: u32) -> Result<Cluster, CommandError> {
    let within = std::env::temp_dir();
    let directory =
        Cluster::fresh_directory(&within, "bench-takeover").map_err(CommandError::context(within.display()))?;
    let shape = ClusterOptions { nodes, shards, segment_mib: 16, chunks: 8, tune, ..ClusterOptions::default() };
    let cluster =
        Cluster::new("".as_ref(), &directory, &shape).map_err(CommandError::context("configuring the nodes"))?;
    cluster.create().map_err(CommandError::context("creating the cluster"))?;
    Ok(cluster)
}

fn tune(config: &mut Config) {
    config.engine.streams = true;
    relax_timeouts(config);
}

/// Returns the median time that a submit and its outcome take from the submitting thread: with a ring, with a takeover,
/// and with an owned stream.
fn measure_submits(arguments: &Arguments, interrupt: &Interrupt) -> Result<[Duration; 3], CommandError> {
    let cluster = cluster(1, 3)?;
    // A lane that sleeps would add a system call to some of the submits.
    let mut config = cluster.config(NodeId(1)).clone();
    config.cpu.shared = false;
    config.cpu.busy_poll = true;
    config.cpu.cores =
        core_affinity::get_core_ids().unwrap_or_default().get(1).map(|core| core.id).into_iter().collect();
    let engine = EngineNode::start(&config, 2)?;
    let mut owned = engine.takeover.own_stream(ShardId(1)).map_err(CommandError::new)?;
    let mut ring = engine.attach(ShardId(2))?;
    let mut with_owned = Vec::new();
    let record = vec![7; arguments.bytes as usize];
    let mut with_ring = Vec::new();
    let mut with_takeover = Vec::new();
    for _ in 0..arguments.batches {
        interrupt.check()?;
        with_takeover.push(engine.submit(BATCH, &record)? / BATCH);
        with_owned.push(engine.time_submits(BATCH, |epoch| owned.submit(epoch, &record))? / BATCH);
        let began = Instant::now();
        ring.poll(|_| {});
        for _ in 0..BATCH {
            ring.submit(&record, Timestamp(0), Epoch(0), Acks::Quorum).map_err(CommandError::new)?;
        }
        with_ring.push(began.elapsed() / BATCH);
        if !ring.wait(PATIENCE) {
            return Err(too_slow("a commit"));
        }
    }
    Ok([median(&mut with_ring), median(&mut with_takeover), median(&mut with_owned)])
}

/// Returns the median time until a record is safe, and the median and the longest time from an election to the lead.
fn measure_elections(arguments: &Arguments, interrupt: &Interrupt) -> Result<[Duration; 3], CommandError> {
    let cluster = cluster(3, STREAMS)?;
    let engines = cluster.ids().into_iter().map(|id| EngineNode::start(cluster.config(id), STREAMS));
    let engines = engines.collect::<Result<Vec<_>, _>>()?;
    let mut client = Client::connect(cluster.client_options()).map_err(CommandError::new)?;
    let until = Instant::now() + PATIENCE;
    let mut leader = 0;
    while engines[leader].takeover.wait_until_leading(Duration::from_millis(10)).is_none() {
        if Instant::now() > until {
            return Err(too_slow("an engine to lead"));
        }
        leader = (leader + 1) % engines.len();
    }
    let mut streams = Vec::new();
    for engine in &engines {
        streams.push(EngineStream::new(engine.attach(ShardId(0))?));
    }
    let mut commits = Vec::new();
    let mut leads = Vec::new();
    for _ in 0..arguments.elections {
        interrupt.check()?;
        let began = Instant::now();
        engines[leader].submit(1, b"a record")?;
        commits.push(began.elapsed());
        leader = (leader + 1) % engines.len();
        engines[leader].led_at.try_iter().for_each(drop);
        streams[leader].poll(|_| {});
        client.transfer(ShardId(0), NodeId(leader as u32 + 1), PATIENCE).map_err(CommandError::new)?;
        let elected_at = await_election(&mut streams[leader])?;
        let led_at = engines[leader].led_at.recv_timeout(PATIENCE).map_err(|_| too_slow("the next engine"))?;
        leads.push(led_at.saturating_duration_since(elected_at));
    }
    Ok([median(&mut commits), median(&mut leads), leads[leads.len() - 1]])
}

fn await_election(stream: &mut EngineStream) -> Result<Instant, CommandError> {
    let until = Instant::now() + PATIENCE;
    while stream.role().is_none_or(|role| role.role != Role::Leader) {
        if Instant::now() > until {
            return Err(too_slow("an election"));
        }
        stream.wait(PATIENCE);
        stream.poll(|_| {});
    }
    Ok(Instant::now())
}

/// Sorts the times, and returns the middle one.
fn median(times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

fn too_slow(what: &str) -> CommandError {
    CommandError(format!("waited in vain for {what}; see the nodes' messages above"))
}
