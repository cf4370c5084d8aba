//! Registered descriptors and their unread events, for both backends.
//!
//! Each registration occupies a slot and has a generation. The kernel returns both with each event, as a [`Token`].
//! Events of an earlier registration in the same slot have an old generation and are dropped.

use std::collections::{HashMap, VecDeque};
use std::os::fd::RawFd;

use super::{FdOwner, Ready};

/// Generations wrap at 30 bits, because a ring's user data has no more room for them.
const GENERATION_MASK: u32 = (1 << 30) - 1;

const OWNERS: usize = 6;

/// Identifies a registration to the kernel: the slot in the low half, the generation above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Token(pub(super) u64);

impl Token {
    fn new(slot: u32, generation: u32) -> Token {
        Token(u64::from(generation) << 32 | u64::from(slot))
    }
    fn slot(self) -> u32 {
        self.0 as u32
    }
    fn generation(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

#[derive(Debug)]
struct RegistrationSlot {
    generation: u32,
    registration: Option<Registration>,
}

#[derive(Debug)]
struct Registration {
    fd: RawFd,
    owner: FdOwner,
    key: u32,
    unread: Readiness,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Readiness {
    pub(super) readable: bool,
    pub(super) writable: bool,
    pub(super) closed: bool,
}

#[derive(Debug, Default)]
pub(super) struct RegistrationTable {
    slots: Vec<RegistrationSlot>,
    free: Vec<u32>,
    by_fd: HashMap<RawFd, u32>,
    /// Tokens with unread events, per owner. Tokens of removed registrations are skipped when reading.
    queues: [VecDeque<Token>; OWNERS],
    waiting: usize,
}

impl RegistrationTable {
    /// Adds a registration. An earlier one with the same descriptor number must have been removed.
    pub(super) fn insert(&mut self, fd: RawFd, owner: FdOwner, key: u32) -> Token {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(RegistrationSlot { generation: 0, registration: None });
            (self.slots.len() - 1) as u32
        });
        let place = &mut self.slots[slot as usize];
        assert!(place.registration.is_none(), "a free slot must be empty");
        place.generation = (place.generation + 1) & GENERATION_MASK;
        place.registration = Some(Registration { fd, owner, key, unread: Readiness::default() });
        let replaced = self.by_fd.insert(fd, slot);
        assert!(replaced.is_none(), "the descriptor is already registered");
        Token::new(slot, place.generation)
    }

    pub(super) fn token_of(&self, fd: RawFd) -> Option<Token> {
        let slot = *self.by_fd.get(&fd)?;
        Some(Token::new(slot, self.slots[slot as usize].generation))
    }

    pub(super) fn is_registered(&self, fd: RawFd, owner: FdOwner, key: u32) -> bool {
        self.by_fd
            .get(&fd)
            .and_then(|slot| self.slots[*slot as usize].registration.as_ref())
            .is_some_and(|registration| registration.owner == owner && registration.key == key)
    }

    /// Returns the registration of a token, unless it was removed.
    fn registration(&mut self, token: Token) -> Option<&mut Registration> {
        let slot = self.slots.get_mut(token.slot() as usize)?;
        if slot.generation == token.generation() { slot.registration.as_mut() } else { None }
    }

    /// Removes a registration and its unread events.
    pub(super) fn remove(&mut self, token: Token) {
        let Some(&mut Registration { fd, unread, .. }) = self.registration(token) else { return };
        self.slots[token.slot() as usize].registration = None;
        self.by_fd.remove(&fd);
        self.free.push(token.slot());
        self.waiting -= usize::from(unread.readable || unread.writable);
    }

    pub(super) fn fd(&mut self, token: Token) -> Option<RawFd> {
        self.registration(token).map(|registration| registration.fd)
    }

    /// Records an event. Drops it if the registration no longer exists.
    pub(super) fn became_ready(&mut self, token: Token, became: Readiness) {
        if !(became.readable || became.writable) {
            return;
        }
        let Some(Registration { owner, unread, .. }) = self.registration(token) else { return };
        let (owner, was_queued) = (*owner, unread.readable || unread.writable);
        unread.readable |= became.readable;
        unread.writable |= became.writable;
        unread.closed |= became.closed;
        if !was_queued {
            self.queues[owner as usize].push_back(token);
            self.waiting += 1;
        }
    }

    pub(super) fn next(&mut self, owner: FdOwner) -> Option<Ready> {
        while let Some(token) = self.queues[owner as usize].pop_front() {
            let Some(Registration { key, unread, .. }) = self.registration(token) else { continue };
            let (key, Readiness { readable, writable, closed }) = (*key, std::mem::take(unread));
            self.waiting -= 1;
            return Some(Ready { key, readable, writable, closed });
        }
        None
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.waiting > 0
    }
}
