//! `plimsoll-bench path`: the latency that a commit would have on a rack, measured on one core.
//!
//! One thread runs the turns of three lanes. It times the legs that follow one another when every node has a core of
//! its own, each from the start of a turn until the result has left the lane:
//! ```text
//! engine   submits a record to its ring, and later polls the outcome
//! append   the leader reads the ring and sends the append to its first follower
//! write    that follower reads the append and starts its write
//! disk     the write becomes durable
//! ack      the follower finds the completion and sends the acknowledgement
//! reply    the leader reads it and writes the outcome to the ring
//! wait     the time by which other work of these two lanes outlasts all legs, such as a burst of heartbeats
//! ```
//! The leader's write and the second follower run beside this path. The sum lacks the cable, and the half of an idle
//! turn that an input waits on average.
//!
//! With streams over sockets, one thread needs more than 50 us for the work of all three nodes. The leader then sees no
//! flow of records, and follows each reply with commit notices. They double the frames, and are beside the path too.
//!
//! With `--takeover`, the path goes on from the watermark to the thread that has submitted, on a second core. See
//! [`takeover`] for these legs and their method.

#[cfg(feature = "dpdk")]
mod dpdk;
mod floor;
mod links;
mod memory;
mod rack;
mod report;
mod stamps;
mod stepper;
mod takeover;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use hdrhistogram::Histogram;
use plimsoll::disk::write_latency::measure_writes_in;
use plimsoll::limits::ATTACHMENTS_MAX;
use plimsoll::local::Cluster;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, histogram, print_line, record};
use serde_json::{Value, json};

use self::floor::BareSockets;
use self::links::LinkKind;
use self::rack::RackOptions;
use self::report::{PathTimes, hundredths, quantiles_us, ratios};
use self::stamps::Stamps;
use self::stepper::Stepper;
use self::takeover::WaitMode;

/// Time for which one rack runs before the other rack and the floor have their turn.
const BLOCK: Duration = Duration::from_millis(10);

/// Commits and round trips at the start of a block that only warm the caches.
const WARM_UP: usize = 4;

const ROUND_TRIPS_PER_BLOCK: usize = 100;

/// Time for which bare writes are measured.
const WRITE_FLOOR_TIME: Duration = Duration::from_millis(300);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Link between the lanes
    #[arg(long, value_enum, default_value_t = LinkKind::Tcp)]
    link: LinkKind,
    /// Write the logs below this directory [default: no disk; each write is confirmed at once]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Submit to a stream of an engine, and wait for the watermark too
    #[arg(long)]
    streams: bool,
    /// Submit through a takeover with bundles until the record is safe: first with sleeping threads, then with polling
    /// ones. Needs two cores
    #[arg(long, conflicts_with_all = ["idle_rings", "idle_shards"])]
    takeover: bool,
    /// Length of each record in bytes, up to 1024
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1024))]
    bytes: u32,
    /// Further rings at the leader that submit nothing, up to 1023. A second cluster without them runs in turn
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..ATTACHMENTS_MAX as i64))]
    idle_rings: u32,
    /// Further shards that get no records, up to 4096. A second cluster without them runs in turn
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=4096))]
    idle_shards: u32,
    /// Duration of the measurement in seconds, up to 600
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

/// A directory that is removed at the end of the run.
struct ScratchDirectory(PathBuf);

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let &Arguments { link, streams, takeover, idle_rings, idle_shards, .. } = arguments;
    let has_idle = idle_rings > 0 || idle_shards > 0;
    if has_idle && link == LinkKind::Dpdk {
        return Err(CommandError("--link dpdk runs without idle rings and shards; use --link memory".to_owned()));
    }
    let scratch = arguments.dir.as_deref().map(scratch_directory).transpose()?;
    let directory = scratch.as_ref().map(|scratch| scratch.0.clone());
    let options =
        RackOptions { link, directory, streams: streams || takeover, takeover: None, idle_shards, idle_rings };
    let report = if takeover {
        run_takeovers(arguments, &options, &interrupt)?
    } else {
        run_rings(arguments, &options, &interrupt)?
    };
    if arguments.json {
        print_line(&report.to_string());
    } else {
        report::print_table(&report);
    }
    Ok(CommandResult::Passed)
}

/// Measures a rack whose engines use bare rings. Returns the report.
fn run_rings(arguments: &Arguments, options: &RackOptions, interrupt: &Interrupt) -> Result<Value, CommandError> {
    let mut racks = vec![(Stepper::start(options, interrupt)?, PathTimes::new())];
    if options.idle_rings > 0 || options.idle_shards > 0 {
        let directory = options.directory.as_ref().map(|directory| directory.join("plain"));
        let plain = RackOptions { directory, idle_shards: 0, idle_rings: 0, ..options.clone() };
        racks.push((Stepper::start(&plain, interrupt)?, PathTimes::new()));
    }
    super::pin(0);
    let round_trips = measure(arguments, Duration::from_secs(arguments.seconds), &mut racks, interrupt)?;
    let times: Vec<PathTimes> = racks.into_iter().map(|(_, times)| times).collect();
    report(arguments, &times, &round_trips)
}

/// Measures a rack with a takeover whose threads sleep, and then one whose threads poll. Returns the report.
fn run_takeovers(arguments: &Arguments, options: &RackOptions, interrupt: &Interrupt) -> Result<Value, CommandError> {
    if options.link == LinkKind::Dpdk {
        return Err(CommandError("--link dpdk runs without --takeover; use --link memory".to_owned()));
    }
    if core_affinity::get_core_ids().is_none_or(|cores| cores.len() < 2) {
        return Err(CommandError("--takeover needs two cores, but this process has one; use --streams".to_owned()));
    }
    let (sleeping, round_trips) = on_own_thread(|| run_takeover(arguments, options, WaitMode::Sleeping, interrupt))?;
    let (polling, _) = on_own_thread(|| run_takeover(arguments, options, WaitMode::Polling, interrupt))?;
    let mut report = report(arguments, &[sleeping], &round_trips)?;
    report["takeover"] = json!(true);
    report["polling"] = polling.to_json();
    Ok(report)
}

/// Measures a rack with a takeover for half of the run, and pins the thread. Also returns the bare round trips.
fn run_takeover(
    arguments: &Arguments,
    options: &RackOptions,
    mode: WaitMode,
    interrupt: &Interrupt,
) -> Result<(PathTimes, Histogram<u64>), CommandError> {
    let directory = options.directory.as_ref().map(|directory| directory.join(format!("{mode:?}")));
    let options = RackOptions { directory, takeover: Some(mode), ..options.clone() };
    let mut racks = [(Stepper::start(&options, interrupt)?, PathTimes::new())];
    super::pin(0);
    let round_trips = measure(arguments, Duration::from_secs(arguments.seconds) / 2, &mut racks, interrupt)?;
    let [(_, times)] = racks;
    Ok((times, round_trips))
}

/// Runs `work` on a new thread, so that it can pin itself and the caller keeps its cores.
fn on_own_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn scratch_directory(parent: &Path) -> Result<ScratchDirectory, CommandError> {
    Cluster::fresh_directory(parent, "path").map(ScratchDirectory).map_err(CommandError::context(parent.display()))
}

/// Runs the racks and the bare sockets in turn. Returns the bare round trips.
fn measure(
    arguments: &Arguments,
    duration: Duration,
    racks: &mut [(Stepper, PathTimes)],
    interrupt: &Interrupt,
) -> Result<Histogram<u64>, CommandError> {
    let payload = vec![0x5a; arguments.bytes as usize];
    let mut sockets = BareSockets::new(arguments.link, payload.len()).map_err(CommandError::context("bare sockets"))?;
    let mut round_trips = histogram();
    let stamps = Stamps::new();
    let until = Instant::now() + duration;
    loop {
        interrupt.check()?;
        for (rack, times) in &mut *racks {
            run_block(rack, &payload, times)?;
        }
        for number in 0..WARM_UP + ROUND_TRIPS_PER_BLOCK {
            let begun = stamps.now();
            sockets.round_trip().map_err(CommandError::context("a bare round trip"))?;
            let took = stamps.now().since(begun);
            if number >= WARM_UP {
                record(&mut round_trips, took);
            }
        }
        if Instant::now() >= until {
            return Ok(round_trips);
        }
    }
}

fn run_block(rack: &mut Stepper, payload: &[u8], times: &mut PathTimes) -> Result<(), CommandError> {
    for _ in 0..WARM_UP {
        rack.commit(payload)?;
    }
    let until = Instant::now() + BLOCK;
    loop {
        times.add(&rack.commit(payload)?);
        if Instant::now() >= until {
            return Ok(());
        }
    }
}

/// Summarises the run. The second of `times`, if there is one, is from the rack without idle rings and shards.
fn report(arguments: &Arguments, times: &[PathTimes], round_trips: &Histogram<u64>) -> Result<Value, CommandError> {
    let mut report = times[0].to_json();
    report["link"] = json!(arguments.link.name());
    report["streams"] = json!(arguments.streams || arguments.takeover);
    report["bytes"] = json!(arguments.bytes);
    report["idle_rings"] = json!(arguments.idle_rings);
    report["idle_shards"] = json!(arguments.idle_shards);
    report["floor"] = json!({ "round_trip_us": quantiles_us(round_trips) });
    let mut floor = Duration::from_nanos(round_trips.value_at_quantile(0.5));
    if let Some(directory) = &arguments.dir {
        let writes =
            measure_writes_in(directory, WRITE_FLOOR_TIME).map_err(CommandError::context(directory.display()))?;
        let [p50, p99] = [writes.p50, writes.p99].map(|time| hundredths(time.as_secs_f64() * 1e6));
        report["floor"]["write_us"] = json!({ "p50": p50, "p99": p99 });
        floor += writes.p50;
    }
    let path = Duration::from_nanos(times[0].path.value_at_quantile(0.5));
    report["ratio_p50"] = json!(hundredths(path.div_duration_f64(floor)));
    if let Some(plain) = times.get(1) {
        report["without_idle"] = plain.to_json();
        report["idle_ratio"] = ratios(&times[0].path, &plain.path);
    }
    Ok(report)
}
