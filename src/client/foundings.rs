//! Keeps a client from mixing two clusters that have the same name.

use std::time::{Duration, Instant};

use super::inherited::check_process;
use super::{Client, ClientError, after};
use crate::types::{FoundingId, NodeId};
use crate::wire::founding::Origin;

/// The longest pause between two looks for a node's answer about its founding.
const FOUNDING_PAUSE: Duration = Duration::from_millis(5);

impl Client {
    /// Returns the founding that a node has stated last, even if the client has refused the node for it. `None` if the
    /// node has not answered, or has not seen its cluster's first election yet.
    pub fn founding(&self, node: NodeId) -> Option<FoundingId> {
        self.stated_founding(node).filter(|founding| !founding.is_provisional())
    }

    /// Returns the id that a node has stated last, which may be provisional.
    pub(crate) fn stated_founding(&self, node: NodeId) -> Option<FoundingId> {
        *self.stated_foundings.get(&node)?
    }

    /// Returns the founding with which this client stays, if some node states it within `timeout`.
    pub(crate) fn await_founding(&mut self, timeout: Duration) -> Result<FoundingId, ClientError> {
        check_process(self.generation)?;
        self.await_statement(timeout, |client| client.own_founding().is_some());
        let what = "no node knows the cluster's history yet; start all nodes";
        self.own_founding().ok_or_else(|| ClientError::AllFailed(what.to_owned()))
    }

    /// Returns the founding with which this client stays, once a node has stated it.
    pub(crate) fn own_founding(&self) -> Option<FoundingId> {
        self.view.lock().founding.filter(|founding| !founding.is_provisional())
    }

    /// Waits until a restored node knows its whole id. Returns false if `timeout` ends first.
    pub(crate) fn await_whole_founding(&mut self, node: NodeId, timeout: Duration) -> bool {
        self.await_statement(timeout, |client| client.stated_founding(node) == client.founding(node))
    }

    /// Receives the nodes' statements until `is_known` holds. Each connection has asked for them after its welcome.
    fn await_statement(&mut self, timeout: Duration, is_known: impl Fn(&Client) -> bool) -> bool {
        let until = after(timeout);
        while !is_known(self) && Instant::now() < until {
            self.poll_io(until.min(after(FOUNDING_PAUSE)));
        }
        is_known(self)
    }

    /// Records a node's statement. Fails if the client must not use the node.
    pub(super) fn check_founding(&mut self, node: NodeId, origin: Origin) -> Result<(), String> {
        self.stated_foundings.insert(node, origin.founding);
        check(&mut self.view.lock().founding, origin)
    }
}

/// Compares a node's statement with the client's `own` founding, which is the first one that it has found.
fn check(own: &mut Option<FoundingId>, origin: Origin) -> Result<(), String> {
    let Some(found) = origin.founding else { return Ok(()) };
    let advice = "two clusters have one name; stop the nodes of the wrong one";
    match (*own, origin.rival) {
        (Some(own), _) if !own.agrees_with(found) => {
            Err(format!("it belongs to founding {found}, and this client has used founding {own}: {advice}"))
        }
        // A new client cannot know which of the two histories its caller means.
        (None, Some(rival)) => {
            Err(format!("it belongs to founding {found}, and one of its peers to founding {rival}: {advice}"))
        }
        // The node may be part of a repeated restore, and would accept records before it states its whole id.
        (Some(own), _) if found.is_provisional() && !own.is_provisional() => Err(format!(
            "it was restored, and has not joined founding {own} yet: check its links, or restart this client if the \
             restore was repeated"
        )),
        _ => {
            *own = Some(found);
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(founding: u64, rival: u64) -> Origin {
        Origin { founding: FoundingId::new(founding), exists: true, rival: FoundingId::new(rival) }
    }

    #[test]
    fn a_client_stays_with_its_first_founding() {
        let names_both = |error: String| error.contains("000000000000000a") && error.contains("000000000000000b");
        let own = &mut None;
        assert!(check(own, origin(10, 11)).is_err_and(names_both), "a new client does not choose");
        assert_eq!(check(own, origin(0, 0)), Ok(()));
        assert_eq!(check(own, origin(10, 0)), Ok(()));
        assert_eq!(check(own, origin(10, 11)), Ok(()), "a running client goes on");
        assert!(check(own, origin(11, 0)).is_err_and(names_both));
    }

    #[test]
    fn client_accepts_a_provisional_id_only_until_it_knows_the_whole_id() {
        let own = &mut None;
        let stated = [0x7_0000_0000, 0x8_0000_0000, 0x7_0000_0000, 0x7_0000_0001, 0x7_0000_0000, 0x7_0000_0002];
        assert_eq!(stated.map(|id| check(own, origin(id, 0)).is_ok()), [true, false, true, true, false, false]);
    }
}
