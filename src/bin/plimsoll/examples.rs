//! The examples at the end of each command's help.

use clap::Command;

/// Command lines without the program's name. Each belongs to the command that its first words name.
const EXAMPLES: &[&str] = &[
    "local --tls --kafka",
    "local --engine bank",
    "local --sqlite shop",
    "create --config /etc/plimsoll/node.toml",
    "create --empty --config /etc/plimsoll/node.toml",
    "node --config /etc/plimsoll/node.toml",
    "append --shard 0 --input records.txt",
    "append --shard 1 --input records.txt --resume",
    "read --shard 0 --from 1 --follow",
    "read --transactions --from-stamp 3/1500 --json --follow",
    "status --config client.toml",
    "status --members db1:7200 --cluster books --json",
    "wait --within 10min",
    "top --seconds 2",
    "why --seconds 10",
    "transfer --shard 0 --to 2",
    "transfer --all-from 2",
    "members list",
    "members add 4 5",
    "members add 6 --learner",
    "members remove 1 2",
    "members set 3 4 5 --learners 6",
    "members replace 3",
    "members promote 6",
    "release --shard 0 --through 5000",
    "charter --shard 3 --reclaim saved",
    "checkpoint --node 2 --within 10min",
    "resync --node 3",
    "accept-loss --dry-run",
    "backup /backup/monday --config /etc/plimsoll/node.toml",
    "backup /backup/monday --verify",
    "restore /backup/monday --dry-run",
    "restore /backup/monday --config /etc/plimsoll/node.toml",
    "import /srv/tables --config /etc/plimsoll/node.toml",
    "import /srv/app.db --config /etc/plimsoll/node.toml",
    "sqlite --advertise db1:8000 --config /etc/plimsoll/node.toml",
    "sqlite export copy.db --config /etc/plimsoll/node.toml",
    "sqlite export noon.db --backup /backup/series --through 2027-03-01T12:00:00Z",
    "kv put door open",
    "kv put door shut --expect open",
    "kv get door",
    "kv delete door",
    "kv list do",
    "kv watch door",
    "kv store",
    "kv import --state keys.state",
    "demo --engine",
    "demo --kills 3",
    "doctor --config /etc/plimsoll/node.toml",
    "reload --config /etc/plimsoll/node.toml",
    "way-back hold 0.1.3 --config /etc/plimsoll/node.toml",
    "way-back unhold --config /etc/plimsoll/node.toml",
    "cert books/authority --config books/node1/node.toml --client app",
    "cert books/authority --config books/node1/node.toml --revoke app",
    "config init db1 db2 db3 --cluster books",
    "config init db1 db2 db3 --cluster bank --engine",
    "config import-mako shard0.yml --output configs",
    "log verify /var/lib/plimsoll",
];

/// Adds the examples to a command and to all commands below it. `path` has the words that lead to the command.
pub(crate) fn add_to(command: Command, path: &str) -> Command {
    let own = EXAMPLES.iter().filter(|example| !path.is_empty() && format!("{example} ").starts_with(path));
    let lines: String = own.map(|example| format!("\n  plimsoll {example}")).collect();
    let command = if lines.is_empty() { command } else { command.after_help(format!("Examples:{lines}")) };
    command.mut_subcommands(|below| {
        let path = format!("{path}{} ", below.get_name());
        add_to(below, &path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_help(command: &mut Command) {
        for below in command.get_subcommands_mut().filter(|it| !it.is_hide_set() && it.get_name() != "help") {
            let help = below.render_help().to_string();
            assert!(help.contains("\nExamples:\n  plimsoll "), "{help}");
            let own = help.find("\nOptions:").expect("each command has --help");
            assert!(help.find("--members <").is_none_or(|shared| shared > help[own..].find("\n\n").unwrap_or(0) + own));
            check_help(below);
        }
    }

    #[test]
    fn every_command_shows_its_own_options_first_and_an_example_that_parses() {
        check_help(&mut crate::command());
        for example in EXAMPLES {
            let words = ["plimsoll"].into_iter().chain(example.split(' '));
            assert!(crate::command().try_get_matches_from(words).is_ok(), "{example}");
        }
    }
}
