//! Kills leaders at equal intervals during the run, and restarts them.

use std::time::{Duration, Instant};

use plimsoll::client::{Client, ClientOptions, ShardStatus};
use plimsoll::local::Cluster;
use plimsoll::raft::Role;
use plimsoll::types::{Index, NodeId, ShardId, Term};

use super::background::BackgroundWait;
use super::load::Load;
use super::progress::ProgressPrinter;
use plimsoll::local::program::{CommandError, Interrupt};

const POLL_PERIOD: Duration = Duration::from_millis(20);
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum time of a failover or a catch-up before the demo fails.
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) struct LeaderKills<'a> {
    planned: u32,
    done: u32,
    failovers: Vec<Duration>,
    state: KillState,
    control: Client,
    printer: &'a ProgressPrinter,
}

#[derive(Debug)]
enum KillState {
    /// No kill is in progress.
    Calm,
    /// A leader was killed, and its shard has not committed anything since.
    Leaderless { node: NodeId, shard: ShardId, term: Term, killed: Instant },
    /// The killed node has restarted and is behind.
    CatchingUp { node: NodeId, wait: BackgroundWait<Duration> },
}

impl<'a> LeaderKills<'a> {
    pub(super) fn plan(
        planned: u32,
        cluster: &Cluster,
        printer: &'a ProgressPrinter,
    ) -> Result<LeaderKills<'a>, CommandError> {
        let control = Client::connect(ClientOptions { deadline: Duration::from_secs(30), ..cluster.client_options() })?;
        Ok(LeaderKills { planned, done: 0, failovers: Vec::new(), state: KillState::Calm, control, printer })
    }

    /// Takes the step that is due at `progress`, from 0 to 1.
    pub(super) fn step(
        &mut self,
        progress: f64,
        load: &mut Load<'_>,
        cluster: &mut Cluster,
    ) -> Result<(), CommandError> {
        let is_due = self.done < self.planned && progress >= self.next_at();
        match &mut self.state {
            KillState::Calm if is_due => self.kill_leader(load, cluster),
            KillState::Calm => Ok(()),
            KillState::Leaderless { node, shard, term, killed } => {
                if load.term(*shard) <= *term {
                    let (shard, since) = (*shard, *killed);
                    return check_timeout(since, || format!("shard {shard} had no commit after its leader was killed"));
                }
                let (node, failover) = (*node, killed.elapsed());
                self.failovers.push(failover);
                let millis = failover.as_secs_f64() * 1e3;
                self.printer.print(&format!("next commit {millis:.1} ms after the kill"));
                if keeps_quorum_without_one(cluster) {
                    cluster.start(node).map_err(CommandError::new)?;
                    self.printer.print(&format!("restarted node {node}"));
                }
                let wait = await_catch_up(cluster.client_options(), node, load.last_indices().collect())?;
                self.state = KillState::CatchingUp { node, wait };
                Ok(())
            }
            KillState::CatchingUp { .. } => self.poll_catch_up(),
        }
    }

    /// The part of a file that may be submitted before the next kill, from 0 to 1.
    pub(super) fn submit_limit(&self) -> f64 {
        if self.done < self.planned { self.next_at() } else { 1.0 }
    }

    /// Whether all planned kills are done and the killed nodes have caught up.
    pub(super) fn is_finished(&self) -> bool {
        self.done == self.planned && matches!(self.state, KillState::Calm)
    }

    /// Does the remaining kills after the last record is committed.
    pub(super) fn finish(
        &mut self,
        load: &mut Load<'_>,
        cluster: &mut Cluster,
        interrupt: &Interrupt,
    ) -> Result<(), CommandError> {
        while !self.is_finished() {
            interrupt.check()?;
            cluster.check_running().map_err(CommandError::new)?;
            self.step(1.0, load, cluster)?;
            if let KillState::Leaderless { shard, .. } = self.state {
                load.request_marker(shard);
            }
            load.step(Duration::ZERO, 1.0, true)?;
        }
        // A marker may still be in flight.
        while !load.is_done() {
            interrupt.check()?;
            cluster.check_running().map_err(CommandError::new)?;
            load.step(Duration::ZERO, 1.0, true)?;
        }
        Ok(())
    }

    pub(super) fn failovers_ms(&self) -> Vec<f64> {
        self.failovers.iter().map(|failover| (failover.as_secs_f64() * 1e4).round() / 10.0).collect()
    }

    fn next_at(&self) -> f64 {
        f64::from(self.done + 1) / f64::from(self.planned + 1)
    }

    fn kill_leader(&mut self, load: &Load<'_>, cluster: &mut Cluster) -> Result<(), CommandError> {
        let shard = ShardId(self.done % self.control.shards());
        // During an election there is no leader to kill; the next step tries again.
        let Some((node, term)) = self.leader(shard, cluster) else { return Ok(()) };
        let term = term.max(load.term(shard));
        let killed = cluster.kill_without_waiting(node).map_err(CommandError::new)?;
        self.done += 1;
        self.printer.print(&format!("killed node {node}, the leader of shard {shard} in term {term}"));
        if !keeps_quorum_without_one(cluster) {
            cluster.start(node).map_err(CommandError::new)?;
            self.printer.print(&format!("restarted node {node}, without which there is no quorum"));
        }
        self.state = KillState::Leaderless { node, shard, term, killed };
        Ok(())
    }

    fn leader(&mut self, shard: ShardId, cluster: &Cluster) -> Option<(NodeId, Term)> {
        let statuses = cluster.ids().into_iter().filter_map(|node| {
            let status = self.control.status(node, shard, ANSWER_TIMEOUT).ok()?;
            (status.role == Role::Leader).then_some((node, status.term))
        });
        statuses.max_by_key(|(_, term)| *term)
    }

    fn poll_catch_up(&mut self) -> Result<(), CommandError> {
        let KillState::CatchingUp { node, wait } = &mut self.state else { return Ok(()) };
        let Some(time) = wait.poll()? else { return Ok(()) };
        self.printer.print(&format!("node {node} caught up in {:.3} s", time.as_secs_f64()));
        self.state = KillState::Calm;
        Ok(())
    }
}

/// Waits until a restarted node has these entries. The result is the time that the node has taken.
fn await_catch_up(
    options: ClientOptions,
    node: NodeId,
    goals: Vec<(ShardId, Index)>,
) -> Result<BackgroundWait<Duration>, CommandError> {
    let since = Instant::now();
    BackgroundWait::start(move || {
        let mut client = Client::connect(ClientOptions { deadline: PATIENCE, ..options })?;
        for (shard, goal) in goals {
            let has_goal = |status: ShardStatus| status.commit >= goal && status.durable >= goal;
            while !client.status(node, shard, ANSWER_TIMEOUT).is_ok_and(has_goal) {
                check_timeout(since, || format!("node {node} did not catch up after its restart"))?;
                std::thread::sleep(POLL_PERIOD);
            }
        }
        Ok(since.elapsed())
    })
}

fn keeps_quorum_without_one(cluster: &Cluster) -> bool {
    cluster.ids().len() >= 3
}

fn check_timeout(since: Instant, what: impl FnOnce() -> String) -> Result<(), CommandError> {
    if since.elapsed() < PATIENCE { Ok(()) } else { Err(CommandError(format!("{} within {PATIENCE:?}", what()))) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn load_goes_on_while_a_restarted_node_does_not_answer() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let options = ClientOptions::for_cluster("demo", &[format!("1={}", silent.local_addr().unwrap())]).unwrap();
        let mut wait = await_catch_up(options, NodeId(1), vec![(ShardId(0), Index(1))]).unwrap();
        let _unanswered = silent.accept().unwrap();
        assert_eq!(wait.poll().unwrap(), None);
    }
}
