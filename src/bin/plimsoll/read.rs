//! `plimsoll read`: writes the committed records of a shard to standard output.

mod json;
mod transactions;

use std::io::{self, BufWriter, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use data_encoding::HEXLOWER;
use plimsoll::backup;
use plimsoll::client::{Client, ClientError, ClientOptions, CommittedRecord, Reader};
use plimsoll::types::{Index, NodeId, ShardId, Stamp};

use self::json::JsonLine;
use self::transactions::parse_history;
pub(crate) use self::transactions::parse_stamp;
use crate::common::{ClusterArgs, print_error};
use plimsoll::local::program::{CommandError, CommandResult, Interrupt};

/// Time in which a node that was not read must say how much it has.
const OTHERS_DEADLINE: Duration = Duration::from_millis(500);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: ClusterArgs,
    /// Shard to read
    #[arg(long, default_value_t = 0)]
    shard: u32,
    /// Node to read from [default: any; another one if it fails]
    #[arg(long, value_name = "ID")]
    node: Option<u32>,
    /// First index to read [default: the first that is still in the log]
    #[arg(long, value_name = "N")]
    from: Option<u64>,
    /// Read an engine's safe transactions from all its streams, in the order of their stamps
    #[arg(long, conflicts_with_all = ["shard", "from"])]
    transactions: bool,
    /// First stamp to read with --transactions [default: the first from which the log has all transactions]
    #[arg(long, value_name = "EPOCH/TIMESTAMP", requires = "transactions", value_parser = parse_stamp)]
    from_stamp: Option<Stamp>,
    /// History that --json has printed with the stamp; needed if the cluster was restored or imported
    #[arg(long, value_name = "ID", requires = "from_stamp", conflicts_with = "backup", value_parser = parse_history)]
    history: Option<u64>,
    /// Read the backup in this directory instead of a cluster
    #[arg(long, value_name = "DIRECTORY", conflicts_with_all = ["node", "follow", "stale", "config", "members"])]
    backup: Option<PathBuf>,
    /// Continue with records that are committed later
    #[arg(long)]
    follow: bool,
    /// Records of one node, without asking the leader; a warning names the entries that are left out
    #[arg(long)]
    stale: bool,
    /// Format of the records
    #[arg(long, value_enum, ignore_case = true, default_value_t = OutputFormat::Lines)]
    output: OutputFormat,
    /// The same as --output json
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

impl Arguments {
    fn format(&self) -> OutputFormat {
        if self.json { OutputFormat::Json } else { self.output }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OutputFormat {
    /// Payloads without separators
    Raw,
    /// Payloads, each with a line feed
    Lines,
    /// Index, term, timestamp, epoch, and the payload in hex. A transaction has its stream instead of index and term
    Hex,
    /// A JSON object on each line: index, term, timestamp, epoch, a writer's number, and `payload`, or `payload_hex` if
    /// that is no UTF-8. A transaction has `stream` instead of index and term
    Json,
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let options = || arguments.target.options_with(arguments.node.as_slice());
    let mut out = BufWriter::with_capacity(256 << 10, io::stdout().lock());
    let copied = if let Some(directory) = &arguments.backup {
        copy_backup(arguments, directory, &interrupt, &mut out)
    } else if arguments.transactions {
        transactions::copy(arguments, &options()?, &interrupt, &mut out)
    } else {
        let options = options()?;
        let mut next = Index(arguments.from.unwrap_or(1));
        copy(arguments, &mut open(arguments, &options, next)?, &mut next, &options, &interrupt, &mut out)
    };
    let flushed = out.flush();
    match copied?.and(flushed) {
        // The reader of a pipe may close it early.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(CommandResult::Passed),
        Err(error) => Err(CommandError(format!("writing to standard output: {error}"))),
        // Interrupted: committed records may be missing.
        Ok(()) if interrupt.is_set() && !arguments.follow => Ok(CommandResult::Failed),
        Ok(()) => Ok(CommandResult::Passed),
    }
}

/// Copies the records or the transactions of a backup to `out`. The inner result is the error of a write.
fn copy_backup(
    arguments: &Arguments,
    directory: &Path,
    interrupt: &Interrupt,
    out: &mut impl Write,
) -> Result<io::Result<()>, CommandError> {
    let mut written = Ok(());
    let mut go_on = |result: io::Result<()>| {
        written = result;
        if written.is_err() || interrupt.is_set() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    let format = arguments.format();
    let read = if arguments.transactions {
        backup::read_transactions(directory, arguments.from_stamp, |it| {
            go_on(transactions::write(out, format, None, it))
        })
    } else {
        backup::read_records(directory, ShardId(arguments.shard), arguments.from.map(Index), |it| {
            go_on(write(out, format, it))
        })
    };
    read.map(|()| written).map_err(CommandError::new)
}

/// Opens the reader of the shard, and warns if its records are an engine's.
fn open(arguments: &Arguments, options: &ClientOptions, from: Index) -> Result<Reader, CommandError> {
    let shard = ShardId(arguments.shard);
    let mut reader = match arguments.node {
        Some(node) => Reader::open(options.clone(), NodeId(node), shard, from)?,
        None => Reader::open_any(options.clone(), shard, from)?,
    };
    if arguments.from.is_none() {
        reader.seek_oldest();
    }
    if reader.has_streams() {
        print_error(
            "warning: the cluster serves an engine, and these are raw entries: they may be dead transactions, which no \
             engine applies, or bundles of many transactions. `plimsoll read --transactions` prints the safe ones",
        );
    }
    Ok(reader)
}

/// Copies records to `out` until there are no more. `next` is the index after the last one that was written. The inner
/// result is the error of a write.
fn copy(
    arguments: &Arguments,
    reader: &mut Reader,
    next: &mut Index,
    options: &ClientOptions,
    interrupt: &Interrupt,
    out: &mut impl Write,
) -> Result<io::Result<()>, CommandError> {
    let deadline = options.deadline;
    let mut must_warn = arguments.stale;
    let confirm = |reader: &mut Reader, next: &Index| {
        let failed = |error| {
            CommandError(format!(
                "no leader confirms what is committed: {error}. `plimsoll read --stale --from {next}` returns what one \
                 node has"
            ))
        };
        reader.confirm(deadline).map_err(failed)
    };
    if !arguments.stale {
        confirm(reader, next)?;
    }
    let wait = if arguments.follow { Duration::from_millis(100) } else { Duration::ZERO };
    let mut confirmed = Instant::now();
    let mut flushed_at = confirmed;
    while !interrupt.is_set() {
        // A steady trickle of records never lets the wait end.
        if arguments.follow && flushed_at.elapsed() >= wait {
            flushed_at = Instant::now();
            if let failed @ Err(_) = out.flush() {
                return Ok(failed);
            }
        }
        let found = match reader.next_record(wait) {
            Ok(found) => found,
            Err(error) => return Err(advise(&error, reader, *next)),
        };
        let written = match found {
            Some(record) => {
                *next = record.id.index.next();
                write(out, arguments.format(), &record)
            }
            None if std::mem::take(&mut must_warn) => {
                let flushed = out.flush();
                warn_of_unread(arguments, options, reader);
                if !arguments.follow {
                    return Ok(flushed);
                }
                flushed
            }
            None if arguments.follow => {
                let flushed = out.flush();
                // A node that is cut off from the others is as silent as one without new records.
                if flushed.is_ok() && !arguments.stale && confirmed.elapsed() >= deadline {
                    confirm(reader, next)?;
                    confirmed = Instant::now();
                }
                flushed
            }
            None => break,
        };
        if written.is_err() {
            return Ok(written);
        }
    }
    Ok(Ok(()))
}

/// Adds the index at which reading can go on.
fn advise(error: &ClientError, reader: &mut Reader, next: Index) -> CommandError {
    if error.first_index().is_none() && reader.index_after_loss().is_none() && reader.skip_damaged() {
        let after = reader.position();
        return CommandError(format!(
            "{error}. Retry with --from {next} after a repair, or skip this entry with --from {after}"
        ));
    }
    let from = reader.index_after_loss().or(error.first_index()).unwrap_or(next);
    CommandError(format!("{error}. Continue with --from {from}"))
}

/// Warns if a stale read has ended before the last entry of its node. Without `--node`, also warns if another node has
/// more committed entries.
fn warn_of_unread(arguments: &Arguments, options: &ClientOptions, reader: &Reader) {
    let (shard, node, from) = (ShardId(arguments.shard), reader.node(), reader.position());
    let unchecked = |error| print_error(&format!("warning: node {node} may hold entries from {from} on: {error}"));
    let mut client = match Client::connect(options.clone()) {
        Ok(client) => client,
        Err(error) => return unchecked(error),
    };
    match client.status(node, shard, options.deadline) {
        Ok(status) if status.last.index < from => {}
        Ok(status) => print_error(&format!(
            "warning: entries {from} to {} are not printed: node {node} holds them, but did not know that they are \
             committed. Read again once the shard has a leader. If the majority is lost, stop the node and run \
             `plimsoll backup`",
            status.last.index
        )),
        Err(error) => unchecked(error),
    }
    let others = options.members.iter().map(|(id, _)| *id).filter(|id| *id != node && arguments.node.is_none());
    let statuses = others.filter_map(|id| Some((client.status(id, shard, OTHERS_DEADLINE).ok()?.commit, id)));
    if let Some((commit, other)) = statuses.max().filter(|(commit, _)| *commit >= from) {
        print_error(&format!(
            "warning: node {other} has committed entries up to {commit}; continue with --node {other} --from {from}"
        ));
    }
}

fn write(out: &mut impl Write, output: OutputFormat, record: &CommittedRecord<'_>) -> io::Result<()> {
    match output {
        OutputFormat::Raw | OutputFormat::Lines => {}
        OutputFormat::Json => {
            let line = JsonLine {
                index: Some(record.id.index.0),
                term: Some(record.id.term.0),
                timestamp: record.timestamp.0,
                epoch: record.epoch.0,
                number: record.number(),
                ..JsonLine::with(record.payload)
            };
            return line.write(out);
        }
        OutputFormat::Hex => {
            let (id, timestamp, epoch) = (record.id, record.timestamp, record.epoch);
            write!(out, "{} {} {timestamp} {epoch} ", id.index, id.term)?;
        }
    }
    write_payload(out, output, record.payload)
}

/// Writes a payload in any format but JSON, which has it inside an object.
fn write_payload(out: &mut impl Write, output: OutputFormat, payload: &[u8]) -> io::Result<()> {
    if matches!(output, OutputFormat::Hex) {
        out.write_all(HEXLOWER.encode(payload).as_bytes())?;
    } else {
        out.write_all(payload)?;
    }
    if matches!(output, OutputFormat::Raw) { Ok(()) } else { out.write_all(b"\n") }
}
