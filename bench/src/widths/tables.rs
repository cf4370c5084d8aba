//! The steps of a cluster with engines and bundles.

use std::time::{Duration, Instant};

use plimsoll::local::program::{CommandError, Interrupt};
use plimsoll::local::{Cluster, ClusterOptions};

use super::WidthRound;
use super::records::roomy;
use super::stopwatch::{StepCost, configured};
use crate::engine_process::{EnginePlan, EngineTables, LAST_SAFE_LINE, LEADER, ROUND_TRANSACTIONS};

const TRANSACTION_BYTES: u32 = 4096;

/// The time within which the transactions are safe.
const PATIENCE: Duration = Duration::from_secs(600);

fn create(round: &WidthRound<'_>, plan: &EnginePlan) -> Result<Cluster, CommandError> {
    let tune = |config: &mut plimsoll::node::Config| {
        config.engine.streams = true;
        config.engine.bundles = true;
    };
    let mut cluster = round.cluster.create("widths", ClusterOptions { tune, ..roomy(round.mib) })?;
    plan.install(&mut cluster)?;
    Ok(cluster)
}

/// Imports, saves, resyncs, backs up and restores a database: one that each checkpoint writes anew, and one whose file
/// each checkpoint links.
pub(super) fn checkpoints(round: &mut WidthRound<'_>) -> Result<(), CommandError> {
    let plan = |tables| EnginePlan { saves: true, has_spares: true, tables, ..EnginePlan::following(1) };
    let mut rewriting = create(round, &plan(EngineTables::Rewritten))?;
    let mut restored = create(round, &plan(EngineTables::Rewritten))?;
    let mut linking = create(round, &plan(EngineTables::Linked))?;
    let watch = &mut round.watch;
    let backup = rewriting.directory().join("backup");
    watch.configured("import", &mut rewriting, &[&"import", &round.database])?;
    watch.step("first start after an import", &mut rewriting, start)?;
    watch.configured("checkpoint, rewritten", &mut rewriting, &[&"checkpoint", &"--node=2"])?;
    watch.configured("resync, rewritten", &mut rewriting, &[&"resync", &"--node=3", &"--from=2"])?;
    watch.configured("backup of a checkpoint", &mut rewriting, &[&"backup", &backup])?;
    watch.configured("restore of a checkpoint", &mut restored, &[&"restore", &backup])?;
    drop((rewriting, restored));
    configured(&linking, &[&"import", &round.database])?;
    start(&mut linking)?;
    configured(&linking, &[&"checkpoint"])?;
    watch.configured("checkpoint, linked", &mut linking, &[&"checkpoint", &"--node=2"])?;
    watch.configured("resync, linked", &mut linking, &[&"resync", &"--node=3", &"--from=2"])
}

/// Submits transactions through a takeover, and reads them.
pub(super) fn transactions(round: &mut WidthRound<'_>) -> Result<(), CommandError> {
    let rounds = (round.mib << 20) / u64::from(ROUND_TRANSACTIONS * TRANSACTION_BYTES);
    let plan = EnginePlan { rounds, transaction_bytes: TRANSACTION_BYTES, ..EnginePlan::following(1) };
    let cluster = &mut create(round, &plan)?;
    let interrupt = round.watch.interrupt;
    round.watch.step("start and submit, 4 KiB", cluster, |cluster| await_last_round(cluster, interrupt))?;
    round.watch.configured("read --transactions, 4 KiB", cluster, &[&"read", &"--transactions", &"--output=raw"])
}

/// Starts all nodes, and waits for their engines.
fn start(cluster: &mut Cluster) -> Result<StepCost, CommandError> {
    cluster.start_all().map_err(CommandError::new)?;
    configured(cluster, &[&"wait", &"--within=10min"])
}

fn await_last_round(cluster: &mut Cluster, interrupt: &Interrupt) -> Result<StepCost, CommandError> {
    let begun = Instant::now();
    cluster.start_all().map_err(CommandError::new)?;
    while !cluster.log(LEADER).contains(LAST_SAFE_LINE) {
        interrupt.check()?;
        cluster.check_running().map_err(CommandError::new)?;
        if begun.elapsed() > PATIENCE {
            return Err(CommandError(format!("the transactions are not safe after {PATIENCE:?}")));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(StepCost::default())
}
