//! ARP table of one port: a bounded map from IPv4 to Ethernet addresses, which it refreshes and expires.
//!
//! Only hosts that this node sends to get an entry, so strangers use no memory. Any ARP packet from a known host
//! updates its entry, so a peer with a new Ethernet address is reachable at once. As always with ARP, neighbours can
//! forge that.

use core::net::Ipv4Addr;
use core::time::Duration;

use crate::limits::NEIGHBOURS_MAX;
use crate::types::Time;
use crate::wire::ethernet::Mac;

/// Time after which a known address is confirmed by a new request. Traffic continues meanwhile.
const REACHABLE_TIME: Duration = Duration::from_secs(20);

/// Time between requests for the same host.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// Unanswered requests after which a known host is forgotten.
const PROBES_MAX: u32 = 10;

#[derive(Debug)]
pub(super) struct NeighbourTable {
    entries: Vec<Neighbour>,
}

#[derive(Debug)]
struct Neighbour {
    ip: Ipv4Addr,
    mac: Option<Mac>,
    /// Time of the last ARP packet from the host, or of the first request.
    last_heard: Time,
    /// Earliest time for the next request.
    request_at: Time,
    requests: u32,
    /// Time of the last datagram to the host.
    last_used: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NeighbourLookup {
    Known(Mac),
    /// Unknown: send an ARP request.
    SendRequest,
    /// Unknown, and a request was sent recently.
    Pending,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ArpUpdate {
    /// The sender's address is new or has changed.
    New,
    Unchanged,
    /// The sender has no entry.
    Ignored,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NeighbourEvent {
    SendRequest(Ipv4Addr),
    /// The host no longer answers and was removed.
    Expired(Ipv4Addr),
}

impl NeighbourTable {
    pub(super) fn new() -> NeighbourTable {
        NeighbourTable { entries: Vec::with_capacity(NEIGHBOURS_MAX) }
    }

    /// Returns the Ethernet address of a destination, and marks it as used.
    pub(super) fn lookup(&mut self, ip: Ipv4Addr, now: Time) -> NeighbourLookup {
        let at = self.entries.iter().position(|row| row.ip == ip).unwrap_or_else(|| self.insert(ip, now));
        let row = &mut self.entries[at];
        row.last_used = now;
        match row.mac {
            Some(mac) => NeighbourLookup::Known(mac),
            None if row.request_at > now => NeighbourLookup::Pending,
            None => {
                row.request_at = now.plus(REQUEST_INTERVAL);
                row.requests = row.requests.saturating_add(1);
                NeighbourLookup::SendRequest
            }
        }
    }

    fn insert(&mut self, ip: Ipv4Addr, now: Time) -> usize {
        if self.entries.len() == NEIGHBOURS_MAX {
            let oldest = self.entries.iter().enumerate().min_by_key(|(_, row)| row.last_used).map(|(at, _)| at);
            self.entries.swap_remove(oldest.expect("a full table has rows"));
        }
        self.entries.push(Neighbour { ip, mac: None, last_heard: now, request_at: now, requests: 0, last_used: now });
        self.entries.len() - 1
    }

    /// Records the address of an ARP packet's sender.
    pub(super) fn learn(&mut self, ip: Ipv4Addr, mac: Mac, now: Time) -> ArpUpdate {
        let Some(row) = self.entries.iter_mut().find(|row| row.ip == ip) else { return ArpUpdate::Ignored };
        (row.last_heard, row.request_at, row.requests) = (now, now.plus(REACHABLE_TIME), 0);
        if row.mac.replace(mac) == Some(mac) { ArpUpdate::Unchanged } else { ArpUpdate::New }
    }

    /// Returns the next due action. Call it until it returns `None`.
    pub(super) fn due(&mut self, now: Time) -> Option<NeighbourEvent> {
        let at = self.entries.iter().position(|row| row.mac.is_some() && row.request_at <= now)?;
        let row = &mut self.entries[at];
        if row.requests == PROBES_MAX {
            let ip = row.ip;
            self.entries.swap_remove(at);
            return Some(NeighbourEvent::Expired(ip));
        }
        row.requests += 1;
        row.request_at = now.plus(REQUEST_INTERVAL);
        Some(NeighbourEvent::SendRequest(row.ip))
    }

    pub(super) fn next_due(&self) -> Time {
        let known = self.entries.iter().filter(|row| row.mac.is_some());
        known.map(|row| row.request_at).min().unwrap_or(Time::NEVER)
    }

    /// Removes all entries. After a link failure other hosts may be behind the port.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

    fn ip(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 9, 0, last)
    }

    fn at(millis: u64) -> Time {
        Time(0).plus(Duration::from_millis(millis))
    }

    #[test]
    fn a_host_is_asked_for_at_intervals_until_it_answers() {
        let mut table = NeighbourTable::new();
        assert_eq!(table.lookup(ip(1), at(0)), NeighbourLookup::SendRequest);
        assert_eq!(table.lookup(ip(1), at(99)), NeighbourLookup::Pending);
        assert_eq!(table.lookup(ip(1), at(100)), NeighbourLookup::SendRequest);
        assert_eq!((table.due(at(500)), table.next_due()), (None, Time::NEVER));
        assert_eq!(table.learn(ip(1), MAC, at(150)), ArpUpdate::New);
        assert_eq!(table.learn(ip(1), MAC, at(151)), ArpUpdate::Unchanged);
        assert_eq!(table.lookup(ip(1), at(152)), NeighbourLookup::Known(MAC));
        assert_eq!(table.learn(ip(1), Mac([4; 6]), at(153)), ArpUpdate::New);
        assert_eq!(table.lookup(ip(1), at(154)), NeighbourLookup::Known(Mac([4; 6])));
    }

    #[test]
    fn who_does_not_answer_any_more_is_forgotten() {
        let mut table = NeighbourTable::new();
        table.lookup(ip(1), at(0));
        table.learn(ip(1), MAC, at(0));
        assert_eq!(table.next_due(), at(20_000));
        assert_eq!(table.due(at(19_999)), None);
        let mut now = 20_000;
        for _ in 0..PROBES_MAX {
            assert_eq!(table.due(at(now)), Some(NeighbourEvent::SendRequest(ip(1))));
            assert_eq!(table.due(at(now)), None);
            assert_eq!(table.lookup(ip(1), at(now)), NeighbourLookup::Known(MAC), "valid until it expires");
            now += 100;
        }
        assert_eq!(table.due(at(now)), Some(NeighbourEvent::Expired(ip(1))));
        assert_eq!(table.due(at(now)), None);
        assert_eq!(table.lookup(ip(1), at(now)), NeighbourLookup::SendRequest);
    }

    #[test]
    fn one_that_answers_again_is_fresh_again() {
        let mut table = NeighbourTable::new();
        table.lookup(ip(1), at(0));
        table.learn(ip(1), MAC, at(0));
        assert_eq!(table.due(at(20_000)), Some(NeighbourEvent::SendRequest(ip(1))));
        assert_eq!(table.learn(ip(1), MAC, at(20_010)), ArpUpdate::Unchanged);
        assert_eq!(table.next_due(), at(40_010));
    }

    #[test]
    fn full_table_evicts_the_least_recently_used_host() {
        let mut table = NeighbourTable::new();
        assert_eq!(table.learn(ip(9), MAC, at(0)), ArpUpdate::Ignored);
        let many = NEIGHBOURS_MAX as u8;
        for last in 0..many {
            table.lookup(ip(last), at(last.into()));
        }
        table.lookup(ip(0), at(1000));
        table.lookup(ip(many), at(1001));
        assert_eq!(table.entries.len(), NEIGHBOURS_MAX);
        assert_eq!(table.learn(ip(1), MAC, at(1002)), ArpUpdate::Ignored);
        assert_eq!(table.learn(ip(0), MAC, at(1002)), ArpUpdate::New);
    }
}
