//! `plimsoll append --resume`: appends the records of the input that the shard lacks, as the shard's writer.

use std::time::{Duration, Instant};

use crate::charter::name_owner;
use indicatif::ProgressBar;
use plimsoll::client::{Client, ClientError, Reader, SubmitError, Writer, WriterError};
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};
use plimsoll::types::{Index, Purpose, ShardId};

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
    /// The last record that was compared with the shard, or that --skip-dropped has passed.
    compared: u64,
}

pub(super) fn run(
    arguments: &Arguments,
    input: RecordInput,
    interrupt: Interrupt,
) -> Result<CommandResult, CommandError> {
    let (options, shard) = (arguments.target.options()?, ShardId(arguments.shard));
    let bar = progress(input.len_bytes());
    let mut input = NumberedInput { arguments, input, interrupt, bar, record: Vec::new(), number: 0, compared: 0 };
    let deadline = options.deadline;
    let mut client = Client::connect(options.clone())?;
    let mut reader = client.reader(shard, Index(1))?;
    // These checks come first, because opening a writer stops the earlier writer and all plain clients.
    let mut check = |input: &mut NumberedInput<'_>| {
        let last =
            client.last_number(shard, deadline).inspect_err(|_| name_owner(&options, shard, &[Purpose::Writer]))?;
        reader.confirm(deadline)?;
        input.compare(&mut reader, last).map(|()| last).inspect_err(|_| name_owner(&options, shard, &[Purpose::Writer]))
    };
    check(&mut input)?;
    if input.number == 0 {
        input.next(None).map_err(CommandError::new)??;
        if let Err(CommandError(why)) = input.check_finished() {
            print_error(&format!("nothing was sent: {why}"));
            return Ok(CommandResult::Failed);
        }
    }
    // Others may have appended during the wait for the input.
    let known = check(&mut input)?;
    let mut writer = client.writer(shard).map_err(CommandError::new)?;
    let (present, started) = (writer.committed(), Instant::now());
    if present > known.unwrap_or(0) {
        reader.confirm(deadline)?;
        input.compare(&mut reader, Some(present))?;
    }
    drop((client, reader));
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
        if input.number < writer.next_number() {
            match input.next(Some(writer))? {
                Ok(true) => {}
                ended => return Ok(ended.map(drop)),
            }
        }
        if let Err(error) = input.check_finished() {
            return Ok(Err(error));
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

impl NumberedInput<'_> {
    /// Reads up to the record with the number `last`, and compares each record with the shard's. `last` is `None` if
    /// the shard has never had a writer.
    fn compare(&mut self, reader: &mut Reader, last: Option<u64>) -> Result<(), CommandError> {
        let shard = self.arguments.shard;
        let count = last.unwrap_or(0);
        // The error at a damaged record, until a later record has shown that the input is the right one.
        let mut doubt = None;
        while last != Some(0) && !self.interrupt.is_set() {
            let (number, payload) = match reader.next_record(Duration::ZERO) {
                Ok(Some(record)) => (record.number(), record.payload),
                Ok(None) => break,
                Err(error) => {
                    if let Some(next) = error.first_index().or(reader.index_after_loss()) {
                        if last.is_none() {
                            print_error(&format!(
                                "warning: shard {shard} has dropped entries. If plain clients have appended them, \
                                 --resume locks those clients out"
                            ));
                        }
                        reader.seek(next);
                        continue;
                    }
                    doubt = Some(error);
                    if reader.skip_damaged() { continue } else { break }
                }
            };
            if number.is_none() && last.is_none() {
                return Err(CommandError(format!(
                    "shard {shard} has records that no writer has appended, and --resume would lock its clients out \
                     for ever; choose an unused shard with --shard"
                )));
            }
            let Some(number) = number else { continue };
            self.compare_record(number, payload, count.max(number), doubt.take())?;
            if number >= count {
                break;
            }
        }
        if let Some(error) = doubt {
            return Err(CommandError(format!(
                "the input cannot be compared with the end of shard {shard}: {error}. See `plimsoll status`"
            )));
        }
        if self.interrupt.is_set() {
            return Err(CommandError("interrupted before the first new record".to_owned()));
        }
        self.pass_dropped(count, None)?;
        self.skip_through(count, count)
    }

    /// Reads up to the record with this number, and compares it. The shard has `count` records. `damage` is the error
    /// at an entry since the last compared record.
    fn compare_record(
        &mut self,
        number: u64,
        payload: &[u8],
        count: u64,
        damage: Option<ClientError>,
    ) -> Result<(), CommandError> {
        self.pass_dropped(number - 1, damage)?;
        self.input.splitting = self.arguments.splitting().of_earlier(payload);
        self.skip_through(number, count)?;
        self.input.splitting = self.arguments.splitting();
        if self.record != payload {
            let is_cut = self.input.is_record_unfinished() && payload.starts_with(&self.record);
            return Err(if is_cut { self.short_input(number - 1, count) } else { self.other_input() });
        }
        self.compared = number;
        Ok(())
    }

    /// Fails if a record up to the number `last` was not compared, unless the user accepts that.
    fn pass_dropped(&mut self, last: u64, damage: Option<ClientError>) -> Result<(), CommandError> {
        if last <= self.compared || self.arguments.skip_dropped {
            self.compared = self.compared.max(last);
            return Ok(());
        }
        let cause = damage.map_or_else(|| "has dropped them".to_owned(), |error| format!("cannot read them ({error})"));
        Err(CommandError(format!(
            "records {} to {last} of the input cannot be compared, because shard {} {cause}. If this is the input of \
             the earlier run, add --skip-dropped, and also --lines if release 0.1.3 has made that run. Otherwise \
             choose an unused shard with --shard",
            self.compared + 1,
            self.arguments.shard
        )))
    }

    /// Reads up to the record with this number. The shard has `count` records.
    fn skip_through(&mut self, number: u64, count: u64) -> Result<(), CommandError> {
        while self.number < number {
            if !self.next(None).map_err(CommandError::new)?? {
                return Err(self.short_input(self.number, count));
            }
        }
        Ok(())
    }

    fn short_input(&self, found: u64, count: u64) -> CommandError {
        CommandError(format!(
            "the input ends after {found} records, but shard {} has {count}; give the whole input of the earlier run, \
             or another shard",
            self.arguments.shard
        ))
    }

    fn other_input(&self) -> CommandError {
        CommandError(format!(
            "record {} of the input differs from that record of shard {}; give the input and the options of the \
             earlier run, or another shard",
            self.number, self.arguments.shard
        ))
    }

    /// Fails if the present record may be a fragment. A later run could not complete it.
    fn check_finished(&self) -> Result<(), CommandError> {
        if self.arguments.commit_unfinished || !self.input.is_record_unfinished() {
            return Ok(());
        }
        Err(CommandError(format!(
            "the pipe ends inside record {}, after {} bytes. If its producer has failed, the same command \
             continues. If the record is complete, add --commit-unfinished",
            self.number,
            self.record.len()
        )))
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
