//! Random numbers that name a client, a process or a directory.

use std::hash::{BuildHasher as _, RandomState};
use std::time::UNIX_EPOCH;

use ring::rand::{SecureRandom as _, SystemRandom};

/// Returns a random number other than 0. It comes from the kernel, because a forked child inherits every seed, and may
/// get the process id of an earlier child.
pub(crate) fn random_u64() -> u64 {
    let mut bytes = [0; 8];
    let drawn = match SystemRandom::new().fill(&mut bytes) {
        Ok(()) => u64::from_le_bytes(bytes),
        Err(_) => RandomState::new().hash_one((std::process::id(), UNIX_EPOCH.elapsed().ok())),
    };
    drawn.max(1)
}
