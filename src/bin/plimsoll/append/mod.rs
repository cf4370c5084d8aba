//! `plimsoll append`: appends records from a file or standard input, split by line or by length.

mod resume;
mod target;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::charter::{explain_engine_cluster, name_owner};
use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use plimsoll::client::{Client, Completion, RequestId, Submit, SubmitError, SubmitOutcome};
use plimsoll::limits::RECORD_BYTES_MAX;
use plimsoll::types::{self, Epoch, Index, Purpose, ShardId, Timestamp};
use plimsoll::wire::client::BusyReason;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use self::target::AcceptedRecords;
use crate::common::{ClusterArgs, print_error};
use crate::input::{InputStatus, RecordInput, Splitting};
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: ClusterArgs,
    /// Shard to append to
    #[arg(long, default_value_t = 0)]
    shard: u32,
    /// File with the records; "-" is standard input. By default it is text: each line is a record, without its line end
    /// and byte order mark. Empty lines are skipped
    #[arg(long, value_name = "FILE", default_value = "-")]
    input: PathBuf,
    /// Split only at line feeds, and keep all other bytes
    #[arg(long, conflicts_with = "record_bytes")]
    lines: bool,
    /// Length of each record in bytes, up to 64 MiB; the last one may be shorter
    #[arg(long, value_name = "N", value_parser = crate::units::bytes::<RECORD_BYTES_MAX>)]
    record_bytes: Option<u64>,
    /// Condition for an acknowledgement
    #[arg(long, value_enum, ignore_case = true, default_value_t = AcksArg::Quorum)]
    acks: AcksArg,
    /// Epoch of the records
    #[arg(long, default_value_t = 0)]
    epoch: u32,
    /// Number the records, and skip those that the shard has: the same command continues after a kill or an error.
    /// The shard then takes records only from such runs and from writers
    #[arg(long, conflicts_with_all = ["acks", "epoch"])]
    resume: bool,
    /// With --resume, also commit the last record of a pipe if it lacks its line end or its full length
    #[arg(long, requires = "resume")]
    commit_unfinished: bool,
    /// With --resume, also skip the records that the log has dropped, although they cannot be compared with the input
    #[arg(long, requires = "resume")]
    skip_dropped: bool,
}

impl Arguments {
    fn splitting(&self) -> Splitting {
        match self.record_bytes {
            Some(bytes) => Splitting::Length(bytes as usize),
            None if self.lines => Splitting::Lines,
            None => Splitting::Text,
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum AcksArg {
    /// Accepted by the leader, before any write; a change of leader can lose the record
    None,
    /// Durable on the leader; a change of leader can lose the record
    Leader,
    /// Committed: durable on a quorum
    #[value(alias = "all")]
    Quorum,
}

impl AcksArg {
    /// The word for a record that has this acknowledgement.
    fn state(self) -> &'static str {
        match self {
            AcksArg::None => "accepted by the leader",
            AcksArg::Leader => "written by the leader",
            AcksArg::Quorum => "committed",
        }
    }
}

#[derive(Default)]
struct AppendCounts {
    completions: Vec<Completion>,
    /// The input's number of each record that was submitted and has not committed.
    open: BTreeMap<RequestId, u64>,
    /// The highest number of a committed record.
    highest: u64,
    committed: u64,
    first: Option<Index>,
    last: Option<Index>,
    unknown: u64,
    failed: Option<SubmitOutcome>,
    /// The exact reason for `failed`, if it is known.
    explanation: Option<String>,
    /// The error that ended the input early.
    input_error: Option<CommandError>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let mut input = RecordInput::open(&arguments.input, arguments.splitting())?;
    if arguments.resume {
        return resume::run(arguments, input, interrupt);
    }
    let options = arguments.target.options()?;
    let mut client = Client::connect(options.clone())?;
    let shard = ShardId(arguments.shard);
    let accepted = target::examine(&mut client, shard, options.deadline)?;
    if accepted == AcceptedRecords::None {
        print_error(&format!("nothing was sent: {}", client.describe_refusal(shard, Purpose::Machine)));
        return Ok(CommandResult::Failed);
    }
    let is_stamped = accepted == AcceptedRecords::Stamped || arguments.epoch > 0;
    let bar = progress(input.len_bytes());
    let (mut counts, mut record) = (AppendCounts::default(), Vec::new());
    let (mut number, started) = (0_u64, Instant::now());
    // Nothing is submitted after a failure.
    while counts.failed.is_none() && !interrupt.is_set() {
        let sent = match input.next(&mut record) {
            InputStatus::Record => {
                number += 1;
                bar.inc(record.len() as u64);
                let sent = check_line(arguments, number, &record).and_then(|()| {
                    let timestamp = Timestamp(if is_stamped { number } else { 0 });
                    send(&mut client, submit(arguments, timestamp, &record), number, &mut counts)
                        .map_err(|error| error.to_string())
                });
                record.clear();
                sent.map_err(|error| CommandError(format!("record {number}: {error}")))
            }
            InputStatus::Incomplete => await_input(&mut client, &mut input, &mut counts, &interrupt),
            InputStatus::End => break,
        };
        if let Err(failure) = sent {
            counts.input_error = Some(failure);
            break;
        }
    }
    while client.outstanding() > 0 {
        counts.poll(&mut client, Duration::from_millis(100));
    }
    bar.finish_and_clear();
    if matches!(
        counts.failed,
        Some(SubmitOutcome::Forbidden | SubmitOutcome::Unregistered | SubmitOutcome::Busy(BusyReason::Other))
    ) {
        counts.explanation = explain_engine_cluster(&mut client, shard);
    }
    if counts.failed == Some(SubmitOutcome::Forbidden) && counts.explanation.is_none() {
        name_owner(&options, shard, &[Purpose::Plain]);
    }
    Ok(counts.report(arguments.acks, number, started.elapsed(), &client, interrupt.is_set()))
}

/// Checks a line of the input.
fn check_line(arguments: &Arguments, number: u64, line: &[u8]) -> Result<(), String> {
    if line.len() > RECORD_BYTES_MAX {
        return Err(format!("the line has over {} MiB; split the input with --record-bytes", RECORD_BYTES_MAX >> 20));
    }
    let is_wide = matches!(
        line,
        [1..=0x7f, 0] | [1..=0x7f, 0, _, 0, ..] | [0, 1..=0x7f, 0, ..] | [0] | [0, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..]
    );
    if number == 1 && is_wide && arguments.splitting() == Splitting::Text {
        return Err(
            "the input is UTF-32, or UTF-16 without a byte order mark; save it with the encoding UTF-8, or give \
                    --lines to append its bytes"
                .to_owned(),
        );
    }
    Ok(())
}

/// Submits a record. Waits while too many are in flight, and gives the record up if one of them fails.
fn send(client: &mut Client, submit: Submit<'_>, number: u64, counts: &mut AppendCounts) -> Result<(), SubmitError> {
    loop {
        match client.submit(submit) {
            Ok(request) => break counts.open.extend([(request, number)]),
            Err(SubmitError::Full) => {}
            Err(error) => return Err(error),
        }
        counts.poll(client, Duration::from_millis(100));
        if counts.failed.is_some() {
            return Ok(());
        }
    }
    // Polling sends the submits. Fast input is sent in batches of 64.
    if client.outstanding().is_multiple_of(64) {
        counts.poll(client, Duration::ZERO);
    }
    Ok(())
}

/// Waits until the input is readable, and reads it. Sends the submits and counts their completions meanwhile.
fn await_input(
    client: &mut Client,
    input: &mut RecordInput,
    counts: &mut AppendCounts,
    interrupt: &Interrupt,
) -> Result<(), CommandError> {
    while counts.failed.is_none() && !interrupt.is_set() {
        counts.poll(client, Duration::ZERO);
        if is_readable(input, client, client.outstanding() > 0)? {
            return input.fill();
        }
    }
    Ok(())
}

/// Waits for a while until the input or the client is readable. Returns whether the input is.
fn is_readable(input: &RecordInput, client: &impl AsFd, is_busy: bool) -> Result<bool, CommandError> {
    // The client's descriptor does not become readable when a deadline expires.
    let wait_ms = if is_busy { 10 } else { 500 };
    let wait = Timespec { tv_sec: 0, tv_nsec: wait_ms * 1_000_000 };
    let mut ready = [PollFd::new(input, PollFlags::IN), PollFd::new(client, PollFlags::IN)];
    match poll(&mut ready, Some(&wait)) {
        Ok(_) | Err(Errno::INTR) => Ok(!ready[0].revents().is_empty()),
        Err(error) => Err(CommandError(format!("waiting for input: {error}"))),
    }
}

fn submit<'a>(arguments: &Arguments, timestamp: Timestamp, payload: &'a [u8]) -> Submit<'a> {
    let acks = match arguments.acks {
        AcksArg::None => types::Acks::None,
        AcksArg::Leader => types::Acks::Leader,
        AcksArg::Quorum => types::Acks::Quorum,
    };
    let epoch = Epoch(arguments.epoch);
    Submit { acks, timestamp, epoch, ..Submit::new(ShardId(arguments.shard), payload) }
}

fn progress(len_bytes: Option<u64>) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let Some(len_bytes) = len_bytes else { return ProgressBar::new_spinner() };
    let style = ProgressStyle::with_template("{bar:40} {bytes}/{total_bytes} {bytes_per_sec} {eta}");
    ProgressBar::new(len_bytes).with_style(style.expect("the template is valid"))
}

impl AppendCounts {
    /// Runs the client for at most `timeout`, and counts the completions.
    fn poll(&mut self, client: &mut Client, timeout: Duration) {
        client.poll(timeout, &mut self.completions);
        for completion in self.completions.drain(..) {
            match completion.outcome {
                SubmitOutcome::Committed { id, .. } => {
                    self.committed += 1;
                    self.highest = self.highest.max(self.open.remove(&completion.request).unwrap_or(0));
                    self.first = Some(self.first.map_or(id.index, |first| first.min(id.index)));
                    self.last = self.last.max(Some(id.index));
                }
                outcome if outcome.is_unknown() => {
                    self.unknown += 1;
                    self.failed = Some(outcome);
                }
                SubmitOutcome::Withdrawn => {}
                outcome => self.failed = Some(self.failed.unwrap_or(outcome)),
            }
        }
    }

    fn report(&self, acks: AcksArg, read: u64, took: Duration, client: &Client, interrupted: bool) -> CommandResult {
        let AppendCounts { committed, unknown, .. } = self;
        let between = match (self.first, self.last) {
            (Some(first), Some(last)) if first == last => format!(" at index {first}"),
            (Some(first), Some(last)) => format!(" at indices {first} to {last}"),
            _ => String::new(),
        };
        let rest = read - committed - unknown;
        let rest = if rest > 0 { format!(", {rest} not appended") } else { String::new() };
        let (seconds, state) = (took.as_secs_f64(), acks.state());
        let records = crate::common::counted(*committed, "record", "records");
        print_line(&format!("{records} {state}{between}, {unknown} unknown{rest}, in {seconds:.3} s"));
        if let Some(outcome) = self.failed {
            let cause = client.last_error().map(|error| format!(" ({error})")).unwrap_or_default();
            let why = match client.refusal() {
                Some(refusal) if !outcome.is_unknown() => format!("most nodes refuse this client: {refusal}"),
                _ => self.explanation.clone().unwrap_or_else(|| format!("{outcome}{cause}")),
            };
            print_error(&format!("stopped with {committed} of {read} records {state}: {why}"));
        }
        let gaps: Vec<String> = self.open.values().filter(|it| **it < self.highest).map(u64::to_string).collect();
        if !gaps.is_empty() {
            print_error(&format!(
                "the input is {state} up to its record {}, except for these records: {}. With --resume, `append` leaves \
                 no gap",
                self.highest,
                gaps.join(", ")
            ));
        }
        if let Some(CommandError(why)) = &self.input_error {
            print_error(&format!("nothing more was sent: {why}"));
        }
        let complete = *committed == read && !interrupted && self.input_error.is_none();
        if complete { CommandResult::Passed } else { CommandResult::Failed }
    }
}
