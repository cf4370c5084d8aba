//! The child processes of a check. A child is the same program, started anew because engines have threads. It runs up
//! to the same call of the check, and finds its job in an environment variable.

use core::cell::Cell;
use core::time::Duration;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;
use std::{env, io};

use super::rules::{CHECKPOINTS, EARLY_ENTRIES, RESTORED_HISTORY, SCRIPT, open_subject, without_panic};
use super::script;
use crate::checkpoint::CheckpointStore;
use crate::engine::{Bookmark, Engine, SafeBatch, SafeRecord, TableDigest};
use crate::os::kill::kill_self_after;
use crate::types::Stamp;
use crate::types::random::Random;

/// The call at which a child works, its task, and the directory of its engine, whose name is the task's seed.
const CALL: &str = "PLIMSOLL_CHECK_CALL";
const TASK: &str = "PLIMSOLL_CHECK_TASK";
const ENGINE: &str = "PLIMSOLL_CHECK_ENGINE";

/// The extension of a file beside the engine's directory. A child creates it, and writes its failure into it.
const RESULT: &str = "result";

/// The most bytes of a child's output that a failure repeats.
const OUTPUT_BYTES_MAX: usize = 2000;

thread_local! {
    /// The number of checks that this thread has begun.
    static CALLS: Cell<u32> = const { Cell::new(0) };
}

/// The part that a process has in one call of the check.
pub(super) enum CallRole {
    /// It checks. The text tells its children this call from other calls.
    Parent(String),
    Child(ChildJob),
    /// It is the child of another call.
    Bystander,
}

/// A function of the engine within which a child dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KilledCall {
    Apply,
    Flush,
    Load,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ChildTask {
    /// It applies the whole script.
    Follow,
    Die(KilledCall),
}

pub(super) struct ChildJob {
    task: ChildTask,
    engine: PathBuf,
}

/// The way to start a child.
pub(super) struct ChildCommand {
    pub(super) call: String,
    pub(super) arguments: Vec<OsString>,
}

/// An engine that kills its process within the next call of a function, or right after it.
struct Doomed<E> {
    engine: E,
    call: Option<KilledCall>,
    /// The duration of the last call of each function.
    took: [Duration; KilledCall::ALL.len()],
    random: Random,
}

impl KilledCall {
    pub(super) const ALL: [KilledCall; 3] = [KilledCall::Apply, KilledCall::Flush, KilledCall::Load];

    pub(super) fn name(self) -> &'static str {
        ["apply", "flush", "load"][self as usize]
    }
}

impl CallRole {
    pub(super) fn of_next_call() -> CallRole {
        let call = format!("{} {}", CALLS.replace(CALLS.get() + 1), std::thread::current().name().unwrap_or_default());
        let (Ok(wanted), Ok(task), Some(engine)) = (env::var(CALL), env::var(TASK), env::var_os(ENGINE)) else {
            return CallRole::Parent(call);
        };
        let task = KilledCall::ALL.into_iter().find(|it| it.name() == task).map_or(ChildTask::Follow, ChildTask::Die);
        if wanted == call { CallRole::Child(ChildJob { task, engine: engine.into() }) } else { CallRole::Bystander }
    }
}

impl ChildCommand {
    /// Runs a child. Returns the directory of its engine, and its failure. Fails if it has not begun its job.
    pub(super) fn run(&self, run: &Path, task: ChildTask, seed: u64) -> Result<(PathBuf, Result<(), String>), String> {
        let engine = run.join(seed.to_string());
        let output = engine.with_extension("output");
        let status = File::create(&output).and_then(|file| {
            let mut command = Command::new(env::current_exe()?);
            command.args(&self.arguments).env(CALL, &self.call).env(ENGINE, &engine);
            command.env(TASK, if let ChildTask::Die(call) = task { call.name() } else { "follow" });
            command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).status()
        });
        let status = status.map_err(|error| format!("the child cannot be started: {error}"))?;
        let ending = || {
            let output = fs::read(&output).unwrap_or_default();
            let last = String::from_utf8_lossy(&output[output.len().saturating_sub(OUTPUT_BYTES_MAX)..]);
            format!("has ended with {status}, and this output:\n{last}")
        };
        let Ok(failure) = fs::read_to_string(engine.with_extension(RESULT)) else {
            let arguments = &self.arguments;
            return Err(format!(
                "the arguments {arguments:?} did not lead there; set `child_arguments`. It {}",
                ending()
            ));
        };
        let is_expected =
            if let ChildTask::Die(_) = task { status.signal() == Some(libc::SIGKILL) } else { status.success() };
        let result = match failure {
            failure if !failure.is_empty() => Err(failure),
            _ if is_expected => Ok(()),
            _ => Err(format!("the program {}", ending())),
        };
        Ok((engine, result))
    }
}

impl ChildJob {
    /// Does the job, and ends the process.
    pub(super) fn run<E: Engine>(&self, open: &mut dyn FnMut(&Path) -> io::Result<E>) -> ! {
        let report = |text: &str| fs::write(self.engine.with_extension(RESULT), text);
        let reported = report("").and_then(|()| without_panic(|| self.work(open)).or_else(|failure| report(&failure)));
        std::process::exit(reported.is_err().into())
    }

    fn work<E: Engine>(&self, open: &mut dyn FnMut(&Path) -> io::Result<E>) -> Result<(), String> {
        let script = fs::read(self.engine.with_file_name(SCRIPT)).ok().and_then(|bytes| script::decode(&bytes));
        let seed = self.engine.file_name().and_then(|name| name.to_str()?.parse().ok());
        let (script, seed) = script.zip(seed).ok_or("the records cannot be read")?;
        let mut random = Random::new(seed);
        let mut open = |directory: &Path| {
            Ok(Doomed { engine: open(directory)?, call: None, took: Default::default(), random: Random::new(!seed) })
        };
        let mut subject = open_subject(&mut open, &self.engine, RESTORED_HISTORY, &mut random)?;
        let ChildTask::Die(call) = self.task else {
            return subject.rewind().and_then(|()| subject.follow(&script, usize::MAX));
        };
        let store = CheckpointStore::new(self.engine.with_file_name(CHECKPOINTS));
        let early = store.open_all().and_then(|mut all| all.pop().transpose()).map_err(|error| error.to_string())?;
        let early = early.ok_or("the checkpoints have vanished")?;
        subject.load(&store, &early, |_| Ok(()))?;
        subject.follow(&script, subject.position + random.between(10, EARLY_ENTRIES as u64 - 20) as usize)?;
        subject.engine().call = Some(call);
        match call {
            KilledCall::Load => subject.load(&store, &early, |_| Ok(())),
            KilledCall::Apply | KilledCall::Flush => subject.apply(&script[subject.position..][..20]),
        }
    }
}

impl<E> Doomed<E> {
    fn run(&mut self, call: KilledCall, function: impl FnOnce(&mut E) -> io::Result<()>) -> io::Result<()> {
        let took = &mut self.took[call as usize];
        let is_last = self.call == Some(call);
        if is_last {
            // A third of the kills come after the call.
            kill_self_after(self.random.duration(Duration::ZERO, *took * 3 / 2))?;
        }
        let begun = Instant::now();
        function(&mut self.engine)?;
        *took = begun.elapsed();
        if is_last {
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL)?;
        }
        Ok(())
    }
}

/// A child neither leads nor saves.
impl<E: Engine> Engine for Doomed<E> {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        self.engine.apply(record)
    }

    fn apply_batch(&mut self, batch: SafeBatch<'_>) -> io::Result<()> {
        self.run(KilledCall::Apply, |engine| engine.apply_batch(batch))
    }

    fn flush(&mut self, through: Stamp) -> io::Result<()> {
        self.run(KilledCall::Flush, |engine| engine.flush(through))
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        self.run(KilledCall::Load, |engine| engine.load(directory))
    }

    fn last_bookmark(&mut self) -> io::Result<Option<Bookmark>> {
        self.engine.last_bookmark()
    }

    fn store_bookmark(&mut self, bookmark: Bookmark) -> io::Result<()> {
        self.engine.store_bookmark(bookmark)
    }

    fn digest_tables(&mut self) -> io::Result<Option<TableDigest>> {
        self.engine.digest_tables()
    }

    fn epoch_ended(&mut self, last: Stamp) -> io::Result<()> {
        self.engine.epoch_ended(last)
    }
}
