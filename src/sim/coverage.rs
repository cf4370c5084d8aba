//! Counts the runs of a series with each pair of features, and with each rare branch of recovery. A count of 0 needs a
//! reason, or the series has tested less than it seems.

use super::plan::Plan;
use crate::lane::SurveyBranch;

/// A feature of a run: its name, and whether a plan has it.
type RunFeature = (&'static str, fn(&Plan) -> bool);

const FEATURES: [RunFeature; 20] = [
    ("an engine's threads", |plan| plan.engine && !plan.has_takeover()),
    ("a takeover with streams", |plan| plan.has_takeover() && !plan.has_bundles()),
    ("bundles", Plan::has_bundles),
    ("stores", |plan| plan.stores.is_some()),
    ("writers", |plan| plan.writers.is_some()),
    ("a restore", Plan::ends_with_restore),
    ("a founder", |plan| plan.founder().is_some()),
    ("changes of members", |plan| plan.changes_members),
    ("learners", |plan| plan.voters < plan.nodes),
    ("one voter", |plan| plan.voters == 1),
    ("an even number of voters", |plan| plan.voters.is_multiple_of(2)),
    ("flipped bits", |plan| plan.flips_bits),
    ("lost sectors", |plan| plan.loses_sectors),
    ("lost replicas", |plan| plan.disk.corrupted_max > 0),
    ("a misconfigured node", |plan| plan.misconfigured.is_some()),
    ("datagrams", |plan| plan.net.datagrams.is_some()),
    ("narrow links", |plan| plan.bandwidth.is_some()),
    ("wrapping logs", |plan| plan.disk.segments_max.is_some()),
    ("small segments", Plan::has_small_segments),
    ("old age", |plan| plan.age.is_old()),
];

const ENGINES: &[&str] = &["an engine's threads", "a takeover with streams", "bundles"];

/// No run has a feature of the first list together with a feature of the second list.
const EXCLUSIONS: [(&[&str], &[&str], &str); 7] = [
    (ENGINES, ENGINES, "a cluster has one engine"),
    (ENGINES, &["stores", "writers"], "all shards of a cluster with an engine are its streams"),
    (ENGINES, &["a restore"], "a simulated backup has no checkpoint"),
    (
        &["one voter"],
        &["an even number of voters", "lost replicas", "a misconfigured node"],
        "one voter has no minority",
    ),
    (&["a restore"], &["a misconfigured node"], "a restore gives all nodes the same members"),
    (&["a founder"], &["a misconfigured node"], "a founding waits for every node"),
    (&["stores"], &["small segments"], "the parts of a state need large segments"),
];

/// The branches that a series need not take.
const UNREACHED: [(SurveyBranch, &str); 1] =
    [(SurveyBranch::LastRecordGivenUp, "the simulated disks keep a copy of each committed entry")];

/// The number of runs with each pair of features, and with each branch.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    pairs: [[u32; FEATURES.len()]; FEATURES.len()],
    branches: [u32; SurveyBranch::ALL.len()],
}

impl Coverage {
    /// Counts a run with this plan, whose nodes have taken the branches with these bits.
    pub(super) fn of_run(plan: &Plan, branches: u32) -> Coverage {
        let features = FEATURES.map(|(_, is_in)| is_in(plan));
        Coverage {
            pairs: features.map(|first| features.map(|second| u32::from(first && second))),
            branches: SurveyBranch::ALL.map(|branch| branches >> branch as u8 & 1),
        }
    }

    /// Adds the counts of other runs.
    pub fn add(&mut self, other: &Coverage) {
        let more = other.pairs.as_flattened().iter().chain(&other.branches);
        for (count, more) in self.pairs.as_flattened_mut().iter_mut().chain(&mut self.branches).zip(more) {
            *count += more;
        }
    }

    /// Returns the name of each pair and branch, its count, and the reason why that may be 0.
    fn rows(&self) -> impl Iterator<Item = (String, u32, Option<&'static str>)> {
        let places = (0..FEATURES.len()).flat_map(|first| (0..first).map(move |second| (second, first)));
        let pairs = places.map(|(first, second)| {
            let [one, other] = [first, second].map(|at| FEATURES[at].0);
            let excludes = |ones: &[&str], others: &[&str]| ones.contains(&one) && others.contains(&other);
            let excluded = EXCLUSIONS.iter().find(|(ones, others, _)| excludes(ones, others) || excludes(others, ones));
            (format!("{one} with {other}"), self.pairs[first][second], excluded.map(|(.., reason)| *reason))
        });
        let branches = SurveyBranch::ALL.into_iter().zip(self.branches).map(|(branch, count)| {
            let reason = UNREACHED.iter().find(|(unreached, _)| *unreached == branch).map(|(_, reason)| *reason);
            (format!("the branch {branch:?}"), count, reason)
        });
        pairs.chain(branches)
    }

    /// Returns a line for each pair and branch.
    pub fn lines(&self) -> Vec<String> {
        let line = |(name, count, reason): (String, u32, Option<&str>)| match reason.filter(|_| count == 0) {
            Some(reason) => format!("{count:>7}  {name}: {reason}"),
            None => format!("{count:>7}  {name}"),
        };
        self.rows().map(line).collect()
    }

    /// Returns the pairs and branches that no run has had, although nothing excludes them.
    pub fn gaps(&self) -> Vec<String> {
        self.rows().filter(|(_, count, reason)| *count == 0 && reason.is_none()).map(|(name, ..)| name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Bounds;

    #[test]
    fn plans_have_every_pair_of_features_that_no_reason_excludes() {
        let mut coverage = Coverage::default();
        assert!(coverage.gaps().contains(&"changes of members with lost sectors".to_owned()));
        for seed in 0..8000 {
            coverage.add(&Coverage::of_run(&Plan::draw(seed, &Bounds::default()), u32::MAX));
        }
        assert_eq!(coverage.gaps(), [""; 0]);
        let mut pairs = coverage.rows().filter(|(name, ..)| !name.starts_with("the branch"));
        assert_eq!(pairs.find(|(_, count, reason)| *count > 0 && reason.is_some()), None, "the reason is outdated");
    }
}
