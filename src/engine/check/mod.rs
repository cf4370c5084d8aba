//! [`check_engine`]: tests an engine's own functions without nodes.

// script.rs   the records of one seed, with the digests of the engine that has made them
// subject.rs  one engine under test, behind the takeover's applier
// rules.rs    the rules, each as a sequence of calls
// child.rs    the rules that need another process, and that process

mod child;
mod rules;
mod script;
mod subject;

use core::fmt;
use core::ops::Range;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{env, io};

use self::child::{CallRole, ChildCommand};
use self::rules::SeedRun;
use super::Engine;

/// The options of [`check_engine`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CheckOptions {
    /// Each seed is one run with about 1,300 records. The default is `0..2`.
    pub seeds: Range<u64>,
    /// The place for the engines' directories, which are deleted afterwards. The default is the temporary directory.
    pub directory: PathBuf,
    /// A node's checkpoint that an earlier release of the engine has saved. This release must be able to load it.
    pub earlier_checkpoint: Option<PathBuf>,
    /// Whether to check the rules that need a child process. The default is true.
    pub starts_children: bool,
    /// The arguments with which this program reaches the same call again. By default, these are the program's own
    /// arguments, or in a Rust test the arguments that run only that test.
    pub child_arguments: Option<Vec<OsString>>,
}

impl Default for CheckOptions {
    fn default() -> CheckOptions {
        CheckOptions {
            seeds: 0..2,
            directory: env::temp_dir(),
            earlier_checkpoint: None,
            starts_children: true,
            child_arguments: None,
        }
    }
}

/// A rule that every engine must keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EngineRule {
    /// The check itself could not run.
    #[error("the check needs a directory, and a child process that reaches the same call")]
    Setup,
    /// The engine must have a digest, which its records change.
    #[error("the engine must apply its records, and `digest_tables` must show their effect")]
    Digest,
    /// `apply` must be deterministic.
    #[error("equal records must give equal tables, in any batches, in any process and at any time")]
    Determinism,
    /// A transaction whose record is dead must leave no trace.
    #[error("a record that is dead at the end of its epoch must leave no trace in the leader's tables")]
    DeadRecords,
    /// A checkpoint must hold all tables.
    #[error("an empty engine that loads a checkpoint must get the tables that were saved")]
    Checkpoint,
    /// A pinned view must hold no later record.
    #[error("a view from `prepare_save` must hold no record that was applied later")]
    View,
    /// `load` must replace all that the engine had.
    #[error("`load` must replace the tables, whatever records or a failed `load` have left in them")]
    Replacement,
    /// A checkpoint's files must stay as they are.
    #[error("a file that is linked into a checkpoint must never change")]
    LinkedFiles,
    /// A sync must leave the last bookmark in the tables.
    #[error("after `sync_tables`, the tables must hold their last bookmark, also for an engine that is opened again")]
    Sync,
    /// After a kill, the tables must match their bookmark.
    #[error("after a kill, the tables must hold exactly the records up to their bookmark, and `load` must delete it")]
    Kill,
    /// The checkpoint in [`CheckOptions::earlier_checkpoint`] must load.
    #[error("the engine must load the checkpoint of its earlier release")]
    EarlierCheckpoint,
}

/// The first rule that an engine has broken.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{rule}; with seed {seed}, {what}")]
#[non_exhaustive]
pub struct CheckFailure {
    /// The rule.
    pub rule: EngineRule,
    /// The seed of the run.
    pub seed: u64,
    /// Says what has happened, and at which stamp.
    pub what: String,
}

/// Shows the text, because a test prints a failure in this way.
impl fmt::Debug for CheckFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Tests an engine's functions without nodes, and returns the first [rule](EngineRule) that it breaks.
///
/// `open` makes an engine that keeps its files, if it has any, in the given directory. It may get the same directory
/// again, as after a restart, and several engines exist at once. `next_record` runs one transaction on a leading
/// engine's tables, and returns its record. It must choose the transaction by the random number that it gets, and
/// should use all tables and all kinds of writes.
///
/// The check compares digests, so it finds only what [`Engine::digest_tables`] covers. That function may be slow here:
/// let it read all rows. Some rules start this program again as a child, which ends within this call. Whatever the
/// program does before the call therefore happens in each child, too. A child is killed, which is no power cut.
pub fn check_engine<E: Engine>(
    mut open: impl FnMut(&Path) -> io::Result<E>,
    mut next_record: impl FnMut(&mut E, u64) -> io::Result<Vec<u8>>,
    options: &CheckOptions,
) -> Result<(), CheckFailure> {
    // The harness of Rust's tests names each thread after its test.
    let test = std::thread::current().name().filter(|name| *name != "main").map(OsString::from);
    let arguments = test.map(|test| vec!["--exact".into(), "--include-ignored".into(), "--nocapture".into(), test]);
    check_with(&mut open, &mut next_record, options, arguments)
}

/// Does the work of [`check_engine`]. `arguments` replace the program's own, unless the options have some.
pub(crate) fn check_with<E: Engine>(
    open: &mut dyn FnMut(&Path) -> io::Result<E>,
    next_record: &mut dyn FnMut(&mut E, u64) -> io::Result<Vec<u8>>,
    options: &CheckOptions,
    arguments: Option<Vec<OsString>>,
) -> Result<(), CheckFailure> {
    let call = match CallRole::of_next_call() {
        CallRole::Parent(call) => call,
        CallRole::Child(job) => job.run(open),
        CallRole::Bystander => return Ok(()),
    };
    if options.seeds.is_empty() {
        let what = format!("the range {:?} has no seed to check", options.seeds);
        return Err(CheckFailure { rule: EngineRule::Setup, seed: options.seeds.start, what });
    }
    let arguments = options.child_arguments.clone().or(arguments).unwrap_or_else(|| env::args_os().skip(1).collect());
    let command = ChildCommand { call, arguments };
    options.seeds.clone().try_for_each(|seed| SeedRun::check(seed, open, next_record, options, &command))
}
