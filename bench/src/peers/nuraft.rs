//! NuRaft's side of the comparison: the C++ program beside this file, built against an installed NuRaft. One event loop
//! in the leader's process serves all clients.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::process::Process;
use super::stats::{RunStats, Workload};

/// The environment variable with the directory in which NuRaft is installed.
const PREFIX_VARIABLE: &str = "NURAFT_PREFIX";

const DEFAULT_PREFIX: &str = "/usr/local";

/// Time for the creation of the logs, the election, the warm-up, and a slow disk.
const PATIENCE: Duration = Duration::from_secs(120);

/// Builds the program unless it is up to date, and checks that it can make its network namespace. Returns its path.
pub(super) fn build() -> Result<PathBuf, String> {
    let prefix = std::env::var_os(PREFIX_VARIABLE).map_or(DEFAULT_PREFIX.into(), PathBuf::from);
    let prefix = std::path::absolute(&prefix).unwrap_or(prefix);
    let Ok(installed_at) = prefix.join("include/libnuraft/nuraft.hxx").metadata().and_then(|file| file.modified())
    else {
        return Err(format!(
            "NuRaft is not installed in {}; set {PREFIX_VARIABLE} to the directory with its include and lib",
            prefix.display()
        ));
    };
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/peers/nuraft/main.cpp");
    let text = std::fs::read(&source)
        .map_err(|error| format!("cannot read {} ({error}); run this benchmark with cargo", source.display()))?;
    let mut hasher = DefaultHasher::new();
    (text, &prefix, installed_at).hash(&mut hasher);
    let own = std::env::current_exe().map_err(|error| format!("finding this program: {error}"))?;
    let program = own.with_file_name(format!("plimsoll-bench-nuraft-{:016x}", hasher.finish()));
    if !program.is_file() {
        compile(&source, &prefix, &program)?;
    }
    run(Command::new(&program).arg("-check"), "NuRaft's driver")?;
    Ok(program)
}

fn compile(source: &Path, prefix: &Path, program: &Path) -> Result<(), String> {
    let unfinished = program.with_extension(std::process::id().to_string());
    let libraries = prefix.join("lib");
    let mut command = Command::new("c++");
    command.args(["-std=c++23", "-O2", "-pthread", "-o"]).arg(&unfinished).arg(source);
    command.arg("-isystem").arg(prefix.join("include")).arg("-L").arg(&libraries);
    command.arg(format!("-Wl,-rpath,{}", libraries.display())).arg("-lnuraft");
    run(&mut command, "c++ for NuRaft's driver")?;
    std::fs::rename(&unfinished, program).map_err(|error| format!("cannot create {}: {error}", program.display()))
}

fn run(command: &mut Command, name: &str) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| format!("{name} cannot run: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(format!("{name} failed: {}", errors.lines().take(8).collect::<Vec<_>>().join("\n")))
}

/// Starts a fresh cluster in `directory`, loads it for `seconds`, and stops it.
pub(super) fn measure(program: &Path, workload: &Workload, seconds: u64, directory: &Path) -> Result<RunStats, String> {
    let mut command = Command::new(program);
    command.args(["-bytes", &workload.bytes.to_string(), "-seconds", &seconds.to_string()]);
    command.args(["-window", &(workload.clients * workload.outstanding).to_string()]);
    command.args(["-rate", &workload.rate.unwrap_or(0).to_string()]).arg("-dir").arg(directory);
    let report = Process::start(&mut command, "nuraft", directory)?.report(Duration::from_secs(seconds) + PATIENCE)?;
    RunStats::from_json(&report).ok_or_else(|| format!("incomplete report of NuRaft: {report}"))
}
