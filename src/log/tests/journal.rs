//! The journal of votes, terms and members.

use super::repair::open_with_peers;
use super::*;
use crate::log::salvage::SalvagedLog;
use crate::log::shards::chain::ChainMeans;
use crate::types::Members;

const SHARD: ShardId = ShardId(1);
const BLOCK: usize = 4096;

type Opened = (Log<MemDisk>, Vec<RecoveredShard>);

fn open_with_journal(image: Image, copies: [&[u8]; 2]) -> Opened {
    let (mut log, mut shards) = open_with_peers(image, &BufferPool::new(4)).unwrap();
    log.open_journal(copies, &mut shards).unwrap();
    (log, shards)
}

fn new_journaled() -> Log<MemDisk> {
    let zeros = vec![0; 16 * BLOCK];
    let mut log = open_with_journal(Image::default(), [&zeros; 2]).0;
    flush(&mut log);
    log
}

fn flush(log: &mut Log<MemDisk>) {
    log.submit();
    while !log.is_flushed() || log.disk().journal_write.is_some() {
        poll(log);
    }
}

fn voters(count: u32) -> Members {
    Members::of_voters((1..=count).map(NodeId))
}

fn append_members(log: &mut Log<MemDisk>, term: u64, members: Members) {
    let payload = bytemuck::bytes_of(&members);
    let entry = new_entry(SHARD.0, id(term, log.last(SHARD).index.0 + 1), payload);
    log.append(NewEntry { kind: RecordKind::Members, ..entry }, payload);
}

/// Returns the range of the first segment that these steps write.
fn written_by(log: &mut Log<MemDisk>, steps: impl FnOnce(&mut Log<MemDisk>)) -> core::ops::Range<usize> {
    flush(log);
    let begin = log.writer.head().next.offset as usize;
    steps(log);
    flush(log);
    begin..log.writer.head().next.offset as usize
}

/// Closes the log with a proof, and zeroes a range of its first segment. Returns the image and the journal.
fn close_without(mut log: Log<MemDisk>, lost: core::ops::Range<usize>) -> (Image, Vec<u8>) {
    for _ in 0..3 {
        append(&mut log, 4, 1, b"proof");
        flush(&mut log);
    }
    let journal = log.disk().journal.clone();
    let mut image = close(log);
    image.0.get_mut(&0).unwrap()[lost].fill(0);
    (image, journal)
}

/// Entry 1 is of term 1. A hole has taken entries 2 to 4: term 2, term 3 with five voters, and the beginning of term 5
/// with the vote for node 3. Entries 5 and 6 follow.
fn history_with_a_hole() -> (Image, Vec<u8>) {
    let mut log = new_journaled();
    log.append_vote(SHARD, vote(1, 1));
    log.append_vote(ShardId(4), vote(1, 1));
    append(&mut log, 4, 1, b"kept");
    append(&mut log, 1, 1, b"kept");
    let lost = written_by(&mut log, |log| {
        log.append_vote(SHARD, vote(2, 1));
        append(log, 1, 2, b"lost");
        flush(log);
        log.append_vote(SHARD, vote(3, 1));
        append_members(log, 3, voters(5));
        flush(log);
        log.append_vote(SHARD, vote(5, 3));
        append(log, 1, 5, b"lost");
    });
    append(&mut log, 1, 5, b"kept");
    append(&mut log, 1, 5, b"kept");
    close_without(log, lost)
}

fn assert_knows_history((mut log, _): Opened) {
    assert!(log.shard(SHARD).is_unlinked() && log.is_journaled(SHARD));
    let chain = log.find_chain(SHARD, &[], ChainMeans::Loose).expect("the journal has every term");
    let shard = log.link(SHARD, &chain, &[]);
    assert_eq!(shard.terms, [id(1, 1), id(2, 2), id(3, 3), id(5, 4)]);
    assert_eq!(shard.members.map(|named| (named.index, named.members)), Some((3, voters(5))));
    assert_eq!(*shard.vote.get(), vote(5, options().node.0), "the node votes for no other node in this term");
    assert!(chain.needs_journal);
}

#[test]
fn hole_takes_no_vote_term_or_members() {
    let (image, journal) = history_with_a_hole();
    assert_knows_history(open_with_journal(image.clone(), [&journal; 2]));

    let (log, _) = open_with_journal(image, [&[]; 2]);
    assert!(!log.is_journaled(SHARD) && log.find_chain(SHARD, &[], ChainMeans::Loose).is_none());
}

#[test]
fn copies_complete_each_other_but_a_frame_that_both_lack_voids_the_journal() {
    let (image, journal) = history_with_a_hole();
    let frames = journal.chunks(BLOCK).take_while(|block| block[4..].starts_with(b"PLMJ")).count();
    assert_eq!(frames, 5);
    let without = |frame: usize| {
        let mut copy = journal.clone();
        copy[frame * BLOCK + 50] ^= 1;
        copy
    };
    for first in 0..frames {
        assert_knows_history(open_with_journal(image.clone(), [&without(first), &without((first + 1) % frames)]));
        // The log shows the loss of the last frame, because it has an entry of that term.
        let (log, _) = open_with_journal(image.clone(), [&without(first); 2]);
        assert!(!log.is_journaled(SHARD), "frame {first}");
    }
}

#[test]
fn damaged_last_frame_of_the_only_copy_voids_the_journal() {
    let mut log = new_journaled();
    log.append_vote(ShardId(4), vote(1, 1));
    append(&mut log, 4, 1, b"kept");
    let lost = written_by(&mut log, |log| log.append_vote(SHARD, vote(3, 3)));
    let (image, mut journal) = close_without(log, lost);
    assert!(open_with_journal(image.clone(), [&journal, &[]]).0.is_journaled(SHARD));
    journal[2 * BLOCK + 50] ^= 1;
    assert!(!open_with_journal(image, [&journal, &[]]).0.is_journaled(SHARD));
}

#[test]
fn start_with_a_whole_log_adds_the_facts_that_the_journal_lacks() {
    let mut log = new_journaled();
    log.append_vote(SHARD, vote(1, 1));
    append(&mut log, 1, 1, b"kept");
    flush(&mut log);
    let stale = log.disk().journal.clone();
    append_members(&mut log, 1, voters(5));
    flush(&mut log);
    let (log, _) = open_with_journal(close(log), [&stale; 2]);
    assert_eq!(log.writer.journal().sketch(0).unwrap().members.len(), 1);
}

#[test]
fn journal_outlasts_a_vote_that_a_start_has_not_found_and_that_comes_back() {
    let mut log = new_journaled();
    log.append_vote(SHARD, vote(1, 1));
    let cut_off = written_by(&mut log, |log| log.append_vote(SHARD, vote(2, 3)));
    let journal = log.disk().journal.clone();
    let whole = close(log);
    let mut torn = whole.clone();
    torn.0.get_mut(&0).unwrap()[cut_off.start..].fill(0);

    let (mut log, shards) = open_with_journal(torn, [&journal; 2]);
    assert_eq!(*shards[0].vote.get(), vote(1, 1));
    flush(&mut log);
    let (mut next, mut shards) = open_with_peers(whole, &BufferPool::new(4)).unwrap();
    assert_eq!(next.open_journal([&log.disk().journal; 2], &mut shards).unwrap(), shards.len());
}

#[test]
fn start_overwrites_the_only_whole_copy_last() {
    let (image, journal) = history_with_a_hole();
    let stale = &journal[..4 * BLOCK];
    for (copies, order) in [([&journal, stale], [1, 0]), ([stale, &journal], [0, 1])] {
        let (log, _) = open_with_journal(image.clone(), copies);
        assert_eq!(log.disk().blocking_write.as_ref().unwrap().order, order, "the lagging copy may lack a vote");
    }
    for (copies, order) in [([&journal[..], &[]], [1, 0]), ([&[], &journal[..]], [0, 1])] {
        let (log, _) = open_with_journal(image.clone(), copies);
        assert_eq!(log.disk().journal_write.as_ref().unwrap().order, order);
    }
}

#[test]
fn only_batches_with_new_facts_wait_for_the_journal() {
    type Step = fn(&mut Log<MemDisk>);
    let steps: [(Step, bool); 7] = [
        (|log| log.set_charter(SHARD, crate::types::Charter::default().lost()), true),
        (|log| _ = append(log, 1, 1, b"first of a term"), true),
        (|log| _ = append(log, 1, 1, b"second"), false),
        (|log| append_members(log, 1, voters(3)), true),
        (|log| log.append_replicated(SHARD, &records(1, 1, 4, &[b"same term"])), false),
        (|log| log.append_replicated(SHARD, &records(1, 2, 5, &[b"next term"])), true),
        (|log| log.restart_after(SHARD, id(2, 90), BaseContent { members: None, state: &[] }), true),
    ];
    let mut log = new_journaled();
    append(&mut log, 4, 1, b"first of a term");
    flush(&mut log);
    for (number, (step, waits)) in steps.into_iter().enumerate() {
        log.disk_mut().writes_journal = false;
        let before = log.disk().image.clone();
        step(&mut log);
        submit_and_poll(&mut log);
        append_durably(&mut log, 4, 1, b"a later batch");
        assert_eq!((log.disk().image.0 == before.0, log.is_flushed()), (waits, !waits), "step {number}");
        log.disk_mut().writes_journal = true;
        flush(&mut log);
    }
}

fn append_noop(log: &mut Log<MemDisk>, term: u64) {
    let last = log.last(SHARD);
    let entry = new_entry(SHARD.0, id(term, last.index.0 + 1), &[]);
    log.append(NewEntry { kind: RecordKind::Noop, serial: last.term.0, ..entry }, &[]);
}

/// Returns a log with an entry of term 1, whose journal makes no further write.
fn with_stuck_journal() -> Log<MemDisk> {
    let mut log = new_journaled();
    log.append_vote(SHARD, vote(1, 1));
    append(&mut log, 1, 1, b"kept");
    flush(&mut log);
    log.disk_mut().writes_journal = false;
    log
}

fn elect(log: &mut Log<MemDisk>) {
    log.append_vote(SHARD, vote(2, 3));
    append_noop(log, 2);
}

#[test]
fn vote_and_noop_are_written_beside_the_journal_and_reported_after_it() {
    let mut log = with_stuck_journal();
    let before = log.disk().image.clone();
    elect(&mut log);
    assert_eq!(submit_and_poll(&mut log), []);
    let beside = log.disk().image.clone();
    assert!(beside.0 != before.0 && log.disk().journal_write.as_ref().unwrap().is_parallel);
    append(&mut log, 1, 2, b"a later batch");
    assert_eq!(submit_and_poll(&mut log), []);
    assert!(log.disk().image.0 == beside.0);
    log.disk_mut().writes_journal = true;
    assert_eq!(poll(&mut log).len(), 2);
}

/// After a hole, only the journal would know where the term of that record begins.
#[test]
fn noop_waits_for_the_journal_if_a_record_follows_in_its_batch() {
    let records: [fn(&mut Log<MemDisk>); 3] =
        [|log| _ = append(log, 1, 2, b"second"), |log| append_noop(log, 3), |log| log.append_vote(SHARD, vote(3, 1))];
    for (number, record) in records.into_iter().enumerate() {
        let mut log = with_stuck_journal();
        let before = log.disk().image.clone();
        elect(&mut log);
        record(&mut log);
        submit_and_poll(&mut log);
        assert!(log.disk().image.0 == before.0, "record {number}");
    }
}

#[test]
fn start_completes_a_journal_that_lacks_the_last_batch_before_it_returns() {
    for has_hole in [false, true] {
        let mut log = with_stuck_journal();
        log.disk_mut().writes_journal = true;
        let lost = written_by(&mut log, |log| _ = append(log, 1, 1, b"lost"));
        written_by(&mut log, |log| _ = append(log, 1, 1, b"proof"));
        log.disk_mut().writes_journal = false;
        elect(&mut log);
        submit_and_poll(&mut log);
        let mut image = log.disk().image.clone();
        if has_hole {
            image.0.get_mut(&0).unwrap()[lost].fill(0);
        }
        let (mut next, shards) = open_with_journal(image, [&log.disk().journal; 2]);
        assert!(next.is_journaled(SHARD) && !next.shard(SHARD).charter().is_lost());
        assert_eq!(*shards[0].vote.get(), vote(2, 3));
        assert!(next.disk().journal_write.is_none() && !next.disk().journal.is_empty());
        if has_hole {
            let chain = next.find_chain(SHARD, &[], ChainMeans::Loose).expect("the no-op names its predecessor");
            next.link(SHARD, &chain, &[]);
        }
        assert!(next.writer.journal().sketch(0).unwrap().runs.iter().any(|run| (run.term, run.first) == (2, 4)));
    }
}

#[test]
fn journal_that_lacks_a_vote_before_the_last_batch_is_outdated() {
    let mut log = with_stuck_journal();
    let stale = log.disk().journal.clone();
    log.disk_mut().writes_journal = true;
    written_by(&mut log, elect);
    let batches: [fn(&mut Log<MemDisk>); 2] =
        [|log| _ = append(log, 1, 2, b"later"), |log| log.append_vote(SHARD, vote(3, 1))];
    for batch in batches {
        written_by(&mut log, batch);
        let (mut next, mut shards) = open_with_peers(log.disk().image.clone(), &BufferPool::new(4)).unwrap();
        assert_eq!(next.open_journal([&stale; 2], &mut shards).unwrap(), 0);
    }
}

#[test]
fn copies_of_a_frame_beyond_one_sector_are_written_one_after_the_other() {
    let mut log = with_stuck_journal();
    for term in 2..20 {
        log.append_vote(SHARD, vote(term, 1));
    }
    submit_and_poll(&mut log);
    assert!(!log.disk().journal_write.as_ref().unwrap().is_parallel);
}

#[test]
fn journal_claims_no_entry_before_a_base_to_which_the_log_has_jumped() {
    let mut log = new_journaled();
    log.append_vote(SHARD, vote(1, 1));
    log.append_vote(ShardId(4), vote(1, 1));
    append(&mut log, 1, 1, b"kept");
    let lost = written_by(&mut log, |log| {
        log.restart_after(SHARD, id(1, 5), BaseContent { members: None, state: &[] });
        append(log, 1, 1, b"lost");
    });
    append(&mut log, 1, 1, b"kept");
    let (image, journal) = close_without(log, lost);
    let (log, _) = open_with_journal(image, [&journal; 2]);
    assert!(log.is_journaled(SHARD));
    assert_eq!(log.find_chain(SHARD, &[], ChainMeans::Loose), None, "entries 2 to 5 may name members");
}

#[test]
fn snapshots_keep_the_journal_small_and_whole() {
    let mut log = new_journaled();
    for term in 1..=50 {
        log.append_vote(SHARD, vote(term, 3));
        flush(&mut log);
    }
    let lost = written_by(&mut log, |log| log.append_vote(SHARD, vote(51, 3)));
    log.append_vote(ShardId(4), vote(1, 1));
    let (image, journal) = close_without(log, lost);
    assert_eq!(journal.len(), 16 * BLOCK);
    assert_eq!(open_with_journal(image, [&journal, &[]]).1[0].vote.get().term, Term(51));
}

#[test]
fn journal_of_version_1_is_read() {
    let (image, _) = history_with_a_hole();
    let stored = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/journal-1/journal-0001-a")).unwrap();
    assert_knows_history(open_with_journal(image, [&stored, &[]]));
}

#[test]
fn vote_that_has_never_reached_a_whole_log_is_not_taken_from_the_journal() {
    let mut log = new_journaled();
    log.append_vote(SHARD, vote(1, 1));
    flush(&mut log);
    let image = log.disk().image.clone();
    log.append_vote(SHARD, vote(2, 3));
    flush(&mut log);
    let (reopened, shards) = open_with_journal(image, [&log.disk().journal; 2]);
    assert!(reopened.is_journaled(SHARD) && !reopened.shard(SHARD).is_in_doubt());
    assert_eq!(*shards[0].vote.get(), vote(1, 1));
}

#[cfg(feature = "node")]
#[test]
fn only_a_doubt_without_a_journal_needs_the_count_of_starts() {
    let (image, journal) = history_with_a_hole();
    let (journaled, _) = open_with_journal(image.clone(), [&journal; 2]);
    assert!(journaled.shard(SHARD).is_in_doubt());
    assert_eq!(journaled.doubtful_term(), None);
    assert_eq!(open_with_journal(image, [&[]; 2]).0.doubtful_term(), Some(Term(5)));
}

#[test]
fn journal_with_a_damaged_copy_survives_starts_that_crash_in_a_row() {
    let (image, journal) = history_with_a_hole();
    for seed in 0..100 {
        let mut random = crate::types::random::Random::new(seed);
        let mut copies = [journal.clone(), journal.clone()];
        let first = random.below(3) as usize * BLOCK;
        copies[seed as usize % 2][first..first + BLOCK].fill(0xff);
        for start in 0..5 {
            let (log, shards) = open_with_journal(image.clone(), [&copies[0], &copies[1]]);
            assert!(log.is_journaled(SHARD), "seed {seed}, start {start}");
            let write = log.disk().journal_write.as_ref().or(log.disk().blocking_write.as_ref()).unwrap();
            let [mut torn, second] = write.order;
            if random.chance(200_000) {
                copies[torn].clone_from(&write.bytes);
                torn = second;
            }
            for (sector, new) in copies[torn].chunks_mut(512).zip(write.bytes.chunks(512)) {
                if random.chance(600_000) {
                    sector.copy_from_slice(new);
                }
            }
            assert_knows_history((log, shards));
        }
    }
}

/// The leader of term 3 replaces two entries of term 2 by three entries of term 1. That write loses its beginning.
#[test]
fn salvage_takes_replacements_of_an_earlier_term_if_the_journal_confirms_them() {
    let mut log = new_journaled();
    log.append_vote(ShardId(4), vote(1, 1));
    log.append_vote(SHARD, vote(3, 1));
    for _ in 0..2 {
        append(&mut log, 1, 2, b"replaced");
    }
    let replacements = written_by(&mut log, |log| {
        log.truncate_after(SHARD, Index::ZERO);
        for _ in 0..3 {
            append(log, 1, 1, b"committed");
        }
    });
    let lost = written_by(&mut log, |log| {
        append(log, 1, 3, b"lost");
    });
    let (mut image, journal) = close_without(log, lost);
    image.0.get_mut(&0).unwrap()[replacements][..80].fill(0);

    let salvage = |journal: &[u8]| {
        let disk = MemDisk::with(image.clone(), 512, SEGMENT_BYTES);
        let log =
            SalvagedLog::read(disk, &BufferPool::new(1), &options(), ClosingMark::default(), [journal; 2]).unwrap();
        let shard = log.shards().find(|it| it.shard == SHARD).unwrap();
        (shard.last, shard.uncertain.first().cloned())
    };
    assert_eq!(salvage(&journal), (id(1, 3), None));
    assert_eq!(salvage(&[]), (id(2, 2), Some(1..3)));
}

/// The log jumps to a base of term 3, which its entries of terms 2 and 4 do not follow. A misplaced write brings the
/// entries of term 2 back.
#[test]
fn salvage_ignores_a_branch_of_the_journal_that_contradicts_the_base() {
    let mut log = new_journaled();
    log.append_vote(ShardId(4), vote(1, 1));
    log.append_vote(SHARD, vote(5, 1));
    append(&mut log, 1, 1, b"replaced");
    let replaced = written_by(&mut log, |log| {
        for _ in 0..3 {
            append(log, 1, 2, b"replaced");
        }
    });
    append(&mut log, 1, 4, b"replaced");
    log.restart_after(SHARD, id(3, 1), BaseContent { members: None, state: &[] });
    append(&mut log, 1, 3, b"kept");
    let lost = written_by(&mut log, |log| {
        append(log, 4, 1, b"lost");
    });
    let (mut image, journal) = close_without(log, lost.clone());
    image.0.get_mut(&0).unwrap().copy_within(replaced.start + 80..replaced.end, lost.start + 80);

    let disk = MemDisk::with(image, 512, SEGMENT_BYTES);
    let log = SalvagedLog::read(disk, &BufferPool::new(1), &options(), ClosingMark::default(), [&journal; 2]).unwrap();
    assert_eq!(log.shards().find(|it| it.shard == SHARD).unwrap().last, id(3, 2));
}
