//! Random operations and crashes, compared with a simple model: the list of all appended records. After a crash, the
//! log must match a prefix of that list. The prefix must include everything that was reported as durable.

use alloc::collections::BTreeMap;

use super::*;
use crate::log::verify::verify;
use crate::types::random::Random;

#[derive(Clone, Debug)]
enum Op {
    Entry { shard: u32, id: EntryId, payload: Vec<u8> },
    Vote { shard: u32, vote: Vote },
}

#[derive(Default)]
struct Shard {
    entries: Vec<Entry>,
    vote: Vote,
}

fn replay(ops: &[Op]) -> BTreeMap<u32, Shard> {
    let mut shards: BTreeMap<u32, Shard> = BTreeMap::new();
    for op in ops {
        match op {
            Op::Vote { shard, vote } => shards.entry(*shard).or_default().vote = *vote,
            Op::Entry { shard, id, payload } => {
                let entries = &mut shards.entry(*shard).or_default().entries;
                entries.truncate(id.index.0 as usize - 1);
                entries.push((id.term.0, payload.clone()));
            }
        }
    }
    shards
}

struct ModelTest {
    random: Random,
    pools: [BufferPool; 2],
    log: Log<MemDisk>,
    ops: Vec<Op>,
    /// Number of operations that were reported as durable.
    reported: usize,
    terms: BTreeMap<u32, u64>,
    /// Logs of shards before they were truncated. Another leader still has them, and may send them again.
    others: Vec<(u32, Vec<Entry>)>,
    crashes: u64,
    lost: u64,
    returns: u64,
}

impl ModelTest {
    fn act(&mut self) {
        match self.random.below(100) {
            0..42 => self.append(),
            42..52 => self.receive(),
            52..54 => self.replicate_from_old_leader(),
            54..58 => self.vote(),
            58..77 => self.log.submit(),
            77..94 => self.poll(),
            94..97 => self.log.evict_durable(),
            97 => self.compare_one(),
            _ => self.crash(),
        }
    }

    fn shard(&mut self) -> u32 {
        options().shards[self.random.below(3) as usize].0
    }

    fn payload(&mut self) -> Vec<u8> {
        let len = match self.random.below(20) {
            0 => 20_000,
            1..5 => 700,
            _ => 60,
        };
        vec![self.random.below(256) as u8; 1 + self.random.below(len) as usize]
    }

    fn append(&mut self) {
        let shard = self.shard();
        let payload = self.payload();
        if self.log.room_for(payload.len()).is_err() {
            return;
        }
        let term = *self.terms.entry(shard).or_insert(1);
        let id = append(&mut self.log, shard, term, &payload);
        self.ops.push(Op::Entry { shard, id, payload });
    }

    /// Replicates records of a new leader, which replace the last few entries.
    fn receive(&mut self) {
        let shard = self.shard();
        let payloads = (0..1 + self.random.below(5)).map(|_| self.payload()).collect::<Vec<_>>();
        let last = self.log.last(ShardId(shard));
        let dropped_max = if self.random.chance(200_000) { 40 } else { 4 };
        let keep = last.index.0.saturating_sub(self.random.below(dropped_max));
        let term = self.terms.entry(shard).or_insert(1);
        *term += 1;
        let term = *term;
        self.supersede(shard, keep, term, payloads);
    }

    /// Replaces the shard's entries after `keep`, if there is room.
    fn supersede(&mut self, shard: u32, keep: u64, term: u64, payloads: Vec<Vec<u8>>) -> bool {
        let bytes = records(shard, term, keep + 1, &payloads);
        if self.log.space().room_for_replicated(&bytes).is_err() {
            return false;
        }
        let before = self.entries(shard);
        if (keep as usize) < before.len() {
            self.others.push((shard, before));
        }
        self.log.truncate_after(ShardId(shard), Index(keep));
        self.log.append_replicated(ShardId(shard), &bytes);
        for (index, payload) in (keep + 1..).zip(payloads) {
            self.ops.push(Op::Entry { shard, id: id(term, index), payload });
        }
        true
    }

    fn entries(&self, shard: u32) -> Vec<Entry> {
        replay(&self.ops).remove(&shard).map_or(Vec::new(), |shard| shard.entries)
    }

    /// An old leader returns with entries that were superseded here, and they are appended again.
    fn replicate_from_old_leader(&mut self) {
        if self.others.is_empty() {
            return;
        }
        let number = self.random.below(self.others.len() as u64) as usize;
        let (shard, theirs) = self.others.swap_remove(number);
        *self.terms.entry(shard).or_insert(1) += 1;
        let ours = self.entries(shard);
        let agreed = theirs.iter().zip(&ours).take_while(|(theirs, ours)| theirs.0 == ours.0).count();
        let mut at = agreed;
        for same_term in theirs[agreed..].chunk_by(|one, next| one.0 == next.0) {
            let payloads = same_term.iter().map(|(_, payload)| payload.clone()).take(6).collect::<Vec<_>>();
            let count = payloads.len();
            if !self.supersede(shard, at as u64, same_term[0].0, payloads) {
                return;
            }
            self.returns += count as u64;
            at += count;
            if count < same_term.len() {
                break;
            }
        }
    }

    fn vote(&mut self) {
        let shard = self.shard();
        let term = self.terms.entry(shard).or_insert(1);
        *term += 1;
        let vote = vote(*term, 1 + self.random.below(3) as u32);
        self.log.append_vote(ShardId(shard), vote);
        self.ops.push(Op::Vote { shard, vote });
    }

    fn poll(&mut self) {
        self.log.disk_mut().finish_some(&mut self.random);
        for reported in poll(&mut self.log) {
            let place = match reported {
                // An entry that was appended twice may be durable from the first time.
                PollEvent::Entries(of, at) => self
                    .ops
                    .iter()
                    .position(|op| matches!(op, Op::Entry { shard, id, .. } if *shard == of && *id == at)),
                PollEvent::Vote(of, at) => self
                    .ops
                    .iter()
                    .rposition(|op| matches!(op, Op::Vote { shard, vote } if *shard == of && *vote == at)),
                PollEvent::Fetched => continue,
                PollEvent::NoSpace | PollEvent::SpaceAgain | PollEvent::Dropped(..) => panic!("this disk has room"),
                PollEvent::Failed(why) => panic!("{why}"),
                PollEvent::Damaged | PollEvent::Repair(_) => panic!("no byte was changed"),
            };
            self.reported = self.reported.max(place.expect("only appended records are durable") + 1);
        }
    }

    fn crash(&mut self) {
        let image = self.log.disk_mut().crash(&mut self.random);
        let block = self.log.disk().block;
        self.crashes += 1;
        // The old log holds its memory while the new one opens, so they alternate between two pools.
        self.pools.swap(0, 1);
        let pool = self.pools[0].clone();
        let mut disk = MemDisk::with(image, block, SEGMENT_BYTES);
        disk.eager = false;
        let survived = verify(&mut disk, &pool, &options()).unwrap().records as usize;
        assert!(survived >= self.reported, "{survived} of {} survived, {} were durable", self.ops.len(), self.reported);
        self.lost += (self.ops.len() - survived) as u64;
        self.ops.truncate(survived);
        let (log, shards) = Log::open(disk, pool, options()).unwrap();
        self.log = log;
        self.reported = survived;
        // The next leader has a later term.
        self.terms.values_mut().for_each(|term| *term += 1);
        let model = replay(&self.ops);
        for shard in shards {
            let expected = model.get(&shard.shard.0);
            assert_eq!(*shard.vote.get(), expected.map_or(Vote::default(), |shard| shard.vote));
            let count = expected.map_or(0, |shard| shard.entries.len());
            assert_eq!(shard.last.get().index.0, count as u64);
            let mut terms = expected.map_or(Vec::new(), |shard| {
                (1..).zip(&shard.entries).map(|(index, &(term, _))| id(term, index)).collect()
            });
            terms.dedup_by_key(|id| id.term);
            assert_eq!(shard.terms, terms);
        }
        self.compare();
    }

    /// Checks that all shards read back as in the model, in spans of random length.
    fn compare(&mut self) {
        for shard in options().shards {
            self.compare_shard(shard.0);
        }
    }

    fn compare_one(&mut self) {
        let shard = self.shard();
        self.compare_shard(shard);
    }

    fn compare_shard(&mut self, shard: u32) {
        let bytes_max = 21_000 + self.random.below(200_000) as usize;
        let entries = read_all(&mut self.log, shard, bytes_max);
        assert!(entries == self.entries(shard), "shard {shard}");
    }
}

fn run_seed(seed: u64, pools: &[BufferPool; 2]) -> (u64, u64, usize, u64) {
    let mut random = Random::new(seed);
    let block = if random.chance(500_000) { 512 } else { 4096 };
    let mut disk = MemDisk::new(block, SEGMENT_BYTES);
    let options = options();
    disk.eager = false;
    let (log, _) = Log::open(disk, pools[0].clone(), options).unwrap();
    let terms = BTreeMap::new();
    let mut world = ModelTest {
        random,
        pools: pools.clone(),
        log,
        ops: Vec::new(),
        reported: 0,
        terms,
        others: Vec::new(),
        crashes: 0,
        lost: 0,
        returns: 0,
    };
    for _ in 0..150 {
        world.act();
    }
    world.crash();
    (world.crashes, world.lost, world.ops.len(), world.returns)
}

#[test]
fn log_matches_model_after_random_operations_and_crashes() {
    let pools = [BufferPool::new(4), BufferPool::new(4)];
    let mut sum = (0, 0, 0, 0);
    for seed in 1..=200 {
        let one = std::panic::catch_unwind(|| run_seed(seed, &pools));
        let Ok(one) = one else { panic!("seed {seed} fails") };
        sum = (sum.0 + one.0, sum.1 + one.1, sum.2 + one.2, sum.3 + one.3);
    }
    // A run with few operations would prove little.
    assert!(sum.0 > 500 && sum.1 > 1000 && sum.2 > 5000 && sum.3 > 100, "{sum:?}");
}
