//! Lock that expires by itself, in case its owner is lost.
//!
//! Processes have no common clock, but a common log: the lock expires after a number of entries. Each attempt to take
//! it is an entry, so a lost owner delays the others by that many attempts at most.

use plimsoll::{Index, StateMachine};

/// State of the lock, and the answer to each request. The one who asks has the lock if `owner` says so.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lock {
    /// Last owner.
    pub(crate) owner: u64,
    /// Entry that gave the lock to its owner. Later owners have greater ones, so a storage can reject late writes of an
    /// earlier owner (fencing token).
    pub(crate) token: u64,
    /// Entry with which the lock expires.
    pub(crate) until: u64,
}

/// Request for the lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockRequest {
    /// The one who asks.
    pub(crate) owner: u64,
    /// Number of entries until the lock expires. 0 returns the lock.
    pub(crate) entries: u64,
}

impl LockRequest {
    pub(crate) fn encode(self) -> Vec<u8> {
        [self.owner.to_le_bytes(), self.entries.to_le_bytes()].concat()
    }

    fn decode(command: &[u8]) -> Option<LockRequest> {
        let [owner, entries] = numbers(command)?;
        Some(LockRequest { owner, entries })
    }
}

impl StateMachine for Lock {
    type Answer = Lock;

    fn apply(&mut self, Index(index): Index, command: &[u8]) -> Lock {
        let Some(LockRequest { owner, entries }) = LockRequest::decode(command) else { return *self };
        let is_free = index >= self.until;
        if is_free || owner == self.owner {
            let token = if is_free { index } else { self.token };
            *self = Lock { owner, token, until: index.saturating_add(entries) };
        }
        *self
    }

    fn save(&self) -> Vec<u8> {
        [self.owner, self.token, self.until].iter().flat_map(|number| number.to_le_bytes()).collect()
    }

    fn restore(saved: &[u8]) -> Option<Lock> {
        numbers(saved).map(|[owner, token, until]| Lock { owner, token, until })
    }
}

/// Decodes exactly `N` numbers.
fn numbers<const N: usize>(bytes: &[u8]) -> Option<[u64; N]> {
    let (numbers, rest) = bytes.as_chunks::<8>();
    let numbers: [[u8; 8]; N] = numbers.try_into().ok()?;
    rest.is_empty().then(|| numbers.map(u64::from_le_bytes))
}

/// Compares the lock with a list of grants: nobody gets it while another one has it.
#[test]
fn lock_has_one_owner_at_a_time() {
    let (mut lock, mut grants) = (Lock::default(), Vec::new());
    let mut state = 7_u64;
    for index in 1..5000 {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        let (owner, entries) = (1 + (state >> 40) % 4, (state >> 50) % 12);
        let holder = grants.last().filter(|(_, until)| index < *until).map(|(owner, _)| *owner);
        let answer = lock.apply(Index(index), &LockRequest { owner, entries }.encode());
        if holder.is_none_or(|holder| holder == owner) {
            grants.push((owner, index + entries));
            assert_eq!((answer.owner, answer.until), (owner, index + entries));
            assert_eq!(answer.token == index, holder.is_none(), "only a new owner gets a new token");
        } else {
            assert_eq!(Some(answer.owner), holder);
        }
        assert_eq!(Lock::restore(&lock.save()), Some(lock));
    }
    assert!(grants.windows(2).filter(|pair| pair[0].0 != pair[1].0).count() > 100, "the owner changes");
}
