//! `check_engine` passes right engines, and names the rule that each planted mistake breaks.

use std::collections::{BTreeMap, HashMap};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use plimsoll::watermark::replay::ReplayQueue;
use plimsoll::{
    Bookmark, CheckOptions, Engine, EngineRule, Epoch, PinnedView, SafeBatch, SafeRecord, Stamp, TableDigest,
};
use plimsoll::{CheckFailure, CheckpointStore, ClusterId, Timestamp, check_engine};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    NoDigest,
    DigestIgnoresRows,
    StoresTheClock,
    StoresItsProcess,
    DependsOnHashOrder,
    ReordersBatches,
    KeepsDeadWrites,
    SaveOmitsATable,
    SaveLeavesAStrayFile,
    ViewIsNotPinned,
    LinksAFileThatGrows,
    LoadMerges,
    LoadIgnoresEmptyTables,
    LoadKeepsRowsOfAFailedCall,
    LoadPanics,
    LoadKeepsTheBookmark,
    ForgetsTheBookmark,
    ApplyWritesThrough,
    FlushIsNotAtomic,
    LoadIsNotAtomic,
}

type Rows = BTreeMap<u64, u64>;

/// Two tables of counters. A record names a table, a key and an amount; the amount 0 deletes the row.
struct Counters {
    mistake: Option<Mistake>,
    is_durable: bool,
    directory: PathBuf,
    tables: std::sync::Arc<std::sync::Mutex<[Rows; 2]>>,
    bookmark: Bookmark,
    /// The bookmark for the next `flush`.
    staged_bookmark: Bookmark,
    /// The rows that `load` has read so far.
    staged: Vec<Rows>,
    /// The record of the transaction that waits for its fate.
    pending: Option<[u64; 3]>,
}

fn encode(rows: &Rows) -> Vec<u8> {
    rows.iter().flat_map(|(key, value)| [key, value]).flat_map(|word| word.to_le_bytes()).collect()
}

fn words(bytes: &[u8]) -> Vec<u64> {
    bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect()
}

fn decode(words: &[u64]) -> Rows {
    words.as_chunks().0.iter().map(|&[key, value]| (key, value)).collect()
}

impl Counters {
    fn has(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    fn change(&self, [table, key, amount]: [u64; 3]) {
        let rows = &mut self.tables.lock().unwrap()[table as usize];
        match amount {
            0 => drop(rows.remove(&key)),
            _ => *rows.entry(key).or_default() = rows.get(&key).unwrap_or(&1).wrapping_mul(3).wrapping_add(amount),
        }
    }

    fn next_record(&mut self, random: u64) -> Vec<u8> {
        let record = [random % 2, (random >> 8) % 300, (random >> 32) % 5];
        self.pending = Some(record);
        record.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    /// Replaces the file with the bookmark and both tables.
    fn store(&self, Bookmark { history, stamp, .. }: Bookmark) -> io::Result<()> {
        if !self.is_durable {
            return Ok(());
        }
        let [first, second] = self.tables.lock().unwrap().each_ref().map(encode);
        let head = [history, stamp.epoch.0.into(), stamp.timestamp.0, first.len() as u64 / 8].map(u64::to_le_bytes);
        fs::write(self.directory.join("new"), [head.as_flattened(), &first, &second].concat())?;
        // A rename onto an existing file would make some filesystems flush.
        let _ = fs::remove_file(self.directory.join("tables"));
        fs::rename(self.directory.join("new"), self.directory.join("tables"))
    }
}

impl Engine for Counters {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        let [table, key, amount] = words(record.bytes)[..] else { return Err(io::ErrorKind::InvalidData.into()) };
        let extra = match self.mistake {
            Some(Mistake::StoresTheClock) => SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs(),
            Some(Mistake::StoresItsProcess) => std::process::id().into(),
            Some(Mistake::DependsOnHashOrder) => *HashMap::from([(1, ()), (2, ())]).keys().next().unwrap(),
            _ => 0,
        };
        self.pending = None;
        self.change([table, key, amount + extra]);
        if self.has(Mistake::LinksAFileThatGrows) {
            fs::File::options()
                .create(true)
                .append(true)
                .open(self.directory.join("history"))?
                .write_all(record.bytes)?;
        }
        if self.has(Mistake::ApplyWritesThrough) { self.store(self.bookmark) } else { Ok(()) }
    }

    fn apply_batch(&mut self, batch: SafeBatch<'_>) -> io::Result<()> {
        let mut records = batch.to_vec();
        if self.has(Mistake::ReordersBatches) {
            records.reverse();
        }
        records.into_iter().try_for_each(|record| self.apply(record))
    }

    fn store_bookmark(&mut self, bookmark: Bookmark) -> io::Result<()> {
        if !self.has(Mistake::ForgetsTheBookmark) {
            self.staged_bookmark = bookmark;
        }
        Ok(())
    }

    fn flush(&mut self, _: Stamp) -> io::Result<()> {
        if self.has(Mistake::FlushIsNotAtomic) {
            self.store(self.bookmark)?;
            std::thread::sleep(Duration::from_micros(200));
        }
        self.bookmark = self.staged_bookmark;
        self.store(self.bookmark)
    }

    fn last_bookmark(&mut self) -> io::Result<Option<Bookmark>> {
        if let Ok(bytes) = fs::read(self.directory.join("tables"))
            && let [history, epoch, timestamp, first, ref rows @ ..] = words(&bytes)[..]
        {
            self.bookmark = Bookmark::new(history, Stamp::new(Epoch(epoch as u32), Timestamp(timestamp)));
            *self.tables.lock().unwrap() = <[_; 2]>::from(rows.split_at(first as usize)).map(decode);
        }
        Ok(self.is_durable.then_some(self.bookmark))
    }

    fn sync_tables(&mut self) -> io::Result<bool> {
        Ok(true)
    }

    fn prepare_save_in(&mut self, directory: &Path) -> io::Result<Option<PinnedView>> {
        let (mistake, live) = (self.mistake, self.tables.clone());
        let pinned = live.lock().unwrap().clone();
        let Bookmark { history, stamp, .. } = self.bookmark;
        fs::write(
            directory.join("bookmark"),
            [history, stamp.epoch.0.into(), stamp.timestamp.0].map(u64::to_le_bytes).concat(),
        )?;
        match mistake {
            Some(Mistake::LinksAFileThatGrows) => {
                fs::hard_link(self.directory.join("history"), directory.join("history"))?
            }
            Some(Mistake::SaveLeavesAStrayFile) => fs::write(format!("{}index", directory.display()), "keys")?,
            _ => {}
        }
        Ok(Some(PinnedView::new(move |directory| {
            let [first, second] =
                if mistake == Some(Mistake::ViewIsNotPinned) { live.lock().unwrap().clone() } else { pinned };
            fs::write(directory.join("0"), encode(&first))?;
            fs::write(
                directory.join("1"),
                encode(&if mistake == Some(Mistake::SaveOmitsATable) { Rows::new() } else { second }),
            )
        })))
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        if directory.is_none() && self.has(Mistake::LoadIgnoresEmptyTables) {
            return Ok(());
        }
        if !self.has(Mistake::LoadKeepsRowsOfAFailedCall) {
            self.staged.clear();
        }
        let mut saved = Bookmark::default();
        for name in ["0", "1", "bookmark"] {
            let read = directory.map_or(Ok(Vec::new()), |directory| fs::read(directory.join(name)));
            let read = words(&if self.has(Mistake::LoadPanics) { read.unwrap() } else { read? });
            match (name, &read[..]) {
                ("bookmark", &[history, epoch, timestamp]) => {
                    saved = Bookmark::new(history, Stamp::new(Epoch(epoch as u32), Timestamp(timestamp)));
                }
                _ => self.staged.push(decode(&read)),
            }
        }
        let merges = self.has(Mistake::LoadMerges);
        for (table, rows) in self.tables.lock().unwrap().iter_mut().zip(self.staged.drain(..)) {
            table.retain(|_, _| merges);
            table.extend(rows);
        }
        if self.has(Mistake::LoadIsNotAtomic) {
            self.store(self.bookmark)?;
            std::thread::sleep(Duration::from_millis(2));
        }
        self.bookmark = if self.has(Mistake::LoadKeepsTheBookmark) { saved } else { Bookmark::default() };
        self.store(self.bookmark)
    }

    fn digest_tables(&mut self) -> io::Result<Option<TableDigest>> {
        let tables = self.tables.lock().unwrap().each_ref().map(|rows| u64::from(crc32c::crc32c(&encode(rows))));
        let value = if self.has(Mistake::DigestIgnoresRows) { 0 } else { tables[0] << 32 | tables[1] };
        Ok((!self.has(Mistake::NoDigest)).then(|| TableDigest::new(1, value)))
    }

    fn epoch_ended(&mut self, _: Stamp) -> io::Result<()> {
        if let Some(record) = self.pending.take().filter(|_| self.has(Mistake::KeepsDeadWrites)) {
            self.change(record);
        }
        Ok(())
    }
}

fn check(mistake: Option<Mistake>, is_durable: bool, options: &CheckOptions) -> Result<(), CheckFailure> {
    let open = |directory: &Path| {
        let (bookmark, directory) = (Bookmark::default(), directory.to_owned());
        let tables = std::sync::Arc::default();
        Ok(Counters {
            mistake,
            is_durable,
            directory,
            tables,
            bookmark,
            staged_bookmark: bookmark,
            staged: Vec::new(),
            pending: None,
        })
    };
    check_engine(open, |engine, random| Ok(engine.next_record(random)), options)
}

#[test]
fn right_engines_pass() {
    for is_durable in [false, true] {
        check(None, is_durable, &CheckOptions::default()).unwrap();
    }
}

#[test]
fn check_needs_its_directory_and_leaves_no_file_there() {
    let directory = tempfile::tempdir().unwrap();
    let mut options = CheckOptions::default();
    (options.directory, options.starts_children) = (directory.path().to_owned(), false);
    check(None, true, &options).unwrap();
    fs::remove_dir(directory.path()).unwrap();
    assert_eq!(check(None, true, &options).unwrap_err().rule, EngineRule::Setup);
}

/// Each mistake needs a test of its own, because a child runs its test again from the beginning.
macro_rules! planted {
    ($($test:ident: $mistake:ident, $is_durable:literal, $rule:ident;)*) => {$(
        #[test]
        fn $test() {
            let mut options = CheckOptions::default();
            // A kill may miss its moment.
            options.seeds = 0..100;
            let failure = check(Some(Mistake::$mistake), $is_durable, &options).unwrap_err();
            assert_eq!(failure.rule, EngineRule::$rule, "{failure}");
        }
    )*};
}

planted! {
    engine_without_a_digest_is_refused: NoDigest, false, Digest;
    constant_digest_is_refused: DigestIgnoresRows, false, Digest;
    stored_process_is_found: StoresItsProcess, false, Determinism;
    order_of_a_hash_table_is_found: DependsOnHashOrder, false, Determinism;
    reordered_batch_is_found: ReordersBatches, false, Determinism;
    write_of_a_dead_record_is_found: KeepsDeadWrites, false, DeadRecords;
    omitted_table_is_found: SaveOmitsATable, false, Checkpoint;
    stray_file_is_found: SaveLeavesAStrayFile, false, Checkpoint;
    unpinned_view_is_found: ViewIsNotPinned, false, View;
    growing_linked_file_is_found: LinksAFileThatGrows, false, LinkedFiles;
    merging_load_is_found: LoadMerges, false, Replacement;
    ignored_empty_load_is_found: LoadIgnoresEmptyTables, false, Replacement;
    rows_of_a_failed_load_are_found: LoadKeepsRowsOfAFailedCall, false, Replacement;
    panic_in_a_load_is_reported: LoadPanics, false, Replacement;
    loaded_bookmark_is_found: LoadKeepsTheBookmark, true, Kill;
    forgotten_bookmark_is_found: ForgetsTheBookmark, true, Sync;
    rows_beyond_the_bookmark_are_found: ApplyWritesThrough, true, Kill;
    flush_in_two_steps_is_found: FlushIsNotAtomic, true, Kill;
    load_in_two_steps_is_found: LoadIsNotAtomic, true, Kill;
}

/// The second may end during any rule.
#[test]
fn stored_clock_is_found() {
    let failure = check(Some(Mistake::StoresTheClock), false, &CheckOptions::default()).unwrap_err();
    assert!(failure.seed == 0 && failure.what.contains("differs"), "{failure}");
}

#[test]
fn checkpoint_of_an_earlier_release_must_load() {
    let directory = tempfile::tempdir().unwrap();
    let check_files = |names: &[&str]| {
        let writer = CheckpointStore::new(directory.path().to_owned()).begin(ClusterId(1), Vec::new()).unwrap();
        let mut replica = Vec::new();
        ReplayQueue::new(0).encode(&mut replica);
        fs::write(writer.path().join("replica"), replica).unwrap();
        names.iter().for_each(|name| fs::write(writer.path().join(name), "").unwrap());
        let mut options = CheckOptions::default();
        options.earlier_checkpoint = Some(writer.save().unwrap().path().to_owned());
        (options.seeds, options.starts_children) = (0..1, false);
        check(None, false, &options).map_err(|failure| failure.rule)
    };
    assert_eq!(check_files(&["0", "1", "bookmark"]), Ok(()));
    assert_eq!(check_files(&["tables"]), Err(EngineRule::EarlierCheckpoint));
}

#[test]
fn child_that_misses_the_call_is_reported() {
    let mut options = CheckOptions::default();
    options.child_arguments = Some(vec!["--exact".into(), "no_such_test".into()]);
    let failure = check(None, false, &options).unwrap_err();
    assert!(failure.rule == EngineRule::Setup && failure.what.contains("child_arguments"), "{failure}");
}
