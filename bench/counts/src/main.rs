//! Counts the work of three nodes and their engines for one transaction. `bench/counts/run` builds and runs it, and
//! `bench/NUMBERS.md` has the method.

mod callgrind;
mod lanes;
mod meters;
mod rack;
mod table;
mod threads;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::ExitCode;

use self::callgrind::CountedStep;
use self::lanes::NODES;
use self::rack::{Rack, TRANSACTION_BYTES};
use self::table::Counts;

const USAGE: &str = "usage: plimsoll-counts [--check FILE | --record FILE | --explain LOAD]";

/// Rounds before the first block, in which buffers reach their sizes.
const WARM_UP_ROUNDS: usize = 48;

/// Each count is the median of the blocks. So a late frame changes nothing, nor does a collection that doubles once.
const BLOCKS: usize = 3;

const BLOCK_ROUNDS: usize = 8;

/// The number of functions that `--explain` lists.
const FUNCTIONS_SHOWN: usize = 40;

struct Load {
    name: &'static str,
    has_bundles: bool,
    /// Whether the event loop applies the records, and says that more submits follow.
    applies: bool,
    /// The transactions that are submitted together in a round.
    transactions: usize,
}

const LOADS: [Load; 6] = [
    Load { name: "applying-1", has_bundles: true, applies: true, transactions: 1 },
    Load { name: "applying-256", has_bundles: true, applies: true, transactions: 256 },
    Load { name: "bundles-1", has_bundles: true, applies: false, transactions: 1 },
    Load { name: "bundles-256", has_bundles: true, applies: false, transactions: 256 },
    Load { name: "streams-1", has_bundles: false, applies: false, transactions: 1 },
    Load { name: "streams-256", has_bundles: false, applies: false, transactions: 256 },
];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let result = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => measure_all().map(|_| ExitCode::SUCCESS),
        ["--check", file] => check(file),
        ["--record", file] => record(file).map(|()| ExitCode::SUCCESS),
        ["--explain", name] => Load::named(name).and_then(Load::explain).map(|()| ExitCode::SUCCESS),
        ["--step", name] => Load::named(name).and_then(Load::step).map(|()| ExitCode::SUCCESS),
        _ => Err(USAGE.to_owned()),
    };
    result.unwrap_or_else(|error| {
        eprintln!("plimsoll-counts: {error}");
        ExitCode::from(2)
    })
}

/// Measures all loads, and prints their table.
fn measure_all() -> Result<Vec<(String, Counts)>, String> {
    let mut rows = Vec::new();
    for load in &LOADS {
        rows.push((load.name.to_owned(), load.measure()?));
    }
    print!("{}", table::format("load", &rows));
    Ok(rows)
}

fn record(file: &str) -> Result<(), String> {
    let text = table::format("load", &measure_all()?);
    std::fs::write(file, text).map_err(|error| format!("cannot write {file}: {error}"))
}

fn check(file: &str) -> Result<ExitCode, String> {
    let recorded = std::fs::read_to_string(file).map_err(|error| format!("cannot read {file}: {error}"))?;
    let changes = table::compare(&measure_all()?, &recorded)
        .map_err(|load| format!("{file} has no valid counts of {load}; run: bench/counts/run --record"))?;
    if !changes.fallen.is_empty() {
        println!("These counts have fallen by more than 3 %:\n  {}", changes.fallen.join("\n  "));
        println!("To keep the gain, run `bench/counts/run --record`, and commit {file}.");
    }
    if changes.risen.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    eprintln!("These counts have risen by more than 3 %:\n  {}", changes.risen.join("\n  "));
    eprintln!(
        "`bench/counts/run --explain LOAD` shows where the work is. If the rise is needed, run\n\
         `bench/counts/run --record` and commit {file}. The commit's message must say why the counts rise."
    );
    Ok(ExitCode::FAILURE)
}

impl Load {
    fn named(name: &str) -> Result<&'static Load, String> {
        let names = || LOADS.map(|load| load.name).join(", ");
        LOADS.iter().find(|load| load.name == name).ok_or_else(|| format!("no load {name}; give one of {}", names()))
    }

    /// Runs the load in this process, which Callgrind watches.
    fn step(&self) -> Result<(), String> {
        let mut rack = Rack::start(self.has_bundles, self.applies)?;
        let mut earlier = plimsoll::types::Stamp::ZERO;
        for round in 0..WARM_UP_ROUNDS + BLOCKS * BLOCK_ROUNDS {
            rack.block = round.checked_sub(WARM_UP_ROUNDS).map(|counted| counted / BLOCK_ROUNDS);
            let last = rack.submit(self.transactions)?;
            rack.finish(std::mem::replace(&mut earlier, last))?;
        }
        Ok(())
    }

    /// Returns the steps of each block, in the order of the blocks' instructions.
    fn blocks(&self) -> Result<[Vec<CountedStep>; BLOCKS], String> {
        let mut blocks: [Vec<CountedStep>; BLOCKS] = Default::default();
        for step in callgrind::run(&["--step", self.name])? {
            blocks[step.block].push(step);
        }
        if blocks.iter().any(|block| block.is_empty() || block.iter().any(|step| step.instructions == 0)) {
            return Err(format!("Valgrind has counted nothing in steps of {}", self.name));
        }
        blocks.sort_by_key(|block| block.iter().map(|step| step.instructions).sum::<u64>());
        Ok(blocks)
    }

    fn per_transaction(&self, count: u64) -> f64 {
        count as f64 / (BLOCK_ROUNDS * self.transactions) as f64
    }

    /// Sums steps in which `logs` nodes have written each transaction.
    fn counts(&self, steps: &[&CountedStep], logs: usize) -> Counts {
        let mean = |count: fn(&CountedStep) -> u64| self.per_transaction(steps.iter().map(|step| count(step)).sum());
        let logged = mean(|step| step.log_bytes);
        [
            mean(|step| step.instructions),
            mean(|step| step.system_calls),
            mean(|step| step.allocations),
            mean(|step| step.copied_bytes),
            mean(|step| step.frames),
            mean(|step| step.written_bytes) / logs as f64,
            if logged > 0.0 { logged / logs as f64 - TRANSACTION_BYTES as f64 } else { 0.0 },
        ]
    }

    fn measure(&self) -> Result<Counts, String> {
        let blocks = self.blocks()?.map(|steps| self.counts(&steps.iter().collect::<Vec<_>>(), NODES.len()));
        Ok(std::array::from_fn(|column| {
            let mut counts = blocks.map(|counts| counts[column]);
            counts.sort_by(f64::total_cmp);
            counts[BLOCKS / 2]
        }))
    }

    /// Prints the counts of each lane and thread, and the functions with the most instructions.
    fn explain(&self) -> Result<(), String> {
        let steps = &self.blocks()?[BLOCKS / 2];
        let mut parts: BTreeMap<&str, Vec<&CountedStep>> = BTreeMap::new();
        let mut functions: BTreeMap<&str, u64> = BTreeMap::new();
        for step in steps {
            parts.entry(&step.part).or_default().push(step);
            for (function, instructions) in &step.functions {
                *functions.entry(function).or_default() += instructions;
            }
        }
        let mut rows = Vec::new();
        for (part, steps) in parts {
            let logs = if part.starts_with("leader") { 1 } else { NODES.len() - 1 };
            rows.push((part.to_owned(), self.counts(&steps, logs)));
        }
        rows.push(("all".to_owned(), self.counts(&steps.iter().collect::<Vec<_>>(), NODES.len())));
        let mut text = table::format(self.name, &rows);
        let mut functions: Vec<_> = functions.into_iter().collect();
        functions.sort_by_key(|(_, instructions)| std::cmp::Reverse(*instructions));
        for (function, instructions) in functions.into_iter().take(FUNCTIONS_SHOWN) {
            text += &format!("\n{:>10.1}  {function}", self.per_transaction(instructions));
        }
        // The reader may have left, as `head` does.
        let _ = writeln!(std::io::stdout(), "{text}");
        Ok(())
    }
}
