//! Submits the records and tracks the outcome of each.
//!
//! The client finds out what became of a submit whose answer is lost. The demo only counts the outcomes that stay
//! unknown, and never repeats such a submit. After a rejection, the shard submits nothing until all its submits in
//! flight have ended. The rejected records then go first, in order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::client::{Client, ClientOptions, Completion, RequestId, Submit, SubmitError, SubmitOutcome};
use plimsoll::local::Cluster;
use plimsoll::types::{Index, ShardId, Term, Timestamp};

use super::progress::ProgressPrinter;
use crate::source::{NUMBER_BYTES, RecordSource};
use plimsoll::local::program::{CommandError, Interrupt, histogram, record};

/// Record number of a marker, whose commit shows that a shard has a leader. No record has this number.
pub(super) const MARKER: u64 = u64::MAX;
/// Maximum time without a leader before the demo fails.
const PATIENCE: Duration = Duration::from_secs(30);
const OUTSTANDING_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecordState {
    /// Sequence number of the last submit of this record; 0 before the first.
    pub(super) sequence: u64,
    /// Whether a submit of this record was acknowledged as committed.
    pub(super) acknowledged: bool,
}

pub(super) struct Totals {
    pub(super) submitted: u64,
    pub(super) acknowledged: u64,
    pub(super) unknown: u64,
    pub(super) resubmitted: u64,
    pub(super) latencies: Histogram<u64>,
}

pub(super) struct Load<'a> {
    client: Client,
    options: ClientOptions,
    source: &'a RecordSource,
    printer: &'a ProgressPrinter,
    outstanding_max: usize,
    shards: Vec<ShardLoad>,
    states: Vec<RecordState>,
    in_flight: BTreeMap<RequestId, InFlightSubmit>,
    sequence: u64,
    started: Instant,
    unknown: u64,
    resubmitted: u64,
    latencies: Histogram<u64>,
    payload: Vec<u8>,
    stopped: bool,
}

#[derive(Clone, Copy, Debug)]
struct InFlightSubmit {
    shard: usize,
    /// Number of the record, or [`MARKER`].
    number: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ShardPhase {
    #[default]
    Submitting,
    /// A submit was rejected. Nothing new is submitted until all in flight have ended.
    Draining,
    /// The next submit is a marker.
    Marking,
    /// A marker is in flight.
    Marked,
}

#[derive(Debug, Default)]
struct ShardLoad {
    id: ShardId,
    phase: ShardPhase,
    in_flight: usize,
    /// First record that was never submitted.
    next: u64,
    /// Records to submit again before `next`.
    retries: BTreeSet<u64>,
    /// Highest index and term that were acknowledged.
    last: Index,
    term: Term,
}

impl<'a> Load<'a> {
    pub(super) fn open(
        mut options: ClientOptions,
        source: &'a RecordSource,
        outstanding_max: u32,
        printer: &'a ProgressPrinter,
    ) -> Result<Load<'a>, CommandError> {
        options.deadline = PATIENCE;
        let client = Client::connect(options.clone())?;
        // Limits the records in flight, so that a leader can be killed in the middle of a short file.
        let records = source.count().unwrap_or(u64::MAX);
        let outstanding_max = u64::from(outstanding_max).min(records / 8).max(1) as usize;
        let shards = (0..client.shards()).map(|shard| ShardLoad {
            id: ShardId(shard),
            next: shard.into(),
            ..ShardLoad::default()
        });
        Ok(Load {
            shards: shards.collect(),
            client,
            options,
            source,
            printer,
            outstanding_max,
            states: Vec::new(),
            in_flight: BTreeMap::new(),
            sequence: 0,
            started: Instant::now(),
            unknown: 0,
            resubmitted: 0,
            latencies: histogram(),
            payload: Vec::new(),
            stopped: false,
        })
    }

    /// Waits until every shard has a leader and has committed a marker.
    pub(super) fn await_leaders(&mut self, interrupt: &Interrupt, cluster: &mut Cluster) -> Result<(), CommandError> {
        for shard in &mut self.shards {
            shard.phase = ShardPhase::Marking;
        }
        let until = Instant::now() + PATIENCE;
        while self.shards.iter().any(|shard| shard.phase != ShardPhase::Submitting) {
            interrupt.check()?;
            cluster.check_running().map_err(CommandError::new)?;
            self.step(Duration::MAX, 0.0, false)?;
            if Instant::now() > until {
                return Err(CommandError(format!("no leader within {PATIENCE:?}{}", self.last_error())));
            }
        }
        self.started = Instant::now();
        // The latencies so far include the first election.
        self.latencies.reset();
        Ok(())
    }

    /// Submits a marker to this shard, because no records are left.
    pub(super) fn request_marker(&mut self, shard: ShardId) {
        let shard = &mut self.shards[shard.0 as usize];
        if shard.phase == ShardPhase::Submitting {
            shard.phase = ShardPhase::Marking;
        }
    }

    /// Progress of the run, from 0 to 1.
    pub(super) fn progress(&self, duration: Duration) -> f64 {
        match self.source.count() {
            Some(count) => self.states.len() as f64 / count as f64,
            None => self.started.elapsed().as_secs_f64() / duration.as_secs_f64(),
        }
    }

    /// Submits records and handles completions. Submits a file up to its part `goal`, from 0 to 1. A generated log ends
    /// after `duration`, if `may_end`.
    pub(super) fn step(&mut self, duration: Duration, goal: f64, may_end: bool) -> Result<(), CommandError> {
        if self.source.count().is_none() && may_end && self.started.elapsed() >= duration {
            self.stopped = true;
        }
        let end = match self.source.count() {
            Some(count) => (count as f64 * goal).ceil() as u64,
            None if self.stopped || goal == 0.0 => 0,
            None => MARKER,
        };
        // The shards take turns, so that records are submitted roughly in the order of their numbers.
        let mut went_out = true;
        while went_out {
            went_out = false;
            for at in 0..self.shards.len() {
                went_out |= self.submit_next(at, end)?;
            }
        }
        let mut completions = Vec::new();
        self.client.poll(Duration::from_millis(2), &mut completions);
        for completion in &completions {
            self.on_completion(completion)?;
        }
        self.printer.set_position(self.states.len() as u64);
        Ok(())
    }

    /// Whether all records are submitted, and every submit has ended.
    pub(super) fn is_done(&self) -> bool {
        let count = self.source.count();
        self.in_flight.is_empty()
            && self.shards.iter().all(|shard| {
                let all_begun = count.map_or(self.stopped, |count| shard.next >= count);
                all_begun && shard.retries.is_empty() && shard.phase == ShardPhase::Submitting
            })
    }

    pub(super) fn totals(&self) -> Totals {
        let count = |of: fn(&RecordState) -> bool| self.states.iter().filter(|state| of(state)).count() as u64;
        Totals {
            submitted: count(|state| state.sequence > 0),
            acknowledged: count(|state| state.acknowledged),
            unknown: self.unknown,
            resubmitted: self.resubmitted,
            latencies: self.latencies.clone(),
        }
    }

    pub(super) fn states(&self) -> &[RecordState] {
        &self.states
    }

    pub(super) fn options(&self) -> &ClientOptions {
        &self.options
    }

    /// The last acknowledged index of each shard, which every replica must have.
    pub(super) fn last_indices(&self) -> impl Iterator<Item = (ShardId, Index)> + '_ {
        self.shards.iter().map(|shard| (shard.id, shard.last))
    }

    /// The highest term of an acknowledgement from this shard.
    pub(super) fn term(&self, shard: ShardId) -> Term {
        self.shards[shard.0 as usize].term
    }

    fn submit_next(&mut self, at: usize, end: u64) -> Result<bool, CommandError> {
        let stride = self.shards.len() as u64;
        let shard = &mut self.shards[at];
        let number = match shard.phase {
            ShardPhase::Marking => MARKER,
            ShardPhase::Submitting if self.in_flight.len() >= self.outstanding_max => return Ok(false),
            ShardPhase::Submitting => match shard.retries.first() {
                Some(number) => *number,
                None if shard.next < end => shard.next,
                None => return Ok(false),
            },
            ShardPhase::Draining | ShardPhase::Marked => return Ok(false),
        };
        if number == MARKER {
            self.payload.clear();
            self.payload.extend_from_slice(&MARKER.to_le_bytes());
        } else {
            self.source.record(number, &mut self.payload).map_err(CommandError::context("reading the input"))?;
        }
        self.sequence += 1;
        let submit = Submit { timestamp: Timestamp(self.sequence), ..Submit::new(shard.id, &self.payload) };
        let request = match self.client.submit(submit) {
            Ok(request) => request,
            Err(SubmitError::Full) => return Ok(false),
            Err(error) => return Err(CommandError::new(error)),
        };
        self.in_flight.insert(request, InFlightSubmit { shard: at, number });
        shard.in_flight += 1;
        if number == MARKER {
            shard.phase = ShardPhase::Marked;
            return Ok(true);
        }
        if shard.retries.pop_first().is_some() {
            self.resubmitted += 1;
        } else {
            shard.next += stride;
        }
        let position = number as usize;
        if self.states.len() <= position {
            self.states.resize(position + 1, RecordState::default());
        }
        self.states[position].sequence = self.sequence;
        let bytes_full = self.in_flight.len() * self.payload.len() > OUTSTANDING_BYTES_MAX;
        Ok(!bytes_full)
    }

    fn on_completion(&mut self, completion: &Completion) -> Result<(), CommandError> {
        let submit = self.in_flight.remove(&completion.request).expect("each submit completes once");
        let shard = &mut self.shards[submit.shard];
        shard.in_flight -= 1;
        match completion.outcome {
            SubmitOutcome::Committed { id, .. } => {
                shard.last = shard.last.max(id.index);
                shard.term = shard.term.max(id.term);
                if submit.number == MARKER {
                    shard.phase = ShardPhase::Submitting;
                } else {
                    self.states[submit.number as usize].acknowledged = true;
                    record(&mut self.latencies, completion.latency);
                }
            }
            SubmitOutcome::LogFull | SubmitOutcome::TooLong { .. } | SubmitOutcome::Invalid => {
                let shard = shard.id;
                return Err(CommandError(format!("shard {shard}: {}{}", completion.outcome, self.last_error())));
            }
            _ if submit.number == MARKER => shard.phase = ShardPhase::Marking,
            // A second submit could put the record into the log twice.
            outcome if outcome.is_unknown() => {}
            _ => {
                shard.phase = ShardPhase::Draining;
                shard.retries.insert(submit.number);
            }
        }
        if shard.phase == ShardPhase::Draining && shard.in_flight == 0 {
            shard.phase = ShardPhase::Submitting;
        }
        if completion.outcome.is_unknown() {
            self.on_unknown(completion);
        }
        Ok(())
    }

    fn on_unknown(&mut self, completion: &Completion) {
        self.unknown += 1;
        if self.unknown == 1 {
            self.printer.print(&format!("shard {}: {}{}", completion.shard, completion.outcome, self.last_error()));
        }
    }

    fn last_error(&self) -> String {
        self.client.last_error().map(|error| format!(" ({error})")).unwrap_or_default()
    }
}

/// The record number at the start of a payload.
pub(super) fn number_of(payload: &[u8]) -> Option<u64> {
    payload.first_chunk::<NUMBER_BYTES>().map(|bytes| u64::from_le_bytes(*bytes))
}
