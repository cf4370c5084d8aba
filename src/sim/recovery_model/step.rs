//! The steps of a course, and their text.

use std::fmt;

use super::ModelError;

/// The kind of a step of node `a`. The other numbers of the step are `b` and `c`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CourseAction {
    /// The node votes for itself in its next term.
    Campaign,
    /// The request of the candidate reaches node `b`.
    Ask,
    /// The node learns the higher term of node `b` from a rejection.
    Learn,
    /// The candidate counts its votes, leads, and appends a no-op.
    Win,
    /// The leader's entries up to index `c` reach node `b`, which acknowledges them.
    Send,
    /// The leader counts its acknowledgements.
    Commit,
    /// The leader appends a record.
    Propose,
    /// The leader appends the next members of the plan.
    Change,
    /// The own write of the leader or the candidate ends.
    Flush,
    /// The node starts again.
    Crash,
    /// The node begins the writes that it will lose.
    Mark,
    /// The node starts in doubt, without the votes and entries since its mark.
    Lose,
    /// The node starts in doubt, without the votes since its mark.
    Forget,
    /// The node gets a sketch of node `b`.
    Answer,
    /// The node starts without its entries `b` to `c`.
    Hole,
    /// The node gets the copies that node `b` has of its unreadable entries.
    Fetch,
    /// The node starts again after its vote for node `b` has reached its log, but not its journal.
    Tear,
}

/// Each action with its name, the count of its numbers, and its usual weight in a walk.
pub(super) const ACTIONS: [(CourseAction, &str, usize, u64); 17] = [
    (CourseAction::Campaign, "campaign", 1, 1),
    (CourseAction::Ask, "ask", 2, 16),
    (CourseAction::Learn, "learn", 2, 2),
    (CourseAction::Win, "win", 1, 32),
    (CourseAction::Send, "send", 3, 8),
    (CourseAction::Commit, "commit", 1, 32),
    (CourseAction::Propose, "propose", 1, 4),
    (CourseAction::Change, "change", 1, 32),
    (CourseAction::Flush, "flush", 1, 16),
    (CourseAction::Crash, "crash", 1, 2),
    (CourseAction::Mark, "mark", 1, 2),
    (CourseAction::Lose, "lose", 1, 4),
    (CourseAction::Forget, "forget", 1, 2),
    (CourseAction::Answer, "answer", 2, 24),
    (CourseAction::Hole, "hole", 3, 1),
    (CourseAction::Fetch, "fetch", 2, 2),
    (CourseAction::Tear, "tear", 2, 2),
];

impl CourseAction {
    pub(super) fn is_start(self) -> bool {
        matches!(
            self,
            CourseAction::Crash | CourseAction::Lose | CourseAction::Forget | CourseAction::Hole | CourseAction::Tear
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CourseStep {
    pub(super) action: CourseAction,
    /// The acting node and the further numbers of the action. Unused numbers are 0.
    pub(super) numbers: [u8; 3],
}

impl CourseStep {
    /// Parses a word such as `send(1,2,3)`.
    fn parse(word: &str) -> Option<CourseStep> {
        let (name, rest) = word.strip_suffix(')')?.split_once('(')?;
        let &(action, _, count, _) = ACTIONS.iter().find(|known| known.1 == name)?;
        let given: Vec<u8> = rest.split(',').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let numbers = std::array::from_fn(|at| given.get(at).copied().unwrap_or(0));
        (given.len() == count).then_some(CourseStep { action, numbers })
    }

    /// Returns the other node of a step that involves two.
    pub(super) fn peer(&self) -> Option<u8> {
        Some(self.numbers[1]).filter(|peer| *peer > 0 && self.action != CourseAction::Hole)
    }
}

impl fmt::Display for CourseStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, name, count, _) = ACTIONS[self.action as usize];
        let numbers: Vec<String> = self.numbers[..count].iter().map(u8::to_string).collect();
        write!(f, "{name}({})", numbers.join(","))
    }
}

pub(super) fn parse_course(text: &str) -> Result<Vec<CourseStep>, ModelError> {
    text.split_whitespace().map(|word| CourseStep::parse(word).ok_or_else(|| ModelError::Word(word.into()))).collect()
}

pub(super) fn course_text(course: &[CourseStep]) -> String {
    course.iter().map(CourseStep::to_string).collect::<Vec<_>>().join(" ")
}
