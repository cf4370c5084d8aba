//! `plimsoll-bench report`: measures the cluster that is there, and writes a report that its owner can publish.
//!
//! The report names no host, address, path or serial number.

mod hardware;
mod page;
mod series;

use std::fs;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::client::{Client, ClientOptions};
use plimsoll::limits::RECORD_BYTES_MAX;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, histogram, print_line, record};
use plimsoll::node::Config;
use plimsoll::types::{Histogram, Index, NodeId, ShardId};
use plimsoll::wire::client::RecordStage;

use self::hardware::Hardware;
use self::page::{LinkFloor, Measurement};
use self::series::Series;
use crate::load::{check_unused, disk_floor};
use crate::plot;
use crate::submitter::{Load, LoadResult, LoadShape};

/// Duration of the measurement of each floor.
const FLOOR_TIME: Duration = Duration::from_secs(1);

/// Submits per second while the nodes measure their disks and links. So few rarely wait for each other.
const FLOOR_RATE: u64 = 500;

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Configuration of the node on this machine
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Shard that holds nothing else. Its entries are released afterwards
    #[arg(long)]
    shard: u32,
    /// Directory for report.md, latency.svg and report.json; files of these names are replaced
    #[arg(long, value_name = "DIRECTORY", default_value = "report")]
    out: PathBuf,
    /// Submits per second, up to 10000000, whether or not earlier ones have ended
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: u64,
    /// Length of each record in bytes, up to 64 MiB
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=RECORD_BYTES_MAX as i64))]
    bytes: u32,
    /// Connections that submit, up to 1000
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1000))]
    clients: u32,
    /// Duration of the load in seconds, up to 3600. The log needs room for all its records
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let config = Config::load(&arguments.config).map_err(CommandError::new)?;
    let (options, shard) = (config.client_options(), ShardId(arguments.shard));
    let client = Client::connect(options.clone())?;
    let checked = check_unused(&options, shard, Index::ZERO, &interrupt)?;
    fs::create_dir_all(&arguments.out).map_err(CommandError::context(arguments.out.display()))?;
    let mut session = Session { client, options, shard, interrupt };
    let written = session.measure(&config, arguments).and_then(|measurement| write(&measurement, arguments));
    // Also after a failed load, whose records may have filled the log.
    if let Err(CommandError(error)) = session.release(checked) {
        print_line(&format!("the records stay in the log: {error}"));
    }
    written.map(|()| CommandResult::Passed)
}

fn write(measurement: &Measurement, arguments: &Arguments) -> Result<(), CommandError> {
    let page = measurement.markdown();
    let json = format!("{:#}\n", measurement.json());
    let picture = plot::draw(&measurement.curves());
    for (name, text) in [("report.md", &page), (page::PLOT_FILE, &picture), ("report.json", &json)] {
        let path = arguments.out.join(name);
        fs::write(&path, text).map_err(CommandError::context(path.display()))?;
    }
    print_line(&format!("{page}\nwritten to {}", arguments.out.display()));
    Ok(())
}

/// A connection to the cluster, for one report.
struct Session {
    client: Client,
    options: ClientOptions,
    shard: ShardId,
    interrupt: Interrupt,
}

/// The latencies that nodes have counted in the shard's lane.
struct StageLatencies(Vec<(NodeId, RecordStage, Histogram)>);

impl StageLatencies {
    fn get(&self, node: NodeId, stage: RecordStage) -> Histogram {
        let found = self.0.iter().find(|(at, which, _)| (*at, *which) == (node, stage));
        found.map(|(.., latencies)| *latencies).unwrap_or_default()
    }

    fn since(&self, earlier: &StageLatencies) -> StageLatencies {
        StageLatencies(
            self.0.iter().map(|(node, stage, all)| (*node, *stage, all.since(&earlier.get(*node, *stage)))).collect(),
        )
    }

    fn mean_us(&self, node: NodeId, stage: RecordStage) -> Option<f64> {
        let latencies = self.get(node, stage);
        (latencies.count() > 0).then(|| latencies.sum_ns() as f64 / latencies.count() as f64 / 1000.0)
    }

    /// Returns the time that a follower's answer takes beyond its write. Means can be subtracted, quantiles cannot.
    fn link(&self, leader: NodeId, follower: NodeId) -> Option<LinkFloor> {
        let answer_us = self.mean_us(leader, RecordStage::Follower(follower))?;
        let mean_us = (answer_us - self.mean_us(follower, RecordStage::Disk)?).max(0.0);
        Some(LinkFloor { follower, mean_us })
    }
}

impl Session {
    fn measure(&mut self, config: &Config, arguments: &Arguments) -> Result<Measurement, CommandError> {
        let (leader, members) = self.client.members(self.shard, self.options.deadline)?;
        let voters: Vec<NodeId> = members.voters.iter().collect();
        let is_here = config.own_member().is_some_and(|own| UdpSocket::bind(own.client.with_port(0)).is_ok());
        let hardware = Hardware::examine(is_here.then_some(config));
        let bare_write = is_here.then(|| disk_floor(config, &self.interrupt)).flatten();
        let mut round_trips = Vec::new();
        for &node in &voters {
            round_trips.push((node, self.round_trips(node)?));
        }
        let &Arguments { rate, bytes, clients, seconds, .. } = arguments;
        let (_, quiet) = self.load(&voters, self.shape(rate.min(FLOOR_RATE), bytes, 1), FLOOR_TIME)?;
        let shape = self.shape(rate, bytes, clients);
        let (result, loaded) = self.load(&voters, shape.clone(), Duration::from_secs(seconds))?;
        let (last_leader, _) = self.client.members(self.shard, self.options.deadline)?;
        Ok(Measurement {
            hardware,
            settings: page::settings(config, voters.len()),
            shape,
            seconds: result.seconds,
            leader,
            has_leader_changed: last_leader != leader,
            commit: Series::of_samples(&result.latencies),
            at_leader: Series::of_stage(&loaded.get(leader, RecordStage::Commit)),
            pauses: Series::of_samples(&result.pauses),
            bare_write: bare_write.as_ref().map(Series::of_samples),
            disks: voters.iter().map(|&node| (node, Series::of_stage(&quiet.get(node, RecordStage::Disk)))).collect(),
            links: voters.iter().filter_map(|&follower| quiet.link(leader, follower)).collect(),
            round_trips,
        })
    }

    fn shape(&self, rate: u64, bytes: u32, clients: u32) -> LoadShape {
        // As many as are due in a second, so that slow commits do not lower the rate.
        let outstanding = (rate.div_ceil(u64::from(clients)) as u32).clamp(1, 65_536);
        LoadShape { bytes, clients, outstanding, rate: Some(rate), shards: self.shard.0..self.shard.0 + 1 }
    }

    /// Runs a load. Also returns what the nodes have counted during it and its warm-up.
    fn load(
        &mut self,
        nodes: &[NodeId],
        shape: LoadShape,
        lasting: Duration,
    ) -> Result<(LoadResult, StageLatencies), CommandError> {
        let before = self.stages(nodes)?;
        let result = Load::open(shape, &self.options)?.run(lasting, &mut || self.interrupt.check())?;
        Ok((result, self.stages(nodes)?.since(&before)))
    }

    fn stages(&mut self, nodes: &[NodeId]) -> Result<StageLatencies, CommandError> {
        let mut stages = Vec::new();
        for &node in nodes {
            let latencies = self.client.latencies(node, self.shard, self.options.deadline)?;
            stages.extend(latencies.into_iter().map(|(stage, latencies)| (node, stage, latencies)));
        }
        Ok(StageLatencies(stages))
    }

    /// Measures requests that a node answers without its disk and without its peers.
    fn round_trips(&mut self, node: NodeId) -> Result<Series, CommandError> {
        let needs_all = CommandError::context(format!("a report needs every voter, but node {node} does not answer"));
        // The first request also connects.
        self.client.status(node, self.shard, self.options.deadline).map_err(needs_all)?;
        let (mut latencies, until) = (histogram(), Instant::now() + FLOOR_TIME);
        while latencies.is_empty() || Instant::now() < until {
            self.interrupt.check()?;
            let begun = Instant::now();
            self.client.status(node, self.shard, self.options.deadline)?;
            record(&mut latencies, begun.elapsed());
        }
        Ok(Series::of_samples(&latencies))
    }

    /// Releases the records of the loads, unless another client has added one after `checked`.
    fn release(&mut self, checked: Index) -> Result<(), CommandError> {
        let through = check_unused(&self.options, self.shard, checked.next(), &self.interrupt)?;
        self.client.release(self.shard, through, self.options.deadline)?;
        Ok(())
    }
}
