mod room;

use super::retention::{RetentionEvent, ShardRetention};
use super::states::BegunStates;
use crate::types::{Index, KeepRule};

#[test]
fn each_rule_lets_its_entries_go() {
    use RetentionEvent::{Applied, Released, Rule, Saved};
    let applied = Applied(Index(20));
    // The last state part, the events, and the last droppable entry with `saved` and with `oldest`. Entry 15 has data.
    let table: [(u64, &[RetentionEvent], [u64; 2]); 12] = [
        (0, &[], [0, 0]),
        (0, &[applied], [0, 20]),
        (0, &[applied, Released(Index(5))], [5, 20]),
        (0, &[applied, Released(Index(15))], [20, 20]),
        (0, &[Saved(Index(9)), applied], [9, 20]),
        (0, &[Saved(Index(9)), applied, Saved(Index(4))], [4, 20]),
        (0, &[Rule(KeepRule::Released), Saved(Index(9)), applied, Released(Index(5))], [5, 5]),
        (0, &[Saved(Index(9)), applied, Rule(KeepRule::Released)], [0, 0]),
        (0, &[Saved(Index(9)), applied, Rule(KeepRule::Checkpointed)], [9, 9]),
        (8, &[Rule(KeepRule::Oldest), Saved(Index(9)), applied], [0, 0]),
        (8, &[applied, Released(Index(5))], [5, 5]),
        (8, &[applied, Released(Index(8))], [8, 20]),
    ];
    for (last_state, events, expected) in table {
        let droppable = [KeepRule::Checkpointed, KeepRule::Oldest].map(|rule| {
            let mut retention = ShardRetention::default();
            retention.last_data = Index(15);
            retention.last_state = Index(last_state);
            for event in [Rule(rule)].iter().chain(events) {
                retention.update(*event, Index::ZERO);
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
fn missing_length_follows_the_most_advanced_state() {
    let mut begun = BegunStates::default();
    begun.note_marker();
    begun.note_part(300, 900);
    begun.note_marker();
    begun.note_part(100, 900);
    assert_eq!(begun.missing_bytes, 600);
    begun.note_part(600, 600);
    begun.note_part(100, 800);
    assert_eq!(begun.missing_bytes, 0, "this part follows a complete state");
    begun.forget();
    begun.note_marker();
    begun.note_part(100, 900);
    assert_eq!(begun.missing_bytes, 800);
}
