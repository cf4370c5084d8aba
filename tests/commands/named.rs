//! Every command named in a message, document or script exists, with the named options.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::{output_texts, run};

const SOURCES: &[&str] = &[
    "src",
    "bench",
    "deploy",
    "docs",
    "examples",
    "include",
    "tests",
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "tuning.md",
];

#[test]
fn every_named_command_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    SOURCES.iter().for_each(|source| collect(&root.join(source), &mut files));
    let (mut helps, mut wrong, mut count) = (BTreeMap::new(), Vec::new(), 0);
    for path in files.iter().filter(|path| !path.ends_with("tests/commands/named.rs")) {
        let Ok(text) = fs::read_to_string(path) else { continue };
        let is_script = path.extension().is_some_and(|extension| extension == "sh" || extension == "service");
        // `bench` passes `--help` on to plimsoll-bench, which these tests do not build.
        for command in find_commands(&text, is_script).into_iter().filter(|command| command != "bench") {
            count += 1;
            if let Err(why) = check(&command, &mut helps) {
                wrong.push(format!("{}: {command}: {why}", path.strip_prefix(root).unwrap().display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(count > 50, "only {count} commands were found");
}

#[test]
fn missing_commands_are_detected() {
    let page = "see `plimsoll log\n/// verify DIR`, or `plimsoll verify`.\n```\ntarget/release/plimsoll read --stale --quick; plimsoll\n```\n";
    let found = find_commands(page, false);
    assert_eq!(found, ["log verify DIR", "verify", "read --stale --quick"]);
    let results: Vec<_> = found.iter().map(|command| check(command, &mut BTreeMap::new()).is_ok()).collect();
    assert_eq!(results, [true, false, false]);
}

/// Returns the arguments after each "plimsoll" in code spans, which may continue on the next line, scripts and blocks.
fn find_commands(text: &str, is_script: bool) -> Vec<String> {
    let mut commands = Vec::new();
    let (mut joined, mut is_code) = (String::new(), is_script);
    for line in text.lines() {
        let line = line.trim_start().trim_start_matches(['/', '!', '#', '*']).trim_end_matches('\\').trim();
        if line.starts_with("```") {
            is_code = !is_code;
        } else if is_code {
            let mut rest = line;
            while let Some(at) = rest.find("plimsoll ") {
                let before = &rest[..at];
                let is_program =
                    before.is_empty() || [" ", "(", "=", "bin/", "release/"].iter().any(|end| before.ends_with(end));
                rest = &rest[at + "plimsoll ".len()..];
                // In `runuser -u plimsoll -- COMMAND`, the word is a user.
                if is_program && !rest.starts_with("-- ") {
                    commands.push(rest.split(['&', '|', ';', '>', ')', '#']).next().unwrap().trim().to_owned());
                }
            }
        }
        joined += line;
        joined.push(' ');
    }
    let spans = joined.split("`plimsoll ").skip(1).filter_map(|rest| rest.split('`').next());
    let mut all: Vec<String> = spans.map(str::to_owned).collect();
    all.append(&mut commands);
    all.retain(|command| command.starts_with(|first: char| first.is_ascii_lowercase() || first == '-'));
    all
}

/// Runs the command's `--help`, and looks for the named options in it.
fn check(command: &str, helps: &mut BTreeMap<String, Result<String, String>>) -> Result<(), String> {
    let words: Vec<&str> = command.split_whitespace().collect();
    let is_name = |word: &&&str| word.chars().all(|letter| letter.is_ascii_lowercase() || letter == '-');
    let path: Vec<&str> = words.iter().take_while(is_name).take_while(|word| !word.starts_with('-')).copied().collect();
    let help = helps.entry(path.join(" ")).or_insert_with(|| {
        let output = run(&[&path[..], &["--help"]].concat());
        let (printed, errors) = output_texts(&output);
        if output.status.success() { Ok(printed) } else { Err(errors.lines().next().unwrap_or_default().to_owned()) }
    });
    let help = help.as_ref().map_err(String::clone)?;
    let known: Vec<&str> = help.split(|letter: char| !letter.is_alphanumeric() && letter != '-').collect();
    let options = words.iter().map(|word| word.split(['=', ',']).next().unwrap());
    match options.filter(|word| word.starts_with('-')).find(|option| !known.contains(option)) {
        Some(option) => Err(format!("no option {option}")),
        None => Ok(()),
    }
}

fn collect(path: &Path, files: &mut Vec<PathBuf>) {
    match fs::read_dir(path) {
        Ok(entries) => entries.for_each(|entry| collect(&entry.unwrap().path(), files)),
        Err(_) => files.push(path.to_owned()),
    }
}
