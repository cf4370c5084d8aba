//! The run of one seed. Each rule is checked only after the rules on which it relies, so that the first failure names
//! its cause.

use core::time::Duration;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use super::child::{ChildCommand, ChildTask, KilledCall};
use super::script::{self, ScriptEntry};
use super::subject::Subject;
use super::{CheckFailure, CheckOptions, EngineRule};
use crate::checkpoint::{AtPath as _, Checkpoint, CheckpointStore, REPLICA, create_private};
use crate::engine::Engine;
use crate::engine::port::CLAIM;
use crate::limits::RECORD_BYTES_MAX;
use crate::os::random::random_u64;
use crate::types::random::Random;
use crate::types::{Stamp, Timestamp};

/// The length of a script.
const ENTRIES: usize = 1300;

/// Each of the first entries has a digest, so that most failures name their very record.
const SINGLE_ENTRIES: usize = 20;

/// The early checkpoint and all kills lie within this number of entries.
pub(super) const EARLY_ENTRIES: usize = 200;

/// The entries that are applied before a view is written.
const VIEW_ENTRIES: usize = 1000;

/// The entries after a load or a kill within which a difference must show.
const SEQUEL_ENTRIES: usize = 100;

/// The number of kills in each function of an engine with durable tables.
const KILLS: u64 = 6;

/// The history of the cluster that saves the checkpoints, and of a cluster that was restored from them.
const HISTORY: u64 = 1;
pub(super) const RESTORED_HISTORY: u64 = 2;

/// The names in the directory of a run.
pub(super) const SCRIPT: &str = "script";
pub(super) const CHECKPOINTS: &str = "checkpoints";

type NextRecord<'a, E> = &'a mut dyn FnMut(&mut E, u64) -> io::Result<Vec<u8>>;

pub(super) struct SeedRun<'a, E> {
    open: &'a mut dyn FnMut(&Path) -> io::Result<E>,
    directory: PathBuf,
    store: CheckpointStore,
    random: Random,
    script: Vec<ScriptEntry>,
    /// The rule that a failure would break now.
    rule: EngineRule,
}

/// Opens the engine of a directory, as a takeover begins.
pub(super) fn open_subject<E: Engine>(
    open: &mut dyn FnMut(&Path) -> io::Result<E>,
    directory: &Path,
    history: u64,
    random: &mut Random,
) -> Result<Subject<E>, String> {
    fs::create_dir_all(directory).at("create", directory).map_err(|error| error.to_string())?;
    let engine = open(directory).map_err(|error| format!("`open` has failed: {error}"))?;
    Subject::new(engine, history, Random::new(random.draw()))
}

/// Runs a part of the check, and turns a panic of the engine into a failure.
pub(super) fn without_panic(part: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    catch_unwind(AssertUnwindSafe(part)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(format!("the engine has panicked: {}", text.unwrap_or("see standard error")))
    })
}

impl<E: Engine> SeedRun<'_, E> {
    pub(super) fn check(
        seed: u64,
        open: &mut dyn FnMut(&Path) -> io::Result<E>,
        next_record: NextRecord<'_, E>,
        options: &CheckOptions,
        command: &ChildCommand,
    ) -> Result<(), CheckFailure> {
        let directory = options.directory.join(format!("plimsoll-check-{:016x}", random_u64()));
        let created = std::path::absolute(&directory).and_then(|it| create_private(&it).map(|()| it));
        let failure = |rule, what| CheckFailure { rule, seed, what };
        let directory = created.at("create", &directory).map_err(|it| failure(EngineRule::Setup, it.to_string()))?;
        let store = CheckpointStore::new(directory.join(CHECKPOINTS));
        let mut run =
            SeedRun { open, directory, store, random: Random::new(seed), script: Vec::new(), rule: EngineRule::Digest };
        let result = without_panic(|| run.check_all(seed == options.seeds.start, next_record, options, command));
        let _ = fs::remove_dir_all(&run.directory);
        result.map_err(|what| failure(run.rule, what))
    }

    fn check_all(
        &mut self,
        is_first_seed: bool,
        next_record: NextRecord<'_, E>,
        options: &CheckOptions,
        command: &ChildCommand,
    ) -> Result<(), String> {
        let begun = Instant::now();
        self.lead(next_record)?;
        let is_durable = self.check_determinism()?;
        self.check_syncs()?;
        let checkpoints = self.check_checkpoints()?;
        self.check_replacements(&checkpoints)?;
        if let Some(path) = options.earlier_checkpoint.as_ref().filter(|_| is_first_seed) {
            self.rule = EngineRule::EarlierCheckpoint;
            let checkpoint = Checkpoint::open_verified(path, &mut |_| true).map_err(|error| error.to_string())?;
            self.open("upgraded")?.load(&self.store, &checkpoint, |_| Ok(()))?;
        }
        if options.starts_children {
            self.rule = EngineRule::Setup;
            let path = self.directory.join(SCRIPT);
            fs::write(&path, script::encode(&self.script)).at("write", &path).map_err(|error| error.to_string())?;
            // An engine may put the clock's seconds into its tables.
            std::thread::sleep(Duration::from_secs(is_first_seed.into()).saturating_sub(begun.elapsed()));
            self.run_child(command, ChildTask::Follow, EngineRule::Determinism)?;
            self.check_kills(command, if is_durable { KILLS } else { 1 })?;
        }
        self.check_files(&checkpoints, EngineRule::LinkedFiles)
    }

    fn open(&mut self, name: &str) -> Result<Subject<E>, String> {
        open_subject(self.open, &self.directory.join(name), HISTORY, &mut self.random)
    }

    /// Lets an engine make the script as the leader of several epochs.
    fn lead(&mut self, next_record: NextRecord<'_, E>) -> Result<(), String> {
        let mut leader = self.open("leader")?;
        leader.rewind()?;
        let empty = leader.digest()?;
        let mut next = |leader: &mut Subject<E>, number: u64| match next_record(leader.engine(), number) {
            Ok(record) if (1..=RECORD_BYTES_MAX).contains(&record.len()) => Ok(record),
            Ok(record) => Err(format!("`next_record` has made {} bytes, not 1 to {RECORD_BYTES_MAX}", record.len())),
            Err(error) => Err(format!("`next_record` has failed: {error}")),
        };
        let mut until_digest = 1;
        while self.script.len() < ENTRIES {
            leader.start_leading()?;
            let records = self.random.between(60, 500).min((ENTRIES - self.script.len()) as u64);
            let mut stamp = Stamp::new(leader.epoch(), CLAIM);
            for left in (0..records).rev() {
                stamp.timestamp = Timestamp(stamp.timestamp.0 + 1);
                let mut entry = [ScriptEntry { stamp, record: next(&mut leader, self.random.draw())?, digest: None }];
                leader.apply(&entry)?;
                until_digest -= 1;
                // A bookmark cannot tell an epoch's end from its last record, so that record gets no digest.
                if until_digest == 0 || left == 1 {
                    until_digest = if self.script.len() < SINGLE_ENTRIES { 1 } else { self.random.skewed(1, 100) };
                    entry[0].digest = (left > 0).then(|| leader.digest()).transpose()?;
                }
                self.script.extend(entry);
            }
            next(&mut leader, self.random.draw())?;
            let mut end = [ScriptEntry { stamp, record: Vec::new(), digest: None }];
            leader.apply(&end)?;
            end[0].digest = Some(leader.digest()?);
            self.script.extend(end);
        }
        if self.script.iter().filter_map(|entry| entry.digest).all(|digest| digest == empty) {
            return Err(format!("the digest has not changed in {ENTRIES} records"));
        }
        Ok(())
    }

    /// Compares an engine that only applies. Returns whether it has durable tables.
    fn check_determinism(&mut self) -> Result<bool, String> {
        self.rule = EngineRule::Determinism;
        let mut follower = self.open("follower")?;
        follower.rewind()?;
        let result = follower.follow(&self.script, usize::MAX);
        if result.is_err() && self.script[follower.position - 1].record.is_empty() {
            self.rule = EngineRule::DeadRecords;
        }
        result.map(|()| follower.is_durable)
    }

    /// Syncs after a record and after an epoch's end, which has a `flush` without records. Then opens the tables again.
    fn check_syncs(&mut self) -> Result<(), String> {
        self.rule = EngineRule::Sync;
        let mut synced = self.open("synced")?;
        synced.rewind()?;
        let epoch_end = self.script.iter().position(|entry| entry.record.is_empty()).unwrap_or_default();
        for end in [epoch_end, epoch_end + 1] {
            synced.follow(&self.script, end)?;
            if !synced.sync()? {
                return Ok(());
            }
        }
        drop(synced);
        let mut restarted = self.open("synced")?;
        restarted.rewind()?;
        restarted.follow(&self.script, epoch_end)?;
        if !restarted.is_ahead() {
            return Err("it is opened without the bookmark of its last sync".to_owned());
        }
        restarted.follow(&self.script, epoch_end + SEQUEL_ENTRIES)
    }

    /// Saves an early checkpoint whose view is written late, and a late checkpoint. Loads each into an empty engine.
    fn check_checkpoints(&mut self) -> Result<[Checkpoint; 2], String> {
        let mut source = self.open("source")?;
        source.rewind()?;
        source.follow(&self.script, self.random.between(50, EARLY_ENTRIES as u64) as usize)?;
        self.rule = EngineRule::Checkpoint;
        let mut early_rule = EngineRule::Checkpoint;
        let end = source.position + VIEW_ENTRIES;
        let early = source.save(&self.store, |source| {
            early_rule = EngineRule::View;
            source.follow(&self.script, end)
        })?;
        source.follow(&self.script, ENTRIES - SEQUEL_ENTRIES / 2)?;
        let checkpoints = [early, source.save(&self.store, |_| Ok(()))?];
        source.follow(&self.script, usize::MAX)?;
        drop(source);
        for (name, at, rule) in [("late", 1, EngineRule::Checkpoint), ("early", 0, early_rule)] {
            self.check_files(&checkpoints, rule)?;
            let mut loader = self.open(name)?;
            self.load_and_follow(&mut loader, &checkpoints[at])?;
        }
        Ok(checkpoints)
    }

    /// Verifies the checkpoints, and goes on with this rule.
    fn check_files(&mut self, checkpoints: &[Checkpoint], next: EngineRule) -> Result<(), String> {
        self.rule = EngineRule::LinkedFiles;
        for checkpoint in checkpoints {
            Checkpoint::open_verified(checkpoint.path(), &mut |_| true).map_err(|error| error.to_string())?;
        }
        self.rule = next;
        Ok(())
    }

    fn load_and_follow(&self, subject: &mut Subject<E>, checkpoint: &Checkpoint) -> Result<(), String> {
        subject.load(&self.store, checkpoint, |_| Ok(()))?;
        subject.follow(&self.script, subject.position + SEQUEL_ENTRIES)
    }

    /// Loads checkpoints and empty tables into one engine, also after loads that lack a file.
    fn check_replacements(&mut self, checkpoints: &[Checkpoint; 2]) -> Result<(), String> {
        let [early, late] = checkpoints;
        let mut used = self.open("used")?;
        for (has_failed_load, origin) in
            [false, true].into_iter().flat_map(|it| [Some(late), Some(early), None].map(|origin| (it, origin)))
        {
            self.check_files(checkpoints, EngineRule::Replacement)?;
            let files = Vec::from_iter(late.manifest().files.iter().filter(|file| file.name != REPLICA));
            if has_failed_load && !files.is_empty() {
                let lost = &self.random.pick(&files).name;
                // Its result does not matter, because a missing file may only leave a table empty.
                let _ = used.load(&self.store, late, |copy| fs::remove_file(copy.join(lost)));
            }
            let result = match origin {
                Some(checkpoint) => self.load_and_follow(&mut used, checkpoint),
                None => used.rewind().and_then(|()| used.follow(&self.script, SEQUEL_ENTRIES)),
            };
            let loaded = if origin.is_some() { "a checkpoint" } else { "empty tables" };
            let before = if has_failed_load { "after a `load` that lacked a file" } else { "into used tables" };
            result.map_err(|what| format!("it has loaded {loaded} {before}, and {what}"))?;
        }
        Ok(())
    }

    /// Returns the directory of the child's engine.
    fn run_child(&mut self, command: &ChildCommand, task: ChildTask, rule: EngineRule) -> Result<PathBuf, String> {
        self.rule = EngineRule::Setup;
        let (engine, result) = command.run(&self.directory, task, self.random.draw())?;
        self.rule = rule;
        result.map(|()| engine).map_err(|what| format!("in another process {what}"))
    }

    fn check_kills(&mut self, command: &ChildCommand, kills: u64) -> Result<(), String> {
        for call in (0..kills).flat_map(|_| KilledCall::ALL) {
            let directory = self.run_child(command, ChildTask::Die(call), EngineRule::Kill)?;
            let restart = open_subject(self.open, &directory, RESTORED_HISTORY, &mut self.random).and_then(|mut it| {
                it.rewind()?;
                it.follow(&self.script, 2 * EARLY_ENTRIES + SEQUEL_ENTRIES)
            });
            restart.map_err(|what| format!("it was killed in or after `{}`, and {what}", call.name()))?;
            let _ = fs::remove_dir_all(directory);
        }
        Ok(())
    }
}
