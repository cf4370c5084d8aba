#![allow(clippy::unwrap_used)]

mod dropped;
#[cfg(feature = "node")]
mod gaps;
mod reads;
mod scripted_node;

use std::collections::BTreeMap;

use super::saved::{SavedState, decode, encode};
use super::sessions::Sessions;
use super::{Change, KeyValueStore, KeyWrite, StateMachine};
use crate::types::random::Random;
use crate::types::{ClusterId, FoundingId, Index, ShardId};

const CLUSTER: ClusterId = ClusterId(7);
const SHARD: ShardId = ShardId(3);

/// Draws a field from a few values, so that conditions often hold.
fn field(random: &mut Random) -> Option<Vec<u8>> {
    (!random.chance(250_000)).then(|| vec![b'x'; random.below(3) as usize])
}

#[test]
fn store_equals_a_plain_map_also_after_it_was_saved() {
    let random = &mut Random::new(1);
    let mut store = KeyValueStore::default();
    let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
    let (mut written, mut refused) = (0, 0);
    for index in 1..20_000 {
        let key = vec![random.below(5) as u8; random.below(3) as usize];
        let (value, expected) = (field(random), random.chance(500_000).then(|| field(random)));
        let write = KeyWrite { key: &key, value: value.as_deref(), expected: expected.as_ref().map(Option::as_deref) };
        assert_eq!(KeyWrite::decode(&write.encode()), Some(write));
        let before = model.get(&key).cloned();
        let is_written = expected.is_none() || expected == Some(before.clone());
        match &value {
            _ if !is_written => {}
            Some(value) => drop(model.insert(key.clone(), value.clone())),
            None => drop(model.remove(&key)),
        }
        let after = model.get(&key).cloned();
        let change = store.apply(Index(index), &write.encode());
        assert_eq!(change, Some(Change { key, before, after, is_written }));
        (written, refused) = (written + u32::from(is_written), refused + u32::from(!is_written));
        if random.chance(10_000) {
            store = KeyValueStore::restore(&store.save()).unwrap();
        }
        assert!(store.iter().eq(model.iter().map(|(key, value)| (key.as_slice(), value.as_slice()))));
    }
    assert!(written > 5000 && refused > 2000, "{written} written, {refused} refused");
}

#[test]
fn invalid_command_changes_nothing() {
    let mut store = KeyValueStore::default();
    let write = KeyWrite { key: b"key", value: Some(b"value"), expected: Some(None) }.encode();
    for cut in 0..write.len() {
        assert_eq!(store.apply(Index(1), &write[..cut]), None, "cut at {cut}");
    }
    assert_eq!(store.apply(Index(1), &[&write[..], b"x"].concat()), None);
    assert_eq!(store, KeyValueStore::default());
}

#[test]
fn repeated_command_is_new_once() {
    let mut sessions = Sessions::default();
    let outcomes = [(1, 1), (1, 1), (2, 1), (1, 2), (1, 1), (1, 2), (0, 0), (0, 0)];
    let admitted = outcomes.iter().zip(1..).map(|((session, serial), at)| sessions.admit(*session, *serial, Index(at)));
    assert_eq!(admitted.collect::<Vec<_>>(), [true, false, true, true, false, false, true, true]);
}

/// Session 1 stays in use, so the others are forgotten first.
#[test]
fn number_of_sessions_is_bounded() {
    let mut sessions = Sessions::default();
    for at in 1..100_000 {
        assert!(sessions.admit(at + 1, 1, Index(2 * at)));
        assert!(sessions.admit(1, at, Index(2 * at + 1)));
    }
    assert_eq!(sessions.len(), 16_384);
    assert!(!sessions.admit(1, 99_999, Index(300_000)), "it is still known");
    assert!(sessions.admit(2, 1, Index(300_001)), "it was forgotten");
}

#[test]
fn saved_state_is_read_back_and_damage_is_noticed() {
    let mut sessions = Sessions::default();
    assert!(sessions.admit(9, 4, Index(70)) && sessions.admit(5, 1, Index(71)));
    let state = SavedState { founding: None, applied: Index(72), sessions, machine: b"the machine's own bytes" };
    assert_eq!(decode(CLUSTER, SHARD, &encode(CLUSTER, SHARD, &state)).unwrap(), state);
    let state = SavedState { founding: FoundingId::new(0x1234_5678_9abc_def0), ..state };
    let bytes = encode(CLUSTER, SHARD, &state);
    assert_eq!(bytes, include_bytes!("../../../tests/formats/state-2"));
    assert_eq!(decode(CLUSTER, SHARD, &bytes).unwrap(), state);
    assert!(decode(CLUSTER, ShardId(4), &bytes).unwrap_err().contains("belongs to shard 3"));
    assert!(decode(ClusterId(8), SHARD, &bytes).unwrap_err().contains("not to shard 3 of"));
    for byte in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[byte] ^= 1;
        assert!(decode(CLUSTER, SHARD, &damaged).unwrap_err().contains("damaged"), "byte {byte}");
        assert!(decode(CLUSTER, SHARD, &bytes[..byte]).unwrap_err().contains("damaged"), "cut at {byte}");
    }
}
