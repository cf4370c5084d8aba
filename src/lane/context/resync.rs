//! An operator's replacement of the tables of the engine beside this node.
//!
//! The engine halts first, and the node fetches no other checkpoint meanwhile. A checkpoint that a peer saves later
//! is therefore newer than everything here, so neither the tables nor the node's checkpoints go back.

use core::sync::atomic::Ordering;
use core::time::Duration;

use super::clients::{ClientRef, Clients};
use crate::types::Time;
use crate::watermark::hints::{EngineHints, OrderedFetch};
use crate::wire::client::{ResyncOrder, ResyncProblem, ResyncReceipt, ResyncResult, ResyncStep};

#[derive(Debug, Default)]
pub(crate) struct ResyncDesk {
    /// The client that has halted the engine.
    operator: Option<ClientRef>,
    halt_ends: Time,
    /// The client that has chosen this node as a source.
    chooser: Option<ClientRef>,
    /// The operator's request without an answer.
    waiting: Option<(u64, ResyncWait)>,
    /// The number of the last step.
    number: u32,
    order: ResyncOrder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResyncWait {
    Halt,
    Fetch,
    Load,
}

pub(crate) fn answer_resync(clients: &mut Clients, client: ClientRef, request: u64, result: ResyncResult) {
    clients.reply_with_body(client, request, bytemuck::bytes_of(&ResyncReceipt::new(0, result)));
}

impl ResyncDesk {
    pub(crate) fn order(&self) -> ResyncOrder {
        self.order
    }

    /// Begins a step for an engine that takes requests.
    pub(crate) fn begin(
        &mut self,
        clients: &mut Clients,
        hints: &EngineHints,
        client: ClientRef,
        request: u64,
        step: ResyncStep,
        now: Time,
    ) {
        let number = self.number.checked_add(1).unwrap_or(1);
        let (wait, source) = match step {
            // A halted source would save no checkpoint.
            ResyncStep::Halt(seconds) if self.operator.is_none() && self.chooser.is_none() => {
                self.halt_ends = now.plus(Duration::from_secs(seconds.into()));
                self.operator = Some(client);
                self.order = ResyncOrder { number, loads: 0 };
                (ResyncWait::Halt, None)
            }
            ResyncStep::LoadFrom(peer) if self.operator == Some(client) && self.waiting.is_none() => {
                (ResyncWait::Fetch, Some(peer))
            }
            ResyncStep::Offer if self.operator.is_none() && self.chooser.is_none() => {
                self.chooser = Some(client);
                hints.is_source.store(true, Ordering::Relaxed);
                return answer_resync(clients, client, request, Ok(()));
            }
            ResyncStep::Cancel => {
                self.cancel(clients, hints, client);
                return answer_resync(clients, client, request, Ok(()));
            }
            _ => return answer_resync(clients, client, request, Err(ResyncProblem::OutOfTurn)),
        };
        self.number = number;
        self.waiting = Some((request, wait));
        hints.order_fetch(Some(OrderedFetch { number, source }));
        clients.add_request(client);
    }

    /// Takes the results of the engine and of the keeper of checkpoints.
    pub(crate) fn review(&mut self, clients: &mut Clients, hints: &EngineHints, of_engine: ResyncReceipt, now: Time) {
        if let Some(operator) = self.operator.filter(|_| now >= self.halt_ends) {
            self.cancel(clients, hints, operator);
        }
        let Some((request, wait)) = self.waiting else { return };
        let receipt = if wait == ResyncWait::Fetch { bytemuck::cast(hints.fetch_receipt()) } else { of_engine };
        match (wait, receipt.result_of(self.number)) {
            (_, None) => {}
            (ResyncWait::Fetch, Some(Ok(()))) => {
                self.order = ResyncOrder { number: self.number, loads: 1 };
                self.waiting = Some((request, ResyncWait::Load));
            }
            (ResyncWait::Load, Some(Ok(()))) => self.end(clients, hints, Ok(())),
            (_, Some(result)) => self.answer(clients, result),
        }
    }

    /// Undoes the steps of a client.
    pub(crate) fn cancel(&mut self, clients: &mut Clients, hints: &EngineHints, client: ClientRef) {
        if self.chooser.take_if(|chooser| *chooser == client).is_some() {
            hints.is_source.store(false, Ordering::Relaxed);
        }
        if self.operator == Some(client) {
            self.end(clients, hints, Err(ResyncProblem::OutOfTurn));
        }
    }

    /// Withdraws all orders. A waiting request gets this result.
    pub(crate) fn end(&mut self, clients: &mut Clients, hints: &EngineHints, result: ResyncResult) {
        self.answer(clients, result);
        self.operator = None;
        self.order = ResyncOrder::default();
        hints.order_fetch(None);
    }

    fn answer(&mut self, clients: &mut Clients, result: ResyncResult) {
        if let (Some(client), Some((request, _))) = (self.operator, self.waiting.take()) {
            answer_resync(clients, client, request, result);
            clients.remove_request(client);
        }
    }
}
