//! [`TurnQueue`]: clients that wait for something, in the order of their turns.
//!
//! Principals take turns, and so do the connections of each. More connections thus bring a principal no larger share of
//! the lane, its log or its memory (fair queueing: Nagle, RFC 970).

use std::collections::VecDeque;

use super::secured::Principal;

/// The principals of the connected clients. Each has an account, whose number is reused after its last connection.
#[derive(Debug, Default)]
pub(super) struct Accounts(Vec<(Principal, usize)>);

impl Accounts {
    /// Counts a connection of this principal. Returns its account.
    pub(super) fn join(&mut self, principal: &Principal) -> usize {
        let is_own = |(owner, connections): &(Principal, usize)| *connections > 0 && owner == principal;
        let Some(account) = self.0.iter().position(is_own) else {
            let opened = (principal.clone(), 1);
            let Some(free) = self.0.iter().position(|(_, connections)| *connections == 0) else {
                self.0.push(opened);
                return self.0.len() - 1;
            };
            self.0[free] = opened;
            return free;
        };
        self.0[account].1 += 1;
        account
    }

    /// Forgets a connection.
    pub(super) fn leave(&mut self, account: usize) {
        self.0[account].1 -= 1;
    }
}

/// Waiting clients. Each belongs to an account, and is listed once at most.
#[derive(Debug, Default)]
pub(super) struct TurnQueue {
    /// The waiting clients of each account.
    waiting: Vec<VecDeque<usize>>,
    /// Accounts with waiting clients, in the order of their turns.
    order: VecDeque<usize>,
    /// Clients that must be served first in the next poll, with their accounts.
    postponed: VecDeque<(usize, usize)>,
}

impl TurnQueue {
    /// Adds a client behind the others of its principal.
    pub(super) fn push(&mut self, account: usize, slot: usize) {
        let waiting = self.waiting_of(account);
        waiting.push_back(slot);
        if waiting.len() == 1 {
            self.order.push_back(account);
        }
    }

    /// Adds a client before the others of its principal, and this principal before all others.
    pub(super) fn push_front(&mut self, account: usize, slot: usize) {
        if self.order.front() != Some(&account) {
            self.order.retain(|&listed| listed != account);
            self.order.push_front(account);
        }
        self.waiting_of(account).push_front(slot);
    }

    fn waiting_of(&mut self, account: usize) -> &mut VecDeque<usize> {
        if self.waiting.len() <= account {
            self.waiting.resize_with(account + 1, VecDeque::new);
        }
        &mut self.waiting[account]
    }

    /// Removes the next client.
    pub(super) fn pop(&mut self) -> Option<usize> {
        let account = self.order.pop_front()?;
        let waiting = &mut self.waiting[account];
        let slot = waiting.pop_front();
        if !waiting.is_empty() {
            self.order.push_back(account);
        }
        slot
    }

    /// Removes a client that has disconnected.
    pub(super) fn remove(&mut self, account: usize, slot: usize) {
        self.postponed.retain(|&(_, postponed)| postponed != slot);
        let waiting = self.waiting_of(account);
        waiting.retain(|&waiting| waiting != slot);
        if waiting.is_empty() {
            self.order.retain(|&listed| listed != account);
        }
    }

    /// Keeps a client until [`TurnQueue::resume_postponed`].
    pub(super) fn postpone(&mut self, account: usize, slot: usize) {
        self.postponed.push_back((account, slot));
    }

    /// Puts postponed clients before all others.
    pub(super) fn resume_postponed(&mut self) {
        while let Some((account, slot)) = self.postponed.pop_back() {
            self.push_front(account, slot);
        }
    }

    /// Whether no client has a turn. Ignores postponed ones.
    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::Arc;

    use super::*;

    fn named(name: &str) -> Principal {
        Principal::Certificate(Arc::from(name))
    }

    fn pop_all(queue: &mut TurnQueue) -> Vec<usize> {
        std::iter::from_fn(|| queue.pop()).collect()
    }

    #[test]
    fn principal_keeps_its_account_until_its_last_connection() {
        let mut accounts = Accounts::default();
        let plain = Principal::Host(IpAddr::from([127, 0, 0, 1]));
        let joined = [named("one"), named("two"), named("one"), plain].map(|principal| accounts.join(&principal));
        assert_eq!(joined, [0, 1, 0, 2]);
        accounts.leave(0);
        assert_eq!(accounts.join(&named("three")), 3, "the account is in use");
        accounts.leave(0);
        assert_eq!(accounts.join(&named("four")), 0, "the account is reused");
        assert_eq!(accounts.join(&named("one")), 4);
    }

    #[test]
    fn accounts_take_turns_however_many_clients_they_have() {
        let mut queue = TurnQueue::default();
        (0..5).for_each(|slot| queue.push(0, slot));
        queue.push(1, 5);
        queue.push(2, 6);
        assert_eq!(pop_all(&mut queue), [0, 5, 6, 1, 2, 3, 4]);
        assert!(queue.is_empty());
    }

    #[test]
    fn postponed_clients_come_first_and_those_that_left_never() {
        let mut queue = TurnQueue::default();
        (1..4).for_each(|slot| queue.push(0, slot));
        queue.push(1, 9);
        assert_eq!((queue.pop(), queue.pop()), (Some(1), Some(9)));
        queue.postpone(1, 9);
        queue.postpone(0, 1);
        queue.resume_postponed();
        queue.remove(0, 2);
        assert_eq!(pop_all(&mut queue), [9, 1, 3]);
        queue.postpone(1, 9);
        queue.remove(1, 9);
        queue.resume_postponed();
        assert!(queue.is_empty());
    }
}
