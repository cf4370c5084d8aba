//! `plimsoll-bench watermark`: delay of the watermark after the commit that moves it.
//!
//! All nodes run in this process, so that one thread with one clock sees everything. It polls the last stream's commit
//! in the engine's ring, and the watermark in the tables of all nodes. A single node has a core of its own beside the
//! engine's thread. Three nodes share the available cores.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use hdrhistogram::Histogram;
use plimsoll::client::ring::{AttachOptions, Attachment, EngineStream, StreamEvent};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::{Config, Node};
use plimsoll::raft::Role;
use plimsoll::types::{Acks, Epoch, NodeId, ShardId, Stamp, Timestamp};
use plimsoll::watermark::table::WatermarkTable;
use plimsoll::wire::client::{Outcome, StreamRequest};
use serde_json::{Value, json};

use super::pin;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, histogram, print_line};

/// Number of streams. The watermark waits for the last of them.
const STREAMS: u32 = 2;

const PATIENCE: Duration = Duration::from_secs(20);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Nodes, all in this process, up to 3
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=3))]
    nodes: u32,
    /// Length of each record in bytes, up to 65536
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    bytes: u32,
    /// Duration of the measurement in seconds, up to 600
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let within = std::env::temp_dir();
    let directory =
        Cluster::fresh_directory(&within, "bench-watermark").map_err(CommandError::context(within.display()))?;
    let program = std::env::current_exe().map_err(CommandError::context("finding this program"))?;
    let shape = ClusterOptions {
        nodes: arguments.nodes,
        shards: STREAMS,
        segment_mib: 64,
        capacity_mib: 8192,
        tune: |config| config.engine.streams = true,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::new(&program, &directory, &shape).map_err(CommandError::context("configuring the nodes"))?;
    cluster.create().map_err(CommandError::context("creating the cluster"))?;
    pin(0);
    let mut nodes = EmbeddedNodes::start(&cluster, arguments.nodes)?;
    nodes.register(&interrupt)?;
    let stats = nodes.measure(arguments, &interrupt)?;
    nodes.stop()?;
    let report = json!({
        "nodes": arguments.nodes,
        "bytes": arguments.bytes,
        "commit_us": micros(&stats.commit),
        "local_us": micros(&stats.local),
        "local_after_commit_us": micros(&stats.local_after),
        "remote_us": (arguments.nodes > 1).then(|| micros(&stats.remote)),
        "watermarks": stats.commit.len(),
    });
    if arguments.json {
        print_line(&report.to_string());
    } else {
        print_line(&format!("commit, as the ring reports it:        {}", report["commit_us"]));
        print_line(&format!("watermark at the leader's node:        {}", report["local_us"]));
        print_line(&format!("  delay after the commit (0: before):  {}", report["local_after_commit_us"]));
        print_line(&format!("watermark at every other node:         {}", report["remote_us"]));
    }
    Ok(CommandResult::Passed)
}

/// Latencies in nanoseconds since the submit; `local_after` counts from the commit.
struct WatermarkStats {
    commit: Histogram<u64>,
    local: Histogram<u64>,
    local_after: Histogram<u64>,
    remote: Histogram<u64>,
}

struct EmbeddedNodes {
    members: Vec<EmbeddedNode>,
}

struct EmbeddedNode {
    node: Node,
    watermarks: Arc<WatermarkTable>,
    streams: Vec<EngineStream>,
}

impl EmbeddedNodes {
    fn start(cluster: &Cluster, nodes: u32) -> Result<EmbeddedNodes, CommandError> {
        let members = (1..=nodes).map(|id| EmbeddedNode::start(cluster.config(NodeId(id)).clone(), nodes == 1));
        Ok(EmbeddedNodes { members: members.collect::<Result<_, _>>()? })
    }

    /// Polls all streams until `is_done`, and passes their events to `each`.
    fn poll_until(
        &mut self,
        interrupt: &Interrupt,
        mut each: impl FnMut(StreamEvent),
        mut is_done: impl FnMut(&mut EmbeddedNodes) -> bool,
    ) -> Result<(), CommandError> {
        let until = Instant::now() + PATIENCE;
        while !is_done(self) {
            interrupt.check()?;
            if Instant::now() > until {
                return Err(CommandError("the nodes are too slow; see their messages above".to_owned()));
            }
            self.members.iter_mut().flat_map(|member| &mut member.streams).for_each(|stream| {
                stream.poll(&mut each);
            });
        }
        Ok(())
    }

    /// The position of the node that leads a stream, even if it does not accept records yet.
    fn leader(&mut self, stream: u32) -> Option<usize> {
        self.members
            .iter()
            .position(|member| member.streams[stream as usize].role().is_some_and(|role| role.role == Role::Leader))
    }

    fn register(&mut self, interrupt: &Interrupt) -> Result<(), CommandError> {
        self.poll_until(interrupt, |_| (), |nodes| (0..STREAMS).all(|stream| nodes.leader(stream).is_some()))?;
        for stream in (0..STREAMS).map(ShardId) {
            // A new leader may be busy, or may have been replaced.
            while !self.try_register(stream, interrupt)? {}
        }
        let is_open = |nodes: &mut EmbeddedNodes, stream: u32| {
            let leader = nodes.leader(stream);
            leader.is_some_and(|at| nodes.members[at].streams[stream as usize].may_submit())
        };
        self.poll_until(interrupt, |_| (), |nodes| (0..STREAMS).all(|stream| is_open(nodes, stream)))
    }

    /// Tries to register a stream. Returns whether that was committed.
    fn try_register(&mut self, stream: ShardId, interrupt: &Interrupt) -> Result<bool, CommandError> {
        self.poll_until(interrupt, |_| (), |nodes| nodes.leader(0).is_some())?;
        let registry = self.leader(0).unwrap_or(0);
        let ring = self.members[registry].streams[0].attachment();
        ring.stream_request(StreamRequest::Register(stream)).map_err(CommandError::new)?;
        let ended = Cell::new(None);
        let take = |event| {
            if let StreamEvent::Completed { outcome, .. } = event {
                ended.set(Some(matches!(outcome, Outcome::Committed { .. })));
            }
        };
        self.poll_until(interrupt, take, |_| ended.get().is_some())?;
        Ok(ended.get() == Some(true))
    }

    fn measure(&mut self, arguments: &Arguments, interrupt: &Interrupt) -> Result<WatermarkStats, CommandError> {
        let mut stats =
            WatermarkStats { commit: histogram(), local: histogram(), local_after: histogram(), remote: histogram() };
        let payload = vec![0x5a; arguments.bytes as usize];
        let until = Instant::now() + Duration::from_secs(arguments.seconds);
        let mut timestamp = 0;
        while Instant::now() < until {
            timestamp += 1;
            let stamp = Stamp::new(Epoch(0), Timestamp(timestamp));
            for stream in 0..STREAMS - 1 {
                self.submit(stream, &payload, stamp)?;
            }
            let others: Vec<ShardId> = (0..STREAMS - 1).map(ShardId).collect();
            self.poll_until(
                interrupt,
                |_| (),
                |nodes| {
                    let vector = nodes.members[0].watermarks.vector();
                    nodes.outstanding() == 0 && vector.iter().all(|(shard, at)| !others.contains(shard) || *at >= stamp)
                },
            )?;
            self.measure_one(&payload, stamp, &mut stats, interrupt)?;
        }
        Ok(stats)
    }

    /// Submits a record to the last stream, and measures until its watermark is visible everywhere.
    fn measure_one(
        &mut self,
        payload: &[u8],
        stamp: Stamp,
        stats: &mut WatermarkStats,
        interrupt: &Interrupt,
    ) -> Result<(), CommandError> {
        let last = STREAMS - 1;
        let leader = self.leader(last).ok_or_else(|| CommandError("a leader was lost; run this again".to_owned()))?;
        let begun = Instant::now();
        self.submit(last, payload, stamp)?;
        let (mut commit, mut local, mut remote) = (None, None, None);
        while commit.is_none() || local.is_none() || remote.is_none() {
            interrupt.check()?;
            let EmbeddedNodes { members } = self;
            // The watermark is read first, so the delay is 0 if it is visible together with the commit.
            if local.is_none() && members[leader].watermarks.watermark() >= stamp {
                local = Some(begun.elapsed());
            }
            if remote.is_none() && members.iter().all(|member| member.watermarks.watermark() >= stamp) {
                remote = Some(begun.elapsed());
            }
            let mut failed = None;
            members[leader].streams[last as usize].poll(|event| {
                if let StreamEvent::Completed { outcome, .. } = event {
                    commit = Some(begun.elapsed());
                    failed = Some(outcome).filter(|outcome| !matches!(outcome, Outcome::Committed { .. }));
                }
            });
            if let Some(outcome) = failed {
                return Err(CommandError(format!("a submit failed: {outcome:?}; run this again")));
            }
            if begun.elapsed() > PATIENCE {
                return Err(CommandError("a record was not committed in time".to_owned()));
            }
        }
        if let (Some(commit), Some(local), Some(remote)) = (commit, local, remote) {
            let nanos = |took: Duration| took.as_nanos() as u64;
            stats.commit.saturating_record(nanos(commit));
            stats.local.saturating_record(nanos(local));
            stats.local_after.saturating_record(nanos(local.saturating_sub(commit)));
            stats.remote.saturating_record(nanos(remote));
        }
        Ok(())
    }

    fn submit(&mut self, stream: u32, payload: &[u8], stamp: Stamp) -> Result<(), CommandError> {
        let leader = self.leader(stream).unwrap_or(0);
        let ring = self.members[leader].streams[stream as usize].attachment();
        ring.submit(payload, stamp.timestamp, stamp.epoch, Acks::Quorum).map_err(CommandError::new)?;
        Ok(())
    }

    fn outstanding(&self) -> usize {
        self.members.iter().flat_map(|member| &member.streams).map(EngineStream::outstanding).sum()
    }

    fn stop(self) -> Result<(), CommandError> {
        for EmbeddedNode { node, .. } in self.members {
            node.stopper().stop();
            node.wait().map_err(CommandError::new)?;
        }
        Ok(())
    }
}

impl EmbeddedNode {
    fn start(config: Config, alone: bool) -> Result<EmbeddedNode, CommandError> {
        let mut config = config;
        if alone {
            let cores = core_affinity::get_core_ids().unwrap_or_default();
            config.cpu.shared = false;
            config.cpu.busy_poll = true;
            config.cpu.cores = cores.get(1).map(|core| core.id).into_iter().collect();
        }
        let cluster = config.cluster_id();
        let node = Node::start(config).map_err(CommandError::new)?;
        let (attach_point, watermarks) = (node.attach_point(), node.watermarks());
        let watermarks = watermarks.ok_or_else(|| CommandError("the node keeps no watermarks".to_owned()))?;
        let attach = |shard| {
            let ring = Attachment::embedded(&attach_point, AttachOptions::new(cluster, ShardId(shard), 1));
            ring.map(EngineStream::new).map_err(CommandError::new)
        };
        let streams = (0..STREAMS).map(attach).collect::<Result<_, _>>()?;
        Ok(EmbeddedNode { node, watermarks, streams })
    }
}

fn micros(latencies: &Histogram<u64>) -> Value {
    let at = |quantile| latencies.value_at_quantile(quantile) as f64 / 1000.0;
    json!({ "p50": at(0.5), "p90": at(0.9), "p99": at(0.99), "p999": at(0.999) })
}
