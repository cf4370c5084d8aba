//! Logs that overwrite their oldest segments, compared with a simple model over many laps and crashes.

use alloc::collections::BTreeMap;

use super::super::NoRoom;
use super::*;
use crate::log::verify::{LogEnd, verify};
use crate::types::random::Random;

/// Later seeds rewrite entries, and rarely release the entries of quiet shards.
const SEEDS_WITHOUT_REWRITES: u64 = 120;

/// A change of one shard. Its number stands in a payload or a term, so the log shows which changes have survived.
#[derive(Clone, Debug)]
enum Change {
    Entry { id: EntryId, payload: Vec<u8> },
    Vote(Vote),
    Restart(EntryId),
}

#[derive(Clone, Default, Debug)]
struct Shard {
    before: EntryId,
    entries: Vec<Entry>,
    vote: Vote,
}

impl Shard {
    fn apply(&mut self, change: &Change) {
        match change {
            Change::Vote(vote) => self.vote = *vote,
            Change::Restart(before) => (self.before, self.entries) = (*before, Vec::new()),
            Change::Entry { id, payload } => {
                self.entries.truncate((id.index.0 - self.before.index.0) as usize - 1);
                self.entries.push((id.term.0, payload.clone()));
            }
        }
    }

    fn last(&self) -> EntryId {
        match self.entries.last() {
            Some((term, _)) => id(*term, self.before.index.0 + self.entries.len() as u64),
            None => self.before,
        }
    }
}

struct LapTest {
    options: LogOptions,
    /// How often each shard is drawn.
    weights: Vec<u64>,
    payload_bytes_max: u64,
    /// Maximum number of entries that a new leader replaces.
    superseded_max: u64,
    random: Random,
    pools: [BufferPool; 2],
    log: Log<MemDisk>,
    changes: Vec<(u32, Change)>,
    /// Number of changes that were reported as durable.
    durable: u64,
    committed: BTreeMap<u32, u64>,
    /// Committed entries by shard and index. This node may not have them.
    committed_entries: BTreeMap<(u32, u64), Entry>,
    /// Last index of each shard that its log may drop, if entries need a release.
    released: BTreeMap<u32, u64>,
    may_rewrite: bool,
    rewritten_bytes: u64,
    term: u64,
    crashes: u64,
    drops: u64,
    full: u64,
}

fn number_of(payload: &[u8]) -> u64 {
    u64::from_le_bytes(payload[..8].try_into().unwrap())
}

impl LapTest {
    fn new(seed: u64, pools: &[BufferPool; 2]) -> LapTest {
        let mut random = Random::new(seed);
        let shards = *random.pick(&[3, 3, 12, 100]);
        let shards = if seed > SEEDS_WITHOUT_REWRITES { shards.min(6) } else { shards };
        let options = LogOptions {
            segments_max: random.between(2, 5),
            reclaim: if random.chance(700_000) && seed <= SEEDS_WITHOUT_REWRITES {
                Reclaim::Oldest
            } else {
                Reclaim::Saved
            },
            shards: (1..=shards).map(ShardId).collect(),
            ..options()
        };
        let mut disk = MemDisk::new(512, SEGMENT_BYTES);
        disk.eager = false;
        let (log, _) = Log::open(disk, pools[0].clone(), options.clone()).unwrap();
        LapTest {
            options,
            weights: (0..shards).map(|_| *random.pick(&[1, 3, 30, 200])).collect(),
            payload_bytes_max: *random.pick(&[50, 900, 2500]),
            superseded_max: *random.pick(&[5, 50, 1000]),
            random,
            pools: pools.clone(),
            log,
            changes: Vec::new(),
            durable: 0,
            committed: BTreeMap::new(),
            committed_entries: BTreeMap::new(),
            released: BTreeMap::new(),
            may_rewrite: seed > SEEDS_WITHOUT_REWRITES,
            rewritten_bytes: 0,
            term: 1,
            crashes: 0,
            drops: 0,
            full: 0,
        }
    }

    fn act(&mut self) {
        match self.random.below(100) {
            0..40 => self.append(),
            40..46 => self.supersede(),
            46..49 => self.vote(),
            49..68 => self.log.submit(),
            68..84 => self.poll(),
            84..95 => self.commit(),
            95..97 => self.log.evict_durable(),
            97 if self.may_rewrite && self.random.chance(900_000) => self.poll(),
            97 => self.restart(),
            98 => self.compare(),
            _ => self.crash(),
        }
        assert!(self.log.disk().image.0.len() as u64 <= 5, "the log outgrows its capacity");
    }

    fn shard(&mut self) -> u32 {
        let total = self.weights.iter().sum();
        let mut at = self.random.below(total);
        for (shard, weight) in self.options.shards.iter().zip(&self.weights) {
            if at < *weight {
                return shard.0;
            }
            at -= weight;
        }
        unreachable!()
    }

    fn payload(&mut self, number: u64) -> Vec<u8> {
        let len = if self.random.chance(100_000) { 10 * self.payload_bytes_max } else { self.payload_bytes_max };
        let mut payload = vec![number as u8; 8 + self.random.below(len) as usize];
        payload[..8].copy_from_slice(&number.to_le_bytes());
        payload
    }

    fn model(&self, count: u64) -> BTreeMap<u32, Shard> {
        let mut shards: BTreeMap<u32, Shard> = self.options.shards.iter().map(|id| (id.0, Shard::default())).collect();
        for (shard, change) in &self.changes[..count as usize] {
            shards.get_mut(shard).unwrap().apply(change);
        }
        shards
    }

    fn append(&mut self) {
        let shard = self.shard();
        let payload = self.payload(self.changes.len() as u64 + 1);
        match self.log.room_for(payload.len()) {
            Ok(()) => {
                let id = append(&mut self.log, shard, self.term, &payload);
                self.changes.push((shard, Change::Entry { id, payload }));
            }
            Err(reason) => self.full += u64::from(reason == NoRoom::Full),
        }
    }

    /// A new leader replaces entries that are not committed.
    fn supersede(&mut self) {
        let shard = self.shard();
        let replaced_max = if self.random.chance(300_000) { self.superseded_max } else { 5 };
        let last = self.log.last(ShardId(shard)).index.0;
        let keep = last.saturating_sub(self.random.below(replaced_max)).max(self.committed_in(shard));
        let payload = self.payload(self.changes.len() as u64 + 1);
        let bytes = records(shard, self.term + 1, keep + 1, core::slice::from_ref(&payload));
        if self.log.space().room_for_replicated(&bytes).is_ok() {
            self.term += 1;
            self.log.truncate_after(ShardId(shard), Index(keep));
            self.log.append_replicated(ShardId(shard), &bytes);
            self.changes.push((shard, Change::Entry { id: id(self.term, keep + 1), payload }));
        }
    }

    fn vote(&mut self) {
        let shard = self.shard();
        if self.log.writer().room_for_vote().is_ok() {
            self.term = self.term.max(self.changes.len() as u64) + 1;
            let vote = vote(self.changes.len() as u64 + 1, 1);
            self.log.append_vote(ShardId(shard), vote);
            self.changes.push((shard, Change::Vote(vote)));
        }
    }

    /// The shard begins where its leader's log does.
    fn restart(&mut self) {
        let shard = self.shard();
        if self.log.writer().room_for_vote().is_ok() {
            let committed = self.committed_in(shard);
            let last = self.log.last(ShardId(shard)).index.0.max(committed);
            let from = if self.random.chance(500_000) { committed } else { last };
            let before = id(self.changes.len() as u64 + 1, self.random.between(from + 1, last + 9));
            self.term = self.term.max(before.term.0) + 1;
            self.log.restart_after(ShardId(shard), before, BaseContent { members: None, state: b"state" });
            self.changes.push((shard, Change::Restart(before)));
            self.committed.insert(shard, before.index.0);
            self.note_released(shard, before.index.0);
        }
    }

    fn poll(&mut self) {
        self.log.disk_mut().finish_some(&mut self.random);
        if self.may_rewrite {
            self.log.review_space();
        }
        let is_flushed = self.log.is_flushed();
        for event in poll(&mut self.log) {
            assert!(!matches!(event, PollEvent::Failed(_)), "{event:?}");
            self.drops += u64::from(matches!(event, PollEvent::Dropped(..)));
        }
        if is_flushed {
            self.durable = self.changes.len() as u64;
        }
    }

    /// Commits entries. This node need not have them on its disk.
    fn commit(&mut self) {
        let any = self.random.between(1, self.weights.len() as u64) as u32;
        let shard = if self.may_rewrite && self.random.chance(500_000) { any } else { self.shard() };
        let mut last = self.log.last(ShardId(shard)).index.0;
        if self.random.chance(500_000) {
            last = last.min(self.model(self.durable)[&shard].last().index.0);
        }
        let committed = self.committed_in(shard).max(last);
        self.committed.insert(shard, committed);
        let model = &self.model(self.changes.len() as u64)[&shard];
        for (index, entry) in (model.before.index.0 + 1..=committed).zip(&model.entries) {
            self.committed_entries.insert((shard, index), entry.clone());
        }
        self.log.set_committed(ShardId(shard), Index(committed));
        let is_quiet = self.may_rewrite && self.weights[shard as usize - 1] < 30;
        if self.random.chance(if is_quiet { 20_000 } else { 500_000 }) {
            let through = if is_quiet { committed / 2 } else { committed };
            self.log.set_released(ShardId(shard), Index(through));
            self.note_released(shard, through);
        }
    }

    fn note_released(&mut self, shard: u32, through: u64) {
        let released = self.released.entry(shard).or_default();
        *released = through.max(*released);
    }

    fn committed_in(&self, shard: u32) -> u64 {
        self.committed.get(&shard).copied().unwrap_or(0)
    }

    fn crash(&mut self) {
        let image = self.log.disk_mut().crash(&mut self.random);
        self.crashes += 1;
        self.rewritten_bytes += self.log.metrics().rewritten_bytes;
        self.pools.swap(0, 1);
        let pool = self.pools[0].clone();
        let mut disk = MemDisk::with(image, 512, SEGMENT_BYTES);
        if self.random.chance(100_000) {
            self.options.segments_max = self.random.between(2, 5);
        }
        self.options.preallocate = self.random.chance(500_000);
        let report = verify(&mut disk, &pool, &self.options).unwrap();
        assert!(matches!(report.end, LogEnd::Clean | LogEnd::Torn { .. }), "{report:?}");
        disk.eager = false;
        let (log, shards) = Log::open(disk, pool, self.options.clone()).unwrap();
        self.log = log;
        let survived = self.last_change_in(&shards).max(self.durable);
        self.changes.truncate(survived as usize);
        self.durable = survived;
        self.term = self.term.max(survived) + 1;
        let model = self.model(survived);
        for shard in &shards {
            let expected = &model[&shard.shard.0];
            assert_eq!((*shard.vote.get(), *shard.last.get()), (expected.vote, expected.last()), "{}", shard.shard);
            self.forget_lost(shard.shard.0, expected);
            let committed = self.committed_in(shard.shard.0);
            assert!(shard.committed.0 <= committed, "shard {}: only {committed} is committed", shard.shard);
        }
        self.compare();
    }

    /// Returns the number of the last change that the log shows.
    fn last_change_in(&mut self, shards: &[RecoveredShard]) -> u64 {
        let mut survived = 0;
        for shard in shards {
            let before = shard.before.term.0;
            // The term of an entry before the first one is a change only if a restart has set it.
            let is_restart =
                before > 0 && matches!(self.changes.get(before as usize - 1), Some((_, Change::Restart(_))));
            let last = match read_all(&mut self.log, shard.shard.0, 1 << 20).last() {
                Some((_, payload)) => number_of(payload),
                None if is_restart => before,
                None => 0,
            };
            survived = survived.max(last).max(shard.vote.get().term.0);
        }
        survived
    }

    /// The other nodes keep what was committed. This one begins again with what it still has of that.
    fn forget_lost(&mut self, shard: u32, has: &Shard) {
        let first = has.before.index.0 + 1;
        let kept = (first..)
            .zip(&has.entries)
            .filter(|(index, entry)| self.committed_entries.get(&(shard, *index)) == Some(entry));
        let committed = kept.last().map_or(has.before.index.0, |(index, _)| index);
        self.committed_entries.retain(|(of, index), _| *of != shard || *index <= committed);
        self.committed.insert(shard, committed);
    }

    /// Checks that all shards hold the model's entries from their first one on, and lack only committed ones.
    fn compare(&mut self) {
        let model = self.model(self.changes.len() as u64);
        for (shard, expected) in model {
            let entries = read_all(&mut self.log, shard, 1 << 20);
            let first = self.log.first(ShardId(shard));
            let committed = self.committed_in(shard);
            assert!(first.0 <= committed + 1, "shard {shard} begins with {first}, {committed} is committed");
            let released = self.released.get(&shard).copied().unwrap_or(0);
            let is_kept = self.options.reclaim == Reclaim::Oldest || first.0 <= released + 1;
            assert!(is_kept, "shard {shard} begins with {first}, {released} is released");
            let dropped = (first.0 - 1 - expected.before.index.0) as usize;
            assert!(entries == expected.entries[dropped..], "shard {shard}");
        }
    }
}

fn run_seed(seed: u64, pools: &[BufferPool; 2]) -> LapTest {
    let mut test = LapTest::new(seed, pools);
    let ended = std::panic::catch_unwind(core::panic::AssertUnwindSafe(|| {
        (0..3000).for_each(|_| test.act());
        test.crash();
    }));
    assert!(ended.is_ok(), "seed {seed} fails");
    test
}

#[test]
fn log_matches_model_over_many_laps_and_crashes() {
    let pools = [BufferPool::new(5), BufferPool::new(5)];
    let (mut laps, mut crashes, mut drops, mut full) = (0, 0, 0, 0);
    for seed in 1..=120 {
        let test = run_seed(seed, &pools);
        laps += test.log.disk().image.0.keys().next().unwrap() / test.options.segments_max;
        (crashes, drops, full) = (crashes + test.crashes, drops + test.drops, full + test.full);
    }
    // A run with few operations would prove little.
    assert!(laps > 50 && crashes > 500 && drops > 300, "{laps} laps, {crashes} crashes, {drops} drops, {full} full");
}

#[test]
fn log_that_rewrites_entries_matches_model() {
    let pools = [BufferPool::new(5), BufferPool::new(5)];
    let mut rewritten_bytes = 0;
    for seed in SEEDS_WITHOUT_REWRITES + 1..=SEEDS_WITHOUT_REWRITES + 60 {
        let test = run_seed(seed, &pools);
        rewritten_bytes += test.rewritten_bytes;
    }
    assert!(rewritten_bytes > 30 * SEGMENT_BYTES, "only {rewritten_bytes} bytes were rewritten");
}
