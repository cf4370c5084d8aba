//! Looks for decay in a lane's log while the lane runs, because opening a log reads only the indexes of full segments.
//! It reads the whole log after the start and then at intervals, at the pace of bulk work and on no core of the lanes.
//!
//! The lane repairs the damage that it reports.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_utils::CachePadded;

use super::closing;
use super::watcher::{ScrubSignals, StorageWatcher};
use crate::client::overview::gate::BulkGate;
use crate::config::Config;
use crate::disk::SegmentReader;
use crate::io::pool::BufferPool;
use crate::lane::{Lane, Platform};
use crate::log::decay::{FoundDamage, scrub};
use crate::log::{ClosingMark, LogOptions};
use crate::logging::{Level, log};
use crate::os::affinity::use_all_cores;
use crate::types::Time;
use crate::types::pace::BulkPace;

/// Time between the end of one search and the next, by default.
pub(crate) const SEARCH_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Bytes that are read between two pauses. A pause after each short batch would take longer than intended.
const PAUSE_BYTES: usize = 64 << 10;

/// Searches one lane's log, and runs its [`StorageWatcher`]. Dropping it ends both threads.
#[derive(Debug)]
pub(crate) struct Scrubber {
    /// Each thread stops when its sender is dropped.
    threads: Vec<(Sender<()>, JoinHandle<()>)>,
    found: Receiver<FoundDamage>,
    shared: Arc<CachePadded<ScrubSignals>>,
}

struct Search {
    reader: SegmentReader,
    options: LogOptions,
    gate: Arc<BulkGate>,
    /// The operator's limit for this lane.
    limit: BulkPace,
    began: Instant,
    interval: Duration,
    found: Sender<FoundDamage>,
    shared: Arc<CachePadded<ScrubSignals>>,
}

impl Scrubber {
    /// Starts both threads for a lane that has not run yet.
    pub(crate) fn start(
        reader: SegmentReader,
        options: LogOptions,
        config: &Config,
        lane: &Lane<impl Platform>,
        lost_logs: Arc<AtomicU64>,
        gate: Arc<BulkGate>,
    ) -> Scrubber {
        let (sender, found) = channel();
        let durable = lane.durable_write();
        let shared = Arc::new(CachePadded::new(ScrubSignals { durable: durable.into(), ..ScrubSignals::default() }));
        let id = options.lane;
        let watcher = StorageWatcher {
            reader: reader.clone(),
            lane: id,
            lost_logs,
            mark_file: closing::file(&config.data_dir, id),
            opened: ClosingMark { sequence: durable, ..lane.closing_mark() },
            shared: Arc::clone(&shared),
        };
        let search = Search {
            reader,
            options,
            gate,
            limit: config.log.scrub_mib_per_s.map_or_else(BulkPace::default, |mib| BulkPace::up_to(mib << 20)),
            began: Instant::now(),
            interval: config.log.scrub_interval_s.map_or(SEARCH_INTERVAL, Duration::from_secs),
            found: sender,
            shared: Arc::clone(&shared),
        };
        let mut scrubber = Scrubber { threads: Vec::new(), found, shared };
        scrubber.spawn(&format!("scrubber-{id}"), move |stopped| search.run(stopped));
        scrubber.spawn(&format!("watcher-{id}"), move |stopped| watcher.run(stopped));
        scrubber
    }

    fn spawn(&mut self, name: &str, run: impl FnOnce(&Receiver<()>) + Send + 'static) {
        let (stop, stopped) = channel();
        let thread = crate::os::thread::spawn(name, move || {
            use_all_cores();
            run(&stopped);
        });
        match thread {
            Ok(thread) => self.threads.push((stop, thread)),
            Err(error) => {
                log(Level::Warning, format_args!("cannot start the thread {name}: {error}; the log is used unchecked"))
            }
        }
    }

    /// Passes the damage that was found since the last call to the lane.
    pub(crate) fn report_to(&self, lane: &mut Lane<impl Platform>) {
        self.shared.durable.store(lane.durable_write(), Ordering::Release);
        let (segments, [first, end]) = (lane.segments(), &self.shared.segments);
        first.store(segments.start, Ordering::Relaxed);
        end.store(segments.end, Ordering::Relaxed);
        // Called in every turn, so it swaps only if there is something.
        if self.shared.has_found.load(Ordering::Relaxed) && self.shared.has_found.swap(false, Ordering::Acquire) {
            lane.set_lost_files(self.shared.has_lost_files.load(Ordering::Relaxed));
            lane.set_lost_log(self.shared.has_lost_log.load(Ordering::Relaxed));
            for damage in self.found.try_iter() {
                lane.repair(damage);
            }
        }
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        for (stop, thread) in self.threads.drain(..) {
            drop(stop);
            let _ = thread.join();
        }
    }
}

impl Search {
    fn run(mut self, stopped: &Receiver<()>) {
        loop {
            self.search(stopped);
            if stopped.recv_timeout(self.interval) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    fn search(&mut self, stopped: &Receiver<()>) {
        let Search { reader, options, gate, limit, began, found, shared, .. } = self;
        let mut unpaused_bytes = 0;
        let mut pause = |len_bytes: usize| {
            unpaused_bytes += len_bytes;
            if unpaused_bytes < PAUSE_BYTES {
                return true;
            }
            let now = Time(0).plus(began.elapsed());
            limit.charge(now, unpaused_bytes as u64);
            let time = gate.pause_after(std::mem::take(&mut unpaused_bytes)).max(limit.next_at().since(now));
            stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
        };
        let mut report = |damage| {
            // Fails if the lane has ended.
            let _ = found.send(damage);
            shared.has_found.store(true, Ordering::Release);
        };
        let durable = shared.durable.load(Ordering::Acquire);
        if let Err(error) = scrub(reader, &BufferPool::new(1), options, durable, &mut pause, &mut report) {
            let advice = "The next search begins again. Check the disk";
            log(
                Level::Warning,
                format_args!("lane {}: cannot search the log for damage: {error}. {advice}", options.lane),
            );
        }
    }
}
