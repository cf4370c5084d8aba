//! Keeps a client from mixing two clusters that have the same name.

use std::collections::BTreeMap;

use super::Client;
use crate::types::{FoundingId, NodeId};
use crate::wire::founding::Origin;

/// The foundings that nodes have stated. The client belongs to the first one, for its whole life.
#[derive(Debug, Default)]
pub(super) struct Foundings {
    pub(super) own: Option<FoundingId>,
    stated: BTreeMap<NodeId, FoundingId>,
}

impl Foundings {
    pub(super) fn new(own: Option<FoundingId>) -> Foundings {
        Foundings { own, ..Foundings::default() }
    }

    /// Records a node's statement. Fails if the client must not use the node.
    pub(super) fn check(&mut self, node: NodeId, origin: Origin) -> Result<(), String> {
        let Some(found) = origin.founding else {
            self.stated.remove(&node);
            return Ok(());
        };
        self.stated.insert(node, found);
        let advice = "two clusters have one name; stop the nodes of the wrong one";
        match (self.own, origin.rival) {
            (Some(own), _) if own != found => {
                Err(format!("it belongs to founding {found}, and this client has used founding {own}: {advice}"))
            }
            // A new client cannot know which of the two histories its caller means.
            (None, Some(rival)) => {
                Err(format!("it belongs to founding {found}, and one of its peers to founding {rival}: {advice}"))
            }
            _ => {
                self.own = Some(found);
                Ok(())
            }
        }
    }
}

impl Client {
    /// Returns the founding that a node has stated last, even if the client has refused the node for it. `None` if the
    /// node has not answered, has no entries yet, or runs an earlier release.
    pub fn founding(&self, node: NodeId) -> Option<FoundingId> {
        self.foundings.stated.get(&node).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(founding: u64, rival: u64) -> Origin {
        Origin { founding: FoundingId::new(founding), exists: true, rival: FoundingId::new(rival), ..Origin::UNKNOWN }
    }

    #[test]
    fn a_client_stays_with_its_first_founding() {
        let names_both = |error: String| error.contains("000000000000000a") && error.contains("000000000000000b");
        let mut foundings = Foundings::default();
        assert!(foundings.check(NodeId(1), origin(10, 11)).is_err_and(names_both), "a new client does not choose");
        assert_eq!(foundings.check(NodeId(2), origin(0, 0)), Ok(()));
        assert_eq!(foundings.check(NodeId(1), origin(10, 0)), Ok(()));
        assert_eq!(foundings.check(NodeId(1), origin(10, 11)), Ok(()), "a running client goes on");
        assert!(foundings.check(NodeId(2), origin(11, 0)).is_err_and(names_both));
    }
}
