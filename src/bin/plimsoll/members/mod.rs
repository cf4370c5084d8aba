//! `plimsoll members`: shows which nodes hold the shards, and changes them while the cluster runs.

mod list;

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use plimsoll::client::{Client, ClientError, ClientOptions, GuardedChangeError, SubmitOutcome};
use plimsoll::types::{ChangeStatus, MemberChange, NodeId, NodeSet, Refusal, ShardId, Term};
use plimsoll::wire::client::ShardMembers;
use serde_json::json;

use crate::common::{ClusterArgs, ask, counted, is_interactive, print_error};
use plimsoll::client::overview::Overview;
use plimsoll::local::program::{CommandError, CommandResult, print_line};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show each node's role, and how far its logs are behind
    List(ListArguments),
    /// Add nodes to the members, and wait until every shard has them.
    ///
    /// New voters get the log first. Start them with empty data directories.
    Add(AddArguments),
    /// Remove voters or learners from the members, and wait until every shard has done so
    Remove(RemoveArguments),
    /// Name all voters and learners, remove every other member, and wait until every shard has done so.
    ///
    /// New voters get the log first. Start them with empty data directories. The change is refused unless
    /// a majority of the named voters is alive.
    Set(SetArguments),
    /// Take back a node whose disk was replaced, and wait until it is complete.
    ///
    /// Start the node with an empty data directory, before or after this command.
    Replace(NodeArguments),
    /// Let a learner vote
    Promote(NodeArguments),
}

#[derive(Args, Debug)]
pub(crate) struct ListArguments {
    #[command(flatten)]
    target: ClusterArgs,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct SetArguments {
    /// The nodes that vote
    #[arg(value_name = "ID", required = true, value_delimiter = ',')]
    voters: Vec<u32>,
    /// Nodes that hold a copy and never vote
    #[arg(long, value_name = "ID,…", value_delimiter = ',')]
    learners: Vec<u32>,
    /// Do not ask, even if the cluster then survives fewer failures
    #[arg(short, long)]
    yes: bool,
    /// Go on even if no remaining voter has a running engine
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: WaitArguments,
}

#[derive(Args, Debug)]
pub(crate) struct AddArguments {
    /// The new nodes
    #[arg(value_name = "ID", required = true, value_delimiter = ',')]
    nodes: Vec<u32>,
    /// The new nodes hold a copy, and do not vote
    #[arg(long)]
    learner: bool,
    #[command(flatten)]
    wait: WaitArguments,
}

#[derive(Args, Debug)]
pub(crate) struct RemoveArguments {
    /// The nodes that leave
    #[arg(value_name = "ID", required = true, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=64))]
    nodes: Vec<u32>,
    /// Do not ask, even if the cluster then survives fewer failures
    #[arg(short, long)]
    yes: bool,
    /// Go on even if no remaining voter has a running engine
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: WaitArguments,
}

#[derive(Args, Debug)]
pub(crate) struct NodeArguments {
    /// The node
    #[arg(value_name = "ID")]
    node: u32,
    #[command(flatten)]
    wait: WaitArguments,
}

#[derive(Args, Debug)]
struct WaitArguments {
    #[command(flatten)]
    target: ClusterArgs,
    /// Time to wait in seconds. The cluster completes a change that has begun in any case
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, value_parser = crate::units::any_seconds)]
    within: u64,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

/// Time within which a running node answers.
const GREETING_TIME: Duration = Duration::from_secs(1);

/// Time for which a change waits without a word.
const SILENT_WAIT: Duration = Duration::from_secs(5);

/// Pause between two looks at the shards.
const POLL_PERIOD: Duration = Duration::from_millis(50);

pub(crate) fn run(command: &Command) -> Result<CommandResult, CommandError> {
    match command {
        Command::List(arguments) => list::run(arguments),
        Command::Set(arguments) => {
            let mut change = Change::connect(&arguments.wait)?;
            let voters = change.known_nodes(&arguments.voters)?;
            let learners = change.known_nodes(&arguments.learners)?;
            match change.present_members() {
                Ok(present) => confirm(&mut change.client, present, (voters, learners), arguments.yes)?,
                Err(error) if is_interactive() && !arguments.yes => return Err(error),
                // A script waits for a leader.
                Err(_) => {}
            }
            if !is_interactive() {
                change.known = None;
            }
            change.keeps_engine = !arguments.force;
            change.set(voters, learners)
        }
        Command::Add(arguments) => {
            let mut change = Change::connect(&arguments.wait)?;
            let nodes = change.known_nodes(&arguments.nodes)?;
            let (voters, learners) = change.present_members()?;
            match voters.intersection(nodes).iter().next() {
                Some(node) if arguments.learner => {
                    Err(CommandError(format!("node {node} votes; only `plimsoll members set` takes a vote away")))
                }
                _ if arguments.learner => change.set(voters, learners.union(nodes)),
                _ => change.set(voters.union(nodes), learners.difference(nodes)),
            }
        }
        Command::Remove(arguments) => {
            let mut change = Change::connect(&arguments.wait)?;
            let nodes: NodeSet = arguments.nodes.iter().copied().map(NodeId).collect();
            let present @ (voters, learners) = change.present_members()?;
            let voters = voters.difference(nodes);
            let learners = learners.difference(nodes);
            if voters.is_empty() {
                return Err(CommandError("no voter would be left; add the new voters first".to_owned()));
            }
            confirm(&mut change.client, present, (voters, learners), arguments.yes)?;
            change.keeps_engine = !arguments.force;
            change.set(voters, learners)
        }
        Command::Replace(arguments) => {
            let mut change = Change::connect(&arguments.wait)?;
            change.known_nodes(&[arguments.node])?;
            change.replace(NodeId(arguments.node))
        }
        Command::Promote(arguments) => {
            let mut change = Change::connect(&arguments.wait)?;
            let node = change.known_nodes(&[arguments.node])?;
            let (voters, learners) = change.present_members()?;
            if learners.union(voters).intersection(node).is_empty() {
                let what = format!("node {node} is not a learner; `plimsoll members list` shows the role of each node");
                return Err(CommandError(what));
            }
            change.set(voters.union(node), learners.difference(node))
        }
    }
}

/// Returns the voters and the learners that a shard has, or is about to have.
fn wanted_by(members: &ShardMembers) -> (NodeSet, NodeSet) {
    (members.target, members.learners.difference(members.target))
}

/// Names the given nodes that the cluster rejects because of their release.
fn describe_earlier_release(overview: &Overview, nodes: NodeSet) -> Option<String> {
    crate::status::describe_problem(overview, "earlier_release", nodes)
}

/// Names the nodes that a change removes. On a terminal, asks before the cluster survives fewer failures. Each pair
/// has the voters and the learners.
fn confirm(
    client: &mut Client,
    before: (NodeSet, NodeSet),
    after: (NodeSet, NodeSet),
    is_confirmed: bool,
) -> Result<(), CommandError> {
    let removed = before.0.union(before.1).difference(after.0.union(after.1));
    if !removed.is_empty() {
        print_error(&format!("this removes {} {removed}", if removed.len() == 1 { "node" } else { "the nodes" }));
    }
    let [survived, will_survive] = [before.0, after.0].map(|voters| voters.len().saturating_sub(1) / 2);
    let overview = Overview::collect(client, 0..1, GREETING_TIME);
    let silent: NodeSet =
        overview.nodes.iter().filter(|it| it.status(ShardId(0)).is_none()).map(|it| it.node).collect();
    let silent = silent.intersection(before.0);
    let engines = overview.engines();
    let loses_engines =
        engines.iter().any(|(node, state)| state.name() != "absent" && before.0.difference(after.0).contains(*node))
            && !engines.iter().any(|(node, state)| {
                before.0.intersection(after.0).contains(*node) && matches!(state.name(), "ready" | "leading")
            });
    if loses_engines {
        print_error("no remaining voter has an engine that is ready; add the new nodes first, and await their engines");
    }
    let kept_silent = silent.intersection(after.0);
    if will_survive < survived {
        let failures = counted(will_survive as u64, "failure", "failures");
        print_error(&format!("with the voters {}, the cluster survives {failures} instead of {survived}", after.0));
    } else if !kept_silent.is_empty() && !before.0.difference(after.0).difference(silent).is_empty() {
        print_error(&format!("this removes a running voter, and keeps voters that do not answer: {kept_silent}"));
    } else if !loses_engines {
        return Ok(());
    }
    if is_confirmed || !is_interactive() || ask("Continue?")? {
        return Ok(());
    }
    Err(CommandError("nothing has changed; `plimsoll members add` adds a node, and keeps the others".to_owned()))
}

/// A change of all shards.
struct Change {
    client: Client,
    options: ClientOptions,
    until: Instant,
    /// Time at which the command says why it waits. `None` once it has said so.
    explain_at: Option<Instant>,
    json: bool,
    /// Whether the leader must refuse to remove the last running engine.
    keeps_engine: bool,
    /// Whether some shard was not as requested when this command asked.
    has_changed: bool,
    /// The last answer of a leader.
    status: ChangeStatus,
    /// The voters and the learners of shard 0 on which this command relies.
    known: Option<(NodeSet, NodeSet)>,
    /// The leader of shard 0 and its term when it last had the requested members.
    accepted_by: Option<(NodeId, Term)>,
}

impl Change {
    fn connect(arguments: &WaitArguments) -> Result<Change, CommandError> {
        let explain_at = Some(Instant::now() + SILENT_WAIT);
        let until = Instant::now() + Duration::from_secs(arguments.within);
        let options = arguments.target.options()?.with_reported_members()?;
        let mut client = Client::connect(options.clone())?;
        // The leader may report further members.
        let _ = client.members(ShardId(0), options.deadline);
        Ok(Change {
            client,
            options,
            until,
            explain_at,
            json: arguments.json,
            keeps_engine: false,
            has_changed: false,
            status: ChangeStatus::default(),
            known: None,
            accepted_by: None,
        })
    }

    /// Returns the voters and the learners that the cluster has, or is about to have.
    fn present_members(&mut self) -> Result<(NodeSet, NodeSet), CommandError> {
        let (_, members) = self.client.members(ShardId(0), self.options.deadline)?;
        Ok(*self.known.insert(wanted_by(&members)))
    }

    /// Fails if another command has changed the members, which a further request would undo. Returns whether shard 0
    /// has the `requested` members, or `None` if no leader answers.
    fn check_rivals(&mut self, requested: (NodeSet, NodeSet)) -> Result<Option<bool>, CommandError> {
        let deadline = self.options.deadline;
        let Ok((leader, members)) = self.client.members(ShardId(0), deadline) else { return Ok(None) };
        let Ok(status) = self.client.status(leader, ShardId(0), deadline) else { return Ok(None) };
        let present = wanted_by(&members);
        if present == requested {
            self.accepted_by = Some((leader, status.term));
            return Ok(Some(true));
        }
        // A request can be lost with its leader.
        if self.known.get_or_insert(present) == &present && self.accepted_by != Some((leader, status.term)) {
            return Ok(Some(false));
        }
        Err(CommandError(format!(
            "another command has changed the members meanwhile, and the voters will be {}; see `plimsoll members list`, \
             and run this again if you still want it",
            present.0
        )))
    }

    /// Checks that the configuration has these nodes.
    fn known_nodes(&self, ids: &[u32]) -> Result<NodeSet, CommandError> {
        let is_known = |id: &&u32| self.client.known_members().iter().any(|(known, _)| known.0 == **id);
        if let Some(id) = ids.iter().find(|id| !is_known(id)) {
            return Err(CommandError(format!(
                "node {id} is not in the configuration: add a [[member]] for it on every node, and run `plimsoll reload` there"
            )));
        }
        if let Some((_, id)) = ids.iter().enumerate().find(|(at, id)| ids[..*at].contains(id)) {
            return Err(CommandError(format!("node {id} is named twice; name each node once")));
        }
        Ok(ids.iter().copied().map(NodeId).collect())
    }

    fn set(&mut self, voters: NodeSet, learners: NodeSet) -> Result<CommandResult, CommandError> {
        let present = self.client.members(ShardId(0), GREETING_TIME).map(|(_, members)| members.voters);
        let joining = voters.difference(present.unwrap_or(voters));
        if !self.await_links(joining, voters, "this command has changed nothing") {
            self.print_json(voters, learners, false);
            return Ok(CommandResult::Failed);
        }
        let late = self.complete(MemberChange::Set { voters, learners })?;
        let result = self.report(voters, learners, late);
        // A new voter may have started only during the change.
        let is_linked = late.is_some() || self.await_links(joining, voters, "one failure may stop the cluster");
        Ok(if is_linked { result } else { CommandResult::Failed })
    }

    /// Waits until the running new voters have links to all running voters. Otherwise says which link is missing, and
    /// with what `effect`, and returns false.
    fn await_links(&mut self, joining: NodeSet, voters: NodeSet, effect: &str) -> bool {
        // Shard i belongs to lane i.
        let shards = 0..u32::from(self.client.lanes());
        while !joining.is_empty()
            && let overview = Overview::collect(&mut self.client, shards.clone(), GREETING_TIME)
            && let Some((node, other)) = overview.missing_link(joining, voters)
        {
            let why = describe_earlier_release(&overview, NodeSet::from_iter([node, other])).unwrap_or(format!(
                "the new voter {node} has no link to node {other}. Their logs name a setting that differs; otherwise \
                 check the [[member]] tables of both, and the firewall between them"
            ));
            if Instant::now() >= self.until {
                print_error(&format!("{effect}: {why}"));
                return false;
            }
            if self.explain_at.take_if(|at| Instant::now() >= *at).is_some() {
                print_error(&format!("waiting as long as --within allows: {why}"));
            }
            std::thread::park_timeout(POLL_PERIOD);
        }
        true
    }

    fn print_json(&self, voters: NodeSet, learners: NodeSet, is_complete: bool) {
        if self.json {
            let ids = |nodes: NodeSet| nodes.iter().map(|node| node.0).collect::<Vec<_>>();
            print_line(
                &json!({ "voters": ids(voters), "learners": ids(learners), "complete": is_complete }).to_string(),
            );
        }
    }

    fn replace(&mut self, node: NodeId) -> Result<CommandResult, CommandError> {
        let (voters, learners) = self.present_members()?;
        if voters.without(node).is_empty() {
            let what = format!("node {node} is the only voter, so nobody has its records; restore a backup");
            return Err(CommandError(what));
        }
        let late = self.complete(MemberChange::Replace(node))?;
        Ok(self.report(voters, learners, late))
    }

    /// Prints the result. `late` is a shard that does not have these members yet.
    fn report(&mut self, voters: NodeSet, learners: NodeSet, late: Option<ShardId>) -> CommandResult {
        self.print_json(voters, learners, late.is_none());
        if !self.json && late.is_none() {
            let copies = if learners.is_empty() { String::new() } else { format!("; copies on {learners}") };
            let unchanged = if self.has_changed { "" } else { "; nothing had to change" };
            print_line(&format!("the voters are {voters}{copies}{unchanged}"));
        }
        let absent = self.status.absent().intersection(voters.union(learners));
        if !absent.is_empty() {
            print_error(&self.describe_absent(absent));
        }
        let Some(shard) = late else { return CommandResult::Passed };
        print_error(&format!(
            "shard {shard} does not have the new members yet; see `plimsoll members list`, and run this again"
        ));
        CommandResult::Failed
    }

    /// Says why the leader does not hear these nodes.
    fn describe_absent(&mut self, nodes: NodeSet) -> String {
        let overview = Overview::collect(&mut self.client, 0..1, GREETING_TIME);
        describe_earlier_release(&overview, nodes).unwrap_or(self.status.describe_absent(nodes).to_string())
    }

    /// Changes all shards. Returns one that is not complete in time.
    fn complete(&mut self, change: MemberChange) -> Result<Option<ShardId>, CommandError> {
        // The others follow shard 0 if this command is interrupted, so it must be the first.
        let first = loop {
            match self.advance(ShardId(0), change, Progress::Unasked)? {
                Progress::Unasked if Instant::now() >= self.until => return Ok(Some(ShardId(0))),
                Progress::Unasked => self.pause(),
                progress => break progress,
            }
        };
        let mut shards = vec![Progress::Unasked; self.client.shards() as usize];
        shards[0] = first;
        let style = ProgressStyle::with_template("{bar:40} {pos} of {len} shards have the new members");
        let bar = ProgressBar::new(shards.len() as u64).with_style(style.expect("the template is valid"));
        loop {
            for (shard, progress) in (0..).map(ShardId).zip(&mut shards) {
                *progress = self.advance(shard, change, *progress)?;
            }
            bar.set_position(shards.iter().filter(|progress| **progress == Progress::Complete).count() as u64);
            let late = shards.iter().position(|progress| *progress != Progress::Complete);
            if late.is_none() || Instant::now() >= self.until {
                bar.finish_and_clear();
                return Ok(late.map(|shard| ShardId(shard as u32)));
            }
            self.pause();
        }
    }

    /// Waits for the next look at the shards. Says once why a long wait goes on.
    fn pause(&mut self) {
        let now = Instant::now();
        if self.explain_at.take_if(|at| now >= *at).is_some() {
            let absent = self.status.absent();
            let why = if absent.is_empty() {
                "a shard has no leader, or a new voter is catching up; see `plimsoll status`".to_owned()
            } else {
                self.describe_absent(absent)
            };
            let seconds = self.until.saturating_duration_since(now).as_secs();
            print_error(&format!("waiting up to {seconds} s more, as set by --within: {why}"));
        }
        std::thread::park_timeout(POLL_PERIOD);
    }

    /// Brings the change of a shard forward.
    fn advance(&mut self, shard: ShardId, change: MemberChange, before: Progress) -> Result<Progress, CommandError> {
        let requested = match change {
            MemberChange::Set { voters, learners } if shard == ShardId(0) => Some((voters, learners)),
            _ => None,
        };
        let is_accepted = requested.map_or(Ok(Some(false)), |requested| self.check_rivals(requested))?;
        let answer = match (before, change) {
            (Progress::Complete, _) => return Ok(before),
            _ if is_accepted.is_none() && Instant::now() < self.until => return Ok(before),
            (Progress::Begun, _) if is_accepted == Some(true) => {
                self.client.change_status(shard, self.options.deadline)
            }
            // Another request would begin another replacement.
            (Progress::Begun, MemberChange::Replace(_)) => self.client.change_status(shard, self.options.deadline),
            _ if self.keeps_engine && shard == ShardId(0) => {
                match self.client.change_members_keeping_engine(change, self.options.deadline) {
                    Ok(status) => Ok(status),
                    Err(GuardedChangeError::Client(error)) => Err(error),
                    Err(refusal) => return Err(CommandError(format!("{refusal}, or add --force"))),
                }
            }
            _ => self.client.change_members(shard, change, self.options.deadline),
        };
        self.status = match answer {
            Ok(status) => status,
            Err(ClientError::Rejected { outcome: SubmitOutcome::Invalid, node }) => {
                let begun = if shard == ShardId(0) { "" } else { ". Other shards have begun the change" };
                return Err(CommandError(format!(
                    "node {node} leads shard {shard}, and rejects these members: at most 15 may vote, none may be both voter \
                     and learner, the leader's configuration must have a [[member]] for each, and a founder stays a \
                     voter until its first members have joined{begun}"
                )));
            }
            Err(ClientError::Rejected { outcome: SubmitOutcome::Busy(_) | SubmitOutcome::Stopping, .. }) => {
                return Ok(before);
            }
            Err(error @ ClientError::Rejected { outcome: SubmitOutcome::Forbidden, .. }) => return Err(error.into()),
            // Without a leader, the shard may have one soon.
            Err(_) if Instant::now() < self.until => return Ok(before),
            Err(error) => return Err(error.into()),
        };
        // Shard 0 has begun, and the others will follow it. A refusal would claim that nothing changes.
        if shard != ShardId(0) && matches!(self.status.refusal, Some(Refusal::NoMajority(_))) {
            return Ok(before);
        }
        if let Some(why) = self.status.describe_refusal() {
            return Err(CommandError(format!("shard {shard}: {why}")));
        }
        let is_missing = matches!(change, MemberChange::Replace(node) if self.status.absent().contains(node));
        self.has_changed |= is_missing || matches!(change, MemberChange::Set { .. }) && !self.status.is_settled;
        // A status does not name the settled members, and another command may have set them since the check above.
        if let Some(requested) = requested
            && self.status.is_settled
            && self.check_rivals(requested)? != Some(true)
        {
            return Ok(Progress::Unasked);
        }
        Ok(match (self.status.is_settled, is_missing) {
            (false, _) => Progress::Begun,
            // The request was lost with its leader.
            (true, true) => Progress::Unasked,
            (true, false) => Progress::Complete,
        })
    }
}

/// The state of a change on one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Unasked,
    Begun,
    Complete,
}
