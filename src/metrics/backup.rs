//! The metrics of `plimsoll backup --follow`, which serves them itself.

use std::time::SystemTime;

#[derive(Clone, Copy, Debug)]
pub(crate) struct BackupFigures {
    /// The last time before which the backup can restore every commit.
    pub(crate) current_at: SystemTime,
    pub(crate) gaps: u64,
    pub(crate) failed_fulls: u32,
}

impl BackupFigures {
    pub(super) fn render(&self) -> String {
        let lag = self.current_at.elapsed().unwrap_or_default().as_secs_f64();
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
