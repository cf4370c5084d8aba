//! `plimsoll top`: shows the nodes of a cluster, their rates and latencies, again and again.

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use plimsoll::client::overview::{NodeActivity, Overview};

use crate::common::ClusterArgs;
use plimsoll::local::program::{CommandError, CommandResult, print_line};

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: ClusterArgs,
    /// Time between two pictures in seconds, up to 3600
    #[arg(long, default_value_t = 1, value_parser = crate::units::up_to_an_hour)]
    seconds: u64,
    /// Number of pictures [default: until the command is interrupted]
    #[arg(long)]
    count: Option<u64>,
}

/// Moves the cursor to the top left and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let (mut client, options) = arguments.target.connect()?;
    let shards = 0..client.shards();
    let mut before = Overview::collect(&mut client, shards.clone(), options.deadline);
    let mut shown = 0;
    while arguments.count.is_none_or(|count| shown < count) {
        std::thread::park_timeout(Duration::from_secs(arguments.seconds));
        let after = Overview::collect(&mut client, shards.clone(), options.deadline);
        let clear = if std::io::stdout().is_terminal() { CLEAR } else { "" };
        print_line(&format!("{clear}{}", picture(&before, &after)));
        (before, shown) = (after, shown + 1);
    }
    Ok(if before.unserved().is_empty() { CommandResult::Passed } else { CommandResult::Failed })
}

fn picture(before: &Overview, after: &Overview) -> String {
    let mut picture = format!(
        "{after}\n\n{:>4} {:>6} {:>10} {:>9} {:>9} {:>9} {:>9} {:>5} {:>9}",
        "node", "leads", "commits/s", "p50", "p99", "p99.9", "disk p99", "log", "behind"
    );
    for node in after.activity_since(before) {
        picture += &if node.answers { row(&node) } else { format!("\n{:>4} does not answer", node.node) };
    }
    if let Some(engines) = after.describe_engines() {
        picture += &format!("\n{engines}");
    }
    for problem in after.problems() {
        picture += &format!("\n- {problem}");
    }
    picture
}

fn row(activity: &NodeActivity) -> String {
    let NodeActivity { node, leads, commits_per_s, commit, disk_p99, log_used_permille, behind, .. } = activity;
    let [p50, p99, p999] = commit.map(show);
    format!(
        "\n{node:>4} {leads:>6} {commits_per_s:>10.0} {p50:>9} {p99:>9} {p999:>9} {:>9} {:>3} % {behind:>9}",
        show(*disk_p99),
        log_used_permille / 10
    )
}

fn show(latency: Option<Duration>) -> String {
    latency.map_or("-".to_owned(), |latency| format!("{latency:.1?}"))
}
