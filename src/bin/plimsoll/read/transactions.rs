//! `plimsoll read --transactions`: writes an engine's safe transactions to standard output.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use plimsoll::client::{ClientOptions, SafeTransaction, TransactionReadError, TransactionReader};
use plimsoll::local::program::{CommandError, Interrupt};
use plimsoll::types::{Epoch, NodeId, Stamp, Timestamp};

use super::json::JsonLine;
use super::{Arguments, OutputFormat, write_payload};
use crate::common::print_error;

/// Time for which the command waits for the history. A cluster has none before its first election.
const HISTORY_DEADLINE: Duration = Duration::from_secs(2);

/// Parses a history as `--json` shows it.
pub(super) fn parse_history(text: &str) -> Result<u64, &'static str> {
    u64::from_str_radix(text, 16).map_err(|_| "a history has 14 hexadecimal digits, as --json prints them")
}

/// Returns the flags with which reading goes on at a stamp.
fn flags_for(from: Stamp, history: Option<u64>) -> String {
    let history = history.map_or_else(String::new, |history| format!(" --history {history:014x}"));
    format!("--from-stamp {from}{history}")
}

/// Parses a stamp as messages show it.
pub(crate) fn parse_stamp(text: &str) -> Result<Stamp, &'static str> {
    let parse = |(epoch, timestamp): (&str, &str)| {
        Some(Stamp::new(Epoch(epoch.parse().ok()?), Timestamp(timestamp.parse().ok()?)))
    };
    text.split_once('/').and_then(parse).ok_or("a stamp is an epoch and a timestamp, as in 3/1500")
}

/// Copies transactions to `out` until there are no more. The inner result is the error of a write.
pub(super) fn copy(
    arguments: &Arguments,
    options: &ClientOptions,
    interrupt: &Interrupt,
    out: &mut impl Write,
) -> Result<io::Result<()>, CommandError> {
    let mut reader = open(arguments, options)?;
    let history = arguments.history.or_else(|| reader.history(HISTORY_DEADLINE).ok());
    let mut next = arguments.from_stamp;
    let wait = if arguments.follow { Duration::from_millis(100) } else { Duration::ZERO };
    let mut confirmed_at = Instant::now();
    let mut flushed_at = confirmed_at;
    while !interrupt.is_set() {
        let transaction = reader.next_transaction(wait).map_err(|error| advise(&error, next, history))?;
        let is_idle = transaction.is_none();
        let mut written = Ok(());
        match transaction {
            Some(transaction) => {
                let Stamp { epoch, timestamp } = transaction.stamp;
                next = Some(Stamp::new(epoch, Timestamp(timestamp.0 + 1)));
                written = write(out, arguments.format(), history, &transaction);
            }
            None if arguments.follow => {}
            None => break,
        }
        // A steady trickle of transactions never lets the wait end.
        if arguments.follow && (is_idle || flushed_at.elapsed() >= wait) {
            flushed_at = Instant::now();
            written = written.and_then(|()| out.flush());
        }
        if written.is_err() {
            return Ok(written);
        }
        // A node that is cut off from the others is as silent as a node without new transactions.
        if is_idle && !arguments.stale && confirmed_at.elapsed() >= options.deadline {
            confirm(&mut reader, options, next, history)?;
            confirmed_at = Instant::now();
        }
    }
    Ok(Ok(()))
}

fn open(arguments: &Arguments, options: &ClientOptions) -> Result<TransactionReader, CommandError> {
    let reader = match arguments.node {
        Some(node) => TransactionReader::open(options.clone(), NodeId(node)),
        None => TransactionReader::open_any(options.clone()),
    };
    let mut reader = reader.map_err(|error| advise(&error, None, None))?;
    match (arguments.from_stamp, arguments.history) {
        (Some(from), Some(history)) => reader.resume(history, from),
        (Some(from), None) => reader.seek(from),
        (None, _) => {}
    }
    if arguments.stale {
        print_error("warning: no leader is asked, so the newest safe transactions may be left out");
    } else {
        confirm(&mut reader, options, arguments.from_stamp, arguments.history)?;
    }
    Ok(reader)
}

fn confirm(
    reader: &mut TransactionReader,
    options: &ClientOptions,
    next: Option<Stamp>,
    history: Option<u64>,
) -> Result<(), CommandError> {
    reader.confirm(options.deadline).map_err(|error| {
        let from = next.map_or_else(String::new, |next| format!("; continue with `{}`", flags_for(next, history)));
        CommandError(format!(
            "no leader confirms what is committed: {error}. `plimsoll read --transactions --stale` returns what one \
             node has{from}"
        ))
    })
}

/// Adds the stamp at which reading can go on.
fn advise(error: &TransactionReadError, next: Option<Stamp>, history: Option<u64>) -> CommandError {
    match (error, &next) {
        (TransactionReadError::Dropped { first: from, .. }, _) | (TransactionReadError::Client(_), Some(from)) => {
            CommandError(format!("{error}. Continue with {}", flags_for(*from, history)))
        }
        _ => CommandError(error.to_string()),
    }
}

pub(super) fn write(
    out: &mut impl Write,
    output: OutputFormat,
    history: Option<u64>,
    transaction: &SafeTransaction<'_>,
) -> io::Result<()> {
    let SafeTransaction { stream, stamp: Stamp { epoch, timestamp }, bytes, .. } = *transaction;
    match output {
        OutputFormat::Raw | OutputFormat::Lines => {}
        OutputFormat::Json => {
            let line = JsonLine {
                stream: Some(stream.0),
                timestamp: timestamp.0,
                epoch: epoch.0,
                history: history.map(|history| format!("{history:014x}")),
                ..JsonLine::with(bytes)
            };
            return line.write(out);
        }
        OutputFormat::Hex => write!(out, "{stream} {timestamp} {epoch} ")?,
    }
    write_payload(out, output, bytes)
}
