//! The requests for a checkpoint that wait for the engine beside this node.

use alloc::collections::VecDeque;

use super::clients::{ClientRef, Clients};
use crate::types::Stamp;
use crate::wire::client::{BusyReason, Outcome, SaveAdvice, SaveAnswer};

/// The most requests that wait.
const WAITING_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct SaveRequests {
    waiting: VecDeque<WaitingSave>,
    last_number: u32,
}

#[derive(Debug)]
struct WaitingSave {
    client: ClientRef,
    request: u64,
    number: u32,
    through: Stamp,
}

impl SaveRequests {
    /// Adds the request for a checkpoint with the records up to `through`.
    pub(crate) fn add(&mut self, clients: &mut Clients, client: ClientRef, request: u64, through: Stamp) {
        let Some(number) = self.last_number.checked_add(1).filter(|_| self.waiting.len() < WAITING_MAX) else {
            return clients.answer(client, request, Outcome::Busy(BusyReason::Reads));
        };
        self.last_number = number;
        self.waiting.push_back(WaitingSave { client, request, number, through });
        clients.add_request(client);
    }

    pub(crate) fn remove_client(&mut self, client: ClientRef) {
        self.waiting.retain(|waiting| waiting.client != client);
    }

    /// Answers the requests up to this number.
    pub(crate) fn answer(&mut self, clients: &mut Clients, through: u32, answer: SaveAnswer) {
        while let Some(waiting) = self.waiting.pop_front_if(|waiting| waiting.number <= through) {
            clients.reply_with_body(waiting.client, waiting.request, &answer.encode());
            clients.remove_request(waiting.client);
        }
    }

    /// Returns the advice for the engine. One checkpoint serves all requests that have arrived before it began.
    pub(crate) fn advice(&self, is_lost: bool) -> SaveAdvice {
        let (number, through) = self.waiting.back().map(|last| (last.number, last.through)).unwrap_or_default();
        SaveAdvice::new(is_lost, number, through)
    }
}
