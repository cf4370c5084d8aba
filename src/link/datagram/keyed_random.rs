//! [`KeyedRandom`]: random numbers that cannot be predicted without the seed.

use siphasher::sip::SipHasher24;

/// Numbers from a keyed function of a counter: SipHash-2-4 (Aumasson, Bernstein, 2012). Known numbers reveal neither
/// the key nor other numbers. That matters because peers and eavesdroppers see session ids, and the id of a session is
/// enough to end it. A reversible generator would reveal all later ids with one welcome.
#[derive(Debug)]
pub(super) struct KeyedRandom {
    hasher: SipHasher24,
    count: u64,
}

impl KeyedRandom {
    pub(super) fn new(seed: u128) -> KeyedRandom {
        KeyedRandom { hasher: SipHasher24::new_with_key(&seed.to_le_bytes()), count: 0 }
    }

    pub(super) fn next_u64(&mut self) -> u64 {
        self.count += 1;
        self.hasher.hash(&self.count.to_le_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_siphash_reference_vector() {
        // The key and the message are the bytes 0, 1, 2 and so on.
        let mut random = KeyedRandom::new(0x0f0e_0d0c_0b0a_0908_0706_0504_0302_0100);
        random.count = 0x0706_0504_0302_0100 - 1;
        assert_eq!(random.next_u64(), 0x93f5_f579_9a93_2462);
    }

    #[test]
    fn equal_seeds_give_equal_numbers_and_others_do_not() {
        let some = |seed| {
            let mut drawn = KeyedRandom::new(seed);
            [(); 4].map(|()| drawn.next_u64())
        };
        assert_eq!(some(5), some(5));
        let halves = [some(5), some(6), some(5 << 64)];
        for (at, numbers) in halves.iter().enumerate() {
            assert!(halves[..at].iter().all(|other| numbers.iter().all(|number| !other.contains(number))));
        }
    }
}
