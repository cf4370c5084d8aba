//! `plimsoll-bench kafka`: Kafka's own producer against three processes of Plimsoll and of Apache Kafka, in turn. Both
//! flush each record before they acknowledge it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::Args;
use plimsoll::local::program::print_line;
use plimsoll::local::{Cluster, ClusterOptions};

use super::etcd::free_ports;
use super::process::{Process, TempDir, watch_signals};
use super::stats::{RunStats, median};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/peers/kafka");

/// Time for downloads, and for the start of a cluster.
const PATIENCE: Duration = Duration::from_secs(600);

#[derive(Args)]
pub(crate) struct Arguments {
    /// Duration of each measurement in seconds, up to 3600
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Seconds of load before the measurements, up to 3600; Java compiles its code meanwhile
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(..=3600))]
    warm_up: u64,
    /// Records per second while latency is measured, up to 1000000
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: u64,
    /// Rounds, up to 99; the result is their median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=99))]
    rounds: u64,
}

struct Comparison<'a> {
    arguments: &'a Arguments,
    jars: PathBuf,
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), String> {
    watch_signals()?;
    let directory = TempDir::new_in(&std::env::temp_dir())?;
    let comparison = Comparison { arguments, jars: directory.path().join("jars") };
    let mut maven = Command::new("mvn");
    maven.args(["--quiet", "--batch-mode", "--file", SOURCES, "dependency:copy-dependencies"]);
    maven.arg(format!("-DoutputDirectory={}", comparison.jars.display()));
    let fetched = Process::start(&mut maven, "mvn", directory.path()).and_then(|maven| maven.output(PATIENCE));
    fetched.map_err(|error| format!("{error}; this benchmark needs Maven, Maven Central and a JDK from 17 on"))?;

    print_line(&format!("Records of 1 KiB. Latency at {} per second; throughput at full load.", arguments.rate));
    print_line(&format!("{:<18}{:>12}{:>12}{:>12}{:>12}", "", "p50 us", "p99 us", "p99.9 us", "records/s"));
    let (mut own, mut peer) = (Vec::new(), Vec::new());
    for round in 0..arguments.rounds as usize {
        own.push(comparison.measure_plimsoll(TempDir::new_in(directory.path())?.path())?);
        print_row("Plimsoll", figures(&own[round]), 0);
        peer.push(comparison.measure_kafka(TempDir::new_in(directory.path())?.path())?);
        print_row("Kafka", figures(&peer[round]), 0);
    }
    let [own, peer] = [own, peer].map(|rounds| figures(&median(&rounds).unwrap_or_default()));
    print_row("median: Plimsoll", own, 0);
    print_row("median: Kafka", peer, 0);
    print_row("ratio", std::array::from_fn(|at| own[at] / peer[at]), 2);
    Ok(())
}

fn figures(stats: &RunStats) -> [f64; 4] {
    [stats.p50_us, stats.p99_us, stats.p999_us, stats.ops_per_s]
}

fn print_row(name: &str, figures: [f64; 4], decimals: usize) {
    print_line(&format!("{name:<18}{}", figures.map(|figure| format!("{figure:>12.decimals$}")).concat()));
}

impl Comparison<'_> {
    fn java(&self, main: &str) -> Command {
        let mut command = Command::new("java");
        // Heap and collector are those of Kafka's own start script.
        command.args(["-Xms1G", "-Xmx1G", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-cp"]);
        command.arg(self.jars.join("*")).arg(main);
        command
    }

    /// Returns the latencies at the steady rate, with the throughput at full load.
    fn produce(&self, broker: &str, retention_ms: &str, directory: &Path) -> Result<RunStats, String> {
        let &Arguments { seconds, warm_up, rate, .. } = self.arguments;
        let mut command = self.java(&format!("{SOURCES}/Load.java"));
        command.arg(broker).args([warm_up, seconds, rate].map(|number| number.to_string())).arg(retention_ms);
        let patience = PATIENCE + Duration::from_secs(warm_up + 2 * seconds);
        let report = Process::start(&mut command, "producer", directory)?.report(patience)?;
        let both = RunStats::from_json(&report[0]).zip(RunStats::from_json(&report[1]));
        let (steady, full) = both.ok_or_else(|| format!("incomplete report of the producer: {report}"))?;
        Ok(RunStats { ops_per_s: full.ops_per_s, ..steady })
    }

    fn measure_plimsoll(&self, directory: &Path) -> Result<RunStats, String> {
        let start = || {
            let options = ClusterOptions { shards: 2, kafka_shards: 2, sealed: false, ..ClusterOptions::default() };
            let mut cluster = Cluster::new(&std::env::current_exe()?.with_file_name("plimsoll"), directory, &options)?;
            cluster.start_all().and_then(|()| cluster.await_leaders()).map(|leaders| (cluster, leaders[0]))
        };
        let (cluster, leader) = start().map_err(|error| error.to_string())?;
        let broker = cluster.config(leader).kafka.listen.expect("each node has a gateway");
        // The load is longer than the log.
        self.produce(&broker.to_string(), "0", directory)
    }

    fn measure_kafka(&self, directory: &Path) -> Result<RunStats, String> {
        let addresses = free_ports(6)?;
        let (brokers, controllers) = addresses.split_at(3);
        let voters = [0, 1, 2].map(|id| format!("{id}@{}", controllers[id])).join(",");
        let start = |id: usize| {
            let name = format!("kafka-{id}");
            let (data, path) = (directory.join(&name), directory.join(format!("{name}.properties")));
            let settings = format!(
                "node.id={id}\nprocess.roles=broker,controller\ncontroller.quorum.voters={voters}\n\
                 listeners=PLAINTEXT://{},CONTROLLER://{}\ncontroller.listener.names=CONTROLLER\nlog.dirs={}\n\
                 min.insync.replicas=2\nlog.flush.interval.messages=1\n",
                brokers[id],
                controllers[id],
                data.display()
            );
            std::fs::write(&path, settings).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
            let mut format = self.java("kafka.tools.StorageTool");
            format.args(["format", "--cluster-id", "plimsoll-bench", "--config"]).arg(&path);
            Process::start(&mut format, &name, directory)?.output(PATIENCE)?;
            Process::start(self.java("kafka.Kafka").arg(&path), &name, directory)
        };
        let mut processes = (0..3).map(start).collect::<Result<Vec<_>, _>>()?;
        let stats = self.produce(&brokers[0].to_string(), "604800000", directory);
        processes.iter_mut().try_for_each(Process::check_running).and(stats)
    }
}
