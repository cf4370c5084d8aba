//! Prints the figures of the simulated rack.

use plimsoll::sim::measure_rack;

/// Prints one line for each measurement. Returns whether all have ended without a violation.
pub(super) fn run(seed: u64, json: bool) -> bool {
    if !json {
        println!("{:<40}{:>10}{:>10}{:>10}{:>10}", "simulated rack", "samples", "p50 us", "p99.9 us", "max us");
    }
    for (name, result) in measure_rack(seed) {
        let Ok(figures) = result.inspect_err(|why| eprintln!("seed {seed}: {name}: {why}")) else { return false };
        let samples = figures.samples;
        let [p50, p999, max] = [figures.p50, figures.p999, figures.max].map(|time| time.as_nanos() as f64 / 1e3);
        if json {
            let line = serde_json::json!({
                "case": name, "samples": samples, "p50_us": p50, "p999_us": p999, "max_us": max,
            });
            println!("{line}");
        } else {
            println!("{name:<40}{samples:>10}{p50:>10.1}{p999:>10.1}{max:>10.1}");
        }
    }
    true
}
