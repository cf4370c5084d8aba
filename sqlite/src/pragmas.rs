//! The pragmas of a replicated database, and the pragmas of SQLite that it refuses.

use std::io::{self, ErrorKind};

use libsqlite3_sys::{SQLITE_BUSY, SQLITE_ERROR};

use crate::database::{ReplicatedFile, unexpected};
use crate::fates;
use crate::host::SqlFailure;
use crate::protocol::{SqlReply, SqlRequest};

const NAMES: &str = "plimsoll_lead, plimsoll_leader, plimsoll_leader_address, plimsoll_node, plimsoll_fate, \
                     plimsoll_transaction, plimsoll_stale and plimsoll_error";

pub(crate) enum PragmaAnswer {
    /// SQLite runs the pragma.
    Foreign,
    /// The only row. SQLite also names the column after it, and Python fails at a column without a name.
    Row(String),
}

fn refuse<T>(why: impl std::fmt::Display) -> Result<T, SqlFailure> {
    Err(SqlFailure::new(SQLITE_ERROR, why))
}

/// Returns a function that describes an error of the engine. `late` is the text for a timeout.
fn describe(late: &str) -> impl Fn(io::Error) -> SqlFailure {
    move |error| match error.kind() {
        ErrorKind::TimedOut => SqlFailure::new(SQLITE_BUSY, format!("{late}; see `plimsoll status`")),
        ErrorKind::ResourceBusy => SqlFailure::new(SQLITE_BUSY, error),
        _ => SqlFailure::new(SQLITE_ERROR, error),
    }
}

pub(crate) fn run(file: &mut ReplicatedFile, name: &str, value: Option<&str>) -> Result<PragmaAnswer, SqlFailure> {
    let name = name.to_ascii_lowercase();
    let value = value.map(str::to_ascii_lowercase);
    let row = match (name.as_str(), value.as_deref()) {
        ("locking_mode", Some("exclusive")) => {
            return refuse("a replicated database cannot be locked exclusively, because other nodes change it");
        }
        // SQLite takes any beginning of a mode's name.
        ("journal_mode", Some("w" | "wa" | "wal")) => {
            return refuse("a replicated database has no WAL mode, and its readers block no writer; remove the pragma");
        }
        ("plimsoll_stale", None) => Some(u8::from(file.may_be_stale).to_string()),
        ("plimsoll_stale", Some(value)) => {
            file.may_be_stale = match value {
                "1" | "on" | "true" | "yes" => true,
                "0" | "off" | "false" | "no" => false,
                _ => return refuse(format_args!("plimsoll_stale is {value:?}; give on or off")),
            };
            Some(u8::from(file.may_be_stale).to_string())
        }
        ("plimsoll_error", None) => file.last_error.clone(),
        ("plimsoll_fate", transaction) => Some(find_fate(file, transaction)?.to_owned()),
        ("plimsoll_transaction", None) => match file.turn {
            Some(turn) => Some(fates::name(turn)),
            None => {
                return refuse("no transaction writes; ask after BEGIN IMMEDIATE or a write, and before the commit");
            }
        },
        ("plimsoll_lead" | "plimsoll_leader" | "plimsoll_leader_address" | "plimsoll_node", None) => {
            name_leader(file, &name)?
        }
        _ if name.starts_with("plimsoll") => {
            return refuse(format_args!("{name} is unknown, or takes no value; the pragmas are {NAMES}"));
        }
        _ => return Ok(PragmaAnswer::Foreign),
    };
    Ok(PragmaAnswer::Row(row.unwrap_or_default()))
}

fn find_fate(file: &mut ReplicatedFile, transaction: Option<&str>) -> Result<&'static str, SqlFailure> {
    let turn = transaction.map_or_else(|| file.undecided.find(), fates::parse).or_else(refuse)?;
    let fate = match file.ask(&SqlRequest::Fate(turn)) {
        Ok(SqlReply::Committed(_)) => "committed",
        Ok(SqlReply::Aborted(_)) => "aborted",
        Ok(_) => "unknown",
        Err(error) if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::ResourceBusy) => return Ok("undecided"),
        Err(error) => return refuse(error),
    };
    fates::note_resolved(turn);
    Ok(fate)
}

fn name_leader(file: &mut ReplicatedFile, name: &str) -> Result<Option<String>, SqlFailure> {
    let (request, late) = match name {
        "plimsoll_lead" => (SqlRequest::Lead, "this node has not got the lead within the busy timeout"),
        _ => (SqlRequest::Leader, "the engine has not answered within the busy timeout"),
    };
    match file.ask(&request).map_err(describe(late))? {
        SqlReply::Leader { own, leader, address } => Ok(match name {
            "plimsoll_leader" => leader.map(|leader| leader.to_string()),
            "plimsoll_leader_address" => address,
            _ => Some(own.to_string()),
        }),
        reply => refuse(unexpected(&reply)),
    }
}
