//! Submits numbered records through the leading engine.
//!
//! A new leader has applied all earlier epochs, so its table says which records are dead. They are submitted again.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::local::program::{CommandError, histogram, record};
use plimsoll::log::record::span_bytes;
use plimsoll::{Epoch, ShardId, Stamp, SubmitFate, SubmitRefusal, Takeover};

use super::engine::NodeEngine;
use crate::source::RecordSource;

const IN_FLIGHT_MAX: usize = 1024;

/// The longest wait of one step.
const STEP_WAIT: Duration = Duration::from_millis(1);

pub(super) struct EngineLoad {
    source: RecordSource,
    streams: u32,
    /// The epoch of the records in flight.
    epoch: Option<Epoch>,
    /// The records from the number `acknowledged` on, with the times of their submits.
    in_flight: VecDeque<(Stamp, Instant)>,
    payload: Vec<u8>,
    pub(super) acknowledged: u64,
    pub(super) submitted: u64,
    pub(super) resubmitted: u64,
    pub(super) submitted_bytes: u64,
    pub(super) latencies: Histogram<u64>,
    /// The time of the first reply since the demo has cleared this field.
    pub(super) replied_at: Option<Instant>,
}

impl EngineLoad {
    pub(super) fn new(seed: u64, streams: u32) -> EngineLoad {
        EngineLoad {
            source: RecordSource::Generated { seed },
            streams,
            epoch: None,
            in_flight: VecDeque::new(),
            payload: Vec::new(),
            acknowledged: 0,
            submitted: 0,
            resubmitted: 0,
            submitted_bytes: 0,
            latencies: histogram(),
            replied_at: None,
        }
    }

    /// Submits the dead records, and new records if `wants_more`. Then waits a moment for replies.
    pub(super) fn step(&mut self, leader: Option<(&NodeEngine, Epoch)>, wants_more: bool) -> Result<(), CommandError> {
        let Some((engine @ NodeEngine { takeover: Some(takeover), .. }, epoch)) = leader else {
            std::thread::park_timeout(STEP_WAIT);
            return Ok(());
        };
        if self.epoch.replace(epoch) != Some(epoch) {
            self.in_flight.clear();
            // An acknowledged record that the table lacks is not submitted again, and so counts as lost.
            self.acknowledged = self.acknowledged.max(engine.report().table.next());
        }
        while self.in_flight.len() < IN_FLIGHT_MAX && self.submit_next(takeover, epoch, wants_more)? {}
        match self.in_flight.front() {
            Some((stamp, _)) => drop(takeover.wait(*stamp, STEP_WAIT)),
            None => std::thread::park_timeout(STEP_WAIT),
        }
        while let Some((_, at)) = self.in_flight.pop_front_if(|(stamp, _)| takeover.fate(*stamp) == SubmitFate::Safe) {
            self.acknowledged += 1;
            record(&mut self.latencies, at.elapsed());
            self.replied_at.get_or_insert_with(Instant::now);
        }
        Ok(())
    }

    /// Returns whether a record was submitted.
    fn submit_next(&mut self, takeover: &Takeover, epoch: Epoch, wants_more: bool) -> Result<bool, CommandError> {
        let number = self.acknowledged + self.in_flight.len() as u64;
        let is_new = number == self.submitted;
        if is_new && !wants_more {
            return Ok(false);
        }
        self.source.record(number, &mut self.payload).map_err(CommandError::new)?;
        match takeover.try_submit(ShardId((number % u64::from(self.streams)) as u32), epoch, &[&self.payload]) {
            Ok(stamp) => self.in_flight.push_back((stamp, Instant::now())),
            Err(SubmitRefusal::Busy | SubmitRefusal::NotLeading) => return Ok(false),
            Err(refusal) => return Err(CommandError::new(refusal)),
        }
        if is_new {
            self.submitted += 1;
            self.submitted_bytes += span_bytes(self.payload.len()) as u64;
        } else {
            self.resubmitted += 1;
        }
        Ok(true)
    }
}
