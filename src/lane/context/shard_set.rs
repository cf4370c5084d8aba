//! A set of the lane's shards.

use alloc::vec;
use alloc::vec::Vec;

/// A set of the lane's shards, by position. Iterating costs a step per 64 shards, and one per member.
#[derive(Default)]
pub(crate) struct ShardSet {
    words: Vec<u64>,
    shards: usize,
    members: usize,
}

impl ShardSet {
    pub(crate) fn new(shards: usize) -> ShardSet {
        ShardSet { words: vec![0; shards.div_ceil(64)], shards, members: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.members == 0
    }

    pub(crate) fn contains(&self, shard: usize) -> bool {
        self.words[shard / 64] & 1 << (shard % 64) != 0
    }

    pub(crate) fn insert(&mut self, shard: usize) {
        self.members += usize::from(!self.contains(shard));
        self.words[shard / 64] |= 1 << (shard % 64);
    }

    pub(crate) fn insert_all(&mut self) {
        (0..self.shards).for_each(|shard| self.insert(shard));
    }

    #[inline]
    pub(crate) fn insert_members(&mut self, other: &ShardSet) {
        for (word, added) in self.words.iter_mut().zip(&other.words) {
            let mut new = added & !*word;
            *word |= new;
            while new != 0 {
                self.members += 1;
                new &= new - 1;
            }
        }
    }

    /// Moves all members of `other` to this set.
    #[inline]
    pub(crate) fn take_members(&mut self, other: &mut ShardSet) {
        if !other.is_empty() {
            self.insert_members(other);
            other.clear();
        }
    }

    pub(crate) fn clear(&mut self) {
        self.words.fill(0);
        self.members = 0;
    }

    /// The members as bits, 64 in each word.
    pub(crate) fn words(&self) -> &[u64] {
        &self.words
    }

    pub(crate) fn remove(&mut self, shard: usize) {
        self.members -= usize::from(self.contains(shard));
        self.words[shard / 64] &= !(1 << (shard % 64));
    }

    /// The first member at `from` or after it. The set may change between two calls.
    #[inline]
    pub(crate) fn next(&self, from: usize) -> Option<usize> {
        if self.is_empty() {
            return None;
        }
        let mut word = from / 64;
        let mut members = self.words.get(word)? & (u64::MAX << (from % 64));
        while members == 0 {
            word += 1;
            members = *self.words.get(word)?;
        }
        Some(word * 64 + members.trailing_zeros() as usize)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = usize> + '_ {
        let mut from = 0;
        (0..self.members).map_while(move |_| self.next(from).inspect(|shard| from = shard + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_set_gives_its_members_in_ascending_order() {
        for shards in [1, 64, 65, 200] {
            let mut set = ShardSet::new(shards);
            assert_eq!(set.next(0), None);
            let members: Vec<usize> = (0..shards).filter(|shard| shard % 7 == 0 || shard + 1 == shards).collect();
            members.iter().rev().for_each(|&shard| set.insert(shard));
            assert_eq!(set.iter().collect::<Vec<_>>(), members);
            set.remove(0);
            assert_eq!(set.next(0), members.get(1).copied());
        }
    }
}
