//! A follower that catches up accepts the unreleased entries of reserved shards last.

use super::peers::TWO;
use super::*;
use crate::log::tests::encode_record;
use crate::raft::Message;

const TERM: Term = Term(9);
const BUSY: ShardId = ShardId(0);
const QUIET: ShardId = ShardId(1);

/// The last index in the leader's log of each shard. All entries are committed.
const LAST: u64 = 4;

/// Heartbeats within one election timeout.
const HEARTBEATS: usize = 5;

/// Encodes an entry without a payload, as an append carries it.
fn entry(shard: ShardId, index: u64) -> Vec<u8> {
    let kind = record::RecordKind::Noop as u8;
    encode_record(record::RecordHeader { shard: shard.0, term: TERM.0, index, kind, ..Default::default() }, &[])
}

/// A follower that returns with an empty log. The leader has released three entries of `BUSY` and two of `QUIET`.
struct ReturningFollower(Bench);

impl ReturningFollower {
    fn new() -> ReturningFollower {
        let mut bench = Bench::with_shards(3, 2, 16);
        bench.lane.reserve_shards(0..2);
        ReturningFollower(bench)
    }

    fn last(&self, shard: ShardId) -> u64 {
        self.0.lane.status(shard).unwrap().last.index.0
    }

    /// Delivers the entries after the follower's last one up to `through`, or a heartbeat if there are none.
    fn deliver(&mut self, shard: ShardId, through: u64) {
        let previous = self.0.lane.status(shard).unwrap().last;
        let count = through.saturating_sub(previous.index.0) as u32;
        let released = match (count, shard) {
            (0, BUSY) => Index(3),
            (0, _) => Index(2),
            _ => Index::ZERO,
        };
        let (term, commit, is_beginning) = (TERM, Index(LAST), false);
        let append =
            Message::Append { term, previous, is_beginning, entries_term: term, count, commit, round: 0, released };
        let records: Vec<u8> = (previous.index.0 + 1..=through).flat_map(|index| entry(shard, index)).collect();
        self.0.deliver_to_shard(TWO, shard, &append, &records);
        self.0.take_turns(4);
    }

    /// Lets election timeouts pass, with heartbeats of these shards. The leader keeps sending all entries of `QUIET`.
    fn run(&mut self, timeouts: usize, shards: &[ShardId]) {
        for _ in 0..timeouts * HEARTBEATS {
            for shard in shards {
                self.deliver(*shard, 0);
            }
            self.deliver(QUIET, LAST);
            self.0.advance_clock(Duration::from_millis(30));
        }
    }
}

/// Regression: the follower accepted the whole append, because its first entry was released.
#[test]
fn append_is_cut_after_its_released_entries() {
    let mut follower = ReturningFollower::new();
    follower.run(20, &[BUSY, QUIET]);
    assert_eq!(follower.last(QUIET), 2, "the busy shard still lacks old entries");
    follower.deliver(BUSY, LAST);
    assert_eq!(follower.last(BUSY), 3);
    follower.run(3, &[BUSY, QUIET]);
    assert_eq!(follower.last(QUIET), LAST, "all old entries have arrived");
}

#[test]
fn catching_up_outlasts_a_pause() {
    let mut follower = ReturningFollower::new();
    follower.run(1, &[BUSY, QUIET]);
    follower.0.advance_clock(Duration::from_millis(3 * 150));
    follower.deliver(QUIET, LAST);
    follower.run(20, &[QUIET, BUSY]);
    assert_eq!(follower.last(QUIET), 2);
}

#[test]
fn catching_up_outlasts_the_election_of_another_shard() {
    let mut follower = ReturningFollower::new();
    follower.run(6, &[QUIET]);
    follower.run(20, &[BUSY, QUIET]);
    assert_eq!(follower.last(QUIET), 2);
}

#[test]
fn shard_without_a_leader_does_not_block_the_others_for_ever() {
    let mut follower = ReturningFollower::new();
    follower.run(12, &[QUIET]);
    assert_eq!(follower.last(QUIET), LAST);
}
