//! The metrics of `plimsoll backup --follow`, which serves them itself.

use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug)]
pub(crate) struct BackupFigures {
    /// The last time before which the backup can restore every commit, or else the start of the process.
    current_at: Instant,
    /// The lag at the start, as far as the nodes know it.
    earlier_lag: Duration,
    pub(crate) has_been_current: bool,
    pub(crate) gaps: u64,
    pub(crate) failed_fulls: u32,
}

impl Default for BackupFigures {
    fn default() -> BackupFigures {
        let current_at = Instant::now();
        BackupFigures { current_at, earlier_lag: Duration::ZERO, has_been_current: false, gaps: 0, failed_fulls: 0 }
    }
}

impl BackupFigures {
    pub(crate) fn lag(&self) -> Duration {
        self.earlier_lag + self.current_at.elapsed()
    }

    pub(crate) fn set_current(&mut self, at: Instant) {
        self.current_at = at;
        self.earlier_lag = Duration::ZERO;
        self.has_been_current = true;
    }

    /// Takes a node's knowledge of the lag, unless this process knows better.
    pub(crate) fn inherit_lag(&mut self, lag: Duration) {
        if !self.has_been_current {
            self.earlier_lag += lag.saturating_sub(self.lag());
        }
    }

    pub(super) fn render(&self) -> String {
        let lag = self.lag().as_secs_f64();
        let all = [
            ("lag_seconds", "gauge", "The backup can restore every commit that is older than this.", lag),
            ("gaps_total", "counter", "Times that the backup has missed entries.", self.gaps as f64),
            (
                "full_failures",
                "gauge",
                "Attempts at a full backup that have failed in a row.",
                self.failed_fulls.into(),
            ),
        ];
        let lines = all.map(|(name, kind, help, value)| {
            let name = format!("plimsoll_backup_{name}");
            format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
        });
        lines.concat()
    }
}
