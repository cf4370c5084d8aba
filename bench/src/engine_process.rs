//! A process with an embedded node and an engine that applies nothing. The hidden command `node` runs one.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use plimsoll::engine::{Engine, SafeRecord, SubmitFate, Takeover};
use plimsoll::local::Cluster;
use plimsoll::local::program::{CommandError, CommandResult, print_line};
use plimsoll::node::{Config, Node};
use plimsoll::types::{Epoch, NodeId, ShardId};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde_json::{Value, json};

use crate::submitter::payload;

/// The node whose engine leads first.
pub(crate) const LEADER: NodeId = NodeId(1);

pub(crate) const CHECK_PERIOD: Duration = Duration::from_millis(100);
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// The beginning of the line that an engine prints when its first round in an epoch is safe. The time follows, in
/// nanoseconds since 1970.
pub(crate) const SAFE_LINE: &str = "first round safe at ";

/// The line that an engine prints when its last round is safe.
pub(crate) const LAST_SAFE_LINE: &str = "last round safe";

/// The line that an engine prints when it has applied its first transaction.
pub(crate) const APPLIED_LINE: &str = "first transaction applied";

/// The file with the [`EnginePlan`], beside the nodes' configurations.
const PLAN_FILE: &str = "engine.json";

/// The only file of a checkpoint.
const TABLES_FILE: &str = "tables";

pub(crate) const ROUND_TRANSACTIONS: u32 = 64;

/// The arguments with which [`Cluster`] starts a node.
#[derive(Args, Debug)]
pub(crate) struct NodeArguments {
    #[arg(long)]
    config: PathBuf,
    #[arg(long)]
    with_parent: bool,
}

/// The task of the engines of a cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EnginePlan {
    pub(crate) streams: u32,
    /// Rounds of 64 transactions that an engine submits in each epoch that it leads.
    pub(crate) rounds: u64,
    /// Whether other engines than [`LEADER`] may lead, although they have no rounds.
    pub(crate) has_spares: bool,
    /// The number of streams over which a round is spread.
    pub(crate) used_streams: u32,
    /// Whether an engine owns the streams that no round uses.
    pub(crate) owns_idle_streams: bool,
    pub(crate) transaction_bytes: u32,
    /// Whether an engine saves checkpoints.
    pub(crate) saves: bool,
    pub(crate) tables: EngineTables,
}

/// How an engine saves. Its tables are as long as those that it has loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EngineTables {
    /// Each checkpoint has other bytes.
    Rewritten,
    /// Each checkpoint links the same file.
    Linked,
}

impl EnginePlan {
    /// Returns the plan for engines that follow [`LEADER`], and submit nothing.
    pub(crate) fn following(streams: u32) -> EnginePlan {
        EnginePlan {
            streams,
            rounds: 0,
            has_spares: false,
            used_streams: streams,
            owns_idle_streams: false,
            transaction_bytes: 64,
            saves: false,
            tables: EngineTables::Rewritten,
        }
    }

    /// Lets the cluster's processes run engines with this plan when they start.
    pub(crate) fn install(&self, cluster: &mut Cluster) -> Result<(), CommandError> {
        cluster.set_program(&std::env::current_exe().map_err(CommandError::context("finding this program"))?);
        let plan = json!({
            "streams": self.streams,
            "rounds": self.rounds,
            "has_spares": self.has_spares,
            "used_streams": self.used_streams,
            "owns_idle_streams": self.owns_idle_streams,
            "transaction_bytes": self.transaction_bytes,
            "saves": self.saves,
            "links": self.tables == EngineTables::Linked,
        });
        let path = cluster.directory().join(PLAN_FILE);
        fs::write(&path, plan.to_string()).map_err(CommandError::context(path.display()))
    }

    fn load(path: &Path) -> Option<EnginePlan> {
        let plan: Value = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        Some(EnginePlan {
            streams: plan["streams"].as_u64()?.try_into().ok()?,
            rounds: plan["rounds"].as_u64()?,
            has_spares: plan["has_spares"].as_bool()?,
            used_streams: plan["used_streams"].as_u64()?.try_into().ok()?,
            owns_idle_streams: plan["owns_idle_streams"].as_bool()?,
            transaction_bytes: plan["transaction_bytes"].as_u64()?.try_into().ok()?,
            saves: plan["saves"].as_bool()?,
            tables: if plan["links"].as_bool()? { EngineTables::Linked } else { EngineTables::Rewritten },
        })
    }
}

struct EmptyEngine {
    /// Whether it has yet to print [`APPLIED_LINE`].
    must_report: bool,
    tables_mib: u64,
    /// The engine's own name for the file that it links.
    linked: Option<PathBuf>,
}

impl Engine for EmptyEngine {
    fn apply(&mut self, _: SafeRecord<'_>) -> io::Result<()> {
        if self.must_report {
            self.must_report = false;
            print_line(APPLIED_LINE);
        }
        Ok(())
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        let path = directory.join(TABLES_FILE);
        if let Some(linked) = self.linked.as_ref().filter(|linked| linked.exists()) {
            return fs::hard_link(linked, path);
        }
        let mut file = File::create(path)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().to_le_bytes();
        let piece = if self.tables_mib > 0 { now.repeat((1 << 20) / now.len()) } else { Vec::new() };
        (0..self.tables_mib).try_for_each(|_| file.write_all(&piece))
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        let Some(path) = directory.map(|directory| directory.join(TABLES_FILE)) else { return Ok(()) };
        self.tables_mib = path.metadata()?.len() >> 20;
        let Some(linked) = &self.linked else { return Ok(()) };
        let _ = fs::remove_file(linked);
        fs::hard_link(path, linked)
    }
}

/// A node and its engine in this process.
pub(crate) struct EmbeddedEngine {
    pub(crate) takeover: Takeover,
    _node: Node,
}

impl EmbeddedEngine {
    pub(crate) fn start(config: Config, plan: &EnginePlan) -> Result<EmbeddedEngine, CommandError> {
        let may_lead = plan.rounds > 0 || plan.has_spares || config.node_id() == LEADER;
        let linked = (plan.tables == EngineTables::Linked).then(|| config.data_dir.with_extension(TABLES_FILE));
        let node = Node::start(config).map_err(CommandError::new)?;
        let mut options = node.takeover_options();
        options.streams = plan.streams;
        options.checkpoints = plan.saves;
        options.may_lead = may_lead;
        options.first_leader = Some(LEADER);
        let takeover = Takeover::new(options).map_err(CommandError::new)?;
        takeover
            .start(EmptyEngine { must_report: plan.rounds > 0, tables_mib: 0, linked })
            .map_err(CommandError::new)?;
        Ok(EmbeddedEngine { takeover, _node: node })
    }

    pub(crate) fn check(&self) -> Result<(), CommandError> {
        self.takeover.failure().map_or(Ok(()), |failure| Err(CommandError::new(failure)))
    }

    /// Submits the plan's rounds, unless the epoch ends before.
    fn lead(&self, epoch: Epoch, plan: &EnginePlan) {
        let record = payload(plan.transaction_bytes as usize);
        for round in 0..plan.rounds {
            let mut last = Default::default();
            for at in 0..ROUND_TRANSACTIONS {
                let Ok(stamp) = self.takeover.submit(ShardId(at % plan.used_streams), epoch, &record) else { return };
                last = stamp;
            }
            if self.takeover.wait(last, PATIENCE) != SubmitFate::Safe {
                return;
            }
            if round == 0 {
                let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                print_line(&format!("{SAFE_LINE}{}", since_1970.as_nanos()));
            }
            if round + 1 == plan.rounds {
                print_line(LAST_SAFE_LINE);
            }
        }
    }
}

impl Drop for EmbeddedEngine {
    fn drop(&mut self) {
        let _ = self.takeover.stop(Duration::ZERO);
    }
}

/// Runs a node and its engine until the process is killed or fails.
pub(crate) fn run(arguments: &NodeArguments) -> Result<CommandResult, CommandError> {
    if arguments.with_parent {
        set_parent_process_death_signal(Some(Signal::KILL)).map_err(CommandError::context("following the parent"))?;
    }
    let path = arguments.config.with_file_name(PLAN_FILE);
    let plan = EnginePlan::load(&path).ok_or_else(|| {
        CommandError(format!("{} has no plan for an engine; only a benchmark can run this command", path.display()))
    })?;
    let engine = EmbeddedEngine::start(Config::load(&arguments.config).map_err(CommandError::new)?, &plan)?;
    let idle = (plan.used_streams..plan.streams).filter(|_| plan.owns_idle_streams);
    let owned: Result<Vec<_>, _> = idle.map(|stream| engine.takeover.own_stream(ShardId(stream))).collect();
    let _owned = owned.map_err(CommandError::new)?;
    let mut led = None;
    loop {
        engine.check()?;
        match engine.takeover.wait_until_leading(CHECK_PERIOD) {
            Some(epoch) if led.replace(epoch) != Some(epoch) => engine.lead(epoch, &plan),
            Some(_) => std::thread::sleep(CHECK_PERIOD),
            None => {}
        }
    }
}
