//! [`BulkGate`]: paces bulk work that runs outside a lane, by the [rule](crate::types::pace) that the lanes use.
//!
//! Only a leader knows how long commits take. So a thread asks all lanes for their latencies while the work runs.

use core::fmt;
use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Instant;

use super::inquiry::{LaneInquiry, ask_all};
use crate::client::{Client, ClientOptions};
use crate::types::pace::{BulkPace, CommitBudget};
use crate::types::{Histogram, NodeId, Time};
use crate::wire::client::RecordStage;

/// The least work and the least time between two looks at the commits. A look moves about 20 KiB for each lane.
const LOOK_BYTES: u64 = 4 << 20;
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// The time within which a lane answers.
const DEADLINE: Duration = Duration::from_millis(200);

/// The time without work after which the thread ends, and closes its connections.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// The pace of all bulk work of a node or a command.
pub(crate) struct BulkGate {
    options: Box<dyn Fn() -> ClientOptions + Send + Sync>,
    pace: Arc<SharedPace>,
    watch: Mutex<WatchHandle>,
}

struct SharedPace {
    began: Instant,
    pace: Mutex<BulkPace>,
}

#[derive(Default)]
struct WatchHandle {
    unseen_bytes: u64,
    looked_at: Time,
    /// The thread looks once for each message.
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
}

/// The state of one lane at the last look.
#[derive(Default)]
struct WatchedLane {
    budget: CommitBudget,
    commits: Histogram,
    log_end: Option<(Time, u64)>,
}

impl BulkGate {
    /// `options` returns the options of a client of the cluster. Short work never connects.
    pub(crate) fn new(options: impl Fn() -> ClientOptions + Send + Sync + 'static) -> BulkGate {
        let pace = Arc::new(SharedPace { began: Instant::now(), pace: Mutex::default() });
        BulkGate { options: Box::new(options), pace, watch: Mutex::default() }
    }

    /// Notes bytes that were moved, and returns the pause before further bytes.
    pub(crate) fn pause_after(&self, len_bytes: usize) -> Duration {
        let now = self.pace.now();
        self.look_if_due(now, len_bytes as u64);
        let mut pace = self.pace.lock();
        pace.charge(now, len_bytes as u64);
        pace.next_at().since(now)
    }

    /// Like [`BulkGate::pause_after`], but makes the pause.
    pub(crate) fn pass(&self, len_bytes: usize) {
        std::thread::park_timeout(self.pause_after(len_bytes));
    }

    fn look_if_due(&self, now: Time, bytes: u64) {
        let mut watch = self.watch.lock().unwrap_or_else(PoisonError::into_inner);
        watch.unseen_bytes += bytes;
        if watch.unseen_bytes < LOOK_BYTES || now.since(watch.looked_at) < LOOK_INTERVAL {
            return;
        }
        watch.unseen_bytes = 0;
        watch.looked_at = now;
        if watch.thread.as_ref().is_none_or(|(looks, _)| looks.try_send(()) == Err(TrySendError::Disconnected(()))) {
            let (looks, wanted) = sync_channel(1);
            let options = ClientOptions { deadline: DEADLINE, ..(self.options)() };
            let pace = Arc::clone(&self.pace);
            // The next look tries again.
            let thread = crate::os::thread::spawn("bulk-pace", move || pace.watch(options, &wanted));
            watch.thread = thread.ok().map(|thread| (looks, thread));
        }
    }
}

impl Drop for BulkGate {
    fn drop(&mut self) {
        if let Some((looks, thread)) = self.watch.get_mut().unwrap_or_else(PoisonError::into_inner).thread.take() {
            drop(looks);
            let _ = thread.join();
        }
    }
}

impl fmt::Debug for BulkGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pace.lock().fmt(f)
    }
}

impl SharedPace {
    fn now(&self) -> Time {
        Time(0).plus(self.began.elapsed())
    }

    fn lock(&self) -> MutexGuard<'_, BulkPace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn watch(&self, options: ClientOptions, wanted: &Receiver<()>) {
        // A cluster that does not answer has no commits to protect.
        let Ok(mut client) = Client::connect(options) else { return };
        let mut lanes: BTreeMap<(NodeId, usize), WatchedLane> = BTreeMap::new();
        loop {
            let shards = 0..client.shards().min(client.lanes().into());
            let answers = ask_all(&mut client, &[], &shards, DEADLINE);
            let now = self.now();
            let has_bulk = !self.lock().is_slowest();
            let mut must_yield = false;
            let mut growths = vec![0; usize::from(client.lanes())];
            for (lane, answer) in answers.iter().flat_map(|lanes| lanes.iter().enumerate()) {
                let (is_slow, growth) = lanes.entry((answer.node, lane)).or_default().judge(now, answer, has_bulk);
                must_yield |= is_slow;
                growths[lane] = growth.max(growths[lane]);
            }
            if must_yield {
                let growth = growths.into_iter().fold(0, u64::saturating_add);
                self.lock().give_way(now, growth.saturating_add(growth / 2));
            }
            if wanted.recv_timeout(IDLE_TIME).is_err() {
                return;
            }
        }
    }
}

impl WatchedLane {
    /// Returns whether the lane's commits exceed their budget, and the bytes a second by which a leader's log grows.
    /// The first answer has all commits since the node's start, and so gives their usual time.
    fn judge(&mut self, now: Time, answer: &LaneInquiry, has_bulk: bool) -> (bool, u64) {
        let (Some(all), Some(report)) = (answer.latencies.get(&RecordStage::Commit), answer.reports.values().next())
        else {
            return (false, 0);
        };
        let commits = all.since(&core::mem::replace(&mut self.commits, *all));
        let before = self.log_end.replace((now, report.log_end_bytes));
        let is_slow = self.budget.record_all(now, &commits, has_bulk && before.is_some());
        let growth = |(at, end)| report.log_end_bytes.saturating_sub(end) as f64 / now.since(at).as_secs_f64();
        (is_slow, before.filter(|_| commits.count() > 0).map_or(0.0, growth) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ShardId;
    use crate::wire::client::HealthReport;

    #[test]
    fn lane_is_judged_by_its_commits_since_the_last_look() {
        let mut lane = WatchedLane::default();
        let mut commits = Histogram::default();
        let mut look = |second: u64, count: u32, took_us: u64| {
            (0..count).for_each(|_| commits.record(Duration::from_micros(took_us)));
            let mut answer = LaneInquiry::default();
            answer.latencies.insert(RecordStage::Commit, commits);
            answer.reports.insert(ShardId(0), HealthReport { log_end_bytes: 1000 * second, ..HealthReport::default() });
            lane.judge(Time(0).plus(Duration::from_secs(second)), &answer, true)
        };
        assert_eq!(look(1, 1_000_000, 100), (false, 0));
        assert_eq!(look(2, 100, 150), (false, 1000));
        assert_eq!(look(4, 5, 300), (true, 1000));
        assert_eq!(look(5, 0, 0), (false, 0), "a follower's log may grow by a catch-up");
    }
}
