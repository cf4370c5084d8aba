//! `plimsoll kv`: a key-value store that the cluster replicates.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use crate::charter::name_owner;
use clap::{Args, Subcommand};
use plimsoll::client::SubmitOutcome;
use plimsoll::machine::{Change, KeyValueStore, KeyWrite, MachineError, Replicated};
use plimsoll::types::{Purpose, ShardId, printable};
use serde_json::{Value, json};

use crate::common::{ClusterArgs, insert_bytes, print_error};
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the value of a key. Exit code 1: it does not exist
    Get {
        #[command(flatten)]
        store: StoreArgs,
        key: String,
    },
    /// Set the value of a key. Exit code 1: the key does not have the expected value
    ///
    /// Exit code 0: written. 2: not written. 1 also stands for a write without an answer, which says "no answer".
    Put {
        #[command(flatten)]
        store: StoreArgs,
        key: String,
        value: String,
        #[command(flatten)]
        condition: Condition,
    },
    /// Delete a key. Exit code 1: the key does not have the expected value
    Delete {
        #[command(flatten)]
        store: StoreArgs,
        key: String,
        #[command(flatten)]
        condition: Condition,
    },
    /// Print the keys with a prefix and their values, in the order of the keys
    ///
    /// A key with a space, and a key or value with a special character, stands in quotes with escapes.
    List {
        #[command(flatten)]
        store: StoreArgs,
        /// Beginning of the keys [default: all keys]
        prefix: Option<String>,
        /// Output as a JSON object on each line
        #[arg(long)]
        json: bool,
    },
    /// Print every later write: its index in the log, the key and the value
    ///
    /// A key with a space, and a key or value with a special character, stands in quotes with escapes.
    Watch {
        #[command(flatten)]
        store: StoreArgs,
        /// Key to watch [default: all]
        key: Option<String>,
        /// End after this number of writes [default: continue until interrupted]
        #[arg(long, value_name = "N")]
        count: Option<u64>,
        /// Output as a JSON object on each line; `value` is null for a deleted key
        #[arg(long)]
        json: bool,
    },
    /// Store the state in the shard now, and release the writes before it
    ///
    /// Writes do that by themselves, whenever enough writes have followed the last state.
    Store {
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Accept the file of --state although it does not name this cluster's founding, and write it anew
    ///
    /// Use it for a file of release 0.1.3, or after a restore, if the file is the only copy of the keys.
    #[command(mut_arg("state", |state| state.required(true).help("File with the keys")))]
    Import {
        #[command(flatten)]
        store: StoreArgs,
    },
}

#[derive(Args, Debug)]
pub(crate) struct StoreArgs {
    #[command(flatten)]
    target: ClusterArgs,
    /// Shard that holds the commands, and nothing else
    #[arg(long, default_value_t = 0)]
    shard: u32,
    /// File that keeps a copy of the state [default: none; the shard keeps the state]
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Go on without the writes that a restore from a damaged disk has lost; `kv store` makes that final
    #[arg(long)]
    accept_gaps: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Condition {
    /// Write only if the key has this value
    #[arg(long, value_name = "VALUE", conflicts_with = "absent")]
    expect: Option<String>,
    /// Write only if the key does not exist
    #[arg(long)]
    absent: bool,
}

impl Condition {
    fn expected(&self) -> Option<Option<&[u8]>> {
        let value = self.expect.as_ref().map(|value| Some(value.as_bytes()));
        value.or(self.absent.then_some(None))
    }
}

pub(crate) fn run(command: &Command) -> Result<CommandResult, CommandError> {
    let (Command::Get { store, .. }
    | Command::Put { store, .. }
    | Command::Delete { store, .. }
    | Command::List { store, .. }
    | Command::Watch { store, .. }
    | Command::Store { store }
    | Command::Import { store }) = command;
    let (options, file) = (store.target.options()?, store.state.as_deref());
    let shard = ShardId(store.shard);
    let accepts_gaps = store.accept_gaps;
    let imported = file.filter(|_| matches!(command, Command::Import { .. }));
    let opened = match imported {
        Some(file) => Replicated::import(options.clone(), shard, KeyValueStore::default(), file),
        None => Replicated::open(options.clone(), shard, KeyValueStore::default(), file),
    };
    let mut store = opened.map_err(CommandError::new)?;
    if accepts_gaps {
        store.accept_gaps();
    }
    // Everything that can fail with exit code 2 comes before a write.
    store.read().map_err(CommandError::new).inspect_err(|_| name_owner(&options, shard, &[Purpose::Machine]))?;
    for gap in store.passed_gaps() {
        print_error(&format!(
            "warning: entries {} to {} of shard {shard} are lost, so keys may be missing or have other values",
            gap.start(),
            gap.end()
        ));
    }
    let is_write = matches!(command, Command::Put { .. } | Command::Delete { .. });
    if let Some(path) = imported.or(file.filter(|path| !path.exists() && store.passed_gaps().is_empty())) {
        store.save(path).map_err(CommandError::new)?;
    }
    let stored_before = if is_write { prepare_write(&mut store)? } else { Ok(()) };
    let result = match command {
        Command::Get { key, .. } => Ok(get(store.machine(), key)),
        Command::Put { key, value, condition, .. } => write(&mut store, key, Some(value), condition),
        Command::Delete { key, condition, .. } => write(&mut store, key, None, condition),
        Command::List { prefix, json, .. } => Ok(list(store.machine(), prefix.as_deref().unwrap_or_default(), *json)),
        Command::Watch { key, count, json, .. } => watch(&mut store, key.as_deref(), *count, *json),
        Command::Store { .. } => store.store().map(|()| CommandResult::Passed).map_err(CommandError::new),
        Command::Import { .. } => return Ok(CommandResult::Passed),
    };
    if is_write && matches!(result, Ok(CommandResult::Passed)) {
        warn_without_state(&mut store, shard);
    }
    // A command that only reads changes nothing in the cluster.
    if is_write
        && result.is_ok()
        && store.foreign_record().is_none()
        && let Err(error) = stored_before.and_then(|()| store.store_if_due())
    {
        print_error(&format!("warning: {error}"));
    }
    if let Some(Err(error)) = file.map(|path| store.save(path)) {
        print_error(&format!("warning: the file keeps an earlier state: {error}"));
    }
    result
}

/// Stores the state if that is due. The inner error does not prevent the write.
fn prepare_write(store: &mut Replicated<KeyValueStore>) -> Result<Result<(), MachineError>, CommandError> {
    let stored = store.store_if_due().map(drop);
    // Storing may have found that the file is of another history.
    if stored.is_err() {
        store.read().map_err(CommandError::new)?;
    }
    Ok(stored)
}

/// Warns after a write if the shard cannot store the state.
fn warn_without_state(store: &mut Replicated<KeyValueStore>, shard: ShardId) {
    if matches!(store.can_store(), Ok(false)) {
        print_error(&format!(
            "warning: shard {shard} stores no state, so the log may drop the keys or fill up. With engine.streams, choose \
             an open shard other than 0, which an engine needs; see \
             `plimsoll charter`. Until then, keep the keys with `--state FILE`"
        ));
    } else if let Some(foreign) = store.foreign_record() {
        print_error(&format!(
            "warning: this write goes among the records of another program in shard {shard}. No state is stored there, \
             because that would release entry {foreign}, so a checkpoint or log.reclaim = \"oldest\" may drop the \
             keys. Give the store a shard of its own with --shard"
        ));
    }
}

/// Commits a write. Returns its result if it has a condition; otherwise the commit alone proves the write.
fn commit(store: &mut Replicated<KeyValueStore>, write: KeyWrite<'_>) -> Result<Option<Change>, MachineError> {
    match write.expected {
        None => store.submit(&write.encode()).map(|_| None),
        Some(_) => store.execute(&write.encode()),
    }
}

fn get(store: &KeyValueStore, key: &str) -> CommandResult {
    let Some(value) = store.get(key.as_bytes()) else {
        print_error(&format!("key {key} does not exist"));
        return CommandResult::Failed;
    };
    print_line(&String::from_utf8_lossy(value));
    CommandResult::Passed
}

fn list(store: &KeyValueStore, prefix: &str, as_json: bool) -> CommandResult {
    for (key, value) in store.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes())) {
        if as_json {
            print_line(&entry_json(json!({}), key, Some(value)));
        } else {
            print_line(&format!("{} {}", word(key, false), word(value, true)));
        }
    }
    CommandResult::Passed
}

fn entry_json(mut object: Value, key: &[u8], value: Option<&[u8]>) -> String {
    insert_bytes(&mut object, "key", key);
    match value {
        Some(value) => insert_bytes(&mut object, "value", value),
        None => object["value"] = Value::Null,
    }
    object.to_string()
}

/// Returns bytes as a part of a line, in quotes unless they are plain text. The last part may have inner spaces.
fn word(bytes: &[u8], is_last: bool) -> String {
    let Ok(text) = str::from_utf8(bytes) else { return format!("\"{}\"", bytes.escape_ascii()) };
    let has_space = if is_last { text.trim() != text } else { text.contains(char::is_whitespace) };
    let is_plain = !text.is_empty() && !text.starts_with('"') && !has_space && printable(text).to_string() == text;
    if is_plain { text.to_owned() } else { format!("{text:?}") }
}

fn write(
    store: &mut Replicated<KeyValueStore>,
    key: &str,
    value: Option<&String>,
    condition: &Condition,
) -> Result<CommandResult, CommandError> {
    let value = value.map(String::as_bytes);
    let write = KeyWrite { key: key.as_bytes(), value, expected: condition.expected() };
    let mut answer = commit(store, write);
    // A new state frees the room of overwritten and deleted keys.
    if matches!(answer, Err(MachineError::Rejected(SubmitOutcome::LogFull))) && matches!(store.store_if_due(), Ok(true))
    {
        answer = commit(store, write);
    }
    let change = match answer {
        Ok(Some(change)) => change,
        Ok(None) => {
            // The file and the stored state are valid without this write, so an error changes nothing.
            let _ = store.read();
            return Ok(CommandResult::Passed);
        }
        // It ran, but nobody knows the result.
        Err(MachineError::Unknown) => {
            print_error(&MachineError::Unknown.to_string());
            return Ok(CommandResult::Failed);
        }
        Err(error) => return Err(CommandError::new(error)),
    };
    if change.is_written {
        return Ok(CommandResult::Passed);
    }
    let found = change
        .before
        .map_or("does not exist".to_owned(), |value| format!("has the value {}", String::from_utf8_lossy(&value)));
    print_error(&format!("key {key} {found}; nothing was written"));
    Ok(CommandResult::Failed)
}

fn watch(
    store: &mut Replicated<KeyValueStore>,
    key: Option<&str>,
    count: Option<u64>,
    as_json: bool,
) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let mut printed = 0;
    while !interrupt.is_set() && count.is_none_or(|count| printed < count) {
        let applied = store.apply_next(Duration::from_millis(100)).map_err(CommandError::new)?;
        let Some((index, Some(change))) = applied else { continue };
        if !change.is_written || key.is_some_and(|key| key.as_bytes() != change.key) {
            continue;
        }
        let key = word(&change.key, false);
        let line = match &change.after {
            _ if as_json => entry_json(json!({ "index": index.0 }), &change.key, change.after.as_deref()),
            Some(value) => format!("{index} put {key} {}", word(value, true)),
            None => format!("{index} delete {key}"),
        };
        // The reader of a pipe may close it early.
        if writeln!(io::stdout(), "{line}").is_err() {
            break;
        }
        printed += 1;
    }
    Ok(CommandResult::Passed)
}
