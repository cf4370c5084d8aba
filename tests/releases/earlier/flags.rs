//! Every subcommand, flag and named value in the release's help is still accepted. Today's help may hide it.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output};

use crate::{assert_removals_are_listed, earlier, today};

/// Arguments that no help lists.
const HIDDEN: [&str; 2] = ["manual", "node --with-parent"];

/// This subcommand only starts `plimsoll-bench`, which the guard does not build.
const BENCH: &str = "bench";

/// Parses arguments without running the command: the request for help comes last.
fn parse(program: &Path, arguments: &str, help: &str) -> Output {
    Command::new(program).args(arguments.split_whitespace()).arg(help).output().unwrap()
}

/// Returns the rows below a heading of the help.
fn rows<'a>(help: &'a str, heading: &'a str) -> impl Iterator<Item = &'a str> {
    help.lines().skip_while(move |line| *line != heading).skip(1).take_while(|line| !line.is_empty()).map(str::trim)
}

/// Collects the uses of a subcommand of the release: alone, with each flag, and with each named value.
fn collect_uses(command: &str, uses: &mut Vec<String>) {
    uses.push(command.to_owned());
    let help = String::from_utf8(parse(&earlier(), command, "-h").stdout).unwrap();
    for row in help.lines().map(str::trim).filter(|row| row.starts_with('-')) {
        let values = row.split_once("[possible values: ").map(|(_, rest)| rest.split(']').next().unwrap());
        for flag in row.split([' ', ',']).filter(|word| !word.is_empty()).take_while(|word| word.starts_with('-')) {
            uses.push(format!("{command} {flag}"));
            for value in values.iter().flat_map(|values| values.split(", ")) {
                uses.push(format!("{command} {flag} {value}"));
            }
        }
    }
    for name in rows(&help, "Commands:").filter_map(|row| row.split(' ').next()) {
        if name != "help" && name != BENCH {
            collect_uses(format!("{command} {name}").trim(), uses);
        }
    }
}

/// How a parser takes the arguments.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Accepted,
    NeedsValue,
    Rejected,
}

fn verdict(program: &Path, arguments: &str) -> Verdict {
    let output = parse(program, arguments, "--help");
    if output.status.success() {
        Verdict::Accepted
    } else if String::from_utf8_lossy(&output.stderr).contains("a value is required") {
        Verdict::NeedsValue
    } else {
        Verdict::Rejected
    }
}

#[test]
fn commands_and_flags_remain() {
    let mut uses = Vec::from(HIDDEN.map(str::to_owned));
    collect_uses("", &mut uses);
    assert!(uses.len() > 80, "only {} uses were found", uses.len());
    let mut lost = BTreeSet::new();
    for arguments in uses {
        let (before, now) = (verdict(&earlier(), &arguments), verdict(today(), &arguments));
        assert_ne!(before, Verdict::Rejected, "the help was misread: {arguments}");
        if now != before && now != Verdict::Accepted {
            lost.insert(arguments);
        }
    }
    let bench = parse(today(), BENCH, "--help");
    if String::from_utf8_lossy(&bench.stderr).contains("unrecognized subcommand") {
        lost.insert(BENCH.to_owned());
    }
    assert_removals_are_listed("command", &lost);
}
