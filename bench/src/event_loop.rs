//! One thread that serves all clients of an engine. It never blocks in the takeover, and sleeps on its descriptor.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::engine::{SubmitFate, SubmitRefusal, Takeover};
use plimsoll::local::program::{CommandError, histogram, record};
use plimsoll::types::{Epoch, ShardId, Stamp};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::arrivals::Arrivals;
use crate::engine_process::{CHECK_PERIOD, PATIENCE};
use crate::submitter::{LoadShape, payload};
use crate::takeover_load::LoadPhases;

const STREAM: ShardId = ShardId(0);

/// The pause before a refused submit is repeated, unless a fate comes first.
const ROOM_PAUSE: Duration = Duration::from_micros(500);

pub(crate) struct EventLoop<'a> {
    takeover: &'a Takeover,
    epoch: Epoch,
    phases: &'a LoadPhases,
    payload: Vec<u8>,
    /// The transactions that a closed loop keeps in flight.
    window: usize,
    /// Whether the loop applies the records, and says that more submits follow.
    applies: bool,
    /// Whether the last submit was refused for lack of room.
    is_refused: bool,
    /// `None` in a closed loop.
    arrivals: Option<Arrivals>,
    /// The transactions without a fate, and the times from which their latencies count.
    in_flight: VecDeque<(Stamp, Instant)>,
    latencies: Histogram<u64>,
}

impl<'a> EventLoop<'a> {
    pub(crate) fn new(
        takeover: &'a Takeover,
        epoch: Epoch,
        shape: &LoadShape,
        applies: bool,
        phases: &'a LoadPhases,
    ) -> Self {
        EventLoop {
            takeover,
            epoch,
            phases,
            applies,
            is_refused: false,
            payload: payload(shape.bytes as usize),
            window: shape.clients as usize * shape.outstanding as usize,
            arrivals: shape.rate.map(|rate| Arrivals::new(Instant::now(), rate)),
            in_flight: VecDeque::new(),
            latencies: histogram(),
        }
    }

    /// Runs until the load has ended, and an open loop until all that was due then is safe. Returns the latencies.
    pub(crate) fn run(mut self) -> Result<Histogram<u64>, CommandError> {
        let watch = self.takeover.watch().map_err(CommandError::new)?;
        let mut ended_at = None;
        loop {
            if self.applies {
                watch.apply()
            } else {
                watch.clear()
            }
            let now = self.collect()?;
            if self.phases.has_ended() {
                ended_at.get_or_insert(now);
            }
            let next_due = self.submit_due(ended_at.unwrap_or(now))?;
            self.takeover.send_submitted();
            if ended_at.is_some() && (self.arrivals.is_none() || next_due.is_some() && self.in_flight.is_empty()) {
                return Ok(self.latencies);
            }
            let timeout = match next_due {
                Some(due) if ended_at.is_none() => due.saturating_duration_since(Instant::now()),
                _ if self.is_refused => ROOM_PAUSE,
                _ => CHECK_PERIOD,
            };
            match poll(&mut [PollFd::new(&watch, PollFlags::IN)], Some(&timespec(timeout))) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(CommandError(format!("cannot wait for the takeover: {error}"))),
            }
        }
    }

    /// Records the latencies of the transactions that have become safe. Returns the time.
    fn collect(&mut self) -> Result<Instant, CommandError> {
        let mut safe = 0;
        for (stamp, _) in &self.in_flight {
            match self.takeover.fate(*stamp) {
                SubmitFate::Safe => safe += 1,
                SubmitFate::Pending => break,
                fate => return Err(CommandError(format!("record {stamp} has the fate {fate:?}"))),
            }
        }
        let now = Instant::now();
        for (_, since) in self.in_flight.drain(..safe) {
            let counted_at = if self.arrivals.is_some() { since } else { now };
            if counted_at >= self.phases.counts_from {
                record(&mut self.latencies, now - since);
            }
        }
        match self.in_flight.front() {
            Some((stamp, since)) if now - *since > PATIENCE => {
                Err(CommandError(format!("record {stamp} has no fate after {PATIENCE:?}")))
            }
            _ => Ok(now),
        }
    }

    /// Submits what is due at `now`. Returns the time of the next arrival, or `None` if it waits for a fate.
    fn submit_due(&mut self, now: Instant) -> Result<Option<Instant>, CommandError> {
        let submit = if self.applies { Takeover::try_submit_more } else { Takeover::try_submit };
        self.is_refused = false;
        loop {
            let since = match &self.arrivals {
                Some(arrivals) => arrivals.next_due(),
                None if self.in_flight.len() < self.window => now,
                None => return Ok(None),
            };
            if since > now {
                return Ok(Some(since));
            }
            match submit(self.takeover, STREAM, self.epoch, &[&self.payload]) {
                Ok(stamp) => self.in_flight.push_back((stamp, since)),
                Err(SubmitRefusal::Busy) => {
                    self.is_refused = true;
                    return Ok(None);
                }
                Err(refusal) => return Err(CommandError::new(refusal)),
            }
            if let Some(arrivals) = &mut self.arrivals {
                arrivals.advance();
            }
        }
    }
}

fn timespec(duration: Duration) -> Timespec {
    Timespec { tv_sec: duration.as_secs() as i64, tv_nsec: duration.subsec_nanos().into() }
}
