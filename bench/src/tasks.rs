//! `plimsoll-bench tasks`: commits per second of the client for tokio and of a writer, beside the polled client.

use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::client::{AsyncClient, Client, ClientOptions, Submit, Writer, WriterError};
use plimsoll::local::ClusterOptions;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, LocalClusterArgs, print_line};
use plimsoll::log::Reclaim;
use plimsoll::node::Config;
use plimsoll::types::ShardId;
use serde_json::json;
use tokio::task::JoinSet;

const RECORD: [u8; 64] = [7; 64];

/// A writer keeps the other clients out of its shard.
const WRITER_SHARD: ShardId = ShardId(1);

/// Duration of one client's run.
const RUN: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: LocalClusterArgs,
    /// Tasks with one record of 64 bytes each in flight; the other clients have as many records in flight
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    tasks: u16,
    /// Runs of a second for each client, in turn
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..=1000))]
    rounds: u16,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let tune = |config: &mut Config| config.log.reclaim = Reclaim::Oldest;
    let shape =
        LocalClusterArgs { shards: arguments.cluster.shards.max(WRITER_SHARD.0 + 1), ..arguments.cluster.clone() };
    let mut cluster = shape.start("tasks", ClusterOptions { tune, ..ClusterOptions::default() })?;
    let leader = cluster.await_leaders().map_err(CommandError::new)?[0];
    let options = cluster.client_options();
    Client::connect(options.clone())?.transfer(WRITER_SHARD, leader, options.deadline)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CommandError::new)?;
    let (mut polled, mut tasks, mut writer) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        interrupt.check()?;
        polled.push(run_polled(cluster.client_options(), arguments.tasks.into())?);
        tasks.push(runtime.block_on(run_tasks(cluster.client_options(), arguments.tasks))?);
        writer.push(run_writer(cluster.client_options(), arguments.tasks.into()).map_err(CommandError::new)?);
    }
    let [polled, tasks, writer] = [polled, tasks, writer].map(median);
    let (ratio, writer_ratio) = (tasks / polled, writer / polled);
    print_line(&if arguments.json {
        json!({ "polled_per_s": polled, "async_per_s": tasks, "ratio": ratio,
                "writer_per_s": writer, "writer_ratio": writer_ratio })
        .to_string()
    } else {
        format!(
            "commits per second, medians: polled {polled:.0}, async {tasks:.0}; ratio {ratio:.2}; writer {writer:.0}, \
             ratio {writer_ratio:.2}"
        )
    });
    Ok(CommandResult::Passed)
}

fn run_polled(options: ClientOptions, in_flight: usize) -> Result<f64, CommandError> {
    let mut client = Client::connect(options)?;
    let (started, mut commits, mut completions) = (Instant::now(), 0_u32, Vec::new());
    loop {
        let is_running = started.elapsed() < RUN;
        while is_running && client.outstanding() < in_flight {
            client.submit(Submit::new(ShardId(0), &RECORD)).map_err(CommandError::new)?;
        }
        if client.outstanding() == 0 {
            return Ok(f64::from(commits) / started.elapsed().as_secs_f64());
        }
        client.poll(RUN, &mut completions);
        for completion in completions.drain(..) {
            if !completion.outcome.is_committed() {
                return Err(CommandError::new(completion.outcome));
            }
            commits += 1;
        }
    }
}

fn run_writer(options: ClientOptions, in_flight: u64) -> Result<f64, WriterError> {
    let mut writer = Writer::open(options, WRITER_SHARD)?;
    let (started, before) = (Instant::now(), writer.committed());
    while started.elapsed() < RUN {
        for number in writer.next_number()..=writer.committed() + in_flight {
            writer.submit(number, &RECORD)?;
        }
        writer.poll(RUN)?;
    }
    Ok((writer.flush()? - before) as f64 / started.elapsed().as_secs_f64())
}

async fn run_tasks(options: ClientOptions, tasks: u16) -> Result<f64, CommandError> {
    let client = AsyncClient::connect(options).await?;
    let started = Instant::now();
    let running: JoinSet<_> = (0..tasks).map(|_| append_until(client.clone(), started + RUN)).collect();
    let commits = running.join_all().await.into_iter().sum::<Result<u32, _>>()?;
    Ok(f64::from(commits) / started.elapsed().as_secs_f64())
}

async fn append_until(client: AsyncClient, end: Instant) -> Result<u32, CommandError> {
    let mut commits = 0;
    while Instant::now() < end {
        client.append(ShardId(0), RECORD).await.map_err(CommandError::new)?;
        commits += 1;
    }
    Ok(commits)
}

fn median(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates[rates.len() / 2]
}
