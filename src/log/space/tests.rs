use super::retention::{Reclaim, RetentionEvent, ShardRetention};
use super::room::{FreeRoom, LogFill, RecordClass};
use super::states::BegunStates;
use crate::log::NoRoom;
use crate::types::Index;

/// A log with a followers' part of 800 bytes, which keeps 1,000 bytes for states.
fn fill(left_bytes: u64, is_rewriting: bool) -> LogFill {
    LogFill {
        free: FreeRoom { left_bytes, followers_bytes: 800 },
        existing: None,
        states_bytes: 1000,
        head_garbage_bytes: 0,
        is_rewriting,
    }
}

#[test]
fn each_class_has_room_down_to_its_limit() {
    let part = RecordClass::StatePart { remaining_bytes: 90 };
    // The least room for a record of 10 bytes: without a rewrite, and during a rewrite.
    let table = [
        (RecordClass::Record, 1810, 1810),
        (RecordClass::Catalog, 610, 610),
        (RecordClass::Shrink, 410, 1410),
        (part, 370, 1310),
        (RecordClass::Snapshot, 0, 0),
    ];
    for (class, least, least_in_rewrite) in table {
        for left_bytes in 0..2000 {
            for (is_rewriting, least, no_room) in [(false, least, NoRoom::Full), (true, least_in_rewrite, NoRoom::Busy)]
            {
                let expected = if left_bytes >= least { Ok(()) } else { Err(no_room) };
                let short = fill(left_bytes, is_rewriting);
                assert_eq!(short.admit(class, 10, || 20), expected, "{class:?} in {short:?}");
                let without_space = LogFill { existing: Some(short.free), ..fill(1 << 30, is_rewriting) };
                assert_eq!(without_space.admit(class, 10, || 20), expected, "{class:?} in {without_space:?}");
            }
        }
    }
}

#[test]
fn garbage_of_the_head_counts_only_as_room_for_states() {
    for (head_garbage_bytes, least) in [(400, 1410), (5000, 810)] {
        let admit = |left| LogFill { head_garbage_bytes, ..fill(left, false) }.admit(RecordClass::Record, 10, || 0);
        assert_eq!((admit(least - 1), admit(least)), (Err(NoRoom::Full), Ok(())));
    }
}

#[test]
fn each_rule_lets_its_entries_go() {
    use RetentionEvent::{Applied, Released, Reserved, Saved};
    let applied = Applied(Index(20));
    // The last state part, the events, and the last droppable entry with `saved` and with `oldest`. Entry 15 has data.
    let table: [(u64, &[RetentionEvent], [u64; 2]); 9] = [
        (0, &[], [0, 0]),
        (0, &[applied], [0, 20]),
        (0, &[applied, Released(Index(5))], [5, 20]),
        (0, &[applied, Released(Index(15))], [20, 20]),
        (0, &[Saved(Index(9)), applied], [9, 20]),
        (0, &[Saved(Index(9)), applied, Saved(Index(4))], [4, 20]),
        (0, &[Reserved, Saved(Index(9)), applied, Released(Index(5))], [5, 5]),
        (8, &[applied, Released(Index(5))], [5, 5]),
        (8, &[applied, Released(Index(8))], [8, 20]),
    ];
    for (last_state, events, expected) in table {
        let droppable = [Reclaim::Saved, Reclaim::Oldest].map(|reclaim| {
            let mut retention = ShardRetention::default();
            retention.last_data = Index(15);
            retention.last_state = Index(last_state);
            for event in events {
                retention.update(*event, reclaim, Index::ZERO);
            }
            retention.droppable().0
        });
        assert_eq!(droppable, expected, "{events:?}, state part {last_state}");
    }
}

#[test]
fn begun_state_takes_its_room_from_the_kept_room() {
    let mut retention = ShardRetention::default();
    for begun_bytes in [0, 300, 1000] {
        retention.begun.written_bytes = begun_bytes;
        let needed_bytes = 1000 + begun_bytes;
        assert_eq!(needed_bytes + retention.state_room_bytes(needed_bytes, 4000), 2500);
    }
    assert_eq!(ShardRetention::default().state_room_bytes(2001, 4000), 0, "this state never fits");
}

#[test]
fn rivals_leave_room_for_the_most_advanced_state_and_one_more() {
    let mut begun = BegunStates::default();
    begun.note_marker();
    assert_eq!(begun.kept_from_rival(900), 0);
    begun.note_part(300, 900);
    begun.note_marker();
    begun.note_part(100, 900);
    assert_eq!([600, 800].map(|remaining| begun.kept_from_rival(remaining)), [0, 1500]);
    begun.note_part(600, 600);
    begun.forget();
    assert_eq!(begun.kept_from_rival(800), 900, "its parts follow the complete state");
    begun.note_marker();
    assert_eq!(begun.kept_from_rival(900), 0);
}
