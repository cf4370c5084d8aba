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
use crate::wire::client::{BackupChange, BackupRow};

/// The pause between two reports, and the time within which a node answers.
const REPORT_PERIOD: Duration = Duration::from_secs(1);

/// The figures that the follower shares with its metrics and its reports.
#[derive(Clone, Default)]
pub(super) struct SharedFigures(pub(super) Arc<Mutex<BackupFigures>>);

/// Dropping it ends the reports.
pub(super) struct BackupReporter {
    row: BackupRow,
    figures: SharedFigures,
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
        BackupReporter { row, figures: figures.clone(), running: None }
    }

    /// Sends the first report, and begins the later ones. Does nothing once that has succeeded.
    pub(super) fn begin(&mut self, options: ClientOptions) {
        if self.running.is_some() {
            return;
        }
        let Ok(mut client) = Client::connect(options) else { return };
        let (running, stopped) = channel();
        let row = self.row;
        let figures = self.figures.clone();
        if let Some(refusal) = report(&mut client, row, &figures) {
            log(Level::Warning, format_args!("`plimsoll status` cannot watch this backup: {refusal}"));
        }
        let thread = crate::os::thread::spawn("backup-report", move || {
            while stopped.recv_timeout(REPORT_PERIOD) == Err(RecvTimeoutError::Timeout) {
                report(&mut client, row, &figures);
            }
        });
        self.running = thread.is_ok().then_some(running);
    }
}

/// Reports to each node. Returns the error of a node that has refused the report. `status` shows the silent nodes.
fn report(client: &mut Client, row: BackupRow, figures: &SharedFigures) -> Option<ClientError> {
    let mut refusal = None;
    for (node, _) in client.known_members().to_vec() {
        let own = *figures.lock();
        let row =
            BackupRow { lag_ms: own.lag().as_millis() as u64, has_been_current: own.has_been_current.into(), ..row };
        match client.change_backups(node, BackupChange::Report, &row, REPORT_PERIOD) {
            // The nodes know for how long the backup had lagged before this run.
            Ok(known) => {
                let lag_ms = known.iter().find(|it| it.is_at(&row)).map_or(0, |it| it.lag_ms);
                figures.lock().inherit_lag(Duration::from_millis(lag_ms));
            }
            Err(error @ ClientError::Rejected { .. }) => refusal = Some(error),
            Err(_) => {}
        }
    }
    refusal
}
