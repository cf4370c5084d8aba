//! `--model`: runs the model of recovery. See `plimsoll::sim::recovery_model`.

use std::time::Instant;

use plimsoll::sim::recovery_model::{self, ModelCounts, ModelOptions};

#[derive(clap::Args)]
pub(crate) struct ModelArguments {
    /// Checks the model of recovery from holes, with this number of random courses for each plan of voters
    #[arg(long, value_name = "COURSES")]
    model: Option<u64>,
    /// Searches only this setting of the model, as in src/log/recovery.md; with --model 0, visits every state
    #[arg(long, value_name = "WORDS", requires = "model")]
    setting: Option<String>,
    /// Replays this course in the setting
    #[arg(long, value_name = "STEPS", requires = "setting")]
    course: Option<String>,
}

impl ModelArguments {
    pub(crate) fn is_given(&self) -> bool {
        self.model.is_some()
    }

    /// Runs the model, and prints a line for each search. Returns whether all searches have passed.
    pub(crate) fn run(&self) -> bool {
        let mut options = ModelOptions::default();
        options.courses = self.model.unwrap_or_default();
        options.setting.clone_from(&self.setting);
        options.course.clone_from(&self.course);
        let mut begin = Instant::now();
        let result = recovery_model::check(&options, |title, counts| {
            println!("{title}: {}; passed in {:.1} s", describe(counts), begin.elapsed().as_secs_f64());
            begin = Instant::now();
        });
        result.inspect_err(|error| eprintln!("{error}")).is_ok()
    }
}

/// Lists the counts that are not 0.
fn describe(counts: &ModelCounts) -> String {
    let all = [
        (counts.states, "states"),
        (counts.courses, "courses"),
        (counts.steps, "steps"),
        (counts.doubts, "doubts"),
        (counts.links, "links"),
        (counts.gaps, "gaps"),
        (counts.commits, "commits after a loss"),
    ];
    let seen = all.into_iter().filter(|(count, _)| *count > 0);
    seen.map(|(count, what)| format!("{count} {what}")).collect::<Vec<_>>().join(", ")
}
