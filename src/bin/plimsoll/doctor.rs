//! `plimsoll doctor`: checks this machine for a node, and says how to fix what is missing.

use std::path::PathBuf;

use clap::Args;
use plimsoll::config::Config;
use plimsoll::doctor::{Rating, Report, examine};

use plimsoll::local::program::{CommandError, CommandResult, print_line};

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Configuration to check; the exit code is 1 if this machine lacks something that it needs
    /// [default: $PLIMSOLL_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// User that will run the node [default: the service's user, or the owner of the data directory]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let file = crate::places::named(arguments.config.as_deref());
    let config = file.as_deref().map(Config::load).transpose().map_err(CommandError::new)?;
    let mut report = examine(config.as_ref());
    match (&config, &file) {
        (Some(config), Some(file)) => report.check_rights(config, file, arguments.user.as_deref()),
        _ if arguments.user.is_some() => return Err(CommandError("--user needs --config; add it".to_owned())),
        _ => {}
    }
    if arguments.json {
        print_line(&serde_json::to_string_pretty(&report).map_err(CommandError::new)?);
    } else {
        print_report(&report, config.is_some());
    }
    Ok(if report.unmet.is_empty() { CommandResult::Passed } else { CommandResult::Failed })
}

fn print_report(report: &Report, is_configured: bool) {
    let width = report.findings.iter().map(|finding| finding.topic.chars().count()).max().unwrap_or(0);
    for finding in &report.findings {
        print_line(&format!("{:<15}  {:<width$}  {}", finding.standing, finding.topic, finding.found));
        if let Some(advice) = &finding.advice {
            print_line(&format!("{:<15}  {:<width$}  do: {advice}", "", ""));
        }
    }
    for unmet in &report.unmet {
        print_line(&format!("NOT MET          {unmet}"));
    }
    if is_configured && report.unmet.is_empty() {
        let mut missing = report.findings.iter().filter(|finding| finding.standing == Rating::Missing);
        if missing.clone().any(|finding| finding.topic == "free space") {
            print_line(
                "the configuration is usable, but the log does not fit its filesystem; see the lines with \"missing\"",
            );
        } else if missing.any(|finding| finding.topic.starts_with("RDMA") || finding.topic.starts_with("DPDK")) {
            print_line("the node can start, but cannot use every link of `link`; see the lines with \"missing\"");
        } else if report.findings.iter().any(|finding| finding.topic == "upgrade") {
            print_line("the node can start; before its restart, see the lines with \"upgrade\"");
        } else {
            print_line("this machine has everything that the configuration needs");
        }
    }
}
