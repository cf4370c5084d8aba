use super::Clearance::{Refuse, Save, Trial, Wait};
use super::*;
use crate::types::Epoch;
use crate::wire::engine::{EngineNote, EngineState, EngineSurvey};

const IDLE: SaveWish = SaveWish { is_wanted: false, is_urgent: false, is_possible: true };
const URGENT: SaveWish = SaveWish { is_wanted: true, is_urgent: true, is_possible: true };

struct Member {
    state: EngineState,
    wish: SaveWish,
    ledger: Ledger,
    turns: TrialTurns,
}

/// Engines from node 1 on. Each learns the others' stages one renewal late.
struct Engines {
    members: Vec<Member>,
    is_first: bool,
    now: Time,
}

impl Member {
    fn new(node: u32, state: EngineState) -> Member {
        let every = Some(Duration::from_secs(60));
        let options = LeadershipOptions { node: NodeId(node), digest_every: every, ..crate::engine::tests::options() };
        let mut ledger = Ledger::default();
        ledger.granted = (state == EngineState::Leading).then_some(Epoch(1));
        ledger.proof.stage = ProofStage::Able;
        Member { state, wish: URGENT, ledger, turns: TrialTurns::new(&options) }
    }
}

impl Engines {
    fn new(states: &[EngineState]) -> Engines {
        Engines {
            members: (1..).zip(states).map(|(node, it)| Member::new(node, *it)).collect(),
            is_first: true,
            now: Time(0),
        }
    }

    fn three() -> Engines {
        Engines::new(&[EngineState::Leading, EngineState::Ready, EngineState::Ready])
    }

    fn renew(&mut self) -> Vec<Clearance> {
        let stages = self.members.iter().map(|it| (it.turns.node, it.ledger.stated_stage()));
        let proofs = ProofSurvey::new(stages, self.is_first);
        let mut engines = EngineSurvey::default();
        for member in &self.members {
            engines.add(member.turns.node, &EngineNote { state: member.state, ..EngineNote::default() }, true);
        }
        self.now = self.now.plus(self.members[0].turns.renewal);
        let step = |Member { wish, ledger, turns, .. }: &mut Member| {
            ledger.engines = engines;
            ledger.proof.on_survey(proofs);
            let clearance = if ledger.proof.halts_engine() { Wait } else { turns.clear(self.now, *wish, ledger) };
            if clearance == Trial {
                ledger.proof.stage = ProofStage::Trying;
            }
            clearance
        };
        self.members.iter_mut().map(step).collect()
    }

    /// Returns the first answers that are not all `Wait`.
    fn run(&mut self, renewals: u32) -> Option<Vec<Clearance>> {
        (0..renewals).map(|_| self.renew()).find(|all| all.iter().any(|it| *it != Wait))
    }

    fn fail_trial(&mut self) {
        assert_eq!(self.run(10), Some(vec![Wait, Trial, Wait]));
        self.members[1].ledger.proof.on_loaded(false);
    }

    fn restart(&mut self, at: usize) {
        let mut member = Member::new(at as u32 + 1, self.members[at].state);
        member.ledger.proof.has_seen_difference = self.members[at].ledger.proof.has_seen_difference;
        self.members[at] = member;
    }
}

#[test]
fn one_follower_tries_and_nobody_saves_before_it_has_passed() {
    let mut engines = Engines::three();
    assert_eq!(engines.run(10), Some(vec![Wait, Trial, Wait]));
    engines.members.iter_mut().for_each(|member| member.wish.is_urgent = false);
    assert_eq!(engines.run(3 * FOLLOWER_RENEWALS), None);
    engines.members[1].ledger.proof.on_loaded(true);
    assert_eq!(engines.renew(), [Save, Save, Save]);
}

#[test]
fn follower_whose_load_hangs_leaves_an_urgent_trial_to_the_next() {
    let mut engines = Engines::three();
    assert_eq!(engines.run(10), Some(vec![Wait, Trial, Wait]));
    assert_eq!(engines.run(FOLLOWER_RENEWALS), None);
    assert_eq!(engines.run(10), Some(vec![Wait, Wait, Trial]));
    assert_eq!(engines.run(3 * FOLLOWER_RENEWALS), None, "the leader saves nothing without a proof");
    engines.members[2].ledger.proof.on_loaded(true);
    assert_eq!(engines.renew(), [Save, Wait, Save]);
}

#[test]
fn leader_waits_for_no_follower_that_is_halted_for_a_resync() {
    let mut engines = Engines::new(&[EngineState::Leading, EngineState::Loading]);
    engines.members[1].wish = SaveWish::default();
    assert_eq!(engines.run(10), None);
    engines.members[1].ledger.resync_order.number = 1;
    assert_eq!(engines.run(10), Some(vec![Save, Wait]));
}

#[test]
fn follower_tries_for_a_leader_that_wants_a_checkpoint() {
    let mut engines = Engines::three();
    engines.members.iter_mut().for_each(|member| member.wish = IDLE);
    assert_eq!(engines.run(100), None);
    engines.members[0].wish = URGENT;
    assert_eq!(engines.run(10), Some(vec![Wait, Trial, Wait]));
}

#[test]
fn follower_that_is_behind_leaves_the_trial_to_the_next() {
    let mut engines = Engines::new(&[EngineState::Leading, EngineState::Behind, EngineState::Ready]);
    assert_eq!(engines.run(10), Some(vec![Wait, Wait, Trial]));
}

#[test]
fn cluster_with_a_checkpoint_or_without_a_follower_saves_at_once() {
    assert_eq!(Engines { is_first: false, ..Engines::three() }.renew(), [Save, Save, Save]);
    assert_eq!(Engines::new(&[EngineState::Leading]).renew(), [Save]);
}

#[test]
fn only_an_urgent_checkpoint_gives_up_on_a_follower_that_stays_behind() {
    let mut engines = Engines::new(&[EngineState::Leading, EngineState::Behind]);
    engines.members[1].wish = IDLE;
    engines.members[0].wish.is_urgent = false;
    assert_eq!(engines.run(3 * FOLLOWER_RENEWALS), None);
    engines.members[0].wish = URGENT;
    assert_eq!(engines.run(FOLLOWER_RENEWALS), None);
    assert_eq!(engines.renew(), [Save, Wait]);
}

#[test]
fn follower_that_postpones_each_trial_does_not_keep_the_leader_waiting() {
    let mut engines = Engines::new(&[EngineState::Leading, EngineState::Ready]);
    let has_saved = (0..2 * FOLLOWER_RENEWALS).any(|renewal| {
        if renewal % 20 == 0 {
            engines.members[1].ledger.proof.stage = ProofStage::Able;
        }
        engines.renew()[0] == Save
    });
    assert!(has_saved);
}

#[test]
fn follower_whose_load_fails_leaves_the_trial_to_the_next_but_never_to_nobody() {
    let mut engines = Engines::three();
    assert_eq!(engines.run(10), Some(vec![Wait, Trial, Wait]));
    engines.members[1].ledger.proof.stage = ProofStage::Retrying;
    assert_eq!(engines.run(10), Some(vec![Wait, Wait, Trial]));
    engines.members[2].ledger.proof.stage = ProofStage::Retrying;
    assert_eq!(engines.renew(), [Refuse, Wait, Wait]);
}

#[test]
fn witnesses_of_a_failed_trial_refuse_until_they_restart() {
    let mut engines = Engines::three();
    engines.fail_trial();
    engines.members[2].ledger.audit.has_failed = true;
    assert_eq!(engines.renew(), [Refuse, Wait, Refuse]);
    engines.restart(2);
    assert!((0..10).any(|_| engines.renew() == [Refuse, Wait, Trial]), "an engine that starts later may be mended");
    engines.members[2].ledger.proof.on_loaded(true);
    assert_eq!(engines.renew(), [Refuse, Wait, Save]);
    engines.restart(0);
    assert_eq!(engines.renew(), [Save, Wait, Save]);
    assert!(!engines.members[0].ledger.proof.has_seen_difference);
}

#[test]
fn failed_trial_outlasts_the_restart_of_a_lone_engine() {
    let mut engines = Engines::three();
    engines.fail_trial();
    engines.renew();
    engines.members.truncate(1);
    engines.restart(0);
    assert_eq!(engines.renew(), [Refuse]);
}
