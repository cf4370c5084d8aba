//! A model of one shard whose nodes lose votes, last entries and the middle of their logs, beside elections, changes of
//! the members and learners. `src/log/recovery.md` has the rules that it checks, and its assumptions.
//!
//! The model takes coarse steps and has no bytes. Its decisions come from the production code: surveys, sketches, the
//! search for lost terms, campaigns, votes and quorums.
//!
//! - `setting` bounds a search, and `step` names the steps of a course.
//! - `cluster` lists and takes the steps. `node`, `entries` and `survey` are one node.
//! - `promises` checks the results.
//! - `search` visits all states or runs random courses, and shrinks a violation.
//! - `recorded` has a violating course for each removed rule, and for each assumption.

mod cluster;
mod entries;
mod node;
mod promises;
mod recorded;
mod search;
mod setting;
mod step;
mod survey;

#[cfg(test)]
mod tests;

use self::setting::ModelSetting;

/// The settings of which the usual check visits every state.
const SMALL_SETTINGS: [&str; 14] = [
    "123 elections=1 records=1 marks=1 losses=1",
    "123 elections=2 marks=1 losses=1",
    "123 elections=1 marks=2 losses=2",
    "123 elections=1 records=1 holes=2 gaps",
    "123 records=2 marks=1 losses=1 holes=1 gaps",
    "123,12 done=1 elections=1 marks=1 losses=1",
    "12,1 elections=2 marks=1 losses=1 holes=1 gaps journals=1",
    "1,12 elections=2 crashes=1 marks=1 losses=1 late-flush",
    "1,12 elections=1 records=1 holes=2 commits gaps journals=12",
    "123 elections=1 marks=2 losses=2 journals=123",
    "123 elections=1 records=1 holes=2 gaps journals=123",
    "12 elections=1 records=1 marks=2 losses=2 lost-ends journals=1",
    "123 elections=2 crashes=1 marks=1 losses=1 early-requests",
    "123 elections=2 crashes=1 marks=1 losses=1 early-requests journals=123",
];

/// The plans of the random courses. Each plan runs with and without a learner.
const PLANS: [&str; 8] = ["123", "12345", "123,124", "123,12345", "12345,123", "12,1,134", "123,1", "1,123"];

/// The budgets of the random courses.
const BUDGETS: [&str; 3] = [
    "elections=3 records=2 crashes=1 marks=3 losses=4 holes=2",
    "elections=3 records=1 crashes=1 marks=2 losses=2",
    "elections=3 records=3 crashes=1 holes=3",
];

/// The nodes with a journal in the random courses: none, some, and all. With all, an assumption falls.
const JOURNALS: [&str; 3] = ["", " journals=135", " journals=123456 lost-skips"];

/// The searches to run.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ModelOptions {
    /// The number of random courses for each plan.
    pub courses: u64,
    /// The only setting to search, instead of the usual check. With 0 courses, the search visits every state.
    pub setting: Option<String>,
    /// A course to replay in that setting, instead of a search.
    pub course: Option<String>,
}

/// The extent of a search without a violation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ModelCounts {
    /// Different states, in an exhaustive search.
    pub states: u64,
    /// Random or replayed courses.
    pub courses: u64,
    /// Steps that were taken.
    pub steps: u64,
    /// Steps at which an answer has ended the doubt of a node.
    pub doubts: u64,
    /// Steps at which an answer has linked the log of a node.
    pub links: u64,
    /// Steps at which a first committed entry has lost its last copy.
    pub gaps: u64,
    /// Commits after a loss or a hole.
    pub commits: u64,
}

/// Reason why a check of the model has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ModelError {
    /// A word of a setting or a course is invalid.
    #[error("invalid word `{0}`; src/log/recovery.md lists the words of settings and courses")]
    Word(String),
    /// A given course has a step that the model does not take.
    #[error("the course cannot take its step {number}, {step}; remove the step, or raise the budget of the setting")]
    Impossible {
        /// The place of the step in the course, from 1 on.
        number: usize,
        /// The text of the step.
        step: String,
    },
    /// A course breaks a promise.
    #[error(
        "{what}, after {} steps; replay them with\n  --model 0 --setting '{setting}' --course '{course}'",
        course.split(' ').count()
    )]
    Violation {
        /// The broken promise.
        what: String,
        /// The text of the setting.
        setting: String,
        /// The text of the shrunk course.
        course: String,
    },
    /// A recorded course no longer shows that a rule or an assumption is needed.
    #[error("the recorded course for `{0}` breaks no promise; record another in src/sim/recovery_model/recorded.rs")]
    Harmless(String),
    /// A search has seen too little to be meaningful.
    #[error("the search `{title}` has seen no {event}; run more courses")]
    Idle {
        /// The setting or the plan.
        title: String,
        /// The event that has never happened.
        event: &'static str,
    },
}

/// Runs the model, and passes the title and the extent of each finished search to `report`.
///
/// The usual check replays the recorded courses, visits every state of some small settings, and runs random courses.
/// The same options always give the same courses.
///
/// # Errors
/// See [`ModelError`].
pub fn check(options: &ModelOptions, mut report: impl FnMut(&str, &ModelCounts)) -> Result<(), ModelError> {
    if let Some(text) = &options.setting {
        let setting = ModelSetting::parse(text)?;
        let counts = match &options.course {
            Some(course) => search::follow(&setting, &step::parse_course(course)?)?,
            None if options.courses == 0 => search::exhaust(&setting)?,
            None => search::walk(&[setting], options.courses)?,
        };
        report(text, &counts);
        return Ok(());
    }
    report("recorded courses", &recorded::replay_all()?);
    for text in SMALL_SETTINGS {
        report(text, &check_every_state(text)?);
    }
    for plan in plans() {
        report(&plan, &check_random_courses(&plan, options.courses)?);
    }
    Ok(())
}

fn plans() -> impl Iterator<Item = String> {
    PLANS.into_iter().flat_map(|plan| [plan.to_string(), format!("{plan} learners=1")])
}

fn check_every_state(text: &str) -> Result<ModelCounts, ModelError> {
    let setting = ModelSetting::parse(text)?;
    let counts = search::exhaust(&setting)?;
    require_activity(text, &setting, counts)
}

fn check_random_courses(plan: &str, courses: u64) -> Result<ModelCounts, ModelError> {
    let settings = variants(plan)?;
    let counts = search::walk(&settings, courses)?;
    require_activity(plan, &settings[0], counts)
}

/// Returns the settings of a plan's random courses. The first has every kind of fault.
fn variants(plan: &str) -> Result<Vec<ModelSetting>, ModelError> {
    let plain = ModelSetting::parse(plan)?;
    let mut settings = Vec::new();
    for done in (0..u8::MAX).take_while(|done| plain.can_begin_after(*done)) {
        for copies in ["", " gaps", " lost-ends"] {
            for timing in [
                "",
                " late-flush",
                " commits",
                " late-flush commits",
                " early-requests",
                " late-flush commits early-requests",
            ] {
                for budget in BUDGETS {
                    for journals in JOURNALS {
                        let text = format!("{plan} done={done} {budget}{timing}{copies}{journals}");
                        settings.push(ModelSetting::parse(&text)?);
                    }
                }
            }
        }
    }
    Ok(settings)
}

/// Fails unless the search has seen a recovery from each kind of fault in the setting, and a later commit.
fn require_activity(title: &str, setting: &ModelSetting, counts: ModelCounts) -> Result<ModelCounts, ModelError> {
    let events = [
        ("doubt", setting.budget.losses > 0 && counts.doubts == 0),
        ("link", setting.budget.holes > 0 && counts.links == 0),
        ("commit after a loss", counts.commits == 0),
    ];
    match events.into_iter().find(|(_, is_missing)| *is_missing) {
        Some((event, _)) => Err(ModelError::Idle { title: title.into(), event }),
        None => Ok(counts),
    }
}
