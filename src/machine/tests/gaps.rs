//! Copies of a shard in which a restore has lost entries.

use core::time::Duration;

use super::scripted_node::{ScriptedLog, open_copy};
use crate::machine::{KeyValueStore, KeyWrite, Replicated};
use crate::types::Index;

/// Opens a copy. A letter writes its key, `+` stores a state in two entries, and `!` also drops the entries before it.
fn open(steps: &str, lost: &[u64]) -> Replicated<KeyValueStore> {
    let mut log = ScriptedLog::default();
    for step in steps.bytes() {
        match step {
            b'+' => drop(log.append_state()),
            b'!' => drop(log.replace_by_state()),
            key => log.append_command(&KeyWrite { key: &[key], value: Some(b""), expected: None }.encode()),
        }
    }
    for index in lost {
        log.lose(Index(*index));
    }
    open_copy(log, |_, _| {})
}

#[test]
fn copy_is_whole_or_names_its_gaps() {
    for (steps, lost, keys, gaps) in [
        ("abcde", &[2, 3, 5][..], "ad", &[(2, 3), (5, 5)][..]),
        ("ab+c", &[2], "abc", &[]),
        ("ab!c", &[3], "abc", &[]),
        ("ab!cd", &[5], "abd", &[(5, 5)]),
        ("ab+c", &[4], "abc", &[(4, 4)]),
        ("ab!c", &[4], "c", &[(1, 2), (4, 4)]),
        ("ab!c+d", &[4], "abcd", &[]),
    ] {
        let mut refusing = open(steps, lost);
        for _ in 0..2 {
            let advice = refusing.read().err().map(|error| error.to_string().contains("`Replicated::accept_gaps`"));
            assert_eq!(advice, (!gaps.is_empty()).then_some(true), "{steps} without {lost:?}");
        }
        for mut copy in [refusing, open(steps, lost)] {
            copy.accept_gaps();
            let found: String = copy.read().unwrap().iter().map(|(key, _)| char::from(key[0])).collect();
            let passed: Vec<_> = copy.passed_gaps().iter().map(|gap| (gap.start().0, gap.end().0)).collect();
            assert_eq!((&found[..], &passed[..]), (keys, gaps), "{steps} without {lost:?}");
        }
    }
}

#[test]
fn watcher_stops_at_a_gap_until_it_accepts_it() {
    let mut copy = open("abc", &[2]);
    assert_eq!(copy.apply_next(Duration::MAX).unwrap().unwrap().0, Index(1));
    assert!(copy.apply_next(Duration::MAX).is_err());
    copy.accept_gaps();
    assert_eq!(copy.apply_next(Duration::MAX).unwrap().unwrap().0, Index(3));
}
