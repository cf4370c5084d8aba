//! `plimsoll demo --engine`: a bank on three processes, each with a node and an engine. The leading engine is killed
//! under load. At the end, every answered transfer must be in the tables of every engine, once.

mod audit;
mod books;
mod process;
mod report;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use plimsoll::local::program::{CommandError, CommandResult, Interrupt};
use plimsoll::{Cluster, ClusterOptions, Config, NodeId};

use self::audit::Audit;
use self::books::Books;
use self::process::{BankEvent, BankProcess};
use self::report::{Answers, BankReport, FirstAnswer};
use self::server::BankMessage;
pub(super) use self::server::serve;
use super::Arguments;
use super::progress::ProgressPrinter;

/// Maximum time of one step before the demo fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// The longest time in which an interrupt or the end of a process goes unnoticed.
const CHECK_PERIOD: Duration = Duration::from_millis(20);

struct BankDemo<'a> {
    arguments: &'a Arguments,
    cluster: &'a Cluster,
    interrupt: &'a Interrupt,
    printer: &'a ProgressPrinter,
    processes: BTreeMap<NodeId, BankProcess>,
    sender: Sender<BankEvent>,
    events: Receiver<BankEvent>,
    answers: Answers,
    caught_up: BTreeSet<NodeId>,
    idle: BTreeSet<NodeId>,
    tables: Vec<Books>,
}

pub(super) fn run(arguments: &Arguments, interrupt: &Interrupt) -> Result<CommandResult, CommandError> {
    let nodes = arguments.cluster.nodes;
    if nodes < 3 && arguments.kills > 0 {
        return Err(CommandError(format!(
            "--nodes {nodes} has no majority after a kill; give 3 or more, or --kills 0"
        )));
    }
    let printer = ProgressPrinter::new(arguments.json, None);
    let tune = |config: &mut Config| {
        config.engine.streams = true;
        config.engine.bundles = true;
    };
    let shape = ClusterOptions { segment_mib: 8, capacity_mib: 64, preallocate: true, tune, ..Default::default() };
    let cluster = arguments.cluster.create("demo", shape)?;
    cluster.create().map_err(CommandError::context("creating the cluster"))?;
    let (sender, events) = channel();
    let demo = BankDemo {
        arguments,
        cluster: &cluster,
        interrupt,
        printer: &printer,
        processes: BTreeMap::new(),
        sender,
        events,
        answers: Answers::new(),
        caught_up: BTreeSet::new(),
        idle: BTreeSet::new(),
        tables: Vec::new(),
    };
    let report = demo.run().map_err(|error| super::with_log_tails(error, &cluster, interrupt))?;
    if arguments.json {
        report.print_json();
    } else {
        report.print();
    }
    Ok(report.audit.result())
}

impl BankDemo<'_> {
    fn run(mut self) -> Result<BankReport, CommandError> {
        let Arguments { kills, seconds, outstanding, .. } = *self.arguments;
        let nodes = self.cluster.ids();
        for node in &nodes {
            self.start(*node)?;
        }
        let directory = self.cluster.directory().display();
        self.printer.print(&format!("started a bank on {} engines in {directory}", nodes.len()));
        let first = self.wait_for("no engine has answered", |demo| demo.answers.newest)?;
        self.printer.print(&format!("engine {} leads, and answers transfers", first.node));
        self.wait_for("an engine has not caught up", |demo| (demo.caught_up.len() == nodes.len()).then_some(()))?;
        let begun = Instant::now();
        let interval = Duration::from_secs(seconds) / (kills + 1);
        let mut failovers_ms = Vec::new();
        for kill in 1..=kills {
            let leader = self.serve_until(begun + interval * kill)?;
            failovers_ms.push(self.replace(leader)?);
        }
        self.serve_until(begun + Duration::from_secs(seconds))?;
        self.processes.values_mut().try_for_each(BankProcess::advance)?;
        self.wait_for("transfers have stayed pending", |demo| (demo.idle.len() == nodes.len()).then_some(()))?;
        self.processes.values_mut().try_for_each(BankProcess::advance)?;
        self.wait_for("an engine has sent no tables", |demo| (demo.tables.len() == nodes.len()).then_some(()))?;
        let audit = Audit::of(&self.answers.ids, &self.tables);
        Ok(BankReport { answers: self.answers, outstanding, failovers_ms, audit })
    }

    fn start(&mut self, node: NodeId) -> Result<(), CommandError> {
        let process = BankProcess::start(self.cluster, node, self.arguments.outstanding, self.sender.clone())?;
        self.processes.insert(node, process);
        Ok(())
    }

    /// Takes answers until one arrives after `end`. Returns the engine that leads then.
    fn serve_until(&mut self, end: Instant) -> Result<FirstAnswer, CommandError> {
        while Instant::now() < end {
            self.receive()?;
        }
        let now = Instant::now();
        self.wait_for("no engine has answered", |demo| {
            demo.answers.newest.filter(|_| demo.answers.span.as_ref().is_some_and(|span| span.end >= now))
        })
    }

    /// Kills the leading engine, and restarts it once another engine answers. Returns the failover in milliseconds.
    fn replace(&mut self, FirstAnswer { node, epoch, .. }: FirstAnswer) -> Result<f64, CommandError> {
        self.printer.print(&format!("killing engine {node} and its node with SIGKILL"));
        let killed = Instant::now();
        self.processes.remove(&node);
        let next = self.wait_for("no engine has answered after the kill", |demo| {
            demo.answers.newest.filter(|next| next.epoch > epoch && next.node != node)
        })?;
        self.printer.print(&format!("engine {} leads, and answers transfers", next.node));
        self.caught_up.remove(&node);
        self.start(node)?;
        self.wait_for("the restarted engine has not caught up", |demo| demo.caught_up.get(&node).copied())?;
        self.printer.print(&format!("engine {node} has restarted and caught up"));
        Ok((next.at.duration_since(killed).as_secs_f64() * 1e4).round() / 10.0)
    }

    /// Takes messages until `find` returns a value.
    fn wait_for<T>(&mut self, failure: &str, find: impl Fn(&Self) -> Option<T>) -> Result<T, CommandError> {
        let until = Instant::now() + PATIENCE;
        loop {
            if let Some(found) = find(self) {
                return Ok(found);
            }
            if Instant::now() > until {
                return Err(CommandError(format!("{failure} within {PATIENCE:?}")));
            }
            self.receive()?;
        }
    }

    /// Takes the next message, if one arrives soon.
    fn receive(&mut self) -> Result<(), CommandError> {
        self.interrupt.check()?;
        self.processes.values_mut().try_for_each(BankProcess::check_running)?;
        let Ok(BankEvent { node, at, message }) = self.events.recv_timeout(CHECK_PERIOD) else { return Ok(()) };
        match message.map_err(CommandError::context(format!("a message of engine {node}")))? {
            BankMessage::Answered { epoch, ids, latency } => self.answers.add(node, epoch, at, ids, latency),
            BankMessage::CaughtUp => drop(self.caught_up.insert(node)),
            BankMessage::Idle => drop(self.idle.insert(node)),
            BankMessage::Tables(books) => self.tables.push(books),
        }
        Ok(())
    }
}
