//! `plimsoll top`: shows the nodes of a cluster, their rates and latencies, again and again.

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use clap::Args;
use plimsoll::client::overview::{NodeActivity, Overview};

use crate::common::ClusterArgs;
use crate::keys::Keyboard;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};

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

/// The longest wait for a key.
const KEY_PAUSE: Duration = Duration::from_millis(50);

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let (mut client, options) = arguments.target.connect()?;
    let shards = 0..client.shards();
    let mut before = Overview::collect(&mut client, shards.clone(), options.deadline);
    let mut shown = 0;
    let keyboard = Keyboard::open();
    // The terminal must get its echo back.
    let interrupt = keyboard.as_ref().map(|_| Interrupt::listen()).transpose()?;
    let mut seconds = arguments.seconds;
    while arguments.count.is_none_or(|count| shown < count) {
        match keyboard.as_ref().zip(interrupt.as_ref()) {
            Some((keyboard, interrupt)) if !await_picture(keyboard, interrupt, &mut seconds) => break,
            Some(_) => {}
            None => std::thread::park_timeout(Duration::from_secs(seconds)),
        }
        let after = Overview::collect(&mut client, shards.clone(), options.deadline);
        let clear = if std::io::stdout().is_terminal() { CLEAR } else { "" };
        print_line(&format!("{clear}{}", picture(&before, &after)));
        if keyboard.is_some() {
            print_line(&format!("\nevery {seconds} s    q: quit    p: pause    + and -: change the time"));
        }
        (before, shown) = (after, shown + 1);
    }
    Ok(if before.unserved().is_empty() { CommandResult::Passed } else { CommandResult::Failed })
}

/// Handles keys until the next picture is due. Returns false if the user quits.
fn await_picture(keyboard: &Keyboard, interrupt: &Interrupt, seconds: &mut u64) -> bool {
    let begun = Instant::now();
    let mut is_paused = false;
    while is_paused || begun.elapsed().as_secs() < *seconds {
        match keyboard.next(KEY_PAUSE) {
            _ if interrupt.is_set() => return false,
            Some(b'q' | b'Q') => return false,
            Some(b'p' | b'P' | b' ') => {
                is_paused = !is_paused;
                print_line(if is_paused { "paused; p continues" } else { "" });
            }
            Some(b'+') => *seconds = (*seconds + 1).min(3600),
            Some(b'-') => *seconds = (*seconds - 1).max(1),
            _ => {}
        }
    }
    true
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
