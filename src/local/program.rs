//! Code shared by programs that start local clusters: options, errors, interrupts and latency tables.

use std::fmt;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use hdrhistogram::Histogram;
use serde_json::{Value, json};

use super::{Cluster, ClusterOptions};
use crate::client::ClientError;
use crate::config::reader::units::Unit;
use crate::config::{Config, LinkKind};

/// The result of a job that ran to its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandResult {
    /// The program exits with 0.
    Passed,
    /// The program exits with 1.
    Failed,
}

/// The reason why a job could not run. The program exits with 2.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CommandError(pub String);

impl CommandError {
    /// An error with the text of another one.
    pub fn new(error: impl fmt::Display) -> CommandError {
        CommandError(error.to_string())
    }

    /// Adds the failed action or its object. For `map_err`.
    pub fn context<E: fmt::Display>(what: impl fmt::Display) -> impl FnOnce(E) -> CommandError {
        move |error| CommandError(format!("{what}: {error}"))
    }
}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> CommandError {
        CommandError::new(error)
    }
}

/// Options of a cluster that a program starts for itself.
#[derive(Args, Clone, Debug)]
pub struct LocalClusterArgs {
    /// Nodes of the cluster
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=15))]
    pub nodes: u32,
    /// Shards; the load is spread over them
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub shards: u32,
    /// Lanes of each node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub lanes: u16,
    /// Links between the nodes, the preferred one first: rdma, dpdk, udp, tcp [default: tcp]
    #[arg(long, value_name = "LINK,..", value_delimiter = ',')]
    pub link: Vec<LinkKind>,
    /// Authenticate and seal all connections
    #[arg(long)]
    pub sealed: bool,
    /// Lanes never block
    #[arg(long)]
    pub busy_poll: bool,
    /// Directory for the cluster's data [default: the system's directory for temporary files]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

impl LocalClusterArgs {
    /// Starts a cluster in a new directory. Its processes run the `plimsoll` command beside this program.
    pub fn start(&self, name: &str, options: ClusterOptions) -> Result<Cluster, CommandError> {
        let mut cluster = self.create(name, options)?;
        cluster.start_all().map_err(CommandError::context("starting a cluster"))?;
        Ok(cluster)
    }

    /// Creates the cluster of [`LocalClusterArgs::start`], and starts no node.
    pub fn create(&self, name: &str, options: ClusterOptions) -> Result<Cluster, CommandError> {
        let links = if self.link.is_empty() { options.links } else { self.link.clone() };
        let sealed = self.sealed || options.sealed;
        let (nodes, shards, lanes) = (self.nodes, self.shards, self.lanes);
        let options = ClusterOptions { nodes, shards, lanes, links, sealed, ..options };
        let program = std::env::current_exe().map_err(CommandError::context("finding this program"))?;
        let program = program.with_file_name("plimsoll");
        let parent = self.dir.clone().unwrap_or_else(std::env::temp_dir);
        let directory = Cluster::fresh_directory(&parent, name).map_err(CommandError::context(parent.display()))?;
        let failed = || CommandError::context("starting a cluster");
        let created = Cluster::new(&program, &directory, &options).inspect_err(|_| {
            let _ = std::fs::remove_dir_all(&directory);
        });
        let mut cluster = created.map_err(failed())?;
        for id in cluster.ids() {
            let choose_spin = |config: &mut Config| {
                (config.cpu.busy_poll, config.cpu.shared) = (self.busy_poll, !self.busy_poll);
            };
            cluster.reconfigure(id, choose_spin).map_err(failed())?;
        }
        Ok(cluster)
    }
}

/// Parses the value of an option in seconds: `5`, `0.5`, `500ms`, `2min`.
pub fn parse_seconds(text: &str) -> Result<f64, String> {
    Unit::Seconds.parse_fraction(text)
}

/// Parses the value of an option in bytes: `4096`, `4KiB`.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    Unit::Bytes.parse(text)
}

/// Prints a line to standard output. Ignores a reader that has closed it.
pub fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Set by the first SIGINT or SIGTERM. A second one ends the process at once.
#[derive(Clone, Debug)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Handles the signals from now on.
    ///
    /// # Errors
    /// When the system rejects a handler.
    pub fn listen() -> Result<Interrupt, CommandError> {
        let flag = Arc::new(AtomicBool::new(false));
        for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGTERM] {
            // Registered before the flag, so that the first signal does not end the process itself.
            signal_hook::flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&flag))
                .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&flag)))
                .map_err(CommandError::context("listening for signals"))?;
        }
        Ok(Interrupt(flag))
    }

    /// Whether a signal has come.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Fails with "interrupted" once a signal has come.
    pub fn check(&self) -> Result<(), CommandError> {
        if self.is_set() { Err(CommandError("interrupted".to_owned())) } else { Ok(()) }
    }
}

/// A histogram of latencies from 1 ns to a minute, with three digits.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("valid bounds of a histogram")
}

/// Adds one latency.
pub fn record(histogram: &mut Histogram<u64>, latency: Duration) {
    histogram.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX).max(1));
}

/// The median, three tail quantiles and the maximum, in microseconds.
pub fn quantiles(histogram: &Histogram<u64>) -> [(&'static str, f64); 5] {
    let micros = |nanos: u64| (nanos as f64 / 100.0).round() / 10.0;
    [
        ("p50", micros(histogram.value_at_quantile(0.5))),
        ("p90", micros(histogram.value_at_quantile(0.9))),
        ("p99", micros(histogram.value_at_quantile(0.99))),
        ("p999", micros(histogram.value_at_quantile(0.999))),
        ("max", micros(histogram.max())),
    ]
}

/// [`quantiles`] as a JSON object.
pub fn quantiles_json(histogram: &Histogram<u64>) -> Value {
    Value::Object(quantiles(histogram).into_iter().map(|(name, value)| (name.to_owned(), json!(value))).collect())
}

/// [`quantiles`] as a row of a table.
pub fn quantiles_row(name: &str, histogram: &Histogram<u64>) -> String {
    let columns: String = quantiles(histogram).iter().map(|(_, value)| format!("{value:>12.1}")).collect();
    format!("{name:<22}{columns}")
}

/// The head of a table of [`quantiles_row`].
pub fn quantiles_header(title: &str) -> String {
    let columns: String = ["p50", "p90", "p99", "p99.9", "max"].iter().map(|name| format!("{name:>12}")).collect();
    format!("{title:<22}{columns}")
}
