//! Looks for decay in a lane's log while the lane runs, because opening a log reads only the indexes of full segments.
//! It reads the whole log after the start and then at intervals, at a bounded rate and on no core of the lanes.
//!
//! The lane repairs the batches that it reports.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_utils::CachePadded;

use crate::config::LogConfig;
use crate::disk::SegmentReader;
use crate::io::pool::BufferPool;
use crate::io::{DiskError, SegmentId};
use crate::lane::{Lane, Platform};
use crate::log::LogOptions;
use crate::log::decay::{Decay, scrub};
use crate::logging::{Level, log};
use crate::os::affinity::use_all_cores;

/// Bytes that are read in a second by default. A log of 4 GiB takes 17 minutes.
pub(crate) const BYTES_PER_SECOND: f64 = (4 << 20) as f64;

/// Time between the end of one search and the next, by default.
pub(crate) const SEARCH_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Time after which damage must still be there. Writes in flight have then finished.
const CONFIRM_DELAY: Duration = Duration::from_secs(1);

/// Bytes that are read between two pauses. A pause after each short batch would take longer than intended.
const PAUSE_BYTES: usize = 64 << 10;

/// The place of damage in a segment.
#[derive(Debug)]
enum DamagePlace {
    /// A batch that a repair may restore.
    Batch {
        segment: u32,
        offsets: Range<u32>,
    },
    Irreparable {
        segment: u32,
        offset: u32,
    },
}

/// Searches one lane's log. Dropping it ends its thread.
#[derive(Debug)]
pub(crate) struct Scrubber {
    /// Dropping it stops the search.
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
    found: Receiver<DamagePlace>,
    /// Whether `found` may hold something.
    has_found: Arc<CachePadded<AtomicBool>>,
}

struct Search {
    reader: SegmentReader,
    options: LogOptions,
    bytes_per_second: f64,
    interval: Duration,
    found: DamageSender,
    stopped: Receiver<()>,
}

struct DamageSender(Sender<DamagePlace>, Arc<CachePadded<AtomicBool>>);

impl DamageSender {
    fn send(&self, place: DamagePlace) {
        // Fails if the lane has ended.
        let _ = self.0.send(place);
        self.1.store(true, Ordering::Release);
    }
}

impl Scrubber {
    /// Starts the search. Without a thread for it, the log is used unchecked.
    pub(crate) fn start(reader: SegmentReader, options: LogOptions, config: &LogConfig) -> Scrubber {
        let (stop, stopped) = channel();
        let (sender, found) = channel();
        let has_found = Arc::default();
        let lane = options.lane;
        let search = Search {
            reader,
            options,
            bytes_per_second: config.scrub_mib_per_s.map_or(BYTES_PER_SECOND, |mib| (mib << 20) as f64),
            interval: config.scrub_interval_s.map_or(SEARCH_INTERVAL, Duration::from_secs),
            found: DamageSender(sender, Arc::clone(&has_found)),
            stopped,
        };
        let thread = crate::os::thread::spawn(&format!("scrubber-{lane}"), move || {
            use_all_cores();
            search.run();
        });
        let thread = thread.inspect_err(|error| {
            log(Level::Warning, format_args!("lane {lane}: cannot look for decay in the log: {error}"));
        });
        Scrubber { stop: Some(stop), thread: thread.ok(), found, has_found }
    }

    /// Passes the damage that was found since the last call to the lane.
    pub(crate) fn report_to(&self, lane: &mut Lane<impl Platform>) {
        // Called in every turn, so it writes only if there is something.
        if !self.has_found.load(Ordering::Relaxed) || !self.has_found.swap(false, Ordering::Acquire) {
            return;
        }
        for place in self.found.try_iter() {
            match place {
                DamagePlace::Batch { segment, offsets } => lane.repair(segment, offsets),
                DamagePlace::Irreparable { segment, offset } => lane.note_irreparable(segment, offset),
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
        let mut from = SegmentId(0);
        loop {
            let found = self.find(from);
            let is_stopping = match &found {
                Ok(Some(_)) => !self.pause(CONFIRM_DELAY),
                _ => !self.pause(self.interval),
            };
            if is_stopping {
                return;
            }
            from = match found {
                Ok(Some(decay)) if self.find(decay.segment).is_ok_and(|again| again.as_ref() == Some(&decay)) => {
                    self.report(&decay);
                    SegmentId(decay.segment.0 + 1)
                }
                Ok(Some(decay)) => decay.segment,
                _ => SegmentId(0),
            };
        }
    }

    fn find(&mut self, from: SegmentId) -> Result<Option<Decay>, DiskError> {
        let Search { reader, options, bytes_per_second, found, stopped, .. } = self;
        let mut unpaused_bytes = 0;
        let mut pause = |len_bytes: usize| {
            unpaused_bytes += len_bytes;
            if unpaused_bytes < PAUSE_BYTES {
                return true;
            }
            let time = Duration::from_secs_f64(std::mem::take(&mut unpaused_bytes) as f64 / *bytes_per_second);
            stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
        };
        let mut repair = |segment, offsets| found.send(DamagePlace::Batch { segment, offsets });
        scrub(reader, &BufferPool::new(1), options, from, &mut pause, Some(&mut repair))
    }

    /// Returns false if the lane stops.
    fn pause(&self, time: Duration) -> bool {
        self.stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
    }

    fn report(&self, decay: &Decay) {
        let what = format_args!(
            "lane {}: {}. The node cannot repair that. Check the disk, and replace it if the entries are needed",
            self.options.lane, decay.what
        );
        log(Level::Warning, what);
        self.found.send(DamagePlace::Irreparable { segment: decay.segment.0 as u32, offset: decay.offset as u32 });
    }
}
