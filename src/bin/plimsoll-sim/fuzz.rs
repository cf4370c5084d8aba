//! `--fuzz`: runs the targets of `plimsoll::sim::fuzz`. An input that breaks a target is added to the corpus, which
//! later runs try first.

use std::cell::RefCell;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

#[cfg(feature = "node")]
use plimsoll::kafka::fuzz as kafka;
use plimsoll::sim::fuzz::{Fuzzer, Target};
use plimsoll::types::random::{Random, mix};

thread_local! {
    /// The corpus directory and the current input, for the panic hook.
    static CURRENT: RefCell<Option<(PathBuf, Vec<u8>)>> = const { RefCell::new(None) };
}

/// The mutations that a run tries after the corpus.
#[derive(Clone, Copy)]
pub(crate) struct Campaign {
    pub(crate) seed: u64,
    pub(crate) length: Length,
}

#[derive(Clone, Copy)]
pub(crate) enum Length {
    Time(Duration),
    Inputs(u64),
}

impl Length {
    fn is_reached(self, begin: Instant, mutations: u64) -> bool {
        match self {
            Length::Time(time) => begin.elapsed() >= time,
            Length::Inputs(count) => mutations >= count,
        }
    }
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

fn corpus(folder: &Path) -> Vec<Vec<u8>> {
    let Ok(entries) = fs::read_dir(folder) else { return Vec::new() };
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths.iter().filter_map(|path| fs::read(path).ok()).collect()
}

/// Runs one target, starting with its corpus. Returns whether the run was useful.
pub(crate) fn run(name: &str, campaign: Campaign) -> bool {
    println!("{name}: seed {}", campaign.seed);
    let folder = PathBuf::from("tests/corpus").join(name);
    let corpus = corpus(&folder);
    let target = match name {
        #[cfg(feature = "node")]
        "config" => return run_mutations(name, &folder, [corpus, vec![SAMPLE.into()]].concat(), campaign, try_config),
        #[cfg(feature = "node")]
        "kafka" => return run_mutations(name, &folder, [corpus, kafka::samples()].concat(), campaign, kafka::attempt),
        "wire" => Target::Wire,
        "ethernet" => Target::Ethernet,
        "log" => Target::Log,
        "raft" => Target::Raft,
        "datagram" => Target::Datagram,
        "datagram-link" => Target::DatagramLink,
        _ => {
            eprintln!(
                "unknown fuzz target {name}; use wire, ethernet, log, raft, datagram or datagram-link, or config or kafka \
                 in a build with the feature \"node\""
            );
            return false;
        }
    };
    let mut fuzzer = Fuzzer::new(target, corpus.clone());
    let attempts = run_inputs(&folder, corpus, campaign, |random, input| match input {
        Some(input) => fuzzer.attempt(input),
        None => {
            let input = fuzzer.next(random);
            CURRENT.set(Some((folder.to_owned(), input.clone())));
            fuzzer.attempt(&input);
        }
    });
    println!("{name}: {attempts} inputs, {} accepted, no failure", fuzzer.accepted);
    // If no input was accepted, nothing behind the first check was tested.
    fuzzer.accepted > 0
}

fn run_inputs(
    folder: &Path,
    corpus: Vec<Vec<u8>>,
    campaign: Campaign,
    mut attempt: impl FnMut(&mut Random, Option<&[u8]>),
) -> u64 {
    let begin = Instant::now();
    let mut random = Random::new(campaign.seed);
    for input in &corpus {
        CURRENT.set(Some((folder.to_owned(), input.clone())));
        attempt(&mut random, Some(input));
    }
    let mut mutations = 0;
    while !campaign.length.is_reached(begin, mutations) {
        attempt(&mut random, None);
        mutations += 1;
    }
    CURRENT.set(None);
    corpus.len() as u64 + mutations
}

#[cfg(feature = "node")]
const SAMPLE: &str = r#"
cluster = "books"
node = 1
data_dir = "d"
shards = 4
lanes = 2

[raft]
election_timeout_ms = 300
heartbeat_ms = 100

[[member]]
id = 1
peer = "127.0.0.1:7100"
client = "127.0.0.1:7200"
"#;

#[cfg(feature = "node")]
fn try_config(bytes: &[u8]) -> bool {
    use plimsoll::config::Config;

    let Ok(config) = Config::from_toml(&String::from_utf8_lossy(bytes)) else { return false };
    let read_back = config.to_toml().and_then(|text| Config::from_toml(&text));
    assert_eq!(read_back, Ok(config), "a written configuration is read back");
    true
}

/// Passes mutations of the samples to `attempt`, which returns whether it accepts one.
#[cfg(feature = "node")]
fn run_mutations(
    name: &str,
    folder: &Path,
    samples: Vec<Vec<u8>>,
    campaign: Campaign,
    attempt: fn(&[u8]) -> bool,
) -> bool {
    let mut accepted = 0;
    let attempts = run_inputs(folder, samples.clone(), campaign, |random, input| match input {
        Some(input) => accepted += u64::from(attempt(input)),
        None => {
            let (mut bytes, other) = (random.pick(&samples).clone(), random.pick(&samples));
            plimsoll::sim::fuzz::mutate(&mut bytes, random, other);
            CURRENT.set(Some((folder.to_owned(), bytes.clone())));
            accepted += u64::from(attempt(&bytes));
        }
    });
    println!("{name}: {attempts} inputs, {accepted} accepted, no failure");
    accepted > 0
}
