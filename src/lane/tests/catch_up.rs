//! A follower that has fallen behind gets the log in its order, at a pace that depends on the leader's commits.

use super::trio::{TIMEOUT, Trio};
use super::*;
use crate::lane::context::backlogs::WrittenEnd;
use crate::raft::Message;

const MIB: usize = 1 << 20;

/// Writes this much to the first `busy` shards in turn while node 2 is away.
fn with_backlog(shards: u32, busy: u32, record_bytes: usize, lacking_bytes: usize) -> Trio {
    add_backlog(Trio::new(shards), busy, record_bytes, lacking_bytes)
}

fn add_backlog(mut trio: Trio, busy: u32, record_bytes: usize, lacking_bytes: usize) -> Trio {
    trio.isolate(2);
    for number in 0..(lacking_bytes / record_bytes) as u32 {
        trio.submit(number % busy, &vec![number as u8; record_bytes]);
        if number % 3 == 0 {
            trio.turn();
        }
    }
    trio.run_until(10 * TIMEOUT, |trio| trio.lag(1) == 0 && trio.take_replies().is_empty());
    trio.run_for(TIMEOUT);
    trio.lanes[0].evict_durable();
    trio.arrivals.clear();
    trio.read_bytes = 0;
    trio
}

/// Returns the shards of the appends with entries that node 2 has received.
fn appended_shards(trio: &Trio) -> Vec<ShardId> {
    let messages = trio.arrivals.iter().filter(|frame| frame.to == 2).flat_map(|frame| &frame.messages);
    messages.filter(|(_, message)| matches!(message, Message::Append { count: 1.., .. })).map(|it| it.0).collect()
}

fn received_bytes(trio: &Trio) -> usize {
    trio.arrivals.iter().filter(|frame| (frame.from, frame.to) == (0, 2)).map(|frame| frame.len_bytes).sum()
}

/// Submits a record, and lets node 0 finish its writes after this many turns.
fn write_slowly(trio: &mut Trio, turns: usize, payload: &[u8]) {
    trio.submit(0, payload);
    for turn in 0..=turns {
        trio.lanes[0].context.log.disk_mut().eager = turn == turns;
        trio.turn();
    }
}

#[test]
fn one_read_serves_all_shards() {
    let cases = [(8192, false), (8192, true), (600_000, false)];
    for (open, (record_bytes, is_needed)) in
        [Trio::new, Trio::roomy].into_iter().flat_map(|it| cases.map(|case| (it, case)))
    {
        let mut trio = add_backlog(open(8), 8, record_bytes, 12 * MIB);
        trio.cuts.clear();
        if is_needed {
            trio.isolate(1);
        }
        trio.run_until(10 * TIMEOUT, |trio| trio.lag(2) == 0);
        let (read, sent) = (trio.read_bytes, received_bytes(&trio));
        assert!((11 * MIB..13 * MIB).contains(&sent), "{sent} bytes sent in records of {record_bytes}");
        assert!((sent..sent * 13 / 10).contains(&read), "{read} bytes read for {sent} in records of {record_bytes}");
        assert!(trio.arrivals.iter().all(|frame| frame.len_bytes <= MIB + record_bytes + 4096));
    }
}

#[test]
fn slow_disk_has_several_reads_in_flight_which_may_end_in_any_order() {
    for is_reversed in [false, true] {
        let mut trio = add_backlog(Trio::roomy(4), 4, 20_000, 24 * MIB);
        trio.cuts.clear();
        let mut turns = 0;
        trio.run_until(10 * TIMEOUT, |trio| {
            turns += 1;
            let disk = trio.lanes[0].context.log.disk_mut();
            disk.reads_at_once = turns % 8 == 0;
            if is_reversed && disk.reads_at_once {
                disk.reads.make_contiguous().reverse();
            }
            trio.lag(2) == 0
        });
        assert_eq!(trio.most_reads, 2);
    }
}

#[test]
fn follower_catches_up_although_its_backlog_exceeds_a_segment() {
    let mut trio = Trio::with_segments(1, 128 << 10, |_, _| log::ClosingMark::default()).led_by_first();
    trio.isolate(2);
    for _ in 0..24 {
        trio.submit(0, &[7; 8192]);
        trio.run_for(TIMEOUT / 10);
    }
    assert_eq!(trio.lag(2), 24);
    trio.cuts.clear();
    trio.run_until(10 * TIMEOUT, |trio| trio.lag(2) == 0);
}

#[test]
fn entry_above_half_a_segment_reaches_near_and_lagging_followers() {
    let mut trio = Trio::with_segments(1, 128 << 10, |_, _| log::ClosingMark::default()).led_by_first();
    trio.isolate(2);
    for _ in 0..3 {
        trio.submit(0, &vec![7; 70 << 10]);
        trio.run_for(TIMEOUT / 2);
    }
    assert_eq!([trio.lag(1), trio.lag(2)], [0, 3]);
    trio.lanes[0].evict_durable();
    trio.cuts.clear();
    trio.run_until(10 * TIMEOUT, |trio| trio.lag(2) == 0);
}

/// Sweeps end at damage, so each shard needs a read of its own. With memory for one read, they evicted each other.
#[test]
fn shards_catch_up_past_damage_in_another_shard() {
    let mut trio = Trio::new(3);
    for (shard, payload) in [(0, &b"first"[..]), (1, b"second"), (2, b"damaged")] {
        trio.submit(shard, payload);
        trio.run_for(TIMEOUT / 10);
    }
    trio.isolate(2);
    trio.submit(0, b"missed");
    trio.submit(1, b"missed");
    trio.run_for(TIMEOUT);
    trio.lanes[0].context.log.disk_mut().image.flip_last(b"damaged");
    trio.lanes[0].evict_durable();
    trio.cuts.clear();
    trio.run_until(10 * TIMEOUT, |trio| trio.lag(2) == 0);
}

#[test]
fn young_records_of_quiet_shards_come_after_older_records() {
    let mut trio = with_backlog(4, 2, 50_000, 8 * MIB);
    trio.submit(2, b"written during the absence");
    trio.run_for(TIMEOUT);
    trio.cuts.clear();
    trio.run_until(10 * TIMEOUT, |trio| received_bytes(trio) > MIB);
    trio.submit(3, b"written during the catch-up");
    trio.run_until(10 * TIMEOUT, |trio| trio.lag(2) == 0);
    let shards = appended_shards(&trio);
    // The order within the last round is open. Each of the two busy shards may need one more append after it.
    assert!(shards.len() > 20 && shards[..shards.len() - 4].iter().all(|shard| shard.0 < 2), "{shards:?}");
}

#[test]
fn slow_writes_slow_a_catch_up_unless_the_majority_needs_the_follower() {
    let mut times = Vec::new();
    for (turns, is_needed) in [(1, false), (12, false), (12, true)] {
        let mut trio = with_backlog(2, 2, 100_000, 32 * MIB);
        trio.step = Duration::from_micros(250);
        for _ in 0..200 {
            write_slowly(&mut trio, 1, b"usual");
        }
        trio.cuts.clear();
        if is_needed {
            trio.isolate(1);
        }
        trio.run_until(10 * TIMEOUT, |trio| received_bytes(trio) > 2 * MIB);
        times.push(trio.run_until(20 * TIMEOUT, |trio| {
            write_slowly(trio, turns, b"measured");
            received_bytes(trio) > 31 * MIB
        }));
    }
    let [fast, slow, needed] = times[..] else { unreachable!() };
    assert!(slow > 2 * fast && slow > 3 * needed, "{times:?}");
}

#[test]
fn leader_reports_the_rate_and_the_end_of_a_catch_up() {
    let mut trio = with_backlog(2, 2, 100_000, 32 * MIB);
    let report = |trio: &Trio| trio.lanes[0].shards[0].health_report(&trio.lanes[0].context);
    assert!(report(&trio).catching_up.is_empty());
    trio.step = Duration::from_millis(5);
    trio.cuts.clear();
    trio.run_until(10 * TIMEOUT, |trio| received_bytes(trio) > 20 * MIB);
    let halfway = report(&trio);
    let left = trio.run_until(10 * TIMEOUT, |trio| report(trio).catching_up.is_empty());
    let [progress, ..] = halfway.catch_ups;
    assert_eq!(halfway.catching_up.len(), 1);
    let left_ms = left.as_millis() as u32;
    assert!((left_ms / 2..2 * left_ms).contains(&progress.left_ms), "{progress:?} for {left:?}");
    let left_kib = u64::from(progress.kib_per_s) * u64::from(progress.left_ms) / 1000;
    assert!((6 << 10..13 << 10).contains(&left_kib), "{progress:?}");
    assert!(received_bytes(&trio) > 29 * MIB);
}

#[test]
fn padding_of_small_commits_does_not_count_as_the_rest_of_a_catch_up() {
    let mut trio = with_backlog(2, 2, 100_000, 16 * MIB);
    trio.cuts.clear();
    trio.run_until(10 * TIMEOUT, |trio| received_bytes(trio) > 2 * MIB);
    // The follower's disk stands still, so that only the log's growth changes the rest.
    trio.lanes[2].context.log.disk_mut().eager = false;
    let rest_after = |trio: &mut Trio, commits| {
        (0..commits).for_each(|_| write_slowly(trio, 0, b"small"));
        let context = &mut trio.lanes[0].context;
        let writer = context.log.writer();
        let end = WrittenEnd { offset: writer.end_offset(), record_bytes: writer.record_bytes() };
        (end.offset, context.catch_ups.peers[1].left_bytes(0, end))
    };
    let (end, rest) = rest_after(&mut trio, 1);
    let (later_end, later_rest) = rest_after(&mut trio, 50);
    assert!((1..(later_end - end) / 4).contains(&(later_rest - rest)), "{rest}, {later_rest}; {end}, {later_end}");
}

#[test]
fn follower_catches_up_under_a_load_above_the_lowest_pace() {
    let mut trio = with_backlog(2, 2, 100_000, 8 * MIB);
    trio.step = Duration::from_micros(500);
    trio.cuts.clear();
    trio.run_until(TIMEOUT, |trio| !trio.lanes[0].context.catch_ups.lagging.is_empty());
    // 80 MB/s, and every write is slow.
    trio.run_until(10 * TIMEOUT, |trio| {
        write_slowly(trio, 8, &vec![1; 400_000]);
        trio.lanes[0].context.catch_ups.lagging.is_empty()
    });
    assert!(trio.lag(2) <= 2, "{} entries", trio.lag(2));
}

#[test]
fn bytes_in_flight_are_bounded_for_the_whole_lane() {
    let mut trio = with_backlog(8, 8, 20_000, 12 * MIB);
    trio.cuts.clear();
    trio.run_until(10 * TIMEOUT, |trio| received_bytes(trio) > 4 * MIB);
    trio.lanes[2].context.log.disk_mut().eager = false;
    trio.arrivals.clear();
    trio.run_for(TIMEOUT * 3 / 4);
    assert!(received_bytes(&trio) <= 3 * MIB, "{} bytes", received_bytes(&trio));
    trio.lanes[2].context.log.disk_mut().eager = true;
    trio.run_until(10 * TIMEOUT, |trio| trio.lag(2) == 0);
}

#[test]
fn shard_whose_appends_are_dropped_blocks_no_other_shard() {
    let mut trio = with_backlog(2, 2, 50_000, 8 * MIB);
    trio.cuts.clear();
    trio.drops_entries_of = Some(ShardId(0));
    trio.run_until(10 * TIMEOUT, |trio| trio.statuses(2).last().unwrap().last == trio.statuses(0).last().unwrap().last);
    trio.drops_entries_of = None;
    trio.run_until(10 * TIMEOUT, |trio| trio.lag(2) == 0);
}
