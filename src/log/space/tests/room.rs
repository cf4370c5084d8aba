use crate::log::NoRoom;
use crate::log::space::retention::ShardRetention;
use crate::log::space::room::{FreeRoom, LogFill, RecordClass, RoomFacts, ShardFill, StatesRewrite};

/// The facts of a log in which no shard pins a segment.
#[derive(Default)]
struct UnpinnedFacts {
    shard: ShardFill,
    garbage_bytes: u64,
    head_garbage_bytes: u64,
}

impl RoomFacts for UnpinnedFacts {
    fn shard(&self) -> ShardFill {
        self.shard
    }
    fn garbage_bytes(&self) -> u64 {
        self.garbage_bytes
    }
    fn head_garbage_bytes(&self) -> u64 {
        self.head_garbage_bytes
    }
    fn missing_before(&self, _: u64) -> u64 {
        0
    }
    fn states_rewrite(&self) -> StatesRewrite {
        StatesRewrite { spare_bytes: u64::MAX, is_undecided: false }
    }
    fn is_pinned_by_state(&self) -> bool {
        false
    }
    fn awaits_other_commit(&self) -> bool {
        false
    }
    fn garbage_delay(&self) -> Option<NoRoom> {
        None
    }
    fn is_pinned_by_other(&self) -> bool {
        false
    }
}

/// A log with a followers' part of 800 bytes, which keeps 900 bytes for a state of 600.
fn fill(left_bytes: u64, is_rewriting: bool) -> LogFill {
    LogFill {
        free: FreeRoom { left_bytes, followers_bytes: 800 },
        existing: None,
        machines: 1,
        states_bytes: 900,
        is_rewriting,
        beside_rewrite_bytes: u64::MAX,
    }
}

#[test]
fn each_class_has_room_down_to_its_limit() {
    // The drawn allowance, and the least room for a record of 10 bytes: without a rewrite, and during a rewrite.
    let table = [
        (RecordClass::Record, 0, 1710, 1710),
        (RecordClass::Opening, 0, 310, 310),
        (RecordClass::Opening, 5000, 1210, 1210),
        (RecordClass::Catalog, 5000, 1210, 1210),
        (RecordClass::Shrink, 0, 310, 1310),
        (RecordClass::Shrink, 5000, 1210, 1310),
        (RecordClass::StatePart { remaining_bytes: 90 }, 0, 370, 1210),
        (RecordClass::Snapshot, 0, 0, 0),
    ];
    for (class, drawn_bytes, least, least_in_rewrite) in table {
        let shard = ShardFill { drawn_bytes, ..ShardFill::default() };
        let facts = UnpinnedFacts { shard, garbage_bytes: 20, head_garbage_bytes: 0 };
        for left_bytes in 0..2000 {
            for (is_rewriting, least, no_room) in [(false, least, NoRoom::Full), (true, least_in_rewrite, NoRoom::Busy)]
            {
                let expected = if left_bytes >= least { Ok(()) } else { Err(no_room) };
                let short = fill(left_bytes, is_rewriting);
                assert_eq!(short.admit(class, 10, &facts), expected, "{class:?} in {short:?}");
                let without_space = LogFill { existing: Some(short.free), ..fill(1 << 30, is_rewriting) };
                assert_eq!(without_space.admit(class, 10, &facts), expected, "{class:?} in {without_space:?}");
            }
        }
    }
}

#[test]
fn garbage_of_the_head_counts_only_as_room_for_states() {
    for (head_garbage_bytes, least) in [(400, 1310), (5000, 810)] {
        let facts = UnpinnedFacts { head_garbage_bytes, ..UnpinnedFacts::default() };
        let admit = |left| fill(left, false).admit(RecordClass::Record, 10, &facts);
        assert_eq!((admit(least - 1), admit(least)), (Err(NoRoom::Full), Ok(())));
    }
}

const SEGMENT_BYTES: u64 = 64 << 10;
const MACHINES: [usize; 2] = [0, 1];
const WRITER: usize = 2;
const CATALOG: usize = 3;

/// For each shard, the class of the entries that it may send to a full log.
const RELIEF: [RecordClass; 4] = [RecordClass::Shrink, RecordClass::Shrink, RecordClass::Opening, RecordClass::Catalog];

/// A log without garbage. It has two machines, a writer and a catalog.
#[derive(Clone, Copy, Debug)]
struct SmallLog {
    total_bytes: u64,
    is_beside_engine: bool,
    needed_bytes: [u64; 4],
    drawn_bytes: [u64; 4],
}

impl SmallLog {
    fn admits(&self, shard: usize, class: RecordClass, bytes: u64) -> bool {
        let SmallLog { total_bytes, is_beside_engine, needed_bytes, drawn_bytes } = *self;
        let room_of = |machine: usize| ShardRetention::default().state_room_bytes(needed_bytes[machine], total_bytes);
        let free =
            FreeRoom { left_bytes: total_bytes - needed_bytes.iter().sum::<u64>(), followers_bytes: total_bytes / 8 };
        let log = LogFill { free, machines: 2, states_bytes: MACHINES.map(room_of).iter().sum(), ..fill(0, false) };
        let holds_state = MACHINES.contains(&shard);
        let shard = ShardFill {
            total_bytes,
            limit_bytes: total_bytes - free.followers_bytes,
            segment_bytes: SEGMENT_BYTES,
            content_bytes: if holds_state { needed_bytes[shard] } else { 0 },
            holds_state,
            is_beside_engine,
            drawn_bytes: drawn_bytes[shard],
            ..ShardFill::default()
        };
        log.admit(class, bytes, &UnpinnedFacts { shard, ..UnpinnedFacts::default() }).is_ok()
    }

    /// Appends entries until the shard has `until_bytes`, or the log refuses one.
    fn send(&mut self, shard: usize, class: RecordClass, bytes: u64, until_bytes: u64) {
        while self.needed_bytes[shard] < until_bytes && self.admits(shard, class, bytes) {
            self.needed_bytes[shard] += bytes;
            if class != RecordClass::Record && !self.admits(WRITER, RecordClass::Record, 0) {
                self.drawn_bytes[shard] += bytes;
            }
        }
    }

    /// Checks that each shard can free its room. Then lets each of the `modest` shards send all that it may, in turn.
    fn check_all_orders(&self, modest: u8, bytes: u64) -> u64 {
        for machine in MACHINES {
            let state = RecordClass::StatePart { remaining_bytes: self.needed_bytes[machine] };
            assert!(self.admits(machine, state, 64), "no room for the state of {machine} in {self:?}");
        }
        assert!(self.admits(CATALOG, RecordClass::Snapshot, bytes), "{self:?}");
        let shards = (0..RELIEF.len()).filter(|shard| modest >> shard & 1 == 1);
        shards.fold(1, |logs, shard| {
            assert!(self.admits(shard, RELIEF[shard], 128), "others have used the reserve of {shard} in {self:?}");
            let mut next = *self;
            next.send(shard, RELIEF[shard], bytes, u64::MAX);
            logs + next.check_all_orders(modest & !(1 << shard), bytes)
        })
    }
}

#[test]
fn every_full_log_can_be_freed_whatever_other_shards_send() {
    let mut logs = 0;
    for (segments, bytes) in [(8, 128), (8, 1024), (12, 256), (32, 2048)] {
        for (is_beside_engine, first, second) in (0..128).map(|case| (case >= 64, case / 8 % 8, case % 8)) {
            let total_bytes = segments * SEGMENT_BYTES;
            let mut log = SmallLog { total_bytes, is_beside_engine, needed_bytes: [64; 4], drawn_bytes: [0; 4] };
            log.send(MACHINES[0], RecordClass::Record, bytes, total_bytes * first / 16);
            log.send(MACHINES[1], RecordClass::Record, bytes, total_bytes * second / 16);
            assert!(second > 0 || log.admits(MACHINES[1], RecordClass::Record, bytes), "refused too: {log:?}");
            for shard in [WRITER, MACHINES[0], MACHINES[1]] {
                log.send(shard, RecordClass::Record, bytes, u64::MAX);
            }
            logs += log.check_all_orders(0b1111, bytes);
        }
    }
    assert_eq!(logs, 4 * 128 * 65);
}
