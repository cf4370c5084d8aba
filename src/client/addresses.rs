//! The addresses at which a member may be. The client takes the next address when a connection cannot be opened.
//!
//! No source is always right. The caller's address may be a proxy that is the only way, a load balancer, or outdated.
//! Nodes load a new address one after the other. A wrong address does no harm, because a node names itself when it
//! greets.

use std::collections::BTreeMap;

use crate::address::Address;

/// The addresses of one member's lane 0.
#[derive(Debug, Default)]
pub(super) struct MemberAddresses {
    configured: Option<Address>,
    /// The address that each member has reported last, by the index of that member.
    reported: BTreeMap<usize, Address>,
    /// The address of the last greeting. It outlasts the outdated reports that an idle handle reads late.
    reached: Option<Address>,
    /// The addresses whose last attempt has failed, the earliest first.
    failed: Vec<Address>,
}

impl MemberAddresses {
    pub(super) fn configured(address: Address) -> MemberAddresses {
        MemberAddresses { configured: Some(address), ..MemberAddresses::default() }
    }

    pub(super) fn on_reported(&mut self, reporter: usize, address: Address) {
        // The node has left this address, which may also be the configured one.
        if let Some(left) = self.reported.insert(reporter, address.clone()).filter(|left| *left != address) {
            self.on_attempt(&left, false);
        }
        self.failed = self.failed.iter().filter(|failed| self.all().any(|known| known == *failed)).cloned().collect();
    }

    /// Notes whether the member has greeted at this address.
    pub(super) fn on_attempt(&mut self, address: &Address, has_greeted: bool) {
        self.failed.retain(|failed| failed != address);
        if has_greeted {
            self.reached = Some(address.clone());
        } else {
            self.failed.push(address.clone());
        }
    }

    /// Returns whether an address is left that has not failed.
    pub(super) fn has_untried(&self) -> bool {
        self.all().any(|known| !self.failed.contains(known))
    }

    /// Returns the address for the next connection: the configured address, or else the address that most members
    /// report. Addresses that have failed come last, and take turns.
    pub(super) fn best(&self) -> &Address {
        let best = self.all().min_by_key(|&address| {
            let failure = self.failed.iter().position(|failed| failed == address);
            let dissent = self.reported.values().filter(|reported| *reported != address).count();
            (failure, self.configured.as_ref() != Some(address), dissent)
        });
        best.expect("a member is configured or reported")
    }

    fn all(&self) -> impl Iterator<Item = &Address> {
        self.configured.iter().chain(self.reported.values()).chain(&self.reached)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn addresses_take_turns_until_the_member_greets() {
        let mut addresses = MemberAddresses::configured("proxy:1".parse().unwrap());
        for (reporter, address) in ["old:1", "new:1", "new:1"].into_iter().enumerate() {
            addresses.on_reported(reporter, address.parse().unwrap());
        }
        let tried = [false, false, false, false, true, true].map(|has_greeted| {
            let address = addresses.best().clone();
            addresses.on_attempt(&address, has_greeted);
            address.to_string()
        });
        assert_eq!(tried, ["proxy:1", "new:1", "old:1", "proxy:1", "new:1", "new:1"]);
    }

    #[test]
    fn address_that_a_member_has_left_comes_last() {
        let mut addresses = MemberAddresses::configured("old:1".parse().unwrap());
        for (reporter, address) in [(0, "old:1"), (1, "old:1"), (1, "new:1")] {
            addresses.on_reported(reporter, address.parse().unwrap());
        }
        assert_eq!(addresses.best().to_string(), "new:1");
    }
}
