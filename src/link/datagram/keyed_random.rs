//! [`KeyedRandom`]: random numbers that cannot be predicted without the seed.

/// Numbers from a keyed function of a counter: SipHash-2-4 (Aumasson, Bernstein, 2012). Known numbers reveal neither
/// the key nor other numbers. That matters because peers and eavesdroppers see session ids, and the id of a session is
/// enough to end it. A reversible generator would reveal all later ids with one welcome.
#[derive(Debug)]
pub(super) struct KeyedRandom {
    key: [u64; 2],
    count: u64,
}

impl KeyedRandom {
    pub(super) fn new(seed: u128) -> KeyedRandom {
        KeyedRandom { key: [seed as u64, (seed >> 64) as u64], count: 0 }
    }

    pub(super) fn next_u64(&mut self) -> u64 {
        self.count += 1;
        siphash(self.key, self.count)
    }
}

/// SipHash-2-4 of an eight-byte message, as a little-endian number.
fn siphash([k0, k1]: [u64; 2], message: u64) -> u64 {
    let mut v = [
        k0 ^ 0x736f_6d65_7073_6575,
        k1 ^ 0x646f_7261_6e64_6f6d,
        k0 ^ 0x6c79_6765_6e65_7261,
        k1 ^ 0x7465_6462_7974_6573,
    ];
    // The last word holds the message's length. No other bytes are left for it.
    for word in [message, 8 << 56] {
        v[3] ^= word;
        round(&mut v);
        round(&mut v);
        v[0] ^= word;
    }
    v[2] ^= 0xff;
    (0..4).for_each(|_| round(&mut v));
    v[0] ^ v[1] ^ v[2] ^ v[3]
}

fn round([v0, v1, v2, v3]: &mut [u64; 4]) {
    *v0 = v0.wrapping_add(*v1);
    *v1 = v1.rotate_left(13) ^ *v0;
    *v0 = v0.rotate_left(32);
    *v2 = v2.wrapping_add(*v3);
    *v3 = v3.rotate_left(16) ^ *v2;
    *v0 = v0.wrapping_add(*v3);
    *v3 = v3.rotate_left(21) ^ *v0;
    *v2 = v2.wrapping_add(*v1);
    *v1 = v1.rotate_left(17) ^ *v2;
    *v2 = v2.rotate_left(32);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_siphash_reference_vectors() {
        // The key and message of the reference vectors: bytes 0, 1, 2 and so on.
        let key = [0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908];
        assert_eq!(siphash(key, 0x0706_0504_0302_0100), 0x93f5_f579_9a93_2462);
        // Other messages must match the standard library.
        #[allow(deprecated)]
        for (key, message) in [([0, 0], 0), ([1, u64::MAX], 77), ([u64::MAX, 3], u64::MAX)] {
            let mut hasher = std::hash::SipHasher::new_with_keys(key[0], key[1]);
            std::hash::Hasher::write(&mut hasher, &u64::to_le_bytes(message));
            assert_eq!(siphash(key, message), std::hash::Hasher::finish(&hasher));
        }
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
