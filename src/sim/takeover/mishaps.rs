//! The faults of engines whose nodes keep running.

use super::SimTakeovers;
use crate::engine::locks::lock;
use crate::sim::environment::Environment;
use crate::sim::plan::Plan;
use crate::sim::trace::TraceEvent;
use crate::types::random::Random;

/// The longest hang, freeze or absence while there are faults, in election timeouts. It exceeds a lease.
const MISHAP_TIMEOUTS_MAX: u64 = 40;

/// Election timeouts for which all engines stay away at the end. Nothing may move in their second half.
const ALL_AWAY_TIMEOUTS: u64 = 30;

/// The end of the leading engine after all other faults. Unless it is restarted or only resigns, it stays as it is
/// until another engine has committed a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LastMishap {
    Restart,
    /// The tenure ends, as after a lost record. The engine keeps its lease, so its node does not cut the epoch for it.
    Resign,
    /// All engines are killed, and return much later.
    KillAll,
    Stop,
    Kill,
    Freeze,
    Hang,
}

impl LastMishap {
    pub(super) fn draw(plan: &Plan, random: &mut Random) -> LastMishap {
        use LastMishap::{Freeze, Hang, Kill, KillAll, Resign, Restart, Stop};
        if plan.changes_members || plan.voters == 1 {
            // A single voter may be left.
            *random.pick(&[Restart, Resign, KillAll])
        } else {
            *random.pick(&[Restart, Resign, KillAll, Stop, Kill, Freeze, Hang])
        }
    }
}

impl SimTakeovers {
    /// Lets the leading engine end after all other faults.
    pub(super) fn cause_last_mishap(&mut self, env: &mut Environment, node: usize) {
        let (Some(mishap), Some(process)) = (self.last_mishap.take(), &mut self.processes[node]) else { return };
        env.record_event(node, TraceEvent::Mishap { name: "has its last mishap" });
        self.last_record = None;
        if !matches!(mishap, LastMishap::Restart | LastMishap::Resign | LastMishap::KillAll) {
            self.away = Some(node);
        }
        match mishap {
            LastMishap::Restart | LastMishap::Kill => self.kill(env, node),
            LastMishap::KillAll => {
                let away_ns = ALL_AWAY_TIMEOUTS * env.plan.election_ns;
                self.kill_all(env, away_ns);
                self.stillness = Some((env.now_ns + away_ns / 2..env.now_ns + away_ns, None));
            }
            LastMishap::Resign | LastMishap::Stop => {
                let mut ledger = lock(&process.state.ledger);
                ledger.is_stopping = mishap == LastMishap::Stop;
                ledger.revoke(&process.state.streams);
            }
            LastMishap::Freeze => process.frozen_until_ns = u64::MAX,
            LastMishap::Hang => process.stalled_until_ns = u64::MAX,
        }
    }

    /// Lets the engine of the last mishap return.
    pub(super) fn end_last_mishap(&mut self) {
        if let Some(process) = self.away.take().and_then(|node| self.processes[node].as_mut()) {
            process.frozen_until_ns = 0;
            process.stalled_until_ns = 0;
        }
    }

    /// Ends the hangs and absences that faults have begun.
    pub(in crate::sim) fn end_mishaps(&mut self) {
        self.away_until_ns.fill(0);
        for process in self.processes.iter_mut().flatten() {
            process.frozen_until_ns = 0;
            process.stalled_until_ns = 0;
        }
    }

    /// Checks that the lead does not wander while no engine runs.
    pub(super) fn check_stillness(&mut self, env: &Environment) -> Result<(), String> {
        let Some((_, passes)) = self.stillness.as_mut().filter(|(time, _)| time.contains(&env.now_ns)) else {
            return Ok(());
        };
        let is_still = *passes.get_or_insert(env.oracle.counts.passes) == env.oracle.counts.passes;
        if is_still { Ok(()) } else { Err("the lead moves although no engine runs".to_owned()) }
    }

    pub(super) fn cause_mishap(&mut self, env: &mut Environment, node: usize) {
        let Some(process) = &mut self.processes[node] else { return };
        let lasts_ns = env.random.skewed(1, MISHAP_TIMEOUTS_MAX) * env.plan.election_ns;
        let name = match env.random.below(16) {
            0..3 => {
                self.kill(env, node);
                "is killed"
            }
            3..5 => {
                self.kill(env, node);
                self.away_until_ns[node] = env.now_ns + lasts_ns;
                "is killed, and stays away"
            }
            5 => {
                self.kill_all(env, lasts_ns);
                "is killed with all other engines"
            }
            6..8 => {
                lock(&process.state.ledger).is_stopping = true;
                "stops"
            }
            8..10 => {
                process.stalled_until_ns = env.now_ns + lasts_ns;
                "hangs"
            }
            10..12 => {
                process.frozen_until_ns = env.now_ns + lasts_ns;
                "is frozen"
            }
            12..14 => {
                lock(&process.state.ledger).wants_lead = true;
                "requests the lead"
            }
            _ => {
                lock(&process.state.ledger).wants_checkpoint = true;
                "requests a checkpoint"
            }
        };
        env.record_event(node, TraceEvent::Mishap { name });
    }

    pub(super) fn kill_all(&mut self, env: &mut Environment, away_ns: u64) {
        for node in 0..self.processes.len() {
            self.kill(env, node);
            self.away_until_ns[node] = env.now_ns + away_ns;
        }
    }
}
