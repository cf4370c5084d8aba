//! `plimsoll append --resume`: appends the records of the input that the shard lacks, as the shard's writer.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use plimsoll::client::{ClientOptions, Reader, SubmitError, Writer, WriterError};
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};
use plimsoll::types::{Index, ShardId};

use super::{Arguments, check_line, is_readable, progress};
use crate::common::print_error;
use crate::input::{InputStatus, RecordInput};

const POLL_WAIT: Duration = Duration::from_millis(100);

/// Fast input is sent in batches of this many records.
const BATCH_RECORDS: u64 = 64;

/// The records of the input, each with its number.
struct NumberedInput<'a> {
    arguments: &'a Arguments,
    input: RecordInput,
    interrupt: Interrupt,
    bar: ProgressBar,
    /// The last record that was read, and its number.
    record: Vec<u8>,
    number: u64,
}

pub(super) fn run(
    arguments: &Arguments,
    input: RecordInput,
    interrupt: Interrupt,
) -> Result<CommandResult, CommandError> {
    let (options, shard) = (arguments.target.options()?, ShardId(arguments.shard));
    let bar = progress(input.len_bytes());
    let mut input = NumberedInput { arguments, input, interrupt, bar, record: Vec::new(), number: 0 };
    // These checks come first, because opening a writer stops the earlier writer and all plain clients.
    input.compare_last_record(&options, shard)?;
    let mut writer = Writer::open(options.clone(), shard).map_err(CommandError::new)?;
    let (present, started) = (writer.committed(), Instant::now());
    if present > input.number {
        input.compare_last_record(&options, shard)?;
    }
    input.skip_through(present, Some(&mut writer))?;
    let copied = copy(&mut input, &mut writer);
    // The records before an invalid record or an interrupt still commit.
    let flushed = if copied.is_err() { Ok(0) } else { writer.flush() };
    input.bar.finish_and_clear();
    let (committed, seconds) = (writer.committed(), started.elapsed().as_secs_f64());
    print_line(&format!(
        "records in shard {shard}: {committed}, of which {} are new, in {seconds:.3} s",
        committed - present
    ));
    match flushed.and(copied) {
        Ok(Ok(())) => return Ok(CommandResult::Passed),
        Ok(Err(CommandError(why))) => print_error(&format!("nothing more was sent: {why}")),
        Err(error @ WriterError::Replaced { .. }) => print_error(&error.to_string()),
        Err(error) => print_error(&format!("{error}. The same command continues")),
    }
    Ok(CommandResult::Failed)
}

/// Submits the rest of the input. The inner error is the reason why the input has ended early.
fn copy(input: &mut NumberedInput<'_>, writer: &mut Writer) -> Result<Result<(), CommandError>, WriterError> {
    loop {
        match input.next(Some(writer))? {
            Ok(true) => {}
            ended => return Ok(ended.map(drop)),
        }
        while let Err(error) = writer.submit(input.number, &input.record) {
            if error != WriterError::Submit(SubmitError::Full) {
                return Err(error);
            }
            writer.poll(POLL_WAIT)?;
        }
        if input.number.is_multiple_of(BATCH_RECORDS) {
            writer.poll(Duration::ZERO)?;
        }
    }
}

/// Returns the number and the bytes of the shard's last record, unless the nodes have dropped all its records.
fn last_record(options: &ClientOptions, shard: ShardId) -> Result<Option<(u64, Vec<u8>)>, CommandError> {
    let mut reader = Reader::open_any(options.clone(), shard, Index(1))?;
    let end = reader.confirm(options.deadline)?;
    let mut count = 1;
    loop {
        let from = Index(end.next().0.saturating_sub(count));
        let mut is_whole = from <= Index(1);
        let mut last = None;
        reader.seek(from);
        while reader.position() <= end {
            match reader.next_record(Duration::ZERO) {
                Ok(Some(record)) => last = Some((record.number(), record.payload.to_vec())),
                Ok(None) => break,
                Err(error) => {
                    is_whole |= error.first_index().is_some();
                    reader.seek(error.first_index().or(reader.index_after_loss()).ok_or(error)?);
                }
            }
        }
        match last {
            Some((Some(number), payload)) => return Ok(Some((number, payload))),
            Some((None, _)) => {
                return Err(CommandError(format!(
                    "shard {shard} ends with a record that no writer has appended, and --resume would lock its clients \
                     out; choose an empty shard with --shard"
                )));
            }
            None if is_whole => return Ok(None),
            None => count *= 4,
        }
    }
}

impl NumberedInput<'_> {
    /// Reads up to the shard's last record, and checks that it is equal.
    fn compare_last_record(&mut self, options: &ClientOptions, shard: ShardId) -> Result<(), CommandError> {
        let Some((number, payload)) = last_record(options, shard)? else { return Ok(()) };
        self.skip_through(number, None)?;
        if self.record == payload {
            return Ok(());
        }
        Err(CommandError(format!(
            "record {number} of the input differs from the last record of shard {shard}; give the input and the options \
             of the earlier run, or another shard"
        )))
    }

    /// Reads up to the record with this number, which the shard has already.
    fn skip_through(&mut self, number: u64, mut writer: Option<&mut Writer>) -> Result<(), CommandError> {
        while self.number < number {
            if !self.next(writer.as_deref_mut()).map_err(CommandError::new)?? {
                return Err(CommandError(format!(
                    "the input ends after {} records, but shard {} has {number}; give the whole input of the earlier run, \
                     or another shard",
                    self.number, self.arguments.shard
                )));
            }
        }
        Ok(())
    }

    /// Reads the next record, and runs the writer while it waits. Returns false at the end of the input.
    fn next(&mut self, mut writer: Option<&mut Writer>) -> Result<Result<bool, CommandError>, WriterError> {
        self.record.clear();
        while !self.interrupt.is_set() {
            match self.input.next(&mut self.record) {
                InputStatus::Record => {
                    self.number += 1;
                    self.bar.inc(self.record.len() as u64);
                    let checked = check_line(self.arguments, self.number, &self.record);
                    return Ok(checked
                        .map(|()| true)
                        .map_err(|why| CommandError(format!("record {}: {why}", self.number))));
                }
                InputStatus::End => return Ok(Ok(false)),
                InputStatus::Incomplete => {}
            }
            let is_ready = match writer.as_deref_mut() {
                Some(writer) => {
                    let is_busy = writer.poll(Duration::ZERO)? + 1 < writer.next_number();
                    is_readable(&self.input, writer, is_busy)
                }
                None => is_readable(&self.input, &self.input, false),
            };
            if let Err(error) = is_ready.and_then(|is_ready| if is_ready { self.input.fill() } else { Ok(()) }) {
                return Ok(Err(error));
            }
        }
        Ok(Err(CommandError("interrupted".to_owned())))
    }
}
