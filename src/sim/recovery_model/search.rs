//! The searches: every course of a setting, random courses, and one given course.

use std::collections::HashSet;
use std::hash::{Hash, Hasher};

use super::cluster::{CourseEnd, ModelCluster};
use super::promises::BrokenPromise;
use super::setting::{ModelSetting, NODES_MAX};
use super::step::{ACTIONS, CourseAction, CourseStep, course_text};
use super::{ModelCounts, ModelError};
use crate::types::random::{Random, mix};

/// Maximum number of steps that a random course tries.
const ATTEMPTS_MAX: usize = 120;

/// Computes the 64 bits by which the exhaustive search recognises a state.
#[derive(Default)]
struct StateHasher(u64);

impl Hasher for StateHasher {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let word = chunk.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
            self.0 = mix(self.0 ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

fn fingerprint(cluster: &ModelCluster) -> u64 {
    let mut hasher = StateHasher::default();
    cluster.hash(&mut hasher);
    hasher.finish()
}

impl ModelCounts {
    /// Counts a step, and the events that show how far the search reaches.
    fn add_step(&mut self, step: CourseStep, before: &ModelCluster, after: &ModelCluster, setting: &ModelSetting) {
        let old = before.node(step.numbers[0]);
        let new = after.node(step.numbers[0]);
        let has_linked = step.action == CourseAction::Answer && old.is_unlinked && !new.is_unlinked;
        let has_damage = after.budget.losses < setting.budget.losses || after.budget.holes < setting.budget.holes;
        self.steps += 1;
        self.doubts += u64::from(old.is_in_doubt && !new.is_in_doubt);
        self.links += u64::from(has_linked);
        self.gaps += u64::from(after.promises.has_gap() && !before.promises.has_gap());
        self.commits += u64::from(step.action == CourseAction::Commit && has_damage);
    }
}

/// Visits every state that the setting allows.
pub(super) fn exhaust(setting: &ModelSetting) -> Result<ModelCounts, ModelError> {
    let first = ModelCluster::new(setting);
    let mut counts = ModelCounts::default();
    let mut seen = HashSet::from([fingerprint(&first)]);
    let mut steps = Vec::new();
    first.list_steps(setting, &mut steps);
    // The states of the present course, each with the steps that are left to try.
    let mut stack = vec![(first, steps)];
    let mut course = Vec::new();
    while let Some((cluster, steps)) = stack.last_mut() {
        let Some(step) = steps.pop() else {
            stack.pop();
            course.pop();
            continue;
        };
        let mut next = cluster.clone();
        match next.take(step, setting) {
            Ok(()) => counts.add_step(step, cluster, &next, setting),
            Err(CourseEnd::Refused | CourseEnd::Excluded) => continue,
            Err(CourseEnd::Broken(promise)) => return Err(report(setting, [&course[..], &[step]].concat(), promise)),
        }
        if seen.insert(fingerprint(&next)) {
            let mut steps = Vec::new();
            next.list_steps(setting, &mut steps);
            stack.push((next, steps));
            course.push(step);
        }
    }
    counts.states = seen.len() as u64;
    Ok(counts)
}

/// The weights of the actions and of the nodes in a part of a random course. Slow nodes make messages late.
struct CourseWeights {
    actions: [u64; ACTIONS.len()],
    nodes: [u64; NODES_MAX],
}

impl CourseWeights {
    fn draw(random: &mut Random) -> CourseWeights {
        CourseWeights {
            actions: ACTIONS.map(|(.., usual)| usual << (2 * random.below(3))),
            nodes: std::array::from_fn(|_| *random.pick(&[1, 30, 30])),
        }
    }

    fn of(&self, step: CourseStep, cluster: &ModelCluster) -> u64 {
        let node = cluster.node(step.numbers[0]);
        let pace = |id: u8| self.nodes[usize::from(id) - 1];
        let weight = self.actions[step.action as usize] * pace(node.id).min(step.peer().map_or(u64::MAX, pace));
        match step.action {
            // Further rounds change little, and would fill the course.
            CourseAction::Answer if node.floor.index.0 < u64::MAX => weight.div_ceil(16),
            _ => weight,
        }
    }

    /// Removes a random step from the list, and returns it.
    fn choose(&self, steps: &mut Vec<CourseStep>, cluster: &ModelCluster, random: &mut Random) -> Option<CourseStep> {
        let mut rest = random.below(steps.iter().map(|step| self.of(*step, cluster)).sum());
        for at in 0..steps.len() {
            match rest.checked_sub(self.of(steps[at], cluster)) {
                Some(left) => rest = left,
                None => return Some(steps.swap_remove(at)),
            }
        }
        None
    }
}

/// Runs random courses, which take turns among the settings. Each course has its number as its seed.
pub(super) fn walk(settings: &[ModelSetting], courses: u64) -> Result<ModelCounts, ModelError> {
    let mut counts = ModelCounts { courses, ..ModelCounts::default() };
    for (seed, setting) in (0..courses).zip(settings.iter().cycle()) {
        walk_once(setting, &mut Random::new(mix(seed)), &mut counts)?;
    }
    Ok(counts)
}

fn walk_once(setting: &ModelSetting, random: &mut Random, counts: &mut ModelCounts) -> Result<(), ModelError> {
    let mut cluster = ModelCluster::new(setting);
    let mut weights = CourseWeights::draw(random);
    let mut course = Vec::new();
    let mut steps = Vec::new();
    cluster.list_steps(setting, &mut steps);
    for _ in 0..ATTEMPTS_MAX {
        let Some(step) = weights.choose(&mut steps, &cluster, random) else { break };
        let mut next = cluster.clone();
        match next.take(step, setting) {
            Ok(()) => counts.add_step(step, &cluster, &next, setting),
            Err(CourseEnd::Refused | CourseEnd::Excluded) => continue,
            Err(CourseEnd::Broken(promise)) => return Err(report(setting, [&course[..], &[step]].concat(), promise)),
        }
        course.push(step);
        cluster = next;
        cluster.list_steps(setting, &mut steps);
        if random.below(10) == 0 {
            weights = CourseWeights::draw(random);
        }
    }
    Ok(())
}

/// Takes the steps of a course, and passes over each step that is impossible. Returns the steps that it has taken, and
/// the promise that the last of them breaks.
pub(super) fn replay(setting: &ModelSetting, course: &[CourseStep]) -> (Vec<CourseStep>, Option<BrokenPromise>) {
    let mut cluster = ModelCluster::new(setting);
    let mut taken = Vec::new();
    let mut steps = Vec::new();
    for step in course {
        cluster.list_steps(setting, &mut steps);
        let mut next = cluster.clone();
        match steps.contains(step).then(|| next.take(*step, setting)) {
            None | Some(Err(CourseEnd::Refused | CourseEnd::Excluded)) => continue,
            Some(Ok(())) => cluster = next,
            Some(Err(CourseEnd::Broken(promise))) => return ([&taken[..], &[*step]].concat(), Some(promise)),
        }
        taken.push(*step);
    }
    (taken, None)
}

/// Returns a shorter course that breaks the same promise, if one or two steps of this course are needless.
fn shorten(setting: &ModelSetting, course: &[CourseStep], promise: BrokenPromise) -> Option<Vec<CourseStep>> {
    for distance in 0..course.len() {
        for first in 0..course.len() - distance {
            let kept = (0..course.len()).filter(|at| *at != first && *at != first + distance);
            let (taken, broken) = replay(setting, &kept.map(|at| course[at]).collect::<Vec<_>>());
            if broken == Some(promise) {
                return Some(taken);
            }
        }
    }
    None
}

/// Shrinks a course that breaks a promise, and describes it.
pub(super) fn report(setting: &ModelSetting, mut course: Vec<CourseStep>, promise: BrokenPromise) -> ModelError {
    while let Some(shorter) = shorten(setting, &course, promise) {
        course = shorter;
    }
    ModelError::Violation { what: promise.to_string(), setting: setting.to_string(), course: course_text(&course) }
}

/// Takes every step of a given course.
pub(super) fn follow(setting: &ModelSetting, course: &[CourseStep]) -> Result<ModelCounts, ModelError> {
    let (taken, broken) = replay(setting, course);
    if let Some(promise) = broken {
        return Err(report(setting, taken, promise));
    }
    match course.iter().enumerate().find(|(at, step)| taken.get(*at) != Some(step)) {
        Some((at, step)) => Err(ModelError::Impossible { number: at + 1, step: step.to_string() }),
        None => Ok(ModelCounts { courses: 1, steps: taken.len() as u64, ..ModelCounts::default() }),
    }
}
