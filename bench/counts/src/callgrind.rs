//! Runs a load under Callgrind, and reads the counts of its steps.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::meters::{BEGIN_CALL, KEEP_CALL};

/// Lets the C library choose the same code on every processor: SSE2, without `rep movsb` and non-temporal stores.
const TUNABLES: &str = "glibc.cpu.hwcaps=-AVX,-AVX2,-AVX512F,-AVX512VL,-AVX_Fast_Unaligned_Load,-BMI2,-ERMS,-FSRM,\
                        -SSSE3,-SSE4_1,-SSE4_2,-RTM:glibc.cpu.x86_non_temporal_threshold=0x10000000";

const LABEL: &str = "desc: Trigger: Client Request: ";

/// The counts of one step.
pub(crate) struct CountedStep {
    pub(crate) block: usize,
    /// The lane or thread that has run.
    pub(crate) part: String,
    pub(crate) instructions: u64,
    pub(crate) system_calls: u64,
    pub(crate) allocations: u64,
    pub(crate) copied_bytes: u64,
    pub(crate) frames: u64,
    pub(crate) written_bytes: u64,
    pub(crate) log_bytes: u64,
    /// The instructions that each function runs itself. The functions that it calls are counted apart.
    pub(crate) functions: BTreeMap<String, u64>,
}

/// Runs this program with these arguments under Callgrind.
pub(crate) fn run(arguments: &[&str]) -> Result<Vec<CountedStep>, String> {
    let own = std::env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
    let file = own.with_extension(format!("{}.callgrind", std::process::id()));
    let trace_file = file.with_extension("trace");
    let mut command = Command::new("valgrind");
    command.args(["--command-line-only=yes", "--tool=callgrind", "--quiet", "--vgdb=no", "--collect-atstart=no"]);
    command.args(["--trace-syscalls=yes", "--combine-dumps=yes", "--compress-strings=no", "--separate-threads=yes"]);
    command.arg(format!("--log-file={}", trace_file.display()));
    command.arg(format!("--callgrind-out-file={}", file.display())).arg(&own).args(arguments);
    let output = command.env("GLIBC_TUNABLES", TUNABLES).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("valgrind cannot run ({error}); Debian: apt-get install valgrind"))?;
    let text = take_text(&file);
    let trace = take_text(&trace_file);
    if !output.status.success() {
        return Err(format!("a load has failed ({}):\n{}", output.status, String::from_utf8_lossy(&output.stderr)));
    }
    parse(&text?, &trace?).ok_or_else(|| "cannot read the counts that this version of Valgrind has written".to_owned())
}

/// Reads a file, and removes it.
fn take_text(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let _ = std::fs::remove_file(path);
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn parse(text: &str, trace: &str) -> Option<Vec<CountedStep>> {
    let mut steps: Vec<_> = text.split(LABEL).skip(1).map(parse_step).collect::<Option<_>>()?;
    let calls = count_calls(trace)?;
    for (step, calls) in steps.iter_mut().zip(&calls) {
        step.system_calls += calls;
    }
    (steps.len() == calls.len()).then_some(steps)
}

/// Returns the system calls of each counted step. Callgrind's own count is not used, because it may charge the return
/// of a blocked call to another thread.
fn count_calls(trace: &str) -> Option<Vec<u64>> {
    let mut by_thread: BTreeMap<&str, u64> = BTreeMap::new();
    let mut steps = Vec::new();
    for entry in trace.split("SYSCALL[").skip(1) {
        let (thread, rest) = entry.split_once("](")?;
        let (number, rest) = rest.split_once(')')?;
        let count = by_thread.entry(thread).or_default();
        match number.trim().parse().ok()? {
            // The return of a call that was listed when it began.
            _ if rest.starts_with(" ...") => {}
            BEGIN_CALL => *count = 0,
            KEEP_CALL => steps.push(*count),
            _ => *count += 1,
        }
    }
    Some(steps)
}

/// Reads the text that follows [`LABEL`].
fn parse_step(text: &str) -> Option<CountedStep> {
    let mut lines = text.lines();
    let mut label = lines.next()?.split(' ');
    let block = label.next()?.parse().ok()?;
    let part = label.next()?.to_owned();
    let meters: Vec<u64> = label.map(|word| word.parse().ok()).collect::<Option<_>>()?;
    let [system_calls, allocations, copied_bytes, frames, written_bytes, log_bytes] = meters.try_into().ok()?;
    let summary = lines.find_map(|line| line.strip_prefix("summary:"))?;
    let mut step = CountedStep {
        block,
        part,
        instructions: summary.trim().parse().ok()?,
        system_calls,
        allocations,
        copied_bytes,
        frames,
        written_bytes,
        log_bytes,
        functions: BTreeMap::new(),
    };
    let mut function = "";
    while let Some(line) = lines.next() {
        if line.starts_with("totals:") {
            return Some(step);
        } else if let Some(name) = line.strip_prefix("fn=") {
            function = name;
        } else if line.starts_with("calls=") {
            // The next line has the costs of the called function.
            lines.next()?;
        } else if line.starts_with(|first: char| first.is_ascii_digit() || "+-*".contains(first)) {
            // A position, and the instructions.
            let instructions: u64 = line.split_whitespace().nth(1).unwrap_or("0").parse().ok()?;
            *step.functions.entry(function.to_owned()).or_default() += instructions;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_has_only_the_calls_of_its_own_thread() {
        let trace = "SYSCALL[7,1](202) sys_futex ( 0x1 ) --> [async] ... \n\
                     SYSCALL[7,2](110) sys_getppid ()[sync] --> Success(0x6) \n\
                     SYSCALL[7,2](1) sys_write ( 5 ) --> [async] ... \n\
                     SYSCALL[7,1](202) ... [async] --> Success(0x1) \n\
                     SYSCALL[7,1](202) sys_futex ( 0x1 ) --> [async] ... \n\
                     SYSCALL[7,2](1) ... [async] --> Success(0x8) \n\
                     SYSCALL[7,2](111) sys_getpgrp ()[sync] --> Success(0x6) \n\
                     SYSCALL[7,1](110) sys_getppid ()[sync] --> Success(0x6) \n\
                     SYSCALL[7,1](111) sys_getpgrp ()[sync] --> Success(0x6) \n";
        assert_eq!(count_calls(trace), Some(vec![1, 0]));
    }
}
