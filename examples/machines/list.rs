//! Replicated log: a list that only grows, and is the same everywhere.

use plimsoll::{Index, StateMachine};

/// Its commands are the items.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct List(pub(crate) Vec<Vec<u8>>);

impl StateMachine for List {
    /// The item's place, from 1.
    type Answer = usize;

    fn apply(&mut self, _: Index, command: &[u8]) -> usize {
        self.0.push(command.to_vec());
        self.0.len()
    }

    /// Each item follows its length.
    fn save(&self) -> Vec<u8> {
        self.0.iter().flat_map(|item| [&(item.len() as u64).to_le_bytes()[..], item].concat()).collect()
    }

    fn restore(mut saved: &[u8]) -> Option<List> {
        let mut items = Vec::new();
        while !saved.is_empty() {
            let (len, rest) = saved.split_first_chunk()?;
            let (item, rest) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*len)).ok()?)?;
            items.push(item.to_vec());
            saved = rest;
        }
        Some(List(items))
    }
}

#[test]
fn list_keeps_random_items_in_order() {
    let (mut list, mut items) = (List::default(), Vec::new());
    let mut random = plimsoll::types::random::Random::new(7);
    for index in (1..=1000).map(Index) {
        let item: Vec<u8> = (0..random.below(12)).map(|_| random.draw() as u8).collect();
        assert_eq!(list.apply(index, &item), items.len() + 1);
        items.push(item);
        let saved = list.save();
        assert_eq!(List::restore(&saved[..saved.len() - 1]), None);
        list = List::restore(&saved).expect("a saved list is valid");
        assert_eq!(list.0, items);
    }
}
