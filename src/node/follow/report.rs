//! Tells all nodes once a second that the backup runs, and how far it lags. That has a thread of its own, so a backup
//! whose disk hangs reports its growing lag.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::options::FollowOptions;
use crate::backup::series::LockedSeries;
use crate::client::{Client, ClientError, ClientOptions};
use crate::config::Config;
use crate::logging::{Level, log};
use crate::metrics::BackupFigures;
use crate::types::NodeSet;
use crate::wire::client::{BackupChange, BackupRow};

/// The pause between two reports, and the time within which a node answers.
const REPORT_PERIOD: Duration = Duration::from_secs(1);

/// The figures that the follower shares with its metrics and its reports.
#[derive(Clone, Default)]
pub(super) struct SharedFigures(pub(super) Arc<Mutex<BackupFigures>>);

/// The diverged engines that the nodes remember for this backup.
#[derive(Clone, Copy, Default)]
struct DivergedEngines {
    remembered: NodeSet,
    /// The engines whose checkpoints the steps doubt already. The nodes may forget them.
    confirmed: NodeSet,
}

/// The state that the follower shares with the thread of its reports.
#[derive(Clone)]
struct ReportState {
    row: BackupRow,
    figures: SharedFigures,
    diverged: Arc<Mutex<DivergedEngines>>,
}

/// Dropping it ends the reports.
pub(super) struct BackupReporter {
    state: ReportState,
    running: Option<Sender<()>>,
}

impl SharedFigures {
    pub(super) fn lock(&self) -> MutexGuard<'_, BackupFigures> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BackupReporter {
    pub(super) fn new(
        config: &Config,
        options: &FollowOptions,
        target: &LockedSeries,
        figures: &SharedFigures,
    ) -> BackupReporter {
        let row = BackupRow {
            series: target.run.series,
            run: target.run.run,
            period_ms: options.period.as_millis() as u64,
            ..crate::client::name_backup(config.node_id(), &target.series().directory)
        };
        BackupReporter { state: ReportState { row, figures: figures.clone(), diverged: Arc::default() }, running: None }
    }

    /// Returns the nodes whose engines have diverged, even if that was while the backup did not run.
    pub(super) fn diverged(&self) -> NodeSet {
        self.state.diverged().remembered
    }

    /// Lets the nodes forget these diverged engines.
    pub(super) fn confirm(&self, diverged: NodeSet) {
        self.state.diverged().confirmed = diverged;
    }

    /// Sends the first report, and begins the later ones. Does nothing once that has succeeded.
    pub(super) fn begin(&mut self, options: ClientOptions) {
        if self.running.is_some() {
            return;
        }
        let Ok(mut client) = Client::connect(options) else { return };
        let (running, stopped) = channel();
        let state = self.state.clone();
        if let Some(refusal) = state.report(&mut client) {
            log(Level::Warning, format_args!("`plimsoll status` cannot watch this backup: {refusal}"));
        }
        let thread = crate::os::thread::spawn("backup-report", move || {
            while stopped.recv_timeout(REPORT_PERIOD) == Err(RecvTimeoutError::Timeout) {
                state.report(&mut client);
            }
        });
        self.running = thread.is_ok().then_some(running);
    }
}

impl ReportState {
    fn diverged(&self) -> MutexGuard<'_, DivergedEngines> {
        self.diverged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reports to each node. Returns the error of a node that has refused the report. `status` shows the silent nodes.
    fn report(&self, client: &mut Client) -> Option<ClientError> {
        let mut refusal = None;
        let confirmed = std::mem::take(&mut self.diverged().confirmed);
        let mut remembered = NodeSet::default();
        for (node, _) in client.known_members().to_vec() {
            let own = *self.figures.lock();
            let row = BackupRow {
                lag_ms: own.lag().as_millis() as u64,
                has_been_current: own.has_been_current.into(),
                diverged: confirmed,
                ..self.row
            };
            match client.change_backups(node, BackupChange::Report, &row, REPORT_PERIOD) {
                Ok(known) => {
                    let Some(known) = known.iter().find(|it| it.is_at(&row)) else { continue };
                    // The nodes know for how long the backup had lagged before this run.
                    self.figures.lock().inherit_lag(Duration::from_millis(known.lag_ms));
                    remembered = remembered.union(known.diverged);
                }
                Err(error @ ClientError::Rejected { .. }) => refusal = Some(error),
                Err(_) => {}
            }
        }
        self.diverged().remembered = remembered;
        refusal
    }
}
