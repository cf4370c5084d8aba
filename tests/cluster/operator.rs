//! An operator who follows the manual.

use std::path::Path;
use std::process::{Command, Output};

use plimsoll::local::Cluster;
use plimsoll::types::NodeId;
use rustix::process::Signal;

use crate::ledger::Ledger;

/// The pages whose commands the tests run.
const PAGES: [&str; 5] = [
    include_str!("../../docs/security.md"),
    include_str!("../../CHANGELOG.md"),
    include_str!("../../docs/members.md"),
    include_str!("../../docs/disks.md"),
    include_str!("../../docs/backups.md"),
];

/// Runs the first command in [`PAGES`] that begins like this, with other paths for those with these beginnings.
pub(crate) fn run_documented(program: &Path, beginning: &str, paths: &[(&str, &Path)]) -> Output {
    let line = PAGES.into_iter().flat_map(str::lines).find(|line| line.starts_with(beginning));
    let line = line.expect("a page has this command");
    let arguments = line.split_whitespace().skip(1).map(|argument| {
        let path = paths.iter().find(|(documented, _)| argument.starts_with(documented));
        path.map_or(argument.as_ref(), |(_, path)| path.as_os_str())
    });
    Command::new(program).args(arguments).output().unwrap()
}

/// Returns all commands in a section of [`PAGES`]. A block of `text` shows output.
pub(crate) fn documented_commands(heading: &str) -> impl Iterator<Item = &'static str> {
    let heading = format!("\n## {heading}\n");
    let (_, section) = PAGES.iter().find_map(|page| page.split_once(&heading)).expect("a page has this section");
    let section = section.split("\n## ").next().unwrap();
    let blocks = section.split("```").skip(1).step_by(2);
    blocks.filter(|block| !block.starts_with("text\n")).flat_map(|block| block.trim().lines())
}

pub(crate) fn assert_done(output: &Output) {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Does what a documented command does on the machine of a node, while the client submits.
pub(crate) fn follow(cluster: &mut Cluster, ledger: &mut Ledger, id: NodeId, command: &str) {
    match command {
        "systemctl disable --now plimsoll" => stop(cluster, ledger, id),
        "systemctl enable --now plimsoll" => cluster.start(id).unwrap(),
        "systemctl restart plimsoll" => {
            stop(cluster, ledger, id);
            cluster.start(id).unwrap();
        }
        _ => assert_done(&run_under_load(cluster, ledger, id, command)),
    }
}

fn stop(cluster: &mut Cluster, ledger: &mut Ledger, id: NodeId) {
    cluster.signal(id, Signal::TERM).unwrap();
    ledger.load(4, |_| cluster.try_wait(id).unwrap().is_some());
    assert_eq!(cluster.wait(id).unwrap().code(), Some(0), "{}", cluster.log_tail(id));
}

fn run_under_load(cluster: &Cluster, ledger: &mut Ledger, id: NodeId, command: &str) -> Output {
    std::thread::scope(|scope| {
        let paths = [("/etc/plimsoll/", cluster.config_path(id))];
        let program = cluster.program();
        let run = scope.spawn(move || run_documented(program, command, &paths));
        ledger.load(4, |_| run.is_finished());
        run.join().unwrap()
    })
}
