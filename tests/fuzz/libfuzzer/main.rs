//! Runs one fuzz target under libFuzzer. `tests/fuzz/run` builds and starts this program.
//!
//! `PLIMSOLL_FUZZ_TARGET` names the target; without it, the program lists all names. The program writes the target's
//! first inputs into the directory that its first argument names. libFuzzer reads all arguments.

#![cfg_attr(feature = "link", no_main)]

#[path = "../targets/mod.rs"]
mod targets;

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{env, fs, process};

use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use plimsoll::sim::fuzz::TargetParts;

static TARGET: OnceLock<TargetParts> = OnceLock::new();

/// Whether libFuzzer has finished the first inputs.
static IS_MUTATING: AtomicBool = AtomicBool::new(false);

static ACCEPTED_MUTATIONS: AtomicU64 = AtomicU64::new(0);

#[cfg(not(feature = "link"))]
fn main() -> process::ExitCode {
    eprintln!("this build has no libFuzzer; use tests/fuzz/run");
    process::ExitCode::FAILURE
}

fuzz_target!(init: start(), |input: &[u8]| attempt(input));

fuzz_mutator!(|bytes: &mut [u8], len_bytes: usize, bytes_max: usize, seed: u32| {
    IS_MUTATING.store(true, Ordering::Relaxed);
    let len_bytes = fuzzer_mutate(bytes, len_bytes, bytes_max);
    // Some inputs keep their wrong checksums.
    if !seed.is_multiple_of(8) {
        (TARGET.wait().repair)(&mut bytes[..len_bytes]);
    }
    len_bytes
});

fn start() {
    let Ok(name) = env::var("PLIMSOLL_FUZZ_TARGET") else {
        for (name, _) in targets::ALL {
            println!("{name}");
        }
        process::exit(0);
    };
    if let Err(error) = select(&name) {
        eprintln!("{error}");
        process::exit(2);
    }
}

fn select(name: &str) -> Result<(), String> {
    let parts = targets::find(name)?;
    let directory = PathBuf::from(env::args_os().nth(1).ok_or("name an empty directory for the corpus")?);
    for (number, input) in targets::first_inputs(name, parts).into_iter().enumerate() {
        let path = directory.join(format!("first-{number}"));
        fs::write(&path, input).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    TARGET.get_or_init(|| parts);
    Ok(())
}

fn attempt(input: &[u8]) {
    if (TARGET.wait().attempt)(input) && IS_MUTATING.load(Ordering::Relaxed) {
        let accepted = ACCEPTED_MUTATIONS.fetch_add(1, Ordering::Relaxed) + 1;
        // libFuzzer ends the process without a call, so there is no final count.
        if accepted.is_power_of_two() {
            eprintln!("accepted mutations: {accepted}");
        }
    }
}
