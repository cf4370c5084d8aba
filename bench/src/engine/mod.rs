//! `plimsoll-bench engine`: the benchmark of Mako's replication, with its sizes, rates and checks.
//!
//! Three nodes run on this machine, with a shard for each partition. One thread per partition submits to the leader, by
//! default through rings in shared memory. Records are due at a fixed rate. A record's latency counts from when it was
//! due, so that waiting behind earlier records is included (no coordinated omission). It ends when the submitter learns
//! that the leader has applied the record.
//!
//! After the measurement, the leader's log is read back, and every record is compared with the submitted one. Reading
//! earlier would take a core from the measurement.

mod case;
mod client;
mod outcomes;
mod partition;
mod payload;
mod report;
pub(crate) mod trial;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::PossibleValuesParser;
use plimsoll::config::LinkKind;
use plimsoll::limits::RECORD_BYTES_MAX;

use self::case::{Case, LARGE_BYTES, OfferedRate, PROTOCOL};
use self::client::Transport;
use self::partition::Schedule;
use self::payload::HEADER_BYTES;
use self::report::{CaseResult, Floors};
use self::trial::{SEGMENT_MIB, TrialPlan};
use super::floor;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, LocalClusterArgs};

/// Numbers of records in flight per partition for the peak search. It stops after two in a row without gain.
const WINDOWS: [usize; 6] = [1, 4, 16, 64, 256, 1024];
const WINDOW_BYTES_MAX: usize = 64 << 20;
/// Throughput gain that justifies the higher latency of a larger window.
const GAIN_MIN: f64 = 1.05;
/// Maximum durations of a step of that search.
const STEP_WARM_UP: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_secs(2);

const FLOOR: Duration = Duration::from_secs(3);

/// Number of logs that a cluster writes to one disk.
const LOGS: usize = 3;

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Cases of the protocol to run [default: all]
    #[arg(long, value_name = "CASE,..", value_delimiter = ',', conflicts_with = "bytes",
        value_parser = PossibleValuesParser::new(PROTOCOL.map(|case| case.name)))]
    only: Vec<String>,
    /// Length of each record in bytes for a case of your own, 40 to 67108864
    #[arg(long, value_parser = clap::value_parser!(u32).range(i64::from(HEADER_BYTES)..=RECORD_BYTES_MAX as i64))]
    bytes: Option<u32>,
    /// Partitions of that case, up to 64
    #[arg(long, default_value_t = 1, requires = "bytes", value_parser = clap::value_parser!(u32).range(1..=64))]
    partitions: u32,
    /// Records per second of that case over all partitions, up to 10000000 [default: the highest possible]
    #[arg(long, requires = "bytes", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: Option<u64>,
    /// Records in flight in each partition for a peak, up to 4096 [default: the best number, by a search]
    #[arg(long, conflicts_with = "rate", value_parser = clap::value_parser!(u64).range(1..=4096))]
    window: Option<u64>,
    /// Duration of the warm-up in seconds, up to 600
    #[arg(long, value_name = "SECONDS", default_value_t = 3, value_parser = clap::value_parser!(u64).range(0..=600))]
    warm_up: u64,
    /// Duration of the measurement in seconds, up to 3600
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Trials of each case, up to 100, each on a new cluster
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    trials: u32,
    /// Second of every measurement at which the leader of all partitions is killed; adds the outage to the report
    #[arg(long, value_name = "SECOND")]
    kill_at: Option<u64>,
    /// Transport between the threads and the leader [default: ring; tcp with --kill-at, since rings end with their
    /// node]
    #[arg(long, value_enum)]
    over: Option<Transport>,
    /// Lanes of each node, up to the number of partitions
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    lanes: u16,
    /// Links between the nodes, the preferred one first: rdma, dpdk, udp, tcp [default: tcp]
    #[arg(long, value_name = "LINK,..", value_delimiter = ',')]
    link: Vec<LinkKind>,
    /// Lanes never block
    #[arg(long)]
    busy_poll: bool,
    /// Size in MiB of logs that are completely allocated before the load begins [default: segments are allocated during
    /// the load]
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(2 * SEGMENT_MIB..=1 << 20))]
    made_ahead: Option<u64>,
    /// Directory for the cluster's data [default: the system's directory for temporary files]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    if arguments.kill_at.is_some_and(|second| second >= arguments.seconds) {
        return Err(CommandError("--kill-at must be less than --seconds".to_owned()));
    }
    if arguments.kill_at.is_some() && arguments.over == Some(Transport::Ring) {
        return Err(CommandError(
            "--over ring excludes --kill-at, because rings end with their node; leave out one of them".to_owned(),
        ));
    }
    let cases = arguments.cases();
    let mut floors = None;
    if cases.iter().any(|case| case.bytes == LARGE_BYTES) {
        let within = arguments.dir.clone().unwrap_or_else(std::env::temp_dir);
        floors = Some(Floors {
            stream_bytes_per_s: floor::stream_to_two(LARGE_BYTES as usize, FLOOR, &interrupt)?,
            logs_bytes_per_s: floor::logs(&within, LOGS, FLOOR, &interrupt)?,
        });
    }
    let mut rows = Vec::new();
    for case in cases {
        let (window, trials) = measure(arguments, &case, &interrupt)?;
        let floors = floors.filter(|_| case.bytes == LARGE_BYTES);
        rows.push(CaseResult { case, window, trials, floors });
    }
    if arguments.json {
        report::print_json(&rows, arguments.warm_up(), arguments.duration(), arguments.trials);
    } else {
        report::print_table(&rows);
    }
    Ok(if rows.iter().all(CaseResult::is_good) { CommandResult::Passed } else { CommandResult::Failed })
}

/// Runs the trials of a case. For a peak, also returns the number of records in flight per partition.
fn measure(
    arguments: &Arguments,
    case: &Case,
    interrupt: &Interrupt,
) -> Result<(Option<usize>, Vec<trial::Trial>), CommandError> {
    let (window, schedule) = match case.rate {
        OfferedRate::PerSecond(per_second) => (None, Schedule::Open { per_second, partitions: case.partitions }),
        OfferedRate::Peak => {
            let window = match arguments.window {
                Some(window) => window as usize,
                None => find_peak(arguments, case, interrupt)?,
            };
            (Some(window), Schedule::Closed { window })
        }
    };
    let plan = TrialPlan {
        transport: arguments.transport(),
        schedule,
        warm_up: arguments.warm_up(),
        duration: arguments.duration(),
        kill_at: arguments.kill_at.map(Duration::from_secs),
        preallocated_mib: arguments.made_ahead,
        read_back: true,
    };
    let cluster_args = arguments.cluster_args();
    let trials = (0..arguments.trials).map(|_| trial::run(&cluster_args, case, &plan, interrupt));
    Ok((window, trials.collect::<Result<_, _>>()?))
}

/// Returns the number of records in flight per partition with the highest throughput.
fn find_peak(arguments: &Arguments, case: &Case, interrupt: &Interrupt) -> Result<usize, CommandError> {
    let (mut best, mut best_per_second, mut in_vain) = (WINDOWS[0], 0.0, 0);
    for window in WINDOWS {
        if window > 1 && window * case.bytes as usize > WINDOW_BYTES_MAX {
            break;
        }
        let plan = TrialPlan {
            transport: arguments.transport(),
            schedule: Schedule::Closed { window },
            warm_up: arguments.warm_up().min(STEP_WARM_UP),
            duration: arguments.duration().min(STEP),
            kill_at: None,
            preallocated_mib: arguments.made_ahead,
            read_back: false,
        };
        let per_second = trial::run(&arguments.cluster_args(), case, &plan, interrupt)?.per_second;
        if per_second > best_per_second * GAIN_MIN {
            (best, best_per_second, in_vain) = (window, per_second, 0);
        } else {
            in_vain += 1;
            if in_vain == 2 {
                break;
            }
        }
    }
    Ok(best)
}

impl Arguments {
    fn cases(&self) -> Vec<Case> {
        if let Some(bytes) = self.bytes {
            let rate = self.rate.map_or(OfferedRate::Peak, OfferedRate::PerSecond);
            return vec![Case::custom(bytes, self.partitions, rate)];
        }
        let named = |case: &Case| self.only.is_empty() || self.only.iter().any(|name| name == case.name);
        PROTOCOL.into_iter().filter(named).collect()
    }

    /// Options of the cluster. Each case sets its own number of shards.
    fn cluster_args(&self) -> LocalClusterArgs {
        LocalClusterArgs {
            nodes: 3,
            shards: 1,
            lanes: self.lanes,
            link: self.link.clone(),
            sealed: false,
            busy_poll: self.busy_poll,
            dir: self.dir.clone(),
        }
    }

    fn transport(&self) -> Transport {
        self.over.unwrap_or(if self.kill_at.is_some() { Transport::Tcp } else { Transport::Ring })
    }

    fn warm_up(&self) -> Duration {
        Duration::from_secs(self.warm_up)
    }

    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}
