//! The continuous backups that a node knows. Only the lane of shard 0 has any.
//!
//! Each backup reports to every node, and each node remembers it until an operator retires it. So a backup stays known
//! when its machine is lost. All times are durations on the lane's own clock.

use alloc::vec::Vec;
use core::time::Duration;

use super::Context;
use super::clients::ClientRef;
use crate::io::ClientTransport as _;
use crate::lane::Platform;
use crate::limits::NODE_ID_MAX;
use crate::types::{ClientKind, ClusterLevel, NodeId, NodeSet, ShardId, SharedBytes, Time};
use crate::wire::client::{BackupChange, BackupRow, BusyReason, HealthReport, Outcome, Request, Symptom};

const BACKUPS_MAX: usize = 16;

/// The time after an upgrade within which a backup of the last release connects again.
const EARLIER_WAIT: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct BackupRoster {
    /// Each backup as of its last report, and the time of that report.
    known: Vec<(BackupRow, Time)>,
    /// The nodes whose engines are diverged now.
    diverged: NodeSet,
    /// The clients of the last release that may be backups, with the weight of the signs.
    suspects: Vec<(ClientRef, i32)>,
    /// The end of the wait for such clients.
    awaits_earlier_until: Time,
}

/// Returns a backup's state at a later time.
fn aged(&(row, heard_at): &(BackupRow, Time), now: Time) -> BackupRow {
    let silence_ms = now.since(heard_at).as_millis() as u64;
    let mut aged = row;
    aged.silence_ms = silence_ms;
    aged.lag_ms = row.lag_ms.saturating_add(silence_ms);
    aged
}

impl BackupRoster {
    pub(super) fn new(now: Time, stored: Vec<BackupRow>, is_upgraded: bool) -> BackupRoster {
        let known = stored.into_iter().map(|row| (BackupRow { run: 0, lag_ms: 0, ..row }, now)).collect();
        let awaits_earlier_until = if is_upgraded { now.plus(EARLIER_WAIT) } else { Time::default() };
        BackupRoster { known, awaits_earlier_until, ..BackupRoster::default() }
    }

    fn rows(&self, now: Time) -> Vec<BackupRow> {
        self.known.iter().map(|known| aged(known, now)).collect()
    }

    /// Returns whether the stored list must change, or `None` if there is no room for a further backup.
    fn change(&mut self, now: Time, change: BackupChange, mut row: BackupRow) -> Option<bool> {
        let count = self.known.len();
        match change {
            BackupChange::List => Some(false),
            BackupChange::Retire => {
                self.known.retain(|(known, _)| !known.is_at(&row));
                Some(self.known.len() < count)
            }
            BackupChange::Report => {
                let at = self.known.iter().position(|(known, _)| known.is_at(&row));
                let earlier = at.map(|at| aged(&self.known.remove(at), now)).filter(|it| it.series == row.series);
                if self.known.len() >= BACKUPS_MAX {
                    return None;
                }
                if let Some(earlier) = earlier.filter(|_| row.has_been_current == 0) {
                    row.lag_ms = row.lag_ms.max(earlier.lag_ms);
                }
                let unconfirmed = earlier.map(|it| it.diverged.difference(row.diverged)).unwrap_or_default();
                row.diverged = unconfirmed.union(self.diverged);
                self.known.push((row, now));
                Some(earlier.is_none_or(|earlier| earlier.diverged != row.diverged))
            }
        }
    }

    /// Remembers diverged engines for each backup, which may be stopped until they are mended. Returns whether the
    /// stored list must change.
    fn note_diverged(&mut self, diverged: NodeSet) -> bool {
        self.diverged = diverged;
        let mut has_changed = false;
        for (row, _) in &mut self.known {
            has_changed |= !diverged.difference(row.diverged).is_empty();
            row.diverged = row.diverged.union(diverged);
        }
        has_changed
    }

    /// Names the nodes whose backups have a problem. Allocates nothing.
    pub(crate) fn report(&self, now: Time, report: &mut HealthReport) {
        report.note(Symptom::KnowsBackups, !self.known.is_empty());
        for row in self.known.iter().map(|known| aged(known, now)) {
            if row.is_silent() {
                report.silent_backups.insert(NodeId(row.node));
            } else if row.lags() {
                report.lagging_backups.insert(NodeId(row.node));
            }
        }
    }
}

impl<P: Platform> Context<P> {
    #[cold]
    pub(crate) fn change_backups(
        &mut self,
        client: ClientRef,
        request: u64,
        change: BackupChange,
        row: SharedBytes<'_>,
    ) {
        let row: BackupRow = bytemuck::pod_read_unaligned(&row.to_vec());
        if change == BackupChange::Report && !(1..=NODE_ID_MAX).contains(&row.node) {
            return self.clients.answer(client, request, Outcome::Invalid);
        }
        let Some(has_changed) = self.backups.change(self.now, change, row) else {
            return self.clients.answer(client, request, Outcome::Busy(BusyReason::Other));
        };
        let rows = self.backups.rows(self.now);
        self.clients.reply_with_body(client, request, bytemuck::cast_slice(&rows));
        if has_changed {
            self.host_mut().store_backups(bytemuck::cast_slice(&rows));
        }
    }

    /// Tells the known backups which engines are diverged now.
    pub(crate) fn warn_backups(&mut self, diverged: NodeSet) {
        if self.backups.note_diverged(diverged) {
            let rows = self.backups.rows(self.now);
            self.host_mut().store_backups(bytemuck::cast_slice(&rows));
        }
    }

    /// Looks for the requests of a backup of the last release, which states no kind. Only a backup asks for the base
    /// of shard 0. Beside an engine it asks for a read index again and again, and never for the registry of streams.
    pub(crate) fn watch_earlier_backups(&mut self, client: ClientRef, request: &Request<'_>) {
        let weight = match *request {
            Request::Base { shard: ShardId(0), .. } => 2,
            Request::ReadIndex { shard: ShardId(0), .. } if self.streams.is_some() => 1,
            Request::Registry { .. } => i32::MIN,
            _ => return,
        };
        let is_remote = self.clients.id(client).is_some_and(P::ClientTransport::is_remote);
        if self.level.cluster == ClusterLevel::Own || !is_remote || self.clients.kind(client) != ClientKind::Unmarked {
            return;
        }
        let suspects = &mut self.backups.suspects;
        suspects.retain(|(suspect, _)| self.clients.id(*suspect).is_some());
        match suspects.iter_mut().find(|(suspect, _)| *suspect == client) {
            Some((_, sum)) if *sum < 0 => {}
            Some((_, sum)) => *sum = sum.saturating_add(weight),
            None => suspects.push((client, weight)),
        }
    }

    /// Returns whether a backup of the last release is connected, or is about to connect. It could not read the
    /// checkpoints of the new level.
    pub(crate) fn has_earlier_backup(&self) -> bool {
        let is_backup = |&(client, weight): &(ClientRef, i32)| weight >= 2 && self.clients.id(client).is_some();
        self.level.cluster == ClusterLevel::Last
            && (self.now < self.backups.awaits_earlier_until || self.backups.suspects.iter().any(is_backup))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time(0).plus(Duration::from_secs(seconds))
    }

    fn backup(node: u32, directory: &str, series: u32) -> BackupRow {
        let mut row = BackupRow::named(NodeId(node), directory.as_bytes());
        row.series = series;
        row.has_been_current = 1;
        row
    }

    fn problems(roster: &BackupRoster, seconds: u64) -> [NodeSet; 2] {
        let mut report = HealthReport::default();
        roster.report(at(seconds), &mut report);
        [report.silent_backups, report.lagging_backups]
    }

    fn only(node: u32) -> NodeSet {
        NodeSet::from_iter([NodeId(node)])
    }

    #[test]
    fn dead_backup_is_a_problem_until_it_is_retired() {
        let [dead, live] = [backup(2, "/a", 7), backup(2, "/b", 8)];
        let mut roster = BackupRoster::new(at(0), vec![dead], false);
        assert_eq!(problems(&roster, 29), [NodeSet::default(); 2]);
        assert_eq!(roster.change(at(29), BackupChange::Report, live), Some(true));
        assert_eq!(roster.change(at(30), BackupChange::Report, live), Some(false));
        assert_eq!(problems(&roster, 30), [only(2), NodeSet::default()]);
        assert_eq!(roster.change(at(30), BackupChange::Retire, dead), Some(true));
        assert_eq!(problems(&roster, 30), [NodeSet::default(); 2]);
    }

    #[test]
    fn lag_outlasts_restarts_of_a_backup() {
        let mut roster = BackupRoster::new(at(0), vec![backup(3, "/a", 7)], false);
        for seconds in [10, 20, 31] {
            roster.change(at(seconds), BackupChange::Report, BackupRow { has_been_current: 0, ..backup(3, "/a", 7) });
        }
        assert_eq!(problems(&roster, 31), [NodeSet::default(), only(3)]);
        roster.change(at(32), BackupChange::Report, backup(3, "/a", 7));
        assert_eq!(problems(&roster, 40), [NodeSet::default(); 2]);
    }

    #[test]
    fn running_copy_does_not_stand_for_its_dead_original() {
        let mut roster = BackupRoster::new(at(0), vec![backup(1, "/a", 7)], false);
        roster.change(at(30), BackupChange::Report, backup(3, "/b", 7));
        assert_eq!(problems(&roster, 30), [only(1), NodeSet::default()]);
    }

    #[test]
    fn divergence_is_kept_until_the_backup_confirms_it() {
        let report = |diverged| BackupRow { diverged, ..backup(1, "/a", 7) };
        let mut roster = BackupRoster::new(at(0), vec![backup(1, "/a", 7)], false);
        assert_eq!([only(2), only(2), NodeSet::default()].map(|set| roster.note_diverged(set)), [true, false, false]);
        assert_eq!(roster.change(at(1), BackupChange::Report, report(only(3))), Some(false));
        assert_eq!(roster.rows(at(1))[0].diverged, only(2));
        assert_eq!(roster.change(at(2), BackupChange::Report, report(only(2))), Some(true));
        assert!(roster.rows(at(2))[0].diverged.is_empty());
    }

    #[test]
    fn full_roster_still_takes_the_reports_of_known_backups() {
        let all = Vec::from_iter((0..BACKUPS_MAX as u32).map(|at| backup(1, &alloc::format!("/{at}"), at)));
        let mut roster = BackupRoster::new(at(0), all.clone(), false);
        assert_eq!(roster.change(at(1), BackupChange::Report, backup(1, "/further", 99)), None);
        assert_eq!(roster.change(at(1), BackupChange::Report, all[3]), Some(false));
    }
}
