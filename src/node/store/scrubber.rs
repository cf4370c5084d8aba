//! Looks for decay in a lane's log while the lane runs, because opening a log reads only the indexes of full segments.
//! It reads the whole log after the start and then at intervals, at a bounded rate and on no core of the lanes.
//!
//! The lane repairs the damage that it reports.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_utils::CachePadded;

use crate::config::LogConfig;
use crate::disk::SegmentReader;
use crate::io::SegmentId;
use crate::io::pool::BufferPool;
use crate::lane::{Lane, Platform};
use crate::log::LogOptions;
use crate::log::decay::{FoundDamage, scrub};
use crate::logging::{Level, log};
use crate::os::affinity::use_all_cores;

/// Bytes that are read in a second by default. A log of 4 GiB takes 17 minutes.
pub(crate) const BYTES_PER_SECOND: f64 = (4 << 20) as f64;

/// Time between the end of one search and the next, by default.
pub(crate) const SEARCH_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Bytes that are read between two pauses. A pause after each short batch would take longer than intended.
const PAUSE_BYTES: usize = 64 << 10;

/// Time after which a segment's file is checked again before it counts as lost.
const RECHECK_PAUSE: Duration = Duration::from_secs(1);

/// Searches one lane's log. Dropping it ends its thread.
#[derive(Debug)]
pub(crate) struct Scrubber {
    /// Dropping it stops the search.
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
    found: Receiver<FoundDamage>,
    shared: Arc<CachePadded<ScrubSignals>>,
}

#[derive(Debug, Default)]
struct ScrubSignals {
    /// Whether the channel may hold damage.
    has_found: AtomicBool,
    /// The sequence up to which the log is durable.
    durable: AtomicU64,
    /// The log's first segment, and the segment after its last.
    segments: [AtomicU64; 2],
    /// Whether one of them did not open in the last search.
    has_lost_files: AtomicBool,
}

struct Search {
    reader: SegmentReader,
    options: LogOptions,
    bytes_per_second: f64,
    interval: Duration,
    found: Sender<FoundDamage>,
    shared: Arc<CachePadded<ScrubSignals>>,
    stopped: Receiver<()>,
}

impl Scrubber {
    /// Starts the search of a log that is durable up to this sequence. Without a thread for it, the log is used
    /// unchecked.
    pub(crate) fn start(reader: SegmentReader, options: LogOptions, config: &LogConfig, durable: u64) -> Scrubber {
        let (stop, stopped) = channel();
        let (sender, found) = channel();
        let shared = Arc::new(CachePadded::new(ScrubSignals { durable: durable.into(), ..ScrubSignals::default() }));
        let lane = options.lane;
        let search = Search {
            reader,
            options,
            bytes_per_second: config.scrub_mib_per_s.map_or(BYTES_PER_SECOND, |mib| (mib << 20) as f64),
            interval: config.scrub_interval_s.map_or(SEARCH_INTERVAL, Duration::from_secs),
            found: sender,
            shared: Arc::clone(&shared),
            stopped,
        };
        let thread = crate::os::thread::spawn(&format!("scrubber-{lane}"), move || {
            use_all_cores();
            search.run();
        });
        let thread = thread.inspect_err(|error| {
            log(Level::Warning, format_args!("lane {lane}: cannot look for decay in the log: {error}"));
        });
        Scrubber { stop: Some(stop), thread: thread.ok(), found, shared }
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
            for damage in self.found.try_iter() {
                lane.repair(damage);
            }
        }
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Search {
    fn run(mut self) {
        loop {
            self.search();
            self.check_files();
            if self.stopped.recv_timeout(self.interval) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Reports a segment whose file is missing or has the wrong length. The lane may still have it open.
    fn check_files(&self) {
        let segments =
            || self.shared.segments[0].load(Ordering::Relaxed)..self.shared.segments[1].load(Ordering::Relaxed);
        let is_lost = |segment: &u64| self.reader.check_file(SegmentId(*segment)).is_err();
        let suspects: Vec<u64> = segments().filter(is_lost).collect();
        // The lane tells of a segment that it overwrites only after its turn.
        if !suspects.is_empty() && self.stopped.recv_timeout(RECHECK_PAUSE) != Err(RecvTimeoutError::Timeout) {
            return;
        }
        let mut suspects = suspects.into_iter().filter(|segment| segments().contains(segment));
        let error = suspects.find_map(|segment| self.reader.check_file(SegmentId(segment)).err());
        let is_news = self.shared.has_lost_files.swap(error.is_some(), Ordering::Relaxed) != error.is_some();
        if let Some(error) = error.filter(|_| is_news) {
            let advice = "The node will not start again without this file. Treat its disk as lost, and replace it";
            log(Level::Warning, format_args!("lane {}: {error}. {advice}", self.options.lane));
        }
        self.shared.has_found.fetch_or(is_news, Ordering::Release);
    }

    fn search(&mut self) {
        let Search { reader, options, bytes_per_second, found, shared, stopped, .. } = self;
        let mut unpaused_bytes = 0;
        let mut pause = |len_bytes: usize| {
            unpaused_bytes += len_bytes;
            if unpaused_bytes < PAUSE_BYTES {
                return true;
            }
            let time = Duration::from_secs_f64(std::mem::take(&mut unpaused_bytes) as f64 / *bytes_per_second);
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
