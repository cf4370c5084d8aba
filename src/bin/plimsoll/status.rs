//! `plimsoll status`: says whether all is well, and shows every shard on every node.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use plimsoll::client::ClientError;
use plimsoll::client::overview::{ClusterProblem, EngineActivity, NodeTransfer, Overview};
use plimsoll::types::{NodeSet, ShardId};
use serde_json::json;

use crate::common::ClusterArgs;
use plimsoll::client::ContinuousBackup;
use plimsoll::local::program::{CommandError, CommandResult, print_line};

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: ClusterArgs,
    /// Shard to show [default: all]
    #[arg(long)]
    shard: Option<u32>,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let (mut client, options) = arguments.target.connect()?;
    let shards = match arguments.shard {
        Some(shard) if shard >= client.shards() => {
            return Err(ClientError::NoSuchShard { shard: ShardId(shard), shards: client.shards() }.into());
        }
        Some(shard) => shard..shard + 1,
        None => 0..client.shards(),
    };
    let overview = Overview::collect(&mut client, shards.clone(), options.deadline);
    if arguments.json {
        print_line(&as_json(&overview, shards.len()));
    } else {
        print_line(&format!("{overview}"));
        overview.problems().iter().for_each(|problem| print_line(&format!("- {problem}")));
        overview.transfers().iter().for_each(|transfer| print_line(&format!("- {transfer}")));
        if let Some(engines) = overview.describe_engines() {
            print_line(&format!("\n{engines}\n{}", engine_table(&overview.engine_activities())));
        }
        print_line(&format!("\n{}", as_table(&overview, shards.clone().map(ShardId))));
        if arguments.shard.is_none() {
            print_line(&format!("\n{}", crate::charter::describe(&overview, shards)));
            let topics = overview.topics_without_retention().join(", ");
            if !topics.is_empty() {
                print_line(&format!(
                    "Kafka topics with retention.ms=0, which the log may overwrite at any time: {topics}"
                ));
            }
            let way_back = overview.way_back();
            print_line(&format!("\nrelease: {}", describe_releases(&overview)));
            print_line(&format!("level: {}\nway back: {way_back}", way_back.level));
            for ContinuousBackup { node, directory, lag, is_heard, .. } in overview.backups() {
                let least = if is_heard { "" } else { "at least " };
                print_line(&format!(
                    "backup: {directory} beside node {node}, with a lag of {least}{} s",
                    lag.as_secs()
                ));
            }
            if overview.has_bundles() {
                print_line("bundles: shard 0 holds the transactions of all streams");
            }
        }
    }
    Ok(if overview.unserved().is_empty() { CommandResult::Passed } else { CommandResult::Failed })
}

/// Returns the lines of `status` for the problem with this name, if one of `nodes` has it.
pub(crate) fn describe_problem(overview: &Overview, name: &str, nodes: NodeSet) -> Option<String> {
    let problems = overview.problems_by_node().into_iter();
    let found = problems.filter(|(kind, node, _)| kind.name == name && node.is_some_and(|node| nodes.contains(node)));
    let lines: Vec<String> = found.map(|(.., line)| line).collect();
    (!lines.is_empty()).then(|| lines.join(". Also, "))
}

/// Returns the nodes of each release, as in "0.1.3 on node 3; 0.2.0 on nodes 1, 2".
fn describe_releases(overview: &Overview) -> String {
    let mut releases: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for node in overview.nodes.iter().map(|answers| answers.node) {
        let release = overview.release_of(node).unwrap_or_else(|| "unknown".to_owned());
        releases.entry(release).or_default().push(node.to_string());
    }
    let parts = releases.iter().map(|(release, nodes)| {
        format!("{release} on {} {}", if nodes.len() == 1 { "node" } else { "nodes" }, nodes.join(", "))
    });
    parts.collect::<Vec<String>>().join("; ")
}

fn as_json(overview: &Overview, shards: usize) -> String {
    let answers = (0..shards).flat_map(|at| overview.nodes.iter().map(move |node| (node, &node.shards[at])));
    let rows = answers.map(|(node, (shard, status))| match status {
        Ok(status) => json!({
            "node": node.node.0, "shard": shard.0, "role": format!("{:?}", status.role).to_lowercase(),
            "term": status.term.0, "leader": status.leader.map(|leader| leader.0),
            "last_index": status.last.index.0, "last_term": status.last.term.0,
            "commit": status.commit.0, "durable": status.durable.0, "elections": status.elections,
            "log_used_percent": f64::from(status.log_used_permille) / 10.0,
            "purpose": overview.charter(*shard).map(|charter| charter.purpose.name()),
            "keeps": overview.charter(*shard).map(|charter| charter.rule.name()),
        }),
        Err(error) => json!({ "node": node.node.0, "shard": shard.0, "error": error.to_string() }),
    });
    let way_back = overview.way_back();
    let releases =
        overview.nodes.iter().map(|it| json!({ "node": it.node.0, "release": overview.release_of(it.node) }));
    let mut all = json!({
        "releases": releases.collect::<Vec<_>>(),
        "level": way_back.level.release(),
        "way_back": {
            "release": way_back.release, "held_for": way_back.held_for, "is_known": way_back.unknown.is_empty(),
            "holding": ids(way_back.holding), "without_hold": ids(way_back.without_hold),
            "earlier_nodes": ids(way_back.earlier_nodes), "earlier_engines": ids(way_back.earlier_engines),
            "earlier_backups": ids(way_back.earlier_backups),
        },
        "backups": overview.backups().iter().map(backup_as_json).collect::<Vec<_>>(),
        "transfers": overview.transfers().iter().map(transfer_as_json).collect::<Vec<_>>(),
        "has_bundles": overview.has_bundles(),
        "topics_without_retention": overview.topics_without_retention(),
        "verdict": overview.to_string(),
        "is_well": overview.is_well(),
        "is_served": overview.unserved().is_empty(),
        "spare_voters": overview.spare_voters(),
        "problems": overview.problems(),
        "findings": overview.findings().iter().map(finding_as_json).collect::<Vec<_>>(),
        "shards": rows.collect::<Vec<_>>(),
    });
    let engines = overview.engine_activities();
    if !engines.is_empty() {
        all["engines"] = engines.iter().map(engine_as_json).collect();
    }
    if let Some(failure) = overview.apply_failure() {
        all["apply_failure"] = json!({
            "first_stamp": failure.first.to_string(), "last_stamp": failure.last.to_string(),
            "nodes": ids(failure.nodes),
        });
    }
    all.to_string()
}

fn backup_as_json(backup: &ContinuousBackup) -> serde_json::Value {
    json!({
        "node": backup.node.0, "directory": backup.directory,
        "lag_s": backup.lag.as_secs_f64(), "silence_s": backup.silence.as_secs_f64(), "is_heard": backup.is_heard,
    })
}

fn transfer_as_json(transfer: &NodeTransfer) -> serde_json::Value {
    json!({
        "node": transfer.node.0, "kind": transfer.kind.name(), "bytes_per_s": transfer.bytes_per_s,
        "left_s": transfer.left.map(|left| left.as_secs_f64()),
    })
}

fn ids(nodes: NodeSet) -> Vec<u32> {
    nodes.iter().map(|node| node.0).collect()
}

fn engine_as_json(engine: &EngineActivity) -> serde_json::Value {
    let seconds = |time: Option<Duration>| time.map(|time| time.as_secs_f64());
    let [p50, p99, p999] = engine.safe.map(seconds);
    json!({
        "node": engine.node.0, "state": engine.state.name(), "has_diverged": engine.has_diverged,
        "is_refused": engine.is_refused, "address": engine.address, "transactions_per_s": engine.transactions_per_s,
        "safe_p50_s": p50, "safe_p99_s": p99, "safe_p999_s": p999, "lag_s": seconds(engine.lag),
        "checkpoint_age_s": seconds(engine.checkpoint_age), "are_checkpoints_checked": engine.are_checkpoints_checked,
        "checkpoint_duration_s": seconds(engine.checkpoint_duration),
        "comparison_age_s": seconds(engine.compared_ago),
    })
}

fn engine_table(engines: &[EngineActivity]) -> String {
    let mut table =
        "engine       tx/s   safe p50        p99      p99.9        lag checkpoint  save took   compared  address"
            .to_owned();
    let time =
        |time: Option<Duration>| time.map(|time| if time.is_zero() { "0".to_owned() } else { format!("{time:.1?}") });
    let ago = |time: Option<Duration>| time.map(|time| format!("{}s ago", time.as_secs()));
    for engine in engines {
        let rate = engine.transactions_per_s.map(|rate| rate.to_string());
        let [p50, p99, p999] = engine.safe.map(time);
        let took = time(engine.checkpoint_duration);
        table += &format!("\n{:<6}", format!("node {}", engine.node));
        for cell in [rate, p50, p99, p999, time(engine.lag), ago(engine.checkpoint_age), took, ago(engine.compared_ago)]
        {
            table += &format!(" {:>10}", cell.as_deref().unwrap_or("-"));
        }
        table += &format!("  {}", engine.address.as_deref().unwrap_or("-"));
    }
    if engines.iter().any(|it| it.checkpoint_age.is_some()) && !engines.iter().any(|it| it.are_checkpoints_checked) {
        table += "\nThe checkpoints are unchecked: no running engine has compared a digest after `load`.";
    }
    table
}

fn finding_as_json(finding: &ClusterProblem) -> serde_json::Value {
    let nodes: Vec<u32> = finding.nodes.iter().map(|node| node.0).collect();
    json!({ "problem": finding.name, "effect": finding.effect, "nodes": nodes, "shards": finding.shards })
}

fn as_table(overview: &Overview, shards: impl Iterator<Item = ShardId>) -> String {
    let mut table = format!(
        "{:>5} {:>4} {:<12} {:>5} {:>6} {:>13} {:>13} {:>13}",
        "shard", "node", "role", "term", "leader", "last", "durable", "commit"
    );
    for shard in shards {
        for node in &overview.nodes {
            table += &match node.status(shard) {
                Some(status) => format!(
                    "\n{shard:>5} {:>4} {:<12} {:>5} {:>6} {:>13} {:>13} {:>13}",
                    node.node,
                    format!("{:?}", status.role).to_lowercase(),
                    status.term,
                    status.leader.map_or("-".to_owned(), |leader| leader.to_string()),
                    status.last.index,
                    status.durable,
                    status.commit
                ),
                None => format!("\n{shard:>5} {:>4} does not answer", node.node),
            };
        }
    }
    table
}
