//! `--fuzz`: replays the corpus of a target, and tries mutations of it without feedback from coverage. An input that
//! breaks a target is added to the corpus.

#[path = "../../../tests/fuzz/targets/mod.rs"]
mod targets;

use std::cell::RefCell;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use plimsoll::sim::fuzz::TargetParts;
use plimsoll::types::random::{Random, mix};

use crate::watchdog::Watchdog;

thread_local! {
    /// The corpus directory and the current input, for the panic hook.
    static CURRENT: RefCell<Option<(PathBuf, Vec<u8>)>> = const { RefCell::new(None) };
}

/// The mutations that a run tries after the corpus.
#[derive(Clone, Copy)]
pub(crate) struct Campaign {
    pub(crate) seed: u64,
    pub(crate) inputs_max: u64,
    pub(crate) time_max: Duration,
}

/// Adds the input that broke a target to the corpus.
pub(crate) fn save_current_input() {
    CURRENT.with_borrow(|current| {
        let Some((folder, input)) = current else { return };
        let name = input.iter().fold(0, |hash, &byte| mix(hash ^ u64::from(byte)));
        let path = folder.join(format!("{name:016x}"));
        match fs::create_dir_all(folder).and_then(|()| fs::write(&path, input)) {
            Ok(()) => eprintln!("input added to the corpus as {}", path.display()),
            Err(error) => eprintln!("{}: {error}", path.display()),
        }
    });
}

/// Runs the target with this name, or all targets. Returns whether each run was useful.
pub(crate) fn run(name: &str, campaign: Campaign) -> bool {
    match targets::find(name) {
        Ok(parts) => run_target(name, parts, campaign),
        Err(_) if name == "all" => targets::ALL.iter().all(|(name, parts)| run_target(name, *parts, campaign)),
        Err(error) => {
            eprintln!("{error}");
            false
        }
    }
}

fn run_target(name: &str, parts: TargetParts, campaign: Campaign) -> bool {
    println!("{name}: seed {}", campaign.seed);
    let corpus = targets::first_inputs(name, parts);
    let begin = Instant::now();
    let mut random = Random::new(campaign.seed);
    let mutations = (0..campaign.inputs_max).take_while(|_| begin.elapsed() < campaign.time_max);
    let (mut attempts, mut accepted) = (0_u64, 0_u64);
    let watchdog = Watchdog::new();
    for input in corpus.iter().cloned().chain(mutations.map(|_| parts.next(&corpus, &mut random))) {
        CURRENT.set(Some((targets::corpus_directory(name), input.clone())));
        attempts += 1;
        watchdog.start(format!("{name}: seed {}, input {attempts}", campaign.seed));
        accepted += u64::from((parts.attempt)(&input));
    }
    CURRENT.set(None);
    println!("{name}: {attempts} inputs, {accepted} accepted, no failure");
    // If no input was accepted, nothing behind the first check was tested.
    accepted > 0
}
