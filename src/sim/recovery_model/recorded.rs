//! Recorded courses. Each is shrunk: the violation is gone without any one or two of its steps.

use super::search::{follow, replay};
use super::setting::ModelSetting;
use super::step::parse_course;
use super::{ModelCounts, ModelError};

/// A course that breaks a promise only if its setting has one more word.
pub(super) struct RecordedCourse {
    /// The word that removes a rule or an assumption.
    pub(super) word: &'static str,
    setting: &'static str,
    steps: &'static str,
}

/// A course for each rule.
pub(super) const WITHOUT_RULES: [RecordedCourse; 14] = [
    RecordedCourse {
        word: "without=floor-in-voting",
        setting: "123 elections=1 records=1 marks=1 losses=1",
        steps: "mark(2) propose(1) send(1,2,2) commit(1) lose(2) answer(2,1) answer(2,3) campaign(3) ask(3,2) win(3)",
    },
    RecordedCourse {
        word: "without=floor-in-campaigns",
        setting: "123 elections=1 records=1 marks=1 losses=1",
        steps: "mark(2) propose(1) send(1,2,2) commit(1) lose(2) answer(2,1) answer(2,3) campaign(2) ask(2,3) win(2)",
    },
    RecordedCourse {
        word: "without=fresh-answers",
        setting: "12345 elections=1 records=1 marks=2 losses=2",
        steps: "mark(1) mark(2) propose(1) send(1,2,2) lose(2) answer(2,3) send(1,3,2) commit(1) lose(1) answer(2,1) \
                answer(2,4) answer(2,5) campaign(2) ask(2,4) ask(2,5) win(2)",
    },
    RecordedCourse {
        word: "without=forgone-vote",
        setting: "123 elections=2 marks=1 losses=1",
        steps: "mark(2) campaign(2) ask(2,3) win(2) lose(2) answer(2,1) answer(2,3) campaign(1) ask(1,2) win(1)",
    },
    RecordedCourse {
        word: "without=skipped-terms",
        setting: "123 elections=2 marks=2 losses=2",
        steps: "mark(2) mark(3) campaign(2) ask(2,3) win(2) lose(2) lose(3) answer(2,1) answer(2,3) campaign(2) \
                ask(2,1) win(2)",
    },
    RecordedCourse {
        word: "without=counted-starts",
        setting: "123 elections=2 marks=2 losses=4",
        steps: "mark(1) mark(2) lose(1) lose(2) answer(1,2) answer(1,3) answer(2,1) answer(2,3) campaign(1) ask(1,2) \
                win(1) lose(1) lose(2) answer(1,2) answer(1,3) campaign(1) ask(1,3) win(1)",
    },
    RecordedCourse {
        word: "without=own-term",
        setting: "123 elections=2 crashes=1 marks=2 losses=4",
        steps: "mark(1) mark(2) lose(1) crash(1) lose(2) answer(2,1) answer(2,3) answer(1,2) answer(1,3) campaign(2) \
                ask(2,1) win(2) lose(1) lose(2) answer(1,2) answer(1,3) campaign(1) ask(1,3) win(1)",
    },
    RecordedCourse {
        word: "without=peers-before-floor",
        setting: "123,124 done=1 elections=2 marks=1 losses=1",
        steps: "change(1) send(1,3,3) mark(1) campaign(3) ask(3,1) lose(1) answer(1,2) answer(1,4) campaign(1) \
                ask(1,2) win(1) ask(3,4) win(3)",
    },
    RecordedCourse {
        word: "without=learners",
        setting: "123 learners=1 elections=1 records=1 marks=2 losses=2",
        steps: "mark(1) mark(2) propose(1) send(1,2,2) commit(1) send(1,4,2) lose(2) lose(1) answer(1,2) answer(1,3) \
                campaign(1) ask(1,3) win(1)",
    },
    RecordedCourse {
        word: "without=consent",
        setting: "123 elections=1 records=1 marks=2 losses=2 lost-ends",
        steps: "mark(1) mark(2) propose(1) send(1,2,2) commit(1) lose(1) lose(2) answer(1,2) answer(1,3) campaign(1) \
                ask(1,3) win(1)",
    },
    RecordedCourse {
        word: "without=floor-from-term",
        setting: "123 elections=2 records=1 marks=1 losses=1 journals=123",
        steps: "mark(2) campaign(1) ask(1,2) win(1) send(1,3,2) propose(1) send(1,2,3) commit(1) lose(2) campaign(3) \
                ask(3,2) win(3)",
    },
    RecordedCourse {
        word: "without=current-leader",
        setting: "123 elections=2 marks=1 losses=1 journals=123",
        steps: "mark(2) campaign(3) ask(3,2) win(3) send(3,2,2) commit(3) lose(2) answer(2,1) campaign(2) ask(2,1) \
                win(2)",
    },
    RecordedCourse {
        word: "without=own-vote-first",
        setting: "123 elections=2 crashes=1 late-flush early-requests journals=123",
        steps: "campaign(2) ask(2,3) win(2) crash(2) campaign(1) ask(1,2) win(1)",
    },
    RecordedCourse {
        word: "without=complete-journal",
        setting: "123 elections=2 crashes=1 marks=1 losses=1 journals=123",
        steps: "mark(3) campaign(2) tear(3,2) ask(2,3) win(2) lose(3) answer(3,1) campaign(1) ask(1,3) win(1)",
    },
];

/// The courses beyond the assumptions. The product breaks a promise in each of them.
pub(super) const WITHOUT_ASSUMPTIONS: [RecordedCourse; 1] = [
    // Node 1 skips to the term that node 3 states, leads, and loses both terms. It then skips to the same term again.
    RecordedCourse {
        word: "lost-skips",
        setting: "123 elections=2 crashes=1 marks=3 losses=4",
        steps: "mark(1) mark(2) mark(3) lose(3) crash(3) lose(1) answer(1,2) answer(1,3) campaign(1) ask(1,2) win(1) \
                lose(1) lose(2) answer(1,2) answer(1,3) answer(2,1) answer(2,3) campaign(1) ask(1,2) win(1)",
    },
];

/// The removals that do no harm to nodes with a journal.
const ONLY_WITHOUT_JOURNALS: [&str; 4] =
    ["without=forgone-vote", "without=skipped-terms", "without=counted-starts", "without=own-term"];

/// Courses that break a promise although each node has a journal. They concern only the end of a log.
const WITH_JOURNALS: [RecordedCourse; 3] = [
    RecordedCourse {
        word: "without=consent",
        setting: "1 learners=1 elections=1 records=1 marks=1 losses=1 journals=12",
        steps: "mark(1) propose(1) commit(1) lose(1) answer(1,2) campaign(1) win(1)",
    },
    RecordedCourse {
        word: "without=fresh-answers",
        setting: "12345 elections=1 records=1 marks=2 losses=2 journals=12345",
        steps: "mark(1) mark(2) propose(1) send(1,2,2) lose(2) answer(2,3) send(1,3,2) commit(1) lose(1) answer(2,1) \
                answer(2,4) answer(2,5) campaign(2) ask(2,4) ask(2,5) win(2)",
    },
    RecordedCourse {
        word: "without=learners",
        setting: "123 learners=1 elections=1 records=1 marks=2 losses=2 journals=1234",
        steps: "mark(1) mark(2) propose(1) send(1,2,2) commit(1) send(1,4,2) lose(2) lose(1) answer(1,2) answer(1,3) \
                campaign(1) ask(1,3) win(1)",
    },
];

/// Settings and courses that would break a promise without a detail of a rule. The model cannot remove these details.
const DETAILS: [(&str, &str); 4] = [
    // The entries move from node 2 to node 1. Node 3 asks again, and does not take a replaced entry of the learner.
    (
        "123 learners=1 elections=1 records=3 holes=2",
        "propose(1) send(1,4,2) campaign(2) ask(2,3) win(2) propose(2) propose(2) send(2,3,4) commit(2) hole(3,2,3) \
         answer(3,1) answer(3,4) send(2,1,4) hole(2,2,3) answer(3,2) fetch(3,4)",
    ),
    // The floor of node 2 lies after a gap, and so protects the committed entry there.
    (
        "123 elections=1 records=2 marks=1 losses=1 holes=1 gaps journals=1",
        "propose(1) propose(1) mark(2) send(1,2,3) commit(1) hole(1,2,2) lose(2) answer(1,2) answer(1,3) answer(2,1) \
         answer(2,3) campaign(3) ask(3,2) win(3)",
    ),
    // An only voter skips terms, because no peer may know the terms in which it has led.
    ("1 learners=1 elections=2 marks=1 losses=1", "mark(1) campaign(1) win(1) lose(1) answer(1,2) campaign(1) win(1)"),
    // The only outgoing voter does so, too.
    (
        "1,123 elections=2 crashes=1 marks=1 losses=1 late-flush",
        "change(1) send(1,2,2) crash(1) mark(1) campaign(1) win(1) lose(1) answer(1,2) answer(1,3) campaign(2) \
         ask(2,1) win(2)",
    ),
];

/// Fails if the course breaks a promise. Passes over the steps that a rule prevents.
fn require_safety(setting: &str, steps: &str) -> Result<ModelCounts, ModelError> {
    let setting = ModelSetting::parse(setting)?;
    let (taken, _) = replay(&setting, &parse_course(steps)?);
    follow(&setting, &taken)
}

impl RecordedCourse {
    /// Fails unless the course is safe in its setting, and its last step breaks a promise with the further word.
    pub(super) fn check(&self) -> Result<ModelCounts, ModelError> {
        let course = parse_course(self.steps)?;
        let (taken, broken) = replay(&ModelSetting::parse(&format!("{} {}", self.setting, self.word))?, &course);
        if broken.is_none() || taken != course {
            return Err(ModelError::Harmless(self.word.into()));
        }
        require_safety(self.setting, self.steps)
    }
}

/// Fails if a course that needs a lost vote still breaks a promise with a journal on each node.
fn replay_lost_votes_with_journals() -> impl Iterator<Item = Result<ModelCounts, ModelError>> {
    let courses = WITHOUT_RULES.iter().filter(|course| ONLY_WITHOUT_JOURNALS.contains(&course.word));
    courses
        .chain(&WITHOUT_ASSUMPTIONS)
        .map(|course| require_safety(&format!("{} {} journals=123456", course.setting, course.word), course.steps))
}

pub(super) fn replay_all() -> Result<ModelCounts, ModelError> {
    let removals = WITHOUT_RULES.iter().chain(&WITHOUT_ASSUMPTIONS).chain(&WITH_JOURNALS).map(RecordedCourse::check);
    let details = DETAILS.into_iter().map(|(setting, steps)| require_safety(setting, steps));
    let mut sum = ModelCounts::default();
    for counts in removals.chain(details).chain(replay_lost_votes_with_journals()) {
        sum.steps += counts?.steps;
        sum.courses += 1;
    }
    Ok(sum)
}
