//! The metrics of the engine beside a node. They have no `Family`, because programs may match all its variants.

use std::fmt::{Display, Write as _};

use crate::types::Histogram;
use crate::wire::engine::{EngineDetails, EngineFigures};

/// Renders the figures that are known.
pub(super) fn render(details: &EngineDetails) -> String {
    let figures = &details.figures;
    let mut text = String::new();
    if figures.lag.get().is_some() {
        describe(&mut text, "transactions_total", "counter", "Transactions that the engine's process has applied.");
        sample(&mut text, "transactions_total", figures.transactions);
        render_latencies(&mut text, figures);
    }
    for (name, time, help) in [
        ("lag_seconds", figures.lag, "Time for which the oldest record that the engine lacks has been safe."),
        ("checkpoint_age_seconds", details.checkpoint_age, "Time since the node has saved or fetched a checkpoint."),
        ("checkpoint_duration_seconds", figures.save_took, "Duration of the last checkpoint of the engine's process."),
        ("comparison_age_seconds", figures.compared_ago, "Time since the engine's digest was compared with another."),
    ] {
        if let Some(time) = time.get() {
            describe(&mut text, name, "gauge", help);
            sample(&mut text, name, time.as_secs_f64());
        }
    }
    text
}

fn render_latencies(text: &mut String, figures: &EngineFigures) {
    describe(text, "safe_seconds", "histogram", "Time from submit to Safe, for a sample of the transactions.");
    for ((bound, _), below) in Histogram::default().counts_below().zip(figures.safe_below) {
        sample(text, &format!("safe_seconds_bucket{{le=\"{}\"}}", bound.as_secs_f64()), below);
    }
    sample(text, "safe_seconds_bucket{le=\"+Inf\"}", figures.safe_count);
    sample(text, "safe_seconds_sum", figures.safe_sum_ns as f64 / 1e9);
    sample(text, "safe_seconds_count", figures.safe_count);
}

fn describe(text: &mut String, name: &str, kind: &str, help: &str) {
    let _ = writeln!(text, "# HELP plimsoll_engine_{name} {help}\n# TYPE plimsoll_engine_{name} {kind}");
}

fn sample(text: &mut String, name: &str, value: impl Display) {
    let _ = writeln!(text, "plimsoll_engine_{name} {value}");
}
